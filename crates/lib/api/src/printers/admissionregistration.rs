//! Table printers for the `admissionregistration.k8s.io` API group.

use super::{age_cell, name_cell};
use apimachinery::time::Timestamp;
use apimachinery::value::Value;

/// Returns the table cells of a mutating or validating webhook configuration.
pub fn print_webhook_configuration(obj: &Value, now: Timestamp) -> Vec<Value> {
    vec![name_cell(obj), Value::Int(obj["webhooks"].items().len() as i64), age_cell(obj, now)]
}

/// Returns the table cells of a ValidatingAdmissionPolicy or MutatingAdmissionPolicy.
pub fn print_admission_policy(obj: &Value, now: Timestamp) -> Vec<Value> {
    let spec = &obj["spec"];
    let n = spec["validations"].items().len() + spec["mutations"].items().len();
    let param_kind = &spec["paramKind"];

    let param = if param_kind.is_null() {
        "<unset>".to_owned()
    } else {
        format!("{}/{}", param_kind["apiVersion"].text(), param_kind["kind"].text())
    };
    vec![name_cell(obj), Value::Int(n as i64), param.into(), age_cell(obj, now)]
}

/// Returns the table cells of an admission policy binding.
pub fn print_policy_binding(obj: &Value, now: Timestamp) -> Vec<Value> {
    let param_ref = &obj["spec"]["paramRef"];
    let param = match (param_ref["namespace"].text(), param_ref["name"].text()) {
        _ if param_ref.is_null() => "<unset>".to_owned(),
        (_, "") => format_go_selector(&param_ref["selector"]),
        ("", n) => format!("*/{n}"),
        (ns, n) => format!("{ns}/{n}"),
    };
    vec![name_cell(obj), obj["spec"]["policyName"].text().into(), param.into(), age_cell(obj, now)]
}

/// Formats a label selector as the `String` method of upstream's generated type does.
fn format_go_selector(selector: &Value) -> String {
    let mut out = String::from("&LabelSelector{MatchLabels:map[string]string{");
    for (key, value) in selector["matchLabels"].members() {
        out.push_str(&format!("{key}: {},", value.text()));
    }

    out.push_str("},MatchExpressions:[]LabelSelectorRequirement{");
    for expression in selector["matchExpressions"].items() {
        let values: Vec<&str> = expression["values"].items().iter().map(Value::text).collect();
        out.push_str(&format!(
            "LabelSelectorRequirement{{Key:{},Operator:{},Values:[{}],}},",
            expression["key"].text(),
            expression["operator"].text(),
            values.join(" ")
        ));
    }

    out + "},}"
}
