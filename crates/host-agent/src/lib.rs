//! The daemon for host maintenance. It does the same however the host's daemons are run.
//!
//! On every host, it follows the list of API servers, and notices when the daemons must restart:
//! for renewed certificates, a step of a key rotation, a changed address, or a changed
//! cluster-wide setting. It does not restart them itself,
//! but returns a [`Reload`] to the launcher. It also configures [`firewalld`], and does the host's
//! part of a cluster upgrade.
//!
//! On a control-plane host, it also holds the [virtual IP](api_vip), takes the scheduled backups,
//! applies the manifests directory, runs the volume and Helm controllers, and keeps the
//! administrator's kubeconfigs valid.

pub mod api_vip;
mod config;
mod control_plane;
pub mod firewalld;
mod node_role;
mod reload;
mod shared_settings;
mod worker;

use std::sync::Arc;

use daemon::{Channel, Context};
use host::data_dir::DataDir;
use host::facts::Role;
use host::node_address::AddressDetector;
use pki::credentials::NodeCredentials;

pub use config::Config;
pub use control_plane::Connections;
use control_plane::ControlPlaneAgent;
pub use reload::Reload;
use worker::WorkerAgent;

/// A started host agent.
pub struct HostAgent {
    config: Config,
    role: RoleAgent,
}

enum RoleAgent {
    ControlPlane(Box<ControlPlaneAgent>),
    Worker(WorkerAgent),
}

impl HostAgent {
    /// Starts the agent's tasks, with connections over the network.
    ///
    /// # Errors
    /// If the host's credentials cannot be read.
    pub fn start(config: &Config, ctx: &Context) -> anyhow::Result<Self> {
        match config.host.role {
            Role::ControlPlane => Self::start_with(config, Connections::open(config, ctx)?, ctx),
            Role::Worker => {
                let agent = WorkerAgent::start(config, ctx)?;
                firewalld::start(config, ctx);
                start_upgrade_agent(config, agent.node_channel(), None, ctx);
                Ok(Self { config: config.clone(), role: RoleAgent::Worker(agent) })
            }
        }
    }

    /// Starts the tasks of a control-plane host's agent, with the given connections.
    ///
    /// # Errors
    /// If the host's PKI cannot be read.
    pub fn start_with(
        config: &Config,
        connections: Connections,
        ctx: &Context,
    ) -> anyhow::Result<Self> {
        let api_server = connections.api_server.clone();
        let agent = ControlPlaneAgent::start(config, connections, ctx)?;
        firewalld::start(config, ctx);
        start_upgrade_agent(config, api_server, Some(agent.own_api_server()), ctx);
        Ok(Self { config: config.clone(), role: RoleAgent::ControlPlane(Box::new(agent)) })
    }

    /// Returns the channel for [`api_vip::start`], or `None` on a worker.
    #[must_use]
    pub fn own_api_server(&self) -> Option<Channel> {
        match &self.role {
            RoleAgent::ControlPlane(agent) => Some(agent.own_api_server()),
            RoleAgent::Worker(_) => None,
        }
    }

    /// Returns a worker's credentials, or `None` on a control-plane host.
    #[must_use]
    pub fn worker_credentials(&self) -> Option<Arc<NodeCredentials>> {
        match &self.role {
            RoleAgent::ControlPlane(_) => None,
            RoleAgent::Worker(agent) => Some(agent.credentials()),
        }
    }

    /// Returns when the host's daemons must restart.
    ///
    /// Call this only once they run with the certificates and keys that are on disk, because it
    /// tells the cluster so.
    pub async fn wait_for_reload(&self, ctx: &Context) -> Reload {
        let Config { host, cluster, .. } = &self.config;
        let credentials_changed = async {
            match &self.role {
                RoleAgent::ControlPlane(agent) => agent.wait_for_credentials(ctx).await,
                RoleAgent::Worker(agent) => agent.wait_for_credentials(ctx).await,
            }
        };

        let settings_changed = async {
            let channel = match &self.role {
                RoleAgent::ControlPlane(agent) => agent.own_api_server(),
                RoleAgent::Worker(agent) => agent.node_channel(),
            };
            shared_settings::wait_for_change(&self.config, channel).await;
        };

        // Without a node or other hosts, nothing depends on the host's address.
        let uses_address = host.has_node || host.member_address.is_some();
        let detector = AddressDetector::new(cluster, &DataDir::new(Some(&self.config.data_dir)));

        tokio::select! {
            reason = credentials_changed => reason,
            () = settings_changed => Reload::SettingsChanged,
            () = detector.wait_for_change(&host.detected), if uses_address => Reload::AddressChanged,
        }
    }
}

fn start_upgrade_agent(
    config: &Config,
    api_server: Channel,
    own_api_server: Option<Channel>,
    ctx: &Context,
) {
    let sources =
        upgrade::agent::Sources { servers: config.server.clone(), tls: config.tls.clone() };
    let connections = upgrade::agent::Connections { api_server, own_api_server, sources };
    upgrade::agent::start(&DataDir::new(Some(&config.data_dir)), &config.host, connections, ctx);
}
