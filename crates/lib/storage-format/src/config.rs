//! The API server's settings that decide how stored values are read.

use std::path::PathBuf;

use daemon::config::value::optional;
use serde::{Deserialize, Serialize};

/// Settings for encryption at rest.
#[derive(Debug, Clone, Default, Serialize, Deserialize)]
#[serde(default, deny_unknown_fields)]
pub struct EncryptionConfig {
    /// Path to an `EncryptionConfiguration`, which replaces the keys that Ironclad manages. It is
    /// reloaded when it changes. kube-apiserver: `--encryption-provider-config`.
    #[serde(with = "optional")]
    pub provider_config: Option<PathBuf>,
    /// Path to the keys that `ironclad secrets-encrypt` manages. The API server creates the file
    /// for a new cluster, and needs write access to its directory.
    #[serde(with = "optional")]
    pub key_file: Option<PathBuf>,
}

/// The part of the `[apiserver]` section that a command needs to read the store without an API
/// server. It skips the other keys, which the API server's own `Config` validates.
#[derive(Debug, Clone, Default, Serialize, Deserialize)]
#[serde(default)]
pub struct OfflineConfig {
    /// The `[apiserver.encryption]` table.
    pub encryption: EncryptionConfig,
    /// A part of the `[apiserver.store]` table.
    pub store: OfflineStoreConfig,
}

impl daemon::Config for OfflineConfig {}

/// The part of `[apiserver.store]` in an [`OfflineConfig`].
#[derive(Debug, Clone, Default, Serialize, Deserialize)]
#[serde(default)]
pub struct OfflineStoreConfig {
    /// Whether the administrator has accepted the loss of values that cannot be decoded.
    pub skip_undecodable: bool,
}
