//! Validation of core and `events.k8s.io` Events.
//!
//! Upstream: `pkg/apis/core/validation/events.go`.

use super::{FIELD_IMMUTABLE, add_invalid};
use apimachinery::error::FieldErrors;
use apimachinery::value::Value;
use apimachinery::{meta, names};

/// Validates a core Event.
pub fn validate_core_event(new: &Value, old: Option<&Value>, errs: &mut FieldErrors) {
    let legacy = new["eventTime"].is_null() && old.is_none_or(|o| o["eventTime"].is_null());
    let namespace = new["involvedObject"]["namespace"].text();
    if legacy {
        let event_namespace = meta::namespace(new);
        if namespace != event_namespace && !(namespace.is_empty() && event_namespace == "default") {
            errs.invalid("involvedObject.namespace", namespace, "does not match event.namespace");
        }
        return;
    }

    validate_strict_event(new, "reportingComponent", errs);
}

/// Validates an `events.k8s.io` Event. The rules are stricter, but errors use the core field names.
pub fn validate_events_v1_event(new: &Value, old: Option<&Value>, errs: &mut FieldErrors) {
    let to_core = |v: &Value| {
        let mut v = v.clone();
        crate::conversion::events::event_to_core(&mut v);
        v
    };

    let new = to_core(new);
    let object_namespace = new["involvedObject"]["namespace"].text();
    let event_namespace = meta::namespace(&new);
    let has_event_time = !new["eventTime"].is_null();

    let namespace_ok = if object_namespace.is_empty() {
        event_namespace == "default" || (has_event_time && event_namespace == "kube-system")
    } else {
        has_event_time || object_namespace == event_namespace
    };

    if !namespace_ok {
        errs.invalid(
            "involvedObject.namespace",
            object_namespace,
            "does not match event.namespace",
        );
    }

    if has_event_time {
        validate_strict_event(&new, "reportingController", errs);
    } else if old.is_none() {
        errs.required("eventTime", "");
    }

    if old.is_none() {
        validate_event_type(&new, errs);
        for key in ["firstTimestamp", "lastTimestamp", "count", "source"] {
            if !new[key].is_empty() {
                errs.invalid(key, "", "needs to be unset");
            }
        }
    }

    let Some(old) = old.map(to_core) else { return };

    // Upstream compares `reason` twice.
    let immutable_fields = [
        ("involvedObject", "involvedObject"),
        ("reason", "reason"),
        ("message", "message"),
        ("source", "source"),
        ("firstTimestamp", "firstTimestamp"),
        ("lastTimestamp", "lastTimestamp"),
        ("count", "count"),
        ("reason", "reason"),
        ("type", "type"),
        ("eventTime", "eventTime"),
        ("action", "action"),
        ("related", "related"),
        ("reportingComponent", "reportingController"),
        ("reportingInstance", "reportingInstance"),
    ];

    for (key, field) in immutable_fields {
        if new[key] != old[key] {
            let shown = super::value_or_zero(&new[key], &old[key]);
            errs.invalid(field, crate::go_format::to_go_field_names(&shown), FIELD_IMMUTABLE);
        }
    }
}

fn validate_event_type(new: &Value, errs: &mut FieldErrors) {
    let kind = new["type"].text();
    if !matches!(kind, "Normal" | "Warning") {
        errs.invalid("type", "", format!("has invalid value: {kind}"));
    }
}

/// Applies the strict rules for events with `eventTime`. `controller_field` is the name of the
/// reporting controller field in the request's API version.
fn validate_strict_event(new: &Value, controller_field: &str, errs: &mut FieldErrors) {
    let controller = new["reportingComponent"].text();
    if controller.is_empty() {
        errs.required(controller_field, "");
    }

    add_invalid(
        format_args!("{controller_field}"),
        controller,
        names::validate_qualified_name(controller),
        errs,
    );

    for (field, key, max) in [
        ("reportingInstance", "reportingInstance", 128),
        ("action", "action", 128),
        ("reason", "reason", 128),
    ] {
        let text = new[key].text();
        if text.is_empty() {
            errs.required(field, "");
        } else if text.len() > max {
            errs.invalid(field, "", format!("can have at most {max} characters"));
        }
    }

    if new["message"].text().len() > 1024 {
        errs.invalid("message", "", "can have at most 1024 characters");
    }

    let series = &new["series"];
    if !series.is_null() {
        if series["count"].as_int().unwrap_or(0) < 2 {
            errs.invalid("series.count", "", "should be at least 2");
        }
        if series["lastObservedTime"].is_null() {
            errs.required("series.lastObservedTime", "");
        }
    }
}
