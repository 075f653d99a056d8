//! Fills a new volume from a claim, a snapshot or a backup. Its pods wait until that is done.

use std::sync::Arc;

use anyhow::{Context as _, bail, ensure};
use client::Key;
use client::local_volumes::{
    ERROR_ANNOTATION, FROM_DATA_SOURCE, POPULATE_ANNOTATION, PROGRESS_ANNOTATION, VolumeFormat,
};
use host::settings::BackupConfig;
use k8s_openapi::api::core::v1::PersistentVolumeClaim;
use operations::volumes::Volume;
use serde_json::json;
use wire::apiserver::TransferStart;
use wire::apiserver::transfer_start::Kind;

use crate::cluster::{CHUNK_BYTES, Cluster, DataSource, node_error, transfer_start};
use crate::repository::Target;
use crate::repository::rest_server::{self, Access};
use crate::{backups, snapshots};

/// Names the directory to restore from, if it is not the configured target.
pub(crate) const BACKUP_DIR_ANNOTATION: &str = "ironclad.io/populate-from-directory";

const OPERATION: &str = "populate";

/// Fills the volume `name`, and lets pods use it.
pub(crate) async fn run(
    cluster: &Cluster,
    config: &BackupConfig,
    name: &str,
) -> anyhow::Result<()> {
    let volume = cluster.volume(name).await?;
    let Some(source) = volume.annotation(POPULATE_ANNOTATION) else { return Ok(()) };

    // An earlier attempt may have finished. A restored cluster may even have used the volume since.
    if !cluster.inspect(&volume, &volume.node).await?.has_data {
        match source {
            FROM_DATA_SOURCE => copy_data_source(cluster, &volume).await?,
            backup => restore(cluster, config, &volume, backup).await?,
        }
        cluster
            .nodes()
            .finish(volume.request(&volume.node, OPERATION))
            .await
            .map_err(node_error)?;
    }

    // The volume may have been given another node meanwhile.
    let latest = cluster.volume(name).await?;
    ensure!(latest.node == volume.node, "the volume has moved");
    let done = json!({
        POPULATE_ANNOTATION: null, BACKUP_DIR_ANNOTATION: null,
        PROGRESS_ANNOTATION: null, ERROR_ANNOTATION: null,
    });
    cluster
        .patch_unchanged(&latest.object, json!({"metadata": {"annotations": done}}))
        .await
        .map(drop)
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
    let target = match volume.annotation(BACKUP_DIR_ANNOTATION) {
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
