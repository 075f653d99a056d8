//! What the scheduler has heard so far, and which waiting pods each piece of news concerns. Pure but for the lock that
//! its users put around it.

use std::collections::BTreeSet;
use std::sync::Arc;
use std::time::Duration;

use client::Key;
use k8s_openapi::api::core::v1::{
    Namespace, Node, PersistentVolume, PersistentVolumeClaim, Service,
};
use k8s_openapi::api::policy::v1::PodDisruptionBudget;
use k8s_openapi::api::resource::v1::{DeviceClass, ResourceClaim, ResourceSlice};
use k8s_openapi::api::storage::v1::{
    CSIDriver, CSINode, CSIStorageCapacity, StorageClass, VolumeAttachment,
};

use crate::algorithm::preemption::{Preemption, waits_for_victims};
use crate::algorithm::{Nowhere, Placement, Verdict, offer, place_judged};
use crate::framework::pod_info::{self, Ask, GROUP};
use crate::framework::profile::Profiles;
use crate::framework::slim_pod::Pod;
use crate::framework::snapshot::{Budget, Snapshot};
use crate::plugins::dynamic_resources::{Wish, wishes};
use crate::plugins::volume_binding::Step;
use crate::plugins::{Plugin, Plugins};
use crate::queue::{Backoff, Group, Queue};

/// Whom it concerns that a pod leaves a node.
const LEFT: Plugins = Plugins::of(&[
    Plugin::NodeResourcesFit,
    Plugin::NodePorts,
    Plugin::PodTopologySpread,
    Plugin::InterPodAffinity,
    Plugin::VolumeRestrictions,
    Plugin::NodeVolumeLimits,
]);
/// Whom it concerns that a pod comes to a node, or changes its labels.
const CAME: Plugins = Plugins::of(&[Plugin::PodTopologySpread, Plugin::InterPodAffinity]);
const FIT: Plugins = Plugins::of(&[Plugin::NodeResourcesFit]);
/// Whom a node's labels concern.
const LABELS: Plugins = Plugins::of(&[
    Plugin::NodeAffinity,
    Plugin::PodTopologySpread,
    Plugin::InterPodAffinity,
    Plugin::VolumeBinding,
    Plugin::VolumeZone,
    Plugin::DynamicResources,
]);
/// Whom its status does.
const STATUS: Plugins = Plugins::of(&[Plugin::NodeResourcesFit, Plugin::NodeDeclaredFeatures]);
/// Whom its taints do.
const TAINTS: Plugins =
    Plugins::of(&[Plugin::TaintToleration, Plugin::NodeUnschedulable, Plugin::PodTopologySpread]);

/// Whom claims, volumes and their classes concern.
const VOLUMES: Plugins = Plugins::of(&[
    Plugin::VolumeBinding,
    Plugin::VolumeRestrictions,
    Plugin::VolumeZone,
    Plugin::NodeVolumeLimits,
]);
const DEVICES: Plugins = Plugins::of(&[Plugin::DynamicResources]);
const LIMITS: Plugins = Plugins::of(&[Plugin::NodeVolumeLimits]);

/// The cluster and the pods that wait.
#[derive(Debug)]
pub struct World {
    /// Nodes and placed pods.
    pub snapshot: Snapshot,
    /// Waiting pods.
    pub queue: Queue,
    /// The number of the node that is looked at first.
    next: usize,
}

/// What becomes of a pod.
pub type Decided = (Ask, Arc<Pod>, Placement);

fn node_of(pod: &Pod) -> &str {
    pod.spec.as_ref().and_then(|s| s.node_name.as_deref()).unwrap_or_default()
}

fn nominated(pod: &Pod) -> &str {
    pod.status.as_ref().and_then(|s| s.nominated_node_name.as_deref()).unwrap_or_default()
}

fn ended(pod: &Pod) -> bool {
    let phase = pod.status.as_ref().and_then(|s| s.phase.as_deref());
    matches!(phase, Some("Succeeded" | "Failed"))
}

fn group(pod: &Pod) -> Option<Group> {
    let name = pod.metadata.labels.as_ref()?.get(GROUP)?;
    Some((pod.metadata.namespace.clone().unwrap_or_default(), name.clone()))
}

/// Whether the pod is one of a group.
#[must_use]
pub fn is_member(pod: &Pod) -> bool {
    pod.metadata.labels.as_ref().is_some_and(|labels| labels.contains_key(GROUP))
}

/// Pods as the queue gives them, a group at a time; the others come alone.
pub fn groups(pods: &[Arc<Pod>]) -> impl Iterator<Item = &[Arc<Pod>]> {
    pods.chunk_by(|one, next| is_member(one) && group(one) == group(next))
}

/// Whether anything that the snapshot holds of a placed pod differs.
fn seen_otherwise(old: &Pod, new: &Pod) -> bool {
    node_of(old) != node_of(new)
        || old.spec != new.spec
        || old.metadata.labels != new.metadata.labels
        || old.metadata.owner_references != new.metadata.owner_references
        || old.metadata.deletion_timestamp.is_some() != new.metadata.deletion_timestamp.is_some()
}

impl World {
    /// Nothing heard yet; pods that have one of these profiles are ours.
    #[must_use]
    pub fn new(profiles: Profiles, backoff: Backoff) -> Self {
        Self { snapshot: Snapshot::new(profiles), queue: Queue::new(backoff), next: 0 }
    }

    /// Whether the pod waits for us.
    #[must_use]
    pub fn waits(&self, pod: &Pod) -> bool {
        let spec = pod.spec.as_ref();
        node_of(pod).is_empty()
            && !ended(pod)
            && pod.metadata.deletion_timestamp.is_none()
            && self.snapshot.profiles.of(spec.and_then(|s| s.scheduler_name.as_deref())).is_some()
            && spec.and_then(|s| s.scheduling_gates.as_ref()).is_none_or(Vec::is_empty)
    }

    /// A pod is new, other than it was, or gone.
    pub fn pod_changed(&mut self, key: &Key, old: Option<&Pod>, new: Option<&Arc<Pod>>) {
        match new {
            Some(pod) if self.waits(pod) => {
                match nominated(pod) {
                    "" => self.snapshot.settle(key),
                    _ if self.snapshot.placed(key).is_some() => {}
                    node => {
                        let ask = self.snapshot.ask(pod);
                        self.snapshot.nominate(&ask, node);
                    }
                }
                if old.is_some_and(|old| !["", nominated(pod)].contains(&nominated(old))) {
                    // What was kept for it is for others again.
                    self.queue.changed(LEFT);
                }
                let devices = wishes(pod);
                // It waits behind the controller that makes its claims, without a word.
                if devices.contains(&Wish::Awaited) {
                    self.queue.remove(key);
                    return;
                }
                // A change of status alone, our own FailedScheduling for one, is no reason to try again.
                if old.is_none_or(|old| {
                    old.spec != pod.spec
                        || old.metadata.labels != pod.metadata.labels
                        || wishes(old) != devices
                }) {
                    let created = pod.metadata.creation_timestamp.as_ref();
                    let created_s = created.map_or(0, |t| t.0.as_second());
                    let priority = pod.spec.as_ref().and_then(|spec| spec.priority).unwrap_or(0);
                    self.queue.add(key, priority, created_s, group(pod));
                }
            }
            Some(pod) if !node_of(pod).is_empty() && !ended(pod) => {
                self.queue.remove(key);
                if old.is_none_or(|old| seen_otherwise(old, pod)) {
                    let ask = self.snapshot.ask(pod);
                    self.snapshot.settle(&ask.key);
                    self.snapshot.place(&ask, node_of(pod));
                    self.queue.changed(CAME);
                    // Less may be asked for than before.
                    if old.is_some_and(|old| !node_of(old).is_empty() && old.spec != pod.spec) {
                        self.queue.changed(FIT);
                    }
                }
            }
            _ => {
                self.queue.remove(key);
                self.snapshot.settle(key);
                let had_place = self.snapshot.forget(key).is_some();
                if had_place || old.is_some_and(|old| !nominated(old).is_empty()) {
                    self.queue.changed(LEFT);
                }
            }
        }
    }

    /// A node is new, other than it was, or gone.
    pub fn node_changed(&mut self, key: &Key, old: Option<&Node>, new: Option<&Arc<Node>>) {
        let Some(node) = new else {
            self.snapshot.remove_node(&key.name);
            self.queue.changed(CAME);
            return;
        };
        let status = |n: &Node| {
            n.status
                .as_ref()
                .map(|s| (s.allocatable.clone(), s.images.clone(), s.declared_features.clone()))
        };
        let Some(old) = old else {
            self.snapshot.put_node(node.clone());
            self.queue.changed(Plugins::ALL);
            return;
        };
        let labels = old.metadata.labels != node.metadata.labels;
        let (spec, status) = (old.spec != node.spec, status(old) != status(node));
        // Heartbeats change nothing that a pod could wait for.
        if labels || spec || status {
            self.snapshot.put_node(node.clone());
        }
        for (changed, whom) in [(labels, LABELS), (spec, TAINTS), (status, STATUS)] {
            if changed {
                self.queue.changed(whom);
            }
        }
    }

    /// A namespace is there or gone; affinity terms may select it by its labels.
    pub fn namespace_changed(&mut self, key: &Key, new: Option<&Namespace>) {
        let labels = new.map(|n| n.metadata.labels.clone().unwrap_or_default());
        let old = self.snapshot.namespaces.remove(&key.name);
        if old != labels {
            self.queue.changed(Plugins::of(&[Plugin::InterPodAffinity]));
        }
        if let Some(labels) = labels {
            self.snapshot.namespaces.insert(key.name.clone(), labels);
        }
    }

    /// A Service is there, has changed, or is gone.
    pub fn service_changed(&mut self, key: &Key, new: Option<&Service>) {
        let selectors = self.snapshot.services.entry(key.namespace.clone()).or_default();
        match new.and_then(|service| service.spec.as_ref()?.selector.clone()) {
            Some(selector) => selectors.insert(key.name.clone(), selector),
            None => selectors.remove(&key.name),
        };
        if selectors.is_empty() {
            self.snapshot.services.remove(&key.namespace);
        }
    }

    /// A disruption budget is there, has changed, or is gone.
    pub fn budget_changed(&mut self, key: &Key, new: Option<&PodDisruptionBudget>) {
        let Some(budget) = new else {
            self.snapshot.budgets.remove(key);
            return;
        };
        let status = budget.status.clone().unwrap_or_default();
        let selector = budget.spec.as_ref().and_then(|s| s.selector.as_ref());
        let disrupted: BTreeSet<String> =
            status.disrupted_pods.unwrap_or_default().into_keys().collect();
        let budget = Budget {
            namespace: key.namespace.clone(),
            selector: pod_info::selector(selector),
            allowed: status.disruptions_allowed.unwrap_or(0),
            disrupted,
        };
        self.snapshot.budgets.insert(key.clone(), budget);
    }

    /// A claim is there, has changed, or is gone.
    pub fn claim_changed(&mut self, key: &Key, new: Option<&PersistentVolumeClaim>) {
        self.snapshot.storage.claim_changed(key, new);
        self.queue.changed(VOLUMES);
    }

    /// A volume is there, has changed, or is gone.
    pub fn volume_changed(&mut self, key: &Key, new: Option<&PersistentVolume>) {
        self.snapshot.storage.volume_changed(&key.name, new);
        self.queue.changed(VOLUMES);
    }

    /// A storage class is there, has changed, or is gone.
    pub fn class_changed(&mut self, key: &Key, new: Option<&StorageClass>) {
        self.snapshot.storage.class_changed(&key.name, new);
        self.queue.changed(VOLUMES);
    }

    /// A driver is there, has changed, or is gone.
    pub fn driver_changed(&mut self, key: &Key, new: Option<&CSIDriver>) {
        self.snapshot.storage.driver_changed(&key.name, new);
        self.queue.changed(VOLUMES);
    }

    /// A driver has more or less room somewhere.
    pub fn room_changed(&mut self, key: &Key, new: Option<&CSIStorageCapacity>) {
        self.snapshot.storage.room_changed(key, new);
        self.queue.changed(VOLUMES);
    }

    /// The drivers of a node can do more or less than before.
    pub fn drivers_changed(&mut self, key: &Key, new: Option<&CSINode>) {
        self.snapshot.attachments.node_changed(&key.name, new);
        self.queue.changed(LIMITS);
    }

    /// A volume is attached to a node, or no longer.
    pub fn attachment_changed(&mut self, key: &Key, new: Option<&VolumeAttachment>) {
        self.snapshot.attachments.attachment_changed(&key.name, new);
        if new.is_none() {
            self.queue.changed(LIMITS);
        }
    }

    /// A claim of devices is there, has changed, or is gone.
    pub fn device_claim_changed(&mut self, key: &Key, new: Option<&Arc<ResourceClaim>>) {
        self.snapshot.devices.claim_changed(key, new);
        self.queue.changed(DEVICES);
    }

    /// A class of devices is there, has changed, or is gone.
    pub fn device_class_changed(&mut self, key: &Key, new: Option<&Arc<DeviceClass>>) {
        self.snapshot.devices.class_changed(&key.name, new);
        // It may stand for an extended resource.
        self.queue.changed(DEVICES.and(FIT));
    }

    /// A slice of devices is there, has changed, or is gone.
    pub fn device_slice_changed(&mut self, key: &Key, new: Option<&Arc<ResourceSlice>>) {
        self.snapshot.devices.slice_changed(&key.name, new);
        self.queue.changed(DEVICES);
    }

    /// A pod does not get the place that was decided for it.
    fn take_back(&mut self, ask: &Ask) {
        self.snapshot.forget(&ask.key);
        self.snapshot.devices.give_back(ask);
    }

    /// Nobody has said that a pod was bound. It may be nevertheless: then it has been seen so, or will be.
    pub fn not_bound(&mut self, ask: &Ask, now: Duration) {
        if self.queue.contains(&ask.key) || self.snapshot.placed(&ask.key).is_none() {
            self.take_back(ask);
            self.queue.fail(&ask.key, now);
            self.queue.changed(LEFT);
        }
    }

    /// Takes its place from a pod that waits there for volumes or devices; false if it is no such pod.
    pub fn release(&mut self, pod: &Pod, now: Duration) -> bool {
        let ask = self.snapshot.ask(pod);
        let is_held = self.queue.is_idle(&ask.key);
        if is_held {
            self.not_bound(&ask, now);
        }
        is_held
    }

    /// What is to be written before this pod can be bound to the node it was placed on.
    #[must_use]
    pub fn steps(&self, ask: &Ask, node: &str) -> Vec<Step> {
        let state = self.snapshot.number(node).and_then(|id| self.snapshot.node(id));
        state.map(|state| self.snapshot.storage.steps(ask, &state.node)).unwrap_or_default()
    }

    /// Decides for these pods; what is placed counts from now on, and for the next of them.
    pub fn decide(&mut self, pods: Vec<Arc<Pod>>) -> Vec<Decided> {
        let mut decided = Vec::with_capacity(pods.len());
        for together in groups(&pods) {
            let first = decided.len();
            decided.extend(together.iter().map(|pod| self.decide_one(pod.clone(), None)));
            self.all_or_none(&mut decided[first..]);
        }
        decided
    }

    /// The nodes that extenders are to be asked about.
    pub fn offer(&mut self, pod: &Pod) -> Vec<String> {
        let ask = self.snapshot.ask(pod);
        self.snapshot.without(&ask, |snapshot, _| offer(&ask, snapshot, self.next))
    }

    /// Decides for one pod, with what extenders said if they were asked.
    pub fn decide_one(&mut self, pod: Arc<Pod>, verdict: Option<&Verdict>) -> Decided {
        let mut ask = self.snapshot.ask(&pod);
        let held = self.snapshot.forget(&ask.key);
        if let Some(held) = &held {
            ask.held = true;
            if !self.snapshot.storage.was_refused(&ask) {
                ask.nominated.clone_from(&held.node);
            }
        }
        let (mut placement, next) = place_judged(&ask, &self.snapshot, self.next, verdict);
        self.next = next;
        if held.is_some_and(|held| !matches!(&placement, Placement::Node(n) if *n == held.node)) {
            self.queue.changed(LEFT);
        }
        match &mut placement {
            Placement::Node(node) => {
                self.snapshot.settle(&ask.key);
                self.snapshot.place(&ask, node);
                if !ask.devices.is_empty() {
                    let id = self.snapshot.number(node);
                    let object = id.and_then(|id| self.snapshot.node(id)).map(|n| n.node.clone());
                    object.iter().for_each(|node| self.snapshot.devices.take(&ask, node));
                }
            }
            Placement::Nowhere(nowhere) => {
                // Others of this round must not take what is made free for it.
                if let Some(preemption) = nowhere.preemptions.first() {
                    self.snapshot.nominate(&ask, &preemption.node);
                }
            }
        }
        (ask, pod, placement)
    }

    /// Takes back what was decided for the pods of one group if too few have places. They preempt only if that gives them enough.
    pub fn all_or_none(&mut self, decided: &mut [Decided]) {
        let Some((namespace, name)) = decided.first().and_then(|(_, pod, _)| group(pod)) else {
            return;
        };
        let member = |shape: &pod_info::Shape| {
            shape.namespace == namespace && shape.labels.get(GROUP) == Some(&name) && !shape.leaving
        };
        let classes = self.snapshot.classes().filter(|class| member(&class.shape));
        let found: usize = classes.flat_map(|c| c.on.values()).map(|n| *n as usize).sum();
        let least = decided.iter().filter_map(|(ask, ..)| Some(ask.group.as_ref()?.1)).max();
        let Some(least) = least.filter(|least| found < *least) else { return };
        let makes_room = |(ask, _, placement): &Decided| match placement {
            Placement::Node(_) => None,
            Placement::Nowhere(nowhere) => {
                Some(!nowhere.preemptions.is_empty() || waits_for_victims(ask, &self.snapshot))
            }
        };
        let refused: Vec<bool> = decided.iter().filter_map(makes_room).collect();
        let has_hope = found + refused.iter().filter(|makes_room| **makes_room).count() >= least;
        let pods = found + refused.len();
        for (ask, _, placement) in decided {
            // A place that one has is kept while the others' victims go, as if it had victims of its own.
            let kept = match placement {
                Placement::Node(node) if has_hope => node.clone(),
                _ => String::new(),
            };
            let (mut by, message) = match placement {
                Placement::Nowhere(nowhere) if has_hope => {
                    nowhere.by.insert(Plugin::Group);
                    continue;
                }
                Placement::Nowhere(nowhere) => (nowhere.by, nowhere.message.clone()),
                Placement::Node(_) if pods < least => (
                    Plugins::default(),
                    format!("pod group {name:?} needs {least} pods and has {pods}."),
                ),
                Placement::Node(_) => (
                    Plugins::ALL,
                    format!("pod group {name:?} needs places for {least} pods and finds {found}."),
                ),
            };
            by.insert(Plugin::Group);
            self.take_back(ask);
            // It may have been deleted while extenders were asked.
            if self.queue.contains(&ask.key) {
                self.snapshot.nominate(ask, &kept);
            }
            let kept = Preemption { node: kept, victims: Vec::new(), violations: 0 };
            let preemptions = Vec::from_iter(Some(kept).filter(|kept| !kept.node.is_empty()));
            let nowhere = Nowhere { message, by, preemptions, release: None };
            *placement = Placement::Nowhere(nowhere);
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use serde_json::{Value, json};

    fn world(nodes: usize) -> World {
        let mut world = World::new(Profiles::default(), Backoff::default());
        for i in 0..nodes {
            let node: Node = serde_json::from_value(json!({
                "metadata": {"name": format!("n{i}"), "labels": {pod_info::HOSTNAME: format!("n{i}")}},
                "status": {"allocatable": {"cpu": "1", "memory": "1Gi", "pods": "10"}}
            }))
            .unwrap();
            world.node_changed(&Key::of(&node.metadata), None, Some(&Arc::new(node)));
        }
        world
    }

    fn member(name: &str, least: &str) -> Arc<Pod> {
        let pod = json!({
            "metadata": {"name": name, "namespace": "ns", "labels": {GROUP: "g", pod_info::GROUP_MIN: least}},
            "spec": {"containers": [{"name": "c", "resources": {"requests": {"cpu": "1"}}}]}
        });
        Arc::new(serde_json::from_value(pod).unwrap())
    }

    fn placed(decided: &[Decided]) -> usize {
        decided.iter().filter(|d| matches!(d.2, Placement::Node(_))).count()
    }

    #[test]
    fn a_group_is_placed_whole_or_not_at_all() {
        let mut two = world(2);
        let pods = || vec![member("a", "3"), member("b", "3"), member("c", "3")];
        assert_eq!(placed(&two.decide(pods())), 0);
        assert_eq!(two.snapshot.nodes().map(|(_, n)| n.pods.len()).sum::<usize>(), 0);
        assert_eq!(placed(&world(3).decide(pods())), 3);
    }

    fn pod(name: &str, priority: i32, labels: Value, mut spec: Value) -> Arc<Pod> {
        (spec["priority"], spec["containers"]) = (priority.into(), json!([{"name": "c"}]));
        let pod =
            json!({"metadata": {"name": name, "namespace": "ns", "labels": labels}, "spec": spec});
        Arc::new(serde_json::from_value(pod).unwrap())
    }

    fn shy(name: &str, priority: i32) -> Arc<Pod> {
        let term = json!({"topologyKey": pod_info::HOSTNAME, "labelSelector": {}});
        let anti = json!({"requiredDuringSchedulingIgnoredDuringExecution": [term]});
        pod(name, priority, json!({}), json!({"affinity": {"podAntiAffinity": anti}}))
    }

    #[test]
    fn a_pod_that_waits_for_its_volume_keeps_others_away_but_not_itself() {
        let mut world = world(1);
        world.decide_one(shy("a", 0), None);
        assert_eq!(placed(&world.decide(vec![shy("b", 0)])), 0);
        assert_eq!(world.offer(&shy("a", 0)), ["n0"]);
        assert_eq!(placed(&world.decide(vec![shy("b", 0)])), 0);
        assert_eq!(placed(&world.decide(vec![shy("a", 0)])), 1);
    }

    #[test]
    fn the_successor_of_a_victim_does_not_take_its_place() {
        let mut world = world(1);
        let low = |name| pod(name, 0, json!({}), json!({}));
        assert_eq!(placed(&world.decide(vec![low("victim"), shy("high", 1)])), 1);
        world.snapshot.forget(&Key::new("ns", "victim"));
        assert_eq!(placed(&world.decide(vec![low("successor")])), 0);
        assert_eq!(placed(&world.decide(vec![shy("high", 1)])), 1);
    }

    #[test]
    fn a_group_preempts_only_if_that_gives_it_enough() {
        for (nodes, victims) in [(1, 0), (2, 2)] {
            let mut world = world(nodes);
            let with = |pod: Arc<Pod>, priority| {
                let mut pod = Arc::unwrap_or_clone(pod);
                pod.spec.as_mut().unwrap().priority = Some(priority);
                pod.metadata.labels.take_if(|_| priority == 0);
                Arc::new(pod)
            };
            world.decide(vec![with(member("x", ""), 0), with(member("y", ""), 0)]);
            let decided = world.decide(vec![with(member("a", "2"), 1), with(member("b", "2"), 1)]);
            let going = decided.iter().filter_map(|(.., placement)| match placement {
                Placement::Nowhere(nowhere) => Some(&nowhere.preemptions.first()?.victims[0].key),
                Placement::Node(_) => panic!("placed"),
            });
            assert_eq!(going.collect::<BTreeSet<_>>().len(), victims);
        }
    }

    #[test]
    fn a_group_has_its_turn_before_less_important_pods() {
        let mut world = world(1);
        let mut single = Arc::unwrap_or_clone(member("single", ""));
        single.metadata.labels = None;
        let decided = world.decide(vec![member("a", "1"), Arc::new(single)]);
        assert_eq!((decided[0].0.key.name.as_str(), placed(&decided[..1])), ("a", 1));
    }

    #[test]
    fn a_group_waits_for_its_pods() {
        let mut world = world(3);
        let decided = world.decide(vec![member("a", "2")]);
        let Placement::Nowhere(nowhere) = &decided[0].2 else { panic!("placed") };
        assert_eq!(nowhere.message, "pod group \"g\" needs 2 pods and has 1.");
        assert_eq!(placed(&world.decide(vec![member("a", "2"), member("b", "2")])), 2);
        // One that comes later finds the others there.
        assert_eq!(placed(&world.decide(vec![member("c", "2")])), 1);
    }

    #[test]
    fn a_gated_pod_and_another_scheduler_s_do_not_wait() {
        let world = world(0);
        let pod = |spec| serde_json::from_value(json!({"metadata": {}, "spec": spec})).unwrap();
        assert!(world.waits(&pod(json!({"containers": []}))));
        let gates = json!({"containers": [], "schedulingGates": [{"name": "g"}]});
        assert!(!world.waits(&pod(gates)));
        assert!(!world.waits(&pod(json!({"containers": [], "schedulerName": "other"}))));
        assert!(!world.waits(&pod(json!({"containers": [], "nodeName": "n"}))));
    }

    proptest::proptest! {
        #[test]
        fn no_group_is_placed_below_its_minimum(nodes in 0..5_usize, pods in 1..5_usize, least in 1..5_usize) {
            let members = (0..pods).map(|i| member(&i.to_string(), &least.to_string())).collect();
            let room = nodes.min(pods);
            assert_eq!(placed(&world(nodes).decide(members)), if room < least { 0 } else { room });
        }

        #[test]
        fn pods_without_gates_are_taken_by_priority(pods: Vec<(i8, bool)>) {
            let mut world = world(0);
            for (i, (priority, gated)) in pods.iter().enumerate() {
                let gates = if *gated { json!([{"name": "g"}]) } else { json!([]) };
                let pod: Pod = serde_json::from_value(json!({"spec": {"priority": priority, "schedulingGates": gates}})).unwrap();
                world.pod_changed(&Key::new("ns", i.to_string()), None, Some(&Arc::new(pod)));
            }
            let taken = world.queue.take(Duration::from_secs(1), pods.len());
            let taken: Vec<_> = taken.iter().rev().map(|key| pods[key.name.parse::<usize>().unwrap()]).collect();
            let mut open: Vec<_> = pods.iter().copied().filter(|(_, gated)| !*gated).collect();
            open.sort_unstable();
            assert_eq!(taken, open);
        }
    }
}
