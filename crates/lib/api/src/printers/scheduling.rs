//! Table printers for the `scheduling.k8s.io` API group.

use super::{age_cell, int_cell, name_cell};
use apimachinery::time::Timestamp;
use apimachinery::value::Value;

/// Returns the table cells of a PriorityClass.
pub fn print_priority_class(obj: &Value, now: Timestamp) -> Vec<Value> {
    vec![
        name_cell(obj),
        int_cell(&obj["value"]),
        Value::Bool(obj["globalDefault"].as_bool().unwrap_or(false)),
        age_cell(obj, now),
        obj["preemptionPolicy"].text().into(),
    ]
}
