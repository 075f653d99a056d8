//! What the `HostnameClaim`s say: which namespace had each host name last, and which others may use it.
//!
//! A claim outlasts its use. A rejected Ingress stays in the API, and would otherwise get the name as soon as
//! the owner deleted its own, even if only to recreate it.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

use super::hostname::parent_wildcard;

/// The effect of one claim.
#[derive(Debug, Clone, Default)]
pub(crate) struct HostClaim {
    pub(crate) owner: Arc<str>,
    /// Names of namespaces, or `*`.
    pub(crate) shared_with: BTreeSet<String>,
    pub(crate) term: ClaimTerm,
}

/// How long a claim outlasts its use.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub(crate) enum ClaimTerm {
    #[default]
    Expiring,
    /// An administrator has created it.
    Permanent,
    /// Its owner has given the name to the others.
    Released,
}

/// Which namespaces must stay off the host names of others.
#[derive(Debug, Default)]
pub(crate) struct HostClaims {
    /// By host name or wildcard.
    pub(crate) by_host: BTreeMap<String, HostClaim>,
    /// The namespaces that have had a deployer.
    pub(crate) confined: BTreeSet<String>,
    /// Whether all namespaces must. If not, only the confined ones do.
    pub(crate) restricts_all: bool,
}

impl HostClaims {
    pub(super) fn restricts(&self, namespace: &str) -> bool {
        self.restricts_all || self.confined.contains(namespace)
    }

    /// Returns the last owner of exactly this name or wildcard.
    pub(crate) fn owner(&self, host: &str) -> Option<&str> {
        self.by_host.get(host).map(|claim| &*claim.owner)
    }

    /// Returns the claim on `host`, or else on its wildcard.
    fn covering(&self, host: &str) -> Option<&HostClaim> {
        let binding =
            |name: &str| self.by_host.get(name).filter(|claim| claim.term != ClaimTerm::Released);
        binding(host).or_else(|| binding(&parent_wildcard(host)?))
    }

    /// Returns whether `namespace` cannot become the owner of `host`, even if no other uses it.
    pub(crate) fn is_reserved_against(&self, host: &str, namespace: &str) -> bool {
        self.covering(host).is_some_and(|claim| {
            *claim.owner != *namespace
                && (self.restricts(namespace) || claim.term == ClaimTerm::Permanent)
        })
    }

    pub(super) fn is_owned_by(&self, host: &str, namespace: &str) -> bool {
        self.covering(host).is_some_and(|claim| *claim.owner == *namespace)
    }

    /// The shares of a wildcard also apply to its owner's names below it.
    pub(super) fn is_shared_with(&self, host: &str, namespace: &str) -> bool {
        let Some(claim) = self.by_host.get(host).or_else(|| self.covering(host)) else {
            return false;
        };
        let wildcard = parent_wildcard(host).and_then(|wildcard| self.by_host.get(&wildcard));

        let mut claims =
            std::iter::once(claim).chain(wildcard.filter(|wide| wide.owner == claim.owner));
        claims.any(|claim| claim.shared_with.contains(namespace) || claim.shared_with.contains("*"))
    }

    /// Ends the claim on `host` with its use, if it is that of `namespace`.
    pub(super) fn release(&mut self, host: &str, namespace: &str) {
        if let Some(claim) = self.by_host.get_mut(host)
            && *claim.owner == *namespace
            && claim.term == ClaimTerm::Expiring
        {
            claim.term = ClaimTerm::Released;
        }
    }
}
