//! Drops the fields of features whose gate is off by default in Kubernetes 1.36.
//!
//! A stored object that already uses such a feature keeps it, so that it can still be updated.
//!
//! Upstream: `DropDisabledPodFields` in `pkg/api/pod`, and each strategy's `dropDisabledFields`.

use crate::catalog::Catalog;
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
const CLUSTER_TRUST_BUNDLE_PROJECTION: GatedFields =
    &[&["volumes", "*", "projected", "sources", "*", "clusterTrustBundle"]];
const POD_CERTIFICATE_REQUEST: GatedFields =
    &[&["volumes", "*", "projected", "sources", "*", "podCertificate"]];
const GENERIC_WORKLOAD: GatedFields = &[&["schedulingGroup"]];

// These paths start at the object.
const IMAGE_VOLUME_WITH_DIGEST: GatedFields = &[
    &["status", "containerStatuses", "*", "volumeMounts", "*", "volumeStatus"],
    &["status", "initContainerStatuses", "*", "volumeMounts", "*", "volumeStatus"],
    &["status", "ephemeralContainerStatuses", "*", "volumeMounts", "*", "volumeStatus"],
];
const DRA_NODE_ALLOCATABLE_STATUS: GatedFields =
    &[&["status", "nodeAllocatableResourceClaimStatuses"]];
const DRA_NODE_ALLOCATABLE_MAPPINGS: GatedFields =
    &[&["spec", "devices", "*", "nodeAllocatableResourceMappings"]];
const DRA_LIST_TYPE_ATTRIBUTES: GatedFields = &[
    &["spec", "devices", "*", "attributes", "*", "bools"],
    &["spec", "devices", "*", "attributes", "*", "ints"],
    &["spec", "devices", "*", "attributes", "*", "strings"],
    &["spec", "devices", "*", "attributes", "*", "versions"],
];
const MAX_UNAVAILABLE_STATEFUL_SET: GatedFields =
    &[&["spec", "updateStrategy", "rollingUpdate", "maxUnavailable"]];
const COORDINATED_LEADER_ELECTION: GatedFields =
    &[&["spec", "strategy"], &["spec", "preferredHolder"]];
const VOLUME_LIMIT_SCALING: GatedFields = &[&["spec", "preventPodSchedulingIfMissing"]];
const DYNAMIC_KUBELET_CONFIG: GatedFields = &[&["spec", "configSource"], &["status", "config"]];

/// Removes the fields of disabled features from `new`, unless the stored object `old` uses them.
/// Call it after mutating admission and before the create or update strategy.
///
/// The `clusterTrustBundle` volume source is enabled while `catalog` serves ClusterTrustBundles.
pub fn drop_disabled_fields(
    new: &mut Value,
    old: Option<&Value>,
    resource: &Resource,
    catalog: &Catalog,
) {
    if resource.custom {
        return;
    }

    let gates: &[GatedFields] = match resource.kind.as_ref() {
        "Pod" => &[IMAGE_VOLUME_WITH_DIGEST, DRA_NODE_ALLOCATABLE_STATUS],
        "StatefulSet" => &[MAX_UNAVAILABLE_STATEFUL_SET],
        "ResourceSlice" => &[DRA_NODE_ALLOCATABLE_MAPPINGS, DRA_LIST_TYPE_ATTRIBUTES],
        "Lease" => &[COORDINATED_LEADER_ELECTION],
        "CSIDriver" => &[VOLUME_LIMIT_SCALING],
        "Node" => &[DYNAMIC_KUBELET_CONFIG],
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
    for gate in [CONTAINER_STOP_SIGNALS, POD_CERTIFICATE_REQUEST, GENERIC_WORKLOAD] {
        drop_unless_in_use(spec, old_spec, gate);
    }

    if catalog.find_any_version("certificates.k8s.io", "clustertrustbundles").is_none() {
        drop_unless_in_use(spec, old_spec, CLUSTER_TRUST_BUNDLE_PROJECTION);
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

    #[test]
    fn disabled_field_is_kept_only_if_a_stored_object_uses_it() {
        let catalog = Catalog::builtin();
        let pods = catalog.find("", "v1", "pods").unwrap();
        let plain = apimachinery::json!({"spec": {"containers": [{"name": "c"}]}});
        let gated = apimachinery::json!({"spec": {"containers": [{"name": "c", "lifecycle": {"stopSignal": "SIGINT"}}]}});
        let stored = apimachinery::codec::json::parse_stored(&gated.to_bytes()).unwrap();

        for (old, expected) in [(None, &plain), (Some(&plain), &plain), (Some(&stored), &gated)] {
            let mut new = gated.clone();
            drop_disabled_fields(&mut new, old, pods, &catalog);
            assert_eq!(new, *expected);
        }

        let mut controlled = gated.clone();
        let owners = apimachinery::json!([{"apiVersion": "apps/v1", "controller": true}]);
        controlled.set_at(&["metadata", "ownerReferences"], owners);
        drop_disabled_fields(&mut controlled, None, pods, &catalog);
        assert_eq!(controlled["spec"], gated["spec"]);
    }
}
