//! Allocates Service cluster IPs and node ports in the same transaction as the Service.
//!
//! As upstream, a cluster IP is allocated by creating its IPAddress object. A node port is
//! allocated by creating a key under `/registry/ironclad/nodeports/`. The transaction fails if
//! either exists, so nothing is allocated twice.

use std::net::{IpAddr, Ipv4Addr, Ipv6Addr};
use std::ops::RangeInclusive;

use apimachinery::error::{ApiError, FieldErrors};
use apimachinery::value::{Map, Value};
use bytes::Bytes;
use collect_btree::CollectBTree as _;
use daemon::config::value::Cidrs;
use ipnet::IpNet;

use crate::config::PortRange;
use crate::registry::Registry;
use crate::storage::etcd::{Precondition, Write};
use crate::storage::txn::TxnExtras;

/// The number of random probes before a range is scanned linearly.
const RANDOM_PROBES: usize = 32;

/// Maximum number of node ports changed in one write. They must fit in one transaction along with
/// IPs and quota updates.
const MAX_NODE_PORTS_PER_WRITE: usize = crate::storage::etcd::MAX_WRITES_PER_TXN - 64;

/// Above this many new ports, one precondition on the whole prefix replaces the per-port
/// preconditions.
const MAX_PORT_PRECONDITIONS: usize = 32;
const NODE_PORTS_PREFIX: &str = "ironclad";

/// A Service CIDR of one IP family.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) struct ServiceCidr(IpNet);

/// A CIDR has at most `2^MAX_HOST_BITS` allocatable addresses.
const MAX_HOST_BITS: u8 = 24;

impl ServiceCidr {
    /// Parses `a.b.c.d/n` or `a:b::/n`. Returns `None` if it is malformed or the prefix length is
    /// unsupported.
    fn parse(cidr: &str) -> Option<Self> {
        // `IpNet::from_str` would also accept octets with leading zeros.
        let (address, prefix) = cidr.trim().split_once('/')?;
        Self::new(IpNet::new(address.parse().ok()?, prefix.parse().ok()?).ok()?)
    }

    /// Returns `None` if the prefix length is unsupported.
    fn new(network: IpNet) -> Option<Self> {
        let supported = match network {
            IpNet::V4(_) => 8..=30,
            IpNet::V6(_) => 64..=126,
        };
        supported.contains(&network.prefix_len()).then(|| Self(network.trunc()))
    }

    fn family(self) -> &'static str {
        if self.0.network().is_ipv4() { "IPv4" } else { "IPv6" }
    }

    fn size(self) -> u32 {
        1 << (self.0.max_prefix_len() - self.0.prefix_len()).min(MAX_HOST_BITS)
    }

    fn address_at(self, offset: u32) -> IpAddr {
        match self.0.network() {
            IpAddr::V4(base) => Ipv4Addr::from(u32::from(base) + offset).into(),
            IpAddr::V6(base) => Ipv6Addr::from(u128::from(base) + u128::from(offset)).into(),
        }
    }

    /// Returns whether `address` is allocatable. The first and last addresses of the CIDR are not.
    fn contains(self, address: IpAddr) -> bool {
        let offset = match (address, self.0.network()) {
            (IpAddr::V4(a), IpAddr::V4(base)) => u32::from(a).wrapping_sub(base.into()).into(),
            (IpAddr::V6(a), IpAddr::V6(base)) => u128::from(a).wrapping_sub(base.into()),
            _ => return false,
        };
        offset > 0 && offset < u128::from(self.size()) - 1
    }

    /// Returns an unallocated address, or `None` if the CIDR is full.
    fn find_free_address(self, registry: &Registry) -> Option<IpAddr> {
        let allocated = registry.storage.cache.resource("ipaddresses");
        let is_free = |offset: &u32| allocated.get(&self.address_at(*offset).to_string()).is_none();

        // The lower band is used last, to keep it free for static allocation (KEP-3070).
        let dynamic_start = (self.size() / 16).clamp(16, 256).min(self.size() / 2);
        let random = std::iter::repeat_with(|| rand::random_range(dynamic_start..self.size() - 1));
        let free_offset = random.take(RANDOM_PROBES).find(is_free);

        free_offset
            .or_else(|| (dynamic_start..self.size() - 1).find(is_free))
            .or_else(|| (2..dynamic_start).find(is_free))
            .map(|offset| self.address_at(offset))
    }
}

impl std::fmt::Display for ServiceCidr {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        self.0.fmt(f)
    }
}

/// The configured Service CIDRs and node port range. ServiceCIDR objects can add more CIDRs.
#[derive(Debug, Clone)]
pub(crate) struct ServiceNetwork {
    pub(crate) primary: ServiceCidr,
    /// The CIDR of the secondary IP family in a dual-stack cluster.
    pub(crate) secondary: Option<ServiceCidr>,
    pub(crate) node_ports: RangeInclusive<u16>,
}

impl ServiceNetwork {
    /// Accepts one CIDR, or one per IP family.
    ///
    /// # Errors
    ///
    /// Fails with a description of the expected format.
    pub(crate) fn new(cidrs: &Cidrs, node_ports: PortRange) -> anyhow::Result<Self> {
        let expected_format = "is not a valid Service CIDR: expected a prefix of /8 to /30 such as 10.96.0.0/16, \
             a prefix of /64 to /126 such as fd00:96::/112, or one of each separated by a comma";
        let ranges: Option<Vec<ServiceCidr>> =
            cidrs.iter().copied().map(ServiceCidr::new).collect();

        let (range, secondary) = match ranges.as_deref() {
            Some([range]) => (*range, None),
            Some([range, secondary]) if range.family() != secondary.family() => {
                (*range, Some(*secondary))
            }
            _ => anyhow::bail!("service_cidr: \"{cidrs}\" {expected_format}"),
        };

        Ok(Self { primary: range, secondary, node_ports: node_ports.ports() })
    }

    /// Returns the cluster IP of the `kubernetes` Service: the first address of the primary CIDR.
    pub(crate) fn kubernetes_service_ip(&self) -> IpAddr {
        self.primary.address_at(1)
    }
}

/// Returns the configured CIDRs, then those of ready ServiceCIDR objects.
fn service_cidrs(registry: &Registry) -> impl Iterator<Item = ServiceCidr> {
    let additional =
        std::iter::once_with(|| registry.storage.cache.resource("servicecidrs").list("", ""));
    let additional = additional.flatten().map(|(_, entry)| entry.parse());
    let ready = |cidr: &Value| {
        let conditions = cidr["status"]["conditions"].items();
        let ready = conditions.iter().find(|c| c["type"].text() == "Ready");
        !cidr["metadata"].has("deletionTimestamp")
            && ready.is_some_and(|condition| condition["status"].text() == "True")
    };

    let parse_cidrs = |cidr: Value| -> Vec<ServiceCidr> {
        cidr["spec"]["cidrs"].items().iter().filter_map(|c| ServiceCidr::parse(c.text())).collect()
    };
    std::iter::once(registry.service_network.primary)
        .chain(registry.service_network.secondary)
        .chain(additional.filter(ready).flat_map(parse_cidrs))
}

fn ip_key(address: &str) -> Bytes {
    format!("/registry/ipaddresses/{address}").into()
}

fn port_key(port: impl std::fmt::Display) -> Bytes {
    format!("/registry/{NODE_PORTS_PREFIX}/nodeports/{port}").into()
}

fn service_type(service: &Value) -> &str {
    service.str_at(&["spec", "type"]).unwrap_or("ClusterIP")
}

/// Returns the cluster IPs allocated to a Service.
fn cluster_ips(service: &Value) -> Vec<String> {
    if service_type(service) == "ExternalName" {
        return Vec::new();
    }

    let spec = &service["spec"];
    let mut values = spec["clusterIPs"].items().to_vec();
    if values.is_empty() {
        values.push(spec["clusterIP"].clone());
    }

    let texts = values.iter().map(|ip| ip.text().to_owned());
    texts.filter(|ip| !ip.is_empty() && ip != "None").collect()
}

/// Returns the node ports allocated to a Service, including the health check node port.
fn node_ports(service: &Value) -> Vec<i64> {
    if !matches!(service_type(service), "NodePort" | "LoadBalancer") {
        return Vec::new();
    }

    let ports = service.at(&["spec", "ports"]).map(Value::items).unwrap_or_default();
    let from_ports = ports.iter().filter_map(|p| p.int_at(&["nodePort"]));
    let mut values: Vec<i64> = from_ports
        .chain(service.int_at(&["spec", "healthCheckNodePort"]))
        .filter(|p| *p > 0)
        .collect();
    values.sort_unstable();
    values.dedup();

    values
}

/// Allocates the IPs and ports that the Service needs, and releases those that it no longer uses.
pub(crate) fn allocate(
    registry: &Registry,
    service: &mut Value,
    old: Option<&Value>,
) -> Result<TxnExtras, ApiError> {
    let mut extras = TxnExtras::default();
    if service_type(service) == "ExternalName" {
        service.remove_at(&["spec", "ipFamilies"]);
        service.remove_at(&["spec", "ipFamilyPolicy"]);
    } else {
        init_ip_families(
            service,
            old,
            registry.service_network.primary.family(),
            registry.service_network.secondary.is_some(),
        )?;
    }

    allocate_cluster_ips(registry, service, old, &mut extras)?;
    allocate_node_ports(registry, service, old, &mut extras)?;
    Ok(extras)
}

/// Defaults and validates `ipFamilyPolicy` and `ipFamilies` for a cluster with the given `primary`
/// family. A headless Service without a selector may use both families even in a single-stack
/// cluster.
fn init_ip_families(
    service: &mut Value,
    old: Option<&Value>,
    primary: &'static str,
    dual_stack: bool,
) -> Result<(), ApiError> {
    let other_family = |family: &str| if family == "IPv4" { "IPv6" } else { "IPv4" };
    let spec = &service["spec"];
    let headless_without_selector =
        spec["clusterIP"].text() == "None" && spec["selector"].is_empty();
    let allows_both = headless_without_selector || dual_stack;
    let old_spec = old.map_or(&Value::Null, |old| &old["spec"]);

    let policy = match [spec, old_spec].map(|spec| spec["ipFamilyPolicy"].text()) {
        ["", ""] if headless_without_selector => "RequireDualStack",
        ["", ""] => "SingleStack",
        ["", policy] | [policy, _] => policy,
    }
    .to_owned();

    let mut errors = FieldErrors::new();
    for (list, description) in [("clusterIPs", "cluster IPs"), ("ipFamilies", "IP families")] {
        if policy == "SingleStack" && spec[list].items().len() == 2 && spec[list] != old_spec[list]
        {
            let message = format!(
                "must be 'RequireDualStack' or 'PreferDualStack' when multiple {description} are \
                 specified"
            );
            errors.invalid("spec.ipFamilyPolicy", policy.as_str(), message);
        }
    }

    let policy_is_valid = errors.is_empty();
    if policy == "RequireDualStack" && !allows_both {
        let message = "this cluster is not configured for dual-stack services";
        errors.invalid("spec.ipFamilyPolicy", policy.as_str(), message);
    }

    for (i, family) in spec["ipFamilies"].items().iter().enumerate() {
        if family.text() == other_family(primary) && !allows_both && policy_is_valid {
            let field = format!("spec.ipFamilies[{i}]");
            errors.invalid(field, family.clone(), "not configured on this cluster");
        }
    }

    if !errors.is_empty() {
        return Err(ApiError::invalid("", "Service", apimachinery::meta::name(service), errors));
    }

    // Infer the families from the cluster IPs, then add or drop the second one to match the policy.
    let mut requested_families = spec["ipFamilies"].items().to_vec();
    let ip_families = spec["clusterIPs"].items().iter().map(Value::text).filter(|ip| *ip != "None");
    let ip_families: Vec<Value> = ip_families
        .map(|ip| if ip.contains(':') { "IPv6".into() } else { "IPv4".into() })
        .collect();

    if requested_families.len() < ip_families.len() {
        requested_families = ip_families;
    }

    let families = match (requested_families.as_slice(), allows_both && policy != "SingleStack") {
        ([], true) => vec![primary.into(), other_family(primary).into()],
        ([], false) => vec![primary.into()],
        ([only_family], true) => vec![only_family.clone(), other_family(only_family.text()).into()],
        // A dual-stack Service is downgraded to single-stack.
        ([only_family, _], false) => vec![only_family.clone()],
        (ip_families, _) => ip_families.to_vec(),
    };
    service.set_at(&["spec", "ipFamilyPolicy"], policy);
    service.set_at(&["spec", "ipFamilies"], Value::Array(families));

    Ok(())
}

/// Assigns one cluster IP for each IP family, and adds the IPAddress creations and deletions to
/// `extras`.
fn allocate_cluster_ips(
    registry: &Registry,
    service: &mut Value,
    old: Option<&Value>,
    extras: &mut TxnExtras,
) -> Result<(), ApiError> {
    let previous = old.map(cluster_ips).unwrap_or_default();
    let cluster_ip = service.str_at(&["spec", "clusterIP"]).unwrap_or("").to_owned();
    if cluster_ip == "None" && service.at(&["spec", "clusterIPs"]).is_none() {
        service.set_at(&["spec", "clusterIPs"], Value::Array(vec!["None".into()]));
    }

    let mut assigned = Vec::new();
    if service_type(service) != "ExternalName" && cluster_ip != "None" {
        let requested_ips = cluster_ips(service);
        for (i, family) in service["spec"]["ipFamilies"].items().iter().enumerate() {
            let address = match requested_ips.get(i) {
                Some(address) if previous.contains(address) => address.clone(),
                Some(address) => validate_requested_ip(registry, service, address)?.to_string(),
                None => {
                    let mut ranges =
                        service_cidrs(registry).filter(|range| range.family() == family.text());
                    let free = ranges
                        .find_map(|range| range.find_free_address(registry))
                        .ok_or_else(|| {
                            ApiError::Internal(
                                "failed to allocate a serviceIP: range is full".into(),
                            )
                        })?;
                    free.to_string()
                }
            };

            assigned.push(address);
        }

        service.set_at(&["spec", "clusterIP"], assigned[0].as_str());
        let values = assigned.iter().map(|ip| Value::from(ip.as_str())).collect();
        service.set_at(&["spec", "clusterIPs"], Value::Array(values));
    }

    for address in assigned.iter().filter(|address| !previous.contains(*address)) {
        extras.preconditions.push(Precondition { key: ip_key(address), revision: 0 });
        let value = ip_object(registry, address, service);
        extras.writes.push(Write::Put { key: ip_key(address), value, lease: 0 });
    }

    let released = previous.iter().filter(|address| !assigned.contains(*address));
    extras.writes.extend(released.map(|ip| Write::Delete { key: ip_key(ip) }));
    Ok(())
}

/// Checks that a requested cluster IP is in a Service CIDR and not yet allocated.
fn validate_requested_ip(
    registry: &Registry,
    service: &Value,
    requested: &str,
) -> Result<IpAddr, ApiError> {
    let invalid = |field: &str, message: String| {
        let mut errors = FieldErrors::new();
        errors.invalid(field, Value::Array(vec![Value::from(requested)]), message);
        ApiError::invalid("", "Service", apimachinery::meta::name(service), errors)
    };

    let failed = |message: &str| {
        invalid("spec.clusterIPs", format!("failed to allocate IP {requested}: {message}"))
    };
    let address: Option<IpAddr> = requested.parse().ok();
    let family = address.map(|address| if address.is_ipv4() { "IPv4" } else { "IPv6" });

    if let Some(family) =
        family.filter(|f| !service_cidrs(registry).any(|range| range.family() == *f))
    {
        let message = format!("{family} is not configured on this cluster");
        return Err(invalid("spec.clusterIPs[0]", message));
    }

    let Some(address) = address.filter(|a| service_cidrs(registry).any(|range| range.contains(*a)))
    else {
        return Err(failed("the provided network does not match the current range"));
    };

    if registry.storage.cache.resource("ipaddresses").get(requested).is_some() {
        return Err(failed("provided IP is already allocated"));
    }

    Ok(address)
}

/// Builds the IPAddress object that records an allocation.
fn ip_object(registry: &Registry, address: &str, service: &Value) -> Bytes {
    let mut object = Value::Object(Map::default());
    object.set("apiVersion", "networking.k8s.io/v1");
    object.set("kind", "IPAddress");
    object.set_at(&["metadata", "name"], address);
    object.set_at(&["metadata", "uid"], uuid::Uuid::new_v4().to_string());
    object.set_at(
        &["metadata", "creationTimestamp"],
        apimachinery::time::format(registry.clock.now()),
    );

    let family = if address.contains(':') { "IPv6" } else { "IPv4" };
    object.set_at(&["metadata", "labels", "ipaddress.kubernetes.io/ip-family"], family);

    let managed_by_label = "ipaddress.kubernetes.io/managed-by";
    object.set_at(&["metadata", "labels", managed_by_label], "ipallocator.k8s.io");
    object.set_at(&["spec", "parentRef", "resource"], "services");
    object.set_at(&["spec", "parentRef", "namespace"], apimachinery::meta::namespace(service));
    object.set_at(&["spec", "parentRef", "name"], apimachinery::meta::name(service));

    let resource = registry.storage.resource("networking.k8s.io", "v1", "ipaddresses");
    let now = registry.clock.now();
    let writer = api::managedfields::FieldManager {
        manager: crate::request::MANAGER,
        subresource: None,
        now,
    };
    api::managedfields::track_update(
        None,
        &mut object,
        &api::managedfields::Converter::new(&resource),
        writer,
    );

    object.to_bytes().into()
}

/// Assigns node ports, and adds the creation and deletion of their keys to `extras`.
fn allocate_node_ports(
    registry: &Registry,
    service: &mut Value,
    old: Option<&Value>,
    extras: &mut TxnExtras,
) -> Result<(), ApiError> {
    let previous = old.map(node_ports).unwrap_or_default();
    assign_node_ports(registry, service, &previous)?;

    let desired = node_ports(service);
    let changed_count =
        desired.len() + previous.iter().filter(|port| !desired.contains(port)).count();
    if changed_count > MAX_NODE_PORTS_PER_WRITE {
        let mut errors = FieldErrors::new();
        errors.too_many("spec.ports[*].nodePort", changed_count, MAX_NODE_PORTS_PER_WRITE);
        return Err(ApiError::invalid("", "Service", apimachinery::meta::name(service), errors));
    }

    let owner =
        format!("{}/{}", apimachinery::meta::namespace(service), apimachinery::meta::name(service));
    let cache = registry.storage.cache.resource(NODE_PORTS_PREFIX);
    let new_ports: Vec<&i64> = desired.iter().filter(|port| !previous.contains(port)).collect();

    if new_ports.len() > MAX_PORT_PRECONDITIONS {
        extras
            .preconditions
            .push(Precondition { key: port_key(""), revision: registry.storage.cache.revision() });
    } else {
        extras
            .preconditions
            .extend(new_ports.iter().map(|port| Precondition { key: port_key(port), revision: 0 }));
    }

    for port in new_ports {
        if cache.get(&format!("nodeports/{port}")).is_some() {
            return Err(node_port_error(service, *port, "provided port is already allocated"));
        }
        let value = Bytes::from(owner.clone());
        extras.writes.push(Write::Put { key: port_key(*port), value, lease: 0 });
    }

    let dropped = previous.iter().filter(|p| !desired.contains(p));
    extras.writes.extend(dropped.map(|port| Write::Delete { key: port_key(*port) }));
    Ok(())
}

/// Assigns a node port to each port that lacks one, and rejects requested ports outside the range.
fn assign_node_ports(
    registry: &Registry,
    service: &mut Value,
    previous: &[i64],
) -> Result<(), ApiError> {
    if !matches!(service_type(service), "NodePort" | "LoadBalancer") {
        return Ok(());
    }

    let mut used = node_ports(service);
    let range = &registry.service_network.node_ports;
    for port in &used {
        let is_in_range = u16::try_from(*port).is_ok_and(|p| range.contains(&p));
        if !is_in_range && !previous.contains(port) {
            let message = format!(
                "provided port is not in the valid range. The range of valid ports is {}-{}",
                range.start(),
                range.end()
            );
            return Err(node_port_error(service, *port, &message));
        }
    }

    let is_local_policy = service.str_at(&["spec", "externalTrafficPolicy"]) == Some("Local");
    let needs_health_check_port = is_local_policy
        && service_type(service) == "LoadBalancer"
        && service.int_at(&["spec", "healthCheckNodePort"]).unwrap_or(0) == 0;
    let skip_allocation = service_type(service) == "LoadBalancer"
        && service.bool_at(&["spec", "allocateLoadBalancerNodePorts"]) == Some(false);
    let range_full = || ApiError::Internal("failed to allocate a nodePort: range is full".into());

    if needs_health_check_port {
        let port = find_free_node_port(registry, &used).ok_or_else(range_full)?;
        used.push(port);
        service.set_at(&["spec", "healthCheckNodePort"], port);
    }

    let Some(ports) = service.at_mut(&["spec", "ports"]).filter(|_| !skip_allocation) else {
        return Ok(());
    };

    // In a new Service, entries that differ only in protocol share one node port.
    let port_pair =
        |entry: &Value| (entry["port"].as_int(), entry["nodePort"].as_int().unwrap_or(0));
    let mut node_port_by_port =
        ports.items().iter().map(port_pair).filter(|(_, node_port)| *node_port != 0).collect_map();

    for entry in ports.items_mut() {
        if let (port, 0) = port_pair(entry) {
            let shared = node_port_by_port.get(&port).copied().filter(|_| previous.is_empty());
            let node_port =
                shared.or_else(|| find_free_node_port(registry, &used)).ok_or_else(range_full)?;
            used.push(node_port);
            node_port_by_port.insert(port, node_port);
            entry.set("nodePort", node_port);
        }
    }

    Ok(())
}

fn find_free_node_port(registry: &Registry, used: &[i64]) -> Option<i64> {
    let cache = registry.storage.cache.resource(NODE_PORTS_PREFIX);
    let range = registry.service_network.node_ports.clone();
    let is_free = |port: &u16| {
        !used.contains(&i64::from(*port)) && cache.get(&format!("nodeports/{port}")).is_none()
    };

    // The lower band is used last, to keep it free for static allocation (KEP-3668).
    let first = *range.start();
    let last = *range.end();
    let static_band = if range.len() > 16 { ((last - first) / 32).clamp(16, 128) } else { 0 };
    let random = std::iter::repeat_with(|| rand::random_range(first + static_band..=last));

    random.take(RANDOM_PROBES).chain(range.rev()).find(is_free).map(i64::from)
}

fn node_port_error(service: &Value, port: i64, message: &str) -> ApiError {
    let ports = service.at(&["spec", "ports"]).map(Value::items).unwrap_or_default();
    let index = ports.iter().position(|p| p.int_at(&["nodePort"]) == Some(port)).unwrap_or(0);
    let mut errors = FieldErrors::new();
    errors.invalid(format!("spec.ports[{index}].nodePort"), port, message);
    ApiError::invalid("", "Service", apimachinery::meta::name(service), errors)
}

/// Recreates missing IPAddress objects and node port keys for existing Services.
///
/// This also replaces the bitmaps under `/registry/ranges/`, in which Kubernetes records them.
///
/// # Errors
///
/// Fails if the store fails.
pub(crate) async fn repair_allocations(registry: &Registry) -> anyhow::Result<()> {
    let services = registry.storage.resource("", "v1", "services");
    let allocated_ips = registry.storage.cache.resource("ipaddresses");
    let allocated_ports = registry.storage.cache.resource(NODE_PORTS_PREFIX);

    for (owner, entry) in registry.storage.resource_cache(&services).list("", "") {
        tokio::task::coop::consume_budget().await;
        let service = entry.parse();

        let ips = cluster_ips(&service).into_iter().filter(|ip| allocated_ips.get(ip).is_none());
        let ips = ips.map(|ip| (ip_key(&ip), ip_object(registry, &ip, &service)));
        let ports = node_ports(&service).into_iter();
        let ports =
            ports.filter(|port| allocated_ports.get(&format!("nodeports/{port}")).is_none());
        let ports = ports.map(|port| (port_key(port), Bytes::from(owner.to_string())));
        let missing: Vec<(Bytes, Bytes)> = ips.chain(ports).collect();

        for (record_key, value) in missing {
            let namespace = apimachinery::meta::namespace(&service);
            let name = apimachinery::meta::name(&service);
            let key = storage_format::keys::object_key(&services, namespace, name);

            let expect = [
                Precondition { key, revision: entry.revision },
                Precondition { key: record_key.clone(), revision: 0 },
            ];

            let claim = Write::Put { key: record_key, value, lease: 0 };
            registry.storage.etcd.txn(&expect, vec![claim]).await?;
        }
    }

    Ok(())
}

/// Releases the IPs and node ports of a deleted Service.
pub(crate) fn release(service: &Value) -> TxnExtras {
    let mut extras = TxnExtras::default();
    let addresses = cluster_ips(service).into_iter();
    extras.writes.extend(addresses.map(|ip| Write::Delete { key: ip_key(&ip) }));

    let ports = node_ports(service).into_iter();
    extras.writes.extend(ports.map(|port| Write::Delete { key: port_key(port) }));
    extras
}

/// Like `release`, for a Service that cannot be read. Finds its allocations by their owner.
pub(crate) fn release_by_owner(registry: &Registry, namespace: &str, name: &str) -> Vec<Write> {
    let mut keys = Vec::new();
    for (ip, entry) in registry.storage.cache.resource("ipaddresses").list("", "") {
        let address = entry.parse();
        let parent = &address["spec"]["parentRef"];
        let fields = ["group", "resource", "namespace", "name"].map(|field| parent[field].text());
        if fields == ["", "services", namespace, name] {
            keys.push(ip_key(&ip));
        }
    }

    let owner = format!("{namespace}/{name}");
    for (key, entry) in registry.storage.cache.resource(NODE_PORTS_PREFIX).list("nodeports/", "") {
        if entry.json() == owner {
            keys.push(port_key(key.trim_start_matches("nodeports/")));
        }
    }

    keys.into_iter().map(|key| Write::Delete { key }).collect()
}

#[cfg(test)]
mod tests {
    use super::*;

    fn resolved_families(
        service: &mut Value,
        primary: &'static str,
        dual_stack: bool,
    ) -> Option<(String, String)> {
        init_ip_families(service, None, primary, dual_stack).ok()?;
        let spec = &service["spec"];
        let families: Vec<_> = spec["ipFamilies"].items().iter().map(Value::text).collect();
        Some((spec["ipFamilyPolicy"].text().to_owned(), families.join(" ")))
    }

    #[test]
    fn ipv6_primary_cluster_defaults_to_ipv6() {
        for (spec, dual_stack, expected) in [
            ("{}", false, Some("IPv6")),
            ("{}", true, Some("IPv6")),
            (r#"{"ipFamilyPolicy":"PreferDualStack"}"#, true, Some("IPv6 IPv4")),
            (r#"{"clusterIP":"None"}"#, false, Some("IPv6 IPv4")),
            (r#"{"ipFamilies":["IPv4"]}"#, false, None),
            (r#"{"ipFamilies":["IPv4"]}"#, true, Some("IPv4")),
        ] {
            let mut service = Value::object();
            service.set("spec", apimachinery::codec::json::parse(spec.as_bytes()).unwrap());
            let families =
                resolved_families(&mut service, "IPv6", dual_stack).map(|(_, families)| families);
            assert_eq!(families.as_deref(), expected, "{spec}, dual: {dual_stack}");
        }
    }

    #[test]
    fn ip_families_default_for_single_and_dual_stack() {
        let single = Some(("SingleStack", "IPv4"));
        let cases = [
            (r#"{}"#, single, single),
            (
                r#"{"ipFamilyPolicy":"PreferDualStack"}"#,
                Some(("PreferDualStack", "IPv4")),
                Some(("PreferDualStack", "IPv4 IPv6")),
            ),
            (
                r#"{"ipFamilyPolicy":"RequireDualStack"}"#,
                None,
                Some(("RequireDualStack", "IPv4 IPv6")),
            ),
            (r#"{"ipFamilies":["IPv6"]}"#, None, Some(("SingleStack", "IPv6"))),
            (
                r#"{"ipFamilies":["IPv6"],"ipFamilyPolicy":"PreferDualStack"}"#,
                None,
                Some(("PreferDualStack", "IPv6 IPv4")),
            ),
            (r#"{"ipFamilies":["IPv4","IPv6"],"ipFamilyPolicy":"SingleStack"}"#, None, None),
            (
                r#"{"clusterIP":"None"}"#,
                Some(("RequireDualStack", "IPv4 IPv6")),
                Some(("RequireDualStack", "IPv4 IPv6")),
            ),
            (r#"{"clusterIP":"None","selector":{"a":"b"}}"#, single, single),
            (
                r#"{"clusterIP":"None","ipFamilies":["IPv6"]}"#,
                Some(("RequireDualStack", "IPv6 IPv4")),
                Some(("RequireDualStack", "IPv6 IPv4")),
            ),
        ];

        for (spec, only_family, two) in cases {
            for (dual_stack, expected) in [(false, only_family), (true, two)] {
                let mut service = Value::object();
                service.set("spec", apimachinery::codec::json::parse(spec.as_bytes()).unwrap());

                let settled = resolved_families(&mut service, "IPv4", dual_stack);
                let expected =
                    expected.map(|(policy, values)| (policy.to_owned(), values.to_owned()));
                assert_eq!(settled, expected, "{spec}, dual: {dual_stack}");
            }
        }
    }

    #[test]
    fn service_cidrs_are_parsed_and_contain_their_addresses() {
        let parse =
            |text: &str| ServiceNetwork::new(&text.parse::<Cidrs>()?, PortRange::NODE_PORTS);
        let network = parse("10.96.7.0/16").unwrap();
        let is_in_range = |range: ServiceCidr, text: &str| range.contains(text.parse().unwrap());
        assert_eq!(network.kubernetes_service_ip().to_string(), "10.96.0.1");
        assert!(is_in_range(network.primary, "10.96.255.254") && network.secondary.is_none());
        assert!(
            !is_in_range(network.primary, "10.96.255.255")
                && !is_in_range(network.primary, "10.97.0.1")
        );

        let both = parse("10.96.0.0/16,fd00:96::/112").unwrap();
        let six = both.secondary.unwrap();
        assert_eq!((six.address_at(9).to_string().as_str(), six.family()), ("fd00:96::9", "IPv6"));
        assert!(is_in_range(six, "fd00:96::fffe") && !is_in_range(six, "fd00:96::1:1"));
        assert!(!is_in_range(six, "10.96.0.9") && !is_in_range(network.primary, "fd00:96::9"));

        let ipv6_primary = parse("fd00:96::/112,10.96.0.0/16").unwrap();
        assert_eq!(
            (ipv6_primary.kubernetes_service_ip().to_string().as_str(), ipv6_primary.secondary),
            ("fd00:96::1", Some(network.primary))
        );

        for invalid_range in
            ["10.96.0.0", "fd00:96::/48", "10.96.0.0/16,10.97.0.0/16", "", "fd00::/8"]
        {
            assert!(parse(invalid_range).is_err(), "{invalid_range}");
        }
    }
}
