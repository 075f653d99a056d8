//! The discrete-event simulation of a cluster, its clients and injected faults. A seed fully
//! determines the run.

use std::collections::{BTreeMap, BTreeSet};
use std::io;
use std::time::Duration;

use bytes::Bytes;
use daemon::Disk as _;
use protobuf::Message as _;
use raft::eraftpb::{Message, MessageType};
use store::entry::{CommittedEntry, EntryId, EntryPayload};
use store::membership::{MemberOp, MembershipChange};
use store::mvcc::{Op, RevisionEvents};
use store::raft::replica::ReplicaInput;
use store::watch::WatchSpec;
use testkit::sim::network::NetworkFaults;
use testkit::sim::{EventQueue, Network, Rng, SimDisk};
use wire::etcdserverpb::WatchCreateRequest;
use wire::mvccpb::Event as Happening;

use super::clients::{ClientHistory, MAX_CLOCK_RATE_PERCENT, Pending};
use super::coverage::{Coverage, LifecycleCoverage};
use super::member::{
    Bug, ClientResponse, Effects, PeerMessage, Request, SimMember, WatchMessage, bootstrap_disk,
    member_info, random_power_cut,
};

mod lifecycle;

const TICK: Duration = Duration::from_millis(100);
const CLIENTS: usize = 4;
const WATCHERS: u64 = 2;

/// Time at which fault injection stops.
const FAULTS_UNTIL: Duration = Duration::from_secs(10);
/// Time at which clients stop sending requests.
const CLIENTS_UNTIL: Duration = Duration::from_secs(15);
const END: Duration = Duration::from_secs(19);
const REQUEST_TIMEOUT: Duration = Duration::from_secs(2);

/// More space than a member can use up.
const UNLIMITED_BYTES: u64 = 1 << 40;

/// What a simulation concentrates on.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Scenario {
    /// Replication and membership changes in a cluster that is already bootstrapped.
    Replication,
    /// Bootstrap, joining, restarts and lost files. See `lifecycle`.
    Lifecycle,
}

enum Event {
    Tick(u64),
    Deliver {
        from: u64,
        message: PeerMessage,
    },
    SnapshotSent {
        sender: u64,
        to: u64,
        arrived: bool,
    },
    /// Promotes the first list of members and removes the second.
    Promote(Vec<u64>, Vec<u64>),
    Client(usize),
    Timeout(usize, u64),
    Response(u64, ClientResponse),
    InjectFault,
    /// Injects faults during a joint membership change.
    FaultDuringJoint,
    Heal,
    Restart(u64),
    /// Starts a new host that joins the cluster.
    Join,
    /// Replaces a member that has lost data.
    Replace(u64),
    Watch(u64),
}

/// A simulated host with a disk and a clock. Its member may be down.
struct SimHost {
    disk: SimDisk,
    /// The offset of the host's clock from simulated time.
    clock_offset: Duration,
    /// The speed of the host's clock, as a percentage of simulated time.
    rate_percent: u64,
    member: Option<SimMember>,
    busy_until: Duration,
}

impl SimHost {
    fn new(rng: &mut Rng) -> Self {
        Self {
            disk: SimDisk::default(),
            clock_offset: Duration::from_secs(rng.in_range(0..1000)),
            rate_percent: rng.in_range(200 - MAX_CLOCK_RATE_PERCENT..MAX_CLOCK_RATE_PERCENT + 1),
            member: None,
            busy_until: Duration::ZERO,
        }
    }

    fn now(&self, now: Duration) -> Duration {
        self.clock_offset + now * u32::try_from(self.rate_percent).unwrap_or(100) / 100
    }
}

struct Client {
    rng: Rng,
    pending: Option<Pending>,
}

/// The history that one watcher received.
#[derive(Default)]
pub struct WatchClient {
    /// The member that serves it.
    member: Option<u64>,
    /// The first revision that it has not received.
    next: i64,
    /// Every event, in order.
    pub received: Vec<Happening>,
    /// Revision ranges that were reported as compacted.
    pub compacted_ranges: Vec<(i64, i64)>,
}

/// The complete state of one simulation.
pub struct SimulatedCluster {
    event_queue: EventQueue<Event>,
    rng: Rng,
    network: Network,
    hosts: BTreeMap<u64, SimHost>,
    clients: Vec<Client>,
    next_request_id: u64,
    bug: Option<Bug>,
    scenario: Scenario,
    /// Empty unless this is the lifecycle scenario.
    lifecycles: BTreeMap<u64, lifecycle::HostLifecycle>,
    /// The cluster ID of the first member that started, in the lifecycle scenario.
    cluster_id: Option<u64>,
    pub lifecycle_coverage: LifecycleCoverage,
    pub history: ClientHistory,
    pub watch_clients: BTreeMap<u64, WatchClient>,
    /// Every entry that some member applied, by index.
    entries: BTreeMap<u64, (EntryId, Bytes)>,
    /// Members that were removed.
    removed: BTreeSet<u64>,
    /// The events of every revision that some member applied.
    pub changes: BTreeMap<i64, RevisionEvents>,
    pub coverage: Coverage,
    /// A hash of the run, used to check that it is deterministic.
    pub trace: u64,
    /// The highest term in which a leader was seen.
    term: u64,
    pub violations: Vec<String>,
}

impl SimulatedCluster {
    /// A cluster on fresh disks.
    pub fn new(scenario: Scenario, seed: u64, bug: Option<Bug>) -> Self {
        let mut rng = Rng::new(seed);
        let mut event_queue = EventQueue::default();
        let mut hosts = BTreeMap::new();
        let mut lifecycles = BTreeMap::new();

        let ids: Vec<u64> = match scenario {
            Scenario::Replication => (1..=if rng.chance(70) { 3 } else { 5 }).collect(),
            Scenario::Lifecycle => {
                lifecycles = lifecycle::founders(&mut rng);
                lifecycles.keys().copied().collect()
            }
        };
        for _ in ids.len()..3 {
            event_queue.schedule_after(Duration::from_millis(rng.in_range(0..2000)), Event::Join);
        }

        for id in &ids {
            let host = SimHost::new(&mut rng);
            if scenario == Scenario::Replication {
                bootstrap_disk(&host.disk, &ids);
            }

            if bug == Some(Bug::EarlyAcknowledgement) {
                host.disk.ignore_syncs();
            }

            hosts.insert(*id, host);
            event_queue.schedule_after(Duration::ZERO, Event::Restart(*id));
            event_queue
                .schedule_after(Duration::from_millis(rng.in_range(0..100)), Event::Tick(*id));
        }

        let client = |_| Client { rng: rng.fork(), pending: None };
        let clients: Vec<Client> = (0..CLIENTS).map(client).collect();
        for client in 0..CLIENTS {
            event_queue.schedule_after(Duration::from_secs(1), Event::Client(client));
        }
        for watcher in 0..WATCHERS {
            event_queue.schedule_after(Duration::from_secs(1), Event::Watch(watcher));
        }

        event_queue.schedule_after(Duration::from_secs(2), Event::InjectFault);
        event_queue.schedule_after(FAULTS_UNTIL, Event::Heal);

        let watch_client = || WatchClient { next: 1, ..WatchClient::default() };
        Self {
            event_queue,
            network: Network::new(rng.fork()),
            rng,
            hosts,
            clients,
            next_request_id: 0,
            bug,
            scenario,
            lifecycles,
            cluster_id: None,
            lifecycle_coverage: LifecycleCoverage::default(),
            history: ClientHistory::default(),
            watch_clients: (0..WATCHERS).map(|watcher| (watcher, watch_client())).collect(),
            entries: BTreeMap::new(),
            removed: BTreeSet::new(),
            changes: BTreeMap::new(),
            coverage: Coverage::default(),
            trace: 0xcbf2_9ce4_8422_2325,
            term: 0,
            violations: Vec::new(),
        }
    }

    /// Runs to the end, or to the first violation.
    pub fn run(&mut self) {
        while self.violations.is_empty() && self.event_queue.now() < END {
            let Some(event) = self.event_queue.next_event() else { return };
            self.handle_event(event);
        }
    }

    /// The members that are up.
    pub fn members(&self) -> impl Iterator<Item = (u64, &SimMember)> {
        self.hosts.iter().filter_map(|(id, host)| Some((*id, host.member.as_ref()?)))
    }

    fn handle_event(&mut self, event: Event) {
        match event {
            Event::Tick(id) => {
                let rate = self.hosts[&id].rate_percent;
                let tick = TICK * 100 / u32::try_from(rate).unwrap_or(100);
                self.event_queue.schedule_after(tick, Event::Tick(id));
                self.step(id, vec![ReplicaInput::Tick]);
            }
            Event::Deliver { from, message } => self.deliver(from, message),
            Event::SnapshotSent { sender: at, to, arrived } => {
                let wait = self.hosts[&at].busy_until.saturating_sub(self.event_queue.now());
                if wait.is_zero() {
                    self.step(at, vec![ReplicaInput::SnapshotSent(to, arrived)]);
                } else {
                    self.event_queue
                        .schedule_after(wait, Event::SnapshotSent { sender: at, to, arrived });
                }
            }
            Event::Promote(new, old) => self.promote(new, old),
            Event::Client(client) => self.issue_request(client),
            Event::Timeout(client, request_id) => self.complete_request(client, request_id, None),
            Event::Response(request_id, response) => {
                let is_waiting =
                    |c: &Client| c.pending.as_ref().is_some_and(|p| p.request_id == request_id);
                if let Some(client) = self.clients.iter().position(is_waiting) {
                    self.complete_request(client, request_id, Some(response));
                }
            }
            Event::InjectFault if self.event_queue.now() < FAULTS_UNTIL => {
                let next = Duration::from_millis(self.rng.in_range(200..1500));
                self.event_queue.schedule_after(next, Event::InjectFault);
                self.inject_fault();
            }
            Event::InjectFault => {}
            Event::FaultDuringJoint => self.disrupt_joint_change(),
            Event::Heal => self.heal(),
            Event::Restart(id) => self.restart(id),
            Event::Join => self.join_new_member(),
            Event::Replace(id) => self.replace_member(id),
            Event::Watch(watcher) => self.connect_watcher(watcher),
        }
    }

    /// Mixes an event and the current time into `trace`.
    fn trace_event(&mut self, numbers: &[u64]) {
        let now = u64::try_from(self.event_queue.now().as_nanos()).unwrap_or(0);
        for number in numbers.iter().chain([&now]) {
            self.trace = (self.trace ^ number).wrapping_mul(0x0100_0000_01b3).rotate_left(7);
        }
    }

    /// Runs one step of a member.
    fn step(&mut self, id: u64, inputs: Vec<ReplicaInput>) {
        let now = self.event_queue.now();
        let Some(host) = self.hosts.get_mut(&id) else { return };
        let local = host.now(now);

        if now < host.busy_until {
            return; // A member that is blocked on its disk drops ticks and requests.
        }

        let Some(member) = &mut host.member else { return };
        match member.step(inputs, local) {
            Ok(effects) => {
                host.busy_until = now + effects.busy;
                if let Some(lifecycle) = self.lifecycles.get_mut(&id) {
                    lifecycle.record_progress(member);
                }
                if member.is_leader() && member.term() > self.term {
                    self.term = member.term();
                    self.coverage.leaders += 1;
                }

                self.route_effects(id, effects);
            }
            Err(_) if self.scenario == Scenario::Lifecycle && self.rng.chance(50) => self.kill(id),
            Err(_) => self.crash(id),
        }
    }

    fn deliver(&mut self, from: u64, message: PeerMessage) {
        let to = message.to;
        let arrived = self.network.is_open(from, to);
        let now = self.event_queue.now();
        let host = self.hosts.get_mut(&to).filter(|m| m.member.is_some() && arrived);

        if let Some(host) = &host
            && host.busy_until > now
        {
            let wait = host.busy_until - now;
            return self.event_queue.schedule_after(wait, Event::Deliver { from, message });
        }

        self.trace_event(&[1, from, to, message.bytes.len() as u64]);
        let Some((entry_id, file)) = message.file else {
            if arrived {
                self.step(to, vec![ReplicaInput::Message(message.bytes)]);
            }
            return;
        };

        let member = self.hosts.get(&to).and_then(|m| m.member.as_ref()).filter(|_| arrived);
        let input = member.map(|member| member.receive_snapshot(entry_id, &file, message.bytes));
        let sent = Event::SnapshotSent { sender: from, to, arrived: matches!(input, Some(Ok(_))) };
        self.event_queue.schedule_after(Duration::from_millis(50), sent);

        match input {
            Some(Ok(input)) => {
                self.coverage.snapshots += 1;
                self.step(to, vec![input]);
            }
            Some(Err(_)) => self.crash(to),
            None => {}
        }
    }

    fn route_effects(&mut self, id: u64, effects: Effects) {
        let busy = effects.busy;
        for message in effects.messages {
            let mut delays = self.network.send(id, message.to);
            if !may_duplicate(&message.bytes) {
                delays.truncate(1);
                let duplicates = self.bug == Some(Bug::RepeatedProposal);
                delays.extend(delays.first().filter(|_| duplicates).map(|way| *way + TICK * 3));
            }

            if delays.is_empty() && message.file.is_some() {
                let lost = Event::SnapshotSent { sender: id, to: message.to, arrived: false };
                self.event_queue.schedule_after(busy + TICK, lost);
            }

            for delay in delays {
                let message = message.clone();
                self.event_queue.schedule_after(busy + delay, Event::Deliver { from: id, message });
            }
        }

        for (request_id, response) in effects.responses {
            self.event_queue.schedule_after(busy, Event::Response(request_id, response));
        }
        for (committed, changes) in effects.applied {
            self.check_applied(id, committed, changes);
        }
        for (watcher, watch_message) in effects.watch_messages {
            self.record_watch_message(watcher, watch_message);
        }
    }

    /// Checks that all members apply the same entries and that no lease expires early.
    fn check_applied(
        &mut self,
        id: u64,
        committed: CommittedEntry,
        changes: Option<RevisionEvents>,
    ) {
        let entry_id = committed.entry_id;
        self.trace_event(&[2, id, entry_id.index, entry_id.term]);

        if let EntryPayload::Members(Ok(members)) = &committed.payload {
            self.coverage.members += 1;
            if members.is_joint() && !self.entries.contains_key(&entry_id.index) {
                self.coverage.joint += 1;
                let soon = Duration::from_millis(self.rng.in_range(0..40));
                self.event_queue.schedule_after(soon, Event::FaultDuringJoint);
            }

            // Count the removals of a leader.
            let is_leader = self.hosts[&id].member.as_ref().is_some_and(SimMember::is_leader);
            let is_leaving = members.leaving.contains(&id) || members.removed.contains(&id);
            self.coverage.leavers += u64::from(is_leader && is_leaving);

            let early = members.leaving.iter().filter(|_| self.bug == Some(Bug::SingleQuorum));
            for removed in members.removed.iter().chain(early) {
                // Shut the member down as soon as any member has applied its removal.
                if self.removed.insert(*removed) {
                    self.coverage.removed += 1;
                    self.event_queue.schedule_after(Duration::ZERO, Event::Restart(*removed));
                }
            }
        }

        // Every member must apply the same entry at an index, and produce the same events.
        let payload = match committed.payload {
            EntryPayload::Operation(bytes) => bytes,
            _ => Bytes::new(),
        };

        let is_first_apply = !self.entries.contains_key(&entry_id.index);
        let recorded =
            self.entries.entry(entry_id.index).or_insert_with(|| (entry_id, payload.clone()));

        if *recorded != (entry_id, payload.clone()) {
            let text =
                format!("member {id} applied {entry_id:?} {payload:?}, another {recorded:?}");
            self.violations.push(text);
        }

        if let Some(changes) = changes {
            let recorded = self.changes.entry(changes.main).or_insert_with(|| changes.clone());
            if *recorded != changes {
                let text = format!("member {id} changed {changes:?}, another {recorded:?}");
                self.violations.push(text);
            }
        }

        // When a revocation is first applied, the lease must have had its full TTL.
        if is_first_apply && let Ok(Op::Revoke(request)) = Op::decode(payload) {
            let now = self.event_queue.now();
            let lease = self.history.leases.entry(request.id).or_default();
            if lease.safe_until().is_some_and(|until| now < until) {
                let text = format!("lease {} ended at {now:?}, too early: {lease:?}", request.id);
                self.violations.push(text);
            }

            lease.revoked_at = lease.revoked_at.or(Some(now));
            lease.renewed_at = None;
            self.coverage.expired += 1;
        }
    }

    fn record_watch_message(&mut self, watcher: u64, watch_message: WatchMessage) {
        let Some(watch_client) = self.watch_clients.get_mut(&watcher) else { return };
        match watch_message {
            WatchMessage::Events(events) => {
                self.coverage.events += events.len() as u64;
                let last = events.last().and_then(|e| e.kv.as_ref()).map(|kv| kv.mod_revision);
                watch_client.next = watch_client.next.max(last.unwrap_or(0) + 1);
                watch_client.received.extend(events);
            }
            WatchMessage::Compacted(first) => {
                self.coverage.compacted += 1;
                watch_client.compacted_ranges.push((watch_client.next, first));
                watch_client.next = first;
                watch_client.member = None;
                self.event_queue.schedule_after(Duration::from_millis(50), Event::Watch(watcher));
            }
        }
    }

    /// Resumes a disconnected watcher on a random member.
    fn connect_watcher(&mut self, watcher: u64) {
        let up: Vec<u64> = self.members().map(|(id, _)| id).collect();
        let Some(watch_client) = self.watch_clients.get_mut(&watcher) else { return };
        if watch_client.member.is_some() {
            return;
        }

        let Some(id) = self.rng.pick(&up).copied() else {
            return self
                .event_queue
                .schedule_after(Duration::from_millis(300), Event::Watch(watcher));
        };

        watch_client.member = Some(id);
        let request = WatchCreateRequest {
            key: [0].to_vec().into(),
            range_end: [0].to_vec().into(),
            start_revision: watch_client.next,
            ..Default::default()
        };

        let watch = WatchSpec::new(1, &request);
        if let Some(member) = self.hosts.get_mut(&id).and_then(|m| m.member.as_mut()) {
            member.watch(watcher, watch, watch_client.next);
        }
    }

    fn issue_request(&mut self, client: usize) {
        let now = self.event_queue.now();
        if now >= CLIENTS_UNTIL {
            return;
        }

        let rng = &mut self.clients[client].rng;
        let op = self.history.choose(rng, now < FAULTS_UNTIL);
        let up: Vec<u64> = self.hosts.keys().copied().collect();
        let id = rng.pick(&up).copied().unwrap_or(1);
        self.next_request_id += 1;

        let request_id = self.next_request_id;
        let (pending, request) = self.history.call(request_id, op, now);
        self.clients[client].pending = Some(pending);
        self.event_queue.schedule_after(REQUEST_TIMEOUT, Event::Timeout(client, request_id));
        self.send_request(id, request_id, request);
    }

    fn send_request(&mut self, id: u64, request_id: u64, request: Request) {
        let now = self.event_queue.now();
        let host = self.hosts.get_mut(&id).filter(|host| host.busy_until <= now);
        let member = host.and_then(|host| host.member.as_mut());

        match member.map(|member| member.submit(request_id, request)) {
            Some(Ok(input)) => self.step(id, vec![input]),
            Some(Err(response)) => self
                .event_queue
                .schedule_after(Duration::ZERO, Event::Response(request_id, *response)),
            None => self.event_queue.schedule_after(
                Duration::ZERO,
                Event::Response(request_id, ClientResponse::Rejected),
            ),
        }
    }

    fn complete_request(
        &mut self,
        client: usize,
        request_id: u64,
        response: Option<ClientResponse>,
    ) {
        let Some(pending) = self.clients[client].pending.take_if(|p| p.request_id == request_id)
        else {
            return;
        };

        self.trace_event(&[3, client as u64, request_id, u64::from(response.is_some())]);
        if matches!(response, Some(ClientResponse::Changed(Ok(_)))) {
            self.coverage.writes += 1;
        }

        self.history.record_response(&pending, response, self.event_queue.now());
        let think_time = Duration::from_millis(self.clients[client].rng.in_range(5..150));
        self.event_queue.schedule_after(think_time, Event::Client(client));
    }

    /// Injects one random fault: a crash, partition, lossy network, slow or full disk, leadership
    /// transfer or membership change.
    fn inject_fault(&mut self) {
        let ids: Vec<u64> = self.hosts.keys().copied().collect();
        let id = self.rng.pick(&ids).copied().unwrap_or(1);
        let is_lifecycle = self.scenario == Scenario::Lifecycle;
        let kind = self.rng.in_range(0..if is_lifecycle { 28 } else { 17 });
        self.trace_event(&[4, id, kind]);

        match kind {
            13 | 14 | 17.. if is_lifecycle => self.inject_lifecycle_fault(id),
            0..3 => self.crash(id),
            3 => {
                // Cut the power during one of the next disk operations.
                let disk = &self.hosts[&id].disk;
                disk.cut_after(disk.steps() + self.rng.in_range(1..8));
            }
            4 => self.network.partition(&[id], &ids),
            5 | 15 => {
                let leader = self.leader().unwrap_or(id);
                self.coverage.partitions += 1;
                self.network.partition(&[leader], &ids);
            }
            6 => {
                let to = self.rng.pick(&ids).copied().unwrap_or(1);
                self.network.block(id, to);
            }
            7 => {
                self.network.faults = NetworkFaults {
                    loss_percent: self.rng.in_range(0..30),
                    duplicate_percent: self.rng.in_range(0..20),
                    delay_max: Duration::from_millis(self.rng.in_range(5..300)),
                };
            }
            8 | 9 => self.network.heal(),
            10 => {
                let delay = if self.rng.chance(50) { 0 } else { self.rng.in_range(1..100) };
                self.hosts[&id].disk.set_delay(Duration::from_millis(delay));
            }
            11 => {
                if let Some(leader) = self.leader().filter(|leader| *leader != id) {
                    self.step(leader, vec![ReplicaInput::Transfer(id)]);
                }
            }
            16 => {
                let leader = self.leader().unwrap_or(id);
                self.step(leader, vec![ReplicaInput::TransferToBest]);
            }
            12 => self.hosts[&id].disk.set_free(self.rng.in_range(0..20_000)),
            13 if ids.len() < 7 && self.event_queue.now() + CLIENTS_UNTIL / 4 < FAULTS_UNTIL => {
                self.add_members()
            }
            14 if ids.len() - self.removed.len() > 3 => {
                let leader = self.leader().filter(|_| self.rng.chance(50));
                self.propose_membership_change([MemberOp::Remove(leader.unwrap_or(id))]);
            }
            _ => {}
        }
    }

    /// Injects crashes and partitions during a joint change, which would otherwise finish too
    /// quickly to be hit.
    fn disrupt_joint_change(&mut self) {
        if self.event_queue.now() >= FAULTS_UNTIL || self.rng.chance(40) {
            return;
        }

        let ids: Vec<u64> = self.hosts.keys().copied().collect();
        let crash_percent = self.rng.in_range(0..70);
        let partitions = self.rng.chance(40);

        for id in &ids {
            if self.rng.chance(crash_percent) {
                self.crash(*id);
            }
            if partitions && self.rng.chance(50) {
                self.network.partition(&[*id], &ids);
            }
        }
    }

    fn crash(&mut self, id: u64) {
        let Some(host) = self.hosts.get_mut(&id) else { return };
        if host.member.take().is_none() {
            return;
        }

        self.coverage.crashes += 1;
        host.busy_until = Duration::ZERO;
        host.disk.restart(random_power_cut(&mut self.rng));

        // The clock may jump across a restart.
        host.clock_offset += Duration::from_secs(self.rng.in_range(0..5));
        let downtime = Duration::from_millis(self.rng.in_range(100..3000));
        self.event_queue.schedule_after(downtime, Event::Restart(id));
        self.reconnect_watchers(id);
    }

    /// Reconnects the watchers of a member that went down.
    fn reconnect_watchers(&mut self, id: u64) {
        let disconnected = self.watch_clients.iter_mut().filter(|(_, l)| l.member == Some(id));
        for (watcher, watch_client) in disconnected {
            watch_client.member = None;
            let reconnect_delay = Duration::from_millis(self.rng.in_range(50..2500));
            self.event_queue.schedule_after(reconnect_delay, Event::Watch(*watcher));
        }
    }

    fn restart(&mut self, id: u64) {
        let now = self.event_queue.now();
        let rng = self.rng.fork();
        let Some(host) = self.hosts.get_mut(&id) else { return };

        if self.removed.contains(&id) {
            host.member = None;
            return self.reconnect_watchers(id);
        }

        if host.member.is_some() {
            return;
        }

        if self.scenario == Scenario::Lifecycle {
            return self.start_from_disk(id, rng);
        }

        match SimMember::start(&host.disk, id, self.bug, (rng, host.now(now))) {
            Ok(member) => host.member = Some(member),
            Err(error) => self.handle_start_failure(id, &error),
        }
    }

    /// Handles a failed start, which is legitimate only after another power cut or on a full disk.
    fn handle_start_failure(&mut self, id: u64, error: &io::Error) {
        let disk = &self.hosts[&id].disk;
        let full =
            disk.free_bytes(std::path::Path::new("/")).is_ok_and(|free| free < UNLIMITED_BYTES);

        if disk.is_cut() || full {
            disk.restart(random_power_cut(&mut self.rng));
            self.event_queue.schedule_after(Duration::from_millis(300), Event::Restart(id));
        } else {
            self.violations.push(format!("member {id} cannot start: {error}"));
        }
    }

    /// Adds new members, possibly replacing existing ones.
    fn add_members(&mut self) {
        let ids: Vec<u64> = self.hosts.keys().copied().collect();
        let last = ids.last().copied().unwrap_or(0);
        let new: Vec<u64> = (last + 1..=last + self.rng.in_range(1..3)).collect();
        let mut remaining: Vec<u64> =
            ids.into_iter().filter(|id| !self.removed.contains(id)).collect();
        let mut old = Vec::new();

        // Up to a majority may be replaced at once, including the leader.
        for _ in 0..self.rng.in_range(0..4) {
            if remaining.len() + new.len() > 3 {
                old.push(remaining.swap_remove(self.rng.index(remaining.len())));
            }
        }

        for id in &new {
            let host = SimHost::new(&mut self.rng);
            self.hosts.insert(*id, host);
            self.event_queue.schedule_after(Duration::ZERO, Event::Restart(*id));
            self.event_queue.schedule_after(TICK, Event::Tick(*id));
        }

        self.propose_membership_change(new.iter().map(|id| MemberOp::Add(member_info(*id, true))));
        self.event_queue.schedule_after(TICK, Event::Promote(new, old));
    }

    /// Promotes the new members and removes the old ones in one change, retrying until the learners
    /// are in sync.
    fn promote(&mut self, new: Vec<u64>, old: Vec<u64>) {
        let learner_flags = |member: &SimMember| {
            let known = new.iter().filter_map(|id| member.applied.members.get(*id));
            let learners: Vec<bool> = known.map(|known| known.is_learner).collect();
            (!learners.is_empty()).then_some(learners)
        };

        let flags =
            self.members().filter(|(id, _)| !new.contains(id)).find_map(|(_, m)| learner_flags(m));
        match flags {
            Some(learners) if !learners.contains(&true) => return,
            Some(_) => {
                // Skip IDs that are not members, or the change would be rejected forever.
                let is_member = |id: &u64| {
                    self.members().any(|(_, member)| member.applied.members.get(*id).is_some())
                };
                let known =
                    |ids: &[u64]| -> Vec<u64> { ids.iter().copied().filter(is_member).collect() };
                let to_promote = known(&new);
                let to_remove = known(&old);
                let promoted = to_promote.into_iter().map(MemberOp::Promote);
                self.propose_membership_change(
                    promoted.chain(to_remove.into_iter().map(MemberOp::Remove)),
                );
            }
            None => self.propose_membership_change(
                new.iter().map(|id| MemberOp::Add(member_info(*id, true))),
            ),
        }

        self.event_queue.schedule_after(TICK * 3, Event::Promote(new, old));
    }

    /// Sends a membership change to the leader, if there is one.
    fn propose_membership_change(&mut self, steps: impl IntoIterator<Item = MemberOp>) {
        self.next_request_id += 1;
        let request_id = self.next_request_id;
        if let Some(leader) = self.leader() {
            self.send_request(
                leader,
                request_id,
                Request::Members(MembershipChange::from_ops(steps)),
            );
        }
    }

    fn leader(&self) -> Option<u64> {
        let leaders = self.members().filter(|(_, member)| member.is_leader());
        leaders.max_by_key(|(_, member)| member.term()).map(|(id, _)| id)
    }

    /// Ends all network and disk faults, and restarts the members that are down.
    fn heal(&mut self) {
        self.network.heal();
        let ids: Vec<u64> = self.hosts.keys().copied().collect();
        for id in ids {
            self.hosts[&id].disk.set_delay(Duration::ZERO);
            self.hosts[&id].disk.set_free(u64::MAX);
            if self.scenario == Scenario::Lifecycle {
                self.hosts[&id].disk.cut_after(u64::MAX);
            }
            self.event_queue.schedule_after(Duration::ZERO, Event::Restart(id));
        }
    }
}

/// Returns whether a message may be duplicated. Forwarded proposals may not, because they would be
/// appended twice. The real transport delivers at most once.
fn may_duplicate(bytes: &Bytes) -> bool {
    let message = Message::parse_from_bytes(bytes).expect("a valid Raft message");
    message.get_msg_type() != MessageType::MsgPropose
}
