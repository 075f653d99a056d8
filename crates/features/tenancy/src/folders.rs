//! Guards the folders of a node that a Compose project has mounted without `:ro`.
//!
//! Its containers write there as root, so a user who chooses what they run can change the administrator's
//! files, or leave a setuid binary on the host. The role `edit` alone is therefore not enough for that.

use std::path::PathBuf;

use apimachinery::meta;
use apimachinery::value::Value;
use kinds::compose_release::{PROJECT_LABEL, files_claim};
use well_known::annotations::{ALLOW_HOST_ACCESS, FOLDER};

use crate::violation::Violation;
use crate::write::{Cluster, Write};

/// Returns the paths of the node that pods can write to through a PersistentVolume.
pub(crate) fn writable_paths(volume: &Value) -> Vec<PathBuf> {
    let Some(folder) = FOLDER.get(volume) else { return Vec::new() };
    folder.writable.iter().map(|tree| folder.path.join(tree)).collect()
}

/// Returns why a write or an exec needs its permission in all namespaces, if it does. A user who has that
/// reaches the hosts anyway, as the controllers do.
#[must_use]
pub fn reserved_for_cluster(write: &Write<'_>, cluster: &impl Cluster) -> Option<Violation> {
    let mut versions = std::iter::once(write.object).chain(write.old);
    versions.find_map(|object| {
        steered_claims(write, object).iter().find_map(|claim| {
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

/// Returns the claims of the pods whose behaviour `object` decides.
fn steered_claims(write: &Write<'_>, object: &Value) -> Vec<String> {
    if matches!(write.resource, ("", "secrets" | "configmaps") | (kinds::GROUP, "composereleases"))
    {
        return Vec::from_iter(meta::label(object, PROJECT_LABEL).map(files_claim));
    }

    let Some(pod) = write.pod_of(object) else { return Vec::new() };
    let volumes = pod["spec"]["volumes"].items().iter();
    let names = volumes.filter_map(|volume| volume["persistentVolumeClaim"]["claimName"].as_str());
    names.map(str::to_owned).collect()
}
