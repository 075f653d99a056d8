//! The scheduler cache: applies informer events to the snapshot, requeues the pods that each event
//! may make schedulable, and assumes the results of scheduling cycles. It does no I/O, and callers
//! provide the lock.
//!
//! Upstream: `pkg/scheduler/backend/cache` and the plugins' `EventsToRegister`.

use std::collections::BTreeSet;
use std::sync::{Arc, Weak};
use std::time::Duration;

use client::Key;
use collect_btree::CollectBTree as _;
use k8s_openapi::api::core::v1::{
    Namespace, Node, PersistentVolume, PersistentVolumeClaim, Service,
};
use k8s_openapi::api::policy::v1::PodDisruptionBudget;
use k8s_openapi::api::resource::v1::{DeviceClass, DeviceTaintRule, ResourceClaim, ResourceSlice};
use k8s_openapi::api::storage::v1::{
    CSIDriver, CSINode, CSIStorageCapacity, StorageClass, VolumeAttachment,
};
use parking_lot::Mutex;

use crate::algorithm::{
    ExtenderResult, FitError, ScheduleResult, SchedulingAttempt, feasible_node_names,
    schedule_pod_with_extenders,
};
use crate::framework::plugin_names::{Plugin, PluginSet};
use crate::framework::pod_claims::{PodClaim, pod_claims};
use crate::framework::pod_info::{self, POD_GROUP_LABEL, PodInfo};
use crate::framework::profile::Profiles;
use crate::framework::slim_pod::Pod;
use crate::framework::snapshot::{PdbInfo, Snapshot};
use crate::plugins::default_preemption::{PreemptionCandidate, has_terminating_victims};
use crate::plugins::dynamic_resources;
use crate::plugins::volume_binding::{self, BindingAction};
use crate::queue::{Backoff, SchedulingQueue};

/// The plugins affected when a pod leaves a node.
const ON_POD_REMOVED: PluginSet = PluginSet::from_slice(&[
    Plugin::NodeResourcesFit,
    Plugin::NodePorts,
    Plugin::PodTopologySpread,
    Plugin::InterPodAffinity,
    Plugin::VolumeRestrictions,
    Plugin::NodeVolumeLimits,
]);

/// The plugins affected when a pod is assigned to a node or its labels change.
const ON_POD_ASSIGNED: PluginSet =
    PluginSet::from_slice(&[Plugin::PodTopologySpread, Plugin::InterPodAffinity]);
const ON_RESOURCES_CHANGED: PluginSet = PluginSet::from_slice(&[Plugin::NodeResourcesFit]);

/// The plugins affected by a change to a node's labels.
const ON_NODE_LABELS_CHANGED: PluginSet = PluginSet::from_slice(&[
    Plugin::NodeAffinity,
    Plugin::PodTopologySpread,
    Plugin::InterPodAffinity,
    Plugin::VolumeBinding,
    Plugin::VolumeZone,
    Plugin::DynamicResources,
]);

/// The plugins affected by a change to a node's status.
const ON_NODE_STATUS_CHANGED: PluginSet =
    PluginSet::from_slice(&[Plugin::NodeResourcesFit, Plugin::NodeDeclaredFeatures]);

/// The plugins affected by a change to a node's taints or cordon.
const ON_NODE_TAINTS_CHANGED: PluginSet = PluginSet::from_slice(&[
    Plugin::TaintToleration,
    Plugin::NodeUnschedulable,
    Plugin::PodTopologySpread,
]);

/// The plugins affected by changes to claims, volumes and storage classes.
const ON_STORAGE_CHANGED: PluginSet = PluginSet::from_slice(&[
    Plugin::VolumeBinding,
    Plugin::VolumeRestrictions,
    Plugin::VolumeZone,
    Plugin::NodeVolumeLimits,
]);
const ON_DEVICES_CHANGED: PluginSet = PluginSet::from_slice(&[Plugin::DynamicResources]);
const ON_ATTACHMENTS_CHANGED: PluginSet = PluginSet::from_slice(&[Plugin::NodeVolumeLimits]);

/// The scheduler's mutable state: the cluster snapshot and the scheduling queue.
#[derive(Debug)]
pub struct SchedulerCache {
    /// The nodes and their assigned pods.
    pub snapshot: Snapshot,
    /// The pending pods.
    pub queue: SchedulingQueue,
    /// The node index at which the next search for feasible nodes starts.
    next_start_index: usize,
}

/// A pod and the result of its scheduling cycle.
#[derive(Debug)]
pub struct ScheduledPod {
    /// The pod's parsed requirements.
    pub pod_info: PodInfo,
    /// The pod.
    pub pod: Arc<Pod>,
    /// The selected node, or why there is none.
    pub result: ScheduleResult,
}

/// Gives the explain server access to the scheduling loop's cache while this instance is the
/// leader.
#[derive(Debug, Clone, Default)]
pub(crate) struct LeaderCache(Arc<Mutex<Weak<Mutex<SchedulerCache>>>>);

impl LeaderCache {
    /// Makes `cache` available until the scheduling loop drops it.
    pub(crate) fn publish(&self, cache: &Arc<Mutex<SchedulerCache>>) {
        *self.0.lock() = Arc::downgrade(cache);
    }

    /// Returns the cache, or `None` on a standby instance.
    pub(crate) fn get(&self) -> Option<Arc<Mutex<SchedulerCache>>> {
        self.0.lock().upgrade()
    }
}

fn node_name(pod: &Pod) -> &str {
    pod.spec.as_ref().and_then(|s| s.node_name.as_deref()).unwrap_or_default()
}

fn nominated_node_name(pod: &Pod) -> &str {
    pod.status.as_ref().and_then(|s| s.nominated_node_name.as_deref()).unwrap_or_default()
}

fn is_terminal(pod: &Pod) -> bool {
    let phase = pod.status.as_ref().and_then(|s| s.phase.as_deref());
    matches!(phase, Some("Succeeded" | "Failed"))
}

pub(crate) fn pod_group_key(pod: &Pod) -> Option<Key> {
    let name = pod.metadata.labels.as_ref()?.get(POD_GROUP_LABEL)?;
    Some(Key::new(pod.metadata.namespace.clone().unwrap_or_default(), name.clone()))
}

/// Returns the span that one scheduling cycle runs in.
pub(crate) fn scheduling_cycle_span(pod: &Pod) -> tracing::Span {
    tracing::info_span!("scheduling_cycle", pod = %Key::from_meta(&pod.metadata))
}

/// Returns whether the pod belongs to a pod group.
#[must_use]
pub fn is_group_member(pod: &Pod) -> bool {
    pod.metadata.labels.as_ref().is_some_and(|labels| labels.contains_key(POD_GROUP_LABEL))
}

/// Splits a popped batch into runs of one pod group each. A pod without a group forms its own run.
pub fn split_by_group(pods: &[Arc<Pod>]) -> impl Iterator<Item = &[Arc<Pod>]> {
    pods.chunk_by(|pod, next| is_group_member(pod) && pod_group_key(pod) == pod_group_key(next))
}

/// Returns whether an update to an assigned pod changes anything that the snapshot stores.
fn needs_snapshot_update(old: &Pod, new: &Pod) -> bool {
    node_name(old) != node_name(new)
        || old.spec != new.spec
        || old.metadata.labels != new.metadata.labels
        || old.metadata.owner_references != new.metadata.owner_references
        || old.metadata.deletion_timestamp.is_some() != new.metadata.deletion_timestamp.is_some()
}

impl SchedulerCache {
    /// Creates an empty cache that schedules the pods of these profiles.
    #[must_use]
    pub fn new(profiles: Profiles, backoff: Backoff) -> Self {
        Self {
            snapshot: Snapshot::new(profiles),
            queue: SchedulingQueue::new(backoff),
            next_start_index: 0,
        }
    }

    /// Returns whether the pod is pending and this scheduler should schedule it. Includes the
    /// SchedulingGates plugin: a gated pod is not enqueued.
    #[must_use]
    pub fn should_schedule(&self, pod: &Pod) -> bool {
        let spec = pod.spec.as_ref();
        node_name(pod).is_empty()
            && !is_terminal(pod)
            && pod.metadata.deletion_timestamp.is_none()
            && self.snapshot.profiles.get(spec.and_then(|s| s.scheduler_name.as_deref())).is_some()
            && spec.and_then(|s| s.scheduling_gates.as_ref()).is_none_or(Vec::is_empty)
    }

    /// Handles a pod add, update or delete.
    pub fn pod_changed(&mut self, key: &Key, old: Option<&Pod>, new: Option<&Arc<Pod>>) {
        match new {
            Some(pod) if self.should_schedule(pod) => self.pending_pod_changed(key, old, pod),
            Some(pod) if !node_name(pod).is_empty() && !is_terminal(pod) => {
                self.assigned_pod_changed(key, old, pod)
            }
            _ => self.pod_removed(key, old),
        }
    }

    fn pending_pod_changed(&mut self, key: &Key, old: Option<&Pod>, pod: &Pod) {
        match nominated_node_name(pod) {
            "" => self.snapshot.clear_nomination(key),
            _ if self.snapshot.assigned_pod(key).is_some() => {}
            node => {
                let pod_info = self.snapshot.pod_info(pod);
                self.snapshot.nominate(&pod_info, node);
            }
        }

        if old
            .is_some_and(|old| !["", nominated_node_name(pod)].contains(&nominated_node_name(old)))
        {
            // The resources reserved by the old nomination are available again.
            self.queue.move_on_event(ON_POD_REMOVED);
        }

        let claims = pod_claims(pod);

        // DynamicResources PreEnqueue: the pod stays out of the queue, without an event,
        // until its claims are created.
        if claims.contains(&PodClaim::NotCreated) {
            self.queue.remove(key);
            return;
        }

        // A status-only update, such as the scheduler's own `PodScheduled` condition, does
        // not warrant a retry.
        if old.is_none_or(|old| {
            old.spec != pod.spec
                || old.metadata.labels != pod.metadata.labels
                || pod_claims(old) != claims
        }) {
            let created = pod.metadata.creation_timestamp.as_ref();
            let created_seconds = created.map_or(0, |t| t.0.as_second());
            let priority = pod.spec.as_ref().and_then(|spec| spec.priority).unwrap_or(0);
            self.queue.add(key, priority, created_seconds, pod_group_key(pod));
        }
    }

    fn assigned_pod_changed(&mut self, key: &Key, old: Option<&Pod>, pod: &Pod) {
        self.queue.remove(key);
        if old.is_none_or(|old| needs_snapshot_update(old, pod)) {
            let pod_info = self.snapshot.pod_info(pod);
            self.snapshot.clear_nomination(&pod_info.key);
            self.snapshot.add_pod(&pod_info, node_name(pod));
            self.queue.move_on_event(ON_POD_ASSIGNED);

            // An in-place resize may have lowered the requests.
            if old.is_some_and(|old| !node_name(old).is_empty() && old.spec != pod.spec) {
                self.queue.move_on_event(ON_RESOURCES_CHANGED);
            }
        }
    }

    /// Forgets a pod that was deleted, has terminated, or is not this scheduler's to schedule.
    fn pod_removed(&mut self, key: &Key, old: Option<&Pod>) {
        self.queue.remove(key);
        self.snapshot.clear_nomination(key);

        let was_assigned = self.snapshot.remove_pod(key).is_some();
        if was_assigned || old.is_some_and(|old| !nominated_node_name(old).is_empty()) {
            self.queue.move_on_event(ON_POD_REMOVED);
        }
    }

    /// Handles a node add, update or delete.
    pub fn node_changed(&mut self, key: &Key, old: Option<&Node>, new: Option<&Arc<Node>>) {
        let Some(node) = new else {
            self.snapshot.remove_node(&key.name);
            self.queue.move_on_event(ON_POD_ASSIGNED);
            return;
        };

        let status = |n: &Node| {
            n.status
                .as_ref()
                .map(|s| (s.allocatable.clone(), s.images.clone(), s.declared_features.clone()))
        };

        let Some(old) = old else {
            self.snapshot.upsert_node(node.clone());
            self.queue.move_on_event(PluginSet::ALL);
            return;
        };

        let labels_changed = old.metadata.labels != node.metadata.labels;
        let spec_changed = old.spec != node.spec;
        let status = status(old) != status(node);

        // Ignore heartbeats, which cannot make a pod schedulable.
        if labels_changed || spec_changed || status {
            self.snapshot.upsert_node(node.clone());
        }

        for (changed, affected) in [
            (labels_changed, ON_NODE_LABELS_CHANGED),
            (spec_changed, ON_NODE_TAINTS_CHANGED),
            (status, ON_NODE_STATUS_CHANGED),
        ] {
            if changed {
                self.queue.move_on_event(affected);
            }
        }
    }

    /// Handles a namespace event. Affinity terms may select namespaces by label.
    pub fn namespace_changed(&mut self, key: &Key, new: Option<&Namespace>) {
        let labels = new.map(|n| n.metadata.labels.clone().unwrap_or_default());
        let old = self.snapshot.namespaces.remove(&key.name);
        if old != labels {
            self.queue.move_on_event(PluginSet::from_slice(&[Plugin::InterPodAffinity]));
        }
        if let Some(labels) = labels {
            self.snapshot.namespaces.insert(key.name.clone(), labels);
        }
    }

    /// Handles a Service event. Service selectors determine default spread constraints.
    pub fn service_changed(&mut self, key: &Key, new: Option<&Service>) {
        let selector = new.and_then(|service| service.spec.as_ref()?.selector.clone());
        self.snapshot.services.update(key, selector);
    }

    /// Handles a PodDisruptionBudget event.
    pub fn pdb_changed(&mut self, key: &Key, new: Option<&PodDisruptionBudget>) {
        let Some(pdb) = new else {
            self.snapshot.pdbs.remove(key);
            return;
        };

        let status = pdb.status.clone().unwrap_or_default();
        let selector = pdb.spec.as_ref().and_then(|s| s.selector.as_ref());
        let disrupted: BTreeSet<String> =
            status.disrupted_pods.unwrap_or_default().into_keys().collect_set();

        let pdb = PdbInfo {
            namespace: key.namespace.clone(),
            selector: pod_info::convert_selector(selector),
            disruptions_allowed: status.disruptions_allowed.unwrap_or(0),
            disrupted_pods: disrupted,
        };
        self.snapshot.pdbs.insert(key.clone(), pdb);
    }

    /// Handles a PersistentVolumeClaim event.
    pub fn claim_changed(&mut self, key: &Key, new: Option<&PersistentVolumeClaim>) {
        self.snapshot.storage.update_claim(key, new);
        self.queue.move_on_event(ON_STORAGE_CHANGED);
    }

    /// Handles a PersistentVolume event.
    pub fn volume_changed(&mut self, key: &Key, new: Option<&PersistentVolume>) {
        self.snapshot.storage.update_volume(&key.name, new);
        self.queue.move_on_event(ON_STORAGE_CHANGED);
    }

    /// Handles a StorageClass event.
    pub fn storage_class_changed(&mut self, key: &Key, new: Option<&StorageClass>) {
        self.snapshot.storage.update_class(&key.name, new);
        self.queue.move_on_event(ON_STORAGE_CHANGED);
    }

    /// Handles a CSIDriver event.
    pub fn driver_changed(&mut self, key: &Key, new: Option<&CSIDriver>) {
        self.snapshot.storage.update_driver(&key.name, new);
        self.queue.move_on_event(ON_STORAGE_CHANGED.union(ON_ATTACHMENTS_CHANGED));
    }

    /// Handles a CSIStorageCapacity event.
    pub fn storage_capacity_changed(&mut self, key: &Key, new: Option<&CSIStorageCapacity>) {
        self.snapshot.storage.update_capacity(key, new);
        self.queue.move_on_event(ON_STORAGE_CHANGED);
    }

    /// Handles a CSINode event.
    pub fn csi_node_changed(&mut self, key: &Key, new: Option<&CSINode>) {
        self.snapshot.storage.update_csi_node(&key.name, new);
        self.queue.move_on_event(ON_ATTACHMENTS_CHANGED);
    }

    /// Handles a VolumeAttachment event.
    pub fn attachment_changed(&mut self, key: &Key, new: Option<&VolumeAttachment>) {
        self.snapshot.storage.update_attachment(&key.name, new);
        if new.is_none() {
            self.queue.move_on_event(ON_ATTACHMENTS_CHANGED);
        }
    }

    /// Handles a ResourceClaim event.
    pub fn resource_claim_changed(&mut self, key: &Key, new: Option<&Arc<ResourceClaim>>) {
        self.snapshot.devices.update_claim(key, new);
        self.queue.move_on_event(ON_DEVICES_CHANGED);
    }

    /// Handles a DeviceClass event.
    pub fn device_class_changed(&mut self, key: &Key, new: Option<&Arc<DeviceClass>>) {
        self.snapshot.devices.update_class(&key.name, new);
        // The class may back an extended resource.
        self.queue.move_on_event(ON_DEVICES_CHANGED.union(ON_RESOURCES_CHANGED));
    }

    /// Handles a DeviceTaintRule event.
    pub fn taint_rule_changed(&mut self, key: &Key, new: Option<&Arc<DeviceTaintRule>>) {
        let rules = &mut self.snapshot.devices.taint_rules;
        rules.remove(&key.name);
        rules.extend(new.map(|rule| (key.name.clone(), rule.clone())));
        self.queue.move_on_event(ON_DEVICES_CHANGED);
    }

    /// Handles a ResourceSlice event.
    pub fn resource_slice_changed(&mut self, key: &Key, new: Option<&Arc<ResourceSlice>>) {
        self.snapshot.devices.update_slice(&key.name, new);
        self.queue.move_on_event(ON_DEVICES_CHANGED);
    }

    /// Reverts an assumed pod and its assumed device allocations.
    fn unreserve(&mut self, pod_info: &PodInfo) {
        self.snapshot.remove_pod(&pod_info.key);
        dynamic_resources::unreserve(&mut self.snapshot.devices, pod_info);
    }

    /// Reverts and requeues a pod whose binding was not confirmed.
    ///
    /// The binding may have succeeded anyway. In that case the informer has reported it already, or
    /// will.
    pub fn handle_bind_failure(&mut self, pod_info: &PodInfo, now: Duration) {
        if self.queue.contains(&pod_info.key) || self.snapshot.assigned_pod(&pod_info.key).is_none()
        {
            self.unreserve(pod_info);
            self.queue.add_backoff(&pod_info.key, now);
            self.queue.move_on_event(ON_POD_REMOVED);
        }
    }

    /// Reverts and requeues a pod that is assumed on a node while it waits for volumes or devices.
    /// Returns `false` for any other pod.
    pub fn release_waiting_pod(&mut self, pod: &Pod, now: Duration) -> bool {
        let pod_info = self.snapshot.pod_info(pod);
        let is_waiting = self.queue.is_idle(&pod_info.key);
        if is_waiting {
            self.handle_bind_failure(&pod_info, now);
        }

        is_waiting
    }

    /// Returns the volume binding actions needed before the pod can be bound to its assumed node.
    #[must_use]
    pub fn volume_binding_actions(&self, pod_info: &PodInfo, node: &str) -> Vec<BindingAction> {
        let Some(node) = self.snapshot.node_by_name(node) else { return Vec::new() };
        volume_binding::binding_actions(&self.snapshot.storage, pod_info, &node.node)
    }

    /// Schedules the pods in order. Each result is assumed immediately, so later pods see it.
    pub fn schedule_batch(&mut self, pods: Vec<Arc<Pod>>) -> Vec<ScheduledPod> {
        self.schedule_batch_with(pods, || {})
    }

    /// Like `schedule_batch`, and calls `after_cycle` after each pod's scheduling cycle.
    pub fn schedule_batch_with(
        &mut self,
        pods: Vec<Arc<Pod>>,
        mut after_cycle: impl FnMut(),
    ) -> Vec<ScheduledPod> {
        let mut results = Vec::with_capacity(pods.len());
        for members in split_by_group(&pods) {
            let first = results.len();
            for pod in members {
                let _span = scheduling_cycle_span(pod).entered();
                results.push(self.schedule_one(pod.clone(), None));
                after_cycle();
            }
            self.enforce_group_minimum(&mut results[first..]);
        }

        results
    }

    /// Returns the feasible nodes to send to extenders.
    pub fn feasible_nodes(&mut self, pod: &Pod) -> Vec<String> {
        let pod_info = self.snapshot.pod_info(pod);
        self.snapshot.with_pod_removed(&pod_info, |snapshot, _| {
            feasible_node_names(&pod_info, snapshot, self.next_start_index)
        })
    }

    /// Runs one scheduling cycle and assumes or nominates the pod. `extender_result` is set if
    /// extenders were called.
    pub fn schedule_one(
        &mut self,
        pod: Arc<Pod>,
        extender_result: Option<&ExtenderResult>,
    ) -> ScheduledPod {
        let mut pod_info = self.snapshot.pod_info(&pod);

        // A pod that was already assumed tries the same node first, unless provisioning failed
        // there.
        let previous = self.snapshot.remove_pod(&pod_info.key);
        if let Some(previous) = &previous {
            pod_info.was_assumed = true;
            if !volume_binding::has_failed_provisioning(&self.snapshot.storage, &pod_info) {
                pod_info.nominated_node.clone_from(&previous.node);
            }
        }

        let SchedulingAttempt { result, next_start } = schedule_pod_with_extenders(
            &pod_info,
            &self.snapshot,
            self.next_start_index,
            extender_result,
        );
        self.next_start_index = next_start;

        if previous.is_some_and(
            |previous| !matches!(&result, ScheduleResult::Node(n) if *n == previous.node),
        ) {
            self.queue.move_on_event(ON_POD_REMOVED);
        }

        match &result {
            ScheduleResult::Node(node) => {
                tracing::debug!(node, "assumed pod on node");
                self.snapshot.clear_nomination(&pod_info.key);
                self.snapshot.add_pod(&pod_info, node);

                if !pod_info.resource_claims.is_empty()
                    && let Some(node) = self.snapshot.node_by_name(node)
                {
                    let node = node.node.clone();
                    dynamic_resources::reserve(&mut self.snapshot.devices, &pod_info, &node);
                }
            }
            ScheduleResult::Unschedulable(fit_error) => {
                tracing::debug!(reason = fit_error.message, "pod is unschedulable");

                // Nominate now, so that later pods in this batch do not take the freed resources.
                if let Some(preemption) = fit_error.preemptions.first() {
                    self.snapshot.nominate(&pod_info, &preemption.node);
                }
            }
        }

        ScheduledPod { pod_info, pod, result }
    }

    /// Gang scheduling: reverts the results for one pod group if fewer than its minimum have a
    /// node.
    ///
    /// The members preempt only if doing so would bring the group to its minimum.
    pub fn enforce_group_minimum(&mut self, results: &mut [ScheduledPod]) {
        let Some(Key { namespace, name }) =
            results.first().and_then(|first| pod_group_key(&first.pod))
        else {
            return;
        };

        let is_member = |signature: &pod_info::PodSignature| {
            signature.namespace == namespace
                && signature.labels.get(POD_GROUP_LABEL) == Some(&name)
                && !signature.terminating
        };

        // Count the members that have a node, including those assumed in this batch.
        let classes = self.snapshot.classes().filter(|class| is_member(&class.signature));
        let assigned: usize =
            classes.flat_map(|c| c.pods_per_node.values()).map(|n| *n as usize).sum();
        let min_available =
            results.iter().filter_map(|member| member.pod_info.group_min_available).max();
        let Some(min_available) = min_available.filter(|min_available| assigned < *min_available)
        else {
            return;
        };

        let can_preempt = |ScheduledPod { pod_info, result, .. }: &ScheduledPod| match result {
            ScheduleResult::Node(_) => None,
            ScheduleResult::Unschedulable(fit_error) => Some(
                !fit_error.preemptions.is_empty()
                    || has_terminating_victims(pod_info, &self.snapshot),
            ),
        };

        let unschedulable: Vec<bool> = results.iter().filter_map(can_preempt).collect();
        let can_reach_minimum = assigned
            + unschedulable.iter().filter(|can_preempt| **can_preempt).count()
            >= min_available;
        let group_size = assigned + unschedulable.len();

        for ScheduledPod { pod_info, result, .. } in results {
            // While other members wait for their victims, a member that has a node keeps it as a
            // nomination.
            let nomination = match result {
                ScheduleResult::Node(node) if can_reach_minimum => node.clone(),
                _ => String::new(),
            };

            let (mut plugins, message) = match result {
                ScheduleResult::Unschedulable(fit_error) if can_reach_minimum => {
                    fit_error.unschedulable_plugins.insert(Plugin::Group);
                    continue;
                }
                ScheduleResult::Unschedulable(fit_error) => {
                    (fit_error.unschedulable_plugins, fit_error.message.clone())
                }
                ScheduleResult::Node(_) if group_size < min_available => (
                    PluginSet::default(),
                    format!("pod group {name:?} needs {min_available} pods and has {group_size}."),
                ),
                ScheduleResult::Node(_) => (
                    PluginSet::ALL,
                    format!(
                        "pod group {name:?} needs {min_available} pods to fit, but only {assigned} do."
                    ),
                ),
            };

            plugins.insert(Plugin::Group);
            let preemptions = Vec::from_iter(self.revert_to_nomination(pod_info, nomination));
            let fit_error = FitError {
                message,
                unschedulable_plugins: plugins,
                preemptions,
                claim_to_deallocate: None,
            };
            *result = ScheduleResult::Unschedulable(fit_error);
        }
    }

    /// Releases the node of a pod group member and nominates it to `node`, unless that is empty.
    /// Returns the nomination.
    fn revert_to_nomination(
        &mut self,
        pod_info: &PodInfo,
        node: String,
    ) -> Option<PreemptionCandidate> {
        self.unreserve(pod_info);

        // The pod may have been deleted while extenders were being called.
        if self.queue.contains(&pod_info.key) {
            self.snapshot.nominate(pod_info, &node);
        }

        (!node.is_empty()).then(|| PreemptionCandidate {
            node,
            victims: Vec::new(),
            pdb_violations: 0,
        })
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use serde_json::{Value, json};

    fn cache_with_nodes(nodes: usize) -> SchedulerCache {
        let mut cache = SchedulerCache::new(Profiles::default(), Backoff::default());
        for i in 0..nodes {
            let node: Node = client::json::from_value(json!({
                "metadata": {"name": format!("n{i}"), "labels": {pod_info::LABEL_HOSTNAME: format!("n{i}")}},
                "status": {"allocatable": {"cpu": "1", "memory": "1Gi", "pods": "10"}}
            }))
            .unwrap();
            cache.node_changed(&Key::from_meta(&node.metadata), None, Some(&Arc::new(node)));
        }

        cache
    }

    fn member(name: &str, min_available: &str) -> Arc<Pod> {
        let pod = json!({
            "metadata": {"name": name, "namespace": "ns", "labels": {POD_GROUP_LABEL: "g", pod_info::POD_GROUP_MIN_AVAILABLE_LABEL: min_available}},
            "spec": {"containers": [{"name": "c", "resources": {"requests": {"cpu": "1"}}}]}
        });
        Arc::new(client::json::from_value(pod).unwrap())
    }

    fn count_scheduled(results: &[ScheduledPod]) -> usize {
        results.iter().filter(|pod| matches!(pod.result, ScheduleResult::Node(_))).count()
    }

    #[test]
    fn pod_group_is_scheduled_all_or_nothing() {
        let mut two = cache_with_nodes(2);
        let pods = || vec![member("a", "3"), member("b", "3"), member("c", "3")];
        assert_eq!(count_scheduled(&two.schedule_batch(pods())), 0);
        assert_eq!(two.snapshot.nodes().map(|n| n.pods.len()).sum::<usize>(), 0);
        assert_eq!(count_scheduled(&cache_with_nodes(3).schedule_batch(pods())), 3);
    }

    fn pod(name: &str, priority: i32, labels: Value, mut spec: Value) -> Arc<Pod> {
        (spec["priority"], spec["containers"]) = (priority.into(), json!([{"name": "c"}]));
        let pod =
            json!({"metadata": {"name": name, "namespace": "ns", "labels": labels}, "spec": spec});
        Arc::new(client::json::from_value(pod).unwrap())
    }

    fn anti_affine_pod(name: &str, priority: i32) -> Arc<Pod> {
        let term = json!({"topologyKey": pod_info::LABEL_HOSTNAME, "labelSelector": {}});
        let anti = json!({"requiredDuringSchedulingIgnoredDuringExecution": [term]});
        pod(name, priority, json!({}), json!({"affinity": {"podAntiAffinity": anti}}))
    }

    #[test]
    fn assumed_pod_repels_others_but_not_itself() {
        let mut cache = cache_with_nodes(1);
        cache.schedule_one(anti_affine_pod("a", 0), None);
        assert_eq!(count_scheduled(&cache.schedule_batch(vec![anti_affine_pod("b", 0)])), 0);
        assert_eq!(cache.feasible_nodes(&anti_affine_pod("a", 0)), ["n0"]);
        assert_eq!(count_scheduled(&cache.schedule_batch(vec![anti_affine_pod("b", 0)])), 0);
        assert_eq!(count_scheduled(&cache.schedule_batch(vec![anti_affine_pod("a", 0)])), 1);
    }

    #[test]
    fn victim_replacement_cannot_take_nominated_node() {
        let mut cache = cache_with_nodes(1);
        let low = |name| pod(name, 0, json!({}), json!({}));
        assert_eq!(
            count_scheduled(&cache.schedule_batch(vec![low("victim"), anti_affine_pod("high", 1)])),
            1
        );

        cache.snapshot.remove_pod(&Key::new("ns", "victim"));
        assert_eq!(count_scheduled(&cache.schedule_batch(vec![low("successor")])), 0);
        assert_eq!(count_scheduled(&cache.schedule_batch(vec![anti_affine_pod("high", 1)])), 1);
    }

    #[test]
    fn pod_group_preempts_only_if_it_reaches_minimum() {
        for (nodes, victims) in [(1, 0), (2, 2)] {
            let mut cache = cache_with_nodes(nodes);
            let with = |pod: Arc<Pod>, priority| {
                let mut pod = Arc::unwrap_or_clone(pod);
                pod.spec.as_mut().unwrap().priority = Some(priority);
                pod.metadata.labels.take_if(|_| priority == 0);
                Arc::new(pod)
            };
            cache.schedule_batch(vec![with(member("x", ""), 0), with(member("y", ""), 0)]);

            let results =
                cache.schedule_batch(vec![with(member("a", "2"), 1), with(member("b", "2"), 1)]);
            let victim_keys = results.iter().filter_map(|pod| match &pod.result {
                ScheduleResult::Unschedulable(fit_error) => {
                    Some(&fit_error.preemptions.first()?.victims[0].key)
                }
                ScheduleResult::Node(_) => panic!("expected the pod to be unschedulable"),
            });
            assert_eq!(victim_keys.collect::<BTreeSet<_>>().len(), victims);
        }
    }

    #[test]
    fn pod_group_keeps_its_position_in_batch() {
        let mut cache = cache_with_nodes(1);
        let mut single = Arc::unwrap_or_clone(member("single", ""));
        single.metadata.labels = None;
        let results = cache.schedule_batch(vec![member("a", "1"), Arc::new(single)]);
        assert_eq!(
            (results[0].pod_info.key.name.as_str(), count_scheduled(&results[..1])),
            ("a", 1)
        );
    }

    #[test]
    fn pod_group_waits_for_minimum_members() {
        let mut cache = cache_with_nodes(3);
        let results = cache.schedule_batch(vec![member("a", "2")]);
        let ScheduleResult::Unschedulable(fit_error) = &results[0].result else {
            panic!("expected the pod to be unschedulable")
        };

        assert_eq!(fit_error.message, "pod group \"g\" needs 2 pods and has 1.");
        assert_eq!(
            count_scheduled(&cache.schedule_batch(vec![member("a", "2"), member("b", "2")])),
            2
        );

        // A late member counts those that are already assigned.
        assert_eq!(count_scheduled(&cache.schedule_batch(vec![member("c", "2")])), 1);
    }

    #[test]
    fn gated_and_foreign_pods_are_not_scheduled() {
        let cache = cache_with_nodes(0);
        let pod = |spec| client::json::from_value(json!({"metadata": {}, "spec": spec})).unwrap();
        assert!(cache.should_schedule(&pod(json!({"containers": []}))));

        let gates = json!({"containers": [], "schedulingGates": [{"name": "g"}]});
        assert!(!cache.should_schedule(&pod(gates)));
        assert!(!cache.should_schedule(&pod(json!({"containers": [], "schedulerName": "other"}))));
        assert!(!cache.should_schedule(&pod(json!({"containers": [], "nodeName": "n"}))));
    }

    proptest::proptest! {
        #[test]
        fn pod_group_is_never_scheduled_below_minimum(nodes in 0..5_usize, pods in 1..5_usize, min_available in 1..5_usize) {
            let members = (0..pods).map(|i| member(&i.to_string(), &min_available.to_string())).collect();
            let capacity = nodes.min(pods);
            assert_eq!(count_scheduled(&cache_with_nodes(nodes).schedule_batch(members)), if capacity < min_available { 0 } else { capacity });
        }

        #[test]
        fn ungated_pods_are_popped_by_priority(pods: Vec<(i8, bool)>) {
            let mut cache = cache_with_nodes(0);
            for (i, (priority, gated)) in pods.iter().enumerate() {
                let gates = if *gated { json!([{"name": "g"}]) } else { json!([]) };
                let pod: Pod = client::json::from_value(json!({"spec": {"priority": priority, "schedulingGates": gates}})).unwrap();
                cache.pod_changed(&Key::new("ns", i.to_string()), None, Some(&Arc::new(pod)));
            }
            let popped = cache.queue.pop_batch(Duration::from_secs(1), pods.len());
            let popped: Vec<_> = popped.iter().rev().map(|key| pods[key.name.parse::<usize>().unwrap()]).collect();
            let mut ungated: Vec<_> = pods.iter().copied().filter(|(_, gated)| !*gated).collect();
            ungated.sort_unstable();
            assert_eq!(popped, ungated);
        }
    }
}
