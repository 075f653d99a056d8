//! Table printers for the `resource.k8s.io` API group.

use super::{age_cell, name_cell};
use apimachinery::meta;
use apimachinery::time::Timestamp;
use apimachinery::value::Value;

/// Returns the table cells of a ResourceClaim.
pub fn print_resource_claim(obj: &Value, now: Timestamp) -> Vec<Value> {
    let mut states = Vec::new();
    if meta::deletion_timestamp(obj).is_some() {
        states.push("deleted");
    }

    if !obj["status"].has("allocation") {
        if states.is_empty() {
            states.push("pending");
        }
    } else {
        states.push("allocated");
        if !obj["status"]["reservedFor"].items().is_empty() {
            states.push("reserved");
        }
    }

    vec![name_cell(obj), states.join(",").into(), age_cell(obj, now)]
}

/// Returns the table cells of a ResourceSlice.
pub fn print_resource_slice(obj: &Value, now: Timestamp) -> Vec<Value> {
    let spec = &obj["spec"];
    vec![
        name_cell(obj),
        spec["nodeName"].text().into(),
        spec["driver"].text().into(),
        spec["pool"]["name"].text().into(),
        age_cell(obj, now),
    ]
}

/// Returns the table cells of a DeviceTaintRule.
pub fn print_device_taint_rule(obj: &Value, now: Timestamp) -> Vec<Value> {
    let taint = &obj["spec"]["taint"];
    let mut cells = vec![name_cell(obj)];
    cells.extend(["key", "value", "effect"].map(|field| taint[field].text().into()));
    cells.extend([
        apimachinery::time::age(taint["timeAdded"].as_str(), now).into(),
        age_cell(obj, now),
    ]);
    cells
}
