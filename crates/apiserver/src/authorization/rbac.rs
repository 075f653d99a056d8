//! The RBAC authorizer: roles and bindings, indexed by subject.
//!
//! Upstream: `plugin/pkg/auth/authorizer/rbac`. See
//! <https://kubernetes.io/docs/reference/access-authn-authz/rbac/>.

use std::collections::HashMap;
use std::sync::Arc;

use apimachinery::value::Value;
use auth::User;

/// The request being authorized. Upstream: `authorizer.Attributes`.
#[derive(Debug, Clone, Copy, Default)]
pub(crate) struct Attributes<'a> {
    pub(crate) verb: &'a str,
    pub(crate) group: &'a str,
    /// The API version, or empty if the check applies to all versions.
    pub(crate) version: &'a str,
    /// The plural resource name, or empty for a non-resource request.
    pub(crate) resource: &'a str,
    pub(crate) subresource: &'a str,
    pub(crate) namespace: &'a str,
    pub(crate) name: &'a str,
    /// The field selector of a list or watch.
    pub(crate) fields: &'a str,
    /// The label selector of a list or watch.
    pub(crate) labels: &'a str,
    /// The URL path of a non-resource request.
    pub(crate) path: &'a str,
}

/// One `PolicyRule`.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub(crate) struct PolicyRule {
    pub(crate) verbs: Vec<String>,
    pub(crate) groups: Vec<String>,
    pub(crate) resources: Vec<String>,
    pub(crate) names: Vec<String>,
    pub(crate) paths: Vec<String>,
}

fn strings(value: &Value, key: &str) -> Vec<String> {
    let items = value.get(key).map(Value::items).unwrap_or_default();
    items.iter().filter_map(Value::as_str).map(str::to_owned).collect()
}

impl PolicyRule {
    /// Parses one element of a role's `rules`.
    pub(crate) fn from_value(value: &Value) -> Self {
        Self {
            verbs: strings(value, "verbs"),
            groups: strings(value, "apiGroups"),
            resources: strings(value, "resources"),
            names: strings(value, "resourceNames"),
            paths: strings(value, "nonResourceURLs"),
        }
    }

    /// Returns whether the rule allows the request.
    pub(crate) fn allows(&self, attributes: &Attributes<'_>) -> bool {
        if !matches_any(&self.verbs, attributes.verb) {
            return false;
        }
        if attributes.resource.is_empty() {
            return self.paths.iter().any(|path| path_covers(path, attributes.path));
        }

        matches_any(&self.groups, attributes.group)
            && self
                .resources
                .iter()
                .any(|r| resource_covers(r, attributes.resource, attributes.subresource))
            && (self.names.is_empty() || self.names.iter().any(|n| n == attributes.name))
    }

    /// Returns the permissions of this rule that no rule in `held` grants.
    pub(crate) fn uncovered_by<'a>(
        &'a self,
        held: &'a [&PolicyRule],
    ) -> impl Iterator<Item = Attributes<'a>> {
        // In an expanded permission the empty name means all names. A held rule that lists the
        // empty name does not cover that.
        let covers_names = |rule: &PolicyRule| rule.names.is_empty() || !self.names.is_empty();
        self.expand()
            .filter(move |permission| !held.iter().any(|r| covers_names(r) && r.allows(permission)))
    }

    /// Returns an upper bound on the number of individual permissions in the rule.
    pub(crate) fn permission_count(&self) -> usize {
        let lists = [&self.verbs, &self.groups, &self.resources, &self.names, &self.paths];
        lists.iter().map(|list| list.len().max(1)).fold(1, usize::saturating_mul)
    }

    /// Expands the rule into individual permissions. Upstream: `BreakdownRule`.
    fn expand(&self) -> impl Iterator<Item = Attributes<'_>> {
        let names: Vec<&str> = if self.names.is_empty() {
            vec![""]
        } else {
            self.names.iter().map(String::as_str).collect()
        };

        self.verbs.iter().flat_map(move |verb| {
            let names = names.clone();
            let resources = self.groups.iter().flat_map(move |group| {
                let names = names.clone();
                self.resources.iter().flat_map(move |resource| {
                    let (resource, subresource) =
                        resource.split_once('/').unwrap_or((resource.as_str(), ""));
                    names.clone().into_iter().map(move |name| Attributes {
                        verb,
                        group,
                        resource,
                        subresource,
                        name,
                        ..Attributes::default()
                    })
                })
            });

            let paths = self.paths.iter().map(move |path| Attributes {
                verb,
                path,
                ..Attributes::default()
            });
            resources.chain(paths)
        })
    }
}

fn matches_any(list: &[String], value: &str) -> bool {
    list.iter().any(|item| item == "*" || item == value)
}

fn path_covers(rule: &str, path: &str) -> bool {
    rule == path || rule.strip_suffix('*').is_some_and(|prefix| path.starts_with(prefix))
}

fn resource_covers(rule: &str, resource: &str, subresource: &str) -> bool {
    // An access review may give `pods/exec` as its resource.
    if rule == "*" || (subresource.is_empty() && rule == resource) {
        return true;
    }

    match rule.split_once('/').filter(|_| !subresource.is_empty()) {
        None => false,
        Some(("*", sub)) => sub == subresource,
        Some((name, sub)) => name == resource && sub == subresource,
    }
}

/// A role's rules, with the scope that a binding gives them.
#[derive(Debug, Clone)]
struct Grant {
    /// Empty for a ClusterRoleBinding.
    namespace: String,
    rules: Arc<Vec<PolicyRule>>,
    /// Describes the binding, role and subject, as the reason of a decision.
    source: Arc<str>,
    /// The value of [`kinds::access_grant::UID_ANNOTATION`].
    grantee_uid: Option<String>,
}

impl Grant {
    /// An impersonated user has no UID.
    fn is_for(&self, user: &User) -> bool {
        user.uid.is_empty() || self.grantee_uid.as_ref().is_none_or(|uid| *uid == user.uid)
    }
}

/// All RBAC bindings, indexed by user and group.
#[derive(Debug, Default)]
pub(crate) struct RbacPolicy {
    users: HashMap<String, Vec<Grant>>,
    groups: HashMap<String, Vec<Grant>>,
    roles: HashMap<(String, String), Arc<Vec<PolicyRule>>>,
}

/// The RBAC objects that a policy is built from.
#[derive(Debug, Default)]
pub(crate) struct RbacObjects {
    pub(crate) cluster_roles: Vec<Value>,
    pub(crate) roles: Vec<Value>,
    pub(crate) cluster_role_bindings: Vec<Value>,
    pub(crate) role_bindings: Vec<Value>,
}

fn meta<'a>(object: &'a Value, key: &str) -> &'a str {
    object.str_at(&["metadata", key]).unwrap_or("")
}

impl RbacPolicy {
    /// Indexes roles and bindings.
    pub(crate) fn new(objects: &RbacObjects) -> Self {
        let mut policy = Self::default();
        for role in objects.cluster_roles.iter().chain(&objects.roles) {
            let rules = role.get("rules").map(Value::items).unwrap_or_default();
            let rules = Arc::new(rules.iter().map(PolicyRule::from_value).collect());
            policy
                .roles
                .insert((meta(role, "namespace").to_owned(), meta(role, "name").to_owned()), rules);
        }

        for binding in objects.cluster_role_bindings.iter().chain(&objects.role_bindings) {
            policy.add_binding(binding);
        }

        policy
    }

    fn add_binding(&mut self, binding: &Value) {
        let namespace = meta(binding, "namespace");
        let kind = binding.str_at(&["roleRef", "kind"]).unwrap_or("");
        let name = binding.str_at(&["roleRef", "name"]).unwrap_or("");
        let Some(rules) = self.role(if kind == "Role" { namespace } else { "" }, name) else {
            return;
        };

        let suffix = if namespace.is_empty() { String::new() } else { format!("/{namespace}") };
        let binding_kind = if namespace.is_empty() { "ClusterRoleBinding" } else { "RoleBinding" };
        let binding_name = format!("{}{suffix}", meta(binding, "name"));

        for subject in binding.get("subjects").map(Value::items).unwrap_or_default() {
            let subject_name = subject.str_at(&["name"]).unwrap_or("").to_owned();
            let subject_kind = subject.str_at(&["kind"]).unwrap_or("");
            let subject_namespace = subject.str_at(&["namespace"]).unwrap_or(namespace);

            let (index, key, display_name) = match subject_kind {
                "User" => (&mut self.users, subject_name.clone(), subject_name),
                "Group" => (&mut self.groups, subject_name.clone(), subject_name),
                "ServiceAccount" => {
                    let user = format!("system:serviceaccount:{subject_namespace}:{subject_name}");
                    (&mut self.users, user, format!("{subject_name}/{subject_namespace}"))
                }
                _ => continue,
            };

            let source = format!(
                "RBAC: allowed by {binding_kind} {binding_name:?} of {kind} {name:?} to \
                 {subject_kind} {display_name:?}"
            );

            let grant = Grant {
                namespace: namespace.to_owned(),
                rules: rules.clone(),
                source: source.into(),
                grantee_uid: apimachinery::meta::annotation(
                    binding,
                    kinds::access_grant::UID_ANNOTATION,
                )
                .map(str::to_owned),
            };
            index.entry(key).or_default().push(grant);
        }
    }

    /// Returns the rules of a role. An empty namespace means a ClusterRole.
    pub(crate) fn role(&self, namespace: &str, name: &str) -> Option<Arc<Vec<PolicyRule>>> {
        self.roles.get(&(namespace.to_owned(), name.to_owned())).cloned()
    }

    fn grants(&self, user: &User) -> impl Iterator<Item = &Grant> {
        let direct =
            self.users.get(&user.name).into_iter().flatten().filter(|grant| grant.is_for(user));
        direct.chain(user.groups.iter().filter_map(|g| self.groups.get(g)).flatten())
    }

    /// Returns all rules that apply to `user` in `namespace`. An empty namespace gives the
    /// cluster-wide rules only.
    pub(crate) fn rules<'a>(
        &'a self,
        user: &'a User,
        namespace: &'a str,
    ) -> impl Iterator<Item = &'a PolicyRule> {
        self.grants(user)
            .filter(move |grant| grant.namespace.is_empty() || grant.namespace == namespace)
            .flat_map(|grant| grant.rules.iter())
    }

    /// Describes the binding that allows the request, if there is one.
    pub(crate) fn allowing_binding(
        &self,
        user: &User,
        attributes: &Attributes<'_>,
    ) -> Option<Arc<str>> {
        let in_scope =
            |grant: &&Grant| grant.namespace.is_empty() || grant.namespace == attributes.namespace;
        let allowing_grant = self
            .grants(user)
            .filter(in_scope)
            .find(|grant| grant.rules.iter().any(|rule| rule.allows(attributes)));
        allowing_grant.map(|grant| grant.source.clone())
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn rule(verbs: &[&str], groups: &[&str], resources: &[&str]) -> PolicyRule {
        let to_strings = |list: &[&str]| list.iter().map(ToString::to_string).collect();
        PolicyRule {
            verbs: to_strings(verbs),
            groups: to_strings(groups),
            resources: to_strings(resources),
            ..PolicyRule::default()
        }
    }

    fn request<'a>(verb: &'a str, resource: &'a str, subresource: &'a str) -> Attributes<'a> {
        Attributes { verb, resource, subresource, namespace: "ns", ..Attributes::default() }
    }

    #[test]
    fn resource_rule_does_not_cover_subresources() {
        let pods = rule(&["get"], &[""], &["pods", "*/scale"]);
        assert!(pods.allows(&request("get", "pods", "")));
        assert!(!pods.allows(&request("get", "pods", "log")));
        assert!(pods.allows(&request("get", "deployments", "scale")));
        assert!(!pods.allows(&request("list", "pods", "")));
        assert!(rule(&["*"], &["*"], &["*"]).allows(&request("get", "pods", "log")));
    }

    #[test]
    fn non_resource_urls_match_exactly_or_by_prefix() {
        let rule = PolicyRule { paths: vec!["/healthz/*".into()], ..rule(&["get"], &[], &[]) };
        let path = |path| Attributes { verb: "get", path, ..Attributes::default() };
        assert!(rule.allows(&path("/healthz/ping")));
        assert!(!rule.allows(&path("/metrics")));
    }

    #[test]
    fn role_binding_applies_only_in_its_namespace() {
        let parse = |text: &str| apimachinery::codec::json::parse(text.as_bytes()).unwrap();
        let policy = RbacPolicy::new(&RbacObjects {
            cluster_roles: vec![parse(
                r#"{"metadata":{"name":"r"},"rules":[{"apiGroups":[""],"resources":["pods"],"verbs":["get"]}]}"#,
            )],
            role_bindings: vec![parse(
                r#"{"metadata":{"name":"b","namespace":"ns"},"roleRef":{"kind":"ClusterRole","name":"r"},
                    "subjects":[{"kind":"ServiceAccount","name":"sa","namespace":"home"}]}"#,
            )],
            ..RbacObjects::default()
        });

        let user = User::authenticated("system:serviceaccount:home:sa", &[]);
        assert!(policy.allowing_binding(&user, &request("get", "pods", "")).is_some());
        assert_eq!(
            policy.allowing_binding(&user, &request("get", "pods", "")).as_deref(),
            Some(
                r#"RBAC: allowed by RoleBinding "b/ns" of ClusterRole "r" to ServiceAccount "sa/home""#
            )
        );

        let elsewhere = Attributes { namespace: "other", ..request("get", "pods", "") };
        assert!(policy.allowing_binding(&user, &elsewhere).is_none());
    }

    #[test]
    fn a_rule_is_covered_only_if_each_permission_is() {
        let requested = rule(&["get", "list"], &[""], &["pods"]);
        let get = rule(&["get"], &[""], &["*"]);
        let list = rule(&["list"], &["*"], &["pods"]);
        assert_eq!(requested.uncovered_by(&[&get, &list]).count(), 0);
        assert_eq!(requested.uncovered_by(&[&get]).count(), 1);

        let nameless = PolicyRule { names: vec![String::new()], ..requested.clone() };
        assert_eq!(requested.uncovered_by(&[&nameless]).count(), 2);
        assert_eq!(nameless.uncovered_by(&[&nameless]).count(), 0);
        assert_eq!(requested.uncovered_by(&[&rule(&["*"], &["*"], &["*/", "pods/"])]).count(), 2);
    }
}
