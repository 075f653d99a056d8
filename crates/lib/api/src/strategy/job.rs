//! The Job strategy: the server generates the selector, and a delete orphans the pods by default.

use apimachinery::meta;
use apimachinery::value::Value;

use crate::resource::{GarbageCollectionPolicy, Strategy};

pub(crate) const STRATEGY: Strategy = Strategy {
    reset_defaulted_labels,
    prepare_for_create,
    garbage_collection: GarbageCollectionPolicy::OrphanDependents,
    orphan_warning: Some(
        "child pods are preserved by default when jobs are deleted; set \
         propagationPolicy=Background to remove them or set propagationPolicy=Orphan to suppress \
         this warning",
    ),
    ..Strategy::DEFAULT
};

/// Removes the labels that defaulting copied from the template of a Job that was submitted without
/// any, so that `prepare_for_create` copies them again together with the generated labels.
///
/// Upstream's defaulting has the same effect, because the Job and its template share one map.
fn reset_defaulted_labels(object: &mut Value) {
    if object["metadata"]["labels"] == object["spec"]["template"]["metadata"]["labels"] {
        object.remove_at(&["metadata", "labels"]);
    }
}

/// Generates a Job's selector and template labels, unless `manualSelector` is set.
fn prepare_for_create(obj: &mut Value) {
    if obj["spec"]["manualSelector"].as_bool() == Some(true) {
        return;
    }

    let uid = meta::uid(obj).to_owned();
    let name = meta::name(obj).to_owned();
    for (key, value) in [
        ("controller-uid", &uid),
        ("batch.kubernetes.io/controller-uid", &uid),
        ("job-name", &name),
        ("batch.kubernetes.io/job-name", &name),
    ] {
        let path = ["spec", "template", "metadata", "labels", key];
        if obj.at(&path).is_none() {
            obj.set_at(&path, value);
        }
    }

    let path = ["spec", "selector", "matchLabels", "batch.kubernetes.io/controller-uid"];
    if obj.at(&path).is_none() {
        obj.set_at(&path, uid);
    }

    if obj["metadata"]["labels"].is_empty() {
        let labels = obj["spec"]["template"]["metadata"]["labels"].clone();
        obj.set_at(&["metadata", "labels"], labels);
    }
}
