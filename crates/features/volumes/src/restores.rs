//! Carries out each `VolumeRestore` and `NamespaceRestore`.
//!
//! A restore takes a `survey`, lists the `copies` of each claim, and makes a `plan`. Its `steps` fill
//! new directories beside the volumes, and only then stop the pods and switch. So one that fails
//! before that leaves the volumes as they were. `recovery` does the same for a cluster that was
//! restored, and `catch_up` for its namespaces without volumes.

pub(crate) mod catch_up;
pub(crate) mod cleanup;
pub(crate) mod copies;
mod execution;
pub(crate) mod mismatch;
pub(crate) mod plan;
pub(crate) mod recovery;
pub(crate) mod rehearsal;
pub(crate) mod request;
pub(crate) mod steps;
pub(crate) mod survey;

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use client::operation::{Next, Operation};
use client::{Cache, Key};
use collect_btree::CollectBTree as _;
use daemon::keyed_limiter::Limits;
use daemon::{Backoff, Clock, KeyedLimiter};
use kinds::restore::{RestorePhase, RestoreReason, RestoreStatus, RestoredVolume, STALLED};
use kinds::{Condition, condition};
use well_known::annotations::RECOVERY;

use crate::cluster::VolumeClient;
use crate::config::Config;
use crate::error::{Error, Result};
use crate::hold;
use crate::targets::Targets;
use execution::Execution;
use request::Restore;
use steps::{Observed, ObservedVolume, Step};

/// One permit per namespace also keeps two restores from being planned at once.
const LIMITS: Limits = Limits::queued(4, 1);

const MIN_RETRY_DELAY: Duration = Duration::from_secs(2);
const MAX_RETRY_DELAY: Duration = Duration::from_secs(30);

/// The operation that runs restores.
pub(crate) struct Restores {
    cluster: VolumeClient,
    config: Config,
    targets: Arc<Targets>,
    /// Has the objects of `ironclad.io`.
    requests: Cache,
    clock: Clock,
    planning: KeyedLimiter,
    filling: KeyedLimiter,
}

impl Restores {
    pub(crate) fn new(
        cluster: &VolumeClient,
        config: &Config,
        targets: &Arc<Targets>,
        requests: &Cache,
        clock: &Clock,
    ) -> Self {
        Self {
            cluster: cluster.clone(),
            config: config.clone(),
            targets: targets.clone(),
            requests: requests.clone(),
            clock: clock.clone(),
            planning: KeyedLimiter::new(LIMITS),
            filling: KeyedLimiter::new(LIMITS),
        }
    }

    async fn observe_volume(
        &self,
        restore: &Restore,
        planned: &RestoredVolume,
    ) -> Result<Option<ObservedVolume>> {
        let Some(volume) = execution::find_volume(&self.cluster, restore, planned).await? else {
            return Ok(None);
        };
        let state = self.cluster.inspect(&volume, &planned.node).await?;

        let mut pods = self.cluster.pods_using(&volume.claim).await?;
        pods.retain(|pod| pod.metadata.deletion_timestamp.is_none());
        let pods = pods
            .into_iter()
            .filter_map(|pod| pod.metadata.uid)
            .filter(|uid| state.pod_uids.contains(uid));

        Ok(Some(ObservedVolume {
            is_held: hold::holder(&volume) == Some(restore.uid())
                && volume.annotation(RECOVERY).is_some(),
            is_moving: volume.is_locked() && volume.node == planned.node && !hold::is_held(&volume),
            node: volume.node,
            is_in_use: state.in_use,
            pods: pods.collect(),
            identity: state.has_data.then_some(state.identity),
        }))
    }
}

impl Operation for Restores {
    const NAME: &'static str = "restore";
    /// That of a `NamespaceRestore` has no namespace.
    type Id = Key;
    type Revision = String;
    type Observed = Observed;
    type Step = Step;
    type Error = Error;

    /// Lists one restore per namespace, so that a tenant's queue costs nothing.
    fn outstanding(&self) -> BTreeMap<Key, String> {
        let mut restores = Restore::cached(&self.requests);
        restores.retain(Restore::is_running);
        restores.sort_by_cached_key(|restore| {
            (
                restore.target_namespace(),
                restore.status.phase == RestorePhase::Pending,
                restore.created_at(),
                restore.uid().to_owned(),
            )
        });
        restores.dedup_by_key(|restore| restore.target_namespace());
        restores
            .iter()
            .map(|restore| (Key::from_meta(&restore.metadata), restore.uid().to_owned()))
            .collect_map()
    }

    async fn observe(&self, key: &Key) -> Result<Observed> {
        let restore = Restore::read(&self.cluster, key).await?;
        let namespace = restore.target_namespace();
        let mut observed = Observed { now: self.clock.now(), ..Observed::default() };

        match restore.status.phase {
            _ if steps::exhaustion(&restore).is_some() => {}
            RestorePhase::Pending => {
                let has_started = |other: &Restore| {
                    other.is_running() && other.status.phase != RestorePhase::Pending
                };
                observed.is_queued = Restore::list(&self.cluster)
                    .await?
                    .iter()
                    .any(|other| has_started(other) && other.target_namespace() == namespace);
            }
            RestorePhase::Switching => {
                for planned in &restore.status.volumes {
                    observed.volumes.push(self.observe_volume(&restore, planned).await?);
                }
            }
            RestorePhase::Starting => {
                observed.unready =
                    rehearsal::unready(&self.cluster, &namespace, observed.now).await?
            }
            _ => {}
        }
        Ok(Observed { restore, ..observed })
    }

    fn next_step(observed: &Observed) -> Next<Step> {
        steps::next_step(observed)
    }

    fn limiter(&self, observed: &Observed, step: &Step) -> Option<(&KeyedLimiter, String)> {
        let limiter = match step {
            Step::Plan | Step::CreateObjects => &self.planning,
            Step::Fill(_) => &self.filling,
            _ => return None,
        };
        Some((limiter, observed.restore.target_namespace()))
    }

    async fn perform(&self, Observed { restore, .. }: &Observed, step: Step) -> Result<()> {
        let Self { cluster, config, targets, clock, .. } = self;
        let author = restore
            .requester
            .as_ref()
            .map_or(Ok(cluster.clone()), |user| cluster.impersonating(user))?;
        Box::pin(Execution { cluster, author, config, targets, clock, restore }.perform(step)).await
    }

    async fn report_failure(&self, key: &Key, message: &str) {
        let Ok(restore) = Restore::read(&self.cluster, key).await else { return };
        let stall = |status: &mut RestoreStatus| {
            status.failures += 1;
            condition::set(
                &mut status.conditions,
                Condition::new(
                    STALLED,
                    true,
                    RestoreReason::RequestFailed,
                    message,
                    self.clock.now(),
                ),
            );
        };

        if restore.is_running() {
            let _logged_by_the_runner = restore.update_status(&self.cluster, stall).await;
        }
    }

    fn backoff(&self, _: &Key) -> Backoff {
        Backoff::new(MIN_RETRY_DELAY, MAX_RETRY_DELAY)
    }
}
