//! Services of type LoadBalancer get an address out of the pools, which the proxies announce; without pools the nodes' own
//! addresses. Those that ask for a provider by name are left alone, unless the name is ours.
//!
//! Without pools each node sends what arrives there at the Service's port to its pods, so that nothing has to be installed or announced.
//! Two Services cannot have the same port of the same nodes: the older one keeps it, and the other waits.

use std::collections::BTreeSet;
use std::net::{IpAddr, Ipv4Addr, Ipv6Addr};
use std::ops::RangeInclusive;
use std::sync::{Arc, OnceLock};

use anyhow::{Context as _, ensure};
use client::{Action, Cache, Controller, Key, Plan, Wake};
use jiff::Timestamp;
use k8s_openapi::api::core::v1::{Node, NodeAddress, Service};
use k8s_openapi::api::discovery::v1::EndpointSlice;
use serde_json::json;

use crate::controllers::endpoints::{families, family_of};

/// Nodes with this label take no part.
const EXCLUDED: &str = "node.kubernetes.io/exclude-from-external-load-balancers";
/// The class by which pools are asked for.
const CLASS: &str = "ironclad.io/pool";

/// Writes the addresses into Services' statuses.
#[derive(Debug)]
pub struct Balancer;

/// A Service, and where it can be reached.
#[derive(Debug)]
pub struct Seen {
    service: Arc<Service>,
    addresses: BTreeSet<String>,
    /// Why it gets none.
    lacks: Option<String>,
}

/// Addresses that Services may have.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct Pools(Vec<RangeInclusive<IpAddr>>);

static POOLS: OnceLock<Pools> = OnceLock::new();

impl Pools {
    /// Reads ranges like `192.0.2.64/27` and `192.0.2.10-192.0.2.20`.
    ///
    /// # Errors
    /// Names the first that is no range.
    pub fn parse(texts: &[String]) -> anyhow::Result<Self> {
        let pool = |text: &String| {
            range(text).with_context(|| {
                format!("load_balancer_pools: {text:?} is neither like 192.0.2.64/27 nor like 192.0.2.10-192.0.2.20")
            })
        };
        Ok(Self(texts.iter().map(pool).collect::<Result<_, _>>()?))
    }

    /// Makes them the ones that the controller deals out.
    pub fn publish(self) {
        POOLS.get_or_init(|| self);
    }

    /// Returns the pools that the controller allocates from.
    pub(crate) fn configured() -> Self {
        POOLS.get().cloned().unwrap_or_default()
    }

    /// Returns whether `address` is in one of the pools.
    pub(crate) fn contains(&self, address: IpAddr) -> bool {
        self.0.iter().any(|pool| pool.contains(&address))
    }

    /// The address of a family for a Service: what it `wants`, else what it has, else the first that is free; none where no pool is
    /// of that family.
    fn choose(
        &self,
        family: &str,
        wants: Option<&str>,
        has: Option<&str>,
        taken: &BTreeSet<String>,
    ) -> Result<Option<String>, String> {
        let four = family == "IPv4";
        let pools: Vec<_> = self.0.iter().filter(|pool| pool.start().is_ipv4() == four).collect();
        let ours = |text: &str| {
            let address = text.parse::<IpAddr>().ok();
            address.is_some_and(|address| pools.iter().any(|pool| pool.contains(&address)))
        };
        let good = |text: &&str| ours(text) && !taken.contains(*text);
        match (wants, has.filter(good)) {
            (Some(wants), _) if !ours(wants) => Err(format!("{wants} is in no pool")),
            (Some(wants), _) if taken.contains(wants) => {
                Err(format!("another Service has {wants}"))
            }
            (Some(address), _) | (None, Some(address)) => Ok(Some(address.to_owned())),
            (None, None) if pools.is_empty() => Ok(None),
            (None, None) => {
                let numbers =
                    pools.iter().flat_map(|pool| number(*pool.start())..=number(*pool.end()));
                let mut all = numbers.map(|number| address(four, number).to_string());
                all.find(|address| !taken.contains(address))
                    .ok_or("no address is free".into())
                    .map(Some)
            }
        }
    }
}

fn number(address: IpAddr) -> u128 {
    match address {
        IpAddr::V4(address) => address.to_bits().into(),
        IpAddr::V6(address) => address.to_bits(),
    }
}

fn address(four: bool, number: u128) -> IpAddr {
    match u32::try_from(number) {
        Ok(number) if four => Ipv4Addr::from_bits(number).into(),
        _ => Ipv6Addr::from_bits(number).into(),
    }
}

fn range(text: &str) -> anyhow::Result<RangeInclusive<IpAddr>> {
    if let Some((first, last)) = text.split_once('-') {
        let (first, last): (IpAddr, IpAddr) = (first.trim().parse()?, last.trim().parse()?);
        ensure!(first.is_ipv4() == last.is_ipv4(), "it begins in one family and ends in another");
        ensure!(first <= last, "it ends before it begins");
        return Ok(first..=last);
    }
    let (base, prefix) = text.split_once('/').context("no prefix")?;
    let (base, prefix): (IpAddr, u32) = (base.trim().parse()?, prefix.trim().parse()?);
    let (four, bits) = (base.is_ipv4(), if base.is_ipv4() { 32 } else { 128 });
    ensure!((8..=bits).contains(&prefix), "the prefix must be /8 to /{bits}");
    let rest = (1_u128 << (bits - prefix)) - 1;
    let first = number(base) & !rest;
    // The first and the last address of a network are nobody's.
    let edge = u128::from(prefix < bits - 1);
    Ok(address(four, first + edge)..=address(four, first + rest - edge))
}

fn is_ours(service: &Service) -> bool {
    service.spec.as_ref().is_some_and(|spec| {
        spec.type_.as_deref() == Some("LoadBalancer")
            && spec.load_balancer_class.as_deref().is_none_or(|class| class == CLASS)
    })
}

fn local(service: &Service) -> bool {
    let policy = service.spec.as_ref().and_then(|spec| spec.external_traffic_policy.as_deref());
    policy == Some("Local")
}

/// The addresses that a Service has.
fn present(service: &Service) -> BTreeSet<String> {
    let status = service.status.as_ref().and_then(|s| s.load_balancer.as_ref());
    let present = status.into_iter().flat_map(|s| s.ingress.iter().flatten());
    present.filter_map(|i| i.ip.clone()).collect()
}

/// Who comes first where two want the same: who has addresses keeps them, and then who is older.
fn age(service: &Service) -> impl Ord + use<> {
    let meta = &service.metadata;
    (present(service).is_empty(), meta.creation_timestamp.clone(), meta.uid.clone())
}

/// Whether a port that `service` has is taken by another one, or wanted by an older one.
fn waits(service: &Service, others: &[Arc<Service>]) -> bool {
    let ports = |service: &Service| -> BTreeSet<(String, i32)> {
        let ports = service.spec.iter().flat_map(|spec| spec.ports.iter().flatten());
        let protocol = |p: Option<&String>| p.cloned().unwrap_or_else(|| "TCP".to_owned());
        ports.map(|port| (protocol(port.protocol.as_ref()), port.port)).collect()
    };
    let (own, born) = (ports(service), age(service));
    others.iter().any(|s| is_ours(s) && age(s) < born && !ports(s).is_disjoint(&own))
}

/// The addresses that a Service gets out of the pools, one of each of its families that there is a pool for; or why it gets none.
fn pooled(
    service: &Service,
    others: &[Arc<Service>],
    pools: &Pools,
) -> Result<BTreeSet<String>, String> {
    let born = age(service);
    let older = others.iter().filter(|other| is_ours(other) && age(other) < born);
    let (taken, has) = (older.flat_map(|other| present(other)).collect(), present(service));
    let wants = service.spec.as_ref().and_then(|spec| spec.load_balancer_ip.as_deref());
    let (mut wants, mut chosen) = (wants.filter(|wants| !wants.is_empty()), BTreeSet::new());
    for family in families(service) {
        let wanted = wants.take_if(|wants| family_of(wants) == family);
        let had = has.iter().find(|had| family_of(had) == family).map(String::as_str);
        chosen.extend(pools.choose(&family, wanted, had, &taken)?);
    }
    match wants {
        Some(wants) => Err(format!("{wants} is not of the Service's families")),
        None if chosen.is_empty() => Err("there is no pool of its families".into()),
        None => Ok(chosen),
    }
}

/// The addresses of the nodes that serve, in a Service's families; with one of policy Local, those that have a ready pod of it.
fn addresses(
    nodes: &[Arc<Node>],
    with_pods: Option<&BTreeSet<String>>,
    families: &[String],
) -> BTreeSet<String> {
    let serves = |node: &&Arc<Node>| {
        let name = node.metadata.name.as_deref().unwrap_or_default();
        with_pods.is_none_or(|with| with.contains(name))
    };
    let all = nodes.iter().filter(serves).flat_map(|node| {
        let addresses = offered(node).into_iter().flatten();
        let inside: Vec<_> = addresses.filter(|a| a.type_ == "InternalIP").collect();
        let of = |family: &String| inside.iter().find(|a| family_of(&a.address) == family).copied();
        families.iter().filter_map(of).map(|a| a.address.clone()).collect::<Vec<_>>()
    });
    all.collect()
}

/// The addresses of a node that takes part in balancing. Nothing else of it counts, and a heartbeat does not change them.
fn offered(node: &Node) -> Option<&Vec<NodeAddress>> {
    let status = node.status.as_ref()?;
    let ready =
        status.conditions.iter().flatten().any(|c| c.type_ == "Ready" && c.status == "True");
    let excluded =
        node.metadata.labels.as_ref().is_some_and(|labels| labels.contains_key(EXCLUDED));
    status.addresses.as_ref().filter(|_| ready && !excluded)
}

fn balanced(cache: &Cache) -> Vec<Key> {
    let services = cache.list::<Service>();
    services.iter().filter(|s| is_ours(s)).map(|s| Key::of(&s.metadata)).collect()
}

impl Controller for Balancer {
    const NAME: &'static str = "service-lb";
    type Seen = Seen;
    // Two must not choose the same address.
    const KEYS_MAX: usize = 1;
    const WAKES: &'static [Wake] = &[
        Wake::own("Service"),
        // Those that wait for what another one leaves, or have to give way to it.
        Wake::keys("Service", |cache, changed| {
            let both = [changed.old_as::<Service>(), changed.new_as::<Service>()];
            let [asked, asks] = both.map(|side| side.filter(|s| is_ours(s)).map(|s| &s.spec));
            if asked != asks {
                return balanced(cache);
            }
            let had = changed.old_as::<Service>().map(present).unwrap_or_default();
            let has = changed.new_as::<Service>().map(present).unwrap_or_default();
            let lost = !had.is_subset(&has);
            let waiting =
                |key: &Key| cache.at::<Service>(key).is_some_and(|s| present(&s).is_empty());
            if lost { balanced(cache).into_iter().filter(waiting).collect() } else { Vec::new() }
        }),
        Wake::keys("Node", |cache, changed| {
            let same = changed.old_as::<Node>().and_then(offered)
                == changed.new_as::<Node>().and_then(offered);
            if same { Vec::new() } else { balanced(cache) }
        }),
        Wake::keys("EndpointSlice", |cache, changed| {
            let slice = changed.any_as::<EndpointSlice>();
            let labels = slice.and_then(|slice| slice.metadata.labels.clone()).unwrap_or_default();
            let name = labels.get("kubernetes.io/service-name");
            let key = name.map(|name| Key::new(changed.key.namespace.clone(), name.clone()));
            let local =
                |key: &Key| cache.at::<Service>(key).is_some_and(|s| is_ours(&s) && local(&s));
            key.into_iter().filter(local).collect()
        }),
    ];

    fn observe(cache: &Cache, key: &Key) -> Option<Seen> {
        let service = cache.at::<Service>(key)?;
        let (mut addresses, mut lacks) = (BTreeSet::new(), None);
        let class = service.spec.as_ref().and_then(|s| s.load_balancer_class.as_ref());
        let pools = POOLS.get().filter(|pools| !pools.0.is_empty());
        match pools {
            _ if !is_ours(&service) => {}
            Some(pools) => match pooled(&service, &cache.list(), pools) {
                Ok(found) => addresses = found,
                Err(why) => lacks = Some(why),
            },
            None if class.is_some() => lacks = Some("there are no pools".into()),
            None if waits(&service, &cache.list()) => {}
            None => {
                let with_pods = local(&service).then(|| {
                    let service = format!("{}/{}", key.namespace, key.name);
                    let own = cache.find::<EndpointSlice>("service", &service);
                    let ready = own
                        .iter()
                        .flat_map(|slice| slice.endpoints.iter().flatten())
                        .filter(|e| e.conditions.as_ref().and_then(|c| c.ready).unwrap_or(true));
                    ready.filter_map(|endpoint| endpoint.node_name.clone()).collect()
                });
                let families = families(&service);
                addresses = self::addresses(&cache.list(), with_pods.as_ref(), &families);
            }
        }
        Some(Seen { service, addresses, lacks })
    }

    fn reconcile(seen: &Seen, _: Timestamp) -> Plan {
        let mut plan = Plan::new();
        if let Some(why) = &seen.lacks {
            let why = format!("No address for a load balancer: {why}");
            plan = plan.push(Action::event(&*seen.service, "Warning", "AllocationFailed", why));
        }
        // Somebody else's balancer, where a class says so.
        let class = seen.service.spec.as_ref().and_then(|s| s.load_balancer_class.as_deref());
        if present(&seen.service) == seen.addresses || class.is_some_and(|class| class != CLASS) {
            return plan;
        }
        let ingress: Vec<_> =
            seen.addresses.iter().map(|ip| json!({"ip": ip, "ipMode": "VIP"})).collect();
        let ingress = if ingress.is_empty() { json!(null) } else { json!(ingress) };
        plan.status(&*seen.service, json!({"loadBalancer": {"ingress": ingress}}))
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
        Arc::new(serde_json::from_value(service).unwrap())
    }

    fn node(name: &str, ready: &str, labels: Value) -> Arc<Node> {
        let node = json!({
            "metadata": {"name": name, "labels": labels},
            "status": {"conditions": [{"type": "Ready", "status": ready}],
                "addresses": [{"type": "InternalIP", "address": format!("10.0.0.{name}")},
                    {"type": "InternalIP", "address": format!("2001:db8::{name}")}]},
        });
        Arc::new(serde_json::from_value(node).unwrap())
    }

    #[test]
    fn ready_nodes_serve() {
        let nodes = [
            node("1", "True", json!({})),
            node("2", "False", json!({})),
            node("3", "True", json!({EXCLUDED: ""})),
            node("4", "True", json!({})),
        ];
        let (four, both) = (["IPv4".to_owned()], ["IPv4", "IPv6"].map(str::to_owned));
        let all = addresses(&nodes, None, &four);
        assert_eq!(all, ["10.0.0.1", "10.0.0.4"].map(str::to_owned).into());
        let with_pods = BTreeSet::from(["2".to_owned(), "4".to_owned()]);
        let local = addresses(&nodes, Some(&with_pods), &both);
        assert_eq!(local, ["10.0.0.4", "2001:db8::4"].map(str::to_owned).into());
    }

    #[test]
    fn the_older_service_keeps_a_port() {
        let (a, b) = (service("a", json!({})), service("b", json!({})));
        let other = service("c", json!({"ports": [{"port": 80, "protocol": "UDP"}, {"port": 81}]}));
        let all = [a.clone(), b.clone(), other.clone()];
        assert_eq!([&a, &b, &other].map(|s| waits(s, &all)), [false, true, false]);
        let mut had = (*b).clone();
        let status = json!({"loadBalancer": {"ingress": [{"ip": "1.2.3.4"}]}});
        had.status = serde_json::from_value(status).unwrap();
        let all = [a.clone(), Arc::new(had)];
        assert_eq!([&all[0], &all[1]].map(|s| waits(s, &all)), [true, false]);
    }

    #[test]
    fn pools_deal_out_each_address_once() {
        let text = |texts: &[&str]| texts.iter().map(ToString::to_string).collect::<Vec<_>>();
        let pools = Pools::parse(&text(&["192.0.2.8/30", "192.0.2.20-192.0.2.21"])).unwrap();
        let with = |uid: &str, more: Value, ip: Option<&str>| {
            let mut service = (*service(uid, more)).clone();
            let status = json!({"loadBalancer": {"ingress": ip.map(|ip| vec![json!({"ip": ip})])}});
            service.status = serde_json::from_value(status).unwrap();
            Arc::new(service)
        };
        let [a, b] =
            [("a", "192.0.2.9"), ("b", "192.0.2.20")].map(|(n, ip)| with(n, json!({}), Some(ip)));
        let new = with("c", json!({}), None);
        let all = [a.clone(), b.clone(), new.clone()];
        let text_of = |found: BTreeSet<String>| Vec::from_iter(found).join(" ");
        let get = |service: &Service| pooled(service, &all, &pools).map(text_of);
        assert_eq!(get(&a).as_deref(), Ok("192.0.2.9"));
        assert_eq!(get(&b).as_deref(), Ok("192.0.2.20"));
        assert_eq!(get(&new).as_deref(), Ok("192.0.2.10"));
        // Of two that have the same, the younger one gets another.
        assert_eq!(get(&with("b", json!({}), Some("192.0.2.9"))).as_deref(), Ok("192.0.2.10"));
        let asks = |ip: &str| get(&with("c", json!({"loadBalancerIP": ip}), Some("192.0.2.10")));
        assert_eq!(asks("192.0.2.21").as_deref(), Ok("192.0.2.21"));
        assert!(asks("192.0.2.9").unwrap_err().contains("another Service"));
        assert!(asks("192.0.2.8").unwrap_err().contains("no pool"));
        let full = Pools::parse(&text(&["192.0.2.9/32"])).unwrap();
        assert!(pooled(&new, &all, &full).unwrap_err().contains("free"));
        for bad in [
            "",
            "192.0.2.9",
            "192.0.2.9/33",
            "192.0.2.9-192.0.2.8",
            "a-b",
            "::1/7",
            "::1-192.0.2.8",
        ] {
            assert!(Pools::parse(&text(&[bad])).is_err(), "{bad}");
        }
    }

    #[test]
    fn each_family_has_its_pools() {
        let pools = |texts: &[&str]| {
            Pools::parse(&texts.iter().map(ToString::to_string).collect::<Vec<_>>()).unwrap()
        };
        let of = |families: &[&str], ip: &str| {
            service("a", json!({"ipFamilies": families, "loadBalancerIP": ip}))
        };
        let get = |pools: &Pools, service: &Service| {
            pooled(service, &[], pools).map(|found| Vec::from_iter(found).join(" "))
        };
        let (six, both) = (pools(&["fd00:7::/64"]), pools(&["fd00:7::/64", "192.0.2.8/30"]));
        assert_eq!(get(&six, &of(&["IPv6"], "")).as_deref(), Ok("fd00:7::1"));
        assert_eq!(get(&both, &of(&["IPv4", "IPv6"], "")).as_deref(), Ok("192.0.2.9 fd00:7::1"));
        assert_eq!(get(&six, &of(&["IPv4", "IPv6"], "")).as_deref(), Ok("fd00:7::1"));
        assert!(get(&six, &of(&["IPv4"], "")).unwrap_err().contains("no pool"));
        let wants = of(&["IPv4", "IPv6"], "fd00:7::77");
        assert_eq!(get(&both, &wants).as_deref(), Ok("192.0.2.9 fd00:7::77"));
        assert!(get(&both, &of(&["IPv4"], "fd00:7::77")).unwrap_err().contains("families"));
    }

    #[test]
    fn a_status_follows_and_goes() {
        let seen = |service: Arc<Service>, addresses: &[&str]| {
            let addresses = addresses.iter().map(ToString::to_string).collect();
            let lacks = None;
            format!(
                "{:?}",
                Balancer::reconcile(&Seen { service, addresses, lacks }, Timestamp::UNIX_EPOCH)
            )
        };
        assert!(seen(service("a", json!({})), &["10.0.0.1"]).contains("10.0.0.1"));
        let nothing = format!("{:?}", Plan::new());
        assert_eq!(seen(service("a", json!({"loadBalancerClass": "x/y"})), &[]), nothing);
        assert_eq!(seen(service("a", json!({})), &[]), nothing);
        let mut had = (*service("a", json!({"type": "ClusterIP"}))).clone();
        had.status =
            serde_json::from_value(json!({"loadBalancer": {"ingress": [{"ip": "1.2.3.4"}]}}))
                .unwrap();
        assert!(seen(Arc::new(had), &[]).contains("Null"));
    }

    #[test]
    fn only_some_changes_of_a_node_count() {
        let plain = node("a", "True", json!({}));
        assert_eq!(offered(&plain), offered(&node("a", "True", json!({"disk": "ssd"}))));
        assert_ne!(offered(&plain), offered(&node("a", "False", json!({}))));
        assert_ne!(offered(&plain), offered(&node("a", "True", json!({EXCLUDED: ""}))));
    }
}
