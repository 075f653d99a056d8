//! Makes this host run with the revision of the `ClusterConfig` that is meant for it.
//!
//! New values are checked, recorded as an [`Attempt`], and started with. If the daemons then run,
//! the host accepts them. If this agent never gets to run, the launcher rejects them.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use client::informer::Cache;
use client::operation::{self, Next, Operation};
use client::{Client, Patch};
use collect_btree::CollectBTree as _;
use daemon::{Backoff, Context};
use host::data_dir::DataDir;
use host::facts::Role;
use host::settings::Settings;
use host::settings::release_0_2::OldSettings;
use host::settings::shared::{
    self, Attempt, START_TIMEOUT, SecretError, SharedRecord, SharedValues, is_target_key,
};
use jiff::Timestamp;
use kinds::cluster_config::{ClusterConfigStatus, HostConfigStatus, NAME, Revision, Values};
use kinds::condition::printable;
use kinds::host::{DaemonState, DaemonStatus, are_running};
use kinds::{ClusterConfig, Host};
use membership::turns::Turns;
use serde_json::json;
use tokio::sync::{Notify, watch};

use super::{get_optional, watch_config, write_with_secret};
use crate::config::Config;
use crate::status::ProbeResult;

/// How often the Secret and the Host are read, which no informer follows.
const RECHECK_INTERVAL: Duration = Duration::from_secs(60);
/// How often the daemons are looked at during an attempt.
const ATTEMPT_INTERVAL: Duration = Duration::from_secs(1);

/// Loads this host's settings with other cluster-wide values, and checks that it could start with
/// them. Only the launcher knows the daemons' sections. It may block.
pub type SettingsCheck = fn(&DataDir, &SharedValues) -> anyhow::Result<Settings>;

/// What a step is chosen from.
#[derive(Debug, Clone)]
pub(super) struct Observed {
    pub(super) record: SharedRecord,
    /// The cluster-wide values that the daemons were started with.
    pub(super) running: Values,
    /// The daemons' health since that start. It is empty until they were probed.
    pub(super) daemons: Vec<DaemonStatus>,
    pub(super) wanted: Wanted,
    /// See [`HostConfigStatus::ignored_keys`].
    pub(super) ignored_keys: Vec<String>,
    /// What the Host says now.
    pub(super) reported: Option<HostConfigStatus>,
    pub(super) now: Timestamp,
}

/// What the cluster asks of this host.
#[derive(Debug, Clone)]
pub(super) enum Wanted {
    /// Nothing. The host keeps its values.
    Nothing,
    /// To run with these values.
    Values(Box<SharedValues>),
    /// To run with a revision whose Secret is unusable.
    Unusable { id: String, message: String },
    /// To give its backup target to this object, after an upgrade from release 0.2.0.
    BackupTarget(Box<ClusterConfig>),
}

#[derive(Debug, Clone, PartialEq)]
pub(super) enum Step {
    /// Check the values, wait for this host's turn, record the attempt and restart.
    Attempt(Box<SharedValues>),
    /// Record that the host works with the values.
    Accept(Box<SharedValues>),
    /// Record why the attempt has failed, and restart with the previous values.
    GoBack(String),
    /// Write `status.config` of the Host.
    Report(HostConfigStatus),
    /// See [`Wanted::BackupTarget`].
    OfferBackupTarget(Box<ClusterConfig>),
}

/// Returns the revision that the host `name` must run with.
pub(super) fn revision_for(
    name: &str,
    status: &ClusterConfigStatus,
    now: Timestamp,
) -> Option<Revision> {
    match &status.trial {
        // A restored backup may have an old trial.
        Some(trial) if trial.host == name && !trial.is_expired(now) => Some(trial.revision.clone()),
        _ => status.current.clone(),
    }
}

/// Decides what this host does.
pub(super) fn next_step(observed: &Observed) -> Next<Step> {
    let Observed { record, running, .. } = observed;
    if let Some(attempt) = &record.attempt {
        return judge(attempt, observed);
    }

    let report = match (&observed.wanted, &record.rejected) {
        (Wanted::Nothing, _) => return Next::Wait(RECHECK_INTERVAL),
        (Wanted::BackupTarget(object), _) => {
            return Next::Step(Step::OfferBackupTarget(object.clone()));
        }
        (Wanted::Unusable { id, message }, _) => observed.rejection(id, message),
        (Wanted::Values(values), Some(rejected)) if rejected.values == **values => {
            observed.rejection(&values.revision.id, &rejected.message)
        }
        (Wanted::Values(values), _) if !values.changed_keys(running).is_empty() => {
            return Next::Step(Step::Attempt(values.clone()));
        }
        (Wanted::Values(values), _) if record.accepted.as_ref() != Some(values) => {
            return Next::Step(Step::Accept(values.clone()));
        }
        (Wanted::Values(_), _) => observed.report(),
    };

    if observed.reported.as_ref() == Some(&report) {
        return Next::Wait(RECHECK_INTERVAL);
    }
    Next::Step(Step::Report(report))
}

/// Decides whether the daemons work with the values of `attempt`.
fn judge(attempt: &Attempt, observed: &Observed) -> Next<Step> {
    let broken = observed.daemons.iter().find(|daemon| {
        if attempt.healthy_daemons.contains(&daemon.name) {
            return daemon.state != DaemonState::Healthy;
        }
        !are_running(std::slice::from_ref(*daemon))
            && !attempt.broken_daemons.contains(&daemon.name)
    });

    let has_started = attempt.values.changed_keys(&observed.running).is_empty();
    if has_started && !observed.daemons.is_empty() && broken.is_none() {
        return Next::Step(Step::Accept(Box::new(attempt.values.clone())));
    }
    if attempt.age(observed.now) < START_TIMEOUT {
        return Next::Wait(ATTEMPT_INTERVAL);
    }

    Next::Step(Step::GoBack(match broken {
        Some(daemon) => format!("{} does not work: {}", daemon.name, daemon.message),
        None => "the daemons did not start in time".to_owned(),
    }))
}

impl Observed {
    fn report(&self) -> HostConfigStatus {
        let accepted = self.record.accepted.clone().unwrap_or_default();
        HostConfigStatus {
            revision: accepted.revision.id,
            ignored_keys: self.ignored_keys.clone(),
            kept_keys: accepted.kept_keys.into_iter().collect(),
            ..HostConfigStatus::default()
        }
    }

    pub(super) fn rejection(&self, id: &str, message: &str) -> HostConfigStatus {
        HostConfigStatus {
            rejected_revision: id.to_owned(),
            message: printable(message),
            ..self.report()
        }
    }

    /// Returns the record of a host that restarts with `values` at `start_time`.
    pub(super) fn attempting(&self, values: SharedValues, start_time: Timestamp) -> SharedRecord {
        let names_of = |state: DaemonState| {
            let daemons = self.daemons.iter().filter(|daemon| daemon.state == state);
            daemons.map(|daemon| daemon.name.clone()).collect_set()
        };

        // A daemon that was only starting must still start.
        let attempt = Some(Attempt {
            values,
            start_time,
            broken_daemons: names_of(DaemonState::Failed),
            healthy_daemons: names_of(DaemonState::Healthy),
        });
        SharedRecord { attempt, ..self.record.clone() }
    }
}

/// What the follower uses of the host agent.
pub(crate) struct Dependencies {
    pub(crate) client: Client,
    pub(crate) turns: Turns,
    /// It has changed once the daemons were probed again.
    pub(crate) probes: watch::Receiver<ProbeResult>,
    pub(crate) check: SettingsCheck,
}

struct Follower {
    uses: Dependencies,
    config: Config,
    data_dir: DataDir,
    running: Values,
    cache: Cache,
    must_restart: Notify,
    ctx: Context,
}

/// Follows the `ClusterConfig`, and returns when the daemons must restart.
pub(crate) async fn wait_for_restart(config: &Config, uses: Dependencies, ctx: &Context) {
    let follower = Arc::new(Follower {
        cache: watch_config(&uses.client).start(ctx),
        uses,
        config: config.clone(),
        data_dir: DataDir::new(Some(&config.data_dir)),
        running: shared::values_of(&config.cluster, &config.backup),
        must_restart: Notify::new(),
        ctx: ctx.clone(),
    });

    let follow = async {
        operation::run(follower.clone(), &[&follower.cache], ctx).await;
        std::future::pending().await
    };
    tokio::select! {
        () = follow => {}
        () = follower.must_restart.notified() => {}
    }
}

impl Follower {
    fn name(&self) -> &str {
        &self.config.host.node_name
    }

    /// An earlier probe may have found the services that have since been restarted.
    fn daemons(&self) -> Vec<DaemonStatus> {
        let result = self.uses.probes.borrow();
        if result.has_changed() { result.daemons.clone() } else { Vec::new() }
    }

    async fn wanted(&self, record: &SharedRecord, now: Timestamp) -> anyhow::Result<Wanted> {
        let client = &self.uses.client;
        let Some(object) = get_optional::<ClusterConfig>(client, "", NAME).await? else {
            return Ok(Wanted::Nothing);
        };
        let Some(revision) = revision_for(self.name(), &object.status, now) else {
            return Ok(Wanted::Nothing);
        };

        let old = OldSettings::read(&self.data_dir)?;
        let accepted = record.accepted.as_ref();
        let mut values = if self.config.host.role == Role::Worker {
            SharedValues::for_worker(revision)
        } else if accepted.is_none() && self.has_target_to_offer(&old, &object).await? {
            return Ok(Wanted::BackupTarget(Box::new(object)));
        } else {
            match SharedValues::with_secret(revision.clone(), client).await {
                Ok(values) => values,
                Err(SecretError::Unavailable(error)) => return Err(error.into()),
                // The host goes on with its copy. A joining host would fail, so this is reported.
                Err(error) => {
                    return Ok(Wanted::Unusable { id: revision.id, message: error.to_string() });
                }
            }
        };

        values.kept_keys = old.kept_keys(&self.running, accepted, &values);
        Ok(Wanted::Values(Box::new(values)))
    }

    async fn has_target_to_offer(
        &self,
        old: &OldSettings,
        object: &ClusterConfig,
    ) -> anyhow::Result<bool> {
        let spec = Revision { settings: object.spec.clone(), ..Revision::default() };
        match SharedValues::with_secret(spec, &self.uses.client).await {
            Ok(cluster) => Ok(old.has_target_to_offer(&self.running, &cluster.values())),
            Err(SecretError::Unavailable(error)) => Err(error.into()),
            Err(_) => Ok(false),
        }
    }

    /// Checks what can be known about `values` without a restart.
    async fn check(&self, values: &SharedValues, record: &SharedRecord) -> anyhow::Result<()> {
        values.write_files(&self.data_dir)?;
        let check = self.uses.check;
        let data_dir = self.data_dir.clone();
        let candidate = values.clone();
        let settings =
            self.ctx.tasks.spawn_blocking(move || check(&data_dir, &candidate)).await??;

        let is_new_target = values.changed_keys(&self.running).iter().any(|key| is_target_key(key));

        // A restored host takes the settings of its backup, whatever they lack. Its backups then fail.
        if is_new_target && record.accepted.is_some() {
            store_backup::recovery_key::check_settings(&settings)?;
        }
        if is_new_target && !settings.backup.s3.url.is_empty() {
            store_backup::s3::check(&settings.backup.s3).await?;
        }
        Ok(())
    }

    async fn attempt(&self, observed: &Observed, values: SharedValues) -> anyhow::Result<()> {
        // This is not recorded, so the host checks again: a bucket may be down only for a while.
        if let Err(error) = self.check(&values, &observed.record).await {
            self.report(&observed.rejection(&values.revision.id, &format!("{error:#}"))).await?;
            return Err(error);
        }

        let turn = self.uses.turns.acquire().await;
        let keys = values.changed_keys(&self.running);
        observed.attempting(values, self.ctx.clock.now()).write(&self.data_dir)?;
        turn.keep_until_restart();

        tracing::info!(?keys, "restarting with the cluster's new settings");
        self.restart().await
    }

    async fn restart(&self) -> anyhow::Result<()> {
        self.must_restart.notify_one();
        std::future::pending().await
    }

    async fn report(&self, config: &HostConfigStatus) -> anyhow::Result<()> {
        let patch = Patch::Merge(json!({"status": {"config": config}}));
        self.uses.client.patch_status::<Host>("", self.name(), patch).await?;
        Ok(())
    }

    async fn offer_backup_target(&self, mut object: ClusterConfig) -> anyhow::Result<()> {
        let own = SharedValues::from_values(&self.running)?;
        object.spec.backup.s3 = own.revision.settings.backup.s3.clone();
        object.spec.backup.recipients.clone_from(&own.revision.settings.backup.recipients);
        Ok(write_with_secret(&self.uses.client, object, &own).await?)
    }
}

impl Operation for Follower {
    const NAME: &'static str = "config-follower";
    const RESYNC_INTERVAL: Duration = RECHECK_INTERVAL;

    type Id = ();
    type Revision = Option<Revision>;
    type Observed = Observed;
    type Step = Step;
    type Error = anyhow::Error;

    fn outstanding(&self) -> BTreeMap<(), Option<Revision>> {
        let object = self.cache.get::<ClusterConfig>("", NAME);
        let now = self.ctx.clock.now();
        [((), object.and_then(|object| revision_for(self.name(), &object.status, now)))].into()
    }

    async fn observe(&self, (): &()) -> anyhow::Result<Observed> {
        let record = SharedRecord::read(&self.data_dir)?;
        record.in_effect().map_or(Ok(()), |values| values.write_files(&self.data_dir))?;

        let now = self.ctx.clock.now();
        let own = get_optional::<Host>(&self.uses.client, "", self.name()).await?;
        Ok(Observed {
            wanted: self.wanted(&record, now).await?,
            record,
            running: self.running.clone(),
            daemons: self.daemons(),
            ignored_keys: self.config.ignored_settings.clone(),
            reported: own.and_then(|host| host.status.config),
            now,
        })
    }

    fn next_step(observed: &Observed) -> Next<Step> {
        next_step(observed)
    }

    async fn perform(&self, observed: &Observed, step: Step) -> anyhow::Result<()> {
        match step {
            Step::Attempt(values) => self.attempt(observed, *values).await,
            Step::Accept(values) => observed.record.accepting(*values).write(&self.data_dir),
            Step::GoBack(reason) => {
                tracing::error!(reason, "going back to the cluster's previous settings");
                observed.record.rejecting(reason).write(&self.data_dir)?;
                self.restart().await
            }
            Step::Report(config) => self.report(&config).await,
            Step::OfferBackupTarget(object) => self.offer_backup_target(*object).await,
        }
    }

    fn backoff(&self, (): &()) -> Backoff {
        Backoff::new(Duration::from_millis(500), RECHECK_INTERVAL)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn values_that_degrade_a_healthy_daemon_are_not_accepted() {
        for (before, is_accepted) in [(DaemonState::Healthy, false), (DaemonState::Degraded, true)]
        {
            let values = SharedValues::default();
            let mut observed = Observed {
                record: SharedRecord::default(),
                running: values.values(),
                daemons: vec![DaemonStatus {
                    name: "dns".into(),
                    state: before,
                    message: String::new(),
                }],
                wanted: Wanted::Nothing,
                ignored_keys: Vec::new(),
                reported: None,
                now: Timestamp::UNIX_EPOCH,
            };

            observed.record = observed.attempting(values, observed.now);
            observed.daemons[0].state = DaemonState::Degraded;
            assert_eq!(matches!(next_step(&observed), Next::Step(Step::Accept(_))), is_accepted);
        }
    }
}
