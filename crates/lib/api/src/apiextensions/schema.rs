//! Queries on the OpenAPI schema of a CRD version.

use std::collections::HashSet;

use apimachinery::strfmt;
use apimachinery::value::Value;

/// Returns the type of a schema node as error messages name it. Empty if any type is allowed.
pub(crate) fn type_name(schema: &Value) -> &str {
    if schema["x-kubernetes-int-or-string"].as_bool() == Some(true) {
        "integer,string"
    } else {
        schema["type"].text()
    }
}

/// Returns a node's `format`, unless it is unknown or does not apply to the node's type.
///
/// Upstream: `StripUnsupportedFormatsPostProcessorForVersion`.
pub(crate) fn enforced_format(schema: &Value) -> Option<&str> {
    schema["format"].as_str().filter(|format| match type_name(schema) {
        "" | "string" | "integer,string" => strfmt::validate(format, "").is_some(),
        "integer" => matches!(*format, "int32" | "int64"),
        "number" => matches!(*format, "float" | "double"),
        _ => false,
    })
}

/// Iterates over a schema and all the schemas nested in it, parents first.
pub(crate) fn all_nodes(root: &Value) -> impl Iterator<Item = &Value> {
    let mut stack = vec![root];
    std::iter::from_fn(move || {
        let node = stack.pop()?;
        let children = node.get("items").into_iter();
        let children = children
            .chain(["allOf", "anyOf", "oneOf"].into_iter().flat_map(|list| node[list].items()))
            .chain(node.get("not"))
            .chain(node["properties"].members().map(|(_, property)| property))
            .chain(node.get("additionalProperties"));

        stack.extend(children.rev());
        Some(node)
    })
}

/// Iterates over the schema nodes of all versions of a CRD.
pub(crate) fn all_crd_nodes(crd: &Value) -> impl Iterator<Item = &Value> {
    let versions = crd["spec"]["versions"].items().iter();
    versions.flat_map(|version| all_nodes(&version["schema"]["openAPIV3Schema"]))
}

/// Warns about each format that is not enforced, unless the old CRD had it too.
pub(crate) fn format_warnings(new: &Value, old: Option<&Value>, out: &mut Vec<String>) {
    let mut seen: HashSet<&str> = old.into_iter().flat_map(unrecognized_formats).collect();
    let introduced = unrecognized_formats(new).filter(|format| seen.insert(format));
    out.extend(introduced.map(|format| format!("unrecognized format {format:?}")));
}

fn unrecognized_formats(crd: &Value) -> impl Iterator<Item = &str> {
    let unenforced = all_crd_nodes(crd).filter(|node| enforced_format(node).is_none());
    unenforced.filter_map(|node| node["format"].as_str())
}

#[cfg(test)]
mod tests {
    use super::*;
    use apimachinery::json;

    #[test]
    fn only_new_unrecognized_formats_produce_warnings() {
        let crd = |properties: Value| json!({"spec": {"versions": [{"schema": {"openAPIV3Schema": {"properties": properties}}}]}});
        let old = crd(json!({"a": {"type": "string", "format": "shade"}}));
        let new = crd(json!({
            "a": {"type": "string", "format": "shade"},
            "b": {"type": "array", "items": {"type": "integer", "format": "date"}},
            "c": {"type": "string", "format": "date-time"},
        }));

        let mut warnings = Vec::new();
        format_warnings(&new, Some(&old), &mut warnings);
        assert_eq!(warnings, [r#"unrecognized format "date""#]);
    }
}
