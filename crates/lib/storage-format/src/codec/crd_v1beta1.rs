//! Converts a CustomResourceDefinition from `v1beta1`, in which Kubernetes still stores it.

use apimachinery::json;
use apimachinery::value::Value;

/// The fields that `v1beta1` has once in `spec` if all versions agree, and their names in a version.
const SHARED_FIELDS: [(&str, &str); 4] = [
    ("validation", "schema"),
    ("subresources", "subresources"),
    ("additionalPrinterColumns", "additionalPrinterColumns"),
    ("selectableFields", "selectableFields"),
];

/// Converts `object` to `v1` if it is a `v1beta1` CRD.
pub(super) fn convert_to_v1(object: &mut Value) {
    if object["apiVersion"].text() != "apiextensions.k8s.io/v1beta1" {
        return;
    }
    object.set("apiVersion", "apiextensions.k8s.io/v1");
    let Some(spec) = object.get_mut("spec") else { return };

    let only_version = spec.remove("version");
    let mut versions = spec["versions"].items().to_vec();
    if versions.is_empty() {
        versions.extend(
            only_version.map(|name| json!({"name": name, "served": true, "storage": true})),
        );
    }

    for (shared_name, name) in SHARED_FIELDS {
        if let Some(shared) = spec.remove(shared_name) {
            versions.iter_mut().for_each(|version| version.set(name, shared.clone()));
        }
    }

    let columns = versions.iter_mut().filter_map(|v| v.get_mut("additionalPrinterColumns"));
    for column in columns.flat_map(Value::items_mut) {
        move_field(column, "JSONPath", &["jsonPath"]);
    }
    spec.set("versions", Value::Array(versions));

    if let Some(conversion) = spec.get_mut("conversion") {
        move_field(conversion, "webhookClientConfig", &["webhook", "clientConfig"]);
        let review_versions = "conversionReviewVersions";
        move_field(conversion, review_versions, &["webhook", review_versions]);
    }
}

fn move_field(object: &mut Value, from: &str, to: &[&str]) {
    if let Some(value) = object.remove(from) {
        object.set_at(to, value);
    }
}
