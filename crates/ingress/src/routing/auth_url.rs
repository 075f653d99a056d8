//! Finds the rule that answers an `auth-url` which names a host of this controller.
//!
//! Many sites respond to any path with 200, which would let everyone in. So, unlike in ingress-nginx,
//! an `auth-url` gets no rule if it may be meant for another one, or if only the protected site's
//! own rule matches.

use std::sync::Arc;

use super::filter::Filter;
use super::route::Route;
use super::{
    Origin, PathMatch, Port, RouteQuery, RoutingTable, Rule, SocketId, VirtualHost, path,
    starts_in_any_case,
};

/// A first path segment that consists of this letter is one that no rule is expected to name.
const UNNAMED_LETTER: &str = "q";

/// The request that an `auth-url` decides about.
#[derive(Clone, Copy)]
pub(crate) struct ProtectedRequest<'a> {
    /// The Ingress with the `auth-url`.
    pub(crate) ingress: &'a Origin,
    pub(crate) host: &'a str,
    pub(crate) path: &'a str,
}

/// How closely a path matches a request. The closest sorts last.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
enum Specificity {
    /// It would match with another first segment too, as `/` and `/(.*)` do.
    CatchAll,
    /// The length that it ranks by, in bytes.
    Prefix(usize),
    Exact,
}

/// Whether paths are compared as ingress-nginx does on a host with regular expressions.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum Comparison {
    AsWritten,
    /// Each path matches all that start with it, in any case.
    Loose,
}

impl Specificity {
    /// Returns `None` if `path` does not match the [`path::match_key`] `key`.
    fn of(path: &PathMatch, key: &str, comparison: Comparison) -> Option<Self> {
        let matches = |key: &str| match path {
            PathMatch::Exact(text) | PathMatch::Prefix(text) | PathMatch::TextPrefix(text)
                if comparison == Comparison::Loose =>
            {
                starts_in_any_case(key, text)
            }
            _ => path.matches(key),
        };

        if !matches(key) {
            None
        } else if matches!(path, PathMatch::Exact(text) if text == key) {
            Some(Self::Exact)
        } else if matches(&with_unnamed_segment(key)) {
            Some(Self::CatchAll)
        } else {
            path.rank_length().map(Self::Prefix)
        }
    }
}

/// Replaces the first segment of `key` with another of the same length.
fn with_unnamed_segment(key: &str) -> String {
    let end = key.match_indices('/').nth(1).map_or(key.len(), |(at, _)| at);
    let length = end.saturating_sub(1).max(1);
    format!("/{}{}", UNNAMED_LETTER.repeat(length), &key[end..])
}

/// Returns whether a route passes on requests without a login, a redirect or a rewrite.
fn is_plain(route: &Route) -> bool {
    let of_backends = route.backends.iter().flat_map(|backend| &backend.filters);
    !route.filters.iter().chain(of_backends).any(|filter| {
        matches!(
            filter,
            Filter::BasicAuth { .. }
                | Filter::ExternalAuth(_)
                | Filter::AnyOf(_)
                | Filter::Redirect(_)
                | Filter::RedirectTo(..)
                | Filter::RedirectWithQuery(..)
                | Filter::RewritePath(_)
        )
    })
}

impl RoutingTable {
    /// Returns the namespace whose routes answer `request`, which is for an `auth-url` of the
    /// namespace `asking`. Any tenant can claim a host name, so that alone is not enough.
    pub(crate) fn auth_namespace(&self, request: RouteQuery<'_>, asking: &str) -> Option<&str> {
        let port = self.ports.get(&SocketId::Https)?;
        let trusted = &self.settings.auth_namespaces;

        let candidates = [port.serving_namespace(request), port.owner_of(request.host)];
        candidates.into_iter().flatten().find(|namespace| {
            *namespace == asking || trusted.iter().any(|trusted| trusted == namespace)
        })
    }

    /// Returns the rule for `request`, which is for the `auth-url` of `protected`.
    pub(crate) fn auth_rule(
        &self,
        request: RouteQuery<'_>,
        protected: ProtectedRequest<'_>,
    ) -> Option<&Arc<Rule>> {
        let port = self.ports.get(&SocketId::Https)?;
        let rule = port.find(request).ok()??;
        let namespace = &rule.route.origin.namespace;

        let for_clients = port.find(RouteQuery { only_namespace: None, ..request }).ok()??;
        if rule.is_widened
            || rule.route.is_on_standby
            || !is_plain(&rule.route)
            || for_clients.route.origin.namespace != *namespace
        {
            return None;
        }

        let key = path::match_key(request.path);
        let specificity = Specificity::of(&rule.path, &key, Comparison::AsWritten)?;
        let is_catch_all = specificity == Specificity::CatchAll;
        let may_be_a_site = if port.is_host_of(request.host, protected) {
            is_catch_all || rule.path.matches(&path::match_key(protected.path))
        } else {
            is_catch_all && !port.names_host(rule, request.host)
        };
        if may_be_a_site {
            return None;
        }

        // A Gateway may have the login server's route on its HTTP listener only.
        let mut web_ports = self.ports.iter().filter(|(socket, _)| socket.is_shared());
        let is_contested = web_ports.any(|(_, port)| {
            port.closest_rival(request.host, &key, rule).is_some_and(|rival| rival > specificity)
        });
        (!is_contested).then_some(rule)
    }
}

impl Port {
    /// Returns whether `host` is the one of `protected`, or another of its Ingress.
    fn is_host_of(&self, host: &str, protected: ProtectedRequest<'_>) -> bool {
        let mut rules = self.hosts.get_exact(host).into_iter().flat_map(VirtualHost::all_rules);
        host == protected.host
            || rules.any(|rule| std::ptr::eq(&*rule.scope.origin, protected.ingress))
    }

    /// Returns whether `rule` is written for `host` itself, and not for a wildcard or any host.
    fn names_host(&self, rule: &Arc<Rule>, host: &str) -> bool {
        let mut rules = self.hosts.get_exact(host).into_iter().flat_map(VirtualHost::all_rules);
        rules.any(|other| Arc::ptr_eq(other, rule))
    }

    /// Returns the closest match among the other routes that a request for `rule` may be meant for.
    /// The wildcards of other namespaces do not count, or a tenant could block every login.
    fn closest_rival(&self, host: &str, key: &str, rule: &Rule) -> Option<Specificity> {
        let exact = self.hosts.get_exact(host);
        let mut closest = None;

        for (entry, _) in self.hosts.matches(host) {
            let is_exact = exact.is_some_and(|exact| std::ptr::eq(exact, entry));
            let has_patterns = !entry.written_rules.is_empty();
            let comparison = if has_patterns { Comparison::Loose } else { Comparison::AsWritten };

            let counts = |namespace: &str| is_exact || *namespace == *rule.route.origin.namespace;

            let rivals = entry.all_rules().filter(|other| {
                !Arc::ptr_eq(&other.route, &rule.route) && counts(&other.route.origin.namespace)
            });
            let matches = rivals.filter_map(|other| Specificity::of(&other.path, key, comparison));

            // Only the start of an invalid pattern is known, so it is never taken for a catch-all.
            let invalid = entry.invalid_paths.iter();
            let invalid =
                invalid.filter(|(namespace, path)| counts(namespace) && path.matches(key));
            let guesses =
                invalid.filter_map(|(_, path)| path.rank_length().map(Specificity::Prefix));

            closest = closest.max(matches.chain(guesses).max());

            // A less specific host name never gets the request.
            if entry.all_rules().any(|other| Arc::ptr_eq(&other.route, &rule.route)) {
                break;
            }
        }
        closest
    }

    /// Returns the namespace of the Ingress or route that gets a request, unless its rule is for any
    /// host.
    fn serving_namespace(&self, request: RouteQuery<'_>) -> Option<&str> {
        let found = self.find(request).ok()??;
        let named = self
            .hosts
            .matches(request.host)
            .filter(|(host, is_nested)| host.owner.is_some() && !is_nested);
        let mut rules = named.flat_map(|(host, _)| host.all_rules());
        rules.any(|rule| Arc::ptr_eq(rule, found)).then_some(&*found.route.origin.namespace)
    }
}

impl VirtualHost {
    fn all_rules(&self) -> impl Iterator<Item = &Arc<Rule>> {
        self.rules.iter().chain(self.written_rules.values().flatten())
    }
}
