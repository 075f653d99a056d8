//! Guards the folders of a node that a Compose project has mounted without `:ro`.
//!
//! Its containers write there as root, so a user who chooses what they run can change the administrator's
//! files, or leave a setuid binary on the host. The role `edit` alone is therefore not enough for that.

use std::path::{Path, PathBuf};

use apimachinery::meta;
use apimachinery::value::Value;
use kinds::compose_release::{PROJECT_LABEL, files_claim};
use well_known::annotations::{ALLOW_HOST_ACCESS, CLAIM_NAMESPACE_UID, FOLDER};
use well_known::workloads::WORKLOADS;

use crate::violation::Violation;
use crate::write::{Cluster, Write};

/// Returns the paths of the node that pods can write to through a PersistentVolume.
fn writable_paths(volume: &Value) -> Vec<PathBuf> {
    let Some(folder) = FOLDER.get(volume) else { return Vec::new() };
    folder.writable.iter().map(|tree| folder.path.join(tree)).collect()
}

/// Returns the paths of its node that a PersistentVolume opens. A provisioner's directory is made for its claim.
#[must_use]
pub fn host_paths(volume: &Value) -> Vec<PathBuf> {
    let mut paths = writable_paths(volume);
    if meta::annotation(volume, "pv.kubernetes.io/provisioned-by").is_none() {
        let sources = ["hostPath", "local"].map(|source| volume["spec"][source]["path"].as_str());
        paths.extend(sources.into_iter().flatten().map(PathBuf::from));
    }
    paths
}

/// Returns why a write or an exec needs its permission in all namespaces, if it does. A user who has that
/// reaches the hosts anyway, as the controllers do.
#[must_use]
pub fn reserved_for_cluster(write: &Write<'_>, cluster: &impl Cluster) -> Option<Violation> {
    let mut versions = std::iter::once(write.object).chain(write.old);
    versions.find_map(|object| {
        steered_claims(write, object, cluster).iter().find_map(|claim| {
            let claim =
                cluster.get("persistentvolumeclaims", &format!("{}/{claim}", write.namespace))?;
            let volume = cluster.get("persistentvolumes", claim["spec"]["volumeName"].text())?;
            if ALLOW_HOST_ACCESS.is_enabled(&*volume) {
                return None;
            }

            let path = writable_paths(&volume).pop()?;
            Some(Violation::SteersFolder { path, volume: meta::name(&volume).to_owned() })
        })
    })
}

/// Returns the claims of the pods whose behaviour or data `object` decides.
fn steered_claims(write: &Write<'_>, object: &Value, cluster: &impl Cluster) -> Vec<String> {
    if matches!(write.resource, ("", "secrets" | "configmaps") | (kinds::GROUP, "composereleases"))
    {
        return Vec::from_iter(meta::label(object, PROJECT_LABEL).map(files_claim));
    }

    if write.resource == ("", "persistentvolumeclaims") && write.is_delete {
        return vec![meta::name(object).to_owned()];
    }

    // A restore can fill a claim with the files of any other.
    if write.resource == (kinds::GROUP, "volumerestores") && !write.is_delete {
        let claims = cluster.list("persistentvolumeclaims");
        let own = claims.iter().filter(|claim| meta::namespace(claim) == write.namespace);
        return own.map(|claim| meta::name(claim).to_owned()).collect();
    }

    let Some(pod) = write.pod_of(object) else { return Vec::new() };
    let volumes = pod["spec"]["volumes"].items().iter();
    let names = volumes.filter_map(|volume| volume["persistentVolumeClaim"]["claimName"].as_str());
    names.map(str::to_owned).collect()
}

/// Checks the write of a PersistentVolume. [`reserved_for_cluster`] guards a path only from when it is
/// writable, so no pod or template that exists before may gain it.
pub(crate) fn check_link(write: &Write<'_>, cluster: &impl Cluster) -> Result<(), Violation> {
    let volume = write.object;
    let Some(folder) = FOLDER.get(volume) else { return Ok(()) };
    let guarded = write.old.and_then(|old| FOLDER.get(old)).map(|old| old.writable);
    let is_guarded = |path: &Path| guarded.iter().flatten().any(|tree| path.starts_with(tree));
    let Some(new_tree) = folder.writable.iter().find(|tree| !is_guarded(tree)) else {
        return Ok(());
    };

    let claim = &volume["spec"]["claimRef"];
    let namespace = claim["namespace"].text();
    if write.old.is_none() && !may_have_changed_since_deletion(volume, namespace, cluster) {
        return Ok(());
    }

    for kind in WORKLOADS {
        let objects = cluster.list(kind.plural());
        for object in objects.iter().filter(|object| meta::namespace(object) == namespace) {
            let has_ended = matches!(object["status"]["phase"].text(), "Succeeded" | "Failed");
            let Some(pod) = object.at(kind.pod_path) else { continue };

            if !has_ended && !writable_sub_paths(pod, claim["name"].text()).all(is_guarded) {
                return Err(Violation::EarlierMount {
                    object: format!("{}/{}", kind.kind.to_lowercase(), meta::name(object)),
                    path: folder.path.join(new_tree),
                });
            }
        }
    }
    Ok(())
}

/// Returns whether a user of the namespace could write to it while the claim of an undeleted `volume` was gone.
fn may_have_changed_since_deletion(volume: &Value, name: &str, cluster: &impl Cluster) -> bool {
    let former_uid = meta::annotation(volume, CLAIM_NAMESPACE_UID);
    let namespace = cluster.get("namespaces", name);
    let was_deleted = namespace.zip(former_uid).is_some_and(|(own, uid)| meta::uid(&own) != uid);
    !was_deleted && cluster.list("rolebindings").iter().any(|own| meta::namespace(own) == name)
}

/// Returns the paths in `claim` that a pod mounts without `readOnly`. One with variables counts as the root.
fn writable_sub_paths<'a>(pod: &'a Value, claim: &'a str) -> impl Iterator<Item = &'a Path> {
    let spec = &pod["spec"];
    let is_of_claim = move |mount: &&Value| {
        spec["volumes"].items().iter().any(|volume| {
            volume["name"] == mount["name"]
                && volume["persistentVolumeClaim"]["claimName"].text() == claim
        })
    };

    let lists = ["containers", "initContainers", "ephemeralContainers"].into_iter();
    let containers = lists.flat_map(|list| spec[list].items());
    let mounts = containers.flat_map(|container| container["volumeMounts"].items());
    let writable = mounts.filter(is_of_claim).filter(|own| own["readOnly"].as_bool() != Some(true));
    writable.map(|mount| Path::new(mount["subPath"].text()))
}
