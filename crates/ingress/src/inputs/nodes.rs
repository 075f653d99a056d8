//! The nodes, as far as routing depends on them.

use std::collections::{BTreeMap, BTreeSet};
use std::net::IpAddr;

use client::{Cache, ingress_ports};
use collect_btree::CollectBTree as _;
use ipnet::{IpAdd as _, IpNet};
use k8s_openapi::api::core::v1::Node;
use k8s_openapi::api::discovery::v1::EndpointSlice;

/// The fields that [`NodeInfo`] is made from.
pub(crate) const FIELDS: [&str; 5] = [
    "metadata.labels",
    "spec.podCIDRs",
    "status.addresses",
    "status.conditions.status",
    "status.conditions.type",
];

#[derive(Debug, PartialEq, Eq)]
pub(crate) struct NodeInfo {
    /// At most one per IP family.
    pub(crate) internal_ips: Vec<IpAddr>,
    pub(crate) is_ready: bool,
    /// Whether the node serves traffic.
    pub(crate) is_ingress: bool,
    pub(super) is_selected_worker: bool,
    pub(super) addresses: Vec<IpAddr>,
    pub(super) pod_cidrs: Vec<IpNet>,
}

impl NodeInfo {
    pub(crate) fn of(node: &Node) -> Self {
        let status = node.status.clone().unwrap_or_default();
        let addresses = status.addresses.unwrap_or_default();
        let internal = well_known::node_addresses::cluster_addresses(node);
        let internal: Vec<IpAddr> = internal.filter_map(|address| address.parse().ok()).collect();
        let first = |is_ipv4| internal.iter().copied().find(|ip| ip.is_ipv4() == is_ipv4);
        let pod_cidrs = node.spec.iter().flat_map(|spec| spec.pod_cidrs.iter().flatten());

        Self {
            internal_ips: [first(true), first(false)].into_iter().flatten().collect(),
            is_ready: status
                .conditions
                .iter()
                .flatten()
                .any(|condition| condition.type_ == "Ready" && condition.status == "True"),
            is_ingress: ingress_ports::is_ingress_node(node),
            is_selected_worker: ingress_ports::is_selected_worker(node),
            addresses: addresses
                .iter()
                .filter_map(|address| address.address.parse().ok())
                .collect(),
            pod_cidrs: pod_cidrs.filter_map(|cidr| cidr.parse().ok()).collect(),
        }
    }
}

pub(crate) struct Nodes {
    pub(crate) by_name: BTreeMap<String, NodeInfo>,
    pub(crate) local_name: String,
    pub(super) api_servers: BTreeSet<IpAddr>,
}

impl Nodes {
    pub(super) fn read(cache: &Cache, local_name: &str) -> Self {
        let nodes = cache.list::<Node>();
        let by_name = nodes
            .iter()
            .map(|node| (node.metadata.name.clone().unwrap_or_default(), NodeInfo::of(node)));

        let slice = cache.get::<EndpointSlice>("default", "kubernetes");
        let endpoints = slice.iter().flat_map(|slice| slice.endpoints.iter().flatten());
        let api_servers = endpoints
            .flat_map(|endpoint| &endpoint.addresses)
            .filter_map(|address| address.parse().ok());
        Self {
            by_name: by_name.collect_map(),
            local_name: local_name.to_owned(),
            api_servers: api_servers.collect_set(),
        }
    }

    /// Returns the addresses of all nodes and pods.
    pub(crate) fn cluster_networks(&self) -> Vec<IpNet> {
        let hosts = self.by_name.values().flat_map(|node| &node.addresses).chain(&self.api_servers);
        let pods = self.by_name.values().flat_map(|node| node.pod_cidrs.iter().copied());
        hosts.copied().map(IpNet::from).chain(pods).collect()
    }

    pub(crate) fn has_selected_workers(&self) -> bool {
        self.by_name.values().any(|node| node.is_selected_worker)
    }

    /// Returns the address to connect from, if `endpoint` is a pod on another node. It is the first
    /// of this node's pod CIDR, which the proxies' NetworkPolicy rules take for the controller.
    pub(super) fn source_address(&self, node: Option<&str>, endpoint: IpAddr) -> Option<IpAddr> {
        let remote = self.by_name.get(node.filter(|name| *name != self.local_name)?)?;
        remote.pod_cidrs.iter().find(|cidr| cidr.contains(&endpoint))?;

        let mut own = self.by_name.get(&self.local_name)?.pod_cidrs.iter().map(gateway_address);
        own.find(|address| address.is_ipv4() == endpoint.is_ipv4())
    }
}

/// Returns the address that a node has in its pod CIDR.
pub(super) fn gateway_address(cidr: &IpNet) -> IpAddr {
    match cidr.network() {
        IpAddr::V4(base) => base.saturating_add(1_u32).into(),
        IpAddr::V6(base) => base.saturating_add(1_u128).into(),
    }
}
