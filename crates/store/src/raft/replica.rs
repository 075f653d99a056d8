//! One member's Raft replica: the Raft node on top of its WAL, without threads, sockets or a clock.
//!
//! Each step takes inputs, syncs the WAL and returns the resulting work. The server drives it from
//! a thread, and the simulation drives a whole cluster of them.
//!
//! Each entry carries its proposer and request ID. A follower therefore responds to its own
//! proposals when it applies them, which gives its clients read-your-writes consistency.

use std::collections::{BTreeMap, VecDeque};

use bytes::{Buf as _, Bytes};
use daemon::{Disk, SystemDisk};
use prost::Message as _;

use crate::apply::ApplyError;
use crate::entry::{CommittedEntry, EntryId, EntryPayload};
use crate::error::RequestError;
use crate::membership::{
    MemberError, MemberOp, Membership, MembershipChange, MembershipStep, RoleChange,
};
use crate::raft::node::{self, ELECTION_TICKS, OutgoingMessage, RaftNode, RaftNodeError};
use crate::storage::wal::{Entry, EntryKind, Wal, WalError};

/// Duration of a Raft tick in milliseconds.
pub const TICK_MS: u64 = 100;

/// Request timeout in ticks: five seconds plus two election timeouts, as in etcd.
const REQUEST_TIMEOUT_TICKS: u64 = 70;

/// Ticks after which a `ReadIndex` request is retried.
const READ_RETRY_TICKS: u64 = 2;

/// Maximum number of proposals queued while there is no leader.
const QUEUED_PROPOSALS_MAX: usize = 4096;

/// Number of applied entries retained for lagging followers.
pub const CATCH_UP_ENTRIES: usize = 10_000;
/// Bytes of in-memory entries above which the log is compacted regardless of the entry count.
const CATCH_UP_BYTES: usize = 64 << 20;

/// Applied entries also expire after one to two of these periods of five minutes. A follower that is
/// away for longer gets a snapshot.
const LOG_EXPIRY_TICKS: u64 = 300_000 / TICK_MS;

/// A learner can be promoted once its match index reaches this percentage of the leader's.
const IN_SYNC_PERCENT: u64 = 90;

/// Size of the header of every entry: proposer ID, request ID and type byte.
const ENVELOPE_BYTES: usize = 17;
/// Envelope type of a state machine operation.
const ENVELOPE_OPERATION: u8 = 0;

/// Envelope type of a single-step membership change, used by WAL format 2.
const ENVELOPE_MEMBER_STEP: u8 = 1;

/// Envelope type of a membership change with any number of steps.
const ENVELOPE_MEMBER_CHANGE: u8 = 2;

/// An input to the replica. Requests start with their request ID.
#[derive(Debug)]
pub enum ReplicaInput {
    /// One tick of `TICK_MS` has elapsed.
    Tick,
    /// A Raft message from a peer.
    Message(Bytes),
    /// A peer's snapshot is durable on disk. Holds its entry ID, its membership and the Raft
    /// message.
    SnapshotReceived(EntryId, Membership, Bytes),
    /// An operation to replicate.
    Propose(u64, Vec<u8>),
    /// An operation to propose only if this member still leads in the given term, because it
    /// depends on that leader's knowledge.
    ProposeAsLeader(u64, u64, Vec<u8>),
    /// A membership change. Only the leader accepts it.
    Change(u64, MembershipChange),
    /// A linearizable read.
    Read(u64),
    /// Transfers leadership to the given member.
    Transfer(u64),
    /// Transfers leadership to the most up-to-date voter.
    TransferToBest,
    /// Transfers leadership to one of these voters, if one is active and has all committed entries.
    TransferToAnyOf(Vec<u64>),
    /// A peer is unreachable.
    Unreachable(u64),
    /// Reports whether a snapshot reached a peer.
    SnapshotSent(u64, bool),
    /// A local snapshot file was written.
    Snapshot(EntryId),
    /// WAL entries up to this one are covered by two snapshots and can be deleted.
    Release(EntryId),
}

/// A task for the apply loop.
#[derive(Debug)]
pub enum ApplyTask {
    /// Apply these committed entries.
    Apply(Vec<CommittedEntry>),
    /// Replace the state with this snapshot.
    Install(EntryId),
}

/// The result of one replica step.
#[derive(Debug, Default)]
pub struct ReplicaOutput {
    /// Tasks for the apply loop, in order.
    pub work: Vec<ApplyTask>,
    /// IDs of the reads that may proceed once `work` is applied.
    pub reads: Vec<u64>,
    /// Requests that failed, with the reason.
    pub failed: Vec<(u64, RequestError)>,
    /// Whether a peer needs a newer snapshot.
    pub wants_snapshot: bool,
    /// Bytes appended to the WAL.
    pub logged_bytes: usize,
}

/// A fatal error, after which the member must stop.
#[derive(Debug, thiserror::Error)]
pub enum ReplicaError {
    /// The WAL failed.
    #[error(transparent)]
    Log(#[from] WalError),
    /// Raft rejected an input that it must accept.
    #[error(transparent)]
    Node(#[from] RaftNodeError),
    /// A committed entry cannot be read.
    #[error("entry {0} cannot be read")]
    Entry(u64),
    /// The state machine failed to apply an entry.
    #[error(transparent)]
    Apply(#[from] ApplyError),
    /// Raft asked to install a snapshot that was not received.
    #[error("no snapshot of entry {0} has arrived")]
    NoSnapshot(u64),
}

/// Batches linearizable reads. One `ReadIndex` request is in flight at a time, and reads that
/// arrive meanwhile share the next.
#[derive(Debug, Default)]
struct ReadIndexQueue {
    /// The in-flight request: its ID, the tick when it was sent, and the (leader, term) at that
    /// time.
    in_flight: Option<(u64, u64, (u64, u64))>,
    batched: Vec<u64>,
    next: Vec<u64>,
    last_request_id: u64,
    /// Reads with a confirmed index that is not yet committed locally.
    confirmed: VecDeque<(u64, Vec<u64>)>,
}

/// One member's Raft node and WAL.
pub struct Replica<D: Disk = SystemDisk> {
    id: u64,
    node: RaftNode,
    wal: Wal<D>,
    members: Membership,
    persisted_vote: (u64, u64),
    ticks: u64,
    /// Pending request IDs, with the tick at which each times out.
    pending: BTreeMap<u64, u64>,
    deadlines: VecDeque<(u64, u64)>,
    queued: VecDeque<(u64, QueuedProposal)>,
    /// Proposed requests, as (term, request ID).
    proposed: VecDeque<(u64, u64)>,
    reads: ReadIndexQueue,
    /// Index of the last entry handed to the apply loop.
    delivered_index: u64,
    /// The entries up to this index leave memory at the end of the current expiry period.
    expiring_index: u64,
    /// No configuration change is committed after this index.
    last_conf_index: u64,
    /// The tick at which each peer was last heard from.
    last_contact: BTreeMap<u64, u64>,
    /// The last received snapshot, until it is installed.
    received_snapshot: Option<(EntryId, Membership)>,
}

#[derive(Debug)]
enum QueuedProposal {
    Operation(Vec<u8>),
    Change(MembershipChange),
}

impl<D: Disk> Replica<D> {
    /// Creates a replica. `members` and `applied` come from the state machine. `incarnation` must
    /// differ on each start, so that responses to an earlier run are ignored.
    #[must_use]
    pub fn new(
        id: u64,
        incarnation: u64,
        node: RaftNode,
        wal: Wal<D>,
        members: Membership,
        applied: u64,
    ) -> Self {
        Self {
            id,
            node,
            wal,
            members,
            persisted_vote: (0, 0),
            ticks: 0,
            expiring_index: 0,
            pending: BTreeMap::new(),
            deadlines: VecDeque::new(),
            queued: VecDeque::new(),
            proposed: VecDeque::new(),
            reads: ReadIndexQueue { last_request_id: incarnation, ..ReadIndexQueue::default() },
            delivered_index: applied,
            last_conf_index: applied,
            last_contact: BTreeMap::new(),
            received_snapshot: None,
        }
    }

    /// Returns the Raft node, for querying its status.
    #[must_use]
    pub fn node(&self) -> &RaftNode {
        &self.node
    }

    /// Returns the committed membership, which the state machine may not have applied yet.
    #[must_use]
    pub fn members(&self) -> &Membership {
        &self.members
    }

    /// Whether this member was removed from the cluster.
    #[must_use]
    pub fn is_removed(&self) -> bool {
        self.members.removed.contains(&self.id)
    }

    /// Whether the disk is full.
    #[must_use]
    pub fn is_full(&self) -> bool {
        self.wal.is_full()
    }

    /// Returns whether ticks are needed, which is the case with peers or pending requests.
    #[must_use]
    pub fn needs_ticks(&self) -> bool {
        !self.node.is_sole_member() || !self.pending.is_empty()
    }

    /// Processes inputs, syncs the WAL and returns the resulting work. Messages are passed to
    /// `send` as early as Raft allows.
    ///
    /// # Errors
    /// Errors are fatal. Nothing may be acknowledged afterwards.
    pub fn step(
        &mut self,
        inputs: impl IntoIterator<Item = ReplicaInput>,
        send: &mut dyn FnMut(OutgoingMessage),
    ) -> Result<ReplicaOutput, ReplicaError> {
        let mut output = ReplicaOutput::default();
        for input in inputs {
            self.handle_input(input, &mut output)?;
        }

        self.propose_queued(&mut output);
        self.request_read_index();

        while let Some(ready) = self.node.next_ready() {
            ready.messages.into_iter().for_each(&mut *send);
            if let Some(entry_id) = ready.snapshot {
                let received =
                    self.received_snapshot.take().filter(|(received, _)| *received == entry_id);
                let (_, members) = received.ok_or(ReplicaError::NoSnapshot(entry_id.index))?;
                self.members = members;
                self.wal.save_snapshot(entry_id);
            }

            for entry in &ready.entries {
                self.wal.append(entry);
                // The 40 bytes approximate the WAL record and entry headers.
                output.logged_bytes += entry.data.len() + 40;
            }

            // A change of only the commit index need not be durable, because a restart relearns it.
            if let Some(hard_state) =
                ready.hard_state.filter(|v| (v.term, v.vote) != self.persisted_vote)
            {
                self.wal.save_hard_state(hard_state);
                self.persisted_vote = (hard_state.term, hard_state.vote);
            }

            self.wal.sync()?;
            if let Some(entry_id) = ready.snapshot {
                (self.delivered_index, self.last_conf_index) = (entry_id.index, entry_id.index);
                output.work.push(ApplyTask::Install(entry_id));
            }

            let persisted = self.node.on_persisted();
            let committed: Vec<Entry> =
                ready.committed.into_iter().chain(persisted.committed).collect();
            self.persist_conf_commit(&committed)?;
            persisted.messages.into_iter().for_each(&mut *send);
            self.deliver_committed(committed, &mut output)?;
            self.node.advance_apply();
            self.confirm_reads(&ready.reads);
            self.propose_queued(&mut output);
            self.request_read_index();
        }

        // Release the reads whose index has now been handed to the apply loop.
        while self.reads.confirmed.front().is_some_and(|(index, _)| *index <= self.delivered_index)
        {
            for request_id in self
                .reads
                .confirmed
                .pop_front()
                .map(|(_, request_ids)| request_ids)
                .into_iter()
                .flatten()
            {
                if self.pending.remove(&request_id).is_some() {
                    output.reads.push(request_id);
                }
            }
        }

        // Drop the deadlines of requests that have completed.
        let pending = &self.pending;
        while self
            .deadlines
            .front()
            .is_some_and(|(_, request_id)| !pending.contains_key(request_id))
        {
            self.deadlines.pop_front();
        }

        output.wants_snapshot = self.node.take_snapshot_request();
        self.compact_log();
        self.wal.set_has_peers(self.members.members.len() > 1)?;
        Ok(output)
    }

    /// See [`Wal::seal_active_segment`].
    ///
    /// # Errors
    /// When the disk fails.
    pub fn seal_wal(&mut self) -> Result<Option<u64>, WalError> {
        self.wal.seal_active_segment()
    }

    /// Drops the log up to the `older` of two snapshots. A member that is further behind receives
    /// the `newer` one, so the dropped entries never reach another disk.
    ///
    /// # Errors
    /// When the disk fails.
    pub fn release_log(&mut self, older: EntryId, newer: EntryId) -> Result<(), WalError> {
        self.node.set_snapshot(newer);
        self.node.compact(older.index);
        self.wal.release(older.index)
    }

    /// Closes the WAL at a clean stop.
    ///
    /// # Errors
    /// When the disk fails.
    pub fn close(self) -> Result<(), WalError> {
        self.wal.close()
    }

    /// Persists the commit index of configuration changes before reporting it to peers. Removed
    /// members then exit, and could not help to commit the change again.
    fn persist_conf_commit(&mut self, committed: &[Entry]) -> Result<(), WalError> {
        let last_conf_change = committed.iter().rfind(|entry| entry.kind != EntryKind::Operation);
        if let Some(last) = last_conf_change {
            self.last_conf_index = last.index;
            self.wal.save_commit(last.index);
            self.wal.sync()?;
        }

        Ok(())
    }

    fn handle_input(
        &mut self,
        input: ReplicaInput,
        output: &mut ReplicaOutput,
    ) -> Result<(), ReplicaError> {
        match input {
            ReplicaInput::Tick => {
                self.ticks += 1;
                self.node.tick();
                self.expire_requests(output);
                self.expire_log();
                self.remove_leaving_members();
            }
            ReplicaInput::Message(bytes) => self.receive(&bytes),
            ReplicaInput::SnapshotReceived(entry_id, members, bytes) => {
                self.received_snapshot = Some((entry_id, members));
                self.receive(&bytes);
            }
            ReplicaInput::Propose(request_id, data) => {
                self.track_request(request_id);
                self.enqueue_proposal(request_id, QueuedProposal::Operation(data), output);
            }
            ReplicaInput::ProposeAsLeader(request_id, term, data) => {
                let data = envelope(self.id, request_id, ENVELOPE_OPERATION, &data);
                let is_leader = self.node.is_leader() && self.node.term() == term;
                if is_leader && self.node.propose(data).is_ok() {
                    self.track_request(request_id);
                    self.proposed.push_back((term, request_id));
                } else {
                    output.failed.push((request_id, RequestError::NotLeader));
                }
            }
            ReplicaInput::Change(request_id, change) => match self.validate_change(&change) {
                Ok(()) => {
                    self.track_request(request_id);
                    self.enqueue_proposal(request_id, QueuedProposal::Change(change), output);
                }
                Err(error) => output.failed.push((request_id, error)),
            },
            ReplicaInput::Read(request_id) => {
                self.track_request(request_id);
                self.reads.next.push(request_id);
            }
            ReplicaInput::Transfer(to) => self.node.transfer_leader(to),
            ReplicaInput::TransferToBest => {
                if let Some(transferee) = self.transferee() {
                    self.node.transfer_leader(transferee);
                }
            }
            ReplicaInput::TransferToAnyOf(voters) => self.transfer_to_any_of(voters),
            ReplicaInput::Unreachable(id) => self.node.report_unreachable(id),
            ReplicaInput::SnapshotSent(id, delivered) => self.node.report_snapshot(id, delivered),
            ReplicaInput::Snapshot(entry_id) => self.node.set_snapshot(entry_id),
            ReplicaInput::Release(entry_id) => self.wal.release(entry_id.index)?,
        }

        Ok(())
    }

    fn receive(&mut self, bytes: &Bytes) {
        // Raft tolerates message loss, so an unusable message can be dropped.
        match self.node.receive(bytes) {
            Ok(from) => drop(self.last_contact.insert(from, self.ticks)),
            Err(error) => tracing::debug!(%error, "dropping invalid Raft message"),
        }
    }

    fn track_request(&mut self, request_id: u64) {
        let deadline = self.ticks + REQUEST_TIMEOUT_TICKS;
        self.pending.insert(request_id, deadline);
        self.deadlines.push_back((deadline, request_id));
    }

    fn expire_requests(&mut self, output: &mut ReplicaOutput) {
        while self.deadlines.front().is_some_and(|(deadline, _)| *deadline <= self.ticks) {
            let Some((_, request_id)) = self.deadlines.pop_front() else { break };
            if self.pending.remove(&request_id).is_some() {
                output.failed.push((request_id, RequestError::Timeout));
            }
        }

        let pending = &self.pending;
        self.queued.retain(|(request_id, _)| pending.contains_key(request_id));
    }

    fn enqueue_proposal(
        &mut self,
        request_id: u64,
        queued: QueuedProposal,
        output: &mut ReplicaOutput,
    ) {
        if self.queued.len() >= QUEUED_PROPOSALS_MAX {
            self.pending.remove(&request_id);
            output.failed.push((request_id, RequestError::TooMany));
            return;
        }

        self.queued.push_back((request_id, queued));
        if self.queued.len() == 1 {
            self.propose_queued(output);
        }
    }

    /// Proposes queued requests in order, stopping at the first one that Raft drops.
    fn propose_queued(&mut self, output: &mut ReplicaOutput) {
        while let Some((request_id, queued)) = self.queued.pop_front() {
            let proposed = match &queued {
                QueuedProposal::Operation(data) => {
                    self.node.propose(envelope(self.id, request_id, ENVELOPE_OPERATION, data))
                }
                QueuedProposal::Change(change) => match self.validate_change(change) {
                    Ok(()) => self.propose_change(request_id, change),
                    Err(error) => {
                        self.pending.remove(&request_id);
                        output.failed.push((request_id, error));
                        continue;
                    }
                },
            };

            if proposed.is_err() {
                self.queued.push_front((request_id, queued));
                return;
            }
            self.proposed.push_back((self.node.term(), request_id));
        }
    }

    fn propose_change(
        &mut self,
        request_id: u64,
        change: &MembershipChange,
    ) -> Result<(), RaftNodeError> {
        let data = envelope(self.id, request_id, ENVELOPE_MEMBER_CHANGE, &change.encode_to_vec());
        match self.members.raft_changes(change)[..] {
            [] => self.node.propose(data),
            ref conf_changes => self.node.propose_conf_change(conf_changes, data),
        }
    }

    /// On the leader, finishes a joint change one step per tick. A leaving leader transfers
    /// leadership. Other leaving members are removed once a quorum of the remaining voters has
    /// persisted the commit.
    fn remove_leaving_members(&mut self) {
        let Some(leaving_id) = self.members.leaving.first().copied() else { return };
        if self.members.is_joint() || !self.node.is_leader() {
            return;
        }

        if self.members.leaving.contains(&self.id) {
            if let Some(transferee) = self.transferee() {
                self.node.transfer_leader(transferee);
            }
            return;
        }

        let voters = self.members.voters();
        let informed =
            voters.iter().filter(|id| self.node.known_committed(**id) >= self.last_conf_index);

        if informed.count() >= quorum(voters.len()) {
            let change = MembershipChange::from_ops([MemberOp::Remove(leaving_id)]).encode_to_vec();

            // No request waits for this. If it is dropped, the next tick retries.
            let _retried_next_tick = self.node.propose_conf_change(
                &[RoleChange::Removed(leaving_id)],
                envelope(0, 0, ENVELOPE_MEMBER_CHANGE, &change),
            );
        }
    }

    /// Returns whether a member was heard from within the election timeout.
    #[must_use]
    pub fn is_active(&self, id: u64) -> bool {
        let is_recent = |at: &u64| self.ticks < at + ELECTION_TICKS as u64;
        id == self.id || self.last_contact.get(&id).is_some_and(is_recent)
    }

    /// Checks that a change preserves the quorum, following etcd's strict reconfiguration check.
    fn validate_change(&self, change: &MembershipChange) -> Result<(), RequestError> {
        let mut new_members = self.members.clone();
        new_members.apply(change)?;

        if change.ops().all(|op| matches!(op, MemberOp::Publish(_))) {
            return Ok(());
        }
        if !self.node.is_leader() {
            return Err(RequestError::NotLeader);
        }

        // A learner must have caught up before it is promoted.
        let in_sync =
            |id: &u64| self.node.matched(*id) * 100 >= self.node.matched(self.id) * IN_SYNC_PERCENT;
        let mut promoted = change.ops().filter_map(|op| match op {
            MemberOp::Promote(id) => Some(id),
            _ => None,
        });

        if !promoted.all(in_sync) {
            return Err(MemberError::LearnerNotReady.into());
        }

        let voters = self.members.voters();
        let remaining = new_members.voters();
        let single_step = change.steps.len() == 1;
        let adds_voter = remaining.iter().any(|id| self.members.get(*id).is_none());
        let removed_voters: Vec<&u64> =
            voters.iter().filter(|id| !remaining.contains(id)).collect();

        if !adds_voter && removed_voters.is_empty() {
            return Ok(());
        }

        // A member has started once it has published its name.
        let is_started = |id: &&u64| self.members.get(**id).is_some_and(|m| !m.name.is_empty());
        let started_count = remaining.iter().filter(is_started).count();

        // etcd allows adding a second member to a single one, although the quorum then needs both.
        let is_second_member = single_step && adds_voter && voters.len() == 1 && started_count == 1;
        if !is_second_member && started_count < quorum(remaining.len()) {
            return Err(MemberError::NotEnoughStarted.into());
        }

        let active = remaining.iter().filter(|id| self.is_active(**id)).count();
        let healthy = match removed_voters[..] {
            // Adding a voter requires all voters to be active. Removing an inactive one is always
            // safe.
            _ if single_step && adds_voter => voters.iter().all(|id| self.is_active(*id)),
            [removed_id] if single_step && !self.is_active(*removed_id) => true,
            _ => active >= quorum(remaining.len()),
        };
        if healthy { Ok(()) } else { Err(MemberError::Unhealthy.into()) }
    }

    /// Raft drops proposals during a transfer, so none starts that would have to wait.
    fn transfer_to_any_of(&mut self, voters: Vec<u64>) {
        let is_ready =
            |id: &u64| self.is_active(*id) && self.node.matched(*id) >= self.node.committed();
        if self.node.is_leader()
            && let Some(transferee) = voters.into_iter().find(is_ready)
        {
            self.node.transfer_leader(transferee);
        }
    }

    /// Returns the active voter with the highest match index, if this member is the leader.
    fn transferee(&self) -> Option<u64> {
        let node = &self.node;
        let others = self.members.voters().into_iter();
        let candidates =
            others.filter(|id| *id != self.id && node.is_leader() && self.is_active(*id));
        candidates.max_by_key(|id| node.matched(*id))
    }

    /// Hands committed entries to the apply loop, matched with their pending requests.
    fn deliver_committed(
        &mut self,
        entries: Vec<Entry>,
        output: &mut ReplicaOutput,
    ) -> Result<(), ReplicaError> {
        let mut committed = Vec::new();
        for entry in entries {
            let entry_id = EntryId { index: entry.index, term: entry.term };
            let (request_id, payload) = self.read_entry(entry)?;
            let request_id =
                request_id.filter(|request_id| self.pending.remove(request_id).is_some());
            self.delivered_index = entry_id.index;
            committed.push(CommittedEntry { entry_id, request_id, payload });
        }

        if let Some(last) = committed.last() {
            self.fail_stale_proposals(last.entry_id.term, output);
            output.work.push(ApplyTask::Apply(committed));
        }

        Ok(())
    }

    /// Fails proposals from terms before `term`. Any that survived would have committed before this
    /// term's first entry.
    fn fail_stale_proposals(&mut self, term: u64, output: &mut ReplicaOutput) {
        while let Some((proposal_term, request_id)) = self.proposed.front().copied() {
            let is_pending = self.pending.contains_key(&request_id);
            if is_pending && proposal_term >= term {
                return;
            }

            self.proposed.pop_front();
            if is_pending {
                self.pending.remove(&request_id);
                output.failed.push((request_id, RequestError::LeaderLost));
            }
        }
    }

    fn read_entry(&mut self, entry: Entry) -> Result<(Option<u64>, EntryPayload), ReplicaError> {
        let DecodedEntry { payload, origin, request_id } = decode_entry(&entry, &mut self.members)?;
        if entry.kind != EntryKind::Operation && matches!(payload, EntryPayload::Members(Ok(_))) {
            self.node.apply_conf_change(&entry)?;
        }
        Ok((request_id.filter(|_| origin == self.id), payload))
    }

    /// Sends a `ReadIndex` request for the waiting reads, unless a current one is in flight.
    fn request_read_index(&mut self) {
        let reads = &mut self.reads;
        let node = &mut self.node;
        let leader = (node.leader(), node.term());

        let is_stale = |&(_, sent_at, leader_at_send): &(u64, u64, (u64, u64))| {
            // The request timed out, or the leader has changed.
            self.ticks >= sent_at + READ_RETRY_TICKS || leader_at_send != leader
        };

        if reads.in_flight.as_ref().is_some_and(is_stale) {
            reads.in_flight = None;
        }

        if reads.in_flight.is_none() && node.can_read_index() {
            reads.batched.append(&mut reads.next);
            let pending = &self.pending;
            reads.batched.retain(|request_id| pending.contains_key(request_id));

            if !reads.batched.is_empty() {
                reads.last_request_id = reads.last_request_id.wrapping_add(1);
                reads.in_flight = Some((reads.last_request_id, self.ticks, leader));
                node.read_index(reads.last_request_id);
            }
        }
    }

    fn confirm_reads(&mut self, read_states: &[node::ReadState]) {
        for &node::ReadState { read_id, index } in read_states {
            // The response to an older request is too stale for reads that joined the newer one.
            if self.reads.in_flight.is_some_and(|(in_flight_id, ..)| in_flight_id == read_id) {
                self.reads.in_flight = None;
                self.reads.confirmed.push_back((index, std::mem::take(&mut self.reads.batched)));
            }
        }
    }

    /// Drops the in-memory entries that were applied a whole expiry period ago.
    fn expire_log(&mut self) {
        if self.ticks.is_multiple_of(LOG_EXPIRY_TICKS) {
            self.node.compact(self.expiring_index);
            self.expiring_index = self.delivered_index;
        }
    }

    /// Drops in-memory entries that no follower needs, or that a snapshot serves better.
    fn compact_log(&mut self) {
        if self.node.is_sole_member() {
            self.node.compact(self.delivered_index);
            return;
        }

        let node::LogSize { entries, bytes } = self.node.log_size();
        let surplus = entries.saturating_sub(CATCH_UP_ENTRIES);
        if surplus > CATCH_UP_ENTRIES / 10 {
            self.node.compact(self.delivered_index.saturating_sub(CATCH_UP_ENTRIES as u64));
        } else if bytes > CATCH_UP_BYTES {
            self.node.compact(self.delivered_index.saturating_sub(entries as u64 / 2));
        }
    }
}

/// The meaning of a committed entry.
pub(crate) struct DecodedEntry {
    pub(crate) payload: EntryPayload,
    /// The ID of the member that proposed the entry, or 0 for Raft's own entries.
    origin: u64,
    /// The proposer's request ID.
    request_id: Option<u64>,
}

/// Decodes a committed entry. A membership change is applied to `members`.
pub(crate) fn decode_entry(
    entry: &Entry,
    members: &mut Membership,
) -> Result<DecodedEntry, ReplicaError> {
    let index = entry.index;
    let mut data = match entry.kind {
        EntryKind::Operation => entry.data.clone(),
        EntryKind::ConfChange | EntryKind::ConfChangeV2 => node::conf_change_context(entry)?,
    };

    if data.is_empty() {
        let payload = if entry.kind == EntryKind::Operation {
            EntryPayload::Noop
        } else {
            members.leave_joint();
            EntryPayload::Members(Ok(members.clone()))
        };
        return Ok(DecodedEntry { payload, origin: 0, request_id: None });
    }
    if data.len() < ENVELOPE_BYTES {
        return Err(ReplicaError::Entry(index));
    }

    let origin = data.get_u64_le();
    let request_id = data.get_u64_le();
    let payload = match data.get_u8() {
        ENVELOPE_OPERATION => EntryPayload::Operation(data),
        kind @ (ENVELOPE_MEMBER_STEP | ENVELOPE_MEMBER_CHANGE) => {
            let change = if kind == ENVELOPE_MEMBER_STEP {
                MembershipStep::decode(data).map(|step| MembershipChange { steps: vec![step] })
            } else {
                MembershipChange::decode(data)
            };

            let change = change.map_err(|_| ReplicaError::Entry(index))?;
            EntryPayload::Members(members.apply(&change).map(|()| members.clone()))
        }
        _ => return Err(ReplicaError::Entry(index)),
    };
    Ok(DecodedEntry { payload, origin, request_id: Some(request_id) })
}

fn quorum(voters: usize) -> usize {
    voters / 2 + 1
}

/// Builds an entry's payload: proposer ID, request ID, type byte and body.
fn envelope(origin: u64, request_id: u64, kind: u8, body: &[u8]) -> Vec<u8> {
    let mut data = Vec::with_capacity(ENVELOPE_BYTES + body.len());
    data.extend_from_slice(&origin.to_le_bytes());
    data.extend_from_slice(&request_id.to_le_bytes());
    data.push(kind);
    data.extend_from_slice(body);

    data
}

#[cfg(test)]
mod tests;
