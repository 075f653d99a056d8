//! Makes unpacked layers durable.
//!
//! containerd commits a layer to its database without syncing the files, so a power cut can leave
//! an image with empty files (containerd issue 5854). Version 1.6.20 has no setting against that.
//! The agent therefore syncs and labels each layer before a container uses it, and discards the
//! unlabelled layers of a pull that was interrupted.

use std::collections::HashMap;
use std::fs::File;
use std::path::PathBuf;

use anyhow::Context as _;
use containerd_client::services::v1 as pb;
use containerd_client::services::v1::content_client::ContentClient;
use containerd_client::services::v1::introspection_client::IntrospectionClient;
use containerd_client::services::v1::leases_client::LeasesClient;
use containerd_client::services::v1::snapshots as snap;
use containerd_client::services::v1::snapshots::snapshots_client::SnapshotsClient;
use futures::TryStreamExt as _;
use prost_types::{FieldMask, Timestamp};
use tokio::sync::RwLock;
use tonic::transport::Channel;
use tonic::{Code, Request, Status};

use super::with_namespace;
use crate::runtime::{CALL_TIMEOUT, Runtime};

/// The label of a layer whose files, and those of the layers below it, are on the disk.
const SYNCED_LABEL: &str = "ironclad.io/synced";

/// An empty lease that exists from the start of a pull until its layers are synced.
const PULL_LEASE: &str = "pulling.ironclad.io";

/// How containerd begins the name of a snapshot that a layer is being unpacked into.
pub(crate) const EXTRACT_PREFIX: &str = "extract-";

const PLUGIN_TYPE: &str = "io.containerd.snapshotter.v1";

fn request<T>(message: T) -> Request<T> {
    let mut request = with_namespace(message, None);
    request.set_timeout(CALL_TIMEOUT);
    request
}

/// Returns the labels for a layer that has been synced.
pub(crate) fn synced_labels() -> HashMap<String, String> {
    [(SYNCED_LABEL.to_owned(), "true".to_owned())].into()
}

fn is_unsynced_layer(snapshot: &snap::Info) -> bool {
    snapshot.kind() == snap::Kind::Committed && !snapshot.labels.contains_key(SYNCED_LABEL)
}

fn sort_key(time: Option<Timestamp>) -> Option<(i64, i32)> {
    time.map(|time| (time.seconds, time.nanos))
}

/// The snapshotter from which CRI creates containers.
#[derive(Debug)]
pub(crate) struct Snapshots {
    pub(crate) channel: Channel,
    /// containerd's name for it, such as `overlayfs`.
    pub(crate) snapshotter: String,
    dir: PathBuf,
}

impl Snapshots {
    /// Asks containerd for the snapshotter. CRI reports only its directory.
    pub(crate) async fn open(channel: &Channel) -> anyhow::Result<Self> {
        let channel = channel.clone();
        let dir = Runtime::new(channel.clone()).image_dir().await;
        let dir = dir.context("containerd does not report where it keeps images")?;

        let path = dir.to_string_lossy().into_owned();
        if let Some((_, name)) = path.rsplit_once(&format!("/{PLUGIN_TYPE}.")) {
            return Ok(Self { channel, snapshotter: name.to_owned(), dir });
        }

        let filters = vec![format!("type=={PLUGIN_TYPE}")];
        let mut introspection = IntrospectionClient::new(channel.clone());
        let reply = introspection.plugins(request(pb::PluginsRequest { filters })).await?;
        let mut plugins = reply.into_inner().plugins.into_iter();
        let plugin = plugins.find(|plugin| plugin.exports.get("root") == Some(&path));
        let plugin = plugin.with_context(|| format!("containerd has no snapshotter in {path}"))?;
        Ok(Self { channel, snapshotter: plugin.id, dir })
    }

    pub(crate) fn client(&self) -> SnapshotsClient<Channel> {
        SnapshotsClient::new(self.channel.clone())
    }

    /// Writes the files of all layers to the disk.
    pub(crate) async fn sync_files(&self) -> anyhow::Result<()> {
        // A snapshotter need not create its directory.
        let dir = self.dir.ancestors().find(|dir| dir.exists()).unwrap_or(&self.dir).to_owned();
        let sync = move || anyhow::Ok(rustix::fs::syncfs(File::open(dir)?)?);
        let synced = tokio::task::spawn_blocking(sync).await?;
        synced.with_context(|| format!("cannot sync {}", self.dir.display()))
    }

    /// Returns whether the layer `chain_id` is unpacked, after syncing it if that is still due.
    pub(crate) async fn has_durable(&self, chain_id: &str) -> anyhow::Result<bool> {
        let snapshotter = self.snapshotter.clone();
        let stat = snap::StatSnapshotRequest { snapshotter, key: chain_id.to_owned() };
        let layer = match self.client().stat(request(stat)).await {
            Err(status) if status.code() == Code::NotFound => return Ok(false),
            reply => reply?.into_inner().info,
        };

        self.sync(Vec::from_iter(layer)).await?;
        Ok(true)
    }

    /// Syncs and labels those of `snapshots` that are unsynced layers.
    async fn sync(&self, mut snapshots: Vec<snap::Info>) -> anyhow::Result<()> {
        snapshots.retain(is_unsynced_layer);
        if !snapshots.is_empty() {
            self.sync_files().await?;
        }

        for layer in snapshots {
            let update = snap::UpdateSnapshotRequest {
                snapshotter: self.snapshotter.clone(),
                info: Some(snap::Info { labels: synced_labels(), ..layer }),
                update_mask: Some(FieldMask { paths: vec![format!("labels.{SYNCED_LABEL}")] }),
            };
            allow(Code::NotFound, self.client().update(request(update)).await)?;
        }
        Ok(())
    }

    async fn list(&self) -> Result<Vec<snap::Info>, Status> {
        let snapshotter = self.snapshotter.clone();
        let list = snap::ListSnapshotsRequest { snapshotter, filters: Vec::new() };
        let replies = self.client().list(request(list)).await?.into_inner();
        replies.map_ok(|reply| reply.info).try_concat().await
    }

    /// Runs a CRI pull, and syncs the layers that it has unpacked, also if it failed. Concurrent
    /// pulls must share `pulls`.
    pub(crate) async fn sync_pull<T>(
        &self,
        pulls: &RwLock<()>,
        pull: impl Future<Output = T>,
    ) -> anyhow::Result<T> {
        let mut leases = LeasesClient::new(self.channel.clone());
        let pulling = pulls.read().await;
        let create = pb::CreateRequest { id: PULL_LEASE.to_owned(), labels: HashMap::new() };
        allow(Code::AlreadyExists, leases.create(request(create)).await)?;

        let pulled = pull.await;
        self.sync(self.list().await?).await?;
        drop(pulling);

        if let Ok(_no_other_pull) = pulls.try_write() {
            self.delete_pull_lease().await?;
        }
        Ok(pulled)
    }

    async fn delete_pull_lease(&self) -> Result<(), Status> {
        let delete = pb::DeleteRequest { id: PULL_LEASE.to_owned(), sync: false };
        allow(Code::NotFound, LeasesClient::new(self.channel.clone()).delete(request(delete)).await)
    }

    /// Removes what an interrupted pull may have left incomplete. No pull may be running.
    pub(crate) async fn discard_interrupted_pulls(&self) -> anyhow::Result<()> {
        let list = pb::ListRequest { filters: vec![format!("id=={PULL_LEASE}")] };
        let reply = LeasesClient::new(self.channel.clone()).list(request(list)).await?;
        let Some(lease) = reply.into_inner().leases.pop() else { return Ok(()) };
        let is_new = |created_at| sort_key(created_at) >= sort_key(lease.created_at);

        let mut snapshots = self.list().await?;
        snapshots.retain(|snapshot| {
            let is_partial = snapshot.name.starts_with(EXTRACT_PREFIX);
            is_new(snapshot.created_at) && (is_partial || is_unsynced_layer(snapshot))
        });

        // Children go first. A layer that keeps a child was synced with that child.
        snapshots.sort_by_key(|snapshot| std::cmp::Reverse(sort_key(snapshot.created_at)));
        for snapshot in snapshots {
            tracing::info!(layer = snapshot.name, "discarding a layer of an interrupted pull");
            let snapshotter = self.snapshotter.clone();
            let remove = snap::RemoveSnapshotRequest { snapshotter, key: snapshot.name };
            match self.client().remove(request(remove)).await {
                Err(status) if status.code() == Code::NotFound => {}
                removed => allow(Code::FailedPrecondition, removed)?,
            }
        }

        // containerd syncs a blob but not its name, and does not download a recorded one again.
        let mut content = ContentClient::new(self.channel.clone());
        let replies = content.list(request(pb::ListContentRequest::default())).await?.into_inner();
        let blobs = replies.map_ok(|reply| reply.info).try_concat().await?;
        for blob in blobs.into_iter().filter(|blob| is_new(blob.created_at)) {
            let read = pb::ReadContentRequest { digest: blob.digest.clone(), offset: 0, size: 1 };
            let first_byte = async { content.read(request(read)).await?.get_mut().message().await };

            if first_byte.await.is_err_and(|status| status.code() == Code::NotFound) {
                let delete = pb::DeleteContentRequest { digest: blob.digest };
                allow(Code::NotFound, content.delete(request(delete)).await)?;
            }
        }

        Ok(self.delete_pull_lease().await?)
    }
}

/// Treats a failure with `code` as success.
pub(crate) fn allow<T>(code: Code, result: Result<T, Status>) -> Result<(), Status> {
    match result {
        Err(status) if status.code() != code => Err(status),
        _ => Ok(()),
    }
}
