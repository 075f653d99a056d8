//! Delays the replacement of pods that cannot stay on their node.
//!
//! A node rejects a pod with a forbidden sysctl at once, and a NoExecute taint evicts a pod whose
//! `nodeName` is set. The same happens to each replacement. Upstream has such a backoff only for
//! DaemonSets (`failedPodsBackoff`), and otherwise creates pods as fast as it can.
//!
//! The failed pods may be deleted by the next reconcile, so their failures are kept in memory. After
//! a change of leader, or of the workload's spec, the delay starts again from its minimum.

use std::collections::{BTreeMap, HashMap};
use std::time::Duration;

use client::client::Object;
use client::informer::Delta;
use client::{Action, Cache, EventType, Key, Plan};
use jiff::Timestamp;
use parking_lot::Mutex;

use crate::pod_control::{condition, is_terminal, node_name_of};
use crate::slim_pod::Pod;

/// The delay after the first failure. It doubles with each further one.
const INITIAL_DELAY: Duration = Duration::from_secs(1);
const MAX_DELAY: Duration = Duration::from_secs(120);

/// A pod that was created this long after the last one that failed starts a new series.
const RESET_AFTER: Duration = Duration::from_secs(600);

/// The number of failures from which on a delay is reported in an Event.
const REPORTED_FAILURES: u32 = 3;

/// The reasons of `DisruptionTarget` that a replacement on the same node meets again.
const TAINT_EVICTIONS: [&str; 2] = ["DeletionByTaintManager", "DeletionByDeviceTaintManager"];

/// A series of pods that failed, each of which replaced the one before.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) struct Backoff {
    failures: u32,
    /// When the last pod of the series was created. The delay counts from here, so a pod that ran
    /// for a while is replaced at once.
    last_created: Timestamp,
}

impl Backoff {
    /// Starts a series with a failed pod that was created at `created`.
    pub(crate) fn new(created: Timestamp) -> Self {
        Self { failures: 1, last_created: created }
    }

    fn delay(self) -> Duration {
        INITIAL_DELAY.saturating_mul(2_u32.saturating_pow(self.failures - 1)).min(MAX_DELAY)
    }

    /// Adds a failed pod. One that is too old to be a replacement belongs to an attempt that is
    /// already counted, so replicas that fail together count once.
    fn record(&mut self, created: Timestamp) {
        match Duration::try_from(created.duration_since(self.last_created)) {
            Ok(interval) if interval >= RESET_AFTER => *self = Self::new(created),
            Ok(interval) if interval >= self.delay() => {
                *self = Self { failures: self.failures.saturating_add(1), last_created: created };
            }
            _ => {}
        }
    }

    /// Returns how long the next pod must still wait, if at all.
    pub(crate) fn remaining(self, now: Timestamp) -> Option<Duration> {
        let age = Duration::try_from(now.duration_since(self.last_created)).unwrap_or_default();
        self.delay().checked_sub(age).filter(|wait| !wait.is_zero())
    }

    /// Adds the retry, and an Event that explains a long wait, to the plan of a delayed workload.
    pub(crate) fn retry_later<T: Object>(self, plan: Plan, owner: &T, now: Timestamp) -> Plan {
        let message = "Delaying new pods, because nodes keep rejecting or evicting them";
        let event = (self.failures >= REPORTED_FAILURES)
            .then(|| Action::event(owner, EventType::Warning, "BackOff", message));

        plan.push_optional(event).requeue_after(self.remaining(now).unwrap_or_default())
    }
}

/// The backoffs of one workload.
#[derive(Debug, Clone, Default)]
pub(crate) struct Backoffs {
    /// Over all of its pods.
    pub(crate) overall: Option<Backoff>,
    /// For a DaemonSet, by node, so that one node does not delay the pods of the others.
    pub(crate) by_node: BTreeMap<String, Backoff>,
}

#[derive(Debug, Default)]
struct Entry {
    /// The workload's UID and generation when it was last observed.
    version: Option<(String, i64)>,
    backoffs: Backoffs,
}

/// The workloads whose pods have failed, by kind and key.
#[derive(Debug, Default)]
struct PodFailures(Mutex<HashMap<(&'static str, Key), Entry>>);

/// Returns whether a pod has stopped or was evicted, without a request from a user or its owner.
fn has_failed(pod: &Pod) -> bool {
    let disruption = condition(pod, "DisruptionTarget").filter(|target| target.status == "True");
    let reason = disruption.and_then(|target| target.reason.as_deref());

    reason.is_some_and(|reason| TAINT_EVICTIONS.contains(&reason))
        || (is_terminal(pod) && pod.metadata.deletion_timestamp.is_none())
}

/// Records the failure of a pod that a `T` controls, and returns the key of that workload. It is the
/// function of a `Trigger::keys`, which must precede the trigger for the pod's owner.
pub(crate) fn record_failure<T: Object>(cache: &Cache, changed: &Delta<'_>) -> Vec<Key> {
    let failed = changed.new_as::<Pod>().filter(|pod| has_failed(pod));
    Vec::from_iter(failed.and_then(|pod| record::<T>(cache, pod)))
}

fn record<T: Object>(cache: &Cache, pod: &Pod) -> Option<Key> {
    let mut owners = pod.metadata.owner_references.iter().flatten();
    let owner = owners.find(|owner| owner.controller == Some(true) && owner.kind == T::KIND)?;
    let key = Key::new(pod.metadata.namespace.as_deref()?, owner.name.as_str());
    let created = pod.metadata.creation_timestamp.as_ref()?.0;

    let failures = cache.extension_or_default::<PodFailures>();
    let mut failures = failures.0.lock();
    let backoffs = &mut failures.entry((T::KIND, key.clone())).or_default().backoffs;

    let backoff = if T::KIND == "DaemonSet" {
        backoffs.by_node.entry(node_name_of(pod).to_owned()).or_insert(Backoff::new(created))
    } else {
        backoffs.overall.get_or_insert(Backoff::new(created))
    };
    backoff.record(created);
    Some(key)
}

/// Returns the backoffs of the workload with this key, and forgets those that no longer apply. Call
/// it for a deleted workload too.
pub(crate) fn observe<T: Object>(cache: &Cache, key: &Key) -> Backoffs {
    let version = cache.get_by_key::<T>(key).map(|workload| {
        let metadata = workload.metadata();
        (metadata.uid.clone().unwrap_or_default(), metadata.generation.unwrap_or_default())
    });

    let failures = cache.extension_or_default::<PodFailures>();
    let mut failures = failures.0.lock();
    let entry_key = (T::KIND, key.clone());
    let Some(entry) = failures.get_mut(&entry_key) else { return Backoffs::default() };

    if version.is_none() || (entry.version.is_some() && entry.version != version) {
        failures.remove(&entry_key);
        return Backoffs::default();
    }
    entry.version = version;
    entry.backoffs.clone()
}

#[cfg(test)]
mod tests {
    use client::InformerSpec;
    use k8s_openapi::api::apps::v1::StatefulSet;
    use serde_json::{Value, json};

    use super::*;

    fn at(second: i64) -> Timestamp {
        Timestamp::from_second(second).unwrap()
    }

    #[test]
    fn delay_doubles_with_each_replacement_that_fails() {
        for (created, expected_seconds) in [
            (&[0][..], 1),
            (&[0, 1, 3, 7], 8),
            (&[0, 1, 3, 7, 15, 31, 63, 127, 247], 120),
            // Replicas that fail together, and repeated updates of one pod, count once.
            (&[0, 0, 0, 1, 1, 2, 0], 2),
            (&[0, 1, 3, 7, 700], 1),
        ] {
            let mut backoff = Backoff::new(at(created[0]));
            for second in created {
                backoff.record(at(*second));
            }

            let delay = Duration::from_secs(expected_seconds);
            assert_eq!(backoff.remaining(backoff.last_created), Some(delay), "{created:?}");
            assert_eq!(backoff.remaining(backoff.last_created + delay), None, "{created:?}");
        }
    }

    #[test]
    fn deletion_by_a_user_is_no_failure() {
        let disrupted = |reason: &str| json!({"conditions": [{"type": "DisruptionTarget", "status": "True", "reason": reason}]});
        let deleted = json!("2027-01-01T00:00:00Z");

        for (status, deletion, expected) in [
            (json!({"phase": "Failed"}), &Value::Null, true),
            (disrupted("DeletionByTaintManager"), &deleted, true),
            (json!({"phase": "Running"}), &Value::Null, false),
            (json!({"phase": "Failed"}), &deleted, false),
            (disrupted("EvictionByEvictionAPI"), &deleted, false),
        ] {
            let pod = json!({"metadata": {"deletionTimestamp": deletion}, "status": status});
            assert_eq!(has_failed(&client::json::from_value(pod).unwrap()), expected, "{status}");
        }
    }

    #[test]
    fn change_of_the_workload_ends_its_backoff() {
        let with_generation = |cache: Cache, generation: i64| {
            let metadata = json!({"namespace": "ns", "name": "db", "generation": generation});
            let set = client::json::from_value(json!({"metadata": metadata})).unwrap();
            cache.with_objects(InformerSpec::<StatefulSet>::all(), vec![set])
        };
        let owner = json!({"apiVersion": "apps/v1", "kind": "StatefulSet", "name": "db", "uid": "", "controller": true});
        let metadata =
            json!({"namespace": "ns", "creationTimestamp": at(0), "ownerReferences": [owner]});
        let pod = client::json::from_value(json!({"metadata": metadata})).unwrap();

        let before = with_generation(Cache::fake(), 1);
        let key = record::<StatefulSet>(&before, &pod).unwrap();
        assert_eq!(observe::<StatefulSet>(&before, &key).overall, Some(Backoff::new(at(0))));

        let after = with_generation(Cache::fake(), 2);
        after.insert_extension(before.extension_or_default::<PodFailures>());
        assert_eq!(observe::<StatefulSet>(&after, &key).overall, None);
    }
}
