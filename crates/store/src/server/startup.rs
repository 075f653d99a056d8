//! Loads a member's data directory at startup, and rejects one that has lost acknowledged data.

use std::path::Path;

use anyhow::Context as _;
use daemon::{Disk, PermanentError, SystemDisk};

use crate::apply::StateMachine;
use crate::config::Config;
use crate::membership::Identity;
use crate::mvcc::Backend;
use crate::server::join::{self, MEMBER_FILE, Stage};
use crate::server::paths::DataDir;
use crate::server::recovery::{Recovery, RecoveryError, recover, recover_at_least};
use crate::server::salvage;
use crate::storage::backend::{BackendError, DiskBackend};
use crate::storage::snapshot::{self, LoadValues, SnapshotValues};
use crate::storage::wal::{self, WalEnd, WalSizes};

/// What an operator can do about lost data.
const DATA_LOSS_ADVICE: &str = "Acknowledged writes may be lost, so the store does not start. \
    Put the files back or restore a backup. If the cluster has other members, remove this member \
    and add it again. If it is the only member, start once with --accept-data-loss (store setting \
    accept_data_loss) to continue with the remaining data";

/// What a start needs from the backend that holds the applied state.
pub trait StateBackend: Backend {
    /// The values of a snapshot that `rebuild_from` needs in memory.
    const SNAPSHOT_VALUES: LoadValues = LoadValues::All;

    /// Returns the index of the last applied entry, or 0 if there is none.
    ///
    /// # Errors
    /// Fails if the backend cannot be read.
    fn last_applied_index(&self) -> Result<u64, BackendError>;

    /// Returns the state, unless it is missing or cannot be trusted.
    ///
    /// # Errors
    /// Fails if the backend cannot be read.
    fn load_verified(&self) -> Result<Option<StateMachine>, BackendError>;

    /// Replaces the contents with `applied`, which was loaded from the directory `snapshots` and may
    /// then drop its copies of the values.
    ///
    /// # Errors
    /// Fails if the backend cannot be written.
    fn rebuild_from(
        &mut self,
        applied: &mut StateMachine,
        snapshots: &Path,
    ) -> Result<(), BackendError>;
}

impl StateBackend for DiskBackend {
    const SNAPSHOT_VALUES: LoadValues = LoadValues::Resident;

    fn last_applied_index(&self) -> Result<u64, BackendError> {
        self.applied_index()
    }

    fn load_verified(&self) -> Result<Option<StateMachine>, BackendError> {
        if self.is_verified() { self.load() } else { Ok(None) }
    }

    fn rebuild_from(
        &mut self,
        applied: &mut StateMachine,
        snapshots: &Path,
    ) -> Result<(), BackendError> {
        if !self.is_verified() {
            self.recreate()?;
        }

        self.rebuild_with(applied, &SnapshotValues::new(snapshots, applied.entry_id))?;
        applied.mvcc.evict_all_values();
        Ok(())
    }
}

/// A member's data, ready to run.
pub(crate) struct LoadedMember {
    pub(crate) identity: Identity,
    pub(crate) backend: DiskBackend,
    pub(crate) recovered: Recovery,
}

/// Opens the backend, snapshots and WAL in `config.data_dir`, creating them for a new member.
///
/// # Errors
/// Fails if data is missing or damaged and the loss is not accepted, or on disk errors.
pub(crate) fn load(config: &Config, bootstrap: &join::Bootstrap) -> anyhow::Result<LoadedMember> {
    let dir = DataDir::new(&config.data_dir);
    SystemDisk
        .create_dir(&dir.snapshots)
        .with_context(|| format!("cannot create {}", dir.snapshots.display()))?;

    let mut backend = DiskBackend::open(&dir.root)?;
    let intact = recover_intact(&SystemDisk, &dir, WalSizes::default(), bootstrap, &mut backend);
    let result = match intact {
        Ok(recovered) => {
            if config.accept_data_loss {
                tracing::info!("accept_data_loss is set, but no data is missing");
            }
            Ok((bootstrap.identity, recovered))
        }
        Err(error) if !error.is_data_loss() => return Err(error.into()),
        Err(loss) if config.accept_data_loss => {
            tracing::warn!(error = %loss, "accepting data loss");
            recover_salvaged(config, &dir, bootstrap, &mut backend)
                .with_context(|| format!("{loss}, and the loss cannot be accepted"))
        }
        Err(loss) => Err(PermanentError(format!("{loss}. {DATA_LOSS_ADVICE}")).into()),
    };

    // The state may be the only copy of the lost writes. Keep it usable for the next attempt.
    let (identity, recovered) = result.inspect_err(|_| {
        if let Err(error) = backend.close() {
            tracing::warn!(%error, "failed to close the state");
        }
    })?;

    if recovered.torn_bytes > 0 {
        tracing::warn!(
            bytes = recovered.torn_bytes,
            "truncated a torn write at the end of the WAL"
        );
    }
    record_started(&SystemDisk, &dir, bootstrap, identity)?;
    Ok(LoadedMember { identity, backend, recovered })
}

/// Records that the member has a WAL. This must precede its first vote or acknowledgement.
///
/// # Errors
/// Fails on disk errors.
pub fn record_started(
    disk: &impl Disk,
    dir: &DataDir,
    bootstrap: &join::Bootstrap,
    identity: Identity,
) -> anyhow::Result<()> {
    if bootstrap.stage == Some(Stage::Started) {
        return Ok(());
    }
    join::write_member_file(disk, &dir.root.join(MEMBER_FILE), identity, Stage::Started)
}

/// Recovers a data directory from which nothing is missing, and rebuilds the state if necessary.
///
/// # Errors
/// Fails if data is missing or damaged, or on disk errors.
pub fn recover_intact<D: Disk, B: StateBackend>(
    disk: &D,
    dir: &DataDir,
    sizes: WalSizes,
    bootstrap: &join::Bootstrap,
    backend: &mut B,
) -> Result<Recovery<D>, RecoveryError> {
    // A killed process may have renamed a snapshot without syncing the directory. The WAL is about to
    // refer to that snapshot, so a power loss must not take it back.
    disk.sync_dir(&dir.snapshots)?;
    disk.sync_dir(&dir.root)?;

    let has_wal = wal::has_segments(disk, &dir.wal)?;
    match bootstrap.stage {
        None => return Err(RecoveryError::MemberFileMissing(dir.root.join(MEMBER_FILE))),
        Some(Stage::New) => {
            let is_empty = !has_wal && snapshot::list(disk, &dir.snapshots)?.is_empty();
            if is_empty && bootstrap.initial_state.entry_id.index > 0 {
                snapshot::save(disk, &dir.snapshots, &bootstrap.initial_state, backend)?;
            }
        }
        Some(Stage::Started) if !has_wal => return Err(RecoveryError::WalMissing(dir.wal.clone())),
        // The marker is durable before this stage is recorded.
        Some(Stage::Started) if WalEnd::read(disk, &dir.wal)?.is_none() => {
            return Err(RecoveryError::EndMarkerMissing(WalEnd::path(&dir.wal)));
        }
        Some(Stage::Started) => {}
    }

    // A state that cannot be loaded is rebuilt, but it still shows how far the WAL must reach.
    let applied_index = backend.last_applied_index()?;
    let cached = backend.load_verified()?;
    let cached_entry_id = cached.as_ref().map(|cached| cached.entry_id);

    let mut recovered = recover_at_least(
        disk,
        &dir.wal,
        sizes,
        &dir.snapshots,
        cached,
        applied_index,
        B::SNAPSHOT_VALUES,
    )?;
    if cached_entry_id != Some(recovered.applied.entry_id) {
        backend.rebuild_from(&mut recovered.applied, &dir.snapshots)?;
    } else if recovered.applied.entry_id.index > 0
        && snapshot::list(disk, &dir.snapshots)?.is_empty()
    {
        // The state is the only copy, and a crash would discard it.
        tracing::warn!(path = %dir.snapshots.display(), "all snapshots are missing; writing a new one");
        snapshot::save(disk, &dir.snapshots, &recovered.applied, backend)?;
    }
    Ok(recovered)
}

/// Continues with the data that remains after a loss.
fn recover_salvaged(
    config: &Config,
    dir: &DataDir,
    bootstrap: &join::Bootstrap,
    backend: &mut DiskBackend,
) -> anyhow::Result<(Identity, Recovery)> {
    // Without a snapshot, a member whose settings list other members must not start alone.
    let initial = (config.initial_members()?.len() == 1).then_some(&bootstrap.initial_state);
    let member = salvage::run(dir, backend, initial)?;

    let mut recovered = recover(&SystemDisk, &dir.wal, WalSizes::default(), &dir.snapshots, None)?;
    backend.rebuild_from(&mut recovered.applied, &dir.snapshots)?;
    Ok((Identity { member, ..bootstrap.identity }, recovered))
}
