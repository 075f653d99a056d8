//! Compiles Ingresses to rules, and finds the reasons why one is not served as written.
//!
//! Specified by <https://kubernetes.io/docs/concepts/services-networking/ingress/>. As in
//! ingress-nginx, some annotations affect the other Ingresses of a host. Here that never crosses a
//! namespace.

use std::collections::{BTreeMap, BTreeSet, HashMap};
use std::sync::Arc;

use client::Key;
use component_helpers::ingress_annotations::{NGINX_DOMAIN, UnsupportedAnnotations};
use http::StatusCode;
use k8s_openapi::api::networking::v1::{HTTPIngressPath, Ingress, IngressBackend, IngressSpec};
use k8s_openapi::apimachinery::pkg::util::intstr::IntOrString;

mod access;
pub(crate) mod annotations;
pub(crate) mod class;
#[cfg(test)]
mod tests;

use crate::acme::HOSTS_PER_CERTIFICATE_MAX;
use crate::inputs::secrets::DataRef;
use crate::inputs::{BackendError, DataError, Inputs, PortRef, ServiceBackend};
use crate::routing::builder::{Problems, TableBuilder};
use crate::routing::filter::{Filter, Redirect};
use crate::routing::route::{Backend, Route, WeightedBackend};
use crate::routing::tls::{BackendTlsSettings, Certificate, ClientAuth, ClientAuthMode};
use crate::routing::{
    Condition, Origin, PathMatch, PortProtocol, Rule, RuleScope, SocketId, TlsHost, TlsMode,
    ValueMatch, hostname, path,
};
use access::AccessError;
use annotations::{Annotations, BackendProtocol, Canary};

/// Maximum number of annotations that an event names.
const LISTED_ANNOTATIONS_MAX: usize = 10;

const DENIED_TEXT: &str =
    "the Ingress's access control is invalid or not implemented; see its events";
const DENIED_CONSEQUENCE: &str = "All requests for this Ingress are denied.";

/// An Ingress with its annotations resolved.
struct ParsedIngress<'a> {
    spec: &'a IngressSpec,
    origin: Arc<Origin>,
    annotations: Annotations,
    /// Whether it was written for ingress-nginx.
    is_nginx: bool,
    requests_acme: bool,
    /// Its routes are this one with their backends. `None` if it denies all requests.
    route: Option<Route>,
    backend_tls: BackendTlsSettings,
    host_policy: HostPolicy,
}

/// What applies to all Ingresses of one host and namespace, if one of them asks for it.
#[derive(Clone, Default)]
struct HostPolicy {
    uses_regex: bool,
    client_auth: Option<Arc<ClientAuth>>,
    is_denied: bool,
}

/// What two paths must share to match the same requests.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
struct PathKey<'a> {
    host: &'a str,
    path: &'a str,
    is_exact: bool,
}

impl<'a> PathKey<'a> {
    fn new(host: &'a str, entry: &'a HTTPIngressPath) -> Self {
        let is_exact = entry.path_type == "Exact";
        let path = written_path(entry);
        Self { host, path: if is_exact { path } else { path.trim_end_matches('/') }, is_exact }
    }
}

/// One path of a canary Ingress.
struct CanaryPath<'a> {
    ingress: &'a ParsedIngress<'a>,
    canary: &'a Canary,
    backend: &'a IngressBackend,
}

/// The routes of one Ingress, by Service and port. Thousands of paths can name the same.
type Routes<'a> = BTreeMap<Option<(&'a str, PortRef<'a>)>, Arc<Route>>;

struct Compiler<'a> {
    inputs: &'a Inputs<'a>,
    table: &'a mut TableBuilder,
    /// By namespace and host.
    host_policies: HashMap<(&'a str, &'a str), HostPolicy>,
    /// By namespace and path. An entry is removed when its main Ingress is found.
    canaries: BTreeMap<(&'a str, PathKey<'a>), CanaryPath<'a>>,
    /// The oldest Ingress of each namespace with a host and path. The table settles conflicts
    /// between namespaces.
    path_owners: BTreeMap<(&'a str, PathKey<'a>), &'a Arc<Origin>>,
}

/// Adds this controller's Ingresses to `table`. They must be sorted oldest first.
pub(crate) fn compile(ingresses: &[Arc<Ingress>], inputs: &Inputs<'_>, table: &mut TableBuilder) {
    let parsed = ingresses
        .iter()
        .filter_map(|ingress| ParsedIngress::new(ingress, inputs, &mut table.problems));
    let parsed: Vec<ParsedIngress<'_>> = parsed.collect();
    if !ingresses.is_empty() {
        table.open_shared_ports();
    }

    let mut compiler = Compiler {
        inputs,
        table,
        host_policies: HashMap::new(),
        canaries: BTreeMap::new(),
        path_owners: BTreeMap::new(),
    };
    parsed.iter().for_each(|ingress| compiler.collect_host_wide(ingress));
    for ingress in parsed.iter().filter(|ingress| ingress.annotations.canary.is_none()) {
        compiler.add_rules(ingress);
        compiler.add_tls(ingress);
    }

    for ((_, PathKey { host, path, .. }), orphan) in std::mem::take(&mut compiler.canaries) {
        let message = format!(
            "This canary is not served, because no other Ingress of its namespace has {host}{path}."
        );
        compiler.table.problems.add(&orphan.ingress.origin, "InvalidAnnotation", message);
    }
}

impl<'a> ParsedIngress<'a> {
    fn new(ingress: &'a Ingress, inputs: &Inputs<'_>, problems: &mut Problems) -> Option<Self> {
        let origin = Origin::of(ingress);
        let no_annotations = BTreeMap::new();
        let all = ingress.metadata.annotations.as_ref().unwrap_or(&no_annotations);
        let mut parsed = Self {
            spec: ingress.spec.as_ref()?,
            annotations: Annotations::parse(all, &origin.namespace),
            is_nginx: all.keys().any(|key| key.starts_with(NGINX_DOMAIN))
                || class::class_name(ingress).is_some_and(|class| class == "nginx"),
            requests_acme: annotations::requests_acme(Some(all)),
            route: None,
            backend_tls: BackendTlsSettings::default(),
            host_policy: HostPolicy::default(),
            origin: origin.clone(),
        };

        let unsupported = UnsupportedAnnotations::find(Some(all));
        report_unsupported(&origin, &unsupported, problems);
        let mut is_denied = !unsupported.access_control.is_empty();
        let mut has_host_wide_access =
            unsupported.is_host_wide || parsed.annotations.client_certificate.is_some();

        for error in &parsed.annotations.errors {
            if error.is_access_control() {
                problems.add(
                    &origin,
                    "AccessControlInvalid",
                    format!("{error}. {DENIED_CONSEQUENCE}"),
                );
                is_denied = true;
                has_host_wide_access |= error.key.contains("auth-tls");
            } else {
                problems.add(&origin, "InvalidAnnotation", format!("{error}. It is ignored."));
            }
        }

        match parsed.resolve(inputs) {
            Ok(route) => parsed.route = Some(route).filter(|_| !is_denied),
            Err(error) => problems.add(
                &origin,
                "AccessControlInvalid",
                format!("{error} {DENIED_CONSEQUENCE}"),
            ),
        }
        parsed.host_policy.uses_regex = parsed.annotations.uses_regex;
        parsed.host_policy.is_denied = parsed.route.is_none() && has_host_wide_access;
        Some(parsed)
    }

    /// Reads the objects that the annotations name, and returns a route without backends.
    fn resolve(&mut self, inputs: &Inputs<'_>) -> Result<Route, AccessError> {
        let annotations = &self.annotations;
        let namespace = &*self.origin.namespace;

        let mut filters = annotations.filters_before_auth.clone();
        if let Some(auth) = &annotations.basic_auth {
            let users = inputs.htpasswd(&Key::new(namespace, &auth.secret))?;
            filters.push(Filter::BasicAuth { users, challenge: auth.challenge.clone() });
        }
        if let Some(auth) = &annotations.external_auth {
            filters.push(Filter::ExternalAuth(access::external_auth(auth, namespace, inputs)?));
        }
        filters.extend(annotations.filters_after_auth.iter().cloned());

        if let Some(certificate) = &annotations.client_certificate {
            self.host_policy.client_auth =
                Some(access::client_auth(certificate, namespace, inputs)?);
        }
        let checks_requests = filters.iter().any(|filter| {
            filter.restricts_access()
                && !matches!(filter, Filter::AllowSources(_) | Filter::DenySources(_))
        });
        if annotations.is_passthrough
            && (checks_requests || annotations.client_certificate.is_some())
        {
            return Err(AccessError::Passthrough);
        }

        self.backend_tls.server_name.clone_from(&annotations.backend_tls.server_name);
        if let Some(name) = &annotations.backend_tls.secret {
            let key = Key::new(namespace, name);
            let bundle = || inputs.ca_bundle(&DataRef::secret(key.clone()));
            self.backend_tls.ca = annotations.backend_tls.verifies.then(bundle).transpose()?;
            self.backend_tls.identity = match inputs.identity(&key) {
                // The Secret may have only a CA.
                Err(DataError::Invalid(..)) if self.backend_tls.ca.is_some() => None,
                identity => Some(identity?),
            };
        }

        Ok(Route {
            https_redirect: annotations.https_redirect,
            filters: filters.into(),
            timeouts: annotations.timeouts,
            affinity: annotations.affinity.clone(),
            keeps_raw_path: annotations.keeps_raw_path,
            ..Route::new(self.origin.clone())
        })
    }

    /// Iterates over the host of each rule, which is empty for any host, and its paths.
    fn rules(&self) -> impl Iterator<Item = (&'a str, &'a [HTTPIngressPath])> + use<'a> {
        self.spec.rules.iter().flatten().map(|rule| {
            let paths = rule.http.as_ref().map_or(&[][..], |http| &http.paths[..]);
            (rule.host.as_deref().unwrap_or_default(), paths)
        })
    }

    fn hosts(&self) -> BTreeSet<&'a str> {
        self.rules().map(|(host, _)| host).filter(|host| !host.is_empty()).collect()
    }

    /// Returns the protocol of a backend. An annotation wins over the Service's port.
    fn protocol(&self, ServiceBackend { backend, port }: &ServiceBackend) -> BackendProtocol {
        let targets_plain_port = match &port.target_port {
            Some(IntOrString::Int(number)) => *number == 80,
            Some(IntOrString::String(name)) => name == "http",
            None => false,
        };
        let looks_like_https = port.name.as_deref() == Some("https") || port.port == 443;

        // ingress-nginx goes by its annotation alone, whereas Traefik also goes by the port.
        let is_tls = match &port.app_protocol {
            Some(name) => name.eq_ignore_ascii_case("https") || name == "kubernetes.io/wss",
            None => looks_like_https && !targets_plain_port && !self.is_nginx,
        };
        self.annotations.protocol.unwrap_or(BackendProtocol {
            is_http2: backend.is_http2,
            is_tls: is_tls || self.annotations.is_passthrough,
        })
    }
}

fn report_unsupported(
    origin: &Arc<Origin>,
    found: &UnsupportedAnnotations<'_>,
    problems: &mut Problems,
) {
    let denied =
        "It denies all requests for this Ingress. Use the class of a controller that does.";
    for (reason, keys, consequence) in [
        ("AccessControlUnsupported", &found.access_control, denied),
        ("AnnotationsIgnored", &found.ignored, "It ignores these annotations."),
    ] {
        if !keys.is_empty() {
            let listed = keys[..keys.len().min(LISTED_ANNOTATIONS_MAX)].join(", ");
            let message =
                format!("The built-in controller does not implement {listed}. {consequence}");
            problems.add(origin, reason, message);
        }
    }
}

impl<'a> Compiler<'a> {
    /// Records what an Ingress asks of the others of its hosts.
    fn collect_host_wide(&mut self, ingress: &'a ParsedIngress<'a>) {
        let namespace = &*ingress.origin.namespace;
        for (host, paths) in ingress.rules() {
            if let Some(canary) = &ingress.annotations.canary {
                for entry in paths {
                    let path = CanaryPath { ingress, canary, backend: &entry.backend };
                    self.canaries.entry((namespace, PathKey::new(host, entry))).or_insert(path);
                }
                continue;
            }

            let own = &ingress.host_policy;
            if own.uses_regex || own.is_denied || own.client_auth.is_some() {
                let policy = self.host_policies.entry((namespace, host)).or_default();
                policy.uses_regex |= own.uses_regex;
                policy.is_denied |= own.is_denied;
                policy.client_auth = policy.client_auth.take().or_else(|| own.client_auth.clone());
            }
        }
    }

    fn host_policy(&self, ingress: &'a ParsedIngress<'a>, host: &'a str) -> HostPolicy {
        self.host_policies.get(&(&*ingress.origin.namespace, host)).cloned().unwrap_or_default()
    }

    /// A host's handshakes follow its oldest Ingress with client certificates, which must not weaken
    /// the check that a later one asks for.
    fn client_auth(
        &mut self,
        ingress: &ParsedIngress<'_>,
        host: &str,
        policy: &HostPolicy,
    ) -> Option<Arc<ClientAuth>> {
        let own = ingress.host_policy.client_auth.as_ref();
        if own
            .zip(policy.client_auth.as_ref())
            .is_some_and(|(own, host)| own.settings.ca != host.settings.ca)
        {
            let message = format!(
                "An older Ingress has other CAs in auth-tls-secret for {host}. Clients need a certificate that both accept."
            );
            self.table.problems.add(&ingress.origin, "InvalidAnnotation", message);
        }

        let required = own.filter(|own| own.settings.mode == ClientAuthMode::Required);
        required.or(policy.client_auth.as_ref()).or(own).cloned()
    }

    fn add_rules(&mut self, ingress: &'a ParsedIngress<'a>) {
        let origin = &ingress.origin;
        self.table.open_port(SocketId::Http, PortProtocol::Http, 80, origin);
        let denied =
            || Arc::new(Route::rejecting(origin.clone(), StatusCode::FORBIDDEN, DENIED_TEXT));
        let mut routes = Routes::new();

        // The default backend also catches the requests for other hosts.
        let default = ingress.spec.default_backend.as_ref();
        for (host, paths) in ingress.rules().chain(default.map(|_| ("", &[][..]))) {
            let policy = self.host_policy(ingress, host);
            let client_auth = self.client_auth(ingress, host, &policy);
            let scope = Arc::new(RuleScope {
                origin: origin.clone(),
                shadowed_by: Vec::new(),
                client_auth,
            });
            let is_served = ingress.route.is_some() && !policy.is_denied;
            self.table.claim(host, origin);

            for entry in paths {
                let key = PathKey::new(host, entry);
                self.claim_path(key, origin, entry);

                let route = self.route(ingress, &entry.backend, &mut routes).filter(|_| is_served);
                match route.zip(self.path_match(ingress, entry, policy.uses_regex)) {
                    Some((route, path)) => self.add_path(origin, key, path, &scope, route),
                    // A less specific rule must not get the requests that this one would check.
                    None if ingress
                        .route
                        .as_ref()
                        .is_none_or(|route| route.filters.iter().any(Filter::restricts_access))
                        || !is_served =>
                    {
                        self.add_rule(host, loose_match(entry), Vec::new(), &scope, denied());
                    }
                    None => {}
                }
            }

            let fallback = match default {
                _ if policy.is_denied => Some(denied()),
                Some(backend) => {
                    Some(self.route(ingress, backend, &mut routes).unwrap_or_else(denied))
                }
                None => None,
            };
            if let Some(route) = fallback {
                self.add_rule(host, PathMatch::Fallback, Vec::new(), &scope, route);
            }
            if ingress.annotations.redirects_www && !host.is_empty() && !host.starts_with('*') {
                self.add_www_redirect(host, origin);
            }
        }
    }

    fn add_rule(
        &mut self,
        host: &str,
        path: PathMatch,
        conditions: Vec<Condition>,
        scope: &Arc<RuleScope>,
        route: Arc<Route>,
    ) {
        let rule = Arc::new(Rule { path, conditions, scope: scope.clone(), route });
        self.table.add_rule(SocketId::Http, host, rule.clone());
        self.table.add_rule(SocketId::Https, host, rule);
    }

    /// Adds the rule of a path, after the rules that send some of its requests to a canary.
    fn add_path(
        &mut self,
        owner: &'a Origin,
        key: PathKey<'a>,
        path: PathMatch,
        scope: &Arc<RuleScope>,
        main: Arc<Route>,
    ) {
        let canary = self.canaries.remove(&(&*owner.namespace, key));
        let Some(CanaryPath { ingress, canary, backend }) =
            canary.filter(|canary| canary.ingress.route.is_some())
        else {
            return self.add_rule(key.host, path, Vec::new(), scope, main);
        };

        // Only the backend is the canary's own.
        let backend = self.backend(ingress, backend);
        let always =
            Arc::new(Route { backends: vec![backend.clone().into()], ..Route::clone(&main) });
        let exact = |text: &str| ValueMatch::Exact(text.to_owned());
        let mut overrides = Vec::new();

        if let Some(name) = &canary.header {
            let header = |value| Condition::Header(name.clone(), value);
            match (&canary.header_value, &canary.header_pattern) {
                (Some(value), _) => overrides.push((header(exact(value)), &always)),
                (None, Some(pattern)) => {
                    match self.inputs.regex(&ingress.origin.namespace, pattern.clone(), pattern) {
                        Ok(regex) => overrides.push((header(ValueMatch::Regex(regex)), &always)),
                        Err(error) => {
                            let message = format!("canary-by-header-pattern is ignored: {error}.");
                            self.table.problems.add(&ingress.origin, "InvalidAnnotation", message);
                        }
                    }
                }
                (None, None) => overrides
                    .extend([(header(exact("always")), &always), (header(exact("never")), &main)]),
            }
        }
        if let Some(name) = &canary.cookie {
            let cookie = |value| Condition::Cookie(name.clone(), exact(value));
            overrides.extend([(cookie("always"), &always), (cookie("never"), &main)]);
        }
        for (condition, route) in overrides {
            self.add_rule(key.host, path.clone(), vec![condition], scope, route.clone());
        }

        let mut weighted = Route::clone(&main);
        weighted
            .backends
            .iter_mut()
            .for_each(|main| main.weight = canary.total_weight - canary.weight);
        weighted.backends.push(WeightedBackend { weight: canary.weight, ..backend.into() });
        self.add_rule(key.host, path, Vec::new(), scope, Arc::new(weighted));
    }

    /// Redirects `www.HOST` to `HOST`, or the other way round.
    fn add_www_redirect(&mut self, host: &str, origin: &Arc<Origin>) {
        let other = host.strip_prefix("www.").map_or_else(|| format!("www.{host}"), str::to_owned);
        let status = StatusCode::PERMANENT_REDIRECT;
        let redirect = Redirect {
            status,
            is_https: None,
            host: Some(host.to_owned()),
            port: None,
            path: None,
        };

        let route =
            Route { filters: [Filter::Redirect(redirect)].into(), ..Route::new(origin.clone()) };
        let scope =
            RuleScope { origin: origin.clone(), shadowed_by: Vec::new(), client_auth: None };
        self.add_rule(&other, PathMatch::Fallback, Vec::new(), &Arc::new(scope), Arc::new(route));
    }

    /// Reports a path that an older Ingress of the same namespace has.
    fn claim_path(&mut self, key: PathKey<'a>, origin: &'a Arc<Origin>, entry: &HTTPIngressPath) {
        if !Arc::ptr_eq(self.path_owners.entry((&*origin.namespace, key)).or_insert(origin), origin)
        {
            let message =
                format!("An older Ingress already serves {}{}.", key.host, written_path(entry));
            self.table.problems.add(origin, "PathConflict", message);
        }
    }

    fn path_match(
        &mut self,
        ingress: &ParsedIngress<'_>,
        entry: &HTTPIngressPath,
        uses_regex: bool,
    ) -> Option<PathMatch> {
        let written = written_path(entry);
        match entry.path_type.as_str() {
            // ingress-nginx ignores the type of a regular expression.
            "Exact" if !ingress.annotations.uses_regex => Some(PathMatch::exact(written)),
            _ if uses_regex => {
                let regex = self.inputs.regex(
                    &ingress.origin.namespace,
                    format!("(?i)^(?:{written})"),
                    written,
                );
                let report = |error| {
                    self.table.problems.add(
                        &ingress.origin,
                        "InvalidPath",
                        format!("A path is not served: {error}."),
                    )
                };
                let length = written.trim_end_matches('/').len();
                regex.map(|regex| PathMatch::regex(regex, length)).map_err(report).ok()
            }
            "ImplementationSpecific" if ingress.is_nginx => {
                Some(PathMatch::TextPrefix(path::match_key(written).into_owned()))
            }
            _ => Some(PathMatch::prefix(written)),
        }
    }

    /// Returns the route to a backend, or `None` if the Ingress denies all requests.
    fn route(
        &mut self,
        ingress: &ParsedIngress<'_>,
        backend: &'a IngressBackend,
        known: &mut Routes<'a>,
    ) -> Option<Arc<Route>> {
        let template = ingress.route.as_ref()?;
        let route = known.entry(service_port(backend)).or_insert_with(|| {
            Arc::new(Route {
                backends: vec![self.backend(ingress, backend).into()],
                ..template.clone()
            })
        });
        Some(route.clone())
    }

    /// Resolves a backend. One that cannot be used has no endpoints.
    fn backend(&mut self, ingress: &ParsedIngress<'_>, reference: &IngressBackend) -> Backend {
        let mut report = |reason, message: String| {
            self.table.problems.add(&ingress.origin, reason, message);
            Backend::default()
        };
        let Some((name, port)) = service_port(reference) else {
            return report("UnsupportedBackend", "Only Services can be backends.".to_owned());
        };

        let namespace = &*ingress.origin.namespace;
        let service = match self.inputs.backend(&Key::new(namespace, name), port) {
            Ok(service) => service,
            Err(error) => {
                let reason = match error {
                    BackendError::ServiceNotFound(_) => "ServiceNotFound",
                    BackendError::PortNotFound(..) => "ServicePortNotFound",
                    BackendError::ExternalName(_) => "UnsupportedBackend",
                };
                return report(reason, error.to_string());
            }
        };
        if service.backend.endpoints.is_empty() && service.backend.external.is_none() {
            let message =
                format!("Service {name:?} has no ready endpoints. Check its selector and pods.");
            return report("NoReadyEndpoints", message);
        }

        let BackendProtocol { is_http2, is_tls } = ingress.protocol(&service);
        let mut backend = Backend { is_http2, ..service.backend };
        if is_tls {
            let mut settings = BackendTlsSettings { is_http2, ..ingress.backend_tls.clone() };
            let default_name = match &backend.external {
                Some((host, _)) => Some(host.clone()),
                None => settings.ca.as_ref().map(|_| format!("{name}.{namespace}.svc")),
            };
            settings.server_name = settings.server_name.or(default_name);

            let Some(tls) = self.inputs.backend_tls(settings) else {
                return report("InvalidAnnotation", AccessError::Tls.to_string());
            };
            backend.tls = Some(tls);
        }
        backend
    }

    fn add_tls(&mut self, ingress: &'a ParsedIngress<'a>) {
        let origin = &ingress.origin;
        let rule_hosts = ingress.hosts();
        let mut explicit = BTreeMap::new();
        let mut implicit = None;
        if ingress.requests_acme
            && ingress.spec.tls.iter().flatten().all(|tls| tls.secret_name.is_none())
        {
            let message =
                "The Ingress asks for a certificate, but names no Secret for it in spec.tls.";
            self.table.problems.add(origin, "CertificateNotIssued", message);
        }

        for entry in ingress.spec.tls.iter().flatten() {
            let hosts = entry.hosts.as_deref().unwrap_or_default();
            let certificate = entry.secret_name.as_ref().and_then(|name| match hosts {
                [] => self.certificate(ingress, name, rule_hosts.iter().copied()),
                _ => self.certificate(ingress, name, hosts.iter().map(String::as_str)),
            });
            for host in hosts {
                let known: &mut Option<_> = explicit.entry(host.as_str()).or_default();
                *known = known.take().or_else(|| certificate.clone());
            }
            implicit = implicit.or(certificate.filter(|_| hosts.is_empty()));
        }

        // An entry without hosts covers the Ingress's other hosts, and clients that name no known host.
        let mut hosts = explicit.clone();
        for host in rule_hosts {
            let is_covered = explicit.contains_key(host)
                || hostname::parent_wildcard(host)
                    .is_some_and(|wildcard| explicit.contains_key(&*wildcard));
            let certificate = implicit.clone().filter(|_| !is_covered);
            let needs_entry = ingress.annotations.is_passthrough
                || self.host_policy(ingress, host).client_auth.is_some();
            if certificate.is_some() || needs_entry {
                hosts.entry(host).or_insert(certificate);
            }
        }
        if !hosts.is_empty() || ingress.spec.tls.iter().any(|entries| !entries.is_empty()) {
            self.table.open_port(SocketId::Https, PortProtocol::Tls, 443, origin);
        }
        if let Some(certificate) = implicit {
            self.table.add_default_certificate(origin, certificate);
        }

        // `ssl-passthrough` uses the backend of the host's first path.
        let mut first_paths = HashMap::new();
        for (host, paths) in ingress.rules().filter(|_| ingress.annotations.is_passthrough) {
            paths.iter().for_each(|path| _ = first_paths.entry(host).or_insert(&path.backend));
        }

        for (host, certificate) in hosts {
            let policy = self.host_policy(ingress, host);
            let is_checked = policy.is_denied || policy.client_auth.is_some();
            let passthrough = first_paths
                .get(host)
                .filter(|_| !is_checked)
                .and_then(|paths| self.passthrough_route(ingress, paths));
            let tls = TlsHost {
                hostname: host.to_owned(),
                origin: origin.clone(),
                certificates: certificate.into_iter().collect(),
                client_auth: policy.client_auth,
                mode: passthrough.map_or(TlsMode::Https, TlsMode::Passthrough),
            };
            self.table.add_tls_host(SocketId::Https, tls);
        }
    }

    /// Loads the Secret of a `tls` entry for `hosts`, and records its use.
    fn certificate<'h>(
        &mut self,
        ingress: &ParsedIngress<'_>,
        name: &str,
        hosts: impl Iterator<Item = &'h str>,
    ) -> Option<Arc<Certificate>> {
        let key = Key::new(&*ingress.origin.namespace, name);
        let loaded = self.inputs.certificate(&key);
        let usage = self.table.use_certificate(key, &ingress.origin, loaded.as_ref().ok().cloned());

        if ingress.requests_acme {
            // One name too many makes the issuer report that.
            usage.acme_hosts.extend(hosts.take(HOSTS_PER_CERTIFICATE_MAX + 1).map(str::to_owned));
        }

        let report = |error: DataError| {
            let reason = match error {
                DataError::NotFound(_) => "SecretNotFound",
                DataError::Invalid(..) => "InvalidCertificate",
            };
            let message = format!("TLS {error}. Its hosts get the default certificate.");
            self.table.problems.add(&ingress.origin, reason, message);
        };
        loaded.map_err(report).ok()
    }

    fn passthrough_route(
        &mut self,
        ingress: &ParsedIngress<'a>,
        backend: &IngressBackend,
    ) -> Option<Arc<Route>> {
        let template = ingress.route.as_ref()?;
        let backend = Backend { tls: None, ..self.backend(ingress, backend) };
        Some(Arc::new(Route { backends: vec![backend.into()], ..template.clone() }))
    }
}

fn written_path(entry: &HTTPIngressPath) -> &str {
    entry.path.as_deref().unwrap_or("/")
}

fn service_port(backend: &IngressBackend) -> Option<(&str, PortRef<'_>)> {
    let service = backend.service.as_ref()?;
    let port = service.port.as_ref()?;
    Some((
        &service.name,
        port.name.as_deref().map(PortRef::Name).or(port.number.map(PortRef::Tcp))?,
    ))
}

/// Matches every path that any controller could match with `entry`. nginx and Traefik match
/// `ImplementationSpecific` paths as text, and accept regular expressions.
fn loose_match(entry: &HTTPIngressPath) -> PathMatch {
    let path = written_path(entry);
    let literal = match path.find(['(', '[', '\\', '$', '|', '*', '+', '?', '{']) {
        None if entry.path_type == "Exact" => return PathMatch::exact(path),
        None if entry.path_type == "Prefix" => return PathMatch::prefix(path),
        None => path,
        Some(_) if path.split('(').next().is_some_and(|start| start.contains('|')) => "",
        // A quantifier applies to the character before it.
        Some(end) if path[end..].starts_with(['*', '+', '?', '{']) => {
            path[..end].strip_suffix(|_: char| true).unwrap_or_default()
        }
        Some(end) => &path[..end],
    };

    let length = path.trim_end_matches('/').len();
    PathMatch::LoosePrefix { prefix: path::match_key(literal).into_owned(), length }
}
