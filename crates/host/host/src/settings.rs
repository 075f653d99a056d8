//! The configuration of one host: `ironclad.toml`, with a `[cluster]` section and one section per
//! daemon.
//!
//! It has four layers, however the daemons are run. The `config` crate
//! [merges them](daemon::config::entry), in increasing precedence:
//!
//! 1. the defaults, and what the host recorded when it created, joined or restored the cluster;
//! 2. `ironclad.toml`;
//! 3. the environment, as `IRONCLAD_<SECTION>__<KEY>`;
//! 4. flags, which are saved in the data directory for later starts.
//!
//! For the [cluster-wide keys](shared), the `ClusterConfig` overrides them all.
//!
//! This crate links no daemon, so the caller builds a daemon's section with [`Settings::daemon`].

mod backup_config;
mod cluster_config;
pub mod links;
mod portable;
mod recorded;
pub mod release_0_2;
mod saved_flags;
pub mod shared;

use std::path::{Path, PathBuf};

use anyhow::Context as _;
use daemon::PermanentError;
use daemon::config::entry::{self, Entry, Source};
use daemon::config::{ConfigError, DAEMON_SECTIONS, HealthListen};
use daemon::net::connection_limit::ConnectionLimits;
use daemon::net::tls_policy::TlsPolicy;
use daemon::telemetry::LogConfig;

use crate::compatibility;
use crate::data_dir::DataDir;
pub use backup_config::{BackupConfig, RecoveryKey, S3Config, parse_recipient};
pub use cluster_config::{ClusterSection, Component, Mode, PodEncryption, Recovery};
use recorded::Recorded;
use release_0_2::OldSettings;
use saved_flags::SavedFlags;
pub use saved_flags::{FlagSetting, Overrides};
use shared::{ClusterLayer, SharedRecord, SharedValues};

/// The name of the file that configures all daemons.
pub const CONFIG_FILE: &str = "ironclad.toml";

/// The name of the file in `/etc/ironclad` with the environment of the systemd services.
pub const ENVIRONMENT_FILE: &str = "environment";

/// The sections that describe the host as a whole.
const HOST_SECTIONS: [&str; 6] =
    ["cluster", "backup", "log", "health", "tls_policy", "connections"];

/// An environment variable's name and value.
type Variable = (String, String);

/// The effective configuration of a host. Its host-wide sections are validated.
#[derive(Debug, Clone)]
pub struct Settings {
    /// The data directory of the host.
    pub data_dir: DataDir,
    /// The settings that several daemons share.
    pub cluster: ClusterSection,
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
    /// Messages about settings that were given but have no effect.
    pub warnings: Vec<String>,
    /// The cluster-wide keys for which this host was given another value than the cluster has.
    pub ignored_keys: Vec<String>,
    /// Whether [`Overrides::copies`] were read in place of the `ironclad.toml` files.
    pub is_from_copies: bool,
    /// Every setting that was given or follows from another, in increasing precedence.
    entries: Vec<Entry>,
    /// The dotted keys from which an error message suggests one.
    known_keys: Vec<String>,
    flags: SavedFlags,
}

impl Settings {
    /// Loads the configuration of the host that uses `data_dir`. Writes nothing.
    ///
    /// # Errors
    /// Returns a [`PermanentError`] if a file cannot be read or a setting is unknown or invalid.
    pub fn load(data_dir: &DataDir) -> anyhow::Result<Self> {
        Self::load_with(data_dir, &Overrides::default(), Vec::new(), entry::environment())
    }

    /// Like [`Self::load`], with the flags of a command and this `environment`. `daemon_keys` are the
    /// dotted keys of the daemons' sections.
    ///
    /// # Errors
    /// As [`Self::load`].
    pub fn load_with(
        data_dir: &DataDir,
        overrides: &Overrides,
        daemon_keys: Vec<String>,
        environment: Vec<Variable>,
    ) -> anyhow::Result<Self> {
        // Of two equally near keys, the later one is suggested.
        let known_keys = [daemon_keys, host_keys()].concat();
        Self::read_layers(data_dir, overrides, known_keys, environment).map_err(permanent)
    }

    fn read_layers(
        data_dir: &DataDir,
        overrides: &Overrides,
        known_keys: Vec<String>,
        environment: Vec<Variable>,
    ) -> anyhow::Result<Self> {
        compatibility::check_release(data_dir)?;

        // A stray file must not keep a host from starting with the settings that last worked.
        if overrides.copies.is_none() {
            compatibility::check_no_daemon_files(data_dir)?;
        }

        let recorded = Recorded::read(data_dir)?;
        let followed = OldSettings::read(data_dir)?.entries(data_dir)?;
        let saved_flags = SavedFlags::read(data_dir)?;
        let mut flags = saved_flags.clone();
        flags.apply(overrides, &known_keys)?;
        let environment = [service_environment(data_dir), environment].concat();

        let mut entries = [recorded.entries.clone(), followed].concat();
        for file in config_files(data_dir, flags.config.as_deref()) {
            let file = overrides.copies.as_ref().map_or(Some(&file), |copies| copies.get(&file));
            if let Some(file) = file {
                entries.extend(entry::read_file(file)?);
            }
        }
        entries.extend(environment_entries(&environment));
        entries.extend(flags.entries(overrides));

        entries.iter().try_for_each(|entry| check_section(entry, &known_keys))?;
        let mut entries = links::resolve(entries)?;
        let mut warnings = saved_flags::shadowed_settings(&entries);

        let mut ignored_keys = Vec::new();
        if let Some(shared) = cluster_layer(data_dir, &overrides.cluster_layer)? {
            let overridden = shared::overridden(&entries, &shared)?;
            check_new_flags(&overridden, overrides, &saved_flags)?;
            warnings.extend(cluster_warnings(&overridden, &shared));
            ignored_keys.extend(overridden.iter().map(Entry::key));
            entries.extend(shared.entries(&entries, data_dir)?);
        } else if data_dir.restored_settings_file().exists()
            && let Ok(restored) = SharedValues::from_entries(&recorded.entries)
        {
            // The restored store will give the host these values once it runs.
            let overridden = shared::overridden(&entries, &restored)?;
            check_new_flags(&overridden, overrides, &saved_flags)?;
            warnings.extend(cluster_warnings(&overridden, &restored));
        }

        let cluster = build_cluster(data_dir, &entries)?;
        recorded.check_compatible(&cluster, data_dir)?;
        entries.splice(0..0, links::profile_entries(&cluster));
        entries.extend(links::derived_entries(&cluster)?);

        let mut backup: BackupConfig = entry::build(Some("backup"), &entries)?;
        backup.validate(data_dir).map_err(|error| blame("backup", &entries, &error))?;
        let tls_policy: TlsPolicy = entry::build(Some("tls_policy"), &entries)?;
        tls_policy.validate().map_err(|error| blame("tls_policy", &entries, &error))?;
        let connections: ConnectionLimits = entry::build(Some("connections"), &entries)?;
        connections.validate().map_err(|error| blame("connections", &entries, &error))?;
        let log: LogConfig = entry::build(Some("log"), &entries)?;
        daemon::telemetry::check_filter(&log.filter)?;

        Ok(Self {
            data_dir: data_dir.clone(),
            health: entry::build(Some("health"), &entries)?,
            cluster,
            backup,
            log,
            tls_policy,
            connections,
            warnings,
            ignored_keys,
            is_from_copies: overrides.copies.is_some(),
            entries,
            known_keys,
            flags,
        })
    }

    /// Builds and validates the daemon's `section`, such as `apiserver`. The keys with which the
    /// daemons are connected to each other still have their defaults.
    ///
    /// # Errors
    /// Returns a [`PermanentError`] if a setting is unknown or invalid.
    pub fn daemon<C: daemon::Config>(&self, section: &str) -> anyhow::Result<C> {
        let mut config: C = entry::build(Some(section), &self.entries).map_err(|error| {
            // The nearest key may be in another section, such as `cluster.tls_san`.
            let is_culprit = |entry: &&Entry| {
                let unknown = format!("{}: unknown key {}.", entry.source, entry.key());
                error.to_string().starts_with(&unknown)
            };
            let known_keys = [entry::known_keys::<C>(Some(section)), self.known_keys.clone()];
            let culprit = self.entries.iter().find(is_culprit);
            permanent(culprit.map_or(error, |e| entry::unknown_key(e, &known_keys.concat())).into())
        })?;

        config.validate().map_err(|error| permanent(blame(section, &self.entries, &error)))?;
        Ok(config)
    }

    /// Returns the directory of the built-in store, or `None` if the cluster uses an external etcd.
    #[must_use]
    pub fn store_dir(&self) -> Option<PathBuf> {
        let given = self.entries.iter().rfind(|entry| entry.key() == "store.data_dir");
        let given = given.and_then(|entry| entry.value.as_str());

        // The path in an image's settings is not a path of this host.
        let dir = match given.filter(|_| !self.data_dir.is_in_image()) {
            Some(dir) => self.data_dir.dir().join(dir),
            None => self.data_dir.store_dir(),
        };
        self.cluster.store_endpoints.is_empty().then_some(dir)
    }

    /// Returns whether the setting with this dotted `key`, or one below it, was given or recorded.
    #[must_use]
    pub fn is_set(&self, key: &str) -> bool {
        self.entries.iter().any(|entry| links::is_below(&entry.key(), key))
    }

    /// Returns every setting that was given or follows from another, in increasing precedence.
    #[must_use]
    pub fn entries(&self) -> &[Entry] {
        &self.entries
    }

    /// Returns the `ironclad.toml` files that were read.
    #[must_use]
    pub fn files(&self) -> Vec<PathBuf> {
        config_files(&self.data_dir, self.flags.config.as_deref())
    }

    /// Returns the keys that another process's `environment` sets, and that these settings do not.
    #[must_use]
    pub fn keys_only_in(&self, environment: &[Variable]) -> Vec<String> {
        let mut keys = Vec::from_iter(environment_entries(environment).iter().map(Entry::key));
        keys.retain(|key| self.entries.iter().all(|entry| entry.key() != *key));
        keys.sort();
        keys
    }

    /// Returns a message for each variable in this process's environment that systemd's services
    /// will not have.
    #[must_use]
    pub fn variables_without_effect_on_services(&self) -> Vec<String> {
        let of_services = service_environment(&self.data_dir);
        let warning = |entry: &Entry| match &entry.source {
            Source::Environment(name) if of_services.iter().all(|(own, _)| own != name) => Some(
                format!("the services do not inherit {name}. Set {} in {CONFIG_FILE}", entry.key()),
            ),
            _ => None,
        };

        self.entries.iter().filter_map(warning).collect()
    }

    /// Returns whether the command line changes the saved flags.
    ///
    /// # Errors
    /// If the saved flags cannot be read.
    pub fn has_new_flags(&self) -> anyhow::Result<bool> {
        Ok(!self.flags.is_equivalent(&SavedFlags::read(&self.data_dir)?))
    }

    /// Saves the flags for later commands. Returns whether they changed.
    ///
    /// # Errors
    /// If the file cannot be written.
    pub fn save_flags(&self) -> anyhow::Result<bool> {
        self.flags.write(&self.data_dir).context("cannot save the flags")
    }

    /// Records the CIDRs of a cluster that this host has created, so that later starts keep them.
    ///
    /// # Errors
    /// If the file cannot be written.
    pub fn record_cidrs(&self) -> anyhow::Result<()> {
        let written = recorded::write_cidrs(&self.cluster, &self.data_dir);
        written.context("cannot save the cluster's CIDRs")
    }
}

fn permanent(error: anyhow::Error) -> anyhow::Error {
    PermanentError(format!("{error:#}")).into()
}

/// Reads one of the host's records. A missing file is the default.
fn read_json<T: serde::de::DeserializeOwned + Default>(file: &Path) -> anyhow::Result<T> {
    let context = || format!("cannot read {}", file.display());
    match std::fs::read_to_string(file) {
        Err(error) if error.kind() == std::io::ErrorKind::NotFound => Ok(T::default()),
        text => serde_json::from_str(&text.with_context(context)?).with_context(context),
    }
}

fn cluster_layer(data_dir: &DataDir, layer: &ClusterLayer) -> anyhow::Result<Option<SharedValues>> {
    Ok(match layer {
        ClusterLayer::Recorded => SharedRecord::read(data_dir)?.in_effect().cloned(),
        ClusterLayer::Candidate(values) => Some((**values).clone()),
        ClusterLayer::Omitted => None,
    })
}

/// Fails if the command line has a new flag for one of the `overridden` settings. A saved one may be
/// repeated by a boot script.
fn check_new_flags(
    overridden: &[Entry],
    overrides: &Overrides,
    saved: &SavedFlags,
) -> anyhow::Result<()> {
    for flag in overrides.set.iter().filter(|flag| !saved.contains(flag)) {
        anyhow::ensure!(
            overridden.iter().all(|entry| entry.key() != flag.key),
            "{}: {} is cluster-wide, and the cluster has another value. Leave it out, and change it \
             with 'ironclad config set'",
            flag.flag,
            flag.key
        );
    }
    Ok(())
}

/// Returns a warning for each difference between this host's own values and the cluster's.
fn cluster_warnings(overridden: &[Entry], shared: &SharedValues) -> Vec<String> {
    let warning = |entry: &Entry| {
        format!(
            "{}: {} has no effect, because the cluster has another value. Remove it here, and \
             change it with 'ironclad config set'",
            entry.source,
            entry.key()
        )
    };

    let mut warnings = Vec::from_iter(overridden.iter().map(warning));
    if !shared.kept_keys.is_empty() {
        warnings.push(format!(
            "this host does not follow the cluster in {}, which differed before the upgrade. Give \
             it the values that 'ironclad config get' shows, or change those",
            Vec::from_iter(shared.kept_keys.iter().cloned()).join(", ")
        ));
    }
    warnings
}

/// Builds and validates the `[cluster]` section.
fn build_cluster(data_dir: &DataDir, entries: &[Entry]) -> anyhow::Result<ClusterSection> {
    let mut cluster: ClusterSection = entry::build(Some("cluster"), entries)?;
    let is_given = |key: &str| entries.iter().any(|entry| entry.key() == key);
    let has_pod_cidr = is_given("cluster.pod_cidr");
    let has_service_cidr = is_given("cluster.service_cidr");

    // A new cluster gets CIDRs that this host does not use. An image will boot on another host.
    let is_new = !data_dir.has_cluster() && !data_dir.is_in_image();
    if is_new && !(has_pod_cidr && has_service_cidr) {
        let free = crate::networks::free_cidrs();
        if !has_pod_cidr {
            cluster.pod_cidr.0 = vec![free.pod];
        }
        if !has_service_cidr {
            cluster.service_cidr.0 = vec![free.service];
        }
    }

    cluster.validate(data_dir).map_err(|error| blame("cluster", entries, &error))?;
    Ok(cluster)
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

/// Returns the variables in the environment file of the systemd services.
fn service_environment(data_dir: &DataDir) -> Vec<Variable> {
    let file = data_dir.config_dir().map(|dir| dir.join(ENVIRONMENT_FILE));
    let text = file.and_then(|file| std::fs::read_to_string(file).ok()).unwrap_or_default();

    let variables = text.lines().filter_map(|line| line.split_once('='));
    variables.map(|(key, value)| (key.to_owned(), value.trim_matches('"').to_owned())).collect()
}

fn environment_entries(environment: &[Variable]) -> Vec<Entry> {
    let of_section = |section| {
        let entries = entry::from_environment(section, environment).into_iter();
        entries.map(move |entry| entry.in_section(section))
    };

    HOST_SECTIONS.into_iter().chain(DAEMON_SECTIONS).flat_map(of_section).collect()
}

/// Returns the dotted keys of the host-wide sections.
fn host_keys() -> Vec<String> {
    [
        entry::known_keys::<BackupConfig>(Some("backup")),
        entry::known_keys::<LogConfig>(Some("log")),
        entry::known_keys::<HealthListen>(Some("health")),
        entry::known_keys::<TlsPolicy>(Some("tls_policy")),
        entry::known_keys::<ConnectionLimits>(Some("connections")),
        entry::known_keys::<ClusterSection>(Some("cluster")),
    ]
    .concat()
}

/// Checks that an entry is inside a known section.
fn check_section(entry: &Entry, known_keys: &[String]) -> Result<(), ConfigError> {
    let section = entry.path[0].as_str();
    let is_section = HOST_SECTIONS.contains(&section) || DAEMON_SECTIONS.contains(&section);

    if is_section && (entry.path.len() > 1 || entry.value.is_table()) {
        Ok(())
    } else {
        Err(entry::unknown_key(entry, known_keys))
    }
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
