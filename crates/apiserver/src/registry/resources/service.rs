//! Services: cluster IPs and node ports, claimed in the same transaction as the object.
//!
//! A cluster IP is claimed by creating its IPAddress object, as upstream does; a node port by a key of our own below
//! `/registry/ironclad/nodeports/`. Both fail the transaction if they exist, so nothing is handed out twice.

use std::collections::BTreeMap;
use std::net::{IpAddr, Ipv4Addr, Ipv6Addr};
use std::ops::RangeInclusive;

use apimachinery::error::{ApiError, FieldErrors};
use apimachinery::value::{Map, Value};
use bytes::Bytes;

use crate::registry::Api;
use crate::registry::commit::Claims;
use crate::storage::etcd::{Expect, Write};

/// Random picks before a pool is searched from the start.
const RANDOM_TRIES: usize = 32;
/// All node ports of a service are claimed and given back in one transaction, beside its addresses and quotas.
const PORTS_MAX: usize = crate::storage::etcd::WRITES_MAX - 64;
/// A service with more has no condition for each, but the one that nobody took any port meanwhile.
const PORTS_FEW: usize = 32;
const PORTS_SHELF: &str = "ironclad";

/// Addresses that services may be given, of one family.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) struct Range {
    /// The first address.
    base: IpAddr,
    /// Bits of its prefix.
    prefix: u8,
}

/// No range has more addresses to choose from than 2 to the power of this.
const SIZE_BITS_MAX: u8 = 24;

impl Range {
    /// Reads `a.b.c.d/n` or `a:b::/n`; none where that is no range, or is too large or small to be of use.
    fn parse(cidr: &str) -> Option<Self> {
        let (address, prefix) = cidr.trim().split_once('/')?;
        let (address, prefix): (IpAddr, u8) = (address.parse().ok()?, prefix.parse().ok()?);
        let base = match address {
            IpAddr::V4(a) if (8..=30).contains(&prefix) => {
                Ipv4Addr::from(u32::from(a) & (u32::MAX << (32 - prefix))).into()
            }
            IpAddr::V6(a) if (64..=126).contains(&prefix) => {
                Ipv6Addr::from(u128::from(a) & (u128::MAX << (128 - prefix))).into()
            }
            _ => return None,
        };
        Some(Self { base, prefix })
    }

    fn family(self) -> &'static str {
        if self.base.is_ipv4() { "IPv4" } else { "IPv6" }
    }

    fn size(self) -> u32 {
        let bits = if self.base.is_ipv4() { 32 } else { 128 };
        1 << (bits - self.prefix).min(SIZE_BITS_MAX)
    }

    fn at(self, offset: u32) -> IpAddr {
        match self.base {
            IpAddr::V4(base) => Ipv4Addr::from(u32::from(base) + offset).into(),
            IpAddr::V6(base) => Ipv6Addr::from(u128::from(base) + u128::from(offset)).into(),
        }
    }

    fn contains(self, address: IpAddr) -> bool {
        let offset = match (address, self.base) {
            (IpAddr::V4(a), IpAddr::V4(base)) => u32::from(a).wrapping_sub(base.into()).into(),
            (IpAddr::V6(a), IpAddr::V6(base)) => u128::from(a).wrapping_sub(base.into()),
            _ => return false,
        };
        offset > 0 && offset < u128::from(self.size()) - 1
    }

    /// An address that nobody has.
    fn free(self, api: &Api) -> Option<IpAddr> {
        let taken = api.cache.shelf("ipaddresses");
        let free = |offset: &u32| taken.get(&self.at(*offset).to_string()).is_none();
        // The lower part of the range is left to those who choose for themselves (KEP-3070).
        let dynamic = (self.size() / 16).clamp(16, 256).min(self.size() / 2);
        let random = std::iter::repeat_with(|| rand::random_range(dynamic..self.size() - 1));
        let found = random.take(RANDOM_TRIES).find(free);
        found
            .or_else(|| (dynamic..self.size() - 1).find(free))
            .or_else(|| (2..dynamic).find(free))
            .map(|offset| self.at(offset))
    }
}

impl std::fmt::Display for Range {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        write!(f, "{}/{}", self.base, self.prefix)
    }
}

/// What services may be given, before anybody adds a ServiceCIDR.
#[derive(Debug, Clone)]
pub(crate) struct Network {
    pub(crate) range: Range,
    /// The range of the other family, where there is one.
    pub(crate) second: Option<Range>,
    pub(crate) node_ports: RangeInclusive<u16>,
}

impl Network {
    /// Reads one range, or one of each family with a comma between, and `from-to`.
    ///
    /// # Errors
    /// Says what the text should be.
    pub(crate) fn parse(cidrs: &str, ports: &str) -> anyhow::Result<Self> {
        let wanted = "is no range like 10.96.0.0/16 or fd00:96::/112, with a prefix of /8 to /30 or /64 to /126, nor one of each family like 10.96.0.0/16,fd00:96::/112";
        let ranges: Option<Vec<Range>> = cidrs.split(',').map(Range::parse).collect();
        let (range, second) = match ranges.as_deref() {
            Some([range]) => (*range, None),
            Some([range, second]) if range.family() != second.family() => (*range, Some(*second)),
            _ => anyhow::bail!("{cidrs:?} {wanted}"),
        };
        let bad = || anyhow::anyhow!("{ports:?} is no port range like 30000-32767");
        let (from, to) = ports.split_once('-').ok_or_else(bad)?;
        let node_ports = from.parse().map_err(|_| bad())?..=to.parse().map_err(|_| bad())?;
        Ok(Self { range, second, node_ports })
    }

    /// The address of the `kubernetes` Service: the first of the range.
    pub(crate) fn first(&self) -> IpAddr {
        self.range.at(1)
    }
}

/// The range of the configuration, then those of ServiceCIDRs that are ready.
fn ranges(api: &Api) -> impl Iterator<Item = Range> {
    let more = std::iter::once_with(|| api.cache.shelf("servicecidrs").list("", ""));
    let more = more.flatten().map(|(_, entry)| entry.parse());
    let ready = |cidr: &Value| {
        let conditions = cidr["status"]["conditions"].items();
        let ready = conditions.iter().find(|c| c["type"].text() == "Ready");
        !cidr["metadata"].has("deletionTimestamp")
            && ready.is_some_and(|condition| condition["status"].text() == "True")
    };
    let texts = |cidr: Value| -> Vec<Range> {
        cidr["spec"]["cidrs"].items().iter().filter_map(|c| Range::parse(c.text())).collect()
    };
    std::iter::once(api.network.range)
        .chain(api.network.second)
        .chain(more.filter(ready).flat_map(texts))
}

fn ip_key(address: &str) -> Bytes {
    format!("/registry/ipaddresses/{address}").into()
}

fn port_key(port: impl std::fmt::Display) -> Bytes {
    format!("/registry/{PORTS_SHELF}/nodeports/{port}").into()
}

fn kind(service: &Value) -> &str {
    service.str_at(&["spec", "type"]).unwrap_or("ClusterIP")
}

/// The addresses that a service holds.
fn cluster_ips(service: &Value) -> Vec<String> {
    if kind(service) == "ExternalName" {
        return Vec::new();
    }
    let spec = &service["spec"];
    let mut all = spec["clusterIPs"].items().to_vec();
    if all.is_empty() {
        all.push(spec["clusterIP"].clone());
    }
    let texts = all.iter().map(|ip| ip.text().to_owned());
    texts.filter(|ip| !ip.is_empty() && ip != "None").collect()
}

/// The node ports a service holds: of its ports, and for health checks.
fn node_ports(service: &Value) -> Vec<i64> {
    if !matches!(kind(service), "NodePort" | "LoadBalancer") {
        return Vec::new();
    }
    let ports = service.at(&["spec", "ports"]).map(Value::items).unwrap_or_default();
    let own = ports.iter().filter_map(|p| p.int_at(&["nodePort"]));
    let mut all: Vec<i64> =
        own.chain(service.int_at(&["spec", "healthCheckNodePort"])).filter(|p| *p > 0).collect();
    all.sort_unstable();
    all.dedup();
    all
}

/// Chooses what the service leaves open and claims it; gives back what it no longer has.
pub(crate) fn claim(
    api: &Api,
    service: &mut Value,
    old: Option<&Value>,
) -> Result<Claims, ApiError> {
    let mut claims = Claims::default();
    if kind(service) == "ExternalName" {
        service.remove_at(&["spec", "ipFamilies"]);
        service.remove_at(&["spec", "ipFamilyPolicy"]);
    } else {
        families(service, old, api.network.range.family(), api.network.second.is_some())?;
    }
    claim_ip(api, service, old, &mut claims)?;
    claim_ports(api, service, old, &mut claims)?;
    Ok(claims)
}

/// Settles the families of addresses: the cluster's `usual` one, and with `dual` the other as well. A headless service without a
/// selector may have whatever addresses somebody gives it.
fn families(
    service: &mut Value,
    old: Option<&Value>,
    usual: &'static str,
    dual: bool,
) -> Result<(), ApiError> {
    let other = |family: &str| if family == "IPv4" { "IPv6" } else { "IPv4" };
    let spec = &service["spec"];
    let free = spec["clusterIP"].text() == "None" && spec["selector"].is_empty();
    let both = free || dual;
    let was = old.map_or(&Value::Null, |old| &old["spec"]);
    let policy = match [spec, was].map(|spec| spec["ipFamilyPolicy"].text()) {
        ["", ""] if free => "RequireDualStack",
        ["", ""] => "SingleStack",
        ["", policy] | [policy, _] => policy,
    }
    .to_owned();
    let mut errors = FieldErrors::new();
    for (list, what) in [("clusterIPs", "cluster IPs"), ("ipFamilies", "IP families")] {
        if policy == "SingleStack" && spec[list].items().len() == 2 && spec[list] != was[list] {
            let why = format!(
                "must be 'RequireDualStack' or 'PreferDualStack' when multiple {what} are specified"
            );
            errors.invalid("spec.ipFamilyPolicy", policy.as_str(), why);
        }
    }
    let is_sound = errors.is_empty();
    if policy == "RequireDualStack" && !both {
        let why = "this cluster is not configured for dual-stack services";
        errors.invalid("spec.ipFamilyPolicy", policy.as_str(), why);
    }
    for (i, family) in spec["ipFamilies"].items().iter().enumerate() {
        if family.text() == other(usual) && !both && is_sound {
            let field = format!("spec.ipFamilies[{i}]");
            errors.invalid(field, family.clone(), "not configured on this cluster");
        }
    }
    if !errors.is_empty() {
        return Err(ApiError::invalid("", "Service", apimachinery::meta::name(service), errors));
    }
    let mut listed = spec["ipFamilies"].items().to_vec();
    let given = spec["clusterIPs"].items().iter().map(Value::text).filter(|ip| *ip != "None");
    let given: Vec<Value> =
        given.map(|ip| if ip.contains(':') { "IPv6".into() } else { "IPv4".into() }).collect();
    if listed.len() < given.len() {
        listed = given;
    }
    let families = match (listed.as_slice(), both && policy != "SingleStack") {
        ([], true) => vec![usual.into(), other(usual).into()],
        ([], false) => vec![usual.into()],
        ([one], true) => vec![one.clone(), other(one.text()).into()],
        // Two become one again.
        ([one, _], false) => vec![one.clone()],
        (given, _) => given.to_vec(),
    };
    service.set_at(&["spec", "ipFamilyPolicy"], policy);
    service.set_at(&["spec", "ipFamilies"], Value::Array(families));
    Ok(())
}

fn claim_ip(
    api: &Api,
    service: &mut Value,
    old: Option<&Value>,
    claims: &mut Claims,
) -> Result<(), ApiError> {
    let held = old.map(cluster_ips).unwrap_or_default();
    let first = service.str_at(&["spec", "clusterIP"]).unwrap_or("").to_owned();
    if first == "None" && service.at(&["spec", "clusterIPs"]).is_none() {
        service.set_at(&["spec", "clusterIPs"], Value::Array(vec!["None".into()]));
    }
    let mut has = Vec::new();
    if kind(service) != "ExternalName" && first != "None" {
        let given = cluster_ips(service);
        for (i, family) in service["spec"]["ipFamilies"].items().iter().enumerate() {
            let address = match given.get(i) {
                Some(address) if held.contains(address) => address.clone(),
                Some(address) => given_address(api, service, address)?.to_string(),
                None => {
                    let mut ranges = ranges(api).filter(|range| range.family() == family.text());
                    let free = ranges.find_map(|range| range.free(api)).ok_or_else(|| {
                        ApiError::Internal("failed to allocate a serviceIP: range is full".into())
                    })?;
                    free.to_string()
                }
            };
            has.push(address);
        }
        service.set_at(&["spec", "clusterIP"], has[0].as_str());
        let all = has.iter().map(|ip| Value::from(ip.as_str())).collect();
        service.set_at(&["spec", "clusterIPs"], Value::Array(all));
    }
    for address in has.iter().filter(|address| !held.contains(*address)) {
        claims.expect.push(Expect { key: ip_key(address), revision: 0 });
        let value = ip_object(api, address, service);
        claims.writes.push(Write::Put { key: ip_key(address), value, lease: 0 });
    }
    let left = held.iter().filter(|address| !has.contains(*address));
    claims.writes.extend(left.map(|ip| Write::Delete { key: ip_key(ip) }));
    Ok(())
}

fn given_address(api: &Api, service: &Value, wanted: &str) -> Result<IpAddr, ApiError> {
    let refuse = |field: &str, why: String| {
        let mut errors = FieldErrors::new();
        errors.invalid(field, Value::Array(vec![Value::from(wanted)]), why);
        ApiError::invalid("", "Service", apimachinery::meta::name(service), errors)
    };
    let failed =
        |why: &str| refuse("spec.clusterIPs", format!("failed to allocate IP {wanted}: {why}"));
    let address: Option<IpAddr> = wanted.parse().ok();
    let family = address.map(|address| if address.is_ipv4() { "IPv4" } else { "IPv6" });
    if let Some(family) = family.filter(|f| !ranges(api).any(|range| range.family() == *f)) {
        let why = format!("{family} is not configured on this cluster");
        return Err(refuse("spec.clusterIPs[0]", why));
    }
    let Some(address) = address.filter(|a| ranges(api).any(|range| range.contains(*a))) else {
        return Err(failed("the provided network does not match the current range"));
    };
    if api.cache.shelf("ipaddresses").get(wanted).is_some() {
        return Err(failed("provided IP is already allocated"));
    }
    Ok(address)
}

/// The IPAddress object that stands for a claim.
fn ip_object(api: &Api, address: &str, service: &Value) -> Bytes {
    let mut object = Value::Object(Map::default());
    object.set("apiVersion", "networking.k8s.io/v1");
    object.set("kind", "IPAddress");
    object.set_at(&["metadata", "name"], address);
    object.set_at(&["metadata", "uid"], uuid::Uuid::new_v4().to_string());
    object.set_at(&["metadata", "creationTimestamp"], apimachinery::time::format(api.clock.now()));
    let family = if address.contains(':') { "IPv6" } else { "IPv4" };
    object.set_at(&["metadata", "labels", "ipaddress.kubernetes.io/ip-family"], family);
    let managed = "ipaddress.kubernetes.io/managed-by";
    object.set_at(&["metadata", "labels", managed], "ipallocator.k8s.io");
    object.set_at(&["spec", "parentRef", "resource"], "services");
    object.set_at(&["spec", "parentRef", "namespace"], apimachinery::meta::namespace(service));
    object.set_at(&["spec", "parentRef", "name"], apimachinery::meta::name(service));
    let row = api.resource("networking.k8s.io", "v1", "ipaddresses");
    let now = api.clock.now();
    let writer = api::managedfields::Writer {
        manager: crate::controllers::bootstrap::MANAGER,
        subresource: "",
        now,
    };
    api::managedfields::track_update(None, &mut object, &row, writer);
    object.to_bytes().into()
}

fn claim_ports(
    api: &Api,
    service: &mut Value,
    old: Option<&Value>,
    claims: &mut Claims,
) -> Result<(), ApiError> {
    let held = old.map(node_ports).unwrap_or_default();
    choose_ports(api, service, &held)?;
    let wanted = node_ports(service);
    let touched = wanted.len() + held.iter().filter(|port| !wanted.contains(port)).count();
    if touched > PORTS_MAX {
        let mut errors = FieldErrors::new();
        errors.too_many("spec.ports[*].nodePort", touched, PORTS_MAX);
        return Err(ApiError::invalid("", "Service", apimachinery::meta::name(service), errors));
    }
    let owner =
        format!("{}/{}", apimachinery::meta::namespace(service), apimachinery::meta::name(service));
    let shelf = api.cache.shelf(PORTS_SHELF);
    let new: Vec<&i64> = wanted.iter().filter(|port| !held.contains(port)).collect();
    if new.len() > PORTS_FEW {
        claims.expect.push(Expect { key: port_key(""), revision: api.cache.revision() });
    } else {
        claims.expect.extend(new.iter().map(|port| Expect { key: port_key(port), revision: 0 }));
    }
    for port in new {
        if shelf.get(&format!("nodeports/{port}")).is_some() {
            return Err(port_refused(service, *port, "provided port is already allocated"));
        }
        let value = Bytes::from(owner.clone());
        claims.writes.push(Write::Put { key: port_key(*port), value, lease: 0 });
    }
    let dropped = held.iter().filter(|p| !wanted.contains(p));
    claims.writes.extend(dropped.map(|port| Write::Delete { key: port_key(*port) }));
    Ok(())
}

/// Gives a port to each entry that has none, and refuses those outside the range.
fn choose_ports(api: &Api, service: &mut Value, held: &[i64]) -> Result<(), ApiError> {
    if !matches!(kind(service), "NodePort" | "LoadBalancer") {
        return Ok(());
    }
    let mut used = node_ports(service);
    let range = &api.network.node_ports;
    for port in &used {
        let inside = u16::try_from(*port).is_ok_and(|p| range.contains(&p));
        if !inside && !held.contains(port) {
            let why = format!(
                "provided port is not in the valid range. The range of valid ports is {}-{}",
                range.start(),
                range.end()
            );
            return Err(port_refused(service, *port, &why));
        }
    }
    let local = service.str_at(&["spec", "externalTrafficPolicy"]) == Some("Local");
    let needs_health = local
        && kind(service) == "LoadBalancer"
        && service.int_at(&["spec", "healthCheckNodePort"]).unwrap_or(0) == 0;
    let without = kind(service) == "LoadBalancer"
        && service.bool_at(&["spec", "allocateLoadBalancerNodePorts"]) == Some(false);
    let full = || ApiError::Internal("failed to allocate a nodePort: range is full".into());
    if needs_health {
        let port = free_port(api, &used).ok_or_else(full)?;
        used.push(port);
        service.set_at(&["spec", "healthCheckNodePort"], port);
    }
    let Some(ports) = service.at_mut(&["spec", "ports"]).filter(|_| !without) else {
        return Ok(());
    };
    // Entries of a new service that differ in their protocol alone have the same one.
    let pair = |entry: &Value| (entry["port"].as_int(), entry["nodePort"].as_int().unwrap_or(0));
    let mut given: BTreeMap<_, _> =
        ports.items().iter().map(pair).filter(|(_, of_node)| *of_node != 0).collect();
    for entry in ports.items_mut() {
        if let (port, 0) = pair(entry) {
            let shared = given.get(&port).copied().filter(|_| held.is_empty());
            let of_node = shared.or_else(|| free_port(api, &used)).ok_or_else(full)?;
            used.push(of_node);
            given.insert(port, of_node);
            entry.set("nodePort", of_node);
        }
    }
    Ok(())
}

fn free_port(api: &Api, used: &[i64]) -> Option<i64> {
    let shelf = api.cache.shelf(PORTS_SHELF);
    let range = api.network.node_ports.clone();
    let free = |port: &u16| {
        !used.contains(&i64::from(*port)) && shelf.get(&format!("nodeports/{port}")).is_none()
    };
    // The lowest are given last: they are for who chooses a port (KEP-3668).
    let (first, last) = (*range.start(), *range.end());
    let chosen = if range.len() > 16 { ((last - first) / 32).clamp(16, 128) } else { 0 };
    let random = std::iter::repeat_with(|| rand::random_range(first + chosen..=last));
    random.take(RANDOM_TRIES).chain(range.rev()).find(free).map(i64::from)
}

fn port_refused(service: &Value, port: i64, why: &str) -> ApiError {
    let ports = service.at(&["spec", "ports"]).map(Value::items).unwrap_or_default();
    let index = ports.iter().position(|p| p.int_at(&["nodePort"]) == Some(port)).unwrap_or(0);
    let mut errors = FieldErrors::new();
    errors.invalid(format!("spec.ports[{index}].nodePort"), port, why);
    ApiError::invalid("", "Service", apimachinery::meta::name(service), errors)
}

/// Claims again the addresses of services whose IPAddress somebody has deleted.
///
/// # Errors
/// When the store fails.
pub(crate) async fn repair(api: &Api) -> anyhow::Result<()> {
    let (services, taken) = (api.resource("", "v1", "services"), api.cache.shelf("ipaddresses"));
    for (_, entry) in api.shelf(&services).list("", "") {
        tokio::task::coop::consume_budget().await;
        let service = entry.parse();
        for ip in cluster_ips(&service).iter().filter(|ip| taken.get(ip).is_none()) {
            let (namespace, name) =
                (apimachinery::meta::namespace(&service), apimachinery::meta::name(&service));
            let key = crate::storage::keys::object(&services, namespace, name);
            let expect =
                [Expect { key, revision: entry.revision }, Expect { key: ip_key(ip), revision: 0 }];
            let claim =
                Write::Put { key: ip_key(ip), value: ip_object(api, ip, &service), lease: 0 };
            api.etcd.txn(&expect, vec![claim]).await?;
        }
    }
    Ok(())
}

/// Gives back all a deleted service had.
pub(crate) fn release(_: &Api, service: &Value) -> Claims {
    let mut claims = Claims::default();
    let addresses = cluster_ips(service).into_iter();
    claims.writes.extend(addresses.map(|ip| Write::Delete { key: ip_key(&ip) }));
    let ports = node_ports(service).into_iter();
    claims.writes.extend(ports.map(|port| Write::Delete { key: port_key(port) }));
    claims
}

#[cfg(test)]
mod tests {
    use super::*;

    fn settled(service: &mut Value, usual: &'static str, dual: bool) -> Option<(String, String)> {
        families(service, None, usual, dual).ok()?;
        let spec = &service["spec"];
        let families: Vec<_> = spec["ipFamilies"].items().iter().map(Value::text).collect();
        Some((spec["ipFamilyPolicy"].text().to_owned(), families.join(" ")))
    }

    #[test]
    fn clusters_of_ipv6_prefer_it() {
        for (spec, dual, wanted) in [
            ("{}", false, Some("IPv6")),
            ("{}", true, Some("IPv6")),
            (r#"{"ipFamilyPolicy":"PreferDualStack"}"#, true, Some("IPv6 IPv4")),
            (r#"{"clusterIP":"None"}"#, false, Some("IPv6 IPv4")),
            (r#"{"ipFamilies":["IPv4"]}"#, false, None),
            (r#"{"ipFamilies":["IPv4"]}"#, true, Some("IPv4")),
        ] {
            let mut service = Value::object();
            service.set("spec", apimachinery::codec::json::parse(spec.as_bytes()).unwrap());
            let families = settled(&mut service, "IPv6", dual).map(|(_, families)| families);
            assert_eq!(families.as_deref(), wanted, "{spec}, dual: {dual}");
        }
    }

    #[test]
    fn families_are_settled_for_one_range_and_for_two() {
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
        for (spec, one, two) in cases {
            for (dual, wanted) in [(false, one), (true, two)] {
                let mut service = Value::object();
                service.set("spec", apimachinery::codec::json::parse(spec.as_bytes()).unwrap());
                let settled = settled(&mut service, "IPv4", dual);
                let wanted = wanted.map(|(policy, all)| (policy.to_owned(), all.to_owned()));
                assert_eq!(settled, wanted, "{spec}, dual: {dual}");
            }
        }
    }

    #[test]
    fn a_network_is_read_and_knows_its_addresses() {
        let network = Network::parse("10.96.7.0/16", "30000-32767").unwrap();
        let inside = |range: Range, text: &str| range.contains(text.parse().unwrap());
        assert_eq!(network.first().to_string(), "10.96.0.1");
        assert!(inside(network.range, "10.96.255.254") && network.second.is_none());
        assert!(!inside(network.range, "10.96.255.255") && !inside(network.range, "10.97.0.1"));
        let both = Network::parse("10.96.0.0/16,fd00:96::/112", "30000-32767").unwrap();
        let six = both.second.unwrap();
        assert_eq!((six.at(9).to_string().as_str(), six.family()), ("fd00:96::9", "IPv6"));
        assert!(inside(six, "fd00:96::fffe") && !inside(six, "fd00:96::1:1"));
        assert!(!inside(six, "10.96.0.9") && !inside(network.range, "fd00:96::9"));
        let turned = Network::parse("fd00:96::/112,10.96.0.0/16", "30000-32767").unwrap();
        assert_eq!(
            (turned.first().to_string().as_str(), turned.second),
            ("fd00:96::1", Some(network.range))
        );
        for bad in
            ["10.96.0.0", "fd00:96::/48", "10.96.0.0/16,10.97.0.0/16", "10.96.0.0/16,", "fd00::/8"]
        {
            assert!(Network::parse(bad, "1-2").is_err(), "{bad}");
        }
        assert!(Network::parse("10.96.0.0/16", "x").is_err());
    }
}
