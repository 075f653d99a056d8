//! Table printers for the `metrics.k8s.io` API group.

use super::name_cell;
use apimachinery::quantity::Quantity;
use apimachinery::time::Timestamp;
use apimachinery::value::Value;

/// Returns the table cells of a NodeMetrics object.
pub fn print_node_metrics(obj: &Value, _: Timestamp) -> Vec<Value> {
    let usage_of = |name: &str| obj.str_at(&["usage", name]).unwrap_or("0").to_owned();
    vec![name_cell(obj), usage_of("cpu").into(), usage_of("memory").into(), window_cell(obj)]
}

/// Returns the table cells of a PodMetrics object, summed over its containers.
pub fn print_pod_metrics(obj: &Value, _: Timestamp) -> Vec<Value> {
    let usage_of = |name: &str| {
        let containers = obj.at(&["containers"]).map(Value::items).unwrap_or_default();
        let usages = containers.iter().filter_map(|c| c.str_at(&["usage", name]));
        let sum = usages
            .filter_map(|text| Quantity::parse(text).ok())
            .reduce(Quantity::plus)
            .map_or_else(|| "0".to_owned(), |sum| sum.to_string());
        Value::from(sum)
    };
    vec![name_cell(obj), usage_of("cpu"), usage_of("memory"), window_cell(obj)]
}

fn window_cell(obj: &Value) -> Value {
    obj.str_at(&["window"]).unwrap_or_default().into()
}
