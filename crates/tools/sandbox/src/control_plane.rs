//! Starts the store, API server, scheduler, controller manager and node simulator in this process.
//!
//! They are connected in memory and elect no leaders. The only socket is the API server's.

use std::path::Path;
use std::time::Duration;

use anyhow::Context as _;
use apiserver::{LocalAgents, Server};
use auth::User;
use auth::token::TokenSigner;
use client::Client;
use daemon::net::server::Transport;
use daemon::net::tls::ClientTls;
use daemon::{Channel, Context, ListenAddress};

use crate::credentials::Credentials;

/// The names of the nodes are this prefix and a number from 0.
pub(crate) const NODE_PREFIX: &str = "node-";

/// Contains the simulator's pod IPs, and has a /24 for each of 4,096 nodes.
const POD_CIDR: &str = "10.128.0.0/12";

/// The store's quota. It is lower than usual because the files may be in memory.
pub(crate) const STORE_QUOTA_BYTES: u64 = 2 << 30;

/// Average time for a simulated pod to start or terminate.
const POD_TRANSITION_TIME: Duration = Duration::from_millis(20);

/// Average run time of a simulated pod that exits, such as a Job's.
const POD_RUN_TIME: Duration = Duration::from_millis(500);

const LEASE_RENEW_INTERVAL: Duration = Duration::from_secs(10);

/// The administrator's access to a running control plane.
pub(crate) struct ControlPlane {
    /// An in-memory connection.
    pub(crate) client: Client,
    pub(crate) url: String,
    pub(crate) tls: Option<ClientTls>,
}

/// Starts all daemons and writes the kubeconfig. The failure of a daemon cancels `ctx`.
pub(crate) async fn start(
    dir: &Path,
    credentials: &Credentials,
    nodes: usize,
    ctx: &Context,
) -> anyhow::Result<ControlPlane> {
    let signing_key = ctx.tasks.spawn_blocking(TokenSigner::generate_key);
    let store = open_store(dir, ctx).await?;

    // The kernel picks the port and the listener stays open, so no other process can take it.
    let listener = daemon::net::server::bind("127.0.0.1:0", Transport::Tls).await?;
    let address = listener.local_addr()?;
    let url = format!("https://{address}");
    credentials.write_kubeconfig(&url)?;

    let mut config = apiserver::Config {
        listen: address,
        tls: credentials.tls_files("apiserver"),
        metrics_api: false,
        ..apiserver::Config::default()
    };
    config.authentication.anonymous = false;
    config.tokens.key = Some(credentials.write("sa.key", &signing_key.await??)?);

    tracing::info!(url, "starting the API server");
    let server = apiserver::open(&config, store, &LocalAgents::default(), ctx).await?;
    let serving = server.clone();
    ctx.tasks.spawn_critical("API server", async move { serving.serve(&config, listener).await });
    ctx.health.started();

    let admin = server.channel(User::authenticated("ironclad:sandbox", &[auth::identity::MASTERS]));
    start_controller_manager(&server, credentials, ctx)?;
    start_scheduler(&server, ctx);
    ctx.tasks.spawn_loop("access grants", access_grants::run(admin.clone(), ctx.clone()));
    if nodes > 0 {
        let simulation = simulator::start(simulator_config(nodes), admin.clone(), ctx.clone());
        ctx.tasks.spawn_critical("node simulator", simulation);
    }

    let tls = credentials.tls_files("admin").client()?;
    Ok(ControlPlane { client: Client::new(admin, "ironclad"), url, tls })
}

/// Returns a context with separate metrics, whose tasks still belong to the sandbox.
pub(crate) fn daemon_context(name: &'static str, ctx: &Context) -> Context {
    Context { metrics: ctx.metrics.for_embedded_daemon(name), ..ctx.clone() }
}

async fn open_store(dir: &Path, ctx: &Context) -> anyhow::Result<Channel> {
    let data_dir = dir.join("store");
    let config =
        store::Config { data_dir, quota_bytes: STORE_QUOTA_BYTES, ..store::Config::default() };

    let ctx = daemon_context("store", ctx);
    let store = store::open(&config, &ctx).await.context("cannot open the store")?;
    Ok(daemon::net::channel::in_memory(store.routes(), ()))
}

fn start_scheduler(server: &Server, ctx: &Context) {
    let config = scheduler::Config {
        leader_elect: false,
        metrics_listen: ListenAddress::NONE,
        ..scheduler::Config::default()
    };

    let channel = server.channel(User::authenticated("system:kube-scheduler", &[]));
    let daemon_ctx = daemon_context("scheduler", ctx);
    ctx.tasks.spawn_critical("scheduler", async move {
        scheduler::start(&config, channel, daemon_ctx).await
    });
}

fn start_controller_manager(
    server: &Server,
    credentials: &Credentials,
    ctx: &Context,
) -> anyhow::Result<()> {
    let signer = credentials.tls_files("ca");
    let config = controller_manager::Config {
        leader_elect: false,
        metrics_listen: ListenAddress::NONE,
        pod_cidr: POD_CIDR.parse()?,
        // The status of LoadBalancer Services is left to the test.
        load_balancer: false,
        signing: controller_manager::SigningConfig { cert: signer.cert, key: signer.key },
        ..controller_manager::Config::default()
    };

    let channel = server.channel(User::authenticated("system:kube-controller-manager", &[]));
    let ca = credentials.ca().to_owned();
    let daemon_ctx = daemon_context("controller-manager", ctx);
    ctx.tasks.spawn_critical("controller manager", async move {
        controller_manager::start(&config, channel, &ca, daemon_ctx).await
    });
    Ok(())
}

fn simulator_config(count: usize) -> simulator::Config {
    simulator::Config {
        count,
        prefix: NODE_PREFIX.to_owned(),
        cpu: "32".to_owned(),
        memory: "128Gi".to_owned(),
        pods: 110,
        zones: 3,
        start: POD_TRANSITION_TIME,
        stop: POD_TRANSITION_TIME,
        run: POD_RUN_TIME,
        failing: 0,
        renew: LEASE_RENEW_INTERVAL,
        seed: 1,
        watches_per_node: false,
        keep: true,
    }
}
