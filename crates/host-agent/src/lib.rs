//! The daemon for host maintenance. It does the same however the host's daemons are run.
//!
//! On every host, it probes the daemons and reports in its `Host`. It follows the list of API servers, and notices when the daemons must restart:
//! for renewed certificates, a step of a key rotation, a changed address, or a changed
//! cluster-wide setting. It does not restart them itself,
//! but returns a [`Reload`] to the launcher. It also configures [`firewalld`], and does the host's
//! part of a cluster upgrade. It may hold the [floating address of the Ingresses](ingress_vip).
//!
//! On a control-plane host, it also holds the [virtual IP](api_vip), takes the scheduled backups,
//! applies the manifests directory, runs the volume and Helm controllers, and keeps the
//! administrator's kubeconfigs valid.

pub mod api_vip;
mod checks;
mod cluster_config;
mod config;
mod control_plane;
pub mod firewalld;
pub mod ingress_vip;
mod node_role;
mod registration;
mod reload;
mod shutdown;
mod status;
mod worker;

use std::convert::Infallible;
use std::sync::Arc;

use client::{Cache, Client, InformerSpec};
use daemon::{Channel, Context};
use host::data_dir::DataDir;
use host::facts::Role;
use host::node_address::AddressDetector;
use host::settings::shared::SharedRecord;
use kinds::host::{
    DISK_RESPONSIVE, DISK_SPACE_AVAILABLE, DaemonState, DaemonStatus, Host, are_running,
};
use membership::turns::{Participant, Turns};
use pki::credentials::NodeCredentials;
use tokio::sync::watch;

pub use checks::{CheckResults, Checker};
use cluster_config::follower;
pub use cluster_config::follower::SettingsCheck;
pub use config::Config;
pub use control_plane::Connections;
use control_plane::ControlPlaneAgent;
use registration::{Peers, Registration};
pub use reload::Reload;
use status::Reporter;
pub use status::{ProbeResult, Prober};
use worker::WorkerAgent;

/// A started host agent.
pub struct HostAgent {
    config: Config,
    role: RoleAgent,
    /// Any API server, as an administrator or as the worker's Node.
    client: Client,
    /// Has all Hosts, or on a worker its own.
    hosts: Cache,
    turns: Turns,
    probe_results: watch::Sender<ProbeResult>,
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
                Ok(Self::start_shared(config, agent.node_channel(), RoleAgent::Worker(agent), ctx))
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
        Ok(Self::start_shared(config, api_server, RoleAgent::ControlPlane(Box::new(agent)), ctx))
    }

    /// Starts the tasks that every host has.
    fn start_shared(config: &Config, api_server: Channel, role: RoleAgent, ctx: &Context) -> Self {
        firewalld::start(config, ctx);
        let data_dir = DataDir::new(Some(&config.data_dir));
        let client = Client::new(api_server, "ironclad-host-agent");
        let host = registration::own_host(config);

        let mut visible = InformerSpec::<Host>::all();
        if !host.is_control_plane() {
            visible = visible.fields(&format!("metadata.name={}", host.name()));
        }
        let participant = Participant {
            address: host.spec.member_address.map(|address| address.to_string()),
            data_dir: data_dir.clone(),
            is_restarting: upgrades::is_installing,
        };

        let agent = Self {
            config: config.clone(),
            role,
            hosts: Cache::builder(client.clone()).kind(visible).start(ctx),
            turns: Turns::new(client.clone(), participant),
            client,
            probe_results: watch::Sender::default(),
        };

        let sources =
            upgrades::agent::Sources { servers: config.server.clone(), tls: config.tls.clone() };
        let environment = upgrades::agent::Environment {
            host,
            data_dir,
            client: agent.client.clone(),
            own_api_server: agent.own_api_server(),
            sources,
            hosts: agent.hosts.clone(),
            turns: agent.turns.clone(),
            store_dir: config.store_dir.clone(),
        };
        upgrades::agent::start(environment, ctx);
        agent
    }

    /// Starts to probe the daemons, and to report in the host's `Host`. Call this once.
    pub fn start_reporting(&self, prober: impl Prober, checker: impl Checker, ctx: &Context) {
        let (check_results, checks) = watch::channel(CheckResults::default());
        let images = self
            .own_api_server()
            .map(|channel| volumes::VolumeClient::new(channel.clone(), channel));
        ctx.tasks.spawn_loop("host checks", checks::run(checker, images, check_results));

        // Shutdown waits for a critical task.
        let announcing = shutdown::announce(self.config.clone(), ctx.clone());
        ctx.tasks.spawn_critical("shutdown notice", async {
            announcing.await;
            Ok(())
        });

        let (check_time, problems_check_time) = watch::channel(None);
        if let RoleAgent::ControlPlane(agent) = &self.role {
            let probes = self.probe_results.subscribe();
            let checks = checks.clone();
            let environment = problems::Environment {
                host_name: self.config.host.node_name.clone(),
                api_server: agent.api_server(),
                hosts: self.hosts.clone(),
                observe: Box::new(move || problems::LocalState {
                    daemons: probes.borrow().daemons.clone(),
                    disk_fault: [DISK_SPACE_AVAILABLE, DISK_RESPONSIVE]
                        .into_iter()
                        .find_map(|condition| checks.borrow().failures.get(condition)?.clone()),
                }),
                check_time,
            };
            ctx.tasks.spawn_loop("problem monitor", problems::run(environment, ctx.clone()));
        }

        let registration = match &self.role {
            RoleAgent::Worker(_) => None,
            RoleAgent::ControlPlane(agent) => {
                let peers = match agent.own_member() {
                    Some(store) => Peers::Members(store),
                    None if self.config.store_dir.is_some() => Peers::None,
                    None => Peers::Unknown,
                };
                let own = registration::own_host(&self.config);
                Some(Registration { own, peers, is_registered: false })
            }
        };

        let reporter = Reporter {
            config: self.config.clone(),
            client: self.client.clone(),
            hosts: self.hosts.clone(),
            registration,
            results: self.probe_results.clone(),
            checks,
            problems_check_time,
            clock: ctx.clock.clone(),
        };
        ctx.tasks.spawn_loop("host status", reporter.run(prober));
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
    pub async fn wait_for_reload(&self, check: SettingsCheck, ctx: &Context) -> Reload {
        let Config { host, cluster, .. } = &self.config;
        let credentials_changed = async {
            match &self.role {
                RoleAgent::ControlPlane(agent) => {
                    agent.wait_for_credentials(&self.turns, ctx).await
                }
                RoleAgent::Worker(agent) => agent.wait_for_credentials(ctx).await,
            }
        };

        let dependencies = follower::Dependencies {
            // During an upgrade, another host's API server may not know the kind yet.
            client: self
                .own_api_server()
                .map_or_else(|| self.client.clone(), cluster_config::client),
            turns: self.turns.clone(),
            probes: self.probe_results.subscribe(),
            check,
        };
        let settings_changed = follower::wait_for_restart(&self.config, dependencies, ctx);

        // Without a node or other hosts, nothing depends on the host's address.
        let uses_address = host.has_node || host.member_address.is_some();
        let detector = AddressDetector::new(cluster, &DataDir::new(Some(&self.config.data_dir)));

        tokio::select! {
            reason = credentials_changed => reason,
            () = settings_changed => Reload::SettingsChanged,
            () = detector.wait_for_change(&host.detected), if uses_address => Reload::AddressChanged,
            never = self.end_turns() => match never {},
        }
    }

    /// Ends this host's turn to restart whenever a new probe finds that the restart is over.
    async fn end_turns(&self) -> Infallible {
        let data_dir = DataDir::new(Some(&self.config.data_dir));
        let mut results = self.probe_results.subscribe();
        loop {
            // We hold the sender, so the channel stays open.
            let _probed = results.changed().await;
            let may_go_back =
                !SharedRecord::read(&data_dir).is_ok_and(|record| record.attempt.is_none());
            let is_over = is_restart_over(&results.borrow_and_update().daemons, may_go_back);

            if is_over && let Err(error) = self.turns.end().await {
                tracing::info!(%error, "failed to end this host's turn to restart, will retry");
            }
        }
    }
}

/// Returns whether the next host may restart. A failed daemon that the control plane does not need
/// must not block all changes, unless this host `may_go_back` to its previous settings because of it.
fn is_restart_over(daemons: &[DaemonStatus], may_go_back: bool) -> bool {
    let is_excused = |daemon: &DaemonStatus| {
        let is_essential = ["store", "apiserver"].contains(&daemon.name.as_str());
        daemon.state == DaemonState::Failed && !is_essential && !may_go_back
    };

    let mut needed = daemons.to_vec();
    needed.retain(|daemon| !is_excused(daemon));
    are_running(&needed)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn failed_daemon_holds_the_turn_only_if_the_control_plane_needs_it() {
        use DaemonState::{Failed, Healthy, Starting};

        for (name, state, may_go_back, expected) in [
            ("dns", Healthy, true, true),
            ("dns", Failed, false, true),
            ("dns", Failed, true, false),
            ("dns", Starting, false, false),
            ("store", Failed, false, false),
            ("apiserver", Failed, false, false),
        ] {
            let daemon = |name, state| {
                serde_json::from_value(
                    serde_json::json!({"name": name, "state": state, "message": ""}),
                )
                .unwrap()
            };
            let daemons = [daemon("scheduler", Healthy), daemon(name, state)];
            assert_eq!(is_restart_over(&daemons, may_go_back), expected, "{name} {state:?}");
        }
    }
}
