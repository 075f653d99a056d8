//! Nobody grants what they do not hold: roles and bindings are checked against the rules of their author.
//!
//! Specified by <https://kubernetes.io/docs/reference/access-authn-authz/rbac/#privilege-escalation-prevention-and-bootstrapping>.

use std::collections::BTreeMap;

use apimachinery::error::ApiError;
use apimachinery::value::Value;

use crate::admission::Review;
use crate::authorization::rbac::{Attributes, Rule};

const GROUP: &str = "rbac.authorization.k8s.io";
/// Permissions that are checked one by one: a rule names the product of its lists.
const PERMISSIONS_MAX: usize = 100_000;
/// Of those that lack, how many an answer names, and how much of each word.
const SHOWN_MAX: usize = 1000;
const SHOWN_CHARS_MAX: usize = 256;

/// Checks a role's rules, or those that a binding hands out.
pub(crate) fn validate(review: &mut Review<'_>) -> Result<(), ApiError> {
    if review.resource.group != GROUP {
        return Ok(());
    }
    // What the garbage collector changes grants nothing. Labels do: they gather a role into others.
    let meant = |object: &Value| {
        let mut object = object.clone();
        for key in ["finalizers", "ownerReferences", "managedFields", "resourceVersion"] {
            object.remove_at(&["metadata", key]);
        }
        object
    };
    if review.old.is_some_and(|old| meant(old) == meant(review.object)) {
        return Ok(());
    }
    let read = |object: &Value| -> Vec<Rule> {
        object.get("rules").map(Value::items).unwrap_or_default().iter().map(Rule::read).collect()
    };
    match review.resource.plural.as_ref() {
        "roles" | "clusterroles" => {
            if may(
                review,
                "escalate",
                &review.resource.plural,
                apimachinery::meta::name(review.object),
            ) {
                return Ok(());
            }
            // Selectors can gather the rules of any role.
            let gathers =
                |role: &Value| !role["aggregationRule"]["clusterRoleSelectors"].is_empty();
            if gathers(review.object) || review.old.is_some_and(gathers) {
                return Err(review
                    .forbidden("must have cluster-admin privileges to use the aggregationRule"));
            }
            covered(review, &read(review.object))
        }
        "rolebindings" | "clusterrolebindings" => {
            let kind = review.object.str_at(&["roleRef", "kind"]).unwrap_or("");
            let name = review.object.str_at(&["roleRef", "name"]).unwrap_or("").to_owned();
            let (plural, namespace) = if kind == "Role" {
                ("roles", review.request.namespace.as_str())
            } else {
                ("clusterroles", "")
            };
            if may(review, "bind", plural, &name) {
                return Ok(());
            }
            let rules = review.api.authorizer.with_policy(|policy| policy.role(namespace, &name));
            let rules = rules.ok_or_else(|| ApiError::NotFound {
                resource: apimachinery::error::ResourceName::new(GROUP, plural),
                name: name.clone(),
            })?;
            covered(review, &rules)
        }
        _ => Ok(()),
    }
}

fn may(review: &Review<'_>, verb: &str, resource: &str, name: &str) -> bool {
    let namespace = review.request.namespace.as_str();
    let ask = Attributes { verb, group: GROUP, resource, namespace, name, ..Attributes::default() };
    review.api.authorizer.allows(&review.request.user, &ask)
}

fn covered(review: &Review<'_>, rules: &[Rule]) -> Result<(), ApiError> {
    let user = &review.request.user;
    if rules.iter().map(Rule::permissions).fold(0, usize::saturating_add) > PERMISSIONS_MAX {
        return Err(review.forbidden(format!(
            "more than {PERMISSIONS_MAX} permissions are granted only by who may escalate or bind"
        )));
    }
    let missing: Vec<String> = review.api.authorizer.with_policy(|policy| {
        let held: Vec<&Rule> = policy.rules(user, &review.request.namespace).collect();
        show(rules.iter().flat_map(|rule| rule.lacking(&held)).take(SHOWN_MAX))
    });
    if missing.is_empty() {
        return Ok(());
    }
    let groups: Vec<String> = user.groups.iter().map(|g| format!("{g:?}")).collect();
    Err(review.forbidden(format!(
        "user {:?} (groups=[{}]) is attempting to grant RBAC permissions not currently held:\n{}",
        user.name,
        groups.join(" "),
        missing.join("\n")
    )))
}

/// Permissions as upstream's message shows them: a line for each thing, with its verbs.
fn show<'a>(permissions: impl Iterator<Item = Attributes<'a>>) -> Vec<String> {
    let quoted = |text: &str| format!("{:?}", format!("{text:.SHOWN_CHARS_MAX$}"));
    let mut verbs: BTreeMap<String, Vec<String>> = BTreeMap::new();
    for Attributes { verb, group, resource, subresource, name, path, .. } in permissions {
        let slash = if subresource.is_empty() { "" } else { "/" };
        let (group, whole) = (quoted(group), quoted(&format!("{resource}{slash}{subresource}")));
        let of = match (resource, name) {
            ("", _) => format!("NonResourceURLs:[{}]", quoted(path)),
            (_, "") => format!("APIGroups:[{group}], Resources:[{whole}]"),
            _ => format!(
                "APIGroups:[{group}], Resources:[{whole}], ResourceNames:[{}]",
                quoted(name)
            ),
        };
        verbs.entry(of).or_default().push(quoted(verb));
    }
    verbs.iter().map(|(of, verbs)| format!("{{{of}, Verbs:[{}]}}", verbs.join(" "))).collect()
}
