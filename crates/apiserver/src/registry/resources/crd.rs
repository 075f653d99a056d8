//! The CustomResourceDefinition strategy: a CRD is not removed until its custom resources are gone.

use api::apiextensions::naming;
use apimachinery::value::Value;

/// Marks a CRD as terminating and adds the cleanup finalizer, which `controllers::crd` removes
/// later. No grace period applies, and the generation is not incremented.
pub(crate) fn before_delete(object: &mut Value, now: jiff::Timestamp) {
    if apimachinery::meta::deletion_timestamp(object).is_some() {
        return;
    }

    let mut finalizers: Vec<Value> =
        apimachinery::meta::finalizers(object).map(Value::from).collect();
    if !finalizers.iter().any(|f| f.text() == naming::CLEANUP_FINALIZER) {
        finalizers.push(Value::from(naming::CLEANUP_FINALIZER));
        apimachinery::meta::set_field(object, "finalizers", finalizers);
    }

    apimachinery::meta::set_field(object, "deletionTimestamp", apimachinery::time::format(now));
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
        before_delete(&mut crd, jiff::Timestamp::UNIX_EPOCH);
        assert_eq!(apimachinery::meta::generation(&crd), 1);
        assert_eq!(apimachinery::meta::deletion_timestamp(&crd), Some("1970-01-01T00:00:00Z"));
        assert!(apimachinery::meta::finalizers(&crd).eq([naming::CLEANUP_FINALIZER]));
        assert!(naming::is_condition_true(&crd, "Terminating"));

        let before = crd.clone();
        before_delete(&mut crd, jiff::Timestamp::UNIX_EPOCH + jiff::SignedDuration::from_secs(5));
        assert_eq!(crd, before, "a second delete must change nothing");
    }
}
