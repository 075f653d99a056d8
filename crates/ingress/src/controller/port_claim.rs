//! Claims the controller's ports, so that no later Service or `hostPort` takes their traffic. A port
//! that one of these had first stays with it. `client::ingress_ports` describes the claim.

use std::collections::{BTreeMap, BTreeSet};
use std::net::IpAddr;
use std::time::Duration;

use client::client::{DeleteOptions, Scope};
use client::ingress_ports::{NAME, NAMESPACE, claimed_ports, host_addresses, is_ingress_node};
use client::{Cache, Client, Patch};
use collect_btree::CollectBTree as _;
use daemon::Clock;
use k8s_openapi::api::core::v1::{Node, Pod, Service};
use k8s_openapi::api::discovery::v1::EndpointSlice;
use k8s_openapi::apimachinery::pkg::apis::meta::v1::ObjectMeta;
use serde_json::json;
use tokio::sync::watch;

use super::compiler::Compilation;
use crate::config::Config;
use crate::routing::SocketId;

/// How often pods are listed while a port is unclaimed. They are not watched.
const RECHECK_INTERVAL: Duration = Duration::from_secs(30);

const RETRY_DELAY: Duration = Duration::from_secs(5);

/// How long after the first Ingress was created a newer object may have won a race for the port.
/// Later on, such an object has served for a while, and keeps the port.
const RACE_SECONDS: i64 = 60;

const POD_FIELDS: [&str; 5] = [
    "metadata.creationTimestamp",
    "spec.containers.name",
    "spec.containers.ports",
    "status.hostIP",
    "status.phase",
];

/// How another object uses a port of the hosts that serve traffic.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
enum Usage {
    /// It has no address at the moment, as during a restart.
    Expected,
    /// It gets the port's traffic.
    Active,
}

/// The addresses of the cluster's hosts.
struct Hosts {
    /// Includes the hosts whose API server is restarting.
    serving: BTreeSet<IpAddr>,
    nodes: BTreeSet<IpAddr>,
}

impl Hosts {
    fn read(cache: &Cache) -> Self {
        let mut hosts = Self { serving: host_addresses(cache), nodes: BTreeSet::new() };

        for node in cache.list::<Node>() {
            let entries = node.status.iter().flat_map(|status| status.addresses.iter().flatten());
            let addresses: Vec<IpAddr> =
                entries.filter_map(|address| address.address.parse().ok()).collect();
            if is_ingress_node(&node) {
                hosts.serving.extend(&addresses);
            }
            hosts.nodes.extend(addresses);
        }
        hosts
    }
}

/// The ports that the controller needs.
#[derive(Clone)]
pub(super) struct PortUse {
    ports: BTreeSet<u16>,
    /// When the oldest object that needs them was created, in Unix seconds.
    since: i64,
    core: Cache,
}

impl PortUse {
    /// Returns `None` if nothing is served on the hosts' ports.
    pub(super) fn new(
        config: &Config,
        compilation: &Compilation,
        core: Option<&Cache>,
    ) -> Option<Self> {
        let users = compilation.builder.socket_users.range(SocketId::Http..=SocketId::Https);
        let public =
            [config.http, config.https].into_iter().filter(|address| !address.ip().is_loopback());
        Some(Self {
            ports: public.map(|address| address.port()).collect_set(),
            since: users.flat_map(|(_, users)| users).map(|origin| origin.created).min()?,
            core: core?.clone(),
        })
    }
}

/// Claims the ports while they are needed, and publishes those that are `taken`.
pub(super) async fn run(
    mut needed: watch::Receiver<Option<PortUse>>,
    taken: watch::Sender<BTreeSet<u16>>,
    client: Client,
    clock: Clock,
) {
    let mut claim = None;

    // The last Ingress may have been deleted while the controller was not running.
    let mut is_released = false;
    let _first_compilation = needed.changed().await;

    loop {
        let current = needed.borrow_and_update().clone();
        let result = match current {
            Some(PortUse { ports, since, core }) => {
                is_released = false;
                let claim = claim
                    .get_or_insert_with(|| PortClaim::new(ports, client.clone(), clock.clone()));
                claim.sync(&core, since).await
            }
            None if is_released => Ok(BTreeSet::new()),
            None => {
                release(&client).await.inspect(|()| is_released = true).map(|()| BTreeSet::new())
            }
        };

        let delay = if result.is_ok() { RECHECK_INTERVAL } else { RETRY_DELAY };
        match result {
            Ok(ports) if *taken.borrow() == ports => {}
            Ok(ports) => drop(taken.send_replace(ports)),
            Err(error) => tracing::info!(%error, "failed to claim the ingress ports, will retry"),
        }
        let _changed = tokio::time::timeout(delay, needed.changed()).await;
    }
}

/// Maintains the claim of one controller.
struct PortClaim {
    ports: BTreeSet<u16>,
    client: Client,
    clock: Clock,
    has_synced: bool,
    /// The ports that pods use, and when they were listed.
    pod_usage: Option<(BTreeMap<u16, Usage>, Duration)>,
}

impl PortClaim {
    fn new(ports: BTreeSet<u16>, client: Client, clock: Clock) -> Self {
        Self { ports, client, clock, has_synced: false, pod_usage: None }
    }

    /// Claims the ports that nothing else uses, and returns those whose traffic goes elsewhere.
    /// `first_use` is the creation time of the oldest Ingress or Gateway, in Unix seconds.
    async fn sync(
        &mut self,
        cache: &Cache,
        first_use: i64,
    ) -> Result<BTreeSet<u16>, client::Error> {
        let claimed = claimed_ports(cache);
        let mut taken = BTreeSet::new();

        // Keep the ports that other hosts have claimed, but drop those of an earlier configuration.
        let mut desired = if self.has_synced { claimed.clone() } else { &claimed & &self.ports };
        for port in &self.ports - &claimed {
            match self.usage(port, cache, first_use).await? {
                None => desired.extend([port]),
                Some(Usage::Active) => taken.extend([port]),
                Some(Usage::Expected) => {}
            }
        }

        if desired != claimed {
            let ports =
                desired.iter().map(|port| json!({"name": format!("tcp-{port}"), "port": port}));
            let body = json!({
                "apiVersion": "discovery.k8s.io/v1", "kind": "EndpointSlice",
                "metadata": {"namespace": NAMESPACE, "name": NAME},
                "addressType": "IPv4", "endpoints": [], "ports": Vec::from_iter(ports),
            });
            let patch = Patch::Apply { body, force: true };
            self.client.patch::<EndpointSlice>(NAMESPACE, NAME, patch).await?;
        }

        self.has_synced = true;
        Ok(taken)
    }

    /// Returns how the Services and pods that came first use `port`.
    async fn usage(
        &mut self,
        port: u16,
        cache: &Cache,
        first_use: i64,
    ) -> Result<Option<Usage>, client::Error> {
        let hosts = Hosts::read(cache);
        let now = self.clock.now().as_second();
        let came_first = |metadata: &ObjectMeta| {
            now - first_use >= RACE_SECONDS
                || metadata
                    .creation_timestamp
                    .as_ref()
                    .is_none_or(|time| time.0.as_second() <= first_use)
        };

        let mut services = cache.list::<Service>();
        services.retain(|service| came_first(&service.metadata));
        let usage =
            services.iter().filter_map(|service| service_usage(service, port, &hosts)).max();
        if usage.is_some() {
            return Ok(usage);
        }

        let now = self.clock.monotonic();
        if self.pod_usage.as_ref().is_none_or(|(_, listed)| now >= *listed + RECHECK_INTERVAL) {
            let scope =
                Scope { projection: POD_FIELDS.map(String::from).into(), ..Scope::default() };
            let (mut pods, _) = self.client.list::<Pod>(&scope).await?;
            pods.retain(|pod| came_first(&pod.metadata));

            let by_port = self.ports.iter().filter_map(|&port| {
                Some((port, pods.iter().filter_map(|pod| pod_usage(pod, port, &hosts)).max()?))
            });
            self.pod_usage = Some((by_port.collect_map(), now));
        }

        Ok(self.pod_usage.as_ref().and_then(|(by_port, _)| by_port.get(&port).copied()))
    }
}

/// Gives up all ports, once there is no Ingress to serve.
async fn release(client: &Client) -> Result<(), client::Error> {
    match client.delete::<EndpointSlice>(NAMESPACE, NAME, DeleteOptions::default()).await {
        Err(error) if !error.is_not_found() => Err(error),
        _ => Ok(()),
    }
}

fn is_tcp(protocol: Option<&str>) -> bool {
    matches!(protocol, None | Some("TCP"))
}

fn is_host(address: &str, hosts: &BTreeSet<IpAddr>) -> bool {
    address.parse::<IpAddr>().is_ok_and(|address| hosts.contains(&address))
}

fn service_usage(service: &Service, port: u16, hosts: &Hosts) -> Option<Usage> {
    let spec = service.spec.as_ref()?;
    let port = i32::from(port);
    let ports = || {
        spec.ports.iter().flatten().filter(|service_port| is_tcp(service_port.protocol.as_deref()))
    };
    if ports().any(|service_port| service_port.node_port == Some(port)) {
        return Some(Usage::Active);
    }
    ports().find(|service_port| service_port.port == port)?;

    let status = service.status.as_ref().and_then(|status| status.load_balancer.as_ref());
    let assigned = status.and_then(|status| status.ingress.as_deref()).unwrap_or_default();
    let mut addresses =
        assigned.iter().flat_map(|ingress| &ingress.ip).chain(spec.external_ips.iter().flatten());
    if addresses.any(|address| is_host(address, &hosts.serving)) {
        return Some(Usage::Active);
    }

    let is_load_balancer =
        spec.type_.as_deref() == Some("LoadBalancer") && spec.load_balancer_class.is_none();

    // It gets the address of a control-plane host back when that node is ready again.
    let is_on_nodes =
        assigned.iter().flat_map(|ingress| &ingress.ip).any(|ip| is_host(ip, &hosts.nodes));
    (is_load_balancer && (assigned.is_empty() || is_on_nodes)).then_some(Usage::Expected)
}

fn pod_usage(pod: &Pod, port: u16, hosts: &Hosts) -> Option<Usage> {
    let mut ports =
        pod.spec.as_ref()?.containers.iter().flat_map(|container| container.ports.iter().flatten());
    ports.find(|container_port| {
        container_port.host_port == Some(port.into()) && is_tcp(container_port.protocol.as_deref())
    })?;

    let status = pod.status.as_ref()?;
    match (status.phase.as_deref(), &status.host_ip) {
        (Some("Succeeded" | "Failed"), _) => None,
        (_, None) => Some(Usage::Expected),
        (_, Some(address)) => is_host(address, &hosts.serving).then_some(Usage::Active),
    }
}

#[cfg(test)]
mod tests {
    use client::InformerSpec;
    use serde_json::Value;
    use testkit::fake_api::FakeApi;
    use well_known::ingress_nodes::CONTROL_PLANE_LABEL;

    use super::*;

    const INGRESS_CREATED: &str = "2026-01-01T00:00:10Z";

    /// Syncs a claim of 80 and 443 on the host 10.0.0.1, and returns the claimed and the taken ports.
    async fn sync(
        claimed: &[u16],
        services: &[Value],
        pods: &[Value],
        now: &str,
    ) -> (Value, Vec<u16>) {
        let ports = Vec::from_iter(claimed.iter().map(|port| json!({"port": port})));
        let claim = json!({"metadata": {"namespace": NAMESPACE, "name": NAME}, "ports": ports});
        let api_servers = json!({"metadata": {"namespace": "default", "name": "kubernetes"},
            "endpoints": [{"addresses": ["10.0.0.1"]}]});

        let api = FakeApi::new();
        api.put("discovery.k8s.io", "endpointslices", claim.clone());
        pods.iter().for_each(|pod| api.put("", "pods", pod.clone()));
        let slices = client::json::from_value(json!([claim, api_servers])).unwrap();
        let services = client::json::from_value(json!(services)).unwrap();
        let nodes = client::json::from_value(json!([
            {"metadata": {"name": "restarting", "labels": {CONTROL_PLANE_LABEL: ""}},
             "status": {"addresses": [{"type": "InternalIP", "address": "10.0.0.2"}]}},
            {"metadata": {"name": "worker"},
             "status": {"addresses": [{"type": "InternalIP", "address": "10.0.0.3"}]}},
        ]));
        let cache = Cache::fake()
            .with_objects::<EndpointSlice>(InformerSpec::all(), slices)
            .with_objects::<Service>(InformerSpec::all(), services)
            .with_objects::<Node>(InformerSpec::all(), nodes.unwrap());

        let client = Client::new(api.channel(), "test");
        let mut claim =
            PortClaim::new([80, 443].into(), client, Clock::manual(now.parse().unwrap()));
        let taken = claim
            .sync(&cache, INGRESS_CREATED.parse::<jiff::Timestamp>().unwrap().as_second())
            .await
            .unwrap();

        let claim = api.get("discovery.k8s.io", "endpointslices", NAMESPACE, NAME).unwrap();
        let ports = claim["ports"].as_array().unwrap().iter().map(|port| port["port"].clone());
        (ports.collect(), taken.into_iter().collect())
    }

    #[tokio::test]
    async fn whichever_came_first_keeps_a_port() {
        let [before, soon, later] =
            ["00:00", "00:20", "10:00"].map(|t| format!("2026-01-01T00:{t}Z"));
        let metadata =
            |created: &str| json!({"namespace": "a", "name": "b", "creationTimestamp": created});
        let balancer = |created: &str, addresses: Value| {
            [
                json!({"metadata": metadata(created), "status": {"loadBalancer": {"ingress": addresses}},
                "spec": {"type": "LoadBalancer", "ports": [{"port": 80}]}}),
            ]
        };
        let on_host = || json!([{"ip": "10.0.0.1"}]);
        let both = (json!([80, 443]), vec![]);
        let http_taken = (json!([443]), vec![80]);

        assert_eq!(sync(&[8080], &[], &[], &soon).await, both);
        assert_eq!(sync(&[], &balancer(&before, on_host()), &[], &soon).await, http_taken);
        assert_eq!(
            sync(&[], &balancer(&before, json!([])), &[], &soon).await,
            (json!([443]), vec![])
        );
        assert_eq!(
            sync(&[], &balancer(&before, json!([{"ip": "10.0.0.9"}])), &[], &soon).await,
            both
        );

        // A restart of a control-plane host does not free the port.
        let on = |ip: &str| balancer(&before, json!([{"ip": ip}]));
        assert_eq!(sync(&[], &on("10.0.0.2"), &[], &later).await, http_taken);
        assert_eq!(sync(&[], &on("10.0.0.3"), &[], &later).await, (json!([443]), vec![]));

        // An older Service cannot get a claimed port by changing its spec.
        assert_eq!(sync(&[80], &balancer(&before, on_host()), &[], &soon).await, both);

        // A newer Service loses the race, but keeps a port that it had before an upgrade.
        assert_eq!(sync(&[], &balancer(&soon, on_host()), &[], &soon).await, both);
        assert_eq!(sync(&[], &balancer(&soon, on_host()), &[], &later).await, http_taken);

        let external = json!({"metadata": metadata(&before),
            "spec": {"externalIPs": ["10.0.0.1"], "ports": [{"port": 80}]}});
        assert_eq!(sync(&[], &[external], &[], &soon).await, http_taken);

        let pod = json!({"metadata": metadata(&before), "status": {"hostIP": "10.0.0.1"},
            "spec": {"containers": [{"name": "c", "ports": [{"containerPort": 1, "hostPort": 80}]}]}});
        assert_eq!(sync(&[], &[], &[pod], &soon).await, http_taken);
    }
}
