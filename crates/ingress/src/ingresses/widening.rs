//! Extends the access control of a path to the further requests that ingress-nginx gives it.
//!
//! On a host with regular expressions, ingress-nginx ignores the type `Exact`, and reads an escape
//! such as `%20` as three characters. See [`Rule::is_widened`].

use std::sync::Arc;

use super::{Compiler, ParsedIngress, PathKey, PathSyntax, anchored, is_acme_challenge};
use crate::routing::pattern::Dialect;
use crate::routing::route::Route;
use crate::routing::{PathMatch, Rule, RuleScope, path};

/// A path with access control whose own rule differs from its `location` in ingress-nginx.
pub(super) struct ProtectedPath<'a> {
    key: PathKey<'a>,
    /// Whether an older prefix is written like this exact path, and so keeps what is below it.
    has_older_prefix: bool,
    scope: Arc<RuleScope>,
    route: Arc<Route>,
}

impl<'a> Compiler<'a> {
    /// Notes a protected path of a host with regular expressions, if it needs a widened rule.
    pub(super) fn plan_widening(
        &mut self,
        ingress: &'a ParsedIngress<'a>,
        key: PathKey<'a>,
        syntax: PathSyntax,
        scope: &Arc<RuleScope>,
        route: Arc<Route>,
    ) {
        let differs = syntax == PathSyntax::Exact || key.path.contains('%');
        if !differs || is_acme_challenge(key.path) {
            return;
        }

        let prefix = (&*ingress.origin.namespace, PathKey { is_exact: false, ..key });
        let has_older_prefix = key.is_exact && self.path_owners.contains_key(&prefix);
        if !(has_older_prefix && key.path.ends_with('/')) {
            self.paths_to_widen.push(ProtectedPath {
                key,
                has_older_prefix,
                scope: scope.clone(),
                route,
            });
        }
    }

    /// Adds the widened rules. They come last, so that no path loses its regular expression to them.
    pub(super) fn add_widened_rules(&mut self) {
        for protected in std::mem::take(&mut self.paths_to_widen) {
            let path = self.nginx_location(&protected);
            let ProtectedPath { key, scope, route, .. } = protected;

            let rule = Rule { path, conditions: Vec::new(), scope, route, is_widened: true };
            self.add_to_web_ports(key.host, rule);
        }
    }

    fn nginx_location(&self, protected: &ProtectedPath<'_>) -> PathMatch {
        let written = protected.key.path;
        let length = written.trim_end_matches('/').len();
        let location = Some(written.into());

        let mut pattern = written.replace(r"\%", "%").replace('%', r"\x25");
        if protected.has_older_prefix {
            pattern.push_str("(?:$|[^/])");
        }

        let namespace = &protected.route.origin.namespace;
        match self.inputs.regex(namespace, anchored(&pattern), written, Dialect::Nginx) {
            Ok(regex) => PathMatch::Regex { regex, prefix: String::new(), length, location },
            // An exact path such as `/c++` was not meant as a pattern.
            Err(_) => {
                let prefix = path::match_key(written).into_owned();
                PathMatch::LoosePrefix { prefix, length, location }
            }
        }
    }
}
