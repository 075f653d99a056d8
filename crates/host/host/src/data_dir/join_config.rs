//! The `member.json` file, in which a joined host records its cluster.

use std::hash::{DefaultHasher, Hash as _, Hasher as _};

use anyhow::Context as _;
use auth::cert_dir::write_file;
use serde::{Deserialize, Serialize};

use crate::data_dir::DataDir;

/// The error for a host that needs its [`JoinConfig`] and has none.
pub const NOT_JOINED_MESSAGE: &str = "this host has not joined a cluster, or member.json was \
    deleted from its data directory. Get a join command with 'ironclad token create' on a \
    control-plane host";

/// What a joined host knows about its cluster, stored in `member.json`.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct JoinConfig {
    /// URLs of API servers.
    pub servers: Vec<String>,
    /// The URL given to `join`, unless the API servers advertise it themselves. A DNS name or a load
    /// balancer still leads to them after they have moved.
    #[serde(default)]
    pub join_url: Option<String>,
    /// The name under which this host registers its Node.
    pub node: String,
    /// The pod CIDRs, separated by a comma.
    pub pod_cidr: String,
    /// The Service CIDRs, separated by a comma.
    pub service_cidr: String,
    /// The address pools of LoadBalancer Services.
    #[serde(default)]
    pub load_balancer_pools: Vec<String>,
    /// The cluster domain, if the cluster publishes it.
    #[serde(default)]
    pub cluster_domain: Option<String>,
    /// The port on which the cluster's API servers listen, if the cluster publishes it.
    #[serde(default)]
    pub api_port: Option<u16>,
    /// The virtual IP of the API, if the cluster has one.
    #[serde(default)]
    pub api_vip: Option<String>,
    /// The built-in components that the cluster has turned off.
    #[serde(default)]
    pub disable: Vec<String>,
    /// The store members at the time of joining. `None` on a worker.
    pub initial_cluster: Option<String>,
}

impl JoinConfig {
    /// Reads the configuration, or returns `None` if the host has not joined a cluster.
    ///
    /// # Errors
    /// If `member.json` is unreadable or damaged.
    pub fn read(data_dir: &DataDir) -> anyhow::Result<Option<Self>> {
        let file = data_dir.join_config_file();
        let context = || format!("cannot read {}", file.display());

        match std::fs::read_to_string(&file) {
            Err(error) if error.kind() == std::io::ErrorKind::NotFound => Ok(None),
            text => serde_json::from_str(&text.with_context(context)?).with_context(context),
        }
    }

    /// Returns whether this host runs only a node.
    #[must_use]
    pub fn is_worker(&self) -> bool {
        self.initial_cluster.is_none()
    }

    /// Replaces the list of API servers by the `advertised` ones, followed by the join URL.
    pub fn set_servers(&mut self, advertised: Vec<String>) {
        self.join_url.take_if(|url| advertised.contains(url));
        self.servers = advertised;
        self.servers.extend(self.join_url.clone());
    }

    /// Returns the API servers in the order in which this node tries them. The first depends on the
    /// node's name, which spreads the nodes over the servers. The join URL stays last.
    pub fn preferred_servers(&self) -> Vec<String> {
        let mut hasher = DefaultHasher::new();
        self.node.hash(&mut hasher);

        let mut servers = self.servers.clone();
        let ends_with_join_url = servers.last() == self.join_url.as_ref();
        let advertised = servers.len().saturating_sub(ends_with_join_url.into());
        let first = (hasher.finish() as usize).checked_rem(advertised).unwrap_or(0);
        servers[..advertised].rotate_left(first);

        servers
    }

    /// Saves the configuration in the data directory.
    ///
    /// # Errors
    /// If `member.json` cannot be written.
    pub fn write(&self, data_dir: &DataDir) -> anyhow::Result<()> {
        Ok(write_file(&data_dir.join_config_file(), &serde_json::to_string_pretty(self)?)?)
    }
}

#[cfg(test)]
mod tests {
    use std::collections::BTreeSet;

    use super::*;

    #[test]
    fn nodes_start_at_different_api_servers_and_try_the_join_url_last() {
        let order = |index: u32| {
            let config = serde_json::json!({
                "servers": ["a", "b", "c", "vip"], "join_url": "vip", "node": format!("n{index}"),
                "pod_cidr": "", "service_cidr": "",
            });
            serde_json::from_value::<JoinConfig>(config).unwrap().preferred_servers().join(" ")
        };

        let orders: BTreeSet<String> = (0..30).map(order).collect();
        assert_eq!(Vec::from_iter(orders), ["a b c vip", "b c a vip", "c a b vip"]);
    }
}
