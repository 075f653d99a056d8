//! The regions around a page: the sidebar, the breadcrumbs and the entries of the "Go to" dialog.

use maud::{Markup, html};

use crate::actions::{Action, ActionButton};
use crate::cluster::describe_error;
use crate::frame::Frame;
use crate::route::{Page, Route};
use crate::widgets::{icon, user_name};

/// A part of the sidebar.
struct Section {
    title: &'static str,
    resources: &'static [&'static str],
    pages: &'static [(Page, &'static str)],
}

const SECTIONS: [Section; 5] = [
    Section {
        title: "Workloads",
        resources: &[
            "pods",
            "deployments.apps",
            "statefulsets.apps",
            "daemonsets.apps",
            "jobs.batch",
            "cronjobs.batch",
        ],
        pages: &[],
    },
    Section {
        title: "Network",
        resources: &[
            "services",
            "ingresses.networking.k8s.io",
            "gateways.gateway.networking.k8s.io",
            "httproutes.gateway.networking.k8s.io",
            "networkpolicies.networking.k8s.io",
        ],
        pages: &[(Page::Certificates, "Certificates")],
    },
    Section {
        title: "Config and storage",
        resources: &["configmaps", "secrets"],
        pages: &[(Page::Volumes, "Volumes"), (Page::Backups, "Backups")],
    },
    Section { title: "Cluster", resources: &["nodes", "namespaces", "events"], pages: &[] },
    Section {
        title: "Access",
        resources: &[
            "serviceaccounts",
            "roles.rbac.authorization.k8s.io",
            "rolebindings.rbac.authorization.k8s.io",
        ],
        pages: &[],
    },
];

struct TopPage {
    page: Page,
    title: &'static str,
    icon: &'static str,
}

const TOP_PAGES: [TopPage; 5] = [
    TopPage { page: Page::Overview, title: "Overview", icon: "overview" },
    TopPage { page: Page::Apps, title: "Apps", icon: "namespace" },
    TopPage { page: Page::Map, title: "Map", icon: "map" },
    TopPage { page: Page::Timeline, title: "Timeline", icon: "timeline" },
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
            @for section in &SECTIONS {
                h2 { (section.title) }
                @for resource in section.resources.iter().filter_map(|id| frame.catalog.get(id)) {
                    @let label = html! { (resource.title()) };
                    (link(Route::list(&resource.id, &route.namespace), label))
                }
                @for (page, title) in section.pages {
                    (link(Route::new(page.clone(), &route.namespace), html! { (title) }))
                }
            }
        }
        footer {
            strong.truncate title=(frame.cluster.username) { (user_name(&frame.cluster.username)) }
            span.truncate.muted { (frame.cluster.connection.server) }
        }
    }
}

pub(super) fn breadcrumbs(frame: &Frame, route: &Route) -> Markup {
    html! {
        button type="button" data-palette="Namespace " title="Switch namespace (n)" {
            (icon("namespace"))
            span.truncate {
                @if route.namespace.is_empty() { "All namespaces" } @else { (route.namespace) }
            }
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
        @for (page, title) in SECTIONS.iter().flat_map(|section| section.pages) {
            a href=(Route::new(page.clone(), &route.namespace)) data-category="Page" { (title) }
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

/// Renders the running port forwards, which every page shows.
pub(super) fn forwards(frame: &mut Frame) -> Markup {
    let forwards = frame.subscriptions.read(frame.cluster.forwards());

    html! {
        @for forward in forwards.iter() {
            @let target = &forward.target;
            @let address = format!("127.0.0.1:{}", forward.local_port);
            @let stop = ActionButton::new(Action::Stop, &target.kind.resource, target.key.clone());
            p.banner.(if forward.failure.is_some() { "degraded" } else { "progressing" }) {
                (icon("forward"))
                span.grow {
                    a href={ "http://" (address) } target="_blank" rel="noreferrer" { (address) }
                    " forwards to port " (target.port) " of " (target.key) ". "
                    (forward.failure.as_deref().unwrap_or_default())
                }
                (stop.with("local_port", forward.local_port).render(frame))
            }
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
