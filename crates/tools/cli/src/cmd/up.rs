//! `ironclad up`: starts a cluster with all daemons in one process.

use std::path::PathBuf;

use host::settings::Overrides;
use launcher::up::UpOptions;

use crate::settings_flags::{ClusterFlags, HostFlags, absolute, add_flag};

/// Arguments of `up`.
#[derive(Debug, clap::Args)]
#[allow(clippy::struct_excessive_bools)] // Each bool is a command-line flag.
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
    /// Run only the control plane, without a node on this host
    #[arg(long)]
    no_node: bool,
    /// Run only the store and the API server
    #[arg(long)]
    api_only: bool,
    /// Static token file with lines of token,user,uid[,"group,…"]
    #[arg(long, value_name = "FILE")]
    token_file: Option<PathBuf>,
}

impl From<Args> for UpOptions {
    fn from(args: Args) -> Self {
        let mut overrides = Overrides::from(args.host);
        args.cluster.add_to(&mut overrides);

        let all = &mut overrides;
        add_flag(all, "--token-file", "apiserver.tokens.file", args.token_file.map(absolute));
        if args.api_only {
            add_flag(all, "--api-only", "cluster.mode", ["api-only"]);
        } else if args.no_node {
            add_flag(all, "--no-node", "cluster.mode", ["no-node"]);
        }

        Self {
            data_dir: args.data_dir,
            detach: args.detach,
            accept_data_loss: args.accept_data_loss,
            overrides,
        }
    }
}

/// Runs the command.
pub(crate) fn main(args: Args) -> anyhow::Result<()> {
    launcher::up::start(&args.into())
}
