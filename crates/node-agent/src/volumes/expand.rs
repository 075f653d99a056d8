//! Volumes that become larger while pods have them: their storage is enlarged by its controller, what is on it by the driver
//! here.
//!
//! How far that is stands in the claim's status, which is our only memory of it, in the kubelet's words.

use apimachinery::quantity::Quantity;
use client::plan::reference;
use client::{Client, Patch};
use jiff::Timestamp;
use k8s_openapi::api::core::v1::{
    PersistentVolume, PersistentVolumeClaim, PersistentVolumeClaimCondition, Pod, Volume,
};
use k8s_openapi::apimachinery::pkg::apis::meta::v1::Time;
use serde_json::{Value, json};
use tonic::{Code, Status};

use super::{Volumes, csi, pvc};

/// The conditions of a claim that are about its size.
const CONDITIONS: [&str; 4] =
    ["FileSystemResizePending", "Resizing", "ControllerResizeError", "NodeResizeError"];

/// What is to be done on this node about the size of a volume.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Due {
    Nothing,
    /// Enlarge it, and say so in the claim.
    Claim,
    /// Enlarge it here as well: another node has done so and said it.
    Here,
}

fn bytes(list: Option<&crate::pod::resources::List>) -> i64 {
    crate::pod::resources::quantity(list, "storage").map_or(0, Quantity::value)
}

/// How large a volume is by now.
pub(super) fn size(volume: &PersistentVolume) -> i64 {
    bytes(volume.spec.as_ref().and_then(|spec| spec.capacity.as_ref()))
}

/// What is due, where the node has `known` bytes of the volume.
fn due(claim: &PersistentVolumeClaim, volume: &PersistentVolume, known: i64) -> Due {
    let status = claim.status.clone().unwrap_or_default();
    let states = status.allocated_resource_statuses.unwrap_or_default();
    match states.get("storage").map(String::as_str) {
        Some("NodeResizePending" | "NodeResizeInProgress") => Due::Claim,
        Some(_) => Due::Nothing,
        None => {
            let modes = claim.spec.iter().flat_map(|spec| spec.access_modes.iter().flatten());
            let is_shared = modes.into_iter().any(|mode| mode == "ReadWriteMany");
            let is_told = bytes(status.capacity.as_ref()) >= size(volume);
            if is_shared && is_told && known < size(volume) { Due::Here } else { Due::Nothing }
        }
    }
}

/// The conditions of a claim, with those about its size replaced.
fn conditions(claim: &PersistentVolumeClaim, error: Option<(&str, Timestamp)>) -> Value {
    let old = claim.status.iter().flat_map(|status| status.conditions.iter().flatten());
    let stays = |c: &&PersistentVolumeClaimCondition| match error {
        Some(_) => c.type_ != CONDITIONS[3],
        None => !CONDITIONS.contains(&c.type_.as_str()),
    };
    let mut new: Vec<PersistentVolumeClaimCondition> = old.filter(stays).cloned().collect();
    new.extend(error.map(|(error, now)| PersistentVolumeClaimCondition {
        type_: CONDITIONS[3].to_owned(),
        status: "True".to_owned(),
        last_transition_time: Some(Time(now)),
        message: Some(format!("failed to expand pvc with {error}")),
        ..Default::default()
    }));
    json!(new)
}

/// Changes a claim's status, unless somebody else has.
async fn tell(
    client: &Client,
    claim: &PersistentVolumeClaim,
    status: Value,
) -> Result<PersistentVolumeClaim, String> {
    let meta = &claim.metadata;
    let (namespace, name) = (meta.namespace.as_deref(), meta.name.as_deref());
    let change = json!({"metadata": {"resourceVersion": meta.resource_version}, "status": status});
    let (namespace, name) = (namespace.unwrap_or_default(), name.unwrap_or_default());
    let told = client.patch(namespace, name, "status", Patch::Merge(change)).await;
    told.map_err(|error| error.to_string())
}

impl Volumes {
    /// Looks whether a volume that a pod has is to become larger, and has its driver do so; returns how many bytes the node
    /// has of it then, where it had `known`. Nothing where it cannot grow while it is in use.
    ///
    /// # Errors
    /// What the driver says, or the API server.
    pub(super) async fn grown(
        &self,
        pod: &Pod,
        volume: &Volume,
        known: i64,
    ) -> Result<Option<i64>, String> {
        let name = pvc::named(pod, volume).unwrap_or_default();
        let (of_claim, found) = pvc::bound(&self.client, pod, volume, &name).await?;
        let Some(source) = csi::Source::behind(&found, pvc::is_read_only(volume)) else {
            return Ok(None);
        };
        self.expand(pod, of_claim, &found, &source, known).await
    }

    /// The same for a claim and a volume that have just been read.
    pub(super) async fn expand(
        &self,
        pod: &Pod,
        mut of_claim: PersistentVolumeClaim,
        volume: &PersistentVolume,
        source: &csi::Source,
        known: i64,
    ) -> Result<Option<i64>, String> {
        let (due, size) = (due(&of_claim, volume, known), size(volume));
        if due == Due::Nothing {
            return Ok(Some(known));
        }
        if due == Due::Claim {
            let state = json!({"allocatedResourceStatuses": {"storage": "NodeResizeInProgress"}});
            of_claim = tell(&self.client, &of_claim, state).await?;
        }
        let name = volume.metadata.name.as_deref().unwrap_or_default();
        match self.enlarge(pod, source, size).await {
            Err(status) if due == Due::Here && status.code() == Code::Unimplemented => {
                Ok(Some(size))
            }
            Err(status) => self.refused(pod, &of_claim, name, &status).await,
            Ok(()) => {
                let node = &self.node;
                let text =
                    format!("MountVolume.NodeExpandVolume succeeded for volume {name:?} {node}");
                for about in [reference(pod), reference(&of_claim)] {
                    self.say(about, "Normal", "FileSystemResizeSuccessful", &text);
                }
                if due == Due::Claim {
                    let capacity = volume.spec.as_ref().and_then(|spec| spec.capacity.as_ref());
                    let storage = capacity.and_then(|capacity| capacity.get("storage"));
                    let state = json!({
                        "capacity": {"storage": storage},
                        "conditions": conditions(&of_claim, None),
                        "allocatedResourceStatuses": {"storage": null},
                    });
                    tell(&self.client, &of_claim, state).await?;
                }
                Ok(Some(size))
            }
        }
    }

    /// Says why a volume has not become larger. Some reasons are final, others pass.
    async fn refused(
        &self,
        pod: &Pod,
        of_claim: &PersistentVolumeClaim,
        name: &str,
        status: &Status,
    ) -> Result<Option<i64>, String> {
        let error =
            format!("Expander.NodeExpand failed to expand the volume : {}", status.message());
        let text =
            format!("NodeExpandVolume.NodeExpandVolume failed for volume {name:?} : {error}");
        self.say(reference(pod), "Warning", "VolumeResizeFailed", &text);
        let passes = matches!(
            status.code(),
            Code::Cancelled
                | Code::DeadlineExceeded
                | Code::Unavailable
                | Code::ResourceExhausted
                | Code::Aborted
        );
        if !passes {
            let mut state =
                json!({"conditions": conditions(of_claim, Some((&error, self.clock.now())))});
            if matches!(status.code(), Code::InvalidArgument | Code::OutOfRange | Code::NotFound) {
                state["allocatedResourceStatuses"] = json!({"storage": "NodeResizeInfeasible"});
            }
            tell(&self.client, of_claim, state).await?;
        }
        // A driver that cannot do so while the volume is in use is asked again when the next pod gets it.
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
        serde_json::from_value(json!({
            "spec": {"accessModes": [mode]},
            "status": {"capacity": {"storage": capacity}, "allocatedResourceStatuses": states,
                "conditions": conditions},
        }))
        .unwrap()
    }

    #[test]
    fn a_volume_grows_when_it_is_the_nodes_turn() {
        let volume = json!({"spec": {"capacity": {"storage": "2Gi"}}});
        let volume: PersistentVolume = serde_json::from_value(volume).unwrap();
        for (mode, state, capacity, known, want) in [
            ("ReadWriteOnce", Some("NodeResizePending"), "1Gi", 1 << 30, Due::Claim),
            ("ReadWriteOnce", Some("NodeResizeInProgress"), "1Gi", 2 << 30, Due::Claim),
            ("ReadWriteOnce", Some("ControllerResizeInProgress"), "1Gi", 1 << 30, Due::Nothing),
            ("ReadWriteOnce", Some("NodeResizeInfeasible"), "1Gi", 1 << 30, Due::Nothing),
            ("ReadWriteOnce", None, "2Gi", 1 << 30, Due::Nothing),
            ("ReadWriteMany", None, "2Gi", 1 << 30, Due::Here),
            ("ReadWriteMany", None, "1Gi", 1 << 30, Due::Nothing),
            ("ReadWriteMany", None, "2Gi", 2 << 30, Due::Nothing),
        ] {
            let found = due(&claim(mode, state, capacity), &volume, known);
            assert_eq!(found, want, "{mode} {state:?} {capacity} {known}");
        }
    }

    #[test]
    fn conditions_about_the_size_go_when_it_is_right() {
        let types = |conditions: Value| -> Vec<String> {
            let all = conditions.as_array().unwrap().iter();
            all.map(|c| c["type"].as_str().unwrap().to_owned()).collect()
        };
        let claim = claim("ReadWriteOnce", None, "1Gi");
        assert_eq!(types(conditions(&claim, None)), ["Other"]);
        let failed = conditions(&claim, Some(("no", Timestamp::UNIX_EPOCH)));
        assert_eq!(failed[2]["message"], "failed to expand pvc with no");
        assert_eq!(types(failed), ["Resizing", "Other", "NodeResizeError"]);
    }
}
