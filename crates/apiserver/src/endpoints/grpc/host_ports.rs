//! `HostPorts.Check`: predicts which ports a Service with `ironclad.io/host-ports` would not get.
//!
//! The reasons name no object of another namespace, and no process.

use std::collections::{BTreeMap, BTreeSet, HashMap, HashSet};
use std::net::IpAddr;
use std::time::Duration;

use apimachinery::error::ApiError;
use apimachinery::meta;
use apimachinery::value::Value;
use futures::StreamExt as _;
use tonic::{Request as Call, Response as Reply, Status};
use wire::apiserver as pb;
use wire::apiserver::check_host_ports_reply::Conflict;
use wire::apiserver::host_ports_client::HostPortsClient;
use wire::apiserver::host_ports_server::HostPorts;

use super::{GrpcService, authenticated_user, to_grpc_status};
use crate::storage::Storage;

/// As many as a proxy publishes for one namespace.
const MAX_PORTS: usize = 2048;

/// Further nodes on which a port is in use are not reported.
const MAX_NODES_PER_PORT: usize = 3;

const NODE_TIMEOUT: Duration = Duration::from_secs(5);
const CONCURRENT_NODES: usize = 32;

/// The default of the proxies' `protected_ports`. A proxy reports further ones in an event.
const PROTECTED_TCP_PORTS: [i64; 8] = [22, 2379, 2380, 6443, 10250, 10256, 10257, 10259];
const PROTECTED_UDP_PORT: i64 = 8472;

/// The EndpointSlice that lists the ports of the Ingress controller. See `client::ingress_ports`.
const INGRESS_CLAIM: &str = "kube-system/ironclad-ingress";

/// What has a port in the cluster. Among several, the first decides.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
enum Holder {
    Cluster,
    Ingress,
    OwnService,
    OtherService,
    OtherPod,
}

impl Holder {
    fn reason(self) -> Option<&'static str> {
        match self {
            Self::Cluster => Some("the cluster protects it for its hosts' own use"),
            Self::Ingress => Some("the Ingress controller has it"),
            Self::OwnService => None,
            Self::OtherService => Some("a Service in another namespace has it"),
            Self::OtherPod => Some("a pod in another namespace has it as a hostPort"),
        }
    }
}

/// The ports that are taken on the nodes' addresses, as one namespace sees them.
#[derive(Default)]
struct ClusterPorts {
    /// By protocol and number.
    holders: BTreeMap<(String, i64), Holder>,
    node_addresses: BTreeSet<String>,
    ready_nodes: Vec<String>,
    unready_nodes: Vec<String>,
}

impl ClusterPorts {
    /// Reads the watch cache. It blocks.
    fn read(storage: &Storage, namespace: &str) -> Self {
        let cache = |group, plural| storage.resource_cache(&storage.resource(group, "v1", plural));
        let mut ports = Self::default();

        for number in PROTECTED_TCP_PORTS {
            ports.insert("TCP", number, Holder::Cluster);
        }
        ports.insert("UDP", PROTECTED_UDP_PORT, Holder::Cluster);

        for (key, holder) in
            [("default/kubernetes", Holder::Cluster), (INGRESS_CLAIM, Holder::Ingress)]
        {
            if let Some(slice) = cache("discovery.k8s.io", "endpointslices").get(key) {
                ports.add(slice.parse()["ports"].items(), "port", holder);
            }
        }

        for (_, node) in cache("", "nodes").list("", "") {
            ports.add_node(&node.parse());
        }
        for (_, service) in cache("", "services").list("", "") {
            ports.add_service(&service.parse(), namespace);
        }
        for (_, pod) in cache("", "pods").list("", "") {
            // Few pods have one, and parsing the others would take most of the time.
            if memchr::memmem::find(&pod.json(), b"\"hostPort\"").is_some() {
                ports.add_pod(&pod.parse(), namespace);
            }
        }
        ports
    }

    fn insert(&mut self, protocol: &str, number: i64, holder: Holder) {
        let known = self.holders.entry((protocol.to_owned(), number)).or_insert(holder);
        *known = holder.min(*known);
    }

    /// Adds those of `ports` that have a number in `field`, and no error.
    fn add(&mut self, ports: &[Value], field: &str, holder: Holder) {
        for port in ports.iter().filter(|port| port.str_at(&["error"]).is_none()) {
            if let Some(number) = port.int_at(&[field]) {
                self.insert(port.str_at(&["protocol"]).unwrap_or("TCP"), number, holder);
            }
        }
    }

    fn add_node(&mut self, node: &Value) {
        let addresses = node["status"]["addresses"].items().iter();
        self.node_addresses.extend(addresses.map(|entry| entry["address"].text().to_owned()));

        let is_ready = node["status"]["conditions"].items().iter().any(|condition| {
            condition["type"].text() == "Ready" && condition["status"].text() == "True"
        });
        let nodes = if is_ready { &mut self.ready_nodes } else { &mut self.unready_nodes };
        nodes.push(meta::name(node).to_owned());
    }

    fn add_service(&mut self, service: &Value, namespace: &str) {
        let is_own = meta::namespace(service) == namespace;
        let holder = if is_own { Holder::OwnService } else { Holder::OtherService };

        self.add(service["spec"]["ports"].items(), "nodePort", holder);
        if let Some(number) = service.int_at(&["spec", "healthCheckNodePort"]) {
            self.insert("TCP", number, holder);
        }

        let ingress = service["status"]["loadBalancer"]["ingress"].items();
        if ingress.iter().any(|entry| self.node_addresses.contains(entry["ip"].text())) {
            self.add(ingress[0]["ports"].items(), "port", holder);
        }
    }

    fn add_pod(&mut self, pod: &Value, namespace: &str) {
        let has_exited = matches!(pod["status"]["phase"].text(), "Succeeded" | "Failed");
        if has_exited || meta::namespace(pod) == namespace {
            return;
        }

        let spec = &pod["spec"];
        for container in spec["containers"].items().iter().chain(spec["initContainers"].items()) {
            self.add(container["ports"].items(), "hostPort", Holder::OtherPod);
        }
    }

    fn holder(&self, port: &pb::HostPort) -> Option<Holder> {
        self.holders.get(&(port.protocol.clone(), port.port.into())).copied()
    }
}

/// What the nodes have reported about one port.
#[derive(Default)]
struct Observation {
    in_use_on: BTreeSet<String>,
    nodes_without_address: usize,
    /// A node runs 0.2.0, whose proxy would open the port on its public address.
    has_old_node: bool,
}

fn conflicts(port: &pb::HostPort, observed: &Observation, cluster: &ClusterPorts) -> Vec<Conflict> {
    let conflict =
        |node: &str, reason| Conflict { port: Some(port.clone()), node: node.to_owned(), reason };
    let holder = cluster.holder(port);
    if let Some(reason) = holder.and_then(Holder::reason) {
        return vec![conflict("", reason.to_owned())];
    }

    if observed.has_old_node && !port.address.is_empty() {
        return vec![conflict(
            "",
            "a node must be upgraded before a port can be limited to one address".to_owned(),
        )];
    }

    let nodes = cluster.ready_nodes.len() + cluster.unready_nodes.len();
    if nodes > 0 && observed.nodes_without_address == nodes {
        return vec![conflict("", format!("no node has the address {}", port.address))];
    }

    // The nodes see the proxy's own sockets.
    if holder == Some(Holder::OwnService) {
        return Vec::new();
    }
    let nodes = observed.in_use_on.iter();
    nodes.map(|node| conflict(node, format!("a process on node {node} listens on it"))).collect()
}

fn validate(ports: &[pb::HostPort]) -> Result<(), ApiError> {
    if ports.len() > MAX_PORTS {
        return Err(ApiError::BadRequest(format!(
            "a namespace can publish at most {MAX_PORTS} ports"
        )));
    }

    let is_valid = |port: &pb::HostPort| {
        matches!(port.protocol.as_str(), "TCP" | "UDP" | "SCTP")
            && u16::try_from(port.port).is_ok_and(|number| number > 0)
            && (port.address.is_empty() || port.address.parse::<IpAddr>().is_ok())
    };
    if !ports.iter().all(is_valid) {
        return Err(ApiError::bad_request("a port has an invalid protocol, number or address"));
    }
    Ok(())
}

impl GrpcService {
    async fn check_host_ports(
        &self,
        user: &auth::User,
        request: &pb::CheckHostPortsRequest,
    ) -> Result<pb::CheckHostPortsReply, ApiError> {
        self.authorizer.authorize_port_check(user, &request.namespace).await?;
        validate(&request.ports)?;
        let permit = self.begin_node_call(&request.namespace).await?;

        // The read continues if the call is cancelled, so it takes the permit along.
        let storage = self.registry.storage.clone();
        let namespace = request.namespace.clone();
        let reading = self
            .ctx
            .tasks
            .spawn_blocking(move || (ClusterPorts::read(&storage, &namespace), permit));
        let (cluster, _permit) =
            reading.await.map_err(|error| ApiError::Internal(error.to_string()))?;

        let mut replies = futures::stream::iter(cluster.ready_nodes.clone())
            .map(|node| async move { (self.node_conflicts(&node, request.clone()).await, node) })
            .buffered(CONCURRENT_NODES);
        let mut observations: HashMap<_, _> =
            request.ports.iter().map(|port| (port.clone(), Observation::default())).collect();
        let mut unchecked_nodes = cluster.unready_nodes.clone();

        while let Some((reported, node)) = replies.next().await {
            match reported {
                Some(Ok(reported)) => record(&mut observations, &node, reported),
                Some(Err(tonic::Code::Unimplemented)) => {
                    observations.values_mut().for_each(|observed| observed.has_old_node = true);
                    unchecked_nodes.push(node);
                }
                _ => unchecked_nodes.push(node),
            }
        }

        let ports = request.ports.iter();
        let conflicts = ports.flat_map(|port| conflicts(port, &observations[port], &cluster));
        Ok(pb::CheckHostPortsReply { conflicts: conflicts.collect(), unchecked_nodes })
    }

    /// Returns `None` if the node cannot be asked.
    async fn node_conflicts(
        &self,
        node: &str,
        request: pb::CheckHostPortsRequest,
    ) -> Option<Result<Vec<Conflict>, tonic::Code>> {
        let mut agent = HostPortsClient::new(self.nodes.channel(node).ok()?);
        let reply = tokio::time::timeout(NODE_TIMEOUT, agent.check(request)).await;
        Some(reply.ok()?.map(|reply| reply.into_inner().conflicts).map_err(|status| status.code()))
    }
}

/// Adds a node's reply, which counts once for each port that was asked about.
fn record(
    observations: &mut HashMap<pb::HostPort, Observation>,
    node: &str,
    reported: Vec<Conflict>,
) {
    let mut seen = HashSet::new();

    for conflict in reported {
        let port = conflict.port.unwrap_or_default();
        let Some(observed) = observations.get_mut(&port) else { continue };
        if !seen.insert(port) {
            continue;
        }

        if conflict.node.is_empty() {
            observed.nodes_without_address += 1;
        } else if observed.in_use_on.len() < MAX_NODES_PER_PORT {
            observed.in_use_on.insert(node.to_owned());
        }
    }
}

#[tonic::async_trait]
impl HostPorts for GrpcService {
    async fn check(
        &self,
        call: Call<pb::CheckHostPortsRequest>,
    ) -> Result<Reply<pb::CheckHostPortsReply>, Status> {
        let user = authenticated_user(&call)?;
        let reply = self.check_host_ports(&user, call.get_ref()).await;
        reply.map(Reply::new).map_err(|error| to_grpc_status(&error))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn port_cannot_be_limited_to_an_address_while_a_node_would_ignore_that() {
        let observed = Observation { has_old_node: true, ..Observation::default() };
        for (address, expected) in [("127.0.0.1", 1), ("", 0)] {
            let port = pb::HostPort { protocol: "TCP".into(), port: 5432, address: address.into() };
            assert_eq!(conflicts(&port, &observed, &ClusterPorts::default()).len(), expected);
        }
    }

    #[test]
    fn listener_is_blamed_only_if_no_service_has_the_port_on_the_nodes() {
        let process = Some("a process on node n1 listens on it");
        let observed = Observation { in_use_on: ["n1".to_owned()].into(), ..Default::default() };

        for (namespace, address, number, expected) in [
            ("own", "10.0.0.1", 80, None),
            ("own", "10.0.0.1", 81, process),
            ("other", "10.0.0.1", 80, Holder::OtherService.reason()),
            ("other", "192.0.2.1", 80, process),
        ] {
            let service = apimachinery::json!({
                "metadata": {"namespace": namespace},
                "status": {"loadBalancer": {"ingress": [
                    {"ip": address, "ports": [{"port": 80}, {"port": 81, "error": "lost"}]},
                ]}},
            });
            let node_addresses = ["10.0.0.1".to_owned()].into();
            let mut cluster = ClusterPorts { node_addresses, ..Default::default() };
            cluster.add_service(&service, "own");

            let port = pb::HostPort { protocol: "TCP".into(), port: number, ..Default::default() };
            let reason =
                conflicts(&port, &observed, &cluster).pop().map(|conflict| conflict.reason);
            assert_eq!(reason.as_deref(), expected, "{namespace} {address} {number}");
        }
    }
}
