//! The pod garbage collector (PodGC). Force-deletes pods of deleted nodes, terminating pods that
//! are unscheduled or on out-of-service nodes, and the oldest terminal pods above a threshold.
//!
//! A node must be missing for a quarantine period first, because pod and node watches are not
//! ordered and a re-registered node keeps its pods.
//!
//! Upstream: `pkg/controller/podgc`.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::time::Duration;

use client::client::DeleteOptions;
use client::{Action, Cache, Client, Executor, Plan};
use collect_btree::CollectBTree as _;
use daemon::{Context, jitter};
use futures::StreamExt as _;
use jiff::{SignedDuration, Timestamp};
use k8s_openapi::api::core::v1::Node;
use tokio_util::sync::CancellationToken;

use super::node_lifecycle::{is_out_of_service, ready_status};
use crate::pod_control::{is_terminal, mark_disruption_target, node_name_of};
use crate::slim_pod::Pod;

/// Interval between scans of the informer cache.
const GC_CHECK_PERIOD: Duration = Duration::from_secs(20);

/// How long a node must be missing before its pods are deleted.
const NODE_QUARANTINE: SignedDuration = SignedDuration::from_secs(40);

/// Number of terminal pods to keep. Upstream: `--terminated-pod-gc-threshold`.
const TERMINATED_POD_THRESHOLD: usize = 12_500;

/// Maximum number of concurrent deletions.
const MAX_CONCURRENT_DELETIONS: usize = 8;

/// The values of `index_by_gc_stage`.
const TERMINATING: &str = "leaving";
const TERMINATED: &str = "ended";

/// Runs PodGC until `leading` is cancelled.
pub async fn run(
    client: Client,
    cache: Cache,
    executor: Executor,
    ctx: Context,
    leading: CancellationToken,
) {
    let mut missing = BTreeMap::new();
    loop {
        tokio::select! {
            () = leading.cancelled() => return,
            () = tokio::time::sleep(jitter(GC_CHECK_PERIOD)) => {}
        }

        let GcCandidates { pods, nodes } = cache.read_synced(gc_candidates).await;
        let now = ctx.clock.now();
        let mut deleted_nodes = BTreeSet::new();

        for name in expired_quarantines(&mut missing, &pods, &nodes, now) {
            // Confirm with the API server, because the deletion is irreversible.
            if matches!(client.get::<Node>("", &name).await, Err(error) if error.is_not_found()) {
                deleted_nodes.insert(name);
            }
        }

        let plans = futures::stream::iter(plan_deletions(
            &pods,
            &nodes,
            &deleted_nodes,
            TERMINATED_POD_THRESHOLD,
            now,
        ));

        let runs = plans.map(|plan| executor.run(plan)).buffer_unordered(MAX_CONCURRENT_DELETIONS);
        runs.for_each(|outcome| async move {
            if let Some(error) = outcome.error {
                tracing::info!(%error, "failed to garbage collect pod, will retry");
            }
        })
        .await;
    }
}

/// Indexes pods that are terminating or terminal.
pub fn index_by_gc_stage(pod: &Pod) -> Vec<String> {
    let terminating = pod.metadata.deletion_timestamp.is_some().then_some(TERMINATING);
    terminating.or(is_terminal(pod).then_some(TERMINATED)).into_iter().map(str::to_owned).collect()
}

/// The pods that may need collecting, and their nodes.
struct GcCandidates {
    pods: Vec<Arc<Pod>>,
    nodes: Vec<Arc<Node>>,
}

/// Finds the candidates through indexes, to avoid parsing all other pods.
fn gc_candidates(cache: &Cache) -> GcCandidates {
    let mut pods = cache.by_index::<Pod>("gc-stage", TERMINATING);
    if cache.count_by_index::<Pod>("gc-stage", TERMINATED) > TERMINATED_POD_THRESHOLD {
        pods.extend(cache.by_index("gc-stage", TERMINATED));
    }

    let existing: BTreeSet<String> =
        cache.keys("Node").into_iter().map(|key| key.name).collect_set();
    for node in cache.index_values::<Pod>("node").iter().filter(|node| !existing.contains(*node)) {
        pods.extend(cache.by_index("node", node));
    }

    pods.sort_by(|a, b| a.metadata.uid.cmp(&b.metadata.uid));
    pods.dedup_by(|a, b| a.metadata.uid == b.metadata.uid);

    let nodes = pods.iter().filter_map(|pod| cache.get("", node_name_of(pod))).collect();
    GcCandidates { pods, nodes }
}

/// Returns the nodes whose quarantine has elapsed. `missing` tracks when each was first found
/// missing.
fn expired_quarantines(
    missing: &mut BTreeMap<String, Timestamp>,
    pods: &[Arc<Pod>],
    nodes: &[Arc<Node>],
    now: Timestamp,
) -> Vec<String> {
    let existing: BTreeSet<&str> =
        nodes.iter().filter_map(|node| node.metadata.name.as_deref()).collect_set();
    let absent: BTreeSet<&str> = pods
        .iter()
        .map(|pod| node_name_of(pod))
        .filter(|n| !n.is_empty() && !existing.contains(n))
        .collect_set();
    missing.retain(|name, _| absent.contains(name.as_str()));

    for name in absent {
        if !missing.contains_key(name) {
            missing.insert(name.to_owned(), now);
        }
    }

    let expired =
        missing.iter().filter(|(_, since)| now.duration_since(**since) >= NODE_QUARANTINE);
    expired.map(|(name, _)| name.clone()).collect()
}

/// Returns a plan for each pod to delete.
fn plan_deletions(
    pods: &[Arc<Pod>],
    nodes: &[Arc<Node>],
    deleted_nodes: &BTreeSet<String>,
    threshold: usize,
    now: Timestamp,
) -> Vec<Plan> {
    let out_of_service =
        |node: &&Arc<Node>| ready_status(node) != "True" && is_out_of_service(node);
    let out_of_service: BTreeSet<&str> = nodes
        .iter()
        .filter(out_of_service)
        .filter_map(|n| n.metadata.name.as_deref())
        .collect_set();
    let mut plans = Vec::new();
    let mut terminated: Vec<&Arc<Pod>> = Vec::new();

    for pod in pods {
        let node = node_name_of(pod);
        let terminating = pod.metadata.deletion_timestamp.is_some();
        if deleted_nodes.contains(node) {
            let message = "PodGC: node no longer exists";
            plans.push(force_delete(
                pod,
                Some(mark_disruption_target(
                    pod,
                    "DeletionByPodGC",
                    message,
                    failed_phase_if_active(pod),
                    now,
                )),
            ));
        } else if terminating && out_of_service.contains(node) {
            let status_update = failed_phase_if_active(pod).map(|phase| {
                let message = "PodGC: node is out of service";
                mark_disruption_target(pod, "DeletionByPodGC", message, Some(phase), now)
            });
            plans.push(force_delete(pod, status_update));
        } else if terminating && node.is_empty() {
            // Mark the pod failed, or its Job would wait for it forever.
            let status_update = failed_phase_if_active(pod)
                .map(|phase| Action::status(&**pod, serde_json::json!({"phase": phase})));
            plans.push(force_delete(pod, status_update));
        } else if is_terminal(pod) && !terminating {
            terminated.push(pod);
        }
    }

    terminated.sort_by_key(|pod| pod.metadata.creation_timestamp.as_ref().map(|t| t.0));
    let excess = terminated.len().saturating_sub(threshold);
    plans.extend(terminated.into_iter().take(excess).map(|pod| force_delete(pod, None)));
    plans
}

/// Returns `Failed` if the pod is not terminal yet.
fn failed_phase_if_active(pod: &Pod) -> Option<&'static str> {
    (!is_terminal(pod)).then_some("Failed")
}

fn force_delete(pod: &Pod, status_update: Option<Action>) -> Plan {
    let options = DeleteOptions { grace_period_seconds: Some(0), ..DeleteOptions::default() };
    Plan::new().push_optional(status_update).push(Action::delete_with(pod, options))
}

#[cfg(test)]
mod tests {
    use serde_json::{Value, json};

    use super::*;

    fn pods(rows: Value) -> Vec<Arc<Pod>> {
        let pod = |row: &Value| {
            json!({
                "metadata": {"name": row[0], "namespace": "ns", "uid": row[0],
                    "creationTimestamp": row[3], "deletionTimestamp": row[4]},
                "spec": {"nodeName": row[1], "containers": []},
                "status": {"phase": row[2]},
            })
        };

        rows.as_array()
            .unwrap()
            .iter()
            .map(|row| client::json::from_value(pod(row)).unwrap())
            .collect()
    }

    fn lines(plans: &[Plan]) -> Vec<String> {
        plans.iter().flat_map(|p| &p.actions).map(ToString::to_string).collect()
    }

    const T: &str = "2026-01-01T00:00:00Z";

    #[test]
    fn missing_node_is_quarantined() {
        let at = |s| Timestamp::from_second(s).unwrap();
        let pods =
            pods(json!([["a", "lost", "Running", T, null], ["b", null, "Pending", T, null]]));
        let mut missing = BTreeMap::new();
        assert!(expired_quarantines(&mut missing, &pods, &[], at(0)).is_empty());
        assert!(expired_quarantines(&mut missing, &pods, &[], at(39)).is_empty());
        assert_eq!(expired_quarantines(&mut missing, &pods, &[], at(40)), ["lost"]);

        let mut back = Node::default();
        back.metadata.name = Some("lost".into());
        assert!(expired_quarantines(&mut missing, &pods, &[Arc::new(back)], at(50)).is_empty());

        assert!(
            expired_quarantines(&mut missing, &pods, &[], at(60)).is_empty(),
            "the quarantine should restart"
        );
    }

    #[test]
    fn pods_of_lost_nodes_are_failed_and_deleted() {
        let node = json!({"metadata": {"name": "out"},
            "spec": {"taints": [{"key": "node.kubernetes.io/out-of-service", "effect": "NoExecute"}]},
            "status": {"conditions": [{"type": "Ready", "status": "Unknown"}]}});
        let nodes: Vec<Arc<Node>> = vec![client::json::from_value(node).unwrap()];

        let pods = pods(json!([
            ["a", "lost", "Running", T, null],
            ["b", "out", "Running", T, T],
            ["c", "out", "Running", T, null],
            ["d", null, "Pending", T, T],
        ]));

        let deleted_nodes = BTreeSet::from(["lost".to_owned()]);
        assert_eq!(
            lines(&plan_deletions(&pods, &nodes, &deleted_nodes, 10, Timestamp::UNIX_EPOCH)),
            [
                "patch pods/status ns/a",
                "delete pods ns/a",
                "patch pods/status ns/b",
                "delete pods ns/b",
                "status pods ns/d",
                "delete pods ns/d"
            ]
        );
    }

    #[test]
    fn oldest_terminated_pods_above_threshold_are_deleted() {
        let pods = pods(json!([
            ["new", "n", "Succeeded", "2026-01-03T00:00:00Z", null],
            ["old", "n", "Failed", "2026-01-01T00:00:00Z", null],
            ["mid", "n", "Failed", "2026-01-02T00:00:00Z", null],
        ]));

        let plans = plan_deletions(&pods, &[], &BTreeSet::new(), 2, Timestamp::UNIX_EPOCH);
        assert_eq!(lines(&plans), ["delete pods ns/old"]);
    }

    proptest::proptest! {
        #[test]
        fn one_round_collects_everything(kinds: Vec<[bool; 3]>, threshold: u8) {
            let rows = kinds.iter().enumerate().map(|(nth, &[lost, terminated, terminating])| {
                let node = lost.then_some("lost");
                let phase = terminated.then_some("Failed");
                json!([nth.to_string(), node, phase, T, terminating.then_some(T)])
            });
            let mut pods = pods(rows.collect());
            let deleted_nodes = BTreeSet::from(["lost".to_owned()]);
            let round = |pods: &[Arc<Pod>]| lines(&plan_deletions(pods, &[], &deleted_nodes, usize::from(threshold / 32), Timestamp::UNIX_EPOCH));
            let status_update = round(&pods);
            pods.retain(|pod| !status_update.contains(&Action::delete(&**pod).to_string()));
            assert!(round(&pods).is_empty());
        }

        #[test]
        fn only_surplus_terminated_pods_of_live_nodes_are_deleted(terminated: Vec<bool>, threshold: u8) {
            let threshold = usize::from(threshold / 8);
            let phases = terminated.iter().map(|terminated| if *terminated { "Failed" } else { "Running" });
            let pods = pods(phases.map(|phase| json!([phase, "n", phase, T, null])).collect());
            let plans = plan_deletions(&pods, &[], &BTreeSet::new(), threshold, Timestamp::UNIX_EPOCH);
            let surplus = terminated.iter().filter(|terminated| **terminated).count().saturating_sub(threshold);
            assert_eq!(lines(&plans), vec!["delete pods ns/Failed"; surplus]);
        }
    }
}
