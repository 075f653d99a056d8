//! `ironclad cluster`: commands for the control plane as a whole.

use std::path::PathBuf;

use daemon::outln;
use host::data_dir::DataDir;
use ironctl::cmd::cluster_upgrade;
use store_backup::recovery::reset::{self, ResetOptions};

use super::backup::restore::print_next_steps;
use super::cluster_status;

/// The `cluster` commands.
#[derive(Debug, clap::Subcommand)]
pub(crate) enum ClusterCommand {
    /// Show all control-plane hosts: quorum, leaders and certificate expiry
    Status(cluster_status::StatusArgs),
    /// Upgrade all hosts to a signed release, or roll them back
    Upgrade(cluster_upgrade::Args),
    /// Make this host the only control-plane member, after the quorum is lost for good
    Reset(ResetArgs),
}

/// Arguments of `cluster reset`.
#[derive(Debug, clap::Args)]
#[command(after_help = "Stop Ironclad on this host first. The old data is kept aside.")]
pub(crate) struct ResetArgs {
    /// Data directory of the cluster [default: /var/lib/ironclad for root]
    #[arg(long, value_name = "DIR")]
    data_dir: Option<PathBuf>,
    /// Reset even if enough members are running for a quorum, or one of them has later writes
    #[arg(long)]
    force: bool,
    /// Confirm that this host ran until the others were lost, and so has missed no revocation
    #[arg(long)]
    stopped_last: bool,
}

/// Runs a `cluster` command.
pub(crate) fn main(command: &ClusterCommand) -> anyhow::Result<()> {
    match command {
        ClusterCommand::Status(args) => cluster_status::main(args),
        ClusterCommand::Upgrade(args) => cluster_upgrade::main(args),
        ClusterCommand::Reset(args) => {
            let data_dir = DataDir::new(args.data_dir.as_deref());
            let options = ResetOptions { force: args.force, stopped_last: args.stopped_last };
            let recovered = reset::run(&data_dir, options)?;

            outln!("This host is now the only control-plane member, with {} keys.", recovered.keys);
            print_next_steps(&data_dir, &recovered);
            Ok(())
        }
    }
}
