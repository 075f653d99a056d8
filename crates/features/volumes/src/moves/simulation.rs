//! Runs the real `observe`, `next_step` and `perform` of moves against a model of the cluster.
//!
//! A leader is a future that pauses before and after each call. The simulation crashes it by dropping
//! it, and freezes it by not polling it. After each event, it checks that the authoritative copy of
//! every volume has every acknowledged write, and that pods write to no other.

mod model;

use std::pin::Pin;
use std::sync::Arc;
use std::task::{Context, Waker};

use client::operation::{Next, Operation as _};
use client::{Cache, Key};
use daemon::Clock;
use jiff::Timestamp;
use kinds::volume_move::{CancelMode, FAILED, MovePhase, MoveReason, MoveResult};
use testkit::sim::Rng;

use super::cause::Cause;
use super::steps::{self, Observed, Step};
use super::{Moves, abandoned};
use crate::error::Result;
use model::{Model, NODES, VOLUMES};

type Decide = fn(&Observed) -> Next<Step>;

/// Says which promise was broken.
type Outcome<T = ()> = Result<T, String>;

const SEEDS: u64 = 400;
const FAULTY_TICKS: usize = 1200;
/// All moves must finish within this many ticks without faults.
const QUIET_TICKS: usize = 4000;
const MAX_MOVES: usize = 3;

#[derive(Default)]
struct Leader {
    work: Option<Pin<Box<dyn Future<Output = Result<()>>>>>,
    frozen_ticks: u64,
}

struct Simulation {
    model: Model,
    moves: Arc<Moves<Model>>,
    decide: Decide,
    leaders: [Leader; 2],
    rng: Rng,
}

impl Simulation {
    fn new(seed: u64, decide: Decide) -> Self {
        let mut rng = Rng::new(seed);
        let model = Model::new(rng.fork());
        let moves = operation(&model, None);
        Self { model, moves, decide, leaders: Default::default(), rng }
    }

    /// Lets a leader run until its next pause, and then the pod and its node.
    fn tick(&mut self, leader: usize) -> Outcome {
        if self.leaders[leader].work.is_none() {
            self.leaders[leader].work = Some(self.next_work());
        }

        let mut context = Context::from_waker(Waker::noop());
        self.leaders[leader].work.take_if(|work| work.as_mut().poll(&mut context).is_ready());

        let mut world = self.model.world();
        world.run_pod();
        world.check_safety()
    }

    fn next_work(&mut self) -> Pin<Box<dyn Future<Output = Result<()>>>> {
        let names = self.model.world().outstanding_moves();
        let name = self.rng.pick(&names).cloned();
        let volume = VOLUMES[self.rng.index(VOLUMES.len())];
        let checks_lock = self.rng.chance(10);
        let moves = self.moves.clone();
        let decide = self.decide;

        Box::pin(async move {
            match name {
                Some(name) if !checks_lock => {
                    let observed = moves.observe(&Key::new("shop", name)).await?;
                    match observed.as_ref().map(decide) {
                        Some(Next::Step(step)) => moves.perform(&observed, step).await,
                        _ => Ok(()),
                    }
                }
                _ => match abandoned::find(&moves.backend, volume).await? {
                    Some(volume) => abandoned::release(&moves.backend, &volume).await,
                    None => Ok(()),
                },
            }
        })
    }

    fn crash(&mut self, leader: usize) {
        self.leaders[leader] = Leader::default();
    }

    /// Runs one leader without faults until everything is tidy.
    fn settle(&mut self) -> Outcome<usize> {
        self.model.world().has_faults = false;
        for ticks in 0..QUIET_TICKS {
            if self.model.world().check_tidy().is_ok() {
                return Ok(ticks);
            }
            self.tick(0)?;
        }
        self.model.world().check_tidy().map(|()| QUIET_TICKS)
    }

    fn run_with_faults(&mut self) -> Outcome {
        self.model.world().has_faults = true;
        self.model.world().create_move(NODES[1]);

        for _ in 0..FAULTY_TICKS {
            self.disturb();
            let leader = usize::from(self.rng.chance(25));
            match &mut self.leaders[leader].frozen_ticks {
                0 => self.tick(leader)?,
                ticks => *ticks -= 1,
            }
        }

        // The second leader finishes its step, however old that is.
        while self.leaders[1].work.is_some() {
            self.tick(1)?;
        }
        self.crash(0);
        self.model.world().cancel_hopeless_moves();
        self.settle().map(drop)
    }

    fn disturb(&mut self) {
        let mut world = self.model.world();
        let leader = &mut self.leaders[self.rng.index(2)];
        match self.rng.in_range(0..6000) {
            0..40 => *leader = Leader::default(),
            40..60 => leader.frozen_ticks = self.rng.in_range(1..200),
            60..75 if world.created_moves < MAX_MOVES => {
                world.create_move(NODES[self.rng.index(2)])
            }
            75..79 => world.cancel(CancelMode::Safe),
            79..81 => world.cancel(CancelMode::Force),
            81..84 => world.delete_move(),
            84 => world.remove_finalizer(),
            85 => world.recreate_claims(),
            _ => {}
        }
    }
}

fn operation(model: &Model, restored_at: Option<Timestamp>) -> Arc<Moves<Model>> {
    let clock = Clock::manual(Timestamp::UNIX_EPOCH);
    Arc::new(Moves::new(model.clone(), Cache::fake(), clock, restored_at))
}

/// Starts a move, and calls `fault` once. Does so for every pause of the move, and returns the
/// distinct results with the node that has the volumes afterwards.
fn at_every_pause(fault: impl Fn(&mut Simulation)) -> Vec<(Option<MoveResult>, String)> {
    let start = || {
        let simulation = Simulation::new(0, steps::next_step);
        simulation.model.world().create_move(NODES[1]);
        simulation
    };

    let mut endings = Vec::new();
    for pause in 0..start().settle().unwrap() {
        let mut simulation = start();
        (0..pause).try_for_each(|_| simulation.tick(0)).unwrap();
        fault(&mut simulation);
        simulation.settle().unwrap_or_else(|broken| panic!("at pause {pause}: {broken}"));

        let world = simulation.model.world();
        let ending = (world.moves.values().find_map(|object| object.status.result), world.node());
        if !endings.contains(&ending) {
            endings.push(ending);
        }
    }
    endings
}

fn ending(result: impl Into<Option<MoveResult>>, node: &str) -> (Option<MoveResult>, String) {
    (result.into(), node.to_owned())
}

#[tokio::test]
async fn move_completes_after_a_crash_before_and_after_each_call() {
    assert_eq!(at_every_pause(|simulation| simulation.crash(0)), [ending(MoveResult::Moved, "n2")]);
}

#[tokio::test]
async fn move_that_is_cancelled_or_deleted_at_any_point_leaves_one_copy() {
    let cancelled = at_every_pause(|simulation| simulation.model.world().cancel(CancelMode::Safe));
    assert_eq!(cancelled, [ending(MoveResult::Cancelled, "n1"), ending(MoveResult::Moved, "n2")]);

    let deleted = at_every_pause(|simulation| simulation.model.world().delete_move());
    assert_eq!(deleted, [ending(None, "n1"), ending(None, "n2")]);
}

#[tokio::test]
async fn move_stops_when_its_claim_is_recreated() {
    let endings = at_every_pause(|simulation| simulation.model.world().recreate_claims());
    assert_eq!(endings, [ending(MoveResult::Failed, "n1"), ending(MoveResult::Moved, "n2")]);
}

#[tokio::test]
async fn move_from_a_backup_of_the_cluster_goes_on_only_if_it_was_committed() {
    at_every_pause(|simulation| {
        simulation.crash(0);
        simulation.moves = operation(&simulation.model, Some(Timestamp::MAX));
        let phase = simulation.model.world().moves["move-0"].status.phase;
        simulation.settle().unwrap();

        let world = simulation.model.world();
        let reason =
            world.moves["move-0"].status.true_condition(FAILED).map(|failed| failed.reason);
        assert_eq!(reason, (phase < MovePhase::Committed).then_some(MoveReason::ClusterRestored));
    });
}

#[tokio::test]
async fn moves_lose_no_write_with_crashes_stale_reads_and_a_second_leader() {
    let mut results = Vec::new();
    for seed in 0..SEEDS {
        let mut simulation = Simulation::new(seed, steps::next_step);
        simulation.run_with_faults().unwrap_or_else(|broken| panic!("seed {seed}: {broken}"));
        results.extend(simulation.model.world().moves.values().map(|object| object.status.result));
    }

    for result in [MoveResult::Moved, MoveResult::Cancelled, MoveResult::Failed] {
        let count = results.iter().filter(|seen| **seen == Some(result)).count();
        assert!(count >= 50, "only {count} moves have ended as {result:?}");
    }
}

#[tokio::test]
async fn simulation_catches_injected_bugs() {
    let copies_while_pods_stop: Decide = |observed| match steps::next_step(observed) {
        Next::Wait(_) if observed.object.status.phase == MovePhase::Sealed => {
            Next::Step(Step::CopyRestAndVerify)
        }
        next => next,
    };
    let skips_the_last_copy: Decide = |observed| match steps::next_step(observed) {
        Next::Step(Step::CopyRestAndVerify) => Next::Step(Step::FinishTarget),
        next => next,
    };
    let cancels_after_the_switch: Decide = |observed| {
        let object = &observed.object;
        if object.status.phase == MovePhase::Switched
            && object.spec.cancel == Some(CancelMode::Safe)
        {
            return Next::Step(Step::Abort(Cause::new(MoveReason::Cancelled, "")));
        }
        steps::next_step(observed)
    };

    let bugs = [copies_while_pods_stop, skips_the_last_copy, cancels_after_the_switch];
    for (index, bug) in bugs.into_iter().enumerate() {
        let mut broken =
            (0..SEEDS).filter_map(|seed| Simulation::new(seed, bug).run_with_faults().err());
        assert!(broken.any(|promise| promise.contains("write")), "bug {index} was not caught");
    }
}
