//! Linearizability checker for recorded client histories.
//!
//! `check_linearizable` searches for an order of the operations on one key that explains every
//! response and respects real time (Wing and Gong's algorithm with Lowe's memoization). An
//! operation without a response may take effect at any time after its call, or never. Checking keys
//! separately is enough, because linearizability is a local property. `check_revision_order` checks
//! ordering across keys, and `check_watch_events` checks watches.

use std::collections::BTreeSet;
use std::fmt::{self, Debug};

/// A request on one key. Values are numbers, each written once.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Call {
    /// Reads the value.
    Get,
    /// Writes a value.
    Put(u64),
    /// Deletes the key.
    Delete,
    /// Compare-and-swap: writes the second value if the current one equals the first (`None` for
    /// absent).
    Swap(Option<u64>, u64),
}

/// The response that a client received.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Response {
    /// The value read, if the key exists.
    Found(Option<u64>),
    /// The write or delete succeeded.
    Done,
    /// Whether the compare-and-swap succeeded.
    Swapped(bool),
}

/// One operation on one key.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Operation {
    /// The call time, on any monotonic counter.
    pub called: u64,
    /// The request.
    pub call: Call,
    /// The response time and response, or `None` if the outcome is unknown.
    pub answered: Option<(u64, Response)>,
}

/// A history that no correct store could have produced.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Violation(String);

impl fmt::Display for Violation {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(&self.0)
    }
}

/// Search states explored before giving up. Real histories need far fewer.
const STATES_MAX: usize = 4_000_000;

/// Checks that some order of the operations explains every response.
///
/// # Errors
///
/// Fails with the operations at which the search got stuck.
pub fn check_linearizable(operations: &[Operation]) -> Result<(), Violation> {
    let mut all: Vec<Operation> = operations.to_vec();

    // A read without a response carries no information.
    all.retain(|operation| operation.answered.is_some() || operation.call != Call::Get);
    all.sort_by_key(|operation| operation.called);

    let mut search = Search {
        done: vec![false; all.len()],
        remaining: all.iter().filter(|operation| operation.answered.is_some()).count(),
        all: &all,
        visited: BTreeSet::new(),
        deepest: 0,
        stuck: Vec::new(),
    };

    if search.search_from(None, 0) {
        return Ok(());
    }

    let what = if search.visited.len() > STATES_MAX { "too hard to judge" } else { "impossible" };
    Err(Violation(format!(
        "{what} after {} of {} operations; next would be one of {:#?}",
        search.deepest,
        all.len(),
        search.stuck
    )))
}

struct Search<'a> {
    all: &'a [Operation],
    done: Vec<bool>,
    /// Number of completed operations that are not ordered yet.
    remaining: usize,
    /// Visited pairs of ordered operations and value. The remaining search does not depend on how
    /// they were reached.
    visited: BTreeSet<(Vec<bool>, Option<u64>)>,
    deepest: usize,
    stuck: Vec<Operation>,
}

impl Search<'_> {
    /// Returns whether the remaining operations can be ordered. All operations before `first`
    /// already are.
    fn search_from(&mut self, value: Option<u64>, first: usize) -> bool {
        if self.remaining == 0 {
            return true;
        }

        let first = first + self.done[first..].iter().take_while(|done| **done).count();
        let known = (self.done[first..].to_vec(), value);
        if self.visited.len() > STATES_MAX || !self.visited.insert(known) {
            return false;
        }

        let next = self.candidates(first);
        let depth = self.done.iter().filter(|done| **done).count();
        if depth >= self.deepest {
            self.deepest = depth;
            self.stuck = next.iter().map(|index| self.all[*index]).collect();
        }

        for index in next {
            let operation = self.all[index];
            let response = operation.answered.map(|(_, response)| response);
            let Some(after) = step(value, operation.call, response) else { continue };
            self.done[index] = true;
            self.remaining -= usize::from(response.is_some());

            if self.search_from(after, first) {
                return true;
            }

            self.done[index] = false;
            self.remaining += usize::from(response.is_some());
        }

        false
    }

    /// Returns the operations that may come next: those called before any remaining operation
    /// completed. Completed ones come first, because they must be ordered.
    fn candidates(&self, first: usize) -> Vec<usize> {
        let mut answered = Vec::new();
        let mut unknown = Vec::new();
        let mut until = u64::MAX;

        for index in first..self.all.len() {
            let operation = self.all[index];
            if operation.called > until {
                break;
            }
            if self.done[index] {
                continue;
            }

            match operation.answered {
                Some((time, _)) => {
                    until = until.min(time);
                    answered.push(index);
                }
                None => unknown.push(index),
            }
        }

        answered.extend(unknown);
        answered.retain(|index| self.all[*index].called <= until);
        answered
    }
}

/// Returns the value after an operation, or `None` if its response contradicts the current value.
/// Also `None` for an operation of unknown outcome that would change nothing.
fn step(value: Option<u64>, call: Call, response: Option<Response>) -> Option<Option<u64>> {
    match (call, response) {
        (Call::Get, Some(Response::Found(found))) => (found == value).then_some(value),
        (Call::Put(new), Some(Response::Done) | None) => Some(Some(new)),
        (Call::Delete, Some(Response::Done)) => Some(None),
        (Call::Delete, None) => value.is_some().then_some(None),
        (Call::Swap(from, to), Some(Response::Swapped(swapped))) => {
            let after = if swapped { Some(to) } else { value };
            (swapped == (from == value)).then_some(after)
        }
        (Call::Swap(from, to), None) => (from == value).then_some(Some(to)),
        _ => None,
    }
}

/// The timing and revision of one response.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct RevisionStamp {
    /// The call time.
    pub called: u64,
    /// The response time.
    pub answered: u64,
    /// The store revision in the response.
    pub revision: i64,
    /// Whether the operation created that revision.
    pub wrote: bool,
}

/// Checks that revisions respect real time across keys: a call made after a response sees at least
/// its revision, and a greater one if it writes.
///
/// # Errors
///
/// Fails with two contradicting responses.
pub fn check_revision_order(stamps: &[RevisionStamp]) -> Result<(), Violation> {
    let mut by_answer: Vec<&RevisionStamp> = stamps.iter().collect();
    by_answer.sort_by_key(|stamp| stamp.answered);

    let mut by_call: Vec<&RevisionStamp> = stamps.iter().collect();
    by_call.sort_by_key(|stamp| stamp.called);

    let mut answered = by_answer.into_iter().peekable();
    let mut newest: Option<&RevisionStamp> = None;
    for stamp in by_call {
        while let Some(before) = answered.next_if(|before| before.answered < stamp.called) {
            if newest.is_none_or(|newest| newest.revision < before.revision) {
                newest = Some(before);
            }
        }

        let Some(before) = newest else { continue };
        if stamp.revision < before.revision || (stamp.wrote && stamp.revision == before.revision) {
            return Err(Violation(format!("{stamp:?} came after {before:?}")));
        }
    }

    let mut written = BTreeSet::new();
    match stamps.iter().find(|stamp| stamp.wrote && !written.insert(stamp.revision)) {
        Some(twice) => Err(Violation(format!("two writes made revision {}", twice.revision))),
        None => Ok(()),
    }
}

/// Checks that a watcher received every event exactly once and in order.
///
/// # Errors
///
/// Fails with the first difference.
pub fn check_watch_events<E: PartialEq + Debug>(
    expected: &[E],
    received: &[E],
) -> Result<(), Violation> {
    let same = expected.iter().zip(received).take_while(|(a, b)| a == b).count();
    if same == expected.len() && same == received.len() {
        return Ok(());
    }

    Err(Violation(format!(
        "after {same} events, a watcher received {:?} instead of {:?}",
        received.get(same),
        expected.get(same)
    )))
}

#[cfg(test)]
mod tests;
