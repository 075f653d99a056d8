//! Probes this host's daemons, and writes the result to the status of its Host.

use std::time::Duration;

use client::{Cache, Client, Patch};
use collect_btree::CollectBTree as _;
use daemon::{Clock, jitter};
use host::component_status::{ComponentStatus, State};
use host::data_dir::DataDir;
use jiff::Timestamp;
use kinds::condition::{self, Condition, printable};
use kinds::host::{
    BACKUPS_HEALTHY, DaemonState, DaemonStatus, HEARTBEAT_INTERVAL, Host, HostStatus,
    MANIFESTS_APPLIED, READY, StoreRole, are_running,
};
use kinds::route_traffic::RouteTraffic;
use kinds::{ConditionStatus, Time};
use serde_json::json;
use store_backup::history::{self, History, Observation};
use tokio::sync::watch;
use tokio::time::Instant;

use crate::checks::CheckResults;
use crate::config::Config;
use crate::registration::Registration;

/// A worker's Host may have 32 KiB in all.
const MAX_WORKER_ROUTES_BYTES: usize = 20 << 10;

/// How often the backup target is looked at. A bucket charges for each request.
const BACKUP_PROBE_INTERVAL: Duration = Duration::from_secs(60);

const PROBE_INTERVAL: Duration = Duration::from_secs(5);

/// The interval until the host has first reported that its daemons run, for up to `STARTUP_PERIOD`.
const STARTUP_PROBE_INTERVAL: Duration = Duration::from_millis(500);
const STARTUP_PERIOD: Duration = Duration::from_secs(60);

const WRITE_TIMEOUT: Duration = Duration::from_secs(10);

/// Sends a request to each daemon of the host. The launcher knows how they run, and so provides this.
pub trait Prober: Send + Sync + 'static {
    /// Probes all daemons, within a few seconds.
    fn probe(&self) -> impl Future<Output = ProbeResult> + Send;
}

/// What a [`Prober`] has found.
#[derive(Debug, Clone, Default)]
pub struct ProbeResult {
    /// Each daemon that the host is configured to run.
    pub daemons: Vec<DaemonStatus>,
    /// The role of the host's store member, if that has responded.
    pub store_role: Option<StoreRole>,
    /// What the Ingress controller has served.
    pub routes: Vec<RouteTraffic>,
}

impl ProbeResult {
    /// Returns whether the host has a store member that is not part of a working cluster.
    fn is_store_down(&self) -> bool {
        let store = self.daemons.iter().find(|daemon| daemon.name == "store");
        store.is_some_and(|store| !are_running(std::slice::from_ref(store)))
    }
}

/// The task that reports on this host.
pub(crate) struct Reporter {
    pub(crate) config: Config,
    pub(crate) client: Client,
    pub(crate) hosts: Cache,
    /// `None` on a worker.
    pub(crate) registration: Option<Registration>,
    /// Gets the result of every probe.
    pub(crate) results: watch::Sender<ProbeResult>,
    pub(crate) checks: watch::Receiver<CheckResults>,
    pub(crate) problems_check_time: watch::Receiver<Option<Time>>,
    pub(crate) clock: Clock,
}

impl Reporter {
    /// Runs until it is dropped.
    pub(crate) async fn run(self, prober: impl Prober) {
        let (sender, backups) = watch::channel(None);
        let data_dir = DataDir::new(Some(&self.config.data_dir));
        let config = self.config.backup.clone();
        let takes_backups =
            self.registration.is_some() && self.config.cluster.store_endpoints.is_empty();
        if !takes_backups || config.interval_s == 0 {
            return self.report(prober, backups).await;
        }

        // A slow backup target must not delay the heartbeat.
        let observe_backups = async {
            let mut observer = store_backup::publish::Observer::default();
            loop {
                sender.send_replace(Some(observer.observe(&config, &data_dir).await));
                tokio::time::sleep(BACKUP_PROBE_INTERVAL).await;
            }
        };
        tokio::join!(self.report(prober, backups), observe_backups);
    }

    async fn report(mut self, prober: impl Prober, backups: watch::Receiver<Option<Observation>>) {
        let mut fast_until = Some(Instant::now() + STARTUP_PERIOD);
        let mut written_at = None;

        loop {
            let result = prober.probe().await;
            self.results.send_replace(result.clone());

            let backups = backups.borrow().clone();
            let sync =
                tokio::time::timeout(WRITE_TIMEOUT, self.sync(&result, backups, &mut written_at));
            if let Err(error) = sync.await.map_err(anyhow::Error::from).flatten() {
                let error = format!("{error:#}");
                tracing::debug!(error, "failed to report the host's status, will retry");
            } else if written_at.is_some() && are_running(&result.daemons) {
                fast_until = None;
            }

            let is_starting = fast_until.is_some_and(|deadline| Instant::now() < deadline);
            let interval = if is_starting { STARTUP_PROBE_INTERVAL } else { PROBE_INTERVAL };
            tokio::time::sleep(jitter(interval)).await;
        }
    }

    async fn sync(
        &mut self,
        result: &ProbeResult,
        backups: Option<Observation>,
        written_at: &mut Option<Instant>,
    ) -> anyhow::Result<()> {
        // The status is also wanted if the registration fails.
        let mut registered = Ok(());
        if let Some(registration) = &mut self.registration
            && !result.is_store_down()
        {
            registered = registration.sync(&self.client, &self.hosts).await;
        }

        let name = &self.config.host.node_name;
        let stored = match self.hosts.get::<Host>("", name) {
            Some(cached) => cached,
            None => self.client.get::<Host>("", name).await?.into(),
        };

        let now = self.clock.now();
        let checks = self.checks.borrow().clone();
        let mut conditions = self.other_conditions(backups, now);
        conditions.extend(checks.failures.iter().map(|(condition, failure)| {
            let reason = if failure.is_none() { "Checked" } else { "Failed" };
            Condition::new(
                condition,
                failure.is_none(),
                reason.into(),
                failure.as_deref().unwrap_or_default(),
                now,
            )
        }));

        let status = HostStatus {
            unreachable_nodes: checks.unreachable_nodes,
            problems_check_time: self
                .problems_check_time
                .borrow()
                .or(stored.status.problems_check_time),
            ..updated_status(&stored.status, result, conditions, now)
        };
        let is_heartbeat_due =
            written_at.is_none_or(|time| time.elapsed() + PROBE_INTERVAL > HEARTBEAT_INTERVAL);

        if is_heartbeat_due || has_changed(&stored.status, &status) {
            // The upgrade agent and the settings have fields of their own.
            let patch = json!({"status": {
                "conditions": status.conditions,
                "heartbeatTime": status.heartbeat_time,
                "daemons": status.daemons,
                "daemonSummary": status.daemon_summary,
                "storeRole": status.store_role,
                "routes": status.routes,
                "unreachableNodes": status.unreachable_nodes,
                "problemsCheckTime": status.problems_check_time,
                "shutdownTime": null,
            }});
            self.client.patch_status::<Host>("", name, Patch::Merge(patch)).await?;
            *written_at = Some(Instant::now());
        }
        registered
    }

    /// Returns the conditions of a control-plane host's other duties.
    fn other_conditions(&self, backups: Option<Observation>, now: Timestamp) -> Vec<Condition> {
        if self.registration.is_none() {
            return Vec::new();
        }

        let data_dir = DataDir::new(Some(&self.config.data_dir));
        let errors = manifests::errors(&data_dir).join("; ");
        let reason = if errors.is_empty() { "Applied" } else { "Failed" };
        let mut conditions =
            vec![Condition::new(MANIFESTS_APPLIED, errors.is_empty(), reason.into(), &errors, now)];

        if let Some(observed) = backups {
            let age = history::host_age(&data_dir, now);
            let ComponentStatus { state, detail, .. } =
                History::read(&data_dir).status(&observed, &self.config.backup, age, now);

            let (status, reason) = match state {
                State::Ok => (ConditionStatus::True, "OnSchedule"),
                State::Warning => (ConditionStatus::Unknown, "NoBackupYet"),
                _ => (ConditionStatus::False, "Failing"),
            };
            conditions.push(Condition::new(BACKUPS_HEALTHY, status, reason.into(), &detail, now));
        }
        conditions
    }
}

/// Returns `stored` with the result of a probe, and with `conditions` beside Ready.
fn updated_status(
    stored: &HostStatus,
    result: &ProbeResult,
    mut conditions: Vec<Condition>,
    now: Timestamp,
) -> HostStatus {
    let daemons = &result.daemons;
    let unhealthy = daemons.iter().filter(|daemon| daemon.state != DaemonState::Healthy);
    let unhealthy = Vec::from_iter(unhealthy.map(|daemon| daemon.name.as_str()));

    let mut summary = format!("{}/{}", daemons.len() - unhealthy.len(), daemons.len());
    let mut reason = "DaemonsHealthy";
    let mut message = String::new();
    if !unhealthy.is_empty() {
        summary += &format!(" (not {})", unhealthy.join(", "));
        reason = "DaemonsUnhealthy";
        message = format!("not healthy: {}", unhealthy.join(", "));
    }
    conditions.insert(0, Condition::new(READY, unhealthy.is_empty(), reason.into(), &message, now));

    let mut status = stored.clone();
    status.conditions.retain(|old| condition::find(&conditions, &old.type_).is_some());
    for new in conditions {
        condition::set(&mut status.conditions, new);
    }

    status.heartbeat_time = Some(now.into());
    status.daemons = daemons.clone();
    status.daemon_summary = printable(&summary);
    status.store_role = result.store_role;
    status.routes = result.routes.clone();
    if result.store_role.is_none() {
        limit_routes(&mut status.routes);
    }
    status
}

/// Drops the last routes, which matter least, until the API server accepts the status from a worker.
fn limit_routes(routes: &mut Vec<RouteTraffic>) {
    while json!(routes).to_string().len() > MAX_WORKER_ROUTES_BYTES {
        routes.truncate(routes.len() * 3 / 4);
    }
}

/// Returns whether more than messages and times differ. Those wait for the next heartbeat.
fn has_changed(old: &HostStatus, new: &HostStatus) -> bool {
    let essentials = |status: &HostStatus| {
        let conditions = status.conditions.iter().map(|found| (found.type_.clone(), found.status));
        let daemons = status.daemons.iter().map(|daemon| (daemon.name.clone(), daemon.state));
        (Vec::from_iter(conditions), Vec::from_iter(daemons), status.store_role)
    };
    let failing_routes = |status: &HostStatus| {
        status
            .routes
            .iter()
            .filter_map(|traffic| Some((traffic.route.clone(), traffic.failure.as_ref()?.kind)))
            .collect_set()
    };

    essentials(old) != essentials(new)
        || failing_routes(old) != failing_routes(new)
        || old.unreachable_nodes != new.unreachable_nodes
}

#[cfg(test)]
mod tests {
    use super::*;

    fn probed(stored: &HostStatus, state: DaemonState, message: &str, second: i64) -> HostStatus {
        let daemon =
            |name: &str, state| DaemonStatus { name: name.into(), state, message: message.into() };
        let daemons = vec![daemon("dns", DaemonState::Healthy), daemon("ingress", state)];
        let now = Timestamp::from_second(second).unwrap();
        updated_status(stored, &ProbeResult { daemons, ..ProbeResult::default() }, Vec::new(), now)
    }

    #[test]
    fn only_a_changed_state_is_written_before_the_heartbeat() {
        let healthy = probed(&HostStatus::default(), DaemonState::Healthy, "", 1);
        assert_eq!((&*healthy.daemon_summary, healthy.conditions[0].status), ("2/2", true.into()));
        assert!(!has_changed(&healthy, &probed(&healthy, DaemonState::Healthy, "other", 2)));

        let failed = probed(&healthy, DaemonState::Failed, "", 3);
        assert!(has_changed(&healthy, &failed));
        assert_eq!(failed.daemon_summary, "1/2 (not ingress)");
        assert_eq!(failed.conditions[0].status, false.into());
    }

    #[test]
    fn routes_with_long_names_fit_into_a_workers_host() {
        let mut traffic = RouteTraffic::default();
        traffic.route.name = "x".repeat(253);
        let mut routes = vec![traffic; kinds::route_traffic::MAX_ROUTES];

        limit_routes(&mut routes);
        assert!((32..64).contains(&routes.len()), "{}", routes.len());
    }
}
