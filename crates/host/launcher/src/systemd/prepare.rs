//! `ironclad-prepare DAEMON`, which each unit runs as root before its daemon starts.
//!
//! It does for one daemon what `ironclad up` does for all of them. A daemon therefore always starts
//! with the host's current settings, addresses and certificates, also at boot.

use std::path::Path;
use std::process::ExitCode;

use anyhow::{Context as _, ensure};
use daemon::{Context, PermanentError};
use host::data_dir::DataDir;
use host::layout::{self, Layout};
use membership::identity::{self, EmptyStore};
use membership::members;
use tokio_util::sync::CancellationToken;

use super::target::{Target, property};
use super::units::{self, TARGET_UNIT};
use super::{binaries, service_users};
use crate::config::HostConfig;
use crate::plan::{Daemon, HostPlan};
use crate::plan_files::{self, BIN_DIR, Service};
use crate::{node_state, settings_snapshot, startup};

/// The argument that, in place of a daemon, restarts the services that do not match the plan.
pub(super) const RESTART_OUTDATED: &str = "--restart-outdated";

/// The entry point of `ironclad-prepare`.
pub(crate) fn main() -> ExitCode {
    daemon::private_files::tighten_umask();
    daemon::net::tls::install_provider();
    let _best_effort = daemon::telemetry::init(&daemon::telemetry::LogConfig::default());

    let argument = std::env::args().nth(1).unwrap_or_default();
    let data_dir = Target::default().data_dir();
    let daemon = Daemon::ALL.into_iter().find(|daemon| daemon.name() == argument);

    let outcome = match daemon {
        Some(daemon) => prepare(&data_dir, daemon),
        None if argument == RESTART_OUTDATED => restart_outdated(&data_dir),
        None => {
            Err(anyhow::anyhow!("expected one of {}", Daemon::ALL.map(Daemon::name).join(", ")))
        }
    };
    let Err(error) = outcome else { return ExitCode::SUCCESS };
    daemon::telemetry::print_fatal_error(&format!("ironclad-prepare: {error:#}"));

    // systemd would repeat this step for ever, whatever its exit status. Without its plan, the daemon
    // itself exits with the status that asks for an operator.
    if let Some(daemon) = daemon.filter(|_| PermanentError::is_cause_of(&error)) {
        let _maybe_missing = std::fs::remove_file(plan_files::file_of(&data_dir, daemon));
        return ExitCode::SUCCESS;
    }
    ExitCode::FAILURE
}

fn load(data_dir: &DataDir) -> anyhow::Result<HostConfig> {
    ensure!(
        Layout::of(data_dir) == Layout::UnitPerDaemon,
        PermanentError("this host has another layout. Run 'ironclad install'".to_owned())
    );

    host::compatibility::check_release(data_dir)?;
    store_backup::recovery::finish_interrupted(data_dir)?;
    settings_snapshot::load_unattended(data_dir)
}

fn prepare(data_dir: &DataDir, daemon: Daemon) -> anyhow::Result<()> {
    data_dir.make_room_to_start();
    let config = load(data_dir)?;
    if daemon == Daemon::Store {
        startup::check_store(&config)?;
    }

    let plan = startup::prepare(&config, Layout::UnitPerDaemon)?;
    ensure!(
        plan.daemons().contains(&daemon),
        PermanentError(format!("the settings turn {} off. Run 'ironclad restart'", daemon.name()))
    );

    daemon::block_on(async {
        let ctx = Context::new(CancellationToken::new());
        node_state::prepare_network(&plan, &ctx).await?;
        if daemon == Daemon::ApiServer { check_cluster(&plan, &ctx).await } else { Ok(()) }
    })?;

    if daemon == Daemon::HostAgent {
        sync_optional_services(&plan)?;
    }

    let _lock = startup::lock(&config)?;
    if daemon == Daemon::ApiServer {
        pki::issue::reissue_api_certificate(&plan.settings, &plan.host)?;
        pki::admin_credentials::write_offline(data_dir, &plan.settings.cluster.local_api_url())?;
    }

    let file = plan.write_file(daemon)?;
    service_users::grant(&plan, daemon, &file)?;
    Service::of(daemon).record_start(&plan);
    Ok(())
}

/// Adds or removes the services that the cluster's `disable` has turned on or off.
///
/// The host agent cannot, because its sandbox has no write access to the binaries.
fn sync_optional_services(plan: &HostPlan) -> anyhow::Result<()> {
    let target = Target::default();
    let is_planned = |daemon: &Daemon| plan.daemons().contains(daemon);
    let installed = layout::installed_services(plan.data_dir());

    let mut changed = vec![Daemon::Dns, Daemon::Ingress];
    changed.retain(|daemon| is_planned(daemon) != installed.contains(&daemon.binary_name()));
    if changed.is_empty() {
        return Ok(());
    }

    // `ironclad install` does this itself.
    let Some(_lock) = target.try_lock() else { return Ok(()) };
    let files = units::render(plan);
    let bin_dir = Path::new(BIN_DIR);

    for daemon in changed {
        let service = daemon.binary_name();
        if is_planned(&daemon) {
            binaries::link_or_copy(
                &bin_dir.join(Daemon::HostAgent.binary_name()),
                &bin_dir.join(&service),
            )?;
        } else {
            target.systemctl(&["stop", &service])?;
        }

        for name in units::all_files() {
            if units::service_of(&name) == service || name == TARGET_UNIT {
                match files.get(&name) {
                    Some(text) => target.write(&target.unit_file(&name), text)?,
                    None => target.remove(&target.unit_file(&name))?,
                };
            }
        }

        target.systemctl(&["daemon-reload"])?;
        if is_planned(&daemon) {
            target.systemctl(&["start", "--no-block", &service])?;
        }
    }
    Ok(())
}

/// Waits until the store responds, and checks that it holds this host's cluster.
async fn check_cluster(plan: &HostPlan, ctx: &Context) -> anyhow::Result<()> {
    let data_dir = plan.data_dir();
    let config = plan.apiserver.as_ref().context("this host runs no API server")?;

    // A host that has just joined is a learner until it has caught up.
    let is_joining = plan.host.initial_cluster.is_some() && !data_dir.cluster_id_file().exists();
    if let Some(address) = plan.host.member_address.filter(|_| is_joining) {
        members::wait_until_promoted(members::own_channel(data_dir)?, data_dir, address, ctx)
            .await?;
    }

    let store = config.store.endpoints.connect(config.store.tls.client()?.as_ref())?;
    identity::verify(data_dir, store, EmptyStore::Reject, ctx).await
}

/// Restarts the running services that do not match the plan, except the host agent that asks for it.
fn restart_outdated(data_dir: &DataDir) -> anyhow::Result<()> {
    let target = Target::default();
    let _lock = target.lock()?;
    let plan = startup::prepare(&load(data_dir)?, Layout::UnitPerDaemon)?;

    // A service in any other state has yet to be prepared, or was stopped on purpose. One that has
    // failed may work with the settings to which the host has gone back.
    let is_running = |service: &Service| {
        property(&service.name, "SubState")
            .is_some_and(|state| ["running", "start", "failed"].contains(&state.as_str()))
    };

    let mut outcome = Ok(());
    for service in plan.services().iter().filter(|s| s.daemons != [Daemon::HostAgent]) {
        if is_running(service) && service.is_outdated(&plan)? {
            tracing::info!(service = service.name, "restarting an outdated service");
            let restarted = target.restart(&service.name);
            outcome = outcome.and(restarted.inspect_err(|_| service.forget_start(&plan)));
        }
    }
    outcome
}
