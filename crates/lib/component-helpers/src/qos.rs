//! Pod quality of service (QoS) classes.
//!
//! Upstream: `pkg/apis/core/helper/qos`.

use apimachinery::value::Value;

/// Returns the pod's QoS class (`Guaranteed`, `Burstable` or `BestEffort`) from its CPU and memory
/// requests and limits.
pub fn qos_class(spec: &Value) -> &'static str {
    let pod_level = &spec["resources"];
    let resource_blocks: Vec<&Value> = if has_pod_level_resources(spec) {
        vec![pod_level]
    } else {
        let lists = [&spec["containers"], &spec["initContainers"]];
        lists.into_iter().flat_map(Value::items).map(|c| &c["resources"]).collect()
    };

    let non_zero = |resources: &Value, list: &str, key: &str| {
        let q = resources[list][key]
            .as_str()
            .and_then(|s| apimachinery::quantity::Quantity::parse(s).ok());
        q.filter(|q| !q.is_zero())
    };

    let mut has_any_resource = false;
    let mut guaranteed = !resource_blocks.is_empty();
    for resources in resource_blocks {
        for key in ["cpu", "memory"] {
            let request = non_zero(resources, "requests", key);
            let limit = non_zero(resources, "limits", key);
            has_any_resource |= request.is_some() || limit.is_some();

            // An explicit zero request does not default to the limit.
            let request_equals_limit = !resources["requests"].has(key) || request == limit;
            guaranteed &= limit.is_some() && request_equals_limit;
        }
    }

    match (has_any_resource, guaranteed) {
        (false, _) => "BestEffort",
        (true, true) => "Guaranteed",
        (true, false) => "Burstable",
    }
}

/// Returns whether a pod has a request or a limit of its own. Upstream: `IsPodLevelResourcesSet`.
pub(crate) fn has_pod_level_resources(spec: &Value) -> bool {
    let lists = ["requests", "limits"].into_iter();
    lists
        .flat_map(|list| spec["resources"][list].members())
        .any(|(key, _)| is_pod_level_resource(key))
}

pub(crate) fn is_pod_level_resource(key: &str) -> bool {
    matches!(key, "cpu" | "memory") || key.starts_with("hugepages-")
}
