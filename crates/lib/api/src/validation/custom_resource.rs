//! Validates custom resources against their CRD's OpenAPI schema and CEL rules.
//!
//! Upstream: `k8s.io/apiextensions-apiserver/pkg/apiserver/validation`.

pub(crate) mod cel;
pub(crate) mod extensions;
pub(crate) mod openapi;
mod scalars;
mod scale;

use std::sync::Arc;

use self::openapi::child_path;
use crate::expressions::validation_rules::{RuleTree, TypedSchema};
use crate::resource::Resource;
use ::cel::Env;
use apimachinery::Subresource;
use apimachinery::error::{FieldErrors, FieldReason};
use apimachinery::value::Value;

/// Validates a custom resource against its version's OpenAPI schema and CEL rules.
///
/// Values that are unchanged from `old` are exempt (validation ratcheting, KEP-4008).
pub fn validate_custom_resource(
    resource: &Resource,
    object: &Value,
    old: Option<&Value>,
    errs: &mut FieldErrors,
) {
    let schema = &resource.schema.openapi;
    openapi::validate_root(schema, (object, old), errs);
    validate_extensions(resource, object, old, errs);
}

/// Validates an update through the status subresource. Of the OpenAPI schema, only the part for
/// `status` applies.
pub fn validate_custom_status(
    resource: &Resource,
    object: &Value,
    old: &Value,
    errs: &mut FieldErrors,
) {
    if let Some(status) = object.get("status") {
        let schema = &resource.schema.openapi["properties"]["status"];
        openapi::validate_at("status", schema, (status, old.get("status")), errs);
    }
    validate_extensions(resource, object, Some(old), errs);
}

/// Validates what Kubernetes adds to OpenAPI: scale paths, embedded resources, list types and CEL
/// rules.
fn validate_extensions(
    resource: &Resource,
    object: &Value,
    old: Option<&Value>,
    errs: &mut FieldErrors,
) {
    let schema = &resource.schema.openapi;
    if let Some(paths) = &resource.scale {
        scale::validate_scale_fields(paths, (object, old), errs);
    }

    let embedded_errors = |object| extensions::embedded_resource_errors("", schema, object);
    let new_errors = embedded_errors(object);
    if !new_errors.is_empty() && old.is_none_or(|old| embedded_errors(old) != new_errors) {
        errs.extend(new_errors);
    }

    // List types are not enforced on an object that already violates one.
    let list_errors = |object| extensions::list_type_errors(schema, object);
    let new_errors = list_errors(object);
    if !new_errors.is_empty() && old.is_none_or(|old| list_errors(old).is_empty()) {
        errs.extend(new_errors);
    }

    let compile = || {
        RuleTree::compile(&TypedSchema::resource_root(schema), Env::compile_stored).map(Arc::new)
    };
    let Some(rules) = resource.validation_rules.get_or_init(compile) else { return };

    // CEL rules rely on types, size limits and required fields, so they run only if those checks
    // passed.
    if !errs.iter().any(|error| blocks_rules(&error.reason)) {
        cel::validate_rules(rules, schema, (object, old), errs);
    } else {
        let text = "some validation rules were not checked because the object was invalid; correct the existing errors to \
                    complete validation";
        errs.invalid(NIL_PATH, Value::Null, text);
    }
}

fn blocks_rules(reason: &FieldReason) -> bool {
    use FieldReason::{NotSupported, Required, TooLong, TooMany, TypeInvalid};
    matches!(reason, NotSupported(..) | Required(_) | TooLong(_) | TooMany(..) | TypeInvalid(..))
}

/// Rejects non-nullable nulls left by a server-side apply to `subresource`. Other writes prune such
/// nulls.
pub fn validate_applied_nulls(
    resource: &Resource,
    object: &Value,
    subresource: Option<Subresource>,
) -> FieldErrors {
    let mut errs = FieldErrors::new();
    for (name, v) in object.members() {
        let is_written = !resource.has_status_subresource
            || (name == "status") == (subresource == Some(Subresource::Status));
        if is_written && name != "metadata" {
            validate_nulls(name, &resource.schema.openapi["properties"][name], v, &mut errs);
        }
    }

    errs
}

fn validate_nulls(path: &str, schema: &Value, value: &Value, errs: &mut FieldErrors) {
    if schema.is_null() {
        return;
    }
    if value.is_null() && !schema.has("default") && schema["nullable"].as_bool() != Some(true) {
        openapi::validate_value(path, schema, (value, None), errs, 0);
    }

    for (key, member) in value.members() {
        let schema = schema["properties"].get(key).unwrap_or(&schema["additionalProperties"]);
        validate_nulls(&child_path(path, key), schema, member, errs);
    }

    for (i, item) in value.items().iter().enumerate() {
        validate_nulls(&format!("{path}[{i}]"), &schema["items"], item, errs);
    }
}

/// A new value and, on update, its old value.
type ValueAndOld<'a> = (&'a Value, Option<&'a Value>);

/// The field path of errors for which upstream reports none.
const NIL_PATH: &str = "<nil>";
