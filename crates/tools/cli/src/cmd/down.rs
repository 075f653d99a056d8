//! `ironclad down`: stops the cluster on this host, and with `--purge` deletes its data.

use daemon::outln;
use std::path::PathBuf;

use anyhow::ensure;

use host::data_dir::DataDir;
use host::data_dir::ownership::{MARKER_FILE, Marker};
use launcher::supervisor::stop;
use launcher::install;
use membership::leave;
use launcher::node_components;
use launcher::purge;

/// Arguments of `down`.
#[derive(Debug, clap::Args)]
pub(crate) struct Args {
    /// Data directory of the cluster [default: /var/lib/ironclad for root]
    #[arg(long, value_name = "DIR")]
    data_dir: Option<PathBuf>,
    /// Also stop all containers and remove the node's nftables rules and routes; the data is kept
    #[arg(long, conflicts_with = "purge")]
    stop_containers: bool,
    /// Also leave the control plane, stop all pods, and delete the cluster's data, mounts,
    /// interfaces and nftables rules
    #[arg(long)]
    purge: bool,
    #[command(flatten)]
    purge_options: PurgeFlags,
}

/// Flags that modify `--purge`.
#[derive(Debug, Clone, Copy, Default, clap::Args)]
pub(crate) struct PurgeFlags {
    /// With --purge, also delete local-path volumes that hold data
    #[arg(long, requires = "purge")]
    delete_volumes: bool,
    /// With --purge, continue even if this host cannot leave the control plane first
    #[arg(long, requires = "purge")]
    force: bool,
}

impl From<PurgeFlags> for purge::PurgeOptions {
    fn from(args: PurgeFlags) -> Self {
        Self { delete_volumes: args.delete_volumes, force: args.force }
    }
}

/// Runs the command.
pub(crate) fn main(args: &Args) -> anyhow::Result<()> {
    let data_dir = DataDir::new(args.data_dir.as_deref());
    if args.purge {
        return stop_and_purge(&data_dir, args.purge_options.into());
    }

    // systemd would start the services again.
    let services = install::active_services(&data_dir);
    ensure!(
        services.is_empty(),
        "the cluster runs as systemd services. Stop them with 'systemctl stop {}', and then their \
         containers with 'ironclad down --stop-containers'.",
        services.join(" ")
    );

    match data_dir.running_pid() {
        Some(pid) => stop(&data_dir, pid)?,
        None => {
            data_dir.check_visible()?;
            outln!("No cluster is running in {}.", data_dir.dir().display());
        }
    }

    if args.stop_containers && node_components::stop_containers(&data_dir)? {
        outln!("Stopped all containers. Start them again with '{}'.", data_dir.start_command());
    }
    Ok(())
}

fn stop_and_purge(data_dir: &DataDir, options: purge::PurgeOptions) -> anyhow::Result<()> {
    let dir = data_dir.dir().display();

    let Some(marker) = Marker::find(data_dir.dir())? else {
        let is_empty = match data_dir.dir().read_dir() {
            Ok(mut entries) => entries.next().is_none(),
            Err(_) => !data_dir.dir().exists(),
        };

        data_dir.check_visible()?;
        ensure!(
            is_empty,
            "{dir} is not an Ironclad data directory: it has no {MARKER_FILE} file. Nothing was \
             deleted. Check --data-dir."
        );

        outln!("Nothing to purge in {dir}.");
        return Ok(());
    };

    ensure!(
        !install::is_managed_by_systemd(data_dir),
        "the cluster in {dir} runs as systemd services, which would restart it. Use 'ironclad \
         uninstall --purge' instead."
    );

    // Leave while still running: the removal may need this member's vote.
    leave::leave_control_plane(data_dir, options.force)?;
    if let Some(pid) = data_dir.running_pid() {
        stop(data_dir, pid)?;
    }

    purge::run(data_dir, &marker, options)
}
