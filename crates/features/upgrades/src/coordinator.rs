//! Checks, plans and advances a `ClusterUpgrade`. Every control-plane host does this, with
//! conditional writes, so there is no leader to lose.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::time::Duration;

use client::operation::{Next, Operation};
use client::{Cache, Client, Subresource};
use collect_btree::CollectBTree as _;
use daemon::Clock;
use host::data_dir::DataDir;
use jiff::{SignedDuration, Timestamp};
use kinds::cluster_upgrade::{
    ClusterUpgrade, ClusterUpgradeStatus, NAME, PlannedHost, SUCCEEDED, UpgradePhase, UpgradeReason,
};
use kinds::condition::{self, Condition, ConditionStatus, printable};
use kinds::host::{Host, HostRole, HostUpgradePhase, are_running};
use membership::turns::Voters;

use crate::plan::{self, Change, Goal, StepOutcome, StepState, StepTimer};

const POLL_INTERVAL: Duration = Duration::from_millis(500);

/// How long the checks wait for a host that has just started to report that it works.
const SETTLE_TIME: SignedDuration = SignedDuration::from_secs(5);

/// An upgrade that has not started after this long does not start: it may come from a backup.
const START_DEADLINE: SignedDuration = SignedDuration::from_mins(5);

/// The most problems that a status lists.
const MAX_PROBLEMS: usize = 20;

const NO_REPORT: &str = "it has not reported its release. If it runs 0.2.0, upgrade it by hand";

/// The operation that writes the status of each `ClusterUpgrade`.
pub(crate) struct Coordinator {
    pub(crate) client: Client,
    pub(crate) upgrades: Cache,
    pub(crate) hosts: Cache,
    pub(crate) data_dir: DataDir,
    /// The ID of the store's Raft cluster, unless the store is external.
    pub(crate) store_id: Option<String>,
    pub(crate) clock: Clock,
    pub(crate) timer: StepTimer,
}

/// Everything that the next status depends on.
#[derive(Debug, Clone)]
pub(crate) struct Observed {
    pub(crate) upgrade: Arc<ClusterUpgrade>,
    pub(crate) hosts: BTreeMap<String, Arc<Host>>,
    /// Probed only before the upgrade starts.
    pub(crate) voters: Voters,
    pub(crate) store_id: Option<String>,
    /// How long this coordinator has seen the current step.
    pub(crate) elapsed: Duration,
    pub(crate) now: Timestamp,
}

impl Operation for Coordinator {
    const NAME: &'static str = "cluster-upgrade";
    const STEP_TIMEOUT: Duration = Duration::from_secs(30);

    type Id = String;
    /// The UID, the generation and the phase. A write to the status can reopen a finished upgrade.
    type Revision = (String, Option<i64>, UpgradePhase);
    type Observed = Option<Observed>;
    type Step = ClusterUpgradeStatus;
    type Error = anyhow::Error;

    fn outstanding(&self) -> BTreeMap<String, Self::Revision> {
        let revision = |upgrade: Arc<ClusterUpgrade>| {
            let name = upgrade.metadata.name.clone().unwrap_or_default();
            (name, (upgrade.uid().to_owned(), upgrade.metadata.generation, upgrade.status.phase))
        };
        self.upgrades.list::<ClusterUpgrade>().into_iter().map(revision).collect_map()
    }

    async fn observe(&self, name: &String) -> anyhow::Result<Option<Observed>> {
        let Some(upgrade) = self.upgrades.get::<ClusterUpgrade>("", name) else { return Ok(None) };
        let ClusterUpgradeStatus { phase, step, .. } = upgrade.status;

        let mut voters = Voters::default();
        let mut elapsed = Duration::ZERO;
        if phase == UpgradePhase::Pending {
            voters = Voters::probe(&self.data_dir).await?;
        } else if name == NAME {
            let step = format!("{}/{step}", upgrade.uid());
            elapsed = self.timer.elapsed(step, self.clock.monotonic());
        }

        let hosts = self.hosts.list::<Host>().into_iter();
        Ok(Some(Observed {
            upgrade,
            hosts: hosts.map(|host| (host.name().to_owned(), host)).collect_map(),
            voters,
            store_id: self.store_id.clone(),
            elapsed,
            now: self.clock.now(),
        }))
    }

    fn next_step(observed: &Option<Observed>) -> Next<ClusterUpgradeStatus> {
        observed.as_ref().map_or(Next::Done, next_status)
    }

    async fn perform(
        &self,
        observed: &Option<Observed>,
        status: ClusterUpgradeStatus,
    ) -> anyhow::Result<()> {
        let Some(Observed { upgrade, .. }) = observed else { return Ok(()) };
        let next = ClusterUpgrade { status, ..ClusterUpgrade::clone(upgrade) };

        match self.client.update_subresource(&next, Subresource::Status).await {
            Ok(_) => tracing::info!(detail = next.message(), "advanced the upgrade"),
            // Another host was first.
            Err(error) if error.is_conflict() || error.is_not_found() => {}
            Err(error) => return Err(error.into()),
        }
        Ok(())
    }
}

/// Returns the status that follows the current one.
pub(crate) fn next_status(observed: &Observed) -> Next<ClusterUpgradeStatus> {
    let upgrade = &*observed.upgrade;
    let end = |reason, message| {
        Next::Step(with_reason(observed, upgrade.status.clone(), reason, message))
    };

    match upgrade.status.phase {
        UpgradePhase::Succeeded | UpgradePhase::Aborted => Next::Done,
        _ if upgrade.spec.abort => end(UpgradeReason::Aborted, "it was aborted"),
        UpgradePhase::Failed => Next::Done,
        _ if plan::is_restored(upgrade, observed.store_id.as_deref()) => {
            end(UpgradeReason::Outdated, "the store was restored or reset meanwhile")
        }
        UpgradePhase::Pending if age(observed) > START_DEADLINE => {
            end(UpgradeReason::Outdated, "no control-plane host has started it in time")
        }
        UpgradePhase::Pending => start(observed),
        UpgradePhase::Preparing | UpgradePhase::Installing => advance(observed),
    }
}

fn age(observed: &Observed) -> SignedDuration {
    let created = observed.upgrade.metadata.creation_timestamp.as_ref();
    created.map_or(SignedDuration::MAX, |created| observed.now.duration_since(created.0))
}

/// Sets the condition of `status`, and the phase that follows from it.
fn with_reason(
    observed: &Observed,
    mut status: ClusterUpgradeStatus,
    reason: UpgradeReason,
    message: &str,
) -> ClusterUpgradeStatus {
    let (phase, succeeded) = match reason {
        UpgradeReason::InProgress if status.step == 0 => {
            (UpgradePhase::Preparing, ConditionStatus::Unknown)
        }
        UpgradeReason::InProgress => (UpgradePhase::Installing, ConditionStatus::Unknown),
        UpgradeReason::Completed => (UpgradePhase::Succeeded, ConditionStatus::True),
        UpgradeReason::Aborted => (UpgradePhase::Aborted, ConditionStatus::False),
        UpgradeReason::ChecksFailed | UpgradeReason::HostFailed | UpgradeReason::Outdated => {
            (UpgradePhase::Failed, ConditionStatus::False)
        }
    };

    status.phase = phase;
    let condition = Condition::new(SUCCEEDED, succeeded, reason, message, observed.now);
    condition::set(&mut status.conditions, condition);
    status
}

/// Checks the release and the hosts, and writes the plan.
fn start(observed: &Observed) -> Next<ClusterUpgradeStatus> {
    let spec = &observed.upgrade.spec;
    let mut status = match Goal::of(spec) {
        Ok(goal) => {
            let unavailable = unavailable_hosts(observed, &goal);
            if !unavailable.is_empty() && age(observed) < SETTLE_TIME {
                return Next::Wait(POLL_INTERVAL);
            }

            let mut status = plan_steps(observed, &goal);
            status.problems.extend(unavailable);
            status
        }
        Err(error) => ClusterUpgradeStatus {
            problems: vec![error.to_string()],
            ..ClusterUpgradeStatus::default()
        },
    };

    let problems = status.problems.iter().map(|problem| printable(problem)).collect_set();
    let more = problems.len().saturating_sub(MAX_PROBLEMS);
    status.problems = problems.into_iter().take(MAX_PROBLEMS).collect();
    if more > 0 {
        status.problems.push(format!("and {more} more"));
    }

    let (reason, message) = match status.problems.first() {
        Some(problem) => (UpgradeReason::ChecksFailed, problem.clone()),
        None if status.hosts.is_empty() => (UpgradeReason::Completed, "no host needs it".into()),
        None if spec.dry_run => (UpgradeReason::Completed, "all checks have passed".into()),
        None => (UpgradeReason::InProgress, "distributing the packages".into()),
    };
    Next::Step(with_reason(observed, status, reason, &message))
}

/// Returns the hosts that the upgrade concerns.
fn participants(observed: &Observed) -> impl Iterator<Item = &Host> {
    let hosts = observed.hosts.values().map(|host| &**host);
    hosts.filter(|host| {
        !host.has_left() && !observed.upgrade.spec.skip.iter().any(|name| name == host.name())
    })
}

/// Returns the plan, with a problem for each host that would reject it.
fn plan_steps(observed: &Observed, goal: &Goal) -> ClusterUpgradeStatus {
    let spec = &observed.upgrade.spec;
    let mut problems = Vec::new();
    let mut packages = BTreeSet::new();
    let mut versions = BTreeMap::new();

    for host in participants(observed) {
        let name = host.name();
        let Some(release) = &host.status.release else { continue };
        if goal.is_reached_by(&release.version) {
            continue;
        }

        match goal.change_for(host.spec.role, release) {
            Err(rejection) => problems.push(format!("{name}: {rejection}")),
            Ok(change) => {
                versions.insert(name, (release.version.clone(), change.version().to_string()));
                if let Change::Install(_, package) = change {
                    packages.insert(package);
                }
            }
        }
    }

    let unknown = spec.skip.iter().filter(|name| !observed.hosts.contains_key(*name));
    problems.extend(unknown.map(|name| format!("{name}: --skip names no such host")));

    let changing =
        Vec::from_iter(participants(observed).filter(|host| versions.contains_key(host.name())));
    let workers = participants(observed).filter(|host| host.spec.role == HostRole::Worker).count();
    let batch_size = spec.batch_size.map_or(workers.div_ceil(10), usize::from);

    let mut hosts = Vec::new();
    for (step, batch) in (1..).zip(goal.steps(&changing, batch_size)) {
        for host in batch {
            let (from, to) = versions.remove(host.name()).unwrap_or_default();
            let name = host.name().to_owned();
            hosts.push(PlannedHost { name, role: host.spec.role, step, from, to, phase: None });
        }
    }

    let control_plane = participants(observed).filter(|host| host.is_control_plane());
    ClusterUpgradeStatus {
        goal: goal.to_string(),
        version: goal.version().to_string(),
        problems,
        packages: packages.into_iter().collect(),
        preparing_hosts: control_plane.map(|host| host.name().to_owned()).collect(),
        hosts,
        store_id: observed.store_id.clone(),
        ..ClusterUpgradeStatus::default()
    }
}

/// Returns a problem for each host that is down or busy. These may pass by themselves.
fn unavailable_hosts(observed: &Observed, goal: &Goal) -> Vec<String> {
    let mut problems = Vec::new();

    for host in participants(observed) {
        let name = host.name();
        let status = &host.status;
        let Some(release) = &status.release else {
            problems.push(format!("{name}: {NO_REPORT}"));
            continue;
        };

        // A worker that has reached the goal may be down.
        let is_reached = goal.is_reached_by(&release.version);
        if !are_running(&status.daemons) && (host.is_control_plane() || !is_reached) {
            problems
                .push(format!("{name}: not all of its daemons work: {}", status.daemon_summary));
        }

        if let Some(progress) = &status.upgrade
            && matches!(progress.phase, HostUpgradePhase::Installing | HostUpgradePhase::Reverting)
        {
            problems.push(format!("{name}: it is still busy: {}", progress.message));
        }

        if let Some(address) = host.spec.member_address
            && !is_reached
            && !observed.voters.can_spare(&address.to_string())
        {
            let down = observed.voters.down.join(", ");
            problems.push(format!("{name}: its restart would cost the quorum, as {down} is down"));
        }
    }

    // A single member may be registered under a former address.
    let Voters { up, down } = &observed.voters;
    let known = observed.hosts.values().filter_map(|host| host.spec.member_address);
    let known = known.map(|address| address.to_string()).collect_set();
    if up.len() + down.len() > 1 {
        let unknown = up.iter().chain(down).filter(|address| !known.contains(*address));
        problems.extend(unknown.map(|address| format!("{address}: {NO_REPORT}")));
    }
    problems
}

/// Ends the current step if its hosts have finished or failed.
fn advance(observed: &Observed) -> Next<ClusterUpgradeStatus> {
    let upgrade = &*observed.upgrade;
    let progress_of = |name: &str| observed.hosts.get(name)?.progress_with(upgrade.uid());
    let is_removed = |name: &str| observed.hosts.get(name).is_some_and(|host| host.has_left());

    let awaited = upgrade.active_hosts().into_iter().filter(|name| !is_removed(name));
    let step = StepState {
        wanted: match upgrade.status.phase {
            UpgradePhase::Preparing => HostUpgradePhase::Prepared,
            _ => HostUpgradePhase::Done,
        },
        reports: awaited.map(|name| (name, progress_of(name))).collect(),
        elapsed: observed.elapsed,
        host_timeout_s: upgrade.spec.host_timeout_seconds,
    };
    let Some(outcome) = step.outcome() else { return Next::Wait(POLL_INTERVAL) };

    let mut status = upgrade.status.clone();
    for host in status.hosts.iter_mut().filter(|host| host.step == upgrade.status.step) {
        host.phase = progress_of(&host.name).map(|progress| progress.phase);
    }
    if let StepOutcome::Failed(message) = outcome {
        return Next::Step(with_reason(observed, status, UpgradeReason::HostFailed, &message));
    }

    let next = status.hosts.iter().filter(|host| host.step == status.step + 1);
    let names = Vec::from_iter(next.map(|host| host.name.as_str())).join(", ");
    if names.is_empty() {
        return Next::Step(with_reason(
            observed,
            status,
            UpgradeReason::Completed,
            "it is complete",
        ));
    }

    status.step += 1;
    Next::Step(with_reason(observed, status, UpgradeReason::InProgress, &format!("at {names}")))
}

#[cfg(test)]
pub(crate) mod tests;
