//! Compiles NetworkPolicies into allow rules for the pods on this node.
//!
//! Selectors become IP sets, so pod churn changes set elements but no rules.
//! [`component_helpers::network_policy`] defines what a policy allows.

use std::collections::{BTreeMap, BTreeSet};
use std::fmt::Debug;
use std::hash::{DefaultHasher, Hash as _, Hasher as _};
use std::net::{IpAddr, Ipv4Addr};
use std::sync::Arc;

use client::Key;
use client::plan::object_reference;
use collect_btree::CollectBTree as _;
use component_helpers::label_selector;
pub use component_helpers::network_policy::Direction;
use component_helpers::network_policy::{Rule, isolates, port_range, rules, selects_pod};
use k8s_openapi::api::core::v1::{Namespace, ObjectReference, Pod, PodIP, PodSpec, PodStatus};
use k8s_openapi::api::networking::v1::{
    NetworkPolicy, NetworkPolicyPeer, NetworkPolicyPort, NetworkPolicySpec,
};
use k8s_openapi::apimachinery::pkg::apis::meta::v1 as meta;
use k8s_openapi::apimachinery::pkg::util::intstr::IntOrString;
use well_known::ingress_nodes;
use well_known::labels::{
    ISOLATES_COPY, TRAFFIC_FROM, TRAFFIC_FROM_HOST_PORTS, TRAFFIC_FROM_NODES,
};

use crate::model::{Address, Cidr, Protocol, parse_family_cidr};

/// Rules for one pod and direction. A policy needs a rule for each combination of peer and port.
/// Policies only allow traffic, so leaving rules out denies more and never less.
const CHAIN_RULES_MAX: usize = 20_000;

/// Rules for all pods of one namespace on this node.
const NAMESPACE_RULES_MAX: usize = 100_000;

/// A large peer (long selectors, many exceptions) counts as one more rule for so many bytes of JSON.
const PEER_BYTES_PER_RULE: usize = 128;

/// A new set of pods counts as one more rule for so many pods that it has to be tested against.
const PODS_PER_RULE: usize = 256;

/// The rules of one chain while it is built.
struct ChainBuilder<A> {
    allow_rules: Vec<AllowRule<A>>,
    rules_left: usize,
    is_truncated: bool,
}

impl<A> ChainBuilder<A> {
    /// Counts `rules` toward the limit. Returns false if they do not fit.
    fn reserve(&mut self, rules: usize) -> bool {
        self.is_truncated |= rules > self.rules_left;
        self.rules_left = self.rules_left.saturating_sub(rules);
        !self.is_truncated
    }
}

/// A container port that a policy can refer to by name.
#[derive(PartialEq, Eq, PartialOrd, Ord)]
struct NamedPort<'a> {
    name: &'a str,
    protocol: Option<&'a str>,
    number: i32,
}

/// Everything that the rules of a chain depend on. Pods that agree in it share the chain.
#[derive(PartialEq, Eq, PartialOrd, Ord)]
struct ChainInputs<'a> {
    direction: Direction,
    /// Positions of the policies that select the pod.
    policies: Vec<usize>,
    /// The pod's named ports.
    named_ports: Vec<NamedPort<'a>>,
}

/// The peers that an allow rule matches.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum Peers<A = Ipv4Addr> {
    /// Any address.
    All,
    /// The pods of this set.
    Set(String),
    /// An `ipBlock`: a CIDR and its exceptions.
    Block(Cidr<A>, Vec<Cidr<A>>),
    /// Any client that has connected to an address of this node.
    HostPortClients,
}

/// A rule that allows traffic.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct AllowRule<A = Ipv4Addr> {
    /// The allowed sources or destinations.
    pub peers: Peers<A>,
    /// The protocol and inclusive port range. `None` allows all ports and protocols.
    pub ports: Option<(Protocol, u16, u16)>,
}

/// The compiled policies of one node and IP family.
#[derive(Debug, Clone, PartialEq)]
pub struct CompiledPolicies<A = Ipv4Addr> {
    /// Pod IP sets, by name.
    pub sets: BTreeMap<String, BTreeSet<A>>,
    /// Allow rules, by chain name. Names are content hashes, so a chain never changes.
    pub chains: BTreeMap<String, Vec<AllowRule<A>>>,
    /// The chains of isolated pods.
    pub isolated: BTreeMap<(Direction, A), String>,
    /// The IPs of this node's pods. Other local IPs are blocked, because their policies are not
    /// known yet.
    pub local_pods: BTreeSet<A>,
    /// Those of them that belong to a copy, if a copy has a pod here or is about to.
    pub copies: Option<BTreeSet<A>>,
    /// Policies of which rules were left out because there are too many.
    pub truncated: BTreeMap<Key, ObjectReference>,
}

impl<A> Default for CompiledPolicies<A> {
    fn default() -> Self {
        let sets = BTreeMap::new();
        let chains = BTreeMap::new();
        Self {
            sets,
            chains,
            isolated: BTreeMap::new(),
            local_pods: BTreeSet::new(),
            copies: None,
            truncated: BTreeMap::new(),
        }
    }
}

/// A pod with its namespace and its IP in one family.
struct PolicyPod<'a, A> {
    pod: &'a Pod,
    namespace: &'a str,
    address: A,
}

impl<'a, A: Address> PolicyPod<'a, A> {
    /// Returns `None` for a pod that uses the host network, has terminated or has no IP in this
    /// family.
    fn new(pod: &'a Pod) -> Option<Self> {
        let spec = pod.spec.as_ref()?;
        let status = pod.status.as_ref()?;
        let terminated = matches!(status.phase.as_deref(), Some("Succeeded" | "Failed"));

        if spec.host_network == Some(true) || terminated {
            return None;
        }

        let pod_ips = status.pod_ips.iter().flatten().map(|ip| ip.ip.as_str());
        let address = pod_ips.chain(status.pod_ip.as_deref()).find_map(|ip| ip.parse().ok())?;
        Some(Self { pod, namespace: pod.metadata.namespace.as_deref()?, address })
    }

    /// Returns the container ports that have a name.
    fn named_ports(&self) -> Vec<NamedPort<'a>> {
        let containers = self.pod.spec.iter().flat_map(|spec| &spec.containers);
        let ports = containers.flat_map(|container| container.ports.iter().flatten());
        ports
            .filter_map(|port| {
                Some(NamedPort {
                    name: port.name.as_deref()?,
                    protocol: port.protocol.as_deref(),
                    number: port.container_port,
                })
            })
            .collect()
    }

    /// Returns the number of the named container port that `entry` refers to.
    fn resolve_port(&self, entry: &NetworkPolicyPort) -> Option<u16> {
        port_range(entry, self.pod.spec.as_ref()).map(|range| *range.start())
    }
}

/// The UID of the pods from [`ingress_controller_pod`]. The API server never assigns it.
const INGRESS_CONTROLLER_UID: &str = "ironclad-ingress";

/// Returns the pod that stands for the Ingress controller of a node, which connects to other nodes'
/// pods from `addresses`.
pub(crate) fn ingress_controller_pod(addresses: impl Iterator<Item = IpAddr>) -> Pod {
    let (key, value) = ingress_nodes::POD_LABEL;
    let metadata = meta::ObjectMeta {
        namespace: Some(ingress_nodes::NAMESPACE.to_owned()),
        uid: Some(INGRESS_CONTROLLER_UID.to_owned()),
        labels: Some([(key.to_owned(), value.to_owned())].into()),
        ..meta::ObjectMeta::default()
    };
    stand_in_pod(metadata, addresses)
}

/// The UID of the pods from [`node_pod`].
const NODE_UID: &str = "ironclad-node";

/// Returns the pod that stands for an address of a node. Only [`TRAFFIC_FROM_NODES`] selects it.
pub(crate) fn node_pod(address: IpAddr) -> Pod {
    let metadata = meta::ObjectMeta {
        namespace: Some(String::new()),
        uid: Some(NODE_UID.to_owned()),
        ..meta::ObjectMeta::default()
    };
    stand_in_pod(metadata, [address].into_iter())
}

fn stand_in_pod(metadata: meta::ObjectMeta, addresses: impl Iterator<Item = IpAddr>) -> Pod {
    let pod_ips = addresses.map(|address| PodIP { ip: address.to_string() }).collect();
    let status = PodStatus { pod_ips: Some(pod_ips), ..PodStatus::default() };
    Pod { metadata, spec: Some(PodSpec::default()), status: Some(status) }
}

/// Returns a policy that denies all traffic to and from the pods of `namespace`.
pub(crate) fn deny_all_policy(namespace: &str) -> NetworkPolicy {
    let metadata =
        meta::ObjectMeta { namespace: Some(namespace.to_owned()), ..meta::ObjectMeta::default() };
    let policy_types = Some(vec!["Ingress".to_owned(), "Egress".to_owned()]);
    let spec = NetworkPolicySpec { policy_types, ..NetworkPolicySpec::default() };
    NetworkPolicy { metadata, spec: Some(spec) }
}

fn isolates_copy(policy: &NetworkPolicy) -> bool {
    policy.metadata.labels.as_ref().is_some_and(|labels| labels.contains_key(ISOLATES_COPY))
}

fn is_ingress_controller(pod: &Pod) -> bool {
    pod.metadata.uid.as_deref() == Some(INGRESS_CONTROLLER_UID)
}

fn is_node(pod: &Pod) -> bool {
    pod.metadata.uid.as_deref() == Some(NODE_UID)
}

/// Returns the value that a peer asks of the label [`TRAFFIC_FROM`].
fn traffic_from(peer: &NetworkPolicyPeer) -> Option<&str> {
    peer.pod_selector.as_ref()?.match_labels.as_ref()?.get(TRAFFIC_FROM).map(String::as_str)
}

/// Derives a short set or chain name from a hash of its contents.
fn hashed_name(kind: &str, contents: &impl Debug) -> String {
    let mut hasher = DefaultHasher::new();
    format!("{contents:?}").hash(&mut hasher);
    format!("{kind}-{:016x}", hasher.finish())
}

/// Index function: a policy's namespace and a label that all its pods have, if it names one.
pub(crate) fn required_label(policy: &NetworkPolicy) -> Vec<String> {
    let selector = policy.spec.as_ref().and_then(|spec| spec.pod_selector.as_ref());
    let label = selector.and_then(|selector| selector.match_labels.as_ref()?.iter().next());
    vec![index_key(&policy.metadata, label)]
}

/// Returns the `required_label` index keys of all policies that may select a pod on `node`.
pub(crate) fn index_keys_for_node(node: &str, pods: &[Arc<Pod>]) -> BTreeSet<String> {
    let mut keys = BTreeSet::new();
    for pod in pods.iter().filter(|pod| is_on_node(pod, node)) {
        let labels = pod.metadata.labels.iter().flatten().map(Some).chain([None]);
        keys.extend(labels.map(|label| index_key(&pod.metadata, label)));
    }

    keys
}

/// Returns `namespace/key=value`, or only the namespace if there is no label.
fn index_key(object: &meta::ObjectMeta, label: Option<(&String, &String)>) -> String {
    let namespace = object.namespace.as_deref().unwrap_or_default();
    label.map_or_else(|| namespace.to_owned(), |(key, value)| format!("{namespace}/{key}={value}"))
}

pub(crate) fn is_on_node(pod: &Pod, node: &str) -> bool {
    pod.spec.as_ref().and_then(|spec| spec.node_name.as_deref()) == Some(node)
}

impl<A: Address> CompiledPolicies<A> {
    /// Compiles `policies` for `node`, given all pods and namespaces of the cluster.
    #[must_use]
    pub fn new(
        policies: &[Arc<NetworkPolicy>],
        pods: &[Arc<Pod>],
        namespaces: &[Arc<Namespace>],
        node: &str,
    ) -> Self {
        let mut pods: Vec<PolicyPod<'_, A>> =
            pods.iter().filter_map(|pod| PolicyPod::new(pod)).collect();

        // Another CNI plugin may give the address of a stand-in to a pod.
        let real_pods =
            pods.iter().filter(|pod| !is_ingress_controller(pod.pod) && !is_node(pod.pod));
        let assigned: BTreeSet<A> = real_pods.map(|pod| pod.address).collect_set();
        pods.retain(|pod| {
            !(is_ingress_controller(pod.pod) || is_node(pod.pod))
                || !assigned.contains(&pod.address)
        });

        let copies = policies.iter().any(|policy| isolates_copy(policy)).then(BTreeSet::new);
        let mut compiled = Self { copies, ..Self::default() };
        let mut chain_by_inputs: BTreeMap<ChainInputs<'_>, String> = BTreeMap::new();
        let mut rules_left_by_namespace: BTreeMap<&str, usize> = BTreeMap::new();

        for pod in pods.iter().filter(|seen| is_on_node(seen.pod, node)) {
            compiled.local_pods.insert(pod.address);
            for direction in [Direction::Ingress, Direction::Egress] {
                let selecting = policies.iter().enumerate().filter(|(_, policy)| {
                    let labels = pod.pod.metadata.labels.as_ref();
                    policy.metadata.namespace.as_deref() == Some(pod.namespace)
                        && policy.spec.iter().any(|spec| isolates(spec, direction, labels))
                });
                let mut positions: Vec<usize> = selecting.map(|(position, _)| position).collect();
                if positions.iter().any(|position| isolates_copy(&policies[*position])) {
                    positions.retain(|position| isolates_copy(&policies[*position]));
                    compiled.copies.get_or_insert_default().insert(pod.address);
                }
                if positions.is_empty() {
                    continue;
                }

                let inputs =
                    ChainInputs { direction, policies: positions, named_ports: pod.named_ports() };
                let chain = chain_by_inputs.entry(inputs).or_insert_with_key(|inputs| {
                    let policies = inputs.policies.iter().map(|position| &*policies[*position]);
                    let rules_left =
                        rules_left_by_namespace.entry(pod.namespace).or_insert(NAMESPACE_RULES_MAX);
                    compiled.add_chain(policies, direction, pod, &pods, namespaces, rules_left)
                });
                compiled.isolated.insert((direction, pod.address), chain.clone());
            }
        }

        compiled
    }

    /// Adds the chain of one pod and direction, and returns its name. Subtracts its rules from
    /// `namespace_rules_left`.
    fn add_chain<'p>(
        &mut self,
        policies: impl Iterator<Item = &'p NetworkPolicy>,
        direction: Direction,
        target: &PolicyPod<'_, A>,
        pods: &[PolicyPod<'_, A>],
        namespaces: &[Arc<Namespace>],
        namespace_rules_left: &mut usize,
    ) -> String {
        let limit = CHAIN_RULES_MAX.min(*namespace_rules_left);
        let mut chain =
            ChainBuilder { allow_rules: Vec::new(), rules_left: limit, is_truncated: false };
        for policy in policies {
            self.add_policy_rules(policy, direction, target, pods, namespaces, &mut chain);
            if chain.is_truncated {
                self.truncated.insert(Key::from_meta(&policy.metadata), object_reference(policy));
            }
        }
        *namespace_rules_left -= limit - chain.rules_left;

        let name = hashed_name(
            if direction == Direction::Ingress { "in" } else { "out" },
            &chain.allow_rules,
        );
        self.chains.insert(name.clone(), chain.allow_rules);
        name
    }

    /// Adds the allow rules of one policy.
    fn add_policy_rules(
        &mut self,
        policy: &NetworkPolicy,
        direction: Direction,
        target: &PolicyPod<'_, A>,
        pods: &[PolicyPod<'_, A>],
        namespaces: &[Arc<Namespace>],
        chain: &mut ChainBuilder<A>,
    ) {
        let Some(spec) = &policy.spec else { return };

        for Rule { peers, ports } in rules(spec, direction) {
            let any_peer = peers.is_empty().then_some(None);
            for peer in peers.iter().map(Some).chain(any_peer) {
                let peer_bytes = serde_json::to_vec(&peer).map_or(0, |json| json.len());
                let weight = 1 + peer_bytes / PEER_BYTES_PER_RULE;
                let sets_before = self.sets.len();

                if ports.is_empty() && chain.reserve(weight) {
                    let peers = self.resolve_peers(
                        direction,
                        target.namespace,
                        peer,
                        pods,
                        namespaces,
                        None,
                    );
                    chain.allow_rules.extend(peers.map(|peers| AllowRule { peers, ports: None }));
                }
                for port in ports {
                    if !chain.reserve(weight) {
                        break;
                    }

                    self.add_port_rules(
                        target, direction, peer, weight, port, pods, namespaces, chain,
                    );
                }

                let new_sets = self.sets.len() - sets_before;
                if !chain.reserve(new_sets * (pods.len() / PODS_PER_RULE)) {
                    return;
                }
            }
        }
    }

    /// Adds the allow rules for one peer and port. A named port is resolved on the destination pod.
    // A rule depends on the pod, the peer and the whole cluster.
    #[allow(clippy::too_many_arguments)]
    fn add_port_rules(
        &mut self,
        target: &PolicyPod<'_, A>,
        direction: Direction,
        peer: Option<&NetworkPolicyPeer>,
        peer_weight: usize,
        port: &NetworkPolicyPort,
        pods: &[PolicyPod<'_, A>],
        namespaces: &[Arc<Namespace>],
        chain: &mut ChainBuilder<A>,
    ) {
        let Some(protocol) = Protocol::parse(port.protocol.as_deref()) else { return };
        if !matches!(port.port, Some(IntOrString::String(_))) {
            let Some(range) = port_range(port, None) else { return };
            let ports = Some((protocol, *range.start(), *range.end()));
            let peers =
                self.resolve_peers(direction, target.namespace, peer, pods, namespaces, None);
            chain.allow_rules.extend(peers.map(|peers| AllowRule { peers, ports }));
            return;
        }

        let numbers: BTreeSet<u16> = match direction {
            Direction::Ingress => target.resolve_port(port).into_iter().collect_set(),
            Direction::Egress => pods.iter().filter_map(|pod| pod.resolve_port(port)).collect_set(),
        };

        for number in numbers {
            if !chain.reserve(peer_weight) {
                return;
            }

            let named_port = (direction == Direction::Egress).then_some((port, number));
            let peers =
                self.resolve_peers(direction, target.namespace, peer, pods, namespaces, named_port);
            chain.allow_rules.extend(
                peers.map(|peers| AllowRule { peers, ports: Some((protocol, number, number)) }),
            );
        }
    }

    /// Resolves a policy peer. With `named_port`, keeps only the pods that map that name to that
    /// number.
    fn resolve_peers(
        &mut self,
        direction: Direction,
        namespace: &str,
        peer: Option<&NetworkPolicyPeer>,
        pods: &[PolicyPod<'_, A>],
        namespaces: &[Arc<Namespace>],
        named_port: Option<(&NetworkPolicyPort, u16)>,
    ) -> Option<Peers<A>> {
        if let Some(block) = peer.and_then(|peer| peer.ip_block.as_ref()) {
            let except = block.except.iter().flatten().filter_map(|block| parse_family_cidr(block));
            return Some(Peers::Block(parse_family_cidr(&block.cidr)?, except.collect()));
        }

        if peer.is_none() && named_port.is_none() {
            return Some(Peers::All);
        }

        match (direction, peer.and_then(traffic_from)) {
            (Direction::Ingress, Some(TRAFFIC_FROM_HOST_PORTS)) => {
                return Some(Peers::HostPortClients);
            }
            (Direction::Ingress, Some(TRAFFIC_FROM_NODES)) => {
                let nodes = pods.iter().filter(|pod| is_node(pod.pod)).map(|pod| pod.address);
                self.sets.entry(NODES_SET.to_owned()).or_insert_with(|| nodes.collect_set());
                return Some(Peers::Set(NODES_SET.to_owned()));
            }
            _ => {}
        }

        // No namespace contains the stand-ins for nodes.
        let name = hashed_name("pods", &(direction, namespace, peer, named_port));
        if !self.sets.contains_key(&name) {
            let is_selected = |candidate: &&Arc<Namespace>| {
                let mut selector = peer.iter().flat_map(|peer| &peer.namespace_selector);
                let labels = candidate.metadata.labels.as_ref();
                selector.all(|selector| label_selector::matches(selector, labels))
            };

            // Without a namespace selector, a peer means the policy's namespace. Without a peer,
            // all namespaces match.
            let namespace_names: BTreeSet<&str> = match peer {
                Some(peer) if peer.namespace_selector.is_none() => BTreeSet::from([namespace]),
                _ => {
                    let matching = namespaces.iter().filter(is_selected);
                    matching.filter_map(|selected| selected.metadata.name.as_deref()).collect_set()
                }
            };

            let selected = pods.iter().filter(|pod| {
                namespace_names.contains(pod.namespace)
                    // The controller's address is also its host's, which egress rules must not open.
                    && (direction == Direction::Ingress || !is_ingress_controller(pod.pod))
                    && peer.is_none_or(|peer| selects_pod(peer, pod.pod.metadata.labels.as_ref()))
                    && named_port.is_none_or(|(port, number)| pod.resolve_port(port) == Some(number))
            });
            self.sets.insert(name.clone(), selected.map(|pod| pod.address).collect_set());
        }

        Some(Peers::Set(name))
    }
}

/// A change to the nftables policy table. A list of them is applied atomically and in order.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum PolicyOp<A = Ipv4Addr> {
    /// Creates a set.
    AddSet(String),
    /// Adds addresses to a set.
    AddElements(String, Vec<A>),
    /// Removes addresses from a set.
    RemoveElements(String, Vec<A>),
    /// Deletes an unreferenced set.
    RemoveSet(String),
    /// Creates a chain.
    AddChain(String, Vec<AllowRule<A>>),
    /// Deletes an unreferenced chain.
    RemoveChain(String),
    /// Sends a pod's traffic through a chain.
    Isolate(Direction, A, String),
    /// Ends a pod's isolation in one direction.
    Unisolate(Direction, A),
}

/// Name of the set of the nodes' addresses.
const NODES_SET: &str = "nodes";

/// Name of the set of this node's pod IPs.
pub const LOCAL_PODS_SET: &str = "known";

/// Name of the set of those that belong to a copy.
pub(crate) const COPIES_SET: &str = "copies";

/// Returns the operations that turn `old` into `new`. Objects are created before their first
/// reference and deleted after their last.
#[must_use]
pub fn diff<A: Address>(old: &CompiledPolicies<A>, new: &CompiledPolicies<A>) -> Vec<PolicyOp<A>> {
    let mut ops = Vec::new();
    let empty = BTreeSet::new();
    let mut diff_members = |name: &str, before: &BTreeSet<A>, after: &BTreeSet<A>| {
        let removed: Vec<A> = before.difference(after).copied().collect();
        let added: Vec<A> = after.difference(before).copied().collect();
        let remove_op =
            (!removed.is_empty()).then(|| PolicyOp::RemoveElements(name.to_owned(), removed));
        let elements = (!added.is_empty()).then(|| PolicyOp::AddElements(name.to_owned(), added));
        ops.extend(remove_op.into_iter().chain(elements));
    };
    diff_members(LOCAL_PODS_SET, &old.local_pods, &new.local_pods);
    diff_members(
        COPIES_SET,
        old.copies.as_ref().unwrap_or(&empty),
        new.copies.as_ref().unwrap_or(&empty),
    );

    for (name, after) in new.sets.iter().filter(|(name, _)| old.sets.contains_key(*name)) {
        diff_members(name, &old.sets[name], after);
    }

    for (name, after) in new.sets.iter().filter(|(name, _)| !old.sets.contains_key(*name)) {
        ops.push(PolicyOp::AddSet(name.clone()));
        let elements: Vec<A> = after.difference(&empty).copied().collect();
        ops.extend((!elements.is_empty()).then(|| PolicyOp::AddElements(name.clone(), elements)));
    }

    let added_chains = new.chains.iter().filter(|(name, _)| !old.chains.contains_key(*name));
    ops.extend(
        added_chains
            .map(|(name, allow_rules)| PolicyOp::AddChain(name.clone(), allow_rules.clone())),
    );

    for ((direction, pod), chain) in &old.isolated {
        if new.isolated.get(&(*direction, *pod)) != Some(chain) {
            ops.push(PolicyOp::Unisolate(*direction, *pod));
        }
    }

    for ((direction, pod), chain) in &new.isolated {
        if old.isolated.get(&(*direction, *pod)) != Some(chain) {
            ops.push(PolicyOp::Isolate(*direction, *pod, chain.clone()));
        }
    }

    let stale = old.chains.keys().filter(|name| !new.chains.contains_key(*name));
    ops.extend(stale.map(|name| PolicyOp::RemoveChain(name.clone())));

    let stale = old.sets.keys().filter(|name| !new.sets.contains_key(*name));
    ops.extend(stale.map(|name| PolicyOp::RemoveSet(name.clone())));
    ops
}

#[cfg(test)]
mod tests {
    use std::net::Ipv6Addr;

    use super::*;
    use serde_json::{Value, json};

    /// The address of a pod by its last part, in either family.
    fn address<A: Address>(last: impl std::fmt::Display) -> A {
        let both = [format!("10.0.0.{last}"), format!("fd00::{last}")];
        both.iter().find_map(|text| text.parse().ok()).unwrap()
    }

    /// Pods x/a, x/b, y/a and y/b have the addresses 1 to 4 of each family and are on node n; each calls its port 80 or 81 `web`.
    fn policies<A: Address>(specs: &[Value]) -> CompiledPolicies<A> {
        let mut pods = Vec::new();
        for (i, (namespace, name)) in
            [("x", "a"), ("x", "b"), ("y", "a"), ("y", "b")].into_iter().enumerate()
        {
            let ports =
                json!([{"name": "web", "containerPort": if name == "a" { 80 } else { 81 }}]);
            pods.push(Arc::new(
                client::json::from_value(json!({
                    "metadata": {"namespace": namespace, "name": name, "labels": {"pod": name}},
                    "spec": {"nodeName": "n", "containers": [{"name": "c", "ports": ports}]},
                    "status": {"phase": "Running", "podIP": address::<Ipv4Addr>(i + 1), "podIPs": [
                        {"ip": address::<Ipv4Addr>(i + 1)}, {"ip": address::<Ipv6Addr>(i + 1)},
                    ]},
                }))
                .unwrap(),
            ));
        }

        let space = |name: &str| {
            let space = json!({"metadata": {"name": name, "labels": {"ns": name}}});
            Arc::new(client::json::from_value(space).unwrap())
        };

        let policy = |spec: &Value| {
            let metadata = json!({"namespace": "x", "name": "p", "labels": spec["labels"]});
            let policy = json!({"metadata": metadata, "spec": spec});
            Arc::new(client::json::from_value(policy).unwrap())
        };

        let specs: Vec<_> = specs.iter().map(policy).collect();
        CompiledPolicies::new(&specs, &pods, &[space("x"), space("y")], "n")
    }

    /// Returns whether both pods' policies allow a packet. Pods are given by the last part of their
    /// address.
    fn is_allowed<A: Address>(policies: &CompiledPolicies<A>, from: u8, to: u8, port: u16) -> bool {
        let from = address::<A>(from);
        let to = address::<A>(to);
        let allowed_by = |direction: Direction, target: A, other: A| {
            let Some(chain) = policies.isolated.get(&(direction, target)) else { return true };
            policies.chains[chain].iter().any(|rule| {
                let peer = match &rule.peers {
                    Peers::All => true,
                    Peers::HostPortClients => false,
                    Peers::Set(name) => policies.sets[name].contains(&other),
                    Peers::Block(range, except) => {
                        let inside = |r: &Cidr<A>| r.contains(other);
                        inside(range) && !except.iter().any(inside)
                    }
                };

                peer && rule.ports.is_none_or(|(protocol, first, last)| {
                    protocol == Protocol::Tcp && (first..=last).contains(&port)
                })
            })
        };

        allowed_by(Direction::Egress, from, to) && allowed_by(Direction::Ingress, to, from)
    }

    /// The truth table as text: rows are senders, columns receivers.
    fn table(specs: &[Value], port: u16) -> String {
        table_of::<Ipv4Addr>(specs, port)
    }

    fn table_of<A: Address>(specs: &[Value], port: u16) -> String {
        let policies = policies::<A>(specs);
        let row = |from: u8| -> String {
            (1..=4)
                .map(|to| if is_allowed(&policies, from, to, port) { 'X' } else { '.' })
                .collect()
        };
        (1..=4).map(row).collect::<Vec<_>>().join(" ")
    }

    #[test]
    fn policies_isolate_pods_and_allow_peers() {
        let a = json!({"matchLabels": {"pod": "a"}});
        let y = json!({"matchLabels": {"ns": "y"}});
        assert_eq!(table(&[], 80), "XXXX XXXX XXXX XXXX");

        // Default deny for namespace x, first ingress and then egress.
        assert_eq!(table(&[json!({"podSelector": {}})], 80), "..XX ..XX ..XX ..XX");
        let out = json!({"podSelector": {}, "policyTypes": ["Egress"]});
        assert_eq!(table(std::slice::from_ref(&out), 80), ".... .... XXXX XXXX");

        let from = |from: Value| json!({"podSelector": a, "ingress": [{"from": from}]});
        for (peers, wanted) in [
            (json!([{"podSelector": a}]), "XXXX .XXX .XXX .XXX"),
            (json!([{"namespaceSelector": y}]), ".XXX .XXX XXXX XXXX"),
            (json!([{"namespaceSelector": y, "podSelector": a}]), ".XXX .XXX XXXX .XXX"),
            (json!([{"namespaceSelector": y}, {"podSelector": a}]), "XXXX .XXX XXXX XXXX"),
            (
                json!([{"ipBlock": {"cidr": "10.0.0.0/29", "except": ["10.0.0.2/31"]}}]),
                "XXXX .XXX .XXX XXXX",
            ),
            (json!([]), "XXXX XXXX XXXX XXXX"),
        ] {
            assert_eq!(table(&[from(peers.clone())], 80), wanted, "{peers}");
        }

        // Policies are additive.
        let both = [json!({"podSelector": a}), from(json!([{"podSelector": a}]))];
        assert_eq!(table(&both, 80), "XXXX .XXX .XXX .XXX");
    }

    #[test]
    fn ip_blocks_apply_per_family() {
        let a = json!({"matchLabels": {"pod": "a"}});
        let from = |from: Value| [json!({"podSelector": a, "ingress": [{"from": [from]}]})];
        let open = "XXXX XXXX XXXX XXXX";
        let closed = ".XXX .XXX .XXX .XXX";

        for (peer, ipv4, ipv6) in [
            (json!({"podSelector": a}), "XXXX .XXX .XXX .XXX", "XXXX .XXX .XXX .XXX"),
            (json!({"ipBlock": {"cidr": "0.0.0.0/0"}}), open, closed),
            (json!({"ipBlock": {"cidr": "::/0"}}), closed, open),
            (
                json!({"ipBlock": {"cidr": "fd00::/125", "except": ["fd00::2/127"]}}),
                closed,
                "XXXX .XXX .XXX XXXX",
            ),
        ] {
            let policy = from(peer.clone());
            assert_eq!(table(&policy, 80), ipv4, "{peer}");
            assert_eq!(table_of::<Ipv6Addr>(&policy, 80), ipv6, "{peer}");
        }
    }

    #[test]
    fn ports_match_by_number_range_and_name() {
        let ports = |ports: Value| json!({"podSelector": {}, "ingress": [{"ports": ports}]});
        let open = "XXXX XXXX XXXX XXXX";
        let closed = "..XX ..XX ..XX ..XX";

        for (list, port, wanted) in [
            (json!([{"port": 80}]), 80, open),
            (json!([{"port": 80}]), 81, closed),
            (json!([{"port": 80, "endPort": 81}]), 81, open),
            (json!([{"port": 80, "protocol": "UDP"}]), 80, closed),
            (json!([{"protocol": "TCP"}]), 5, open),
            (json!([{"port": "web"}]), 80, "X.XX X.XX X.XX X.XX"),
            (json!([{"port": "web"}]), 81, ".XXX .XXX .XXX .XXX"),
        ] {
            assert_eq!(table(&[ports(list.clone())], port), wanted, "{list} {port}");
        }

        let out = json!({"podSelector": {}, "policyTypes": ["Egress"], "egress": [{"ports": [{"port": "web"}]}]});
        assert_eq!(table(std::slice::from_ref(&out), 80), "X.X. X.X. XXXX XXXX");
    }

    #[test]
    fn new_pod_changes_only_set_elements() {
        let spec = [json!({"podSelector": {}, "ingress": [{"from": [{"podSelector": {}}]}]})];
        let whole = policies::<Ipv4Addr>(&spec);
        let mut before = whole.clone();
        let pod = Ipv4Addr::new(10, 0, 0, 2);
        before.local_pods.remove(&pod);
        before.isolated.remove(&(Direction::Ingress, pod));

        for set in before.sets.values_mut() {
            set.remove(&pod);
        }

        let set = whole.sets.keys().next().unwrap();
        let chain = whole.chains.keys().next().unwrap();
        let wanted = [
            PolicyOp::AddElements(LOCAL_PODS_SET.to_owned(), vec![pod]),
            PolicyOp::AddElements(set.clone(), vec![pod]),
            PolicyOp::Isolate(Direction::Ingress, pod, chain.clone()),
        ];
        assert_eq!(diff(&before, &whole), wanted);
        assert_eq!(diff(&whole, &whole), []);

        let undone = diff(&whole, &CompiledPolicies::default());
        assert_eq!(undone.last(), Some(&PolicyOp::RemoveSet(set.clone())));
    }

    #[test]
    fn label_index_skips_irrelevant_policies() {
        let metadata = json!({"namespace": "x", "labels": {"a": "1", "b": "2"}});
        let pod = json!({"metadata": metadata, "spec": {"nodeName": "n", "containers": []}});
        let pods = [Arc::new(client::json::from_value::<Pod>(pod).unwrap())];

        for (namespace, selector, found) in [
            ("x", json!({}), true),
            ("x", json!({"matchLabels": {"b": "2"}}), true),
            ("x", json!({"matchExpressions": [{"key": "a", "operator": "Exists"}]}), true),
            ("x", json!({"matchLabels": {"a": "2"}}), false),
            ("y", json!({}), false),
        ] {
            let policy =
                json!({"metadata": {"namespace": namespace}, "spec": {"podSelector": selector}});
            let under = required_label(&client::json::from_value(policy).unwrap());
            assert_eq!(index_keys_for_node("n", &pods).contains(&under[0]), found, "{under:?}");
        }

        assert!(index_keys_for_node("other", &pods).is_empty());
    }

    #[test]
    fn policy_with_a_million_combinations_is_truncated_and_still_isolates() {
        let peer = |n: u32| json!({"ipBlock": {"cidr": format!("{}/32", Ipv4Addr::from_bits(n))}});
        let peers: Value = (1..=1000).map(peer).collect();
        let ports: Value = (1..=1000).map(|n| json!({"port": n})).collect();

        let policies =
            policies::<Ipv4Addr>(&[json!({"ingress": [{"from": peers, "ports": ports}]})]);

        assert!(policies.chains.values().all(|rules| rules.len() <= CHAIN_RULES_MAX));
        assert_eq!(policies.truncated.len(), 1);
        assert!(!is_allowed(&policies, 3, 1, 80));
    }

    #[test]
    fn no_other_policy_opens_a_copy() {
        let open = json!({"policyTypes": ["Egress"], "egress": [{}]});
        let closed = json!({"labels": {ISOLATES_COPY: "true"}, "policyTypes": ["Egress"]});
        assert_eq!(policies::<Ipv4Addr>(std::slice::from_ref(&open)).copies, None);

        let compiled = policies::<Ipv4Addr>(&[open, closed]);
        assert_eq!(compiled.copies, Some([address(1), address(2)].into()));
        assert!(compiled.chains.values().all(Vec::is_empty), "{compiled:?}");
    }
}
