//! The gRPC `Volumes` service, through which the volume controller snapshots, fills, moves and
//! backs up this node's local volumes.

use std::sync::Arc;

use bytes::Bytes;
use client::Cache;
use daemon::Context;
use futures::{StreamExt as _, TryStreamExt as _};
use k8s_openapi::api::core::v1::Pod;
use local_storage::tools::{Comparison, RestoreOptions, Tool};
use local_storage::{Contents, Meetings, Rendezvous, Source, TemporarySnapshot, VolumeStore};
use tokio::io::DuplexStream;
use tokio_util::io::{ReaderStream, StreamReader};
use tonic::{Request, Response, Status, Streaming};
use wire::apiserver as pb;
use wire::apiserver::transfer_input::Input;
use wire::apiserver::transfer_start::Kind;
use wire::apiserver::volume_source::Source as Subject;
use wire::apiserver::volumes_server::{Volumes, VolumesServer};

use super::idle_timeout::MessageStream;
use crate::pod::uid;
use crate::runtime::Runtime;
use crate::volumes::backup_hooks::{self, Phase};

/// The largest message of a transfer.
const CHUNK_BYTES: usize = 256 << 10;

type Reply<T> = Result<Response<T>, Status>;

/// Implements the `Volumes` service for one node.
#[derive(Clone, Debug)]
pub struct VolumeService {
    pub(crate) store: Arc<VolumeStore>,
    pub(crate) runtime: Runtime,
    /// The cache of this node's pods.
    pub(crate) cache: Cache,
    pub(crate) meetings: Arc<Meetings>,
    pub(crate) ctx: Context,
}

/// What a transfer reads or writes. The fields are dropped in this order, which blocks.
struct TransferData {
    contents: Contents,
    _snapshot: Option<TemporarySnapshot>,
    restore_options: RestoreOptions,
}

/// Ends the waiting of a capture whose caller is gone.
struct ReleaseOnDrop(Arc<Rendezvous>);

impl Drop for ReleaseOnDrop {
    fn drop(&mut self) {
        self.0.allow(pb::CaptureStage::Released);
    }
}

impl VolumeService {
    /// Wraps the service in a gRPC server.
    #[must_use]
    pub fn server(self) -> VolumesServer<Self> {
        VolumesServer::new(self)
    }

    /// Runs a blocking `change`, and replies with the volume's new state.
    async fn change(
        &self,
        request: pb::VolumeRequest,
        change: impl FnOnce(&VolumeStore, &pb::LocalVolume, &str) -> Result<(), local_storage::Error>
        + Send
        + 'static,
    ) -> Reply<pb::VolumeState> {
        let volume = request.volume.unwrap_or_default();
        let state = self.store.run(move |store| {
            change(store, &volume, &request.operation)?;
            store.inspect(&volume)
        });
        Ok(Response::new(state.await?))
    }

    async fn open(&self, start: &pb::TransferStart) -> Result<TransferData, Status> {
        let kind = start.kind();
        let volume = match start.subject.clone().and_then(|subject| subject.source) {
            Some(Subject::Volume(volume)) => volume,
            Some(Subject::SnapshotId(id)) if matches!(kind, Kind::SendFiles | Kind::BackUp) => {
                let contents = self.store.run(move |store| store.open_snapshot(&id)).await?;
                return Ok(TransferData {
                    contents,
                    _snapshot: None,
                    restore_options: RestoreOptions::default(),
                });
            }
            _ => return Err(Status::invalid_argument("the transfer names no volume")),
        };

        Ok(self.store.run(move |store| open_volume(store, &volume, kind)).await?)
    }

    async fn capture_between_hooks(
        &self,
        request: pb::CaptureRequest,
        rendezvous: Arc<Rendezvous>,
    ) -> Result<Vec<pb::CapturedVolume>, Status> {
        let volumes = request.volumes.iter().chain(&request.live_volumes);
        let users = Vec::from_iter(volumes.flat_map(|volume| self.store.users(&volume.id)));
        let mut pods = self.cache.list::<Pod>();
        pods.retain(|pod| users.iter().any(|user| user == uid(pod)));

        let started_millis = self.ctx.clock.now().as_millisecond();
        let capture = move |store: &Arc<VolumeStore>| {
            let live = request.live_volumes.iter().map(|volume| pb::CapturedVolume {
                volume_id: volume.id.clone(),
                identity: store.inspect(volume).unwrap_or_default().identity,
                captured_millis: started_millis,
                ..Default::default()
            });
            Ok(Vec::from_iter(store.capture(&request.volumes, &rendezvous).into_iter().chain(live)))
        };

        // The post hooks undo the pre hooks, so they run whatever has failed.
        let captured = match backup_hooks::run(&self.runtime, &pods, Phase::Pre).await {
            Ok(()) => Ok(self.store.run(capture).await),
            Err(error) => Err(error),
        };
        let post = backup_hooks::run(&self.runtime, &pods, Phase::Post).await;

        // A shutdown ends the copy, and the next start deletes the snapshots. The caller can try again.
        if self.ctx.shutdown.is_cancelled() {
            return Err(local_storage::Error::Interrupted.into());
        }

        let hook_failed = |error| Status::failed_precondition(format!("{error:#}"));
        let captured = captured.map_err(hook_failed)??;
        if let Err(error) = post {
            self.delete_captured(captured).await;
            return Err(hook_failed(error));
        }
        Ok(captured)
    }

    async fn delete_captured(&self, captured: Vec<pb::CapturedVolume>) {
        for volume in captured.into_iter().filter(|volume| !volume.snapshot_id.is_empty()) {
            let _retried_by_the_next_capture =
                self.store.run(move |store| store.delete_snapshot(&volume.snapshot_id)).await;
        }
    }

    async fn close(&self, data: TransferData) {
        let _panicked = self.ctx.tasks.spawn_blocking(|| drop(data)).await;
    }

    /// Runs the tool until it exits, the caller disconnects, or the agent stops.
    async fn run_tool(
        &self,
        start: &pb::TransferStart,
        TransferData { contents, restore_options, .. }: &TransferData,
        input: Streaming<pb::TransferInput>,
        output: DuplexStream,
    ) -> Result<(), local_storage::Error> {
        let password = &start.restic_password;
        let tool = match start.kind() {
            Kind::SendFiles | Kind::SendStorage => Tool::rsync_sender(contents),
            Kind::ReceiveStorage => Tool::rsync_receiver(contents, Comparison::Quick),
            Kind::ReceiveFiles | Kind::VerifyStorage => {
                Tool::rsync_receiver(contents, Comparison::Checksum)
            }
            Kind::BackUp | Kind::BackUpLive => Tool::restic_backup(password, contents),
            Kind::Restore => {
                Tool::restic_restore(password, &start.restic_snapshot, contents, restore_options)
            }
        };

        let input = input.map_err(std::io::Error::other).map_ok(|message| match message.input {
            Some(Input::Data(data)) => data,
            _ => Bytes::new(),
        });
        tool.run(&self.store.scratch_dir(), tokio::io::join(StreamReader::new(input), output))
            .await?;

        // restic does not notice if what it reads is being deleted.
        match (start.kind(), start.subject.clone().and_then(|subject| subject.source)) {
            (Kind::BackUp, Some(Subject::SnapshotId(id))) => {
                self.store.run(move |store| store.open_snapshot(&id).map(drop)).await
            }
            (Kind::BackUpLive, Some(Subject::Volume(volume))) => {
                self.store.run(move |store| store.verify(&volume)).await
            }
            _ => Ok(()),
        }
    }
}

fn open_volume(
    store: &Arc<VolumeStore>,
    volume: &pb::LocalVolume,
    kind: Kind,
) -> Result<TransferData, local_storage::Error> {
    let mut snapshot = None;
    let contents = match kind {
        Kind::SendFiles | Kind::BackUp => {
            store.verify(volume)?;
            let taken = store.create_temporary_snapshot(&volume.id)?;
            store.open_snapshot(&snapshot.insert(taken).id)?
        }
        Kind::BackUpLive => {
            store.verify(volume).and_then(|()| store.open_live_files(&volume.id))?
        }
        Kind::SendStorage => store.verify(volume).and_then(|()| store.open_storage(&volume.id))?,
        Kind::ReceiveStorage | Kind::VerifyStorage => store.open_prepared_storage(&volume.id)?,
        Kind::ReceiveFiles | Kind::Restore => store.open_prepared_files(&volume.id)?,
    };

    let restore_options = (kind == Kind::Restore).then(|| RestoreOptions::prepare(&contents));
    let restore_options = restore_options.transpose()?.unwrap_or_default();
    Ok(TransferData { contents, _snapshot: snapshot, restore_options })
}

fn is_selected(request: &pb::TrashRequest, volume: &pb::TrashedVolume) -> bool {
    (request.namespace.is_empty() || request.namespace == volume.namespace)
        && (request.claim.is_empty() || request.claim == volume.claim)
}

#[tonic::async_trait]
impl Volumes for VolumeService {
    type TransferStream = MessageStream<pb::TransferOutput>;

    async fn get_capacity(
        &self,
        request: Request<pb::GetVolumeCapacityRequest>,
    ) -> Reply<pb::GetVolumeCapacityReply> {
        let root = request.into_inner().root;
        let bytes = self.store.run(move |store| store.available_bytes(&root)).await?;
        Ok(Response::new(pb::GetVolumeCapacityReply { available_bytes: bytes.cast_signed() }))
    }

    async fn inspect(&self, request: Request<pb::VolumeRequest>) -> Reply<pb::VolumeState> {
        self.change(request.into_inner(), |_, _, _| Ok(())).await
    }

    async fn prepare(&self, request: Request<pb::PrepareVolumeRequest>) -> Reply<pb::VolumeState> {
        let pb::PrepareVolumeRequest { node, volume, operation, source } = request.into_inner();
        self.change(pb::VolumeRequest { node, volume, operation }, |store, volume, operation| {
            let source = match source.and_then(|source| source.source) {
                Some(Subject::Volume(origin)) => {
                    store.verify(&origin).map(|()| Some(Source::Volume(origin.id)))?
                }
                Some(Subject::SnapshotId(id)) => Some(Source::Snapshot(id)),
                None => None,
            };
            store.prepare(volume, operation, source.as_ref())
        })
        .await
    }

    async fn finish(&self, request: Request<pb::VolumeRequest>) -> Reply<pb::VolumeState> {
        self.change(request.into_inner(), |store, volume, operation| {
            store.finish(&volume.id, operation)
        })
        .await
    }

    async fn seal(&self, request: Request<pb::VolumeRequest>) -> Reply<pb::VolumeState> {
        self.change(request.into_inner(), |store, volume, operation| store.seal(volume, operation))
            .await
    }

    async fn unseal(&self, request: Request<pb::VolumeRequest>) -> Reply<pb::VolumeState> {
        self.change(request.into_inner(), |store, volume, operation| {
            store.unseal(&volume.id, operation)
        })
        .await
    }

    async fn discard(&self, request: Request<pb::VolumeRequest>) -> Reply<pb::VolumeState> {
        self.change(request.into_inner(), |store, volume, operation| {
            store.discard(&volume.id, operation)
        })
        .await
    }

    async fn create_snapshot(
        &self,
        request: Request<pb::VolumeSnapshotRequest>,
    ) -> Reply<pb::VolumeSnapshotReply> {
        let pb::VolumeSnapshotRequest { snapshot_id, volume, .. } = request.into_inner();
        let volume = volume.unwrap_or_default();
        let created = self.store.run(move |store| {
            store.verify(&volume)?;
            store.create_snapshot(&volume.id, &snapshot_id)
        });

        let info = created.await?;
        let capacity_bytes = info.capacity_bytes.cast_signed();
        Ok(Response::new(pb::VolumeSnapshotReply {
            created_seconds: info.created_seconds,
            capacity_bytes,
        }))
    }

    async fn delete_snapshot(
        &self,
        request: Request<pb::VolumeSnapshotRequest>,
    ) -> Reply<pb::VolumeSnapshotReply> {
        let id = request.into_inner().snapshot_id;
        self.store.run(move |store| store.delete_snapshot(&id)).await?;
        Ok(Response::new(pb::VolumeSnapshotReply::default()))
    }

    async fn capture(&self, request: Request<pb::CaptureRequest>) -> Reply<pb::CaptureReply> {
        // A task of its own runs the post hooks and cleans up, even if the caller disconnects.
        let (sender, receiver) = tokio::sync::oneshot::channel();
        let service = self.clone();
        let rendezvous = self.meetings.join(&request.get_ref().rendezvous);
        let _caller = ReleaseOnDrop(rendezvous.clone());
        self.ctx.tasks.spawn(async move {
            let result = service.capture_between_hooks(request.into_inner(), rendezvous).await;
            if let Err(Ok(unwanted)) = sender.send(result) {
                service.delete_captured(unwanted).await;
            }
        });

        let volumes = receiver.await.map_err(|_| local_storage::Error::Interrupted)??;
        Ok(Response::new(pb::CaptureReply { volumes }))
    }

    async fn advance_capture(
        &self,
        request: Request<pb::AdvanceCaptureRequest>,
    ) -> Reply<pb::AdvanceCaptureReply> {
        let stage = request.get_ref().stage();
        let rendezvous = self.meetings.join(&request.get_ref().rendezvous);
        rendezvous.allow(stage);
        rendezvous.wait_for(stage.min(pb::CaptureStage::Paused)).await;
        Ok(Response::new(pb::AdvanceCaptureReply {}))
    }

    async fn list_copies(
        &self,
        request: Request<pb::ListCopiesRequest>,
    ) -> Reply<pb::ListCopiesReply> {
        let pb::ListCopiesRequest { namespace, roots, .. } = request.into_inner();
        let namespace = Some(namespace).filter(|name| !name.is_empty());
        let roots = Vec::from_iter(roots.into_iter().map(Into::into));

        let copies = self.store.run(move |store| store.list_copies(namespace.as_deref(), &roots));
        Ok(Response::new(pb::ListCopiesReply { copies: copies.await? }))
    }

    async fn replace(&self, request: Request<pb::ReplaceVolumeRequest>) -> Reply<pb::VolumeState> {
        let request = request.into_inner();
        let subject = pb::VolumeRequest { volume: request.volume.clone(), ..Default::default() };
        self.change(subject, move |store, _, _| store.replace(&request)).await
    }

    async fn list_trash(&self, request: Request<pb::TrashRequest>) -> Reply<pb::TrashReply> {
        let mut volumes = self.store.run(|store| Ok(store.trash.list())).await?;
        volumes.retain(|volume| is_selected(request.get_ref(), volume));
        Ok(Response::new(pb::TrashReply { volumes }))
    }

    async fn empty_trash(&self, request: Request<pb::TrashRequest>) -> Reply<pb::TrashReply> {
        let request = request.into_inner();
        let emptied =
            self.store.run(move |store| store.trash.empty(|entry| is_selected(&request, entry)));
        Ok(Response::new(pb::TrashReply { volumes: emptied.await? }))
    }

    async fn transfer(
        &self,
        request: Request<Streaming<pb::TransferInput>>,
    ) -> Reply<Self::TransferStream> {
        let mut input = request.into_inner();
        let Some(Input::Start(start)) = input.message().await?.and_then(|first| first.input) else {
            return Err(Status::invalid_argument("the first message must be a start message"));
        };

        // A task of its own runs the post hooks and cleans up, even if the caller disconnects.
        let (opened_tx, opened_rx) = tokio::sync::oneshot::channel();
        let (mut result_tx, result_rx) = tokio::sync::oneshot::channel();
        let (tool_output, output) = tokio::io::duplex(CHUNK_BYTES);
        let service = self.clone();
        self.ctx.tasks.spawn(async move {
            let data = match service.open(&start).await {
                Ok(data) => data,
                Err(status) => return drop(opened_tx.send(Err(status))),
            };

            let _caller_is_gone = opened_tx.send(Ok(()));
            let result = tokio::select! {
                result = service.run_tool(&start, &data, input, tool_output) => result,
                () = result_tx.closed() => Err(local_storage::Error::Interrupted),
                () = service.ctx.shutdown.cancelled() => Err(local_storage::Error::Interrupted),
            };
            service.close(data).await;
            let _caller_is_gone = result_tx.send(result);
        });
        opened_rx.await.map_err(|_| local_storage::Error::Interrupted)??;

        let data = ReaderStream::with_capacity(output, CHUNK_BYTES);
        let data = data.map_ok(|data| pb::TransferOutput { data }).map_err(Status::from);

        // An empty last message tells success from a stream that was cut off.
        let end = futures::stream::once(async {
            result_rx.await.unwrap_or(Err(local_storage::Error::Interrupted))?;
            Ok(pb::TransferOutput::default())
        });
        Ok(Response::new(Box::pin(data.chain(end))))
    }
}
