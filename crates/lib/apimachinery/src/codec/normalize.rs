//! Normalizes a tree built in memory, for example by a patch, into the form that decoding its JSON
//! would give.

use super::json::{
    ParseResult, StrictError, StrictErrorKind, go_type_name, is_custom_field, normalize_leaf,
    prefix_error_paths, prune_mismatched, sort_custom_errors, type_mismatch, zero_value,
};
use super::{DecodeError, Decoded};
use crate::schema::{FieldCursor, Shape, Type, json_schema_props_type};
use crate::value::Value;

/// Checks and normalizes a parsed tree against `ty`, as `decode` does for text. Used for patched
/// objects.
pub fn normalize(value: Value, ty: &Type) -> std::result::Result<Decoded, DecodeError> {
    normalize_patched(value, ty, None)
}

/// Like `normalize`, but checks only the top-level fields that `patch` contains, or all of them if
/// it is `None`.
pub fn normalize_patched<'t>(
    mut value: Value,
    ty: &'t Type,
    patch: Option<&'t Value>,
) -> std::result::Result<Decoded, DecodeError> {
    let mut normalizer = Normalizer { strict_errors: Vec::new(), path: Vec::new(), patch };
    normalizer.normalize_object(&mut value, ty).map_err(|e| e.with_struct_name(ty))?;
    if ty.custom {
        sort_custom_errors(&mut normalizer.strict_errors);
    }

    Ok(Decoded {
        value,
        strict_errors: normalizer.strict_errors.into_iter().map(StrictError::render).collect(),
    })
}

/// Applies the JSON parser's checks to a tree, in place.
struct Normalizer<'t> {
    strict_errors: Vec<StrictError>,
    path: Vec<&'t str>,
    patch: Option<&'t Value>,
}

impl<'t> Normalizer<'t> {
    fn normalize_object(&mut self, value: &mut Value, ty: &'t Type) -> ParseResult<()> {
        let Value::Object(map) = value else {
            *value = type_mismatch(value, ty.custom, &self.path, &go_type_name(ty))?;
            return Ok(());
        };

        let mut error = None;
        let mut cursor = FieldCursor::default();
        map.retain(|key, v| {
            let needs_check =
                !self.path.is_empty() || self.patch.is_none_or(|patch| patch.has(key));
            if error.is_some() || !needs_check {
                return true;
            }

            let Some(field) = ty.next_field(key, &mut cursor) else {
                if !ty.preserve_unknown {
                    StrictError::add(&mut self.strict_errors, StrictErrorKind::Unknown, key);
                }
                return ty.preserve_unknown;
            };

            let first_error = self.strict_errors.len();
            self.path.push(&field.name);
            error = self
                .normalize_value(v, &field.shape, is_custom_field(ty, key, self.path.len()))
                .err();
            self.path.pop();
            prefix_error_paths(&mut self.strict_errors, first_error, key);

            !v.is_null() || field.nullable || ty.custom
        });

        error.map_or(Ok(()), Err)
    }

    fn normalize_value(
        &mut self,
        value: &mut Value,
        shape: &'t Shape,
        custom: bool,
    ) -> ParseResult<()> {
        let replace_null = |v: &mut Value, item: &Shape| {
            if v.is_null() && !custom {
                *v = zero_value(item);
            }
        };

        // These shapes accept any object, so there is no need to parse one that is still raw JSON.
        // All others must be checked: a JSON patch can copy raw JSON from anywhere in the object.
        if value.as_raw_json().is_some() && matches!(shape, Shape::RawObject | Shape::Json) {
            return Ok(());
        }

        match (shape, value.parsed_mut()) {
            (Shape::Object(ty), v @ Value::Object(_)) => self.normalize_object(v, ty)?,
            (Shape::List(item), Value::Array(list)) => {
                for (i, v) in list.iter_mut().enumerate() {
                    let first_error = self.strict_errors.len();
                    self.normalize_value(v, &item.shape, custom)?;

                    if self.strict_errors.len() > first_error {
                        prefix_error_paths(&mut self.strict_errors, first_error, &format!("[{i}]"));
                    }

                    replace_null(v, &item.shape);
                }
            }
            (Shape::Map(item), Value::Object(map)) => {
                for (key, v) in map.iter_mut() {
                    let first_error = self.strict_errors.len();
                    self.normalize_value(v, &item.shape, custom)?;
                    prefix_error_paths(&mut self.strict_errors, first_error, key);
                    replace_null(v, &item.shape);
                }
            }
            (Shape::SchemaOr(_), v @ Value::Object(_)) => {
                let first_error = self.strict_errors.len();
                self.normalize_object(v, json_schema_props_type())?;
                self.strict_errors.truncate(first_error);
            }
            (_, v) if custom => prune_mismatched(v, shape, &mut self.strict_errors),
            (_, v) => *v = normalize_leaf(std::mem::take(v), shape, custom, &self.path)?,
        }
        Ok(())
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn raw_json_is_checked_against_the_schema() {
        let pod_schema = crate::schema::find_type("io.k8s.api.core.v1.Pod").unwrap();
        let mut pod = Value::object();
        pod.set("spec", crate::codec::json::parse_lazily(r#"{"containers":7}"#));

        assert!(normalize(pod, pod_schema).is_err());
    }
}
