//! Merges the backend of a canary Ingress into the rule of its main Ingress.

use std::sync::Arc;

use component_helpers::ingress_annotations::NGINX_DOMAIN;

use super::offers::Offer;
use super::{CanaryPath, Compiler, ParsedIngress, PathKey};
use crate::routing::pattern::Dialect;
use crate::routing::route::{Affinity, AffinityCookie, Route, WeightedBackend};
use crate::routing::{Condition, PathMatch, RuleScope, ValueMatch};

/// How the names of the annotations start that decide who gets in.
const ACCESS_PREFIXES: [&str; 9] = [
    "allowlist-",
    "auth-secret",
    "auth-tls-secret",
    "auth-tls-verify-",
    "auth-url",
    "denylist-",
    "limit-connections",
    "limit-rp",
    "whitelist-",
];

/// Returns an annotation with which a canary restricts access in another way than its main Ingress.
fn own_access_control<'a>(canary: &ParsedIngress<'a>, main: &ParsedIngress<'_>) -> Option<&'a str> {
    let restricts_access = |key: &str| {
        key.split_once('/').is_some_and(|(domain, name)| {
            domain == NGINX_DOMAIN && ACCESS_PREFIXES.iter().any(|prefix| name.starts_with(prefix))
        })
    };

    let (key, _) = canary.written?.iter().find(|(key, value)| {
        restricts_access(key) && main.written.and_then(|written| written.get(*key)) != Some(*value)
    })?;
    Some(key)
}

impl<'a> Compiler<'a> {
    /// Removes the canary of a path. That of a prefix may differ by a trailing slash, unless another
    /// path of the host is written like the canary's.
    fn take_canary(
        &mut self,
        namespace: &'a str,
        key: PathKey<'a>,
        path: &PathMatch,
    ) -> Option<CanaryPath<'a>> {
        let canary = self.canaries.remove(&(namespace, key));
        if canary.is_some() || !matches!(path, PathMatch::Prefix(_)) {
            return canary;
        }

        let bare = key.without_trailing_slashes();
        let is_variant = |other: &PathKey<'a>| {
            other.without_trailing_slashes() == bare
                && !self.written_paths.contains(&(namespace, other.host, other.path))
        };
        let candidates = self.canaries.range((namespace, bare)..).map(|(candidate, _)| *candidate);
        let variant = candidates
            .take_while(|(other_namespace, other)| {
                *other_namespace == namespace
                    && other.host == bare.host
                    && other.path.starts_with(bare.path)
            })
            .find(|(_, other)| is_variant(other))?;
        self.canaries.remove(&variant)
    }

    /// Adds the rule of a path, after the rules that send some of its requests to a canary.
    pub(super) fn add_path(
        &mut self,
        owner: &'a ParsedIngress<'a>,
        key: PathKey<'a>,
        path: PathMatch,
        scope: &Arc<RuleScope>,
        main: Arc<Route>,
    ) {
        let canary = self.take_canary(&owner.origin.namespace, key, &path);
        let Some(CanaryPath { ingress, canary, backend }) =
            canary.filter(|canary| canary.ingress.route.is_some())
        else {
            return self.add_rule(key.host, path, Vec::new(), scope, main);
        };
        self.offers.add(Offer::Canary {
            host: key.host.into(),
            main: owner.origin.clone(),
            canary: ingress.origin.clone(),
        });

        // Only the backend is the canary's own.
        if let Some(annotation) = own_access_control(ingress, owner) {
            let message = format!(
                "This canary gets no requests, because only the access control of its main Ingress applies, which lacks its {annotation}."
            );
            self.offers.problems.add(&ingress.origin, "AccessControlInvalid", message);
            return self.add_rule(key.host, path, Vec::new(), scope, main);
        }
        let settings = if owner.annotations.protocol.is_some() { owner } else { ingress };
        let backend = self.backend_for(&ingress.origin, settings, backend);
        if backend.is_empty() {
            return self.add_rule(key.host, path, Vec::new(), scope, main);
        }

        let affinity = match main.affinity.as_deref() {
            Some(Affinity::Cookie(cookie)) if !canary.is_sticky => {
                Some(Arc::new(Affinity::Cookie(AffinityCookie {
                    pins_canary: false,
                    ..cookie.clone()
                })))
            }
            _ => main.affinity.clone(),
        };

        // Each route has both backends, because a sticky session may lead to either.
        let with_weight = |weight: u32| {
            let mut route = Route { affinity: affinity.clone(), ..Route::clone(&main) };
            for own in &mut route.backends {
                own.weight = canary.total_weight - weight;
            }
            route.backends.push(WeightedBackend { weight, ..backend.clone().into() });
            Arc::new(route)
        };
        let always = with_weight(canary.total_weight);
        let never = with_weight(0);

        let exact = |text: &str| ValueMatch::Exact(text.to_owned());
        let mut overrides = Vec::new();

        if let Some(name) = &canary.header {
            let header = |value| Condition::Header(name.clone(), value);
            match (&canary.header_value, &canary.header_pattern) {
                (Some(value), _) => overrides.push((header(exact(value)), &always)),
                (None, Some(pattern)) => {
                    let namespace = &ingress.origin.namespace;
                    match self.inputs.regex(namespace, pattern.clone(), pattern, Dialect::Nginx) {
                        Ok(regex) => overrides.push((header(ValueMatch::Regex(regex)), &always)),
                        Err(error) => {
                            let message = format!("canary-by-header-pattern is ignored: {error}.");
                            self.offers.problems.add(&ingress.origin, "InvalidAnnotation", message);
                        }
                    }
                }
                (None, None) => overrides
                    .extend([(header(exact("always")), &always), (header(exact("never")), &never)]),
            }
        }
        if let Some(name) = &canary.cookie {
            let cookie = |value| Condition::Cookie(name.clone(), exact(value));
            overrides.extend([(cookie("always"), &always), (cookie("never"), &never)]);
        }
        for (condition, route) in overrides {
            self.add_rule(key.host, path.clone(), vec![condition], scope, route.clone());
        }

        self.add_rule(key.host, path, Vec::new(), scope, with_weight(canary.weight));
    }
}
