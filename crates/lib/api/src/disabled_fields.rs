//! Drops the fields of features whose gate is off by default in Kubernetes 1.37.
//!
//! A stored object that already uses such a feature keeps it, so that it can still be updated.
//!
//! Upstream: `DropDisabledPodFields` in `pkg/api/pod`, and each strategy's `dropDisabledFields`.

use crate::resource::{Resource, is_created_from_template};
use apimachinery::value::Value;

/// The paths of the fields that one feature gate controls. `*` stands for every item of a list and
/// every value of a map.
type GatedFields = &'static [&'static [&'static str]];

// These paths start at a PodSpec.
const CONTAINER_STOP_SIGNALS: GatedFields = &[
    &["containers", "*", "lifecycle", "stopSignal"],
    &["initContainers", "*", "lifecycle", "stopSignal"],
    &["ephemeralContainers", "*", "lifecycle", "stopSignal"],
];
const GENERIC_WORKLOAD: GatedFields = &[&["schedulingGroup"]];
const EVICTION_REQUEST_API: GatedFields = &[&["evictionResponders"]];
const EMPTY_DIR_VOLUME_MODE: GatedFields = &[&["volumes", "*", "emptyDir", "mode"]];
const ATOMIC_WRITE_VOLUME_USER_FIELDS: GatedFields = &[
    &["volumes", "*", "*", "defaultUser"],
    &["volumes", "*", "*", "items", "*", "user"],
    &["volumes", "*", "projected", "sources", "*", "*", "user"],
    &["volumes", "*", "projected", "sources", "*", "*", "items", "*", "user"],
];
const VOLUME_BIND_MOUNT_OPTIONS: GatedFields =
    &[&[CONTAINERS, "*", "volumeMounts", "*", "bindMountOptions"]];
const H2C_CONTAINER_PROBE: GatedFields = &[
    &[CONTAINERS, "*", "*", "httpGet", "protocol"],
    &[CONTAINERS, "*", "lifecycle", "*", "httpGet", "protocol"],
];
const GRPC_CONTAINER_PROBE_TLS: GatedFields = &[&[CONTAINERS, "*", "*", "grpc", "mode"]];

/// Among the fields of a PodSpec, only the three lists of containers have what follows it in a path.
const CONTAINERS: &str = "*";

const POD_SPEC_GATES: [GatedFields; 8] = [
    CONTAINER_STOP_SIGNALS,
    GENERIC_WORKLOAD,
    EVICTION_REQUEST_API,
    EMPTY_DIR_VOLUME_MODE,
    ATOMIC_WRITE_VOLUME_USER_FIELDS,
    VOLUME_BIND_MOUNT_OPTIONS,
    H2C_CONTAINER_PROBE,
    GRPC_CONTAINER_PROBE_TLS,
];

// These paths start at the object.
const IMAGE_VOLUME_WITH_DIGEST: GatedFields = &[
    &["status", "containerStatuses", "*", "volumeMounts", "*", "volumeStatus"],
    &["status", "initContainerStatuses", "*", "volumeMounts", "*", "volumeStatus"],
    &["status", "ephemeralContainerStatuses", "*", "volumeMounts", "*", "volumeStatus"],
];
const DRA_NODE_ALLOCATABLE_STATUS: GatedFields =
    &[&["status", "nodeAllocatableResourceClaimStatuses"]];
const DRA_NODE_ALLOCATABLE_RESOURCES: GatedFields =
    &[&["spec", "devices", "*", "nodeAllocatableResources"]];
const DRA_DEVICE_COMPATIBILITY_GROUPS: GatedFields =
    &[&["spec", "devices", "*", "consumesCounters", "*", "compatibilityGroups"]];
const DRA_PARTITIONABLE_DEVICES_TYPE: GatedFields = &[&["spec", "partitionTypeAttribute"]];
const DRA_OPTIONAL_NODE_OPERATIONS: GatedFields = &[
    &["spec", "skipNodeOperations"],
    &["status", "allocation", "devices", "results", "*", "skipNodeOperations"],
];
const DRA_DERIVED_ATTRIBUTES: GatedFields = &[
    &["spec", "devices", "requests", "*", "exactly", "derivedAttributes"],
    &["spec", "devices", "requests", "*", "firstAvailable", "*", "derivedAttributes"],
    &["spec", "spec", "devices", "requests", "*", "exactly", "derivedAttributes"],
    &["spec", "spec", "devices", "requests", "*", "firstAvailable", "*", "derivedAttributes"],
];
const CSI_VOLUME_HEALTH: GatedFields =
    &[&["status", "volumeHealth"], &["status", "healthStatus"], &["status", "storageHealth"]];
const WORKLOAD_WITH_JOB: GatedFields =
    &[&["spec", "scheduling"], &["spec", "jobTemplate", "spec", "scheduling"]];
const RESIZE_SCHEDULER_PREEMPTION: GatedFields = &[&["spec", "podPreemptionPolicy"]];
const DRA_LIST_TYPE_ATTRIBUTES: GatedFields = &[
    &["spec", "devices", "*", "attributes", "*", "bools"],
    &["spec", "devices", "*", "attributes", "*", "ints"],
    &["spec", "devices", "*", "attributes", "*", "strings"],
    &["spec", "devices", "*", "attributes", "*", "versions"],
];
const COORDINATED_LEADER_ELECTION: GatedFields =
    &[&["spec", "strategy"], &["spec", "preferredHolder"]];
const DYNAMIC_KUBELET_CONFIG: GatedFields = &[&["spec", "configSource"], &["status", "config"]];

/// Removes the fields of disabled features from `new`, unless the stored object `old` uses them.
/// Call it after mutating admission and before the create or update strategy.
pub fn drop_disabled_fields(new: &mut Value, old: Option<&Value>, resource: &Resource) {
    if resource.custom {
        return;
    }

    let gates: &[GatedFields] = match resource.kind.as_ref() {
        "Pod" => &[IMAGE_VOLUME_WITH_DIGEST, DRA_NODE_ALLOCATABLE_STATUS, CSI_VOLUME_HEALTH],
        "PersistentVolumeClaim" | "CSINode" => &[CSI_VOLUME_HEALTH],
        "Job" | "CronJob" => &[WORKLOAD_WITH_JOB],
        "ResourceClaim" | "ResourceClaimTemplate" => {
            &[DRA_DERIVED_ATTRIBUTES, DRA_OPTIONAL_NODE_OPERATIONS]
        }
        "ResourceSlice" => &[
            DRA_NODE_ALLOCATABLE_RESOURCES,
            DRA_LIST_TYPE_ATTRIBUTES,
            DRA_DEVICE_COMPATIBILITY_GROUPS,
            DRA_PARTITIONABLE_DEVICES_TYPE,
            DRA_OPTIONAL_NODE_OPERATIONS,
        ],
        "Lease" => &[COORDINATED_LEADER_ELECTION],
        "Node" => &[DYNAMIC_KUBELET_CONFIG, RESIZE_SCHEDULER_PREEMPTION],
        _ => &[],
    };
    for gate in gates {
        drop_unless_in_use(new, old, gate);
    }

    let Some(path) = resource.pod_spec_path() else { return };
    if old.is_none() && is_created_from_template(new) {
        return;
    }

    let Some(spec) = new.at_mut(path) else { return };
    let old_spec = old.and_then(|old| old.at(path));
    for gate in POD_SPEC_GATES {
        drop_unless_in_use(spec, old_spec, gate);
    }
}

fn drop_unless_in_use(new: &mut Value, old: Option<&Value>, gate: GatedFields) {
    let uses_feature = |object: &Value| gate.iter().any(|path| has_field(object, path));
    if uses_feature(new) && !old.is_some_and(uses_feature) {
        for path in gate {
            remove_field(new, path);
        }
    }
}

fn has_field(value: &Value, path: &[&str]) -> bool {
    match path {
        [] => !value.is_null(),
        // Stored JSON that lacks the field's name need not be parsed.
        [.., name] if value.as_raw_json().is_some_and(|text| !text.contains(name)) => false,
        ["*", rest @ ..] => {
            let members = value.members().map(|(_, member)| member);
            value.items().iter().chain(members).any(|child| has_field(child, rest))
        }
        [name, rest @ ..] => value.get(name).is_some_and(|child| has_field(child, rest)),
    }
}

fn remove_field(value: &mut Value, path: &[&str]) {
    match path {
        [] => {}
        [name] => drop(value.remove(name)),
        ["*", rest @ ..] => match value.parsed_mut() {
            Value::Object(map) => map.iter_mut().for_each(|(_, child)| remove_field(child, rest)),
            list => list.items_mut().iter_mut().for_each(|child| remove_field(child, rest)),
        },
        // A lifecycle is removed with its last field.
        ["lifecycle", _] => {
            if value.remove_at(path).is_some() && value["lifecycle"].is_empty() {
                value.remove("lifecycle");
            }
        }
        [name, rest @ ..] => {
            if let Some(child) = value.get_mut(name) {
                remove_field(child, rest);
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::catalog::Catalog;

    #[test]
    fn disabled_fields_are_dropped_and_their_namesakes_are_not() {
        let catalog = Catalog::builtin();
        let mut pod = apimachinery::json!({"spec": {
            "containers": [{"ports": [{"protocol": "TCP"}], "livenessProbe": {"httpGet": {"port": 1, "protocol": "HTTP2"}}}],
            "volumes": [{"rbd": {"user": "ceph"}}, {"secret": {"defaultUser": 1, "items": [{"mode": 1, "user": 1}]}}],
        }});

        drop_disabled_fields(&mut pod, None, catalog.find("", "v1", "pods").unwrap());
        assert_eq!(
            pod,
            apimachinery::json!({"spec": {
                "containers": [{"ports": [{"protocol": "TCP"}], "livenessProbe": {"httpGet": {"port": 1}}}],
                "volumes": [{"rbd": {"user": "ceph"}}, {"secret": {"items": [{"mode": 1}]}}],
            }})
        );
    }

    #[test]
    fn disabled_field_is_kept_only_if_a_stored_object_uses_it() {
        let catalog = Catalog::builtin();
        let pods = catalog.find("", "v1", "pods").unwrap();
        let plain = apimachinery::json!({"spec": {"containers": [{"name": "c"}]}});
        let gated = apimachinery::json!({"spec": {"containers": [{"name": "c", "lifecycle": {"stopSignal": "SIGINT"}}]}});
        let stored = apimachinery::codec::json::parse_stored(&gated.to_bytes()).unwrap();

        for (old, expected) in [(None, &plain), (Some(&plain), &plain), (Some(&stored), &gated)] {
            let mut new = gated.clone();
            drop_disabled_fields(&mut new, old, pods);
            assert_eq!(new, *expected);
        }

        let mut controlled = gated.clone();
        let owners = apimachinery::json!([{"apiVersion": "apps/v1", "controller": true}]);
        controlled.set_at(&["metadata", "ownerReferences"], owners);
        drop_disabled_fields(&mut controlled, None, pods);
        assert_eq!(controlled["spec"], gated["spec"]);
    }
}
