//! Simulates an upgrade of three control-plane hosts and three workers, while settings change and
//! keys are rotated.
//!
//! It runs the real decisions of the coordinator, the agent and the turn to restart. Every host
//! coordinates, every read may be stale, any time may pass between a read and its write, and an agent
//! may crash between any two of these. Only the effects of the steps are modelled.

use std::collections::BTreeMap;
use std::sync::Arc;

use client::operation::Next;
use kinds::cluster_upgrade::{ClusterUpgradeStatus, UpgradePhase};
use kinds::host::{Host, HostUpgradePhase, UpgradeProgress};
use membership::turns::{self, Blocked, Voters};
use rand::rngs::StdRng;
use rand::{RngExt as _, SeedableRng as _};

use crate::agent::decision::{self, Installer, Publication, Report, Step};
use crate::coordinator;
use crate::plan::Assignment;

const SEEDS: u64 = 150;
const MAX_EVENTS: usize = 40_000;

const OLD: &str = "0.9.0";
const NEW: &str = "0.10.0";

/// The decisions under test.
#[derive(Clone, Copy)]
struct Rules {
    coordinate: fn(&coordinator::Observed) -> Next<ClusterUpgradeStatus>,
    check_turn: fn(&turns::Observed) -> Result<(), Blocked>,
}

const REAL: Rules = Rules { coordinate: coordinator::next_status, check_turn: turns::check };

#[derive(Debug, PartialEq, Eq)]
enum Violation {
    QuorumLost,
    WorkerNewerThanApiServer,
    StartedAfterFailure,
    WrongOutcome,
    Stuck,
}

/// How far a host's installer is. The host is down in the states that restart it.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum Job {
    Written,
    Started,
    Restarting,
    Unconfirmed,
    Confirmed,
    Reverting,
}

/// What a host wants the turn for.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum Purpose {
    Upgrade,
    /// A changed setting, or a step of a key rotation.
    Reload,
}

/// What a host agent forgets when it exits.
#[derive(Default)]
struct Memory {
    preparation: Option<UpgradeProgress>,
    staged_for: Option<String>,
    /// It has found the turn free at this version of the Lease, and has yet to write that.
    attempt: Option<(Purpose, usize)>,
    /// It has the turn for a reload, and has yet to restart.
    is_reload_due: bool,
    /// Its coordinator has decided on this status at this resource version of the upgrade.
    decided: Option<(ClusterUpgradeStatus, usize)>,
}

struct SimulatedHost {
    name: String,
    address: Option<String>,
    /// As its files say.
    report: Report,
    job: Option<Job>,
    is_down: bool,
    pending_reloads: u32,
    memory: Memory,
}

impl SimulatedHost {
    fn report(&self) -> Report {
        let progress = self.memory.preparation.clone().or(self.report.progress.clone());
        Report { progress, ..self.report.clone() }
    }

    fn stop(&mut self) {
        self.is_down = true;
        self.memory = Memory::default();
    }

    fn has_restart_under_way(&self) -> bool {
        self.job.is_some() || self.memory.is_reload_due || self.memory.attempt.is_some()
    }
}

fn progress(phase: HostUpgradePhase) -> Option<UpgradeProgress> {
    Some(UpgradeProgress { uid: "uid".to_owned(), phase, message: String::new() })
}

struct World {
    rules: Rules,
    rng: StdRng,
    /// Every state that the API has had, with the resource version of the upgrade in it.
    api: Vec<(coordinator::Observed, usize)>,
    /// Every holder that the Lease has had. The index is its resource version.
    lease: Vec<Option<String>>,
    hosts: Vec<SimulatedHost>,
    /// The host on which the new release does not start.
    broken_host: Option<usize>,
    aborts_at: Option<usize>,
}

impl World {
    fn new(rules: Rules, seed: u64) -> Self {
        let mut rng = StdRng::seed_from_u64(seed);
        let cluster = coordinator::tests::cluster();
        let hosts = Vec::from_iter(cluster.hosts.values().map(|host| SimulatedHost {
            name: host.name().to_owned(),
            address: host.spec.member_address.map(|address| address.to_string()),
            report: Report { release: host.status.release.clone().unwrap(), progress: None },
            job: None,
            is_down: false,
            pending_reloads: 0,
            memory: Memory::default(),
        }));

        Self {
            broken_host: rng.random_ratio(1, 4).then(|| rng.random_range(0..hosts.len())),
            aborts_at: rng.random_ratio(1, 4).then(|| rng.random_range(0..3000)),
            rules,
            rng,
            api: vec![(cluster, 0)],
            lease: vec![None],
            hosts,
        }
    }

    /// Returns the index of the newest of `count` versions, or sometimes that of an earlier one.
    fn read(&mut self, count: usize) -> usize {
        let lag = if self.rng.random_ratio(1, 4) { self.rng.random_range(1..8) } else { 0 };
        (count - 1).saturating_sub(lag)
    }

    fn read_api(&mut self) -> (coordinator::Observed, usize) {
        let index = self.read(self.api.len());
        self.api[index].clone()
    }

    fn current(&self) -> &coordinator::Observed {
        &self.api[self.api.len() - 1].0
    }

    fn write_api(&mut self, change: impl FnOnce(&mut coordinator::Observed, &mut usize)) {
        let (mut state, mut version) = self.api[self.api.len() - 1].clone();
        change(&mut state, &mut version);
        self.api.push((state, version));
    }

    fn voters(&self) -> Voters {
        let addresses = |is_down| {
            let matching = self.hosts.iter().filter(|host| host.is_down == is_down);
            matching.filter_map(|host| host.address.clone()).collect()
        };
        Voters { up: addresses(false), down: addresses(true) }
    }

    fn coordinate(&mut self, index: usize) {
        if let Some((status, read_version)) = self.hosts[index].memory.decided.take() {
            if self.api[self.api.len() - 1].1 == read_version {
                self.write_api(|state, version| {
                    Arc::make_mut(&mut state.upgrade).status = status;
                    *version += 1;
                });
            }
        } else if self.hosts[index].address.is_some() {
            let (observed, version) = self.read_api();
            if let Next::Step(status) = (self.rules.coordinate)(&observed) {
                self.hosts[index].memory.decided = Some((status, version));
            }
        }
    }

    fn run_agent(&mut self, index: usize) {
        let (cached, _) = self.read_api();
        let host = &self.hosts[index];
        let name = host.name.clone();
        let report = host.report();
        let stored = &cached.hosts[&name];
        let is_published = stored.status.release.as_ref() == Some(&report.release)
            && stored.status.upgrade == report.progress;

        let observed = decision::Observed {
            role: stored.spec.role,
            report: report.clone(),
            publication: if is_published { Publication::Current } else { Publication::Outdated },
            installer: match host.job {
                None => Installer::Absent,
                Some(Job::Written) => Installer::NeedsStart,
                Some(Job::Unconfirmed) => Installer::NeedsConfirmation,
                Some(_) => Installer::Running,
            },
            assignment: Assignment::of(&cached.upgrade, &name, None),
            staged_for: host.memory.staged_for.clone(),
            is_cleanup_due: false,
        };
        let Next::Step(step) = decision::next_step(&observed) else { return };

        let host = &mut self.hosts[index];
        match step {
            Step::Publish => self.write_api(|state, _| {
                let status = &mut Arc::make_mut(state.hosts.get_mut(&name).unwrap()).status;
                status.release = Some(report.release);
                status.upgrade = report.progress;
            }),
            Step::Announce(phase, _) => host.memory.preparation = progress(phase),
            Step::Prepare => host.memory.preparation = progress(HostUpgradePhase::Prepared),
            Step::Stage(_) => {
                host.report.progress = None;
                host.memory.preparation = progress(HostUpgradePhase::Prepared);
                host.memory.staged_for = Some("uid".to_owned());
            }
            Step::CreateJob(_) => self.look_at_turn(index, Purpose::Upgrade),
            Step::StartInstaller => host.job = Some(Job::Started),
            Step::Confirm => host.job = Some(Job::Confirmed),
            Step::CleanUp => unreachable!(),
        }
    }

    /// The first half of `Turns::try_acquire`.
    fn look_at_turn(&mut self, index: usize, purpose: Purpose) {
        if self.hosts[index].has_restart_under_way() {
            return;
        }

        let version = self.read(self.lease.len());
        if let Some(address) = self.hosts[index].address.clone() {
            let voters = self.voters();
            let control_plane = [voters.up.clone(), voters.down.clone()].concat();
            let holder = self.lease[version].clone();
            let observed = turns::Observed { address, holder, control_plane, voters };
            if (self.rules.check_turn)(&observed).is_err() {
                return;
            }
        }
        self.hosts[index].memory.attempt = Some((purpose, version));
    }

    /// The second half, and what its caller does with the turn.
    fn take_turn(&mut self, index: usize) -> Result<(), Violation> {
        let upgrade = self.current().upgrade.clone();
        let has_failure = self.hosts.iter().any(|host| {
            host.address.is_some() && host.report.progress == progress(HostUpgradePhase::Failed)
        });

        let host = &mut self.hosts[index];
        let Some((purpose, version)) = host.memory.attempt.take() else { return Ok(()) };
        if host.address.is_some() {
            if version != self.lease.len() - 1 {
                return Ok(());
            }
            self.lease.push(host.address.clone());
        }

        match purpose {
            Purpose::Reload => host.memory.is_reload_due = true,
            Purpose::Upgrade if Assignment::of(&upgrade, &host.name, None).is_none() => {}
            Purpose::Upgrade if has_failure => return Err(Violation::StartedAfterFailure),
            Purpose::Upgrade => {
                host.job = Some(Job::Written);
                host.report.progress = progress(HostUpgradePhase::Installing);
                host.memory.preparation = None;
                host.memory.staged_for = None;
            }
        }
        Ok(())
    }

    fn end_turn(&mut self, index: usize) {
        let version = self.read(self.lease.len());
        let host = &self.hosts[index];
        let is_held = host.address.is_some() && self.lease[version] == host.address;
        if is_held && !host.has_restart_under_way() && version == self.lease.len() - 1 {
            self.lease.push(None);
        }
    }

    /// Advances what happens to a host apart from its agent: a restart, or its installer.
    fn advance_host(&mut self, index: usize) {
        let is_broken = self.broken_host == Some(index);
        let host = &mut self.hosts[index];

        match host.job {
            Some(Job::Started) => {
                host.stop();
                host.job = Some(Job::Restarting);
            }
            Some(Job::Restarting) => {
                host.is_down = false;
                host.report.release.version = NEW.to_owned();
                host.job = Some(Job::Unconfirmed);
            }
            // It seemed to work at first.
            Some(Job::Confirmed) if is_broken => {
                host.stop();
                host.job = Some(Job::Reverting);
            }
            Some(Job::Confirmed) => {
                host.report.progress = progress(HostUpgradePhase::Done);
                host.job = None;
            }
            Some(Job::Reverting) => {
                host.is_down = false;
                host.report.release.version = OLD.to_owned();
                host.report.progress = progress(HostUpgradePhase::Failed);
                host.job = None;
            }
            Some(Job::Written | Job::Unconfirmed) => {}
            None if host.memory.is_reload_due => {
                host.stop();
                host.pending_reloads -= 1;
            }
            None => host.is_down = false,
        }
    }

    /// Crashes an agent, changes a setting or a key, or cuts a host's power.
    fn inject_fault(&mut self, index: usize) {
        match self.rng.random_range(0..4) {
            0 => self.hosts.iter_mut().for_each(|host| host.pending_reloads = 2),
            // No rule can help if a second host fails during a restart.
            1 if !self.hosts.iter().any(|host| host.is_down || host.has_restart_under_way()) => {
                self.hosts[index].stop();
            }
            _ => self.hosts[index].memory = Memory::default(),
        }
    }

    fn check_invariants(&self) -> Result<(), Violation> {
        let has = |is_member: bool, version: &str| {
            let mut hosts = self.hosts.iter().filter(|host| host.address.is_some() == is_member);
            hosts.any(|host| host.report.release.version == version)
        };

        if self.hosts.iter().filter(|host| host.is_down && host.address.is_some()).count() > 1 {
            return Err(Violation::QuorumLost);
        }
        if has(false, NEW) && has(true, OLD) {
            return Err(Violation::WorkerNewerThanApiServer);
        }
        Ok(())
    }

    fn check_outcome(&self) -> Result<UpgradePhase, Violation> {
        let upgrade = &self.current().upgrade;
        let is_upgraded = self.hosts.iter().all(|host| host.report.release.version == NEW);
        match upgrade.status.phase {
            UpgradePhase::Succeeded if is_upgraded => Ok(UpgradePhase::Succeeded),
            UpgradePhase::Failed if self.broken_host.is_some() => Ok(UpgradePhase::Failed),
            UpgradePhase::Aborted if upgrade.spec.abort => Ok(UpgradePhase::Aborted),
            _ => Err(Violation::WrongOutcome),
        }
    }

    fn run(mut self) -> Result<UpgradePhase, Violation> {
        for event in 0..MAX_EVENTS {
            if self.aborts_at == Some(event) {
                self.write_api(|state, version| {
                    Arc::make_mut(&mut state.upgrade).spec.abort = true;
                    *version += 1;
                });
            }

            let index = self.rng.random_range(0..self.hosts.len());
            let is_finished = self.current().upgrade.is_finished();
            match self.rng.random_range(0..100) {
                0..10 => self.advance_host(index),
                _ if self.hosts[index].is_down => {}
                10..12 if !is_finished && event < MAX_EVENTS / 8 => self.inject_fault(index),
                12..30 => self.coordinate(index),
                30..45 => self.take_turn(index)?,
                45..55 => self.end_turn(index),
                55..65 if self.hosts[index].pending_reloads > 0 => {
                    self.look_at_turn(index, Purpose::Reload);
                }
                _ => self.run_agent(index),
            }
            self.check_invariants()?;

            let is_idle = |host: &SimulatedHost| host.job.is_none() && host.pending_reloads == 0;
            if is_finished && self.hosts.iter().all(is_idle) {
                return self.check_outcome();
            }
        }
        Err(Violation::Stuck)
    }
}

#[test]
fn upgrade_never_takes_the_quorum_and_always_ends() {
    let mut outcomes = BTreeMap::new();
    for seed in 0..SEEDS {
        let phase =
            World::new(REAL, seed).run().unwrap_or_else(|error| panic!("seed {seed}: {error:?}"));
        *outcomes.entry(format!("{phase:?}")).or_insert(0) += 1;
    }
    assert_eq!(Vec::from_iter(outcomes.keys()), ["Aborted", "Failed", "Succeeded"], "{outcomes:?}");
}

fn is_caught(rules: Rules, expected: &Violation) -> bool {
    (0..SEEDS).any(|seed| World::new(rules, seed).run().as_ref() == Err(expected))
}

#[test]
fn simulation_catches_a_host_that_ignores_the_holder_of_the_turn() {
    let check_turn = |observed: &turns::Observed| {
        turns::check(&turns::Observed { holder: None, ..observed.clone() })
    };
    assert!(is_caught(Rules { check_turn, ..REAL }, &Violation::QuorumLost));
}

#[test]
fn simulation_catches_a_host_that_restarts_while_a_member_is_down() {
    let check_turn = |observed: &turns::Observed| {
        turns::check(&turns::Observed { voters: Voters::default(), ..observed.clone() })
    };
    assert!(is_caught(Rules { check_turn, ..REAL }, &Violation::QuorumLost));
}

#[test]
fn simulation_catches_a_coordinator_that_trusts_the_version_before_the_installer_is_done() {
    let coordinate = |observed: &coordinator::Observed| {
        let mut hasty = observed.clone();
        for host in hasty.hosts.values_mut() {
            let host: &mut Host = Arc::make_mut(host);
            if host.status.release.as_ref().is_some_and(|release| release.version == NEW) {
                host.status.upgrade = progress(HostUpgradePhase::Done);
            }
        }
        coordinator::next_status(&hasty)
    };
    assert!(is_caught(Rules { coordinate, ..REAL }, &Violation::StartedAfterFailure));
}
