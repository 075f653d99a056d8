//! The logs tab. It selects the containers to follow, and `assets/js/logs.js` shows their lines.

use std::cmp::Reverse;
use std::collections::BTreeSet;

use apimachinery::value::Value;
use maud::{Markup, html};

use crate::cluster::reflector::Snapshot;
use crate::frame::Frame;
use crate::health::container_statuses;
use crate::logs::{ContainerState, LogSource};
use crate::object::Object;
use crate::route::Route;
use crate::widgets::{count, filter_field, placeholder};

/// Maximum number of containers that one page follows. The newest pods come first.
const MAX_STREAMS: usize = 50;

pub(super) fn render(frame: &mut Frame, route: &Route, snapshot: &Snapshot) -> Markup {
    if let Some(placeholder) = placeholder(snapshot) {
        return placeholder;
    }

    let mut pods: Vec<&Object> = snapshot.iter().collect();
    pods.sort_by_cached_key(|pod| Reverse(pod.created()));

    let mut sources = Vec::new();
    let mut names = BTreeSet::new();
    for pod in pods {
        for container in container_statuses(&pod.value) {
            names.insert(container["name"].text());

            let is_running = container["state"].has("running") && !wants_previous(route);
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
            div #log data-client-owned role="log" aria-live="off" aria-label="Log lines"
                tabindex="0" {}
        }
    }
}

fn wants_previous(route: &Route) -> bool {
    !route.parameter("previous").is_empty()
}

/// Returns the log of a container, if the route selects it and it has one.
fn log_source(route: &Route, pod: &Object, status: &Value) -> Option<LogSource> {
    let name = status["name"].text();
    let previous = wants_previous(route);
    let is_selected = ["", name].contains(&route.parameter("container"));
    if !is_selected || (previous && status["restartCount"].as_int().unwrap_or(0) == 0) {
        return None;
    }

    Some(LogSource {
        namespace: pod.namespace.clone(),
        pod: pod.name.clone(),
        container: name.to_owned(),
        container_id: status["containerID"].as_str()?.to_owned(),
        previous,
    })
}
