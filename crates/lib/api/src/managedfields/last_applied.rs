//! Migration between client-side and server-side `kubectl apply`, using the
//! `last-applied-configuration` annotation.
//!
//! See
//! <https://kubernetes.io/docs/reference/using-api/server-side-apply/#migration-between-client-side-and-server-side-apply>.

use super::fieldpath::FieldSet;
use super::typed::{self, Comparison, MergeKind};
use apimachinery::meta;
use apimachinery::value::Value;

/// The only field manager that gets this treatment.
pub(crate) const KUBECTL_MANAGER: &str = "kubectl";
const ANNOTATION: &str = "kubectl.kubernetes.io/last-applied-configuration";
const ANNOTATION_PATH: [&str; 3] = ["metadata", "annotations", ANNOTATION];

/// Maximum total size of an object's annotations.
const MAX_ANNOTATIONS_BYTES: usize = 256 << 10;

/// Returns the client-side applied fields that have not changed since. Taking them over is not a
/// conflict.
pub(crate) fn unchanged_applied_fields(kind: MergeKind<'_>, live: &Value) -> FieldSet {
    let last = live
        .str_at(&ANNOTATION_PATH)
        .and_then(|text| apimachinery::codec::json::parse(text.as_bytes()).ok());
    let Some(last) = last.filter(|last| meta::type_meta(last) == meta::type_meta(live)) else {
        return FieldSet::default();
    };

    let mut fields = typed::to_field_set(kind, &last);
    let mut drift = Comparison::default();
    typed::compare(kind, Some(&last), Some(live), &mut drift);
    [drift.added, drift.modified, drift.removed].iter().for_each(|set| fields.subtract(set));

    fields
}

/// Updates the annotation if it exists, so that client-side apply keeps working.
pub(crate) fn update_annotation(object: &mut Value, applied: &Value) {
    if object.str_at(&ANNOTATION_PATH).is_none_or(str::is_empty) {
        return;
    }

    let mut applied = applied.clone();
    applied.remove_at(&ANNOTATION_PATH);
    object.set_at(&ANNOTATION_PATH, format!("{applied}\n"));

    let annotations = object["metadata"]["annotations"].members();
    if annotations.map(|(key, value)| key.len() + value.text().len()).sum::<usize>()
        > MAX_ANNOTATIONS_BYTES
    {
        object.remove_at(&ANNOTATION_PATH);
    }
}
