//! The property test harness: generates random histories and checks invariants against them.

use std::collections::BTreeSet;
use std::sync::Arc;

use auth::pki::CertificateAuthority;
use controller_manager::ControllerSettings;
use controller_manager::controllers::node_ipam::ClusterCidrs;
use controller_manager::controllers::service_lb::AddressPools;
use controller_manager::controllers::serviceaccount::RootCa;
use controller_manager::controllers::volume::persistent_volume::LocalClassesEnabled;
use parking_lot::Mutex;
use proptest::prelude::*;
use serde_json::{Value, json};

use crate::convergence::converge;
use crate::simulated_cluster::SimulatedCluster;

/// Maximum number of reconciles until the cluster must be idle.
const MAX_RECONCILES: usize = 2000;
const CASES: u32 = 24;

/// A user write: `resource/name` and a merge patch. `null` deletes the object.
pub(crate) type Write = (&'static str, Value);

pub(crate) struct ControllerProperty {
    /// The controllers under test. Each must act in at least one case.
    pub(crate) controllers: &'static [&'static str],
    /// The initial objects besides nodes `a` and `b`. They may be recreated after deletion.
    pub(crate) objects: Vec<Write>,
    /// Writes that may happen at any time.
    pub(crate) changes: Vec<Write>,
    /// Checked after each reconcile.
    pub(crate) invariant: fn(&SimulatedCluster),
    /// Checked once all controllers are idle.
    pub(crate) when_idle: fn(&SimulatedCluster),
}

/// One step of a random history. Indexes are taken modulo the number of candidates.
#[derive(Debug, Clone)]
enum Step {
    Reconcile(usize),
    /// Reconciles a queued key, but crashes after the given number of actions.
    CrashAfter(usize, usize),
    RunUntilIdle,
    Change(usize),
    /// Creates each initial object that does not exist.
    Recreate,
    Pod(usize, PodEvent),
    /// Advances the clock by this many seconds.
    Wait(u64),
}

#[derive(Debug, Clone, Copy)]
enum PodEvent {
    /// The pod is scheduled and becomes ready, or finishes terminating.
    Proceeds,
    Unready,
    Failed,
    Succeeded,
    Deleted,
}

fn steps() -> impl Strategy<Value = Vec<Step>> {
    use PodEvent::{Deleted, Failed, Proceeds, Succeeded, Unready};
    let pod_events =
        prop::sample::select(&[Proceeds, Proceeds, Unready, Failed, Succeeded, Deleted][..]);
    // 840 is divisible by 1 to 8, so indexes into short lists are uniform.
    let any = || 0..840_usize;

    let step = prop_oneof![
        8 => any().prop_map(Step::Reconcile),
        2 => (any(), 1..3_usize).prop_map(|(index, after)| Step::CrashAfter(index, after)),
        1 => Just(Step::RunUntilIdle),
        3 => any().prop_map(Step::Change),
        1 => Just(Step::Recreate),
        3 => (any(), pod_events).prop_map(|(pod, event)| Step::Pod(pod, event)),
        1 => (1..90_u64).prop_map(Step::Wait),
    ];
    prop::collection::vec(step, 0..80)
}

pub(crate) fn settings() -> ControllerSettings {
    ControllerSettings {
        cluster_cidrs: ClusterCidrs::new(&["10.244.0.0/16".parse().unwrap()]).unwrap(),
        load_balancer_pools: AddressPools::parse(&["192.0.2.8-192.0.2.9".into()]).unwrap(),
        root_ca: RootCa("root-ca".to_owned()),
        local_classes: LocalClassesEnabled(true),
        signing_ca: Some(Arc::new(CertificateAuthority::generate("ca", 1_893_456_000).unwrap())),
        disabled_controllers: Vec::new(),
        ..ControllerSettings::default()
    }
}

impl ControllerProperty {
    pub(crate) fn check(self) {
        let settings = settings();
        let acted = Mutex::new(BTreeSet::new());
        let config = ProptestConfig {
            failure_persistence: None,
            max_shrink_iters: 400,
            ..ProptestConfig::with_cases(CASES)
        };
        proptest!(config, |(steps in steps(), check_convergence in any::<bool>())| {
            let cluster = self.run(SimulatedCluster::new(&settings, check_convergence), &steps);
            acted.lock().extend(cluster.acted);
        });
        self.controllers
            .iter()
            .for_each(|name| assert!(acted.lock().contains(name), "{name} never acts"));
    }

    fn run(&self, mut cluster: SimulatedCluster, steps: &[Step]) -> SimulatedCluster {
        for name in ["a", "b"] {
            cluster.write("nodes", name, &node("True"));
        }
        for step in [Step::Recreate].iter().chain(steps) {
            self.apply_step(step, &mut cluster);
        }

        // Advance past the longest backoff.
        for seconds in [0, 20, 20, 1000, 20] {
            cluster.advance(seconds);
            self.apply_step(&Step::RunUntilIdle, &mut cluster);
        }

        assert_eq!(cluster.pending_writes(), []);
        (self.when_idle)(&cluster);
        cluster
    }

    fn apply_step(&self, step: &Step, cluster: &mut SimulatedCluster) {
        // Creations apply only to missing objects, and changes only to existing ones.
        let mut write = |(path, change): &Write, is_create: bool| {
            let (resource, name) = path.split_once('/').unwrap();
            if cluster.get(resource, name).is_null() == is_create {
                cluster.write(resource, name, change);
            }
        };

        match *step {
            Step::Change(which) => write(&self.changes[which % self.changes.len()], false),
            Step::Recreate => self.objects.iter().for_each(|object| write(object, true)),
            Step::Reconcile(index) => drop(self.reconcile_one(cluster, index, usize::MAX)),
            Step::CrashAfter(index, after) => drop(self.reconcile_one(cluster, index, after)),
            Step::Pod(which, event) => apply_pod_event(cluster, which, event),
            Step::Wait(seconds) => cluster.advance(seconds),
            Step::RunUntilIdle => {
                // The cluster is idle if the queue is empty, and stays empty after every pod has
                // made progress.
                let is_idle = |round| {
                    !self.reconcile_one(cluster, round, usize::MAX) && {
                        (0..cluster.list("pods").len())
                            .rev()
                            .for_each(|pod| apply_pod_event(cluster, pod, PodEvent::Proceeds));
                        !self.reconcile_one(cluster, round, usize::MAX)
                    }
                };

                assert!(
                    (0..MAX_RECONCILES).any(is_idle),
                    "controllers never became idle: {:?}",
                    cluster.pending_writes()
                );
            }
        }
    }

    /// Reconciles one queued key, executing at most `max_actions` actions. Returns `false` if the
    /// queue is empty.
    fn reconcile_one(
        &self,
        cluster: &mut SimulatedCluster,
        index: usize,
        max_actions: usize,
    ) -> bool {
        let work = cluster.dequeue(index);
        match &work {
            Some(work) if cluster.check_convergence && max_actions == usize::MAX => {
                converge(cluster, work, self.invariant)
            }
            Some(work) => {
                let plan = cluster.plan(work);
                cluster.execute_plan(work, plan, max_actions);
            }
            None => {}
        }

        (self.invariant)(cluster);
        work.is_some()
    }
}

/// Simulates what the scheduler, the node agent or a user does to a pod.
fn apply_pod_event(cluster: &mut SimulatedCluster, index: usize, event: PodEvent) {
    let pods = cluster.list("pods");
    let Some(pod) = pods.get(index % pods.len().max(1)).copied().cloned() else { return };
    // A daemon pod names its node through node affinity.
    let required =
        &pod["spec"]["affinity"]["nodeAffinity"]["requiredDuringSchedulingIgnoredDuringExecution"];
    let affinity_node = &required["nodeSelectorTerms"][0]["matchFields"][0]["values"][0];
    let node = pod["spec"]["nodeName"].as_str().or(affinity_node.as_str()).unwrap_or("a");
    // Derive a unique IP address from the counter at the end of the UID.
    let number: u32 = text(&pod["metadata"]["uid"])[24..].parse().unwrap();
    let ip = std::net::Ipv4Addr::from(10 << 24 | number);

    let state = |phase, ready| {
        let conditions =
            [json!({"type": "Ready", "status": ready, "lastTransitionTime": cluster.now()})];
        json!({"spec": {"nodeName": node}, "status": {"phase": phase, "conditions": conditions, "podIP": ip, "podIPs": [{"ip": ip}]}})
    };

    let change = match event {
        PodEvent::Deleted => Value::Null,
        _ if !is_ready(cluster.get("nodes", node)) => return,
        PodEvent::Proceeds if is_terminating(&pod) => {
            let phase = if is_terminal(&pod) { text(&pod["status"]["phase"]) } else { "Failed" };
            json!({"metadata": {"deletionGracePeriodSeconds": 0}, "status": {"phase": phase}})
        }
        _ if is_terminal(&pod) => return,
        PodEvent::Proceeds if is_ready(&pod) => return,
        PodEvent::Proceeds => state("Running", "True"),
        PodEvent::Unready => state("Running", "False"),
        PodEvent::Failed => state("Failed", "False"),
        PodEvent::Succeeded => state("Succeeded", "False"),
    };

    cluster.write("pods", name(&pod), &change);
}

pub(crate) fn node(ready: &str) -> Value {
    let annotations = json!({"volumes.kubernetes.io/controller-managed-attach-detach": "true"});
    json!({"metadata": {"annotations": annotations}, "status": {"conditions": [{"type": "Ready", "status": ready}]}})
}

/// Returns a pod, which also serves as a pod template.
pub(crate) fn pod(image: &str) -> Value {
    json!({"metadata": {"labels": {"app": "x"}}, "spec": {"containers": [{"name": "c", "image": image}]}})
}

/// Returns `object` with the fields of `overrides` added to its spec.
pub(crate) fn with_spec(mut object: Value, overrides: Value) -> Value {
    overrides
        .as_object()
        .into_iter()
        .flatten()
        .for_each(|(key, value)| object["spec"][key] = value.clone());
    object
}

pub(crate) fn text(value: &Value) -> &str {
    value.as_str().unwrap_or_default()
}

pub(crate) fn count(value: &Value) -> usize {
    value.as_u64().map_or(0, |count| count.try_into().unwrap())
}

pub(crate) fn items(value: &Value) -> std::slice::Iter<'_, Value> {
    value.as_array().map(|items| items.iter()).unwrap_or_default()
}

pub(crate) fn name(object: &Value) -> &str {
    text(&object["metadata"]["name"])
}

pub(crate) fn has_condition(object: &Value, condition: &str) -> bool {
    items(&object["status"]["conditions"]).any(|c| c["type"] == condition && c["status"] == "True")
}

pub(crate) fn is_ready(object: &Value) -> bool {
    has_condition(object, "Ready")
}

pub(crate) fn is_terminating(object: &Value) -> bool {
    object["metadata"]["deletionTimestamp"].is_string()
}

pub(crate) fn is_terminal(pod: &Value) -> bool {
    matches!(text(&pod["status"]["phase"]), "Failed" | "Succeeded")
}

/// Returns the application's pods that are neither terminal nor terminating.
pub(crate) fn active_pods(cluster: &SimulatedCluster) -> Vec<&Value> {
    let app_pods =
        cluster.list("pods").into_iter().filter(|pod| pod["metadata"]["labels"]["app"] == "x");
    app_pods.filter(|pod| !is_terminal(pod) && !is_terminating(pod)).collect()
}
