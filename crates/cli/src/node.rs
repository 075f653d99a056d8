//! This machine as a node: proxy, DNS and agent in this process, and what they leave on the machine.

use std::net::{IpAddr, Ipv4Addr, Ipv6Addr, SocketAddr};
use std::path::Path;
use std::sync::Arc;

use anyhow::Context as _;
use apiserver::{LocalAgents, Server};
use auth::User;
use daemon::net::tls::ServerTls;
use daemon::{Channel, Context};

use crate::board::Board;
use crate::layout::Layout;
use crate::member::Member;
use crate::process::supervise;

/// The one part that takes a while until it does its work.
const AGENT: &str = "node agent";
/// The first address of the Services' range is the API server's, the tenth the DNS server's.
pub(crate) const API_OFFSET: u8 = 1;
pub(crate) const DNS_OFFSET: u8 = 10;

const DNS_PORT: u16 = 53;
const AGENT_PORT: u16 = 10250;

/// A user of the API server that is a part of a node.
#[derive(Debug, Clone, Copy)]
pub(crate) struct Part {
    /// Its certificate's file.
    pub(crate) file: &'static str,
    pub(crate) user: &'static str,
    groups: &'static [&'static str],
}

pub(crate) const PROXY: Part = Part { file: "proxy", user: "system:kube-proxy", groups: &[] };
pub(crate) const DNS: Part = Part {
    file: "dns",
    user: "system:serviceaccount:kube-system:dns",
    groups: &["system:serviceaccounts", "system:serviceaccounts:kube-system"],
};

/// The API server, and how it finds the agent.
#[derive(Debug, Clone)]
pub(crate) enum Hub {
    /// In this process.
    Inside(Inside),
    /// On other machines.
    Outside(Arc<Member>),
}

/// An API server in this process, and perhaps others elsewhere.
#[derive(Debug, Clone)]
pub(crate) struct Inside {
    pub(crate) server: Server,
    /// Where it finds the agent of this machine.
    pub(crate) agents: LocalAgents,
    /// What the agent shows the others.
    pub(crate) serving: Option<ServerTls>,
}

impl Hub {
    fn channel(&self, part: Part) -> anyhow::Result<Channel> {
        match self {
            Self::Inside(inside) => {
                Ok(inside.server.channel(User::authenticated(part.user, part.groups)))
            }
            Self::Outside(member) => member.channel(part.file),
        }
    }

    /// A worker's proxy and DNS certificates work only after its Node is registered.
    async fn wait_for_registration(&self, ctx: &Context) {
        if let Self::Outside(member) = self {
            ctx.shutdown.run_until_cancelled(member.wait_for_registration()).await;
        }
    }

    fn node_channel(&self, name: &str) -> anyhow::Result<Channel> {
        match self {
            Self::Inside(inside) => {
                let user = User::authenticated(&format!("system:node:{name}"), &["system:nodes"]);
                Ok(inside.server.channel(user))
            }
            Self::Outside(member) => member.channel(crate::member::NODE),
        }
    }
}

/// What a node is told about itself and its cluster.
#[derive(Debug, Clone)]
pub(crate) struct Node {
    pub(crate) name: String,
    /// URL of an API server.
    pub(crate) server: String,
    /// Its addresses, one of each family that it has.
    pub(crate) addresses: Vec<IpAddr>,
    pub(crate) pod_cidr: String,
    pub(crate) service_cidr: String,
    /// Socket of a containerd to use; empty for one of our own.
    pub(crate) containerd: String,
    pub(crate) proxy_mode: proxy::Mode,
}

/// Reads a mode of the proxy, as its configuration has it.
pub(crate) fn mode(text: &str) -> Result<proxy::Mode, serde_json::Error> {
    serde_json::from_value(text.into())
}

/// An address of the first range of Services that has a fixed meaning.
pub(crate) fn service_address(service_cidr: &str, offset: u8) -> anyhow::Result<IpAddr> {
    proxy::linux::routes::address_at(service_cidr, offset).context("range of Services")
}

/// Addresses for a machine that has none but loopback: the first of the pods' ranges, on `lo`. Pods reach it as their
/// gateway.
pub(crate) async fn lone_addresses(
    pod_cidr: &str,
    layout: &Layout,
    ctx: &Context,
) -> anyhow::Result<Vec<IpAddr>> {
    let first = |range| proxy::linux::routes::address_at(range, 1).context("--pod-cidr");
    let addresses = pod_cidr.split(',').map(first).collect::<Result<Vec<_>, _>>()?;
    remember(layout, "address", &list(&addresses))?;
    for address in &addresses {
        proxy::linux::routes::own_address(*address, ctx).await?;
        tracing::info!(%address, "this machine has no address of its own, so it gets one");
    }
    Ok(addresses)
}

/// Addresses as settings have them.
pub(crate) fn list(addresses: &[IpAddr]) -> String {
    addresses.iter().map(ToString::to_string).collect::<Vec<_>>().join(",")
}

/// Where a machine with these addresses listens at all of them.
pub(crate) fn anywhere(own: &[IpAddr], port: u16) -> SocketAddr {
    // That of IPv6 stands for both families, where a machine has both.
    let six = own.iter().any(IpAddr::is_ipv6);
    let any = if six { Ipv6Addr::UNSPECIFIED.into() } else { Ipv4Addr::UNSPECIFIED.into() };
    SocketAddr::new(any, port)
}

/// Writes down what was done to the machine, for `down --purge` to undo.
pub(crate) fn remember(layout: &Layout, what: &str, value: &str) -> anyhow::Result<()> {
    let dir = layout.node().join("network");
    std::fs::create_dir_all(&dir).with_context(|| format!("create {}", dir.display()))?;
    std::fs::write(dir.join(what), value).with_context(|| format!("remember {what}"))
}

/// The same for the route and the address that a proxy sets for this range of Services.
pub(crate) fn remember_services(layout: &Layout, service_cidr: &str) -> anyhow::Result<()> {
    remember(layout, "services", service_cidr)?;
    remember(layout, "dns", &service_address(service_cidr, DNS_OFFSET)?.to_string())
}

/// Undoes what [`remember`] wrote down.
async fn undo(layout: &Layout, ctx: &Context) -> anyhow::Result<()> {
    let read = |what: &str| std::fs::read_to_string(layout.node().join("network").join(what)).ok();
    proxy::pod_network::remove(ctx).await?;
    if let Some(cidr) = read("services") {
        proxy::linux::routes::remove_services(&cidr, ctx).await?;
    }
    for address in read("address").iter().flat_map(|addresses| addresses.split(',')) {
        proxy::linux::routes::remove_own_address(address.parse().context("address")?, ctx).await?;
    }
    if let Some(address) = read("dns") {
        proxy::linux::routes::remove_own_address(address.parse().context("DNS address")?, ctx)
            .await?;
    }
    Ok(())
}

/// Starts the parts of this machine as a node.
pub(crate) async fn start(
    node: &Node,
    hub: &Hub,
    layout: &Layout,
    board: &Board,
    ctx: &Context,
) -> anyhow::Result<()> {
    let dns_address = service_address(&node.service_cidr, DNS_OFFSET)?;
    remember_services(layout, &node.service_cidr)?;
    remember(layout, "containerd", &node.containerd)?;
    // Before the DNS server, which binds to it.
    proxy::linux::routes::own_address(dns_address, ctx).await?;
    let node_ip = list(&node.addresses);
    let (of_agent, of_proxy): (node_agent::Config, proxy::Config) =
        (layout.settings("node-agent")?, layout.settings("proxy")?);
    let config = proxy::Config {
        pod_routes: of_proxy.pod_routes && of_agent.cni == node_agent::host::cni::Cni::Ironclad,
        server: node.server.clone(),
        node_name: node.name.clone(),
        pod_cidr: node.pod_cidr.clone(),
        service_cidr: node.service_cidr.clone(),
        node_ip: node_ip.clone(),
        dns_address: dns_address.to_string(),
        mode: node.proxy_mode,
        ..of_proxy
    };
    let way = hub.clone();
    supervise("proxy", board, ctx, move |inner| {
        let (config, channel) = (config.clone(), way.channel(PROXY));
        let way = way.clone();
        async move {
            way.wait_for_registration(&inner).await;
            proxy::start(&config, channel?, inner).await
        }
    });
    let config = dns::Config {
        listen: SocketAddr::new(dns_address, DNS_PORT).to_string(),
        ..layout.settings("dns")?
    };
    let way = hub.clone();
    supervise("DNS", board, ctx, move |inner| {
        let (config, channel) = (config.clone(), way.channel(DNS));
        let way = way.clone();
        async move {
            way.wait_for_registration(&inner).await;
            dns::start(&config, channel?, inner).await
        }
    });
    let config = node_agent::Config {
        node_name: node.name.clone(),
        node_ip,
        listen: anywhere(&node.addresses, AGENT_PORT).to_string(),
        cluster_dns: dns_address.to_string(),
        data_dir: layout.node(),
        static_pods_dir: layout.node().join("static-pods").display().to_string(),
        cgroup_root: layout.cgroup_root(),
        images_dir: images_dir(),
        containerd_address: node.containerd.clone(),
        ..of_agent
    };
    let (way, agent_board) = (hub.clone(), board.clone());
    supervise(AGENT, board, ctx, move |inner| {
        let (config, way, board) = (config.clone(), way.clone(), agent_board.clone());
        async move { agent(&config, &way, &board, inner).await }
    });
    Ok(())
}

async fn agent(
    config: &node_agent::Config,
    hub: &Hub,
    board: &Board,
    ctx: Context,
) -> anyhow::Result<()> {
    board.starting(AGENT);
    let channel = hub.node_channel(&config.node_name)?;
    let service = node_agent::start(config, channel, &ctx).await?;
    board.running(AGENT);
    match hub {
        Hub::Inside(inside) => {
            let routes = tonic::service::Routes::new(service.clone().server());
            let routes = routes.add_service(service.images().server()).prepare();
            inside.agents.insert(&config.node_name, daemon::net::channel::in_memory(routes, ()));
            if let Some(serving) = &inside.serving {
                return node_agent::serve(&config.listen, serving, service, ctx).await;
            }
            ctx.shutdown.cancelled().await;
            Ok(())
        }
        Hub::Outside(member) => {
            let serving = member.wait_for_serving(&config.node_ip, &ctx).await;
            let Some(serving) = serving else { return Ok(()) };
            node_agent::serve(&config.listen, &serving, service, ctx).await
        }
    }
}

/// Where `ironclad install` puts the programs of our own images.
pub(crate) const IMAGES: &str = "/usr/lib/ironclad/images";

/// Where the static programs of our own images are: beside this one, where cargo builds them, or installed.
pub(crate) fn images_dir() -> String {
    let own = std::env::current_exe().unwrap_or_default();
    let beside = own.parent().map(|dir| dir.join("images"));
    let triple = format!("{}-unknown-linux-gnu/release", std::env::consts::ARCH);
    let built = own.parent().and_then(Path::parent).map(|dir| dir.join(triple));
    let places = [beside, built, Some(IMAGES.into())].into_iter().flatten();
    let found = places.into_iter().find(|dir| dir.join("ironclad-pause").exists());
    found.map(|dir| dir.display().to_string()).unwrap_or_default()
}

/// The agent of a data directory, as one needs to know it who does not run it.
pub(crate) fn agent_of(layout: &Layout) -> node_agent::Config {
    let containerd = std::fs::read_to_string(layout.node().join("network/containerd"));
    node_agent::Config {
        data_dir: layout.node(),
        // Not there when the cluster never came as far as a node.
        containerd_address: containerd.unwrap_or_default(),
        cgroup_root: layout.cgroup_root(),
        // Settings that nobody can read must not stand in the way of a purge.
        ..layout.settings("node-agent").unwrap_or_default()
    }
}

/// Removes what a stopped node left on the host: containers, mounts, nftables rules and routes.
pub(crate) fn release_host(layout: &Layout) -> anyhow::Result<()> {
    // The rules may be another cluster's if no node ever ran from this directory.
    if !["network", "containerd", "pods"].iter().any(|name| layout.node().join(name).exists()) {
        return Ok(());
    }

    crate::target::block(async {
        let ctx = Context::new(tokio_util::sync::CancellationToken::new());
        proxy::proxier::cleanup(&ctx).await.context("cannot remove the proxy's rules")?;
        undo(layout, &ctx).await.context("cannot remove routes and addresses")?;
        node_agent::release_host(&agent_of(layout)).await.context("cannot remove the node's pods")
    })
}
