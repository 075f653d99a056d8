//! The MutatingAdmissionWebhook and ValidatingAdmissionWebhook admission plugins.
//!
//! Upstream: `k8s.io/apiserver/pkg/admission/plugin/webhook`. See
//! <https://kubernetes.io/docs/reference/access-authn-authz/extensible-admission-controllers/>.

use std::sync::Arc;
use std::time::Duration;

use api::resource::Resource;
use apimachinery::error::ApiError;
use apimachinery::json;
use apimachinery::value::Value;
use base64::Engine as _;
use base64::engine::general_purpose::STANDARD;

use super::AdmissionAttributes;
use super::activation::Activation;
use super::audit_annotations::{Round, WebhookAnnotator, annotate_for};
use super::matching::{
    VersionedAttributes, admission_request, is_exempt, match_resource, object_resource,
    request_namespace, request_options, to_versioned,
};
use super::programs::Programs;
use crate::conversion;
use crate::egress::webhook;

const DEFAULT_TIMEOUT_SECONDS: i64 = 10;

/// One entry in a webhook configuration.
pub(super) struct Webhook {
    config: Arc<Value>,
    /// The position in the configuration.
    index: usize,
    /// The position among the webhooks of all configurations.
    overall_index: usize,
}

impl Webhook {
    fn value(&self) -> &Value {
        &self.config["webhooks"].items()[self.index]
    }

    /// Returns a unique identifier: `<configuration>/<webhook>`.
    pub(super) fn id(&self) -> String {
        format!("{}/{}", apimachinery::meta::name(&self.config), self.value()["name"].text())
    }

    fn annotator(&self, round: Round, index: usize) -> WebhookAnnotator<'_> {
        let configuration = apimachinery::meta::name(&self.config);
        WebhookAnnotator { configuration, webhook: self.value()["name"].text(), round, index }
    }

    /// Returns whether `reinvocationPolicy` is `IfNeeded`.
    pub(super) fn is_reinvocable(&self) -> bool {
        self.value()["reinvocationPolicy"].text() == "IfNeeded"
    }
}

/// Returns all webhooks of a kind, `validating` or `mutating`, in invocation order.
pub(super) fn list_webhooks(attrs: &AdmissionAttributes<'_>, kind: &str) -> Vec<Webhook> {
    let configs = attrs.storage.cache.resource(&[kind, "webhookconfigurations"].concat());
    if configs.len() == 0 || is_exempt(attrs) {
        return Vec::new();
    }

    let mut webhooks = Vec::new();
    for (_, entry) in configs.list("", "") {
        let config = entry.parsed();
        for index in 0..config["webhooks"].items().len() {
            webhooks.push(Webhook { config: config.clone(), index, overall_index: webhooks.len() });
        }
    }

    webhooks
}

/// The ValidatingAdmissionWebhook plugin: calls all matching webhooks concurrently.
///
/// # Errors
///
/// Returns the first denial, or the first call failure with `failurePolicy: Fail`.
pub(super) async fn validate(attrs: &mut AdmissionAttributes<'_>) -> Result<(), ApiError> {
    if !attrs.plugins.webhooks.validating {
        return Ok(());
    }

    let attrs = &*attrs;
    let hooks = list_webhooks(attrs, "validating");
    let mut calls = Vec::new();

    for hook in &hooks {
        let Some(versioned) = Box::pin(match_webhook(attrs, hook)).await? else { continue };
        let annotator = hook.annotator(Round::First, calls.len());

        calls.push(async move {
            if call_webhook(attrs, hook, versioned).await?.is_none() {
                annotator.validation_failed_open();
            }
            Ok(())
        });
    }

    futures::future::join_all(calls).await.into_iter().collect()
}

/// The MutatingAdmissionWebhook plugin: calls one webhook, applies its patch, and returns whether
/// the object changed.
///
/// # Errors
///
/// Returns the webhook's denial, or a call failure with `failurePolicy: Fail`.
pub(super) async fn mutate(
    attrs: &mut AdmissionAttributes<'_>,
    hook: &Webhook,
    round: Round,
) -> Result<bool, ApiError> {
    let Some(versioned) = match_webhook(attrs, hook).await? else { return Ok(false) };
    let resource = versioned.resource.clone();
    let annotator = hook.annotator(round, hook.overall_index);

    let changed = match call_webhook(attrs, hook, versioned).await {
        Ok(Some(response)) => apply_patch(attrs, &response, resource, annotator).await,
        Ok(None) => {
            annotator.mutation_failed_open();
            Ok(false)
        }
        Err(error) => Err(error),
    };

    annotator.mutation(matches!(changed, Ok(true)));
    changed
}

/// Applies the patch in a webhook's response, and returns whether the object changed. `resource` is
/// the version in which the webhook was sent the object.
async fn apply_patch(
    attrs: &mut AdmissionAttributes<'_>,
    response: &Value,
    resource: Arc<Resource>,
    annotator: WebhookAnnotator<'_>,
) -> Result<bool, ApiError> {
    let patch = response["patch"].text();
    if patch.is_empty() || attrs.is_delete() {
        return Ok(false);
    }

    let patch_error = |reason: String| {
        ApiError::Internal(format!("webhook {:?}: patch: {reason}", annotator.webhook))
    };
    let patch = STANDARD.decode(patch).map_err(|error| patch_error(error.to_string()))?;
    let patch =
        apimachinery::codec::json::parse(&patch).map_err(|error| patch_error(error.message()))?;

    if patch.as_array().is_some_and(<[Value]>::is_empty) {
        return Ok(false);
    }

    let versioned = to_versioned(attrs, resource).await?;
    let new = apimachinery::patch::json::apply(versioned.object.into_owned(), &patch);
    let new = new.map_err(|error| patch_error(error.message()))?;

    let new = conversion::convert_between(
        attrs.dialer,
        &new,
        object_resource(attrs, &versioned.resource),
        attrs.resource,
    )
    .await?;

    let new = apimachinery::codec::normalize(new, &attrs.resource.schema);
    let new = new.map_err(|error| patch_error(error.message()))?.value;
    let changed = new != *attrs.object;
    *attrs.object = new;
    annotator.patch(&patch);

    Ok(changed)
}

/// Returns the request's objects in the version that the webhook asks for, or `None` if its rules,
/// selectors or match conditions exclude the request.
async fn match_webhook<'a>(
    attrs: &'a AdmissionAttributes<'_>,
    hook: &Webhook,
) -> Result<Option<VersionedAttributes<'a>>, ApiError> {
    let hook = hook.value();
    let namespace_object = request_namespace(attrs);
    let Some(resource) = match_resource(attrs, hook, namespace_object.as_deref()) else {
        return Ok(None);
    };

    let versioned = to_versioned(attrs, resource).await?;
    let conditions = &hook["matchConditions"];
    if conditions.is_empty() {
        return Ok(Some(versioned));
    }

    let programs = Programs::cached(hook);
    let mut activation = Activation::new(&programs, attrs, &versioned, &Value::Null);
    match activation.matches_conditions().await {
        Ok(matches) => Ok(matches.then_some(versioned)),
        Err(error) if hook["failurePolicy"].text() == "Ignore" => {
            let webhook = hook["name"].text();
            tracing::info!(webhook, %error, "failed to evaluate match conditions, skipping webhook");
            Ok(None)
        }
        Err(error) => Err(attrs.forbidden(error.to_string())),
    }
}

/// Calls a webhook, records its warnings and audit annotations, and returns its response if it
/// allows the request. Returns `None` if it failed with `failurePolicy: Ignore`.
async fn call_webhook(
    attrs: &AdmissionAttributes<'_>,
    hook: &Webhook,
    versioned: VersionedAttributes<'_>,
) -> Result<Option<Value>, ApiError> {
    let hook = hook.value();
    let name = hook["name"].text();

    let supports_dry_run = ["None", "NoneOnDryRun"].contains(&hook["sideEffects"].text());
    if request_options(attrs).dry_run && !supports_dry_run {
        let reason = format!("admission webhook {name:?} does not support dry run");
        return Err(ApiError::BadRequest(reason));
    }

    let mut request = admission_request(attrs, &versioned);
    request.set("uid", uuid::Uuid::new_v4().to_string());
    request.set("object", versioned.object.into_owned());
    request.set("oldObject", versioned.old.into_owned());

    let version = webhook::review_version(&hook["admissionReviewVersions"]);
    let admission_review = json!({
        "apiVersion": format!("admission.k8s.io/{version}"), "kind": "AdmissionReview", "request": request,
    });
    let timeout_s = hook["timeoutSeconds"].as_int().unwrap_or(DEFAULT_TIMEOUT_SECONDS);
    let query = format!("?timeout={timeout_s}s");
    let timeout = timeout_s.unsigned_abs();
    let client_config = &hook["clientConfig"];
    let timeout = Duration::from_secs(timeout);
    let response =
        webhook::post_review(attrs.dialer, client_config, &query, &admission_review, timeout).await;

    let mut response = match response {
        Ok(response) => response,
        Err(reason) if hook["failurePolicy"].text() == "Ignore" => {
            tracing::info!(webhook = name, %reason, "failed calling webhook, failing open");
            return Ok(None);
        }
        Err(reason) => {
            return Err(ApiError::Internal(format!(
                "failed calling webhook {name:?}: failed to call webhook: {reason}"
            )));
        }
    };

    let warnings = response["warnings"].items().iter().map(|text| text.text().to_owned());
    attrs.request.warnings.add(warnings);
    for (key, value) in response["auditAnnotations"].members() {
        annotate_for(name, key, value.text());
    }

    if response["allowed"].as_bool() == Some(true) {
        Ok(Some(response))
    } else {
        Err(denied(name, response.remove("status").unwrap_or_default()))
    }
}

/// Converts a webhook's denial to an API error, keeping its message and status code.
fn denied(name: &str, mut status: Value) -> ApiError {
    let mut message = format!("admission webhook {name:?} denied the request");
    match (status["message"].text(), status["reason"].text()) {
        ("", "") => message.push_str(" without explanation"),
        ("", reason) | (reason, _) => message = format!("{message}: {reason}"),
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
    fn denial_includes_webhook_name_and_reason() {
        let code_and_message = |status: Value| {
            let error = denied("w.example.org", status);
            (error.status().0, error.message())
        };

        let prefix = "admission webhook \"w.example.org\" denied the request";
        assert_eq!(code_and_message(Value::Null), (400, format!("{prefix} without explanation")));
        assert_eq!(
            code_and_message(json!({"reason": "Forbidden"})),
            (400, format!("{prefix}: Forbidden"))
        );

        assert_eq!(
            code_and_message(json!({"code": 403, "message": "no"})),
            (403, format!("{prefix}: no"))
        );

        assert_eq!(
            code_and_message(json!({"code": 200, "message": "no"})),
            (400, format!("{prefix}: no"))
        );
    }
}
