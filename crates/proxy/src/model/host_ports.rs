//! Host ports: a port of the node that leads to one pod there, whether it is ready or not. Pure.
//!
//! See `hostPort` and `hostIP` in the
//! [API reference](https://kubernetes.io/docs/reference/kubernetes-api/workload-resources/pod-v1/#ports).

use std::net::IpAddr;

use k8s_openapi::api::core::v1::{ContainerPort, Pod};

use crate::model::{Address, Backend, Front, Model, Protocol, Target};

/// What is looked at in a pod.
pub(crate) const POD: [&str; 8] = [
    "metadata.name",
    "metadata.namespace",
    "metadata.uid",
    "spec.hostNetwork",
    "spec.containers.ports",
    "spec.initContainers.ports",
    "status.phase",
    "status.podIPs",
];

/// What a pod asks of its node in one address family: nothing before it has an address, and after its end.
#[must_use]
pub fn asked<A: Address>(pod: &Pod) -> Model<A> {
    let mut model = Model::default();
    let (Some(spec), Some(status)) = (&pod.spec, &pod.status) else { return model };
    let ended = matches!(status.phase.as_deref(), Some("Succeeded" | "Failed"));
    let mut addresses = status.pod_ips.iter().flatten().filter_map(|ip| ip.ip.parse::<A>().ok());
    let Some(address) = addresses.next().filter(|_| !ended && spec.host_network != Some(true))
    else {
        return model;
    };
    let containers = spec.containers.iter().chain(spec.init_containers.iter().flatten());
    for port in containers.flat_map(|container| container.ports.iter().flatten()) {
        if let Some((front, port)) = read(port) {
            let backend = Backend {
                targets: vec![Target { address, port }],
                host_port: true,
                ..Backend::default()
            };
            model.fronts.insert(front, backend);
        }
    }
    model
}

/// Where clients of a host port come, if it is one of this family, and the pod's own port.
fn read<A: Address>(port: &ContainerPort) -> Option<(Front<A>, u16)> {
    let number = |port: i32| u16::try_from(port).ok().filter(|port| *port > 0);
    let protocol = Protocol::read(port.protocol.as_deref())?;
    let (on_host, in_pod) = (number(port.host_port?)?, number(port.container_port)?);
    let Some(address) = port.host_ip.as_deref().filter(|ip| !ip.is_empty()) else {
        return Some((Front::NodePort(protocol, on_host), in_pod));
    };
    let address: IpAddr = address.parse().ok()?;
    let own = A::of(address)?;
    let anywhere = address.is_unspecified();
    let front = if anywhere {
        Front::NodePort(protocol, on_host)
    } else {
        Front::Address(own, protocol, on_host)
    };
    Some((front, in_pod))
}

#[cfg(test)]
mod tests {
    use super::*;
    use serde_json::json;
    use std::net::{Ipv4Addr, Ipv6Addr};

    fn fronts<A: Address>(phase: &str, host_network: bool) -> Vec<String> {
        let ports = json!([
            {"containerPort": 80, "hostPort": 8080},
            {"containerPort": 53, "hostPort": 53, "hostIP": "127.0.0.1", "protocol": "UDP"},
            {"containerPort": 81, "hostPort": 8081, "hostIP": "::"},
            {"containerPort": 82},
        ]);
        let pod = json!({
            "spec": {
                "hostNetwork": host_network,
                "containers": [{"name": "a", "image": "big", "ports": ports}],
                "initContainers": [{"name": "b", "ports": [{"containerPort": 9, "hostPort": 9}]}],
            },
            "status": {"phase": phase, "podIPs": [{"ip": "10.244.0.5"}, {"ip": "fd00::5"}]},
        });
        let pod: Pod = serde_json::from_value(pod).unwrap();
        let line = |(front, backend): (Front<A>, Backend<A>)| match (front, &backend.targets[0]) {
            (Front::NodePort(protocol, port), to) => {
                format!("{protocol:?} {port} to {}.{}", to.address, to.port)
            }
            (Front::Address(at, protocol, port), to) => {
                format!("{protocol:?} {at}.{port} to {}.{}", to.address, to.port)
            }
        };
        asked(&pod).fronts.into_iter().map(line).collect()
    }

    #[test]
    fn each_host_port_leads_to_the_pod_in_the_families_that_it_names() {
        let four = fronts::<Ipv4Addr>("Running", false);
        let wanted = [
            "Udp 127.0.0.1.53 to 10.244.0.5.53",
            "Tcp 9 to 10.244.0.5.9",
            "Tcp 8080 to 10.244.0.5.80",
        ];
        assert_eq!(four, wanted);
        let six = fronts::<Ipv6Addr>("Pending", false);
        assert_eq!(six, ["Tcp 9 to fd00::5.9", "Tcp 8080 to fd00::5.80", "Tcp 8081 to fd00::5.81"]);
    }

    #[test]
    fn pods_that_ended_or_share_the_nodes_network_have_none() {
        assert!(fronts::<Ipv4Addr>("Succeeded", false).is_empty());
        assert!(fronts::<Ipv4Addr>("Running", true).is_empty());
    }
}
