//! What `up` has seen of the images and the cluster. The conversion depends on it, and guesses nothing.

use std::collections::{BTreeMap, BTreeSet};
use std::path::PathBuf;

use serde::{Deserialize, Serialize};

/// The state of a project's surroundings. The default is that of `convert`, which has no cluster.
#[derive(Debug, Clone, Default)]
pub struct Observed {
    /// The image of each service, by [`crate::Service::name`].
    pub images: BTreeMap<String, Image>,
    /// The claims that 0.2.0 has created, which it named after folders too.
    pub legacy_claims: BTreeSet<String>,
    /// Where the data of bind mounts lives.
    pub placement: Placement,
    /// Where earlier releases had their bind mounts, by [`crate::Bind::name`].
    pub binds: BTreeMap<PathBuf, BindLocation>,
    /// The node that should get new volumes, and has the paths that services mount.
    pub home_node: Option<String>,
    /// The nodes on which a service has already written to such paths.
    pub service_nodes: BTreeMap<String, BTreeSet<String>>,
    /// A secret that goes into the hashes in names. Without it, names have none.
    pub salt: Option<String>,
}

/// Where the data of a project's bind mounts lives.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub enum Placement {
    /// In the cluster, which gets copies of this folder's files.
    #[default]
    Uploaded,
    /// In this folder, which is on a node.
    ThisFolder,
    /// In a folder on a node, from which the project was deployed before.
    OtherFolder,
}

/// Where the files of one bind mount are.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase")]
pub enum BindLocation {
    /// At this relative path in the project's claim for files.
    Claim(PathBuf),
    /// At this absolute path of the node.
    Node(PathBuf),
}

/// An image that a node has pulled.
#[derive(Debug, Clone, Default, Serialize, Deserialize)]
pub struct Image {
    /// What a pod must name to get exactly this image.
    pub reference: String,
    /// The digest of its configuration.
    pub id: String,
    /// Its defaults for a container.
    pub config: ImageConfig,
    /// The text of its `/etc/passwd`.
    pub passwd: String,
    /// The text of its `/etc/group`.
    pub group: String,
}

/// The object `config` of the OCI image configuration, with Docker's extension for health checks.
#[derive(Debug, Clone, Default, Serialize, Deserialize)]
#[serde(default, rename_all = "PascalCase")]
pub struct ImageConfig {
    pub(crate) user: String,
    /// Its `ENTRYPOINT`.
    pub entrypoint: Option<Vec<String>>,
    /// Its `CMD`.
    pub cmd: Option<Vec<String>>,
    volumes: Option<BTreeMap<String, serde_json::Value>>,
    exposed_ports: Option<BTreeMap<String, serde_json::Value>>,
    pub(crate) healthcheck: Option<ImageHealthCheck>,
}

/// A `HEALTHCHECK`. Times are in nanoseconds, and zero stands for the default.
#[derive(Debug, Clone, Default, Serialize, Deserialize)]
#[serde(default, rename_all = "PascalCase")]
pub(crate) struct ImageHealthCheck {
    pub(crate) test: Option<Vec<String>>,
    pub(crate) interval: u64,
    pub(crate) timeout: u64,
    pub(crate) start_period: u64,
    pub(crate) start_interval: u64,
    pub(crate) retries: u32,
}

/// Returns a column of the line for `name` in `/etc/passwd` or `/etc/group`.
fn numeric_column(file: &str, name: &str, column: usize) -> Option<u32> {
    let line = file.lines().find(|line| line.split(':').next() == Some(name));
    match line {
        Some(line) => line.split(':').nth(column)?.parse().ok(),
        None => (name == "root").then_some(0),
    }
}

impl Image {
    pub(crate) fn volumes(&self) -> impl Iterator<Item = &str> {
        self.config.volumes.iter().flat_map(BTreeMap::keys).map(String::as_str)
    }

    /// Returns the ports of `EXPOSE`, such as `80/tcp`.
    pub(crate) fn exposed_ports(&self) -> impl Iterator<Item = &str> {
        self.config.exposed_ports.iter().flat_map(BTreeMap::keys).map(String::as_str)
    }

    pub(crate) fn user_id(&self, name: &str) -> Option<u32> {
        name.parse().ok().or_else(|| numeric_column(&self.passwd, name, 2))
    }

    pub(crate) fn primary_group_id(&self, user: &str) -> Option<u32> {
        numeric_column(&self.passwd, user, 3)
    }

    pub(crate) fn group_id(&self, name: &str) -> Option<u32> {
        name.parse().ok().or_else(|| numeric_column(&self.group, name, 2))
    }
}
