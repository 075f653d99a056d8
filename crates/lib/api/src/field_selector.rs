//! Field selectors, such as `spec.nodeName=node-1,status.phase!=Failed`.
//!
//! Each resource declares which fields can be selected. Upstream: `k8s.io/apimachinery/pkg/fields`.

use crate::resource::Resource;
use apimachinery::error::{ApiError, Result};
use apimachinery::selector::MAX_SELECTOR_BYTES;
use apimachinery::value::Value;

/// One requirement on a field.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct FieldRequirement {
    /// The field label, such as `spec.nodeName`.
    pub field: String,
    /// The value to compare with.
    pub value: String,
    /// `true` for `=`, `false` for `!=`.
    pub equals: bool,
}

/// A field selector. It matches if all its requirements do.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct FieldSelector {
    /// The requirements in the order of their sorted terms.
    pub requirements: Vec<FieldRequirement>,
}

impl FieldSelector {
    /// Parses a selector such as `a=b,c!=d`. A backslash escapes `,`, `=` and itself.
    pub fn parse(text: &str) -> Result<Self> {
        if text.len() > MAX_SELECTOR_BYTES {
            return Err(ApiError::bad_request("field selector is too long"));
        }

        let mut requirements = Vec::new();
        let mut terms = split_terms(text);
        terms.sort_unstable();

        for term in terms {
            if term.is_empty() {
                continue;
            }

            let invalid_term = || {
                ApiError::BadRequest(format!(
                    "invalid selector: '{text}'; can't understand '{term}'"
                ))
            };

            let (field, op, value) = split_operator(term).ok_or_else(invalid_term)?;
            if field.is_empty() && value.is_empty() {
                continue;
            }

            requirements.push(FieldRequirement {
                field: field.to_owned(),
                value: unescape(value)?,
                equals: op != "!=",
            });
        }

        Ok(Self { requirements })
    }

    /// Rejects field labels that `resource` does not support.
    pub fn validate(&self, resource: &Resource) -> Result<()> {
        for r in &self.requirements {
            if resource.selectable.iter().any(|f| f.label == r.field) {
                continue;
            }

            // Kinds with their own selectable fields use a different message upstream.
            let has_custom_labels = resource.custom || resource.has_own_field_labels();
            return Err(ApiError::BadRequest(if has_custom_labels {
                format!("field label not supported: {}", r.field)
            } else {
                format!(
                    "{:?} is not a known field selector: only \"metadata.name\", \
                     \"metadata.namespace\"",
                    r.field
                )
            }));
        }

        Ok(())
    }

    /// Returns whether the object matches.
    pub fn matches(&self, resource: &Resource, object: &Value) -> bool {
        self.requirements
            .iter()
            .all(|r| (field_value(resource, object, &r.field) == r.value) == r.equals)
    }

    /// Returns the value that the selector requires a field to equal, if any. Used for reads by
    /// name.
    pub fn requires_exact_match(&self, field: &str) -> Option<&str> {
        self.requirements.iter().find(|r| r.equals && r.field == field).map(|r| r.value.as_str())
    }

    /// Returns whether the selector has no requirements.
    pub fn is_empty(&self) -> bool {
        self.requirements.is_empty()
    }
}

fn split_terms(text: &str) -> Vec<&str> {
    let mut out = Vec::new();
    let mut start = 0;
    let mut escaped = false;

    for (i, c) in text.char_indices() {
        match c {
            _ if escaped => escaped = false,
            '\\' => escaped = true,
            ',' => {
                out.push(&text[start..i]);
                start = i + 1;
            }
            _ => {}
        }
    }

    out.push(&text[start..]);
    out
}

fn split_operator(term: &str) -> Option<(&str, &str, &str)> {
    let i = term.find(['=', '!'])?;
    let op = ["==", "!=", "="].into_iter().find(|op| term[i..].starts_with(op))?;
    Some((&term[..i], op, &term[i + op.len()..]))
}

fn unescape(text: &str) -> Result<String> {
    let invalid = |detail| Err(ApiError::BadRequest(format!("invalid field selector: {detail}")));

    let mut out = String::with_capacity(text.len());
    let mut chars = text.chars();
    while let Some(c) = chars.next() {
        match c {
            '\\' => match chars.next() {
                Some(c @ ('\\' | ',' | '=')) => out.push(c),
                other => {
                    return invalid(format!(
                        "invalid escape sequence: \\{}",
                        String::from_iter(other)
                    ));
                }
            },
            ',' | '=' => return invalid(format!("unescaped character in value: {}", u32::from(c))),
            c => out.push(c),
        }
    }

    Ok(out)
}

/// Returns the value of a selectable field as a string.
pub fn field_value(resource: &Resource, object: &Value, label: &str) -> String {
    let Some(field) = resource.selectable.iter().find(|f| f.label == label) else {
        return String::new();
    };

    for path in &field.paths {
        let value = path.iter().try_fold(object, |v, key| v.get(key));
        match value {
            Some(Value::Str(s)) if !s.is_empty() => return s.to_string(),
            Some(v @ (Value::Bool(_) | Value::Int(_))) => return v.to_string(),
            Some(Value::Array(ips)) => {
                let first = ips.first().map(|ip| ip["ip"].text().to_owned());
                return first.unwrap_or_default();
            }
            _ => {}
        }
    }

    // An absent field of a built-in kind reads as the zero value of its type.
    match field.paths.first().and_then(|p| scalar_type_at(resource, p)) {
        _ if resource.custom => String::new(),
        Some("bool") => "false".to_owned(),
        Some("int") => "0".to_owned(),
        _ => String::new(),
    }
}

/// Returns `bool` or `int` if the schema gives the field at `path` that type.
fn scalar_type_at(resource: &Resource, path: &[apimachinery::schema::Str]) -> Option<&'static str> {
    use apimachinery::schema::Shape;
    let mut ty = &*resource.schema;
    for (i, name) in path.iter().enumerate() {
        let f = ty.field(name)?;
        match &f.shape {
            Shape::Object(inner) => ty = inner,
            Shape::Bool if i + 1 == path.len() => return Some("bool"),
            Shape::Int32 | Shape::Int64 if i + 1 == path.len() => return Some("int"),
            _ => return None,
        }
    }

    None
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn field_selectors_parse() {
        let s = FieldSelector::parse("a=b\\,c,d!=e").unwrap();
        assert_eq!(s.requires_exact_match("a"), Some("b,c"));
        assert!(!s.requirements[1].equals);
        assert!(FieldSelector::parse("abc").is_err());
    }

    proptest::proptest! {
        #[test]
        fn parser_never_panics(text in "[a-c=!(),<> \\\\inot]{0,24}") {
            let _ = FieldSelector::parse(&text);
        }
    }
}
