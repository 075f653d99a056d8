//! Converts between Kubernetes objects and CSI controller messages.

use std::collections::{BTreeMap, HashMap};

use anyhow::{Context as _, bail, ensure};
use apimachinery::quantity::Quantity;
use client::client::Object;
use client::plan::object_reference;
use k8s_openapi::api::core::v1::{
    CSIPersistentVolumeSource, Node, PersistentVolume, PersistentVolumeClaim, SecretReference,
};
use k8s_openapi::api::storage::v1::{CSINode, CSINodeDriver, StorageClass};
use k8s_openapi::apimachinery::pkg::api::resource::Quantity as Amount;
use serde_json::{Value, json};
use wire::csi as pb;
pub(super) use wire::csi::controller_service_capability::rpc::Type as Ability;
use wire::csi::volume_capability::access_mode::Mode;
use wire::csi::volume_capability::{AccessMode, AccessType, BlockVolume, MountVolume};

/// Finalizer on a PV that the driver may have to delete.
pub(super) const PROVISIONER_FINALIZER: &str =
    "external-provisioner.volume.kubernetes.io/finalizer";

/// Annotation that names the driver which provisioned a volume.
pub(super) const PROVISIONED_BY: &str = "pv.kubernetes.io/provisioned-by";

/// Records the deletion Secret on the PV, because the StorageClass may be deleted first.
const SECRET_NAME: &str = "volume.kubernetes.io/provisioner-deletion-secret-name";
const SECRET_NAMESPACE: &str = "volume.kubernetes.io/provisioner-deletion-secret-namespace";

/// Prefix of StorageClass parameters that are for the controller and not passed to the driver.
const RESERVED_PARAMETER_PREFIX: &str = "csi.storage.k8s.io/";

/// The name and capabilities of a CSI driver.
pub(super) struct DriverInfo {
    pub(super) name: String,
    pub(super) capabilities: Vec<Ability>,
    /// The driver's volumes are not accessible from every node.
    pub(super) has_topology: bool,
}

impl DriverInfo {
    pub(super) fn supports(&self, capability: Ability) -> bool {
        self.capabilities.contains(&capability)
    }

    /// Returns the finalizer for the driver's attachments and their volumes.
    pub(super) fn finalizer(&self) -> String {
        format!("external-attacher/{}", self.name.replace(['.', '_'], "-"))
    }

    /// Returns the driver's entry in a CSINode.
    pub(super) fn entry<'a>(&self, csi_node: &'a CSINode) -> Option<&'a CSINodeDriver> {
        csi_node.spec.drivers.iter().find(|entry| entry.name == self.name)
    }

    /// Returns a node's topology segments for this driver.
    pub(super) fn topology(&self, csi_node: &CSINode, node: &Node) -> Option<pb::Topology> {
        let mut segments = HashMap::new();
        for key in self.entry(csi_node)?.topology_keys.as_ref()? {
            segments.insert(key.clone(), node.metadata.labels.as_ref()?.get(key)?.clone());
        }
        Some(pb::Topology { segments })
    }

    /// Builds the `CreateVolume` request for a claim, without secrets.
    pub(super) fn create_volume_request(
        &self,
        claim: &PersistentVolumeClaim,
        class: &StorageClass,
        topologies: Vec<pb::Topology>,
    ) -> anyhow::Result<pb::CreateVolumeRequest> {
        ensure!(self.supports(Ability::CreateDeleteVolume), "the driver does not create volumes");
        let spec = claim.spec.as_ref().context("no spec")?;

        // Reject unsupported fields rather than provision an empty volume in place of a clone.
        let is_supported = spec.data_source.is_none()
            && spec.data_source_ref.is_none()
            && spec.selector.is_none()
            && spec.volume_attributes_class_name.as_deref().is_none_or(str::is_empty);
        ensure!(
            is_supported,
            "data sources, selectors and VolumeAttributesClasses are not supported"
        );

        let mut requisite = Vec::new();
        for topology in topologies {
            if is_topology_allowed(class, &topology) && !requisite.contains(&topology) {
                requisite.push(topology);
            }
        }

        ensure!(!self.has_topology || !requisite.is_empty(), "no available topology found");

        // Drivers pick the first entry. Rotate by claim to spread volumes, while staying stable
        // across retries.
        let mut preferred = requisite.clone();
        let offset: usize = volume_name(claim).bytes().map(usize::from).sum();
        preferred.rotate_left(offset % requisite.len().max(1));

        let requirement = pb::TopologyRequirement { preferred, requisite };

        // This also rejects an invalid class before the driver creates anything.
        let planned = build_persistent_volume(claim, class, &pb::Volume::default())?;
        let modes = spec.access_modes.iter().flatten();
        let parameters = class.parameters.clone().into_iter().flatten();
        let required_bytes = requested_storage(claim)?.value();

        Ok(pb::CreateVolumeRequest {
            volume_content_source: None,
            name: volume_name(claim),
            capacity_range: Some(pb::CapacityRange { required_bytes, limit_bytes: 0 }),
            volume_capabilities: modes.map(|mode| self.capability(&planned, mode)).collect(),
            parameters: parameters
                .filter(|(key, _)| !key.starts_with(RESERVED_PARAMETER_PREFIX))
                .collect(),
            secrets: HashMap::new(),
            accessibility_requirements: self.has_topology.then_some(requirement),
        })
    }

    /// Builds the `ControllerPublishVolume` request, without secrets.
    pub(super) fn publish_volume_request(
        &self,
        volume: &PersistentVolume,
        node_id: &str,
    ) -> anyhow::Result<pb::ControllerPublishVolumeRequest> {
        let csi = csi_source(volume)?;
        Ok(pb::ControllerPublishVolumeRequest {
            volume_id: csi.volume_handle.clone(),
            node_id: node_id.to_owned(),
            volume_capability: self.widest_capability(volume),
            readonly: csi.read_only == Some(true) && self.supports(Ability::PublishReadonly),
            secrets: HashMap::new(),
            volume_context: csi.volume_attributes.clone().into_iter().flatten().collect(),
        })
    }

    /// Builds the `ControllerExpandVolume` request, without secrets.
    pub(super) fn expand_volume_request(
        &self,
        volume: &PersistentVolume,
        bytes: i64,
    ) -> anyhow::Result<pb::ControllerExpandVolumeRequest> {
        Ok(pb::ControllerExpandVolumeRequest {
            volume_id: csi_source(volume)?.volume_handle.clone(),
            capacity_range: Some(pb::CapacityRange { required_bytes: bytes, limit_bytes: 0 }),
            secrets: HashMap::new(),
            volume_capability: self.widest_capability(volume),
        })
    }

    /// Returns the capability of the volume's most permissive access mode, for calls that serve all
    /// of its pods.
    fn widest_capability(&self, volume: &PersistentVolume) -> Option<pb::VolumeCapability> {
        let modes = volume.spec.iter().flat_map(|spec| spec.access_modes.iter().flatten());
        let mode = modes.max_by_key(|mode| (mode.contains("Write"), mode.ends_with("Many")));
        mode.map(|mode| self.capability(volume, mode))
    }

    fn capability(&self, volume: &PersistentVolume, mode: &str) -> pb::VolumeCapability {
        let spec = volume.spec.clone().unwrap_or_default();
        let mode = match (mode, self.supports(Ability::SingleNodeMultiWriter)) {
            ("ReadOnlyMany", _) => Mode::MultiNodeReaderOnly,
            ("ReadWriteMany", _) => Mode::MultiNodeMultiWriter,
            ("ReadWriteOncePod", true) => Mode::SingleNodeSingleWriter,
            (_, true) => Mode::SingleNodeMultiWriter,
            (_, false) => Mode::SingleNodeWriter,
        };

        let access = match spec.volume_mode.as_deref() {
            Some("Block") => AccessType::Block(BlockVolume {}),
            _ => AccessType::Mount(MountVolume {
                fs_type: spec.csi.and_then(|csi| csi.fs_type).unwrap_or_default(),
                mount_flags: spec.mount_options.unwrap_or_default(),
                volume_mount_group: String::new(),
            }),
        };

        let access_mode = Some(AccessMode { mode: mode.into() });
        pb::VolumeCapability { access_type: Some(access), access_mode }
    }
}

/// Builds the PersistentVolume for a volume that the driver created.
pub(super) fn build_persistent_volume(
    claim: &PersistentVolumeClaim,
    class: &StorageClass,
    created: &pb::Volume,
) -> anyhow::Result<PersistentVolume> {
    let spec = claim.spec.as_ref().context("no spec")?;

    // Zero means that the capacity is unknown.
    let capacity = match created.capacity_bytes {
        0 => requested_storage(claim)?.to_string(),
        bytes => format_bytes(bytes)?,
    };

    let mut annotations = json!({PROVISIONED_BY: class.provisioner});
    if let Some(secret) = secret_reference("provisioner", claim, class)? {
        annotations[SECRET_NAME] = json!(secret.name);
        annotations[SECRET_NAMESPACE] = json!(secret.namespace);
    }

    let is_block = spec.volume_mode.as_deref() == Some("Block");
    let csi = CSIPersistentVolumeSource {
        driver: class.provisioner.clone(),
        volume_handle: created.volume_id.clone(),
        volume_attributes: Some(created.volume_context.clone().into_iter().collect()),
        fs_type: parameter(class, "fstype").filter(|_| !is_block),
        controller_publish_secret_ref: secret_reference("controller-publish", claim, class)?,
        controller_expand_secret_ref: secret_reference("controller-expand", claim, class)?,
        node_stage_secret_ref: secret_reference("node-stage", claim, class)?,
        node_publish_secret_ref: secret_reference("node-publish", claim, class)?,
        node_expand_secret_ref: secret_reference("node-expand", claim, class)?,
        read_only: None,
    };

    let terms: Vec<Value> =
        created.accessible_topology.iter().filter_map(node_selector_term).collect();
    let affinity = (!terms.is_empty()).then(|| json!({"required": {"nodeSelectorTerms": terms}}));

    Ok(serde_json::from_value(json!({
        "metadata": {"name": volume_name(claim), "annotations": annotations, "finalizers": [PROVISIONER_FINALIZER]},
        "spec": {
            "capacity": {"storage": capacity},
            "accessModes": spec.access_modes,
            "volumeMode": spec.volume_mode,
            "claimRef": object_reference(claim),
            "storageClassName": class.metadata.name,
            "persistentVolumeReclaimPolicy": class.reclaim_policy,
            "mountOptions": class.mount_options,
            "nodeAffinity": affinity,
            "csi": csi,
        },
    }))?)
}

/// Formats a byte count as a quantity.
pub(super) fn format_bytes(bytes: i64) -> anyhow::Result<String> {
    let text = if bytes % 1024 == 0 { format!("{}Ki", bytes / 1024) } else { bytes.to_string() };
    Ok(quantity(&text)?.to_string())
}

/// Returns the size in bytes to expand a claim's volume to, following the states of KEP-1790.
pub(super) fn pending_expansion_bytes(claim: &PersistentVolumeClaim) -> Option<i64> {
    let status = claim.status.as_ref().filter(|status| status.phase.as_deref() == Some("Bound"))?;
    let bytes = |resources: &Option<BTreeMap<String, Amount>>| {
        Some(quantity(&resources.as_ref()?.get("storage")?.0).ok()?.value())
    };
    let requested_bytes = requested_storage(claim).ok()?.value();
    let allocated = bytes(&status.allocated_resources);
    let state =
        status.allocated_resource_statuses.as_ref().and_then(|statuses| statuses.get("storage"));

    match state.map(String::as_str) {
        // The driver may already have completed this size, so finish it before requesting another.
        Some("ControllerResizeInProgress") => allocated.or(Some(requested_bytes)),
        Some("ControllerResizeInfeasible") => {
            (allocated != Some(requested_bytes)).then_some(requested_bytes)
        }
        // Node expansion is pending, possibly for long if no pod uses the volume.
        Some(_) => {
            (Some(requested_bytes) > allocated && allocated.is_some()).then_some(requested_bytes)
        }
        None => (requested_bytes > bytes(&status.capacity)?).then_some(requested_bytes),
    }
}

/// Returns the volume name, which is stable so that `CreateVolume` is idempotent.
pub(super) fn volume_name(claim: &PersistentVolumeClaim) -> String {
    format!("pvc-{}", claim.metadata.uid.as_deref().unwrap_or_default())
}

/// Resolves the Secret that a class configures for one kind of call, such as `node-stage`.
pub(super) fn secret_reference(
    call: &str,
    claim: &PersistentVolumeClaim,
    class: &StorageClass,
) -> anyhow::Result<Option<SecretReference>> {
    let key = client::Key::from_meta(&claim.metadata);
    let expand = |part: &str| {
        let text = parameter(class, &format!("{call}-secret-{part}"))?;
        let text = text.replace("${pv.name}", &volume_name(claim));
        Some(text.replace("${pvc.namespace}", &key.namespace))
    };

    // Never expand `${pvc.name}` in the namespace, or a user could read any namespace's Secrets.
    let name = expand("name").map(|name| name.replace("${pvc.name}", &key.name));
    match (name, expand("namespace")) {
        (None, None) => Ok(None),
        (Some(name), Some(namespace)) if !name.contains('$') && !namespace.contains('$') => {
            Ok(Some(SecretReference { name: Some(name), namespace: Some(namespace) }))
        }
        _ => bail!("the class's {call} secret lacks name or namespace, or has an unknown variable"),
    }
}

/// Returns the provisioner Secret recorded on a volume.
pub(super) fn deletion_secret(volume: &PersistentVolume) -> Option<SecretReference> {
    let name = annotation(volume, SECRET_NAME).filter(|name| !name.is_empty())?;
    let namespace = annotation(volume, SECRET_NAMESPACE).map(str::to_owned);
    Some(SecretReference { name: Some(name.to_owned()), namespace })
}

pub(super) fn csi_source(volume: &PersistentVolume) -> anyhow::Result<&CSIPersistentVolumeSource> {
    volume.spec.as_ref().and_then(|spec| spec.csi.as_ref()).context("not a CSI volume")
}

pub(super) fn annotation<'a, T: Object>(object: &'a T, key: &str) -> Option<&'a str> {
    object.metadata().annotations.as_ref()?.get(key).map(String::as_str)
}

/// Returns a `csi.storage.k8s.io/` parameter of a StorageClass.
fn parameter(class: &StorageClass, name: &str) -> Option<String> {
    class.parameters.as_ref()?.get(&format!("{RESERVED_PARAMETER_PREFIX}{name}")).cloned()
}

/// Returns the storage size that a claim requests.
fn requested_storage(claim: &PersistentVolumeClaim) -> anyhow::Result<Quantity> {
    let requests = claim.spec.as_ref().and_then(|spec| spec.resources.as_ref()?.requests.as_ref());
    quantity(&requests.and_then(|requests| requests.get("storage")).context("no size")?.0)
}

fn quantity(text: &str) -> anyhow::Result<Quantity> {
    Quantity::parse(text).map_err(anyhow::Error::msg)
}

fn is_topology_allowed(class: &StorageClass, topology: &pb::Topology) -> bool {
    let terms = class.allowed_topologies.as_deref().unwrap_or_default();
    terms.is_empty()
        || terms.iter().any(|term| {
            let mut requirements = term.match_label_expressions.iter().flatten();
            requirements.all(|item| {
                topology.segments.get(&item.key).is_some_and(|value| item.values.contains(value))
            })
        })
}

/// Converts a topology to a node selector term.
fn node_selector_term(topology: &pb::Topology) -> Option<Value> {
    let sorted: BTreeMap<_, _> = topology.segments.iter().collect();
    let expressions =
        sorted.iter().map(|(key, value)| json!({"key": key, "operator": "In", "values": [value]}));
    let expressions: Vec<Value> = expressions.collect();
    (!expressions.is_empty()).then(|| json!({"matchExpressions": expressions}))
}

#[cfg(test)]
mod tests {
    use super::*;

    fn zone(name: &str) -> pb::Topology {
        pb::Topology { segments: HashMap::from([("zone".to_owned(), name.to_owned())]) }
    }

    fn request_for(mut spec: Value, mut class: Value) -> anyhow::Result<pb::CreateVolumeRequest> {
        spec["resources"] = json!({"requests": {"storage": "1Ki"}});
        class["provisioner"] = json!("d");

        let claim = json!({"metadata": {"name": "c", "namespace": "n", "uid": "1"}, "spec": spec});
        let capabilities = vec![Ability::CreateDeleteVolume];
        let driver = DriverInfo { name: "d".to_owned(), capabilities, has_topology: true };
        let claim: PersistentVolumeClaim = serde_json::from_value(claim).unwrap();
        let class: StorageClass = serde_json::from_value(class).unwrap();

        driver.create_volume_request(&claim, &class, vec![zone("a"), zone("b"), zone("b")])
    }

    #[test]
    fn topology_is_limited_to_allowed_topologies() {
        let within = |zone: &str| {
            let term = json!({"matchLabelExpressions": [{"key": "zone", "values": [zone]}]});
            request_for(json!({}), json!({"allowedTopologies": [term]}))
        };
        assert_eq!(within("b").unwrap().accessibility_requirements.unwrap().requisite, [zone("b")]);
        assert!(within("c").is_err());
    }

    #[test]
    fn expansion_follows_resize_status() {
        for (wanted, state, expected) in [
            (1, None, None),
            (3, None, Some(3)),
            (3, Some("ControllerResizeInProgress"), Some(5)),
            (5, Some("ControllerResizeInfeasible"), None),
            (3, Some("ControllerResizeInfeasible"), Some(3)),
            (5, Some("NodeResizePending"), None),
            (7, Some("NodeResizePending"), Some(7)),
        ] {
            let claim = json!({"metadata": {}, "spec": {"resources": {"requests": {"storage": wanted.to_string()}}},
                "status": {"phase": "Bound", "capacity": {"storage": "2"}, "allocatedResources": {"storage": "5"},
                    "allocatedResourceStatuses": state.map(|state| json!({"storage": state}))}});

            assert_eq!(
                pending_expansion_bytes(&serde_json::from_value(claim).unwrap()),
                expected,
                "{wanted} {state:?}"
            );
        }
    }

    #[test]
    fn claim_with_data_source_is_rejected() {
        let copy = json!({"dataSource": {"kind": "PersistentVolumeClaim", "name": "other"}});
        assert!(request_for(copy, json!({})).is_err());
    }

    #[test]
    fn pvc_name_cannot_select_secret_namespace() {
        let with = |namespace: &str| {
            let parameters = json!({
                "csi.storage.k8s.io/node-stage-secret-name": "${pvc.name}",
                "csi.storage.k8s.io/node-stage-secret-namespace": namespace,
            });
            request_for(json!({}), json!({"parameters": parameters}))
        };
        assert!(with("${pvc.namespace}").unwrap().parameters.is_empty());
        assert!(with("${pvc.name}").is_err());
    }
}
