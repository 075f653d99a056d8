//! Table printers for the `rbac.authorization.k8s.io` API group.

use super::{age_cell, name_cell};
use apimachinery::time::Timestamp;
use apimachinery::value::Value;

/// Returns the table cells of a RoleBinding or ClusterRoleBinding.
pub fn print_role_binding(obj: &Value, now: Timestamp) -> Vec<Value> {
    let subjects_of_kind = |kind: &str| {
        let subjects = obj["subjects"].items().iter().filter(|s| s["kind"].text() == kind);
        let names: Vec<String> = subjects
            .map(|s| match (kind, s["namespace"].text()) {
                ("ServiceAccount", ns) => format!("{ns}/{}", s["name"].text()),
                _ => s["name"].text().to_owned(),
            })
            .collect();
        Value::from(names.join(", "))
    };

    let role = &obj["roleRef"];
    vec![
        name_cell(obj),
        format!("{}/{}", role["kind"].text(), role["name"].text()).into(),
        age_cell(obj, now),
        subjects_of_kind("User"),
        subjects_of_kind("Group"),
        subjects_of_kind("ServiceAccount"),
    ]
}
