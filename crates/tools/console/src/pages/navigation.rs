//! The regions around a page: the sidebar, the breadcrumbs and the entries of the "Go to" dialog.

use maud::{Markup, html};

use crate::cluster::describe_error;
use crate::frame::Frame;
use crate::route::{Page, Route};
use crate::widgets::icon;

/// The resources in the sidebar, by section.
const SECTIONS: [(&str, &[&str]); 4] = [
    (
        "Workloads",
        &[
            "pods",
            "deployments.apps",
            "statefulsets.apps",
            "daemonsets.apps",
            "jobs.batch",
            "cronjobs.batch",
        ],
    ),
    ("Network", &["services", "ingresses.networking.k8s.io", "networkpolicies.networking.k8s.io"]),
    ("Config and storage", &["configmaps", "secrets", "persistentvolumeclaims"]),
    ("Cluster", &["nodes", "namespaces", "events"]),
];

struct TopPage {
    page: Page,
    title: &'static str,
    icon: &'static str,
}

const TOP_PAGES: [TopPage; 3] = [
    TopPage { page: Page::Overview, title: "Overview", icon: "overview" },
    TopPage { page: Page::Map, title: "Map", icon: "map" },
    TopPage { page: Page::Resources, title: "All resources", icon: "resources" },
];

pub(super) fn sidebar(frame: &Frame, route: &Route) -> Markup {
    let current = route.in_namespace(&route.namespace);
    let link = |target: Route, label: Markup| {
        html! { a href=(target) aria-current=[(target == current).then_some("page")] { (label) } }
    };

    html! {
        div.links {
            @for top in TOP_PAGES {
                @let label = html! { (icon(top.icon)) (top.title) };
                (link(Route::new(top.page, &route.namespace), label))
            }
            @for (title, ids) in SECTIONS {
                h2 { (title) }
                @for resource in ids.iter().filter_map(|id| frame.catalog.get(id)) {
                    @let label = html! { (resource.title()) };
                    (link(Route::list(&resource.id, &route.namespace), label))
                }
            }
        }
        footer {
            strong.truncate title=(frame.cluster.username) { (frame.cluster.username) }
            span.truncate.muted { (frame.cluster.connection.server) }
        }
    }
}

pub(super) fn breadcrumbs(frame: &Frame, route: &Route) -> Markup {
    html! {
        button type="button" data-palette="Namespace " title="Switch namespace (n)" {
            (icon("namespace"))
            @if route.namespace.is_empty() { "All namespaces" } @else { (route.namespace) }
            (icon("expand"))
        }
        @if let Page::Detail { resource, name } = &route.page {
            @if let Some(resource) = frame.catalog.get(resource) {
                a.crumb href=(Route::list(&resource.id, &route.namespace)) { (resource.title()) }
                span.crumb.truncate { (name) }
            }
        }
    }
}

/// Renders the links that `assets/js/palette.js` searches.
pub(super) fn destinations(frame: &mut Frame, route: &Route) -> Markup {
    let namespaces = frame.list("namespaces", "");

    html! {
        @for top in TOP_PAGES {
            a href=(Route::new(top.page, &route.namespace)) data-category="Page" { (top.title) }
        }
        @if frame.cluster.can_list_all_namespaces {
            a href=(route.in_namespace("")) data-category="Namespace" { "All namespaces" }
        }
        @for namespace in namespaces.iter() {
            a href=(route.in_namespace(&namespace.name)) data-category="Namespace" {
                (namespace.name)
            }
        }
        @for resource in &frame.catalog.resources {
            a href=(Route::list(&resource.id, &route.namespace)) data-category=(resource.kind.group)
                data-aliases=(resource.info.short_names.join(" ")) { (resource.title()) }
        }
    }
}

pub(super) fn outage_banner(frame: &Frame) -> Markup {
    html! {
        @if let Some(error) = &frame.outage {
            p.banner.degraded {
                (icon("degraded")) strong { "Reconnecting. This is the last known state." }
                (describe_error(error))
            }
        }
    }
}
