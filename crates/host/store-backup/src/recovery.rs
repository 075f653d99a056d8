//! Disaster recovery of a control-plane host.
//!
//! - [`restore`] rebuilds the cluster from a backup, in place or on a new host.
//! - [`reset`] makes a survivor the only member after the quorum was lost.
//! - `rejoin` lets a former member join again without losing its pods and volumes.
//!
//! Each keeps the old data aside, and changes the data directory through a `Transaction`, so that
//! it takes effect completely or not at all.

mod grants;
mod notifications;
pub mod rejoin;
pub mod reset;
pub mod restore;
pub mod revocations;
mod stored_object;
mod survivors;
mod transaction;
pub mod volumes;

use std::fs::File;
use std::path::{Path, PathBuf};

use anyhow::{Context as _, bail, ensure};
use daemon::PermanentError;
use host::data_dir::DataDir;
use host::data_dir::join_config::JoinConfig;
use host::settings::Settings;
use store::offline::{MEMBER_ENTRIES, StoreState};

use survivors::OtherMembers;
use transaction::Transaction;

/// The result of a restore or reset.
#[derive(Debug)]
pub struct Recovered {
    /// The number of keys in the new store.
    pub keys: usize,
    /// The directories that hold what was replaced. Empty on a new host.
    pub old_data: Vec<PathBuf>,
    /// The addresses of the other control-plane hosts, which are no longer members.
    pub former_members: Vec<String>,
    /// A copy of the administrator's `EncryptionConfiguration` from the backup, if it has one.
    pub encryption_config: Option<PathBuf>,
    /// The names of the grants of `ironclad access` that a restore has revoked.
    pub revoked_grants: Vec<String>,
    /// What a restore has done about other credentials, unless it was told to keep them.
    pub revocations: Option<revocations::Revocations>,
    /// Whether the cluster has notifications, and now sends them as a copy.
    pub notifies_as_copy: bool,
}

/// Completes a restore, reset or rejoin that was interrupted after its commit point. Call this
/// before reading anything else in the data directory.
///
/// # Errors
/// If the files cannot be moved, or if a restore onto a new host never reached that point. Starting
/// would then create an empty cluster.
pub fn finish_interrupted(data_dir: &DataDir) -> anyhow::Result<()> {
    if data_dir.recovery_file().exists() {
        let _lock = data_dir.lock_for_maintenance()?;
        if transaction::finish(data_dir)? {
            host::progress!("Finished an interrupted restore or reset.");
        }
    }

    let store_dir = data_dir.store_dir();
    if transaction::has_staged_files(&store_dir) && !store::has_data(&store_dir) {
        bail!(PermanentError(format!(
            "a restore into {} did not finish. Run 'ironclad backup restore' again, or discard it with \
             'ironclad down --purge'.",
            data_dir.dir().display()
        )));
    }
    Ok(())
}

/// Fails if another control-plane host was reset or restored, which has left this member behind.
///
/// The former members could otherwise form a quorum among themselves, and be a second cluster with
/// the same CA. This can only be detected while the recovered host is reachable.
///
/// # Errors
/// Returns a [`PermanentError`] that says how to join again.
pub fn check_not_left_behind(data_dir: &DataDir) -> anyhow::Result<()> {
    // An invalid configuration is reported elsewhere.
    let settings = Settings::load(data_dir);
    let store_dir = settings.ok().and_then(|settings| settings.store_dir());
    let store_dir = store_dir.unwrap_or_else(|| data_dir.store_dir());
    store::offline::check_not_replaced(&store_dir)?;

    let Some(identity) = store::offline::member_identity(&store_dir) else { return Ok(()) };

    if let Some(address) = OtherMembers::probe(data_dir)?.in_another_cluster(identity.cluster) {
        bail!(PermanentError(format!(
            "the control plane at {address} was reset or restored, and this host is no longer a \
             member of it. Stop Ironclad here, then run the command that 'ironclad token create \
             --control-plane' prints on {address}. If that host is the one that is wrong, stop it."
        )));
    }
    Ok(())
}

/// Exclusive access to a stopped host's data directory.
struct StoppedHost {
    store_dir: PathBuf,
    _maintenance_lock: File,
    /// The lock that a running store holds.
    _store_lock: File,
}

impl StoppedHost {
    /// Locks the data directory, creating it if necessary, and completes an interrupted recovery.
    fn lock(data_dir: &DataDir) -> anyhow::Result<Self> {
        check_stopped(data_dir)?;
        data_dir.prepare().with_context(|| format!("cannot use {}", data_dir.dir().display()))?;
        let maintenance_lock = data_dir.lock_for_maintenance()?;
        transaction::finish(data_dir)?;

        let store_dir = Settings::load(data_dir)?.store_dir();
        let store_dir = store_dir
            .context("this cluster uses an external etcd. Recover it with etcd's own tools.")?;

        let context = || format!("cannot open {}", store_dir.display());
        daemon::private_files::create_dir(&store_dir).with_context(context)?;

        let store_lock = File::open(&store_dir).with_context(context)?;
        ensure!(
            !matches!(store_lock.try_lock(), Err(std::fs::TryLockError::WouldBlock)),
            "a store is running in {}. Stop it first.",
            store_dir.display()
        );

        Ok(Self { store_dir, _maintenance_lock: maintenance_lock, _store_lock: store_lock })
    }
}

/// Fails with the command that stops this host's daemons, if they are running.
fn check_stopped(data_dir: &DataDir) -> anyhow::Result<()> {
    data_dir.check_visible()?;

    if data_dir.running_pid().is_none() && host::layout::active_services(data_dir).is_empty() {
        return Ok(());
    }

    let command = format!("ironclad down{}", data_dir.flag());
    bail!("Ironclad is running on this host. Stop it first with '{command}'. Pods keep running.")
}

/// Stages a single-member store with `state` in place of the one in `store_dir`, and makes the host
/// forget the other members.
fn stage_sole_member(
    transaction: &mut Transaction,
    data_dir: &DataDir,
    store_dir: &Path,
    state: StoreState,
) -> anyhow::Result<()> {
    let staging_dir = transaction.staging_dir(store_dir)?;
    let created = state
        .replacing_member(store_dir)
        .create_sole_member(&staging_dir, daemon::Clock::system().now().as_second());
    created.with_context(|| {
        format!(
            "the cluster's data is unchanged, because {} cannot be written",
            staging_dir.display()
        )
    })?;
    for name in MEMBER_ENTRIES {
        transaction.replace_with_staged(&store_dir.join(name));
    }

    transaction.remove(&data_dir.store_members_file());
    transaction.remove(&data_dir.servers_file());

    // A host that once joined keeps its settings and its start command.
    let joined = JoinConfig::read(data_dir)?;
    if let Some(mut config) = joined.filter(|config| config.initial_cluster.is_some()) {
        config.initial_cluster = Some(String::new());
        transaction.write(&data_dir.join_config_file(), &serde_json::to_vec_pretty(&config)?)?;
    }
    Ok(())
}
