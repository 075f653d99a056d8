//! Resets a stale `DisruptionTarget` condition on pods that were marked for disruption but never
//! deleted.

use std::sync::Arc;
use std::time::Duration;

use client::{Action, Cache, Controller, Key, Patch, Plan, Trigger};
use jiff::Timestamp;
use serde_json::json;

use crate::pod_control::{condition, is_terminal};
use crate::slim_pod::Pod;

/// The deletion normally follows at once, so a condition older than this is stale.
const STALE_AFTER: Duration = Duration::from_secs(120);

/// Conditions with this reason never go stale, because the node agent may take longer.
const TERMINATION_BY_KUBELET: &str = "TerminationByKubelet";

/// Sets stale `DisruptionTarget` conditions to `False`.
#[derive(Debug)]
pub struct StalePodDisruptionController;

impl Controller for StalePodDisruptionController {
    const NAME: &'static str = "stale-disruption";
    type State = Arc<Pod>;
    const TRIGGERS: &'static [Trigger] = &[Trigger::own_if("Pod", |changed| {
        changed.latest_as().is_some_and(|pod| condition(pod, "DisruptionTarget").is_some())
    })];

    fn observe(cache: &Cache, key: &Key) -> Option<Arc<Pod>> {
        let targeted = |pod: &Arc<Pod>| {
            let targeted = condition(pod, "DisruptionTarget").filter(|c| c.status == "True");
            targeted.is_some_and(|c| c.reason.as_deref() != Some(TERMINATION_BY_KUBELET))
        };

        let is_active =
            |pod: &Arc<Pod>| pod.metadata.deletion_timestamp.is_none() && !is_terminal(pod);
        cache.get_by_key::<Pod>(key).filter(|pod| is_active(pod) && targeted(pod))
    }

    fn reconcile(pod: &Arc<Pod>, now: Timestamp) -> Plan {
        let since =
            condition(pod, "DisruptionTarget").and_then(|c| c.last_transition_time.as_ref());
        let since = since.map_or(now, |since| since.0);
        let since = Duration::try_from(now.duration_since(since)).unwrap_or_default();

        if since < STALE_AFTER {
            return Plan::new().requeue_after(STALE_AFTER - since);
        }

        let transition_time = apimachinery::time::format(now);
        let patch = json!({"status": {"conditions": [{
            "type": "DisruptionTarget",
            "status": "False",
            "reason": null,
            "message": null,
            "lastTransitionTime": transition_time,
            "observedGeneration": pod.metadata.generation,
        }]}});
        Plan::new().push(Action::patch_status(&**pod, Patch::Strategic(patch)))
    }
}

#[cfg(test)]
mod tests {
    use client::InformerSpec;

    use super::*;

    #[test]
    fn stale_disruption_condition_is_reset() {
        let observe = |reason: &str, phase: &str| {
            let targeted = json!({"type": "DisruptionTarget", "status": "True", "reason": reason,
                "lastTransitionTime": "1970-01-01T00:00:00Z"});
            let pod = json!({"metadata": {"name": "p", "namespace": "ns", "uid": "u"},
                "status": {"phase": phase, "conditions": [targeted]}});
            let pods = vec![client::json::from_value(pod).unwrap()];
            let cache = Cache::fake().with_objects::<Pod>(InformerSpec::all(), pods);

            StalePodDisruptionController::observe(&cache, &Key::new("ns", "p"))
        };

        let pod = observe("EvictionByEvictionAPI", "Running").unwrap();
        let plan =
            |s| StalePodDisruptionController::reconcile(&pod, Timestamp::from_second(s).unwrap());
        assert_eq!(plan(100).requeue_after, Some(Duration::from_secs(20)));
        assert_eq!(plan(120).actions[0].to_string(), "patch pods/status ns/p");
        assert!(observe(TERMINATION_BY_KUBELET, "Running").is_none());
        assert!(observe("EvictionByEvictionAPI", "Failed").is_none());
    }
}
