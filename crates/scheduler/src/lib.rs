//! The scheduler: assigns pending pods to nodes. Upstream: `pkg/scheduler` (kube-scheduler).
//!
//! A scheduling cycle runs the filter plugins against a `Snapshot` of the cluster, ranks the
//! feasible nodes with the score plugins, and tries preemption if no node is feasible. These steps
//! are pure functions. Informer events keep the snapshot up to date and requeue the pods that they
//! may make schedulable.
//!
//! `framework` defines the plugin traits and the snapshot, `plugins` has one module per plugin,
//! `algorithm` runs them for one pod, and `dra` allocates devices.
//!
//! `schedule_one` is the I/O loop: it pops pods from the scheduling queue, binds them in batches,
//! which `binding_queue` forms, and reports scheduling failures. `explain` tells users why a pod is
//! pending. Profiles are read from a `KubeSchedulerConfiguration` file.

use anyhow::Context as _;
use client::Client;
use client::leader_election::{LeaderElectionConfig, run_as_leader};
use daemon::metrics::track_certificates;
use daemon::{Channel, Context, DaemonFuture};
use secure_serving::SecureServing;
use tokio_util::sync::CancellationToken;

pub mod algorithm;
mod binding_queue;
pub mod cache;
pub mod config;
pub mod dra;
pub mod event_handlers;
pub mod explain;
pub mod extender;
pub mod framework;
mod metrics;
pub mod plugins;
pub mod queue;
mod schedule_one;

use cache::LeaderCache;
pub use config::Config;
use config::kube_scheduler::SchedulerConfiguration;
use explain::server;

/// The `main` function of `ironclad-scheduler`.
pub fn main() -> std::process::ExitCode {
    daemon::start("scheduler", run)
}

/// Connects to the API server and runs the scheduler until shutdown.
///
/// # Errors
///
/// Fails if the configuration is invalid.
pub async fn run(config: Config, ctx: Context) -> anyhow::Result<()> {
    let tls = config
        .tls
        .client()?
        .context("tls.ca is not set: the API server's CA certificate is required")?;

    let channel = config.server.connect(Some(&tls)).context("server")?;
    start(&config, channel, ctx).await
}

/// Runs the scheduler over an existing gRPC `channel` to the API server.
///
/// # Errors
///
/// Fails if the `KubeSchedulerConfiguration` file or `metrics_tls` is invalid. All other failures
/// are retried.
pub fn start(config: &Config, channel: Channel, ctx: Context) -> DaemonFuture<'_> {
    Box::pin(run_with_leader_election(config, channel, ctx))
}

/// Starts the explain server, then schedules pods, under leader election if that is enabled.
async fn run_with_leader_election(
    config: &Config,
    channel: Channel,
    ctx: Context,
) -> anyhow::Result<()> {
    let client = Client::new(channel.clone(), "kube-scheduler").with_metrics(&ctx);
    let configuration = config.load_configuration()?;
    let leader_cache = LeaderCache::default();

    track_certificates(&ctx.metrics, config.tls.certificates());
    let serving = SecureServing {
        setting: "scheduler.metrics_listen",
        address: config.metrics_listen,
        files: &config.metrics_tls,
        cluster_ca: config.tls.ca.as_deref(),
    };
    serving.start(&client, &ctx)?;

    let explain_server = server::run(
        channel,
        client.clone(),
        configuration.clone(),
        leader_cache.clone(),
        ctx.clone(),
    );
    ctx.tasks.spawn_critical("explain-server", explain_server);
    ctx.health.started();

    if !config.leader_elect {
        run_scheduler(client, configuration, leader_cache, ctx.clone(), ctx.shutdown.clone()).await;
        return Ok(());
    }

    let identity = config.identity.as_deref().unwrap_or_default();
    let election = LeaderElectionConfig::among_hosts("kube-scheduler", identity, &client, &ctx)
        .with_lease_seconds(config.leader_elect_lease_duration_s);
    let leader_client = client.clone();
    let leader_ctx = ctx.clone();

    run_as_leader(&client, &election, &ctx, move |leading| {
        run_scheduler(
            leader_client.clone(),
            configuration.clone(),
            leader_cache.clone(),
            leader_ctx.clone(),
            leading,
        )
    })
    .await;

    Ok(())
}

/// Starts the informers and the scheduling loop, and runs them until `leading` is cancelled.
async fn run_scheduler(
    client: Client,
    configuration: SchedulerConfiguration,
    leader_cache: LeaderCache,
    ctx: Context,
    leading: CancellationToken,
) {
    // The informers stop when leadership is lost.
    let leader_ctx = ctx.scoped(leading.clone());
    let cache = event_handlers::build_informers(&client, !configuration.extenders.is_empty())
        .start(&leader_ctx);
    schedule_one::run(client, cache, configuration, leader_cache, leader_ctx, leading).await;
}
