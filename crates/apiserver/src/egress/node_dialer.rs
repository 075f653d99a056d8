//! Opens every connection from the API server to a node agent or a pod. Upstream: the egress
//! selector's `cluster` dialer.
//!
//! A connection goes through the node's tunnel. Control-plane hosts have none by default, and are
//! dialed directly. So is a pod whose NetworkPolicies do not admit this server: a tunnel's connection
//! comes from the pod's own node, which no policy keeps out.

use std::net::{IpAddr, SocketAddr};
use std::sync::Arc;
use std::time::Duration;

use anyhow::{anyhow, bail};
use apimachinery::meta;
use apimachinery::value::Value;
use daemon::net::dialer::{Dialer, Duplex};
use shell::command;
use tunnel::server::{OpenError, Tunnels};
use tunnel::{PodTarget, Target, UNAVAILABLE_CONDITION};

use super::network_policy;
use crate::storage::cacher::WatchCache;

/// How long to wait for a direct connection, and for a node to open its tunnel again.
const CONNECT_TIMEOUT: Duration = Duration::from_secs(5);

/// Limits a whole dial. Within this time, a node notices a dead tunnel and replaces it.
const DIAL_TIMEOUT: Duration = Duration::from_secs(10);

/// Connects to node agents and pods.
#[derive(Debug)]
pub(crate) struct NodeDialer {
    pub(crate) cache: Arc<WatchCache>,
    pub(crate) tunnels: Tunnels,
    /// The address by which NetworkPolicies know this server.
    source: IpAddr,
    /// Keeps apart the pooled connections of several API servers in one process.
    instance: uuid::Uuid,
}

impl NodeDialer {
    pub(crate) fn new(cache: Arc<WatchCache>, tunnels: Tunnels, source: IpAddr) -> Self {
        Self { cache, tunnels, source, instance: uuid::Uuid::new_v4() }
    }

    /// Returns a dialer for `address`, which has one of the IPs of `pod`.
    pub(crate) fn pod_dialer(self: &Arc<Self>, pod: &Value, address: SocketAddr) -> Dialer {
        let node = pod["spec"]["nodeName"].text().to_owned();
        let uid = meta::uid(pod).to_owned();

        let policies =
            self.cache.resource("networkpolicies").list(&format!("{}/", meta::namespace(pod)), "");
        let policies = Vec::from_iter(policies.into_iter().map(|(_, entry)| entry.parsed()));

        // An undecodable policy may be the one that isolates the pod.
        let prefix = format!("/registry/networkpolicies/{}/", meta::namespace(pod));
        let is_complete = self.cache.undecodable.check_prefix(&prefix).is_ok();
        if !is_complete || !network_policy::admits(&policies, pod, self.source, address.port()) {
            let source = self.source;
            let destination = format!("{}/{uid}/{address}/direct", self.instance);
            return Dialer::new(destination, move || dial_isolated_pod(address, source));
        }

        let destination = format!("{}/{uid}/{address}", self.instance);
        let target = Target::Pod(PodTarget {
            namespace: meta::namespace(pod).to_owned(),
            name: meta::name(pod).to_owned(),
            uid,
            address,
        });

        let this = self.clone();
        Dialer::new(destination, move || {
            let this = this.clone();
            let node = node.clone();
            let target = target.clone();
            async move { this.dial(&node, &target, &address.to_string()).await }
        })
    }

    /// Connects to `target` on `node`. `address` is its `host:port` for a direct connection.
    pub(crate) async fn dial(
        &self,
        node: &str,
        target: &Target,
        address: &str,
    ) -> anyhow::Result<Box<dyn Duplex>> {
        let dialing = self.dial_without_timeout(node, target, address);
        let result = tokio::time::timeout(DIAL_TIMEOUT, dialing).await;
        result.unwrap_or_else(|_| bail!("node {node:?} does not respond in its tunnel"))
    }

    async fn dial_without_timeout(
        &self,
        node: &str,
        target: &Target,
        address: &str,
    ) -> anyhow::Result<Box<dyn Duplex>> {
        loop {
            // After a restart of either side, the tunnel is back in a moment.
            let tunnel = tokio::select! {
                biased;
                tunnel = self.tunnels.wait_for(node) => tunnel,
                result = self.dial_directly(node, address) => return result,
            };

            match tunnel.open(target).await {
                Err(OpenError::Closed) => {}
                result => return result.map_err(|error| anyhow!("node {node:?}: {error}")),
            }
        }
    }

    /// Connects without a tunnel. If the node is about to open one, a failure is delayed.
    async fn dial_directly(&self, node: &str, address: &str) -> anyhow::Result<Box<dyn Duplex>> {
        let deadline = tokio::time::Instant::now() + CONNECT_TIMEOUT;
        let connecting = Dialer::tcp(address.to_owned()).dial();
        let error = match tokio::time::timeout_at(deadline, connecting).await {
            Ok(Ok(stream)) => return Ok(stream),
            Ok(Err(error)) => error,
            Err(_) => anyhow!("i/o timeout"),
        };

        let error = error.context(format!("dial tcp {address}"));
        let Some(condition) = self.tunnel_condition(node) else { return Err(error) };
        if condition["status"].text() == "False" {
            tokio::time::sleep_until(deadline).await;
        }

        bail!(
            "node {node:?} has no tunnel to this API server, and a direct connection failed: \
             {error:#}. Run '{}'",
            command!("ironclad why node/{}", node)
        )
    }

    /// Returns the condition that shows that a node opens tunnels.
    fn tunnel_condition(&self, node: &str) -> Option<Value> {
        let node = self.cache.resource("minions").get(node)?.parse();
        let conditions = node["status"]["conditions"].items();
        conditions
            .iter()
            .find(|condition| condition["type"].text() == UNAVAILABLE_CONDITION)
            .cloned()
    }
}

/// Connects over the pod network, where whatever enforces the pod's policies decides.
async fn dial_isolated_pod(address: SocketAddr, source: IpAddr) -> anyhow::Result<Box<dyn Duplex>> {
    let dialer = Dialer::tcp(address.to_string());
    let result = tokio::time::timeout(CONNECT_TIMEOUT, dialer.dial()).await;
    result.unwrap_or_else(|_| bail!("i/o timeout")).map_err(|error| {
        anyhow!(
            "dial tcp {address}: {error:#}. The pod's NetworkPolicies do not admit this API server. \
             Add an ipBlock with {source} to one of them"
        )
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn undecodable_policy_closes_the_tunnel_to_the_pods_of_its_namespace() {
        let address = SocketAddr::from(([10, 244, 0, 5], 443));
        let pod =
            apimachinery::codec::json::parse(br#"{"metadata":{"namespace":"shop"}}"#).unwrap();
        let cache = Arc::new(WatchCache::new(["networkpolicies".to_owned()]));
        let tunnels = Tunnels::new("server".to_owned());
        let dialer = Arc::new(NodeDialer::new(cache.clone(), tunnels, [192, 0, 2, 1].into()));
        let through_tunnel = dialer.pod_dialer(&pod, address);

        cache.undecodable.insert_damaged("/registry/networkpolicies/shop2/closed");
        assert_eq!(dialer.pod_dialer(&pod, address), through_tunnel);

        cache.undecodable.insert_damaged("/registry/networkpolicies/shop/closed");
        assert_ne!(dialer.pod_dialer(&pod, address), through_tunnel);
    }
}
