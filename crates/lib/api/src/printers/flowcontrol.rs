//! Table printers for the `flowcontrol.apiserver.k8s.io` API group.

use super::{age_cell, cell_or, int_cell, name_cell};
use apimachinery::meta;
use apimachinery::time::Timestamp;
use apimachinery::value::Value;

/// Returns the table cells of a FlowSchema.
pub fn print_flow_schema(obj: &Value, now: Timestamp) -> Vec<Value> {
    let spec = &obj["spec"];
    let dangling_status = match meta::condition(obj, "Dangling") {
        Some(c) => c["status"].text(),
        None => "?",
    };

    vec![
        name_cell(obj),
        spec["priorityLevelConfiguration"]["name"].text().into(),
        int_cell(&spec["matchingPrecedence"]),
        cell_or(&spec["distinguisherMethod"]["type"], "<none>"),
        age_cell(obj, now),
        dangling_status.into(),
    ]
}

/// Returns the table cells of a PriorityLevelConfiguration.
pub fn print_priority_level(obj: &Value, now: Timestamp) -> Vec<Value> {
    let limited = &obj["spec"]["limited"];
    let queuing = &limited["limitResponse"]["queuing"];
    let number = |obj: &Value| if obj.is_null() { Value::from("<none>") } else { obj.clone() };

    vec![
        name_cell(obj),
        obj["spec"]["type"].text().into(),
        number(&limited["nominalConcurrencyShares"]),
        number(&queuing["queues"]),
        number(&queuing["handSize"]),
        number(&queuing["queueLengthLimit"]),
        age_cell(obj, now),
    ]
}
