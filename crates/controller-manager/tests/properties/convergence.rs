//! Plans converge: with nothing else changing, a key has the empty plan after three rounds, and nothing is undone on the way.

use client::plan::Op;
use controller_manager::CONTROLLERS;
use serde_json::{Value, json};

use crate::world::{Work, World};

/// How many plans in a row may write something. Workloads have up to four pods here.
fn rounds_max(controller: &str) -> usize {
    match controller {
        // The new ReplicaSet grows and the old ones shrink in turns, within the surge: two rounds for each pod.
        "deployment" => 4 + 2 * 4,
        // Pods go in order, one in a round, and those that never ran are gone at once.
        "statefulset" => 4 + 4,
        // A node's surplus pod goes before its outdated one, that before the new one comes, and then the status follows.
        "daemonset" => 5,
        // A pod's end is noted before it is counted (KEP-2307), and the Job's end is announced before it is final.
        "job" => 5,
        _ => 3,
    }
}

/// Scaled during a rollout, a Deployment first scales all its ReplicaSets in proportion and then rolls on, as upstream.
fn may_undo(controller: &str, path: &str) -> bool {
    controller == "deployment" && path.ends_with(".spec.replicas")
}

/// Has one controller decide about one key until it writes no more; `always` holds after each round.
pub(crate) fn converge(world: &mut World, work: &Work, always: fn(&World)) {
    let (name, key) = (CONTROLLERS[work.0].name, &work.1);
    let (mut states, mut rounds) = (Vec::<Value>::new(), Vec::new());
    loop {
        let plan = world.plan(work);
        if plan.actions.iter().all(|action| matches!(action.op, Op::Event { .. })) {
            return world.carry_out(work, plan, usize::MAX);
        }
        rounds.push(Vec::from_iter(plan.actions.iter().map(ToString::to_string)));
        assert!(rounds.len() <= rounds_max(name), "{name} goes on with {key}: {rounds:?}");
        let before = world.snapshot();
        world.carry_out(work, plan, usize::MAX);
        always(world);
        for earlier in &states {
            for path in reverted("", [earlier, &before, &world.snapshot()]) {
                assert!(may_undo(name, &path), "{name} undoes {path}: {rounds:?}");
            }
        }
        states.push(before);
    }
}

/// The paths of what had changed, and is again as it was earlier.
fn reverted(path: &str, states: [&Value; 3]) -> Vec<String> {
    match states {
        [_, before, after] if before == after => Vec::new(),
        [earlier, _, after] if earlier == after => vec![path.to_owned()],
        [_, Value::Object(before), Value::Object(after)] => {
            let keys = before.keys().chain(after.keys().filter(|key| !before.contains_key(*key)));
            keys.flat_map(|key| reverted(&format!("{path}.{key}"), states.map(|state| &state[key])))
                .collect()
        }
        _ => Vec::new(),
    }
}

#[test]
fn what_is_set_back_or_made_and_deleted_is_noticed() {
    let earlier = json!({"a": {"back": 1, "on": 1}, "gone": {}});
    let before = json!({"a": {"back": 2, "on": 2}, "gone": {"x": 1}, "made": {}});
    let after = json!({"a": {"back": 1, "on": 3}});
    assert_eq!(reverted("", [&earlier, &before, &after]), [".a.back", ".made"]);
}
