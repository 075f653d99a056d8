//! Makes a table safe to serve that was compiled without the objects of some namespaces.
//!
//! Their requests would otherwise match a wildcard, a shorter path or a rejected rule of another
//! namespace, which may lack their access control. So only unaffected host names are served, and the
//! unaffected sockets of Gateways.

use std::collections::{BTreeMap, BTreeSet};

use super::{Origin, Port, RoutingTable, Rule, SocketId, TlsMode};

impl RoutingTable {
    /// Returns the exact host names on the hosts' ports that `complete` routes in the same way,
    /// by the namespace that owns them.
    pub(crate) fn unaffected_hosts<'a>(
        &self,
        complete: &'a Self,
    ) -> BTreeMap<&'a str, BTreeSet<&'a str>> {
        let shared_ports = || complete.ports.iter().filter(|(socket, _)| socket.is_shared());
        let is_unaffected = |host: &&str| {
            shared_ports().all(|(socket, expected)| {
                self.ports.get(socket).is_some_and(|port| port.routes_like(expected, host))
            })
        };

        let mut by_owner = BTreeMap::<_, BTreeSet<_>>::new();
        for (_, port) in shared_ports() {
            for host in port.hosts.exact_names().filter(is_unaffected) {
                by_owner.entry(port.owner_of(host).unwrap_or_default()).or_default().insert(host);
            }
        }
        by_owner
    }

    /// Returns the [`socket_name`] of each Gateway's socket that `complete` routes in the same way.
    pub(crate) fn unaffected_sockets(&self, complete: &Self) -> impl Iterator<Item = String> {
        let is_unaffected = |socket: &SocketId, port: &Port| {
            complete.ports.get(socket).is_some_and(|expected| port.sources() == expected.sources())
        };
        let unaffected = self
            .ports
            .iter()
            .filter(move |(socket, port)| !socket.is_shared() && is_unaffected(socket, port));
        unaffected.filter_map(|(socket, _)| socket_name(*socket))
    }

    /// Returns whether the table can tell how to serve TLS connections with `server_name` on the
    /// hosts' port. If not, they may be for a passthrough route, and must not be decrypted.
    pub(crate) fn knows_server_name(&self, server_name: &str) -> bool {
        let mut shared = self.ports.iter().filter(|(socket, _)| socket.is_shared());
        !self.is_partial || shared.any(|(_, port)| port.hosts.get_exact(server_name).is_some())
    }

    /// Drops all routes but the HTTP and HTTPS rules that name one of `hosts`, and those of the
    /// sockets that `hosts` names.
    pub(crate) fn restrict_to(&mut self, hosts: &BTreeSet<String>) {
        self.is_partial = true;
        self.acme_hosts.retain(|host| hosts.contains(host));
        self.ports
            .retain(|socket, _| socket_name(*socket).is_none_or(|name| hosts.contains(&name)));

        for (_, port) in self.ports.iter_mut().filter(|(socket, _)| socket.is_shared()) {
            port.hosts.retain_exact(hosts);
            for entries in port.tls_hosts.values_mut() {
                entries.retain(|tls| matches!(tls.mode, TlsMode::Https));
            }
        }
    }
}

/// Names a Gateway's socket as no host can be named. Returns `None` for the hosts' ports.
fn socket_name(socket: SocketId) -> Option<String> {
    match socket {
        SocketId::Http | SocketId::Https => None,
        SocketId::Tcp(port) => Some(format!("tcp:{port}")),
        SocketId::Udp(port) => Some(format!("udp:{port}")),
    }
}

impl Port {
    /// Returns the objects of all routes and TLS settings, sorted. An object appears once for each use.
    fn sources(&self) -> Vec<(&'static str, &str)> {
        let rules = self.hosts.values().flat_map(|host| &host.rules);
        let mut sources = Vec::from_iter(rules.flat_map(|rule| RuleSource::of(rule).objects));

        let mut origins = Vec::from_iter(self.stream.iter().map(|route| &route.origin));
        for tls in self.tls_hosts.values().flatten() {
            origins.push(&tls.origin);
            if let TlsMode::Passthrough(route) | TlsMode::Terminate(route) = &tls.mode {
                origins.push(&route.origin);
            }
        }

        sources.extend(origins.into_iter().map(|origin| (origin.kind, &*origin.key)));
        sources.sort_unstable();
        sources
    }

    fn routes_like(&self, expected: &Self, host: &str) -> bool {
        let routes_requests =
            expected.tls_hosts(host).next().is_none_or(|tls| matches!(tls.mode, TlsMode::Https));

        routes_requests
            && self.expects_tls(host) == expected.expects_tls(host)
            && self.owner_of(host) == expected.owner_of(host)
            && self.owners.of_name_or_wildcard(host) == expected.owners.of_name_or_wildcard(host)
            && self.rule_sources(host).eq(expected.rule_sources(host))
    }

    fn rule_sources(&self, host: &str) -> impl Iterator<Item = RuleSource<'_>> {
        let rules = self.hosts.get_exact(host).into_iter().flat_map(|entry| &entry.rules);
        rules.map(|rule| RuleSource::of(rule))
    }
}

/// What other namespaces can change about a rule. The rest follows from its own objects.
#[derive(PartialEq, Eq)]
struct RuleSource<'a> {
    /// The kind and key of the route, and of its scope.
    objects: [(&'static str, &'a str); 2],
    restricts_access: bool,
}

impl<'a> RuleSource<'a> {
    fn of(rule: &'a Rule) -> Self {
        let origins: [&Origin; 2] = [&rule.route.origin, &rule.scope.origin];
        Self {
            objects: origins.map(|origin| (origin.kind, &*origin.key)),
            restricts_access: rule.restricts_access(),
        }
    }
}
