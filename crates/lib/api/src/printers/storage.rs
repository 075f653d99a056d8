//! Table printers for the `storage.k8s.io` API group.

use super::{age_cell, cell_or, join_with_commas, name_cell};
use apimachinery::meta;
use apimachinery::time::Timestamp;
use apimachinery::value::Value;

/// Returns the table cells of a CSIDriver.
pub fn print_csi_driver(obj: &Value, now: Timestamp) -> Vec<Value> {
    let spec = &obj["spec"];
    let flag = |key: &str| Value::Bool(spec[key].as_bool().unwrap_or(key == "attachRequired"));
    let tokens =
        join_with_commas(spec["tokenRequests"].items().iter().map(|t| t["audience"].text()));
    let tokens =
        if spec["tokenRequests"].items().is_empty() { "<unset>".to_owned() } else { tokens };

    vec![
        name_cell(obj),
        flag("attachRequired"),
        flag("podInfoOnMount"),
        flag("storageCapacity"),
        tokens.into(),
        flag("requiresRepublish"),
        join_with_commas(spec["volumeLifecycleModes"].items().iter().map(Value::text)).into(),
        age_cell(obj, now),
    ]
}

/// Returns the table cells of a CSINode.
pub fn print_csi_node(obj: &Value, now: Timestamp) -> Vec<Value> {
    vec![
        name_cell(obj),
        Value::Int(obj["spec"]["drivers"].items().len() as i64),
        age_cell(obj, now),
    ]
}

/// Returns the table cells of a StorageClass.
pub fn print_storage_class(obj: &Value, now: Timestamp) -> Vec<Value> {
    let is_default = [
        "storageclass.kubernetes.io/is-default-class",
        "storageclass.beta.kubernetes.io/is-default-class",
    ]
    .iter()
    .any(|a| meta::annotation(obj, a) == Some("true"));

    let default_suffix = if is_default { " (default)" } else { "" };
    vec![
        format!("{}{default_suffix}", meta::name(obj)).into(),
        obj["provisioner"].clone(),
        cell_or(&obj["reclaimPolicy"], "Delete"),
        cell_or(&obj["volumeBindingMode"], "Immediate"),
        Value::Bool(obj["allowVolumeExpansion"].as_bool().unwrap_or(false)),
        age_cell(obj, now),
    ]
}

/// Returns the table cells of a VolumeAttachment.
pub fn print_volume_attachment(obj: &Value, now: Timestamp) -> Vec<Value> {
    let spec = &obj["spec"];
    vec![
        name_cell(obj),
        spec["attacher"].clone(),
        spec["source"]["persistentVolumeName"].text().into(),
        spec["nodeName"].text().into(),
        Value::Bool(obj["status"]["attached"].as_bool().unwrap_or(false)),
        age_cell(obj, now),
    ]
}

/// Returns the table cells of a VolumeAttributesClass.
pub fn print_volume_attributes_class(obj: &Value, now: Timestamp) -> Vec<Value> {
    vec![name_cell(obj), obj["driverName"].clone(), age_cell(obj, now)]
}

/// Returns the table cells of a StorageVersionMigration.
pub fn print_storage_version_migration(obj: &Value, _: Timestamp) -> Vec<Value> {
    let target = &obj["spec"]["resource"];
    let name = format!("{}.{}", target["resource"].text(), target["group"].text());

    let is_true = |kind: &&str| crate::validation::is_condition_true(obj, kind);
    let status = ["Failed", "Succeeded", "Running"].into_iter().find(is_true).unwrap_or("Unknown");
    vec![name_cell(obj), name.trim_end_matches('.').into(), status.into()]
}
