//! `ironclad daemon`: runs one daemon, for hosts that have no `ironclad-NAME` binaries.

use std::ffi::OsString;

use clap::builder::PossibleValuesParser;
use cluster::multicall;

/// Arguments of `daemon`.
#[derive(Debug, clap::Args)]
#[command(after_help = "`ironclad daemon NAME` is the same as the binary `ironclad-NAME`.

Examples:
  ironclad daemon scheduler --print-config
  ironclad daemon store snapshot status backup.db")]
pub(crate) struct Args {
    /// The daemon to run
    #[arg(value_parser = PossibleValuesParser::new(multicall::names()))]
    name: String,
    /// Arguments for the daemon
    #[arg(trailing_var_arg = true, allow_hyphen_values = true)]
    arguments: Vec<OsString>,
}

/// Runs `daemon`.
pub(crate) fn main(args: &Args) -> anyhow::Result<()> {
    multicall::exec(&args.name, &args.arguments)
}
