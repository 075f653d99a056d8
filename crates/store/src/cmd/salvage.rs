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

use crate::apply::{Applied, Round};
use crate::cmd::snapshot::RAISE;
use crate::raft::replica::{self, Committed, ReplicaError};
use crate::server::startup::DataDir;
use crate::storage::backend::{State, StateError};
use crate::storage::snapshot::{self, Mark};
use crate::storage::wal::{Entry, Log, LogError, Scan, Sizes, WalEnd};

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
    Log(#[from] LogError),
    #[error(transparent)]
    State(#[from] StateError),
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
    state: &mut State,
    initial: Option<&Applied>,
) -> Result<u64, SalvageError> {
    let end = WalEnd::read(&SystemDisk, &dir.wal)?;
    if end.is_some_and(|end| end.has_peers) {
        return Err(SalvageError::HasPeers);
    }

    // Only the end marker can confirm that a member without any state had no peers.
    let fallback = || initial.filter(|_| end.is_some()).cloned();
    let mut applied =
        newest_state(dir, state)?.or_else(fallback).ok_or(SalvageError::NothingLeft)?;

    let wal = Scan::read_until_damage(&SystemDisk, &dir.wal, applied.mark.index + 1)?;
    replay(&mut applied, &wal.entries, state)?;
    let [member] = &applied.members.all[..] else { return Err(SalvageError::HasPeers) };
    let member_id = member.id;

    // The new snapshot must sort after all existing ones, including damaged ones.
    let recovered_index = applied.mark.index;
    let snapshots = snapshot::list(&SystemDisk, &dir.snapshots)?;
    let newest_snapshot_index = snapshots.first().map_or(0, |(mark, _)| mark.index);
    let last_index =
        recovered_index.max(newest_snapshot_index).max(end.map_or(0, |end| end.last_index));

    applied.mark = Mark { index: last_index + 1, term: applied.mark.term.max(wal.vote.term) + 1 };
    applied.mvcc.raise(RAISE);
    snapshot::save(&SystemDisk, &dir.snapshots, &applied, state)?;
    replace_wal(dir, applied.mark)?;

    tracing::warn!(
        recovered_index,
        last_known_index = last_index,
        revision = applied.mvcc.revision(),
        "continuing with the remaining data at a raised revision"
    );
    Ok(member_id)
}

/// The applied state or the newest readable snapshot, whichever is further.
fn newest_state(dir: &DataDir, state: &mut State) -> Result<Option<Applied>, SalvageError> {
    // The new snapshot needs every value, so reject a state that cannot produce one.
    let cached = state.load()?;
    let cached = cached.filter(|cached| cached.mvcc.records(state, |_, _| Ok(())).is_ok());
    let cached_index = cached.as_ref().map_or(0, |cached| cached.mark.index);

    let snapshots = snapshot::list(&SystemDisk, &dir.snapshots)?;
    for (_, path) in snapshots.iter().filter(|(mark, _)| mark.index > cached_index) {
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
fn replay(applied: &mut Applied, entries: &[Entry], state: &State) -> Result<(), ReplicaError> {
    let mut members = applied.members.clone();

    for entry in entries {
        if entry.index != applied.mark.index + 1 {
            continue;
        }

        let what = replica::decode_entry(entry, &mut members)?.what;
        let mark = Mark { index: entry.index, term: entry.term };
        applied.apply(&Committed { mark, ticket: None, what }, state, &mut Round::default())?;
    }

    Ok(())
}

/// Moves the damaged WAL aside and starts one that continues from the snapshot at `mark`.
fn replace_wal(dir: &DataDir, mark: Mark) -> Result<(), SalvageError> {
    let ignore_missing = |result: io::Result<()>| match result {
        Err(error) if error.kind() == io::ErrorKind::NotFound => Ok(()),
        result => result,
    };
    let damaged = dir.wal.with_extension(format!("damaged-{}", mark.index));

    ignore_missing(SystemDisk.rename(&dir.wal, &damaged))?;
    ignore_missing(SystemDisk.remove(&WalEnd::path(&dir.wal)))?;
    SystemDisk.sync_dir(&dir.root)?;

    let (mut log, _) = Log::open(&SystemDisk, &dir.wal, Sizes::default())?;
    log.begin_again(mark);
    Ok(log.sync()?)
}
