//! From `kubectl apply` to `kubectl apply --server-side` and back: what the client has applied stands in an annotation.
//!
//! <https://kubernetes.io/docs/reference/using-api/server-side-apply/#migration-between-client-side-and-server-side-apply>

use super::fieldpath::Set;
use super::typed::{self, Comparison, Kind};
use apimachinery::meta;
use apimachinery::value::Value;

/// The only manager for which this is done.
pub(crate) const MANAGER: &str = "kubectl";
const ANNOTATION: &str = "kubectl.kubernetes.io/last-applied-configuration";
const PATH: [&str; 3] = ["metadata", "annotations", ANNOTATION];
/// What all annotations of an object may have together.
const ANNOTATIONS_BYTES_MAX: usize = 256 << 10;

/// The fields that the client has applied and that are still as it wrote them: taking these over is no conflict.
pub(crate) fn untouched(kind: Kind<'_>, live: &Value) -> Set {
    let last =
        live.str_at(&PATH).and_then(|text| apimachinery::codec::json::parse(text.as_bytes()).ok());
    let Some(last) = last.filter(|last| meta::type_meta(last) == meta::type_meta(live)) else {
        return Set::default();
    };
    let (mut fields, mut since) = (typed::to_set(kind, &last), Comparison::default());
    typed::compare(kind, Some(&last), Some(live), &mut since);
    [since.added, since.modified, since.removed].iter().for_each(|set| fields.subtract(set));
    fields
}

/// Keeps the annotation true where there is one, so that the client can take over again.
pub(crate) fn renew(object: &mut Value, applied: &Value) {
    if object.str_at(&PATH).is_none_or(str::is_empty) {
        return;
    }
    let mut applied = applied.clone();
    applied.remove_at(&PATH);
    object.set_at(&PATH, format!("{applied}\n"));
    let annotations = object["metadata"]["annotations"].members();
    if annotations.map(|(key, value)| key.len() + value.text().len()).sum::<usize>()
        > ANNOTATIONS_BYTES_MAX
    {
        object.remove_at(&PATH);
    }
}
