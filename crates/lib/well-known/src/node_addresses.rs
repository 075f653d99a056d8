//! The addresses at which the cluster reaches a node.
//!
//! They are its `InternalIP`s. A cloud controller gives a host without a private network only `ExternalIP`s, which
//! then take their place. Upstream: `GetNodeHostIPs`.

use k8s_openapi::api::core::v1::Node;

/// Returns the type of those addresses, given the types of all of a node's addresses.
pub fn cluster_address_type<'a>(mut types: impl Iterator<Item = &'a str>) -> &'static str {
    if types.any(|type_| type_ == "InternalIP") { "InternalIP" } else { "ExternalIP" }
}

/// Returns those addresses, in the order of the node's status.
pub fn cluster_addresses(node: &Node) -> impl Iterator<Item = &str> {
    let addresses = || node.status.iter().flat_map(|status| status.addresses.iter().flatten());
    let type_ = cluster_address_type(addresses().map(|address| address.type_.as_str()));
    addresses()
        .filter(move |address| address.type_ == type_)
        .map(|address| address.address.as_str())
}
