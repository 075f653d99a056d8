//! A model-based test of backups and restores. Set `PROPTEST_CASES` for a longer run.
//!
//! One pod writes to two claims on one of two nodes. The model knows what each copy really holds,
//! and the real decision code sees only what nodes and targets would report. The invariants are:
//!
//! 1. The pod starts only on the newest surviving data or on what the user chose, from one instant.
//! 2. What is called ok can be restored, and retention keeps the last backup that can.
//! 3. No cluster changes the backups of another.
//! 4. A restored cluster gets the objects of the point that its volumes come from.

mod model;
mod target;

use proptest::prelude::*;
use proptest::test_runner::{Config, TestRunner};

use model::{Action, Fault, World};

fn actions() -> impl Strategy<Value = Vec<Action>> {
    let steps = || prop_oneof![3 => Just(usize::MAX), 1 => 0..12_usize];
    let action = prop_oneof![
        4 => Just(Action::Write),
        5 => prop_oneof![3 => Just(2), 1 => 0..2_usize].prop_map(|volumes| Action::BackUp { volumes }),
        1 => prop_oneof![Just(10), Just(-57)].prop_map(Action::BackUpWithWrongClock),
        2 => Just(Action::Deploy),
        1 => Just(Action::Move),
        2 => Just(Action::DeleteClaims),
        1 => Just(Action::Undelete),
        1 => Just(Action::EmptyTrash),
        4 => (proptest::option::of(0..8_usize), steps()).prop_map(|(point, steps)| Action::Restore { point, steps }),
        1 => (0..2_usize).prop_map(Action::LoseDisk),
        1 => Just(Action::ToggleWorker),
        2 => (0..8_usize).prop_map(Action::RestoreCluster),
        1 => Just(Action::ChangeTarget),
        1 => (0..32_usize).prop_map(Action::LoseFile),
        2 => (0..900_i64, steps()).prop_map(|(hours, steps)| Action::Expire { hours, steps }),
        1 => Just(Action::StartSecondCluster),
    ];
    proptest::collection::vec(action, 1..30)
}

fn check(actions: Vec<Action>, fault: Option<Fault>) -> Result<(), TestCaseError> {
    let mut world = World::new(fault);
    actions.into_iter().try_for_each(|action| world.apply(action))
}

/// The seed is fixed, so that the gate gives the same result each time.
fn runner() -> TestRunner {
    let default = Config::default();
    let config = Config { cases: default.cases.max(1000), failure_persistence: None, ..default };
    TestRunner::new_with_rng(config, TestRunner::deterministic().new_rng())
}

#[test]
fn backups_and_restores_keep_their_invariants() {
    if let Err(failure) = runner().run(&actions(), |actions| check(actions, None)) {
        panic!("{}", failure.to_string().split_whitespace().collect::<Vec<_>>().join(" "));
    }
}

#[test]
fn model_finds_the_faults_of_earlier_releases() {
    for fault in [
        Fault::IgnoresTrash,
        Fault::RemembersOk,
        Fault::AdoptsLeftovers,
        Fault::OrdersByClock,
        Fault::KeepsObjects,
    ] {
        assert!(
            runner().run(&actions(), |actions| check(actions, Some(fault))).is_err(),
            "{fault:?}"
        );
    }
}
