//! Properties of the workload controllers.

use std::collections::BTreeSet;

use serde_json::{Value, json};

use crate::property::*;
use crate::simulated_cluster::SimulatedCluster;

/// Returns a workload with a selector and a pod template, plus the spec fields in `spec_overrides`.
fn workload(spec_overrides: Value) -> Value {
    with_spec(
        json!({"spec": {"selector": {"matchLabels": {"app": "x"}}, "template": pod("one")}}),
        spec_overrides,
    )
}

/// Returns one write to `path` for each spec patch in the array `changes`.
fn spec_writes(path: &'static str, changes: Value) -> Vec<Write> {
    items(&changes).map(|spec| (path, json!({"spec": spec}))).collect()
}

/// Returns writes that scale to at most four replicas and change the template.
fn scale_and_rollout_writes(path: &'static str) -> Vec<Write> {
    spec_writes(
        path,
        json!([{"replicas": 0}, {"replicas": 2}, {"replicas": 4}, {"template": pod("one")}, {"template": pod("two")}, {"template": pod("three")}]),
    )
}

fn assert_fully_available(cluster: &SimulatedCluster, resource: &str) {
    let set = cluster.get(resource, "x");
    let counts = [
        active_pods(cluster).len(),
        count(&set["status"]["readyReplicas"]),
        count(&set["status"]["availableReplicas"]),
    ];
    assert_eq!(counts, [count(&set["spec"]["replicas"]); 3], "{set}");
    assert_eq!(set["status"]["observedGeneration"], set["metadata"]["generation"]);
}

fn assert_rolled_out(cluster: &SimulatedCluster, resource: &str) {
    let image = &cluster.get(resource, "x")["spec"]["template"]["spec"]["containers"][0]["image"];
    active_pods(cluster)
        .iter()
        .for_each(|pod| assert_eq!(&pod["spec"]["containers"][0]["image"], image));
}

#[test]
fn replica_set_reaches_replicas_including_adopted_pods() {
    let label = |app| ("pods/stray", json!({"metadata": {"labels": {"app": app}}}));
    ControllerProperty {
        controllers: &["replicaset"],
        objects: vec![
            ("replicasets/x", workload(json!({"minReadySeconds": 5}))),
            ("pods/stray", pod("one")),
        ],
        changes: [scale_and_rollout_writes("replicasets/x"), vec![label("x"), label("y")]].concat(),
        invariant: |cluster| assert!(active_pods(cluster).len() <= 4 + 1),
        when_idle: |cluster| assert_fully_available(cluster, "replicasets"),
    }
    .check();
}

#[test]
fn replication_controller_reaches_replicas() {
    ControllerProperty {
        controllers: &["replicationcontroller"],
        objects: vec![("replicationcontrollers/x", workload(json!({"selector": {"app": "x"}})))],
        changes: scale_and_rollout_writes("replicationcontrollers/x"),
        invariant: |cluster| assert!(active_pods(cluster).len() <= 4),
        when_idle: |cluster| assert_fully_available(cluster, "replicationcontrollers"),
    }
    .check();
}

#[test]
fn deployment_respects_surge_and_history_limit() {
    ControllerProperty {
        controllers: &["deployment"],
        objects: vec![(
            "deployments/x",
            workload(json!({"replicas": 4, "revisionHistoryLimit": 1})),
        )],
        changes: scale_and_rollout_writes("deployments/x"),
        invariant: |cluster| {
            let sets = cluster.list("replicasets");
            assert!(sets.iter().map(|set| count(&set["spec"]["replicas"])).sum::<usize>() <= 4 + 1);
        },
        when_idle: |cluster| {
            assert_fully_available(cluster, "deployments");
            assert_rolled_out(cluster, "deployments");
            assert!(cluster.list("replicasets").len() <= 2);
        },
    }
    .check();
}

#[test]
fn a_deployment_that_recreates_never_runs_two_revisions() {
    ControllerProperty {
        controllers: &["deployment"],
        objects: vec![(
            "deployments/x",
            workload(json!({"strategy": {"type": "Recreate", "rollingUpdate": null}})),
        )],
        changes: scale_and_rollout_writes("deployments/x"),
        invariant: |cluster| {
            let running = cluster.list("pods").into_iter().filter(|pod| !is_terminal(pod));
            assert!(
                BTreeSet::from_iter(
                    running.map(|pod| text(&pod["spec"]["containers"][0]["image"]))
                )
                .len()
                    <= 1
            );
        },
        when_idle: |cluster| {
            assert_fully_available(cluster, "deployments");
            assert_rolled_out(cluster, "deployments");
        },
    }
    .check();
}

#[test]
fn stateful_set_has_all_ordinals_with_claims() {
    let claim =
        json!({"metadata": {"name": "data"}, "spec": crate::infrastructure::claim("1Gi")["spec"]});
    for policy in ["OrderedReady", "Parallel"] {
        ControllerProperty {
            controllers: &["statefulset"],
            objects: vec![(
                "statefulsets/x",
                workload(json!({"podManagementPolicy": policy, "volumeClaimTemplates": [claim]})),
            )],
            changes: scale_and_rollout_writes("statefulsets/x"),
            invariant: |cluster| {
                let claim =
                    |pod| cluster.get("persistentvolumeclaims", &format!("data-{}", name(pod)));
                assert!(active_pods(cluster).into_iter().all(|pod| !claim(pod).is_null()));
            },
            when_idle: |cluster| {
                assert_fully_available(cluster, "statefulsets");
                assert_rolled_out(cluster, "statefulsets");
                active_pods(cluster)
                    .iter()
                    .zip(0..)
                    .for_each(|(pod, nth)| assert_eq!(name(pod), format!("x-{nth}")));
            },
        }
        .check();
    }
}

#[test]
fn daemon_set_has_one_pod_per_eligible_node() {
    let surge = |surge: i32| json!({"updateStrategy": {"rollingUpdate": {"maxSurge": surge, "maxUnavailable": 1 - surge}}});
    let taints = json!([{"taints": [{"key": "k", "effect": "NoExecute"}]}, {"taints": null}]);
    let rollouts = json!([{"template": pod("one")}, {"template": pod("two")}, surge(0), surge(1)]);

    ControllerProperty {
        controllers: &["daemonset"],
        objects: vec![("daemonsets/x", workload(json!({})))],
        changes: [spec_writes("daemonsets/x", rollouts), spec_writes("nodes/b", taints)].concat(),
        invariant: |cluster| assert!(active_pods(cluster).len() <= 2 * 2),
        when_idle: |cluster| {
            assert_rolled_out(cluster, "daemonsets");
            let mut pod_nodes: Vec<_> =
                active_pods(cluster).iter().map(|pod| text(&pod["spec"]["nodeName"])).collect();
            pod_nodes.sort_unstable();

            let untainted_nodes =
                cluster.list("nodes").into_iter().filter(|node| node["spec"]["taints"].is_null());
            assert_eq!(pod_nodes, Vec::from_iter(untainted_nodes.map(name)));
            assert_eq!(
                count(&cluster.get("daemonsets", "x")["status"]["numberAvailable"]),
                pod_nodes.len()
            );
        },
    }
    .check();
}

/// Why no pod stays on the only node.
#[derive(Debug, Clone, Copy, PartialEq)]
enum NodeFault {
    RejectsPods,
    NoExecuteTaint,
}

/// Returns how many pods a workload with one replica on that node creates in 45 seconds.
fn pods_created_despite(fault: NodeFault, resource: &str) -> usize {
    let mut cluster = SimulatedCluster::new(&settings(), false);
    cluster.write("nodes", "a", &node("True"));
    if fault == NodeFault::NoExecuteTaint {
        let taints = json!([{"key": "k", "effect": "NoExecute"}]);
        cluster.write("nodes", "a", &json!({"spec": {"taints": taints}}));
    }

    let mut object = workload(json!({"template": with_spec(pod("one"), json!({"nodeName": "a"}))}));
    if resource == "replicationcontrollers" {
        object["spec"]["selector"] = json!({"app": "x"});
    }
    cluster.write(resource, "x", &object);

    let mut created = BTreeSet::new();
    for _second in 0..45 {
        // A hot loop never empties the queue.
        for turn in 0..100 {
            let Some(work) = cluster.dequeue(turn) else { break };
            cluster.execute_plan(&work, cluster.plan(&work), usize::MAX);

            for pod in Vec::from_iter(cluster.list("pods").into_iter().cloned()) {
                created.insert(text(&pod["metadata"]["uid"]).to_owned());
                if fault == NodeFault::RejectsPods {
                    cluster.write("pods", name(&pod), &json!({"status": {"phase": "Failed"}}));
                }
            }
        }
        cluster.advance(1);
    }
    created.len()
}

#[test]
fn workloads_back_off_while_their_pods_cannot_stay_on_the_node() {
    let pinned = ["deployments", "replicationcontrollers", "statefulsets"];
    let evicted = pinned.map(|resource| (NodeFault::NoExecuteTaint, resource));
    let rejected = pinned.map(|resource| (NodeFault::RejectsPods, resource));

    let cases = evicted.into_iter().chain(rejected).chain([(NodeFault::RejectsPods, "daemonsets")]);
    for (fault, resource) in cases {
        // At 0, 1, 3, 7, 15 and 31 seconds.
        assert_eq!(pods_created_despite(fault, resource), 6, "{resource}, {fault:?}");
    }
}

fn job_template() -> Value {
    with_spec(pod("one"), json!({"restartPolicy": "Never"}))
}

#[test]
fn job_runs_remaining_completions_and_releases_finalizers() {
    let stray = json!({"metadata": {"finalizers": ["batch.kubernetes.io/job-tracking"]}, "spec": job_template()["spec"]});
    for mode in ["NonIndexed", "Indexed"] {
        let job = json!({"template": job_template(), "manualSelector": true, "completions": 3, "backoffLimit": 2, "completionMode": mode});
        ControllerProperty {
            controllers: &["job", "job-orphaned-pods"],
            objects: vec![("jobs/x", workload(job)), ("pods/stray", stray.clone())],
            changes: spec_writes("jobs/x", json!([{"parallelism": 1}, {"parallelism": 2}, {"suspend": true}, {"suspend": false}])),
            invariant: |cluster| assert!(active_pods(cluster).len() <= 2),
            when_idle: |cluster| {
                let job = cluster.get("jobs", "x");
                let remaining = 3_usize.saturating_sub(count(&job["status"]["succeeded"]));
                let is_stopped = has_condition(job, "Failed") || job["spec"]["suspend"] == true;
                assert_eq!(active_pods(cluster).len(), if is_stopped { 0 } else { remaining.min(count(&job["spec"]["parallelism"])) }, "{job}");
                assert!(is_stopped || has_condition(job, "Complete") == (remaining == 0), "{job}");
                assert!(cluster.list("pods").iter().all(|pod| !is_terminal(pod) || pod["metadata"]["finalizers"].is_null()));
            },
        }
        .check();
    }
}

#[test]
fn forbid_cron_job_never_has_two_active_jobs() {
    let spec = json!({"schedule": "* * * * *", "concurrencyPolicy": "Forbid", "successfulJobsHistoryLimit": 1,
        "jobTemplate": {"spec": {"template": job_template(), "backoffLimit": 0}}});
    fn active_jobs(cluster: &SimulatedCluster) -> usize {
        cluster
            .list("jobs")
            .iter()
            .filter(|job| !has_condition(job, "Complete") && !has_condition(job, "Failed"))
            .count()
    }

    ControllerProperty {
        controllers: &["cronjob"],
        objects: vec![("cronjobs/x", json!({"spec": spec}))],
        changes: spec_writes(
            "cronjobs/x",
            json!([{"suspend": true}, {"suspend": false}, {"schedule": "*/2 * * * *"}]),
        ),
        invariant: |cluster| assert!(active_jobs(cluster) <= 1),
        when_idle: |cluster| {
            let cron = cluster.get("cronjobs", "x");
            assert_eq!(items(&cron["status"]["active"]).len(), active_jobs(cluster));
            assert!(cron["spec"]["suspend"] == true || active_jobs(cluster) == 1);
            assert!(cluster.list("jobs").len() <= 3);
        },
    }
    .check();
}

#[test]
fn pdb_allows_disruptions_above_min_available() {
    let pdb = json!({"spec": {"minAvailable": 1, "selector": {"matchLabels": {"app": "x"}}}});
    let long_ago = "2020-01-01T00:00:00Z";
    let stale_conditions = json!([{"type": "DisruptionTarget", "status": "True", "lastTransitionTime": long_ago}, {"type": "Ready", "status": "True"}]);
    let pdb_writes =
        spec_writes("poddisruptionbudgets/x", json!([{"minAvailable": 1}, {"minAvailable": 3}]));

    ControllerProperty {
        controllers: &["disruption", "stale-disruption"],
        objects: vec![("statefulsets/x", workload(json!({}))), ("poddisruptionbudgets/x", pdb)],
        changes: [
            scale_and_rollout_writes("statefulsets/x"),
            pdb_writes,
            vec![(
                "pods/x-0",
                json!({"status": {"phase": "Running", "conditions": stale_conditions}}),
            )],
        ]
        .concat(),
        invariant: |_| {},
        when_idle: |cluster| {
            let pdb = cluster.get("poddisruptionbudgets", "x");
            let expected_allowed =
                active_pods(cluster).len().saturating_sub(count(&pdb["spec"]["minAvailable"]));
            assert_eq!(count(&pdb["status"]["disruptionsAllowed"]), expected_allowed);
            assert!(!has_condition(cluster.get("pods", "x-0"), "DisruptionTarget"));
        },
    }
    .check();
}
