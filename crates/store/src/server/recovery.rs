//! What a member finds on its disk when it starts: a state, and the log that goes on from it.

use std::io;
use std::path::{Path, PathBuf};

use daemon::{Disk, SystemDisk};

use crate::apply::Applied;
use crate::raft::replica::KEPT_ENTRIES;
use crate::storage::backend::StateError;
use crate::storage::snapshot::{self, Mark};
use crate::storage::wal::{Entry, Log, LogError, Recovered, Scan, Sizes, Vote, WalEnd};

/// A member's disk that cannot be used.
#[derive(Debug, thiserror::Error)]
pub enum RecoveryError {
    /// The log cannot.
    #[error(transparent)]
    Log(#[from] LogError),
    /// The snapshots cannot, or the state beside them.
    #[error(transparent)]
    Io(#[from] io::Error),
    /// The applied state cannot be opened or rebuilt.
    #[error(transparent)]
    State(#[from] StateError),
    /// State and log do not meet.
    #[error(
        "{wal}: the WAL begins at entry {first}, but the newest usable snapshot in {snapshots} ends \
         at entry {last}: a snapshot or WAL segment is missing"
    )]
    Missing {
        /// The WAL directory.
        wal: PathBuf,
        /// The snapshot directory.
        snapshots: PathBuf,
        /// The first entry of the log.
        first: u64,
        /// The last of the state.
        last: u64,
    },
    /// The WAL ends before an entry that was already applied.
    #[error(
        "{path}: missing or truncated: the WAL ends at entry {last}, but entry {applied} was applied"
    )]
    WalBehindState {
        /// The file that should hold the next entry.
        path: PathBuf,
        /// The last entry of the WAL.
        last: u64,
        /// The last applied entry.
        applied: u64,
    },
    /// A member that has run before has no WAL.
    #[error("{0}: the WAL is missing, but this member has run before")]
    WalMissing(PathBuf),
    /// The WAL end marker is gone, so a lost WAL tail could not be detected.
    #[error("{0}: missing or damaged, so the WAL cannot be checked for lost writes")]
    EndMarkerMissing(PathBuf),
    /// There is data, but the file with the member and cluster IDs is missing.
    #[error("{0}: the member file is missing, but the directory holds data")]
    MemberFileMissing(PathBuf),
}

impl RecoveryError {
    /// Whether data is missing or damaged, as opposed to temporarily unreadable.
    #[must_use]
    pub fn is_data_loss(&self) -> bool {
        match self {
            Self::Log(error) => error.is_data_loss(),
            Self::Io(error) => snapshot::is_damage(error),
            Self::State(_) => false,
            Self::Missing { .. }
            | Self::WalBehindState { .. }
            | Self::WalMissing(_)
            | Self::EndMarkerMissing(_)
            | Self::MemberFileMissing(_) => true,
        }
    }
}

/// What a member starts from.
#[derive(Debug)]
pub struct Recovery<D: Disk = SystemDisk> {
    /// The state.
    pub applied: Applied,
    /// The log, open for writing.
    pub log: Log<D>,
    /// The last vote.
    pub vote: Vote,
    /// The entry before those in `entries`.
    pub before: Mark,
    /// Entries behind the state, and those before it that members a little behind may need.
    pub entries: Vec<Entry>,
    /// Bytes of a torn tail that were cut off the log.
    pub torn_bytes: usize,
}

/// Opens the log in `logs` and the state that it goes on from: the newest snapshot in `snapshots`,
/// or what `known` says to have beside them, if that is not older than where the log begins.
///
/// # Errors
/// When something that was synced is damaged or missing, or the disk fails.
pub fn recover<D: Disk>(
    disk: &D,
    (logs, sizes): (&Path, Sizes),
    snapshots: &Path,
    known: Option<Applied>,
) -> Result<Recovery<D>, RecoveryError> {
    recover_at_least(disk, (logs, sizes), snapshots, known, 0)
}

/// Like [`recover`], but also requires the WAL to reach `applied_index`.
///
/// # Errors
/// As [`recover`]. If data is missing, no file has been changed.
pub fn recover_at_least<D: Disk>(
    disk: &D,
    (logs, sizes): (&Path, Sizes),
    snapshots: &Path,
    known: Option<Applied>,
    applied_index: u64,
) -> Result<Recovery<D>, RecoveryError> {
    let mut applied = known.map_or_else(|| snapshot::newest(disk, snapshots), Ok)?;
    let scan = Scan::read(disk, logs, applied.mark.index.saturating_sub(KEPT_ENTRIES as u64))?;
    let end = WalEnd::read(disk, logs)?;
    match end {
        Some(end) => scan.verify_end(logs, end)?,
        None => scan.verify_successor(disk, logs)?,
    }

    let begin = scan.recovered.begin;
    if applied.mark.index < begin.index {
        applied = snapshot::newest(disk, snapshots)?;
    }
    let mark = applied.mark;
    let first = scan.recovered.entries.first().map_or(begin.index + 1, |first| first.index);
    if first > mark.index + 1 {
        let wal = logs.to_owned();
        let snapshots = snapshots.to_owned();
        return Err(RecoveryError::Missing { wal, snapshots, first, last: mark.index });
    }

    // Entries are synced before they are applied. A snapshot can be ahead of the WAL only if it is
    // the initial one or came from another member.
    let has_peers = applied.members.all.len() > 1;
    let own_snapshot_index = if has_peers || mark.index <= 1 { 0 } else { mark.index };
    let required = applied_index.max(own_snapshot_index);
    let last = scan.last_index();
    if last < required {
        let path = scan.continuation_path(logs);
        return Err(RecoveryError::WalBehindState { path, last, applied: required });
    }

    let (mut log, Recovered { mut entries, vote, torn_bytes, .. }) =
        scan.open(disk, logs, sizes)?;
    log.track_end(end.map_or(has_peers, |end| end.has_peers))?;

    let of_another = entries.iter().any(|e| e.index == mark.index && e.term != mark.term);
    if of_another || last < mark.index {
        // A snapshot of the leader's had come when the end came, and was not installed. What is in
        // the log was never acknowledged or is in the snapshot, and what follows must not be taken
        // for its continuation at the next start.
        entries.clear();
        log.begin_again(mark);
        log.sync()?;
    }
    let before = kept_before(&mut entries, mark);
    Ok(Recovery { applied, log, vote, before, entries, torn_bytes })
}

/// Leaves entries that members a little behind may need, and returns what is before the first of
/// them.
fn kept_before(entries: &mut Vec<Entry>, mark: Mark) -> Mark {
    let applied = entries.iter().take_while(|entry| entry.index <= mark.index).count();
    let first = applied.saturating_sub(KEPT_ENTRIES);
    if applied == 0 {
        return mark;
    }
    let before = Mark { index: entries[first].index, term: entries[first].term };
    entries.drain(..=first);
    before
}
