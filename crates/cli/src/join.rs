//! `ironclad join`: makes this machine a node of a cluster that runs elsewhere, or one more of its control plane.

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

use crate::board::{Board, NodeLine};
use crate::cluster::{INFO, INFO_NAMESPACE, POD_CIDR, POOLS, SERVICE_CIDR};
use crate::identity::{self, StoreLocation};
use crate::layout::Layout;
use crate::member::{Member, Place};
use crate::node::{self, Hub, Node, PROXY};
use crate::token::{KEYS_NAMESPACE, KEYS_PREFIX, Keys};
use crate::{address, cluster, members, process, servers, status, up};

/// Where API servers listen.
pub(crate) const API_PORT: u16 = 6443;

/// The environment variable that may hold the join token.
const TOKEN_VARIABLE: &str = "IRONCLAD_TOKEN";

/// What lets a machine in, as `ironclad token create` prints it.
#[derive(Debug, clap::Args)]
pub(crate) struct Invitation {
    /// An API server of the cluster
    #[arg(long, value_name = "HOST:PORT", requires = "ca_hash")]
    pub(crate) server: Option<String>,
    /// Join token. Other local users can see it until the host has joined; prefer --token-file or
    /// the IRONCLAD_TOKEN environment variable
    #[arg(long)]
    token: Option<String>,
    /// Read the join token from this file
    #[arg(long, value_name = "FILE", conflicts_with = "token")]
    token_file: Option<PathBuf>,
    /// Fingerprint of the cluster's authority
    #[arg(long, value_name = "sha256:…")]
    ca_hash: Option<String>,
    /// Also run store, API server, scheduler and controllers here, as one of several
    #[arg(long, requires = "server")]
    pub(crate) control_plane: bool,
    /// Name of this node [default: the machine's]
    #[arg(long, value_name = "NAME")]
    pub(crate) node_name: Option<String>,
}

impl Invitation {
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
#[command(
    after_help = "On the cluster's first machine, `ironclad token create` prints the whole command.

Once joined, `ironclad join` is enough to start the node again."
)]
pub(crate) struct Args {
    #[command(flatten)]
    invitation: Invitation,
    /// Where the node keeps everything [default: /var/lib/ironclad for root]
    #[arg(long, value_name = "DIR")]
    data_dir: Option<PathBuf>,
    /// Return once the node is ready; it goes on in the background
    #[arg(long)]
    detach: bool,
    /// A containerd to use in place of one of our own
    #[arg(long, value_name = "SOCKET")]
    containerd_address: Option<PathBuf>,
    /// How this node serves Services: nftables, ipvs or userspace
    #[arg(long, value_name = "MODE", default_value = "nftables", value_parser = node::mode)]
    proxy_mode: proxy::Mode,
    /// Start even if this host's store has lost acknowledged writes, if it is the only member left
    #[arg(long)]
    accept_data_loss: bool,
    /// What is logged, as a tracing filter
    #[arg(long, value_name = "FILTER", default_value = "info")]
    log: String,
}

/// Runs the command.
pub(crate) fn main(args: &Args) -> anyhow::Result<()> {
    let layout = Layout::new(args.data_dir.as_deref());
    if let Some(pid) = layout.running() {
        bail!("process {pid} runs from {} already", layout.dir().display());
    }
    daemon::net::tls::install_provider();
    crate::rejoin::rejoin_if_expired(&args.invitation, &layout)?;
    let member = match Member::open(&layout)? {
        Some(member) => member,
        None => {
            enroll(&args.invitation, &layout)?;
            Member::open(&layout)?.context("this machine has not joined")?
        }
    };
    args.invitation.restart_without_token()?;

    if member.place.initial_cluster.is_some() {
        identity::check_local_state(&layout, StoreLocation::Local)?;
    }
    layout.prepare()?;

    let member = Arc::new(member);
    if args.detach {
        if member.place.initial_cluster.is_none() {
            member.check_node_certificate()?;
        }
        process::detach(&layout, ready(&member, &layout))?;
        crate::say!("Node {} is ready.", member.place.node);
        return Ok(());
    }
    process::run(&layout, &args.log, async |ctx| run(args, &layout, &member, ctx).await)
}

/// Host and port of a server given as `host`, `host:port` or a URL.
fn server(text: &str) -> anyhow::Result<(String, u16)> {
    let place = text.strip_prefix("https://").unwrap_or(text).trim_end_matches('/');
    let (host, port) = match place.rsplit_once(':') {
        Some((host, port)) if !place.ends_with(']') && place.parse::<IpAddr>().is_err() => {
            (host, port.parse().ok())
        }
        _ => (place, Some(API_PORT)),
    };
    let host = host.trim_start_matches('[').trim_end_matches(']');
    match port {
        Some(port) if !host.is_empty() && !host.contains('/') => Ok((host.to_owned(), port)),
        _ => bail!("--server {text:?} is no host and port like 192.0.2.7:6443"),
    }
}

/// Gets this machine its certificates.
pub(crate) fn enroll(args: &Invitation, layout: &Layout) -> anyhow::Result<()> {
    let (Some(given), Some(hash)) = (&args.server, &args.ca_hash) else {
        bail!(
            "{} has not joined a cluster: on the cluster's first machine, `ironclad token create` prints how it does",
            layout.dir().display()
        );
    };
    // Not its keys: they are there as well when joining a control plane has failed half-way.
    if layout.kubeconfig().exists() || store::has_data(&layout.store()) {
        bail!("a cluster of its own is in {}: give another --data-dir", layout.dir().display());
    }
    let token = args.token()?;
    let (token, key) = crate::token::split(&token);
    let (host, port) = server(given)?;
    let ca = auth::pubkey_pin::authority(&host, port, hash)
        .with_context(|| format!("{host}:{port} is not the cluster that the fingerprint is of"))?;
    let url = format!("https://{}:{port}", address::in_url(&host));
    let previous_name = Member::open(layout)?.map(|member| member.place.node);
    let node = args.node_name.clone().or(previous_name).unwrap_or_else(address::node_name);
    let runtime = tokio::runtime::Builder::new_multi_thread().enable_all().build()?;
    runtime.block_on(async {
        let ctx = Context::new(CancellationToken::new());
        let tls = ClientTls { ca: ca.clone(), identity: None, server_name: None };
        let channel = daemon::net::channel::connect(&url, Some(&tls))?;
        let channel = daemon::net::channel::bearing(channel, token)?;
        let client = Client::new(channel.clone(), "ironclad-join");
        let info = client.get::<ConfigMap>(INFO_NAMESPACE, INFO).await;
        let info = info.map_err(|error| match error.code() {
            401 => anyhow::anyhow!(
                "the cluster does not take this token; it may have expired: `ironclad token create` makes another"
            ),
            _ => anyhow::Error::from(error).context("ask for the cluster's networks"),
        })?;
        let data = info.data.unwrap_or_default();
        let known =
            |key: &str| data.get(key).cloned().with_context(|| format!("{INFO} lacks {key}"));
        let pools = data.get(POOLS).into_iter().flat_map(|pools| pools.split(',')).filter(|p| !p.is_empty());
        let mut place = Place {
            servers: vec![url.clone()],
            node: node.clone(),
            pod_cidr: known(POD_CIDR)?,
            service_cidr: known(SERVICE_CIDR)?,
            load_balancer_pools: pools.map(ToOwned::to_owned).collect(),
            initial_cluster: None,
        };

        layout.prepare()?;
        if !args.control_plane {
            return Member::enroll(layout, place, &ca, channel, &ctx).await;
        }
        let keys = shared_keys(&client, token, key).await?;
        keys.write(layout, &ca)?;
        let own = own_address(&host, port)?;
        place.initial_cluster = Some(members::announce(layout, own, &host, &ctx).await?);
        place.write(layout)
    })?;
    crate::say!("This machine has joined the cluster at {url} as node {node}.");
    Ok(())
}

/// The keys that all machines of a control plane share.
async fn shared_keys(client: &Client, token: &str, key: Option<&str>) -> anyhow::Result<Keys> {
    let id = token.split('.').next().unwrap_or_default();
    let name = format!("{KEYS_PREFIX}{id}");
    let key = key.context(
        "this token is for nodes only, or of an older release: `ironclad token create --control-plane` makes one for this",
    )?;
    let secret = client.get::<Secret>(KEYS_NAMESPACE, &name).await;
    Keys::unseal(&secret.context("ask for the cluster's keys")?, key)
}

/// Runs the node until shutdown, from the start whenever its certificates were renewed.
async fn run(
    args: &Args,
    layout: &Layout,
    member: &Arc<Member>,
    ctx: Context,
) -> anyhow::Result<()> {
    let place = &member.place;
    if let Some(initial) = &place.initial_cluster {
        let board = Board::new(&ctx.clock);
        let mut up = up::Args::joined(place, args.containerd_address.clone(), args.proxy_mode);
        up.accept_data_loss = args.accept_data_loss;
        return cluster::run(&up, Some(initial), layout, &board, ctx).await;
    }
    let url = place.servers.first().context("no API server is known")?;
    let containerd = args.containerd_address.as_ref().map(|path| path.display().to_string());
    let node = Node {
        name: place.node.clone(),
        server: url.clone(),
        addresses: own_addresses(url, &place.service_cidr)?,
        pod_cidr: place.pod_cidr.clone(),
        service_cidr: place.service_cidr.clone(),
        containerd: containerd.unwrap_or_default(),
        proxy_mode: args.proxy_mode,
    };
    let (hub, board) = (Hub::Outside(member.clone()), Board::new(&ctx.clock));
    while !ctx.shutdown.is_cancelled() {
        let inner = ctx.child();
        inner.tasks.part("servers", follow_servers(member.clone(), layout.clone(), inner.clone()));
        node::start(&node, &hub, layout, &board, &inner).await?;
        ctx.health.started();
        tokio::select! {
            () = inner.shutdown.cancelled() => {}
            () = member.renewed(&node.addresses, &inner) => tracing::info!("certificates renewed"),
        }
        inner.shutdown.cancel();
        inner.tasks.join().await?;
    }
    ctx.tasks.join().await
}

/// Keeps the list of API servers as the cluster has it, also for the next start.
async fn follow_servers(member: Arc<Member>, layout: Layout, ctx: Context) -> anyhow::Result<()> {
    let mut place = member.place.clone();
    let keep = |urls: Vec<String>| {
        if urls == place.servers {
            return Ok(());
        }
        member.servers.set(urls.clone());
        place.servers = urls;
        place.write(&layout)
    };
    servers::follow(member.channel(PROXY.file)?, ctx, keep).await
}

/// The address from which this machine speaks to the cluster, by which other nodes reach it.
fn own_address(host: &str, port: u16) -> anyhow::Result<IpAddr> {
    let own = address::towards((host, port));
    own.with_context(|| format!("this machine has no address towards {host}"))
}

/// The same, and an address of the other family where the cluster has both.
pub(crate) fn own_addresses(url: &str, service_cidr: &str) -> anyhow::Result<Vec<IpAddr>> {
    let (host, port) = server(url)?;
    let towards = own_address(&host, port)?;
    let mut own = address::own(service_cidr);
    match own.iter_mut().find(|own| own.is_ipv4() == towards.is_ipv4()) {
        Some(same) => *same = towards,
        None => own.push(towards),
    }
    Ok(own)
}

/// Returns when the node is ready.
async fn ready(member: &Member, layout: &Layout) -> anyhow::Result<()> {
    if member.place.initial_cluster.is_some() {
        return status::wait(layout, Some(&member.place.node)).await;
    }
    let client = member.client()?;
    loop {
        let node = client.get::<NodeObject>("", &member.place.node).await;
        if node.is_ok_and(|node| NodeLine::from(&node).ready) {
            member.warn_if_not_serving(layout).await;
            return Ok(());
        }
        tokio::time::sleep(std::time::Duration::from_millis(100)).await;
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn servers_are_read_as_people_write_them() {
        for text in ["https://a.example:6443", "a.example", "a.example:6443", "https://a.example/"]
        {
            assert_eq!(server(text).unwrap(), ("a.example".to_owned(), 6443), "{text}");
        }
        for (text, port) in
            [("[2001:db8::1]:6444", 6444), ("2001:db8::1", 6443), ("https://[2001:db8::1]", 6443)]
        {
            assert_eq!(server(text).unwrap(), ("2001:db8::1".to_owned(), port), "{text}");
        }
        for text in ["", ":1", "a:b", "http://a", "https://a/b"] {
            assert!(server(text).is_err(), "{text}");
        }
    }
}
