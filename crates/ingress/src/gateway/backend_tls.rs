//! BackendTLSPolicies: TLS from a Gateway to a Service (GEP-1897).

use std::cell::RefCell;
use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

use client::Key;
use collect_btree::CollectBTree as _;
use jiff::Timestamp;
use serde_json::json;

use super::references::{Reasons, References};
use super::resources::CONTROLLER;
use super::resources::{BackendTLSPolicy, GROUP};
use super::status::{self, Check, Conditions, Failure};
use crate::routing::Origin;
use crate::routing::tls::BackendTlsSettings;
use crate::writes::Write;

/// The limit of the API.
const ANCESTORS_MAX: usize = 16;

/// A Service, and the name of a port. Without one, it stands for the ports that have no policy.
type Target = (Key, Option<String>);

pub(super) struct BackendPolicies {
    /// Oldest first.
    policies: Vec<Arc<BackendTLSPolicy>>,
    /// The position of the oldest policy for each target.
    winners: BTreeMap<Target, usize>,
    /// The Gateways whose routes use each Service.
    ancestors: RefCell<BTreeMap<Key, BTreeSet<Key>>>,
}

fn targets(policy: &BackendTLSPolicy) -> impl Iterator<Item = Target> {
    let namespace = policy.metadata.namespace.as_deref().unwrap_or_default();
    let services = policy.spec.target_refs.iter().filter(|target| target.is_core("Service"));
    services.map(move |target| (Key::new(namespace, &target.name), target.section_name.clone()))
}

/// Returns a policy's settings, and the state of its references.
fn resolve(
    policy: &BackendTLSPolicy,
    references: &References<'_>,
) -> (Check<BackendTlsSettings>, Check) {
    let validation = &policy.spec.validation;
    let reasons = Reasons { wrong_kind: "InvalidKind", invalid: "InvalidCACertificateRef" };
    let (ca, resolved) =
        references.ca_bundles(&Origin::of(policy), &validation.ca_certificate_refs, reasons);

    if ca.is_empty() && validation.well_known_ca_certificates.as_deref() != Some("System") {
        return (
            Err(Failure::new("NoValidCACertificate", "None of the policy's CAs is valid.")),
            resolved,
        );
    }

    // The options of other controllers may restrict which servers are accepted.
    if let Some(option) = policy.spec.options.keys().next() {
        let message = format!("The TLS option {option} is not implemented.");
        return (Err(Failure::new("Invalid", message)), resolved);
    }

    let names = validation
        .subject_alt_names
        .iter()
        .filter_map(|name| name.hostname.clone().or(name.uri.clone()));
    let settings = BackendTlsSettings {
        ca: Some(ca),
        server_name: Some(validation.hostname.clone()),
        alternative_names: names.collect(),
        ..BackendTlsSettings::default()
    };
    (Ok(settings), resolved)
}

impl BackendPolicies {
    pub(super) fn new(policies: Vec<Arc<BackendTLSPolicy>>) -> Self {
        let mut winners = BTreeMap::new();
        for (position, policy) in policies.iter().enumerate() {
            for target in targets(policy) {
                winners.entry(target).or_insert(position);
            }
        }
        Self { policies, winners, ancestors: RefCell::default() }
    }

    /// Returns the settings with which `gateway` connects to a Service's port, if it has a policy.
    pub(super) fn settings(
        &self,
        gateway: &Key,
        service: &Key,
        port_name: Option<&String>,
        references: &References<'_>,
    ) -> Option<Check<BackendTlsSettings>> {
        if self.policies.is_empty() {
            return None;
        }
        self.ancestors.borrow_mut().entry(service.clone()).or_default().insert(gateway.clone());

        let position = [port_name.cloned(), None]
            .into_iter()
            .find_map(|port| self.winners.get(&(service.clone(), port)))?;
        Some(resolve(&self.policies[*position], references).0)
    }

    /// Returns the status updates. Call this after all routes are compiled.
    pub(super) fn writes(&self, references: &References<'_>, now: Timestamp) -> Vec<Write> {
        let ancestors = self.ancestors.borrow();
        let updates = self.policies.iter().enumerate().filter_map(|(position, policy)| {
            let gateways = targets(policy).filter_map(|(service, _)| ancestors.get(&service)).flatten();
            let gateways: BTreeSet<&Key> = gateways.collect_set();
            let old = &policy.status["ancestors"];

            let entries = gateways.into_iter().take(ANCESTORS_MAX).map(|gateway| {
                let (mut accepted, resolved) = resolve(policy, references);
                if targets(policy).any(|target| self.winners.get(&target) != Some(&position)) {
                    accepted = Err(Failure::new("Conflicted", "An older policy has the same target."));
                }

                let reference = json!({"group": GROUP, "kind": "Gateway", "namespace": gateway.namespace, "name": gateway.name});
                let conditions = Conditions::new(&policy.metadata, status::own_entry(old, "ancestorRef", &reference), now)
                    .check("Accepted", &accepted)
                    .check("ResolvedRefs", &resolved)
                    .finish();
                json!({"ancestorRef": reference, "controllerName": CONTROLLER, "conditions": conditions})
            });

            let ancestors = status::replace_own_entries(old, entries.collect())?;
            Some(Write::status(&**policy, json!({"ancestors": ancestors})))
        });
        updates.collect()
    }
}
