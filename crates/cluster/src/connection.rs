//! Connects to the API server with the credentials in a data directory.

use crate::apiserver_endpoints;
use crate::credentials::NodeCredentials;
use crate::data_dir::DataDir;
use crate::kubeconfig::{self, Connection};
use anyhow::bail;
use daemon::Channel;
use std::path::PathBuf;

/// Connects as the administrator to this host's API server, or to another one if it is down.
pub fn admin_channel(data_dir: &DataDir) -> anyhow::Result<Channel> {
    connect(
        &kubeconfig::read_admin(&kubeconfig_path(data_dir)?)?,
        apiserver_endpoints::saved_urls(data_dir),
    )
}

/// Connects as the administrator to this host's API server only, for health checks.
pub fn local_admin_channel(data_dir: &DataDir) -> anyhow::Result<Channel> {
    connect(&kubeconfig::read_admin(&kubeconfig_path(data_dir)?)?, Vec::new())
}

/// Returns the path of the data directory's kubeconfig, or explains why there is none.
pub fn kubeconfig_path(data_dir: &DataDir) -> anyhow::Result<PathBuf> {
    if !data_dir.kubeconfig().exists() {
        let dir = data_dir.dir().display();
        bail!(match NodeCredentials::open(data_dir)? {
            Some(credentials) => format!(
                "{dir} belongs to worker node {}, which has no admin credentials. Run this \
                     command on a control-plane host",
                credentials.config.node
            ),
            None => format!(
                "no cluster found in {dir}. Start one with 'ironclad up', or select \
                     another directory with --data-dir"
            ),
        });
    }

    Ok(data_dir.kubeconfig())
}

/// Connects to the connection's server, or to one of this cluster's `known_servers` if it is down.
pub fn connect(connection: &Connection, known_servers: Vec<String>) -> anyhow::Result<Channel> {
    daemon::net::tls::install_provider();

    let mut urls = vec![connection.server.clone()];
    if connection.is_own_cluster && known_servers.len() > 1 {
        urls.extend(known_servers);
        apiserver_endpoints::reachable_first(&mut urls);
    }

    let channel = daemon::net::channel::connect(&urls.join(","), Some(&connection.tls))?;
    match &connection.token {
        Some(token) => daemon::net::channel::with_bearer_token(channel, token),
        None => Ok(channel),
    }
}
