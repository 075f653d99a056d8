//! What a pod needs from Dynamic Resource Allocation (DRA): its ResourceClaims, and the extended
//! resources that devices may provide (KEP-5004).

use std::collections::BTreeMap;
use std::ops::Range;

use crate::framework::resources::Resources;
use crate::framework::slim_pod::Pod;

/// A pod's reference to a ResourceClaim.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum PodClaim {
    /// A claim whose name is known.
    Named {
        /// The claim's name.
        name: String,
        /// Whether the claim was generated for the pod, which must then be its controller.
        owned: bool,
    },
    /// The claim has not been generated from its template yet.
    NotCreated,
}

/// Returns the pod's ResourceClaims, omitting those that its status marks as not needed.
#[must_use]
pub fn pod_claims(pod: &Pod) -> Vec<PodClaim> {
    let claims = pod.spec.iter().flat_map(|s| s.resource_claims.iter().flatten());
    let claim_status = |name: &str| {
        let statuses = pod.status.iter().flat_map(|s| s.resource_claim_statuses.iter().flatten());
        statuses.into_iter().find(|status| status.name == name)
    };

    let pod_claim = |claim: &k8s_openapi::api::core::v1::PodResourceClaim| {
        if let Some(name) = &claim.resource_claim_name {
            return Some(PodClaim::Named { name: name.clone(), owned: false });
        }

        match claim_status(&claim.name) {
            None => Some(PodClaim::NotCreated),
            Some(status) => {
                let name = status.resource_claim_name.clone()?;
                Some(PodClaim::Named { name, owned: true })
            }
        }
    };

    let extended = pod.status.iter().flat_map(|s| &s.extended_resource_claim_status);
    let extended =
        extended.map(|s| PodClaim::Named { name: s.resource_claim_name.clone(), owned: true });
    claims.filter_map(pod_claim).chain(extended).collect()
}

/// The extended resource requests of a pod.
#[derive(Debug, Clone, Default)]
pub struct ExtendedResources {
    /// Requests that have no claim yet, by resource name.
    pub(crate) unclaimed: BTreeMap<String, Vec<ContainerDevices>>,
    /// The resources that the pod's existing claim provides.
    pub(crate) claimed: Vec<String>,
}

impl ExtendedResources {
    pub(crate) fn from_pod(pod: &Pod) -> Self {
        let mut resources = Self::default();
        if let Some(claim_status) =
            pod.status.as_ref().and_then(|s| s.extended_resource_claim_status.as_ref())
        {
            resources
                .claimed
                .extend(claim_status.request_mappings.iter().map(|m| m.resource_name.clone()));
            return resources;
        }

        let Some(spec) = &pod.spec else { return resources };
        let inits = spec
            .init_containers
            .iter()
            .flatten()
            .map(|c| (c, c.restart_policy.as_deref() == Some("Always")));

        let mut next_index = BTreeMap::<String, i64>::new();
        let containers = inits.chain(spec.containers.iter().map(|c| (c, true)));
        for (container_index, (container, long_running)) in containers.enumerate() {
            let requests = container.resources.as_ref().and_then(|r| r.requests.as_ref());
            let requested = Resources::from_resource_list(
                requests.filter(|r| r.keys().any(|name| name.contains('/'))),
            );

            for (resource, count) in requested.scalar.into_iter().filter(|(_, count)| *count > 0) {
                let next_index = next_index.entry(resource.clone()).or_default();
                let indices = *next_index..next_index.saturating_add(count);

                // Later containers reuse the devices of a regular init container.
                if long_running {
                    *next_index = indices.end;
                }

                resources.unclaimed.entry(resource).or_default().push(ContainerDevices {
                    container: container.name.clone(),
                    container_index,
                    indices,
                });
            }
        }

        resources
    }

    /// Returns whether the scheduler may need to create a claim.
    pub(crate) fn may_need_claim(&self) -> bool {
        !self.unclaimed.is_empty()
    }
}

/// The devices of one extended resource that a container uses.
#[derive(Debug, Clone)]
pub(crate) struct ContainerDevices {
    pub(crate) container: String,
    /// The container's position in the pod, counting init containers first.
    pub(crate) container_index: usize,
    /// Indices into all of the pod's devices for that resource.
    pub(crate) indices: Range<i64>,
}
