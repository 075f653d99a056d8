//! Replays random pods and nodes recorded from kube-scheduler 1.34 (`just record-placements`). The
//! feasible nodes, per-plugin scores and failure messages must all match.
#![allow(clippy::unwrap_used)] // test code may unwrap

use scheduler::algorithm::{ScheduleResult, schedule_pod};
use scheduler::framework::interface::NodeScore;
use scheduler::framework::plugin_names::SCORE_PLUGINS;
use scheduler::framework::pod_info::PodInfo;
use scheduler::framework::snapshot::Snapshot;
use scheduler::plugins::node_resources_balanced_allocation::balance_with_pod;
use scheduler::plugins::registry::{run_pre_filter_plugins, run_score_plugins};
use serde_json::{Value, from_value, json};

/// Returns the non-zero weighted plugin scores in the format of the recording.
fn weighted_scores(score: &NodeScore, pod_info: &PodInfo, snapshot: &Snapshot) -> Value {
    let non_zero = SCORE_PLUGINS.iter().zip(score.plugin_scores).filter(|(_, points)| *points != 0);
    let mut scores: Value =
        non_zero.map(|(scorer, points)| (scorer.plugin.name(), points * scorer.weight)).collect();

    if let Some(points) = scores.get_mut("NodeResourcesBalancedAllocation") {
        // Version 1.34 scores the balance itself, whereas 1.36 scores the change in balance.
        *points = balance_with_pod(pod_info, snapshot.node(score.node).unwrap()).into();
    }

    scores
}

fn feasible_nodes(pod_info: &PodInfo, snapshot: &Snapshot) -> Vec<usize> {
    let cycle = run_pre_filter_plugins(pod_info, snapshot);
    let feasible = snapshot.nodes().filter(|node| cycle.run_filters(node).is_none());
    feasible.map(|node| node.index).collect()
}

#[test]
fn scheduling_matches_recorded_kube_scheduler() {
    let mut snapshot = Snapshot::default();
    let mut mismatches = Vec::new();
    for (text, number) in include_str!("recorded.jsonl").lines().zip(1..) {
        let line: Value = serde_json::from_str(text).unwrap();
        // A line with nodes starts a new cluster. Every other line is one pod.
        if let Some(nodes) = line["nodes"].as_array() {
            snapshot = Snapshot::default();
            nodes.iter().for_each(|node| snapshot.upsert_node(from_value(node.clone()).unwrap()));
            continue;
        }

        let pod_info = snapshot.pod_info(&from_value(line["pod"].clone()).unwrap());
        let feasible = feasible_nodes(&pod_info, &snapshot);
        let scores = run_score_plugins(&pod_info, &snapshot, &feasible);
        let name = |score: &NodeScore| snapshot.node(score.node).unwrap().name();

        let (actual, expected) = match schedule_pod(&pod_info, &snapshot, 0).result {
            ScheduleResult::Unschedulable(fit_error) => {
                (json!(fit_error.message), &line["message"])
            }
            ScheduleResult::Node(node) if scores.len() == 1 => (json!(node), &line["node"]),
            ScheduleResult::Node(node) => {
                // Ties are broken arbitrarily, so the chosen node only has to score as high as the
                // recorded one.
                let total = |node: &Value| scores.iter().find(|s| node == name(s)).map(|s| s.total);
                assert!(total(&json!(node)) >= total(&line["node"]), "line {number}");
                (
                    scores
                        .iter()
                        .map(|score| (name(score), weighted_scores(score, &pod_info, &snapshot)))
                        .collect(),
                    &line["scores"],
                )
            }
        };

        if actual != *expected {
            mismatches.push(format!("line {number}\n  actual: {actual}\nexpected: {expected}"));
        }

        // Follow the recorded placement, so that one mismatch does not cause more.
        line["node"].as_str().into_iter().for_each(|node| snapshot.add_pod(&pod_info, node));
    }

    assert!(mismatches.is_empty(), "{} differ:\n{}", mismatches.len(), mismatches.join("\n"));
}
