//! Chooses the backend of a request, and the endpoint that a cookie or a hash ties it to.

use http::header;
use jiff::fmt::rfc2822::DateTimePrinter;
use sha2::{Digest as _, Sha256};

use super::proxy::Exchange;
use crate::routing::backend::Endpoint;
use crate::routing::filter::HeaderEdit;
use crate::routing::route::{Affinity, WeightedBackend};
use crate::routing::{PathMatch, Rule, cookie};

/// Where a request goes.
pub(super) struct Destination<'a> {
    pub(super) chosen: &'a WeightedBackend,
    /// The ID of the endpoint to try first.
    pub(super) affinity: Option<u64>,
}

impl Exchange<'_> {
    /// Returns `None` if the route has no backend with a weight.
    pub(super) fn choose_destination<'r>(&self, rule: &'r Rule) -> Option<Destination<'r>> {
        let route = &*rule.route;
        match route.affinity.as_deref() {
            None => Some(Destination { chosen: route.choose_backend()?, affinity: None }),
            Some(Affinity::Hash(key)) => {
                let chosen = route.choose_backend()?;
                let affinity = hashed_endpoint(&self.render(key, rule), &chosen.backend.endpoints);
                Some(Destination { chosen, affinity })
            }
            Some(Affinity::Cookie(settings)) => {
                let value = cookie(&self.head.headers, &settings.name);
                let affinity = value.and_then(|value| u64::from_str_radix(value, 16).ok());

                // A session outranks weights. The canary is the second backend.
                let pinning = if settings.pins_canary { route.backends.len() } else { 1 };
                let sticky = route.backends.iter().take(pinning).find(|weighted| {
                    weighted.backend.endpoints.iter().any(|endpoint| Some(endpoint.id) == affinity)
                });
                Some(Destination { chosen: sticky.or_else(|| route.choose_backend())?, affinity })
            }
        }
    }

    /// Ties the client to the endpoint with this ID, if the route has sticky sessions.
    pub(super) fn set_affinity_cookie(&mut self, rule: &Rule, endpoint: u64) {
        let Some(Affinity::Cookie(settings)) = rule.route.affinity.as_deref() else { return };
        let path = settings.path.as_deref().unwrap_or(match &rule.path {
            PathMatch::Exact(path) | PathMatch::Prefix(path) | PathMatch::TextPrefix(path)
                if !path.is_empty() =>
            {
                path
            }
            _ => "/",
        });

        let mut line = format!("{}={endpoint:x}; Path={path}", settings.name);
        if let Some(lifetime) = settings.expires_after
            && let Ok(expiry) = self.connection.worker.plane.ctx.clock.now().checked_add(lifetime)
            && let Ok(date) = DateTimePrinter::new().timestamp_to_rfc9110_string(&expiry)
        {
            line.extend(["; Expires=", &date]);
        }
        if settings.is_always_secure || self.origin.is_https {
            line += "; Secure";
        }
        line += &settings.attributes;

        self.response_edits
            .extend(line.parse().map(|line| HeaderEdit::Append(header::SET_COOKIE, line)));
    }
}

/// Returns the ID of the endpoint for `key`, by rendezvous hashing. Every host and release must get
/// the same result, so this uses no hasher of the standard library.
fn hashed_endpoint(key: &str, endpoints: &[Endpoint]) -> Option<u64> {
    /// 2^64 divided by the golden ratio.
    const MULTIPLIER: u64 = 0x9e37_79b9_7f4a_7c15;

    let key = u64::from_be_bytes(*Sha256::digest(key).first_chunk()?);
    let mix = |value: u64| (value ^ (value >> 32)).wrapping_mul(MULTIPLIER);
    endpoints.iter().map(|endpoint| endpoint.id).max_by_key(|id| mix(mix(id ^ key)))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn hash_spreads_keys_and_moves_only_those_of_a_removed_endpoint() {
        let address = ([10, 0, 0, 1], 80).into();
        let endpoints = [0, 1, 2, 3].map(|id| Endpoint { address, source: None, id });

        let mut counts = [0; 4];
        for key in (0..1000).map(|number| format!("/{number}")) {
            let before = hashed_endpoint(&key, &endpoints).unwrap();
            assert!(before == 0 || hashed_endpoint(&key, &endpoints[1..]) == Some(before));
            counts[usize::try_from(before).unwrap()] += 1;
        }
        assert!(counts.iter().all(|count| (200..300).contains(count)), "{counts:?}");
    }
}
