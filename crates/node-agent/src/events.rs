//! Object references for the events that the agent records, and the events about the node's own
//! lifecycle.

use client::plan::object_reference;
use client::{Cache, EventType, Recorder};
use k8s_openapi::api::core::v1::{Node, NodeCondition, ObjectReference, Pod};

use crate::pod::{ContainerType, find_container};

/// Returns the event reference for a pod or one of its containers.
pub(crate) fn object_ref(pod: &Pod, container: Option<&str>) -> ObjectReference {
    let mut event_ref = object_reference(pod);
    if let Some(name) = container {
        let container_type = find_container(pod, name).map(|(container_type, _)| container_type);
        let field = match container_type {
            Some(ContainerType::App) => "containers",
            Some(ContainerType::Ephemeral) => "ephemeralContainers",
            _ => "initContainers",
        };
        event_ref.field_path = Some(format!("spec.{field}{{{name}}}"));
    }

    event_ref
}

/// Returns the reference used in events about the node. As upstream, the name doubles as the UID.
pub(crate) fn node_event_ref(name: &str) -> ObjectReference {
    ObjectReference {
        kind: Some("Node".to_owned()),
        uid: Some(name.to_owned()),
        name: Some(name.to_owned()),
        ..Default::default()
    }
}

/// Records events for agent startup, node reboots and node condition changes.
pub(crate) fn record_node_events(events: Recorder, cache: &Cache, name: String) {
    events.record(node_event_ref(&name), EventType::Normal, "Starting", "Starting kubelet.");

    let boot_id = |node: Option<&Node>| -> Option<String> {
        Some(node?.status.as_ref()?.node_info.as_ref()?.boot_id.clone()).filter(|id| !id.is_empty())
    };

    cache.on_change::<Node>(move |change| {
        if let (Some(old), Some(new)) = (boot_id(change.old_as()), boot_id(change.new_as()))
            && old != new
        {
            let message = format!("Node {name} has been rebooted, boot id: {new}");
            events.record(node_event_ref(&name), EventType::Warning, "Rebooted", message);
        }

        for reason in condition_event_reasons(change.old_as(), change.new_as()) {
            let message = format!("Node {name} status is now: {reason}");
            events.record(node_event_ref(&name), EventType::Normal, &reason, message);
        }
    });
}

/// Returns the event reasons for the agent's conditions that differ between `old` and `new`. `old`
/// is `None` when the node registers and when the agent restarts.
///
/// The first `Ready` condition is no transition and has no event, whereas the first pressure
/// conditions do. Upstream: `ReadyCondition` in `pkg/kubelet/nodestatus`.
fn condition_event_reasons(old: Option<&Node>, new: Option<&Node>) -> Vec<String> {
    let has_changed = |condition: &&NodeCondition| match conditions(old)
        .iter()
        .find(|previous| previous.type_ == condition.type_)
    {
        Some(previous) => previous.reason != condition.reason,
        None => condition.type_ != "Ready",
    };

    let changed = conditions(new).iter().filter(has_changed);
    let reasons = changed.filter_map(|c| c.reason.as_ref()?.strip_prefix("Kubelet"));
    reasons.map(|reason| format!("Node{reason}")).collect()
}

fn conditions(node: Option<&Node>) -> &[NodeCondition] {
    node.and_then(|node| node.status.as_ref()?.conditions.as_deref()).unwrap_or_default()
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;

    fn node(ready_reason: &str) -> Node {
        let conditions = json!([
            {"type": "DiskPressure", "status": "", "reason": "KubeletHasNoDiskPressure"},
            {"type": "Ready", "status": "", "reason": ready_reason},
        ]);
        client::json::from_value(json!({"status": {"conditions": conditions}})).unwrap()
    }

    #[test]
    fn node_readiness_events_are_recorded_only_for_transitions() {
        let cases = [
            (None, "KubeletNotReady", vec!["NodeHasNoDiskPressure"]),
            (None, "KubeletReady", vec!["NodeHasNoDiskPressure"]),
            (Some("KubeletNotReady"), "KubeletNotReady", vec![]),
            (Some("KubeletNotReady"), "KubeletReady", vec!["NodeReady"]),
            (Some("KubeletReady"), "KubeletNotReady", vec!["NodeNotReady"]),
            (Some("NodeStatusUnknown"), "KubeletReady", vec!["NodeReady"]),
            // The node lifecycle controller records this one.
            (Some("KubeletReady"), "NodeStatusUnknown", vec![]),
        ];

        for (old, new, expected) in cases {
            let reasons = condition_event_reasons(old.map(node).as_ref(), Some(&node(new)));
            assert_eq!(reasons, expected, "{old:?} to {new}");
        }
    }
}
