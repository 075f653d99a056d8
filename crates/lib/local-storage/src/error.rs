//! The errors of the storage driver. Users see the messages in events and in the CLI.

use std::io;
use std::path::{Path, PathBuf};

use client::local_volumes::{ACCEPT_DATA_LOSS, CREATE_ANNOTATION};
use shell::command;
use tonic::{Code, Status};

pub(crate) type Result<T, E = Error> = std::result::Result<T, E>;

/// A status has room for only so much of a path that a pod has chosen.
const MAX_PATH_CHARS: usize = 200;

/// Why an operation on a local volume failed.
#[derive(Debug, thiserror::Error)]
pub enum Error {
    /// A system call failed.
    #[error(transparent)]
    Io(#[from] io::Error),

    /// The data has disappeared. `ironclad why` recognizes the start of this message.
    #[error(
        "the data of PersistentVolume {volume:?} is missing: {} {problem}. Mount its disk, or \
         restore the data with 'ironclad volume restore'. To start with an empty volume instead, \
         run '{}'",
        .path.display(),
        command!("kubectl annotate --overwrite pv {} {}={}", .volume, CREATE_ANNOTATION, ACCEPT_DATA_LOSS)
    )]
    DataMissing {
        /// The name of the PersistentVolume.
        volume: String,
        /// Its directory or image.
        path: PathBuf,
        /// What happened to `path`.
        problem: &'static str,
    },

    /// Part of a user's folder has disappeared.
    #[error("the bind mount {} is missing, or has become a link. Bring it back with 'ironclad volume \
         restore --replace', or run 'ironclad compose up' in its project", .0.display())]
    FolderMissing(PathBuf),

    /// The volume was linked to a folder, but neither the node nor the PersistentVolume names that.
    #[error("the data is in the folder that {} names. Run 'ironclad compose up' there", .0.display())]
    FolderUnknown(PathBuf),

    /// A restore and a user's folder both have data.
    #[error("{} exists, and differs from the volume's files in {}. Either may be newer. Move away the one that is not wanted", .existing.display(), .restored.display())]
    FolderConflict {
        /// The files of the backup.
        restored: PathBuf,
        /// The files in the folder.
        existing: PathBuf,
    },

    /// The volume is being filled.
    #[error("the data of the volume is still being copied. See 'ironclad volume list'")]
    Incomplete,

    /// The volume is leaving this node.
    #[error("the volume is moving to another node. See 'ironclad volume list'")]
    Sealed,

    /// Filling the volume would overwrite data.
    #[error(
        "{} already holds data of this volume. Move it away if it is no longer needed",
        .0.display()
    )]
    Occupied(PathBuf),

    /// The operation needs a volume that nothing uses.
    #[error("the volume is in use")]
    InUse,

    /// The node has no volume or snapshot with this ID.
    #[error("this node has no volume or snapshot {0:?}")]
    NotFound(String),

    /// A volume or snapshot with this ID has other properties.
    #[error("{0:?} already exists with another size or source")]
    Conflict(String),

    /// The request can never succeed.
    #[error("{0}")]
    Invalid(&'static str),

    /// The directory that a StorageClass names is missing.
    #[error(
        "{}, the path of the StorageClass, does not exist. Mount its disk, or create it",
        .0.display()
    )]
    RootMissing(PathBuf),

    /// Making the directory private would break other software.
    #[error(
        "every user of the host can access the volumes in {}, which also holds other files. Run \
         'chmod o-rwx' on it, or set local_path to a directory of its own",
        .0.display()
    )]
    SharedParent(PathBuf),

    /// The operation would leave too little space for the node itself.
    #[error(
        "the disk of {} is too full: {} MiB of it must stay free for the host. Free some space",
        .path.display(), .reserve_bytes >> 20
    )]
    DiskFull {
        /// A directory on the disk.
        path: PathBuf,
        /// The space that must stay free.
        reserve_bytes: u64,
    },

    /// A backup has no room for its snapshot. It deletes nothing to get some.
    #[error(
        "the disk is too full for a temporary snapshot of {} MiB. Free some space, or annotate the \
         claim with ironclad.io/backup-live=true for backups that are not crash-consistent",
        .0 >> 20
    )]
    NoRoomForSnapshot(u64),
    /// A snapshot would have paused a pod for too long.
    #[error(
        "the pod changes too much data to copy it in a pause of {} seconds. Try again under less \
         load, or keep volumes on a file system with reflinks, such as XFS or btrfs",
        .0.as_secs()
    )]
    PauseTooLong(std::time::Duration),

    /// The volume exceeds a limit on what a snapshot copies.
    #[error("the volume has {0}")]
    TooComplex(&'static str),

    /// A snapshot or a backup would not give a file back as it is.
    #[error("cannot save {path:?}: {cause}. Change or delete that file")]
    Unsaved {
        /// The start of its path in the volume.
        path: String,
        /// What is wrong with it.
        cause: Box<Self>,
    },

    /// A volume of a fixed size has no room for a restore or a move.
    #[error(
        "the data does not fit into the volume. Request more storage in the claim. With restic \
         0.14, a sparse file takes its full size until the restore ends"
    )]
    VolumeFull,

    /// The daemon is stopping, or the peer has disconnected.
    #[error("the operation was interrupted")]
    Interrupted,

    /// A binary is not installed.
    #[error("{0} is not installed on this host. Install its package")]
    ToolMissing(&'static str),

    /// A tool has ended without a result.
    #[error("{0} was killed or has crashed. The host may lack memory")]
    ToolKilled(&'static str),

    /// A binary reported a failure.
    #[error("{tool} failed: {output}")]
    ToolFailed {
        /// Its name.
        tool: &'static str,
        /// The end of its error output.
        output: String,
    },
}

impl Error {
    pub(crate) fn unsaved(path: &Path, cause: Self) -> Self {
        let path = path.to_string_lossy().chars().take(MAX_PATH_CHARS).collect();
        Self::Unsaved { path, cause: Box::new(cause) }
    }
}

impl From<rustix::io::Errno> for Error {
    fn from(errno: rustix::io::Errno) -> Self {
        Self::Io(errno.into())
    }
}

impl From<nix::Error> for Error {
    fn from(errno: nix::Error) -> Self {
        Self::Io(errno.into())
    }
}

impl From<Error> for Status {
    fn from(error: Error) -> Self {
        let code = match &error {
            Error::NotFound(_) => Code::NotFound,
            Error::Conflict(_) => Code::AlreadyExists,
            Error::Invalid(_) => Code::InvalidArgument,
            Error::DiskFull { .. } => Code::ResourceExhausted,
            Error::Interrupted | Error::PauseTooLong(_) => Code::Aborted,
            Error::Io(_) | Error::ToolFailed { .. } => Code::Internal,
            _ => Code::FailedPrecondition,
        };
        Self::new(code, error.to_string())
    }
}
