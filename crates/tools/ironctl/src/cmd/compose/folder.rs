//! Decides whether bind mounts use the project's real folder, and links the project's claim to it.

use std::collections::BTreeSet;
use std::net::{IpAddr, UdpSocket};
use std::path::{Path, PathBuf};

use anyhow::{Context as _, ensure};
use client::client::Scope;
use client::local_volumes::{self, CREATE_ANNOTATION, FIRST_USE, VolumeFormat, annotation};
use client::{Kind, Patch};
use collect_btree::CollectBTree as _;
use compose::{Application, BindLocation, Manifest, Placement, Project, Service};
use k8s_openapi::api::core::v1::{Node, PersistentVolume, PersistentVolumeClaim};
use serde_json::{Value, json};
use well_known::annotations::{FOLDER, LinkedFolder};

use super::deployed::Deployed;
use super::state::ProjectState;
use crate::cmd::restore::poll;

const BOOT_ID_FILE: &str = "/proc/sys/kernel/random/boot_id";
const SELECTED_NODE: &str = "volume.kubernetes.io/selected-node";

/// Returns the node that this computer is, if the user is an administrator.
pub(super) async fn own_node(deployed: &Deployed) -> anyhow::Result<Option<String>> {
    let Ok(boot_id) = std::fs::read_to_string(BOOT_ID_FILE) else { return Ok(None) };
    let kind = Kind {
        group: "authorization.k8s.io".into(),
        version: "v1".into(),
        resource: "selfsubjectaccessreviews".into(),
    };
    let review = json!({
        "apiVersion": "authorization.k8s.io/v1", "kind": "SelfSubjectAccessReview",
        "spec": {"resourceAttributes": {"verb": "*", "group": "*", "resource": "*"}},
    });
    let review = deployed.client().create_raw(&kind, "", review.to_string().into()).await?;
    if serde_json::from_slice::<Value>(&review.json)?["status"]["allowed"] != true {
        return Ok(None);
    }

    // Nodes in containers share the kernel, but not the addresses.
    let is_own = |node: &Node| {
        let Some(status) = &node.status else { return false };
        let mut addresses = status
            .addresses
            .iter()
            .flatten()
            .filter_map(|address| address.address.parse::<IpAddr>().ok());
        status.node_info.as_ref().is_some_and(|info| info.boot_id == boot_id.trim())
            && addresses.any(|address| UdpSocket::bind((address, 0)).is_ok())
    };
    let (nodes, _) = deployed.client().list::<Node>(&Scope::default()).await?;
    Ok(nodes.into_iter().find(is_own).and_then(|node| node.metadata.name))
}

/// Returns the nodes that have the local volumes of some claims.
pub(super) async fn volume_nodes(
    deployed: &Deployed,
    claims: impl Iterator<Item = &Manifest>,
) -> anyhow::Result<BTreeSet<String>> {
    let mut nodes = BTreeSet::new();
    for name in claims.filter_map(Manifest::volume_name) {
        let volume = deployed.client().get::<PersistentVolume>("", name).await?;
        nodes.extend(local_volumes::node_name(&volume).map(str::to_owned));
    }
    Ok(nodes)
}

/// Returns the folder to which a claim is linked.
pub(super) async fn linked_folder(
    deployed: &Deployed,
    claim: &Manifest,
) -> anyhow::Result<Option<LinkedFolder>> {
    let Some(name) = claim.volume_name() else { return Ok(None) };
    Ok(FOLDER.get(&deployed.client().get::<PersistentVolume>("", name).await?.metadata))
}

/// Where a command runs.
pub(super) struct Whereabouts<'a> {
    /// The project's folder, without links.
    pub(super) dir: &'a Path,
    /// See [`own_node`].
    pub(super) node: Option<&'a str>,
    /// The nodes with the claim for bind mounts, or without one, with the project's other data.
    pub(super) data_nodes: &'a BTreeSet<String>,
}

/// Where the data lives is decided once. Deploying from elsewhere never changes it.
pub(super) fn placement(state: &ProjectState, here: &Whereabouts<'_>) -> Placement {
    let is_with_data =
        here.node.is_some_and(|node| here.data_nodes.iter().all(|other| other == node));
    match &state.folder {
        Some(folder) if is_with_data && folder == here.dir => Placement::ThisFolder,
        Some(_) => Placement::OtherFolder,
        None if is_with_data && state.binds.is_empty() => Placement::ThisFolder,
        None => Placement::Uploaded,
    }
}

/// Returns the paths in the project's claim that a service mounts, each with its source.
pub(super) fn claim_binds(service: &Service) -> impl Iterator<Item = (&PathBuf, &PathBuf)> {
    service.binds.iter().filter_map(|bind| match &bind.location {
        BindLocation::Claim(path) => Some((path, &bind.source)),
        BindLocation::Node(_) => None,
    })
}

/// Removes the paths that are inside another.
fn outermost(paths: &BTreeSet<PathBuf>) -> Vec<PathBuf> {
    let is_inside = |path: &PathBuf| path.ancestors().skip(1).any(|parent| paths.contains(parent));
    paths.iter().filter(|path| !is_inside(path)).cloned().collect()
}

/// Has a claim provisioned on `node` unless it is bound, and returns its volume.
pub(super) async fn provision(
    deployed: &Deployed,
    claim: &str,
    node: &str,
) -> anyhow::Result<PersistentVolume> {
    let client = deployed.client();
    let read = async || {
        Ok(client
            .get::<PersistentVolumeClaim>(deployed.namespace(), claim)
            .await?
            .spec
            .and_then(|spec| spec.volume_name))
    };

    let mut bound = read().await?;
    if bound.is_none() {
        let patch = Patch::Merge(json!({"metadata": {"annotations": {SELECTED_NODE: node}}}));
        client.patch::<PersistentVolumeClaim>(deployed.namespace(), claim, patch).await?;
    }
    let deadline = tokio::time::Instant::now() + deployed.timeout;
    while bound.is_none() && tokio::time::Instant::now() < deadline {
        bound = poll(&read).await?;
    }

    let name =
        bound.with_context(|| format!("the claim {claim} gets no volume. See 'ironclad why'"))?;
    let volume = client.get::<PersistentVolume>("", &name).await?;
    let is_directory = local_volumes::describe(&volume)
        .is_some_and(|local| local.format() == VolumeFormat::Directory);
    let is_own =
        local_volumes::claim_key(&volume) == Some(client::Key::new(deployed.namespace(), claim));
    ensure!(
        is_directory && is_own && local_volumes::node_name(&volume) == Some(node),
        "the volume {claim} must be a plain directory on {node}, as those of the StorageClass local-path are"
    );
    Ok(volume)
}

/// What happens to the files of a claim that was used before it is linked to the folder.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum EarlierFiles {
    /// Any user of the namespace may have written them.
    Reject,
    MoveToFolder,
}

/// Creates the missing sources of bind mounts, and makes those in `dir` the data of the project's claim.
pub(super) async fn link(
    deployed: &Deployed,
    application: &Application,
    dir: &Path,
    node: &str,
    earlier_files: EarlierFiles,
) -> anyhow::Result<()> {
    let mut wanted = application
        .services
        .iter()
        .flat_map(claim_binds)
        .map(|(path, _)| path.clone())
        .collect_set();
    let volume = match wanted.is_empty() {
        true => None,
        false => Some(provision(deployed, &Project::files_claim(&deployed.project), node).await?),
    };
    let linked = volume.as_ref().and_then(|volume| FOLDER.get(&volume.metadata));
    let earlier = linked.clone().map(|linked| linked.entries).unwrap_or_default();

    let is_first_link = volume.is_some() && linked.is_none();
    let is_used = volume.iter().any(|own| annotation(&own.metadata, CREATE_ANNOTATION).is_none());
    ensure!(
        !(is_first_link && is_used && earlier_files == EarlierFiles::Reject),
        "the claim {} was used before it had this folder, so no service was changed. Delete it, or pass \
         --take-over to move its files here",
        Project::files_claim(&deployed.project)
    );

    if let Some(old) = linked.as_ref().filter(|old| old.path != dir)
        && let Some(entry) =
            earlier.iter().find(|entry| old.path.join(entry).exists() && !dir.join(entry).exists())
    {
        anyhow::bail!("{} is still in {}. Move it here first", entry.display(), old.path.display());
    }

    // Pods may write wherever any release could, and so choose where a link there leads.
    for bind in application.services.iter().flat_map(|service| &service.binds) {
        let mut trees = linked.iter().flat_map(|linked| &linked.writable);
        let is_redirected = !bind.name.starts_with("..")
            && !bind.name.starts_with("~")
            && trees.any(|tree| {
                bind.name != *tree
                    && bind.name.starts_with(tree)
                    && !bind.source.starts_with(dir.join(tree))
            });
        ensure!(
            !is_redirected,
            "{} is a link in a folder that a service could write to. Name the path itself",
            bind.name.display()
        );
    }

    for bind in application
        .services
        .iter()
        .flat_map(|service| &service.binds)
        .filter(|bind| matches!(bind.source.try_exists(), Ok(false)))
    {
        ensure!(
            earlier.iter().all(|entry| dir.join(entry) != bind.source),
            "{} has disappeared. 'ironclad volume restore' can bring it back. To start with an empty \
             folder, create it",
            bind.source.display()
        );
        std::fs::create_dir_all(&bind.source)
            .with_context(|| format!("cannot create {}", bind.source.display()))?;
    }

    // Other services and earlier releases still need theirs.
    let Some(PersistentVolume { metadata, .. }) = volume else { return Ok(()) };
    let name = metadata.name.unwrap_or_default();
    wanted.extend(
        earlier.into_iter().filter(|entry| {
            dir.join(entry).canonicalize().is_ok_and(|real| real == dir.join(entry))
        }),
    );
    let binds = application
        .services
        .iter()
        .flat_map(|service| &service.binds)
        .filter(|bind| bind.is_writable);
    let mut writable = binds
        .filter_map(|bind| bind.source.strip_prefix(dir).ok())
        .map(Path::to_owned)
        .collect_set();
    writable.extend(linked.iter().flat_map(|linked| linked.writable.clone()));
    let folder = LinkedFolder {
        path: dir.to_owned(),
        entries: outermost(&wanted),
        writable: outermost(&writable),
    };

    if linked.as_ref() == Some(&folder) {
        return Ok(());
    }

    let path = |name: &str| format!("/metadata/annotations/{}", name.replace('/', "~1"));
    let mut patch =
        vec![json!({"op": "add", "path": path(FOLDER.name), "value": json!(folder).to_string()})];
    match earlier_files {
        _ if !is_first_link => {}
        // A pod may have got the volume meanwhile.
        EarlierFiles::Reject => {
            patch.push(json!({"op": "test", "path": path(CREATE_ANNOTATION), "value": FIRST_USE}));
        }
        EarlierFiles::MoveToFolder => delete_stopped_writers(deployed).await?,
    }

    let linking = deployed.client().patch::<PersistentVolume>("", &name, Patch::Json(patch.into()));
    linking.await.map(drop).context("cannot link the project's folder, so no service was changed")
}

/// Deletes the stopped workloads that wrote to a copy of the folder. Admission gives the real one to none
/// that exists, and the release creates them again.
async fn delete_stopped_writers(deployed: &Deployed) -> anyhow::Result<()> {
    let claim = Project::files_claim(&deployed.project);
    let mut workloads = deployed.api.list_public().await?;
    workloads.retain(|object| {
        (object.is_stopped() || object.job_outcome().is_some())
            && object.writable_mounts().keys().any(|source| source.starts_with(&claim))
    });
    deployed.delete_all(workloads).await
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn deploying_from_elsewhere_never_changes_where_the_data_lives() {
        let new = ProjectState::default();
        let uploaded = ProjectState {
            binds: [("data".into(), BindLocation::Claim("data".into()))].into(),
            ..new.clone()
        };
        let linked = ProjectState { folder: Some("/shop".into()), ..uploaded.clone() };
        let data_nodes = &["n1".to_owned()].into();

        for (state, dir, node, expected) in [
            (&new, "/shop", Some("n1"), Placement::ThisFolder),
            (&new, "/shop", Some("n2"), Placement::Uploaded),
            (&new, "/shop", None, Placement::Uploaded),
            (&uploaded, "/shop", Some("n1"), Placement::Uploaded),
            (&linked, "/shop", Some("n1"), Placement::ThisFolder),
            (&linked, "/copy", Some("n1"), Placement::OtherFolder),
            (&linked, "/shop", Some("n2"), Placement::OtherFolder),
            (&linked, "/shop", None, Placement::OtherFolder),
        ] {
            assert_eq!(
                placement(state, &Whereabouts { dir: dir.as_ref(), node, data_nodes }),
                expected,
                "{dir} {node:?}"
            );
        }
    }
}
