//! The page of one object, with tabs for its summary, events, logs and YAML.

mod log_view;
mod summary;
mod yaml_view;

use std::collections::HashSet;
use std::sync::Arc;

use apimachinery::meta;
use apimachinery::selector::LabelSelector;
use maud::{Markup, html};

use super::{events, findings, list};
use crate::actions::Action;
use crate::cluster::diagnosis::Subject;
use crate::cluster::discovery::{CRDS, Resource};
use crate::cluster::reflector::Snapshot;
use crate::frame::Frame;
use crate::object::Object;
use crate::route::{Page, Route};
use crate::widgets::{badge, card, empty_state, icon, page_header, placeholder};

const MAX_EVENTS: usize = 200;

/// The value of the `tab` parameter, and the label, of each tab.
const TABS: [(&str, &str); 4] =
    [("", "Summary"), ("events", "Events"), ("logs", "Logs"), ("yaml", "YAML")];

pub(super) fn render(frame: &mut Frame, route: &Route, resource: &Resource, name: &str) -> Markup {
    let snapshot = frame.watch(resource.query_one(&route.namespace, name));
    let snapshot = frame.roll_up(snapshot, &route.namespace);
    let Some(object) =
        snapshot.iter().find(|object| object.namespace == resource.scope(&route.namespace))
    else {
        let missing = empty_state("Not found", "It was deleted, or has not been created yet.");
        return html! {
            (page_header(name, &resource.info.kind, &html! {}))
            section.card { (placeholder(&snapshot).unwrap_or(missing)) }
        };
    };

    let pods = related_pods(frame, &snapshot, object);
    let has_logs = pods.is_some() && resource.info.namespaced;
    let tab = route.parameter("tab");
    let body = match (tab, &pods) {
        ("events", _) => event_tab(frame, object, pods.as_deref().filter(|_| has_logs)),
        ("logs", Some(pods)) if has_logs => log_view::render(frame, route, pods),
        ("yaml", _) => yaml_view::render(&object.value),
        _ => summary_tab(frame, route, resource, object, pods.as_deref()),
    };

    let base = Route::detail(&resource.id, &route.namespace, name);
    html! {
        // Action buttons read their target from these attributes.
        div.stack id={ "object-" (object.uid) } data-resource=(resource.id)
            data-namespace=(object.namespace) data-name=(object.name) data-uid=(object.uid) {
            (header(frame, resource, object))
            nav.tabs aria-label="Views" {
                @for (id, label) in TABS.into_iter().filter(|(id, _)| has_logs || *id != "logs") {
                    a href=(base.with("tab", id)) aria-current=[(id == tab).then_some("page")] {
                        (label)
                    }
                }
            }
            (body)
        }
    }
}

fn header(frame: &Frame, resource: &Resource, object: &Object) -> Markup {
    html! {
        header.page-header {
            div {
                div.title {
                    h1 { (object.name) } @if let Some(status) = &object.status { (badge(status)) }
                }
                p.muted {
                    (resource.info.kind)
                    @if !object.created().is_empty() {
                        " · created " (frame.age(object.created())) " ago"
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
                @for action in Action::available(resource, &object.value) {
                    button type="button" data-action=(action.name()) {
                        (icon(&action.name())) (action.label())
                    }
                }
            }
        }
    }
}

/// Returns the pods of a workload, Service or node, or the pod itself. `None` for other kinds.
fn related_pods(frame: &mut Frame, own: &Arc<Snapshot>, object: &Object) -> Option<Arc<Snapshot>> {
    let selector = &object.value["spec"]["selector"];
    let selected_by = |selector: LabelSelector| move |pod: &Object| selector.matches(&pod.value);

    let is_related: Box<dyn Fn(&Object) -> bool> = match meta::type_meta(&object.value) {
        ("v1", "Pod") => return Some(own.clone()),
        ("v1", "Node") => Box::new(|pod| pod.node_name() == object.name),
        ("batch/v1", "CronJob") => {
            let jobs = owned_uids(frame, "jobs.batch", object);
            Box::new(move |pod| pod.controller_uid().is_some_and(|uid| jobs.contains(uid)))
        }
        _ if selector.members().next().is_none() => return None,
        ("v1", "Service" | "ReplicationController") => {
            Box::new(selected_by(LabelSelector::from_map(selector)))
        }
        ("apps/v1" | "batch/v1" | "policy/v1", _) => {
            Box::new(selected_by(LabelSelector::from_object(selector).ok()?))
        }
        _ => return None,
    };

    let all = frame.list("pods", &object.namespace);
    let objects = all.objects.iter().filter(|pod| is_related(pod)).cloned().collect();
    Some(Arc::new(Snapshot { objects, is_synced: all.is_synced, error: all.error.clone() }))
}

/// Returns the UIDs of the objects of `resource` that `owner` controls.
fn owned_uids(frame: &mut Frame, resource: &str, owner: &Object) -> HashSet<String> {
    let objects = frame.list(resource, &owner.namespace);
    let owned = objects.iter().filter(|object| object.controller_uid() == Some(&owner.uid));
    owned.map(|object| object.uid.clone()).collect()
}

fn summary_tab(
    frame: &mut Frame,
    route: &Route,
    resource: &Resource,
    object: &Object,
    pods: Option<&Snapshot>,
) -> Markup {
    let report =
        frame.diagnose(Subject::Object(resource.query_one(&object.namespace, &object.name)));
    let pods = pods.filter(|_| resource.id != "pods").zip(frame.catalog.get("pods"));
    let pod_table = pods.map(|(pods, resource)| {
        let table =
            || list::object_table(frame, route, resource, &object.namespace, pods.iter().collect());
        placeholder(pods).unwrap_or_else(table)
    });

    html! {
        div.columns.narrow-aside {
            div.stack {
                (card("Diagnosis", &findings::render(frame, &report)))
                @if let Some(table) = pod_table { (card("Pods", &table)) }
                (summary::containers(object))
                (summary::data(object))
                (summary::conditions(frame, object))
            }
            div.stack {
                (summary::properties(frame, resource, object)) (summary::metadata(resource, object))
            }
        }
    }
}

/// Renders the Events of an object, of its pods, and of the ReplicaSets or Jobs between them.
fn event_tab(frame: &mut Frame, object: &Object, pods: Option<&Snapshot>) -> Markup {
    let mut uids = match object.kind() {
        "Deployment" => owned_uids(frame, "replicasets.apps", object),
        "CronJob" => owned_uids(frame, "jobs.batch", object),
        _ => HashSet::new(),
    };
    uids.extend(pods.into_iter().flat_map(Snapshot::iter).map(|pod| pod.uid.clone()));

    // The object itself is matched by name, because the Events of a node need not have its UID.
    let is_relevant = |event: &Object| {
        let subject = |field| event.value["involvedObject"][field].text();
        uids.contains(subject("uid"))
            || (subject("kind") == object.kind() && subject("name") == object.name)
    };

    let all = frame.list("events", &object.namespace);
    html! { section.card { (events::render(frame, &all, MAX_EVENTS, is_relevant)) } }
}
