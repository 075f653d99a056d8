//! Where the backends' pods run, and how to test the paths to them.

use std::collections::{BTreeMap, BTreeSet};
use std::net::SocketAddr;

use client::Key;

use super::nodes::{Nodes, gateway_address};
use crate::routing::backend::Endpoint;

/// Maximum number of other nodes that are probed.
const PEERS_MAX: usize = 16;

/// Maximum number of pods per node that may be probed. Each is of another namespace, so that one
/// tenant's NetworkPolicy does not decide.
const SAMPLES_MAX: usize = 4;

/// A port on which the kernel refuses connections, so that a probe wakes no process.
const DISCARD_PORT: u16 = 9;

/// The port that a firewall between nodes is the most likely to allow.
const NODE_AGENT_PORT: u16 = 10250;

#[derive(Debug, Clone, Default)]
pub(crate) struct Topology {
    pub(crate) local_name: String,
    /// Other ready nodes. Those that serve routes are chosen first.
    pub(crate) peers: BTreeMap<String, Peer>,
    /// The nodes with ready endpoints of each Service that has any.
    pub(crate) backends: BTreeMap<Key, BTreeSet<String>>,
    /// Some ready pods, by node and namespace.
    samples: BTreeMap<String, BTreeMap<String, Endpoint>>,
}

#[derive(Debug, Clone)]
pub(crate) struct Peer {
    /// Its own address in the pod network.
    pub(crate) pod_gateway: Option<Endpoint>,
    pub(crate) agent: Option<Endpoint>,
    pub(crate) is_ingress: bool,
}

impl Topology {
    pub(super) fn new(nodes: &Nodes) -> Self {
        let mut others = Vec::from_iter(&nodes.by_name);
        others.retain(|(name, node)| node.is_ready && **name != nodes.local_name);
        others.sort_by_key(|(_, node)| !node.is_ingress);

        let mut peers = BTreeMap::new();
        for (name, node) in others.into_iter().take(PEERS_MAX) {
            let pod_gateway = node.pod_cidrs.first().map(gateway_address).map(|ip| Endpoint {
                source: nodes.source_address(Some(name), ip),
                ..SocketAddr::new(ip, DISCARD_PORT).into()
            });
            let agent =
                node.internal_ips.first().map(|ip| SocketAddr::new(*ip, NODE_AGENT_PORT).into());
            peers.insert(name.clone(), Peer { pod_gateway, agent, is_ingress: node.is_ingress });
        }

        Self { local_name: nodes.local_name.clone(), peers, ..Self::default() }
    }

    /// Records a ready endpoint of a Service.
    pub(super) fn add(&mut self, service: &Key, node: &str, endpoint: Endpoint) {
        if self.backends.get(service).is_some_and(|nodes| nodes.contains(node)) {
            return;
        }
        self.backends.entry(service.clone()).or_default().insert(node.to_owned());

        let samples = self.samples.entry(node.to_owned()).or_default();
        if samples.len() < SAMPLES_MAX {
            samples.insert(service.namespace.clone(), endpoint);
        }
    }

    /// Returns some ready pods of a node.
    pub(crate) fn samples(&self, node: &str) -> Vec<Endpoint> {
        self.samples.get(node).into_iter().flat_map(BTreeMap::values).copied().collect()
    }
}
