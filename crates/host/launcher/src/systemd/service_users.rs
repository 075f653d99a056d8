//! The users of the daemons that run as separate systemd services, and the files that each may read.
//!
//! The keys and settings belong to root. Before a daemon starts, its group gets read access to exactly
//! the files that its part of the plan names. Access therefore follows the configuration, and is
//! repaired after a restore or a manual edit.

use std::collections::{BTreeMap, BTreeSet};
use std::fs::{self, Permissions};
use std::os::unix::fs::{MetadataExt as _, PermissionsExt as _, chown, lchown};
use std::path::{Path, PathBuf};
use std::process::Command;

use anyhow::{Context as _, bail, ensure};
use host::data_dir::ROOT_DATA_DIR;
use nix::unistd::{Group, User};

use super::target::{CONFIG_DIR, LOG_DIR, Target, run_command};
use super::units::{self, USERS, USERS_FILE};
use crate::plan::{Daemon, HostPlan};

/// The group of all the daemons' users.
const SHARED_GROUP: &str = "ironclad";

const GROUP_READ: u32 = 0o040;
const GROUP_WRITE: u32 = 0o020;
const GROUP_SEARCH: u32 = 0o010;
const OTHER_READ: u32 = 0o004;
const OTHER_SEARCH: u32 = 0o001;

/// Creates the users and the log directory. An image without a user database gets the users at its
/// first boot.
pub(super) fn create(target: &Target) -> anyhow::Result<()> {
    target.write(&target.resolve(USERS_FILE), USERS)?;
    if target.dry_run {
        return Ok(());
    }

    fs::create_dir_all(target.resolve(LOG_DIR))
        .with_context(|| format!("cannot create {LOG_DIR}"))?;
    if !target.resolve("/etc/passwd").exists() {
        return Ok(());
    }

    let mut command = Command::new("systemd-sysusers");
    command.arg("--root").arg(target.resolve("/")).arg("ironclad.conf");
    run_command(&mut command).context("cannot create the users of the services")
}

/// Returns the plan's daemons that run as their own users.
fn unprivileged_daemons(plan: &HostPlan) -> Vec<Daemon> {
    plan.daemons().into_iter().filter(|daemon| !units::runs_as_root(plan, *daemon)).collect()
}

/// Gives a daemon that is about to start its `plan_file`, keys, log file and data.
pub(super) fn grant(plan: &HostPlan, daemon: Daemon, plan_file: &Path) -> anyhow::Result<()> {
    if units::runs_as_root(plan, daemon) {
        return Ok(());
    }

    let data_dir = plan.data_dir();
    allow_search(data_dir.dir())?;
    allow_search(&data_dir.plan_dir())?;
    share(plan_file, &daemon.binary_name(), GROUP_READ)?;
    grant_named_files(plan, daemon)?;

    if let Some(log) = plan.settings.log.file.as_ref().filter(|log| log.starts_with(LOG_DIR)) {
        grant_log_file(log).with_context(|| format!("cannot create {}", log.display()))?;
    }

    let written_dirs = match daemon {
        Daemon::Store => Vec::from_iter(plan.settings.store_dir()),
        Daemon::ApiServer => {
            vec![
                encryption_keys_dir(plan),
                data_dir.dir().join("audit"),
                data_dir.history_dir(),
                data_dir.releases_dir(),
            ]
        }
        Daemon::Proxy => vec![data_dir.wireguard_dir(), data_dir.proxy_dir()],
        _ => Vec::new(),
    };
    for dir in written_dirs {
        hand_over(&dir, &daemon.binary_name())
            .with_context(|| format!("cannot change the owner of {}", dir.display()))?;
    }
    Ok(())
}

/// Returns the only directory of the PKI that a daemon writes to: the API server replaces its keys.
fn encryption_keys_dir(plan: &HostPlan) -> PathBuf {
    plan.data_dir().pki().join("encryption")
}

/// Checks that each daemon will be able to read the files that its settings name.
pub(super) fn check_access(plan: &HostPlan) -> anyhow::Result<()> {
    for daemon in unprivileged_daemons(plan) {
        grant_named_files(plan, daemon)?;

        // An administrator's drop-in may choose another user or additional groups.
        let user = daemon.binary_name();
        if Target::default().unit_file(&format!("{user}.service.d/override.conf")).exists() {
            continue;
        }

        for file in plan.named_files(daemon)? {
            // It opens the file, because the `test -r` of uutils ignores supplementary groups.
            let mut test = Command::new("runuser");
            test.args(["-u", &user, "--", "sh", "-c", r#"exec 2>&- <"$0""#]).arg(&file);

            // Without runuser, the daemon itself reports the problem.
            ensure!(
                !test.status().is_ok_and(|status| !status.success()),
                "{user} does not run as root, and cannot read {file}. Move the file to {CONFIG_DIR}, \
                 or run 'chgrp {user} {file} && chmod g+r {file}' and make its directory accessible. \
                 Then run this command again",
                file = file.display()
            );
        }
    }
    Ok(())
}

fn group_id(name: &str) -> anyhow::Result<u32> {
    let group = Group::from_name(name).with_context(|| format!("cannot look up group {name}"))?;
    let group =
        group.with_context(|| format!("group {name} is missing. Run 'ironclad install'"))?;
    Ok(group.gid.as_raw())
}

/// Lets the daemon read the files in Ironclad's directories that its settings name, and withdraws its
/// access to a signing key that they no longer name.
fn grant_named_files(plan: &HostPlan, daemon: Daemon) -> anyhow::Result<()> {
    let mut readers = BTreeMap::<PathBuf, BTreeSet<&str>>::new();
    for reader in unprivileged_daemons(plan) {
        for file in plan.named_files(reader)? {
            readers.entry(file).or_default().insert(reader.name());
        }
    }

    let pki = plan.data_dir().pki();
    let roots = [Path::new(CONFIG_DIR), Path::new(ROOT_DATA_DIR), &pki];
    let roots = roots.map(|dir| dir.canonicalize().ok());
    for (file, daemons) in readers.iter().filter(|(_, daemons)| daemons.contains(daemon.name())) {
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

    let own_group = group_id(&daemon.binary_name())?;
    for key in ["ca.key", "sa.key"].map(|name| pki.join(name)) {
        let is_granted = key.metadata().is_ok_and(|file| file.gid() == own_group);
        if is_granted && !readers.contains_key(&key.canonicalize()?) {
            share(&key, "root", 0)?;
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
        [daemon] => Ok(format!("ironclad-{daemon}")),
        ["apiserver", "store"] => Ok(Daemon::Store.binary_name()),
        ["ingress", "proxy"] => Ok(Daemon::Proxy.binary_name()),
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

/// Gives the user `name` a directory that its daemon writes to. Root owns the files after a restore
/// or reset, and after the host has run in one process.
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
