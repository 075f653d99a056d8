//! `ironclad backup restore`: replaces this host's store and PKI with those of a backup.
//!
//! A host that already belongs to the cluster keeps its settings. A new host also gets the settings,
//! the manifests directory and the node name of the host that was backed up.

use std::collections::BTreeMap;
use std::path::Path;

use anyhow::{Context as _, bail, ensure};
use daemon::config::entry::{self, Entry, Leaf, Source};
use host::data_dir::join_config::JoinConfig;
use host::data_dir::ownership::Marker;
use host::data_dir::{DataDir, ENCRYPTION_KEY_FILE, MANIFESTS_ID_FILE, RECOVERY_STAGING_DIR};
use host::layout::Layout;
use pki::control_plane_keys::RESTORE_FILE;
use pki::key_rotation::SERIAL_FILE;

use super::revocations::{self, Revocations};
use super::survivors::OtherMembers;
use super::transaction::Transaction;
use super::volumes::{self, RecoveryOptions};
use super::{Recovered, StoppedHost, check_stopped, grants, notifications, stage_sole_member};
use crate::archive::{Backup, Manifest};
use crate::contents::{MANIFESTS_DIR, PKI_DIR, SETTINGS_FILE, named_file_entry};
use crate::writer::Restore;

/// The directory in the PKI for files that settings name and that a new host does not have.
const RESTORED_FILES_DIR: &str = "restored";

/// The files of a backup, by their paths in the archive.
type Files = BTreeMap<String, Vec<u8>>;

/// The flags of `ironclad backup restore`.
#[derive(Debug, Default)]
pub struct RestoreOptions {
    /// Continue although other control-plane hosts are running.
    pub force: bool,
    /// Become the writer of the backup target.
    pub take_over: bool,
    /// Let every credential work that did at the time of the backup, except for the grants.
    pub keep_credentials: bool,
    /// The administrator's word that no quorum went on without this member.
    pub stopped_last: bool,
    /// Accept that the bindings which users have lost since the backup stay as they are now.
    pub skip_bindings: bool,
    /// A later backup, which was taken after a rotation. The cluster gets its keys.
    pub rotated: Option<Backup>,
    /// Which data the local volumes get.
    pub volumes: RecoveryOptions,
}

/// Checks what can be checked before the backup is downloaded and read.
///
/// # Errors
/// If Ironclad is running on this host, or the release that last ran here is too old.
pub fn check_host(data_dir: &DataDir) -> anyhow::Result<()> {
    host::compatibility::check_release(data_dir)?;
    check_stopped(data_dir)
}

/// Restores a verified backup. The host becomes the only control-plane member.
///
/// # Errors
/// If the host is running or belongs to another cluster, without `force` if other members run, and
/// without `skip_bindings` if a user would get a right back.
pub fn run(
    data_dir: &DataDir,
    mut backup: Backup,
    mut options: RestoreOptions,
) -> anyhow::Result<Recovered> {
    check_same_cluster(data_dir, &backup.manifest, &backup.files)?;
    let host = StoppedHost::lock(data_dir)?;
    let others = OtherMembers::probe(data_dir)?;
    ensure!(
        options.force || others.running().is_empty(),
        "the store is still running on {}. Stop Ironclad on all control-plane hosts first, because \
         they would continue as a second cluster. To restore anyway, pass --force.",
        others.running().join(", ")
    );

    let joined = JoinConfig::read(data_dir)?;
    let is_worker = joined.as_ref().is_some_and(JoinConfig::is_worker);
    let layout = Layout::of(data_dir);
    ensure!(
        !is_worker || !layout.uses_systemd(),
        "this host is installed as a worker. Run 'ironclad uninstall' first, without --purge."
    );

    let is_configured = (data_dir.cidrs_file().exists() && data_dir.has_cluster())
        || (joined.is_some() && !is_worker);
    options.volumes.replaced_node = (!is_configured).then(|| backup.manifest.node.clone());
    daemon::block_on(volumes::hold(&mut backup, &options.volumes))?;
    let revoked_grants = grants::revoke_all(&mut backup.state)?;
    let revocations = if options.keep_credentials {
        revocations::begin_trust_epoch(&mut backup.state)?;
        None
    } else {
        Some(keep_revocations(data_dir, &host, &others, &mut backup, &options)?)
    };

    daemon::block_on(notifications::withdraw_all(&mut backup))?;
    let notifies_as_copy = if is_configured || options.take_over {
        false
    } else {
        daemon::block_on(notifications::mark_as_copy(&mut backup))?
    };
    let Backup { manifest, files, state } = backup;

    // The store is staged first: its staging directory shows that a restore has begun.
    let key_count = state.key_count();
    let mut transaction = Transaction::new(data_dir, &host.store_dir, "restore");
    stage_sole_member(&mut transaction, data_dir, &host.store_dir, state)?;

    // Operations that the backup has in flight must not continue.
    let now = apimachinery::time::format(daemon::Clock::system().now());
    transaction.write(&data_dir.restored_at_file(), now.as_bytes())?;

    if let Some(Revocations::Unknown { suspended_bindings, .. }) = &revocations
        && !suspended_bindings.is_empty()
    {
        let documents = suspended_bindings.iter().map(|binding| format!("--- {binding}\n"));
        transaction
            .write(&data_dir.suspended_bindings_file(), String::from_iter(documents).as_bytes())?;
    }

    let pki = data_dir.pki();
    stage_tree(&mut transaction, &files, PKI_DIR, &pki)?;

    // Keys that were created after the backup would reject its plaintext Secrets.
    if !files.contains_key(&format!("{PKI_DIR}/{ENCRYPTION_KEY_FILE}")) {
        transaction.remove(&pki.join(ENCRYPTION_KEY_FILE));
    }

    // The backup may be from the start of a rotation that this host has since completed.
    if !files.contains_key(&format!("{PKI_DIR}/{SERIAL_FILE}")) {
        transaction.remove(&pki.join(SERIAL_FILE));
    }

    // The original may still run on its own hosts.
    if !is_configured || options.force || options.take_over {
        let restore = Restore {
            id: format!("{:032x}", rand::random::<u128>()),
            takes_over_at: options.take_over.then(|| daemon::Clock::system().now()),
        };
        transaction.write(&pki.join(RESTORE_FILE), &serde_json::to_vec(&restore)?)?;
    }

    if !is_configured {
        let node = joined.as_ref().map_or(&manifest.node, |worker| &worker.node);
        transaction.remove(&data_dir.join_config_file());
        transaction.remove(&data_dir.cluster_config_file());
        transaction.write(&data_dir.node_name_file(), node.as_bytes())?;
        stage_settings(&mut transaction, data_dir, &files)?;
    }

    // The host keeps its own EncryptionConfiguration, which may have dropped the backup's keys.
    let setting = ["apiserver", "encryption", "provider_config"].map(String::from);
    let mut encryption_config = None;
    if let Some(contents) = files.get(&named_file_entry(&setting)) {
        let path = pki.join(RESTORED_FILES_DIR).join("encryption-config.yaml");
        transaction.write(&path, contents)?;
        encryption_config = Some(path);
    }

    let old_data = transaction.commit()?;
    Ok(Recovered {
        keys: key_count,
        old_data,
        former_members: others.addresses(),
        encryption_config,
        revoked_grants,
        revocations,
        notifies_as_copy,
    })
}

/// Changes `backup`, so that it undoes no revocation.
fn keep_revocations(
    data_dir: &DataDir,
    host: &StoppedHost,
    others: &OtherMembers,
    backup: &mut Backup,
    options: &RestoreOptions,
) -> anyhow::Result<Revocations> {
    let current = revocations::read_current(data_dir, &host.store_dir, backup);
    let has_later_keys = revocations::keep_rotated_keys(backup, data_dir, options.rotated.as_ref());
    let outcome = daemon::block_on(revocations::apply(backup, current.as_ref(), has_later_keys))?;

    if let Revocations::CarriedOver { lost_rights } = &outcome {
        ensure!(
            lost_rights.is_empty() || options.skip_bindings,
            "these give fewer rights than in the backup:\n  {}\nPass --skip-bindings \
             to leave them as they are now, or --keep-credentials to undo every revocation since \
             the backup. Nothing was changed",
            lost_rights.join("\n  ")
        );
    }

    // What this member knows is kept, but it may not be all.
    if current.is_some() && others.exist() && !options.stopped_last {
        return daemon::block_on(revocations::apply(backup, None, false));
    }
    Ok(outcome)
}

/// Rejects a directory with another cluster, whose containers and addresses would remain.
fn check_same_cluster(
    data_dir: &DataDir,
    manifest: &Manifest,
    files: &Files,
) -> anyhow::Result<()> {
    let dir = data_dir.dir().display();
    if Marker::read(data_dir.dir())?.is_none() {
        for path in [data_dir.pki(), data_dir.store_dir(), data_dir.servers_file()] {
            ensure!(
                !(path.is_file() || has_entries(&path)) || data_dir.installed_pki().is_some(),
                "{} was not created by Ironclad. Use another --data-dir.",
                path.display()
            );
        }
    }

    let read = |path: &Path| std::fs::read_to_string(path).ok();
    let fingerprint = |pem: &str| auth::pubkey_pin::fingerprint(pem).ok();
    let local_id = read(&data_dir.cluster_id_file()).filter(|_| !manifest.cluster_id.is_empty());
    let local_ca = read(&data_dir.pki().join("ca.crt")).and_then(|pem| fingerprint(&pem));
    let backup_ca = files.get("pki/ca.crt").context("the backup has no CA")?;

    // A matching ID or CA identifies the cluster. A directory with neither accepts any backup.
    let is_same = match (local_id, local_ca) {
        (Some(id), _) if id.trim() == manifest.cluster_id => true,
        (_, Some(ca)) => Some(ca) == fingerprint(&String::from_utf8_lossy(backup_ca)),
        (local_id, None) => local_id.is_none(),
    };
    if !is_same {
        bail!(
            "{dir} belongs to another cluster than the backup. Delete that cluster with 'ironclad \
             down --purge{}', or use another --data-dir.",
            data_dir.flag()
        );
    }
    Ok(())
}

/// Returns whether `dir` has entries besides those that an interrupted restore staged.
fn has_entries(dir: &Path) -> bool {
    let mut entries = dir.read_dir().into_iter().flatten().flatten();
    entries.any(|entry| entry.file_name() != RECOVERY_STAGING_DIR)
}

/// Stages the files below the archive's directory `name` for `destination`.
fn stage_tree(
    transaction: &mut Transaction,
    files: &Files,
    name: &str,
    destination: &Path,
) -> anyhow::Result<()> {
    // `stage_settings` stages the files that settings name.
    for (path, contents) in files {
        if let Ok(relative) = Path::new(path).strip_prefix(name)
            && !(name == PKI_DIR && relative.starts_with(RESTORED_FILES_DIR))
        {
            transaction.write(&destination.join(relative), contents)?;
        }
    }

    Ok(())
}

/// Stages the settings for a new host, with the files and the manifests directory that they name.
/// Nothing is written outside the data directory.
fn stage_settings(
    transaction: &mut Transaction,
    data_dir: &DataDir,
    files: &Files,
) -> anyhow::Result<()> {
    let text = files.get(SETTINGS_FILE).context("the backup has no settings")?;
    let settings: toml::Table = String::from_utf8_lossy(text).parse()?;
    let mut manifests_dir = Some(data_dir.dir().join(MANIFESTS_DIR));
    let mut entries = Vec::new();

    for Leaf { path: key, mut value } in entry::leaves(&settings) {
        let exists = value.as_str().is_some_and(|path| Path::new(path).exists());

        if key == ["cluster", "manifests_dir"] {
            if !exists {
                continue;
            }
            manifests_dir = None;
        }

        let archive_path = named_file_entry(&key);
        if let Some(contents) = files.get(&archive_path).filter(|_| !exists) {
            let file_name = Path::new(&archive_path).file_name().unwrap_or_default();
            let path = data_dir.pki().join(RESTORED_FILES_DIR).join(file_name);
            transaction.write(&path, contents)?;
            value = path.display().to_string().into();
        }

        entries.push(Entry { path: key, value, source: Source::Derived(String::new()) });
    }

    // With the old host's ID but other files, this host would prune the old host's objects.
    if let Some(dir) = manifests_dir.filter(|dir| !has_entries(dir)) {
        stage_tree(transaction, files, MANIFESTS_DIR, &dir)?;
        if let Some(id) = files.get(MANIFESTS_ID_FILE) {
            transaction.write(&data_dir.dir().join(MANIFESTS_ID_FILE), id)?;
        }
    }

    let text = format!(
        "# The settings from the restored backup. ironclad.toml and flags override them.\n\n{}",
        toml::to_string(&entry::merge(&entries)?)?
    );
    transaction.write(&data_dir.restored_settings_file(), text.as_bytes())
}
