//! What NetworkPolicies let through to and from the pods of this node. Pure.
//!
//! A pod that some policy selects is isolated: only what one of its policies lists passes. Policies say so by labels, which
//! become sets of addresses, so that a pod that comes or goes changes the members of sets and no rule.
//! Specified by <https://kubernetes.io/docs/reference/kubernetes-api/policy-resources/network-policy-v1/>.

pub(crate) mod controller;

use std::collections::{BTreeMap, BTreeSet};
use std::fmt::Debug;
use std::hash::{DefaultHasher, Hash as _, Hasher as _};
use std::net::Ipv4Addr;
use std::sync::Arc;

use apimachinery::selector::LabelSelector;
use client::Key;
use client::plan::reference;
use k8s_openapi::api::core::v1::{Namespace, ObjectReference, Pod};
use k8s_openapi::api::networking::v1::{NetworkPolicy, NetworkPolicyPeer, NetworkPolicyPort};
use k8s_openapi::apimachinery::pkg::apis::meta::v1 as meta;
use k8s_openapi::apimachinery::pkg::util::intstr::IntOrString;

use crate::model::{Address, Cidr, Protocol, range};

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
    passes: Vec<Pass<A>>,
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

/// Everything that the rules of a chain depend on. Pods that agree in it share the chain.
#[derive(PartialEq, Eq, PartialOrd, Ord)]
struct ChainInputs<'a> {
    way: Way,
    /// Positions of the policies that select the pod.
    policies: Vec<usize>,
    /// Name, protocol and number of the pod's named ports.
    named_ports: Vec<(&'a str, Option<&'a str>, i32)>,
}

/// Which way packets go, as the pod sees it.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub enum Way {
    /// To the pod.
    In,
    /// From it.
    Out,
}

/// Who is at the other end.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum Peers<A = Ipv4Addr> {
    /// Anybody.
    All,
    /// The pods of this set.
    Set(String),
    /// Addresses of a range, but for some.
    Block(Cidr<A>, Vec<Cidr<A>>),
}

/// Packets that pass.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Pass<A = Ipv4Addr> {
    /// Who sends or gets them.
    pub peers: Peers<A>,
    /// To which ports, first and last; none for all, and for other protocols.
    pub ports: Option<(Protocol, u16, u16)>,
}

/// What all policies ask of a node, for addresses of one family.
#[derive(Debug, Clone, PartialEq)]
pub struct Policies<A = Ipv4Addr> {
    /// Addresses of pods by the set's name.
    pub sets: BTreeMap<String, BTreeSet<A>>,
    /// What passes, by the chain's name; a chain never changes.
    pub chains: BTreeMap<String, Vec<Pass<A>>>,
    /// The chains of isolated pods.
    pub isolated: BTreeMap<(Way, A), String>,
    /// All pods of this node: a policy may ask anything of a pod that is not known yet.
    pub known: BTreeSet<A>,
    /// Policies of which rules were left out because there are too many.
    pub truncated: BTreeMap<Key, ObjectReference>,
}

impl<A> Default for Policies<A> {
    fn default() -> Self {
        let (sets, chains) = (BTreeMap::new(), BTreeMap::new());
        Self {
            sets,
            chains,
            isolated: BTreeMap::new(),
            known: BTreeSet::new(),
            truncated: BTreeMap::new(),
        }
    }
}

/// A pod as policies see it.
struct Seen<'a, A> {
    pod: &'a Pod,
    namespace: &'a str,
    address: A,
}

impl<'a, A: Address> Seen<'a, A> {
    /// None for pods that have no address of their own in this family, or have ended.
    fn new(pod: &'a Pod) -> Option<Self> {
        let (spec, status) = (pod.spec.as_ref()?, pod.status.as_ref()?);
        let ended = matches!(status.phase.as_deref(), Some("Succeeded" | "Failed"));
        if spec.host_network == Some(true) || ended {
            return None;
        }
        let all = status.pod_ips.iter().flatten().map(|ip| ip.ip.as_str());
        let address = all.chain(status.pod_ip.as_deref()).find_map(|ip| ip.parse().ok())?;
        Some(Self { pod, namespace: pod.metadata.namespace.as_deref()?, address })
    }

    /// Returns the name, protocol and number of each port that has a name.
    fn named_ports(&self) -> Vec<(&'a str, Option<&'a str>, i32)> {
        let containers = self.pod.spec.iter().flat_map(|spec| &spec.containers);
        let ports = containers.flat_map(|container| container.ports.iter().flatten());
        ports
            .filter_map(|port| {
                Some((port.name.as_deref()?, port.protocol.as_deref(), port.container_port))
            })
            .collect()
    }

    /// The number of a port that the pod's containers name.
    fn port(&self, name: &str, protocol: Protocol) -> Option<u16> {
        let containers = self.pod.spec.iter().flat_map(|spec| spec.containers.iter());
        let mut ports = containers.flat_map(|c| c.ports.iter().flatten());
        let found = ports.find(|p| {
            p.name.as_deref() == Some(name)
                && Protocol::read(p.protocol.as_deref()) == Some(protocol)
        });
        found.and_then(|port| u16::try_from(port.container_port).ok())
    }
}

fn selector(selector: &meta::LabelSelector) -> LabelSelector {
    let text = serde_json::to_vec(selector).unwrap_or_default();
    let value = apimachinery::codec::json::parse(&text).unwrap_or_default();
    // What the API server has taken can be read.
    LabelSelector::from_object(&value).unwrap_or_default()
}

fn selects(selector: &LabelSelector, labels: Option<&BTreeMap<String, String>>) -> bool {
    selector.matches_with(|key| labels.and_then(|labels| labels.get(key)).map(String::as_str))
}

/// A name that stands for what is described. It is short, as the kernel wants it.
fn named(kind: &str, what: &impl Debug) -> String {
    let mut hasher = DefaultHasher::new();
    format!("{what:?}").hash(&mut hasher);
    format!("{kind}-{:016x}", hasher.finish())
}

/// What a policy applies to. Unset types mean ingress, and egress where the policy speaks of it.
fn applies(policy: &NetworkPolicy, way: Way) -> bool {
    let Some(spec) = &policy.spec else { return false };
    match (&spec.policy_types, way) {
        (Some(types), _) if !types.is_empty() => {
            types.iter().any(|t| t == if way == Way::In { "Ingress" } else { "Egress" })
        }
        (_, Way::In) => true,
        (_, Way::Out) => spec.egress.as_ref().is_some_and(|rules| !rules.is_empty()),
    }
}

/// Index function: a policy's namespace and a label that all its pods have, if it names one.
pub(crate) fn required_label(policy: &NetworkPolicy) -> Vec<String> {
    let selector = policy.spec.as_ref().and_then(|spec| spec.pod_selector.as_ref());
    let label = selector.and_then(|selector| selector.match_labels.as_ref()?.iter().next());
    vec![filed(&policy.metadata, label)]
}

/// The values of [`required_label`] under which are all policies that select a pod of `node`.
pub(crate) fn labels_on(node: &str, pods: &[Arc<Pod>]) -> BTreeSet<String> {
    let mut all = BTreeSet::new();
    for pod in pods.iter().filter(|pod| is_on(pod, node)) {
        let labels = pod.metadata.labels.iter().flatten().map(Some).chain([None]);
        all.extend(labels.map(|label| filed(&pod.metadata, label)));
    }
    all
}

fn filed(object: &meta::ObjectMeta, label: Option<(&String, &String)>) -> String {
    let namespace = object.namespace.as_deref().unwrap_or_default();
    label.map_or_else(|| namespace.to_owned(), |(key, value)| format!("{namespace}/{key}={value}"))
}

fn is_on(pod: &Pod, node: &str) -> bool {
    pod.spec.as_ref().and_then(|spec| spec.node_name.as_deref()) == Some(node)
}

impl<A: Address> Policies<A> {
    /// What `policies` ask of the node called `node`, with all pods and namespaces there are.
    #[must_use]
    pub fn new(
        policies: &[Arc<NetworkPolicy>],
        pods: &[Arc<Pod>],
        namespaces: &[Arc<Namespace>],
        node: &str,
    ) -> Self {
        let pods: Vec<Seen<'_, A>> = pods.iter().filter_map(|pod| Seen::new(pod)).collect();
        let chosen: Vec<(&NetworkPolicy, LabelSelector)> = policies
            .iter()
            .filter_map(|p| {
                let all = meta::LabelSelector::default();
                let spec = p.spec.as_ref()?;
                Some((&**p, selector(spec.pod_selector.as_ref().unwrap_or(&all))))
            })
            .collect();
        let mut made = Self::default();
        let mut built: BTreeMap<ChainInputs<'_>, String> = BTreeMap::new();
        let mut rules_left_by_namespace: BTreeMap<&str, usize> = BTreeMap::new();
        for pod in pods.iter().filter(|seen| is_on(seen.pod, node)) {
            made.known.insert(pod.address);
            for way in [Way::In, Way::Out] {
                let mine = chosen.iter().enumerate().filter(|(_, (policy, selector))| {
                    policy.metadata.namespace.as_deref() == Some(pod.namespace)
                        && applies(policy, way)
                        && selects(selector, pod.pod.metadata.labels.as_ref())
                });
                let policies: Vec<usize> = mine.map(|(position, _)| position).collect();
                if policies.is_empty() {
                    continue;
                }

                let inputs = ChainInputs { way, policies, named_ports: pod.named_ports() };
                let chain = built.entry(inputs).or_insert_with_key(|inputs| {
                    let policies = inputs.policies.iter().map(|position| chosen[*position].0);
                    let rules_left =
                        rules_left_by_namespace.entry(pod.namespace).or_insert(NAMESPACE_RULES_MAX);
                    made.add_chain(policies, way, pod, &pods, namespaces, rules_left)
                });
                made.isolated.insert((way, pod.address), chain.clone());
            }
        }
        made
    }

    /// Adds the chain of one pod and direction, and returns its name. Subtracts its rules from
    /// `namespace_rules_left`.
    fn add_chain<'p>(
        &mut self,
        policies: impl Iterator<Item = &'p NetworkPolicy>,
        way: Way,
        own: &Seen<'_, A>,
        pods: &[Seen<'_, A>],
        namespaces: &[Arc<Namespace>],
        namespace_rules_left: &mut usize,
    ) -> String {
        let limit = CHAIN_RULES_MAX.min(*namespace_rules_left);
        let mut chain = ChainBuilder { passes: Vec::new(), rules_left: limit, is_truncated: false };
        for policy in policies {
            self.rules(policy, way, own, pods, namespaces, &mut chain);
            if chain.is_truncated {
                self.truncated.insert(Key::of(&policy.metadata), reference(policy));
            }
        }
        *namespace_rules_left -= limit - chain.rules_left;

        let name = named(if way == Way::In { "in" } else { "out" }, &chain.passes);
        self.chains.insert(name.clone(), chain.passes);
        name
    }

    /// Adds what one policy lets pass.
    fn rules(
        &mut self,
        policy: &NetworkPolicy,
        way: Way,
        own: &Seen<'_, A>,
        pods: &[Seen<'_, A>],
        namespaces: &[Arc<Namespace>],
        chain: &mut ChainBuilder<A>,
    ) {
        let Some(spec) = &policy.spec else { return };
        let into = spec.ingress.iter().flatten().map(|r| (r.from.as_ref(), r.ports.as_ref()));
        let out = spec.egress.iter().flatten().map(|r| (r.to.as_ref(), r.ports.as_ref()));
        let rules: Vec<_> = if way == Way::In { into.collect() } else { out.collect() };
        for (peers, ports) in rules {
            let all = [None];
            let peers: Vec<Option<&NetworkPolicyPeer>> = match peers.filter(|p| !p.is_empty()) {
                Some(peers) => peers.iter().map(Some).collect(),
                None => all.to_vec(),
            };
            for peer in peers {
                let peer_bytes = serde_json::to_vec(&peer).map_or(0, |json| json.len());
                let weight = 1 + peer_bytes / PEER_BYTES_PER_RULE;
                let sets_before = self.sets.len();

                let ports = ports.map(Vec::as_slice).unwrap_or_default();
                if ports.is_empty() && chain.reserve(weight) {
                    let peers = self.peers(own.namespace, peer, pods, namespaces, None);
                    chain.passes.extend(peers.map(|peers| Pass { peers, ports: None }));
                }
                for port in ports {
                    if !chain.reserve(weight) {
                        break;
                    }
                    self.port(own, way, peer, weight, port, pods, namespaces, chain);
                }

                let new_sets = self.sets.len() - sets_before;
                if !chain.reserve(new_sets * (pods.len() / PODS_PER_RULE)) {
                    return;
                }
            }
        }
    }

    /// Adds what passes between a pod and a peer at one port. A name of a port means what the pod that is asked calls so.
    #[allow(clippy::too_many_arguments)] // two pods, their world, and where to
    fn port(
        &mut self,
        own: &Seen<'_, A>,
        way: Way,
        peer: Option<&NetworkPolicyPeer>,
        peer_weight: usize,
        port: &NetworkPolicyPort,
        pods: &[Seen<'_, A>],
        namespaces: &[Arc<Namespace>],
        chain: &mut ChainBuilder<A>,
    ) {
        let Some(protocol) = Protocol::read(port.protocol.as_deref()) else { return };
        let number = |number: i32| u16::try_from(number).ok();
        let named = match &port.port {
            None => {
                let peers = self.peers(own.namespace, peer, pods, namespaces, None);
                chain.passes.extend(
                    peers.map(|peers| Pass { peers, ports: Some((protocol, 0, u16::MAX)) }),
                );
                return;
            }
            Some(IntOrString::Int(first)) => {
                let Some(first) = number(*first) else { return };
                let last = port.end_port.and_then(number).unwrap_or(first);
                let peers = self.peers(own.namespace, peer, pods, namespaces, None);
                chain.passes.extend(
                    peers.map(|peers| Pass { peers, ports: Some((protocol, first, last)) }),
                );
                return;
            }
            Some(IntOrString::String(name)) => name.as_str(),
        };
        let numbers: BTreeSet<u16> = match way {
            Way::In => own.port(named, protocol).into_iter().collect(),
            Way::Out => pods.iter().filter_map(|pod| pod.port(named, protocol)).collect(),
        };
        for number in numbers {
            if !chain.reserve(peer_weight) {
                return;
            }
            let asked = (way == Way::Out).then_some((named, protocol, number));
            let peers = self.peers(own.namespace, peer, pods, namespaces, asked);
            chain
                .passes
                .extend(peers.map(|peers| Pass { peers, ports: Some((protocol, number, number)) }));
        }
    }

    /// The peers that a rule of a policy in `namespace` names. Of pods only those that call a port so, if one is `asked` for.
    fn peers(
        &mut self,
        namespace: &str,
        peer: Option<&NetworkPolicyPeer>,
        pods: &[Seen<'_, A>],
        namespaces: &[Arc<Namespace>],
        asked: Option<(&str, Protocol, u16)>,
    ) -> Option<Peers<A>> {
        if let Some(block) = peer.and_then(|peer| peer.ip_block.as_ref()) {
            let except = block.except.iter().flatten().filter_map(|block| range(block));
            return Some(Peers::Block(range(&block.cidr)?, except.collect()));
        }
        if peer.is_none() && asked.is_none() {
            return Some(Peers::All);
        }
        let name = named("pods", &(namespace, peer, asked));
        if !self.sets.contains_key(&name) {
            let read = |s: Option<&meta::LabelSelector>| s.map(selector);
            let inside = read(peer.and_then(|peer| peer.namespace_selector.as_ref()));
            let labels = read(peer.and_then(|peer| peer.pod_selector.as_ref()));
            let places: BTreeSet<&str> = match (&inside, peer) {
                // Without a selector of namespaces, pods of the policy's own are meant; without a peer, all.
                (None, Some(_)) => BTreeSet::from([namespace]),
                (selector, _) => {
                    let fits = |n: &&Arc<Namespace>| {
                        selector.as_ref().is_none_or(|s| selects(s, n.metadata.labels.as_ref()))
                    };
                    let fitting = namespaces.iter().filter(fits);
                    fitting.filter_map(|n| n.metadata.name.as_deref()).collect()
                }
            };
            let meant = pods.iter().filter(|pod| {
                places.contains(pod.namespace)
                    && labels.as_ref().is_none_or(|s| selects(s, pod.pod.metadata.labels.as_ref()))
                    && asked.is_none_or(|(name, protocol, number)| {
                        pod.port(name, protocol) == Some(number)
                    })
            });
            self.sets.insert(name.clone(), meant.map(|pod| pod.address).collect());
        }
        Some(Peers::Set(name))
    }
}

/// A change of the kernel's rules; a list of them is applied in order, all or none.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum Op<A = Ipv4Addr> {
    /// Make a set.
    AddSet(String),
    /// Put addresses into a set.
    Put(String, Vec<A>),
    /// Take addresses out of it.
    Take(String, Vec<A>),
    /// Remove a set that no rule names.
    RemoveSet(String),
    /// Make a chain.
    AddChain(String, Vec<Pass<A>>),
    /// Remove a chain that nothing leads to.
    RemoveChain(String),
    /// Let a chain decide about a pod.
    Isolate(Way, A, String),
    /// Stop that.
    Free(Way, A),
}

/// The set of [`Policies::known`].
pub const KNOWN: &str = "known";

/// What turns the rules `old` into `new`: nothing is named before it is made, nor removed while it is named.
#[must_use]
pub fn diff<A: Address>(old: &Policies<A>, new: &Policies<A>) -> Vec<Op<A>> {
    let mut ops = Vec::new();
    let none = BTreeSet::new();
    let mut members = |name: &str, before: &BTreeSet<A>, now: &BTreeSet<A>| {
        let gone: Vec<A> = before.difference(now).copied().collect();
        let come: Vec<A> = now.difference(before).copied().collect();
        let take = (!gone.is_empty()).then(|| Op::Take(name.to_owned(), gone));
        let put = (!come.is_empty()).then(|| Op::Put(name.to_owned(), come));
        ops.extend(take.into_iter().chain(put));
    };
    members(KNOWN, &old.known, &new.known);
    for (name, now) in new.sets.iter().filter(|(name, _)| old.sets.contains_key(*name)) {
        members(name, &old.sets[name], now);
    }
    for (name, now) in new.sets.iter().filter(|(name, _)| !old.sets.contains_key(*name)) {
        ops.push(Op::AddSet(name.clone()));
        let put: Vec<A> = now.difference(&none).copied().collect();
        ops.extend((!put.is_empty()).then(|| Op::Put(name.clone(), put)));
    }
    let fresh = new.chains.iter().filter(|(name, _)| !old.chains.contains_key(*name));
    ops.extend(fresh.map(|(name, passes)| Op::AddChain(name.clone(), passes.clone())));
    for ((way, pod), chain) in &old.isolated {
        if new.isolated.get(&(*way, *pod)) != Some(chain) {
            ops.push(Op::Free(*way, *pod));
        }
    }
    for ((way, pod), chain) in &new.isolated {
        if old.isolated.get(&(*way, *pod)) != Some(chain) {
            ops.push(Op::Isolate(*way, *pod, chain.clone()));
        }
    }
    let stale = old.chains.keys().filter(|name| !new.chains.contains_key(*name));
    ops.extend(stale.map(|name| Op::RemoveChain(name.clone())));
    let stale = old.sets.keys().filter(|name| !new.sets.contains_key(*name));
    ops.extend(stale.map(|name| Op::RemoveSet(name.clone())));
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
    fn policies<A: Address>(specs: &[Value]) -> Policies<A> {
        let mut pods = Vec::new();
        for (i, (namespace, name)) in
            [("x", "a"), ("x", "b"), ("y", "a"), ("y", "b")].into_iter().enumerate()
        {
            let ports =
                json!([{"name": "web", "containerPort": if name == "a" { 80 } else { 81 }}]);
            pods.push(Arc::new(
                serde_json::from_value(json!({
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
            Arc::new(serde_json::from_value(space).unwrap())
        };
        let policy = |spec: &Value| {
            let policy = json!({"metadata": {"namespace": "x", "name": "p"}, "spec": spec});
            Arc::new(serde_json::from_value(policy).unwrap())
        };
        let specs: Vec<_> = specs.iter().map(policy).collect();
        Policies::new(&specs, &pods, &[space("x"), space("y")], "n")
    }

    /// Whether a packet passes both pods' policies, by the last parts of their addresses.
    fn passes<A: Address>(policies: &Policies<A>, from: u8, to: u8, port: u16) -> bool {
        let (from, to) = (address::<A>(from), address::<A>(to));
        let let_by = |way: Way, own: A, other: A| {
            let Some(chain) = policies.isolated.get(&(way, own)) else { return true };
            policies.chains[chain].iter().any(|pass| {
                let peer = match &pass.peers {
                    Peers::All => true,
                    Peers::Set(name) => policies.sets[name].contains(&other),
                    Peers::Block(range, except) => {
                        let inside = |r: &Cidr<A>| r.contains(other);
                        inside(range) && !except.iter().any(inside)
                    }
                };
                peer && pass.ports.is_none_or(|(protocol, first, last)| {
                    protocol == Protocol::Tcp && (first..=last).contains(&port)
                })
            })
        };
        let_by(Way::Out, from, to) && let_by(Way::In, to, from)
    }

    /// The truth table as text: rows are senders, columns receivers.
    fn table(specs: &[Value], port: u16) -> String {
        table_of::<Ipv4Addr>(specs, port)
    }

    fn table_of<A: Address>(specs: &[Value], port: u16) -> String {
        let policies = policies::<A>(specs);
        let row = |from: u8| -> String {
            (1..=4).map(|to| if passes(&policies, from, to, port) { 'X' } else { '.' }).collect()
        };
        (1..=4).map(row).collect::<Vec<_>>().join(" ")
    }

    #[test]
    fn policies_isolate_and_let_through() {
        let a = json!({"matchLabels": {"pod": "a"}});
        let y = json!({"matchLabels": {"ns": "y"}});
        assert_eq!(table(&[], 80), "XXXX XXXX XXXX XXXX");
        // Nobody reaches x, and x reaches nobody.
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
        // Policies add up.
        let both = [json!({"podSelector": a}), from(json!([{"podSelector": a}]))];
        assert_eq!(table(&both, 80), "XXXX .XXX .XXX .XXX");
    }

    #[test]
    fn each_family_has_its_own_table() {
        let a = json!({"matchLabels": {"pod": "a"}});
        let from = |from: Value| [json!({"podSelector": a, "ingress": [{"from": [from]}]})];
        let (open, shut) = ("XXXX XXXX XXXX XXXX", ".XXX .XXX .XXX .XXX");
        for (peer, four, six) in [
            (json!({"podSelector": a}), "XXXX .XXX .XXX .XXX", "XXXX .XXX .XXX .XXX"),
            (json!({"ipBlock": {"cidr": "0.0.0.0/0"}}), open, shut),
            (json!({"ipBlock": {"cidr": "::/0"}}), shut, open),
            (
                json!({"ipBlock": {"cidr": "fd00::/125", "except": ["fd00::2/127"]}}),
                shut,
                "XXXX .XXX .XXX XXXX",
            ),
        ] {
            let policy = from(peer.clone());
            assert_eq!(table(&policy, 80), four, "{peer}");
            assert_eq!(table_of::<Ipv6Addr>(&policy, 80), six, "{peer}");
        }
    }

    #[test]
    fn ports_are_numbers_ranges_and_names() {
        let ports = |ports: Value| json!({"podSelector": {}, "ingress": [{"ports": ports}]});
        let open = "XXXX XXXX XXXX XXXX";
        let shut = "..XX ..XX ..XX ..XX";
        for (list, port, wanted) in [
            (json!([{"port": 80}]), 80, open),
            (json!([{"port": 80}]), 81, shut),
            (json!([{"port": 80, "endPort": 81}]), 81, open),
            (json!([{"port": 80, "protocol": "UDP"}]), 80, shut),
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
    fn a_pod_that_comes_changes_sets_and_no_rule() {
        let spec = [json!({"podSelector": {}, "ingress": [{"from": [{"podSelector": {}}]}]})];
        let whole = policies::<Ipv4Addr>(&spec);
        let mut before = whole.clone();
        let pod = Ipv4Addr::new(10, 0, 0, 2);
        before.known.remove(&pod);
        before.isolated.remove(&(Way::In, pod));
        for set in before.sets.values_mut() {
            set.remove(&pod);
        }
        let (set, chain) = (whole.sets.keys().next().unwrap(), whole.chains.keys().next().unwrap());
        let wanted = [
            Op::Put(KNOWN.to_owned(), vec![pod]),
            Op::Put(set.clone(), vec![pod]),
            Op::Isolate(Way::In, pod, chain.clone()),
        ];
        assert_eq!(diff(&before, &whole), wanted);
        assert_eq!(diff(&whole, &whole), []);
        let undone = diff(&whole, &Policies::default());
        assert_eq!(undone.last(), Some(&Op::RemoveSet(set.clone())));
    }

    #[test]
    fn policies_for_other_pods_are_not_looked_at() {
        let metadata = json!({"namespace": "x", "labels": {"a": "1", "b": "2"}});
        let pod = json!({"metadata": metadata, "spec": {"nodeName": "n", "containers": []}});
        let pods = [Arc::new(serde_json::from_value::<Pod>(pod).unwrap())];
        for (namespace, selector, found) in [
            ("x", json!({}), true),
            ("x", json!({"matchLabels": {"b": "2"}}), true),
            ("x", json!({"matchExpressions": [{"key": "a", "operator": "Exists"}]}), true),
            ("x", json!({"matchLabels": {"a": "2"}}), false),
            ("y", json!({}), false),
        ] {
            let policy =
                json!({"metadata": {"namespace": namespace}, "spec": {"podSelector": selector}});
            let under = required_label(&serde_json::from_value(policy).unwrap());
            assert_eq!(labels_on("n", &pods).contains(&under[0]), found, "{under:?}");
        }
        assert!(labels_on("other", &pods).is_empty());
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
        assert!(!passes(&policies, 3, 1, 80));
    }
}
