//! The types that the plugin manager shares with its handlers, the CSI driver registry and the DRA
//! manager.

use std::path::PathBuf;
use std::time::{Duration, SystemTime};

/// The timeout for calls to a plugin during registration.
pub(crate) const REGISTRATION_TIMEOUT: Duration = Duration::from_secs(10);

/// The socket through which a plugin registers.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) struct PluginSocket {
    pub(crate) path: PathBuf,
    /// The modification time, which distinguishes a restarted plugin.
    pub(crate) modified: SystemTime,
}
