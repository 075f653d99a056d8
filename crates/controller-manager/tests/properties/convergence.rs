//! Checks convergence: if nothing else changes, a controller reaches an empty plan within a few
//! rounds and never reverts its own writes.

use client::plan::Op;
use controller_manager::CONTROLLERS;
use serde_json::{Value, json};

use crate::simulated_cluster::{SimulatedCluster, WorkItem};

/// Returns how many consecutive plans may contain writes. Workloads in these tests have at most
/// four pods.
fn max_rounds(controller: &str) -> usize {
    match controller {
        // The new and old ReplicaSets are scaled alternately, which takes two rounds per pod.
        "deployment" => 4 + 2 * 4,
        // Pods are deleted in order, one per round, and those that never ran disappear immediately.
        "statefulset" => 4 + 4,
        // Delete a node's surplus pod, delete its outdated pod, create the new one, then update the
        // status.
        "daemonset" => 5,
        // A pod is recorded before it is counted (KEP-2307), and an interim condition precedes the
        // terminal one.
        "job" => 5,
        _ => 3,
    }
}

/// A Deployment that is scaled during a rollout first scales proportionally and then continues, as
/// upstream does.
fn may_undo(controller: &str, path: &str) -> bool {
    controller == "deployment" && path.ends_with(".spec.replicas")
}

/// Reconciles one key until it stops writing, checking `invariant` after each round.
pub(crate) fn converge(
    cluster: &mut SimulatedCluster,
    work: &WorkItem,
    invariant: fn(&SimulatedCluster),
) {
    let name = CONTROLLERS[work.0].controller.name;
    let key = &work.1;
    let mut states = Vec::<Value>::new();
    let mut rounds = Vec::new();

    loop {
        let plan = cluster.plan(work);
        if plan.actions.iter().all(|action| matches!(action.op, Op::Event { .. })) {
            return cluster.execute_plan(work, plan, usize::MAX);
        }

        rounds.push(Vec::from_iter(plan.actions.iter().map(ToString::to_string)));
        assert!(rounds.len() <= max_rounds(name), "{name} does not converge on {key}: {rounds:?}");

        let before = cluster.snapshot();
        cluster.execute_plan(work, plan, usize::MAX);
        invariant(cluster);

        for earlier in &states {
            for path in reverted_paths("", [earlier, &before, &cluster.snapshot()]) {
                assert!(may_undo(name, &path), "{name} undoes {path}: {rounds:?}");
            }
        }

        states.push(before);
    }
}

/// Returns the paths that changed back to an earlier value. `states` holds an earlier snapshot, and
/// those before and after the last round.
fn reverted_paths(path: &str, states: [&Value; 3]) -> Vec<String> {
    match states {
        [_, before, after] if before == after => Vec::new(),
        [earlier, _, after] if earlier == after => vec![path.to_owned()],
        [_, Value::Object(before), Value::Object(after)] => {
            let keys = before.keys().chain(after.keys().filter(|key| !before.contains_key(*key)));
            keys.flat_map(|key| {
                reverted_paths(&format!("{path}.{key}"), states.map(|state| &state[key]))
            })
            .collect()
        }
        _ => Vec::new(),
    }
}

#[test]
fn reverted_detects_undone_changes() {
    let earlier = json!({"a": {"back": 1, "on": 1}, "gone": {}});
    let before = json!({"a": {"back": 2, "on": 2}, "gone": {"x": 1}, "made": {}});
    let after = json!({"a": {"back": 1, "on": 3}});
    assert_eq!(reverted_paths("", [&earlier, &before, &after]), [".a.back", ".made"]);
}
