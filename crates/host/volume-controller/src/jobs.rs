//! Derives the outstanding jobs from the API objects, and runs each until it is no longer wanted.
//!
//! A job reads its objects afresh, and may be cancelled at any point.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::time::Duration;

use client::leader_election::{LeaderElectionConfig, run_as_leader};
use client::local_volumes::{
    self, ClassParameters, DRIVER, ERROR_ANNOTATION, FROM_DATA_SOURCE, NODE_LABEL,
    POPULATE_ANNOTATION, PROGRESS_ANNOTATION, VolumeFormat,
};
use client::plan::object_reference;
use client::{Cache, EventType, InformerSpec, Key, Recorder};
use daemon::{Backoff, Context};
use k8s_openapi::api::core::v1::{PersistentVolume, PersistentVolumeClaim};
use k8s_openapi::api::storage::v1::{CSINode, StorageClass};
use operations::volumes::Volume;
use prometheus_client::metrics::family::Family;
use prometheus_client::metrics::gauge::Gauge;
use serde_json::json;
use tokio::sync::Semaphore;
use tokio_util::sync::{CancellationToken, DropGuard};

use crate::capacity::{self, ClassOnNode};
use crate::cluster::{COMPONENT, Cluster};
use crate::config::Config;
use crate::moves::{AbandonedLocks, Moves};
use crate::repository::Trigger;
use crate::snapshots::resources::{
    CustomResourceDefinition, VolumeSnapshot, VolumeSnapshotClass, VolumeSnapshotContent,
};
use crate::{backups, images, populate, restore, snapshots, trash};

/// How often the jobs are derived without any change, to find the backups that are due.
const RESYNC_INTERVAL: Duration = Duration::from_secs(10);
/// The pause after a change, which collects further ones, and before a finished job is repeated.
const SETTLE_DELAY: Duration = Duration::from_millis(100);
const CAPACITY_INTERVAL: Duration = Duration::from_secs(60);

const MIN_RETRY_DELAY: Duration = Duration::from_secs(1);
const MAX_RETRY_DELAY: Duration = Duration::from_secs(30);
/// A scheduled backup is expensive to repeat.
const MIN_BACKUP_RETRY_DELAY: Duration = Duration::from_secs(60);
const MAX_BACKUP_RETRY_DELAY: Duration = Duration::from_secs(3600);

/// A snapshot that fails may have copied the whole volume, and paused its pods.
const MAX_SNAPSHOT_RETRY_DELAY: Duration = Duration::from_secs(900);

/// Keeps a claim while a snapshot or clone of it is being taken.
const SOURCE_FINALIZER: &str = "ironclad.io/data-source-protection";

/// Time limit of one attempt at any job, so that a hung node cannot keep its slot.
const JOB_TIMEOUT: Duration = Duration::from_secs(24 * 3600);

/// How many jobs of each kind copy data at once. Tenants start snapshots and clones, so these have
/// slots of their own.
const MAX_BACKUPS: usize = 3;
const MAX_SNAPSHOTS: usize = 4;
const MAX_POPULATING: usize = 4;

/// Work that is outstanding. A string is the name of a PersistentVolume, unless it says otherwise.
#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord)]
enum Job {
    /// Generates the password early, so that the cluster's first backup has it.
    Password,
    /// Restores the volumes of the host that this one has replaced.
    RecoverHost,
    Capacity {
        node: String,
        classes: Vec<ClassOnNode>,
    },
    SnapshotClass,
    Snapshot(Key),
    SnapshotContent {
        name: String,
        is_deleted: bool,
    },
    /// Adds or removes `SOURCE_FINALIZER`.
    ProtectSource {
        claim: Key,
        is_needed: bool,
    },
    Populate {
        volume: String,
        node: String,
        source: String,
    },
    Backup {
        volume: String,
        namespace: String,
        trigger: Trigger,
    },
}

type BackupTimes = Family<[(&'static str, String); 2], Gauge>;

struct Controller {
    cluster: Cluster,
    config: Config,
    events: Recorder,
    ctx: Context,
    backup_times: BackupTimes,
    backup_slots: Semaphore,
    snapshot_slots: Semaphore,
    clone_slots: Semaphore,
    restore_slots: Semaphore,
    /// One slot per namespace, so that a tenant with slow backups delays only its own.
    namespace_slots: parking_lot::Mutex<BTreeMap<String, Arc<Semaphore>>>,
}

/// Runs the controller until shutdown, whenever this host is the leader.
pub async fn run(cluster: Cluster, config: Config, ctx: Context) {
    let backup_times = BackupTimes::default();
    ctx.metrics.register(
        "ironclad_volume_backup_last_success_timestamp_seconds",
        "Unix time of the last good backup of each local volume, or 0. Only the leading host reports it",
        backup_times.clone(),
    );

    // A cluster without real nodes has nothing to do, and needs no Lease.
    let nodes =
        Cache::builder(cluster.client.clone()).kind(InformerSpec::<CSINode>::all()).start(&ctx);
    let mut changes = nodes.changes();
    while nodes_with_driver(&nodes).is_empty() {
        if ctx.shutdown.run_until_cancelled(changes.changed()).await.is_none() {
            return;
        }
    }

    // Nothing here is urgent, so an idle cluster renews the Lease rarely.
    let election = LeaderElectionConfig {
        lease_duration: Duration::from_secs(60),
        renew_deadline: Duration::from_secs(45),
        retry_period: Duration::from_secs(10),
        ..LeaderElectionConfig::new("kube-system", "ironclad-volume-controller", &config.node_name)
    };
    let controller = Arc::new(Controller {
        events: Recorder::start(cluster.client.clone(), COMPONENT, "", &ctx),
        cluster,
        config,
        ctx: ctx.clone(),
        backup_times,
        backup_slots: Semaphore::new(MAX_BACKUPS),
        snapshot_slots: Semaphore::new(MAX_SNAPSHOTS),
        clone_slots: Semaphore::new(MAX_POPULATING),
        restore_slots: Semaphore::new(MAX_POPULATING),
        namespace_slots: parking_lot::Mutex::default(),
    });

    run_as_leader(&controller.cluster.client, &election, &ctx, |leading| {
        let controller = controller.clone();
        let nodes = nodes.clone();
        async move {
            let ctx = controller.ctx.scoped(leading.clone());
            let images = images::run(&controller.cluster, &controller.config.backup, &ctx);
            let work = futures::future::join(controller.lead(&nodes, &leading), images);

            leading.run_until_cancelled(work).await;
            controller.backup_times.clear();
        }
    })
    .await;
}

fn nodes_with_driver(cache: &Cache) -> Vec<String> {
    let mut nodes = cache.list::<CSINode>();
    nodes.retain(|node| node.spec.drivers.iter().any(|driver| driver.name == DRIVER));
    nodes.iter().filter_map(|node| node.metadata.name.clone()).collect()
}

/// The cache of the VolumeSnapshot API, whose watches end when this is dropped.
struct SnapshotCache {
    cache: Cache,
    changes: tokio::sync::watch::Receiver<u64>,
    _watches: DropGuard,
}

impl Controller {
    async fn lead(self: &Arc<Self>, nodes: &Cache, leading: &CancellationToken) {
        let crds = InformerSpec::<CustomResourceDefinition>::all()
            .project(&["metadata.name", "status.conditions"]);
        let core = Cache::builder(self.cluster.client.clone())
            .kind(InformerSpec::<PersistentVolume>::all().labels(NODE_LABEL))
            .kind(InformerSpec::<PersistentVolumeClaim>::all())
            .kind(InformerSpec::<StorageClass>::all())
            .kind(crds)
            .start(&self.ctx.scoped(leading.clone()));
        core.wait_for_sync().await;

        let undelete = trash::run(&self.cluster, &core, &self.events);
        let ctx = self.ctx.scoped(leading.clone());
        let moves = InformerSpec::<kinds::VolumeMove>::all();
        let cache = Cache::builder(self.cluster.client.clone()).kind(moves).start(&ctx);
        let moves = Moves::new(
            self.cluster.clone(),
            cache.clone(),
            ctx.clock.clone(),
            self.config.restored_at(),
        );
        let locks = AbandonedLocks { cluster: self.cluster.clone(), cache: core.clone() };
        futures::future::join4(
            self.run_jobs(&core, nodes, leading),
            undelete,
            client::operation::run(Arc::new(moves), &[&cache], &ctx),
            client::operation::run(Arc::new(locks), &[&core], &ctx),
        )
        .await;
    }

    async fn run_jobs(self: &Arc<Self>, core: &Cache, nodes: &Cache, leading: &CancellationToken) {
        let mut changes = [core.changes(), nodes.changes()];
        let mut snapshot_cache: Option<SnapshotCache> = None;
        let mut running: BTreeMap<Job, DropGuard> = BTreeMap::new();
        let backup_interval = Duration::from_secs(self.config.backup.interval_s.max(1));

        loop {
            if !snapshots::is_api_installed(core) {
                snapshot_cache = None;
            } else if snapshot_cache.is_none() {
                snapshot_cache = Some(self.watch_snapshots(leading));
            }

            let volumes: Vec<Volume> =
                core.list().iter().filter_map(|it| Volume::new(it)).collect();
            let mut wanted = self.volume_jobs(core, &volumes);
            wanted.extend(capacity_jobs(core, &volumes, nodes_with_driver(nodes)));
            if let Some(snapshots) = snapshot_cache.as_ref().filter(|it| it.cache.is_synced()) {
                wanted.extend(snapshot_jobs(&snapshots.cache, core));
            }

            if snapshot_cache.iter().all(|it| it.cache.is_synced()) {
                let sources =
                    snapshot_cache.iter().flat_map(|it| snapshots::source_claims(&it.cache));
                wanted.extend(protection_jobs(core, &volumes, sources.collect()));
            }

            running.retain(|job, _| wanted.contains(job));
            for job in wanted {
                running.entry(job).or_insert_with_key(|job| {
                    let cancel = leading.child_token();
                    let work = self.clone().repeat(job.clone());
                    self.ctx.tasks.spawn(cancel.clone().run_until_cancelled_owned(work));
                    cancel.drop_guard()
                });
            }

            let receivers =
                changes.iter_mut().chain(snapshot_cache.as_mut().map(|it| &mut it.changes));
            let changed = futures::future::select_all(receivers.map(|it| Box::pin(it.changed())));
            let _resync = tokio::time::timeout(
                RESYNC_INTERVAL.min(backup_interval).max(MIN_RETRY_DELAY),
                changed,
            )
            .await;
            tokio::time::sleep(SETTLE_DELAY).await;
        }
    }

    fn watch_snapshots(&self, leading: &CancellationToken) -> SnapshotCache {
        let watches = leading.child_token();
        let cache = Cache::builder(self.cluster.client.clone())
            .kind(InformerSpec::<VolumeSnapshot>::all().skip_undecodable())
            .kind(InformerSpec::<VolumeSnapshotContent>::all())
            .kind(InformerSpec::<VolumeSnapshotClass>::all())
            .start(&self.ctx.scoped(watches.clone()));
        SnapshotCache { changes: cache.changes(), cache, _watches: watches.drop_guard() }
    }

    /// Also updates the metric of the backups.
    fn volume_jobs(&self, core: &Cache, volumes: &[Volume]) -> BTreeSet<Job> {
        let mut jobs = BTreeSet::from([Job::Password]);
        let is_recovering = self.config.data_dir.restore_volumes_file().exists();
        jobs.extend(is_recovering.then_some(Job::RecoverHost));

        let interval_s = self.config.backup.interval_s;
        let now = self.ctx.clock.now();
        self.backup_times.clear();

        for volume in volumes {
            let name = volume.name().to_owned();
            let claim = core.get_by_key::<PersistentVolumeClaim>(&volume.claim);
            let claim = claim.filter(|claim| claim.metadata.uid.as_deref() == volume.claim_uid());

            if let Some(source) =
                volume.annotation(POPULATE_ANNOTATION).filter(|_| !volume.is_deleted())
            {
                jobs.insert(Job::Populate {
                    volume: name.clone(),
                    node: volume.node.clone(),
                    source: source.to_owned(),
                });
            }

            let is_scheduled = interval_s > 0
                && volume.has_data()
                && claim.as_deref().is_some_and(local_volumes::is_backed_up);
            if is_scheduled {
                let labels = [
                    ("namespace", volume.claim.namespace.clone()),
                    ("persistentvolumeclaim", volume.claim.name.clone()),
                ];
                self.backup_times
                    .get_or_create(&labels)
                    .set(volume.last_backup().map_or(0, |it| it.as_second()));
            }

            let backup = |trigger| Job::Backup {
                volume: name.clone(),
                namespace: volume.claim.namespace.clone(),
                trigger,
            };
            if volume.is_backup_requested() {
                jobs.insert(backup(Trigger::Manual));
            } else if is_scheduled && backups::overdue_seconds(volume, interval_s, now) >= 0 {
                jobs.insert(backup(Trigger::Scheduled));
            }
        }

        jobs
    }

    /// Repeats a job, with back-off after a failure, until it is cancelled.
    async fn repeat(self: Arc<Self>, job: Job) {
        let mut backoff = match job {
            Job::SnapshotContent { .. } => Backoff::new(MIN_RETRY_DELAY, MAX_SNAPSHOT_RETRY_DELAY),
            Job::Backup { trigger: Trigger::Scheduled, .. } => {
                let interval = Duration::from_secs(self.config.backup.interval_s);
                Backoff::new(
                    MIN_BACKUP_RETRY_DELAY.min(interval),
                    MAX_BACKUP_RETRY_DELAY.min(interval),
                )
            }
            _ => Backoff::new(MIN_RETRY_DELAY, MAX_RETRY_DELAY),
        };

        loop {
            let slot = self.acquire_slots(&job).await;
            let result = tokio::time::timeout(JOB_TIMEOUT, self.attempt(&job)).await;
            drop(slot);

            let delay = match (result.map_err(anyhow::Error::from).flatten(), &job) {
                (Ok(()), Job::Password) => return,
                (Ok(()), Job::Capacity { .. }) => daemon::jitter(CAPACITY_INTERVAL),
                (Ok(()), _) => SETTLE_DELAY,
                (Err(error), _) => {
                    self.report(&job, &format!("{error:#}")).await;
                    backoff.delay()
                }
            };
            tokio::time::sleep(delay).await;
        }
    }

    /// Waits until a job that copies data may start, and returns what it must hold meanwhile.
    async fn acquire_slots(&self, job: &Job) -> Option<impl Sized + use<'_>> {
        let mut namespace_slot = None;
        let slots = match job {
            Job::Backup { namespace, .. } => {
                let slots = {
                    let mut by_namespace = self.namespace_slots.lock();
                    by_namespace.retain(|_, slots| Arc::strong_count(slots) > 1);
                    by_namespace
                        .entry(namespace.clone())
                        .or_insert_with(|| Arc::new(Semaphore::new(1)))
                        .clone()
                };
                namespace_slot = slots.acquire_owned().await.ok();
                &self.backup_slots
            }
            Job::SnapshotContent { .. } => &self.snapshot_slots,
            Job::Populate { source, .. } if source == FROM_DATA_SOURCE => &self.clone_slots,
            Job::Populate { .. } => &self.restore_slots,
            _ => return None,
        };
        Some((namespace_slot, slots.acquire().await))
    }

    async fn attempt(&self, job: &Job) -> anyhow::Result<()> {
        let Self { cluster, config, .. } = self;
        let now = self.ctx.clock.now();

        match job {
            Job::Password => backups::password(cluster, &config.backup).await.map(drop),
            Job::RecoverHost => restore::recover_host(cluster, config).await,
            Job::Capacity { node, classes } => capacity::publish(cluster, node, classes).await,
            Job::SnapshotClass => snapshots::create_class(cluster).await,
            Job::Snapshot(key) => snapshots::sync_snapshot(cluster, key, now).await,
            Job::SnapshotContent { name, .. } => snapshots::sync_content(cluster, name, now).await,
            Job::Populate { volume, .. } => populate::run(cluster, &config.backup, volume).await,
            Job::ProtectSource { claim, is_needed } => {
                let claim = cluster
                    .client
                    .get::<PersistentVolumeClaim>(&claim.namespace, &claim.name)
                    .await?;
                snapshots::set_finalizer(cluster, claim, SOURCE_FINALIZER, *is_needed)
                    .await
                    .map(drop)
            }
            Job::Backup { volume, trigger, .. } => {
                backups::run(cluster, &config.backup, volume, *trigger, now).await
            }
        }
    }

    /// Logs a failure, and shows it on the volume and its claim.
    async fn report(&self, job: &Job, error: &str) {
        tracing::info!(?job, error, "volume job failed, will retry");
        let (name, reason) = match job {
            Job::Populate { volume, .. } => (volume, "PopulatingFailed"),
            Job::Backup { volume, .. } => (volume, "BackupFailed"),
            _ => return,
        };

        let Ok(volume) = self.cluster.volume(name).await else { return };
        if !matches!(job, Job::Backup { .. }) {
            let annotations = json!({ERROR_ANNOTATION: error, PROGRESS_ANNOTATION: null});
            let _logged_above = self.cluster.annotate(&volume, annotations).await;
        }

        let Key { namespace, name } = &volume.claim;
        if let Ok(claim) = self.cluster.client.get::<PersistentVolumeClaim>(namespace, name).await {
            self.events.record(object_reference(&claim), EventType::Warning, reason, error);
        }
    }
}

fn capacity_jobs(core: &Cache, volumes: &[Volume], nodes: Vec<String>) -> Vec<Job> {
    let mut classes = core.list::<StorageClass>();
    classes.retain(|class| class.provisioner == DRIVER);

    let job = |node: String| {
        let class_on_node = |class: &Arc<StorageClass>| {
            // An invalid class gets a capacity too, so that its claims reach the provisioner's error.
            let parameters = ClassParameters::parse(DRIVER, class.parameters.iter().flatten());
            let root = parameters.map(|it| it.root).unwrap_or_default();

            let is_promised = |it: &&Volume| {
                it.node == node
                    && it.local.root == root
                    && it.local.format() != VolumeFormat::Directory
                    && !it.has_data()
            };
            let sizes = volumes.iter().filter(is_promised).map(|it| it.local.capacity_bytes);
            let promised_bytes = sizes.fold(0, i64::saturating_add);
            ClassOnNode {
                class: class.metadata.name.clone().unwrap_or_default(),
                root,
                promised_bytes,
            }
        };

        let mut classes: Vec<ClassOnNode> = classes.iter().map(class_on_node).collect();
        classes.sort();
        Job::Capacity { node, classes }
    };
    nodes.into_iter().map(job).collect()
}

/// `sources` are the claims that snapshots need. This adds those that clones need.
fn protection_jobs(core: &Cache, volumes: &[Volume], mut sources: BTreeSet<Key>) -> Vec<Job> {
    let claims = core.list::<PersistentVolumeClaim>();
    let volume_of = |key: &Key| volumes.iter().find(|volume| volume.claim == *key);

    for claim in &claims {
        let key = Key::from_meta(&claim.metadata);
        let Some(spec) = &claim.spec else { continue };
        let source =
            spec.data_source_ref.as_ref().filter(|source| source.kind == "PersistentVolumeClaim");
        let source = source.map(|source| Key::new(&key.namespace, &source.name));

        let is_waiting =
            || spec.volume_name.is_none() || volume_of(&key).is_some_and(Volume::is_populating);
        sources.extend(source.filter(|source| volume_of(source).is_some() && is_waiting()));
    }

    let job = |claim: &PersistentVolumeClaim| {
        let key = Key::from_meta(&claim.metadata);
        let is_needed = sources.contains(&key);

        // A deleted object cannot get another finalizer.
        let is_possible = !is_needed || claim.metadata.deletion_timestamp.is_none();
        let is_due = is_possible && is_needed != snapshots::has_finalizer(claim, SOURCE_FINALIZER);
        is_due.then_some(Job::ProtectSource { claim: key, is_needed })
    };
    claims.iter().filter_map(|claim| job(claim)).collect()
}

fn snapshot_jobs(cache: &Cache, core: &Cache) -> Vec<Job> {
    let has_class = cache.list::<VolumeSnapshotClass>().iter().any(|class| class.driver == DRIVER);
    let mut jobs = Vec::from_iter((!has_class).then_some(Job::SnapshotClass));

    for snapshot in cache.list::<VolumeSnapshot>() {
        if snapshots::snapshot_needs_sync(&snapshot, cache, core) {
            jobs.push(Job::Snapshot(Key::from_meta(&snapshot.metadata)));
        }
    }
    for content in cache.list::<VolumeSnapshotContent>() {
        if snapshots::content_needs_sync(&content, cache) {
            let name = content.metadata.name.clone().unwrap_or_default();
            jobs.push(Job::SnapshotContent {
                name,
                is_deleted: content.metadata.deletion_timestamp.is_some(),
            });
        }
    }

    jobs
}
