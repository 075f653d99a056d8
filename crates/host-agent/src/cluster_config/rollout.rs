//! The controller of the `ClusterConfig`: has one host try a change, then commits or reverts it.
//!
//! Every control-plane host runs it, without a leader. Each step is one write that fails unless the
//! object is still as it was observed.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use client::informer::{Cache, InformerSpec};
use client::operation::{self, Next, OnChange, Operation};
use client::{Client, Subresource};
use collect_btree::CollectBTree as _;
use daemon::{Clock, Context};
use host::data_dir::DataDir;
use host::data_dir::join_config::JoinConfig;
use host::kubeconfig::{CLUSTER_INFO, CLUSTER_INFO_NAMESPACE};
use host::settings::release_0_2;
use host::settings::shared::{SharedRecord, SharedValues};
use jiff::Timestamp;
use kinds::cluster_config::{
    ACCEPTED, ClusterConfigStatus, ConfigReason, HostConfigStatus, NAME, ROLLED_OUT, Revision,
    Trial, Values,
};
use kinds::{ClusterConfig, Condition, ConditionStatus, Host, condition};

use super::{get_optional, watch_config, write_with_secret};

/// How often the object is read without any change, to notice that a trial has expired.
const RECHECK_INTERVAL: Duration = Duration::from_secs(60);

/// What a step is chosen from.
#[derive(Debug, Clone)]
pub(super) struct Observed {
    pub(super) object: Option<ClusterConfig>,
    /// The hosts that are not removed, by name.
    pub(super) hosts: BTreeMap<String, HostView>,
    pub(super) now: Timestamp,
}

/// What the rollout needs to know of a Host.
#[derive(Debug, Clone, PartialEq)]
pub(super) struct HostView {
    pub(super) is_control_plane: bool,
    pub(super) has_node: bool,
    pub(super) ready: ConditionStatus,
    pub(super) config: Option<HostConfigStatus>,
}

/// One write.
#[derive(Debug, Clone, PartialEq)]
pub(super) enum Step {
    /// Create the object, with the values of this host.
    Create,
    /// Start, commit or abandon a trial, or update the conditions.
    SetStatus(Box<ClusterConfig>),
    /// Take a failed change out of the spec, so that it does not fail the next change too.
    RevertSpec(Box<ClusterConfig>),
}

/// Decides what to write.
pub(super) fn next_step(observed: &Observed) -> Next<Step> {
    let Some(object) = &observed.object else { return Next::Step(Step::Create) };

    let status = next_status(object, observed);
    if status != object.status {
        return Next::Step(Step::SetStatus(Box::new(ClusterConfig { status, ..object.clone() })));
    }
    let Some(Revision { settings, .. }) = status.current else {
        return Next::Wait(RECHECK_INTERVAL);
    };

    let was_tried =
        status.trial.is_none() && status.observed_generation == object.metadata.generation;
    if was_tried && object.spec != settings {
        let reverted = ClusterConfig { spec: settings, ..object.clone() };
        return Next::Step(Step::RevertSpec(Box::new(reverted)));
    }
    Next::Wait(RECHECK_INTERVAL)
}

/// A condition without its type and time.
struct Finding {
    status: ConditionStatus,
    reason: ConfigReason,
    message: String,
}

impl Finding {
    fn new(status: impl Into<ConditionStatus>, reason: ConfigReason, message: String) -> Self {
        Self { status: status.into(), reason, message }
    }

    fn applied() -> Self {
        Self::new(true, ConfigReason::Applied, String::new())
    }
}

fn next_status(object: &ClusterConfig, observed: &Observed) -> ClusterConfigStatus {
    let mut status = object.status.clone();
    let accepted = match status.trial.clone() {
        Some(trial) => finish_trial(&mut status, trial, observed),
        None => start_trial(&mut status, object, observed),
    };

    let rolled_out = progress(&status, &observed.hosts);
    for (type_, finding) in [(ACCEPTED, accepted), (ROLLED_OUT, Some(rolled_out))] {
        if let Some(Finding { status: holds, reason, message }) = finding {
            let new = Condition::new(type_, holds, reason, &message, observed.now);
            condition::set(&mut status.conditions, new);
        }
    }
    status
}

/// Hands a changed spec to the first host. Returns the new condition Accepted, if it changes.
fn start_trial(
    status: &mut ClusterConfigStatus,
    object: &ClusterConfig,
    observed: &Observed,
) -> Option<Finding> {
    let generation = object.metadata.generation;
    let id = object.metadata.resource_version.clone().unwrap_or_default();
    let revision = Revision { id, settings: object.spec.clone() };

    // The first spec comes from a host that runs with it.
    if status.current.is_none() && generation == Some(1) {
        status.current = Some(revision);
        status.observed_generation = generation;
        return Some(Finding::applied());
    }
    if status.observed_generation == generation {
        return None;
    }

    // After a revert, the condition still says why.
    if status.current.as_ref().is_some_and(|current| current.settings == object.spec) {
        status.observed_generation = generation;
        let accepted = condition::find(&status.conditions, ACCEPTED);
        let was_reverted = accepted.is_some_and(|found| found.reason == ConfigReason::Reverted);
        return if was_reverted { None } else { Some(Finding::applied()) };
    }

    let Some(host) = first_host(&observed.hosts) else {
        let message =
            "no control-plane host reports its status. See 'kubectl get hosts'".to_owned();
        return Some(Finding::new(
            ConditionStatus::Unknown,
            ConfigReason::NoHostAvailable,
            message,
        ));
    };
    status.observed_generation = generation;
    status.trial = Some(Trial { host: host.clone(), start_time: observed.now.into(), revision });

    let message = format!("{host} is trying the change");
    Some(Finding::new(ConditionStatus::Unknown, ConfigReason::Trying, message))
}

/// Chooses the host that tries a change. It is never a worker, which could veto or fake the result.
fn first_host(hosts: &BTreeMap<String, HostView>) -> Option<&String> {
    let is_candidate =
        |host: &HostView| host.is_control_plane && host.ready != ConditionStatus::Unknown;

    // Most settings have an effect only on a node.
    let candidates = hosts.iter().filter(|(_, host)| is_candidate(host));
    let best =
        candidates.min_by_key(|(_, host)| (host.ready != ConditionStatus::True, !host.has_node));
    best.map(|(name, _)| name)
}

/// Commits or abandons a trial that has a result. Returns the new condition Accepted, if it changes.
fn finish_trial(
    status: &mut ClusterConfigStatus,
    trial: Trial,
    observed: &Observed,
) -> Option<Finding> {
    let report = observed.hosts.get(&trial.host).and_then(|host| host.config.as_ref());

    let failure = match report {
        Some(report) if report.rejected_revision == trial.revision.id => report.message.as_str(),
        Some(report) if report.revision == trial.revision.id => {
            status.trial = None;
            status.current = Some(trial.revision);
            return Some(Finding::applied());
        }
        _ if trial.is_expired(observed.now) => {
            "it has not restarted in time. It may be down, or waiting for another host"
        }
        _ => return None,
    };

    status.trial = None;
    let message = format!("the change failed on {}, and was reverted: {failure}", trial.host);
    Some(Finding::new(false, ConfigReason::Reverted, message))
}

/// Returns the condition RolledOut.
fn progress(status: &ClusterConfigStatus, hosts: &BTreeMap<String, HostView>) -> Finding {
    if let Some(trial) = &status.trial {
        return Finding::new(false, ConfigReason::Trying, format!("waiting for {}", trial.host));
    }

    let Some(Revision { id, .. }) = &status.current else {
        return Finding::new(
            false,
            ConfigReason::HostsPending,
            "no settings were accepted yet".to_owned(),
        );
    };
    let mut failed = Vec::new();
    let mut pending = Vec::new();
    let mut unknown = Vec::new();
    let mut differing = Vec::new();

    for (name, host) in hosts {
        match &host.config {
            Some(report) if report.rejected_revision == *id => {
                failed.push(format!("{name} keeps its previous settings: {}", report.message));
            }
            Some(report) if report.revision == *id && report.kept_keys.is_empty() => {}
            Some(report) if report.revision == *id => {
                differing.push(format!("{name} keeps its own {}", report.kept_keys.join(", ")));
            }
            _ if host.ready == ConditionStatus::Unknown => unknown.push(name.as_str()),
            _ => pending.push(name.as_str()),
        }
    }

    if !failed.is_empty() {
        Finding::new(false, ConfigReason::HostsFailed, failed.join("; "))
    } else if !pending.is_empty() {
        Finding::new(
            false,
            ConfigReason::HostsPending,
            format!("waiting for {}", pending.join(", ")),
        )
    } else if !differing.is_empty() {
        let message = format!(
            "{}, from release 0.2.0. Set the cluster's values in ironclad.toml there, and run 'ironclad restart'",
            differing.join("; ")
        );
        Finding::new(false, ConfigReason::HostsFailed, message)
    } else if !unknown.is_empty() {
        let message =
            format!("no report from {}. A host follows when it is back", unknown.join(", "));
        Finding::new(ConditionStatus::Unknown, ConfigReason::HostsUnknown, message)
    } else {
        Finding::applied()
    }
}

struct Rollout {
    client: Client,
    cache: Cache,
    data_dir: DataDir,
    /// The cluster-wide values that this host runs with.
    running: Values,
    clock: Clock,
}

/// Runs the controller until shutdown. `client` must have the rights of an administrator.
pub(crate) async fn run(client: Client, data_dir: DataDir, running: Values, ctx: Context) {
    let cache = watch_config(&client).kind(InformerSpec::<Host>::all()).start(&ctx);
    let rollout =
        Rollout { client, cache: cache.clone(), data_dir, running, clock: ctx.clock.clone() };
    operation::run(Arc::new(rollout), &[&cache], &ctx).await;
}

impl Rollout {
    fn hosts(&self) -> BTreeMap<String, HostView> {
        let view = |host: &Host| HostView {
            is_control_plane: host.is_control_plane(),
            has_node: host.spec.has_node,
            ready: host.ready(),
            config: host.status.config.clone(),
        };

        let hosts = self.cache.list::<Host>();
        let members = hosts.iter().filter(|host| !host.has_left());
        members.map(|host| (host.name().to_owned(), view(host))).collect_map()
    }

    /// Returns the values of a new object. A host that has a copy saw the object before a restore.
    async fn initial_values(&self) -> anyhow::Result<SharedValues> {
        if let Some(accepted) = SharedRecord::read(&self.data_dir)?.accepted {
            return Ok(accepted);
        }

        let joined = JoinConfig::read(&self.data_dir)?;
        let info = get_optional(&self.client, CLUSTER_INFO_NAMESPACE, CLUSTER_INFO).await?;
        let values =
            release_0_2::initial_values(self.running.clone(), joined.as_ref(), info.as_ref())?;
        SharedValues::from_values(&values)
    }
}

impl Operation for Rollout {
    const NAME: &'static str = "config-rollout";
    const ON_CHANGE: OnChange = OnChange::Finish;
    const RESYNC_INTERVAL: Duration = RECHECK_INTERVAL;
    const STEP_TIMEOUT: Duration = Duration::from_secs(30);

    type Id = ();
    type Revision = (Option<Arc<ClusterConfig>>, BTreeMap<String, HostView>);
    type Observed = Observed;
    type Step = Step;
    type Error = anyhow::Error;

    fn outstanding(&self) -> BTreeMap<(), Self::Revision> {
        [((), (self.cache.get("", NAME), self.hosts()))].into()
    }

    async fn observe(&self, (): &()) -> anyhow::Result<Observed> {
        let object = get_optional(&self.client, "", NAME).await?;
        Ok(Observed { object, hosts: self.hosts(), now: self.clock.now() })
    }

    fn next_step(observed: &Observed) -> Next<Step> {
        next_step(observed)
    }

    async fn perform(&self, _: &Observed, step: Step) -> anyhow::Result<()> {
        let client = &self.client;
        let written = match step {
            Step::Create => {
                let values = self.initial_values().await?;
                let spec = values.revision.settings.clone();
                let mut object = ClusterConfig { spec, ..ClusterConfig::default() };
                object.metadata.name = Some(NAME.to_owned());
                write_with_secret(client, object, &values).await
            }
            Step::SetStatus(object) => {
                client.update_subresource(&*object, Subresource::Status).await.map(drop)
            }
            Step::RevertSpec(object) => client.update(&*object).await.map(drop),
        };

        match written {
            // Another host has performed the step.
            Err(error) if error.is_conflict() || error.is_already_exists() => Ok(()),
            written => Ok(written?),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn change_is_not_rolled_out_while_a_host_keeps_its_own_value() {
        let status = ClusterConfigStatus {
            current: Some(Revision { id: "7".into(), ..Revision::default() }),
            ..ClusterConfigStatus::default()
        };

        for (kept_keys, expected) in [
            (vec![], ConditionStatus::True),
            (vec!["backup.keep".to_owned()], ConditionStatus::False),
        ] {
            let config = Some(HostConfigStatus {
                revision: "7".into(),
                kept_keys,
                ..HostConfigStatus::default()
            });
            let host = HostView {
                is_control_plane: true,
                has_node: true,
                ready: ConditionStatus::True,
                config,
            };
            assert_eq!(progress(&status, &[("n1".to_owned(), host)].into()).status, expected);
        }
    }
}
