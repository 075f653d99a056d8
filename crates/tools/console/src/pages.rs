//! Renders the page of a route. Each page is a synchronous function of the data in a `Frame`.

mod chart;
mod detail;
mod events;
mod findings;
mod list;
mod map;
mod navigation;
mod overview;
mod resources;

use std::collections::BTreeMap;

use maud::{Markup, html};

use crate::frame::Frame;
use crate::route::{Page, Route};
use crate::widgets::page_header;

/// Returns the HTML of each region of `assets/index.html`, by element ID.
pub(crate) fn render(frame: &mut Frame, route: &Route) -> BTreeMap<&'static str, String> {
    let regions = [
        ("main", main_content(frame, route).unwrap_or_else(not_found)),
        ("navigation", navigation::sidebar(frame, route)),
        ("breadcrumbs", navigation::breadcrumbs(frame, route)),
        ("destinations", navigation::destinations(frame, route)),
        // This is last, because it reports on the watches of all other regions.
        ("outage", navigation::outage_banner(frame)),
    ];

    regions.into_iter().map(|(id, markup)| (id, markup.into_string())).collect()
}

fn main_content(frame: &mut Frame, route: &Route) -> Option<Markup> {
    let catalog = frame.catalog.clone();

    Some(match &route.page {
        Page::Overview => overview::render(frame, route),
        Page::Map => map::render(frame, route),
        Page::Resources => resources::render(&catalog, route),
        Page::List { resource } => list::render(frame, route, catalog.get(resource)?),
        Page::Detail { resource, name } => {
            detail::render(frame, route, catalog.get(resource)?, name)
        }
        Page::NotFound => return None,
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

fn describe_scope(namespace: &str) -> String {
    if namespace.is_empty() {
        "all namespaces".to_owned()
    } else {
        format!("namespace {namespace}")
    }
}
