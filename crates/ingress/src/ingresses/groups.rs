//! Compiles only the Ingresses that a change affects.
//!
//! Ingresses affect each other only within a namespace, and through a host name. Those that do are compiled as one
//! group. A group's result lasts until one of them changes, or an object that they refer to.

use std::cell::LazyCell;
use std::sync::Arc;

use component_helpers::ingress_annotations::{AccessScope, UnsupportedAnnotations};
use foldhash::{HashMap, HashSet};
use k8s_openapi::api::networking::v1::Ingress;

use super::annotations::Annotations;
use super::offers::Offers;
use crate::inputs::Inputs;
use crate::inputs::lookups::Lookups;
use crate::routing::builder::TableBuilder;
use crate::routing::host_claims::HostClaims;

/// The groups of the last compilation, by the address of their oldest Ingress.
#[derive(Default)]
pub(crate) struct CompiledGroups(HashMap<usize, CompiledGroup>);

struct CompiledGroup {
    ingresses: Vec<Arc<Ingress>>,
    lookups: Lookups,
    offers: Offers,
}

impl CompiledGroups {
    /// Adds this controller's Ingresses to `table`. They must be sorted oldest first.
    pub(crate) fn compile(
        &mut self,
        ingresses: &[Arc<Ingress>],
        inputs: &Inputs<'_>,
        table: &mut TableBuilder,
    ) {
        let rule_hosts = LazyCell::new(|| unreserved_hosts(ingresses, &table.claims));

        // A host of any namespace beats an alias, unless the alias had the name first.
        let is_taken = |alias: &str, namespace: &str| {
            inputs.forbid_reuse();
            rule_hosts.contains(alias) && table.claims.owner(alias) != Some(namespace)
        };

        let mut current = Vec::new();
        for ingresses in independent_groups(ingresses) {
            let key = Arc::as_ptr(&ingresses[0]).addr();
            let unchanged = self.0.remove(&key).filter(|known| {
                known.ingresses.iter().map(Arc::as_ptr).eq(ingresses.iter().map(Arc::as_ptr))
            });

            let namespace = namespace_of(&ingresses[0]);
            let group = match unchanged {
                Some(known) if inputs.repeat(namespace, &known.lookups) => known,
                _ => {
                    let compile = || super::compile(&ingresses, inputs, &is_taken);
                    let (offers, lookups) = inputs.record(namespace, compile);
                    CompiledGroup { ingresses, lookups, offers }
                }
            };
            current.push((key, group));
        }
        drop(rule_hosts);

        for (_, group) in &current {
            table.open_shared_ports();
            group.offers.submit(table);
        }
        self.0 = HashMap::from_iter(current);
    }
}

fn namespace_of(ingress: &Ingress) -> &str {
    ingress.metadata.namespace.as_deref().unwrap_or_default()
}

fn annotations_of(ingress: &Ingress) -> Option<Annotations> {
    Some(Annotations::parse(ingress.metadata.annotations.as_ref()?, namespace_of(ingress)))
}

fn rule_hosts_of(ingress: &Ingress) -> impl Iterator<Item = &str> {
    let rules = ingress.spec.iter().flat_map(|spec| spec.rules.iter().flatten());
    rules.map(|rule| rule.host.as_deref().unwrap_or_default())
}

/// Returns the hosts of all rules, except those of canaries and those that are reserved for another namespace.
fn unreserved_hosts<'a>(ingresses: &'a [Arc<Ingress>], claims: &HostClaims) -> HashSet<&'a str> {
    let mut hosts = HashSet::default();
    for ingress in ingresses {
        if annotations_of(ingress).is_none_or(|annotations| annotations.canary.is_none()) {
            let is_free = |host: &&str| !claims.is_reserved_against(host, namespace_of(ingress));
            hosts.extend(rule_hosts_of(ingress).filter(is_free));
        }
    }
    hosts
}

/// Iterates over the host names that an Ingress's spec has. A default backend or certificate has the empty one.
fn names_of(ingress: &Ingress) -> impl Iterator<Item = &str> {
    let tls = || ingress.spec.iter().flat_map(|spec| spec.tls.iter().flatten());
    let has_default = ingress.spec.as_ref().is_some_and(|spec| spec.default_backend.is_some())
        || tls().any(|entry| entry.hosts.as_ref().is_none_or(Vec::is_empty));

    let tls_hosts = tls().flat_map(|entry| entry.hosts.iter().flatten()).map(String::as_str);
    rule_hosts_of(ingress).chain(tls_hosts).chain(has_default.then_some(""))
}

/// Returns whether an Ingress concerns further host names than its spec has.
fn reaches_other_hosts(ingress: &Ingress) -> bool {
    annotations_of(ingress).is_some_and(|own| {
        let unsupported = UnsupportedAnnotations::find(ingress.metadata.annotations.as_ref());
        !own.aliases.is_empty()
            || own.redirects_www
            || own.is_passthrough
            || unsupported.scope == AccessScope::MatchingHosts
    })
}

/// Gives each Ingress that has its host names to itself a group, and the others of a namespace one together.
fn independent_groups(ingresses: &[Arc<Ingress>]) -> Vec<Vec<Arc<Ingress>>> {
    let mut first_users = HashMap::default();
    let mut shares_a_name = vec![false; ingresses.len()];
    let mut entangled_namespaces = HashSet::default();

    for (index, ingress) in ingresses.iter().enumerate() {
        for name in names_of(ingress) {
            let first = *first_users.entry((namespace_of(ingress), name)).or_insert(index);
            if first != index {
                shares_a_name[first] = true;
                shares_a_name[index] = true;
            }
        }
        if reaches_other_hosts(ingress) {
            entangled_namespaces.insert(namespace_of(ingress));
        }
    }

    let mut groups = Vec::<Vec<Arc<Ingress>>>::new();
    let mut shared_groups = HashMap::default();
    for (ingress, shares_a_name) in ingresses.iter().zip(shares_a_name) {
        let namespace = namespace_of(ingress);
        let mut index = groups.len();
        if shares_a_name || entangled_namespaces.contains(namespace) {
            index = *shared_groups.entry(namespace).or_insert(index);
        }

        groups.resize_with(groups.len().max(index + 1), Vec::new);
        groups[index].push(ingress.clone());
    }
    groups
}
