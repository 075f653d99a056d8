//! CSI volumes: staged once per node, published once per pod, and torn down in reverse order.
//!
//! A record is written next to the mount before the driver is called, so that teardown works after
//! a crash. File names and keys match the kubelet's, because some drivers rely on them.
//!
//! Upstream: `pkg/volume/csi`.

pub mod registry;

use std::collections::HashMap;
use std::os::unix::fs::FileTypeExt as _;
use std::path::{Path, PathBuf};
use std::time::Duration;
use std::{fs, io};

use client::Client;
use collect_btree::CollectBTree as _;
use daemon::Backoff;
use k8s_openapi::api::core::v1::{
    PersistentVolume, Pod, Secret, SecretReference, ServiceAccountTokenProjection, Volume,
};
use k8s_openapi::api::storage::v1::{CSIDriver, CSIDriverSpec, VolumeAttachment};
use serde::{Deserialize, Serialize};
use serde_json::{Map, Value, json};
use sha2::{Digest as _, Sha256};
use tokio::time::Instant;
use tonic::Status;
use wire::csi as pb;
use wire::csi::node_service_capability::rpc::Type as Ability;
use wire::csi::volume_capability::access_mode::Mode;

use super::error::VolumeError;
use super::projected::fs_group;
use super::{VolumeManager, is_mounted, pvc};
use crate::pod::{name, namespace, uid};
use registry::{CsiDriver, with_csi_timeout};

const PLUGIN_DIR: &str = "volumes/kubernetes.io~csi";
const VOLUME_DATA_FILE: &str = "vol_data.json";

/// How long one sync waits for a volume to be attached. The pod worker then retries.
const ATTACH_TIMEOUT: Duration = Duration::from_secs(15);
const INITIAL_ATTACH_BACKOFF: Duration = Duration::from_millis(50);
const MAX_ATTACH_BACKOFF: Duration = Duration::from_secs(1);

/// A CSI volume, either persistent or inline.
#[derive(Debug, Default)]
pub(super) struct CsiVolume {
    /// The directory name: the PersistentVolume's name, or the pod volume's name if inline.
    name: String,
    driver: String,
    handle: String,
    /// Whether this is an inline ephemeral volume, which has the pod's lifetime.
    inline: bool,
    fs_type: String,
    read_only: bool,
    context: HashMap<String, String>,
    access_mode: String,
    options: Vec<String>,
    stage_secret: Option<SecretReference>,
    publish_secret: Option<SecretReference>,
    expand_secret: Option<SecretReference>,
    /// Whether this is a raw block volume.
    pub(super) is_block: bool,
}

/// The contents of `vol_data.json`: what is needed to tear down a volume.
#[derive(Debug, Serialize, Deserialize)]
#[serde(rename_all = "camelCase")]
struct VolumeData {
    driver_name: String,
    volume_handle: String,
    /// `Persistent` or `Ephemeral`.
    volume_lifecycle_mode: String,
    /// `Block` for a raw block volume.
    #[serde(default)]
    volume_mode: String,
}

impl VolumeData {
    /// Returns the unique volume name used in `status.volumesInUse`.
    fn unique_name(&self) -> String {
        format!("kubernetes.io/csi/{}^{}", self.driver_name, self.volume_handle)
    }

    fn is_inline(&self) -> bool {
        self.volume_lifecycle_mode == "Ephemeral"
    }

    fn is_block(&self) -> bool {
        self.volume_mode == "Block"
    }
}

fn sha256_hex(text: &str) -> String {
    hex::encode(Sha256::digest(text))
}

impl CsiVolume {
    /// Returns the CSI source of a PersistentVolume, if it has one.
    pub(super) fn from_pv(volume: &PersistentVolume, read_only: bool) -> Option<Self> {
        let spec = volume.spec.as_ref()?;
        let csi = spec.csi.clone()?;
        Some(Self {
            name: volume.metadata.name.clone()?,
            driver: csi.driver,
            handle: csi.volume_handle,
            inline: false,
            fs_type: csi.fs_type.unwrap_or_default(),
            read_only: read_only || csi.read_only == Some(true),
            context: csi.volume_attributes.into_iter().flatten().collect(),
            access_mode: spec.access_modes.iter().flatten().next().cloned().unwrap_or_default(),
            options: spec.mount_options.clone().unwrap_or_default(),
            stage_secret: csi.node_stage_secret_ref,
            publish_secret: csi.node_publish_secret_ref,
            expand_secret: csi.node_expand_secret_ref,
            is_block: pvc::is_block(volume),
        })
    }

    /// Returns the source of an inline CSI volume, if `volume` is one.
    pub(super) fn from_inline(pod: &Pod, volume: &Volume) -> Option<Self> {
        let csi = volume.csi.clone()?;
        let secret = csi.node_publish_secret_ref.map(|secret| SecretReference {
            name: Some(secret.name),
            namespace: Some(namespace(pod).to_owned()),
        });

        Some(Self {
            name: volume.name.clone(),
            driver: csi.driver,
            handle: format!("csi-{}", sha256_hex(&format!("{}{}", uid(pod), volume.name))),
            inline: true,
            fs_type: csi.fs_type.unwrap_or_default(),
            read_only: csi.read_only == Some(true),
            context: csi.volume_attributes.into_iter().flatten().collect(),
            access_mode: "ReadWriteOnce".to_owned(),
            publish_secret: secret,
            ..Self::default()
        })
    }

    fn volume_data(&self) -> VolumeData {
        let mode = if self.inline { "Ephemeral" } else { "Persistent" };
        VolumeData {
            driver_name: self.driver.clone(),
            volume_handle: self.handle.clone(),
            volume_lifecycle_mode: mode.to_owned(),
            volume_mode: if self.is_block { "Block" } else { "Filesystem" }.to_owned(),
        }
    }

    /// Builds the CSI `VolumeCapability`: access mode, access type and mount options.
    fn capability(&self, driver: &CsiDriver, group: Option<u32>) -> pb::VolumeCapability {
        let supports_multi_writer = driver.has_capability(Ability::SingleNodeMultiWriter);
        let mode = match self.access_mode.as_str() {
            "ReadOnlyMany" => Mode::MultiNodeReaderOnly,
            "ReadWriteMany" => Mode::MultiNodeMultiWriter,
            "ReadWriteOncePod" if supports_multi_writer => Mode::SingleNodeSingleWriter,
            _ if supports_multi_writer => Mode::SingleNodeMultiWriter,
            _ => Mode::SingleNodeWriter,
        };

        let group = group.filter(|_| driver.has_capability(Ability::VolumeMountGroup));
        let mount = pb::volume_capability::MountVolume {
            fs_type: self.fs_type.clone(),
            mount_flags: self.options.clone(),
            volume_mount_group: group.map(|group| group.to_string()).unwrap_or_default(),
        };

        let block = pb::volume_capability::BlockVolume {};
        pb::VolumeCapability {
            access_type: Some(if self.is_block {
                pb::volume_capability::AccessType::Block(block)
            } else {
                pb::volume_capability::AccessType::Mount(mount)
            }),
            access_mode: Some(pb::volume_capability::AccessMode { mode: mode.into() }),
        }
    }

    /// Returns the `fsGroup` that the agent must apply itself, according to the driver's
    /// `fsGroupPolicy`.
    fn fs_group_to_apply(
        &self,
        driver: &CsiDriver,
        driver_spec: &CSIDriverSpec,
        pod: &Pod,
    ) -> Option<u32> {
        let group = fs_group(pod).filter(|_| !self.read_only && !self.is_block)?;
        let applies = !driver.has_capability(Ability::VolumeMountGroup)
            && match driver_spec.fs_group_policy.as_deref() {
                Some("None") => false,
                Some("File") => true,
                _ => !self.fs_type.is_empty() && self.access_mode.starts_with("ReadWriteOnce"),
            };
        applies.then_some(group)
    }
}

/// Where a CSI volume appears on the node.
struct VolumePaths {
    /// The path for `NodeStageVolume`, which all pods share.
    staging: PathBuf,
    /// The path for `NodePublishVolume`, which belongs to one pod.
    target: PathBuf,
}

impl VolumeManager {
    /// Stages and publishes a volume for a pod, and returns its path. Idempotent.
    ///
    /// # Errors
    /// If the driver or attachment is missing, or the driver returns an error.
    pub(super) async fn publish(
        &self,
        pod: &Pod,
        source: &CsiVolume,
    ) -> Result<PathBuf, VolumeError> {
        let driver_spec = match self.client.get::<CSIDriver>("", &source.driver).await {
            Ok(csi_driver) => csi_driver.spec,
            Err(error) if error.is_not_found() => CSIDriverSpec::default(),
            Err(error) => return Err(error.into()),
        };

        let modes = driver_spec.volume_lifecycle_modes.clone().unwrap_or_default();
        if source.inline && !modes.iter().any(|mode| mode == "Ephemeral") {
            return Err(VolumeError::InlineUnsupported { driver: source.driver.clone(), modes });
        }

        let record = source.volume_data();
        let volume_dir = self.pod_dir(uid(pod)).join(PLUGIN_DIR).join(&source.name);
        let VolumePaths { staging, target } = self.paths(uid(pod), &volume_dir, &record);
        let _guard = self.drivers.lock_volume(&record.unique_name()).await;
        let mounted =
            if source.is_block { Ok(is_block_device(&target)) } else { is_mounted(&target) };

        // The agent may have been killed after the mount but before applying `fsGroup`.
        let marker = format!("csi~{}", source.name);
        let fs_group_applied = fs_group(pod).is_none() || self.has_fs_group_marker(pod, &marker);
        let must_republish = driver_spec.requires_republish == Some(true) || !fs_group_applied;

        if mounted? && !must_republish {
            return Ok(target);
        }

        // Record the volume before calling the driver. This also lists it in `status.volumesInUse`.
        let driver = self.drivers.get(&source.driver)?;
        write_volume_data(&volume_dir.join(VOLUME_DATA_FILE), &record)?;
        self.drivers.volumes_changed.notify_one();

        let publish_context = if source.inline || driver_spec.attach_required == Some(false) {
            HashMap::new()
        } else {
            wait_for_attachment(&self.client, source, &self.node).await?
        };

        let capability = source.capability(&driver, fs_group(pod));
        let staging = self.stage(source, &driver, &staging, &capability, &publish_context).await?;
        if source.is_block {
            // Create only the parent directory. The driver creates the device file.
            let created = target.parent().map_or(Ok(()), fs::create_dir_all);
            created?;
        }

        let mut context = source.context.clone();
        context.extend(self.pod_volume_context(pod, source, &driver_spec).await?);

        // Drivers log the context, but not the secrets.
        let mut secrets = self.fetch_secret(source.publish_secret.as_ref()).await?;
        if driver_spec.service_account_token_in_secrets == Some(true) {
            secrets.extend(context.remove_entry("csi.storage.k8s.io/serviceAccount.tokens"));
        }

        let request = pb::NodePublishVolumeRequest {
            volume_id: source.handle.clone(),
            publish_context,
            staging_target_path: staging,
            target_path: self.drivers.driver_path(&driver, &target),
            volume_capability: Some(capability),
            readonly: source.read_only,
            secrets,
            volume_context: context,
        };

        let published = driver.node_client().node_publish_volume(with_csi_timeout(request)).await;
        published.map_err(VolumeError::Driver)?;

        let group = source.fs_group_to_apply(&driver, &driver_spec, pod);
        self.apply_fs_group(pod, &marker, &target, group).await?;
        Ok(target)
    }

    /// Returns the paths at which the driver makes a volume available to a pod.
    fn paths(&self, uid: &str, volume_dir: &Path, record: &VolumeData) -> VolumePaths {
        if !record.is_block() {
            let digest = sha256_hex(&record.volume_handle);
            return VolumePaths {
                staging: self.drivers.staging_path(&record.driver_name, &digest),
                target: volume_dir.join("mount"),
            };
        }

        let name = volume_dir.file_name().unwrap_or_default();
        let devices = self.drivers.block_devices_dir();
        VolumePaths {
            staging: devices.join("staging").join(name),
            target: devices.join("publish").join(name).join(uid),
        }
    }

    /// Calls `NodeStageVolume` and returns the staging path as the driver sees it, or an empty
    /// string if the volume needs no staging.
    async fn stage(
        &self,
        source: &CsiVolume,
        driver: &CsiDriver,
        dir: &Path,
        capability: &pb::VolumeCapability,
        publish_context: &HashMap<String, String>,
    ) -> Result<String, VolumeError> {
        if !driver.has_capability(Ability::StageUnstageVolume) || source.inline {
            return Ok(String::new());
        }

        fs::create_dir_all(dir)?;
        let staging = self.drivers.driver_path(driver, dir);
        let request = pb::NodeStageVolumeRequest {
            volume_id: source.handle.clone(),
            publish_context: publish_context.clone(),
            staging_target_path: staging.clone(),
            volume_capability: Some(capability.clone()),
            secrets: self.fetch_secret(source.stage_secret.as_ref()).await?,
            volume_context: source.context.clone(),
        };

        let staged = driver.node_client().node_stage_volume(with_csi_timeout(request)).await;
        staged.map_err(VolumeError::Stage)?;
        Ok(staging)
    }

    /// Calls `NodeExpandVolume` for a volume that the pod has mounted.
    ///
    /// # Errors
    /// If the driver is missing, does not support expansion, or returns an error.
    pub(super) async fn node_expand(
        &self,
        pod: &Pod,
        source: &CsiVolume,
        bytes: i64,
    ) -> Result<(), Status> {
        let unavailable = |error: VolumeError| Status::unavailable(error.to_string());
        let driver = self.drivers.get(&source.driver).map_err(unavailable)?;
        if !driver.has_capability(Ability::ExpandVolume) {
            return Err(Status::unimplemented(format!(
                "CSI plugin kubernetes.io/csi/{} does not support node expansion",
                source.driver
            )));
        }

        let record = source.volume_data();
        let volume_dir = self.pod_dir(uid(pod)).join(PLUGIN_DIR).join(&source.name);
        let VolumePaths { staging, target } = self.paths(uid(pod), &volume_dir, &record);
        let _guard = self.drivers.lock_volume(&record.unique_name()).await;
        let needs_staging = driver.has_capability(Ability::StageUnstageVolume);

        let request = pb::NodeExpandVolumeRequest {
            volume_id: source.handle.clone(),
            volume_path: self.drivers.driver_path(&driver, &target),
            capacity_range: Some(pb::CapacityRange { required_bytes: bytes, limit_bytes: 0 }),
            staging_target_path: if needs_staging {
                self.drivers.driver_path(&driver, &staging)
            } else {
                String::new()
            },
            volume_capability: Some(source.capability(&driver, fs_group(pod))),
            secrets: self.fetch_secret(source.expand_secret.as_ref()).await.map_err(unavailable)?,
        };

        driver.node_client().node_expand_volume(with_csi_timeout(request)).await.map(drop)
    }

    /// Returns the pod information and service account tokens that the CSIDriver requests in the
    /// volume context.
    async fn pod_volume_context(
        &self,
        pod: &Pod,
        source: &CsiVolume,
        driver_spec: &CSIDriverSpec,
    ) -> Result<HashMap<String, String>, VolumeError> {
        let mut context = HashMap::new();
        let mut insert_context = |key: &str, value: &str| {
            context.insert(format!("csi.storage.k8s.io/{key}"), value.to_owned());
        };

        if driver_spec.pod_info_on_mount == Some(true) {
            let account = pod.spec.as_ref().and_then(|spec| spec.service_account_name.as_deref());
            insert_context("pod.name", name(pod));
            insert_context("pod.namespace", namespace(pod));
            insert_context("pod.uid", uid(pod));
            insert_context("serviceAccount.name", account.unwrap_or_default());
            insert_context("ephemeral", if source.inline { "true" } else { "false" });
        }

        let mut tokens = Map::new();
        for token_request in driver_spec.token_requests.iter().flatten() {
            let projection = ServiceAccountTokenProjection {
                audience: Some(token_request.audience.clone())
                    .filter(|audience| !audience.is_empty()),
                expiration_seconds: token_request.expiration_seconds,
                ..ServiceAccountTokenProjection::default()
            };

            let token = self.request_token(pod, &projection, self.clock.now()).await?;
            let text = String::from_utf8_lossy(&token.token).into_owned();
            let expires_at = apimachinery::time::format(token.expires_at);
            let token = json!({"token": text, "expirationTimestamp": expires_at});
            tokens.insert(token_request.audience.clone(), token);
        }

        if !tokens.is_empty() {
            insert_context("serviceAccount.tokens", &Value::Object(tokens).to_string());
        }

        Ok(context)
    }

    /// Returns the data of a CSI secret as strings, or an empty map if there is no reference.
    async fn fetch_secret(
        &self,
        secret: Option<&SecretReference>,
    ) -> Result<HashMap<String, String>, VolumeError> {
        let Some(SecretReference { name: Some(name), namespace }) = secret else {
            return Ok(HashMap::new());
        };

        let result =
            self.client.get::<Secret>(namespace.as_deref().unwrap_or_default(), name).await;
        let data = result?.data.unwrap_or_default();
        let text = |bytes: Vec<u8>| String::from_utf8_lossy(&bytes).into_owned();

        Ok(data.into_iter().map(|(key, value)| (key, text(value.0))).collect())
    }

    /// Unpublishes a pod's CSI volumes, and unstages those that no other pod uses.
    ///
    /// # Errors
    /// If a driver is missing or returns an error. The caller retries.
    pub(super) async fn unpublish(&self, uid: &str) -> Result<(), VolumeError> {
        for volume_dir in csi_volume_dirs(&self.pod_dir(uid)) {
            let Ok(record) = read_volume_data(&volume_dir) else { continue };
            let _guard = self.drivers.lock_volume(&record.unique_name()).await;
            let driver = self.drivers.get(&record.driver_name)?;
            let VolumePaths { staging, target } = self.paths(uid, &volume_dir, &record);

            let request = pb::NodeUnpublishVolumeRequest {
                volume_id: record.volume_handle.clone(),
                target_path: self.drivers.driver_path(&driver, &target),
            };

            let result =
                driver.node_client().node_unpublish_volume(with_csi_timeout(request)).await;
            result.map_err(VolumeError::Driver)?;

            if record.is_block() {
                // This fails while other pods have their device files in the directory.
                let _in_use = target.parent().map(fs::remove_dir);
            }

            if staging.exists() && !self.is_used_by_other_pod(&volume_dir, &record) {
                let request = pb::NodeUnstageVolumeRequest {
                    volume_id: record.volume_handle.clone(),
                    staging_target_path: self.drivers.driver_path(&driver, &staging),
                };

                let result =
                    driver.node_client().node_unstage_volume(with_csi_timeout(request)).await;
                result.map_err(VolumeError::Driver)?;

                // Remove only empty directories. If the volume is still mounted, the contents are
                // its data.
                let volume_root = staging.parent().filter(|_| !record.is_block());
                let emptied = [&*staging]
                    .into_iter()
                    .chain(volume_root)
                    .filter(|dir| dir.exists())
                    .try_for_each(fs::remove_dir);
                emptied.map_err(|error| VolumeError::RemoveDir { path: staging.clone(), error })?;
            }

            fs::remove_file(volume_dir.join(VOLUME_DATA_FILE))?;
            self.drivers.volumes_changed.notify_one();
        }

        Ok(())
    }

    /// Returns whether the volume in `volume_dir` is also mounted by another pod.
    fn is_used_by_other_pod(&self, volume_dir: &Path, record: &VolumeData) -> bool {
        let volume_dirs =
            self.pod_uids().into_iter().flat_map(|uid| csi_volume_dirs(&self.pod_dir(&uid)));
        let mut others = volume_dirs.filter(|other| other != volume_dir);

        others.any(|other| {
            read_volume_data(&other)
                .is_ok_and(|other_record| other_record.unique_name() == record.unique_name())
        })
    }

    /// Returns the volumes that must stay attached, for `status.volumesInUse`.
    #[must_use]
    pub fn in_use(&self) -> Vec<String> {
        let volume_dirs =
            self.pod_uids().into_iter().flat_map(|uid| csi_volume_dirs(&self.pod_dir(&uid)));
        let records = volume_dirs
            .filter_map(|volume_dir| read_volume_data(&volume_dir).ok())
            .filter(|r| !r.is_inline());

        records.map(|record| record.unique_name()).collect_set().into_iter().collect()
    }
}

fn is_block_device(path: &Path) -> bool {
    fs::metadata(path).is_ok_and(|metadata| metadata.file_type().is_block_device())
}

/// Returns the directories of a pod's CSI volumes.
fn csi_volume_dirs(pod_dir: &Path) -> Vec<PathBuf> {
    let entries = fs::read_dir(pod_dir.join(PLUGIN_DIR)).into_iter().flatten().flatten();
    entries.map(|entry| entry.path()).collect()
}

fn read_volume_data(volume_dir: &Path) -> io::Result<VolumeData> {
    Ok(serde_json::from_slice(&fs::read(volume_dir.join(VOLUME_DATA_FILE))?)?)
}

/// Writes a record atomically and durably. Without it, the volume could not be unpublished.
fn write_volume_data(path: &Path, record: &VolumeData) -> io::Result<()> {
    path.parent().map_or(Ok(()), fs::create_dir_all)?;
    auth::cert_dir::write_file(path, &serde_json::to_string(record)?).map_err(io::Error::other)
}

/// Waits until a volume is attached and returns its publish context. It polls, because a node may
/// get a VolumeAttachment by name but not watch it.
async fn wait_for_attachment(
    client: &Client,
    source: &CsiVolume,
    node: &str,
) -> Result<HashMap<String, String>, VolumeError> {
    let name = format!("csi-{}", sha256_hex(&format!("{}{}{node}", source.handle, source.driver)));
    let deadline = Instant::now() + ATTACH_TIMEOUT;
    let mut backoff = Backoff::new(INITIAL_ATTACH_BACKOFF, MAX_ATTACH_BACKOFF);

    loop {
        let reason = match client.get::<VolumeAttachment>("", &name).await {
            Ok(VolumeAttachment { status: Some(status), metadata, .. }) if status.attached => {
                if metadata.deletion_timestamp.is_none() {
                    return Ok(status.attachment_metadata.into_iter().flatten().collect());
                }
                "it is being detached".to_owned()
            }
            Ok(attachment) => {
                let error = attachment.status.and_then(|status| status.attach_error?.message);
                error.unwrap_or_else(|| "its driver has not attached it yet".to_owned())
            }
            Err(error) => error.to_string(),
        };

        if Instant::now() >= deadline {
            return Err(VolumeError::NotAttached { volume: source.name.clone(), reason });
        }
        tokio::time::sleep(backoff.delay()).await;
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn volume(csi: Value) -> PersistentVolume {
        let volume = json!({
            "metadata": {"name": "pv"},
            "spec": {"accessModes": ["ReadWriteOnce"], "mountOptions": ["noatime"], "csi": csi},
        });
        client::json::from_value(volume).unwrap()
    }

    #[test]
    fn fs_group_follows_driver_policy() {
        let pod = json!({"spec": {"containers": [], "securityContext": {"fsGroup": 7}}});
        let pod: Pod = client::json::from_value(pod).unwrap();
        let source = |fs: &str| {
            let csi = json!({"driver": "d", "volumeHandle": "h", "fsType": fs});
            CsiVolume::from_pv(&volume(csi), false).unwrap()
        };

        let driver_spec = |policy: &str| CSIDriverSpec {
            fs_group_policy: Some(policy.to_owned()),
            ..CSIDriverSpec::default()
        };

        let default_policy = driver_spec("ReadWriteOnceWithFSType");
        let driver = CsiDriver::default();
        assert_eq!(source("ext4").fs_group_to_apply(&driver, &default_policy, &pod), Some(7));
        assert_eq!(source("").fs_group_to_apply(&driver, &default_policy, &pod), None);
        assert_eq!(source("").fs_group_to_apply(&driver, &driver_spec("File"), &pod), Some(7));
        assert_eq!(source("ext4").fs_group_to_apply(&driver, &driver_spec("None"), &pod), None);
    }

    #[test]
    fn block_volume_uses_block_access_type() {
        let mut volume = volume(json!({"driver": "d", "volumeHandle": "h", "fsType": "ext4"}));
        volume.spec.as_mut().unwrap().volume_mode = Some("Block".to_owned());

        let source = CsiVolume::from_pv(&volume, false).unwrap();
        let kind = source.capability(&CsiDriver::default(), None).access_type;
        assert!(matches!(kind, Some(pb::volume_capability::AccessType::Block(_))), "{kind:?}");
        assert!(source.volume_data().is_block());

        let old = r#"{"driverName":"d","volumeHandle":"h","volumeLifecycleMode":"Persistent"}"#;
        assert!(!serde_json::from_str::<VolumeData>(old).unwrap().is_block());
    }

    #[test]
    fn capability_reflects_pv_settings() {
        let source = CsiVolume::from_pv(&volume(json!({"driver": "d", "volumeHandle": "h"})), true);
        let source = source.unwrap();
        assert!(source.read_only);

        let capability = source.capability(&CsiDriver::default(), Some(7));
        let mode = i32::from(Mode::SingleNodeWriter);
        assert_eq!(capability.access_mode.unwrap().mode, mode);

        let Some(pb::volume_capability::AccessType::Mount(mount)) = capability.access_type else {
            panic!("expected a mount access type");
        };

        assert_eq!(
            (mount.mount_flags, mount.volume_mount_group),
            (vec!["noatime".into()], String::new())
        );

        assert_eq!(source.volume_data().unique_name(), "kubernetes.io/csi/d^h");
    }
}
