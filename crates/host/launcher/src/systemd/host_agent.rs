//! `ironclad-host-agent`: runs the host agent as a service of its own.
//!
//! When the host's daemons must restart, the agent exits. systemd prepares the host and starts the
//! agent again, which then restarts every other service that no longer matches the plan. An
//! interruption at any point therefore loses nothing.

use std::process::Stdio;
use std::time::Duration;

use anyhow::ensure;
use daemon::{Backoff, Context};
use host::data_dir::DataDir;
use host_agent::{Config, HostAgent, api_vip, ingress_vip};
use tokio::sync::watch;

use super::prepare::RESTART_OUTDATED;
use crate::host_checks::HostChecker;
use crate::plan::Daemon;
use crate::status::{self, HostProber};
use crate::{preflight, settings_attempt, startup};

const RETRY_INITIAL: Duration = Duration::from_secs(5);
const RETRY_MAX: Duration = Duration::from_secs(300);

/// The other hosts take the address over after little more than this.
const SYSTEMCTL_TIMEOUT: Duration = Duration::from_secs(1);

/// Runs the daemon until shutdown, or until the host's daemons must restart.
pub(crate) async fn run(config: Config, ctx: Context) -> anyhow::Result<()> {
    daemon::net::tls::install_provider();
    let agent = HostAgent::start(&config, &ctx)?;
    if let Some((address, channel)) = config.cluster.api_vip.zip(agent.own_api_server()) {
        api_vip::start(address, watch::Sender::new(Some(channel)).subscribe(), &ctx);
    }
    if ingress_vip::is_needed(&config) {
        ingress_vip::start(config.cluster.clone(), ingress_keeps_running(), &ctx);
    }
    if let Some(credentials) = agent.worker_credentials() {
        credentials.register_metrics(&ctx.metrics);
    }

    let data_dir = DataDir::new(Some(&config.data_dir));
    let plan = status::service_plan(&data_dir).ok();
    agent.start_reporting(
        HostProber::of_services(&data_dir, plan.as_ref(), agent.own_api_server()),
        HostChecker::new(&data_dir, plan.as_ref(), agent.own_api_server(), &ctx),
        &ctx,
    );

    let metrics_listen = config.backup.metrics_listen;
    daemon::net::health_endpoints::serve_metrics("backup.metrics_listen", metrics_listen, &ctx);
    ctx.health.started();

    let maintenance = async {
        let mut backoff = Backoff::new(RETRY_INITIAL, RETRY_MAX);
        while let Err(error) = restart_outdated_services().await {
            tracing::error!(%error, "failed to restart the outdated services, will retry");
            tokio::time::sleep(backoff.delay()).await;
        }

        let reason = agent.wait_for_reload(preflight::check_cluster_settings, &ctx).await;
        startup::wait_for_valid_settings(&data_dir).await;
        tracing::info!(%reason, "reloading");
    };
    tokio::select! {
        () = maintenance => {}
        () = ctx.shutdown.cancelled() => {}
        reason = settings_attempt::wait_for_deadline(&data_dir) => {
            settings_attempt::reject(&data_dir, reason);
        }
    }

    ctx.shutdown.cancel();
    Ok(())
}

/// Returns whether the Ingress controller's unit is active, and has no job that could stop it.
async fn ingress_keeps_running() -> bool {
    let mut systemctl = tokio::process::Command::new("systemctl");
    systemctl.args([
        "show",
        "--property",
        "ActiveState,Job",
        "--value",
        &Daemon::Ingress.binary_name(),
    ]);
    let output = systemctl.env_remove("NOTIFY_SOCKET").kill_on_drop(true).output();

    let Ok(Ok(output)) = tokio::time::timeout(SYSTEMCTL_TIMEOUT, output).await else {
        return false;
    };
    output.stdout.trim_ascii() == b"active"
}

/// This waits for a lock that `ironclad install` holds while it restarts this very service, so it
/// runs in a child that can be killed.
async fn restart_outdated_services() -> anyhow::Result<()> {
    let command = host::process::self_command_as("ironclad-prepare");
    let mut command = tokio::process::Command::from(command);
    command.arg(RESTART_OUTDATED).stdin(Stdio::null()).kill_on_drop(true);

    let status = command.status().await?;
    ensure!(status.success(), "ironclad-prepare ended with {status}");
    Ok(())
}
