//! EndpointSlices: which pods are behind a Service, at which ports, in slices of a hundred.
//!
//! A change touches as few slices as it can ([`settle`]), since each is sent to every node. [`hints`] says which zone or node
//! an endpoint is meant for; [`mirroring`] makes slices of Endpoints that somebody wrote.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

use client::client::Object;
use client::informer::Changed;
use client::plan::{Op, controlled_by};
use client::{Action, Cache, Controller, Key, Plan, Wake};
use jiff::Timestamp;
use k8s_openapi::api::core::v1::{Node, Pod, Service};
use k8s_openapi::api::discovery::v1::{Endpoint, EndpointConditions, EndpointPort, EndpointSlice};
use serde_json::{Value, json};

use super::endpoints::{
    HEADLESS, Heard, Ports, TRIGGER_TIME, address, families, headless, hostname, ports_of,
    published_pods_max, publishes_unready, reference, selected, services_of,
};
use crate::creation_limits::json_bytes;
use crate::pod_control::{is_ended, is_ready};

pub(crate) mod hints;
pub mod mirroring;

const SERVICE_NAME: &str = "kubernetes.io/service-name";
const MANAGED_BY: &str = "endpointslice.kubernetes.io/managed-by";
const MANAGER: &str = "endpointslice-controller.k8s.io";
/// Endpoints of one slice.
const SLICE_ENDPOINTS_MAX: usize = 100;
/// Slices of one Service.
const SLICES_MAX: usize = 2000;
/// Total size, as JSON, of the metadata and ports that each slice of a Service repeats.
const REPEATED_BYTES_MAX: usize = 8 << 20;
const ZONE: &str = "topology.kubernetes.io/zone";

/// A Service, the pods it selects with their nodes, and the slices there are.
#[derive(Debug)]
pub struct Seen {
    service: Arc<Service>,
    pods: Vec<(Arc<Pod>, Option<Arc<Node>>)>,
    slices: Vec<Arc<EndpointSlice>>,
    /// Processors of ready nodes by zone, in thousandths; only where hints are to follow from them.
    zones: BTreeMap<String, i64>,
}

/// The slices of a Service that `manager` keeps.
fn slices_of(cache: &Cache, key: &Key, manager: &str) -> Vec<Arc<EndpointSlice>> {
    let mut slices =
        cache.find::<EndpointSlice>("service", &format!("{}/{}", key.namespace, key.name));
    slices.retain(|slice| {
        slice.metadata.labels.as_ref().and_then(|l| l.get(MANAGED_BY)).is_some_and(|m| m == manager)
    });
    slices.sort_by(|a, b| a.metadata.name.cmp(&b.metadata.name));
    slices
}

/// A slice wakes the Service it is of.
fn service_of(_: &Cache, changed: &Changed<'_>) -> Vec<Key> {
    let slice = changed.any_as::<EndpointSlice>();
    let labels = slice.and_then(|s| s.metadata.labels.as_ref());
    let service = labels.and_then(|l| l.get(SERVICE_NAME));
    service.map(|name| Key::new(changed.key.namespace.clone(), name.clone())).into_iter().collect()
}

/// Writes EndpointSlices.
#[derive(Debug)]
pub struct EndpointSlices;

impl Controller for EndpointSlices {
    const NAME: &'static str = "endpointslice";
    type Seen = Seen;
    const WAKES: &'static [Wake] = &[
        Wake::own("Service"),
        Wake::keys("Pod", services_of),
        Wake::keys("EndpointSlice", service_of),
        Wake::keys("Node", hints::services_of),
    ];

    fn observe(cache: &Cache, key: &Key) -> Option<Seen> {
        let service = cache.at::<Service>(key)?;
        let with_node = |pod: Arc<Pod>| {
            let node = pod
                .spec
                .as_ref()
                .and_then(|s| s.node_name.as_ref())
                .map(|name| cache.get::<Node>("", name));
            // Nobody answers for a pod whose node is gone.
            (!matches!(node, Some(None)) || publishes_unready(&service))
                .then(|| (pod, node.flatten()))
        };
        let pods = selected(cache, &service)?.into_iter().filter_map(with_node).collect();
        let zones = hints::zones(cache, &service);
        Some(Seen { pods, slices: slices_of(cache, key, MANAGER), zones, service })
    }

    fn reconcile(seen: &Seen, _: Timestamp) -> Plan {
        let service = &*seen.service;
        if service.spec.as_ref().and_then(|s| s.type_.as_deref()) == Some("ExternalName") {
            return Plan::new();
        }

        let mut pods: Vec<_> = seen.pods.iter().filter(|(pod, _)| !is_ended(pod)).collect();
        let pods_max = published_pods_max(service);
        let mut is_truncated = pods.len() > pods_max;
        if is_truncated {
            pods.sort_by_key(|&(pod, _)| (!counts_as_ready(service, pod), &pod.metadata.name));
            pods.truncate(pods_max);
        }

        let mut groups: BTreeMap<(String, Ports), Vec<Endpoint>> = BTreeMap::new();
        for family in families(service) {
            let mut endpoints = Vec::new();
            for (pod, node) in &pods {
                let Some(ip) = address(pod, &family) else { continue };
                endpoints
                    .push((ports_of(service, pod), endpoint(service, pod, node.as_deref(), ip)));
            }
            hints::give(service, &seen.zones, endpoints.iter_mut().map(|(_, endpoint)| endpoint));
            if endpoints.is_empty() {
                // One slice without endpoints says that there are none.
                groups.insert((family.clone(), Ports::new()), Vec::new());
            }
            for (ports, endpoint) in endpoints {
                groups.entry((family.clone(), ports)).or_default().push(endpoint);
            }
        }
        let wanted = groups.into_iter().map(|((family, ports), endpoints)| Wanted {
            family,
            ports: ports.into_iter().map(port).collect(),
            endpoints,
        });
        let mut form = form(service);
        form.metadata.annotations =
            triggered(seen).map(|at| BTreeMap::from([(TRIGGER_TIME.to_owned(), at)]));
        let mut wanted = wanted.collect();
        is_truncated |= truncate_to_slice_limits(&mut wanted, &form);
        let mut plan = settle(&seen.slices, wanted, &form);
        let creates = plan.actions.iter().any(|action| matches!(action.op, Op::Create { .. }));
        if creates && service.metadata.deletion_timestamp.is_some() {
            // It serves until it is gone, but new slices would only be collected again.
            plan.actions
                .retain(|action| !matches!(action.op, Op::Create { .. } | Op::Delete { .. }));
        }
        plan.maybe(is_truncated.then(|| truncation_warning(service)))
    }
}

/// When the first change came that these slices do not tell of yet.
fn triggered(seen: &Seen) -> Option<String> {
    let endpoints = seen.slices.iter().flat_map(|slice| slice.endpoints.iter().flatten());
    let heard: Heard = endpoints
        .map(|endpoint| {
            let uid = endpoint.target_ref.as_ref().and_then(|target| target.uid.clone());
            let ready = endpoint.conditions.as_ref().and_then(|c| c.ready);
            (uid, ready == Some(true))
        })
        .collect();
    let heard = (!seen.slices.is_empty()).then_some(&heard);
    let pods = seen.pods.iter().filter(|(pod, _)| !is_ended(pod));
    let told = pods.map(|(pod, _)| (&**pod, counts_as_ready(&seen.service, pod)));
    super::endpoints::triggered(&seen.service, heard, told)
}

fn counts_as_ready(service: &Service, pod: &Pod) -> bool {
    publishes_unready(service) || is_ready(pod) && pod.metadata.deletion_timestamp.is_none()
}

fn port(
    (name, protocol, port, app_protocol): (String, String, i32, Option<String>),
) -> EndpointPort {
    EndpointPort { name: Some(name), protocol: Some(protocol), port: Some(port), app_protocol }
}

fn endpoint(service: &Service, pod: &Pod, node: Option<&Node>, ip: &str) -> Endpoint {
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
        zone: labels.and_then(|labels| labels.get(ZONE).cloned()),
        hostname: hostname(service, pod),
        target_ref: Some(reference(pod)),
        ..Endpoint::default()
    }
}

/// What all slices of a Service have in common: its labels, and whose they are.
fn form(service: &Service) -> EndpointSlice {
    let mut labels = service.metadata.labels.clone().unwrap_or_default();
    let name = service.metadata.name.clone().unwrap_or_default();
    labels.insert(SERVICE_NAME.into(), name.clone());
    labels.insert(MANAGED_BY.into(), MANAGER.into());
    if headless(service) {
        labels.insert(HEADLESS.into(), String::new());
    } else {
        labels.remove(HEADLESS);
    }
    let mut form = EndpointSlice::default();
    form.metadata.generate_name = Some(format!("{name}-"));
    form.metadata.namespace.clone_from(&service.metadata.namespace);
    form.metadata.labels = Some(labels);
    form.metadata.owner_references = Some(vec![controlled_by(service)]);
    form
}

/// The endpoints of one family that have the same ports.
#[derive(Debug)]
struct Wanted {
    family: String,
    ports: Vec<EndpointPort>,
    endpoints: Vec<Endpoint>,
}

/// Drops the endpoints that exceed [`SLICES_MAX`] or [`REPEATED_BYTES_MAX`], and returns whether
/// there were any. Every slice repeats the metadata of `form` and the ports of its group.
fn truncate_to_slice_limits(wanted: &mut Vec<Wanted>, form: &EndpointSlice) -> bool {
    let metadata_bytes = json_bytes(&form.metadata);
    let mut slices_left = SLICES_MAX;
    let mut bytes_left = REPEATED_BYTES_MAX;
    let mut is_truncated = false;

    wanted.retain_mut(|group| {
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
    Action::event(owner, "Warning", "TooManyEndpoints", message)
}

/// Name, protocol, number and application protocol of a port, in a form that can be sorted.
type PortKey<'a> = (&'a Option<String>, &'a Option<String>, Option<i32>, &'a Option<String>);

fn port_key(port: &EndpointPort) -> PortKey<'_> {
    (&port.name, &port.protocol, port.port, &port.app_protocol)
}

/// What an endpoint is known by while what is said of it changes.
fn identity(endpoint: &Endpoint) -> (Vec<String>, Option<String>) {
    let uid = endpoint.target_ref.as_ref().and_then(|target| target.uid.clone());
    (endpoint.addresses.clone(), uid)
}

/// Makes `slices` say what is wanted. Endpoints stay in their slices; new ones go to slices that change anyway, then to
/// those with room.
fn settle(slices: &[Arc<EndpointSlice>], wanted: Vec<Wanted>, form: &EndpointSlice) -> Plan {
    let mut left: Vec<&Arc<EndpointSlice>> = slices.iter().collect();
    let mut plan = Plan::new();
    for group in wanted {
        let group_ports: BTreeSet<_> = group.ports.iter().map(port_key).collect();
        let alike = |slice: &EndpointSlice| {
            let ports = slice.ports.as_deref().unwrap_or_default();
            slice.address_type == group.family
                && ports.len() == group.ports.len()
                && ports.iter().all(|port| group_ports.contains(&port_key(port)))
        };
        let (same, others) = left.into_iter().partition(|slice| alike(slice));
        left = others;
        if group.endpoints.is_empty() {
            // Any slice of the family will do.
            let any = left.iter().position(|slice| slice.address_type == group.family);
            let kept = same.first().copied().or_else(|| any.map(|at| left.remove(at)));
            left.extend(same.into_iter().skip(1));
            let empty = filled(form, &group.family, &[], Vec::new());
            plan = match kept {
                Some(kept) => plan.maybe(changed(kept, &empty)),
                None => plan.push(Action::create(&empty)),
            };
            continue;
        }
        plan = distribute(plan, &same, group, form);
    }
    plan.each(left, |slice| Action::delete(&**slice))
}

fn distribute(
    mut plan: Plan,
    same: &[&Arc<EndpointSlice>],
    group: Wanted,
    form: &EndpointSlice,
) -> Plan {
    let mut new: BTreeMap<_, Endpoint> =
        group.endpoints.into_iter().map(|endpoint| (identity(&endpoint), endpoint)).collect();
    let mut kept: Vec<(&Arc<EndpointSlice>, Vec<Endpoint>, bool)> = Vec::new();
    for slice in same {
        let old = slice.endpoints.as_deref().unwrap_or_default();
        let stay: Vec<Endpoint> = old.iter().filter_map(|e| new.remove(&identity(e))).collect();
        let changes = stay != old;
        kept.push((slice, stay, changes));
    }
    // Those that change anyway come first, the fuller ones before the emptier.
    kept.sort_by_key(|(_, stay, changes)| (!changes, std::cmp::Reverse(stay.len())));
    let mut new: Vec<Endpoint> = new.into_values().collect();
    for (slice, mut endpoints, _) in kept {
        let room = SLICE_ENDPOINTS_MAX.saturating_sub(endpoints.len()).min(new.len());
        endpoints.extend(new.drain(..room));
        plan = if endpoints.is_empty() {
            plan.push(Action::delete(&**slice))
        } else {
            plan.maybe(changed(slice, &filled(form, &group.family, &group.ports, endpoints)))
        };
    }
    plan.each(new.chunks(SLICE_ENDPOINTS_MAX), |chunk| {
        Action::create(&filled(form, &group.family, &group.ports, chunk.to_vec()))
    })
}

fn filled(
    form: &EndpointSlice,
    family: &str,
    ports: &[EndpointPort],
    endpoints: Vec<Endpoint>,
) -> EndpointSlice {
    EndpointSlice {
        address_type: family.to_owned(),
        ports: Some(ports.to_vec()).filter(|p| !p.is_empty()),
        endpoints: Some(endpoints),
        ..form.clone()
    }
}

/// The patch that makes `old` what is wanted, if it is not.
fn changed(old: &Arc<EndpointSlice>, wanted: &EndpointSlice) -> Option<Action> {
    let of = |slice: &EndpointSlice| {
        (
            slice.endpoints.clone().unwrap_or_default(),
            slice.ports.clone().unwrap_or_default(),
            slice.metadata.labels.clone().unwrap_or_default(),
        )
    };
    let lasting = |slice: &EndpointSlice| {
        let mut annotations = slice.metadata.annotations.clone().unwrap_or_default();
        annotations.remove(TRIGGER_TIME);
        annotations
    };
    if of(old) == of(wanted) && lasting(old) == lasting(wanted) {
        return None;
    }
    let replaced = |old: &Option<BTreeMap<String, String>>,
                    new: &Option<BTreeMap<String, String>>| {
        let mut map = json!(new.clone().unwrap_or_default());
        for name in old.iter().flatten().map(|(name, _)| name) {
            if !new.as_ref().is_some_and(|new| new.contains_key(name)) {
                map[name] = Value::Null;
            }
        }
        map
    };
    let change = json!({
        "metadata": {
            "labels": replaced(&old.metadata.labels, &wanted.metadata.labels),
            "annotations": replaced(&old.metadata.annotations, &wanted.metadata.annotations),
        },
        "endpoints": wanted.endpoints,
        "ports": wanted.ports,
    });
    Some(Action::merge(&**old, change))
}

#[cfg(test)]
mod tests;
