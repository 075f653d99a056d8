//! The records of release 0.2.0, which had no Hosts and no ClusterUpgrades. Delete this module, and
//! what the API server and the CSR approver have for the same ConfigMaps, with support for 0.2.0.
//!
//! That release's `ironclad cluster upgrade` writes a plan to a ConfigMap. A host that it has
//! upgraded must still report in the old places, follow that plan, and advance it, because the last
//! hosts still wait for it. The same goes for that command's `--rollback`.
//!
//! The ConfigMaps stay until a ClusterUpgrade shows that no host will run 0.2.0 again.

use std::collections::{BTreeMap, BTreeSet};
use std::net::IpAddr;
use std::sync::Arc;
use std::time::Duration;

use auth::node_component::REMOVED_NODES;
use client::client::{DeleteOptions, Scope};
use client::operation::{Next, Operation};
use client::{Cache, Client, InformerSpec, Patch};
use daemon::Clock;
use host::data_dir::DataDir;
use host::facts::Role;
use host::recorded_members::recorded_members;
use k8s_openapi::api::core::v1::{ConfigMap, Node};
use kinds::cluster_upgrade::{ClusterUpgrade, NAME, SignedRelease, UpgradePhase};
use kinds::condition::printable;
use kinds::host::{Host, HostRelease, HostRole, HostSpec, HostUpgradePhase, UpgradeProgress};
use oci::Digest;
use serde::{Deserialize, Serialize};
use serde_json::{Value, json};
use well_known::annotations::HOST_REPORT;

use crate::job::{Progress, ReleaseInfo};
use crate::plan::{Assignment, Goal, StepOutcome, StepState, StepTimer, Task};
use crate::release::Version;

const PUBLIC: &str = "kube-public";
const SYSTEM: &str = "kube-system";
const PLAN: &str = "ironclad-upgrade";
const PLAN_KEY: &str = "plan";

/// The ConfigMap with the report of each control-plane host. A worker's is an annotation of its Node.
const REPORTS: &str = "ironclad-hosts";
const MAX_REPORT_BYTES: usize = 8 << 10;

const BUSY_INTERVAL: Duration = Duration::from_secs(1);
const IDLE_INTERVAL: Duration = Duration::from_secs(10);

/// A host of 0.2.0 could not report that it has rolled back.
pub(crate) const HOW_TO_ROLL_BACK: &str = "its previous release does not know ClusterUpgrades. On a \
     control-plane host, run that release's command: 'upgrade/previous/ironclad cluster upgrade \
     --rollback' in the data directory";

/// Returns whether a rollback would take the host to 0.2.0.
pub(crate) fn is_previous_release(release: &HostRelease) -> bool {
    release.previous.as_ref().is_some_and(|previous| !previous.has_upgrade_api)
}

/// The plan of 0.2.0.
#[derive(Debug, Clone, Serialize, Deserialize)]
pub(crate) struct Plan {
    pub(crate) id: String,
    goal: PlanGoal,
    stage: Stage,
    control_plane: BTreeSet<String>,
    members: Vec<String>,
    skipped: BTreeSet<String>,
    batch_size: usize,
    host_timeout_s: u32,
}

#[derive(Debug, Clone, Serialize, Deserialize)]
enum PlanGoal {
    Install { version: Version, release: SignedRelease, files: Vec<Digest>, allow_downgrade: bool },
    RollBack { from: Version },
}

#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
enum Stage {
    Distributing,
    Turn { role: Role, hosts: BTreeSet<String> },
    Done,
    Failed { reason: String },
    Aborted,
}

/// The part of a report of 0.2.0 that is read.
#[derive(Debug, Clone, Deserialize)]
struct Report {
    current: ReleaseInfo,
    has_node: bool,
    member_address: Option<IpAddr>,
    progress: Option<Progress>,
}

/// A host as it has reported itself, with the version that it runs.
#[derive(Debug, Clone)]
struct ReportedHost {
    host: Host,
    version: String,
}

fn plan_role(host: &Host) -> Role {
    if host.spec.role == HostRole::Worker { Role::Worker } else { Role::ControlPlane }
}

impl Plan {
    fn parse(config_map: &ConfigMap) -> Option<Self> {
        serde_json::from_str(config_map.data.as_ref()?.get(PLAN_KEY)?).ok()
    }

    fn is_running(&self) -> bool {
        matches!(self.stage, Stage::Distributing | Stage::Turn { .. })
    }

    fn goal(&self) -> Goal {
        match self.goal.clone() {
            PlanGoal::Install { version, release, allow_downgrade, .. } => {
                Goal::Install { version, release, allow_downgrade }
            }
            PlanGoal::RollBack { from } => Goal::RollBack { from },
        }
    }

    fn involves(&self, host: &Host) -> bool {
        match &self.stage {
            Stage::Distributing => {
                host.is_control_plane() && self.control_plane.contains(host.name())
            }
            Stage::Turn { role, hosts } => *role == plan_role(host) && hosts.contains(host.name()),
            _ => false,
        }
    }

    /// Returns what the plan needs from `host`. The command of 0.2.0 has taken the backup.
    pub(crate) fn assignment(&self, host: &Host) -> Option<Assignment> {
        if !self.involves(host) {
            return None;
        }

        let packages = match &self.goal {
            PlanGoal::Install { files, .. } => files.clone(),
            PlanGoal::RollBack { .. } => Vec::new(),
        };
        let task = match self.stage {
            Stage::Distributing => Task::Prepare { packages, takes_backup: false },
            _ => Task::Install,
        };
        let uid = self.id.clone();
        Some(Assignment { uid, goal: self.goal(), task, host_timeout_s: self.host_timeout_s })
    }

    /// Returns the stage that follows the current one, or `None` while that is still going on.
    fn next_stage(&self, reported: &[ReportedHost], elapsed: Duration) -> Option<Stage> {
        let involved = reported.iter().map(|entry| &entry.host).filter(|host| self.involves(host));
        let step = StepState {
            wanted: match self.stage {
                Stage::Distributing => HostUpgradePhase::Prepared,
                _ => HostUpgradePhase::Done,
            },
            reports: involved.map(|host| (host.name(), host.progress_with(&self.id))).collect(),
            elapsed,
            host_timeout_s: self.host_timeout_s,
        };
        if let StepOutcome::Failed(reason) = step.outcome()? {
            return Some(Stage::Failed { reason });
        }

        let goal = self.goal();
        let pending = reported.iter().filter(|ReportedHost { host, version }| {
            let phase = host.progress_with(&self.id).map(|progress| progress.phase);
            !self.skipped.contains(host.name())
                && !goal.is_reached_by(version)
                && phase != Some(HostUpgradePhase::Done)
        });
        let steps = goal.steps(&Vec::from_iter(pending.map(|entry| &entry.host)), self.batch_size);

        Some(steps.first().map_or(Stage::Done, |hosts| Stage::Turn {
            role: plan_role(hosts[0]),
            hosts: hosts.iter().map(|host| host.name().to_owned()).collect(),
        }))
    }
}

/// Selects the ConfigMaps. A worker may read only the plan.
pub(crate) fn informer(role: HostRole) -> InformerSpec<ConfigMap> {
    let public = InformerSpec::all().namespace(PUBLIC).skip_undecodable();
    match role {
        HostRole::ControlPlane => public,
        HostRole::Worker => public.fields(&format!("metadata.name={PLAN}")),
    }
}

/// Returns the running or last plan, from a cache with the [`informer`].
pub(crate) fn cached_plan(cache: &Cache) -> Option<Plan> {
    Plan::parse(&*cache.get::<ConfigMap>(PUBLIC, PLAN)?)
}

pub(crate) fn is_plan_running(cache: &Cache) -> bool {
    cached_plan(cache).is_some_and(|plan| plan.is_running())
}

pub(crate) async fn read_plan(client: &Client) -> Result<Option<Plan>, client::Error> {
    Ok(optional(client.get::<ConfigMap>(PUBLIC, PLAN).await)?.as_ref().and_then(Plan::parse))
}

fn optional<T>(result: Result<T, client::Error>) -> Result<Option<T>, client::Error> {
    match result {
        Err(error) if error.is_not_found() => Ok(None),
        other => other.map(Some),
    }
}

fn to_report(host: &Host, release: &HostRelease, progress: Option<&UpgradeProgress>) -> Value {
    let previous = release.previous.as_ref().map(
        |previous| json!({"version": previous.version, "store_format": previous.store_format}),
    );
    json!({
        "current": {"version": release.version, "store_format": release.store_format},
        "previous": previous,
        "package": {"format": release.package_format, "architecture": release.architecture},
        "keys": release.trusted_keys,
        "obstacle": release.obstacle,
        "has_node": host.spec.has_node,
        "member_address": host.spec.member_address,
        "progress": progress.map(|progress| Progress::new(&progress.uid, progress.phase, &progress.message)),
    })
}

/// Writes the report of this host where 0.2.0 reads it.
pub(crate) async fn publish(
    client: &Client,
    host: &Host,
    release: &HostRelease,
    progress: Option<&UpgradeProgress>,
) -> Result<(), client::Error> {
    let report = to_report(host, release, progress).to_string();
    if host.is_control_plane() {
        let patch = Patch::Merge(json!({"data": {host.name(): report}}));
        return optional(client.patch::<ConfigMap>(PUBLIC, REPORTS, patch).await).map(drop);
    }

    let patch = Patch::Merge(json!({"metadata": {"annotations": {HOST_REPORT: report}}}));
    client.patch::<Node>("", host.name(), patch).await.map(drop)
}

/// Parses a report. The role follows from where it is kept, so a worker cannot choose it.
fn parse_report(name: &str, role: HostRole, json: &str) -> Option<ReportedHost> {
    if json.len() > MAX_REPORT_BYTES {
        return None;
    }

    let Report { current, has_node, member_address, progress } = serde_json::from_str(json).ok()?;
    let mut host =
        Host::new(name, HostSpec { role, has_node, member_address, ..HostSpec::default() });
    host.status.upgrade = progress.map(|progress| UpgradeProgress {
        message: printable(&progress.message),
        ..progress.into()
    });
    Some(ReportedHost { host, version: current.version.to_string() })
}

/// Takes a name off the list of removed nodes, which would otherwise remove its Host again.
///
/// # Errors
/// If the request fails.
pub async fn forget_removal(client: &Client, name: &str) -> Result<(), client::Error> {
    let patch = Patch::Merge(json!({"data": {name: null}}));
    optional(client.patch::<ConfigMap>(SYSTEM, REMOVED_NODES, patch).await).map(drop)
}

/// The operation that advances the plan, copies the records to Hosts, and finally deletes them.
pub(crate) struct Migration {
    client: Client,
    cache: Cache,
    hosts: Cache,
    data_dir: DataDir,
    clock: Clock,
    timer: StepTimer,
}

/// Everything that the next step of the migration depends on.
#[derive(Debug, Default)]
pub(crate) struct Observed {
    /// A running plan, and the resource version of its ConfigMap.
    plan: Option<(Plan, Option<String>)>,
    /// How long this host has seen the plan's stage.
    elapsed: Duration,
    control_plane: Vec<ReportedHost>,
    /// Read only while a plan is running.
    workers: Vec<ReportedHost>,
    removed: BTreeSet<String>,
    hosts: Vec<Arc<Host>>,
    /// The addresses of the store's members.
    members: BTreeSet<String>,
    upgrade: Option<Arc<ClusterUpgrade>>,
}

/// One action of the migration.
#[derive(Debug, PartialEq)]
pub(crate) enum Step {
    /// Apply this merge patch to the plan's ConfigMap.
    AdvancePlan(Value),
    WriteHost(Box<Host>),
    /// Tell API servers of 0.2.0 that this host was removed.
    ListAsRemoved(String),
    DeleteRecords,
}

impl Migration {
    pub(crate) fn new(
        client: &Client,
        cache: &Cache,
        hosts: &Cache,
        data_dir: &DataDir,
        clock: &Clock,
    ) -> Self {
        Self {
            client: client.clone(),
            cache: cache.clone(),
            hosts: hosts.clone(),
            data_dir: data_dir.clone(),
            clock: clock.clone(),
            timer: StepTimer::default(),
        }
    }

    /// Returns the name and the report of each Node that has one.
    async fn node_reports(&self) -> Result<Vec<(String, String)>, client::Error> {
        let scope = Scope { projection: vec!["metadata".to_owned()], ..Scope::default() };
        let (nodes, _) = self.client.list::<Node>(&scope).await?;
        let report = |node: Node| {
            Some((node.metadata.name?, node.metadata.annotations?.remove(HOST_REPORT)?))
        };
        Ok(nodes.into_iter().filter_map(report).collect())
    }

    async fn delete_records(&self) -> Result<(), client::Error> {
        for (name, _) in self.node_reports().await? {
            let patch = json!({"metadata": {"annotations": {HOST_REPORT: null}}});
            optional(self.client.patch::<Node>("", &name, Patch::Merge(patch)).await)?;
        }

        // The reports go last, because they keep the migration running.
        for (namespace, name) in [(PUBLIC, PLAN), (SYSTEM, REMOVED_NODES), (PUBLIC, REPORTS)] {
            let options = DeleteOptions::default();
            optional(self.client.delete::<ConfigMap>(namespace, name, options).await)?;
        }
        Ok(())
    }
}

impl Operation for Migration {
    const NAME: &'static str = "upgrade-from-0.2.0";
    const STEP_TIMEOUT: Duration = Duration::from_secs(300);

    type Id = ();
    /// Whether a plan is running, and the names of the removed Hosts.
    type Revision = (bool, BTreeSet<String>);
    type Observed = Observed;
    type Step = Step;
    type Error = client::Error;

    fn outstanding(&self) -> BTreeMap<(), Self::Revision> {
        if self.cache.get::<ConfigMap>(PUBLIC, REPORTS).is_none() {
            return BTreeMap::new();
        }

        let removed = self.hosts.list::<Host>().into_iter().filter(|host| host.spec.removed);
        let removed = removed.map(|host| host.name().to_owned()).collect();
        [((), (is_plan_running(&self.cache), removed))].into()
    }

    async fn observe(&self, (): &()) -> Result<Observed, client::Error> {
        let removed = optional(self.client.get::<ConfigMap>(SYSTEM, REMOVED_NODES).await)?;
        let removed = removed.and_then(|config_map| config_map.data).unwrap_or_default();
        let reports = self.cache.get::<ConfigMap>(PUBLIC, REPORTS);
        let reports = reports.iter().flat_map(|config_map| config_map.data.iter().flatten());

        let mut observed = Observed {
            control_plane: reports
                .filter_map(|(name, json)| parse_report(name, HostRole::ControlPlane, json))
                .collect(),
            removed: removed.into_keys().collect(),
            hosts: self.hosts.list(),
            members: recorded_members(&self.data_dir),
            upgrade: self.cache.get("", NAME),
            ..Observed::default()
        };

        if let Some(config_map) = self.cache.get::<ConfigMap>(PUBLIC, PLAN)
            && let Some(plan) = Plan::parse(&config_map).filter(Plan::is_running)
        {
            let version = config_map.metadata.resource_version.clone();
            observed.elapsed =
                self.timer.elapsed(version.clone().unwrap_or_default(), self.clock.monotonic());
            observed.plan = Some((plan, version));

            let reports = self.node_reports().await?;
            let worker =
                |(name, json): &(String, String)| parse_report(name, HostRole::Worker, json);
            observed.workers = reports.iter().filter_map(worker).collect();
        }
        Ok(observed)
    }

    fn next_step(observed: &Observed) -> Next<Step> {
        let step = advance_plan(observed).or_else(|| copy_record(observed));
        let is_obsolete = observed.upgrade.as_ref().is_some_and(|upgrade| {
            upgrade.status.phase == UpgradePhase::Succeeded
                && upgrade.spec.skip.is_empty()
                && !upgrade.status.hosts.is_empty()
        });

        match (step, &observed.plan) {
            (Some(step), _) => Next::Step(step),
            (None, Some(_)) => Next::Wait(BUSY_INTERVAL),
            (None, None) if is_obsolete => Next::Step(Step::DeleteRecords),
            (None, None) => Next::Wait(IDLE_INTERVAL),
        }
    }

    async fn perform(&self, _: &Observed, step: Step) -> Result<(), client::Error> {
        let client = &self.client;
        match step {
            Step::AdvancePlan(patch) => {
                client.patch::<ConfigMap>(PUBLIC, PLAN, Patch::Merge(patch)).await.map(drop)
            }
            Step::WriteHost(host) if host.metadata.uid.is_some() => {
                client.update(&*host).await.map(drop)
            }
            Step::WriteHost(host) => client.create(&*host).await.map(drop),
            Step::ListAsRemoved(name) => {
                let body = json!({
                    "apiVersion": "v1",
                    "kind": "ConfigMap",
                    "metadata": {"namespace": SYSTEM, "name": REMOVED_NODES},
                    "data": {&name: "removed"},
                });

                // With a manager for each name, applying one drops no other.
                let client = client.with_field_manager(&format!("removal-{name:.100}"));
                let patch = Patch::Apply { body, force: true };
                client.patch::<ConfigMap>(SYSTEM, REMOVED_NODES, patch).await.map(drop)
            }
            Step::DeleteRecords => self.delete_records().await,
        }
    }
}

fn advance_plan(observed: &Observed) -> Option<Step> {
    let (plan, version) = observed.plan.as_ref()?;
    let control_plane = observed.control_plane.iter();
    let mut hosts = Vec::from_iter(
        control_plane.filter(|entry| plan.control_plane.contains(entry.host.name())).cloned(),
    );

    // The Node of a control-plane host may have a report from a time as a worker.
    let has_node = |name: &str| {
        hosts.iter().any(|entry| entry.host.name() == name && entry.host.spec.has_node)
    };
    let workers = observed.workers.iter().filter(|entry| !has_node(entry.host.name()));
    let workers = Vec::from_iter(workers.cloned());
    hosts.extend(workers);

    let next = Plan { stage: plan.next_stage(&hosts, observed.elapsed)?, ..plan.clone() };
    let data = json!({PLAN_KEY: json!(next).to_string()});
    Some(Step::AdvancePlan(json!({"metadata": {"resourceVersion": version}, "data": data})))
}

/// Returns the next write that makes the Hosts agree with the ConfigMaps.
fn copy_record(observed: &Observed) -> Option<Step> {
    let hosts = &observed.hosts;
    let stored = |name: &str| {
        let found = hosts.iter().find(|host| host.name() == name);
        found.map_or_else(|| Host::new(name, HostSpec::default()), |host| Host::clone(host))
    };

    for name in &observed.removed {
        let mut host = stored(name);
        if !host.spec.removed {
            host.spec.removed = true;
            return Some(Step::WriteHost(Box::new(host)));
        }
    }

    // A host that has reported in its Host has registered itself.
    for ReportedHost { host: reported, .. } in &observed.control_plane {
        let Some(address) = reported.spec.member_address else { continue };
        let mut host = stored(reported.name());

        if observed.members.contains(&address.to_string())
            && host.status.heartbeat_time.is_none()
            && !hosts.iter().any(|other| other.spec.member_address == Some(address))
        {
            host.spec = HostSpec { removed: host.spec.removed, ..reported.spec.clone() };
            return Some(Step::WriteHost(Box::new(host)));
        }
    }

    let mut unlisted = hosts.iter().filter(|host| !observed.removed.contains(host.name()));
    unlisted.find(|host| host.spec.removed).map(|host| Step::ListAsRemoved(host.name().to_owned()))
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::release::testing::running;

    /// A plan and a report, as 0.2.0 writes them.
    const OLD_PLAN: &str = r#"{"id": "a", "goal": {"Install": {"version": "0.3.0", "release":
        {"checksums": "", "signature": ""}, "files": [], "allow_downgrade": false}}, "stage": {"Turn":
        {"role": "control-plane", "hosts": ["c1"]}}, "control_plane": ["c1"], "members": [],
        "skipped": [], "batch_size": 1, "host_timeout_s": 300}"#;
    const OLD_REPORT: &str = r#"{"current": {"version": "0.2.0", "store_format": "4.4"},
        "previous": null, "package": {"format": "Deb", "architecture": "amd64"}, "keys": ["key"],
        "obstacle": null, "has_node": true, "member_address": "10.0.0.1",
        "progress": {"plan": "earlier", "phase": "Done", "message": "runs 0.2.0"}}"#;

    #[test]
    fn report_is_written_as_the_old_release_writes_it() {
        let host = parse_report("c1", HostRole::ControlPlane, OLD_REPORT).unwrap().host;
        let report = to_report(&host, &running("0.2.0", "key"), host.status.upgrade.as_ref());
        assert_eq!(report, serde_json::from_str::<Value>(OLD_REPORT).unwrap());
    }

    #[test]
    fn upgraded_control_plane_gives_an_old_worker_its_turn() {
        let done = OLD_REPORT.replace("0.2.0", "0.3.0").replace("earlier", "a");
        let mut observed = Observed {
            plan: Some((serde_json::from_str(OLD_PLAN).unwrap(), Some("7".into()))),
            control_plane: Vec::from_iter(parse_report("c1", HostRole::ControlPlane, OLD_REPORT)),
            workers: Vec::from_iter(parse_report("w1", HostRole::Worker, OLD_REPORT)),
            ..Observed::default()
        };
        assert_eq!(advance_plan(&observed), None);

        observed.control_plane = Vec::from_iter(parse_report("c1", HostRole::ControlPlane, &done));
        let mut expected: Value = serde_json::from_str(OLD_PLAN).unwrap();
        expected["stage"] = json!({"Turn": {"role": "worker", "hosts": ["w1"]}});

        let Some(Step::AdvancePlan(patch)) = advance_plan(&observed) else { panic!("no step") };
        let written = patch["data"]["plan"].as_str().unwrap();
        assert_eq!(serde_json::from_str::<Value>(written).unwrap(), expected);
        assert_eq!(patch["metadata"]["resourceVersion"], "7");
    }

    #[test]
    fn removals_and_members_are_copied_until_the_records_agree() {
        let removed = HostSpec { removed: true, ..HostSpec::default() };
        let mut observed = Observed {
            control_plane: Vec::from_iter(parse_report("c1", HostRole::ControlPlane, OLD_REPORT)),
            removed: ["old".to_owned()].into(),
            hosts: vec![Arc::new(Host::new("new", removed.clone()))],
            members: ["10.0.0.1".to_owned()].into(),
            ..Observed::default()
        };

        while let Next::Step(step) = Migration::next_step(&observed) {
            match step {
                Step::WriteHost(host) => observed.hosts.push(host.into()),
                Step::ListAsRemoved(name) => assert!(observed.removed.insert(name)),
                other => panic!("{other:?}"),
            }
        }

        let specs = Vec::from_iter(observed.hosts.iter().map(|host| (host.name(), &host.spec)));
        let member = &observed.control_plane[0].host.spec;
        assert_eq!(specs, [("new", &removed), ("old", &removed), ("c1", member)]);
        assert!(observed.removed.contains("new"));
    }
}
