//! The ValidatingAdmissionPolicy and MutatingAdmissionPolicy admission plugins, which evaluate CEL
//! expressions. A policy takes effect only through a binding.
//!
//! See <https://kubernetes.io/docs/reference/access-authn-authz/validating-admission-policy/> and
//! <https://kubernetes.io/docs/reference/access-authn-authz/mutating-admission-policy/>.

pub(super) mod mutating;

use std::collections::BTreeMap;
use std::sync::Arc;

use api::expressions::usable_message;
use api::resource::Resource;
use apimachinery::error::ApiError;
use apimachinery::selector::LabelSelector;
use apimachinery::value::Value;
use cel::{CostBudget, Val};

use super::AdmissionAttributes;
use super::activation::{Activation, ExpressionError};
use super::audit_annotations;
use super::matching::{is_exempt, match_resource, object_name, request_namespace, to_versioned};
use super::programs::Programs;
use crate::authorization::backup_secrets::is_backup_secret;
use crate::authorization::rbac::Attributes;
use crate::storage::Storage;

/// Maximum size of the value of one of a policy's `auditAnnotations`.
const MAX_AUDIT_ANNOTATION_BYTES: usize = 10 << 10;

/// A policy and one of its bindings that match the request.
pub(super) struct BoundPolicy {
    /// The policy and binding names, formatted for messages.
    pub(super) name: String,
    pub(super) policy: Arc<Value>,
    binding: Arc<Value>,
    /// The resource version in which the policy sees the request.
    resource: Arc<Resource>,
    /// The parameter objects, or a single `Null` if the policy has no parameters.
    params: Vec<Value>,
}

#[derive(Clone, Copy, PartialEq, Eq)]
pub(super) enum PolicyKind {
    Validating,
    Mutating,
}

/// Returns the policy bindings that match the request, ordered by the names of policy and binding.
///
/// # Errors
///
/// Denies the request if a binding's parameters cannot be resolved, unless its `failurePolicy` is
/// `Ignore`.
pub(super) async fn matching_policies(
    attrs: &AdmissionAttributes<'_>,
    kind: PolicyKind,
) -> Result<Vec<BoundPolicy>, ApiError> {
    let cache = &attrs.storage.cache;
    let prefix = if kind == PolicyKind::Validating { "validating" } else { "mutating" };
    let bindings = cache.resource(&[prefix, "admissionpolicybindings"].concat());
    let mut matching = Vec::new();

    if bindings.len() == 0 || is_exempt(attrs) {
        return Ok(matching);
    }

    let policies = cache.resource(&format!("{prefix}admissionpolicies"));
    let namespace_object = request_namespace(attrs);
    for (_, binding) in bindings.list("", "") {
        let binding = binding.parsed();
        let name = binding["spec"]["policyName"].text();
        let Some(policy) = policies.get(name).map(|entry| entry.parsed()) else { continue };
        let binding_constraints = &binding["spec"]["matchResources"];
        let match_constraints =
            |constraints| match_resource(attrs, constraints, namespace_object.as_deref());
        let Some(resource) = match_constraints(&policy["spec"]["matchConstraints"]) else {
            continue;
        };

        if !binding_constraints.is_null() && match_constraints(binding_constraints).is_none() {
            continue;
        }

        let label =
            if kind == PolicyKind::Validating { "ValidatingAdmissionPolicy" } else { "policy" };
        let bound_name =
            format!("{label} '{name}' with binding '{}'", apimachinery::meta::name(&binding));

        let error = match resolve_params(attrs, &policy, &binding).await {
            Ok(params) => {
                matching.push(BoundPolicy { name: bound_name, policy, binding, resource, params });
                continue;
            }
            Err(_) if !fails_closed(&policy["spec"]) => continue,
            Err(error) => error,
        };

        // An error in the policy itself does not name the binding.
        let subject = match (&error, kind) {
            (PolicyError::UnknownParamKind(_), PolicyKind::Validating) => {
                format!("{label} '{name}'")
            }
            (PolicyError::UnknownParamKind(_), PolicyKind::Mutating) => format!("{label} {name:?}"),
            _ => bound_name,
        };
        let message = format!("{subject} denied request: {error}");
        return Err(match kind {
            PolicyKind::Validating => denied(attrs, "Invalid", message),
            PolicyKind::Mutating => mutation_denied(attrs, "Forbidden", vec![message]),
        });
    }

    matching.sort_by(|a, b| {
        apimachinery::meta::name(&a.policy).cmp(apimachinery::meta::name(&b.policy))
    });
    Ok(matching)
}

/// Returns whether a policy denies the requests that it cannot evaluate.
fn fails_closed(spec: &Value) -> bool {
    spec["failurePolicy"].text() != "Ignore"
}

/// The ValidatingAdmissionPolicy plugin: evaluates every matching policy.
///
/// # Errors
///
/// Returns the first violation whose binding has the `Deny` action, or the first audit annotation
/// that cannot be evaluated.
pub(super) async fn validate(attrs: &mut AdmissionAttributes<'_>) -> Result<(), ApiError> {
    if !attrs.plugins.policies.validating {
        return Ok(());
    }

    // The policies after a denial still run, for their warnings and audit annotations.
    let bound_policies = matching_policies(attrs, PolicyKind::Validating).await?;
    let mut first_denial = None;
    let mut annotations = AuditAnnotationCollector::default();

    for bound_policy in &bound_policies {
        let spec = &bound_policy.policy["spec"];
        let programs = Programs::cached(spec);
        let versioned = to_versioned(attrs, bound_policy.resource.clone()).await?;

        for params in &bound_policy.params {
            let activation = Activation::new(&programs, attrs, &versioned, params);
            let mut result = ValidateResult::default();
            match evaluate_policy(spec, &programs, activation).await {
                Ok(evaluated) => result = evaluated,
                Err(error) => result.add_error(spec, 0, &error),
            }

            first_denial = first_denial.or(apply_actions(attrs, bound_policy, &result).err());
            annotations.add(apimachinery::meta::name(&bound_policy.policy), result.annotations);
        }
    }

    annotations.publish();
    first_denial.map_or(Ok(()), Err)
}

/// Applies the binding's `validationActions` to the result of one evaluation.
fn apply_actions(
    attrs: &AdmissionAttributes<'_>,
    bound_policy: &BoundPolicy,
    result: &ValidateResult<'_>,
) -> Result<(), ApiError> {
    let BoundPolicy { name, binding, .. } = bound_policy;
    let actions = binding["spec"]["validationActions"].items();
    let has_action = |action: &str| actions.iter().any(|a| a.text() == action);

    for Violation { expression_index, message, .. } in &result.violations {
        if has_action("Audit") {
            audit_annotations::validation_failure(binding, *expression_index, message);
        }
        if has_action("Warn") {
            attrs.request.warnings.add([format!("Validation failed for {name}: {message}")]);
        }
    }

    let deny = |reason, message| denied(attrs, reason, format!("{name} denied request: {message}"));
    if let Some(violation) = result.violations.first().filter(|_| has_action("Deny")) {
        return Err(deny(&violation.reason, &violation.message));
    }

    // As upstream, this denies the request whatever the actions are.
    result.annotation_error.as_ref().map_or(Ok(()), |message| Err(deny("Invalid", message)))
}

/// The distinct values of each policy's `auditAnnotations` across its bindings and parameters, by
/// policy name and key.
#[derive(Default)]
struct AuditAnnotationCollector<'a>(BTreeMap<(&'a str, &'a str), Vec<String>>);

impl<'a> AuditAnnotationCollector<'a> {
    fn add(&mut self, policy: &'a str, annotations: BTreeMap<&'a str, String>) {
        for (key, value) in annotations {
            let values = self.0.entry((policy, key)).or_default();
            if !values.contains(&value) {
                values.push(value);
            }
        }
    }

    fn publish(self) {
        for ((policy, key), values) in self.0 {
            audit_annotations::annotate_for(policy, key, &values.join(", "));
        }
    }
}

fn denied(attrs: &AdmissionAttributes<'_>, reason: &str, message: String) -> ApiError {
    let code = match reason {
        "Unauthorized" => 401,
        "Forbidden" => 403,
        "RequestEntityTooLarge" => 413,
        _ => 422,
    };

    let resource = attrs.request.resource.resource_name();
    ApiError::Denied { resource, name: denied_name(attrs), message, code }
}

fn mutation_denied(
    attrs: &AdmissionAttributes<'_>,
    reason: &'static str,
    causes: Vec<String>,
) -> ApiError {
    let resource = attrs.request.resource.resource_name();
    ApiError::MutationDenied { resource, name: denied_name(attrs), reason, causes }
}

fn denied_name(attrs: &AdmissionAttributes<'_>) -> String {
    match object_name(attrs) {
        "" => apimachinery::meta::generate_name(attrs.object).to_owned(),
        name => name.to_owned(),
    }
}

/// A failed validation of a policy.
#[derive(Debug)]
struct Violation {
    /// The position in the policy's `validations`.
    expression_index: usize,
    /// The `Status` reason, such as `Invalid`.
    reason: String,
    message: String,
}

/// The result of evaluating a validating policy with one parameter object.
#[derive(Debug, Default)]
struct ValidateResult<'a> {
    violations: Vec<Violation>,
    /// The `auditAnnotations` that have a value, by key.
    annotations: BTreeMap<&'a str, String>,
    /// Why an audit annotation could not be evaluated, unless the policy ignores failures.
    annotation_error: Option<String>,
}

impl ValidateResult<'_> {
    /// Records an expression that failed to evaluate, unless the policy ignores failures.
    fn add_error(&mut self, spec: &Value, expression_index: usize, error: &ExpressionError) {
        if fails_closed(spec) {
            let reason = "Invalid".to_owned();
            self.violations.push(Violation {
                expression_index,
                reason,
                message: error.to_string(),
            });
        }
    }
}

/// Evaluates a policy's match conditions, validations and audit annotations.
///
/// # Errors
///
/// Fails as a whole if a match condition fails or a cost budget runs out.
async fn evaluate_policy<'a>(
    spec: &'a Value,
    programs: &Programs,
    mut activation: Activation<'_>,
) -> Result<ValidateResult<'a>, ExpressionError> {
    let mut result = ValidateResult::default();
    if !activation.matches_conditions().await? {
        return Ok(result);
    }

    let mut budget = CostBudget::VALIDATION;
    for (index, rule) in spec["validations"].items().iter().enumerate() {
        match activation.evaluate(&programs.validations[index], &mut budget).await {
            Ok(Val::Bool(true)) => {}
            Ok(_) => {
                let message = activation.evaluate(&programs.messages[index], &mut budget).await;
                let message = message.ok().as_ref().and_then(usable_message);
                result.violations.push(Violation {
                    expression_index: index,
                    reason: rule["reason"].text().to_owned(),
                    message: message.unwrap_or_else(|| static_message(rule)),
                });
            }
            Err(error @ ExpressionError::Budget(_)) => return Err(error),
            Err(error) => result.add_error(spec, index, &error),
        }
    }

    let mut budget = CostBudget::VALIDATION;
    for (annotation, value) in
        spec["auditAnnotations"].items().iter().zip(&programs.audit_annotations)
    {
        match activation.evaluate(value, &mut budget).await {
            Ok(Val::String(text)) if !text.trim().is_empty() => {
                let text = crate::audit::truncate(text.trim(), MAX_AUDIT_ANNOTATION_BYTES);
                result.annotations.insert(annotation["key"].text(), text.to_owned());
            }
            Err(error @ ExpressionError::Budget(_)) => return Err(error),
            Err(error) if fails_closed(spec) => {
                result.annotation_error.get_or_insert_with(|| error.to_string());
            }
            _ => {}
        }
    }

    Ok(result)
}

/// Returns the message of a failed validation that has no usable `messageExpression`.
fn static_message(rule: &Value) -> String {
    match rule["message"].text().trim() {
        "" => format!("failed expression: {}", rule["expression"].text().trim()),
        message => message.to_owned(),
    }
}

/// Why a policy's parameters cannot be resolved.
#[derive(Debug, thiserror::Error)]
enum PolicyError {
    #[error("failed to configure policy: failed to find resource referenced by paramKind: '{0}'")]
    UnknownParamKind(String),
    #[error(
        "failed to configure binding: paramRef.namespace must not be provided for a \
         cluster-scoped `paramKind`"
    )]
    NamespaceForClusterScopedParams,
    #[error(
        "failed to configure binding: no params found for policy binding with `Deny` \
         parameterNotFoundAction"
    )]
    ParamsNotFound,
    #[error(
        "failed to configure binding: cannot use namespaced paramRef in policy binding that \
         matches cluster-scoped resources"
    )]
    NoNamespaceForParams,
    #[error("failed to configure binding: {}", .0.message())]
    Lookup(ApiError),
}

/// Resolves the binding's `paramRef`. Returns a single `Null` if the policy has no parameters.
async fn resolve_params(
    attrs: &AdmissionAttributes<'_>,
    policy: &Value,
    binding: &Value,
) -> Result<Vec<Value>, PolicyError> {
    let kind = &policy["spec"]["paramKind"];
    let reference = &binding["spec"]["paramRef"];
    let resource = (!kind.is_null()).then(|| param_resource(attrs.storage, kind)).transpose()?;
    let Some(resource) = resource.filter(|_| !reference.is_null()) else {
        return Ok(vec![Value::Null]);
    };

    let namespace = match reference["namespace"].text() {
        "" if resource.namespaced && attrs.request.namespace.is_empty() => {
            return Err(PolicyError::NoNamespaceForParams);
        }
        "" if resource.namespaced => attrs.request.namespace.as_str(),
        ref_namespace if resource.namespaced || ref_namespace.is_empty() => ref_namespace,
        _ => return Err(PolicyError::NamespaceForClusterScopedParams),
    };

    let mut params = Vec::new();
    let name = reference["name"].text();
    if name.is_empty() {
        let selector = LabelSelector::from_object(&reference["selector"]);
        let selector = selector.map_err(PolicyError::Lookup)?;
        let prefix = if resource.namespaced { format!("{namespace}/") } else { String::new() };
        attrs.storage.check_decodable(&resource, namespace, None).map_err(PolicyError::Lookup)?;
        let entries = attrs.storage.resource_cache(&resource).list(&prefix, "");
        params
            .extend(entries.iter().map(|(_, entry)| entry.parse()).filter(|o| selector.matches(o)));
    } else {
        let object = attrs.storage.get_consistent(&resource, namespace, name).await;
        params.extend(object.map_err(PolicyError::Lookup)?.map(|entry| entry.parse()));
    }

    // The author of a policy needs only the permission to list its parameters.
    if resource.group.is_empty() && resource.plural == "secrets" {
        params.retain(|secret| {
            !is_backup_secret(
                apimachinery::meta::namespace(secret),
                apimachinery::meta::name(secret),
            )
        });
    }

    match (params.is_empty(), reference["parameterNotFoundAction"].text()) {
        (true, "Allow") => Ok(Vec::new()),
        (true, _) => Err(PolicyError::ParamsNotFound),
        _ => Ok(params),
    }
}

/// Requires the author of a policy or binding to have read access to its parameters, because a
/// policy can reveal their contents.
///
/// # Errors
///
/// Returns 422 if the user lacks that access.
pub(super) async fn authorize_param_access(
    attrs: &AdmissionAttributes<'_>,
) -> Result<(), ApiError> {
    let target = attrs.resource;
    let spec = &attrs.object["spec"];
    if target.group != "admissionregistration.k8s.io" {
        return Ok(());
    }

    let binding_prefix = target.plural.strip_suffix("policybindings");
    let field = if binding_prefix.is_some() { "paramRef" } else { "paramKind" };
    let unchanged = |key: &str| attrs.old.is_some_and(|old| old["spec"][key] == spec[key]);

    if spec[field].is_null() || (unchanged(field) && unchanged("policyName")) {
        return Ok(());
    }

    let kind = if let Some(stem) = binding_prefix {
        attrs.storage.wait_until_fresh().await?;
        let policies = attrs.storage.cache.resource(&format!("{stem}policies"));
        let policy = policies.get(spec["policyName"].text());
        policy.map(|entry| entry.parsed()["spec"]["paramKind"].clone()).unwrap_or_default()
    } else {
        spec[field].clone()
    };

    // If the kind cannot be resolved yet, require access to all resources.
    let param_kind = param_resource(attrs.storage, &kind).ok();
    let (group, resource) = param_kind
        .as_ref()
        .map_or(("*", "*"), |param_kind| (&*param_kind.group, &*param_kind.plural));
    let [namespace, name] = ["namespace", "name"].map(|key| spec["paramRef"][key].text());
    let verb = if spec["paramRef"].has("selector") { "list" } else { "get" };
    let attributes = Attributes { verb, group, resource, namespace, name, ..Attributes::default() };

    if attrs.authorizer.allows(&attrs.request.user, &attributes).await {
        return Ok(());
    }

    let mut errors = apimachinery::error::FieldErrors::new();
    let error = format!("the user must have {verb:?} permission on what {field} refers to");
    errors.forbidden(format!("spec.{field}"), error);

    Err(ApiError::invalid(
        &target.group,
        &target.kind,
        apimachinery::meta::name(attrs.object),
        errors,
    ))
}

fn param_resource(storage: &Storage, kind: &Value) -> Result<Arc<Resource>, PolicyError> {
    let version = kind["apiVersion"].text();
    let name = kind["kind"].text();
    let (group, version) = apimachinery::meta::split_api_version(version);
    let resource = storage.catalog.load().find_kind(group, version, name).cloned();

    resource.ok_or_else(|| PolicyError::UnknownParamKind(format!("{group}/{version}, Kind={name}")))
}
