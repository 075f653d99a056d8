//! `VolumeRestore` and `NamespaceRestore`: one restore, by a tenant or by an administrator. See ADR 50.

use std::collections::BTreeMap;

use k8s_openapi::apimachinery::pkg::apis::meta::v1::ObjectMeta;
use schemars::JsonSchema;
use serde::{Deserialize, Serialize};

use crate::condition::{Condition, Time, find_true};
use crate::definition::{Column, Definition, Scope};

const COLUMNS: &[Column] = &[
    Column::string("Phase", ".status.phase"),
    Column::string("Reason", ".status.conditions[?(@.status==\"True\")].reason"),
    Column::AGE,
    Column::string("Message", ".status.conditions[?(@.status==\"True\")].message"),
];

/// How `VolumeRestore` is served.
pub const VOLUME_DEFINITION: Definition =
    Definition::of::<VolumeRestore>(Scope::Namespaced, COLUMNS);

/// How `NamespaceRestore` is served.
pub const NAMESPACE_DEFINITION: Definition =
    Definition::of::<NamespaceRestore>(Scope::Cluster, COLUMNS);

/// The label of a `NamespaceRestore` that keeps nodes from starting containers in the namespace that it names.
/// A restore on a new host sets it, because the pods of the cluster's backup may be outdated.
pub const HOLDS_PODS_LABEL: &str = "ironclad.io/holds-pods";
/// The waiting reason of such a container.
pub const HELD_REASON: &str = "NamespaceNotRestored";

/// The condition, always false, of a restore that has not brought back all of its point.
pub const OBJECTS_MATCH: &str = "ObjectsMatch";
/// The condition that everything was restored.
pub const COMPLETE: &str = "Complete";
/// The condition that the restore has stopped, or has left something out.
pub const FAILED: &str = "Failed";
/// The condition that the last attempt at a step has failed. The controller tries again.
pub const STALLED: &str = "Stalled";

const NAME_PATTERN: &str = "^[a-z0-9][-a-z0-9.]*$";

/// Restores claims of its namespace, or all that the namespace has lost, with the permissions of
/// the user who creates it. It stops if it would pass over newer data that the spec does not decline.
#[derive(Debug, Clone, Default, PartialEq, Serialize, Deserialize, JsonSchema)]
pub struct VolumeRestore {
    /// The standard metadata.
    #[schemars(skip)]
    pub metadata: ObjectMeta,
    /// What to restore. It cannot be changed.
    #[serde(default)]
    pub spec: VolumeRestoreSpec,
    /// The copies that were found, and how far the restore is.
    #[serde(default)]
    pub status: RestoreStatus,
}

typed_objects::custom_resource!(VolumeRestore, "ironclad.io", "v1", "volumerestores");

/// What a tenant restores.
#[derive(Debug, Clone, Default, PartialEq, Serialize, Deserialize, JsonSchema)]
#[serde(default, rename_all = "camelCase")]
pub struct VolumeRestoreSpec {
    /// What to restore.
    #[serde(flatten)]
    pub options: RestoreOptions,
    /// The user who has created the object. The API server sets this.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub requester: Option<Requester>,
}

/// A user whom the volume controller impersonates.
#[derive(Debug, Clone, Default, PartialEq, Serialize, Deserialize, JsonSchema)]
#[serde(default, rename_all = "camelCase")]
pub struct Requester {
    /// The user's name.
    pub username: String,
    /// The user's groups.
    pub groups: Vec<String>,
    /// What else the authenticator has said about the user.
    pub extra: BTreeMap<String, Vec<String>>,
}

/// Like a VolumeRestore, but also for a namespace that was deleted, under another name, from another
/// cluster, or as a rehearsal. Only a cluster administrator may create one.
#[derive(Debug, Clone, Default, PartialEq, Serialize, Deserialize, JsonSchema)]
pub struct NamespaceRestore {
    /// The standard metadata.
    #[schemars(skip)]
    pub metadata: ObjectMeta,
    /// What to restore. It cannot be changed.
    #[serde(default)]
    pub spec: NamespaceRestoreSpec,
    /// The copies that were found, and how far the restore is.
    #[serde(default)]
    pub status: RestoreStatus,
}

typed_objects::custom_resource!(NamespaceRestore, "ironclad.io", "v1", "namespacerestores");

/// What an administrator restores.
#[derive(Debug, Clone, Default, PartialEq, Serialize, Deserialize, JsonSchema)]
#[serde(default, rename_all = "camelCase")]
pub struct NamespaceRestoreSpec {
    /// The namespace that was backed up.
    #[schemars(length(max = 63), regex(pattern = "^[-a-z0-9]*$"))]
    pub namespace: String,
    /// Its UID, if the name has since been given to another namespace.
    #[serde(rename = "namespaceUID")]
    #[serde(skip_serializing_if = "Option::is_none")]
    pub namespace_uid: Option<String>,
    /// The namespace to restore into, if that has another name. It is created if it is missing, and
    /// gets an isolated copy.
    #[schemars(length(min = 1, max = 253), regex(pattern = NAME_PATTERN))]
    #[serde(skip_serializing_if = "Option::is_none")]
    pub target_namespace: Option<String>,
    /// A further directory with backups, on the host that runs the volume controller.
    #[schemars(regex(pattern = "^/"))]
    #[serde(skip_serializing_if = "Option::is_none")]
    pub directory: Option<String>,
    /// The revision of the cluster's backup that the namespace has just come from. The objects of a later
    /// point replace its own, unless they come with its volumes. A restore of the cluster sets this.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub after_revision: Option<i64>,
    /// Restore into an isolated scratch namespace, wait until the workloads are ready, and delete it.
    pub rehearsal: bool,
    /// How long a rehearsal waits for the workloads. The default is 600.
    #[schemars(range(max = 86400))]
    #[serde(skip_serializing_if = "Option::is_none")]
    pub ready_timeout_seconds: Option<u32>,
    /// Give targetNamespace all objects as they were, with their ports, host names and connections.
    pub skip_isolation: bool,
    /// The workloads that a copy starts. The default is all.
    #[schemars(length(max = 256), inner(length(min = 1, max = 253)))]
    pub start: Vec<String>,
    /// The host names of a copy. Without any, it has no Ingress.
    #[schemars(length(max = 256))]
    pub hosts: Vec<CopyHost>,
    /// What to restore.
    #[serde(flatten)]
    pub options: RestoreOptions,
}

/// A host name of a copy.
#[derive(Debug, Clone, Default, PartialEq, Serialize, Deserialize, JsonSchema)]
#[serde(rename_all = "camelCase")]
pub struct CopyHost {
    /// The name.
    #[schemars(length(min = 1, max = 253), regex(pattern = NAME_PATTERN))]
    pub name: String,
    /// The name of the original whose rules it gets. It may be left out if that has only one.
    #[schemars(length(max = 253))]
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub original: Option<String>,
}

impl NamespaceRestoreSpec {
    /// Returns whether it creates an isolated copy of a namespace.
    #[must_use]
    pub fn is_isolated(&self) -> bool {
        let is_copy = self.written_namespace() != Some(&self.namespace);
        self.rehearsal || (is_copy && self.options.claim_name.is_none() && !self.skip_isolation)
    }

    /// Returns the namespace that is written to, or `None` for the scratch namespace of a rehearsal.
    #[must_use]
    pub fn written_namespace(&self) -> Option<&str> {
        (!self.rehearsal).then(|| self.target_namespace.as_deref().unwrap_or(&self.namespace))
    }
}

/// Returns whether a restore of objects has left something out, and has not been repeated.
/// The recovery points that were taken since then lack that too.
#[must_use]
pub fn is_left_incomplete(spec: &NamespaceRestoreSpec, status: &RestoreStatus) -> bool {
    !spec.rehearsal
        && spec.options.has_objects()
        && status.superseded_by.is_none()
        && status.outcome().is_some_and(|outcome| outcome.reason == RestoreReason::Incomplete)
}

/// What to restore, and from which copies.
#[derive(Debug, Clone, Default, PartialEq, Serialize, Deserialize, JsonSchema)]
#[serde(default, rename_all = "camelCase")]
pub struct RestoreOptions {
    /// The claim that was backed up. The default is all claims, and the objects that are missing.
    #[schemars(length(min = 1, max = 253), regex(pattern = NAME_PATTERN))]
    #[serde(skip_serializing_if = "Option::is_none")]
    pub claim_name: Option<String>,
    /// The claim to restore claimName into, if that has another name.
    #[schemars(length(min = 1, max = 253), regex(pattern = NAME_PATTERN))]
    #[serde(skip_serializing_if = "Option::is_none")]
    pub target_claim_name: Option<String>,
    /// Let claims have data from different times, and leave out the other claims of claimName's pods.
    pub skip_companions: bool,
    /// Restore only claims.
    pub skip_objects: bool,
    /// Accept that the RoleBindings which could give a revoked right back stay missing.
    pub skip_bindings: bool,
    /// The name of a RecoveryPoint, or IDs from status.copies. The default is the newest backup.
    #[schemars(length(max = 256), inner(length(min = 1, max = 512)))]
    pub from: Vec<String>,
    /// Use the newest backup that is not after this time.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub time: Option<Time>,
    /// Also restore claims that have data. Their pods are deleted, and the data goes to the trash.
    /// Without claimName and skipObjects, the point's objects also replace the namespace's.
    pub replace: bool,
    /// The IDs of newer copies to pass over, from status.copies.
    #[schemars(length(max = 256), inner(length(max = 512)))]
    pub decline: Vec<String>,
    /// Pass over all newer copies.
    pub decline_all: bool,
    /// Also delete pods that no controller would recreate.
    pub delete_unmanaged_pods: bool,
    /// The node for volumes that have no data. The default is the one that had them.
    #[schemars(length(min = 1, max = 253), regex(pattern = NAME_PATTERN))]
    #[serde(skip_serializing_if = "Option::is_none")]
    pub node: Option<String>,
    /// The StorageClass of new claims. The default is the one that they had.
    #[schemars(length(min = 1, max = 253), regex(pattern = NAME_PATTERN))]
    #[serde(skip_serializing_if = "Option::is_none")]
    pub storage_class_name: Option<String>,
    /// Only list the copies, and choose among them.
    pub dry_run: bool,
}

impl RestoreOptions {
    /// Returns whether objects and images are restored too.
    #[must_use]
    pub fn has_objects(&self) -> bool {
        self.claim_name.is_none() && !self.skip_objects
    }
}

/// How far a restore is.
#[derive(Debug, Clone, Default, PartialEq, Serialize, Deserialize, JsonSchema)]
#[serde(default, rename_all = "camelCase")]
pub struct RestoreStatus {
    /// The stage that the restore has reached. It never returns to an earlier one.
    pub phase: RestorePhase,
    /// When it reached that stage.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub phase_time: Option<Time>,
    /// How often that stage has failed.
    pub failures: u32,
    /// What is being copied or awaited.
    pub progress: String,
    /// The ID of the recovery point that has the namespace's metadata and objects.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub recovery_point: Option<String>,
    /// The ID of the recovery point whose objects replace the namespace's.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub matching_point: Option<String>,
    /// The copies of each claim when the restore began, newest first. Old backups are left out.
    pub copies: Vec<KnownCopy>,
    /// The volumes that are restored.
    pub volumes: Vec<RestoredVolume>,
    /// What was created, kept or left out.
    pub notes: Vec<String>,
    /// If it was incomplete, the name of the restore that has repeated it.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub superseded_by: Option<String>,
    /// Complete: all is restored. Failed: it will not be. Stalled: a step is being repeated.
    pub conditions: Vec<Condition<RestoreReason>>,
}

impl RestoreStatus {
    /// Returns the condition [`FAILED`] or [`COMPLETE`], once one of them is true.
    #[must_use]
    pub fn outcome(&self) -> Option<&Condition<RestoreReason>> {
        find_true(&self.conditions, FAILED).or(find_true(&self.conditions, COMPLETE))
    }
}

/// The stages of a restore, in their order.
#[derive(
    Debug, Clone, Copy, Default, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize, JsonSchema,
)]
pub enum RestorePhase {
    /// The controller has not looked for copies yet.
    #[default]
    Pending,
    /// The namespace and the claims are created.
    Preparing,
    /// The data is restored beside the volumes, which are unchanged.
    Filling,
    /// The pods are stopped, and the volumes get the restored data.
    Switching,
    /// Pods may use the volumes again.
    Releasing,
    /// The missing objects and images are created.
    CreatingObjects,
    /// A rehearsal waits for its workloads.
    Starting,
    /// Temporary data is deleted.
    CleaningUp,
    /// Nothing is left to do.
    Finished,
}

/// One copy of a claim's data.
#[derive(Debug, Clone, Default, PartialEq, Serialize, Deserialize, JsonSchema)]
#[serde(default, rename_all = "camelCase")]
pub struct KnownCopy {
    /// The claim.
    pub claim_name: String,
    /// What spec.from and spec.decline call it.
    pub id: String,
    /// What it is.
    pub kind: CopyKind,
    /// Its node, bucket or directory.
    pub location: String,
    /// When it was taken, or last written to.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub time: Option<Time>,
    /// What the restore does with it.
    pub verdict: CopyVerdict,
}

/// What a copy is.
#[derive(
    Debug, Clone, Copy, Default, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize, JsonSchema,
)]
pub enum CopyKind {
    /// The data that the claim has now.
    Current,
    /// Data on a node that no claim has.
    Leftover,
    /// The data of a PersistentVolume that has outlived its claim.
    Retained,
    /// Data in the trash of a node.
    Trash,
    /// A crash-consistent backup.
    Backup,
    /// A backup that was read while its pods wrote.
    LiveBackup,
    /// A backup that may not restore.
    DamagedBackup,
    /// A node or target that cannot be asked, or a backup in such a place.
    #[default]
    Unreachable,
}

/// What a restore does with a copy.
#[derive(
    Debug, Clone, Copy, Default, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize, JsonSchema,
)]
pub enum CopyVerdict {
    /// The claim gets or keeps it.
    Chosen,
    /// It is or may be newer than the chosen one, so the restore has stopped.
    Newer,
    /// It is newer, and the spec passes over it.
    Declined,
    /// It is not needed.
    #[default]
    Unused,
}

/// One volume of a restore.
#[derive(Debug, Clone, Default, PartialEq, Serialize, Deserialize, JsonSchema)]
#[serde(default, rename_all = "camelCase")]
pub struct RestoredVolume {
    /// The claim that was backed up.
    pub source_claim_name: String,
    /// The claim that gets the data.
    pub claim_name: String,
    /// The name of its PersistentVolume.
    pub volume_name: String,
    /// The node that gets the data.
    pub node: String,
    /// The node that had the volume, if it existed.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub previous_node: Option<String>,
    /// Identifies the data that the volume had on its new node. No other data is replaced.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub previous_identity: Option<String>,
    /// The ID of the recovery point with the claim's definition, and by default its data.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub recovery_point: Option<String>,
    /// Identifies the restored data on the node, once it is complete.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub identity: Option<String>,
    /// For the bind mounts of a Compose project, the paths that the point's code could write to. Nothing else
    /// in the project's folder is replaced.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub writable_paths: Option<Vec<String>>,
}

/// Why a condition of a restore has its status.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
pub enum RestoreReason {
    /// Everything is restored.
    Restored,
    /// The restore would start.
    DryRun,
    /// The workloads of a rehearsal became ready.
    Rehearsed,
    /// No copy matches the spec.
    NoBackup,
    /// The restore would pass over a copy that is or may be newer.
    NewerCopy,
    /// The backups are of several claims or namespaces of one name, or do not match each other.
    Ambiguous,
    /// The claim has data, and spec.replace is not set.
    ClaimHasData,
    /// A claim, pod, node or setting does not allow the restore.
    Unsuitable,
    /// Some objects or claims were not restored. The notes name them.
    Incomplete,
    /// The workloads of a rehearsal did not become ready.
    NotReady,
    /// A request to the target, a node or the API server has failed.
    RequestFailed,
}
