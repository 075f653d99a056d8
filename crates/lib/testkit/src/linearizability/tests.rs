//! Tests that the checker accepts valid histories and rejects planted violations.

use super::*;
use crate::sim::Rng;

/// Returns an operation with a known response. The times are logical.
fn completed(called: u64, answered: u64, call: Call, response: Response) -> Operation {
    Operation { called, call, completion: Some((answered, response)) }
}

/// Returns an operation whose response never arrived, so it may or may not have taken effect.
fn unacknowledged(called: u64, call: Call) -> Operation {
    Operation { called, call, completion: None }
}

const GET: Call = Call::Get;
const DONE: Response = Response::Done;

fn found(value: u64) -> Response {
    Response::Found(Some(value))
}

#[test]
fn concurrent_operations_may_have_either_order() {
    let write = completed(1, 10, Call::Put(1), DONE);
    for history in [Response::Found(None), found(1)] {
        check_linearizable(&[write, completed(2, 3, GET, history)]).unwrap();
    }

    // Once a read has seen the write, later reads must see it too.
    let history =
        [write, completed(2, 3, GET, found(1)), completed(4, 5, GET, Response::Found(None))];
    check_linearizable(&history).unwrap_err();
}

#[test]
fn stale_read_is_detected() {
    let one = completed(1, 2, Call::Put(1), DONE);
    let two = completed(3, 4, Call::Put(2), DONE);
    check_linearizable(&[one, two, completed(5, 6, GET, found(2))]).unwrap();
    check_linearizable(&[one, two, completed(5, 6, GET, found(1))]).unwrap_err();
    check_linearizable(&[one, two, completed(3, 6, GET, found(1))]).unwrap();
}

#[test]
fn lost_write_is_detected() {
    let write = completed(1, 2, Call::Put(1), DONE);
    check_linearizable(&[write, completed(3, 4, GET, Response::Found(None))]).unwrap_err();
    let deleted = completed(2, 5, Call::Delete, DONE);
    check_linearizable(&[write, deleted, completed(3, 4, GET, Response::Found(None))]).unwrap();
}

#[test]
fn read_of_unwritten_value_is_detected() {
    check_linearizable(&[completed(3, 4, GET, found(7))]).unwrap_err();
    check_linearizable(&[completed(3, 4, GET, found(7)), unacknowledged(1, Call::Put(7))]).unwrap();
    check_linearizable(&[completed(3, 4, GET, found(7)), unacknowledged(5, Call::Put(7))])
        .unwrap_err();
}

#[test]
fn unacknowledged_write_applies_at_most_once() {
    let lost_write = unacknowledged(1, Call::Put(1));
    let acknowledged_write = completed(2, 3, Call::Put(2), DONE);
    let early = completed(4, 5, GET, found(2));
    check_linearizable(&[lost_write, acknowledged_write, early]).unwrap();

    let late = completed(6, 7, GET, found(1));
    check_linearizable(&[lost_write, acknowledged_write, early, late]).unwrap();

    let reverted_read = completed(8, 9, GET, found(2));
    check_linearizable(&[lost_write, acknowledged_write, early, late, reverted_read]).unwrap_err();
}

#[test]
fn two_swaps_of_one_value_cannot_both_succeed() {
    let start = completed(1, 2, Call::Put(1), DONE);
    let swap = |to, won| completed(3, 10, Call::Swap(Some(1), to), Response::Swapped(won));
    check_linearizable(&[start, swap(2, true), swap(3, false)]).unwrap();
    check_linearizable(&[start, swap(2, true), swap(3, true)]).unwrap_err();
    check_linearizable(&[start, swap(2, false), swap(3, false)]).unwrap_err();

    // An operation whose response was lost may have won the race.
    let third = unacknowledged(2, Call::Swap(Some(1), 4));
    check_linearizable(&[start, swap(2, false), swap(3, false), third]).unwrap();
}

/// Checks histories of a correct register, and the same histories with one response corrupted.
#[test]
fn register_histories_pass_and_corrupted_ones_fail() {
    let mut caught = 0;
    for seed in 0..300 {
        let mut rng = Rng::new(seed);
        let mut history = generate_history(&mut rng);
        check_linearizable(&history).unwrap_or_else(|violation| panic!("seed {seed}: {violation}"));

        let reads: Vec<usize> = (0..history.len())
            .filter(|index| matches!(history[*index].completion, Some((_, Response::Found(_)))))
            .collect();
        let index = *rng.pick(&reads).unwrap();
        let answered = history[index].completion.unwrap().0;

        history[index].completion = Some((answered, found(rng.in_range(1_000..2_000))));
        caught += usize::from(check_linearizable(&history).is_err());
    }

    assert_eq!(caught, 300, "values that nobody wrote");
}

/// Generates sixty operations by six clients on a register. A tenth of the responses are lost.
fn generate_history(rng: &mut Rng) -> Vec<Operation> {
    // The time at which each client's previous operation returned.
    let mut idle_at = [0u64; 6];
    let mut value = None;
    let mut now = 0;
    let mut history = vec![completed(0, 1, GET, Response::Found(None))];

    for new in 1..60 {
        let client = rng.index(idle_at.len());

        // An operation takes effect between its call and its response.
        now += rng.in_range(1..10);
        let called = (now - rng.in_range(0..now.min(20))).max(idle_at[client]) * 100;
        let call = match rng.in_range(0..10) {
            0..5 => GET,
            5..8 => Call::Put(new),
            8 => Call::Delete,
            _ => Call::Swap(value.filter(|_| rng.chance(70)), new),
        };

        let (after, response) = match call {
            Call::Get => (value, Response::Found(value)),
            Call::Put(new) => (Some(new), DONE),
            Call::Delete => (None, DONE),
            Call::Swap(from, to) if from == value => (Some(to), Response::Swapped(true)),
            Call::Swap(..) => (value, Response::Swapped(false)),
        };

        // An operation whose response is lost takes effect half of the time.
        let acknowledged = rng.chance(90);
        if acknowledged || rng.chance(50) {
            value = after;
        }

        let end = now + 1 + rng.in_range(0..20);
        idle_at[client] = end;

        let answered = acknowledged.then_some((end * 100, response));
        history.push(Operation { called: called.min(now * 100 - 1), call, completion: answered });
        now += 1;
    }

    history
}

#[test]
fn revision_regression_is_detected() {
    let stamp =
        |called, revision, wrote| RevisionStamp { called, returned: called + 2, revision, wrote };
    let write = stamp(1, 5, true);
    let read = stamp(10, 5, false);
    check_revision_order(&[write, read, stamp(20, 6, true)]).unwrap();
    check_revision_order(&[write, stamp(2, 4, false)]).unwrap();
    check_revision_order(&[write, stamp(10, 4, false)]).unwrap_err();
    check_revision_order(&[write, stamp(10, 5, true)]).unwrap_err();
    check_revision_order(&[write, stamp(2, 5, true)]).unwrap_err();
}

#[test]
fn watch_events_must_be_complete_and_ordered() {
    check_watch_events(&[1, 2, 3], &[1, 2, 3]).unwrap();
    for received in [&[1, 3][..], &[1, 2], &[1, 2, 2, 3], &[2, 1, 3], &[1, 2, 3, 4]] {
        check_watch_events(&[1, 2, 3], received).unwrap_err();
    }
}
