//! The host agent's configuration. Only the host's plan writes it, from `ironclad.toml`.

use std::path::PathBuf;

use daemon::net::channel::ServerUrls;
use daemon::net::tls::TlsFiles;
use host::facts::HostFacts;
use host::settings::{BackupConfig, ClusterSection};
use serde::{Deserialize, Serialize};

/// The host agent's part of the host's plan.
#[derive(Debug, Clone, Default, Serialize, Deserialize)]
#[serde(default, deny_unknown_fields)]
pub struct Config {
    /// The host's data directory.
    pub data_dir: PathBuf,
    /// The directory of the host's store member, if it has one.
    pub store_dir: Option<PathBuf>,
    /// The API servers, starting with the host's own if it has one.
    pub server: ServerUrls,
    /// The administrator's certificate on a control-plane host, and the node's on a worker.
    pub tls: TlsFiles,
    /// The role, name and addresses with which the host's daemons were started.
    pub host: HostFacts,
    /// The `[cluster]` section.
    pub cluster: ClusterSection,
    /// The cluster-wide keys for which this host was given another value than the cluster has.
    pub ignored_settings: Vec<String>,
    /// The `[backup]` section.
    pub backup: BackupConfig,
    /// Whether to let pod traffic through firewalld.
    pub firewalld_policies: bool,
}

impl daemon::Config for Config {}
