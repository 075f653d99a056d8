//! The ValidatingAdmissionPolicy and MutatingAdmissionPolicy admission plugins, which evaluate CEL
//! expressions. A policy takes effect only through a binding.
//!
//! See <https://kubernetes.io/docs/reference/access-authn-authz/validating-admission-policy/> and
//! <https://kubernetes.io/docs/reference/access-authn-authz/mutating-admission-policy/>.

use std::collections::BTreeMap;
use std::sync::Arc;

use api::resource::Resource;
use apimachinery::error::ApiError;
use apimachinery::selector::LabelSelector;
use apimachinery::value::Value;

use super::AdmissionAttributes;
use super::audit_annotations;
use super::matching::{
    Activation, is_exempt, match_resource, object_resource, request_namespace, to_versioned,
};
use crate::authorization::rbac::Attributes;
use crate::conversion;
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

/// Returns the policy bindings that match the request. `kind` is `validating` or `mutating`.
///
/// # Errors
///
/// Denies the request if a binding's parameters cannot be resolved, unless its `failurePolicy` is
/// `Ignore`.
pub(super) async fn matching_policies(
    attrs: &AdmissionAttributes<'_>,
    kind: &str,
) -> Result<Vec<BoundPolicy>, ApiError> {
    let cache = &attrs.storage.cache;
    let bindings = cache.resource(&[kind, "admissionpolicybindings"].concat());
    let mut matching = Vec::new();

    if bindings.len() == 0 || is_exempt(attrs) {
        return Ok(matching);
    }

    let policies = cache.resource(&format!("{kind}admissionpolicies"));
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

        let label = if kind == "validating" { "ValidatingAdmissionPolicy" } else { "policy" };
        let name =
            format!("{label} '{name}' with binding '{}'", apimachinery::meta::name(&binding));

        match resolve_params(attrs, &policy, &binding).await {
            Ok(params) => matching.push(BoundPolicy { name, policy, binding, resource, params }),
            Err(_) if policy["spec"]["failurePolicy"].text() == "Ignore" => {}
            Err(error) => {
                return Err(denied(attrs, "Invalid", format!("{name} denied request: {error}")));
            }
        }
    }

    Ok(matching)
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
    let bound_policies = matching_policies(attrs, "validating").await?;
    let mut first_denial = None;
    let mut annotations = AuditAnnotationCollector::default();

    for bound_policy in &bound_policies {
        let namespace_object = request_namespace(attrs);
        let versioned = to_versioned(attrs, bound_policy.resource.clone()).await?;

        for params in &bound_policy.params {
            let activation =
                Activation::new(attrs, &versioned, namespace_object.as_deref(), params);
            let result = evaluate_policy(&bound_policy.policy["spec"], activation).await;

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

    let name = match apimachinery::meta::name(attrs.object) {
        "" => apimachinery::meta::generate_name(attrs.object),
        name => name,
    };

    let resource = attrs.request.resource.resource_name();
    ApiError::Denied { resource, name: name.to_owned(), message, code }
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

/// Evaluates a policy's match conditions, validations and audit annotations.
async fn evaluate_policy(spec: &Value, mut activation: Activation) -> ValidateResult<'_> {
    let mut result = ValidateResult::default();
    let fails_closed = spec["failurePolicy"].text() != "Ignore";
    let on_error = |expression_index, message| {
        fails_closed.then(|| Violation { expression_index, reason: "Invalid".to_owned(), message })
    };

    match activation.matches_conditions(&spec["matchConditions"]).await {
        Ok(true) => {}
        Ok(false) => return result,
        Err(error) => {
            result.violations.extend(on_error(0, error.to_string()));
            return result;
        }
    }

    activation.bind_variables(&spec["variables"]).await;
    for (expression_index, rule) in spec["validations"].items().iter().enumerate() {
        let expression = rule["expression"].text();
        match activation.eval_bool(expression).await {
            Ok(true) => {}
            Ok(false) => result.violations.push(Violation {
                expression_index,
                reason: rule["reason"].text().to_owned(),
                message: failure_message(rule, expression, &activation).await,
            }),
            Err(error) => {
                let message = format!("expression '{expression}' resulted in error: {error}");
                result.violations.extend(on_error(expression_index, message));
            }
        }
    }

    for annotation in spec["auditAnnotations"].items() {
        match annotation_value(annotation["valueExpression"].text(), &activation).await {
            Ok(value) if !value.is_empty() => {
                result.annotations.insert(annotation["key"].text(), value);
            }
            Err(error) if fails_closed => {
                result.annotation_error.get_or_insert_with(|| error.to_string());
            }
            _ => {}
        }
    }

    result
}

/// Evaluates the `valueExpression` of an audit annotation. An empty result omits the annotation.
async fn annotation_value(
    expression: &str,
    activation: &Activation,
) -> Result<String, PolicyError> {
    match activation.eval(expression).await {
        Ok(cel::Val::Null) => Ok(String::new()),
        Ok(cel::Val::String(text)) => {
            Ok(crate::audit::truncate(text.trim(), MAX_AUDIT_ANNOTATION_BYTES).to_owned())
        }
        Ok(_) => Err(PolicyError::Evaluation(format!(
            "valueExpression '{expression}' resulted in unsupported return type. Return type must \
             be either string or null."
        ))),
        Err(error) => Err(PolicyError::Evaluation(format!(
            "expression '{expression}' resulted in error: {error}"
        ))),
    }
}

/// Returns the message for a failed validation: its `messageExpression`, else its `message`, else a
/// default.
async fn failure_message(rule: &Value, expression: &str, activation: &Activation) -> String {
    let evaluated = match rule["messageExpression"].text() {
        "" => None,
        text => activation.eval(text).await.ok(),
    };

    match (evaluated, rule["message"].text()) {
        (Some(cel::Val::String(text)), _) if text.trim().lines().count() == 1 => text.to_string(),
        (_, "") => format!("failed expression: {}", expression.trim()),
        (_, message) => message.trim().to_owned(),
    }
}

/// The MutatingAdmissionPolicy plugin: applies one policy and returns whether the object changed.
///
/// # Errors
///
/// Denies the request if the policy fails, unless its `failurePolicy` is `Ignore`.
pub(super) async fn mutate(
    attrs: &mut AdmissionAttributes<'_>,
    bound_policy: &BoundPolicy,
) -> Result<bool, ApiError> {
    let namespace_object = request_namespace(attrs);
    let spec = &bound_policy.policy["spec"];
    let before = attrs.object.clone();

    for params in &bound_policy.params {
        match apply_mutations(attrs, bound_policy, namespace_object.as_deref(), params).await {
            Ok(object) => *attrs.object = object,
            Err(error) if spec["failurePolicy"].text() == "Ignore" => {
                tracing::info!(
                                    policy = bound_policy.name,
                %error,
                "ignoring failed mutating admission policy"
                                );
            }
            Err(error) => {
                let message = format!("{} denied request: {error}", bound_policy.name);
                return Err(denied(attrs, "Invalid", message));
            }
        }
    }

    Ok(*attrs.object != before)
}

/// Why a policy could not be evaluated. Its `failurePolicy` decides what happens to the request.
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
    /// An expression, patch, conversion or parameter lookup failed with this message.
    #[error("{0}")]
    Evaluation(String),
}

impl PolicyError {
    fn evaluation(error: impl ToString) -> Self {
        Self::Evaluation(error.to_string())
    }
}

/// Applies the policy's mutations for one parameter object and returns the result.
async fn apply_mutations(
    attrs: &AdmissionAttributes<'_>,
    bound_policy: &BoundPolicy,
    namespace_object: Option<&Value>,
    params: &Value,
) -> Result<Value, PolicyError> {
    let spec = &bound_policy.policy["spec"];
    let mut versioned = to_versioned(attrs, bound_policy.resource.clone())
        .await
        .map_err(|error| PolicyError::evaluation(error.message()))?;
    let mut activation = Activation::new(attrs, &versioned, namespace_object, params);

    if !activation
        .matches_conditions(&spec["matchConditions"])
        .await
        .map_err(PolicyError::evaluation)?
    {
        return Ok(attrs.object.clone());
    }

    activation.bind_variables(&spec["variables"]).await;
    let target = object_resource(attrs, &bound_policy.resource);
    for mutation in spec["mutations"].items() {
        let is_apply_configuration = mutation["patchType"].text() == "ApplyConfiguration";
        let kind = if is_apply_configuration { "applyConfiguration" } else { "jsonPatch" };
        let evaluated = activation.eval_mutation(mutation[kind]["expression"].text()).await;
        let evaluated =
            evaluated.and_then(|evaluated| evaluated.to_json()).map_err(PolicyError::evaluation)?;

        let new = match is_apply_configuration {
            true => api::managedfields::merge_untracked(&versioned.object, &evaluated, target),
            false => {
                apimachinery::patch::json::apply(versioned.object.clone().into_owned(), &evaluated)
            }
        };

        let new = new.map_err(|error| PolicyError::evaluation(error.message()))?;
        let new = apimachinery::codec::normalize(new, &target.schema);
        *versioned.object.to_mut() =
            new.map_err(|error| PolicyError::evaluation(error.message()))?.value;
        activation = activation.with_object(&versioned.object);
    }

    let new = conversion::convert_between(
        &attrs.storage.cache,
        &versioned.object,
        target,
        attrs.resource,
    )
    .await;
    new.map_err(|error| PolicyError::evaluation(error.message()))
}

/// Resolves the binding's `paramRef`. Returns a single `Null` if the policy has no parameters.
async fn resolve_params(
    attrs: &AdmissionAttributes<'_>,
    policy: &Value,
    binding: &Value,
) -> Result<Vec<Value>, PolicyError> {
    let kind = &policy["spec"]["paramKind"];
    let reference = &binding["spec"]["paramRef"];
    if kind.is_null() || reference.is_null() {
        return Ok(vec![Value::Null]);
    }

    let resource = param_resource(attrs.storage, kind)?;
    let namespace = match reference["namespace"].text() {
        "" if resource.namespaced => attrs.request.namespace.as_str(),
        ref_namespace if resource.namespaced || ref_namespace.is_empty() => ref_namespace,
        _ => return Err(PolicyError::NamespaceForClusterScopedParams),
    };

    let mut params = Vec::new();
    let name = reference["name"].text();
    if name.is_empty() {
        let selector = LabelSelector::from_object(&reference["selector"]);
        let selector = selector.map_err(|error| PolicyError::evaluation(error.message()))?;
        let prefix = if resource.namespaced { format!("{namespace}/") } else { String::new() };
        let entries = attrs.storage.resource_cache(&resource).list(&prefix, "");
        params
            .extend(entries.iter().map(|(_, entry)| entry.parse()).filter(|o| selector.matches(o)));
    } else {
        let object = attrs.storage.get_consistent(&resource, namespace, name).await;
        params.extend(
            object
                .map_err(|error| PolicyError::evaluation(error.message()))?
                .map(|entry| entry.parse()),
        );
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
