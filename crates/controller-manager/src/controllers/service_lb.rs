//! The built-in load balancer controller: assigns ingress IPs to Services of type LoadBalancer.
//!
//! With address pools, it allocates an IP per family, which the proxies announce. Services that ask
//! for the same IP, or have the same sharing key, share it if their ports differ. Without pools, it
//! publishes the node IPs, and each node forwards the Service's ports. Two Services then cannot
//! share a port, so the later one waits, and the same holds for the ports of the Ingress
//! controller. Services with another `loadBalancerClass` are ignored.
//! A Service with `ironclad.io/host-ports` gets the node IPs even if there are pools.
//!
//! A Service's status, which its editors cannot write, records the addresses and ports that it
//! holds, and the proxies forward no others. Age decides only among Services that hold nothing yet,
//! because anyone can edit an old one.

use std::collections::{BTreeMap, BTreeSet};
use std::net::{IpAddr, Ipv4Addr, Ipv6Addr, SocketAddr};
use std::ops::RangeInclusive;
use std::sync::Arc;
use std::time::Duration;

use anyhow::{Context as _, ensure};
use client::{Action, Cache, Controller, EventType, Key, Plan, Trigger, ingress_ports};
use collect_btree::CollectBTree as _;
use ipnet::IpNet;
use jiff::Timestamp;
use k8s_openapi::api::core::v1::{Node, PortStatus, Service};
use k8s_openapi::api::discovery::v1::EndpointSlice;
use k8s_openapi::apimachinery::pkg::apis::meta::v1::{Condition, Time};
use serde_json::json;
use well_known::annotations::{HOST_PORTS, UNVERIFIED_ADDRESSES};

use crate::controllers::endpoints::{ip_families, ip_family};

/// Label that excludes a node from load balancing.
const EXCLUDE_FROM_LB_LABEL: &str = "node.kubernetes.io/exclude-from-external-load-balancers";

/// The `loadBalancerClass` that this controller implements.
const LOAD_BALANCER_CLASS: &str = "ironclad.io/pool";

/// MetalLB's annotations with a sharing key. Services of different namespaces need the same key to
/// share an address.
const SHARING_ANNOTATIONS: [&str; 2] =
    ["metallb.io/allow-shared-ip", "metallb.universe.tf/allow-shared-ip"];

/// The `error` in the status of a port that another Service holds.
const PORT_IN_USE: &str = "ironclad.io/PortInUse";

/// The condition of a Service that shares a pool address which another had first. It is the one to
/// move if the two may no longer share.
const JOINED_CONDITION: &str = "ironclad.io/JoinedAddress";

/// How often a lasting problem is reported again. Events expire after an hour.
const REPORT_INTERVAL: Duration = Duration::from_secs(30 * 60);

/// Maintains `status.loadBalancer` of LoadBalancer Services.
#[derive(Debug)]
pub struct ServiceLbController;

/// A Service and its desired ingress IPs.
#[derive(Debug)]
pub struct ServiceLbState {
    service: Arc<Service>,
    addresses: BTreeSet<String>,
    /// The ports that other Services hold on these addresses.
    lost_ports: BTreeSet<Port>,
    /// Whether it needs the [`JOINED_CONDITION`].
    has_joined: bool,
    /// The reason that the Service lacks some or all addresses.
    allocation_error: Option<AllocationError>,
}

#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord)]
struct Port {
    number: i32,
    protocol: String,
}

impl Port {
    fn new(number: i32, protocol: Option<&str>) -> Self {
        Self { number, protocol: protocol.unwrap_or("TCP").to_owned() }
    }
}

/// What shows that a Service has a port. The best evidence sorts first.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
enum Tenure {
    Recorded,
    /// It has addresses from 0.2.0, which recorded no ports.
    Presumed,
    Requested,
}

/// Why a Service does not get an address. The message goes into an event.
#[derive(Debug, PartialEq, Eq, thiserror::Error)]
enum AllocationError {
    #[error("{0} is in no pool")]
    NotInPool(String),
    #[error("another Service has {0}")]
    InUse(String),
    #[error("no address is free")]
    Exhausted,
    #[error("{0} is not of the Service's families")]
    WrongFamily(String),
    #[error("there is no pool of its families")]
    NoPoolForFamilies,
    #[error("there are no pools")]
    NoPools,
    #[error("another Service had one of its ports on the node addresses first")]
    PortInUse,
    #[error("Port {}/{} is not forwarded, because another Service had it first.", .0.number, .0.protocol)]
    PortNotForwarded(Port),
    #[error(
        "Port {0}/TCP is not forwarded on control-plane hosts, because the Ingress controller had \
         it first. Use another port or an address pool (see docs/operations/load-balancers.md)."
    )]
    IngressPort(u16),
}

/// The address pools for LoadBalancer Services.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct AddressPools(Vec<RangeInclusive<IpAddr>>);

impl AddressPools {
    /// Parses CIDRs such as `192.0.2.64/27` and ranges such as `192.0.2.10-192.0.2.20`.
    ///
    /// # Errors
    ///
    /// Names the first invalid entry.
    pub fn parse(entries: &[String]) -> anyhow::Result<Self> {
        let pool = |text: &String| {
            parse_pool(text).with_context(|| {
                format!(
                    "load_balancer_pools: {text:?} must be a CIDR such as 192.0.2.64/27 or a \
                     range such as 192.0.2.10-192.0.2.20"
                )
            })
        };
        Ok(Self(entries.iter().map(pool).collect::<Result<_, _>>()?))
    }

    /// Returns whether `address` is in one of the pools.
    pub(crate) fn contains(&self, address: IpAddr) -> bool {
        self.0.iter().any(|pool| pool.contains(&address))
    }

    /// Picks an address of one IP family: the requested one, else the current one, else the first
    /// free one. Returns `None` if the family has no pool.
    fn allocate(
        &self,
        family: &str,
        requested: Option<&str>,
        current: Option<&str>,
        taken: &BTreeSet<String>,
    ) -> Result<Option<String>, AllocationError> {
        let ipv4 = family == "IPv4";
        let pools: Vec<_> = self.0.iter().filter(|pool| pool.start().is_ipv4() == ipv4).collect();
        let in_pool = |text: &str| {
            let address = text.parse::<IpAddr>().ok();
            address.is_some_and(|address| pools.iter().any(|pool| pool.contains(&address)))
        };

        let is_available = |text: &&str| in_pool(text) && !taken.contains(*text);
        match (requested, current.filter(is_available)) {
            (Some(requested), _) if !in_pool(requested) => {
                Err(AllocationError::NotInPool(requested.to_owned()))
            }
            (Some(requested), _) if taken.contains(requested) => {
                Err(AllocationError::InUse(requested.to_owned()))
            }
            (Some(address), _) | (None, Some(address)) => Ok(Some(address.to_owned())),
            (None, None) if pools.is_empty() => Ok(None),
            (None, None) => {
                let numbers = pools
                    .iter()
                    .flat_map(|pool| address_to_bits(*pool.start())..=address_to_bits(*pool.end()));
                let mut candidates =
                    numbers.map(|number| address_from_bits(ipv4, number).to_string());

                candidates
                    .find(|address| !taken.contains(address))
                    .ok_or(AllocationError::Exhausted)
                    .map(Some)
            }
        }
    }
}

fn address_to_bits(address: IpAddr) -> u128 {
    match address {
        IpAddr::V4(address) => address.to_bits().into(),
        IpAddr::V6(address) => address.to_bits(),
    }
}

fn address_from_bits(ipv4: bool, number: u128) -> IpAddr {
    match u32::try_from(number) {
        Ok(number) if ipv4 => Ipv4Addr::from_bits(number).into(),
        _ => Ipv6Addr::from_bits(number).into(),
    }
}

fn parse_pool(text: &str) -> anyhow::Result<RangeInclusive<IpAddr>> {
    if let Some((first, last)) = text.split_once('-') {
        let first: IpAddr = first.trim().parse()?;
        let last: IpAddr = last.trim().parse()?;
        ensure!(
            first.is_ipv4() == last.is_ipv4(),
            "the first and last address are of different IP families"
        );

        ensure!(first <= last, "the last address is lower than the first");
        return Ok(first..=last);
    }

    let (base, prefix) = text.split_once('/').context("missing prefix length")?;
    let base: IpAddr = base.trim().parse()?;
    let prefix: u32 = prefix.trim().parse()?;
    let bits = if base.is_ipv4() { 32 } else { 128 };
    ensure!((8..=bits).contains(&prefix), "the prefix must be /8 to /{bits}");
    let cidr = IpNet::new(base, u8::try_from(prefix)?)?;

    // Skip the network and broadcast addresses, unless the CIDR has no others.
    let reserved = u128::from(prefix < bits - 1);
    let first = address_to_bits(cidr.network()) + reserved;
    let last = address_to_bits(cidr.broadcast()) - reserved;
    Ok(address_from_bits(base.is_ipv4(), first)..=address_from_bits(base.is_ipv4(), last))
}

fn is_managed(service: &Service) -> bool {
    service.spec.as_ref().is_some_and(|spec| {
        spec.type_.as_deref() == Some("LoadBalancer")
            && spec.load_balancer_class.as_deref().is_none_or(|class| class == LOAD_BALANCER_CLASS)
    })
}

fn has_pool_address(service: &Service, pools: &AddressPools) -> bool {
    ingress_ips(service).iter().filter_map(|ip| ip.parse().ok()).any(|ip| pools.contains(ip))
}

/// Returns whether a Service belongs on a pool address. One with host ports only keeps the address
/// that it has, and only while none of its ports is limited to addresses of the nodes.
fn uses_pools(service: &Service, pools: &AddressPools) -> bool {
    let has_class = service.spec.as_ref().is_some_and(|spec| spec.load_balancer_class.is_some());

    match HOST_PORTS.get(&service.metadata) {
        Some(entries) if !has_class => entries == ["*"] && has_pool_address(service, pools),
        _ => true,
    }
}

fn is_traffic_policy_local(service: &Service) -> bool {
    let policy = service.spec.as_ref().and_then(|spec| spec.external_traffic_policy.as_deref());
    policy == Some("Local")
}

/// Returns the ingress IPs in the Service's status.
fn ingress_ips(service: &Service) -> BTreeSet<String> {
    let status = service.status.as_ref().and_then(|s| s.load_balancer.as_ref());
    let ingress = status.into_iter().flat_map(|s| s.ingress.iter().flatten());
    ingress.filter_map(|i| i.ip.clone()).collect_set()
}

/// Returns the ports in the Service's status.
fn port_statuses(service: &Service) -> Vec<&PortStatus> {
    let status = service.status.as_ref().and_then(|s| s.load_balancer.as_ref());
    let ingress = status.into_iter().flat_map(|s| s.ingress.iter().flatten());
    ingress.flat_map(|entry| entry.ports.iter().flatten()).collect()
}

fn conditions(service: &Service) -> impl Iterator<Item = &Condition> {
    service.status.iter().flat_map(|status| status.conditions.iter().flatten())
}

fn is_joined(service: &Service) -> bool {
    conditions(service).any(|condition| condition.type_ == JOINED_CONDITION)
}

/// Returns whether `other` is another Service of this controller.
fn is_rival(service: &Service, other: &Service) -> bool {
    is_managed(other) && other.metadata.uid != service.metadata.uid
}

/// Sort key that puts the older Service first.
fn age(service: &Service) -> (&Option<Time>, &Option<String>) {
    (&service.metadata.creation_timestamp, &service.metadata.uid)
}

fn spec_ports(service: &Service) -> BTreeSet<Port> {
    let ports = service.spec.iter().flat_map(|spec| spec.ports.iter().flatten());
    ports.map(|port| Port::new(port.port, port.protocol.as_deref())).collect_set()
}

/// Returns the ports that the API server has allocated to the Service on all nodes.
fn node_ports(service: &Service) -> BTreeSet<Port> {
    let Some(spec) = &service.spec else { return BTreeSet::new() };
    let ports = spec.ports.iter().flatten();
    let ports = ports.filter_map(|port| Some(Port::new(port.node_port?, port.protocol.as_deref())));
    ports.chain(spec.health_check_node_port.map(|number| Port::new(number, None))).collect_set()
}

/// Returns the ports that a Service asks for, and those that its status still has.
fn port_claims(service: &Service) -> BTreeMap<Port, Tenure> {
    let statuses = port_statuses(service);
    let is_presumed = statuses.is_empty() && !ingress_ips(service).is_empty();
    let tenure = if is_presumed { Tenure::Presumed } else { Tenure::Requested };
    let mut claims = spec_ports(service).into_iter().map(|port| (port, tenure)).collect_map();

    for status in statuses.into_iter().filter(|status| status.error.is_none()) {
        claims.insert(Port::new(status.port, Some(&status.protocol)), Tenure::Recorded);
    }
    claims
}

/// Returns the ports of `service` to which one of `others` has the better claim.
fn lost_ports(service: &Service, others: &[Arc<Service>]) -> BTreeSet<Port> {
    let own = port_claims(service);
    let mut lost = BTreeSet::new();
    for other in others.iter().filter(|other| is_rival(service, other)) {
        for (port, tenure) in port_claims(other) {
            if own.get(&port).is_some_and(|own| (tenure, age(other)) < (*own, age(service))) {
                lost.insert(port);
            }
        }
    }
    &lost & &spec_ports(service)
}

/// Like [`lost_ports`], on the nodes' addresses. The node ports of all Services are there too.
fn lost_ports_on_nodes(
    service: &Service,
    others: &[Arc<Service>],
    pools: Option<&AddressPools>,
) -> BTreeSet<Port> {
    let mut on_nodes = others.to_vec();
    if let Some(pools) = pools {
        on_nodes.retain(|other| !uses_pools(other, pools) && !has_pool_address(other, pools));
    }

    let own = port_claims(service);
    let mut lost = lost_ports(service, &on_nodes);
    for other in others.iter().filter(|other| other.metadata.uid != service.metadata.uid) {
        lost.extend(
            node_ports(other).into_iter().filter(|port| own.get(port) == Some(&Tenure::Requested)),
        );
    }
    lost
}

fn sharing_key(service: &Service) -> Option<&String> {
    let annotations = service.metadata.annotations.as_ref()?;
    SHARING_ANNOTATIONS.iter().find_map(|key| annotations.get(*key)).filter(|key| !key.is_empty())
}

fn requested_address(service: &Service) -> Option<&str> {
    service.spec.as_ref()?.load_balancer_ip.as_deref().filter(|address| !address.is_empty())
}

/// Returns whether two Services may have the same pool address, on different ports.
fn can_share_address(a: &Service, b: &Service) -> bool {
    let is_wanted = match (sharing_key(a), sharing_key(b)) {
        (Some(key_a), Some(key_b)) => key_a == key_b,
        _ => {
            a.metadata.namespace == b.metadata.namespace
                && (requested_address(a).is_some() || requested_address(b).is_some())
        }
    };

    // One node gets the address's traffic, so the same nodes must be able to serve both.
    let [local_a, local_b] = [a, b].map(|service| {
        let selector = service.spec.as_ref().and_then(|spec| spec.selector.as_ref());
        is_traffic_policy_local(service).then_some((&service.metadata.namespace, selector))
    });
    is_wanted && local_a == local_b
}

/// Removes the addresses on which one of the Service's ports is `claimed` by the Ingress controller.
fn remove_claimed_addresses(
    service: &Service,
    addresses: &mut BTreeSet<String>,
    claimed: &BTreeSet<SocketAddr>,
) -> Option<AllocationError> {
    let has_port = |number: u16| {
        let mut ports = service.spec.iter().flat_map(|spec| spec.ports.iter().flatten());
        ports.any(|port| {
            port.port == i32::from(number) && matches!(port.protocol.as_deref(), None | Some("TCP"))
        })
    };

    let mut error = None;
    for socket in claimed.iter().filter(|socket| has_port(socket.port())) {
        if addresses.remove(&socket.ip().to_string()) {
            error = Some(AllocationError::IngressPort(socket.port()));
        }
    }
    error
}

/// Allocates one address for each of the Service's IP families that has a pool.
fn allocate_from_pools(
    service: &Service,
    others: &[Arc<Service>],
    pools: &AddressPools,
) -> Result<BTreeSet<String>, AllocationError> {
    let current = ingress_ips(service);
    let ports = spec_ports(service);
    let mut requested = requested_address(service);
    let mut taken = BTreeSet::new();

    // Without a request, a Service keeps its address, or else joins one with its sharing key.
    let mut preferred = Vec::from_iter(current.iter().cloned());
    for other in others.iter().filter(|other| is_rival(service, other)) {
        let can_share = can_share_address(service, other);
        let is_partner = sharing_key(service).is_some() && sharing_key(other).is_some();

        for address in ingress_ips(other) {
            let is_available = if current.contains(&address) {
                can_share || (is_joined(service), age(service)) < (is_joined(other), age(other))
            } else {
                can_share
                    && (is_partner || requested == Some(address.as_str()))
                    && ports.is_disjoint(&spec_ports(other))
            };

            if is_available {
                preferred.push(address);
            } else {
                taken.insert(address);
            }
        }
    }
    preferred.retain(|address| !taken.contains(address));

    let mut chosen = BTreeSet::new();
    for family in ip_families(service) {
        let requested_ip = requested.take_if(|requested| ip_family(requested) == family);
        let preferred = preferred.iter().find(|ip| ip_family(ip) == family).map(String::as_str);
        chosen.extend(pools.allocate(&family, requested_ip, preferred, &taken)?);
    }

    match requested {
        Some(requested) => Err(AllocationError::WrongFamily(requested.to_owned())),
        None if chosen.is_empty() => Err(AllocationError::NoPoolForFamilies),
        None => Ok(chosen),
    }
}

/// Returns the internal IPs of eligible nodes in the given families. `with_pods` restricts the
/// nodes for `externalTrafficPolicy: Local`.
fn node_ips(
    nodes: &[Arc<Node>],
    with_pods: Option<&BTreeSet<String>>,
    families: &[String],
) -> BTreeSet<String> {
    let is_candidate = |node: &&Arc<Node>| {
        let name = node.metadata.name.as_deref().unwrap_or_default();
        with_pods.is_none_or(|node_names| node_names.contains(name))
    };

    let ips = nodes.iter().filter(is_candidate).flat_map(|node| {
        let addresses = eligible_addresses(node).unwrap_or_default();
        let first_of_family = |family: &String| {
            addresses.iter().copied().find(|address| ip_family(address) == family)
        };
        families.iter().filter_map(first_of_family).map(str::to_owned).collect::<Vec<_>>()
    });
    ips.collect_set()
}

/// Returns the node's addresses if it is Ready and not excluded, without those that rest on its own
/// word alone. The result is stable across heartbeats.
fn eligible_addresses(node: &Node) -> Option<Vec<&str>> {
    let status = node.status.as_ref()?;
    let ready =
        status.conditions.iter().flatten().any(|c| c.type_ == "Ready" && c.status == "True");

    let excluded = node
        .metadata
        .labels
        .as_ref()
        .is_some_and(|labels| labels.contains_key(EXCLUDE_FROM_LB_LABEL));
    if !ready || excluded {
        return None;
    }

    let annotations = node.metadata.annotations.as_ref();
    let unverified = annotations.and_then(|annotations| annotations.get(UNVERIFIED_ADDRESSES));
    let is_verified = |address: &&str| {
        unverified.is_none_or(|list| list.split(',').all(|other| other != *address))
    };
    Some(well_known::node_addresses::cluster_addresses(node).filter(is_verified).collect())
}

fn managed_services(cache: &Cache) -> Vec<Key> {
    let services = cache.list::<Service>();
    services.iter().filter(|s| is_managed(s)).map(|s| Key::from_meta(&s.metadata)).collect()
}

impl Controller for ServiceLbController {
    const NAME: &'static str = "service-lb";
    type State = ServiceLbState;

    // Reconcile serially, so that two Services never pick the same address.
    const MAX_CONCURRENT_RECONCILES: usize = 1;
    const TRIGGERS: &'static [Trigger] = &[
        Trigger::own("Service"),
        // Requeue Services that wait for a released address or port, or that must give one up.
        Trigger::keys("Service", |cache, changed| {
            let versions = [changed.old_as::<Service>(), changed.new_as::<Service>()];
            let [old_claims, new_claims] = versions.map(|service| {
                let managed = service.filter(|s| is_managed(s));
                let claims = managed.map(|s| (&s.spec, sharing_key(s), port_statuses(s)));
                (claims, service.map(node_ports).unwrap_or_default())
            });

            if old_claims != new_claims {
                return managed_services(cache);
            }

            let previous = changed.old_as::<Service>().map(ingress_ips).unwrap_or_default();
            let current = changed.new_as::<Service>().map(ingress_ips).unwrap_or_default();
            let lost = !previous.is_subset(&current);
            let waiting = |key: &Key| {
                cache.get_by_key::<Service>(key).is_some_and(|s| ingress_ips(&s).is_empty())
            };

            if lost {
                managed_services(cache).into_iter().filter(waiting).collect()
            } else {
                Vec::new()
            }
        }),
        Trigger::keys("Node", |cache, changed| {
            let [old, new] = [changed.old_as::<Node>(), changed.new_as::<Node>()].map(|node| {
                let addresses = node.and_then(eligible_addresses)?;
                Some((addresses, node.is_some_and(ingress_ports::is_selected_worker)))
            });
            if old == new { Vec::new() } else { managed_services(cache) }
        }),
        Trigger::keys("EndpointSlice", |cache, changed| {
            // These two slices determine where the Ingress controller has claimed ports.
            let id = (changed.key.namespace.as_str(), changed.key.name.as_str());
            if matches!(
                id,
                (ingress_ports::NAMESPACE, ingress_ports::NAME) | ("default", "kubernetes")
            ) {
                return managed_services(cache);
            }

            let slice = changed.latest_as::<EndpointSlice>();
            let labels = slice.and_then(|slice| slice.metadata.labels.clone()).unwrap_or_default();
            let name = labels.get("kubernetes.io/service-name");
            let key = name.map(|name| Key::new(changed.key.namespace.clone(), name.clone()));

            let local = |key: &Key| {
                cache
                    .get_by_key::<Service>(key)
                    .is_some_and(|s| is_managed(&s) && is_traffic_policy_local(&s))
            };
            key.into_iter().filter(local).collect()
        }),
    ];

    fn observe(cache: &Cache, key: &Key) -> Option<ServiceLbState> {
        let service = cache.get_by_key::<Service>(key)?;
        let mut addresses = BTreeSet::new();
        let mut allocation_error = None;
        let mut lost = BTreeSet::new();
        let mut has_joined = false;
        let class = service.spec.as_ref().and_then(|s| s.load_balancer_class.as_ref());
        let pools = cache.extension::<AddressPools>().filter(|pools| !pools.0.is_empty());

        match &pools {
            _ if !is_managed(&service) => {}
            Some(pools) if uses_pools(&service, pools) => {
                let mut others = cache.list::<Service>();
                match allocate_from_pools(&service, &others, pools) {
                    Ok(allocated) => addresses = allocated,
                    Err(reason) => allocation_error = Some(reason),
                }

                others.retain(|other| {
                    is_rival(&service, other) && !ingress_ips(other).is_disjoint(&addresses)
                });
                lost = lost_ports(&service, &others);
                has_joined = !others.is_empty()
                    && (is_joined(&service) || ingress_ips(&service).is_disjoint(&addresses));
            }
            None if class.is_some() => allocation_error = Some(AllocationError::NoPools),
            // The ports that it held in a pool give it no claim on the nodes, so clear them first.
            Some(pools) if has_pool_address(&service, pools) => {}
            _ => {
                let with_pods = is_traffic_policy_local(&service).then(|| {
                    let service = format!("{}/{}", key.namespace, key.name);
                    let slices = cache.by_index::<EndpointSlice>("service", &service);
                    let ready = slices
                        .iter()
                        .flat_map(|slice| slice.endpoints.iter().flatten())
                        .filter(|e| e.conditions.as_ref().and_then(|c| c.ready).unwrap_or(true));
                    ready.filter_map(|endpoint| endpoint.node_name.clone()).collect_set()
                });

                let families = ip_families(&service);
                addresses = self::node_ips(&cache.list(), with_pods.as_ref(), &families);

                // The Service must not lose its ports while its pods or the nodes restart.
                if addresses.is_empty() {
                    addresses = ingress_ips(&service);
                }
                lost = lost_ports_on_nodes(&service, &cache.list(), pools.as_deref());

                let claimed = ingress_ports::claimed_sockets(cache);
                allocation_error = remove_claimed_addresses(&service, &mut addresses, &claimed);
            }
        }

        // A conflict over a new port does not cost the Service those that it has.
        if let Some(port) = lost.first() {
            let claims = port_claims(&service);
            let is_kept = |port: &Port| claims[port] != Tenure::Requested && !lost.contains(port);
            if spec_ports(&service).iter().any(is_kept) {
                allocation_error = Some(AllocationError::PortNotForwarded(port.clone()));
            } else {
                addresses.clear();
                has_joined = false;
                allocation_error = Some(AllocationError::PortInUse);
            }
        }

        Some(ServiceLbState { service, addresses, lost_ports: lost, has_joined, allocation_error })
    }

    fn reconcile(state: &ServiceLbState, now: Timestamp) -> Plan {
        let mut plan = Plan::new();
        if let Some(error) = &state.allocation_error {
            let (reason, message) = match error {
                AllocationError::IngressPort(_) => ("HostPortConflict", error.to_string()),
                AllocationError::PortNotForwarded(_) => ("AllocationFailed", error.to_string()),
                _ => ("AllocationFailed", format!("No address for a load balancer: {error}")),
            };
            let event = Action::event(&*state.service, EventType::Warning, reason, message);
            plan = plan.push(event).requeue_after(REPORT_INTERVAL);
        }

        // A Service with another class belongs to another controller.
        let class = state.service.spec.as_ref().and_then(|s| s.load_balancer_class.as_deref());
        if class.is_some_and(|class| class != LOAD_BALANCER_CLASS) {
            return plan;
        }

        let ports = state.port_statuses();
        if ingress_ips(&state.service) == state.addresses
            && port_statuses(&state.service).into_iter().eq(&ports)
            && is_joined(&state.service) == state.has_joined
        {
            return plan;
        }

        // Only the first entry lists the ports, because there can be one for each node.
        let mut ingress: Vec<_> =
            state.addresses.iter().map(|ip| json!({"ip": ip, "ipMode": "VIP"})).collect();
        if let Some(first) = ingress.first_mut() {
            first["ports"] = json!(ports);
        }
        let ingress = if ingress.is_empty() { json!(null) } else { json!(ingress) };

        let mut status = json!({"loadBalancer": {"ingress": ingress}});
        if is_joined(&state.service) != state.has_joined {
            status["conditions"] = json!(state.conditions(now));
        }
        plan.status(&*state.service, status)
    }
}

impl ServiceLbState {
    fn port_statuses(&self) -> Vec<PortStatus> {
        if self.addresses.is_empty() {
            return Vec::new();
        }

        let status = |port: Port| PortStatus {
            error: self.lost_ports.contains(&port).then(|| PORT_IN_USE.to_owned()),
            port: port.number,
            protocol: port.protocol,
        };
        spec_ports(&self.service).into_iter().map(status).collect()
    }

    /// Returns the Service's conditions, with or without the [`JOINED_CONDITION`].
    fn conditions(&self, now: Timestamp) -> Vec<Condition> {
        let others =
            conditions(&self.service).filter(|condition| condition.type_ != JOINED_CONDITION);
        let joined = self.has_joined.then(|| Condition {
            type_: JOINED_CONDITION.to_owned(),
            status: "True".to_owned(),
            reason: "Shared".to_owned(),
            message: "Another Service had the address first.".to_owned(),
            last_transition_time: Time(now),
            observed_generation: None,
        });
        others.cloned().chain(joined).collect()
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use k8s_openapi::api::core::v1::ServiceStatus;
    use serde_json::Value;

    fn service(uid: &str, more: Value) -> Arc<Service> {
        let mut service = json!({
            "metadata": {"namespace": "ns", "name": uid, "uid": uid, "creationTimestamp": "2026-01-01T00:00:00Z"},
            "spec": {"type": "LoadBalancer", "ports": [{"port": 80}]},
        });

        for (key, value) in more.as_object().into_iter().flatten() {
            service["spec"][key] = value.clone();
        }
        Arc::new(client::json::from_value(service).unwrap())
    }

    fn node(name: &str, ready: &str, labels: Value) -> Arc<Node> {
        let node = json!({
            "metadata": {"name": name, "labels": labels},
            "status": {"conditions": [{"type": "Ready", "status": ready}],
                "addresses": [{"type": "InternalIP", "address": format!("10.0.0.{name}")},
                    {"type": "InternalIP", "address": format!("2001:db8::{name}")}]},
        });
        Arc::new(client::json::from_value(node).unwrap())
    }

    #[test]
    fn only_ready_nodes_are_published() {
        let nodes = [
            node("1", "True", json!({})),
            node("2", "False", json!({})),
            node("3", "True", json!({EXCLUDE_FROM_LB_LABEL: ""})),
            node("4", "True", json!({})),
        ];

        let ipv4 = ["IPv4".to_owned()];
        let versions = ["IPv4", "IPv6"].map(str::to_owned);
        let all = node_ips(&nodes, None, &ipv4);
        assert_eq!(all, ["10.0.0.1", "10.0.0.4"].map(str::to_owned).into());

        let with_pods = BTreeSet::from(["2".to_owned(), "4".to_owned()]);
        let local = node_ips(&nodes, Some(&with_pods), &versions);
        assert_eq!(local, ["10.0.0.4", "2001:db8::4"].map(str::to_owned).into());
    }

    #[test]
    fn service_with_host_ports_only_keeps_a_pool_address() {
        let pools = AddressPools::parse(&["192.0.2.0/24".to_owned()]).unwrap();

        for (annotation, address, expected) in
            [("*", "10.0.0.1", false), ("*", "192.0.2.1", true), ("*,db=::1", "192.0.2.1", false)]
        {
            let service = json!({
                "metadata": {"annotations": {HOST_PORTS.name: annotation}},
                "status": {"loadBalancer": {"ingress": [{"ip": address}]}},
            });
            let service: Service = client::json::from_value(service).unwrap();
            assert_eq!(uses_pools(&service, &pools), expected, "{annotation} {address}");
        }
    }

    #[test]
    fn the_older_service_keeps_a_port() {
        let a = service("a", json!({}));
        let b = service("b", json!({}));
        let other = service("c", json!({"ports": [{"port": 80, "protocol": "UDP"}, {"port": 81}]}));
        let all = [a.clone(), b.clone(), other.clone()];
        let has_port_conflict = |s: &Service, all: &[_]| !lost_ports(s, all).is_empty();
        assert_eq!([&a, &b, &other].map(|s| has_port_conflict(s, &all)), [false, true, false]);

        let mut previous = (*b).clone();
        let status = json!({"loadBalancer": {"ingress": [{"ip": "1.2.3.4"}]}});
        previous.status = client::json::from_value(status).unwrap();

        let all = [a.clone(), Arc::new(previous)];
        assert_eq!([&all[0], &all[1]].map(|s| has_port_conflict(s, &all)), [true, false]);
    }

    /// Replaces the specs of the Services `a` and the newer `b`, one step after the other. Returns
    /// what each then forwards.
    fn forwarded_after(pools: &[&str], steps: &[(&str, Value)]) -> [String; 2] {
        let pools = Vec::from_iter(pools.iter().map(ToString::to_string));
        let mut services = BTreeMap::<&str, Service>::new();

        for (name, spec) in steps {
            let mut edited = Arc::unwrap_or_clone(service(name, spec.clone()));
            let key = spec["key"].as_str().unwrap_or_default().to_owned();
            edited.metadata.annotations = Some([(SHARING_ANNOTATIONS[0].to_owned(), key)].into());
            edited.status = services.remove(name).and_then(|old| old.status);
            services.insert(name, edited);

            for name in ["a", "b", "a", "b"] {
                let nodes = vec![Node::clone(&node("1", "True", json!({})))];
                let slices = client::InformerSpec::all()
                    .index("service", client::informer::service_key_index);
                let cache = Cache::fake()
                    .with_objects::<EndpointSlice>(slices, Vec::new())
                    .with_objects::<Node>(client::InformerSpec::all(), nodes)
                    .with_objects::<Service>(
                        client::InformerSpec::all(),
                        services.values().cloned().collect(),
                    );
                cache.insert_extension(Arc::new(AddressPools::parse(&pools).unwrap()));

                let Some(state) = ServiceLbController::observe(&cache, &Key::new("ns", name))
                else {
                    continue;
                };
                for action in ServiceLbController::reconcile(&state, Timestamp::UNIX_EPOCH).actions
                {
                    let client::plan::Op::Status { patch, .. } = action.op else { continue };
                    let patch: ServiceStatus =
                        client::json::from_value(patch["status"].clone()).unwrap();
                    let status = services.get_mut(name).unwrap().status.get_or_insert_default();
                    status.load_balancer = patch.load_balancer;
                    status.conditions = patch.conditions.or(status.conditions.take());
                }
            }
        }

        ["a", "b"].map(|name| {
            let ports =
                port_statuses(&services[name]).into_iter().filter(|port| port.error.is_none());
            let ports = ports.map(|port| port.port.to_string());
            Vec::from_iter(ingress_ips(&services[name]).into_iter().chain(ports)).join(" ")
        })
    }

    fn ports(numbers: &[u16]) -> Value {
        json!({"ports": Vec::from_iter(numbers.iter().map(|number| json!({"port": number})))})
    }

    #[test]
    fn editing_an_older_service_takes_no_port() {
        let local = json!({"ports": [{"port": 8088}], "externalTrafficPolicy": "Local"});
        let node_port = json!({"type": "NodePort", "ports": [{"port": 1, "nodePort": 8088}]});

        for (holder, edited, expected) in [
            (ports(&[8088]), ports(&[8088]), ["", "10.0.0.1 8088"]),
            (ports(&[8088]), ports(&[7000, 8088]), ["10.0.0.1 7000", "10.0.0.1 8088"]),
            // The holder has no ready pod at the moment.
            (local, ports(&[8088]), ["", "10.0.0.1 8088"]),
            (node_port, ports(&[8088]), ["", ""]),
            (ports(&[8089]), ports(&[8088]), ["10.0.0.1 8088", "10.0.0.1 8089"]),
        ] {
            let steps =
                [("a", ports(&[7000])), ("b", ports(&[8088])), ("b", holder), ("a", edited)];
            assert_eq!(forwarded_after(&[], &steps), expected, "{steps:?}");
        }
    }

    #[test]
    fn editing_an_older_service_takes_no_pool_address() {
        let requests = |key: &str, numbers: &[u16]| json!({"key": key, "loadBalancerIP": "192.0.2.10", "ports": ports(numbers)["ports"]});

        for (edits, expected) in [
            (vec![requests("other", &[7000])], ""),
            (vec![requests("shared", &[7000]), requests("shared", &[7000, 80])], "192.0.2.10 7000"),
            (vec![requests("shared", &[7000]), requests("other", &[7000])], ""),
        ] {
            let mut steps = vec![("a", ports(&[7000])), ("b", json!({"key": "shared"}))];
            steps.extend(edits.into_iter().map(|spec| ("a", spec)));
            assert_eq!(
                forwarded_after(&["192.0.2.8/29"], &steps),
                [expected, "192.0.2.10 80"],
                "{steps:?}"
            );
        }
    }

    #[test]
    fn service_gets_no_address_on_which_the_ingress_controller_has_its_port() {
        let slices = json!([
            {"metadata": {"namespace": "default", "name": "kubernetes"}, "endpoints": [{"addresses": ["10.0.0.1"]}]},
            {"metadata": {"namespace": "kube-system", "name": "ironclad-ingress"}, "ports": [{"port": 80}]},
        ]);
        let nodes = ["1", "2"].map(|name| Node::clone(&node(name, "True", json!({}))));
        let services = [
            service("web", json!({"ipFamilies": ["IPv4", "IPv6"]})),
            service("udp", json!({"ports": [{"port": 80, "protocol": "UDP"}]})),
        ];
        let cache = Cache::fake()
            .with_objects::<EndpointSlice>(
                client::InformerSpec::all(),
                client::json::from_value(slices).unwrap(),
            )
            .with_objects::<Node>(client::InformerSpec::all(), nodes.into())
            .with_objects::<Service>(
                client::InformerSpec::all(),
                services.map(Arc::unwrap_or_clone).into(),
            );
        let observe =
            |name: &str| ServiceLbController::observe(&cache, &Key::new("ns", name)).unwrap();

        assert_eq!(Vec::from_iter(observe("web").addresses), ["10.0.0.2", "2001:db8::2"]);
        assert_eq!(observe("web").allocation_error, Some(AllocationError::IngressPort(80)));
        assert_eq!(Vec::from_iter(observe("udp").addresses), ["10.0.0.1", "10.0.0.2"]);
    }

    #[test]
    fn pools_allocate_each_address_once() {
        let text = |entries: &[&str]| entries.iter().map(ToString::to_string).collect::<Vec<_>>();
        let pools = AddressPools::parse(&text(&["192.0.2.8/30", "192.0.2.20-192.0.2.21"])).unwrap();
        let node_names = |uid: &str, more: Value, ip: Option<&str>| {
            let mut service = (*service(uid, more)).clone();
            let status = json!({"loadBalancer": {"ingress": ip.map(|ip| vec![json!({"ip": ip})])}});
            service.status = client::json::from_value(status).unwrap();
            Arc::new(service)
        };

        let [a, b] = [("a", "192.0.2.9"), ("b", "192.0.2.20")]
            .map(|(n, ip)| node_names(n, json!({}), Some(ip)));
        let new = node_names("c", json!({}), None);
        let all = [a.clone(), b.clone(), new.clone()];
        let text_of = |allocated: BTreeSet<String>| Vec::from_iter(allocated).join(" ");
        let get = |service: &Service| allocate_from_pools(service, &all, &pools).map(text_of);

        assert_eq!(get(&a).as_deref(), Ok("192.0.2.9"));
        assert_eq!(get(&b).as_deref(), Ok("192.0.2.20"));
        assert_eq!(get(&new).as_deref(), Ok("192.0.2.10"));

        // If two Services have the same address, the newer one gets another.
        assert_eq!(
            get(&node_names("b", json!({}), Some("192.0.2.9"))).as_deref(),
            Ok("192.0.2.10")
        );
        let requests =
            |ip: &str| get(&node_names("c", json!({"loadBalancerIP": ip}), Some("192.0.2.10")));
        assert_eq!(requests("192.0.2.21").as_deref(), Ok("192.0.2.21"));
        assert!(requests("192.0.2.9").unwrap_err().to_string().contains("another Service"));
        assert!(requests("192.0.2.8").unwrap_err().to_string().contains("no pool"));

        let full = AddressPools::parse(&text(&["192.0.2.9/32"])).unwrap();
        assert!(allocate_from_pools(&new, &all, &full).unwrap_err().to_string().contains("free"));

        for bad in [
            "",
            "192.0.2.9",
            "192.0.2.9/33",
            "192.0.2.9-192.0.2.8",
            "a-b",
            "::1/7",
            "::1-192.0.2.8",
        ] {
            assert!(AddressPools::parse(&text(&[bad])).is_err(), "{bad}");
        }
    }

    #[test]
    fn services_share_a_pool_address_only_by_consent_and_on_different_ports() {
        let pools = AddressPools::parse(&["192.0.2.8/29".to_owned()]).unwrap();
        let with_key = |service: Arc<Service>, namespace: &str, key: &str| {
            let mut service = Arc::unwrap_or_clone(service);
            service.metadata.namespace = Some(namespace.to_owned());
            service.metadata.annotations =
                Some([(SHARING_ANNOTATIONS[0].to_owned(), key.to_owned())].into());
            service
        };
        let mut first = with_key(service("a", json!({})), "ns", "dns");
        first.status =
            client::json::from_value(json!({"loadBalancer": {"ingress": [{"ip": "192.0.2.12"}]}}))
                .unwrap();

        for (namespace, key, protocol, requested, is_shared) in [
            ("ns", "", "UDP", "192.0.2.12", true),
            ("other", "dns", "UDP", "", true),
            ("ns", "dns", "TCP", "192.0.2.12", false),
            ("ns", "", "UDP", "", false),
            ("other", "", "UDP", "192.0.2.12", false),
        ] {
            let spec =
                json!({"loadBalancerIP": requested, "ports": [{"port": 80, "protocol": protocol}]});
            let all = [first.clone(), with_key(service("b", spec), namespace, key)].map(Arc::new);
            let allocated = allocate_from_pools(&all[1], &all, &pools).unwrap_or_default();
            assert_eq!(
                allocated.contains("192.0.2.12"),
                is_shared,
                "{namespace} {key} {protocol} {requested}"
            );
        }
    }

    #[test]
    fn each_family_has_its_pools() {
        let pools = |entries: &[&str]| {
            AddressPools::parse(&entries.iter().map(ToString::to_string).collect::<Vec<_>>())
                .unwrap()
        };
        let first_of_family = |families: &[&str], ip: &str| {
            service("a", json!({"ipFamilies": families, "loadBalancerIP": ip}))
        };
        let get = |pools: &AddressPools, service: &Service| {
            allocate_from_pools(service, &[], pools)
                .map(|allocated| Vec::from_iter(allocated).join(" "))
        };
        let six = pools(&["fd00:7::/64"]);
        let versions = pools(&["fd00:7::/64", "192.0.2.8/30"]);

        assert_eq!(get(&six, &first_of_family(&["IPv6"], "")).as_deref(), Ok("fd00:7::1"));
        assert_eq!(
            get(&versions, &first_of_family(&["IPv4", "IPv6"], "")).as_deref(),
            Ok("192.0.2.9 fd00:7::1")
        );
        assert_eq!(get(&six, &first_of_family(&["IPv4", "IPv6"], "")).as_deref(), Ok("fd00:7::1"));
        assert!(
            get(&six, &first_of_family(&["IPv4"], "")).unwrap_err().to_string().contains("no pool")
        );

        let requested = first_of_family(&["IPv4", "IPv6"], "fd00:7::77");
        assert_eq!(get(&versions, &requested).as_deref(), Ok("192.0.2.9 fd00:7::77"));
        assert!(
            get(&versions, &first_of_family(&["IPv4"], "fd00:7::77"))
                .unwrap_err()
                .to_string()
                .contains("families")
        );
    }

    #[test]
    fn ingress_status_is_set_and_cleared() {
        let state = |service: Arc<Service>, addresses: &[&str]| {
            let addresses = addresses.iter().map(ToString::to_string).collect();
            format!(
                "{:?}",
                ServiceLbController::reconcile(
                    &ServiceLbState {
                        service,
                        addresses,
                        lost_ports: BTreeSet::new(),
                        has_joined: false,
                        allocation_error: None
                    },
                    Timestamp::UNIX_EPOCH
                )
            )
        };
        assert!(state(service("a", json!({})), &["10.0.0.1"]).contains("10.0.0.1"));

        let nothing = format!("{:?}", Plan::new());
        assert_eq!(state(service("a", json!({"loadBalancerClass": "x/y"})), &[]), nothing);
        assert_eq!(state(service("a", json!({})), &[]), nothing);

        let mut previous = (*service("a", json!({"type": "ClusterIP"}))).clone();
        previous.status =
            client::json::from_value(json!({"loadBalancer": {"ingress": [{"ip": "1.2.3.4"}]}}))
                .unwrap();
        assert!(state(Arc::new(previous), &[]).contains("Null"));
    }

    #[test]
    fn irrelevant_node_changes_are_ignored() {
        let plain = node("a", "True", json!({}));
        assert_eq!(
            eligible_addresses(&plain),
            eligible_addresses(&node("a", "True", json!({"disk": "ssd"})))
        );

        assert_ne!(eligible_addresses(&plain), eligible_addresses(&node("a", "False", json!({}))));
        assert_ne!(
            eligible_addresses(&plain),
            eligible_addresses(&node("a", "True", json!({EXCLUDE_FROM_LB_LABEL: ""})))
        );
    }
}
