//! The errors of volume setup, expansion and teardown.

use std::io;
use std::path::PathBuf;

use tonic::Status;

use crate::pod::env::EnvError;
use crate::pod::limits::{SUB_PATH_DEPTH_MAX, SetupError};

/// Why an operation on a volume failed. Users see the messages in `FailedMount` events.
#[derive(Debug, thiserror::Error)]
pub(crate) enum VolumeError {
    #[error(transparent)]
    Io(#[from] io::Error),
    #[error(transparent)]
    Api(#[from] client::Error),
    #[error("{}: {error}", .path.display())]
    RemoveDir { path: PathBuf, error: io::Error },
    #[error(transparent)]
    Local(#[from] local_storage::Error),
    #[error("the data of the volume is on node {0}. See 'ironclad volume list'")]
    OnOtherNode(String),
    #[error("the data of the volume cannot be copied: {0}")]
    CopyFailed(String),
    #[error("volume uses the ReadWriteOncePod access mode and is already in use by another pod")]
    UsedByAnotherPod,
    #[error("PVC {0:?} is not bound")]
    ClaimNotBound(String),
    #[error("PVC {claim:?} was not created for pod {pod:?} (pod is not owner)")]
    ClaimNotOwned { claim: String, pod: String },
    #[error("volume {volume} has volumeMode {mode}, but is specified in {field}")]
    VolumeModeMismatch { volume: String, mode: &'static str, field: &'static str },
    #[error("this volume type does not support volumeMode Block on this node")]
    BlockUnsupported,
    #[error("this persistent volume type is not supported by this node")]
    UnsupportedPersistentVolume,
    #[error("driver name {0} not found in the list of registered CSI drivers")]
    DriverNotFound(String),
    #[error("volume mode \"Ephemeral\" not supported by driver {driver} (only supports {modes:?})")]
    InlineUnsupported { driver: String, modes: Vec<String> },
    #[error("volume {volume:?} is not attached: {reason}")]
    NotAttached { volume: String, reason: String },
    #[error("{}", .0.message())]
    Driver(Status),
    #[error("MountDevice failed: {}", .0.message())]
    Stage(Status),
    #[error("Expander.NodeExpand failed to expand the volume : {}", .0.message())]
    Expand(Status),
    #[error("mount {args}: {failure}")]
    NfsMount { args: String, failure: String },
    #[error("MountVolume.SetUp failed for volume {volume:?} : {error:#}")]
    ImageMount { volume: String, error: anyhow::Error },
    #[error(
        "medium {0}: hugePages storage requested, but there is no resource request for huge \
         pages"
    )]
    NoHugePages(String),
    #[error("medium: {0} can't be used if container requests multiple huge page sizes")]
    AmbiguousHugePages(String),
    #[error("failed to fetch token: {0}")]
    TokenRequest(client::Error),
    #[error("failed to fetch token: the response contains no token")]
    TokenMissing,
    #[error(transparent)]
    TokenLifetime(jiff::Error),
    #[error(transparent)]
    PodCertificate(#[from] CertificateError),
    #[error("cannot read ClusterTrustBundles: {0}")]
    ReadTrustBundles(client::Error),
    #[error("clustertrustbundle {0:?} not found")]
    TrustBundleNotFound(String),
    #[error("combination of signerName and labelSelector matched zero ClusterTrustBundles")]
    NoMatchingTrustBundles,
    #[error(transparent)]
    SubPathExpr(#[from] EnvError),
    #[error("subPath {0:?} must be a relative path without \"..\"")]
    SubPathNotRelative(String),
    #[error("subPath has more than {SUB_PATH_DEPTH_MAX} components")]
    SubPathTooDeep,
    #[error("subPath {0:?} leads out of the volume")]
    SubPathEscapes(String),
    #[error("{0:?} is not in the volume")]
    SubPathNotFound(String),
    #[error("{}", .0.desc())]
    OpenSubPath(nix::errno::Errno),
}

impl From<VolumeError> for SetupError {
    fn from(error: VolumeError) -> Self {
        Self::Failed(error.to_string())
    }
}

/// Why a projection has no certificate. The messages are the kubelet's.
#[derive(Debug, thiserror::Error)]
pub(crate) enum CertificateError {
    #[error("credential bundle is not issued yet")]
    Pending,
    #[error(
        "PodCertificateRequest was permanently {outcome}: reason={reason:?} message={message:?}"
    )]
    Rejected { outcome: String, reason: String, message: String },
    #[error("while generating keypair: {0}")]
    Key(#[from] rcgen::Error),
    #[error("while requesting a certificate: {0}")]
    Request(#[from] client::Error),
}
