//! Table printers for the `autoscaling` API group.

use super::{age_cell, cell_or, int_cell, name_cell};
use apimachinery::time::Timestamp;
use apimachinery::value::Value;

/// Returns the table cells of a v2 HorizontalPodAutoscaler.
pub fn print_hpa_v2(obj: &Value, now: Timestamp) -> Vec<Value> {
    let spec = &obj["spec"];
    let reference = &spec["scaleTargetRef"];
    let current = obj["status"]["currentMetrics"].items();

    let targets: Vec<String> = spec["metrics"]
        .items()
        .iter()
        .enumerate()
        .map(|(i, m)| format_hpa_metric(m, current.get(i)))
        .collect();

    let shown = match targets.len() {
        0 => "<none>".to_owned(),
        n if n > 2 => format!("{} + {} more...", targets[..2].join(", "), n - 2),
        _ => targets.join(", "),
    };

    vec![
        name_cell(obj),
        format!("{}/{}", reference["kind"].text(), reference["name"].text()).into(),
        shown.into(),
        cell_or(&spec["minReplicas"], "<unset>"),
        int_cell(&spec["maxReplicas"]),
        int_cell(&obj["status"]["currentReplicas"]),
        age_cell(obj, now),
    ]
}

/// Formats one HPA metric as `current/target`.
fn format_hpa_metric(metric: &Value, current: Option<&Value>) -> String {
    let (source, key) = match metric["type"].text() {
        "External" => ("external", ""),
        "Pods" => ("pods", ""),
        "Object" => ("object", ""),
        "Resource" => ("resource", "name"),
        "ContainerResource" => ("containerResource", "name"),
        _ => return "<unknown type>".to_owned(),
    };

    let target = &metric[source]["target"];
    let label =
        if key.is_empty() { String::new() } else { format!("{}: ", metric[source][key].text()) };
    let observed = current.map(|c| &c[source]["current"]);

    let observed_field = |field: &str| {
        let value = observed.map(|n| n[field].clone()).unwrap_or_default();
        if value.is_null() { None } else { Some(cell_or(&value, "").text().to_owned()) }
    };

    let unknown = || "<unknown>".to_owned();
    if let Some(p) = target["averageUtilization"].as_int().filter(|_| !label.is_empty()) {
        let observed = observed_field("averageUtilization")
            .map(|value| format!("{value}%"))
            .unwrap_or_else(unknown);
        return format!("{label}{observed}/{p}%");
    }

    if target.has("averageValue") {
        let observed = observed_field("averageValue").unwrap_or_else(unknown);
        let average = if label.is_empty() && source != "pods" { " (avg)" } else { "" };
        return format!("{label}{observed}/{}{average}", target["averageValue"].text());
    }

    let observed = observed_field("value").unwrap_or_else(unknown);
    format!("{label}{observed}/{}", target["value"].text())
}

/// Returns the table cells of a v1 HorizontalPodAutoscaler.
pub fn print_hpa_v1(obj: &Value, now: Timestamp) -> Vec<Value> {
    let mut converted = obj.clone();
    crate::conversion::autoscaling::to_v2(&mut converted);
    print_hpa_v2(&converted, now)
}

/// Returns the table cells of a Scale.
pub fn print_scale(obj: &Value, now: Timestamp) -> Vec<Value> {
    vec![
        name_cell(obj),
        int_cell(&obj["spec"]["replicas"]),
        int_cell(&obj["status"]["replicas"]),
        age_cell(obj, now),
    ]
}
