//! Removes the Job tracking finalizer from pods that no Job will count, so that they can be
//! deleted.

use std::sync::Arc;

use client::{Action, Cache, Controller, Key, Plan, Trigger};
use jiff::Timestamp;
use k8s_openapi::api::batch::v1::Job;
use serde_json::json;

use super::{JOB_TRACKING_FINALIZER, is_externally_managed, is_finished};
use crate::slim_pod::Pod;

/// Strategic merge patch directive that removes finalizers.
const DELETE_FINALIZERS: &str = "$deleteFromPrimitiveList/finalizers";

/// A pod with the tracking finalizer.
#[derive(Debug)]
pub struct TrackedPod {
    pod: Arc<Pod>,
    /// Whether a controller will still count the pod.
    will_be_counted: bool,
}

/// Removes the tracking finalizer from orphaned Job pods.
#[derive(Debug)]
pub struct OrphanedJobPodController;

impl Controller for OrphanedJobPodController {
    const NAME: &'static str = "job-orphaned-pods";

    type State = TrackedPod;
    const TRIGGERS: &'static [Trigger] = &[
        Trigger::own_if("Pod", |changed| changed.latest_as().is_some_and(is_tracked)),
        Trigger::keys("Job", |cache, changed| {
            // Only Job deletions matter: an existing Job removes its own finalizers.
            let Some(job) = changed.old_as::<Job>().filter(|_| changed.new.is_none()) else {
                return Vec::new();
            };

            let pods =
                cache.by_index::<Pod>("owner", job.metadata.uid.as_deref().unwrap_or_default());
            pods.iter().map(|pod| Key::from_meta(&pod.metadata)).collect()
        }),
    ];

    fn observe(cache: &Cache, key: &Key) -> Option<Self::State> {
        let pod = cache.get_by_key::<Pod>(key).filter(|pod| is_tracked(pod))?;
        let mut owners = pod.metadata.owner_references.iter().flatten();
        let Some(owner) = owners.find(|owner| owner.controller == Some(true)) else {
            return Some(TrackedPod { pod, will_be_counted: false });
        };

        if owner.kind != "Job" || owner.api_version != "batch/v1" {
            // Another controller may use the finalizer in the same way.
            return Some(TrackedPod { pod, will_be_counted: true });
        }

        let job = cache.get::<Job>(&key.namespace, &owner.name);
        let job = job.filter(|job| job.metadata.uid.as_deref() == Some(&owner.uid));
        let will_be_counted =
            job.is_some_and(|job| is_externally_managed(&job) || !is_finished(&job));
        Some(TrackedPod { pod, will_be_counted })
    }

    fn reconcile(TrackedPod { pod, will_be_counted }: &Self::State, _: Timestamp) -> Plan {
        // Require the resource version, because a Job may be adopting the pod concurrently.
        let version = &pod.metadata.resource_version;
        let release = || {
            Action::strategic(
                &**pod,
                json!({"metadata": {"resourceVersion": version, DELETE_FINALIZERS: [JOB_TRACKING_FINALIZER]}}),
            )
        };
        Plan::new().push_optional((!*will_be_counted).then(release))
    }
}

pub(super) fn is_tracked(pod: &Pod) -> bool {
    pod.metadata.finalizers.iter().flatten().any(|f| f == JOB_TRACKING_FINALIZER)
}

/// Adds the tracking finalizer to the adoption patches in `plan`.
pub(super) fn track_adopted_pods(mut plan: Plan) -> Plan {
    for action in &mut plan.actions {
        if let client::plan::Op::Patch { patch: client::Patch::Strategic(change), .. } =
            &mut action.op
            && change["metadata"]["ownerReferences"][0]["controller"] == true
        {
            change["metadata"]["finalizers"] = json!([JOB_TRACKING_FINALIZER]);
        }
    }

    plan
}

/// Returns the patch that removes the tracking finalizer.
pub(super) fn untrack(pod: &Pod) -> Action {
    let patch = json!({"metadata": {DELETE_FINALIZERS: [JOB_TRACKING_FINALIZER]}});
    Action::strategic(pod, patch)
}

#[cfg(test)]
mod tests {
    use client::InformerSpec;
    use client::informer::owner_uids;
    use serde_json::{Value, json};

    use super::*;

    /// Reconciles a tracked pod controlled by `owner`, given the existing `jobs`.
    fn plan(owner: Option<Value>, jobs: Vec<Value>) -> Vec<String> {
        let pod = json!({"metadata": {"name": "p", "namespace": "ns", "uid": "p",
            "finalizers": [crate::controllers::job::JOB_TRACKING_FINALIZER], "ownerReferences": owner.map(|o| vec![o])}});
        let jobs = jobs.into_iter().map(|job| client::json::from_value::<Job>(job).unwrap());
        let pods = vec![client::json::from_value::<Pod>(pod).unwrap()];
        let cache = Cache::fake()
            .with_objects::<Job>(InformerSpec::all(), jobs.collect())
            .with_objects::<Pod>(InformerSpec::all().index("owner", owner_uids), pods);
        let state = OrphanedJobPodController::observe(&cache, &Key::new("ns", "p")).unwrap();
        let plan = OrphanedJobPodController::reconcile(&state, Timestamp::UNIX_EPOCH);

        plan.actions.iter().map(ToString::to_string).collect()
    }

    fn owner(kind: &str, api_version: &str) -> Option<Value> {
        Some(
            json!({"apiVersion": api_version, "kind": kind, "name": "j", "uid": "j", "controller": true}),
        )
    }

    fn job(uid: &str, more: &Value) -> Value {
        json!({"metadata": {"name": "j", "namespace": "ns", "uid": uid},
            "spec": {"template": {}, "managedBy": more["managedBy"]}, "status": more["status"]})
    }

    #[test]
    fn finalizer_is_removed_when_no_job_counts_pod() {
        let release = ["patch pods ns/p"];
        let ours = || owner("Job", "batch/v1");
        let finished = json!({"conditions": [{"type": "Failed", "status": "True"}]});
        assert_eq!(plan(None, vec![]), release);
        assert_eq!(plan(ours(), vec![]), release);
        assert_eq!(plan(ours(), vec![job("another", &json!({}))]), release);
        assert_eq!(plan(ours(), vec![job("j", &json!({"status": finished}))]), release);
    }

    #[test]
    fn finalizer_is_kept_while_a_controller_counts_pod() {
        let none: [&str; 0] = [];
        let finished = json!({"conditions": [{"type": "Complete", "status": "True"}]});
        let external = json!({"managedBy": "example.com/queue", "status": finished});
        assert_eq!(plan(owner("Job", "batch/v1"), vec![job("j", &json!({}))]), none);
        assert_eq!(plan(owner("Job", "batch/v1"), vec![job("j", &external)]), none);
        assert_eq!(plan(owner("Queue", "example.com/v1"), vec![]), none);
    }
}
