//! Why a release or a command fails. The text becomes `status.message`.

use std::path::PathBuf;

/// The result of the functions of this crate.
pub(crate) type Result<T> = std::result::Result<T, Error>;

/// Why a release or a command fails.
#[derive(Debug, thiserror::Error)]
#[allow(missing_docs)] // Each message describes its variant.
pub enum Error {
    #[error(transparent)]
    Api(#[from] client::Error),
    #[error("cannot act as the author: {0}")]
    Impersonation(#[from] http::Error),
    #[error("cannot decode an object: {0}")]
    Codec(#[from] serde_json::Error),
    #[error("the cluster rejects {object}: {cause}")]
    Rejected { object: String, cause: client::Error },
    #[error(
        "{object} in namespace {namespace} belongs to something else. Choose another namespace with --namespace, or rename it in the file"
    )]
    Foreign { object: String, namespace: String },
    #[error("{0} is still being deleted")]
    StillTerminating(String),
    #[error("{0} is busy, so it keeps the variables of 0.2.0 for now")]
    NotConcealed(String),
    #[error("it was cancelled")]
    Cancelled,
    #[error("release {0} has taken its place")]
    Preempted(u32),

    #[error("release {number} is damaged: {cause}")]
    Damaged { number: u32, cause: serde_json::Error },
    #[error("release {0} is not kept. See 'ironclad compose releases'")]
    NotKept(u32),
    #[error(
        "release {0} has not succeeded, so nothing can return to it. See 'ironclad compose releases'"
    )]
    NeverSucceeded(u32),
    #[error("the project has no releases. Start it with 'ironclad compose up'")]
    NoReleases,
    #[error("no earlier release has succeeded")]
    NoEarlierRelease,
    #[error("release {0} is newer. Give this one a higher number")]
    Outdated(u32),
    #[error(
        "the last release has not succeeded. Run 'ironclad compose up' or 'ironclad compose rollback'"
    )]
    LastReleaseFailed,
    #[error("the release has no service {0}")]
    UnknownService(String),

    #[error("it needs {0}, which was deleted. See 'ironclad undelete'")]
    Missing(String),
    #[error(
        "it has variables or files that were replaced before a deployer got access, so only an administrator can return to it. Or deploy them again with 'ironclad compose up'"
    )]
    RetiredSecret,
    #[error(
        "the external {kind} {name} does not exist. Create it first, or copy it from Docker with --adopt"
    )]
    MissingExternal { kind: &'static str, name: String },
    #[error("the volume {0} is being deleted. Run 'ironclad compose down' to let that finish")]
    VolumeTerminating(String),
    #[error("port {port} cannot be published, because {reason}. Free it or choose another")]
    PortTaken { port: u32, reason: String },
    #[error(
        "the host name {host} belongs to another namespace. Choose another, or have an administrator share or delete the HostnameClaim {claim}"
    )]
    HostnameTaken { host: String, claim: String },
    #[error(
        "the file has an encrypted network, but the cluster does not encrypt pod traffic. An administrator can run 'ironclad config set cluster.pod_encryption=wireguard'"
    )]
    NotEncrypted,
    #[error("cannot pull {image}: {cause}")]
    ImageUnavailable { image: String, cause: String },
    #[error("{0} has been loaded again since that release. Load the old image first")]
    ImageReplaced(String),
    #[error("pod {0} has failed")]
    HelperFailed(String),
    #[error("{0}")]
    HelperMisconfigured(String),
    #[error("pod {0} takes too long. If it is only slow, raise --wait-timeout")]
    HelperTimedOut(String),
    #[error(
        "that release would start {service} without its data in {target}. Deploy the old files with 'ironclad compose up'"
    )]
    LacksVolume { service: String, target: String },
    #[error("that release mounts ./{}, which is gone. Deploy the old version with 'ironclad compose up'", .0.display())]
    BindGone(PathBuf),

    #[error("its snapshot failed: {0}. To deploy without one, pass --no-snapshot")]
    SnapshotFailed(String),
    #[error(
        "its snapshot cannot include {0}, which is not a local volume. To deploy without one, pass \
         --no-snapshot. To leave out only that claim, annotate it with ironclad.io/backup=false"
    )]
    ForeignVolume(String),
    #[error("the record of release {0} is gone. Choose a backup with 'ironclad volume restore'")]
    RecordGone(u32),
    #[error("release {0} took no snapshot. Choose a backup with 'ironclad volume restore'")]
    NoSnapshot(u32),
    #[error(
        "no release after {0} has run a migration or changed a service with a volume. Leave out --with-data"
    )]
    DataUnchanged(u32),
    #[error("the snapshot {0} has expired. Choose a backup with 'ironclad volume restore'")]
    SnapshotExpired(String),
    #[error("the snapshot {0} has no volume of that release")]
    SnapshotEmpty(String),
    #[error("release {number} mounts all of ./{}, and the snapshot has only a part. Restore it to another claim with 'ironclad volume restore --to'", .path.display())]
    BindWidened { number: u32, path: PathBuf },
    #[error("the data cannot be restored: {0}")]
    CannotRestore(String),
    #[error(
        "the restore has failed: {0}. The services are stopped until a rollback or 'up' succeeds"
    )]
    RestoreFailed(String),
    #[error("the command that had to send the files has ended")]
    ClientGone,
    #[error("{0} does not stop. Its node may be down")]
    DoesNotStop(String),

    #[error("{service} has failed: {cause}")]
    Service { service: String, cause: ServiceFailure },
}

/// Why a service does not become ready.
#[derive(Debug, thiserror::Error)]
pub enum ServiceFailure {
    #[error("it was deleted")]
    Deleted,
    #[error("it exited with an error")]
    JobFailed,
    #[error("it exited with code {0}")]
    Exited(i32),
    #[error("it keeps exiting")]
    CrashLoop,
    #[error("it is unhealthy")]
    Unhealthy,
    #[error("a container is in {0}")]
    CannotStart(String),
    #[error("{0}")]
    RolledBack(String),
    #[error("it listens on none of its ports. If it is only slow, give it a healthcheck")]
    NotListening,
    #[error("another service still uses one of its volumes. Update that one first")]
    VolumeInUse,
    #[error("it is not ready in time. If it is only slow, raise --wait-timeout")]
    TimedOut,
}

impl Error {
    /// Returns whether the same step may succeed a moment later.
    #[must_use]
    pub fn is_transient(&self) -> bool {
        let (Self::Api(cause) | Self::Rejected { cause, .. }) = self else { return false };
        cause.is_unavailable() || cause.is_conflict() || matches!(cause.code(), 429 | 504)
    }
}
