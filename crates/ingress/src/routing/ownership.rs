//! Decides which namespace holds each path and port that several can ask for.
//!
//! The namespace that used one first keeps it for as long as it does. Creation times cannot tell,
//! because anyone can edit an old object. So the control plane records what each namespace holds,
//! and every host follows these [`Records`]. See ADR 35.

use std::sync::Arc;

use foldhash::HashMap;

pub(crate) use super::claim::{Claim, Records};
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
        Self { recorded, remembered, current: HashMap::default() }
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
