//! Tests of several replicas in one thread, with real WALs and a lossless network.

mod golden;

use std::collections::BTreeMap;
use std::path::Path;

use wire::etcdserverpb::Member;

use super::*;
use crate::membership::RaftConfiguration;
use crate::raft::node::RaftStartState;
use crate::storage::wal::WalSizes;

const FIRST_ENTRY: EntryId = EntryId { index: 1, term: 1 };

struct TestMember {
    replica: Replica,
    committed: Vec<CommittedEntry>,
    reads: Vec<u64>,
    failed: Vec<(u64, RequestError)>,
    wants_snapshot: bool,
}

struct TestCluster {
    dir: tempfile::TempDir,
    members: BTreeMap<u64, TestMember>,
    network: VecDeque<OutgoingMessage>,
}

fn open(dir: &Path, id: u64, members: &Membership, first: EntryId) -> Replica {
    let sizes = WalSizes::default();
    let (log, recovered) = Wal::open(&SystemDisk, &dir.join(id.to_string()), sizes).unwrap();
    let start = RaftStartState {
        id,
        conf: members.raft_config(),
        hard_state: recovered.hard_state,
        log_start: first,
        entries: recovered.entries,
        applied: first.index,
    };
    Replica::new(id, id << 32, RaftNode::new(start).unwrap(), log, members.clone(), first.index)
}

fn test_member(replica: Replica) -> TestMember {
    TestMember {
        replica,
        committed: Vec::new(),
        reads: Vec::new(),
        failed: Vec::new(),
        wants_snapshot: false,
    }
}

fn member(id: u64, is_learner: bool) -> Member {
    let name = format!("m{id}");
    let peer_ur_ls = vec![format!("http://m{id}")];
    Member { id, name, is_learner, peer_ur_ls, ..Member::default() }
}

impl TestCluster {
    fn new(count: u64) -> Self {
        let dir = tempfile::tempdir().unwrap();
        let members = Membership::new((1..=count).map(|id| member(id, false)).collect());
        let replicas = (1..=count)
            .map(|id| (id, test_member(open(dir.path(), id, &members, FIRST_ENTRY))))
            .collect();

        Self { dir, members: replicas, network: VecDeque::new() }
    }

    fn step(&mut self, id: u64, input: ReplicaInput) {
        let Some(state) = self.members.get_mut(&id) else { return };
        let network = &mut self.network;
        let output =
            state.replica.step([input], &mut |message| network.push_back(message)).unwrap();

        for work in output.work {
            match work {
                ApplyTask::Apply(committed) => state.committed.extend(committed),
                ApplyTask::Install(_) => state.committed.clear(),
            }
        }

        state.reads.extend(output.reads);
        state.failed.extend(output.failed);
        state.wants_snapshot |= output.wants_snapshot;
    }

    /// Delivers messages until none are in flight.
    fn deliver_messages(&mut self) {
        while let Some(OutgoingMessage { to, bytes, snapshot }) = self.network.pop_front() {
            let input = match snapshot {
                // Assume that member 1 took the snapshot with its current membership.
                Some(snapshot_id) => ReplicaInput::SnapshotReceived(
                    snapshot_id,
                    self.members[&1].replica.members().clone(),
                    bytes,
                ),
                None => ReplicaInput::Message(bytes),
            };
            self.step(to, input);
        }
    }

    fn ticks(&mut self, count: u64) {
        for _ in 0..count {
            let ids: Vec<u64> = self.members.keys().copied().collect();
            for id in ids {
                self.step(id, ReplicaInput::Tick);
            }
            self.deliver_messages();
        }
    }

    /// Ticks until a leader is elected, and returns its ID.
    fn elect_leader(&mut self) -> u64 {
        for _ in 0..100 {
            self.ticks(1);
            if let Some((id, _)) =
                self.members.iter().find(|(_, state)| state.replica.node().is_leader())
            {
                return *id;
            }
        }

        panic!("no leader was elected");
    }

    /// Returns the operations committed on a member, with their local request IDs.
    fn committed_ops(&self, id: u64) -> Vec<(Option<u64>, Bytes)> {
        let operation = |committed: &CommittedEntry| match &committed.payload {
            EntryPayload::Operation(data) => Some((committed.request_id, data.clone())),
            _ => None,
        };
        self.members[&id].committed.iter().filter_map(operation).collect()
    }
}

#[test]
fn follower_proposal_commits_and_completes_locally() {
    let mut cluster = TestCluster::new(3);
    let leader = cluster.elect_leader();
    let follower = 1 + leader % 3;
    cluster.step(follower, ReplicaInput::Propose(7, b"x".to_vec()));
    cluster.deliver_messages();
    cluster.ticks(2);

    for id in 1..=3 {
        let request_id = (id == follower).then_some(7);
        assert_eq!(
            cluster.committed_ops(id),
            [(request_id, Bytes::from_static(b"x"))],
            "member {id}"
        );
    }
}

#[test]
fn reads_need_quorum_and_proposals_wait_for_leader() {
    let mut cluster = TestCluster::new(3);
    cluster.step(1, ReplicaInput::Propose(5, b"early".to_vec()));

    let leader = cluster.elect_leader();
    cluster.deliver_messages();
    cluster.ticks(2);
    assert_eq!(cluster.committed_ops(1), [(Some(5), Bytes::from_static(b"early"))]);

    for id in 1..=3 {
        cluster.step(id, ReplicaInput::Read(9));
        cluster.deliver_messages();
        assert_eq!(cluster.members[&id].reads, [9], "member {id}");
    }

    // One member of three cannot confirm a read or commit a write.
    let others: Vec<u64> = (1..=3).filter(|id| *id != leader).collect();
    for id in others {
        cluster.members.remove(&id);
    }

    cluster.step(leader, ReplicaInput::Read(10));
    cluster.step(leader, ReplicaInput::Propose(11, b"late".to_vec()));
    cluster.ticks(REQUEST_TIMEOUT_TICKS + 1);

    let isolated_leader = &cluster.members[&leader];
    assert_eq!(isolated_leader.reads, [9]);
    assert_eq!(isolated_leader.failed, [(10, RequestError::Timeout), (11, RequestError::Timeout)]);
}

#[test]
fn lost_proposal_fails_when_new_leader_commits() {
    let mut cluster = TestCluster::new(3);
    let leader = cluster.elect_leader();
    let follower = 1 + leader % 3;
    cluster.members.remove(&leader);
    cluster.step(follower, ReplicaInput::Propose(7, b"lost".to_vec()));

    let start_tick = cluster.members[&follower].replica.ticks;
    cluster.elect_leader();
    cluster.ticks(2);

    let state = &cluster.members[&follower];
    assert_eq!(state.failed, [(7, RequestError::LeaderLost)]);
    assert!(
        state.replica.ticks - start_tick < REQUEST_TIMEOUT_TICKS,
        "the request failed no earlier than its timeout"
    );

    cluster.step(follower, ReplicaInput::Propose(8, b"next".to_vec()));
    cluster.deliver_messages();
    cluster.ticks(2);
    assert_eq!(cluster.committed_ops(follower), [(Some(8), Bytes::from_static(b"next"))]);
}

/// All members tick in step, so equal election timeouts would split the vote.
#[test]
fn crashed_leader_is_replaced_in_one_election() {
    for count in [3, 5, 7] {
        let mut cluster = TestCluster::new(count);
        for _ in 0..30 {
            let leader = cluster.elect_leader();
            let crashed = cluster.members.remove(&leader).unwrap();
            let term = crashed.replica.node().term();

            cluster.ticks(2 * ELECTION_TICKS as u64);
            let mut nodes = cluster.members.values().map(|state| state.replica.node());
            let leader_term = nodes.find(|node| node.is_leader()).map(RaftNode::term);
            assert_eq!(leader_term, Some(term + 1), "{count} voters");

            cluster.members.insert(leader, crashed);
            cluster.ticks(2);
        }
    }
}

#[test]
fn leader_only_proposal_is_rejected_in_later_term() {
    let mut cluster = TestCluster::new(3);
    let leader = cluster.elect_leader();
    let term = cluster.members[&leader].replica.node().term();
    cluster.step(leader, ReplicaInput::ProposeAsLeader(7, term, b"now".to_vec()));
    cluster.step(leader, ReplicaInput::ProposeAsLeader(8, term - 1, b"then".to_vec()));
    cluster.deliver_messages();
    cluster.ticks(2);
    assert_eq!(cluster.committed_ops(leader), [(Some(7), Bytes::from_static(b"now"))]);
    assert_eq!(cluster.members[&leader].failed, [(8, RequestError::NotLeader)]);
}

#[test]
fn learner_catches_up_by_snapshot_and_is_promoted() {
    let mut cluster = TestCluster::new(1);
    let add = |id, is_learner| MembershipChange::from_ops([MemberOp::Add(member(id, is_learner))]);
    let promote = MembershipChange::from_ops([MemberOp::Promote(2)]);
    assert_eq!(cluster.elect_leader(), 1);
    for request_id in 0..5 {
        cluster.step(1, ReplicaInput::Propose(request_id, vec![b'a']));
    }
    // A learner that has not caught up cannot be promoted.
    cluster.step(1, ReplicaInput::Change(10, add(2, true)));
    cluster.step(1, ReplicaInput::Change(11, promote.clone()));
    let failed = &cluster.members[&1].failed;
    assert_eq!(*failed, [(11, MemberError::LearnerNotReady.into())]);

    // The learner starts empty, so the leader has to send it a snapshot.
    let joining = open(cluster.dir.path(), 2, &Membership::default(), EntryId::default());
    cluster.members.insert(2, test_member(joining));
    cluster.ticks(3);
    assert!(cluster.members[&1].wants_snapshot);
    let last = cluster.members[&1].committed.last().map(|committed| committed.entry_id).unwrap();
    cluster.step(1, ReplicaInput::Snapshot(last));
    cluster.ticks(3);
    cluster.step(1, ReplicaInput::SnapshotSent(2, true));
    cluster.ticks(3);
    cluster.step(1, ReplicaInput::Propose(12, b"b".to_vec()));
    cluster.ticks(3);
    assert_eq!(cluster.committed_ops(2), [(None, Bytes::from_static(b"b"))]);

    // Once it has caught up, it can be promoted and take over leadership.
    cluster.step(1, ReplicaInput::Change(13, promote));
    cluster.ticks(3);
    assert_eq!(cluster.members[&1].replica.members().voters(), [1, 2]);
    cluster.step(1, ReplicaInput::Transfer(2));
    cluster.ticks(3);
    assert!(cluster.members[&2].replica.node().is_leader());
}

/// The leader appends the entry that leaves joint consensus after it has applied its own removal.
#[test]
fn leader_that_is_removed_by_a_joint_change_steps_down() {
    let mut cluster = TestCluster::new(4);
    let leader = cluster.elect_leader();
    let follower = 1 + leader % 4;

    // The first change only demotes the leader, which would transfer leadership at a second tick.
    for (request_id, other) in
        [(1, MemberOp::Remove(follower)), (2, MemberOp::Add(member(5, true)))]
    {
        let change = MembershipChange::from_ops([MemberOp::Remove(leader), other]);
        cluster.step(leader, ReplicaInput::Change(request_id, change));
        cluster.deliver_messages();
        cluster.ticks(1);
    }

    let removed = &cluster.members[&leader];
    assert_eq!(removed.failed, []);
    assert!(!removed.replica.node().is_leader());
}

#[test]
fn entries_replaced_by_snapshot_are_not_recovered() {
    let dir = tempfile::tempdir().unwrap();
    let (mut log, _) = Wal::open(&SystemDisk, dir.path(), WalSizes::default()).unwrap();
    let entry = |index, term| Entry {
        term,
        index,
        kind: EntryKind::Operation,
        data: Bytes::from_static(b"x"),
    };
    (2..=9).for_each(|index| log.append(&entry(index, 1)));

    let snapshot_id = EntryId { index: 7, term: 3 };
    log.save_snapshot(snapshot_id);
    log.append(&entry(8, 3));
    log.sync().unwrap();

    let (_, recovered) = Wal::open(&SystemDisk, dir.path(), WalSizes::default()).unwrap();
    assert_eq!(recovered.snapshot, snapshot_id);
    assert_eq!(recovered.entries, [entry(8, 3)]);
}

#[test]
fn applied_entries_leave_memory_in_a_quiet_cluster() {
    let mut cluster = TestCluster::new(3);
    let leader = cluster.elect_leader();
    cluster.step(leader, ReplicaInput::Propose(1, b"x".to_vec()));
    let is_empty = |member: &TestMember| member.replica.node().log_size().entries == 0;

    cluster.ticks(LOG_EXPIRY_TICKS);
    assert!(!cluster.members.values().any(is_empty));
    cluster.ticks(LOG_EXPIRY_TICKS);
    assert!(cluster.members.values().all(is_empty));

    cluster.step(leader, ReplicaInput::Propose(2, b"y".to_vec()));
    cluster.ticks(2);
    assert!((1..=3).all(|id| cluster.committed_ops(id).len() == 2));
}
