//! The canonical form of objects, which is what a Go server would serialize.
//!
//! Empty `omitempty` fields are dropped unless they are pointers, and the other fields are always
//! present.

use crate::schema::{Field, FieldCursor, Shape, Type, json_schema_props_type};
use crate::value::{Map, Value};

/// Returns the Go zero value of `ty`, without defaults.
pub fn zero_object(ty: &Type) -> Value {
    let mut v = Value::object();
    canonicalize_object(&mut v, ty, EmptyFieldMode::Zero);
    v
}

/// Canonicalizes an object of type `ty` and applies its schema defaults.
pub fn canonicalize(object: &mut Value, ty: &Type) {
    canonicalize_object(object, ty, EmptyFieldMode::Default);
}

/// Like [`canonicalize`], but keeps an explicit empty list in a non-`omitempty` field, so that its
/// field manager owns it.
pub fn canonicalize_keeping_lists(object: &mut Value, ty: &Type) {
    canonicalize_object(object, ty, EmptyFieldMode::KeepExplicitLists);
}

/// How absent and empty fields are treated.
#[derive(Clone, Copy, PartialEq, Eq)]
enum EmptyFieldMode {
    /// They get their zero value.
    Zero,
    /// They get their default.
    Default,
    /// Like `Default`, but an explicit empty list in a non-`omitempty` field is kept.
    KeepExplicitLists,
}

fn canonicalize_object(object: &mut Value, ty: &Type, mode: EmptyFieldMode) {
    let Value::Object(map) = object else { return };

    // Iterate over the object, because it has far fewer members than its type has fields.
    let mut cursor = FieldCursor::default();
    map.retain(|key, v| {
        let Some(field) = ty.next_field(key, &mut cursor) else { return true };
        canonicalize_value(v, &field.shape, mode);

        let explicit_list =
            mode == EmptyFieldMode::KeepExplicitLists && field.keep && v.as_array().is_some();
        let is_omitted =
            (v.is_null() && !field.keep) || (!field.pointer && v.is_empty() && !explicit_list);

        !is_omitted
    });

    for field in ty.fields.always_present() {
        if (field.keep || mode != EmptyFieldMode::Zero) && !map.contains_key(&field.name) {
            fill_absent_field(map, field, mode);
        }
    }
}

/// Sets an absent or emptied field to its default or zero value.
fn fill_absent_field(map: &mut Map, field: &Field, mode: EmptyFieldMode) {
    if mode != EmptyFieldMode::Zero && !field.default.is_empty() {
        if let Ok(v) = crate::codec::json::parse(field.default.as_bytes()) {
            map.insert(field.name.as_ref(), v);
        }
        return;
    }

    let zero = match &field.shape {
        _ if field.pointer => Value::Null,
        Shape::Object(ty) => {
            let mut v = Value::object();
            canonicalize_object(&mut v, ty, mode);
            v
        }
        Shape::String => Value::from(""),
        Shape::Bool => Value::Bool(false),
        Shape::Int32 | Shape::Int64 | Shape::IntOrString | Shape::Float | Shape::Number => {
            Value::Int(0)
        }
        Shape::Quantity => Value::from("0"),
        _ => Value::Null,
    };

    map.insert(field.name.as_ref(), zero);
}

fn canonicalize_value(value: &mut Value, shape: &Shape, mode: EmptyFieldMode) {
    // Raw JSON comes from storage and is already canonical.
    match (shape, value) {
        (Shape::Object(ty), v @ Value::Object(_)) => canonicalize_object(v, ty, mode),
        (Shape::SchemaOr(_), Value::Array(items)) => {
            items.iter_mut().for_each(|v| canonicalize_value(v, shape, mode))
        }
        (Shape::SchemaOr(_), v) => canonicalize_object(v, json_schema_props_type(), mode),
        (Shape::List(item), Value::Array(items)) if is_composite(&item.shape) => {
            items.iter_mut().for_each(|v| canonicalize_value(v, &item.shape, mode));
        }
        (Shape::Map(item), Value::Object(map)) if is_composite(&item.shape) => {
            map.iter_mut().for_each(|(_, v)| canonicalize_value(v, &item.shape, mode));
        }
        _ => {}
    }
}

fn is_composite(shape: &Shape) -> bool {
    matches!(shape, Shape::Object(_) | Shape::List(_) | Shape::Map(_) | Shape::SchemaOr(_))
}
