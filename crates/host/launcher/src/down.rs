//! `ironclad down`: stops the daemons of this host, and with `--purge` deletes its data.

use anyhow::ensure;
use host::data_dir::DataDir;
use host::data_dir::ownership::{MARKER_FILE, Marker};
use host::layout::{self, Layout};

use crate::purge::{self, PurgeOptions};
use crate::{process, systemd};

/// Stops the daemons. Pods keep running.
///
/// # Errors
/// If a daemon cannot be signalled, or does not exit in time.
pub fn stop(data_dir: &DataDir) -> anyhow::Result<()> {
    data_dir.check_visible()?;
    upgrades::installer::ensure_idle(data_dir)?;
    let _lock = process::lock(data_dir);
    let services = layout::active_services(data_dir);

    if !services.is_empty() {
        systemd::stop(&services)?;
        host::progress!("Stopped the services. They start again at the next boot.");
    } else if data_dir.running_pid().is_none() {
        host::progress!("No cluster is running in {}.", data_dir.dir().display());
    }
    stop_process(data_dir)
}

fn stop_process(data_dir: &DataDir) -> anyhow::Result<()> {
    let pid = data_dir.running_pid();
    process::stop(data_dir)?;

    if let Some(pid) = pid {
        host::progress!("Stopped the cluster (process {pid}).");
    }
    Ok(())
}

/// Leaves the control plane, stops the daemons and pods, and deletes the cluster's data.
///
/// # Errors
/// If the directory is not Ironclad's, systemd runs the host, or the host cannot leave.
pub fn stop_and_purge(data_dir: &DataDir, options: PurgeOptions) -> anyhow::Result<()> {
    let dir = data_dir.dir().display();
    data_dir.check_visible()?;
    upgrades::installer::ensure_idle(data_dir)?;

    let Some(marker) = Marker::read(data_dir.dir())? else {
        let is_empty = match data_dir.dir().read_dir() {
            Ok(mut entries) => entries.next().is_none(),
            Err(_) => !data_dir.dir().exists(),
        };
        ensure!(
            is_empty,
            "{dir} is not an Ironclad data directory: it has no {MARKER_FILE} file. Nothing was \
             deleted. Check --data-dir."
        );

        host::progress!("Nothing to purge in {dir}.");
        return Ok(());
    };

    ensure!(
        !Layout::of(data_dir).uses_systemd(),
        "the cluster in {dir} runs as systemd services, which would restart it. Use 'ironclad \
         uninstall --purge' instead."
    );

    let _lock = process::lock(data_dir);

    // Leave while still running: the removal may need this member's vote.
    membership::leave::leave_control_plane(data_dir, options.force)?;
    stop_process(data_dir)?;
    purge::run(data_dir, &marker, options)
}
