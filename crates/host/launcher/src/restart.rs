//! `ironclad restart`: restarts this host's daemons with its current settings.
//!
//! The settings are validated before anything stops. Pods, DNS and Ingress keep serving, and a host
//! that does not become ready goes back to the settings that it had.

use std::path::Path;

use anyhow::{Context as _, ensure};
use host::data_dir::DataDir;
use host::layout::{self, Layout};
use host::settings::{Overrides, Settings};
use nix::sys::signal::kill;
use nix::unistd::Pid;

use crate::config::HostConfig;
use crate::process::children::RestartGuard;
use crate::process::{self, supervisor};
use crate::settings_snapshot::{SettingsSnapshot, explain_revert};
use crate::{preflight, readiness, settings_attempt, startup, systemd};

/// Saves `flags`, restarts the daemons, and returns when the host is ready.
///
/// # Errors
/// If the host is not running, a setting is invalid, or a daemon does not become ready.
pub fn run(data_dir: &DataDir, flags: &Overrides) -> anyhow::Result<()> {
    data_dir.check_visible()?;
    host::compatibility::check_release(data_dir)?;
    host::compatibility::check_takeover(data_dir)?;
    settings_attempt::forget_rejection(data_dir)?;
    if Layout::of(data_dir).uses_systemd() {
        return systemd::install::restart(flags);
    }

    let _lock = process::lock(data_dir);
    ensure!(
        data_dir.running_pid().is_some(),
        "no cluster is running in {}. Start it with '{}'.",
        data_dir.dir().display(),
        layout::start_command(data_dir)
    );

    let config = HostConfig::load(data_dir, flags)?;
    config.report_notices();
    startup::check_settings(&config)?;
    store_backup::recovery_key::check_settings(&config.settings)?;
    preflight::check_moved_listeners(&config)?;
    if let Some(pid) = data_dir.watchdog_pid() {
        check_no_variable_is_lost(pid, &config.settings)?;
    }
    if let Some(pid) = foreground_pid(data_dir) {
        ensure!(
            systemd::binaries::is_current(Path::new(&format!("/proc/{pid}/exe"))),
            "process {pid} runs another binary in the foreground. Stop it, and start this one there."
        );
    }

    let snapshot = SettingsSnapshot::take(data_dir);
    config.settings.save_flags()?;
    let _guard = RestartGuard::new(data_dir);

    let Err(cause) = restart_process(data_dir) else {
        host::progress!("Restarted the daemons.");
        return Ok(());
    };
    let reverted = snapshot.restore(&config.settings).and_then(|()| restart_process(data_dir));
    Err(explain_revert(&cause, reverted))
}

/// Fails if the process `pid` has a setting from its environment that its successor would lack.
fn check_no_variable_is_lost(pid: Pid, settings: &Settings) -> anyhow::Result<()> {
    let process = procfs::process::Process::new(pid.as_raw());
    let environment = process.and_then(|process| process.environ()).unwrap_or_default();
    let variables = environment
        .into_iter()
        .filter_map(|(name, value)| Some((name.into_string().ok()?, value.into_string().ok()?)));

    let lost = settings.keys_only_in(&Vec::from_iter(variables));
    ensure!(
        lost.is_empty(),
        "the daemons have {} from their environment, and would lose that. Put it in ironclad.toml, \
         or stop and start the cluster to do without.",
        lost.join(", ")
    );
    Ok(())
}

/// Returns the process if it runs in a terminal or under another process's supervision.
fn foreground_pid(data_dir: &DataDir) -> Option<Pid> {
    data_dir.process_pid().filter(|_| data_dir.watchdog_pid().is_none())
}

fn restart_process(data_dir: &DataDir) -> anyhow::Result<()> {
    let Some(pid) = foreground_pid(data_dir) else {
        // The watchdog is replaced too, so that it does not go back to its own binary.
        data_dir.running_pid().map_or(Ok(()), |pid| supervisor::stop(data_dir, pid))?;
        return process::start_detached(data_dir);
    };

    daemon::block_on(async {
        let previous = readiness::instance(pid).await;
        kill(pid, supervisor::RELOAD_SIGNAL).with_context(|| format!("cannot signal {pid}"))?;

        readiness::wait_for_successor(pid, previous).await?;
        let ready = readiness::wait_until_ready(data_dir, readiness::DETACH_TIMEOUT);
        readiness::unless_crash_loop(data_dir, ready).await
    })
}
