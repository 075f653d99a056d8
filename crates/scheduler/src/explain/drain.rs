//! Simulates a drain: cordons nodes, removes pods and schedules their replacements with the normal
//! scheduling cycle. It consumes a private scheduler cache, so real scheduling is not affected.

use std::cmp::Reverse;
use std::collections::BTreeMap;
use std::sync::Arc;

use client::Key;
use client::scheduling_helpers::selector_matches;
use k8s_openapi::api::core::v1::{Node, Taint};
use wire::apiserver::SimulatedPlacement;
use wire::apiserver::simulated_placement::Outcome;

use crate::algorithm::{FitError, ScheduleResult};
use crate::cache::{ScheduledPod, SchedulerCache, pod_group_key};
use crate::extender::Extender;
use crate::framework::pod_claims::PodClaim;
use crate::framework::pod_info::PodInfo;
use crate::framework::slim_pod::Pod;
use crate::plugins::node_unschedulable::UNSCHEDULABLE_TAINT_KEY;

/// The state of one simulated drain.
pub(crate) struct DrainSimulation {
    cache: SchedulerCache,
    replacements: Vec<Arc<Pod>>,
    /// The pods that each replacement has preempted.
    victims: BTreeMap<Key, Vec<String>>,
}

impl DrainSimulation {
    pub(crate) fn new(cache: SchedulerCache) -> Self {
        Self { cache, replacements: Vec::new(), victims: BTreeMap::new() }
    }

    /// Cordons a node, and taints it as the node lifecycle controller would.
    pub(crate) fn cordon(&mut self, mut node: Node) {
        let spec = node.spec.get_or_insert_default();
        spec.unschedulable = Some(true);
        spec.taints.get_or_insert_default().push(Taint {
            key: UNSCHEDULABLE_TAINT_KEY.to_owned(),
            effect: "NoSchedule".to_owned(),
            ..Taint::default()
        });

        self.cache.snapshot.upsert_node(Arc::new(node));
    }

    /// Removes a pod from its node, and deallocates the devices that no other pod uses.
    pub(crate) fn evict(&mut self, pod: &Pod) {
        let snapshot = &mut self.cache.snapshot;
        let pod_info = snapshot.pod_info(pod);
        snapshot.remove_pod(&pod_info.key);

        for claim in &pod_info.resource_claims {
            let PodClaim::Named { name, .. } = claim else { continue };
            let key = Key::new(&pod_info.key.namespace, name);
            let Some(mut claim) = snapshot.devices.claims.get(&key).cloned() else { continue };

            let status = Arc::make_mut(&mut claim).status.get_or_insert_default();
            let consumers = status.reserved_for.get_or_insert_default();
            consumers.retain(|consumer| consumer.uid != pod_info.uid);
            if consumers.is_empty() {
                status.allocation = None;
            }
            snapshot.devices.set_claim(&key, Some(claim));
        }
    }

    /// Queues a pending copy of an evicted pod.
    pub(crate) fn replace(&mut self, mut pod: Pod) {
        pod.metadata.deletion_timestamp = None;
        pod.spec.get_or_insert_default().node_name = None;
        pod.status.get_or_insert_default().nominated_node_name = None;

        // The replacement gets new generic ephemeral volumes, so the old ones do not restrict it.
        let pod_info = self.cache.snapshot.pod_info(&pod);
        let storage = &mut self.cache.snapshot.storage;
        for name in &pod_info.ephemeral_claims {
            if let Some(claim) = storage.claims.get_mut(&Key::new(&pod_info.key.namespace, name))
                && storage.classes.get(&claim.class).is_some_and(|c| c.wait_for_first_consumer)
            {
                storage.volumes.remove(&std::mem::take(&mut claim.volume));
                claim.has_fixed_volume = false;
                claim.selected_node.clear();
            }
        }

        self.replacements.push(Arc::new(pod));
    }

    /// Schedules the replacements, highest priority first. Yields after each scheduling cycle.
    ///
    /// `extenders` are not called, because an extender may reserve what it is asked about.
    pub(crate) async fn run(mut self, extenders: &[Extender]) -> Vec<SimulatedPlacement> {
        let mut pending = std::mem::take(&mut self.replacements);
        pending.sort_by_key(|pod| Reverse(pod.spec.as_ref().and_then(|s| s.priority).unwrap_or(0)));

        // As in the scheduling queue, a placement may satisfy the affinity of a pod that failed.
        let mut results = Vec::new();
        while !pending.is_empty() {
            let mut failed = Vec::new();
            for pod in &pending {
                let scheduled = self.schedule(pod);
                match scheduled.result {
                    ScheduleResult::Node(_) => results.push(scheduled),
                    ScheduleResult::Unschedulable(_) => failed.push(scheduled),
                }
                tokio::task::yield_now().await;
            }

            if failed.len() == pending.len() {
                results.append(&mut failed);
            }
            pending = failed.into_iter().map(|scheduled| scheduled.pod).collect();
        }

        results.sort_by_cached_key(|scheduled| pod_group_key(&scheduled.pod));
        for group in results.chunk_by_mut(|a, b| pod_group_key(&a.pod) == pod_group_key(&b.pod)) {
            self.cache.enforce_group_minimum(group);
        }

        let to_placement = |scheduled: &ScheduledPod| {
            let victims = self.victims.get(&scheduled.pod_info.key).cloned().unwrap_or_default();
            let Key { namespace, name } = scheduled.pod_info.key.clone();
            let outcome = Some(self.outcome(scheduled, extenders));
            SimulatedPlacement { namespace, name, victims, outcome }
        };
        results.iter().map(to_placement).collect()
    }

    /// Runs a scheduling cycle, and another one after the preemption that the first asks for.
    fn schedule(&mut self, pod: &Arc<Pod>) -> ScheduledPod {
        let scheduled = self.cache.schedule_one(pod.clone(), None);
        let ScheduleResult::Unschedulable(fit_error) = &scheduled.result else { return scheduled };
        let Some(preemption) = fit_error.preemptions.first() else { return scheduled };

        let victims = self.victims.entry(scheduled.pod_info.key.clone()).or_default();
        for victim in &preemption.victims {
            self.cache.snapshot.remove_pod(&victim.key);
            victims.push(victim.key.to_string());
        }

        self.cache.schedule_one(pod.clone(), None)
    }

    fn outcome(&self, scheduled: &ScheduledPod, extenders: &[Extender]) -> Outcome {
        let ScheduledPod { pod, pod_info, result } = scheduled;
        let scheduler = pod.spec.as_ref().and_then(|spec| spec.scheduler_name.as_deref());
        if self.cache.snapshot.profiles.get(scheduler).is_none() {
            let scheduler = scheduler.unwrap_or_default();
            return Outcome::Unknown(format!("it uses the scheduler {scheduler:?}"));
        }

        match result {
            ScheduleResult::Node(node) if extenders.iter().any(|e| e.is_interested(pod)) => {
                Outcome::Unknown(format!("it fits on {node}, but a scheduler extender decides"))
            }
            ScheduleResult::Node(node) => Outcome::Node(node.clone()),
            ScheduleResult::Unschedulable(fit_error) => Outcome::Unschedulable(
                self.describe_pinned_volume(pod_info).unwrap_or_else(|| summarize(fit_error)),
            ),
        }
    }

    /// Describes a volume of the pod that only cordoned nodes can access, if there is one.
    fn describe_pinned_volume(&self, pod_info: &PodInfo) -> Option<String> {
        let snapshot = &self.cache.snapshot;
        let is_cordoned =
            |node: &Node| node.spec.as_ref().is_some_and(|spec| spec.unschedulable == Some(true));

        pod_info.claim_keys().find_map(|claim| {
            let volume = &snapshot.storage.claims.get(&claim)?.volume;
            let affinity = snapshot.storage.volumes.get(volume)?.node_affinity.as_ref()?;
            let nodes = || snapshot.nodes().filter(|info| selector_matches(affinity, &info.node));

            let node = nodes().next()?.name();
            nodes()
                .all(|info| is_cordoned(&info.node))
                .then(|| format!("the volume of PVC {} is tied to node {node}", claim.name))
        })
    }
}

/// Returns the `FailedScheduling` message without the results of the PostFilter plugins.
fn summarize(fit_error: &FitError) -> String {
    fit_error.message.split(". ").next().unwrap_or_default().to_owned()
}

#[cfg(test)]
mod tests {
    use serde_json::{Value, json};

    use super::*;
    use crate::config::kube_scheduler::SchedulerConfiguration;
    use crate::framework::profile::Profiles;

    fn node(name: &str) -> Node {
        let node = json!({
            "metadata": {"name": name, "labels": {"host": name}},
            "status": {"allocatable": {"cpu": "4", "memory": "4Gi", "pods": "10"}},
        });
        client::json::from_value(node).unwrap()
    }

    /// Returns a pod whose `app` label is the first letter of its name.
    fn pod(name: &str, node: &str, cpu: &str, mut spec: Value) -> Pod {
        spec["nodeName"] = node.into();
        spec["containers"] = json!([{"name": "c", "resources": {"requests": {"cpu": cpu}}}]);
        let metadata =
            json!({"namespace": "ns", "name": name, "uid": name, "labels": {"app": &name[..1]}});
        client::json::from_value(json!({"metadata": metadata, "spec": spec})).unwrap()
    }

    fn affinity(kind: &str, app: &str) -> Value {
        let term = json!({"topologyKey": "host", "labelSelector": {"matchLabels": {"app": app}}});
        json!({"affinity": {kind: {"requiredDuringSchedulingIgnoredDuringExecution": [term]}}})
    }

    /// Drains n1 of the nodes n1 to n3, and returns one line per replacement, sorted by pod.
    async fn drain(pods: &[Pod]) -> Vec<String> {
        let backoff = SchedulerConfiguration::default().backoff;
        let mut cache = SchedulerCache::new(Profiles::named("default-scheduler"), backoff);
        for name in ["n1", "n2", "n3"] {
            cache.snapshot.upsert_node(Arc::new(node(name)));
        }
        for pod in pods {
            cache.pod_changed(&Key::from_meta(&pod.metadata), None, Some(&Arc::new(pod.clone())));
        }

        let mut simulation = DrainSimulation::new(cache);
        simulation.cordon(node("n1"));
        for pod in pods {
            if pod.spec.as_ref().unwrap().node_name.as_deref() == Some("n1") {
                simulation.evict(pod);
                simulation.replace(pod.clone());
            }
        }

        let mut placements = simulation.run(&[]).await;
        placements.sort_by_key(|placement| placement.name.clone());
        let describe = |placement: SimulatedPlacement| match placement.outcome.unwrap() {
            Outcome::Node(node) => [vec![node], placement.victims].concat().join(" "),
            Outcome::Unschedulable(reason) | Outcome::Unknown(reason) => reason,
        };
        placements.into_iter().map(describe).collect()
    }

    #[tokio::test]
    async fn earlier_replacements_consume_capacity() {
        let pods = ["a1", "a2", "a3"].map(|name| pod(name, "n1", "3", json!({})));
        let full = "0/3 nodes are available: 1 node(s) were unschedulable, 2 Insufficient cpu";
        assert_eq!(drain(&pods).await, ["n2", "n3", full]);
    }

    #[tokio::test]
    async fn earlier_replacements_count_for_anti_affinity() {
        let replica = |name, node| pod(name, node, "1", affinity("podAntiAffinity", "a"));
        let lines = drain(&[replica("a1", "n1"), replica("a2", "n1"), replica("a3", "n2")]).await;

        assert_eq!(lines[0], "n3");
        assert!(lines[1].contains("anti-affinity"), "{lines:?}");
    }

    #[tokio::test]
    async fn replacement_follows_a_later_one_that_it_has_affinity_to() {
        let follower = pod("a", "n1", "1", affinity("podAffinity", "b"));
        let leader = pod("b", "n1", "1", json!({"nodeSelector": {"host": "n3"}}));
        assert_eq!(drain(&[follower, leader]).await, ["n3", "n3"]);
    }

    #[tokio::test]
    async fn replacement_preempts_lower_priority() {
        let pods = [("a", "n1", 5), ("b", "n2", 9), ("c", "n3", 1)]
            .map(|(name, node, priority)| pod(name, node, "3", json!({"priority": priority})));
        assert_eq!(drain(&pods).await, ["n3 ns/c"]);
    }

    #[tokio::test]
    async fn pod_of_another_scheduler_is_not_predicted() {
        let pods = [pod("a", "n1", "1", json!({"schedulerName": "other"}))];
        assert_eq!(drain(&pods).await, ["it uses the scheduler \"other\""]);
    }
}
