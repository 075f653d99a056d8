//! The virtual review resources: SubjectAccessReview and its variants, SelfSubjectRulesReview,
//! TokenReview and SelfSubjectReview. They are evaluated on create and never stored.

use api::field_selector::FieldSelector;
use api::resource::Review;
use apimachinery::error::ApiError;
use apimachinery::selector::LabelSelector;
use apimachinery::value::{Map, Value};
use auth::User;
use collect_btree::CollectBTree as _;

use crate::authentication::AuthenticatedToken;
use crate::authorization::rbac::Attributes;
use crate::authorization::{UserRules, Verdict};
use crate::registry::{Outcome, Registry, decode};
use crate::request::{Action, Request};

/// Evaluates a review and returns it with its status set.
pub(crate) async fn create_review(
    registry: &Registry,
    request: &Request,
    review: Review,
) -> Result<Outcome, ApiError> {
    let Action::Create { body, options } = &request.action else {
        return Err(ApiError::MethodNotAllowed);
    };

    let resource = &request.resource;
    let mut object = decode::decode_object(body, resource, options.validation, &request.warnings)?;
    api::defaults::apply_defaults(&mut object, resource);

    let now = registry.clock.now();
    let converter = api::managedfields::Converter::new(&request.resource);
    crate::registry::field_tracking::FieldTracking::Update(options).record(
        None,
        &mut object,
        request,
        &converter,
        now,
    );

    let namespace = request.namespace.as_str();
    if resource.namespaced {
        decode::ensure_name_and_namespace(&mut object, namespace, &request.name)?;
    }

    let mut errors = apimachinery::error::FieldErrors::new();
    if let Some(validate) = resource.validator {
        validate(&object, None, &mut errors);
    }

    if !errors.is_empty() {
        // Upstream's error names the group but no kind.
        return Err(ApiError::invalid(&resource.group, "", "", errors));
    }

    registry.storage.wait_until_fresh().await?;
    let status = match review {
        Review::Token if object.str_at(&["spec", "token"]).unwrap_or("").is_empty() => {
            return Err(ApiError::bad_request(
                "token is required for TokenReview in authentication",
            ));
        }
        Review::Token => review_token(registry, &object).await,
        Review::SelfSubject => {
            let mut status = Value::Object(Map::default());
            status.set("userInfo", user_info(&request.user));
            apimachinery::meta::set_field(
                &mut object,
                "creationTimestamp",
                apimachinery::time::format(now),
            );

            status
        }
        Review::SelfSubjectAccess => review_access(registry, &request.user, &object).await,
        Review::SubjectAccess => review_access(registry, &review_subject(&object), &object).await,
        Review::SelfSubjectRules
            if object.str_at(&["spec", "namespace"]).unwrap_or("").is_empty() =>
        {
            return Err(ApiError::bad_request("no namespace on request"));
        }
        Review::SelfSubjectRules => review_rules(registry, &request.user, &object),
    };

    object.set("status", status);
    Ok(Outcome::created(object.to_bytes().into()))
}

fn array(items: impl IntoIterator<Item = impl AsRef<str>>) -> Value {
    Value::Array(items.into_iter().map(|s| Value::from(s.as_ref())).collect())
}

/// Converts a user to the `UserInfo` API type.
pub(crate) fn user_info(user: &User) -> Value {
    let mut info = Value::Object(Map::default());
    info.set("username", user.name.as_str());

    if !user.uid.is_empty() {
        info.set("uid", user.uid.as_str());
    }
    if !user.groups.is_empty() {
        info.set("groups", array(&user.groups));
    }
    for (key, values) in &user.extra {
        info.set_at(&["extra", key], array(values));
    }

    info
}

/// Returns the user that a SubjectAccessReview asks about.
fn review_subject(object: &Value) -> User {
    let strings = |value: &Value| -> Vec<String> {
        value.items().iter().filter_map(Value::as_str).map(str::to_owned).collect()
    };
    let spec = |key: &str| object.str_at(&["spec", key]).unwrap_or("").to_owned();

    User {
        name: spec("user"),
        uid: spec("uid"),
        groups: object.at(&["spec", "groups"]).map(strings).unwrap_or_default(),
        extra: object
            .at(&["spec", "extra"])
            .map(|extra| extra.members().map(|(k, v)| (k.to_owned(), strings(v))).collect_map())
            .unwrap_or_default(),
    }
}

/// Returns the status of an access review.
async fn review_access(registry: &Registry, user: &User, object: &Value) -> Value {
    let field = |section: &str, key: &str| object.str_at(&["spec", section, key]).unwrap_or("");
    let fields = review_field_selector(&object["spec"]["resourceAttributes"]["fieldSelector"]);
    let labels = review_label_selector(&object["spec"]["resourceAttributes"]["labelSelector"]);

    let attributes = if object.at(&["spec", "nonResourceAttributes"]).is_some() {
        Attributes {
            verb: field("nonResourceAttributes", "verb"),
            path: field("nonResourceAttributes", "path"),
            ..Attributes::default()
        }
    } else {
        Attributes {
            verb: field("resourceAttributes", "verb"),
            group: field("resourceAttributes", "group"),
            version: field("resourceAttributes", "version"),
            resource: field("resourceAttributes", "resource"),
            subresource: field("resourceAttributes", "subresource"),
            namespace: field("resourceAttributes", "namespace"),
            name: field("resourceAttributes", "name"),
            fields: &fields,
            labels: &labels,
            path: "",
        }
    };

    let mut status = Value::Object(Map::default());
    let decision = registry.authorizer.authorize(user, &attributes).await;
    status.set("allowed", Value::Bool(decision.is_allowed()));

    if decision.verdict == Verdict::Deny {
        status.set("denied", Value::Bool(true));
    }
    if !decision.reason().is_empty() {
        status.set("reason", decision.reason());
    }
    if let Some(error) = &decision.error {
        status.set("evaluationError", &**error);
    }

    let raw_selector =
        |key: &str| object.str_at(&["spec", "resourceAttributes", key, "rawSelector"]);
    let selector_errors = [
        (
            "fieldSelector",
            raw_selector("fieldSelector").is_some_and(|t| FieldSelector::parse(t).is_err()),
        ),
        (
            "labelSelector",
            raw_selector("labelSelector").is_some_and(|t| LabelSelector::parse(t).is_err()),
        ),
    ];

    for (key, _) in selector_errors.iter().filter(|(_, invalid)| *invalid) {
        let text = format!("spec.resourceAttributes.{key} ignored due to parse error");
        status.set("evaluationError", text);
    }

    status
}

/// Returns the text of a review's field selector (KEP-4601). Requirements that have no text form
/// are left out, which only asks for more access.
fn review_field_selector(selector: &Value) -> String {
    if let Some(raw) = selector["rawSelector"].as_str().filter(|raw| !raw.is_empty()) {
        return raw.to_owned();
    }

    let escape = |text: &str| text.replace('\\', r"\\").replace(',', r"\,").replace('=', r"\=");
    let terms = selector["requirements"].items().iter().filter_map(|requirement| {
        let key = requirement["key"].text();
        let [value] = requirement["values"].items() else { return None };
        let operator = match requirement["operator"].text() {
            _ if key.contains([',', '=', '!', '\\']) => return None,
            "In" => "=",
            "NotIn" => "!=",
            _ => return None,
        };
        Some(format!("{key}{operator}{}", escape(value.text())))
    });
    terms.collect::<Vec<_>>().join(",")
}

/// Returns the text of a review's label selector, or an empty string if it is invalid.
fn review_label_selector(selector: &Value) -> String {
    if let Some(raw) = selector["rawSelector"].as_str().filter(|raw| !raw.is_empty()) {
        return raw.to_owned();
    }

    let mut object = Value::object();
    object.set("matchExpressions", Value::Array(selector["requirements"].items().to_vec()));
    LabelSelector::from_object(&object).map(|selector| selector.to_string()).unwrap_or_default()
}

/// Returns the status of a TokenReview.
async fn review_token(registry: &Registry, object: &Value) -> Value {
    let token = object.str_at(&["spec", "token"]).unwrap_or("");
    let requested: Vec<String> = object
        .at(&["spec", "audiences"])
        .map(Value::items)
        .unwrap_or_default()
        .iter()
        .filter_map(Value::as_str)
        .map(str::to_owned)
        .collect();

    let api_audiences = &registry.authenticator.audiences;
    let audiences = if requested.is_empty() { api_audiences.clone() } else { requested };
    let mut status = Value::Object(Map::default());
    let authenticated = registry.authenticator.authenticate_token(token, &audiences).await;

    match authenticated {
        Ok(AuthenticatedToken { user, audiences }) => {
            status.set("authenticated", Value::Bool(true));
            status.set("user", user_info(&user));
            status.set("audiences", array(audiences));
        }
        Err(failure) => {
            status.set("user", Value::Object(Map::default()));
            let detail = failure.to_string();
            let base_message = "invalid bearer token".to_owned();
            let error = if detail.is_empty() {
                base_message
            } else {
                format!("[{base_message}, {detail}]")
            };
            status.set("error", error);
        }
    }

    status
}

/// Returns the status of a SelfSubjectRulesReview.
fn review_rules(registry: &Registry, user: &User, object: &Value) -> Value {
    let namespace = object.str_at(&["spec", "namespace"]).unwrap_or("");
    let UserRules { rules, gaps } = registry.authorizer.rules_for(user, namespace);

    let mut resources = Vec::new();
    let mut paths = Vec::new();
    for rule in &rules {
        let mut item = Value::Object(Map::default());
        item.set("verbs", array(&rule.verbs));

        if rule.paths.is_empty() {
            item.set("apiGroups", array(&rule.groups));
            item.set("resources", array(&rule.resources));

            if !rule.names.is_empty() {
                item.set("resourceNames", array(&rule.names));
            }

            resources.push(item);
        } else {
            item.set("nonResourceURLs", array(&rule.paths));
            paths.push(item);
        }
    }

    let mut status = Value::Object(Map::default());
    status.set("resourceRules", Value::Array(resources));
    status.set("nonResourceRules", Value::Array(paths));
    status.set("incomplete", Value::Bool(!gaps.is_empty()));
    if !gaps.is_empty() {
        status.set("evaluationError", Vec::from_iter(gaps).join(", "));
    }

    status
}
