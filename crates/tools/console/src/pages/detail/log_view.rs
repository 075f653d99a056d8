//! The logs tab. It selects the containers to follow, and `assets/js/logs.js` shows their lines.

use std::cmp::Reverse;
use std::collections::BTreeSet;

use client::Key;
use collect_btree::CollectBTree as _;
use k8s_openapi::api::core::v1::ContainerStatus;
use maud::{Markup, html};
use wire::apiserver as pb;

use crate::cluster::discovery::Resource;
use crate::cluster::history;
use crate::cluster::snapshot::Snapshot;
use crate::frame::Frame;
use crate::logs::{ContainerState, LineSelection, LogSource, MAX_TAIL_LINES};
use crate::object::{Object, container_statuses};
use crate::route::Route;
use crate::widgets::{count, filter_field, placeholder, table_card};

/// Maximum number of containers that one page follows. The newest pods come first.
const MAX_STREAMS: usize = 50;

/// How many of the namespace's last deleted pods are searched for those of a workload.
const MAX_SEARCHED_DELETIONS: u32 = 500;
const MAX_DELETED_PODS: usize = 20;

pub(super) fn render(frame: &mut Frame, route: &Route, snapshot: &Snapshot) -> Markup {
    if let Some(placeholder) = placeholder(snapshot) {
        return placeholder;
    }

    let mut pods: Vec<&Object> = snapshot.iter().collect();
    pods.sort_by_cached_key(|pod| Reverse(pod.created()));

    let mut sources = Vec::new();
    let mut names = BTreeSet::new();
    for pod in pods {
        for container in container_statuses(pod) {
            names.insert(container.name.as_str());

            let is_running = container.state.as_ref().is_some_and(|state| state.running.is_some())
                && !wants_previous(route);
            let state = if is_running { ContainerState::Running } else { ContainerState::Exited };
            sources.extend(log_source(route, pod, container).map(|source| (source, state)));
        }
    }

    let total = sources.len();
    frame.log_sources.extend(sources.into_iter().take(MAX_STREAMS));

    html! {
        section.card {
            header.controls {
                (filter_field(route, "q", "search", "Filter lines"))
                select data-parameter="container" aria-label="Container" {
                    option value="" { "All containers" }
                    @for name in names {
                        option selected[name == route.parameter("container")] { (name) }
                    }
                }
                label.check.grow {
                    input type="checkbox" data-parameter="previous" checked[wants_previous(route)];
                    "Before the last restart"
                }
                span.muted {
                    @if total > MAX_STREAMS { "The newest " (MAX_STREAMS) " of " }
                    (count(total, "container"))
                }
            }
            (log_area(frame, route))
        }
    }
}

fn log_area(frame: &Frame, route: &Route) -> Markup {
    let tail = LineSelection::of(route).tail;
    let is_filtered = !route.parameter("q").is_empty();

    let mut sources = Vec::from_iter(frame.log_sources.keys());
    sources.sort_by_key(|source| (&source.pod, &source.container));

    html! {
        div.row.note.filtered[is_filtered] {
            span.grow {
                @if is_filtered { "The matches in the whole logs." }
                @else { "Each log starts with its last " (tail) " lines." }
                span #log-overflow data-client-owned {}
            }
            @if !is_filtered && tail < MAX_TAIL_LINES {
                a.reference data-earlier href=(route.with("lines", &(tail * 4).to_string())) {
                    "Show earlier lines"
                }
            }
            button type="button" data-download=(serde_json::to_string(&sources).unwrap_or_default()) {
                "Download all"
            }
        }
        div #log data-client-owned role="log" aria-live="off" aria-label="Log lines" tabindex="0" {}
    }
}

fn deletions(resource: &str, namespace: &str, name: &str) -> pb::ListChangesRequest {
    let (resource, group) = resource.split_once('.').unwrap_or((resource, ""));
    let object = pb::ObjectKey {
        group: group.to_owned(),
        resource: resource.to_owned(),
        namespace: namespace.to_owned(),
        name: name.to_owned(),
    };
    pb::ListChangesRequest {
        object: Some(object),
        limit: MAX_SEARCHED_DELETIONS,
        deletions: true,
        automatic: true,
        ..Default::default()
    }
}

/// Renders the logs that a node has kept, if the history knows a deleted pod with this name.
pub(super) fn of_deleted_pod(
    frame: &mut Frame,
    route: &Route,
    resource: &Resource,
    key: &Key,
) -> Option<Markup> {
    let request = deletions("pods", &key.namespace, &key.name);
    let request = pb::ListChangesRequest { limit: 1, versions: true, ..request };
    let journal = (resource.id == "pods").then(|| frame.journal(request))?;
    let deletion = history::entries(&journal).first()?;

    let sources = deletion.containers.iter().take(MAX_STREAMS).map(|container| LogSource {
        namespace: key.namespace.clone(),
        pod: key.name.clone(),
        container: container.clone(),
        container_id: deletion.change.uid.clone(),
        previous: false,
        deleted: true,
    });
    frame.log_sources.extend(sources.map(|source| (source, ContainerState::Exited)));

    Some(html! {
        section.card.kept-log {
            header.controls {
                h2.grow {
                    "Log of the pod that was deleted " (frame.age_of(deletion.time)) " ago"
                }
                (filter_field(route, "q", "search", "Filter lines"))
            }
            (log_area(frame, route))
        }
    })
}

/// Links to the deleted pods of a workload, which need not exist any more itself.
pub(super) fn deleted_pods(frame: &mut Frame, kind: &str, key: &Key) -> Markup {
    let controllers = match kind {
        "Deployment" => intermediate_controllers(frame, "replicasets.apps", kind, key),
        "CronJob" => intermediate_controllers(frame, "jobs.batch", kind, key),
        "Job" | "ReplicaSet" | "StatefulSet" | "DaemonSet" => {
            [format!("{kind}/{}", key.name)].into()
        }
        _ => return html! {},
    };

    let journal = frame.journal(deletions("pods", &key.namespace, ""));
    let entries = history::entries(&journal).iter();
    let entries = entries.filter(|entry| controllers.contains(&entry.change.controller));

    let rows = html! {
        @for entry in entries.take(MAX_DELETED_PODS) {
            @let name = &entry.key.name;
            tr {
                td { a href=(Route::detail("pods", &key.namespace, name)) { (name) } }
                td.muted { (entry.change.controller) }
                td.muted { (frame.age_of(entry.time)) " ago" }
            }
        }
    };
    table_card("Logs of deleted pods", &["Pod", "Controller", "Deleted"], &rows)
}

/// Returns the present and deleted objects of `resource` that a workload controls, as `Kind/name`.
fn intermediate_controllers(
    frame: &mut Frame,
    resource: &str,
    kind: &str,
    key: &Key,
) -> BTreeSet<String> {
    let present = frame.list(resource, &key.namespace);
    let present = present.iter().filter(|object| {
        object.controller().is_some_and(|owner| owner.kind == kind && owner.name == key.name)
    });

    let owner = format!("{kind}/{}", key.name);
    let journal = frame.journal(deletions(resource, &key.namespace, ""));
    let deleted =
        history::entries(&journal).iter().filter(|entry| entry.change.controller == owner);

    let deleted = deleted.map(|entry| format!("{}/{}", entry.change.kind, entry.key.name));
    present.map(|object| format!("{}/{}", object.kind(), object.name)).chain(deleted).collect_set()
}

fn wants_previous(route: &Route) -> bool {
    !route.parameter("previous").is_empty()
}

/// Returns the log of a container, if the route selects it and it has one.
fn log_source(route: &Route, pod: &Object, status: &ContainerStatus) -> Option<LogSource> {
    let name = status.name.as_str();
    let previous = wants_previous(route);
    let is_selected = ["", name].contains(&route.parameter("container"));
    if !is_selected || (previous && status.restart_count == 0) {
        return None;
    }

    Some(LogSource {
        namespace: pod.namespace.clone(),
        pod: pod.name.clone(),
        container: name.to_owned(),
        container_id: status.container_id.clone()?,
        previous,
        deleted: false,
    })
}
