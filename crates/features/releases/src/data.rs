//! Decides which volumes return to a snapshot together with a release.

use std::collections::BTreeSet;
use std::path::PathBuf;

use collect_btree::CollectBTree as _;
use compose::{Application, Project, Service};
use kinds::restore::RestoreOptions;
use kinds::{ComposeRelease, RecoveryPoint};

use crate::error::{Error, Result};
use crate::history::{History, application_of};

/// Where the bind mounts of a project are.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Files {
    /// In a claim, which gets copies.
    Uploaded,
    /// In the project's folder on a node.
    Linked,
}

/// The return of a release's volumes to a snapshot.
#[derive(Debug, Clone)]
pub struct DataReturn {
    /// The claims that get the snapshot's data.
    pub claims: Vec<String>,
    /// The claims and host paths that the release writes to, and that keep today's data.
    pub unsaved: BTreeSet<String>,
    /// The restores that do it.
    pub(crate) restores: Vec<RestoreOptions>,
}

impl DataReturn {
    /// Plans the return of the volumes of `application` to `point`.
    ///
    /// # Errors
    /// If the point has none of them, or only a part of a folder.
    pub fn plan(
        project: &str,
        history: &History,
        application: &Application,
        point: &RecoveryPoint,
        files: Files,
    ) -> Result<Self> {
        let name = point.metadata.name.clone().unwrap_or_default();
        let files_claim = Project::files_claim(project);
        if files == Files::Linked {
            check_not_widened(history, &name, &files_claim)?;
        }

        // An upload or an undone release changes what the services only read. Another app may write to the rest.
        let mut written = written_claims(application);
        written.extend((files == Files::Uploaded).then_some(files_claim));
        let is_earlier =
            |release: &&ComposeRelease| release.status.recovery_point.as_ref() != Some(&name);
        for undone in
            history.0.iter().skip_while(is_earlier).filter(|own| !own.spec.application.is_empty())
        {
            written.extend(written_claims(&application_of(&undone.spec)?));
        }
        let mounts = application.services.iter().flat_map(Service::claim_mounts);
        let used =
            mounts.map(|(claim, _)| claim).filter(|claim| written.contains(claim)).collect_set();
        let saved =
            point.status.volumes.iter().map(|volume| volume.claim_name.clone()).collect_set();
        let claims = Vec::from_iter(used.intersection(&saved).cloned());
        if claims.is_empty() {
            return Err(Error::SnapshotEmpty(name));
        }

        let workloads = application.services.iter().map(|service| &service.workload);
        let sources = workloads.flat_map(|workload| workload.writable_mounts().into_keys());
        let host_paths = sources.filter(|source| source.starts_with('/'));
        let unsaved = used.difference(&saved).cloned().chain(host_paths).collect_set();

        let all = RestoreOptions {
            from: vec![name],
            replace: true,
            decline_all: true,
            skip_objects: true,
            skip_companions: true,
            ..RestoreOptions::default()
        };
        let of_claim =
            |claim: &String| RestoreOptions { claim_name: Some(claim.clone()), ..all.clone() };
        let restores = if claims.len() == saved.len() {
            vec![all]
        } else {
            claims.iter().map(of_claim).collect()
        };
        Ok(Self { claims, unsaved, restores })
    }
}

fn written_claims(application: &Application) -> BTreeSet<String> {
    let mounts = application.services.iter().flat_map(Service::claim_mounts);
    mounts.filter(|(_, mount)| mount.read_only != Some(true)).map(|(claim, _)| claim).collect_set()
}

/// Returns the claims that an application writes to, and that the file calls `external`.
#[must_use]
pub fn external_claims(application: &Application) -> BTreeSet<String> {
    let mut claims = written_claims(application);
    claims.retain(|name| application.claims().all(|own| own.name() != name));
    claims
}

/// Returns the paths that an application mounts of the claim `files`.
pub(crate) fn bind_paths(application: &Application, files: &str) -> BTreeSet<PathBuf> {
    let mounts = application.services.iter().flat_map(Service::claim_mounts);
    let own = mounts.filter(|(claim, _)| claim == files);
    own.map(|(_, mount)| mount.sub_path.clone().unwrap_or_default().into()).collect_set()
}

/// Fails if the snapshot `point` has only part of a later bind mount. The rest would be set aside.
fn check_not_widened(history: &History, point: &str, files: &str) -> Result<()> {
    let mut saved = BTreeSet::new();
    let mut is_later = false;

    for release in history.0.iter().filter(|release| !release.spec.application.is_empty()) {
        for path in bind_paths(&application_of(&release.spec)?, files) {
            if !is_later {
                saved.insert(path);
            } else if !saved.iter().any(|part| path.starts_with(part))
                && saved.iter().any(|part| part.starts_with(&path))
            {
                return Err(Error::BindWidened { number: release.spec.number, path });
            }
        }
        is_later |= release.status.recovery_point.as_deref() == Some(point);
    }
    Ok(())
}

#[cfg(test)]
mod tests {
    use kinds::ComposeRelease;
    use serde_json::json;

    use super::*;

    #[test]
    fn snapshot_of_a_part_does_not_replace_the_whole() {
        let release = |path: &str| {
            let spec = json!({
                "containers": [{"volumeMounts": [{"name": "v", "mountPath": "/a", "subPath": path}]}],
                "volumes": [{"name": "v", "persistentVolumeClaim": {"claimName": "files"}}],
            });
            let workload = json!({"kind": "Deployment", "spec": {"template": {"spec": spec}}});
            let mut release = ComposeRelease::default();
            release.spec.application =
                json!({"shared": [], "services": [{"workload": workload}]}).to_string();
            release
        };

        for (paths, is_allowed) in [
            (["data", "data", "other"], true),
            (["data", "", ""], true),
            (["data", "data", ""], false),
        ] {
            let mut history = History(paths.map(release).into());
            history.0[1].status.recovery_point = Some("point".into());
            let result = check_not_widened(&history, "point", "files");
            assert_eq!(result.is_ok(), is_allowed, "{paths:?}");
        }
    }
}
