//! Runs a host's plan in one process.
//!
//! The daemons reach each other in memory (`control_plane`, `node`). DNS and Ingress are `children`,
//! so that applications outlive this process. `supervisor` restarts a daemon that fails, and the
//! process itself for a reload. `watchdog` restarts a detached process that crashes.

pub(crate) mod children;
mod control_plane;
mod embedded;
mod node;
pub(crate) mod supervisor;
pub(crate) mod watchdog;

use std::fs::File;

use daemon::Context;
use futures::FutureExt as _;
use host::data_dir::{DataDir, write_if_changed};
use host::layout::Layout;
use host::settings::Overrides;
use host_agent::{HostAgent, api_vip, ingress_vip};
use tokio::sync::watch;

use crate::config::HostConfig;
use crate::host_checks::HostChecker;
use crate::plan::{Daemon, HostPlan};
use crate::progress::Progress;
use crate::status::HostProber;
use crate::{node_state, preflight, readiness, settings_attempt, settings_snapshot, startup};
use control_plane::ControlPlane;
use embedded::supervise;

/// How `ironclad up` or `ironclad join` runs the daemons.
#[derive(Debug, Clone, Copy, Default)]
pub struct RunOptions {
    /// Run in the background, and return once the host is ready.
    pub detach: bool,
    /// Start even if the store has lost acknowledged writes, and continue with the remaining data.
    pub accept_data_loss: bool,
}

/// Loads the settings for `up` or `join`. A restarted process ignores `flags`: it saved them at its
/// first start, and `ironclad restart` may have changed the saved flags since.
pub(crate) fn load_config(data_dir: &DataDir, flags: &Overrides) -> anyhow::Result<HostConfig> {
    let has_flags = flags.config.is_some() || !flags.set.is_empty() || !flags.unset.is_empty();
    let is_service = Layout::of(data_dir) == Layout::OneUnit && !has_flags;

    match host::process::is_restart() || is_service {
        true => settings_snapshot::load_unattended(data_dir),
        false => HostConfig::load(data_dir, flags),
    }
}

/// Fails if systemd runs the host, unless this is the command of its single service.
pub(crate) fn check_layout(data_dir: &DataDir, options: RunOptions) -> anyhow::Result<()> {
    let layout = Layout::of(data_dir);
    anyhow::ensure!(
        layout == Layout::Process || (layout == Layout::OneUnit && !options.detach),
        daemon::PermanentError(
            "systemd runs this host. Repeat this command with 'ironclad install', which also \
             starts it."
                .to_owned()
        )
    );
    Ok(())
}

/// Runs a host that has passed the preflight checks until it stops or, with `detach`, until it is ready.
pub(crate) fn launch(config: &HostConfig, options: RunOptions) -> anyhow::Result<()> {
    let settings = &config.settings;
    let data_dir = &settings.data_dir;
    data_dir.prepare()?;
    store_backup::upgrade::back_up_if_upgrading(settings)?;

    let previous_flags = std::fs::read_to_string(data_dir.flags_file());
    let has_new_flags = settings.save_flags()? && data_dir.has_cluster();
    if !options.detach {
        return supervisor::run(config, |config, requests, ctx| {
            run(config, options, requests, ctx)
        });
    }

    // Flags with which the process exits at once must not break the next start.
    let ready = readiness::wait_until_ready(data_dir, readiness::DETACH_TIMEOUT);
    let outcome = supervisor::detach(data_dir, ready);
    if outcome.is_err() && has_new_flags && data_dir.running_pid().is_none() {
        write_if_changed(&data_dir.flags_file(), previous_flags.as_deref().unwrap_or("{}"))?;
        host::warning!("the start failed, so the new flags were not saved");
    }
    outcome
}

/// Starts a stopped host in the background with its saved flags, and waits until it is ready.
pub(crate) fn start_detached(data_dir: &DataDir) -> anyhow::Result<()> {
    let verb = if data_dir.join_config_file().exists() { "join" } else { "up" };
    let mut command = host::process::self_command_as("ironclad");
    command.args([verb, "--detach", "--data-dir"]).arg(data_dir.dir());
    let mut command = tokio::process::Command::from(command);
    let output = daemon::block_on(readiness::unless_crash_loop(data_dir, async {
        Ok(command.kill_on_drop(true).output().await?)
    }))?;

    let errors = format!("\n{}", String::from_utf8_lossy(&output.stderr));
    let reason = errors.split_once("\nerror: ").map_or(&*errors, |(_, reason)| reason);
    anyhow::ensure!(output.status.success(), "{}", reason.trim());
    Ok(())
}

/// Waits until no other command restarts or stops the process. The lock lasts until the file is
/// dropped. There is none before the first start, or if a full disk has no room for it.
pub(crate) fn lock(data_dir: &DataDir) -> Option<File> {
    let file = daemon::private_files::append(&data_dir.plan_dir().join("restart.lock")).ok()?;

    if file.try_lock().is_err() {
        host::progress!("Waiting for another restart to finish.");
        file.lock().ok()?;
    }
    Some(file)
}

/// Stops the process and its children, if they are running. Pods keep running.
pub(crate) fn stop(data_dir: &DataDir) -> anyhow::Result<()> {
    if let Some(pid) = data_dir.running_pid() {
        supervisor::stop(data_dir, pid)?;
    }

    // They are still there if the process had crashed.
    daemon::block_on(children::stop_all(data_dir))
}

/// Runs the daemons until shutdown. Returns a [`host_agent::Reload`] earlier if they must restart.
async fn run(
    config: HostConfig,
    options: RunOptions,
    requests: supervisor::Requests,
    ctx: Context,
) -> anyhow::Result<()> {
    let data_dir = &config.settings.data_dir;
    let progress = readiness::track_progress(data_dir, &ctx);
    settings_attempt::fail_at_deadline(data_dir.clone(), &ctx);
    let plan = prepare(&config, &ctx).await?;

    // A node with a saved zone serves DNS queries while the control plane starts. Without a quorum,
    // that takes until the other members are back.
    let zone_file = plan.dns.as_ref().and_then(|dns| dns.zone_file.as_ref());
    let has_saved_zone = zone_file.is_some_and(|file| file.exists());
    if has_saved_zone {
        children::start(&plan, Daemon::Dns, &progress, &ctx).await?;
    }

    // The same goes for saved routes.
    let state_file = plan.ingress.as_ref().and_then(|ingress| ingress.state_file.as_ref());
    let has_saved_routes = state_file.is_some_and(|file| file.exists());
    if has_saved_routes {
        children::start(&plan, Daemon::Ingress, &progress, &ctx).await?;
    }

    let own_api_server = start_virtual_ips(&plan, requests, &progress, &ctx);
    let control_plane = ControlPlane::start(&plan, options, &progress, &ctx).await?;
    let agent = start_host_agent(&plan, control_plane.as_ref(), &progress, &ctx)?;
    own_api_server.send_replace(agent.own_api_server());
    node::start(&plan, control_plane, agent.worker_credentials(), &progress, &ctx);

    if !has_saved_routes {
        children::start(&plan, Daemon::Ingress, &progress, &ctx).await?;
    }
    if !has_saved_zone {
        // A worker's DNS certificate works only after its Node is registered.
        if let Some(credentials) = agent.worker_credentials() {
            ctx.shutdown.run_until_cancelled(credentials.wait_for_registration()).await;
        }
        children::start(&plan, Daemon::Dns, &progress, &ctx).await?;
    }

    // Under systemd, `ironclad install` does this once it has seen the whole change succeed.
    if plan.layout == Layout::Process {
        let progress = progress.clone();
        let settings = plan.settings.clone();
        ctx.tasks.spawn(ctx.shutdown.clone().run_until_cancelled_owned(async move {
            progress.wait_until_all_running().await;
            settings_snapshot::record_applied(&settings);
        }));
    }

    if !ctx.shutdown.is_cancelled() {
        ctx.health.started();
        tracing::info!(data_dir = %data_dir.dir().display(), "cluster started");
    }

    let reload = async {
        let reason = agent.wait_for_reload(preflight::check_cluster_settings, &ctx).await;
        startup::wait_for_valid_settings(data_dir).await;
        reason
    };
    let reason = ctx.shutdown.run_until_cancelled(reload).await;

    ctx.shutdown.cancel();
    ctx.tasks.join().await?;
    reason.map_or(Ok(()), |reason| Err(reason.into()))
}

/// Prepares the host for a start of all its daemons, and returns its plan.
async fn prepare(config: &HostConfig, ctx: &Context) -> anyhow::Result<HostPlan> {
    let plan = startup::prepare(config, Layout::of(&config.settings.data_dir))?;
    node_state::prepare_network(&plan, ctx).await?;
    if plan.apiserver.is_some() {
        pki::issue::reissue_api_certificate(&plan.settings, &plan.host)?;
    }

    for service in plan.services() {
        service.record_start(&plan);
    }
    Ok(plan)
}

fn start_host_agent(
    plan: &HostPlan,
    control_plane: Option<&ControlPlane>,
    progress: &Progress,
    ctx: &Context,
) -> anyhow::Result<HostAgent> {
    let agent = match control_plane {
        Some(local) => HostAgent::start_with(&plan.host_agent, local.agent_connections(), ctx)?,
        None => HostAgent::start(&plan.host_agent, ctx)?,
    };

    let supervised = progress.clone();
    let prober =
        HostProber::of_process(plan, move || supervised.report(true), agent.own_api_server());
    let checker = HostChecker::new(plan.data_dir(), Some(plan), agent.own_api_server(), ctx);
    agent.start_reporting(prober, checker, ctx);

    Ok(agent)
}

/// Starts the elections, which must not wait for a quorum. Returns where to put the channel to the
/// host's own API server.
fn start_virtual_ips(
    plan: &HostPlan,
    requests: supervisor::Requests,
    progress: &Progress,
    ctx: &Context,
) -> watch::Sender<Option<daemon::Channel>> {
    let (own_api_server, channel) = watch::channel(None);
    let cluster = plan.settings.cluster.clone();

    if plan.apiserver.is_some()
        && let Some(address) = cluster.api_vip
    {
        supervise("api-vip", progress, ctx, move |daemon_ctx| {
            api_vip::start(address, channel.clone(), &daemon_ctx);
            daemon_ctx.health.started();
            daemon_ctx.shutdown.cancelled_owned().map(Ok)
        });
    }

    if ingress_vip::is_needed(&plan.host_agent) {
        let data_dir = plan.data_dir().clone();
        supervise("ingress-vip", progress, ctx, move |daemon_ctx| {
            let requests = requests.clone();
            let data_dir = data_dir.clone();
            let keeps_serving = async move { !requests.include_children(&data_dir) };

            ingress_vip::start(cluster.clone(), keeps_serving, &daemon_ctx);
            daemon_ctx.health.started();
            daemon_ctx.shutdown.cancelled_owned().map(Ok)
        });
    }
    own_api_server
}
