//! A simulated member: the production replica, state machine, lessor and watcher registry in a
//! single-threaded harness.
//!
//! The harness replaces threads, sockets and the system clock with sequential steps. Injected bugs
//! live here, so production code needs no hooks for them.

use std::collections::BTreeMap;
use std::io;
use std::path::{Path, PathBuf};
use std::time::Duration;

use bytes::Bytes;
use daemon::Disk as _;
use store::apply::{ApplyBatch, StateMachine};
use store::entry::{CommittedEntry, EntryId, EntryPayload};
use store::error::RequestError;
use store::lessor::Lessor;
use store::membership::{Membership, MembershipChange};
use store::mvcc::{Error, Op, Reply, Revision, RevisionEvents};
use store::raft::node::{OutgoingMessage, RaftNode, RaftStartState};
use store::raft::replica::{ApplyTask, Replica, ReplicaInput};
use store::server::recovery::{Recovery, recover};
use store::storage::snapshot;
use store::storage::wal::{self, WalSizes};
use store::watch::{WatchSpec, WatcherRegistry};
use testkit::sim::{PowerLoss, Rng, SimDisk};
use wire::etcdserverpb::{
    LeaseRevokeRequest, Member as ClusterMember, RangeRequest, RangeResponse,
};
use wire::mvccpb::Event;

pub const SIZES: WalSizes = WalSizes { segment_bytes: 8 << 10, preallocate_bytes: 2 << 10 };
pub const LOG: &str = "/member/log";
pub const SNAPSHOTS: &str = "/member/snapshots";

/// Entries after which a member makes a snapshot.
const SNAPSHOT_ENTRIES: u64 = 20;

/// Bytes of history that an unsynced watcher replays at a time.
const HISTORY_BYTES: usize = 512;

/// Request ID flag for lease revocations that the member proposes itself. The other bits are the
/// lease ID.
const INTERNAL_REQUEST: u64 = 1 << 63;

/// An injected bug that the simulation must detect.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Bug {
    /// Syncs are acknowledged before they are done.
    EarlyAcknowledgement,
    /// A leader serves reads without confirming its leadership.
    StaleRead,
    /// A watcher behind a compaction resumes silently instead of being canceled.
    LostWatchEvent,
    /// A follower expires leases whose renewals it never saw.
    FollowerExpiry,
    /// A snapshot claims one more entry than it contains.
    ShortSnapshot,
    /// Members removed by a joint change are shut down as if only the new quorum mattered.
    SingleQuorum,
    /// The network duplicates forwarded proposals, which the real transport never does.
    RepeatedProposal,
    /// A member that has lost data starts again with an empty directory and its old ID.
    RejoinAfterDataLoss,
}

/// A client request.
#[derive(Debug, Clone)]
pub enum Request {
    /// A linearizable range read.
    Range(RangeRequest),
    /// A write.
    Change(Op),
    /// A change of members.
    Members(MembershipChange),
    /// A lease renewal.
    KeepAlive(i64),
}

/// The response to a client request.
#[derive(Debug, Clone)]
pub enum ClientResponse {
    /// The result of a range read.
    Range(Result<RangeResponse, Error>),
    /// The result of a write or membership change.
    Changed(Result<Reply, RequestError>),
    /// Whether the lease was renewed.
    Alive(bool),
    /// The request definitely had no effect.
    Rejected,
}

/// A message to a watcher.
#[derive(Debug, Clone)]
pub enum WatchMessage {
    /// A batch of events.
    Events(Vec<Event>),
    /// Revisions before this one are compacted, and the watch is canceled.
    Compacted(i64),
}

/// A Raft message, with the snapshot file that must precede it.
#[derive(Debug, Clone)]
pub struct PeerMessage {
    /// The recipient's ID.
    pub to: u64,
    /// The encoded Raft message.
    pub bytes: Bytes,
    /// The last entry ID and the contents of the snapshot file, if this is a snapshot message.
    pub file: Option<(EntryId, Bytes)>,
}

/// The outputs of one member step.
#[derive(Debug, Default)]
pub struct Effects {
    /// Messages to peers.
    pub messages: Vec<PeerMessage>,
    /// Responses to clients, by request ID.
    pub responses: Vec<(u64, ClientResponse)>,
    /// Messages to watchers.
    pub watch_messages: Vec<(u64, WatchMessage)>,
    /// Entries applied, and what they changed.
    pub applied: Vec<(CommittedEntry, Option<RevisionEvents>)>,
    /// How long the disk took.
    pub busy: Duration,
}

enum WatcherState {
    Synced,
    /// Catching up from history. Holds the next revision to send.
    Unsynced(i64),
}

/// A running member.
pub struct SimMember {
    disk: SimDisk,
    bug: Option<Bug>,
    replica: Replica<SimDisk>,
    /// The state machine.
    pub applied: StateMachine,
    /// The state before the last entry. Kept only for `Bug::ShortSnapshot`.
    previous_state: Option<StateMachine>,
    /// The last entry of the newest snapshot.
    last_snapshot: EntryId,
    lessor: Lessor,
    registry: WatcherRegistry<u64>,
    watchers: BTreeMap<u64, (WatchSpec, WatcherState)>,
    reads: BTreeMap<u64, Request>,
    /// Inputs deferred to the next step.
    deferred: Vec<ReplicaInput>,
    rng: Rng,
}

/// Writes the initial snapshot of a new cluster's member.
pub fn bootstrap_disk(disk: &SimDisk, ids: &[u64]) {
    let members = Membership::new(ids.iter().map(|id| member_info(*id, false)).collect());
    let applied = StateMachine {
        members,
        entry_id: EntryId { index: 1, term: 1 },
        ..StateMachine::default()
    };
    snapshot::save(disk, Path::new(SNAPSHOTS), &applied, &()).expect("a new disk takes it");
}

/// Returns the membership record of a member.
pub fn member_info(id: u64, is_learner: bool) -> ClusterMember {
    let name = format!("m{id}");
    let peer_ur_ls = vec![format!("http://{name}:2380")];
    ClusterMember { id, name, is_learner, peer_ur_ls, ..ClusterMember::default() }
}

impl SimMember {
    /// Starts a member by recovering from its disk.
    pub fn start(
        disk: &SimDisk,
        id: u64,
        bug: Option<Bug>,
        (rng, now): (Rng, Duration),
    ) -> io::Result<Self> {
        let snapshots = Path::new(SNAPSHOTS);
        disk.create_dir(Path::new("/member"))?;

        let recovered =
            recover(disk, Path::new(LOG), SIZES, snapshots, None).map_err(io::Error::other)?;
        Self::from_recovery(disk, id, bug, recovered, (rng, now))
    }

    /// Starts a member with the data that was recovered from its disk.
    pub fn from_recovery(
        disk: &SimDisk,
        id: u64,
        bug: Option<Bug>,
        recovered: Recovery<SimDisk>,
        (mut rng, now): (Rng, Duration),
    ) -> io::Result<Self> {
        let snapshots = snapshot::list(disk, Path::new(SNAPSHOTS))?;
        let Recovery { applied, wal: log, hard_state, log_start, entries, .. } = recovered;
        let members = applied.members.clone();
        let entry_id = applied.entry_id;

        let start = RaftStartState {
            id,
            conf: members.raft_config(),
            hard_state,
            log_start,
            entries,
            applied: entry_id.index,
        };

        let node = RaftNode::new(start).map_err(io::Error::other)?;
        let replica = Replica::new(id, rng.next_u64(), node, log, members, entry_id.index);
        Ok(Self {
            disk: disk.clone(),
            bug,
            replica,
            registry: WatcherRegistry::new(applied.mvcc.revision()),
            previous_state: (bug == Some(Bug::ShortSnapshot)).then(|| applied.clone()),
            lessor: Lessor::new(applied.mvcc.leases(), now),
            applied,
            last_snapshot: snapshots.first().map(|(newest, _)| *newest).unwrap_or_default(),
            watchers: BTreeMap::new(),
            reads: BTreeMap::new(),
            deferred: Vec::new(),
            rng,
        })
    }

    /// Shuts the member down cleanly, and returns the state that its backend keeps.
    pub fn stop(self) -> Option<StateMachine> {
        self.replica.close().ok().map(|()| self.applied)
    }

    /// Returns whether it considers itself the leader.
    pub fn is_leader(&self) -> bool {
        self.replica.node().is_leader()
    }

    /// The newest term it knows.
    pub fn term(&self) -> u64 {
        self.replica.node().term()
    }

    /// Returns whether it tracks lease expiry: it is the leader and has refreshed all leases.
    fn is_primary_lessor(&self) -> bool {
        self.is_leader() && self.applied.entry_id.term == self.term()
    }

    /// Processes inputs at `now` on the member's own clock.
    pub fn step(&mut self, mut inputs: Vec<ReplicaInput>, now: Duration) -> io::Result<Effects> {
        inputs.append(&mut self.deferred);
        inputs.extend(self.revoke_expired_leases(now));

        let mut effects = Effects::default();
        let mut outgoing = Vec::new();
        let output = self.replica.step(inputs, &mut |message| outgoing.push(message));
        let output = output.map_err(io::Error::other)?;

        for message in outgoing {
            effects.messages.extend(self.attach_snapshot(message)?);
        }

        for (request_id, error) in output.failed {
            if request_id & INTERNAL_REQUEST != 0 {
                self.lessor.retry((request_id ^ INTERNAL_REQUEST).cast_signed());
            }

            // After a timeout or leader change, the client cannot know the outcome.
            if !matches!(error, RequestError::Timeout | RequestError::LeaderLost) {
                effects.responses.push((request_id, ClientResponse::Rejected));
            }
        }

        for work in output.work {
            match work {
                ApplyTask::Apply(entries) => self.apply(entries, now, &mut effects)?,
                ApplyTask::Install(entry_id) => self.install(entry_id, now)?,
            }
        }

        for request_id in output.reads {
            self.serve_read(request_id, now, &mut effects);
        }

        self.catch_up(&mut effects);
        self.maybe_snapshot(output.wants_snapshot)?;
        effects.busy = self.disk.take_busy();
        Ok(effects)
    }

    /// Durably stores a received snapshot and returns the input that announces it.
    pub fn receive_snapshot(
        &self,
        entry_id: EntryId,
        file: &[u8],
        bytes: Bytes,
    ) -> io::Result<ReplicaInput> {
        let chunks = file.chunks(1000).map(Bytes::copy_from_slice);
        let members = snapshot::receive(&self.disk, Path::new(SNAPSHOTS), entry_id, chunks)?;
        Ok(ReplicaInput::SnapshotReceived(entry_id, members, bytes))
    }

    /// Converts a client request into an input, or returns an immediate response as `Err`.
    pub fn submit(
        &mut self,
        request_id: u64,
        request: Request,
    ) -> Result<ReplicaInput, Box<ClientResponse>> {
        match request {
            Request::Change(op) => Ok(ReplicaInput::Propose(request_id, op.encode())),
            Request::Members(change) => Ok(ReplicaInput::Change(request_id, change)),
            Request::Range(range) if self.bug == Some(Bug::StaleRead) && self.is_leader() => {
                Err(Box::new(ClientResponse::Range(self.applied.mvcc.range(&(), &range))))
            }
            Request::KeepAlive(_) if !self.is_leader() => Err(Box::new(ClientResponse::Rejected)),
            request => {
                self.reads.insert(request_id, request);
                Ok(ReplicaInput::Read(request_id))
            }
        }
    }

    /// Summarizes the member's state for debugging a seed.
    pub fn describe(&self) -> String {
        let node = self.replica.node();
        format!(
            "leader {} term {} committed {} applied {:?} saved {:?} {:?} removed {:?}",
            node.leader(),
            node.term(),
            node.committed(),
            self.applied.entry_id,
            self.last_snapshot,
            self.applied.members.raft_config(),
            self.applied.members.removed
        )
    }

    /// Adds a watcher that has received everything before `next`.
    pub fn watch(&mut self, watcher: u64, watch: WatchSpec, next: i64) {
        self.watchers.insert(watcher, (watch, WatcherState::Unsynced(next)));
    }

    /// Returns whether all watchers are synced.
    pub fn all_synced(&self) -> bool {
        self.watchers.values().all(|(_, state)| matches!(state, WatcherState::Synced))
    }

    fn attach_snapshot(&mut self, message: OutgoingMessage) -> io::Result<Option<PeerMessage>> {
        let OutgoingMessage { to, bytes, snapshot } = message;
        let Some(entry_id) = snapshot else {
            return Ok(Some(PeerMessage { to, bytes, file: None }));
        };

        match self.disk.read(&snapshot_path(entry_id)) {
            Ok(file) => Ok(Some(PeerMessage { to, bytes, file: Some((entry_id, file.into())) })),
            // A newer snapshot replaced the file. Report the transfer as failed.
            Err(error) if error.kind() == io::ErrorKind::NotFound => {
                self.deferred.push(ReplicaInput::SnapshotSent(to, false));
                Ok(None)
            }
            Err(error) => Err(error),
        }
    }

    /// Returns proposals that revoke the expired leases.
    fn revoke_expired_leases(&mut self, now: Duration) -> Vec<ReplicaInput> {
        let expires_as_follower = self.bug == Some(Bug::FollowerExpiry);
        if !self.is_primary_lessor() && !expires_as_follower {
            return Vec::new();
        }

        let term = self.term();
        let revoke = |id: i64| {
            let request_id = INTERNAL_REQUEST | id.cast_unsigned();
            let op = Op::Revoke(LeaseRevokeRequest { id }).encode();
            if expires_as_follower {
                ReplicaInput::Propose(request_id, op)
            } else {
                ReplicaInput::ProposeAsLeader(request_id, term, op)
            }
        };
        self.lessor.expired(now).into_iter().map(revoke).collect()
    }

    fn apply(
        &mut self,
        entries: Vec<CommittedEntry>,
        now: Duration,
        effects: &mut Effects,
    ) -> io::Result<()> {
        let mut batch = ApplyBatch::default();
        let mut leader_changed = false;
        for committed in entries {
            if self.bug == Some(Bug::ShortSnapshot) {
                self.previous_state = Some(self.applied.clone());
            }

            let change_count = batch.changes.len();
            leader_changed |= matches!(committed.payload, EntryPayload::Noop);

            let reply = self.applied.apply(&committed, &(), &mut batch);
            let reply = reply.map_err(io::Error::other)?.map(ClientResponse::Changed);
            effects.responses.extend(committed.request_id.zip(reply));
            effects.applied.push((committed, batch.changes.get(change_count).cloned()));
        }

        self.lessor.apply_changes(&batch.leases, leader_changed, now);
        self.publish(&batch.changes, effects);
        Ok(())
    }

    fn install(&mut self, entry_id: EntryId, now: Duration) -> io::Result<()> {
        self.applied = snapshot::load(&self.disk, &snapshot_path(entry_id))?;
        self.lessor = Lessor::new(self.applied.mvcc.leases(), now);
        self.last_snapshot = entry_id;

        for behind in self.registry.skip_to(self.applied.mvcc.revision()) {
            self.watchers
                .insert(behind.stream, (behind.watch, WatcherState::Unsynced(behind.next)));
        }

        Ok(())
    }

    fn publish(&mut self, changes: &[RevisionEvents], effects: &mut Effects) {
        let rng = &mut self.rng;
        let watch_messages = &mut effects.watch_messages;
        let header = self.applied.mvcc.header();

        let behind = self.registry.publish(header, changes, |watcher, responses| {
            // Occasionally simulate a full stream.
            if rng.chance(10) {
                return false;
            }

            watch_messages
                .extend(responses.into_iter().map(|r| (*watcher, WatchMessage::Events(r.events))));
            true
        });

        for unsynced in behind {
            self.watchers
                .insert(unsynced.stream, (unsynced.watch, WatcherState::Unsynced(unsynced.next)));
        }
    }

    fn serve_read(&mut self, request_id: u64, now: Duration, effects: &mut Effects) {
        let response = match self.reads.remove(&request_id) {
            Some(Request::Range(range)) => {
                ClientResponse::Range(self.applied.mvcc.range(&(), &range))
            }
            Some(Request::KeepAlive(id)) if self.is_primary_lessor() => {
                ClientResponse::Alive(self.lessor.renew(id, now).is_some())
            }
            _ => ClientResponse::Rejected,
        };
        effects.responses.push((request_id, response));
    }

    /// Sends each unsynced watcher one chunk of history, and registers those that have caught up.
    fn catch_up(&mut self, effects: &mut Effects) {
        let behind = |(id, (_, state)): (&u64, &(WatchSpec, WatcherState))| match state {
            WatcherState::Unsynced(next) => Some((*id, *next)),
            WatcherState::Synced => None,
        };

        let behind: Vec<(u64, i64)> = self.watchers.iter().filter_map(behind).collect();
        for (id, next) in behind {
            let Some((watch, _)) = self.watchers.remove(&id) else { continue };
            let next = match self.history(next) {
                Ok((changes, reached)) => {
                    let events = changes.iter().flat_map(|changes| changes.events.iter());
                    let events: Vec<Event> = events
                        .filter(|e| watch.matches(e))
                        .map(|e| watch.project_event(e))
                        .collect();

                    if !events.is_empty() {
                        effects.watch_messages.push((id, WatchMessage::Events(events)));
                    }

                    reached
                }
                Err(compacted) if self.bug == Some(Bug::LostWatchEvent) => compacted,
                Err(compacted) => {
                    effects.watch_messages.push((id, WatchMessage::Compacted(compacted)));
                    continue;
                }
            };

            let state = self
                .registry
                .register(&watch, next, &id)
                .map_or(WatcherState::Unsynced(next), |_| WatcherState::Synced);
            self.watchers.insert(id, (watch, state));
        }
    }

    /// Returns a chunk of changes and the next revision, or the compaction revision as `Err`.
    fn history(&self, from: i64) -> Result<(Vec<RevisionEvents>, i64), i64> {
        if from < self.applied.mvcc.compacted() {
            return Err(self.applied.mvcc.compacted());
        }

        let changes = self
            .applied
            .mvcc
            .recent_changes(from, HISTORY_BYTES)
            .unwrap_or_else(|| self.stored_history(from));

        let next = changes.last().map_or(self.applied.mvcc.revision() + 1, |last| last.main + 1);
        Ok((changes, next.max(from)))
    }

    /// Rebuilds history that is not buffered after a restart. Production reads it from the backend.
    fn stored_history(&self, from: i64) -> Vec<RevisionEvents> {
        let mut by_revision: BTreeMap<i64, Vec<Event>> = BTreeMap::new();
        let add = |at: Revision, event: &Event| {
            if at.main >= from {
                by_revision.entry(at.main).or_default().push(event.clone());
            }
            Ok(())
        };
        self.applied.mvcc.for_each_record(&(), add).expect("memory has every value");

        by_revision
            .into_iter()
            .map(|(main, events)| RevisionEvents { main, events: events.into() })
            .collect()
    }

    /// Saves a snapshot if enough entries were applied since the last one, or if Raft has
    /// `requested` one.
    fn maybe_snapshot(&mut self, requested: bool) -> io::Result<()> {
        let entry_id = self.applied.entry_id;
        let due = entry_id.index >= self.last_snapshot.index + SNAPSHOT_ENTRIES;
        if due || (requested && entry_id > self.last_snapshot) {
            let dir = Path::new(SNAPSHOTS);
            let mut applied = self.previous_state.as_ref().unwrap_or(&self.applied).clone();
            applied.entry_id = entry_id;

            match snapshot::save(&self.disk, dir, &applied, &()) {
                Err(error) if wal::is_full(&error) => return Ok(()),
                saved => saved?,
            };

            self.last_snapshot = entry_id;
            if let [_, (older, _), ..] = snapshot::list(&self.disk, dir)?[..] {
                self.deferred.push(ReplicaInput::Release(older));
            }
        }

        if due || requested {
            // Raft's previous snapshot may have been deleted.
            self.deferred.push(ReplicaInput::Snapshot(self.last_snapshot));
        }

        Ok(())
    }
}

fn snapshot_path(entry_id: EntryId) -> PathBuf {
    Path::new(SNAPSHOTS).join(snapshot::file_name(entry_id))
}

/// Picks a random outcome for unsynced writes at a power loss.
pub fn random_power_cut(rng: &mut Rng) -> PowerLoss {
    match rng.in_range(0..4) {
        0 => PowerLoss::Lost,
        1 => PowerLoss::Persisted,
        _ => PowerLoss::Torn(rng.fork()),
    }
}
