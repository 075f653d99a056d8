//! The Namespace strategy: `spec.finalizers` blocks removal until the namespace controller has
//! deleted the contents.

use api::resource::Resource;
use apimachinery::value::Value;

use crate::registry::Registry;

const NAME_LABEL: &str = "kubernetes.io/metadata.name";

/// Sets the `kubernetes.io/metadata.name` label and, on create, the `kubernetes` finalizer and the
/// `Active` phase.
pub(crate) fn prepare(_: &Registry, object: &mut Value, old: Option<&Value>) {
    let name = apimachinery::meta::name(object).to_owned();
    if !name.is_empty() {
        object.set_at(&["metadata", "labels", NAME_LABEL], name);
    }

    if old.is_none() {
        let listed = object.at(&["spec", "finalizers"]).map(Value::items).unwrap_or_default();
        if !listed.iter().any(|f| f.as_str() == Some("kubernetes")) {
            let mut finalizers = listed.to_vec();
            finalizers.push(Value::from("kubernetes"));
            object.set_at(&["spec", "finalizers"], Value::Array(finalizers));
        }

        object.set_at(&["status", "phase"], "Active");
    }
}

/// Returns whether `spec.finalizers` is non-empty.
pub(crate) fn blocks_deletion(object: &Value) -> bool {
    object.at(&["spec", "finalizers"]).is_some_and(|f| !f.items().is_empty())
}

/// Sets the phase of a namespace that is being deleted to `Terminating`.
pub(crate) fn on_terminating(object: &mut Value) {
    if apimachinery::meta::deletion_timestamp(object).is_some() {
        // A namespace waits for its contents, not for a grace period.
        object.remove_at(&["metadata", "deletionGracePeriodSeconds"]);
        object.set_at(&["status", "phase"], "Terminating");
    }
}

/// Restricts the `finalize` subresource to metadata and `spec.finalizers`.
pub(crate) fn prepare_finalize(object: &mut Value, old: &Value, resource: &Resource) {
    api::strategy::restore_system_metadata(object, old, resource);
    object.set("status", old["status"].clone());
    if object["spec"]["finalizers"].is_empty() {
        object.remove_at(&["spec", "finalizers"]);
    }
}
