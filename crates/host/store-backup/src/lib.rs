//! Backups of a control-plane host.
//!
//! A backup is one file that suffices to rebuild the cluster on another host: the store's state,
//! the PKI, the settings and the manifests directory. Volumes and pushed images are backed up beside
//! it, by the volume controller.
//! The state is read from the store's files, so a backup needs neither a running cluster nor a
//! quorum. [`recovery`] restores it.

pub mod archive;
pub mod contents;
pub mod encryption;
pub mod history;
pub mod name;
pub mod namespace;
pub mod publish;
pub mod recovery;
pub mod recovery_key;
pub mod retention;
pub mod s3;
mod s3_retries;
pub mod schedule;
pub mod target;
pub mod upgrade;
pub mod writer;

use std::fs::File;
use std::path::{Path, PathBuf};
use std::time::Duration;

use anyhow::{Context as _, bail, ensure};
use host::data_dir::DataDir;
use host::recorded_members::recorded_members;
use host::settings::{BackupConfig, Settings};
use membership::members;
use storage_format::encryption::offline::find_missing_key;
use store::offline::StoreState;
use wire::etcdserverpb::MemberListRequest;
use wire::etcdserverpb::cluster_client::ClusterClient;

use archive::{Backup, Manifest};
use encryption::Encryption;
use history::History;
use name::{BackupName, StoredBackup, Trigger};

/// How long the local member may take to confirm that it has every acknowledged write.
const QUORUM_TIMEOUT: Duration = Duration::from_secs(3);

/// A backup is written under a name with this prefix, and renamed when it is complete.
const PARTIAL_PREFIX: &str = ".ironclad-partial-";

/// What to back up to, and how.
#[derive(Debug)]
pub struct CreateOptions {
    /// Why the backup is taken. This decides its name and retention.
    pub trigger: Trigger,
    /// The new file. `None` chooses a name in the backup directory.
    pub output: Option<PathBuf>,
    /// How to encrypt the file.
    pub encryption: Encryption,
}

/// A backup that was written to the local disk.
#[derive(Debug)]
pub struct CreatedBackup {
    /// The file.
    pub path: PathBuf,
    /// What it contains.
    pub manifest: Manifest,
    /// Whether it is known to include every write that was acknowledged before it began. That is
    /// not so on one of several control-plane hosts without a quorum.
    pub is_up_to_date: bool,
    /// Whether the cluster may have local volumes or pushed images, which the file lacks.
    pub has_volumes: bool,
    /// An encryption key that some of its values need, and that it lacks.
    pub missing_key: Option<String>,
}

/// Writes a backup, and deletes the older ones that retention no longer covers.
///
/// The file appears under its name only when it is complete and synced.
///
/// # Errors
/// If this host has no store, the store is damaged, the disk is too full, or `output` exists.
pub fn create(settings: &Settings, options: &CreateOptions) -> anyhow::Result<CreatedBackup> {
    let data_dir = &settings.data_dir;
    let store_dir = find_store(settings)?;
    if let Some(output) = options.output.as_ref().filter(|path| path.symlink_metadata().is_ok()) {
        bail!("{} already exists. Choose another name, or delete it.", output.display());
    }

    let _lock = data_dir.lock_for_maintenance()?;
    ensure!(
        !data_dir.recovery_file().exists(),
        "a restore or reset was interrupted. Finish it with '{}', then try again.",
        host::layout::start_command(data_dir)
    );

    let is_up_to_date = confirm_up_to_date(data_dir);
    let read_keys = || std::fs::read(data_dir.encryption_key_file()).ok();
    let encryption_keys = read_keys();
    let state = StoreState::read_member(&store_dir)
        .with_context(|| format!("cannot read the store in {}", store_dir.display()))?;
    let mut backup = contents::collect(data_dir, settings, state)?;

    // Otherwise the backup could hold values whose key it lacks.
    ensure!(read_keys() == encryption_keys, "the encryption keys are being rotated. Try again.");
    let missing_key = find_missing_encryption_key(&backup, data_dir, settings)?;

    let config = match options.output {
        Some(_) => settings.backup.clone(),
        None => with_own_directory(settings, options.trigger)?,
    };
    if options.output.is_none() && !options.encryption.is_enabled() {
        recovery_key::allow_unencrypted_file(&config, data_dir)?;
    }

    backup.manifest.epoch =
        name::next_epoch(&earlier_backups(&config, options.trigger), &backup.manifest);
    let has_volumes = backup.has_volumes();
    let name = BackupName::new(&backup.manifest, options.trigger, &options.encryption);
    let path = match &options.output {
        Some(output) => std::path::absolute(output)?,
        None => prepare_directory(&config)?.join(name.to_string()),
    };

    let reserve_bytes = settings.daemon::<store::Config>("store")?.disk_reserve_bytes;
    let manifest = write_file(backup, &path, options, reserve_bytes)
        .with_context(|| format!("cannot write {}", path.display()))?;

    if options.trigger == Trigger::Upgrade {
        let build = upgrade::build_id()?;
        History::update(data_dir, |history| history.record_upgrade_backup(&build, path.clone()));
    }

    // The older backups may have the last copies of a missing key.
    if options.output.is_none() && missing_key.is_none() {
        let pinned = History::read(data_dir).previous_build_backup;
        let mut backups = list_local(&config)?;
        backups.retain(|backup| Some(Path::new(&backup.location)) != pinned.as_deref());

        for expired in name::expired(backups, &name, &config) {
            std::fs::remove_file(&expired.location)
                .with_context(|| format!("cannot delete the old backup {}", expired.location))?;
        }
    }

    History::update(data_dir, |history| {
        history.last_success = Some(manifest.created_at);
        history.missing_key.clone_from(&missing_key);
    });
    Ok(CreatedBackup { path, manifest, is_up_to_date, has_volumes, missing_key })
}

/// Returns the backups that can be found. A target that fails must not prevent the next one.
fn earlier_backups(config: &BackupConfig, trigger: Trigger) -> Vec<StoredBackup> {
    let mut backups = list_local(config).unwrap_or_default();
    if !config.s3.url.is_empty() && trigger != Trigger::Upgrade {
        backups.extend(daemon::block_on(s3::list_quickly(&config.s3)).unwrap_or_default());
    }
    backups
}

/// Returns the settings, with a backup directory that no other cluster writes to.
fn with_own_directory(settings: &Settings, trigger: Trigger) -> anyhow::Result<BackupConfig> {
    let data_dir = &settings.data_dir;
    let mut config = settings.backup.clone();
    let owned = daemon::block_on(async {
        writer::require(&target::Target::in_directory(&config.dir)?, data_dir).await
    });

    // An upgrade must not fail for this, and neither must a backup on its way to a bucket.
    match owned {
        Err(error)
            if config.dir.exists()
                && (trigger == Trigger::Upgrade || !config.s3.url.is_empty()) =>
        {
            config.dir = data_dir.dir().join(host::data_dir::BACKUP_DIRECTORY);
            host::warning!("writing the backup to {} instead: {error:#}", config.dir.display());
        }
        result => result?,
    }
    Ok(config)
}

/// Takes and uploads a backup with the current keys, because restoring an earlier one would bring
/// back the keys that a rotation has replaced. Returns `None` if this host takes no automatic backups.
///
/// # Errors
/// If the backup or the upload fails.
pub fn create_after_rotation(data_dir: &DataDir) -> anyhow::Result<Option<CreatedBackup>> {
    let settings = Settings::load(data_dir)?;
    if settings.backup.interval_s == 0 || !settings.cluster.store_endpoints.is_empty() {
        return Ok(None);
    }

    let encryption = Encryption::from_config(&settings.backup);
    let options = CreateOptions { trigger: Trigger::Rotation, output: None, encryption };
    let created = create(&settings, &options)?;

    publish::publish(&created.path, &settings.backup, data_dir)?;
    Ok(Some(created))
}

/// Lists the backups in the backup directory, oldest first.
///
/// # Errors
/// If the directory exists but cannot be read.
pub fn list_local(config: &BackupConfig) -> anyhow::Result<Vec<StoredBackup>> {
    let entries = match std::fs::read_dir(&config.dir) {
        Err(error) if error.kind() == std::io::ErrorKind::NotFound => return Ok(Vec::new()),
        result => result.with_context(|| format!("cannot list {}", config.dir.display()))?,
    };

    let describe = |entry: std::fs::DirEntry| {
        Some(StoredBackup {
            name: BackupName::parse(entry.file_name().to_str()?)?,
            location: entry.path().display().to_string(),
            bytes: entry.metadata().ok()?.len(),
        })
    };

    let mut backups: Vec<StoredBackup> = entries.flatten().filter_map(describe).collect();
    backups.sort_by_key(|backup| backup.name.order());
    Ok(backups)
}

/// Returns the directory of the built-in store, or fails with the reason why there is none.
fn find_store(settings: &Settings) -> anyhow::Result<PathBuf> {
    let data_dir = &settings.data_dir;
    data_dir.check_visible()?;
    let store_dir = settings.store_dir().with_context(|| {
        format!(
            "this cluster uses an external etcd. Back it up with 'etcdctl snapshot save', and copy {}.",
            data_dir.pki().display()
        )
    })?;

    ensure!(
        !host::facts::is_worker(data_dir)?,
        "this host is a worker. Run this command on a control-plane host."
    );
    ensure!(
        store::has_data(&store_dir),
        "no cluster data found in {}. Check --data-dir.",
        data_dir.dir().display()
    );
    Ok(store_dir)
}

/// Returns a key that some of the backup's values need and that it does not contain. Fails if it
/// contains no keys at all.
fn find_missing_encryption_key(
    backup: &Backup,
    data_dir: &DataDir,
    settings: &Settings,
) -> anyhow::Result<Option<String>> {
    // The administrator has accepted that some values are lost.
    let apiserver: storage_format::config::OfflineConfig = settings.daemon("apiserver")?;
    if apiserver.store.skip_undecodable {
        return Ok(None);
    }

    let path = apiserver.encryption.provider_config;
    let path = path.unwrap_or_else(|| data_dir.encryption_key_file());
    let config = std::fs::read(&path).unwrap_or_default();

    let missing_key = find_missing_key(&config, backup.state.values());
    if let Some(key) = &missing_key
        && config.is_empty()
    {
        bail!(
            "the store has values that are encrypted with {key}, but {} is missing, so a backup \
             could not be restored. Copy the file from another control-plane host or an earlier \
             backup.",
            path.display()
        );
    }
    Ok(missing_key)
}

/// Returns whether the local member's files have every acknowledged write. A follower may lag, but
/// it responds to a linearizable request only after it has caught up.
fn confirm_up_to_date(data_dir: &DataDir) -> bool {
    if recorded_members(data_dir).len() <= 1 {
        return true;
    }

    daemon::net::tls::install_provider();
    let confirmed = daemon::block_on(async {
        let address = host::recorded_members::own_address(data_dir).context("no member address")?;
        let mut client = ClusterClient::new(members::channel(data_dir, &address)?);
        let request = client.member_list(MemberListRequest { linearizable: true });
        Ok(tokio::time::timeout(QUORUM_TIMEOUT, request).await??)
    });
    confirmed.is_ok()
}

/// Creates the backup directory if it is missing, and deletes what an interrupted backup left.
fn prepare_directory(config: &BackupConfig) -> anyhow::Result<PathBuf> {
    let dir = config.dir.clone();
    if !dir.exists() {
        daemon::private_files::create_dir(&dir)
            .with_context(|| format!("cannot create {}", dir.display()))?;
    }

    // Other hosts may share the directory. A writer holds a lock on its partial file.
    for entry in std::fs::read_dir(&dir).into_iter().flatten().flatten() {
        let is_partial = entry.file_name().to_string_lossy().starts_with(PARTIAL_PREFIX);
        if is_partial && File::open(entry.path()).is_ok_and(|file| file.try_lock().is_ok()) {
            let _already_gone = std::fs::remove_file(entry.path());
        }
    }

    Ok(dir)
}

/// Writes `backup` to the new private file `path`, if `reserve_bytes` stay free on its disk.
fn write_file(
    backup: Backup,
    path: &Path,
    options: &CreateOptions,
    reserve_bytes: u64,
) -> anyhow::Result<Manifest> {
    let dir = path.parent().context("it is not a file name")?;

    // The disk usually holds the store too, which rejects writes below its reserve.
    let disk = nix::sys::statvfs::statvfs(dir).map_err(std::io::Error::from)?;
    let free_bytes = disk.blocks_available() * disk.fragment_size();
    let needed_bytes = backup.size_bytes() + reserve_bytes;
    ensure!(
        free_bytes >= needed_bytes,
        "the disk has {} MiB free, and the backup may need {} MiB. Free some space, or use another \
         disk with --output or the setting backup.dir",
        free_bytes >> 20,
        needed_bytes >> 20
    );

    let partial = tempfile::Builder::new().prefix(PARTIAL_PREFIX).tempfile_in(dir)?;
    let _unsupported = partial.as_file().try_lock();
    let manifest = archive::write(backup, partial.as_file(), &options.encryption)?;
    partial.as_file().sync_all()?;

    partial.persist_noclobber(path).map_err(|failure| failure.error)?;
    File::open(dir)?.sync_all()?;
    Ok(manifest)
}
