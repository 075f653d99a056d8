//! Table printers for the `networking.k8s.io` API group.

use super::{age_cell, cell_or, join_with_commas, name_cell, selector_cell};
use apimachinery::meta;
use apimachinery::time::Timestamp;
use apimachinery::value::Value;

/// Returns the table cells of an IngressClass.
pub fn print_ingress_class(obj: &Value, now: Timestamp) -> Vec<Value> {
    let params = &obj["spec"]["parameters"];
    let parameters = if params.is_null() {
        "<none>".to_owned()
    } else {
        let group = params["apiGroup"].text();
        let dot = if group.is_empty() { "" } else { "." };
        format!("{}{dot}{group}/{}", params["kind"].text(), params["name"].text())
    };

    let is_default =
        meta::annotation(obj, "ingressclass.kubernetes.io/is-default-class") == Some("true");
    let default_suffix = if is_default { " (default)" } else { "" };
    vec![
        format!("{}{default_suffix}", meta::name(obj)).into(),
        obj["spec"]["controller"].text().into(),
        parameters.into(),
        age_cell(obj, now),
    ]
}

/// Returns the table cells of an Ingress.
pub fn print_ingress(obj: &Value, now: Timestamp) -> Vec<Value> {
    let spec = &obj["spec"];
    let hosts = format_hosts(spec["rules"].items());
    let address = super::load_balancer_addresses(obj).join(",");
    let ports = if spec["tls"].items().is_empty() { "80" } else { "80, 443" };

    vec![
        name_cell(obj),
        cell_or(&spec["ingressClassName"], "<none>"),
        hosts.into(),
        address.into(),
        ports.into(),
        age_cell(obj, now),
    ]
}

/// Lists the first hosts of an Ingress, and counts the remaining rules.
fn format_hosts(rules: &[Value]) -> String {
    const MAX_SHOWN: usize = 3;

    let mut remaining = rules.iter();
    let hosts = join_with_commas(
        remaining.by_ref().filter_map(|rule| rule["host"].as_str()).take(MAX_SHOWN),
    );
    match remaining.next() {
        Some(_) => format!("{hosts} + {} more...", rules.len() - MAX_SHOWN),
        None if hosts.is_empty() => "*".to_owned(),
        None => hosts,
    }
}

/// Returns the table cells of an IPAddress.
pub fn print_ip_address(obj: &Value, now: Timestamp) -> Vec<Value> {
    let parent = &obj["spec"]["parentRef"];
    let mut parts = vec![parent["resource"].text().to_lowercase()];
    if !parent["group"].text().is_empty() {
        parts[0].push_str(&format!(".{}", parent["group"].text()));
    }
    if !parent["namespace"].text().is_empty() {
        parts.push(parent["namespace"].text().to_owned());
    }

    parts.push(parent["name"].text().to_owned());

    // Upstream returns the age although there is no column for it.
    vec![name_cell(obj), parts.join("/").into(), age_cell(obj, now)]
}

/// Returns the table cells of a NetworkPolicy.
pub fn print_network_policy(obj: &Value, now: Timestamp) -> Vec<Value> {
    vec![name_cell(obj), selector_cell(&obj["spec"]["podSelector"]), age_cell(obj, now)]
}

/// Returns the table cells of a ServiceCIDR.
pub fn print_service_cidr(obj: &Value, now: Timestamp) -> Vec<Value> {
    vec![
        name_cell(obj),
        join_with_commas(obj["spec"]["cidrs"].items().iter().map(Value::text)).into(),
        age_cell(obj, now),
    ]
}
