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
    pub completion: Option<(u64, Response)>,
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
    let mut sorted_ops: Vec<Operation> = operations.to_vec();

    // A read without a response carries no information.
    sorted_ops.retain(|operation| operation.completion.is_some() || operation.call != Call::Get);
    sorted_ops.sort_by_key(|operation| operation.called);

    let mut search = Search {
        done: vec![false; sorted_ops.len()],
        remaining: sorted_ops.iter().filter(|operation| operation.completion.is_some()).count(),
        sorted_ops: &sorted_ops,
        visited: BTreeSet::new(),
        max_depth: 0,
        stuck_at: Vec::new(),
    };

    if search.search_from(None, 0) {
        return Ok(());
    }

    let verdict =
        if search.visited.len() > STATES_MAX { "search limit exceeded" } else { "impossible" };
    Err(Violation(format!(
        "{verdict} after {} of {} operations; next would be one of {:#?}",
        search.max_depth,
        sorted_ops.len(),
        search.stuck_at
    )))
}

struct Search<'a> {
    sorted_ops: &'a [Operation],
    done: Vec<bool>,
    /// Number of completed operations that are not ordered yet.
    remaining: usize,
    /// Visited pairs of ordered operations and value. The remaining search does not depend on how
    /// they were reached.
    visited: BTreeSet<(Vec<bool>, Option<u64>)>,
    max_depth: usize,
    stuck_at: Vec<Operation>,
}

impl Search<'_> {
    /// Returns whether the remaining operations can be ordered. All operations before `first`
    /// already are.
    fn search_from(&mut self, value: Option<u64>, first: usize) -> bool {
        if self.remaining == 0 {
            return true;
        }

        let first = first + self.done[first..].iter().take_while(|done| **done).count();
        let state_key = (self.done[first..].to_vec(), value);
        if self.visited.len() > STATES_MAX || !self.visited.insert(state_key) {
            return false;
        }

        let next = self.candidates(first);
        let depth = self.done.iter().filter(|done| **done).count();
        if depth >= self.max_depth {
            self.max_depth = depth;
            self.stuck_at = next.iter().map(|index| self.sorted_ops[*index]).collect();
        }

        for index in next {
            let operation = self.sorted_ops[index];
            let response = operation.completion.map(|(_, response)| response);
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
        let mut completed = Vec::new();
        let mut indeterminate = Vec::new();
        let mut earliest_return = u64::MAX;

        for index in first..self.sorted_ops.len() {
            let operation = self.sorted_ops[index];
            if operation.called > earliest_return {
                break;
            }
            if self.done[index] {
                continue;
            }

            match operation.completion {
                Some((time, _)) => {
                    earliest_return = earliest_return.min(time);
                    completed.push(index);
                }
                None => indeterminate.push(index),
            }
        }

        completed.extend(indeterminate);
        completed.retain(|index| self.sorted_ops[*index].called <= earliest_return);
        completed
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
    pub returned: u64,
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
    let mut by_return: Vec<&RevisionStamp> = stamps.iter().collect();
    by_return.sort_by_key(|stamp| stamp.returned);

    let mut by_call: Vec<&RevisionStamp> = stamps.iter().collect();
    by_call.sort_by_key(|stamp| stamp.called);

    let mut completed = by_return.into_iter().peekable();
    let mut newest: Option<&RevisionStamp> = None;
    for stamp in by_call {
        while let Some(before) = completed.next_if(|before| before.returned < stamp.called) {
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
        Some(duplicate) => {
            Err(Violation(format!("two writes made revision {}", duplicate.revision)))
        }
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
    let common_prefix = expected.iter().zip(received).take_while(|(a, b)| a == b).count();
    if common_prefix == expected.len() && common_prefix == received.len() {
        return Ok(());
    }

    Err(Violation(format!(
        "after {common_prefix} events, a watcher received {:?} instead of {:?}",
        received.get(common_prefix),
        expected.get(common_prefix)
    )))
}

#[cfg(test)]
mod tests;
