//! Finds what others have changed in a workload, which an apply alone would keep.

use client::Patch;
use compose::{Manifest, labels};
use k8s_openapi::apimachinery::pkg::apis::meta::v1::ManagedFieldsEntry;
use serde_json::{Value, json};

/// The annotation with which `kubectl rollout restart` replaces pods.
pub(crate) const RESTARTED_AT: &str = "kubectl.kubernetes.io/restartedAt";

/// Returns the field managers that have a say in what a live workload runs, besides the releases.
/// Scaling, stopping and restarting it do not count.
pub(crate) fn other_managers(live: &Manifest) -> Vec<String> {
    if !live.is_workload() {
        return Vec::new();
    }

    let harmless = json!({
        "f:replicas": {},
        "f:suspend": {},
        "f:template": {"f:metadata": {"f:annotations": {format!("f:{RESTARTED_AT}"): {}}}},
    });
    let mut managers = Vec::new();
    for entry in live.metadata().managed_fields.iter().flatten() {
        let manager = entry.manager.clone().unwrap_or_default();
        let is_release = manager == labels::MANAGER && entry.operation.as_deref() == Some("Apply");
        let has_other_fields = entry
            .fields_v1
            .as_ref()
            .is_some_and(|fields| !is_subset(&fields.0["f:spec"], &harmless));

        if has_other_fields && !is_release && entry.subresource.is_none() {
            managers.push(manager);
        }
    }
    managers
}

/// Returns the patch that gives a `live` workload the spec that it has once its drift is removed.
pub(crate) fn replace_spec(live: &Manifest, manifest: &Manifest) -> Patch {
    let drifting = other_managers(live);
    let owns_restart = |entry: &ManagedFieldsEntry| {
        let path = format!(
            "/f:spec/f:template/f:metadata/f:annotations/f:{}",
            RESTARTED_AT.replace('/', "~1")
        );
        entry.fields_v1.as_ref().is_some_and(|fields| fields.0.pointer(&path).is_some())
    };
    let mut owners =
        live.metadata().managed_fields.iter().flatten().filter(|entry| owns_restart(entry));
    let keeps_restart =
        owners.any(|entry| entry.manager.as_ref().is_some_and(|name| !drifting.contains(name)));

    let mut desired = manifest.clone();
    if keeps_restart
        && let (Some(time), Some(template)) =
            (live.pod_annotation(RESTARTED_AT), desired.template_mut())
    {
        let annotations =
            template.metadata.get_or_insert_default().annotations.get_or_insert_default();
        annotations.insert(RESTARTED_AT.to_owned(), time.to_owned());
    }
    Patch::Json(json!([{"op": "replace", "path": "/spec", "value": desired.to_json()["spec"]}]))
}

/// Compares two sets of fields in the format `FieldsV1`.
fn is_subset(fields: &Value, of: &Value) -> bool {
    let mut children = fields.as_object().into_iter().flatten();
    children.all(|(key, child)| key == "." || of.get(key).is_some_and(|of| is_subset(child, of)))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_a_change_of_what_runs_is_drift() {
        let pod = json!({"f:template": {"f:spec": {"f:hostname": {}}}});
        let annotation = |name: &str| {
            let annotations = json!({".": {}, format!("f:{name}"): {}});
            json!({"f:template": {"f:metadata": {"f:annotations": annotations}}})
        };

        for (manager, operation, spec, is_drift) in [
            ("kubectl-edit", "Update", pod.clone(), true),
            ("argocd", "Apply", pod.clone(), true),
            (labels::MANAGER, "Update", pod.clone(), true),
            ("kubectl-patch", "Update", annotation("sidecar"), true),
            ("kubectl-rollout", "Update", json!({"f:paused": {}}), true),
            (labels::MANAGER, "Apply", pod, false),
            ("kubectl-rollout", "Update", annotation(RESTARTED_AT), false),
            ("kubectl-patch", "Update", json!({"f:replicas": {}}), false),
            ("kubectl-label", "Update", Value::Null, false),
        ] {
            let entry =
                json!({"manager": manager, "operation": operation, "fieldsV1": {"f:spec": spec}});
            let live = json!({"kind": "Deployment", "metadata": {"managedFields": [entry]}});
            let managers = other_managers(&Manifest::from_json(&live).unwrap());
            assert_eq!(managers, Vec::from_iter(is_drift.then_some(manager)), "{entry}");
        }
    }
}
