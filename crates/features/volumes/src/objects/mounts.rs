//! Finds the paths of a claim that a restore returns to a recovery point. All of it is pure.

use std::collections::BTreeSet;
use std::path::Path;

use k8s_openapi::api::core::v1::PodSpec;
use kinds::ComposeRelease;
use kinds::compose_release::ReleasePhase;
use serde_json::Value;
use well_known::workloads::WorkloadKind;

use super::matching::records::current_releases;
use super::selection::is_original;
use super::text;
use crate::error::Result;

/// Returns the outermost paths of `claim` that `objects` mount, and that they or a later one of the `live`
/// releases mount without `readOnly`. It is `None` if `objects` have no code.
///
/// A Compose project that is down has its code only in its release.
pub(crate) fn writable_paths(
    objects: &[Value],
    live: &[ComposeRelease],
    claim: &str,
) -> Result<Option<Vec<String>>> {
    let current = current_releases(objects)?;
    let released = Vec::from_iter(current.iter().flat_map(workloads_of));
    let pods = pod_specs(objects.iter().filter(|object| is_original(object)).chain(&released))?;
    if pods.is_empty() {
        return Ok(None);
    }

    let is_later = |release: &&ComposeRelease| {
        let spec = &release.spec;
        release.phase() != ReleasePhase::Rejected
            && current
                .iter()
                .any(|own| own.spec.project == spec.project && own.spec.number < spec.number)
    };
    let later =
        pod_specs(Vec::from_iter(live.iter().filter(is_later).flat_map(workloads_of)).iter())?;

    let mounted = Vec::from_iter(pods.iter().flat_map(|pod| mounts(pod, claim)));
    let all = pods.iter().chain(&later).flat_map(|pod| mounts(pod, claim));
    let mut paths = BTreeSet::new();
    for written in all.filter(|mount| mount.is_writable) {
        for own in &mounted {
            if Path::new(own.path).starts_with(written.path) {
                paths.insert(own.path);
            } else if Path::new(written.path).starts_with(own.path) {
                paths.insert(written.path);
            }
        }
    }

    let is_inner =
        |path: &str| paths.iter().any(|other| *other != path && Path::new(path).starts_with(other));
    Ok(Some(paths.iter().filter(|path| !is_inner(path)).map(|path| (*path).to_owned()).collect()))
}

fn workloads_of(release: &ComposeRelease) -> Vec<Value> {
    let application: Value = serde_json::from_str(&release.spec.application).unwrap_or_default();
    let services = application["services"].as_array().into_iter().flatten();
    services.map(|service| service["workload"].clone()).collect()
}

fn pod_specs<'a>(objects: impl Iterator<Item = &'a Value>) -> Result<Vec<PodSpec>> {
    let mut pods = Vec::new();
    for workload in objects {
        let Some(kind) = WorkloadKind::find(text(&workload["kind"])) else { continue };
        let spec = kind.path_to(&["spec"]).iter().fold(workload, |parent, field| &parent[field]);
        pods.push(serde_json::from_value(spec.clone())?);
    }
    Ok(pods)
}

struct ClaimMount<'a> {
    path: &'a str,
    is_writable: bool,
}

fn mounts<'a>(pod: &'a PodSpec, claim: &str) -> Vec<ClaimMount<'a>> {
    let containers = pod.containers.iter().chain(pod.init_containers.iter().flatten());
    let all = containers.flat_map(|container| container.volume_mounts.iter().flatten());
    let own = all.filter_map(|mount| {
        let volume = pod.volumes.iter().flatten().find(|volume| volume.name == mount.name)?;
        let source =
            volume.persistent_volume_claim.as_ref().filter(|source| source.claim_name == claim)?;
        Some(ClaimMount {
            path: mount.sub_path.as_deref().unwrap_or_default(),
            is_writable: mount.read_only != Some(true) && source.read_only != Some(true),
        })
    });
    own.collect()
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
            assert_eq!(json!(writable_paths(&objects, &[], "files").unwrap()), expected);
        }
    }

    #[test]
    fn what_the_point_only_reads_returns_if_a_later_release_has_written_to_it() {
        let objects = [release(2, "Succeeded", "data"), workload("files", "uploads", true)];
        for (number, phase, path, expected) in [
            (3, "Failed", "uploads", json!(["data", "uploads"])),
            (3, "Succeeded", "", json!(["data", "uploads"])),
            (3, "Succeeded", "uploads/new", json!(["data", "uploads/new"])),
            (3, "Succeeded", "other", json!(["data"])),
            (3, "Rejected", "uploads", json!(["data"])),
            (1, "Succeeded", "uploads", json!(["data"])),
        ] {
            let live = serde_json::from_value(release(number, phase, path)).unwrap();
            assert_eq!(
                json!(writable_paths(&objects, &[live], "files").unwrap()),
                expected,
                "{path}"
            );
        }
    }
}
