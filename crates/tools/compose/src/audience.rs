//! Who may connect to a published port.

use std::collections::BTreeMap;
use std::net::IpAddr;

use k8s_openapi::api::networking::v1::{
    NetworkPolicyIngressRule, NetworkPolicyPeer, NetworkPolicyPort,
};
use k8s_openapi::apimachinery::pkg::apis::meta::v1::LabelSelector;
use k8s_openapi::apimachinery::pkg::util::intstr::IntOrString;
use well_known::annotations::HOST_PORTS;
use well_known::labels::{TRAFFIC_FROM, TRAFFIC_FROM_HOST_PORTS, TRAFFIC_FROM_NODES};

use crate::application::Service;
use crate::manifest::Manifest;

/// Who may connect to a container's port from outside its networks, in ascending order.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) enum Audience {
    /// The nodes, which relay what arrives on their loopback addresses.
    Nodes,
    /// Also the clients of the address on which the port is published.
    HostPortClients,
    Everyone,
}

impl Audience {
    /// Returns the audience of a port that is published on `address`, or on all addresses.
    pub(crate) fn of(address: Option<IpAddr>) -> Self {
        match address {
            None => Self::Everyone,
            Some(address) if address.to_canonical().is_loopback() => Self::Nodes,
            Some(_) => Self::HostPortClients,
        }
    }

    /// Returns the `from` of a NetworkPolicy's rule.
    pub(crate) fn peers(self) -> Option<Vec<NetworkPolicyPeer>> {
        let sources: &[&str] = match self {
            Self::Nodes => &[TRAFFIC_FROM_NODES],
            Self::HostPortClients => &[TRAFFIC_FROM_NODES, TRAFFIC_FROM_HOST_PORTS],
            Self::Everyone => return None,
        };
        let peer = |source: &&str| {
            let match_labels = Some([(TRAFFIC_FROM.to_owned(), (*source).to_owned())].into());
            let selector = LabelSelector { match_labels, ..LabelSelector::default() };
            NetworkPolicyPeer { pod_selector: Some(selector), ..NetworkPolicyPeer::default() }
        };
        Some(sources.iter().map(peer).collect())
    }
}

/// Migrates a service of a stored release. Up to 0.3.0, its policy opened each published port to
/// everyone.
pub fn close_private_ports(service: &mut Service) {
    let openings = openings(service);
    let audience_of = |port: &NetworkPolicyPort| {
        let same = openings.iter().filter(|open| {
            port.port.as_ref() == Some(&open.port) && port.protocol == open.protocol
        });
        same.map(|open| open.audience).max().unwrap_or(Audience::Everyone)
    };

    let prefix = format!("{}-ports-", service.name);
    for object in service.objects.iter_mut().filter(|object| object.name().starts_with(&prefix)) {
        let Manifest::NetworkPolicy(policy) = object else { continue };
        let Some(rules) = policy.spec.as_mut().and_then(|spec| spec.ingress.as_mut()) else {
            continue;
        };
        let [NetworkPolicyIngressRule { from: None, ports: Some(open) }] = &rules[..] else {
            continue;
        };

        let mut ports = BTreeMap::<Audience, Vec<NetworkPolicyPort>>::new();
        for port in open {
            ports.entry(audience_of(port)).or_default().push(port.clone());
        }
        let rule = |(audience, ports): (Audience, _)| NetworkPolicyIngressRule {
            from: audience.peers(),
            ports: Some(ports),
        };
        *rules = ports.into_iter().map(rule).collect();
    }
}

/// One way in which a service's manifests publish or route a container's port.
struct Opening {
    port: IntOrString,
    /// `None` is TCP.
    protocol: Option<String>,
    audience: Audience,
}

fn openings(service: &Service) -> Vec<Opening> {
    let public = |number, protocol| Opening {
        port: IntOrString::Int(number),
        protocol,
        audience: Audience::Everyone,
    };
    let container = service.workload.container().into_iter();
    let host_ports = container
        .flat_map(|container| container.ports.iter().flatten())
        .filter(|port| port.host_port.is_some());
    let mut openings =
        Vec::from_iter(host_ports.map(|port| public(port.container_port, port.protocol.clone())));

    for object in &service.objects {
        if let Manifest::Ingress(ingress) = object {
            let rules = ingress.spec.iter().flat_map(|spec| spec.rules.iter().flatten());
            let paths = rules.flat_map(|rule| &rule.http).flat_map(|http| &http.paths);
            let numbers =
                paths.filter_map(|path| path.backend.service.as_ref()?.port.as_ref()?.number);
            openings.extend(numbers.map(|number| public(number, None)));
        }

        let Manifest::Service(published) = object else { continue };
        let Some(limits) = object.annotation(HOST_PORTS.name) else { continue };
        for port in published.spec.iter().flat_map(|spec| spec.ports.iter().flatten()) {
            let limits = limits.split(',').filter_map(|limit| limit.split_once('='));
            let addresses = limits.filter(|(name, _)| port.name.as_deref() == Some(name));
            let audience = addresses.map(|(_, address)| Audience::of(address.parse().ok())).max();

            openings.push(Opening {
                port: port.target_port.clone().unwrap_or(IntOrString::Int(port.port)),
                protocol: port.protocol.clone(),
                audience: audience.unwrap_or(Audience::Everyone),
            });
        }
    }
    openings
}
