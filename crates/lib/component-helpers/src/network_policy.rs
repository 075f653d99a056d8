//! What the fields of a NetworkPolicy mean. The proxy enforces these rules, and `why` explains them.
//!
//! A pod that any policy selects is isolated in that policy's directions, and then needs a rule that
//! allows the connection. Specified by
//! <https://kubernetes.io/docs/reference/kubernetes-api/policy-resources/network-policy-v1/>.

use std::net::IpAddr;
use std::ops::RangeInclusive;

use ipnet::IpNet;
use k8s_openapi::api::core::v1::PodSpec;
use k8s_openapi::api::networking::v1::{
    IPBlock, NetworkPolicyPeer, NetworkPolicyPort, NetworkPolicySpec,
};
use k8s_openapi::apimachinery::pkg::util::intstr::IntOrString;

use crate::label_selector::{self, Labels};

/// The direction of traffic, relative to the pod.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub enum Direction {
    /// Traffic to the pod.
    Ingress,
    /// Traffic from the pod.
    Egress,
}

impl Direction {
    /// Returns its name in `policyTypes`.
    #[must_use]
    pub fn policy_type(self) -> &'static str {
        if self == Self::Egress { "Egress" } else { "Ingress" }
    }

    /// Returns the name of a rule's list of peers.
    #[must_use]
    pub fn preposition(self) -> &'static str {
        if self == Self::Egress { "to" } else { "from" }
    }
}

/// An ingress or egress rule.
#[derive(Debug, Clone, Copy)]
pub struct Rule<'a> {
    /// The sources or destinations. An empty list allows all.
    pub peers: &'a [NetworkPolicyPeer],
    /// The destination ports. An empty list allows all.
    pub ports: &'a [NetworkPolicyPort],
}

impl<'a> Rule<'a> {
    fn new(peers: Option<&'a [NetworkPolicyPeer]>, ports: Option<&'a [NetworkPolicyPort]>) -> Self {
        Self { peers: peers.unwrap_or_default(), ports: ports.unwrap_or_default() }
    }

    /// Returns whether the rule allows a port of `server`, which is `None` unless that is a pod.
    #[must_use]
    pub fn allows_port(&self, server: Option<&PodSpec>, protocol: &str, port: u16) -> bool {
        let allows = |entry: &NetworkPolicyPort| {
            protocol_or_tcp(entry.protocol.as_deref()) == protocol
                && port_range(entry, server).is_some_and(|range| range.contains(&port))
        };
        self.ports.is_empty() || self.ports.iter().any(allows)
    }
}

/// Returns a policy's rules for one direction.
#[must_use]
pub fn rules(spec: &NetworkPolicySpec, direction: Direction) -> Vec<Rule<'_>> {
    match direction {
        Direction::Ingress => {
            let rules = spec.ingress.iter().flatten();
            rules.map(|rule| Rule::new(rule.from.as_deref(), rule.ports.as_deref())).collect()
        }
        Direction::Egress => {
            let rules = spec.egress.iter().flatten();
            rules.map(|rule| Rule::new(rule.to.as_deref(), rule.ports.as_deref())).collect()
        }
    }
}

/// Returns whether a policy isolates a pod of its namespace. Without `policyTypes`, it covers
/// ingress, and egress if it has egress rules.
#[must_use]
pub fn isolates(spec: &NetworkPolicySpec, direction: Direction, labels: Option<&Labels>) -> bool {
    let applies = match spec.policy_types.as_deref().unwrap_or_default() {
        [] => direction == Direction::Ingress || !rules(spec, direction).is_empty(),
        types => types.iter().any(|name| name == direction.policy_type()),
    };
    applies && spec.pod_selector.iter().all(|selector| label_selector::matches(selector, labels))
}

/// Returns whether the `podSelector` of a peer matches. The caller checks the pod's namespace.
#[must_use]
pub fn selects_pod(peer: &NetworkPolicyPeer, labels: Option<&Labels>) -> bool {
    peer.pod_selector.iter().all(|selector| label_selector::matches(selector, labels))
}

/// Returns whether an address is in the CIDR of an `ipBlock`, and in none of its exceptions.
#[must_use]
pub fn block_contains(block: &IPBlock, address: IpAddr) -> bool {
    let contains = |cidr: &String| cidr.parse::<IpNet>().is_ok_and(|cidr| cidr.contains(&address));
    contains(&block.cidr) && !block.except.iter().flatten().any(contains)
}

/// Returns the ports of `server` that `entry` allows, or `None` if it has no port of that name.
#[must_use]
pub fn port_range(
    entry: &NetworkPolicyPort,
    server: Option<&PodSpec>,
) -> Option<RangeInclusive<u16>> {
    let number = |number: i32| u16::try_from(number).ok();
    match &entry.port {
        None => Some(0..=u16::MAX),
        Some(IntOrString::Int(first)) => {
            Some(number(*first)?..=number(entry.end_port.unwrap_or(*first))?)
        }
        Some(IntOrString::String(name)) => {
            let protocol = protocol_or_tcp(entry.protocol.as_deref());
            let mut ports =
                server?.containers.iter().flat_map(|container| &container.ports).flatten();
            let declared = ports.find(|port| {
                port.name.as_ref() == Some(name)
                    && protocol_or_tcp(port.protocol.as_deref()) == protocol
            })?;
            number(declared.container_port).map(|port| port..=port)
        }
    }
}

fn protocol_or_tcp(protocol: Option<&str>) -> &str {
    protocol.filter(|name| !name.is_empty()).unwrap_or("TCP")
}
