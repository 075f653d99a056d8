//! Compiles the rules of a route of any kind: their matches, filters and backends.

use std::sync::Arc;
use std::time::Duration;

use client::Key;
use daemon::net::tls::ClientIdentity;
use http::{StatusCode, header};

use super::backend_tls::BackendPolicies;
use super::references::References;
use super::resources::{
    BackendRef, GrpcMethodMatch, HeaderModifier, MethodMatch, NamedMatch, PathModifier, Reference,
    RouteFilter, RouteMatch, RouteRule,
};
use super::status::{Check, Failure};
use crate::inputs::{BackendError, PortRef, ServiceBackend};
use crate::routing::backend::Backend;
use crate::routing::filter::{Cors, Filter, HeaderEdit, PathRewrite, Redirect, editable_header};
use crate::routing::pattern::{Dialect, Pattern};
use crate::routing::route::{Route, TIMEOUT_MAX, Timeouts, WeightedBackend};
use crate::routing::tls::BackendTlsSettings;
use crate::routing::{Condition, Origin, PathMatch, ValueMatch};

const REGEX: &str = "RegularExpression";

/// The requests that one rule selects, and their route.
pub(super) struct CompiledRule {
    pub(super) matches: Vec<(PathMatch, Vec<Condition>)>,
    pub(super) route: Arc<Route>,
}

/// Compiles one route's rules for one Gateway, and collects what is wrong with them.
pub(super) struct RuleCompiler<'a> {
    pub(super) origin: &'a Arc<Origin>,
    pub(super) keeps_raw_path: bool,
    pub(super) gateway: &'a Key,
    /// The Gateway's client certificate.
    pub(super) identity: &'a Check<Option<ClientIdentity>>,
    pub(super) references: &'a References<'a>,
    pub(super) policies: &'a BackendPolicies,
    /// The first bad reference.
    pub(super) resolved_refs: Check,
    /// The first value that cannot be used.
    pub(super) unsupported: Option<Failure>,
}

fn unsupported(message: impl ToString) -> Failure {
    Failure::new("UnsupportedValue", message)
}

impl RuleCompiler<'_> {
    pub(super) fn compile(&mut self, rule: &RouteRule) -> CompiledRule {
        let any = [RouteMatch::default()];
        let mut matches = Vec::new();
        for wanted in if rule.matches.is_empty() { &any[..] } else { &rule.matches[..] } {
            match self.request_match(wanted) {
                Ok(compiled) => matches.push(compiled),
                Err(failure) => self.drop_rule(&failure),
            }
        }

        if rule.retry.is_some() || rule.session_persistence.is_some() {
            self.unsupported
                .get_or_insert(unsupported("retry and sessionPersistence are ignored."));
        }

        let route = Route {
            filters: self.filters(&rule.filters).into(),
            backends: rule
                .backend_refs
                .iter()
                .map(|backend| self.weighted_backend(backend))
                .collect(),
            timeouts: self.timeouts(rule),
            keeps_raw_path: self.keeps_raw_path,
            ..Route::new(self.origin.clone())
        };
        CompiledRule { matches, route: Arc::new(route) }
    }

    /// The API prescribes the start of the message.
    fn drop_rule(&mut self, failure: &Failure) {
        self.unsupported.get_or_insert(unsupported(format!("Dropped Rule: {}", failure.message)));
    }

    fn report_reference(&mut self, failure: Failure) {
        self.resolved_refs = self.resolved_refs.clone().and(Err(failure));
    }

    fn is_grpc(&self) -> bool {
        self.origin.kind == "GRPCRoute"
    }

    /// Returns the filter for requests that cannot be served as written. A gRPC client sees 503 as
    /// `UNAVAILABLE`.
    fn rejection(&self) -> Filter {
        let status = if self.is_grpc() {
            StatusCode::SERVICE_UNAVAILABLE
        } else {
            StatusCode::INTERNAL_SERVER_ERROR
        };
        Filter::Reject(status, "the route is invalid; see its status")
    }

    fn regex(&self, pattern: &str, written: &str) -> Check<Arc<Pattern>> {
        let anchored = format!("^(?:{pattern})$");
        self.references
            .inputs
            .regex(&self.origin.namespace, anchored, written, Dialect::Envoy)
            .map_err(unsupported)
    }

    fn request_match(&self, wanted: &RouteMatch) -> Check<(PathMatch, Vec<Condition>)> {
        let mut conditions = Vec::new();
        let mut path = match &wanted.path {
            None => PathMatch::prefix("/"),
            Some(NamedMatch { kind, value, .. }) => match kind.as_str() {
                "Exact" => PathMatch::exact(value),
                REGEX => PathMatch::regex(
                    self.regex(value, value)?,
                    crate::routing::path::decoded_length(value),
                ),
                _ => PathMatch::prefix(value),
            },
        };

        match &wanted.method {
            Some(MethodMatch::Http(name)) => {
                conditions.push(Condition::Method(name.parse().map_err(unsupported)?))
            }
            Some(MethodMatch::Grpc(method)) => path = self.grpc_path(method)?,
            None => {}
        }

        let value = |matcher: &NamedMatch| match matcher.kind.as_str() {
            REGEX => self.regex(&matcher.value, &matcher.value).map(ValueMatch::Regex),
            _ => Ok(ValueMatch::Exact(matcher.value.clone())),
        };
        for header in &wanted.headers {
            conditions
                .push(Condition::Header(header.name.parse().map_err(unsupported)?, value(header)?));
        }
        for parameter in &wanted.query_params {
            conditions.push(Condition::Query(parameter.name.clone(), value(parameter)?));
        }
        Ok((path, conditions))
    }

    /// The path of a gRPC call is `/SERVICE/METHOD`.
    fn grpc_path(
        &self,
        GrpcMethodMatch { kind, service, method }: &GrpcMethodMatch,
    ) -> Check<PathMatch> {
        let pattern = |part: &Option<String>| match part {
            None => "[^/]+".to_owned(),
            Some(text) if kind == REGEX => format!("(?:{text})"),
            Some(text) => regex::escape(text),
        };

        Ok(match (service, method) {
            (Some(service), Some(method)) if kind != REGEX => {
                PathMatch::exact(&format!("/{service}/{method}"))
            }
            (Some(service), None) if kind != REGEX => PathMatch::prefix(&format!("/{service}")),
            _ => {
                let path = format!("/{}/{}", pattern(service), pattern(method));
                PathMatch::regex(
                    self.regex(&path, &path)?,
                    1 + service.as_ref().map_or(0, String::len),
                )
            }
        })
    }

    fn timeouts(&self, rule: &RouteRule) -> Timeouts {
        // There is one request to a backend, so both settings limit the same.
        let given = [&rule.timeouts.request, &rule.timeouts.backend_request].into_iter().flatten();
        let given: Vec<Duration> = given.filter_map(|text| parse_duration(text)).collect();
        if given.is_empty() && !self.is_grpc() {
            return Timeouts::default();
        }

        let total = given.into_iter().filter(|timeout| !timeout.is_zero()).min();
        Timeouts {
            response: TIMEOUT_MAX,
            total: total.map(|timeout| timeout.min(TIMEOUT_MAX)),
            ..Timeouts::default()
        }
    }

    /// A filter that cannot be applied rejects the requests, because it may restrict access.
    fn filters(&mut self, filters: &[RouteFilter]) -> Vec<Filter> {
        let mut compiled = Vec::new();
        for filter in filters {
            if let Err(failure) = self.add_filter(filter, &mut compiled) {
                match filter.kind.as_str() {
                    "ExtensionRef" => {
                        self.report_reference(Failure { reason: "InvalidKind", ..failure })
                    }
                    _ => self.drop_rule(&failure),
                }
                return vec![self.rejection()];
            }
        }

        // A redirect ends the request, but the later filters still apply to its response.
        compiled.sort_by_key(|filter| matches!(filter, Filter::Redirect(_)));
        compiled
    }

    fn add_filter(&mut self, filter: &RouteFilter, compiled: &mut Vec<Filter>) -> Check {
        match filter.kind.as_str() {
            "RequestHeaderModifier" => compiled
                .push(Filter::RequestHeaders(header_edits(&filter.request_header_modifier)?)),
            "ResponseHeaderModifier" => compiled
                .push(Filter::ResponseHeaders(header_edits(&filter.response_header_modifier)?)),

            "RequestRedirect" => {
                let redirect = &filter.request_redirect;
                compiled.push(Filter::Redirect(Redirect {
                    status: StatusCode::from_u16(redirect.status_code.unwrap_or(302))
                        .map_err(unsupported)?,
                    is_https: redirect.scheme.as_ref().map(|scheme| scheme == "https"),
                    host: redirect.hostname.clone(),
                    port: redirect.port,
                    path: redirect.path.as_ref().map(path_rewrite).transpose()?,
                }));
            }

            "URLRewrite" => {
                if let Some(host) = &filter.url_rewrite.hostname {
                    let edit = HeaderEdit::Set(header::HOST, host.parse().map_err(unsupported)?);
                    compiled.push(Filter::RequestHeaders(vec![edit]));
                }
                compiled.extend(
                    filter
                        .url_rewrite
                        .path
                        .as_ref()
                        .map(path_rewrite)
                        .transpose()?
                        .map(Filter::RewritePath),
                );
            }

            "RequestMirror" => {
                let mirror = &filter.request_mirror;
                let fraction = match (mirror.percent, &mirror.fraction) {
                    (Some(percent), _) => f64::from(percent) / 100.0,
                    (None, Some(it)) => f64::from(it.numerator) / f64::from(it.denominator.max(1)),
                    (None, None) => 1.0,
                };
                compiled.extend(
                    self.backend(&mirror.backend_ref)
                        .map(|backend| Filter::Mirror(backend, fraction)),
                );
            }
            "CORS" => compiled.push(Filter::Cors(Cors {
                origins: filter.cors.allow_origins.clone(),
                methods: filter.cors.allow_methods.clone(),
                headers: filter.cors.allow_headers.clone(),
                exposed_headers: filter.cors.expose_headers.clone(),
                max_age_seconds: filter.cors.max_age,
                allows_credentials: filter.cors.allow_credentials,
            })),
            other => {
                return Err(unsupported(format!(
                    "Filters of the type {other} are not implemented."
                )));
            }
        }
        Ok(())
    }

    /// An invalid backend keeps its share of the requests, and rejects them.
    fn weighted_backend(&mut self, reference: &BackendRef) -> WeightedBackend {
        let weight = reference.weight.unwrap_or(1);
        match self.backend(&reference.target) {
            Some(backend) => {
                WeightedBackend { weight, backend, filters: self.filters(&reference.filters) }
            }
            None => WeightedBackend {
                weight,
                backend: Backend::default(),
                filters: vec![self.rejection()],
            },
        }
    }

    fn backend(&mut self, target: &Reference) -> Option<Backend> {
        let resolved = self.resolve_backend(target);
        resolved.map_err(|failure| self.report_reference(failure)).ok()
    }

    fn resolve_backend(&self, target: &Reference) -> Check<Backend> {
        let inputs = self.references.inputs;
        let key = self.references.resolve(self.origin, target, "Service", "InvalidKind")?;
        let number = target.port.unwrap_or_default();
        let port = if self.origin.kind == "UDPRoute" {
            PortRef::Udp(number)
        } else {
            PortRef::Tcp(number)
        };

        let ServiceBackend { mut backend, port } =
            inputs.backend(&key, port).map_err(|error| match error {
                BackendError::ExternalName(_) => Failure::new("InvalidKind", error),
                _ => Failure::new("BackendNotFound", error),
            })?;
        backend.is_http2 |= self.is_grpc();

        // Without a policy, there is no CA to verify an HTTPS backend with.
        let is_http = matches!(self.origin.kind, "HTTPRoute" | "GRPCRoute");
        let is_https = port.app_protocol.is_some_and(|protocol| {
            protocol.eq_ignore_ascii_case("https") || protocol == "kubernetes.io/wss"
        });
        let policy = is_http.then(|| {
            self.policies.settings(self.gateway, &key, port.name.as_ref(), self.references)
        });
        let unverified = (is_http && is_https).then(|| Ok(BackendTlsSettings::default()));
        let Some(settings) = policy.flatten().or(unverified) else { return Ok(backend) };

        // The policy and the Gateway report their own problems. The backend then has no endpoints.
        let tls = settings.ok().zip(self.identity.clone().ok()).and_then(|(settings, identity)| {
            inputs.backend_tls(BackendTlsSettings {
                identity,
                is_http2: backend.is_http2,
                ..settings
            })
        });
        Ok(if tls.is_some() { Backend { tls, ..backend } } else { Backend::default() })
    }
}

fn header_edits(modifier: &HeaderModifier) -> Check<Vec<HeaderEdit>> {
    let name = |name: &str| {
        editable_header(name)
            .ok_or_else(|| unsupported(format!("The header {name:?} cannot be changed.")))
    };
    let value = |matcher: &NamedMatch| matcher.value.parse().map_err(unsupported);

    let set =
        modifier.set.iter().map(|header| Ok(HeaderEdit::Set(name(&header.name)?, value(header)?)));
    let add = modifier
        .add
        .iter()
        .map(|header| Ok(HeaderEdit::Append(name(&header.name)?, value(header)?)));
    let remove = modifier.remove.iter().map(|header| Ok(HeaderEdit::Remove(name(header)?)));
    set.chain(add).chain(remove).collect()
}

fn path_rewrite(modifier: &PathModifier) -> Check<PathRewrite> {
    let (text, rewrite): (_, fn(String) -> PathRewrite) = match &modifier.replace_full_path {
        Some(path) => (path.clone(), PathRewrite::Full),
        None => (modifier.replace_prefix_match.clone().unwrap_or_default(), PathRewrite::Prefix),
    };

    let is_path = text.starts_with('/')
        && text.parse::<http::uri::PathAndQuery>().is_ok_and(|path| path.path() == text);
    if is_path || text.is_empty() {
        Ok(rewrite(text))
    } else {
        Err(unsupported(format!("{text:?} is not a path.")))
    }
}

/// Parses a duration of GEP-2257, such as `1h30m` or `500ms`.
fn parse_duration(text: &str) -> Option<Duration> {
    let mut total = Duration::ZERO;
    let mut rest = text;
    while !rest.is_empty() {
        let (number, after) = rest.split_at(rest.find(|c: char| !c.is_ascii_digit())?);
        let units = [("ms", 1), ("s", 1000), ("m", 60_000), ("h", 3_600_000)];
        let (after, millis) =
            units.iter().find_map(|(unit, millis)| Some((after.strip_prefix(unit)?, *millis)))?;

        total =
            total.checked_add(Duration::from_millis(millis).checked_mul(number.parse().ok()?)?)?;
        rest = after;
    }
    Some(total)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn durations_are_parsed() {
        for (text, millis) in
            [("0s", Some(0)), ("1h2m3s4ms", Some(3_723_004)), ("5", None), ("s", None)]
        {
            assert_eq!(parse_duration(text).map(|duration| duration.as_millis()), millis, "{text}");
        }
    }
}
