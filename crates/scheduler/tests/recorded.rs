//! Random pods on random nodes as kube-scheduler 1.34 has placed them (`just record-placements`): the same nodes pass our filters,
//! each plugin gives each of them the same score, and a pod without a place is told the same.
#![allow(clippy::unwrap_used)] // a test as a whole

use scheduler::algorithm::{Placement, place};
use scheduler::framework::pod_info::Ask;
use scheduler::framework::snapshot::Snapshot;
use scheduler::plugins::Cycle;
use scheduler::plugins::scores::{SCORERS, Score, balance, score};
use serde_json::{Value, from_value, json};

fn weighed(score: &Score, ask: &Ask, snapshot: &Snapshot) -> Value {
    let given = SCORERS.iter().zip(score.by).filter(|(_, points)| *points != 0);
    let mut all: Value =
        given.map(|(scorer, points)| (scorer.name, points * scorer.weight)).collect();
    if let Some(points) = all.get_mut("NodeResourcesBalancedAllocation") {
        // 1.34 scores the balance itself, 1.36 its change.
        *points = balance(ask, snapshot.node(score.node).unwrap(), true).into();
    }
    all
}

#[test]
fn pods_are_placed_as_kube_scheduler_places_them() {
    let (mut snapshot, mut wrong) = (Snapshot::default(), Vec::new());
    for (text, number) in include_str!("recorded.jsonl").lines().zip(1..) {
        let line: Value = serde_json::from_str(text).unwrap();
        if let Some(nodes) = line["nodes"].as_array() {
            snapshot = Snapshot::default();
            nodes.iter().for_each(|node| snapshot.put_node(from_value(node.clone()).unwrap()));
            continue;
        }
        let ask = snapshot.ask(&from_value(line["pod"].clone()).unwrap());
        let cycle = Cycle::new(&ask, &snapshot);
        let fitting = snapshot.nodes().filter(|(id, node)| cycle.refusal(*id, node).is_none());
        let scores = score(&ask, &snapshot, &Vec::from_iter(fitting.map(|(id, _)| id)));
        let name = |score: &Score| snapshot.node(score.node).unwrap().name();
        let (ours, theirs) = match place(&ask, &snapshot, 0).0 {
            Placement::Nowhere(nowhere) => (json!(nowhere.message), &line["message"]),
            Placement::Node(node) if scores.len() == 1 => (json!(node), &line["node"]),
            Placement::Node(node) => {
                let total = |node: &Value| scores.iter().find(|s| node == name(s)).map(|s| s.total);
                assert!(total(&json!(node)) >= total(&line["node"]), "line {number}");
                (
                    scores
                        .iter()
                        .map(|score| (name(score), weighed(score, &ask, &snapshot)))
                        .collect(),
                    &line["scores"],
                )
            }
        };
        if ours != *theirs {
            wrong.push(format!("line {number}\n  ours: {ours}\ntheirs: {theirs}"));
        }
        line["node"].as_str().into_iter().for_each(|node| snapshot.place(&ask, node));
    }
    assert!(wrong.is_empty(), "{} differ:\n{}", wrong.len(), wrong.join("\n"));
}
