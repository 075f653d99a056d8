//! The Pod strategy: the initial status, graceful deletion, and the fields that each subresource
//! may change.

use std::collections::{BTreeMap, VecDeque};

use apimachinery::value::Value;
use apimachinery::{Subresource, meta};
use component_helpers::pod_defaults::default_pod_level_resources;

use crate::resource::{Resource, StatusMetadata, Strategy, SubresourceStrategy};
use crate::validation::core::pod_update::{
    validate_ephemeral_containers_update, validate_pod_resize,
};

pub(crate) const STRATEGY: Strategy = Strategy {
    prepare_for_create,
    prepare_for_update: preserve_pod_level_resources,
    convert_deprecated_input: crate::apparmor::copy_annotations_to_fields,
    prepare_for_status_update: preserve_omitted_status,
    status_metadata: StatusMetadata::Restore(&[
        "ownerReferences",
        "deletionTimestamp",
        "deletionGracePeriodSeconds",
    ]),
    subresources: &[
        // The registry's binding code changes only the fields that it should.
        SubresourceStrategy {
            subresource: Subresource::Binding,
            prepare: |_, _, _| {},
            validate: |_, _, _| {},
        },
        SubresourceStrategy {
            subresource: Subresource::EphemeralContainers,
            prepare: prepare_ephemeral,
            validate: validate_ephemeral_containers_update,
        },
        SubresourceStrategy {
            subresource: Subresource::Resize,
            prepare: prepare_resize,
            validate: validate_pod_resize,
        },
    ],
    status_reset_fields: &[
        &["f:metadata", "f:deletionTimestamp"],
        &["f:metadata", "f:ownerReferences"],
    ],
    grace_period_seconds,
    ..Strategy::RETURN_DELETED
};

const DEFAULT_GRACE_PERIOD_SECONDS: i64 = 30;

/// Sets a new pod's phase to Pending, its QoS class, and the SchedulingGated condition if it
/// has gates.
fn prepare_for_create(obj: &mut Value) {
    if ["affinity", "topologySpreadConstraints"].iter().any(|key| obj["spec"].has(key)) {
        merge_match_label_keys(obj);
    }

    obj.get_mut("spec").into_iter().for_each(default_pod_level_resources);
    let class = component_helpers::qos::qos_class(&obj["spec"]);
    obj.set("status", apimachinery::json!({"phase": "Pending", "qosClass": class}));

    if !obj["spec"]["schedulingGates"].is_empty() {
        obj.set_at(
            &["status", "conditions"],
            apimachinery::json!([{"type": "PodScheduled", "status": "False", "reason": "SchedulingGated",
                "message": "Scheduling is blocked due to non-empty scheduling gates",
                "lastTransitionTime": (obj["metadata"]["creationTimestamp"].clone())}]),
        );
    }
}

/// Merges `matchLabelKeys` and `mismatchLabelKeys` into the pod's selectors, using its own
/// label values (KEP-3243, KEP-3633).
fn merge_match_label_keys(obj: &mut Value) {
    const MAX_LABEL_VALUE_BYTES: usize = 63;

    let labels = obj["metadata"]["labels"].clone();

    // Validation rejects a longer value later. Until then it must not be copied for every key.
    let label =
        |key: &str| labels.get(key).filter(|value| value.text().len() <= MAX_LABEL_VALUE_BYTES);
    let merge = |term: &mut Value| {
        for (keys, operator) in [("matchLabelKeys", "In"), ("mismatchLabelKeys", "NotIn")] {
            let pairs = term[keys].items().iter().map(Value::text);
            let pairs = pairs.filter_map(|key| Some((key.to_owned(), label(key)?.clone())));
            let extra = pairs.map(|(key, value)| {
                apimachinery::json!({"key": key, "operator": operator, "values": [value]})
            });
            let extra: Vec<Value> = extra.collect();

            if extra.is_empty() || term["labelSelector"].is_null() {
                continue;
            }

            let expressions = term["labelSelector"]["matchExpressions"].items().iter().cloned();
            let expressions: Vec<Value> = expressions.chain(extra).collect();
            term.set_at(&["labelSelector", "matchExpressions"], expressions);
        }
    };
    let for_each_item = |obj: &mut Value, path: &[&str], change: &dyn Fn(&mut Value)| {
        obj.at_mut(path).into_iter().flat_map(Value::items_mut).for_each(change);
    };
    for_each_item(obj, &["spec", "topologySpreadConstraints"], &merge);
    for kind in ["podAffinity", "podAntiAffinity"] {
        let path = |term_list| ["spec", "affinity", kind, term_list];
        for_each_item(obj, &path("requiredDuringSchedulingIgnoredDuringExecution"), &merge);
        for_each_item(obj, &path("preferredDuringSchedulingIgnoredDuringExecution"), &|term| {
            term.get_mut("podAffinityTerm").into_iter().for_each(&merge);
        });
    }
}

/// Keeps a pod's own resources if an update omits them, as older clients do.
fn preserve_pod_level_resources(pod: &mut Value, old: &Value) {
    // An untouched spec stays raw JSON.
    if pod["spec"] != old["spec"] && !pod["spec"].has("resources") && old["spec"].has("resources") {
        pod.set_at(&["spec", "resources"], old["spec"]["resources"].clone());
    }
}

/// Keeps a pod's QoS class, claims and observed generations if an update omits them, as older clients do.
fn preserve_omitted_status(pod: &mut Value, old: &Value) {
    let old_status = &old["status"];
    for field in
        ["qosClass", "observedGeneration", "resourceClaimStatuses", "extendedResourceClaimStatus"]
    {
        let written = &pod["status"][field];
        if written.as_array().is_some_and(|items| items.is_empty()) {
            pod.remove_at(&["status", field]);
        } else if written.is_empty() && old_status.has(field) {
            pod.set_at(&["status", field], old_status[field].clone());
        }
    }

    // Conditions of the same type are paired in order.
    let mut old_generations: BTreeMap<&str, VecDeque<Option<i64>>> = BTreeMap::new();
    for condition in old_status["conditions"].items() {
        let generations = old_generations.entry(condition["type"].text()).or_default();
        generations.push_back(condition["observedGeneration"].as_int());
    }

    for condition in pod.at_mut(&["status", "conditions"]).into_iter().flat_map(Value::items_mut) {
        let generations = old_generations.get_mut(condition["type"].text());
        if let Some(generation) = generations.and_then(VecDeque::pop_front).flatten() {
            condition.default_to("observedGeneration", generation);
        }
    }
}

/// Restricts the `ephemeralcontainers` subresource to `spec.ephemeralContainers`.
fn prepare_ephemeral(object: &mut Value, old: &Value, _: &Resource) {
    keep_only(object, old, &[&["spec", "ephemeralContainers"]]);
}

/// Restricts the `resize` subresource to resources and resize policies.
fn prepare_resize(object: &mut Value, old: &Value, _: &Resource) {
    let written = object["spec"].clone();
    let mut spec = old["spec"].clone();
    for list in ["containers", "initContainers"] {
        // Keep a changed set of containers, so that validation rejects it.
        let [new_names, old_names] = [&written, &old["spec"]]
            .map(|spec| spec[list].items().iter().map(|container| &container["name"]));
        if !new_names.eq(old_names) {
            spec.set(list, written[list].clone());
            continue;
        }

        let containers = spec.get_mut(list).map(Value::items_mut).unwrap_or_default();
        for (container, submitted) in containers.iter_mut().zip(written[list].items()) {
            for field in ["resources", "resizePolicy"] {
                match submitted.get(field) {
                    Some(value) => container.set(field, value.clone()),
                    None => {
                        container.remove(field);
                    }
                }
            }
        }
    }

    if let Some(resources) = written.get("resources") {
        spec.set("resources", resources.clone());
    }
    default_pod_level_resources(&mut spec);

    object.set("spec", spec);
    keep_only(object, old, &[&["spec"]]);
}

/// Resets everything except `paths`, `resourceVersion` and `managedFields` to `old`. Increments the
/// generation if the spec changed.
fn keep_only(object: &mut Value, old: &Value, paths: &[&[&str]]) {
    let kept = [["metadata", "resourceVersion"], ["metadata", "managedFields"]];
    let written: Vec<(&[&str], Option<Value>)> = paths
        .iter()
        .copied()
        .chain(kept.iter().map(|path| path.as_slice()))
        .map(|path| (path, object.at(path).cloned()))
        .collect();
    *object = old.clone();

    for (path, value) in written {
        match value {
            Some(value) => object.set_at(path, value),
            None => {
                object.remove_at(path);
            }
        }
    }

    if object["spec"] != old["spec"] {
        meta::set_field(object, "generation", meta::generation(old) + 1);
    }
}

/// Returns the grace period in seconds. Unscheduled and terminal pods are deleted immediately.
fn grace_period_seconds(pod: &Value, requested: Option<i64>) -> Option<i64> {
    let period = requested
        .or_else(|| pod.int_at(&["spec", "terminationGracePeriodSeconds"]))
        .unwrap_or(DEFAULT_GRACE_PERIOD_SECONDS);

    // Upstream treats a negative grace period as one second.
    let period = if period < 0 { 1 } else { period };
    let scheduled = pod.str_at(&["spec", "nodeName"]).is_some_and(|node| !node.is_empty());
    let terminal = matches!(pod.str_at(&["status", "phase"]), Some("Succeeded" | "Failed"));
    Some(if !scheduled || terminal { 0 } else { period })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn match_label_keys_are_merged_into_selectors() {
        let term = apimachinery::json!({"topologyKey": "z", "labelSelector": {"matchLabels": {"a": "b"}},
            "matchLabelKeys": ["v", "absent"], "mismatchLabelKeys": ["w"]});
        let all = apimachinery::json!({"topologyKey": "z", "matchLabelKeys": ["v"]});

        let mut pod = apimachinery::json!({"metadata": {"labels": {"v": "1", "w": "2"}}, "spec": {
            "topologySpreadConstraints": [term.clone(), all.clone()],
            "affinity": {"podAffinity": {
                "preferredDuringSchedulingIgnoredDuringExecution": [{"podAffinityTerm": term}]}}}});
        prepare_for_create(&mut pod);

        let expected = apimachinery::json!([{"key": "v", "operator": "In", "values": ["1"]},
            {"key": "w", "operator": "NotIn", "values": ["2"]}]);
        let spread = pod["spec"]["topologySpreadConstraints"].items();
        assert_eq!(spread[0]["labelSelector"]["matchExpressions"], expected);
        assert_eq!(spread[1], all, "a constraint without a labelSelector is unchanged");

        let affinity = &pod["spec"]["affinity"]["podAffinity"];
        let term = &affinity["preferredDuringSchedulingIgnoredDuringExecution"].items()[0];
        assert_eq!(term["podAffinityTerm"]["labelSelector"]["matchExpressions"], expected);
    }

    #[test]
    fn oversized_label_value_is_not_copied_into_selectors() {
        let term = apimachinery::json!({"labelSelector": {}, "matchLabelKeys": ["v", "v"]});
        let mut pod = apimachinery::json!({"spec": {"topologySpreadConstraints": [term.clone()]}});
        pod.set_at(&["metadata", "labels", "v"], "x".repeat(1000));

        prepare_for_create(&mut pod);

        assert_eq!(pod["spec"]["topologySpreadConstraints"].items()[0], term);
    }
}
