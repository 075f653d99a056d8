//! Admission policies: rules that a cluster makes for itself, as expressions.
//!
//! Specified by <https://kubernetes.io/docs/reference/access-authn-authz/validating-admission-policy/> and
//! <https://kubernetes.io/docs/reference/access-authn-authz/mutating-admission-policy/>. A policy counts where a binding
//! brings it into force. Not there: audit annotations.

use std::sync::Arc;

use api::catalog::Resource;
use apimachinery::error::ApiError;
use apimachinery::selector::LabelSelector;
use apimachinery::value::Value;

use super::Review;
use super::matching::{Scene, exempt, kind_of, meant, place, seen};
use crate::authorization::rbac::Attributes;
use crate::registry::Api;

/// A policy that a binding brings into force for a write.
pub(super) struct Bound {
    /// As messages name it: policy and binding.
    pub(super) name: String,
    pub(super) policy: Arc<Value>,
    binding: Arc<Value>,
    /// The row in whose version it speaks of the write.
    resource: Arc<Resource>,
    /// What its parameters may be; one `Null` for a policy without.
    params: Vec<Value>,
}

/// The policies of a kind that are in force for a write; `kind` begins the names of both resources.
///
/// # Errors
/// The refusal of one whose parameters are missing.
pub(super) async fn bound(review: &Review<'_>, kind: &str) -> Result<Vec<Bound>, ApiError> {
    let cache = &review.api.cache;
    let bindings = cache.shelf(&[kind, "admissionpolicybindings"].concat());
    let mut found = Vec::new();
    if bindings.len() == 0 || exempt(review) {
        return Ok(found);
    }
    let policies = cache.shelf(&format!("{kind}admissionpolicies"));
    let place = place(review);
    for (_, binding) in bindings.list("", "") {
        let binding = binding.tree();
        let name = binding["spec"]["policyName"].text();
        let Some(policy) = policies.get(name).map(|entry| entry.tree()) else { continue };
        let narrower = &binding["spec"]["matchResources"];
        let meant = |constraints| meant(review, constraints, place.as_deref());
        let Some(resource) = meant(&policy["spec"]["matchConstraints"]) else { continue };
        if !narrower.is_null() && meant(narrower).is_none() {
            continue;
        }
        let what = if kind == "validating" { "ValidatingAdmissionPolicy" } else { "policy" };
        let name = format!("{what} '{name}' with binding '{}'", apimachinery::meta::name(&binding));
        match params(review, &policy, &binding).await {
            Ok(params) => found.push(Bound { name, policy, binding, resource, params }),
            Err(_) if policy["spec"]["failurePolicy"].text() == "Ignore" => {}
            Err(why) => {
                return Err(denied(review, "Invalid", format!("{name} denied request: {why}")));
            }
        }
    }
    Ok(found)
}

/// Holds a write against all validating policies in force.
///
/// # Errors
/// The refusal of the first policy whose binding denies.
pub(super) async fn validate(review: &mut Review<'_>) -> Result<(), ApiError> {
    for bound in bound(review, "validating").await? {
        let place = place(review);
        let mut found = Vec::new();
        let seen = seen(review, bound.resource).await?;
        for params in &bound.params {
            let scene = Scene::set(review, &seen, place.as_deref(), params);
            found.extend(violations(&bound.policy["spec"], scene));
        }
        drop(seen);
        for (reason, why) in found {
            let actions = bound.binding["spec"]["validationActions"].items();
            let acts = |action: &str| actions.iter().any(|a| a.text() == action);
            if acts("Deny") {
                let message = format!("{} denied request: {why}", bound.name);
                return Err(denied(review, &reason, message));
            }
            if acts("Warn") {
                let text = format!("Validation failed for {}: {why}", bound.name);
                review.request.warnings.add([text]);
            }
        }
    }
    Ok(())
}

fn denied(review: &Review<'_>, reason: &str, message: String) -> ApiError {
    let code = match reason {
        "Unauthorized" => 401,
        "Forbidden" => 403,
        "RequestEntityTooLarge" => 413,
        _ => 422,
    };
    let name = match apimachinery::meta::name(review.object) {
        "" => apimachinery::meta::generate_name(review.object),
        name => name,
    };
    let resource = review.request.resource.resource_name();
    ApiError::Denied { resource, name: name.to_owned(), message, code }
}

/// What a write breaks of a policy: reason and message of each.
fn violations(spec: &Value, mut scene: Scene) -> Vec<(String, String)> {
    let ignores = spec["failurePolicy"].text() == "Ignore";
    let fails = |why: String| if ignores { Vec::new() } else { vec![("Invalid".to_owned(), why)] };
    match scene.meets(&spec["matchConditions"]) {
        Ok(true) => {}
        Ok(false) => return Vec::new(),
        Err(error) => return fails(error.to_string()),
    }
    scene.define(&spec["variables"]);
    let mut found = Vec::new();
    for rule in spec["validations"].items() {
        let text = rule["expression"].text();
        match scene.holds(text) {
            Ok(true) => {}
            Ok(false) => found.push((rule["reason"].text().to_owned(), said(rule, text, &scene))),
            Err(error) => {
                found.extend(fails(format!("expression '{text}' resulted in error: {error}")));
            }
        }
    }
    found
}

/// What is said of a broken rule.
fn said(rule: &Value, expression: &str, scene: &Scene) -> String {
    let made = match rule["messageExpression"].text() {
        "" => None,
        text => scene.run(text).ok(),
    };
    match (made, rule["message"].text()) {
        (Some(cel::Val::Text(text)), _) if text.trim().lines().count() == 1 => text.to_string(),
        (_, "") => format!("failed expression: {}", expression.trim()),
        (_, message) => message.trim().to_owned(),
    }
}

/// Changes an object as a mutating policy says. Whether anything changed.
///
/// # Errors
/// The policy's refusal when it cannot be followed, unless it ignores that.
pub(super) async fn mutate(review: &mut Review<'_>, bound: &Bound) -> Result<bool, ApiError> {
    let place = place(review);
    let spec = &bound.policy["spec"];
    let before = review.object.clone();
    for params in &bound.params {
        match changed(review, bound, place.as_deref(), params).await {
            Ok(object) => *review.object = object,
            Err(why) if spec["failurePolicy"].text() == "Ignore" => {
                tracing::info!(policy = bound.name, why, "ignored");
            }
            Err(why) => {
                let message = format!("{} denied request: {why}", bound.name);
                return Err(denied(review, "Invalid", message));
            }
        }
    }
    Ok(*review.object != before)
}

async fn changed(
    review: &Review<'_>,
    bound: &Bound,
    place: Option<&Value>,
    params: &Value,
) -> Result<Value, String> {
    let spec = &bound.policy["spec"];
    let mut seen = seen(review, bound.resource.clone()).await.map_err(|error| error.message())?;
    let mut scene = Scene::set(review, &seen, place, params);
    if !scene.meets(&spec["matchConditions"]).map_err(|error| error.to_string())? {
        return Ok(review.object.clone());
    }
    scene.define(&spec["variables"]);
    let row = kind_of(review, &bound.resource);
    for mutation in spec["mutations"].items() {
        let applies = mutation["patchType"].text() == "ApplyConfiguration";
        let kind = if applies { "applyConfiguration" } else { "jsonPatch" };
        let made = scene.make(mutation[kind]["expression"].text());
        let made = made.and_then(|made| made.value()).map_err(|error| error.to_string())?;
        let new = match applies {
            true => api::managedfields::merged(&seen.object, &made, row),
            false => apimachinery::patch::json::apply(seen.object.clone().into_owned(), &made),
        };
        let new = new.map_err(|error| error.message())?;
        let new = apimachinery::codec::conform(new, &row.schema);
        *seen.object.to_mut() = new.map_err(|error| error.message())?.value;
        scene = scene.with_object(&seen.object);
    }
    let new = review.api.converted(&seen.object, row, review.resource).await;
    new.map_err(|error| error.message())
}

/// The objects that the policy's parameters are; one `null` for a policy without.
async fn params(
    review: &Review<'_>,
    policy: &Value,
    binding: &Value,
) -> Result<Vec<Value>, String> {
    let (kind, reference) = (&policy["spec"]["paramKind"], &binding["spec"]["paramRef"]);
    if kind.is_null() || reference.is_null() {
        return Ok(vec![Value::Null]);
    }
    let resource = param_resource(review.api, kind)?;
    let namespace = match reference["namespace"].text() {
        "" if resource.namespaced => review.request.namespace.as_str(),
        given if resource.namespaced || given.is_empty() => given,
        _ => {
            let why = "paramRef.namespace must not be provided for a cluster-scoped `paramKind`";
            return Err(format!("failed to configure binding: {why}"));
        }
    };
    let mut found = Vec::new();
    let name = reference["name"].text();
    if name.is_empty() {
        let selector = LabelSelector::from_object(&reference["selector"]);
        let selector = selector.map_err(|error| error.message())?;
        let prefix = if resource.namespaced { format!("{namespace}/") } else { String::new() };
        let all = review.api.shelf(&resource).list(&prefix, "");
        found.extend(all.iter().map(|(_, entry)| entry.parse()).filter(|o| selector.matches(o)));
    } else {
        let object = review.api.find(&resource, namespace, name).await;
        found.extend(object.map_err(|error| error.message())?.map(|entry| entry.parse()));
    }
    match (found.is_empty(), reference["parameterNotFoundAction"].text()) {
        (true, "Allow") => Ok(Vec::new()),
        (true, _) => Err(
            "failed to configure binding: no params found for policy binding with `Deny` parameterNotFoundAction"
                .to_owned(),
        ),
        _ => Ok(found),
    }
}

/// A policy can tell what its parameters hold: who names them in it or in a binding must be allowed to read them.
///
/// # Errors
/// 422 for one who is not.
pub(super) async fn author_reads_params(review: &Review<'_>) -> Result<(), ApiError> {
    let (row, spec) = (review.resource, &review.object["spec"]);
    if row.group != "admissionregistration.k8s.io" {
        return Ok(());
    }
    let binds = row.plural.strip_suffix("policybindings");
    let field = if binds.is_some() { "paramRef" } else { "paramKind" };
    let kept = |key: &str| review.old.is_some_and(|old| old["spec"][key] == spec[key]);
    if spec[field].is_null() || (kept(field) && kept("policyName")) {
        return Ok(());
    }
    let kind = if let Some(stem) = binds {
        review.api.catch_up().await?;
        let policies = review.api.cache.shelf(&format!("{stem}policies"));
        let policy = policies.get(spec["policyName"].text());
        policy.map(|entry| entry.tree()["spec"]["paramKind"].clone()).unwrap_or_default()
    } else {
        spec[field].clone()
    };
    // What is not known yet may become anything.
    let of = param_resource(review.api, &kind).ok();
    let (group, resource) = of.as_ref().map_or(("*", "*"), |of| (&*of.group, &*of.plural));
    let [namespace, name] = ["namespace", "name"].map(|key| spec["paramRef"][key].text());
    let verb = if spec["paramRef"].has("selector") { "list" } else { "get" };
    let ask = Attributes { verb, group, resource, namespace, name, ..Attributes::default() };
    if review.api.authorizer.allows(&review.request.user, &ask) {
        return Ok(());
    }
    let mut errors = apimachinery::error::FieldErrors::new();
    let why = format!("the user must have {verb:?} permission on what {field} refers to");
    errors.forbidden(format!("spec.{field}"), why);
    Err(ApiError::invalid(&row.group, &row.kind, apimachinery::meta::name(review.object), errors))
}

fn param_resource(api: &Api, kind: &Value) -> Result<Arc<Resource>, String> {
    let (version, name) = (kind["apiVersion"].text(), kind["kind"].text());
    let (group, version) = apimachinery::meta::split_api_version(version);
    let found = api.catalog.load().find_kind(group, version, name).cloned();
    found.ok_or_else(|| {
        format!("failed to configure policy: failed to find resource referenced by paramKind: '{group}/{version}, Kind={name}'")
    })
}
