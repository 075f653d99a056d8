//! Builds pod status patches and resize events from the difference between two statuses.

use k8s_openapi::api::core::v1::{Container as ContainerSpec, Pod, PodStatus};
use serde_json::{Map, Value, json};

use super::conditions::{KUBELET_CONDITIONS, RESIZE_CONDITIONS};

/// Returns the merge patch (`{"status": …}`) from `stored` to `desired`, or `None` if they are
/// equal. Unchanged fields are left out.
#[must_use]
pub fn status_merge_patch(stored: Option<&PodStatus>, desired: &PodStatus) -> Option<Value> {
    // A status always serializes to an object.
    let as_map = |status: &PodStatus| match serde_json::to_value(status) {
        Ok(Value::Object(map)) => map,
        _ => Map::new(),
    };

    let old = stored.map(as_map).unwrap_or_default();
    let new = as_map(desired);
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

/// Converts a merge patch into a strategic merge patch that touches only the kubelet's conditions.
/// Others may have changed since they were read.
#[must_use]
pub fn to_strategic_patch(mut patch: Value) -> Value {
    for addresses in ["podIPs", "hostIPs"] {
        if let Some(Value::Array(items)) = patch["status"].get_mut(addresses) {
            items.push(json!({"$patch": "replace"}));
        }
    }

    if let Some(Value::Array(items)) = patch["status"].get_mut("conditions") {
        let kubelet_conditions = || {
            KUBELET_CONDITIONS.iter().chain(&RESIZE_CONDITIONS).chain(&["AllContainersRestarting"])
        };

        items.retain(|c| {
            kubelet_conditions().any(|kind| c["type"] == *kind)
                || c["reason"] == "TerminationByKubelet"
        });

        for condition in items.iter_mut() {
            // Set absent fields to null, so that the patch clears them.
            for field in ["reason", "message"] {
                condition[field] = condition[field].take();
            }
        }

        for kind in RESIZE_CONDITIONS {
            if items.iter().all(|c| c["type"] != kind) {
                items.push(json!({"type": kind, "$patch": "delete"}));
            }
        }
    }

    patch
}

/// Returns the reason and message of the event to record if a resize has just started or completed.
#[must_use]
pub fn resize_event(
    pod: &Pod,
    previous: Option<&PodStatus>,
    current: &PodStatus,
) -> Option<(&'static str, String)> {
    let in_progress = |status: &PodStatus| {
        status
            .conditions
            .iter()
            .flatten()
            .any(|c| c.type_ == RESIZE_CONDITIONS[1] && c.status == "True")
    };

    let (reason, verb) = match (previous.is_some_and(in_progress), in_progress(current)) {
        (false, true) => ("ResizeStarted", "started"),
        (true, false) => ("ResizeCompleted", "completed"),
        _ => return None,
    };
    Some((reason, resize_event_message(pod, verb, None)))
}

/// Returns the message of a resize event.
#[must_use]
pub fn resize_event_message(pod: &Pod, verb: &str, error: Option<&str>) -> String {
    let spec = pod.spec.clone().unwrap_or_default();
    let summarize = |list: &[ContainerSpec]| -> Vec<Value> {
        let resources_of = |c: &ContainerSpec| c.resources.clone().unwrap_or_default();
        let entry = |c: &ContainerSpec| json!({"name": c.name, "resources": resources_of(c)});
        list.iter().map(entry).collect()
    };

    let mut summary = json!({
        "generation": pod.metadata.generation,
        "containers": summarize(&spec.containers),
    });

    if let Some(init) = &spec.init_containers {
        summary["initContainers"] = Value::from(summarize(init));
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
        let pod = json!({"status": stored});
        let patch = to_strategic_patch(json!({"status": status}));
        let ty = apimachinery::schema::find_type("io.k8s.api.core.v1.Pod").unwrap();
        let mut new = apimachinery::patch::strategic::apply(tree(&pod), &tree(&patch), ty).unwrap();

        apimachinery::canonical::canonicalize(&mut new, ty);
        json!(serde_json::from_slice::<Pod>(&new.to_bytes()).unwrap().status)
    }

    #[test]
    fn patch_preserves_foreign_conditions() {
        let condition = |kind, status| json!({"type": kind, "status": status});
        let unready = json!({"type": "Ready", "status": "False", "reason": "Old"});
        let stored = json!({"conditions": [unready, condition(RESIZE_CONDITIONS[0], "True"), condition("gate", "True")], "podIPs": [{"ip": "old"}]});
        let with =
            |conditions: &[Value]| json!({"conditions": conditions, "podIPs": [{"ip": "new"}]});
        let reported = with(&[condition("Ready", "True"), condition("gate", "False")]);

        assert_eq!(
            patched(&stored, &reported),
            with(&[condition("Ready", "True"), condition("gate", "True")])
        );

        assert_eq!(patched(&json!({}), &reported), with(&[condition("Ready", "True")]));
    }
}
