//! The cards of roles, role bindings and ServiceAccounts.

use maud::{Markup, html};

use crate::frame::Frame;
use crate::object::Object;
use crate::pages::facts::{MAX_ENTRIES, items, plain};
use crate::pages::link_by_kind;
use crate::widgets::table_card;

pub(super) fn rules(title: &str, role: &Object) -> Markup {
    let rows = html! {
        @for rule in items(&role.value["rules"]) {
            @let groups = items(&rule["apiGroups"]).iter().map(|group| match group.text() {
                "" => "core",
                group => group,
            });
            tr {
                td.wrap {
                    strong { (list(&rule["resources"])) (list(&rule["nonResourceURLs"])) }
                    @if rule.has("resourceNames") {
                        small.muted { "Only " (list(&rule["resourceNames"])) }
                    }
                }
                td.muted { (groups.collect::<Vec<_>>().join(", ")) }
                td.wrap {
                    span.chips {
                        @for verb in items(&rule["verbs"]) { span.chip { (plain(verb)) } }
                    }
                }
            }
        }
    };
    table_card(title, &["Resources", "API groups", "Verbs"], &rows)
}

/// Unlike `plain`, this shows a long list completely, because each entry grants access.
fn list(names: &apimachinery::value::Value) -> String {
    items(names).iter().map(plain).collect::<Vec<_>>().join(", ")
}

pub(super) fn binding(frame: &mut Frame, binding: &Object) -> Markup {
    let subjects = html! {
        @for subject in items(&binding.value["subjects"]) {
            @let namespace = subject["namespace"].as_str().unwrap_or(&binding.namespace);
            tr {
                td {
                    (link_by_kind(frame, subject["kind"].text(), namespace, subject["name"].text()))
                }
                td.muted { (plain(&subject["namespace"])) }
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
    let kind = binding.value["roleRef"]["kind"].text();
    let name = binding.value["roleRef"]["name"].text();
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
    let bindings = lists.iter().flat_map(|list| list.iter()).filter(|binding| {
        crate::references::references(&binding.value).iter().any(|reference| reference.is(account))
    });

    html! { @for binding in bindings.take(MAX_ENTRIES) { (granted_rules(frame, binding)) } }
}
