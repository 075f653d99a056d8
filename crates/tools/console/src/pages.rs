//! Renders the page of a route. Each page is a synchronous function of the data in a `Frame`.

mod apps;
mod certificates;
mod chart;
mod detail;
mod events;
mod facts;
mod findings;
mod list;
mod map;
mod navigation;
mod overview;
mod recovery_points;
mod resources;
mod rollouts;
mod storage;
mod timeline;

use std::collections::BTreeMap;

use collect_btree::CollectBTree as _;
use maud::{Markup, html};

use crate::cluster::FromHost;
use crate::frame::Frame;
use crate::object::Object;
use crate::route::{Page, Route};
use crate::widgets::{empty_state, health_icon, loading, page_header};

/// Returns the HTML of each region of `assets/index.html`, by element ID.
pub(crate) fn render(frame: &mut Frame, route: &Route) -> BTreeMap<&'static str, String> {
    let regions = [
        ("main", main_content(frame, route).unwrap_or_else(not_found)),
        ("navigation", navigation::sidebar(frame, route)),
        ("breadcrumbs", navigation::breadcrumbs(frame, route)),
        ("destinations", navigation::destinations(frame, route)),
        ("forwards", navigation::forwards(frame)),
        // This is last, because it reports on the watches of all other regions.
        ("outage", navigation::outage_banner(frame)),
    ];

    regions.into_iter().map(|(id, markup)| (id, markup.into_string())).collect_map()
}

fn main_content(frame: &mut Frame, route: &Route) -> Option<Markup> {
    let catalog = frame.catalog.clone();

    let shows_contents = matches!(
        route.page,
        Page::Overview | Page::Apps | Page::Map | Page::Certificates | Page::List { .. }
    );
    let shows_remains = matches!(route.page, Page::Timeline | Page::Volumes | Page::Backups);
    let lacks_namespace =
        (shows_contents || shows_remains) && frame.lacks_namespace(&route.namespace);
    let no_namespace = format!("The cluster has no namespace {}.", route.namespace);

    if shows_contents && lacks_namespace {
        let link = html! { a.button href=(route.in_namespace("")) { "Show all namespaces" } };
        return Some(page_header("Namespace not found", &no_namespace, &link));
    }

    let page = match &route.page {
        Page::Overview => overview::render(frame, route),
        Page::Apps => apps::render(frame, route),
        Page::Map => map::render(frame, route),
        Page::Timeline => timeline::render(frame, route),
        Page::Volumes => storage::volumes(frame, route),
        Page::Backups => storage::backups(frame, route),
        Page::Certificates => certificates::render(frame, route),
        Page::Resources => resources::render(&catalog, route),
        Page::List { resource } => list::render(frame, route, catalog.get(resource)?),
        Page::Detail { resource, name } => {
            detail::render(frame, route, catalog.get(resource)?, name)
        }
        Page::NotFound => return None,
    };

    Some(html! {
        @if lacks_namespace {
            p.banner.degraded { (no_namespace) " If it was deleted, this page shows what is left." }
        }
        (page)
    })
}

fn not_found() -> Markup {
    let link = html! { a.button href="/resources" { "Show all resources" } };
    page_header("Page not found", "This cluster serves no such resource.", &link)
}

/// Links to an object that is known by group and kind. Renders plain text if the kind is unknown.
fn object_link(frame: &Frame, group: &str, kind: &str, namespace: &str, name: &str) -> Markup {
    let resource = frame.catalog.by_kind(group, kind);
    let href =
        resource.map(|resource| Route::detail(&resource.id, resource.scope(namespace), name));

    html! { a.reference href=[href] { span.muted { (kind) } " " (name) } }
}

/// Like `object_link`, for a reference without a group. Renders nothing if the name is empty.
fn link_by_kind(frame: &Frame, kind: &str, namespace: &str, name: &str) -> Markup {
    let resources = frame.catalog.resources.iter().filter(|resource| resource.info.kind == kind);
    let resource = resources.max_by_key(|resource| resource.is_built_in());
    let group = resource.map_or("", |resource| &resource.kind.group);

    html! { @if !name.is_empty() { (object_link(frame, group, kind, namespace, name)) } }
}

/// Renders the first cell of an object's row.
fn name_link(resource: &str, object: &Object) -> Markup {
    html! {
        a.name data-item href=(Route::detail(resource, &object.namespace, &object.name)) {
            @if object.status.is_some() { (health_icon(object.health())) }
            span.truncate title=(object.name) { (object.name) }
        }
    }
}

/// Renders what was read from the host's files, or says which `command` shows it there.
fn from_host<T>(
    result: Option<&FromHost<T>>,
    command: &str,
    render: impl FnOnce(&T) -> Markup,
) -> Markup {
    match result {
        Some(Some(Ok(value))) => render(value),
        Some(Some(Err(error))) => empty_state("Not available", &error.to_string()),
        Some(None) => loading("Loading…"),
        None => empty_state(
            "Only on a control-plane host",
            &format!(
                "These are files on that host. Run 'sudo ironclad ui' or 'sudo {command}' there."
            ),
        ),
    }
}

fn describe_scope(namespace: &str) -> String {
    if namespace.is_empty() {
        "all namespaces".to_owned()
    } else {
        format!("namespace {namespace}")
    }
}
