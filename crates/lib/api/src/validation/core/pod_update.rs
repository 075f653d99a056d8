//! Validation of pod updates, including the `ephemeralcontainers` and `resize` subresources.
//!
//! Upstream: `ValidatePodUpdate` and `ValidatePodResize` in `pkg/apis/core/validation`.

use std::collections::BTreeSet;

use collect_btree::CollectBTree as _;
use well_known::LEGACY_VARIABLES_SUFFIX;

use super::pod::{MIRROR_POD_ANNOTATION, validate_pod_annotation_update};
use crate::validation::FieldPath;
use apimachinery::error::FieldErrors;
use apimachinery::value::Value;

const UPDATABLE_FIELDS_MESSAGE: &str = "pod updates may not change fields other than `spec.containers[*].image`,\
`spec.initContainers[*].image`,`spec.activeDeadlineSeconds`,`spec.tolerations` (only additions to existing \
tolerations),`spec.terminationGracePeriodSeconds` (allow it to be set to 1 if it was previously negative)";

/// Validates an update of the main pod resource.
pub fn validate_pod_update(new: &Value, old: &Value, errs: &mut FieldErrors) {
    let new_spec = &new["spec"];
    let old_spec = &old["spec"];
    if new_spec == old_spec {
        // An unchanged spec is not revalidated. Most updates change only labels, annotations or
        // finalizers.
        super::pod::validate_pod_annotations(
            format_args!("metadata.annotations"),
            new,
            new_spec,
            errs,
        );

        return validate_pod_annotation_update(new, old, errs);
    }

    super::pod::validate_pod_metadata_and_spec(new, errs);
    validate_pod_annotation_update(new, old, errs);

    for list in ["containers", "initContainers"] {
        if new_spec[list].items().len() != old_spec[list].items().len() {
            let detail = "pod updates may not add or remove containers";
            errs.forbidden(format!("spec.{list}"), detail);
            return;
        }

        for (i, c) in new_spec[list].items().iter().enumerate() {
            let field_path = format!("spec.{list}[{i}].image");
            let image = c["image"].text();
            if image.is_empty() {
                errs.required(field_path, "");
            } else if image.trim() != image {
                errs.invalid(field_path, image, "must not have leading or trailing whitespace");
            }
        }
    }

    if !validate_deadline_update(new_spec, old_spec, errs) {
        return;
    }

    if !only_adds_tolerations(new_spec, old_spec) {
        let detail = "existing toleration can not be modified except its tolerationSeconds";
        errs.forbidden("spec.tolerations", detail);
    }

    // Upstream validates the tolerations a second time.
    super::affinity::validate_tolerations(
        format_args!("spec.tolerations"),
        &new_spec["tolerations"],
        errs,
    );

    let gates = crate::validation::field_values(old_spec["schedulingGates"].items(), "name");
    for (i, gate) in new_spec["schedulingGates"].items().iter().enumerate() {
        let name = gate["name"].text();
        if !gates.contains(name) {
            let detail =
                format!("only deletion is allowed, but found new scheduling gate '{name}'");
            errs.forbidden(format!("spec.schedulingGates[{i}].name"), detail);
        }
    }

    validate_immutable_spec_fields(new_spec, old_spec, errs);
}

/// Reverts the mutable fields of a pod spec and forbids any remaining difference.
fn validate_immutable_spec_fields(new_spec: &Value, old_spec: &Value, errs: &mut FieldErrors) {
    let mut munged = new_spec.clone();
    for list in ["containers", "initContainers"] {
        let old_containers = old_spec[list].items();
        if let Some(items) = munged.get_mut(list) {
            for (c, old) in items.items_mut().iter_mut().zip(old_containers) {
                c.set("image", old["image"].clone());
                if conceals_legacy_variables(&c["env"], &old["env"]) {
                    c.set("env", old["env"].clone());
                }
            }
        }
    }

    let mut mutable_keys = vec!["activeDeadlineSeconds", "tolerations", "schedulingGates"];
    if old_spec["terminationGracePeriodSeconds"].as_int().is_some_and(|s| s < 0)
        && new_spec["terminationGracePeriodSeconds"].as_int() == Some(1)
    {
        mutable_keys.push("terminationGracePeriodSeconds");
    }

    if !old_spec["schedulingGates"].is_empty() {
        validate_gated_pod_scheduling_update(new_spec, old_spec, errs);
        mutable_keys.push("nodeSelector");
        restore_field(&mut munged, old_spec, &["affinity", "nodeAffinity"]);

        if munged["affinity"].is_empty() && !old_spec.has("affinity") {
            munged.remove("affinity");
        }
    }

    mutable_keys.iter().for_each(|key| restore_field(&mut munged, old_spec, &[key]));
    if munged != *old_spec {
        errs.forbidden(
            "spec",
            format!("{UPDATABLE_FIELDS_MESSAGE}{}", crate::validation::diff(old_spec, &munged)),
        );
    }
}

/// Returns whether values have only moved to a Secret with [`LEGACY_VARIABLES_SUFFIX`]. Upstream lacks this.
fn conceals_legacy_variables(new: &Value, old: &Value) -> bool {
    let has_moved = |new: &Value, old: &Value| {
        let secret = new["valueFrom"]["secretKeyRef"]["name"].text();
        new["name"] == old["name"] && old.has("value") && secret.ends_with(LEGACY_VARIABLES_SUFFIX)
    };

    let mut pairs = new.items().iter().zip(old.items());
    new != old
        && new.items().len() == old.items().len()
        && pairs.all(|(new, old)| new == old || has_moved(new, old))
}

/// Restores one field from the old spec.
fn restore_field(spec: &mut Value, old: &Value, path: &[&str]) {
    match old.at(path) {
        Some(v) => spec.set_at(path, v.clone()),
        None => {
            spec.remove_at(path);
        }
    }
}

/// Validates that the node selector and affinity of a pod with scheduling gates only become
/// stricter (KEP-3838).
fn validate_gated_pod_scheduling_update(
    new_spec: &Value,
    old_spec: &Value,
    errs: &mut FieldErrors,
) {
    let field_path = "spec.nodeSelector";
    for (key, v) in old_spec["nodeSelector"].members() {
        if new_spec["nodeSelector"].get(key) != Some(v) {
            let detail =
                "only additions to spec.nodeSelector are allowed (no mutations or deletions)";
            let shown = new_spec["nodeSelector"].clone();
            errs.invalid(field_path, if shown.is_null() { Value::object() } else { shown }, detail);
            break;
        }
    }

    let field_path = "spec.affinity.nodeAffinity";
    let required = "requiredDuringSchedulingIgnoredDuringExecution";
    let terms =
        |spec: &Value| spec["affinity"]["nodeAffinity"][required]["nodeSelectorTerms"].clone();
    let new = terms(new_spec);
    let old = terms(old_spec);

    if old.is_empty() {
        return;
    }

    if new.items().len() != old.items().len() {
        let detail = "no additions/deletions to non-empty NodeSelectorTerms list are allowed";
        let field = format_args!("{field_path}.{required}.nodeSelectorTerms");
        errs.invalid(field, crate::go_format::to_go_field_names(&new), detail);
        return;
    }

    for (i, (new, old)) in new.items().iter().zip(old.items()).enumerate() {
        let loosened = ["matchExpressions", "matchFields"].iter().any(|list| {
            !old[*list]
                .items()
                .iter()
                .enumerate()
                .all(|(j, e)| new[*list].items().get(j) == Some(e))
        });

        if loosened || (old.is_empty() && !new.is_empty()) {
            let detail = "only additions are allowed (no mutations or deletions)";
            let field = format_args!("{field_path}.{required}.nodeSelectorTerms[{i}]");
            errs.invalid(field, crate::go_format::to_go_field_names(new), detail);
        }
    }
}

/// Validates a change to `activeDeadlineSeconds`. Returns `false` if validation should stop.
fn validate_deadline_update(new_spec: &Value, old_spec: &Value, errs: &mut FieldErrors) -> bool {
    let new = new_spec["activeDeadlineSeconds"].as_int();
    let old = old_spec["activeDeadlineSeconds"].as_int();
    let path = "spec.activeDeadlineSeconds";

    match (new, old) {
        (Some(new_spec), _) if new_spec < 0 || new_spec > i64::from(i32::MAX) => {
            errs.invalid(path, new_spec, format!("must be between 0 and {}, inclusive", i32::MAX));
            false
        }
        (Some(new_spec), Some(old_spec)) if new_spec > old_spec => {
            errs.invalid(path, new_spec, "must be less than or equal to previous value");
            false
        }
        (None, Some(_)) => {
            let detail = "must not update from a positive integer to nil value";
            errs.invalid(path, Value::Null, detail);
            true
        }
        _ => true,
    }
}

/// Returns whether all old tolerations are kept, ignoring `tolerationSeconds`.
fn only_adds_tolerations(new_spec: &Value, old_spec: &Value) -> bool {
    let without_seconds = |t: &Value| {
        let mut t = t.clone();
        t.remove("tolerationSeconds");
        t.to_string()
    };

    let current: BTreeSet<String> =
        new_spec["tolerations"].items().iter().map(without_seconds).collect_set();
    old_spec["tolerations"].items().iter().map(without_seconds).all(|t| current.contains(&t))
}

/// Validates an update through the `ephemeralcontainers` subresource.
pub fn validate_ephemeral_containers_update(new: &Value, old: &Value, errs: &mut FieldErrors) {
    if apimachinery::meta::annotation(old, MIRROR_POD_ANNOTATION).is_some() {
        return errs.forbidden("[]", "static pods do not support ephemeral containers");
    }

    super::pod::validate_pod_metadata_and_spec(new, errs);
    validate_pod_annotation_update(new, old, errs);

    let path = "spec.ephemeralContainers";
    let current = crate::validation::index_by_name(&new["spec"]["ephemeralContainers"]);
    for old in old["spec"]["ephemeralContainers"].items() {
        let name = old["name"].text();
        match current.get(name).copied() {
            None => {
                let detail = format!("existing ephemeral containers {name:?} may not be removed\n");
                errs.forbidden(path, detail);
            }
            Some(new) if new != old => {
                let hunk = crate::validation::diff(old, new);
                let detail =
                    format!("existing ephemeral containers {name:?} may not be changed{hunk}");
                errs.forbidden(path, detail);
            }
            Some(_) => {}
        }
    }
}

/// Validates an in-place resize through the `resize` subresource (KEP-1287).
pub fn validate_pod_resize(new: &Value, old: &Value, errs: &mut FieldErrors) {
    let new_spec = &new["spec"];
    let old_spec = &old["spec"];
    if apimachinery::meta::annotation(old, MIRROR_POD_ANNOTATION).is_some() {
        return errs.forbidden("[]", "static pods cannot be resized");
    }
    if old_spec["os"]["name"].text() == "windows" {
        return errs.forbidden("[]", "windows pods cannot be resized");
    }

    super::pod::validate_pod_metadata_and_spec(new, errs);
    if component_helpers::qos::qos_class(new_spec) != component_helpers::qos::qos_class(old_spec) {
        let class = new["status"]["qosClass"].text();
        errs.invalid("spec", class, "Pod QOS Class may not change as a result of resizing");
    }

    let mut statuses = old["status"]["containerStatuses"].items().iter();
    if statuses.find(|c| c["state"].has("running")).is_some_and(|c| !c.has("resources")) {
        errs.forbidden("spec", "Pod running on node without support for resize");
    }

    validate_pod_level_resize(new_spec, old_spec, errs);
    if !validate_same_containers(new_spec, old_spec, errs) {
        return;
    }

    for (list, message) in [
        (
            "initContainers",
            "only cpu and memory resources for init or sidecar containers are mutable",
        ),
        ("containers", "only cpu and memory resources are mutable"),
    ] {
        for (i, (c, old)) in new_spec[list].items().iter().zip(old_spec[list].items()).enumerate() {
            let field_path = format_args!("spec.{list}[{i}]");
            forbid_removed_resources(
                format_args!("{field_path}.resources"),
                "resource",
                &c["resources"],
                &old["resources"],
                errs,
            );

            if with_old_cpu_and_memory(c, old) != *old {
                let spec_path = format_args!("spec");
                errs.forbidden(if list == "containers" { spec_path } else { field_path }, message);
            }

            let mut policies = c["resizePolicy"].items().iter();
            let non_sidecar_init =
                list == "initContainers" && c["restartPolicy"].text() != "Always";

            if non_sidecar_init
                && c != old
                && policies.any(|p| p["restartPolicy"].text() == "RestartContainer")
            {
                let detail = "non-sidecar init containers with a resize policy of \
                    RestartContainer cannot be resized";
                errs.forbidden(field_path, detail);
            }
        }
    }
}

fn validate_pod_level_resize(new_spec: &Value, old_spec: &Value, errs: &mut FieldErrors) {
    let new = &new_spec["resources"];
    let old = &old_spec["resources"];
    if new.is_null() && !old.is_empty() {
        return errs.forbidden("spec.resources", "pod-level resources cannot be removed");
    }

    forbid_removed_resources(format_args!("spec.resources"), "pod-level resource", new, old, errs);
    let reverted = &with_old_cpu_and_memory(new_spec, old_spec)["resources"];
    if reverted != old && !(reverted.is_empty() && old.is_empty()) {
        errs.forbidden("spec", "only cpu and memory resources are mutable at pod-level");
    }
}

/// Validates that a resize keeps the containers and their order, and returns whether it does.
fn validate_same_containers(new_spec: &Value, old_spec: &Value, errs: &mut FieldErrors) -> bool {
    let errors_before = errs.len();
    for list in ["containers", "initContainers"] {
        let new = new_spec[list].items();
        let old = old_spec[list].items();
        if new.len() != old.len() {
            let detail = format!("{list} may not be added or removed on resize");
            errs.forbidden(format_args!("spec.{list}"), detail);
            continue;
        }

        for i in (0..new.len()).filter(|i| new[*i]["name"] != old[*i]["name"]) {
            let detail = format!("{list} may not be renamed or reordered on resize");
            errs.forbidden(format_args!("spec.{list}[{i}].name"), detail);
        }
    }

    errs.len() == errors_before
}

/// Returns the container or pod spec with its CPU and memory reverted to those of `old`.
fn with_old_cpu_and_memory(c: &Value, old: &Value) -> Value {
    let mut c = c.clone();
    for list in ["requests", "limits"] {
        for key in ["cpu", "memory"] {
            restore_field(&mut c, old, &["resources", list, key]);
        }
        if c["resources"][list].is_empty() && !old["resources"].has(list) {
            c.remove_at(&["resources", list]);
        }
    }

    c
}

/// Forbids removing a request or limit.
fn forbid_removed_resources(
    field_path: FieldPath<'_>,
    noun: &str,
    new: &Value,
    old: &Value,
    errs: &mut FieldErrors,
) {
    for list in ["requests", "limits"] {
        if old[list].members().any(|(key, _)| !new[list].has(key)) {
            errs.forbidden(
                format!("{field_path}.{list}"),
                format!("{noun} {list} cannot be removed"),
            );
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn variable_can_move_only_to_the_secret_of_an_upgrade() {
        let old = apimachinery::json!([{"name": "A", "value": "a"}]);
        for (name, secret, expected) in [
            ("A", "db.legacy-variables", true),
            ("B", "db.legacy-variables", false),
            ("A", "db", false),
        ] {
            let new = apimachinery::json!([{"name": name, "valueFrom": {"secretKeyRef": {"name": secret}}}]);
            assert_eq!(conceals_legacy_variables(&new, &old), expected, "{name} {secret}");
        }
    }

    #[test]
    fn resize_keeps_qos_and_changes_only_cpu_and_memory() {
        let pod = |resources: Value| {
            let mut pod = apimachinery::json!({"metadata": {"name": "p"}, "status": {"qosClass": "Burstable"},
                "spec": {"containers": [{"name": "c", "image": "i"}]}});
            if let Some(list) = pod.at_mut(&["spec", "containers"]) {
                list.items_mut()[0].set("resources", resources);
            }

            component_helpers::pod_defaults::default_pod(&mut pod);
            pod
        };

        let old = pod(apimachinery::json!({"requests": {"cpu": "1"}}));
        let cases = [
            (apimachinery::json!({"requests": {"cpu": "2"}}), 0),
            (
                apimachinery::json!({"requests": {"cpu": "1", "memory": "1"}, "limits": {"cpu": "1", "memory": "1"}}),
                1,
            ),
            (apimachinery::json!({"requests": {"cpu": "1", "ephemeral-storage": "1"}}), 1),
        ];

        for (resources, expected) in cases {
            let mut errs = FieldErrors::new();
            validate_pod_resize(&pod(resources.clone()), &old, &mut errs);
            assert_eq!(errs.len(), expected, "{resources}");
        }
    }
}
