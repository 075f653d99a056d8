//! `ironclad join`: adds this host to an existing cluster as a worker or control-plane node.

use daemon::outln;
use std::path::PathBuf;
use std::sync::Arc;

use anyhow::{Context as _, bail};
use daemon::Context;
use k8s_openapi::api::core::v1::Node as NodeObject;

use crate::credentials::{NodeCredentials, PROXY};
use crate::data_dir::DataDir;
use crate::enrollment::{Invitation, enroll, node_addresses};
use crate::identity::{self, StoreLocation};
use crate::node_components::{self, ApiServerHandle, NodeConfig};
use crate::progress::{NodeSummary, Progress};
use crate::{apiserver_endpoints, control_plane, supervisor};

/// The settings of `ironclad join`.
#[derive(Debug, Clone)]
pub struct JoinOptions {
    /// How to join, if this host has not joined yet.
    pub invitation: Invitation,
    /// Data directory of the node. Default: /var/lib/ironclad for root.
    pub data_dir: Option<PathBuf>,
    /// Run in the background and return once the node is ready.
    pub detach: bool,
    /// Use an existing containerd at this socket instead of starting one.
    pub containerd_address: Option<PathBuf>,
    /// Service proxy mode: nftables, ipvs or userspace.
    pub proxy_mode: proxy::ProxyMode,
    /// Start even if this host's store has lost acknowledged writes, if it is the only member
    /// left.
    pub accept_data_loss: bool,
    /// Log filter, such as info or warn,store=debug.
    pub log: String,
}

/// Starts this host as a node, joining first if needed. Returns when it stops or, with `detach`,
/// when it is ready.
pub fn start(args: &JoinOptions) -> anyhow::Result<()> {
    let data_dir = DataDir::new(args.data_dir.as_deref());
    if let Some(pid) = data_dir.running_pid() {
        bail!(
            "Ironclad is already running (process {pid}) in {}. Stop it with 'ironclad down'",
            data_dir.dir().display()
        );
    }
    daemon::net::tls::install_provider();
    crate::enrollment::rejoin_if_expired(&args.invitation, &data_dir)?;
    let credentials = match NodeCredentials::open(&data_dir)? {
        Some(credentials) => credentials,
        None => {
            enroll(&args.invitation, &data_dir)?;
            NodeCredentials::open(&data_dir)?.context("this host has not joined a cluster")?
        }
    };
    args.invitation.restart_without_token()?;

    if credentials.config.initial_cluster.is_some() {
        identity::check_local_state(&data_dir, StoreLocation::Local)?;
    }
    data_dir.prepare()?;

    let credentials = Arc::new(credentials);
    if args.detach {
        if credentials.config.initial_cluster.is_none() {
            credentials.check_node_certificate()?;
        }

        supervisor::detach(&data_dir, wait_until_ready(&credentials, &data_dir))?;
        outln!("Node {} is ready.", credentials.config.node);
        return Ok(());
    }
    supervisor::run(&data_dir, &args.log, async |ctx| run(args, &data_dir, &credentials, ctx).await)
}

/// Runs the node until shutdown, restarting its components after each certificate renewal.
async fn run(
    args: &JoinOptions,
    data_dir: &DataDir,
    credentials: &Arc<NodeCredentials>,
    ctx: Context,
) -> anyhow::Result<()> {
    let config = &credentials.config;
    if let Some(initial_cluster) = &config.initial_cluster {
        let progress = Progress::new(&ctx.clock);
        let mut options = crate::options::ControlPlaneOptions::for_joined_host(
            config,
            args.containerd_address.clone(),
            args.proxy_mode,
        );
        options.accept_data_loss = args.accept_data_loss;
        return control_plane::run(&options, Some(initial_cluster), data_dir, &progress, ctx).await;
    }

    let url = config.servers.first().context("no API server is known")?;
    let containerd = args.containerd_address.as_ref().map(|path| path.display().to_string());
    let node = NodeConfig {
        name: config.node.clone(),
        server: url.clone(),
        addresses: node_addresses(url, &config.service_cidr)?,
        pod_cidr: config.pod_cidr.clone(),
        service_cidr: config.service_cidr.clone(),
        containerd: containerd.unwrap_or_default(),
        proxy_mode: args.proxy_mode,
    };

    let api_server = ApiServerHandle::Remote(credentials.clone());
    let progress = Progress::new(&ctx.clock);
    while !ctx.shutdown.is_cancelled() {
        let node_ctx = ctx.child();
        node_ctx.tasks.spawn_critical(
            "servers",
            track_api_servers(credentials.clone(), data_dir.clone(), node_ctx.clone()),
        );

        node_components::start(&node, &api_server, data_dir, &progress, &node_ctx).await?;
        ctx.health.started();
        tokio::select! {
            () = node_ctx.shutdown.cancelled() => {}
            () = credentials.wait_for_renewal(&node.addresses, &node_ctx) => tracing::info!("certificates renewed"),
        }

        node_ctx.shutdown.cancel();
        node_ctx.tasks.join().await?;
    }

    ctx.tasks.join().await
}

/// Tracks the cluster's API servers and saves the list for the next start.
async fn track_api_servers(
    credentials: Arc<NodeCredentials>,
    data_dir: DataDir,
    ctx: Context,
) -> anyhow::Result<()> {
    let mut config = credentials.config.clone();
    let save = |urls: Vec<String>| {
        if urls == config.servers {
            return Ok(());
        }

        credentials.servers.set(urls.clone());
        config.servers = urls;
        config.write(&data_dir)
    };
    apiserver_endpoints::watch_urls(credentials.channel(PROXY.file)?, ctx, save).await
}

/// Waits until the node is Ready.
async fn wait_until_ready(credentials: &NodeCredentials, data_dir: &DataDir) -> anyhow::Result<()> {
    if credentials.config.initial_cluster.is_some() {
        return crate::readiness::wait_until_ready(data_dir, Some(&credentials.config.node)).await;
    }

    let client = credentials.client()?;
    loop {
        let node = client.get::<NodeObject>("", &credentials.config.node).await;
        if node.is_ok_and(|node| NodeSummary::from(&node).ready) {
            credentials.warn_if_not_serving(data_dir).await;
            return Ok(());
        }

        tokio::time::sleep(std::time::Duration::from_millis(100)).await;
    }
}

#[cfg(test)]
mod tests {
    use crate::enrollment::parse_server;

    #[test]
    fn server_flag_accepts_host_port_and_url() {
        for text in ["https://a.example:6443", "a.example", "a.example:6443", "https://a.example/"]
        {
            assert_eq!(parse_server(text).unwrap(), ("a.example".to_owned(), 6443), "{text}");
        }

        for (text, port) in
            [("[2001:db8::1]:6444", 6444), ("2001:db8::1", 6443), ("https://[2001:db8::1]", 6443)]
        {
            assert_eq!(parse_server(text).unwrap(), ("2001:db8::1".to_owned(), port), "{text}");
        }

        for text in ["", ":1", "a:b", "http://a", "https://a/b"] {
            assert!(parse_server(text).is_err(), "{text}");
        }
    }
}
