//! Finds the rule that answers an `auth-url` which names a host of this controller.
//!
//! Many sites respond to any path with 200, which would let everyone in once the login server's rule is
//! missing. So, unlike in ingress-nginx, only a rule that names the URL's path answers it.

use std::sync::Arc;

use super::filter::Filter;
use super::route::Route;
use super::{PathMatch, Port, RouteQuery, RoutingTable, Rule, SocketId, VirtualHost, path};

/// The prefixes that the manuals of oauth2-proxy and authentik tell users to route to those servers.
const LOGIN_PREFIXES: [&str; 2] = ["/oauth2", "/outpost.goauthentik.io"];

/// Returns whether a rule is written for the [`path::match_key`] `key`, which it matches.
fn names_path(rule: &PathMatch, key: &str) -> bool {
    let written = match (rule, rule.location()) {
        (PathMatch::Exact(_), _) => return true,
        (_, Some(location)) => location,
        (PathMatch::Prefix(prefix) | PathMatch::TextPrefix(prefix), None) => prefix,
        _ => return false,
    };

    let written = written.trim_end_matches('/');
    LOGIN_PREFIXES.contains(&written)
        || (!written.is_empty() && written == key.trim_end_matches('/'))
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

    /// Returns the rule for `request`, which is for an `auth-url`.
    pub(crate) fn auth_rule(&self, request: RouteQuery<'_>) -> Option<&Arc<Rule>> {
        let rule = self.ports.get(&SocketId::Https)?.find(request).ok()??;
        let is_login = names_path(&rule.path, &path::match_key(request.path))
            && !rule.is_widened
            && !rule.route.is_on_standby
            && is_plain(&rule.route);
        is_login.then_some(rule)
    }
}

impl Port {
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
