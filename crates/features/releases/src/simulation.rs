//! A model-based test of releases. Set `PROPTEST_CASES` for a longer run.
//!
//! A project has a migration, a web service with a volume, and a worker. Two clients create requests, the
//! real decision code carries them out in a model of the cluster, and the runner crashes between any two
//! writes. The invariants are:
//!
//! 1. "Succeeded" means that exactly this release runs and stays up, and "RolledBack" the one before.
//! 2. A migration runs only for a request that names it, and at most once.
//! 3. No new version changes data without a snapshot or a waiver.
//! 4. No pod is stopped for a version whose pods the cluster rejects.
//! 5. Every request ends, whatever happens to its client.

mod cluster;
mod model;

use kinds::compose_command::ServiceAction;
use kinds::compose_release::FailurePolicy;
use proptest::prelude::*;
use proptest::test_runner::{Config, TestRunner};

use cluster::Behaviour;
use model::{Action, Delivery, Fault, Up, World};

fn ups() -> impl Strategy<Value = Up> {
    let behaviour = || {
        prop_oneof![
            3 => Just(None),
            6 => Just(Some(Behaviour::Works)),
            1 => Just(Some(Behaviour::CrashesSoon)),
            1 => Just(Some(Behaviour::CannotBePulled)),
            1 => Just(Some(Behaviour::IsNotAdmitted)),
        ]
    };
    let on_failure = prop_oneof![
        3 => Just(FailurePolicy::ReturnIfSafe),
        1 => Just(FailurePolicy::Return),
        1 => Just(FailurePolicy::ReturnWithData),
    ];
    let delivery = prop_oneof![6 => Just(Delivery::None), 1 => Just(Delivery::Sent), 1 => Just(Delivery::ClientKilled)];

    ([behaviour(), behaviour(), behaviour()], on_failure, proptest::bool::weighted(0.1), delivery)
        .prop_map(|(changes, on_failure, skip_snapshot, delivery)| Up {
            changes,
            on_failure,
            skip_snapshot,
            delivery,
        })
}

fn actions() -> impl Strategy<Value = Vec<Action>> {
    let command = prop_oneof![
        Just(ServiceAction::Stop),
        Just(ServiceAction::Start),
        Just(ServiceAction::Restart)
    ];
    let action = prop_oneof![
        6 => ups().prop_map(Action::Up),
        2 => any::<bool>().prop_map(|with_data| Action::RollBack { with_data }),
        2 => command.prop_map(Action::Command),
        1 => Just(Action::Run),
        1 => Just(Action::Cancel),
        1 => Just(Action::ToggleBackups),
        1 => Just(Action::ToggleDriver),
        4 => (1..20_usize, 0..4_usize).prop_map(|(steps, writes)| Action::Crash { steps, writes }),
        3 => Just(Action::Finish),
    ];
    proptest::collection::vec(action, 1..12)
}

fn check(actions: Vec<Action>, fault: Option<Fault>) -> Result<(), TestCaseError> {
    let mut world = World::new(fault)?;
    actions.into_iter().chain([Action::Finish]).try_for_each(|action| world.apply(action))
}

/// The seed is fixed, so that the gate gives the same result each time.
fn runner(config: Config) -> TestRunner {
    let config = Config { failure_persistence: None, ..config };
    TestRunner::new_with_rng(config, TestRunner::deterministic().new_rng())
}

#[test]
fn releases_keep_their_invariants() {
    if let Err(failure) = runner(Config::default()).run(&actions(), |actions| check(actions, None))
    {
        panic!("{}", failure.to_string().split_whitespace().collect::<Vec<_>>().join(" "));
    }
}

#[test]
fn model_finds_the_faults_of_0_3_0() {
    for (fault, violation) in [
        (Fault::WatchesBriefly, "does not stay up"),
        (Fault::IgnoresFailedSnapshot, "without a snapshot"),
        (Fault::RunDeploysLastBuild, "no request names it"),
        (Fault::SkipsAdmission, "was stopped for"),
    ] {
        let mut runner = runner(Config { max_shrink_iters: 0, ..Config::default() });
        let failure = runner.run(&actions(), |actions| check(actions, Some(fault))).unwrap_err();
        assert!(failure.to_string().contains(violation), "{fault:?}: {failure}");
    }
}
