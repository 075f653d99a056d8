//! The descriptions of Table columns that show a single field.

use crate::descriptions::field_description;
use crate::resource::{Column, Resource};

/// Returns a column's own description, or else that of the field it shows, or an empty string.
pub(super) fn column_description<'a>(resource: &Resource, column: &'a Column) -> &'a str {
    if !column.description.is_empty() {
        return &column.description;
    }

    if let Some(path) = renamed_field(&resource.kind, &column.name) {
        return describe_path(resource, path).unwrap_or_default();
    }

    // Other columns are named after their field: `Cluster-IP` shows `spec.clusterIP`.
    let name = column.name.replace([' ', '-', '(', ')'], "");
    let describe = |parent: &&str| describe_path(resource, &format!("{parent}{name}"));
    [
        "",
        "spec.",
        "status.",
        "status.nodeInfo.",
        "spec.limited.",
        "spec.limited.limitResponse.queuing.",
    ]
    .iter()
    .filter(|_| name != "Status")
    .find_map(describe)
    .unwrap_or_default()
}

/// Returns the description of the field at a dotted path, ignoring case.
fn describe_path(resource: &Resource, path: &str) -> Option<&'static str> {
    let mut names = path.split('.');
    let last = names.next_back()?;
    let parent = names.try_fold(&*resource.schema, |ty, name| ty.field(name)?.shape.object())?;
    let field = parent.fields.iter().find(|field| field.name.eq_ignore_ascii_case(last))?;
    field_description(&parent.name, &field.name)
}

/// Returns the path of the field that a column shows under another name.
fn renamed_field(kind: &str, column: &str) -> Option<&'static str> {
    Some(match (kind, column) {
        (_, "Name") => "metadata.name",
        (_, "Age" | "Created At") => "metadata.creationTimestamp",
        ("CertificateSigningRequest", "Condition") => "status.conditions",
        ("CertificateSigningRequest", "RequestedDuration") => "spec.expirationSeconds",
        ("CertificateSigningRequest", "Requestor") => "spec.username",
        ("CronJob", "Last Schedule") => "status.lastScheduleTime",
        ("CronJob", "Selector") => "spec.jobTemplate.spec.selector",
        ("DaemonSet", "Available") => "status.numberAvailable",
        ("DaemonSet", "Current") => "status.currentNumberScheduled",
        ("DaemonSet", "Desired") => "status.desiredNumberScheduled",
        ("DaemonSet", "Node Selector") => "spec.template.spec.nodeSelector",
        ("DaemonSet", "Ready") => "status.numberReady",
        ("DaemonSet", "Up-to-date") => "status.updatedNumberScheduled",
        ("Deployment", "Available") => "status.availableReplicas",
        ("Deployment", "Up-to-date") => "status.updatedReplicas",
        ("Endpoints", "Endpoints") => "subsets",
        ("Event", "First Seen") => "firstTimestamp",
        ("Event", "Last Seen") => "lastTimestamp",
        ("Event", "Object") => "involvedObject",
        ("Event", "Subobject") => "involvedObject.fieldPath",
        ("FlowSchema", "PriorityLevel") => "spec.priorityLevelConfiguration.name",
        ("HorizontalPodAutoscaler", "MaxPods") => "spec.maxReplicas",
        ("HorizontalPodAutoscaler", "MinPods") => "spec.minReplicas",
        ("HorizontalPodAutoscaler", "Reference") => "spec.scaleTargetRef",
        ("HorizontalPodAutoscaler", "Replicas") => "status.currentReplicas",
        ("HorizontalPodAutoscaler", "Targets") => "spec.metrics",
        ("Job", "Completions") => "status.succeeded",
        ("Lease", "Holder") => "spec.holderIdentity",
        ("Node", "Container-Runtime") => "status.nodeInfo.containerRuntimeVersion",
        ("Node", "External-IP" | "Internal-IP") => "status.addresses",
        ("Node", "Version") => "status.nodeInfo.kubeletVersion",
        ("PersistentVolume", "Claim") => "spec.claimRef",
        ("PersistentVolume", "Reclaim Policy") => "spec.persistentVolumeReclaimPolicy",
        ("PersistentVolume" | "PersistentVolumeClaim", "Status") => "status.phase",
        ("PersistentVolumeClaim", "Access Modes") => "status.accessModes",
        ("PersistentVolumeClaim", "Volume") => "spec.volumeName",
        ("Pod", "IP") => "status.podIP",
        ("Pod", "Nominated Node") => "status.nominatedNodeName",
        ("ResourceSlice", "Pool") => "spec.pool.name",
        ("Service", "External-IP") => "spec.externalIPs",
        ("VolumeAttachment", "PV") => "spec.source.persistentVolumeName",
        (_, "Current") => "status.replicas",
        (_, "Desired") => "spec.replicas",
        (_, "Node") => "spec.nodeName",
        (_, "Ready") => "status.readyReplicas",
        (_, "Role") => "roleRef",
        _ => return None,
    })
}
