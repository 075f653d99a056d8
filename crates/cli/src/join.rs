//! `ironclad join`: adds this host to an existing cluster as a worker or control-plane node.

use std::net::IpAddr;
use std::os::unix::process::CommandExt as _;
use std::path::PathBuf;
use std::sync::Arc;

use anyhow::{Context as _, bail};
use client::Client;
use daemon::Context;
use daemon::net::tls::ClientTls;
use k8s_openapi::api::core::v1::{ConfigMap, Node as NodeObject, Secret};
use tokio_util::sync::CancellationToken;

use crate::board::{NodeSummary, Progress};
use crate::cluster::{
    CLUSTER_INFO, CLUSTER_INFO_NAMESPACE, LOAD_BALANCER_POOLS, POD_CIDR, SERVICE_CIDR,
};
use crate::identity::{self, StoreLocation};
use crate::layout::DataDir;
use crate::member::{JoinConfig, NodeCredentials};
use crate::node::{self, ApiServerHandle, NodeConfig, PROXY};
use crate::token::{ControlPlaneKeys, KEYS_NAMESPACE, KEYS_PREFIX};
use crate::{address, cluster, members, process, servers, status, up};

/// The default port of the API server.
pub(crate) const API_PORT: u16 = 6443;

/// The environment variable that may hold the join token.
const TOKEN_VARIABLE: &str = "IRONCLAD_TOKEN";

/// The join flags that `ironclad token create` prints.
#[derive(Debug, clap::Args)]
pub(crate) struct JoinFlags {
    /// Address of one of the cluster's API servers
    #[arg(long, value_name = "HOST:PORT", requires = "ca_hash")]
    pub(crate) server: Option<String>,
    /// Join token. Other local users can see it until the host has joined; prefer --token-file or
    /// the IRONCLAD_TOKEN environment variable
    #[arg(long)]
    token: Option<String>,
    /// Read the join token from this file
    #[arg(long, value_name = "FILE", conflicts_with = "token")]
    token_file: Option<PathBuf>,
    /// Fingerprint of the cluster CA's public key
    #[arg(long, value_name = "sha256:…")]
    ca_hash: Option<String>,
    /// Join as a control-plane node, which also runs the store, API server, scheduler and
    /// controllers
    #[arg(long, requires = "server")]
    pub(crate) control_plane: bool,
    /// Name of this node [default: the hostname]
    #[arg(long, value_name = "NAME")]
    pub(crate) node_name: Option<String>,
}

impl JoinFlags {
    /// Returns the join token from `--token`, `--token-file` or the environment, in that order.
    fn token(&self) -> anyhow::Result<String> {
        let token = match (&self.token, &self.token_file) {
            (Some(token), _) => token.clone(),
            (None, Some(path)) => std::fs::read_to_string(path)
                .with_context(|| format!("cannot read the join token from {}", path.display()))?,
            (None, None) => std::env::var(TOKEN_VARIABLE).unwrap_or_default(),
        };

        let token = token.trim();
        if token.is_empty() {
            bail!(
                "no join token was given. Pass --token or --token-file, or set {TOKEN_VARIABLE}. \
                 'ironclad token create' on a control-plane host prints one."
            );
        }
        Ok(token.to_owned())
    }

    /// Replaces this process with one that has no token in its command line or environment.
    ///
    /// Any local user can read a command line, and containerd would inherit the environment. Returns
    /// `Ok` only if there was nothing to remove.
    fn restart_without_token(&self) -> anyhow::Result<()> {
        let has_token = self.token.is_some()
            || self.token_file.is_some()
            || std::env::var_os(TOKEN_VARIABLE).is_some();
        if !has_token {
            return Ok(());
        }

        let options = ["--token", "--token-file", "--server", "--ca-hash"];
        let mut arguments = process::without_options(std::env::args_os().skip(1), &options);
        arguments.retain(|argument| argument != "--control-plane");

        let error = process::self_command().args(arguments).env_remove(TOKEN_VARIABLE).exec();
        Err(error).context("cannot restart without the join token")
    }
}

/// Arguments of `join`.
#[derive(Debug, clap::Args)]
#[command(after_help = "Run `ironclad token create` on a control-plane host to print the full \
         command.\n\nAfter joining, `ironclad join` without flags starts the node again.")]
pub(crate) struct Args {
    #[command(flatten)]
    invitation: JoinFlags,
    /// Data directory of the node [default: /var/lib/ironclad for root]
    #[arg(long, value_name = "DIR")]
    data_dir: Option<PathBuf>,
    /// Run in the background and return once the node is ready
    #[arg(long)]
    detach: bool,
    /// Use an existing containerd at this socket instead of starting one
    #[arg(long, value_name = "SOCKET")]
    containerd_address: Option<PathBuf>,
    /// Service proxy mode: nftables, ipvs or userspace
    #[arg(long, value_name = "MODE", default_value = "nftables", value_parser = node::parse_proxy_mode)]
    proxy_mode: proxy::ProxyMode,
    /// Start even if this host's store has lost acknowledged writes, if it is the only member left
    #[arg(long)]
    accept_data_loss: bool,
    /// Log filter, such as info or warn,store=debug
    #[arg(long, value_name = "FILTER", default_value = "info")]
    log: String,
}

/// Runs the command.
pub(crate) fn main(args: &Args) -> anyhow::Result<()> {
    let data_dir = DataDir::new(args.data_dir.as_deref());
    if let Some(pid) = data_dir.running_pid() {
        bail!(
            "Ironclad is already running (process {pid}) in {}. Stop it with 'ironclad down'",
            data_dir.dir().display()
        );
    }
    daemon::net::tls::install_provider();
    crate::rejoin::rejoin_if_expired(&args.invitation, &data_dir)?;
    let member = match NodeCredentials::open(&data_dir)? {
        Some(member) => member,
        None => {
            enroll(&args.invitation, &data_dir)?;
            NodeCredentials::open(&data_dir)?.context("this host has not joined a cluster")?
        }
    };
    args.invitation.restart_without_token()?;

    if member.config.initial_cluster.is_some() {
        identity::check_local_state(&data_dir, StoreLocation::Local)?;
    }
    data_dir.prepare()?;

    let member = Arc::new(member);
    if args.detach {
        if member.config.initial_cluster.is_none() {
            member.check_node_certificate()?;
        }

        process::detach(&data_dir, wait_until_ready(&member, &data_dir))?;
        crate::say!("Node {} is ready.", member.config.node);
        return Ok(());
    }
    process::run(&data_dir, &args.log, async |ctx| run(args, &data_dir, &member, ctx).await)
}

/// Parses a server given as `host`, `host:port` or a URL.
fn parse_server(text: &str) -> anyhow::Result<(String, u16)> {
    let authority = text.strip_prefix("https://").unwrap_or(text).trim_end_matches('/');
    let (host, port) = match authority.rsplit_once(':') {
        Some((host, port)) if !authority.ends_with(']') && authority.parse::<IpAddr>().is_err() => {
            (host, port.parse().ok())
        }
        _ => (authority, Some(API_PORT)),
    };

    let host = host.trim_start_matches('[').trim_end_matches(']');
    match port {
        Some(port) if !host.is_empty() && !host.contains('/') => Ok((host.to_owned(), port)),
        _ => bail!("invalid --server {text:?}: expected HOST:PORT, such as 192.0.2.7:6443"),
    }
}

/// Verifies the cluster's CA and obtains this host's credentials with the join token.
pub(crate) fn enroll(args: &JoinFlags, data_dir: &DataDir) -> anyhow::Result<()> {
    let (Some(given), Some(hash)) = (&args.server, &args.ca_hash) else {
        bail!(
            "{} has not joined a cluster. Run 'ironclad token create' on a control-plane \
                 host to get the join command",
            data_dir.dir().display()
        );
    };

    // Do not check for keys, which a failed control-plane join also leaves behind.
    if data_dir.kubeconfig().exists() || store::has_data(&data_dir.store()) {
        bail!("{} already contains a cluster. Use another --data-dir", data_dir.dir().display());
    }

    let token = args.token()?;
    let (token, key) = crate::token::split_token(&token);
    let (host, port) = parse_server(given)?;
    let ca = auth::pubkey_pin::fetch_pinned_ca(&host, port, hash)
        .with_context(|| format!("cannot verify the cluster at {host}:{port} with --ca-hash"))?;
    let url = format!("https://{}:{port}", address::url_host(&host));
    let previous_name = NodeCredentials::open(data_dir)?.map(|member| member.config.node);
    let node = args.node_name.clone().or(previous_name).unwrap_or_else(address::default_node_name);
    let runtime = tokio::runtime::Builder::new_multi_thread().enable_all().build()?;

    runtime.block_on(async {
        let ctx = Context::new(CancellationToken::new());
        let tls = ClientTls { ca: ca.clone(), identity: None, server_name: None };
        let channel = daemon::net::channel::connect(&url, Some(&tls))?;
        let channel = daemon::net::channel::with_bearer_token(channel, token)?;
        let client = Client::new(channel.clone(), "ironclad-join");
        let info = client.get::<ConfigMap>(CLUSTER_INFO_NAMESPACE, CLUSTER_INFO).await;
        let info = info.map_err(|error| match error.code() {
            401 => anyhow::anyhow!(
                "the join token is invalid or has expired. Create a new one with 'ironclad \
                     token create'"
            ),
            _ => anyhow::Error::from(error).context("read the cluster-info ConfigMap"),
        })?;
        let data = info.data.unwrap_or_default();
        let known = |key: &str| {
            data.get(key)
                .cloned()
                .with_context(|| format!("the {CLUSTER_INFO} ConfigMap has no {key}"))
        };
        let pools = data
            .get(LOAD_BALANCER_POOLS)
            .into_iter()
            .flat_map(|pools| pools.split(','))
            .filter(|p| !p.is_empty());
        let mut config = JoinConfig {
            servers: vec![url.clone()],
            node: node.clone(),
            pod_cidr: known(POD_CIDR)?,
            service_cidr: known(SERVICE_CIDR)?,
            load_balancer_pools: pools.map(ToOwned::to_owned).collect(),
            initial_cluster: None,
        };

        data_dir.prepare()?;
        if !args.control_plane {
            return NodeCredentials::enroll(data_dir, config, &ca, channel, &ctx).await;
        }
        let keys = shared_keys(&client, token, key).await?;
        keys.write(data_dir, &ca)?;
        let local = source_address(&host, port)?;
        config.initial_cluster =
            Some(members::register_learner(data_dir, local, &host, &ctx).await?);
        config.write(data_dir)
    })?;

    crate::say!("This host has joined the cluster at {url} as node {node}.");
    Ok(())
}

/// Downloads and decrypts the keys that control-plane hosts share.
async fn shared_keys(
    client: &Client,
    token: &str,
    key: Option<&str>,
) -> anyhow::Result<ControlPlaneKeys> {
    let id = token.split('.').next().unwrap_or_default();
    let name = format!("{KEYS_PREFIX}{id}");
    let key = key.context(
        "this token can join only workers, or is from an older release. Create one with \
             'ironclad token create --control-plane'",
    )?;

    let secret = client.get::<Secret>(KEYS_NAMESPACE, &name).await;
    ControlPlaneKeys::unseal(&secret.context("download the control-plane keys")?, key)
}

/// Runs the node until shutdown, restarting its components after each certificate renewal.
async fn run(
    args: &Args,
    data_dir: &DataDir,
    member: &Arc<NodeCredentials>,
    ctx: Context,
) -> anyhow::Result<()> {
    let config = &member.config;
    if let Some(initial) = &config.initial_cluster {
        let progress = Progress::new(&ctx.clock);
        let mut up =
            up::Args::for_joined_host(config, args.containerd_address.clone(), args.proxy_mode);
        up.accept_data_loss = args.accept_data_loss;
        return cluster::run(&up, Some(initial), data_dir, &progress, ctx).await;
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

    let hub = ApiServerHandle::Remote(member.clone());
    let progress = Progress::new(&ctx.clock);
    while !ctx.shutdown.is_cancelled() {
        let inner = ctx.child();
        inner.tasks.spawn_critical(
            "servers",
            follow_servers(member.clone(), data_dir.clone(), inner.clone()),
        );

        node::start(&node, &hub, data_dir, &progress, &inner).await?;
        ctx.health.started();
        tokio::select! {
            () = inner.shutdown.cancelled() => {}
            () = member.wait_for_renewal(&node.addresses, &inner) => tracing::info!("certificates renewed"),
        }

        inner.shutdown.cancel();
        inner.tasks.join().await?;
    }

    ctx.tasks.join().await
}

/// Tracks the cluster's API servers and saves the list for the next start.
async fn follow_servers(
    member: Arc<NodeCredentials>,
    data_dir: DataDir,
    ctx: Context,
) -> anyhow::Result<()> {
    let mut config = member.config.clone();
    let save = |urls: Vec<String>| {
        if urls == config.servers {
            return Ok(());
        }

        member.servers.set(urls.clone());
        config.servers = urls;
        config.write(&data_dir)
    };
    servers::watch_urls(member.channel(PROXY.file)?, ctx, save).await
}

/// Returns this host's source address towards the API server, which other nodes use to reach it.
fn source_address(host: &str, port: u16) -> anyhow::Result<IpAddr> {
    let local = address::source_address_for((host, port));
    local.with_context(|| format!("this host has no route to {host}"))
}

/// Returns the source address towards the API server, plus one of the other family in a dual-stack
/// cluster.
pub(crate) fn node_addresses(url: &str, service_cidr: &str) -> anyhow::Result<Vec<IpAddr>> {
    let (host, port) = parse_server(url)?;
    let source = source_address(&host, port)?;
    let mut local = address::host_addresses(service_cidr);

    match local.iter_mut().find(|local| local.is_ipv4() == source.is_ipv4()) {
        Some(same) => *same = source,
        None => local.push(source),
    }

    Ok(local)
}

/// Waits until the node is Ready.
async fn wait_until_ready(member: &NodeCredentials, data_dir: &DataDir) -> anyhow::Result<()> {
    if member.config.initial_cluster.is_some() {
        return status::wait_until_ready(data_dir, Some(&member.config.node)).await;
    }

    let client = member.client()?;
    loop {
        let node = client.get::<NodeObject>("", &member.config.node).await;
        if node.is_ok_and(|node| NodeSummary::from(&node).ready) {
            member.warn_if_not_serving(data_dir).await;
            return Ok(());
        }

        tokio::time::sleep(std::time::Duration::from_millis(100)).await;
    }
}

#[cfg(test)]
mod tests {
    use super::*;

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
