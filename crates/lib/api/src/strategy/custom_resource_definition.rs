//! The CustomResourceDefinition (CRD) strategy: the status lists every storage version, and a CRD
//! is not removed until its custom resources are gone.

use apimachinery::meta;
use apimachinery::time::Timestamp;
use apimachinery::value::Value;

use crate::apiextensions::naming;
use crate::resource::Strategy;

pub(crate) const STRATEGY: Strategy =
    Strategy { prepare_for_create, prepare_for_update, before_delete, ..Strategy::DEFAULT };

/// Initializes a CRD's `status.storedVersions` with its storage version.
fn prepare_for_create(obj: &mut Value) {
    let stored =
        obj["spec"]["versions"].items().iter().find(|x| x["storage"].as_bool() == Some(true));
    let stored: Vec<Value> = stored.map(|x| x["name"].clone()).into_iter().collect();

    if stored.is_empty() {
        return;
    }

    obj.set("status", Value::object());
    obj.set_at(&["status", "storedVersions"], stored);
}

/// Adds the current storage version to `status.storedVersions`, which lists every version ever
/// used for storage.
fn prepare_for_update(new: &mut Value, _: &Value) {
    let versions = new["spec"]["versions"].items().iter();
    let stored = versions.filter(|x| x["storage"].as_bool() == Some(true)).map(|x| &x["name"]);
    let mut stored_versions = new["status"]["storedVersions"].items().to_vec();
    let missing: Vec<Value> =
        stored.take(1).filter(|name| !stored_versions.contains(name)).cloned().collect();

    if !missing.is_empty() {
        stored_versions.extend(missing);
        new.set_at(&["status", "storedVersions"], stored_versions);
    }
}

/// Marks a CRD as terminating and adds the cleanup finalizer, which the CRD controller removes
/// later. No grace period applies, and the generation is not incremented.
fn before_delete(object: &mut Value, now: Timestamp) {
    if meta::deletion_timestamp(object).is_some() {
        return;
    }

    let mut finalizers: Vec<Value> = meta::finalizers(object).map(Value::from).collect();
    if !finalizers.iter().any(|f| f.text() == naming::CLEANUP_FINALIZER) {
        finalizers.push(Value::from(naming::CLEANUP_FINALIZER));
        meta::set_field(object, "finalizers", finalizers);
    }

    meta::set_field(object, "deletionTimestamp", apimachinery::time::format(now));
    let message =
        "CustomResourceDefinition marked for deletion; CustomResource deletion will begin soon";
    let pending =
        naming::ConditionState { is_true: true, reason: "InstanceDeletionPending", message };
    naming::set_terminating(object, pending, now);
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn crd_delete_adds_finalizer_and_keeps_generation() {
        let mut crd = apimachinery::json!({"metadata": {"name": "foos.ex.com", "generation": 1}});
        before_delete(&mut crd, Timestamp::UNIX_EPOCH);
        assert_eq!(meta::generation(&crd), 1);
        assert_eq!(meta::deletion_timestamp(&crd), Some("1970-01-01T00:00:00Z"));
        assert!(meta::finalizers(&crd).eq([naming::CLEANUP_FINALIZER]));
        assert!(naming::is_condition_true(&crd, "Terminating"));

        let before = crd.clone();
        before_delete(&mut crd, Timestamp::UNIX_EPOCH + jiff::SignedDuration::from_secs(5));
        assert_eq!(crd, before, "a second delete must change nothing");
    }
}
