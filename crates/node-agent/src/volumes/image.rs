//! Images as volumes: what is in an image, mounted to be read.
//!
//! The CRI of older containerds has no word for this, so the image's snapshot is mounted here, through containerd's own
//! services. A view of the snapshot keeps its layers from being collected for as long as the pod is there.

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

use crate::host::machine_info::{Machine, has_selinux};
use crate::images::import::{full_name, leased, namespaced};

const SNAPSHOTTER: &str = "overlayfs";
/// What keeps a snapshot though no container has it.
const ROOT: &str = "containerd.io/gc.root";
const METADATA_BYTES_MAX: usize = 8 << 20;
/// The longest options that mount(2) takes.
const OPTIONS_BYTES_MAX: usize = 4095;
/// SELinux's label for what any container may read. Layers are shared, so the mount has it and not their files.
const FOR_CONTAINERS: &str = "context=system_u:object_r:container_file_t:s0";

/// Mounts what is in image `name` at `dir`, which is a directory. `key` is the view's name, unique on this node.
///
/// # Errors
/// When the image is not there, or cannot be unpacked or mounted.
pub(super) async fn show(
    channel: &Channel,
    name: &str,
    key: &str,
    dir: &Path,
) -> anyhow::Result<()> {
    let mounts = leased(channel, async |lease| {
        let parent = unpacked(channel, name, lease).await?;
        let mut snapshots = SnapshotsClient::new(channel.clone());
        let request = snap::ViewSnapshotRequest {
            snapshotter: SNAPSHOTTER.to_owned(),
            key: key.to_owned(),
            parent,
            labels: HashMap::from([(ROOT.to_owned(), "ironclad".to_owned())]),
        };
        match snapshots.view(namespaced(request, None)).await {
            Ok(reply) => Ok(reply.into_inner().mounts),
            // It was made before the agent was killed.
            Err(status) if status.code() == Code::AlreadyExists => {
                let (snapshotter, key) = (SNAPSHOTTER.to_owned(), key.to_owned());
                let request = snap::MountsRequest { snapshotter, key };
                let reply = snapshots.mounts(namespaced(request, None)).await?;
                Ok(reply.into_inner().mounts)
            }
            Err(status) => Err(status).context("view the image's snapshot"),
        }
    });
    mounts.await?.iter().try_for_each(|one| attach(one, dir))
}

/// Lets the view called `key` go, if there is one. Nothing must be mounted from it any more.
///
/// # Errors
/// When containerd refuses.
pub(super) async fn forget(channel: &Channel, key: &str) -> anyhow::Result<()> {
    let (snapshotter, key) = (SNAPSHOTTER.to_owned(), key.to_owned());
    let request = snap::RemoveSnapshotRequest { snapshotter, key };
    match SnapshotsClient::new(channel.clone()).remove(namespaced(request, None)).await {
        Err(status) if status.code() != Code::NotFound => Err(status).context("remove snapshot"),
        _ => Ok(()),
    }
}

fn attach(one: &Mount, dir: &Path) -> anyhow::Result<()> {
    let none = None::<&str>;
    let (is_one_layer, label) =
        (matches!(one.r#type.as_str(), "bind" | ""), has_selinux().then_some(FOR_CONTAINERS));
    if is_one_layer && label.is_none() {
        let bind = MsFlags::MS_BIND | MsFlags::MS_REC;
        mount(Some(one.source.as_str()), dir, none, bind, none)?;
        let again = MsFlags::MS_BIND | MsFlags::MS_REMOUNT | MsFlags::MS_RDONLY;
        return mount(none, dir, none, again, none).context("make the volume read-only");
    }
    // A bind mount takes no label, and an overlay needs two layers: the empty directory is the second.
    let both = [format!("lowerdir={}:{}", one.source, dir.display())];
    let options = if is_one_layer { &both[..] } else { &one.options };
    let options = options.iter().map(String::as_str).filter(|option| *option != "ro");
    let options = options.chain(label).collect::<Vec<_>>().join(",");
    if options.len() > OPTIONS_BYTES_MAX {
        bail!("the image has too many layers to be a volume");
    }
    let overlay = Some("overlay");
    mount(overlay, dir, overlay, MsFlags::MS_RDONLY, Some(options.as_str()))
        .context("mount the image")
}

/// The snapshot of an image's last layer, unpacked where it was not yet.
async fn unpacked(channel: &Channel, name: &str, lease: &str) -> anyhow::Result<String> {
    let mut images = pb::images_client::ImagesClient::new(channel.clone());
    let request = pb::GetImageRequest { name: full_name(name) };
    let image = images.get(namespaced(request, None)).await?.into_inner().image;
    let mut target = image.and_then(|image| image.target).context("an image without content")?;
    let mut manifest = read(channel, &target.digest).await?;
    if let Some(all) = manifest["manifests"].as_array() {
        let ours = all.iter().find(|one| {
            let platform = &one["platform"];
            platform["architecture"] == Machine::architecture() && platform["os"] == "linux"
        });
        let one = ours.or_else(|| all.first()).context("an image without manifests")?;
        target.digest = text(&one["digest"]);
        manifest = read(channel, &target.digest).await?;
    }
    let config = read(channel, &text(&manifest["config"]["digest"])).await?;
    let diffs = config["rootfs"]["diff_ids"].as_array().cloned().unwrap_or_default();
    let layers = manifest["layers"].as_array().cloned().unwrap_or_default();
    let mut parent = String::new();
    for (diff, layer) in diffs.iter().zip(&layers) {
        let chain = chain(&parent, &text(diff));
        unpack(channel, &chain, &parent, layer, lease).await.context("unpack a layer")?;
        parent = chain;
    }
    Ok(parent)
}

/// The name of a layer's snapshot, which says what is below it as well.
fn chain(parent: &str, diff: &str) -> String {
    if parent.is_empty() {
        return diff.to_owned();
    }
    let hash = Sha256::digest(format!("{parent} {diff}"));
    let hex: String = hash.iter().map(|byte| format!("{byte:02x}")).collect();
    format!("sha256:{hex}")
}

async fn unpack(
    channel: &Channel,
    chain: &str,
    parent: &str,
    layer: &Value,
    lease: &str,
) -> anyhow::Result<()> {
    let mut snapshots = SnapshotsClient::new(channel.clone());
    let snapshotter = || SNAPSHOTTER.to_owned();
    let request = snap::StatSnapshotRequest { snapshotter: snapshotter(), key: chain.to_owned() };
    match snapshots.stat(namespaced(request, None)).await {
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
    let mounts = snapshots.prepare(namespaced(request, Some(lease))).await?.into_inner().mounts;
    let diff = Descriptor {
        media_type: text(&layer["mediaType"]),
        digest: text(&layer["digest"]),
        size: layer["size"].as_i64().unwrap_or_default(),
        ..Default::default()
    };
    let request = pb::ApplyRequest { diff: Some(diff), mounts, ..Default::default() };
    let mut differ = pb::diff_client::DiffClient::new(channel.clone());
    differ.apply(namespaced(request, Some(lease))).await?;
    let (name, labels) = (chain.to_owned(), HashMap::new());
    let request = snap::CommitSnapshotRequest { snapshotter: snapshotter(), name, key, labels };
    match snapshots.commit(namespaced(request, Some(lease))).await {
        // Somebody else was faster.
        Err(status) if status.code() != Code::AlreadyExists => Err(status.into()),
        _ => Ok(()),
    }
}

fn text(value: &Value) -> String {
    value.as_str().unwrap_or_default().to_owned()
}

/// A blob that is JSON.
async fn read(channel: &Channel, digest: &str) -> anyhow::Result<Value> {
    let request = pb::ReadContentRequest { digest: digest.to_owned(), offset: 0, size: 0 };
    let mut content = pb::content_client::ContentClient::new(channel.clone());
    let mut replies = content.read(namespaced(request, None)).await?.into_inner();
    let mut bytes = Vec::new();
    while let Some(reply) = replies.message().await? {
        bytes.extend(reply.data);
        if bytes.len() > METADATA_BYTES_MAX {
            bail!("{digest} is too large for an image's metadata");
        }
    }
    serde_json::from_slice(&bytes).with_context(|| format!("read {digest}"))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_layer_is_named_by_all_below_it() {
        assert_eq!(chain("", "sha256:a"), "sha256:a");
        let want = "sha256:970a948bffa8de94d6e22d747ba8c95030e6e546909f98f54e99a13005e173a8";
        assert_eq!(chain("sha256:a", "sha256:b"), want);
    }
}
