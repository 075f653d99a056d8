//! Image volumes (KEP-4639): mounts the contents of an image read-only.
//!
//! The CRI of older containerd versions does not support them, so the agent mounts the snapshot
//! through containerd's native API. A snapshot view keeps the layers from being garbage collected
//! while the pod exists.

use std::collections::HashMap;
use std::path::Path;

use anyhow::{Context as _, bail};
use containerd_client::services::v1 as pb;
use containerd_client::services::v1::snapshots as snap;
use containerd_client::types::{Descriptor, Mount};
use nix::mount::{MsFlags, mount};
use serde_json::Value;
use sha2::{Digest, Sha256};
use snap::snapshots_client::SnapshotsClient;
use tonic::Code;
use tonic::transport::Channel;

use crate::host::machine_info::{MachineInfo, has_selinux};
use crate::images::content::{with_lease, with_namespace_and_timeout};
use crate::runtime::containerd::snapshotter::Snapshotter;

/// The label that protects a snapshot from garbage collection.
const GC_ROOT_LABEL: &str = "containerd.io/gc.root";
const MAX_METADATA_BYTES: usize = 8 << 20;

/// The maximum length of the options to `mount(2)`.
const MAX_MOUNT_OPTIONS_BYTES: usize = 4095;

/// The SELinux label that all containers may read. It is set on the mount because the layers' files
/// are shared.
const CONTAINER_FILE_CONTEXT: &str = "context=system_u:object_r:container_file_t:s0";

/// Mounts the image with the ID `name` at the directory `dir`. `key` names the snapshot view and must be unique
/// on this node.
///
/// # Errors
/// If the image does not exist or cannot be unpacked or mounted.
pub(super) async fn mount_image_view(
    channel: &Channel,
    snapshotter: Snapshotter,
    name: &str,
    key: &str,
    dir: &Path,
) -> anyhow::Result<()> {
    let mounts = with_lease(channel, async |lease| {
        let parent = ensure_unpacked(channel, snapshotter, name, lease).await?;
        let mut snapshots = SnapshotsClient::new(channel.clone());
        let request = snap::ViewSnapshotRequest {
            snapshotter: snapshotter.to_string(),
            key: key.to_owned(),
            parent,
            labels: HashMap::from([(GC_ROOT_LABEL.to_owned(), "ironclad".to_owned())]),
        };

        match snapshots.view(with_namespace_and_timeout(request, None)).await {
            Ok(reply) => Ok(reply.into_inner().mounts),
            // The view was created before an agent restart.
            Err(status) if status.code() == Code::AlreadyExists => {
                let snapshotter = snapshotter.to_string();
                let key = key.to_owned();
                let request = snap::MountsRequest { snapshotter, key };
                let reply = snapshots.mounts(with_namespace_and_timeout(request, None)).await?;
                Ok(reply.into_inner().mounts)
            }
            Err(status) => Err(status).context("view the image's snapshot"),
        }
    });

    mounts.await?.iter().try_for_each(|entry| mount_snapshot(entry, dir))
}

/// Removes the snapshot view `key`, if it exists. It must already be unmounted.
///
/// # Errors
/// If containerd returns an error.
pub(super) async fn remove_image_view(
    channel: &Channel,
    snapshotter: Snapshotter,
    key: &str,
) -> anyhow::Result<()> {
    let snapshotter = snapshotter.to_string();
    let key = key.to_owned();
    let request = snap::RemoveSnapshotRequest { snapshotter, key };

    match SnapshotsClient::new(channel.clone())
        .remove(with_namespace_and_timeout(request, None))
        .await
    {
        Err(status) if status.code() != Code::NotFound => {
            Err(status).context("cannot remove snapshot")
        }
        _ => Ok(()),
    }
}

/// Mounts a snapshot view read-only at `dir`. containerd describes a single layer as a bind mount,
/// and several as an overlay.
fn mount_snapshot(snapshot_mount: &Mount, dir: &Path) -> anyhow::Result<()> {
    let none = None::<&str>;
    let is_one_layer = matches!(snapshot_mount.r#type.as_str(), "bind" | "");
    let label = has_selinux().then_some(CONTAINER_FILE_CONTEXT);

    if is_one_layer && label.is_none() {
        let bind = MsFlags::MS_BIND | MsFlags::MS_REC;
        mount(Some(snapshot_mount.source.as_str()), dir, none, bind, none)?;
        let read_only_flags = MsFlags::MS_BIND | MsFlags::MS_REMOUNT | MsFlags::MS_RDONLY;
        return mount(none, dir, none, read_only_flags, none)
            .context("cannot make the volume read-only");
    }

    // A bind mount cannot take an SELinux label, and an overlay needs two layers, so use the empty
    // target as the second.
    let lower_dirs = [format!("lowerdir={}:{}", snapshot_mount.source, dir.display())];
    let options = if is_one_layer { &lower_dirs[..] } else { &snapshot_mount.options };
    let options = options.iter().map(String::as_str).filter(|option| *option != "ro");
    let options = options.chain(label).collect::<Vec<_>>().join(",");

    if options.len() > MAX_MOUNT_OPTIONS_BYTES {
        bail!("the image has too many layers to be a volume");
    }

    let overlay = Some("overlay");
    mount(overlay, dir, overlay, MsFlags::MS_RDONLY, Some(options.as_str()))
        .context("cannot mount the image")
}

/// Unpacks any missing layers of an image and returns the snapshot of the top layer.
async fn ensure_unpacked(
    channel: &Channel,
    snapshotter: Snapshotter,
    name: &str,
    lease: &str,
) -> anyhow::Result<String> {
    let mut images = pb::images_client::ImagesClient::new(channel.clone());
    let request = pb::GetImageRequest { name: name.to_owned() };
    let image = images.get(with_namespace_and_timeout(request, None)).await?.into_inner().image;
    let mut target = image.and_then(|image| image.target).context("the image has no content")?;
    let mut manifest = read_json_blob(channel, &target.digest).await?;

    if let Some(manifests) = manifest["manifests"].as_array() {
        let native = manifests.iter().find(|entry| {
            let platform = &entry["platform"];
            platform["architecture"] == MachineInfo::architecture() && platform["os"] == "linux"
        });

        let entry =
            native.or_else(|| manifests.first()).context("the image index has no manifests")?;
        target.digest = json_string(&entry["digest"]);
        manifest = read_json_blob(channel, &target.digest).await?;
    }

    // Any pull can make the ID name another manifest, so the layers are verified against the ID.
    let config = read_json_blob(channel, name).await?;
    let diff_ids = config["rootfs"]["diff_ids"].as_array().cloned().unwrap_or_default();
    let layers = manifest["layers"].as_array().cloned().unwrap_or_default();
    if layers.len() != diff_ids.len() {
        bail!("the image's manifest and configuration have different numbers of layers");
    }

    let mut parent = String::new();
    for (diff, layer) in diff_ids.iter().zip(&layers) {
        let diff_id = json_string(diff);
        unpack_layer(channel, snapshotter, &diff_id, &parent, layer, lease)
            .await
            .context("cannot unpack a layer")?;
        parent = chain_id(&parent, &diff_id);
    }

    Ok(parent)
}

/// Returns the OCI chain ID of a layer, which also identifies all layers below it.
fn chain_id(parent: &str, diff: &str) -> String {
    if parent.is_empty() {
        return diff.to_owned();
    }

    let hash = Sha256::digest(format!("{parent} {diff}"));
    format!("sha256:{}", hex::encode(hash))
}

/// Checks that a layer's contents have the digest that the image declares. All images share
/// snapshots by that digest, so a false one would put the layer into other pods' containers.
fn verify_diff_id(applied: Option<&Descriptor>, diff_id: &str) -> anyhow::Result<()> {
    let actual = applied.map_or("unknown", |applied| &applied.digest);
    if applied.is_none() || actual != diff_id {
        bail!("the layer's digest is {actual}, but the image declares {diff_id}");
    }

    Ok(())
}

/// Applies one layer on top of `parent` and commits it under its chain ID, unless that exists.
async fn unpack_layer(
    channel: &Channel,
    snapshotter: Snapshotter,
    diff_id: &str,
    parent: &str,
    layer: &Value,
    lease: &str,
) -> anyhow::Result<()> {
    let chain = chain_id(parent, diff_id);
    let mut snapshots = SnapshotsClient::new(channel.clone());
    let snapshotter = || snapshotter.to_string();
    let request = snap::StatSnapshotRequest { snapshotter: snapshotter(), key: chain.clone() };

    match snapshots.stat(with_namespace_and_timeout(request, None)).await {
        Ok(_) => return Ok(()),
        Err(status) if status.code() != Code::NotFound => return Err(status.into()),
        Err(_) => {}
    }

    let key = format!("{lease}-{chain}");
    let request = snap::PrepareSnapshotRequest {
        snapshotter: snapshotter(),
        key: key.clone(),
        parent: parent.to_owned(),
        ..Default::default()
    };

    let mounts = snapshots
        .prepare(with_namespace_and_timeout(request, Some(lease)))
        .await?
        .into_inner()
        .mounts;

    let diff = Descriptor {
        media_type: json_string(&layer["mediaType"]),
        digest: json_string(&layer["digest"]),
        size: layer["size"].as_i64().unwrap_or_default(),
        ..Default::default()
    };

    let request = pb::ApplyRequest { diff: Some(diff), mounts, ..Default::default() };
    let mut differ = pb::diff_client::DiffClient::new(channel.clone());
    let reply = differ.apply(with_namespace_and_timeout(request, Some(lease))).await?;
    verify_diff_id(reply.get_ref().applied.as_ref(), diff_id)?;

    let name = chain;
    let labels = HashMap::new();
    let request = snap::CommitSnapshotRequest { snapshotter: snapshotter(), name, key, labels };

    match snapshots.commit(with_namespace_and_timeout(request, Some(lease))).await {
        // AlreadyExists means that a concurrent unpack committed the layer first.
        Err(status) if status.code() != Code::AlreadyExists => Err(status.into()),
        _ => Ok(()),
    }
}

fn json_string(value: &Value) -> String {
    value.as_str().unwrap_or_default().to_owned()
}

/// Reads a JSON blob from the content store.
async fn read_json_blob(channel: &Channel, digest: &str) -> anyhow::Result<Value> {
    let request = pb::ReadContentRequest { digest: digest.to_owned(), offset: 0, size: 0 };
    let mut content = pb::content_client::ContentClient::new(channel.clone());
    let mut replies = content.read(with_namespace_and_timeout(request, None)).await?.into_inner();
    let mut bytes = Vec::new();

    while let Some(reply) = replies.message().await? {
        bytes.extend(reply.data);
        if bytes.len() > MAX_METADATA_BYTES {
            bail!("{digest} is too large for an image's metadata");
        }
    }

    serde_json::from_slice(&bytes).with_context(|| format!("cannot read {digest}"))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn layer_must_have_the_digest_that_the_image_declares() {
        let applied = Descriptor { digest: "sha256:a".to_owned(), ..Descriptor::default() };
        assert!(verify_diff_id(Some(&applied), "sha256:a").is_ok());
        assert!(verify_diff_id(Some(&applied), "sha256:b").is_err());
        assert!(verify_diff_id(None, "unknown").is_err());
    }

    #[test]
    fn chain_id_covers_parent_layers() {
        assert_eq!(chain_id("", "sha256:a"), "sha256:a");
        let want = "sha256:970a948bffa8de94d6e22d747ba8c95030e6e546909f98f54e99a13005e173a8";
        assert_eq!(chain_id("sha256:a", "sha256:b"), want);
    }
}
