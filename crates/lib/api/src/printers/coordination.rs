//! Table printers for the `coordination.k8s.io` API group.

use super::{age_cell, name_cell};
use apimachinery::time::Timestamp;
use apimachinery::value::Value;

/// Returns the table cells of a Lease.
pub fn print_lease(obj: &Value, now: Timestamp) -> Vec<Value> {
    vec![name_cell(obj), obj["spec"]["holderIdentity"].text().into(), age_cell(obj, now)]
}
