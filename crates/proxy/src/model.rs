//! What Services ask of a node's packet rules: each address, protocol and port with the pods behind it. Pure.

pub mod change_tracker;
pub mod host_ports;
pub mod ruleset;
pub(crate) mod service_limits;

use std::collections::{BTreeMap, BTreeSet};
use std::fmt::{Debug, Display};
use std::net::{IpAddr, Ipv4Addr, Ipv6Addr};
use std::str::FromStr;
use std::sync::Arc;

use k8s_openapi::api::core::v1::{Service, ServiceSpec};
use k8s_openapi::api::discovery::v1::{Endpoint, EndpointSlice};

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
}

impl Protocol {
    /// Reads the API's name; an absent one is TCP.
    #[must_use]
    pub fn read(text: Option<&str>) -> Option<Self> {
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
        }
    }
}

/// An address of one family. A Service of both has a model for each.
pub trait Address:
    Copy + Debug + Display + Ord + FromStr + Into<IpAddr> + Send + Sync + 'static
{
    /// What EndpointSlices call the family.
    const FAMILY: &'static str;

    /// Where a socket listens at all addresses.
    const ANY: Self;

    /// As in a packet.
    fn bytes(self) -> Vec<u8>;

    /// An address, if it is of this family.
    fn of(address: IpAddr) -> Option<Self>;
}

impl Address for Ipv4Addr {
    const FAMILY: &'static str = "IPv4";
    const ANY: Self = Self::UNSPECIFIED;

    fn bytes(self) -> Vec<u8> {
        self.octets().to_vec()
    }

    fn of(address: IpAddr) -> Option<Self> {
        if let IpAddr::V4(address) = address { Some(address) } else { None }
    }
}

impl Address for Ipv6Addr {
    const FAMILY: &'static str = "IPv6";
    const ANY: Self = Self::UNSPECIFIED;

    fn bytes(self) -> Vec<u8> {
        self.octets().to_vec()
    }

    fn of(address: IpAddr) -> Option<Self> {
        if let IpAddr::V6(address) = address { Some(address) } else { None }
    }
}

/// Where traffic to a Service arrives.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub enum Front<A = Ipv4Addr> {
    /// At an address of its own: cluster IP, external IP or load balancer.
    Address(A, Protocol, u16),
    /// At a port of every node.
    NodePort(Protocol, u16),
}

/// Where it goes.
#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord)]
pub struct Target<A = Ipv4Addr> {
    /// Address of the pod.
    pub address: A,
    /// Its port.
    pub port: u16,
}

/// The pods behind a front.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Backend<A = Ipv4Addr> {
    /// In order; none means that connections are refused.
    pub targets: Vec<Target<A>>,
    /// A client keeps its pod until it was silent for so many seconds.
    pub affinity_s: Option<u32>,
    /// Whose source address is replaced.
    pub masquerade: Masquerade,
    /// Who may ask, if not everybody.
    pub sources: Vec<Cidr<A>>,
    /// Not a Service's but a pod's own port of its node, which packet rules lead to it in every mode.
    pub host_port: bool,
    /// Only pods and the node itself are heard: `externalTrafficPolicy: Local` is not about them.
    pub insiders_only: bool,
}

impl<A> Backend<A> {
    /// Returns whether this is the backend of a Service's cluster IP.
    #[must_use]
    pub fn is_cluster_ip(&self) -> bool {
        self.masquerade == Masquerade::Outsiders && !self.insiders_only
    }
}

impl<A> Default for Backend<A> {
    fn default() -> Self {
        let (targets, sources) = (Vec::new(), Vec::new());
        let masquerade = Masquerade::Never;
        Self {
            targets,
            affinity_s: None,
            masquerade,
            sources,
            host_port: false,
            insiders_only: false,
        }
    }
}

/// Whose source address is replaced by the node's, so that answers come back this way.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub enum Masquerade {
    /// Pods see who asks.
    #[default]
    Never,
    /// That of all but pods.
    Outsiders,
    /// Everybody's.
    Always,
}

/// All fronts of one node.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Model<A = Ipv4Addr> {
    /// By where traffic arrives.
    pub fronts: BTreeMap<Front<A>, Backend<A>>,
    /// What outer balancers are told at a port of the node.
    pub checks: BTreeMap<u16, Check>,
    /// Balancers' addresses that the node can answer for, since it has pods to send to.
    pub balancers: BTreeSet<A>,
    /// Whether frontends or endpoints were left out because a Service is too large.
    pub is_truncated: bool,
}

impl<A> Default for Model<A> {
    fn default() -> Self {
        Self {
            fronts: BTreeMap::new(),
            checks: BTreeMap::new(),
            balancers: BTreeSet::new(),
            is_truncated: false,
        }
    }
}

impl<A: Address> Model<A> {
    /// Only the host ports, or only what Services ask for.
    #[must_use]
    pub fn only(mut self, host_ports: bool) -> Self {
        self.fronts.retain(|_, backend| backend.host_port == host_ports);
        self
    }
}

/// The class by which Services ask for a balancer of ours.
const CLASS: &str = "ironclad.io/pool";

/// Whether a node has pods of a Service whose traffic stays on the node.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Check {
    /// Namespace of the Service.
    pub namespace: String,
    /// Its name.
    pub name: String,
    /// Its ready pods here.
    pub pods: usize,
}

/// The node that rules are for.
#[derive(Debug, Clone, Copy, Default)]
pub struct Place<'a> {
    /// Its name.
    pub node: &'a str,
    /// Its zone, if it says one.
    pub zone: Option<&'a str>,
    /// The other nodes that it does not hear any more.
    pub silent: &'a [String],
}

/// A range of addresses of one family.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Cidr<A = Ipv4Addr> {
    /// An address in it, the first one as a rule.
    pub base: A,
    /// Bits of its prefix.
    pub prefix: u8,
}

impl<A: Address> Cidr<A> {
    /// The prefix as a mask.
    #[must_use]
    pub fn bits(self) -> Vec<u8> {
        let byte = |at: usize| {
            let set = usize::from(self.prefix).saturating_sub(at * 8).min(8);
            u8::try_from(0xFF00_u16 >> set & 0xFF).unwrap_or(0)
        };
        (0..self.base.bytes().len()).map(byte).collect()
    }

    /// What all its addresses begin with.
    #[must_use]
    pub fn start(self) -> Vec<u8> {
        self.cut(self.base)
    }

    fn cut(self, address: A) -> Vec<u8> {
        address.bytes().iter().zip(self.bits()).map(|(byte, bits)| byte & bits).collect()
    }

    /// Whether an address is in it.
    #[must_use]
    pub fn contains(self, address: A) -> bool {
        self.cut(address) == self.start()
    }
}

fn ready(endpoint: &Endpoint) -> bool {
    endpoint.conditions.as_ref().and_then(|c| c.ready).unwrap_or(true)
}

fn serving_while_terminating(endpoint: &Endpoint) -> bool {
    let conditions = endpoint.conditions.as_ref();
    conditions.and_then(|c| c.terminating) == Some(true)
        && conditions.and_then(|c| c.serving) != Some(false)
}

/// An endpoint of a Service port, as it can be reached.
type Reached<'a, A> = (&'a Endpoint, Target<A>);

/// Whether an endpoint's hint is for this node; none where it has no such hint.
type Hint<'a> = &'a dyn Fn(&Endpoint) -> Option<bool>;

/// The pods that are near by what hints say: on this node, or in its zone. All of them, as long as not each has a hint, or none
/// is for us (KEP-4444).
fn near<'a, A>(found: Vec<Reached<'a, A>>, place: Place<'_>) -> Vec<Reached<'a, A>> {
    let nodes = |e: &Endpoint| {
        let nodes = e.hints.as_ref().and_then(|hints| hints.for_nodes.as_ref());
        nodes.filter(|n| !n.is_empty()).map(|n| n.iter().any(|n| n.name == place.node))
    };
    let zones = |e: &Endpoint| {
        let zones = e.hints.as_ref().and_then(|hints| hints.for_zones.as_ref());
        zones
            .filter(|z| !z.is_empty())
            .map(|z| z.iter().any(|z| Some(z.name.as_str()) == place.zone))
    };
    let hints: [Hint<'_>; 2] = [&nodes, &zones];
    for hint in hints {
        let all = found.iter().all(|(e, _)| hint(e).is_some());
        if all && found.iter().any(|(e, _)| hint(e) == Some(true)) {
            return found.into_iter().filter(|(e, _)| hint(e) == Some(true)).collect();
        }
    }
    found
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

/// The targets of one Service port: ready pods, or those that still serve while they end (KEP-1669); only those of this node, or
/// those that are near. Pods of silent nodes only where there are no others.
fn targets<A: Address>(
    slices: &[SlicePort<'_>],
    examined_max: usize,
    local: bool,
    place: Place<'_>,
) -> Vec<Target<A>> {
    let wanted = |endpoint: &&Endpoint| !local || endpoint.node_name.as_deref() == Some(place.node);
    let collect = |pass: fn(&Endpoint) -> bool| -> Vec<Reached<'_, A>> {
        let endpoints = slices.iter().flat_map(|port| {
            port.slice.endpoints.iter().flatten().map(move |endpoint| (endpoint, port.number))
        });
        endpoints
            .take(examined_max)
            .filter(|(endpoint, _)| wanted(endpoint) && pass(endpoint))
            .filter_map(|(endpoint, port)| {
                let address = endpoint.addresses.first()?.parse().ok()?;
                Some((endpoint, Target { address, port }))
            })
            .collect()
    };
    let mut found = collect(ready);
    if found.is_empty() {
        found = collect(serving_while_terminating);
    }
    let heard = |e: &Endpoint| e.node_name.as_ref().is_none_or(|node| !place.silent.contains(node));
    if found.iter().any(|(e, _)| heard(e)) {
        found.retain(|(e, _)| heard(e));
    }
    if !local {
        found = near(found, place);
    }
    let found: BTreeSet<Target<A>> = found.into_iter().map(|(_, target)| target).collect();
    found.into_iter().collect()
}

/// Reads a range; none where it is of another family.
pub(crate) fn range<A: Address>(text: &str) -> Option<Cidr<A>> {
    let (base, prefix) = text.trim().split_once('/')?;
    let (base, prefix): (A, u8) = (base.parse().ok()?, prefix.parse().ok()?);
    (usize::from(prefix) <= base.bytes().len() * 8).then_some(Cidr { base, prefix })
}

/// How long a client keeps its pod; three hours where the Service does not say.
fn affinity_timeout_s(spec: &ServiceSpec) -> u32 {
    const DEFAULT_S: u32 = 3 * 60 * 60;
    let config = spec.session_affinity_config.as_ref().and_then(|c| c.client_ip.as_ref());
    let seconds = config.and_then(|c| c.timeout_seconds);
    seconds.and_then(|s| u32::try_from(s).ok()).filter(|s| *s > 0).unwrap_or(DEFAULT_S)
}

impl<A: Address> Model<A> {
    /// What `services` and their `slices` ask of a node.
    #[must_use]
    pub fn new(services: &[Arc<Service>], slices: &[Arc<EndpointSlice>], place: Place<'_>) -> Self {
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
            model.add(service, slices, place);
        }
        model
    }

    fn add_check(
        &mut self,
        service: &Service,
        spec: &ServiceSpec,
        slices: &[&EndpointSlice],
        place: Place<'_>,
    ) {
        if let Some(check) = spec.health_check_node_port.and_then(|port| u16::try_from(port).ok())
            && check > 0
        {
            let text = |text: &Option<String>| text.clone().unwrap_or_default();
            let (namespace, name) =
                (text(&service.metadata.namespace), text(&service.metadata.name));
            let here = slices.iter().flat_map(|slice| slice.endpoints.iter().flatten());
            let here = here.filter(|e| ready(e) && e.node_name.as_deref() == Some(place.node));
            let pods: BTreeSet<&String> = here.flat_map(|e| e.addresses.first()).collect();
            self.checks.insert(check, Check { namespace, name, pods: pods.len() });
        }
    }

    fn add(&mut self, service: &Service, slices: &[&EndpointSlice], place: Place<'_>) {
        let Some(spec) = &service.spec else { return };
        let cluster_ips = spec.cluster_ip.iter().chain(spec.cluster_ips.iter().flatten());
        let cluster_ip = cluster_ips.into_iter().find_map(|ip| ip.parse::<A>().ok());
        let Some(cluster_ip) = cluster_ip.filter(|_| spec.type_.as_deref() != Some("ExternalName"))
        else {
            return;
        };
        let inside = spec.internal_traffic_policy.as_deref() == Some("Local");
        let local = spec.external_traffic_policy.as_deref() == Some("Local");
        self.add_check(service, spec, slices, place);
        let sticky = spec.session_affinity.as_deref() == Some("ClientIP");
        let affinity_s = sticky.then(|| affinity_timeout_s(spec));
        let status = service.status.as_ref().and_then(|s| s.load_balancer.as_ref());
        let balancers = status.iter().flat_map(|l| l.ingress.iter().flatten());
        let balancers = balancers.filter(|i| i.ip_mode.as_deref() != Some("Proxy"));
        let balancers = balancers.filter_map(|i| i.ip.as_deref()?.parse::<A>().ok());
        let mut balancers: Vec<A> = balancers.collect();
        let ours = spec.type_.as_deref() == Some("LoadBalancer")
            && spec.load_balancer_class.as_deref().is_none_or(|class| class == CLASS);
        let sources = spec.load_balancer_source_ranges.iter().flatten();
        let mut sources: Vec<Cidr<A>> = sources.filter_map(|range| self::range(range)).collect();
        let external = spec.external_ips.iter().flatten().filter_map(|ip| ip.parse().ok());
        let mut external: Vec<A> = external.collect();

        let ports = spec.ports.as_deref().unwrap_or_default();
        let mut limits = ServiceLimits::new(ports.len(), balancers.len() + external.len(), sticky);
        balancers.truncate(limits.addresses);
        external.truncate(limits.addresses - balancers.len());
        limits.truncate_sources(&mut sources);
        let examined_max = limits.examined_endpoints;
        let slices_by_port = slices_by_port_name::<A>(slices);

        for port in ports.iter().take(limits.ports) {
            let Some(protocol) = Protocol::read(port.protocol.as_deref()) else { continue };
            let Ok(number) = u16::try_from(port.port) else { continue };
            let slices = slices_by_port.get(port.name.as_deref().unwrap_or_default());
            let slices = slices.map(Vec::as_slice).unwrap_or_default();
            let endpoints =
                slices.iter().map(|port| port.slice.endpoints.as_ref().map_or(0, Vec::len));
            limits.is_exceeded |= endpoints.sum::<usize>() > examined_max;

            let backend = |local: bool, masquerade: Masquerade| Backend {
                targets: targets(slices, examined_max, local, place),
                affinity_s,
                masquerade,
                ..Backend::default()
            };
            let outer = std::cell::LazyCell::new(|| {
                match backend(local, if local { Masquerade::Never } else { Masquerade::Always }) {
                    here if local && here.targets.is_empty() => {
                        Backend { insiders_only: true, ..backend(false, Masquerade::Outsiders) }
                    }
                    backend => backend,
                }
            });
            let front = Front::Address(cluster_ip, protocol, number);
            self.fronts.insert(front, limits.fit(&backend(inside, Masquerade::Outsiders)));
            for address in &external {
                let front = Front::Address(*address, protocol, number);
                self.fronts.insert(front, limits.fit(&outer));
            }
            for address in &balancers {
                let front = Front::Address(*address, protocol, number);
                let backend = Backend { sources: sources.clone(), ..limits.fit(&outer) };
                if ours && !backend.insiders_only && !backend.targets.is_empty() {
                    self.balancers.insert(*address);
                }
                self.fronts.insert(front, backend);
            }
            let node_port = port.node_port.and_then(|p| u16::try_from(p).ok()).filter(|p| *p > 0);
            if let Some(number) = node_port {
                self.fronts.insert(Front::NodePort(protocol, number), limits.fit(&outer));
            }
        }
        self.is_truncated |= limits.is_exceeded;
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use serde_json::json;

    fn model(endpoints: serde_json::Value, more: serde_json::Value) -> Model {
        let mut service = json!({
            "metadata": {"name": "web", "namespace": "ns"},
            "spec": {"clusterIP": "10.96.0.9", "ports": [{"port": 80, "nodePort": 30080}]}
        });
        for (key, value) in more.as_object().into_iter().flatten() {
            service["spec"][key] = value.clone();
        }
        let slice = json!({
            "metadata": {"name": "web-1", "namespace": "ns", "labels": {"kubernetes.io/service-name": "web"}},
            "addressType": "IPv4",
            "ports": [{"name": "", "port": 8080}],
            "endpoints": endpoints
        });
        Model::new(
            &[Arc::new(serde_json::from_value(service).unwrap())],
            &[Arc::new(serde_json::from_value(slice).unwrap())],
            Place { node: "n1", zone: Some("z1"), silent: &["lost".to_owned()] },
        )
    }

    fn addresses(model: &Model, front: Front) -> Vec<String> {
        model.fronts[&front].targets.iter().map(|t| t.address.to_string()).collect()
    }

    const CLUSTER: Front = Front::Address(Ipv4Addr::new(10, 96, 0, 9), Protocol::Tcp, 80);

    #[test]
    fn only_ready_pods_are_behind_a_service() {
        let model = model(
            json!([
                {"addresses": ["10.0.0.1"], "conditions": {"ready": true}},
                {"addresses": ["10.0.0.2"], "conditions": {"ready": false}}
            ]),
            json!({}),
        );
        assert_eq!(addresses(&model, CLUSTER), ["10.0.0.1"]);
        assert_eq!(addresses(&model, Front::NodePort(Protocol::Tcp, 30080)), ["10.0.0.1"]);
    }

    #[test]
    fn when_all_are_ending_those_that_still_serve_are_used() {
        let model = model(
            json!([{"addresses": ["10.0.0.1"],
                    "conditions": {"ready": false, "serving": true, "terminating": true}}]),
            json!({}),
        );
        assert_eq!(addresses(&model, CLUSTER), ["10.0.0.1"]);
    }

    #[test]
    fn local_traffic_stays_on_the_node() {
        let model = model(
            json!([
                {"addresses": ["10.0.0.1"], "nodeName": "n1"},
                {"addresses": ["10.0.0.2"], "nodeName": "n2"}
            ]),
            json!({"externalTrafficPolicy": "Local"}),
        );
        assert_eq!(addresses(&model, CLUSTER).len(), 2);
        let front = Front::NodePort(Protocol::Tcp, 30080);
        assert_eq!(addresses(&model, front), ["10.0.0.1"]);
        assert_eq!(model.fronts[&front].masquerade, Masquerade::Never);
    }

    #[test]
    fn each_family_has_its_own_addresses_and_pods() {
        let service = json!({
            "metadata": {"name": "web", "namespace": "ns"},
            "spec": {"clusterIP": "10.96.0.9", "clusterIPs": ["10.96.0.9", "fd00:96::9"], "ports": [{"port": 80}],
                "externalIPs": ["192.0.2.7", "2001:db8::7"]},
        });
        let slice = |family: &str, address: &str| {
            Arc::new(serde_json::from_value(json!({
                "metadata": {"name": family, "namespace": "ns", "labels": {"kubernetes.io/service-name": "web"}},
                "addressType": family, "ports": [{"name": "", "port": 8080}], "endpoints": [{"addresses": [address]}],
            })).unwrap())
        };
        let slices = [slice("IPv4", "10.244.0.5"), slice("IPv6", "fd00:244::5")];
        let service = [Arc::new(serde_json::from_value(service).unwrap())];
        let six = Model::<Ipv6Addr>::new(&service, &slices, Place::default());
        let (own, outside) = ("fd00:96::9".parse().unwrap(), "2001:db8::7".parse().unwrap());
        let fronts = [own, outside].map(|address| Front::Address(address, Protocol::Tcp, 80));
        assert!(six.fronts.keys().eq(&fronts) || six.fronts.keys().rev().eq(&fronts));
        assert_eq!(six.fronts[&fronts[0]].targets[0].address.to_string(), "fd00:244::5");
        let four = Model::<Ipv4Addr>::new(&service, &slices, Place::default());
        assert_eq!(four.fronts.len(), 2);
        assert_eq!(four.fronts[&CLUSTER].targets[0].address.to_string(), "10.244.0.5");
    }

    #[test]
    fn a_node_answers_for_balancers_whose_pods_it_reaches() {
        let balancers = |node: &str, policy: &str, class: Option<&str>| {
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
            let service = Arc::new(serde_json::from_value(service).unwrap());
            let slice = Arc::new(serde_json::from_value(slice).unwrap());
            let place = Place { node, ..Place::default() };
            Model::<Ipv4Addr>::new(&[service], &[slice], place).balancers.len()
        };
        assert_eq!(balancers("n1", "Local", None), 1);
        assert_eq!(balancers("n2", "Local", None), 0);
        assert_eq!(balancers("n2", "Cluster", Some(CLASS)), 1);
        assert_eq!(balancers("n2", "Cluster", Some("other.io/balancer")), 0);
    }

    #[test]
    fn balancers_let_in_whom_they_are_told() {
        let service = json!({
            "metadata": {"name": "web", "namespace": "ns"},
            "spec": {"clusterIP": "10.96.0.9", "ports": [{"port": 80}], "loadBalancerSourceRanges": ["10.1.0.0/16"]},
            "status": {"loadBalancer": {"ingress": [
                {"ip": "192.0.2.1", "ipMode": "VIP"}, {"ip": "192.0.2.2", "ipMode": "Proxy"},
            ]}},
        });
        let model = Model::new(
            &[Arc::new(serde_json::from_value(service).unwrap())],
            &[],
            Place::default(),
        );
        let sources = |last: u8| {
            let address = Ipv4Addr::new(192, 0, 2, last);
            model.fronts.get(&Front::Address(address, Protocol::Tcp, 80)).map(|b| b.sources.len())
        };
        assert_eq!((sources(1), sources(2)), (Some(1), None));
        assert!(model.fronts[&CLUSTER].sources.is_empty());
    }
    #[test]
    fn pods_that_are_near_are_preferred() {
        let pod = |last: u8, hints: serde_json::Value| json!({"addresses": [format!("10.0.0.{last}")], "hints": hints});
        let zone = |name: &str| json!({"forZones": [{"name": name}]});
        let node = |name: &str| json!({"forZones": [{"name": "z1"}], "forNodes": [{"name": name}]});
        for (endpoints, wanted) in [
            (json!([pod(1, zone("z1")), pod(2, zone("z2"))]), vec!["10.0.0.1"]),
            (json!([pod(1, node("n1")), pod(2, node("n2"))]), vec!["10.0.0.1"]),
            (json!([pod(1, node("n2")), pod(2, zone("z2"))]), vec!["10.0.0.1"]),
            // Not all have hints, or none is for us.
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
    fn outer_balancers_are_told_of_pods_here() {
        let endpoints = json!([
            {"addresses": ["10.0.0.1"], "nodeName": "n1"},
            {"addresses": ["10.0.0.2"], "nodeName": "n1", "conditions": {"ready": false}},
            {"addresses": ["10.0.0.3"], "nodeName": "n2"},
        ]);
        let more = json!({"externalTrafficPolicy": "Local", "healthCheckNodePort": 32000});
        assert_eq!(model(endpoints, more).checks[&32000].pods, 1);
    }

    #[test]
    fn pods_of_silent_nodes_are_the_last_resort() {
        let lost = json!({"addresses": ["10.0.0.1"], "nodeName": "lost"});
        let heard = json!({"addresses": ["10.0.0.2"], "nodeName": "n2"});
        assert_eq!(addresses(&model(json!([lost, heard]), json!({})), CLUSTER), ["10.0.0.2"]);
        assert_eq!(addresses(&model(json!([lost]), json!({})), CLUSTER), ["10.0.0.1"]);
    }
}
