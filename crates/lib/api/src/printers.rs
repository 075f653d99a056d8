//! Server-side printing: the `Table` columns and cells that `kubectl get` shows.
//!
//! A built-in resource lists its columns in one string and has one function for its cells. A custom
//! resource has a JSONPath per column.
//!
//! Upstream: `pkg/printers/internalversion`.

use crate::resource::{Column, Resource};
use apimachinery::time::{self, Timestamp};
use apimachinery::value::{Map, Value};
use apimachinery::{json, meta};

pub mod admissionregistration;
pub mod apiregistration;
pub mod autoscaling;
pub mod certificates;
pub mod coordination;
pub mod core;
mod descriptions;
pub mod discovery;
pub mod flowcontrol;
pub mod metrics;
pub mod networking;
pub mod node;
pub mod policy;
pub mod rbac;
pub mod resource;
pub mod scheduling;
pub mod storage;
pub mod workloads;

/// Parses a column list such as `Name, Ready, Desired:integer, IP*`. A trailing `*` marks a wide
/// column, and `!` gives a column the `name` format.
pub fn parse_columns(column_spec: &'static str) -> Vec<Column> {
    column_spec.split(", ").filter(|c| !c.is_empty()).map(parse_column).collect()
}

fn parse_column(text: &'static str) -> Column {
    let (text, priority) = match text.strip_suffix('*') {
        Some(text) => (text, 1),
        None => (text, 0),
    };

    let (text, is_name) = match text.strip_suffix('!') {
        Some(text) => (text, true),
        None => (text, text == "Name"),
    };

    let (name, kind) = text.split_once(':').unwrap_or((text, "string"));
    Column {
        name: name.into(),
        kind: kind.into(),
        format: if is_name { "name".into() } else { "".into() },
        description: "".into(),
        priority,
        path: None,
    }
}

/// The columns of kinds that define none.
pub(crate) const DEFAULT_COLUMNS: &str = "Name, Created At:date";

/// Returns the cells for `DEFAULT_COLUMNS`.
pub(crate) fn print_default(obj: &Value, _: Timestamp) -> Vec<Value> {
    vec![meta::name(obj).into(), obj["metadata"]["creationTimestamp"].clone()]
}

/// Returns the `Table.columnDefinitions` of `resource`.
pub fn column_definitions(resource: &Resource) -> Value {
    let to_definition = |c: &Column| {
        let mut m = Map::with_capacity(5);
        m.insert("name", c.name.as_ref());
        m.insert("type", c.kind.as_ref());
        m.insert("format", c.format.as_ref());
        m.insert("description", descriptions::column_description(resource, c));
        m.insert("priority", c.priority);

        Value::Object(m)
    };
    Value::Array(resource.columns.iter().map(to_definition).collect())
}

/// Returns the cells of one object.
pub fn table_cells(resource: &Resource, object: &Value, now: Timestamp) -> Vec<Value> {
    match resource.cells {
        Some(f) => f(object, now),
        None if resource.custom => {
            resource.columns.iter().map(|c| custom_cell(c, object, now)).collect()
        }
        None => print_default(object, now),
    }
}

fn custom_cell(column: &Column, object: &Value, now: Timestamp) -> Value {
    let Some(path) = &column.path else {
        return Value::from(meta::name(object));
    };

    let matches = path.find(object);
    let Some(first) = matches.first() else { return Value::Null };
    match (column.kind.as_ref(), *first) {
        ("integer", Value::Int(_)) | ("number", Value::Int(_) | Value::Float(_)) => {
            (*first).clone()
        }
        ("integer", Value::Float(f)) => Value::Int(*f as i64),
        ("boolean", Value::Bool(_)) => (*first).clone(),
        ("date", Value::Str(s)) if matches!(s.as_str(), "" | "null" | "0001-01-01T00:00:00Z") => {
            Value::from("<unknown>")
        }
        ("date", Value::Str(s)) => match time::parse(s) {
            Some(_) => Value::from(time::age(Some(s), now)),
            None => Value::from("<invalid>"),
        },
        ("integer" | "number" | "boolean" | "date", _) => Value::Null,
        (_, Value::Str(_) | Value::Float(_)) => apimachinery::codec::format_go_value(first).into(),
        (_, Value::Null) => Value::from("<no value>"),
        (_, other) => Value::from(other.to_string()),
    }
}

/// Returns the `conditions` of an object's row. Only pods in a terminal phase have any.
pub fn row_conditions(resource: &Resource, object: &Value) -> Option<Value> {
    if resource.custom || resource.kind != "Pod" {
        return None;
    }

    let phase = object["status"]["phase"].text();
    let message = match phase {
        "Succeeded" => "The pod has completed successfully.",
        "Failed" => "The pod failed.",
        _ => return None,
    };
    Some(json!([{"type": "Completed", "status": "True", "reason": phase, "message": message}]))
}

/// Returns the distinct load balancer addresses of a Service or Ingress, in sorted order.
fn load_balancer_addresses(obj: &Value) -> Vec<&str> {
    let points = obj["status"]["loadBalancer"]["ingress"].items().iter();
    let mut addresses: Vec<&str> =
        points.filter_map(|point| point["ip"].as_str().or(point["hostname"].as_str())).collect();

    addresses.sort_unstable();
    addresses.dedup();
    addresses
}

/// Returns the Age cell.
fn age_cell(obj: &Value, now: Timestamp) -> Value {
    Value::from(time::age(meta::creation_timestamp(obj), now))
}

/// Formats a scalar as a cell, or returns `fallback` if it is empty or missing.
fn cell_or(value: &Value, fallback: &str) -> Value {
    match value {
        Value::Str(s) if !s.is_empty() => value.clone(),
        Value::Int(_) | Value::Float(_) | Value::Bool(_) => Value::from(value.to_string()),
        _ => Value::from(fallback),
    }
}

fn name_cell(obj: &Value) -> Value {
    meta::name(obj).into()
}

fn join_with_commas<'a>(parts: impl Iterator<Item = &'a str>) -> String {
    parts.collect::<Vec<_>>().join(",")
}

/// Returns an integer cell, 0 if the value is missing.
fn int_cell(value: &Value) -> Value {
    Value::Int(value.as_int().unwrap_or(0))
}

/// The Containers and Images cells of a workload.
#[derive(Debug)]
struct ContainerCells {
    names: Value,
    images: Value,
}

/// Returns the Containers and Images cells of a pod spec.
fn container_cells(spec: &Value) -> ContainerCells {
    let join = |key: &str| {
        let parts: Vec<&str> = spec["containers"].items().iter().map(|c| c[key].text()).collect();
        Value::from(parts.join(","))
    };
    ContainerCells { names: join("name"), images: join("image") }
}

/// Formats a label selector, or `<none>` if it is empty.
fn selector_cell(value: &Value) -> Value {
    if value.is_null() {
        return Value::from("<none>");
    }

    match apimachinery::selector::LabelSelector::from_object(value) {
        Ok(s) if s.requirements.is_empty() => Value::from("<none>"),
        Ok(_) => Value::from(format_label_selector(value)),
        Err(_) => Value::from("<error>"),
    }
}

/// Formats a valid `LabelSelector` with sorted keys and values, as `metav1.FormatLabelSelector` does.
pub fn format_label_selector(selector: &Value) -> String {
    let labels = selector["matchLabels"].members();
    let mut terms: Vec<_> =
        labels.map(|(key, value)| (key, format!("{key}={}", value.text()))).collect();
    for expression in selector["matchExpressions"].items() {
        let key = expression["key"].text();
        let mut values: Vec<&str> = expression["values"].items().iter().map(Value::text).collect();
        values.sort_unstable();

        let term = match expression["operator"].text() {
            "In" => format!("{key} in ({})", values.join(",")),
            "NotIn" => format!("{key} notin ({})", values.join(",")),
            "DoesNotExist" => format!("!{key}"),
            _ => key.to_owned(),
        };
        terms.push((key, term));
    }

    terms.sort_by_key(|(key, _)| *key);
    join_with_commas(terms.iter().map(|(_, term)| term.as_str()))
}

/// Formats labels as `a=b,c=d`, or `<none>` if there are none.
fn labels_cell(value: &Value) -> Value {
    let parts: Vec<String> =
        value.members().map(|(k, value)| format!("{k}={}", value.text())).collect();
    if parts.is_empty() { Value::from("<none>") } else { Value::from(parts.join(",")) }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn cells_are_ordered_and_abbreviated_as_upstream() {
        let default_class = json!({"ingressclass.kubernetes.io/is-default-class": "true"});
        let hosts = json!([{"host": "a"}, {"host": "b"}, {"host": "c"}, {"host": "d"}]);
        let addresses =
            json!({"ingress": [{"hostname": "b"}, {"hostname": "a"}, {"hostname": "b"}]});
        let subset =
            json!({"addresses": [{"ip": "a"}, {"ip": "b"}], "ports": [{"port": 1}, {"port": 2}]});
        let exits = json!([{"state": {"terminated": {"exitCode": 0, "reason": "Completed"}}},
            {"state": {"terminated": {"exitCode": 3}}}]);
        let node_info = json!({"kernelVersion": "6.1", "architecture": "arm64"});
        let selector = json!({"matchLabels": {"z": "1"},
            "matchExpressions": [{"key": "a", "operator": "In", "values": ["2"]}]});
        let cases = [
            ("Deployment", json!({"spec": {"selector": selector}}), "a in (2),z=1"),
            (
                "IngressClass",
                json!({"metadata": {"name": "x", "annotations": default_class}}),
                "x (default)",
            ),
            ("Ingress", json!({"spec": {"rules": hosts}}), "a,b,c + 1 more..."),
            ("Ingress", json!({"status": {"loadBalancer": addresses}}), "a,b"),
            ("Endpoints", json!({"subsets": [subset]}), "a:1,b:1,a:2 + 1 more..."),
            ("Pod", json!({"status": {"containerStatuses": exits}}), "ExitCode:3"),
            ("Node", json!({"status": {"nodeInfo": node_info}}), "6.1 (arm64)"),
        ];

        let catalog = crate::Catalog::builtin();
        for (kind, object, expected) in cases {
            let resource = catalog.all().iter().find(|resource| resource.kind == kind).unwrap();
            let cells = table_cells(resource, &object, Timestamp::UNIX_EPOCH);
            assert!(cells.contains(&expected.into()), "{kind}: {cells:?}");
        }
    }
}
