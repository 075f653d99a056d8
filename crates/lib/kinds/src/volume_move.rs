//! `VolumeMove`: one move of local volumes to another node. See ADR 36.

use k8s_openapi::apimachinery::pkg::apis::meta::v1::ObjectMeta;
use schemars::JsonSchema;
use serde::{Deserialize, Serialize};

use crate::condition::{self, Condition};
use crate::definition::{Column, Definition, Scope};

/// How `VolumeMove` is served.
pub const DEFINITION: Definition = Definition::of::<VolumeMove>(
    Scope::Namespaced,
    &[
        Column::string("Claim", ".spec.claimName"),
        Column::string("From", ".status.volumes[0].sourceNode"),
        Column::string("To", ".status.targetNode"),
        Column::string("Phase", ".status.phase"),
        Column::string("Result", ".status.result"),
        Column::string("Reason", ".status.conditions[?(@.status==\"True\")].reason"),
        Column::AGE,
        Column::integer("Sent", ".status.progress.sentBytes").wide(),
        Column::string("Message", ".status.conditions[?(@.status==\"True\")].message").wide(),
    ],
);

/// The condition that the volumes have moved, and their old copies are deleted.
pub const COMPLETE: &str = "Complete";
/// The condition that the move was rejected, cancelled or given up.
pub const FAILED: &str = "Failed";
/// The condition that the last attempt at a step has failed. The controller keeps trying.
pub const STALLED: &str = "Stalled";

/// Starts the finalizer with which a move locks a PersistentVolume. The move's UID follows.
pub const LOCK_PREFIX: &str = "volume-move.ironclad.io/";

/// Returns the UID of the move whose lock a finalizer of a PersistentVolume is. The lock of release
/// 0.2.0 gets the name that its moves gave the nodes. No VolumeMove has that, so it is abandoned.
#[must_use]
pub fn lock_holder(finalizer: &str) -> Option<&str> {
    match finalizer {
        "ironclad.io/volume-move" => Some("move"),
        _ => finalizer.strip_prefix(LOCK_PREFIX),
    }
}

/// Returns whether a finalizer of a PersistentVolume is the lock of a move.
#[must_use]
pub fn is_lock(finalizer: &str) -> bool {
    lock_holder(finalizer).is_some()
}

/// The most volumes that move together.
pub const MAX_VOLUMES: usize = 64;

/// Moves a claim's local volume to another node, with the other local volumes of its pods. The pods
/// are evicted for the last part of the copy. Deleting a VolumeMove before the switch cancels it.
#[derive(Debug, Clone, Default, PartialEq, Serialize, Deserialize, JsonSchema)]
pub struct VolumeMove {
    /// The standard metadata.
    #[schemars(skip)]
    pub metadata: ObjectMeta,
    /// What to move, and where.
    pub spec: VolumeMoveSpec,
    /// How far the move is.
    #[serde(default)]
    pub status: VolumeMoveStatus,
}
typed_objects::custom_resource!(VolumeMove, "ironclad.io", "v1", "volumemoves");

/// What to move, and where. Only `cancel` can be changed.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
#[serde(rename_all = "camelCase")]
#[schemars(extend("x-kubernetes-validations" = [{
    "rule": "self.claimName == oldSelf.claimName && \
        (has(self.targetNode) ? has(oldSelf.targetNode) && self.targetNode == oldSelf.targetNode : !has(oldSelf.targetNode)) && \
        (has(self.deleteUnmanagedPods) && self.deleteUnmanagedPods) == (has(oldSelf.deleteUnmanagedPods) && oldSelf.deleteUnmanagedPods)",
    "message": "only cancel can be changed. Create another VolumeMove",
}]))]
pub struct VolumeMoveSpec {
    /// The name of the PersistentVolumeClaim.
    #[schemars(length(min = 1, max = 253), regex(pattern = "^[a-z0-9][-a-z0-9.]*$"))]
    pub claim_name: String,
    /// The node to move to. The default is the one with the most free space that the pods allow.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    #[schemars(length(min = 1, max = 253), regex(pattern = "^[a-z0-9][-a-z0-9.]*$"))]
    pub target_node: Option<String>,
    /// Also evict pods that no controller would recreate. By default, such a pod fails the move.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub delete_unmanaged_pods: bool,
    /// Set this to return the volumes to their source.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub cancel: Option<CancelMode>,
}

/// How late a move may be cancelled.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
pub enum CancelMode {
    /// Only before the phase Committed. No data is lost.
    Safe,
    /// Also until a pod is ready on the target. What pods have written there is given up.
    Force,
}

/// How far a move is.
#[derive(Debug, Clone, Default, PartialEq, Serialize, Deserialize, JsonSchema)]
#[serde(default, rename_all = "camelCase")]
pub struct VolumeMoveStatus {
    /// The stage that the move has reached. It never returns to an earlier one.
    pub phase: MovePhase,
    /// The outcome, as soon as it is decided. Cleaning up may take longer.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub result: Option<MoveResult>,
    /// The node that the volumes move to.
    #[serde(skip_serializing_if = "String::is_empty")]
    #[schemars(length(max = 253))]
    pub target_node: String,
    /// The volumes that move, chosen when the move starts.
    #[serde(skip_serializing_if = "Vec::is_empty")]
    #[schemars(length(max = MAX_VOLUMES))]
    pub volumes: Vec<MovedVolume>,
    /// The copy that is running.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub progress: Option<CopyProgress>,
    /// Complete: the volumes have moved. Failed: they will not. Stalled: a step keeps failing.
    #[serde(skip_serializing_if = "Vec::is_empty")]
    #[schemars(length(max = 3))]
    pub conditions: Vec<Condition<MoveReason>>,
}

/// The stages of a move, in their order.
#[derive(
    Debug, Clone, Copy, Default, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize, JsonSchema,
)]
pub enum MovePhase {
    /// The controller has not checked the request yet.
    #[default]
    Pending,
    /// The data is copied while the pods run.
    Copying,
    /// The first copy of every volume is complete.
    Copied,
    /// No further pod can use the source. The pods are evicted, and the rest is copied.
    Sealed,
    /// The checksums of all files are equal.
    Verified,
    /// The target has the data on its disk, and becomes authoritative.
    Committed,
    /// The target is authoritative. The source keeps its copy until a pod is ready.
    Switched,
    /// The volumes return to their source.
    Cancelling,
    /// The copies that are not authoritative are deleted.
    CleaningUp,
    /// Nothing is left to do.
    Finished,
}

/// The outcome of a move.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
pub enum MoveResult {
    /// The volumes are on the target.
    Moved,
    /// A user has cancelled or deleted the move.
    Cancelled,
    /// The condition Failed says why.
    Failed,
}

/// One volume of a move.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
#[serde(rename_all = "camelCase")]
pub struct MovedVolume {
    /// The name of its claim.
    pub claim_name: String,
    /// The UID of its claim. A new claim of that name is not moved.
    #[serde(rename = "claimUID")]
    pub claim_uid: String,
    /// The name of the PersistentVolume.
    pub volume_name: String,
    /// The node that had the volume when the move started.
    pub source_node: String,
    /// Whether the move has made the target's copy authoritative.
    #[serde(default)]
    pub switched: bool,
}

/// How much of a volume has been copied.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
#[serde(rename_all = "camelCase")]
pub struct CopyProgress {
    /// The claim whose volume is being copied.
    pub claim_name: String,
    /// The bytes that this attempt has sent.
    pub sent_bytes: u64,
}

/// Why a condition of a move has its status.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
pub enum MoveReason {
    /// The volumes are on the target.
    Moved,
    /// A user has cancelled or deleted the move.
    Cancelled,
    /// The claim does not exist, or has no local volume with data.
    ClaimNotMovable,
    /// Another move has one of the volumes.
    VolumeBusy,
    /// The node that has a volume is not Ready.
    SourceNotReady,
    /// The target does not exist, is not Ready, is cordoned, or does not suit a pod.
    TargetUnsuitable,
    /// A pod would not come back on any other node.
    PodNotMovable,
    /// A claim or its volume was deleted during the move.
    ClaimDeleted,
    /// A volume was restored from a backup during the move.
    VolumeReassigned,
    /// The move has come back with a backup of the cluster.
    ClusterRestored,
    /// A node does not respond.
    NodeUnavailable,
    /// A node does not have the data that it should have.
    DataMissing,
    /// Copying has failed, such as for a full disk.
    CopyFailed,
    /// A pod cannot be evicted, such as for its PodDisruptionBudget.
    EvictionFailed,
    /// Another request to a node or to the API server has failed.
    RequestFailed,
}

impl VolumeMove {
    /// Returns whether the move is not finished, and concerns the claim `name` of its namespace.
    #[must_use]
    pub fn is_moving(&self, name: &str) -> bool {
        let is_companion = self.status.volumes.iter().any(|volume| volume.claim_name == name);
        self.status.phase != MovePhase::Finished && (self.spec.claim_name == name || is_companion)
    }
}

impl VolumeMoveStatus {
    /// Returns the condition of a type if it is True.
    #[must_use]
    pub fn true_condition(&self, type_: &str) -> Option<&Condition<MoveReason>> {
        condition::find_true(&self.conditions, type_)
    }

    /// Says what the move is doing, for people.
    #[must_use]
    pub fn activity(&self) -> String {
        let target = &self.target_node;
        let activity = match self.phase {
            MovePhase::Pending => "waiting for the volume controller".to_owned(),
            MovePhase::Copying | MovePhase::Copied => format!("copying to {target}"),
            MovePhase::Sealed if self.progress.is_none() => "stopping its pods".to_owned(),
            MovePhase::Sealed => "copying the rest and verifying".to_owned(),
            MovePhase::Verified | MovePhase::Committed => format!("switching to {target}"),
            MovePhase::Switched => format!("waiting for a ready pod on {target}"),
            MovePhase::Cancelling => format!("cancelling the move to {target}"),
            MovePhase::CleaningUp => "deleting the spare copy".to_owned(),
            MovePhase::Finished => "finished".to_owned(),
        };

        let mebibytes = self.progress.as_ref().map_or(0, |progress| progress.sent_bytes >> 20);
        match self.true_condition(STALLED) {
            Some(stalled) => format!("{activity}; the last attempt failed: {}", stalled.message),
            None if mebibytes > 0 => format!("{activity}: {mebibytes} MiB sent"),
            None => activity,
        }
    }
}
