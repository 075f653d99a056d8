//! What a driver is asked for a claim or a volume, and the PersistentVolume that its answer stands for. Pure.

use std::collections::{BTreeMap, HashMap};

use anyhow::{Context as _, bail, ensure};
use apimachinery::quantity::Quantity;
use client::client::Object;
use client::plan::reference;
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

/// The finalizer of a volume that the driver may have to delete.
pub(super) const PROVISIONED: &str = "external-provisioner.volume.kubernetes.io/finalizer";
/// The annotation that names the driver which made a volume.
pub(super) const PROVISIONED_BY: &str = "pv.kubernetes.io/provisioned-by";
/// The class may be gone when its volume is deleted.
const SECRET_NAME: &str = "volume.kubernetes.io/provisioner-deletion-secret-name";
const SECRET_NAMESPACE: &str = "volume.kubernetes.io/provisioner-deletion-secret-namespace";
/// Parameters of a class that begin so are for us, not for the driver.
const RESERVED: &str = "csi.storage.k8s.io/";

/// What a driver says of itself.
pub(super) struct Driver {
    pub(super) name: String,
    pub(super) abilities: Vec<Ability>,
    /// Not every node reaches every volume.
    pub(super) has_topology: bool,
}

impl Driver {
    pub(super) fn can(&self, ability: Ability) -> bool {
        self.abilities.contains(&ability)
    }

    /// The finalizer of its attachments and their volumes.
    pub(super) fn finalizer(&self) -> String {
        format!("external-attacher/{}", self.name.replace(['.', '_'], "-"))
    }

    /// What a node says of it.
    pub(super) fn entry<'a>(&self, drivers: &'a CSINode) -> Option<&'a CSINodeDriver> {
        drivers.spec.drivers.iter().find(|entry| entry.name == self.name)
    }

    /// Where a node is in its eyes.
    pub(super) fn topology(&self, drivers: &CSINode, node: &Node) -> Option<pb::Topology> {
        let mut segments = HashMap::new();
        for key in self.entry(drivers)?.topology_keys.as_ref()? {
            segments.insert(key.clone(), node.metadata.labels.as_ref()?.get(key)?.clone());
        }
        Some(pb::Topology { segments })
    }

    /// The call, without secrets, that makes a claim's volume in one of `topologies`.
    pub(super) fn creation(
        &self,
        claim: &PersistentVolumeClaim,
        class: &StorageClass,
        topologies: Vec<pb::Topology>,
    ) -> anyhow::Result<pb::CreateVolumeRequest> {
        ensure!(self.can(Ability::CreateDeleteVolume), "the driver does not create volumes");
        let spec = claim.spec.as_ref().context("no spec")?;
        // An empty volume in place of a copy would pass for a success.
        let is_plain = spec.data_source.is_none()
            && spec.data_source_ref.is_none()
            && spec.selector.is_none()
            && spec.volume_attributes_class_name.as_deref().is_none_or(str::is_empty);
        ensure!(is_plain, "data sources, selectors and VolumeAttributesClasses are not supported");
        let mut requisite = Vec::new();
        for topology in topologies {
            if allows(class, &topology) && !requisite.contains(&topology) {
                requisite.push(topology);
            }
        }
        ensure!(!self.has_topology || !requisite.is_empty(), "no available topology found");
        // Drivers take the first: it differs by claim, and is the same at each try.
        let mut preferred = requisite.clone();
        let first: usize = volume_name(claim).bytes().map(usize::from).sum();
        preferred.rotate_left(first % requisite.len().max(1));
        let places = pb::TopologyRequirement { preferred, requisite };
        // This also refuses a faulty class before the driver has made anything.
        let planned = volume(claim, class, &pb::Volume::default())?;
        let modes = spec.access_modes.iter().flatten();
        let parameters = class.parameters.clone().into_iter().flatten();
        let required_bytes = requested(claim)?.value();
        Ok(pb::CreateVolumeRequest {
            name: volume_name(claim),
            capacity_range: Some(pb::CapacityRange { required_bytes, limit_bytes: 0 }),
            volume_capabilities: modes.map(|mode| self.capability(&planned, mode)).collect(),
            parameters: parameters.filter(|(key, _)| !key.starts_with(RESERVED)).collect(),
            secrets: HashMap::new(),
            accessibility_requirements: self.has_topology.then_some(places),
        })
    }

    /// The call, without secrets, that attaches a volume to a node.
    pub(super) fn publication(
        &self,
        volume: &PersistentVolume,
        node_id: &str,
    ) -> anyhow::Result<pb::ControllerPublishVolumeRequest> {
        let csi = source(volume)?;
        Ok(pb::ControllerPublishVolumeRequest {
            volume_id: csi.volume_handle.clone(),
            node_id: node_id.to_owned(),
            volume_capability: self.widest(volume),
            readonly: csi.read_only == Some(true) && self.can(Ability::PublishReadonly),
            secrets: HashMap::new(),
            volume_context: csi.volume_attributes.clone().into_iter().flatten().collect(),
        })
    }

    /// The call, without secrets, that enlarges a volume to `bytes`.
    pub(super) fn expansion(
        &self,
        volume: &PersistentVolume,
        bytes: i64,
    ) -> anyhow::Result<pb::ControllerExpandVolumeRequest> {
        Ok(pb::ControllerExpandVolumeRequest {
            volume_id: source(volume)?.volume_handle.clone(),
            capacity_range: Some(pb::CapacityRange { required_bytes: bytes, limit_bytes: 0 }),
            secrets: HashMap::new(),
            volume_capability: self.widest(volume),
        })
    }

    /// What serves all pods that have a volume is for the mode that allows most.
    fn widest(&self, volume: &PersistentVolume) -> Option<pb::VolumeCapability> {
        let modes = volume.spec.iter().flat_map(|spec| spec.access_modes.iter().flatten());
        let mode = modes.max_by_key(|mode| (mode.contains("Write"), mode.ends_with("Many")));
        mode.map(|mode| self.capability(volume, mode))
    }

    fn capability(&self, volume: &PersistentVolume, mode: &str) -> pb::VolumeCapability {
        let spec = volume.spec.clone().unwrap_or_default();
        let mode = match (mode, self.can(Ability::SingleNodeMultiWriter)) {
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

/// The PersistentVolume for what a driver has made.
pub(super) fn volume(
    claim: &PersistentVolumeClaim,
    class: &StorageClass,
    made: &pb::Volume,
) -> anyhow::Result<PersistentVolume> {
    let spec = claim.spec.as_ref().context("no spec")?;
    // Zero says that the driver does not know.
    let capacity = match made.capacity_bytes {
        0 => requested(claim)?.to_string(),
        bytes => amount(bytes)?,
    };
    let mut annotations = json!({PROVISIONED_BY: class.provisioner});
    if let Some(secret) = secret("provisioner", claim, class)? {
        annotations[SECRET_NAME] = json!(secret.name);
        annotations[SECRET_NAMESPACE] = json!(secret.namespace);
    }
    let is_block = spec.volume_mode.as_deref() == Some("Block");
    let csi = CSIPersistentVolumeSource {
        driver: class.provisioner.clone(),
        volume_handle: made.volume_id.clone(),
        volume_attributes: Some(made.volume_context.clone().into_iter().collect()),
        fs_type: parameter(class, "fstype").filter(|_| !is_block),
        controller_publish_secret_ref: secret("controller-publish", claim, class)?,
        controller_expand_secret_ref: secret("controller-expand", claim, class)?,
        node_stage_secret_ref: secret("node-stage", claim, class)?,
        node_publish_secret_ref: secret("node-publish", claim, class)?,
        node_expand_secret_ref: secret("node-expand", claim, class)?,
        read_only: None,
    };
    let terms: Vec<Value> = made.accessible_topology.iter().filter_map(term).collect();
    let affinity = (!terms.is_empty()).then(|| json!({"required": {"nodeSelectorTerms": terms}}));
    Ok(serde_json::from_value(json!({
        "metadata": {"name": volume_name(claim), "annotations": annotations, "finalizers": [PROVISIONED]},
        "spec": {
            "capacity": {"storage": capacity},
            "accessModes": spec.access_modes,
            "volumeMode": spec.volume_mode,
            "claimRef": reference(claim),
            "storageClassName": class.metadata.name,
            "persistentVolumeReclaimPolicy": class.reclaim_policy,
            "mountOptions": class.mount_options,
            "nodeAffinity": affinity,
            "csi": csi,
        },
    }))?)
}

/// So many bytes as the API writes them.
pub(super) fn amount(bytes: i64) -> anyhow::Result<String> {
    let text = if bytes % 1024 == 0 { format!("{}Ki", bytes / 1024) } else { bytes.to_string() };
    Ok(quantity(&text)?.to_string())
}

/// The bytes to which a claim's volume is to be enlarged now, by the states of KEP-1790.
pub(super) fn growth(claim: &PersistentVolumeClaim) -> Option<i64> {
    let status = claim.status.as_ref().filter(|status| status.phase.as_deref() == Some("Bound"))?;
    let bytes = |of: &Option<BTreeMap<String, Amount>>| {
        Some(quantity(&of.as_ref()?.get("storage")?.0).ok()?.value())
    };
    let (wanted, begun) = (requested(claim).ok()?.value(), bytes(&status.allocated_resources));
    let state = status.allocated_resource_statuses.as_ref().and_then(|all| all.get("storage"));
    match state.map(String::as_str) {
        // The driver may have done it, so that no other size can be asked for yet.
        Some("ControllerResizeInProgress") => begun.or(Some(wanted)),
        Some("ControllerResizeInfeasible") => (begun != Some(wanted)).then_some(wanted),
        // The node's turn, which may be long in coming for a volume that no pod has.
        Some(_) => (Some(wanted) > begun && begun.is_some()).then_some(wanted),
        None => (wanted > bytes(&status.capacity)?).then_some(wanted),
    }
}

/// The same at every try, by which the driver knows a repeated call.
pub(super) fn volume_name(claim: &PersistentVolumeClaim) -> String {
    format!("pvc-{}", claim.metadata.uid.as_deref().unwrap_or_default())
}

/// The Secret that a class names for one sort of call, such as `node-stage`.
pub(super) fn secret(
    call: &str,
    claim: &PersistentVolumeClaim,
    class: &StorageClass,
) -> anyhow::Result<Option<SecretReference>> {
    let key = client::Key::of(&claim.metadata);
    let filled = |part: &str| {
        let text = parameter(class, &format!("{call}-secret-{part}"))?;
        let text = text.replace("${pv.name}", &volume_name(claim));
        Some(text.replace("${pvc.namespace}", &key.namespace))
    };
    // The claim's author chooses its name, and must not choose a namespace by it.
    let name = filled("name").map(|name| name.replace("${pvc.name}", &key.name));
    match (name, filled("namespace")) {
        (None, None) => Ok(None),
        (Some(name), Some(namespace)) if !name.contains('$') && !namespace.contains('$') => {
            Ok(Some(SecretReference { name: Some(name), namespace: Some(namespace) }))
        }
        _ => bail!("the class's {call} secret lacks name or namespace, or has an unknown variable"),
    }
}

/// The Secret with which a volume was made.
pub(super) fn deletion_secret(volume: &PersistentVolume) -> Option<SecretReference> {
    let name = annotation(volume, SECRET_NAME).filter(|name| !name.is_empty())?;
    let namespace = annotation(volume, SECRET_NAMESPACE).map(str::to_owned);
    Some(SecretReference { name: Some(name.to_owned()), namespace })
}

pub(super) fn source(volume: &PersistentVolume) -> anyhow::Result<&CSIPersistentVolumeSource> {
    volume.spec.as_ref().and_then(|spec| spec.csi.as_ref()).context("not a CSI volume")
}

pub(super) fn annotation<'a, T: Object>(object: &'a T, key: &str) -> Option<&'a str> {
    object.metadata().annotations.as_ref()?.get(key).map(String::as_str)
}

fn parameter(class: &StorageClass, name: &str) -> Option<String> {
    class.parameters.as_ref()?.get(&format!("{RESERVED}{name}")).cloned()
}

fn requested(claim: &PersistentVolumeClaim) -> anyhow::Result<Quantity> {
    let requests = claim.spec.as_ref().and_then(|spec| spec.resources.as_ref()?.requests.as_ref());
    quantity(&requests.and_then(|requests| requests.get("storage")).context("no size")?.0)
}

fn quantity(text: &str) -> anyhow::Result<Quantity> {
    Quantity::parse(text).map_err(anyhow::Error::msg)
}

fn allows(class: &StorageClass, topology: &pb::Topology) -> bool {
    let terms = class.allowed_topologies.as_deref().unwrap_or_default();
    terms.is_empty()
        || terms.iter().any(|term| {
            let mut wanted = term.match_label_expressions.iter().flatten();
            wanted.all(|of| topology.segments.get(&of.key).is_some_and(|is| of.values.contains(is)))
        })
}

/// The node selector term for a topology.
fn term(topology: &pb::Topology) -> Option<Value> {
    let sorted: BTreeMap<_, _> = topology.segments.iter().collect();
    let all = sorted.iter().map(|(key, is)| json!({"key": key, "operator": "In", "values": [is]}));
    let all: Vec<Value> = all.collect();
    (!all.is_empty()).then(|| json!({"matchExpressions": all}))
}

#[cfg(test)]
mod tests {
    use super::*;

    fn zone(name: &str) -> pb::Topology {
        pb::Topology { segments: HashMap::from([("zone".to_owned(), name.to_owned())]) }
    }

    fn creation(mut spec: Value, mut class: Value) -> anyhow::Result<pb::CreateVolumeRequest> {
        spec["resources"] = json!({"requests": {"storage": "1Ki"}});
        class["provisioner"] = json!("d");
        let claim = json!({"metadata": {"name": "c", "namespace": "n", "uid": "1"}, "spec": spec});
        let abilities = vec![Ability::CreateDeleteVolume];
        let driver = Driver { name: "d".to_owned(), abilities, has_topology: true };
        let claim: PersistentVolumeClaim = serde_json::from_value(claim).unwrap();
        let class: StorageClass = serde_json::from_value(class).unwrap();
        driver.creation(&claim, &class, vec![zone("a"), zone("b"), zone("b")])
    }

    #[test]
    fn a_volume_is_made_where_its_class_allows() {
        let within = |zone: &str| {
            let term = json!({"matchLabelExpressions": [{"key": "zone", "values": [zone]}]});
            creation(json!({}), json!({"allowedTopologies": [term]}))
        };
        assert_eq!(within("b").unwrap().accessibility_requirements.unwrap().requisite, [zone("b")]);
        assert!(within("c").is_err());
    }

    #[test]
    fn what_was_begun_is_finished_and_what_was_refused_is_not_asked_again() {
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
                growth(&serde_json::from_value(claim).unwrap()),
                expected,
                "{wanted} {state:?}"
            );
        }
    }

    #[test]
    fn a_copy_is_not_made_empty() {
        let copy = json!({"dataSource": {"kind": "PersistentVolumeClaim", "name": "other"}});
        assert!(creation(copy, json!({})).is_err());
    }

    #[test]
    fn a_claims_name_chooses_no_namespace() {
        let with = |namespace: &str| {
            let parameters = json!({
                "csi.storage.k8s.io/node-stage-secret-name": "${pvc.name}",
                "csi.storage.k8s.io/node-stage-secret-namespace": namespace,
            });
            creation(json!({}), json!({"parameters": parameters}))
        };
        assert!(with("${pvc.namespace}").unwrap().parameters.is_empty());
        assert!(with("${pvc.name}").is_err());
    }
}
