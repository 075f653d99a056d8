//! `ironclad up`: starts a cluster with all daemons in one process.

use anyhow::bail;
use daemon::PermanentError;
use host::data_dir::DataDir;
use host::data_dir::join_config::JoinConfig;
use host::settings::Overrides;
use store_backup::recovery;

use crate::preflight::{self, Intent};
use crate::process::{self, RunOptions, supervisor};
use crate::{readiness, startup};

/// Starts a cluster, and returns when it stops or, with `detach`, when it is ready.
///
/// # Errors
/// If a setting is invalid, the host fails a preflight check or has lost state, or a daemon fails.
pub fn start(data_dir: &DataDir, flags: &Overrides, options: RunOptions) -> anyhow::Result<()> {
    if !data_dir.is_default() {
        data_dir.check_visible()?;
    }
    host::compatibility::check_release(data_dir)?;
    host::compatibility::check_peers(data_dir)?;
    recovery::finish_interrupted(data_dir)?;
    reject_joined_host(data_dir)?;
    process::check_layout(data_dir, options)?;

    // Reject invalid settings before creating anything.
    let config = process::load_config(data_dir, flags)?;
    supervisor::cancel_pending_restart(data_dir)?;
    if let Some(pid) = data_dir.running_pid() {
        let dir = data_dir.dir().display();
        if config.settings.has_new_flags()? {
            bail!(
                "the cluster in {dir} is already running (process {pid}) with other flags. Pass \
                 them to 'ironclad restart' instead. Pods keep running."
            );
        }
        if !options.detach {
            bail!(
                "the cluster in {dir} is already running (process {pid}). Stop it with 'ironclad down{}'.",
                data_dir.flag()
            );
        }

        host::progress!("The cluster in {dir} is already running (process {pid}).");

        // The watchdog may have restarted it a moment ago.
        return daemon::block_on(readiness::wait_until_started(data_dir, pid));
    }

    config.report_notices();
    startup::check_settings(&config)?;
    startup::check_store(&config)?;
    if !host::process::is_continuation() {
        recovery::check_not_left_behind(data_dir)?;
    }
    preflight::run(&config, Intent::Start)?;

    // The detached process must choose the CIDRs that were checked.
    data_dir.prepare()?;
    config.settings.record_cidrs()?;
    process::launch(&config, options)?;

    if options.detach {
        readiness::report_next_steps(data_dir);
    }
    Ok(())
}

/// Stops `up` from bootstrapping a new cluster on a host that has joined one.
fn reject_joined_host(data_dir: &DataDir) -> anyhow::Result<()> {
    if let Some(joined) = JoinConfig::read(data_dir)?
        && !store::has_data(&data_dir.store_dir())
    {
        bail!(PermanentError(format!(
            "{} belongs to node {} of the cluster at {}. Start it with 'ironclad join', or use \
             another --data-dir for a new cluster.",
            data_dir.dir().display(),
            joined.node,
            joined.servers.join(", ")
        )));
    }

    Ok(())
}
