//! `ironclad down`: stops the cluster on this host, and with `--purge` deletes its data.

use std::path::PathBuf;

use daemon::outln;
use host::data_dir::DataDir;
use launcher::{down, node_state, purge};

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
        return down::stop_and_purge(&data_dir, args.purge_options.into());
    }

    down::stop(&data_dir)?;
    if args.stop_containers && node_state::stop_containers(&data_dir)? {
        let command = host::layout::start_command(&data_dir);
        outln!("Stopped all containers. Start them again with '{command}'.");
    }
    Ok(())
}
