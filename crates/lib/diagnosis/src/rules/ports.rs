//! The ports that pods and Services declare.

use k8s_openapi::api::core::v1::{ContainerPort, PodSpec};

/// Returns the ports that a pod's containers and sidecars declare.
pub(crate) fn container_ports(spec: &PodSpec) -> impl Iterator<Item = &ContainerPort> {
    let containers = spec.containers.iter().chain(spec.init_containers.iter().flatten());
    containers.flat_map(|container| container.ports.iter().flatten())
}

pub(crate) fn protocol(field: Option<&String>) -> &str {
    field.map_or("TCP", String::as_str)
}
