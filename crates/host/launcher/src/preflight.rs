//! Derives the input of the [`doctor`] checks from a host's settings, and runs them before a start.

use std::net::SocketAddr;

use host::data_dir::DataDir;
use host::doctor::{
    self, Listener, NodeRequirements, Phase, Requirements, Runtime, ServiceProxy, Severity,
};
use host::facts::{HostFacts, Role};
use host::layout::{self, Layout};
use host::node_address::AddressDetector;
use host::recorded_members::{CLIENT_PORT, PEER_PORT};
use host::settings::shared::{ClusterLayer, SharedValues};
use host::settings::{Component, Overrides, Settings};
use node_agent::host::cni::CniProvider;
use pki::enrollment::Invitation;

use crate::config::HostConfig;
use crate::plan::{Daemon, HostPlan};
use crate::settings_snapshot;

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

impl Intent {
    /// Returns what a host that was given `invitation` is about to do.
    pub(crate) fn of(invitation: &Invitation) -> Self {
        match &invitation.server {
            None => Self::Start,
            Some(_) if invitation.control_plane => Self::JoinAsControlPlane,
            Some(_) => Self::JoinAsWorker,
        }
    }
}

/// Checks the host, and reports any warnings.
///
/// # Errors
/// Fails with each failed check and its fix.
pub(crate) fn run(config: &HostConfig, intent: Intent) -> anyhow::Result<()> {
    if host::process::is_continuation() {
        return Ok(());
    }

    let findings = doctor::check_host(&requirements(config, intent));
    doctor::enforce(&findings, &config.settings.cluster.ignore_checks)
}

/// Checks that no other program has a port to which `config` moves one of this host's listeners.
///
/// # Errors
/// Fails with each such port. The listener would give up the port that it has, and get none.
pub(crate) fn check_moved_listeners(config: &HostConfig) -> anyhow::Result<()> {
    let Some(applied) = settings_snapshot::load_applied(&config.settings.data_dir) else {
        return Ok(());
    };
    let before = requirements(&applied, Intent::Start).listeners;
    let mut moved = Requirements { node: None, ..requirements(config, Intent::Start) };

    moved.listeners.retain(|listener| {
        let own = before.iter().filter(|other| other.component == listener.component);
        let ports = Vec::from_iter(own.map(|other| other.address.port()));
        !ports.is_empty() && !ports.contains(&listener.address.port())
    });

    let mut findings = doctor::ports::check(&moved);
    for finding in findings.iter_mut().filter(|finding| finding.severity == Severity::Warning) {
        finding.severity = Severity::Failure;
    }
    doctor::enforce(&findings, &config.settings.cluster.ignore_checks)
}

/// Checks that this host could start with `values`. See [`host_agent::SettingsCheck`].
pub(crate) fn check_cluster_settings(
    data_dir: &DataDir,
    values: &SharedValues,
) -> anyhow::Result<Settings> {
    let cluster_layer = ClusterLayer::Candidate(Box::new(values.clone()));
    let candidate =
        HostConfig::load(data_dir, &Overrides { cluster_layer, ..Overrides::default() })?;
    candidate.check_files()?;

    // A worker must not stay behind on encryption because it lacks WireGuard. Its node reports that.
    if values.is_worker {
        return Ok(candidate.settings);
    }

    let failures = |config: &HostConfig| {
        let mut findings = doctor::check_host(&requirements(config, Intent::Start));
        findings.retain(|finding| finding.severity == Severity::Failure);
        findings
    };

    // What is already wrong with the host says nothing about the values.
    let mut new_failures = failures(&candidate);
    if !new_failures.is_empty() {
        let existing = failures(&HostConfig::load(data_dir, &Overrides::default())?);
        new_failures.retain(|finding| !existing.contains(finding));
    }
    doctor::enforce(&new_failures, &candidate.settings.cluster.ignore_checks)?;
    Ok(candidate.settings)
}

/// Describes what the daemons of this host need from it.
#[must_use]
pub fn requirements(config: &HostConfig, intent: Intent) -> Requirements {
    let data_dir = &config.settings.data_dir;
    let cluster = &config.settings.cluster;
    let has_joined = data_dir.join_config_file().exists();
    let is_worker = match has_joined {
        true => host::facts::is_worker(data_dir).unwrap_or(false),
        false => intent == Intent::JoinAsWorker,
    };

    // Another check reports an address that the host does not have.
    let detected = AddressDetector::new(cluster, data_dir).initial().unwrap_or_default();
    let role = if is_worker { Role::Worker } else { Role::ControlPlane };
    let plan = HostPlan::new(config, HostFacts::new(cluster, role, detected), Layout::of(data_dir));

    let mut node = node_requirements(&plan);
    if let Some(node) = node.as_mut().filter(|_| !has_joined && intent != Intent::Start) {
        // The cluster has its own CIDRs, which are checked when the host enrolls.
        node.pod_cidr.clear();
        node.service_cidr.clear();
    }

    Requirements {
        data_dir: data_dir.clone(),
        phase: phase(data_dir),
        listeners: listeners(&plan),
        node,
    }
}

fn phase(data_dir: &DataDir) -> Phase {
    // The single service is already active when it runs these checks itself.
    let has_active_daemons = || {
        Layout::of(data_dir) == Layout::UnitPerDaemon
            && !layout::active_services(data_dir).is_empty()
    };

    if data_dir.running_pid().is_some() || has_active_daemons() {
        Phase::Running
    } else if data_dir.has_cluster() {
        Phase::Restart
    } else {
        Phase::FirstStart
    }
}

fn node_requirements(plan: &HostPlan) -> Option<NodeRequirements> {
    let cluster = &plan.settings.cluster;
    let agent = plan.node_agent.as_ref()?;

    let runtime = match &agent.containerd_address {
        Some(socket) => Runtime::External(socket.clone()),
        None => Runtime::Embedded {
            containerd: agent.containerd_program.clone(),
            cni_bin_dir: agent.cni_bin_dir.clone(),
        },
    };
    let proxy = plan.proxy.as_ref()?;
    let is_encrypted = cluster.pod_encryption == host::settings::PodEncryption::Wireguard;
    let proxy_mode = match proxy.mode {
        proxy::ProxyMode::Ipvs => ServiceProxy::Ipvs,
        _ => ServiceProxy::Nftables,
    };

    Some(NodeRequirements {
        runtime,
        has_external_cni: agent.cni == CniProvider::External,
        proxy_mode: cluster.is_enabled(Component::Proxy).then_some(proxy_mode),
        wireguard_port: is_encrypted.then_some(proxy.wireguard_port),
        has_dns: plan.dns.is_some(),
        pod_cidr: cluster.pod_cidr.to_string(),
        service_cidr: cluster.service_cidr.to_string(),
    })
}

fn listeners(plan: &HostPlan) -> Vec<Listener> {
    let required = |component, address, alternative| Listener {
        component,
        address,
        is_required: true,
        alternative,
    };
    let mut listeners = Vec::new();

    if plan.apiserver.is_some() {
        let address = plan.settings.cluster.api_listen;
        listeners.push(required("API server", address, Some("pass --api-listen")));
    }

    // The built-in store opens its ports only if other hosts could join.
    if let Some(address) = plan.host.member_address.filter(|_| plan.store.is_some()) {
        let addresses = [CLIENT_PORT, PEER_PORT].map(|port| SocketAddr::new(address, port));
        listeners.extend(addresses.map(|address| required("store", address, None)));
    }

    // An Ingress controller that has outlived its parent hands its ports over.
    let name = Daemon::Ingress.handover_name(plan.data_dir());
    let predecessor =
        daemon::block_on(async { Ok(daemon::handover::current_instance(&name).await) });
    let is_orphan = matches!(predecessor, Ok(Some(_))) && phase(plan.data_dir()) != Phase::Running;
    let serves_by_default =
        |ingress: &&ingress::Config| ingress.role == ingress::Role::ControlPlane;
    if let Some(ingress) = plan.ingress.as_ref().filter(serves_by_default).filter(|_| !is_orphan) {
        listeners.extend([ingress.http, ingress.https].map(|address| Listener {
            component: "Ingress controller",
            address,
            is_required: false,
            alternative: Some("set ingress.http and ingress.https, or pass '--disable ingress'"),
        }));
    }

    // An API server on loopback reaches the node agent in memory.
    let is_reachable =
        plan.apiserver.is_none() || !plan.settings.cluster.api_listen.ip().is_loopback();
    let agent = plan.node_agent.as_ref().filter(|_| is_reachable);
    if let Some(address) = agent.and_then(|agent| agent.listen.socket_addr()) {
        listeners.push(required("node agent", address, Some("set node-agent.listen")));
    }
    listeners
}
