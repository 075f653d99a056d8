//! Selects the objects that a page reads, and their fields.

use client::Kind;
use client::client::Scope;
use wire::apiserver as pb;

/// The objects of a [`super::snapshot::Snapshot`].
#[derive(Clone, Debug, PartialEq, Eq, Hash)]
pub(crate) struct Query {
    pub(super) kind: Kind,
    pub(super) namespace: String,
    /// Selects one object.
    pub(super) name: Option<String>,
    pub(super) field_selector: String,
    /// Whether objects have all their fields, or only `summary_fields`.
    pub(super) is_complete: bool,
    pub(super) is_watchable: bool,
}

impl Query {
    /// Selects all fields.
    pub(crate) fn complete(self) -> Self {
        Self { is_complete: true, ..self }
    }

    /// Selects only the objects in which a field has this value.
    pub(crate) fn matching(self, field: &str, value: &str) -> Self {
        Self { field_selector: field_selector(field, value), ..self }
    }

    /// Returns the key for a gRPC request about the selected object.
    pub(crate) fn key(&self) -> pb::Key {
        let Kind { group, version, resource } = self.kind.clone();
        pb::Key {
            resource: Some(pb::Resource { group, version, resource }),
            namespace: self.namespace.clone(),
            name: self.name.clone().unwrap_or_default(),
        }
    }

    pub(super) fn scope(&self) -> Scope {
        let by_name = self.name.as_ref().map(|name| field_selector("metadata.name", name));

        Scope {
            namespace: self.namespace.clone(),
            fields: by_name.unwrap_or_else(|| self.field_selector.clone()),
            projection: if self.is_complete { Vec::new() } else { summary_fields(&self.kind) },
            cells: true,
            ..Scope::default()
        }
    }
}

fn field_selector(field: &str, value: &str) -> String {
    format!("{field}={}", value.replace('\\', r"\\").replace(',', r"\,").replace('=', r"\="))
}

/// Returns the fields that lists, the overview and the map need.
fn summary_fields(kind: &Kind) -> Vec<String> {
    let every_kind = [
        "metadata.creationTimestamp",
        "metadata.deletionTimestamp",
        "metadata.labels",
        "metadata.ownerReferences",
        "status.phase",
        "status.conditions.type",
        "status.conditions.status",
        "status.conditions.reason",
    ];

    let this_kind: &[&str] = match (kind.group.as_str(), kind.resource.as_str()) {
        ("", "pods") => &[
            "spec.nodeName",
            "spec.resources",
            "spec.containers.resources",
            "spec.initContainers.resources",
            "spec.initContainers.restartPolicy",
            "spec.volumes.persistentVolumeClaim",
            "status.reason",
            "status.containerStatuses.name",
            "status.containerStatuses.state",
            "status.containerStatuses.containerID",
            "status.containerStatuses.restartCount",
            "status.initContainerStatuses",
        ],
        ("", "nodes") => &["spec.unschedulable", "status.allocatable"],
        ("", "services") => &["spec.selector", "spec.type", "spec.externalName"],
        ("", "componentstatuses") => &["conditions"],
        ("" | "events.k8s.io", "events") => &[
            "involvedObject",
            "type",
            "reason",
            "message",
            "count",
            "series",
            "lastTimestamp",
            "deprecatedLastTimestamp",
            "eventTime",
        ],

        ("apps", "replicasets") => &[
            "metadata.annotations",
            "spec.replicas",
            "spec.template.metadata.labels",
            "spec.template.spec.containers.image",
            "status",
        ],
        ("apps", "controllerrevisions") => {
            &["revision", "data.spec.template.spec.containers.image"]
        }
        ("apps" | "batch", _) | ("", "replicationcontrollers") => {
            &["spec.replicas", "spec.suspend", "spec.template.metadata.labels", "status"]
        }

        ("networking.k8s.io", "ingresses") => &["spec.rules", "spec.defaultBackend"],
        ("gateway.networking.k8s.io", _) => {
            &["spec.hostnames", "spec.parentRefs", "spec.rules.backendRefs", "status"]
        }
        _ => &[],
    };

    every_kind.iter().chain(this_kind).map(ToString::to_string).collect()
}
