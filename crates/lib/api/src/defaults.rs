//! Defaulting: applies the kind's and the schema's defaults, and puts objects in canonical form.

use crate::resource::Resource;
use apimachinery::canonical::{canonicalize, canonicalize_keeping_lists};
use apimachinery::schema::{Shape, Type};
use apimachinery::value::Value;

pub mod kinds;

/// Applies all defaults of `resource` to a decoded object and canonicalizes it.
pub fn apply_defaults(object: &mut Value, resource: &Resource) {
    apply_then(object, resource, canonicalize_keeping_lists);
}

/// Like `apply_defaults`, for an object that is about to be stored: explicit empty lists are
/// dropped too.
pub fn finalize_for_storage(object: &mut Value, resource: &Resource) {
    apply_then(object, resource, canonicalize);
}

fn apply_then(object: &mut Value, resource: &Resource, canonicalize: fn(&mut Value, &Type)) {
    if resource.custom {
        default_custom_object(object, &resource.schema);
        return;
    }

    if let Some(f) = resource.defaults {
        f(object);
    }
    canonicalize(object, &resource.schema);
}

/// Applies CRD schema defaults to absent fields and non-nullable nulls. A non-nullable null without
/// a default is pruned.
pub fn default_custom_object(object: &mut Value, ty: &Type) {
    let Value::Object(map) = object else { return };
    for field in ty.fields.iter() {
        let keep = match map.get_mut(&field.name) {
            Some(value) => default_custom_value(value, field),
            None => {
                if let Some(mut value) = schema_default(field) {
                    default_custom_value(&mut value, field);
                    map.insert(field.name.as_ref(), value);
                }
                true
            }
        };

        if !keep {
            map.remove(&field.name);
        }
    }
}

fn schema_default(field: &apimachinery::schema::Field) -> Option<Value> {
    let text = Some(field.default.as_bytes()).filter(|text| !text.is_empty())?;
    apimachinery::codec::json::parse(text).ok()
}

/// Applies defaults to a value and its descendants. Returns `false` if the value is a null that
/// must be pruned.
fn default_custom_value(value: &mut Value, field: &apimachinery::schema::Field) -> bool {
    if value.is_null() && !field.nullable {
        let Some(default) = schema_default(field) else { return false };
        *value = default;
    }

    match (&field.shape, value.parsed_mut()) {
        // This is the `metadata` of the root or of an embedded resource.
        (Shape::Object(ty), value) if !ty.custom => canonicalize(value, ty),
        (Shape::Object(ty), value) => default_custom_object(value, ty),
        (Shape::List(item), Value::Array(items)) => {
            for value in items {
                default_custom_value(value, item);
            }
        }
        (Shape::Map(item), Value::Object(map)) => {
            map.retain(|_, value| default_custom_value(value, item))
        }
        _ => {}
    }

    true
}
