//! Table printers for the `discovery.k8s.io` API group.

use super::{age_cell, name_cell};
use apimachinery::time::Timestamp;
use apimachinery::value::Value;

/// Returns the table cells of an EndpointSlice.
pub fn print_endpoint_slice(obj: &Value, now: Timestamp) -> Vec<Value> {
    const MAX_SHOWN: usize = 3;
    let shorten = |list: Vec<String>, placeholder: &str| match list.len() {
        _ if list.join(",").is_empty() => placeholder.to_owned(),
        n if n > MAX_SHOWN => {
            format!("{} + {} more...", list[..MAX_SHOWN].join(","), n - MAX_SHOWN)
        }
        _ => list.join(","),
    };

    let ports = obj["ports"].items().iter().map(|p| match p["port"].as_int() {
        Some(n) => n.to_string(),
        None => p["name"].as_str().unwrap_or("*").to_owned(),
    });

    let addresses = obj["endpoints"].items().iter().flat_map(|e| e["addresses"].items());
    let addresses = addresses.map(|a| a.text().to_owned()).collect();
    vec![
        name_cell(obj),
        obj["addressType"].text().into(),
        shorten(ports.collect(), "<unset>").into(),
        shorten(addresses, "<unset>").into(),
        age_cell(obj, now),
    ]
}
