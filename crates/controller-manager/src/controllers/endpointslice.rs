//! The EndpointSlice controller: publishes the pods behind a Service in slices of up to 100
//! endpoints.
//!
//! Every slice update is sent to every node, so `reconcile_slices` changes as few slices as
//! possible.
//!
//! Upstream: `pkg/controller/endpointslice`.

use std::collections::BTreeMap;
use std::sync::Arc;

use client::client::Object;
use client::informer::Delta;
use client::plan::{Op, controller_ref};
use client::{Action, Cache, Controller, EventType, Key, Plan, Trigger};
use collect_btree::CollectBTree as _;
use jiff::Timestamp;
use k8s_openapi::api::core::v1::{Node, Service};
use k8s_openapi::api::discovery::v1::{Endpoint, EndpointConditions, EndpointPort, EndpointSlice};
use serde_json::{Value, json};

use super::endpoints::{
    HEADLESS_LABEL, PublishedPods, ResolvedPort, ResolvedPorts, TRIGGER_TIME_ANNOTATION, hostname,
    ip_families, is_headless, pod_ip, pod_reference, published_pods_max, publishes_not_ready,
    resolve_ports, selected_pods, services_for_pod,
};
use crate::creation_limits::json_bytes;
use crate::pod_control::{is_ready, is_terminal};
use crate::slim_pod::Pod;

pub(crate) mod hints;
pub mod mirroring;

const SERVICE_NAME_LABEL: &str = "kubernetes.io/service-name";
const MANAGED_BY: &str = "endpointslice.kubernetes.io/managed-by";
const MANAGER: &str = "endpointslice-controller.k8s.io";

/// Maximum number of endpoints per slice.
const SLICE_ENDPOINTS_MAX: usize = 100;

/// Maximum number of slices per Service.
const SLICES_MAX: usize = 2000;

/// Total size, as JSON, of the metadata and ports that each slice of a Service repeats.
const REPEATED_BYTES_MAX: usize = 8 << 20;
const ZONE_LABEL: &str = "topology.kubernetes.io/zone";

/// A pod that a Service selects.
#[derive(Debug)]
struct SelectedPod {
    pod: Arc<Pod>,
    /// The node, from which the endpoint takes its zone.
    node: Option<Arc<Node>>,
}

/// A Service, the pods it selects with their nodes, and its existing slices.
#[derive(Debug)]
pub struct EndpointSliceState {
    service: Arc<Service>,
    pods: Vec<SelectedPod>,
    slices: Vec<Arc<EndpointSlice>>,
    /// Allocatable millicores of ready nodes per zone. Empty unless topology-aware hints need it.
    zones: BTreeMap<String, i64>,
}

/// Returns the Service's slices that are managed by `manager`, sorted by name.
fn managed_slices(cache: &Cache, key: &Key, manager: &str) -> Vec<Arc<EndpointSlice>> {
    let mut slices =
        cache.by_index::<EndpointSlice>("service", &format!("{}/{}", key.namespace, key.name));
    slices.retain(|slice| {
        slice.metadata.labels.as_ref().and_then(|l| l.get(MANAGED_BY)).is_some_and(|m| m == manager)
    });
    slices.sort_by(|a, b| a.metadata.name.cmp(&b.metadata.name));

    slices
}

/// Returns the Service that the changed slice belongs to.
fn service_for_slice(_: &Cache, changed: &Delta<'_>) -> Vec<Key> {
    let slice = changed.latest_as::<EndpointSlice>();
    let labels = slice.and_then(|s| s.metadata.labels.as_ref());
    let service = labels.and_then(|l| l.get(SERVICE_NAME_LABEL));
    service.map(|name| Key::new(changed.key.namespace.clone(), name.clone())).into_iter().collect()
}

/// Maintains the EndpointSlices of each Service with a selector.
#[derive(Debug)]
pub struct EndpointSliceController;

impl Controller for EndpointSliceController {
    const NAME: &'static str = "endpointslice";
    type State = EndpointSliceState;
    const TRIGGERS: &'static [Trigger] = &[
        Trigger::own("Service"),
        Trigger::keys("Pod", services_for_pod),
        Trigger::keys("EndpointSlice", service_for_slice),
        Trigger::keys("Node", hints::services_for_node),
    ];

    fn observe(cache: &Cache, key: &Key) -> Option<EndpointSliceState> {
        let service = cache.get_by_key::<Service>(key)?;
        let with_node = |pod: Arc<Pod>| {
            let node = pod
                .spec
                .as_ref()
                .and_then(|s| s.node_name.as_ref())
                .map(|name| cache.get::<Node>("", name));

            // Skip pods whose node no longer exists.
            (!matches!(node, Some(None)) || publishes_not_ready(&service))
                .then(|| SelectedPod { pod, node: node.flatten() })
        };

        let pods = selected_pods(cache, &service)?.into_iter().filter_map(with_node).collect();
        let zones = hints::cpu_by_zone(cache, &service);
        Some(EndpointSliceState {
            pods,
            slices: managed_slices(cache, key, MANAGER),
            zones,
            service,
        })
    }

    fn reconcile(state: &EndpointSliceState, _: Timestamp) -> Plan {
        let service = &*state.service;
        if service.spec.as_ref().and_then(|s| s.type_.as_deref()) == Some("ExternalName") {
            return Plan::new();
        }

        let mut pods: Vec<_> =
            state.pods.iter().filter(|SelectedPod { pod, .. }| !is_terminal(pod)).collect();
        let pods_max = published_pods_max(service);
        let mut is_truncated = pods.len() > pods_max;
        if is_truncated {
            pods.sort_by_key(|&SelectedPod { pod, .. }| {
                (!counts_as_ready(service, pod), &pod.metadata.name)
            });
            pods.truncate(pods_max);
        }

        let mut groups: BTreeMap<(String, ResolvedPorts), Vec<Endpoint>> = BTreeMap::new();
        for family in ip_families(service) {
            let mut endpoints = Vec::new();
            for SelectedPod { pod, node } in &pods {
                let Some(ip) = pod_ip(pod, &family) else { continue };
                endpoints.push((
                    resolve_ports(service, pod),
                    pod_to_endpoint(service, pod, node.as_deref(), ip),
                ));
            }

            hints::assign_hints(
                service,
                &state.zones,
                endpoints.iter_mut().map(|(_, endpoint)| endpoint),
            );

            if endpoints.is_empty() {
                // Publish an empty placeholder slice.
                groups.insert((family.clone(), ResolvedPorts::new()), Vec::new());
            }

            for (ports, endpoint) in endpoints {
                groups.entry((family.clone(), ports)).or_default().push(endpoint);
            }
        }
        let desired = groups.into_iter().map(|((family, ports), endpoints)| EndpointGroup {
            family,
            ports: ports.into_iter().map(endpoint_port).collect(),
            endpoints,
        });
        let mut template = slice_template(service);
        template.metadata.annotations = trigger_time(state)
            .map(|at| BTreeMap::from([(TRIGGER_TIME_ANNOTATION.to_owned(), at)]));
        let mut desired = desired.collect();
        is_truncated |= truncate_to_slice_limits(&mut desired, &template);
        let mut plan = reconcile_slices(&state.slices, desired, &template);
        let creates = plan.actions.iter().any(|action| matches!(action.op, Op::Create { .. }));
        if creates && service.metadata.deletion_timestamp.is_some() {
            // Keep updating a terminating Service, but new slices would only be garbage collected.
            plan.actions
                .retain(|action| !matches!(action.op, Op::Create { .. } | Op::Delete { .. }));
        }
        plan.push_optional(is_truncated.then(|| truncation_warning(service)))
    }
}

/// Returns the time of the earliest change that the slices do not reflect yet.
fn trigger_time(state: &EndpointSliceState) -> Option<String> {
    let endpoints = state.slices.iter().flat_map(|slice| slice.endpoints.iter().flatten());
    let published: PublishedPods = endpoints
        .map(|endpoint| {
            let uid = endpoint.target_ref.as_ref().and_then(|target| target.uid.clone());
            let ready = endpoint.conditions.as_ref().and_then(|c| c.ready);
            (uid, ready == Some(true))
        })
        .collect_set();

    let published = (!state.slices.is_empty()).then_some(&published);
    let pods = state.pods.iter().filter(|SelectedPod { pod, .. }| !is_terminal(pod));
    let readiness =
        pods.map(|SelectedPod { pod, .. }| (&**pod, counts_as_ready(&state.service, pod)));
    super::endpoints::last_change_trigger_time(&state.service, published, readiness)
}

fn counts_as_ready(service: &Service, pod: &Pod) -> bool {
    publishes_not_ready(service) || is_ready(pod) && pod.metadata.deletion_timestamp.is_none()
}

fn endpoint_port(resolved: ResolvedPort) -> EndpointPort {
    let ResolvedPort { name, protocol, port, app_protocol } = resolved;
    EndpointPort { name: Some(name), protocol: Some(protocol), port: Some(port), app_protocol }
}

fn pod_to_endpoint(service: &Service, pod: &Pod, node: Option<&Node>, ip: &str) -> Endpoint {
    let terminating = pod.metadata.deletion_timestamp.is_some();
    let serving = is_ready(pod);
    let labels = node.and_then(|node| node.metadata.labels.as_ref());

    Endpoint {
        addresses: vec![ip.to_owned()],
        conditions: Some(EndpointConditions {
            ready: Some(counts_as_ready(service, pod)),
            serving: Some(serving),
            terminating: Some(terminating),
        }),
        node_name: pod.spec.as_ref().and_then(|s| s.node_name.clone()),
        zone: labels.and_then(|labels| labels.get(ZONE_LABEL).cloned()),
        hostname: hostname(service, pod),
        target_ref: Some(pod_reference(pod)),
        ..Endpoint::default()
    }
}

/// Returns the metadata that all slices of a Service share: labels and owner.
fn slice_template(service: &Service) -> EndpointSlice {
    let mut labels = service.metadata.labels.clone().unwrap_or_default();
    let name = service.metadata.name.clone().unwrap_or_default();
    labels.insert(SERVICE_NAME_LABEL.into(), name.clone());
    labels.insert(MANAGED_BY.into(), MANAGER.into());

    if is_headless(service) {
        labels.insert(HEADLESS_LABEL.into(), String::new());
    } else {
        labels.remove(HEADLESS_LABEL);
    }

    let mut template = EndpointSlice::default();
    template.metadata.generate_name = Some(format!("{name}-"));
    template.metadata.namespace.clone_from(&service.metadata.namespace);
    template.metadata.labels = Some(labels);
    template.metadata.owner_references = Some(vec![controller_ref(service)]);

    template
}

/// The desired endpoints of one IP family and port set.
#[derive(Debug)]
struct EndpointGroup {
    family: String,
    ports: Vec<EndpointPort>,
    endpoints: Vec<Endpoint>,
}

/// Drops the endpoints that exceed `SLICES_MAX` or `REPEATED_BYTES_MAX`, and returns whether there
/// were any. Every slice repeats the metadata of `template` and the ports of its group.
fn truncate_to_slice_limits(desired: &mut Vec<EndpointGroup>, template: &EndpointSlice) -> bool {
    let metadata_bytes = json_bytes(&template.metadata);
    let mut slices_left = SLICES_MAX;
    let mut bytes_left = REPEATED_BYTES_MAX;
    let mut is_truncated = false;

    desired.retain_mut(|group| {
        let slice_bytes = metadata_bytes + json_bytes(&group.ports);
        let needed = group.endpoints.len().div_ceil(SLICE_ENDPOINTS_MAX).max(1);
        let granted = needed.min(slices_left).min(bytes_left / slice_bytes);

        slices_left -= granted;
        bytes_left -= granted * slice_bytes;
        is_truncated |= granted < needed;
        group.endpoints.truncate(granted * SLICE_ENDPOINTS_MAX);
        granted > 0
    });
    is_truncated
}

fn truncation_warning<T: Object>(owner: &T) -> Action {
    let message = "Some endpoints are not published, because the EndpointSlices would be too \
                   large. Use fewer ports, labels or endpoints.";
    Action::event(owner, EventType::Warning, "TooManyEndpoints", message)
}

/// Name, protocol, number and application protocol of a port, in a form that can be sorted.
type PortKey<'a> = (&'a Option<String>, &'a Option<String>, Option<i32>, &'a Option<String>);

fn port_key(port: &EndpointPort) -> PortKey<'_> {
    (&port.name, &port.protocol, port.port, &port.app_protocol)
}

/// Returns the key that identifies an endpoint across updates: its addresses and pod UID.
fn endpoint_key(endpoint: &Endpoint) -> (Vec<String>, Option<String>) {
    let uid = endpoint.target_ref.as_ref().and_then(|target| target.uid.clone());
    (endpoint.addresses.clone(), uid)
}

/// Plans the changes from `slices` to the desired endpoints. Existing endpoints stay in their
/// slices. New ones go first to slices that change anyway, then to slices with free capacity.
fn reconcile_slices(
    slices: &[Arc<EndpointSlice>],
    desired: Vec<EndpointGroup>,
    template: &EndpointSlice,
) -> Plan {
    let mut unmatched: Vec<&Arc<EndpointSlice>> = slices.iter().collect();
    let mut plan = Plan::new();
    for group in desired {
        let group_ports = group.ports.iter().map(port_key).collect_set();
        let matches_group = |slice: &EndpointSlice| {
            let ports = slice.ports.as_deref().unwrap_or_default();
            slice.address_type == group.family
                && ports.len() == group.ports.len()
                && ports.iter().all(|port| group_ports.contains(&port_key(port)))
        };

        let (matching, others) = unmatched.into_iter().partition(|slice| matches_group(slice));
        unmatched = others;

        if group.endpoints.is_empty() {
            // Reuse any slice of the family as the placeholder.
            let reusable = unmatched.iter().position(|slice| slice.address_type == group.family);
            let placeholder =
                matching.first().copied().or_else(|| reusable.map(|at| unmatched.remove(at)));
            unmatched.extend(matching.into_iter().skip(1));

            let empty = build_slice(template, &group.family, &[], Vec::new());
            plan = match placeholder {
                Some(placeholder) => plan.push_optional(patch_if_changed(placeholder, &empty)),
                None => plan.push(Action::create(&empty)),
            };

            continue;
        }

        plan = distribute_endpoints(plan, &matching, group, template);
    }

    plan.push_each(unmatched, |slice| Action::delete(&**slice))
}

/// Spreads one group's endpoints over its `matching` slices, and creates slices for the rest.
fn distribute_endpoints(
    mut plan: Plan,
    matching: &[&Arc<EndpointSlice>],
    group: EndpointGroup,
    template: &EndpointSlice,
) -> Plan {
    let mut new: BTreeMap<_, Endpoint> = group
        .endpoints
        .into_iter()
        .map(|endpoint| (endpoint_key(&endpoint), endpoint))
        .collect_map();
    // Each slice with the endpoints that it keeps, and whether that already changes it.
    let mut existing: Vec<(&Arc<EndpointSlice>, Vec<Endpoint>, bool)> = Vec::new();

    for slice in matching {
        let old = slice.endpoints.as_deref().unwrap_or_default();
        let retained: Vec<Endpoint> =
            old.iter().filter_map(|e| new.remove(&endpoint_key(e))).collect();
        let is_changed = retained != old;
        existing.push((slice, retained, is_changed));
    }

    // Fill slices that change anyway first, fullest first.
    existing
        .sort_by_key(|(_, retained, is_changed)| (!is_changed, std::cmp::Reverse(retained.len())));
    let mut new: Vec<Endpoint> = new.into_values().collect();
    for (slice, mut endpoints, _) in existing {
        let free = SLICE_ENDPOINTS_MAX.saturating_sub(endpoints.len()).min(new.len());
        endpoints.extend(new.drain(..free));
        plan = if endpoints.is_empty() {
            plan.push(Action::delete(&**slice))
        } else {
            plan.push_optional(patch_if_changed(
                slice,
                &build_slice(template, &group.family, &group.ports, endpoints),
            ))
        };
    }

    plan.push_each(new.chunks(SLICE_ENDPOINTS_MAX), |chunk| {
        Action::create(&build_slice(template, &group.family, &group.ports, chunk.to_vec()))
    })
}

fn build_slice(
    template: &EndpointSlice,
    family: &str,
    ports: &[EndpointPort],
    endpoints: Vec<Endpoint>,
) -> EndpointSlice {
    EndpointSlice {
        address_type: family.to_owned(),
        ports: Some(ports.to_vec()).filter(|p| !p.is_empty()),
        endpoints: Some(endpoints),
        ..template.clone()
    }
}

/// Returns the patch from `old` to `desired`, or `None` if at most the trigger time differs.
fn patch_if_changed(old: &Arc<EndpointSlice>, desired: &EndpointSlice) -> Option<Action> {
    let content = |slice: &EndpointSlice| {
        (
            slice.endpoints.clone().unwrap_or_default(),
            slice.ports.clone().unwrap_or_default(),
            slice.metadata.labels.clone().unwrap_or_default(),
        )
    };

    let stable_annotations = |slice: &EndpointSlice| {
        let mut annotations = slice.metadata.annotations.clone().unwrap_or_default();
        annotations.remove(TRIGGER_TIME_ANNOTATION);
        annotations
    };

    if content(old) == content(desired) && stable_annotations(old) == stable_annotations(desired) {
        return None;
    }

    let replacement_patch = |old: &Option<BTreeMap<String, String>>,
                             new: &Option<BTreeMap<String, String>>| {
        let mut map = json!(new.clone().unwrap_or_default());
        for name in old.iter().flatten().map(|(name, _)| name) {
            if !new.as_ref().is_some_and(|new| new.contains_key(name)) {
                map[name] = Value::Null;
            }
        }

        map
    };

    let patch = json!({
        "metadata": {
            "labels": replacement_patch(&old.metadata.labels, &desired.metadata.labels),
            "annotations": replacement_patch(&old.metadata.annotations, &desired.metadata.annotations),
        },
        "endpoints": desired.endpoints,
        "ports": desired.ports,
    });
    Some(Action::merge(&**old, patch))
}

#[cfg(test)]
mod tests;
