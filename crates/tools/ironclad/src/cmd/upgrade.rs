//! `ironclad upgrade`: `install` for a host that is already installed.

use anyhow::ensure;
use host::layout::Layout;

use super::install;

/// Runs the command.
pub(crate) fn main(args: install::Args) -> anyhow::Result<()> {
    ensure!(
        !matches!(Layout::of(&args.data_dir()), Layout::Process),
        "Ironclad is not installed as systemd services on this host. To install it, run 'ironclad \
         install'. To upgrade a cluster that 'ironclad up' or 'ironclad join' started, run \
         'ironclad restart' with this binary."
    );

    install::install(args)
}
