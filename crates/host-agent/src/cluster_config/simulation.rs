//! Runs the rollout and the followers of four hosts against each other, in random orders.
//!
//! The decisions and the records are the real ones. The API is a list of versions, of which a reader
//! may get an older one. Both control-plane hosts run the rollout, a step may be performed long after
//! it was chosen, and a host may crash before or after any step.

use std::collections::{BTreeMap, BTreeSet};

use client::operation::Next;
use host::settings::shared::{START_TIMEOUT, SharedRecord, SharedValues};
use jiff::{SignedDuration, Timestamp};
use kinds::cluster_config::{
    ACCEPTED, ClusterSettings, ConfigReason, HostConfigStatus, ROLLED_OUT, Values,
};
use kinds::host::{DaemonState, DaemonStatus};
use kinds::{ClusterConfig, ConditionStatus, condition};
use rand::rngs::StdRng;
use rand::{RngExt as _, SeedableRng as _};

use super::follower::{self, Wanted};
use super::rollout::{self, HostView};

const SEEDS: u64 = 60;
const CHAOTIC_EVENTS: usize = 400;
const CALM_ROUNDS: usize = 60;

/// Values of the cluster domain, by how they fail.
const FAILS_CHECK: &str = "fails-check";
const FAILS_TO_START: &str = "fails-to-start";
const BREAKS_A_DAEMON: &str = "breaks-a-daemon";
const BAD_DOMAINS: [&str; 3] = [FAILS_CHECK, FAILS_TO_START, BREAKS_A_DAEMON];

/// The decision functions under test.
#[derive(Clone, Copy)]
struct Deciders {
    rollout: fn(&rollout::Observed) -> Next<rollout::Step>,
    follower: fn(&follower::Observed) -> Next<follower::Step>,
}

const REAL: Deciders = Deciders { rollout: rollout::next_step, follower: follower::next_step };

#[derive(Debug, PartialEq)]
enum Violation {
    BadValueCommitted,
    BadValueOnAnotherHost,
    WorkerRestartedForBackups,
    ChangeLost,
    NotConverged,
}

struct SimulatedHost {
    name: &'static str,
    is_control_plane: bool,
    record: SharedRecord,
    running: Values,
    /// Every report, of which the rollout's cache may have an older one.
    reports: Vec<Option<HostConfigStatus>>,
    chosen_by_rollout: Option<rollout::Step>,
    chosen_by_follower: Option<(follower::Observed, follower::Step)>,
}

struct World {
    deciders: Deciders,
    rng: StdRng,
    is_calm: bool,
    now: Timestamp,
    versions: Vec<ClusterConfig>,
    hosts: Vec<SimulatedHost>,
    /// The hosts that were chosen to try a revision.
    trials: BTreeSet<(String, String)>,
}

fn is_bad(settings: &ClusterSettings) -> bool {
    BAD_DOMAINS.contains(&settings.cluster_domain.as_str())
}

impl World {
    fn new(deciders: Deciders, seed: u64) -> Self {
        let host = |name: &'static str| SimulatedHost {
            name,
            is_control_plane: name.starts_with("control"),
            record: SharedRecord::default(),
            running: SharedValues::default().values(),
            reports: vec![None],
            chosen_by_rollout: None,
            chosen_by_follower: None,
        };

        Self {
            deciders,
            rng: StdRng::seed_from_u64(seed),
            is_calm: false,
            now: Timestamp::UNIX_EPOCH,
            versions: Vec::new(),
            hosts: ["control-1", "control-2", "a-worker", "b-worker"].map(host).into(),
            trials: BTreeSet::new(),
        }
    }

    /// Returns the index of the version that a read of `count` versions gets.
    fn read_index(&mut self, count: usize) -> usize {
        let is_stale = !self.is_calm && self.rng.random_bool(0.2);
        count.saturating_sub(if is_stale { self.rng.random_range(2..5) } else { 1 })
    }

    fn read_object(&mut self) -> Option<ClusterConfig> {
        let index = self.read_index(self.versions.len());
        self.versions.get(index).cloned()
    }

    /// Stores `object` as the API server would, unless it was read before the last write.
    fn write(&mut self, mut object: ClusterConfig) {
        let last = self.versions.last().cloned().unwrap_or_default();
        if object.metadata.resource_version != last.metadata.resource_version {
            return;
        }

        let is_new_spec = self.versions.is_empty() || object.spec != last.spec;
        object.metadata.generation =
            Some(last.metadata.generation.unwrap_or(0) + i64::from(is_new_spec));
        object.metadata.resource_version = Some(self.versions.len().to_string());

        let trial = object.status.trial.as_ref();
        self.trials.extend(trial.map(|trial| (trial.host.clone(), trial.revision.id.clone())));
        self.versions.push(object);
    }

    fn change(&mut self, edit: impl FnOnce(&mut ClusterSettings)) {
        if let Some(mut object) = self.versions.last().cloned() {
            edit(&mut object.spec);
            self.write(object);
        }
    }

    fn choose_rollout_step(&mut self, index: usize) {
        let mut hosts = BTreeMap::new();
        for other in 0..self.hosts.len() {
            let report = self.read_index(self.hosts[other].reports.len());
            let SimulatedHost { name, is_control_plane, reports, .. } = &self.hosts[other];
            let view = HostView {
                is_control_plane: *is_control_plane,
                has_node: true,
                ready: ConditionStatus::True,
                config: reports[report].clone(),
            };
            hosts.insert((*name).to_owned(), view);
        }

        let observed = rollout::Observed { object: self.read_object(), hosts, now: self.now };
        if let Next::Step(step) = (self.deciders.rollout)(&observed) {
            self.hosts[index].chosen_by_rollout = Some(step);
        }
    }

    fn perform_rollout_step(&mut self, index: usize) -> Result<(), Violation> {
        match self.hosts[index].chosen_by_rollout.take() {
            Some(rollout::Step::Create) => self.write(ClusterConfig::default()),
            Some(rollout::Step::SetStatus(object)) => self.write(*object),
            Some(rollout::Step::RevertSpec(object)) => {
                // Only a spec that a host has tried may be taken back.
                let last = self.versions.last().unwrap();
                let mut trials =
                    self.versions.iter().filter_map(|version| version.status.trial.as_ref());
                if last.metadata == object.metadata
                    && !trials.any(|trial| trial.revision.settings == last.spec)
                {
                    return Err(Violation::ChangeLost);
                }
                self.write(*object);
            }
            None => {}
        }

        match self.versions.last().and_then(|object| object.status.current.as_ref()) {
            Some(current) if is_bad(&current.settings) => Err(Violation::BadValueCommitted),
            _ => Ok(()),
        }
    }

    fn choose_follower_step(&mut self, index: usize) {
        let status = self.read_object().unwrap_or_default().status;
        let host = &mut self.hosts[index];
        let wanted = follower::revision_for(host.name, &status, self.now).map(|revision| {
            SharedValues { revision, is_worker: !host.is_control_plane, ..SharedValues::default() }
        });

        let is_broken = host.running["cluster.cluster_domain"] == BREAKS_A_DAEMON;
        let state = if is_broken { DaemonState::Failed } else { DaemonState::Healthy };
        let observed = follower::Observed {
            record: host.record.clone(),
            running: host.running.clone(),
            daemons: vec![DaemonStatus { name: "dns".to_owned(), state, message: String::new() }],
            wanted: wanted.map_or(Wanted::Nothing, |values| Wanted::Values(Box::new(values))),
            ignored_keys: Vec::new(),
            reported: host.reports.last().cloned().flatten(),
            now: self.now,
        };

        host.chosen_by_follower = match (self.deciders.follower)(&observed) {
            Next::Step(step) => Some((observed, step)),
            Next::Wait(_) | Next::Done => None,
        };
    }

    fn perform_follower_step(&mut self, index: usize) -> Result<(), Violation> {
        let host = &mut self.hosts[index];
        let Some((observed, step)) = host.chosen_by_follower.take() else { return Ok(()) };

        match step {
            follower::Step::Attempt(values) => {
                let revision = &values.revision;
                let is_first = self.trials.contains(&(host.name.to_owned(), revision.id.clone()));
                if is_bad(&revision.settings) && !(is_first && host.is_control_plane) {
                    return Err(Violation::BadValueOnAnotherHost);
                }
                if !host.is_control_plane
                    && host.running["cluster.cluster_domain"] == revision.settings.cluster_domain
                {
                    return Err(Violation::WorkerRestartedForBackups);
                }

                if revision.settings.cluster_domain == FAILS_CHECK {
                    host.reports.push(Some(observed.rejection(&revision.id, FAILS_CHECK)));
                } else {
                    host.record = observed.attempting(*values, self.now);
                    self.restart(index);
                }
            }
            follower::Step::Accept(values) => host.record = observed.record.accepting(*values),
            follower::Step::GoBack(reason) => {
                host.record = observed.record.rejecting(reason);
                self.restart(index);
            }
            follower::Step::Report(report) => host.reports.push(Some(report)),
            follower::Step::OfferBackupTarget(_) => {
                unreachable!("no host has run release 0.2.0")
            }
        }
        Ok(())
    }

    /// Starts a host from its record, as the launcher does. The steps that it had chosen are lost.
    fn restart(&mut self, index: usize) {
        let host = &mut self.hosts[index];
        host.chosen_by_rollout = None;
        host.chosen_by_follower = None;

        let in_effect =
            |record: &SharedRecord| record.in_effect().cloned().unwrap_or_default().values();
        if in_effect(&host.record)["cluster.cluster_domain"] == FAILS_TO_START {
            host.record = host.record.rejecting(FAILS_TO_START.to_owned());
        }
        host.running = in_effect(&host.record);
    }

    fn random_event(&mut self) -> Result<(), Violation> {
        let any_host = self.rng.random_range(0..self.hosts.len());
        let control_plane = any_host % 2;
        let number: usize = self.rng.random_range(1..1000);

        match self.rng.random_range(0..100) {
            0..18 => self.choose_rollout_step(control_plane),
            18..36 => self.perform_rollout_step(control_plane)?,
            36..62 => self.choose_follower_step(any_host),
            62..88 => self.perform_follower_step(any_host)?,
            88..92 => self.restart(any_host),
            92..95 => self.now += SignedDuration::from_secs(200),
            95..97 => self.change(|spec| spec.cluster_domain = BAD_DOMAINS[number % 3].to_owned()),
            97..99 => self.change(|spec| spec.cluster_domain = format!("good-{number}")),
            _ => self.change(|spec| spec.backup.keep = number as u64),
        }
        Ok(())
    }

    /// Runs without faults, and checks that all hosts then run with the spec.
    fn settle(&mut self) -> Result<&ClusterConfig, Violation> {
        self.is_calm = true;

        // A change that came before the first revision cannot be reverted, so the user corrects it.
        if self.versions.last().is_some_and(|object| object.status.current.is_none()) {
            self.change(|spec| spec.cluster_domain = "corrected".to_owned());
        }

        for _ in 0..CALM_ROUNDS {
            self.choose_rollout_step(0);
            self.perform_rollout_step(0)?;
            for index in 0..self.hosts.len() {
                self.choose_follower_step(index);
                self.perform_follower_step(index)?;
            }
            self.now += START_TIMEOUT / 6;
        }

        let object = self.versions.last().unwrap();
        let rolled_out = condition::find(&object.status.conditions, ROLLED_OUT);
        let follows = |host: &SimulatedHost| {
            host.running["cluster.cluster_domain"] == object.spec.cluster_domain
                && (!host.is_control_plane
                    || host.running["backup.keep"] == object.spec.backup.keep)
        };

        if rolled_out.is_some_and(|found| found.status == ConditionStatus::True)
            && self.hosts.iter().all(follows)
        {
            Ok(object)
        } else {
            Err(Violation::NotConverged)
        }
    }
}

fn simulate(deciders: Deciders) -> Result<(), (u64, Violation)> {
    (0..SEEDS).try_for_each(|seed| {
        let mut world = World::new(deciders, seed);
        let chaos = (0..CHAOTIC_EVENTS).try_for_each(|_| world.random_event());
        chaos.and_then(|()| world.settle().map(drop)).map_err(|violation| (seed, violation))
    })
}

#[test]
fn rollout_survives_crashes_stale_reads_and_concurrent_changes() {
    assert_eq!(simulate(REAL), Ok(()));
}

#[test]
fn bad_value_is_reverted_with_its_reason_and_the_next_change_is_accepted() {
    let mut world = World::new(REAL, 0);
    world.settle().unwrap();

    for (domain, reason, message, outcome) in [
        (FAILS_CHECK, ConfigReason::Reverted, FAILS_CHECK, "cluster.local"),
        (FAILS_TO_START, ConfigReason::Reverted, FAILS_TO_START, "cluster.local"),
        (BREAKS_A_DAEMON, ConfigReason::Reverted, "dns does not work", "cluster.local"),
        ("good", ConfigReason::Applied, "", "good"),
    ] {
        world.change(|spec| domain.clone_into(&mut spec.cluster_domain));
        let object = world.settle().unwrap();

        let accepted = condition::find(&object.status.conditions, ACCEPTED).unwrap();
        assert_eq!((accepted.reason, object.spec.cluster_domain.as_str()), (reason, outcome));
        assert!(accepted.message.contains(message), "{accepted:?}");
    }
}

#[test]
fn simulation_catches_a_commit_on_the_report_of_an_earlier_revision() {
    let rollout = |observed: &rollout::Observed| {
        let mut observed = observed.clone();
        if let Some(trial) = observed.object.as_ref().and_then(|object| object.status.trial.clone())
            && let Some(report) = &mut observed.hosts.get_mut(&trial.host).unwrap().config
        {
            report.revision = trial.revision.id;
        }
        rollout::next_step(&observed)
    };
    assert_eq!(simulate(Deciders { rollout, ..REAL }).unwrap_err().1, Violation::BadValueCommitted);
}

#[test]
fn simulation_catches_a_revert_of_a_second_change() {
    let rollout = |observed: &rollout::Observed| {
        let mut next = rollout::next_step(observed);
        if let Next::Step(rollout::Step::SetStatus(object)) = &mut next
            && observed.object.as_ref().is_some_and(|before| before.status.trial.is_some())
            && object.status.current.is_some()
        {
            object.status.observed_generation = object.metadata.generation;
        }
        next
    };
    assert_eq!(simulate(Deciders { rollout, ..REAL }).unwrap_err().1, Violation::ChangeLost);
}

#[test]
fn simulation_catches_a_host_that_ignores_its_daemons() {
    let follower = |observed: &follower::Observed| {
        let mut observed = observed.clone();
        observed.daemons[0].state = DaemonState::Healthy;
        follower::next_step(&observed)
    };
    assert_eq!(
        simulate(Deciders { follower, ..REAL }).unwrap_err().1,
        Violation::BadValueCommitted
    );
}
