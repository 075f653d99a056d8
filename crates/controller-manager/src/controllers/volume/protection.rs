//! Storage object in use protection: removes the finalizers of deleted PVCs, PVs and
//! VolumeAttributesClasses once they are unused.
//!
//! Upstream: `pvcprotection`, `pvprotection` and `vacprotection` in `pkg/controller/volume`.

use std::sync::Arc;
use std::time::Duration;

use client::client::Object;
use client::{Action, Cache, Controller, Key, Patch, Plan, Trigger};
use jiff::Timestamp;
use k8s_openapi::api::core::v1::{PersistentVolume, PersistentVolumeClaim};
use k8s_openapi::api::storage::v1::VolumeAttributesClass;
use k8s_openapi::apimachinery::pkg::apis::meta::v1::Time;
use serde_json::json;

use crate::slim_pod::Pod;

const PVC_PROTECTION_FINALIZER: &str = "kubernetes.io/pvc-protection";
const PV_PROTECTION_FINALIZER: &str = "kubernetes.io/pv-protection";
const VAC_PROTECTION_FINALIZER: &str = "kubernetes.io/vac-protection";

/// Returns the PVCs that a non-terminal pod uses, as `namespace/name`. Also serves as a pod index.
pub fn pod_pvc_keys(pod: &Pod) -> Vec<String> {
    let phase = pod.status.as_ref().and_then(|s| s.phase.as_deref());
    if matches!(phase, Some("Succeeded" | "Failed")) {
        return Vec::new();
    }

    let namespace = pod.metadata.namespace.as_deref().unwrap_or_default();
    let pod_name = pod.metadata.name.as_deref().unwrap_or_default();
    let volumes = pod.spec.iter().flat_map(|s| s.volumes.iter().flatten());

    let names = volumes.filter_map(|volume| {
        let claim_name = volume.persistent_volume_claim.as_ref().map(|c| c.claim_name.clone());
        // The PVC of an ephemeral volume is named after the pod and the volume.
        claim_name
            .or_else(|| volume.ephemeral.as_ref().map(|_| format!("{pod_name}-{}", volume.name)))
    });
    names.map(|name| format!("{namespace}/{name}")).collect()
}

/// Removes `finalizer` if the object is being deleted.
fn remove_finalizer<T: Object>(object: &T, finalizer: &str) -> Plan {
    let metadata = object.metadata();
    let finalizers = metadata.finalizers.clone().unwrap_or_default();
    if metadata.deletion_timestamp.is_none() || !finalizers.iter().any(|f| f == finalizer) {
        return Plan::new();
    }

    let remaining: Vec<String> = finalizers.into_iter().filter(|f| f != finalizer).collect();
    Plan::new()
        .push(Action::merge_if_unchanged(object, json!({"metadata": {"finalizers": remaining}})))
}

/// How pods use a PVC.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum PvcUsage {
    /// No pod uses it.
    Unused,
    /// Only unscheduled pods use it. They cannot be scheduled once the scheduler observes the
    /// deletion.
    UnscheduledPods,
    /// A scheduled pod uses it.
    ScheduledPod,
}

/// Time allowed for the scheduler to observe a PVC's deletion.
const DELETION_PROPAGATION_DELAY: Duration = Duration::from_secs(5);

/// Removes the finalizer of deleted PVCs that no scheduled pod uses, and reports whether the others are used.
#[derive(Debug)]
pub struct PvcProtectionController;

impl Controller for PvcProtectionController {
    const NAME: &'static str = "persistentvolumeclaim-protection";
    type State = (Arc<PersistentVolumeClaim>, PvcUsage);
    const TRIGGERS: &'static [Trigger] = &[
        Trigger::own("PersistentVolumeClaim"),
        Trigger::keys("Pod", |_, changed| {
            let pods = [changed.old_as::<Pod>(), changed.new_as::<Pod>()];
            let in_use = pods.into_iter().flatten().flat_map(pod_pvc_keys);
            in_use
                .filter_map(|claim| {
                    claim.split_once('/').map(|(namespace, name)| Key::new(namespace, name))
                })
                .collect()
        }),
    ];

    fn observe(cache: &Cache, key: &Key) -> Option<Self::State> {
        let claim = cache.get_by_key::<PersistentVolumeClaim>(key)?;
        let pods = cache.by_index::<Pod>("claim", &format!("{}/{}", key.namespace, key.name));
        let is_scheduled =
            |pod: &Arc<Pod>| pod.spec.as_ref().is_some_and(|s| s.node_name.is_some());

        let usage = match (pods.is_empty(), pods.iter().any(is_scheduled)) {
            (true, _) => PvcUsage::Unused,
            (_, true) => PvcUsage::ScheduledPod,
            (_, false) => PvcUsage::UnscheduledPods,
        };
        Some((claim, usage))
    }

    fn reconcile((claim, usage): &Self::State, now: Timestamp) -> Plan {
        let Some(deleted) = &claim.metadata.deletion_timestamp else {
            return Plan::new().push_optional(update_unused_condition(claim, *usage, now));
        };
        let elapsed = Duration::try_from(now.duration_since(deleted.0)).unwrap_or_default();
        match usage {
            PvcUsage::ScheduledPod => Plan::new(),
            PvcUsage::UnscheduledPods if elapsed < DELETION_PROPAGATION_DELAY => {
                Plan::new().requeue_after(DELETION_PROPAGATION_DELAY - elapsed)
            }
            PvcUsage::UnscheduledPods | PvcUsage::Unused => {
                remove_finalizer(&**claim, PVC_PROTECTION_FINALIZER).require_fresh_cache()
            }
        }
    }
}

/// Keeps the condition `Unused` of a bound claim, whose time says since when no pod has used it.
fn update_unused_condition(
    claim: &PersistentVolumeClaim,
    usage: PvcUsage,
    now: Timestamp,
) -> Option<Action> {
    let claim_status =
        claim.status.as_ref().filter(|status| status.phase.as_deref() == Some("Bound"))?;
    let (status, reason, message) = match usage {
        PvcUsage::Unused => {
            ("True", "NoPodsUsingPVC", "No pods are currently referencing this PVC")
        }
        _ => ("False", "PodUsingPVC", "A pod is currently referencing this PVC"),
    };

    let mut conditions = claim_status.conditions.iter().flatten();
    if conditions.any(|condition| condition.type_ == "Unused" && condition.status == status) {
        return None;
    }

    let condition = json!({
        "type": "Unused", "status": status, "reason": reason, "message": message, "lastTransitionTime": Time(now),
    });
    let patch =
        json!({"metadata": {"uid": claim.metadata.uid}, "status": {"conditions": [condition]}});
    Some(Action::patch_status(claim, Patch::Strategic(patch)))
}

/// Removes the finalizer of deleted PVs that are not bound.
#[derive(Debug)]
pub struct PvProtectionController;

impl Controller for PvProtectionController {
    const NAME: &'static str = "persistentvolume-protection";
    type State = Arc<PersistentVolume>;
    const TRIGGERS: &'static [Trigger] = &[Trigger::own("PersistentVolume")];

    fn observe(cache: &Cache, key: &Key) -> Option<Self::State> {
        cache.get_by_key::<PersistentVolume>(key)
    }

    fn reconcile(volume: &Self::State, _: Timestamp) -> Plan {
        let phase = volume.status.as_ref().and_then(|s| s.phase.as_deref());
        if phase == Some("Bound") {
            Plan::new()
        } else {
            remove_finalizer(&**volume, PV_PROTECTION_FINALIZER)
        }
    }
}

/// Returns the VolumeAttributesClasses that a PVC requests, has, or is being modified to.
fn classes_of_claim(claim: &PersistentVolumeClaim) -> impl Iterator<Item = &str> {
    let spec = claim.spec.as_ref();
    let status = claim.status.as_ref();
    let modified = status.and_then(|s| s.modify_volume_status.as_ref());

    let names = [
        spec.and_then(|s| s.volume_attributes_class_name.as_deref()),
        status.and_then(|s| s.current_volume_attributes_class_name.as_deref()),
        modified.and_then(|m| m.target_volume_attributes_class_name.as_deref()),
    ];
    names.into_iter().flatten()
}

fn class_of_volume(volume: &PersistentVolume) -> Option<&str> {
    volume.spec.as_ref()?.volume_attributes_class_name.as_deref()
}

/// Removes the finalizer of deleted VolumeAttributesClasses that no PVC or PV references.
#[derive(Debug)]
pub struct VacProtectionController;

impl Controller for VacProtectionController {
    const NAME: &'static str = "volumeattributesclass-protection";
    type State = (Arc<VolumeAttributesClass>, bool);
    const TRIGGERS: &'static [Trigger] = &[
        Trigger::own("VolumeAttributesClass"),
        Trigger::keys("PersistentVolumeClaim", |_, changed| {
            let claims = [changed.old_as::<PersistentVolumeClaim>(), changed.new_as()];
            let names = claims.into_iter().flatten().flat_map(classes_of_claim);
            names.map(|name| Key::new("", name)).collect()
        }),
        Trigger::keys("PersistentVolume", |_, changed| {
            let volumes = [changed.old_as::<PersistentVolume>(), changed.new_as()];
            let names = volumes.into_iter().flatten().filter_map(class_of_volume);
            names.map(|name| Key::new("", name)).collect()
        }),
    ];

    fn observe(cache: &Cache, key: &Key) -> Option<Self::State> {
        let class = cache.get_by_key::<VolumeAttributesClass>(key)?;
        let in_use = class.metadata.deletion_timestamp.is_some() && {
            let claims = cache.list::<PersistentVolumeClaim>();
            let volumes = cache.list::<PersistentVolume>();
            claims.iter().any(|claim| classes_of_claim(claim).any(|name| name == key.name))
                || volumes.iter().any(|volume| class_of_volume(volume) == Some(&key.name))
        };
        Some((class, in_use))
    }

    fn reconcile((class, in_use): &Self::State, _: Timestamp) -> Plan {
        if *in_use {
            Plan::new()
        } else {
            remove_finalizer(&**class, VAC_PROTECTION_FINALIZER).require_fresh_cache()
        }
    }
}

#[cfg(test)]
mod tests {
    use client::InformerSpec;

    use super::*;

    #[test]
    fn pvc_finalizer_is_removed_when_unused() {
        let claim = |deleting: bool| -> Arc<PersistentVolumeClaim> {
            let mut value = json!({"metadata": {"name": "c", "namespace": "ns", "finalizers": [PVC_PROTECTION_FINALIZER, "x/y"]}});
            if deleting {
                value["metadata"]["deletionTimestamp"] = json!("2026-01-01T00:00:00Z");
            }
            Arc::new(client::json::from_value(value).unwrap())
        };

        for (deleting, usage, after, wanted) in [
            (true, PvcUsage::Unused, 0, 1),
            (true, PvcUsage::ScheduledPod, 60, 0),
            (true, PvcUsage::UnscheduledPods, 4, 0),
            (true, PvcUsage::UnscheduledPods, 5, 1),
            (false, PvcUsage::Unused, 0, 0),
        ] {
            let now: Timestamp =
                format!("2026-01-01T00:{:02}:{:02}Z", after / 60, after % 60).parse().unwrap();
            let plan = PvcProtectionController::reconcile(&(claim(deleting), usage), now);
            assert_eq!(plan.actions.len(), wanted, "deleting {deleting}, {usage:?}, {after} s");
        }
    }

    #[test]
    fn bound_pv_keeps_finalizer() {
        let volume = |phase: &str| -> Arc<PersistentVolume> {
            let value = json!({"metadata": {"name": "v", "finalizers": [PV_PROTECTION_FINALIZER],
                "deletionTimestamp": "2026-01-01T00:00:00Z"}, "status": {"phase": phase}});
            Arc::new(client::json::from_value(value).unwrap())
        };

        let plan = |phase| PvProtectionController::reconcile(&volume(phase), Timestamp::UNIX_EPOCH);
        assert!(plan("Bound").is_empty());
        assert!(!plan("Released").is_empty());
    }

    #[test]
    fn terminal_pod_uses_no_pvcs() {
        let pod = |phase: &str| -> Pod {
            client::json::from_value(json!({
                "metadata": {"name": "p", "namespace": "ns"},
                "spec": {"containers": [], "volumes": [
                    {"name": "a", "persistentVolumeClaim": {"claimName": "c"}}, {"name": "e", "ephemeral": {}}]},
                "status": {"phase": phase}
            }))
            .unwrap()
        };
        assert_eq!(pod_pvc_keys(&pod("Running")), ["ns/c", "ns/p-e"]);
        assert!(pod_pvc_keys(&pod("Succeeded")).is_empty());
    }

    #[test]
    fn vac_is_protected_during_volume_modification() {
        let class = json!({"metadata": {"name": "gold", "finalizers": [VAC_PROTECTION_FINALIZER],
            "deletionTimestamp": "2026-01-01T00:00:00Z"}, "driverName": "d"});
        let plan = |status: serde_json::Value| {
            let claim = json!({"metadata": {"name": "c", "namespace": "ns"}, "status": status});
            let cache = Cache::fake()
                .with_objects::<VolumeAttributesClass>(
                    InformerSpec::all(),
                    vec![client::json::from_value(class.clone()).unwrap()],
                )
                .with_objects::<PersistentVolumeClaim>(
                    InformerSpec::all(),
                    vec![client::json::from_value(claim).unwrap()],
                )
                .with_objects::<PersistentVolume>(InformerSpec::all(), Vec::new());

            let state = VacProtectionController::observe(&cache, &Key::new("", "gold")).unwrap();
            VacProtectionController::reconcile(&state, Timestamp::UNIX_EPOCH)
        };

        let target = json!({"status": "InProgress", "targetVolumeAttributesClassName": "gold"});
        assert!(plan(json!({"modifyVolumeStatus": target})).is_empty());
        assert!(!plan(json!({"currentVolumeAttributesClassName": "silver"})).is_empty());
    }
}
