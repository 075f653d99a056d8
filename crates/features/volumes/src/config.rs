//! The settings that the host agent passes to the volume controller.

use std::collections::BTreeMap;
use std::fmt::Debug;
use std::sync::Arc;

use daemon::Context;
use host::data_dir::DataDir;
use host::settings::BackupConfig;
use k8s_openapi::apimachinery::pkg::apis::meta::v1::ObjectMeta;
use store_backup::target::Target;

use crate::cluster::VolumeClient;
use crate::passwords::Password;

/// Another controller that keeps data in the backup target, and so runs on the same leader.
#[tonic::async_trait]
pub trait BackupTargetUser: Debug + Send + Sync {
    /// Runs until it is dropped.
    async fn lead(&self, cluster: &VolumeClient, config: &BackupConfig, ctx: &Context);

    /// Copies a namespace's pushed images to `target`. Returns the path and size of each file.
    ///
    /// # Errors
    /// If one cannot be read or written.
    async fn back_up(
        &self,
        cluster: &VolumeClient,
        target: &Target,
        password: &Password,
        namespace: &str,
    ) -> anyhow::Result<BTreeMap<String, u64>>;

    /// Copies the images of `namespace` that no node has from the backups of the namespace `former`.
    ///
    /// # Errors
    /// If one cannot be read or written.
    async fn restore(
        &self,
        cluster: &VolumeClient,
        target: &Target,
        password: &Password,
        former: &ObjectMeta,
        namespace: &str,
    ) -> anyhow::Result<()>;
}

/// The settings of the controller.
#[derive(Debug, Clone)]
pub struct Config {
    /// The host's data directory.
    pub data_dir: DataDir,
    /// The host's node name, which is also its identity in the leader election.
    pub node_name: String,
    /// Whether the host runs that node.
    pub has_node: bool,
    /// Whether NetworkPolicies are enforced, which isolate a rehearsal.
    pub has_network_policies: bool,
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
