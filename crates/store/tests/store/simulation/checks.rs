//! The invariants that are checked at the end of each simulation.

use std::collections::BTreeMap;
use std::time::Duration;

use bytes::Bytes;
use testkit::linearizability;
use wire::mvccpb::KeyValue;
use wire::mvccpb::event::EventType;

use super::cluster::SimulatedCluster;
use super::member::SimMember;

/// Liveness bound: some write must be acknowledged after this time, when all faults have healed.
const LAST_WRITE_MIN_TIME: Duration = Duration::from_secs(13);

/// Returns all invariant violations of a finished simulation.
pub fn violations(cluster: &SimulatedCluster) -> Vec<String> {
    let mut problems = cluster.violations.clone();
    if !problems.is_empty() {
        return problems; // The simulation stopped early.
    }

    for (key, operations) in &cluster.history.operations {
        if let Err(violation) = linearizability::check_linearizable(operations) {
            problems.push(format!("key {key}: {violation}"));
        }
    }

    if let Err(violation) = linearizability::check_revision_order(&cluster.history.stamps) {
        problems.push(violation.to_string());
    }

    problems.extend(check_ranges(cluster));
    problems.extend(check_watches(cluster));
    problems.extend(check_leases(cluster));
    problems.extend(check_members(cluster));

    if cluster.history.last_write < LAST_WRITE_MIN_TIME {
        problems.push(format!("no write since {:?}", cluster.history.last_write));
    }

    problems
}

/// Checks that each range read equals the state at its revision.
fn check_ranges(cluster: &SimulatedCluster) -> Vec<String> {
    let mut problems = Vec::new();
    let mut reads: Vec<_> = cluster.history.ranges.iter().collect();
    reads.sort_by_key(|range| range.header.as_ref().map_or(0, |header| header.revision));

    let mut state: BTreeMap<Bytes, KeyValue> = BTreeMap::new();
    let mut changes = cluster.changes.values().peekable();
    for read in reads {
        let revision = read.header.as_ref().map_or(0, |header| header.revision);
        while let Some(change) = changes.next_if(|change| change.main <= revision) {
            for event in change.events.iter() {
                let kv = event.kv.clone().unwrap_or_default();
                if event.r#type == i32::from(EventType::Put) {
                    state.insert(kv.key.clone(), kv);
                } else {
                    state.remove(&kv.key);
                }
            }
        }

        // Range reads cover only the one-letter keys, not the leased ones.
        let expected = state.values().filter(|kv| kv.key.len() == 1);
        if !expected.eq(read.kvs.iter()) {
            problems.push(format!("at revision {revision} a read found {:?}", read.kvs));
        }
    }

    problems
}

/// Checks that each watcher received every event, except those reported as compacted.
fn check_watches(cluster: &SimulatedCluster) -> Vec<String> {
    let mut problems = Vec::new();
    for (watcher, watch_client) in &cluster.watch_clients {
        let was_compacted = |revision: i64| {
            watch_client.compacted_ranges.iter().any(|(from, to)| (*from..*to).contains(&revision))
        };
        let expected: Vec<_> = cluster
            .changes
            .values()
            .filter(|change| !was_compacted(change.main))
            .flat_map(|change| change.events.iter().cloned())
            .map(|event| wire::mvccpb::Event { prev_kv: None, ..event })
            .collect();

        if let Err(violation) =
            linearizability::check_watch_events(&expected, &watch_client.received)
        {
            problems.push(format!("watcher {watcher}: {violation}"));
        }
    }

    problems
}

/// Checks that every lease expired and its key was deleted exactly once.
fn check_leases(cluster: &SimulatedCluster) -> Vec<String> {
    let mut problems = Vec::new();
    for (id, lease) in &cluster.history.leases {
        if lease.renewed_at.is_some() && lease.revoked_at.is_none() {
            problems.push(format!("lease {id} outlived its time: {lease:?}"));
        }

        let key = Bytes::from(format!("lease-{id}"));
        let mut alive = false;
        let mut removed = 0;
        let events = cluster.changes.values().flat_map(|change| change.events.iter());

        for event in events.filter(|e| e.kv.as_ref().is_some_and(|kv| kv.key == key)) {
            alive = event.r#type == i32::from(EventType::Put);
            removed += u64::from(!alive);
        }

        if alive || (lease.attached && removed != 1) || removed > 1 {
            problems.push(format!("the key of lease {id} was removed {removed} times: {lease:?}"));
        }
    }

    problems
}

/// Checks that all running members have the same state and no unsynced watchers.
fn check_members(cluster: &SimulatedCluster) -> Vec<String> {
    let states: Vec<(u64, String)> =
        cluster.members().map(|(id, member)| (id, dump_state(member))).collect();
    let mut problems = Vec::new();

    for (id, state) in &states {
        if *state != states[0].1 {
            problems
                .push(format!("member {id} has {state}, but {} has {}", states[0].0, states[0].1));
        }
    }

    problems
        .extend(cluster.missing_members().iter().map(|id| format!("member {id} is not running")));
    if let Some((id, _)) = cluster.members().find(|(_, member)| !member.all_synced()) {
        problems.push(format!("a watcher of member {id} never caught up"));
    }

    problems
}

/// Formats a member's complete state for comparison.
fn dump_state(member: &SimMember) -> String {
    let mut text = format!("{:?} {:?}", member.applied.entry_id, member.applied.mvcc.metadata());
    let read = member.applied.mvcc.for_each_record(&(), |at, event| {
        text.push_str(&format!(" {at:?} {event:?}"));
        Ok(())
    });
    assert!(read.is_ok(), "memory has every value");

    text
}
