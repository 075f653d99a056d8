//! Translates Services and EndpointSlices into one node's frontends and their endpoints.
//!
//! Covers traffic policies, topology hints, session affinity and LoadBalancer source ranges.
//! Upstream: `ServicePortMap`, `EndpointsMap` and `CategorizeEndpoints` in `pkg/proxy`.

pub mod change_tracker;
pub mod host_ports;
pub(crate) mod port;
pub(crate) mod published_ports;
pub mod ruleset;
pub(crate) mod service_limits;

use std::collections::{BTreeMap, BTreeSet};
use std::fmt::{Debug, Display};
use std::net::{IpAddr, Ipv4Addr, Ipv6Addr};
use std::str::FromStr;
use std::sync::Arc;

use collect_btree::CollectBTree as _;
use ipnet::IpNet;
use k8s_openapi::api::core::v1::{Service, ServiceSpec};
use k8s_openapi::api::discovery::v1::{Endpoint, EndpointSlice};
use well_known::annotations::{ALL_PORTS, HOST_PORTS, SERVE_UNREADY};

use service_limits::ServiceLimits;

/// A transport protocol that can be balanced.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub enum Protocol {
    /// TCP
    Tcp,
    /// UDP
    Udp,
    /// SCTP
    Sctp,
    /// ICMP, which has only [`ANY_PORT`].
    Icmp,
    /// The same for IPv6.
    IcmpV6,
}

impl Protocol {
    /// Parses the API's protocol name, which defaults to TCP.
    #[must_use]
    pub fn parse(text: Option<&str>) -> Option<Self> {
        match text {
            None | Some("TCP" | "") => Some(Self::Tcp),
            Some("UDP") => Some(Self::Udp),
            Some("SCTP") => Some(Self::Sctp),
            Some(_) => None,
        }
    }

    /// The number in the IP header.
    #[must_use]
    pub fn number(self) -> u8 {
        match self {
            Self::Tcp => 6,
            Self::Udp => 17,
            Self::Sctp => 132,
            Self::Icmp => 1,
            Self::IcmpV6 => 58,
        }
    }
}

/// An IP address of one family. A dual-stack Service has one model per family.
pub trait Address:
    Copy + Debug + Display + Ord + FromStr + Into<IpAddr> + Send + Sync + 'static
{
    /// The EndpointSlice `addressType` of this family.
    const FAMILY: &'static str;

    /// The wildcard address.
    const ANY: Self;

    /// Returns the address in network byte order.
    fn bytes(self) -> Vec<u8>;

    /// Converts an address, or returns `None` if it is of the other family.
    fn from_ip(address: IpAddr) -> Option<Self>;
}

impl Address for Ipv4Addr {
    const FAMILY: &'static str = "IPv4";
    const ANY: Self = Self::UNSPECIFIED;

    fn bytes(self) -> Vec<u8> {
        self.octets().to_vec()
    }

    fn from_ip(address: IpAddr) -> Option<Self> {
        if let IpAddr::V4(address) = address { Some(address) } else { None }
    }
}

impl Address for Ipv6Addr {
    const FAMILY: &'static str = "IPv6";
    const ANY: Self = Self::UNSPECIFIED;

    fn bytes(self) -> Vec<u8> {
        self.octets().to_vec()
    }

    fn from_ip(address: IpAddr) -> Option<Self> {
        if let IpAddr::V6(address) = address { Some(address) } else { None }
    }
}

/// Where traffic to a Service arrives.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub enum Frontend<A = Ipv4Addr> {
    /// A cluster IP, external IP or LoadBalancer IP, with protocol and port.
    Address(A, Protocol, u16),
    /// A port on every node address.
    NodePort(Protocol, u16),
}

/// Stands for all ports of a cluster IP that have no frontend of their own. As the port of an
/// endpoint, it leaves the destination port unchanged.
pub const ANY_PORT: u16 = 0;

/// The most endpoints behind [`ANY_PORT`]. Each needs a rule.
const ANY_PORT_ENDPOINTS_MAX: usize = 64;

impl<A> Frontend<A> {
    /// Returns whether this is the [`ANY_PORT`] of a cluster IP, which uses nftables in every mode.
    #[must_use]
    pub fn is_any_port(&self) -> bool {
        matches!(self, Self::Address(_, _, ANY_PORT))
    }
}

/// An endpoint of a Service port.
#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord)]
pub struct ServiceEndpoint<A = Ipv4Addr> {
    /// The endpoint's IP address.
    pub address: A,
    /// The target port.
    pub port: u16,
}

/// The port to which clients send DNS queries.
pub const DNS_PORT: u16 = 53;

/// The UDP port of VXLAN packets between nodes.
pub(crate) const VXLAN_PORT: u16 = 8472;

/// Where the node's DNS server listens. It avoids port 53, which a DNS server of the host may have
/// bound on all addresses.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct DnsServer<A = Ipv4Addr> {
    /// The cluster DNS address.
    pub address: A,
    /// The port to which queries are redirected.
    pub port: u16,
}

impl<A: Address> DnsServer<A> {
    /// Converts a socket address. Returns `None` if it is of the other family.
    pub(crate) fn from_socket(socket: std::net::SocketAddr) -> Option<Self> {
        Some(Self { address: A::from_ip(socket.ip())?, port: socket.port() })
    }

    /// Returns the frontend to which clients send queries.
    pub(crate) fn frontend(self, protocol: Protocol) -> Frontend<A> {
        Frontend::Address(self.address, protocol, DNS_PORT)
    }

    /// Replaces the endpoint that the `kube-dns` Service publishes with the real one.
    pub(crate) fn redirect_endpoints(self, model: &mut ServiceModel<A>) {
        let published = ServiceEndpoint { address: self.address, port: DNS_PORT };
        let endpoints = model.frontends.values_mut().flat_map(|backend| &mut backend.endpoints);
        for endpoint in endpoints.filter(|endpoint| **endpoint == published) {
            endpoint.port = self.port;
        }
    }
}

/// The endpoints and traffic settings of a frontend.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Backend<A = Ipv4Addr> {
    /// The endpoints, sorted. If there are none, connections are rejected.
    pub endpoints: Vec<ServiceEndpoint<A>>,
    /// The `ClientIP` session affinity timeout in seconds.
    pub affinity_s: Option<u32>,
    /// Which traffic is masqueraded.
    pub masquerade: Masquerade,
    /// The allowed client CIDRs (`loadBalancerSourceRanges`). Empty allows all.
    pub source_ranges: Vec<Cidr<A>>,
    /// Whether this is a pod's `hostPort` or a published port, which use nftables in every mode.
    pub host_port: bool,
    /// Accepts only traffic from pods and nodes. Set for `externalTrafficPolicy: Local` without
    /// local endpoints.
    pub internal_only: bool,
    /// Whether the frontend is a LoadBalancer IP, which is allocated, unlike an external IP.
    pub load_balancer: bool,
    /// Whether the endpoints are the Ingress controllers.
    pub is_gateway: bool,
}

impl<A> Backend<A> {
    /// Returns whether this is a pod's `hostPort`. Only those use DNAT on loopback addresses.
    #[must_use]
    pub fn is_pod_host_port(&self) -> bool {
        self.host_port && !self.load_balancer
    }

    /// Returns whether this is the backend of a Service's cluster IP.
    #[must_use]
    pub fn is_cluster_ip(&self) -> bool {
        self.masquerade == Masquerade::External && !self.internal_only
    }
}

impl<A> Default for Backend<A> {
    fn default() -> Self {
        let endpoints = Vec::new();
        let source_ranges = Vec::new();
        let masquerade = Masquerade::Never;

        Self {
            endpoints,
            affinity_s: None,
            masquerade,
            source_ranges,
            host_port: false,
            internal_only: false,
            load_balancer: false,
            is_gateway: false,
        }
    }
}

/// Which traffic is SNATed to the node's address, so that replies return through this node.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub enum Masquerade {
    /// The client IP is preserved.
    #[default]
    Never,
    /// Traffic from outside the pod CIDR.
    External,
    /// All traffic.
    Always,
}

/// What decides how well a node can serve a LoadBalancer IP.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub struct LoadBalancerIp {
    /// Whether a usable endpoint is on this node, or on one that it reaches.
    pub has_reachable_endpoint: bool,
    /// Whether the endpoint is this node's Ingress controller.
    pub is_gateway: bool,
}

/// Returns whether a Service port leads to the Ingress controllers.
fn is_gateway(slices: &[SlicePort<'_>]) -> bool {
    let labels = slices.first().and_then(|port| port.slice.metadata.labels.as_ref());
    let manager = labels.and_then(|labels| labels.get("endpointslice.kubernetes.io/managed-by"));
    manager.is_some_and(|name| name == "ironclad-ingress")
}

impl LoadBalancerIp {
    fn of(slices: &[SlicePort<'_>], examined_max: usize, local_node: LocalNode<'_>) -> Self {
        let endpoints = slices.iter().flat_map(|port| port.slice.endpoints.iter().flatten());
        let has_reachable_endpoint = endpoints.take(examined_max).any(|endpoint| {
            let conditions = endpoint.conditions.clone().unwrap_or_default();
            (conditions.ready != Some(false) || conditions.serving == Some(true))
                && endpoint
                    .node_name
                    .as_ref()
                    .is_none_or(|node| !local_node.unreachable.contains(node))
        });

        Self { has_reachable_endpoint, is_gateway: is_gateway(slices) }
    }

    /// Adds another port or Service with the same IP.
    fn merge(&mut self, other: Self) {
        self.has_reachable_endpoint |= other.has_reachable_endpoint;
        self.is_gateway |= other.is_gateway;
    }
}

/// A set of frontends on one node.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct ServiceModel<A = Ipv4Addr> {
    /// The backend of each frontend.
    pub frontends: BTreeMap<Frontend<A>, Backend<A>>,
    /// The health checks, by `healthCheckNodePort`.
    pub health_checks: BTreeMap<u16, HealthCheck>,
    /// The LoadBalancer IPs that this node can announce because it has usable endpoints.
    pub load_balancer_ips: BTreeMap<A, LoadBalancerIp>,
    /// Whether frontends or endpoints were left out because a Service is too large.
    pub is_truncated: bool,
}

impl<A> Default for ServiceModel<A> {
    fn default() -> Self {
        Self {
            frontends: BTreeMap::new(),
            health_checks: BTreeMap::new(),
            load_balancer_ips: BTreeMap::new(),
            is_truncated: false,
        }
    }
}

impl<A: Address> ServiceModel<A> {
    /// Keeps only what uses nftables in every mode: host ports and [`ANY_PORT`].
    #[must_use]
    pub fn only_host_ports(mut self) -> Self {
        self.frontends.retain(|frontend, backend| backend.host_port || frontend.is_any_port());
        self
    }

    /// Keeps the frontends that [`Self::only_host_ports`] drops.
    #[must_use]
    pub fn without_host_ports(mut self) -> Self {
        self.frontends.retain(|frontend, backend| !backend.host_port && !frontend.is_any_port());
        self
    }
}

/// The `loadBalancerClass` of Ironclad's built-in load balancer.
const LOAD_BALANCER_CLASS: &str = "ironclad.io/pool";

/// Returns whether Ironclad's own load balancer serves a Service.
pub(crate) fn has_builtin_load_balancer(spec: &ServiceSpec) -> bool {
    spec.type_.as_deref() == Some("LoadBalancer")
        && spec.load_balancer_class.as_deref().is_none_or(|class| class == LOAD_BALANCER_CLASS)
}

/// The health check result of a Service with `externalTrafficPolicy: Local`.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct HealthCheck {
    /// Namespace of the Service.
    pub namespace: String,
    /// Name of the Service.
    pub name: String,
    /// Number of ready endpoints on this node.
    pub local_endpoints: usize,
}

/// The node that rules are for.
#[derive(Debug, Clone, Copy, Default)]
pub struct LocalNode<'a> {
    /// The node name.
    pub node: &'a str,
    /// The node's zone, if it is labeled with one.
    pub zone: Option<&'a str>,
    /// Other nodes that this node cannot reach.
    pub unreachable: &'a [String],
}

/// A CIDR of one IP family.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Cidr<A = Ipv4Addr> {
    /// An address in the CIDR, usually the network address.
    pub base: A,
    /// The prefix length in bits.
    pub prefix: u8,
}

impl<A: Address> Display for Cidr<A> {
    fn fmt(&self, formatter: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        write!(formatter, "{}/{}", self.base, self.prefix)
    }
}

impl<A: Address> Cidr<A> {
    /// Returns the netmask.
    #[must_use]
    pub fn netmask(self) -> Vec<u8> {
        let byte = |index: usize| {
            let one_bits = usize::from(self.prefix).saturating_sub(index * 8).min(8);
            u8::try_from(0xFF00_u16 >> one_bits & 0xFF).unwrap_or(0)
        };
        (0..self.base.bytes().len()).map(byte).collect()
    }

    /// Returns the network address.
    #[must_use]
    pub fn network_bytes(self) -> Vec<u8> {
        self.apply_mask(self.base)
    }

    fn apply_mask(self, address: A) -> Vec<u8> {
        address.bytes().iter().zip(self.netmask()).map(|(byte, bits)| byte & bits).collect()
    }

    /// Returns whether `address` is in this CIDR.
    #[must_use]
    pub fn contains(self, address: A) -> bool {
        self.apply_mask(address) == self.network_bytes()
    }
}

fn is_ready(endpoint: &Endpoint) -> bool {
    endpoint.conditions.as_ref().and_then(|c| c.ready).unwrap_or(true)
}

fn serving_while_terminating(endpoint: &Endpoint) -> bool {
    let conditions = endpoint.conditions.as_ref();
    conditions.and_then(|c| c.terminating) == Some(true)
        && conditions.and_then(|c| c.serving) != Some(false)
}

fn is_not_terminating(endpoint: &Endpoint) -> bool {
    endpoint.conditions.as_ref().and_then(|conditions| conditions.terminating) != Some(true)
}

/// Selects endpoints by their conditions.
type EndpointTier = fn(&Endpoint) -> bool;

/// Returns the kinds of endpoints that a Service uses, best first: ready ones, then serving and
/// terminating ones (KEP-1669), and then unready ones if it asks for that.
fn endpoint_tiers(service: &Service) -> &'static [EndpointTier] {
    if SERVE_UNREADY.is_enabled(&service.metadata) {
        &[is_ready, serving_while_terminating, is_not_terminating]
    } else {
        &[is_ready, serving_while_terminating]
    }
}

/// An EndpointSlice endpoint with its resolved address and port.
type ResolvedEndpoint<'a, A> = (&'a Endpoint, ServiceEndpoint<A>);

/// Returns whether an endpoint's topology hint selects this node, or `None` if it has no such hint.
type Hint<'a> = &'a dyn Fn(&Endpoint) -> Option<bool>;

/// Applies node hints, then zone hints (KEP-4444). A kind of hint is used only if every endpoint
/// has it and at least one matches.
fn filter_by_hints<'a, A>(
    candidates: Vec<ResolvedEndpoint<'a, A>>,
    local_node: LocalNode<'_>,
) -> Vec<ResolvedEndpoint<'a, A>> {
    let node_hint = |e: &Endpoint| {
        let node_hint = e.hints.as_ref().and_then(|hints| hints.for_nodes.as_ref());
        node_hint.filter(|n| !n.is_empty()).map(|n| n.iter().any(|n| n.name == local_node.node))
    };

    let zone_hint = |e: &Endpoint| {
        let zone_hint = e.hints.as_ref().and_then(|hints| hints.for_zones.as_ref());
        zone_hint
            .filter(|z| !z.is_empty())
            .map(|z| z.iter().any(|z| Some(z.name.as_str()) == local_node.zone))
    };

    let hints: [Hint<'_>; 2] = [&node_hint, &zone_hint];
    for hint in hints {
        let all_have_hint = candidates.iter().all(|(e, _)| hint(e).is_some());
        if all_have_hint && candidates.iter().any(|(e, _)| hint(e) == Some(true)) {
            return candidates.into_iter().filter(|(e, _)| hint(e) == Some(true)).collect();
        }
    }

    candidates
}

/// A slice that has a Service port, and the port's number on the slice's endpoints.
struct SlicePort<'a> {
    slice: &'a EndpointSlice,
    number: u16,
}

/// Indexes the slices of family `A` by the names of their ports.
fn slices_by_port_name<'a, A: Address>(
    slices: &[&'a EndpointSlice],
) -> BTreeMap<&'a str, Vec<SlicePort<'a>>> {
    let mut index: BTreeMap<&str, Vec<SlicePort<'_>>> = BTreeMap::new();
    for &slice in slices.iter().filter(|slice| slice.address_type == A::FAMILY) {
        for port in slice.ports.iter().flatten() {
            let Some(number) = port.port.and_then(|port| u16::try_from(port).ok()) else {
                continue;
            };
            let name = port.name.as_deref().unwrap_or_default();
            index.entry(name).or_default().push(SlicePort { slice, number });
        }
    }

    index
}

/// A Service's `internalTrafficPolicy` or `externalTrafficPolicy`.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum TrafficPolicy {
    /// Use endpoints on any node.
    Cluster,
    /// Use only endpoints on this node.
    Local,
    /// Use those of the endpoints of `Cluster` that are on this node, or else all of them.
    PreferLocal,
}

impl TrafficPolicy {
    fn parse(policy: Option<&str>) -> Self {
        if policy == Some("Local") { Self::Local } else { Self::Cluster }
    }
}

/// Returns the Service's LoadBalancer ingress IPs that need a frontend. Traffic for an IP in
/// `Proxy` mode must go to the load balancer, so it gets none.
fn ingress_ips<A: Address>(service: &Service) -> Vec<A> {
    let status = service.status.as_ref().and_then(|status| status.load_balancer.as_ref());
    status
        .iter()
        .flat_map(|status| status.ingress.iter().flatten())
        .filter(|ingress| ingress.ip_mode.as_deref() != Some("Proxy"))
        .filter_map(|ingress| ingress.ip.as_deref()?.parse().ok())
        .collect()
}

/// Returns the ports that the built-in load balancer has given to the Service, or `None` if its
/// status lists none. Another Service may hold a port that was just added to the spec.
fn granted_ports(service: &Service) -> Option<BTreeSet<(Protocol, i32)>> {
    let ingress = service.status.as_ref()?.load_balancer.as_ref()?.ingress.as_ref()?;
    let ports = ingress.first()?.ports.as_ref().filter(|ports| !ports.is_empty())?;
    let granted = ports.iter().filter(|port| port.error.is_none());
    Some(
        granted
            .filter_map(|port| Some((Protocol::parse(Some(&port.protocol))?, port.port)))
            .collect_set(),
    )
}

/// Returns the backend of a Service port's external IPs, LoadBalancer IPs and node port, using
/// `backend` to select endpoints.
fn external_backend<A: Address>(
    policy: TrafficPolicy,
    backend: impl Fn(TrafficPolicy, Masquerade) -> Backend<A>,
) -> Backend<A> {
    if policy == TrafficPolicy::Cluster {
        return backend(policy, Masquerade::Always);
    }

    let local = backend(TrafficPolicy::Local, Masquerade::Never);
    if policy == TrafficPolicy::PreferLocal {
        // An unready local endpoint must not win over a ready one elsewhere.
        let all = backend(TrafficPolicy::Cluster, Masquerade::Always);
        let is_local_usable =
            local.endpoints.first().is_some_and(|endpoint| all.endpoints.contains(endpoint));
        return if is_local_usable { local } else { all };
    }

    if !local.endpoints.is_empty() {
        return local;
    }

    // Without local endpoints, traffic from inside the cluster must still reach other nodes.
    Backend { internal_only: true, ..backend(TrafficPolicy::Cluster, Masquerade::External) }
}

/// Selects the endpoints of a Service port. Uses the first of the `tiers` that has any. Applies the
/// `Local` policy or topology hints, and uses endpoints on unreachable nodes only as a last resort.
fn select_endpoints<A: Address>(
    slices: &[SlicePort<'_>],
    tiers: &[EndpointTier],
    examined_max: usize,
    policy: TrafficPolicy,
    local_node: LocalNode<'_>,
) -> Vec<ServiceEndpoint<A>> {
    let local_only = policy == TrafficPolicy::Local;
    let allowed_by_policy = |endpoint: &&Endpoint| {
        !local_only || endpoint.node_name.as_deref() == Some(local_node.node)
    };
    let collect = |condition: &EndpointTier| -> Vec<ResolvedEndpoint<'_, A>> {
        let endpoints = slices.iter().flat_map(|port| {
            port.slice.endpoints.iter().flatten().map(move |endpoint| (endpoint, port.number))
        });

        endpoints
            .take(examined_max)
            .filter(|(endpoint, _)| allowed_by_policy(endpoint) && condition(endpoint))
            .filter_map(|(endpoint, port)| {
                let address = endpoint.addresses.first()?.parse().ok()?;
                Some((endpoint, ServiceEndpoint { address, port }))
            })
            .collect()
    };

    let mut candidates =
        tiers.iter().map(collect).find(|tier| !tier.is_empty()).unwrap_or_default();

    let reachable = |e: &Endpoint| {
        e.node_name.as_ref().is_none_or(|node| !local_node.unreachable.contains(node))
    };

    if candidates.iter().any(|(e, _)| reachable(e)) {
        candidates.retain(|(e, _)| reachable(e));
    }
    if !local_only {
        candidates = filter_by_hints(candidates, local_node);
    }

    let candidates: BTreeSet<ServiceEndpoint<A>> =
        candidates.into_iter().map(|(_, target)| target).collect_set();
    candidates.into_iter().collect()
}

/// Parses a CIDR of either family, keeping its host bits.
///
/// `IpNet::from_str` is not used because it accepts octets with leading zeros, which other programs
/// read as octal (CVE-2021-29923).
pub(crate) fn parse_ip_net(text: &str) -> Option<IpNet> {
    let (address, prefix) = text.trim().split_once('/')?;
    IpNet::new(address.parse().ok()?, prefix.parse().ok()?).ok()
}

/// Parses a CIDR. Returns `None` if it is invalid or of the other family.
pub(crate) fn parse_family_cidr<A: Address>(text: &str) -> Option<Cidr<A>> {
    to_family_cidr(parse_ip_net(text)?)
}

/// Converts a CIDR. Returns `None` if it is of the other family.
pub(crate) fn to_family_cidr<A: Address>(cidr: IpNet) -> Option<Cidr<A>> {
    Some(Cidr { base: A::from_ip(cidr.addr())?, prefix: cidr.prefix_len() })
}

/// Returns the session affinity timeout, which defaults to three hours.
fn affinity_timeout_s(spec: &ServiceSpec) -> u32 {
    const DEFAULT_S: u32 = 3 * 60 * 60;
    let config = spec.session_affinity_config.as_ref().and_then(|c| c.client_ip.as_ref());
    let seconds = config.and_then(|c| c.timeout_seconds);
    seconds.and_then(|s| u32::try_from(s).ok()).filter(|s| *s > 0).unwrap_or(DEFAULT_S)
}

impl<A: Address> ServiceModel<A> {
    /// Builds the model of `services` for one node.
    #[must_use]
    pub fn new(
        services: &[Arc<Service>],
        slices: &[Arc<EndpointSlice>],
        local_node: LocalNode<'_>,
    ) -> Self {
        let mut by_service: BTreeMap<(String, String), Vec<&EndpointSlice>> = BTreeMap::new();
        for slice in slices {
            let labels = slice.metadata.labels.as_ref();
            if let Some(name) = labels.and_then(|l| l.get("kubernetes.io/service-name")) {
                let namespace = slice.metadata.namespace.clone().unwrap_or_default();
                by_service.entry((namespace, name.clone())).or_default().push(slice);
            }
        }

        let mut model = Self::default();
        for service in services {
            let key = (
                service.metadata.namespace.clone().unwrap_or_default(),
                service.metadata.name.clone().unwrap_or_default(),
            );

            let slices = by_service.get(&key).map(Vec::as_slice).unwrap_or_default();
            model.add_service(service, slices, local_node);
        }

        model
    }

    /// Adds the Service's `healthCheckNodePort`, if it has one, with the number of ready local
    /// pods.
    fn add_health_check(
        &mut self,
        service: &Service,
        spec: &ServiceSpec,
        slices: &[&EndpointSlice],
        local_node: LocalNode<'_>,
    ) {
        if let Some(node_port) =
            spec.health_check_node_port.and_then(|port| u16::try_from(port).ok())
            && node_port > 0
        {
            let text = |text: &Option<String>| text.clone().unwrap_or_default();
            let namespace = text(&service.metadata.namespace);
            let name = text(&service.metadata.name);
            let local_endpoints = slices.iter().flat_map(|slice| slice.endpoints.iter().flatten());
            let local_endpoints = local_endpoints
                .filter(|e| is_ready(e) && e.node_name.as_deref() == Some(local_node.node));
            let pods: BTreeSet<&String> =
                local_endpoints.flat_map(|e| e.addresses.first()).collect_set();
            self.health_checks
                .insert(node_port, HealthCheck { namespace, name, local_endpoints: pods.len() });
        }
    }

    /// Adds the cluster IP, external IP, LoadBalancer and NodePort frontends of one Service.
    fn add_service(
        &mut self,
        service: &Service,
        slices: &[&EndpointSlice],
        local_node: LocalNode<'_>,
    ) {
        let Some(spec) = &service.spec else { return };
        let cluster_ips = spec.cluster_ip.iter().chain(spec.cluster_ips.iter().flatten());
        let cluster_ip = cluster_ips.into_iter().find_map(|ip| ip.parse::<A>().ok());
        let Some(cluster_ip) = cluster_ip.filter(|_| spec.type_.as_deref() != Some("ExternalName"))
        else {
            return;
        };
        let internal_policy = TrafficPolicy::parse(spec.internal_traffic_policy.as_deref());
        let external_policy = match TrafficPolicy::parse(spec.external_traffic_policy.as_deref()) {
            TrafficPolicy::Cluster if HOST_PORTS.is_set(&service.metadata) => {
                TrafficPolicy::PreferLocal
            }
            policy => policy,
        };
        let tiers = endpoint_tiers(service);
        self.add_health_check(service, spec, slices, local_node);
        let has_affinity = spec.session_affinity.as_deref() == Some("ClientIP");
        let affinity_s = has_affinity.then(|| affinity_timeout_s(spec));
        let mut load_balancer_ips = ingress_ips::<A>(service);
        let is_builtin_class = has_builtin_load_balancer(spec);
        let granted = if is_builtin_class { granted_ports(service) } else { None };
        let source_ranges = spec.load_balancer_source_ranges.iter().flatten();
        let mut source_ranges: Vec<Cidr<A>> =
            source_ranges.filter_map(|range| self::parse_family_cidr(range)).collect();
        let external_ips = spec.external_ips.iter().flatten().filter_map(|ip| ip.parse().ok());
        let mut external_ips: Vec<A> = external_ips.collect();

        // Cap the number of rules that this one Service can create.
        let ports = spec.ports.as_deref().unwrap_or_default();
        let mut limits = ServiceLimits::new(
            ports.len(),
            load_balancer_ips.len() + external_ips.len(),
            has_affinity,
        );
        load_balancer_ips.truncate(limits.addresses);
        external_ips.truncate(limits.addresses - load_balancer_ips.len());
        limits.truncate_sources(&mut source_ranges);
        let examined_max = limits.examined_endpoints;
        let slices_by_port = slices_by_port_name::<A>(slices);

        for port in ports.iter().take(limits.ports) {
            let Some(protocol) = Protocol::parse(port.protocol.as_deref()) else { continue };
            let Ok(number) = u16::try_from(port.port) else { continue };
            let slices = slices_by_port.get(port.name.as_deref().unwrap_or_default());
            let slices = slices.map(Vec::as_slice).unwrap_or_default();
            let endpoints =
                slices.iter().map(|port| port.slice.endpoints.as_ref().map_or(0, Vec::len));
            limits.is_exceeded |= endpoints.sum::<usize>() > examined_max;

            let backend = |policy: TrafficPolicy, masquerade: Masquerade| Backend {
                endpoints: select_endpoints(slices, tiers, examined_max, policy, local_node),
                affinity_s,
                masquerade,
                is_gateway: is_gateway(slices),
                ..Backend::default()
            };

            let external_backend =
                std::cell::LazyCell::new(|| external_backend(external_policy, backend));
            let frontend = Frontend::Address(cluster_ip, protocol, number);
            self.frontends
                .insert(frontend, limits.fit(&backend(internal_policy, Masquerade::External)));
            for address in &external_ips {
                let frontend = Frontend::Address(*address, protocol, number);
                self.frontends.insert(frontend, limits.fit(&external_backend));
            }
            let is_granted =
                granted.as_ref().is_none_or(|ports| ports.contains(&(protocol, port.port)));
            let granted_ips = if is_granted { &load_balancer_ips[..] } else { &[] };
            let rating =
                std::cell::LazyCell::new(|| LoadBalancerIp::of(slices, examined_max, local_node));
            for address in granted_ips {
                let frontend = Frontend::Address(*address, protocol, number);
                let backend = Backend {
                    source_ranges: source_ranges.clone(),
                    load_balancer: true,
                    ..limits.fit(&external_backend)
                };

                if is_builtin_class && !backend.internal_only && !backend.endpoints.is_empty() {
                    self.load_balancer_ips.entry(*address).or_default().merge(*rating);
                }

                self.frontends.insert(frontend, backend);
            }
            let node_port = port.node_port.and_then(|p| u16::try_from(p).ok()).filter(|p| *p > 0);
            if let Some(number) = node_port {
                self.frontends
                    .insert(Frontend::NodePort(protocol, number), limits.fit(&external_backend));
            }
        }
        self.is_truncated |= limits.is_exceeded;

        if ALL_PORTS.is_enabled(&service.metadata) {
            let slices = slices.iter().filter(|slice| slice.address_type == A::FAMILY);
            let slices = Vec::from_iter(slices.map(|slice| SlicePort { slice, number: ANY_PORT }));
            self.add_any_port(
                cluster_ip,
                select_endpoints(&slices, tiers, examined_max, internal_policy, local_node),
            );
        }
    }

    /// Forwards the ports of a cluster IP that its Service does not list, and pings.
    fn add_any_port(&mut self, cluster_ip: A, mut endpoints: Vec<ServiceEndpoint<A>>) {
        endpoints.truncate(ANY_PORT_ENDPOINTS_MAX);
        let backend = Backend { endpoints, masquerade: Masquerade::External, ..Backend::default() };

        let icmp = if cluster_ip.into().is_ipv4() { Protocol::Icmp } else { Protocol::IcmpV6 };
        for protocol in [Protocol::Tcp, Protocol::Udp, icmp] {
            self.frontends
                .insert(Frontend::Address(cluster_ip, protocol, ANY_PORT), backend.clone());
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use serde_json::json;

    fn model(endpoints: serde_json::Value, more: serde_json::Value) -> ServiceModel {
        let mut service = json!({
            "metadata": {"name": "web", "namespace": "ns"},
            "spec": {"clusterIP": "10.96.0.9", "ports": [{"port": 80, "nodePort": 30080}]}
        });

        for (key, value) in more.as_object().into_iter().flatten() {
            let section = if key == "annotations" { "metadata" } else { "spec" };
            service[section][key] = value.clone();
        }

        let slice = json!({
            "metadata": {"name": "web-1", "namespace": "ns", "labels": {"kubernetes.io/service-name": "web"}},
            "addressType": "IPv4",
            "ports": [{"name": "", "port": 8080}],
            "endpoints": endpoints
        });

        ServiceModel::new(
            &[Arc::new(client::json::from_value(service).unwrap())],
            &[Arc::new(client::json::from_value(slice).unwrap())],
            LocalNode { node: "n1", zone: Some("z1"), unreachable: &["lost".to_owned()] },
        )
    }

    fn addresses(model: &ServiceModel, frontend: Frontend) -> Vec<String> {
        model.frontends[&frontend].endpoints.iter().map(|t| t.address.to_string()).collect()
    }

    const CLUSTER: Frontend = Frontend::Address(Ipv4Addr::new(10, 96, 0, 9), Protocol::Tcp, 80);

    #[test]
    fn only_ready_endpoints_are_used() {
        let model = model(
            json!([
                {"addresses": ["10.0.0.1"], "conditions": {"ready": true}},
                {"addresses": ["10.0.0.2"], "conditions": {"ready": false}}
            ]),
            json!({}),
        );
        assert_eq!(addresses(&model, CLUSTER), ["10.0.0.1"]);
        assert_eq!(addresses(&model, Frontend::NodePort(Protocol::Tcp, 30080)), ["10.0.0.1"]);
    }

    #[test]
    fn terminating_endpoints_are_the_fallback() {
        let model = model(
            json!([{"addresses": ["10.0.0.1"],
                    "conditions": {"ready": false, "serving": true, "terminating": true}}]),
            json!({}),
        );
        assert_eq!(addresses(&model, CLUSTER), ["10.0.0.1"]);
    }

    #[test]
    fn published_port_prefers_local_endpoints_within_the_best_tier() {
        let ready = json!({"ready": true});
        let draining = json!({"ready": false, "serving": true, "terminating": true});
        let unready = json!({"ready": false});
        let stopped = json!({"ready": false, "serving": false, "terminating": true});

        for (local, remote, expected, masquerade) in [
            (&ready, &ready, "10.0.0.1", Masquerade::Never),
            (&unready, &ready, "10.0.0.2", Masquerade::Always),
            (&unready, &draining, "10.0.0.2", Masquerade::Always),
            (&unready, &unready, "10.0.0.1", Masquerade::Never),
            (&stopped, &unready, "10.0.0.2", Masquerade::Always),
        ] {
            let model = model(
                json!([
                    {"addresses": ["10.0.0.1"], "nodeName": "n1", "conditions": local},
                    {"addresses": ["10.0.0.2"], "nodeName": "n2", "conditions": remote}
                ]),
                json!({"annotations": {HOST_PORTS.name: "*", SERVE_UNREADY.name: "true"}}),
            );

            let frontend = Frontend::NodePort(Protocol::Tcp, 30080);
            assert_eq!(addresses(&model, frontend), [expected], "{local} {remote}");
            assert_eq!(model.frontends[&frontend].masquerade, masquerade, "{local} {remote}");
        }
    }

    #[test]
    fn external_traffic_policy_local_uses_local_endpoints() {
        let model = model(
            json!([
                {"addresses": ["10.0.0.1"], "nodeName": "n1"},
                {"addresses": ["10.0.0.2"], "nodeName": "n2"}
            ]),
            json!({"externalTrafficPolicy": "Local"}),
        );
        assert_eq!(addresses(&model, CLUSTER).len(), 2);

        let frontend = Frontend::NodePort(Protocol::Tcp, 30080);
        assert_eq!(addresses(&model, frontend), ["10.0.0.1"]);
        assert_eq!(model.frontends[&frontend].masquerade, Masquerade::Never);
    }

    #[test]
    fn dual_stack_families_are_independent() {
        let service = json!({
            "metadata": {"name": "web", "namespace": "ns"},
            "spec": {"clusterIP": "10.96.0.9", "clusterIPs": ["10.96.0.9", "fd00:96::9"], "ports": [{"port": 80}],
                "externalIPs": ["192.0.2.7", "2001:db8::7"]},
        });

        let slice = |family: &str, address: &str| {
            Arc::new(client::json::from_value(json!({
                "metadata": {"name": family, "namespace": "ns", "labels": {"kubernetes.io/service-name": "web"}},
                "addressType": family, "ports": [{"name": "", "port": 8080}], "endpoints": [{"addresses": [address]}],
            })).unwrap())
        };

        let slices = [slice("IPv4", "10.244.0.5"), slice("IPv6", "fd00:244::5")];
        let service = [Arc::new(client::json::from_value(service).unwrap())];
        let ipv6 = ServiceModel::<Ipv6Addr>::new(&service, &slices, LocalNode::default());
        let own = "fd00:96::9".parse().unwrap();
        let outside = "2001:db8::7".parse().unwrap();
        let frontends = [own, outside].map(|address| Frontend::Address(address, Protocol::Tcp, 80));

        assert!(ipv6.frontends.keys().eq(&frontends) || ipv6.frontends.keys().rev().eq(&frontends));
        assert_eq!(ipv6.frontends[&frontends[0]].endpoints[0].address.to_string(), "fd00:244::5");

        let ipv4 = ServiceModel::<Ipv4Addr>::new(&service, &slices, LocalNode::default());
        assert_eq!(ipv4.frontends.len(), 2);
        assert_eq!(ipv4.frontends[&CLUSTER].endpoints[0].address.to_string(), "10.244.0.5");
    }

    #[test]
    fn load_balancer_ip_is_announced_only_with_endpoints() {
        let load_balancer_ips = |node: &str, policy: &str, class: Option<&str>| {
            let service = json!({
                "metadata": {"name": "web", "namespace": "ns"},
                "spec": {"type": "LoadBalancer", "clusterIP": "10.96.0.9", "ports": [{"port": 80}],
                    "externalTrafficPolicy": policy, "loadBalancerClass": class},
                "status": {"loadBalancer": {"ingress": [{"ip": "192.0.2.7", "ipMode": "VIP"}]}},
            });

            let slice = json!({
                "metadata": {"name": "web-1", "namespace": "ns", "labels": {"kubernetes.io/service-name": "web"}},
                "addressType": "IPv4", "ports": [{"name": "", "port": 8080}],
                "endpoints": [{"addresses": ["10.0.0.1"], "nodeName": "n1"}],
            });

            let service = Arc::new(client::json::from_value(service).unwrap());
            let slice = Arc::new(client::json::from_value(slice).unwrap());
            let local_node = LocalNode { node, ..LocalNode::default() };
            ServiceModel::<Ipv4Addr>::new(&[service], &[slice], local_node).load_balancer_ips.len()
        };

        assert_eq!(load_balancer_ips("n1", "Local", None), 1);
        assert_eq!(load_balancer_ips("n2", "Local", None), 0);
        assert_eq!(load_balancer_ips("n2", "Cluster", Some(LOAD_BALANCER_CLASS)), 1);
        assert_eq!(load_balancer_ips("n2", "Cluster", Some("other.io/balancer")), 0);
    }

    #[test]
    fn load_balancer_port_goes_only_to_the_service_that_holds_it() {
        let service = |spec: serde_json::Value, port: serde_json::Value| {
            let mut service = json!({
                "spec": spec, "status": {"loadBalancer": {"ingress": [{"ip": "192.0.2.7", "ports": [port]}]}},
            });
            service["spec"]["type"] = "LoadBalancer".into();
            service["spec"]["clusterIP"] = "10.96.0.9".into();
            service["spec"]["ports"] = json!([{"port": 80}]);
            let service = Arc::new(client::json::from_value(service).unwrap());
            ServiceModel::<Ipv4Addr>::new(&[service], &[], LocalNode::default())
        };
        let frontend = Frontend::Address(Ipv4Addr::new(192, 0, 2, 7), Protocol::Tcp, 80);
        let holder =
            service(json!({"sessionAffinity": "ClientIP"}), json!({"port": 80, "protocol": "TCP"}));

        for rival in [
            service(json!({}), json!({"port": 7000, "protocol": "TCP"})),
            service(
                json!({}),
                json!({"port": 80, "protocol": "TCP", "error": "ironclad.io/PortInUse"}),
            ),
            service(
                json!({"externalIPs": ["192.0.2.7"]}),
                json!({"port": 7000, "protocol": "TCP"}),
            ),
        ] {
            let mut frontends = change_tracker::FrontendMap::default();
            let key = |name| client::Key::new("ns", name);
            frontends.update([(key("a"), rival), (key("b"), holder.clone())]);
            assert_eq!(frontends.to_model().frontends[&frontend], holder.frontends[&frontend]);
        }
    }

    #[test]
    fn source_ranges_apply_only_to_vip_ingress() {
        let service = json!({
            "metadata": {"name": "web", "namespace": "ns"},
            "spec": {"clusterIP": "10.96.0.9", "ports": [{"port": 80}], "loadBalancerSourceRanges": ["10.1.0.0/16"]},
            "status": {"loadBalancer": {"ingress": [
                {"ip": "192.0.2.1", "ipMode": "VIP"}, {"ip": "192.0.2.2", "ipMode": "Proxy"},
            ]}},
        });

        let model = ServiceModel::new(
            &[Arc::new(client::json::from_value(service).unwrap())],
            &[],
            LocalNode::default(),
        );

        let source_ranges = |last: u8| {
            let address = Ipv4Addr::new(192, 0, 2, last);
            model
                .frontends
                .get(&Frontend::Address(address, Protocol::Tcp, 80))
                .map(|b| b.source_ranges.len())
        };
        assert_eq!((source_ranges(1), source_ranges(2)), (Some(1), None));
        assert!(model.frontends[&CLUSTER].source_ranges.is_empty());
    }

    #[test]
    fn topology_hints_filter_endpoints() {
        let pod = |last: u8, hints: serde_json::Value| json!({"addresses": [format!("10.0.0.{last}")], "hints": hints});
        let zone = |name: &str| json!({"forZones": [{"name": name}]});
        let node = |name: &str| json!({"forZones": [{"name": "z1"}], "forNodes": [{"name": name}]});

        for (endpoints, wanted) in [
            (json!([pod(1, zone("z1")), pod(2, zone("z2"))]), vec!["10.0.0.1"]),
            (json!([pod(1, node("n1")), pod(2, node("n2"))]), vec!["10.0.0.1"]),
            (json!([pod(1, node("n2")), pod(2, zone("z2"))]), vec!["10.0.0.1"]),
            // Hints are ignored if some are missing or none matches.
            (json!([pod(1, zone("z1")), pod(2, json!(null))]), vec!["10.0.0.1", "10.0.0.2"]),
            (json!([pod(1, zone("z2")), pod(2, zone("z3"))]), vec!["10.0.0.1", "10.0.0.2"]),
        ] {
            assert_eq!(
                addresses(&model(endpoints.clone(), json!({})), CLUSTER),
                wanted,
                "{endpoints}"
            );
        }
    }

    #[test]
    fn health_check_counts_ready_local_endpoints() {
        let endpoints = json!([
            {"addresses": ["10.0.0.1"], "nodeName": "n1"},
            {"addresses": ["10.0.0.2"], "nodeName": "n1", "conditions": {"ready": false}},
            {"addresses": ["10.0.0.3"], "nodeName": "n2"},
        ]);

        let more = json!({"externalTrafficPolicy": "Local", "healthCheckNodePort": 32000});
        assert_eq!(model(endpoints, more).health_checks[&32000].local_endpoints, 1);
    }

    #[test]
    fn endpoints_on_unreachable_nodes_are_last_resort() {
        let lost = json!({"addresses": ["10.0.0.1"], "nodeName": "lost"});
        let reachable = json!({"addresses": ["10.0.0.2"], "nodeName": "n2"});
        assert_eq!(addresses(&model(json!([lost, reachable]), json!({})), CLUSTER), ["10.0.0.2"]);
        assert_eq!(addresses(&model(json!([lost]), json!({})), CLUSTER), ["10.0.0.1"]);
    }
}
