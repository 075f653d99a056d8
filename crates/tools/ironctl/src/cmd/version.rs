//! `ironclad version`: prints the versions of the client and the server.

use daemon::{block_on, outln};

use crate::context::ConnectionFlags;

/// Arguments of `version`.
#[derive(Debug, clap::Args)]
pub struct Args {
    #[command(flatten)]
    connection: ConnectionFlags,
    /// Print only the client's version, without contacting a server
    #[arg(long)]
    client: bool,
}

/// Runs the command.
pub(crate) fn main(args: &Args) -> anyhow::Result<()> {
    outln!("Client Version: v{}", env!("CARGO_PKG_VERSION"));

    // Right after installation there is no cluster yet, which is not an error.
    let selection = args.connection.selection();
    if args.client || !selection.names_a_cluster() {
        return Ok(());
    }

    let version = block_on(selection.resolve()?.server_version())?;
    outln!("Server Version: {version}");
    Ok(())
}
