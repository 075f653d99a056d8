//! Shared by the admission policy and admission webhook plugins: rule and selector matching, and
//! the `AdmissionRequest`.

use std::borrow::Cow;
use std::sync::Arc;

use api::resource::Resource;
use apimachinery::Subresource;
use apimachinery::error::ApiError;
use apimachinery::json;
use apimachinery::selector::LabelSelector;
use apimachinery::value::Value;

use super::AdmissionAttributes;
use crate::authorization::backup_secrets::is_backup_secret;
use crate::conversion;
use crate::request::{Action, FieldValidation, WriteOptions};

/// The API groups that are exempt from policies and webhooks, so that a broken one can always be
/// removed, and cannot block authentication or authorization.
const EXEMPT_GROUPS: [&str; 3] =
    ["admissionregistration.k8s.io", "authentication.k8s.io", "authorization.k8s.io"];

/// Returns whether policies and webhooks are skipped for this request.
///
/// The API server's own writes cannot wait for a webhook whose pods depend on them. Writes that
/// result from a binding, a scale (an update without a body) or an eviction were already admitted
/// as that subresource.
pub(super) fn is_exempt(attrs: &AdmissionAttributes<'_>) -> bool {
    let request = attrs.request;
    let already_admitted = match &request.action {
        Action::Get { .. } => attrs.old.is_some(),
        Action::Delete(_) => request.subresource == Some(Subresource::Eviction),
        _ => false,
    };
    EXEMPT_GROUPS.contains(&&*request.resource.group)
        || request.is_internal()
        || already_admitted
        || steers_backups(attrs)
}

/// A user who is no administrator may own a webhook or policy, and must not see or change these.
fn steers_backups(attrs: &AdmissionAttributes<'_>) -> bool {
    let resource = attrs.resource;
    if attrs.is_resource("", "secrets") {
        let metadata = &attrs.object["metadata"];
        let names = [metadata["name"].text(), metadata["generateName"].text()];
        return names.iter().any(|name| is_backup_secret(&attrs.request.namespace, name));
    }

    resource.group == kinds::GROUP && resource.plural == kinds::cluster_config::DEFINITION.plural
}

/// Returns the resource that describes the written object's kind. For some subresources it differs
/// from the requested resource.
pub(super) fn object_resource<'a>(
    attrs: &AdmissionAttributes<'a>,
    matched: &'a Resource,
) -> &'a Resource {
    if has_own_kind(attrs) { attrs.resource } else { matched }
}

/// Returns whether the written object is of another kind than the requested resource, such as a
/// Scale.
fn has_own_kind(attrs: &AdmissionAttributes<'_>) -> bool {
    !std::ptr::eq(attrs.resource, &raw const *attrs.request.resource)
}

/// Returns the request's Namespace object from the watch cache, if any.
pub(super) fn request_namespace(attrs: &AdmissionAttributes<'_>) -> Option<Arc<Value>> {
    let namespace_object = attrs.storage.cache.resource("namespaces").get(&attrs.request.namespace);
    let assumed = || attrs.assumed("Namespace", "", &attrs.request.namespace);
    namespace_object.map(|entry| entry.parsed()).or_else(assumed)
}

/// Returns the admission operation: `CREATE`, `UPDATE`, `DELETE` or `CONNECT`.
pub(super) fn operation(attrs: &AdmissionAttributes<'_>) -> &'static str {
    use Subresource::{Attach, Exec, PortForward, Proxy};

    let is_connect = matches!(attrs.request.subresource, Some(Attach | Exec | PortForward | Proxy));
    match (attrs.is_delete(), attrs.old.is_none()) {
        _ if is_connect => "CONNECT",
        (true, _) => "DELETE",
        (_, true) => "CREATE",
        _ => "UPDATE",
    }
}

/// Matches the request against the selectors and rules in `constraints`. Returns the resource
/// version that matched, which may be an equivalent one under `matchPolicy: Equivalent`, or `None`.
pub(super) fn match_resource(
    attrs: &AdmissionAttributes<'_>,
    constraints: &Value,
    namespace_object: Option<&Value>,
) -> Option<Arc<Resource>> {
    let selector_matches = |selector: &Value, object: &Value| {
        LabelSelector::from_object(selector).is_ok_and(|selector| selector.matches(object))
    };
    let is_namespace = attrs.resource.group.is_empty() && attrs.resource.plural == "namespaces";
    let namespace_object = if is_namespace { Some(&*attrs.object) } else { namespace_object };
    let namespace_selector = &constraints["namespaceSelector"];

    if !namespace_selector.is_null()
        && namespace_object
            .is_some_and(|namespace_object| !selector_matches(namespace_selector, namespace_object))
    {
        return None;
    }

    let object_selector = &constraints["objectSelector"];
    let new_or_old_matches = || {
        selector_matches(object_selector, attrs.object)
            || attrs.old.is_some_and(|o| selector_matches(object_selector, o))
    };

    if !object_selector.is_null() && !new_or_old_matches() {
        return None;
    }

    // Policies and bindings have `resourceRules`, and webhooks have `rules`. A binding without
    // rules matches everything.
    let is_policy = constraints.has("resourceRules") || !constraints.has("rules");
    let rules = &constraints[if is_policy { "resourceRules" } else { "rules" }];
    let rules_match = |candidate: &Arc<Resource>| {
        let applies = |rule: &Value| rule_matches(attrs, candidate, rule);
        !constraints["excludeResourceRules"].items().iter().any(applies)
            && ((is_policy && rules.is_empty()) || rules.items().iter().any(applies))
    };

    let requested = &attrs.request.resource;
    if rules_match(requested) {
        return Some(requested.clone());
    }
    if constraints["matchPolicy"].text() == "Exact" {
        return None;
    }

    // Try the other served versions of the same stored resource.
    let catalog = attrs.storage.catalog.load();
    let is_equivalent = |candidate: &&Arc<Resource>| {
        candidate.stored
            && candidate.storage_prefix == requested.storage_prefix
            && !Arc::ptr_eq(candidate, requested)
    };
    catalog.all().iter().filter(is_equivalent).find(|candidate| rules_match(candidate)).cloned()
}

/// Returns whether a rule matches this operation on this resource.
fn rule_matches(attrs: &AdmissionAttributes<'_>, resource: &Resource, rule: &Value) -> bool {
    let list_matches = |key: &str, wanted: &str| {
        let items = rule[key].items();
        items.iter().any(|v| v.text() == "*" || v.text() == wanted)
    };

    let subresource = Subresource::name_or_empty(attrs.request.subresource);
    let pattern = rule["resources"].items().iter().any(|pattern| {
        let (name, rule_subresource) =
            pattern.text().split_once('/').unwrap_or((pattern.text(), ""));
        (name == "*" || name == resource.plural)
            && (rule_subresource == subresource
                || (rule_subresource == "*" && pattern.text() != "*"))
    });

    let scope_matches = match rule["scope"].text() {
        "Cluster" => !resource.namespaced,
        "Namespaced" => resource.namespaced,
        _ => true,
    };

    let names = rule["resourceNames"].items();
    list_matches("operations", operation(attrs))
        && list_matches("apiGroups", &resource.group)
        && list_matches("apiVersions", &resource.version)
        && pattern
        && scope_matches
        && (names.is_empty() || names.iter().any(|n| n.text() == object_name(attrs)))
}

pub(super) fn object_name<'a>(attrs: &'a AdmissionAttributes<'_>) -> &'a str {
    match apimachinery::meta::name(attrs.object) {
        "" => &attrs.request.name,
        name => name,
    }
}

/// The request's objects in the version that a policy or webhook matched. Upstream:
/// `admission.VersionedAttributes`.
pub(super) struct VersionedAttributes<'a> {
    /// The matched resource version.
    pub(super) resource: Arc<Resource>,
    /// The object as it would be stored, or `Null` for a delete.
    pub(super) object: Cow<'a, Value>,
    /// The existing object, or `Null` for a create.
    pub(super) old: Cow<'a, Value>,
}

/// Converts the request's objects to the version of `resource`.
///
/// # Errors
///
/// Fails if conversion fails.
pub(super) async fn to_versioned<'a>(
    attrs: &'a AdmissionAttributes<'_>,
    resource: Arc<Resource>,
) -> Result<VersionedAttributes<'a>, ApiError> {
    let null = Cow::Owned(Value::Null);
    let (object, old) = match attrs.is_delete() {
        true => (null, Cow::Borrowed(&*attrs.object)),
        false => (Cow::Borrowed(&*attrs.object), attrs.old.map_or(null, Cow::Borrowed)),
    };

    let mut versioned = VersionedAttributes { resource, object, old };
    if !Arc::ptr_eq(&versioned.resource, &attrs.request.resource) && !has_own_kind(attrs) {
        for object in [&mut versioned.object, &mut versioned.old] {
            if !object.is_null() {
                let converted = conversion::convert_between(
                    attrs.dialer,
                    object,
                    attrs.resource,
                    &versioned.resource,
                )
                .await?;
                *object = Cow::Owned(converted);
            }
        }
    }

    Ok(versioned)
}

/// Builds the `AdmissionRequest`, without its objects and UID.
pub(super) fn admission_request(
    attrs: &AdmissionAttributes<'_>,
    versioned: &VersionedAttributes<'_>,
) -> Value {
    let request = attrs.request;
    let to_gvk = |resource: &Resource, object: &Value| {
        // For `CONNECT`, the object is an options kind rather than a Pod.
        let (version, to_gvk) = match apimachinery::meta::type_meta(object) {
            (version, to_gvk) if !to_gvk.is_empty() => (version.to_owned(), to_gvk),
            _ => (resource.api_version(), resource.kind.as_ref()),
        };

        let (group, version) = apimachinery::meta::split_api_version(&version);
        json!({"group": group, "version": version, "kind": to_gvk})
    };

    let to_gvr = |resource: &Resource| {
        json!({
            "group": resource.group.as_ref(), "version": resource.version.as_ref(),
            "resource": resource.plural.as_ref(),
        })
    };

    let user = &request.user;
    let list = |items: &[String]| Value::Array(items.iter().map(|v| v.as_str().into()).collect());
    let extra = user.extra.iter().map(|(key, items)| (key.as_str(), list(items)));
    let subject = if versioned.object.is_null() { &versioned.old } else { &versioned.object };
    let RequestOptions { dry_run, options } = request_options(attrs);

    let user_info = without_empty_fields(json!({
        "username": user.name.as_str(), "uid": user.uid.as_str(), "groups": list(&user.groups),
        "extra": Value::Object(extra.collect()),
    }));

    // A Namespace counts as being in itself.
    let is_namespace = request.resource.group.is_empty() && request.resource.plural == "namespaces";
    let namespace = if is_namespace { object_name(attrs) } else { &request.namespace };
    let subresource = Subresource::name_or_empty(request.subresource);

    without_empty_fields(json!({
        "kind": to_gvk(&versioned.resource, subject), "requestKind": to_gvk(attrs.resource, attrs.object),
        "resource": to_gvr(&versioned.resource), "requestResource": to_gvr(&request.resource),
        "subResource": subresource, "requestSubResource": subresource,
        "name": object_name(attrs), "namespace": namespace,
        "operation": operation(attrs), "dryRun": dry_run, "options": options,
        "userInfo": user_info,
    }))
}

/// The options of a request under admission.
#[derive(Debug)]
pub(super) struct RequestOptions {
    pub(super) dry_run: bool,
    /// The options as an API object, such as `CreateOptions`; null if there are none.
    pub(super) options: Value,
}

/// Returns the options of the request, as webhooks and policies see them.
pub(super) fn request_options(attrs: &AdmissionAttributes<'_>) -> RequestOptions {
    let base_options = |kind: &str, dry_run: bool| {
        let mut options = json!({"apiVersion": "meta.k8s.io/v1", "kind": kind});
        if dry_run {
            options.set("dryRun", Value::Array(vec!["All".into()]));
        }
        options
    };

    let build_write_options = |kind: &str, write_options: &WriteOptions| {
        let mut options = base_options(kind, write_options.dry_run);
        if write_options.manager_given {
            options.set("fieldManager", write_options.manager.as_str());
        }

        match write_options.validation {
            FieldValidation::Ignore => options.set("fieldValidation", "Ignore"),
            FieldValidation::Strict => options.set("fieldValidation", "Strict"),
            FieldValidation::Warn => {}
        }

        RequestOptions { dry_run: write_options.dry_run, options }
    };

    match &attrs.request.action {
        Action::Create { options, .. } => build_write_options("CreateOptions", options),
        Action::Update { options, .. } | Action::Patch { options, .. } => build_write_options(
            if attrs.old.is_some() { "UpdateOptions" } else { "CreateOptions" },
            options,
        ),
        Action::Delete(delete_options)
        | Action::DeleteCollection { options: delete_options, .. } => {
            let mut options = base_options("DeleteOptions", delete_options.dry_run);
            if let Some(grace_s) = delete_options.grace_period_seconds {
                options.set("gracePeriodSeconds", grace_s);
            }
            if let Some(policy) = &delete_options.propagation {
                options.set("propagationPolicy", policy.as_str());
            }

            RequestOptions { dry_run: delete_options.dry_run, options }
        }
        _ => RequestOptions { dry_run: false, options: Value::Null },
    }
}

/// Removes the empty strings, lists and maps that upstream's `omitempty` leaves out.
fn without_empty_fields(mut object: Value) -> Value {
    object.make_object().retain(|_, value| match value {
        Value::Str(text) => !text.is_empty(),
        Value::Array(items) => !items.is_empty(),
        Value::Object(members) => !members.is_empty(),
        _ => true,
    });
    object
}
