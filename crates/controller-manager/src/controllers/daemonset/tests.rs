//! Tests the DaemonSet controller against a simulated cluster in which pods become ready
//! immediately or never.

use super::*;
use client::plan::Op;

struct Cluster {
    set: DaemonSet,
    nodes: Vec<Arc<Node>>,
    pods: Vec<Arc<Pod>>,
    revisions: Vec<Arc<ControllerRevision>>,
    /// Whether new pods become ready.
    pods_become_ready: bool,
    backoffs: BTreeMap<String, Backoff>,
    /// The number of pods created so far, used to name the next one.
    created: usize,
}

fn daemon_set(image: &str, rolling_update: serde_json::Value) -> DaemonSet {
    client::json::from_value(json!({
        "metadata": {"name": "ds", "namespace": "ns", "uid": "d", "generation": 1},
        "spec": {
            "selector": {"matchLabels": {"app": "ds"}},
            "updateStrategy": {"type": "RollingUpdate", "rollingUpdate": rolling_update},
            "template": {
                "metadata": {"labels": {"app": "ds"}},
                "spec": {"containers": [{"name": "c", "image": image}]}
            }
        }
    }))
    .unwrap()
}

fn node(name: &str, taints: serde_json::Value) -> Arc<Node> {
    let node = json!({"metadata": {"name": name}, "spec": {"taints": taints}});
    Arc::new(client::json::from_value(node).unwrap())
}

impl Cluster {
    fn new(nodes: &[&str], rolling_update: serde_json::Value) -> Self {
        let nodes = nodes.iter().map(|name| node(name, json!([]))).collect();
        let set = daemon_set("a", rolling_update);
        Self {
            set,
            nodes,
            pods: Vec::new(),
            revisions: Vec::new(),
            pods_become_ready: true,
            backoffs: BTreeMap::new(),
            created: 0,
        }
    }

    fn plan(&self) -> Plan {
        let state = DaemonSetState {
            orphaned_revisions: Vec::new(),
            set: Arc::new(self.set.clone()),
            nodes: compute_node_eligibility(&self.set, &self.nodes),
            owned: self.pods.clone(),
            orphans: Vec::new(),
            revisions: self.revisions.clone(),
            other_revision_names: BTreeSet::new(),
            backoffs: self.backoffs.clone(),
        };
        DaemonSetController::reconcile(&state, Timestamp::UNIX_EPOCH)
    }

    /// Reconciles and applies the plan. Returns the number of updated pods and of old pods.
    fn step(&mut self) -> (usize, usize) {
        for action in self.plan().actions {
            match action.op {
                Op::Create { kind, body, .. } if kind.resource == "controllerrevisions" => {
                    self.revisions
                        .push(Arc::new(client::json::from_value(body.as_ref().clone()).unwrap()));
                }
                Op::Create { body, .. } => {
                    self.create_pod(client::json::from_value(body.as_ref().clone()).unwrap())
                }
                Op::Delete { kind, key, .. } if kind.resource == "controllerrevisions" => {
                    self.revisions.retain(|r| r.metadata.name.as_deref() != Some(&key.name));
                }
                Op::Delete { key, .. } => {
                    self.pods.retain(|p| p.metadata.name.as_deref() != Some(&key.name));
                }
                Op::Patch { kind, key, patch: client::Patch::Merge(change), .. }
                    if kind.resource == "controllerrevisions" =>
                {
                    for revision in &mut self.revisions {
                        if revision.metadata.name.as_deref() == Some(&key.name) {
                            Arc::make_mut(revision).revision = change["revision"].as_i64();
                        }
                    }
                }
                _ => {}
            }
        }

        let newest = self.revisions.iter().max_by_key(|r| r.revision).unwrap();
        let updated =
            self.pods.iter().filter(|p| pod_revision_hash(p) == history::hash(newest)).count();
        (updated, self.pods.len() - updated)
    }

    /// Adds a pod as the API server and the scheduler would: named, bound to its target node and
    /// running.
    fn create_pod(&mut self, mut pod: Pod) {
        self.created += 1;
        pod.metadata.name = Some(format!("ds-{}", self.created));
        pod.metadata.uid.clone_from(&pod.metadata.name);

        let node = target_node(&pod).unwrap().to_owned();
        pod.spec.as_mut().unwrap().node_name = Some(node);

        let ready = if self.pods_become_ready { "True" } else { "False" };
        pod.status = client::json::from_value(
            json!({"phase": "Running", "conditions": [{"type": "Ready", "status": ready}]}),
        )
        .unwrap();

        self.pods.push(Arc::new(pod));
    }

    fn set_image(&mut self, image: &str) {
        let spec = &mut self.set.spec;
        spec.template.spec.as_mut().unwrap().containers[0].image = Some(image.to_owned());
    }
}

#[test]
fn creates_one_pod_per_node() {
    let mut cluster = Cluster::new(&["a", "b"], json!({}));
    assert_eq!(cluster.step(), (2, 0));
    cluster.nodes.push(node("c", json!([])));
    assert_eq!(cluster.step(), (3, 0));

    let actions: Vec<String> = cluster.plan().actions.iter().map(ToString::to_string).collect();
    assert_eq!(actions, ["status daemonsets.apps ns/ds"]);
}

#[test]
fn no_schedule_blocks_and_no_execute_evicts_daemon_pods() {
    let mut cluster = Cluster::new(&["a"], json!({}));
    cluster.nodes.push(node("b", json!([{"key": "k", "effect": "NoSchedule"}])));
    cluster
        .nodes
        .push(node("c", json!([{"key": "node.kubernetes.io/not-ready", "effect": "NoExecute"}])));
    // Node `b` gets no pod. Daemon pods tolerate the `not-ready` taint of node `c`.
    assert_eq!(cluster.step(), (2, 0));
    // A new `NoSchedule` taint leaves the running pod alone, but `NoExecute` evicts it.
    cluster.nodes[0] = node("a", json!([{"key": "k", "effect": "NoSchedule"}]));
    assert_eq!(cluster.step(), (2, 0));
    cluster.nodes[0] = node("a", json!([{"key": "k", "effect": "NoExecute"}]));
    assert_eq!(cluster.step(), (1, 0));
}

#[test]
fn rolling_update_respects_max_unavailable() {
    let mut cluster = Cluster::new(&["a", "b", "c", "d"], json!({"maxUnavailable": "50%"}));
    cluster.step();
    cluster.set_image("b");

    // Each entry is (updated pods, old pods) after one reconcile.
    let counts: Vec<_> = (0..6).map(|_| cluster.step()).collect();
    assert_eq!(counts, [(0, 2), (2, 2), (2, 0), (4, 0), (4, 0), (4, 0)]);
    assert_eq!(cluster.revisions.len(), 2);
}

#[test]
fn broken_rollout_stalls_and_rollback_recovers() {
    let mut cluster = Cluster::new(&["a", "b", "c"], json!({"maxUnavailable": 1}));
    cluster.step();
    cluster.set_image("broken");
    cluster.pods_become_ready = false;

    for _ in 0..5 {
        cluster.step();
    }

    // The rollout stalls after one pod. Rolling back reuses the first revision under a new number.
    assert_eq!(cluster.step(), (1, 2));
    cluster.set_image("a");
    cluster.pods_become_ready = true;

    let counts: Vec<_> = (0..3).map(|_| cluster.step()).collect();
    assert_eq!(counts.last(), Some(&(3, 0)));
    assert_eq!(cluster.revisions.iter().flat_map(|r| r.revision).collect::<Vec<_>>(), [3, 2]);
}

#[test]
fn surge_keeps_old_pod_until_new_is_available() {
    let mut cluster = Cluster::new(&["a", "b"], json!({"maxSurge": 1, "maxUnavailable": 0}));
    cluster.step();
    cluster.set_image("b");
    let counts: Vec<_> = (0..5).map(|_| cluster.step()).collect();
    assert_eq!(counts, [(1, 2), (2, 1), (2, 0), (2, 0), (2, 0)]);
}

#[test]
fn a_surge_does_not_replace_a_failed_pod_at_once() {
    let mut cluster = Cluster::new(&["a"], json!({"maxSurge": 1, "maxUnavailable": 0}));
    cluster.step();
    cluster.set_image("b");
    cluster.step();

    let surge_pod = Arc::make_mut(cluster.pods.last_mut().unwrap());
    surge_pod.status = client::json::from_value(json!({"phase": "Failed"})).unwrap();
    cluster.backoffs.insert("a".to_owned(), Backoff::new(Timestamp::UNIX_EPOCH));
    assert_eq!(cluster.step(), (1, 1));
}

#[test]
fn backoff_on_one_node_does_not_delay_the_others() {
    let mut cluster = Cluster::new(&["a", "b"], json!({}));
    cluster.backoffs.insert("a".to_owned(), Backoff::new(Timestamp::UNIX_EPOCH));

    assert_eq!(cluster.step(), (1, 0));
    assert_eq!(target_node(&cluster.pods[0]), Some("b"));
}

#[test]
fn on_delete_strategy_waits_for_pod_deletion() {
    let mut cluster = Cluster::new(&["a"], json!({}));
    let strategy = cluster.set.spec.update_strategy.as_mut().unwrap();
    strategy.type_ = Some("OnDelete".into());
    cluster.step();
    cluster.set_image("b");
    assert_eq!(cluster.step(), (0, 1));
    cluster.pods.clear();
    assert_eq!(cluster.step(), (1, 0));
}

#[test]
fn revision_history_is_pruned() {
    let mut cluster = Cluster::new(&["a"], json!({}));
    cluster.set.spec.revision_history_limit = Some(2);

    for image in ["a", "b", "c", "d", "e", "f"] {
        cluster.set_image(image);
        for _ in 0..4 {
            cluster.step();
        }
    }

    let kept: Vec<i64> = cluster.revisions.iter().flat_map(|r| r.revision).collect();
    assert_eq!(kept, [4, 5, 6]);
}

#[test]
fn a_duplicate_revision_replaces_no_pod() {
    let mut cluster = Cluster::new(&["a"], json!({}));
    cluster.step();

    let mut copy = ControllerRevision { revision: Some(2), ..(*cluster.revisions[0]).clone() };
    copy.metadata.name = Some("copy".into());
    copy.metadata.labels = Some([(REVISION_HASH_LABEL.to_owned(), "copy".to_owned())].into());
    cluster.revisions.push(Arc::new(copy));

    let label = json!({"metadata": {"labels": {REVISION_HASH_LABEL: "copy"}}});
    assert_eq!(cluster.plan().actions, [Action::merge(&*cluster.pods[0], label)]);
}

#[test]
fn revision_that_an_older_kubernetes_encoded_replaces_no_pod() {
    let mut cluster = Cluster::new(&["a"], json!({}));
    cluster.step();
    let expected = cluster.plan().actions;
    let current = ControllerRevision::clone(&cluster.revisions[0]);

    let data = &mut Arc::make_mut(&mut cluster.revisions[0]).data.0;
    data["spec"]["template"]["metadata"]["creationTimestamp"] = json!(null);
    assert_eq!(cluster.plan().actions, expected);

    // Kubernetes 1.34 added a second revision for the same template, but kept the pods.
    let mut second = ControllerRevision { revision: Some(2), ..current };
    second.metadata.name = Some("new".into());
    second.metadata.labels = Some([(REVISION_HASH_LABEL.to_owned(), "new".to_owned())].into());
    cluster.revisions.push(Arc::new(second));

    let label = json!({"metadata": {"labels": {REVISION_HASH_LABEL: "new"}}});
    assert_eq!(cluster.plan().actions, [Action::merge(&*cluster.pods[0], label)]);
}

#[test]
fn nodes_are_read_again_only_after_they_or_the_spec_have_changed() {
    let shared = Cache::fake();

    // Returns the number of nodes in the cached result, which may be stale.
    let cached_node_count = |nodes: Vec<Node>, image: &str| {
        let cache = shared.clone().with_objects::<Node>(client::InformerSpec::all(), nodes);
        cached_node_eligibility(&cache, "d", &Arc::new(daemon_set(image, json!({})))).len()
    };

    let one_node = || vec![Node::clone(&node("a", json!([])))];
    assert_eq!(
        [
            cached_node_count(one_node(), "a"),
            cached_node_count(vec![], "a"),
            cached_node_count(vec![], "b")
        ],
        [1, 1, 0]
    );
    invalidate_node_eligibility(&shared);
    assert_eq!(cached_node_count(one_node(), "b"), 1);
}
