//! Reads the `HostnameClaim`s, and writes those that a compilation calls for. See ADR 35.

mod migration;

use std::collections::{BTreeMap, BTreeSet, HashMap};
use std::sync::Arc;

use apimachinery::history::{UNDELETED_FROM_ANNOTATION, former_uids};
use client::{Cache, InformerSpec, Key};
use collect_btree::CollectBTree as _;
use jiff::{SignedDuration, Timestamp};
use k8s_openapi::api::core::v1::Namespace;
use kinds::hostname_claim::MAX_SHARES;
use kinds::{HostnameClaim, Time};
use serde_json::json;

use crate::routing::host_claims::{ClaimTerm, HostClaim, HostClaims};
use crate::routing::host_owners::{HostOwners, Ownership, Usage};
use crate::writes::{Change, Write};
pub(super) use migration::EarlierState;

/// How long an unused name stays reserved.
pub(super) const RESERVATION: SignedDuration = SignedDuration::from_hours(30 * 24);

/// The claims of one namespace. Further names are only remembered until the next restart.
const NAMESPACE_CLAIMS_MAX: usize = 10_000;

/// How many of those may be unused. The most recently used stay.
const NAMESPACE_UNUSED_MAX: usize = 1_000;

/// Returns the informer of what routes and claims need to know of the Namespaces.
pub(super) fn namespace_informer() -> InformerSpec<Namespace> {
    InformerSpec::<Namespace>::all()
        .project(&["metadata.annotations", "metadata.labels", "metadata.uid"])
        .trim(|namespace| {
            namespace
                .metadata
                .annotations
                .iter_mut()
                .for_each(|all| all.retain(|key, _| key == UNDELETED_FROM_ANNOTATION));
        })
}

/// The stored claims and the Namespaces. A preview of Ingresses, or the saved state of 0.3.0, lacks a kind.
pub(super) struct StoredClaims {
    claims: BTreeMap<String, Arc<HostnameClaim>>,
    namespaces: HashMap<String, Arc<Namespace>>,
    now: Timestamp,
    /// Whether `now` may end a reservation.
    trusts_clock: bool,
}

fn list<T: client::client::Object>(cache: &Cache) -> impl Iterator<Item = Arc<T>> {
    cache.has_kind(T::KIND).then(|| cache.list::<T>()).into_iter().flatten()
}

impl StoredClaims {
    pub(super) fn read(core: &Cache, now: Timestamp, trusts_clock: bool) -> Self {
        let named = |namespace: Arc<Namespace>| Some((namespace.metadata.name.clone()?, namespace));
        Self {
            claims: list::<HostnameClaim>(core)
                .map(|claim| (claim.hostname(), claim))
                .collect_map(),
            namespaces: list::<Namespace>(core).filter_map(named).collect(),
            now,
            trusts_clock,
        }
    }

    /// Returns what the claims mean. Those of `unstored` count for the names that have no object.
    pub(super) fn effect(
        &self,
        mut unstored: BTreeMap<String, HostClaim>,
        restricts_all: bool,
    ) -> HostClaims {
        for (host, claim) in &self.claims {
            match self.effect_of(claim) {
                Some(effect) => unstored.insert(host.clone(), effect),
                None => unstored.remove(host),
            };
        }

        HostClaims { by_host: unstored, confined: self.confined(), restricts_all }
    }

    pub(super) fn confined(&self) -> BTreeSet<String> {
        let confined = self
            .namespaces
            .iter()
            .filter(|(_, namespace)| tenancy::is_confined(&namespace.metadata));
        confined.map(|(name, _)| name.clone()).collect_set()
    }

    /// Returns `None` if the claim has expired.
    fn effect_of(&self, HostnameClaim { spec, status, .. }: &HostnameClaim) -> Option<HostClaim> {
        let owner = Arc::from(&*spec.namespace);
        let shared_with = spec.shared_with.iter().cloned().collect_set();
        let Some(uid) = &spec.namespace_uid else {
            return Some(HostClaim { owner, shared_with, term: ClaimTerm::Permanent });
        };
        let is_over = |since: Time| self.now.duration_since(since.0) > RESERVATION;
        if self.trusts_clock && status.unused_since.is_some_and(is_over) {
            return None;
        }

        let successor =
            self.namespaces.get(&spec.namespace).filter(|namespace| !is_or_was(namespace, uid));
        Some(match successor {
            None => HostClaim { owner, shared_with, term: ClaimTerm::Expiring },
            // To delete a namespace and apply its manifests again is routine. A deployer may be someone else.
            Some(namespace) if !tenancy::is_confined(&namespace.metadata) => {
                HostClaim { owner, ..HostClaim::default() }
            }
            Some(_) => HostClaim {
                owner: format!("{owner}/{uid}").into(),
                shared_with,
                term: ClaimTerm::Expiring,
            },
        })
    }

    /// Returns the writes after which the claims say what `owners` does. `sharers` are the further
    /// namespaces that use each name.
    pub(super) fn writes(
        &self,
        owners: &HostOwners,
        sharers: &BTreeMap<String, BTreeSet<String>>,
    ) -> Vec<Write> {
        let mut writes = Vec::new();
        let mut counts = HashMap::<&str, usize>::new();
        let mut unused = HashMap::<&str, Vec<&HostnameClaim>>::new();

        for (host, claim) in &self.claims {
            let Some(ownership) = owners.all.get(host) else {
                writes.push(Write::delete(&**claim));
                continue;
            };
            *counts.entry(&claim.spec.namespace).or_default() += 1;
            if claim.status.unused_since.is_some() && claim.spec.namespace_uid.is_some() {
                unused.entry(&claim.spec.namespace).or_default().push(claim);
            }
            writes.extend(self.update(claim, ownership, shares(host, ownership, owners, sharers)));
        }

        for claims in unused.values_mut() {
            claims.sort_by_key(|claim| std::cmp::Reverse(claim.status.unused_since));
            writes.extend(
                claims.iter().skip(NAMESPACE_UNUSED_MAX).map(|claim| Write::delete(*claim)),
            );
        }

        for (host, ownership) in
            owners.all.iter().filter(|(host, _)| !self.claims.contains_key(*host))
        {
            let shares = shares(host, ownership, owners, sharers);
            let count = counts.entry(&ownership.namespace).or_default();
            if let Some(name) = HostnameClaim::name_for(host)
                && apimachinery::names::validate_dns_subdomain(&name).is_empty()
                && (ownership.usage != Usage::Wildcard || !shares.is_empty())
                && *count < NAMESPACE_CLAIMS_MAX
            {
                *count += 1;
                let body = self.body(&name, ownership, &shares);
                writes.push(Write::new::<HostnameClaim>(Key::new("", name), Change::Create(body)));
            }
        }
        writes
    }

    fn update(
        &self,
        claim: &HostnameClaim,
        ownership: &Ownership,
        shares: BTreeSet<String>,
    ) -> Option<Write> {
        let HostnameClaim { metadata, spec, status } = claim;
        let is_unused = ownership.usage == Usage::Unused;

        let has_new_uid =
            self.uid_of(ownership).is_some_and(|uid| spec.namespace_uid.as_deref() != Some(uid));
        let is_outdated = *ownership.namespace != *spec.namespace
            || has_new_uid
            || !shares.iter().all(|name| spec.shared_with.contains(name));
        if is_outdated && !is_unused && spec.namespace_uid.is_some() {
            let key = Key::from_meta(metadata);
            let mut body = self.body(&key.name, ownership, &shares);
            body["metadata"]["resourceVersion"] = json!(metadata.resource_version);
            return Some(Write::new::<HostnameClaim>(key, Change::Apply { body, force: true }));
        }

        let since = is_unused.then(|| Time::from(self.now));
        (is_unused != status.unused_since.is_some())
            .then(|| Write::status(claim, json!({"unusedSince": since})))
    }

    fn uid_of(&self, ownership: &Ownership) -> Option<&str> {
        self.namespaces.get(&*ownership.namespace)?.metadata.uid.as_deref()
    }

    fn body(
        &self,
        name: &str,
        ownership: &Ownership,
        shares: &BTreeSet<String>,
    ) -> serde_json::Value {
        let uid = self.uid_of(ownership).unwrap_or_default();
        json!({
            "apiVersion": "ironclad.io/v1", "kind": "HostnameClaim", "metadata": {"name": name},
            "spec": {"namespace": ownership.namespace, "namespaceUID": uid, "sharedWith": shares},
        })
    }
}

/// An empty `uid` is that of a namespace that the cache did not have.
fn is_or_was(namespace: &Namespace, uid: &str) -> bool {
    let former = client::local_volumes::annotation(&namespace.metadata, UNDELETED_FROM_ANNOTATION);
    uid.is_empty()
        || namespace.metadata.uid.as_deref() == Some(uid)
        || former_uids(former.unwrap_or_default()).any(|former| former == uid)
}

fn shares(
    host: &str,
    ownership: &Ownership,
    owners: &HostOwners,
    sharers: &BTreeMap<String, BTreeSet<String>>,
) -> BTreeSet<String> {
    let claim = owners.claims.by_host.get(host).filter(|claim| claim.owner == ownership.namespace);
    let all = claim.map(|claim| &claim.shared_with).into_iter().chain(sharers.get(host)).flatten();
    all.take(MAX_SHARES).cloned().collect_set()
}

/// Returns the names in use, which must stay with their owners while their claims are on the way.
pub(super) fn remembered(owners: &HostOwners) -> BTreeMap<String, HostClaim> {
    let named = owners.all.iter().filter(|(_, ownership)| ownership.usage == Usage::Named);
    let claim = |ownership: &Ownership| HostClaim {
        owner: ownership.namespace.clone(),
        ..HostClaim::default()
    };
    named.map(|(host, ownership)| (host.clone(), claim(ownership))).collect_map()
}
