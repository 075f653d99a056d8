//! Pods that were told that they have to go, and are still there: they are told that they need not.

use std::sync::Arc;
use std::time::Duration;

use client::{Action, Cache, Controller, Key, Patch, Plan, Wake};
use jiff::Timestamp;
use k8s_openapi::api::core::v1::Pod;
use serde_json::json;

use crate::pod_control::{condition, is_ended};

/// Whoever says so deletes the pod at once; after this they have failed.
const STALE: Duration = Duration::from_secs(120);
/// A node's agent may take its time.
const BY_AGENT: &str = "TerminationByKubelet";

/// Takes back what was said.
#[derive(Debug)]
pub struct StaleDisruptions;

impl Controller for StaleDisruptions {
    const NAME: &'static str = "stale-disruption";
    type Seen = Arc<Pod>;
    const WAKES: &'static [Wake] = &[Wake::own_if("Pod", |changed| {
        changed.any_as().is_some_and(|pod| condition(pod, "DisruptionTarget").is_some())
    })];

    fn observe(cache: &Cache, key: &Key) -> Option<Arc<Pod>> {
        let told = |pod: &Arc<Pod>| {
            let told = condition(pod, "DisruptionTarget").filter(|c| c.status == "True");
            told.is_some_and(|c| c.reason.as_deref() != Some(BY_AGENT))
        };
        let stays = |pod: &Arc<Pod>| pod.metadata.deletion_timestamp.is_none() && !is_ended(pod);
        cache.at::<Pod>(key).filter(|pod| stays(pod) && told(pod))
    }

    fn reconcile(pod: &Arc<Pod>, now: Timestamp) -> Plan {
        let since =
            condition(pod, "DisruptionTarget").and_then(|c| c.last_transition_time.as_ref());
        let since = since.map_or(now, |since| since.0);
        let since = Duration::try_from(now.duration_since(since)).unwrap_or_default();
        if since < STALE {
            return Plan::new().requeue_after(STALE - since);
        }
        let at = now.strftime("%Y-%m-%dT%H:%M:%SZ").to_string();
        let change = json!({"status": {"conditions": [{
            "type": "DisruptionTarget",
            "status": "False",
            "reason": null,
            "message": null,
            "lastTransitionTime": at,
            "observedGeneration": pod.metadata.generation,
        }]}});
        Plan::new().push(Action::patch(&**pod, "status", Patch::Strategic(change)))
    }
}

#[cfg(test)]
mod tests {
    use client::Select;

    use super::*;

    #[test]
    fn a_pod_that_is_still_there_is_told_that_it_may_stay() {
        let seen = |reason: &str, phase: &str| {
            let told = json!({"type": "DisruptionTarget", "status": "True", "reason": reason,
                "lastTransitionTime": "1970-01-01T00:00:00Z"});
            let pod = json!({"metadata": {"name": "p", "namespace": "ns", "uid": "u"},
                "status": {"phase": phase, "conditions": [told]}});
            let pods = vec![serde_json::from_value(pod).unwrap()];
            let cache = Cache::fixed().with::<Pod>(Select::all(), pods);
            StaleDisruptions::observe(&cache, &Key::new("ns", "p"))
        };
        let pod = seen("EvictionByEvictionAPI", "Running").unwrap();
        let plan = |s| StaleDisruptions::reconcile(&pod, Timestamp::from_second(s).unwrap());
        assert_eq!(plan(100).requeue_after, Some(Duration::from_secs(20)));
        assert_eq!(plan(120).actions[0].to_string(), "patch pods/status ns/p");
        assert!(seen(BY_AGENT, "Running").is_none());
        assert!(seen("EvictionByEvictionAPI", "Failed").is_none());
    }
}
