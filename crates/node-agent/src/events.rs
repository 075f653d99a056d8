//! Object references for the events that the agent records, and the events about the node's own
//! lifecycle.

use client::plan::object_reference;
use client::{Cache, Recorder};
use k8s_openapi::api::core::v1::{Node, ObjectReference, Pod};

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
    events.record(node_event_ref(&name), "Normal", "Starting", "Starting kubelet.");

    let reasons = |node: Option<&Node>| -> Vec<String> {
        let conditions = node.and_then(|node| node.status.as_ref()?.conditions.as_ref());
        let kubelet_reasons = conditions
            .into_iter()
            .flatten()
            .filter_map(|c| c.reason.as_ref()?.strip_prefix("Kubelet"));
        kubelet_reasons.map(|reason| format!("Node{reason}")).collect()
    };

    let boot_id = |node: Option<&Node>| -> Option<String> {
        Some(node?.status.as_ref()?.node_info.as_ref()?.boot_id.clone()).filter(|id| !id.is_empty())
    };

    cache.on_change::<Node>(move |change| {
        if let (Some(old), Some(new)) = (boot_id(change.old_as()), boot_id(change.new_as()))
            && old != new
        {
            let message = format!("Node {name} has been rebooted, boot id: {new}");
            events.record(node_event_ref(&name), "Warning", "Rebooted", message);
        }

        let old_reasons = reasons(change.old_as());
        for reason in
            reasons(change.new_as()).iter().filter(|new_reason| !old_reasons.contains(new_reason))
        {
            let message = format!("Node {name} status is now: {reason}");
            events.record(node_event_ref(&name), "Normal", reason, message);
        }
    });
}
