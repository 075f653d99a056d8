//! From the status that is stored to the one that is: the patch, and what people are told of it.

use k8s_openapi::api::core::v1::{Container as ContainerSpec, Pod, PodStatus};
use serde_json::{Map, Value, json};

use super::conditions::{RESIZE, USUAL};

/// The merge patch (`{"status": …}`) from what is stored to `wanted`; none when it says the same.
/// Fields of the status that the agent does not write stay as they are.
#[must_use]
pub fn change(stored: Option<&PodStatus>, wanted: &PodStatus) -> Option<Value> {
    // A status is plain data: it can always be written as JSON.
    let as_map = |status: &PodStatus| match serde_json::to_value(status) {
        Ok(Value::Object(map)) => map,
        _ => Map::new(),
    };
    let (old, new) = (stored.map(as_map).unwrap_or_default(), as_map(wanted));
    let mut patch = Map::new();
    for (field, value) in &new {
        if old.get(field) != Some(value) {
            patch.insert(field.clone(), value.clone());
        }
    }
    for field in old.keys().filter(|field| !new.contains_key(*field)) {
        patch.insert(field.clone(), Value::Null);
    }
    (!patch.is_empty()).then(|| json!({ "status": patch }))
}

/// The same as a strategic patch that leaves the conditions of others alone: they may have changed since we saw them.
#[must_use]
pub fn strategic(mut patch: Value) -> Value {
    for addresses in ["podIPs", "hostIPs"] {
        if let Some(Value::Array(all)) = patch["status"].get_mut(addresses) {
            all.push(json!({"$patch": "replace"}));
        }
    }
    if let Some(Value::Array(all)) = patch["status"].get_mut("conditions") {
        let own = || USUAL.iter().chain(&RESIZE).chain(&["AllContainersRestarting"]);
        all.retain(|c| {
            own().any(|kind| c["type"] == *kind) || c["reason"] == "TerminationByKubelet"
        });
        for condition in all.iter_mut() {
            // What it no longer has is said to be null.
            for field in ["reason", "message"] {
                condition[field] = condition[field].take();
            }
        }
        for kind in RESIZE {
            if all.iter().all(|c| c["type"] != kind) {
                all.push(json!({"type": kind, "$patch": "delete"}));
            }
        }
    }
    patch
}

/// What is said when a pod begins to get other resources, and when it has them: reason and text.
#[must_use]
pub fn resized(
    pod: &Pod,
    said: Option<&PodStatus>,
    now: &PodStatus,
) -> Option<(&'static str, String)> {
    let under_way = |status: &PodStatus| {
        status.conditions.iter().flatten().any(|c| c.type_ == RESIZE[1] && c.status == "True")
    };
    let (reason, verb) = match (said.is_some_and(under_way), under_way(now)) {
        (false, true) => ("ResizeStarted", "started"),
        (true, false) => ("ResizeCompleted", "completed"),
        _ => return None,
    };
    Some((reason, resize_text(pod, verb, None)))
}

/// The text of an event about a pod's resize.
#[must_use]
pub fn resize_text(pod: &Pod, verb: &str, error: Option<&str>) -> String {
    let spec = pod.spec.clone().unwrap_or_default();
    let each = |list: &[ContainerSpec]| -> Vec<Value> {
        let own = |c: &ContainerSpec| c.resources.clone().unwrap_or_default();
        let one = |c: &ContainerSpec| json!({"name": c.name, "resources": own(c)});
        list.iter().map(one).collect()
    };
    let mut summary = json!({
        "generation": pod.metadata.generation,
        "containers": each(&spec.containers),
    });
    if let Some(init) = &spec.init_containers {
        summary["initContainers"] = Value::from(each(init));
    }
    if let Some(error) = error {
        summary["error"] = json!(error);
    }
    format!("Pod resize {verb}: {summary}")
}

#[cfg(test)]
mod tests {
    use super::*;

    fn patched(stored: &Value, status: &Value) -> Value {
        let tree =
            |value: &Value| apimachinery::codec::json::parse(value.to_string().as_bytes()).unwrap();
        let (pod, patch) = (json!({"status": stored}), strategic(json!({"status": status})));
        let ty = apimachinery::schema::find("io.k8s.api.core.v1.Pod").unwrap();
        let mut new = apimachinery::patch::strategic::apply(tree(&pod), &tree(&patch), ty).unwrap();
        api::defaults::canonicalize(&mut new, ty);
        json!(serde_json::from_slice::<Pod>(&new.to_bytes()).unwrap().status)
    }

    #[test]
    fn conditions_of_others_stay_as_they_have_become() {
        let is = |kind, status| json!({"type": kind, "status": status});
        let unready = json!({"type": "Ready", "status": "False", "reason": "Old"});
        let stored = json!({"conditions": [unready, is(RESIZE[0], "True"), is("gate", "True")], "podIPs": [{"ip": "old"}]});
        let with =
            |conditions: &[Value]| json!({"conditions": conditions, "podIPs": [{"ip": "new"}]});
        let said = with(&[is("Ready", "True"), is("gate", "False")]);
        assert_eq!(patched(&stored, &said), with(&[is("Ready", "True"), is("gate", "True")]));
        assert_eq!(patched(&json!({}), &said), with(&[is("Ready", "True")]));
    }
}
