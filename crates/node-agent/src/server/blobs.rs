//! The gRPC services `Blobs` and `ImageCache`, through which images travel to other nodes.

use std::io;
use std::path::{Path, PathBuf};
use std::sync::Arc;

use daemon::Context;
use futures::stream::BoxStream;
use futures::{StreamExt as _, TryStreamExt as _};
use oci::blob_server::BlobServer;
use tonic::service::Routes;
use tonic::{Request, Response, Status};
use wire::apiserver as pb;
use wire::apiserver::blobs_server::BlobsServer;
use wire::apiserver::image_cache_server::{ImageCache, ImageCacheServer};

use crate::images::puller::ImagePuller;

type ResponseStream<T> = BoxStream<'static, Result<T, Status>>;

/// Implements `ImageCache`, and holds the implementation of `Blobs`.
#[derive(Clone)]
pub struct BlobService {
    pub(crate) registry: BlobServer,
    puller: Arc<ImagePuller>,
}

impl std::fmt::Debug for BlobService {
    fn fmt(&self, formatter: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        formatter.debug_struct("BlobService").finish_non_exhaustive()
    }
}

impl BlobService {
    /// Keeps the registry's blobs in `dir`.
    pub(crate) fn new(dir: PathBuf, puller: Arc<ImagePuller>, ctx: &Context) -> Self {
        let check_space = |dir: &Path, bytes| {
            local_storage::check_free_space(dir, bytes).map_err(io::Error::other)
        };
        Self { registry: BlobServer::new(dir, check_space, ctx), puller }
    }

    /// Adds both services to an in-process server.
    #[must_use]
    pub fn add_to(self, routes: Routes) -> Routes {
        let blobs = BlobsServer::new(self.registry.clone());
        routes.add_service(blobs).add_service(ImageCacheServer::new(self))
    }
}

#[tonic::async_trait]
impl ImageCache for BlobService {
    type ReadStream = ResponseStream<pb::BlobChunk>;

    async fn find(
        &self,
        request: Request<pb::FindImageRequest>,
    ) -> Result<Response<pb::ImageLocation>, Status> {
        let pb::FindImageRequest { image, wait } = request.into_inner();
        if wait {
            self.puller.wait_for_pull(&image).await;
        }

        let found = self.puller.find_for_peer(&image).await;
        let (image, root) = found.map_err(|error| Status::not_found(format!("{error:#}")))?;
        Ok(Response::new(pb::ImageLocation {
            media_type: root.media_type,
            digest: root.digest.to_string(),
            bytes: root.size,
            image_id: image.id,
            ..Default::default()
        }))
    }

    async fn read(
        &self,
        request: Request<pb::ReadImageRequest>,
    ) -> Result<Response<Self::ReadStream>, Status> {
        let chunks = self.puller.read_for_peer(request.get_ref()).await;
        let chunks = chunks.map_err(|error| Status::permission_denied(format!("{error:#}")))?;
        Ok(Response::new(chunks.map_ok(|data| pb::BlobChunk { data }).boxed()))
    }
}
