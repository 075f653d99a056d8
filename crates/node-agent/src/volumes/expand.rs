//! Node-side volume expansion. The controller grows the backing storage, and the CSI driver then
//! grows the file system here.
//!
//! Progress is stored only in the PVC's status, using the kubelet's states and conditions.
//!
//! Upstream: `pkg/volume/util/operationexecutor/node_expander.go`.

use apimachinery::quantity::Quantity;
use client::plan::object_reference;
use client::{Client, EventType, Patch};
use jiff::Timestamp;
use k8s_openapi::api::core::v1::{
    PersistentVolume, PersistentVolumeClaim, PersistentVolumeClaimCondition, Pod, Volume,
};
use k8s_openapi::apimachinery::pkg::apis::meta::v1::Time;
use serde_json::{Value, json};
use tokio::time::Instant;
use tonic::{Code, Status};

use super::error::VolumeError;
use super::{VolumeManager, csi, pvc};

/// The PVC conditions that relate to resizing.
const RESIZE_CONDITIONS: [&str; 4] =
    ["FileSystemResizePending", "Resizing", "ControllerResizeError", "NodeResizeError"];

/// The expansion work that is needed on this node.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum ExpansionAction {
    Nothing,
    /// Expand the volume and update the PVC's status.
    ExpandAndUpdatePvc,
    /// Expand the volume on this node only. Another node has already updated the PVC.
    ExpandLocally,
}

fn storage_bytes(list: Option<&crate::pod::resources::ResourceList>) -> i64 {
    crate::pod::resources::quantity(list, "storage").map_or(0, Quantity::value)
}

/// Returns the capacity of a PersistentVolume in bytes.
pub(super) fn pv_size(volume: &PersistentVolume) -> i64 {
    storage_bytes(volume.spec.as_ref().and_then(|spec| spec.capacity.as_ref()))
}

/// Returns the work needed, given the size that the volume last had on this node.
fn expansion_action(
    claim: &PersistentVolumeClaim,
    volume: &PersistentVolume,
    last_size_bytes: i64,
) -> ExpansionAction {
    let status = claim.status.clone().unwrap_or_default();
    let states = status.allocated_resource_statuses.unwrap_or_default();
    match states.get("storage").map(String::as_str) {
        Some("NodeResizePending" | "NodeResizeInProgress") => ExpansionAction::ExpandAndUpdatePvc,
        Some(_) => ExpansionAction::Nothing,
        None => {
            let modes = claim.spec.iter().flat_map(|spec| spec.access_modes.iter().flatten());
            let is_shared = modes.into_iter().any(|mode| mode == "ReadWriteMany");
            let pvc_is_updated = storage_bytes(status.capacity.as_ref()) >= pv_size(volume);

            if is_shared && pvc_is_updated && last_size_bytes < pv_size(volume) {
                ExpansionAction::ExpandLocally
            } else {
                ExpansionAction::Nothing
            }
        }
    }
}

/// Returns the PVC's conditions with `NodeResizeError` set if there is an error, or else with all
/// resize conditions removed.
fn resize_conditions(claim: &PersistentVolumeClaim, error: Option<(&str, Timestamp)>) -> Value {
    let old = claim.status.iter().flat_map(|status| status.conditions.iter().flatten());
    let keep = |c: &&PersistentVolumeClaimCondition| match error {
        Some(_) => c.type_ != RESIZE_CONDITIONS[3],
        None => !RESIZE_CONDITIONS.contains(&c.type_.as_str()),
    };

    let mut conditions: Vec<PersistentVolumeClaimCondition> = old.filter(keep).cloned().collect();
    conditions.extend(error.map(|(error, now)| PersistentVolumeClaimCondition {
        type_: RESIZE_CONDITIONS[3].to_owned(),
        status: "True".to_owned(),
        last_transition_time: Some(Time(now)),
        message: Some(format!("failed to expand pvc with {error}")),
        ..Default::default()
    }));

    json!(conditions)
}

/// Patches the PVC's status, with a `resourceVersion` precondition.
async fn patch_pvc_status(
    client: &Client,
    claim: &PersistentVolumeClaim,
    status: Value,
) -> Result<PersistentVolumeClaim, VolumeError> {
    let meta = &claim.metadata;
    let namespace = meta.namespace.as_deref();
    let name = meta.name.as_deref();
    let patch = json!({"metadata": {"resourceVersion": meta.resource_version}, "status": status});
    let namespace = namespace.unwrap_or_default();
    let name = name.unwrap_or_default();
    Ok(client.patch_status(namespace, name, Patch::Merge(patch)).await?)
}

impl VolumeManager {
    /// Expands a mounted volume if needed and returns its new size. Returns `None` if it cannot be
    /// expanded online.
    ///
    /// # Errors
    /// If the driver or the API server returns an error.
    pub(super) async fn expand_if_needed(
        &self,
        pod: &Pod,
        volume: &Volume,
        last_size_bytes: i64,
    ) -> Result<Option<i64>, VolumeError> {
        let name = pvc::claim_name(pod, volume).unwrap_or_default();
        let (pvc, pv) =
            pvc::get_bound_volume(&self.client, pod, volume, &name, Instant::now()).await?;
        let Some(source) = csi::CsiVolume::from_pv(&pv, pvc::is_read_only(volume)) else {
            return Ok(None);
        };

        self.expand(pod, pvc, &pv, &source, last_size_bytes).await
    }

    /// Like `expand_if_needed`, for a claim and volume that have already been fetched.
    pub(super) async fn expand(
        &self,
        pod: &Pod,
        mut pvc: PersistentVolumeClaim,
        volume: &PersistentVolume,
        source: &csi::CsiVolume,
        last_size_bytes: i64,
    ) -> Result<Option<i64>, VolumeError> {
        let action = expansion_action(&pvc, volume, last_size_bytes);
        let size = pv_size(volume);
        if action == ExpansionAction::Nothing {
            return Ok(Some(last_size_bytes));
        }

        if action == ExpansionAction::ExpandAndUpdatePvc {
            let status_patch =
                json!({"allocatedResourceStatuses": {"storage": "NodeResizeInProgress"}});
            pvc = patch_pvc_status(&self.client, &pvc, status_patch).await?;
        }

        let name = volume.metadata.name.as_deref().unwrap_or_default();
        match self.node_expand(pod, source, size).await {
            Err(status)
                if action == ExpansionAction::ExpandLocally
                    && status.code() == Code::Unimplemented =>
            {
                Ok(Some(size))
            }
            Err(status) => self.handle_expand_error(pod, &pvc, name, &status).await,
            Ok(()) => {
                let node = &self.node;
                let message =
                    format!("MountVolume.NodeExpandVolume succeeded for volume {name:?} {node}");

                for object_ref in [object_reference(pod), object_reference(&pvc)] {
                    self.record_event(
                        object_ref,
                        EventType::Normal,
                        "FileSystemResizeSuccessful",
                        &message,
                    );
                }

                if action == ExpansionAction::ExpandAndUpdatePvc {
                    let capacity = volume.spec.as_ref().and_then(|spec| spec.capacity.as_ref());
                    let storage = capacity.and_then(|capacity| capacity.get("storage"));
                    let status_patch = json!({
                        "capacity": {"storage": storage},
                        "conditions": resize_conditions(&pvc, None),
                        "allocatedResourceStatuses": {"storage": null},
                    });
                    patch_pvc_status(&self.client, &pvc, status_patch).await?;
                }

                Ok(Some(size))
            }
        }
    }

    /// Records an expansion failure. Only final errors are written to the PVC's status.
    async fn handle_expand_error(
        &self,
        pod: &Pod,
        pvc: &PersistentVolumeClaim,
        name: &str,
        status: &Status,
    ) -> Result<Option<i64>, VolumeError> {
        let error = VolumeError::Expand(status.clone());
        let message =
            format!("NodeExpandVolume.NodeExpandVolume failed for volume {name:?} : {error}");
        self.record_event(
            object_reference(pod),
            EventType::Warning,
            "VolumeResizeFailed",
            &message,
        );

        let is_transient = matches!(
            status.code(),
            Code::Cancelled
                | Code::DeadlineExceeded
                | Code::Unavailable
                | Code::ResourceExhausted
                | Code::Aborted
        );

        if !is_transient {
            let conditions = resize_conditions(pvc, Some((&error.to_string(), self.clock.now())));
            let mut status_patch = json!({"conditions": conditions});
            if matches!(status.code(), Code::InvalidArgument | Code::OutOfRange | Code::NotFound) {
                status_patch["allocatedResourceStatuses"] =
                    json!({"storage": "NodeResizeInfeasible"});
            }

            patch_pvc_status(&self.client, pvc, status_patch).await?;
        }

        // A driver without online expansion is called again when the next pod mounts the volume.
        if status.code() == Code::FailedPrecondition { Ok(None) } else { Err(error) }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn claim(mode: &str, state: Option<&str>, capacity: &str) -> PersistentVolumeClaim {
        let states = state.map(|state| json!({"storage": state}));
        let conditions = json!([{"type": "Resizing", "status": "True"},
            {"type": "NodeResizeError", "status": "True"}, {"type": "Other", "status": "True"}]);

        client::json::from_value(json!({
            "spec": {"accessModes": [mode]},
            "status": {"capacity": {"storage": capacity}, "allocatedResourceStatuses": states,
                "conditions": conditions},
        }))
        .unwrap()
    }

    #[test]
    fn expansion_action_follows_pvc_status() {
        let volume = json!({"spec": {"capacity": {"storage": "2Gi"}}});
        let volume: PersistentVolume = client::json::from_value(volume).unwrap();
        for (mode, state, capacity, last_size_bytes, want) in [
            (
                "ReadWriteOnce",
                Some("NodeResizePending"),
                "1Gi",
                1 << 30,
                ExpansionAction::ExpandAndUpdatePvc,
            ),
            (
                "ReadWriteOnce",
                Some("NodeResizeInProgress"),
                "1Gi",
                2 << 30,
                ExpansionAction::ExpandAndUpdatePvc,
            ),
            (
                "ReadWriteOnce",
                Some("ControllerResizeInProgress"),
                "1Gi",
                1 << 30,
                ExpansionAction::Nothing,
            ),
            (
                "ReadWriteOnce",
                Some("NodeResizeInfeasible"),
                "1Gi",
                1 << 30,
                ExpansionAction::Nothing,
            ),
            ("ReadWriteOnce", None, "2Gi", 1 << 30, ExpansionAction::Nothing),
            ("ReadWriteMany", None, "2Gi", 1 << 30, ExpansionAction::ExpandLocally),
            ("ReadWriteMany", None, "1Gi", 1 << 30, ExpansionAction::Nothing),
            ("ReadWriteMany", None, "2Gi", 2 << 30, ExpansionAction::Nothing),
        ] {
            let actual = expansion_action(&claim(mode, state, capacity), &volume, last_size_bytes);
            assert_eq!(actual, want, "{mode} {state:?} {capacity} {last_size_bytes}");
        }
    }

    #[test]
    fn resize_conditions_are_cleared_on_success() {
        let types = |conditions: Value| -> Vec<String> {
            let items = conditions.as_array().unwrap().iter();
            items.map(|c| c["type"].as_str().unwrap().to_owned()).collect()
        };

        let claim = claim("ReadWriteOnce", None, "1Gi");
        assert_eq!(types(resize_conditions(&claim, None)), ["Other"]);

        let failed = resize_conditions(&claim, Some(("no", Timestamp::UNIX_EPOCH)));
        assert_eq!(failed[2]["message"], "failed to expand pvc with no");
        assert_eq!(types(failed), ["Resizing", "Other", "NodeResizeError"]);
    }
}
