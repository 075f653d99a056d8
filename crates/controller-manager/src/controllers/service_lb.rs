//! The built-in load balancer controller: assigns ingress IPs to Services of type LoadBalancer.
//!
//! With address pools, it allocates an IP per family, which the proxies announce. Services that ask
//! for the same IP, or have the same sharing key, share it if their ports differ. Without pools, it
//! publishes the node IPs, and each node forwards the Service's ports. Two Services then cannot
//! share a port, so the later one waits, and the same holds for the ports of the Ingress
//! controller. Services with another `loadBalancerClass` are ignored.

use std::collections::BTreeSet;
use std::net::{IpAddr, Ipv4Addr, Ipv6Addr, SocketAddr};
use std::ops::RangeInclusive;
use std::sync::Arc;
use std::time::Duration;

use anyhow::{Context as _, ensure};
use client::{Action, Cache, Controller, EventType, Key, Plan, Trigger, ingress_ports};
use ipnet::IpNet;
use jiff::Timestamp;
use k8s_openapi::api::core::v1::{Node, NodeAddress, Service};
use k8s_openapi::api::discovery::v1::EndpointSlice;
use serde_json::json;

use crate::controllers::endpoints::{ip_families, ip_family};

/// Label that excludes a node from load balancing.
const EXCLUDE_FROM_LB_LABEL: &str = "node.kubernetes.io/exclude-from-external-load-balancers";

/// The `loadBalancerClass` that this controller implements.
const LOAD_BALANCER_CLASS: &str = "ironclad.io/pool";

/// MetalLB's annotations with a sharing key. Services of different namespaces need the same key to
/// share an address.
const SHARING_ANNOTATIONS: [&str; 2] =
    ["metallb.io/allow-shared-ip", "metallb.universe.tf/allow-shared-ip"];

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
    /// The reason that the Service lacks some or all addresses.
    allocation_error: Option<AllocationError>,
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

fn is_traffic_policy_local(service: &Service) -> bool {
    let policy = service.spec.as_ref().and_then(|spec| spec.external_traffic_policy.as_deref());
    policy == Some("Local")
}

/// Returns the ingress IPs in the Service's status.
fn ingress_ips(service: &Service) -> BTreeSet<String> {
    let status = service.status.as_ref().and_then(|s| s.load_balancer.as_ref());
    let ingress = status.into_iter().flat_map(|s| s.ingress.iter().flatten());
    ingress.filter_map(|i| i.ip.clone()).collect()
}

/// Sort key for conflicts: Services that already have addresses win, then older ones.
fn precedence(service: &Service) -> impl Ord + use<> {
    let meta = &service.metadata;
    (ingress_ips(service).is_empty(), meta.creation_timestamp.clone(), meta.uid.clone())
}

/// Returns whether two Services have a port with the same number and protocol.
fn have_common_port(a: &Service, b: &Service) -> bool {
    let [a, b] = [a, b].map(|service| {
        let ports = service.spec.iter().flat_map(|spec| spec.ports.iter().flatten());
        BTreeSet::from_iter(ports.map(|it| (it.protocol.as_deref().unwrap_or("TCP"), it.port)))
    });
    !a.is_disjoint(&b)
}

/// Returns whether a Service with higher precedence uses one of this Service's ports.
fn has_port_conflict(service: &Service, others: &[Arc<Service>]) -> bool {
    let own_precedence = precedence(service);
    others
        .iter()
        .any(|s| is_managed(s) && precedence(s) < own_precedence && have_common_port(s, service))
}

fn sharing_key(service: &Service) -> Option<&String> {
    let annotations = service.metadata.annotations.as_ref()?;
    SHARING_ANNOTATIONS.iter().find_map(|key| annotations.get(*key)).filter(|key| !key.is_empty())
}

fn requested_address(service: &Service) -> Option<&str> {
    service.spec.as_ref()?.load_balancer_ip.as_deref().filter(|address| !address.is_empty())
}

/// Returns whether two Services may have the same pool address.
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
    is_wanted && local_a == local_b && !have_common_port(a, b)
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
    let own_precedence = precedence(service);
    let older =
        others.iter().filter(|other| is_managed(other) && precedence(other) < own_precedence);
    let (sharers, rivals): (Vec<_>, Vec<_>) =
        older.partition(|other| can_share_address(service, other));
    let mut taken: BTreeSet<String> = rivals.into_iter().flat_map(|it| ingress_ips(it)).collect();
    let mut requested = requested_address(service);

    // Without a request, a Service keeps its address, or else joins one with its sharing key.
    let partners =
        sharers.iter().filter(|it| sharing_key(service).is_some() && sharing_key(it).is_some());
    let mut preferred = Vec::from_iter(ingress_ips(service));
    preferred.extend(partners.flat_map(|it| ingress_ips(it)).filter(|ip| !taken.contains(ip)));
    for address in sharers.iter().flat_map(|it| ingress_ips(it)) {
        if requested != Some(address.as_str()) && !preferred.contains(&address) {
            taken.insert(address);
        }
    }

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
        let addresses = eligible_addresses(node).into_iter().flatten();
        let internal: Vec<_> = addresses.filter(|a| a.type_ == "InternalIP").collect();
        let first_of_family =
            |family: &String| internal.iter().find(|a| ip_family(&a.address) == family).copied();
        families.iter().filter_map(first_of_family).map(|a| a.address.clone()).collect::<Vec<_>>()
    });
    ips.collect()
}

/// Returns the node's addresses if it is Ready and not excluded. The result is stable across
/// heartbeats.
fn eligible_addresses(node: &Node) -> Option<&Vec<NodeAddress>> {
    let status = node.status.as_ref()?;
    let ready =
        status.conditions.iter().flatten().any(|c| c.type_ == "Ready" && c.status == "True");

    let excluded = node
        .metadata
        .labels
        .as_ref()
        .is_some_and(|labels| labels.contains_key(EXCLUDE_FROM_LB_LABEL));
    status.addresses.as_ref().filter(|_| ready && !excluded)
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
            let [old_spec, new_spec] = versions.map(|service| {
                service.filter(|s| is_managed(s)).map(|s| (&s.spec, sharing_key(s)))
            });

            if old_spec != new_spec {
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
        let class = service.spec.as_ref().and_then(|s| s.load_balancer_class.as_ref());
        let pools = cache.extension::<AddressPools>().filter(|pools| !pools.0.is_empty());

        match &pools {
            _ if !is_managed(&service) => {}
            Some(pools) => match allocate_from_pools(&service, &cache.list(), pools) {
                Ok(allocated) => addresses = allocated,
                Err(reason) => allocation_error = Some(reason),
            },
            None if class.is_some() => allocation_error = Some(AllocationError::NoPools),
            None if has_port_conflict(&service, &cache.list()) => {
                allocation_error = Some(AllocationError::PortInUse);
            }
            None => {
                let with_pods = is_traffic_policy_local(&service).then(|| {
                    let service = format!("{}/{}", key.namespace, key.name);
                    let slices = cache.by_index::<EndpointSlice>("service", &service);
                    let ready = slices
                        .iter()
                        .flat_map(|slice| slice.endpoints.iter().flatten())
                        .filter(|e| e.conditions.as_ref().and_then(|c| c.ready).unwrap_or(true));
                    ready.filter_map(|endpoint| endpoint.node_name.clone()).collect()
                });

                let families = ip_families(&service);
                addresses = self::node_ips(&cache.list(), with_pods.as_ref(), &families);

                let claimed = ingress_ports::claimed_sockets(cache);
                allocation_error = remove_claimed_addresses(&service, &mut addresses, &claimed);
            }
        }

        Some(ServiceLbState { service, addresses, allocation_error })
    }

    fn reconcile(state: &ServiceLbState, _: Timestamp) -> Plan {
        let mut plan = Plan::new();
        if let Some(error) = &state.allocation_error {
            let (reason, message) = match error {
                AllocationError::IngressPort(_) => ("HostPortConflict", error.to_string()),
                _ => ("AllocationFailed", format!("No address for a load balancer: {error}")),
            };
            let event = Action::event(&*state.service, EventType::Warning, reason, message);
            plan = plan.push(event).requeue_after(REPORT_INTERVAL);
        }

        // A Service with another class belongs to another controller.
        let class = state.service.spec.as_ref().and_then(|s| s.load_balancer_class.as_deref());
        if ingress_ips(&state.service) == state.addresses
            || class.is_some_and(|class| class != LOAD_BALANCER_CLASS)
        {
            return plan;
        }

        let ingress: Vec<_> =
            state.addresses.iter().map(|ip| json!({"ip": ip, "ipMode": "VIP"})).collect();
        let ingress = if ingress.is_empty() { json!(null) } else { json!(ingress) };
        plan.status(&*state.service, json!({"loadBalancer": {"ingress": ingress}}))
    }
}

#[cfg(test)]
mod tests {
    use super::*;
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
    fn the_older_service_keeps_a_port() {
        let a = service("a", json!({}));
        let b = service("b", json!({}));
        let other = service("c", json!({"ports": [{"port": 80, "protocol": "UDP"}, {"port": 81}]}));
        let all = [a.clone(), b.clone(), other.clone()];
        assert_eq!([&a, &b, &other].map(|s| has_port_conflict(s, &all)), [false, true, false]);

        let mut previous = (*b).clone();
        let status = json!({"loadBalancer": {"ingress": [{"ip": "1.2.3.4"}]}});
        previous.status = client::json::from_value(status).unwrap();

        let all = [a.clone(), Arc::new(previous)];
        assert_eq!([&all[0], &all[1]].map(|s| has_port_conflict(s, &all)), [true, false]);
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
            let allocation_error = None;
            format!(
                "{:?}",
                ServiceLbController::reconcile(
                    &ServiceLbState { service, addresses, allocation_error },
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
