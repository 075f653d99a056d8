//! The volume expand controller, for local volumes. A plain directory has no real size, so only its
//! PV capacity is updated. The node agent grows an image. Other volumes are left to an external
//! resizer.
//!
//! Upstream: `pkg/controller/volume/expand`.

use std::sync::Arc;

use apimachinery::quantity::Quantity;
use client::local_volumes::{self, VolumeFormat};
use client::{Action, Cache, Controller, EventType, Key, Plan, Trigger};
use jiff::Timestamp;
use k8s_openapi::api::core::v1::{PersistentVolume, PersistentVolumeClaim};
use serde_json::json;

/// Handles PVCs that request more storage than they have.
#[derive(Debug)]
pub struct ExpandController;

impl Controller for ExpandController {
    const NAME: &'static str = "persistentvolume-expander";
    type State = (Arc<PersistentVolumeClaim>, Arc<PersistentVolume>);
    const TRIGGERS: &'static [Trigger] = &[Trigger::own("PersistentVolumeClaim")];

    fn observe(cache: &Cache, key: &Key) -> Option<Self::State> {
        let claim = cache.get_by_key::<PersistentVolumeClaim>(key)?;
        let volume = claim.spec.as_ref()?.volume_name.as_deref()?;
        let volume = cache.get::<PersistentVolume>("", volume)?;
        Some((claim, volume))
    }

    fn reconcile((claim, volume): &Self::State, now: Timestamp) -> Plan {
        let capacity = claim.status.as_ref().and_then(|s| s.capacity.as_ref()?.get("storage"));
        let requested = claim.spec.as_ref().and_then(|s| s.resources.as_ref()?.requests.as_ref());
        let requested = requested.and_then(|requests| requests.get("storage"));
        let parse_size = |text: Option<
            &k8s_openapi::apimachinery::pkg::api::resource::Quantity,
        >| { text.and_then(|text| Quantity::parse(&text.0).ok()) };
        let (Some(capacity), Some(requested)) =
            (parse_size(capacity), requested.filter(|w| parse_size(Some(w)).is_some()))
        else {
            return Plan::new();
        };

        let needs_growth = |current: Option<Quantity>| {
            current.is_none_or(|current| parse_size(Some(requested)) > Some(current))
        };

        if !needs_growth(Some(capacity)) {
            return Plan::new();
        }

        let Some(local) = local_volumes::describe(volume) else {
            let text = "waiting for an external controller to expand this PVC";
            return Plan::new().push(Action::event(
                &**claim,
                EventType::Normal,
                "ExternalExpanding",
                text,
            ));
        };

        let volume_capacity =
            volume.spec.as_ref().and_then(|s| s.capacity.as_ref()?.get("storage"));

        let patch = json!({"spec": {"capacity": {"storage": requested}}});
        if local.format() != VolumeFormat::Directory {
            // A smaller request replaces one that the node had no space for.
            let differs = parse_size(volume_capacity) != parse_size(Some(requested));
            let states = claim.status.as_ref().and_then(|s| s.allocated_resource_statuses.as_ref());
            if !differs && states.is_some_and(|states| states.contains_key("storage")) {
                return Plan::new();
            }

            let status = json!({
                "allocatedResources": {"storage": requested},
                "allocatedResourceStatuses": {"storage": "NodeResizePending"},
                "conditions": [{
                    "type": "FileSystemResizePending", "status": "True",
                    "lastTransitionTime": apimachinery::time::format(now),
                    "message": "Waiting for the node to expand the volume while a pod uses it.",
                }],
            });
            let resize = differs.then(|| Action::merge(&**volume, patch));
            return Plan::new().push_optional(resize).push(Action::status(&**claim, status));
        }

        if !needs_growth(parse_size(volume_capacity)) {
            return Plan::new();
        }

        // The binder copies the new capacity to the claim's status.
        let text = format!("ExpandVolume succeeded for volume {}", Key::from_meta(&claim.metadata));
        Plan::new()
            .push(Action::status(&**claim, json!({"allocatedResources": {"storage": requested}})))
            .push(Action::merge(&**volume, patch).with_event(
                &**claim,
                "VolumeResizeSuccessful",
                text,
            ))
    }
}

#[cfg(test)]
mod tests {
    use client::local_volumes::{DIRECTORY_PROVISIONER, DRIVER};

    use super::*;

    fn plan(provisioner: &str, requested: &str, capacity: &str) -> Vec<String> {
        let claim = json!({"metadata": {"name": "c", "namespace": "ns"},
            "spec": {"volumeName": "v", "resources": {"requests": {"storage": requested}}},
            "status": {"capacity": {"storage": "1Gi"}}});
        let driver = if provisioner == DIRECTORY_PROVISIONER { DRIVER } else { provisioner };
        let csi = json!({"driver": driver, "volumeHandle": "v", "volumeAttributes": {"directory": "v"},
            "fsType": (provisioner == DRIVER).then_some("ext4")});
        let volume = json!({"metadata": {"name": "v"}, "spec": {"capacity": {"storage": capacity}, "csi": csi}});

        let state = (
            Arc::new(client::json::from_value(claim).unwrap()),
            Arc::new(client::json::from_value(volume).unwrap()),
        );

        let plan = ExpandController::reconcile(&state, Timestamp::UNIX_EPOCH);
        plan.actions.iter().map(ToString::to_string).collect()
    }

    #[test]
    fn local_path_expands_immediately_and_others_externally() {
        let none: [&str; 0] = [];
        assert_eq!(plan(DIRECTORY_PROVISIONER, "1Gi", "1Gi"), none);
        assert_eq!(
            plan(DIRECTORY_PROVISIONER, "2Gi", "1Gi"),
            ["status persistentvolumeclaims ns/c", "patch persistentvolumes v"]
        );
        assert_eq!(
            plan(DIRECTORY_PROVISIONER, "2Gi", "2Gi"),
            none,
            "the binder updates the claim's status"
        );
        assert_eq!(
            plan(DRIVER, "2Gi", "1Gi"),
            ["patch persistentvolumes v", "status persistentvolumeclaims ns/c"]
        );
        assert_eq!(plan("d.example.com", "2Gi", "1Gi"), ["event c ExternalExpanding"]);
    }
}
