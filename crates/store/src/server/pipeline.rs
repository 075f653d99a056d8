//! The write pipeline: the four threads of a member.
//!
//! - The Raft thread batches all waiting requests into one WAL sync.
//! - The apply thread applies committed entries during the next sync, notifies watchers and then
//!   responds.
//! - The backend thread persists the changes.
//! - The snapshot thread periodically writes the complete state.
//!
//! In a single-member cluster, the Raft thread applies a lone write itself. See `ApplyState`.

use std::collections::{BTreeMap, VecDeque};
use std::io;
use std::sync::atomic::{AtomicUsize, Ordering};
use std::sync::mpsc::{Receiver, RecvTimeoutError, SyncSender};
use std::time::Duration;

use anyhow::Context as _;
use daemon::SystemDisk;
use parking_lot::Mutex;
use tokio::sync::oneshot;

use crate::apply::{ApplyBatch, StateMachine};
use crate::auth::TokenEffect;
use crate::entry::{CommittedEntry, EntryId, EntryPayload};
use crate::error::RequestError;
use crate::lessor::Lessor;
use crate::mvcc::RevisionEvents;
use crate::raft::node::OutgoingMessage;
use crate::raft::replica::{ApplyTask, Replica, ReplicaInput, ReplicaOutput, TICK_MS};
use crate::raft::request::{DefragmentStep, RaftRequest, ReadIndexSender, ReplySender};
use crate::server::Server;
use crate::storage::backend::Rewrite;
use crate::storage::{snapshot, wal};
use crate::watch::UnsyncedWatcher;

/// Capacity of the queues between threads, in batches.
pub const PIPELINE_QUEUE_CAPACITY: usize = 64;

/// Maximum request bytes per WAL sync and per backend commit.
const BATCH_BYTES_MAX: usize = 8 << 20;

/// Idle time after which a small batch is flushed to the backend. A commit of many changes costs
/// little more than one.
const BACKEND_FLUSH_DELAY: Duration = Duration::from_millis(50);

/// How long the backend thread holds back a batch below `DEFERRED_BYTES_MAX`. Each commit costs sled
/// tens of kilobytes of disk writes, which would dwarf the Lease renewals of an idle cluster.
const DEFERRED_COMMIT_DELAY: Duration = Duration::from_secs(60);
const DEFERRED_BYTES_MAX: usize = 64 << 10;

/// How often a commit that waits for disk space looks again.
const FULL_DISK_POLL_INTERVAL: Duration = Duration::from_secs(1);

/// How much a rewrite of the backend copies between two commits.
const REWRITE_STEP_BYTES: usize = 2 << 20;

/// WAL growth in bytes that triggers a snapshot, provided that it also exceeds half the size of the
/// data.
const SNAPSHOT_LOG_BYTES: u64 = 64 << 20;

/// After this long, a smaller growth suffices, so that a lightly used store also releases its WAL.
const AGED_SNAPSHOT_INTERVAL: Duration = Duration::from_secs(300);
const AGED_SNAPSHOT_LOG_BYTES: u64 = 4 << 20;

const TICK: Duration = Duration::from_millis(TICK_MS);

/// A job for the apply thread.
#[derive(Debug)]
pub enum ApplyJob {
    /// Applies entries and responds to their waiting requests.
    Apply(Vec<(CommittedEntry, Option<ReplySender>)>),
    /// Installs a snapshot from the leader.
    Install(EntryId),
    /// Releases linearizable reads.
    ReleaseReads(Vec<ReadIndexSender>),
    /// Requests a snapshot.
    Snapshot,
    /// Requests a rewrite of the backend.
    RewriteBackend(oneshot::Sender<Rewrite>),
}

/// State shared with the Raft thread so that it can apply a lone write inline, which is faster than
/// waking the apply thread.
#[derive(Debug, Default)]
pub struct ApplyState {
    /// Number of jobs that are queued or running.
    jobs: AtomicUsize,
    /// Applied changes not yet sent to the backend. While there are any, the apply thread wakes
    /// periodically.
    unflushed: Mutex<Option<Box<ApplyBatch>>>,
}

impl ApplyState {
    /// Applies a lone write inline if no job precedes it, and otherwise queues the job.
    fn submit(
        &self,
        server: &Server,
        jobs: &SyncSender<ApplyJob>,
        job: ApplyJob,
    ) -> anyhow::Result<()> {
        // With peers, the Raft thread must never wait for readers, because it sends the heartbeats.
        let can_inline =
            server.is_sole_member.load(Ordering::Acquire) && self.jobs.load(Ordering::Acquire) == 0;
        match job {
            ApplyJob::Apply(entries) if can_inline && entries.len() == 1 => {
                if let Some(unflushed) =
                    self.unflushed.lock().as_mut().filter(|batch| !batch.is_large())
                {
                    unflushed.merge(*apply(server, entries)?);
                    return Ok(());
                }

                self.enqueue(jobs, ApplyJob::Apply(entries))
            }
            job => self.enqueue(jobs, job),
        }
    }

    fn enqueue(&self, jobs: &SyncSender<ApplyJob>, job: ApplyJob) -> anyhow::Result<()> {
        self.jobs.fetch_add(1, Ordering::AcqRel);
        Ok(jobs.send(job)?)
    }

    /// Merges a batch into the unflushed changes.
    fn add(&self, batch: Box<ApplyBatch>) {
        match &mut *self.unflushed.lock() {
            Some(unflushed) => unflushed.merge(*batch),
            none => *none = Some(batch),
        }
    }
}

/// A job for the backend thread.
#[derive(Debug)]
pub enum BackendJob {
    /// Persists an apply batch.
    Commit(Box<ApplyBatch>),
    /// Rebuilds the backend from this state, then signals completion.
    Rebuild(Box<StateMachine>, SyncSender<()>),
    /// Requests a snapshot.
    Snapshot,
    /// Copies the backend into new files.
    Rewrite(oneshot::Sender<Rewrite>),
}

/// A request to the snapshot thread.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum SnapshotRequest {
    /// Takes a snapshot if the WAL has grown enough.
    IfDue,
    /// Takes a snapshot because a peer needs one.
    Now,
    /// Closes the backend, which has received all changes.
    Close,
}

#[derive(Debug)]
enum Waiter {
    Proposal(ReplySender),
    Read(ReadIndexSender),
}

/// The callers waiting for a result, by request ID.
struct PendingRequests {
    next_id: u64,
    waiters: BTreeMap<u64, Waiter>,
}

impl PendingRequests {
    /// Converts a request into replica inputs. Returns the number of bytes that clients proposed.
    fn accept(&mut self, request: RaftRequest, inputs: &mut Vec<ReplicaInput>) -> usize {
        let mut bytes = 0;
        match request {
            RaftRequest::Propose(proposals) => {
                for (data, responder) in proposals {
                    bytes += data.len();
                    inputs.push(ReplicaInput::Propose(
                        self.register(Waiter::Proposal(responder)),
                        data,
                    ));
                }
            }
            RaftRequest::ProposeAsLeader(term, data, responder) => {
                inputs.push(ReplicaInput::ProposeAsLeader(
                    self.register(Waiter::Proposal(responder)),
                    term,
                    data,
                ));
            }
            RaftRequest::ConfChange(change, responder) => {
                inputs
                    .push(ReplicaInput::Change(self.register(Waiter::Proposal(responder)), change));
            }
            RaftRequest::ReadIndex(reader) => {
                inputs.push(ReplicaInput::Read(self.register(Waiter::Read(reader))))
            }
            RaftRequest::Step(input) => inputs.push(input),
            RaftRequest::Defragment(_) | RaftRequest::Stop => {}
        }

        bytes
    }

    fn register(&mut self, waiter: Waiter) -> u64 {
        let request_id = self.next_id;
        self.next_id = self.next_id.wrapping_add(1);
        self.waiters.insert(request_id, waiter);
        request_id
    }

    fn take_proposal(&mut self, request_id: u64) -> Option<ReplySender> {
        match self.waiters.remove(&request_id) {
            Some(Waiter::Proposal(responder)) => Some(responder),
            _ => None,
        }
    }

    fn take_read(&mut self, request_id: u64) -> Option<ReadIndexSender> {
        match self.waiters.remove(&request_id) {
            Some(Waiter::Read(reader)) => Some(reader),
            _ => None,
        }
    }

    /// Fails a pending request. The caller may already have given up.
    fn fail(&mut self, request_id: u64, error: RequestError) {
        match self.waiters.remove(&request_id) {
            Some(Waiter::Proposal(responder)) => responder.send(Err(error)),
            Some(Waiter::Read(reader)) => drop(reader.send(Err(error))),
            None => {}
        }
    }
}

/// Runs the Raft thread until it is stopped. Request IDs start at `incarnation`.
///
/// # Errors
/// Fails if the WAL fails or this member is removed.
pub fn raft_thread(
    server: &Server,
    mut replica: Replica,
    incarnation: u64,
    requests: &Receiver<RaftRequest>,
    jobs: &SyncSender<ApplyJob>,
    apply_state: &ApplyState,
    send: &mut dyn FnMut(OutgoingMessage),
) -> anyhow::Result<()> {
    let mut pending = PendingRequests { next_id: incarnation, waiters: BTreeMap::new() };
    let mut inputs = Vec::new();
    let mut last_tick = server.clock.monotonic();

    loop {
        let output = replica.step(inputs.drain(..), send)?;
        publish_status(server, &replica, &output);
        dispatch_output(output, &mut pending, |job| apply_state.submit(server, jobs, job))?;

        if replica.is_removed() {
            anyhow::bail!(crate::raft::transport::removed_error());
        }

        // Wait for a request, or until the next tick is due.
        let first = if replica.needs_ticks() {
            let now = server.clock.monotonic();

            // Do not replay ticks that were missed during a long pause.
            if now >= last_tick + TICK {
                inputs.push(ReplicaInput::Tick);
                last_tick = now.max(last_tick + TICK);
            }

            let wait = if inputs.is_empty() { last_tick + TICK - now } else { Duration::ZERO };
            match requests.recv_timeout(wait) {
                Ok(request) => request,
                Err(RecvTimeoutError::Timeout) => continue,
                Err(RecvTimeoutError::Disconnected) => return Ok(()),
            }
        } else {
            let Ok(request) = requests.recv() else { return Ok(()) };
            request
        };

        // Batch all other waiting requests into the same WAL sync.
        let mut bytes = 0;
        let mut next = Some(first);
        while let Some(request) = next {
            match request {
                RaftRequest::Stop => return Ok(replica.close()?),
                RaftRequest::Defragment(step) => {
                    run_defragment_step(step, &mut replica, |job| apply_state.enqueue(jobs, job))?;
                }
                request => bytes += pending.accept(request, &mut inputs),
            }
            next = if bytes > BATCH_BYTES_MAX { None } else { requests.try_recv().ok() };
        }
    }
}

fn run_defragment_step(
    step: DefragmentStep,
    replica: &mut Replica,
    enqueue: impl FnOnce(ApplyJob) -> anyhow::Result<()>,
) -> anyhow::Result<()> {
    match step {
        DefragmentStep::RewriteBackend(done) => enqueue(ApplyJob::RewriteBackend(done))?,
        DefragmentStep::SealWal(done) => {
            let _receiver_dropped = done.send(replica.seal_wal()?);
        }
        DefragmentStep::ReleaseWal { older, newer, done } => {
            replica.release_log(older, newer)?;
            let _receiver_dropped = done.send(());
        }
    }

    Ok(())
}

fn publish_status(server: &Server, replica: &Replica, output: &ReplicaOutput) {
    let node = replica.node();
    server.logged_bytes.fetch_add(output.logged_bytes as u64, Ordering::Relaxed);
    server.reserve_used_bytes.fetch_add(output.logged_bytes as u64, Ordering::Relaxed);
    server.term.store(node.term(), Ordering::Relaxed);

    let previous_leader = server.leader.swap(node.leader(), Ordering::Relaxed);
    if node.leader() != 0 && node.leader() != previous_leader {
        server.metrics.leader_changes.inc();
    }

    server.committed.store(node.committed(), Ordering::Relaxed);
    server.is_sole_member.store(node.is_sole_member(), Ordering::Release);
}

fn dispatch_output(
    output: ReplicaOutput,
    pending: &mut PendingRequests,
    submit: impl Fn(ApplyJob) -> anyhow::Result<()>,
) -> anyhow::Result<()> {
    for (request_id, error) in output.failed {
        pending.fail(request_id, error);
    }

    for work in output.work {
        submit(match work {
            ApplyTask::Apply(entries) => {
                let mut responder = |c: &CommittedEntry| {
                    c.request_id.and_then(|request_id| pending.take_proposal(request_id))
                };
                ApplyJob::Apply(
                    entries.into_iter().map(|c| (responder(&c), c)).map(|(a, c)| (c, a)).collect(),
                )
            }
            ApplyTask::Install(entry_id) => ApplyJob::Install(entry_id),
        })?;
    }

    let readers: Vec<ReadIndexSender> =
        output.reads.iter().filter_map(|request_id| pending.take_read(*request_id)).collect();
    if !readers.is_empty() {
        submit(ApplyJob::ReleaseReads(readers))?;
    }
    if output.wants_snapshot {
        submit(ApplyJob::Snapshot)?;
    }

    Ok(())
}

/// Runs the apply thread until the Raft thread exits.
///
/// # Errors
/// Fails if a committed entry cannot be applied, which is fatal.
pub fn apply_thread(
    server: &Server,
    jobs: &Receiver<ApplyJob>,
    apply_state: &ApplyState,
    backend_jobs: &SyncSender<BackendJob>,
) -> anyhow::Result<()> {
    let flush = |is_due: &dyn Fn(&ApplyBatch) -> bool| {
        let batch = apply_state.unflushed.lock().take_if(|batch| is_due(batch));
        batch.map_or(Ok(()), |batch| backend_jobs.send(BackendJob::Commit(batch)))
    };

    loop {
        let unflushed_id = apply_state.unflushed.lock().as_ref().map(|batch| batch.entry_id);
        let job = match unflushed_id {
            None => jobs.recv().map_err(RecvTimeoutError::from),
            Some(_) => jobs.recv_timeout(BACKEND_FLUSH_DELAY),
        };

        match job {
            Ok(ApplyJob::Apply(entries)) => {
                apply_state.add(apply(server, entries)?);
                flush(&ApplyBatch::is_large)?;
            }
            Ok(ApplyJob::ReleaseReads(readers)) => {
                for reader in readers {
                    let _receiver_dropped = reader.send(Ok(()));
                }
            }
            Ok(ApplyJob::Install(entry_id)) => {
                flush(&|_| true)?;
                install_snapshot(server, entry_id, backend_jobs)?;
            }
            Ok(ApplyJob::Snapshot) => {
                flush(&|_| true)?;
                backend_jobs.send(BackendJob::Snapshot)?;
            }
            Ok(ApplyJob::RewriteBackend(done)) => {
                flush(&|_| true)?;
                backend_jobs.send(BackendJob::Rewrite(done))?;
            }
            Err(RecvTimeoutError::Timeout) => {
                // Flush only if nothing was applied inline while this thread waited.
                flush(&|batch| Some(batch.entry_id) == unflushed_id)?;
                continue;
            }
            Err(RecvTimeoutError::Disconnected) => return Ok(flush(&|_| true)?),
        }

        apply_state.jobs.fetch_sub(1, Ordering::AcqRel);
    }
}

/// Applies entries, publishes their events to watchers, and then responds.
fn apply(
    server: &Server,
    entries: Vec<(CommittedEntry, Option<ReplySender>)>,
) -> anyhow::Result<Box<ApplyBatch>> {
    let mut batch = Box::<ApplyBatch>::default();
    let mut replies = Vec::new();
    let mut new_term = None;

    {
        let mut applied = server.applied.write();
        for (committed, responder) in entries {
            if matches!(committed.payload, EntryPayload::Noop) {
                new_term = Some(committed.entry_id.term);
            }
            let reply = applied.apply(&committed, &*server.backend, &mut batch)?;
            replies.extend(responder.zip(reply));
        }

        applied.mvcc.evict_values(server.persisted_revision.load(Ordering::Acquire));
    }

    if let Some(members) = &batch.members {
        server.members.send_replace(members.clone());
    }

    update_lessor(server, &batch, new_term);
    update_tokens(server, &batch);
    publish(server, &batch.changes);

    for (responder, reply) in replies {
        responder.send(reply);
    }

    Ok(batch)
}

/// Updates the lessor. `new_term` is set if the batch has a leader's first entry, at which point
/// all leases are refreshed.
fn update_lessor(server: &Server, batch: &ApplyBatch, new_term: Option<u64>) {
    if batch.leases.is_empty() && new_term.is_none() {
        return;
    }

    let now = server.clock.monotonic();
    let mut lessor = server.lessor.lock();
    lessor.apply_changes(&batch.leases, new_term.is_some(), now);

    if let Some(term) = new_term {
        server.leases_term.store(term, Ordering::Release);
    }
}

fn update_tokens(server: &Server, batch: &ApplyBatch) {
    if let Some(auth) = &batch.auth {
        server.auth_enabled.store(auth.enabled, Ordering::Release);
    }
    if batch.token_effects.is_empty() {
        return;
    }

    let now = server.clock.monotonic();
    let mut tokens = server.tokens.lock();
    for change in &batch.token_effects {
        match change {
            TokenEffect::Unchanged => {}
            TokenEffect::Issue(user, token) => tokens.insert(token.clone(), user.clone(), now),
            TokenEffect::InvalidateUser(user) => tokens.invalidate_user(user),
            TokenEffect::InvalidateAll => tokens.invalidate_all(),
        }
    }
}

fn publish(server: &Server, changes: &[RevisionEvents]) {
    if changes.is_empty() {
        return;
    }

    let header = server.header(0);
    let mut watchers = server.watchers.lock();
    let filled = (watchers.needs_prev_kv() && changes.iter().any(RevisionEvents::lacks_prev_kv))
        .then(|| server.with_prev_kvs(changes));
    let changes = filled.as_deref().unwrap_or(changes);
    let unsynced = watchers.publish(header, changes, |sink, responses| sink.try_send(responses));

    for UnsyncedWatcher { stream, watch, next } in unsynced {
        stream.mark_unsynced(watch, next);
    }
}

/// Replaces the state with a snapshot from the leader. Watchers replay what they missed from it.
fn install_snapshot(
    server: &Server,
    entry_id: EntryId,
    backend_jobs: &SyncSender<BackendJob>,
) -> anyhow::Result<()> {
    let snapshots = snapshot::list(&SystemDisk, &server.snapshot_dir)?;
    let path =
        snapshots.into_iter().find(|(snapshots, _)| *snapshots == entry_id).map(|(_, path)| path);
    let path =
        path.with_context(|| format!("the snapshot of entry {} is missing", entry_id.index))?;
    let state = snapshot::load(&SystemDisk, &path).context("cannot read the leader's snapshot")?;

    tracing::info!(
        index = entry_id.index,
        revision = state.mvcc.revision(),
        "installing snapshot from the leader"
    );

    let revision = state.mvcc.revision();
    let now = server.clock.monotonic();
    *server.lessor.lock() = Lessor::new(state.mvcc.leases(), now);
    server.members.send_replace(state.members.clone());

    // Token changes in the skipped entries are unknown, so clients must authenticate again.
    server.tokens.lock().invalidate_all();
    server.auth_enabled.store(state.auth.enabled, Ordering::Release);

    {
        // The new state holds all values in memory. Evict them only after the backend is rebuilt.
        server.rebuild_pending.send_replace(true);
        let _rebuild_guard = server.rebuild_lock.write();
        server.rebuild_pending.send_replace(false);
        *server.applied.write() = state.clone();

        let (done, wait) = std::sync::mpsc::sync_channel(1);
        backend_jobs.send(BackendJob::Rebuild(Box::new(state), done))?;
        wait.recv().context("the backend thread has exited")?;
        server.applied.write().mvcc.evict_all_values();
    }

    // Hold the lock so that no progress notification is sent before watchers are marked unsynced.
    let mut watchers = server.watchers.lock();
    for UnsyncedWatcher { stream, watch, next } in watchers.skip_to(revision) {
        stream.mark_unsynced(watch, next);
    }

    Ok(())
}

/// Runs the backend thread until the apply thread exits. Persists changes and triggers snapshots.
///
/// # Errors
/// Fails on disk errors.
pub fn backend_thread(
    server: &Server,
    jobs: &Receiver<BackendJob>,
    snapshots: &SyncSender<SnapshotRequest>,
) -> anyhow::Result<()> {
    let mut next = None;
    let mut rewrites: VecDeque<oneshot::Sender<Rewrite>> = VecDeque::new();

    loop {
        // A rewrite alternates with the other jobs, so that writes do not wait for it.
        if !rewrites.is_empty()
            && let Some(outcome) = server.backend.continue_rewrite(REWRITE_STEP_BYTES)?
            && let Some(done) = rewrites.pop_front()
        {
            let _receiver_dropped = done.send(outcome);
        }

        let patience = if rewrites.is_empty() { DEFERRED_COMMIT_DELAY } else { Duration::ZERO };
        let job = match next.take().map_or_else(|| jobs.recv_timeout(patience), Ok) {
            Ok(job) => job,
            Err(RecvTimeoutError::Timeout) => continue,
            Err(RecvTimeoutError::Disconnected) => break,
        };

        let request = match job {
            BackendJob::Commit(mut batch) => {
                next = extend_batch(server, &mut batch, patience, jobs, snapshots);

                let started = server.clock.monotonic();
                server.backend.write(&batch)?;

                let elapsed = server.clock.monotonic().saturating_sub(started);
                server.metrics.backend_commit_seconds.observe(elapsed.as_secs_f64());
                server.persisted_revision.store(batch.revision, Ordering::Release);

                SnapshotRequest::IfDue
            }
            BackendJob::Rebuild(applied, done) => {
                server.backend.rebuild(&applied)?;
                server.persisted_revision.store(applied.mvcc.revision(), Ordering::Release);
                let _receiver_dropped = done.send(());
                continue;
            }
            BackendJob::Rewrite(done) => {
                rewrites.push_back(done);
                continue;
            }
            BackendJob::Snapshot => SnapshotRequest::Now,
        };

        // If the snapshot thread is busy, the next batch or the waiting peer asks again.
        let _busy = snapshots.try_send(request);
    }

    // The snapshot thread may still be reading, so it closes the backend. If it has failed, the
    // backend stays unclean.
    let _failed = snapshots.send(SnapshotRequest::Close);
    Ok(())
}

/// Merges later batches into one backend commit: those that are queued and, while it is small, those
/// that arrive within `patience`. Returns the job of another kind that ended it, if any.
///
/// The changes are already durable in the WAL, and stay in memory until they are committed.
fn extend_batch(
    server: &Server,
    batch: &mut ApplyBatch,
    patience: Duration,
    jobs: &Receiver<BackendJob>,
    snapshots: &SyncSender<SnapshotRequest>,
) -> Option<BackendJob> {
    let deadline = server.clock.monotonic() + patience;

    loop {
        let job = if server.check_disk_space() {
            // A commit that fails would stop this member, whose WAL still has room.
            match jobs.recv_timeout(FULL_DISK_POLL_INTERVAL) {
                Err(RecvTimeoutError::Timeout) => continue,
                received => received.ok()?,
            }
        } else if batch.bytes >= BATCH_BYTES_MAX {
            return None;
        } else if batch.bytes < DEFERRED_BYTES_MAX && batch.removed.is_empty() {
            // The WAL has grown regardless.
            let _busy = snapshots.try_send(SnapshotRequest::IfDue);

            match jobs.recv_timeout(deadline.saturating_sub(server.clock.monotonic())) {
                Err(RecvTimeoutError::Timeout) if server.check_disk_space() => continue,
                received => received.ok()?,
            }
        } else {
            jobs.try_recv().ok()?
        };

        match job {
            BackendJob::Commit(more) => batch.merge(*more),
            other => return Some(other),
        }
    }
}

/// Runs the snapshot thread until the backend thread exits, then closes the backend. Snapshots have
/// their own thread because they are slow.
///
/// # Errors
/// Fails on disk errors.
pub fn snapshot_thread(server: &Server, request: &Receiver<SnapshotRequest>) -> anyhow::Result<()> {
    let newest = snapshot::list(&SystemDisk, &server.snapshot_dir)?;
    let mut last_snapshot_id = newest.first().map_or(EntryId::default(), |(entry_id, _)| *entry_id);
    let mut last_attempt_at = server.clock.monotonic();

    while let Ok(request) = request.recv() {
        if request == SnapshotRequest::Close {
            let _snapshot_guard = server.snapshot_lock.lock();
            return Ok(server.backend.close()?);
        }

        let entry_id = server.applied.read().entry_id;
        let entries = entry_id.index.saturating_sub(last_snapshot_id.index);
        let logged_bytes = server.logged_bytes.load(Ordering::Relaxed);
        let is_aged = server.clock.monotonic() >= last_attempt_at + AGED_SNAPSHOT_INTERVAL;
        let log_bytes_max = if is_aged { AGED_SNAPSHOT_LOG_BYTES } else { SNAPSHOT_LOG_BYTES };

        let due = entries >= server.snapshot_entries || logged_bytes >= log_bytes_max;
        let due = due && logged_bytes >= server.applied.read().mvcc.bytes() as u64 / 2;

        if due || (request == SnapshotRequest::Now && entries > 0) {
            last_attempt_at = server.clock.monotonic();
            server.logged_bytes.store(0, Ordering::Relaxed);
            match save_snapshot(server) {
                Ok(saved_id) => last_snapshot_id = saved_id,
                // Continue without the snapshot, and retry after the same amount of WAL growth.
                Err(error) if wal::is_full(&error) => {
                    tracing::warn!(%error, "skipping snapshot because the disk is full");
                }
                Err(error) => return Err(error).context("cannot save a snapshot"),
            }
        }

        if due || request == SnapshotRequest::Now {
            // Raft's previous snapshot may have been deleted. If this message is dropped, Raft asks
            // again.
            let _dropped =
                server.send_request(RaftRequest::Step(ReplicaInput::Snapshot(last_snapshot_id)));
        }
    }

    Ok(())
}

/// Saves a snapshot and releases the WAL segments that two snapshots cover. Returns the last log
/// entry that it includes.
pub(super) fn save_snapshot(server: &Server) -> io::Result<EntryId> {
    let _snapshot_guard = server.snapshot_lock.lock();
    let _rebuild_guard = server.rebuild_lock.read();
    let _backend_guard = server.backend.read_guard();
    let applied = server.applied.read().clone();
    let bytes = snapshot::save(&SystemDisk, &server.snapshot_dir, &applied, &*server.backend)?;
    tracing::info!(index = applied.entry_id.index, bytes, "saved snapshot");

    // Keep the WAL back to the older snapshot. If this message is dropped, the next snapshot
    // releases more.
    if let [_, (older, _), ..] = snapshot::list(&SystemDisk, &server.snapshot_dir)?[..] {
        let _dropped = server.send_request(RaftRequest::Step(ReplicaInput::Release(older)));
    }

    Ok(applied.entry_id)
}
