//! ResourceQuota evaluators: computes an object's usage and matches quota scopes.
//!
//! See <https://kubernetes.io/docs/concepts/policy/resource-quotas/>. Upstream:
//! `pkg/quota/v1/evaluator/core`.

use std::collections::BTreeMap;

use apimachinery::meta;
use apimachinery::quantity::Quantity;
use apimachinery::value::Value;

use crate::pod_resources::{ContainerKind, PodTotal};

/// Quantities by quota resource name.
pub type Usage = BTreeMap<String, Quantity>;

/// Core resources that are counted under their bare name as well as under `count/`.
const LEGACY_COUNTED: [&str; 7] = [
    "configmaps",
    "persistentvolumeclaims",
    "pods",
    "replicationcontrollers",
    "resourcequotas",
    "secrets",
    "services",
];

/// Resources that every container must specify if a quota limits them.
const REQUIRED_RESOURCES: [&str; 6] =
    ["cpu", "limits.cpu", "limits.memory", "memory", "requests.cpu", "requests.memory"];

/// The suffix after a DeviceClass name, for the number of claimed devices.
const DEVICE_CLASS_SUFFIX: &str = ".deviceclass.resource.k8s.io/devices";

/// The maximum number of devices that a request with `allocationMode: All` can get.
const MAX_ALLOCATED_DEVICES: i64 = 32;

/// Returns the quota usage of an object.
pub fn object_usage(group: &str, plural: &str, object: &Value) -> Usage {
    let mut used = Usage::new();

    // The cluster bounds these itself, and a full quota must not hide that something is broken.
    if (group, plural) == ("ironclad.io", "problems") {
        return used;
    }

    let count = if group.is_empty() { plural.to_owned() } else { format!("{plural}.{group}") };
    used.insert(format!("count/{count}"), Quantity::from_int(1));

    if group.is_empty() && LEGACY_COUNTED.contains(&plural) {
        used.insert(plural.to_owned(), Quantity::from_int(1));
    }

    match (group, plural) {
        ("", "pods") => add_pod_usage(object, &mut used),
        ("", "services") => add_service_usage(&object["spec"], &mut used),
        ("", "persistentvolumeclaims") => add_pvc_usage(object, &mut used),
        ("resource.k8s.io", "resourceclaims") => {
            add_resource_claim_usage(&object["spec"], &mut used)
        }
        _ => {}
    }

    used
}

fn add_pod_usage(pod_obj: &Value, used: &mut Usage) {
    if matches!(pod_obj["status"]["phase"].text(), "Succeeded" | "Failed") {
        // A terminal pod counts only towards `count/pods`.
        used.remove("pods");
        return;
    }

    for (field, prefix) in [("requests", "requests."), ("limits", "limits.")] {
        for (key, amount) in pod_total(&pod_obj["spec"], field) {
            let is_standard = matches!(key.as_str(), "cpu" | "memory" | "ephemeral-storage");
            if field == "requests" && (is_standard || key.starts_with("hugepages-")) {
                used.insert(key.clone(), amount);
            }
            if field == "requests" || is_standard {
                used.insert(format!("{prefix}{key}"), amount);
            }
        }
    }
}

/// Returns a pod's effective `requests` or `limits`, as selected by `field`: the container total or
/// the pod-level value, plus overhead.
pub fn pod_total(spec: &Value, field: &str) -> Usage {
    let mut totals = accumulate_containers(spec, field);
    for (key, amount) in parse_resource_list(&spec["resources"][field]) {
        totals.entry(key).or_default().set_pod_level(amount);
    }

    for (key, overhead) in parse_resource_list(&spec["overhead"]) {
        // Overhead is added only to limits that are set.
        if field == "requests" || totals.contains_key(&key) {
            totals.entry(key).or_default().set_overhead(overhead);
        }
    }

    totals.into_iter().map(|(key, total)| (key, total.total())).collect()
}

/// Returns the container total: the larger of the sum of all long-running containers and the peak
/// during initialization (KEP-753).
pub fn containers_total(spec: &Value, field: &str) -> Usage {
    let totals = accumulate_containers(spec, field);
    totals.into_iter().map(|(key, total)| (key, total.total())).collect()
}

fn accumulate_containers(spec: &Value, field: &str) -> BTreeMap<String, PodTotal<Quantity>> {
    let init_containers = spec["initContainers"].items().iter().map(|container| {
        (ContainerKind::of_init_container(container["restartPolicy"].as_str()), container)
    });
    let app_containers =
        spec["containers"].items().iter().map(|container| (ContainerKind::App, container));

    let mut totals = BTreeMap::<_, PodTotal<_>>::new();
    for (kind, container) in init_containers.chain(app_containers) {
        for (key, amount) in parse_resource_list(&container["resources"][field]) {
            totals.entry(key).or_default().add_container(kind, amount);
        }
    }

    totals
}

fn parse_resource_list(list: &Value) -> impl Iterator<Item = (String, Quantity)> + '_ {
    list.members().filter_map(|(key, v)| Some((key.to_owned(), Quantity::parse(v.text()).ok()?)))
}

fn add_service_usage(spec: &Value, used: &mut Usage) {
    let ports = i64::try_from(spec["ports"].items().len()).unwrap_or(i64::MAX);
    let node_ports = match spec["type"].text() {
        "NodePort" => ports,
        "LoadBalancer" => {
            used.insert("services.loadbalancers".into(), Quantity::from_int(1));
            let allocation_disabled =
                spec["allocateLoadBalancerNodePorts"].as_bool() == Some(false);
            let explicit =
                spec["ports"].items().iter().filter(|p| p["nodePort"].as_int().unwrap_or(0) > 0);

            if allocation_disabled {
                i64::try_from(explicit.count()).unwrap_or(i64::MAX)
            } else {
                ports
            }
        }
        _ => 0,
    };

    used.insert("services.nodeports".into(), Quantity::from_int(node_ports));
}

fn add_pvc_usage(pvc: &Value, used: &mut Usage) {
    let spec = &pvc["spec"];
    let beta = meta::annotation(pvc, "volume.beta.kubernetes.io/storage-class");
    let class = beta.unwrap_or(spec["storageClassName"].text());
    let size = Quantity::parse(spec["resources"]["requests"]["storage"].text()).ok();
    let suffix = format!("{class}.storageclass.storage.k8s.io");

    if !class.is_empty() {
        used.insert(format!("{suffix}/persistentvolumeclaims"), Quantity::from_int(1));
    }

    if let Some(size) = size {
        used.insert("requests.storage".into(), size);
        if !class.is_empty() {
            used.insert(format!("{suffix}/requests.storage"), size);
        }
    }
}

/// Adds the usage of a ResourceClaim. Each request counts with the most devices that it can get
/// from each class.
fn add_resource_claim_usage(spec: &Value, used: &mut Usage) {
    for request in spec["devices"]["requests"].items() {
        let mut peak = BTreeMap::new();
        for alternative in request["firstAvailable"].items().iter().chain(request.get("exactly")) {
            let count = peak.entry(alternative["deviceClassName"].text()).or_insert(0);
            *count = alternative["count"]
                .as_int()
                .filter(|n| *n > 0)
                .unwrap_or(MAX_ALLOCATED_DEVICES)
                .max(*count);
        }

        for (class, count) in peak {
            let sum = used.entry(format!("{class}{DEVICE_CLASS_SUFFIX}")).or_insert(Quantity::ZERO);
            *sum = sum.plus(Quantity::from_int(count));
        }
    }
}

/// Returns the API group and plural of the resource that a quota resource name tracks.
pub fn tracked_resource(name: &str) -> (&str, &str) {
    if let Some(count) = name.strip_prefix("count/") {
        return count.split_once('.').map_or(("", count), |(plural, group)| (group, plural));
    }
    if name.ends_with(DEVICE_CLASS_SUFFIX) {
        return ("resource.k8s.io", "resourceclaims");
    }

    let is_storage = name == "requests.storage"
        || name.ends_with(".storageclass.storage.k8s.io/requests.storage");
    if is_storage || name.ends_with("persistentvolumeclaims") {
        return ("", "persistentvolumeclaims");
    }
    if name.starts_with("services") {
        return ("", "services");
    }

    if LEGACY_COUNTED.contains(&name) { ("", name) } else { ("", "pods") }
}

/// Returns whether the object matches all scopes of the quota.
pub fn matches_scopes(quota: &Value, plural: &str, object: &Value) -> bool {
    let spec = &quota["spec"];
    let scopes_match =
        spec["scopes"].items().iter().all(|s| in_scope(s.text(), plural, object, &Value::Null));
    let selector = spec["scopeSelector"]["matchExpressions"].items();
    scopes_match && selector.iter().all(|s| in_scope(s["scopeName"].text(), plural, object, s))
}

fn in_scope(scope: &str, plural: &str, object: &Value, selector: &Value) -> bool {
    let spec = &object["spec"];
    let is_pod = plural == "pods";
    let best_effort = || crate::qos::qos_class(spec) == "BestEffort";
    let has_deadline = spec["activeDeadlineSeconds"].as_int().is_some_and(|s| s >= 0);

    match scope {
        "Terminating" => is_pod && has_deadline,
        "NotTerminating" => is_pod && !has_deadline,
        "BestEffort" => is_pod && best_effort(),
        "NotBestEffort" => is_pod && !best_effort(),
        "PriorityClass" => {
            is_pod && scope_selector_matches(selector, spec["priorityClassName"].text())
        }
        "CrossNamespacePodAffinity" => is_pod && has_cross_namespace_affinity(spec),
        "VolumeAttributesClass" => {
            // While a PVC changes its class, it counts towards both.
            let status = &object["status"];
            let classes = [
                &spec["volumeAttributesClassName"],
                &status["currentVolumeAttributesClassName"],
                &status["modifyVolumeStatus"]["targetVolumeAttributesClassName"],
            ]
            .map(Value::text);

            let mut effective_classes =
                classes.iter().filter(|class| !class.is_empty() || classes == [""; 3]);
            plural == "persistentvolumeclaims"
                && effective_classes.any(|class| scope_selector_matches(selector, class))
        }
        _ => false,
    }
}

fn scope_selector_matches(selector: &Value, value: &str) -> bool {
    let listed = selector["values"].items().iter().any(|v| v.text() == value);
    match selector["operator"].text() {
        "In" => !value.is_empty() && listed,
        "NotIn" => value.is_empty() || !listed,
        "DoesNotExist" => value.is_empty(),
        _ => !value.is_empty(),
    }
}

/// Returns whether a pod has a cross-namespace affinity or anti-affinity term.
fn has_cross_namespace_affinity(spec: &Value) -> bool {
    let terms = ["podAffinity", "podAntiAffinity"].into_iter().flat_map(|kind| {
        let affinity = &spec["affinity"][kind];
        let required = affinity["requiredDuringSchedulingIgnoredDuringExecution"].items().iter();
        let preferred = affinity["preferredDuringSchedulingIgnoredDuringExecution"].items().iter();
        required.chain(preferred.map(|p| &p["podAffinityTerm"]))
    });
    terms.into_iter().any(|t| !t["namespaces"].is_empty() || t.has("namespaceSelector"))
}

/// Returns the error message for containers that omit a request or limit that the quota requires,
/// or `None` if none does.
pub fn missing_requirements(hard: &Value, spec: &Value) -> Option<String> {
    let mut missing: BTreeMap<&str, Vec<&str>> = BTreeMap::new();
    let containers_iter =
        ["containers", "initContainers"].into_iter().flat_map(|list| spec[list].items());
    for container in containers_iter {
        for name in REQUIRED_RESOURCES.into_iter().filter(|name| hard.has(name)) {
            let (field, key) = name.split_once('.').unwrap_or(("requests", name));
            let specifies =
                |pod_or_container: &Value| pod_or_container["resources"][field].has(key);
            if !specifies(container) && !specifies(spec) {
                missing.entry(name).or_default().push(container["name"].text());
            }
        }
    }

    let parts = missing.into_iter().map(|(name, mut containers)| {
        containers.sort_unstable();
        containers.dedup();
        format!("{name} for: {}", containers.join(","))
    });

    let parts: Vec<String> = parts.collect();
    (!parts.is_empty()).then(|| format!("must specify {}", parts.join("; ")))
}

#[cfg(test)]
mod tests {
    use super::*;

    fn format_usage(used: &Usage) -> String {
        used.iter().map(|(k, q)| format!("{k}={q}")).collect::<Vec<_>>().join(",")
    }

    #[test]
    fn usage_is_computed_per_kind() {
        let cases = [
            (
                "",
                "pods",
                apimachinery::json!({"spec": {"containers": [
                {"resources": {"requests": {"cpu": "1", "x.com/y": "2"}, "limits": {"cpu": "2"}}}]}}),
                "count/pods=1,cpu=1,limits.cpu=2,pods=1,requests.cpu=1,requests.x.com/y=2",
            ),
            ("", "pods", apimachinery::json!({"status": {"phase": "Failed"}}), "count/pods=1"),
            (
                "",
                "services",
                apimachinery::json!({"spec": {"type": "LoadBalancer", "ports": [{}, {}]}}),
                "count/services=1,services=1,services.loadbalancers=1,services.nodeports=2",
            ),
            (
                "",
                "persistentvolumeclaims",
                apimachinery::json!({"spec": {"storageClassName": "c",
                "resources": {"requests": {"storage": "1Gi"}}}}),
                "c.storageclass.storage.k8s.io/persistentvolumeclaims=1,\
                 c.storageclass.storage.k8s.io/requests.storage=1Gi,\
                 count/persistentvolumeclaims=1,persistentvolumeclaims=1,requests.storage=1Gi",
            ),
            ("apps", "deployments", apimachinery::json!({}), "count/deployments.apps=1"),
        ];

        for (group, plural, object, expected) in cases {
            assert_eq!(format_usage(&object_usage(group, plural, &object)), expected);
        }
    }

    #[test]
    fn pod_total_includes_init_peak_and_overhead() {
        let spec = apimachinery::json!({
            "containers": [{"resources": {"requests": {"cpu": "1"}}}, {"resources": {"requests": {"cpu": "500m"}}}],
            "initContainers": [{"restartPolicy": "Always", "resources": {"requests": {"cpu": "100m"}}},
                {"resources": {"requests": {"cpu": "3"}}}],
            "overhead": {"cpu": "10m"}
        });
        assert_eq!(format_usage(&pod_total(&spec, "requests")), "cpu=3110m");
    }

    #[test]
    fn quota_names_map_to_resources() {
        for (name, expected) in [
            ("count/jobs.batch", ("batch", "jobs")),
            ("count/secrets", ("", "secrets")),
            ("g.storageclass.storage.k8s.io/requests.storage", ("", "persistentvolumeclaims")),
            ("services.nodeports", ("", "services")),
            ("configmaps", ("", "configmaps")),
            ("limits.cpu", ("", "pods")),
        ] {
            assert_eq!(tracked_resource(name), expected, "{name}");
        }
    }

    #[test]
    fn scopes_select_pods() {
        let pod = apimachinery::json!({"spec": {"activeDeadlineSeconds": 5, "priorityClassName": "high", "containers": [{}]}});
        let cases = [
            (apimachinery::json!({"spec": {}}), true),
            (apimachinery::json!({"spec": {"scopes": ["Terminating", "BestEffort"]}}), true),
            (apimachinery::json!({"spec": {"scopes": ["NotTerminating"]}}), false),
            (
                apimachinery::json!({"spec": {"scopeSelector": {"matchExpressions":
                [{"scopeName": "PriorityClass", "operator": "In", "values": ["low"]}]}}}),
                false,
            ),
        ];

        for (quota, expected) in cases {
            assert_eq!(matches_scopes(&quota, "pods", &pod), expected, "{quota}");
        }

        let hard = apimachinery::json!({"cpu": "1", "limits.memory": "1", "pods": "1"});
        let spec = apimachinery::json!({"containers": [{"name": "c", "resources": {"requests": {"cpu": "1"}}}]});
        assert_eq!(
            missing_requirements(&hard, &spec).as_deref(),
            Some("must specify limits.memory for: c")
        );
    }

    #[test]
    fn pvc_matches_current_and_target_attributes_class() {
        let claim = apimachinery::json!({"spec": {"volumeAttributesClassName": "b"}, "status": {"currentVolumeAttributesClassName": "a"}});
        let counts = |selector| {
            in_scope("VolumeAttributesClass", "persistentvolumeclaims", &claim, &selector)
        };
        assert!(counts(apimachinery::json!({"operator": "In", "values": ["a"]})));
        assert!(counts(apimachinery::json!({"operator": "In", "values": ["b"]})));
        assert!(!counts(apimachinery::json!({"operator": "DoesNotExist"})));
    }
}
