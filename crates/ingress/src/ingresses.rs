//! Compiles Ingresses to rules, and finds the reasons why one is not served as written.
//!
//! Specified by <https://kubernetes.io/docs/concepts/services-networking/ingress/>. As in
//! ingress-nginx, some annotations affect the other Ingresses of a host. Here that never crosses a
//! namespace.

use std::cmp::Reverse;
use std::collections::{BTreeMap, BTreeSet, HashMap, HashSet};
use std::sync::Arc;

use client::Key;
use collect_btree::CollectBTree as _;
use component_helpers::ingress_annotations::{AccessScope, NGINX_DOMAIN, UnsupportedAnnotations};
use http::{HeaderName, StatusCode};
use k8s_openapi::api::networking::v1::{HTTPIngressPath, Ingress, IngressBackend, IngressSpec};
use k8s_openapi::apimachinery::pkg::util::intstr::IntOrString;

mod access;
pub(crate) mod annotations;
mod canary;
pub(crate) mod class;
pub(crate) mod groups;
mod offers;
mod redirects;
mod snippet;
#[cfg(test)]
mod tests;
mod tls_section;
mod widening;

use crate::inputs::secrets::DataRef;
use crate::inputs::{BackendError, DataError, Inputs, PortRef, RegexError, ServiceBackend};
use crate::routing::backend::Backend;
use crate::routing::builder::Problems;
use crate::routing::filter::Filter;
use crate::routing::header_rules::{HeaderTemplate, ResponseRules};
use crate::routing::hostname::parent_wildcard;
use crate::routing::pattern::Dialect;
use crate::routing::route::{HttpsRedirect, RedirectStyle, Route};
use crate::routing::template::Variable;
use crate::routing::tls::{BackendTlsSettings, ClientAuth, ClientAuthMode, ClientAuthSettings};
use crate::routing::transport::Transport;
use crate::routing::{ACME_CHALLENGE_PATH, Condition, Origin, PathMatch, Rule, RuleScope, path};
use access::AccessError;
use annotations::{Annotations, BackendProtocol, Canary, Consequence};
use offers::{Offer, Offers};
use widening::ProtectedPath;

/// Maximum number of annotations that an event names.
const LISTED_ANNOTATIONS_MAX: usize = 10;

/// The headers that backends get from ingress-nginx, beyond those of any proxy.
const NGINX_HEADERS: [(&str, Variable); 3] = [
    ("x-request-id", Variable::RequestId),
    ("x-forwarded-scheme", Variable::Scheme),
    ("x-scheme", Variable::Scheme),
];

const DENIED_TEXT: &str =
    "the Ingress's access control is invalid or not implemented; see its events";
const DENIED_CONSEQUENCE: &str = "All requests for this Ingress are denied.";

/// An Ingress with its annotations resolved.
struct ParsedIngress<'a> {
    spec: &'a IngressSpec,
    origin: Arc<Origin>,
    annotations: Annotations,
    /// The annotations as they are written.
    written: Option<&'a BTreeMap<String, String>>,
    /// Whether it was written for ingress-nginx.
    is_nginx: bool,
    has_nginx_class: bool,
    /// What is denied if it has no route.
    access_scope: AccessScope,
    requests_acme: bool,
    /// Its routes are this one with their backends. `None` if it denies all requests.
    route: Option<Route>,
    /// The route's filters for the paths that `rewrite-target` applies to.
    rewriting_filters: Arc<[Filter]>,
    /// Those for the path of an HTTP-01 solver, which ingress-nginx exempts from authentication.
    solver_filters: Arc<[Filter]>,
    /// The filters that answer `/`, if there is an `app-root`.
    app_root_filters: Option<Arc<[Filter]>>,
    backend_tls: BackendTlsSettings,
    host_policy: HostPolicy,
}

/// What applies to all Ingresses of one host and namespace, if one of them asks for it.
#[derive(Clone, Default)]
struct HostPolicy {
    uses_regex: bool,
    client_auth: Option<Arc<ClientAuth>>,
    /// The oldest Ingress whose access control covers the host, and cannot be applied.
    denied_by: Option<Arc<Origin>>,
    response_rules: Option<Arc<ResponseRules>>,
}

/// What two paths must share to match the same requests.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
struct PathKey<'a> {
    host: &'a str,
    path: &'a str,
    is_exact: bool,
}

impl<'a> PathKey<'a> {
    fn default_backend(host: &'a str) -> Self {
        Self { host, path: "a default backend", is_exact: false }
    }

    fn written(host: &'a str, entry: &'a HTTPIngressPath) -> Self {
        Self { host, path: written_path(entry), is_exact: entry.path_type == "Exact" }
    }

    /// The prefixes `/admin/` and `/admin` are the same, but not the patterns.
    fn without_trailing_slashes(self) -> Self {
        if self.is_exact { self } else { Self { path: self.path.trim_end_matches('/'), ..self } }
    }
}

/// How a path is read, given its `pathType` and the annotations of its host.
#[derive(Clone, Copy, PartialEq, Eq)]
enum PathSyntax {
    Exact,
    Prefix,
    ImplementationSpecific,
    Regex,
}

/// One path of a canary Ingress.
struct CanaryPath<'a> {
    ingress: &'a ParsedIngress<'a>,
    canary: &'a Canary,
    backend: &'a IngressBackend,
}

/// What sets the routes of one Ingress apart, besides their backends.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
struct RouteVariant<'a> {
    is_rewritten: bool,
    is_acme_solver: bool,
    /// The host whose `server-snippet` applies.
    snippet_host: Option<&'a str>,
}

/// The routes of one Ingress, by Service and port. Thousands of paths can share one.
type Routes<'a> = BTreeMap<(Option<(&'a str, PortRef<'a>)>, RouteVariant<'a>), Arc<Route>>;

struct Compiler<'a> {
    inputs: &'a Inputs<'a>,
    offers: &'a mut Offers,
    /// The namespace and name of each host and alias.
    hosts: HashSet<(&'a str, &'a str)>,
    /// The further names of a host, by namespace and host.
    aliases: HashMap<(&'a str, &'a str), Vec<&'a str>>,
    /// The namespace, host and text of each path.
    written_paths: HashSet<(&'a str, &'a str, &'a str)>,
    /// By namespace and host.
    host_policies: HashMap<(&'a str, &'a str), HostPolicy>,
    /// The Ingresses that deny [`AccessScope::MatchingHosts`], by namespace and host.
    pattern_denials: HashMap<(&'a str, &'a str), &'a Arc<Origin>>,
    /// The namespace and name of each host with `ssl-passthrough`.
    passthrough_hosts: HashSet<(&'a str, &'a str)>,
    /// By namespace and path. An entry is removed when its main Ingress is found.
    canaries: BTreeMap<(&'a str, PathKey<'a>), CanaryPath<'a>>,
    /// The oldest Ingress of each namespace with a host and path. The table settles conflicts
    /// between namespaces.
    path_owners: BTreeMap<(&'a str, PathKey<'a>), &'a Arc<Origin>>,
    /// The paths of hosts with regular expressions that still need a widened rule.
    paths_to_widen: Vec<ProtectedPath<'a>>,
}

/// Returns whether another namespace has the name that an alias asks for. The alias's namespace follows it.
type IsTaken<'a> = &'a dyn Fn(&str, &str) -> bool;

/// Compiles Ingresses that no other one affects. They must be sorted oldest first.
fn compile(ingresses: &[Arc<Ingress>], inputs: &Inputs<'_>, is_taken: IsTaken<'_>) -> Offers {
    let mut offers = Offers::default();
    let parsed = ingresses
        .iter()
        .filter_map(|ingress| ParsedIngress::new(ingress, inputs, &mut offers.problems));
    let parsed: Vec<ParsedIngress<'_>> = parsed.collect();

    let mut compiler = Compiler {
        inputs,
        offers: &mut offers,
        hosts: HashSet::new(),
        aliases: HashMap::new(),
        written_paths: HashSet::new(),
        host_policies: HashMap::new(),
        pattern_denials: HashMap::new(),
        passthrough_hosts: HashSet::new(),
        canaries: BTreeMap::new(),
        path_owners: BTreeMap::new(),
        paths_to_widen: Vec::new(),
    };
    compiler.collect_hosts(&parsed, is_taken);
    parsed.iter().for_each(|ingress| compiler.collect_host_wide(ingress));
    for ingress in parsed.iter().filter(|ingress| ingress.annotations.canary.is_none()) {
        compiler.add_rules(ingress);
        compiler.add_tls(ingress);
    }
    compiler.add_widened_rules();

    for ((_, PathKey { host, path, .. }), orphan) in std::mem::take(&mut compiler.canaries) {
        let message = format!(
            "This canary is not served, because no other Ingress of its namespace has {host}{path}."
        );
        compiler.offers.problems.add(&orphan.ingress.origin, "InvalidAnnotation", message);
    }
    offers
}

impl<'a> ParsedIngress<'a> {
    fn new(ingress: &'a Ingress, inputs: &Inputs<'_>, problems: &mut Problems) -> Option<Self> {
        let origin = Origin::of(ingress);
        let no_annotations = BTreeMap::new();
        let all = ingress.metadata.annotations.as_ref().unwrap_or(&no_annotations);
        let has_nginx_class = class::class_name(ingress).is_some_and(|class| class == "nginx");
        let unsupported = UnsupportedAnnotations::find(Some(all));
        let mut parsed = Self {
            spec: ingress.spec.as_ref()?,
            annotations: Annotations::parse(all, &origin.namespace),
            written: ingress.metadata.annotations.as_ref(),
            is_nginx: all.keys().any(|key| key.starts_with(NGINX_DOMAIN)) || has_nginx_class,
            has_nginx_class,
            access_scope: unsupported.scope,
            requests_acme: annotations::requests_acme(Some(all)),
            route: None,
            rewriting_filters: Arc::default(),
            solver_filters: Arc::default(),
            app_root_filters: None,
            backend_tls: BackendTlsSettings::default(),
            host_policy: HostPolicy::default(),
            origin: origin.clone(),
        };

        report_unsupported(&origin, &unsupported, problems);
        let mut is_denied = !unsupported.access_control.is_empty();
        let mut has_host_wide_access = unsupported.scope != AccessScope::Paths
            || parsed.annotations.client_certificate.is_some();

        for error in &parsed.annotations.errors {
            if error.consequence != Consequence::Ignored {
                problems.add(
                    &origin,
                    "AccessControlInvalid",
                    format!("{error}. {DENIED_CONSEQUENCE}"),
                );
                is_denied = true;
                has_host_wide_access |= error.consequence == Consequence::DeniesHost;
            } else {
                problems.add(&origin, "InvalidAnnotation", format!("{error}. It is ignored."));
            }
        }

        match parsed.resolve(inputs) {
            Ok(route) => parsed.route = (!is_denied).then_some(route),
            Err(error) => problems.add(
                &origin,
                "AccessControlInvalid",
                format!("{error} {DENIED_CONSEQUENCE}"),
            ),
        }
        parsed.host_policy.response_rules = parsed.annotations.host_response_rules.clone();
        if parsed.route.is_none() && has_host_wide_access {
            parsed.host_policy.denied_by = Some(origin);
        }
        Some(parsed)
    }

    /// Reads the objects that the annotations name, and returns a route without backends.
    fn resolve(&mut self, inputs: &Inputs<'_>) -> Result<Route, AccessError> {
        let annotations = &self.annotations;
        let namespace = &*self.origin.namespace;

        let mut filters = access::admission_filters(annotations, namespace, inputs)?;
        if self.is_nginx {
            let standard = NGINX_HEADERS.into_iter().map(|(name, variable)| HeaderTemplate {
                name: HeaderName::from_static(name),
                value: variable.into(),
            });
            let headers = standard.chain(annotations.request_headers.iter().cloned());
            filters.push(Filter::RequestHeaderTemplates(headers.collect()));
        }

        self.solver_filters = filters.iter().flat_map(access::without_login).collect();
        if let Some(redirect) = &annotations.app_root {
            let sources = filters.iter().filter(|filter| {
                matches!(filter, Filter::AllowSources(_) | Filter::DenySources(_))
            });
            self.app_root_filters = Some(sources.chain([redirect]).cloned().collect());
        }
        if let Some(rewrite) = &annotations.rewrite {
            self.rewriting_filters = filters.iter().chain(&rewrite.filters).cloned().collect();
        }

        if let Some(certificate) = &annotations.client_certificate {
            self.host_policy.client_auth =
                Some(access::client_auth(certificate, namespace, inputs)?);
        }
        let checks_requests = filters.iter().any(|filter| match filter {
            Filter::AllowSources(_) | Filter::DenySources(_) => false,
            Filter::RateLimit(_) | Filter::ConcurrencyLimit { .. } => true,
            _ => filter.restricts_access(),
        });
        if annotations.is_passthrough
            && (checks_requests || annotations.client_certificate.is_some())
        {
            return Err(AccessError::Passthrough);
        }

        self.backend_tls.server_name.clone_from(&annotations.backend_tls.server_name);
        self.backend_tls.depth_max = annotations.backend_tls.depth_max;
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

        // A redirect to another URL needs no detour through HTTPS.
        let skips_https =
            annotations.redirect.is_some() && annotations.client_certificate.is_none();
        Ok(Route {
            https_redirect: if skips_https {
                HttpsRedirect::Never
            } else {
                annotations.https_redirect
            },
            redirect_style: if self.is_nginx {
                annotations.redirect_style
            } else {
                RedirectStyle::default()
            },
            response_rules: annotations.response_rules.clone(),
            filters: filters.into(),
            timeouts: annotations.timeouts,
            transport: if self.is_nginx {
                annotations.transport.clone()
            } else {
                Transport::default()
            },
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

    /// Returns whether it denies all requests, or some.
    fn restricts_access(&self) -> bool {
        self.route.as_ref().is_none_or(|route| route.filters.iter().any(Filter::restricts_access))
    }

    fn rewrites(&self, path: &str) -> bool {
        self.annotations.rewrite.as_ref().is_some_and(|rewrite| rewrite.target != path)
    }

    /// Returns whether a path makes all paths of its host regular expressions.
    fn is_regex(&self, entry: &HTTPIngressPath) -> bool {
        self.annotations.uses_regex || self.rewrites(written_path(entry))
    }

    fn path_syntax(&self, entry: &HTTPIngressPath, policy: &HostPolicy) -> PathSyntax {
        // A solver's path needs no login, so it must match nothing but challenges.
        let is_solver = is_acme_challenge(written_path(entry));
        match entry.path_type.as_str() {
            // ingress-nginx ignores the type of a regular expression.
            "Exact" if is_solver || !self.is_regex(entry) => PathSyntax::Exact,
            _ if is_solver => PathSyntax::Prefix,
            _ if policy.uses_regex => PathSyntax::Regex,
            "Prefix" => PathSyntax::Prefix,
            _ => PathSyntax::ImplementationSpecific,
        }
    }

    fn hosts(&self) -> BTreeSet<&'a str> {
        self.rules().map(|(host, _)| host).filter(|host| !host.is_empty()).collect_set()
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
    let denied = if found.scope == AccessScope::Paths {
        "It denies all requests for this Ingress. Use the class of a controller that does."
    } else {
        "It denies all requests for this Ingress's hosts. Use the class of a controller that does."
    };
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
    /// Records the hosts, and gives each alias that is no host to the first host that asks for it.
    fn collect_hosts(&mut self, all: &'a [ParsedIngress<'a>], is_taken: IsTaken<'_>) {
        let mains = || all.iter().filter(|ingress| ingress.annotations.canary.is_none());
        for ingress in mains() {
            self.hosts.extend(ingress.rules().map(|(host, _)| (&*ingress.origin.namespace, host)));
        }

        for ingress in mains().filter(|ingress| !ingress.annotations.aliases.is_empty()) {
            let namespace = &*ingress.origin.namespace;
            let Some(host) = ingress.hosts().pop_first() else { continue };
            let aliases = self.aliases.entry((namespace, host)).or_default();
            let has_older_aliases = !aliases.is_empty();

            for alias in &ingress.annotations.aliases {
                let is_taken = is_taken(alias, namespace);
                if !has_older_aliases && !is_taken && self.hosts.insert((namespace, alias)) {
                    aliases.push(alias);
                } else if alias != host && !aliases.contains(&alias.as_str()) {
                    let message = format!(
                        "The server-alias {alias} is ignored: it is taken, or an older Ingress names the aliases of {host}."
                    );
                    self.offers.problems.add(&ingress.origin, "InvalidAnnotation", message);
                }
            }
        }
    }

    /// Returns the rules of an Ingress, each also for the aliases of its host.
    fn aliased_rules(
        &self,
        ingress: &'a ParsedIngress<'a>,
    ) -> Vec<(&'a str, &'a [HTTPIngressPath])> {
        let mut rules = Vec::from_iter(ingress.rules());
        for (host, paths) in ingress.rules() {
            let aliases = self.aliases.get(&(&*ingress.origin.namespace, host));
            rules.extend(aliases.into_iter().flatten().map(|alias| (*alias, paths)));
        }
        rules
    }

    /// Records what an Ingress asks of the others of its hosts.
    fn collect_host_wide(&mut self, ingress: &'a ParsedIngress<'a>) {
        let namespace = &*ingress.origin.namespace;
        if let Some(canary) = &ingress.annotations.canary
            && let Some(backend) = &ingress.spec.default_backend
        {
            let path = CanaryPath { ingress, canary, backend };
            self.canaries.entry((namespace, PathKey::default_backend(""))).or_insert(path);
        }

        for (host, paths) in self.aliased_rules(ingress) {
            if ingress.access_scope == AccessScope::MatchingHosts {
                self.pattern_denials.entry((namespace, host)).or_insert(&ingress.origin);
            }
            if ingress.annotations.is_passthrough {
                self.passthrough_hosts.insert((namespace, host));
            }

            if let Some(canary) = &ingress.annotations.canary {
                for entry in paths {
                    let path = CanaryPath { ingress, canary, backend: &entry.backend };
                    self.canaries.entry((namespace, PathKey::written(host, entry))).or_insert(path);
                }
                continue;
            }

            self.written_paths
                .extend(paths.iter().map(|entry| (namespace, host, written_path(entry))));

            let own = &ingress.host_policy;
            let uses_regex = paths.iter().any(|entry| ingress.is_regex(entry));
            if uses_regex
                || own.denied_by.is_some()
                || own.client_auth.is_some()
                || own.response_rules.is_some()
            {
                let policy = self.host_policies.entry((namespace, host)).or_default();
                policy.uses_regex |= uses_regex;
                policy.response_rules =
                    policy.response_rules.take().or_else(|| own.response_rules.clone());
                policy.denied_by = policy.denied_by.take().or_else(|| own.denied_by.clone());
                policy.client_auth = policy.client_auth.take().or_else(|| own.client_auth.clone());
            }
        }
    }

    fn host_policy(&self, ingress: &'a ParsedIngress<'a>, host: &'a str) -> HostPolicy {
        let namespace = &*ingress.origin.namespace;
        let mut policy = self.host_policies.get(&(namespace, host)).cloned().unwrap_or_default();

        if policy.denied_by.is_none() && !self.pattern_denials.is_empty() {
            let wildcard = parent_wildcard(host);
            let mut patterns = [Some(host), wildcard.as_deref(), Some("")].into_iter().flatten();
            policy.denied_by = patterns.find_map(|pattern| {
                self.pattern_denials.get(&(namespace, pattern)).map(|origin| Arc::clone(origin))
            });
        }
        policy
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
            self.offers.problems.add(&ingress.origin, "InvalidAnnotation", message);
        }

        // Its own CAs, revocation lists and depth apply even if only the host requires a certificate.
        match (own, &policy.client_auth) {
            (Some(own), Some(host)) if host.settings.mode == ClientAuthMode::Required => {
                let settings =
                    ClientAuthSettings { mode: ClientAuthMode::Required, ..own.settings.clone() };
                self.inputs.client_auth(settings).or_else(|| Some(host.clone()))
            }
            (own, host) => own.or(host.as_ref()).cloned(),
        }
    }

    fn add_rules(&mut self, ingress: &'a ParsedIngress<'a>) {
        let origin = &ingress.origin;
        self.offers.add(Offer::UsesHttp(origin.clone()));
        let denied =
            || Arc::new(Route::rejecting(origin.clone(), StatusCode::FORBIDDEN, DENIED_TEXT));
        let mut routes = Routes::new();

        // The default backend also catches the requests for other hosts.
        let default = ingress.spec.default_backend.as_ref();
        for (host, paths) in
            self.aliased_rules(ingress).into_iter().chain(default.map(|_| ("", &[][..])))
        {
            let policy = self.host_policy(ingress, host);
            let client_auth = self.client_auth(ingress, host, &policy);
            let scope = Arc::new(RuleScope {
                origin: origin.clone(),
                shadowed_by: Vec::new(),
                client_auth,
            });
            let is_served = ingress.route.is_some() && policy.denied_by.is_none();
            self.offers.add(Offer::Host(host.into(), origin.clone()));
            if is_served {
                self.add_redirects(ingress, host, paths, &scope);
            } else if ingress.route.is_some()
                && let Some(cause) = &policy.denied_by
            {
                let host = if host.is_empty() { "its rules without a host" } else { host };
                let message = format!(
                    "All requests for {host} are denied, because the access control of Ingress {} may cover them, and cannot be applied.",
                    cause.key
                );
                self.offers.problems.add(origin, "AccessControlInvalid", message);
            }

            // Of two paths with the same length, ingress-nginx tries the later in the alphabet first.
            let mut paths = Vec::from_iter(paths);
            if ingress.is_nginx {
                paths.sort_by_key(|entry| Reverse(written_path(entry)));
            }

            let variant = |path: &str| RouteVariant {
                is_rewritten: ingress.rewrites(path),
                is_acme_solver: is_acme_challenge(path),
                snippet_host: policy.response_rules.is_some().then_some(host),
            };
            for entry in paths {
                let key = PathKey::written(host, entry);
                if ingress.path_syntax(entry, &policy) == PathSyntax::Regex {
                    self.claim_path(key, origin, entry);
                } else {
                    self.claim_path(key.without_trailing_slashes(), origin, entry);
                }

                let route =
                    self.route(ingress, &entry.backend, variant(written_path(entry)), &mut routes);
                let route = if is_served { route } else { None };
                if policy.uses_regex && ingress.restricts_access() {
                    let route = route.clone().unwrap_or_else(denied);
                    self.plan_widening(
                        ingress,
                        key,
                        ingress.path_syntax(entry, &policy),
                        &scope,
                        route,
                    );
                }

                let path_match = self.path_match(ingress, entry, &policy);
                match route.zip(path_match.clone()) {
                    Some((route, path)) => self.add_path(ingress, key, path, &scope, route),
                    // A less specific rule must not get the requests that this one would check.
                    None if ingress.restricts_access() || !is_served => {
                        for path in self.denied_paths(ingress, entry, &policy, path_match) {
                            self.add_rule(host, path, Vec::new(), &scope, denied());
                        }
                    }
                    None => {}
                }
            }

            let fallback = match default {
                _ if policy.denied_by.is_some() => Some(denied()),
                Some(backend) => {
                    let variant = RouteVariant { is_rewritten: false, ..variant("/") };
                    Some(self.route(ingress, backend, variant, &mut routes).unwrap_or_else(denied))
                }
                None => None,
            };
            if let Some(route) = fallback {
                self.add_path(
                    ingress,
                    PathKey::default_backend(host),
                    PathMatch::Fallback,
                    &scope,
                    route,
                );
            }
        }
        self.add_www_redirects(ingress);
    }

    fn add_rule(
        &mut self,
        host: &str,
        path: PathMatch,
        conditions: Vec<Condition>,
        scope: &Arc<RuleScope>,
        route: Arc<Route>,
    ) {
        self.add_to_web_ports(
            host,
            Rule { path, conditions, scope: scope.clone(), route, is_widened: false },
        );
    }

    fn add_to_web_ports(&mut self, host: &str, rule: Rule) {
        self.offers.add(Offer::Rule(host.into(), Arc::new(rule)));
    }

    /// Reports a path that an older Ingress of the same namespace has.
    fn claim_path(&mut self, key: PathKey<'a>, origin: &'a Arc<Origin>, entry: &HTTPIngressPath) {
        if !Arc::ptr_eq(self.path_owners.entry((&*origin.namespace, key)).or_insert(origin), origin)
        {
            let message =
                format!("An older Ingress already serves {}{}.", key.host, written_path(entry));
            self.offers.problems.add(origin, "PathConflict", message);
        }
    }

    fn path_match(
        &mut self,
        ingress: &ParsedIngress<'_>,
        entry: &HTTPIngressPath,
        policy: &HostPolicy,
    ) -> Option<PathMatch> {
        let written = written_path(entry);
        match ingress.path_syntax(entry, policy) {
            PathSyntax::Exact => Some(PathMatch::exact(written)),
            PathSyntax::Regex => {
                let regex = self.path_regex(ingress, written);
                let report = |error| {
                    self.offers.problems.add(
                        &ingress.origin,
                        "InvalidPath",
                        format!("A path is not served: {error}."),
                    )
                };
                regex.map_err(report).ok()
            }
            PathSyntax::ImplementationSpecific if ingress.is_nginx => {
                Some(PathMatch::TextPrefix(path::match_key(written).into_owned()))
            }
            _ => Some(PathMatch::prefix(written)),
        }
    }

    fn path_regex(
        &self,
        ingress: &ParsedIngress<'_>,
        written: &str,
    ) -> Result<PathMatch, RegexError> {
        let pattern = anchored(written);
        let regex =
            self.inputs.regex(&ingress.origin.namespace, pattern, written, Dialect::Nginx)?;
        Ok(PathMatch::Regex {
            regex,
            prefix: String::new(),
            length: path::rank_length(written),
            location: Some(written.into()),
        })
    }

    /// Returns what to deny in place of a path that cannot be served. `own` is what this controller
    /// would match, unless the path is a regular expression that it cannot compile.
    fn denied_paths(
        &self,
        ingress: &ParsedIngress<'_>,
        entry: &HTTPIngressPath,
        policy: &HostPolicy,
        own: Option<PathMatch>,
    ) -> Vec<PathMatch> {
        let written = written_path(entry);

        // The loose match takes a dot literally, or `/.git` would deny the whole host.
        let mut loose = loose_match(written, ingress.path_syntax(entry, policy));
        let PathMatch::LoosePrefix { prefix, .. } = &mut loose else { return vec![loose] };
        let regex = match own {
            Some(regex @ PathMatch::Regex { .. }) => Some(regex),
            Some(_) if prefix.contains('.') => self.path_regex(ingress, written).ok(),
            _ => None,
        };

        if regex.is_none() {
            prefix.truncate(prefix.find('.').unwrap_or(prefix.len()));
        }
        std::iter::once(loose).chain(regex).collect()
    }

    /// Returns the route to a backend, or `None` if the Ingress denies all requests.
    fn route(
        &mut self,
        ingress: &'a ParsedIngress<'a>,
        backend: &'a IngressBackend,
        variant: RouteVariant<'a>,
        known: &mut Routes<'a>,
    ) -> Option<Arc<Route>> {
        let template = ingress.route.as_ref()?;
        let route = known.entry((service_port(backend), variant)).or_insert_with(|| {
            let backend = self.backend(ingress, backend);
            let standby = if backend.is_empty() { self.standby_backend(ingress) } else { None };

            let mut route = Route {
                is_on_standby: standby.is_some(),
                backends: vec![standby.unwrap_or(backend).into()],
                ..template.clone()
            };
            if variant.is_rewritten {
                route.filters = ingress.rewriting_filters.clone();
            }
            if variant.is_acme_solver {
                route.filters = ingress.solver_filters.clone();
                route.https_redirect = HttpsRedirect::Never;
            }
            if let Some(host) = variant.snippet_host
                && let Some(inherited) = self.host_policy(ingress, host).response_rules
            {
                route.response_rules =
                    route.response_rules.unwrap_or_default().inheriting(&inherited).into_shared();
            }
            Arc::new(route)
        });
        Some(route.clone())
    }

    /// Resolves the annotation `default-backend` to the first port of its Service.
    fn standby_backend(&self, ingress: &ParsedIngress<'_>) -> Option<Backend> {
        let key =
            Key::new(&*ingress.origin.namespace, ingress.annotations.standby_service.as_ref()?);
        let port = self.inputs.service(&key)?.spec.as_ref()?.ports.as_ref()?.first()?.port;
        Some(self.inputs.backend(&key, PortRef::Tcp(port)).ok()?.backend)
    }

    /// Resolves a backend. One that cannot be used has no endpoints.
    fn backend(&mut self, ingress: &ParsedIngress<'_>, reference: &IngressBackend) -> Backend {
        self.backend_for(&ingress.origin, ingress, reference)
    }

    /// Resolves a backend of `owner`, with the protocol and the TLS settings of `ingress`.
    fn backend_for(
        &mut self,
        owner: &Arc<Origin>,
        ingress: &ParsedIngress<'_>,
        reference: &IngressBackend,
    ) -> Backend {
        let mut report = |reason, message: String| {
            self.offers.problems.add(owner, reason, message);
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
        if service.backend.is_empty() {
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
}

fn written_path(entry: &HTTPIngressPath) -> &str {
    entry.path.as_deref().unwrap_or("/")
}

/// Returns whether a path is that of one HTTP-01 challenge, or of all, and is no wider pattern.
fn is_acme_challenge(path: &str) -> bool {
    let is_token_byte = |byte: u8| byte.is_ascii_alphanumeric() || b"-_".contains(&byte);
    path == ACME_CHALLENGE_PATH.trim_end_matches('/')
        || path
            .strip_prefix(ACME_CHALLENGE_PATH)
            .is_some_and(|token| token.bytes().all(is_token_byte))
}

fn service_port(backend: &IngressBackend) -> Option<(&str, PortRef<'_>)> {
    let service = backend.service.as_ref()?;
    let port = service.port.as_ref()?;
    Some((
        &service.name,
        port.name.as_deref().map(PortRef::Name).or(port.number.map(PortRef::Tcp))?,
    ))
}

/// Returns the regular expression of a `location ~*`.
fn anchored(pattern: &str) -> String {
    // ingress-nginx anchors only the first alternative. The group is part of saved claims.
    if has_top_level_alternation(pattern) {
        format!("(?i)^{pattern}")
    } else {
        format!("(?i)^(?:{pattern})")
    }
}

/// Returns whether a regular expression may have a `|` outside all groups. It may be in PCRE's syntax.
fn has_top_level_alternation(pattern: &str) -> bool {
    // After each of these, a parenthesis or a bracket can be a literal.
    const QUOTING_SYNTAX: [&str; 10] =
        [r"\\", r"\Q", r"\E", r"\c", "#", "(*", "(?C", "[]", "[^]", "[:"];
    if QUOTING_SYNTAX.iter().any(|syntax| pattern.contains(syntax)) {
        return pattern.contains('|');
    }

    let mut depth = 0_usize;
    let mut is_in_class = false;
    let mut characters = pattern.chars();

    while let Some(character) = characters.next() {
        match character {
            '\\' => _ = characters.next(),
            ']' => is_in_class = false,
            _ if is_in_class => {}
            '[' => is_in_class = true,
            '(' => depth += 1,
            ')' => depth = depth.saturating_sub(1),
            '|' if depth == 0 => return true,
            _ => {}
        }
    }
    false
}

/// In a pattern, `%20` matches a space or those three characters, so no one prefix covers it.
fn before_escapes(literal: &str) -> &str {
    literal.split_once('%').map_or(literal, |(before, _)| before)
}

/// A quantifier applies to the character before it, also across a comment or an empty quotation.
fn may_start_with_quantifier(rest: &str) -> bool {
    rest.starts_with(['*', '+', '?', '{'])
        || rest.starts_with("(?#")
        || rest.trim_start_matches('\\').starts_with(['E', 'Q'])
}

/// Matches the paths that ingress-nginx could match with `path`. It matches `ImplementationSpecific`
/// paths as text, and accepts regular expressions.
fn loose_match(path: &str, syntax: PathSyntax) -> PathMatch {
    let literal = match path.find(['(', '[', '\\', '$', '|', '*', '+', '?', '{']) {
        None if syntax == PathSyntax::Exact => return PathMatch::exact(path),
        None if syntax == PathSyntax::Prefix => return PathMatch::prefix(path),
        None => path,
        Some(_) if has_top_level_alternation(path) => "",
        Some(end) if may_start_with_quantifier(&path[end..]) => {
            before_escapes(path[..end].strip_suffix(|_: char| true).unwrap_or_default())
        }
        Some(end) => before_escapes(&path[..end]),
    };

    PathMatch::LoosePrefix {
        prefix: path::match_key(literal).into_owned(),
        length: path::rank_length(path),
        location: (syntax == PathSyntax::Regex).then(|| path.into()),
    }
}
