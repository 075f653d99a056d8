//! Runs the control plane, and optionally a node, in one process with in-memory connections.

use std::convert::Infallible;
use std::net::{IpAddr, Ipv4Addr, SocketAddr};
use std::time::Duration;

use anyhow::Context as _;
use apiserver::{LocalAgents, Server};
use auth::User;
use auth::cert_dir::CertDir;
use client::leader_election::Candidates;
use client::{Client, Patch};
use daemon::net::server::Transport;
use daemon::net::tls::ServerTls;
use daemon::{Backoff, Channel, Context};
use k8s_openapi::api::core::v1::ConfigMap;
use serde_json::json;

use crate::node_components::{self, ApiServerHandle, InProcessApiServer, NodeConfig};
use crate::progress::Progress;
use crate::supervisor::{Reload, supervise};
use host::address;
use host::apiserver_endpoints;
use host::component_status::names;
use host::data_dir::DataDir;
use host::data_dir::join_config::JoinConfig;
use host::kubeconfig;
pub use host::kubeconfig::{CLUSTER_INFO, CLUSTER_INFO_NAMESPACE};
use host::node_address::{AddressDetector, NodeAddresses};
use host::settings::{ClusterConfig, Component, Mode, Settings};
use host_agent::node_role;
use membership::identity::{self, EmptyStore};
use membership::members;
use pki::admin_credentials;
use pki::api_certificate;
use pki::key_rotation;

/// The interval between checks for a requested renewal and of the wall clock, which may be set or may
/// jump after a suspend.
const RENEWAL_CHECK_INTERVAL: Duration = Duration::from_secs(5);

/// How long the store may wait for a leader before the user is told.
const QUORUM_HINT_DELAY: Duration = Duration::from_secs(15);

const PUBLISH_INITIAL_BACKOFF: Duration = Duration::from_millis(100);
const PUBLISH_MAX_BACKOFF: Duration = Duration::from_secs(10);

/// What one start of the control plane needs to know besides the settings.
#[derive(Debug, Clone, Copy)]
pub(crate) struct StartOptions<'a> {
    /// The cluster that this host has joined, or `None` on a cluster's first host.
    pub(crate) joined: Option<&'a JoinConfig>,
    /// Start even if the store has lost acknowledged writes.
    pub(crate) accept_data_loss: bool,
}

/// Runs the cluster until shutdown, or until it must be reloaded.
pub(crate) async fn run(
    settings: &Settings,
    options: StartOptions<'_>,
    data_dir: &DataDir,
    progress: &Progress,
    ctx: Context,
) -> anyhow::Result<()> {
    let cluster = &settings.cluster;
    let pki = identity::open_pki(&data_dir.pki(), &ctx)?;
    identity::ensure_component_credentials(data_dir, &pki)?;
    data_dir.finish_renewal()?;

    let other_servers = options.joined.map(|joined| joined.servers.as_slice()).unwrap_or_default();
    let detector = AddressDetector::new(cluster, other_servers);
    let detected = detector.initial()?;
    let mut addresses = detected.addresses.clone();

    // Other hosts may join a host that has an address and does not listen on loopback only.
    let member_address =
        addresses.first().copied().filter(|_| !cluster.api_listen.ip().is_loopback());
    if addresses.is_empty() && cluster.has_node() {
        addresses =
            node_components::assign_fallback_addresses(&cluster.pod_cidr, data_dir, &ctx).await?;
    }

    // Reissue the certificate on every start, because the host's addresses may have changed.
    let node_name = address::node_name_or_hostname(&cluster.node_name);
    let subject = api_certificate::configured_subject(cluster, &node_name, &addresses)?;
    pki.reissue_certificate("apiserver", &api_certificate::with_local_host(subject))?;

    let config = api_config(settings, data_dir, &addresses);
    let listener = daemon::net::server::bind(&config.listen, Transport::Tls).await?;
    if cluster.api_vip().is_some()
        && let Err(error) = proxy::virtual_ip::reset_connections_on_move(&listener)
    {
        tracing::warn!(%error, "idle connections will stay open when the virtual IP moves");
    }

    let empty_store = if options.accept_data_loss {
        identity::check_data_loss_is_acceptable(data_dir)?;
        EmptyStore::Accept
    } else {
        EmptyStore::Reject
    };

    let standby_dns = node_components::StandbyDns::start(settings, data_dir, &ctx).await;
    progress.starting(names::STORE);
    let OpenStore { channel: store, candidates } = tokio::select! {
        store = open_store(settings, options, member_address, data_dir, &ctx) => store?,
        never = report_missing_quorum(data_dir, progress) => match never {},
    };
    identity::verify(data_dir, store.clone(), empty_store, &ctx).await?;
    progress.running(names::STORE);

    progress.starting(names::API_SERVER);
    let agents = LocalAgents::default();
    let server = apiserver::open(&config, store, &agents, &ctx).await?;
    ctx.tasks.spawn_critical("API server", {
        let server = server.clone();
        let config = config.clone();
        async move { server.serve(&config, listener).await }
    });
    let url = maintain_kubeconfigs(&pki, cluster, data_dir, &server, &ctx).await?;
    progress.running(names::API_SERVER);
    if let Some(address) = cluster.api_vip() {
        host_agent::api_vip::start(address, server.channel(admin_user()), progress, &ctx);
    }

    if cluster.mode != Mode::ApiOnly {
        start_scheduler_and_controllers(
            settings,
            member_address.map(|address| Election { identity: address.to_string(), candidates }),
            data_dir,
            pki.ca(),
            &server,
            progress,
            &ctx,
        );
    }

    // Publish what joining hosts need to know about the cluster.
    let host = cluster.advertise_ip().or(addresses.first().copied());
    let endpoint =
        SocketAddr::new(host.unwrap_or(cluster.api_listen.ip()), cluster.api_listen.port());
    let external_url = format!("https://{endpoint}");
    let info = cluster_info_config_map(&external_url, pki.ca(), cluster)?;
    ctx.tasks.spawn(publish_cluster_info(info, server.channel(admin_user()), ctx.clone()));
    if member_address.is_some() {
        track_api_servers(&server, data_dir.clone(), &ctx);
    }

    let dir = cluster.manifests_dir.clone().into();
    let admin = server.channel(admin_user());
    ctx.tasks
        .spawn_critical("manifests", manifests::run(dir, data_dir.clone(), admin, ctx.clone()));

    backup::schedule::start(data_dir, settings, &ctx);

    // Start the Ingress controller and the node, which reach the API server in memory.
    if cluster.has_node() {
        let name = data_dir.record_node_name(&node_name)?;
        let node = NodeConfig { name, server: external_url, addresses };
        let serving = member_address
            .map(|_| node_serving_tls(&pki, &node.name, &node.addresses))
            .transpose()?;
        if cluster.is_enabled(Component::Ingress) {
            start_ingress(&server, settings.ingress.clone(), &node.addresses, progress, &ctx);
        }

        let api_server = ApiServerHandle::InProcess(InProcessApiServer {
            server: server.clone(),
            agents,
            serving,
        });
        standby_dns.stop().await;
        node_components::start(settings, &node, &api_server, data_dir, progress, &ctx).await?;

        let admin = server.channel(admin_user());
        ctx.tasks.spawn(node_role::mark_control_plane(node.name, admin, ctx.clone()));
    }

    ctx.health.started();
    tracing::info!(url, kubeconfig = %data_dir.kubeconfig().display(), "cluster started");

    // Without a node or other hosts, nothing depends on the host's address.
    let followed = Some(&detected).filter(|_| cluster.has_node() || member_address.is_some());
    let own_node = cluster.has_node().then_some(node_name.as_str());
    let rotation_step =
        key_rotation::wait_for_step(data_dir, own_node, server.channel(admin_user()), &ctx);
    run_until_reload(data_dir, &pki, rotation_step, &detector, followed, &ctx).await
}

/// Says what to do once one of several members has waited too long for the others.
async fn report_missing_quorum(data_dir: &DataDir, progress: &Progress) -> Infallible {
    tokio::time::sleep(QUORUM_HINT_DELAY).await;

    let members = host::recorded_members::recorded_members(data_dir);
    if members.len() > 1 && data_dir.kubeconfig().exists() {
        let members = Vec::from_iter(members).join(", ");
        tracing::warn!(members, "the store has no quorum yet");
        let advice = "Start the other hosts or, if they are lost, see 'ironclad cluster status'";
        progress.failing(names::STORE, format!("no quorum among {members}. {advice}"));
    }

    std::future::pending().await
}

/// Writes the administrator's kubeconfigs and keeps them valid. Returns their server URL.
async fn maintain_kubeconfigs(
    pki: &CertDir,
    cluster: &ClusterConfig,
    data_dir: &DataDir,
    server: &Server,
    ctx: &Context,
) -> anyhow::Result<String> {
    let mut local_endpoint = cluster.api_listen;
    if local_endpoint.ip().is_unspecified() {
        local_endpoint.set_ip(Ipv4Addr::LOCALHOST.into());
    }
    let url = format!("https://{local_endpoint}");

    // A full disk or a failing webhook must not stop the start.
    let channel = server.channel(admin_user());
    let client = Client::new(channel.clone(), "ironclad");
    if let Err(error) = admin_credentials::sync(data_dir, &url, &client, ctx).await {
        let error = format!("{error:#}");
        tracing::info!(error, "failed to update the admin kubeconfig, will retry");
        admin_credentials::write_offline(data_dir, pki, &url)?;
    }

    ctx.tasks.spawn(admin_credentials::run(data_dir.clone(), url.clone(), channel, ctx.clone()));
    Ok(url)
}

/// Keeps the saved URLs of all API servers up to date, for CLI commands on this host.
fn track_api_servers(server: &Server, data_dir: DataDir, ctx: &Context) {
    let save = move |urls: Vec<String>| {
        apiserver_endpoints::save_urls(&data_dir, &urls);
        Ok(())
    };

    ctx.tasks.spawn_critical(
        "servers",
        apiserver_endpoints::watch_urls(server.channel(admin_user()), ctx.clone(), save),
    );
}

/// Waits for shutdown. Returns a [`Reload`] earlier if a certificate needs renewal, if
/// `rotation_step` completes, or if the host moves away from `addresses`.
async fn run_until_reload(
    data_dir: &DataDir,
    pki: &CertDir,
    rotation_step: impl Future<Output = ()>,
    detector: &AddressDetector,
    addresses: Option<&NodeAddresses>,
    ctx: &Context,
) -> anyhow::Result<()> {
    let usable_period = pki.usable_period();
    let certificates_due = async {
        while usable_period.contains(&ctx.clock.now().as_second())
            && !data_dir.renewal_request_file().exists()
        {
            tokio::time::sleep(RENEWAL_CHECK_INTERVAL).await;
        }
    };
    let address_changed = async {
        match addresses {
            Some(addresses) => detector.wait_for_change(addresses).await,
            None => std::future::pending().await,
        }
    };

    let outcome = tokio::select! {
        () = ctx.shutdown.cancelled() => Ok(()),
        () = certificates_due => Err(Reload::CertificatesDue.into()),
        () = rotation_step => Err(Reload::KeysRotated.into()),
        () = address_changed => Err(Reload::AddressChanged.into()),
    };

    ctx.shutdown.cancel();
    ctx.tasks.join().await.and(outcome)
}

/// The keys of `cluster-info` that Ironclad adds to kubeadm's format.
pub(crate) const POD_CIDR_KEY: &str = "podCIDR";
pub(crate) const SERVICE_CIDR_KEY: &str = "serviceCIDR";
pub(crate) const LOAD_BALANCER_POOLS_KEY: &str = "loadBalancerPools";
pub(crate) const CLUSTER_DOMAIN_KEY: &str = "clusterDomain";
pub(crate) const DISABLE_KEY: &str = "disabledComponents";
pub(crate) const API_PORT_KEY: &str = "apiPort";
/// The key of `cluster-info` with the virtual IP of the API. It is empty if there is none.
pub const API_VIP_KEY: &str = "apiVIP";

/// Builds the `cluster-info` ConfigMap. `server` is the URL that other hosts use, and `ca` is the
/// CA certificate in PEM.
pub(crate) fn cluster_info_config_map(
    server: &str,
    ca: &str,
    cluster: &ClusterConfig,
) -> anyhow::Result<ConfigMap> {
    let virtual_server = cluster.api_vip().map(|ip| SocketAddr::new(ip, cluster.api_listen.port()));
    let server = virtual_server.map_or_else(|| server.to_owned(), |at| format!("https://{at}"));
    let kubeconfig = kubeconfig::without_credentials(&server, ca).to_string();
    let disabled: Vec<&str> = cluster.disable.iter().copied().map(Component::name).collect();

    Ok(serde_json::from_value(json!({
        "metadata": {"namespace": CLUSTER_INFO_NAMESPACE, "name": CLUSTER_INFO},
        "data": {
            "kubeconfig": kubeconfig,
            POD_CIDR_KEY: cluster.pod_cidr,
            SERVICE_CIDR_KEY: cluster.service_cidr,
            LOAD_BALANCER_POOLS_KEY: cluster.load_balancer_pools.join(","),
            CLUSTER_DOMAIN_KEY: cluster.cluster_domain,
            DISABLE_KEY: disabled.join(","),
            API_PORT_KEY: cluster.api_listen.port().to_string(),
            API_VIP_KEY: cluster.api_vip,
        },
    }))?)
}

/// Applies the `cluster-info` ConfigMap, retrying until it succeeds.
pub(crate) async fn publish_cluster_info(info: ConfigMap, channel: Channel, ctx: Context) {
    let client = Client::new(channel, "ironclad");
    let body = json!(info);
    let mut backoff = Backoff::new(PUBLISH_INITIAL_BACKOFF, PUBLISH_MAX_BACKOFF);

    while !ctx.shutdown.is_cancelled() {
        let patch = Patch::Apply { body: body.clone(), force: true };
        match client.patch::<ConfigMap>(CLUSTER_INFO_NAMESPACE, CLUSTER_INFO, patch).await {
            Ok(_) => return,
            Err(error) => tracing::info!(%error, "failed to publish cluster-info, will retry"),
        }

        tokio::time::sleep(backoff.delay()).await;
    }
}

/// Returns the identity of the tasks in this process that manage the cluster itself.
fn admin_user() -> User {
    User::authenticated("ironclad:control-plane", &[auth::identity::MASTERS])
}

/// Builds the configuration of the in-process API server.
fn api_config(settings: &Settings, data_dir: &DataDir, addresses: &[IpAddr]) -> apiserver::Config {
    let pki_file = |name: &str| data_dir.pki().join(name).display().to_string();
    let tls = |name: &str| daemon::net::tls::TlsFiles {
        ca: pki_file("ca.crt"),
        cert: pki_file(&format!("{name}.crt")),
        key: pki_file(&format!("{name}.key")),
    };

    let mut listen = settings.cluster.api_listen;
    let mut advertise = settings.cluster.advertise_ip();
    if listen.ip().is_unspecified() {
        listen = node_components::wildcard_address(addresses, listen.port());
        advertise = advertise.or(addresses.first().copied());
    }

    let mut config = settings.apiserver.clone();
    config.listen = listen.to_string();
    config.advertise = advertise.map(|address| address.to_string()).unwrap_or_default();
    config.tls = tls("apiserver");
    config.node = tls("apiserver");
    config.encryption.key_file = data_dir.encryption_key_file().display().to_string();
    config.tokens.key = pki_file("sa.key");
    config.audit.default_log_to(data_dir.dir());
    config
}

/// Starts the Ingress controller. It runs on control-plane hosts because it reads TLS private keys.
fn start_ingress(
    server: &Server,
    mut config: ingress::Config,
    addresses: &[IpAddr],
    progress: &Progress,
    ctx: &Context,
) {
    for (listen, port) in [(&mut config.http, 80), (&mut config.https, 443)] {
        // The default means all addresses, including IPv6.
        if *listen == format!("0.0.0.0:{port}") {
            *listen = node_components::wildcard_address(addresses, port).to_string();
        }
    }

    let groups = ["system:serviceaccounts", "system:serviceaccounts:kube-system"];
    let user = User::authenticated("system:serviceaccount:kube-system:ingress", &groups);
    let channel = server.channel(user);

    supervise("ingress", progress, ctx, move |daemon_ctx| {
        let channel = channel.clone();
        let config = config.clone();
        async move { ingress::start(&config, channel, daemon_ctx).await }
    });
}

/// Issues the node agent's serving certificate, which API servers on other hosts verify.
fn node_serving_tls(pki: &CertDir, node: &str, addresses: &[IpAddr]) -> anyhow::Result<ServerTls> {
    let subject = pki::credentials::node_subject(node).serving([node]);
    let subject = subject.serving(addresses.iter().map(ToString::to_string));
    let pair = pki.reissue_certificate("node-serving", &subject)?;
    let client_ca = Some(pki.ca().to_owned());
    Ok(ServerTls { cert: pair.cert, key: pair.key, client_ca, client_required: true })
}

/// A connection to the store.
struct OpenStore {
    channel: Channel,
    /// The control-plane hosts, which are known only if the store is embedded.
    candidates: Candidates,
}

/// Opens the embedded store, or connects to `--store-endpoints`. `member_address` is where other
/// hosts reach it.
async fn open_store(
    settings: &Settings,
    options: StartOptions<'_>,
    member_address: Option<IpAddr>,
    data_dir: &DataDir,
    ctx: &Context,
) -> anyhow::Result<OpenStore> {
    if !settings.cluster.store_endpoints.is_empty() {
        let tls = settings.apiserver.store.tls.client().context("apiserver.store.tls")?;
        let channel =
            daemon::net::channel::connect(&settings.cluster.store_endpoints, tls.as_ref())?;
        return Ok(OpenStore { channel, candidates: Candidates::default() });
    }

    let mut config = settings.store.clone();
    config.data_dir = data_dir.store_dir().display().to_string();
    config.accept_data_loss = options.accept_data_loss;

    let initial_cluster = options.joined.and_then(|joined| joined.initial_cluster.as_deref());
    if let Some(own_address) = member_address {
        let member = members::store_config(data_dir, own_address, initial_cluster, ctx)?;
        config.name = member.name;
        config.initial_cluster = member.initial_cluster;
        config.initial_cluster_state = member.initial_cluster_state;
        config.client = member.client;
        config.peer = member.peer;
    }

    // The store shares the process's tasks, because its failure stops the process.
    let ctx = &Context { metrics: ctx.metrics.for_embedded_daemon(names::STORE), ..ctx.clone() };
    let store = ::store::open(&config, ctx).await.context("cannot open the store")?;
    let channel = daemon::net::channel::in_memory(store.routes(), ());
    if let Some(own_address) = member_address {
        ctx.tasks.spawn(membership::leave::record_members(
            store.clone(),
            data_dir.clone(),
            ctx.clone(),
        ));
        ::store::serve(&store, &config.client, ctx)
            .await
            .context("cannot serve the store to other hosts")?;

        if initial_cluster.is_some() {
            members::wait_until_promoted(channel.clone(), data_dir, own_address, ctx).await?;
        }

        ctx.tasks.spawn(members::sync_peer_url(channel.clone(), own_address, ctx.clone()));
    }

    Ok(OpenStore { channel, candidates: count_members(&store, ctx) })
}

/// Follows the number of store members. A joining host is a learner before it runs any candidate.
fn count_members(store: &::store::Store, ctx: &Context) -> Candidates {
    let mut membership = store.server().members.subscribe();
    let (sender, count) = tokio::sync::watch::channel(membership.borrow().members.len());

    ctx.tasks.spawn_loop("store member count", async move {
        while membership.changed().await.is_ok() {
            sender.send_replace(membership.borrow_and_update().members.len());
        }
    });

    Candidates::counted_by(count)
}

/// This host's part in leader election.
#[derive(Default)]
struct Election {
    /// A stable identity lets this host resume its leases after a restart.
    identity: String,
    candidates: Candidates,
}

/// Starts the scheduler and controller manager under supervision, each with its own identity.
/// `election` is `None` if no other host can join.
fn start_scheduler_and_controllers(
    settings: &Settings,
    election: Option<Election>,
    data_dir: &DataDir,
    ca: &str,
    server: &Server,
    progress: &Progress,
    ctx: &Context,
) {
    let leader_elect = election.is_some();
    let Election { identity, candidates } = election.unwrap_or_default();

    // The daemons need no certificate of their own, but verify those of their metrics clients.
    let pki_file = |name: &str| data_dir.pki().join(name).display().to_string();
    let tls = daemon::net::tls::TlsFiles { ca: pki_file("ca.crt"), ..Default::default() };

    let channel = server.channel(User::authenticated("system:kube-scheduler", &[]));
    let config = scheduler::Config {
        tls: tls.clone(),
        leader_elect,
        identity: identity.clone(),
        candidates: candidates.clone(),
        ..settings.scheduler.clone()
    };
    supervise("scheduler", progress, ctx, move |daemon_ctx| {
        let config = config.clone();
        let channel = channel.clone();
        async move { scheduler::start(&config, channel, daemon_ctx).await }
    });

    let signing =
        controller_manager::SigningConfig { cert: pki_file("ca.crt"), key: pki_file("ca.key") };
    let config = controller_manager::Config {
        leader_elect,
        identity,
        candidates,
        signing,
        tls,
        ..settings.controller_manager.clone()
    };

    let channel = server.channel(User::authenticated("system:kube-controller-manager", &[]));
    let ca = ca.to_owned();
    supervise("controller-manager", progress, ctx, move |daemon_ctx| {
        let config = config.clone();
        let channel = channel.clone();
        let ca = ca.clone();
        async move { controller_manager::start(&config, channel, &ca, daemon_ctx).await }
    });
}
