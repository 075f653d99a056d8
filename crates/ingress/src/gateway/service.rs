//! The LoadBalancer Service that brings a Gateway's traffic to the nodes.
//!
//! The Service has no selector. Its endpoints are the nodes that serve traffic, on a port that is
//! derived from its node port, and so is unique in the cluster. The data plane knows the Gateway by
//! that port, and never binds one that a tenant has chosen.
//!
//! Any user of a host can bind such a port first. The controller of that host then sets
//! `serving: false` on its own endpoint, and those of the other hosts leave that as it is. A worker
//! cannot write, so it fails its readiness check instead, which its Host reports. So does a host
//! whose controller is not running.

use std::collections::BTreeMap;
use std::net::IpAddr;
use std::sync::Arc;

use client::Key;
use k8s_openapi::api::core::v1::{Service, ServicePort};
use k8s_openapi::api::discovery::v1::EndpointSlice;
use serde_json::{Value, json};
use sha2::{Digest as _, Sha256};
use well_known::annotations::APPLIED_DIGEST;

use super::resources::Gateway;
use super::status::{Check, Failure};
use crate::inputs::{Inputs, MANAGER, SLICE_MANAGER_LABEL};
use crate::routing::SocketId;
use crate::writes::{Change, Write};

/// The nodes' ports are from this one to 9,999 above it, below both node ports and ephemeral ports.
const FIRST_NODE_PORT: u16 = 20_000;
const NODE_PORT_COUNT: i32 = 10_000;

const NAME_BYTES_MAX: usize = 63;
const GATEWAY_LABEL: &str = "gateway.networking.k8s.io/gateway-name";
const MANAGED_BY_LABEL: &str = "app.kubernetes.io/managed-by";

/// A port of a Gateway.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub(super) struct GatewayPort {
    pub(super) number: u16,
    pub(super) is_udp: bool,
}

impl GatewayPort {
    fn protocol(self) -> &'static str {
        if self.is_udp { "UDP" } else { "TCP" }
    }

    fn name(self) -> String {
        format!("{}-{}", self.protocol().to_lowercase(), self.number)
    }

    fn is(self, port: &ServicePort) -> bool {
        port.port == i32::from(self.number) && port.protocol.as_deref() == Some(self.protocol())
    }
}

/// The ports of a Gateway's Service, each with its socket on the nodes once it has one.
pub(super) type Ports = BTreeMap<GatewayPort, Option<SocketId>>;

pub(super) struct GatewayService<'a> {
    gateway: &'a Gateway,
    key: Key,
    /// An error if a Service of this name is not the Gateway's.
    current: Check<Option<Arc<Service>>>,
}

/// Returns whether a Service was created for a Gateway, which may no longer need it.
pub(super) fn is_managed(service: &Service) -> bool {
    let labels = service.metadata.labels.as_ref();
    labels.and_then(|labels| labels.get(MANAGED_BY_LABEL)).is_some_and(|manager| manager == MANAGER)
        && service.metadata.owner_references.iter().flatten().any(|owner| owner.kind == "Gateway")
}

impl<'a> GatewayService<'a> {
    pub(super) fn find(gateway: &'a Gateway, inputs: &Inputs<'_>) -> Self {
        let Key { namespace, name } = Key::from_meta(&gateway.metadata);
        let key = Key::new(namespace, service_name(&name));

        // The garbage collector deletes the Service of an earlier Gateway with this name.
        let current = match inputs.service(&key) {
            Some(service)
                if !service
                    .metadata
                    .owner_references
                    .iter()
                    .flatten()
                    .any(|owner| Some(&owner.uid) == gateway.metadata.uid.as_ref()) =>
            {
                let message = format!(
                    "The Gateway needs a Service {:?}, but another one has that name.",
                    key.name
                );
                Err(Failure::new("NoResources", message))
            }
            service => Ok(service),
        };
        Self { gateway, key, current }
    }

    pub(super) fn key(&self) -> &Key {
        &self.key
    }

    fn service(&self) -> Option<&Service> {
        self.current.as_ref().ok()?.as_deref()
    }

    /// Returns the port on the nodes to which the Service forwards `port`.
    fn node_port(&self, port: GatewayPort) -> Option<u16> {
        let allocated = self
            .service()?
            .spec
            .as_ref()?
            .ports
            .as_ref()?
            .iter()
            .find(|candidate| port.is(candidate))?
            .node_port?;
        Some(FIRST_NODE_PORT + u16::try_from(allocated % NODE_PORT_COUNT).ok()?)
    }

    pub(super) fn socket(&self, port: GatewayPort) -> Option<SocketId> {
        self.node_port(port).map(if port.is_udp { SocketId::Udp } else { SocketId::Tcp })
    }

    /// Returns the IP addresses and host names of the load balancer.
    pub(super) fn addresses(&self) -> Check<Vec<String>> {
        self.current.clone()?;
        let status = self
            .service()
            .and_then(|service| service.status.as_ref()?.load_balancer.as_ref()?.ingress.as_ref());
        let addresses = status
            .into_iter()
            .flatten()
            .filter_map(|ingress| ingress.ip.clone().or(ingress.hostname.clone()));

        let message =
            format!("Service {:?} has no address yet. Its events say why.", self.key.name);
        let addresses = Some(Vec::from_iter(addresses)).filter(|addresses| !addresses.is_empty());
        addresses.ok_or(Failure::new("AddressNotAssigned", message))
    }

    /// Returns the writes that make the Service forward `ports`, at `address` if there is one.
    pub(super) fn writes(
        &self,
        ports: &Ports,
        address: Option<IpAddr>,
        inputs: &Inputs<'_>,
    ) -> Vec<Write> {
        let Ok(current) = &self.current else { return Vec::new() };
        let mut writes = Vec::from_iter(apply(
            &self.key,
            current.as_deref(),
            self.desired_service(ports, address),
        ));

        if let Some(service) = current {
            let slices = inputs.slices(&self.key);
            for family in service.spec.iter().flat_map(|spec| spec.ip_families.iter().flatten()) {
                let key = Key::new(
                    &self.key.namespace,
                    format!("{}-{}", self.key.name, family.to_lowercase()),
                );
                let slice =
                    slices.iter().find(|slice| slice.metadata.name.as_ref() == Some(&key.name));
                let desired =
                    self.desired_slice(service, family, ports, slice.map(Arc::as_ref), inputs);
                writes.extend(apply::<EndpointSlice>(&key, slice.map(Arc::as_ref), desired));
            }
        }

        let gateway = client::plan::object_reference(self.gateway);
        writes
            .into_iter()
            .map(|write| Write { on_behalf_of: Some(gateway.clone()), ..write })
            .collect()
    }

    fn desired_service(&self, ports: &Ports, address: Option<IpAddr>) -> Value {
        let infrastructure = &self.gateway.spec.infrastructure;
        let mut labels = infrastructure.labels.clone();
        labels.insert(MANAGED_BY_LABEL.to_owned(), MANAGER.to_owned());
        let name = self.gateway.metadata.name.clone().filter(|name| name.len() <= NAME_BYTES_MAX);
        labels.extend(name.map(|name| (GATEWAY_LABEL.to_owned(), name)));

        // The policy `Local` keeps the client's address.
        let ports = ports.keys().map(
            |port| json!({"name": port.name(), "port": port.number, "protocol": port.protocol()}),
        );
        let mut spec = json!({
            "type": "LoadBalancer", "externalTrafficPolicy": "Local",
            "ipFamilyPolicy": "PreferDualStack", "ports": Vec::from_iter(ports),
        });
        if let Some(address) = address {
            spec["loadBalancerIP"] = json!(address);
        }

        let metadata = json!({"labels": labels, "annotations": infrastructure.annotations, "ownerReferences": [owner(self.gateway)]});
        json!({"metadata": metadata, "spec": spec})
    }

    fn desired_slice(
        &self,
        service: &Service,
        family: &str,
        ports: &Ports,
        current: Option<&EndpointSlice>,
        inputs: &Inputs<'_>,
    ) -> Value {
        let lacks_socket = |node: &str| {
            if node == inputs.nodes.local_name {
                return ports.values().flatten().any(|socket| inputs.is_unbound(*socket));
            }
            let mut endpoints = current.iter().flat_map(|slice| slice.endpoints.iter().flatten());
            let endpoint = endpoints.find(|endpoint| endpoint.node_name.as_deref() == Some(node));
            endpoint.and_then(|endpoint| endpoint.conditions.as_ref()?.serving) == Some(false)
        };

        let nodes = inputs.nodes.by_name.iter().filter(|(_, node)| node.is_ingress);
        let endpoints = nodes.filter_map(|(name, node)| {
            let address = node.internal_ips.iter().find(|ip| ip.is_ipv4() == (family == "IPv4"))?;
            let conditions = if lacks_socket(name) {
                json!({"ready": false, "serving": false})
            } else {
                json!({"ready": node.is_ready && !inputs.is_failing_host(name)})
            };
            Some(json!({"addresses": [address], "nodeName": name, "conditions": conditions}))
        });
        let ports = ports.iter().filter(|(_, socket)| socket.is_some()).filter_map(|(&port, _)| {
            Some(json!({"name": port.name(), "port": self.node_port(port)?, "protocol": port.protocol()}))
        });

        let labels =
            json!({"kubernetes.io/service-name": self.key.name, SLICE_MANAGER_LABEL: MANAGER});
        json!({
            "metadata": {"labels": labels, "ownerReferences": [owner(service)]}, "addressType": family,
            "endpoints": Vec::from_iter(endpoints), "ports": Vec::from_iter(ports),
        })
    }
}

fn owner<T: client::client::Object>(object: &T) -> Value {
    let metadata = object.metadata();
    json!({"apiVersion": T::API_VERSION, "kind": T::KIND, "name": metadata.name, "uid": metadata.uid, "controller": true})
}

/// A Gateway's name can be longer than a Service's, and have dots.
fn service_name(gateway: &str) -> String {
    let name = format!("gateway-{gateway}");
    if name.len() <= NAME_BYTES_MAX && !name.contains('.') {
        return name;
    }
    format!("{:.50}-{:.12}", name.replace('.', "-"), hex::encode(Sha256::digest(gateway)))
}

/// Returns the write that gives an object the fields of `body`, unless `current` has them.
fn apply<T: client::client::Object>(
    key: &Key,
    current: Option<&T>,
    mut body: Value,
) -> Option<Write> {
    let digest = format!("{:.16}", hex::encode(Sha256::digest(body.to_string())));
    body["metadata"]["annotations"][APPLIED_DIGEST] = digest.into();
    if current.is_some_and(|current| contains(&current.body(), &body)) {
        return None;
    }

    body["apiVersion"] = T::API_VERSION.into();
    body["kind"] = T::KIND.into();
    body["metadata"]["name"] = key.name.as_str().into();
    Some(Write::new::<T>(key.clone(), Change::Apply { body, force: current.is_some() }))
}

/// Returns whether `actual` has all fields and list items of `desired`.
fn contains(actual: &Value, desired: &Value) -> bool {
    match desired {
        Value::Object(fields) => fields.iter().all(|(name, field)| contains(&actual[name], field)),
        Value::Array(items) => {
            let present = super::status::items(actual);
            items.iter().all(|item| present.iter().any(|candidate| contains(candidate, item)))
        }
        _ => actual == desired,
    }
}
