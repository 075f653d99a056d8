//! Formats values as Go does, for messages and annotations that must match upstream.

use apimachinery::value::Value;

/// Capitalizes field names, because upstream's messages print internal Go structs.
pub(crate) fn to_go_field_names(v: &Value) -> Value {
    match v.parsed() {
        Value::Array(items) => Value::Array(items.iter().map(to_go_field_names).collect()),
        Value::Object(map) => {
            let mut out = apimachinery::value::Map::with_capacity(map.len());
            for (key, value) in map.iter() {
                let (first, rest) = key.split_at(key.chars().next().map_or(0, char::len_utf8));
                out.insert(format!("{}{rest}", first.to_uppercase()), to_go_field_names(value));
            }

            Value::Object(out)
        }
        other => other.clone(),
    }
}

/// Names the type of decoded JSON like Go's `%T`.
pub(crate) fn dynamic_type_name(value: &Value) -> &'static str {
    match value {
        Value::Null => "<nil>",
        Value::Bool(_) => "bool",
        Value::Int(_) => "int64",
        Value::Float(_) => "float64",
        Value::Str(_) => "string",
        Value::Array(_) => "[]interface {}",
        Value::Object(_) | Value::Raw(_) => "map[string]interface {}",
    }
}

/// Formats JSON with the members in `order` first.
pub(crate) fn format_json_in_order(v: &Value, order: &[&str]) -> String {
    match v.parsed() {
        Value::Array(items) => {
            format!(
                "[{}]",
                items
                    .iter()
                    .map(|item| format_json_in_order(item, order))
                    .collect::<Vec<_>>()
                    .join(",")
            )
        }
        Value::Object(map) => {
            let mut fields: Vec<(&str, &Value)> = map.iter().collect();
            let rank = |key: &str| order.iter().position(|k| *k == key).unwrap_or(order.len());
            fields.sort_by_key(|(key, _)| rank(key));

            let members = fields.iter().map(|(key, value)| {
                format!("{}:{}", Value::from(*key), format_json_in_order(value, order))
            });
            format!("{{{}}}", members.collect::<Vec<_>>().join(","))
        }
        other => other.to_string(),
    }
}

/// Formats an unstructured value as Go's `%#v` does.
pub(crate) fn format_go_syntax(v: &Value) -> String {
    match v.parsed() {
        Value::Null => "interface {}(nil)".to_owned(),
        Value::Array(items) => {
            let items: Vec<String> = items.iter().map(format_go_syntax).collect();
            format!("[]interface {{}}{{{}}}", items.join(", "))
        }
        Value::Object(map) => {
            let members: Vec<String> = map
                .iter()
                .map(|(key, value)| format!("{key:?}:{}", format_go_syntax(value)))
                .collect();
            format!("map[string]interface {{}}{{{}}}", members.join(", "))
        }
        scalar => scalar.to_string(),
    }
}
