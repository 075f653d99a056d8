//! The cards of roles, role bindings and ServiceAccounts.

use k8s_openapi::api::rbac::v1::{RoleRef, Subject};
use maud::{Markup, html};

use crate::frame::Frame;
use crate::object::{Items as _, Object, Text as _, Typed};
use crate::pages::facts::{MAX_ENTRIES, plain, shown};
use crate::pages::link_by_kind;
use crate::references::references;
use crate::widgets::table_card;

pub(super) fn rules(title: &str, role: &Object) -> Markup {
    let rules = match role.typed() {
        Typed::Role(role) => role.rules.items(),
        Typed::ClusterRole(role) => role.rules.items(),
        _ => &[],
    };

    let rows = html! {
        @for rule in shown(rules) {
            @let groups = shown(rule.api_groups.items()).iter().map(|group| match group.as_str() {
                "" => "core",
                group => group,
            });
            tr {
                td.wrap {
                    strong { (list(rule.resources.items())) (list(rule.non_resource_urls.items())) }
                    @if let Some(names) = &rule.resource_names { small.muted { "Only " (list(names)) } }
                }
                td.muted { (groups.collect::<Vec<_>>().join(", ")) }
                td.wrap {
                    span.chips { @for verb in shown(&rule.verbs) { span.chip { (plain(verb)) } } }
                }
            }
        }
    };
    table_card(title, &["Resources", "API groups", "Verbs"], &rows)
}

/// Unlike `plain`, this shows a long list completely, because each entry grants access.
fn list(names: &[String]) -> String {
    shown(names).iter().map(plain).collect::<Vec<_>>().join(", ")
}

fn role_and_subjects(binding: &Object) -> Option<(&RoleRef, &[Subject])> {
    match binding.typed() {
        Typed::RoleBinding(binding) => Some((&binding.role_ref, binding.subjects.items())),
        Typed::ClusterRoleBinding(binding) => Some((&binding.role_ref, binding.subjects.items())),
        _ => None,
    }
}

pub(super) fn binding(frame: &mut Frame, binding: &Object) -> Markup {
    let subjects = html! {
        @for subject in role_and_subjects(binding).map_or_default(|(_, subjects)| shown(subjects)) {
            @let namespace = subject.namespace.as_ref().unwrap_or(&binding.namespace);
            tr {
                td { (link_by_kind(frame, &subject.kind, namespace, &subject.name)) }
                td.muted { (subject.namespace.text()) }
            }
        }
    };

    html! {
        (table_card("Subjects", &["Subject", "Namespace"], &subjects))
        (granted_rules(frame, binding))
    }
}

/// Renders the rules of the role that a binding grants.
fn granted_rules(frame: &mut Frame, binding: &Object) -> Markup {
    let Some((RoleRef { kind, name, .. }, _)) = role_and_subjects(binding) else { return html! {} };
    let resource = format!("{}s.rbac.authorization.k8s.io", kind.to_lowercase());
    let scope = match binding.namespace.as_str() {
        "" => "the whole cluster".to_owned(),
        namespace => format!("namespace {namespace}"),
    };

    let role = frame.get(&resource, &binding.namespace, name);
    role.map(|role| rules(&format!("{kind} {name}, in {scope}"), &role)).unwrap_or_default()
}

/// Renders what the bindings that name a ServiceAccount grant it.
pub(super) fn permissions(frame: &mut Frame, account: &Object) -> Markup {
    let lists = ["rolebindings", "clusterrolebindings"].map(|kind| {
        frame.list_complete(&format!("{kind}.rbac.authorization.k8s.io"), &account.namespace)
    });
    let bindings = lists
        .iter()
        .flat_map(|list| list.iter())
        .filter(|binding| references(binding).iter().any(|reference| reference.is(account)));

    html! { @for binding in bindings.take(MAX_ENTRIES) { (granted_rules(frame, binding)) } }
}
