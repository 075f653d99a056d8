//! DynamicResources plugin: extended resources backed by a DeviceClass (KEP-5004).
//!
//! A pod requests `example.com/gpu` as it would from a device plugin. On a node that does not
//! advertise the resource, a ResourceClaim provides it. The claim exists only in memory until a
//! node is selected. The scheduler then creates it, records it in the pod's status, and schedules
//! the pod again.

use std::cmp::Reverse;
use std::collections::{BTreeMap, BTreeSet};
use std::ops::Range;

use k8s_openapi::api::core::v1::ContainerExtendedResourceRequest as Mapping;
use k8s_openapi::api::resource::v1::{DeviceRequest, ExactDeviceRequest, ResourceClaim};

use super::DynamicResources;
use super::allocator::MAX_DEVICES_PER_CLAIM;
use crate::framework::pod_info::{PodInfo, Resources};
use crate::framework::slim_pod::Pod;
use crate::framework::snapshot::NodeInfo;

/// Every DeviceClass is implicitly an extended resource, named by this prefix and the class name.
const IMPLICIT_RESOURCE_PREFIX: &str = "deviceclass.resource.kubernetes.io/";

/// The extended resource requests of a pod.
#[derive(Debug, Clone, Default)]
pub struct ExtendedResources {
    /// Requests that have no claim yet, by resource: each container with the range of the pod's
    /// device indices that it uses.
    unclaimed: BTreeMap<String, Vec<(String, Range<i64>)>>,
    /// The resources that the pod's existing claim provides.
    claimed: Vec<String>,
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
        for (container, long_running) in inits.chain(spec.containers.iter().map(|c| (c, true))) {
            let requests = container.resources.as_ref().and_then(|r| r.requests.as_ref());
            let requested = Resources::from_resource_list(
                requests.filter(|r| r.keys().any(|name| name.contains('/'))),
            );

            for (resource, count) in requested.scalar.into_iter().filter(|(_, count)| *count > 0) {
                let next_index = next_index.entry(resource.clone()).or_default();
                let uses = *next_index..next_index.saturating_add(count);

                // Later containers reuse the devices of a regular init container.
                if long_running {
                    *next_index = uses.end;
                }

                resources
                    .unclaimed
                    .entry(resource)
                    .or_default()
                    .push((container.name.clone(), uses));
            }
        }

        resources
    }

    /// Returns whether the scheduler may need to create a claim.
    pub(crate) fn may_need_claim(&self) -> bool {
        !self.unclaimed.is_empty()
    }
}

impl DynamicResources {
    /// Returns whether a claim provides this resource to the pod on this node.
    pub(crate) fn provides_resource(
        &self,
        pod_info: &PodInfo,
        resource: &str,
        node: &NodeInfo,
    ) -> bool {
        let ExtendedResources { unclaimed, claimed } = &pod_info.extended_resources;
        claimed.iter().any(|name| name == resource)
            || unclaimed.contains_key(resource) && self.class_for(resource, node).is_some()
    }

    /// Returns the newest DeviceClass that backs the resource, or `None` if the node advertises the
    /// resource itself.
    fn class_for(&self, resource: &str, node: &NodeInfo) -> Option<&String> {
        let classes = self.classes.iter().filter(|(name, class)| {
            class.spec.extended_resource_name.as_deref() == Some(resource)
                || resource.strip_prefix(IMPLICIT_RESOURCE_PREFIX) == Some(name)
        });

        let (name, _) =
            classes.min_by_key(|(_, class)| Reverse(&class.metadata.creation_timestamp))?;
        (node.allocatable.get(resource) == 0).then_some(name)
    }

    /// Builds the claim that the pod would need on a node, without metadata, and its
    /// container-to-request mappings. Returns `None` if no claim is needed.
    pub(crate) fn build_extended_claim(
        &self,
        pod_info: &PodInfo,
        node: &NodeInfo,
    ) -> Option<(ResourceClaim, Vec<Mapping>)> {
        let mut requests = Vec::new();
        let mut mappings = Vec::new();
        for (resource, users) in &pod_info.extended_resources.unclaimed {
            let Some(class) = self.class_for(resource, node) else { continue };

            // One request for each run of devices that the same containers use.
            let boundaries: BTreeSet<i64> =
                users.iter().flat_map(|(_, uses)| [uses.start, uses.end]).collect();
            for (from, to) in boundaries.iter().zip(boundaries.iter().skip(1)) {
                // Such a claim cannot be allocated anyway, and its mappings grow quadratically.
                if requests.len() > MAX_DEVICES_PER_CLAIM {
                    break;
                }

                let name = format!("request-{}", requests.len());
                let users = users.iter().filter(|(_, uses)| uses.contains(from));
                mappings.extend(users.map(|(container, _)| Mapping {
                    container_name: container.clone(),
                    request_name: name.clone(),
                    resource_name: resource.clone(),
                }));

                let exactly = ExactDeviceRequest {
                    device_class_name: class.clone(),
                    allocation_mode: Some("ExactCount".into()),
                    count: Some(to - from),
                    ..Default::default()
                };
                requests.push(DeviceRequest { name, exactly: Some(exactly), ..Default::default() });
            }
        }

        (!requests.is_empty()).then(|| {
            let mut claim = ResourceClaim::default();
            claim.spec.devices.get_or_insert_default().requests = Some(requests);
            (claim, mappings)
        })
    }
}
