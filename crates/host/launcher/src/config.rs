//! A host's settings with the typed section of each daemon.

mod rows;

use anyhow::{Context as _, bail};
use daemon::config::entry::{self, Source};
use daemon::{Config as _, PermanentError};
use host::data_dir::DataDir;
use host::settings::{Overrides, PodEncryption, Settings};
use node_agent::host::cni::CniProvider;
use shell::command;

pub use rows::SettingRow;

/// What the user has asked for. The keys that connect the daemons still have their defaults; see
/// [`HostPlan`](crate::plan::HostPlan).
#[derive(Debug, Clone)]
pub struct HostConfig {
    /// The host-wide sections, and where each setting came from.
    pub settings: Settings,
    /// The `[store]` section.
    pub store: store::Config,
    /// The `[apiserver]` section.
    pub apiserver: apiserver::Config,
    /// The `[scheduler]` section.
    pub scheduler: scheduler::Config,
    /// The `[controller-manager]` section.
    pub controller_manager: controller_manager::Config,
    /// The `[proxy]` section.
    pub proxy: proxy::Config,
    /// The `[dns]` section.
    pub dns: dns::Config,
    /// The `[node-agent]` section.
    pub node_agent: node_agent::Config,
    /// The `[ingress]` section.
    pub ingress: ingress::Config,
}

impl HostConfig {
    /// Loads and validates all settings of the host that uses `data_dir`. Writes nothing.
    ///
    /// # Errors
    /// Returns a [`PermanentError`] if a file cannot be read or a setting is unknown or invalid.
    pub fn load(data_dir: &DataDir, overrides: &Overrides) -> anyhow::Result<Self> {
        Self::load_with(data_dir, overrides, entry::environment())
    }

    fn load_with(
        data_dir: &DataDir,
        overrides: &Overrides,
        environment: Vec<(String, String)>,
    ) -> anyhow::Result<Self> {
        let settings = Settings::load_with(data_dir, overrides, daemon_keys(), environment)?;
        let mut config = Self {
            store: settings.daemon("store")?,
            apiserver: settings.daemon("apiserver")?,
            scheduler: settings.daemon("scheduler")?,
            controller_manager: settings.daemon("controller-manager")?,
            proxy: settings.daemon("proxy")?,
            dns: settings.daemon("dns")?,
            node_agent: settings.daemon("node-agent")?,
            ingress: settings.daemon("ingress")?,
            settings,
        };

        check_node_labels(&config.node_agent)?;
        check_pod_encryption(&config.node_agent)?;
        let warning = config.heartbeat_warning();
        config.settings.warnings.extend(warning);
        let warning = config.peer_report_warning();
        config.settings.warnings.extend(warning);
        Ok(config)
    }

    /// Reads and validates the files that the settings name, as each daemon will when it starts.
    ///
    /// # Errors
    /// Returns a [`PermanentError`] that names the section and the file.
    pub fn check_files(&self) -> anyhow::Result<()> {
        // The paths in an image's settings are not paths of this host.
        if self.settings.data_dir.is_in_image() {
            return Ok(());
        }

        for (section, result) in [
            ("store", self.store.check_files()),
            ("apiserver", self.apiserver.check_files()),
            ("scheduler", self.scheduler.check_files()),
            ("controller-manager", self.controller_manager.check_files()),
            ("proxy", self.proxy.check_files()),
            ("dns", self.dns.check_files()),
            ("node-agent", self.node_agent.check_files()),
            ("ingress", self.ingress.check_files()),
        ] {
            let result = result.with_context(|| format!("invalid [{section}] setting"));
            result.map_err(|error| PermanentError(format!("{error:#}")))?;
        }
        Ok(())
    }

    /// Returns a warning if one late heartbeat would be enough to mark this node unreachable.
    fn heartbeat_warning(&self) -> Option<String> {
        // The node agent renews its Lease four times per duration.
        let interval_s = self.node_agent.node_lease_duration_s / 4;
        let grace_period_s = self.controller_manager.node_monitor_grace_period_s;

        (2 * interval_s > grace_period_s).then(|| {
            format!(
                "this node sends a heartbeat every {interval_s} s, which is too slow for a grace \
                 period of {grace_period_s} s. Lower node-agent.node_lease_duration_s, or raise \
                 controller-manager.node_monitor_grace_period_s on the control-plane hosts"
            )
        })
    }

    /// Returns a warning if this node cannot take part in the peer check.
    fn peer_report_warning(&self) -> Option<String> {
        let is_prevented = !self.proxy.ping_nodes || self.node_agent.node_lease_duration_s > 12;
        (self.node_agent.report_peers && is_prevented).then(|| {
            "this node cannot confirm that another is down, which fast recovery needs. Turn on \
             proxy.ping_nodes, and keep node-agent.node_lease_duration_s at 12 or less"
                .to_owned()
        })
    }

    /// Reports the settings that were given but have no effect.
    pub fn report_warnings(&self) {
        for warning in &self.settings.warnings {
            host::warning!("{warning}");
        }
    }

    /// Reports the warnings, and reminds the user of the settings that earlier commands saved.
    pub(crate) fn report_notices(&self) {
        self.report_warnings();

        let rows = self.rows().unwrap_or_default().into_iter();
        let saved = rows.filter(|row| matches!(row.source, Some(Source::SavedFlag(_))));
        let saved: Vec<String> = saved.map(|row| format!("{}={}", row.key, row.value)).collect();
        if !saved.is_empty() {
            host::progress!("Using saved flags (--unset KEY forgets one): {}", saved.join(" "));
        }
    }
}

/// Returns the dotted keys of the daemons' sections.
fn daemon_keys() -> Vec<String> {
    [
        entry::known_keys::<store::Config>(Some("store")),
        entry::known_keys::<apiserver::Config>(Some("apiserver")),
        entry::known_keys::<scheduler::Config>(Some("scheduler")),
        entry::known_keys::<controller_manager::Config>(Some("controller-manager")),
        entry::known_keys::<proxy::Config>(Some("proxy")),
        entry::known_keys::<dns::Config>(Some("dns")),
        entry::known_keys::<node_agent::Config>(Some("node-agent")),
        entry::known_keys::<ingress::Config>(Some("ingress")),
    ]
    .concat()
}

/// Rejects encryption where another plugin carries the pod traffic.
fn check_pod_encryption(config: &node_agent::Config) -> anyhow::Result<()> {
    if config.pod_encryption != PodEncryption::None && config.cni == CniProvider::External {
        bail!(PermanentError(
            "cluster.pod_encryption needs the built-in pod network, but node-agent.cni is external. \
             Encrypt with that plugin instead"
                .to_owned()
        ));
    }
    Ok(())
}

/// Rejects labels with which the API server would never let the node register.
fn check_node_labels(config: &node_agent::Config) -> anyhow::Result<()> {
    for (key, value) in &config.labels {
        let mut problems = apimachinery::names::validate_qualified_name(key);
        problems.extend(apimachinery::names::validate_label_value(value));
        if let Some(problem) = problems.first() {
            bail!(PermanentError(format!("invalid node label {key}={value}: {problem}")));
        }

        if !apiserver::node_may_set_label(key) {
            bail!(PermanentError(format!(
                "a node may not give itself the label {key}. Start it without this label, then run \
                 {}",
                command!("kubectl label node NAME {}={}", key, value).in_sentence()
            )));
        }
    }

    Ok(())
}

#[cfg(test)]
mod tests;
