//! Gives an undeleted claim its former PersistentVolume, and never another one.
//!
//! See [`client::undeleted_claims`].

use std::time::Duration;

use client::local_volumes::{self, annotation, is_built_in};
use client::undeleted_claims::{
    FAILED_REASON, FormerClaim, NAMESPACE_UID_ANNOTATION, failure_message, former_uids,
};
use client::{Action, EventType, Plan};
use k8s_openapi::api::core::v1::{Namespace, PersistentVolume, PersistentVolumeClaim};
use serde_json::json;
use well_known::annotations::CLAIM_REQUEST_BYTES;

use super::matching::requested_bytes;
use super::{ChosenBy, ClaimBindingState, bind, event, pending};

/// How often the Event of a waiting claim is repeated, so that it does not expire.
const EVENT_INTERVAL: Duration = Duration::from_secs(1200);

fn request(claim: &PersistentVolumeClaim) -> i64 {
    claim.spec.as_ref().map_or(0, requested_bytes)
}

/// Returns whether a claim counts against quotas as much as the volume's former claim did.
fn requests_the_same(claim: &PersistentVolumeClaim, volume: &PersistentVolume) -> bool {
    let former =
        annotation(&volume.metadata, CLAIM_REQUEST_BYTES).and_then(|bytes| bytes.parse().ok());
    let class = claim.spec.as_ref().and_then(|spec| spec.storage_class_name.as_deref());
    let volume_class = volume.spec.as_ref().and_then(|spec| spec.storage_class_name.as_deref());

    // A claim without a class gets the default one, if there is one by now.
    volume_class.is_none_or(|name| name.is_empty() || Some(name) == class)
        && request(claim) >= former.unwrap_or(0)
}

fn is_retained(volume: &PersistentVolume) -> bool {
    let policy =
        volume.spec.as_ref().and_then(|spec| spec.persistent_volume_reclaim_policy.as_deref());
    policy.unwrap_or("Retain") == "Retain"
}

fn claim_uid(volume: &PersistentVolume) -> Option<&str> {
    volume.spec.as_ref()?.claim_ref.as_ref()?.uid.as_deref()
}

/// Binds a claim that waits for its former data, or says why it cannot be bound.
pub(super) fn reconcile_claim(state: &ClaimBindingState) -> Plan {
    let claim = &*state.claim;
    let mut volumes =
        state.volumes.iter().filter(|volume| volume.metadata.deletion_timestamp.is_none());

    // The volume controller has recreated it, or an earlier plan was interrupted.
    let uid = claim.metadata.uid.as_deref().unwrap_or_default();
    if let Some(volume) = volumes.clone().find(|volume| claim_uid(volume) == Some(uid)) {
        return bind(claim, volume, ChosenBy::Controller);
    }

    let is_former = |volume: &PersistentVolume| {
        let pair = FormerClaim::of(volume).zip(state.namespace.as_deref());
        pair.is_some_and(|(former, namespace)| former.is_undeleted_as(claim, namespace))
    };
    let retained = volumes.find(|volume| is_retained(volume) && is_former(volume));
    if let Some(volume) = retained.filter(|volume| requests_the_same(claim, volume)) {
        // The cache may still have the namespace of a former tenant.
        return bind(claim, volume, ChosenBy::Controller).require_fresh_cache();
    }

    let is_denied = |volume: &PersistentVolume| {
        former_uids(&claim.metadata).any(|uid| claim_uid(volume) == Some(uid)) && !is_former(volume)
    };
    let failed =
        |problem| event(claim, EventType::Warning, FAILED_REASON, &failure_message(problem));

    let claim_event = if retained.is_some() {
        failed("the claim must request the size and the StorageClass that the deleted claim had")
    } else if state.volumes.iter().any(|volume| is_denied(volume)) {
        failed("the volume of the deleted claim is not known to belong to this namespace")
    } else if state.class.iter().any(|class| is_built_in(&class.provisioner)) {
        let message = "waiting for the volume to return from the trash of its node";
        event(claim, EventType::Normal, "Undeleting", message)
    } else {
        failed(
            "no PersistentVolume with the reclaim policy Retain has the data of the deleted claim, \
             and its StorageClass is missing or has no trash",
        )
    };
    pending(claim).push(claim_event).requeue_after(EVENT_INTERVAL)
}

/// Records the UID of the claim's namespace on a bound volume whose data can outlive the claim.
pub(super) fn record_namespace(
    volume: &PersistentVolume,
    claim: &PersistentVolumeClaim,
    namespace: Option<&Namespace>,
) -> Plan {
    let uid = namespace.and_then(|namespace| namespace.metadata.uid.as_deref());
    let outlives_claim = is_retained(volume) || local_volumes::describe(volume).is_some();
    let bytes = is_retained(volume).then(|| request(claim).to_string());
    let is_recorded = uid == annotation(&volume.metadata, NAMESPACE_UID_ANNOTATION)
        && bytes.as_deref() == annotation(&volume.metadata, CLAIM_REQUEST_BYTES);
    if uid.is_none() || is_recorded || !outlives_claim || local_volumes::is_ephemeral(claim) {
        return Plan::new();
    }

    // A stale cache could pair a deleted claim with the namespace of the next tenant.
    let annotations = json!({NAMESPACE_UID_ANNOTATION: uid, CLAIM_REQUEST_BYTES: bytes});
    let patch = json!({"metadata": {"annotations": annotations}});
    Plan::new().push(Action::merge_if_unchanged(volume, patch)).require_fresh_cache()
}
