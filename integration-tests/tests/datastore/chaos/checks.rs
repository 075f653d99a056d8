//! Invariants checked after the chaos run. Everything that clients observed must agree with the
//! store's history.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Instant;

use bytes::Bytes;
use testkit::linearizability::{self, Call};

use super::clients::{Change, Observations, value};

/// The events that a watcher received, and their arrival times.
pub type WatchedEvents = (Vec<Change>, Vec<Instant>);

/// Returns every invariant violation.
pub fn violations(
    recorded: &Observations,
    store_history: &[Change],
    watched: &[WatchedEvents],
) -> Vec<String> {
    let mut problems = Vec::new();
    let values: BTreeSet<u64> = store_history.iter().filter_map(|c| value(c.2.as_ref()?)).collect();
    for (key, operations) in &recorded.operations {
        // Drop unacknowledged writes whose value never appears. The others took effect at an
        // unknown time.
        let mut operations = operations.clone();
        operations.retain(|operation| match operation.call {
            Call::Put(value) | Call::Swap(_, value) if operation.completion.is_none() => {
                values.contains(&value)
            }
            _ => true,
        });

        if let Err(violation) = linearizability::check_linearizable(&operations) {
            problems.push(format!("key {key}: {violation}"));
        }
    }

    if let Err(violation) = linearizability::check_revision_order(&recorded.stamps) {
        problems.push(violation.to_string());
    }

    // Every acknowledged write is in the history.
    let history_set: BTreeSet<&Change> = store_history.iter().collect();
    let lost = recorded.written.iter().filter(|written| !history_set.contains(written));
    problems.extend(
        lost.map(|lost| format!("acknowledged write is missing from the history: {lost:?}")),
    );

    for (watcher, (changes, _)) in watched.iter().enumerate() {
        if let Err(violation) = linearizability::check_watch_events(store_history, changes) {
            problems.push(format!("watcher {watcher}: {violation}"));
        }
    }

    problems.extend(range_violations(recorded, store_history));
    problems.extend(lease_violations(recorded, store_history, watched));
    problems
}

/// Every range read, even a serializable one, matches the state at its revision.
fn range_violations(recorded: &Observations, store_history: &[Change]) -> Vec<String> {
    let mut problems = Vec::new();
    let revision = |at: usize| recorded.ranges[at].1.header.as_ref().map_or(0, |h| h.revision);
    let mut reads: Vec<usize> = (0..recorded.ranges.len()).collect();
    reads.sort_by_key(|at| revision(*at));

    // Replay the history, comparing each read with the state at its revision.
    let mut state: BTreeMap<&Bytes, (i64, &Bytes)> = BTreeMap::new();
    let mut changes = store_history.iter().peekable();
    for read in reads {
        while let Some((at, key, value)) = changes.next_if(|change| change.0 <= revision(read)) {
            match value {
                Some(value) => state.insert(key, (*at, value)),
                None => state.remove(key),
            };
        }

        let (prefix, range) = &recorded.ranges[read];
        let expected = state.iter().filter(|(key, _)| key.starts_with(prefix.as_bytes()));
        let expected = expected.map(|(key, (at, value))| (*key, *at, *value));
        let actual = range.kvs.iter().map(|kv| (&kv.key, kv.mod_revision, &kv.value));

        if !expected.eq(actual) {
            problems.push(format!("at revision {} a read found {:?}", revision(read), range.kvs));
        }
    }

    problems
}

/// No lease expired early, and each lease's key was deleted exactly once.
fn lease_violations(
    recorded: &Observations,
    store_history: &[Change],
    watched: &[WatchedEvents],
) -> Vec<String> {
    let mut problems = Vec::new();
    // Record when any watcher first saw each key deleted.
    let mut removed: BTreeMap<&Bytes, Instant> = BTreeMap::new();
    for (changes, times) in watched {
        for ((_, key, _), time) in changes.iter().zip(times).filter(|(c, _)| c.2.is_none()) {
            let first = removed.entry(key).or_insert(*time);
            *first = (*first).min(*time);
        }
    }

    for (id, lease) in &recorded.leases {
        let key = Bytes::from(format!("l/{id}"));
        let kinds = store_history.iter().filter(|c| c.1 == key).map(|c| c.2.is_some());
        let kinds: Vec<bool> = kinds.collect();

        // A lease's key was either never written, or written once and then deleted once.
        let is_valid = match kinds[..] {
            [] => !lease.attached,
            [true, false] => true,
            _ => false,
        };

        if !is_valid {
            problems
                .push(format!("the key of lease {id} was written, removed: {kinds:?}, {lease:?}"));
        }

        let early = removed
            .get(&key)
            .zip(lease.safe_until)
            .filter(|(deleted_at, deadline)| **deleted_at < *deadline);
        if let Some((deleted_at, deadline)) = early {
            problems.push(format!("lease {id} ended {:?} before its time", deadline - *deleted_at));
        }
    }

    problems
}
