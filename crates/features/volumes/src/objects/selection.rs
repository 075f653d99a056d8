//! Chooses the objects of a backup that a restore creates, and fits them to their namespace.

use apimachinery::history::UNDELETED_FROM_ANNOTATION;
use kinds::restore::NamespaceRestoreSpec;
use oci::registry::{HOST, STORE_ANNOTATION};
use serde_json::Value;

use super::outcome::Outcome;
use super::{TRANSIENT_KINDS, isolation, items_mut, remove_keys, text};
use crate::error::{Error, Result};

/// Returns what the restore `spec` creates of the `stored` objects, in the namespace `to`.
/// `has_backup` says whether the claim of a name should get data.
///
/// # Errors
/// If `spec` names a host or a workload that the backup lacks.
pub fn prepare(
    stored: Vec<Value>,
    spec: &NamespaceRestoreSpec,
    to: &str,
    has_backup: &dyn Fn(&str) -> bool,
    outcome: &mut Outcome,
) -> Result<Vec<Value>> {
    let mut objects = Vec::from_iter(stored.into_iter().filter(is_original));
    for object in &mut objects {
        if object["kind"] == "Service" && object["spec"]["clusterIP"] != "None" {
            remove_keys(&mut object["spec"], &["clusterIP", "clusterIPs"]);
        }
        if spec.namespace != to {
            relocate(object, &spec.namespace, to);
        }
    }

    if spec.is_isolated() {
        return isolation::isolate(objects, spec, to, has_backup, outcome);
    }
    if spec.hosts.is_empty() && spec.start.is_empty() { Ok(objects) } else { Err(Error::NoCopy) }
}

/// Returns `false` for an object that a controller recreates, or that was on its way out.
pub(super) fn is_original(object: &Value) -> bool {
    let kind = text(&object["kind"]);
    let metadata = &object["metadata"];
    let mut owners = metadata["ownerReferences"].as_array().into_iter().flatten();
    let owner = owners.find(|owner| owner["controller"] == true);

    // An operator would replace its claims and its passwords with new ones.
    let holds_state = matches!(kind, "PersistentVolumeClaim" | "Secret" | "ConfigMap");
    let is_generated = owner.is_some_and(|owner| !holds_state || owner["kind"] == "Pod")
        || TRANSIENT_KINDS.contains(&kind)
        || metadata["labels"]["endpoints.kubernetes.io/managed-by"].is_string()
        || metadata["name"] == "kube-root-ca.crt";

    // A missing token was revoked, or has expired.
    let is_token = matches!(
        text(&object["type"]),
        "kubernetes.io/service-account-token" | "bootstrap.kubernetes.io/token"
    );
    let is_deleted = kind != "Namespace" && metadata["deletionTimestamp"].is_string();
    !is_generated && !is_token && !is_deleted
}

/// Moves an object to another namespace, whose original may still exist.
fn relocate(object: &mut Value, from: &str, to: &str) {
    let field = if object["kind"] == "Namespace" { "name" } else { "namespace" };
    object["metadata"][field] = to.into();

    match text(&object["kind"]) {
        "Namespace" => {
            let metadata = &mut object["metadata"];
            remove_keys(metadata, &["uid"]);
            remove_keys(
                &mut metadata["annotations"],
                &[STORE_ANNOTATION, UNDELETED_FROM_ANNOTATION],
            );
        }
        "RoleBinding" => {
            for subject in
                items_mut(object, "/subjects").filter(|subject| subject["namespace"] == from)
            {
                subject["namespace"] = to.into();
            }
        }
        "Service" => {
            remove_keys(&mut object["spec"], &["healthCheckNodePort"]);
            items_mut(object, "/spec/ports").for_each(|port| remove_keys(port, &["nodePort"]));
        }
        _ => rename_images(object, &format!("{HOST}/{from}/"), &format!("{HOST}/{to}/")),
    }
}

fn rename_images(value: &mut Value, old_prefix: &str, new_prefix: &str) {
    match value {
        Value::String(name) if name.starts_with(old_prefix) => {
            name.replace_range(..old_prefix.len(), new_prefix)
        }
        Value::Array(items) => {
            items.iter_mut().for_each(|item| rename_images(item, old_prefix, new_prefix))
        }
        Value::Object(fields) => {
            fields.values_mut().for_each(|field| rename_images(field, old_prefix, new_prefix))
        }
        _ => {}
    }
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;

    #[test]
    fn only_objects_that_nothing_recreates_are_restored() {
        let owned = |owner: &str| json!({"name": "a", "ownerReferences": [{"kind": owner, "controller": true}]});
        for (object, is_restored) in [
            (json!({"kind": "Deployment", "metadata": {"name": "a"}}), true),
            (json!({"kind": "ReplicaSet", "metadata": owned("Deployment")}), false),
            (json!({"kind": "VolumeMove", "metadata": {"name": "a"}}), false),
            (json!({"kind": "Secret", "metadata": owned("Cluster")}), true),
            (json!({"kind": "Secret", "type": "bootstrap.kubernetes.io/token"}), false),
            (json!({"kind": "PersistentVolumeClaim", "metadata": owned("StatefulSet")}), true),
            (json!({"kind": "PersistentVolumeClaim", "metadata": owned("Pod")}), false),
        ] {
            assert_eq!(is_original(&object), is_restored, "{object}");
        }
    }

    #[test]
    fn copy_under_another_name_uses_its_own_images_service_accounts_and_addresses() {
        let stored = vec![
            json!({"kind": "Pod", "spec": {"containers": [{"image": "ironclad.internal/shop/web:1"}]}}),
            json!({"kind": "RoleBinding", "subjects": [{"namespace": "shop"}]}),
            json!({"kind": "Service", "spec": {"clusterIP": "shop", "ports": [{"nodePort": "shop"}]}}),
            json!({"kind": "Service", "spec": {"clusterIP": "None"}}),
        ];
        let spec = NamespaceRestoreSpec { namespace: "shop".to_owned(), ..Default::default() };

        let copy = prepare(stored, &spec, "copy", &|_| true, &mut Outcome::default()).unwrap();
        let copy = json!(copy).to_string();
        assert!(
            !copy.contains("shop") && copy.contains("internal/copy/web") && copy.contains("None"),
            "{copy}"
        );
    }
}
