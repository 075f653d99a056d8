//! A PersistentVolume of the built-in driver, and the annotations that record work on it.

use client::Key;
use client::local_volumes::{self, LocalVolume};
pub(crate) use client::local_volumes::{ERROR_ANNOTATION, PROGRESS_ANNOTATION};
use jiff::Timestamp;
use k8s_openapi::api::core::v1::PersistentVolume;
use wire::apiserver as pb;

/// A claim or snapshot to copy.
pub(crate) struct DataSource {
    pub(crate) node: String,
    pub(crate) source: pb::VolumeSource,
    pub(crate) capacity_bytes: i64,
    /// `None` for a snapshot that an administrator has imported without its mode.
    pub(crate) is_block: Option<bool>,
}

/// A local volume that has a node and a claim.
#[derive(Debug, Clone)]
pub struct Volume {
    /// The API object.
    pub object: PersistentVolume,
    /// The description for its node.
    pub local: LocalVolume,
    /// The node with the authoritative copy of the data.
    pub node: String,
    /// The claim that it is or was bound to.
    pub claim: Key,
}

impl Volume {
    /// Returns `None` for any other volume.
    #[must_use]
    pub fn new(object: &PersistentVolume) -> Option<Self> {
        Some(Self {
            local: local_volumes::describe(object)?,
            node: local_volumes::node_name(object)?.to_owned(),
            claim: local_volumes::claim_key(object)?,
            object: object.clone(),
        })
    }

    /// Returns the name of the PersistentVolume.
    #[must_use]
    pub fn name(&self) -> &str {
        &self.local.id
    }

    /// Returns what the controller is doing with the volume.
    #[must_use]
    pub fn progress(&self) -> Option<&str> {
        self.annotation(PROGRESS_ANNOTATION)
    }

    /// Returns why the last attempt to fill or move the volume failed.
    #[must_use]
    pub fn error(&self) -> Option<&str> {
        self.annotation(ERROR_ANNOTATION)
    }

    /// Returns when the last good backup was taken.
    #[must_use]
    pub fn last_backup(&self) -> Option<Timestamp> {
        apimachinery::time::parse(self.annotation(local_volumes::LAST_BACKUP_ANNOTATION)?)
    }

    /// Returns whether the volume is still being filled from a snapshot, claim or backup.
    #[must_use]
    pub fn is_populating(&self) -> bool {
        self.annotation(local_volumes::POPULATE_ANNOTATION).is_some()
    }

    /// Returns whether the volume should have data: a pod has used it, or it has been filled.
    #[must_use]
    pub fn has_data(&self) -> bool {
        !self.is_populating() && self.annotation(local_volumes::CREATE_ANNOTATION).is_none()
    }

    pub(crate) fn annotation(&self, name: &str) -> Option<&str> {
        local_volumes::annotation(&self.object.metadata, name)
    }

    pub(crate) fn is_deleted(&self) -> bool {
        self.object.metadata.deletion_timestamp.is_some()
    }

    /// Returns the UID of the claim. Another claim may have its name by now.
    pub(crate) fn claim_uid(&self) -> Option<&str> {
        self.object.spec.as_ref()?.claim_ref.as_ref()?.uid.as_deref()
    }

    pub(crate) fn request(&self, node: &str, operation: &str) -> pb::VolumeRequest {
        let volume = Some(self.local.clone());
        pb::VolumeRequest { node: node.to_owned(), volume, operation: operation.to_owned() }
    }

    pub(crate) fn as_source(&self) -> pb::VolumeSource {
        pb::VolumeSource { source: Some(pb::volume_source::Source::Volume(self.local.clone())) }
    }
}
