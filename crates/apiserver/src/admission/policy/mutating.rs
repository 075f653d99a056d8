//! The MutatingAdmissionPolicy plugin (KEP-3962).
//!
//! Upstream: `k8s.io/apiserver/pkg/admission/plugin/policy/mutating`.

use api::managedfields::untracked::{self, MergeError};
use api::resource::Resource;
use apimachinery::error::ApiError;
use apimachinery::value::Value;
use cel::admission::Role;
use cel::{CostBudget, EvalError, Val};

use super::{BoundPolicy, fails_closed, mutation_denied};
use crate::admission::AdmissionAttributes;
use crate::admission::activation::{Activation, ExpressionError};
use crate::admission::matching::{object_resource, to_versioned};
use crate::admission::programs::Programs;
use crate::conversion;

/// Why a mutation was not applied.
#[derive(Debug, thiserror::Error)]
enum MutationError {
    #[error(transparent)]
    Expression(#[from] ExpressionError),
    #[error("the result cannot be converted to JSON: {0}")]
    NotJson(#[from] EvalError),
    #[error("type mismatch: JSONPatchType.expression should evaluate to array")]
    NotAList,
    #[error(
        "type mismatch: unexpected type name {actual:?}, expected {expected:?}, which matches \
         field name path from root Object type"
    )]
    TypeName { actual: String, expected: String },
    #[error("error applying patch: {0}")]
    Merge(#[from] MergeError),
    #[error("JSON Patch: {}", .0.message())]
    JsonPatch(ApiError),
    /// The patched object cannot be decoded. As upstream, no `failurePolicy` ignores this.
    #[error("{0}")]
    Decoding(String),
}

/// Applies one policy, and returns whether the object changed.
///
/// # Errors
///
/// Denies the request if a mutation fails. With `failurePolicy: Ignore`, only that one is skipped.
pub(in crate::admission) async fn mutate(
    attrs: &mut AdmissionAttributes<'_>,
    bound_policy: &BoundPolicy,
) -> Result<bool, ApiError> {
    let before = attrs.object.clone();
    let mut failures = Vec::new();
    for params in &bound_policy.params {
        if let Some(mutated) = apply_mutations(attrs, bound_policy, params, &mut failures).await? {
            *attrs.object = mutated;
        }
    }

    let policy = &bound_policy.name;
    if !failures.is_empty() && fails_closed(&bound_policy.policy["spec"]) {
        let causes = failures.iter().map(|error| format!("{policy} denied request: {error}"));
        return Err(mutation_denied(attrs, "Invalid", causes.collect()));
    }

    for error in failures {
        tracing::info!(policy, %error, "ignoring failed mutating admission policy");
    }
    Ok(*attrs.object != before)
}

/// Applies the mutations for one parameter object. Returns `None` if the policy does not match.
async fn apply_mutations(
    attrs: &AdmissionAttributes<'_>,
    bound_policy: &BoundPolicy,
    params: &Value,
    failures: &mut Vec<MutationError>,
) -> Result<Option<Value>, ApiError> {
    let programs = Programs::cached(&bound_policy.policy["spec"]);
    let versioned = to_versioned(attrs, bound_policy.resource.clone()).await?;
    let mut activation = Activation::new(&programs, attrs, &versioned, params);

    let matches = activation.matches_conditions().await;
    if !matches!(matches, Ok(true)) {
        failures.extend(matches.err().map(MutationError::from));
        return Ok(None);
    }

    let resource = object_resource(attrs, &bound_policy.resource);
    let mut object = versioned.object.into_owned();
    for mutation in &programs.mutations {
        let mut budget = CostBudget::VALIDATION;
        let patch = activation.evaluate(mutation, &mut budget).await.map_err(MutationError::from);

        match patch.and_then(|patch| apply_patch(&object, mutation.role, &patch, resource)) {
            Ok(patched) => {
                object = patched;
                activation.set_object(&object);
            }
            Err(MutationError::Decoding(message)) => return Err(ApiError::Internal(message)),
            Err(error) => failures.push(error),
        }
    }

    conversion::convert_between(attrs.dialer, &object, resource, attrs.resource).await.map(Some)
}

fn apply_patch(
    object: &Value,
    role: Role,
    patch: &Val,
    resource: &Resource,
) -> Result<Value, MutationError> {
    // This also rejects a patch that is too large to traverse.
    let json = patch.to_json()?;

    let patched = match (role, patch) {
        (Role::JsonPatch, Val::List(operations)) => {
            operations.iter().try_for_each(check_operation_value)?;
            let patched =
                apimachinery::patch::json::apply_conditionally(object.clone(), json.items());
            patched.map_err(MutationError::JsonPatch)?.unwrap_or_else(|| object.clone())
        }
        (Role::JsonPatch, _) => return Err(MutationError::NotAList),
        _ => {
            check_type_names(patch, "Object")?;
            untracked::merge(object, &json, &resource.schema)?
        }
    };

    let decoded = apimachinery::codec::normalize(patched, &resource.schema);
    let mut decoded = decoded.map_err(|error| MutationError::Decoding(error.message()))?;
    if !resource.custom && !decoded.strict_errors.is_empty() {
        let errors = decoded.strict_errors.join(", ");
        return Err(MutationError::Decoding(format!("strict decoding error: {errors}")));
    }

    // Later mutations see the defaults of what this one added.
    api::defaults::apply_defaults(&mut decoded.value, resource);
    Ok(decoded.value)
}

/// Checks the type names within the `value` of a JSON Patch operation.
fn check_operation_value(operation: &Val) -> Result<(), MutationError> {
    let Val::Map(operation) = operation else { return Ok(()) };
    match operation.get(&Val::text("value")) {
        Some(value) if value.type_name().starts_with("Object") => {
            check_type_names(value, value.type_name())
        }
        _ => Ok(()),
    }
}

/// Checks that each object literal is named after its position, as in `Object{spec: Object.spec{}}`.
fn check_type_names(value: &Val, expected: &str) -> Result<(), MutationError> {
    let map = match value {
        Val::List(items) => {
            return items.iter().try_for_each(|item| check_type_names(item, expected));
        }
        Val::Map(map) => map,
        _ => return Ok(()),
    };

    let type_name = map.object_type_name();
    if let Some(actual) = type_name.filter(|actual| *actual != expected) {
        return Err(MutationError::TypeName { actual: actual.into(), expected: expected.into() });
    }

    map.iter().try_for_each(|(key, member)| match key {
        Val::String(field) if type_name.is_some() => {
            check_type_names(member, &format!("{expected}.{field}"))
        }
        _ => check_type_names(member, expected),
    })
}
