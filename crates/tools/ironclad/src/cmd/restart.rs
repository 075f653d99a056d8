//! `ironclad restart`: restarts this host's daemons to apply changed settings.

use std::path::PathBuf;

use host::data_dir::DataDir;
use host::settings::Overrides;

use crate::settings_flags::{ClusterFlags, HostFlags};

/// Arguments of `restart`.
#[derive(Debug, clap::Args)]
#[command(
    after_help = "The settings are checked before anything stops. Pods, DNS and Ingress keep \
         serving. If a daemon does not become ready, the previous settings are restored."
)]
pub(crate) struct Args {
    /// Data directory of the cluster [default: /var/lib/ironclad for root]
    #[arg(long, value_name = "DIR")]
    data_dir: Option<PathBuf>,

    #[command(flatten)]
    host: HostFlags,

    #[command(flatten)]
    cluster: ClusterFlags,
}

/// Runs the command.
pub(crate) fn main(args: Args) -> anyhow::Result<()> {
    let mut flags = Overrides::from(args.host);
    args.cluster.add_to(&mut flags);
    launcher::restart::run(&DataDir::new(args.data_dir.as_deref()), &flags)
}
