//! The cards of Services, Ingresses and NetworkPolicies.

use k8s_openapi::api::core::v1::ServiceSpec;
use k8s_openapi::api::discovery::v1::{Endpoint, EndpointSlice};
use k8s_openapi::api::networking::v1::{
    IngressBackend, IngressSpec, NetworkPolicyPeer, NetworkPolicyPort, NetworkPolicySpec,
};
use maud::{Markup, html};

use crate::frame::Frame;
use crate::health::{Health, Status};
use crate::object::{Items as _, Object, Text as _};
use crate::pages::facts::{Facts, MAX_ENTRIES, join, lines, plain, plain_or, selector, shown};
use crate::pages::link_by_kind;
use crate::widgets::{badge, card, optional_card, table, table_card};

const SERVICE_NAME_LABEL: &str = "kubernetes.io/service-name";

/// With `publishNotReadyAddresses`, every endpoint is `ready`, and `serving` tells about its pod.
fn endpoint_status(endpoint: &Endpoint) -> Status {
    let conditions = endpoint.conditions.clone().unwrap_or_default();
    if [conditions.ready, conditions.serving].contains(&Some(false)) {
        Health::Degraded.with("Not ready")
    } else {
        Health::Healthy.with("Ready")
    }
}

pub(super) fn service(frame: &mut Frame, service: &Object, spec: &ServiceSpec) -> Markup {
    let ports = html! {
        @for port in shown(spec.ports.items()) {
            tr {
                td { strong { (port.port) } "/" (port.protocol.text()) }
                td { (plain_or(&port.name, "–")) }
                td { (plain(&port.target_port)) }
                td { (plain_or(&port.node_port, "–")) }
            }
        }
    };

    let all = frame.list_complete("endpointslices.discovery.k8s.io", &service.namespace);
    let slices = all.typed::<EndpointSlice>();
    let slices =
        slices.filter(|(object, _)| object.label(SERVICE_NAME_LABEL) == Some(&service.name));
    let endpoints = slices.flat_map(|(_, slice)| {
        slice.endpoints.items().iter().map(|endpoint| (endpoint, slice.ports.items()))
    });

    let endpoints = html! {
        @for (endpoint, ports) in endpoints.take(MAX_ENTRIES) {
            tr {
                td { code { (plain(&endpoint.addresses)) } }
                td { (join(ports.iter().map(|port| plain(&port.port)), ", ")) }
                td {
                    @if let Some(target) = &endpoint.target_ref {
                        (link_by_kind(frame, target.kind.text(), &service.namespace, target.name.text()))
                    }
                }
                td { (badge(&endpoint_status(endpoint))) }
            }
        }
    };

    html! {
        (table_card("Ports", &["Port", "Name", "Target port", "Node port"], &ports))
        (table_card("Endpoints", &["Address", "Ports", "Target", "Status"], &endpoints))
    }
}

pub(super) fn service_settings(service: &Object, spec: &ServiceSpec) -> Markup {
    Facts::default()
        .with("DNS name", html! { code { (service.name) "." (service.namespace) } })
        .field("Alias of", &spec.external_name)
        .field("IP families", &spec.ip_families)
        .field("Session affinity", &spec.session_affinity)
        .field("Internal traffic", &spec.internal_traffic_policy)
        .field("External traffic", &spec.external_traffic_policy)
        .field("Allowed sources", &spec.load_balancer_source_ranges)
        .card("Traffic")
}

pub(super) fn ingress(frame: &Frame, namespace: &str, spec: &IngressSpec) -> Markup {
    let backend = |backend: &IngressBackend| {
        html! {
            @if let Some(service) = &backend.service {
                (link_by_kind(frame, "Service", namespace, &service.name))
                @if let Some(port) = &service.port { ":" (plain_or(&port.number, port.name.text())) }
            }
            (plain(&backend.resource))
        }
    };

    let rules = html! {
        @for rule in shown(spec.rules.items()) {
            @for path in rule.http.iter().flat_map(|http| shown(&http.paths)) {
                tr {
                    td { strong { (plain_or(&rule.host, "Any host")) } }
                    td { code { (plain(&path.path)) } " " span.muted { (path.path_type) } }
                    td { (backend(&path.backend)) }
                }
            }
        }
        @if let Some(default) = &spec.default_backend {
            tr { td colspan="2" { "All other requests" } td { (backend(default)) } }
        }
    };

    let tls = html! {
        @for entry in shown(spec.tls.items()) {
            tr {
                td.wrap { (plain_or(&entry.hosts, "Any host")) }
                td { (link_by_kind(frame, "Secret", namespace, entry.secret_name.text())) }
            }
        }
    };

    html! {
        (table_card("Rules", &["Host", "Path", "Backend"], &rules))
        (table_card("TLS", &["Hosts", "Certificate"], &tls))
    }
}

pub(super) fn network_policy(spec: &NetworkPolicySpec) -> Markup {
    let direction = |policy_type: &str, title: &str, heading: &str, rows: Markup| {
        let is_restricted = spec.policy_types.items().iter().any(|listed| listed == policy_type);
        card(
            title,
            &html! {
                @if !is_restricted { p.padded.muted { "This policy does not restrict it." } }
                @else if rows.0.is_empty() {
                    p.padded { "Nothing is allowed, unless another policy allows it." }
                }
                @else { (table(&[heading, "Ports"], &rows)) }
            },
        )
    };

    let incoming = html! {
        @for rule in shown(spec.ingress.items()) { (policy_rule(rule.from.items(), rule.ports.items())) }
    };
    let outgoing = html! {
        @for rule in shown(spec.egress.items()) { (policy_rule(rule.to.items(), rule.ports.items())) }
    };
    let pods = selector(spec.pod_selector.as_ref(), "All pods in the namespace");

    html! {
        (optional_card("Applies to", &html! { p.padded { (pods) } }))
        (direction("Ingress", "Incoming traffic", "Allowed from", incoming))
        (direction("Egress", "Outgoing traffic", "Allowed to", outgoing))
    }
}

fn policy_rule(peers: &[NetworkPolicyPeer], ports: &[NetworkPolicyPort]) -> Markup {
    html! {
        tr {
            td.wrap { @if peers.is_empty() { "Anywhere" } (lines(peers.iter().map(peer))) }
            td { @if ports.is_empty() { "All ports" } (lines(ports.iter().map(policy_port))) }
        }
    }
}

fn peer(peer: &NetworkPolicyPeer) -> String {
    if let Some(block) = &peer.ip_block {
        return join([plain(&block.cidr), plain(&block.except)], " except ");
    }

    let describe = |labels, all: &str, some: &str| match selector(labels, "").as_str() {
        "" => all.to_owned(),
        labels => format!("{some} with {labels}"),
    };
    let namespaces = match peer.namespace_selector.as_ref() {
        None => "this namespace".to_owned(),
        labels => describe(labels, "all namespaces", "namespaces"),
    };
    format!("{} in {namespaces}", describe(peer.pod_selector.as_ref(), "All pods", "Pods"))
}

fn policy_port(port: &NetworkPolicyPort) -> String {
    let range = join([plain_or(&port.port, "All"), plain(&port.end_port)], "–");
    format!("{range}/{}", plain_or(&port.protocol, "TCP"))
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::object::parse_yaml;

    #[test]
    fn policy_peers_distinguish_missing_from_empty_selectors() {
        for (yaml, expected) in [
            ("podSelector: {}", "All pods in this namespace"),
            ("namespaceSelector: {}", "All pods in all namespaces"),
            (
                "{podSelector: {matchLabels: {a: b}}, namespaceSelector: {matchLabels: {c: d}}}",
                "Pods with a=b in namespaces with c=d",
            ),
            ("ipBlock: {cidr: 10.0.0.0/8, except: [10.1.0.0/16]}", "10.0.0.0/8 except 10.1.0.0/16"),
        ] {
            assert_eq!(peer(&parse_yaml(yaml)), expected);
        }
    }

    #[test]
    fn published_endpoint_of_an_unready_pod_is_not_shown_as_ready() {
        for (endpoint, expected) in [
            ("{}", "Ready"),
            ("conditions: {ready: true, serving: true}", "Ready"),
            ("conditions: {ready: true, serving: false}", "Not ready"),
            ("conditions: {ready: false, serving: true}", "Not ready"),
        ] {
            assert_eq!(endpoint_status(&parse_yaml(endpoint)).summary, expected, "{endpoint}");
        }
    }
}
