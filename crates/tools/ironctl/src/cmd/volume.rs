//! `ironclad volume`: lists, moves and restores local volumes, and shows their trash.
//!
//! The volume controller does the work. These commands request it and follow it, so interrupting
//! one changes nothing, and repeating it resumes following.

mod list;
pub(super) mod moves;
mod restore;
mod trash;

use daemon::block_on;

use crate::context::{ClusterFlags, Session};
use moves::MoveArgs;
use restore::RestoreArgs;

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
    /// Restore a claim's volume from a backup or another copy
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
                restore::move_from_backup(&session, args).await
            }
            VolumeCommand::Move(args) => moves::run(&session, args).await,
            VolumeCommand::Restore(args) => restore::run(&session, args).await,
            VolumeCommand::Trash { .. } => trash::list(&session, namespace).await,
            VolumeCommand::EmptyTrash { claim, all, .. } => {
                trash::empty(&session, namespace, claim.as_deref(), *all).await
            }
        }
    })
}
