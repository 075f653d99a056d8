//! The gRPC service that the API server calls for logs, exec, attach, port-forward and stats.
//!
//! It finds the requested container and streams data. Requests have already been authorized,
//! because the API server is the only caller.
//!
//! Upstream: `pkg/kubelet/server`.

pub(crate) mod attach;
mod blobs;
mod container_root;
mod containers;
pub(crate) mod exec;
mod exec_overrides;
mod host_ports;
pub(crate) mod http_endpoints;
pub(crate) mod idle_timeout;
pub(crate) mod images;
mod read_ahead;
mod state_metrics;
mod system_logs;
pub(crate) mod tunnel_targets;
mod volumes;

use std::net::{Ipv4Addr, Ipv6Addr, SocketAddr};
use std::path::PathBuf;
use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use client::{Cache, Client};
use daemon::{Context, KeyedLimiter, KeyedMutex};
use futures::{StreamExt, TryStreamExt as _};
use jiff::{SignedDuration, Timestamp};
use k8s_openapi::api::core::v1::Pod;
use nix::sched::{CloneFlags, setns};
use parking_lot::Mutex;
use procfs::{Current as _, CurrentSI as _, KernelStats, Meminfo};
use tokio::io::{AsyncReadExt, AsyncWriteExt};
use tokio::sync::mpsc;
use tokio_stream::wrappers::ReceiverStream;
use tonic::{Request, Response, Status, Streaming};
use wire::apiserver as pb;
use wire::apiserver::containers_server::ContainersServer;
use wire::apiserver::host_ports_server::HostPortsServer;
use wire::apiserver::node_server::{Node, NodeServer};
use wire::apiserver::system_logs_server::SystemLogsServer;

use crate::host::sockets;
use crate::logs::deleted_pods::{DeletedPodLogs, instance_logs};
use crate::logs::{LogOptions, LogReader, symlinks};
use crate::pod::node_info::NodeInfo;
use crate::pod::{RuntimeContainer, RuntimePod, RuntimeState};
use crate::prober::manager::ProbeMetrics;
use crate::runtime::containerd::exec::ExecCommand;
use crate::runtime::{Error, Runtime};
use crate::stats::{NodeUsage, StatsSample};
use crate::usage_history::{self, UsageHistory};
use attach::StreamSession;
pub use blobs::BlobService;
use idle_timeout::{IdleTimeout, MessageStream};
pub use images::ImageService;
use read_ahead::ReadAhead;
pub use volumes::VolumeService;

/// The directory, in the agent's data directory, of running execs and uploaded archives.
pub(crate) const EXEC_DIR: &str = "exec";

/// How often a followed log is polled.
const FOLLOW_PERIOD: Duration = Duration::from_millis(100);

/// Number of idle polls of a log between checks that its container is still running.
const POLLS_PER_LIVENESS_CHECK: u32 = 10;

const DIAL_TIMEOUT: Duration = Duration::from_secs(10);
const STREAM_QUEUE_SIZE: usize = 16;
const CHUNK_BYTES: usize = 32 << 10;

type Sender<T> = mpsc::Sender<Result<T, Status>>;

/// Implements the gRPC `Node` service. Clones share its state.
#[derive(Clone, Debug)]
pub struct NodeService {
    pub(crate) runtime: Runtime,
    pub(crate) client: Client,
    /// The cache of this node's pods.
    pub(crate) cache: Cache,
    pub(crate) ctx: Context,
    scratch_dir: PathBuf,
    pub(crate) node: Arc<NodeInfo>,
    pub(crate) last_sample: Arc<Mutex<Option<StatsSample>>>,
    usage_history: Arc<Mutex<UsageHistory>>,
    pub(crate) probe_metrics: Arc<ProbeMetrics>,
    recent_grants: secure_serving::RecentGrants,
    file_access: Arc<KeyedLimiter>,
    /// Held for a container's ID while it is paused.
    pauses: Arc<KeyedMutex>,
    port_checks: Arc<tokio::sync::Mutex<()>>,
    pub(crate) volumes: Option<crate::volumes::VolumeManager>,
    pub(crate) blobs: Option<BlobService>,
    pub(crate) deleted_pod_logs: Option<Arc<DeletedPodLogs>>,
    /// The idle timeout of streaming sessions. Zero disables it.
    pub(crate) idle_timeout: Duration,
    /// Whether `/logs/` is served.
    pub(crate) enable_system_log_handler: bool,
}

impl NodeService {
    /// Creates the service. `cache` must hold this node's pods, and `scratch` is a directory for
    /// exec FIFOs.
    #[must_use]
    pub fn new(
        runtime: Runtime,
        client: Client,
        cache: Cache,
        ctx: Context,
        scratch_dir: PathBuf,
        node: NodeInfo,
    ) -> Self {
        let last_sample = Arc::default();
        let node = Arc::new(node);
        let probe_metrics = Arc::default();

        Self {
            runtime,
            client,
            cache,
            ctx,
            scratch_dir,
            node,
            last_sample,
            usage_history: Arc::default(),
            probe_metrics,
            recent_grants: secure_serving::RecentGrants::default(),
            file_access: Arc::new(KeyedLimiter::new(containers::FILE_ACCESS_LIMITS)),
            pauses: Arc::default(),
            port_checks: Arc::default(),
            volumes: None,
            blobs: None,
            deleted_pod_logs: None,
            idle_timeout: Duration::ZERO,
            enable_system_log_handler: false,
        }
    }

    /// Wraps the service in a gRPC server.
    #[must_use]
    pub fn server(self) -> NodeServer<Self> {
        NodeServer::new(self)
    }

    /// Returns the gRPC server for the host's log files.
    #[must_use]
    pub fn system_logs_server(&self) -> SystemLogsServer<Self> {
        SystemLogsServer::new(self.clone())
    }

    /// Returns the gRPC server for the files and images of containers.
    #[must_use]
    pub fn containers_server(&self) -> ContainersServer<Self> {
        ContainersServer::new(self.clone())
    }

    /// Returns the gRPC server that checks the host's ports.
    #[must_use]
    pub fn host_ports_server(&self) -> HostPortsServer<Self> {
        HostPortsServer::new(self.clone())
    }

    /// Returns the image service for this node.
    #[must_use]
    pub fn images(&self) -> ImageService {
        ImageService::new(self.runtime.clone(), self.ctx.clone(), self.scratch_dir.clone())
    }

    /// Returns the services through which images travel to other nodes.
    #[must_use]
    pub fn blobs(&self) -> Option<BlobService> {
        self.blobs.clone()
    }

    /// Returns the service for this node's local volumes, if it has any.
    #[must_use]
    pub fn volumes(&self) -> Option<VolumeService> {
        Some(VolumeService {
            meetings: Arc::default(),
            store: self.volumes.as_ref()?.local.clone()?,
            runtime: self.runtime.clone(),
            cache: self.cache.clone(),
            ctx: self.ctx.clone(),
        })
    }

    /// Finds a pod in the runtime by UID, or the newest one with this name if `uid` is empty.
    async fn find_pod(&self, namespace: &str, name: &str, uid: &str) -> Result<RuntimePod, Status> {
        let missing = || Status::not_found(format!("pod {name:?} not found on this node"));
        if !uid.is_empty() {
            let api_pod = self.cache.get::<Pod>(namespace, name);
            let uid =
                api_pod.as_deref().and_then(crate::static_pods::static_pod_uid).unwrap_or(uid);
            let pod = self.runtime.pod(uid).await.map_err(runtime_error_to_status)?;

            // Verify the name, because a mirror pod's annotation could point to any pod.
            return if (&*pod.namespace, &*pod.name) == (namespace, name) {
                Ok(pod)
            } else {
                Err(missing())
            };
        }

        let pods = self.runtime.pods().await.map_err(runtime_error_to_status)?;
        let newest = pods
            .into_values()
            .filter(|pod| pod.namespace == namespace && pod.name == name)
            .max_by_key(|pod| pod.sandboxes.first().map(|s| s.created_at));
        newest.ok_or_else(missing)
    }

    /// Replaces the generic reason in a "waiting to start" error with the one from the pod's
    /// status.
    fn with_waiting_reason(&self, error: Status, request: &pb::LogsRequest) -> Status {
        let pod = self.cache.get::<Pod>(&request.namespace, &request.pod);
        let status = pod.and_then(|pod| pod.status.clone()).unwrap_or_default();
        let mut statuses =
            status.container_statuses.into_iter().chain(status.init_container_statuses).flatten();
        let reason =
            statuses.find(|c| c.name == request.container).and_then(|c| c.state?.waiting?.reason);

        let reason = match reason.as_deref() {
            None => return error,
            Some("ErrImagePull") => "image can't be pulled",
            Some("ImagePullBackOff") => "trying and failing to pull image",
            Some(reason) => reason,
        };
        Status::new(error.code(), error.message().replace("ContainerCreating", reason))
    }

    /// Returns whether the status shows this instance as `lastState`, as it does for the latest
    /// instance during a backoff.
    fn is_last_state(&self, pod: &RuntimePod, instance: &RuntimeContainer) -> bool {
        let pod = self.cache.get::<Pod>(&pod.namespace, &pod.name);
        let Some(status) = pod.as_ref().and_then(|pod| pod.status.as_ref()) else { return false };
        let statuses =
            status.container_statuses.iter().chain(&status.init_container_statuses).flatten();

        statuses
            .filter_map(|s| s.last_state.as_ref()?.terminated.as_ref()?.container_id.as_ref())
            .any(|id| id.ends_with(&instance.id))
    }

    async fn running_container(
        &self,
        start: &pb::exec_input::Start,
    ) -> Result<RuntimeContainer, Status> {
        let pod = self.find_pod(&start.namespace, &start.pod, &start.uid).await?;
        let container = select_container(&pod, &start.pod, &start.container, Instance::Latest)?;
        if container.state != RuntimeState::Running {
            let message = format!("container {} is not running", container.name);
            return Err(Status::failed_precondition(message));
        }

        Ok(container.clone())
    }

    /// Streams a container's new output from its log instead of attaching. With `stdinOnce`,
    /// detaching from a real attach session would close the container's stdin.
    fn follow_output(
        &self,
        container: &RuntimeContainer,
        uid: &str,
    ) -> Result<Response<MessageStream<pb::ExecOutput>>, Status> {
        let options = LogOptions { tail_lines: Some(0), ..LogOptions::default() };
        let reader = LogReader::open(&PathBuf::from(&container.log_path), options)
            .map_err(|e| Status::not_found(format!("failed to open the log: {e}")))?;
        let follow = Some(FollowedContainer { pod_uid: uid.to_owned(), id: container.id.clone() });

        let output = self
            .stream_log(reader, follow)
            .map(|chunk| chunk.map(|chunk| exec::stdout(chunk.data)));
        Ok(Response::new(Box::pin(output)))
    }

    fn stream_log(
        &self,
        reader: LogReader,
        follow: Option<FollowedContainer>,
    ) -> MessageStream<pb::LogChunk> {
        let (tx, rx) = mpsc::channel(STREAM_QUEUE_SIZE);
        let service = self.clone();

        self.ctx.tasks.spawn(async move {
            if let Err(status) = send_log(service, reader, follow, &tx).await {
                drop(tx.send(Err(status)).await);
            }
        });

        Box::pin(ReceiverStream::new(rx))
    }

    /// Opens the log of a deleted pod. It blocks.
    fn open_deleted_log(&self, request: &pb::LogsRequest) -> Result<LogReader, Status> {
        let options = log_options(request, self.ctx.clock.now())?;
        let open = |pod_dir: Option<PathBuf>| {
            let logs = instance_logs(&pod_dir?, &request.container);
            LogReader::open(logs.get(usize::from(request.previous))?, options.clone()).ok()
        };

        // The pod may still be stopping, and its logs may be moved at any moment.
        let reader = open(symlinks::find_pod_log_dir(&self.node.log_dir, &request.uid))
            .or_else(|| open(self.deleted_pod_logs.as_ref()?.find(&request.uid)));
        reader.ok_or_else(|| {
            Status::failed_precondition(format!(
                "node {} has no {}log of container {:?} in the deleted pod {:?}. It never ran, or \
                 the log has expired or was deleted to free space",
                self.node.name,
                if request.previous { "previous " } else { "" },
                request.container,
                request.pod
            ))
        })
    }

    /// Relays a session of the runtime's streaming server to the client.
    fn relay(
        &self,
        session: anyhow::Result<StreamSession>,
        input: MessageStream<pb::ExecInput>,
    ) -> Result<MessageStream<pb::ExecOutput>, Status> {
        let mut session = session.map_err(|e| Status::internal(format!("{e:#}")))?;
        let (tx, rx) = mpsc::channel(STREAM_QUEUE_SIZE);
        let shutdown = self.ctx.shutdown.clone();

        self.ctx.tasks.spawn(async move {
            tokio::select! {
                () = attach::relay(&mut session, input, &tx) => {}
                () = tx.closed() => {}
                () = shutdown.cancelled() => {}
            }
            session.close().await;
        });

        Ok(ReceiverStream::new(rx).boxed())
    }

    pub(crate) async fn sample(&self) -> Result<StatsSample, Status> {
        let containers = self.runtime.container_stats().await.map_err(runtime_error_to_status)?;
        let node = match (KernelStats::current(), Meminfo::current()) {
            (Ok(kernel), Ok(memory)) => NodeUsage::new(&kernel, &memory),
            _ => NodeUsage::default(),
        };
        Ok(StatsSample { timestamp: self.ctx.clock.now(), node, containers })
    }

    /// Samples the usage of the node and its pods until the task is cancelled.
    pub(crate) async fn record_usage(self) {
        loop {
            match self.sample().await {
                Ok(sample) => self.usage_history.lock().record(&sample, |container| {
                    let pod = self.cache.get::<Pod>(&container.namespace, &container.pod)?;
                    let mut owners = pod.metadata.owner_references.iter().flatten();
                    Some(owners.find(|owner| owner.controller == Some(true))?.uid.clone())
                }),
                Err(error) => tracing::debug!(%error, "failed to sample the resource usage"),
            }

            tokio::time::sleep(usage_history::until_next_sample(self.ctx.clock.now())).await;
        }
    }
}

pub(crate) fn runtime_error_to_status(error: Error) -> Status {
    if error.not_found { Status::not_found(error.message) } else { Status::internal(error.message) }
}

/// Which run of a container a request refers to.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum Instance {
    Latest,
    /// The run before the latest, as in `kubectl logs --previous`.
    Previous,
}

/// Returns the container that a request refers to. An empty name selects the only container.
fn select_container<'a>(
    pod: &'a RuntimePod,
    pod_name: &str,
    name: &str,
    instance: Instance,
) -> Result<&'a RuntimeContainer, Status> {
    let mut names: Vec<&str> = pod.containers.iter().map(|c| c.name.as_str()).collect();
    names.sort_unstable();
    names.dedup();

    let name = match (name, names.as_slice()) {
        ("", [only]) => *only,
        ("", choices) => {
            let message = format!(
                "a container name must be specified for pod {pod_name}, choose \
                one of: [{}]",
                choices.join(" ")
            );
            return Err(Status::invalid_argument(message));
        }
        (name, _) => name,
    };

    let previous = instance == Instance::Previous;
    let container = if previous { pod.previous(name) } else { pod.latest(name) };
    container.ok_or_else(|| {
        Status::invalid_argument(if previous {
            format!("previous terminated container {name:?} in pod {pod_name:?} not found")
        } else {
            format!("container {name:?} in pod {pod_name:?} is waiting to start: ContainerCreating")
        })
    })
}

fn log_options(request: &pb::LogsRequest, now: Timestamp) -> Result<LogOptions, Status> {
    let mut since = None;
    if !request.since_time.is_empty() {
        let invalid = || Status::invalid_argument("sinceTime is not a valid timestamp");
        since = Some(apimachinery::time::parse(&request.since_time).ok_or_else(invalid)?);
    } else if let Some(seconds) = request.since_seconds {
        since = now.checked_sub(SignedDuration::from_secs(seconds)).ok();
    }

    let count = |n: Option<i64>| n.and_then(|n| u64::try_from(n).ok());
    Ok(LogOptions {
        since,
        tail_lines: count(request.tail_lines),
        limit_bytes: count(request.limit_bytes),
        timestamps: request.timestamps,
    })
}

/// The container whose exit ends a followed log.
struct FollowedContainer {
    pod_uid: String,
    id: String,
}

/// Streams a log to its end or, when following, until the container exits.
async fn send_log(
    service: NodeService,
    mut reader: LogReader,
    follow: Option<FollowedContainer>,
    tx: &Sender<pb::LogChunk>,
) -> Result<(), Status> {
    let mut idle_polls = 0;
    let mut has_exited = false;
    loop {
        let read = service.ctx.tasks.spawn_blocking(move || {
            let chunk = reader.next_chunk();
            (reader, chunk)
        });

        let (returned_reader, chunk) = read.await.map_err(|e| Status::internal(e.to_string()))?;
        reader = returned_reader;

        let chunk = chunk.map_err(|e| Status::internal(format!("read the log: {e}")))?;
        if !chunk.is_empty() {
            idle_polls = 0;
            if tx.send(Ok(pb::LogChunk { data: chunk.into() })).await.is_err() {
                return Ok(()); // The client disconnected.
            }
            continue;
        }

        let Some(FollowedContainer { pod_uid, id }) = &follow else { return Ok(()) };
        if reader.limit_reached() || has_exited {
            return Ok(());
        }

        idle_polls += 1;
        if idle_polls % POLLS_PER_LIVENESS_CHECK == 0 {
            // Containers survive a runtime restart, so keep following.
            let Ok(pod) = service.runtime.pod(pod_uid).await else { continue };

            // Read to the end once more, because the container may have written just before
            // exiting.
            has_exited =
                !pod.containers.iter().any(|c| c.id == *id && c.state == RuntimeState::Running);
            continue;
        }

        tokio::select! {
            () = tx.closed() => return Ok(()),
            () = service.ctx.shutdown.cancelled() => return Ok(()),
            () = tokio::time::sleep(FOLLOW_PERIOD) => {}
        }
    }
}

/// Connects to a port inside the network namespace of process `pid`.
async fn dial_in_netns(pid: u32, port: u16) -> Result<tokio::net::TcpStream, Status> {
    let (result_tx, result_rx) = tokio::sync::oneshot::channel();

    // Use a dedicated thread: it enters another network namespace and must not return to a pool.
    let thread = std::thread::Builder::new().name("port-forward".to_owned()).spawn(move || {
        let connect = || {
            let netns = std::fs::File::open(format!("/proc/{pid}/ns/net"))?;
            setns(netns, CloneFlags::CLONE_NEWNET)?;

            let v4 = SocketAddr::from((Ipv4Addr::LOCALHOST, port));
            let v6 = SocketAddr::from((Ipv6Addr::LOCALHOST, port));
            let stream = std::net::TcpStream::connect_timeout(&v4, DIAL_TIMEOUT)
                .or_else(|_| std::net::TcpStream::connect_timeout(&v6, DIAL_TIMEOUT))?;
            stream.set_nonblocking(true)?;

            Ok::<_, std::io::Error>(stream)
        };
        drop(result_tx.send(connect()));
    });

    thread.map_err(|e| Status::internal(e.to_string()))?;
    let dial_error = |e: std::io::Error| {
        Status::unavailable(format!("failed to connect to localhost:{port} inside the pod: {e}"))
    };
    let stream =
        result_rx.await.map_err(|e| Status::internal(e.to_string()))?.map_err(dial_error)?;

    tokio::net::TcpStream::from_std(stream).map_err(dial_error)
}

/// Copies data between the client and a connection in the pod until the pod's side closes.
async fn forward_port(
    stream: tokio::net::TcpStream,
    mut input: MessageStream<pb::PortForwardInput>,
    tx: Sender<pb::PortForwardOutput>,
) {
    use pb::port_forward_input::Input;
    let (mut read, mut write) = stream.into_split();
    let to_pod = async {
        let mut is_writable = true;
        while let Ok(Some(message)) = input.try_next().await {
            match message.input {
                // The pod may stop reading while its response is still on the way to the client.
                Some(Input::Data(data)) if is_writable => {
                    is_writable = write.write_all(&data).await.is_ok();
                }
                Some(Input::Closed(_)) => break,
                _ => {}
            }
        }

        if let Err(error) = write.shutdown().await {
            tracing::debug!(%error, "failed to half-close forwarded connection");
        }

        // The session ends when the pod's side does.
        std::future::pending::<()>().await;
    };

    let from_pod = async {
        let mut buffer = vec![0; CHUNK_BYTES];
        loop {
            match read.read(&mut buffer).await {
                Ok(0) => return,
                Ok(n) => {
                    let data = Bytes::copy_from_slice(&buffer[..n]);
                    if tx.send(Ok(pb::PortForwardOutput { data })).await.is_err() {
                        return;
                    }
                }
                // A reset concerns only this connection. kubectl would take an error as the loss of
                // the pod, and stop forwarding all ports.
                Err(error) => {
                    tracing::debug!(%error, "the pod aborted a forwarded connection");
                    return;
                }
            }
        }
    };

    tokio::select! {
        () = to_pod => {}
        () = from_pod => {}
        () = tx.closed() => {}
    }
}

async fn first_message<T>(input: &mut MessageStream<T>) -> Result<T, Status> {
    input
        .try_next()
        .await?
        .ok_or_else(|| Status::invalid_argument("the first message must be a start message"))
}

fn exec_start(message: pb::ExecInput) -> Result<pb::exec_input::Start, Status> {
    match message.input {
        Some(pb::exec_input::Input::Start(start)) => Ok(start),
        _ => Err(Status::invalid_argument("the first message must be a start message")),
    }
}

impl NodeService {
    /// Returns a process in the network namespace of a running pod.
    async fn sandbox_pid(&self, namespace: &str, name: &str, uid: &str) -> Result<u32, Status> {
        let pod = self.find_pod(namespace, name, uid).await?;
        let sandbox = pod.sandboxes.first().filter(|s| s.ready);
        let sandbox = sandbox.ok_or_else(|| Status::failed_precondition("pod is not running"))?;
        self.runtime.sandbox_pid(&sandbox.id).await.map_err(runtime_error_to_status)
    }
}

#[tonic::async_trait]
impl Node for NodeService {
    type LogsStream = MessageStream<pb::LogChunk>;
    type ExecStream = MessageStream<pb::ExecOutput>;
    type AttachStream = MessageStream<pb::ExecOutput>;
    type PortForwardStream = MessageStream<pb::PortForwardOutput>;

    async fn logs(
        &self,
        request: Request<pb::LogsRequest>,
    ) -> Result<Response<Self::LogsStream>, Status> {
        let request = request.into_inner();
        if request.deleted {
            let service = self.clone();
            let opened = self.ctx.tasks.spawn_blocking(move || service.open_deleted_log(&request));
            let reader = opened.await.map_err(|e| Status::internal(e.to_string()))??;
            return Ok(Response::new(self.stream_log(reader, None)));
        }

        let pod = self.find_pod(&request.namespace, &request.pod, &request.uid).await?;
        let container =
            match select_container(&pod, &request.pod, &request.container, Instance::Latest) {
                Ok(latest) if self.is_last_state(&pod, latest) => latest,
                Err(error) if !request.previous => {
                    return Err(self.with_waiting_reason(error, &request));
                }
                _ => {
                    let instance =
                        if request.previous { Instance::Previous } else { Instance::Latest };
                    select_container(&pod, &request.pod, &request.container, instance)?
                }
            };

        let follow = (request.follow && !request.previous)
            .then(|| FollowedContainer { pod_uid: pod.uid.clone(), id: container.id.clone() });
        let options = log_options(&request, self.ctx.clock.now())?;
        let path = PathBuf::from(&container.log_path);
        let opened = self.ctx.tasks.spawn_blocking(move || LogReader::open(&path, options)).await;
        let reader = opened
            .map_err(|e| Status::internal(e.to_string()))?
            .map_err(|e| Status::not_found(format!("failed to open the log: {e}")))?;
        Ok(Response::new(self.stream_log(reader, follow)))
    }

    async fn exec(
        &self,
        request: Request<Streaming<pb::ExecInput>>,
    ) -> Result<Response<Self::ExecStream>, Status> {
        let (idle, mut input) = IdleTimeout::new(self.idle_timeout, request.into_inner());
        let start = exec_start(first_message(&mut input).await?)?;
        let container = self.running_container(&start).await?;
        let overrides = self.exec_overrides(&start, &container).await?;

        let read_ahead = ReadAhead::default();
        if start.hang_up {
            input = read_ahead.wrap_input(input, &self.ctx);
        }

        let output = if self.runtime.is_containerd() {
            let command = ExecCommand {
                container: container.id,
                args: start.command.clone(),
                stdin: start.stdin,
                tty: start.tty,
                on_disconnect: exec::disconnect_action(&start),
                overrides,
            };
            self.start_exec(command, start, input).await?
        } else {
            self.relay(StreamSession::exec(&self.runtime, &container.id, &start).await, input)?
        };
        Ok(Response::new(idle.wrap_output(read_ahead.wrap_output(output))))
    }

    async fn attach(
        &self,
        request: Request<Streaming<pb::ExecInput>>,
    ) -> Result<Response<Self::AttachStream>, Status> {
        let (idle, mut input) = IdleTimeout::new(self.idle_timeout, request.into_inner());
        let start = exec_start(first_message(&mut input).await?)?;
        let container = self.running_container(&start).await?;
        let pod = self.cache.get::<Pod>(&start.namespace, &start.pod);
        let spec = pod.and_then(|pod| crate::pod::find_container(&pod, &container.name));
        let (_, spec) =
            spec.ok_or_else(|| Status::not_found("the pod no longer exists on this node"))?;

        if spec.stdin == Some(true) && spec.stdin_once == Some(true) && !start.stdin {
            return self.follow_output(&container, &start.uid);
        }

        let session = StreamSession::attach(&self.runtime, &container.id, &spec, start.stdin).await;
        Ok(Response::new(idle.wrap_output(self.relay(session, input)?)))
    }

    async fn port_forward(
        &self,
        request: Request<Streaming<pb::PortForwardInput>>,
    ) -> Result<Response<Self::PortForwardStream>, Status> {
        let (idle, mut input) = IdleTimeout::new(self.idle_timeout, request.into_inner());
        let Some(pb::port_forward_input::Input::Start(start)) =
            first_message(&mut input).await?.input
        else {
            return Err(Status::invalid_argument("the first message must be a start message"));
        };

        let port = u16::try_from(start.port)
            .map_err(|_| Status::invalid_argument(format!("{} is not a valid port", start.port)))?;
        let pid = self.sandbox_pid(&start.namespace, &start.pod, &start.uid).await?;
        let stream = dial_in_netns(pid, port).await?;
        let (tx, rx) = mpsc::channel(STREAM_QUEUE_SIZE);

        self.ctx.tasks.spawn(forward_port(stream, input, tx));
        Ok(Response::new(idle.wrap_output(ReceiverStream::new(rx))))
    }

    async fn sockets(
        &self,
        request: Request<pb::SocketsRequest>,
    ) -> Result<Response<pb::SocketsReply>, Status> {
        let params = request.into_inner();
        let pid = self.sandbox_pid(&params.namespace, &params.pod, &params.uid).await?;

        let listed = self.ctx.tasks.spawn_blocking(move || sockets::listening(pid)).await;
        let sockets = listed
            .map_err(std::io::Error::from)
            .flatten()
            .map_err(|error| Status::failed_precondition(error.to_string()))?;
        Ok(Response::new(pb::SocketsReply {
            addresses: sockets.iter().map(ToString::to_string).collect(),
        }))
    }

    async fn usage_history(
        &self,
        request: Request<pb::UsageHistoryRequest>,
    ) -> Result<Response<pb::UsageHistoryReply>, Status> {
        let points = self.usage_history.lock().query(request.get_ref());
        Ok(Response::new(pb::UsageHistoryReply { points }))
    }

    async fn stats(
        &self,
        request: Request<pb::StatsRequest>,
    ) -> Result<Response<pb::StatsReply>, Status> {
        let params = request.into_inner();
        let http_endpoints::Page { body, content_type } =
            self.render_endpoint(&params.page, params.only_cpu_and_memory).await?;

        Ok(Response::new(pb::StatsReply {
            body: body.into(),
            content_type: content_type.to_owned(),
        }))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn request() -> pb::LogsRequest {
        pb::LogsRequest::default()
    }

    #[test]
    fn since_time_overrides_since_seconds() {
        let now: Timestamp = "2024-01-01T00:01:00Z".parse().unwrap();
        let logs_request =
            pb::LogsRequest { since_seconds: Some(10), tail_lines: Some(3), ..request() };
        let got = log_options(&logs_request, now).unwrap();
        assert_eq!(got.since, "2024-01-01T00:00:50Z".parse().ok());
        assert_eq!(got.tail_lines, Some(3));

        let logs_request =
            pb::LogsRequest { since_time: "2023-01-01T00:00:00Z".into(), ..logs_request };
        assert_eq!(
            log_options(&logs_request, now).unwrap().since,
            "2023-01-01T00:00:00Z".parse().ok()
        );

        let logs_request = pb::LogsRequest { since_time: "yesterday".into(), ..request() };
        assert!(log_options(&logs_request, now).is_err());
    }

    #[test]
    fn missing_previous_container_is_reported() {
        let status =
            select_container(&RuntimePod::default(), "web", "c", Instance::Previous).unwrap_err();
        let want = "previous terminated container \"c\" in pod \"web\" not found";
        assert_eq!(status.message(), want);
    }
}
