//! The controllers that make pods.

use std::collections::BTreeSet;

use serde_json::{Value, json};

use crate::property::*;
use crate::world::World;

fn set(more: Value) -> Value {
    with(json!({"spec": {"selector": {"matchLabels": {"app": "x"}}, "template": pod("one")}}), more)
}

fn specs(path: &'static str, changes: Value) -> Vec<Write> {
    items(&changes).map(|spec| (path, json!({"spec": spec}))).collect()
}

/// Scaling up to four, and rolling.
fn usual(path: &'static str) -> Vec<Write> {
    specs(
        path,
        json!([{"replicas": 0}, {"replicas": 2}, {"replicas": 4}, {"template": pod("one")}, {"template": pod("two")}, {"template": pod("three")}]),
    )
}

fn is_whole(world: &World, resource: &str) {
    let set = world.one(resource, "x");
    let found = [
        live(world).len(),
        count(&set["status"]["readyReplicas"]),
        count(&set["status"]["availableReplicas"]),
    ];
    assert_eq!(found, [count(&set["spec"]["replicas"]); 3], "{set}");
    assert_eq!(set["status"]["observedGeneration"], set["metadata"]["generation"]);
}

fn is_rolled(world: &World, resource: &str) {
    let image = &world.one(resource, "x")["spec"]["template"]["spec"]["containers"][0]["image"];
    live(world).iter().for_each(|pod| assert_eq!(&pod["spec"]["containers"][0]["image"], image));
}

#[test]
fn a_replica_set_has_its_number_with_the_pods_that_it_adopts() {
    let label = |app| ("pods/stray", json!({"metadata": {"labels": {"app": app}}}));
    Property {
        of: &["replicaset"],
        objects: vec![
            ("replicasets/x", set(json!({"minReadySeconds": 5}))),
            ("pods/stray", pod("one")),
        ],
        changes: [usual("replicasets/x"), vec![label("x"), label("y")]].concat(),
        always: |world| assert!(live(world).len() <= 4 + 1),
        at_rest: |world| is_whole(world, "replicasets"),
    }
    .holds();
}

#[test]
fn a_replication_controller_has_its_number() {
    Property {
        of: &["replicationcontroller"],
        objects: vec![("replicationcontrollers/x", set(json!({"selector": {"app": "x"}})))],
        changes: usual("replicationcontrollers/x"),
        always: |world| assert!(live(world).len() <= 4),
        at_rest: |world| is_whole(world, "replicationcontrollers"),
    }
    .holds();
}

#[test]
fn a_deployment_rolls_within_its_surge_and_keeps_little_history() {
    Property {
        of: &["deployment"],
        objects: vec![("deployments/x", set(json!({"replicas": 4, "revisionHistoryLimit": 1})))],
        changes: usual("deployments/x"),
        always: |world| {
            let sets = world.all("replicasets");
            assert!(sets.iter().map(|set| count(&set["spec"]["replicas"])).sum::<usize>() <= 4 + 1);
        },
        at_rest: |world| {
            is_whole(world, "deployments");
            is_rolled(world, "deployments");
            assert!(world.all("replicasets").len() <= 2);
        },
    }
    .holds();
}

#[test]
fn a_deployment_that_recreates_never_runs_two_revisions() {
    Property {
        of: &["deployment"],
        objects: vec![(
            "deployments/x",
            set(json!({"strategy": {"type": "Recreate", "rollingUpdate": null}})),
        )],
        changes: usual("deployments/x"),
        always: |world| {
            let running = world.all("pods").into_iter().filter(|pod| !has_ended(pod));
            assert!(
                BTreeSet::from_iter(
                    running.map(|pod| text(&pod["spec"]["containers"][0]["image"]))
                )
                .len()
                    <= 1
            );
        },
        at_rest: |world| {
            is_whole(world, "deployments");
            is_rolled(world, "deployments");
        },
    }
    .holds();
}

#[test]
fn a_stateful_set_has_its_numbers_each_with_its_claim() {
    let claim =
        json!({"metadata": {"name": "data"}, "spec": crate::infrastructure::claim("1Gi")["spec"]});
    for policy in ["OrderedReady", "Parallel"] {
        Property {
            of: &["statefulset"],
            objects: vec![(
                "statefulsets/x",
                set(json!({"podManagementPolicy": policy, "volumeClaimTemplates": [claim]})),
            )],
            changes: usual("statefulsets/x"),
            always: |world| {
                let claim =
                    |pod| world.one("persistentvolumeclaims", &format!("data-{}", name(pod)));
                assert!(live(world).into_iter().all(|pod| !claim(pod).is_null()));
            },
            at_rest: |world| {
                is_whole(world, "statefulsets");
                is_rolled(world, "statefulsets");
                live(world)
                    .iter()
                    .zip(0..)
                    .for_each(|(pod, nth)| assert_eq!(name(pod), format!("x-{nth}")));
            },
        }
        .holds();
    }
}

#[test]
fn a_daemon_set_has_one_pod_on_each_node_that_takes_it() {
    let surge = |surge: i32| json!({"updateStrategy": {"rollingUpdate": {"maxSurge": surge, "maxUnavailable": 1 - surge}}});
    let taints = json!([{"taints": [{"key": "k", "effect": "NoExecute"}]}, {"taints": null}]);
    let rolls = json!([{"template": pod("one")}, {"template": pod("two")}, surge(0), surge(1)]);
    Property {
        of: &["daemonset"],
        objects: vec![("daemonsets/x", set(json!({})))],
        changes: [specs("daemonsets/x", rolls), specs("nodes/b", taints)].concat(),
        always: |world| assert!(live(world).len() <= 2 * 2),
        at_rest: |world| {
            is_rolled(world, "daemonsets");
            let mut on: Vec<_> =
                live(world).iter().map(|pod| text(&pod["spec"]["nodeName"])).collect();
            on.sort_unstable();
            let open =
                world.all("nodes").into_iter().filter(|node| node["spec"]["taints"].is_null());
            assert_eq!(on, Vec::from_iter(open.map(name)));
            assert_eq!(count(&world.one("daemonsets", "x")["status"]["numberAvailable"]), on.len());
        },
    }
    .holds();
}

fn once() -> Value {
    with(pod("one"), json!({"restartPolicy": "Never"}))
}

#[test]
fn a_job_runs_what_is_left_and_holds_no_pod_that_has_ended() {
    let stray = json!({"metadata": {"finalizers": ["batch.kubernetes.io/job-tracking"]}, "spec": once()["spec"]});
    for mode in ["NonIndexed", "Indexed"] {
        let job = json!({"template": once(), "manualSelector": true, "completions": 3, "backoffLimit": 2, "completionMode": mode});
        Property {
            of: &["job", "job-stray-pods"],
            objects: vec![("jobs/x", set(job)), ("pods/stray", stray.clone())],
            changes: specs("jobs/x", json!([{"parallelism": 1}, {"parallelism": 2}, {"suspend": true}, {"suspend": false}])),
            always: |world| assert!(live(world).len() <= 2),
            at_rest: |world| {
                let job = world.one("jobs", "x");
                let left = 3_usize.saturating_sub(count(&job["status"]["succeeded"]));
                let rests = has(job, "Failed") || job["spec"]["suspend"] == true;
                assert_eq!(live(world).len(), if rests { 0 } else { left.min(count(&job["spec"]["parallelism"])) }, "{job}");
                assert!(rests || has(job, "Complete") == (left == 0), "{job}");
                assert!(world.all("pods").iter().all(|pod| !has_ended(pod) || pod["metadata"]["finalizers"].is_null()));
            },
        }
        .holds();
    }
}

#[test]
fn a_cron_job_that_forbids_it_never_has_two_jobs_at_work() {
    let spec = json!({"schedule": "* * * * *", "concurrencyPolicy": "Forbid", "successfulJobsHistoryLimit": 1,
        "jobTemplate": {"spec": {"template": once(), "backoffLimit": 0}}});
    fn at_work(world: &World) -> usize {
        world.all("jobs").iter().filter(|job| !has(job, "Complete") && !has(job, "Failed")).count()
    }
    Property {
        of: &["cronjob"],
        objects: vec![("cronjobs/x", json!({"spec": spec}))],
        changes: specs(
            "cronjobs/x",
            json!([{"suspend": true}, {"suspend": false}, {"schedule": "*/2 * * * *"}]),
        ),
        always: |world| assert!(at_work(world) <= 1),
        at_rest: |world| {
            let cron = world.one("cronjobs", "x");
            assert_eq!(items(&cron["status"]["active"]).len(), at_work(world));
            assert!(cron["spec"]["suspend"] == true || at_work(world) == 1);
            assert!(world.all("jobs").len() <= 3);
        },
    }
    .holds();
}

#[test]
fn a_budget_allows_what_is_above_its_minimum() {
    let budget = json!({"spec": {"minAvailable": 1, "selector": {"matchLabels": {"app": "x"}}}});
    let long_ago = "2020-01-01T00:00:00Z";
    let marked = json!([{"type": "DisruptionTarget", "status": "True", "lastTransitionTime": long_ago}, {"type": "Ready", "status": "True"}]);
    let budgets =
        specs("poddisruptionbudgets/x", json!([{"minAvailable": 1}, {"minAvailable": 3}]));
    Property {
        of: &["disruption", "stale-disruption"],
        objects: vec![("statefulsets/x", set(json!({}))), ("poddisruptionbudgets/x", budget)],
        changes: [
            usual("statefulsets/x"),
            budgets,
            vec![("pods/x-0", json!({"status": {"phase": "Running", "conditions": marked}}))],
        ]
        .concat(),
        always: |_| {},
        at_rest: |world| {
            let budget = world.one("poddisruptionbudgets", "x");
            let spare = live(world).len().saturating_sub(count(&budget["spec"]["minAvailable"]));
            assert_eq!(count(&budget["status"]["disruptionsAllowed"]), spare);
            assert!(!has(world.one("pods", "x-0"), "DisruptionTarget"));
        },
    }
    .holds();
}
