//! Completes objects: defaults of the schema, then those of the kind, then the canonical form.
//!
//! The canonical form is what a Go server would write back: optional values that are empty disappear unless absence
//! and emptiness differ (pointers), required ones are always there.

use crate::catalog::Resource;
use apimachinery::schema::{Field, Place, Shape, Type};
use apimachinery::value::{Map, Value};

pub mod kinds;
pub mod pod;

/// Applies all defaults of `resource` and brings the object into canonical form.
pub fn apply(object: &mut Value, resource: &Resource) {
    fill(object, resource, Empties::Written);
}

/// The same for an object as it will be stored.
pub fn finish(object: &mut Value, resource: &Resource) {
    fill(object, resource, Empties::Default);
}

fn fill(object: &mut Value, resource: &Resource, empties: Empties) {
    if resource.custom {
        custom(object, &resource.schema);
        return;
    }
    if let Some(f) = resource.defaults {
        f(object);
    }
    complete(object, &resource.schema, empties);
}

/// An object of type `ty` with nothing set, as a server makes it before reading: without defaults.
pub fn zero(ty: &Type) -> Value {
    let mut v = Value::object();
    complete(&mut v, ty, Empties::Zero);
    v
}

/// Brings an object of type `ty` into canonical form, schema defaults included.
pub fn canonicalize(object: &mut Value, ty: &Type) {
    complete(object, ty, Empties::Default);
}

/// What becomes of values that are absent or empty.
#[derive(Clone, Copy, PartialEq, Eq)]
enum Empties {
    /// Their zero value.
    Zero,
    /// Their default.
    Default,
    /// The same, but an empty list that somebody wrote where one is always shown stays until it is stored: its writer
    /// owns it.
    Written,
}

fn complete(object: &mut Value, ty: &Type, empties: Empties) {
    let Value::Object(map) = object else { return };
    // A type has many more fields than an object has members.
    let mut last = Place::default();
    map.retain(|key, v| {
        let Some(field) = ty.next_field(key, &mut last) else { return true };
        walk(v, &field.shape, empties);
        let written = empties == Empties::Written && field.keep && v.as_array().is_some();
        let empty = (v.is_null() && !field.keep) || (!field.pointer && v.is_empty() && !written);
        !empty
    });
    for field in ty.fields.filled() {
        if (field.keep || empties != Empties::Zero) && !map.contains_key(&field.name) {
            settle_absent(map, field, empties);
        }
    }
}

/// A value that is absent or was empty becomes its default or its zero value.
fn settle_absent(map: &mut Map, field: &Field, empties: Empties) {
    if empties != Empties::Zero && !field.default.is_empty() {
        if let Ok(v) = apimachinery::codec::json::parse(field.default.as_bytes()) {
            map.insert(field.name.as_ref(), v);
        }
        return;
    }
    let zero = match &field.shape {
        _ if field.pointer => Value::Null,
        Shape::Object(ty) => {
            let mut v = Value::object();
            complete(&mut v, ty, empties);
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

fn walk(value: &mut Value, shape: &Shape, empties: Empties) {
    // What is still text is as it was stored: complete.
    match (shape, value) {
        (Shape::Object(ty), v @ Value::Object(_)) => complete(v, ty, empties),
        (Shape::SchemaOr(_), Value::Array(items)) => {
            items.iter_mut().for_each(|v| walk(v, shape, empties))
        }
        (Shape::SchemaOr(_), v) => {
            complete(v, apimachinery::codec::protobuf::schema_type(), empties)
        }
        (Shape::List(item), Value::Array(items)) if is_deep(&item.shape) => {
            items.iter_mut().for_each(|v| walk(v, &item.shape, empties));
        }
        (Shape::Map(item), Value::Object(map)) if is_deep(&item.shape) => {
            map.iter_mut().for_each(|(_, v)| walk(v, &item.shape, empties));
        }
        _ => {}
    }
}

fn is_deep(shape: &Shape) -> bool {
    matches!(shape, Shape::Object(_) | Shape::List(_) | Shape::Map(_) | Shape::SchemaOr(_))
}

/// Defaults of a custom schema: for absent members, and for `null` where that is no value. Without a default such a `null` goes.
fn custom(object: &mut Value, ty: &Type) {
    let Value::Object(map) = object else { return };
    for field in ty.fields.iter() {
        let stays = match map.get_mut(&field.name) {
            Some(value) => custom_value(value, field),
            None => {
                if let Some(mut value) = custom_default(field) {
                    custom_value(&mut value, field);
                    map.insert(field.name.as_ref(), value);
                }
                true
            }
        };
        if !stays {
            map.remove(&field.name);
        }
    }
}

fn custom_default(field: &apimachinery::schema::Field) -> Option<Value> {
    let text = Some(field.default.as_bytes()).filter(|text| !text.is_empty())?;
    apimachinery::codec::json::parse(text).ok()
}

/// Fills in a value and all below it; whether it is one then.
fn custom_value(value: &mut Value, field: &apimachinery::schema::Field) -> bool {
    if value.is_null() && !field.nullable {
        let Some(default) = custom_default(field) else { return false };
        *value = default;
    }
    match (&field.shape, value.open()) {
        // The metadata of an object, or of one within it.
        (Shape::Object(ty), value) if !ty.custom => canonicalize(value, ty),
        (Shape::Object(ty), value) => custom(value, ty),
        (Shape::List(item), Value::Array(items)) => {
            for value in items {
                custom_value(value, item);
            }
        }
        (Shape::Map(item), Value::Object(map)) => map.retain(|_, value| custom_value(value, item)),
        _ => {}
    }
    true
}
