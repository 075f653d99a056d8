//! Merges the backend of a canary Ingress into the rule of its main Ingress.

use std::sync::Arc;

use super::{CanaryPath, Compiler, ParsedIngress, PathKey};
use crate::routing::pattern::Dialect;
use crate::routing::route::{Affinity, AffinityCookie, Route, WeightedBackend};
use crate::routing::{Condition, PathMatch, RuleScope, ValueMatch};

impl<'a> Compiler<'a> {
    /// Adds the rule of a path, after the rules that send some of its requests to a canary.
    pub(super) fn add_path(
        &mut self,
        owner: &'a ParsedIngress<'a>,
        key: PathKey<'a>,
        path: PathMatch,
        scope: &Arc<RuleScope>,
        main: Arc<Route>,
    ) {
        let canary = self.canaries.remove(&(&*owner.origin.namespace, key));
        let Some(CanaryPath { ingress, canary, backend }) =
            canary.filter(|canary| canary.ingress.route.is_some())
        else {
            return self.add_rule(key.host, path, Vec::new(), scope, main);
        };
        self.table.add_canary(key.host, &owner.origin, &ingress.origin);

        // Only the backend is the canary's own.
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
                            self.table.problems.add(&ingress.origin, "InvalidAnnotation", message);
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
