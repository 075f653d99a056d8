//! The Namespace strategy: `spec.finalizers` blocks removal until the namespace controller has
//! deleted the contents.

use apimachinery::time::Timestamp;
use apimachinery::value::Value;
use apimachinery::{Subresource, meta};

use super::{restore_field, restore_system_metadata};
use crate::resource::{Resource, Strategy, SubresourceStrategy};
use crate::validation::core::validate_namespace_finalize;

pub(crate) const STRATEGY: Strategy = Strategy {
    prepare_for_create,
    prepare_for_update,
    subresources: &[SubresourceStrategy {
        subresource: Subresource::Finalize,
        prepare: prepare_finalize,
        validate: validate_namespace_finalize,
    }],
    prepare_for_write: set_name_label,
    blocks_deletion,
    on_terminating,
    ..Strategy::RETURN_DELETED
};

const NAME_LABEL: &str = "kubernetes.io/metadata.name";

/// Activates a new Namespace and adds the `kubernetes` finalizer, which delays deletion until
/// it is empty.
fn prepare_for_create(obj: &mut Value) {
    obj.set("status", apimachinery::json!({"phase": "Active"}));
    let name = meta::name(obj).to_owned();
    obj.set_at(&["metadata", "labels", NAME_LABEL], name);

    let finalizers = obj["spec"]["finalizers"].items();
    if !finalizers.iter().any(|f| f.text() == "kubernetes") {
        let mut finalizers = finalizers.to_vec();
        finalizers.push(Value::from("kubernetes"));
        obj.set_at(&["spec", "finalizers"], finalizers);
    }
}

/// Keeps a Namespace's spec, which changes only through the `finalize` subresource.
fn prepare_for_update(new: &mut Value, old: &Value) {
    restore_field(new, old, "spec");
}

/// Restricts the `finalize` subresource to metadata and `spec.finalizers`.
fn prepare_finalize(object: &mut Value, old: &Value, resource: &Resource) {
    restore_system_metadata(object, old, resource);
    object.set("status", old["status"].clone());
    if object["spec"]["finalizers"].is_empty() {
        object.remove_at(&["spec", "finalizers"]);
    }
}

/// Keeps the label with the Namespace's name, which no write can change.
fn set_name_label(object: &mut Value, _: Option<&Value>, _: Timestamp) {
    let name = meta::name(object).to_owned();
    if !name.is_empty() {
        object.set_at(&["metadata", "labels", NAME_LABEL], name);
    }
}

/// Returns whether `spec.finalizers` is non-empty.
fn blocks_deletion(object: &Value) -> bool {
    object.at(&["spec", "finalizers"]).is_some_and(|f| !f.items().is_empty())
}

/// Sets the phase of a namespace that is being deleted to `Terminating`.
fn on_terminating(object: &mut Value) {
    if meta::deletion_timestamp(object).is_some() {
        // A namespace waits for its contents, not for a grace period.
        object.remove_at(&["metadata", "deletionGracePeriodSeconds"]);
        object.set_at(&["status", "phase"], "Terminating");
    }
}
