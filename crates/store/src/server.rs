//! The interface between the gRPC services and a running member: proposals, linearizable reads and
//! watch history.
//!
//! The Raft and apply loops run on their own threads behind it. Upstream: etcd's `EtcdServer`.

pub(crate) mod auto_defragment;
pub mod defragment;
pub(crate) mod disk_space;
pub mod join;
pub mod metrics;
pub mod paths;
pub mod pipeline;
pub mod recovery;
pub(crate) mod salvage;
pub mod startup;
pub mod watch_sink;

use std::path::PathBuf;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicI64, AtomicU64, Ordering};
use std::sync::mpsc::{SyncSender, TrySendError};
use std::time::Duration;

use daemon::{Clock, Disk as _, SystemDisk};
use parking_lot::{Mutex, RwLock};
use tokio::sync::{OwnedSemaphorePermit, Semaphore, oneshot, watch};
use wire::etcdserverpb::alarm_request::AlarmAction;
use wire::etcdserverpb::{
    AlarmType, CompactionRequest, LeaseRevokeRequest, RangeRequest, RangeResponse, ResponseHeader,
    TxnRequest, TxnResponse,
};

use crate::apply::StateMachine;
use crate::auth::tokens::TokenStore;
use crate::compactor::{Compactor, Retention};
use crate::error::RequestError;
use crate::lessor::Lessor;
use crate::membership::{Identity, Membership, MembershipChange};
use crate::mvcc::{
    Backend as _, Error, MvccStore, Op, PageOptions, RangeResult, Reply, Revision, RevisionEvents,
    validate,
};
use crate::proposal::Proposer;
use crate::raft::request::{RaftRequest, ReplySender};
use crate::storage::backend::DiskBackend;
use crate::watch::WatcherRegistry;
use metrics::ServerMetrics;
use watch_sink::WatchSink;

/// Capacity of the Raft thread's queue of requests and messages.
pub const RAFT_QUEUE_CAPACITY: usize = 16 << 10;

/// Maximum total size of this member's proposals that are not applied yet.
pub const PENDING_PROPOSAL_BYTES_MAX: usize = 128 << 20;

/// Proposals up to this size are limited only by count, so that large writes cannot displace a Lease
/// renewal.
const UNCHARGED_PROPOSAL_BYTES: usize = 4 << 10;

/// Interval between checks for expired leases.
const LEASE_CHECK_INTERVAL: Duration = Duration::from_millis(250);

/// Consecutive revisions of watch history.
#[derive(Debug)]
pub struct HistoryChunk {
    /// The changes, oldest first.
    pub changes: Vec<RevisionEvents>,
    /// The revision to continue from.
    pub next_revision: i64,
}

/// The reason that watch history is unavailable.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum HistoryError {
    /// The requested revision precedes this compaction revision.
    Compacted(i64),
    /// The backend failed to read it.
    Backend(Error),
}

/// The shared state of a running member, used by the gRPC services.
pub struct Server {
    /// The applied state.
    pub applied: RwLock<StateMachine>,
    /// The on-disk backend, which holds values evicted from memory.
    pub backend: Arc<DiskBackend>,
    /// The registered watchers.
    pub watchers: Mutex<WatcherRegistry<Arc<WatchSink>>>,
    /// Lease expiry deadlines.
    pub lessor: Mutex<Lessor>,
    /// Issued auth tokens.
    pub tokens: Mutex<TokenStore>,
    /// Whether authentication is enabled.
    pub auth_enabled: AtomicBool,
    /// The time source.
    pub clock: Clock,
    /// The cluster and member IDs.
    pub identity: Identity,
    /// Size limit for keys and values, in bytes.
    pub quota_bytes: u64,
    /// Free disk space, in bytes, below which the disk counts as full. Leaves room for the WAL, a
    /// snapshot and backend compaction.
    pub disk_reserve_bytes: u64,
    /// Number of entries between snapshots.
    pub snapshot_entries: u64,
    /// The snapshot directory.
    pub snapshot_dir: PathBuf,
    /// Held while a snapshot is saved, because all are written under one temporary name.
    pub snapshot_lock: Mutex<()>,
    /// The Raft thread's request queue.
    pub raft_requests: SyncSender<RaftRequest>,
    /// One permit per byte of `PENDING_PROPOSAL_BYTES_MAX`.
    pub proposal_memory: Arc<Semaphore>,
    /// Publishes membership changes.
    pub members: watch::Sender<Membership>,
    /// Whether this is the only member, in which case every acknowledged write is already applied
    /// locally.
    pub is_sole_member: AtomicBool,
    /// The current term.
    pub term: AtomicU64,
    /// The commit index.
    pub committed: AtomicU64,
    /// The leader's member ID.
    pub leader: AtomicU64,
    /// The last term in which this member, as leader, refreshed all leases to their full TTL.
    pub leases_term: AtomicU64,
    /// Write-locked while the backend is rebuilt from a snapshot and is therefore incomplete.
    pub rebuild_lock: RwLock<()>,
    /// Set while a rebuild waits for the lock. Readers paced by a client must abort.
    pub rebuild_pending: watch::Sender<bool>,
    /// The revision up to which the backend is complete.
    pub persisted_revision: AtomicI64,
    /// Bytes logged since the last snapshot.
    pub logged_bytes: AtomicU64,
    /// Whether the last check found the disk full.
    pub disk_full: AtomicBool,
    /// Bytes logged since the disk has become full.
    pub reserve_used_bytes: AtomicU64,
    /// Metric counters.
    pub metrics: ServerMetrics,
}

impl Server {
    /// Proposes an operation and waits for its result.
    ///
    /// # Errors
    /// Fails if the operation is invalid or unauthorized, or cannot be replicated.
    pub async fn propose(&self, proposer: &Proposer, op: &Op) -> Result<Reply, RequestError> {
        self.propose_all(proposer, vec![Ok(op)]).await.pop().unwrap_or(Err(RequestError::Stopped))
    }

    /// Proposes several operations in one batch and returns a result for each. Errors in `ops` are
    /// passed through.
    pub async fn propose_all(
        &self,
        proposer: &Proposer,
        ops: Vec<Result<&Op, RequestError>>,
    ) -> Vec<Result<Reply, RequestError>> {
        let mut proposals = Vec::with_capacity(ops.len());
        let enqueue = |op: Result<&Op, RequestError>| {
            let data = op?.encode_with_proposer(proposer);
            if data.len() > validate::REQUEST_BYTES_MAX {
                return Err(Error::RequestTooLarge.into());
            }

            let (sender, reply) = ReplySender::channel(self.reserve_proposal_memory(data.len())?);
            proposals.push((data, sender));
            Ok((reply, self.metrics.track_pending()))
        };

        let queued: Vec<Result<_, RequestError>> = ops.into_iter().map(enqueue).collect();
        let send_error = self
            .send_request(RaftRequest::Propose(proposals))
            .err()
            .unwrap_or(RequestError::Stopped);

        let mut results = Vec::with_capacity(queued.len());

        // Await in reverse: the last proposal completes last, so this task wakes only once.
        for queued in queued.into_iter().rev() {
            let result = match queued {
                Ok((reply, _pending)) => reply.await.unwrap_or(Err(send_error)),
                Err(error) => Err(error),
            };

            if matches!(&result, Err(error) if !error.is_decided()) {
                self.metrics.failed.inc();
            }
            results.push(result);
        }

        results.reverse();
        results
    }

    fn reserve_proposal_memory(
        &self,
        bytes: usize,
    ) -> Result<Option<OwnedSemaphorePermit>, RequestError> {
        if bytes <= UNCHARGED_PROPOSAL_BYTES {
            return Ok(None);
        }

        let bytes = u32::try_from(bytes).map_err(|_| Error::RequestTooLarge)?;
        let memory = self.proposal_memory.clone().try_acquire_many_owned(bytes);
        memory.map(Some).map_err(|_| RequestError::TooMany)
    }

    /// Proposes a membership change. This member must be the leader.
    ///
    /// # Errors
    /// Fails if the change is invalid or cannot be replicated.
    pub async fn propose_conf_change(&self, change: MembershipChange) -> Result<(), RequestError> {
        let (sender, reply) = ReplySender::channel(None);
        self.send_request(RaftRequest::ConfChange(change, sender))?;
        reply.await.unwrap_or(Err(RequestError::Stopped)).map(drop)
    }

    /// Waits until every previously acknowledged write is applied locally (`ReadIndex`).
    ///
    /// # Errors
    /// Fails if no leader confirms the read in time.
    pub async fn linearizable_read(&self) -> Result<(), RequestError> {
        if self.is_sole_member.load(Ordering::Acquire) {
            // A sole member applies every write before acknowledging it.
            return Ok(());
        }

        let (sender, ready) = oneshot::channel();
        self.send_request(RaftRequest::ReadIndex(sender))?;
        ready.await.unwrap_or(Err(RequestError::Stopped))
    }

    /// Queues a request for the Raft thread without blocking.
    ///
    /// # Errors
    /// Fails if the queue is full or the thread has stopped.
    pub fn send_request(&self, request: RaftRequest) -> Result<(), RequestError> {
        self.raft_requests.try_send(request).map_err(|error| match error {
            TrySendError::Full(_) => RequestError::TooMany,
            TrySendError::Disconnected(_) => RequestError::Stopped,
        })
    }

    /// Checks the quota, then proposes an operation that grows the store.
    ///
    /// # Errors
    /// Returns the errors of `check_quota` and `propose`.
    pub async fn propose_with_quota(
        &self,
        proposer: &Proposer,
        op: &Op,
    ) -> Result<Reply, RequestError> {
        self.check_quota().await?;
        if let Op::Put(put) = op {
            self.check_room_for(put)?;
        }
        self.propose(proposer, op).await
    }

    /// Checks the storage quota, and the disk space of a cluster with several voters.
    ///
    /// Raises this member's `NOSPACE` alarm when the quota is exhausted.
    /// It also clears the alarm, because a single-process cluster has no other way to.
    ///
    /// # Errors
    /// Fails if any member has that alarm, no quorum of voters has disk space, or the alarm cannot
    /// be replicated.
    pub async fn check_quota(&self) -> Result<(), RequestError> {
        let local_id = self.identity.member;
        let (bytes, local_alarm, other_alarms) = {
            let applied = self.applied.read();
            let no_space = applied.mvcc.alarms().filter(|(_, kind)| *kind == AlarmType::Nospace);
            let (local_alarm, other_alarms): (Vec<_>, Vec<_>) =
                no_space.partition(|(member, _)| *member == local_id);
            (applied.mvcc.bytes() as u64, !local_alarm.is_empty(), !other_alarms.is_empty())
        };

        // Clear the alarm at a lower threshold to prevent flapping.
        let quota = if local_alarm { self.quota_bytes / 10 * 9 } else { self.quota_bytes };
        let full = bytes > quota;

        if full != local_alarm {
            self.set_space_alarm(local_id, full).await?;
        }
        if full || other_alarms || !self.quorum_has_room() {
            return Err(Error::NoSpace.into());
        }

        Ok(())
    }

    /// Raises or clears a member's `NOSPACE` alarm.
    ///
    /// # Errors
    /// Fails if the proposal fails.
    pub async fn set_space_alarm(&self, member_id: u64, full: bool) -> Result<(), RequestError> {
        self.set_alarm(member_id, AlarmType::Nospace.into(), full).await
    }

    async fn set_alarm(
        &self,
        member_id: u64,
        alarm: i32,
        is_raised: bool,
    ) -> Result<(), RequestError> {
        let action = if is_raised { AlarmAction::Activate } else { AlarmAction::Deactivate };
        let action = action.into();
        let alarm = wire::etcdserverpb::AlarmRequest { action, member_id, alarm };
        self.propose(&Proposer::Store, &Op::Alarm(alarm)).await.map(drop)
    }

    fn is_sole_voter(&self) -> bool {
        self.members.borrow().voters() == [self.identity.member]
    }

    /// Returns the voters that have not reported a full disk.
    #[must_use]
    pub fn voters_with_room(&self) -> Vec<u64> {
        let applied = self.applied.read();
        let mut voters = applied.members.voters();
        voters.retain(|voter| !applied.mvcc.has_full_disk(*voter));
        voters
    }

    fn quorum_has_room(&self) -> bool {
        let applied = self.applied.read();
        let voters = applied.members.voters();
        let full = voters.iter().filter(|voter| applied.mvcc.has_full_disk(**voter)).count();
        full == 0 || full * 2 < voters.len()
    }

    /// Returns whether this member's disk is full, and the cluster has other voters.
    pub(crate) fn is_full_among_peers(&self) -> bool {
        self.disk_full.load(Ordering::Relaxed) && !self.is_sole_voter()
    }

    /// Measures free disk space and returns whether it is below the reserve.
    pub fn check_disk_space(&self) -> bool {
        let was_full = self.disk_full.load(Ordering::Relaxed);
        let reserve = self.disk_reserve_bytes;
        // Once full, require 25% more free space, to prevent flapping.
        let reserve = if was_full { reserve.saturating_add(reserve / 4) } else { reserve };

        let full = match SystemDisk.free_bytes(&self.snapshot_dir) {
            Ok(free) => free < reserve,
            Err(error) => {
                tracing::warn!(%error, "failed to read free disk space");
                false
            }
        };

        if self.disk_full.swap(full, Ordering::Relaxed) != full {
            tracing::warn!(full, "disk full state changed");
            self.reserve_used_bytes.store(0, Ordering::Relaxed);
        }

        full
    }

    /// Serves a range request from the applied state.
    ///
    /// # Errors
    /// Fails if the revision is compacted or in the future, or the caller lacks permission.
    pub fn range(
        &self,
        proposer: &Proposer,
        request: &RangeRequest,
    ) -> Result<RangeResponse, RequestError> {
        self.range_page(proposer, request, PageOptions::default())
    }

    /// Like `range`, with Ironclad's `options`.
    ///
    /// # Errors
    /// Fails under the same conditions as `range`.
    pub fn range_page(
        &self,
        proposer: &Proposer,
        request: &RangeRequest,
        options: PageOptions,
    ) -> Result<RangeResponse, RequestError> {
        let (result, header) = self.find(proposer, request, options)?;
        let mut response = if result.is_in_memory() {
            result.finish(&())?
        } else {
            // Read the backend without blocking writers. The read guard keeps values readable only
            // from here on, so repeat the lookup under it.
            let _rebuild_guard = self.rebuild_lock.read();
            let _backend_guard = self.backend.read_guard();
            match self.find(proposer, request, options)?.0.finish(&*self.backend) {
                Err(_) if self.backend.is_closed() => return Err(RequestError::Stopped),
                finished => finished?,
            }
        };

        response.header = Some(header);
        Ok(response)
    }

    fn find(
        &self,
        proposer: &Proposer,
        request: &RangeRequest,
        options: PageOptions,
    ) -> Result<(RangeResult, ResponseHeader), RequestError> {
        let applied = self.applied.read();
        applied.auth.authorize_read(proposer, &request.key, &request.range_end)?;
        Ok((applied.mvcc.find(request, options)?, applied.mvcc.header()))
    }

    /// Serves a read-only transaction.
    ///
    /// # Errors
    /// Fails if any of its ranges fails.
    pub fn read_txn(
        &self,
        proposer: &Proposer,
        request: &TxnRequest,
    ) -> Result<TxnResponse, RequestError> {
        let applied = self.applied.read();
        applied.auth.authorize_read_txn(proposer, request)?;
        Ok(applied.mvcc.read_txn(&*self.backend, request)?)
    }

    /// Fills in a response header's cluster ID, member ID and term, keeping its revision.
    pub fn fill_header(&self, header: &mut Option<ResponseHeader>) {
        let revision = header.as_ref().map_or(0, |h| h.revision);
        *header = Some(self.header(revision));
    }

    /// Returns a response header for `revision`.
    #[must_use]
    pub fn header(&self, revision: i64) -> ResponseHeader {
        ResponseHeader {
            cluster_id: self.identity.cluster,
            member_id: self.identity.member,
            revision,
            raft_term: self.term.load(Ordering::Relaxed),
        }
    }

    /// A header at the current revision.
    #[must_use]
    pub fn current_header(&self) -> ResponseHeader {
        let revision = self.applied.read().mvcc.revision();
        self.header(revision)
    }

    /// Returns about `bytes_max` of changes starting at revision `from`, and the revision to
    /// continue from. Never splits a revision. `with_prev_kv` adds the previous key-values.
    ///
    /// # Errors
    /// Fails if `from` is compacted or the backend read fails.
    pub fn history(
        &self,
        from: i64,
        bytes_max: usize,
        with_prev_kv: bool,
    ) -> Result<HistoryChunk, HistoryError> {
        let to = {
            let applied = self.applied.read();
            let mvcc = &applied.mvcc;
            if from < mvcc.compacted() {
                return Err(HistoryError::Compacted(mvcc.compacted()));
            }

            if let Some(mut changes) = mvcc.recent_changes(from, bytes_max) {
                if with_prev_kv {
                    fill_prev_kvs(mvcc, &self.backend, &mut changes);
                }
                let next = changes.last().map_or(from, |last| last.main + 1);
                return Ok(HistoryChunk { changes, next_revision: next });
            }

            mvcc.oldest_recent_revision().map_or(mvcc.revision(), |first| first - 1)
        };

        // The changes are no longer in memory, so read them from the backend.
        let _rebuild_guard = self.rebuild_lock.read();
        let backend_changes = self.backend.changes(from, to, bytes_max);
        let applied = self.applied.read();

        if from < applied.mvcc.compacted() {
            return Err(HistoryError::Compacted(applied.mvcc.compacted()));
        }

        let mut backend_changes = backend_changes
            .inspect_err(|_| self.backend.report_damage())
            .map_err(HistoryError::Backend)?;
        if with_prev_kv {
            fill_prev_kvs(&applied.mvcc, &self.backend, &mut backend_changes);
        }

        // Only persisted changes are evicted from memory, so an empty result means that there were
        // none.
        let next = backend_changes.last().map_or(to, |last| last.main) + 1;
        Ok(HistoryChunk { changes: backend_changes, next_revision: next })
    }

    /// Returns a copy of `changes` with `prev_kv` filled in.
    pub fn with_prev_kvs(&self, changes: &[RevisionEvents]) -> Vec<RevisionEvents> {
        let mut changes = changes.to_vec();
        fill_prev_kvs(&self.applied.read().mvcc, &self.backend, &mut changes);
        changes
    }

    /// Returns whether this member's lease deadlines are authoritative: it is the leader and has
    /// refreshed all leases in this term.
    #[must_use]
    pub fn is_primary_lessor(&self) -> bool {
        self.leader.load(Ordering::Relaxed) == self.identity.member
            && self.leases_term.load(Ordering::Acquire) == self.term.load(Ordering::Relaxed)
    }

    /// Runs auto-compaction. Only the leader proposes compactions.
    pub async fn run_auto_compaction(&self, retention: Retention) {
        let mut compactor = Compactor::new(retention, self.clock.monotonic());
        let Some(period) = compactor.period() else { return };
        loop {
            tokio::time::sleep(period).await;
            let (revision, compacted) = {
                let applied = self.applied.read();
                (applied.mvcc.revision(), applied.mvcc.compacted())
            };

            let target = compactor.poll(self.clock.monotonic(), revision);
            let is_leader = self.leader.load(Ordering::Relaxed) == self.identity.member;
            let Some(revision) = target.filter(|target| is_leader && *target > compacted) else {
                continue;
            };
            let op = Op::Compact(CompactionRequest { revision, physical: false });

            match self.propose(&Proposer::Store, &op).await {
                Ok(_) => tracing::info!(revision, "compacted"),
                Err(error) => {
                    tracing::debug!(revision, %error, "auto-compaction failed, will retry")
                }
            }
        }
    }

    /// Revokes expired leases while this member is the leader.
    pub async fn expire_leases(&self) {
        loop {
            tokio::time::sleep(LEASE_CHECK_INTERVAL).await;

            // Tie each revocation to this term, because a re-elected leader refreshes all leases.
            let term = self.leases_term.load(Ordering::Acquire);
            if !self.is_primary_lessor() {
                continue;
            }

            let expired = self.lessor.lock().expired(self.clock.monotonic());
            for id in expired {
                let (sender, reply) = ReplySender::channel(None);
                let op = Op::Revoke(LeaseRevokeRequest { id });
                let sent = self.send_request(RaftRequest::ProposeAsLeader(
                    term,
                    op.encode_with_proposer(&Proposer::Store),
                    sender,
                ));

                let revoked = match sent {
                    Ok(()) => reply.await.unwrap_or(Err(RequestError::Stopped)),
                    Err(rejection) => Err(rejection),
                };

                match revoked {
                    Ok(_) | Err(RequestError::Mvcc(_)) => {}
                    Err(error) => {
                        tracing::debug!(id, %error, "failed to revoke expired lease, will retry");
                        self.lessor.lock().retry(id);
                    }
                }
            }
        }
    }
}

/// Fills in missing `prev_kv` fields, unless the previous version is compacted.
fn fill_prev_kvs(mvcc: &MvccStore, backend: &DiskBackend, revisions: &mut [RevisionEvents]) {
    for changes in revisions.iter_mut().filter(|changes| changes.lacks_prev_kv()) {
        let main = changes.main;
        let events = changes.events.iter().enumerate().map(|(sub, event)| {
            let at = Revision { main, sub: u32::try_from(sub).unwrap_or(u32::MAX) };
            let load_prev_kv =
                || event.kv.as_ref().and_then(|kv| mvcc.prev_kv(backend, &kv.key, at));
            let prev_kv = event.prev_kv.clone().or_else(load_prev_kv);
            wire::mvccpb::Event { prev_kv, ..event.clone() }
        });
        changes.events = events.collect();
    }
}
