//! `ironclad join`: adds this host to an existing cluster.

use std::path::PathBuf;

use host::data_dir::DataDir;
use launcher::process::RunOptions;
use pki::enrollment::Invitation;

use crate::settings_flags::HostFlags;

/// Arguments of `join`.
#[derive(Debug, clap::Args)]
#[command(after_help = "Run `ironclad token create` on a control-plane host to print the full \
         command.\n\nAfter joining, `ironclad join` without flags starts the node again.")]
pub(crate) struct Args {
    #[command(flatten)]
    invitation: JoinFlags,
    /// Data directory of the node [default: /var/lib/ironclad for root]
    #[arg(long, value_name = "DIR")]
    data_dir: Option<PathBuf>,
    /// Run in the background and return once the node is ready
    #[arg(long)]
    detach: bool,
    /// Start even if this host's store has lost acknowledged writes, if it is the only member left
    #[arg(long)]
    accept_data_loss: bool,
    #[command(flatten)]
    host: HostFlags,
}

/// The join flags that `ironclad token create` prints.
#[derive(Debug, clap::Args)]
pub(crate) struct JoinFlags {
    /// Address of one of the cluster's API servers
    #[arg(long, value_name = "HOST:PORT", requires = "ca_hash")]
    server: Option<String>,
    /// Join token. Other local users can see it until the host has joined; prefer --token-file or
    /// the IRONCLAD_TOKEN environment variable
    #[arg(long)]
    token: Option<String>,
    /// Read the join token from this file
    #[arg(long, value_name = "FILE", conflicts_with = "token")]
    token_file: Option<PathBuf>,
    /// Fingerprint of the cluster CA's public key
    #[arg(long, value_name = "sha256:…")]
    ca_hash: Option<String>,
    /// Join as a control-plane node, which also runs the store, API server, scheduler and
    /// controllers
    #[arg(long, requires = "server")]
    control_plane: bool,
}

impl From<JoinFlags> for Invitation {
    fn from(args: JoinFlags) -> Self {
        Self {
            server: args.server,
            token: args.token,
            token_file: args.token_file,
            ca_hash: args.ca_hash,
            control_plane: args.control_plane,
        }
    }
}

/// Runs the command.
pub(crate) fn main(args: Args) -> anyhow::Result<()> {
    let data_dir = DataDir::new(args.data_dir.as_deref());
    let options = RunOptions { detach: args.detach, accept_data_loss: args.accept_data_loss };
    launcher::join::start(&data_dir, &args.invitation.into(), &args.host.into(), options)
}
