//! Admission webhooks: programs that are asked about writes, and may change or refuse them.
//!
//! Specified by <https://kubernetes.io/docs/reference/access-authn-authz/extensible-admission-controllers/>. Not there: audit
//! annotations.

use std::sync::Arc;
use std::time::Duration;

use apimachinery::error::ApiError;
use apimachinery::json;
use apimachinery::value::Value;
use base64::Engine as _;
use base64::engine::general_purpose::STANDARD;

use super::Review;
use super::matching::{Scene, asked, exempt, kind_of, meant, options, place, seen};
use crate::egress::webhook;

const TIMEOUT_S: i64 = 10;

/// One webhook of a configuration.
pub(super) struct Hook {
    config: Arc<Value>,
    at: usize,
}

impl Hook {
    fn value(&self) -> &Value {
        &self.config["webhooks"].items()[self.at]
    }

    /// What tells it from all others.
    pub(super) fn id(&self) -> String {
        format!("{}/{}", apimachinery::meta::name(&self.config), self.value()["name"].text())
    }

    /// Whether it wants to see what others change after it.
    pub(super) fn looks_again(&self) -> bool {
        self.value()["reinvocationPolicy"].text() == "IfNeeded"
    }
}

/// All webhooks of a kind, `validating` or `mutating`, in the order in which they are asked.
pub(super) fn hooks(review: &Review<'_>, kind: &str) -> Vec<Hook> {
    let configs = review.api.cache.shelf(&[kind, "webhookconfigurations"].concat());
    if configs.len() == 0 || exempt(review) {
        return Vec::new();
    }
    let of = |config: Arc<Value>| {
        let count = config["webhooks"].items().len();
        (0..count).map(move |at| Hook { config: config.clone(), at })
    };
    configs.list("", "").into_iter().flat_map(|(_, entry)| of(entry.tree())).collect()
}

/// Asks all validating webhooks at the same time.
///
/// # Errors
/// The refusal of the first one that refuses, or cannot be asked and has to be.
pub(super) async fn validate(review: &mut Review<'_>) -> Result<(), ApiError> {
    let hooks = hooks(review, "validating");
    if hooks.is_empty() {
        return Ok(());
    }
    let asked = hooks.iter().map(|hook| ask(review, hook));
    for answer in futures::future::join_all(asked).await {
        if let Some(answer) = answer? {
            warn(review, &answer);
        }
    }
    Ok(())
}

/// Asks a webhook that may change the object. Whether it did.
///
/// # Errors
/// Its refusal, or that it cannot be asked and has to be.
pub(super) async fn mutate(review: &mut Review<'_>, hook: &Hook) -> Result<bool, ApiError> {
    let Some(answer) = ask(review, hook).await? else { return Ok(false) };
    warn(review, &answer);
    let patch = answer["patch"].text();
    if patch.is_empty() || review.deletes() {
        return Ok(false);
    }
    let wrong = |why: String| {
        ApiError::Internal(format!("webhook {:?}: patch: {why}", hook.value()["name"].text()))
    };
    let patch = STANDARD.decode(patch).map_err(|error| wrong(error.to_string()))?;
    let patch = apimachinery::codec::json::parse(&patch).map_err(|error| wrong(error.message()))?;
    // It speaks of the object in the version in which it was shown.
    let place = place(review);
    let resource = meant(review, hook.value(), place.as_deref());
    let resource = resource.unwrap_or_else(|| review.request.resource.clone());
    let seen = seen(review, resource).await?;
    let new = apimachinery::patch::json::apply(seen.object.into_owned(), &patch);
    let new = new.map_err(|error| wrong(error.message()))?;
    let new = review.api.converted(&new, kind_of(review, &seen.resource), review.resource).await?;
    let new = apimachinery::codec::conform(new, &review.resource.schema);
    let new = new.map_err(|error| wrong(error.message()))?.value;
    let changed = new != *review.object;
    *review.object = new;
    Ok(changed)
}

fn warn(review: &mut Review<'_>, answer: &Value) {
    let texts = answer["warnings"].items().iter().map(|text| text.text().to_owned());
    review.request.warnings.add(texts);
}

/// What a webhook says of a write that it allows; none where it is not to be asked, or need not answer.
async fn ask(review: &Review<'_>, hook: &Hook) -> Result<Option<Value>, ApiError> {
    let hook = hook.value();
    let name = hook["name"].text();
    let place = place(review);
    let Some(resource) = meant(review, hook, place.as_deref()) else { return Ok(None) };
    let seen = seen(review, resource).await?;
    let failed = |why: String| {
        if hook["failurePolicy"].text() == "Ignore" {
            tracing::info!(webhook = name, why, "not asked, and not needed");
            return Ok(None);
        }
        Err(ApiError::Internal(format!("failed calling webhook {name:?}: {why}")))
    };
    let conditions = &hook["matchConditions"];
    if !conditions.is_empty() {
        match Scene::set(review, &seen, place.as_deref(), &Value::Null).meets(conditions) {
            Ok(true) => {}
            Ok(false) => return Ok(None),
            Err(error) if hook["failurePolicy"].text() != "Ignore" => {
                return Err(review.forbidden(error.to_string()));
            }
            Err(error) => return failed(format!("match conditions: {error}")),
        }
    }
    let harmless = ["None", "NoneOnDryRun"].contains(&hook["sideEffects"].text());
    if options(review).0 && !harmless {
        let why = format!("admission webhook {name:?} does not support dry run");
        return Err(ApiError::BadRequest(why));
    }
    let mut request = asked(review, &seen);
    request.set("uid", uuid::Uuid::new_v4().to_string());
    request.set("object", seen.object.into_owned());
    request.set("oldObject", seen.old.into_owned());
    let version = webhook::version(&hook["admissionReviewVersions"]);
    let question = json!({
        "apiVersion": format!("admission.k8s.io/{version}"), "kind": "AdmissionReview", "request": request,
    });
    let timeout_s = hook["timeoutSeconds"].as_int().unwrap_or(TIMEOUT_S);
    let (query, timeout) = (format!("?timeout={timeout_s}s"), timeout_s.unsigned_abs());
    let client = &hook["clientConfig"];
    let timeout = Duration::from_secs(timeout);
    let answer = webhook::ask(&review.api.cache, client, &query, &question, timeout).await;
    match answer {
        Ok(answer) if answer["allowed"].as_bool() == Some(true) => Ok(Some(answer)),
        Ok(mut answer) => Err(denied(name, answer.remove("status").unwrap_or_default())),
        Err(why) => failed(format!("failed to call webhook: {why}")),
    }
}

/// A webhook's refusal, in its own words and with its own code.
fn denied(name: &str, mut status: Value) -> ApiError {
    let mut message = format!("admission webhook {name:?} denied the request");
    match (status["message"].text(), status["reason"].text()) {
        ("", "") => message.push_str(" without explanation"),
        ("", why) | (why, _) => message = format!("{message}: {why}"),
    }
    status.make_object_if_null();
    let code = status["code"].as_int().unwrap_or(0).max(400);
    for (key, value) in [
        ("apiVersion", Value::from("v1")),
        ("kind", "Status".into()),
        ("metadata", Value::object()),
        ("status", "Failure".into()),
        ("message", message.into()),
        ("code", code.into()),
    ] {
        status.set(key, value);
    }
    ApiError::Status(Box::new(status))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_refusal_says_who_refuses_and_why() {
        let said = |status: Value| {
            let error = denied("w.example.org", status);
            (error.status().0, error.message())
        };
        let begin = "admission webhook \"w.example.org\" denied the request";
        assert_eq!(said(Value::Null), (400, format!("{begin} without explanation")));
        assert_eq!(said(json!({"reason": "Forbidden"})), (400, format!("{begin}: Forbidden")));
        assert_eq!(said(json!({"code": 403, "message": "no"})), (403, format!("{begin}: no")));
        assert_eq!(said(json!({"code": 200, "message": "no"})), (400, format!("{begin}: no")));
    }
}
