//! Reads the PersistentVolumes of the built-in driver.

pub mod copies;
pub mod trash;

use std::collections::BTreeMap;

use apimachinery::time::human_duration;
use client::client::Scope;
use client::local_volumes::{self, ERROR_ANNOTATION, LocalVolume, PROGRESS_ANNOTATION};
use client::{Client, Key};
use jiff::Timestamp;
use k8s_openapi::api::core::v1::{PersistentVolume, PersistentVolumeClaim};
use kinds::recovery_point::{LastBackup, RecoveryPoint};
use wire::apiserver as pb;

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

    /// Returns why the last attempt to fill the volume failed.
    #[must_use]
    pub fn error(&self) -> Option<&str> {
        self.annotation(ERROR_ANNOTATION)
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

    /// Returns an annotation, unless it is missing or empty.
    #[must_use]
    pub fn annotation(&self, name: &str) -> Option<&str> {
        local_volumes::annotation(&self.object.metadata, name)
    }

    /// Returns whether a move has locked the volume.
    #[must_use]
    pub fn is_locked(&self) -> bool {
        let mut finalizers = self.object.metadata.finalizers.iter().flatten();
        finalizers.any(|finalizer| kinds::volume_move::is_lock(finalizer))
    }

    /// Returns whether the PersistentVolume is being deleted.
    #[must_use]
    pub fn is_deleted(&self) -> bool {
        self.object.metadata.deletion_timestamp.is_some()
    }

    /// Returns the UID of the claim. Another claim may have its name by now.
    #[must_use]
    pub fn claim_uid(&self) -> Option<&str> {
        self.object.spec.as_ref()?.claim_ref.as_ref()?.uid.as_deref()
    }

    /// Returns a request about the copy on `node`.
    #[must_use]
    pub fn request(&self, node: &str, operation: &str) -> pb::VolumeRequest {
        let volume = Some(self.local.clone());
        pb::VolumeRequest { node: node.to_owned(), volume, operation: operation.to_owned() }
    }

    /// Names the volume as the subject of a copy.
    #[must_use]
    pub fn as_source(&self) -> pb::VolumeSource {
        pb::VolumeSource { source: Some(pb::volume_source::Source::Volume(self.local.clone())) }
    }
}

/// A local volume with its claim.
#[derive(Debug, Clone)]
pub struct BoundVolume {
    /// The volume.
    pub volume: Volume,
    /// Whether the claim wants backups.
    pub is_backed_up: bool,
    /// Whether the claim is deleted with its pod.
    pub is_ephemeral: bool,
    /// What the recovery points say about it.
    pub last_backup: LastBackup,
}

impl BoundVolume {
    /// Returns the age of the last good backup, or why there is none.
    #[must_use]
    pub fn backup_age(&self, now: Timestamp) -> String {
        match self.last_backup.time {
            _ if !self.is_backed_up => "opted out".to_owned(),
            Some(time) => human_duration((now.as_second() - time.as_second()).max(0)),
            None => "none".to_owned(),
        }
    }
}

/// Lists the local volumes that are bound or waiting to be, sorted by their claims.
///
/// # Errors
/// If the request fails.
pub async fn list(client: &Client) -> Result<Vec<Volume>, client::Error> {
    let scope = Scope { labels: local_volumes::NODE_LABEL.to_owned(), ..Scope::default() };
    let (objects, _) = client.list::<PersistentVolume>(&scope).await?;
    let mut volumes: Vec<Volume> = objects.iter().filter_map(Volume::new).collect();

    volumes.retain(|volume| !volume.is_deleted());
    volumes.sort_by(|a, b| a.claim.cmp(&b.claim));
    Ok(volumes)
}

/// Lists the local volumes whose claims exist.
///
/// # Errors
/// If a request fails.
pub async fn list_bound(client: &Client) -> Result<Vec<BoundVolume>, client::Error> {
    let (claims, _) = client.list::<PersistentVolumeClaim>(&Scope::default()).await?;
    let claims: BTreeMap<Key, _> =
        claims.iter().map(|claim| (Key::from_meta(&claim.metadata), claim)).collect();

    let points = recovery_points(client, "").await?;
    let now = daemon::Clock::system().now();

    let bind = |volume: Volume| {
        let claim = claims
            .get(&volume.claim)
            .filter(|claim| claim.metadata.uid.as_deref() == volume.claim_uid())?;
        let is_ephemeral = local_volumes::is_ephemeral(claim);
        Some(BoundVolume {
            is_backed_up: local_volumes::is_backed_up(claim),
            is_ephemeral,
            last_backup: LastBackup::of(volume.name(), &points, now),
            volume,
        })
    };
    Ok(list(client).await?.into_iter().filter_map(bind).collect())
}

/// Lists the recovery points of a namespace, or of all.
///
/// # Errors
/// If the request fails.
pub async fn recovery_points(
    client: &Client,
    namespace: &str,
) -> Result<Vec<RecoveryPoint>, client::Error> {
    Ok(client.list(&Scope { namespace: namespace.to_owned(), ..Scope::default() }).await?.0)
}
