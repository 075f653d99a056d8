//! Event conversion between core `v1` and `events.k8s.io/v1`.

use apimachinery::value::Value;

/// Pairs of (core field name, `events.k8s.io` field name).
const EVENT_FIELDS: [(&str, &str); 7] = [
    ("count", "deprecatedCount"),
    ("firstTimestamp", "deprecatedFirstTimestamp"),
    ("lastTimestamp", "deprecatedLastTimestamp"),
    ("source", "deprecatedSource"),
    ("involvedObject", "regarding"),
    ("message", "note"),
    ("reportingComponent", "reportingController"),
];

fn rename_fields(object: &mut Value, pairs: impl Iterator<Item = (&'static str, &'static str)>) {
    for (from, to) in pairs {
        if let Some(value) = object.remove(from) {
            object.set(to, value);
        }
    }
}

/// Converts an `events.k8s.io` Event to a core Event.
pub(crate) fn event_to_core(object: &mut Value) {
    rename_fields(object, EVENT_FIELDS.iter().map(|(core, new)| (*new, *core)));
    object.set("apiVersion", "v1");
    canonicalize_as(object, "io.k8s.api.core.v1.Event");
}

/// Converts a core Event to an `events.k8s.io` Event.
pub(crate) fn event_from_core(object: &mut Value) {
    rename_fields(object, EVENT_FIELDS.iter().copied());
    object.set("apiVersion", "events.k8s.io/v1");
    canonicalize_as(object, "io.k8s.api.events.v1.Event");

    if object["reportingInstance"].is_empty() {
        object.remove("reportingInstance");
    }
}

/// Canonicalizes a converted object against the schema with the given OpenAPI name.
pub(crate) fn canonicalize_as(object: &mut Value, name: &str) {
    if let Some(ty) = apimachinery::schema::find_type(name) {
        apimachinery::canonical::canonicalize(object, ty);
    }
}
