//! Tests binding, provisioning and reclaiming of PersistentVolumes.

use serde_json::Value;

use super::*;

/// Returns a plan's actions as text.
fn action_lines(plan: &Plan) -> Vec<String> {
    plan.actions.iter().map(ToString::to_string).collect()
}

/// Returns the object or patch that the plan's `nth` action sends.
fn action_body(plan: &Plan, nth: usize) -> Value {
    match &plan.actions[nth].op {
        client::plan::Op::Create { body, .. } => body.as_ref().clone(),
        client::plan::Op::Patch { patch: client::Patch::Merge(patch), .. } => patch.clone(),
        client::plan::Op::Status { patch, .. } => patch.clone(),
        other => panic!("{other:?}"),
    }
}

const NOW: &str = "2026-01-01T00:00:00Z";

fn claim(overrides: &Value) -> Arc<PersistentVolumeClaim> {
    let mut claim = json!({
        "metadata": {"name": "c", "namespace": "ns", "uid": "u", "annotations": {}},
        "spec": {"accessModes": ["ReadWriteOnce"], "storageClassName": "fast",
            "resources": {"requests": {"storage": "2Gi"}}},
        "status": {"phase": "Pending"},
    });
    overlay(&mut claim, overrides);

    Arc::new(client::json::from_value(claim).unwrap())
}

fn volume(name: &str, size: &str, overrides: &Value) -> Arc<PersistentVolume> {
    let mut volume = json!({
        "metadata": {"name": name, "uid": name},
        "spec": {"accessModes": ["ReadWriteOnce", "ReadOnlyMany"], "storageClassName": "fast",
            "capacity": {"storage": size}},
        "status": {"phase": "Available"},
    });
    overlay(&mut volume, overrides);

    Arc::new(client::json::from_value(volume).unwrap())
}

/// Recursively merges `from` into `into`. Unlike a merge patch, it keeps `null` values.
fn overlay(into: &mut Value, from: &Value) {
    match (into, from) {
        (Value::Object(into), Value::Object(from)) => {
            for (key, value) in from {
                overlay(into.entry(key.clone()).or_insert(Value::Null), value);
            }
        }
        (into, from) => *into = from.clone(),
    }
}

fn class(provisioner: &str, mode: &str) -> Option<Arc<StorageClass>> {
    let class = json!({"metadata": {"name": "fast"}, "provisioner": provisioner, "volumeBindingMode": mode});
    Some(Arc::new(client::json::from_value(class).unwrap()))
}

fn claim_state(
    claim: Arc<PersistentVolumeClaim>,
    volumes: Vec<Arc<PersistentVolume>>,
    class: Option<Arc<StorageClass>>,
) -> ClaimBindingState {
    let name = claim.spec.as_ref().and_then(|s| s.volume_name.clone());
    let named = volumes.iter().find(|v| name.is_some() && v.metadata.name == name).cloned();
    ClaimBindingState {
        claim,
        named_volume: named,
        volumes,
        class,
        default_class: None,
        nodes: Vec::new(),
        namespace: namespace("ns-1"),
    }
}

fn namespace(uid: &str) -> Option<Arc<Namespace>> {
    Some(Arc::new(
        client::json::from_value(json!({"metadata": {"name": "ns", "uid": uid}})).unwrap(),
    ))
}

fn reconcile_claim(state: &ClaimBindingState) -> Plan {
    PersistentVolumeBinder::reconcile(state, NOW.parse().unwrap())
}

#[test]
fn the_smallest_volume_that_is_large_enough_is_bound() {
    let volumes = vec![
        volume("large", "10Gi", &json!({})),
        volume("right", "3Gi", &json!({})),
        volume("small", "1Gi", &json!({})),
        volume("other", "2Gi", &json!({"spec": {"storageClassName": "slow"}})),
        volume(
            "taken",
            "2Gi",
            &json!({"spec": {"claimRef": {"name": "x", "namespace": "ns", "uid": "y"}}}),
        ),
    ];

    let plan = reconcile_claim(&claim_state(claim(&json!({})), volumes, None));
    assert_eq!(
        action_lines(&plan),
        ["patch persistentvolumes right", "patch persistentvolumeclaims ns/c"]
    );

    assert_eq!(action_body(&plan, 0)["spec"]["claimRef"]["uid"], "u");
    assert_eq!(action_body(&plan, 1)["spec"]["volumeName"], "right");
}

#[test]
fn pre_bound_volume_is_preferred() {
    let pre_bound = json!({"spec": {"claimRef": {"name": "c", "namespace": "ns"}}});
    let volumes = vec![volume("right", "2Gi", &json!({})), volume("own", "5Gi", &pre_bound)];
    let plan = reconcile_claim(&claim_state(
        claim(&json!({})),
        volumes,
        class("x/y", "WaitForFirstConsumer"),
    ));
    assert_eq!(action_lines(&plan)[0], "patch persistentvolumes own");
}

#[test]
fn claim_is_bound_then_lost_with_volume() {
    let bound = claim(
        &json!({"metadata": {"annotations": {BIND_COMPLETED: "yes"}}, "spec": {"volumeName": "v"}}),
    );

    let bound_volume = volume(
        "v",
        "3Gi",
        &json!({"spec": {"claimRef": {"name": "c", "namespace": "ns", "uid": "u"}}}),
    );

    let plan = reconcile_claim(&claim_state(bound.clone(), vec![bound_volume], None));
    assert_eq!(action_lines(&plan), ["status persistentvolumeclaims ns/c"]);
    assert_eq!(action_body(&plan, 0)["status"]["capacity"]["storage"], "3Gi");

    let plan = reconcile_claim(&claim_state(bound, vec![], None));
    assert_eq!(action_lines(&plan), ["status persistentvolumeclaims ns/c", "event c ClaimLost"]);
}

#[test]
fn local_path_volume_is_provisioned_on_selected_node() {
    let local_class = || class(DIRECTORY_PROVISIONER, "WaitForFirstConsumer");
    assert_eq!(
        action_lines(&reconcile_claim(&claim_state(claim(&json!({})), vec![], local_class()))),
        ["event c WaitForFirstConsumer"]
    );

    let scheduled_claim = claim(&json!({"metadata": {"annotations": {SELECTED_NODE: "n1"}}}));
    let plan = reconcile_claim(&claim_state(scheduled_claim.clone(), vec![], local_class()));
    let created: Arc<PersistentVolume> = client::json::from_value(action_body(&plan, 0)).unwrap();
    assert_eq!(created.metadata.name.as_deref(), Some("pvc-u"));
    assert_eq!(action_body(&plan, 0)["spec"]["csi"]["volumeAttributes"]["directory"], "pvc-u_ns_c");

    // The next reconcile binds the claim to the new volume.
    let plan = reconcile_claim(&claim_state(scheduled_claim, vec![created], local_class()));
    assert_eq!(action_lines(&plan), ["patch persistentvolumeclaims ns/c"]);
}

#[test]
fn local_volume_with_a_data_source_is_never_created_empty() {
    let provision = |group: &str, kind: &str| {
        let clone = claim(&json!({
            "metadata": {"annotations": {SELECTED_NODE: "n1"}},
            "spec": {"dataSourceRef": {"apiGroup": group, "kind": kind, "name": "db"}},
        }));
        reconcile_claim(&claim_state(clone, vec![], class(DRIVER, "WaitForFirstConsumer")))
    };

    for (group, kind) in DATA_SOURCES {
        let annotations = &action_body(&provision(group, kind), 0)["metadata"]["annotations"];
        assert!(annotations[local_volumes::POPULATE_ANNOTATION].is_string(), "{kind}");
        assert!(annotations[local_volumes::CREATE_ANNOTATION].is_null(), "{kind}");
    }
    assert_eq!(action_lines(&provision("example.com", "Dump")), ["event c ProvisioningFailed"]);
}

#[test]
fn local_class_that_binds_immediately_picks_a_node() {
    let mut state = claim_state(claim(&json!({})), vec![], class(DRIVER, "Immediate"));
    assert_eq!(action_lines(&reconcile_claim(&state)), ["event c ProvisioningFailed"]);

    state.nodes = vec!["n1".into()];
    let labels = &action_body(&reconcile_claim(&state), 0)["metadata"]["labels"];
    assert_eq!(labels[local_volumes::NODE_LABEL], "n1");
}

#[test]
fn local_class_with_an_unknown_parameter_provisions_nothing() {
    let mut class = (*class(DIRECTORY_PROVISIONER, "WaitForFirstConsumer").unwrap()).clone();
    class.parameters = Some([("nodePath".to_owned(), "/mnt".to_owned())].into());

    let scheduled = claim(&json!({"metadata": {"annotations": {SELECTED_NODE: "n1"}}}));
    let plan = reconcile_claim(&claim_state(scheduled, vec![], Some(Arc::new(class))));
    assert_eq!(action_lines(&plan), ["event c ProvisioningFailed"]);
}

#[test]
fn deleted_volume_does_not_wait_for_a_deleted_node() {
    let metadata =
        json!({"deletionTimestamp": NOW, "finalizers": [local_volumes::FINALIZER, "other"]});
    let volume = volume("v", "1Gi", &json!({"metadata": metadata}));
    let state = VolumeReclaimState { namespace: None, volume, claim: None, is_node_deleted: true };

    let plan = PersistentVolumeReclaimer::reconcile(&state, NOW.parse().unwrap());
    assert_eq!(action_body(&plan, 0)["metadata"]["finalizers"], json!(["other"]));
    assert!(plan.needs_fresh_cache);
}

#[test]
fn external_provisioner_is_signalled() {
    let plan =
        reconcile_claim(&claim_state(claim(&json!({})), vec![], class("csi.example", "Immediate")));
    assert_eq!(
        action_lines(&plan),
        ["patch persistentvolumeclaims ns/c", "event c ExternalProvisioning"]
    );

    let classless = claim(&json!({"spec": {"storageClassName": ""}}));
    assert_eq!(
        action_lines(&reconcile_claim(&claim_state(classless, vec![], None))),
        ["event c FailedBinding"]
    );

    assert_eq!(
        action_lines(&reconcile_claim(&claim_state(claim(&json!({})), vec![], None))),
        ["event c ProvisioningFailed"]
    );
}

#[test]
fn a_claim_without_a_class_gets_the_default_one() {
    let mut state = claim_state(claim(&json!({"spec": {"storageClassName": null}})), vec![], None);
    state.default_class = Some("local-path".into());
    assert_eq!(action_body(&reconcile_claim(&state), 0)["spec"]["storageClassName"], "local-path");
}

fn reclaim(
    volume: &Arc<PersistentVolume>,
    claim: Option<Arc<PersistentVolumeClaim>>,
) -> Vec<String> {
    let state = VolumeReclaimState {
        namespace: None,
        is_node_deleted: false,
        volume: volume.clone(),
        claim,
    };
    action_lines(&PersistentVolumeReclaimer::reconcile(&state, NOW.parse().unwrap()))
}

#[test]
fn volume_phase_follows_claim() {
    let fresh = volume("v", "1Gi", &json!({"status": {"phase": "Pending"}}));
    assert_eq!(reclaim(&fresh, None), ["status persistentvolumes v"]);

    let reserved = json!({"spec": {"claimRef": {"name": "c", "namespace": "ns", "uid": "u"}}});
    let bound_volume = volume("v", "1Gi", &reserved);
    assert_eq!(reclaim(&bound_volume, Some(claim(&json!({})))), ["status persistentvolumes v"]);

    let bound_elsewhere = claim(&json!({"spec": {"volumeName": "w"}}));
    assert_eq!(reclaim(&bound_volume, Some(bound_elsewhere)), ["patch persistentvolumes v"]);
}

#[test]
fn unneeded_external_volume_is_released() {
    let overrides = json!({
        "metadata": {"annotations": {PROVISIONED_BY: "example.com"}},
        "spec": {"claimRef": {"name": "c", "namespace": "ns", "uid": "u"}, "persistentVolumeReclaimPolicy": "Delete"},
    });

    let bound_elsewhere = claim(&json!({"spec": {"volumeName": "w"}}));
    let state = VolumeReclaimState {
        namespace: None,
        is_node_deleted: false,
        volume: volume("v", "1Gi", &overrides),
        claim: Some(bound_elsewhere),
    };
    let plan = PersistentVolumeReclaimer::reconcile(&state, NOW.parse().unwrap());
    assert_eq!(action_body(&plan, 0)["status"]["phase"], "Released");
}

#[test]
fn released_local_path_volume_is_deleted() {
    let released_volume = |phase: &str, policy: &str| {
        let overrides = json!({
            "metadata": {"annotations": {PROVISIONED_BY: DIRECTORY_PROVISIONER}},
            "spec": {"claimRef": {"name": "c", "namespace": "ns", "uid": "u"}, "persistentVolumeReclaimPolicy": policy},
            "status": {"phase": phase},
        });
        volume("v", "1Gi", &overrides)
    };
    assert_eq!(reclaim(&released_volume("Bound", "Delete"), None), ["status persistentvolumes v"]);

    assert_eq!(
        reclaim(&released_volume("Released", "Delete"), None),
        ["delete persistentvolumes v"]
    );

    for phase in ["Bound", "Released"] {
        let state = VolumeReclaimState {
            namespace: None,
            is_node_deleted: false,
            volume: released_volume(phase, "Delete"),
            claim: None,
        };
        assert!(
            PersistentVolumeReclaimer::reconcile(&state, NOW.parse().unwrap()).needs_fresh_cache,
            "{phase}"
        );
    }

    assert!(reclaim(&released_volume("Released", "Retain"), None).is_empty());
}

#[test]
fn unneeded_local_path_volume_is_deleted_once() {
    // Columns: `deletionTimestamp`, expected number of actions.
    for (deleted, actions) in [(None, 1), (Some(NOW), 0)] {
        let overrides = json!({
            "metadata": {"annotations": {PROVISIONED_BY: DIRECTORY_PROVISIONER}, "deletionTimestamp": deleted},
            "spec": {"claimRef": {"name": "c", "namespace": "ns", "uid": "u"}},
        });

        let bound_elsewhere = claim(&json!({"spec": {"volumeName": "w"}}));
        assert_eq!(reclaim(&volume("v", "1Gi", &overrides), Some(bound_elsewhere)).len(), actions);
    }
}

fn undeleted_claim() -> Arc<PersistentVolumeClaim> {
    let annotations = json!({UNDELETED_FROM_ANNOTATION: "old", SELECTED_NODE: "n1"});
    claim(&json!({"metadata": {"annotations": annotations}}))
}

#[test]
fn undeleted_claim_never_gets_an_empty_volume() {
    for (provisioner, reason) in [(DRIVER, "Undeleting"), ("csi.example", "UndeleteFailed")] {
        let free = vec![volume("free", "2Gi", &json!({}))];
        let state = claim_state(undeleted_claim(), free, class(provisioner, "Immediate"));
        assert_eq!(action_lines(&reconcile_claim(&state)), [format!("event c {reason}")]);
    }
}

#[test]
fn undeleted_claim_gets_its_retained_volume_unless_the_namespace_was_recreated() {
    let plan = |policy: &str, namespace_uid: &str| {
        let released = json!({
            "metadata": {"annotations": {undeleted_claims::NAMESPACE_UID_ANNOTATION: "ns-1"}},
            "spec": {
                "claimRef": {"namespace": "ns", "name": "c", "uid": "old"},
                "persistentVolumeReclaimPolicy": policy,
            },
        });
        let state = claim_state(undeleted_claim(), vec![volume("v", "2Gi", &released)], None);
        reconcile_claim(&ClaimBindingState { namespace: namespace(namespace_uid), ..state })
    };

    let rebind = plan("Retain", "ns-1");
    assert!(rebind.needs_fresh_cache);
    assert_eq!(action_body(&rebind, 0)["spec"]["claimRef"]["uid"], "u");
    let annotations = &action_body(&rebind, 1)["metadata"]["annotations"];
    assert_eq!(annotations.get(UNDELETED_FROM_ANNOTATION), Some(&Value::Null));

    assert_eq!(action_lines(&plan("Retain", "ns-2")), ["event c UndeleteFailed"]);
    assert_eq!(action_lines(&plan("Delete", "ns-1")), ["event c UndeleteFailed"]);
}

#[test]
fn undeleted_claim_cannot_request_less_than_its_predecessor() {
    let annotations = json!({
        undeleted_claims::NAMESPACE_UID_ANNOTATION: "ns-1",
        "ironclad.io/claim-request-bytes": (3_i64 << 30).to_string(),
    });
    let released = json!({
        "metadata": {"annotations": annotations},
        "spec": {"claimRef": {"namespace": "ns", "name": "c", "uid": "old"}},
    });

    let state = claim_state(undeleted_claim(), vec![volume("v", "3Gi", &released)], None);
    let plan = reconcile_claim(&ClaimBindingState { namespace: namespace("ns-1"), ..state });
    assert_eq!(action_lines(&plan), ["event c UndeleteFailed"]);
}

#[test]
fn bound_volume_records_its_namespace_unless_it_is_ephemeral() {
    let owner =
        json!({"apiVersion": "v1", "kind": "Pod", "name": "p", "uid": "p", "controller": true});
    let bound = json!({
        "spec": {"claimRef": {"namespace": "ns", "name": "c", "uid": "u"}},
        "status": {"phase": "Bound"},
    });

    for (owners, is_recorded) in [(json!([]), true), (json!([owner]), false)] {
        let state = VolumeReclaimState {
            volume: volume("v", "2Gi", &bound),
            claim: Some(claim(&json!({"metadata": {"ownerReferences": owners}}))),
            is_node_deleted: false,
            namespace: namespace("ns-1"),
        };
        let plan = PersistentVolumeReclaimer::reconcile(&state, NOW.parse().unwrap());
        assert_eq!((!plan.is_empty(), plan.needs_fresh_cache), (is_recorded, is_recorded));
    }
}
