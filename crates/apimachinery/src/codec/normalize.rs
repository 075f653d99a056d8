//! Brings a tree that was made in memory, as by a patch, into the form in which JSON of its type is read.

use super::json::{Complaint, Parse, go_name, is_custom, leaf, mismatch, prefix, zero};
use super::{DecodeError, Decoded};
use crate::schema::{Place, Shape, Type};
use crate::value::Value;

/// Checks an already parsed tree against `ty`, as `decode` does, for patched objects.
pub fn conform(value: Value, ty: &Type) -> std::result::Result<Decoded, DecodeError> {
    conform_named(value, ty, None)
}

/// The same where only members that `patch` names can be wrong; all of them where there is none.
pub fn conform_named<'t>(
    mut value: Value,
    ty: &'t Type,
    patch: Option<&'t Value>,
) -> std::result::Result<Decoded, DecodeError> {
    let mut c = Conformer { strict: Vec::new(), path: Vec::new(), patch };
    c.object(&mut value, ty).map_err(|e| e.within(ty))?;
    Ok(Decoded { value, strict: c.strict.into_iter().map(Complaint::render).collect() })
}

/// The checks of a parser, on a tree that is changed in place.
struct Conformer<'t> {
    strict: Vec<Complaint>,
    path: Vec<&'t str>,
    patch: Option<&'t Value>,
}

impl<'t> Conformer<'t> {
    fn object(&mut self, value: &mut Value, ty: &'t Type) -> Parse<()> {
        let Value::Object(map) = value else {
            *value = mismatch(value, ty.custom, &self.path, &go_name(ty))?;
            return Ok(());
        };
        let (mut wrong, mut last) = (None, Place::default());
        map.retain(|key, v| {
            let named = !self.path.is_empty() || self.patch.is_none_or(|patch| patch.has(key));
            if wrong.is_some() || !named {
                return true;
            }
            let Some(field) = ty.next_field(key, &mut last) else {
                if !ty.preserve_unknown {
                    Complaint::add(&mut self.strict, false, key);
                }
                return ty.preserve_unknown;
            };
            let from = self.strict.len();
            self.path.push(&field.name);
            wrong = self.shaped(v, &field.shape, is_custom(ty, key, self.path.len())).err();
            self.path.pop();
            prefix(&mut self.strict, from, key);
            !v.is_null() || field.nullable || ty.custom
        });
        wrong.map_or(Ok(()), Err)
    }

    fn shaped(&mut self, value: &mut Value, shape: &'t Shape, custom: bool) -> Parse<()> {
        let settle = |v: &mut Value, item: &Shape| {
            if v.is_null() && !custom {
                *v = zero(item);
            }
        };

        // These shapes accept any object, so there is no need to parse one that is still raw JSON.
        // All others must be checked: a JSON patch can copy raw JSON from anywhere in the object.
        if value.as_unread().is_some() && matches!(shape, Shape::RawObject | Shape::Json) {
            return Ok(());
        }

        match (shape, value.open()) {
            (Shape::Object(ty), v @ Value::Object(_)) => self.object(v, ty)?,
            (Shape::List(item), Value::Array(list)) => {
                for (i, v) in list.iter_mut().enumerate() {
                    let from = self.strict.len();
                    self.shaped(v, &item.shape, custom)?;
                    if self.strict.len() > from {
                        prefix(&mut self.strict, from, &format!("[{i}]"));
                    }
                    settle(v, &item.shape);
                }
            }
            (Shape::Map(item), Value::Object(map)) => {
                for (key, v) in map.iter_mut() {
                    let from = self.strict.len();
                    self.shaped(v, &item.shape, custom)?;
                    prefix(&mut self.strict, from, key);
                    settle(v, &item.shape);
                }
            }
            (_, v) => *v = leaf(std::mem::take(v), shape, custom, &self.path)?,
        }
        Ok(())
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn raw_json_is_checked_against_the_schema() {
        let pod_schema = crate::schema::find("io.k8s.api.core.v1.Pod").unwrap();
        let mut pod = Value::object();
        pod.set("spec", Value::unread(r#"{"containers":7}"#));

        assert!(conform(pod, pod_schema).is_err());
    }
}
