//! Table printers for the `node.k8s.io` API group.

use super::{age_cell, name_cell};
use apimachinery::time::Timestamp;
use apimachinery::value::Value;

/// Returns the table cells of a RuntimeClass.
pub fn print_runtime_class(obj: &Value, now: Timestamp) -> Vec<Value> {
    vec![name_cell(obj), obj["handler"].text().into(), age_cell(obj, now)]
}
