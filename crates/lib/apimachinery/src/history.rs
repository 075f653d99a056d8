//! What the history of an object consists of, for the API server that records it and the clients
//! that undo it.

use std::collections::BTreeSet;

use crate::value::Value;

/// The annotation of an undeleted Namespace or PersistentVolumeClaim. It holds the UIDs that the
/// object had before, newest first and separated by commas, and gives it access to their data.
pub const UNDELETED_FROM_ANNOTATION: &str = "ironclad.io/undeleted-from";

/// Returns the UIDs in the value of [`UNDELETED_FROM_ANNOTATION`].
pub fn former_uids(annotation: &str) -> impl Iterator<Item = &str> {
    annotation.split(',').map(str::trim).filter(|uid| !uid.is_empty())
}

/// Annotations that tools and controllers keep for themselves. They are no part of a change.
const BOOKKEEPING_ANNOTATIONS: [&str; 3] = [
    "control-plane.alpha.kubernetes.io/leader",
    "deployment.kubernetes.io/revision",
    "kubectl.kubernetes.io/last-applied-configuration",
];

/// Returns the top-level fields that the history tracks, such as `spec` and `data`.
pub fn content(object: &Value) -> impl Iterator<Item = (&str, &Value)> {
    object.members().filter(|(key, _)| !matches!(*key, "metadata" | "status"))
}

fn annotations(object: &Value) -> impl Iterator<Item = (&str, &Value)> {
    let all = object["metadata"]["annotations"].members();
    all.filter(|(key, _)| !BOOKKEEPING_ANNOTATIONS.contains(key))
}

/// Returns whether two versions differ in their content, labels or annotations.
pub fn has_tracked_change(old: &Value, new: &Value) -> bool {
    old["metadata"]["labels"].members().ne(new["metadata"]["labels"].members())
        || annotations(old).ne(annotations(new))
        || content(old).ne(content(new))
}

/// Returns the part of an object that the history tracks. It always has the maps `metadata.labels`
/// and `metadata.annotations`.
pub fn tracked(object: &Value) -> Value {
    fn to_object<'a>(members: impl Iterator<Item = (&'a str, &'a Value)>) -> Value {
        Value::Object(members.map(|(key, value)| (key, value.clone())).collect())
    }

    let mut tracked = to_object(content(object));
    tracked.set_at(&["metadata", "labels"], to_object(object["metadata"]["labels"].members()));
    tracked.set_at(&["metadata", "annotations"], to_object(annotations(object)));
    tracked
}

/// Returns the names of a list's items if each has a unique one, as containers do.
pub fn item_names(list: &Value) -> Option<Vec<&str>> {
    let names = list.as_array()?.iter().map(|item| item["name"].as_str());
    let names: Vec<&str> = names.collect::<Option<_>>()?;

    let unique: BTreeSet<&str> = names.iter().copied().collect();
    (unique.len() == names.len()).then_some(names)
}

/// Returns whether a resource's objects are copies of their controller's template, if they have a
/// controller. Such objects come and go, and are never undeleted.
pub fn is_replica_resource(group: &str, resource: &str) -> bool {
    matches!(
        (group, resource),
        ("", "pods") | ("apps", "replicasets" | "controllerrevisions") | ("batch", "jobs")
    )
}
