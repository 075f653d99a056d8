//! How the PersistentVolumes of the built-in storage driver are described.
//!
//! The controller manager creates these objects, the node agent keeps their data, and the volume
//! controller copies it. They coordinate through the label and annotations here.

use std::collections::BTreeMap;

use apimachinery::quantity::Quantity;
use k8s_openapi::api::core::v1::{PersistentVolume, PersistentVolumeClaim, Pod};
use k8s_openapi::api::storage::v1::StorageClass;
use k8s_openapi::apimachinery::pkg::apis::meta::v1::ObjectMeta;
use serde_json::{Value, json};
pub use wire::apiserver::{LocalVolume, VolumeFormat};

use crate::Key;

/// The name of the CSI driver. As a StorageClass's provisioner, it creates volumes of a fixed size.
pub const DRIVER: &str = "local.csi.ironclad.io";
/// The provisioner whose volumes are plain directories.
pub const DIRECTORY_PROVISIONER: &str = "ironclad.io/local-path";

/// Keeps a PersistentVolume until its node has deleted the data.
pub const FINALIZER: &str = "ironclad.io/local-path";
/// The label that names the node with the authoritative copy of the data.
pub const NODE_LABEL: &str = well_known::labels::VOLUME_NODE;
/// The driver's topology key.
pub const HOSTNAME_LABEL: &str = "kubernetes.io/hostname";

/// The standard annotation that names a volume's provisioner.
pub const PROVISIONED_BY: &str = "pv.kubernetes.io/provisioned-by";
/// Lets the node create an empty volume. Without it, a missing volume means that data was lost.
pub const CREATE_ANNOTATION: &str = well_known::annotations::CREATE_DIRECTORY;
/// The provisioner's value of [`CREATE_ANNOTATION`].
pub const FIRST_USE: &str = "first-use";
/// An administrator's value of [`CREATE_ANNOTATION`].
pub const ACCEPT_DATA_LOSS: &str = "accept-data-loss";

/// Says what the volume controller must still fill the volume from: [`FROM_DATA_SOURCE`], a
/// restore or a recovery. No pod can use the volume meanwhile.
pub const POPULATE_ANNOTATION: &str = well_known::annotations::POPULATE_FROM;
/// The value of [`POPULATE_ANNOTATION`] for the `dataSourceRef` of the claim.
pub const FROM_DATA_SOURCE: &str = "data-source";

/// Says what the volume controller is doing with a volume.
pub const PROGRESS_ANNOTATION: &str = well_known::annotations::VOLUME_PROGRESS;
/// Says why the last attempt to fill or move a volume failed.
pub const ERROR_ANNOTATION: &str = well_known::annotations::VOLUME_ERROR;

const PATH_PARAMETER: &str = "path";
const FS_TYPE_PARAMETER: &str = "csi.storage.k8s.io/fstype";
const DIRECTORY_ATTRIBUTE: &str = "directory";

/// The longest file name on Linux, in bytes.
const NAME_MAX: usize = 255;

/// Why the built-in driver cannot provision a claim.
#[derive(Debug, PartialEq, Eq, thiserror::Error)]
pub enum ProvisionError {
    /// The StorageClass has a parameter that the provisioner does not know.
    #[error(
        "unknown parameter {0:?}. The parameters are \"{PATH_PARAMETER}\" and, for the provisioner \
         {DRIVER}, \"{FS_TYPE_PARAMETER}\""
    )]
    UnknownParameter(String),
    /// The `path` parameter is relative or has `..`.
    #[error("the parameter \"{PATH_PARAMETER}\" must be an absolute path without \"..\"")]
    InvalidPath,
    /// The file system is not supported.
    #[error("the file system must be ext4 or xfs, not {0:?}")]
    UnknownFileSystem(String),
    /// A plain directory cannot provide this.
    #[error("a plain directory cannot have {0}. Use a StorageClass with the provisioner {DRIVER}")]
    NeedsImage(&'static str),
}

/// Returns an annotation, unless it is missing or empty.
#[must_use]
pub fn annotation<'a>(metadata: &'a ObjectMeta, name: &str) -> Option<&'a str> {
    metadata.annotations.as_ref()?.get(name).map(String::as_str).filter(|value| !value.is_empty())
}

/// Returns whether `provisioner` is one of the two built-in ones.
#[must_use]
pub fn is_built_in(provisioner: &str) -> bool {
    provisioner == DRIVER || provisioner == DIRECTORY_PROVISIONER
}

/// Describes a volume to its node. Returns `None` if the built-in driver does not own it.
#[must_use]
pub fn describe(volume: &PersistentVolume) -> Option<LocalVolume> {
    let spec = volume.spec.as_ref()?;
    let is_block = spec.volume_mode.as_deref() == Some("Block");
    let capacity = spec.capacity.as_ref().and_then(|capacity| capacity.get("storage"));
    let capacity = capacity.and_then(|quantity| Quantity::parse(&quantity.0).ok());
    let mut described = LocalVolume {
        id: volume.metadata.name.clone()?,
        capacity_bytes: capacity.map_or(0, Quantity::value),
        ..LocalVolume::default()
    };

    // Earlier releases created `local` volumes.
    if let Some(local) = &spec.local {
        described.directory.clone_from(&local.path);
        let is_ours = annotation(&volume.metadata, PROVISIONED_BY) == Some(DIRECTORY_PROVISIONER);
        return (is_ours && !is_block).then_some(described);
    }

    let csi = spec.csi.as_ref().filter(|csi| csi.driver == DRIVER)?;
    let attributes = csi.volume_attributes.as_ref()?;
    described.directory.clone_from(attributes.get(DIRECTORY_ATTRIBUTE)?);
    described.root = attributes.get(PATH_PARAMETER).cloned().unwrap_or_default();
    described.set_format(match csi.fs_type.as_deref() {
        _ if is_block => VolumeFormat::Block,
        Some("ext4") => VolumeFormat::Ext4,
        Some("xfs") => VolumeFormat::Xfs,
        _ => VolumeFormat::Directory,
    });

    (csi.volume_handle == described.id).then_some(described)
}

/// Returns the name of the file system in a volume's image.
#[must_use]
pub fn fs_type(format: VolumeFormat) -> Option<&'static str> {
    match format {
        VolumeFormat::Ext4 => Some("ext4"),
        VolumeFormat::Xfs => Some("xfs"),
        VolumeFormat::Directory | VolumeFormat::Block => None,
    }
}

/// Returns the node that has the authoritative copy of a volume's data.
#[must_use]
pub fn node_name(volume: &PersistentVolume) -> Option<&str> {
    volume.metadata.labels.as_ref()?.get(NODE_LABEL).map(String::as_str)
}

/// Returns the claim that a volume is or was bound to.
#[must_use]
pub fn claim_key(volume: &PersistentVolume) -> Option<Key> {
    let claim = volume.spec.as_ref()?.claim_ref.as_ref()?;
    Some(Key::new(claim.namespace.as_deref()?, claim.name.as_deref()?))
}

/// Returns the names of a pod's claims, including those of generic ephemeral volumes.
#[must_use]
pub fn claim_names(pod: &Pod) -> Vec<String> {
    let pod_name = pod.metadata.name.as_deref().unwrap_or_default();
    let volumes = pod.spec.iter().flat_map(|spec| spec.volumes.iter().flatten());
    let names = volumes.filter_map(|volume| match &volume.persistent_volume_claim {
        Some(claim) => Some(claim.claim_name.clone()),
        None => volume.ephemeral.as_ref().map(|_| format!("{pod_name}-{}", volume.name)),
    });
    names.collect()
}

/// Returns whether a claim belongs to a generic ephemeral volume.
#[must_use]
pub fn is_ephemeral(claim: &PersistentVolumeClaim) -> bool {
    let mut owners = claim.metadata.owner_references.iter().flatten();
    owners.any(|owner| owner.kind == "Pod" && owner.controller == Some(true))
}

/// Returns whether backups include the volume of a claim. They leave out ephemeral volumes.
#[must_use]
pub fn is_backed_up(claim: &PersistentVolumeClaim) -> bool {
    !is_ephemeral(claim) && !well_known::annotations::BACKUP.is_disabled(&claim.metadata)
}

/// Returns the `spec.nodeAffinity` of a volume on `node`.
#[must_use]
pub fn node_affinity(node: &str) -> Value {
    let requirement = json!({"key": HOSTNAME_LABEL, "operator": "In", "values": [node]});
    json!({"required": {"nodeSelectorTerms": [{"matchExpressions": [requirement]}]}})
}

/// The parameters of a StorageClass with a built-in provisioner.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct ClassParameters {
    /// The directory for the volumes. If empty, each node uses its `local_path`.
    pub root: String,
    /// The format of volumes whose mode is `Filesystem`.
    pub format: VolumeFormat,
}

impl ClassParameters {
    /// Parses the parameters of a class with this provisioner.
    ///
    /// # Errors
    /// If a parameter is unknown or invalid.
    pub fn parse<'a>(
        provisioner: &str,
        parameters: impl IntoIterator<Item = (&'a String, &'a String)>,
    ) -> Result<Self, ProvisionError> {
        let has_image = provisioner == DRIVER;
        let format = if has_image { VolumeFormat::Ext4 } else { VolumeFormat::Directory };
        let mut parsed = Self { root: String::new(), format };

        for (name, value) in parameters {
            match (name.as_str(), value.as_str()) {
                (PATH_PARAMETER, path) => {
                    if !path.starts_with('/') || path.split('/').any(|part| part == "..") {
                        return Err(ProvisionError::InvalidPath);
                    }
                    parsed.root.clone_from(value);
                }
                (FS_TYPE_PARAMETER, "ext4") if has_image => {}
                (FS_TYPE_PARAMETER, "xfs") if has_image => parsed.format = VolumeFormat::Xfs,
                (FS_TYPE_PARAMETER, _) if has_image => {
                    return Err(ProvisionError::UnknownFileSystem(value.clone()));
                }
                _ => return Err(ProvisionError::UnknownParameter(name.clone())),
            }
        }

        Ok(parsed)
    }
}

/// Builds the PersistentVolume `name` on `node` for a claim. Its node creates it empty, unless
/// `populate_from` gives a value for [`POPULATE_ANNOTATION`].
///
/// # Errors
/// If the class is invalid, or cannot provide what the claim requests.
pub fn build_volume(
    name: &str,
    claim: &PersistentVolumeClaim,
    class: &StorageClass,
    node: &str,
    populate_from: Option<&str>,
) -> Result<PersistentVolume, ProvisionError> {
    let ClassParameters { root, mut format } =
        ClassParameters::parse(&class.provisioner, class.parameters.iter().flatten())?;
    let spec = claim.spec.clone().unwrap_or_default();
    let is_block = spec.volume_mode.as_deref() == Some("Block");

    if format == VolumeFormat::Directory {
        if is_block {
            return Err(ProvisionError::NeedsImage("volumeMode Block"));
        }
        if class.mount_options.iter().flatten().next().is_some() {
            return Err(ProvisionError::NeedsImage("mountOptions"));
        }
    } else if is_block {
        format = VolumeFormat::Block;
    }

    let key = Key::from_meta(&claim.metadata);
    let directory = format!("{name}_{}_{}", key.namespace, key.name);
    let mut attributes =
        BTreeMap::from([(DIRECTORY_ATTRIBUTE, directory.chars().take(NAME_MAX).collect())]);
    attributes.extend((!root.is_empty()).then_some((PATH_PARAMETER, root)));

    let mut annotations = BTreeMap::from([(PROVISIONED_BY, class.provisioner.as_str())]);
    match populate_from {
        Some(source) => annotations.insert(POPULATE_ANNOTATION, source),
        None => annotations.insert(CREATE_ANNOTATION, FIRST_USE),
    };

    let requests = spec.resources.and_then(|resources| resources.requests).unwrap_or_default();
    let volume = json!({
        "metadata": {
            "name": name,
            "labels": {NODE_LABEL: node},
            "annotations": annotations,
            "finalizers": [FINALIZER],
        },
        "spec": {
            "capacity": {"storage": requests.get("storage")},
            "accessModes": spec.access_modes,
            "claimRef": {
                "apiVersion": "v1", "kind": "PersistentVolumeClaim", "namespace": key.namespace,
                "name": key.name, "uid": claim.metadata.uid,
                "resourceVersion": claim.metadata.resource_version,
            },
            "storageClassName": class.metadata.name,
            "persistentVolumeReclaimPolicy": class.reclaim_policy.as_deref().unwrap_or("Delete"),
            "mountOptions": class.mount_options,
            "volumeMode": if is_block { "Block" } else { "Filesystem" },
            "csi": {
                "driver": DRIVER, "volumeHandle": name, "fsType": fs_type(format),
                "volumeAttributes": attributes,
            },
            "nodeAffinity": node_affinity(node),
        },
    });

    Ok(typed_objects::json::from_value(volume).expect("the PersistentVolume literal is valid"))
}
