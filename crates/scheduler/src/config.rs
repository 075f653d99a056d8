//! Scheduler settings.

pub mod kube_scheduler;
pub(crate) mod plugin_args;

use anyhow::Context as _;
use client::leader_election::{self, Candidates};
use daemon::net::tls::TlsFiles;
use daemon::{ListenAddress, ensure_in_range};
use serde::{Deserialize, Serialize};

use crate::framework::profile::Profiles;
use kube_scheduler::SchedulerConfiguration;

/// Settings of `ironclad-scheduler`.
#[derive(Debug, Clone, Serialize, Deserialize)]
#[serde(default, deny_unknown_fields)]
pub struct Config {
    /// URL of the API server.
    pub server: String,
    /// The client certificate and the API server's CA certificate.
    pub tls: TlsFiles,
    /// Address on which to serve health checks and authenticated metrics over HTTPS. Empty disables
    /// it. kube-scheduler: `--bind-address` and `--secure-port`.
    pub metrics_listen: ListenAddress,
    /// The serving certificate of `metrics_listen`, and the CA of its clients. The defaults are a
    /// self-signed certificate and the cluster's CA.
    pub metrics_tls: TlsFiles,
    /// Schedule pods whose `spec.schedulerName` has this value. Ignored if `profiles` is set.
    pub scheduler_name: String,
    /// Path to a `KubeSchedulerConfiguration` file that defines profiles with their plugins,
    /// weights and arguments. Empty uses the upstream defaults. kube-scheduler: `--config`.
    pub profiles: String,
    /// Acquire the leader lease before scheduling. Disable only if a single instance runs.
    /// kube-scheduler: `--leader-elect`.
    pub leader_elect: bool,
    /// Seconds after which another instance takes over from a leader that has crashed, from 5 to
    /// 3600. The leader steps down if it cannot renew its lease in two thirds of that time.
    /// kube-scheduler: `--leader-elect-lease-duration`.
    pub leader_elect_lease_duration_s: u32,
    /// Whether other replicas may exist. This is not a setting: `ironclad up` derives it from the store.
    #[serde(skip)]
    pub candidates: Candidates,
    /// Holder identity for leader election. Empty generates one per process. An instance that
    /// restarts with the same identity resumes its lease immediately.
    pub identity: String,
}

impl Default for Config {
    fn default() -> Self {
        Self {
            server: "https://127.0.0.1:6443".into(),
            tls: TlsFiles::default(),
            metrics_listen: ListenAddress::wildcard(10259),
            metrics_tls: TlsFiles::default(),
            scheduler_name: "default-scheduler".into(),
            profiles: String::new(),
            leader_elect: true,
            leader_elect_lease_duration_s: leader_election::DEFAULT_LEASE_SECONDS,
            candidates: Candidates::default(),
            identity: String::new(),
        }
    }
}

impl Config {
    /// Loads the `KubeSchedulerConfiguration` file, or the upstream defaults if none is set.
    ///
    /// # Errors
    ///
    /// Fails if the file is unreadable or invalid.
    pub fn load_configuration(&self) -> anyhow::Result<SchedulerConfiguration> {
        if self.profiles.is_empty() {
            let profiles = Profiles::named(&self.scheduler_name);
            return Ok(SchedulerConfiguration { profiles, ..SchedulerConfiguration::default() });
        }

        let context = || format!("profiles: {}", self.profiles);
        let text = std::fs::read(&self.profiles).with_context(context)?;
        SchedulerConfiguration::parse(&text).with_context(context)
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
        self.load_configuration().map(drop)
    }
}
