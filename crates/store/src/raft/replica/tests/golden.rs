//! Data-driven Raft tests. Each file has commands above the `----` line and the expected output
//! below.
//!
//! A member ticks only on command. Messages arrive immediately unless the member is partitioned.
//! Set `BLESS=1` to rewrite the expected output.

use std::collections::BTreeSet;
use std::fmt::Write as _;
use std::path::Path;

use super::*;

/// Ticks within which an election must finish.
const MAX_ELECTION_TICKS: usize = 3 * ELECTION_TICKS;

struct Case {
    cluster: TestCluster,
    partitioned: BTreeSet<u64>,
    /// Per member, as last reported: (leader, term), the number of committed entries, and the
    /// configuration.
    last_reported: BTreeMap<u64, ((u64, u64), usize, String)>,
    next_request_id: u64,
    output: String,
}

impl Case {
    fn new(count: u64) -> Self {
        let cluster = TestCluster::new(count);
        let mut case = Self {
            cluster,
            partitioned: BTreeSet::new(),
            last_reported: BTreeMap::new(),
            next_request_id: 0,
            output: String::new(),
        };
        case.report_changes();
        case.output.clear();

        case
    }

    /// Runs one command of a test file, and records what it changed.
    fn run(&mut self, words: &[&str]) {
        let number = |at: usize| words.get(at).and_then(|word| word.parse().ok()).unwrap_or(0);
        let id = number(1);
        self.next_request_id += 1;

        match words[0] {
            "cut" => drop(self.partitioned.insert(id)),
            "join" => self.partitioned.clear(),
            "elect" => {
                for _ in 0..MAX_ELECTION_TICKS {
                    if !self.cluster.members[&id].replica.node().is_leader() {
                        self.step(id, ReplicaInput::Tick);
                    }
                }
            }
            "tick" => (0..number(2)).for_each(|_| self.step(id, ReplicaInput::Tick)),
            "propose" => {
                let data = words[2].as_bytes().to_vec();
                self.step(id, ReplicaInput::Propose(self.next_request_id, data));
            }
            "read" => self.step(id, ReplicaInput::Read(self.next_request_id)),
            "change" => {
                let step = |pair: &[&str]| {
                    let id = pair[1].parse().unwrap();
                    match pair[0] {
                        "add" => MemberOp::Add(member(id, true)),
                        "promote" => MemberOp::Promote(id),
                        "remove" => MemberOp::Remove(id),
                        other => panic!("no step {other}"),
                    }
                };

                let change = MembershipChange::from_ops(words[2..].chunks(2).map(step));
                self.step(id, ReplicaInput::Change(self.next_request_id, change));
            }
            "start" => {
                let joining =
                    open(self.cluster.dir.path(), id, &Membership::default(), EntryId::default());
                self.cluster.members.insert(id, test_member(joining));
                self.last_reported.remove(&id);
            }
            "snapshot" => {
                let last = self.cluster.members[&id]
                    .committed
                    .last()
                    .map_or(FIRST_ENTRY, |last| last.entry_id);
                self.step(id, ReplicaInput::Snapshot(last));
                self.step(id, ReplicaInput::SnapshotSent(number(2), true));
            }
            other => panic!("no command {other}"),
        }

        self.report_changes();
    }

    /// Steps a member, then delivers messages until none are in flight.
    fn step(&mut self, id: u64, input: ReplicaInput) {
        self.cluster.step(id, input);
        loop {
            let is_partitioned = |id: &u64| self.partitioned.contains(id);

            // A partitioned member receives nothing, and its queued messages are lost too.
            let sender_partitioned = is_partitioned(&id);
            self.cluster
                .network
                .retain(|message| !is_partitioned(&message.to) && !sender_partitioned);

            let Some(message) = self.cluster.network.pop_front() else { return };
            let OutgoingMessage { to, bytes, snapshot } = message;
            let input = match snapshot {
                Some(snapshot_id) => {
                    let members = self.cluster.members[&id].replica.members().clone();
                    ReplicaInput::SnapshotReceived(snapshot_id, members, bytes)
                }
                None => ReplicaInput::Message(bytes),
            };
            self.cluster.step(to, input);
        }
    }

    /// Appends each member's changes since the last report to the output.
    fn report_changes(&mut self) {
        for (id, state) in &mut self.cluster.members {
            let node = state.replica.node();
            let leader_and_term = (node.leader(), node.term());
            let config = format_config(state.replica.members());
            let previous = self
                .last_reported
                .insert(*id, (leader_and_term, state.committed.len(), config.clone()));
            let (previous_leader, reported, mut reported_config) = previous.unwrap_or_default();
            let text = &mut self.output;

            if leader_and_term != previous_leader && leader_and_term.0 > 0 {
                let role = if leader_and_term.0 == *id {
                    "leads".to_owned()
                } else {
                    format!("follows {}", leader_and_term.0)
                };
                writeln!(text, "  {id} {role} in term {}", leader_and_term.1).unwrap();
            }

            for committed in state.committed.iter().skip(reported) {
                match &committed.payload {
                    EntryPayload::Operation(data) => {
                        let data = String::from_utf8_lossy(data);
                        let suffix = committed.request_id.map_or("", |_| ", and answers");
                        writeln!(text, "  {id} applies {data}{suffix}").unwrap();
                    }
                    EntryPayload::Members(Ok(members)) => {
                        reported_config = self::format_config(members);
                        writeln!(text, "  {id} has {reported_config}").unwrap();
                    }
                    _ => {}
                }
            }

            if config != reported_config {
                writeln!(text, "  {id} has {config}").unwrap();
            }
            for _ in state.reads.drain(..) {
                writeln!(text, "  {id} answers a read").unwrap();
            }
            for (_, error) in state.failed.drain(..) {
                writeln!(text, "  {id} refuses: {error}").unwrap();
            }
        }
    }
}

fn format_config(members: &Membership) -> String {
    let RaftConfiguration { voters, outgoing, .. } = members.raft_config();
    let learners =
        members.members.iter().filter(|member| member.is_learner).map(|member| member.id);
    let mut text = format!("voters {voters:?}");
    let others = [("and before", outgoing), ("learners", learners.collect())];

    for (label, ids) in others.into_iter().chain([("leaving", members.leaving.clone())]) {
        if !ids.is_empty() {
            write!(text, " {label} {ids:?}").unwrap();
        }
    }

    text
}

/// Runs a test file and returns its commands followed by the actual output.
fn run_case(text: &str) -> String {
    let (commands, _) = text.split_once("----\n").unwrap_or((text, ""));
    let mut case = None;
    let mut out = format!("{commands}----\n");

    for line in commands.lines().filter(|line| !line.is_empty() && !line.starts_with('#')) {
        let words: Vec<&str> = line.split_whitespace().collect();
        writeln!(out, "{line}").unwrap();

        match (&mut case, words[0]) {
            (case, "members") => *case = Some(Case::new(words[1].parse().unwrap())),
            (Some(case), _) => {
                case.run(&words);
                out += &std::mem::take(&mut case.output);
            }
            (None, other) => panic!("{other} before members"),
        }
    }

    out
}

#[test]
fn raft_scenarios_match_golden_files() {
    let dir = Path::new("src/raft/replica/cases");
    let mut files: Vec<_> =
        std::fs::read_dir(dir).unwrap().map(|file| file.unwrap().path()).collect();
    files.sort();
    assert!(!files.is_empty());

    for file in files {
        let text = std::fs::read_to_string(&file).unwrap();
        let actual = run_case(&text);
        if std::env::var_os("BLESS").is_some() {
            std::fs::write(&file, &actual).unwrap();
        } else {
            assert_eq!(text, actual, "{}", file.display());
        }
    }
}
