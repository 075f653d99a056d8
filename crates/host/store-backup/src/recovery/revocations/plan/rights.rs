//! Finds the rights that were taken away since a backup, by a change of a binding or of a role, or that
//! may have been.

use std::collections::BTreeSet;

use apimachinery::selector::LabelSelector;
use collect_btree::CollectBTree as _;
use serde_json::{Value, json};

use super::{
    ACCOUNTS, CLUSTER_ROLE_BINDINGS, CLUSTER_ROLES, Change, Changes, Objects, ROLE_BINDINGS, ROLES,
};
use crate::recovery::grants;

/// Keeps the current version of each binding and role that gives fewer rights now, and names those.
///
/// That includes the bindings of a deleted namespace, because one may have been revoked before.
pub(super) fn carry_over(saved: &Objects, current: &Objects, changes: &mut Changes) -> Vec<String> {
    let mut lost = Vec::new();

    for prefix in [CLUSTER_ROLE_BINDINGS, ROLE_BINDINGS, CLUSTER_ROLES, ROLES] {
        for (key, object) in saved.under(prefix) {
            let existing = current.get(key);
            let has_lost = match prefix {
                CLUSTER_ROLES => {
                    has_lost_a_rule(key, object, current)
                        || is_less_aggregated(key, object, current)
                }
                ROLES => has_lost_a_rule(key, object, current),
                _ => has_lost_a_subject(object, existing, current),
            };
            if !has_lost || changes.contains_key(key) {
                continue;
            }

            changes.insert(key.to_owned(), Change::to_version(existing));

            // Its rules only follow from those of the roles that it selects, which are named.
            if existing.is_some_and(|existing| has_same_selectors(object, existing)) {
                continue;
            }

            let kind = prefix.trim_start_matches("/registry/").trim_end_matches("s/");
            let name = text(&object["metadata"]["name"]);
            lost.push(match object["metadata"]["namespace"].as_str() {
                Some(namespace) => format!("{kind}/{name} in {namespace}"),
                None => format!("{kind}/{name}"),
            });
        }
    }
    lost
}

/// Removes the users and groups from all bindings, because no restore can revoke their certificates or
/// their logins. Returns manifests of those bindings as they were.
pub(super) fn suspend(saved: &Objects, changes: &mut Changes) -> Vec<Value> {
    let mut suspended = Vec::new();

    for (key, binding) in saved.under(CLUSTER_ROLE_BINDINGS).chain(saved.under(ROLE_BINDINGS)) {
        let subjects = items(&binding["subjects"]);
        if !subjects.iter().any(|subject| is_for_people(subject, binding)) {
            continue;
        }

        // The admin kubeconfig's binding has a new group by now.
        let original = match changes.remove(key) {
            Some(Change::Replace(changed)) => changed,
            _ => binding.clone(),
        };
        let mut narrowed = original.clone();
        let others = items(&original["subjects"]).iter().filter(|own| !is_for_people(own, binding));
        narrowed["subjects"] = others.cloned().collect();
        changes.insert(key.to_owned(), Change::Replace(narrowed));

        let mut manifest = original;
        if let Some(metadata) = manifest["metadata"].as_object_mut() {
            metadata
                .retain(|key, _| ["name", "namespace", "labels", "annotations"].contains(&&**key));
        }
        suspended.push(manifest);
    }
    suspended
}

/// Returns whether a subject of `binding` is neither a ServiceAccount nor one of the cluster's own identities.
fn is_for_people(subject: &Value, binding: &Value) -> bool {
    let name = text(&subject["name"]);
    let is_own = |name: &str| name.starts_with("system:") || name.starts_with("ironclad:");

    if ["system:authenticated", "system:unauthenticated", "system:anonymous"].contains(&name) {
        let metadata = &binding["metadata"];
        let is_default =
            metadata["labels"]["kubernetes.io/bootstrapping"] == json!("rbac-defaults");
        return !is_default && !is_own(text(&metadata["name"]));
    }
    subject["kind"] != "ServiceAccount" && !is_own(name)
}

fn has_lost_a_subject(saved: &Value, existing: Option<&Value>, current: &Objects) -> bool {
    let same_role = existing.filter(|existing| existing["roleRef"] == saved["roleRef"]);
    let remaining = same_role.map(subjects).unwrap_or_default();
    subjects(saved).difference(&remaining).any(|subject| subject.has_credentials(current))
}

#[derive(PartialEq, Eq, PartialOrd, Ord)]
enum Subject<'a> {
    Account { namespace: &'a str, name: &'a str },
    UserOrGroup { kind: &'a str, name: &'a str },
}

impl Subject<'_> {
    /// A restore revokes all grants, and the tokens of an account that no longer exists.
    fn has_credentials(&self, current: &Objects) -> bool {
        match *self {
            Self::Account { namespace, name } => {
                namespace != grants::NAMESPACE
                    && current.get(&format!("{ACCOUNTS}{namespace}/{name}")).is_some()
            }
            Self::UserOrGroup { name, .. } => !name.starts_with("system:bootstrap:"),
        }
    }
}

fn subjects(binding: &Value) -> BTreeSet<Subject<'_>> {
    let subjects = items(&binding["subjects"]).iter().map(|subject| {
        let kind = text(&subject["kind"]);
        let name = text(&subject["name"]);
        let as_user = name.strip_prefix("system:serviceaccount:").and_then(|id| id.split_once(':'));

        match (kind, as_user) {
            ("ServiceAccount", _) => {
                let namespace =
                    subject.get("namespace").unwrap_or(&binding["metadata"]["namespace"]);
                Subject::Account { namespace: text(namespace), name }
            }
            ("User", Some((namespace, name))) => Subject::Account { namespace, name },
            _ => Subject::UserOrGroup { kind, name },
        }
    });
    subjects.collect_set()
}

/// A deleted role matters only if it is still bound.
fn has_lost_a_rule(key: &str, saved: &Value, current: &Objects) -> bool {
    let Some(existing) = current.get(key) else { return is_bound(saved, current) };
    let is_kept = |rule: &Value| {
        let remaining = items(&existing["rules"]);
        permissions(rule).iter().all(|wanted| remaining.iter().any(|rule| allows(rule, wanted)))
    };
    !items(&saved["rules"]).iter().all(is_kept)
}

/// Returns whether an aggregated role would select the `saved` ClusterRole, but not its current version.
fn is_less_aggregated(key: &str, saved: &Value, current: &Objects) -> bool {
    current.under(CLUSTER_ROLES).any(|(_, aggregated)| {
        selects(aggregated, saved)
            && !current.get(key).is_some_and(|role| selects(aggregated, role))
    })
}

fn selects(aggregated: &Value, role: &Value) -> bool {
    let labels = &role["metadata"]["labels"];
    selectors(aggregated).iter().any(|selector| {
        let selector = apimachinery::codec::json::parse(selector.to_string().as_bytes());
        let selector = selector.and_then(|selector| LabelSelector::from_object(&selector));
        selector.is_ok_and(|selector| selector.matches_with(|key| labels[key].as_str()))
    })
}

/// Returns whether an aggregated role has kept all its selectors.
fn has_same_selectors(saved: &Value, existing: &Value) -> bool {
    let remaining = selectors(existing);
    !selectors(saved).is_empty() && selectors(saved).iter().all(|old| remaining.contains(old))
}

fn selectors(role: &Value) -> &[Value] {
    items(&role["aggregationRule"]["clusterRoleSelectors"])
}

fn is_bound(role: &Value, current: &Objects) -> bool {
    let metadata = &role["metadata"];
    let kind = if metadata["namespace"].is_string() { "Role" } else { "ClusterRole" };

    current.under(CLUSTER_ROLE_BINDINGS).chain(current.under(ROLE_BINDINGS)).any(|(_, binding)| {
        binding["roleRef"]["kind"] == kind
            && binding["roleRef"]["name"] == metadata["name"]
            && (kind == "ClusterRole" || binding["metadata"]["namespace"] == metadata["namespace"])
    })
}

/// One value of each list that a rule has, by the list's name.
type Permission<'a> = Vec<(&'static str, &'a str)>;

fn permissions(rule: &Value) -> Vec<Permission<'_>> {
    let mut permissions = vec![Permission::new()];
    for list in ["verbs", "apiGroups", "resources", "resourceNames", "nonResourceURLs"] {
        let values = items(&rule[list]);
        if !values.is_empty() {
            let pairs = permissions.iter().flat_map(|head| values.iter().map(move |v| (head, v)));
            permissions =
                pairs.map(|(head, value)| [&head[..], &[(list, text(value))]].concat()).collect();
        }
    }
    permissions
}

fn allows(rule: &Value, permission: &Permission<'_>) -> bool {
    let names = items(&rule["resourceNames"]);
    let name = permission.iter().find(|(list, _)| *list == "resourceNames");
    let has_name =
        names.is_empty() || name.is_some_and(|(_, name)| names.iter().any(|n| n == name));

    has_name
        && permission.iter().filter(|(list, _)| *list != "resourceNames").all(|(list, wanted)| {
            items(&rule[list]).iter().any(|value| value == "*" || value == wanted)
        })
}

fn items(list: &Value) -> &[Value] {
    list.as_array().map_or(&[], Vec::as_slice)
}

fn text(value: &Value) -> &str {
    value.as_str().unwrap_or_default()
}
