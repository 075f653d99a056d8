//! Reads and creates a member's data without running Raft, for backups and disaster recovery.
//!
//! Reading uses only the snapshots and the WAL, and changes no file. It therefore works while the
//! member runs, while it is stopped, and when the cluster has no quorum. etcd's counterparts are
//! `etcdutl snapshot restore` and `--force-new-cluster`.

use std::collections::BTreeSet;
use std::io::{self, Write};
use std::path::Path;
use std::time::Duration;

use bytes::Bytes;
use daemon::SystemDisk;
use wire::etcdserverpb::{DeleteRangeRequest, PutRequest};

use crate::apply::StateMachine;
use crate::cmd::snapshot::{create_store, prepare_data_dir};
use crate::config::Config;
use crate::membership::{Identity, Membership};
use crate::mvcc::Op;
use crate::raft::replica::ReplicaError;
use crate::server::paths::DataDir;
use crate::server::{join, salvage};
use crate::storage::wal::{self, Scan, WalEnd, WalError};
use crate::storage::{backup, data_dir, snapshot};

pub use crate::storage::fence::check_not_replaced;

/// The entries of a data directory that make up a member.
pub const MEMBER_ENTRIES: [&str; 7] = data_dir::ENTRIES;

/// No member starts in a data directory that contains a file with this name.
pub const INCOMPLETE_MARKER: &str = join::INCOMPLETE_MARKER;

/// How often a data directory is read. A running member may delete a file in the middle of a read.
const READ_ATTEMPTS: usize = 5;
const READ_RETRY_DELAY: Duration = Duration::from_millis(200);

/// The Unix time from which [`restored_revision`] counts: 2026-01-01.
const REVISION_EPOCH_S: i64 = 1_767_225_600;

/// A write rate that no cluster sustains.
const REVISIONS_PER_SECOND: i64 = 100_000;

/// Why a member's data cannot be read.
#[derive(Debug, thiserror::Error)]
pub enum ReadError {
    /// The member has no snapshot: it is new, is still joining, or has lost its files.
    #[error("it has no snapshot")]
    NoSnapshot,
    /// A member that has run has no WAL.
    #[error("its WAL is missing")]
    WalMissing,
    /// The WAL does not continue the newest usable snapshot.
    #[error("a snapshot or WAL segment is missing after entry {0}")]
    Gap(u64),
    /// The WAL is damaged.
    #[error(transparent)]
    Wal(#[from] WalError),
    /// A WAL entry cannot be applied.
    #[error(transparent)]
    Replay(#[from] ReplicaError),
    /// A file is damaged or unreadable.
    #[error(transparent)]
    Io(#[from] io::Error),
}

/// The current keys, leases and users of a store, in memory and without history.
#[derive(Debug)]
pub struct StoreState(StateMachine);

impl StoreState {
    /// Reads everything that the member in `dir` has stored.
    ///
    /// This includes entries that the member does not know to be committed, because the leader may
    /// have acknowledged them.
    ///
    /// # Errors
    /// If files are missing or damaged.
    pub fn read_member(dir: &Path) -> Result<Self, ReadError> {
        let dir = DataDir::new(dir);
        let mut result = replay_member(&dir);

        for _ in 1..READ_ATTEMPTS {
            if result.is_ok() {
                break;
            }
            std::thread::sleep(READ_RETRY_DELAY);
            result = replay_member(&dir);
        }

        let mut state = result?;
        state.mvcc.bump_revision(0);
        Ok(Self(state))
    }

    /// Reads a file that [`Self::write_snapshot`] or `etcdctl snapshot save` wrote.
    ///
    /// # Errors
    /// If the file is unreadable, truncated or damaged.
    pub fn read_snapshot(path: &Path) -> io::Result<Self> {
        backup::read(path).map(Self)
    }

    /// Writes the state in the format of `ironclad-store snapshot save`.
    ///
    /// # Errors
    /// If `output` fails.
    pub fn write_snapshot(&self, output: &mut dyn Write) -> io::Result<()> {
        backup::write(&self.0, &(), |chunk| output.write_all(&chunk.blob))
    }

    /// Returns the revision of the last write.
    #[must_use]
    pub fn revision(&self) -> i64 {
        self.0.mvcc.revision()
    }

    /// Returns the index of the last Raft entry that the state includes.
    #[must_use]
    pub fn raft_index(&self) -> u64 {
        self.0.entry_id.index
    }

    /// Returns the number of keys.
    #[must_use]
    pub fn key_count(&self) -> usize {
        self.0.mvcc.index().len()
    }

    /// Returns the value of every key.
    pub fn values(&self) -> impl Iterator<Item = &[u8]> {
        self.entries().map(|(_, value)| value)
    }

    /// Returns every key with its value.
    pub fn entries(&self) -> impl Iterator<Item = (&[u8], &[u8])> {
        self.0.mvcc.index().iter().filter_map(|(key, history)| {
            Some((key.as_ref(), history.live_at(self.revision())?.value.as_deref()?))
        })
    }

    /// Sets the value of a key, or deletes the key with `None`.
    ///
    /// # Errors
    /// If the store rejects the write.
    pub fn write(&mut self, key: Bytes, value: Option<Bytes>) -> anyhow::Result<()> {
        let op = match value {
            Some(value) => Op::Put(PutRequest { key, value, ..PutRequest::default() }),
            None => Op::Delete(DeleteRangeRequest { key, ..DeleteRangeRequest::default() }),
        };
        self.0.mvcc.apply(&op, &()).reply?;
        Ok(())
    }

    /// Returns the size of all keys and values, in bytes.
    #[must_use]
    pub fn size_bytes(&self) -> u64 {
        self.0.mvcc.bytes() as u64
    }

    /// Makes [`Self::create_sole_member`] also replace the cluster of the member in `dir`, if there
    /// is one. Its members may be newer than the backup that this state is from.
    #[must_use]
    pub fn replacing_member(mut self, dir: &Path) -> Self {
        self.0.members.replaced.extend(member_identity(dir).map(|identity| identity.member));

        // A restore must work however damaged the old store is.
        let snapshots = snapshot::list(&SystemDisk, &DataDir::new(dir).snapshots);
        if let Some((_, newest)) = snapshots.unwrap_or_default().first()
            && let Ok((_, members)) = snapshot::read_membership(&SystemDisk, newest)
        {
            self.0.members.replaced.extend(current_and_replaced_ids(&members));
        }
        self
    }

    /// Creates the only member of a new Raft cluster in the new directory `dir`, and returns its
    /// raised revision. `now_s` is the Unix time. The state's members stop when they reach it.
    ///
    /// # Errors
    /// If `dir` is not empty, or on disk errors.
    pub fn create_sole_member(mut self, dir: &Path, now_s: i64) -> anyhow::Result<i64> {
        let config = Config { data_dir: dir.to_owned(), ..Config::default() };
        let bump = restored_revision(self.revision(), now_s) - self.revision();

        self.0.members.replaced = current_and_replaced_ids(&self.0.members);

        prepare_data_dir(dir)?;
        create_store(&config, self.0.entry_id, self.0, bump)
    }
}

fn current_and_replaced_ids(members: &Membership) -> Vec<u64> {
    let current = members.members.iter().map(|member| member.id);
    let ids: BTreeSet<u64> = current.chain(members.replaced.iter().copied()).collect();
    ids.into_iter().collect()
}

/// Returns the Raft cluster and member IDs of the member in `dir`, if it has any.
#[must_use]
pub fn member_identity(dir: &Path) -> Option<Identity> {
    join::recorded_identity(dir)
}

/// Returns the revision at which a store continues after it was restored from `revision`.
///
/// It must exceed every revision that a client has seen, so that all watchers relist. A fixed
/// increment would repeat revisions if one backup is restored twice, so this follows the clock.
fn restored_revision(revision: i64, now_s: i64) -> i64 {
    let by_clock = now_s.saturating_sub(REVISION_EPOCH_S).saturating_mul(REVISIONS_PER_SECOND);
    if by_clock > revision { by_clock } else { revision + join::RESTORE_REVISION_BUMP }
}

/// Applies the WAL to the newest snapshot.
fn replay_member(dir: &DataDir) -> Result<StateMachine, ReadError> {
    if snapshot::list(&SystemDisk, &dir.snapshots)?.is_empty() {
        return Err(ReadError::NoSnapshot);
    }

    // The marker is read first, because a running member only moves it forward.
    let end = WalEnd::read(&SystemDisk, &dir.wal)?;
    let mut state = snapshot::load_newest(&SystemDisk, &dir.snapshots, snapshot::LoadValues::All)?;
    let snapshot_id = state.entry_id;

    if !wal::has_segments(&SystemDisk, &dir.wal)? {
        let has_run = end.is_some() || snapshot_id.index > 1;
        return if has_run { Err(ReadError::WalMissing) } else { Ok(state) };
    }

    let scan = Scan::read(&SystemDisk, &dir.wal, snapshot_id.index)?;
    if let Some(end) = end {
        scan.verify_end(&dir.wal, end)?;
    }

    // A snapshot from the leader supersedes a log that contradicts it.
    let entries = &scan.recovered.entries;
    if entries.iter().any(|e| e.index == snapshot_id.index && e.term != snapshot_id.term) {
        return Ok(state);
    }

    salvage::replay(&mut state, entries, &())?;
    if state.entry_id.index < scan.last_index() {
        return Err(ReadError::Gap(state.entry_id.index));
    }
    Ok(state)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn second_restore_of_a_backup_exceeds_the_revisions_of_the_first() {
        let now_s = REVISION_EPOCH_S + 30_000_000;
        let first = restored_revision(500, now_s);
        let an_hour_of_writes = 3600 * 50_000;

        assert!(restored_revision(500, now_s + 3600) > first + an_hour_of_writes);
        assert!(restored_revision(first, now_s + 3600) > first + an_hour_of_writes);
    }

    #[test]
    fn revision_is_raised_even_if_the_clock_is_wrong() {
        assert_eq!(restored_revision(500, 0), 500 + join::RESTORE_REVISION_BUMP);
    }
}
