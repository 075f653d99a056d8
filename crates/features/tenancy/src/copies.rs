//! Keeps the isolated copy of a namespace isolated, whatever is deployed to it later.
//!
//! Its NetworkPolicy binds only pods with a network of their own, and cannot keep them from a port or a folder of
//! the original.

use apimachinery::value::Value;

use crate::folders::host_paths;
use crate::violation::Violation;
use crate::write::{Cluster, Write};

/// The name of the NetworkPolicy that makes a namespace an isolated copy.
pub const POLICY_NAME: &str = "ironclad-copy";

/// The volumes whose data stays inside the namespace.
pub const VOLUME_SOURCES: [&str; 7] = [
    "configMap",
    "downwardAPI",
    "emptyDir",
    "image",
    "persistentVolumeClaim",
    "projected",
    "secret",
];

/// Checks the write of a workload, a Service or a PersistentVolume. What it already had stays allowed.
pub(crate) fn check(write: &Write<'_>, cluster: &impl Cluster) -> Result<(), Violation> {
    let namespace = match write.resource {
        ("", "persistentvolumes") => write.object["spec"]["claimRef"]["namespace"].text(),
        _ => write.namespace,
    };
    if cluster.get("networkpolicies", &format!("{namespace}/{POLICY_NAME}")).is_none() {
        return Ok(());
    }

    let Some(way) = way_out(write, write.object) else { return Ok(()) };
    if write.old.is_some_and(|old| way_out(write, old) == Some(way)) {
        return Ok(());
    }
    Err(Violation::LeavesCopy { namespace: namespace.to_owned(), way, policy: POLICY_NAME })
}

fn way_out(write: &Write<'_>, object: &Value) -> Option<&'static str> {
    match write.resource {
        ("", "services") => {
            let spec = &object["spec"];
            let is_published = matches!(spec["type"].text(), "LoadBalancer" | "NodePort")
                || !spec["externalIPs"].items().is_empty();
            is_published.then_some("published ports")
        }
        ("", "persistentvolumes") => {
            (!host_paths(object).is_empty()).then_some("a folder of the node")
        }
        _ => way_out_of_pod(&write.pod_of(object)?["spec"]),
    }
}

fn way_out_of_pod(spec: &Value) -> Option<&'static str> {
    let containers = spec["containers"].items().iter().chain(spec["initContainers"].items());
    let mut privileges = containers.clone().map(|own| &own["securityContext"]["privileged"]);
    let mut ports = containers.flat_map(|container| container["ports"].items());
    let is_inside = |volume: &Value| {
        volume.has("ephemeral") || VOLUME_SOURCES.iter().any(|source| volume.has(source))
    };

    if ["hostNetwork", "hostPID", "hostIPC"].iter().any(|name| spec[*name].as_bool() == Some(true))
    {
        Some("the host's network or processes")
    } else if privileges.any(|is_privileged| is_privileged.as_bool() == Some(true)) {
        Some("privileged containers")
    } else if ports.any(|port| port["hostPort"].as_int().is_some_and(|number| number != 0)) {
        Some("published ports")
    } else {
        (!spec["volumes"].items().iter().all(is_inside)).then_some("host paths or remote volumes")
    }
}
