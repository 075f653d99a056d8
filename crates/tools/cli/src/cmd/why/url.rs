//! `ironclad why URL`: sends one request from this computer, and diagnoses the route that should serve it.

use std::time::Duration;

use anyhow::Context as _;
use apimachinery::meta;
use apimachinery::value::Value;
use client::Key;
use client::client::Scope;
use daemon::net::http_client::HttpEndpoint;
use daemon::net::tls::ClientTls;
use http::{Method, Uri};
use tokio::time::timeout;
use wire::apiserver::trace_connection_reply::Step;
use wire::apiserver::{self as pb, Health};

use crate::context::{Session, items, kind_of};
use crate::findings;

/// The limit for each step.
const TIMEOUT: Duration = Duration::from_secs(10);

const ROUTE_RESOURCES: [&str; 2] =
    ["ingresses.networking.k8s.io", "httproutes.gateway.networking.k8s.io"];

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

    async fn send(&mut self, url: &Uri, host: &str) -> Option<()> {
        let is_https = url.scheme_str() == Some("https");
        let port = url.port_u16().unwrap_or(if is_https { 443 } else { 80 });
        let addresses =
            Vec::from_iter(self.attempt("DNS", tokio::net::lookup_host((host, port))).await?);
        let listed = Vec::from_iter(addresses.iter().map(|it| it.ip().to_string())).join(", ");
        self.record("DNS", Health::Healthy, format_args!("{host} resolves to {listed}"));

        let stream =
            self.attempt("Connection", tokio::net::TcpStream::connect(&addresses[..])).await?;
        let address = stream.peer_addr().ok()?.to_string();
        self.record("Connection", Health::Healthy, format_args!("{address} accepts it"));
        drop(stream);

        let tls = ClientTls::default();
        let endpoint = HttpEndpoint {
            url: &url.to_string(),
            address: Some(&address),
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
        Some(())
    }
}

/// Returns the host and path of each rule of an Ingress or HTTPRoute. An empty one matches all.
fn rules(route: &Value) -> Vec<(&str, &str)> {
    let mut rules = Vec::from_iter(route.at(&["spec", "defaultBackend"]).map(|_| ("", "")));
    for rule in items(route, &["spec", "rules"]) {
        let paths = items(rule, &["http", "paths"]).iter();
        rules.extend(paths.map(|it| (rule["host"].text(), it["path"].text())));

        let hosts = Vec::from_iter(items(route, &["spec", "hostnames"]).iter().map(Value::text));
        for path in items(rule, &["matches"]).iter().map(|it| it["path"]["value"].text()) {
            rules.extend(
                hosts.iter().chain(hosts.is_empty().then_some(&"")).map(|host| (*host, path)),
            );
        }
    }
    rules
}

/// Rates how specifically a rule matches. Of a regular expression, only the literal start counts.
fn specificity(
    (rule_host, rule_path): (&str, &str),
    host: &str,
    path: &str,
) -> Option<(bool, usize, usize)> {
    let is_exact = rule_host.eq_ignore_ascii_case(host);
    let is_wildcard =
        rule_host.is_empty() || rule_host.strip_prefix('*').is_some_and(|it| host.ends_with(it));
    let prefix = rule_path.split(['(', '[', '*', '$']).next()?.trim_end_matches(['/', '.']);

    ((is_exact || is_wildcard) && path.starts_with(prefix)).then_some((
        is_exact,
        rule_host.len(),
        prefix.len(),
    ))
}

/// Traces a request to `url`.
pub(super) async fn trace(
    session: &Session,
    url: &str,
) -> anyhow::Result<pb::TraceConnectionReply> {
    let url: Uri = url.parse().with_context(|| format!("invalid URL {url:?}"))?;
    let host = url.host().context("the URL has no host")?.trim_matches(['[', ']']);
    let mut trace = Trace::default();
    trace.send(&url, host).await;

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
        rules(route).into_iter().filter_map(|rule| specificity(rule, host, url.path())).max()
    };
    let best = routes
        .iter()
        .filter_map(|(resource, route)| Some((rate(route)?, resource, route)))
        .max_by_key(|it| it.0);
    match best {
        Some((_, resource, route)) => {
            let key = Key::new(meta::namespace(route), meta::name(route));
            let diagnosis = findings::diagnose(session, findings::key_of(resource, &key))
                .await
                .map_err(findings::call_error)?;

            trace.record(
                "Route",
                diagnosis.health(),
                format_args!("{} {key}: {}", route["kind"].text(), diagnosis.summary),
            );
            trace.0.findings = diagnosis.findings;
            trace.0.unchecked.extend(diagnosis.unchecked);
        }
        None => {
            let all = routes.iter().flat_map(|(_, route)| rules(route));
            let paths = Vec::from_iter(all.filter(|(name, _)| *name == host).map(|(_, path)| path))
                .join(", ");
            let detail = if paths.is_empty() {
                format!("no Ingress or HTTPRoute has the host {host}")
            } else {
                format!("{host} has only the paths {paths}")
            };
            trace.record(
                "Route",
                if trace.0.unchecked.is_empty() { Health::Failing } else { Health::Unknown },
                detail,
            );
        }
    }

    let mut reply = trace.0;
    reply.health = reply.steps.iter().map(|step| step.health).max().unwrap_or_default();
    Ok(reply)
}
