//! Tests Deployment rollouts against simulated ReplicaSets whose pods become available immediately.

use super::*;

fn deployment(replicas: i32, image: &str) -> Deployment {
    client::json::from_value(json!({
        "metadata": {"name": "web", "namespace": "ns", "uid": "d", "generation": 1},
        "spec": {
            "replicas": replicas,
            "progressDeadlineSeconds": 600,
            "selector": {"matchLabels": {"app": "web"}},
            "strategy": {"type": "RollingUpdate", "rollingUpdate": {"maxSurge": 1, "maxUnavailable": 0}},
            "template": {
                "metadata": {"labels": {"app": "web"}},
                "spec": {"containers": [{"name": "c", "image": image}]}
            }
        }
    }))
    .unwrap()
}

/// Applies a plan's ReplicaSet changes and marks all pods available.
fn apply_plan(plan: &Plan, sets: &mut Vec<Arc<ReplicaSet>>) {
    for action in &plan.actions {
        match &action.op {
            client::plan::Op::Create { body, .. } => {
                let mut set: ReplicaSet = client::json::from_value(body.as_ref().clone()).unwrap();
                set.metadata.uid = set.metadata.name.clone();
                sets.push(Arc::new(set));
            }
            client::plan::Op::Patch { kind, key, patch: client::Patch::Merge(change), .. }
                if kind.resource == "replicasets" =>
            {
                for set in sets.iter_mut().filter(|s| s.metadata.name.as_deref() == Some(&key.name))
                {
                    let mut updated = (**set).clone();
                    if let Some(count) = change["spec"]["replicas"].as_i64() {
                        updated.spec.replicas = i32::try_from(count).ok();
                    }

                    for (k, v) in
                        change["metadata"]["annotations"].as_object().into_iter().flatten()
                    {
                        let annotations = updated.metadata.annotations.get_or_insert_default();
                        annotations.insert(k.clone(), v.as_str().unwrap_or_default().into());
                    }

                    *set = Arc::new(updated);
                }
            }
            _ => {}
        }
    }

    // Stand in for the ReplicaSet controller.
    for set in sets {
        let mut updated = (**set).clone();
        let count = replicas(&updated);
        let status = updated.status.get_or_insert_default();
        status.replicas = count;
        status.ready_replicas = Some(count);
        status.available_replicas = Some(count);
        *set = Arc::new(updated);
    }
}

/// Reconciles and applies the plan. Returns the replica count of each ReplicaSet, oldest first.
fn step(deployment: &Deployment, sets: &mut Vec<Arc<ReplicaSet>>) -> Vec<String> {
    let state = DeploymentState {
        deployment: Arc::new(deployment.clone()),
        sets: sets.clone(),
        orphans: Vec::new(),
        has_old_pods: false,
        collision: false,
    };

    let plan = DeploymentController::reconcile(&state, Timestamp::UNIX_EPOCH);
    apply_plan(&plan, sets);
    sets.iter().map(|s| format!("{}", replicas(s))).collect()
}

#[test]
fn new_deployment_starts_at_full_scale() {
    let mut sets = Vec::new();
    assert_eq!(step(&deployment(3, "a"), &mut sets), ["3"]);
    assert_eq!(step(&deployment(3, "a"), &mut sets), ["3"]);
}

#[test]
fn rolling_update_respects_surge_and_unavailability() {
    let mut sets = Vec::new();
    step(&deployment(3, "a"), &mut sets);

    let mut counts = Vec::new();
    for _ in 0..8 {
        counts.push(step(&deployment(3, "b"), &mut sets).join("+"));
    }

    assert_eq!(counts, ["3+1", "2+1", "2+2", "1+2", "1+3", "0+3", "0+3", "0+3"]);
}

#[test]
fn rollback_reuses_replica_set_with_new_revision() {
    let mut sets = Vec::new();
    step(&deployment(2, "a"), &mut sets);

    for _ in 0..8 {
        step(&deployment(2, "b"), &mut sets);
    }
    for _ in 0..8 {
        step(&deployment(2, "a"), &mut sets);
    }

    assert_eq!(sets.len(), 2);
    assert_eq!((replicas(&sets[0]), revision(&sets[0])), (2, 3));
}

#[test]
fn rollback_annotation_restores_revision() {
    let mut sets = Vec::new();
    for image in ["a", "b", "c"] {
        (0..8).for_each(|_| drop(step(&deployment(1, image), &mut sets)));
    }

    // Returns the image that the rollback restores (`-` for none) and the event it records.
    let roll_back_to = |number: &str| {
        let mut deployment = deployment(1, "c");
        let request = (rollback::ROLLBACK_TO.to_owned(), number.to_owned());
        deployment.metadata.annotations = Some(BTreeMap::from([request]));

        let state = DeploymentState {
            deployment: Arc::new(deployment),
            sets: sets.clone(),
            orphans: Vec::new(),
            has_old_pods: false,
            collision: false,
        };

        let plan = DeploymentController::reconcile(&state, Timestamp::UNIX_EPOCH);
        let client::plan::Op::Patch { patch: client::Patch::Strategic(change), .. } =
            &plan.actions[0].op
        else {
            panic!("{:?}", plan.actions)
        };

        let image = &change["spec"]["template"]["spec"]["containers"][0]["image"];
        format!("{} {}", image.as_str().unwrap_or("-"), plan.actions[1])
    };

    assert_eq!(roll_back_to("0"), "b event web DeploymentRollback");
    assert_eq!(roll_back_to("1"), "a event web DeploymentRollback");
    assert_eq!(roll_back_to("3"), "- event web DeploymentRollbackTemplateUnchanged");
    assert_eq!(roll_back_to("9"), "- event web DeploymentRollbackRevisionNotFound");
}

#[test]
fn surge_rounds_up_and_unavailable_rounds_down() {
    let mut spec = deployment(10, "a").spec;
    let rolling = spec.strategy.as_mut().unwrap().rolling_update.as_mut().unwrap();
    rolling.max_surge = Some(IntOrString::String("25%".into()));
    rolling.max_unavailable = Some(IntOrString::String("25%".into()));
    assert_eq!(resolve_fenceposts(&spec), RollingUpdateLimits { max_surge: 3, max_unavailable: 2 });
}

#[test]
fn scaling_resizes_active_replica_set() {
    let mut sets = Vec::new();
    step(&deployment(2, "a"), &mut sets);
    assert_eq!(step(&deployment(5, "a"), &mut sets), ["5"]);
    assert_eq!(step(&deployment(0, "a"), &mut sets), ["0"]);
}

#[test]
fn orphans_are_adopted_before_rollout() {
    let mut sets = Vec::new();
    step(&deployment(1, "a"), &mut sets);

    let state = DeploymentState {
        deployment: Arc::new(deployment(1, "b")),
        sets: Vec::new(),
        orphans: sets,
        has_old_pods: false,
        collision: false,
    };

    let plan = DeploymentController::reconcile(&state, Timestamp::UNIX_EPOCH);
    let lines: Vec<String> = plan.actions.iter().map(ToString::to_string).collect();
    assert_eq!(lines.len(), 1);
    assert!(lines[0].starts_with("patch replicasets.apps ns/web-"), "{lines:?}");
}

#[test]
fn scaling_during_rollout_is_proportional() {
    // With a surge of 3, scaling from 10 to 30 replicas turns 8 and 5 into 20 and 13.
    let mut sets = Vec::new();
    let rolling = |desired: i32, image: &str| {
        let mut deployment = deployment(desired, image);
        let strategy = deployment.spec.strategy.as_mut().unwrap();
        strategy.rolling_update.as_mut().unwrap().max_surge = Some(IntOrString::Int(3));
        deployment
    };
    step(&rolling(10, "a"), &mut sets);
    step(&rolling(10, "b"), &mut sets);

    for (set, count) in sets.iter_mut().zip([8, 5]) {
        Arc::make_mut(set).spec.replicas = Some(count);
    }

    assert_eq!(step(&rolling(30, "b"), &mut sets), ["20", "13"]);
}

#[test]
fn revision_history_is_appended_and_bounded() {
    let annotations = |history: &str| {
        BTreeMap::from([
            (REVISION_ANNOTATION.to_owned(), "7".to_owned()),
            (REVISION_HISTORY_ANNOTATION.to_owned(), history.to_owned()),
        ])
    };
    assert_eq!(append_revision_history(&annotations(""), 7).as_deref(), Some("7"));
    assert_eq!(append_revision_history(&annotations("1,3"), 7).as_deref(), Some("1,3,7"));

    let long = append_revision_history(&annotations(&"1234,".repeat(400)[..1999]), 7).unwrap();
    assert!(long.len() <= HISTORY_BYTES_MAX && long.ends_with("1234,7"));
    assert_eq!(append_revision_history(&BTreeMap::new(), 7), None);
}

/// Reconciles, stores the status and returns the conditions as `type=status/reason`.
fn reconcile_conditions(
    deployment: &mut Deployment,
    sets: &[Arc<ReplicaSet>],
    now: i64,
) -> Vec<String> {
    let state = DeploymentState {
        deployment: Arc::new(deployment.clone()),
        sets: sets.to_vec(),
        orphans: Vec::new(),
        has_old_pods: false,
        collision: false,
    };

    let plan = DeploymentController::reconcile(&state, Timestamp::from_second(now).unwrap());
    for action in plan.actions {
        if let client::plan::Op::Status { patch, .. } = action.op {
            deployment.status = client::json::from_value(patch["status"].clone()).unwrap();
        }
    }

    let status_conditions = deployment.status.iter().flat_map(|s| s.conditions.iter().flatten());
    status_conditions
        .map(|c| {
            format!(
                "{}={}/{}",
                c.type_.as_ref().unwrap(),
                c.status.as_ref().unwrap(),
                c.reason.as_deref().unwrap()
            )
        })
        .collect()
}

#[test]
fn conditions_track_rollout_progress() {
    let mut sets = Vec::new();
    let mut web = deployment(2, "a");
    let unavailable = "Available=False/MinimumReplicasUnavailable";
    assert_eq!(
        reconcile_conditions(&mut web, &[], 0),
        [unavailable, "Progressing=True/NewReplicaSetCreated"]
    );
    step(&web, &mut sets);

    // The ReplicaSet cannot create its pods, and its failure is copied to the Deployment.
    let mut unready = sets.clone();
    Arc::make_mut(&mut unready[0]).status = client::json::from_value(json!({"replicas": 2,
        "conditions": [{"type": "ReplicaFailure", "status": "True", "reason": "FailedCreate"}]}))
    .unwrap();

    let failed = "ReplicaFailure=True/FailedCreate";
    assert_eq!(
        reconcile_conditions(&mut web, &unready, 10),
        [unavailable, "Progressing=True/ReplicaSetUpdated", failed]
    );

    // The 600-second progress deadline counts from the last progress, at second 10.
    Arc::make_mut(&mut unready[0]).status.as_mut().unwrap().conditions = None;
    assert_eq!(
        reconcile_conditions(&mut web, &unready, 610)[1],
        "Progressing=True/ReplicaSetUpdated"
    );
    assert_eq!(
        reconcile_conditions(&mut web, &unready, 611),
        [unavailable, "Progressing=False/ProgressDeadlineExceeded"]
    );

    // The rollout completes, and is then paused and resumed.
    let available = "Available=True/MinimumReplicasAvailable";
    let complete = "Progressing=True/NewReplicaSetAvailable";
    assert_eq!(reconcile_conditions(&mut web, &sets, 700), [available, complete]);
    web.spec.paused = Some(true);
    assert_eq!(
        reconcile_conditions(&mut web, &sets, 800),
        [available, "Progressing=Unknown/DeploymentPaused"]
    );
    web.spec.paused = None;
    assert_eq!(reconcile_conditions(&mut web, &sets, 900), [available, complete]);
}

#[test]
fn equal_quantities_give_equal_templates() {
    let [binary, unsuffixed, decimal] = ["1Ki", "1024", "1k"].map(|memory| {
let template = json!({"spec": {"containers": [{"name": "c", "resources": {"limits": {"memory": memory}}}]}});
normalized_template(Some(&client::json::from_value::<PodTemplateSpec>(template).unwrap()))
});
    assert_eq!(binary, unsuffixed);
    assert_ne!(binary, decimal);
}

#[test]
fn surge_does_not_overflow_with_the_highest_replica_count() {
    let mut sets = Vec::new();

    for _ in 0..2 {
        assert_eq!(step(&deployment(i32::MAX, "a"), &mut sets), [i32::MAX.to_string()]);
    }
    assert_eq!(step(&deployment(i32::MAX, "b"), &mut sets).len(), 2);
}
