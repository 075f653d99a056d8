//! The gRPC `Containers` service, which inspects mounted images and copies files to and from
//! running containers. It runs nothing in the container.

use std::fs::File;
use std::io::{self, ErrorKind};
use std::os::unix::fs::MetadataExt as _;
use std::path::Path;
use std::time::Duration;

use daemon::Clock;
use daemon::keyed_limiter::Limits;
use file_transfer::{Mounts, Owners, Receiver, descriptor_path};
use futures::StreamExt as _;
use local_storage::Pause;
use nix::sys::statfs::{TMPFS_MAGIC, fstatfs};
use rustix::thread::CapabilitySet;
use tokio::runtime::Handle;
use tokio::sync::{mpsc, oneshot};
use tokio_stream::wrappers::ReceiverStream;
use tokio_util::sync::CancellationToken;
use tonic::{Request, Response, Status, Streaming};
use wire::apiserver as pb;
use wire::apiserver::containers_server::Containers;
use wire::apiserver::file_chunk::Chunk;
use wire::apiserver::write_files_input::Input;

use super::container_root::{ContainerProcess, RootDirectory};
use super::idle_timeout::MessageStream;
use super::{NodeService, STREAM_QUEUE_SIZE};
use crate::images::inspect;

/// Bounds the threads that access containers' files, by namespace.
pub(super) const FILE_ACCESS_LIMITS: Limits =
    Limits { running: 32, running_per_key: 4, waiting_per_key: 64, wait: Duration::from_secs(120) };

/// How long a client may neither send nor receive.
const STALL_TIMEOUT: Duration = Duration::from_secs(120);

/// How long a read may freeze its container.
const MAX_PAUSE: Duration = Duration::from_secs(30 * 60);

/// Lets a thread wait for the client.
struct ClientWaiter {
    runtime: Handle,
    shutdown: CancellationToken,
}

impl ClientWaiter {
    fn wait<T>(&self, exchange: impl Future<Output = T>) -> io::Result<T> {
        let limited = async { tokio::time::timeout(STALL_TIMEOUT, exchange).await };

        match self.runtime.block_on(self.shutdown.run_until_cancelled(limited)) {
            Some(result) => result.map_err(|_| io::Error::other("the transfer has stalled")),
            None => Err(io::Error::other("the node agent is stopping")),
        }
    }
}

impl NodeService {
    /// Runs blocking `work` on a thread of its own, because a tenant's volume can hang.
    pub(super) async fn access_files<T: Send + 'static>(
        &self,
        namespace: &str,
        work: impl FnOnce() -> io::Result<T> + Send + 'static,
    ) -> Result<T, Status> {
        let permit = self.file_access.acquire(namespace).await;
        let permit = permit.map_err(|error| Status::resource_exhausted(error.to_string()))?;

        let (result_tx, result_rx) = oneshot::channel();
        std::thread::Builder::new().name("container-files".to_owned()).spawn(move || {
            drop(result_tx.send(work()));
            drop(permit);
        })?;

        let result = self.ctx.shutdown.run_until_cancelled(result_rx).await.and_then(Result::ok);
        let result = result.ok_or_else(|| Status::aborted("the node agent is stopping"))?;
        result.map_err(|error| match error.kind() {
            ErrorKind::NotFound => Status::not_found(error.to_string()),
            _ => Status::failed_precondition(error.to_string()),
        })
    }

    /// Returns the ID of a running container. `NOT_FOUND` is reserved for paths.
    async fn container_id(&self, container: &pb::ContainerRef) -> Result<String, Status> {
        let pb::ContainerRef { namespace, pod, uid, container } = container.clone();
        let start = pb::exec_input::Start { namespace, pod, uid, container, ..Default::default() };

        let found = self.running_container(&start).await;
        Ok(found.map_err(|status| Status::failed_precondition(status.message()))?.id)
    }

    fn client_waiter(&self) -> ClientWaiter {
        ClientWaiter { runtime: Handle::current(), shutdown: self.ctx.shutdown.clone() }
    }
}

/// Opens a path of a container.
fn resolve(process: &ContainerProcess, path: &Path) -> io::Result<File> {
    if !path.is_absolute() {
        return Err(io::Error::other("the path in the container must be absolute"));
    }
    if !process.shares_namespace("user").map_err(io::Error::other)? {
        return Err(io::Error::other("the files of a pod with hostUsers: false cannot be copied"));
    }

    process.root().map_err(io::Error::other)?.resolve(path)
}

/// Leaves this thread only the capabilities over files. Others would let it exceed disk quotas.
fn drop_capabilities() -> io::Result<()> {
    let mut sets = rustix::thread::capabilities(None)?;
    sets.effective &= CapabilitySet::CHOWN
        | CapabilitySet::DAC_OVERRIDE
        | CapabilitySet::FOWNER
        | CapabilitySet::FSETID;
    Ok(rustix::thread::set_capabilities(None, sets)?)
}

fn read_files(
    process: &ContainerProcess,
    request: &pb::ReadFilesRequest,
    clock: &Clock,
    emit: &mut dyn FnMut(pb::FileChunk) -> io::Result<()>,
) -> io::Result<()> {
    let path = Path::new(&request.path);
    let (parent, name) = path.parent().zip(path.file_name()).unwrap_or((path, ".".as_ref()));
    let parent = resolve(process, parent)?;

    let mut pause = None;
    let mut mounts = Mounts::Enter;
    if request.pause {
        let paused = Pause::of_container(process.freezer_cgroup()?, MAX_PAUSE, clock);
        pause = Some(paused.map_err(io::Error::other)?);
        mounts = Mounts::Skip;
    }

    file_transfer::walk(&descriptor_path(&parent).join(name), mounts, &mut |found| {
        if request.only_entries {
            return emit(pb::FileChunk { chunk: Some(Chunk::Entry(found.entry)) });
        }
        found.send(emit)
    })?;

    // An exited container loses its mounts, so files may be missing.
    if !process.is_running() {
        return Err(io::Error::other("the container exited while its files were read"));
    }
    if let Some(pause) = pause
        && !pause.is_intact()?
    {
        return Err(io::Error::other("the container could not be paused for long enough"));
    }
    Ok(())
}

/// Checks that the node can afford a write. `data_device` is that of the agent's data directory.
fn check_space(target: &File, bytes: u64, data_device: Option<u64>) -> io::Result<()> {
    // The memory would be charged to the node agent, and not to the pod.
    let is_in_memory = fstatfs(target)?.filesystem_type() == TMPFS_MAGIC;
    if is_in_memory && Some(target.metadata()?.dev()) != data_device {
        return Err(io::Error::other("files cannot be copied into a tmpfs"));
    }

    local_storage::check_free_space(&descriptor_path(target), bytes).map_err(|error| match error {
        local_storage::Error::DiskFull { .. } => io::Error::other("the disk is nearly full"),
        error => io::Error::other(error),
    })
}

#[tonic::async_trait]
impl Containers for NodeService {
    type ReadFilesStream = MessageStream<pb::FileChunk>;

    async fn inspect_image(
        &self,
        request: Request<pb::InspectImageRequest>,
    ) -> Result<Response<pb::InspectImageReply>, Status> {
        let pb::InspectImageRequest { container, volume } = request.into_inner();
        let container = container.unwrap_or_default();
        self.container_id(&container).await?;

        let pod = self.cache.get(&container.namespace, &container.pod);
        let pod = pod.filter(|pod| crate::pod::uid(pod) == container.uid);
        let mounted = pod.and_then(|pod| self.volumes.as_ref()?.mounted_image(&pod, &volume));
        let mounted = mounted.ok_or_else(|| {
            Status::failed_precondition(format!("the pod has not mounted an image as {volume:?}"))
        })?;

        let reply = inspect::describe(&self.runtime, &mounted).await;
        let reply = reply.map_err(|error| Status::failed_precondition(format!("{error:#}")))?;

        let reading = self.access_files(&container.namespace, move || {
            let root = RootDirectory::open(&mounted.root)?;
            let passwd = root.read_text("/etc/passwd")?;
            let group = root.read_text("/etc/group")?;
            Ok(pb::InspectImageReply { passwd, group, ..reply })
        });
        reading.await.map(Response::new)
    }

    async fn read_files(
        &self,
        request: Request<pb::ReadFilesRequest>,
    ) -> Result<Response<Self::ReadFilesStream>, Status> {
        let mut request = request.into_inner();
        let container = request.container.take().unwrap_or_default();
        let id = self.container_id(&container).await?;
        let process = ContainerProcess::find(&self.runtime, &id).await?;

        // The end of one pause would also end another.
        let pause_guard = if request.pause { Some(self.pauses.lock(&id).await) } else { None };

        let (tx, mut rx) = mpsc::channel(STREAM_QUEUE_SIZE);
        let chunks = tx.clone();
        let client = self.client_waiter();
        let clock = self.ctx.clock.clone();
        let read = move || {
            let _pause_guard = pause_guard;
            read_files(&process, &request, &clock, &mut |chunk| {
                client.wait(chunks.send(Ok(chunk)))?.map_err(io::Error::other)
            })
        };

        // A failure must reach the client, or it would take the files so far for all of them.
        let failure =
            tx.reserve_owned().await.map_err(|error| Status::internal(error.to_string()))?;
        let service = self.clone();
        self.ctx.tasks.spawn(async move {
            if let Err(status) = service.access_files(&container.namespace, read).await {
                failure.send(Err(status));
            }
        });

        let first = rx.recv().await.ok_or_else(|| {
            Status::failed_precondition("the path is not a file, a directory or a link")
        })??;
        let chunks = futures::stream::iter([Ok(first)]).chain(ReceiverStream::new(rx));
        Ok(Response::new(chunks.boxed()))
    }

    async fn write_files(
        &self,
        request: Request<Streaming<pb::WriteFilesInput>>,
    ) -> Result<Response<pb::WriteFilesReply>, Status> {
        let mut input = request.into_inner();
        let Some(Input::Start(start)) = input.message().await?.and_then(|first| first.input) else {
            return Err(Status::invalid_argument("the first message must be a start message"));
        };

        let container = start.container.unwrap_or_default();
        let id = self.container_id(&container).await?;
        let process = ContainerProcess::find(&self.runtime, &id).await?;
        let data_dir = self.scratch_dir.ancestors().find_map(|path| path.metadata().ok());
        let data_device = data_dir.map(|metadata| metadata.dev());
        let client = self.client_waiter();

        let writing = self.access_files(&container.namespace, move || {
            let directory = resolve(&process, Path::new(&start.path))?;
            if !directory.metadata()?.is_dir() {
                return Err(ErrorKind::NotADirectory.into());
            }
            drop_capabilities()?;

            let mut receiver = Receiver::new(&descriptor_path(&directory), Owners::Preserve)
                .with_space_check(Box::new(move |target, bytes| {
                    check_space(target, bytes, data_device)
                }));
            while let Some(message) = client.wait(input.message())?.map_err(io::Error::other)? {
                let Some(Input::Chunk(chunk)) = message.input else {
                    return Err(io::Error::other("only chunks can follow the start message"));
                };
                receiver.receive(chunk)?;
            }
            receiver.finish()
        });
        Ok(Response::new(pb::WriteFilesReply { skipped_paths: writing.await? }))
    }
}
