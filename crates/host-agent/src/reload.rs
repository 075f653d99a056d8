//! The reasons for which the host agent has the daemons restarted.

/// Why a host's daemons must restart although none has failed. Pods keep running.
#[derive(Debug, Clone, Copy, PartialEq, Eq, thiserror::Error)]
pub enum Reload {
    /// The host has moved to another address.
    #[error("the node's address changed")]
    AddressChanged,
    /// Certificates have been renewed, or will be by the restart.
    #[error("certificates are due for renewal, or the clock was set")]
    CertificatesDue,
    /// The host has written the files of a step of a key rotation.
    #[error("the CA or the service account key is being rotated")]
    KeysRotated,
    /// The host has recorded a new value of a setting that all hosts share.
    #[error("the cluster's settings changed")]
    SettingsChanged,
    /// The operator has run `ironclad restart`.
    #[error("a restart was requested")]
    Requested,
}
