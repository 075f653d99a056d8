//! The images of this node as people see and change them: listed, brought in by an archive or from a registry, removed.

use std::collections::BTreeMap;
use std::path::PathBuf;
use std::pin::Pin;
use std::time::Duration;

use containerd_client::services::v1 as containerd;
use containerd_client::services::v1::content_client::ContentClient;
use daemon::Context;
use futures::Stream;
use tokio::io::AsyncWriteExt as _;
use tokio::sync::mpsc;
use tokio_stream::wrappers::ReceiverStream;
use tonic::transport::Channel;
use tonic::{Request, Response, Status, Streaming};
use wire::apiserver as pb;
use wire::apiserver::images_server::{Images, ImagesServer};

use crate::images::gc;
use crate::images::import::{Archive, import, is_name, namespaced};
use crate::runtime::Runtime;
use crate::server::failed;

/// How often a pull says how far it is.
const PROGRESS_PERIOD: Duration = Duration::from_millis(200);
const MESSAGES_QUEUED: usize = 4;

/// The images of one runtime. Clones share it.
#[derive(Clone, Debug)]
pub struct ImageService {
    runtime: Runtime,
    ctx: Context,
    scratch: PathBuf,
}

impl ImageService {
    /// The images of `runtime`; `scratch` is a directory for archives on their way.
    #[must_use]
    pub fn new(runtime: Runtime, ctx: Context, scratch: PathBuf) -> Self {
        Self { runtime, ctx, scratch }
    }

    /// As a gRPC service.
    #[must_use]
    pub fn server(self) -> ImagesServer<Self> {
        ImagesServer::new(self)
    }

    /// Receives an archive into a file, since it may be larger than memory, and imports it.
    async fn receive(
        &self,
        mut input: Streaming<pb::LoadImageInput>,
    ) -> Result<Vec<String>, Status> {
        let broken = |e: std::io::Error| Status::internal(format!("keep the archive: {e}"));
        std::fs::create_dir_all(&self.scratch).map_err(broken)?;
        let path = self.scratch.join(format!("image-{:016x}.tar", rand::random::<u64>()));
        let mut options = tokio::fs::OpenOptions::new();
        let open = options.read(true).write(true).create_new(true).open(&path).await;
        let mut file = open.map_err(broken)?;
        // Nobody else needs its name, and so it is gone whatever happens.
        std::fs::remove_file(&path).map_err(broken)?;
        while let Some(message) = input.message().await? {
            if let Some(pb::load_image_input::Input::Data(data)) = message.input {
                file.write_all(&data).await.map_err(broken)?;
            }
        }
        file.flush().await.map_err(broken)?;
        let file = file.into_std().await;
        let read = self.ctx.tasks.blocking(move || Archive::open(file));
        let archive = read.await.map_err(|e| Status::internal(e.to_string()))?;
        let archive = archive.map_err(|e| Status::invalid_argument(format!("{e:#}")))?;
        let imported = import(self.runtime.channel(), &archive).await;
        imported.map_err(|e| Status::internal(format!("{e:#}")))
    }

    /// Pulls an image while `send` hears of it. Whoever leaves ends the pull.
    async fn fetch(
        self,
        ask: pb::PullImageRequest,
        send: mpsc::Sender<Result<pb::PullImageReply, Status>>,
    ) {
        let login = (!ask.username.is_empty()).then_some((ask.username, ask.password));
        let mut pull = std::pin::pin!(self.runtime.pull(&ask.image, login));
        let mut layers = Layers::default();
        let pulled = loop {
            tokio::select! {
                pulled = &mut pull => break pulled,
                () = send.closed() => return,
                () = tokio::time::sleep(PROGRESS_PERIOD) => {}
            }
            // Runtimes other than containerd do not tell; the image comes all the same.
            let Ok(coming) = coming(self.runtime.channel()).await else { continue };
            layers.see(coming);
            let (bytes_done, bytes_total) = layers.sum();
            let reply = pb::PullImageReply { bytes_done, bytes_total, id: String::new() };
            if send.send(Ok(reply)).await.is_err() {
                return;
            }
        };
        let last = match pulled {
            Ok(id) => {
                tracing::info!(image = ask.image, "image pulled");
                Ok(pb::PullImageReply { id, ..Default::default() })
            }
            // The registry's word on what was asked for, and no fault of ours.
            Err(error) => Err(Status::failed_precondition(error.message)),
        };
        // Whoever has gone needs no answer.
        drop(send.send(last).await);
    }
}

#[tonic::async_trait]
impl Images for ImageService {
    type PullStream = Pin<Box<dyn Stream<Item = Result<pb::PullImageReply, Status>> + Send>>;

    async fn list(
        &self,
        _: Request<pb::ListImagesRequest>,
    ) -> Result<Response<pb::ListImagesReply>, Status> {
        let images = self.runtime.images().await.map_err(failed)?;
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
        let images = self.receive(request.into_inner()).await?;
        tracing::info!(images = images.join(" "), "images loaded");
        Ok(Response::new(pb::LoadImageReply { images }))
    }

    async fn pull(
        &self,
        request: Request<pb::PullImageRequest>,
    ) -> Result<Response<Self::PullStream>, Status> {
        let ask = request.into_inner();
        if !is_name(&ask.image) {
            let text = format!("{:?} is no name of an image", ask.image);
            return Err(Status::invalid_argument(text));
        }
        let (send, receive) = mpsc::channel(MESSAGES_QUEUED);
        self.ctx.tasks.job(self.clone().fetch(ask, send));
        Ok(Response::new(Box::pin(ReceiverStream::new(receive))))
    }

    async fn remove(
        &self,
        request: Request<pb::RemoveImageRequest>,
    ) -> Result<Response<pb::RemoveImageReply>, Status> {
        let ask = request.into_inner();
        let Some(image) = self.runtime.image(&ask.image).await.map_err(failed)? else {
            return Ok(Response::new(pb::RemoveImageReply::default()));
        };
        let used = gc::used(&self.runtime).await.map_err(failed)?;
        if !ask.force && gc::is_among(&image, &used) {
            let text = format!("containers use image {:?}", ask.image);
            return Err(Status::failed_precondition(text));
        }
        self.runtime.remove_image(&image.id).await.map_err(failed)?;
        tracing::info!(image = ask.image, "image removed");
        Ok(Response::new(pb::RemoveImageReply { id: image.id, names: image.names }))
    }
}

/// What containerd receives at the moment: name, bytes that are there, bytes in all.
async fn coming(channel: &Channel) -> Result<Vec<(String, u64, u64)>, Status> {
    let ask = namespaced(containerd::ListStatusesRequest::default(), None);
    let reply = ContentClient::new(channel.clone()).list_statuses(ask).await?.into_inner();
    let bytes = |number: i64| u64::try_from(number).unwrap_or(0);
    let all = reply.statuses.into_iter().map(|s| (s.r#ref, bytes(s.offset), bytes(s.total)));
    Ok(all.filter(|(name, _, _)| name.starts_with("layer-")).collect())
}

/// The layers that came since a pull began. Those of another pull at the same time are counted as well: containerd does
/// not say whose they are.
#[derive(Debug, Default)]
struct Layers(BTreeMap<String, (u64, u64)>);

impl Layers {
    fn see(&mut self, coming: Vec<(String, u64, u64)>) {
        // What comes no more is there.
        for (done, total) in self.0.values_mut() {
            *done = *total;
        }
        self.0.extend(coming.into_iter().map(|(name, done, total)| (name, (done, total))));
    }

    /// Bytes that are there, and bytes in all.
    fn sum(&self) -> (u64, u64) {
        self.0.values().fold((0, 0), |(done, total), layer| (done + layer.0, total + layer.1))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_layer_that_comes_no_more_is_there() {
        let mut layers = Layers::default();
        layers.see(vec![("a".into(), 1, 10), ("b".into(), 2, 20)]);
        assert_eq!(layers.sum(), (3, 30));
        layers.see(vec![("b".into(), 5, 20), ("c".into(), 0, 5)]);
        assert_eq!(layers.sum(), (15, 35));
        layers.see(Vec::new());
        assert_eq!(layers.sum(), (35, 35));
    }
}
