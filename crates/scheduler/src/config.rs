//! Settings of the scheduler.

pub mod kube_scheduler;
pub(crate) mod plugin_args;

use anyhow::Context as _;
use daemon::net::tls::TlsFiles;
use serde::{Deserialize, Serialize};

use crate::framework::profile::Profiles;
use kube_scheduler::Configuration;

/// Settings of `ironclad-scheduler`.
#[derive(Debug, Clone, Serialize, Deserialize)]
#[serde(default, deny_unknown_fields)]
pub struct Config {
    /// URL of the API server.
    pub server: String,
    /// Our certificate and the server's authority.
    pub tls: TlsFiles,
    /// Pods that name this scheduler are ours; without effect when there is a `profiles` file.
    pub scheduler_name: String,
    /// A file with a `KubeSchedulerConfiguration`, as kube-scheduler reads it: profiles by scheduler's name, with their
    /// plugins, weights and arguments. Empty: upstream's defaults.
    pub profiles: String,
    /// Whether work waits until this process holds the lease; off where there is only one.
    pub leader_elect: bool,
    /// Who we are among those that seek the lease; empty for one name per process. Who is started again under its name goes
    /// on at once.
    pub identity: String,
}

impl Default for Config {
    fn default() -> Self {
        Self {
            server: "https://127.0.0.1:6443".into(),
            tls: TlsFiles::default(),
            scheduler_name: "default-scheduler".into(),
            profiles: String::new(),
            leader_elect: true,
            identity: String::new(),
        }
    }
}

impl Config {
    /// How pods are placed: what the file says, or upstream's defaults.
    ///
    /// # Errors
    /// When the file can't be read, or something in it can't be used.
    pub fn rules(&self) -> anyhow::Result<Configuration> {
        if self.profiles.is_empty() {
            let profiles = Profiles::named(&self.scheduler_name);
            return Ok(Configuration { profiles, ..Configuration::default() });
        }
        let at = || format!("profiles: {}", self.profiles);
        let text = std::fs::read(&self.profiles).with_context(at)?;
        Configuration::parse(&text).with_context(at)
    }
}

impl daemon::Config for Config {
    fn check(&mut self) -> anyhow::Result<()> {
        self.rules().map(drop)
    }
}
