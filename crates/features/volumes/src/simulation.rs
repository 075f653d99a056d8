//! A model-based test of backups and restores. Set `PROPTEST_CASES` for a longer run.
//!
//! An app writes to two claims on one of two nodes. The model knows what each copy really holds,
//! and the real decision code sees only what nodes and targets would report. The invariants are:
//!
//! 1. The app starts only on the newest surviving data, or on what the user chose.
//! 2. What is called ok can be restored, and retention keeps the last backup that can.
//! 3. No cluster changes the backups of another.
//! 4. What comes back was true at one moment: both volumes, and in a restored cluster also the
//!    objects, unless the restore reports that it lacks them. Only data that has survived
//!    in the volume of another pod may be newer.
//! 5. Data that only a late host has is reported once that host has joined.
//!
//! `objects::simulation` has the invariants of objects and copies.

mod model;
mod target;

use proptest::prelude::*;
use proptest::test_runner::TestCaseResult;

use crate::model_checker::{assert_holds, can_violate};
use model::{Action, Fault, Layout, World};

fn histories() -> impl Strategy<Value = (Layout, Vec<Action>)> {
    let steps = || prop_oneof![3 => Just(usize::MAX), 1 => 0..12_usize];
    let years = || prop_oneof![Just(10), Just(0), Just(-57)];
    let action = prop_oneof![
        4 => Just(Action::Write),
        5 => prop_oneof![3 => Just(2), 1 => 0..2_usize].prop_map(|volumes| Action::BackUp { volumes }),
        1 => (years(), years()).prop_map(|(begin, capture)| Action::BackUpWithWrongClock { begin, capture }),
        1 => Just(Action::BackUpWithoutObjects),
        2 => Just(Action::Deploy),
        3 => Just(Action::JoinWorker),
        2 => Just(Action::Move),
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
    let layout = prop_oneof![Just(Layout::OnePod), Just(Layout::TwoPods)];
    (layout, proptest::collection::vec(action, 1..30))
}

fn check((layout, actions): (Layout, Vec<Action>), fault: Option<Fault>) -> TestCaseResult {
    let mut world = World::new(layout, fault);
    actions.into_iter().try_for_each(|action| world.apply(action))
}

#[test]
fn backups_and_restores_keep_their_invariants() {
    assert_holds(&histories(), |history| check(history, None));
}

#[test]
fn wrong_clock_picks_no_older_data() {
    use Action::{BackUp, BackUpWithWrongClock, ChangeTarget, LoseDisk, RestoreCluster, Write};

    let off_by = |begin, capture| BackUpWithWrongClock { begin, capture };
    let ahead = off_by(10, 10);
    let back_up = BackUp { volumes: 2 };
    let restore = Action::Restore { point: None, steps: usize::MAX };
    for actions in [
        [ahead, ChangeTarget, Write, back_up, LoseDisk(0), restore],
        // The clock is set while a backup runs.
        [Write, off_by(0, 10), Write, back_up, LoseDisk(0), restore],
        [back_up, off_by(-57, 0), Write, back_up, LoseDisk(0), restore],
        [Write, back_up, Write, off_by(0, -57), LoseDisk(0), restore],
        [ahead, off_by(-57, -57), LoseDisk(0), RestoreCluster(0), RestoreCluster(0), back_up],
    ] {
        check((Layout::OnePod, actions.to_vec()), None).unwrap();
    }
}

#[test]
fn model_finds_the_faults_of_earlier_releases() {
    for (fault, violation) in [
        (Fault::IgnoresTrash, "the wrong data"),
        (Fault::RemembersOk, "not restorable"),
        (Fault::AdoptsLeftovers, "the wrong data"),
        (Fault::OrdersByClock, "the wrong data"),
        (Fault::KeepsObjects, "does not match the data"),
        (Fault::HidesMissingObjects, "does not match the data"),
        (Fault::CapturesOneByOne, "different moments"),
        (Fault::IgnoresLateHosts, "passed over silently"),
    ] {
        let test = |history| check(history, Some(fault));
        assert!(can_violate(violation, &histories(), test), "{fault:?}");
    }
}
