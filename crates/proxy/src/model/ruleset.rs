//! Translates the Service model into an abstract nftables ruleset and computes the difference
//! between two rulesets.
//!
//! A diff can cover only the changed frontends or all of them. Most frontends need no rule, only
//! elements in the sets and maps that static rules consult. The kernel revalidates all rules when a
//! rule changes, but not when an element does.

use std::collections::{BTreeMap, BTreeSet};
use std::net::Ipv4Addr;

use crate::model::{Address, Backend, Cidr, Frontend, Masquerade, ServiceEndpoint, ServiceModel};

/// Frontends with up to this many endpoints use static rules, one per endpoint count.
pub const STATIC_RULE_ENDPOINTS_MAX: u32 = 32;

/// A rule in a frontend's own chain. Rules run in order until one applies DNAT or drops.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum Rule<A = Ipv4Addr> {
    /// Drops clients outside these CIDRs.
    SourceRanges(Vec<Cidr<A>>),
    /// Sends a client with an affinity entry to its previous endpoint.
    AffinityHit {
        /// The name of the endpoint's affinity set.
        set: String,
        /// The affinity timeout in seconds.
        timeout_s: u32,
        /// The endpoint.
        target: ServiceEndpoint<A>,
    },
    /// Sends a random share of new clients to an endpoint and records their affinity.
    AffinityAssign {
        /// The name of the endpoint's affinity set.
        set: String,
        /// The affinity timeout in seconds.
        timeout_s: u32,
        /// The rule matches with probability `1 / one_in`.
        one_in: u32,
        /// The endpoint.
        target: ServiceEndpoint<A>,
    },
    /// Sends a random share of the connections to an address, and keeps their port.
    KeepPort {
        /// The rule matches with probability `1 / one_in`.
        one_in: u32,
        /// The endpoint's address.
        address: A,
    },
    /// Picks a random one of this many endpoints from the frontend's endpoint map.
    PickEndpoint(Frontend<A>, u32),
}

/// A frontend's entry in the verdict map.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum Verdict {
    /// Jumps to the named chain.
    Chain(String),
    /// Rejects the connection, because there are no endpoints.
    Reject,
}

/// A set of frontends that the static rules treat alike.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub enum FrontendSet {
    /// All traffic is masqueraded.
    MasqueradeAll,
    /// Traffic from outside the pod CIDR is masqueraded.
    MasqueradeExternal,
    /// A static rule picks a random endpoint, unless the frontend's chain already did.
    RandomEndpoint,
    /// Only pods and this host may connect.
    InternalOnly,
    /// Applies only if the address belongs to this host, because a pod can name any `hostIP`.
    HostPort,
    /// Only the Ingress controller may reply.
    Gateway,
}

/// All rules that depend on Services.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Ruleset<A = Ipv4Addr> {
    /// Session affinity sets by name, with their timeout in seconds.
    pub sets: BTreeMap<String, u32>,
    /// Rules by chain name.
    pub chains: BTreeMap<String, Vec<Rule<A>>>,
    /// The verdict of each frontend.
    pub verdicts: BTreeMap<Frontend<A>, Verdict>,
    /// The members of each frontend set.
    pub set_members: BTreeSet<(FrontendSet, Frontend<A>)>,
    /// The endpoint maps. A frontend's slots are numbered from 0.
    pub endpoints: BTreeMap<EndpointSlot<A>, ServiceEndpoint<A>>,
}

/// The key of an endpoint in an endpoint map.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub struct EndpointSlot<A = Ipv4Addr> {
    /// The frontend whose traffic is balanced.
    pub frontend: Frontend<A>,
    /// The number of endpoints, if a static rule makes the choice.
    pub endpoint_count: Option<u32>,
    /// The slot number.
    pub index: u32,
}

impl<A> Default for Ruleset<A> {
    fn default() -> Self {
        let sets = BTreeMap::new();
        let chains = BTreeMap::new();
        let verdicts = BTreeMap::new();
        let endpoints = BTreeMap::new();
        Self { sets, chains, verdicts, endpoints, set_members: BTreeSet::new() }
    }
}

/// A change to the nftables table. A list of them is applied atomically and in order.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum RulesetOp<A = Ipv4Addr> {
    /// Creates an affinity set with a timeout in seconds.
    AddSet(String, u32),
    /// Creates an empty chain.
    AddChain(String),
    /// Deletes all rules of a chain.
    FlushChain(String),
    /// Adds rules to an empty chain.
    FillChain(String, Vec<Rule<A>>),
    /// Adds a frontend to a verdict map.
    AddVerdict(Frontend<A>, Verdict),
    /// Removes a frontend from a verdict map.
    RemoveVerdict(Frontend<A>, Verdict),
    /// Adds frontends to sets.
    AddToSets(Vec<(FrontendSet, Frontend<A>)>),
    /// Removes frontends from sets.
    RemoveFromSets(Vec<(FrontendSet, Frontend<A>)>),
    /// Adds endpoint map entries.
    AddEndpoints(Vec<(EndpointSlot<A>, ServiceEndpoint<A>)>),
    /// Removes endpoint map entries.
    RemoveEndpoints(Vec<(EndpointSlot<A>, ServiceEndpoint<A>)>),
    /// Deletes an empty, unreferenced chain.
    RemoveChain(String),
    /// Deletes an unreferenced set.
    RemoveSet(String),
}

/// The mechanism that picks the endpoint of a Service connection.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Balancer {
    /// The nftables rules pick it.
    Nftables,
    /// IPVS or the userspace proxy picks it. The rules only filter, masquerade and reject, except
    /// for host ports.
    External,
}

/// Builds the ruleset for `model`.
#[must_use]
pub fn build_ruleset<A: Address>(model: &ServiceModel<A>, balancer: Balancer) -> Ruleset<A> {
    let mut rules = Ruleset::default();
    for (frontend, backend) in &model.frontends {
        if backend.endpoints.is_empty() {
            rules.verdicts.insert(*frontend, Verdict::Reject);
            continue;
        }

        rules.set_members.extend(match backend.masquerade {
            Masquerade::Never => None,
            Masquerade::External => Some((FrontendSet::MasqueradeExternal, *frontend)),
            Masquerade::Always => Some((FrontendSet::MasqueradeAll, *frontend)),
        });

        rules
            .set_members
            .extend(backend.internal_only.then_some((FrontendSet::InternalOnly, *frontend)));
        rules
            .set_members
            .extend(backend.is_pod_host_port().then_some((FrontendSet::HostPort, *frontend)));
        rules.set_members.extend(backend.is_gateway.then_some((FrontendSet::Gateway, *frontend)));

        let mut chain_rules = Vec::new();
        if !backend.source_ranges.is_empty() {
            chain_rules.push(Rule::SourceRanges(backend.source_ranges.clone()));
        }

        if frontend.is_any_port() {
            // Divide by the number of remaining endpoints, so that each gets an equal share.
            let shares = backend.endpoints.iter().zip(1..);
            chain_rules.extend(
                shares
                    .map(|(endpoint, one_in)| Rule::KeepPort { one_in, address: endpoint.address }),
            );
            chain_rules.reverse();
        } else if balancer == Balancer::Nftables || backend.host_port {
            chain_rules.extend(affinity_rules(frontend, backend, &mut rules));
            // Random selection also catches the clients that do not fit into a full affinity set.
            chain_rules.extend(add_endpoint_slots(*frontend, backend, &mut rules));
        }

        if !chain_rules.is_empty() {
            rules.chains.insert(chain_name(frontend), chain_rules);
            rules.verdicts.insert(*frontend, Verdict::Chain(chain_name(frontend)));
        }
    }

    rules
}

fn chain_name<A: Address>(frontend: &Frontend<A>) -> String {
    match frontend {
        Frontend::Address(address, protocol, port) => {
            format!("svc-{address}-{}-{port}", protocol.number())
        }
        Frontend::NodePort(protocol, port) => format!("port-{}-{port}", protocol.number()),
    }
}

/// Adds a frontend's endpoint map entries. Returns a rule if there are too many endpoints for the
/// static rules.
fn add_endpoint_slots<A: Address>(
    frontend: Frontend<A>,
    backend: &Backend<A>,
    rules: &mut Ruleset<A>,
) -> Option<Rule<A>> {
    let count = u32::try_from(backend.endpoints.len()).unwrap_or(u32::MAX);
    let endpoint_count = (count <= STATIC_RULE_ENDPOINTS_MAX).then_some(count);
    let slots = (0..).map(|index| EndpointSlot { frontend, endpoint_count, index });
    rules.endpoints.extend(slots.zip(backend.endpoints.iter().cloned()));
    rules.set_members.extend(endpoint_count.map(|_| (FrontendSet::RandomEndpoint, frontend)));

    endpoint_count.is_none().then_some(Rule::PickEndpoint(frontend, count))
}

/// Builds the session affinity rules and sets, if affinity is enabled.
fn affinity_rules<A: Address>(
    frontend: &Frontend<A>,
    backend: &Backend<A>,
    rules: &mut Ruleset<A>,
) -> Vec<Rule<A>> {
    let Some(timeout_s) = backend.affinity_s else { return Vec::new() };
    let chain = chain_name(frontend);
    let mut chain_rules = Vec::new();

    // The timeout is part of the name, because a set cannot change its own.
    let set_name = |target: &ServiceEndpoint<A>| {
        format!("{chain}-{}-{}-{timeout_s}s", target.address, target.port)
    };

    for target in &backend.endpoints {
        rules.sets.insert(set_name(target), timeout_s);
        chain_rules.push(Rule::AffinityHit {
            set: set_name(target),
            timeout_s,
            target: target.clone(),
        });
    }

    // Divide by the number of remaining endpoints, so that each gets an equal share.
    let remaining = (1..=u32::try_from(backend.endpoints.len()).unwrap_or(u32::MAX)).rev();
    for (one_in, target) in remaining.zip(&backend.endpoints) {
        chain_rules.push(Rule::AffinityAssign {
            set: set_name(target),
            timeout_s,
            one_in,
            target: target.clone(),
        });
    }

    chain_rules
}

/// Returns the operations that turn `old` into `new`. Objects are created before their first
/// reference and deleted after their last.
#[must_use]
pub fn diff<A: Address>(old: &Ruleset<A>, new: &Ruleset<A>) -> Vec<RulesetOp<A>> {
    let mut ops = Vec::new();
    let added_sets = new.sets.iter().filter(|(name, _)| !old.sets.contains_key(*name));
    ops.extend(added_sets.map(|(name, timeout_s)| RulesetOp::AddSet(name.clone(), *timeout_s)));

    // A changed chain is flushed and refilled.
    for (name, chain_rules) in &new.chains {
        match old.chains.get(name) {
            Some(before) if before == chain_rules => continue,
            Some(_) => ops.push(RulesetOp::FlushChain(name.clone())),
            None => ops.push(RulesetOp::AddChain(name.clone())),
        }

        ops.push(RulesetOp::FillChain(name.clone(), chain_rules.clone()));
    }

    for (frontend, verdict) in &old.verdicts {
        if new.verdicts.get(frontend) != Some(verdict) {
            ops.push(RulesetOp::RemoveVerdict(*frontend, verdict.clone()));
        }
    }

    for (frontend, verdict) in &new.verdicts {
        if old.verdicts.get(frontend) != Some(verdict) {
            ops.push(RulesetOp::AddVerdict(*frontend, verdict.clone()));
        }
    }

    // Update the set members and endpoint maps.
    let [removed_members, added_members] = [(old, new), (new, old)].map(|(one, other)| {
        one.set_members.difference(&other.set_members).copied().collect::<Vec<_>>()
    });
    ops.extend((!removed_members.is_empty()).then_some(RulesetOp::RemoveFromSets(removed_members)));
    ops.extend((!added_members.is_empty()).then_some(RulesetOp::AddToSets(added_members)));

    let only_in = |one: &Ruleset<A>,
                   other: &Ruleset<A>|
     -> Vec<(EndpointSlot<A>, ServiceEndpoint<A>)> {
        let differs = |(slot, target): &(&_, &_)| other.endpoints.get(slot) != Some(*target);
        one.endpoints.iter().filter(differs).map(|(slot, target)| (*slot, target.clone())).collect()
    };

    let removed = only_in(old, new);
    let added = only_in(new, old);
    ops.extend((!removed.is_empty()).then_some(RulesetOp::RemoveEndpoints(removed)));
    ops.extend((!added.is_empty()).then_some(RulesetOp::AddEndpoints(added)));

    // Chains and sets are deleted last, once nothing refers to them.
    for name in old.chains.keys().filter(|name| !new.chains.contains_key(*name)) {
        ops.extend([RulesetOp::FlushChain(name.clone()), RulesetOp::RemoveChain(name.clone())]);
    }

    let removed = old.sets.keys().filter(|name| !new.sets.contains_key(*name));
    ops.extend(removed.map(|name| RulesetOp::RemoveSet(name.clone())));
    ops
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::model::Protocol;

    const CLUSTER: Frontend = Frontend::Address(Ipv4Addr::new(10, 96, 0, 9), Protocol::Tcp, 80);

    fn model(pods: &[u8], affinity_s: Option<u32>) -> ServiceModel {
        let targets = pods.iter().map(|last| target(*last)).collect();
        let masquerade = Masquerade::External;
        let backend = Backend { endpoints: targets, affinity_s, masquerade, ..Backend::default() };
        ServiceModel { frontends: [(CLUSTER, backend)].into(), ..ServiceModel::default() }
    }

    fn target(last: u8) -> ServiceEndpoint {
        ServiceEndpoint { address: Ipv4Addr::new(10, 244, 0, last), port: 8080 }
    }

    /// Formats the operations, one per line.
    fn text(ops: &[RulesetOp]) -> String {
        let to = |t: &ServiceEndpoint| format!("{}:{}", t.address, t.port);
        let step = |rule: &Rule| match rule {
            Rule::SourceRanges(ranges) => format!("only {ranges:?}"),
            Rule::AffinityHit { target, .. } => format!("again {}", to(target)),
            Rule::AffinityAssign { one_in, target, .. } => format!("1/{one_in} {}", to(target)),
            Rule::KeepPort { one_in, address } => format!("1/{one_in} {address}"),
            Rule::PickEndpoint(_, count) => format!("any of {count}"),
        };

        let slots = |targets: &[(EndpointSlot, ServiceEndpoint)]| -> String {
            let slot = |(slot, target): &(EndpointSlot, ServiceEndpoint)| {
                format!(" {}={}", slot.index, to(target))
            };
            targets.iter().map(slot).collect()
        };

        let lists =
            |all: &[(FrontendSet, Frontend)]| all.iter().map(|(list, _)| *list).collect::<Vec<_>>();
        let line = |op: &RulesetOp| match op {
            RulesetOp::AddSet(name, timeout_s) => format!("set {name} {timeout_s}s"),
            RulesetOp::AddChain(name) => format!("chain {name}"),
            RulesetOp::FlushChain(name) => format!("empty {name}"),
            RulesetOp::FillChain(name, chain_rules) => {
                format!(
                    "fill {name}: {}",
                    chain_rules.iter().map(step).collect::<Vec<_>>().join(", ")
                )
            }
            RulesetOp::AddVerdict(_, Verdict::Chain(name)) => format!("lead to {name}"),
            RulesetOp::AddVerdict(_, Verdict::Reject) => "refuse".into(),
            RulesetOp::RemoveVerdict(_, Verdict::Chain(name)) => format!("no more to {name}"),
            RulesetOp::RemoveVerdict(_, Verdict::Reject) => "refuse no more".into(),
            RulesetOp::AddToSets(all) => format!("on {:?}", lists(all)),
            RulesetOp::RemoveFromSets(all) => format!("off {:?}", lists(all)),
            RulesetOp::AddEndpoints(targets) => format!("send{}", slots(targets)),
            RulesetOp::RemoveEndpoints(targets) => format!("no more{}", slots(targets)),
            RulesetOp::RemoveChain(name) => format!("remove chain {name}"),
            RulesetOp::RemoveSet(name) => format!("remove set {name}"),
        };

        ops.iter().map(line).collect::<Vec<_>>().join("\n")
    }

    fn check(old: &ServiceModel, new: &ServiceModel, expected: &str) {
        let expected: Vec<&str> = expected.trim().lines().map(str::trim).collect();
        assert_eq!(
            text(&diff(
                &build_ruleset(old, Balancer::Nftables),
                &build_ruleset(new, Balancer::Nftables)
            )),
            expected.join("\n")
        );
    }

    #[test]
    fn new_service_adds_only_elements() {
        check(
            &ServiceModel::default(),
            &model(&[5, 6], None),
            "on [MasqueradeExternal, RandomEndpoint]\nsend 0=10.244.0.5:8080 1=10.244.0.6:8080",
        );
    }

    #[test]
    fn replaced_endpoint_changes_only_elements() {
        check(
            &model(&[5, 6], None),
            &model(&[5, 7], None),
            "no more 1=10.244.0.6:8080
             send 1=10.244.0.7:8080",
        );
    }

    #[test]
    fn removed_endpoint_changes_only_elements() {
        check(
            &model(&[5, 6], None),
            &model(&[5], None),
            "no more 0=10.244.0.5:8080 1=10.244.0.6:8080
             send 0=10.244.0.5:8080",
        );
    }

    #[test]
    fn service_without_endpoints_is_rejected() {
        check(
            &model(&[5], None),
            &model(&[], None),
            "refuse\noff [MasqueradeExternal, RandomEndpoint]\nno more 0=10.244.0.5:8080",
        );
    }

    #[test]
    fn affinity_sets_of_other_endpoints_are_kept() {
        check(
            &model(&[5, 6], Some(60)),
            &model(&[5, 7], Some(60)),
            "set svc-10.96.0.9-6-80-10.244.0.7-8080-60s 60s
             empty svc-10.96.0.9-6-80
             fill svc-10.96.0.9-6-80: again 10.244.0.5:8080, again 10.244.0.7:8080, 1/2 10.244.0.5:8080, 1/1 10.244.0.7:8080
             no more 1=10.244.0.6:8080
             send 1=10.244.0.7:8080
             remove set svc-10.96.0.9-6-80-10.244.0.6-8080-60s",
        );
    }

    #[test]
    fn without_balancing_rules_only_masquerade() {
        let ops = diff(
            &Ruleset::default(),
            &build_ruleset(&model(&[5, 6], Some(60)), Balancer::External),
        );
        assert_eq!(text(&ops), "on [MasqueradeExternal]");
    }

    #[test]
    fn unchanged_model_yields_no_ops() {
        check(&model(&[5, 6], Some(9)), &model(&[5, 6], Some(9)), "");
    }

    #[test]
    fn large_service_gets_its_own_rule() {
        let pods: Vec<u8> = (1..=34).collect();
        check(
            &model(&pods, None),
            &model(&pods[..33], None),
            "empty svc-10.96.0.9-6-80
             fill svc-10.96.0.9-6-80: any of 33
             no more 33=10.244.0.34:8080",
        );

        assert!(build_ruleset(&model(&pods[..32], None), Balancer::Nftables).chains.is_empty());
    }
}
