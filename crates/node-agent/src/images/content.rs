//! Reads and writes containerd's content store, and names its images. CRI has no calls for that.

use std::collections::HashMap;
use std::time::Duration;

use anyhow::Context as _;
use bytes::Bytes;
use containerd_client::services::v1 as pb;
use containerd_client::services::v1::content_client::ContentClient;
use containerd_client::services::v1::images_client::ImagesClient;
use containerd_client::services::v1::leases_client::LeasesClient;
use futures::stream::BoxStream;
use futures::{StreamExt as _, TryStreamExt as _};
use oci::blob_store::BlobStream;
use oci::{Descriptor, Digest};
use tokio::sync::mpsc;
use tokio_stream::wrappers::ReceiverStream;
use tonic::transport::Channel;
use tonic::{Code, Request, Status};

use crate::runtime::containerd::snapshots::allow;
use crate::runtime::containerd::with_namespace;

const CALL_TIMEOUT: Duration = Duration::from_secs(60);

/// The prefix of the IDs of our containerd leases.
const LEASE_PREFIX: &str = "ironclad-";

/// How long containerd keeps the lease of an operation that was cancelled.
const LEASE_LIFETIME: Duration = Duration::from_secs(6 * 3600);

/// Like `with_namespace`, with a timeout.
pub(crate) fn with_namespace_and_timeout<T>(message: T, lease: Option<&str>) -> Request<T> {
    let mut request = with_namespace(message, lease);
    request.set_timeout(CALL_TIMEOUT);
    request
}

/// Deletes the leases left by a killed agent. Must not run concurrently with `with_lease`.
///
/// # Errors
/// If containerd returns an error.
pub(crate) async fn delete_stale_leases(channel: &Channel) -> anyhow::Result<()> {
    let mut leases = LeasesClient::new(channel.clone());
    let list = with_namespace_and_timeout(pb::ListRequest::default(), None);
    let existing = leases.list(list).await?.into_inner().leases;

    for lease in existing.into_iter().filter(|lease| lease.id.starts_with(LEASE_PREFIX)) {
        let delete = pb::DeleteRequest { id: lease.id, sync: false };
        leases
            .delete(with_namespace_and_timeout(delete, None))
            .await
            .context("cannot delete lease")?;
    }

    Ok(())
}

/// Runs `work` under a containerd lease, so that what it creates is not garbage collected before it
/// is referenced.
pub(crate) async fn with_lease<T>(
    channel: &Channel,
    work: impl AsyncFnOnce(&str) -> anyhow::Result<T>,
) -> anyhow::Result<T> {
    let mut leases = LeasesClient::new(channel.clone());
    let id = format!("{LEASE_PREFIX}{:016x}", rand::random::<u64>());
    let expiry = apimachinery::time::format(daemon::Clock::system().now() + LEASE_LIFETIME);
    let labels = [("containerd.io/gc.expire".to_owned(), expiry)].into();
    let create = pb::CreateRequest { id: id.clone(), labels };
    leases.create(with_namespace_and_timeout(create, None)).await.context("cannot create lease")?;

    let result = work(&id).await;

    // After a failure, wait until containerd has deleted what only the lease has kept.
    let delete = pb::DeleteRequest { id, sync: result.is_err() };
    if let Err(status) = leases.delete(with_namespace_and_timeout(delete, None)).await {
        tracing::warn!(%status, "failed to delete containerd lease");
    }

    result
}

/// Returns the manifest or index that the image `name` refers to, if it exists.
pub(crate) async fn image_target(
    channel: &Channel,
    name: &str,
) -> anyhow::Result<Option<Descriptor>> {
    let request = with_namespace_and_timeout(pb::GetImageRequest { name: name.to_owned() }, None);
    let target = match ImagesClient::new(channel.clone()).get(request).await {
        Ok(reply) => reply.into_inner().image.and_then(|image| image.target).unwrap_or_default(),
        Err(status) if status.code() == Code::NotFound => return Ok(None),
        Err(status) => return Err(status).context("cannot look for image"),
    };

    Ok(Some(Descriptor::new(&target.media_type, target.digest.parse()?, target.size.try_into()?)))
}

pub(super) fn to_containerd(
    descriptor: &Descriptor,
) -> anyhow::Result<containerd_client::types::Descriptor> {
    Ok(containerd_client::types::Descriptor {
        media_type: descriptor.media_type.clone(),
        digest: descriptor.digest.to_string(),
        size: descriptor.size.try_into()?,
        ..Default::default()
    })
}

/// Makes the image `name` refer to a manifest or index in the content store.
pub(super) async fn name_image(
    channel: &Channel,
    lease: &str,
    name: &str,
    target: &Descriptor,
) -> anyhow::Result<()> {
    let target = to_containerd(target)?;
    let image =
        Some(pb::Image { name: name.to_owned(), target: Some(target), ..Default::default() });

    let mut images = ImagesClient::new(channel.clone());
    let create = pb::CreateImageRequest { image: image.clone(), ..Default::default() };
    match images.create(with_namespace_and_timeout(create, Some(lease))).await {
        Err(status) if status.code() == Code::AlreadyExists => {
            let update = pb::UpdateImageRequest { image, ..Default::default() };
            let updated = images.update(with_namespace_and_timeout(update, Some(lease))).await;
            updated.map(drop).context("cannot update image")
        }
        created => created.map(drop).context("cannot create image"),
    }
}

/// Deletes one name of an image, if it exists.
pub(super) async fn delete_name(channel: &Channel, name: &str) -> anyhow::Result<()> {
    let delete = pb::DeleteImageRequest { name: name.to_owned(), ..Default::default() };
    let delete = with_namespace_and_timeout(delete, None);
    Ok(allow(Code::NotFound, ImagesClient::new(channel.clone()).delete(delete).await)?)
}

/// Returns the labels of a blob.
pub(super) async fn labels(
    channel: &Channel,
    digest: &Digest,
) -> anyhow::Result<HashMap<String, String>> {
    let request = with_namespace_and_timeout(pb::InfoRequest { digest: digest.to_string() }, None);
    let reply = ContentClient::new(channel.clone()).info(request).await;
    let reply = reply.map_err(|status| anyhow::anyhow!("{}", status.message()))?;
    Ok(reply.into_inner().info.unwrap_or_default().labels)
}

/// Sets labels of a blob, and keeps its other ones.
pub(super) async fn add_labels(
    channel: &Channel,
    digest: &Digest,
    labels: HashMap<String, String>,
) -> anyhow::Result<()> {
    // An empty mask would replace all labels.
    if labels.is_empty() {
        return Ok(());
    }

    let paths = labels.keys().map(|key| format!("labels.{key}")).collect();
    let update = pb::UpdateRequest {
        info: Some(pb::Info { digest: digest.to_string(), labels, ..Default::default() }),
        update_mask: Some(prost_types::FieldMask { paths }),
    };
    let update = with_namespace_and_timeout(update, None);
    ContentClient::new(channel.clone()).update(update).await.map(drop).context("cannot label blob")
}

/// Streams a blob out of the content store.
pub(crate) async fn read(channel: &Channel, digest: &Digest) -> Result<BlobStream, Status> {
    let request = pb::ReadContentRequest { digest: digest.to_string(), offset: 0, size: 0 };
    let chunks = ContentClient::new(channel.clone()).read(with_namespace(request, None)).await?;
    Ok(chunks.into_inner().map_ok(|chunk| chunk.data.into()).boxed())
}

/// What [`write`] did.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum Written {
    Added,
    /// The data was not read.
    AlreadyPresent,
}

/// Streams a blob into the content store, which verifies its size and digest.
pub(super) async fn write(
    channel: &Channel,
    lease: &str,
    blob: &Descriptor,
    labels: HashMap<String, String>,
    mut data: BoxStream<'_, anyhow::Result<Bytes>>,
) -> anyhow::Result<Written> {
    let total = i64::try_from(blob.size).context("blob too large")?;
    let message = |action: pb::WriteAction, offset| pb::WriteContentRequest {
        action: action.into(),
        r#ref: format!("{lease}-{}", blob.digest),
        total,
        expected: blob.digest.to_string(),
        offset,
        ..Default::default()
    };

    // The first message has no data. It fails if the blob exists, and adds that to the lease.
    let (sender, messages) = mpsc::channel(1);
    sender.send(message(pb::WriteAction::Stat, 0)).await?;
    let request = with_namespace(ReceiverStream::new(messages), Some(lease));
    let opened = async {
        let mut replies = ContentClient::new(channel.clone()).write(request).await?.into_inner();
        replies.message().await?;
        Ok::<_, Status>(replies)
    };
    let mut replies = match opened.await {
        // Another image may have brought a manifest as a layer, and so without its labels.
        Err(status) if status.code() == Code::AlreadyExists => {
            add_labels(channel, &blob.digest, labels).await?;
            return Ok(Written::AlreadyPresent);
        }
        opened => opened.context("cannot write blob")?,
    };

    // If containerd closes the stream, its replies say why.
    let send = async move {
        let mut offset = 0;
        while let Some(chunk) = data.try_next().await? {
            let write = message(pb::WriteAction::Write, offset);
            offset += i64::try_from(chunk.len())?;
            anyhow::ensure!(offset <= total, "{} is larger than its manifest says", blob.digest);

            if sender.send(pb::WriteContentRequest { data: chunk.into(), ..write }).await.is_err() {
                return Ok(());
            }
        }

        let commit = pb::WriteContentRequest { labels, ..message(pb::WriteAction::Commit, offset) };
        let _closed = sender.send(commit).await;
        Ok(())
    };
    let receive = async {
        loop {
            match replies.message().await {
                Ok(Some(_)) => {}
                Err(status) if status.code() != Code::AlreadyExists => {
                    anyhow::bail!("cannot write {}: {}", blob.digest, status.message());
                }
                _ => return Ok(()),
            }
        }
    };

    tokio::try_join!(send, receive)?;
    Ok(Written::Added)
}
