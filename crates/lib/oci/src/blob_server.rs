//! The gRPC service `Blobs`, on a directory. A node keeps the layers of the cluster's registry in
//! one, and an API server the files of a cluster upgrade.

mod files;
mod scrub;

use std::io::{self, ErrorKind, Write as _};
use std::path::PathBuf;
use std::sync::{Arc, LazyLock};
use std::time::{Duration, SystemTime};

use bytes::Bytes;
use daemon::Context;
use daemon::KeyedMutex;
use flate2::write::GzDecoder;
use futures::StreamExt as _;
use futures::stream::BoxStream;
use tokio::sync::{Semaphore, mpsc};
use tonic::{Request, Response, Status, Streaming};
use wire::apiserver as pb;
use wire::apiserver::blobs_server::Blobs;
use wire::apiserver::write_blob_input::Input;

pub use files::SpaceCheck;
use files::{BlobError, BlobStores, Upload};

/// How many parts of an upload may wait for the disk.
const UPLOAD_QUEUE_SIZE: usize = 4;

/// A second writer of an upload could change it after it was verified.
static UPLOAD_LOCKS: LazyLock<KeyedMutex> = LazyLock::new(KeyedMutex::default);

/// Each upload holds a thread, however slow its client is.
static UPLOAD_SLOTS: Semaphore = Semaphore::const_new(128);

type ResponseStream<T> = BoxStream<'static, Result<T, Status>>;

/// Implements the service. It authorizes nothing.
#[derive(Debug, Clone)]
pub struct BlobServer {
    stores: Arc<BlobStores>,
    ctx: Context,
}

impl From<BlobError> for Status {
    fn from(error: BlobError) -> Self {
        let message = error.to_string();
        match error {
            BlobError::InvalidKey | BlobError::WrongDigest(_) => Self::invalid_argument(message),
            BlobError::WrongOffset(_) => Self::out_of_range(message),
            BlobError::Damaged => Self::data_loss(message),
            BlobError::Io(error) => match error.kind() {
                ErrorKind::NotFound => Self::not_found("no such blob or upload"),
                ErrorKind::QuotaExceeded | ErrorKind::StorageFull => {
                    Self::resource_exhausted(message)
                }
                _ => Self::internal(message),
            },
        }
    }
}

impl BlobServer {
    /// Serves the stores in `dir`, which the first upload creates.
    #[must_use]
    pub fn new(dir: PathBuf, check_space: SpaceCheck, ctx: &Context) -> Self {
        Self { stores: Arc::new(BlobStores::new(dir, check_space)), ctx: ctx.clone() }
    }

    /// Runs file system calls on another thread.
    async fn blocking<T: Send + 'static>(
        &self,
        work: impl FnOnce(&BlobStores, SystemTime) -> Result<T, BlobError> + Send + 'static,
    ) -> Result<T, Status> {
        let stores = self.stores.clone();
        let now = self.ctx.clock.now().into();
        let done = self.ctx.tasks.spawn_blocking(move || work(&stores, now)).await;
        Ok(done.map_err(|error| Status::internal(error.to_string()))??)
    }
}

/// Appends `parts` to an upload, up to a `None`. Fails if they end without one.
fn append(
    mut upload: &Upload,
    mut parts: mpsc::Receiver<Option<Bytes>>,
    is_gzip: bool,
) -> io::Result<()> {
    let mut decoder = is_gzip.then(|| GzDecoder::new(upload));
    while let Some(part) = parts.blocking_recv().ok_or(ErrorKind::UnexpectedEof)? {
        match &mut decoder {
            Some(decoder) => decoder.write_all(&part)?,
            None => upload.write_all(&part)?,
        }
    }
    decoder.map_or(Ok(()), |mut decoder| decoder.try_finish())
}

#[tonic::async_trait]
impl Blobs for BlobServer {
    type ReadStream = ResponseStream<pb::BlobChunk>;
    type ListStream = ResponseStream<pb::BlobInfo>;

    async fn stat(&self, request: Request<pb::BlobKey>) -> Result<Response<pb::BlobInfo>, Status> {
        let bytes = self.blocking(move |stores, now| stores.touch(request.get_ref(), now)).await?;
        Ok(Response::new(pb::BlobInfo { bytes, ..Default::default() }))
    }

    async fn read(
        &self,
        request: Request<pb::ReadBlobRequest>,
    ) -> Result<Response<Self::ReadStream>, Status> {
        let pb::ReadBlobRequest { key, offset, length } = request.into_inner();
        let key = key.unwrap_or_default();
        let reader = self.blocking(move |stores, _| stores.read(&key, offset, length)).await?;

        let chunks =
            futures::stream::try_unfold((self.clone(), reader), async |(service, mut reader)| {
                let (chunk, reader) = service
                    .blocking(move |stores, _| Ok((reader.next_chunk(stores)?, reader)))
                    .await?;
                Ok(chunk.map(|data| (pb::BlobChunk { data: data.into() }, (service, reader))))
            });
        Ok(Response::new(chunks.boxed()))
    }

    async fn write(
        &self,
        request: Request<Streaming<pb::WriteBlobInput>>,
    ) -> Result<Response<pb::BlobInfo>, Status> {
        let mut input = request.into_inner();
        let Some(Input::Options(options)) =
            input.message().await?.and_then(|message| message.input)
        else {
            return Err(Status::invalid_argument("the first message must have the options"));
        };
        let slot = UPLOAD_SLOTS
            .try_acquire()
            .or(Err(Status::unavailable("too many uploads are running")))?;
        let guard = UPLOAD_LOCKS.lock(options.key.as_ref().map_or("", |key| &key.name)).await;

        let (sender, parts) = mpsc::channel(UPLOAD_QUEUE_SIZE);
        let receive = async move {
            while let Ok(Some(message)) = input.message().await {
                let part =
                    if let Some(Input::Data(data)) = message.input { Some(data) } else { None };
                if sender.send(part).await.is_err() {
                    break;
                }
            }
            drop(sender);
            std::future::pending().await
        };

        let clock = self.ctx.clock.clone();
        let store = self.blocking(move |stores, now| {
            let _held = (slot, guard);
            let upload = stores.open_upload(&options, now)?;
            append(&upload, parts, options.gzip).inspect_err(|error| {
                // The client can resume an interrupted upload only if it has learnt its ID.
                if options.create || error.kind() != ErrorKind::UnexpectedEof {
                    upload.discard();
                }
            })?;

            if !options.commit_digest.is_empty() {
                let digest = options.commit_digest.parse().map_err(|_| BlobError::InvalidKey)?;
                stores.commit(&upload, &digest, clock.now().into())?;
            }
            Ok(upload.size()?)
        });

        tokio::select! {
            bytes = store => Ok(Response::new(pb::BlobInfo { bytes: bytes?, ..Default::default() })),
            never = receive => never,
        }
    }

    async fn delete(
        &self,
        request: Request<pb::DeleteBlobRequest>,
    ) -> Result<Response<pb::DeleteBlobReply>, Status> {
        let pb::DeleteBlobRequest { key, min_idle_seconds } = request.into_inner();
        let key = key.unwrap_or_default();
        let min_idle = Duration::from_secs(min_idle_seconds);

        // An upload that is deleted while it is open would take space outside the quota.
        let _guard = UPLOAD_LOCKS.lock(&key.name).await;
        let is_deleted =
            self.blocking(move |stores, now| stores.delete(&key, min_idle, now)).await?;
        Ok(Response::new(pb::DeleteBlobReply { is_deleted }))
    }

    async fn list(&self, _: Request<pb::BlobKey>) -> Result<Response<Self::ListStream>, Status> {
        let blobs = self.blocking(BlobStores::list).await?;
        Ok(Response::new(futures::stream::iter(blobs).map(Ok).boxed()))
    }
}
