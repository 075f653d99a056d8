//! The Webhook authorizer: posts a SubjectAccessReview to an external service.
//!
//! Upstream: `k8s.io/apiserver/plugin/pkg/authorizer/webhook`. See
//! <https://kubernetes.io/docs/reference/access-authn-authz/webhook/>.

use std::time::Duration;

use api::field_selector::FieldSelector;
use apimachinery::selector::{LabelSelector, Op};
use auth::User;
use cel::Val;
use config_file::ConfigFileError;
use daemon::Clock;
use serde::Deserialize;
use serde_json::{Value, json};

use super::decision::{Decision, Verdict};
use super::rbac::Attributes;
use crate::config_validation::Expression;
use crate::egress::kubeconfig_webhook::KubeconfigWebhook;
use crate::egress::review_client::{ReviewClient, ReviewError};

/// The version of `authorization.k8s.io` that a webhook speaks.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum ReviewVersion {
    V1,
    V1Beta1,
}

/// The validated settings of one webhook.
#[derive(Debug)]
pub(crate) struct WebhookSettings {
    pub(super) name: String,
    /// The path of the kubeconfig file.
    pub(super) kubeconfig: String,
    pub(super) timeout: Duration,
    /// How long allowing responses are cached. Zero turns that off.
    pub(super) authorized_ttl: Duration,
    pub(super) unauthorized_ttl: Duration,
    pub(super) version: ReviewVersion,
    /// The verdict if the call or a match condition fails.
    pub(super) on_failure: Verdict,
    /// The webhook is called only if all of these are true.
    pub(super) match_conditions: Vec<Expression>,
}

#[derive(Debug, Clone, Default, Deserialize)]
#[serde(default)]
struct ReviewStatus {
    allowed: Option<bool>,
    denied: Option<bool>,
    reason: Option<String>,
}

#[derive(Debug, thiserror::Error)]
enum WebhookError {
    #[error("match condition '{expression}' failed: {error}")]
    MatchCondition { expression: String, error: cel::EvalError },
    #[error(transparent)]
    Review(#[from] ReviewError),
}

/// An authorization webhook with its cache.
#[derive(Debug)]
pub(super) struct WebhookAuthorizer {
    settings: WebhookSettings,
    client: ReviewClient<ReviewStatus>,
}

impl WebhookAuthorizer {
    /// Reads the webhook's kubeconfig.
    pub(super) fn load(settings: WebhookSettings, clock: Clock) -> Result<Self, ConfigFileError> {
        let webhook =
            KubeconfigWebhook::load("authorization.config_file", settings.kubeconfig.as_ref())?;
        Ok(Self { client: ReviewClient::new(webhook, settings.timeout, clock), settings })
    }

    pub(super) async fn authorize(&self, user: &User, attributes: &Attributes<'_>) -> Decision {
        let name = &self.settings.name;
        let status = match self.review(review_spec(user, attributes)).await {
            Ok(status) => status,
            Err(error) => {
                // The error may name internal addresses, so only the log has it.
                tracing::warn!(webhook = name, %error, "authorization webhook failed");
                let error = format!("authorization webhook {name:?} failed");
                return Decision::new(self.settings.on_failure).with_error(error);
            }
        };

        let decision = match (status.allowed == Some(true), status.denied == Some(true)) {
            (true, true) => Decision::new(Verdict::Deny)
                .with_error("webhook subject access review returned both allow and deny response"),
            (true, false) => Decision::new(Verdict::Allow),
            (false, true) => Decision::new(Verdict::Deny),
            (false, false) => Decision::new(Verdict::NoOpinion),
        };
        decision.with_reason(status.reason.unwrap_or_default())
    }

    async fn review(&self, mut spec: Value) -> Result<ReviewStatus, WebhookError> {
        if !matches_conditions(&self.settings.match_conditions, &spec)? {
            return Ok(ReviewStatus::default());
        }

        remove_empty_fields(&mut spec);
        let api_version = match self.settings.version {
            ReviewVersion::V1 => "authorization.k8s.io/v1",
            ReviewVersion::V1Beta1 => {
                if let Some(groups) = spec.as_object_mut().and_then(|spec| spec.remove("groups")) {
                    spec["group"] = groups;
                }
                "authorization.k8s.io/v1beta1"
            }
        };

        let review =
            json!({"apiVersion": api_version, "kind": "SubjectAccessReview", "spec": spec});
        let ttl = |status: &ReviewStatus| match status.allowed {
            Some(true) => self.settings.authorized_ttl,
            _ => self.settings.unauthorized_ttl,
        };
        Ok(self.client.review(&review, ttl).await?)
    }
}

/// Evaluates match conditions. A false condition takes precedence over an error in another.
fn matches_conditions(conditions: &[Expression], spec: &Value) -> Result<bool, WebhookError> {
    let request = to_cel(spec);

    let mut result = Ok(true);
    for condition in conditions {
        let error = match condition.evaluate(&request) {
            Ok(Val::Bool(true)) => continue,
            Ok(Val::Bool(false)) => return Ok(false),
            Ok(_) => cel::EvalError::Failed("must evaluate to bool".to_owned()),
            Err(error) => error,
        };
        result = Err(WebhookError::MatchCondition { expression: condition.source.clone(), error });
    }

    result
}

/// Converts a review's spec, which consists of strings, lists and objects.
fn to_cel(value: &Value) -> Val {
    match value {
        Value::Array(items) => Val::list(items.iter().map(to_cel)),
        Value::Object(members) => Val::map(members.iter().map(|(k, v)| (k.clone(), to_cel(v)))),
        other => other.as_str().map_or(Val::Null, Val::text),
    }
}

/// Builds a v1 `SubjectAccessReviewSpec` with its empty fields, as match conditions see it.
fn review_spec(user: &User, attributes: &Attributes<'_>) -> Value {
    let Attributes { verb, group, version, resource, subresource, namespace, name, path, .. } =
        *attributes;
    let mut spec =
        json!({"user": user.name, "uid": user.uid, "groups": user.groups, "extra": user.extra});

    if resource.is_empty() {
        spec["nonResourceAttributes"] = json!({"verb": verb, "path": path});
        return spec;
    }

    spec["resourceAttributes"] = json!({
        "verb": verb, "group": group, "version": if version.is_empty() { "*" } else { version },
        "resource": resource, "subresource": subresource, "namespace": namespace, "name": name,
    });
    for (key, requirements) in [
        ("fieldSelector", field_requirements(attributes.fields)),
        ("labelSelector", label_requirements(attributes.labels)),
    ] {
        if !requirements.is_empty() {
            spec["resourceAttributes"][key] = json!({"requirements": requirements});
        }
    }

    spec
}

/// Converts a field selector (KEP-4601). Leaving out an invalid one only asks for more access.
fn field_requirements(selector: &str) -> Vec<Value> {
    let requirements = FieldSelector::parse(selector).unwrap_or_default().requirements.into_iter();
    let converted = requirements.map(|r| {
        let operator = if r.equals { "In" } else { "NotIn" };
        json!({"key": r.field, "operator": operator, "values": [r.value]})
    });
    converted.collect()
}

/// Converts a label selector, without the requirements that a review cannot express.
fn label_requirements(selector: &str) -> Vec<Value> {
    let requirements = LabelSelector::parse(selector).unwrap_or_default().requirements.into_iter();
    let converted = requirements.filter_map(|requirement| {
        let (operator, values) = match requirement.op {
            Op::In(values) => ("In", values),
            Op::NotIn(values) => ("NotIn", values),
            Op::Exists => ("Exists", Vec::new()),
            Op::DoesNotExist => ("DoesNotExist", Vec::new()),
            Op::GreaterThan(_) | Op::LessThan(_) => return None,
        };
        Some(json!({"key": requirement.key, "operator": operator, "values": values}))
    });
    converted.collect()
}

/// Leaves out what Go's `omitempty` would. Policies test for absent fields, such as `namespace`.
fn remove_empty_fields(value: &mut Value) {
    let Value::Object(members) = value else { return };
    members.values_mut().for_each(remove_empty_fields);
    members.retain(|_, member| match member {
        Value::String(text) => !text.is_empty(),
        Value::Array(items) => !items.is_empty(),
        Value::Object(members) => !members.is_empty(),
        _ => true,
    });
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::config_validation::{ResultType, Variable};

    #[test]
    fn false_match_condition_takes_precedence_over_an_error() {
        let attributes = Attributes { verb: "get", path: "/healthz", ..Attributes::default() };
        let spec = review_spec(&User::anonymous(), &attributes);
        let matches = |sources: &[&str]| {
            let compile = |source: &&str| {
                Expression::compile("", (*source).to_owned(), Variable::Request, ResultType::Bool)
                    .unwrap()
            };
            matches_conditions(&sources.iter().map(compile).collect::<Vec<_>>(), &spec).ok()
        };

        let fails = "request.resourceAttributes.namespace == 'a'";
        assert_eq!(matches(&["'system:unauthenticated' in request.groups"]), Some(true));
        assert_eq!(matches(&[fails]), None);
        assert_eq!(matches(&[fails, "has(request.resourceAttributes)"]), Some(false));
    }
}
