//! The Endpoints controller, and the pod and Service helpers that it shares with the EndpointSlice
//! controller.
//!
//! Upstream: `pkg/controller/endpoint`.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

use client::informer::Delta;
use client::{Action, Cache, Controller, Key, Plan, Trigger};
use collect_btree::CollectBTree as _;
use jiff::Timestamp;
use k8s_openapi::api::core::v1::{
    EndpointAddress, EndpointPort, EndpointSubset, Endpoints, ObjectReference, Service, ServicePort,
};
use k8s_openapi::apimachinery::pkg::util::intstr::IntOrString;
use serde_json::{Value, json};

use crate::pod_control::{candidate_pods, condition, is_ready, is_terminal};
use crate::selector_index;
use crate::slim_pod::Pod;

/// Label on the endpoints of a headless Service.
pub(super) const HEADLESS_LABEL: &str = "service.kubernetes.io/headless";
const MANAGED_BY: &str = "endpoints.kubernetes.io/managed-by";
const MANAGER: &str = "endpoint-controller";

/// Annotation that marks a truncated Endpoints object.
const OVER_CAPACITY: &str = "endpoints.kubernetes.io/over-capacity";

/// Maximum number of addresses in an Endpoints object.
const ENDPOINTS_MAX: usize = 1000;

/// Most combinations of a pod and a port that are published for one Service.
const POD_PORTS_MAX: usize = 100_000;

/// Annotation with the time of the earliest change in an update. Proxies use it to measure network
/// programming latency.
pub(super) const TRIGGER_TIME_ANNOTATION: &str = "endpoints.kubernetes.io/last-change-trigger-time";

/// The UID and readiness of each pod that is currently published.
pub(super) type PublishedPods = BTreeSet<(Option<String>, bool)>;

/// A Service, the pods it selects, and its Endpoints object.
#[derive(Debug)]
pub struct EndpointsState {
    service: Arc<Service>,
    pods: Vec<Arc<Pod>>,
    endpoints: Option<Arc<Endpoints>>,
}

/// Returns the Services that select the old or new version of the pod.
pub(super) fn services_for_pod(cache: &Cache, changed: &Delta<'_>) -> Vec<Key> {
    // A pod without an IP is not published.
    let has_ip = |pod: &&Pod| ["IPv4", "IPv6"].iter().any(|family| pod_ip(pod, family).is_some());
    let pods = [changed.old_as::<Pod>(), changed.new_as()].into_iter().flatten().filter(has_ip);
    let services = pods.flat_map(|pod| selector_index::candidates::<Service>(cache, pod));

    let mut keys: Vec<Key> = services.map(|service| Key::from_meta(&service.metadata)).collect();
    keys.sort();
    keys.dedup();

    keys
}

/// Returns the pods that a Service selects, or `None` if it has no selector.
pub(super) fn selected_pods(cache: &Cache, service: &Service) -> Option<Vec<Arc<Pod>>> {
    let selector = service.spec.as_ref()?.selector.clone().filter(|s| !s.is_empty())?;
    let namespace = service.metadata.namespace.as_deref().unwrap_or_default();
    let mut pods = candidate_pods(cache, namespace, selector.iter());

    pods.retain(|pod| {
        let labels = pod.metadata.labels.as_ref();
        selector.iter().all(|(k, v)| labels.and_then(|l| l.get(k)) == Some(v))
    });

    Some(pods)
}

/// Returns how many pods can be published for a Service. Each costs work for every port.
pub(super) fn published_pods_max(service: &Service) -> usize {
    let ports = service.spec.as_ref().and_then(|spec| spec.ports.as_ref()).map_or(0, Vec::len);
    (POD_PORTS_MAX / ports.max(1)).max(1)
}

/// Returns the pod's IP of a family, `IPv4` or `IPv6`.
pub(super) fn pod_ip<'a>(pod: &'a Pod, family: &str) -> Option<&'a str> {
    let status = pod.status.as_ref()?;
    let ips = status.pod_ips.iter().flatten().map(|ip| ip.ip.as_str());
    let mut ips = ips.chain(status.pod_ip.as_deref()).filter(|ip| !ip.is_empty());
    ips.find(|ip| ip_family(ip) == family)
}

/// Returns the IP family of an address.
pub(super) fn ip_family(address: &str) -> &'static str {
    if address.contains(':') { "IPv6" } else { "IPv4" }
}

/// Returns the Service's IP families, primary first.
pub(super) fn ip_families(service: &Service) -> Vec<String> {
    let spec = service.spec.as_ref();
    let declared = spec.and_then(|s| s.ip_families.clone()).filter(|f| !f.is_empty());
    let by_address = || {
        let ip = spec.and_then(|s| s.cluster_ip.as_deref()).unwrap_or_default();
        vec![ip_family(ip).to_owned()]
    };
    declared.unwrap_or_else(by_address)
}

/// Returns whether the Service sets `publishNotReadyAddresses`.
pub(super) fn publishes_not_ready(service: &Service) -> bool {
    service.spec.as_ref().and_then(|s| s.publish_not_ready_addresses) == Some(true)
}

/// Returns the pod's hostname if its subdomain is the Service's name.
pub(super) fn hostname(service: &Service, pod: &Pod) -> Option<String> {
    let spec = pod.spec.as_ref()?;
    let in_subdomain = spec.subdomain.as_ref() == service.metadata.name.as_ref();
    spec.hostname.clone().filter(|name| in_subdomain && !name.is_empty())
}

/// Returns a reference to the pod without `resourceVersion`, which would change on every pod
/// update.
pub(super) fn pod_reference(pod: &Pod) -> ObjectReference {
    ObjectReference {
        kind: Some("Pod".into()),
        namespace: pod.metadata.namespace.clone(),
        name: pod.metadata.name.clone(),
        uid: pod.metadata.uid.clone(),
        ..Default::default()
    }
}

pub(super) fn is_headless(service: &Service) -> bool {
    service.spec.as_ref().and_then(|s| s.cluster_ip.as_deref()) == Some("None")
}

/// Resolves the `targetPort` of a Service port for this pod.
fn resolve_target_port(pod: &Pod, port: &ServicePort) -> Option<i32> {
    match &port.target_port {
        None => Some(port.port),
        Some(IntOrString::Int(0)) => Some(port.port),
        Some(IntOrString::Int(number)) => Some(*number),
        Some(IntOrString::String(name)) => {
            let spec = pod.spec.as_ref()?;
            let sidecars = spec
                .init_containers
                .iter()
                .flatten()
                .filter(|c| c.restart_policy.as_deref() == Some("Always"));

            let ports =
                spec.containers.iter().chain(sidecars).flat_map(|c| c.ports.iter().flatten());
            let protocol = port.protocol.as_deref().unwrap_or("TCP");

            ports
                .filter(|p| p.protocol.as_deref().unwrap_or("TCP") == protocol)
                .find(|p| p.name.as_deref() == Some(name))
                .map(|p| p.container_port)
        }
    }
}

/// A Service port with its target port resolved for one pod.
#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord)]
pub(super) struct ResolvedPort {
    pub(super) name: String,
    pub(super) protocol: String,
    pub(super) port: i32,
    pub(super) app_protocol: Option<String>,
}

/// The ports of one pod. Pods with equal ports share a subset or an EndpointSlice.
pub(super) type ResolvedPorts = Vec<ResolvedPort>;

pub(super) fn resolve_ports(service: &Service, pod: &Pod) -> ResolvedPorts {
    let spec = service.spec.as_ref();
    let ports = spec.and_then(|s| s.ports.as_deref()).unwrap_or_default();
    ports
        .iter()
        .filter_map(|port| {
            let number = resolve_target_port(pod, port)?;
            let protocol = port.protocol.clone().unwrap_or_else(|| "TCP".into());
            Some(ResolvedPort {
                name: port.name.clone().unwrap_or_default(),
                protocol,
                port: number,
                app_protocol: port.app_protocol.clone(),
            })
        })
        .collect()
}

/// Returns the earliest readiness transition among pods that differ from `published`. For a new
/// Service, its creation time counts too.
pub(super) fn last_change_trigger_time<'a>(
    service: &Service,
    published: Option<&PublishedPods>,
    pods: impl Iterator<Item = (&'a Pod, bool)>,
) -> Option<String> {
    let changed_pods = pods.filter(|(pod, ready)| {
        published.is_none_or(|published| !published.contains(&(pod.metadata.uid.clone(), *ready)))
    });
    let transition_time = |(pod, _): (&Pod, bool)| {
        condition(pod, "Ready").and_then(|c| c.last_transition_time.as_ref()).map(|t| t.0)
    };
    let created = service.metadata.creation_timestamp.as_ref().filter(|_| published.is_none());
    let earliest = changed_pods.filter_map(transition_time).chain(created.map(|t| t.0)).min()?;

    Some(apimachinery::time::format(earliest))
}

fn published_pods(endpoints: &Endpoints) -> PublishedPods {
    let subsets = endpoints.subsets.iter().flatten();
    let uid = |a: &EndpointAddress| a.target_ref.as_ref().and_then(|t| t.uid.clone());
    let pods = subsets.flat_map(|subset| {
        let ready = subset.addresses.iter().flatten().map(move |a| (uid(a), true));
        ready.chain(subset.not_ready_addresses.iter().flatten().map(move |a| (uid(a), false)))
    });
    pods.collect_set()
}

/// Maintains the Endpoints object of each Service with a selector.
#[derive(Debug)]
pub struct EndpointController;

impl Controller for EndpointController {
    const NAME: &'static str = "endpoints";
    type State = EndpointsState;
    const TRIGGERS: &'static [Trigger] = &[
        Trigger::own("Service"),
        Trigger::keys("Pod", services_for_pod),
        Trigger::keys("Endpoints", |_, changed| vec![changed.key.clone()]),
    ];

    fn observe(cache: &Cache, key: &Key) -> Option<EndpointsState> {
        let service = cache.get_by_key::<Service>(key)?;
        let pods = selected_pods(cache, &service)?;
        Some(EndpointsState { service, pods, endpoints: cache.get_by_key::<Endpoints>(key) })
    }

    fn reconcile(state: &EndpointsState, _: Timestamp) -> Plan {
        let service = &*state.service;
        let is_external_name =
            service.spec.as_ref().and_then(|spec| spec.type_.as_deref()) == Some("ExternalName");

        if is_external_name {
            return Plan::new();
        }

        let Subsets { subsets, truncated } = build_subsets(state);
        let mut labels = service.metadata.labels.clone().unwrap_or_default();
        labels.insert(MANAGED_BY.into(), MANAGER.into());

        if is_headless(service) {
            labels.insert(HEADLESS_LABEL.into(), String::new());
        }

        let published = state.endpoints.as_ref().map(|old| published_pods(old));
        let readiness = state.pods.iter().filter(|pod| !is_terminal(pod));
        let readiness =
            readiness.map(|pod| (&**pod, publishes_not_ready(service) || is_ready(pod)));
        let trigger_time = last_change_trigger_time(service, published.as_ref(), readiness);
        let Some(old) = &state.endpoints else {
            let mut endpoints = Endpoints::default();
            endpoints.metadata.name.clone_from(&service.metadata.name);
            endpoints.metadata.namespace.clone_from(&service.metadata.namespace);
            endpoints.metadata.labels = Some(labels);

            let truncated = truncated.then(|| (OVER_CAPACITY.to_owned(), "truncated".to_owned()));
            let trigger_time = trigger_time.map(|time| (TRIGGER_TIME_ANNOTATION.to_owned(), time));
            let annotations: BTreeMap<String, String> =
                truncated.into_iter().chain(trigger_time).collect_map();
            endpoints.metadata.annotations = Some(annotations).filter(|a| !a.is_empty());
            endpoints.subsets = Some(subsets);
            return Plan::new().push(Action::create(&endpoints));
        };

        let over_capacity = old.metadata.annotations.as_ref().and_then(|a| a.get(OVER_CAPACITY));
        let unchanged = old.subsets.clone().unwrap_or_default() == subsets
            && old.metadata.labels.as_ref() == Some(&labels)
            && over_capacity.is_some() == truncated;

        if unchanged {
            return Plan::new();
        }

        // Remove labels that the Service no longer has.
        let mut label_patch = json!(labels);
        for name in old.metadata.labels.iter().flatten().map(|(name, _)| name) {
            if !labels.contains_key(name) {
                label_patch[name] = Value::Null;
            }
        }

        let over_capacity_value = if truncated { json!("truncated") } else { Value::Null };
        let patch = json!({
            "metadata": {"labels": label_patch, "annotations": {OVER_CAPACITY: over_capacity_value, TRIGGER_TIME_ANNOTATION: trigger_time}},
            "subsets": subsets,
        });
        Plan::new().push(Action::merge(&**old, patch))
    }
}

/// Deletes managed Endpoints objects whose Service no longer exists.
#[derive(Debug)]
pub struct EndpointsCleanupController;

impl Controller for EndpointsCleanupController {
    const NAME: &'static str = "endpoints-cleaner";
    type State = Arc<Endpoints>;
    const TRIGGERS: &'static [Trigger] = &[
        Trigger::own("Endpoints"),
        Trigger::keys("Service", |_, changed| vec![changed.key.clone()]),
    ];

    fn observe(cache: &Cache, key: &Key) -> Option<Self::State> {
        if cache.get_by_key::<Service>(key).is_some() {
            return None;
        }

        // Endpoints managed by others may exist without a Service.
        let is_managed = |endpoints: &Arc<Endpoints>| {
            let labels = endpoints.metadata.labels.as_ref();
            labels.and_then(|l| l.get(MANAGED_BY)).is_some_and(|manager| manager == MANAGER)
        };
        cache.get_by_key::<Endpoints>(key).filter(is_managed)
    }

    fn reconcile(endpoints: &Self::State, _: Timestamp) -> Plan {
        Plan::new().push(Action::delete(&**endpoints))
    }
}

/// The addresses of an Endpoints object.
struct Subsets {
    subsets: Vec<EndpointSubset>,
    /// The Service has more pods than the object may list.
    truncated: bool,
}

/// Groups addresses by port set.
fn build_subsets(state: &EndpointsState) -> Subsets {
    let service = &*state.service;
    let families = ip_families(service);
    let family = families.first().map_or("IPv4", String::as_str);
    let address = |pod: &Pod| pod_ip(pod, family).map(str::to_owned);
    let mut groups: BTreeMap<ResolvedPorts, (Vec<EndpointAddress>, Vec<EndpointAddress>)> =
        BTreeMap::new();

    let mut pods: Vec<&Arc<Pod>> = state
        .pods
        .iter()
        .filter(|pod| !is_terminal(pod) && address(pod).is_some())
        .filter(|pod| publishes_not_ready(service) || pod.metadata.deletion_timestamp.is_none())
        .collect();
    pods.sort_by_cached_key(|pod| address(pod));

    let limit = ENDPOINTS_MAX.min(published_pods_max(service));
    let truncated = pods.len() > limit;
    for pod in pods.into_iter().take(limit) {
        let endpoint_address = EndpointAddress {
            ip: address(pod).unwrap_or_default(),
            hostname: hostname(service, pod),
            node_name: pod.spec.as_ref().and_then(|s| s.node_name.clone()),
            target_ref: Some(pod_reference(pod)),
        };

        let (ready, unready) = groups.entry(resolve_ports(service, pod)).or_default();
        if publishes_not_ready(service) || is_ready(pod) { ready } else { unready }
            .push(endpoint_address);
    }

    let non_empty = |list: Vec<EndpointAddress>| Some(list).filter(|l| !l.is_empty());
    let portless = service.spec.as_ref().and_then(|s| s.ports.as_ref()).is_none_or(Vec::is_empty);
    let subsets = groups
        .into_iter()
        .filter(|(ports, _)| !ports.is_empty() || portless)
        .map(|(ports, (ready, unready))| EndpointSubset {
            addresses: non_empty(ready),
            not_ready_addresses: non_empty(unready),
            ports: Some(
                ports
                    .into_iter()
                    .map(|ResolvedPort { name, protocol, port, app_protocol }| EndpointPort {
                        name: Some(name).filter(|n| !n.is_empty()),
                        protocol: Some(protocol),
                        port,
                        app_protocol,
                    })
                    .collect::<Vec<_>>(),
            )
            .filter(|p: &Vec<EndpointPort>| !p.is_empty()),
        })
        .collect();

    Subsets { subsets, truncated }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn plan(pods: usize) -> Plan {
        let service = json!({"metadata": {"name": "web", "namespace": "ns"},
            "spec": {"selector": {"app": "web"}, "clusterIP": "None", "ports": [{"port": 80}]}});
        let pod = |nth: usize| {
            json!({"metadata": {"name": format!("p{nth}"), "namespace": "ns"},
                "spec": {"containers": [], "hostname": "h", "subdomain": "web"},
                "status": {"podIP": format!("10.0.{}.{}", nth / 256, nth % 256),
                    "conditions": [{"type": "Ready", "status": if nth == 0 { "False" } else { "True" }}]}})
        };

        let pods: Vec<Value> = (0..pods).map(pod).collect();
        let state = EndpointsState {
            service: client::json::from_value(service).unwrap(),
            pods: client::json::from_value(json!(pods)).unwrap(),
            endpoints: None,
        };
        EndpointController::reconcile(&state, Timestamp::UNIX_EPOCH)
    }

    fn created_endpoints(plan: &Plan) -> Endpoints {
        match &plan.actions[0].op {
            client::plan::Op::Create { body, .. } => {
                client::json::from_value(body.as_ref().clone()).unwrap()
            }
            other => panic!("{other:?}"),
        }
    }

    #[test]
    fn addresses_are_split_by_readiness_and_have_hostnames() {
        let subset = created_endpoints(&plan(2)).subsets.unwrap().remove(0);
        let ips = |list: Option<Vec<EndpointAddress>>| list.unwrap()[0].ip.clone();
        assert_eq!(subset.addresses.as_ref().unwrap()[0].hostname.as_deref(), Some("h"));
        assert_eq!(ips(subset.addresses), "10.0.0.1");
        assert_eq!(ips(subset.not_ready_addresses), "10.0.0.0");
    }

    #[test]
    fn trigger_time_is_earliest_unpublished_change() {
        let time = |s: i64| format!("2026-01-01T00:00:{s:02}Z");
        let pod = |name: &str, ready: &str, since: i64| -> Pod {
            client::json::from_value(json!({"metadata": {"uid": name}, "status": {"conditions": [
                {"type": "Ready", "status": ready, "lastTransitionTime": time(since)}]}}))
            .unwrap()
        };

        let service = json!({"metadata": {"creationTimestamp": time(5)}});
        let service: Service = client::json::from_value(service).unwrap();
        let pods = [pod("a", "True", 10), pod("b", "True", 30), pod("c", "False", 20)];
        let readiness = || pods.iter().map(|pod| (pod, is_ready(pod)));
        assert_eq!(last_change_trigger_time(&service, None, readiness()), Some(time(5)));

        let mut published =
            PublishedPods::from([(Some("a".to_owned()), true), (Some("c".to_owned()), true)]);
        assert_eq!(
            last_change_trigger_time(&service, Some(&published), readiness()),
            Some(time(20))
        );
        published.extend([(Some("b".to_owned()), true), (Some("c".to_owned()), false)]);

        assert_eq!(
            last_change_trigger_time(&service, Some(&published), readiness()),
            None,
            "removals have no trigger time"
        );
    }

    #[test]
    fn managed_endpoints_are_deleted_with_service() {
        let object = |manager: &str| {
            let labels = json!({MANAGED_BY: manager});
            let metadata = json!({"name": "web", "namespace": "ns", "labels": labels});
            json!({ "metadata": metadata })
        };

        let observe = |manager: &str, services: usize| {
            let endpoints: Endpoints = client::json::from_value(object(manager)).unwrap();
            let service: Service = client::json::from_value(object("")).unwrap();
            let cache = Cache::fake()
                .with_objects::<Endpoints>(client::InformerSpec::all(), vec![endpoints])
                .with_objects::<Service>(client::InformerSpec::all(), vec![service; services]);

            EndpointsCleanupController::observe(&cache, &Key::new("ns", "web"))
        };

        let left = observe(MANAGER, 0).unwrap();
        let plan = EndpointsCleanupController::reconcile(&left, Timestamp::UNIX_EPOCH);
        assert_eq!(plan.actions[0].to_string(), "delete endpoints ns/web");
        assert!(observe(MANAGER, 1).is_none());
        assert!(observe("somebody", 0).is_none());
    }

    #[test]
    fn over_capacity_endpoints_are_truncated_and_annotated() {
        let few = created_endpoints(&plan(1000));
        let many = created_endpoints(&plan(1001));
        assert_eq!(few.metadata.annotations, None);
        assert_eq!(many.metadata.annotations.unwrap()[OVER_CAPACITY], "truncated");
        assert_eq!(many.subsets.unwrap()[0].addresses.as_ref().unwrap().len(), 999);
    }
}
