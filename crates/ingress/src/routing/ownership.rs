//! Decides which namespace owns each host name. Only the owner gets a certificate for it, and its
//! certificate wins over others.
//!
//! The namespace that used a name first keeps it. Creation times alone cannot tell, because anyone
//! can add the name to an old object. So the previous owner stays, and the control plane records
//! the owners of contested names for the next process.

use std::collections::{BTreeMap, HashMap};
use std::sync::Arc;

use super::Origin;
use super::hostname::parent_wildcard;

/// Maximum number of recorded owners. They must fit into one Secret.
const CONTESTED_MAX: usize = 2000;

/// The objects that use each host name or wildcard.
pub(crate) type Claims = BTreeMap<String, Vec<Arc<Origin>>>;

/// The namespace of each host name or wildcard.
#[derive(Debug, Default)]
pub(crate) struct HostOwners {
    all: HashMap<String, Arc<str>>,
    /// The owners of the names below each wildcard. Two are enough to tell that one is foreign.
    below_wildcard: HashMap<String, Vec<Arc<str>>>,
    /// The owners of the names that several namespaces use.
    pub(crate) contested: BTreeMap<String, String>,
}

impl HostOwners {
    /// `recorded` is an earlier result's `contested`, possibly from another host.
    pub(crate) fn new(
        claims: &Claims,
        recorded: &BTreeMap<String, String>,
        previous: &Self,
    ) -> Self {
        let mut owners = Self::default();
        for (host, own_claims) in claims {
            // A wildcard serves the name too.
            let wildcard = parent_wildcard(host).unwrap_or_default();
            let candidates = own_claims.iter().chain(claims.get(&wildcard).into_iter().flatten());

            let incumbents = [
                recorded.get(host).map(String::as_str),
                previous.get(host),
                previous.get(&wildcard),
            ];
            let incumbent = incumbents.into_iter().flatten().find_map(|namespace| {
                candidates.clone().find(|origin| *origin.namespace == *namespace)
            });
            let oldest = || candidates.clone().min_by_key(|origin| (origin.created, &origin.key));
            let Some(Origin { namespace, .. }) = incumbent.or_else(oldest).map(Arc::as_ref) else {
                continue;
            };

            let is_contested = candidates.clone().any(|origin| origin.namespace != *namespace);
            if is_contested && owners.contested.len() < CONTESTED_MAX {
                owners.contested.insert(host.clone(), namespace.to_string());
            }
            owners.all.insert(host.clone(), namespace.clone());

            let below = owners.below_wildcard.entry(wildcard).or_default();
            if below.len() < 2 && !below.contains(namespace) {
                below.push(namespace.clone());
            }
        }

        owners
    }

    pub(crate) fn get(&self, host: &str) -> Option<&str> {
        self.all.get(host).map(Arc::as_ref)
    }

    /// Returns whether `host` has an owner other than `namespace`.
    pub(crate) fn is_foreign(&self, host: &str, namespace: &str) -> bool {
        let owner = self.get(host).or_else(|| self.get(&parent_wildcard(host)?));
        owner.is_some_and(|owner| owner != namespace)
    }

    /// Returns whether a certificate for `name` would be valid for a host of another namespace.
    pub(crate) fn covers_foreign_host(&self, name: &str, namespace: &str) -> bool {
        let mut covered = self.below_wildcard.get(name).into_iter().flatten();
        self.is_foreign(name, namespace) || covered.any(|owner| **owner != *namespace)
    }
}
