//! The cards of Services, Ingresses, Gateways, routes and NetworkPolicies.

use apimachinery::value::Value;
use maud::{Markup, html};

use crate::frame::Frame;
use crate::health::{Health, Status};
use crate::object::Object;
use crate::pages::facts::{Facts, MAX_ENTRIES, items, join, lines, plain, plain_or, selector};
use crate::pages::link_by_kind;
use crate::widgets::{badge, card, optional_card, table, table_card};

const SERVICE_NAME_LABEL: &str = "kubernetes.io/service-name";

/// With `publishNotReadyAddresses`, every endpoint is `ready`, and `serving` tells about its pod.
fn endpoint_status(endpoint: &Value) -> Status {
    let is_false = |condition| endpoint["conditions"][condition].as_bool() == Some(false);
    if is_false("ready") || is_false("serving") {
        Health::Degraded.with("Not ready")
    } else {
        Health::Healthy.with("Ready")
    }
}

pub(super) fn service(frame: &mut Frame, service: &Object) -> Markup {
    let ports = html! {
        @for port in items(&service.value["spec"]["ports"]) {
            tr {
                td { strong { (plain(&port["port"])) } "/" (plain(&port["protocol"])) }
                td { (plain_or(&port["name"], "–")) }
                td { (plain(&port["targetPort"])) }
                td { (plain_or(&port["nodePort"], "–")) }
            }
        }
    };

    let all = frame.list_complete("endpointslices.discovery.k8s.io", &service.namespace);
    let slices = all.iter().filter(|slice| {
        apimachinery::meta::label(&slice.value, SERVICE_NAME_LABEL) == Some(&service.name)
    });
    let endpoints = slices.flat_map(|slice| {
        slice.value["endpoints"].items().iter().map(|endpoint| (endpoint, &slice.value["ports"]))
    });

    let endpoints = html! {
        @for (endpoint, ports) in endpoints.take(MAX_ENTRIES) {
            @let target = |field| endpoint["targetRef"][field].text();
            @let status = endpoint_status(endpoint);
            tr {
                td { code { (plain(&endpoint["addresses"])) } }
                td { (join(items(ports).iter().map(|port| plain(&port["port"])), ", ")) }
                td { (link_by_kind(frame, target("kind"), &service.namespace, target("name"))) }
                td { (badge(&status)) }
            }
        }
    };

    html! {
        (table_card("Ports", &["Port", "Name", "Target port", "Node port"], &ports))
        (table_card("Endpoints", &["Address", "Ports", "Target", "Status"], &endpoints))
    }
}

pub(super) fn service_settings(service: &Object) -> Markup {
    Facts::default()
        .with("DNS name", html! { code { (service.name) "." (service.namespace) } })
        .fields(
            &service.value["spec"],
            &[
                ("Alias of", "externalName"),
                ("IP families", "ipFamilies"),
                ("Session affinity", "sessionAffinity"),
                ("Internal traffic", "internalTrafficPolicy"),
                ("External traffic", "externalTrafficPolicy"),
                ("Allowed sources", "loadBalancerSourceRanges"),
            ],
        )
        .card("Traffic")
}

pub(super) fn ingress(frame: &Frame, ingress: &Object) -> Markup {
    let spec = &ingress.value["spec"];
    let link = |kind, name: &Value| link_by_kind(frame, kind, &ingress.namespace, name.text());
    let backend = |backend: &Value| {
        let port = &backend["service"]["port"];
        html! {
            (link("Service", &backend["service"]["name"])) (plain(&backend["resource"]))
            @if let Some(port) = port.get("number").or(port.get("name")) { ":" (plain(port)) }
        }
    };

    let rules = html! {
        @for rule in items(&spec["rules"]) {
            @for path in items(&rule["http"]["paths"]) {
                tr {
                    td { strong { (plain_or(&rule["host"], "Any host")) } }
                    td {
                        code { (plain(&path["path"])) } " " span.muted {
                            (plain(&path["pathType"]))
                        }
                    }
                    td { (backend(&path["backend"])) }
                }
            }
        }
        @if let Some(default) = spec.get("defaultBackend") {
            tr { td colspan="2" { "All other requests" } td { (backend(default)) } }
        }
    };

    let tls = html! {
        @for entry in items(&spec["tls"]) {
            tr {
                td.wrap { (plain_or(&entry["hosts"], "Any host")) }
                td { (link("Secret", &entry["secretName"])) }
            }
        }
    };

    html! {
        (table_card("Rules", &["Host", "Path", "Backend"], &rules))
        (table_card("TLS", &["Hosts", "Certificate"], &tls))
    }
}

/// Links to the object of a Gateway API reference, whose kind and namespace are optional.
fn reference(frame: &Frame, from: &Object, to: &Value, default_kind: &str) -> Markup {
    let kind = to["kind"].as_str().unwrap_or(default_kind);
    let namespace = to["namespace"].as_str().unwrap_or(&from.namespace);
    link_by_kind(frame, kind, namespace, to["name"].text())
}

/// Renders the conditions of a listener or a parent that say why it does not work.
fn acceptance(status: Option<&Value>) -> Markup {
    let conditions = status.map_or(&[][..], |status| items(&status["conditions"]));
    let problem = conditions.iter().find(|condition| {
        let is_required =
            ["Accepted", "ResolvedRefs", "Programmed"].contains(&condition["type"].text());
        is_required && condition["status"].text() == "False"
    });

    html! {
        @if let Some(problem) = problem {
            (badge(&Health::Failing.with(plain(&problem["reason"]))))
            small.muted { (plain(&problem["message"])) }
        } @else if conditions.is_empty() {
            (badge(&Health::Inactive.with("No status")))
        } @else {
            (badge(&Health::Healthy.with("Accepted")))
        }
    }
}

pub(super) fn gateway(frame: &Frame, gateway: &Object) -> Markup {
    let statuses = items(&gateway.value["status"]["listeners"]);
    let rows = html! {
        @for listener in items(&gateway.value["spec"]["listeners"]) {
            @let status = statuses.iter().find(|status| status["name"] == listener["name"]);
            @let certificates = items(&listener["tls"]["certificateRefs"]).iter();
            tr {
                td { strong { (plain(&listener["name"])) } }
                td {
                    (plain(&listener["protocol"])) " on " (plain(&listener["port"]))
                    (lines(certificates.map(|certificate| reference(frame, gateway, certificate, "Secret"))))
                }
                td { (plain_or(&listener["hostname"], "Any host")) }
                td { (status.map(|status| plain(&status["attachedRoutes"])).unwrap_or_default()) }
                td.wrap { (acceptance(status)) }
            }
        }
    };
    table_card("Listeners", &["Name", "Protocol", "Host", "Routes", "Status"], &rows)
}

pub(super) fn route(frame: &Frame, route: &Object) -> Markup {
    let backend = |backend: &Value| {
        html! {
            (reference(frame, route, backend, "Service")) ":" (plain(&backend["port"]))
            @if backend["weight"].as_int().is_some_and(|weight| weight != 1) {
                span.muted { " weight " (plain(&backend["weight"])) }
            }
        }
    };
    let rules = html! {
        @for rule in items(&route.value["spec"]["rules"]) {
            tr {
                td.wrap { (lines(items(&rule["matches"]).iter().map(route_match))) }
                td { (lines(items(&rule["filters"]).iter().map(|filter| plain(&filter["type"])))) }
                td { (lines(items(&rule["backendRefs"]).iter().map(backend))) }
            }
        }
    };

    let statuses = items(&route.value["status"]["parents"]);
    let parents = html! {
        @for parent in items(&route.value["spec"]["parentRefs"]) {
            @let is_same = |status: &&Value| {
                ["name", "sectionName"].iter().all(|field| status["parentRef"][field] == parent[field])
            };
            tr {
                td { (reference(frame, route, parent, "Gateway")) }
                td { (plain_or(&parent["sectionName"], "All")) }
                td.wrap { (acceptance(statuses.iter().find(is_same))) }
            }
        }
    };

    html! {
        (table_card("Rules", &["Matches", "Filters", "Backends"], &rules))
        (table_card("Parents", &["Gateway", "Listener", "Status"], &parents))
    }
}

fn route_match(rule: &Value) -> Markup {
    let pairs = items(&rule["headers"]).iter().chain(items(&rule["queryParams"]));
    html! {
        code { (join([plain(&rule["method"]), plain(&rule["path"]["value"])], " ")) }
        " " span.muted { (plain(&rule["path"]["type"])) }
        @for pair in pairs { " " span.chip { (plain(&pair["name"])) "=" (plain(&pair["value"])) } }
    }
}

pub(super) fn network_policy(policy: &Object) -> Markup {
    let spec = &policy.value["spec"];
    let direction = |policy_type: &str, title: &str, peers_field: &str| {
        let is_restricted =
            spec["policyTypes"].items().iter().any(|listed| listed.text() == policy_type);
        let rules = items(&spec[&policy_type.to_lowercase()]);
        let rows = html! {
            @for rule in rules {
                tr {
                    td.wrap { (lines_or(items(&rule[peers_field]).iter().map(peer), "Anywhere")) }
                    td { (lines_or(items(&rule["ports"]).iter().map(policy_port), "All ports")) }
                }
            }
        };

        card(
            title,
            &html! {
                @if !is_restricted { p.padded.muted { "This policy does not restrict it." } }
                @else if rules.is_empty() {
                    p.padded { "Nothing is allowed, unless another policy allows it." }
                }
                @else { (table(&[&format!("Allowed {peers_field}"), "Ports"], &rows)) }
            },
        )
    };

    let pods = html! { p.padded { (selector(&spec["podSelector"], "All pods in the namespace")) } };
    html! {
        (optional_card("Applies to", &pods))
        (direction("Ingress", "Incoming traffic", "from"))
        (direction("Egress", "Outgoing traffic", "to"))
    }
}

fn lines_or(entries: impl ExactSizeIterator<Item = String>, default: &str) -> Markup {
    if entries.len() == 0 {
        html! { (default) }
    } else {
        lines(entries)
    }
}

fn peer(peer: &Value) -> String {
    if let Some(block) = peer.get("ipBlock") {
        return join([plain(&block["cidr"]), plain(&block["except"])], " except ");
    }

    let describe = |field, all: &str, some: &str| match selector(&peer[field], "").as_str() {
        "" => all.to_owned(),
        labels => format!("{some} with {labels}"),
    };
    let namespaces = match peer.get("namespaceSelector") {
        Some(_) => describe("namespaceSelector", "all namespaces", "namespaces"),
        None => "this namespace".to_owned(),
    };
    format!("{} in {namespaces}", describe("podSelector", "All pods", "Pods"))
}

fn policy_port(port: &Value) -> String {
    let range = join([plain_or(&port["port"], "All"), plain(&port["endPort"])], "–");
    format!("{range}/{}", plain_or(&port["protocol"], "TCP"))
}

#[cfg(test)]
mod tests {
    use super::*;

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
            assert_eq!(peer(&Object::from_yaml(yaml).value), expected);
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
            let parsed = apimachinery::codec::yaml::parse(endpoint.as_bytes()).unwrap();
            assert_eq!(super::endpoint_status(&parsed.value).summary, expected, "{endpoint}");
        }
    }
}
