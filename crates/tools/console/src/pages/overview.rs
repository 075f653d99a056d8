//! The overview: health counts, usage charts, what needs attention, the control plane and the
//! nodes.

use std::cmp::Reverse;

use client::Key;
use k8s_openapi::api::core::v1::ComponentStatus;
use maud::{Markup, html};
use wire::apiserver::UsageHistoryRequest;

use super::chart::{self, Metric};
use super::{describe_scope, events, findings};
use crate::actions::{Action, ActionButton};
use crate::cluster::diagnosis::Subject;
use crate::cluster::feed::loaded;
use crate::cluster::snapshot::Snapshot;
use crate::cluster::usage::{Bounds, CurrentUsage, Usage};
use crate::frame::Frame;
use crate::health::Health;
use crate::object::{Items as _, Object, Text as _};
use crate::route::{Page, Route};
use crate::widgets::{badge, card, empty_state, icon, overflow_note, page_header, placeholder};

const COUNTED_RESOURCES: [&str; 5] =
    ["nodes", "pods", "deployments.apps", "statefulsets.apps", "daemonsets.apps"];

const MAX_NODES: usize = 8;
const MAX_WARNINGS: usize = 6;

pub(super) fn render(frame: &mut Frame, route: &Route) -> Markup {
    let namespace = &route.namespace;
    let nodes = frame.list("nodes", "");
    let all_events = frame.list("events", namespace);
    let warnings = events::render(frame, &all_events, MAX_WARNINGS, events::is_warning);
    let report = frame.diagnose(Subject::Namespace(namespace.clone()));
    let usage_of = |frame: &mut Frame, id| {
        let query = frame.catalog.get(id).map(|resource| resource.query(namespace));
        query.map(|query| frame.usage(query)).unwrap_or_default()
    };

    let measured = if namespace.is_empty() { "nodes" } else { "pods" };
    let objects = frame.list(measured, namespace);
    let usage = usage_of(frame, measured);
    let node_usage = usage_of(frame, "nodes");
    let history = UsageHistoryRequest { namespace: namespace.clone(), ..Default::default() };

    let subtitle = format!("Health and usage of {}", describe_scope(namespace));
    let create = ActionButton::new(Action::Create, "deployments.apps", Key::new(namespace, ""));
    let controls = html! {
        a.button href=(Route::new(Page::Map, namespace)) { (icon("map")) "Open map" }
        (create.render(frame))
    };

    html! {
        (page_header("Overview", &subtitle, &controls))
        div.tiles {
            @for id in COUNTED_RESOURCES {
                @if let Some(tile) = resource_tile(frame, id, namespace) { (tile) }
            }
        }
        div.columns {
            div.stack {
                (chart::render(frame, history, &usage, &Vec::from_iter(objects.iter())))
                (findings::needs_attention(frame, route, &report))
            }
            div.stack {
                (card("Control plane", &control_plane(frame)))
                @if !is_forbidden(&nodes) {
                    (card("Nodes", &node_list(&nodes, loaded(&node_usage))))
                }
                (card("Recent warnings", &warnings))
            }
        }
    }
}

fn is_forbidden(snapshot: &Snapshot) -> bool {
    snapshot.error.as_ref().is_some_and(client::Error::is_forbidden)
}

pub(super) fn resource_tile(frame: &mut Frame, id: &str, namespace: &str) -> Option<Markup> {
    let snapshot = frame.list(id, namespace);
    let snapshot = frame.roll_up(snapshot, namespace);
    let resource = frame.catalog.get(id).filter(|_| !is_forbidden(&snapshot))?;
    let healths: Vec<Health> = snapshot.iter().map(Object::health).collect();

    Some(tile(
        &resource.title(),
        &Route::list(id, namespace),
        snapshot.is_synced.then_some(&healths),
    ))
}

/// Renders how many objects are healthy, with a bar that has one segment per health.
pub(super) fn tile(title: &str, href: &Route, healths: Option<&[Health]>) -> Markup {
    let count =
        |health: &Health| healths.into_iter().flatten().filter(|other| *other == health).count();
    let total = healths.map_or(0, <[_]>::len);

    html! {
        a.card.tile data-item href=(href) {
            h2.truncate { (title) }
            p.muted {
                @if healths.is_none() { strong { "–" } }
                @else if total == 0 { strong { "0" } }
                @else {
                    strong { (count(&Health::Healthy)) }
                    " of " (total - count(&Health::Inactive)) " healthy"
                }
            }
            svg.bar viewBox={ "0 0 " (total.max(1)) " 1" } preserveAspectRatio="none"
                aria-hidden="true" {
                @for (index, health) in Health::ALL.iter().enumerate() {
                    @let start = Health::ALL[..index].iter().map(count).sum::<usize>();
                    rect.(health.name()) x=(start) width=(count(health)) height="1" {
                        title { (count(health)) " " (health.name()) }
                    }
                }
            }
        }
    }
}

fn control_plane(frame: &mut Frame) -> Markup {
    let components = frame.list("componentstatuses", "");
    let api_server = match frame.outage {
        Some(_) => Health::Failing.with("Unreachable"),
        None => Health::Healthy.with("Healthy"),
    };

    html! {
        div.row { span.grow { "API server" } (badge(&api_server)) }
        @for component in components.iter() { (component_row(frame, component)) }
        @if is_forbidden(&components) {
            p.note { "You may not read the status of other components." }
        }
    }
}

fn component_row(frame: &Frame, component: &Object) -> Markup {
    let name = match component.name.as_str() {
        "controller-manager" => "Controller manager",
        "scheduler" => "Scheduler",
        "etcd-0" => "Store",
        other => other,
    };

    let conditions =
        component.get::<ComponentStatus>().map_or_default(|status| status.conditions.items());
    let failure = conditions.iter().find(|condition| condition.status != "True");
    let status = match failure {
        _ if frame.outage.is_some() => Health::Inactive.with("Unknown"),
        Some(_) => Health::Failing.with("Unhealthy"),
        None => Health::Healthy.with("Healthy"),
    };

    html! {
        div.row {
            span.grow {
                (name) @if let Some(failure) = failure {
                    small.muted { (failure.message.text()) }
                }
            }
            (badge(&status))
        }
    }
}

fn node_list(snapshot: &Snapshot, usage: Option<&CurrentUsage>) -> Markup {
    if let Some(placeholder) = placeholder(snapshot) {
        return placeholder;
    }

    let mut nodes: Vec<&Object> = snapshot.iter().collect();
    nodes.sort_by_key(|node| Reverse(node.health()));

    html! {
        @if nodes.is_empty() { (empty_state("No nodes", "Add one with 'ironclad join'.")) }
        @for node in nodes.iter().take(MAX_NODES) {
            a.row id=(node.uid) href=(Route::detail("nodes", "", &node.name)) {
                span.grow.truncate { (node.name) }
                @if let Some(used) = usage.and_then(|usage| usage.of(node)) {
                    @for metric in Metric::ALL { (gauge(metric, used, Bounds::of(node).limit)) }
                }
                @if let Some(status) = &node.status { (badge(status)) }
            }
        }
        (overflow_note(nodes.len(), MAX_NODES))
    }
}

fn gauge(metric: Metric, used: Usage, capacity: Usage) -> Markup {
    let percent = (100.0 * metric.of(used) / metric.of(capacity)).round();

    html! {
        @if percent.is_finite() {
            small.gauge.(metric.title().to_lowercase()) {
                (metric.title()) " " (percent) "%"
                (chart::bar(percent, 0.0, 100.0))
            }
        }
    }
}
