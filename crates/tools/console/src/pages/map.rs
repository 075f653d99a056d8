//! The map of a namespace. CSS lays the boxes out, and `assets/js/map.js` draws a line from each to
//! the elements that its `data-targets` attribute names.

use std::cmp::Reverse;
use std::collections::{BTreeMap, BTreeSet};

use collect_btree::CollectBTree as _;
use k8s_openapi::api::core::v1::Service;
use maud::{Markup, html};
use well_known::workloads::WORKLOADS;

use super::overview::tile;
use super::rollouts::revision_of;
use crate::cluster::snapshot::Snapshot;
use crate::frame::Frame;
use crate::health::Health;
use crate::object::Object;
use crate::route::{Page, Route};
use crate::topology::{self, Application, Inventory, PodGroup, Vertex, Workload};
use crate::widgets::{
    count, empty_state, filter_field, health_icon, overflow_note, page_header, placeholder,
};

/// The resources that route traffic to Services. Those of the Gateway API may not be installed.
const ROUTES: [&str; 6] = [
    "ingresses.networking.k8s.io",
    "httproutes.gateway.networking.k8s.io",
    "grpcroutes.gateway.networking.k8s.io",
    "tlsroutes.gateway.networking.k8s.io",
    "tcproutes.gateway.networking.k8s.io",
    "udproutes.gateway.networking.k8s.io",
];

// Above each of these limits, the map shows the least healthy objects.
const MAX_BOXES_PER_COLUMN: usize = 40;
const MAX_NODES: usize = 12;
const MAX_GROUPS_PER_WORKLOAD: usize = 4;
const MAX_PODS_PER_GROUP: usize = 36;
const MAX_NAMESPACES: usize = 120;

/// The pods of a larger group are squares without names.
const MAX_NAMED_PODS: usize = 6;

pub(super) fn render(frame: &mut Frame, route: &Route) -> Markup {
    let pods = frame.list("pods", &route.namespace);
    let search = route.parameter("q").trim().to_lowercase();

    let (subtitle, body) = match route.namespace.as_str() {
        "" => (
            "Choose a namespace. Each shows the health of its pods.".to_owned(),
            namespace_chooser(frame, &pods, &search),
        ),
        namespace => (
            format!("How traffic reaches the pods of namespace {namespace}"),
            graph(frame, namespace, &pods, &search),
        ),
    };

    let controls = html! {
        div.legend { @for health in Health::ALL { span { (health_icon(health)) (health.name()) } } }
        (filter_field(route, "q", "search", "Search"))
    };
    html! { (page_header("Map", &subtitle, &controls)) (placeholder(&pods).unwrap_or(body)) }
}

fn namespace_chooser(frame: &mut Frame, pods: &Snapshot, search: &str) -> Markup {
    let namespaces = frame.list("namespaces", "");
    let mut healths: BTreeMap<&str, Vec<Health>> =
        namespaces.iter().map(|namespace| (namespace.name.as_str(), Vec::new())).collect_map();
    for pod in pods.iter() {
        healths.entry(&pod.namespace).or_default().push(pod.health());
    }

    healths.retain(|name, _| name.contains(search));
    let mut shown = least_healthy(&healths, MAX_NAMESPACES, |(_, pods)| pods.iter().max().copied());
    shown.sort_by_key(|(_, pods)| pods.is_empty());

    html! {
        div.tiles.namespaces {
            @for (name, pods) in shown { (tile(name, &Route::new(Page::Map, name), Some(pods))) }
        }
        (overflow_note(healths.len(), MAX_NAMESPACES))
    }
}

fn graph(frame: &mut Frame, namespace: &str, pods: &Snapshot, search: &str) -> Markup {
    let routes = ROUTES.map(|resource| frame.list(resource, namespace));
    let services = frame.list("services", namespace);
    let kinds = WORKLOADS.iter().filter(|workload| workload.has_template());
    let controllers = Vec::from_iter(kinds.map(|kind| frame.list(kind.resource, namespace)));
    let nodes = frame.list("nodes", "");

    let mut applications = topology::build(&Inventory {
        ingresses: routes.iter().flat_map(|snapshot| snapshot.iter()).collect(),
        problems: frame.problems(namespace),
        services: services.is_synced.then(|| services.iter().collect()),
        controllers: controllers.iter().flat_map(|snapshot| snapshot.iter()).collect(),
        pods: pods.iter().collect(),
        nodes: nodes.iter().collect(),
    });

    applications.retain(|app| app.vertices().any(|vertex| vertex.object.name.contains(search)));
    if applications.is_empty() {
        return empty_state("Nothing to show", "Workloads, Services and Ingresses appear here.");
    }
    let hidden = limit_boxes(&mut applications, search);

    html! {
        section.card.scroll {
            div #map {
                svg #edges data-client-owned aria-hidden="true" {}
                div.map-headings {
                    @for title in ["Ingress or route", "Service", "Workload", "Pods", "Node"] {
                        h2 { (title) }
                    }
                }
                div.applications {
                    @for application in &applications { (application_row(frame, application)) }
                }
                (node_column(&applications, &nodes, namespace))
            }
            @if hidden > 0 {
                p.note { (count(hidden, "more object")) " not shown. Search to find them." }
            }
        }
    }
}

/// Returns the `limit` items with the worst health, in their original order.
fn least_healthy<T, H: Ord>(
    items: impl IntoIterator<Item = T>,
    limit: usize,
    health: impl Fn(&T) -> H,
) -> Vec<T> {
    let mut items: Vec<(usize, T)> = items.into_iter().enumerate().collect();
    items.sort_by_cached_key(|(_, item)| Reverse(health(item)));
    items.truncate(limit);
    items.sort_by_key(|(position, _)| *position);
    items.into_iter().map(|(_, item)| item).collect()
}

/// Enforces `MAX_BOXES_PER_COLUMN`, preferring search matches. Returns the number of boxes removed.
fn limit_boxes(applications: &mut Vec<Application>, search: &str) -> usize {
    let columns: [Vec<&Vertex>; 3] = [
        applications.iter().flat_map(|app| &app.ingresses).collect(),
        applications.iter().flat_map(|app| &app.services).collect(),
        applications
            .iter()
            .flat_map(|app| &app.workloads)
            .map(|workload| &workload.vertex)
            .collect(),
    ];
    let total: usize = columns.iter().map(Vec::len).sum();

    let priority = |vertex: &&Vertex| (vertex.object.name.contains(search), vertex.status.health);
    let shown = columns
        .into_iter()
        .flat_map(|column| least_healthy(column, MAX_BOXES_PER_COLUMN, priority));
    let shown: BTreeSet<&String> = shown.map(|vertex| &vertex.object.uid).collect_set();

    applications.retain_mut(|app| {
        app.ingresses.retain(|ingress| shown.contains(&ingress.object.uid));
        app.services.retain(|service| shown.contains(&service.object.uid));
        app.workloads.retain(|workload| shown.contains(&workload.vertex.object.uid));
        app.vertices().next().is_some()
    });
    total - shown.len()
}

fn application_row(frame: &Frame, application: &Application) -> Markup {
    html! {
        div.application
            id=[application.vertices().next().map(|first| format!("app-{}", first.object.uid))] {
            @for column in [&application.ingresses, &application.services] {
                div.boxes {
                    @for vertex in column {
                        (vertex_box(frame, vertex, &id_list("", &vertex.targets)))
                    }
                }
            }
            div.workloads {
                @for workload in &application.workloads { (workload_row(frame, workload)) }
            }
        }
    }
}

/// Formats element IDs for `data-targets`.
fn id_list(prefix: &str, names: impl IntoIterator<Item = impl AsRef<str>>) -> String {
    names.into_iter().map(|name| format!("{prefix}{}", name.as_ref())).collect::<Vec<_>>().join(" ")
}

fn detail_route(frame: &Frame, object: &Object) -> Option<Route> {
    let resource = frame.catalog.by_kind(object.group(), object.kind())?;
    Some(Route::detail(&resource.id, &object.namespace, &object.name))
}

fn vertex_box(frame: &Frame, vertex: &Vertex, targets: &str) -> Markup {
    let Vertex { object, status, .. } = vertex;
    let service_type =
        object.get::<Service>().and_then(|service| service.spec.as_ref()?.type_.as_deref());
    let kind = service_type.unwrap_or(object.kind());

    html! {
        a.box.(status.health.name()) id=(object.uid) data-item data-targets=(targets)
            href=[detail_route(frame, object)] title={ (object.name) ": " (status.summary) } {
            small.kind { (kind) }
            strong.truncate { (object.name) }
            small.truncate { (status.summary) }
            (health_icon(status.health))
        }
    }
}

fn workload_row(frame: &Frame, workload: &Workload) -> Markup {
    let object = workload.vertex.object;
    let mut groups: Vec<_> = workload.groups.iter().collect();
    groups.sort_by_key(|(_, group)| {
        Reverse(group.controller.map(|owner| (revision_of(owner), owner.created())))
    });
    let groups = least_healthy(groups, MAX_GROUPS_PER_WORKLOAD, |(_, group)| worst_health(group));

    // A pod without a controller has no workload box, so Services link to its group.
    let is_bare_pod = object.kind() == "Pod";
    let prefix = if is_bare_pod { "" } else { "pods-" };
    let targets = id_list(prefix, groups.iter().map(|(uid, _)| uid));

    html! {
        div.workload id={ "workload-" (object.uid) } {
            @if !is_bare_pod { (vertex_box(frame, &workload.vertex, &targets)) }
            div.boxes {
                @for (uid, group) in &groups {
                    (pod_group(frame, &format!("{prefix}{uid}"), group))
                }
                (overflow_note(workload.groups.len(), MAX_GROUPS_PER_WORKLOAD))
            }
        }
    }
}

fn worst_health(group: &PodGroup) -> Health {
    group.pods.iter().map(|pod| pod.status.health).max().unwrap_or(Health::Inactive)
}

fn pod_group(frame: &Frame, id: &str, group: &PodGroup) -> Markup {
    let total = group.pods.len();
    let nodes: BTreeSet<&str> = group.pods.iter().map(|pod| pod.object.node_name()).collect_set();
    let pods = least_healthy(&group.pods, MAX_PODS_PER_GROUP, |pod| pod.status.health);
    let is_dense = total > MAX_NAMED_PODS;

    html! {
        div.pod-group.(worst_health(group).name()) id=(id)
            data-targets=[is_dense.then(|| id_list("node-", nodes))] {
            @if let Some(controller) = group.controller {
                a.kind href=[detail_route(frame, controller)] title=(controller.name) {
                    span.truncate {
                        @if let Some(number) = revision_of(controller) { "Revision " (number) }
                        @else { (controller.name) }
                    }
                    span { (count(total, "pod")) }
                }
            }
            @if is_dense {
                div.squares {
                    @for pod in &pods { (pod_square(pod)) }
                    @if total > pods.len() { small.muted { "+" (total - pods.len()) } }
                }
            } @else {
                @for pod in pods { (pod_row(pod)) }
            }
        }
    }
}

fn pod_row(Vertex { object, status, .. }: &Vertex) -> Markup {
    html! {
        a.pod.(status.health.name()) id={ "pod-" (object.uid) } title=(object.name) data-item
            href=(Route::detail("pods", &object.namespace, &object.name))
            data-targets={ "node-" (object.node_name()) } {
            (health_icon(status.health))
            span.grow.truncate { bdi { (object.name) } }
            @if status.health != Health::Healthy { small.tinted.truncate { (status.summary) } }
        }
    }
}

fn pod_square(Vertex { object, status, .. }: &Vertex) -> Markup {
    html! {
        a.(status.health.name()) id={ "pod-" (object.uid) } tabindex="-1"
            href=(Route::detail("pods", &object.namespace, &object.name))
            title={ (object.name) ": " (status.summary) } {}
    }
}

/// Renders the nodes that run the map's pods. A user who may not read nodes sees only their names.
fn node_column(applications: &[Application], nodes: &Snapshot, namespace: &str) -> Markup {
    let mut pod_counts: BTreeMap<&str, usize> = BTreeMap::new();
    for pod in applications.iter().flat_map(|app| &app.workloads).flat_map(Workload::pods) {
        *pod_counts.entry(pod.object.node_name()).or_default() += 1;
    }
    pod_counts.remove("");

    let unknown = Health::Inactive.with("Unknown");
    let statuses =
        nodes.iter().map(|node| (node.name.as_str(), node.status.as_ref())).collect_map();
    let status_of = |name: &str| statuses.get(name).copied().flatten().unwrap_or(&unknown);
    let shown = least_healthy(&pod_counts, MAX_NODES, |(name, _)| status_of(name).health);

    html! {
        div.nodes {
            @for (name, pods) in shown {
                @let status = status_of(name);
                a.box.(status.health.name()) id={ "node-" (name) } data-item title=(name)
                    href=(Route::detail("nodes", namespace, name)) {
                    small.kind { (count(*pods, "pod")) }
                    strong.truncate { (name) }
                    small.truncate { (status.summary) }
                    (health_icon(status.health))
                }
            }
            (overflow_note(pod_counts.len(), MAX_NODES))
        }
    }
}

#[cfg(test)]
mod tests {
    use super::Health::*;
    use super::*;

    #[test]
    fn limit_keeps_the_least_healthy_in_their_order() {
        let all = [Healthy, Degraded, Inactive, Healthy, Failing];

        assert_eq!(least_healthy(all, 3, |health| *health), [Healthy, Degraded, Failing]);
    }
}
