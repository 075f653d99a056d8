//! The errors of the volume controller. Each message includes its cause, and may reach a status.

use client::Key;

/// Why a step of a snapshot, a move, a backup or a restore has failed.
#[derive(Debug, thiserror::Error)]
#[allow(missing_docs)] // The messages describe the variants.
pub enum Error {
    #[error("{action}: {cause}")]
    Failed { action: String, cause: Box<Error> },
    /// A node has rejected a call.
    #[error("{0}")]
    Node(String),
    /// A call to a node has ended because a daemon on the way has stopped.
    #[error("{0}")]
    Disconnected(String),
    /// Both sides of a copy have failed.
    #[error("{0}; {1}")]
    BothSides(Box<Error>, Box<Error>),
    /// The backup target, or its [`BackupTargetUser`](crate::BackupTargetUser), has failed.
    #[error("{0:#}")]
    Target(anyhow::Error),
    #[error("{0}")]
    ReadOnlyTarget(String),
    /// restic has asked for a file that is gone. It would retry that for many minutes.
    #[error("the repository has lost its file {0}")]
    LostFile(String),

    // Claims and volumes.
    #[error("PersistentVolume {0} is not a local volume")]
    NotLocal(String),
    #[error("claim {0} has no volume yet")]
    Unbound(Key),
    #[error("claim {claim} is not bound to PersistentVolume {volume}")]
    BoundElsewhere { claim: Key, volume: String },

    // Backups.
    #[error("{0} does not return the manifest")]
    ManifestUnreadable(String),
    #[error("the namespace is being deleted")]
    NamespaceDeleted,
    #[error(
        "the namespace is being restored, and may still have older objects than its last backup"
    )]
    NamespaceHeld,
    #[error("{0} is being restored")]
    BeingRestored(Key),
    #[error("{0} has just moved")]
    JustMoved(Key),
    #[error("the backup cannot be read back: {0}")]
    DamagedBackup(String),
    #[error("restic saved no snapshot")]
    NoSnapshotSaved,

    // Moves.
    #[error("{0}")]
    Stalled(String),
    #[error("the VolumeMove was deleted")]
    MoveDeleted,
    #[error("the VolumeMove has changed")]
    MoveChanged,

    // A namespace's objects.
    #[error("they exceed {max_mib} MiB")]
    ObjectsTooLarge { max_mib: usize },
    #[error("{0} is missing")]
    MissingFile(String),
    #[error(
        "cannot give the namespace the objects that match its data: {0}. Delete an object that cannot change, or pass --skip-objects to restore only the data"
    )]
    Mismatched(String),
    #[error("only an isolated copy under another name can choose its hosts and workloads")]
    NoCopy,
    #[error(
        "namespace {0} has workloads or data, which a copy would cut off. Choose a new namespace, or pass --no-isolation"
    )]
    NamespaceInUse(String),
    #[error(
        "statefulset/{0} had fewer replicas, and would delete the claims of the others. Scale it down yourself, or pass --skip-objects"
    )]
    ScalingDeletesClaims(String),
    #[error(
        "the last restore has also replaced objects, and a copy on a node brings none back. Stop the app, repeat this with --skip-objects, and then deploy the code that fits the data"
    )]
    ObjectsWereReplaced,
    #[error("the copy {0} exists. To refresh it with other hosts or workloads, pass --replace")]
    CopyExists(String),
    #[error("the host name {host} belongs to namespace {owner}. Choose another")]
    HostTaken { host: String, owner: String },
    #[error(
        "{object} was changed after the point {point}, so its older version would run on newer data. Deploy it again, or bring it back with 'ironclad undelete'. To accept the older one, add --from {point}"
    )]
    OutdatedWorkload { object: String, point: String },
    #[error("the backup has no workload {name} that a copy can start. It has: {known}")]
    UnknownWorkload { name: String, known: String },
    #[error(
        "pass --host ORIGINAL=NEW, with one of the host names of the backup's Ingresses: [{known}]"
    )]
    UnknownHost { known: String },
    #[error("{0} is a host name of the original. Give the copy another")]
    HostOfOriginal(String),
    #[error(
        "a deployer could write the objects of this backup, and namespace {namespace} is not \
         confined. Restore to a new namespace, or check and confine this one first with {remedy}"
    )]
    NotConfined { namespace: String, remedy: String },

    // Passwords.
    #[error("{0}")]
    AgeIdentity(&'static str),
    #[error("Secret {secret} has no text in {key:?}")]
    EmptyPassword { secret: Key, key: &'static str },
    #[error("this backup is older than the password of the volume backups. Use a later one")]
    BackupWithoutPassword,
    #[error("the password of the volume backups is missing. Run '{remedy}' with your copy of it")]
    PasswordMissing { remedy: String },

    // Clones.
    #[error("the claim has been deleted")]
    ClaimDeleted,
    #[error("the claim has no data source")]
    NoDataSource,
    #[error("claim {0} has no data yet")]
    NoData(Key),
    #[error("the claim and its data source have different volumeModes")]
    SourceVolumeMode,
    #[error(
        "the claim requests less than the {capacity_bytes} bytes of its data source. Request more"
    )]
    SmallerThanSource { capacity_bytes: i64 },

    // Restores.
    #[error("restoring an existing claim needs the permission to delete {resource}")]
    MayNotReplace { resource: &'static str },
    #[error("the recovery point is no longer in the target")]
    PointGone,
    #[error(
        "this cluster lacks the password of the recovery point {0}. Pass a backup file of the \
         cluster that took it to 'ironclad backup restore FILE --namespace'"
    )]
    UnknownPassword(String),
    #[error("claim {0} has lost its volume")]
    VolumeLost(String),
    #[error("{0:?} is not a StorageClass of local volumes. Pass --storage-class")]
    ForeignClass(String),
    #[error("cannot look for a newer recovery point: {0}")]
    NewestPointUnknown(String),
    #[error("node {0} is not ready yet")]
    NodeStarting(String),
    #[error("node {0} cannot restore volumes. Upgrade it")]
    NodeTooOld(String),
    #[error("{0} and its backup have different volumeModes")]
    BackupVolumeMode(Key),
    #[error("the backup has expired")]
    BackupExpired,
    #[error("the restore has changed")]
    RestoreChanged,

    // Snapshots.
    #[error("VolumeSnapshotContent {0} belongs to another VolumeSnapshot")]
    ForeignContent(String),
    #[error("the VolumeSnapshotContent does not exist")]
    NoContent,
    #[error("the driver {driver} has no default VolumeSnapshotClass. Set volumeSnapshotClassName")]
    NoDefaultClass { driver: &'static str },
    #[error("the VolumeSnapshotClass has the unknown parameter {0:?}")]
    UnknownParameter(String),
    #[error("snapshotHandle must have the form NODE/ID")]
    InvalidHandle,
    #[error("VolumeSnapshot {0} is not ready")]
    SnapshotNotReady(Key),
    #[error("VolumeSnapshot {0} belongs to another driver")]
    ForeignSnapshot(Key),

    // The trash.
    #[error("{failures} undeleted claims have not got their volumes back")]
    NotUndeleted { failures: usize },
    #[error(
        "the data may be in the trash of a node that cannot be asked: {0}. Bring the node back, \
         and the claim is bound within a minute"
    )]
    TrashUnknown(String),
    #[error(
        "the volume is not in the trash: it has expired, its disk was needed, or it belonged \
         to another claim or namespace. If a PersistentVolume with the policy Retain was \
         deleted, undelete that. If it has a backup, delete this claim and run 'ironclad volume \
         restore'"
    )]
    NotInTrash,
    #[error(
        "the deleted volume has the StorageClass {0:?}. Recreate the claim with that storageClassName"
    )]
    DeletedClass(String),
    #[error(
        "the deleted volume has another file system or volumeMode than the claim's StorageClass \
         provides. Recreate the StorageClass as it was"
    )]
    DeletedFormat,
    #[error("the deleted volume has {0} bytes. Recreate the claim with at least that request")]
    DeletedSize(String),

    #[error(transparent)]
    Api(#[from] client::Error),
    #[error(transparent)]
    Provision(#[from] client::local_volumes::ProvisionError),
    #[error(transparent)]
    Storage(#[from] local_storage::Error),
    #[error(transparent)]
    ObjectStore(#[from] object_store::Error),
    #[error(transparent)]
    Io(#[from] std::io::Error),
    #[error(transparent)]
    Json(#[from] serde_json::Error),
    #[error(transparent)]
    Http(#[from] http::Error),
    #[error(transparent)]
    Encrypt(#[from] age::EncryptError),
    #[error(transparent)]
    Decrypt(#[from] age::DecryptError),
    #[error(transparent)]
    KeyPrefix(#[from] bech32::primitives::hrp::Error),
    #[error(transparent)]
    KeyEncoding(#[from] bech32::EncodeError),
    #[error(transparent)]
    Time(#[from] jiff::Error),
    #[error(transparent)]
    Timeout(#[from] tokio::time::error::Elapsed),
}

impl From<anyhow::Error> for Error {
    fn from(error: anyhow::Error) -> Self {
        Self::Target(error)
    }
}

impl Error {
    /// Returns whether a node or the API server could not be reached.
    pub(crate) fn is_disconnection(&self) -> bool {
        match self {
            Self::Disconnected(_) => true,
            Self::Api(error) => error.is_unavailable(),
            Self::Failed { cause, .. } => cause.is_disconnection(),
            Self::Target(error) => error.chain().any(|cause| {
                cause.downcast_ref().is_some_and(Self::is_disconnection)
                    || cause.downcast_ref().is_some_and(client::Error::is_unavailable)
            }),
            _ => false,
        }
    }
}

/// The result of this crate's operations.
pub(crate) type Result<T, E = Error> = std::result::Result<T, E>;

/// Says what was being done when an error occurred.
pub(crate) trait ResultExt<T> {
    fn with_context(self, action: impl FnOnce() -> String) -> Result<T>;
}

impl<T, E: Into<Error>> ResultExt<T> for Result<T, E> {
    fn with_context(self, action: impl FnOnce() -> String) -> Result<T> {
        self.map_err(|cause| Error::Failed { action: action(), cause: Box::new(cause.into()) })
    }
}
