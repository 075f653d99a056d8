//! Settings of the controller manager.

use anyhow::Context as _;
use auth::pki::{CertKeyPair, CertificateAuthority};
use client::leader_election::{self, Candidates};
use daemon::net::tls::TlsFiles;
use daemon::{ListenAddress, ensure_in_range};
use serde::{Deserialize, Serialize};

/// Settings of `ironclad-controller-manager`.
#[derive(Debug, Clone, Serialize, Deserialize)]
#[serde(default, deny_unknown_fields)]
pub struct Config {
    /// URL of the API server.
    pub server: String,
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
    pub pod_cidr: String,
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
    /// Whether other replicas may exist. This is not a setting: `ironclad up` derives it from the store.
    #[serde(skip)]
    pub candidates: Candidates,
    /// Leader election identity. If empty, each process generates its own. A process that restarts
    /// with the same identity takes over its lease immediately.
    pub identity: String,
    /// Seconds without a heartbeat after which a node is marked unreachable, from 10 to 3600. Keep
    /// it above every node's `node_lease_duration_s`, or healthy nodes may be marked too. Upstream:
    /// `--node-monitor-grace-period`.
    pub node_monitor_grace_period_s: u32,
    /// Seconds between two evaluations of each HorizontalPodAutoscaler, from 1 to 3600. Upstream:
    /// `--horizontal-pod-autoscaler-sync-period`.
    pub horizontal_pod_autoscaler_sync_period_s: u32,
    /// Node directory for volumes of the built-in `local-path` StorageClass. If empty, the class is
    /// not created.
    pub local_path: String,
    /// CA that signs CertificateSigningRequests.
    pub signing: SigningConfig,
}

/// CA files for signing CertificateSigningRequests. Leave both empty to disable signing.
#[derive(Debug, Clone, Default, Serialize, Deserialize)]
#[serde(default, deny_unknown_fields)]
pub struct SigningConfig {
    /// Path of the CA certificate. Upstream: `--cluster-signing-cert-file`.
    pub cert: String,
    /// Path of the CA private key. Upstream: `--cluster-signing-key-file`.
    pub key: String,
}

impl SigningConfig {
    /// Loads the signing CA, or returns `None` if signing is disabled.
    ///
    /// # Errors
    ///
    /// Fails if the files cannot be read or parsed.
    pub fn load_ca(&self) -> anyhow::Result<Option<CertificateAuthority>> {
        if self.cert.is_empty() && self.key.is_empty() {
            return Ok(None);
        }

        let read = |setting: &str, path: &str| {
            std::fs::read_to_string(path)
                .with_context(|| format!("signing.{setting}: read {path:?}"))
        };
        let pair = CertKeyPair { cert: read("cert", &self.cert)?, key: read("key", &self.key)? };

        Ok(Some(CertificateAuthority::load(&pair).context("signing: cannot load the CA")?))
    }
}

impl Default for Config {
    fn default() -> Self {
        Self {
            server: "https://127.0.0.1:6443".into(),
            tls: TlsFiles::default(),
            metrics_listen: ListenAddress::wildcard(10257),
            metrics_tls: TlsFiles::default(),
            pod_cidr: "10.244.0.0/16".into(),
            load_balancer: true,
            load_balancer_pools: Vec::new(),
            leader_elect: true,
            leader_elect_lease_duration_s: leader_election::DEFAULT_LEASE_SECONDS,
            candidates: Candidates::default(),
            identity: String::new(),
            node_monitor_grace_period_s: 50,
            horizontal_pod_autoscaler_sync_period_s: 15,
            local_path: "/var/lib/ironclad/local-path".into(),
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
        crate::controllers::node_ipam::parse(&self.pod_cidr).map(drop)
    }
}
