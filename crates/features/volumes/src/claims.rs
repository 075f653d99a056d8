//! Facts about claims and their pods that moves, backups and restores share.

use std::collections::BTreeSet;

use apimachinery::quantity::Quantity;
use k8s_openapi::api::core::v1::{PersistentVolumeClaim, Pod};

/// Returns the size that a claim's volume has reached. An expansion may be pending or impossible.
pub(crate) fn actual_bytes(claim: &PersistentVolumeClaim) -> Option<i64> {
    let capacity = claim.status.as_ref()?.capacity.as_ref()?.get("storage")?;
    Quantity::parse(&capacity.0).ok().map(Quantity::value)
}

/// Returns whether a pod is bound to another node than `node`.
pub(crate) fn is_outside(pod: &Pod, node: &str) -> bool {
    let bound = pod.spec.as_ref().and_then(|spec| spec.node_name.as_deref());
    bound.is_some_and(|bound| !bound.is_empty() && bound != node)
}

pub(crate) fn is_ready_on(pod: &Pod, node: &str) -> bool {
    let mut conditions = pod.status.iter().flat_map(|status| status.conditions.iter().flatten());
    !is_outside(pod, node)
        && conditions.any(|condition| condition.type_ == "Ready" && condition.status == "True")
}

/// Returns `claim` and all claims that share a pod with it, directly or through other claims.
pub(crate) fn connected_claims(claim: &str, claims_of_pods: &[Vec<String>]) -> BTreeSet<String> {
    let mut unvisited = Vec::from_iter(claims_of_pods);
    let mut connected = BTreeSet::new();
    let mut pending = vec![claim.to_owned()];

    while let Some(claim) = pending.pop() {
        pending
            .extend(unvisited.extract_if(.., |claims| claims.contains(&claim)).flatten().cloned());
        connected.insert(claim);
    }
    connected
}
