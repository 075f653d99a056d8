//! Decides what the node connects to for an API server: its own port, and its own pods. The rest
//! of the node's network stays out of the tunnel's reach.

use std::net::{IpAddr, Ipv4Addr, Ipv6Addr, SocketAddr};

use anyhow::{Context as _, anyhow, ensure};
use daemon::HostPort;
use futures::future::BoxFuture;
use ipnet::IpNet;
use k8s_openapi::api::core::v1::{Node, Pod};
use tunnel::{PodTarget, Target};

use super::NodeService;

/// Resolves the targets of the node's tunnels.
pub(crate) struct TunnelTargets {
    pub(crate) service: NodeService,
    /// The address on which the agent serves.
    pub(crate) listen: HostPort,
}

impl tunnel::Resolver for TunnelTargets {
    fn resolve<'a>(&'a self, target: &'a Target) -> BoxFuture<'a, anyhow::Result<SocketAddr>> {
        Box::pin(async move {
            match target {
                Target::NodeAgent => self.agent_address().await,
                Target::Pod(pod) => self.check_pod(pod).await.map(|()| pod.address),
            }
        })
    }
}

impl TunnelTargets {
    async fn agent_address(&self) -> anyhow::Result<SocketAddr> {
        let mut addresses = tokio::net::lookup_host(self.listen.to_string()).await?;
        let mut address = addresses.next().context("node-agent.listen has no address")?;

        match address.ip() {
            IpAddr::V4(Ipv4Addr::UNSPECIFIED) => address.set_ip(Ipv4Addr::LOCALHOST.into()),
            IpAddr::V6(Ipv6Addr::UNSPECIFIED) => address.set_ip(Ipv6Addr::LOCALHOST.into()),
            _ => {}
        }
        Ok(address)
    }

    /// Checks the address against what this node knows, because others can write a pod's status.
    async fn check_pod(&self, target: &PodTarget) -> anyhow::Result<()> {
        let PodTarget { namespace, name, uid, address } = target;
        let NodeService { cache, node, .. } = &self.service;
        let ip = address.ip();
        let is_listed = |ips: &[String]| ips.iter().any(|text| text.parse() == Ok(ip));

        let pod = cache.get::<Pod>(namespace, name);
        let pod = pod.filter(|pod| pod.metadata.uid.as_ref() == Some(uid));
        let pod = pod.with_context(|| format!("pod {namespace}/{name} is not on this node"))?;

        // Asking the runtime last lets webhooks work while it restarts. A third-party CNI can assign
        // addresses outside the node's pod CIDRs.
        let is_own = if pod.spec.as_ref().is_some_and(|spec| spec.host_network == Some(true)) {
            is_listed(&node.ips)
        } else if self.is_in_pod_cidr(ip) {
            true
        } else {
            let found = self.service.find_pod(namespace, name, uid).await;
            let found = found.map_err(|status| anyhow!("{}", status.message()))?;
            found.sandboxes.iter().any(|sandbox| is_listed(&sandbox.ips))
        };

        ensure!(is_own, "{ip} is not an address of pod {namespace}/{name}");
        Ok(())
    }

    fn is_in_pod_cidr(&self, ip: IpAddr) -> bool {
        let node = self.service.cache.get::<Node>("", &self.service.node.name);
        let cidrs = node.as_ref().and_then(|node| node.spec.as_ref()?.pod_cidrs.as_ref());
        let mut cidrs = cidrs.into_iter().flatten().filter_map(|cidr| cidr.parse::<IpNet>().ok());
        cidrs.any(|cidr| cidr.contains(&ip))
    }
}
