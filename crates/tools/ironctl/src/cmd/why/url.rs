//! `ironclad why URL`: sends one request from this computer, and diagnoses the route or Service that
//! should serve it.

use std::net::IpAddr;
use std::time::Duration;

use anyhow::Context as _;
use apimachinery::meta;
use apimachinery::value::Value;
use client::Key;
use client::client::Scope;
use daemon::net::dialer::Dialer;
use daemon::net::http_client::HttpEndpoint;
use daemon::net::tls::ClientTls;
use http::{Method, StatusCode, Uri};
use tokio::time::timeout;
use wire::apiserver::trace_connection_reply::Step;
use wire::apiserver::{self as pb, Health};

use crate::context::{Session, items, kind_of};
use crate::findings;

/// The limit for each step.
const TIMEOUT: Duration = Duration::from_secs(10);

const ROUTE_RESOURCES: [&str; 3] =
    ["ingresses.networking.k8s.io", "httproutes.gateway.networking.k8s.io", "services"];

#[derive(Default)]
struct Trace(pb::TraceConnectionReply);

impl Trace {
    fn record(&mut self, name: &str, health: Health, detail: impl std::fmt::Display) {
        self.0.steps.push(Step {
            name: name.to_owned(),
            health: health.into(),
            detail: format!("{detail:#}"),
        });
    }

    /// Runs a step, and records it if it fails.
    async fn attempt<T, E: Into<anyhow::Error>>(
        &mut self,
        name: &str,
        step: impl Future<Output = Result<T, E>>,
    ) -> Option<T> {
        let result = match timeout(TIMEOUT, step).await {
            Ok(result) => result.map_err(Into::into),
            Err(_) => Err(anyhow::anyhow!("no response within {} seconds", TIMEOUT.as_secs())),
        };
        result
            .inspect_err(|error| self.record(name, Health::Failing, crate::describe_error(error)))
            .ok()
    }

    async fn send(&mut self, url: &Uri, host: &str) -> Option<StatusCode> {
        let is_https = url.scheme_str() == Some("https");
        let port = port_of(url);
        let addresses =
            Vec::from_iter(self.attempt("DNS", tokio::net::lookup_host((host, port))).await?);
        let listed =
            Vec::from_iter(addresses.iter().map(|address| address.ip().to_string())).join(", ");
        self.record("DNS", Health::Healthy, format_args!("{host} resolves to {listed}"));

        let stream =
            self.attempt("Connection", tokio::net::TcpStream::connect(&addresses[..])).await?;
        let address = stream.peer_addr().ok()?.to_string();
        self.record("Connection", Health::Healthy, format_args!("{address} accepts it"));
        drop(stream);

        let tls = ClientTls::default();
        let endpoint = HttpEndpoint {
            url: &url.to_string(),
            dialer: Some(&Dialer::tcp(address)),
            tls: Some(&tls),
            insecure_skip_verify: false,
        };
        if is_https {
            self.attempt("Certificate", endpoint.connect()).await?;
            self.record("Certificate", Health::Healthy, "this computer trusts it");
        }

        let (status, _) = self
            .attempt("Response", endpoint.request(Method::GET, &[], Vec::new(), TIMEOUT))
            .await?;
        let health = match status.as_u16() {
            500.. => Health::Failing,
            404 => Health::Degraded,
            _ => Health::Healthy,
        };
        self.record("Response", health, status);
        Some(status)
    }
}

/// A host and path of an Ingress or HTTPRoute. An empty one matches all.
#[derive(Clone, Copy, Default)]
struct Rule<'a> {
    host: &'a str,
    path: &'a str,
    is_exact: bool,
}

/// How specifically a rule matches. The most specific one serves the request.
#[derive(PartialEq, Eq, PartialOrd, Ord, Clone, Copy)]
struct Specificity {
    is_exact_host: bool,
    host_bytes: usize,
    path_bytes: usize,
}

fn rules(route: &Value) -> Vec<Rule<'_>> {
    let mut rules = Vec::from_iter(route.at(&["spec", "defaultBackend"]).map(|_| Rule::default()));
    let hosts = Vec::from_iter(items(route, &["spec", "hostnames"]).iter().map(Value::text));

    for rule in items(route, &["spec", "rules"]) {
        rules.extend(items(rule, &["http", "paths"]).iter().map(|path| Rule {
            host: rule["host"].text(),
            path: path["path"].text(),
            is_exact: path["pathType"].text() == "Exact",
        }));

        for path in items(rule, &["matches"]).iter().map(|rule| &rule["path"]) {
            let is_exact = path["type"].text() == "Exact";
            let hosts = hosts.iter().copied().chain(hosts.is_empty().then_some(""));
            rules.extend(hosts.map(|host| Rule { host, path: path["value"].text(), is_exact }));
        }
    }

    rules
}

impl Rule<'_> {
    /// Of a regular expression, only the literal start counts.
    fn specificity(self, host: &str, path: &str) -> Option<Specificity> {
        let is_exact_host = self.host.eq_ignore_ascii_case(host);
        let is_wildcard = self.host.is_empty()
            || self.host.strip_prefix('*').is_some_and(|suffix| host.ends_with(suffix));

        let literal = self.path.split(['(', '[', '*', '$']).next()?;
        let prefix = literal.trim_end_matches(['/', '.']);
        let rest = path.strip_prefix(prefix)?;
        let has_path = match self.is_exact {
            _ if literal != self.path => true,
            true => path == self.path,
            false => rest.is_empty() || rest.starts_with('/'),
        };

        let specificity =
            Specificity { is_exact_host, host_bytes: self.host.len(), path_bytes: prefix.len() };
        ((is_exact_host || is_wildcard) && has_path).then_some(specificity)
    }
}

fn port_of(url: &Uri) -> u16 {
    url.port_u16().unwrap_or(if url.scheme_str() == Some("https") { 443 } else { 80 })
}

/// Returns whether a Service has a port on the nodes or, if `host` is its address, on a load balancer.
/// A host name or a loopback address may lead to any load balancer, on a port that no route uses.
fn publishes(service: &Value, host: &str, port: u16) -> bool {
    let has_port = |field: &str| {
        items(service, &["spec", "ports"])
            .iter()
            .any(|entry| entry[field].as_int() == Some(port.into()))
    };
    let addresses = items(service, &["status", "loadBalancer", "ingress"]);
    let has_address = match host.parse::<IpAddr>() {
        Ok(address) if !address.is_loopback() => {
            addresses.iter().any(|entry| entry["ip"].text() == host)
        }
        _ => !addresses.is_empty() && ![80, 443].contains(&port),
    };

    service["spec"].has("selector") && (has_port("nodePort") || (has_address && has_port("port")))
}

/// Says what the routes have instead of a rule for the request.
fn describe_miss<'a>(rules: impl Iterator<Item = Rule<'a>>, host: &str) -> String {
    let paths = rules.filter(|rule| rule.host.eq_ignore_ascii_case(host)).map(|rule| {
        format!("{}{}", rule.path, if rule.is_exact { " (pathType Exact)" } else { "" })
    });

    match Vec::from_iter(paths).join(", ").as_str() {
        "" => format!("no Ingress or HTTPRoute has the host {host}"),
        paths => format!("{host} has only the paths {paths}"),
    }
}

/// Traces a request to `url`.
pub(super) async fn trace(
    session: &Session,
    url: &str,
) -> anyhow::Result<pb::TraceConnectionReply> {
    let url: Uri = url.parse().with_context(|| format!("invalid URL {url:?}"))?;
    let host = url.host().context("the URL has no host")?.trim_matches(['[', ']']);
    let mut trace = Trace::default();
    let status = trace.send(&url, host).await;

    let mut routes = Vec::new();
    for name in ROUTE_RESOURCES {
        let Ok(resource) = session.resolve_resource(name).await else { continue };
        let mut listed = session.list(name, &Scope::default()).await;
        if listed.is_err() {
            trace.0.unchecked.push(format!("{name} outside namespace {}", session.namespace));
            listed = session.list(name, &session.scope(&resource)).await;
        }
        routes.extend(
            listed.unwrap_or_default().into_iter().map(|route| (kind_of(&resource), route)),
        );
    }

    let rate = |route| {
        rules(route).into_iter().filter_map(|rule| rule.specificity(host, url.path())).max()
    };
    let matching = routes.iter().filter(|(_, route)| rate(route).is_some());
    let best_route = matching.max_by_key(|(_, route)| rate(route));
    let service = routes.iter().find(|(_, service)| publishes(service, host, port_of(&url)));

    // On the ports of the web, the Service is that of an Ingress controller.
    let best = if url.port().is_some() { service.or(best_route) } else { best_route.or(service) };
    match best {
        Some((resource, route)) => {
            let key = Key::new(meta::namespace(route), meta::name(route));
            let diagnosis = findings::diagnose(session, findings::key_of(resource, &key))
                .await
                .map_err(findings::call_error)?;

            trace.record(
                "Route",
                diagnosis.health(),
                format_args!("{} {key}: {}", route["kind"].text(), diagnosis.summary),
            );
            if status == Some(StatusCode::NOT_FOUND) && diagnosis.health() == Health::Healthy {
                let detail = format!(
                    "the 404 is probably its own. Unless the route rewrites it, it gets the whole \
                     path {}",
                    url.path()
                );
                trace.record("Application", Health::Degraded, detail);
            }
            trace.0.findings = diagnosis.findings;
            // This request shows that the error in the log matters, even if the counters do not yet.
            if status.is_some_and(|status| status.is_server_error()) {
                let has_log = |finding: &&mut pb::Finding| {
                    finding.evidence.iter().any(|evidence| evidence.source == "log")
                };
                trace
                    .0
                    .findings
                    .iter_mut()
                    .filter(has_log)
                    .for_each(|finding| finding.set_severity(Health::Failing));
            }
            trace.0.unchecked.extend(diagnosis.unchecked);
        }
        // A pod's host port needs no route.
        None if status.is_some_and(|status| status.as_u16() < 404) => {
            trace.record("Route", Health::Healthy, "no Ingress or HTTPRoute is involved");
        }
        None => {
            let health =
                if trace.0.unchecked.is_empty() { Health::Failing } else { Health::Unknown };
            let all = routes.iter().flat_map(|(_, route)| rules(route));
            trace.record("Route", health, describe_miss(all, host));
        }
    }

    let mut reply = trace.0;
    reply.health = reply.steps.iter().map(|step| step.health).max().unwrap_or_default();
    Ok(reply)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn service_is_found_by_its_published_port() {
        let service = Value::from(serde_json::json!({
            "spec": {"selector": {}, "ports": [{"port": 8000, "nodePort": 30080}, {"port": 80}]},
            "status": {"loadBalancer": {"ingress": [{"ip": "192.0.2.1"}]}},
        }));

        for (host, port, expected) in [
            ("192.0.2.1", 8000, true),
            ("192.0.2.1", 80, true),
            ("192.0.2.2", 8000, false),
            ("192.0.2.2", 30080, true),
            ("localhost", 8000, true),
            ("shop.example", 80, false),
        ] {
            assert_eq!(publishes(&service, host, port), expected, "{host}:{port}");
        }
    }

    #[test]
    fn rule_matches_whole_path_segments() {
        for (rule_path, is_exact, path, expected) in [
            ("/api", false, "/api/a", true),
            ("/api/", false, "/api", true),
            ("/api", false, "/apix", false),
            ("/", false, "/a", true),
            ("/api", true, "/api/a", false),
            ("/api", true, "/api", true),
            ("/api(/|$)(.*)", false, "/api/a", true),
        ] {
            let rule = Rule { host: "*.example", path: rule_path, is_exact };
            assert_eq!(
                rule.specificity("a.example", path).is_some(),
                expected,
                "{rule_path} {path}"
            );
            assert!(rule.specificity("other", path).is_none());
        }
    }
}
