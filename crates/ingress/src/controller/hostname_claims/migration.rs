//! Turns what 0.2.0 and 0.3.0 have recorded about host names into claims.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

use k8s_openapi::api::networking::v1::Ingress;
use serde::Deserialize;

use crate::routing::host_claims::HostClaim;
use crate::routing::hostname::parent_wildcard;
use crate::routing::ownership::Records;

/// What those releases kept in the Secret of the shared state.
#[derive(Default, Deserialize)]
#[serde(default)]
pub(in crate::controller) struct EarlierState {
    pub(in crate::controller) settings: EarlierSettings,
    host_owners: BTreeMap<String, String>,
}

#[derive(Default, Deserialize)]
#[serde(default)]
pub(in crate::controller) struct EarlierSettings {
    pub(in crate::controller) reserve_hosts: bool,
}

impl EarlierState {
    /// Returns the earlier owners. Each shares its name with the namespaces that were served on it, except that
    /// the wildcard certificates of `confined` ones were not.
    pub(in crate::controller) fn claims(
        &self,
        records: &Records,
        ingresses: &[Arc<Ingress>],
        confined: &BTreeSet<String>,
    ) -> BTreeMap<String, HostClaim> {
        let owned_by =
            |namespace: &str| HostClaim { owner: namespace.into(), ..HostClaim::default() };
        let mut claims = BTreeMap::new();
        let mut uses = Vec::new();
        let mut certificates = BTreeMap::<&str, Vec<&str>>::new();

        // 0.2.0 recorded the names that several namespaces used, but not those namespaces.
        claims.extend(
            self.host_owners.iter().map(|(host, namespace)| (host.clone(), owned_by(namespace))),
        );
        for ingress in ingresses {
            let rules = ingress.spec.iter().flat_map(|spec| spec.rules.iter().flatten());
            let hosts = rules
                .filter_map(|rule| rule.host.as_deref())
                .filter(|host| self.host_owners.contains_key(*host));
            uses.extend(
                hosts.map(|host| (host, ingress.metadata.namespace.as_deref().unwrap_or_default())),
            );
        }

        for (namespace, held) in records {
            for claim in held {
                match claim.words()[..] {
                    ["host" | "former-host", host, ..] => {
                        drop(claims.insert(host.to_owned(), owned_by(namespace)))
                    }
                    ["path", "web", host, ..] => uses.push((host, namespace)),
                    ["name", "web", host] => {
                        uses.push((host, namespace));
                        certificates.entry(host).or_default().push(namespace);
                    }
                    _ => {}
                }
            }
        }
        if claims.is_empty() || self.settings.reserve_hosts {
            return claims;
        }

        for (host, namespace) in uses {
            let covering = claims.get(host).or_else(|| claims.get(&parent_wildcard(host)?));
            if let Some(owner) =
                covering.map(|claim| claim.owner.clone()).filter(|owner| **owner != *namespace)
            {
                claims
                    .entry(host.to_owned())
                    .or_insert_with(|| owned_by(&owner))
                    .shared_with
                    .insert(namespace.to_owned());
            }
        }
        for (host, claim) in &mut claims {
            let suppliers = parent_wildcard(host).and_then(|wildcard| certificates.get(&*wildcard));
            let foreign = suppliers
                .into_iter()
                .flatten()
                .filter(|name| ***name != *claim.owner && !confined.contains(**name));
            claim.shared_with.extend(foreign.map(|name| (*name).to_owned()));
        }
        claims
    }
}
