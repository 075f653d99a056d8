//! The audit `Policy` (`audit.k8s.io/v1`), which decides how much is recorded about a request.
//!
//! Upstream: `k8s.io/apiserver/pkg/audit/policy`.

use auth::User;
use config_file::{ConfigFile, ConfigFileError, null_as_default};
use serde::Deserialize;

use super::event::Operation;

/// How much is recorded. Each level includes the ones before it.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, PartialOrd, Ord, Deserialize)]
pub(crate) enum Level {
    #[default]
    None,
    /// The user, the operation and the response status.
    Metadata,
    /// Also the request body.
    Request,
    /// Also the response body.
    RequestResponse,
}

impl Level {
    pub(super) fn as_str(self) -> &'static str {
        match self {
            Self::None => "None",
            Self::Metadata => "Metadata",
            Self::Request => "Request",
            Self::RequestResponse => "RequestResponse",
        }
    }
}

/// A point in the handling of a request at which an event is recorded.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Deserialize)]
pub(super) enum Stage {
    RequestReceived,
    /// The response headers of a long-running request were sent.
    ResponseStarted,
    ResponseComplete,
    Panic,
}

impl Stage {
    pub(super) fn as_str(self) -> &'static str {
        match self {
            Self::RequestReceived => "RequestReceived",
            Self::ResponseStarted => "ResponseStarted",
            Self::ResponseComplete => "ResponseComplete",
            Self::Panic => "Panic",
        }
    }

    fn bit(self) -> u8 {
        1 << self as u8
    }
}

/// What the policy asks for one request. The default records nothing.
#[derive(Debug, Clone, Copy, Default)]
pub(super) struct Verdict {
    pub(super) level: Level,
    pub(super) omit_managed_fields: bool,
    omitted_stages: u8,
}

impl Verdict {
    pub(super) fn records(self, stage: Stage) -> bool {
        self.level != Level::None && self.omitted_stages & stage.bit() == 0
    }
}

#[derive(Debug, Deserialize)]
#[serde(deny_unknown_fields, rename_all = "camelCase")]
pub(crate) struct Policy {
    api_version: String,
    kind: String,
    #[serde(default, rename = "metadata")]
    _metadata: serde::de::IgnoredAny,
    #[serde(default, deserialize_with = "null_as_default")]
    rules: Vec<Rule>,
    #[serde(default, deserialize_with = "null_as_default")]
    omit_stages: Vec<Stage>,
    #[serde(default)]
    omit_managed_fields: bool,
}

/// A rule matches a request that meets all its conditions. An empty list is no condition.
#[derive(Debug, Deserialize)]
#[serde(deny_unknown_fields, rename_all = "camelCase")]
struct Rule {
    level: Level,
    #[serde(default, deserialize_with = "null_as_default")]
    users: Vec<String>,
    #[serde(default, deserialize_with = "null_as_default")]
    user_groups: Vec<String>,
    #[serde(default, deserialize_with = "null_as_default")]
    verbs: Vec<String>,
    #[serde(default, deserialize_with = "null_as_default")]
    resources: Vec<GroupResources>,
    #[serde(default, deserialize_with = "null_as_default")]
    namespaces: Vec<String>,
    #[serde(default, rename = "nonResourceURLs", deserialize_with = "null_as_default")]
    non_resource_urls: Vec<String>,
    #[serde(default, deserialize_with = "null_as_default")]
    omit_stages: Vec<Stage>,
    omit_managed_fields: Option<bool>,
}

#[derive(Debug, Default, Deserialize)]
#[serde(default, deny_unknown_fields, rename_all = "camelCase")]
struct GroupResources {
    group: String,
    #[serde(deserialize_with = "null_as_default")]
    resources: Vec<String>,
    #[serde(deserialize_with = "null_as_default")]
    resource_names: Vec<String>,
}

impl Policy {
    /// Parses and validates a policy.
    ///
    /// # Errors
    ///
    /// Fails on an unknown field too, because a misspelled condition would widen its rule.
    pub(crate) fn parse(file: &ConfigFile) -> Result<Self, ConfigFileError> {
        let policy: Self = file.parse()?;
        if policy.api_version != "audit.k8s.io/v1" {
            return Err(file.invalid("apiVersion", "must be audit.k8s.io/v1"));
        }
        if policy.kind != "Policy" {
            return Err(file.invalid("kind", "must be Policy"));
        }
        if policy.rules.is_empty() {
            return Err(file.invalid("rules", "must have at least one rule"));
        }

        for (index, rule) in policy.rules.iter().enumerate() {
            rule.validate(file, &format!("rules[{index}]"))?;
        }
        Ok(policy)
    }

    /// Applies the first rule that matches. `user` is `None` if authentication failed.
    pub(super) fn evaluate(&self, user: Option<&User>, operation: &Operation) -> Verdict {
        let Some(rule) = self.rules.iter().find(|rule| rule.matches(user, operation)) else {
            return Verdict::default();
        };

        let omitted = self.omit_stages.iter().chain(&rule.omit_stages);
        Verdict {
            level: rule.level,
            omit_managed_fields: rule.omit_managed_fields.unwrap_or(self.omit_managed_fields),
            omitted_stages: omitted.fold(0, |bits, stage| bits | stage.bit()),
        }
    }
}

impl Rule {
    fn selects_resources(&self) -> bool {
        !self.resources.is_empty() || !self.namespaces.is_empty()
    }

    fn validate(&self, file: &ConfigFile, field: &str) -> Result<(), ConfigFileError> {
        let invalid =
            |child: String, reason| Err(file.invalid(&format!("{field}.{child}"), reason));

        if self.selects_resources() && !self.non_resource_urls.is_empty() {
            let reason = "a rule cannot apply to both resources and non-resource URLs";
            return invalid("nonResourceURLs".into(), reason);
        }

        for (index, url) in self.non_resource_urls.iter().enumerate() {
            let prefix = url.strip_suffix('*').unwrap_or(url);
            if url != "*" && (!prefix.starts_with('/') || prefix.contains('*')) {
                let reason = "must start with / and may have * only at its end";
                return invalid(format!("nonResourceURLs[{index}]"), reason);
            }
        }

        for (index, selector) in self.resources.iter().enumerate() {
            let is_group_character = |c: char| matches!(c, 'a'..='z' | '0'..='9' | '.' | '-');
            if selector.group != "*" && !selector.group.chars().all(is_group_character) {
                let reason = "must be the name of an API group, without a version";
                return invalid(format!("resources[{index}].group"), reason);
            }
            if !selector.resource_names.is_empty() && selector.resources.is_empty() {
                let reason = "requires at least one entry in resources";
                return invalid(format!("resources[{index}].resourceNames"), reason);
            }
        }

        Ok(())
    }

    fn matches(&self, user: Option<&User>, operation: &Operation) -> bool {
        let in_group = |group: &String| user.is_some_and(|user| user.in_group(group));
        let is_caller_selected = any_or_empty(&self.user_groups, in_group)
            && any_or_empty(&self.users, |name| user.is_some_and(|user| user.name == *name));
        if !is_caller_selected || !any_or_empty(&self.verbs, |verb| *verb == operation.verb) {
            return false;
        }

        let is_resource_request = !operation.resource.is_empty();
        if self.selects_resources() {
            return is_resource_request
                && any_or_empty(&self.namespaces, |namespace| *namespace == operation.namespace)
                && any_or_empty(&self.resources, |selector| selector.matches(operation));
        }

        any_or_empty(&self.non_resource_urls, |url| {
            !is_resource_request
                && match url.strip_suffix('*') {
                    Some(prefix) => operation.path().starts_with(prefix),
                    None => operation.path() == url,
                }
        })
    }
}

impl GroupResources {
    fn matches(&self, operation: &Operation) -> bool {
        let Operation { group, resource, subresource, name, .. } = operation;
        let resource_matches = |pattern: &String| match pattern.split_once('/') {
            None => pattern == "*" || (pattern == resource && subresource.is_empty()),
            Some((parent, "*")) if parent == resource => true,
            Some((parent, child)) => {
                (parent == "*" || parent == resource) && !child.is_empty() && child == subresource
            }
        };

        (self.group == "*" || self.group == *group)
            && any_or_empty(&self.resource_names, |selected| selected == name)
            && any_or_empty(&self.resources, resource_matches)
    }
}

fn any_or_empty<T>(conditions: &[T], is_met: impl FnMut(&T) -> bool) -> bool {
    conditions.is_empty() || conditions.iter().any(is_met)
}

#[cfg(test)]
mod tests {
    use super::*;

    const HEADER: &str = "apiVersion: audit.k8s.io/v1\nkind: Policy\nrules:\n";

    #[test]
    fn list_may_be_left_empty() {
        parse(&format!("{HEADER}- level: Metadata\n  users:\n  verbs: null\nomitStages:\n"))
            .unwrap();
    }

    fn parse(text: &str) -> Result<Policy, String> {
        Policy::parse(&ConfigFile::from_text("x", "p.yaml", text)).map_err(|e| e.to_string())
    }

    /// Parses `verb /path` or `verb group:resource/subresource namespace name`.
    fn operation(text: &str) -> Operation {
        let mut words = text.split(' ').map(str::to_owned);
        let mut word = || words.next().unwrap_or_default();
        let verb = word();
        let target = word();
        let Some((group, rest)) = target.split_once(':') else {
            return Operation { verb, request_uri: target, ..Operation::default() };
        };

        let (resource, subresource) = rest.split_once('/').unwrap_or((rest, ""));
        Operation {
            verb,
            group: group.into(),
            resource: resource.into(),
            subresource: subresource.into(),
            namespace: word(),
            name: word(),
            ..Operation::default()
        }
    }

    #[test]
    fn rule_matches_when_all_its_conditions_do() {
        let user = User::authenticated("ann", &["dev"]);
        for (conditions, request, expected) in [
            ("users: [ann], userGroups: [dev], verbs: [get]", "get /x", true),
            ("users: [ann], userGroups: [ops]", "get /x", false),
            ("nonResourceURLs: [/api*]", "get /apis?timeout=1s", true),
            ("nonResourceURLs: [/apis]", "get /apis?timeout=1s", true),
            ("nonResourceURLs: ['*']", "get :pods", false),
            ("namespaces: ['']", "get :nodes", true),
            ("namespaces: ['']", "get /x", false),
            ("resources: [{group: apps}]", "get apps:deployments/scale a", true),
            ("resources: [{resources: [pods]}]", "get :pods/log a", false),
            ("resources: [{resources: [pods/*]}]", "get :pods/log a", true),
            (
                "resources: [{group: '*', resources: ['*/scale']}]",
                "get apps:deployments/scale",
                true,
            ),
            ("resources: [{resources: [pods], resourceNames: [p]}]", "get :pods a p", true),
            ("resources: [{resources: [pods], resourceNames: [p]}]", "list :pods a", false),
        ] {
            let policy = parse(&format!("{HEADER}- {{level: Request, {conditions}}}")).unwrap();
            let verdict = policy.evaluate(Some(&user), &operation(request));
            assert_eq!(verdict.level == Level::Request, expected, "{conditions}: {request}");
        }
    }

    #[test]
    fn invalid_policy_is_reported_with_its_line() {
        for (rule, expected) in [
            ("- level: Everything", "p.yaml:4: "),
            ("- level: None\n  user: [ann]", "p.yaml:5: "),
            (
                "- level: None\n  nonResourceURLs: [healthz]",
                "p.yaml:5: rules[0].nonResourceURLs[0]",
            ),
            ("- level: None\n  resources:\n  - group: apps/v1", "p.yaml:6: rules[0].resources[0]"),
            ("  []", "p.yaml:3: rules"),
        ] {
            let message = parse(&format!("{HEADER}{rule}")).unwrap_err();
            assert!(message.starts_with(expected), "{message}");
        }
    }

    #[test]
    fn default_policy_never_records_credentials_and_skips_heartbeats() {
        let policy = parse(include_str!("../../../../deploy/audit-policy.yaml")).unwrap();
        let ann = User::authenticated("ann", &[]);
        let node = User::authenticated("system:node:a", &["system:nodes"]);

        for (user, request, level) in [
            (Some(&ann), "create :secrets a", Level::Metadata),
            (Some(&ann), "create :serviceaccounts/token a b", Level::Metadata),
            (Some(&ann), "create authentication.k8s.io:tokenreviews", Level::Metadata),
            (Some(&ann), "create rbac.authorization.k8s.io:roles a", Level::RequestResponse),
            (Some(&ann), "create :pods/exec a b", Level::Request),
            (Some(&ann), "get /readyz", Level::None),
            (Some(&node), "get :secrets a b", Level::Metadata),
            (Some(&node), "update coordination.k8s.io:leases kube-node-lease a", Level::None),
            (None, "get /readyz", Level::Metadata),
        ] {
            assert_eq!(policy.evaluate(user, &operation(request)).level, level, "{request}");
        }
    }
}
