//! Volumes that storage drivers mount (CSI): staged once for the node, published for each pod, and undone in reverse.
//!
//! What was begun is written down beside the mount before a driver is asked, so that it is undone after any crash. Names of files
//! and keys are the kubelet's: drivers rely on some of them.

pub mod registry;

use std::collections::{BTreeSet, HashMap};
use std::fmt::Write as _;
use std::os::unix::fs::FileTypeExt as _;
use std::path::{Path, PathBuf};
use std::time::Duration;
use std::{fs, io};

use client::Client;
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

use super::projected::fs_group;
use super::{Volumes, is_mounted, pvc};
use crate::pod::{name, namespace, uid};
use registry::{Driver, timed};

const PLUGIN: &str = "volumes/kubernetes.io~csi";
const RECORD: &str = "vol_data.json";
/// How long one look waits for a volume to be attached; the pod's worker looks again.
const ATTACH_MAX: Duration = Duration::from_secs(15);
const ATTACH_FIRST: Duration = Duration::from_millis(50);
const ATTACH_MOST: Duration = Duration::from_secs(1);

/// A volume of a driver, whether behind a claim or written into the pod.
#[derive(Debug, Default)]
pub(super) struct Source {
    /// Its directory: the persistent volume's name, or the volume's in the pod.
    name: String,
    driver: String,
    handle: String,
    /// It lives and dies with the pod.
    inline: bool,
    fs_type: String,
    read_only: bool,
    context: HashMap<String, String>,
    mode: String,
    options: Vec<String>,
    stage_secret: Option<SecretReference>,
    publish_secret: Option<SecretReference>,
    expand_secret: Option<SecretReference>,
    /// It is a device, without a file system.
    pub(super) is_block: bool,
}

/// What is needed to undo a mount.
#[derive(Debug, Serialize, Deserialize)]
#[serde(rename_all = "camelCase")]
struct Record {
    driver_name: String,
    volume_handle: String,
    /// `Persistent` or `Ephemeral`.
    volume_lifecycle_mode: String,
    /// `Block` for a device.
    #[serde(default)]
    volume_mode: String,
}

impl Record {
    /// What a node's status and everybody else calls the volume.
    fn unique(&self) -> String {
        format!("kubernetes.io/csi/{}^{}", self.driver_name, self.volume_handle)
    }

    fn is_inline(&self) -> bool {
        self.volume_lifecycle_mode == "Ephemeral"
    }

    fn is_block(&self) -> bool {
        self.volume_mode == "Block"
    }
}

fn digest(text: &str) -> String {
    let mut digits = String::new();
    for byte in Sha256::digest(text) {
        // Writing to a String cannot fail.
        let _infallible = write!(digits, "{byte:02x}");
    }
    digits
}

impl Source {
    /// The driver's volume behind a claim, if it is one.
    pub(super) fn behind(volume: &PersistentVolume, read_only: bool) -> Option<Self> {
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
            mode: spec.access_modes.iter().flatten().next().cloned().unwrap_or_default(),
            options: spec.mount_options.clone().unwrap_or_default(),
            stage_secret: csi.node_stage_secret_ref,
            publish_secret: csi.node_publish_secret_ref,
            expand_secret: csi.node_expand_secret_ref,
            is_block: pvc::is_block(volume),
        })
    }

    /// The driver's volume that a pod itself describes, if it is one.
    pub(super) fn inline(pod: &Pod, volume: &Volume) -> Option<Self> {
        let csi = volume.csi.clone()?;
        let secret = csi.node_publish_secret_ref.map(|secret| SecretReference {
            name: Some(secret.name),
            namespace: Some(namespace(pod).to_owned()),
        });
        Some(Self {
            name: volume.name.clone(),
            driver: csi.driver,
            handle: format!("csi-{}", digest(&format!("{}{}", uid(pod), volume.name))),
            inline: true,
            fs_type: csi.fs_type.unwrap_or_default(),
            read_only: csi.read_only == Some(true),
            context: csi.volume_attributes.into_iter().flatten().collect(),
            mode: "ReadWriteOnce".to_owned(),
            publish_secret: secret,
            ..Self::default()
        })
    }

    fn record(&self) -> Record {
        let mode = if self.inline { "Ephemeral" } else { "Persistent" };
        Record {
            driver_name: self.driver.clone(),
            volume_handle: self.handle.clone(),
            volume_lifecycle_mode: mode.to_owned(),
            volume_mode: if self.is_block { "Block" } else { "Filesystem" }.to_owned(),
        }
    }

    /// How the volume is to be mounted.
    fn capability(&self, driver: &Driver, group: Option<u32>) -> pb::VolumeCapability {
        let tells_writers = driver.can(Ability::SingleNodeMultiWriter);
        let mode = match self.mode.as_str() {
            "ReadOnlyMany" => Mode::MultiNodeReaderOnly,
            "ReadWriteMany" => Mode::MultiNodeMultiWriter,
            "ReadWriteOncePod" if tells_writers => Mode::SingleNodeSingleWriter,
            _ if tells_writers => Mode::SingleNodeMultiWriter,
            _ => Mode::SingleNodeWriter,
        };
        let group = group.filter(|_| driver.can(Ability::VolumeMountGroup));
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

    /// The group that is given the volume's files by us, as the driver's policy has it.
    fn group_for_us(&self, driver: &Driver, about: &CSIDriverSpec, pod: &Pod) -> Option<u32> {
        let group = fs_group(pod).filter(|_| !self.read_only && !self.is_block)?;
        let ours = !driver.can(Ability::VolumeMountGroup)
            && match about.fs_group_policy.as_deref() {
                Some("None") => false,
                Some("File") => true,
                _ => !self.fs_type.is_empty() && self.mode.starts_with("ReadWriteOnce"),
            };
        ours.then_some(group)
    }
}

impl Volumes {
    /// Has a driver mount a volume for a pod; returns where. Repeating it is harmless.
    ///
    /// # Errors
    /// What is missing, or what the driver says.
    pub(super) async fn publish(&self, pod: &Pod, source: &Source) -> Result<PathBuf, String> {
        let about = match self.client.get::<CSIDriver>("", &source.driver).await {
            Ok(found) => found.spec,
            Err(error) if error.is_not_found() => CSIDriverSpec::default(),
            Err(error) => return Err(error.to_string()),
        };
        let modes = about.volume_lifecycle_modes.clone().unwrap_or_default();
        if source.inline && !modes.iter().any(|mode| mode == "Ephemeral") {
            let driver = &source.driver;
            return Err(format!(
                "volume mode \"Ephemeral\" not supported by driver {driver} (only supports {modes:?})"
            ));
        }
        let record = source.record();
        let place = self.dir(uid(pod)).join(PLUGIN).join(&source.name);
        let (staging, target) = self.paths(uid(pod), &place, &record);
        let _turn = self.drivers.turn(&record.unique()).await;
        let mounted = if source.is_block { Ok(is_device(&target)) } else { is_mounted(&target) };
        // This agent may have been killed after the driver was done.
        let mark = format!("csi~{}", source.name);
        let settled = fs_group(pod).is_none() || self.is_given(pod, &mark);
        let again = about.requires_republish == Some(true) || !settled;
        if mounted.map_err(|error| error.to_string())? && !again {
            return Ok(target);
        }
        let driver = self.drivers.get(&source.driver)?;
        write(&place.join(RECORD), &record).map_err(|error| error.to_string())?;
        self.drivers.changed.notify_one();
        let attached = if source.inline || about.attach_required == Some(false) {
            HashMap::new()
        } else {
            attached(&self.client, source, &self.node).await?
        };
        let capability = source.capability(&driver, fs_group(pod));
        let staging = self.stage(source, &driver, &staging, &capability, &attached).await?;
        if source.is_block {
            // The driver makes the file itself.
            let made = target.parent().map_or(Ok(()), fs::create_dir_all);
            made.map_err(|error| error.to_string())?;
        }
        let mut context = source.context.clone();
        context.extend(self.about(pod, source, &about).await?);
        let wanted = pb::NodePublishVolumeRequest {
            volume_id: source.handle.clone(),
            publish_context: attached,
            staging_target_path: staging,
            target_path: self.drivers.told(&target),
            volume_capability: Some(capability),
            readonly: source.read_only,
            secrets: self.secrets(source.publish_secret.as_ref()).await?,
            volume_context: context,
        };
        let published = driver.node().node_publish_volume(timed(wanted)).await;
        published.map_err(|status| status.message().to_owned())?;
        let group = source.group_for_us(&driver, &about, pod);
        self.give(pod, &mark, &target, group).await?;
        Ok(target)
    }

    /// Where a driver keeps a volume for all pods of the node, and where it puts it for one.
    fn paths(&self, uid: &str, place: &Path, record: &Record) -> (PathBuf, PathBuf) {
        if !record.is_block() {
            let digest = digest(&record.volume_handle);
            return (self.drivers.staging(&record.driver_name, &digest), place.join("mount"));
        }
        let (name, devices) = (place.file_name().unwrap_or_default(), self.drivers.devices());
        (devices.join("staging").join(name), devices.join("publish").join(name).join(uid))
    }

    /// Has a driver make a volume ready for all pods of the node; returns where, as the driver sees it. Nothing for one that
    /// needs no such step.
    async fn stage(
        &self,
        source: &Source,
        driver: &Driver,
        dir: &Path,
        capability: &pb::VolumeCapability,
        attached: &HashMap<String, String>,
    ) -> Result<String, String> {
        if !driver.can(Ability::StageUnstageVolume) || source.inline {
            return Ok(String::new());
        }
        fs::create_dir_all(dir).map_err(|error| error.to_string())?;
        let staging = self.drivers.told(dir);
        let wanted = pb::NodeStageVolumeRequest {
            volume_id: source.handle.clone(),
            publish_context: attached.clone(),
            staging_target_path: staging.clone(),
            volume_capability: Some(capability.clone()),
            secrets: self.secrets(source.stage_secret.as_ref()).await?,
            volume_context: source.context.clone(),
        };
        let staged = driver.node().node_stage_volume(timed(wanted)).await;
        staged.map_err(|status| format!("MountDevice failed: {}", status.message()))?;
        Ok(staging)
    }

    /// Has a driver use all of a volume that has become larger, for a pod that has it.
    ///
    /// # Errors
    /// What the driver says.
    pub(super) async fn enlarge(
        &self,
        pod: &Pod,
        source: &Source,
        bytes: i64,
    ) -> Result<(), Status> {
        let driver = self.drivers.get(&source.driver).map_err(Status::unavailable)?;
        if !driver.can(Ability::ExpandVolume) {
            return Err(Status::unimplemented(format!(
                "CSI plugin kubernetes.io/csi/{} does not support node expansion",
                source.driver
            )));
        }
        let record = source.record();
        let place = self.dir(uid(pod)).join(PLUGIN).join(&source.name);
        let (staging, target) = self.paths(uid(pod), &place, &record);
        let _turn = self.drivers.turn(&record.unique()).await;
        let staged = driver.can(Ability::StageUnstageVolume);
        let wanted = pb::NodeExpandVolumeRequest {
            volume_id: source.handle.clone(),
            volume_path: self.drivers.told(&target),
            capacity_range: Some(pb::CapacityRange { required_bytes: bytes, limit_bytes: 0 }),
            staging_target_path: if staged { self.drivers.told(&staging) } else { String::new() },
            volume_capability: Some(source.capability(&driver, fs_group(pod))),
            secrets: self
                .secrets(source.expand_secret.as_ref())
                .await
                .map_err(Status::unavailable)?,
        };
        driver.node().node_expand_volume(timed(wanted)).await.map(drop)
    }

    /// What a driver wants to know of the pod.
    async fn about(
        &self,
        pod: &Pod,
        source: &Source,
        about: &CSIDriverSpec,
    ) -> Result<HashMap<String, String>, String> {
        let mut context = HashMap::new();
        let mut put = |key: &str, value: &str| {
            context.insert(format!("csi.storage.k8s.io/{key}"), value.to_owned());
        };
        if about.pod_info_on_mount == Some(true) {
            let account = pod.spec.as_ref().and_then(|spec| spec.service_account_name.as_deref());
            put("pod.name", name(pod));
            put("pod.namespace", namespace(pod));
            put("pod.uid", uid(pod));
            put("serviceAccount.name", account.unwrap_or_default());
            put("ephemeral", if source.inline { "true" } else { "false" });
        }
        let mut tokens = Map::new();
        for wanted in about.token_requests.iter().flatten() {
            let asked = ServiceAccountTokenProjection {
                audience: Some(wanted.audience.clone()).filter(|audience| !audience.is_empty()),
                expiration_seconds: wanted.expiration_seconds,
                path: String::new(),
            };
            let token = self.fetch(pod, &asked, self.clock.now()).await?;
            let text = String::from_utf8_lossy(&token.text).into_owned();
            let until = token.expires.strftime("%Y-%m-%dT%H:%M:%SZ").to_string();
            let token = json!({"token": text, "expirationTimestamp": until});
            tokens.insert(wanted.audience.clone(), token);
        }
        if !tokens.is_empty() {
            put("serviceAccount.tokens", &Value::Object(tokens).to_string());
        }
        Ok(context)
    }

    async fn secrets(
        &self,
        secret: Option<&SecretReference>,
    ) -> Result<HashMap<String, String>, String> {
        let Some(SecretReference { name: Some(name), namespace }) = secret else {
            return Ok(HashMap::new());
        };
        let found = self.client.get::<Secret>(namespace.as_deref().unwrap_or_default(), name).await;
        let data = found.map_err(|error| error.to_string())?.data.unwrap_or_default();
        let text = |bytes: Vec<u8>| String::from_utf8_lossy(&bytes).into_owned();
        Ok(data.into_iter().map(|(key, value)| (key, text(value.0))).collect())
    }

    /// Has the drivers let go of what they mounted for a pod, and of volumes that no other pod of the node has.
    ///
    /// # Errors
    /// When a driver is gone or refuses: what is left is tried again.
    pub(super) async fn unpublish(&self, uid: &str) -> Result<(), String> {
        for place in places(&self.dir(uid)) {
            let Ok(record) = read(&place) else { continue };
            let _turn = self.drivers.turn(&record.unique()).await;
            let driver = self.drivers.get(&record.driver_name)?;
            let (staging, target) = self.paths(uid, &place, &record);
            let wanted = pb::NodeUnpublishVolumeRequest {
                volume_id: record.volume_handle.clone(),
                target_path: self.drivers.told(&target),
            };
            let undone = driver.node().node_unpublish_volume(timed(wanted)).await;
            undone.map_err(|status| status.message().to_owned())?;
            if record.is_block() {
                // Other pods may have their own file beside it.
                let _in_use = target.parent().map(fs::remove_dir);
            }
            if staging.exists() && !self.has_others(&place, &record) {
                let wanted = pb::NodeUnstageVolumeRequest {
                    volume_id: record.volume_handle.clone(),
                    staging_target_path: self.drivers.told(&staging),
                };
                let undone = driver.node().node_unstage_volume(timed(wanted)).await;
                undone.map_err(|status| status.message().to_owned())?;
                // Never what is still mounted: that would be the volume's data.
                let own = staging.parent().filter(|_| !record.is_block());
                let emptied = [&*staging]
                    .into_iter()
                    .chain(own)
                    .filter(|dir| dir.exists())
                    .try_for_each(fs::remove_dir);
                emptied.map_err(|error| format!("{}: {error}", staging.display()))?;
            }
            fs::remove_file(place.join(RECORD)).map_err(|error| error.to_string())?;
            self.drivers.changed.notify_one();
        }
        Ok(())
    }

    /// Whether the volume at `place` is also mounted for others.
    fn has_others(&self, place: &Path, record: &Record) -> bool {
        let all = self.all().into_iter().flat_map(|uid| places(&self.dir(&uid)));
        let mut others = all.filter(|other| other != place);
        others.any(|other| read(&other).is_ok_and(|of| of.unique() == record.unique()))
    }

    /// The volumes that must stay attached to this node, as its status lists them.
    #[must_use]
    pub fn in_use(&self) -> Vec<String> {
        let places = self.all().into_iter().flat_map(|uid| places(&self.dir(&uid)));
        let records = places.filter_map(|place| read(&place).ok()).filter(|r| !r.is_inline());
        records.map(|record| record.unique()).collect::<BTreeSet<_>>().into_iter().collect()
    }
}

fn is_device(path: &Path) -> bool {
    fs::metadata(path).is_ok_and(|found| found.file_type().is_block_device())
}

/// The directories of drivers' volumes of a pod.
fn places(pod: &Path) -> Vec<PathBuf> {
    let entries = fs::read_dir(pod.join(PLUGIN)).into_iter().flatten().flatten();
    entries.map(|entry| entry.path()).collect()
}

fn read(place: &Path) -> io::Result<Record> {
    Ok(serde_json::from_slice(&fs::read(place.join(RECORD))?)?)
}

/// Writes a record whole, or not at all.
fn write(path: &Path, record: &Record) -> io::Result<()> {
    path.parent().map_or(Ok(()), fs::create_dir_all)?;
    let new = path.with_extension("new");
    fs::write(&new, serde_json::to_vec(record)?)?;
    fs::rename(new, path)
}

/// Waits until a volume is attached to the node; returns what the driver needs to know of that. A node may only read an
/// attachment by its name, and not watch it.
async fn attached(
    client: &Client,
    source: &Source,
    node: &str,
) -> Result<HashMap<String, String>, String> {
    let name = format!("csi-{}", digest(&format!("{}{}{node}", source.handle, source.driver)));
    let (deadline, mut backoff) =
        (Instant::now() + ATTACH_MAX, Backoff::new(ATTACH_FIRST, ATTACH_MOST));
    loop {
        let why = match client.get::<VolumeAttachment>("", &name).await {
            Ok(VolumeAttachment { status: Some(status), metadata, .. }) if status.attached => {
                if metadata.deletion_timestamp.is_none() {
                    return Ok(status.attachment_metadata.into_iter().flatten().collect());
                }
                "it is being detached".to_owned()
            }
            Ok(found) => {
                let error = found.status.and_then(|status| status.attach_error?.message);
                error.unwrap_or_else(|| "its driver has not attached it yet".to_owned())
            }
            Err(error) => error.to_string(),
        };
        if Instant::now() >= deadline {
            return Err(format!("volume {:?} is not attached: {why}", source.name));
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
        serde_json::from_value(volume).unwrap()
    }

    #[test]
    fn files_get_the_pods_group_as_the_driver_has_it() {
        let pod = json!({"spec": {"containers": [], "securityContext": {"fsGroup": 7}}});
        let pod: Pod = serde_json::from_value(pod).unwrap();
        let source = |fs: &str| {
            let csi = json!({"driver": "d", "volumeHandle": "h", "fsType": fs});
            Source::behind(&volume(csi), false).unwrap()
        };
        let about = |policy: &str| CSIDriverSpec {
            fs_group_policy: Some(policy.to_owned()),
            ..CSIDriverSpec::default()
        };
        let usual = about("ReadWriteOnceWithFSType");
        let driver = Driver::default();
        assert_eq!(source("ext4").group_for_us(&driver, &usual, &pod), Some(7));
        assert_eq!(source("").group_for_us(&driver, &usual, &pod), None);
        assert_eq!(source("").group_for_us(&driver, &about("File"), &pod), Some(7));
        assert_eq!(source("ext4").group_for_us(&driver, &about("None"), &pod), None);
    }

    #[test]
    fn a_device_has_no_file_system() {
        let mut volume = volume(json!({"driver": "d", "volumeHandle": "h", "fsType": "ext4"}));
        volume.spec.as_mut().unwrap().volume_mode = Some("Block".to_owned());
        let source = Source::behind(&volume, false).unwrap();
        let kind = source.capability(&Driver::default(), None).access_type;
        assert!(matches!(kind, Some(pb::volume_capability::AccessType::Block(_))), "{kind:?}");
        assert!(source.record().is_block());
        let old = r#"{"driverName":"d","volumeHandle":"h","volumeLifecycleMode":"Persistent"}"#;
        assert!(!serde_json::from_str::<Record>(old).unwrap().is_block());
    }

    #[test]
    fn a_volume_says_how_it_is_mounted() {
        let source = Source::behind(&volume(json!({"driver": "d", "volumeHandle": "h"})), true);
        let source = source.unwrap();
        assert!(source.read_only);
        let capability = source.capability(&Driver::default(), Some(7));
        let mode = i32::from(Mode::SingleNodeWriter);
        assert_eq!(capability.access_mode.unwrap().mode, mode);
        let Some(pb::volume_capability::AccessType::Mount(mount)) = capability.access_type else {
            panic!("not mounted");
        };
        assert_eq!(
            (mount.mount_flags, mount.volume_mount_group),
            (vec!["noatime".into()], String::new())
        );
        assert_eq!(source.record().unique(), "kubernetes.io/csi/d^h");
    }
}
