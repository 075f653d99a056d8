//! Collects what Ingresses and Gateways compile to, and settles the conflicts between them.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

use client::Key;
use foldhash::{HashMap, HashSet};

use super::host_claims::HostClaims;
use super::host_owners::{HostOwners, HostUsers};
use super::hostname::parent_wildcard;
use super::ownership::{Claim, Holders};
use super::route::Route;
use super::tls::Certificate;
use super::{
    Origin, PathMatch, Port, PortProtocol, RoutingTable, Rule, SocketId, Standing, TlsHost,
    TlsMode, VirtualHost,
};

/// The rules of one namespace, counted once per host name and port. One HTTPRoute can have millions.
const NAMESPACE_RULES_MAX: usize = 100_000;

/// The same for one host name's rules with conditions or regular expressions. A request may have to
/// be tested against all of them.
const HOST_PATTERNS_MAX: usize = 500;

/// Further problems of an object are reported once these are solved.
const PROBLEMS_PER_OBJECT_MAX: usize = 10;

/// A reason why an object, or a part of it, is not served as written.
#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord)]
pub struct Problem {
    /// The reason of the event, such as `ServiceNotFound`.
    pub reason: &'static str,
    /// Whole sentences. They name no object of another namespace.
    pub message: String,
}

/// The problems of each object, by its kind and key.
#[derive(Debug, Clone, Default)]
pub(crate) struct Problems(BTreeMap<(&'static str, Arc<str>), ObjectProblems>);

#[derive(Debug, Clone)]
pub(crate) struct ObjectProblems {
    pub(crate) origin: Arc<Origin>,
    pub(crate) problems: BTreeSet<Problem>,
}

impl Problems {
    pub(crate) fn add(
        &mut self,
        origin: &Arc<Origin>,
        reason: &'static str,
        message: impl Into<String>,
    ) {
        let new = || ObjectProblems { origin: origin.clone(), problems: BTreeSet::new() };
        let object = self.0.entry((origin.kind, origin.key.clone())).or_insert_with(new);
        if object.problems.len() < PROBLEMS_PER_OBJECT_MAX {
            object.problems.insert(Problem { reason, message: message.into() });
        }
    }

    pub(crate) fn extend(&mut self, other: &Self) {
        for ObjectProblems { origin, problems } in other.iter() {
            problems.iter().for_each(|own| self.add(origin, own.reason, own.message.as_str()));
        }
    }

    pub(crate) fn of(
        &self,
        kind: &'static str,
        key: &Key,
    ) -> impl Iterator<Item = &Problem> + use<'_> {
        self.0.get(&(kind, key.to_string().into())).into_iter().flat_map(|object| &object.problems)
    }

    pub(crate) fn iter(&self) -> impl Iterator<Item = &ObjectProblems> {
        self.0.values()
    }
}

/// A TLS Secret that an Ingress or a listener names.
#[derive(Debug, Clone, Default)]
pub(crate) struct CertificateUse {
    pub(crate) origins: Vec<Arc<Origin>>,
    /// `None` if the Secret is missing or invalid.
    pub(crate) certificate: Option<Arc<Certificate>>,
    /// The names for which ACME is to fill the Secret. Empty if it is not to.
    pub(crate) acme_hosts: BTreeSet<String>,
}

struct PendingRule {
    socket: SocketId,
    hostname: Arc<str>,
    rule: Arc<Rule>,
}

#[derive(Default)]
pub(crate) struct TableBuilder {
    pub(crate) problems: Problems,
    /// The objects that depend on each socket.
    pub(crate) socket_users: BTreeMap<SocketId, Vec<Arc<Origin>>>,
    pub(crate) certificates: BTreeMap<Key, CertificateUse>,
    pub(crate) holders: Holders,
    pub(crate) claims: HostClaims,
    /// The namespaces that are served on each host name of another, although its claim does not list them.
    pub(crate) sharers: BTreeMap<String, BTreeSet<String>>,
    ports: BTreeMap<SocketId, Port>,
    rules: Vec<PendingRule>,
    rule_counts: HashMap<Arc<str>, usize>,
    pattern_counts: HashMap<(Arc<str>, SocketId, Arc<str>), usize>,
    tls_hosts: Vec<(SocketId, Arc<TlsHost>)>,
    streams: Vec<(SocketId, Arc<Route>)>,
    default_certificates: Vec<(Arc<Origin>, Arc<Certificate>)>,
    host_users: HostUsers,
    /// By the key of their main Ingress, and host name.
    canaries: HashMap<(Arc<str>, String), Vec<Arc<Origin>>>,
}

impl TableBuilder {
    /// Opens the port of a socket, and records that `user` depends on it. The first caller decides
    /// its protocol and number.
    pub(crate) fn open_port(
        &mut self,
        socket: SocketId,
        protocol: PortProtocol,
        number: u16,
        user: &Arc<Origin>,
    ) {
        self.socket_users.entry(socket).or_default().push(user.clone());
        self.ports.entry(socket).or_insert_with(|| Port::new(protocol, number));
    }

    /// Opens the host's HTTP and HTTPS ports, which are claimed and bound together.
    pub(crate) fn open_shared_ports(&mut self) {
        self.ports.entry(SocketId::Http).or_insert_with(|| Port::new(PortProtocol::Http, 80));
        self.ports.entry(SocketId::Https).or_insert_with(|| Port::new(PortProtocol::Tls, 443));
    }

    /// Records that `origin` serves a host name or wildcard.
    pub(crate) fn claim(&mut self, hostname: &str, origin: &Arc<Origin>) {
        self.claim_for_route(hostname, origin, origin);
    }

    /// Like [`Self::claim`], where `origin` may be the Gateway of another namespace's `route`.
    fn claim_for_route(&mut self, hostname: &str, origin: &Arc<Origin>, route: &Origin) {
        if origin.shares_hosts {
            self.claims.release(hostname, &origin.namespace);
            return;
        }

        let users = self.host_users.get(hostname);
        if users.and_then(|users| users.last()).is_some_and(|last| Arc::ptr_eq(last, origin)) {
            return;
        }

        // A wildcard such as `*.com` would take the names of everyone else.
        let is_too_wide = hostname.strip_prefix("*.").is_some_and(|parent| !parent.contains('.'));
        let matches_ips =
            hostname.rsplit('.').next().is_some_and(|label| label.parse::<u8>().is_ok());
        if hostname.is_empty()
            || is_too_wide
            || (matches_ips && self.claims.confined.contains(&*origin.namespace))
        {
            return;
        }

        // It is no candidate for another's name, and so cannot inherit it.
        if self.claims.is_reserved_against(hostname, &route.namespace)
            && !self.claims.is_owned_by(hostname, &origin.namespace)
        {
            return;
        }

        self.host_users.entry(hostname.to_owned()).or_default().push(origin.clone());
    }

    /// Records that `canary` is served through the rules that `main` has for `hostname`.
    pub(crate) fn add_canary(&mut self, hostname: &str, main: &Origin, canary: &Arc<Origin>) {
        let canaries = self.canaries.entry((main.key.clone(), hostname.to_owned())).or_default();
        canaries.push(canary.clone());
    }

    /// Reports a rejected rule of `origin` to it and to its canaries.
    fn report_rejection(
        &mut self,
        hostname: &str,
        origin: &Arc<Origin>,
        reason: &'static str,
        message: &str,
    ) {
        self.problems.add(origin, reason, message);

        let canaries = self.canaries.remove(&(origin.key.clone(), hostname.to_owned()));
        for canary in canaries.into_iter().flatten() {
            self.problems.add(&canary, reason, message);
        }
    }

    /// Adds a rule to an open port. Among equal rules, the first wins. Returns `false` once the
    /// route's namespace has too many.
    pub(crate) fn add_rule(
        &mut self,
        socket: SocketId,
        hostname: Arc<str>,
        rule: Arc<Rule>,
    ) -> bool {
        let origin = &rule.route.origin;
        let count = self.rule_counts.entry(origin.namespace.clone()).or_default();
        *count += 1;
        if *count > NAMESPACE_RULES_MAX {
            let message = format!(
                "The namespace has more than {NAMESPACE_RULES_MAX} combinations of port, host and \
                 path, so some of this object's are not served."
            );
            self.problems.add(origin, "TooManyRules", message);
            return false;
        }

        self.claim_for_route(&hostname, &rule.scope.origin, origin);
        let is_pattern = matches!(rule.path, PathMatch::Regex { .. }) && !rule.is_widened;
        if !rule.conditions.is_empty() || is_pattern {
            let count = self
                .pattern_counts
                .entry((origin.namespace.clone(), socket, hostname.clone()))
                .or_default();
            *count += 1;

            // An open rule would get the requests of a protected path. The namespace's limit on
            // regular expressions bounds those.
            let is_protected_path =
                origin.is_ingress() && rule.conditions.is_empty() && rule.has_access_filter();
            if *count > HOST_PATTERNS_MAX && !is_protected_path {
                let message = format!(
                    "The namespace has more than {HOST_PATTERNS_MAX} rules with conditions or regular \
                     expressions for {hostname}, so some of this object's are not served."
                );
                self.problems.add(origin, "TooManyRules", message);
                return true;
            }
        }

        self.rules.push(PendingRule { socket, hostname, rule });
        true
    }

    /// Adds the TLS settings of a server name to an open port.
    pub(crate) fn add_tls_host(&mut self, socket: SocketId, host: Arc<TlsHost>) {
        self.claim_for_route(&host.hostname, &host.origin, host.claimant());
        self.tls_hosts.push((socket, host));
    }

    /// Offers a route for all connections of an open port.
    pub(crate) fn add_stream(&mut self, socket: SocketId, route: Arc<Route>) {
        self.holders.request(&Claim::stream(socket), &route.origin);
        self.streams.push((socket, route));
    }

    /// Offers a certificate for the unknown server names on the hosts' HTTPS port. A deployer's is
    /// not taken, because the sites of other namespaces would get it.
    pub(crate) fn add_default_certificate(
        &mut self,
        origin: &Arc<Origin>,
        certificate: Arc<Certificate>,
    ) {
        let claim = Claim::default_certificate();
        if self.claims.confined.contains(&*origin.namespace)
            && !self.holders.has_held(&claim, &origin.namespace)
        {
            return;
        }

        self.holders.request(&claim, origin);
        self.default_certificates.push((origin.clone(), certificate));
    }

    /// Records that `origin` names a TLS Secret, and returns the record.
    pub(crate) fn use_certificate(
        &mut self,
        secret: Key,
        origin: &Arc<Origin>,
        certificate: Option<Arc<Certificate>>,
    ) -> &mut CertificateUse {
        let usage = self.certificates.entry(secret).or_default();
        if !usage.origins.last().is_some_and(|last| Arc::ptr_eq(last, origin)) {
            usage.origins.push(origin.clone());
        }
        usage.certificate = certificate;
        usage
    }

    /// Moves the ports into `table`, and leaves the problems, the certificates and the holders.
    pub(crate) fn finish(&mut self, table: &mut RoutingTable) -> Arc<HostOwners> {
        let owners =
            Arc::new(HostOwners::new(&mut self.host_users, std::mem::take(&mut self.claims)));
        self.reject_unowned_hosts(&owners);
        self.place_rules(&owners);
        self.place_tls_hosts(&owners);
        self.place_port_defaults();
        table.ports = std::mem::take(&mut self.ports);
        for (_, port) in table.ports.iter_mut().filter(|(socket, _)| socket.is_shared()) {
            port.owners = owners.clone();
        }

        for (secret, usage) in &mut self.certificates {
            let foreign: BTreeSet<String>;
            (foreign, usage.acme_hosts) = std::mem::take(&mut usage.acme_hosts)
                .into_iter()
                .partition(|host| owners.covers_foreign_host(host, &secret.namespace));

            for host in foreign {
                let message = format!(
                    "Another namespace serves {host}, so this one gets no certificate for it."
                );
                usage
                    .origins
                    .iter()
                    .for_each(|origin| self.problems.add(origin, "HostConflict", &message));
            }
            table.acme_hosts.extend(usage.acme_hosts.iter().cloned());
        }
        owners
    }

    /// Drops the deployers' rules for names without an owner. They would get the requests for the
    /// hosts' IPs, or hold paths of the namespace that takes the name later.
    fn reject_unowned_hosts(&mut self, owners: &HostOwners) {
        const MESSAGE: &str = "In a namespace with a deployer, each rule needs a host name of its own: \
            not a shared one, an IP address, or a wildcard that covers the names of others.";

        let rejected: Vec<PendingRule>;
        (rejected, self.rules) = std::mem::take(&mut self.rules).into_iter().partition(|pending| {
            // To drop only the rules from after the grant could expose a path that they protect.
            let namespace = &*pending.rule.scope.origin.namespace;
            pending.socket.is_shared()
                && owners.of_name_or_wildcard(&pending.hostname).is_none()
                && owners.claims.confined.contains(namespace)
                && !self.holders.has_shared_host(&pending.hostname, namespace)
        });

        let is_default = |rule: &Rule| matches!(rule.path, PathMatch::Fallback);
        let defaults = self.rules.iter().filter(|pending| is_default(&pending.rule));
        let with_named_default: HashSet<Arc<str>> =
            defaults.map(|pending| pending.rule.route.origin.key.clone()).collect();

        for PendingRule { hostname, rule, .. } in rejected {
            // A default backend still serves the host names of its own Ingress.
            if !(is_default(&rule) && with_named_default.contains(&*rule.route.origin.key)) {
                self.report_rejection(&hostname, &rule.route.origin, "HostRequired", MESSAGE);
            }
        }
    }

    fn place_rules(&mut self, owners: &HostOwners) {
        let mut is_ingress_host = HashMap::default();
        let mut admitted = Vec::new();
        let mut written = Vec::new();
        for PendingRule { socket, hostname, rule } in std::mem::take(&mut self.rules) {
            let is_for_ingress = *is_ingress_host
                .entry(hostname.clone())
                .or_insert_with(|| self.is_owned_through_ingress(&hostname, owners));
            let user = rule.host_user(is_for_ingress);

            let is_foreign = socket.is_shared() && owners.is_foreign(&hostname, &user.namespace);
            let namespace = &*rule.route.origin.namespace;
            if is_foreign && owners.excludes(&hostname, namespace) {
                let message = format!(
                    "{hostname} is reserved for another namespace, by a HostnameClaim for it or for its wildcard."
                );
                self.report_rejection(&hostname, &rule.route.origin, "HostReserved", &message);
                continue;
            }

            if is_foreign
                && owners.is_foreign(&hostname, namespace)
                && !owners.claims.is_shared_with(&hostname, namespace)
            {
                self.sharers.entry(hostname.to_string()).or_default().insert(namespace.to_owned());
            }

            let Some(port) = self.ports.get_mut(&socket) else { continue };
            let host = port.hosts.get_or_insert_with(&hostname, || {
                let owner = owners.get(&hostname).filter(|_| socket.is_shared()).map(Arc::from);
                VirtualHost { owner, is_for_ingress, ..VirtualHost::default() }
            });
            let confined = rule.path.confined().filter(|_| !host.is_owned_by(&rule.scope.origin));
            if confined.is_some() || rule.path.location().is_some() {
                host.written_rules.entry(rule.route.origin.namespace.clone()).or_default();
            }

            // A widened rule competes with no other namespace.
            let written_rule =
                PendingRule { socket, hostname: hostname.clone(), rule: rule.clone() };
            if rule.is_widened {
                written.push(written_rule);
                continue;
            }

            let rule = confined
                .map_or_else(|| rule.clone(), |path| Arc::new(Rule { path, ..Rule::clone(&rule) }));

            let claim = Claim::path(socket, &hostname, &rule.path);
            let host_owner = host.owner.clone();
            if is_foreign && self.must_wait_for_owner(&claim, &hostname, &rule.route.origin, owners)
            {
                let message =
                    format!("{hostname} gets no new paths while its owner does not use it.");
                self.report_rejection(&hostname, &rule.route.origin, "HostReserved", &message);
                continue;
            }

            self.holders.request_on_host(&claim, &rule.route.origin, host_owner.as_deref());
            admitted.push((claim, PendingRule { socket, hostname, rule }));
            written.push(written_rule);
        }

        self.rank_rules(&admitted);
        self.rank_written_rules(written);
    }

    /// Fills [`VirtualHost::written_rules`]. `written` has each admitted rule before its confinement.
    fn rank_written_rules(&mut self, mut written: Vec<PendingRule>) {
        written.retain(|PendingRule { socket, hostname, .. }| {
            let host = self.ports.get(socket).and_then(|port| port.hosts.get(hostname));
            host.is_some_and(|host| !host.written_rules.is_empty())
        });
        written.sort_by_cached_key(|pending| pending.rule.rank_within_namespace());

        for PendingRule { socket, hostname, rule } in written {
            let Some(port) = self.ports.get_mut(&socket) else { continue };
            let host = port.hosts.get_or_insert_with(&hostname, VirtualHost::default);
            if let Some(rules) = host.written_rules.get_mut(&rule.route.origin.namespace) {
                rules.push(rule);
            }
        }
    }

    /// Returns whether a namespace that shares a host asks for something that its absent owner may
    /// have held.
    fn must_wait_for_owner(
        &self,
        claim: &Claim,
        hostname: &str,
        origin: &Origin,
        owners: &HostOwners,
    ) -> bool {
        owners.claims.restricts(&origin.namespace)
            && owners.awaits_owner(hostname)
            && !self.holders.has_held(claim, &origin.namespace)
    }

    /// Gives each host its rules, best match first, and reports the paths that others hold.
    fn rank_rules(&mut self, admitted: &[(Claim, PendingRule)]) {
        let mut holders_scopes = HashSet::default();
        for (claim, PendingRule { rule, .. }) in admitted {
            if self.holders.holds(claim, &rule.route.origin) {
                holders_scopes.insert((claim, Arc::as_ptr(&rule.scope.origin)));
            }
        }

        let mut ranked = Vec::with_capacity(admitted.len());
        for (claim, pending) in admitted {
            let Rule { path, scope, route, .. } = &*pending.rule;
            let standing = if self.holders.holds(claim, &route.origin) {
                Standing::Holder
            } else if holders_scopes.contains(&(claim, Arc::as_ptr(&scope.origin))) {
                Standing::SameGateway
            } else {
                Standing::Foreign
            };
            ranked.push((pending, standing));

            if standing == Standing::Foreign
                && let PathMatch::Exact(path)
                | PathMatch::Prefix(path)
                | PathMatch::TextPrefix(path) = path
            {
                let path = if path.is_empty() { "/" } else { path };
                let message =
                    format!("Another namespace already serves {}{path}.", pending.hostname);
                self.problems.add(&route.origin, "PathConflict", message);
            }
        }

        ranked.sort_by_cached_key(|(pending, standing)| pending.rule.rank(*standing));
        for (PendingRule { socket, hostname, rule }, _) in ranked {
            if let Some(port) = self.ports.get_mut(socket) {
                port.hosts
                    .get_or_insert_with(hostname, VirtualHost::default)
                    .rules
                    .push(rule.clone());
            }
        }
    }

    /// Gives each port the first stream and default certificate that their holders have offered.
    fn place_port_defaults(&mut self) {
        for (socket, route) in std::mem::take(&mut self.streams) {
            if self.holders.holds(&Claim::stream(socket), &route.origin)
                && let Some(port) = self.ports.get_mut(&socket)
            {
                port.stream.get_or_insert(route);
            }
        }

        let claim = Claim::default_certificate();
        let mut offered = std::mem::take(&mut self.default_certificates).into_iter();
        let chosen = offered.find(|(origin, _)| self.holders.holds(&claim, origin));
        if let Some(port) = self.ports.get_mut(&SocketId::Https) {
            port.default_certificate = chosen.map(|(_, certificate)| certificate);
        }
    }

    fn is_owned_through_ingress(&self, hostname: &str, owners: &HostOwners) -> bool {
        let names = [Some(hostname.to_owned()), parent_wildcard(hostname)];
        let mut users =
            names.iter().flatten().filter_map(|name| self.host_users.get(name)).flatten();
        users.any(|origin| origin.is_ingress() && !owners.is_foreign(hostname, &origin.namespace))
    }

    fn place_tls_hosts(&mut self, owners: &HostOwners) {
        let hosts = std::mem::take(&mut self.tls_hosts);
        let declared: HashSet<(String, Arc<str>)> = hosts
            .iter()
            .filter(|(socket, _)| socket.is_shared())
            .map(|(_, host)| (host.hostname.clone(), host.origin.namespace.clone()))
            .collect();

        let mut admitted = Vec::new();
        for (socket, host) in hosts {
            let TlsHost { hostname, origin, mode, .. } = &*host;
            let claim = Claim::server_name(socket, hostname);
            if socket.is_shared() && owners.is_foreign(hostname, &origin.namespace) {
                // Another namespace may add HTTPS to a host that has none, but never replace it.
                let names = [Some(hostname.clone()), parent_wildcard(hostname)];
                let owner_has_tls = names.iter().flatten().any(|name| {
                    let owner = owners.get(hostname).or_else(|| owners.get(name));
                    owner.is_some_and(|owner| declared.contains(&(name.clone(), owner.into())))
                });

                let is_reserved = owners.excludes(hostname, &origin.namespace)
                    || self.must_wait_for_owner(&claim, hostname, origin, owners);
                if is_reserved || owner_has_tls || !matches!(mode, TlsMode::Https) {
                    let message = format!(
                        "{hostname} belongs to another namespace, so these TLS settings are not used for it."
                    );
                    self.problems.add(origin, "HostConflict", message);
                    continue;
                }
            }

            self.holders.request_on_host(&claim, host.claimant(), owners.get(hostname));
            admitted.push((socket, host, claim));
        }

        // An Ingress's entry whose Secret is missing gives way to another of its namespace.
        admitted.sort_by_cached_key(|(_, host, claim)| {
            let lacks_certificate =
                matches!(host.mode, TlsMode::Https) && host.certificates.is_empty();
            let stays_plain = lacks_certificate && !host.accepts_default_certificate;
            (lacks_certificate, !self.holders.holds(claim, host.claimant()), stays_plain)
        });
        for (socket, host, _) in admitted {
            if let Some(port) = self.ports.get_mut(&socket) {
                let entries = port.tls_hosts.get_or_insert_with(&host.hostname, Vec::new);
                if entries.iter().all(|entry| entry.origin.namespace != host.origin.namespace) {
                    entries.push(host);
                }
            }
        }
    }
}
