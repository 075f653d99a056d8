//! Matches PersistentVolumes to PersistentVolumeClaims.

use std::sync::Arc;

use apimachinery::quantity::Quantity;
use client::Key;
use k8s_openapi::api::core::v1::{
    ObjectReference, PersistentVolume, PersistentVolumeClaim, PersistentVolumeClaimSpec,
    PersistentVolumeSpec,
};

use crate::pod_control::selector_matches;

/// Returns the claim's storage request in bytes.
pub(super) fn requested_bytes(spec: &PersistentVolumeClaimSpec) -> i64 {
    let requests = spec.resources.as_ref().and_then(|r| r.requests.as_ref());
    let storage = requests.and_then(|r| r.get("storage"));
    storage.and_then(|q| Quantity::parse(&q.0).ok()).map_or(0, Quantity::value)
}

fn capacity_bytes(spec: &PersistentVolumeSpec) -> i64 {
    let storage = spec.capacity.as_ref().and_then(|c| c.get("storage"));
    storage.and_then(|q| Quantity::parse(&q.0).ok()).map_or(0, Quantity::value)
}

/// Returns whether `reference` points to this claim. A reference without a UID matches by name.
pub(super) fn refers_to(reference: &ObjectReference, claim: &PersistentVolumeClaim) -> bool {
    reference.name == claim.metadata.name
        && reference.namespace == claim.metadata.namespace
        && reference
            .uid
            .as_ref()
            .is_none_or(|uid| uid.is_empty() || Some(uid) == claim.metadata.uid.as_ref())
}

/// Returns the key of the volume's `claimRef`.
pub(super) fn claim_key(volume: &PersistentVolume) -> Option<Key> {
    let reference = volume.spec.as_ref()?.claim_ref.as_ref()?;
    let part = |text: &Option<String>| text.clone().unwrap_or_default();
    Some(Key::new(part(&reference.namespace), part(&reference.name)))
}

/// Returns why a volume does not satisfy a claim, or `None` if it does. A pre-bound volume may have
/// any class.
pub(super) fn mismatch_reason(
    volume: &PersistentVolumeSpec,
    claim: &PersistentVolumeClaimSpec,
) -> Option<&'static str> {
    let mode = |mode: &Option<String>| mode.clone().unwrap_or_else(|| "Filesystem".to_owned());
    let modes = volume.access_modes.as_deref().unwrap_or_default();
    if capacity_bytes(volume) < requested_bytes(claim) {
        Some("requested PV is too small")
    } else if volume.claim_ref.is_none()
        && volume.storage_class_name.clone().unwrap_or_default()
            != claim.storage_class_name.clone().unwrap_or_default()
    {
        Some("storageClassName does not match")
    } else if mode(&volume.volume_mode) != mode(&claim.volume_mode) {
        Some("incompatible volumeMode")
    } else if !claim.access_modes.iter().flatten().all(|access_mode| modes.contains(access_mode)) {
        Some("incompatible accessMode")
    } else {
        None
    }
}

/// Returns a matching volume that is pre-bound to the claim, or else the smallest available one
/// unless `prebound_only` is set.
pub(super) fn find_best_match<'a>(
    volumes: &'a [Arc<PersistentVolume>],
    claim: &PersistentVolumeClaim,
    prebound_only: bool,
) -> Option<&'a Arc<PersistentVolume>> {
    let claim_spec = claim.spec.as_ref()?;
    let fits = |volume: &&Arc<PersistentVolume>| {
        let Some(spec) = &volume.spec else { return false };
        volume.metadata.deletion_timestamp.is_none() && mismatch_reason(spec, claim_spec).is_none()
    };

    let is_prebound = |volume: &&Arc<PersistentVolume>| {
        let reference = volume.spec.as_ref().and_then(|s| s.claim_ref.as_ref());
        reference.is_some_and(|reference| refers_to(reference, claim))
    };

    if let Some(prebound) = volumes.iter().filter(fits).find(is_prebound) {
        return Some(prebound);
    }
    if prebound_only {
        return None;
    }

    let is_available = |volume: &&Arc<PersistentVolume>| {
        volume.spec.as_ref().is_some_and(|s| s.claim_ref.is_none())
            && volume.status.as_ref().and_then(|s| s.phase.as_deref()) == Some("Available")
            && (claim_spec.selector.is_none()
                || selector_matches(claim_spec.selector.as_ref(), volume.metadata.labels.as_ref()))
    };

    let size = |volume: &&Arc<PersistentVolume>| {
        (volume.spec.as_ref().map_or(0, capacity_bytes), volume.metadata.name.clone())
    };
    volumes.iter().filter(fits).filter(is_available).min_by_key(size)
}
