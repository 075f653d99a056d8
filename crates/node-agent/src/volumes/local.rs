//! Connects pods to the built-in storage driver, and serves that driver's CSI socket.
//!
//! The PersistentVolume says whether its data may be created, because a node that was restored or
//! reinstalled remembers nothing.

use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::Duration;

use anyhow::Context as _;
use client::local_volumes::{
    self, ACCEPT_DATA_LOSS, CREATE_ANNOTATION, FIRST_USE, LocalVolume, POPULATE_ANNOTATION,
    annotation,
};
use client::{Client, EventType, Patch};
use daemon::Context;
use k8s_openapi::api::core::v1::{PersistentVolume, Pod};
use local_storage::csi::CsiService;
use local_storage::{Creation, StoreConfig, VolumeStore};
use serde_json::json;
use tokio::net::UnixListener;
use well_known::annotations::{FOLDER, VOLUME_ERROR};

use super::VolumeManager;
use super::csi::registry::CsiDriverRegistry;
use super::error::VolumeError;
use crate::host::cgroup;
use crate::pod::uid;

/// The driver's CSI socket, relative to the agent's data directory.
const SOCKET: &str = "plugins/local.sock";

/// Opens the store of local volumes, serves it as a CSI driver, and registers that.
///
/// # Errors
/// If the socket cannot be created.
pub(crate) async fn start_driver(
    data_dir: &Path,
    local_path: &Path,
    trash_retention: Duration,
    node: &str,
    cgroup_root: String,
    drivers: &CsiDriverRegistry,
    ctx: &Context,
) -> anyhow::Result<Arc<VolumeStore>> {
    let store_config = StoreConfig {
        data_dir: data_dir.to_owned(),
        default_root: local_path.to_owned(),
        pod_cgroups: Box::new(move |uid| cgroup::pod_cgroup_paths(&cgroup_root, uid).into()),
        trash_retention,
    };
    let store = VolumeStore::open(store_config, ctx);

    let socket = data_dir.join(SOCKET);
    let _usually_missing = std::fs::remove_file(&socket);
    let listener = UnixListener::bind(&socket)
        .with_context(|| format!("cannot listen on {}", socket.display()))?;

    let routes = CsiService::routes(store.clone(), node);
    ctx.tasks.spawn_critical("local volumes", crate::unix_server::serve(listener, routes, ctx));

    drivers.register_built_in(socket).await.context("cannot register the built-in CSI driver")?;
    Ok(store)
}

/// Removes `CREATE_ANNOTATION`. Call it once the volume exists.
pub(super) async fn remove_create_annotation(
    client: &Client,
    volume: &PersistentVolume,
) -> Result<(), client::Error> {
    if annotation(&volume.metadata, CREATE_ANNOTATION).is_none() {
        return Ok(());
    }

    let name = volume.metadata.name.as_deref().unwrap_or_default();
    let patch = Patch::Merge(json!({"metadata": {"annotations": {CREATE_ANNOTATION: null}}}));
    match client.patch::<PersistentVolume>("", name, patch).await {
        // The annotation is gone already.
        Err(error) if error.is_forbidden() => Ok(()),
        result => result.map(drop),
    }
}

/// Takes the data of a PersistentVolume out of the trash. The object exists again if its claim was
/// undeleted, or the cluster was restored from a backup.
pub(super) async fn undelete(
    store: &Arc<VolumeStore>,
    pv: &PersistentVolume,
) -> Result<(), local_storage::Error> {
    let wants_other_data = annotation(&pv.metadata, POPULATE_ANNOTATION).is_some();
    if wants_other_data || pv.metadata.deletion_timestamp.is_some() {
        return Ok(());
    }

    let id = pv.metadata.name.clone().unwrap_or_default();
    store.run(move |store| store.undelete(&id)).await
}

/// Tells the store which folder of the host has the data of a PersistentVolume, if one does.
pub(super) async fn link_folder(
    store: &Arc<VolumeStore>,
    pv: &PersistentVolume,
) -> Result<(), local_storage::Error> {
    let folder = FOLDER.get(&pv.metadata);
    if folder.is_none() && FOLDER.is_set(&pv.metadata) {
        return Err(local_storage::Error::Invalid(
            "the annotation with the volume's folder is invalid",
        ));
    }

    let id = pv.metadata.name.clone().unwrap_or_default();
    store.run(move |store| store.link_folder(&id, folder)).await
}

impl VolumeManager {
    /// Creates a local volume at its first use, or checks that its data is here and complete.
    /// Returns its directory.
    pub(super) async fn acquire_local_volume(
        &self,
        pod: &Pod,
        pv: &PersistentVolume,
        volume: &LocalVolume,
    ) -> Result<PathBuf, VolumeError> {
        let store = self.local.as_ref().ok_or(VolumeError::UnsupportedPersistentVolume)?;
        if annotation(&pv.metadata, POPULATE_ANNOTATION).is_some() {
            let failure = annotation(&pv.metadata, VOLUME_ERROR).map(str::to_owned);
            return Err(
                failure.map_or(local_storage::Error::Incomplete.into(), VolumeError::CopyFailed)
            );
        }
        if let Some(node) = local_volumes::node_name(pv).filter(|node| *node != self.node) {
            return Err(VolumeError::OnOtherNode(node.to_owned()));
        }

        let creation = match annotation(&pv.metadata, CREATE_ANNOTATION) {
            Some(FIRST_USE) => Creation::FirstUse,
            Some(ACCEPT_DATA_LOSS) => Creation::Always,
            _ => Creation::Never,
        };

        undelete(store, pv).await?;
        let described = volume.clone();
        let pod_uid = uid(pod).to_owned();
        let path = store.run(move |store| store.acquire(&described, creation, &pod_uid)).await?;

        link_folder(store, pv).await?;
        if let Err(error) = store.restrict_root(volume) {
            let pod = client::plan::object_reference(pod);
            self.record_event(pod, EventType::Warning, "VolumeNotPrivate", &error.to_string());
        }
        remove_create_annotation(&self.client, pv).await?;
        Ok(path)
    }

    /// Returns whether the directory that a pod got for a volume still has the volume's data.
    pub(super) fn is_directory_intact(&self, volume: &LocalVolume, path: &Path) -> bool {
        path.exists() && self.local.as_ref().is_some_and(|store| store.verify(volume).is_ok())
    }
}
