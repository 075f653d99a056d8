//! Decides which namespace holds each host name, path and port that several can ask for.
//!
//! The namespace that used one first keeps it for as long as it does. Creation times cannot tell,
//! because anyone can edit an old object. So the control plane records what each namespace holds,
//! and every host follows these [`Records`]. See ADR 35.

use std::collections::{BTreeMap, BTreeSet, HashMap};
use std::sync::Arc;

use client::Cache;
use collect_btree::CollectBTree as _;
use k8s_openapi::api::core::v1::Namespace;
use well_known::labels::CONFINED;

pub(crate) use super::claim::{Claim, Records};
use super::hostname::parent_wildcard;
use super::reservations::Reservations;
use super::{Origin, SocketId};

/// What shows that a namespace has had a claim. The best evidence sorts first.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
enum Tenure {
    Recorded,
    /// It won in the previous compilation, and the record may be on its way.
    Remembered,
    None,
}

/// The lowest wins a claim. Age decides only among claims that appeared at the same time.
#[derive(Debug, PartialEq, Eq, PartialOrd, Ord)]
struct Precedence {
    tenure: Tenure,
    is_on_foreign_host: bool,
    created: i64,
}

/// Awards the claims of one compilation.
#[derive(Debug, Default)]
pub(crate) struct Holders {
    recorded: Records,
    remembered: Records,
    current: HashMap<Claim, (Precedence, Arc<str>)>,
}

impl Holders {
    /// `remembered` is the result of [`Self::into_records`] in the previous compilation.
    pub(crate) fn new(recorded: Records, remembered: Records) -> Self {
        Self { recorded, remembered, current: HashMap::new() }
    }

    fn tenure(&self, claim: &Claim, namespace: &str) -> Tenure {
        let is_in =
            |records: &Records| records.get(namespace).is_some_and(|held| held.contains(claim));
        if is_in(&self.recorded) {
            Tenure::Recorded
        } else if is_in(&self.remembered) {
            Tenure::Remembered
        } else {
            Tenure::None
        }
    }

    /// Returns whether `namespace` had `claim` before this compilation.
    pub(crate) fn has_held(&self, claim: &Claim, namespace: &str) -> bool {
        self.tenure(claim, namespace) != Tenure::None
    }

    /// Returns whether `namespace` had a path of `hostname` on the hosts' ports before this compilation.
    pub(super) fn has_shared_host(&self, hostname: &str, namespace: &str) -> bool {
        let start = Claim::start_of_paths(SocketId::Http, hostname);
        let has_path = |records: &Records| {
            let next = records.get(namespace).and_then(|held| held.range(&start..).next());
            next.is_some_and(|claim| claim.starts_with(&start))
        };
        has_path(&self.recorded) || has_path(&self.remembered)
    }

    /// Returns whether only other namespaces had `claim` before this compilation.
    pub(crate) fn was_foreign(&self, claim: &Claim, namespace: &str) -> bool {
        let mut all = self.recorded.values().chain(self.remembered.values());
        !self.has_held(claim, namespace) && all.any(|held| held.contains(claim))
    }

    /// Asks for `claim` on behalf of `origin`.
    pub(crate) fn request(&mut self, claim: &Claim, origin: &Origin) {
        self.request_on_host(claim, origin, None);
    }

    /// Like [`Self::request`], for a claim on a host name that `host_owner` has.
    pub(super) fn request_on_host(
        &mut self,
        claim: &Claim,
        origin: &Origin,
        host_owner: Option<&str>,
    ) {
        let precedence = Precedence {
            tenure: self.tenure(claim, &origin.namespace),
            is_on_foreign_host: host_owner.is_some_and(|owner| *owner != *origin.namespace),
            created: origin.created,
        };
        if self.current.get(claim).is_none_or(|(best, _)| precedence < *best) {
            self.current.insert(claim.clone(), (precedence, origin.namespace.clone()));
        }
    }

    /// Returns whether the namespace of `origin` has won `claim`, once all have asked for it.
    pub(super) fn holds(&self, claim: &Claim, origin: &Origin) -> bool {
        self.current.get(claim).is_some_and(|(_, holder)| *holder == origin.namespace)
    }

    pub(crate) fn into_records(self) -> Records {
        let mut records = Records::new();
        for (claim, (_, namespace)) in self.current {
            records.entry(namespace).or_default().insert(claim);
        }
        records
    }
}

/// The namespaces that have had a deployer. For them, the host names of all others are reserved.
#[derive(Debug, Clone, Default)]
pub(crate) struct ConfinedNamespaces(Arc<BTreeSet<String>>);

impl ConfinedNamespaces {
    pub(crate) fn read(cache: &Cache) -> Self {
        // A preview of Ingresses has no Namespaces.
        if !cache.has_kind("Namespace") {
            return Self::default();
        }

        let mut namespaces = cache.list::<Namespace>();
        namespaces.retain(|namespace| {
            namespace.metadata.labels.as_ref().is_some_and(|labels| labels.contains_key(CONFINED))
        });
        let names = namespaces.iter().filter_map(|namespace| namespace.metadata.name.clone());
        Self(Arc::new(names.collect_set()))
    }

    pub(crate) fn is_empty(&self) -> bool {
        self.0.is_empty()
    }

    pub(super) fn contains(&self, origin: &Origin) -> bool {
        self.0.contains(&*origin.namespace)
    }

    /// Keeps a deployer's new wildcard from owning the future names of a domain that others use.
    pub(super) fn disown_wildcards(&self, users: &mut HostUsers, reservations: &Reservations) {
        let mut below = HashMap::<String, BTreeSet<Arc<str>>>::new();
        let used = users.iter().flat_map(|(host, origins)| {
            origins.iter().map(move |origin| (host, &origin.namespace))
        });
        for (host, namespace) in used.chain(reservations.iter()) {
            if let Some(wildcard) =
                parent_wildcard(host).filter(|wildcard| users.contains_key(wildcard))
            {
                below.entry(wildcard).or_default().insert(namespace.clone());
            }
        }

        for (wildcard, namespaces) in below {
            let last_owner = reservations.get(&wildcard);
            users.entry(wildcard).or_default().retain(|origin| {
                !self.contains(origin)
                    || last_owner == Some(&*origin.namespace)
                    || namespaces.iter().all(|namespace| *namespace == origin.namespace)
            });
        }
    }
}

/// The objects that use each host name or wildcard.
pub(crate) type HostUsers = BTreeMap<String, Vec<Arc<Origin>>>;

/// The namespace of each host name or wildcard.
#[derive(Debug, Default)]
pub(crate) struct HostOwners {
    all: HashMap<String, Arc<str>>,
    /// The names that have an owner only through their reservation.
    unused: BTreeSet<String>,
    /// The owners of the names below each wildcard. Two are enough to tell that one is foreign.
    below_wildcard: HashMap<String, Vec<Arc<str>>>,
}

impl HostOwners {
    pub(super) fn new(
        users: &HostUsers,
        holders: &mut Holders,
        reservations: &Reservations,
        confined: &ConfinedNamespaces,
    ) -> Self {
        let mut owners = Self::default();
        for (host, own_users) in users {
            // A wildcard serves the name too.
            let wildcard = parent_wildcard(host).unwrap_or_default();
            let candidates = own_users.iter().chain(users.get(&wildcard).into_iter().flatten());

            let claims = [Claim::host(host), Claim::host(&wildcard)];
            let first = candidates.min_by_key(|origin| {
                let [of_name, of_wildcard] =
                    claims.each_ref().map(|claim| holders.tenure(claim, &origin.namespace));
                let is_new_owner = reservations.get(host) != Some(&*origin.namespace);
                (
                    of_name,
                    of_name == Tenure::None && is_new_owner,
                    of_wildcard,
                    origin.created,
                    origin.key.clone(),
                )
            });
            let Some(first) = first else { continue };
            let namespace = &first.namespace;

            // Others must not be able to fill the record of a wildcard's owner with their names.
            if own_users.iter().any(|origin| origin.namespace == *namespace) {
                holders.request(&claims[0], first);
            }
            owners.all.insert(host.clone(), namespace.clone());
            owners.add_below_wildcard(wildcard, namespace);
        }

        for (host, namespace) in reservations.iter() {
            if owners.all.contains_key(host) {
                continue;
            }
            owners.all.insert(host.clone(), namespace.clone());
            owners.unused.insert(host.clone());

            // An unused name denies a wildcard certificate only to deployers.
            let wildcard = parent_wildcard(host).unwrap_or_default();
            if owners.get(&wildcard).is_none_or(|owner| confined.0.contains(owner)) {
                owners.add_below_wildcard(wildcard, namespace);
            }
        }

        owners
    }

    fn add_below_wildcard(&mut self, wildcard: String, namespace: &Arc<str>) {
        let below = self.below_wildcard.entry(wildcard).or_default();
        if below.len() < 2 && !below.contains(namespace) {
            below.push(namespace.clone());
        }
    }

    pub(crate) fn get(&self, host: &str) -> Option<&str> {
        self.all.get(host).map(Arc::as_ref)
    }

    /// Returns whether `host` is only reserved for its owner.
    pub(crate) fn is_unused(&self, host: &str) -> bool {
        self.unused.contains(host)
    }

    /// Returns whether `host` has an owner other than `namespace`.
    pub(crate) fn is_foreign(&self, host: &str, namespace: &str) -> bool {
        self.of_name_or_wildcard(host).is_some_and(|owner| owner != namespace)
    }

    pub(super) fn of_name_or_wildcard(&self, host: &str) -> Option<&str> {
        self.get(host).or_else(|| self.get(&parent_wildcard(host)?))
    }

    /// Returns whether a certificate for `name` would be valid for a host of another namespace.
    pub(crate) fn covers_foreign_host(&self, name: &str, namespace: &str) -> bool {
        let mut covered = self.below_wildcard.get(name).into_iter().flatten();
        self.is_foreign(name, namespace) || covered.any(|owner| **owner != *namespace)
    }
}
