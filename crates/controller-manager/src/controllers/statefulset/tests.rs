//! Tests the StatefulSet controller against simulated pods that become ready immediately or never.

use super::*;
use client::plan::Op;
use k8s_openapi::Metadata as _;

struct Cluster {
    set: StatefulSet,
    pods: Vec<Arc<Pod>>,
    claims: Vec<Arc<PersistentVolumeClaim>>,
    revisions: Vec<Arc<ControllerRevision>>,
    /// The image whose pods never become ready.
    broken_image: &'static str,
}

/// Returns a cluster with one StatefulSet, whose spec fields are replaced by `spec_overrides`.
fn cluster(replicas: i32, spec_overrides: Value) -> Cluster {
    let mut set = json!({
        "metadata": {"name": "web", "namespace": "ns", "uid": "s", "generation": 1},
        "spec": {
            "replicas": replicas,
            "serviceName": "web",
            "selector": {"matchLabels": {"app": "web"}},
            "template": {
                "metadata": {"labels": {"app": "web"}},
                "spec": {"containers": [{"name": "c", "image": "a"}]}
            }
        }
    });

    for (key, value) in spec_overrides.as_object().into_iter().flatten() {
        set["spec"][key] = value.clone();
    }

    let set = client::json::from_value(set).unwrap();
    let pods = Vec::new();
    let claims = Vec::new();
    let revisions = Vec::new();

    Cluster { set, pods, claims, revisions, broken_image: "broken" }
}

impl Cluster {
    fn plan(&self) -> Plan {
        let state = StatefulSetState {
            backoff: None,
            orphaned_revisions: Vec::new(),
            set: Arc::new(self.set.clone()),
            owned: self.pods.clone(),
            orphans: Vec::new(),
            claims: self.claims.clone(),
            revisions: self.revisions.clone(),
            other_revision_names: BTreeSet::new(),
        };
        StatefulSetController::reconcile(&state, Timestamp::UNIX_EPOCH)
    }

    /// Reconciles and applies the plan. Returns the ordinal and image of each pod, such as `0a 1b`.
    fn step(&mut self) -> String {
        for action in self.plan().actions {
            self.apply(action.op);
        }

        let mut pods: Vec<(i32, String)> = Vec::new();
        for pod in &self.pods {
            let image = pod.spec.as_ref().unwrap().containers[0].image.clone().unwrap();
            pods.push((ordinal(&self.set, pod).unwrap(), image));
        }

        pods.sort();
        pods.iter().map(|(n, image)| format!("{n}{image}")).collect::<Vec<_>>().join(" ")
    }

    fn steps(&mut self, count: usize) -> Vec<String> {
        (0..count).map(|_| self.step()).collect()
    }

    fn apply(&mut self, op: Op) {
        match op {
            Op::Create { kind, body, .. } => match kind.resource.as_str() {
                "pods" => {
                    let mut pod: Pod = client::json::from_value(body.as_ref().clone()).unwrap();
                    pod.metadata.uid.clone_from(&pod.metadata.name);

                    let image = pod.spec.as_ref().unwrap().containers[0].image.clone();
                    let ready =
                        if image.as_deref() == Some(self.broken_image) { "False" } else { "True" };
                    pod.status = client::json::from_value(json!({"phase": "Running",
                        "conditions": [{"type": "Ready", "status": ready}]}))
                    .unwrap();
                    self.pods.push(Arc::new(pod));
                }
                "persistentvolumeclaims" => {
                    self.claims
                        .push(Arc::new(client::json::from_value(body.as_ref().clone()).unwrap()));
                }
                _ => self
                    .revisions
                    .push(Arc::new(client::json::from_value(body.as_ref().clone()).unwrap())),
            },
            Op::Delete { key, .. } => {
                self.pods.retain(|p| p.metadata.name.as_deref() != Some(&key.name));
            }
            Op::Status { patch, .. } => {
                let mut status = json!(self.set.status);
                for (key, value) in patch["status"].as_object().unwrap() {
                    status[key] = value.clone();
                }
                self.set.status = client::json::from_value(status).unwrap();
            }
            Op::Patch { kind, key, patch: client::Patch::Merge(change), .. } => {
                if kind.resource == "controllerrevisions" {
                    for revision in &mut self.revisions {
                        if revision.metadata.name.as_deref() == Some(&key.name) {
                            Arc::make_mut(revision).revision = change["revision"].as_i64();
                        }
                    }
                }

                for claim in &mut self.claims {
                    if claim.metadata.name.as_deref() == Some(&key.name) {
                        let owners = change["metadata"]["ownerReferences"].clone();
                        let owners = client::json::from_value(owners).unwrap();
                        Arc::make_mut(claim).metadata_mut().owner_references = owners;
                    }
                }
            }
            _ => {}
        }
    }

    fn spec_mut(&mut self) -> &mut StatefulSetSpec {
        &mut self.set.spec
    }

    fn set_image(&mut self, image: &str) {
        self.spec_mut().template.spec.as_mut().unwrap().containers[0].image =
            Some(image.to_owned());
    }

    fn remove_pod(&mut self, name: &str) {
        self.pods.retain(|p| p.metadata.name.as_deref() != Some(name));
    }
}

#[test]
fn ordered_scaling_changes_one_pod_at_a_time() {
    let mut cluster = cluster(3, json!({}));
    assert_eq!(cluster.steps(4), ["0a", "0a 1a", "0a 1a 2a", "0a 1a 2a"]);
    cluster.step();
    assert!(cluster.plan().is_empty(), "{:?}", cluster.plan());
    cluster.spec_mut().replicas = Some(1);
    assert_eq!(cluster.steps(3), ["0a 1a", "0a", "0a"]);
}

#[test]
fn pod_has_stable_identity_and_claims() {
    let template = json!([{"metadata": {"name": "data"}, "spec": {}}]);
    let mut cluster =
        cluster(1, json!({"volumeClaimTemplates": template, "ordinals": {"start": 5}}));
    cluster.step();

    let pod = &cluster.pods[0];
    let spec = pod.spec.as_ref().unwrap();
    assert_eq!((spec.hostname.as_deref(), spec.subdomain.as_deref()), (Some("web-5"), Some("web")));

    let labels = pod.metadata.labels.as_ref().unwrap();
    assert_eq!((labels[POD_NAME_LABEL].as_str(), labels[POD_INDEX_LABEL].as_str()), ("web-5", "5"));
    assert_eq!(labels[REVISION_HASH_LABEL], cluster.revisions[0].metadata.name.clone().unwrap());

    let claim = &spec.volumes.as_ref().unwrap()[0].persistent_volume_claim;
    assert_eq!(claim.as_ref().unwrap().claim_name, "data-web-5");
    assert_eq!(cluster.claims[0].metadata.name.as_deref(), Some("data-web-5"));
    // A recreated pod reuses its claim.
    cluster.remove_pod("web-5");
    cluster.step();
    assert_eq!((cluster.pods.len(), cluster.claims.len()), (1, 1));
}

#[test]
fn unready_pod_blocks_only_ordered_creation() {
    let mut ordered = cluster(3, json!({}));
    ordered.broken_image = "a";
    assert_eq!(ordered.steps(3), ["0a", "0a", "0a"]);

    let mut parallel = cluster(3, json!({"podManagementPolicy": "Parallel"}));
    parallel.broken_image = "a";
    assert_eq!(parallel.steps(1), ["0a 1a 2a"]);
}

#[test]
fn rolling_update_proceeds_in_reverse_ordinal_order() {
    let mut cluster = cluster(3, json!({}));
    cluster.steps(4);
    cluster.set_image("b");

    assert_eq!(
        cluster.steps(8),
        ["0a 1a", "0a 1a 2b", "0a 2b", "0a 1b 2b", "1b 2b", "0b 1b 2b", "0b 1b 2b", "0b 1b 2b"]
    );

    let status = cluster.set.status.as_ref().unwrap();
    assert_eq!(status.current_revision, status.update_revision);
    assert_eq!((status.current_replicas, status.updated_replicas), (Some(3), Some(3)));
}

#[test]
fn failed_pods_do_not_block_scale_down() {
    let mut cluster = cluster(3, json!({}));
    cluster.steps(4);

    for pod in &mut cluster.pods[1..] {
        Arc::make_mut(pod).status = client::json::from_value(json!({"phase": "Failed"})).unwrap();
    }

    cluster.set.spec.replicas = Some(1);
    assert_eq!(cluster.steps(2), ["0a 1a", "0a"]);
}

#[test]
fn partition_keeps_lower_ordinals_on_current_revision() {
    let mut cluster = cluster(
        3,
        json!({"updateStrategy": {"type": "RollingUpdate", "rollingUpdate": {"partition": 2}}}),
    );
    cluster.steps(4);
    cluster.set_image("b");
    assert_eq!(cluster.steps(4).last().unwrap(), "0a 1a 2b");

    // A pod below the partition is recreated from the current revision.
    cluster.remove_pod("web-1");
    assert_eq!(cluster.steps(2).last().unwrap(), "0a 1a 2b");
    cluster.remove_pod("web-2");
    assert_eq!(cluster.steps(2).last().unwrap(), "0a 1a 2b");
}

#[test]
fn rolling_update_uses_max_unavailable() {
    let rolling = json!({"type": "RollingUpdate", "rollingUpdate": {"maxUnavailable": 2}});
    let spec_overrides = json!({"updateStrategy": rolling, "podManagementPolicy": "Parallel"});
    let mut cluster = cluster(3, spec_overrides);
    cluster.steps(2);
    cluster.set_image("b");
    assert_eq!(cluster.steps(4), ["0a", "0a 1b 2b", "1b 2b", "0b 1b 2b"]);
}

#[test]
fn broken_revision_can_be_rolled_back() {
    let mut cluster = cluster(2, json!({}));
    cluster.steps(3);
    cluster.set_image("broken");
    assert_eq!(cluster.steps(4).last().unwrap(), "0a 1broken");

    // A pod that becomes unready during the rollout is not moved to the broken revision.
    let healthy = cluster.pods[0].clone();
    Arc::make_mut(&mut cluster.pods[0]).status.as_mut().unwrap().conditions = None;
    assert_eq!(cluster.steps(3), ["0a 1broken"; 3]);
    cluster.pods[0] = healthy;
    cluster.set_image("a");
    assert_eq!(cluster.steps(3), ["0a", "0a 1a", "0a 1a"]);
}

#[test]
fn unready_pod_blocks_rolling_update() {
    let mut cluster = cluster(3, json!({}));
    cluster.steps(4);
    cluster.set_image("b");

    let healthy = cluster.pods[1].clone();
    Arc::make_mut(&mut cluster.pods[1]).status.as_mut().unwrap().conditions = None;
    assert_eq!(cluster.steps(3), ["0a 1a 2a"; 3]);
    cluster.pods[1] = healthy;
    assert_eq!(cluster.steps(7).last().unwrap(), "0b 1b 2b");
}

#[test]
fn on_delete_updates_what_is_deleted() {
    let mut cluster = cluster(2, json!({"updateStrategy": {"type": "OnDelete"}}));
    cluster.steps(3);
    cluster.set_image("b");
    assert_eq!(cluster.steps(2).last().unwrap(), "0a 1a");
    cluster.remove_pod("web-0");
    assert_eq!(cluster.step(), "0b 1a");
}

#[test]
fn claim_owners_follow_retention_policy() {
    let mut cluster = cluster(
        2,
        json!({
            "volumeClaimTemplates": [{"metadata": {"name": "data"}, "spec": {}}],
            "persistentVolumeClaimRetentionPolicy": {"whenDeleted": "Delete", "whenScaled": "Delete"}
        }),
    );
    cluster.steps(3);

    let owners = |c: &Cluster, i: usize| -> Vec<String> {
        c.claims[i].metadata.owner_references.iter().flatten().map(|o| o.kind.clone()).collect()
    };

    assert_eq!(
        (owners(&cluster, 0), owners(&cluster, 1)),
        (vec!["StatefulSet".into()], vec!["StatefulSet".to_owned()])
    );

    // A reference that has lost its controller flag is repaired.
    let expected = cluster.claims[0].metadata.owner_references.clone();
    Arc::make_mut(&mut cluster.claims[0]).metadata.owner_references.as_mut().unwrap()[0]
        .controller = Some(false);
    cluster.step();
    assert_eq!(cluster.claims[0].metadata.owner_references, expected);

    // On scale-down, the removed pod becomes the owner of its claim, so that both are deleted
    // together.
    cluster.spec_mut().replicas = Some(1);
    cluster.step();
    assert_eq!(
        (owners(&cluster, 0), owners(&cluster, 1)),
        (vec!["StatefulSet".into()], vec!["Pod".to_owned()])
    );
}

fn count_creates(plan: &Plan, resource: &str) -> usize {
    let creates = |action: &&Action| matches!(&action.op, Op::Create { kind, .. } if kind.resource == resource);
    plan.actions.iter().filter(creates).count()
}

#[test]
fn parallel_set_creates_pods_in_slow_start_batches() {
    for replicas in [10_000, i32::MAX] {
        let mut cluster = cluster(replicas, json!({"podManagementPolicy": "Parallel"}));

        for pods in [16, 32, 64, 128] {
            cluster.step();
            assert_eq!(cluster.pods.len(), pods);
        }
    }
}

#[test]
fn pod_is_created_only_after_all_batches_of_its_claims() {
    const TEMPLATES: usize = 3000;
    let template = |n| json!({"metadata": {"name": format!("t{n}")}, "spec": {}});
    let templates: Value = (0..TEMPLATES).map(template).collect();
    let mut cluster = cluster(1, json!({"volumeClaimTemplates": templates}));

    let plan = cluster.plan();
    assert!((1..TEMPLATES).contains(&count_creates(&plan, "persistentvolumeclaims")));
    assert_eq!(count_creates(&plan, "pods"), 0);
    assert!(plan.requeue_after.is_some());

    cluster.steps(5);
    assert_eq!((cluster.claims.len(), cluster.pods.len()), (TEMPLATES, 1));
}
