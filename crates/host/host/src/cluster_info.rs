//! The `cluster-info` ConfigMap, from which a joining host learns about the cluster. It has
//! kubeadm's format, with additional keys.

use std::net::SocketAddr;

use k8s_openapi::api::core::v1::ConfigMap;
use serde_json::json;

use crate::kubeconfig::{self, CLUSTER_INFO, CLUSTER_INFO_NAMESPACE};
use crate::settings::ClusterSection;

/// The key with the pod CIDRs, separated by a comma.
pub const POD_CIDR_KEY: &str = "podCIDR";
/// The key with the Service CIDRs, separated by a comma.
pub const SERVICE_CIDR_KEY: &str = "serviceCIDR";
/// The key with the port on which all API servers listen.
pub const API_PORT_KEY: &str = "apiPort";
/// The key with the virtual IP of the API. It is empty if there is none.
pub const API_VIP_KEY: &str = "apiVIP";

/// Builds the ConfigMap. Other hosts reach this host's API server at `server`, and `ca` is the CA
/// bundle in PEM.
///
/// # Errors
/// If the result is not a valid ConfigMap, which validated settings rule out.
pub fn config_map(
    server: SocketAddr,
    ca: &str,
    cluster: &ClusterSection,
) -> anyhow::Result<ConfigMap> {
    let server = SocketAddr::new(cluster.api_vip.unwrap_or(server.ip()), server.port());
    let kubeconfig = kubeconfig::without_credentials(&format!("https://{server}"), ca).to_string();

    Ok(serde_json::from_value(json!({
        "metadata": {"namespace": CLUSTER_INFO_NAMESPACE, "name": CLUSTER_INFO},
        "data": {
            "kubeconfig": kubeconfig,
            POD_CIDR_KEY: cluster.pod_cidr,
            SERVICE_CIDR_KEY: cluster.service_cidr,
            API_PORT_KEY: cluster.api_listen.port().to_string(),
            API_VIP_KEY: cluster.api_vip.map(|address| address.to_string()).unwrap_or_default(),
        },
    }))?)
}
