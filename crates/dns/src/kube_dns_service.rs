//! The `kube-dns` Service in `kube-system`, by which tools discover the cluster DNS.
//!
//! Every node serves the Service's cluster IP locally, so that IP is the only endpoint and queries
//! never leave the node.

use std::net::SocketAddr;

use client::{Action, Plan};
use k8s_openapi::api::core::v1::Service;
use k8s_openapi::api::discovery::v1::EndpointSlice;
use serde_json::json;

pub(crate) const NAMESPACE: &str = "kube-system";
pub(crate) const NAME: &str = "kube-dns";

/// Returns the plan that applies the Service and its EndpointSlice for a server at `address`.
pub(crate) fn plan(address: SocketAddr) -> Plan {
    let ip = address.ip().to_string();
    let port = address.port();
    let labels = json!({"k8s-app": NAME, "kubernetes.io/cluster-service": "true", "kubernetes.io/name": "CoreDNS"});

    let service = json!({
        "apiVersion": "v1", "kind": "Service",
        "metadata": {"namespace": NAMESPACE, "name": NAME, "labels": labels},
        "spec": {"clusterIP": ip, "ports": [
            {"name": "dns", "protocol": "UDP", "port": port, "targetPort": port},
            {"name": "dns-tcp", "protocol": "TCP", "port": port, "targetPort": port},
        ]},
    });

    let slice = json!({
        "apiVersion": "discovery.k8s.io/v1", "kind": "EndpointSlice",
        "metadata": {"namespace": NAMESPACE, "name": NAME, "labels": {
            "kubernetes.io/service-name": NAME, "endpointslice.kubernetes.io/managed-by": "ironclad-dns",
        }},
        "addressType": if address.is_ipv4() { "IPv4" } else { "IPv6" },
        "endpoints": [{"addresses": [ip], "conditions": {"ready": true}}],
        "ports": [
            {"name": "dns", "protocol": "UDP", "port": port},
            {"name": "dns-tcp", "protocol": "TCP", "port": port},
        ],
    });

    let service: Service =
        client::json::from_value(service).expect("the literal is a valid Service");
    let slice: EndpointSlice =
        client::json::from_value(slice).expect("the literal is a valid EndpointSlice");
    Plan::new().push(Action::apply(&service)).push(Action::apply(&slice))
}
