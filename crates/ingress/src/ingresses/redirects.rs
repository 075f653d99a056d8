//! The redirects with which ingress-nginx answers requests that match none of an Ingress's paths.

use std::collections::BTreeMap;
use std::sync::Arc;

use http::StatusCode;
use k8s_openapi::api::networking::v1::HTTPIngressPath;

use super::{Compiler, ParsedIngress, written_path};
use crate::routing::filter::{Filter, Redirect};
use crate::routing::route::{HttpsRedirect, Route};
use crate::routing::template::OWN_ORIGIN;
use crate::routing::{PathMatch, RuleScope};

impl<'a> Compiler<'a> {
    /// Adds the redirects of one rule of an Ingress.
    pub(super) fn add_redirects(
        &mut self,
        ingress: &'a ParsedIngress<'a>,
        host: &'a str,
        paths: &'a [HTTPIngressPath],
        scope: &Arc<RuleScope>,
    ) {
        let annotations = &ingress.annotations;

        // Only HTTPS can carry the client certificate that the host asks for.
        let https_redirect = if scope.client_auth.is_some() {
            annotations.https_redirect
        } else {
            HttpsRedirect::Never
        };
        let redirecting = |filters| {
            Arc::new(Route { filters, https_redirect, ..Route::new(ingress.origin.clone()) })
        };

        if let Some(filters) = &ingress.app_root_filters {
            self.add_rule(
                host,
                PathMatch::exact("/"),
                Vec::new(),
                scope,
                redirecting(filters.clone()),
            );
        }
        if let Some(route) = &ingress.route
            && annotations.redirect.is_some()
            && paths.is_empty()
        {
            self.add_rule(host, PathMatch::Fallback, Vec::new(), scope, Arc::new(route.clone()));
        }

        if !ingress.is_nginx || self.host_policy(ingress, host).uses_regex {
            return;
        }

        // nginx sends `/app` to the location `/app/`, unless it has a location of its own.
        let origin = if annotations.has_relative_redirects { "" } else { OWN_ORIGIN };
        for bare in paths.iter().filter_map(|entry| written_path(entry).strip_suffix('/')) {
            if !bare.is_empty()
                && !self.written_paths.contains(&(&*ingress.origin.namespace, host, bare))
                && let Ok(url) = format!("{origin}$uri/").parse()
            {
                let route = redirecting(
                    [Filter::RedirectWithQuery(StatusCode::MOVED_PERMANENTLY, url)].into(),
                );
                self.add_rule(host, PathMatch::exact(bare), Vec::new(), scope, route);
            }
        }
    }

    /// Maps each name that `from-to-www-redirect` adds to the host that it redirects to.
    pub(super) fn www_hosts(&self, ingress: &ParsedIngress<'a>) -> BTreeMap<String, &'a str> {
        let mut targets = BTreeMap::new();
        if !ingress.annotations.redirects_www {
            return targets;
        }

        for host in ingress.hosts().into_iter().filter(|host| !host.starts_with('*')) {
            let other =
                host.strip_prefix("www.").map_or_else(|| format!("www.{host}"), str::to_owned);
            if !self.hosts.contains(&(&*ingress.origin.namespace, &*other)) {
                targets.insert(other, host);
            }
        }
        targets
    }

    /// Redirects `www.HOST` to `HOST`, or the other way round.
    pub(super) fn add_www_redirects(&mut self, ingress: &ParsedIngress<'a>) {
        let origin = &ingress.origin;
        for (other, host) in self.www_hosts(ingress) {
            let redirect = Redirect {
                status: StatusCode::PERMANENT_REDIRECT,
                is_https: None,
                host: Some(host.to_owned()),
                port: None,
                path: None,
            };
            let route = Route {
                filters: [Filter::Redirect(redirect)].into(),
                redirect_style: ingress.annotations.redirect_style,
                ..Route::new(origin.clone())
            };

            let scope =
                RuleScope { origin: origin.clone(), shadowed_by: Vec::new(), client_auth: None };
            self.add_rule(
                &other,
                PathMatch::Fallback,
                Vec::new(),
                &Arc::new(scope),
                Arc::new(route),
            );
        }
    }
}
