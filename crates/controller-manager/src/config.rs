//! Settings of the controller manager.

use std::net::Ipv4Addr;
use std::path::{Path, PathBuf};

use anyhow::Context as _;
use auth::pki::{CertKeyPair, CertificateAuthority};
use client::leader_election;
use daemon::config::value::{Cidrs, optional};
use daemon::net::tls::TlsFiles;
use daemon::{ListenAddress, ServerUrls, ensure_in_range};
use ipnet::Ipv4Net;
use serde::{Deserialize, Serialize};

const DEFAULT_POD_CIDR: Ipv4Net = Ipv4Net::new_assert(Ipv4Addr::new(10, 244, 0, 0), 16);

/// Settings of `ironclad-controller-manager`.
#[derive(Debug, Clone, Serialize, Deserialize)]
#[serde(default, deny_unknown_fields)]
pub struct Config {
    /// URLs of the API servers, separated by commas. `file:/PATH` adds those in a file, one per line.
    pub server: ServerUrls,
    /// Client certificate and key, and the API server's CA certificate.
    pub tls: TlsFiles,
    /// Address on which to serve health checks and authenticated metrics over HTTPS. Empty disables
    /// it. kube-controller-manager: `--bind-address` and `--secure-port`.
    pub metrics_listen: ListenAddress,
    /// The serving certificate of `metrics_listen`, and the CA of its clients. The defaults are a
    /// self-signed certificate and the cluster's CA.
    pub metrics_tls: TlsFiles,
    /// Cluster CIDR from which node pod CIDRs are allocated: IPv4, IPv6, or both separated by a
    /// comma. Upstream: `--cluster-cidr`.
    pub pod_cidr: Cidrs,
    /// Assign addresses to LoadBalancer Services. Disable if another load balancer, such as MetalLB,
    /// does.
    pub load_balancer: bool,
    /// Address pools for LoadBalancer Services, such as `192.0.2.64/27`, `192.0.2.10-192.0.2.20` or
    /// `fd00:7::/112`. Nodes on the same network announce the addresses. If empty, these Services
    /// use the node IPs.
    pub load_balancer_pools: Vec<String>,
    /// Acquire the leader lease before running controllers. Disable only with a single instance.
    /// Upstream: `--leader-elect`.
    pub leader_elect: bool,
    /// Seconds after which another instance takes over from a leader that has crashed, from 5 to
    /// 3600. The leader steps down if it cannot renew its lease in two thirds of that time.
    /// Upstream: `--leader-elect-lease-duration`.
    pub leader_elect_lease_duration_s: u32,
    /// Leader election identity. If empty, each process generates its own. A process that restarts
    /// with the same identity takes over its lease immediately.
    #[serde(with = "optional")]
    pub identity: Option<String>,
    /// Seconds without a heartbeat after which a node is marked unreachable, from 10 to 3600. Keep
    /// it above every node's `node_lease_duration_s`, or healthy nodes may be marked too. Upstream:
    /// `--node-monitor-grace-period`.
    pub node_monitor_grace_period_s: u32,
    /// Replace the stateless pods of a silent node as soon as the other nodes report that they have
    /// lost it. They need `node-agent.report_peers`. `cluster.recovery = "fast"` sets both.
    pub peer_check: bool,
    /// Seconds between two evaluations of each HorizontalPodAutoscaler, from 1 to 3600. Upstream:
    /// `--horizontal-pod-autoscaler-sync-period`.
    pub horizontal_pod_autoscaler_sync_period_s: u32,
    /// If empty, the built-in StorageClasses are not created. Otherwise the default of this host's
    /// `node-agent.local_path`.
    #[serde(with = "optional")]
    pub local_path: Option<PathBuf>,
    /// CA that signs CertificateSigningRequests.
    pub signing: SigningConfig,
}

/// CA files for signing CertificateSigningRequests. Leave both empty to disable signing.
#[derive(Debug, Clone, Default, Serialize, Deserialize)]
#[serde(default, deny_unknown_fields)]
pub struct SigningConfig {
    /// Path of the CA certificate. Upstream: `--cluster-signing-cert-file`.
    #[serde(with = "optional")]
    pub cert: Option<PathBuf>,
    /// Path of the CA private key. Upstream: `--cluster-signing-key-file`.
    #[serde(with = "optional")]
    pub key: Option<PathBuf>,
}

impl SigningConfig {
    /// Loads the signing CA, or returns `None` if signing is disabled.
    ///
    /// # Errors
    ///
    /// Fails if the files cannot be read or parsed.
    pub fn load_ca(&self) -> anyhow::Result<Option<CertificateAuthority>> {
        if self.cert.is_none() && self.key.is_none() {
            return Ok(None);
        }

        let read = |setting: &str, path: Option<&Path>| {
            let path = path.with_context(|| format!("signing.{setting} is not set"))?;
            std::fs::read_to_string(path)
                .with_context(|| format!("signing.{setting}: read {}", path.display()))
        };
        let pair = CertKeyPair {
            cert: read("cert", self.cert.as_deref())?,
            key: read("key", self.key.as_deref())?,
        };

        Ok(Some(CertificateAuthority::load(&pair).context("signing: cannot load the CA")?))
    }
}

impl Default for Config {
    fn default() -> Self {
        Self {
            server: ServerUrls::local_api_server(),
            tls: TlsFiles::default(),
            metrics_listen: ListenAddress::wildcard(10257),
            metrics_tls: TlsFiles::default(),
            pod_cidr: Cidrs::from_iter([DEFAULT_POD_CIDR.into()]),
            load_balancer: true,
            load_balancer_pools: Vec::new(),
            leader_elect: true,
            leader_elect_lease_duration_s: leader_election::DEFAULT_LEASE_SECONDS,
            identity: None,
            node_monitor_grace_period_s: 50,
            peer_check: false,
            horizontal_pod_autoscaler_sync_period_s: 15,
            local_path: Some("/var/lib/ironclad/local-path".into()),
            signing: SigningConfig::default(),
        }
    }
}

impl daemon::Config for Config {
    fn validate(&mut self) -> anyhow::Result<()> {
        let lease_seconds = self.leader_elect_lease_duration_s;
        ensure_in_range(
            "leader_elect_lease_duration_s",
            lease_seconds,
            leader_election::LEASE_SECONDS,
        )?;
        ensure_in_range(
            "node_monitor_grace_period_s",
            self.node_monitor_grace_period_s,
            10..=3600,
        )?;
        let sync_period = self.horizontal_pod_autoscaler_sync_period_s;
        ensure_in_range("horizontal_pod_autoscaler_sync_period_s", sync_period, 1..=3600)?;

        crate::controllers::service_lb::AddressPools::parse(&self.load_balancer_pools)?;
        crate::controllers::node_ipam::ClusterCidrs::new(&self.pod_cidr)
            .context("pod_cidr")
            .map(drop)
    }

    fn check_files(&self) -> anyhow::Result<()> {
        self.tls.check("tls")?;
        self.metrics_tls.check("metrics_tls")?;

        if self.signing.cert.is_some() && self.signing.key.is_some() {
            self.signing.load_ca()?;
        }
        Ok(())
    }
}
