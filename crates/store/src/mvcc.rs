//! The multi-version (MVCC) key-value store: every key at every uncompacted revision, plus leases
//! and alarms.
//!
//! It is deterministic and uses neither clock nor disk. Values evicted from memory are read through
//! a `Backend`. Upstream: etcd's `server/storage/mvcc`.

pub mod error;
mod hash;
pub mod index;
pub mod key_range;
pub mod lease;
pub mod op;
pub mod range;
pub mod record;
mod txn;
pub mod validate;

use std::collections::{BTreeSet, VecDeque};
use std::sync::Arc;

use bytes::Bytes;
use wire::etcdserverpb::alarm_request::AlarmAction;
use wire::etcdserverpb::{
    AlarmMember, AlarmRequest, AlarmResponse, AlarmType, CompactionResponse, DeleteRangeResponse,
    LeaseGrantResponse, LeaseRevokeResponse, PutResponse, RangeRequest, RangeResponse,
    ResponseHeader, TxnRequest, TxnResponse,
};
use wire::mvccpb::Event;

pub use error::Error;
pub use hash::hash;
pub use index::{KeyIndex, KeyVersion, LARGE_BYTES, Revision};
pub use key_range::KeyRange;
pub use lease::Leases;
pub use op::Op;
pub use range::{PageOptions, RangeResult};

use range::RevisionWindow;
use txn::WriteTxn;

/// The alarm type of a member whose disk is full. Unlike `NOSPACE`, it blocks no write by itself.
/// etcd has no such type, so clients do not see it. 0.2.0 replicates it like any other number.
pub const DISK_FULL_ALARM: i32 = 100;

/// Bytes of recent events kept in memory for slightly lagging watchers.
const RECENT_BYTES_MAX: usize = 16 << 20;

/// Estimated overhead of one event in bytes, excluding its key and values.
const EVENT_BYTES: usize = 256;

/// Storage for values that were evicted from memory, addressed by revision.
pub trait Backend: Send + Sync {
    /// Reads the values identified by (revision, size in bytes). A missing value yields `None`.
    fn values(&self, wanted: &[(Revision, u32)]) -> Vec<Option<Bytes>>;

    /// Reads a single value.
    fn value(&self, revision: Revision, size: u32) -> Option<Bytes> {
        self.values(&[(revision, size)]).pop().flatten()
    }

    /// Reads about `bytes_max` of the changes in `from..=to`, oldest first, without splitting a
    /// revision. Does not fill in `prev_kv`.
    ///
    /// # Errors
    /// Returns `Corrupt` if the read fails, so that lost changes are not mistaken for none.
    fn changes(&self, from: i64, to: i64, bytes_max: usize) -> Result<Vec<RevisionEvents>, Error>;
}

/// An empty backend, for stores that keep all values in memory.
impl Backend for () {
    fn values(&self, locations: &[(Revision, u32)]) -> Vec<Option<Bytes>> {
        vec![None; locations.len()]
    }

    fn changes(
        &self,
        _from: i64,
        _to: i64,
        _bytes_max: usize,
    ) -> Result<Vec<RevisionEvents>, Error> {
        Ok(Vec::new())
    }
}

/// All events of one revision, in order.
#[derive(Debug, Clone, PartialEq)]
pub struct RevisionEvents {
    /// The main revision.
    pub main: i64,
    /// The events, indexed by sub-revision.
    pub events: Arc<[Event]>,
}

impl RevisionEvents {
    /// Returns whether an event lacks its `prev_kv` because the old value was evicted.
    #[must_use]
    pub fn lacks_prev_kv(&self) -> bool {
        // Deletes, and all versions but the first, have a previous key-value.
        let is_first_version = |kv: &wire::mvccpb::KeyValue| kv.version == 1;
        self.events
            .iter()
            .any(|e| e.prev_kv.is_none() && !e.kv.as_ref().is_some_and(is_first_version))
    }
}

/// The response to an applied operation.
#[derive(Debug, Clone, PartialEq)]
pub enum Reply {
    /// The response to a put.
    Put(PutResponse),
    /// The response to a range delete.
    Delete(DeleteRangeResponse),
    /// The response to a transaction.
    Txn(TxnResponse),
    /// The response to a compaction.
    Compact(CompactionResponse),
    /// The response to a lease grant.
    Grant(LeaseGrantResponse),
    /// The response to a lease revocation.
    Revoke(LeaseRevokeResponse),
    /// The response to an alarm request.
    Alarm(AlarmResponse),
    /// A membership change succeeded.
    Members,
    /// An auth change succeeded.
    Auth,
    /// The token issued for a login.
    Token(String),
}

/// The result of applying an operation.
#[derive(Debug)]
pub struct ApplyResult {
    /// The response for the client.
    pub reply: Result<Reply, Error>,
    /// The events to publish to watchers and persist.
    pub changes: Option<RevisionEvents>,
    /// The revisions that compaction removed.
    pub removed: Vec<Revision>,
}

/// The MVCC store.
#[derive(Debug, Clone)]
pub struct MvccStore {
    index: KeyIndex,
    leases: Leases,
    alarms: BTreeSet<(u64, i32)>,
    revision: i64,
    compacted: i64,
    /// Compaction candidates, oldest first: a key and the revision that superseded one of its
    /// versions.
    compaction_queue: VecDeque<(i64, Bytes)>,
    recent: VecDeque<RevisionEvents>,
    recent_bytes: usize,
    live_bytes: usize,
}

impl Default for MvccStore {
    fn default() -> Self {
        Self {
            index: KeyIndex::default(),
            leases: Leases::default(),
            alarms: BTreeSet::new(),
            revision: 1,
            compacted: -1,
            compaction_queue: VecDeque::new(),
            recent: VecDeque::new(),
            recent_bytes: 0,
            live_bytes: 0,
        }
    }
}

impl MvccStore {
    /// Returns the current revision.
    #[must_use]
    pub fn revision(&self) -> i64 {
        self.revision
    }

    /// Returns the compaction revision, or -1 if the store was never compacted.
    #[must_use]
    pub fn compacted(&self) -> i64 {
        self.compacted
    }

    /// Returns the granted leases.
    #[must_use]
    pub fn leases(&self) -> &Leases {
        &self.leases
    }

    /// Returns the key index.
    #[must_use]
    pub fn index(&self) -> &KeyIndex {
        &self.index
    }

    /// Returns the approximate size in bytes of all retained keys and values.
    #[must_use]
    pub fn bytes(&self) -> usize {
        self.live_bytes
    }

    /// Iterates over the active alarms of etcd's types, with their member IDs.
    pub fn alarms(&self) -> impl Iterator<Item = (u64, AlarmType)> {
        let to_alarm_type = |kind: i32| AlarmType::try_from(kind).unwrap_or(AlarmType::None);
        let alarms = self.alarms.iter().filter(|(_, kind)| *kind != DISK_FULL_ALARM);
        alarms.map(move |(member, kind)| (*member, to_alarm_type(*kind)))
    }

    /// Returns whether a member has raised [`DISK_FULL_ALARM`].
    #[must_use]
    pub fn has_full_disk(&self, member: u64) -> bool {
        self.alarms.contains(&(member, DISK_FULL_ALARM))
    }

    /// Returns whether any member has a `NOSPACE` alarm.
    #[must_use]
    pub fn has_no_space_alarm(&self) -> bool {
        self.alarms.iter().any(|(_, kind)| *kind == i32::from(AlarmType::Nospace))
    }

    /// Applies one operation.
    pub fn apply(&mut self, op: &Op, backend: &dyn Backend) -> ApplyResult {
        let mut removed = Vec::new();
        let mut write = WriteTxn::new(self, backend);
        let reply = match op {
            Op::Put(request) => write.put(request).map(Reply::Put),
            Op::Delete(request) => write.delete(request).map(Reply::Delete),
            Op::Txn(request) => write.txn(request).map(Reply::Txn),
            other => {
                let admin_reply = match other {
                    Op::Revoke(request) => return self.revoke(request.id, backend),
                    Op::Compact(request) => self.compact(request.revision).map(|dropped| {
                        removed = dropped;
                        Reply::Compact(CompactionResponse { header: Some(self.header()) })
                    }),
                    Op::Grant(request) => self.grant(request.id, request.ttl),
                    Op::Alarm(request) => Ok(self.alarm(request)),
                    Op::Put(_) | Op::Delete(_) | Op::Txn(_) | Op::Auth(_) => Err(Error::Corrupt),
                };
                return ApplyResult { reply: admin_reply, changes: None, removed };
            }
        };

        let events = write.finish();
        ApplyResult { reply, changes: self.record_events(events), removed }
    }

    /// Serves a range request.
    ///
    /// # Errors
    /// Fails if the revision is compacted or in the future.
    pub fn range(
        &self,
        backend: &dyn Backend,
        request: &RangeRequest,
    ) -> Result<RangeResponse, Error> {
        let mut response = self.find(request, PageOptions::default())?.finish(backend)?;
        response.header = Some(self.header());
        Ok(response)
    }

    /// Looks up a range without loading evicted values.
    ///
    /// # Errors
    /// Fails if the revision is compacted or in the future.
    pub fn find(&self, request: &RangeRequest, options: PageOptions) -> Result<RangeResult, Error> {
        let window = RevisionWindow { current: self.revision, compacted: self.compacted };
        range::find_page(&self.index, window, request, options)
    }

    /// Serves a read-only transaction.
    ///
    /// # Errors
    /// Fails if any of its ranges fails.
    pub fn read_txn(
        &self,
        backend: &dyn Backend,
        request: &TxnRequest,
    ) -> Result<TxnResponse, Error> {
        txn::read(self, backend, request)
    }

    /// Returns a header with only the revision set. The gRPC services fill in the rest.
    #[must_use]
    pub fn header(&self) -> ResponseHeader {
        ResponseHeader { revision: self.revision, ..Default::default() }
    }

    /// Returns buffered changes from revision `from` onwards, or `None` if the buffer starts later.
    #[must_use]
    pub fn recent_changes(&self, from: i64, bytes_max: usize) -> Option<Vec<RevisionEvents>> {
        if from > self.revision {
            return Some(Vec::new());
        }
        if self.recent.front().is_none_or(|first| first.main > from) {
            return None;
        }

        let start = self.recent.partition_point(|changes| changes.main < from);
        let mut bytes = 0;
        let fits = |changes: &&RevisionEvents| {
            let before = bytes;
            bytes += events_bytes(changes);
            before < bytes_max
        };
        Some(self.recent.range(start..).take_while(fits).cloned().collect())
    }

    /// Returns the oldest revision in the buffer of recent changes.
    #[must_use]
    pub fn oldest_recent_revision(&self) -> Option<i64> {
        self.recent.front().map(|changes| changes.main)
    }

    /// Returns the key-value that the change at `at` replaced, unless it was deleted or is
    /// compacted.
    #[must_use]
    pub fn prev_kv(
        &self,
        backend: &dyn Backend,
        key: &Bytes,
        revision: Revision,
    ) -> Option<wire::mvccpb::KeyValue> {
        let version = self.index.history(key)?.before(revision)?;
        if version.is_tombstone() {
            return None;
        }

        let value = range::load_value(version, backend).ok()?;
        Some(wire::mvccpb::KeyValue { value, ..version.without_value(key) })
    }

    /// Drops the recent changes that are compacted or exceed the buffer's limit, and evicts their
    /// superseded and large values. Only revisions up to `persisted` are eligible.
    pub fn evict_values(&mut self, persisted: i64) {
        while let Some(first) = self.recent.front().filter(|first| first.main <= persisted)
            && (self.recent_bytes > RECENT_BYTES_MAX || first.main < self.compacted)
        {
            self.recent_bytes -= events_bytes(first);

            let Some(changes) = self.recent.pop_front() else { return };
            for (sub, event) in changes.events.iter().enumerate() {
                let Some(kv) = &event.kv else { continue };
                let revision =
                    Revision { main: changes.main, sub: u32::try_from(sub).unwrap_or(0) };
                self.index.evict(&kv.key, revision);
            }
        }
    }

    /// Evicts all superseded and large values. The backend must be complete.
    pub fn evict_all_values(&mut self) {
        self.index.evict_all();
    }

    /// Adds the latest version of a key and queues its older versions for compaction.
    fn push(&mut self, key: &Bytes, version: KeyVersion) {
        let main = version.revision.main;
        self.live_bytes += quota_bytes(key, &version);

        let is_new_key = self.index.push(key, version);
        if !is_new_key {
            self.compaction_queue.push_back((main, key.clone()));
        }
    }

    fn record_events(&mut self, events: Vec<Event>) -> Option<RevisionEvents> {
        if events.is_empty() {
            return None;
        }

        let changes = RevisionEvents { main: self.revision, events: events.into() };
        self.recent_bytes += events_bytes(&changes);
        self.recent.push_back(changes.clone());
        Some(changes)
    }

    /// Compacts history before `revision` and returns the revisions of the removed versions.
    fn compact(&mut self, revision: i64) -> Result<Vec<Revision>, Error> {
        if revision <= self.compacted {
            return Err(Error::Compacted);
        }
        if revision > self.revision {
            return Err(Error::FutureRevision);
        }

        self.compacted = revision;
        let mut removed = Vec::new();
        let mut requeue = Vec::new();

        while self.compaction_queue.front().is_some_and(|(main, _)| *main <= revision) {
            let Some((main, key)) = self.compaction_queue.pop_front() else { break };
            for version in self.index.compact(&key, revision) {
                self.live_bytes = self.live_bytes.saturating_sub(quota_bytes(&key, &version));
                removed.push(version.revision);
            }

            if main == revision {
                requeue.push((main, key)); // A tombstone at exactly this revision may remain.
            }
        }

        for item in requeue.into_iter().rev() {
            self.compaction_queue.push_front(item);
        }

        self.compaction_queue.shrink_to(2 * self.compaction_queue.len());
        Ok(removed)
    }

    /// Bumps the revision and compacts all history, so that clients from before a restore cannot
    /// mistake new revisions for ones they have seen.
    pub fn bump_revision(&mut self, by: i64) {
        self.revision = self.revision.saturating_add(by.max(0));
        self.alarms.clear();
        // This fails only if the store is already compacted to this revision.
        let _removed = self.compact(self.revision);
    }

    fn grant(&mut self, id: i64, ttl_s: i64) -> Result<Reply, Error> {
        let ttl = self.leases.grant(id, ttl_s)?;
        let header = Some(self.header());
        Ok(Reply::Grant(LeaseGrantResponse { header, id, ttl, error: String::new() }))
    }

    fn revoke(&mut self, id: i64, backend: &dyn Backend) -> ApplyResult {
        let lease = match self.leases.revoke(id) {
            Ok(lease) => lease,
            Err(error) => {
                return ApplyResult { reply: Err(error), changes: None, removed: Vec::new() };
            }
        };

        let mut write = WriteTxn::new(self, backend);
        write.delete_keys(lease.keys.iter());

        let events = write.finish();
        let changes = self.record_events(events);
        let reply = Reply::Revoke(LeaseRevokeResponse { header: Some(self.header()) });
        ApplyResult { reply: Ok(reply), changes, removed: Vec::new() }
    }

    fn alarm(&mut self, request: &AlarmRequest) -> Reply {
        let to_alarm_member = |(member_id, alarm): (u64, i32)| AlarmMember { member_id, alarm };
        let alarm_key = (request.member_id, request.alarm);
        let alarms = match request.action() {
            AlarmAction::Get => self.alarms.iter().copied().map(to_alarm_member).collect(),
            AlarmAction::Activate => {
                self.alarms.insert(alarm_key);
                vec![to_alarm_member(alarm_key)]
            }
            AlarmAction::Deactivate => {
                // A zero member ID or alarm type matches all.
                let matches = |&(id, kind): &(u64, i32)| {
                    (request.member_id == 0 || request.member_id == id)
                        && (request.alarm == 0 || request.alarm == kind)
                };

                let (dropped, remaining) = self.alarms.iter().partition(|alarm| matches(alarm));
                let dropped: BTreeSet<(u64, i32)> = dropped;
                self.alarms = remaining;
                dropped.into_iter().map(to_alarm_member).collect()
            }
        };

        Reply::Alarm(AlarmResponse { header: Some(self.header()), alarms })
    }
}

/// Returns the bytes that one version counts against the quota.
fn quota_bytes(key: &Bytes, version: &KeyVersion) -> usize {
    key.len() + version.size as usize + index::VERSION_BYTES
}

fn events_bytes(changes: &RevisionEvents) -> usize {
    let kv_bytes = |kv_bytes: &Option<wire::mvccpb::KeyValue>| {
        kv_bytes.as_ref().map_or(0, |kv_bytes| kv_bytes.key.len() + kv_bytes.value.len())
    };
    changes.events.iter().map(|e| EVENT_BYTES + kv_bytes(&e.kv) + kv_bytes(&e.prev_kv)).sum()
}

#[cfg(test)]
mod tests;
