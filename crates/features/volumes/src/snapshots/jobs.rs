//! Derives the outstanding work on snapshots from the caches, and runs it.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::time::Duration;

use client::local_volumes::DRIVER;
use client::operation::{self, Next, Operation};
use client::{Cache, InformerSpec, Key};
use collect_btree::CollectBTree as _;
use daemon::keyed_limiter::Limits;
use daemon::{Backoff, Clock, Context, KeyedLimiter};
use k8s_openapi::api::core::v1::PersistentVolumeClaim;
use volume_inventory::Volume;

use super::resources::{VolumeSnapshot, VolumeSnapshotClass, VolumeSnapshotContent};
use crate::cluster::{VolumeClient, cached_volumes};
use crate::error::{Error, Result};

/// Keeps a claim while a snapshot or clone of it is being taken.
const SOURCE_FINALIZER: &str = "ironclad.io/data-source-protection";

/// How many snapshots are taken or deleted at once.
const LIMITS: Limits = Limits::queued(4, 2);

const MIN_RETRY_DELAY: Duration = Duration::from_secs(1);
const MAX_RETRY_DELAY: Duration = Duration::from_secs(30);
/// A snapshot that fails may have copied the whole volume, and paused its pods.
const MAX_CONTENT_RETRY_DELAY: Duration = Duration::from_secs(900);

/// An object that is out of date. A job reads its object afresh.
#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord)]
enum Job {
    CreateClass,
    Snapshot(Key),
    Content {
        name: String,
        /// That of its VolumeSnapshot.
        namespace: String,
        is_deleted: bool,
    },
    /// Adds or removes [`SOURCE_FINALIZER`].
    ProtectSource {
        claim: Key,
        is_needed: bool,
    },
}

struct Snapshots {
    cluster: VolumeClient,
    core: Cache,
    /// `None` while the VolumeSnapshot API is not installed. Clones need protection even then.
    snapshots: Option<Cache>,
    clock: Clock,
    limiter: KeyedLimiter,
}

/// Runs the jobs, and starts again when the VolumeSnapshot API is installed or removed. `core` has
/// the claims, the local volumes and the CRDs.
pub(crate) async fn run(cluster: &VolumeClient, core: &Cache, ctx: &Context) {
    core.wait_for_sync().await;
    let mut changes = core.changes();

    while !ctx.shutdown.is_cancelled() {
        let ctx = ctx.scoped(ctx.shutdown.child_token());
        let _stop_watches = ctx.shutdown.clone().drop_guard();

        let is_installed = super::is_api_installed(core);
        let snapshots = is_installed.then(|| {
            Cache::builder(cluster.client.clone())
                .kind(InformerSpec::<VolumeSnapshot>::all().skip_undecodable())
                .kind(InformerSpec::<VolumeSnapshotContent>::all())
                .kind(InformerSpec::<VolumeSnapshotClass>::all())
                .start(&ctx)
        });
        let caches = Vec::from_iter(snapshots.iter().chain([core]));
        let jobs = Snapshots {
            cluster: cluster.clone(),
            core: core.clone(),
            snapshots: snapshots.clone(),
            clock: ctx.clock.clone(),
            limiter: KeyedLimiter::new(LIMITS),
        };

        let api_has_changed = async {
            while super::is_api_installed(core) == is_installed && changes.changed().await.is_ok() {
            }
        };
        tokio::select! {
            () = operation::run(Arc::new(jobs), &caches, &ctx) => {}
            () = api_has_changed => {}
        }
    }
}

impl Operation for Snapshots {
    const NAME: &'static str = "volume snapshot";

    type Id = Job;
    type Revision = ();
    type Observed = Job;
    type Step = ();
    type Error = Error;

    fn outstanding(&self) -> BTreeMap<Job, ()> {
        let sources = self.snapshots.iter().flat_map(super::source_claims).collect_set();
        let mut jobs = protection_jobs(&self.core, &cached_volumes(&self.core), sources);
        jobs.extend(self.snapshots.iter().flat_map(|cache| snapshot_jobs(cache, &self.core)));
        jobs.into_iter().map(|job| (job, ())).collect_map()
    }

    async fn observe(&self, job: &Job) -> Result<Job> {
        Ok(job.clone())
    }

    /// A job is outstanding only while it has something to do.
    fn next_step(_: &Job) -> Next<()> {
        Next::Step(())
    }

    fn limiter(&self, job: &Job, (): &()) -> Option<(&KeyedLimiter, String)> {
        let Job::Content { namespace, .. } = job else { return None };
        Some((&self.limiter, namespace.clone()))
    }

    async fn perform(&self, job: &Job, (): ()) -> Result<()> {
        let cluster = &self.cluster;
        match job {
            Job::CreateClass => super::create_class(cluster).await,
            Job::Snapshot(key) => super::sync_snapshot(cluster, key, self.clock.now()).await,
            Job::Content { name, .. } => super::sync_content(cluster, name, self.clock.now()).await,
            Job::ProtectSource { claim: Key { namespace, name }, is_needed } => {
                let claim = cluster.client.get::<PersistentVolumeClaim>(namespace, name).await?;
                super::set_finalizer(cluster, claim, SOURCE_FINALIZER, *is_needed).await.map(drop)
            }
        }
    }

    fn backoff(&self, job: &Job) -> Backoff {
        match job {
            Job::Content { .. } => Backoff::new(MIN_RETRY_DELAY, MAX_CONTENT_RETRY_DELAY),
            _ => Backoff::new(MIN_RETRY_DELAY, MAX_RETRY_DELAY),
        }
    }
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
        let is_due = is_possible && is_needed != super::has_finalizer(claim, SOURCE_FINALIZER);
        is_due.then_some(Job::ProtectSource { claim: key, is_needed })
    };
    claims.iter().filter_map(|claim| job(claim)).collect()
}

fn snapshot_jobs(cache: &Cache, core: &Cache) -> Vec<Job> {
    let has_class = cache.list::<VolumeSnapshotClass>().iter().any(|class| class.driver == DRIVER);
    let mut jobs = Vec::from_iter((!has_class).then_some(Job::CreateClass));

    for snapshot in cache.list::<VolumeSnapshot>() {
        if super::snapshot_needs_sync(&snapshot, cache, core) {
            jobs.push(Job::Snapshot(Key::from_meta(&snapshot.metadata)));
        }
    }
    for content in cache.list::<VolumeSnapshotContent>() {
        if super::content_needs_sync(&content, cache) {
            let name = content.metadata.name.clone().unwrap_or_default();
            jobs.push(Job::Content {
                name,
                namespace: content.spec.volume_snapshot_ref.namespace.clone(),
                is_deleted: content.metadata.deletion_timestamp.is_some(),
            });
        }
    }

    jobs
}
