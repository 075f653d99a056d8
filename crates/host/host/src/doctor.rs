//! Checks whether this host can run Ironclad, for `ironclad doctor` and before `up`, `join` and
//! `install` create anything.
//!
//! [`Requirements`] say what will run. Each check reads the host and returns [`Finding`]s. Checks
//! leave nothing behind, and all of them together take less than two seconds.
//!
//! Upstream: kubeadm's preflight checks.

mod cgroups;
mod clock;
mod data_directory;
mod firewall;
mod kernel;
pub mod ports;
mod runtime;

use std::fmt;
use std::net::SocketAddr;
use std::path::PathBuf;

use anyhow::bail;

use crate::data_dir::DataDir;
use crate::networks::{self, HostNetwork};

/// The capabilities that a node needs, as bit numbers of capabilities(7).
const NODE_CAPABILITIES: [(&str, u32); 2] = [("CAP_NET_ADMIN", 12), ("CAP_SYS_ADMIN", 21)];

/// What will run on this host.
#[derive(Debug, Clone)]
pub struct Requirements {
    /// The cluster's data directory, which may not exist yet.
    pub data_dir: DataDir,
    /// Whether the cluster exists and runs.
    pub phase: Phase,
    /// The TCP addresses on which enabled components listen.
    pub listeners: Vec<Listener>,
    /// The node, or `None` if the host runs only the control plane.
    pub node: Option<NodeRequirements>,
}

/// The state of the cluster on this host.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Phase {
    /// The host has no cluster yet.
    FirstStart,
    /// The host has a stopped cluster. Problems with which it may still work are only warnings.
    Restart,
    /// The cluster is running, so it holds its own ports.
    Running,
}

/// A TCP address that a component listens on.
#[derive(Debug, Clone)]
pub struct Listener {
    /// The component's name, such as `API server`.
    pub component: &'static str,
    /// The address to bind.
    pub address: SocketAddr,
    /// Whether the host cannot start without it.
    pub is_required: bool,
    /// How to move the component to another port, such as `pass --api-listen`.
    pub alternative: Option<&'static str>,
}

/// The node that will run on this host.
#[derive(Debug, Clone)]
pub struct NodeRequirements {
    /// The container runtime.
    pub runtime: Runtime,
    /// Whether a third-party CNI provides the pod network.
    pub has_external_cni: bool,
    /// The proxy mode, or `None` if the proxy is disabled.
    pub proxy_mode: Option<ServiceProxy>,
    /// The UDP port of WireGuard, if pod traffic is encrypted.
    pub wireguard_port: Option<u16>,
    /// Whether the cluster DNS server runs.
    pub has_dns: bool,
    /// The pod CIDRs, separated by a comma. Empty if they are not known yet, as before a join.
    pub pod_cidr: String,
    /// The Service CIDRs, in the same form.
    pub service_cidr: String,
}

/// The kernel feature on which the Service proxy relies.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum ServiceProxy {
    /// Only nftables, which every proxy mode uses.
    Nftables,
    /// IPVS too.
    Ipvs,
}

/// The container runtime of a node.
#[derive(Debug, Clone)]
pub enum Runtime {
    /// The node agent starts its own containerd.
    Embedded {
        /// The name or path of the containerd binary.
        containerd: String,
        /// The directory of the CNI plugin binaries.
        cni_bin_dir: PathBuf,
    },
    /// A runtime is already listening on this socket.
    External(PathBuf),
}

/// How much a finding matters.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub enum Severity {
    /// The check passed.
    Ok,
    /// Something is unusual, and Ironclad adapts to it.
    Info,
    /// The cluster starts, but something may not work.
    Warning,
    /// The cluster cannot work, or would damage the host.
    Failure,
}

/// One result of a check.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Finding {
    /// The name of the check, such as `containerd`.
    pub check: &'static str,
    /// How much it matters.
    pub severity: Severity,
    /// What the check saw.
    pub message: String,
    /// What to do about it. Every warning and failure has a fix.
    pub fix: Option<String>,
}

impl Finding {
    fn ok(check: &'static str, message: impl Into<String>) -> Self {
        Self { check, severity: Severity::Ok, message: message.into(), fix: None }
    }

    fn info(check: &'static str, message: impl Into<String>) -> Self {
        Self { severity: Severity::Info, ..Self::ok(check, message) }
    }

    fn warning(check: &'static str, message: impl Into<String>, fix: impl Into<String>) -> Self {
        Self { check, severity: Severity::Warning, message: message.into(), fix: Some(fix.into()) }
    }

    fn failure(check: &'static str, message: impl Into<String>, fix: impl Into<String>) -> Self {
        Self { severity: Severity::Failure, ..Self::warning(check, message, fix) }
    }

    /// Turns a failure into a warning if the cluster already exists.
    fn blocking_only_first_start(mut self, phase: Phase) -> Self {
        if phase != Phase::FirstStart {
            self.severity = self.severity.min(Severity::Warning);
        }
        self
    }
}

impl fmt::Display for Finding {
    fn fmt(&self, formatter: &mut fmt::Formatter<'_>) -> fmt::Result {
        let label = match self.severity {
            Severity::Ok => "ok",
            Severity::Info => "info",
            Severity::Warning => "WARN",
            Severity::Failure => "FAIL",
        };

        write!(formatter, "{label:<5} {:<11} {}", self.check, self.message)?;
        match &self.fix {
            Some(fix) => write!(formatter, "\n{:<17} Fix: {fix}", ""),
            None => Ok(()),
        }
    }
}

/// Runs all checks that apply to `requirements`.
#[must_use]
pub fn check_host(requirements: &Requirements) -> Vec<Finding> {
    let checks: [fn(&Requirements) -> Vec<Finding>; 9] = [
        check_privileges,
        runtime::check,
        cgroups::check,
        kernel::check,
        ports::check,
        check_node_cidrs,
        data_directory::check,
        clock::check,
        firewall::check,
    ];

    // Several checks wait for a command, so they run in parallel.
    std::thread::scope(|scope| {
        let threads = checks.map(|check| scope.spawn(move || check(requirements)));
        let results = threads.into_iter().map(|thread| thread.join());
        results
            .flat_map(|result| result.unwrap_or_else(|panic| std::panic::resume_unwind(panic)))
            .collect()
    })
}

/// Reports the warnings among `findings`.
///
/// # Errors
/// Fails with every failure and its fix, except those of the `ignored` checks.
pub fn enforce(findings: &[Finding], ignored: &[String]) -> anyhow::Result<()> {
    let is_blocking = |finding: &&Finding| {
        finding.severity == Severity::Failure && !ignored.iter().any(|name| name == finding.check)
    };

    let problems = findings.iter().filter(|finding| finding.severity >= Severity::Warning);
    let (failures, warnings): (Vec<_>, Vec<_>) = problems.partition(is_blocking);
    if !failures.is_empty() {
        let list: String = failures.iter().map(|failure| format!("\n{failure}")).collect();
        bail!("this host failed the preflight checks, and nothing was changed:{list}");
    }

    for Finding { message, fix, .. } in warnings {
        crate::warning!("{message}. {}", fix.as_deref().unwrap_or_default());
    }
    Ok(())
}

fn check_privileges(requirements: &Requirements) -> Vec<Finding> {
    const CHECK: &str = "privileges";
    if requirements.node.is_none() {
        return vec![Finding::ok(CHECK, "a control plane without a node needs no root")];
    }
    if !nix::unistd::geteuid().is_root() {
        return vec![Finding::failure(
            CHECK,
            "running a node requires root",
            "Run this command with sudo. 'ironclad up --no-node' runs a control plane without root.",
        )];
    }

    let status = procfs::process::Process::myself().and_then(|process| process.status());
    let effective = status.ok().map(|status| status.capeff);
    let missing: Vec<&str> = NODE_CAPABILITIES
        .iter()
        .filter(|(_, bit)| effective.is_some_and(|set| set & (1 << bit) == 0))
        .map(|(name, _)| *name)
        .collect();

    if missing.is_empty() {
        return vec![Finding::ok(CHECK, "running as root")];
    }
    vec![Finding::failure(
        CHECK,
        format!("this process is root but lacks {}", missing.join(" and ")),
        "Run Ironclad on the host, or in a privileged container (docker run --privileged).",
    )]
}

fn check_node_cidrs(requirements: &Requirements) -> Vec<Finding> {
    let Some(node) = requirements.node.as_ref().filter(|node| !node.pod_cidr.is_empty()) else {
        return Vec::new();
    };

    // A third-party CNI puts its own interfaces and routes into the pod CIDR.
    let has_foreign_pod_routes = node.has_external_cni && requirements.phase != Phase::FirstStart;
    let pod = if has_foreign_pod_routes { "" } else { &node.pod_cidr };
    check_cidrs(ClusterCidrs { pod, service: &node.service_cidr }, requirements.phase)
}

/// The CIDRs of a cluster. Each field has one per IP family, separated by a comma.
#[derive(Debug, Clone, Copy)]
pub struct ClusterCidrs<'a> {
    /// The pod CIDRs.
    pub pod: &'a str,
    /// The Service CIDRs.
    pub service: &'a str,
}

/// Checks that the pod and Service CIDRs do not hide a network that this host uses.
pub fn check_cidrs(cidrs: ClusterCidrs<'_>, phase: Phase) -> Vec<Finding> {
    match networks::list() {
        Ok(networks) => evaluate_cidrs(cidrs, phase, &networks),
        Err(error) => vec![Finding::warning(
            "cidrs",
            format!("cannot list this host's networks: {error:#}"),
            "Compare the pod and Service CIDRs with the output of 'ip route'.",
        )],
    }
}

fn evaluate_cidrs(cidrs: ClusterCidrs<'_>, phase: Phase, networks: &[HostNetwork]) -> Vec<Finding> {
    const CHECK: &str = "cidrs";
    let mut findings = Vec::new();

    for (name, flag, cidrs) in
        [("pod", "--pod-cidr", cidrs.pod), ("Service", "--service-cidr", cidrs.service)]
    {
        for cidr in cidrs.split(',').filter_map(|cidr| cidr.trim().parse::<ipnet::IpNet>().ok()) {
            let overlapping = networks.iter().filter(|network| network.overlaps(cidr));
            let Some(network) = overlapping.max_by_key(|network| network.conflicts_with(cidr))
            else {
                continue;
            };

            let message = format!("the {name} CIDR {cidr} overlaps {network}");
            let fix = format!(
                "Create the cluster with a free {flag}, or move that network. The CIDRs of an \
                 existing cluster cannot change."
            );
            findings.push(if network.conflicts_with(cidr) {
                Finding::failure(CHECK, message, fix).blocking_only_first_start(phase)
            } else {
                Finding::warning(CHECK, message, fix)
            });
        }
    }

    if findings.is_empty() {
        let message = match cidrs {
            ClusterCidrs { pod: "", service } => format!("{service} (Services) is free"),
            ClusterCidrs { pod, service } => {
                format!("{pod} (pods) and {service} (Services) are free")
            }
        };
        findings.push(Finding::ok(CHECK, message));
    }
    findings
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::networks::NetworkKind;

    #[test]
    fn cidr_overlap_blocks_only_a_first_start() {
        let cidrs = ClusterCidrs { pod: "10.244.0.0/16,fd00:244::/56", service: "10.96.0.0/16" };

        for (cidr, kind, phase, expected) in [
            ("192.168.1.0/24", NetworkKind::Link, Phase::FirstStart, Severity::Ok),
            ("10.96.5.0/24", NetworkKind::Link, Phase::FirstStart, Severity::Failure),
            ("10.0.0.0/8", NetworkKind::Link, Phase::FirstStart, Severity::Failure),
            ("fd00:244::/64", NetworkKind::Route, Phase::FirstStart, Severity::Failure),
            ("10.96.0.10/32", NetworkKind::Nameserver, Phase::FirstStart, Severity::Failure),
            ("10.0.0.0/8", NetworkKind::Route, Phase::FirstStart, Severity::Warning),
            ("10.96.5.0/24", NetworkKind::Link, Phase::Restart, Severity::Warning),
        ] {
            let network = HostNetwork { cidr: cidr.parse().unwrap(), kind, source: "eth0".into() };
            let findings = evaluate_cidrs(cidrs, phase, &[network]);
            assert_eq!(findings[0].severity, expected, "{cidr} {kind:?} {phase:?}");
        }
    }
}
