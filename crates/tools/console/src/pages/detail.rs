//! The page of one object, with tabs for its summary, events, logs, YAML and history.

mod capacity;
mod gateway;
mod log_view;
mod network;
mod pod_spec;
mod rbac;
mod summary;
mod used_by;
mod workload;
mod yaml_view;

use std::collections::HashSet;
use std::sync::Arc;

use client::Key;
use component_helpers::label_selector::matches;
use k8s_openapi::api::core::v1::Event;
use maud::{Markup, html};
use wire::apiserver::UsageHistoryRequest;

use super::{certificates, chart, events, findings, list, storage, timeline};
use crate::actions::{Action, ActionButton};
use crate::cluster::diagnosis::Subject;
use crate::cluster::discovery::{CRDS, Resource};
use crate::cluster::feed::{Polled, loaded};
use crate::cluster::query::Query;
use crate::cluster::snapshot::Snapshot;
use crate::cluster::usage::CurrentUsage;
use crate::frame::Frame;
use crate::object::{Object, Text as _, Typed};
use crate::route::{Page, Route};
use crate::widgets::{badge, card, empty_state, icon, page_header, placeholder};

const MAX_EVENTS: usize = 200;

/// The API server accepts this many UIDs in a request for the usage history.
const MAX_HISTORY_UIDS: usize = 256;

/// The value of the `tab` parameter, and the label, of each tab.
const TABS: [(&str, &str); 5] = [
    ("", "Summary"),
    ("events", "Events"),
    ("logs", "Logs"),
    ("yaml", "YAML"),
    ("history", "History"),
];

/// The pods of a workload, Service, policy or node, or a pod itself.
struct RelatedPods {
    pods: Arc<Snapshot>,
    /// Selects these pods, and perhaps others.
    query: Query,
}

pub(super) fn render(frame: &mut Frame, route: &Route, resource: &Resource, name: &str) -> Markup {
    let snapshot = frame.watch(resource.query_one(&route.namespace, name));
    let snapshot = frame.roll_up(snapshot, &route.namespace);
    let Some(object) = snapshot.get(resource.scope(&route.namespace), name) else {
        return missing(frame, route, resource, name, &snapshot);
    };

    let related = related_pods(frame, &snapshot, object);
    let pods =
        related.as_ref().map(|related| related.pods.as_ref()).filter(|_| resource.info.namespaced);
    let tab = route.parameter("tab");
    let body = match (tab, pods) {
        ("events", _) => event_tab(frame, object, pods),
        ("logs", Some(pods)) => html! {
            (log_view::render(frame, route, pods))
            (log_view::deleted_pods(frame, object.kind(), &object.key()))
        },
        ("yaml", _) => yaml_view::render(object),
        ("history", _) => timeline::of_object(frame, route, resource, &object.key()),
        _ => summary_tab(frame, route, resource, object, related.as_ref()),
    };

    let tabs = TABS.into_iter().filter(|(id, _)| pods.is_some() || *id != "logs");
    let base = Route::detail(&resource.id, &route.namespace, name);
    html! {
        div.stack id={ "object-" (object.uid) } {
            (header(frame, resource, object))
            nav.tabs aria-label="Views" {
                @for (id, label) in tabs {
                    a href=(base.with("tab", id)) aria-current=[(id == tab).then_some("page")] {
                        (label)
                    }
                }
            }
            (body)
        }
    }
}

/// Renders what remains of an object that does not exist: its history, and its logs.
fn missing(
    frame: &mut Frame,
    route: &Route,
    resource: &Resource,
    name: &str,
    snapshot: &Snapshot,
) -> Markup {
    let key = Key::new(resource.scope(&route.namespace), name);
    let kind = &resource.info.kind;

    html! {
        (page_header(name, kind, &html! {}))
        @if let Some(placeholder) = placeholder(snapshot) {
            section.card { (placeholder) }
        } @else {
            @match log_view::of_deleted_pod(frame, route, resource, &key) {
                Some(logs) => (logs),
                None => section.card {
                    (empty_state("Not found", "It was deleted, or has not been created yet."))
                },
            }
            (log_view::deleted_pods(frame, kind, &key))
            (timeline::of_object(frame, route, resource, &key))
        }
    }
}

fn header(frame: &mut Frame, resource: &Resource, object: &Object) -> Markup {
    html! {
        header.page-header {
            div {
                div.title {
                    h1 { (object.name) } @if let Some(status) = &object.status { (badge(status)) }
                }
                p.muted {
                    (resource.info.kind)
                    @if object.created().is_some() {
                        " · created " (frame.ago(object.created()))
                    }
                }
            }
            div.controls {
                @if resource.id == CRDS {
                    a.button href=(Route::list(&object.name, "")) {
                        (icon("resources")) "Show objects"
                    }
                } @else if resource.id == "namespaces" {
                    a.button href=(Route::new(Page::Map, &object.name)) { (icon("map")) "Open map" }
                }
                @for action in Action::available(resource, object) {
                    (ActionButton::for_object(action, &resource.id, object).render(frame))
                }
            }
        }
    }
}

fn related_pods(frame: &mut Frame, own: &Arc<Snapshot>, object: &Object) -> Option<RelatedPods> {
    let resource = frame.catalog.get("pods")?;
    let mut query = resource.query(&object.namespace);

    let pods = match object.typed() {
        Typed::Pod(_) => {
            query = resource.query_one(&object.namespace, &object.name);
            own.clone()
        }
        Typed::Node(_) => {
            query = query.matching("spec.nodeName", &object.name);
            frame.watch(query.clone())
        }
        Typed::CronJob(_) => {
            let jobs = intermediate_uids(frame, object);
            let is_owned =
                |pod: &Object| pod.controller_uid().is_some_and(|uid| jobs.contains(uid));
            Arc::new(frame.watch(query.clone()).filter(is_owned))
        }
        _ => {
            let selector = object.pod_selector()?;
            Arc::new(frame.watch(query.clone()).filter(|pod| matches(&selector, pod.pod_labels())))
        }
    };
    Some(RelatedPods { pods, query })
}

/// Returns the UIDs of the ReplicaSets or Jobs between a workload and its pods.
fn intermediate_uids(frame: &mut Frame, owner: &Object) -> HashSet<String> {
    let objects = match owner.kind() {
        "Deployment" => frame.list("replicasets.apps", &owner.namespace),
        "CronJob" => frame.list("jobs.batch", &owner.namespace),
        _ => return HashSet::new(),
    };

    let owned = objects.iter().filter(|object| object.controller_uid() == Some(&owner.uid));
    owned.map(|object| object.uid.clone()).collect()
}

fn summary_tab(
    frame: &mut Frame,
    route: &Route,
    resource: &Resource,
    object: &Object,
    related: Option<&RelatedPods>,
) -> Markup {
    let own_query = resource.query_one(&object.namespace, &object.name);
    let report = frame.diagnose(Subject::Object(own_query.clone()));
    let usage = related.map(|related| frame.usage(related.query.clone())).unwrap_or_default();
    let pods = related.map(|related| related.pods.as_ref());

    let catalog = frame.catalog.clone();
    let pod_table = pods.filter(|_| resource.id != "pods").zip(catalog.get("pods"));
    let pod_table = pod_table.map(|(pods, resource)| {
        let omitted: &[&str] =
            if object.kind() == "Node" { &["IP", "Node", "Ready"] } else { &["IP"] };
        let table =
            list::Table { resource, namespace: &object.namespace, usage: loaded(&usage), omitted };
        placeholder(pods).unwrap_or_else(|| table.render(frame, route, pods.iter().collect()))
    });

    html! {
        div.columns.narrow-aside {
            div.stack {
                (findings::diagnosis(frame, &report))
                (charts(frame, object, own_query, &usage, pods))
                (main_cards(frame, object, pods).unwrap_or_default())
                @if let Some(table) = pod_table { (card("Pods", &table)) }
                (pod_spec::containers(frame, object, loaded(&usage)))
                (pod_spec::volumes(frame, object))
                @if ["Deployment", "StatefulSet", "DaemonSet"].contains(&object.kind()) {
                    (workload::revisions(frame, object))
                }
                (summary::data(frame, resource, object))
                (summary::conditions(frame, object))
            }
            div.stack {
                (summary::properties(frame, resource, object))
                (side_cards(frame, object).unwrap_or_default())
                (used_by::render(frame, object))
                (pod_spec::settings(frame, object))
                (summary::metadata(resource, object))
            }
        }
    }
}

/// Renders the usage of a node, a pod or a workload.
fn charts(
    frame: &mut Frame,
    object: &Object,
    own_query: Query,
    pod_usage: &Polled<CurrentUsage>,
    pods: Option<&Snapshot>,
) -> Markup {
    if object.kind() == "Node" {
        let request = UsageHistoryRequest { node: object.name.clone(), ..Default::default() };
        let usage = frame.usage(own_query);
        return chart::render(frame, request, &usage, &[object]);
    }

    let (Some(pods), Some(_)) = (pods, object.pod_spec()) else { return html! {} };

    let mut uids = Vec::from_iter(intermediate_uids(frame, object));
    uids.sort();
    uids.truncate(MAX_HISTORY_UIDS - 1);
    uids.push(object.uid.clone());

    let namespace = object.namespace.clone();
    let request = UsageHistoryRequest { namespace, uids, node: object.node_name().to_owned() };
    chart::render(frame, request, pod_usage, &Vec::from_iter(pods.iter()))
}

/// Renders what is specific to a kind, for the wide column.
fn main_cards(frame: &mut Frame, object: &Object, pods: Option<&Snapshot>) -> Option<Markup> {
    let Object { namespace, name, .. } = object;
    Some(match object.typed() {
        Typed::CronJob(_) => workload::jobs(frame, object),
        Typed::HorizontalPodAutoscaler(hpa) => workload::autoscaler(frame, namespace, hpa),
        Typed::Service(service) => network::service(frame, object, service.spec.as_ref()?),
        Typed::Ingress(ingress) => network::ingress(frame, namespace, ingress.spec.as_ref()?),
        Typed::NetworkPolicy(policy) => network::network_policy(policy.spec.as_ref()?),
        Typed::Gateway(fields) => gateway::listeners(frame, namespace, fields),
        Typed::GatewayRoute(route) => gateway::route(frame, namespace, route),
        Typed::SecretSummary(secret) => {
            certificates::secret_card(frame, secret.certificate.as_ref()?)
        }
        Typed::PersistentVolumeClaim(claim) => {
            storage::claim_card(frame, object, claim.spec.as_ref()?)
        }
        Typed::PersistentVolume(volume) => {
            storage::volume_card(frame, object, volume.spec.as_ref()?)
        }
        Typed::Node(node) => capacity::allocation(node, pods?),
        Typed::Namespace(_) => capacity::namespace(frame, object),
        Typed::ResourceQuota(quota) => capacity::quota(name, quota),
        Typed::LimitRange(range) => capacity::limit_range(name, range),
        Typed::Role(_) | Typed::ClusterRole(_) => rbac::rules("Rules", object),
        Typed::RoleBinding(_) | Typed::ClusterRoleBinding(_) => rbac::binding(frame, object),
        Typed::ServiceAccount(_) => rbac::permissions(frame, object),
        _ => return None,
    })
}

/// Renders what is specific to a kind, for the narrow column.
fn side_cards(frame: &Frame, object: &Object) -> Option<Markup> {
    Some(match object.typed() {
        Typed::Job(job) => workload::job(frame, object, job),
        Typed::CronJob(cron_job) => workload::schedule(frame, cron_job),
        Typed::Service(service) => network::service_settings(object, service.spec.as_ref()?),
        Typed::Node(node) => capacity::node_settings(node),
        _ => workload::rollout(object),
    })
}

/// Renders the Events of an object, of its pods, and of the ReplicaSets or Jobs between them.
fn event_tab(frame: &mut Frame, object: &Object, pods: Option<&Snapshot>) -> Markup {
    let mut uids = intermediate_uids(frame, object);
    uids.extend(pods.into_iter().flat_map(Snapshot::iter).map(|pod| pod.uid.clone()));

    // The object itself is matched by name, because the Events of a node need not have its UID.
    let is_relevant = |Event { involved_object: subject, .. }: &Event| {
        uids.contains(subject.uid.text())
            || (subject.kind.text() == object.kind() && subject.name.text() == object.name)
    };

    let all = frame.list("events", &object.namespace);
    html! { section.card { (events::render(frame, &all, MAX_EVENTS, is_relevant)) } }
}
