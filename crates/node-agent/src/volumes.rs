//! The volume manager: sets up, refreshes and tears down the volumes of pods on this node.
//!
//! `projected` computes the contents of a volume, and `atomic_writer` updates them atomically.
//! Volumes live in `<root>/<pod UID>/volumes`, with the kubelet's directory names.
//!
//! Upstream: `pkg/kubelet/volumemanager` and `pkg/volume`.

pub mod atomic_writer;
pub(crate) mod backup_hooks;
mod cluster_trust_bundle;
pub mod csi;
mod error;
mod expand;
pub(crate) mod fill;
pub(crate) mod host_devices;
mod image;
pub(crate) mod local;
mod nfs;
pub(crate) mod object_cache;
pub(crate) mod plugin_name;
mod pod_certificate;
pub mod projected;
mod pvc;
pub mod quota;
pub mod reclaim;
pub(crate) mod selinux;
pub(crate) mod stats;
mod subpath;
pub(crate) mod watch_manager;

use std::collections::{BTreeMap, BTreeSet, HashMap};
use std::os::unix::fs::{DirBuilderExt, FileTypeExt, PermissionsExt, chown};
use std::path::{Component, Path, PathBuf};
use std::sync::Arc;
use std::{fs, io};

use client::local_volumes::{self, LocalVolume, VolumeFormat};
use client::{Client, EventType, Key, Recorder, Subresource};
use daemon::{Clock, Context, Tasks};
use jiff::{SignedDuration, Timestamp};
use k8s_openapi::api::authentication::v1::TokenRequest;
use k8s_openapi::api::core::v1::{
    Container, ObjectReference, Pod, ServiceAccount, ServiceAccountTokenProjection, Volume,
    VolumeDevice, VolumeMount,
};
use local_storage::VolumeStore;
use nix::mount::{MsFlags, mount};
use parking_lot::Mutex;
use tokio::time::Instant;
use tonic::transport::Channel;

use crate::host::mounts::{SUB_PATHS_DIR, unmount_below};
use crate::images::inspect::MountedImage;
use crate::metrics::{KubeletMetrics, Outcome};
use crate::pod::env::{self, EnvSources};
use crate::pod::limits::SetupError;
use crate::pod::node_info::NodeInfo;
use crate::pod::runtime_config::{Device, Mount, Propagation, resolve_recursive_read_only};
use crate::pod::{WaitingReason, is_projected, namespace, uid};
use crate::token_request::pod_token_request;
use csi::registry::CsiDriverRegistry;
use error::VolumeError;
use pod_certificate::PodCertificate;
use projected::{FetchedProjections, Medium, VolumeContent, fs_group};
use quota::ProjectionQuota;
pub use subpath::read_env_files;

/// The directory of image volumes, relative to the pod directory.
const IMAGE_VOLUMES_DIR: &str = "volumes/kubernetes.io~image";

/// The directory of markers for volumes whose `fsGroup` has been applied, relative to the pod
/// directory. Its name is part of the on-disk layout: if it changed, an upgraded agent would apply
/// `fsGroup` again to the volumes of running pods.
const FS_GROUP_MARKER_DIR: &str = "given";

/// Has an entry for each ReadWriteOncePod volume of a pod, until its volumes are torn down.
const EXCLUSIVE_MARKER_DIR: &str = "volumes/ironclad.io~exclusive";

const DEFAULT_TOKEN_SECONDS: i64 = 3600;

/// Nearly every new pod needs a token, and the API server signs each one. A hundred requests at once
/// would delay the renewal of leases.
const MAX_CONCURRENT_TOKEN_REQUESTS: usize = 4;

/// A token is refreshed at this age, even if it is valid for much longer.
const MAX_TOKEN_AGE: SignedDuration = SignedDuration::from_hours(24);

/// A cached service account token.
#[derive(Clone, Debug)]
struct CachedToken {
    token: Vec<u8>,
    refresh_at: Timestamp,
    expires_at: Timestamp,
}

/// A persistent or external volume that is set up for a pod.
#[derive(Clone, Debug)]
struct MountedVolume {
    path: PathBuf,
    /// The last known size, if the volume can be expanded online.
    bytes: Option<i64>,
    /// Set for a plain directory of the built-in driver.
    directory: Option<LocalVolume>,
}

impl MountedVolume {
    fn new(path: PathBuf, bytes: Option<i64>) -> Self {
        Self { path, bytes, directory: None }
    }
}

/// Manages the volumes of all pods on this node. Clones share its state.
#[derive(Clone, Debug)]
pub struct VolumeManager {
    root: PathBuf,
    client: Client,
    channel: Channel,
    drivers: Arc<CsiDriverRegistry>,
    /// The node's name.
    node: String,
    clock: Clock,
    tasks: Tasks,
    metrics: KubeletMetrics,
    /// The tokens by pod UID, then by volume name and path.
    tokens: Arc<Mutex<HashMap<String, HashMap<String, CachedToken>>>>,
    /// The certificates by pod UID, then by volume name and index.
    certificates: Arc<Mutex<HashMap<String, HashMap<String, PodCertificate>>>>,
    /// Bounds the concurrent token requests.
    token_requests: Arc<tokio::sync::Semaphore>,
    /// The mounted volumes by pod UID and volume name. They stay usable without the API server.
    mounted: Arc<Mutex<HashMap<String, HashMap<String, MountedVolume>>>>,
    /// Held while collecting volume stats, so that a hung file server blocks only one thread.
    stats_lock: Arc<tokio::sync::Mutex<()>>,
    /// Records events about volumes, such as expansion.
    pub(crate) events: Option<Recorder>,
    /// The volumes of the built-in driver.
    pub(crate) local: Option<Arc<VolumeStore>>,
}

/// The names of ConfigMaps and Secrets in a pod's namespace.
#[derive(Debug, Default, PartialEq, Eq)]
pub struct ObjectReferences {
    /// The ConfigMap names.
    pub config_maps: BTreeSet<String>,
    /// The Secret names.
    pub secrets: BTreeSet<String>,
}

/// Returns the names of the ConfigMaps and Secrets that a pod's variables and volumes reference,
/// including optional ones.
#[must_use]
pub fn referenced_objects(pod: &Pod) -> ObjectReferences {
    let ObjectReferences { mut config_maps, mut secrets } = volume_references(pod);
    let env_references = env::env_references(pod);
    config_maps.extend(env_references.config_maps);
    secrets.extend(env_references.secrets);
    ObjectReferences { config_maps, secrets }
}

/// Returns the names of the ConfigMaps and Secrets that a pod's volumes reference.
#[must_use]
pub fn volume_references(pod: &Pod) -> ObjectReferences {
    let mut config_maps = BTreeSet::new();
    let mut secrets = BTreeSet::new();
    for volume in pod.spec.iter().flat_map(|spec| spec.volumes.iter().flatten()) {
        config_maps.extend(volume.config_map.iter().map(|v| v.name.clone()));
        secrets.extend(volume.secret.iter().filter_map(|v| v.secret_name.clone()));

        for source in volume.projected.iter().flat_map(|p| p.sources.iter().flatten()) {
            config_maps.extend(source.config_map.iter().map(|v| v.name.clone()));
            secrets.extend(source.secret.iter().map(|v| v.name.clone()));
        }
    }

    ObjectReferences { config_maps, secrets }
}

/// Returns whether a pod has volumes that must be refreshed when the cluster changes.
#[must_use]
pub fn needs_refresh(pod: &Pod) -> bool {
    needs_polling(pod)
        || pod.spec.iter().flat_map(|spec| spec.volumes.iter().flatten()).any(is_projected)
}

/// Returns whether a pod has volumes that must be polled: PVCs for expansion, CSI volumes for
/// republishing, trust bundles and certificates.
#[must_use]
pub fn needs_polling(pod: &Pod) -> bool {
    let volumes = pod.spec.iter().flat_map(|spec| spec.volumes.iter().flatten());
    let is_claim = |v: &Volume| v.persistent_volume_claim.is_some() || v.ephemeral.is_some();
    volumes.into_iter().any(|v| {
        v.csi.is_some()
            || is_claim(v)
            || projected::trust_bundle_projections(v).next().is_some()
            || projected::certificate_projections(v).next().is_some()
    })
}

impl VolumeManager {
    /// Creates the manager for `node`, with pod directories below `root`. `channel` connects to
    /// containerd, for image volumes.
    #[must_use]
    pub fn new(
        root: PathBuf,
        client: Client,
        channel: Channel,
        drivers: Arc<CsiDriverRegistry>,
        node: &str,
        ctx: &Context,
    ) -> Self {
        let clock = ctx.clock.clone();
        let tasks = ctx.tasks.clone();
        let node = node.to_owned();
        let tokens = Arc::default();
        let mounted = Arc::default();

        Self {
            root,
            client,
            channel,
            drivers,
            node,
            clock,
            tasks,
            metrics: ctx.metrics.get_or_register(),
            tokens,
            mounted,
            certificates: Arc::default(),
            token_requests: Arc::new(tokio::sync::Semaphore::new(MAX_CONCURRENT_TOKEN_REQUESTS)),
            stats_lock: Arc::default(),
            events: None,
            local: None,
        }
    }

    fn record_event(
        &self,
        object_ref: ObjectReference,
        event_type: EventType,
        reason: &str,
        message: &str,
    ) {
        if let Some(events) = &self.events {
            events.record(object_ref, event_type, reason, message);
        }
    }

    /// Waits until the set of CSI volumes in use changes.
    pub(crate) async fn wait_for_in_use_change(&self) {
        self.drivers.volumes_changed.notified().await;
    }

    /// Waits until a plugin registers, which may unblock pods.
    pub(crate) async fn wait_for_plugin(&self) {
        self.drivers.plugin_registered.notified().await;
    }

    /// Returns the directory of a pod.
    #[must_use]
    pub fn pod_dir(&self, uid: &str) -> PathBuf {
        self.root.join(uid)
    }

    /// Sets up or refreshes a pod's volumes and returns their paths by name. Corresponds to the
    /// kubelet's `WaitForAttachAndMount`.
    ///
    /// # Errors
    ///
    /// The first failure, worded for a `FailedMount` event.
    pub async fn prepare(
        &self,
        pod: &Pod,
        node: &NodeInfo,
        sources: &EnvSources,
    ) -> Result<BTreeMap<String, PathBuf>, SetupError> {
        let mut quota = self.projection_quota(pod, sources);
        let mut volume_paths = BTreeMap::new();
        let mut first_error = None;
        let bind_deadline = Instant::now() + pvc::BIND_TIMEOUT;

        for volume in pod.spec.iter().flat_map(|spec| spec.volumes.iter().flatten()) {
            if volume.image.is_some() {
                // Image volumes are mounted after the pull, when the first container needs them.
                continue;
            }

            let name = &volume.name;
            let started = self.clock.monotonic();
            let result =
                self.prepare_volume(pod, volume, node, sources, &mut quota, bind_deadline).await;

            let outcome = if result.is_ok() { Outcome::Success } else { Outcome::Failure };
            let duration = self.clock.monotonic().saturating_sub(started);
            self.metrics.record_volume_mount(plugin_name::plugin_name(volume), outcome, duration);

            match result {
                Ok(path) => drop(volume_paths.insert(name.clone(), path)),
                // Charts often declare volumes that they mount only conditionally.
                Err(error) if !crate::pod::uses_volume(pod, name) => {
                    tracing::debug!(name, %error, "unused volume")
                }
                Err(error) => {
                    // Continue with the remaining volumes, so that tokens are still refreshed.
                    first_error.get_or_insert(match error {
                        SetupError::TooLarge(_) => error,
                        SetupError::Failed(error) => {
                            format!("MountVolume.SetUp failed for volume {name:?} : {error}").into()
                        }
                    });
                }
            }
        }

        first_error.map_or(Ok(volume_paths), Err)
    }

    /// Returns the pod's projection quota, already charged for the files that its volumes have.
    fn projection_quota(&self, pod: &Pod, sources: &EnvSources) -> ProjectionQuota {
        let mut quota = ProjectionQuota::new(sources.referenced_bytes);
        let volumes = pod.spec.iter().flat_map(|spec| spec.volumes.iter().flatten());
        for volume in volumes.filter(|volume| is_projected(volume)) {
            if let Some(dir) = self.existing_projection_dir(pod, volume) {
                quota.count_existing(&volume.name, &dir);
            }
        }

        quota
    }

    /// Sets up or refreshes one volume and returns its path on the host.
    ///
    /// PVC, NFS and inline CSI volumes are mounted by their own modules. All other types are
    /// resolved to a `VolumeContent` and set up on the node.
    async fn prepare_volume(
        &self,
        pod: &Pod,
        volume: &Volume,
        node: &NodeInfo,
        sources: &EnvSources,
        quota: &mut ProjectionQuota,
        bind_deadline: Instant,
    ) -> Result<PathBuf, SetupError> {
        if let Some(claim) = pvc::claim_name(pod, volume) {
            return Ok(self.prepare_pvc(pod, volume, &claim, bind_deadline).await?);
        }
        if let Some(source) = &volume.nfs {
            return Ok(self.mount_nfs(pod, &volume.name, source, &[]).await?);
        }
        if let Some(source) = csi::CsiVolume::from_inline(pod, volume) {
            return Ok(self.or_previous_path(pod, volume, self.publish(pod, &source).await)?);
        }

        // Fetch the tokens and trust bundles first, because `resolve_volume` does no I/O.
        let projections = self.fetch_projections(pod, volume).await.map_err(SetupError::from);
        match projections.and_then(|projections| {
            projected::resolve_volume(pod, volume, node, sources, &projections, quota)
        }) {
            Ok(VolumeContent::HostPath { path, path_type }) => Ok(self.or_previous_path(
                pod,
                volume,
                check_host_path(&path, &path_type).map_err(VolumeError::Io),
            )?),
            Ok(content) => {
                Ok(self.set_up_node_local_volume(pod, volume, content).map_err(VolumeError::Io)?)
            }
            // A volume that already has contents keeps them.
            Err(error) => {
                tracing::debug!(pod = uid(pod), volume = volume.name, %error, "failed to compute volume contents");
                let dir = self.existing_projection_dir(pod, volume);
                if dir.is_some() && matches!(error, SetupError::TooLarge(_)) {
                    let message = format!("The volume is not updated: {error}");
                    self.record_event(
                        client::plan::object_reference(pod),
                        EventType::Warning,
                        "FailedMount",
                        &message,
                    );
                }

                dir.ok_or(error)
            }
        }
    }

    /// Falls back to the volume's previous path if setting it up again fails, so that containers
    /// can still restart.
    fn or_previous_path(
        &self,
        pod: &Pod,
        volume: &Volume,
        result: Result<PathBuf, VolumeError>,
    ) -> Result<PathBuf, VolumeError> {
        let mut by_pod = self.mounted.lock();
        let previous = by_pod.entry(uid(pod).to_owned()).or_default();
        let path = result.or_else(|error| {
            previous.get(&volume.name).map(|previous| previous.path.clone()).ok_or(error)
        })?;

        previous.insert(volume.name.clone(), MountedVolume::new(path.clone(), None));
        Ok(path)
    }

    /// Returns the directory of a projected volume that has already been written.
    fn existing_projection_dir(&self, pod: &Pod, volume: &Volume) -> Option<PathBuf> {
        let plugin_dirs = fs::read_dir(self.pod_dir(uid(pod)).join("volumes")).ok()?.flatten();
        plugin_dirs
            .map(|plugin_dir| plugin_dir.path().join(&volume.name))
            .find(|dir| atomic_writer::has_data(dir))
    }

    fn image_id_file(&self, pod: &Pod, volume: &str) -> PathBuf {
        self.pod_dir(uid(pod)).join(format!("{volume}.image-id"))
    }

    /// Returns an image volume of a pod, if it has been mounted.
    pub(crate) fn mounted_image(&self, pod: &Pod, name: &str) -> Option<MountedImage> {
        let volumes = pod.spec.as_ref()?.volumes.as_ref()?;
        let source = volumes.iter().find(|volume| volume.name == name)?.image.as_ref()?;
        let pod_dir = self.pod_dir(uid(pod));
        let root = pod_dir.join(IMAGE_VOLUMES_DIR).join(name);
        if !is_mounted(&root).ok()? {
            return None;
        }

        let id = fs::read_to_string(self.image_id_file(pod, name)).ok()?;
        Some(MountedImage { reference: source.reference.clone()?, id, root, pod_dir })
    }

    /// Mounts the image with the ID `image` as a volume, and returns the path.
    ///
    /// # Errors
    /// If the image cannot be unpacked or mounted.
    pub(crate) async fn mount_image(
        &self,
        pod: &Pod,
        volume: &str,
        image: &str,
    ) -> Result<PathBuf, VolumeError> {
        let dir = self.pod_dir(uid(pod)).join(IMAGE_VOLUMES_DIR).join(volume);
        let mount_result = async {
            fs::create_dir_all(&dir)?;
            if !is_mounted(&dir)? {
                // The view keeps its first image, even if it is mounted again after a reboot.
                let record = self.image_id_file(pod, volume);
                if !record.exists() {
                    fs::write(record, image)?;
                }

                image::mount_image_view(
                    &self.channel,
                    image,
                    &snapshot_key(uid(pod), volume),
                    &dir,
                )
                .await?;
            }

            anyhow::Ok(())
        };

        let on_error = |error| VolumeError::ImageMount { volume: volume.to_owned(), error };
        mount_result.await.map_err(on_error)?;
        Ok(dir)
    }

    /// Returns the path of a PVC volume, mounting it on first use and expanding it later.
    async fn prepare_pvc(
        &self,
        pod: &Pod,
        volume: &Volume,
        claim: &str,
        bind_deadline: Instant,
    ) -> Result<PathBuf, VolumeError> {
        let existing = self
            .mounted
            .lock()
            .get(uid(pod))
            .and_then(|pod_volumes| pod_volumes.get(&volume.name).cloned());

        // The runtime would create a directory that has disappeared since the pod started.
        let existing = existing.filter(|known| {
            known.directory.iter().all(|directory| self.is_directory_intact(directory, &known.path))
        });

        let current = match existing {
            Some(MountedVolume { path, bytes: Some(bytes), .. }) => {
                // A failed expansion does not take the volume away from the pod.
                let new_size =
                    self.expand_if_needed(pod, volume, bytes).await.unwrap_or_else(|error| {
                        tracing::info!(
                            pod = uid(pod),
                            volume = volume.name,
                            %error,
                            "failed to expand volume"
                        );

                        Some(bytes)
                    });
                MountedVolume::new(path, new_size)
            }
            Some(current) => return Ok(current.path),
            None => self.mount_pvc(pod, volume, claim, bind_deadline).await?,
        };

        let path = current.path.clone();
        let mut by_pod = self.mounted.lock();
        by_pod.entry(uid(pod).to_owned()).or_default().insert(volume.name.clone(), current);
        Ok(path)
    }

    /// Mounts the PersistentVolume that a claim is bound to.
    async fn mount_pvc(
        &self,
        pod: &Pod,
        volume: &Volume,
        claim: &str,
        bind_deadline: Instant,
    ) -> Result<MountedVolume, VolumeError> {
        let (pvc, pv) =
            pvc::get_bound_volume(&self.client, pod, volume, claim, bind_deadline).await?;
        pvc::check_volume_mode(pod, volume, pvc::is_block(&pv))?;

        let pv_spec = pv.spec.as_ref();
        let mut access_modes = pv_spec.iter().flat_map(|spec| spec.access_modes.iter().flatten());
        if access_modes.any(|mode| mode == "ReadWriteOncePod") {
            self.reserve_exclusively(pod, pv.metadata.name.as_deref().unwrap_or_default())?;
        }

        if let Some(mut source) = pv_spec.and_then(|spec| spec.nfs.clone()) {
            source.read_only = Some(source.read_only == Some(true) || pvc::is_read_only(volume));
            let options =
                pv_spec.and_then(|spec| spec.mount_options.as_deref()).unwrap_or_default();
            let path = self.mount_nfs(pod, &volume.name, &source, options).await?;
            return Ok(MountedVolume::new(path, None));
        }

        if let Some(local) = local_volumes::describe(&pv) {
            let path = self.acquire_local_volume(pod, &pv, &local).await?;

            // A plain directory needs no mount. So a container gets it back when its disk returns.
            if local.format() == VolumeFormat::Directory {
                let group = fs_group(pod).filter(|_| !pvc::is_read_only(volume));
                self.apply_fs_group(pod, &volume.name, &path, group).await?;
                return Ok(MountedVolume { path, bytes: None, directory: Some(local) });
            }
        }

        // A PersistentVolume that is neither NFS nor CSI is a path on this node.
        let Some(source) = csi::CsiVolume::from_pv(&pv, pvc::is_read_only(volume)) else {
            let content = pvc::local_source(&pv)?;
            let is_local_volume = matches!(content, VolumeContent::Local { .. });
            let path = self.set_up_node_local_volume(pod, volume, content)?;

            if is_local_volume {
                let group = fs_group(pod).filter(|_| !pvc::is_read_only(volume));
                self.apply_fs_group(pod, &volume.name, &path, group).await?;
            }

            return Ok(MountedVolume::new(path, None));
        };

        // Finish any expansion that is pending on this node before the pod uses the volume.
        let path = self.publish(pod, &source).await?;
        let size = expand::pv_size(&pv);
        Ok(MountedVolume::new(path, self.expand(pod, pvc, &pv, &source, size).await?))
    }

    /// Makes the pod the only user of a ReadWriteOncePod volume. The scheduler checks this too, but
    /// does not see pods that name their node.
    fn reserve_exclusively(&self, pod: &Pod, volume: &str) -> Result<(), VolumeError> {
        let marker = |uid: &str| self.pod_dir(uid).join(EXCLUSIVE_MARKER_DIR).join(volume);
        let _guard = self.mounted.lock();

        if self.pod_uids().iter().any(|other| other != uid(pod) && marker(other).exists()) {
            return Err(VolumeError::UsedByAnotherPod);
        }
        Ok(fs::create_dir_all(marker(uid(pod)))?)
    }

    fn has_fs_group_marker(&self, pod: &Pod, volume: &str) -> bool {
        self.pod_dir(uid(pod)).join(FS_GROUP_MARKER_DIR).join(volume).exists()
    }

    /// Applies the pod's `fsGroup` to a volume. This happens once per pod, even across agent
    /// restarts.
    async fn apply_fs_group(
        &self,
        pod: &Pod,
        volume: &str,
        path: &Path,
        group: Option<u32>,
    ) -> Result<(), VolumeError> {
        if self.has_fs_group_marker(pod, volume) {
            return Ok(());
        }

        if let Some(group) = group {
            // Use a blocking task, because a volume can have millions of files.
            let path = path.to_owned();
            let pod = pod.clone();
            let result = self
                .tasks
                .spawn_blocking(move || pvc::set_volume_ownership(&path, group, &pod))
                .await;
            result.map_err(io::Error::other).flatten()?;
        }

        let marker = self.pod_dir(uid(pod)).join(FS_GROUP_MARKER_DIR).join(volume);
        Ok(fs::create_dir_all(marker)?)
    }

    /// Sets up a volume that needs no driver, and returns its path: checks a hostPath or local
    /// directory, creates an emptyDir, or writes projected files. Idempotent.
    fn set_up_node_local_volume(
        &self,
        pod: &Pod,
        volume: &Volume,
        content: VolumeContent,
    ) -> io::Result<PathBuf> {
        let plugin = match &content {
            VolumeContent::HostPath { path, path_type } => return check_host_path(path, path_type),
            VolumeContent::Local { path } => return pvc::existing_local_dir(path),
            VolumeContent::EmptyDir { .. } => "empty-dir",
            VolumeContent::Files(_) if volume.config_map.is_some() => "configmap",
            VolumeContent::Files(_) if volume.secret.is_some() => "secret",
            VolumeContent::Files(_) if volume.downward_api.is_some() => "downward-api",
            VolumeContent::Files(_) => "projected",
        };

        let volumes = self.pod_dir(uid(pod)).join("volumes");
        let dir = volumes.join(format!("kubernetes.io~{plugin}")).join(&volume.name);
        match content {
            VolumeContent::Files(files) => {
                // Use tmpfs so that secrets never reach the disk. A volume that has files is
                // left alone, because running containers would not see a new mount on top.
                let is_new = fs::read_link(dir.join(atomic_writer::DATA_LINK)).is_err()
                    && !is_mounted(&dir)?;
                if volume.config_map.is_none() && is_new {
                    fs::create_dir_all(&dir)?;
                    mount_tmpfs(&dir, "")?;
                }

                let timestamp = self.clock.now().strftime("%Y_%m_%d_%H_%M_%S.%9f").to_string();
                atomic_writer::write(&dir, &files, fs_group(pod), &timestamp)?;
                atomic_writer::create_nested_mount_points(&dir, &volume.name, pod)?;
            }
            VolumeContent::EmptyDir { medium, bytes }
                if !dir.exists() || (medium != Medium::Disk && !is_mounted(&dir)?) =>
            {
                set_up_empty_dir(&dir, &medium, bytes, fs_group(pod))?;
            }
            _ => {}
        }

        Ok(dir)
    }

    /// Returns the mounts of a container. `volume_paths` comes from `prepare`, and `env` is used
    /// for `subPathExpr`.
    ///
    /// # Errors
    /// If a mount refers to an unknown volume or has an invalid subPath.
    pub fn container_mounts(
        &self,
        pod: &Pod,
        container: &Container,
        volume_paths: &BTreeMap<String, PathBuf>,
        env: &[(String, String)],
        node: &NodeInfo,
    ) -> Result<Vec<Mount>, WaitingReason> {
        let volumes = || pod.spec.iter().flat_map(|spec| spec.volumes.iter().flatten());
        let config_error = |message: String| WaitingReason {
            reason: "CreateContainerConfigError".to_owned(),
            message,
        };

        let mut mounts = Vec::new();
        let sub_paths_dir = self.pod_dir(uid(pod)).join(SUB_PATHS_DIR).join(&container.name);
        for (index, volume_mount) in container.volume_mounts.iter().flatten().enumerate() {
            let missing =
                || config_error(format!("volume {:?} not found in the pod", volume_mount.name));
            let volume_path = volume_paths.get(&volume_mount.name).ok_or_else(missing)?;
            let volume = volumes().find(|v| v.name == volume_mount.name);
            let is_projection = volume.is_some_and(is_projected);
            let is_image = volume.is_some_and(|volume| volume.image.is_some());
            let forced_read_only =
                is_projection || is_image || volume.is_some_and(pvc::is_read_only);
            let is_claim = volume.is_some_and(|volume| volume.persistent_volume_claim.is_some());
            let store = if is_claim { self.local.as_deref() } else { None };
            let source = resolve_sub_path(volume_path, store, volume_mount, env, is_image, || {
                sub_paths_dir.join(index.to_string())
            });

            let MountSource { path, is_protected } = source.map_err(|error| {
                config_error(format!(
                    "failed to prepare subPath for volumeMount {:?} of container {:?}: {error}",
                    volume_mount.name, container.name
                ))
            })?;

            mounts.push(Mount {
                host_path: path.to_string_lossy().into_owned(),
                container_path: Path::new("/").join(&volume_mount.mount_path).display().to_string(),
                read_only: forced_read_only || volume_mount.read_only == Some(true),
                is_protected,
                relabel: !is_image
                    && volume.is_some_and(|v| v.host_path.is_none() && v.nfs.is_none()),
                recursive: resolve_recursive_read_only(volume_mount, node)
                    .map_err(|error| config_error(error.to_string()))?,
                propagation: match volume_mount.mount_propagation.as_deref() {
                    Some("HostToContainer") => Propagation::HostToContainer,
                    Some("Bidirectional") => Propagation::Bidirectional,
                    _ => Propagation::Private,
                },
            });
        }

        Ok(mounts)
    }

    /// Creates the pod directory, which marks the pod as present until `remove_pod_dir` is called.
    ///
    /// # Errors
    /// Returns the I/O error.
    pub fn create_pod_dir(&self, uid: &str) -> io::Result<()> {
        fs::create_dir_all(self.pod_dir(uid))
    }

    /// Removes the empty pod directory.
    ///
    /// # Errors
    /// If the directory is not empty.
    pub fn remove_pod_dir(&self, uid: &str) -> io::Result<()> {
        match fs::remove_dir(self.pod_dir(uid)) {
            Err(error) if error.kind() != io::ErrorKind::NotFound => Err(error),
            _ => Ok(()),
        }
    }

    /// Returns the UIDs of all pods that have a directory.
    #[must_use]
    pub fn pod_uids(&self) -> Vec<String> {
        let entries = fs::read_dir(&self.root).into_iter().flatten().flatten();
        entries.filter_map(|entry| entry.file_name().into_string().ok()).collect()
    }

    /// Removes the contents of the pod directory, but not the directory itself. Idempotent.
    ///
    /// # Errors
    /// If something is still in use.
    pub async fn remove_pod_files(&self, uid: &str) -> io::Result<()> {
        self.tear_down(uid).await?;
        for entry in fs::read_dir(self.pod_dir(uid)).into_iter().flatten() {
            let path = entry?.path();
            if path.is_dir() { fs::remove_dir_all(path) } else { fs::remove_file(path) }?;
        }

        Ok(())
    }

    /// Unmounts and removes the volumes of a terminated pod. Termination messages are kept.
    ///
    /// # Errors
    /// If a volume is still in use.
    pub async fn tear_down(&self, uid: &str) -> io::Result<()> {
        self.tokens.lock().remove(uid);
        self.certificates.lock().remove(uid);
        self.mounted.lock().remove(uid);

        // A malformed UID must not resolve to the root directory or escape it.
        let mut parts = Path::new(uid).components();
        if !matches!((parts.next(), parts.next()), (Some(Component::Normal(_)), None)) {
            return Err(io::Error::new(io::ErrorKind::InvalidInput, format!("uid {uid:?}")));
        }

        let dir = self.pod_dir(uid);

        // Unmount subPaths first, because they keep CSI file systems busy.
        unmount_below(&dir.join(SUB_PATHS_DIR)).map_err(io::Error::other)?;
        self.unpublish(uid).await.map_err(io::Error::other)?;
        unmount_below(&dir).map_err(io::Error::other)?;

        // Remove the snapshots before the directory, which is the only record of them.
        for volume in fs::read_dir(dir.join(IMAGE_VOLUMES_DIR)).into_iter().flatten().flatten() {
            let key = snapshot_key(uid, &volume.file_name().to_string_lossy());
            let removed = image::remove_image_view(&self.channel, &key).await;
            removed.map_err(|error| io::Error::other(format!("{error:#}")))?;
        }

        daemon::file_tree::remove(&dir.join("volumes"))
    }

    /// Returns the service account tokens, trust bundles and certificates of a projected volume, by path.
    async fn fetch_projections(
        &self,
        pod: &Pod,
        volume: &Volume,
    ) -> Result<FetchedProjections, VolumeError> {
        let mut projections = FetchedProjections::new();
        for projection in projected::token_projections(volume) {
            let key = format!("{}/{}", volume.name, projection.path);
            let now = self.clock.now();
            let cached = self
                .tokens
                .lock()
                .get(uid(pod))
                .and_then(|pod_tokens| pod_tokens.get(&key).cloned());

            let token = match cached.filter(|token| now < token.refresh_at) {
                Some(token) => token,
                None => {
                    let token = self.request_token(pod, projection, now).await?;
                    let mut by_pod = self.tokens.lock();
                    by_pod.entry(uid(pod).to_owned()).or_default().insert(key, token.clone());
                    token
                }
            };
            projections.insert(projection.path.clone(), token.token);
        }

        for projection in projected::trust_bundle_projections(volume) {
            let certificates =
                cluster_trust_bundle::fetch_trust_bundle(&self.client, projection).await?;
            projections.insert(projection.path.clone(), certificates);
        }

        for (index, projection) in projected::certificate_projections(volume).enumerate() {
            let key = format!("{}/{index}", volume.name);
            let cached =
                self.certificates.lock().get(uid(pod)).and_then(|all| all.get(&key).cloned());
            let mut certificate = cached.unwrap_or_default();

            let files =
                Box::pin(certificate.files(&self.client, pod, projection, self.clock.now())).await;
            self.certificates
                .lock()
                .entry(uid(pod).to_owned())
                .or_default()
                .insert(key, certificate);
            projections.extend(files?);
        }

        Ok(projections)
    }

    /// Requests a service account token bound to the pod. It is refreshed after 80% of its
    /// lifetime.
    async fn request_token(
        &self,
        pod: &Pod,
        projection: &ServiceAccountTokenProjection,
        now: Timestamp,
    ) -> Result<CachedToken, VolumeError> {
        let service_account = pod.spec.as_ref().and_then(|s| s.service_account_name.as_deref());
        let service_account = service_account.filter(|name| !name.is_empty()).unwrap_or("default");
        let seconds = projection.expiration_seconds.unwrap_or(DEFAULT_TOKEN_SECONDS);

        let request = pod_token_request(pod, projection.audience.as_deref(), seconds);
        let key = Key::new(namespace(pod), service_account);
        let _permit = self.token_requests.acquire().await;
        let reply =
            self.client.post::<ServiceAccount, _, TokenRequest>(&key, Subresource::Token, &request);
        let reply = reply.await.map_err(VolumeError::TokenRequest)?;
        let status = reply.status.unwrap_or_default();
        let (Some(text), Some(expires)) = (status.token, status.expiration_timestamp) else {
            return Err(VolumeError::TokenMissing);
        };

        let lifetime = expires.0.duration_since(now);
        let lifetime = (lifetime * 4 / 5).min(MAX_TOKEN_AGE);
        let refresh_at = now.checked_add(lifetime).map_err(VolumeError::TokenLifetime)?;
        Ok(CachedToken { token: text.into_bytes(), refresh_at, expires_at: expires.0 })
    }
}

/// Returns the containerd snapshot key of an image volume.
fn snapshot_key(uid: &str, volume: &str) -> String {
    format!("ironclad-volume-{uid}-{volume}")
}

fn is_mounted(dir: &Path) -> io::Result<bool> {
    let mounts = daemon::mounts::MountTable::read()?;
    let dir = dir.canonicalize().unwrap_or_else(|_| dir.to_owned());
    Ok(mounts.containing(&dir).is_some_and(|mount| mount.mount_point == dir))
}

/// Returns a container's raw block devices. `volume_paths` comes from `VolumeManager::prepare`.
///
/// # Errors
/// If a device refers to an unknown volume.
pub fn container_devices(
    pod: &Pod,
    container: &Container,
    volume_paths: &BTreeMap<String, PathBuf>,
) -> Result<Vec<Device>, WaitingReason> {
    let volumes = || pod.spec.iter().flat_map(|spec| spec.volumes.iter().flatten());
    let device = |volume_device: &VolumeDevice| -> Result<Device, WaitingReason> {
        let missing = || WaitingReason {
            reason: "CreateContainerConfigError".to_owned(),
            message: format!("volume {:?} not found in the pod", volume_device.name),
        };

        let path = volume_paths.get(&volume_device.name).ok_or_else(missing)?;
        let read_only = volumes().any(|v| v.name == volume_device.name && pvc::is_read_only(v));
        Ok(Device {
            host_path: path.to_string_lossy().into_owned(),
            container_path: volume_device.device_path.clone(),
            permissions: if read_only { "r" } else { "mrw" }.to_owned(),
        })
    };

    container.volume_devices.iter().flatten().map(device).collect()
}

const VOLUME_FLAGS: MsFlags = MsFlags::MS_NOSUID.union(MsFlags::MS_NODEV);

/// Mounts a tmpfs, with `noswap` where the kernel supports it (6.4 and later).
fn mount_tmpfs(dir: &Path, options: &str) -> io::Result<()> {
    let fs_type = Some("tmpfs");
    let mount_with = |options: &str| mount(fs_type, dir, fs_type, VOLUME_FLAGS, Some(options));
    let separator = if options.is_empty() { "" } else { "," };
    Ok(mount_with(&format!("{options}{separator}noswap")).or_else(|_| mount_with(options))?)
}

/// Creates an emptyDir on `medium`, writable by every user. `size_limit` is in bytes and applies
/// only to a tmpfs.
fn set_up_empty_dir(
    dir: &Path,
    medium: &Medium,
    size_limit: Option<i64>,
    group: Option<u32>,
) -> io::Result<()> {
    fs::create_dir_all(dir)?;
    match medium {
        Medium::Disk => {}
        // Without a size, tmpfs may use up to half of the memory.
        Medium::Memory => {
            mount_tmpfs(dir, &size_limit.map_or(String::new(), |b| format!("size={b}")))?
        }
        Medium::HugePages(size) => {
            let fs_type = Some("hugetlbfs");
            let options = format!("pagesize={size}");
            mount(fs_type, dir, fs_type, VOLUME_FLAGS, Some(options.as_str()))?;
        }
    }

    let setgid = if group.is_some() { 0o2000 } else { 0 };
    if group.is_some() {
        chown(dir, None, group)?;
    }

    let sticky = if *medium == Medium::Memory { 0o1000 } else { 0 };
    fs::set_permissions(dir, fs::Permissions::from_mode(0o777 | setgid | sticky))
}

/// Checks a hostPath against its `type`, creating it for the `OrCreate` types.
fn check_host_path(path: &str, path_type: &str) -> io::Result<PathBuf> {
    let target = PathBuf::from(path);
    if !target.is_absolute() || target.components().any(|part| part == Component::ParentDir) {
        let message = format!("{path} is not an absolute path");
        return Err(io::Error::new(io::ErrorKind::InvalidInput, message));
    }

    match path_type {
        "DirectoryOrCreate" if !target.exists() => {
            fs::DirBuilder::new().recursive(true).mode(0o755).create(&target)?;
        }
        "FileOrCreate" if !target.exists() => {
            fs::write(&target, "")?;
            fs::set_permissions(&target, fs::Permissions::from_mode(0o644))?;
        }
        _ => {}
    }

    let file_type = fs::metadata(&target).map(|m| m.file_type());
    let (expected_type, is_valid) = match path_type {
        "" => return Ok(target),
        "Directory" | "DirectoryOrCreate" => ("a directory", file_type.is_ok_and(|k| k.is_dir())),
        "File" | "FileOrCreate" => ("a file", file_type.is_ok_and(|k| k.is_file())),
        "Socket" => ("a socket file", file_type.is_ok_and(|k| k.is_socket())),
        "CharDevice" => ("a character device", file_type.is_ok_and(|k| k.is_char_device())),
        "BlockDevice" => ("a block device", file_type.is_ok_and(|k| k.is_block_device())),
        other => return Err(io::Error::other(format!("{other} is an invalid volume type"))),
    };

    if is_valid {
        return Ok(target);
    }

    Err(io::Error::other(format!("hostPath type check failed: {path} is not {expected_type}")))
}

/// The host's side of a [`Mount`].
struct MountSource {
    path: PathBuf,
    is_protected: bool,
}

/// Returns the host path for a mount: the volume itself, or its subPath bind-mounted at
/// `mount_point`.
fn resolve_sub_path(
    volume: &Path,
    store: Option<&local_storage::VolumeStore>,
    volume_mount: &VolumeMount,
    variables: &[(String, String)],
    read_only: bool,
    mount_point: impl Fn() -> PathBuf,
) -> Result<MountSource, VolumeError> {
    let sub_path = match (&volume_mount.sub_path_expr, &volume_mount.sub_path) {
        (Some(text), _) if !text.is_empty() => env::expand_sub_path_expr(text, variables)?,
        (_, Some(path)) if !path.is_empty() => path.clone(),
        _ => String::new(),
    };

    let linked = store.map(|store| store.folder_mount(volume, sub_path.as_ref())).transpose()?;
    let linked = linked.flatten();
    let is_protected = linked.as_ref().is_some_and(|mount| !mount.is_writable);
    if is_protected && volume_mount.read_only != Some(true) {
        return Err(local_storage::Error::Invalid(
            "the Compose project mounts this path only for reading",
        )
        .into());
    }

    let (root, sub_path) = match linked {
        Some(mount) => (mount.root, mount.sub_path.display().to_string()),
        None => (volume.to_owned(), sub_path),
    };
    if sub_path.is_empty() {
        return Ok(MountSource { path: root, is_protected });
    }

    let opened = subpath::open_sub_path(&root, &sub_path, read_only || is_protected)?;
    subpath::bind_mount_sub_path(opened, &mount_point())?;
    Ok(MountSource { path: mount_point(), is_protected })
}

#[cfg(test)]
mod tests {
    use serde_json::{Value, json};
    use testkit::fake_api::FakeApi;
    use tokio_util::sync::CancellationToken;

    use super::*;

    fn pod(volumes: Value, mounts: Value) -> Pod {
        client::json::from_value(json!({
            "metadata": {"name": "web", "namespace": "d", "uid": "u1"},
            "spec": {"volumes": volumes, "containers": [{"name": "c", "volumeMounts": mounts}]},
        }))
        .unwrap()
    }

    fn volumes(root: &Path) -> VolumeManager {
        volumes_with_api(root, &FakeApi::new())
    }

    fn volumes_with_api(root: &Path, api: &FakeApi) -> VolumeManager {
        let client = Client::new(api.channel(), "node-agent");
        let unused_channel = crate::runtime::unix_channel(&root.join("no.sock"));
        let mut ctx = Context::new(CancellationToken::new());
        ctx.clock = Clock::manual(Timestamp::UNIX_EPOCH);
        VolumeManager::new(root.to_owned(), client, unused_channel, Arc::default(), "n1", &ctx)
    }

    fn sources() -> EnvSources {
        let map = client::json::from_value(json!({"data": {"k": "v"}})).unwrap();
        EnvSources { config_maps: [("cm".to_owned(), map)].into(), ..EnvSources::default() }
    }

    /// Returns sources in which the ConfigMap `cm` has a key `k` of this size.
    fn sources_with_key_of(bytes: usize) -> EnvSources {
        let map = client::json::from_value(json!({"data": {"k": "x".repeat(bytes)}})).unwrap();
        let config_maps = [("cm".to_owned(), map)].into();
        EnvSources { config_maps, referenced_bytes: bytes, ..EnvSources::default() }
    }

    /// Returns a pod with `volumes` volumes, each of which projects the key `k` `copies` times.
    fn pod_repeating_key(volumes: usize, copies: usize) -> Pod {
        let items: Value =
            (0..copies).map(|n| json!({"key": "k", "path": format!("f{n}")})).collect();
        let volume =
            |n| json!({"name": format!("v{n}"), "configMap": {"name": "cm", "items": items}});
        let mount = |n| json!({"name": format!("v{n}"), "mountPath": format!("/{n}")});

        pod((0..volumes).map(volume).collect(), (0..volumes).map(mount).collect())
    }

    #[tokio::test]
    async fn repeated_keys_are_limited_per_pod() {
        for (count, copies, bytes, is_valid) in [
            (1, 100, 500_000, false),
            (100, 1, 500_000, false),
            (1, 9000, 1, false),
            (4, 4, 500_000, true),
        ] {
            let root = tempfile::tempdir().unwrap();
            let pod = pod_repeating_key(count, copies);
            let sources = sources_with_key_of(bytes);

            let result = volumes(root.path()).prepare(&pod, &NodeInfo::default(), &sources).await;

            assert_eq!(result.is_ok(), is_valid, "{count} volumes with {copies} files");
            assert!(matches!(result, Ok(_) | Err(SetupError::TooLarge(_))));
        }
    }

    #[tokio::test]
    async fn volume_keeps_its_files_when_its_config_map_outgrows_the_quota() {
        let root = tempfile::tempdir().unwrap();
        let volumes = volumes(root.path());
        let pod = pod_repeating_key(1, 100);
        let node = NodeInfo::default();
        volumes.prepare(&pod, &node, &sources_with_key_of(1)).await.unwrap();

        let dirs = volumes.prepare(&pod, &node, &sources_with_key_of(500_000)).await.unwrap();

        assert_eq!(fs::read(dirs["v0"].join("f0")).unwrap(), b"x");
    }

    #[tokio::test]
    async fn volumes_are_set_up_mounted_and_removed() {
        let root = tempfile::tempdir().unwrap();
        let volumes = volumes(root.path());
        let pod = pod(
            json!([{"name": "e", "emptyDir": {}}, {"name": "m", "configMap": {"name": "cm"}}]),
            json!(["e", "m"].map(|name| json!({"name": name, "mountPath": format!("/{name}")}))),
        );

        let node = NodeInfo::default();
        let volume_paths = volumes.prepare(&pod, &node, &sources()).await.unwrap();
        assert_eq!(fs::read_to_string(volume_paths["m"].join("k")).unwrap(), "v");
        assert_eq!(volumes.prepare(&pod, &node, &sources()).await.unwrap(), volume_paths);

        let container = &pod.spec.as_ref().unwrap().containers[0];
        let mounts = volumes.container_mounts(&pod, container, &volume_paths, &[], &node).unwrap();
        assert!(mounts[0].host_path.ends_with("kubernetes.io~empty-dir/e"));

        let read_only: Vec<bool> = mounts.iter().map(|m| m.read_only).collect();
        assert_eq!(read_only, [false, true]);
        volumes.remove_pod_files("u1").await.unwrap();
        assert_eq!(volumes.pod_uids(), ["u1"]);
        volumes.remove_pod_dir("u1").unwrap();
        assert_eq!(fs::read_dir(root.path()).unwrap().count(), 0);
    }

    #[tokio::test]
    async fn setup_error_names_volume() {
        let root = tempfile::tempdir().unwrap();
        let pod = pod(
            json!([{"name": "m", "configMap": {"name": "no"}}]),
            json!([{"name": "m", "mountPath": "/m"}]),
        );

        let volume_paths =
            volumes(root.path()).prepare(&pod, &NodeInfo::default(), &sources()).await;
        let want = "MountVolume.SetUp failed for volume \"m\" : configmap \"no\" not found";
        assert_eq!(volume_paths, Err(want.to_owned().into()));
    }

    #[tokio::test]
    async fn removal_rejects_uid_that_escapes_root() {
        let root = tempfile::tempdir().unwrap();
        let kept = root.path().join("kept");
        fs::write(&kept, "x").unwrap();

        let volumes = volumes(&root.path().join("pods"));
        for uid in ["", "..", "../kept", "a/b"] {
            assert!(volumes.remove_pod_files(uid).await.is_err(), "{uid}");
        }

        assert!(kept.exists());
    }

    #[test]
    fn host_path_type_is_checked() {
        let root = tempfile::tempdir().unwrap();
        let path_of = |name: &str| root.path().join(name).to_string_lossy().into_owned();
        assert!(check_host_path(&path_of("new"), "DirectoryOrCreate").is_ok());
        assert!(check_host_path(&path_of("new"), "Directory").is_ok());

        let error = check_host_path(&path_of("new"), "File").unwrap_err().to_string();
        assert!(error.ends_with("is not a file"), "{error}");
        assert!(check_host_path(&path_of("file"), "FileOrCreate").is_ok());
        assert!(check_host_path("relative", "").is_err());
    }

    #[tokio::test]
    async fn pending_claims_of_a_pod_share_one_wait() {
        let root = tempfile::tempdir().unwrap();
        let api = FakeApi::new();
        let claim = json!({
            "metadata": {"name": "late", "namespace": "d"},
            "spec": {"volumeName": "nothing"},
            "status": {"phase": "Pending"},
        });
        api.put("", "persistentvolumeclaims", claim);

        let unused = |index| json!({"name": format!("v{index}"), "persistentVolumeClaim": {"claimName": "late"}});
        let pod = pod((0..20).map(unused).collect(), json!([]));
        let volumes = volumes_with_api(root.path(), &api);
        let node = NodeInfo::default();
        let sources = sources();

        let started = Instant::now();
        let preparing = volumes.prepare(&pod, &node, &sources);
        let paths = tokio::time::timeout(10 * pvc::BIND_TIMEOUT, preparing).await.unwrap();

        assert!(paths.unwrap().is_empty());
        assert!(started.elapsed() >= pvc::BIND_TIMEOUT);
    }
}
