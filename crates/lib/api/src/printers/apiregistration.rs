//! Table printers for the `apiregistration.k8s.io` API group.

use super::{age_cell, name_cell};
use apimachinery::meta;
use apimachinery::time::Timestamp;
use apimachinery::value::Value;

/// Returns the table cells of an APIService.
pub fn print_api_service(obj: &Value, now: Timestamp) -> Vec<Value> {
    let service = match &obj["spec"]["service"] {
        s if s.is_null() => "Local".to_owned(),
        s => format!("{}/{}", s["namespace"].text(), s["name"].text()),
    };

    let available = match meta::condition(obj, "Available") {
        Some(c) if c["status"].text() == "True" || c["reason"].is_empty() => {
            c["status"].text().to_owned()
        }
        Some(c) => format!("{} ({})", c["status"].text(), c["reason"].text()),
        None => "Unknown".to_owned(),
    };
    vec![name_cell(obj), service.into(), available.into(), age_cell(obj, now)]
}
