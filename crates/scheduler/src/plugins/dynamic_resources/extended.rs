//! DynamicResources plugin: extended resources backed by a DeviceClass (KEP-5004).
//!
//! A pod requests `example.com/gpu` as it would from a device plugin. On a node that does not
//! advertise the resource, a ResourceClaim provides it. The claim exists only in memory until a
//! node is selected. The scheduler then creates it, records it in the pod's status, and schedules
//! the pod again.

use std::cmp::Reverse;
use std::collections::{BTreeMap, BTreeSet};

use collect_btree::CollectBTree as _;
use k8s_openapi::api::core::v1::ContainerExtendedResourceRequest as Mapping;
use k8s_openapi::api::resource::v1::{DeviceRequest, ExactDeviceRequest, ResourceClaim};

use crate::dra::DraCache;
use crate::dra::allocator::MAX_DEVICES_PER_CLAIM;
use crate::framework::pod_claims::ExtendedResources;
use crate::framework::pod_info::PodInfo;
use crate::framework::snapshot::NodeInfo;

/// Every DeviceClass is implicitly an extended resource, named by this prefix and the class name.
const IMPLICIT_RESOURCE_PREFIX: &str = "deviceclass.resource.kubernetes.io/";

/// The ResourceClaim that provides a pod's extended resources on one node.
#[derive(Debug)]
pub struct ExtendedClaim {
    /// The claim, without metadata.
    pub claim: ResourceClaim,
    /// Which container uses which of the claim's requests.
    pub mappings: Vec<Mapping>,
}

/// Returns whether a claim provides this resource to the pod on this node.
pub(crate) fn provides_extended_resource(
    devices: &DraCache,
    pod_info: &PodInfo,
    resource: &str,
    node: &NodeInfo,
) -> bool {
    let ExtendedResources { unclaimed, claimed } = &pod_info.extended_resources;
    claimed.iter().any(|name| name == resource)
        || unclaimed.contains_key(resource) && class_for(devices, resource, node).is_some()
}

/// Returns the newest DeviceClass that backs the resource, or `None` if the node advertises the
/// resource itself.
fn class_for<'a>(devices: &'a DraCache, resource: &str, node: &NodeInfo) -> Option<&'a String> {
    let classes = devices.classes.iter().filter(|(name, class)| {
        class.spec.as_ref().and_then(|spec| spec.extended_resource_name.as_deref())
            == Some(resource)
            || resource.strip_prefix(IMPLICIT_RESOURCE_PREFIX) == Some(name)
    });

    let (name, _) = classes.min_by_key(|(_, class)| Reverse(&class.metadata.creation_timestamp))?;
    (node.allocatable.get(resource) == 0).then_some(name)
}

/// Builds the claim that the pod would need on a node. Returns `None` if no claim is needed.
pub(crate) fn build_extended_claim(
    devices: &DraCache,
    pod_info: &PodInfo,
    node: &NodeInfo,
) -> Option<ExtendedClaim> {
    let mut requests = Vec::new();
    let mut mappings = Vec::new();
    let mut requests_by_container = BTreeMap::<usize, usize>::new();
    for (resource, users) in &pod_info.extended_resources.unclaimed {
        let Some(class) = class_for(devices, resource, node) else { continue };

        // One request for each run of devices that the same containers use.
        let boundaries: BTreeSet<i64> =
            users.iter().flat_map(|user| [user.indices.start, user.indices.end]).collect_set();
        for (from, to) in boundaries.iter().zip(boundaries.iter().skip(1)) {
            // Such a claim cannot be allocated anyway, and its mappings grow quadratically.
            if requests.len() > MAX_DEVICES_PER_CLAIM {
                break;
            }

            // Name the request after a container, as upstream does. Its e2e tests expect that.
            let users = users.iter().filter(|user| user.indices.contains(from));
            let container_index = users.clone().map(|user| user.container_index).max().unwrap_or(0);
            let request_index = requests_by_container.entry(container_index).or_default();
            let name = format!("container-{container_index}-request-{request_index}");
            *request_index += 1;

            mappings.extend(users.map(|user| Mapping {
                container_name: user.container.clone(),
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
        claim.spec.get_or_insert_default().devices.get_or_insert_default().requests =
            Some(requests);
        ExtendedClaim { claim, mappings }
    })
}
