//! Image volumes (KEP-4639): mounts the contents of an image read-only.
//!
//! The CRI of older containerd versions does not support them, so the agent mounts the snapshot
//! through containerd's native API. A snapshot view keeps the layers from being garbage collected
//! while the pod exists.

use std::collections::HashMap;
use std::fs::File;
use std::path::Path;

use anyhow::{Context as _, bail};
use containerd_client::services::v1::snapshots as snap;
use containerd_client::types::Mount;
use nix::mount::{MsFlags, mount};
use tonic::Code;
use tonic::transport::Channel;

use super::subpath::proc_fd_path;
use crate::host::machine_info::has_selinux;
use crate::images::content::with_namespace_and_timeout;
use crate::images::unpack::ensure_unpacked;
use crate::runtime::containerd::snapshots::{Snapshots, allow};

/// The label that protects a snapshot from garbage collection.
const GC_ROOT_LABEL: &str = "containerd.io/gc.root";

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
    name: &str,
    key: &str,
    dir: &Path,
) -> anyhow::Result<()> {
    let snapshots = Snapshots::open(channel).await?;
    let view = snap::ViewSnapshotRequest {
        snapshotter: snapshots.snapshotter.clone(),
        key: key.to_owned(),
        parent: ensure_unpacked(&snapshots, &name.parse()?).await?,
        labels: HashMap::from([(GC_ROOT_LABEL.to_owned(), "ironclad".to_owned())]),
    };

    // The view may have been created before an agent restart.
    let mut client = snapshots.client();
    let viewed = client.view(with_namespace_and_timeout(view, None)).await;
    allow(Code::AlreadyExists, viewed).context("cannot view the image's snapshot")?;

    let request = snap::MountsRequest { snapshotter: snapshots.snapshotter, key: key.to_owned() };
    let mounts = client.mounts(with_namespace_and_timeout(request, None)).await?.into_inner();
    mounts.mounts.iter().try_for_each(|entry| mount_snapshot(entry, dir))
}

/// Removes the snapshot view `key`, if it exists. It must already be unmounted.
///
/// # Errors
/// If containerd returns an error.
pub(super) async fn remove_image_view(channel: &Channel, key: &str) -> anyhow::Result<()> {
    let snapshots = Snapshots::open(channel).await?;
    let snapshotter = snapshots.snapshotter.clone();
    let request = snap::RemoveSnapshotRequest { snapshotter, key: key.to_owned() };

    let removed = snapshots.client().remove(with_namespace_and_timeout(request, None)).await;
    allow(Code::NotFound, removed).context("cannot remove snapshot")
}

/// Returns `DIR` from overlay options with `lowerdir=DIR/ID/fs:…`.
fn layers_dir(options: &str) -> Option<&str> {
    let (_, layers) = options.split_once("lowerdir=")?;
    Path::new(layers.split(':').next()?).ancestors().nth(2)?.to_str()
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
    let mut options = options.chain(label).collect::<Vec<_>>().join(",");

    // The full paths of about 40 layers fill the options, so name their directory by a descriptor.
    let opened_layers_dir;
    if options.len() > MAX_MOUNT_OPTIONS_BYTES
        && let Some(layers_dir) = layers_dir(&options)
    {
        opened_layers_dir = File::open(layers_dir)?;
        options = options.replace(layers_dir, &proc_fd_path(&opened_layers_dir).to_string_lossy());
    }

    if options.len() > MAX_MOUNT_OPTIONS_BYTES {
        bail!("the image has too many layers to be a volume");
    }

    let overlay = Some("overlay");
    mount(overlay, dir, overlay, MsFlags::MS_RDONLY, Some(options.as_str()))
        .context("cannot mount the image")
}
