//! EndpointSlice topology hints (KEP-2433, KEP-4444).
//!
//! `spec.trafficDistribution` hints each endpoint for its own zone or node. The older
//! `service.kubernetes.io/topology-mode: Auto` annotation distributes endpoints over zones in
//! proportion to allocatable CPU, and sets no hints if that would overload a zone.

use std::collections::BTreeMap;

use apimachinery::quantity::Quantity;
use client::informer::Delta;
use client::{Cache, Key};
use k8s_openapi::api::core::v1::{Node, Service};
use k8s_openapi::api::discovery::v1::{Endpoint, EndpointHints, ForNode, ForZone};

use super::ZONE_LABEL;
use crate::controllers::node_lifecycle::ready_status;
use crate::slim_pod::Pod;

const TOPOLOGY_MODE_ANNOTATIONS: [&str; 2] =
    ["service.kubernetes.io/topology-mode", "service.kubernetes.io/topology-aware-hints"];
const CONTROL_PLANE_LABELS: [&str; 2] =
    ["node-role.kubernetes.io/control-plane", "node-role.kubernetes.io/master"];

/// Percentage by which an endpoint's expected load may exceed an even share.
const OVERLOAD_PERCENT: i64 = 20;

/// How hints are assigned to a Service's endpoints.
#[derive(Clone, Copy, PartialEq, Eq)]
enum HintMode {
    Disabled,
    SameZone,
    SameNode,
    Auto,
}

fn hint_mode(service: &Service) -> HintMode {
    let annotations = service.metadata.annotations.as_ref();
    let annotated =
        TOPOLOGY_MODE_ANNOTATIONS.iter().find_map(|name| annotations.and_then(|a| a.get(*name)));

    if annotated.is_some_and(|mode| ["Auto", "auto"].contains(&mode.as_str())) {
        return HintMode::Auto;
    }

    match service.spec.as_ref().and_then(|s| s.traffic_distribution.as_deref()) {
        Some("PreferClose" | "PreferSameZone") => HintMode::SameZone,
        Some("PreferSameNode") => HintMode::SameNode,
        _ => HintMode::Disabled,
    }
}

fn zone_of(node: &Node) -> Option<&String> {
    node.metadata.labels.as_ref()?.get(ZONE_LABEL)
}

/// Returns the zone and allocatable millicores of a Ready worker node.
fn zone_and_cpu(node: &Node) -> Option<(&String, i64)> {
    let labels = node.metadata.labels.as_ref()?;
    let zone = labels.get(ZONE_LABEL)?;
    let is_control_plane = CONTROL_PLANE_LABELS.iter().any(|label| labels.contains_key(*label));

    if is_control_plane || ready_status(node) != "True" {
        return None;
    }

    let cpu = node.status.as_ref()?.allocatable.as_ref()?.get("cpu")?;
    Some((zone, Quantity::parse(&cpu.0).ok()?.milli_value()))
}

/// Indexes Ready worker nodes by `zone/millicores`. Most nodes are alike, so the index has few
/// values.
pub(crate) fn index_by_zone_cpu(node: &Node) -> Vec<String> {
    zone_and_cpu(node).map(|(zone, cpu)| format!("{zone}/{cpu}")).into_iter().collect()
}

/// Indexes Services with `topology-mode: Auto` under the empty string.
pub(crate) fn index_auto_topology(service: &Service) -> Vec<String> {
    (hint_mode(service) == HintMode::Auto).then(String::new).into_iter().collect()
}

/// Returns allocatable millicores per zone, or an empty map unless the Service uses `topology-mode:
/// Auto`.
pub(super) fn cpu_by_zone(cache: &Cache, service: &Service) -> BTreeMap<String, i64> {
    let mut zones = BTreeMap::new();
    if hint_mode(service) == HintMode::Auto {
        for value in cache.index_values::<Node>("zone-cpu") {
            if let Some((zone, cpu)) = value.rsplit_once('/')
                && let Ok(cpu) = cpu.parse::<i64>()
            {
                let nodes = cache.count_by_index::<Node>("zone-cpu", &value) as i64;
                *zones.entry(zone.to_owned()).or_default() += cpu.saturating_mul(nodes);
            }
        }
    }

    zones
}

/// Returns the Services affected by a change of a node's zone or CPU.
pub(super) fn services_for_node(cache: &Cache, changed: &Delta<'_>) -> Vec<Key> {
    let old = changed.old_as::<Node>();
    let new = changed.new_as::<Node>();
    if old.map(zone_of) != new.map(zone_of)
        && cache.count_by_index::<Pod>("node", &changed.key.name) > 0
    {
        return cache.keys("Service");
    }

    if old.and_then(zone_and_cpu) == new.and_then(zone_and_cpu) {
        return Vec::new();
    }

    cache
        .by_index::<Service>("auto-topology", "")
        .iter()
        .map(|service| Key::from_meta(&service.metadata))
        .collect()
}

/// Sets hints on the ready endpoints of one IP family.
pub(super) fn assign_hints<'a>(
    service: &Service,
    zones: &BTreeMap<String, i64>,
    endpoints: impl Iterator<Item = &'a mut Endpoint>,
) {
    let ready = |e: &Endpoint| e.conditions.as_ref().and_then(|c| c.ready) == Some(true);
    let mut ready: Vec<&mut Endpoint> = endpoints.filter(|e| ready(e)).collect();
    match hint_mode(service) {
        HintMode::Disabled => {}
        HintMode::SameZone => ready.iter_mut().for_each(|e| e.hints = same_zone_hints(e)),
        HintMode::SameNode => {
            for endpoint in ready {
                let Some(name) = endpoint.node_name.clone() else { continue };
                let mut hints = same_zone_hints(endpoint).unwrap_or_default();
                hints.for_nodes = Some(vec![ForNode { name }]);
                endpoint.hints = Some(hints);
            }
        }
        HintMode::Auto => {
            let endpoint_zones: Vec<Option<String>> =
                ready.iter().map(|e| e.zone.clone()).collect();
            for (endpoint, zone) in
                ready.iter_mut().zip(allocate_to_zones(zones, &endpoint_zones).unwrap_or_default())
            {
                endpoint.hints = Some(for_zone(zone));
            }
        }
    }
}

fn same_zone_hints(endpoint: &Endpoint) -> Option<EndpointHints> {
    endpoint.zone.clone().map(for_zone)
}

fn for_zone(zone: String) -> EndpointHints {
    EndpointHints { for_zones: Some(vec![ForZone { name: zone }]), ..EndpointHints::default() }
}

/// Assigns each endpoint to a zone in proportion to CPU. `endpoint_zones` has the zone that each is
/// in. Returns `None` if a zone would be overloaded.
fn allocate_to_zones(
    zones: &BTreeMap<String, i64>,
    endpoint_zones: &[Option<String>],
) -> Option<Vec<String>> {
    let total: i64 = zones.values().sum();
    let count = endpoint_zones.len() as i64;
    if zones.len() < 2 || total == 0 || count < zones.len() as i64 {
        return None;
    }

    // Compute the minimum number of endpoints that keeps each zone under the overload threshold.
    let mut minimums: BTreeMap<&String, i64> = BTreeMap::new();
    for (zone, cpu) in zones {
        let exact = cpu * count * 100;
        let per_endpoint = total * (100 + OVERLOAD_PERCENT);
        minimums.insert(zone, ((exact + per_endpoint - 1) / per_endpoint).max(1));
    }

    if minimums.values().sum::<i64>() > count {
        return None;
    }

    let mut assigned: Vec<Option<&String>> = vec![None; endpoint_zones.len()];

    // Satisfy each zone from its own endpoints first, then from other zones' surplus.
    for (index, local_zone) in endpoint_zones.iter().enumerate() {
        let local_zone = local_zone
            .as_ref()
            .and_then(|local_zone| minimums.get_key_value(local_zone))
            .map(|(zone, _)| *zone);

        if let Some(remaining) = local_zone
            .and_then(|local_zone| minimums.get_mut(local_zone))
            .filter(|remaining| **remaining > 0)
        {
            *remaining -= 1;
            assigned[index] = local_zone;
        }
    }

    for unassigned in assigned.iter_mut().filter(|zone| zone.is_none()) {
        if let Some((zone, remaining)) = minimums.iter_mut().find(|(_, remaining)| **remaining > 0)
        {
            *remaining -= 1;
            *unassigned = Some(zone);
        }
    }

    // Remaining endpoints stay in their own zone, or fall back to the first zone.
    let first = zones.keys().next()?;
    let fallback_zones = endpoint_zones
        .iter()
        .map(|local_zone| local_zone.as_ref().filter(|h| zones.contains_key(*h)));

    Some(
        assigned
            .into_iter()
            .zip(fallback_zones)
            .map(|(zone, local_zone)| zone.or(local_zone).unwrap_or(first).clone())
            .collect(),
    )
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;

    fn allocate(zones: &[(&str, i64)], endpoint_zones: &[&str]) -> Option<Vec<String>> {
        let zones = zones.iter().map(|(zone, cpu)| ((*zone).to_owned(), *cpu)).collect();
        let endpoint_zones: Vec<Option<String>> =
            endpoint_zones.iter().map(|local_zone| Some((*local_zone).to_owned())).collect();
        allocate_to_zones(&zones, &endpoint_zones)
    }

    #[test]
    fn endpoints_stay_in_their_zones_as_far_as_shares_allow() {
        let even = [("a", 1000), ("b", 1000)];
        assert_eq!(allocate(&even, &["a", "b"]).unwrap(), ["a", "b"]);
        assert_eq!(allocate(&even, &["a", "a", "a", "b"]).unwrap(), ["a", "a", "b", "b"]);
        assert_eq!(allocate(&even, &["a", "a", "a", "a"]).unwrap(), ["a", "a", "b", "b"]);

        assert_eq!(
            allocate(&[("a", 3000), ("b", 1000)], &["a", "a", "a", "b"]).unwrap(),
            ["a", "a", "a", "b"]
        );
    }

    #[test]
    fn too_few_endpoints_get_no_hints() {
        assert_eq!(allocate(&[("a", 1000), ("b", 1000)], &["a"]), None);
        assert_eq!(allocate(&[("a", 1000)], &["a", "a"]), None);
        assert_eq!(allocate(&[("a", 1000), ("b", 1000), ("c", 4000)], &["a", "b", "c"]), None);
    }

    #[test]
    fn zone_cpu_sums_ready_nodes() {
        let nodes =
            [("a", "2", "True"), ("a", "2", "True"), ("a", "1", "True"), ("b", "2", "False")];
        let nodes = nodes.iter().enumerate().map(|(i, (zone, cpu, ready))| {
            let node = json!({"metadata": {"name": i.to_string(), "labels": {ZONE_LABEL: zone}},
                "status": {"allocatable": {"cpu": cpu}, "conditions": [{"type": "Ready", "status": ready}]}});
            client::json::from_value(node).unwrap()
        });

        let cache = Cache::fake().with_objects::<Node>(
            client::InformerSpec::all().index("zone-cpu", index_by_zone_cpu),
            nodes.collect(),
        );

        let mut service = Service::default();
        service.metadata.annotations =
            Some([(TOPOLOGY_MODE_ANNOTATIONS[0].to_owned(), "Auto".to_owned())].into());
        assert_eq!(cpu_by_zone(&cache, &service), BTreeMap::from([("a".to_owned(), 5000)]));
    }
}
