//! Decides whether a write keeps every confined namespace confined.

use apimachinery::meta;
use apimachinery::value::Value;
use well_known::annotations::ALLOW_HOST_ACCESS;

use crate::folders::host_paths;
use crate::rbac::Binding;
pub use crate::violation::Violation;
use crate::write::has_label;
pub use crate::write::{Cluster, Write};
use crate::{copies, folders, pods, services};

const RBAC_GROUP: &str = "rbac.authorization.k8s.io";

fn is_confined(namespace: &str, cluster: &impl Cluster) -> bool {
    cluster.get("namespaces", namespace).is_some_and(|namespace| has_label(&namespace))
}

/// Checks a write of any user. What an object already had stays allowed, so that it can still be changed.
///
/// # Errors
/// If the write would give a deployer, or the pods that it has left, a way to a host or further rights.
/// Also if it would lead out of an isolated copy.
pub fn check(write: &Write<'_>, cluster: &impl Cluster) -> Result<(), Violation> {
    if !write.is_delete {
        copies::check(write, cluster)?;
    }

    match write.resource {
        ("", "services") if is_confined(write.namespace, cluster) => services::check(write),
        _ if write.is_delete => Ok(()),
        ("", "namespaces") if write.confines_namespace() => check_namespace(write, cluster),
        ("", "persistentvolumes") => check_volume(write, cluster),
        (RBAC_GROUP, "rolebindings" | "clusterrolebindings") => check_binding(write, cluster),
        _ => check_workload(write, cluster),
    }
}

fn check_workload(write: &Write<'_>, cluster: &impl Cluster) -> Result<(), Violation> {
    let Some(pod) = write.pod_of(write.object) else { return Ok(()) };
    if !is_confined(write.namespace, cluster) {
        return Ok(());
    }

    let old = write.old.and_then(|old| write.pod_of(old));
    let is_unchanged = old.is_some_and(|old| {
        old["spec"] == pod["spec"] && pods::host_access(old) == pods::host_access(pod)
    });
    let ways = pods::host_access(pod);
    if ways.is_empty() || is_unchanged { Ok(()) } else { Err(Violation::HostAccess(ways)) }
}

fn check_binding(write: &Write<'_>, cluster: &impl Cluster) -> Result<(), Violation> {
    let binding = Binding(write.object);
    if write.old.is_some_and(|old| old["subjects"] == write.object["subjects"]) {
        return Ok(());
    }

    match binding
        .unaccepted_namespaces()
        .into_iter()
        .find(|namespace| is_confined(namespace, cluster))
    {
        Some(namespace) => Err(pod_rights(namespace, binding)),
        None => Ok(()),
    }
}

/// A binding may have been created while the namespace was deleted, or before a restore creates it.
fn check_namespace(write: &Write<'_>, cluster: &impl Cluster) -> Result<(), Violation> {
    let name = meta::name(write.object);
    let stored = [cluster.list("clusterrolebindings"), cluster.list("rolebindings")].concat();

    let mut bindings = stored.iter().map(|binding| Binding(binding));
    match bindings.find(|binding| binding.unaccepted_namespaces().contains(&name)) {
        Some(binding) => Err(pod_rights(name, binding)),
        None => Ok(()),
    }
}

fn pod_rights(namespace: &str, binding: Binding<'_>) -> Violation {
    Violation::PodRights { namespace: namespace.to_owned(), binding: binding.to_string() }
}

fn check_volume(write: &Write<'_>, cluster: &impl Cluster) -> Result<(), Violation> {
    let holder = |volume| Value::str_at(volume, &["spec", "claimRef", "namespace"]);
    let volume = write.object;
    if ALLOW_HOST_ACCESS.is_enabled(volume) {
        return Ok(());
    }
    if !holder(volume).is_some_and(|name| is_confined(name, cluster)) {
        return folders::check_link(write, cluster);
    }

    let known =
        write.old.filter(|old| holder(old) == holder(volume)).map(host_paths).unwrap_or_default();
    let mut paths = host_paths(volume).into_iter();
    match paths.find(|path| !known.iter().any(|tree| path.starts_with(tree))) {
        Some(path) => Err(Violation::HostVolume { path, volume: meta::name(volume).to_owned() }),
        None => Ok(()),
    }
}

#[cfg(test)]
mod tests;
