//! Prunes custom resources that were stored under an older schema, or converted between versions.
//! The codecs prune request bodies while they decode them.
//!
//! Upstream: `unstructuredSchemaCoercer` in `k8s.io/apiextensions-apiserver/pkg/apiserver`.

use apimachinery::schema::Type;
use apimachinery::value::Value;

/// Removes the fields that the root type `ty` does not declare, and the nulls that it neither
/// allows nor has a default for.
pub fn prune(object: &mut Value, ty: &Type) {
    // Malformed embedded metadata must not make an object unreadable.
    if let Ok(normalized) = apimachinery::codec::normalize(object.clone(), ty) {
        *object = normalized.value;
    }
    prune_nulls(object, &ty.openapi);
}

fn prune_nulls(value: &mut Value, schema: &Value) {
    for item in value.items_mut() {
        prune_nulls(item, &schema["items"]);
    }

    let Some(members) = value.as_object_mut() else { return };
    members.retain(|key, member| {
        let schema = schema["properties"].get(key).unwrap_or(&schema["additionalProperties"]);
        if schema.as_object().is_none() {
            return true;
        }

        prune_nulls(member, schema);
        !member.is_null() || schema["nullable"].as_bool() == Some(true) || schema.has("default")
    });
}
