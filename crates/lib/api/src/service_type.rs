//! Predicates on a Service's type, shared by defaulting, validation and the update strategy.

use apimachinery::value::Value;

pub(crate) fn service_type(spec: &Value) -> &str {
    spec["type"].text()
}

pub(crate) fn needs_cluster_ip(spec: &Value) -> bool {
    service_type(spec) != "ExternalName"
}

pub(crate) fn needs_node_port(spec: &Value) -> bool {
    // A load balancer that stops allocating node ports keeps those it has.
    matches!(service_type(spec), "NodePort" | "LoadBalancer")
}

/// Returns whether the Service needs a `healthCheckNodePort`.
pub(crate) fn needs_health_check_node_port(spec: &Value) -> bool {
    service_type(spec) == "LoadBalancer" && spec["externalTrafficPolicy"].text() == "Local"
}

/// Returns whether the Service is accessible from outside the cluster.
pub(crate) fn is_externally_accessible(spec: &Value) -> bool {
    matches!(service_type(spec), "LoadBalancer" | "NodePort")
        || (service_type(spec) == "ClusterIP" && !spec["externalIPs"].is_empty())
}
