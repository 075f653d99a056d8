//! Extended resources that a device class stands for (KEP-5004): a pod asks for `example.com/gpu` as if of a device plugin, and on
//! a node without one it gets a claim. Pure.
//!
//! The claim is only imagined until a node is found. Then it is made, the pod's status names it, and the pod is placed again like
//! any that has a claim.

use std::cmp::Reverse;
use std::collections::{BTreeMap, BTreeSet};
use std::ops::Range;

use k8s_openapi::api::core::v1::ContainerExtendedResourceRequest as Mapping;
use k8s_openapi::api::resource::v1::{DeviceRequest, ExactDeviceRequest, ResourceClaim};

use super::Devices;
use super::allocator::DEVICES_MAX;
use crate::framework::pod_info::{Amounts, Ask};
use crate::framework::slim_pod::Pod;
use crate::framework::snapshot::NodeState;

/// With this before its name every class is an extended resource.
const IMPLICIT: &str = "deviceclass.resource.kubernetes.io/";

/// The extended resources of a pod.
#[derive(Debug, Clone, Default)]
pub struct Extended {
    /// Until it has a claim, by resource: containers, and which of the pod's devices each uses, if they were numbered.
    open: BTreeMap<String, Vec<(String, Range<i64>)>>,
    /// Those that its claim is for.
    claimed: Vec<String>,
}

impl Extended {
    pub(crate) fn of(pod: &Pod) -> Self {
        let mut all = Self::default();
        if let Some(made) =
            pod.status.as_ref().and_then(|s| s.extended_resource_claim_status.as_ref())
        {
            all.claimed.extend(made.request_mappings.iter().map(|m| m.resource_name.clone()));
            return all;
        }
        let Some(spec) = &pod.spec else { return all };
        let inits = spec
            .init_containers
            .iter()
            .flatten()
            .map(|c| (c, c.restart_policy.as_deref() == Some("Always")));
        let mut held = BTreeMap::<String, i64>::new();
        for (container, stays) in inits.chain(spec.containers.iter().map(|c| (c, true))) {
            let requests = container.resources.as_ref().and_then(|r| r.requests.as_ref());
            let asked = Amounts::read(requests.filter(|r| r.keys().any(|name| name.contains('/'))));
            for (resource, count) in asked.more.into_iter().filter(|(_, count)| *count > 0) {
                let held = held.entry(resource.clone()).or_default();
                let uses = *held..held.saturating_add(count);
                // An init container leaves its devices to those that come after it.
                if stays {
                    *held = uses.end;
                }
                all.open.entry(resource).or_default().push((container.name.clone(), uses));
            }
        }
        all
    }

    /// Whether a claim may have to be made.
    pub(crate) fn is_open(&self) -> bool {
        !self.open.is_empty()
    }
}

impl Devices {
    /// Whether on this node the pod gets a resource through a claim.
    pub(crate) fn provide(&self, ask: &Ask, resource: &str, node: &NodeState) -> bool {
        let Extended { open, claimed } = &ask.extended;
        claimed.iter().any(|name| name == resource)
            || open.contains_key(resource) && self.class_for(resource, node).is_some()
    }

    /// The newest class that stands for a resource, unless the node has that itself.
    fn class_for(&self, resource: &str, node: &NodeState) -> Option<&String> {
        let classes = self.classes.iter().filter(|(name, class)| {
            class.spec.extended_resource_name.as_deref() == Some(resource)
                || resource.strip_prefix(IMPLICIT) == Some(name)
        });
        let (name, _) =
            classes.min_by_key(|(_, class)| Reverse(&class.metadata.creation_timestamp))?;
        (node.allocatable.of(resource) == 0).then_some(name)
    }

    /// The claim that a pod would need on a node, without metadata, and which container gets what of it.
    pub(crate) fn imagine(
        &self,
        ask: &Ask,
        node: &NodeState,
    ) -> Option<(ResourceClaim, Vec<Mapping>)> {
        let (mut requests, mut mappings) = (Vec::new(), Vec::new());
        for (resource, users) in &ask.extended.open {
            let Some(class) = self.class_for(resource, node) else { continue };
            // One request for each run of devices that the same containers use.
            let cuts: BTreeSet<i64> =
                users.iter().flat_map(|(_, uses)| [uses.start, uses.end]).collect();
            for (from, to) in cuts.iter().zip(cuts.iter().skip(1)) {
                // Such a claim cannot be allocated anyway, and its mappings grow quadratically.
                if requests.len() > DEVICES_MAX {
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
