//! Fills a new volume from a claim, a snapshot or a backup. Its pods wait until that is done.

use std::collections::BTreeMap;
use std::sync::Arc;

use anyhow::{Context as _, bail, ensure};
use client::local_volumes::{
    ERROR_ANNOTATION, FROM_DATA_SOURCE, POPULATE_ANNOTATION, PROGRESS_ANNOTATION, VolumeFormat,
};
use client::operation::{Next, Operation};
use client::{Cache, Key, Recorder};
use daemon::KeyedLimiter;
use daemon::keyed_limiter::Limits;
use host::settings::BackupConfig;
use k8s_openapi::api::core::v1::PersistentVolumeClaim;
use operations::volumes::Volume;
use serde_json::json;
use well_known::annotations::POPULATE_FROM_DIRECTORY;
use wire::apiserver::TransferStart;
use wire::apiserver::transfer_start::Kind;

use crate::cluster::{
    CHUNK_BYTES, Cluster, DataSource, cached_volumes, node_error, transfer_start,
};
use crate::repository::Target;
use crate::repository::rest_server::{self, Access};
use crate::{backups, snapshots};

const OPERATION: &str = "populate";

/// Tenants start clones, so restores have slots of their own.
const CLONE_LIMITS: Limits = Limits::queued(4, 2);
const RESTORE_LIMITS: Limits = Limits::queued(4, 4);

/// The operation that fills each volume that has [`POPULATE_ANNOTATION`].
pub(crate) struct Populator {
    cluster: Cluster,
    config: BackupConfig,
    /// Has the local volumes.
    cache: Cache,
    events: Recorder,
    clones: KeyedLimiter,
    restores: KeyedLimiter,
}

/// A volume, and whether its node has the complete data.
pub(crate) struct Observed {
    volume: Volume,
    has_data: bool,
}

#[derive(Debug)]
pub(crate) enum Step {
    CopyDataSource,
    /// Restore the backup of this name.
    Restore(String),
    /// Let pods use the volume.
    MarkFilled,
}

impl Populator {
    pub(crate) fn new(
        cluster: &Cluster,
        config: &BackupConfig,
        cache: &Cache,
        events: &Recorder,
    ) -> Self {
        Self {
            cluster: cluster.clone(),
            config: config.clone(),
            cache: cache.clone(),
            events: events.clone(),
            clones: KeyedLimiter::new(CLONE_LIMITS),
            restores: KeyedLimiter::new(RESTORE_LIMITS),
        }
    }
}

impl Operation for Populator {
    const NAME: &'static str = "volume population";

    type Id = String;
    /// The node, and what to fill the volume from.
    type Revision = [String; 2];
    type Observed = Observed;
    type Step = Step;
    type Error = anyhow::Error;

    fn outstanding(&self) -> BTreeMap<String, [String; 2]> {
        let request = |volume: &Volume| {
            let source = volume.annotation(POPULATE_ANNOTATION)?.to_owned();
            Some((volume.name().to_owned(), [volume.node.clone(), source]))
        };
        let volumes = cached_volumes(&self.cache);
        volumes.iter().filter(|volume| !volume.is_deleted()).filter_map(request).collect()
    }

    async fn observe(&self, name: &String) -> anyhow::Result<Observed> {
        let volume = self.cluster.volume(name).await?;
        let has_data = self.cluster.inspect(&volume, &volume.node).await?.has_data;
        Ok(Observed { volume, has_data })
    }

    fn next_step(Observed { volume, has_data }: &Observed) -> Next<Step> {
        Next::Step(match volume.annotation(POPULATE_ANNOTATION) {
            // The cache may never show this state, if another restore follows at once.
            None => return Next::Wait(Self::RESYNC_INTERVAL),
            // An earlier attempt has finished. A restored cluster may even have used the volume since.
            Some(_) if *has_data => Step::MarkFilled,
            Some(FROM_DATA_SOURCE) => Step::CopyDataSource,
            Some(backup) => Step::Restore(backup.to_owned()),
        })
    }

    fn limiter(&self, observed: &Observed, step: &Step) -> Option<(&KeyedLimiter, String)> {
        let limiter = match step {
            Step::CopyDataSource => &self.clones,
            Step::Restore(_) => &self.restores,
            Step::MarkFilled => return None,
        };
        Some((limiter, observed.volume.claim.namespace.clone()))
    }

    async fn perform(&self, Observed { volume, .. }: &Observed, step: Step) -> anyhow::Result<()> {
        let cluster = &self.cluster;
        match step {
            Step::CopyDataSource => copy_data_source(cluster, volume).await?,
            Step::Restore(backup) => restore(cluster, &self.config, volume, &backup).await?,
            Step::MarkFilled => {
                let done = json!({
                    POPULATE_ANNOTATION: null, POPULATE_FROM_DIRECTORY: null,
                    PROGRESS_ANNOTATION: null, ERROR_ANNOTATION: null,
                });
                let patch = json!({"metadata": {"annotations": done}});
                return cluster.patch_unchanged(&volume.object, patch).await.map(drop);
            }
        }

        let request = volume.request(&volume.node, OPERATION);
        cluster.nodes().finish(request).await.map(drop).map_err(node_error)
    }

    async fn report_failure(&self, name: &String, message: &str) {
        if let Ok(volume) = self.cluster.volume(name).await
            && volume.is_populating()
        {
            self.cluster.show_error(&volume, message).await;
            self.cluster.warn_claim(&self.events, &volume.claim, "PopulatingFailed", message).await;
        }
    }
}

async fn find_data_source(cluster: &Cluster, volume: &Volume) -> anyhow::Result<DataSource> {
    let Key { namespace, name } = &volume.claim;
    let claim = cluster.client.get::<PersistentVolumeClaim>(namespace, name).await?;
    ensure!(claim.metadata.uid.as_deref() == volume.claim_uid(), "the claim has been deleted");

    let reference =
        claim.spec.and_then(|spec| spec.data_source_ref).context("the claim has no data source")?;
    let key = Key::new(namespace, reference.name);
    if reference.kind == "VolumeSnapshot" {
        return snapshots::as_data_source(cluster, &key).await;
    }

    let origin = cluster.volume_of(&key).await?;
    ensure!(origin.has_data(), "claim {key} has no data yet");
    Ok(DataSource {
        source: origin.as_source(),
        capacity_bytes: origin.local.capacity_bytes,
        is_block: Some(origin.local.format() == VolumeFormat::Block),
        node: origin.node,
    })
}

async fn copy_data_source(cluster: &Cluster, volume: &Volume) -> anyhow::Result<()> {
    let DataSource { node, source, capacity_bytes, is_block } =
        find_data_source(cluster, volume).await?;
    ensure!(
        is_block.is_none_or(|is_block| is_block == (volume.local.format() == VolumeFormat::Block)),
        "the claim and its data source have different volumeModes"
    );
    ensure!(
        capacity_bytes <= volume.local.capacity_bytes,
        "the claim requests less than the {capacity_bytes} bytes of its data source. Request more"
    );

    let request = volume.request(&volume.node, OPERATION);
    if node == volume.node {
        let copy = cluster.prepare(request, Some(source));
        return cluster.with_progress(volume, "copying", &0.into(), copy).await;
    }

    cluster.prepare(request, None).await?;
    let sender = transfer_start(&node, Kind::SendFiles, source);
    let receiver = transfer_start(&volume.node, Kind::ReceiveFiles, volume.as_source());

    let bytes = Arc::default();
    let copy = cluster.rsync(sender, receiver, &bytes);
    cluster.with_progress(volume, &format!("copying from {node}"), &bytes, copy).await
}

async fn restore(
    cluster: &Cluster,
    config: &BackupConfig,
    volume: &Volume,
    backup: &str,
) -> anyhow::Result<()> {
    let (repository, snapshot) =
        backup.rsplit_once('/').with_context(|| format!("{backup:?} is not a backup"))?;
    let target = match volume.annotation(POPULATE_FROM_DIRECTORY) {
        Some(dir) => Target::in_directory(dir.as_ref())?,
        None => Target::open(config)?,
    };
    let repository = target.repository(repository, &backups::password(cluster, config).await?);

    cluster.prepare(volume.request(&volume.node, OPERATION), None).await?;
    let start = TransferStart {
        restic_password: repository.node_password(),
        restic_snapshot: snapshot.to_owned(),
        ..transfer_start(&volume.node, Kind::Restore, volume.as_source())
    };

    let (node_end, server_end) = tokio::io::duplex(CHUNK_BYTES);
    let bytes = Arc::default();
    let restic = cluster.transfer(start, node_end, &bytes);
    let restore = rest_server::serve(&repository, Access::Read, server_end, restic);
    let result = cluster.with_progress(volume, "restoring", &bytes, restore).await;
    if result.as_ref().is_err_and(|error| error.to_string().contains("no space left on device")) {
        bail!(
            "the data does not fit into the volume. Request more storage in the claim. Sparse files \
             need their full size with restic before 0.15"
        );
    }
    result.map(drop)
}
