//! The list of apps, and the page of one. An app is a namespace, as for `ironclad compose`.

use std::collections::{BTreeMap, BTreeSet};

use k8s_openapi::api::core::v1::Service;
use k8s_openapi::api::networking::v1::Ingress;
use kinds::ComposeRelease;
use kinds::compose_release::{PROJECT_LABEL, ReleasePhase};
use maud::{Markup, html};
use wire::apiserver::get_traffic_reply::Route as Traffic;

use super::facts::{join, lines, plain, plain_or, shown};
use super::{findings, name_link, recovery_points};
use crate::actions::{Action, ActionButton, RELEASES};
use crate::cluster::diagnosis::Subject;
use crate::cluster::feed::loaded;
use crate::frame::Frame;
use crate::health::Health;
use crate::object::{Items as _, Object, Text as _, Typed};
use crate::route::{Page, Route};
use crate::widgets::{
    badge, card, empty_state, overflow_note, page_header, placeholder, table, table_card, user_name,
};

const WORKLOADS: [&str; 4] =
    ["deployments.apps", "statefulsets.apps", "daemonsets.apps", "cronjobs.batch"];
const ROUTES: [&str; 2] = ["ingresses.networking.k8s.io", "httproutes.gateway.networking.k8s.io"];

const MAX_ROWS: usize = 100;
const MAX_URLS: usize = 5;
const MAX_RELEASES: usize = 10;

pub(super) fn render(frame: &mut Frame, route: &Route) -> Markup {
    let namespace = &route.namespace;
    if namespace.is_empty() {
        return list(frame);
    }

    let report = frame.diagnose(Subject::Namespace(namespace.clone()));
    let timeline =
        html! { a.button href=(Route::new(Page::Timeline, namespace)) { "Show changes" } };
    html! {
        (page_header(namespace, "The app in this namespace", &timeline))
        (findings::needs_attention(frame, route, &report))
        (visitors(frame, namespace))
        (published_ports(frame, namespace))
        (services(frame, namespace))
        (releases(frame, namespace))
        (recovery_points::render(frame, route))
    }
}

#[derive(Default)]
struct AppSummary {
    services: usize,
    urls: BTreeSet<String>,
}

fn list(frame: &mut Frame) -> Markup {
    let mut apps = BTreeMap::<String, AppSummary>::new();
    for resource in WORKLOADS {
        for workload in frame.list(resource, "").iter() {
            apps.entry(workload.namespace.clone()).or_default().services += 1;
        }
    }
    for resource in ROUTES {
        for route in frame.list_complete(resource, "").iter() {
            apps.entry(route.namespace.clone()).or_default().urls.extend(urls(route));
        }
    }

    let report = frame.diagnose(Subject::Namespace(String::new()));
    let rows = html! {
        @for (namespace, app) in apps.iter().take(MAX_ROWS) {
            tr {
                td { a.name data-item href=(Route::new(Page::Apps, namespace)) { (namespace) } }
                td { (badge(&findings::status_of_namespace(&report, namespace))) }
                td { (links(&app.urls)) }
                td { (app.services) }
                (traffic_cells(frame, "", |route| route.namespace == *namespace))
            }
        }
    };
    let body = html! {
        @if apps.is_empty() { (empty_state("No apps", "Deploy one with 'ironclad compose up'.")) }
        @else { (table(&["App", "Status", "URLs", "Services", "Requests", "Errors", "Mean latency"], &rows)) }
        (overflow_note(apps.len(), MAX_ROWS))
    };

    html! {
        (page_header("Apps", "One for each namespace, with the requests of the last five minutes", &html! {}))
        section.card { (placeholder(&frame.list(WORKLOADS[0], "")).unwrap_or(body)) }
    }
}

/// Returns the URLs of an Ingress or an HTTPRoute. The scheme of the latter is up to its Gateway.
fn urls(route: &Object) -> BTreeSet<String> {
    match route.typed() {
        Typed::Ingress(ingress) => ingress_urls(ingress),
        Typed::GatewayRoute(route) => {
            route.spec.hostnames.iter().map(|host| format!("http://{host}/")).collect()
        }
        _ => BTreeSet::new(),
    }
}

fn ingress_urls(Ingress { spec, status, .. }: &Ingress) -> BTreeSet<String> {
    let mut urls = BTreeSet::new();
    let Some(spec) = spec else { return urls };

    let balancers = status.iter().flat_map(|status| &status.load_balancer);
    let mut addresses = balancers.flat_map(|own| own.ingress.items()).flat_map(|entry| &entry.ip);
    let address = addresses.find(|ip| !ip.contains(':'));
    if spec.default_backend.is_some() {
        urls.extend(address.map(|address| format!("http://{address}/")));
    }

    for rule in shown(spec.rules.items()) {
        let Some(host) = rule.host.as_ref().or(address) else { continue };
        let is_secured = spec.tls.items().iter().any(|tls| tls.hosts.items().contains(host));
        let scheme = if is_secured { "https" } else { "http" };

        for path in rule.http.iter().flat_map(|http| shown(&http.paths)) {
            urls.insert(format!("{scheme}://{host}/{}", path.path.text().trim_start_matches('/')));
        }
    }
    urls
}

fn links(urls: &BTreeSet<String>) -> Markup {
    lines(
        urls.iter()
            .take(MAX_URLS)
            .map(|url| html! { a.reference href=(url) target="_blank" rel="noreferrer" { (url) } }),
    )
}

/// Renders the requests, errors and latency of the routes that `is_counted` selects.
fn traffic_cells(
    frame: &mut Frame,
    namespace: &str,
    is_counted: impl Fn(&wire::apiserver::ObjectReference) -> bool,
) -> Markup {
    let traffic = frame.await_feed(frame.cluster.traffic(namespace));
    let Some(routes) = loaded(&traffic) else {
        return html! { td.muted colspan="3" { "Not available" } };
    };

    let counted = routes.iter().filter(|traffic| traffic.route.as_ref().is_some_and(&is_counted));
    let sum = |value: fn(&Traffic) -> f64| counted.clone().map(value).sum::<f64>();
    let requests = sum(|traffic| traffic.requests as f64);
    let errors = sum(|traffic| traffic.errors as f64);
    let latency_micros =
        sum(|traffic| traffic.mean_latency_micros as f64 * traffic.requests as f64);

    html! {
        @if requests > 0.0 {
            td.requests { (requests as u64) }
            td { (errors as u64) span.muted { (format!(" ({:.1}%)", 100.0 * errors / requests)) } }
            td { (format!("{:.1} ms", latency_micros / requests / 1000.0)) }
        } @else {
            td.muted colspan="3" { "None reported" }
        }
    }
}

fn visitors(frame: &mut Frame, namespace: &str) -> Markup {
    let rows = html! {
        @for resource in ROUTES {
            @for route in frame.list_complete(resource, namespace).iter().take(MAX_ROWS) {
                tr id=(route.uid) {
                    td { (links(&urls(route))) }
                    td { a href=(Route::detail(resource, namespace, &route.name)) { (route.name) } }
                    (traffic_cells(frame, namespace, |counted| counted.name == route.name && counted.kind == route.kind()))
                }
            }
        }
    };
    table_card(
        "Requests in the last five minutes",
        &["URL", "Route", "Requests", "Errors", "Mean latency"],
        &rows,
    )
}

/// A port that is reachable from outside the cluster without a route.
struct PublishedPort<'a> {
    number: i32,
    protocol: &'a str,
    addresses: String,
}

/// Returns the published ports of a Service or a workload.
fn published_ports_of(object: &Object) -> Vec<PublishedPort<'_>> {
    let Some(Service { spec: Some(spec), status, .. }) = object.get() else {
        let containers = object.pod_spec().into_iter().flat_map(|spec| &spec.containers);
        let ports = containers.flat_map(|container| container.ports.items()).filter_map(|port| {
            let addresses = plain_or(&port.host_ip, "The node of each pod");
            Some(PublishedPort {
                number: port.host_port?,
                protocol: port.protocol.text(),
                addresses,
            })
        });
        return ports.collect();
    };

    let balancers = status.iter().flat_map(|status| &status.load_balancer);
    let assigned = balancers.flat_map(|own| own.ingress.items());
    let assigned = assigned.filter_map(|entry| entry.ip.as_ref().or(entry.hostname.as_ref()));
    let mut addresses = join(assigned.chain(spec.external_ips.items()).map(plain), ", ");
    if addresses.is_empty() && spec.type_.text() == "LoadBalancer" {
        addresses = "No address yet".to_owned();
    }

    let mut published = Vec::new();
    for port in spec.ports.items() {
        let protocol = port.protocol.text();
        if !addresses.is_empty() {
            published.push(PublishedPort {
                number: port.port,
                protocol,
                addresses: addresses.clone(),
            });
        }
        if let Some(number) = port.node_port {
            published.push(PublishedPort { number, protocol, addresses: "Every node".to_owned() });
        }
    }
    published
}

fn published_ports(frame: &mut Frame, namespace: &str) -> Markup {
    let rows = html! {
        @for resource in ["services"].into_iter().chain(WORKLOADS) {
            @for object in frame.list_complete(resource, namespace).iter().take(MAX_ROWS) {
                @for port in shown(&published_ports_of(object)) {
                    tr {
                        td { strong { (port.number) } "/" (port.protocol) }
                        td.wrap { (port.addresses) }
                        td { a href=(Route::detail(resource, namespace, &object.name)) { (object.name) } }
                    }
                }
            }
        }
    };
    table_card("Published ports", &["Port", "Addresses", "Of"], &rows)
}

fn services(frame: &mut Frame, namespace: &str) -> Markup {
    let rows = html! {
        @for resource in WORKLOADS {
            @let workloads = frame.list_complete(resource, namespace);
            @for workload in frame.roll_up(workloads, namespace).iter().take(MAX_ROWS) {
                @let detail = Route::detail(resource, namespace, &workload.name);
                tr id=(workload.uid) {
                    td { (name_link(resource, workload)) }
                    td { @if let Some(status) = &workload.status { (status.summary) } }
                    td.wrap { (images(workload)) }
                    td.actions { a.button href=(detail.with("tab", "logs")) { "Logs" } }
                }
            }
        }
    };

    if rows.0.is_empty() {
        let empty = empty_state("No services", "Deploy some with 'ironclad compose up'.");
        return card(
            "Services",
            &placeholder(&frame.list(WORKLOADS[0], namespace)).unwrap_or(empty),
        );
    }
    table_card("Services", &["Service", "Pods", "Image", ""], &rows)
}

/// Lists a workload's images without their digests.
fn images(workload: &Object) -> String {
    let containers = workload.pod_spec().into_iter().flat_map(|spec| &spec.containers);
    let images = containers.map(|container| plain(&container.image));
    join(images.map(|image| image.split('@').next().unwrap_or_default().to_owned()), ", ")
}

/// Returns the Compose projects that have a workload which is not stopped.
fn running_projects(frame: &mut Frame, namespace: &str) -> BTreeSet<String> {
    let mut projects = BTreeSet::new();
    for resource in WORKLOADS {
        for workload in frame.list_complete(resource, namespace).iter() {
            // A DaemonSet on no node is stopped too.
            let has_no_replicas = workload.replicas().is_some_and(|count| count.desired == 0);
            if !has_no_replicas && !workload.is_suspended() {
                projects.extend(workload.label(PROJECT_LABEL).map(str::to_owned));
            }
        }
    }
    projects
}

fn releases(frame: &mut Frame, namespace: &str) -> Markup {
    let objects = frame.list_complete(RELEASES, namespace);
    let mut releases = Vec::from_iter(objects.typed::<ComposeRelease>());
    releases.sort_by_key(|(object, release)| {
        std::cmp::Reverse((object.created(), release.spec.number))
    });

    let running = running_projects(frame, namespace);
    let mut seen_projects = BTreeSet::new();
    let rows = html! {
        @for (object, release) in releases.iter().take(MAX_RELEASES) {
            @let ComposeRelease { spec, status, .. } = release;
            @let phase = release.phase();
            @let is_current = phase.leaves_changes() && seen_projects.insert(&spec.project) && running.contains(&spec.project);
            @let health = match phase {
                ReleasePhase::Succeeded => Health::Healthy,
                ReleasePhase::Unknown => Health::Inactive,
                _ if phase.is_finished() => Health::Failing,
                _ => Health::Progressing,
            };
            tr id=(object.uid) {
                td {
                    strong { (spec.project) " " (spec.number) }
                    @if let Some(number) = spec.rollback_to { small.muted { "back to " (number) } }
                }
                td.wrap {
                    (badge(&health.with(phase.to_string())))
                    small.muted { (status.message) }
                }
                td title=(spec.user) { (user_name(&spec.user)) }
                td { code { (format!("{:.10}", spec.origin.commit.as_deref().unwrap_or_default())) } }
                td.muted { (frame.ago(object.created())) }
                td.actions {
                    @if !phase.is_finished() { (ActionButton::new(Action::Stop, RELEASES, object.key()).render(frame)) }
                    @else if phase.may_have_succeeded() {
                        @if is_current { span.chip { "current" } }
                        @else { (ActionButton::for_object(Action::Rollback, RELEASES, object).render(frame)) }
                    }
                }
            }
        }
    };
    table_card("Releases", &["Release", "Outcome", "User", "Commit", "Deployed", ""], &rows)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn urls_follow_the_tls_section_and_the_address() {
        let ingress = Object::from_yaml(
            "{apiVersion: networking.k8s.io/v1, kind: Ingress, status: {loadBalancer: {ingress: [{ip: 192.0.2.1}]}}, spec: {tls: [{hosts: [a.example]}],
              rules: [{host: a.example, http: {paths: [{path: /api}]}}, {http: {paths: [{path: /}]}}]}}",
        );
        assert_eq!(Vec::from_iter(urls(&ingress)), ["http://192.0.2.1/", "https://a.example/api"]);
    }

    #[test]
    fn ports_are_published_by_load_balancers_node_ports_and_host_ports() {
        let service = "apiVersion: v1, kind: Service";
        let balancer = "spec: {type: LoadBalancer, ports: [{port: 80, nodePort: 30080}]}";
        let assigned = "status: {loadBalancer: {ingress: [{ip: 192.0.2.1}]}}";
        let workload = "apiVersion: apps/v1, kind: Deployment, spec: {template: {spec: {containers:
            [{ports: [{containerPort: 1}, {containerPort: 2, hostPort: 5432, hostIP: 127.0.0.1}]}]}}}";

        for (yaml, expected) in [
            (format!("{service}, spec: {{ports: [{{port: 80}}]}}"), ""),
            (format!("{service}, {balancer}"), "80 No address yet, 30080 Every node"),
            (format!("{service}, {balancer}, {assigned}"), "80 192.0.2.1, 30080 Every node"),
            (workload.to_owned(), "5432 127.0.0.1"),
        ] {
            let object = Object::from_yaml(&format!("{{{yaml}}}"));
            let ports = published_ports_of(&object).into_iter();
            let ports = ports.map(|port| format!("{} {}", port.number, port.addresses));
            assert_eq!(join(ports, ", "), expected);
        }
    }
}
