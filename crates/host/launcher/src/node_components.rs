//! Runs the node components (proxy, DNS server and node agent) in this process, and cleans up their
//! host state.

use std::net::{IpAddr, Ipv4Addr, Ipv6Addr, SocketAddr};
use std::sync::Arc;
use std::time::Duration;

use anyhow::Context as _;
use apiserver::{LocalAgents, Server};
use auth::User;
use daemon::net::tls::ServerTls;
use daemon::{Channel, Context};

use host::component_status::{NodeProbes, names};
use pki::credentials::{ComponentIdentity, DNS, NodeCredentials, PROXY};
use host::data_dir::DataDir;
use host::address::join_addresses;
use crate::progress::Progress;
use host::settings::{Component, Overrides, Settings};
use crate::supervisor::supervise;

/// For this long after the agent's start, its network is usually not ready yet. The sandbox check
/// is repeated quickly, and its failures are not reported.
const SANDBOX_GRACE_PERIOD: Duration = Duration::from_secs(3);
const SANDBOX_FAST_RETRY: Duration = Duration::from_millis(25);
const SANDBOX_MAX_RETRY: Duration = Duration::from_secs(5);

/// The offset of the `kubernetes` Service's address in the Service CIDR.
pub(crate) const API_OFFSET: u8 = 1;
/// The offset of the cluster DNS address in the Service CIDR.
pub(crate) const DNS_OFFSET: u8 = 10;

const API_SERVICE_PORT: u16 = 443;
const AGENT_PORT: u16 = 10250;

/// How the node components reach the API server.
#[derive(Debug, Clone)]
pub(crate) enum ApiServerHandle {
    /// The API server runs in this process.
    InProcess(InProcessApiServer),
    /// The API servers run on other hosts.
    Remote(Arc<NodeCredentials>),
}

/// An in-process API server.
#[derive(Debug, Clone)]
pub(crate) struct InProcessApiServer {
    pub(crate) server: Server,
    /// The registry through which it reaches the local node agent.
    pub(crate) agents: LocalAgents,
    /// The agent's serving certificate, for API servers on other hosts.
    pub(crate) serving: Option<ServerTls>,
}

impl ApiServerHandle {
    fn channel(&self, identity: ComponentIdentity) -> anyhow::Result<Channel> {
        match self {
            Self::InProcess(in_process) => {
                Ok(in_process.server.channel(User::authenticated(identity.user, identity.groups)))
            }
            Self::Remote(credentials) => credentials.channel(identity.file),
        }
    }

    /// A worker's proxy and DNS certificates work only after its Node is registered.
    async fn wait_for_registration(&self, ctx: &Context) {
        if let Self::Remote(credentials) = self {
            ctx.shutdown.run_until_cancelled(credentials.wait_for_registration()).await;
        }
    }

    fn node_channel(&self, name: &str) -> anyhow::Result<Channel> {
        match self {
            Self::InProcess(in_process) => {
                let user = User::authenticated(&format!("system:node:{name}"), &["system:nodes"]);
                Ok(in_process.server.channel(user))
            }
            Self::Remote(credentials) => credentials.channel(pki::credentials::NODE_CERT),
        }
    }
}

/// The identity of the local node.
#[derive(Debug, Clone)]
pub(crate) struct NodeConfig {
    pub(crate) name: String,
    /// URL of an API server.
    pub(crate) server: String,
    /// The node's IP addresses, at most one per family.
    pub(crate) addresses: Vec<IpAddr>,
}

/// Returns the address at `offset` in the primary Service CIDR.
pub(crate) fn service_address(service_cidr: &str, offset: u8) -> anyhow::Result<IpAddr> {
    proxy::linux::routes::address_at(service_cidr, offset).context("invalid Service CIDR")
}

/// Gives a host with only loopback the first address of each pod CIDR, on `lo`. Pods reach it as
/// their gateway.
pub(crate) async fn assign_fallback_addresses(
    pod_cidr: &str,
    data_dir: &DataDir,
    ctx: &Context,
) -> anyhow::Result<Vec<IpAddr>> {
    let first_address = |cidr| proxy::linux::routes::address_at(cidr, 1).context("--pod-cidr");
    let addresses = pod_cidr.split(',').map(first_address).collect::<Result<Vec<_>, _>>()?;
    record_network_state(data_dir, "address", &join_addresses(&addresses))?;

    for address in &addresses {
        proxy::linux::routes::add_loopback_address(*address, ctx).await?;
        tracing::info!(%address, "this host has no IP address, assigned one from the pod CIDR");
    }

    Ok(addresses)
}

/// Returns the wildcard listen address for a host with these addresses.
pub(crate) fn wildcard_address(addresses: &[IpAddr], port: u16) -> SocketAddr {
    // The IPv6 wildcard accepts both families.
    let has_ipv6 = addresses.iter().any(IpAddr::is_ipv6);
    let wildcard =
        if has_ipv6 { Ipv6Addr::UNSPECIFIED.into() } else { Ipv4Addr::UNSPECIFIED.into() };
    SocketAddr::new(wildcard, port)
}

/// Records a change to the host's network, for `down --purge` to undo.
pub(crate) fn record_network_state(
    data_dir: &DataDir,
    key: &str,
    value: &str,
) -> anyhow::Result<()> {
    let dir = data_dir.node_dir().join("network");
    std::fs::create_dir_all(&dir).with_context(|| format!("cannot create {}", dir.display()))?;
    std::fs::write(dir.join(key), value)
        .with_context(|| format!("cannot record {key} in the data directory"))
}

/// Records the Service route and DNS address that the proxy adds.
pub(crate) fn record_service_network(data_dir: &DataDir, service_cidr: &str) -> anyhow::Result<()> {
    record_network_state(data_dir, "services", service_cidr)?;
    record_network_state(data_dir, "dns", &service_address(service_cidr, DNS_OFFSET)?.to_string())
}

/// Undoes the changes recorded by `record_network_state`.
async fn remove_network_state(data_dir: &DataDir, ctx: &Context) -> anyhow::Result<()> {
    let read =
        |key: &str| std::fs::read_to_string(data_dir.node_dir().join("network").join(key)).ok();
    proxy::pod_network::remove(ctx).await?;

    if let Some(cidr) = read("services") {
        proxy::linux::routes::remove_service_routes(&cidr, ctx).await?;
    }

    for address in read("address").iter().flat_map(|addresses| addresses.split(',')) {
        proxy::linux::routes::remove_loopback_address(address.parse().context("address")?, ctx)
            .await?;
    }

    if let Some(address) = read("dns") {
        proxy::linux::routes::remove_loopback_address(address.parse().context("DNS address")?, ctx)
            .await?;
    }

    Ok(())
}

/// Starts the proxy, DNS server and node agent.
pub(crate) async fn start(
    settings: &Settings,
    node: &NodeConfig,
    api: &ApiServerHandle,
    data_dir: &DataDir,
    progress: &Progress,
    ctx: &Context,
) -> anyhow::Result<()> {
    let service_cidr = &settings.cluster.service_cidr;
    let dns_address = service_address(service_cidr, DNS_OFFSET)?;
    record_service_network(data_dir, service_cidr)?;
    record_network_state(data_dir, "containerd", &settings.node_agent.containerd_address)?;

    // Add the address before the DNS server binds to it. Without that server, the address is left
    // for the Service of another one.
    let has_dns = settings.cluster.is_enabled(Component::Dns);
    if has_dns {
        proxy::linux::routes::add_loopback_address(dns_address, ctx).await?;
    } else {
        proxy::linux::routes::remove_loopback_address(dns_address, ctx).await?;
    }

    // No Service may take over the API server's port on the virtual IP.
    let mut protected_addresses = settings.proxy.protected_addresses.clone();
    protected_addresses.extend(settings.cluster.api_vip().map(|address| address.to_string()));

    let node_ip = join_addresses(&node.addresses);
    let config = proxy::Config {
        pod_routes: settings.proxy.pod_routes
            && settings.node_agent.cni == node_agent::host::cni::CniProvider::Ironclad,
        server: node.server.clone(),
        node_name: node.name.clone(),
        node_ip: node_ip.clone(),
        dns_address: if has_dns { dns_address.to_string() } else { String::new() },
        protected_addresses,
        ..settings.proxy.clone()
    };

    let handle = api.clone();
    supervise(names::PROXY, progress, ctx, move |daemon_ctx| {
        let config = config.clone();
        let channel = handle.channel(PROXY);
        let handle = handle.clone();

        async move {
            handle.wait_for_registration(&daemon_ctx).await;
            proxy::start(&config, channel?, daemon_ctx).await
        }
    });

    if has_dns {
        start_dns(dns_config(settings, data_dir)?, api.clone(), progress, ctx);
    }

    let mut config = node_agent::Config {
        node_name: node.name.clone(),
        node_ip,
        data_dir: data_dir.node_dir(),
        cgroup_root: data_dir.cgroup_root(),
        ..settings.node_agent.clone()
    };
    if !settings.is_set("node-agent.listen") {
        config.listen = wildcard_address(&node.addresses, AGENT_PORT).to_string();
    }
    if !settings.is_set("node-agent.cluster_dns") {
        config.cluster_dns = dns_address.to_string();
    }
    if let ApiServerHandle::Remote(credentials) = api {
        // The agent gets a channel, and reads this file only to report its expiry.
        config.tls.cert =
            credentials.certificate_path(pki::credentials::NODE_CERT).display().to_string();
    }

    let handle = api.clone();
    let agent_progress = progress.clone();
    progress.set_node(node_probes(settings, &node.name)?);
    supervise(names::NODE_AGENT, progress, ctx, move |daemon_ctx| {
        let config = config.clone();
        let handle = handle.clone();
        let progress = agent_progress.clone();
        async move { run_node_agent(&config, &handle, &progress, daemon_ctx).await }
    });

    Ok(())
}

/// Returns how `status` and the wait for readiness test the node `name`.
pub(crate) fn node_probes(settings: &Settings, name: &str) -> anyhow::Result<NodeProbes> {
    let cluster = &settings.cluster;
    let api_address = service_address(&cluster.service_cidr, API_OFFSET)?;
    let api_service = SocketAddr::new(api_address, API_SERVICE_PORT);
    let dns_address = service_address(&cluster.service_cidr, DNS_OFFSET)?;

    Ok(NodeProbes {
        name: name.to_owned(),
        dns_address: cluster.is_enabled(Component::Dns).then_some(dns_address),
        cluster_domain: cluster.cluster_domain.clone(),
        api_service: cluster.is_enabled(Component::Proxy).then_some(api_service),
        has_external_cni: settings.node_agent.cni == node_agent::host::cni::CniProvider::External,
    })
}

/// Retries until the runtime can start a pod sandbox, and reports the outcome.
async fn check_sandbox(config: node_agent::Config, progress: Progress) {
    let start = tokio::time::Instant::now();
    let mut backoff = daemon::Backoff::new(SANDBOX_FAST_RETRY, SANDBOX_MAX_RETRY);

    while let Err(error) = node_agent::check_sandbox(&config).await {
        if start.elapsed() < SANDBOX_GRACE_PERIOD {
            tokio::time::sleep(SANDBOX_FAST_RETRY).await;
        } else {
            // The ID of the sandbox differs on each attempt.
            let error = format!("{error:#}");
            let cause = error.split_once("\": ").map_or(error.as_str(), |(_sandbox, cause)| cause);
            progress.failing(names::SANDBOX, cause.to_owned());
            tokio::time::sleep(backoff.delay()).await;
        }
    }

    progress.running(names::SANDBOX);
}

fn dns_config(settings: &Settings, data_dir: &DataDir) -> anyhow::Result<dns::Config> {
    let address = service_address(&settings.cluster.service_cidr, DNS_OFFSET)?;
    let mut config = settings.dns.clone();

    config.listen = SocketAddr::new(address, settings.proxy.dns_port).to_string();
    if !settings.is_set("dns.zone_file") {
        config.zone_file = data_dir.dns_zone_file().display().to_string();
    }
    Ok(config)
}

/// A DNS server that answers from the saved zone while this host's control plane starts. Without a
/// quorum, that takes until the other members are back. Dropping it stops it.
pub(crate) struct StandbyDns(Context);

impl StandbyDns {
    /// Starts the server, if this host has served cluster DNS before.
    pub(crate) async fn start(settings: &Settings, data_dir: &DataDir, ctx: &Context) -> Self {
        // It must not share the metrics of the DNS server that replaces it.
        let standby = Self(Context::new(ctx.shutdown.child_token()));

        // After a reboot the address is missing, and no pod runs that could send queries.
        if settings.cluster.has_node()
            && settings.cluster.is_enabled(Component::Dns)
            && let Ok(config) = dns_config(settings, data_dir)
            && let Err(error) = dns::serve_saved_zone(&config, &standby.0).await
        {
            tracing::debug!(error = format!("{error:#}"), "failed to serve the saved DNS zone");
        }
        standby
    }

    /// Stops the server, and waits until its port is free.
    pub(crate) async fn stop(self) {
        self.0.shutdown.cancel();
        let _stopped_anyway = self.0.tasks.join().await;
    }
}

impl Drop for StandbyDns {
    fn drop(&mut self) {
        self.0.shutdown.cancel();
    }
}

fn start_dns(config: dns::Config, api: ApiServerHandle, progress: &Progress, ctx: &Context) {
    supervise(names::DNS, progress, ctx, move |daemon_ctx| {
        let config = config.clone();
        let channel = api.channel(DNS);
        let api = api.clone();

        async move {
            // A node with a saved zone has registered before, and must answer without the API server.
            if !std::path::Path::new(&config.zone_file).exists() {
                api.wait_for_registration(&daemon_ctx).await;
            }
            dns::start(&config, channel?, daemon_ctx).await
        }
    });
}

/// Starts the node agent and serves its API: in memory to a local API server, and over TLS to the
/// others.
async fn run_node_agent(
    config: &node_agent::Config,
    api: &ApiServerHandle,
    progress: &Progress,
    ctx: Context,
) -> anyhow::Result<()> {
    let channel = api.node_channel(&config.node_name)?;
    let service = node_agent::start(config, channel, &ctx).await?;

    progress.starting(names::SANDBOX);
    let check = check_sandbox(config.clone(), progress.clone());
    ctx.tasks.spawn(ctx.shutdown.clone().run_until_cancelled_owned(check));
    ctx.health.started();

    match api {
        ApiServerHandle::InProcess(in_process) => {
            let routes = tonic::service::Routes::new(service.clone().server());
            let routes = routes.add_service(service.system_logs_server());
            let routes = routes.add_service(service.images().server()).prepare();
            in_process
                .agents
                .insert(&config.node_name, daemon::net::channel::in_memory(routes, ()));

            if let Some(serving) = &in_process.serving {
                return node_agent::serve(&config.listen, serving, service, ctx).await;
            }

            ctx.shutdown.cancelled().await;
            Ok(())
        }
        ApiServerHandle::Remote(credentials) => {
            let serving = credentials.wait_for_serving(&config.node_ip, &ctx).await;
            let Some(serving) = serving else { return Ok(()) };
            credentials.register_metrics(&ctx.metrics);
            node_agent::serve(&config.listen, &serving, service, ctx).await
        }
    }
}

/// Reconstructs the node agent's configuration for commands that do not run it.
pub fn agent_config_for(data_dir: &DataDir) -> node_agent::Config {
    let containerd = std::fs::read_to_string(data_dir.node_dir().join("network/containerd"));
    let settings = Settings::load(data_dir, &Overrides::default());

    node_agent::Config {
        data_dir: data_dir.node_dir(),
        // The file is missing if the node never started.
        containerd_address: containerd.unwrap_or_default(),
        cgroup_root: data_dir.cgroup_root(),
        // An invalid configuration file must not block a purge.
        ..settings.map(|settings| settings.node_agent).unwrap_or_default()
    }
}

/// Stops the containers of a stopped node and removes its nftables rules and routes, as a reboot
/// would. Returns `false` if no node ever ran from this directory.
pub fn stop_containers(data_dir: &DataDir) -> anyhow::Result<bool> {
    if !data_dir.node_dir().join("pods").exists() {
        return Ok(false);
    }

    daemon::block_on(async {
        // Containers may need Services while they shut down.
        let stopped = node_agent::stop_containers(&agent_config_for(data_dir)).await;
        stopped.context("cannot stop the node's containers")?;

        let ctx = Context::new(tokio_util::sync::CancellationToken::new());
        proxy::proxier::cleanup(&ctx).await.context("cannot remove the proxy's rules")?;
        remove_network_state(data_dir, &ctx).await.context("cannot remove routes and addresses")?;
        Ok(true)
    })
}

/// Removes what a stopped node left on the host: containers, mounts, nftables rules and routes.
pub(crate) fn release_host(data_dir: &DataDir) -> anyhow::Result<()> {
    // The rules may be another cluster's if no node ever ran from this directory.
    if !["network", "containerd", "pods"].iter().any(|name| data_dir.node_dir().join(name).exists())
    {
        return Ok(());
    }

    daemon::block_on(async {
        let ctx = Context::new(tokio_util::sync::CancellationToken::new());
        proxy::proxier::cleanup(&ctx).await.context("cannot remove the proxy's rules")?;
        remove_network_state(data_dir, &ctx).await.context("cannot remove routes and addresses")?;
        node_agent::release_host(&agent_config_for(data_dir))
            .await
            .context("cannot remove the node's pods")
    })
}
