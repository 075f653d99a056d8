//! Says which ports visitors reach without the Ingress controller. Only that sees what requests get,
//! and the protocol of such a port is unknown, so it cannot be probed.

use std::rc::Rc;

use k8s_openapi::api::core::v1::{Namespace, Pod, PodSpec, Service, ServicePort};

use super::ports::container_ports;
use super::{service, template};
use crate::cluster::CachedCluster;
use crate::object::{GroupKind, Labels, Object, has_labels};
use crate::text;

/// Returns whether an object is a Service that visitors reach without a route.
pub(super) fn is_published(object: &Object) -> bool {
    let is_for_routes = (object.namespace(), object.name()) == service::INGRESS_RESERVATION
        || object.controller().is_some_and(|owner| owner.kind.kind == "Gateway");
    let has_outside_address = || {
        matches!(&*object.field::<String>(&["spec", "type"]), "LoadBalancer" | "NodePort")
            || !object.field::<Vec<String>>(&["spec", "externalIPs"]).is_empty()
    };
    object.reference.is::<Service>() && !is_for_routes && has_outside_address()
}

/// Reports the published ports of a namespace, or of all if that is empty, as not checked.
pub(crate) fn note_namespace(cluster: &CachedCluster, namespace: &str) {
    let pods = cluster.list_if_allowed(&GroupKind::of::<Pod>(), namespace);
    let pods = pods.iter().filter(|pod| pod.is_ready()).take_while(|_| !cluster.is_exhausted());
    let services = published_services(cluster, namespace);

    let ports = services.iter().flat_map(|service| service_ports(service));
    note(cluster, ports.chain(pods.flat_map(|pod| host_ports(pod))).collect());
}

/// Reports the published ports of a Service, or those that lead to a workload, as not checked.
pub(crate) fn note_object(cluster: &CachedCluster, object: &Object) {
    if object.reference.is::<Namespace>() {
        return note_namespace(cluster, object.name());
    }
    if is_published(object) {
        return note(cluster, service_ports(object));
    }
    let Some(pod) = template::newest_pod(cluster, object) else { return };

    let mut ports = host_ports(&pod);
    for service in published_services(cluster, object.namespace()) {
        let selector: Labels = service.field(&["spec", "selector"]);
        if !selector.is_empty() && has_labels(&pod.metadata.labels, &selector) {
            ports.extend(service_ports(&service));
        }
    }
    note(cluster, ports);
}

fn published_services(cluster: &CachedCluster, namespace: &str) -> Vec<Rc<Object>> {
    let mut services = cluster.list_if_allowed(&GroupKind::of::<Service>(), namespace);
    services.retain(|service| is_published(service));
    services
}

fn service_ports(service: &Object) -> Vec<String> {
    let is_node_port = service.field::<String>(&["spec", "type"]) == "NodePort";
    let ports: Vec<ServicePort> = service.field(&["spec", "ports"]);

    let described = ports.iter().map(|port| {
        let number = if is_node_port { port.node_port.unwrap_or(port.port) } else { port.port };
        format!("{number} of Service {}/{}", service.namespace(), service.name())
    });
    described.collect()
}

fn host_ports(pod: &Object) -> Vec<String> {
    if !pod.mentions("\"hostPort\"") {
        return Vec::new();
    }

    let spec: PodSpec = pod.spec();
    let numbers = container_ports(&spec).filter_map(|port| port.host_port);
    numbers.map(|number| format!("{number} of Pod {}/{}", pod.namespace(), pod.name())).collect()
}

fn note(cluster: &CachedCluster, ports: Vec<String>) {
    let noun = match ports.len() {
        0 => return,
        1 => "port",
        _ => "ports",
    };
    cluster.record(format!(
        "what requests get from the published {noun} {}: only those through an Ingress or a \
         Gateway are watched, so they could all fail unnoticed",
        text::list(ports)
    ));
}
