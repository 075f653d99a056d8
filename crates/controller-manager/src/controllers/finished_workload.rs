//! Scales a Deployment or StatefulSet to 0 when its containers have succeeded and
//! `ironclad.io/restart` does not restart them. Otherwise a drain or a restore would run them again.

use std::marker::PhantomData;
use std::sync::Arc;

use client::client::Object;
use client::{Action, Cache, Controller, EventType, Key, Plan, Trigger};
use jiff::Timestamp;
use k8s_openapi::api::apps::v1::{Deployment, ReplicaSet, StatefulSet};
use k8s_openapi::api::core::v1::PodTemplateSpec;
use k8s_openapi::apimachinery::pkg::apis::meta::v1::ObjectMeta;
use serde_json::json;
use well_known::annotations::{Annotated as _, FINISHED_AT, RESTART};

use super::deployment::find_new_replica_set;
use crate::history::pod_revision_hash;
use crate::pod_control::{is_active, phase};
use crate::slim_pod::Pod;

/// A kind that can finish.
pub trait Workload: Object {
    /// The controller's name in logs.
    const CONTROLLER: &'static str;
    /// The kind's name in the cache.
    const WORKLOAD_KIND: &'static str;

    /// Returns `spec.template`.
    fn template(&self) -> Option<&PodTemplateSpec>;
    /// Returns `spec.replicas`.
    fn replicas(&self) -> Option<i32>;
    /// Returns the pods of the current template, or `None` if they are not known yet.
    fn current_pods(&self, cache: &Cache) -> Option<Vec<Arc<Pod>>>;
    /// Returns the workload of this kind that a pod belongs to.
    fn owner_of(pod: &Pod, cache: &Cache) -> Option<Key>;
}

impl Workload for Deployment {
    const CONTROLLER: &'static str = "finished-deployment";
    const WORKLOAD_KIND: &'static str = "Deployment";

    fn template(&self) -> Option<&PodTemplateSpec> {
        Some(&self.spec.template)
    }

    fn replicas(&self) -> Option<i32> {
        self.spec.replicas
    }

    fn current_pods(&self, cache: &Cache) -> Option<Vec<Arc<Pod>>> {
        let sets = cache.by_index::<ReplicaSet>("owner", self.metadata.uid.as_deref()?);
        let current = find_new_replica_set(self, &sets)?;
        Some(cache.by_index::<Pod>("owner", current.metadata.uid.as_deref()?))
    }

    fn owner_of(pod: &Pod, cache: &Cache) -> Option<Key> {
        let set = cache.get_by_key::<ReplicaSet>(&owner_key(&pod.metadata, "ReplicaSet")?)?;
        owner_key(&set.metadata, Self::WORKLOAD_KIND)
    }
}

impl Workload for StatefulSet {
    const CONTROLLER: &'static str = "finished-statefulset";
    const WORKLOAD_KIND: &'static str = "StatefulSet";

    fn template(&self) -> Option<&PodTemplateSpec> {
        Some(&self.spec.template)
    }

    fn replicas(&self) -> Option<i32> {
        self.spec.replicas
    }

    fn current_pods(&self, cache: &Cache) -> Option<Vec<Arc<Pod>>> {
        let status = self.status.as_ref()?;
        if status.observed_generation != self.metadata.generation {
            return None;
        }

        let mut pods = cache.by_index::<Pod>("owner", self.metadata.uid.as_deref()?);
        pods.retain(|pod| Some(pod_revision_hash(pod)) == status.update_revision.as_deref());
        Some(pods)
    }

    fn owner_of(pod: &Pod, _: &Cache) -> Option<Key> {
        owner_key(&pod.metadata, Self::WORKLOAD_KIND)
    }
}

fn owner_key(metadata: &ObjectMeta, kind: &str) -> Option<Key> {
    let owner = metadata.owner_references.iter().flatten().find(|owner| owner.kind == kind)?;
    Some(Key::new(metadata.namespace.clone()?, owner.name.clone()))
}

fn can_finish<T: Workload>(workload: &T) -> bool {
    let metadata = workload.template().and_then(|template| template.metadata.as_ref());
    workload.replicas() > Some(0)
        && metadata.is_some_and(|metadata| RESTART.get(metadata).is_some())
}

fn is_marked_finished(metadata: &ObjectMeta) -> bool {
    metadata.annotation_text(FINISHED_AT).is_some()
}

/// The node agent reports a container of such a pod as terminated only if it stays so.
fn has_succeeded(pod: &Pod) -> bool {
    if RESTART.get(&pod.metadata).is_none() || phase(pod) != "Running" {
        return false;
    }

    let statuses = pod.status.iter().flat_map(|status| status.container_statuses.iter().flatten());
    let exits = statuses.filter_map(|status| status.state.as_ref()?.terminated.as_ref());
    let succeeded = exits.filter(|exit| exit.exit_code == 0).count();
    pod.spec.as_ref().is_some_and(|spec| spec.containers.len() == succeeded)
}

/// A workload that can finish, with the pods of its current template.
#[derive(Debug)]
pub struct WorkloadRun<T> {
    workload: Arc<T>,
    pods: Vec<Arc<Pod>>,
}

/// Scales finished workloads of the kind `T` to 0.
#[derive(Debug)]
pub struct FinishedWorkloadController<T>(PhantomData<T>);

impl<T: Workload> Controller for FinishedWorkloadController<T> {
    const NAME: &'static str = T::CONTROLLER;
    type State = WorkloadRun<T>;
    const TRIGGERS: &'static [Trigger] = &[
        Trigger::own_if(T::WORKLOAD_KIND, |changed| changed.new_as().is_some_and(can_finish::<T>)),
        Trigger::owner_of("ReplicaSet"),
        Trigger::keys("Pod", |cache, changed| {
            let pod = changed.new_as::<Pod>().filter(|pod| has_succeeded(pod));
            Vec::from_iter(pod.and_then(|pod| T::owner_of(pod, cache)))
        }),
    ];

    fn observe(cache: &Cache, key: &Key) -> Option<WorkloadRun<T>> {
        let workload = cache.get_by_key::<T>(key).filter(|workload| can_finish(&**workload))?;
        Some(WorkloadRun { pods: workload.current_pods(cache)?, workload })
    }

    fn reconcile(run: &WorkloadRun<T>, now: Timestamp) -> Plan {
        let workload = &*run.workload;
        let active = run.pods.iter().map(|pod| &**pod).filter(|pod| is_active(pod));
        let (stale, pods): (Vec<&Pod>, Vec<&Pod>) =
            active.partition(|pod| is_marked_finished(&pod.metadata) && has_succeeded(pod));

        // It was scaled up again, perhaps before the pods of its last run were deleted. If the cache
        // only lags, the precondition fails and ends the plan.
        if !stale.is_empty() || is_marked_finished(workload.metadata()) {
            let unmark = json!({"metadata": {"annotations": {FINISHED_AT: null}}});
            let plan = Plan::new().push(Action::merge_if_unchanged(workload, unmark));
            return plan.push_each(stale, Action::delete);
        }

        let has_all_pods = i32::try_from(pods.len()).ok() == workload.replicas();
        if !has_all_pods || !pods.iter().all(|pod| has_succeeded(pod)) {
            return Plan::new();
        }

        let annotations = json!({FINISHED_AT: apimachinery::time::format(now)});
        let finish = json!({"metadata": {"annotations": annotations}, "spec": {"replicas": 0}});
        let message = "Scaled to 0, because all containers have exited successfully";
        let mark = json!({"metadata": {"annotations": annotations}});

        Plan::new()
            .push(Action::merge_if_unchanged(workload, finish))
            .push(Action::event(workload, EventType::Normal, "Finished", message))
            .push_each(pods, |pod| Action::merge(pod, mark.clone()))
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::controllers::apply_merge_patch;

    #[test]
    fn workload_finishes_only_when_all_pods_of_this_run_have_succeeded() {
        let status = |state| json!({"phase": "Running", "containerStatuses": [{"state": state}]});
        let succeeded = json!({
            "metadata": {"name": "p", "annotations": {RESTART.name: "no"}},
            "spec": {"containers": [{"name": "c"}]},
            "status": status(json!({"terminated": {"exitCode": 0}})),
        });
        let succeeded: Pod = client::json::from_value(succeeded).unwrap();

        // Columns: replicas, a patch for the only pod, the last action.
        for (replicas, patch, expected) in [
            (1, json!({}), Some("patch pods p")),
            (2, json!({}), None),
            (1, json!({"status": status(json!({"terminated": {"exitCode": 1}}))}), None),
            (1, json!({"status": status(json!({"waiting": {}}))}), None),
            (1, json!({"status": {"phase": "Failed"}}), None),
            (1, json!({"metadata": {"deletionTimestamp": "2026-01-01T00:00:00Z"}}), None),
            (
                1,
                json!({"metadata": {"annotations": {FINISHED_AT: "earlier"}}}),
                Some("delete pods p"),
            ),
        ] {
            let workload = json!({"metadata": {"name": "d"}, "spec": {"replicas": replicas}});
            let run = WorkloadRun::<Deployment> {
                workload: Arc::new(client::json::from_value(workload).unwrap()),
                pods: vec![Arc::new(apply_merge_patch(&succeeded, &patch))],
            };

            let plan =
                FinishedWorkloadController::<Deployment>::reconcile(&run, Timestamp::UNIX_EPOCH);
            assert_eq!(
                plan.actions.last().map(ToString::to_string).as_deref(),
                expected,
                "{patch}"
            );
        }
    }
}
