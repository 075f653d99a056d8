//! `hostPort` support: maps a node port to one local pod, regardless of its readiness.
//!
//! See `hostPort` and `hostIP` in the [API
//! reference](https://kubernetes.io/docs/reference/kubernetes-api/workload-resources/pod-v1/#ports).

use std::net::IpAddr;

use k8s_openapi::api::core::v1::{ContainerPort, Pod};

use crate::model::{Address, Backend, Frontend, Protocol, ServiceEndpoint, ServiceModel};

/// The Pod fields that host ports depend on.
pub(crate) const POD_FIELDS: [&str; 8] = [
    "metadata.name",
    "metadata.namespace",
    "metadata.uid",
    "spec.hostNetwork",
    "spec.containers.ports",
    "spec.initContainers.ports",
    "status.phase",
    "status.podIPs",
];

/// Returns a pod's host port frontends in one IP family. Empty if the pod has no IP, has terminated
/// or uses the host network.
#[must_use]
pub fn pod_frontends<A: Address>(pod: &Pod) -> ServiceModel<A> {
    let mut model = ServiceModel::default();
    let (Some(spec), Some(status)) = (&pod.spec, &pod.status) else { return model };
    let terminated = matches!(status.phase.as_deref(), Some("Succeeded" | "Failed"));
    let mut addresses = status.pod_ips.iter().flatten().filter_map(|ip| ip.ip.parse::<A>().ok());
    let Some(address) = addresses.next().filter(|_| !terminated && spec.host_network != Some(true))
    else {
        return model;
    };

    let containers = spec.containers.iter().chain(spec.init_containers.iter().flatten());
    for port in containers.flat_map(|container| container.ports.iter().flatten()) {
        if let Some((frontend, port)) = parse_host_port(port) {
            let backend = Backend {
                endpoints: vec![ServiceEndpoint { address, port }],
                host_port: true,
                ..Backend::default()
            };
            model.frontends.insert(frontend, backend);
        }
    }

    model
}

/// Returns a host port's frontend and container port, if it applies to this IP family.
fn parse_host_port<A: Address>(port: &ContainerPort) -> Option<(Frontend<A>, u16)> {
    let number = |port: i32| u16::try_from(port).ok().filter(|port| *port > 0);
    let protocol = Protocol::parse(port.protocol.as_deref())?;
    let host_port = number(port.host_port?)?;
    let container_port = number(port.container_port)?;
    let Some(address) = port.host_ip.as_deref().filter(|ip| !ip.is_empty()) else {
        return Some((Frontend::NodePort(protocol, host_port), container_port));
    };

    let address: IpAddr = address.parse().ok()?;
    let host_ip = A::from_ip(address)?;
    let is_wildcard = address.is_unspecified();

    let frontend = if is_wildcard {
        Frontend::NodePort(protocol, host_port)
    } else {
        Frontend::Address(host_ip, protocol, host_port)
    };
    Some((frontend, container_port))
}

#[cfg(test)]
mod tests {
    use super::*;
    use serde_json::json;
    use std::net::{Ipv4Addr, Ipv6Addr};

    fn describe_frontends<A: Address>(phase: &str, host_network: bool) -> Vec<String> {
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

        let pod: Pod = client::json::from_value(pod).unwrap();
        let line = |(frontend, backend): (Frontend<A>, Backend<A>)| match (
            frontend,
            &backend.endpoints[0],
        ) {
            (Frontend::NodePort(protocol, port), to) => {
                format!("{protocol:?} {port} to {}.{}", to.address, to.port)
            }
            (Frontend::Address(at, protocol, port), to) => {
                format!("{protocol:?} {at}.{port} to {}.{}", to.address, to.port)
            }
        };
        pod_frontends(&pod).frontends.into_iter().map(line).collect()
    }

    #[test]
    fn host_ports_map_to_pod_in_matching_families() {
        let ipv4 = describe_frontends::<Ipv4Addr>("Running", false);
        let wanted = [
            "Udp 127.0.0.1.53 to 10.244.0.5.53",
            "Tcp 9 to 10.244.0.5.9",
            "Tcp 8080 to 10.244.0.5.80",
        ];
        assert_eq!(ipv4, wanted);

        let ipv6 = describe_frontends::<Ipv6Addr>("Pending", false);
        assert_eq!(
            ipv6,
            ["Tcp 9 to fd00::5.9", "Tcp 8080 to fd00::5.80", "Tcp 8081 to fd00::5.81"]
        );
    }

    #[test]
    fn terminated_and_host_network_pods_have_no_host_ports() {
        assert!(describe_frontends::<Ipv4Addr>("Succeeded", false).is_empty());
        assert!(describe_frontends::<Ipv4Addr>("Running", true).is_empty());
    }
}
