//! The AuthorizationConfiguration file: the ordered chain of authorizers.
//!
//! Upstream: `k8s.io/apiserver/pkg/apis/apiserver`. See
//! <https://kubernetes.io/docs/reference/access-authn-authz/authorization/#using-configuration-file-for-authorization>.

use std::time::Duration;

use config_file::{ConfigFile, ConfigFileError, null_as_default};
use serde::Deserialize;

use super::Verdict;
use super::webhook::{ReviewVersion, WebhookSettings};
use crate::config_validation::{
    Expression, InvalidField, ResultType, Variable, check_type, check_unique,
};

const API_VERSIONS: &[&str] = &[
    "apiserver.config.k8s.io/v1",
    "apiserver.config.k8s.io/v1beta1",
    "apiserver.config.k8s.io/v1alpha1",
];

/// Upstream's limits and defaults for a webhook.
const MAX_TIMEOUT: Duration = Duration::from_secs(30);
const MAX_MATCH_CONDITIONS: usize = 64;
const DEFAULT_AUTHORIZED_TTL: Duration = Duration::from_secs(300);
const DEFAULT_UNAUTHORIZED_TTL: Duration = Duration::from_secs(30);

#[derive(Debug, Default, Deserialize)]
#[serde(default, deny_unknown_fields, rename_all = "camelCase")]
struct AuthorizationConfiguration {
    api_version: String,
    kind: String,
    #[serde(deserialize_with = "null_as_default")]
    authorizers: Vec<AuthorizerEntry>,
}

#[derive(Debug, Default, Deserialize)]
#[serde(default, deny_unknown_fields)]
struct AuthorizerEntry {
    r#type: String,
    name: String,
    webhook: Option<Webhook>,
}

#[derive(Debug, Default, Deserialize)]
#[serde(default, deny_unknown_fields, rename_all = "camelCase")]
struct Webhook {
    timeout: String,
    #[serde(rename = "authorizedTTL")]
    authorized_ttl: String,
    #[serde(rename = "unauthorizedTTL")]
    unauthorized_ttl: String,
    cache_authorized_requests: Option<bool>,
    cache_unauthorized_requests: Option<bool>,
    subject_access_review_version: String,
    match_condition_subject_access_review_version: String,
    failure_policy: String,
    connection_info: ConnectionInfo,
    #[serde(deserialize_with = "null_as_default")]
    match_conditions: Vec<MatchCondition>,
}

#[derive(Debug, Default, Deserialize)]
#[serde(default, deny_unknown_fields, rename_all = "camelCase")]
struct ConnectionInfo {
    r#type: String,
    kube_config_file: String,
}

#[derive(Debug, Deserialize)]
#[serde(deny_unknown_fields)]
struct MatchCondition {
    expression: String,
}

/// One authorizer of the chain. `W` is a webhook's settings, or the webhook once it is connected.
#[derive(Debug)]
pub(crate) enum Mode<W> {
    Node,
    Rbac,
    AlwaysAllow,
    AlwaysDeny,
    Webhook(W),
}

/// Parses and validates a file. It does not read the webhooks' kubeconfig files.
///
/// # Errors
///
/// Returns the line and reason of the first mistake.
pub(crate) fn parse(file: &ConfigFile) -> Result<Vec<Mode<WebhookSettings>>, ConfigFileError> {
    compile(file.parse()?).map_err(|invalid| invalid.locate(file))
}

fn compile(config: AuthorizationConfiguration) -> Result<Vec<Mode<WebhookSettings>>, InvalidField> {
    let AuthorizationConfiguration { api_version, kind, authorizers } = config;
    check_type(&api_version, &kind, API_VERSIONS, "AuthorizationConfiguration")?;

    if authorizers.is_empty() {
        let reason = "at least one authorization mode must be defined";
        return Err(InvalidField::new("authorizers", reason));
    }
    check_unique("authorizers", ".name", authorizers.iter().map(|entry| &entry.name))?;

    // Only webhooks may repeat.
    let repeatable = String::new();
    let types =
        authorizers.iter().map(|e| if e.r#type == "Webhook" { &repeatable } else { &e.r#type });
    check_unique("authorizers", ".type", types)?;

    let compile_entry = |(i, entry)| {
        compile_authorizer(entry).map_err(|error| error.within(&format!("authorizers[{i}]")))
    };
    authorizers.into_iter().enumerate().map(compile_entry).collect()
}

fn compile_authorizer(entry: AuthorizerEntry) -> Result<Mode<WebhookSettings>, InvalidField> {
    if !apimachinery::names::validate_dns_subdomain(&entry.name).is_empty() {
        return Err(InvalidField::new("name", "must be a lowercase DNS name, such as rbac"));
    }

    match (entry.r#type.as_str(), entry.webhook) {
        ("Webhook", Some(webhook)) => {
            compile_webhook(entry.name, webhook).map(Mode::Webhook).map_err(|e| e.within("webhook"))
        }
        ("Webhook", None) => Err(InvalidField::new("webhook", "required when type=Webhook")),
        (_, Some(_)) => {
            Err(InvalidField::new("webhook", "may only be specified when type=Webhook"))
        }
        ("Node", None) => Ok(Mode::Node),
        ("RBAC", None) => Ok(Mode::Rbac),
        ("AlwaysAllow", None) => Ok(Mode::AlwaysAllow),
        ("AlwaysDeny", None) => Ok(Mode::AlwaysDeny),
        _ => {
            Err(InvalidField::new("type", "must be Node, RBAC, Webhook, AlwaysAllow or AlwaysDeny"))
        }
    }
}

fn compile_webhook(name: String, webhook: Webhook) -> Result<WebhookSettings, InvalidField> {
    let timeout = parse_duration("timeout", &webhook.timeout)?.filter(|t| *t <= MAX_TIMEOUT);
    let timeout = timeout.ok_or_else(|| InvalidField::new("timeout", "must be > 0s and <= 30s"))?;

    let authorized_ttl = parse_duration("authorizedTTL", &webhook.authorized_ttl)?;
    let unauthorized_ttl = parse_duration("unauthorizedTTL", &webhook.unauthorized_ttl)?;
    let if_cached = |is_cached, ttl| if is_cached == Some(false) { Duration::ZERO } else { ttl };

    let version = match webhook.subject_access_review_version.as_str() {
        "v1" => ReviewVersion::V1,
        "v1beta1" => ReviewVersion::V1Beta1,
        _ => return Err(InvalidField::new("subjectAccessReviewVersion", "must be v1 or v1beta1")),
    };
    let on_failure = match webhook.failure_policy.as_str() {
        "NoOpinion" => Verdict::NoOpinion,
        "Deny" => Verdict::Deny,
        _ => return Err(InvalidField::new("failurePolicy", "must be NoOpinion or Deny")),
    };

    // kube-apiserver rejects `InClusterConfig` too.
    let ConnectionInfo { r#type, kube_config_file } = webhook.connection_info;
    if r#type != "KubeConfigFile" {
        return Err(InvalidField::new("connectionInfo.type", "must be KubeConfigFile"));
    }
    if !std::path::Path::new(&kube_config_file).is_absolute() {
        return Err(InvalidField::new("connectionInfo.kubeConfigFile", "must be an absolute path"));
    }

    Ok(WebhookSettings {
        name,
        kubeconfig: kube_config_file,
        timeout,
        authorized_ttl: if_cached(
            webhook.cache_authorized_requests,
            authorized_ttl.unwrap_or(DEFAULT_AUTHORIZED_TTL),
        ),
        unauthorized_ttl: if_cached(
            webhook.cache_unauthorized_requests,
            unauthorized_ttl.unwrap_or(DEFAULT_UNAUTHORIZED_TTL),
        ),
        version,
        on_failure,
        match_conditions: compile_match_conditions(
            &webhook.match_condition_subject_access_review_version,
            webhook.match_conditions,
        )?,
    })
}

fn compile_match_conditions(
    version: &str,
    conditions: Vec<MatchCondition>,
) -> Result<Vec<Expression>, InvalidField> {
    if version != "v1" && !(version.is_empty() && conditions.is_empty()) {
        return Err(InvalidField::new("matchConditionSubjectAccessReviewVersion", "must be v1"));
    }
    if conditions.len() > MAX_MATCH_CONDITIONS {
        let reason = format!("must have at most {MAX_MATCH_CONDITIONS} items");
        return Err(InvalidField::new("matchConditions", reason));
    }

    let compile_condition = |(i, MatchCondition { expression })| {
        let field = format!("matchConditions[{i}].expression");
        Expression::compile(&field, expression, Variable::Request, ResultType::Bool)
    };
    conditions.into_iter().enumerate().map(compile_condition).collect()
}

/// Parses a Go duration. Returns `None` if it is empty or zero, which both mean the default.
fn parse_duration(field: &str, text: &str) -> Result<Option<Duration>, InvalidField> {
    if text.is_empty() {
        return Ok(None);
    }

    let duration =
        apimachinery::time::parse_duration(text).and_then(|d| Duration::try_from(d).ok());
    let duration =
        duration.ok_or_else(|| InvalidField::new(field, "must be a duration such as 3s"))?;
    Ok(Some(duration).filter(|duration| !duration.is_zero()))
}

#[cfg(test)]
mod tests {
    use serde_json::{Value, json};

    use super::*;

    fn compile_chain(authorizers: Value) -> Result<Vec<Mode<WebhookSettings>>, InvalidField> {
        let mut config =
            json!({"apiVersion": API_VERSIONS[0], "kind": "AuthorizationConfiguration"});
        config["authorizers"] = authorizers;
        compile(serde_json::from_value(config).unwrap())
    }

    fn webhook_with(key: &str, value: Value) -> Value {
        let mut webhook = json!({
            "timeout": "3s", "subjectAccessReviewVersion": "v1", "failurePolicy": "Deny",
            "matchConditionSubjectAccessReviewVersion": "v1",
            "connectionInfo": {"type": "KubeConfigFile", "kubeConfigFile": "/a"},
        });
        webhook[key] = value;
        json!([{"type": "Webhook", "name": "a", "webhook": webhook}])
    }

    #[test]
    fn webhook_cache_has_defaults_and_can_be_turned_off() {
        let chain = compile_chain(webhook_with("cacheAuthorizedRequests", json!(false))).unwrap();
        let [Mode::Webhook(webhook)] = chain.as_slice() else { panic!("{chain:?}") };
        assert_eq!(webhook.authorized_ttl, Duration::ZERO);
        assert_eq!(webhook.unauthorized_ttl, DEFAULT_UNAUTHORIZED_TTL);
    }

    #[test]
    fn invalid_chain_is_reported_with_its_field() {
        let entry = |kind: &str, name: &str| json!({"type": kind, "name": name});
        let condition = |expression: &str| json!([{"expression": expression}]);

        for (authorizers, field) in [
            (json!([]), ""),
            (json!([entry("ABAC", "a")]), "[0].type"),
            (json!([entry("RBAC", "")]), "[0].name"),
            (json!([entry("RBAC", "a"), entry("RBAC", "b")]), "[1].type"),
            (json!([entry("RBAC", "a"), entry("Node", "a")]), "[1].name"),
            (json!([entry("Webhook", "a")]), "[0].webhook"),
            (webhook_with("timeout", json!("31s")), "[0].webhook.timeout"),
            (webhook_with("authorizedTTL", json!("-1s")), "[0].webhook.authorizedTTL"),
            (webhook_with("failurePolicy", json!("Allow")), "[0].webhook.failurePolicy"),
            (webhook_with("connectionInfo", json!({})), "[0].webhook.connectionInfo.type"),
            (
                webhook_with("matchConditions", condition("'a'")),
                "[0].webhook.matchConditions[0].expression",
            ),
        ] {
            assert_eq!(
                compile_chain(authorizers).unwrap_err().field,
                format!("authorizers{field}")
            );
        }
    }
}
