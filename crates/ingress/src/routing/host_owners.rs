//! Decides which namespace owns each host name in one compilation, from its users and its claim.

use std::collections::BTreeSet;
use std::sync::Arc;

use foldhash::HashMap;

use super::Origin;
use super::host_claims::{ClaimTerm, HostClaims};
use super::hostname::parent_wildcard;

/// The objects that use each host name or wildcard, and may own it.
pub(crate) type HostUsers = HashMap<String, Vec<Arc<Origin>>>;

/// How the owner of a name uses it.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Usage {
    Named,
    /// Only through its wildcard. Others must not be able to create claims for it with their names.
    Wildcard,
    /// It has only the claim.
    Unused,
}

#[derive(Debug)]
pub(crate) struct Ownership {
    pub(crate) namespace: Arc<str>,
    pub(crate) usage: Usage,
}

/// The namespace of each host name or wildcard.
#[derive(Debug, Default)]
pub(crate) struct HostOwners {
    pub(crate) claims: HostClaims,
    pub(crate) all: HashMap<String, Ownership>,
    /// The owners of the names below each wildcard. Two are enough to tell that one is foreign.
    below_wildcard: HashMap<String, Vec<Arc<str>>>,
}

impl HostOwners {
    pub(super) fn new(users: &mut HostUsers, claims: HostClaims) -> Self {
        disown_wildcards(users, &claims);
        let mut owners = Self::default();

        for (host, own_users) in &*users {
            // A wildcard serves the name too. Age decides only among objects that appeared at the same time.
            let wildcard = parent_wildcard(host).unwrap_or_default();
            let wide_users = users.get(&wildcard).into_iter().flatten();
            let first = own_users.iter().chain(wide_users).min_by_key(|origin| {
                let is_new =
                    [host, &wildcard].map(|name| claims.owner(name) != Some(&*origin.namespace));
                (is_new, origin.created, origin.key.clone())
            });
            let Some(Origin { namespace, .. }) = first.map(Arc::as_ref) else { continue };

            let is_named = own_users.iter().any(|origin| origin.namespace == *namespace);
            let usage = if is_named { Usage::Named } else { Usage::Wildcard };
            owners.all.insert(host.clone(), Ownership { namespace: namespace.clone(), usage });
            owners.add_below_wildcard(wildcard, namespace);
        }

        for (host, claim) in &claims.by_host {
            if owners.all.contains_key(host) || claim.term == ClaimTerm::Released {
                continue;
            }
            let wildcard = parent_wildcard(host).unwrap_or_default();
            let is_wide_user = |origin: &Arc<Origin>| origin.namespace == claim.owner;
            let is_shared_below = !claim.shared_with.is_empty()
                && users.get(&wildcard).into_iter().flatten().any(is_wide_user);
            let usage = if is_shared_below { Usage::Wildcard } else { Usage::Unused };
            owners.all.insert(host.clone(), Ownership { namespace: claim.owner.clone(), usage });

            // An unused name denies a wildcard certificate only to deployers.
            if owners.get(&wildcard).is_none_or(|owner| claims.confined.contains(owner)) {
                owners.add_below_wildcard(wildcard, &claim.owner);
            }
        }
        Self { claims, ..owners }
    }

    fn add_below_wildcard(&mut self, wildcard: String, namespace: &Arc<str>) {
        let below = self.below_wildcard.entry(wildcard).or_default();
        if below.len() < 2 && !below.contains(namespace) {
            below.push(namespace.clone());
        }
    }

    pub(crate) fn get(&self, host: &str) -> Option<&str> {
        self.all.get(host).map(|ownership| &*ownership.namespace)
    }

    pub(super) fn of_name_or_wildcard(&self, host: &str) -> Option<&str> {
        self.get(host).or_else(|| self.get(&parent_wildcard(host)?))
    }

    /// Returns whether the owner of `host` has stopped using it, and may come back.
    pub(super) fn awaits_owner(&self, host: &str) -> bool {
        self.all.get(host).is_some_and(|ownership| ownership.usage == Usage::Unused)
            && self.claims.by_host.get(host).is_some_and(|claim| claim.term == ClaimTerm::Expiring)
    }

    /// Returns whether `host` has an owner other than `namespace`.
    pub(super) fn is_foreign(&self, host: &str, namespace: &str) -> bool {
        self.of_name_or_wildcard(host).is_some_and(|owner| owner != namespace)
    }

    /// Returns whether `namespace` must get no request for `host`.
    pub(super) fn excludes(&self, host: &str, namespace: &str) -> bool {
        self.is_foreign(host, namespace)
            && self.claims.restricts(namespace)
            && !self.claims.is_shared_with(host, namespace)
    }

    /// Returns whether a certificate for `name` would be valid for a host of another namespace.
    pub(super) fn covers_foreign_host(&self, name: &str, namespace: &str) -> bool {
        let mut covered = self.below_wildcard.get(name).into_iter().flatten();
        self.is_foreign(name, namespace) || covered.any(|owner| **owner != *namespace)
    }
}

/// Keeps a deployer's new wildcard from owning the future names of a domain that others use.
fn disown_wildcards(users: &mut HostUsers, claims: &HostClaims) {
    let mut below = HashMap::<String, BTreeSet<Arc<str>>>::default();
    let used = users
        .iter()
        .flat_map(|(host, origins)| origins.iter().map(move |origin| (host, &origin.namespace)));
    let claimed = claims.by_host.iter().map(|(host, claim)| (host, &claim.owner));
    for (host, namespace) in used.chain(claimed) {
        if let Some(wildcard) =
            parent_wildcard(host).filter(|wildcard| users.contains_key(wildcard))
        {
            below.entry(wildcard).or_default().insert(namespace.clone());
        }
    }

    for (wildcard, namespaces) in below {
        let last_owner = claims.owner(&wildcard);
        users.entry(wildcard).or_default().retain(|origin| {
            !claims.confined.contains(&*origin.namespace)
                || last_owner == Some(&*origin.namespace)
                || namespaces.iter().all(|namespace| *namespace == origin.namespace)
        });
    }
}
