//! Scheduler settings.

pub mod decode;
mod known_plugins;
pub mod kube_scheduler;
pub(crate) mod plugin_args;

use std::path::PathBuf;

use anyhow::Context as _;
use client::leader_election;
use daemon::config::value::optional;
use daemon::net::tls::TlsFiles;
use daemon::{ListenAddress, ServerUrls, ensure_in_range};
use serde::{Deserialize, Serialize};

use crate::framework::profile::Profiles;
use kube_scheduler::SchedulerConfiguration;

/// Settings of `ironclad-scheduler`.
#[derive(Debug, Clone, Serialize, Deserialize)]
#[serde(default, deny_unknown_fields)]
pub struct Config {
    /// URLs of the API servers, separated by commas. `file:/PATH` adds those in a file, one per line.
    pub server: ServerUrls,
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
    #[serde(with = "optional")]
    pub profiles: Option<PathBuf>,
    /// Acquire the leader lease before scheduling. Disable only if a single instance runs.
    /// kube-scheduler: `--leader-elect`.
    pub leader_elect: bool,
    /// Seconds after which another instance takes over from a leader that has crashed, from 5 to
    /// 3600. The leader steps down if it cannot renew its lease in two thirds of that time.
    /// kube-scheduler: `--leader-elect-lease-duration`.
    pub leader_elect_lease_duration_s: u32,
    /// Holder identity for leader election. Empty generates one per process. An instance that
    /// restarts with the same identity resumes its lease immediately.
    #[serde(with = "optional")]
    pub identity: Option<String>,
}

impl Default for Config {
    fn default() -> Self {
        Self {
            server: ServerUrls::local_api_server(),
            tls: TlsFiles::default(),
            metrics_listen: ListenAddress::wildcard(10259),
            metrics_tls: TlsFiles::default(),
            scheduler_name: "default-scheduler".into(),
            profiles: None,
            leader_elect: true,
            leader_elect_lease_duration_s: leader_election::DEFAULT_LEASE_SECONDS,
            identity: None,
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
        let Some(path) = &self.profiles else {
            let profiles = Profiles::named(&self.scheduler_name);
            return Ok(SchedulerConfiguration { profiles, ..SchedulerConfiguration::default() });
        };

        let context = || format!("profiles: {}", path.display());
        let text = std::fs::read(path).with_context(context)?;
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
        )
    }

    fn check_files(&self) -> anyhow::Result<()> {
        self.tls.check("tls")?;
        self.metrics_tls.check("metrics_tls")?;
        self.load_configuration().map(drop)
    }
}
