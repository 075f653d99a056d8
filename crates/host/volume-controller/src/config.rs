//! The settings that the host agent passes to the volume controller.

use host::data_dir::DataDir;
use host::settings::BackupConfig;

/// The settings of the controller.
#[derive(Debug, Clone)]
pub struct Config {
    /// The host's data directory.
    pub data_dir: DataDir,
    /// The host's node name, which is also its identity in the leader election.
    pub node_name: String,
    /// The `[backup]` section.
    pub backup: BackupConfig,
}

impl Config {
    /// Returns when this host last restored the cluster from a backup.
    pub(crate) fn restored_at(&self) -> Option<jiff::Timestamp> {
        apimachinery::time::parse(&std::fs::read_to_string(self.data_dir.restored_at_file()).ok()?)
    }
}
