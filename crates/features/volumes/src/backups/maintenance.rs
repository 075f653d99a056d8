//! Performs the checks and deletions that `retention` decides on.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use client::operation::{Next, OnChange, Operation};
use collect_btree::CollectBTree as _;
use daemon::{Backoff, KeyedLimiter};
use store_backup::target::Target;
use volume_inventory::Volume;

use super::Backups;
use super::retention::{Step, Upkeep};
use crate::catalog::{Catalog, CheckRecord, Point};
use crate::error::{Error, Result};
use crate::passwords::{self, Password};
use crate::repository::Repository;
use crate::restores::request::{Restore, unfinished_points};

/// A prune is expensive to repeat.
const MIN_RETRY_DELAY: Duration = Duration::from_secs(30);
const MAX_RETRY_DELAY: Duration = Duration::from_secs(3600);

/// The operation that looks after the backups of one namespace.
pub(super) struct Maintenance(pub(super) Arc<Backups>);

pub(super) struct Observed {
    namespace: String,
    target: Target,
    password: Password,
    catalog: Catalog,
    step: Option<Arc<Step>>,
}

/// Returns what the backups of a namespace need next. `volumes` may be of all namespaces.
pub(super) fn find_step(
    backups: &Backups,
    namespace: &str,
    catalog: &Catalog,
    volumes: &[Volume],
    password: &Password,
) -> Result<Option<Step>> {
    let volumes =
        Vec::from_iter(volumes.iter().filter(|volume| volume.claim.namespace == namespace));
    let restores = Restore::cached(&backups.requests);
    let is_read =
        restores.iter().any(|restore| restore.is_running() && restore.spec.namespace == namespace);

    let upkeep = Upkeep {
        namespace,
        catalog,
        volumes: &volumes
            .iter()
            .map(|volume| (volume.name().to_owned(), volume.claim.name.clone()))
            .collect_map(),
        is_restoring: is_read || volumes.iter().any(|volume| crate::hold::is_held(volume)),
        unfinished_points: &unfinished_points(&restores, namespace),
        cluster_id: &backups.cluster_id()?,
        key_id: &password.id(),
        config: &backups.config.backup,
        now: backups.clock.now(),
        trusts_clock: backups.expiry.cutoff(Duration::from_hours(24)).is_some(),
    };
    Ok(upkeep.next_step())
}

impl Operation for Maintenance {
    const NAME: &'static str = "backup maintenance";
    const ON_CHANGE: OnChange = OnChange::Finish;
    type Id = String;
    type Revision = ();
    type Observed = Observed;
    type Step = Arc<Step>;
    type Error = Error;

    fn outstanding(&self) -> BTreeMap<String, ()> {
        self.0
            .needing_maintenance
            .lock()
            .iter()
            .map(|namespace| (namespace.clone(), ()))
            .collect_map()
    }

    async fn observe(&self, namespace: &String) -> Result<Observed> {
        let Backups { cluster, config, targets, .. } = &*self.0;
        let target = targets.writable().await?;
        let password = passwords::own(cluster, &config.backup).await?;
        let catalog = targets.read(&target, namespace).await?;

        let step = find_step(&self.0, namespace, &catalog, &cluster.volumes().await?, &password)?;
        if step.is_none() {
            self.0.target_changed.notify_one();
        }
        Ok(Observed {
            namespace: namespace.clone(),
            target,
            password,
            catalog,
            step: step.map(Arc::new),
        })
    }

    fn next_step(observed: &Observed) -> Next<Arc<Step>> {
        observed.step.clone().map_or(Next::Wait(Self::RESYNC_INTERVAL), Next::Step)
    }

    fn limiter(&self, observed: &Observed, _: &Arc<Step>) -> Option<(&KeyedLimiter, String)> {
        Some((&self.0.limiter, observed.namespace.clone()))
    }

    async fn perform(&self, observed: &Observed, step: Arc<Step>) -> Result<()> {
        let Observed { target, password, catalog, .. } = observed;
        let open = |name: &str| Repository::new(target, name, password);
        let budget_bytes = self.0.verify_budget_bytes();

        match &*step {
            Step::Check { repository } => {
                open(repository).check(budget_bytes, self.0.clock.now()).await.map(drop)
            }
            Step::MarkUnused { repository, since } => {
                let record = catalog.repositories[repository].record.clone();
                open(repository).write_record(&CheckRecord { unused_since: *since, ..record }).await
            }
            Step::ExpireVolumes { point, volumes } => {
                let mut point = Point::clone(point);
                let expired = Vec::from_iter(
                    point.volumes.extract_if(.., |backup| volumes.contains(&backup.volume)),
                );
                for backup in expired {
                    open(&backup.repository).add_tombstone(&backup.snapshot).await?;
                }
                let manifest = serde_json::to_vec_pretty(&point)?;
                Ok(target.write(&point.manifest_path(), manifest.into()).await?)
            }
            Step::ExpirePoint(point) => {
                for backup in &point.volumes {
                    open(&backup.repository).add_tombstone(&backup.snapshot).await?;
                }
                target.delete(&point.manifest_path()).await?;
                Ok(target.delete(&point.objects_path()).await?)
            }
            Step::Forget { repository, snapshots } => {
                let repository = open(repository);
                let forgotten = repository.forget(snapshots).await;
                repository.check(budget_bytes, self.0.clock.now()).await?;
                forgotten
            }
            Step::Delete { repository } => open(repository).delete().await,
        }
    }

    fn backoff(&self, _: &String) -> Backoff {
        Backoff::new(MIN_RETRY_DELAY, MAX_RETRY_DELAY)
    }
}
