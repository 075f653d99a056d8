//! Runs the control plane, and optionally a node, in one process with in-memory connections.

use std::net::{IpAddr, Ipv4Addr, SocketAddr};
use std::path::Path;
use std::time::Duration;

use anyhow::Context as _;
use apiserver::{LocalAgents, Server};
use auth::User;
use auth::cert_dir::{API_HOSTS, CertDir};
use auth::pki::Subject;
use client::{Client, Patch};
use daemon::net::server::Transport;
use daemon::net::tls::ServerTls;
use daemon::{Backoff, Channel, Context};
use k8s_openapi::api::core::v1::ConfigMap;
use serde_json::json;

use crate::data_dir::DataDir;
use crate::identity::{self, EmptyStore};
use crate::node_components::{self, ApiServerHandle, InProcessApiServer, NodeConfig};
use crate::options::ControlPlaneOptions;
use crate::progress::Progress;
use crate::supervisor::supervise;
use crate::{apiserver_endpoints, host_address, kubeconfig, store_membership};

/// Long waits recheck the wall clock at this interval, because it may be adjusted or the host
/// suspended.
const CLOCK_RECHECK_INTERVAL: Duration = Duration::from_secs(600);
const PUBLISH_INITIAL_BACKOFF: Duration = Duration::from_millis(100);
const PUBLISH_MAX_BACKOFF: Duration = Duration::from_secs(10);

/// Runs the cluster until shutdown. `initial_cluster` lists the store members when this host joins
/// an existing control plane.
pub(crate) async fn run(
    args: &ControlPlaneOptions,
    initial_cluster: Option<&str>,
    data_dir: &DataDir,
    progress: &Progress,
    ctx: Context,
) -> anyhow::Result<()> {
    let pki = identity::open_pki(&data_dir.pki(), &ctx)?;
    pki.ensure_component_credentials()?;
    let wants_node = !args.no_node && !args.api_only;
    let mut addresses = host_address::host_addresses(&args.service_cidr);

    // A host that listens on all addresses may be joined by other hosts.
    let advertise_address =
        addresses.first().copied().filter(|_| args.api_listen.ip().is_unspecified());
    if addresses.is_empty() && wants_node {
        addresses =
            node_components::assign_fallback_addresses(&args.pod_cidr, data_dir, &ctx).await?;
    }

    reissue_serving_certificate(&pki, args, &addresses)?;
    let config = api_config(args, data_dir, &addresses);
    let listener = daemon::net::server::bind(&config.listen, Transport::Tls).await?;

    let empty_store = if args.accept_data_loss {
        identity::check_data_loss_is_acceptable(data_dir)?;
        EmptyStore::Accept
    } else {
        EmptyStore::Reject
    };

    progress.starting("store");
    let store = open_store(args, advertise_address, initial_cluster, data_dir, &ctx).await?;
    identity::verify(data_dir, store.clone(), empty_store, &ctx).await?;
    progress.running("store");

    progress.starting("API server");
    let agents = LocalAgents::default();
    let server = apiserver::open(&config, store, &agents, &ctx).await?;
    ctx.tasks.spawn_critical("API server", {
        let server = server.clone();
        let config = config.clone();
        async move { server.serve(&config, listener).await }
    });
    let url = write_admin_kubeconfig(&pki, args, data_dir)?;
    progress.running("API server");

    if !args.api_only {
        start_scheduler_and_controllers(
            args,
            advertise_address,
            data_dir,
            pki.ca(),
            &server,
            progress,
            &ctx,
        );
    }

    // Publish what joining hosts need to know about the cluster.
    let host = addresses.first().copied().unwrap_or(args.api_listen.ip());
    let external_url = format!("https://{}", SocketAddr::new(host, args.api_listen.port()));
    let pod_cidr = &args.pod_cidr;
    let service_cidr = &args.service_cidr;
    let pools = &args.load_balancer_pools;
    let info = cluster_info_config_map(&external_url, pki.ca(), pod_cidr, service_cidr, pools)?;
    ctx.tasks.spawn(publish_cluster_info(info, server.channel(admin_user()), ctx.clone()));
    if advertise_address.is_some() {
        track_api_servers(&server, data_dir.clone(), &ctx);
    }

    // Start the Ingress controller and the node, which reach the API server in memory.
    if wants_node {
        let containerd = args.containerd_address.as_deref().map(path_text);
        let node_config = NodeConfig {
            name: data_dir.node_name(args.node_name.as_deref())?,
            server: external_url,
            addresses,
            pod_cidr: args.pod_cidr.clone(),
            service_cidr: args.service_cidr.clone(),
            containerd: containerd.unwrap_or_default(),
            proxy_mode: args.proxy_mode,
        };

        let serving = advertise_address
            .map(|_| node_serving_tls(&pki, &node_config.name, &node_config.addresses))
            .transpose()?;
        start_ingress(
            &server,
            data_dir.settings("ingress")?,
            &node_config.addresses,
            progress,
            &ctx,
        );

        let api_server = ApiServerHandle::InProcess(InProcessApiServer {
            server: server.clone(),
            agents,
            serving,
        });
        node_components::start(&node_config, &api_server, data_dir, progress, &ctx).await?;
    }

    ctx.health.started();
    tracing::info!(url, kubeconfig = %data_dir.kubeconfig().display(), "cluster started");
    run_until_cert_renewal(&pki, &ctx).await
}

/// Issues a new certificate for the API server. Runs on every start, because the host's addresses
/// may have changed.
fn reissue_serving_certificate(
    pki: &CertDir,
    args: &ControlPlaneOptions,
    addresses: &[IpAddr],
) -> anyhow::Result<()> {
    let mut hosts: Vec<String> = API_HOSTS.iter().map(ToString::to_string).collect();
    hosts.extend(addresses.iter().map(ToString::to_string));
    hosts.push(args.api_listen.ip().to_string());
    hosts.push(
        node_components::service_address(&args.service_cidr, node_components::API_OFFSET)?
            .to_string(),
    );
    pki.reissue_certificate("apiserver", &Subject::client("kube-apiserver", None).serving(hosts))?;
    Ok(())
}

/// Writes the admin kubeconfig for clients on this host, and returns its server URL.
fn write_admin_kubeconfig(
    pki: &CertDir,
    args: &ControlPlaneOptions,
    data_dir: &DataDir,
) -> anyhow::Result<String> {
    let admin = pki.ensure_certificate("admin", &Subject::client("kubernetes-admin", None))?;
    let mut local_endpoint = args.api_listen;
    if local_endpoint.ip().is_unspecified() {
        local_endpoint.set_ip(Ipv4Addr::LOCALHOST.into());
    }

    let url = format!("https://{local_endpoint}");
    kubeconfig::write(&data_dir.kubeconfig(), &url, pki.ca(), &admin)?;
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

/// Waits for shutdown. Fails if a certificate needs renewal first, so that the process restarts.
/// Pods keep running.
async fn run_until_cert_renewal(pki: &CertDir, ctx: &Context) -> anyhow::Result<()> {
    let renewal_time = pki.next_renewal().unwrap_or(i64::MAX);
    let waited = ctx.shutdown.run_until_cancelled(async {
        while let Ok(remaining_s @ 1..) = u64::try_from(renewal_time - ctx.clock.now().as_second())
        {
            tokio::time::sleep(Duration::from_secs(remaining_s).min(CLOCK_RECHECK_INTERVAL)).await;
        }
    });

    let is_due = waited.await.is_some();
    ctx.shutdown.cancel();
    ctx.tasks.join().await?;
    anyhow::ensure!(!is_due, "certificates are due for renewal, which happens at the next start");

    Ok(())
}

/// The namespace of `cluster-info`, the public ConfigMap that joining nodes read. It has kubeadm's
/// format plus the cluster's CIDRs.
pub const CLUSTER_INFO_NAMESPACE: &str = "kube-public";
/// The name of that ConfigMap.
pub const CLUSTER_INFO: &str = "cluster-info";
/// The keys of `cluster-info` that Ironclad adds to kubeadm's format.
pub(crate) const POD_CIDR_KEY: &str = "podCIDR";
pub(crate) const SERVICE_CIDR_KEY: &str = "serviceCIDR";
pub(crate) const LOAD_BALANCER_POOLS_KEY: &str = "loadBalancerPools";

/// Builds the `cluster-info` ConfigMap. `server` is the URL that other hosts use, and `ca` is the
/// CA certificate in PEM.
pub(crate) fn cluster_info_config_map(
    server: &str,
    ca: &str,
    pod_cidr: &str,
    service_cidr: &str,
    pools: &[String],
) -> anyhow::Result<ConfigMap> {
    let kubeconfig = kubeconfig::without_credentials(server, ca).to_string();
    Ok(serde_json::from_value(json!({
        "metadata": {"namespace": CLUSTER_INFO_NAMESPACE, "name": CLUSTER_INFO},
        "data": {
            "kubeconfig": kubeconfig, POD_CIDR_KEY: pod_cidr, SERVICE_CIDR_KEY: service_cidr,
            LOAD_BALANCER_POOLS_KEY: pools.join(","),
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
        match client.patch::<ConfigMap>(CLUSTER_INFO_NAMESPACE, CLUSTER_INFO, "", patch).await {
            Ok(_) => return,
            Err(error) => tracing::info!(%error, "failed to publish cluster-info, will retry"),
        }

        tokio::time::sleep(backoff.delay()).await;
    }
}

fn admin_user() -> User {
    User::authenticated("kubernetes-admin", &[auth::identity::MASTERS])
}

/// Builds the configuration of the in-process API server.
fn api_config(
    args: &ControlPlaneOptions,
    data_dir: &DataDir,
    addresses: &[IpAddr],
) -> apiserver::Config {
    let pki_file = |name: &str| data_dir.pki().join(name).display().to_string();
    let tls = |name: &str| daemon::net::tls::TlsFiles {
        ca: pki_file("ca.crt"),
        cert: pki_file(&format!("{name}.crt")),
        key: pki_file(&format!("{name}.key")),
    };

    let listens_on_all = args.api_listen.ip().is_unspecified();
    let advertise = addresses.first().filter(|_| listens_on_all).map(ToString::to_string);
    let wildcard = node_components::wildcard_address(addresses, args.api_listen.port());

    apiserver::Config {
        listen: if listens_on_all { wildcard } else { args.api_listen }.to_string(),
        advertise: advertise.unwrap_or_default(),
        tls: tls("apiserver"),
        node: tls("apiserver"),
        service_cidr: args.service_cidr.clone(),
        // Without nodes there are no resource metrics.
        metrics_api: !args.api_only,
        tokens: apiserver::TokenConfig {
            key: pki_file("sa.key"),
            file: args.token_file.as_deref().map(path_text).unwrap_or_default(),
            ..apiserver::TokenConfig::default()
        },
        ..apiserver::Config::default()
    }
}

fn path_text(path: &Path) -> String {
    path.display().to_string()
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
    let subject = crate::credentials::node_subject(node).serving([node]);
    let subject = subject.serving(addresses.iter().map(ToString::to_string));
    let pair = pki.reissue_certificate("node-serving", &subject)?;
    let client_ca = Some(pki.ca().to_owned());
    Ok(ServerTls { cert: pair.cert, key: pair.key, client_ca, client_required: true })
}

/// Opens the embedded store, or connects to `--store-endpoints`. `advertise_address` is where other
/// hosts reach it.
async fn open_store(
    args: &ControlPlaneOptions,
    advertise_address: Option<IpAddr>,
    initial_cluster: Option<&str>,
    data_dir: &DataDir,
    ctx: &Context,
) -> anyhow::Result<Channel> {
    if let Some(endpoints) = &args.store_endpoints {
        return daemon::net::channel::connect(endpoints, None);
    }

    let mut config = match advertise_address {
        Some(own_address) => {
            store_membership::store_config(data_dir, own_address, initial_cluster, ctx)?
        }
        None => ::store::Config {
            data_dir: data_dir.store_dir().display().to_string(),
            ..::store::Config::default()
        },
    };
    config.accept_data_loss = args.accept_data_loss;

    let store = ::store::open(&config, ctx).await.context("cannot open the store")?;
    let channel = daemon::net::channel::in_memory(store.routes(), ());
    if let Some(own_address) = advertise_address {
        ctx.tasks.spawn(crate::leave::record_members(store.clone(), data_dir.clone(), ctx.clone()));
        ::store::serve(&store, &config.client, ctx)
            .await
            .context("cannot serve the store to other hosts")?;

        if initial_cluster.is_some() {
            store_membership::wait_until_promoted(channel.clone(), data_dir, own_address, ctx)
                .await?;
        }

        ctx.tasks.spawn(store_membership::sync_peer_url(channel.clone(), own_address, ctx.clone()));
    }

    Ok(channel)
}

/// Starts the scheduler and controller manager under supervision, each with its own identity.
fn start_scheduler_and_controllers(
    args: &ControlPlaneOptions,
    advertise_address: Option<IpAddr>,
    data_dir: &DataDir,
    ca: &str,
    server: &Server,
    progress: &Progress,
    ctx: &Context,
) {
    let user = |scheduler_identity: &str| User::authenticated(scheduler_identity, &[]);
    let channel = server.channel(user("system:kube-scheduler"));

    // Use leader election if other hosts may join. A stable identity lets this host resume its
    // lease after a restart.
    let leader_elect = advertise_address.is_some();
    let identity = advertise_address.map(|a| a.to_string()).unwrap_or_default();
    let profiles = args.scheduler_profiles.as_deref().map(path_text).unwrap_or_default();
    let scheduler_identity = identity.clone();

    supervise("scheduler", progress, ctx, move |daemon_ctx| {
        let config = scheduler::Config {
            leader_elect,
            identity: scheduler_identity.clone(),
            profiles: profiles.clone(),
            ..scheduler::Config::default()
        };

        let channel = channel.clone();
        async move { scheduler::start(&config, channel, daemon_ctx).await }
    });

    let channel = server.channel(user("system:kube-controller-manager"));
    let ca = ca.to_owned();
    let pod_cidr = args.pod_cidr.clone();
    let pools = args.load_balancer_pools.clone();
    let pki_file =
        |scheduler_identity: &str| data_dir.pki().join(scheduler_identity).display().to_string();
    let local_path =
        data_dir.dir().join(crate::data_dir::LOCAL_PATH_DIRECTORY).display().to_string();
    let signing =
        controller_manager::SigningConfig { cert: pki_file("ca.crt"), key: pki_file("ca.key") };

    supervise("controller-manager", progress, ctx, move |daemon_ctx| {
        let config = controller_manager::Config {
            pod_cidr: pod_cidr.clone(),
            load_balancer_pools: pools.clone(),
            leader_elect,
            identity: identity.clone(),
            signing: signing.clone(),
            local_path: local_path.clone(),
            ..controller_manager::Config::default()
        };

        let channel = channel.clone();
        let ca = ca.clone();
        async move { controller_manager::start(&config, channel, &ca, daemon_ctx).await }
    });
}
