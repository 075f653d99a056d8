//! What an object uses of a namespace's quotas, and which of them count it. Pure.
//!
//! Specified by <https://kubernetes.io/docs/concepts/policy/resource-quotas/>.

use std::collections::BTreeMap;

use apimachinery::meta;
use apimachinery::quantity::Quantity;
use apimachinery::value::Value;

/// Amounts by resource name.
pub type Usage = BTreeMap<String, Quantity>;

/// Kinds that are counted by their bare name as well.
const PLAIN: [&str; 7] = [
    "configmaps",
    "persistentvolumeclaims",
    "pods",
    "replicationcontrollers",
    "resourcequotas",
    "secrets",
    "services",
];
/// What every container has to name if a quota limits it.
const DEMANDED: [&str; 6] =
    ["cpu", "limits.cpu", "limits.memory", "memory", "requests.cpu", "requests.memory"];

/// After the name of a device class: how many of its devices are claimed.
const DEVICES: &str = ".deviceclass.resource.k8s.io/devices";
/// The most that a request for all devices can get.
const DEVICES_MAX: i64 = 32;

/// What an object of this resource uses.
pub fn usage(group: &str, plural: &str, object: &Value) -> Usage {
    let mut used = Usage::new();
    let count = if group.is_empty() { plural.to_owned() } else { format!("{plural}.{group}") };
    used.insert(format!("count/{count}"), Quantity::of(1));
    if group.is_empty() && PLAIN.contains(&plural) {
        used.insert(plural.to_owned(), Quantity::of(1));
    }
    match (group, plural) {
        ("", "pods") => pod(object, &mut used),
        ("", "services") => service(&object["spec"], &mut used),
        ("", "persistentvolumeclaims") => claim(object, &mut used),
        ("resource.k8s.io", "resourceclaims") => devices(&object["spec"], &mut used),
        _ => {}
    }
    used
}

fn pod(pod: &Value, used: &mut Usage) {
    if matches!(pod["status"]["phase"].text(), "Succeeded" | "Failed") {
        // Only its object is left.
        used.remove("pods");
        return;
    }
    for (which, prefix) in [("requests", "requests."), ("limits", "limits.")] {
        for (key, amount) in pod_total(&pod["spec"], which) {
            let standard = matches!(key.as_str(), "cpu" | "memory" | "ephemeral-storage");
            if which == "requests" && (standard || key.starts_with("hugepages-")) {
                used.insert(key.clone(), amount);
            }
            if which == "requests" || standard {
                used.insert(format!("{prefix}{key}"), amount);
            }
        }
    }
}

/// What a pod is counted with: its containers' `which` (`requests` or `limits`), or what it says as a whole, and its overhead.
pub fn pod_total(spec: &Value, which: &str) -> Usage {
    let mut total = containers_total(spec, which);
    total.extend(amounts(&spec["resources"][which]));
    for (key, more) in amounts(&spec["overhead"]) {
        // What has no limit gets none by its overhead.
        if which == "requests" || total.contains_key(&key) {
            let sum = total.entry(key).or_insert(Quantity::ZERO);
            *sum = sum.plus(more);
        }
    }
    total
}

/// What containers ask for together: the sum of those that run side by side, or the most that starting takes (KEP-753).
pub fn containers_total(spec: &Value, which: &str) -> Usage {
    let (mut total, mut starting) = (Usage::new(), Usage::new());
    for c in spec["initContainers"].items() {
        for (key, amount) in amounts(&c["resources"][which]) {
            let with_others = total.get(&key).map_or(amount, |others| amount.plus(*others));
            let most = starting.entry(key.clone()).or_insert(Quantity::ZERO);
            *most = with_others.max(*most);
            if c["restartPolicy"].text() == "Always" {
                total.insert(key, with_others);
            }
        }
    }
    for (key, amount) in
        spec["containers"].items().iter().flat_map(|c| amounts(&c["resources"][which]))
    {
        let sum = total.entry(key).or_insert(Quantity::ZERO);
        *sum = sum.plus(amount);
    }
    for (key, most) in starting {
        let sum = total.entry(key).or_insert(Quantity::ZERO);
        *sum = most.max(*sum);
    }
    total
}

fn amounts(list: &Value) -> impl Iterator<Item = (String, Quantity)> + '_ {
    list.members().filter_map(|(key, v)| Some((key.to_owned(), Quantity::parse(v.text()).ok()?)))
}

fn service(spec: &Value, used: &mut Usage) {
    let ports = i64::try_from(spec["ports"].items().len()).unwrap_or(i64::MAX);
    let node_ports = match spec["type"].text() {
        "NodePort" => ports,
        "LoadBalancer" => {
            used.insert("services.loadbalancers".into(), Quantity::of(1));
            let without = spec["allocateLoadBalancerNodePorts"].as_bool() == Some(false);
            let given =
                spec["ports"].items().iter().filter(|p| p["nodePort"].as_int().unwrap_or(0) > 0);
            if without { i64::try_from(given.count()).unwrap_or(i64::MAX) } else { ports }
        }
        _ => 0,
    };
    used.insert("services.nodeports".into(), Quantity::of(node_ports));
}

fn claim(claim: &Value, used: &mut Usage) {
    let spec = &claim["spec"];
    let beta = meta::annotation(claim, "volume.beta.kubernetes.io/storage-class");
    let class = beta.unwrap_or(spec["storageClassName"].text());
    let size = Quantity::parse(spec["resources"]["requests"]["storage"].text()).ok();
    let suffix = format!("{class}.storageclass.storage.k8s.io");
    if !class.is_empty() {
        used.insert(format!("{suffix}/persistentvolumeclaims"), Quantity::of(1));
    }
    if let Some(size) = size {
        used.insert("requests.storage".into(), size);
        if !class.is_empty() {
            used.insert(format!("{suffix}/requests.storage"), size);
        }
    }
}

/// Each request counts with the most that it may get of each class.
fn devices(spec: &Value, used: &mut Usage) {
    for request in spec["devices"]["requests"].items() {
        let mut most = BTreeMap::new();
        for way in request["firstAvailable"].items().iter().chain(request.get("exactly")) {
            let count = most.entry(way["deviceClassName"].text()).or_insert(0);
            *count = way["count"].as_int().filter(|n| *n > 0).unwrap_or(DEVICES_MAX).max(*count);
        }
        for (class, count) in most {
            let sum = used.entry(format!("{class}{DEVICES}")).or_insert(Quantity::ZERO);
            *sum = sum.plus(Quantity::of(count));
        }
    }
}

/// The resource that a quota's name counts: group and plural.
pub fn counted(name: &str) -> (&str, &str) {
    if let Some(count) = name.strip_prefix("count/") {
        return count.split_once('.').map_or(("", count), |(plural, group)| (group, plural));
    }
    if name.ends_with(DEVICES) {
        return ("resource.k8s.io", "resourceclaims");
    }
    let storage = name == "requests.storage"
        || name.ends_with(".storageclass.storage.k8s.io/requests.storage");
    if storage || name.ends_with("persistentvolumeclaims") {
        return ("", "persistentvolumeclaims");
    }
    if name.starts_with("services") {
        return ("", "services");
    }
    if PLAIN.contains(&name) { ("", name) } else { ("", "pods") }
}

/// Whether a quota's scopes take in this object.
pub fn covers(quota: &Value, plural: &str, object: &Value) -> bool {
    let spec = &quota["spec"];
    let plain =
        spec["scopes"].items().iter().all(|s| in_scope(s.text(), plural, object, &Value::Null));
    let selector = spec["scopeSelector"]["matchExpressions"].items();
    plain && selector.iter().all(|s| in_scope(s["scopeName"].text(), plural, object, s))
}

fn in_scope(scope: &str, plural: &str, object: &Value, selector: &Value) -> bool {
    let spec = &object["spec"];
    let pod = plural == "pods";
    let best_effort = || crate::validation::core::pod::qos_class(spec) == "BestEffort";
    let deadline = spec["activeDeadlineSeconds"].as_int().is_some_and(|s| s >= 0);
    match scope {
        "Terminating" => pod && deadline,
        "NotTerminating" => pod && !deadline,
        "BestEffort" => pod && best_effort(),
        "NotBestEffort" => pod && !best_effort(),
        "PriorityClass" => pod && selects(selector, spec["priorityClassName"].text()),
        "CrossNamespacePodAffinity" => pod && crosses(spec),
        "VolumeAttributesClass" => {
            // While it changes its class, a claim counts for both.
            let status = &object["status"];
            let classes = [
                &spec["volumeAttributesClassName"],
                &status["currentVolumeAttributesClassName"],
                &status["modifyVolumeStatus"]["targetVolumeAttributesClassName"],
            ]
            .map(Value::text);
            let mut named = classes.iter().filter(|class| !class.is_empty() || classes == [""; 3]);
            plural == "persistentvolumeclaims" && named.any(|class| selects(selector, class))
        }
        _ => false,
    }
}

fn selects(selector: &Value, value: &str) -> bool {
    let listed = selector["values"].items().iter().any(|v| v.text() == value);
    match selector["operator"].text() {
        "In" => !value.is_empty() && listed,
        "NotIn" => value.is_empty() || !listed,
        "DoesNotExist" => value.is_empty(),
        _ => !value.is_empty(),
    }
}

/// Whether a pod's affinity looks at other namespaces.
fn crosses(spec: &Value) -> bool {
    let terms = ["podAffinity", "podAntiAffinity"].into_iter().flat_map(|kind| {
        let affinity = &spec["affinity"][kind];
        let required = affinity["requiredDuringSchedulingIgnoredDuringExecution"].items().iter();
        let preferred = affinity["preferredDuringSchedulingIgnoredDuringExecution"].items().iter();
        required.chain(preferred.map(|p| &p["podAffinityTerm"]))
    });
    terms.into_iter().any(|t| !t["namespaces"].is_empty() || t.has("namespaceSelector"))
}

/// What containers of a pod leave open although a quota limits it, in words; `None` when all is said.
pub fn unsaid(hard: &Value, spec: &Value) -> Option<String> {
    let mut missing: BTreeMap<&str, Vec<&str>> = BTreeMap::new();
    let lists = ["containers", "initContainers"].into_iter().flat_map(|list| spec[list].items());
    for container in lists {
        for name in DEMANDED.into_iter().filter(|name| hard.has(name)) {
            let (which, key) = name.split_once('.').unwrap_or(("requests", name));
            let said = |of: &Value| of["resources"][which].has(key);
            if !said(container) && !said(spec) {
                missing.entry(name).or_default().push(container["name"].text());
            }
        }
    }
    let each = missing.into_iter().map(|(name, mut containers)| {
        containers.sort_unstable();
        containers.dedup();
        format!("{name} for: {}", containers.join(","))
    });
    let each: Vec<String> = each.collect();
    (!each.is_empty()).then(|| format!("must specify {}", each.join("; ")))
}

#[cfg(test)]
mod tests {
    use super::*;

    fn shown(used: &Usage) -> String {
        used.iter().map(|(k, q)| format!("{k}={q}")).collect::<Vec<_>>().join(",")
    }

    #[test]
    fn each_kind_uses_what_it_asks_for() {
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
        for (group, plural, object, wanted) in cases {
            assert_eq!(shown(&usage(group, plural, &object)), wanted);
        }
    }

    #[test]
    fn a_pod_asks_for_its_containers_or_for_what_starting_takes() {
        let spec = apimachinery::json!({
            "containers": [{"resources": {"requests": {"cpu": "1"}}}, {"resources": {"requests": {"cpu": "500m"}}}],
            "initContainers": [{"restartPolicy": "Always", "resources": {"requests": {"cpu": "100m"}}},
                {"resources": {"requests": {"cpu": "3"}}}],
            "overhead": {"cpu": "10m"}
        });
        assert_eq!(shown(&pod_total(&spec, "requests")), "cpu=3110m");
    }

    #[test]
    fn names_say_what_they_count() {
        for (name, wanted) in [
            ("count/jobs.batch", ("batch", "jobs")),
            ("count/secrets", ("", "secrets")),
            ("g.storageclass.storage.k8s.io/requests.storage", ("", "persistentvolumeclaims")),
            ("services.nodeports", ("", "services")),
            ("configmaps", ("", "configmaps")),
            ("limits.cpu", ("", "pods")),
        ] {
            assert_eq!(counted(name), wanted, "{name}");
        }
    }

    #[test]
    fn scopes_tell_pods_apart() {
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
        for (quota, wanted) in cases {
            assert_eq!(covers(&quota, "pods", &pod), wanted, "{quota}");
        }
        let hard = apimachinery::json!({"cpu": "1", "limits.memory": "1", "pods": "1"});
        let spec = apimachinery::json!({"containers": [{"name": "c", "resources": {"requests": {"cpu": "1"}}}]});
        assert_eq!(unsaid(&hard, &spec).as_deref(), Some("must specify limits.memory for: c"));
    }

    #[test]
    fn a_claim_counts_for_the_class_that_it_has_and_the_one_that_it_wants() {
        let claim = apimachinery::json!({"spec": {"volumeAttributesClassName": "b"}, "status": {"currentVolumeAttributesClassName": "a"}});
        let counts = |selector| {
            in_scope("VolumeAttributesClass", "persistentvolumeclaims", &claim, &selector)
        };
        assert!(counts(apimachinery::json!({"operator": "In", "values": ["a"]})));
        assert!(counts(apimachinery::json!({"operator": "In", "values": ["b"]})));
        assert!(!counts(apimachinery::json!({"operator": "DoesNotExist"})));
    }
}
