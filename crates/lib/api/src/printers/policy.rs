//! Table printers for the `policy` API group.

use super::{age_cell, cell_or, int_cell, name_cell};
use apimachinery::time::Timestamp;
use apimachinery::value::Value;

/// Returns the table cells of a PodDisruptionBudget.
pub fn print_pdb(obj: &Value, now: Timestamp) -> Vec<Value> {
    vec![
        name_cell(obj),
        cell_or(&obj["spec"]["minAvailable"], "N/A"),
        cell_or(&obj["spec"]["maxUnavailable"], "N/A"),
        int_cell(&obj["status"]["disruptionsAllowed"]),
        age_cell(obj, now),
    ]
}
