//! Derives the input of the [`doctor`] checks from a host's settings, and runs them before a start.

use std::net::SocketAddr;

use node_agent::host::cni::CniProvider;

use host::data_dir::DataDir;
use host::data_dir::join_config::JoinConfig;
use host::doctor::{self, HostPlan, Listener, NodePlan, Phase, RuntimePlan};
use host::node_address::AddressDetector;
use host::settings::{Component, Settings};
use membership::members::{CLIENT_PORT, PEER_PORT};
use host::commands;
use crate::supervisor;

/// Why a host is being checked.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Intent {
    /// It creates a cluster, or continues in the role that it has.
    Start,
    /// It joins a cluster as a worker, unless it already has a role.
    JoinAsWorker,
    /// It joins a cluster as a control-plane node, unless it already has a role.
    JoinAsControlPlane,
}

/// Checks the host, and prints any warnings.
///
/// # Errors
/// Fails with each failed check and its fix.
pub(crate) fn run(settings: &Settings, data_dir: &DataDir, intent: Intent) -> anyhow::Result<()> {
    if supervisor::is_continuation() {
        return Ok(());
    }

    let findings = doctor::check_host(&plan(settings, data_dir, intent));
    doctor::enforce(&findings, &settings.cluster.ignore_checks)
}

/// Describes what runs on this host with `settings`.
#[must_use]
pub fn plan(settings: &Settings, data_dir: &DataDir, intent: Intent) -> HostPlan {
    let joined = JoinConfig::read(data_dir).ok().flatten();
    let is_worker = match &joined {
        Some(joined) => joined.initial_cluster.is_none(),
        None => intent == Intent::JoinAsWorker,
    };

    let mut node = (is_worker || settings.cluster.has_node()).then(|| node_plan(settings));
    if let Some(node) = node.as_mut().filter(|_| joined.is_none() && intent != Intent::Start) {
        // The cluster has its own CIDRs, which are checked when the host enrolls.
        node.pod_cidr.clear();
        node.service_cidr.clear();
    }

    let mut listeners = if is_worker { Vec::new() } else { control_plane_listeners(settings) };

    // An API server on loopback reaches the node agent in memory.
    if node.is_some() && (is_worker || !settings.cluster.api_listen.ip().is_loopback()) {
        listeners.extend(settings.node_agent.listen.parse().ok().map(|address| Listener {
            component: "node agent",
            address,
            is_required: true,
            alternative: Some("set node-agent.listen"),
        }));
    }

    HostPlan { data_dir: data_dir.clone(), phase: phase(data_dir), listeners, node }
}

fn phase(data_dir: &DataDir) -> Phase {
    let has_active_service =
        || data_dir.installed_services().iter().any(|name| commands::is_service_active(name));

    // A service that runs `up` for the first time is already active, but has no cluster yet.
    if data_dir.running_pid().is_some() {
        Phase::Running
    } else if !data_dir.has_cluster() {
        Phase::FirstStart
    } else if has_active_service() {
        Phase::Running
    } else {
        Phase::Restart
    }
}

fn node_plan(settings: &Settings) -> NodePlan {
    let Settings { cluster, node_agent: agent, .. } = settings;
    let runtime = match agent.containerd_address.as_str() {
        "" => RuntimePlan::Embedded {
            containerd: agent.containerd_program.clone(),
            cni_bin_dir: agent.cni_bin_dir.clone(),
        },
        socket => RuntimePlan::External(socket.into()),
    };

    NodePlan {
        runtime,
        has_external_cni: agent.cni == CniProvider::External,
        proxy_mode: cluster.is_enabled(Component::Proxy).then_some(settings.proxy.mode),
        has_dns: cluster.is_enabled(Component::Dns),
        pod_cidr: cluster.pod_cidr.clone(),
        service_cidr: cluster.service_cidr.clone(),
    }
}

fn control_plane_listeners(settings: &Settings) -> Vec<Listener> {
    let cluster = &settings.cluster;
    let mut listeners = vec![Listener {
        component: "API server",
        address: cluster.api_listen,
        is_required: true,
        alternative: Some("pass --api-listen"),
    }];

    // The built-in store opens its ports only if other hosts could join.
    let detected = AddressDetector::new(cluster, &[]).initial().ok();
    if let Some(address) = detected.and_then(|detected| detected.addresses.first().copied())
        && cluster.store_endpoints.is_empty()
        && !cluster.api_listen.ip().is_loopback()
    {
        listeners.extend([CLIENT_PORT, PEER_PORT].map(|port| Listener {
            component: "store",
            address: SocketAddr::new(address, port),
            is_required: true,
            alternative: None,
        }));
    }

    if cluster.has_node() && cluster.is_enabled(Component::Ingress) {
        let addresses = [&settings.ingress.http, &settings.ingress.https];
        listeners.extend(addresses.iter().filter_map(|text| text.parse().ok()).map(|address| {
            Listener {
                component: "Ingress controller",
                address,
                is_required: false,
                alternative: Some(
                    "set ingress.http and ingress.https, or pass '--disable ingress'",
                ),
            }
        }));
    }

    listeners
}
