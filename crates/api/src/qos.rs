//! Pod quality of service (QoS) classes.
//!
//! Upstream: `pkg/apis/core/helper/qos`.

use apimachinery::value::Value;

/// Returns the pod's QoS class (`Guaranteed`, `Burstable` or `BestEffort`) from its CPU and memory
/// requests and limits.
pub fn qos_class(spec: &Value) -> &'static str {
    let pod_level = &spec["resources"];
    let all: Vec<&Value> = if !pod_level.is_null() {
        vec![pod_level]
    } else {
        let lists = [&spec["containers"], &spec["initContainers"]];
        lists.into_iter().flat_map(Value::items).map(|c| &c["resources"]).collect()
    };

    let non_zero = |r: &Value, list: &str, key: &str| {
        let q = r[list][key].as_str().and_then(|s| apimachinery::quantity::Quantity::parse(s).ok());
        q.filter(|q| !q.is_zero())
    };

    let mut any = false;
    let mut guaranteed = !all.is_empty();
    for r in all {
        for key in ["cpu", "memory"] {
            let request = non_zero(r, "requests", key);
            let limit = non_zero(r, "limits", key);
            any |= request.is_some() || limit.is_some();

            // An explicit zero request does not default to the limit.
            let same = !r["requests"].has(key) || request == limit;
            guaranteed &= limit.is_some() && same;
        }
    }

    match (any, guaranteed) {
        (false, _) => "BestEffort",
        (true, true) => "Guaranteed",
        (true, false) => "Burstable",
    }
}
