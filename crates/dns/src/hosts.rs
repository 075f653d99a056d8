//! Host names that belong to no Service: those of nodes, and the administrator's own entries.
//!
//! They correspond to the `hosts` plugin of CoreDNS, and to `NodeHosts` in k3s.

use std::net::IpAddr;

use client::{Cache, InformerSpec};
use k8s_openapi::api::core::v1::{ConfigMap, Node};
use well_known::dns_hosts::{self, CONFIG_MAP, NAMESPACE, is_host_name};

/// The source of the administrator's entries. Any other is the name of a node, which has no slash.
pub(crate) const CUSTOM_SOURCE: &str = "configmap/ironclad-dns";

pub(crate) fn node_informer() -> InformerSpec<Node> {
    InformerSpec::all().allow_partial_list(&[]).follow(&["metadata.name", "status.addresses"])
}

pub(crate) fn config_map_informer() -> InformerSpec<ConfigMap> {
    let name = format!("metadata.name={CONFIG_MAP}");
    InformerSpec::all().namespace(NAMESPACE).fields(&name).skip_undecodable()
}

/// Returns the names and addresses that a source provides now.
pub(crate) fn from_source(cache: &Cache, source: &str, domain: &str) -> Vec<(String, IpAddr)> {
    if source != CUSTOM_SOURCE {
        return cache.get("", source).map(|node| node_hosts(&node, domain)).unwrap_or_default();
    }

    let config_map = cache.get::<ConfigMap>(NAMESPACE, CONFIG_MAP);
    let files = config_map.iter().flat_map(|config_map| config_map.data.iter().flatten());
    files.flat_map(|(_, text)| text.lines()).flat_map(parse_line).collect()
}

/// A node chooses its name and addresses. A name with a dot could replace a public one, so that
/// resolves only inside the cluster domain.
fn node_hosts(node: &Node, domain: &str) -> Vec<(String, IpAddr)> {
    let name = node.metadata.name.clone().unwrap_or_default();
    let mut names = vec![format!("{name}.node.{domain}")];
    names.extend(Some(name).filter(|name| !name.contains('.') && name != "localhost"));
    names.retain(|name| is_host_name(name));

    let addresses = well_known::node_addresses::cluster_addresses(node)
        .filter_map(|address| address.parse().ok());
    addresses.flat_map(|address| names.iter().map(move |name| (name.clone(), address))).collect()
}

/// Parses `ADDRESS NAME...`, and warns of anything else but a comment.
fn parse_line(line: &str) -> Vec<(String, IpAddr)> {
    dns_hosts::parse_line(line).unwrap_or_else(|| {
        tracing::warn!(
            line,
            config_map = CONFIG_MAP,
            "ignoring a host entry that is not ADDRESS NAME..."
        );
        Vec::new()
    })
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;

    #[test]
    fn node_cannot_take_a_public_name() {
        let names = |name: &str| {
            let addresses = json!([{"type": "InternalIP", "address": "192.0.2.1"}]);
            let node = json!({"metadata": {"name": name}, "status": {"addresses": addresses}});
            let hosts = node_hosts(&client::json::from_value(node).unwrap(), "cluster.local");
            Vec::from_iter(hosts.into_iter().map(|(name, _)| name))
        };

        assert_eq!(names("n1"), ["n1.node.cluster.local", "n1"]);
        assert_eq!(names("bank.example"), ["bank.example.node.cluster.local"]);
    }
}
