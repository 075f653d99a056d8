//! `ironclad cluster upgrade`: upgrades all hosts, or rolls them back.

use std::path::PathBuf;
use std::time::Duration;

use daemon::Context;
use host::data_dir::DataDir;
use tokio_util::sync::CancellationToken;
use upgrade::command::{self, Options, Request};

/// Arguments of `cluster upgrade`.
#[derive(Debug, clap::Args)]
#[command(
    group = clap::ArgGroup::new("plan").args(["release", "rollback"]),
    after_help = "Run this on a control-plane host. The upgrade continues if you stop the command. \
         Without arguments, it follows a running upgrade, or shows the release of each host."
)]
pub(crate) struct Args {
    /// Directory or URL of a signed release, which has the file SHA256SUMS
    release: Option<String>,
    /// Return the hosts of the last upgrade to the release that they had
    #[arg(long)]
    rollback: bool,
    /// Start no further host, or dismiss a failed upgrade
    #[arg(long, conflicts_with = "plan")]
    abort: bool,
    /// Check the release and the hosts, and show the order, but change nothing
    #[arg(long, requires = "plan")]
    dry_run: bool,
    /// Install the release also on hosts that run a newer one
    #[arg(long, requires = "release")]
    allow_downgrade: bool,
    /// Leave this host alone (repeatable)
    #[arg(long, value_name = "HOST", requires = "plan")]
    skip: Vec<String>,
    /// How many workers upgrade at once [default: a tenth of them]
    #[arg(long, value_name = "COUNT", requires = "plan")]
    #[arg(value_parser = clap::value_parser!(u16).range(1..))]
    batch_size: Option<u16>,
    /// How long a host may take to become ready before it rolls back
    #[arg(long, value_name = "DURATION", default_value = "5m", requires = "plan")]
    #[arg(value_parser = crate::parse_duration)]
    host_timeout: Duration,
    /// Data directory of the cluster [default: /var/lib/ironclad for root]
    #[arg(long, value_name = "DIR")]
    data_dir: Option<PathBuf>,
}

/// Runs the command.
pub(crate) fn main(args: &Args) -> anyhow::Result<()> {
    anyhow::ensure!(args.host_timeout.as_secs() > 0, "--host-timeout must be at least 1s.");
    daemon::net::tls::install_provider();

    let request = match args.release.clone() {
        Some(location) => Request::Install { location, allow_downgrade: args.allow_downgrade },
        None if args.rollback => Request::RollBack,
        None if args.abort => Request::Abort,
        None => Request::Show,
    };
    let options = Options {
        dry_run: args.dry_run,
        skipped: args.skip.iter().cloned().collect(),
        batch_size: args.batch_size.map(usize::from),
        host_timeout: args.host_timeout,
    };

    let data_dir = DataDir::new(args.data_dir.as_deref());
    daemon::block_on(async {
        command::run(&data_dir, &request, &options, &Context::new(CancellationToken::new())).await
    })
}
