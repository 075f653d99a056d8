//! Claims that have grown: a directory has no size, so that one of ours grows by being said to have; other volumes are their
//! driver's to enlarge.

use std::sync::Arc;

use apimachinery::quantity::Quantity;
use client::{Action, Cache, Controller, Key, Plan, Wake};
use jiff::Timestamp;
use k8s_openapi::api::core::v1::{PersistentVolume, PersistentVolumeClaim};
use serde_json::json;

use super::persistent_volume::{PROVISIONED_BY, PROVISIONER};

/// The controller.
#[derive(Debug)]
pub struct VolumeExpander;

impl Controller for VolumeExpander {
    const NAME: &'static str = "persistentvolume-expander";
    type Seen = (Arc<PersistentVolumeClaim>, Arc<PersistentVolume>);
    const WAKES: &'static [Wake] = &[Wake::own("PersistentVolumeClaim")];

    fn observe(cache: &Cache, key: &Key) -> Option<Self::Seen> {
        let claim = cache.at::<PersistentVolumeClaim>(key)?;
        let volume = claim.spec.as_ref()?.volume_name.as_deref()?;
        let volume = cache.get::<PersistentVolume>("", volume)?;
        Some((claim, volume))
    }

    fn reconcile((claim, volume): &Self::Seen, _: Timestamp) -> Plan {
        let has = claim.status.as_ref().and_then(|s| s.capacity.as_ref()?.get("storage"));
        let wants = claim.spec.as_ref().and_then(|s| s.resources.as_ref()?.requests.as_ref());
        let wants = wants.and_then(|requests| requests.get("storage"));
        let size = |text: Option<&k8s_openapi::apimachinery::pkg::api::resource::Quantity>| {
            text.and_then(|text| Quantity::parse(&text.0).ok())
        };
        let (Some(has), Some(wants)) = (size(has), wants.filter(|w| size(Some(w)).is_some()))
        else {
            return Plan::new();
        };
        let grown = |of: Option<Quantity>| of.is_none_or(|of| size(Some(wants)) > Some(of));
        if !grown(Some(has)) {
            return Plan::new();
        }
        let annotations = volume.metadata.annotations.as_ref();
        if annotations.and_then(|a| a.get(PROVISIONED_BY)).is_none_or(|by| by != PROVISIONER) {
            let text = "waiting for an external controller to expand this PVC";
            return Plan::new().push(Action::event(&**claim, "Normal", "ExternalExpanding", text));
        }
        let held = volume.spec.as_ref().and_then(|s| s.capacity.as_ref()?.get("storage"));
        // The claim's status follows its volume.
        let change = json!({"spec": {"capacity": {"storage": wants}}});
        Plan::new().maybe(grown(size(held)).then(|| {
            let text = format!("ExpandVolume succeeded for volume {}", Key::of(&claim.metadata));
            Action::merge(&**volume, change).announce(&**claim, "VolumeResizeSuccessful", text)
        }))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn plan(provisioner: &str, wants: &str, has: &str) -> Vec<String> {
        let claim = json!({"metadata": {"name": "c", "namespace": "ns"},
            "spec": {"volumeName": "v", "resources": {"requests": {"storage": wants}}},
            "status": {"capacity": {"storage": "1Gi"}}});
        let volume = json!({"metadata": {"name": "v", "annotations": {PROVISIONED_BY: provisioner}},
            "spec": {"capacity": {"storage": has}}});
        let seen = (
            Arc::new(serde_json::from_value(claim).unwrap()),
            Arc::new(serde_json::from_value(volume).unwrap()),
        );
        let plan = VolumeExpander::reconcile(&seen, Timestamp::UNIX_EPOCH);
        plan.actions.iter().map(ToString::to_string).collect()
    }

    #[test]
    fn a_directory_grows_at_once_and_others_are_waited_for() {
        let none: [&str; 0] = [];
        assert_eq!(plan(PROVISIONER, "1Gi", "1Gi"), none);
        assert_eq!(plan(PROVISIONER, "2Gi", "1Gi"), ["patch persistentvolumes v"]);
        assert_eq!(plan(PROVISIONER, "2Gi", "2Gi"), none, "its status follows");
        assert_eq!(plan("d.example.com", "2Gi", "1Gi"), ["event c ExternalExpanding"]);
    }
}
