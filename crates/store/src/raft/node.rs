//! A wrapper around the `raft` crate's `RawNode`. Turns inputs into entries to persist, messages to
//! send and entries to apply.
//!
//! This is the only module that uses `raft` types. It does no I/O and reads no clock.

use std::cell::Cell;
use std::collections::VecDeque;

use bytes::Bytes;
use protobuf::Message as _;
use raft::eraftpb::{
    ConfChangeSingle, ConfChangeTransition, ConfChangeType, ConfChangeV2, ConfState,
    Entry as RaftEntry, EntryType, HardState, Message, MessageType, Snapshot,
};
use raft::{
    GetEntriesContext, INVALID_ID, RaftState, RawNode, SnapshotStatus, StateRole, Storage,
    StorageError,
};

use crate::entry::EntryId;
use crate::membership::{RaftConfiguration, RoleChange};
use crate::storage::wal::{Entry, EntryKind, RaftHardState};

/// Ticks after a leader's last message during which a follower ignores candidates. It campaigns
/// itself before twice as many have passed.
pub const ELECTION_TICKS: usize = 10;
const HEARTBEAT_TICKS: usize = 1;

/// Maximum bytes of entries in one append message.
const MESSAGE_BYTES_MAX: u64 = 1 << 20;

/// Maximum number of in-flight append messages per follower.
const IN_FLIGHT_MAX: usize = 256;

/// Bytes of committed entries that are applied in one round, for example while the WAL is replayed.
const APPLY_BYTES_MAX: u64 = 8 << 20;

/// Maximum bytes of uncommitted entries that a leader accepts.
const UNCOMMITTED_BYTES_MAX: u64 = 256 << 20;

/// The state from which a Raft node starts.
#[derive(Debug, Clone, Default)]
pub struct RaftStartState {
    /// This member's ID.
    pub id: u64,
    /// The voters and learners.
    pub conf: RaftConfiguration,
    /// The persisted hard state.
    pub hard_state: RaftHardState,
    /// The entry preceding the first retained one.
    pub log_start: EntryId,
    /// The retained entries.
    pub entries: Vec<Entry>,
    /// The applied index.
    pub applied: u64,
}

/// A Raft message to another member.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct OutgoingMessage {
    /// The recipient's ID.
    pub to: u64,
    /// The encoded message.
    pub bytes: Bytes,
    /// The snapshot to transfer before the message.
    pub snapshot: Option<EntryId>,
}

/// The work from one Raft `Ready`. The entries, hard state and snapshot must be durable before
/// `on_persisted` is called. Messages may be sent earlier.
#[derive(Debug, Default)]
pub struct RaftReady {
    /// Messages that may be sent immediately.
    pub messages: Vec<OutgoingMessage>,
    /// A snapshot to install, which discards all existing entries.
    pub snapshot: Option<EntryId>,
    /// Entries to append to the WAL.
    pub entries: Vec<Entry>,
    /// The hard state to write to the WAL.
    pub hard_state: Option<RaftHardState>,
    /// Committed entries to apply, in order.
    pub committed: Vec<Entry>,
    /// `ReadIndex` results.
    pub reads: Vec<ReadState>,
}

/// The result of a `ReadIndex` request.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct ReadState {
    /// The ID of the request.
    pub read_id: u64,
    /// The log index that must be applied before the read.
    pub index: u64,
}

/// The size of the in-memory log.
#[derive(Debug, Clone, Copy)]
pub struct LogSize {
    /// The number of entries.
    pub entries: usize,
    /// Their total size.
    pub bytes: usize,
}

/// The work that follows once a `Ready` is durable.
#[derive(Debug, Default)]
pub struct PersistedReady {
    /// Messages that may now be sent.
    pub messages: Vec<OutgoingMessage>,
    /// Committed entries to apply, in order.
    pub committed: Vec<Entry>,
}

/// An error from the Raft core.
#[derive(Debug, thiserror::Error)]
pub enum RaftNodeError {
    /// The proposal was dropped, for example because there is no leader.
    #[error("etcdserver: no leader")]
    Dropped,
    /// Raft rejected the input.
    #[error("raft: {0}")]
    Raft(raft::Error),
    /// A Raft message or entry could not be decoded.
    #[error("raft: {0}")]
    Encoding(#[from] protobuf::ProtobufError),
}

impl From<raft::Error> for RaftNodeError {
    fn from(error: raft::Error) -> Self {
        match error {
            raft::Error::ProposalDropped => Self::Dropped,
            other => Self::Raft(other),
        }
    }
}

/// One member's Raft state.
pub struct RaftNode {
    raw: RawNode<MemoryStorage>,
    ready: Option<raft::Ready>,
}

impl RaftNode {
    /// Resumes from persisted state. A sole voter campaigns immediately.
    ///
    /// # Errors
    /// Fails if Raft rejects the initial state, which is a bug.
    pub fn new(start: RaftStartState) -> Result<Self, RaftNodeError> {
        let is_sole_voter = start.conf.voters == [start.id] && start.conf.outgoing.is_empty();
        let config = raft::Config {
            id: start.id,
            election_tick: ELECTION_TICKS,
            heartbeat_tick: HEARTBEAT_TICKS,
            applied: start.applied,
            max_size_per_msg: MESSAGE_BYTES_MAX,
            max_inflight_msgs: IN_FLIGHT_MAX,
            max_uncommitted_size: UNCOMMITTED_BYTES_MAX,
            max_committed_size_per_ready: APPLY_BYTES_MAX,
            check_quorum: true,
            pre_vote: true,
            ..Default::default()
        };

        let logger = slog::Logger::root(slog::Discard, slog::o!());
        let raw = RawNode::new(&config, MemoryStorage::new(start), &logger)?;
        let mut node = Self { raw, ready: None };
        node.stagger_election_timeout();

        if is_sole_voter {
            node.raw.campaign()?;
        }

        Ok(node)
    }

    /// Advances Raft's logical clock by one tick.
    pub fn tick(&mut self) {
        self.raw.tick();
        self.stagger_election_timeout();
    }

    /// Processes a message from a peer and returns the sender's ID.
    ///
    /// # Errors
    /// Fails if it is malformed or from an unknown member. Raft tolerates the loss.
    pub fn receive(&mut self, bytes: &Bytes) -> Result<u64, RaftNodeError> {
        let message = Message::parse_from_carllerche_bytes(bytes)?;
        let from = message.from;
        self.raw.step(message)?;
        self.stagger_election_timeout();
        Ok(from)
    }

    /// Proposes an entry. A follower forwards it to the leader.
    ///
    /// # Errors
    /// Fails if there is no leader or it is not accepting proposals.
    pub fn propose(&mut self, data: Vec<u8>) -> Result<(), RaftNodeError> {
        Ok(self.raw.propose(Vec::new(), data)?)
    }

    /// Proposes a configuration change with `data` as its context. Several changes at once use
    /// joint consensus, which the leader leaves automatically.
    ///
    /// # Errors
    /// Fails if this member is not the leader or another change is pending.
    pub fn propose_conf_change(
        &mut self,
        role_changes: &[RoleChange],
        data: Vec<u8>,
    ) -> Result<(), RaftNodeError> {
        let raft = &self.raw.raft;
        let is_joint = !raft.prs().conf().to_conf_state().voters_outgoing.is_empty();
        if !self.is_leader() || raft.has_pending_conf() || is_joint {
            return Err(RaftNodeError::Dropped);
        }

        let changes: Vec<ConfChangeSingle> = role_changes.iter().map(to_conf_change).collect();
        let change = ConfChangeV2 {
            transition: ConfChangeTransition::Auto,
            changes: changes.into(),
            context: data.into(),
            ..Default::default()
        };
        Ok(self.raw.propose_conf_change(Vec::new(), change)?)
    }

    /// Applies a committed configuration change.
    ///
    /// # Errors
    /// Fails if it conflicts with the configuration, which the proposer has already checked.
    pub fn apply_conf_change(&mut self, entry: &Entry) -> Result<(), RaftNodeError> {
        let change = ConfChangeV2::parse_from_carllerche_bytes(&entry.data)?;
        let conf = self.raw.apply_conf_change(&change)?;
        self.raw.mut_store().conf_history.push_back((entry.index, conf));
        Ok(())
    }

    /// Starts a `ReadIndex` request.
    pub fn read_index(&mut self, id: u64) {
        // The leader distinguishes requests only by this context, so include our member ID.
        self.raw.read_index([self.raw.raft.id, id].map(u64::to_le_bytes).concat());
    }

    /// Transfers leadership to another member once it is up to date.
    pub fn transfer_leader(&mut self, to: u64) {
        self.raw.transfer_leader(to);
    }

    /// Reports that a member is unreachable.
    pub fn report_unreachable(&mut self, id: u64) {
        self.raw.report_unreachable(id);
    }

    /// Reports whether a snapshot reached a member.
    pub fn report_snapshot(&mut self, id: u64, delivered: bool) {
        let status = if delivered { SnapshotStatus::Finish } else { SnapshotStatus::Failure };
        self.raw.report_snapshot(id, status);

        if !delivered {
            // The file may have been deleted, so request a new snapshot.
            self.raw.mut_store().latest_snapshot = None;
        }
    }

    /// Makes a snapshot file available for lagging members.
    pub fn set_snapshot(&mut self, entry_id: EntryId) {
        self.raw.mut_store().latest_snapshot = Some(entry_id);
    }

    /// Returns and clears the flag that a member needs a newer snapshot.
    #[must_use]
    pub fn take_snapshot_request(&mut self) -> bool {
        self.raw.store().snapshot_requested.take()
    }

    /// Returns the pending work, if any. Call `on_persisted` after writing it.
    pub fn next_ready(&mut self) -> Option<RaftReady> {
        if self.ready.is_some() || !self.raw.has_ready() {
            return None;
        }

        let mut ready = self.raw.ready();
        let entries = ready.take_entries();
        let mut work = RaftReady {
            messages: encode_messages(ready.take_messages()),
            snapshot: None,
            entries: entries.iter().map(from_raft).collect(),
            hard_state: ready.hs().map(from_raft_hard_state),
            committed: ready.take_committed_entries().iter().map(from_raft).collect(),
            reads: ready.take_read_states().iter().map(parse_read_state).collect(),
        };

        let store = self.raw.mut_store();
        let snapshot = ready.snapshot().get_metadata();
        if snapshot.index > 0 {
            work.snapshot = Some(EntryId { index: snapshot.index, term: snapshot.term });
            store.restore(snapshot.index, snapshot.term, snapshot.get_conf_state().clone());
        }

        store.append(entries);
        if let Some(hs) = ready.hs() {
            store.hard_state = hs.clone();
        }

        self.ready = Some(ready);
        Some(work)
    }

    /// Reports that the last `Ready` is durable. Configuration changes from it and from the result
    /// must be applied before `advance_apply`.
    pub fn on_persisted(&mut self) -> PersistedReady {
        let Some(mut ready) = self.ready.take() else { return PersistedReady::default() };
        let raft = &mut self.raw.raft;
        if raft.state == StateRole::Leader && raft.prs().get(raft.id).is_none() {
            // The leader removed itself during the write. Raft would look up its missing progress.
            raft.become_follower(raft.term, raft::INVALID_ID);
        }

        let mut messages = encode_messages(ready.take_persisted_messages());
        let mut light_ready = self.raw.advance_append(ready);
        if let Some(commit) = light_ready.commit_index() {
            self.raw.mut_store().hard_state.commit = commit;
        }

        messages.extend(encode_messages(light_ready.take_messages()));
        let committed = light_ready.take_committed_entries().iter().map(from_raft).collect();
        PersistedReady { messages, committed }
    }

    /// Reports that all committed entries were handed to the state machine.
    pub fn advance_apply(&mut self) {
        self.raw.advance_apply();
        self.stagger_election_timeout();
    }

    /// Drops entries up to `index` from memory.
    pub fn compact(&mut self, index: u64) {
        self.raw.mut_store().compact(index);
    }

    /// Returns the number and total bytes of the entries in memory.
    #[must_use]
    pub fn log_size(&self) -> LogSize {
        let store = self.raw.store();
        LogSize { entries: store.entries.len(), bytes: store.bytes }
    }

    /// Returns whether this member is the leader.
    #[must_use]
    pub fn is_leader(&self) -> bool {
        self.raw.raft.state == StateRole::Leader
    }

    /// Returns whether this member is the leader and the only member.
    #[must_use]
    pub fn is_sole_member(&self) -> bool {
        let progress = self.raw.raft.prs();
        progress.is_singleton() && progress.iter().count() == 1 && self.is_leader()
    }

    /// Returns the known leader's ID, or 0 if there is none.
    #[must_use]
    pub fn leader(&self) -> u64 {
        self.raw.raft.leader_id
    }

    /// Returns whether `ReadIndex` can be served. A leader must first commit an entry in its term.
    #[must_use]
    pub fn can_read_index(&self) -> bool {
        let raft = &self.raw.raft;
        if self.is_leader() { raft.commit_to_current_term() } else { raft.leader_id != INVALID_ID }
    }

    /// Returns a member's match index. Meaningful only on the leader.
    #[must_use]
    pub fn matched(&self, id: u64) -> u64 {
        self.raw.raft.prs().get(id).map_or(0, |progress| progress.matched)
    }

    /// Returns the commit index that a member has reported. Meaningful only on the leader.
    #[must_use]
    pub fn known_committed(&self, id: u64) -> u64 {
        self.raw.raft.prs().get(id).map_or(0, |progress| progress.committed_index)
    }

    /// The current term.
    #[must_use]
    pub fn term(&self) -> u64 {
        self.raw.raft.term
    }

    /// The last entry known to be committed.
    #[must_use]
    pub fn committed(&self) -> u64 {
        self.raw.raft.raft_log.committed
    }

    /// Replaces Raft's random election timeout, with which two voters can campaign at once and split
    /// the vote. Voters take turns in the order of their IDs, and each term starts with the next.
    fn stagger_election_timeout(&mut self) {
        let raft = &mut self.raw.raft;
        let voters = raft.prs().conf().voters().ids();
        let count = voters.len().max(2);
        let position = voters.iter().filter(|id| *id < raft.id).count();
        let first = usize::try_from(raft.term % count as u64).unwrap_or(0);
        let turn = (position + count - first) % count;

        // Members do not tick in step, so the others ignore a candidate for up to one more tick.
        let earliest = ELECTION_TICKS + 1;
        let latest = 2 * ELECTION_TICKS - 1;
        raft.set_randomized_election_timeout(earliest + (latest - earliest) * turn / (count - 1));
    }
}

/// Returns the context of a configuration change. It is empty for the entry that leaves joint
/// consensus.
///
/// # Errors
/// Fails if the entry cannot be decoded.
pub fn conf_change_context(entry: &Entry) -> Result<Bytes, RaftNodeError> {
    Ok(ConfChangeV2::parse_from_carllerche_bytes(&entry.data)?.context)
}

/// Returns the snapshot that a message refers to, if any.
///
/// # Errors
/// Fails if the message cannot be decoded.
pub fn snapshot_of(message: &Bytes) -> Result<Option<EntryId>, RaftNodeError> {
    let message = Message::parse_from_carllerche_bytes(message)?;
    Ok(snapshot_id(&message))
}

fn snapshot_id(message: &Message) -> Option<EntryId> {
    let metadata = message.get_snapshot().get_metadata();
    let is_snapshot = message.get_msg_type() == MessageType::MsgSnapshot;
    is_snapshot.then_some(EntryId { index: metadata.index, term: metadata.term })
}

fn to_conf_change(change: &RoleChange) -> ConfChangeSingle {
    let (change_type, node_id) = match *change {
        RoleChange::Voter(id) => (ConfChangeType::AddNode, id),
        RoleChange::Learner(id) => (ConfChangeType::AddLearnerNode, id),
        RoleChange::Removed(id) => (ConfChangeType::RemoveNode, id),
    };
    ConfChangeSingle { change_type, node_id, ..Default::default() }
}

fn encode_messages(messages: Vec<Message>) -> Vec<OutgoingMessage> {
    let encode = |message: Message| {
        let snapshot = snapshot_id(&message);
        // Encoding fails only on missing required fields, and Raft messages have none.
        let bytes = message.write_to_bytes().unwrap_or_default();
        OutgoingMessage { to: message.to, bytes: bytes.into(), snapshot }
    };
    messages.into_iter().filter(|message| message.to != INVALID_ID).map(encode).collect()
}

/// The context holds the member ID and then the request ID, 8 bytes each.
fn parse_read_state(state: &raft::ReadState) -> ReadState {
    let mut id = [0; 8];
    id.iter_mut().zip(state.request_ctx.iter().skip(8)).for_each(|(to, from)| *to = *from);
    ReadState { read_id: u64::from_le_bytes(id), index: state.index }
}

fn from_raft_hard_state(hs: &HardState) -> RaftHardState {
    RaftHardState { term: hs.term, vote: hs.vote, commit: hs.commit }
}

fn from_raft(entry: &RaftEntry) -> Entry {
    let kind = match entry.entry_type {
        EntryType::EntryNormal => EntryKind::Operation,
        EntryType::EntryConfChange => EntryKind::ConfChange,
        EntryType::EntryConfChangeV2 => EntryKind::ConfChangeV2,
    };
    Entry { term: entry.term, index: entry.index, kind, data: entry.data.clone() }
}

fn to_raft(entry: Entry) -> RaftEntry {
    let entry_type = match entry.kind {
        EntryKind::Operation => EntryType::EntryNormal,
        EntryKind::ConfChange => EntryType::EntryConfChange,
        EntryKind::ConfChangeV2 => EntryType::EntryConfChangeV2,
    };

    RaftEntry {
        entry_type,
        term: entry.term,
        index: entry.index,
        data: entry.data,
        ..Default::default()
    }
}

/// The in-memory tail of the log, which implements `raft::Storage`.
struct MemoryStorage {
    hard_state: HardState,
    /// Configurations with the index at which each took effect, oldest first. The first covers the
    /// oldest retained entry.
    conf_history: VecDeque<(u64, ConfState)>,
    /// Index and term of the entry preceding the first retained one.
    log_start: (u64, u64),
    entries: VecDeque<RaftEntry>,
    bytes: usize,
    /// The latest snapshot available for sending.
    latest_snapshot: Option<EntryId>,
    /// Whether Raft asked for a newer snapshot.
    snapshot_requested: Cell<bool>,
}

impl MemoryStorage {
    fn new(start: RaftStartState) -> Self {
        let EntryId { index: start_index, term: start_term } = start.log_start;
        let mut hard_state = HardState {
            term: start.hard_state.term,
            vote: start.hard_state.vote,
            commit: start.hard_state.commit.max(start_index).max(start.applied),
            ..Default::default()
        };

        let entries: VecDeque<RaftEntry> = start
            .entries
            .into_iter()
            .filter(|entry| entry.index > start_index)
            .map(to_raft)
            .collect();
        let last = entries.back().map_or((start_index, start_term), |e| (e.index, e.term));
        hard_state.commit = hard_state.commit.min(last.0);
        hard_state.term = hard_state.term.max(last.1);

        let RaftConfiguration { voters, outgoing, learners, learners_next } = start.conf;
        let conf = ConfState {
            auto_leave: !outgoing.is_empty(),
            voters,
            voters_outgoing: outgoing,
            learners,
            learners_next,
            ..Default::default()
        };

        let bytes = entries.iter().map(|entry| entry.data.len()).sum();
        Self {
            hard_state,
            conf_history: [(start.applied, conf)].into(),
            log_start: (start_index, start_term),
            entries,
            bytes,
            latest_snapshot: None,
            snapshot_requested: Cell::new(false),
        }
    }

    fn restore(&mut self, index: u64, term: u64, conf: ConfState) {
        self.entries.clear();
        self.bytes = 0;
        self.log_start = (index, term);
        self.conf_history = [(index, conf)].into();
        self.latest_snapshot = None;
        self.hard_state.commit = self.hard_state.commit.max(index);
    }

    fn append(&mut self, entries: Vec<RaftEntry>) {
        for entry in entries {
            while self.entries.back().is_some_and(|last| last.index >= entry.index) {
                self.bytes -= self.entries.pop_back().map_or(0, |last| last.data.len());
            }
            self.bytes += entry.data.len();
            self.entries.push_back(entry);
        }
    }

    fn compact(&mut self, index: u64) {
        while self.entries.front().is_some_and(|first| first.index <= index) {
            if let Some(first) = self.entries.pop_front() {
                self.bytes -= first.data.len();
                self.log_start = (first.index, first.term);
            }
        }

        while self.conf_history.get(1).is_some_and(|(from, _)| *from <= self.log_start.0) {
            self.conf_history.pop_front();
        }
    }

    fn last(&self) -> u64 {
        self.log_start.0 + self.entries.len() as u64
    }

    fn position(&self, index: u64) -> raft::Result<usize> {
        let offset = index.checked_sub(self.log_start.0 + 1);
        let offset = offset.ok_or(raft::Error::Store(StorageError::Compacted))?;
        usize::try_from(offset).map_err(|_| raft::Error::Store(StorageError::Unavailable))
    }

    /// Returns the configuration in effect after entry `index`, if known.
    fn conf_at(&self, index: u64) -> Option<ConfState> {
        self.conf_history
            .iter()
            .rev()
            .find(|(from, _)| *from <= index)
            .map(|(_, conf)| conf.clone())
    }
}

impl Storage for MemoryStorage {
    fn initial_state(&self) -> raft::Result<RaftState> {
        let conf = self.conf_history.back().map(|(_, conf)| conf.clone()).unwrap_or_default();
        Ok(RaftState { hard_state: self.hard_state.clone(), conf_state: conf })
    }

    fn entries(
        &self,
        low: u64,
        high: u64,
        max_size: impl Into<Option<u64>>,
        _context: GetEntriesContext,
    ) -> raft::Result<Vec<RaftEntry>> {
        let from = self.position(low)?;
        let to = self.position(high)?;
        if to > self.entries.len() {
            return Err(raft::Error::Store(StorageError::Unavailable));
        }

        let mut entries: Vec<RaftEntry> = self.entries.range(from..to).cloned().collect();
        raft::util::limit_size(&mut entries, max_size.into());
        Ok(entries)
    }

    fn term(&self, index: u64) -> raft::Result<u64> {
        if index == self.log_start.0 {
            return Ok(self.log_start.1);
        }
        let entry = self.entries.get(self.position(index)?);
        entry.map(|e| e.term).ok_or(raft::Error::Store(StorageError::Unavailable))
    }

    fn first_index(&self) -> raft::Result<u64> {
        Ok(self.log_start.0 + 1)
    }

    fn last_index(&self) -> raft::Result<u64> {
        Ok(self.last())
    }

    /// Returns snapshot metadata for a lagging member. The transport sends the file separately.
    fn snapshot(&self, request_index: u64, to: u64) -> raft::Result<Snapshot> {
        let is_recent_enough = |entry_id: &EntryId| {
            entry_id.index >= request_index && entry_id.index >= self.log_start.0
        };

        let candidate = self
            .latest_snapshot
            .filter(is_recent_enough)
            .and_then(|entry_id| Some((entry_id, self.conf_at(entry_id.index)?)));

        // A member ignores a snapshot whose configuration does not include it.
        let includes_peer = |conf: &ConfState| {
            [&conf.voters, &conf.learners, &conf.voters_outgoing].iter().any(|s| s.contains(&to))
        };
        let Some((entry_id, conf)) = candidate.filter(|(_, conf)| includes_peer(conf)) else {
            self.snapshot_requested.set(true);
            return Err(raft::Error::Store(StorageError::SnapshotTemporarilyUnavailable));
        };

        let mut snapshot = Snapshot::default();
        let metadata = snapshot.mut_metadata();
        (metadata.index, metadata.term) = (entry_id.index, entry_id.term);
        metadata.set_conf_state(conf);

        Ok(snapshot)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn single_node(start: RaftStartState) -> RaftNode {
        let conf = RaftConfiguration { voters: vec![1], ..RaftConfiguration::default() };
        RaftNode::new(RaftStartState { id: 1, conf, ..start }).unwrap()
    }

    fn settle(node: &mut RaftNode) -> (Vec<Entry>, Vec<Entry>) {
        let mut written = Vec::new();
        let mut committed = Vec::new();
        while let Some(work) = node.next_ready() {
            written.extend(work.entries);
            committed.extend(work.committed);
            committed.extend(node.on_persisted().committed);
            node.advance_apply();
        }

        (written, committed)
    }

    #[test]
    fn single_node_elects_itself_and_commits() {
        let mut node = single_node(RaftStartState::default());
        settle(&mut node);
        assert!(node.is_leader());
        node.propose(b"x".to_vec()).unwrap();

        let (written, committed) = settle(&mut node);
        assert_eq!(written, committed);
        assert_eq!(committed[0].data, "x");
    }

    /// RUSTSEC-2024-0437: some versions of `protobuf` recurse once per unknown group. `deny.toml`
    /// ignores that advisory because of this test.
    #[test]
    fn deeply_nested_groups_are_rejected_without_a_stack_overflow() {
        // Field 100 with wire type 3, which starts a group.
        const START_UNKNOWN_GROUP: [u8; 2] = [0xa3, 0x06];
        let message = Bytes::from(START_UNKNOWN_GROUP.repeat(1_000_000));

        let result = single_node(RaftStartState::default()).receive(&message);

        assert!(matches!(result, Err(RaftNodeError::Encoding(_))), "{result:?}");
    }

    #[test]
    fn entries_commit_only_after_persisting() {
        let mut node = single_node(RaftStartState::default());
        settle(&mut node);
        node.propose(b"x".to_vec()).unwrap();

        let work = node.next_ready().unwrap();
        assert!(work.committed.is_empty());
        assert_eq!(node.on_persisted().committed.len(), 1);
    }

    #[test]
    fn restarted_node_commits_remaining_entries() {
        let mut node = single_node(RaftStartState::default());
        let (mut log, _) = settle(&mut node);
        for n in 0..3u8 {
            node.propose(vec![n]).unwrap();
        }

        log.extend(settle(&mut node).0);
        let vote = RaftHardState { term: node.term(), vote: 1, commit: 2 };
        let mut node = single_node(RaftStartState {
            entries: log,
            hard_state: vote,
            applied: 2,
            ..RaftStartState::default()
        });

        let (_, committed) = settle(&mut node);
        let data: Vec<&[u8]> = committed.iter().map(|e| e.data.as_ref()).collect();
        assert_eq!(data, [&[1u8][..], &[2], &[]]);
        assert!(node.is_leader());
    }
}
