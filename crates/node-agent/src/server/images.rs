//! The gRPC `Images` service, which lets users list, load, pull and remove the images on this node.

use std::collections::BTreeMap;
use std::path::PathBuf;
use std::pin::Pin;
use std::time::Duration;

use collect_btree::CollectBTree as _;
use containerd_client::services::v1 as containerd;
use containerd_client::services::v1::content_client::ContentClient;
use daemon::Context;
use futures::Stream;
use oci::archive::Archive;
use oci::credentials::RegistryCredentials;
use oci::reference::is_valid_reference;
use oci::registry::PushedImage;
use tokio::io::AsyncWriteExt as _;
use tokio::sync::mpsc;
use tokio_stream::wrappers::ReceiverStream;
use tonic::transport::Channel;
use tonic::{Request, Response, Status, Streaming};
use wire::apiserver as pb;
use wire::apiserver::images_server::{Images, ImagesServer};

use crate::images::content::with_namespace_and_timeout;
use crate::images::gc;
use crate::images::import::import;
use crate::runtime::Runtime;
use crate::server::runtime_error_to_status;

/// How often a pull reports its progress.
const PROGRESS_PERIOD: Duration = Duration::from_millis(200);
const PROGRESS_QUEUE_SIZE: usize = 4;

/// Implements the `Images` service for one runtime.
#[derive(Clone, Debug)]
pub struct ImageService {
    runtime: Runtime,
    ctx: Context,
    scratch_dir: PathBuf,
}

impl ImageService {
    /// Creates the service. Uploaded archives are stored temporarily in `scratch`.
    #[must_use]
    pub fn new(runtime: Runtime, ctx: Context, scratch_dir: PathBuf) -> Self {
        Self { runtime, ctx, scratch_dir }
    }

    /// Wraps the service in a gRPC server.
    #[must_use]
    pub fn server(self) -> ImagesServer<Self> {
        ImagesServer::new(self)
    }

    /// Receives an archive into a file, since it may be larger than memory, and imports it.
    async fn receive_archive(
        &self,
        mut input: Streaming<pb::LoadImageInput>,
    ) -> Result<Vec<String>, Status> {
        let io_error = |e: std::io::Error| {
            Status::internal(format!("failed to store the uploaded archive: {e}"))
        };
        std::fs::create_dir_all(&self.scratch_dir).map_err(io_error)?;

        let path = self.scratch_dir.join(format!("image-{:016x}.tar", rand::random::<u64>()));
        let mut options = tokio::fs::OpenOptions::new();
        let open = options.read(true).write(true).create_new(true).open(&path).await;
        let mut file = open.map_err(io_error)?;

        // Unlink the file right away, so that it is cleaned up whatever happens.
        std::fs::remove_file(&path).map_err(io_error)?;
        while let Some(message) = input.message().await? {
            if let Some(pb::load_image_input::Input::Data(data)) = message.input {
                file.write_all(&data).await.map_err(io_error)?;
            }
        }

        file.flush().await.map_err(io_error)?;
        let file = file.into_std().await;
        let read = self.ctx.tasks.spawn_blocking(move || Archive::open(file));
        let archive = read.await.map_err(|e| Status::internal(e.to_string()))?;
        let archive = archive.map_err(|e| Status::invalid_argument(format!("{e:#}")))?;
        let imported = import(self.runtime.channel(), &archive).await;

        imported.map_err(|e| Status::internal(format!("{e:#}")))
    }

    /// Pulls an image and streams its progress. The pull is cancelled if the client disconnects.
    async fn pull_with_progress(
        self,
        params: pb::PullImageRequest,
        progress_tx: mpsc::Sender<Result<pb::PullImageReply, Status>>,
    ) {
        let credentials = (!params.username.is_empty()).then_some(RegistryCredentials {
            username: params.username,
            password: params.password,
        });
        let mut pull = std::pin::pin!(self.runtime.pull(&params.image, credentials));
        let mut progress = PullProgress::default();

        let pulled = loop {
            tokio::select! {
                pulled = &mut pull => break pulled,
                () = progress_tx.closed() => return,
                () = tokio::time::sleep(PROGRESS_PERIOD) => {}
            }

            // Only containerd reports progress. With other runtimes the pull continues without it.
            let Ok(downloads) = active_downloads(self.runtime.channel()).await else { continue };
            progress.update(downloads);

            let Download { bytes_done, bytes_total } = progress.totals();
            let reply = pb::PullImageReply { bytes_done, bytes_total, id: String::new() };
            if progress_tx.send(Ok(reply)).await.is_err() {
                return;
            }
        };

        let final_reply = match pulled {
            Ok(id) => {
                tracing::info!(image = params.image, "image pulled");
                Ok(pb::PullImageReply { id, ..Default::default() })
            }
            // The error comes from the registry, so it is not an internal error.
            Err(error) => Err(Status::failed_precondition(error.message)),
        };

        // The client may have disconnected.
        drop(progress_tx.send(final_reply).await);
    }
}

#[tonic::async_trait]
impl Images for ImageService {
    type PullStream = Pin<Box<dyn Stream<Item = Result<pb::PullImageReply, Status>> + Send>>;

    async fn list(
        &self,
        _: Request<pb::ListImagesRequest>,
    ) -> Result<Response<pb::ListImagesReply>, Status> {
        let images = self.runtime.images().await.map_err(runtime_error_to_status)?;
        let images = images.into_iter().map(|image| pb::list_images_reply::Image {
            id: image.id,
            names: image.names,
            bytes: image.bytes,
        });
        Ok(Response::new(pb::ListImagesReply { images: images.collect() }))
    }

    async fn load(
        &self,
        request: Request<Streaming<pb::LoadImageInput>>,
    ) -> Result<Response<pb::LoadImageReply>, Status> {
        let images = self.receive_archive(request.into_inner()).await?;
        tracing::info!(images = images.join(" "), "images loaded");
        Ok(Response::new(pb::LoadImageReply { images }))
    }

    async fn pull(
        &self,
        request: Request<pb::PullImageRequest>,
    ) -> Result<Response<Self::PullStream>, Status> {
        let params = request.into_inner();
        if !is_valid_reference(&params.image) {
            let message = format!("{:?} is not a valid image reference", params.image);
            return Err(Status::invalid_argument(message));
        }

        if PushedImage::has_host(&params.image) {
            let message = "a node fetches a pushed image only for a pod. Run a pod with it";
            return Err(Status::invalid_argument(message));
        }

        let (progress_tx, progress_rx) = mpsc::channel(PROGRESS_QUEUE_SIZE);
        self.ctx.tasks.spawn(self.clone().pull_with_progress(params, progress_tx));
        Ok(Response::new(Box::pin(ReceiverStream::new(progress_rx))))
    }

    async fn remove(
        &self,
        request: Request<pb::RemoveImageRequest>,
    ) -> Result<Response<pb::RemoveImageReply>, Status> {
        let params = request.into_inner();
        let Some(image) =
            self.runtime.image(&params.image).await.map_err(runtime_error_to_status)?
        else {
            return Ok(Response::new(pb::RemoveImageReply::default()));
        };

        let used = gc::images_in_use(&self.runtime).await.map_err(runtime_error_to_status)?;
        if !params.force && gc::is_in_use(&image, &used) {
            let message = format!("image {:?} is in use by containers", params.image);
            return Err(Status::failed_precondition(message));
        }

        self.runtime.remove_image(&image.id).await.map_err(runtime_error_to_status)?;
        tracing::info!(image = params.image, "image removed");
        Ok(Response::new(pb::RemoveImageReply { id: image.id, names: image.names }))
    }
}

/// The progress of one or more downloads.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
struct Download {
    bytes_done: u64,
    bytes_total: u64,
}

/// Returns containerd's active layer downloads, by name.
async fn active_downloads(channel: &Channel) -> Result<BTreeMap<String, Download>, Status> {
    let params = with_namespace_and_timeout(containerd::ListStatusesRequest::default(), None);
    let reply = ContentClient::new(channel.clone()).list_statuses(params).await?.into_inner();
    let bytes = |number: i64| u64::try_from(number).unwrap_or(0);
    let layers = reply.statuses.into_iter().filter(|status| status.r#ref.starts_with("layer-"));
    let downloads = layers.map(|layer| {
        (layer.r#ref, Download { bytes_done: bytes(layer.offset), bytes_total: bytes(layer.total) })
    });
    Ok(downloads.collect_map())
}

/// The progress of each layer seen since a pull began. Layers of concurrent pulls are included,
/// because containerd does not say which pull they belong to.
#[derive(Debug, Default)]
struct PullProgress(BTreeMap<String, Download>);

impl PullProgress {
    fn update(&mut self, downloads: BTreeMap<String, Download>) {
        // A layer that is no longer listed has finished downloading.
        for layer in self.0.values_mut() {
            layer.bytes_done = layer.bytes_total;
        }
        self.0.extend(downloads);
    }

    /// Returns the sum over all layers.
    fn totals(&self) -> Download {
        Download {
            bytes_done: self.0.values().map(|layer| layer.bytes_done).sum(),
            bytes_total: self.0.values().map(|layer| layer.bytes_total).sum(),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn unlisted_layer_counts_as_complete() {
        let download = |bytes_done, bytes_total| Download { bytes_done, bytes_total };
        let mut progress = PullProgress::default();

        progress.update([("a".into(), download(1, 10)), ("b".into(), download(2, 20))].into());
        assert_eq!(progress.totals(), download(3, 30));
        progress.update([("b".into(), download(5, 20)), ("c".into(), download(0, 5))].into());
        assert_eq!(progress.totals(), download(15, 35));
        progress.update(BTreeMap::new());
        assert_eq!(progress.totals(), download(35, 35));
    }
}
