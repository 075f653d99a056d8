//! Collects pods that nobody will finish: of nodes that are gone or out of service, without a node, and the oldest of too
//! many that have ended.
//!
//! A node is gone when it has been missing for a while: pods and nodes reach the cache by different watches, and a node that
//! is registered anew keeps its pods.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::time::Duration;

use client::client::Delete;
use client::{Action, Cache, Client, Executor, Plan};
use daemon::{Context, jitter};
use futures::StreamExt as _;
use jiff::{SignedDuration, Timestamp};
use k8s_openapi::api::core::v1::{Node, Pod};
use tokio_util::sync::CancellationToken;

use super::node_lifecycle::{is_out_of_service, ready_status};
use crate::pod_control::{disrupted, is_ended, node_of};

/// How often pods are looked through. Only the cache is: nothing is asked of the API server.
const PERIOD: Duration = Duration::from_secs(20);
/// How long a node has to be missing.
const MISSING: SignedDuration = SignedDuration::from_secs(40);
/// How many pods that have ended are kept.
const ENDED_MAX: usize = 12_500;
/// How many pods are collected at a time.
const PODS_MAX: usize = 8;
/// The values of [`stage_of`].
const LEAVING: &str = "leaving";
const ENDED: &str = "ended";

/// Collects until `leading` ends.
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
            () = tokio::time::sleep(jitter(PERIOD)) => {}
        }
        if !cache.is_synced() {
            continue;
        }
        let now = ctx.clock.now();
        let (pods, nodes) = suspects(&cache);
        let mut gone = BTreeSet::new();
        for name in missed(&mut missing, &pods, &nodes, now) {
            // Asked of the server as well: what follows cannot be taken back.
            if matches!(client.get::<Node>("", &name).await, Err(error) if error.is_not_found()) {
                gone.insert(name);
            }
        }
        let plans = futures::stream::iter(collect(&pods, &nodes, &gone, ENDED_MAX, now));
        let runs = plans.map(|plan| executor.run(plan)).buffer_unordered(PODS_MAX);
        runs.for_each(|done| async move {
            if let Some(error) = done.error {
                tracing::info!(%error, "a pod could not be collected, trying again");
            }
        })
        .await;
    }
}

/// Index function: whether a pod is being deleted, or has ended.
pub fn stage_of(pod: &Pod) -> Vec<String> {
    let leaving = pod.metadata.deletion_timestamp.is_some().then_some(LEAVING);
    leaving.or(is_ended(pod).then_some(ENDED)).into_iter().map(str::to_owned).collect()
}

/// The pods that may have to be collected, and their nodes. Of most there is no need to know more than the indexes say.
fn suspects(cache: &Cache) -> (Vec<Arc<Pod>>, Vec<Arc<Node>>) {
    let mut pods = cache.find::<Pod>("stage", LEAVING);
    if cache.count_at::<Pod>("stage", ENDED) > ENDED_MAX {
        pods.extend(cache.find("stage", ENDED));
    }
    let there: BTreeSet<String> = cache.keys("Node").into_iter().map(|key| key.name).collect();
    for node in cache.values::<Pod>("node").iter().filter(|node| !there.contains(*node)) {
        pods.extend(cache.find("node", node));
    }
    pods.sort_by(|a, b| a.metadata.uid.cmp(&b.metadata.uid));
    pods.dedup_by(|a, b| a.metadata.uid == b.metadata.uid);
    let nodes = pods.iter().filter_map(|pod| cache.get("", node_of(pod))).collect();
    (pods, nodes)
}

/// Nodes that pods name and that have been missing for long enough; `missing` remembers since when.
fn missed(
    missing: &mut BTreeMap<String, Timestamp>,
    pods: &[Arc<Pod>],
    nodes: &[Arc<Node>],
    now: Timestamp,
) -> Vec<String> {
    let there: BTreeSet<&str> =
        nodes.iter().filter_map(|node| node.metadata.name.as_deref()).collect();
    let named: BTreeSet<&str> = pods
        .iter()
        .map(|pod| node_of(pod))
        .filter(|n| !n.is_empty() && !there.contains(n))
        .collect();
    missing.retain(|name, _| named.contains(name.as_str()));
    for name in named {
        if !missing.contains_key(name) {
            missing.insert(name.to_owned(), now);
        }
    }
    let long = missing.iter().filter(|(_, since)| now.duration_since(**since) >= MISSING);
    long.map(|(name, _)| name.clone()).collect()
}

/// A plan for each pod to collect.
fn collect(
    pods: &[Arc<Pod>],
    nodes: &[Arc<Node>],
    gone: &BTreeSet<String>,
    ended_max: usize,
    now: Timestamp,
) -> Vec<Plan> {
    let dead = |node: &&Arc<Node>| ready_status(node) != "True" && is_out_of_service(node);
    let dead: BTreeSet<&str> =
        nodes.iter().filter(dead).filter_map(|n| n.metadata.name.as_deref()).collect();
    let mut plans = Vec::new();
    let mut ended: Vec<&Arc<Pod>> = Vec::new();
    for pod in pods {
        let node = node_of(pod);
        let terminating = pod.metadata.deletion_timestamp.is_some();
        if gone.contains(node) {
            let message = "PodGC: node no longer exists";
            plans.push(finish(
                pod,
                Some(disrupted(pod, "DeletionByPodGC", message, fails(pod), now)),
            ));
        } else if terminating && dead.contains(node) {
            let fail = fails(pod).map(|phase| {
                let message = "PodGC: node is out of service";
                disrupted(pod, "DeletionByPodGC", message, Some(phase), now)
            });
            plans.push(finish(pod, fail));
        } else if terminating && node.is_empty() {
            // Or a Job would wait for its end for ever.
            let fail =
                fails(pod).map(|phase| Action::status(&**pod, serde_json::json!({"phase": phase})));
            plans.push(finish(pod, fail));
        } else if is_ended(pod) && !terminating {
            ended.push(pod);
        }
    }
    ended.sort_by_key(|pod| pod.metadata.creation_timestamp.as_ref().map(|t| t.0));
    let too_many = ended.len().saturating_sub(ended_max);
    plans.extend(ended.into_iter().take(too_many).map(|pod| finish(pod, None)));
    plans
}

/// The phase of a pod that had not ended.
fn fails(pod: &Pod) -> Option<&'static str> {
    (!is_ended(pod)).then_some("Failed")
}

fn finish(pod: &Pod, first: Option<Action>) -> Plan {
    let how = Delete { grace_period_s: Some(0), ..Delete::default() };
    Plan::new().maybe(first).push(Action::delete_with(pod, how))
}

#[cfg(test)]
mod tests {
    use serde_json::{Value, json};

    use super::*;

    fn pods(of: Value) -> Vec<Arc<Pod>> {
        let pod = |row: &Value| {
            json!({
                "metadata": {"name": row[0], "namespace": "ns", "uid": row[0],
                    "creationTimestamp": row[3], "deletionTimestamp": row[4]},
                "spec": {"nodeName": row[1], "containers": []},
                "status": {"phase": row[2]},
            })
        };
        of.as_array().unwrap().iter().map(|row| serde_json::from_value(pod(row)).unwrap()).collect()
    }

    fn lines(plans: &[Plan]) -> Vec<String> {
        plans.iter().flat_map(|p| &p.actions).map(ToString::to_string).collect()
    }

    const T: &str = "2026-01-01T00:00:00Z";

    #[test]
    fn a_node_is_gone_after_a_while() {
        let at = |s| Timestamp::from_second(s).unwrap();
        let pods =
            pods(json!([["a", "lost", "Running", T, null], ["b", null, "Pending", T, null]]));
        let mut missing = BTreeMap::new();
        assert!(missed(&mut missing, &pods, &[], at(0)).is_empty());
        assert!(missed(&mut missing, &pods, &[], at(39)).is_empty());
        assert_eq!(missed(&mut missing, &pods, &[], at(40)), ["lost"]);
        let mut back = Node::default();
        back.metadata.name = Some("lost".into());
        assert!(missed(&mut missing, &pods, &[Arc::new(back)], at(50)).is_empty());
        assert!(missed(&mut missing, &pods, &[], at(60)).is_empty(), "it counts anew");
    }

    #[test]
    fn pods_of_lost_nodes_fail_and_go() {
        let node = json!({"metadata": {"name": "out"},
            "spec": {"taints": [{"key": "node.kubernetes.io/out-of-service", "effect": "NoExecute"}]},
            "status": {"conditions": [{"type": "Ready", "status": "Unknown"}]}});
        let nodes: Vec<Arc<Node>> = vec![serde_json::from_value(node).unwrap()];
        let pods = pods(json!([
            ["a", "lost", "Running", T, null],
            ["b", "out", "Running", T, T],
            ["c", "out", "Running", T, null],
            ["d", null, "Pending", T, T],
        ]));
        let gone = BTreeSet::from(["lost".to_owned()]);
        assert_eq!(
            lines(&collect(&pods, &nodes, &gone, 10, Timestamp::UNIX_EPOCH)),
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
    fn the_oldest_of_too_many_ended_pods_go() {
        let pods = pods(json!([
            ["new", "n", "Succeeded", "2026-01-03T00:00:00Z", null],
            ["old", "n", "Failed", "2026-01-01T00:00:00Z", null],
            ["mid", "n", "Failed", "2026-01-02T00:00:00Z", null],
        ]));
        let plans = collect(&pods, &[], &BTreeSet::new(), 2, Timestamp::UNIX_EPOCH);
        assert_eq!(lines(&plans), ["delete pods ns/old"]);
    }

    proptest::proptest! {
        #[test]
        fn one_round_collects_all_there_is_to_collect(kinds: Vec<[bool; 3]>, most: u8) {
            let rows = kinds.iter().enumerate().map(|(nth, &[lost, ended, leaving])| {
                let (node, phase) = (lost.then_some("lost"), ended.then_some("Failed"));
                json!([nth.to_string(), node, phase, T, leaving.then_some(T)])
            });
            let (mut pods, gone) = (pods(rows.collect()), BTreeSet::from(["lost".to_owned()]));
            let round = |pods: &[Arc<Pod>]| lines(&collect(pods, &[], &gone, usize::from(most / 32), Timestamp::UNIX_EPOCH));
            let first = round(&pods);
            pods.retain(|pod| !first.contains(&Action::delete(&**pod).to_string()));
            assert!(round(&pods).is_empty());
        }

        #[test]
        fn of_a_node_that_is_there_only_the_surplus_of_ended_pods_goes(ended: Vec<bool>, most: u8) {
            let most = usize::from(most / 8);
            let phases = ended.iter().map(|ended| if *ended { "Failed" } else { "Running" });
            let pods = pods(phases.map(|phase| json!([phase, "n", phase, T, null])).collect());
            let plans = collect(&pods, &[], &BTreeSet::new(), most, Timestamp::UNIX_EPOCH);
            let surplus = ended.iter().filter(|ended| **ended).count().saturating_sub(most);
            assert_eq!(lines(&plans), vec!["delete pods ns/Failed"; surplus]);
        }
    }
}
