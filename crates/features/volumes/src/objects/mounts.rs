//! Finds the paths of a claim that the code of a recovery point could write to. All of it is pure.

use std::collections::BTreeSet;
use std::path::Path;

use k8s_openapi::api::core::v1::PodSpec;
use serde_json::Value;
use well_known::workloads::WorkloadKind;

use super::matching::records::current_releases;
use super::selection::is_original;
use super::text;
use crate::error::Result;

/// Returns the outermost paths of `claim` that `objects` mount without `readOnly`, or `None` if they have no code.
///
/// A Compose project that is down has its code only in its release.
pub(crate) fn writable_paths(objects: &[Value], claim: &str) -> Result<Option<Vec<String>>> {
    let mut released = Vec::new();
    for release in current_releases(objects)? {
        let application: Value =
            serde_json::from_str(&release.spec.application).unwrap_or_default();
        let services = application["services"].as_array().into_iter().flatten();
        released.extend(services.map(|service| service["workload"].clone()));
    }

    let mut pods = Vec::<PodSpec>::new();
    for workload in objects.iter().filter(|object| is_original(object)).chain(&released) {
        let Some(kind) = WorkloadKind::find(text(&workload["kind"])) else { continue };
        let spec = kind.path_to(&["spec"]).iter().fold(workload, |parent, field| &parent[field]);
        pods.push(serde_json::from_value(spec.clone())?);
    }
    if pods.is_empty() {
        return Ok(None);
    }

    let paths = BTreeSet::from_iter(pods.iter().flat_map(|pod| writable_sub_paths(pod, claim)));
    let is_inner =
        |path: &str| paths.iter().any(|other| *other != path && Path::new(path).starts_with(other));
    Ok(Some(paths.iter().filter(|path| !is_inner(path)).map(|path| (*path).to_owned()).collect()))
}

fn writable_sub_paths<'a>(pod: &'a PodSpec, claim: &str) -> Vec<&'a str> {
    let is_writable_claim = |name: &str| {
        let volume = pod.volumes.iter().flatten().find(|volume| volume.name == name);
        let source = volume.and_then(|volume| volume.persistent_volume_claim.as_ref());
        source.is_some_and(|source| source.claim_name == claim && source.read_only != Some(true))
    };

    let containers = pod.containers.iter().chain(pod.init_containers.iter().flatten());
    containers
        .flat_map(|container| container.volume_mounts.iter().flatten())
        .filter(|mount| mount.read_only != Some(true) && is_writable_claim(&mount.name))
        .map(|mount| mount.sub_path.as_deref().unwrap_or_default())
        .collect()
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;

    fn workload(claim: &str, path: &str, is_read_only: bool) -> Value {
        let mount =
            json!({"name": "v", "mountPath": "/a", "subPath": path, "readOnly": is_read_only});
        let spec = json!({
            "containers": [{"name": "app", "volumeMounts": [mount]}],
            "volumes": [{"name": "v", "persistentVolumeClaim": {"claimName": claim}}],
        });
        json!({"kind": "Deployment", "spec": {"template": {"spec": spec}}})
    }

    fn release(number: u32, phase: &str, path: &str) -> Value {
        let application = json!({"services": [{"workload": workload("files", path, false)}]});
        let spec =
            json!({"project": "shop", "number": number, "application": application.to_string()});
        json!({
            "apiVersion": "ironclad.io/v1", "kind": "ComposeRelease", "metadata": {},
            "spec": spec, "status": {"phase": phase},
        })
    }

    #[test]
    fn only_the_code_of_the_point_counts() {
        let releases = vec![
            release(1, "Succeeded", "earlier"),
            release(2, "Succeeded", "data"),
            release(3, "Snapshotting", "later"),
        ];
        let nested = vec![workload("files", "data", false), workload("files", "data/db", false)];

        for (objects, expected) in [
            (releases, json!(["data"])),
            (nested, json!(["data"])),
            (vec![workload("files", "data", true), workload("other", "data", false)], json!([])),
            (Vec::new(), json!(null)),
        ] {
            assert_eq!(json!(writable_paths(&objects, "files").unwrap()), expected);
        }
    }
}
