//! Upgrades the settings of legacy builds: those up to commit a82e0061, which had one file per
//! daemon, such as `apiserver.toml`.
//!
//! A user wrote such files into the data directory. `ironclad install` wrote them into
//! `/etc/ironclad`, together with variables in `environment`, and the user could edit both. What the
//! user set is read as if it were at the top of `ironclad.toml`, until [`convert`] moves it there.

use std::path::{Path, PathBuf};

use anyhow::Context as _;
use daemon::config::DAEMON_SECTIONS;
use daemon::config::entry::{self, Entry, Source};

use super::links::{SHARED_SECTIONS, is_below, is_wiring_key};
use super::{CONFIG_FILE, ENVIRONMENT_FILE, Settings, Variable};
use crate::data_dir::{DataDir, write_if_changed};

/// The extension under which a converted file is kept.
const CONVERTED_EXTENSION: &str = "toml.converted";

/// The other files in `/etc/ironclad` that `install` wrote.
const GENERATED_FILES: [&str; 2] = ["generated.toml", "restart-owed"];

/// The values that `install` wrote, besides paths in the PKI and addresses in the Service CIDR.
const INSTALLED_VALUES: [(&str, &str); 12] = [
    ("apiserver.listen", "0.0.0.0:6443"),
    ("apiserver.listen", "[::]:6443"),
    ("apiserver.store.endpoints", "http://127.0.0.1:2379"),
    ("controller-manager.local_path", "/var/lib/ironclad/local-path"),
    ("node-agent.data_dir", "/var/lib/ironclad/node"),
    ("node-agent.listen", "0.0.0.0:10250"),
    ("node-agent.listen", "[::]:10250"),
    ("proxy.dns_port", "10053"),
    ("store.client.listen", "127.0.0.1:2379"),
    ("store.client.tls", "none"),
    ("store.data_dir", "/var/lib/ironclad/store"),
    ("store.metrics_listen", "127.0.0.1:2381"),
];

/// The variables that `install` wrote, or the beginnings of their names, after `IRONCLAD_`.
const INSTALLED_VARIABLES: [&str; 18] = [
    "APISERVER__ADVERTISE",
    "APISERVER__STORE__ENDPOINTS",
    "APISERVER__STORE__TLS__",
    "CONTROLLER_MANAGER__IDENTITY",
    "CONTROLLER_MANAGER__LEADER_ELECT",
    "DNS__SERVER",
    "NODE_AGENT__NODE_",
    "NODE_AGENT__SERVER",
    "NODE_AGENT__SERVING__",
    "PROXY__NODE_",
    "PROXY__SERVER",
    "SCHEDULER__IDENTITY",
    "SCHEDULER__LEADER_ELECT",
    "STORE__CLIENT__",
    "STORE__CLUSTER_ID_FILE",
    "STORE__INITIAL_CLUSTER",
    "STORE__NAME",
    "STORE__PEER__",
];

const NODE_NAME_VARIABLE: &str = "IRONCLAD_NODE_AGENT__NODE_NAME";
const NODE_IP_VARIABLE: &str = "IRONCLAD_NODE_AGENT__NODE_IP";

/// What the per-daemon files say.
#[derive(Debug, Default)]
pub(super) struct DaemonFiles {
    /// The user's settings, and the node's name and the cluster's CIDRs as [`Source::Recorded`].
    pub(super) entries: Vec<Entry>,
    /// Messages about settings that have no effect.
    pub(super) warnings: Vec<String>,
}

/// Returns the per-daemon files in `dir`, with the names of their sections.
fn files_in(dir: &Path) -> impl Iterator<Item = (&'static str, PathBuf)> {
    let files = DAEMON_SECTIONS.map(|section| (section, dir.join(format!("{section}.toml"))));
    files.into_iter().filter(|(_, file)| file.exists())
}

/// Returns `/etc/ironclad` if it has the files of a legacy build's `install`.
fn installed_dir(data_dir: &DataDir) -> Option<PathBuf> {
    data_dir.config_dir().filter(|dir| files_in(dir).next().is_some())
}

/// Returns the files in `config_dir` that a legacy build's `install` wrote, or that remain of them.
#[must_use]
pub fn installed_files(config_dir: &Path) -> Vec<PathBuf> {
    let converted = DAEMON_SECTIONS.map(|section| format!("{section}.{CONVERTED_EXTENSION}"));
    let mut files = Vec::from_iter(files_in(config_dir).map(|(_, file)| file));
    if !files.is_empty() {
        files.push(config_dir.join(ENVIRONMENT_FILE));
    }

    let names = converted.iter().map(String::as_str).chain(GENERATED_FILES);
    files.into_iter().chain(names.map(|name| config_dir.join(name))).collect()
}

fn is_installed_variable(name: &str) -> bool {
    let name = name.strip_prefix("IRONCLAD_").unwrap_or_default();
    INSTALLED_VARIABLES.iter().any(|prefix| name.starts_with(prefix))
}

/// Returns the node's addresses, separated by a comma, if a legacy build's `install` recorded them.
pub(crate) fn installed_addresses(data_dir: &DataDir) -> Option<String> {
    installed_dir(data_dir)?;
    let mut variables = super::service_environment(data_dir).into_iter();
    variables.find(|(name, _)| name == NODE_IP_VARIABLE).map(|(_, addresses)| addresses)
}

/// Reads the per-daemon files, and removes the variables that `install` wrote from `environment`.
pub(super) fn read(
    data_dir: &DataDir,
    environment: &mut Vec<Variable>,
) -> anyhow::Result<DaemonFiles> {
    let mut found = DaemonFiles::default();
    if let Some(dir) = installed_dir(data_dir) {
        found.add_installed(&dir, environment)?;
        environment.retain(|(name, _)| !is_installed_variable(name));
    }

    // A single process ignored the keys that it sets by itself.
    for entry in read_entries(data_dir.dir())? {
        match is_wiring_key(&entry.key()) {
            true => found.skip(&entry),
            false => found.entries.push(entry),
        }
    }
    Ok(found)
}

fn read_entries(dir: &Path) -> anyhow::Result<Vec<Entry>> {
    let mut entries = Vec::new();
    for (section, file) in files_in(dir) {
        entries.extend(entry::read_file(&file)?.into_iter().map(|e| e.in_section(section)));
    }
    Ok(entries)
}

impl DaemonFiles {
    fn skip(&mut self, entry: &Entry) {
        self.warnings.push(format!("{}: {} has no effect", entry.source, entry.key()));
    }

    /// Adds what the user changed in the files that `install` wrote into `dir`.
    fn add_installed(&mut self, dir: &Path, environment: &[Variable]) -> anyhow::Result<()> {
        let entries = read_entries(dir)?;
        let value_of = |key: &str| {
            entries.iter().find(|entry| entry.key() == key).and_then(|entry| entry.value.as_str())
        };

        let recorded = Source::Recorded(dir.to_owned());
        let node_name = environment.iter().find(|(name, _)| name == NODE_NAME_VARIABLE);
        for (key, value) in [
            ("cluster.node_name", node_name.map(|(_, name)| name.as_str())),
            ("cluster.pod_cidr", value_of("proxy.pod_cidr")),
            ("cluster.service_cidr", value_of("proxy.service_cidr")),
        ] {
            self.entries.extend(value.map(|value| Entry::new(key, value, recorded.clone())));
        }

        // The template said to omit this section to disable signing.
        let has_signing = entries.iter().any(|e| is_below(&e.key(), "controller-manager.signing"));
        let file = dir.join("controller-manager.toml");
        if file.exists() && !has_signing {
            let source = Source::File { path: file, line: 1 };
            self.entries.push(Entry::new("controller-manager.signing.key", "", source));
        }

        let dns_address = value_of("proxy.dns_address");
        for entry in entries.iter().filter(|entry| !is_installed_value(entry, dns_address)) {
            let section = entry.path.get(1).map_or("", String::as_str);
            if is_below(&entry.path[1..].join("."), "health.listen") {
                self.skip(entry);
            } else if SHARED_SECTIONS.contains(&section) {
                self.entries.extend(entry.within(&entry.path[0]));
            } else {
                self.entries.push(entry.clone());
            }
        }
        Ok(())
    }
}

/// Returns whether `install` wrote this entry. `dns_address` is the cluster DNS address.
fn is_installed_value(entry: &Entry, dns_address: Option<&str>) -> bool {
    let key = entry.key();
    let text = entry.value.as_str().map_or_else(|| entry.value.to_string(), str::to_owned);
    let is_key_file = is_wiring_key(&key) || is_below(&key, "controller-manager.signing");

    match entry.path.last().map_or("", String::as_str) {
        "pod_cidr" | "service_cidr" | "dns_address" | "leader_elect" => true,
        "server" => text == "https://127.0.0.1:6443",
        "cluster_dns" => Some(text.as_str()) == dns_address,
        // Its port had to be `proxy.dns_port`, from which it now follows.
        _ if key == "dns.listen" => true,
        _ if is_key_file && text.starts_with("/etc/ironclad/pki/") => true,
        _ => INSTALLED_VALUES.contains(&(key.as_str(), text.as_str())),
    }
}

/// Moves the user's settings from the per-daemon files into `ironclad.toml`, and removes those files
/// and the variables that `install` wrote. Returns whether there were any.
///
/// The node's name and addresses and the cluster's CIDRs must have been recorded. No daemon of
/// a legacy build may be running. It is safe to repeat after an interruption.
///
/// # Errors
/// If a file cannot be read or written.
pub fn convert(settings: &Settings) -> anyhow::Result<bool> {
    let data_dir = &settings.data_dir;
    let installed_dir = installed_dir(data_dir);
    let dirs = installed_dir.iter().map(PathBuf::as_path).chain([data_dir.dir()]);
    let files: Vec<PathBuf> = dirs.flat_map(files_in).map(|(_, file)| file).collect();
    if files.is_empty() {
        return Ok(false);
    }

    let mut entries = read(data_dir, &mut Vec::new())?.entries;
    entries.retain(|entry| matches!(entry.source, Source::File { .. }));
    if !entries.is_empty() {
        let default_dir = data_dir.config_dir().filter(|dir| dir.exists());
        let default_file = default_dir.unwrap_or_else(|| data_dir.dir().into()).join(CONFIG_FILE);
        let target = settings.files().into_iter().next().unwrap_or(default_file);
        add_to_file(&target, &entries)?;
        crate::progress!("Moved the settings in the daemons' own files to {}.", target.display());
    }

    if let Some(dir) = &installed_dir {
        remove_installed_variables(&dir.join(ENVIRONMENT_FILE))?;
        for name in GENERATED_FILES {
            let _usually_missing = std::fs::remove_file(dir.join(name));
        }
    }

    // A file is kept for its comments, unless it is only what `install` wrote.
    for file in files {
        let is_source = |e: &Entry| matches!(&e.source, Source::File { path, .. } if *path == file);
        let result = match entries.iter().any(is_source) || file.starts_with(data_dir.dir()) {
            true => std::fs::rename(&file, file.with_extension(CONVERTED_EXTENSION)),
            false => std::fs::remove_file(&file),
        };
        result.with_context(|| format!("cannot remove {}", file.display()))?;
    }
    Ok(true)
}

/// Adds `entries` to the file at `path`, whose own settings take precedence.
fn add_to_file(path: &Path, entries: &[Entry]) -> anyhow::Result<()> {
    let (text, own_entries) = match path.exists() {
        true => (std::fs::read_to_string(path)?, entry::read_file(path)?),
        false => (String::new(), Vec::new()),
    };

    // Appending keeps the comments, but TOML allows each section only once.
    let appended = format!("{text}\n{}", toml::to_string(&entry::merge(entries))?);
    if appended.parse::<toml::Table>().is_ok() {
        return write_if_changed(path, appended.trim_start()).map(drop);
    }

    for own in &own_entries {
        if entries.iter().any(|old| old.path == own.path && old.value != own.value) {
            crate::warning!("{}: {} overrides the daemon's own file", own.source, own.key());
        }
    }
    write_if_changed(&path.with_extension(CONVERTED_EXTENSION), &text)?;
    let merged = entry::merge(&[entries, &own_entries].concat());
    write_if_changed(path, &toml::to_string(&merged)?).map(drop)
}

fn remove_installed_variables(path: &Path) -> anyhow::Result<()> {
    let Ok(text) = std::fs::read_to_string(path) else { return Ok(()) };
    let kept = text.lines().filter(|line| !is_installed_variable(line));
    let kept: String = kept.map(|line| format!("{line}\n")).collect();

    match kept.is_empty() {
        true => Ok(std::fs::remove_file(path)?),
        false => write_if_changed(path, &kept).map(drop),
    }
}
