//! The configuration of one host: `ironclad.toml`, with a `[cluster]` section and one section per
//! daemon.
//!
//! In increasing precedence, a setting comes from:
//!
//! 1. its default, or what the host recorded when it created, joined or restored the cluster;
//! 2. the daemon's own file, such as `apiserver.toml`;
//! 3. `ironclad.toml`;
//! 4. the environment, as `IRONCLAD_<SECTION>__<KEY>`;
//! 5. the flags of earlier commands, which are saved in the data directory;
//! 6. the flags of this command.

mod backup_config;
mod cluster_config;
mod links;
mod monitoring;
mod portable;
mod recorded;
mod report;
mod saved_flags;

use std::path::{Path, PathBuf};

use anyhow::{Context as _, bail};
use daemon::PermanentError;
use daemon::config::entry::{self, Entry, Source};
use daemon::config::{ConfigError, HealthListen};
use daemon::net::connection_limit::ConnectionLimits;
use daemon::net::tls_policy::TlsPolicy;
use daemon::telemetry::LogConfig;

use crate::data_dir::DataDir;
pub(crate) use backup_config::parse_recipient;
pub use backup_config::{BackupConfig, S3Config};
pub use cluster_config::{ClusterConfig, Component, Mode};
use recorded::Recorded;
pub use report::SettingRow;
use saved_flags::SavedFlags;
pub use saved_flags::{FlagSetting, Overrides};

/// The name of the file that configures all daemons.
pub const CONFIG_FILE: &str = "ironclad.toml";

/// The default port of the cluster DNS server, which leaves port 53 to the host. The daemons' own
/// default is 53, because the files of earlier installations assume it.
const DNS_LISTEN_PORT: u16 = 10053;

/// The sections that belong to daemons. Each is also the name of the daemon's own file.
const DAEMON_SECTIONS: [&str; 8] = [
    "store",
    "apiserver",
    "scheduler",
    "controller-manager",
    "proxy",
    "dns",
    "node-agent",
    "ingress",
];

/// The sections that describe the host as a whole.
const HOST_SECTIONS: [&str; 6] =
    ["cluster", "backup", "log", "health", "tls_policy", "connections"];

/// How the daemons of a host run.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Layout {
    /// In one process, under `up`, `join` or `install --one-process`.
    SingleProcess,
    /// As one systemd service each.
    SeparateServices,
}

/// The effective, validated configuration of a host.
#[derive(Debug, Clone)]
pub struct Settings {
    /// The settings that several daemons share.
    pub cluster: ClusterConfig,
    /// Backups of a control-plane host.
    pub backup: BackupConfig,
    /// Logging.
    pub log: LogConfig,
    /// The health and metrics endpoints of the process.
    pub health: HealthListen,
    /// The TLS versions and cipher suites of all listeners.
    pub tls_policy: TlsPolicy,
    /// The limits on the connections to all listeners.
    pub connections: ConnectionLimits,
    /// The store.
    pub store: store::Config,
    /// The API server.
    pub apiserver: apiserver::Config,
    /// The scheduler.
    pub scheduler: scheduler::Config,
    /// The controller manager.
    pub controller_manager: controller_manager::Config,
    /// The Service proxy.
    pub proxy: proxy::Config,
    /// The DNS server.
    pub dns: dns::Config,
    /// The node agent.
    pub node_agent: node_agent::Config,
    /// The Ingress controller.
    pub ingress: ingress::Config,
    /// Messages about settings that were given but have no effect.
    pub warnings: Vec<String>,
    layout: Layout,
    /// Every setting that was given, in increasing precedence.
    entries: Vec<Entry>,
    flags: SavedFlags,
}

/// The CIDRs of a new cluster for which none are configured.
#[derive(Debug)]
struct DefaultCidrs {
    pod_cidr: String,
    service_cidr: String,
}

/// Chooses CIDRs that this host does not use. An existing cluster keeps the fixed defaults, and so
/// does an image, which will boot on another host.
fn default_cidrs(data_dir: &DataDir) -> DefaultCidrs {
    if data_dir.has_cluster() || data_dir.is_in_image() {
        let proxy::Config { pod_cidr, service_cidr, .. } = proxy::Config::default();
        return DefaultCidrs { pod_cidr, service_cidr };
    }

    let free = crate::networks::free_cidrs();
    DefaultCidrs { pod_cidr: free.pod.to_string(), service_cidr: free.service.to_string() }
}

impl Settings {
    /// Loads the configuration of the host that uses `data_dir`. Writes nothing.
    ///
    /// # Errors
    /// Returns a [`PermanentError`] if a file cannot be read or a setting is unknown or invalid.
    pub fn load(data_dir: &DataDir, overrides: &Overrides) -> anyhow::Result<Self> {
        let layout = if data_dir.has_separate_services() {
            Layout::SeparateServices
        } else {
            Layout::SingleProcess
        };

        Self::load_for(layout, data_dir, overrides)
    }

    /// Like [`Self::load`], for a host that is about to be set up with this `layout`.
    pub(crate) fn load_for(
        layout: Layout,
        data_dir: &DataDir,
        overrides: &Overrides,
    ) -> anyhow::Result<Self> {
        Self::load_with(layout, data_dir, overrides, &entry::environment())
            .map_err(|error| PermanentError(format!("{error:#}")).into())
    }

    fn load_with(
        layout: Layout,
        data_dir: &DataDir,
        overrides: &Overrides,
        environment: &[(String, String)],
    ) -> anyhow::Result<Self> {
        let recorded = Recorded::read(data_dir)?;
        let mut flags = SavedFlags::read(data_dir)?;
        flags.adopt_legacy_pools(&recorded.legacy_pools);
        flags.apply(overrides, &known_keys())?;

        let mut entries = recorded.entries.clone();
        if data_dir.restored_settings_file().exists() {
            entries.extend(entry::read_file(&data_dir.restored_settings_file())?);
        }
        entries.extend(daemon_file_entries(layout, data_dir)?);
        for file in config_files(data_dir, flags.config.as_deref()) {
            entries.extend(entry::read_file(&file)?);
        }

        match layout {
            Layout::SingleProcess => {
                entries.extend(environment_entries(environment));
                entries.extend(flags.entries(overrides));
            }
            // The services do not inherit this command's environment, but have a file for it.
            Layout::SeparateServices => {
                entries.extend(flags.entries(overrides));
                entries.extend(environment_entries(&data_dir.service_environment()));
            }
        }

        entries.iter().try_for_each(check_section)?;
        let mut warnings = Vec::new();
        let entries = links::resolve(layout, entries, &mut warnings)?;
        warnings.extend(saved_flags::shadowed_settings(&entries));

        let mut settings = Self::build(layout, data_dir, entries)?;
        recorded.check_compatible(&settings.cluster, data_dir)?;
        warnings.extend(settings.heartbeat_warning());
        settings.warnings = warnings;
        settings.flags = flags;
        Ok(settings)
    }

    /// Builds and validates all sections.
    fn build(layout: Layout, data_dir: &DataDir, mut entries: Vec<Entry>) -> anyhow::Result<Self> {
        let mut cluster: ClusterConfig = entry::build(Some("cluster"), &entries)?;
        let is_given = |key: &str| entries.iter().any(|entry| entry.key() == key);
        let has_pod_cidr = is_given("cluster.pod_cidr");
        let has_service_cidr = is_given("cluster.service_cidr");

        if !has_pod_cidr || !has_service_cidr {
            let defaults = default_cidrs(data_dir);
            if !has_pod_cidr {
                cluster.pod_cidr = defaults.pod_cidr;
            }
            if !has_service_cidr {
                cluster.service_cidr = defaults.service_cidr;
            }
        }
        if cluster.manifests_dir.is_empty() {
            cluster.manifests_dir = data_dir.dir().join("manifests").display().to_string();
        }

        cluster.validate().map_err(|error| blame("cluster", &entries, &error))?;
        entries.extend(links::derived_entries(layout, &cluster, &entries)?);

        let mut backup: BackupConfig = entry::build(Some("backup"), &entries)?;
        backup.validate().map_err(|error| blame("backup", &entries, &error))?;
        if backup.dir.is_empty() {
            let dir = data_dir.dir().join(crate::data_dir::BACKUP_DIRECTORY);
            backup.dir = dir.display().to_string();
        }

        let tls_policy: TlsPolicy = entry::build(Some("tls_policy"), &entries)?;
        tls_policy.validate().map_err(|error| blame("tls_policy", &entries, &error))?;
        let connections: ConnectionLimits = entry::build(Some("connections"), &entries)?;
        connections.validate().map_err(|error| blame("connections", &entries, &error))?;

        let mut settings = Self {
            backup,
            tls_policy,
            connections,
            log: entry::build(Some("log"), &entries)?,
            health: entry::build(Some("health"), &entries)?,
            store: build_daemon("store", &entries)?,
            apiserver: build_daemon("apiserver", &entries)?,
            scheduler: build_daemon("scheduler", &entries)?,
            controller_manager: build_daemon("controller-manager", &entries)?,
            proxy: build_daemon("proxy", &entries)?,
            dns: build_daemon("dns", &entries)?,
            node_agent: build_daemon("node-agent", &entries)?,
            ingress: build_daemon("ingress", &entries)?,
            cluster,
            warnings: Vec::new(),
            layout,
            entries,
            flags: SavedFlags::default(),
        };

        if layout == Layout::SingleProcess {
            settings.use_data_dir_defaults(data_dir);
            settings.use_monitoring_defaults();
            if !settings.is_set("proxy.dns_port") {
                settings.proxy.dns_port = DNS_LISTEN_PORT;
            }
        }

        daemon::telemetry::check_filter(&settings.log.filter)?;
        check_node_labels(&settings.node_agent)?;
        Ok(settings)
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

    /// Points the directories that were not configured into the data directory.
    fn use_data_dir_defaults(&mut self, data_dir: &DataDir) {
        if !self.is_set("controller-manager.local_path") {
            let dir = data_dir.dir().join(crate::data_dir::LOCAL_PATH_DIRECTORY);
            self.controller_manager.local_path = dir.display().to_string();
        }

        if !self.is_set("node-agent.static_pods_dir") {
            let dir = data_dir.node_dir().join("static-pods");
            self.node_agent.static_pods_dir = dir.display().to_string();
        }
    }

    /// Returns the directory of the built-in store.
    pub(crate) fn store_dir(&self, data_dir: &DataDir) -> PathBuf {
        if self.layout == Layout::SeparateServices && !data_dir.is_in_image() {
            return self.store.data_dir.clone().into();
        }
        data_dir.store_dir()
    }

    /// Returns whether the setting with this dotted `key` was given or recorded, not defaulted.
    #[must_use]
    pub fn is_set(&self, key: &str) -> bool {
        self.entries.iter().any(|entry| entry.key() == key)
    }

    /// Prints the warnings to standard error.
    pub fn print_warnings(&self) {
        for warning in &self.warnings {
            eprintln!("warning: {warning}");
        }
    }

    /// Prints the warnings, and reminds the user of the settings that earlier commands saved.
    pub(crate) fn print_notices(&self) {
        self.print_warnings();

        let rows = self.rows().unwrap_or_default().into_iter();
        let saved = rows.filter(|row| matches!(row.source, Some(Source::SavedFlag(_))));
        let saved: Vec<String> = saved.map(|row| format!("{}={}", row.key, row.value)).collect();
        if !saved.is_empty() {
            daemon::outln!("Using saved flags (--unset KEY forgets one): {}", saved.join(" "));
        }
    }

    /// Returns whether the command line changes the saved flags.
    pub(crate) fn has_new_flags(&self, data_dir: &DataDir) -> anyhow::Result<bool> {
        Ok(!self.flags.is_equivalent(&SavedFlags::read(data_dir)?))
    }

    /// Saves the flags for later commands. Returns whether they changed.
    pub(crate) fn save_flags(&self, data_dir: &DataDir) -> anyhow::Result<bool> {
        self.flags.write(data_dir).context("cannot save the flags")
    }

    /// Records the CIDRs of a cluster that this host creates, so that later starts keep them.
    pub(crate) fn record_cidrs(&self, data_dir: &DataDir) -> anyhow::Result<()> {
        recorded::write_cidrs(&self.cluster, data_dir).context("cannot save the cluster's CIDRs")
    }

    /// Renders what separate services cannot read from `/etc/ironclad` by themselves: flags, a
    /// file given with `--config`, and what follows from the `[cluster]` and `[log]` sections.
    pub(crate) fn render_for_services(&self, config_dir: &Path) -> anyhow::Result<String> {
        let is_read_by_services = |entry: &Entry| match &entry.source {
            Source::File { path, .. } => path.parent() == Some(config_dir),
            Source::Environment(_) => true,
            _ => false,
        };
        let is_for_daemon = |entry: &Entry| DAEMON_SECTIONS.contains(&entry.path[0].as_str());

        // The services take lists and map keys literally, so render the parsed values.
        let entries = self.entries.iter().filter(|e| is_for_daemon(e) && !is_read_by_services(e));
        let effective = self.leaves()?;
        let parsed = entries.map(|entry| {
            let leaf = effective.iter().find(|leaf| leaf.path.join(".") == entry.path.join("."));
            leaf.map_or_else(
                || entry.clone(),
                |leaf| Entry {
                    path: leaf.path.clone(),
                    value: leaf.value.clone(),
                    source: entry.source.clone(),
                },
            )
        });

        Ok(toml::to_string(&entry::merge(&parsed.collect::<Vec<_>>()))?)
    }
}

/// Returns the files that configure all daemons: the one given with `--config`, or else those that
/// exist in `/etc/ironclad` and in the data directory.
fn config_files(data_dir: &DataDir, given: Option<&Path>) -> Vec<PathBuf> {
    if let Some(file) = given {
        return vec![file.to_owned()];
    }

    let dirs = data_dir.config_dir().into_iter().chain([data_dir.dir().to_owned()]);
    dirs.map(|dir| dir.join(CONFIG_FILE)).filter(|file| file.exists()).collect()
}

/// Reads the daemons' own files.
fn daemon_file_entries(layout: Layout, data_dir: &DataDir) -> anyhow::Result<Vec<Entry>> {
    let service_dir = data_dir.config_dir().filter(|_| layout == Layout::SeparateServices);
    let dir = service_dir.unwrap_or_else(|| data_dir.dir().to_owned());
    let mut entries = Vec::new();

    for section in DAEMON_SECTIONS {
        let file = dir.join(format!("{section}.toml"));
        if file.exists() {
            entries.extend(entry::read_file(&file)?.into_iter().map(|e| e.in_section(section)));
        }
    }

    Ok(entries)
}

fn environment_entries(environment: &[(String, String)]) -> Vec<Entry> {
    let of_section = |section| {
        let entries = entry::from_environment(section, environment).into_iter();
        entries.map(move |entry| entry.in_section(section))
    };

    HOST_SECTIONS.into_iter().chain(DAEMON_SECTIONS).flat_map(of_section).collect()
}

/// Returns the dotted keys of all sections.
fn known_keys() -> Vec<String> {
    [
        entry::known_keys::<BackupConfig>(Some("backup")),
        entry::known_keys::<LogConfig>(Some("log")),
        entry::known_keys::<HealthListen>(Some("health")),
        entry::known_keys::<TlsPolicy>(Some("tls_policy")),
        entry::known_keys::<ConnectionLimits>(Some("connections")),
        entry::known_keys::<store::Config>(Some("store")),
        entry::known_keys::<apiserver::Config>(Some("apiserver")),
        entry::known_keys::<scheduler::Config>(Some("scheduler")),
        entry::known_keys::<controller_manager::Config>(Some("controller-manager")),
        entry::known_keys::<proxy::Config>(Some("proxy")),
        entry::known_keys::<dns::Config>(Some("dns")),
        entry::known_keys::<node_agent::Config>(Some("node-agent")),
        entry::known_keys::<ingress::Config>(Some("ingress")),
        // Of two equally near keys, the later one is suggested.
        entry::known_keys::<ClusterConfig>(Some("cluster")),
    ]
    .concat()
}

/// Checks that an entry is inside a known section.
fn check_section(entry: &Entry) -> Result<(), ConfigError> {
    let section = entry.path[0].as_str();
    let is_section = HOST_SECTIONS.contains(&section) || DAEMON_SECTIONS.contains(&section);

    if is_section && (entry.path.len() > 1 || entry.value.is_table()) {
        Ok(())
    } else {
        Err(entry::unknown_key(entry, &known_keys()))
    }
}

/// Builds and validates one daemon's settings.
fn build_daemon<C: daemon::Config>(section: &str, entries: &[Entry]) -> anyhow::Result<C> {
    let mut own_entries = Vec::new();

    // A separate service has its own settings for the process, outside its `Config`.
    for entry in entries.iter().filter(|entry| entry.path[0] == section) {
        let alone = Vec::from_iter(entry.within(section));
        match entry.path.get(1).map(String::as_str) {
            Some("log") => drop(entry::build::<LogConfig>(Some("log"), &alone)?),
            Some("health") => drop(entry::build::<HealthListen>(Some("health"), &alone)?),
            Some("tls_policy") => drop(entry::build::<TlsPolicy>(Some("tls_policy"), &alone)?),
            Some("connections") => {
                entry::build::<ConnectionLimits>(Some("connections"), &alone)?;
            }
            _ => own_entries.push(entry.clone()),
        }
    }

    let mut config: C = entry::build(Some(section), &own_entries).map_err(|error| {
        // The nearest key may be in another section, such as `cluster.tls_san`.
        let is_culprit = |entry: &&Entry| {
            let unknown = format!("{}: unknown key {}.", entry.source, entry.key());
            error.to_string().starts_with(&unknown)
        };
        let culprit = own_entries.iter().find(is_culprit);
        culprit.map_or(error, |entry| entry::unknown_key(entry, &known_keys()))
    })?;

    config.validate().map_err(|error| blame(section, entries, &error))?;
    Ok(config)
}

/// Prefixes a validation error, which names its key, with the source of that key.
fn blame(section: &str, entries: &[Entry], error: &anyhow::Error) -> anyhow::Error {
    let message = format!("{error:#}");
    let is_named = |entry: &&Entry| {
        let value = entry.value.as_str().filter(|value| !value.is_empty());
        entry.within(section).is_some_and(|inner| {
            message.starts_with(&inner.key())
                || value.is_some_and(|value| message.contains(&format!("{value:?}")))
        })
    };

    match entries.iter().rfind(is_named) {
        Some(entry) => anyhow::anyhow!("{}: invalid [{section}] setting: {message}", entry.source),
        None => anyhow::anyhow!("invalid [{section}] setting: {message}"),
    }
}

/// Rejects labels with which the API server would never let the node register.
fn check_node_labels(config: &node_agent::Config) -> anyhow::Result<()> {
    for (key, value) in &config.labels {
        let mut problems = apimachinery::names::validate_qualified_name(key);
        problems.extend(apimachinery::names::validate_label_value(value));
        if let Some(problem) = problems.first() {
            bail!("invalid node label {key}={value}: {problem}");
        }

        if !apiserver::node_may_set_label(key) {
            bail!(
                "a node may not give itself the label {key}. Start it without this label, then run \
                 'kubectl label node NAME {key}={value}'"
            );
        }
    }

    Ok(())
}

#[cfg(test)]
mod tests;
