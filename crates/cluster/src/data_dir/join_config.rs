//! The `member.json` file, in which a joined host records its cluster.

use crate::data_dir::DataDir;
use auth::cert_dir::write_file;
use serde::{Deserialize, Serialize};

/// What a joined host knows about its cluster, stored in `member.json`.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct JoinConfig {
    /// URLs of API servers.
    pub(crate) servers: Vec<String>,
    /// The name under which this host registers its Node.
    pub node: String,
    pub(crate) pod_cidr: String,
    pub(crate) service_cidr: String,
    #[serde(default)]
    pub(crate) load_balancer_pools: Vec<String>,
    /// The store members at the time of joining. `None` on a worker.
    pub(crate) initial_cluster: Option<String>,
}

impl JoinConfig {
    /// Saves the configuration in the data directory.
    pub(crate) fn write(&self, data_dir: &DataDir) -> anyhow::Result<()> {
        Ok(write_file(&data_dir.join_config_file(), &serde_json::to_string_pretty(self)?)?)
    }
}
