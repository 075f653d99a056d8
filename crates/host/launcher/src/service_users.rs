//! The users of the daemons that run as separate systemd services, and the files that each may read.
//!
//! The files in `/etc/ironclad` belong to root. Before a daemon starts, its unit runs
//! `ironclad-prepare DAEMON` as root, which gives the daemon's group read access to exactly the files
//! that its settings name. Access therefore follows the configuration, and is repaired after a
//! restore or a manual edit.

use std::collections::{BTreeMap, BTreeSet};
use std::fs::{self, Permissions};
use std::os::unix::fs::{MetadataExt as _, PermissionsExt as _, chown, lchown};
use std::path::{Path, PathBuf};
use std::process::{Command, ExitCode};

use anyhow::{Context as _, bail, ensure};
use daemon::config::entry::{self, Entry};
use nix::unistd::{Group, User};

use host::data_dir::{DataDir, ROOT_DATA_DIR};
use host::settings::CONFIG_FILE;

/// The daemons that run as the user `ironclad-NAME`. The others need root.
pub(crate) const UNPRIVILEGED_DAEMONS: [&str; 7] =
    ["store", "apiserver", "scheduler", "controller-manager", "proxy", "dns", "ingress"];

/// The group of all those users.
const SHARED_GROUP: &str = "ironclad";

const CONFIG_DIR: &str = "/etc/ironclad";
const LOG_DIR: &str = "/var/log/ironclad";

/// The only directory of the PKI that a daemon writes to: the API server replaces its keys there.
const ENCRYPTION_KEYS_DIR: &str = "/etc/ironclad/pki/encryption";

/// The directory with each daemon's part of the shared configuration files. Those files are not
/// readable themselves, because they may hold the credentials for backups.
pub(crate) const SETTINGS_DIR: &str = "/run/ironclad-services";

const GROUP_READ: u32 = 0o040;
const GROUP_WRITE: u32 = 0o020;
const GROUP_SEARCH: u32 = 0o010;
const OTHER_READ: u32 = 0o004;
const OTHER_SEARCH: u32 = 0o001;

/// Runs `ironclad-prepare DAEMON`.
pub(crate) fn main() -> ExitCode {
    match prepare(&std::env::args().nth(1).unwrap_or_default()) {
        Ok(()) => ExitCode::SUCCESS,
        Err(error) => {
            eprintln!("ironclad-prepare: {error:#}");
            ExitCode::FAILURE
        }
    }
}

/// Gives a stopped daemon its settings, keys, log file and data.
fn prepare(daemon: &str) -> anyhow::Result<()> {
    ensure!(
        UNPRIVILEGED_DAEMONS.contains(&daemon),
        "expected one of {}",
        UNPRIVILEGED_DAEMONS.join(", ")
    );
    let settings = DaemonSettings::read(daemon)?;

    write_shared_settings(&settings)?;
    grant_named_files(&settings)?;
    allow_search(Path::new(ROOT_DATA_DIR))?;

    if let Some(log) = settings.path("log.file").filter(|log| log.starts_with(LOG_DIR)) {
        grant_log_file(&log).with_context(|| format!("cannot create {}", log.display()))?;
    }

    let written_dir = match daemon {
        "store" => settings.path("data_dir"),
        "apiserver" => Some(ENCRYPTION_KEYS_DIR.into()),
        _ => None,
    };
    if let Some(dir) = written_dir {
        hand_over(&dir, &user_name(daemon))
            .with_context(|| format!("cannot change the owner of {}", dir.display()))?;
    }
    Ok(())
}

/// Checks that a daemon will be able to read the files that its settings name, before an upgrade
/// replaces its service with one that does not run as root.
pub(crate) fn check_access(daemon: &str) -> anyhow::Result<()> {
    let settings = DaemonSettings::read(daemon)?;
    grant_named_files(&settings)?;

    let user = user_name(daemon);
    for file in settings.named_files() {
        let mut test = Command::new("runuser");
        test.args(["-u", &user, "--", "test", "-r"]).arg(&file);

        // Without runuser, the daemon itself reports the problem.
        ensure!(
            !test.status().is_ok_and(|status| !status.success()),
            "{user} no longer runs as root, and cannot read {file}. Move the file to {CONFIG_DIR}, or \
             run 'chgrp {user} {file} && chmod g+r {file}' and make its directory accessible. Then \
             run this command again",
            file = file.display()
        );
    }
    Ok(())
}

fn user_name(daemon: &str) -> String {
    format!("ironclad-{daemon}")
}

fn group_id(name: &str) -> anyhow::Result<u32> {
    let group = Group::from_name(name).with_context(|| format!("cannot look up group {name}"))?;
    let group =
        group.with_context(|| format!("group {name} is missing. Run 'ironclad install'"))?;
    Ok(group.gid.as_raw())
}

/// The settings that were given for one daemon, without its defaults.
struct DaemonSettings<'a> {
    daemon: &'a str,
    /// Its section of `ironclad.toml` and `generated.toml`.
    shared: Vec<Entry>,
    /// The value of each dotted key, from all sources.
    values: BTreeMap<String, toml::Value>,
}

impl<'a> DaemonSettings<'a> {
    fn read(daemon: &'a str) -> anyhow::Result<Self> {
        let mut shared = Vec::new();
        for name in [CONFIG_FILE, "generated.toml"] {
            let file = Path::new(CONFIG_DIR).join(name);
            if file.exists() {
                shared.extend(entry::read_file(&file)?.iter().filter_map(|e| e.within(daemon)));
            }
        }

        let mut variables = DataDir::new(Some(ROOT_DATA_DIR.as_ref())).service_environment();
        variables.extend(entry::environment());

        let own = entry::read_file(&Self::own_file(daemon))?;
        let all = [own, shared.clone(), entry::from_environment(daemon, &variables)].concat();
        let values = all.into_iter().map(|entry| (entry.key(), entry.value)).collect();
        Ok(Self { daemon, shared, values })
    }

    fn own_file(daemon: &str) -> PathBuf {
        Path::new(CONFIG_DIR).join(format!("{daemon}.toml"))
    }

    /// Returns the value of `key` if it is an absolute path.
    fn path(&self, key: &str) -> Option<PathBuf> {
        Some(PathBuf::from(self.values.get(key)?.as_str()?)).filter(|path| path.is_absolute())
    }

    /// Returns the existing files that the daemon reads, with symlinks resolved.
    fn named_files(&self) -> BTreeSet<PathBuf> {
        let is_log = |key: &&String| key.split('.').any(|level| level == "log");
        let named = self.values.keys().filter(|key| !is_log(key)).filter_map(|key| self.path(key));

        // The API server owns this directory, and could link to any file from there.
        let named = named.filter(|path| !path.starts_with(ENCRYPTION_KEYS_DIR));

        let files = named.chain([Self::own_file(self.daemon)]);
        files.filter_map(|path| path.canonicalize().ok()).filter(|path| path.is_file()).collect()
    }
}

/// Writes the daemon's section of the shared configuration files where its unit expects it.
fn write_shared_settings(settings: &DaemonSettings<'_>) -> anyhow::Result<()> {
    let daemon = settings.daemon;
    let entries = settings.shared.iter().map(|entry| entry.clone().in_section(daemon));
    let text = format!(
        "# From {CONFIG_FILE} and generated.toml in {CONFIG_DIR}. Edit {CONFIG_FILE}, not this \
         copy.\n\n{}",
        toml::to_string(&entry::merge(&entries.collect::<Vec<_>>()))?
    );

    fs::create_dir_all(SETTINGS_DIR).with_context(|| format!("cannot create {SETTINGS_DIR}"))?;
    allow_search(Path::new(SETTINGS_DIR))?;

    let file = Path::new(SETTINGS_DIR).join(format!("{daemon}.toml"));
    auth::cert_dir::write_file(&file, &text)?;
    share(&file, &user_name(daemon), GROUP_READ)
}

/// Lets the daemon read the files below `/etc/ironclad` that its settings name, and withdraws its
/// access to a signing key that they no longer name.
fn grant_named_files(settings: &DaemonSettings<'_>) -> anyhow::Result<()> {
    // Another daemon's invalid configuration must not stop this one.
    let mut readers = BTreeMap::<PathBuf, BTreeSet<&str>>::new();
    let others = UNPRIVILEGED_DAEMONS.into_iter().filter(|daemon| *daemon != settings.daemon);
    let others: Vec<_> = others.filter_map(|daemon| DaemonSettings::read(daemon).ok()).collect();
    for reader in others.iter().chain([settings]) {
        for file in reader.named_files() {
            readers.entry(file).or_default().insert(reader.daemon);
        }
    }

    let pki = Path::new(CONFIG_DIR).join("pki");
    let roots = [Path::new(CONFIG_DIR), &pki].map(|dir| dir.canonicalize().ok());
    for (file, daemons) in readers.iter().filter(|(_, daemons)| daemons.contains(settings.daemon)) {
        let Some(root) = roots.iter().flatten().find(|root| file.starts_with(root)) else {
            continue;
        };
        for dir in file.ancestors().skip(1).take_while(|dir| dir.starts_with(root)) {
            allow_search(dir)?;
        }

        let contents = fs::read(file).with_context(|| format!("cannot read {}", file.display()))?;
        let group = choose_group(&String::from_utf8_lossy(&contents), daemons)
            .with_context(|| format!("cannot share {}", file.display()))?;
        if is_ours_to_share(file)? {
            share(file, &group, GROUP_READ)?;
        }
    }

    let own_group = group_id(&user_name(settings.daemon))?;
    for file in fs::read_dir(&pki).into_iter().flatten().flatten() {
        let is_granted = file.metadata().is_ok_and(|m| m.is_file() && m.gid() == own_group);
        let is_key = ["ca.key", "sa.key"].iter().any(|name| file.file_name() == *name);
        if is_granted && is_key && !readers.contains_key(&file.path().canonicalize()?) {
            share(&file.path(), "root", 0)?;
        }
    }
    Ok(())
}

/// Returns the group for a file with these `contents` that the given daemons read.
fn choose_group(contents: &str, daemons: &BTreeSet<&str>) -> anyhow::Result<String> {
    let is_certificate = contents.contains("-----BEGIN CERTIFICATE-----")
        && !contents.contains("PRIVATE KEY-----")
        && contents.trim_start().starts_with("-----");
    if is_certificate {
        return Ok(SHARED_GROUP.to_owned());
    }

    match Vec::from_iter(daemons.iter().copied())[..] {
        [daemon] => Ok(user_name(daemon)),
        ["apiserver", "store"] => Ok(user_name("store")),
        ref several => {
            bail!("{} all use it. Give each daemon a file of its own", several.join(", "))
        }
    }
}

/// Returns whether a file is private to root or was shared by us. Any other access is the
/// operator's decision.
fn is_ours_to_share(file: &Path) -> anyhow::Result<bool> {
    let metadata = file.metadata().with_context(|| format!("cannot read {}", file.display()))?;
    let group = Group::from_gid(metadata.gid().into()).ok().flatten();
    let has_foreign_group = metadata.gid() != 0
        && metadata.mode() & GROUP_READ != 0
        && group.is_some_and(|group| !group.name.starts_with(SHARED_GROUP));

    Ok(metadata.uid() == 0 && metadata.mode() & OTHER_READ == 0 && !has_foreign_group)
}

/// Sets the group of `path` and the group's permissions. Other users get none.
fn share(path: &Path, group: &str, permissions: u32) -> anyhow::Result<()> {
    let gid = group_id(group)?;
    let change = || {
        let metadata = path.metadata()?;
        let owner_only = metadata.mode() & 0o700;
        if metadata.gid() != gid {
            fs::set_permissions(path, Permissions::from_mode(owner_only))?;
            chown(path, None, Some(gid))?;
        }
        fs::set_permissions(path, Permissions::from_mode(owner_only | permissions))
    };

    change().with_context(|| format!("cannot give group {group} access to {}", path.display()))
}

/// Lets all services open files in a private directory, but not list it.
fn allow_search(dir: &Path) -> anyhow::Result<()> {
    match dir.metadata() {
        Ok(metadata) if metadata.uid() == 0 && metadata.mode() & OTHER_SEARCH == 0 => {
            share(dir, SHARED_GROUP, GROUP_SEARCH)
        }
        _ => Ok(()),
    }
}

/// Creates a log file that every service can append to, because `[log]` names one for all of them.
fn grant_log_file(log: &Path) -> anyhow::Result<()> {
    daemon::private_files::append(log)?;
    allow_search(Path::new(LOG_DIR))?;
    share(log, SHARED_GROUP, GROUP_WRITE)
}

/// Gives the user `name` a directory that its daemon writes to. Root owns the files after an upgrade
/// from an earlier release and after a restore or reset.
fn hand_over(dir: &Path, name: &str) -> anyhow::Result<()> {
    ensure!(
        !Path::new(ROOT_DATA_DIR).starts_with(dir),
        "it holds more than the store's data. Set data_dir to a directory of its own"
    );
    let user = User::from_name(name)?.with_context(|| format!("user {name} is missing"))?;

    // Symlinks below the directory are not followed, because the daemon could have created them.
    daemon::private_files::create_dir(dir)?;
    let mut pending = vec![dir.canonicalize()?];
    while let Some(path) = pending.pop() {
        let metadata = path.symlink_metadata()?;
        if metadata.uid() != user.uid.as_raw() {
            lchown(&path, Some(user.uid.as_raw()), Some(user.gid.as_raw()))?;
        }

        if metadata.is_dir() {
            for entry in fs::read_dir(&path)? {
                pending.push(entry?.path());
            }
        }
    }
    Ok(())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_certificates_are_shared_with_all_services() {
        let certificate = "-----BEGIN CERTIFICATE-----\n";
        let key = "-----BEGIN PRIVATE KEY-----\n";
        let cases: [(&str, &[&str], Option<&str>); 6] = [
            (certificate, &["dns", "ingress"], Some("ironclad")),
            (key, &["ingress"], Some("ironclad-ingress")),
            (&format!("{certificate}{key}"), &["dns"], Some("ironclad-dns")),
            (&format!("token: x\nca: {certificate}"), &["apiserver"], Some("ironclad-apiserver")),
            (key, &["store", "apiserver"], Some("ironclad-store")),
            (key, &["controller-manager", "ingress"], None),
        ];

        for (contents, daemons, expected) in cases {
            let group = choose_group(contents, &daemons.iter().copied().collect()).ok();
            assert_eq!(group.as_deref(), expected, "{contents} {daemons:?}");
        }
    }
}
