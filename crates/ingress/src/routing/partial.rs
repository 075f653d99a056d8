//! Makes a table safe to serve that was compiled without the objects of some namespaces.
//!
//! Their requests would otherwise match a wildcard, a shorter path or a rejected rule of another
//! namespace, which may lack their access control. So only unaffected host names are served.

use std::collections::{BTreeMap, BTreeSet};

use super::{Origin, Port, RoutingTable, Rule, TlsMode, hostname};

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

    /// Drops all routes but the HTTP and HTTPS rules that name one of `hosts`.
    pub(crate) fn restrict_to(&mut self, hosts: &BTreeSet<String>) {
        self.is_partial = true;
        self.ports.retain(|socket, _| socket.is_shared());

        for port in self.ports.values_mut() {
            port.hosts.retain_exact(hosts);
            for entries in port.tls_hosts.values_mut() {
                entries.retain(|tls| matches!(tls.mode, TlsMode::Https));
            }
        }
    }
}

impl Port {
    fn routes_like(&self, expected: &Self, host: &str) -> bool {
        let routes_requests =
            expected.tls_hosts(host).next().is_none_or(|tls| matches!(tls.mode, TlsMode::Https));

        routes_requests
            && self.expects_tls(host) == expected.expects_tls(host)
            && self.owner_of(host) == expected.owner_of(host)
            && self.rule_sources(host).eq(expected.rule_sources(host))
    }

    fn rule_sources(&self, host: &str) -> impl Iterator<Item = RuleSource<'_>> {
        let rules = self.hosts.get_exact(host).into_iter().flat_map(|entry| &entry.rules);
        rules.map(move |rule| RuleSource::of(rule, host))
    }
}

/// What other namespaces can change about a rule. The rest follows from its own objects.
#[derive(PartialEq, Eq)]
struct RuleSource<'a> {
    /// The kind and key of the route, and of its scope.
    objects: [(&'static str, &'a str); 2],
    is_shadowed: bool,
    restricts_access: bool,
}

impl<'a> RuleSource<'a> {
    fn of(rule: &'a Rule, host: &str) -> Self {
        let origins: [&Origin; 2] = [&rule.route.origin, &rule.scope.origin];
        Self {
            objects: origins.map(|origin| (origin.kind, &*origin.key)),
            is_shadowed: rule.scope.shadowed_by.iter().any(|other| hostname::covers(other, host)),
            restricts_access: rule.restricts_access(),
        }
    }
}
