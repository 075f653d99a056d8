//! What the rules for pods and for storage both ask about a PersistentVolumeClaim.

use k8s_openapi::api::core::v1::{PersistentVolumeClaim, Volume};

use crate::finding::Finding;
use crate::object::{Object, ObjectRef};
use crate::text;

/// Returns the claim behind one of a pod's volumes.
pub(super) fn claim_of(pod: &Object, volume: &Volume) -> Option<ObjectRef> {
    let named = volume.persistent_volume_claim.as_ref().map(|source| source.claim_name.clone());
    let generated = volume.ephemeral.as_ref().map(|_| format!("{}-{}", pod.name(), volume.name));
    Some(pod.reference.sibling::<PersistentVolumeClaim>(&named.or(generated)?))
}

pub(super) fn uses_claim(pod: &Object, claim: &ObjectRef) -> bool {
    let volumes: Vec<Volume> = pod.field(&["spec", "volumes"]);
    volumes.iter().any(|volume| claim_of(pod, volume).as_ref() == Some(claim))
}

pub(super) fn failed_expansion(claim: &Object) -> Option<Finding> {
    let this = &claim.reference;
    let mut conditions = claim.conditions().into_iter();
    let error = conditions
        .find(|condition| condition.type_.ends_with("ResizeError") && condition.is_true())?;

    let cause = format!("{this} has not been expanded: {}.", text::clause(&error.message));
    let advice = "If the node cannot grow a mounted volume, stop its pods and start them again";
    Some(Finding::new("ExpansionFailed", this, cause).degraded().status(error).advice(advice))
}
