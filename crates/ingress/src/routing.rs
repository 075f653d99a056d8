//! The routing table, to which Ingresses, their annotations and Gateway API routes all compile.
//!
//! Each [`Port`] maps a host name to [`Rule`]s, and a rule leads to a [`Route`] with its filters and
//! backends. An exact host beats a wildcard, an exact path beats a prefix, and a longer path beats a
//! shorter one. Both APIs specify this order.

use std::cmp::Reverse;
use std::collections::{BTreeMap, BTreeSet};
use std::net::IpAddr;
use std::sync::Arc;

use http::{HeaderMap, HeaderName, Method};
use ipnet::IpNet;
use k8s_openapi::api::core::v1::ObjectReference;
use well_known::annotations::SHARE_HOSTS;

pub(crate) mod auth_url;
pub(crate) mod backend;
pub(crate) mod builder;
pub(crate) mod chain_limits;
mod claim;
pub(crate) mod filter;
pub(crate) mod header_rules;
pub(crate) mod host_claims;
pub(crate) mod host_owners;
pub(crate) mod hostname;
pub(crate) mod htpasswd;
mod legacy_certificates;
pub(crate) mod ownership;
mod partial;
pub mod path;
pub(crate) mod pattern;
pub(crate) mod route;
pub(crate) mod template;
pub(crate) mod tls;
pub(crate) mod transport;

use crate::config::RoutingSettings;
use host_owners::HostOwners;
use hostname::HostMap;
use path::PathError;
use pattern::Pattern;
use route::Route;
use tls::{Certificate, ClientAuth};

/// The path of an HTTP-01 challenge, before its token.
pub(crate) const ACME_CHALLENGE_PATH: &str = "/.well-known/acme-challenge/";

/// A socket that the data plane listens on.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub(crate) enum SocketId {
    /// The host's HTTP port, which Ingresses and Gateways share.
    Http,
    /// The host's HTTPS port, which they share too.
    Https,
    /// The node's port behind a TCP port of a Gateway's Service.
    Tcp(u16),
    /// The node's port behind a UDP port of a Gateway's Service.
    Udp(u16),
}

impl SocketId {
    pub(crate) fn is_shared(self) -> bool {
        matches!(self, Self::Http | Self::Https)
    }
}

/// Everything that the data plane needs to serve traffic.
#[derive(Default)]
pub(crate) struct RoutingTable {
    pub(crate) ports: BTreeMap<SocketId, Port>,
    pub(crate) settings: RoutingSettings,
    /// The thumbprint of the ACME account's key, once there is an account.
    pub(crate) acme_thumbprint: Option<String>,
    /// The host names whose HTTP-01 challenges the data plane answers.
    pub(crate) acme_hosts: BTreeSet<String>,
    /// The addresses of all nodes and pods.
    pub(crate) cluster_networks: Vec<IpNet>,
    /// The other addresses whose traffic goes to Services or to this controller.
    pub(crate) service_addresses: BTreeSet<IpAddr>,
    /// The same on all hosts of the cluster, and on no other.
    pub(crate) cluster_id: String,
    /// Whether the objects of some namespaces are unknown. See `partial`.
    pub(crate) is_partial: bool,
}

impl RoutingTable {
    /// Returns whether a tenant may be able to answer a connection to `address`.
    pub(crate) fn is_cluster_address(&self, address: IpAddr) -> bool {
        let address = address.to_canonical();
        self.is_partial
            || self.service_addresses.contains(&address)
            || self.cluster_networks.iter().any(|cidr| cidr.contains(&address))
    }
}

/// What a client sends first.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum PortProtocol {
    Http,
    /// A ClientHello, whose server name selects a [`TlsHost`].
    Tls,
    /// Anything. It goes to [`Port::stream`].
    Opaque,
}

/// The routes of one socket.
pub(crate) struct Port {
    pub(crate) protocol: PortProtocol,
    /// The port that clients connect to, before any NAT.
    pub(crate) number: u16,
    /// The route of a TCP or UDP listener.
    pub(crate) stream: Option<Arc<Route>>,
    /// For clients whose server name has no certificate.
    pub(crate) default_certificate: Option<Arc<Certificate>>,
    hosts: HostMap<VirtualHost>,
    /// One for each namespace.
    tls_hosts: HostMap<Vec<Arc<TlsHost>>>,
    /// Has the names without a rule on this port too. Empty unless all namespaces share the port.
    owners: Arc<HostOwners>,
}

/// The rules of one host name or wildcard.
#[derive(Default)]
struct VirtualHost {
    /// Best match first.
    rules: Vec<Arc<Rule>>,
    /// For each namespace with a [confined](PathMatch::confined) pattern or a
    /// [location](PathMatch::location), all its rules as they were written, best match first.
    written_rules: BTreeMap<Arc<str>, Vec<Arc<Rule>>>,
    /// The namespace that owns the host name, on the ports that all namespaces share.
    owner: Option<Arc<str>>,
    /// Whether an Ingress of the owner uses the name. See [`Rule::host_user`].
    is_for_ingress: bool,
}

/// The Ingress, Gateway, ListenerSet or route that a part of the table comes from.
#[derive(Debug)]
pub(crate) struct Origin {
    pub(crate) kind: &'static str,
    pub(crate) namespace: Arc<str>,
    /// `namespace/name`.
    pub(crate) key: Arc<str>,
    /// The creation time, in Unix seconds. Within a namespace, the older object wins a conflict.
    pub(crate) created: i64,
    /// Whether it leaves its host names to other namespaces.
    pub(crate) shares_hosts: bool,
    pub(crate) reference: ObjectReference,
}

impl Origin {
    pub(crate) fn of<T: client::client::Object>(object: &T) -> Arc<Self> {
        let metadata = object.metadata();

        Arc::new(Self {
            kind: T::KIND,
            namespace: metadata.namespace.as_deref().unwrap_or_default().into(),
            key: client::Key::from_meta(metadata).to_string().into(),
            created: metadata.creation_timestamp.as_ref().map_or(0, |time| time.0.as_second()),
            shares_hosts: SHARE_HOSTS.is_enabled(metadata),
            reference: client::plan::object_reference(object),
        })
    }

    /// An Ingress's wildcard stands for one label, and a Gateway's for any number.
    pub(crate) fn is_ingress(&self) -> bool {
        self.kind == "Ingress"
    }
}

/// What the rules of one host of an Ingress, or of one listener of a Gateway, have in common.
pub(crate) struct RuleScope {
    /// The Ingress, or the listener's Gateway or ListenerSet.
    pub(crate) origin: Arc<Origin>,
    /// The host names of the Gateway's more specific listeners, whose requests these rules never get.
    pub(crate) shadowed_by: Vec<String>,
    /// The validation that the connection's client certificate must have passed.
    pub(crate) client_auth: Option<Arc<ClientAuth>>,
}

/// Selects the requests of a route.
#[derive(Clone)]
pub(crate) struct Rule {
    pub(crate) path: PathMatch,
    /// All must hold.
    pub(crate) conditions: Vec<Condition>,
    pub(crate) scope: Arc<RuleScope>,
    pub(crate) route: Arc<Route>,
    /// Whether it stands for the further requests that ingress-nginx gives to a protected path. It
    /// takes them only from a route of its own namespace that has no access control.
    pub(crate) is_widened: bool,
}

/// A test of a request's [`path::match_key`].
#[derive(Clone)]
pub(crate) enum PathMatch {
    Exact(String),
    /// Matches whole segments: `/a` matches `/a/b` but not `/ab`. It has no trailing slash.
    Prefix(String),
    /// Matches any path that starts with this text, as nginx does.
    TextPrefix(String),
    /// Matches any path that starts with `prefix`, in any case. It ranks like a path of `length`.
    LoosePrefix {
        prefix: String,
        length: usize,
        location: Option<Arc<str>>,
    },
    /// It ranks like a path of `length`, and matches only paths that start with `prefix`, in any case.
    Regex {
        regex: Arc<Pattern>,
        prefix: String,
        length: usize,
        location: Option<Arc<str>>,
    },
    /// Matches any path that no other rule of the host does.
    Fallback,
}

/// A further test of a request.
#[derive(Clone)]
pub(crate) enum Condition {
    Method(Method),
    Header(HeaderName, ValueMatch),
    Query(String, ValueMatch),
    Cookie(String, ValueMatch),
}

#[derive(Clone)]
pub(crate) enum ValueMatch {
    Exact(String),
    Regex(Arc<Pattern>),
}

/// How TLS connections for one server name, or wildcard, are served.
pub(crate) struct TlsHost {
    pub(crate) hostname: String,
    pub(crate) origin: Arc<Origin>,
    /// Empty for passthrough, and while a Secret is missing.
    pub(crate) certificates: Vec<Arc<Certificate>>,
    /// Whether clients are sent to HTTPS even if they get the default certificate there.
    pub(crate) accepts_default_certificate: bool,
    pub(crate) client_auth: Option<Arc<ClientAuth>>,
    pub(crate) mode: TlsMode,
}

impl TlsHost {
    /// Returns the object that gets the connections.
    fn claimant(&self) -> &Origin {
        match &self.mode {
            TlsMode::Https => &self.origin,
            TlsMode::Terminate(route) | TlsMode::Passthrough(route) => &route.origin,
        }
    }
}

pub(crate) enum TlsMode {
    /// Decrypt, and route each request.
    Https,
    /// Decrypt, and forward the stream.
    Terminate(Arc<Route>),
    /// Forward the encrypted stream.
    Passthrough(Arc<Route>),
}

/// The parts of a request that rules test.
#[derive(Clone, Copy)]
pub(crate) struct RouteQuery<'a> {
    /// In lower case, without port and trailing dot.
    pub(crate) host: &'a str,
    pub(crate) path: &'a str,
    pub(crate) query: &'a str,
    pub(crate) method: &'a Method,
    pub(crate) headers: &'a HeaderMap,
    /// Skip the Ingresses and routes of all other namespaces.
    pub(crate) only_namespace: Option<&'a str>,
}

impl Port {
    pub(crate) fn new(protocol: PortProtocol, number: u16) -> Self {
        Self {
            protocol,
            number,
            stream: None,
            default_certificate: None,
            hosts: HostMap::default(),
            tls_hosts: HostMap::default(),
            owners: Arc::default(),
        }
    }

    /// Returns the rule for a request with a [normalized](path::normalize) path.
    ///
    /// # Errors
    /// Fails if a backend could read the path as one that belongs to another rule.
    pub(crate) fn find(&self, request: RouteQuery<'_>) -> Result<Option<&Arc<Rule>>, PathError> {
        let key = path::match_key(request.path);
        let rule = self.find_by_key(request, &key);

        let is_inexact = |key: &str| match rule.map(|rule| &rule.path) {
            Some(PathMatch::Regex { regex, .. }) => {
                key.contains('%') && path::exact_reading(regex, key).is_none()
            }
            _ => false,
        };
        if is_inexact(&key) {
            return Err(PathError::InexactMatch);
        }

        match path::lenient_key(&key)? {
            Some(lenient) if !self.leads_to(request, &lenient, rule) => Err(PathError::Ambiguous),
            Some(lenient) if is_inexact(&lenient) => Err(PathError::InexactMatch),
            _ => Ok(rule),
        }
    }

    /// Returns whether `rule` is also the one for a request with the path `key`.
    fn leads_to(&self, request: RouteQuery<'_>, key: &str, rule: Option<&Arc<Rule>>) -> bool {
        self.find_by_key(request, key).map(Arc::as_ptr) == rule.map(Arc::as_ptr)
    }

    fn find_by_key<'a>(&'a self, request: RouteQuery<'_>, key: &str) -> Option<&'a Arc<Rule>> {
        let found = self.first_match(request, key, |host| host.rules.iter())?;

        let namespace = &*found.route.origin.namespace;
        let mut hosts = self.hosts.matches(request.host);
        if !hosts.any(|(host, _)| host.written_rules.contains_key(namespace)) {
            return Some(found);
        }

        // That only decides which namespace gets a request. Among that namespace's own rules, a
        // pattern ranks as in ingress-nginx, or an open rule would get the requests that it protects.
        let request = RouteQuery { only_namespace: Some(namespace), ..request };
        let written =
            |host: &'a VirtualHost| host.written_rules.get(namespace).unwrap_or(&host.rules).iter();
        let best = self.first_match(request, key, written)?;
        if !best.is_widened {
            return Some(best);
        }

        // Its access control may be weaker than that of the rule that names the request.
        let named =
            self.first_match(request, key, |host| written(host).filter(|rule| !rule.is_widened));
        named
            .filter(|rule| rule.has_access_filter() || rule.needs_other_certificate_than(best))
            .or(Some(best))
    }

    fn first_match<'a, Rules: Iterator<Item = &'a Arc<Rule>>>(
        &'a self,
        request: RouteQuery<'_>,
        key: &str,
        rules_of: impl Fn(&'a VirtualHost) -> Rules,
    ) -> Option<&'a Arc<Rule>> {
        self.hosts.matches(request.host).find_map(|(host, is_nested)| {
            let applies = |RuleScope { origin, shadowed_by, .. }: &RuleScope| {
                !(is_nested && origin.is_ingress())
                    && !shadowed_by.iter().any(|other| hostname::covers(other, request.host))
            };
            rules_of(host).find(|rule| {
                rule.path.matches(key)
                    && applies(&rule.scope)
                    && !self.violates_claim(rule, host, request.host)
                    && request
                        .only_namespace
                        .is_none_or(|only| *rule.route.origin.namespace == *only)
                    && rule.conditions.iter().all(|condition| condition.holds(request))
            })
        })
    }

    /// Returns whether `rule` of `entry` would get the requests for a `host` that is reserved for another.
    fn violates_claim(&self, rule: &Rule, entry: &VirtualHost, host: &str) -> bool {
        if !self.owners.excludes(host, &rule.route.origin.namespace) {
            return false;
        }

        // The builder has checked the rules of the owner's own entry.
        let owned = self.owned_host(host);
        let is_checked = owned.is_some_and(|owned| std::ptr::eq(owned, entry))
            && entry.owner.as_deref() == self.owners.of_name_or_wildcard(host);

        let user = rule.host_user(owned.is_some_and(|owned| owned.is_for_ingress));
        !is_checked && self.owners.is_foreign(host, &user.namespace)
    }

    /// Iterates over the Ingress or route of each rule.
    pub(crate) fn route_origins(&self) -> impl Iterator<Item = &Origin> {
        self.hosts.values().flat_map(|host| &host.rules).map(|rule| &*rule.route.origin)
    }

    /// Returns the namespace that owns `host`, if any rule names it.
    pub(crate) fn owner_of(&self, host: &str) -> Option<&str> {
        self.owned_host(host)?.owner.as_deref()
    }

    /// Only a Gateway's wildcard stands for several labels, so that alone makes no owner.
    fn owned_host(&self, host: &str) -> Option<&VirtualHost> {
        self.hosts
            .matches(host)
            .find(|(entry, is_nested)| entry.owner.is_some() && !is_nested)
            .map(|entry| entry.0)
    }

    /// Returns the TLS settings that apply to `host`, best first. Those of its owner come first, and
    /// another namespace can only supply a certificate.
    pub(crate) fn tls_hosts<'a>(&'a self, host: &'a str) -> impl Iterator<Item = &'a Arc<TlsHost>> {
        let owned = self.owned_host(host);
        let is_own =
            move |tls: &&Arc<TlsHost>| owned.is_none_or(|entry| entry.is_owned_by(&tls.origin));
        let is_harmless =
            |tls: &&Arc<TlsHost>| matches!(tls.mode, TlsMode::Https) && tls.client_auth.is_none();

        // The builder has checked the entries for the name itself.
        let violates_claim = move |TlsHost { hostname, origin, .. }: &TlsHost| {
            let is_offered =
                origin.shares_hosts && !self.owners.claims.confined.contains(&*origin.namespace);
            hostname != host && !is_offered && self.owners.excludes(host, &origin.namespace)
        };
        let all = move || {
            self.tls_hosts.matches(host).flat_map(move |(entries, is_nested)| {
                entries
                    .iter()
                    .filter(move |tls| !(is_nested && tls.origin.is_ingress()))
                    .filter(move |tls| !violates_claim(tls))
            })
        };
        all().filter(is_own).chain(all().filter(move |tls| !is_own(tls) && is_harmless(tls)))
    }

    /// Returns whether clients of `host` should be sent to this port. Another namespace cannot
    /// decide that for a reserved host.
    pub(crate) fn expects_tls(&self, host: &str) -> bool {
        let owned = self.owned_host(host);

        self.tls_hosts(host).filter(|tls| !tls.hostname.is_empty()).any(|tls| {
            let has_certificate = !tls.certificates.is_empty();
            if owned.is_none_or(|entry| entry.is_owned_by(&tls.origin)) {
                has_certificate || tls.accepts_default_certificate || tls.client_auth.is_some()
            } else {
                has_certificate && !self.owners.excludes(host, &tls.origin.namespace)
            }
        })
    }
}

impl VirtualHost {
    fn is_owned_by(&self, origin: &Origin) -> bool {
        self.owner.as_ref().is_none_or(|owner| *owner == origin.namespace)
    }
}

fn starts_in_any_case(key: &str, prefix: &str) -> bool {
    key.get(..prefix.len()).is_some_and(|start| start.eq_ignore_ascii_case(prefix))
}

impl PathMatch {
    pub(crate) fn exact(path: &str) -> Self {
        Self::Exact(path::match_key(path).into_owned())
    }

    pub(crate) fn prefix(path: &str) -> Self {
        Self::Prefix(path::match_key(path.trim_end_matches('/')).into_owned())
    }

    pub(crate) fn regex(regex: Arc<Pattern>, length: usize) -> Self {
        Self::Regex { regex, prefix: String::new(), length, location: None }
    }

    /// Returns a pattern for a host of another namespace. It takes no more from that namespace than a
    /// plain prefix could, however long it is.
    fn confined(&self) -> Option<Self> {
        match self {
            Self::LoosePrefix { prefix, .. } => Some(Self::LoosePrefix {
                prefix: prefix.clone(),
                length: path::rank_length(prefix),
                location: None,
            }),
            Self::Regex { regex, .. } => {
                let anchored = regex.as_str().split_once('^')?.1;
                let written = anchored.strip_prefix("(?:").unwrap_or(anchored);
                let (literal, rest) =
                    written.split_at(written.find(|c| r"\.^$|()[?*+{".contains(c))?);
                let is_optional = rest.starts_with(['?', '*', '{']);
                let prefix = literal.strip_suffix(|_: char| is_optional).unwrap_or(literal);
                let prefix = path::match_key(prefix).into_owned();
                let length = path::rank_length(&prefix);
                Some(Self::Regex { regex: regex.clone(), prefix, length, location: None })
            }
            _ => None,
        }
    }

    /// Returns the path as it was written, if ingress-nginx would turn it into a `location ~*`.
    fn location(&self) -> Option<&str> {
        match self {
            Self::LoosePrefix { location, .. } | Self::Regex { location, .. } => {
                location.as_deref()
            }
            _ => None,
        }
    }

    /// Returns the length in bytes that it ranks by, or `None` if it ranks last.
    fn rank_length(&self) -> Option<usize> {
        match self {
            Self::Exact(key) | Self::Prefix(key) | Self::TextPrefix(key) => {
                Some(path::rank_length(key))
            }
            Self::LoosePrefix { length, .. } | Self::Regex { length, .. } => Some(*length),
            Self::Fallback => None,
        }
    }

    fn matches(&self, key: &str) -> bool {
        match self {
            Self::Exact(path) => key == path,
            Self::Prefix(prefix) => key
                .strip_prefix(prefix)
                .is_some_and(|rest| rest.is_empty() || rest.starts_with('/')),
            Self::TextPrefix(prefix) => key.starts_with(prefix),
            Self::LoosePrefix { prefix, .. } => starts_in_any_case(key, prefix),
            Self::Regex { regex, prefix, .. } => {
                starts_in_any_case(key, prefix) && path::is_match(regex, key)
            }
            Self::Fallback => true,
        }
    }
}

/// How a rule relates to the namespace that holds its path. The best sorts first.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
enum Standing {
    Holder,
    /// Its route is attached to the same Gateway as the holder's. The Gateway API then lets the rule
    /// with more conditions win.
    SameGateway,
    Foreign,
}

impl Rule {
    /// Returns the object that needs the right to the host name. A Gateway lets the routes of other
    /// namespaces use its names, but not those that Ingresses use.
    fn host_user(&self, is_ingress_host: bool) -> &Origin {
        if is_ingress_host { &self.route.origin } else { &self.scope.origin }
    }

    /// Returns whether the rule admits only some clients, by their address or their identity.
    pub(crate) fn restricts_access(&self) -> bool {
        self.scope.client_auth.is_some() || self.has_access_filter()
    }

    /// Returns whether it has a check of client certificates that `other` does not have.
    fn needs_other_certificate_than(&self, other: &Self) -> bool {
        let [own, others] =
            [self, other].map(|rule| rule.scope.client_auth.as_ref().map(Arc::as_ptr));
        own.is_some() && own != others
    }

    fn has_access_filter(&self) -> bool {
        self.route.filters.iter().any(filter::Filter::restricts_access)
    }

    /// Returns a key by which the best match among the rules of one namespace sorts first.
    ///
    /// ingress-nginx writes the longest location first, trailing slashes included. Of two with the
    /// same length, it writes the later in the alphabet first, so `/logs` beats `/(.*)`.
    fn rank_within_namespace(&self) -> impl Ord + use<> {
        let text = match (self.path.location(), &self.path) {
            // Like the prefix `/`, it has the length zero.
            (Some("/"), _) => "",
            (Some(location), _) => location,
            (
                None,
                PathMatch::Prefix(prefix)
                | PathMatch::TextPrefix(prefix)
                | PathMatch::LoosePrefix { prefix, .. },
            ) => prefix.trim_end_matches('/'),
            (None, _) => "",
        };
        let trailing_slashes = text.len() - text.trim_end_matches('/').len();
        let length = self.path.rank_length().map(|length| length + trailing_slashes);

        let is_exact = matches!(self.path, PathMatch::Exact(_));
        (Reverse((is_exact, length, text.to_owned(), self.is_widened)), self.rank(Standing::Holder))
    }

    /// Returns a key by which the best match sorts first.
    fn rank(&self, standing: Standing) -> impl Ord + use<> {
        let path = (matches!(self.path, PathMatch::Exact(_)), self.path.rank_length());

        // The conditions of a canary must not take a path from an older Ingress.
        let ranked = if self.route.origin.is_ingress() { &[][..] } else { &self.conditions[..] };
        let count = |is_of_kind: fn(&&Condition) -> bool| ranked.iter().filter(is_of_kind).count();
        let conditions = (
            count(|condition| matches!(condition, Condition::Method(_))),
            count(|condition| matches!(condition, Condition::Header(..))),
            count(|condition| matches!(condition, Condition::Query(..))),
        );

        let is_foreign = standing == Standing::Foreign;

        // `/admin` also matches `/admins`, so `/admin/` is more specific.
        let ends_inside_segment =
            matches!(&self.path, PathMatch::TextPrefix(path) if !path.ends_with('/'));
        (
            Reverse(path),
            is_foreign,
            ends_inside_segment,
            Reverse(conditions),
            standing,
            self.route.origin.created,
        )
    }
}

impl Condition {
    fn holds(&self, request: RouteQuery<'_>) -> bool {
        match self {
            Self::Method(method) => method == request.method,
            Self::Header(name, wanted) => {
                let value = request.headers.get(name).and_then(|value| value.to_str().ok());
                value.is_some_and(|value| wanted.matches(value))
            }
            Self::Query(name, wanted) => {
                let mut parameters = form_urlencoded::parse(request.query.as_bytes());
                parameters
                    .find(|(key, _)| key == name)
                    .is_some_and(|(_, value)| wanted.matches(&value))
            }
            Self::Cookie(name, wanted) => {
                cookie(request.headers, name).is_some_and(|value| wanted.matches(value))
            }
        }
    }
}

impl ValueMatch {
    fn matches(&self, value: &str) -> bool {
        match self {
            Self::Exact(wanted) => value == wanted,
            Self::Regex(regex) => regex.is_match(value),
        }
    }
}

/// Returns the value of a request's first cookie with this name.
pub(crate) fn cookie<'a>(headers: &'a HeaderMap, name: &str) -> Option<&'a str> {
    let lines = headers.get_all(http::header::COOKIE).iter();
    let pairs = lines.flat_map(|line| line.as_bytes().split(|byte| *byte == b';'));
    pairs
        .filter_map(|pair| {
            str::from_utf8(pair.trim_ascii()).ok()?.strip_prefix(name)?.strip_prefix('=')
        })
        .next()
}
