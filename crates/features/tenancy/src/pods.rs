//! What the pods of a confined namespace cannot do.

use apimachinery::value::Value;
use component_helpers::pod_security::{LATEST, Level, check_pod};

/// Names the ways in which a pod or a pod template would reach its host, such as `hostPath volumes`.
///
/// Those are Pod Security's level `baseline`, whatever the cluster exempts, and two that it allows. The node
/// mounts NFS as root from its own address, and a system priority preempts the pods of other namespaces.
#[must_use]
pub fn host_access(pod: &Value) -> Vec<&'static str> {
    let spec = &pod["spec"];
    let violations = check_pod(Level::Baseline, LATEST, &pod["metadata"], spec);
    let mut ways = Vec::from_iter(violations.iter().map(|violation| violation.reason));

    if spec["volumes"].items().iter().any(|volume| volume.has("nfs")) {
        ways.push("NFS without a PersistentVolume");
    }
    if spec["priorityClassName"].text().starts_with("system-") {
        ways.push("the system's PriorityClasses");
    }
    ways
}
