//! Definitions of custom resources: held until the objects of their kind are gone.

use api::apiextensions::naming;
use apimachinery::value::Value;

/// A definition that is asked to go begins to wait for its objects; see [`crate::custom`]. What holds it is they, not
/// a time, and what it defines stays as it is: there is no later generation.
pub(crate) fn on_ask(object: &mut Value, now: jiff::Timestamp) {
    if apimachinery::meta::deletion_timestamp(object).is_some() {
        return;
    }
    let mut finalizers: Vec<Value> =
        apimachinery::meta::finalizers(object).map(Value::from).collect();
    if !finalizers.iter().any(|f| f.text() == naming::CLEANUP) {
        finalizers.push(Value::from(naming::CLEANUP));
        apimachinery::meta::set(object, "finalizers", finalizers);
    }
    apimachinery::meta::set(object, "deletionTimestamp", apimachinery::time::format(now));
    let text =
        "CustomResourceDefinition marked for deletion; CustomResource deletion will begin soon";
    naming::terminating(object, true, ("InstanceDeletionPending", text), now);
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_definition_waits_for_its_objects_and_keeps_its_generation() {
        let mut crd = apimachinery::json!({"metadata": {"name": "foos.ex.com", "generation": 1}});
        on_ask(&mut crd, jiff::Timestamp::UNIX_EPOCH);
        assert_eq!(apimachinery::meta::generation(&crd), 1);
        assert_eq!(apimachinery::meta::deletion_timestamp(&crd), Some("1970-01-01T00:00:00Z"));
        assert!(apimachinery::meta::finalizers(&crd).eq([naming::CLEANUP]));
        assert!(naming::is(&crd, "Terminating"));
        let before = crd.clone();
        on_ask(&mut crd, jiff::Timestamp::UNIX_EPOCH + jiff::SignedDuration::from_secs(5));
        assert_eq!(crd, before, "asked once");
    }
}
