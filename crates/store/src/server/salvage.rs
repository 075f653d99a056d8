//! Implements `accept_data_loss`: turns the remains of a damaged data directory into a consistent one.
//!
//! The newest usable state and the WAL entries that follow it become a new snapshot. As in a restore,
//! the revision is raised and all history is compacted. Otherwise revisions that clients have seen
//! would be reused for different changes, and watchers would keep objects that no longer exist.
//!
//! Only a cluster's sole member can be salvaged. Raft relies on a member remembering its votes and
//! the entries it acknowledged. One that forgot them could elect a leader that lacks committed entries.

use std::io;

use daemon::{Disk as _, SystemDisk};

use crate::apply::{ApplyBatch, StateMachine};
use crate::entry::{CommittedEntry, EntryId};
use crate::mvcc::Backend;
use crate::raft::replica::{self, ReplicaError};
use crate::server::join::RESTORE_REVISION_BUMP;
use crate::server::paths::DataDir;
use crate::storage::backend::{BackendError, DiskBackend};
use crate::storage::snapshot;
use crate::storage::wal::{Entry, Scan, Wal, WalEnd, WalError, WalSizes};

/// Why a data directory cannot be salvaged.
#[derive(Debug, thiserror::Error)]
pub(crate) enum SalvageError {
    #[error(
        "the cluster has other members, and a member that lost votes or entries could make them \
         lose data too. Remove this member from the cluster, delete its data and add it again. If \
         the others have no quorum, restore a backup"
    )]
    HasPeers,
    #[error(
        "no snapshot or state is left, and this member may have had peers. Restore a backup, or \
         remove this member from its cluster, delete its data and add it again"
    )]
    NothingLeft,
    #[error(transparent)]
    Log(#[from] WalError),
    #[error(transparent)]
    State(#[from] BackendError),
    #[error(transparent)]
    Replay(#[from] ReplicaError),
    #[error(transparent)]
    Io(#[from] io::Error),
}

/// Salvages `dir` and returns the ID of its member. `initial` is the state of a new cluster, if the
/// member may fall back to it.
///
/// A crash at any step leaves a directory that can be salvaged again.
pub(crate) fn run(
    dir: &DataDir,
    backend: &mut DiskBackend,
    initial: Option<&StateMachine>,
) -> Result<u64, SalvageError> {
    let end = WalEnd::read(&SystemDisk, &dir.wal)?;
    if end.is_some_and(|end| end.has_peers) {
        return Err(SalvageError::HasPeers);
    }

    // Only the end marker can confirm that a member without any state had no peers.
    let fallback = || initial.filter(|_| end.is_some()).cloned();
    let mut applied =
        newest_state(dir, backend)?.or_else(fallback).ok_or(SalvageError::NothingLeft)?;

    let wal = Scan::read_until_damage(&SystemDisk, &dir.wal, applied.entry_id.index + 1)?;
    replay(&mut applied, &wal.entries, backend)?;
    let [member] = &applied.members.members[..] else { return Err(SalvageError::HasPeers) };
    let member_id = member.id;

    // The new snapshot must sort after all existing ones, including damaged ones.
    let recovered_index = applied.entry_id.index;
    let snapshots = snapshot::list(&SystemDisk, &dir.snapshots)?;
    let newest_snapshot_index = snapshots.first().map_or(0, |(entry_id, _)| entry_id.index);
    let last_index =
        recovered_index.max(newest_snapshot_index).max(end.map_or(0, |end| end.last_index));

    applied.entry_id =
        EntryId { index: last_index + 1, term: applied.entry_id.term.max(wal.hard_state.term) + 1 };
    applied.mvcc.bump_revision(RESTORE_REVISION_BUMP);
    snapshot::save(&SystemDisk, &dir.snapshots, &applied, backend)?;
    replace_wal(dir, applied.entry_id)?;

    tracing::warn!(
        recovered_index,
        last_known_index = last_index,
        revision = applied.mvcc.revision(),
        "continuing with the remaining data at a raised revision"
    );
    Ok(member_id)
}

/// The applied state or the newest readable snapshot, whichever is further.
fn newest_state(
    dir: &DataDir,
    backend: &mut DiskBackend,
) -> Result<Option<StateMachine>, SalvageError> {
    // The new snapshot needs every value, so reject a state that cannot produce one.
    let cached = backend.load()?;
    let cached =
        cached.filter(|cached| cached.mvcc.for_each_record(backend, |_, _| Ok(())).is_ok());
    let cached_index = cached.as_ref().map_or(0, |cached| cached.entry_id.index);

    let snapshots = snapshot::list(&SystemDisk, &dir.snapshots)?;
    for (_, path) in snapshots.iter().filter(|(entry_id, _)| entry_id.index > cached_index) {
        match snapshot::load(&SystemDisk, path) {
            Ok(applied) => return Ok(Some(applied)),
            Err(error) if snapshot::is_damage(&error) => {
                tracing::warn!(path = %path.display(), %error, "skipping a damaged snapshot");
            }
            Err(error) => return Err(error.into()),
        }
    }

    Ok(cached)
}

/// Applies the entries that directly follow `applied`. For a sole member, every synced entry is committed.
pub(crate) fn replay(
    applied: &mut StateMachine,
    entries: &[Entry],
    backend: &dyn Backend,
) -> Result<(), ReplicaError> {
    let mut members = applied.members.clone();

    for entry in entries {
        if entry.index != applied.entry_id.index + 1 {
            continue;
        }

        let payload = replica::decode_entry(entry, &mut members)?.payload;
        let entry_id = EntryId { index: entry.index, term: entry.term };
        applied.apply(
            &CommittedEntry { entry_id, request_id: None, payload },
            backend,
            &mut ApplyBatch::default(),
        )?;
    }

    Ok(())
}

/// Moves the damaged WAL aside and starts one that continues from the snapshot at `entry_id`.
fn replace_wal(dir: &DataDir, entry_id: EntryId) -> Result<(), SalvageError> {
    let ignore_missing = |result: io::Result<()>| match result {
        Err(error) if error.kind() == io::ErrorKind::NotFound => Ok(()),
        result => result,
    };
    let damaged = dir.wal.with_extension(format!("damaged-{}", entry_id.index));

    ignore_missing(SystemDisk.rename(&dir.wal, &damaged))?;
    ignore_missing(SystemDisk.remove(&WalEnd::path(&dir.wal)))?;
    SystemDisk.sync_dir(&dir.root)?;

    let (mut wal, _) = Wal::open(&SystemDisk, &dir.wal, WalSizes::default())?;
    wal.save_snapshot(entry_id);
    Ok(wal.sync()?)
}
