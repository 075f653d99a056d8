//! The settings that the host agent passes to the volume controller.

use std::fmt::Debug;
use std::sync::Arc;

use daemon::Context;
use host::data_dir::DataDir;
use host::settings::BackupConfig;

use crate::cluster::Cluster;
use crate::repository::Target;

/// Another controller that keeps data in the backup target, and so runs on the same leader.
#[tonic::async_trait]
pub trait BackupTargetUser: Debug + Send + Sync {
    /// Runs until it is dropped.
    async fn lead(&self, cluster: &Cluster, config: &BackupConfig, ctx: &Context);

    /// Restores what a replaced host has lost, from a target that is not the configured one.
    ///
    /// # Errors
    /// If something is not restored yet.
    async fn recover(
        &self,
        cluster: &Cluster,
        config: &BackupConfig,
        target: Target,
    ) -> anyhow::Result<()>;
}

/// The settings of the controller.
#[derive(Debug, Clone)]
pub struct Config {
    /// The host's data directory.
    pub data_dir: DataDir,
    /// The host's node name, which is also its identity in the leader election.
    pub node_name: String,
    /// The `[backup]` section.
    pub backup: BackupConfig,
    /// The image controller.
    pub images: Arc<dyn BackupTargetUser>,
}

impl Config {
    /// Returns when this host last restored the cluster from a backup.
    pub(crate) fn restored_at(&self) -> Option<jiff::Timestamp> {
        apimachinery::time::parse(&std::fs::read_to_string(self.data_dir.restored_at_file()).ok()?)
    }
}
