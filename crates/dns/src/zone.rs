//! The cluster's DNS zone: records for Services, endpoints and pods, and query resolution.
//!
//! Implements the Kubernetes DNS-Based Service Discovery specification 1.1.0. Each record is owned
//! by a Service or namespace, so a change replaces only its own records. The wire format is handled
//! by `server`.

use std::collections::{BTreeSet, HashMap};
use std::net::{IpAddr, Ipv4Addr, Ipv6Addr};

use k8s_openapi::api::core::v1::{Service, ServiceSpec};
use k8s_openapi::api::discovery::v1::{Endpoint, EndpointSlice};
use serde::{Deserialize, Serialize};
use well_known::annotations::DNS_ALIASES;
use well_known::dns_hosts::is_host_name;
use well_known::dns_hosts::parse_dashed_ip;

/// The version of the specification, as `dns-version.<domain>` states it.
const SPEC_VERSION: &str = "1.1.0";

/// Maximum number of CNAMEs followed per query.
const CNAME_CHAIN_MAX: usize = 8;

/// Most combinations of an endpoint and a port that get SRV records for one headless Service. No
/// DNS message can hold that many. Further endpoints still get their address records.
const SRV_TARGETS_MAX: usize = 16_384;

/// The most aliases of one Service.
const ALIASES_MAX: usize = 64;

/// The data of a DNS record. Names are lowercase and have no trailing dot.
#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub enum RecordValue {
    /// An IPv4 address.
    A(Ipv4Addr),
    /// An IPv6 address.
    Aaaa(Ipv6Addr),
    /// The location of a named port. All targets have equal weight.
    Srv {
        /// The port's number.
        port: u16,
        /// The target host name.
        target: String,
    },
    /// The name of an address, for reverse lookups.
    Ptr(String),
    /// An alias for another name.
    Cname(String),
    /// Text.
    Txt(String),
    /// The zone's start of authority.
    Soa,
    /// The zone's name server.
    Ns(String),
}

/// A DNS record.
#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord)]
pub struct Record {
    /// The owner name, lowercase and without the trailing dot.
    pub name: String,
    /// The record data.
    pub data: RecordValue,
}

/// The record type of a query.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum QueryType {
    /// IPv4 addresses.
    A,
    /// IPv6 addresses.
    Aaaa,
    /// Service ports.
    Srv,
    /// Reverse lookups.
    Ptr,
    /// The CNAME record itself, without following it.
    Cname,
    /// Text records.
    Txt,
    /// The start of authority.
    Soa,
    /// Name servers.
    Ns,
    /// All record types.
    Any,
    /// A type that the zone has no records of.
    Other,
}

impl QueryType {
    fn matches(self, data: &RecordValue) -> bool {
        matches!(
            (self, data),
            (Self::Any, _)
                | (Self::A, RecordValue::A(_))
                | (Self::Aaaa, RecordValue::Aaaa(_))
                | (Self::Srv, RecordValue::Srv { .. })
                | (Self::Ptr, RecordValue::Ptr(_))
                | (Self::Cname, RecordValue::Cname(_))
                | (Self::Txt, RecordValue::Txt(_))
                | (Self::Soa, RecordValue::Soa)
                | (Self::Ns, RecordValue::Ns(_))
        )
    }
}

/// A DNS query.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Query<'a> {
    /// The name, lowercase and without the trailing dot.
    pub name: &'a str,
    /// The requested record type.
    pub query_type: QueryType,
    /// Offset by which the answers are rotated, for round-robin load balancing.
    pub rotation: usize,
}

/// The result of a zone lookup.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum LookupResult {
    /// The zone is authoritative for the name, whether or not it exists.
    Authoritative(ZoneResponse),
    /// The name must be forwarded upstream.
    Forward,
}

/// An authoritative response.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct ZoneResponse {
    /// Whether the name exists. Without answers, `true` means NODATA and `false` means NXDOMAIN.
    pub exists: bool,
    /// The answer section.
    pub answers: Vec<Record>,
    /// Address records of the SRV targets in the answers.
    pub additional: Vec<Record>,
    /// A CNAME target outside the zone, which must be resolved upstream.
    pub external_cname: Option<String>,
}

/// The owner of records: a Service as (namespace, name), a namespace with an empty name, or a source
/// of host names with an empty namespace.
pub type RecordOwner = (String, String);

/// One name in the zone. It exists while any record is at or below it.
#[derive(Debug, Default)]
struct NameNode {
    data: Vec<RecordValue>,
    /// Number of records at or below this name.
    count: usize,
}

/// A DNS name and one of its records. A name without a record exists but has no data.
type ZoneEntry = (String, Option<RecordValue>);

/// All DNS records of the cluster.
#[derive(Debug)]
pub struct Zone {
    domain: String,
    nodes: HashMap<String, NameNode>,
    /// The names and records of each owner.
    records_by_owner: HashMap<RecordOwner, Vec<ZoneEntry>>,
    /// IPs of ready endpoints without a hostname, by Service DNS name. They are rarely queried, so
    /// their records are synthesized on demand.
    anonymous_endpoints: HashMap<String, Box<[IpAddr]>>,
    serial: u32,
}

/// The contents of a zone, in the form in which they are saved to disk.
#[derive(Debug, Serialize, Deserialize)]
#[serde(rename_all = "camelCase")]
pub(crate) struct ZoneSnapshot {
    domain: String,
    records: Vec<(RecordOwner, Vec<ZoneEntry>)>,
    anonymous_endpoints: HashMap<String, Box<[IpAddr]>>,
}

impl Zone {
    /// Returns a copy of the zone's contents.
    pub(crate) fn snapshot(&self) -> ZoneSnapshot {
        ZoneSnapshot {
            domain: self.domain.clone(),
            records: self.records_by_owner.clone().into_iter().collect(),
            anonymous_endpoints: self.anonymous_endpoints.clone(),
        }
    }

    /// Rebuilds a zone. Returns `None` if the snapshot is of another domain than `domain`.
    pub(crate) fn from_snapshot(domain: &str, snapshot: ZoneSnapshot) -> Option<Self> {
        let mut zone = Self::new(domain);
        if zone.domain != snapshot.domain {
            return None;
        }

        for (owner, records) in snapshot.records {
            zone.replace(owner, records);
        }
        zone.anonymous_endpoints = snapshot.anonymous_endpoints;
        Some(zone)
    }

    /// Creates an empty zone for `domain`, usually `cluster.local`.
    #[must_use]
    pub fn new(domain: &str) -> Self {
        let domain = domain.trim_end_matches('.').to_ascii_lowercase();
        let mut zone = Self {
            domain,
            nodes: HashMap::new(),
            records_by_owner: HashMap::new(),
            anonymous_endpoints: HashMap::new(),
            serial: 0,
        };

        let apex_records = vec![
            (zone.domain.clone(), Some(RecordValue::Soa)),
            (zone.domain.clone(), Some(RecordValue::Ns(zone.name_server()))),
            (format!("dns-version.{}", zone.domain), Some(RecordValue::Txt(SPEC_VERSION.into()))),
        ];
        zone.replace(RecordOwner::default(), apex_records);

        zone
    }

    /// Returns the cluster domain.
    #[must_use]
    pub fn domain(&self) -> &str {
        &self.domain
    }

    /// Returns the name of the zone's name server.
    #[must_use]
    pub fn name_server(&self) -> String {
        format!("ns.dns.{}", self.domain)
    }

    /// Returns the SOA serial, which increases with every change.
    #[must_use]
    pub fn serial(&self) -> u32 {
        self.serial
    }

    /// Replaces a Service's records, or removes them if `service` is `None`.
    pub fn set_service(
        &mut self,
        namespace: &str,
        name: &str,
        service: Option<&Service>,
        slices: &[&EndpointSlice],
    ) {
        let service_name = format!("{name}.{namespace}.svc.{}", self.domain);
        let records = service.map(|service| {
            let records = service_records(namespace, name, service, slices, &self.domain);
            records.into_iter().chain(alias_records(service, &service_name)).collect()
        });
        self.replace((namespace.to_owned(), name.to_owned()), records.unwrap_or_default());

        let endpoints = slices.iter().flat_map(|slice| slice.endpoints.iter().flatten());
        let anonymous_endpoints = endpoints.filter(|e| is_ready(e) && e.hostname.is_none());
        let addresses: Box<[IpAddr]> = anonymous_endpoints.filter_map(first_address).collect();

        // The endpoints of a headless Service already have records.
        let spec = service.and_then(|service| service.spec.as_ref());
        let has_cluster_ip = spec.is_some_and(|spec| spec.cluster_ip.as_deref() != Some("None"));
        match has_cluster_ip && !addresses.is_empty() {
            true => self.anonymous_endpoints.insert(service_name, addresses),
            false => self.anonymous_endpoints.remove(&service_name),
        };
    }

    /// Adds or removes a namespace, whose names exist even if it has no Services.
    pub fn set_namespace(&mut self, namespace: &str, exists: bool) {
        let names =
            ["svc", "pod"].map(|kind| (format!("{namespace}.{kind}.{}", self.domain), None));
        self.replace(
            (namespace.to_owned(), String::new()),
            if exists { names.to_vec() } else { Vec::new() },
        );
    }

    /// Replaces the host names that one `source` provides. They may be outside the cluster domain.
    pub fn set_hosts(&mut self, source: &str, hosts: Vec<(String, IpAddr)>) {
        let hosts = BTreeSet::from_iter(hosts).into_iter();
        let records = hosts.map(|(name, address)| (name, Some(address_record(address))));
        self.replace((String::new(), source.to_owned()), records.collect());
    }

    /// Replaces all records of `owner`, and increments the serial if they changed.
    fn replace(&mut self, owner: RecordOwner, records: Vec<ZoneEntry>) {
        let old = self.records_by_owner.remove(&owner).unwrap_or_default();
        if old != records {
            self.serial = self.serial.wrapping_add(1);
        }

        // In reverse, so that each record is found at the end of its name's list.
        for (name, data) in old.into_iter().rev() {
            self.remove(&name, data.as_ref());
        }
        for (name, data) in &records {
            self.insert(name, data.clone());
        }
        if !records.is_empty() {
            self.records_by_owner.insert(owner, records);
        }
    }

    /// Returns a name and its ancestors up to the zone apex. Reverse names are outside the zone and
    /// have none.
    fn ancestry(&self, name: &str) -> Vec<String> {
        let mut names = vec![name.to_owned()];
        let mut rest = name;
        while self.is_in_zone(rest) && rest != self.domain {
            let Some((_, parent)) = rest.split_once('.') else { break };
            names.push(parent.to_owned());
            rest = parent;
        }

        names
    }

    fn insert(&mut self, name: &str, data: Option<RecordValue>) {
        for name in self.ancestry(name) {
            self.nodes.entry(name).or_default().count += 1;
        }
        if let (Some(node), Some(data)) = (self.nodes.get_mut(name), data) {
            node.data.push(data);
        }
    }

    fn remove(&mut self, name: &str, data: Option<&RecordValue>) {
        if let (Some(node), Some(data)) = (self.nodes.get_mut(name), data)
            && let Some(index) = node.data.iter().rposition(|d| d == data)
        {
            node.data.remove(index);
        }

        for name in self.ancestry(name) {
            if let Some(node) = self.nodes.get_mut(&name) {
                node.count -= 1;
                if node.count == 0 {
                    self.nodes.remove(&name);
                }
            }
        }
    }

    fn is_in_zone(&self, name: &str) -> bool {
        name.strip_suffix(self.domain.as_str())
            .is_some_and(|rest| rest.is_empty() || rest.ends_with('.'))
    }

    /// Returns the records of a name, or `None` if it does not exist.
    fn find(&self, name: &str) -> Option<Vec<RecordValue>> {
        if let Some(node) = self.nodes.get(name) {
            return Some(node.data.clone());
        }

        let (label, parent) = name.split_once('.')?;
        let (_, kind) = parent.split_once('.')?;

        // A pod name encodes its IP and resolves whether or not such a pod exists.
        let is_pod = kind.strip_prefix("pod.").is_some_and(|domain| domain == self.domain);
        let endpoints = self.anonymous_endpoints.get(parent);
        if (!is_pod && endpoints.is_none()) || !self.nodes.contains_key(parent) {
            return None;
        }

        let ip = parse_dashed_ip(label)
            .filter(|ip| endpoints.is_none_or(|addresses| addresses.contains(ip)))?;
        Some(vec![address_record(ip)])
    }
}

/// Resolves a query against the zone, following CNAMEs within it.
#[must_use]
pub fn lookup(zone: &Zone, query: &Query<'_>) -> LookupResult {
    if !zone.is_in_zone(query.name) && !zone.nodes.contains_key(query.name) {
        return LookupResult::Forward;
    }

    let mut reply = ZoneResponse {
        exists: false,
        answers: Vec::new(),
        additional: Vec::new(),
        external_cname: None,
    };

    let mut name = query.name.to_owned();
    for _ in 0..=CNAME_CHAIN_MAX {
        let records = zone.find(&name);
        reply.exists = records.is_some();

        let mut data = records.unwrap_or_default();
        data.retain(|d| {
            query.query_type.matches(d)
                || (matches!(d, RecordValue::Cname(_)) && query.query_type != QueryType::Cname)
        });

        if !data.is_empty() {
            let offset = query.rotation % data.len();
            data.rotate_left(offset);
        }

        let alias = data.iter().find_map(|d| match d {
            RecordValue::Cname(target) if query.query_type != QueryType::Cname => {
                Some(target.clone())
            }
            _ => None,
        });
        reply.answers.extend(data.into_iter().map(|data| Record { name: name.clone(), data }));

        match alias {
            Some(target) if zone.is_in_zone(&target) => name = target,
            Some(target) => {
                reply.external_cname = Some(target);
                break;
            }
            None => break,
        }
    }

    reply.additional = srv_target_addresses(zone, &reply.answers);
    LookupResult::Authoritative(reply)
}

/// Returns the address records of the SRV targets in `answers`.
fn srv_target_addresses(zone: &Zone, answers: &[Record]) -> Vec<Record> {
    let targets: BTreeSet<&String> = answers
        .iter()
        .filter_map(|record| match &record.data {
            RecordValue::Srv { target, .. } => Some(target),
            _ => None,
        })
        .collect();

    let records_for = |target: &String| {
        let records = zone.find(target).unwrap_or_default().into_iter();
        let records =
            records.filter(|data| matches!(data, RecordValue::A(_) | RecordValue::Aaaa(_)));
        records.map(|data| Record { name: target.clone(), data }).collect::<Vec<_>>()
    };
    targets.into_iter().flat_map(records_for).collect()
}

fn address_record(address: IpAddr) -> RecordValue {
    match address {
        IpAddr::V4(address) => RecordValue::A(address),
        IpAddr::V6(address) => RecordValue::Aaaa(address),
    }
}

/// Returns the reverse lookup name of an address.
fn reverse_name(address: IpAddr) -> String {
    match address {
        IpAddr::V4(address) => {
            let [a, b, c, d] = address.octets();
            format!("{d}.{c}.{b}.{a}.in-addr.arpa")
        }
        IpAddr::V6(address) => {
            let nibbles = address
                .octets()
                .into_iter()
                .rev()
                .flat_map(|byte| [byte & 15, byte >> 4].map(|nibble| format!("{nibble:x}.")));
            nibbles.collect::<String>() + "ip6.arpa"
        }
    }
}

/// Returns the records of a Service: a CNAME for an ExternalName, the endpoints of a headless
/// Service, and otherwise its cluster IPs.
fn service_records(
    namespace: &str,
    name: &str,
    service: &Service,
    slices: &[&EndpointSlice],
    domain: &str,
) -> Vec<ZoneEntry> {
    let Some(spec) = &service.spec else { return Vec::new() };
    let service_name = format!("{name}.{namespace}.svc.{domain}");
    let records = if spec.type_.as_deref() == Some("ExternalName") {
        let target = spec.external_name.as_deref().unwrap_or_default();
        let target = target.trim_end_matches('.').to_ascii_lowercase();
        if target.is_empty() {
            BTreeSet::new()
        } else {
            [(service_name, Some(RecordValue::Cname(target)))].into()
        }
    } else if spec.cluster_ip.as_deref() == Some("None") {
        endpoint_records(&service_name, slices, ServiceKind::Headless)
    } else {
        let mut records = cluster_ip_records(&service_name, spec);
        records.extend(endpoint_records(&service_name, slices, ServiceKind::ClusterIp));
        records
    };

    records.into_iter().collect()
}

/// Returns a CNAME in the Service's namespace for each alias in its annotation.
fn alias_records(service: &Service, service_name: &str) -> Vec<ZoneEntry> {
    let aliases = DNS_ALIASES.get(&service.metadata).into_iter().flatten().take(ALIASES_MAX);
    let (_, namespace_name) = service_name.split_once('.').unwrap_or_default();

    let names = aliases.map(|alias| format!("{}.{namespace_name}", alias.to_ascii_lowercase()));
    let names = names.filter(|name| is_host_name(name) && name != service_name);
    names.map(|name| (name, Some(RecordValue::Cname(service_name.to_owned())))).collect()
}

/// Returns the names of a port's SRV records: `_port._protocol.service`, and the Service name
/// itself for peer discovery.
fn srv_names(port: Option<&str>, protocol: Option<&str>, service_name: &str) -> Vec<String> {
    let protocol = protocol.unwrap_or("TCP").to_ascii_lowercase();
    let port = port.filter(|name| !name.is_empty()).map(str::to_ascii_lowercase);
    let named = port.map(|port| format!("_{port}._{protocol}.{service_name}"));
    named.into_iter().chain([service_name.to_owned()]).collect()
}

/// Returns the address, PTR and SRV records of a Service's cluster IPs.
fn cluster_ip_records(service_name: &str, spec: &ServiceSpec) -> BTreeSet<ZoneEntry> {
    let cluster_ips = spec.cluster_ips.iter().flatten();
    let addresses: BTreeSet<IpAddr> =
        cluster_ips.chain(&spec.cluster_ip).filter_map(|ip| ip.parse().ok()).collect();
    let mut records = BTreeSet::new();

    if addresses.is_empty() {
        return records;
    }

    for ip in addresses {
        records.insert((service_name.to_owned(), Some(address_record(ip))));
        records.insert((reverse_name(ip), Some(RecordValue::Ptr(service_name.to_owned()))));
    }

    for port in spec.ports.iter().flatten() {
        let Ok(number) = u16::try_from(port.port) else { continue };
        for name in srv_names(port.name.as_deref(), port.protocol.as_deref(), service_name) {
            records.insert((
                name,
                Some(RecordValue::Srv { port: number, target: service_name.to_owned() }),
            ));
        }
    }

    records
}

fn is_ready(endpoint: &Endpoint) -> bool {
    endpoint.conditions.as_ref().and_then(|c| c.ready).unwrap_or(true)
}

fn first_address(endpoint: &Endpoint) -> Option<IpAddr> {
    endpoint.addresses.first()?.parse().ok()
}

/// How a Service is addressed, which decides the records of its endpoints.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum ServiceKind {
    /// The Service name resolves to the endpoints.
    Headless,
    /// The Service name resolves to the cluster IPs.
    ClusterIp,
}

/// Returns the records of ready endpoints. Unless the Service is headless, only endpoints with a
/// hostname get any.
fn endpoint_records(
    service_name: &str,
    slices: &[&EndpointSlice],
    kind: ServiceKind,
) -> BTreeSet<ZoneEntry> {
    let headless = kind == ServiceKind::Headless;
    let mut records = BTreeSet::new();
    let mut srv_targets = 0;
    for slice in slices {
        let endpoints = slice.endpoints.iter().flatten();
        for endpoint in endpoints.filter(|e| is_ready(e) && (headless || e.hostname.is_some())) {
            let Some(ip) = first_address(endpoint) else { continue };
            let hostname = endpoint.hostname.as_deref().filter(|name| !name.is_empty());
            let label = hostname
                .map_or_else(|| ip.to_string().replace(['.', ':'], "-"), str::to_ascii_lowercase);
            let target = format!("{label}.{service_name}");

            records.insert((target.clone(), Some(address_record(ip))));
            if hostname.is_some() {
                records.insert((reverse_name(ip), Some(RecordValue::Ptr(target.clone()))));
            }
            if !headless {
                continue;
            }

            records.insert((service_name.to_owned(), Some(address_record(ip))));
            for port in slice.ports.iter().flatten().take(SRV_TARGETS_MAX - srv_targets) {
                srv_targets += 1;
                let Some(number) = port.port.and_then(|p| u16::try_from(p).ok()) else { continue };
                for name in srv_names(port.name.as_deref(), port.protocol.as_deref(), service_name)
                {
                    records.insert((
                        name,
                        Some(RecordValue::Srv { port: number, target: target.clone() }),
                    ));
                }
            }
        }
    }

    records
}

#[cfg(test)]
mod tests {
    use super::*;
    use serde_json::{Value, json};

    fn service(spec: Value) -> Service {
        client::json::from_value(json!({"metadata": {}, "spec": spec})).unwrap()
    }

    fn slice(kind: &str, endpoints: Value) -> EndpointSlice {
        client::json::from_value(json!({
            "metadata": {}, "addressType": kind,
            "ports": [{"name": "http", "port": 8080, "protocol": "TCP"}], "endpoints": endpoints
        }))
        .unwrap()
    }

    fn zone() -> Zone {
        let mut zone = Zone::new("cluster.local.");
        zone.set_namespace("ns", true);

        let web = service(json!({"clusterIP": "10.96.0.9", "clusterIPs": ["10.96.0.9", "fd00::9"],
            "ports": [{"name": "http", "port": 80}, {"port": 81}]}));
        let pods = slice("IPv4", json!([{"addresses": ["10.244.1.2"]}]));
        zone.set_service("ns", "web", Some(&web), &[&pods]);

        let db = service(json!({"clusterIP": "None", "ports": [{"name": "http", "port": 80}]}));
        let ipv4 = slice(
            "IPv4",
            json!([
                {"addresses": ["10.244.0.5"], "hostname": "db-0", "conditions": {"ready": true}},
                {"addresses": ["10.244.0.6"]},
                {"addresses": ["10.244.0.7"], "conditions": {"ready": false}}
            ]),
        );

        let ipv6 = slice("IPv6", json!([{"addresses": ["fd00:244::5"], "hostname": "db-0"}]));
        zone.set_service("ns", "db", Some(&db), &[&ipv4, &ipv6]);

        let far = service(json!({"type": "ExternalName", "externalName": "Example.org."}));
        zone.set_service("ns", "far", Some(&far), &[]);

        let near =
            service(json!({"type": "ExternalName", "externalName": "web.ns.svc.cluster.local"}));
        zone.set_service("ns", "near", Some(&near), &[]);
        zone
    }

    fn describe_lookup(zone: &Zone, name: &str, query_type: QueryType) -> String {
        let LookupResult::Authoritative(reply) =
            lookup(zone, &Query { name, query_type, rotation: 0 })
        else {
            return "elsewhere".into();
        };

        let text = |data: &RecordValue| match data {
            RecordValue::A(ip) => format!("A {ip}"),
            RecordValue::Aaaa(ip) => format!("AAAA {ip}"),
            RecordValue::Srv { port, target } => format!("SRV {port} {target}"),
            RecordValue::Ptr(name) => format!("PTR {name}"),
            RecordValue::Cname(name) => format!("CNAME {name}"),
            RecordValue::Txt(text) => format!("TXT {text}"),
            RecordValue::Soa => "SOA".into(),
            RecordValue::Ns(name) => format!("NS {name}"),
        };

        let mut lines: Vec<String> = reply.answers.iter().map(|r| text(&r.data)).collect();
        lines.extend(reply.additional.iter().map(|r| format!("+{}", text(&r.data))));
        lines.extend(reply.external_cname.map(|name| format!("follow {name}")));

        match (reply.exists, lines.is_empty()) {
            (false, true) => "no such name".into(),
            (true, true) => "nothing of the kind".into(),
            _ => lines.join(", "),
        }
    }

    #[test]
    fn lookups_follow_the_specification() {
        let zone = zone();
        for (name, query_type, expected) in [
            ("dns-version.cluster.local", QueryType::Txt, "TXT 1.1.0"),
            ("cluster.local", QueryType::Soa, "SOA"),
            ("cluster.local", QueryType::A, "nothing of the kind"),
            ("web.ns.svc.cluster.local", QueryType::A, "A 10.96.0.9"),
            ("web.ns.svc.cluster.local", QueryType::Aaaa, "AAAA fd00::9"),
            ("web.ns.svc.cluster.local", QueryType::Txt, "nothing of the kind"),
            ("web.ns.svc.cluster.local", QueryType::Other, "nothing of the kind"),
            (
                "_http._tcp.web.ns.svc.cluster.local",
                QueryType::Srv,
                "SRV 80 web.ns.svc.cluster.local, +A 10.96.0.9, +AAAA fd00::9",
            ),
            ("_tcp.web.ns.svc.cluster.local", QueryType::Srv, "nothing of the kind"),
            ("_https._tcp.web.ns.svc.cluster.local", QueryType::Srv, "no such name"),
            ("9.0.96.10.in-addr.arpa", QueryType::Ptr, "PTR web.ns.svc.cluster.local"),
            ("10-244-1-2.web.ns.svc.cluster.local", QueryType::A, "A 10.244.1.2"),
            ("10-244-1-3.web.ns.svc.cluster.local", QueryType::A, "no such name"),
            ("db.ns.svc.cluster.local", QueryType::A, "A 10.244.0.5, A 10.244.0.6"),
            ("db-0.db.ns.svc.cluster.local", QueryType::A, "A 10.244.0.5"),
            ("db-0.db.ns.svc.cluster.local", QueryType::Aaaa, "AAAA fd00:244::5"),
            ("10-244-0-6.db.ns.svc.cluster.local", QueryType::A, "A 10.244.0.6"),
            ("10-244-0-7.db.ns.svc.cluster.local", QueryType::A, "no such name"),
            ("5.0.244.10.in-addr.arpa", QueryType::Ptr, "PTR db-0.db.ns.svc.cluster.local"),
            ("6.0.244.10.in-addr.arpa", QueryType::Ptr, "elsewhere"),
            ("far.ns.svc.cluster.local", QueryType::A, "CNAME example.org, follow example.org"),
            ("far.ns.svc.cluster.local", QueryType::Cname, "CNAME example.org"),
            (
                "near.ns.svc.cluster.local",
                QueryType::A,
                "CNAME web.ns.svc.cluster.local, A 10.96.0.9",
            ),
            ("ns.svc.cluster.local", QueryType::A, "nothing of the kind"),
            ("svc.cluster.local", QueryType::A, "nothing of the kind"),
            ("other.svc.cluster.local", QueryType::A, "no such name"),
            ("web.other.svc.cluster.local", QueryType::A, "no such name"),
            ("10-244-0-7.ns.pod.cluster.local", QueryType::A, "A 10.244.0.7"),
            ("10-244-0-7.other.pod.cluster.local", QueryType::A, "no such name"),
            ("nonsense.ns.pod.cluster.local", QueryType::A, "no such name"),
            ("example.org", QueryType::A, "elsewhere"),
            ("notcluster.local", QueryType::A, "elsewhere"),
        ] {
            assert_eq!(describe_lookup(&zone, name, query_type), expected, "{name} {query_type:?}");
        }
    }

    #[test]
    fn headless_srv_lists_each_ready_endpoint() {
        let text = describe_lookup(&zone(), "_http._tcp.db.ns.svc.cluster.local", QueryType::Srv);
        assert_eq!(
            text,
            "SRV 8080 10-244-0-6.db.ns.svc.cluster.local, SRV 8080 db-0.db.ns.svc.cluster.local, \
             +A 10.244.0.6, +A 10.244.0.5, +AAAA fd00:244::5"
        );
    }

    #[test]
    fn deletion_removes_all_records() {
        let mut zone = zone();
        for name in ["web", "db", "far", "near"] {
            zone.set_service("ns", name, None, &[]);
        }

        assert_eq!(
            describe_lookup(&zone, "web.ns.svc.cluster.local", QueryType::A),
            "no such name"
        );

        assert_eq!(describe_lookup(&zone, "9.0.96.10.in-addr.arpa", QueryType::Ptr), "elsewhere");
        zone.set_namespace("ns", false);
        assert_eq!(describe_lookup(&zone, "svc.cluster.local", QueryType::A), "no such name");
        assert_eq!(zone.nodes.len(), Zone::new("cluster.local").nodes.len());
        assert_eq!((zone.records_by_owner.len(), zone.anonymous_endpoints.len()), (1, 0));
    }

    #[test]
    fn answers_rotate_between_queries() {
        let zone = zone();
        let first = |rotation| match lookup(
            &zone,
            &Query { name: "db.ns.svc.cluster.local", query_type: QueryType::A, rotation },
        ) {
            LookupResult::Authoritative(reply) => reply.answers[0].clone(),
            LookupResult::Forward => panic!("it is ours"),
        };
        assert_ne!(first(0), first(1));
        assert_eq!(first(0), first(2));
    }

    #[test]
    fn cname_loop_terminates() {
        let mut zone = zone();
        let round =
            service(json!({"type": "ExternalName", "externalName": "round.ns.svc.cluster.local"}));
        zone.set_service("ns", "round", Some(&round), &[]);

        let reply = describe_lookup(&zone, "round.ns.svc.cluster.local", QueryType::A);
        assert_eq!(reply.matches("CNAME").count(), CNAME_CHAIN_MAX + 1);
    }

    #[test]
    fn srv_records_of_a_headless_service_are_limited() {
        let endpoint = |n| json!({"addresses": [format!("10.244.0.{n}")]});
        let mut slice = slice("IPv4", (1..=100).map(endpoint).collect());
        let ports: Value =
            (1..=1000).map(|n| json!({"name": format!("p{n}"), "port": n})).collect();
        slice.ports = client::json::from_value(ports).unwrap();

        let records = endpoint_records("web", &[&slice], ServiceKind::Headless);

        let count = |query_type: QueryType| {
            records
                .iter()
                .flat_map(|(_, data)| data)
                .filter(|data| query_type.matches(data))
                .count()
        };
        assert_eq!(count(QueryType::Srv), 2 * SRV_TARGETS_MAX);
        assert_eq!(count(QueryType::A), 2 * 100);
    }
}
