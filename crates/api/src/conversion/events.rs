//! Events in their two forms. Autoscalers, the other kind that is stored in another version than it is asked for in, have a
//! module of their own.

use apimachinery::value::Value;

const EVENT_FIELDS: [(&str, &str); 7] = [
    ("count", "deprecatedCount"),
    ("firstTimestamp", "deprecatedFirstTimestamp"),
    ("lastTimestamp", "deprecatedLastTimestamp"),
    ("source", "deprecatedSource"),
    ("involvedObject", "regarding"),
    ("message", "note"),
    ("reportingComponent", "reportingController"),
];

fn rename(v: &mut Value, pairs: impl Iterator<Item = (&'static str, &'static str)>) {
    for (from, to) in pairs {
        if let Some(x) = v.remove(from) {
            v.set(to, x);
        }
    }
}

/// An event of events.k8s.io in the core form.
pub(crate) fn event_to_core(v: &mut Value) {
    rename(v, EVENT_FIELDS.iter().map(|(core, new)| (*new, *core)));
    v.set("apiVersion", "v1");
    settle(v, "io.k8s.api.core.v1.Event");
}

/// A core event in the form of events.k8s.io.
pub(crate) fn event_from_core(v: &mut Value) {
    rename(v, EVENT_FIELDS.iter().copied());
    v.set("apiVersion", "events.k8s.io/v1");
    settle(v, "io.k8s.api.events.v1.Event");
    if v["reportingInstance"].is_empty() {
        v.remove("reportingInstance");
    }
}

pub(crate) fn settle(v: &mut Value, name: &str) {
    if let Some(ty) = apimachinery::schema::find(name) {
        crate::defaults::canonicalize(v, ty);
    }
}
