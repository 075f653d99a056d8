//! The lifecycle scenario: members bootstrap a cluster from empty disks, join it, stop, are killed
//! or lose power while they start, lose files, and are replaced.

use std::collections::BTreeMap;
use std::io;
use std::time::Duration;

use store::Config;
use store::config::InitialClusterState;
use store::membership::MemberOp;
use store::membership::bootstrap::member_id;
use store::server::join::MemberList;
use testkit::sim::{Rng, SimDisk};

use super::{Event, FAULTS_UNTIL, SimHost, SimulatedCluster, TICK};
use crate::simulation::member::{Bug, SimMember, random_power_cut};
use crate::simulation::startup::{self, ReachablePeers, SimBackend, StartError, member_config};

/// The delay before a failed start is repeated.
const RETRY_DELAY: Duration = Duration::from_millis(200);

/// More disk operations than a start performs.
const MAX_STARTUP_STEPS: u64 = 40;

/// Members are added and damaged only until this time, so that the cluster can settle.
const CHANGES_UNTIL: Duration = Duration::from_secs(8);

/// What the lifecycle scenario knows about a host, besides its disk.
pub struct HostLifecycle {
    config: Config,
    backend: SimBackend,
    /// What was done to its files.
    damage: Option<String>,
    /// Whether it has reported data loss, and stays down.
    is_abandoned: bool,
    /// The term and the applied index after its last complete step. It must never forget them.
    term: u64,
    applied_index: u64,
}

impl HostLifecycle {
    fn new(config: Config) -> Self {
        let backend = SimBackend::default();
        Self { config, backend, damage: None, is_abandoned: false, term: 0, applied_index: 0 }
    }

    pub fn record_progress(&mut self, member: &SimMember) {
        self.term = member.term();
        self.applied_index = self.applied_index.max(member.applied.entry_id.index);
    }
}

/// Returns the hosts that found a cluster, by the IDs that they will derive: one host, as with
/// `ironclad up`, or three that bootstrap together.
pub fn founders(rng: &mut Rng) -> BTreeMap<u64, HostLifecycle> {
    let count = if rng.chance(50) { 1 } else { 3 };
    let names: Vec<String> = (1..=count).map(|number| format!("founder{number}")).collect();

    let founder = |name: &String| {
        let config = member_config(name, &names, InitialClusterState::New);
        let urls = [config.peer.advertise.to_string()];
        (member_id(&urls, &config.initial_cluster_token, None), HostLifecycle::new(config))
    };
    names.iter().map(founder).collect()
}

impl SimulatedCluster {
    /// Starts the member `id` as production does, possibly with an interruption.
    pub(super) fn start_from_disk(&mut self, id: u64, rng: Rng) {
        let now = self.event_queue.now();
        let mut peers = self.reachable_peers(id);
        let host = &self.hosts[&id];
        let local_time = host.now(now);
        let disk = host.disk.clone();

        let lifecycle = self.lifecycles.get_mut(&id).expect("every host has one");
        if lifecycle.is_abandoned {
            return;
        }
        if now < FAULTS_UNTIL && self.rng.chance(30) {
            disk.cut_after(disk.steps() + self.rng.in_range(0..MAX_STARTUP_STEPS));
        }

        let opened = startup::open(&disk, &lifecycle.config, &mut peers, &mut lifecycle.backend);
        let (identity, recovered) = match opened {
            Ok(opened) => opened,
            Err(error) => return self.handle_open_failure(id, error.into()),
        };

        let had_clean_stop = lifecycle.backend.0.take().is_some();
        let last_index = recovered.entries.last().map_or(recovered.log_start.index, |e| e.index);
        let term = recovered.hard_state.term.max(recovered.applied.entry_id.term);
        if term < lifecycle.term || last_index < lifecycle.applied_index {
            self.violations.push(format!(
                "member {id} forgot data: it starts at term {term} with entry {last_index}, but had \
                 reached term {} and entry {} (damage: {:?})",
                lifecycle.term, lifecycle.applied_index, lifecycle.damage
            ));
        }

        let cluster_id = *self.cluster_id.get_or_insert(identity.cluster);
        if identity.member != id || identity.cluster != cluster_id {
            self.violations.push(format!("member {id} of {cluster_id} starts as {identity:?}"));
        }

        let coverage = &mut self.lifecycle_coverage;
        coverage.joins += u64::from(recovered.applied.entry_id.index == 0);
        coverage.damage_repaired += u64::from(lifecycle.damage.is_some() && had_clean_stop);

        match SimMember::from_recovery(&disk, id, self.bug, recovered, (rng, local_time)) {
            Ok(member) => self.hosts.get_mut(&id).expect("it exists").member = Some(member),
            Err(error) => self.handle_start_failure(id, &error),
        }
    }

    /// Returns what each peer that `id` can reach responds to `MemberList`.
    fn reachable_peers(&self, id: u64) -> ReachablePeers {
        let is_reachable = |(peer, member): &(u64, &SimMember)| {
            self.network.is_open(id, *peer)
                && self.network.is_open(*peer, id)
                && !member.applied.members.members.is_empty()
        };
        let response = |(peer, member): (u64, &SimMember)| {
            let cluster = self.cluster_id.unwrap_or_default();
            let list = MemberList { cluster, members: member.applied.members.clone() };
            (self.lifecycles[&peer].config.peer.advertise.to_string(), list)
        };

        ReachablePeers(self.members().filter(is_reachable).map(response).collect())
    }

    fn handle_open_failure(&mut self, id: u64, error: StartError) {
        let disk = self.hosts[&id].disk.clone();
        let lifecycle = self.lifecycles.get_mut(&id).expect("every host has one");

        match error {
            _ if disk.is_cut() => {
                self.lifecycle_coverage.interrupted_starts += 1;
                self.lifecycle_coverage.interrupted_first_starts += u64::from(lifecycle.term == 0);
                lifecycle.backend.0 = None;

                // Either the process was killed, or the power failed.
                if self.rng.chance(50) {
                    disk.cut_after(u64::MAX);
                } else {
                    disk.restart(random_power_cut(&mut self.rng));
                }
            }
            StartError::CannotJoin => self.lifecycle_coverage.join_retries += 1,
            StartError::DataLoss(_) if self.bug == Some(Bug::RejoinAfterDataLoss) => {
                self.hosts.get_mut(&id).expect("it exists").disk = SimDisk::default();
                lifecycle.backend.0 = None;
            }
            StartError::DataLoss(_) if lifecycle.damage.is_some() => {
                self.lifecycle_coverage.damage_rejected += 1;
                lifecycle.is_abandoned = true;
                return self.event_queue.schedule_after(TICK, Event::Replace(id));
            }
            StartError::DataLoss(text) => {
                return self.violations.push(format!("intact member {id} reports: {text}"));
            }
            StartError::Other(error) => {
                return self.handle_start_failure(id, &io::Error::other(format!("{error:#}")));
            }
        }

        self.event_queue.schedule_after(RETRY_DELAY, Event::Restart(id));
    }

    /// Injects a fault of this scenario in place of a membership change.
    pub(super) fn inject_lifecycle_fault(&mut self, id: u64) {
        let may_change = self.event_queue.now() < CHANGES_UNTIL;

        match self.rng.in_range(0..6) {
            0 => self.stop_cleanly(id),
            1 => self.kill(id),
            2 if may_change && self.hosts.len() < 5 => self.join_new_member(),
            _ if may_change && self.can_lose_a_member() => {
                match self.rng.in_range(0..4) {
                    0 => self.crash(id),
                    1 => self.kill(id),
                    _ => self.stop_cleanly(id),
                }
                self.damage(id);
            }
            _ => self.stop_cleanly(id),
        }
    }

    fn stop_cleanly(&mut self, id: u64) {
        let Some(member) = self.take_member(id) else { return };
        self.lifecycle_coverage.clean_stops += 1;
        self.lifecycles.get_mut(&id).expect("every host has one").backend.0 = member.stop();
    }

    /// Kills the process. Its unsynced writes stay in the page cache.
    pub(super) fn kill(&mut self, id: u64) {
        if self.take_member(id).is_some() {
            self.lifecycle_coverage.kills += 1;
            self.hosts[&id].disk.cut_after(u64::MAX);
        }
    }

    /// Takes a running member from its host, and schedules its restart.
    fn take_member(&mut self, id: u64) -> Option<SimMember> {
        let host = self.hosts.get_mut(&id)?;
        let member = host.member.take()?;
        host.busy_until = Duration::ZERO;

        let downtime = Duration::from_millis(self.rng.in_range(100..1500));
        self.event_queue.schedule_after(downtime, Event::Restart(id));
        self.reconnect_watchers(id);
        Some(member)
    }

    /// Returns whether the cluster keeps its quorum if any one member is lost for good.
    fn can_lose_a_member(&self) -> bool {
        let is_settled = |host: &SimHost| {
            let members = host.member.as_ref().map(|member| &member.applied.members);
            members.is_some_and(|members| members.voters().len() >= 3 && !members.is_joint())
        };

        self.hosts.values().all(is_settled) && self.lifecycles.values().all(|l| l.damage.is_none())
    }

    fn damage(&mut self, id: u64) {
        let disk = &self.hosts[&id].disk;
        disk.cut_after(u64::MAX);

        let lifecycle = self.lifecycles.get_mut(&id).expect("every host has one");
        lifecycle.damage = Some(startup::damage_files(disk, &mut lifecycle.backend, &mut self.rng));
    }

    /// Does what the error message tells the operator: removes the member, and adds a new one.
    pub(super) fn replace_member(&mut self, id: u64) {
        if self.removed.contains(&id) {
            self.lifecycle_coverage.replacements += 1;
            return self.join_new_member();
        }

        self.propose_membership_change([MemberOp::Remove(id)]);
        self.event_queue.schedule_after(TICK * 3, Event::Replace(id));
    }

    /// Starts an empty host that joins the cluster, is added as a learner, and is promoted.
    pub(super) fn join_new_member(&mut self) {
        let id = self.hosts.len() as u64;
        let name = format!("m{id}");
        let mut names: Vec<String> =
            self.lifecycles.values().map(|other| other.config.name.clone()).collect();
        names.push(name.clone());

        self.lifecycles.insert(
            id,
            HostLifecycle::new(member_config(&name, &names, InitialClusterState::Existing)),
        );
        self.hosts.insert(id, SimHost::new(&mut self.rng));
        self.event_queue.schedule_after(Duration::ZERO, Event::Restart(id));
        self.event_queue.schedule_after(TICK, Event::Tick(id));
        self.event_queue.schedule_after(TICK, Event::Promote(vec![id], Vec::new()));
    }

    /// Returns the hosts that should run at the end of the scenario, but do not.
    pub fn missing_members(&self) -> Vec<u64> {
        let is_missing = |id: &u64| !self.removed.contains(id) && self.hosts[id].member.is_none();
        self.lifecycles.keys().copied().filter(is_missing).collect()
    }
}
