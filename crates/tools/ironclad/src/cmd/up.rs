//! `ironclad up`: starts a cluster with all daemons in one process.

use std::path::PathBuf;

use host::data_dir::DataDir;
use host::settings::Overrides;
use launcher::process::RunOptions;

use crate::settings_flags::{ClusterFlags, HostFlags, absolute, add_flag};

/// Arguments of `up`.
#[derive(Debug, clap::Args)]
pub(crate) struct Args {
    /// Data directory of the cluster [default: /var/lib/ironclad for root]
    #[arg(long, value_name = "DIR")]
    data_dir: Option<PathBuf>,
    /// Run in the background and return once the node is ready
    #[arg(long)]
    detach: bool,
    /// Start even if the store has lost acknowledged writes, and continue with the remaining data
    #[arg(long)]
    accept_data_loss: bool,
    #[command(flatten)]
    host: HostFlags,
    #[command(flatten)]
    cluster: ClusterFlags,
    /// Static token file with lines of token,user,uid[,"group,…"]
    #[arg(long, value_name = "FILE")]
    token_file: Option<PathBuf>,
}

/// Runs the command.
pub(crate) fn main(args: Args) -> anyhow::Result<()> {
    let mut flags = Overrides::from(args.host);
    args.cluster.add_to(&mut flags);
    add_flag(&mut flags, "--token-file", "apiserver.tokens.file", args.token_file.map(absolute));

    let options = RunOptions { detach: args.detach, accept_data_loss: args.accept_data_loss };
    launcher::up::start(&DataDir::new(args.data_dir.as_deref()), &flags, options)
}
