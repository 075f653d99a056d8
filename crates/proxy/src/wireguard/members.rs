//! The nodes as WireGuard sees them.
//!
//! A node writes its own annotation and addresses, so these are claims. It can change neither its
//! pod CIDRs nor the labels that make it a relay.

use std::collections::{BTreeMap, BTreeSet};
use std::net::{IpAddr, SocketAddr};
use std::sync::Arc;

use collect_btree::CollectBTree as _;
use ipnet::IpNet;
use k8s_openapi::api::core::v1::Node;
use well_known::annotations::ROTATE_WIREGUARD_KEY;
use well_known::labels::FLEET;
use well_known::wireguard::{NodeState, Phase, RELAY_LABEL};

use super::keys::PublicKey;
use crate::pod_network::{internal_ips, pod_cidrs, wireguard_state};

const CONTROL_PLANE_LABEL: &str = "node-role.kubernetes.io/control-plane";

/// The Node fields that are read.
pub(super) const NODE_FIELDS: [&str; 8] = [
    "metadata.name",
    "metadata.annotations",
    "metadata.creationTimestamp",
    "metadata.deletionTimestamp",
    "metadata.labels",
    "spec.podCIDR",
    "spec.podCIDRs",
    "status.addresses",
];

/// A node that has pod CIDRs and is not being deleted.
#[derive(Debug, Clone)]
pub(super) struct Member {
    /// At least one.
    pub(super) cidrs: Vec<IpNet>,
    /// Its own addresses: at most one for each family of the cluster, the primary one first.
    pub(super) addresses: Vec<IpAddr>,
    /// Where it says that it listens.
    pub(super) endpoints: Vec<SocketAddr>,
    /// Whether it is trusted to forward for other nodes.
    pub(super) is_relay: bool,
    pub(super) state: Option<NodeState>,
    /// `None` if the published key is missing, malformed or another node's.
    pub(super) key: Option<PublicKey>,
    pub(super) next_key: Option<PublicKey>,
    pub(super) rotation_request: Option<String>,
}

impl Member {
    fn new(node: &Node, cluster_cidrs: &[IpNet]) -> Option<Self> {
        let label = |name| node.metadata.labels.as_ref()?.get(name).map(String::as_str);
        let mut cidrs = pod_cidrs(node);
        cidrs.retain(|cidr| cluster_cidrs.iter().any(|cluster| cluster.contains(cidr)));
        if cidrs.is_empty() || node.metadata.deletion_timestamp.is_some() || label(FLEET).is_some()
        {
            return None;
        }

        // An endpoint inside the pod network would send WireGuard's packets through itself.
        let is_remote = |ip: &IpAddr| {
            let ip = ip.to_canonical();
            let is_pod = cluster_cidrs.iter().any(|cidr| cidr.contains(&ip));
            !(is_pod || ip.is_loopback() || ip.is_unspecified() || ip.is_multicast())
        };
        let of_family = |cidr: &IpNet| {
            internal_ips(node).filter(is_remote).find(|ip| ip.is_ipv4() == cidr.addr().is_ipv4())
        };
        let addresses: Vec<IpAddr> = cluster_cidrs.iter().filter_map(of_family).collect();

        let state = wireguard_state(node);
        let mut endpoints = Vec::new();
        if let Some(state) = &state {
            let public = state.endpoint.filter(|endpoint| is_remote(&endpoint.ip()));
            endpoints.extend(addresses.iter().map(|ip| SocketAddr::new(*ip, state.port)));
            endpoints
                .extend(public.map(|endpoint| {
                    SocketAddr::new(endpoint.ip().to_canonical(), endpoint.port())
                }));
        }

        let annotations = node.metadata.annotations.as_ref();
        Some(Self {
            cidrs,
            addresses,
            endpoints,
            is_relay: label(RELAY_LABEL)
                .map_or(label(CONTROL_PLANE_LABEL).is_some(), |value| value == "true"),
            key: state.as_ref().and_then(|state| PublicKey::from_base64(&state.key)),
            next_key: state
                .as_ref()
                .and_then(|state| PublicKey::from_base64(state.next_key.as_ref()?)),
            state,
            rotation_request: annotations
                .and_then(|all| all.get(ROTATE_WIREGUARD_KEY.name))
                .cloned(),
        })
    }

    /// Returns its address on the WireGuard interface.
    pub(super) fn tunnel_address(&self) -> IpAddr {
        self.cidrs[0].addr()
    }

    pub(super) fn phase(&self) -> Option<Phase> {
        self.state.as_ref().map(|state| state.phase)
    }

    /// Returns the relays that it says it reaches.
    pub(super) fn relays(&self) -> &[String] {
        self.state.as_ref().map_or(&[], |state| &state.relays)
    }
}

/// All members of the pod network.
#[derive(Debug, Default)]
pub(super) struct Members {
    pub(super) local: Option<Member>,
    pub(super) others: BTreeMap<String, Member>,
    /// The keys of other nodes, including those that are not members.
    taken_keys: BTreeSet<PublicKey>,
}

impl Members {
    pub(super) fn new(nodes: &[Arc<Node>], local_name: &str, cluster_cidrs: &[IpNet]) -> Self {
        let mut all = Vec::new();
        let mut taken_keys = BTreeSet::new();
        for node in nodes {
            let name = node.metadata.name.clone().unwrap_or_default();
            let created = node.metadata.creation_timestamp.as_ref().map(|time| time.0);

            match Member::new(node, cluster_cidrs) {
                Some(member) => all.push((member, created, name)),
                None if name == local_name => {}
                None => {
                    let keys = wireguard_state(node).map(|state| [Some(state.key), state.next_key]);
                    let keys = keys.into_iter().flatten().flatten();
                    taken_keys.extend(keys.filter_map(|key| PublicKey::from_base64(&key)));
                }
            }
        }

        // The API server rejects a key that is in use, but two of them may accept the same one at
        // the same moment. All nodes then agree on its owner, and the other one replaces its key.
        all.sort_by_cached_key(|(member, created, name)| {
            (!member.is_relay, *created, name.clone())
        });
        let mut taken = BTreeSet::new();
        for (member, ..) in &mut all {
            member.key = member.key.filter(|key| taken.insert(*key));
        }
        for (member, ..) in &mut all {
            member.next_key = member.next_key.filter(|key| taken.insert(*key));
        }

        let mut others = all.into_iter().map(|(member, _, name)| (name, member)).collect_map();
        let local = others.remove(local_name);
        taken_keys
            .extend(others.values().flat_map(|member| [member.key, member.next_key]).flatten());
        Self { local, others, taken_keys }
    }

    /// Returns whether `key` belongs to another node.
    pub(super) fn is_taken(&self, key: PublicKey) -> bool {
        self.taken_keys.contains(&key)
    }

    /// Returns whether the switch-over has finished. That is so once every node reaches all the
    /// others, and each node then says so, which tells those that join later.
    ///
    /// One worker's word is not enough, because the nodes without a key would be cut off. A cluster
    /// may have no relay, so most of the other nodes together are believed too.
    pub(super) fn is_switched_over(&self, reaches_all: bool) -> bool {
        let is_enforced = |member: &&Member| member.phase() == Some(Phase::Enforced);
        let is_ready =
            |member: &Member| matches!(member.phase(), Some(Phase::Ready | Phase::Enforced));

        let mut trusted = self.others.values().filter(|member| member.is_relay).chain(&self.local);
        let enforcing = self.others.values().filter(is_enforced).count();

        trusted.any(|member| is_enforced(&member))
            || enforcing > (self.others.len() / 2).max(1)
            || (self.local.is_some() && reaches_all && self.others.values().all(is_ready))
    }

    /// Returns whether encryption is turned on for any other node.
    pub(super) fn is_encryption_wanted(&self) -> bool {
        self.others.values().filter_map(Member::phase).any(|phase| phase != Phase::Leaving)
    }
}

/// Returns whether the parts of a node that are read are unchanged.
pub(super) fn same_member(old: &Node, new: &Node) -> bool {
    crate::predicates::same_node(old, new)
        && old.metadata.labels == new.metadata.labels
        && old.metadata.deletion_timestamp == new.metadata.deletion_timestamp
}
