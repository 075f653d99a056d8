//! The TCP ports that the built-in Ingress controller has claimed on its hosts.
//!
//! A Service or `hostPort` with such a port would take the controller's traffic. The controller
//! claims each port that nothing else uses, by listing it in one EndpointSlice without endpoints.
//! The load balancer controller and the proxies, which watch EndpointSlices anyway, respect that.

use std::collections::BTreeSet;
use std::net::{IpAddr, SocketAddr};

use k8s_openapi::api::core::v1::Node;
use k8s_openapi::api::discovery::v1::EndpointSlice;
use well_known::ingress_nodes::{CONTROL_PLANE_LABEL, WORKER_LABEL};

use crate::informer::Cache;

/// The namespace of the EndpointSlice that holds the claim.
pub const NAMESPACE: &str = "kube-system";
/// The name of the EndpointSlice that holds the claim.
pub const NAME: &str = "ironclad-ingress";

/// Returns the claimed ports. `cache` must have EndpointSlices.
#[must_use]
pub fn claimed_ports(cache: &Cache) -> BTreeSet<u16> {
    let claim = cache.get::<EndpointSlice>(NAMESPACE, NAME);
    let ports = claim.iter().flat_map(|slice| slice.ports.iter().flatten());
    ports.filter_map(|port| u16::try_from(port.port?).ok()).collect()
}

/// Returns whether an administrator has selected a worker to serve Ingresses.
#[must_use]
pub fn is_selected_worker(node: &Node) -> bool {
    let label = node.metadata.labels.as_ref().and_then(|labels| labels.get(WORKER_LABEL));
    label.is_some_and(|value| value == "true")
}

/// Returns whether a node's labels say that it serves Ingresses.
#[must_use]
pub fn is_ingress_node(node: &Node) -> bool {
    is_selected_worker(node)
        || node.metadata.labels.iter().any(|labels| labels.contains_key(CONTROL_PLANE_LABEL))
}

/// Returns the addresses of the API servers, the other addresses of their nodes, and those of the
/// selected workers. `cache` must have EndpointSlices and Nodes.
#[must_use]
pub fn host_addresses(cache: &Cache) -> BTreeSet<IpAddr> {
    let slice = cache.get::<EndpointSlice>("default", "kubernetes");
    let endpoints = slice.iter().flat_map(|slice| slice.endpoints.iter().flatten());
    let addresses = endpoints.flat_map(|endpoint| &endpoint.addresses);
    let mut hosts: BTreeSet<IpAddr> = addresses.filter_map(|text| text.parse().ok()).collect();

    for node in cache.list::<Node>() {
        let entries = node.status.iter().flat_map(|status| status.addresses.iter().flatten());
        let own: BTreeSet<IpAddr> =
            entries.filter_map(|address| address.address.parse().ok()).collect();
        if is_selected_worker(&node) || !own.is_disjoint(&hosts) {
            hosts.extend(own);
        }
    }

    hosts
}

/// Returns each claimed port on each of the [`host_addresses`]. `cache` must have EndpointSlices and
/// Nodes.
#[must_use]
pub fn claimed_sockets(cache: &Cache) -> BTreeSet<SocketAddr> {
    let ports = claimed_ports(cache);
    if ports.is_empty() {
        return BTreeSet::new();
    }

    let hosts = host_addresses(cache).into_iter();
    hosts.flat_map(|host| ports.iter().map(move |port| SocketAddr::new(host, *port))).collect()
}
