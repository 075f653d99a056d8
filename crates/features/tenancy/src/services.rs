//! What the Services of a confined namespace cannot do: divert the connections of the hosts.

use apimachinery::meta;
use apimachinery::value::Value;
use kinds::access_grant;
use well_known::annotations::HOST_PORTS;

use crate::violation::Violation;
use crate::write::Write;

const SERVICE_ACCOUNT_PREFIX: &str = "system:serviceaccount:";

pub(crate) fn check(write: &Write<'_>) -> Result<(), Violation> {
    let new = write.object;
    let old = write.old.unwrap_or(&Value::Null);
    let home =
        write.user.strip_prefix(SERVICE_ACCOUNT_PREFIX).and_then(|rest| rest.split(':').next());

    if home.is_some() && (meta::namespace(new), meta::name(new)) == ("default", "kubernetes") {
        return Err(Violation::ApiService);
    }
    if write.is_delete {
        return Ok(());
    }

    if has_more(new["spec"]["externalIPs"].items(), old["spec"]["externalIPs"].items()) {
        return Err(Violation::ExternalIps);
    }
    if has_more(&diverted_ports(new), &diverted_ports(old)) {
        return Err(Violation::LoadBalancerPorts);
    }

    // Controllers elsewhere may: cert-manager solves its challenges through a NodePort Service.
    let is_deployer =
        home.is_some_and(|home| [access_grant::NAMESPACE, write.namespace].contains(&home));
    if is_deployer && has_more(&node_ports(new), &node_ports(old)) {
        return Err(Violation::NodePorts);
    }
    Ok(())
}

fn has_more<T: PartialEq>(new: &[T], old: &[T]) -> bool {
    new.iter().any(|item| !old.contains(item))
}

/// Returns the numbers and protocols that a load balancer takes from the hosts without binding them first.
fn diverted_ports(service: &Value) -> Vec<[&Value; 2]> {
    let spec = &service["spec"];
    if spec["type"].text() != "LoadBalancer"
        || spec.has("loadBalancerClass")
        || HOST_PORTS.is_set(service)
    {
        return Vec::new();
    }
    spec["ports"].items().iter().map(|port| [&port["port"], &port["protocol"]]).collect()
}

/// Returns the numbers and protocols of the node ports. The number is null until it is allocated.
fn node_ports(service: &Value) -> Vec<[&Value; 2]> {
    let spec = &service["spec"];
    let allocates = spec["type"].text() == "NodePort"
        || spec["allocateLoadBalancerNodePorts"].as_bool() == Some(true);

    let ports = spec["ports"].items().iter().filter(|port| allocates || port.has("nodePort"));
    ports.map(|port| [&port["nodePort"], &port["protocol"]]).collect()
}
