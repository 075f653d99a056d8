//! `ironclad volume`: lists, moves and restores local volumes, and shows their trash.
//!
//! The volume controller does the work. These commands request it and follow it, so interrupting
//! one changes nothing, and repeating it resumes following. Only `restore` needs a control-plane host.

mod list;
pub(super) mod moves;
mod trash;

use daemon::block_on;

use crate::context::{ClusterFlags, Session};
pub use list::recorded_state;
pub use moves::MoveArgs;

/// The `volume` commands.
#[derive(Debug, clap::Subcommand)]
pub enum VolumeCommand {
    /// List local volumes with their nodes and the age of their last backups
    #[command(alias = "ls")]
    List {
        /// The cluster and the namespace.
        #[command(flatten)]
        target: ClusterFlags,
    },
    /// Move a claim's volume to another node, with a short stop of its pods
    Move(MoveArgs),
    /// Restore a claim's volume from a backup, into a new claim by default
    Restore(RestoreArgs),
    /// List the deleted volumes that 'ironclad undelete' can still bring back
    Trash {
        /// The cluster and the namespace.
        #[command(flatten)]
        target: ClusterFlags,
    },
    /// Delete volumes in the trash for good
    EmptyTrash {
        /// The cluster and the namespace.
        #[command(flatten)]
        target: ClusterFlags,
        /// Name of the deleted PersistentVolumeClaim
        #[arg(required_unless_present = "all")]
        claim: Option<String>,
        /// Delete all volumes in the trash, or all those of the namespace or claim that you name
        #[arg(long)]
        all: bool,
    },
}

/// Arguments of `volume restore`.
#[derive(Debug, clap::Args)]
#[command(
    after_help = "Run it on a control-plane host. It never overwrites data: to restore under \
    the old name, the claim must be deleted or its data missing."
)]
pub struct RestoreArgs {
    /// The cluster and the namespace.
    #[command(flatten)]
    pub target: ClusterFlags,
    /// Name of the PersistentVolumeClaim that was backed up
    pub claim: String,
    /// Claim to restore into [default: CLAIM-restored, or CLAIM if its data is gone]
    #[arg(long, value_name = "CLAIM")]
    pub to: Option<String>,
    /// ID from 'ironclad backup list' [default: the newest]
    #[arg(long, value_name = "ID")]
    pub backup: Option<String>,
    /// Node for a new claim [default: the one that had the volume]
    #[arg(long, value_name = "NODE")]
    pub node: Option<String>,
    /// StorageClass for a new claim [default: that of the old one]
    #[arg(long, value_name = "NAME")]
    pub storage_class: Option<String>,
}

/// Runs a `volume` command.
pub(crate) fn main(command: &VolumeCommand) -> anyhow::Result<()> {
    let target = match command {
        VolumeCommand::Move(MoveArgs { target, .. })
        | VolumeCommand::Restore(RestoreArgs { target, .. })
        | VolumeCommand::List { target }
        | VolumeCommand::Trash { target }
        | VolumeCommand::EmptyTrash { target, .. } => target,
    };
    let namespace = target.namespace.as_deref();

    block_on(async {
        let session = Session::open(target).await?;
        match command {
            VolumeCommand::List { .. } => list::run(&session, namespace).await,
            VolumeCommand::Move(args) if args.from_backup => {
                Err(crate::needs_full_binary("volume move --from-backup"))
            }
            VolumeCommand::Move(args) => moves::run(&session, args).await,
            VolumeCommand::Restore(_) => Err(crate::needs_full_binary("volume restore")),
            VolumeCommand::Trash { .. } => trash::list(&session, namespace).await,
            VolumeCommand::EmptyTrash { claim, all, .. } => {
                trash::empty(&session, namespace, claim.as_deref(), *all).await
            }
        }
    })
}
