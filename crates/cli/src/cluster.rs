//! The daemons of one machine in one process, wired in memory.

use std::net::{IpAddr, Ipv4Addr, SocketAddr};
use std::path::Path;
use std::time::Duration;

use anyhow::Context as _;
use apiserver::{LocalAgents, Server};
use auth::User;
use auth::cert_dir::{API_HOSTS, Cluster};
use auth::pki::Subject;
use client::{Client, Patch};
use daemon::net::tls::ServerTls;
use daemon::{Backoff, Channel, Context};
use k8s_openapi::api::core::v1::ConfigMap;
use serde_json::json;

use crate::board::Board;
use crate::identity::{self, EmptyStore};
use crate::layout::Layout;
use crate::node::{self, Hub, Inside, Node};
use crate::process::supervise;
use crate::up::Args;
use crate::{address, kubeconfig, members, servers};

/// The clock may be set, or the machine sleep: a long wait looks at it so often.
const CLOCK_PERIOD: Duration = Duration::from_secs(600);
const ANNOUNCE_FIRST: Duration = Duration::from_millis(100);
const ANNOUNCE_MOST: Duration = Duration::from_secs(10);

/// Runs the cluster until shutdown; `initial` are the members of the store that this machine joins, if it joins one.
pub(crate) async fn run(
    args: &Args,
    initial: Option<&str>,
    layout: &Layout,
    board: &Board,
    ctx: Context,
) -> anyhow::Result<()> {
    let pki = identity::open_pki(&layout.pki(), &ctx)?;
    pki.components()?;
    let want_node = !args.no_node && !args.api_only;
    let mut own = address::own(&args.service_cidr);
    // Where others can reach this machine, there may be others.
    let open = own.first().copied().filter(|_| args.api_listen.ip().is_unspecified());
    if own.is_empty() && want_node {
        own = node::lone_addresses(&args.pod_cidr, layout, &ctx).await?;
    }
    let mut hosts: Vec<String> = API_HOSTS.iter().map(ToString::to_string).collect();
    hosts.extend(own.iter().map(ToString::to_string));
    hosts.push(args.api_listen.ip().to_string());
    hosts.push(node::service_address(&args.service_cidr, node::API_OFFSET)?.to_string());
    pki.pair("apiserver", &Subject::client("kube-apiserver", None).serving(hosts), true)?;
    let config = api_config(args, layout, &own);
    let listener = daemon::net::server::bind(&config.listen, true).await?;

    let empty_store = if args.accept_data_loss {
        identity::check_data_loss_is_acceptable(layout)?;
        EmptyStore::Accept
    } else {
        EmptyStore::Reject
    };

    board.starting("store");
    let store = store(args, open, initial, layout, &ctx).await?;
    identity::verify(layout, store.clone(), empty_store, &ctx).await?;
    board.running("store");
    board.starting("API server");
    let agents = LocalAgents::default();
    let server = apiserver::open(&config, store, &agents, &ctx).await?;
    ctx.tasks.part("API server", {
        let (server, config) = (server.clone(), config.clone());
        async move { server.serve(&config, listener).await }
    });
    let admin = pki.pair("admin", &Subject::client("kubernetes-admin", None), false)?;
    let mut near = args.api_listen;
    if near.ip().is_unspecified() {
        near.set_ip(Ipv4Addr::LOCALHOST.into());
    }
    let url = format!("https://{near}");
    kubeconfig::write(&layout.kubeconfig(), &url, pki.ca(), &admin)?;
    board.running("API server");
    if !args.api_only {
        control_plane(args, open, layout, pki.ca(), &server, board, &ctx);
    }
    let host = own.first().copied().unwrap_or(args.api_listen.ip());
    let outside = format!("https://{}", SocketAddr::new(host, args.api_listen.port()));
    let (pods, services, pools) = (&args.pod_cidr, &args.service_cidr, &args.load_balancer_pools);
    let told = announcement(&outside, pki.ca(), pods, services, pools)?;
    ctx.tasks.job(announce(told, server.channel(admin_user()), ctx.clone()));
    if open.is_some() {
        remember_servers(&server, layout.clone(), &ctx);
    }
    if want_node {
        let containerd = args.containerd_address.as_deref().map(path_text);
        let own = Node {
            name: layout.node_name(args.node_name.as_deref())?,
            server: outside,
            addresses: own,
            pod_cidr: args.pod_cidr.clone(),
            service_cidr: args.service_cidr.clone(),
            containerd: containerd.unwrap_or_default(),
            proxy_mode: args.proxy_mode,
        };
        let serving = open.map(|_| serving(&pki, &own.name, &own.addresses)).transpose()?;
        edge(&server, layout.settings("ingress")?, &own.addresses, board, &ctx);
        let hub = Hub::Inside(Inside { server: server.clone(), agents, serving });
        node::start(&own, &hub, layout, board, &ctx).await?;
    }
    ctx.health.started();
    tracing::info!(url, kubeconfig = %layout.kubeconfig().display(), "cluster started");
    until_due(&pki, &ctx).await
}

/// Lets commands on this machine know the other API servers.
fn remember_servers(server: &Server, layout: Layout, ctx: &Context) {
    let remember = move |urls: Vec<String>| {
        servers::remember(&layout, &urls);
        Ok(())
    };
    ctx.tasks.part("servers", servers::follow(server.channel(admin_user()), ctx.clone(), remember));
}

/// Waits for shutdown. Fails when a certificate is due first, so that the process begins anew; pods go on meanwhile.
async fn until_due(pki: &Cluster, ctx: &Context) -> anyhow::Result<()> {
    let due = pki.next_due().unwrap_or(i64::MAX);
    let waited = ctx.shutdown.run_until_cancelled(async {
        while let Ok(left_s @ 1..) = u64::try_from(due - ctx.clock.now().as_second()) {
            tokio::time::sleep(Duration::from_secs(left_s).min(CLOCK_PERIOD)).await;
        }
    });
    let is_due = waited.await.is_some();
    ctx.shutdown.cancel();
    ctx.tasks.join().await?;
    anyhow::ensure!(!is_due, "certificates are due, and renewed at the next start");
    Ok(())
}

/// What machines that join read first: a ConfigMap that they may see, in the form that kubeadm gives it, with the networks.
pub(crate) const INFO_NAMESPACE: &str = "kube-public";
pub(crate) const INFO: &str = "cluster-info";
pub(crate) const POD_CIDR: &str = "podCIDR";
pub(crate) const SERVICE_CIDR: &str = "serviceCIDR";
pub(crate) const POOLS: &str = "loadBalancerPools";

pub(crate) fn announcement(
    server: &str,
    ca: &str,
    pod_cidr: &str,
    service_cidr: &str,
    pools: &[String],
) -> anyhow::Result<ConfigMap> {
    let kubeconfig = kubeconfig::bare(server, ca).to_string();
    Ok(serde_json::from_value(json!({
        "metadata": {"namespace": INFO_NAMESPACE, "name": INFO},
        "data": {
            "kubeconfig": kubeconfig, POD_CIDR: pod_cidr, SERVICE_CIDR: service_cidr,
            POOLS: pools.join(","),
        },
    }))?)
}

/// Writes it down for others, as soon as the cluster takes it.
pub(crate) async fn announce(told: ConfigMap, cluster: Channel, ctx: Context) {
    let client = Client::new(cluster, "ironclad");
    let body = json!(told);
    let mut backoff = Backoff::new(ANNOUNCE_FIRST, ANNOUNCE_MOST);
    while !ctx.shutdown.is_cancelled() {
        let patch = Patch::Apply { body: body.clone(), force: true };
        match client.patch::<ConfigMap>(INFO_NAMESPACE, INFO, "", patch).await {
            Ok(_) => return,
            Err(error) => tracing::info!(%error, "could not write cluster-info yet"),
        }
        tokio::time::sleep(backoff.delay()).await;
    }
}

fn admin_user() -> User {
    User::authenticated("kubernetes-admin", &[auth::identity::MASTERS])
}

fn api_config(args: &Args, layout: &Layout, own: &[IpAddr]) -> apiserver::Config {
    let file = |name: &str| layout.pki().join(name).display().to_string();
    let tls = |name: &str| daemon::net::tls::TlsFiles {
        ca: file("ca.crt"),
        cert: file(&format!("{name}.crt")),
        key: file(&format!("{name}.key")),
    };
    let everywhere = args.api_listen.ip().is_unspecified();
    let advertise = own.first().filter(|_| everywhere).map(ToString::to_string);
    let anywhere = node::anywhere(own, args.api_listen.port());
    apiserver::Config {
        listen: if everywhere { anywhere } else { args.api_listen }.to_string(),
        advertise: advertise.unwrap_or_default(),
        tls: tls("apiserver"),
        node: tls("apiserver"),
        service_cidr: args.service_cidr.clone(),
        // Without nodes nothing is measured.
        metrics_api: !args.api_only,
        tokens: apiserver::TokenConfig {
            key: file("sa.key"),
            file: args.token_file.as_deref().map(path_text).unwrap_or_default(),
            ..apiserver::TokenConfig::default()
        },
        ..apiserver::Config::default()
    }
}

fn path_text(path: &Path) -> String {
    path.display().to_string()
}

/// The Ingress controller. It runs where the control plane does, since it reads the keys of certificates.
fn edge(
    server: &Server,
    mut config: ingress::Config,
    own: &[IpAddr],
    board: &Board,
    ctx: &Context,
) {
    for (listen, port) in [(&mut config.http, 80), (&mut config.https, 443)] {
        // The default stands for all addresses, also those of IPv6.
        if *listen == format!("0.0.0.0:{port}") {
            *listen = node::anywhere(own, port).to_string();
        }
    }
    let account = ["system:serviceaccounts", "system:serviceaccounts:kube-system"];
    let user = User::authenticated("system:serviceaccount:kube-system:ingress", &account);
    let channel = server.channel(user);
    supervise("ingress", board, ctx, move |inner| {
        let channel = channel.clone();
        let config = config.clone();
        async move { ingress::start(&config, channel, inner).await }
    });
}

/// What the agent of this machine shows API servers on others.
fn serving(pki: &Cluster, node: &str, own: &[IpAddr]) -> anyhow::Result<ServerTls> {
    let subject = crate::member::subject(node).serving([node]);
    let subject = subject.serving(own.iter().map(ToString::to_string));
    let pair = pki.pair("node-serving", &subject, true)?;
    let client_ca = Some(pki.ca().to_owned());
    Ok(ServerTls { cert: pair.cert, key: pair.key, client_ca, client_required: true })
}

/// The store: ours in this process, or the one that `--store-endpoints` names. At `open` others reach it.
async fn store(
    args: &Args,
    open: Option<IpAddr>,
    initial: Option<&str>,
    layout: &Layout,
    ctx: &Context,
) -> anyhow::Result<Channel> {
    if let Some(endpoints) = &args.store_endpoints {
        return daemon::net::channel::connect(endpoints, None);
    }
    let mut config = match open {
        Some(own) => members::config(layout, own, initial, ctx)?,
        None => ::store::Config {
            data_dir: layout.store().display().to_string(),
            ..::store::Config::default()
        },
    };
    config.accept_data_loss = args.accept_data_loss;
    let store = ::store::open(&config, ctx).await.context("open the store")?;
    let channel = daemon::net::channel::in_memory(store.routes(), ());
    if let Some(own) = open {
        ctx.tasks.job(crate::leave::record_members(store.clone(), layout.clone(), ctx.clone()));
        ::store::serve(&store, &config.client, ctx).await.context("open the store to others")?;
        if initial.is_some() {
            members::promote(channel.clone(), layout, own, ctx).await?;
        }
        ctx.tasks.job(members::settle(channel.clone(), own, ctx.clone()));
    }
    Ok(channel)
}

/// Scheduler and controllers, each its own user, each started again if it ends.
fn control_plane(
    args: &Args,
    open: Option<IpAddr>,
    layout: &Layout,
    ca: &str,
    server: &Server,
    board: &Board,
    ctx: &Context,
) {
    let user = |name: &str| User::authenticated(name, &[]);
    let channel = server.channel(user("system:kube-scheduler"));
    // Where there may be others, one works at a time; started again, this machine goes on at once.
    let (elect, identity) = (open.is_some(), open.map(|a| a.to_string()).unwrap_or_default());
    let profiles = args.scheduler_profiles.as_deref().map(path_text).unwrap_or_default();
    let name = identity.clone();
    supervise("scheduler", board, ctx, move |inner| {
        let config = scheduler::Config {
            leader_elect: elect,
            identity: name.clone(),
            profiles: profiles.clone(),
            ..scheduler::Config::default()
        };
        let channel = channel.clone();
        async move { scheduler::start(&config, channel, inner).await }
    });
    let channel = server.channel(user("system:kube-controller-manager"));
    let (ca, pod_cidr) = (ca.to_owned(), args.pod_cidr.clone());
    let pools = args.load_balancer_pools.clone();
    let file = |name: &str| layout.pki().join(name).display().to_string();
    let local_path = layout.dir().join(crate::layout::LOCAL_PATH_DIRECTORY).display().to_string();
    let signing = controller_manager::Signing { cert: file("ca.crt"), key: file("ca.key") };
    supervise("controller-manager", board, ctx, move |inner| {
        let config = controller_manager::Config {
            pod_cidr: pod_cidr.clone(),
            load_balancer_pools: pools.clone(),
            leader_elect: elect,
            identity: identity.clone(),
            signing: signing.clone(),
            local_path: local_path.clone(),
            ..controller_manager::Config::default()
        };
        let (channel, ca) = (channel.clone(), ca.clone());
        async move { controller_manager::start(&config, channel, &ca, inner).await }
    });
}
