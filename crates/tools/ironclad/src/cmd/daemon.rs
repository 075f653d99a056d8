//! `ironclad daemon`: runs one daemon, for hosts that have no `ironclad-NAME` binaries.

use std::ffi::OsString;

use anyhow::Context as _;
use launcher::multicall;

/// Arguments of `daemon`.
#[derive(Debug, clap::Args)]
#[command(after_help = "`ironclad daemon NAME` is the same as the binary `ironclad-NAME`.

Examples:
  ironclad daemon scheduler --print-config
  ironclad daemon store snapshot status backup.db
  ironclad daemon pki --help")]
pub(crate) struct Args {
    // One list, so that a `--help` after the name goes to the daemon.
    /// The daemon to run, followed by its arguments
    #[arg(required = true, trailing_var_arg = true, value_name = "NAME")]
    command: Vec<OsString>,
}

/// Runs `daemon`.
pub(crate) fn main(args: &Args) -> anyhow::Result<()> {
    let (given, arguments) = args.command.split_first().context("no daemon given")?;
    let name = multicall::names().find(|name| given == name).with_context(|| {
        let names: Vec<&str> = multicall::names().collect();
        format!("unknown daemon {}. Choose one of: {}", given.display(), names.join(", "))
    })?;

    multicall::exec(name, arguments)
}
