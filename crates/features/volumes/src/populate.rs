//! Fills a new volume from a claim or a snapshot. Its pods wait until that is done.

use std::collections::BTreeMap;
use std::sync::Arc;

use client::local_volumes::{
    ERROR_ANNOTATION, FROM_DATA_SOURCE, POPULATE_ANNOTATION, PROGRESS_ANNOTATION, VolumeFormat,
};
use client::operation::{Next, Operation};
use client::{Cache, Key, Recorder};
use collect_btree::CollectBTree as _;
use daemon::KeyedLimiter;
use daemon::keyed_limiter::Limits;
use k8s_openapi::api::core::v1::PersistentVolumeClaim;
use serde_json::json;
use volume_inventory::Volume;
use wire::apiserver::transfer_start::Kind;

use crate::cluster::{DataSource, VolumeClient, cached_volumes, node_error, transfer_start};
use crate::error::{Error, Result};
use crate::snapshots;

const OPERATION: &str = "populate";

const CLONE_LIMITS: Limits = Limits::queued(4, 2);

/// The operation that fills each volume that has [`POPULATE_ANNOTATION`].
pub(crate) struct Populator {
    cluster: VolumeClient,
    /// Has the local volumes.
    cache: Cache,
    events: Recorder,
    clones: KeyedLimiter,
}

/// A volume, and whether its node has the complete data.
pub(crate) struct Observed {
    volume: Volume,
    has_data: bool,
}

#[derive(Debug)]
pub(crate) enum Step {
    CopyDataSource,
    /// Let pods use the volume.
    MarkFilled,
}

impl Populator {
    pub(crate) fn new(cluster: &VolumeClient, cache: &Cache, events: &Recorder) -> Self {
        Self {
            cluster: cluster.clone(),
            cache: cache.clone(),
            events: events.clone(),
            clones: KeyedLimiter::new(CLONE_LIMITS),
        }
    }
}

impl Operation for Populator {
    const NAME: &'static str = "volume population";

    type Id = String;
    /// The node.
    type Revision = String;
    type Observed = Observed;
    type Step = Step;
    type Error = Error;

    fn outstanding(&self) -> BTreeMap<String, String> {
        let mut volumes = cached_volumes(&self.cache);
        volumes.retain(|volume| awaits_data_source(volume) && !volume.is_deleted());
        volumes.into_iter().map(|volume| (volume.local.id, volume.node)).collect_map()
    }

    async fn observe(&self, name: &String) -> Result<Observed> {
        let volume = self.cluster.volume(name).await?;
        let has_data = self.cluster.inspect(&volume, &volume.node).await?.has_data;
        Ok(Observed { volume, has_data })
    }

    fn next_step(Observed { volume, has_data }: &Observed) -> Next<Step> {
        if !awaits_data_source(volume) {
            return Next::Wait(Self::RESYNC_INTERVAL);
        }
        Next::Step(if *has_data { Step::MarkFilled } else { Step::CopyDataSource })
    }

    fn limiter(&self, observed: &Observed, step: &Step) -> Option<(&KeyedLimiter, String)> {
        matches!(step, Step::CopyDataSource)
            .then(|| (&self.clones, observed.volume.claim.namespace.clone()))
    }

    async fn perform(&self, Observed { volume, .. }: &Observed, step: Step) -> Result<()> {
        let cluster = &self.cluster;
        match step {
            Step::CopyDataSource => copy_data_source(cluster, volume).await?,
            Step::MarkFilled => {
                let done = json!({
                    POPULATE_ANNOTATION: null,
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

fn awaits_data_source(volume: &Volume) -> bool {
    volume.annotation(POPULATE_ANNOTATION) == Some(FROM_DATA_SOURCE)
}

async fn find_data_source(cluster: &VolumeClient, volume: &Volume) -> Result<DataSource> {
    let Key { namespace, name } = &volume.claim;
    let claim = cluster.client.get::<PersistentVolumeClaim>(namespace, name).await?;
    if claim.metadata.uid.as_deref() != volume.claim_uid() {
        return Err(Error::ClaimDeleted);
    }

    let reference = claim.spec.and_then(|spec| spec.data_source_ref).ok_or(Error::NoDataSource)?;
    let key = Key::new(namespace, reference.name);
    if reference.kind == "VolumeSnapshot" {
        return snapshots::as_data_source(cluster, &key).await;
    }

    let origin = cluster.volume_of(&key).await?;
    if !origin.has_data() {
        return Err(Error::NoData(key));
    }
    Ok(DataSource {
        source: origin.as_source(),
        capacity_bytes: origin.local.capacity_bytes,
        is_block: Some(origin.local.format() == VolumeFormat::Block),
        node: origin.node,
    })
}

async fn copy_data_source(cluster: &VolumeClient, volume: &Volume) -> Result<()> {
    let DataSource { node, source, capacity_bytes, is_block } =
        find_data_source(cluster, volume).await?;
    if is_block.is_some_and(|is_block| is_block != (volume.local.format() == VolumeFormat::Block)) {
        return Err(Error::SourceVolumeMode);
    }
    if capacity_bytes > volume.local.capacity_bytes {
        return Err(Error::SmallerThanSource { capacity_bytes });
    }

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
