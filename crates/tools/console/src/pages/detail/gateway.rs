//! The cards of Gateways and their routes.

use maud::{Markup, html};

use crate::frame::Frame;
use crate::health::Health;
use crate::object::Condition;
use crate::object::gateway::{Gateway, GatewayRoute, RouteMatch, Target};
use crate::pages::facts::{join, lines, plain, plain_or, shown};
use crate::pages::link_by_kind;
use crate::widgets::{badge, table_card};

/// Links to the object of a reference from `namespace`, whose own kind and namespace are optional.
fn reference(frame: &Frame, namespace: &str, to: &Target, default_kind: &str) -> Markup {
    let kind = to.kind.as_deref().unwrap_or(default_kind);
    link_by_kind(frame, kind, to.namespace.as_deref().unwrap_or(namespace), &to.name)
}

/// Renders the conditions of a listener or a parent that say why it does not work.
fn acceptance(conditions: &[Condition]) -> Markup {
    let problem = conditions.iter().find(|condition| {
        let is_required = ["Accepted", "ResolvedRefs", "Programmed"].contains(&&*condition.type_);
        is_required && condition.status == "False"
    });

    html! {
        @if let Some(problem) = problem {
            (badge(&Health::Failing.with(plain(&problem.reason))))
            small.muted { (plain(&problem.message)) }
        } @else if conditions.is_empty() {
            (badge(&Health::Inactive.with("No status")))
        } @else {
            (badge(&Health::Healthy.with("Accepted")))
        }
    }
}

pub(super) fn listeners(frame: &Frame, namespace: &str, gateway: &Gateway) -> Markup {
    let rows = html! {
        @for listener in shown(&gateway.spec.listeners) {
            @let status = gateway.status.listeners.iter().find(|status| status.name == listener.name);
            @let certificates = listener.tls.certificate_refs.iter();
            tr {
                td { strong { (listener.name) } }
                td {
                    (listener.protocol) " on " (listener.port)
                    (lines(certificates.map(|certificate| reference(frame, namespace, certificate, "Secret"))))
                }
                td { (plain_or(&listener.hostname, "Any host")) }
                td { @if let Some(status) = status { (status.attached_routes) } }
                td.wrap { (acceptance(status.map_or(&[], |status| &status.conditions))) }
            }
        }
    };
    table_card("Listeners", &["Name", "Protocol", "Host", "Routes", "Status"], &rows)
}

pub(super) fn route(frame: &Frame, namespace: &str, route: &GatewayRoute) -> Markup {
    let backend = |backend: &Target| {
        html! {
            (reference(frame, namespace, backend, "Service")) ":" (plain(&backend.port))
            @if let Some(weight @ (0 | 2..)) = backend.weight { span.muted { " weight " (weight) } }
        }
    };
    let rules = html! {
        @for rule in shown(&route.spec.rules) {
            tr {
                td.wrap { (lines(rule.matches.iter().map(route_match))) }
                td { (lines(rule.filters.iter().map(|filter| &filter.type_))) }
                td { (lines(rule.backend_refs.iter().map(backend))) }
            }
        }
    };

    let parents = html! {
        @for parent in shown(&route.spec.parent_refs) {
            @let status = route.status.parents.iter().find(|status| {
                status.parent_ref.name == parent.name && status.parent_ref.section_name == parent.section_name
            });
            tr {
                td { (reference(frame, namespace, parent, "Gateway")) }
                td { (plain_or(&parent.section_name, "All")) }
                td.wrap { (acceptance(status.map_or(&[], |status| &status.conditions))) }
            }
        }
    };

    html! {
        (table_card("Rules", &["Matches", "Filters", "Backends"], &rules))
        (table_card("Parents", &["Gateway", "Listener", "Status"], &parents))
    }
}

fn route_match(rule: &RouteMatch) -> Markup {
    html! {
        code { (join([plain(&rule.method), plain(&rule.path.value)], " ")) }
        " " span.muted { (rule.path.type_) }
        @for pair in rule.headers.iter().chain(&rule.query_params) {
            " " span.chip { (plain(&pair.name)) "=" (plain(&pair.value)) }
        }
    }
}
