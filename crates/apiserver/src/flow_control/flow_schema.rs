//! Matches requests against FlowSchemas.
//!
//! Upstream: `rule.go` in `k8s.io/apiserver/pkg/util/flowcontrol`.

use auth::User;
use k8s_openapi::api::flowcontrol::v1::{
    FlowSchemaSpec, NonResourcePolicyRule, PolicyRulesWithSubjects, ResourcePolicyRule, Subject,
};

use crate::authorization::rbac::Attributes;

const WILDCARD: &str = "*";

/// Returns whether a FlowSchema applies to a request.
pub(super) fn matches(spec: &FlowSchemaSpec, user: &User, request: &Attributes<'_>) -> bool {
    spec.rules.iter().flatten().any(|rule| rule_matches(rule, user, request))
}

/// Returns the name that separates the flows of a FlowSchema.
pub(super) fn distinguisher<'a>(
    spec: &FlowSchemaSpec,
    user: &'a User,
    request: &Attributes<'a>,
) -> &'a str {
    match spec.distinguisher_method.as_ref().map(|method| method.type_.as_str()) {
        Some("ByUser") => &user.name,
        Some("ByNamespace") => request.namespace,
        _ => "",
    }
}

/// Returns the owner of a flow. The ServiceAccounts of a namespace have one owner, because an
/// editor of that namespace can create any number of them.
pub(crate) fn owner(distinguisher: &str) -> &str {
    match (split_service_account(distinguisher), distinguisher.rsplit_once(':')) {
        (Some(_), Some((namespace_prefix, _))) => namespace_prefix,
        _ => distinguisher,
    }
}

/// Returns the namespace and name of a ServiceAccount's user name.
fn split_service_account(user: &str) -> Option<(&str, &str)> {
    user.strip_prefix("system:serviceaccount:")?.split_once(':')
}

fn rule_matches(rule: &PolicyRulesWithSubjects, user: &User, request: &Attributes<'_>) -> bool {
    if !rule.subjects.iter().any(|subject| subject_matches(subject, user)) {
        return false;
    }

    if request.resource.is_empty() {
        rule.non_resource_rules.iter().flatten().any(|rule| path_rule_matches(rule, request))
    } else {
        rule.resource_rules.iter().flatten().any(|rule| resource_rule_matches(rule, request))
    }
}

fn subject_matches(subject: &Subject, user: &User) -> bool {
    match subject.kind.as_str() {
        "User" => subject
            .user
            .as_ref()
            .is_some_and(|subject_user| is_or_wildcard(&subject_user.name, &user.name)),
        "Group" => subject
            .group
            .as_ref()
            .is_some_and(|group| group.name == WILDCARD || user.in_group(&group.name)),
        "ServiceAccount" => {
            subject.service_account.as_ref().zip(split_service_account(&user.name)).is_some_and(
                |(account, (namespace, name))| {
                    account.namespace == namespace && is_or_wildcard(&account.name, name)
                },
            )
        }
        _ => false,
    }
}

fn resource_rule_matches(rule: &ResourcePolicyRule, request: &Attributes<'_>) -> bool {
    let resource_matches = |pattern: &String| {
        let named = pattern.split_once('/').unwrap_or((pattern, ""));
        pattern == WILDCARD || named == (request.resource, request.subresource)
    };
    let scope_matches = match request.namespace {
        "" => rule.cluster_scope == Some(true),
        namespace => contains(rule.namespaces.as_deref().unwrap_or_default(), namespace),
    };

    scope_matches
        && contains(&rule.verbs, request.verb)
        && contains(&rule.api_groups, request.group)
        && rule.resources.iter().any(resource_matches)
}

fn path_rule_matches(rule: &NonResourcePolicyRule, request: &Attributes<'_>) -> bool {
    // Unlike in RBAC, `/healthz` also covers `/healthz/etcd`.
    let path_matches = |pattern: &String| {
        let parent = pattern.trim_end_matches('*').trim_end_matches('/');
        let is_below = request.path.strip_prefix(parent).is_some_and(|rest| rest.starts_with('/'));
        is_or_wildcard(pattern, request.path) || is_below
    };

    contains(&rule.verbs, request.verb) && rule.non_resource_urls.iter().any(path_matches)
}

fn contains(patterns: &[String], value: &str) -> bool {
    patterns.iter().any(|pattern| is_or_wildcard(pattern, value))
}

fn is_or_wildcard(pattern: &str, value: &str) -> bool {
    pattern == WILDCARD || pattern == value
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn schema_matches_by_subject_resource_scope_and_path() {
        let spec: FlowSchemaSpec = serde_json::from_value(serde_json::json!({
            "priorityLevelConfiguration": {"name": "x"},
            "rules": [{
                "subjects": [
                    {"kind": "ServiceAccount", "serviceAccount": {"namespace": "a", "name": "*"}},
                    {"kind": "Group", "group": {"name": "ops"}},
                ],
                "resourceRules": [{
                    "verbs": ["get"], "apiGroups": [""], "resources": ["pods", "nodes/status"],
                    "namespaces": ["*"],
                }],
                "nonResourceRules": [{"verbs": ["*"], "nonResourceURLs": ["/healthz", "/x/*"]}],
            }],
        }))
        .unwrap();

        let account = User::service_account("a", "bot");
        let pod =
            Attributes { verb: "get", resource: "pods", namespace: "n", ..Attributes::default() };
        let path = |path| Attributes { verb: "get", path, ..Attributes::default() };

        for (user, request, expected) in [
            (&account, pod, true),
            (&User::authenticated("ann", &["ops"]), pod, true),
            (&User::service_account("ab", "bot"), pod, false),
            (&account, Attributes { verb: "list", ..pod }, false),
            (&account, Attributes { namespace: "", ..pod }, false),
            (&account, Attributes { subresource: "log", ..pod }, false),
            (&account, Attributes { resource: "nodes", subresource: "status", ..pod }, true),
            (&account, path("/healthz/etcd"), true),
            (&account, path("/healthzz"), false),
            (&account, path("/x/y"), true),
            (&account, path("/x"), false),
        ] {
            assert_eq!(matches(&spec, user, &request), expected, "{} {request:?}", user.name);
        }
    }

    #[test]
    fn service_accounts_of_a_namespace_share_an_owner() {
        assert_eq!(owner("system:serviceaccount:a:one"), owner("system:serviceaccount:a:two"));
        assert_ne!(owner("system:serviceaccount:a:one"), owner("system:serviceaccount:b:one"));
        assert_ne!(owner("system:node:a"), owner("system:node:b"));
    }
}
