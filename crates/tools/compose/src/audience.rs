//! Who may connect to a published port.

use std::collections::BTreeMap;
use std::net::IpAddr;

use serde_json::{Value, json};
use well_known::annotations::HOST_PORTS;
use well_known::labels::{TRAFFIC_FROM, TRAFFIC_FROM_HOST_PORTS, TRAFFIC_FROM_NODES};

use crate::application::Service;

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
    pub(crate) fn peers(self) -> Option<Value> {
        let sources: &[&str] = match self {
            Self::Nodes => &[TRAFFIC_FROM_NODES],
            Self::HostPortClients => &[TRAFFIC_FROM_NODES, TRAFFIC_FROM_HOST_PORTS],
            Self::Everyone => return None,
        };
        let peer = |source| json!({"podSelector": {"matchLabels": {TRAFFIC_FROM: source}}});
        Some(sources.iter().map(peer).collect())
    }
}

/// Migrates a service of a stored release. Up to 0.3.0, its policy opened each published port to
/// everyone.
pub fn close_private_ports(service: &mut Service) {
    let openings = openings(service);
    let audience_of = |port: &Value| {
        let same = openings.iter().filter(|(open, _)| *open == port_key(&port["port"], port));
        same.map(|(_, audience)| *audience).max().unwrap_or(Audience::Everyone)
    };

    let prefix = format!("{}-ports-", service.name);
    for policy in &mut service.objects {
        let is_opening = policy["kind"] == "NetworkPolicy"
            && policy["metadata"]["name"].as_str().is_some_and(|name| name.starts_with(&prefix));
        let [rule] = items(&policy["spec"]["ingress"]) else { continue };
        if !is_opening || !rule["from"].is_null() {
            continue;
        }

        let mut ports = BTreeMap::<Audience, Vec<&Value>>::new();
        for port in items(&rule["ports"]) {
            ports.entry(audience_of(port)).or_default().push(port);
        }
        let rules = ports.into_iter().map(|(audience, ports)| match audience.peers() {
            Some(peers) => json!({"from": peers, "ports": ports}),
            None => json!({"ports": ports}),
        });
        policy["spec"]["ingress"] = rules.collect();
    }
}

/// A container's port and its protocol, if that is not TCP.
type PortKey = (Option<u64>, Option<String>);

fn port_key(number: &Value, port: &Value) -> PortKey {
    (number.as_u64(), port["protocol"].as_str().map(str::to_owned))
}

/// Returns each way in which a service's manifests publish or route a port.
fn openings(service: &Service) -> Vec<(PortKey, Audience)> {
    let mut openings = Vec::new();
    for port in items(&service.pod_spec()["containers"][0]["ports"]) {
        if port["hostPort"].is_number() {
            openings.push((port_key(&port["containerPort"], port), Audience::Everyone));
        }
    }

    for object in &service.objects {
        for rule in items(&object["spec"]["rules"]) {
            for path in items(&rule["http"]["paths"]) {
                let port = &path["backend"]["service"]["port"];
                openings.push((port_key(&port["number"], port), Audience::Everyone));
            }
        }

        let Some(limits) = object["metadata"]["annotations"][HOST_PORTS.name].as_str() else {
            continue;
        };
        for port in items(&object["spec"]["ports"]) {
            let limits = limits.split(',').filter_map(|limit| limit.split_once('='));
            let addresses = limits.filter(|(name, _)| port["name"] == *name);
            let audience = addresses.map(|(_, address)| Audience::of(address.parse().ok())).max();

            let target = port.get("targetPort").unwrap_or(&port["port"]);
            openings.push((port_key(target, port), audience.unwrap_or(Audience::Everyone)));
        }
    }
    openings
}

fn items(list: &Value) -> &[Value] {
    list.as_array().map_or(&[], Vec::as_slice)
}
