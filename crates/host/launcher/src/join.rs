//! `ironclad join`: adds this host to an existing cluster as a worker or control-plane node.

use anyhow::{Context as _, bail};
use host::data_dir::DataDir;
use host::data_dir::join_config::NOT_JOINED_MESSAGE;
use host::layout::Layout;
use host::settings::{Overrides, Settings};
use pki::credentials::NodeCredentials;
use pki::enrollment::{self, Invitation};
use store_backup::recovery;

use crate::preflight::{self, Intent};
use crate::process::children::RestartGuard;
use crate::process::{self, RunOptions, supervisor};
use crate::{readiness, startup};

/// Starts this host as a node, joining first if needed. Returns when it stops or, with `detach`,
/// when it is ready.
///
/// # Errors
/// If a setting is invalid, the cluster rejects the host, or a daemon fails.
pub fn start(
    data_dir: &DataDir,
    invitation: &Invitation,
    flags: &Overrides,
    options: RunOptions,
) -> anyhow::Result<()> {
    host::compatibility::check_release(data_dir)?;
    host::compatibility::check_peers(data_dir)?;
    process::check_layout(data_dir, options)?;

    // Clean up after an earlier run, restore or membership.
    let has_joined = || data_dir.join_config_file().exists();
    if has_joined() {
        supervisor::cancel_pending_restart(data_dir)?;
    }
    recovery::finish_interrupted(data_dir)?;
    recovery::rejoin::discard_stale_member(invitation, data_dir)?;

    let config = process::load_config(data_dir, flags)?;
    let running_pid = data_dir.running_pid();
    if let Some(pid) = running_pid.filter(|_| invitation.server.is_none()) {
        // The watchdog may have restarted it after a crash.
        let dir = data_dir.dir().display();
        if options.detach && has_joined() && !config.settings.has_new_flags()? {
            host::progress!("The node in {dir} is already running (process {pid}).");
            return daemon::block_on(readiness::wait_until_started(data_dir, pid));
        }

        bail!("Ironclad is already running (process {pid}) in {dir}. Stop it with 'ironclad down'");
    }

    if !host::process::is_continuation() {
        recovery::check_not_left_behind(data_dir)?;
    }
    startup::check_settings(&config)?;

    // Without a server or an earlier join, `enroll` explains what is missing.
    if invitation.server.is_some() || has_joined() {
        preflight::run(&config, Intent::of(invitation))?;
    }
    enroll(invitation, &config.settings)?;

    // Load the settings again, now with those that came from the cluster.
    let config = process::load_config(data_dir, flags)?;

    // A running node must restart to use its new credentials. Its pods keep running.
    if let Some(pid) = running_pid {
        config.settings.save_flags()?;
        let _guard = RestartGuard::new(data_dir);
        supervisor::stop(data_dir, pid)?;
        host::progress!("Stopped the cluster (process {pid}).");
        if Layout::of(data_dir).uses_systemd() {
            host::progress!("systemd is starting it again. Check it with 'ironclad status'.");
            return Ok(());
        }
    }
    invitation.restart_without_token()?;
    config.report_notices();
    startup::check_store(&config)?;

    let credentials = NodeCredentials::open(data_dir)?.context(NOT_JOINED_MESSAGE)?;
    let is_detached_worker = options.detach && credentials.config.is_worker();
    if is_detached_worker {
        credentials.check_node_certificate()?;
    }

    process::launch(&config, options)?;
    if is_detached_worker {
        daemon::block_on(async {
            credentials.warn_if_not_serving(data_dir).await;
            Ok(())
        })?;
    }
    if options.detach {
        host::progress!("Node {} is ready.", credentials.config.node);
    }
    Ok(())
}

/// Obtains this host's credentials. A host that has joined before does so only if `invitation` names
/// a server.
pub(crate) fn enroll(invitation: &Invitation, settings: &Settings) -> anyhow::Result<()> {
    let data_dir = &settings.data_dir;
    daemon::net::tls::install_provider();
    if data_dir.join_config_file().exists() {
        return enrollment::rejoin(invitation, settings).map(drop);
    }

    enrollment::enroll(invitation, settings)?;

    // Otherwise every worker would stay on the server in its join command.
    if !invitation.control_plane
        && let Err(error) = daemon::block_on(discover_other_servers(data_dir))
    {
        host::warning!("starting with only one API server: {error:#}");
    }
    Ok(())
}

/// Saves the list of API servers of a worker that has just joined, if there are several.
async fn discover_other_servers(data_dir: &DataDir) -> anyhow::Result<()> {
    let mut credentials = NodeCredentials::open(data_dir)?.context(NOT_JOINED_MESSAGE)?;
    let urls = credentials.list_api_servers().await?;
    if urls.len() < 2 {
        return Ok(());
    }

    credentials.config.set_servers(urls);
    credentials.config.write(data_dir)
}
