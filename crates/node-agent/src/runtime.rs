//! The CRI client. It talks to the runtime's Unix socket and translates to the agent's own types.
//!
//! CRI types stay within this module; `convert` has the translation. `containerd` uses containerd's
//! native API where it is better than CRI, and `generic` has the fallbacks for other runtimes.
//!
//! Upstream: `k8s.io/cri-client`.

pub(crate) mod cdi;
pub mod containerd;
mod convert;
mod generic;
mod instrumented;
pub(crate) mod shared_network;
pub(crate) mod ulimits;

use std::collections::{BTreeMap, HashMap};
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::Duration;

use collect_btree::CollectBTree as _;
use futures::future::try_join_all;
use hyper_util::rt::TokioIo;
use jiff::Timestamp;
use oci::credentials::RegistryCredentials;
use tonic::transport::{Channel, Endpoint};
use tonic::{Code, Request, Status};
use wire::cri;
use wire::cri::image_service_client::ImageServiceClient;
use wire::cri::runtime_service_client::RuntimeServiceClient;

use crate::host::cni::CniProvider;
use crate::pod::resources::LinuxResources;
use crate::pod::runtime_config::{ContainerRunSpec, ImageUser, SandboxSpec};
use crate::pod::{RuntimeContainer, RuntimePod, RuntimeState, Sandbox};
pub use containerd::events::RuntimeEvent;
use containerd::snapshots::Snapshots;
use convert::{
    POD_NAME, POD_NAMESPACE, POD_UID, container_from_cri, image_from_cri, state_from_cri,
    stats_from_cri, timestamp_from_nanos, to_cri_container_config, to_cri_resources,
    to_cri_sandbox_config,
};
use instrumented::{CallRecorder, InstrumentedChannel};

const CALL_TIMEOUT: Duration = Duration::from_secs(120);
const PROBE_TIMEOUT: Duration = Duration::from_secs(2);
const PULL_TIMEOUT: Duration = Duration::from_secs(600);
const MAX_RESPONSE_BYTES: usize = 32 << 20;
/// Added to the grace period to form the timeout of a stop call.
const STOP_SLACK: Duration = Duration::from_secs(60);

/// The name, UID and label of the sandbox that tests the runtime.
const CHECK_SANDBOX: &str = "ironclad-sandbox-check";

/// An error from the container runtime.
#[derive(Debug, Clone, thiserror::Error)]
#[error("{message}")]
pub struct Error {
    /// Whether the object does not exist.
    pub not_found: bool,
    /// The error message, formatted like a Go gRPC error.
    pub message: String,
}

impl Error {
    /// Returns an error that did not come from a CRI call.
    pub(crate) fn other(message: impl std::fmt::Display) -> Self {
        Self { not_found: false, message: message.to_string() }
    }

    /// Returns the message without the `rpc error` prefix, as pod statuses and events show it.
    #[must_use]
    pub fn description(&self) -> &str {
        let status = self.message.strip_prefix("rpc error: code = ");
        status.and_then(|rest| rest.split_once(" desc = ")).map_or(&self.message, |(_, text)| text)
    }
}

impl From<Status> for Error {
    fn from(status: Status) -> Self {
        // containerd reports some missing objects with the code `Unknown`.
        let not_found = status.code() == Code::NotFound || status.message().contains("not found");
        let message = format!("rpc error: code = {:?} desc = {}", status.code(), status.message());
        Self { not_found, message }
    }
}

/// The result of a runtime call.
pub type Result<T> = std::result::Result<T, Error>;

/// An image on the node.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Image {
    /// The digest of the image configuration.
    pub id: String,
    /// The tags, followed by the repository digests.
    pub names: Vec<String>,
    /// The size in bytes.
    pub bytes: u64,
    /// The user that containers run as by default.
    pub user: ImageUser,
}

impl Image {
    /// Returns whether the tag `name` was loaded from an archive. A pull would have added a digest
    /// of the same repository.
    #[must_use]
    pub fn is_loaded_as(&self, name: &str) -> bool {
        let normalized = oci::reference::normalize_reference(name);
        self.names.iter().find(|known| **known == normalized || *known == name).is_some_and(|tag| {
            let digest_prefix = format!("{}@", oci::reference::repository_of(tag));
            !self.names.iter().any(|known| known.starts_with(&digest_prefix))
        })
    }
}

/// The result of a command that ran in a container.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct ExecOutput {
    /// The exit code.
    pub exit_code: i32,
    /// Standard output followed by standard error.
    pub output: Vec<u8>,
}

/// Settings of the runtime's CRI plugin. A field is empty if the runtime does not report it.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct CriConfig {
    /// The directory from which the runtime reads CNI configuration.
    pub cni_conf_dir: String,
    /// The pause image.
    pub sandbox_image: String,
}

/// A resource usage sample of one container.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct ContainerStats {
    /// The container ID.
    pub id: String,
    /// The pod name.
    pub pod: String,
    /// The pod namespace.
    pub namespace: String,
    /// The pod UID.
    pub uid: String,
    /// The container name.
    pub container: String,
    /// The time of the sample, in nanoseconds since the Unix epoch.
    pub timestamp_ns: i64,
    /// The cumulative CPU time in nanoseconds.
    pub cpu_ns: u64,
    /// The memory working set.
    pub working_set_bytes: u64,
    /// The total memory usage, including the page cache.
    pub memory_bytes: u64,
    /// The anonymous memory (RSS).
    pub rss_bytes: u64,
    /// The size of the writable layer.
    pub disk_bytes: u64,
    /// The number of inodes in the writable layer.
    pub inodes: u64,
}

/// The runtime's version, readiness and features.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct RuntimeStatus {
    /// The name and version, such as `containerd://1.6.20`.
    pub version: String,
    /// Why the runtime is not ready. Empty if it is.
    pub not_ready_reason: String,
    /// The runtime handlers, each with whether it supports user namespaces. Empty if the runtime
    /// does not report them.
    pub handlers: BTreeMap<String, bool>,
    /// Whether the runtime supports `supplementalGroupsPolicy: Strict`.
    pub strict_groups: bool,
}

/// Returns a lazily connected gRPC channel to the Unix socket at `path`.
#[must_use]
pub fn unix_channel(path: &Path) -> Channel {
    let path: PathBuf = path.to_owned();
    let endpoint = Endpoint::from_static("http://containerd.invalid");
    endpoint.connect_with_connector_lazy(tower::service_fn(move |_| {
        let path = path.clone();
        async move { tokio::net::UnixStream::connect(path).await.map(TokioIo::new) }
    }))
}

/// Returns whether a CRI runtime responds on `channel`.
pub async fn is_responding(channel: &Channel) -> bool {
    let mut client = RuntimeServiceClient::new(channel.clone());
    let call = client.version(cri::VersionRequest::default());
    matches!(tokio::time::timeout(PROBE_TIMEOUT, call).await, Ok(Ok(_)))
}

/// The streams of an attach session.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum AttachStreams {
    /// Only stdin.
    Stdin,
    /// Stdin, stdout and, unless the container has a TTY, stderr.
    StdinAndOutput,
}

/// A CRI client. Clones share the connection.
#[derive(Clone, Debug)]
pub struct Runtime {
    channel: Channel,
    runtime: RuntimeServiceClient<InstrumentedChannel>,
    images: ImageServiceClient<InstrumentedChannel>,
    is_containerd: bool,
    /// Read-locked by each running pull.
    pulls: Arc<tokio::sync::RwLock<()>>,
}

/// Wraps a message in a request with a timeout.
pub(crate) fn with_timeout<T>(message: T, timeout: Duration) -> Request<T> {
    let mut request = Request::new(message);
    request.set_timeout(timeout);
    request
}

fn with_default_timeout<T>(message: T) -> Request<T> {
    with_timeout(message, CALL_TIMEOUT)
}

fn check_sandbox_labels() -> HashMap<String, String> {
    HashMap::from([(CHECK_SANDBOX.to_owned(), "true".to_owned())])
}

/// Treats NotFound as success.
fn ignore_not_found<T>(result: std::result::Result<T, Status>) -> Result<()> {
    match result.map_err(Error::from) {
        Err(error) if !error.not_found => Err(error),
        _ => Ok(()),
    }
}

impl Runtime {
    /// Creates a client for the containerd behind `channel`.
    #[must_use]
    pub fn new(channel: Channel) -> Self {
        Self::with_recorder(channel, None)
    }

    /// Returns a client that records its CRI calls in the daemon's metrics.
    pub(crate) fn instrumented(self, ctx: &daemon::Context) -> Self {
        let recorder =
            CallRecorder { metrics: ctx.metrics.get_or_register(), clock: ctx.clock.clone() };
        let is_containerd = self.is_containerd;
        Self { is_containerd, ..Self::with_recorder(self.channel, Some(Arc::new(recorder))) }
    }

    fn with_recorder(channel: Channel, recorder: Option<Arc<CallRecorder>>) -> Self {
        let instrumented = InstrumentedChannel { channel: channel.clone(), recorder };
        let runtime = RuntimeServiceClient::new(instrumented.clone());
        let images = ImageServiceClient::new(instrumented);

        Self {
            runtime: runtime.max_decoding_message_size(MAX_RESPONSE_BYTES),
            images: images.max_decoding_message_size(MAX_RESPONSE_BYTES),
            channel,
            is_containerd: true,
            pulls: Arc::default(),
        }
    }

    /// Returns the underlying channel, for containerd's native services.
    #[must_use]
    pub fn channel(&self) -> &Channel {
        &self.channel
    }

    /// Returns the runtime's version, readiness and features.
    ///
    /// # Errors
    /// If the runtime does not respond.
    pub async fn health(&self) -> Result<RuntimeStatus> {
        let mut client = self.runtime.clone();
        let version = client
            .version(with_default_timeout(cri::VersionRequest::default()))
            .await?
            .into_inner();

        let status =
            client.status(with_default_timeout(cri::StatusRequest::default())).await?.into_inner();
        let conditions = status.status.unwrap_or_default().conditions;
        let handlers = status.runtime_handlers.into_iter();
        let handlers = handlers.map(|handler| {
            (handler.name, handler.features.is_some_and(|features| features.user_namespaces))
        });

        // Other conditions are only warnings, such as about deprecated settings.
        let failing = conditions
            .iter()
            .filter(|c| !c.status && ["RuntimeReady", "NetworkReady"].contains(&&*c.r#type));
        let not_ready_reason: Vec<String> =
            failing.map(|c| format!("{}: {} {}", c.r#type, c.reason, c.message)).collect();
        let version = format!("{}://{}", version.runtime_name, version.runtime_version);

        Ok(RuntimeStatus {
            version,
            not_ready_reason: not_ready_reason.join("; "),
            handlers: handlers.collect_map(),
            strict_groups: status
                .features
                .is_some_and(|features| features.supplemental_groups_policy),
        })
    }

    /// Returns all pods in the runtime, by UID.
    ///
    /// # Errors
    /// If the runtime does not respond.
    pub async fn pods(&self) -> Result<BTreeMap<String, RuntimePod>> {
        self.list_pods(HashMap::new()).await
    }

    /// Returns the state of every container of a pod, with one quick call.
    ///
    /// # Errors
    /// If the runtime does not respond within two seconds.
    pub(crate) async fn container_states(&self) -> Result<Vec<RuntimeState>> {
        let request = with_timeout(cri::ListContainersRequest::default(), PROBE_TIMEOUT);
        let containers =
            self.runtime.clone().list_containers(request).await?.into_inner().containers;

        let of_pods = containers.iter().filter(|container| container.labels.contains_key(POD_UID));
        Ok(of_pods.map(|container| state_from_cri(container.state())).collect())
    }

    /// Returns the sandboxes and containers of one pod.
    ///
    /// # Errors
    /// If the runtime does not respond.
    pub async fn pod(&self, uid: &str) -> Result<RuntimePod> {
        let labels = HashMap::from([(POD_UID.to_owned(), uid.to_owned())]);
        Ok(self.list_pods(labels).await?.remove(uid).unwrap_or_default())
    }

    /// Lists the sandboxes and containers that have `labels`, fetches their statuses and groups
    /// them by pod UID.
    async fn list_pods(
        &self,
        labels: HashMap<String, String>,
    ) -> Result<BTreeMap<String, RuntimePod>> {
        let mut sandbox_client = self.runtime.clone();
        let mut container_client = self.runtime.clone();
        let filter = cri::PodSandboxFilter { label_selector: labels.clone(), ..Default::default() };

        let sandboxes =
            sandbox_client.list_pod_sandbox(with_default_timeout(cri::ListPodSandboxRequest {
                filter: Some(filter),
            }));

        let filter = cri::ContainerFilter { label_selector: labels, ..Default::default() };
        let containers =
            container_client.list_containers(with_default_timeout(cri::ListContainersRequest {
                filter: Some(filter),
            }));

        let (sandboxes, containers) = tokio::join!(sandboxes, containers);
        let sandboxes = sandboxes?.into_inner().items;
        let containers = containers?.into_inner().containers;
        let sandboxes = try_join_all(sandboxes.iter().map(|s| self.sandbox_status(&s.id)));
        let containers = try_join_all(
            containers.iter().map(|c| self.container_status(&c.id, &c.pod_sandbox_id)),
        );
        let (sandboxes, containers) = tokio::join!(sandboxes, containers);
        let mut pods: BTreeMap<String, RuntimePod> = BTreeMap::new();

        let mut register_pod = |labels: &HashMap<String, String>| -> String {
            let uid = labels.get(POD_UID).cloned().unwrap_or_default();
            let pod = pods.entry(uid.clone()).or_default();
            pod.uid.clone_from(&uid);
            pod.name = labels.get(POD_NAME).cloned().unwrap_or_default();
            pod.namespace = labels.get(POD_NAMESPACE).cloned().unwrap_or_default();

            uid
        };

        let sandboxes: Vec<_> = sandboxes?
            .into_iter()
            .flatten()
            .map(|(labels, s)| (register_pod(&labels), s))
            .collect();

        let containers: Vec<_> = containers?
            .into_iter()
            .flatten()
            .map(|(labels, c)| (register_pod(&labels), c))
            .collect();

        for (uid, sandbox) in sandboxes {
            pods.entry(uid).or_default().sandboxes.push(sandbox);
        }
        for (uid, container) in containers {
            pods.entry(uid).or_default().containers.push(container);
        }

        pods.remove(""); // Objects without a pod UID label were not created by a kubelet.
        for pod in pods.values_mut() {
            pod.sandboxes.sort_by_key(|s| std::cmp::Reverse((s.attempt, s.created_at)));
            pod.containers.sort_by_key(|c| std::cmp::Reverse((c.attempt, c.created_at)));
        }

        Ok(pods)
    }

    /// Returns a sandbox with its labels, or `None` if it has been removed.
    async fn sandbox_status(&self, id: &str) -> Result<Option<(HashMap<String, String>, Sandbox)>> {
        let request =
            cri::PodSandboxStatusRequest { pod_sandbox_id: id.to_owned(), verbose: false };
        let status =
            match self.runtime.clone().pod_sandbox_status(with_default_timeout(request)).await {
                Ok(reply) => reply.into_inner().status,
                Err(status) => match Error::from(status) {
                    error if error.not_found => None,
                    error => return Err(error),
                },
            };

        let Some(status) = status else { return Ok(None) };
        let network = status.network.clone().unwrap_or_default();
        let additional = network.additional_ips.into_iter().map(|ip| ip.ip);
        let ips =
            std::iter::once(network.ip).chain(additional).filter(|ip| !ip.is_empty()).collect();

        let sandbox = Sandbox {
            id: status.id.clone(),
            attempt: status.metadata.as_ref().map_or(0, |m| m.attempt),
            ready: status.state() == cri::PodSandboxState::SandboxReady,
            created_at: timestamp_from_nanos(status.created_at).unwrap_or(Timestamp::UNIX_EPOCH),
            ips,
        };
        Ok(Some((status.labels, sandbox)))
    }

    /// Returns a container with its labels, or `None` if it has been removed.
    async fn container_status(
        &self,
        id: &str,
        sandbox: &str,
    ) -> Result<Option<(HashMap<String, String>, RuntimeContainer)>> {
        let request = cri::ContainerStatusRequest { container_id: id.to_owned(), verbose: false };
        let status =
            match self.runtime.clone().container_status(with_default_timeout(request)).await {
                Ok(reply) => reply.into_inner().status,
                Err(status) => match Error::from(status) {
                    error if error.not_found => None,
                    error => return Err(error),
                },
            };

        let Some(status) = status else { return Ok(None) };
        let labels = status.labels.clone();
        let sandbox_id = sandbox.to_owned();
        Ok(Some((labels, RuntimeContainer { sandbox_id, ..container_from_cri(status) })))
    }

    /// Creates and starts a pod sandbox, and returns its ID.
    ///
    /// # Errors
    /// If the runtime fails, most often during network setup.
    pub async fn run_sandbox(&self, spec: &SandboxSpec) -> Result<String> {
        let request = cri::RunPodSandboxRequest {
            config: Some(to_cri_sandbox_config(spec)),
            runtime_handler: spec.runtime_handler.clone(),
        };

        Ok(self
            .runtime
            .clone()
            .run_pod_sandbox(with_default_timeout(request))
            .await?
            .into_inner()
            .pod_sandbox_id)
    }

    /// Stops all processes of a sandbox and releases its IP addresses.
    ///
    /// # Errors
    /// If the runtime fails. A missing sandbox is not an error.
    pub async fn stop_sandbox(&self, id: &str) -> Result<()> {
        let request = cri::StopPodSandboxRequest { pod_sandbox_id: id.to_owned() };
        ignore_not_found(self.runtime.clone().stop_pod_sandbox(with_default_timeout(request)).await)
    }

    /// Removes a stopped sandbox and its containers.
    ///
    /// # Errors
    /// If the runtime fails. A missing sandbox is not an error.
    pub async fn remove_sandbox(&self, id: &str) -> Result<()> {
        let request = cri::RemovePodSandboxRequest { pod_sandbox_id: id.to_owned() };
        let removed =
            self.runtime.clone().remove_pod_sandbox(with_default_timeout(request.clone())).await;

        if !self.has_leaked_task(&removed) {
            return ignore_not_found(removed);
        }

        let filter =
            Some(cri::ContainerFilter { pod_sandbox_id: id.to_owned(), ..Default::default() });
        let listed = self
            .runtime
            .clone()
            .list_containers(with_default_timeout(cri::ListContainersRequest { filter }))
            .await?;

        for container in listed.into_inner().containers {
            self.remove_container(&container.id).await?;
        }

        ignore_not_found(
            self.runtime.clone().remove_pod_sandbox(with_default_timeout(request)).await,
        )
    }

    /// Returns whether a removal failed because of a containerd task that CRI does not know about.
    fn has_leaked_task<T>(&self, removed: &std::result::Result<T, Status>) -> bool {
        self.is_containerd
            && removed
                .as_ref()
                .is_err_and(|status| status.code() == tonic::Code::FailedPrecondition)
    }

    /// Creates a container in a sandbox and returns its ID.
    ///
    /// # Errors
    /// If the runtime rejects the request.
    pub async fn create_container(
        &self,
        sandbox: &str,
        spec: &ContainerRunSpec,
        sandbox_spec: &SandboxSpec,
    ) -> Result<String> {
        let request = cri::CreateContainerRequest {
            pod_sandbox_id: sandbox.to_owned(),
            config: Some(to_cri_container_config(spec, sandbox_spec)),
            sandbox_config: Some(to_cri_sandbox_config(sandbox_spec)),
        };

        Ok(self
            .runtime
            .clone()
            .create_container(with_default_timeout(request))
            .await?
            .into_inner()
            .container_id)
    }

    /// Starts a container.
    ///
    /// # Errors
    /// If its process cannot be started.
    pub async fn start_container(&self, id: &str) -> Result<()> {
        let request = cri::StartContainerRequest { container_id: id.to_owned() };
        self.runtime.clone().start_container(with_default_timeout(request)).await?;
        Ok(())
    }

    /// Sends the stop signal to a container, and kills it after `grace`.
    ///
    /// # Errors
    /// If the runtime fails. A missing container is not an error.
    pub async fn stop_container(&self, id: &str, grace: Duration) -> Result<()> {
        let timeout = i64::try_from(grace.as_millis().div_ceil(1000)).unwrap_or(i64::MAX);
        let request = cri::StopContainerRequest { container_id: id.to_owned(), timeout };
        let request = with_timeout(request, grace + STOP_SLACK);
        ignore_not_found(self.runtime.clone().stop_container(request).await)
    }

    /// Removes an exited container.
    ///
    /// # Errors
    /// If the runtime fails. A missing container is not an error.
    pub async fn remove_container(&self, id: &str) -> Result<()> {
        let request = cri::RemoveContainerRequest { container_id: id.to_owned() };
        let removed =
            self.runtime.clone().remove_container(with_default_timeout(request.clone())).await;

        if !self.has_leaked_task(&removed) {
            return ignore_not_found(removed);
        }

        let deleted = containerd::containers::delete_leaked_task(&self.channel, id).await;
        deleted.map_err(|error| {
            Status::unknown(format!("delete a leaked containerd task: {error:#}"))
        })?;

        ignore_not_found(self.runtime.clone().remove_container(with_default_timeout(request)).await)
    }

    /// Updates the resource limits of a running container.
    ///
    /// # Errors
    /// If the kernel rejects the limits or the container is not running.
    pub async fn resize(&self, id: &str, resources: &LinuxResources) -> Result<()> {
        // This call cannot change the OOM score adjustment.
        let linux =
            cri::LinuxContainerResources { oom_score_adj: 0, ..to_cri_resources(resources) };
        let container_id = id.to_owned();
        let linux = Some(linux);
        let request = cri::UpdateContainerResourcesRequest { container_id, linux };

        self.runtime.clone().update_container_resources(with_default_timeout(request)).await?;
        Ok(())
    }

    /// Sets the cpuset of a running container, such as `0-3,7`.
    ///
    /// # Errors
    /// If the kernel rejects it or the container is not running.
    pub async fn update_cpuset(&self, id: &str, cpus: &str) -> Result<()> {
        let linux =
            cri::LinuxContainerResources { cpuset_cpus: cpus.to_owned(), ..Default::default() };
        let container_id = id.to_owned();
        let linux = Some(linux);
        let request = cri::UpdateContainerResourcesRequest { container_id, linux };

        self.runtime.clone().update_container_resources(with_default_timeout(request)).await?;
        Ok(())
    }

    /// Makes the runtime reopen a container's log file after rotation.
    ///
    /// # Errors
    /// If the runtime fails.
    pub async fn reopen_log(&self, id: &str) -> Result<()> {
        let request = cri::ReopenContainerLogRequest { container_id: id.to_owned() };
        self.runtime.clone().reopen_container_log(with_default_timeout(request)).await?;
        Ok(())
    }

    /// Runs a command in a container and returns its exit code and combined output.
    ///
    /// # Errors
    /// If the command cannot be run or exceeds `timeout`.
    pub async fn exec_sync(
        &self,
        id: &str,
        command: &[String],
        timeout: Duration,
    ) -> Result<ExecOutput> {
        let request = cri::ExecSyncRequest {
            container_id: id.to_owned(),
            cmd: command.to_vec(),
            timeout: i64::try_from(timeout.as_secs().max(1)).unwrap_or(i64::MAX),
        };

        let request = with_timeout(request, timeout + PROBE_TIMEOUT);
        let reply = self.runtime.clone().exec_sync(request).await?.into_inner();
        Ok(ExecOutput { exit_code: reply.exit_code, output: [reply.stdout, reply.stderr].concat() })
    }

    /// Returns the streaming URL for attaching to a container.
    ///
    /// # Errors
    /// If the container is not running.
    pub async fn attach(&self, id: &str, tty: bool, streams: AttachStreams) -> Result<String> {
        let output = streams == AttachStreams::StdinAndOutput;
        let request = cri::AttachRequest {
            container_id: id.to_owned(),
            stdin: true,
            tty,
            stdout: output,
            stderr: output && !tty,
        };
        Ok(self.runtime.clone().attach(with_default_timeout(request)).await?.into_inner().url)
    }

    /// Returns the runtime's configuration from its verbose status, or null if it reports none.
    async fn verbose_config(&self) -> Result<serde_json::Value> {
        let request = with_default_timeout(cri::StatusRequest { verbose: true });
        let reply = self.runtime.clone().status(request).await?.into_inner();
        Ok(serde_json::from_str(reply.info.get("config").map_or("", String::as_str))
            .unwrap_or_default())
    }

    /// Returns whether the runtime uses the systemd cgroup driver.
    ///
    /// # Errors
    /// If the runtime does not respond.
    pub async fn uses_systemd_cgroups(&self) -> Result<bool> {
        // containerd supports `RuntimeConfig` only from version 2, so read its configuration
        // instead.
        if !self.is_containerd
            && let Ok(reply) =
                self.runtime.clone().runtime_config(with_default_timeout(Default::default())).await
        {
            let linux = reply.into_inner().linux;
            return Ok(
                linux.is_some_and(|linux| linux.cgroup_driver() == cri::CgroupDriver::Systemd)
            );
        }

        let config = &self.verbose_config().await?["containerd"];
        let default_runtime = config["defaultRuntimeName"].as_str().unwrap_or_default();
        Ok(config["runtimes"][default_runtime]["options"]["SystemdCgroup"] == true)
    }

    /// Returns the runtime's CNI configuration directory and sandbox image.
    ///
    /// # Errors
    /// If the runtime does not respond.
    pub async fn cri_config(&self) -> Result<CriConfig> {
        let config = self.verbose_config().await?;
        let text = |value: &serde_json::Value| value.as_str().unwrap_or_default().to_owned();
        Ok(CriConfig {
            cni_conf_dir: text(&config["cni"]["confDir"]),
            sandbox_image: text(&config["sandboxImage"]),
        })
    }

    /// Returns the image `name`, if it is on the node.
    ///
    /// # Errors
    /// If the runtime fails.
    pub async fn image(&self, name: &str) -> Result<Option<Image>> {
        let image = self.image_status(name).await?;
        if image.is_some() || !self.is_containerd() {
            return Ok(image);
        }

        // CRI knows the digests only of images that it has pulled.
        for alias in containerd::names_with_digest(self.channel(), name).await? {
            if let Some(image) = self.image_status(&alias).await? {
                return Ok(Some(image));
            }
        }
        Ok(None)
    }

    async fn image_status(&self, name: &str) -> Result<Option<Image>> {
        let spec = cri::ImageSpec { image: name.to_owned(), ..Default::default() };
        let request = cri::ImageStatusRequest { image: Some(spec), verbose: false };
        let reply =
            self.images.clone().image_status(with_default_timeout(request)).await?.into_inner();
        Ok(reply.image.map(image_from_cri))
    }

    /// Returns all images on the node.
    ///
    /// # Errors
    /// If the runtime fails.
    pub async fn images(&self) -> Result<Vec<Image>> {
        let request = cri::ListImagesRequest::default();
        let reply =
            self.images.clone().list_images(with_default_timeout(request)).await?.into_inner();
        Ok(reply.images.into_iter().map(image_from_cri).collect())
    }

    /// Returns the directory of images and writable layers, if the runtime reports it.
    pub async fn image_dir(&self) -> Option<PathBuf> {
        let reply = self
            .images
            .clone()
            .image_fs_info(with_default_timeout(cri::ImageFsInfoRequest {}))
            .await
            .ok()?;
        Some(reply.into_inner().image_filesystems.into_iter().next()?.fs_id?.mountpoint.into())
    }

    /// Pulls an image, with an optional user name and password, and returns its ID. With
    /// containerd, its layers are then on the disk.
    ///
    /// # Errors
    /// If the pull fails.
    pub async fn pull(
        &self,
        name: &str,
        credentials: Option<RegistryCredentials>,
    ) -> Result<String> {
        let auth = credentials.map(|RegistryCredentials { username, password }| cri::AuthConfig {
            username,
            password,
            ..Default::default()
        });

        let spec = cri::ImageSpec { image: name.to_owned(), ..Default::default() };
        let request = cri::PullImageRequest { image: Some(spec), auth, sandbox_config: None };
        let request = with_timeout(request, PULL_TIMEOUT);
        let mut images = self.images.clone();
        let pull = images.pull_image(request);

        let reply = if self.is_containerd {
            let synced =
                async { Snapshots::open(&self.channel).await?.sync_pull(&self.pulls, pull).await };
            synced.await.map_err(|error| Error::other(format!("{error:#}")))?
        } else {
            pull.await
        };
        Ok(reply?.into_inner().image_ref)
    }

    /// Removes an image.
    ///
    /// # Errors
    /// If the runtime fails. A missing image is not an error.
    pub async fn remove_image(&self, name: &str) -> Result<()> {
        let spec = cri::ImageSpec { image: name.to_owned(), ..Default::default() };
        let request = cri::RemoveImageRequest { image: Some(spec) };
        ignore_not_found(self.images.clone().remove_image(with_default_timeout(request)).await)
    }

    /// Returns the resource usage of all running containers.
    ///
    /// # Errors
    /// If the runtime fails.
    pub async fn container_stats(&self) -> Result<Vec<ContainerStats>> {
        let request = cri::ListContainerStatsRequest::default();
        let reply = self
            .runtime
            .clone()
            .list_container_stats(with_default_timeout(request))
            .await?
            .into_inner();
        Ok(reply.stats.into_iter().map(stats_from_cri).collect())
    }

    /// Stops every pod whose logs are below `logs_dir`, in parallel. Each container gets its
    /// termination grace period.
    ///
    /// # Errors
    /// If the runtime fails.
    pub async fn stop_all_pods(&self, logs_dir: &Path) -> Result<()> {
        self.remove_check_sandboxes().await?;
        let pods = self.pods().await?;
        let belongs_to_agent = |pod: &&RuntimePod| {
            pod.containers.iter().all(|c| Path::new(&c.log_path).starts_with(logs_dir))
        };

        let stops = pods.values().filter(belongs_to_agent).map(|pod| async move {
            let containers = pod.containers.iter().map(|container| {
                let seconds = container.grace_period_seconds.unwrap_or_default();
                self.stop_container(&container.id, Duration::from_secs(seconds.unsigned_abs()))
            });
            try_join_all(containers).await?;
            try_join_all(pod.sandboxes.iter().map(|sandbox| self.stop_sandbox(&sandbox.id))).await
        });
        try_join_all(stops).await.map(drop)
    }

    /// Starts and removes a sandbox below `cgroup_root`, unless a pod's sandbox is already running.
    ///
    /// With a third-party CNI the sandbox uses the host's network: the plugin may not be installed
    /// yet, and may reject a pod that the API server does not know.
    pub(crate) async fn check_sandbox(&self, cgroup_root: &str, cni: CniProvider) -> Result<()> {
        self.remove_check_sandboxes().await?;
        let state = cri::PodSandboxStateValue { state: cri::PodSandboxState::SandboxReady.into() };
        let running = cri::PodSandboxFilter { state: Some(state), ..Default::default() };
        if !self.list_sandboxes(running).await?.is_empty() {
            return Ok(());
        }

        let host_network = cni == CniProvider::External;
        let not_ready_reason = self.health().await?.not_ready_reason;
        if !host_network && !not_ready_reason.is_empty() {
            return Err(Error::other(not_ready_reason));
        }

        let mut config = to_cri_sandbox_config(&SandboxSpec {
            name: CHECK_SANDBOX.to_owned(),
            namespace: "kube-system".to_owned(),
            uid: CHECK_SANDBOX.to_owned(),
            hostname: CHECK_SANDBOX.to_owned(),
            cgroup_parent: format!("/{cgroup_root}"),
            host_network,
            ..SandboxSpec::default()
        });

        // Without a pod's labels, the agent does not clean the sandbox up as an orphan.
        config.labels = check_sandbox_labels();
        let request = cri::RunPodSandboxRequest { config: Some(config), ..Default::default() };
        let started = self.runtime.clone().run_pod_sandbox(with_default_timeout(request)).await;

        let removed = self.remove_check_sandboxes().await;
        started?;
        removed
    }

    /// Removes the sandboxes of `check_sandbox`, including any that an interrupted check left.
    async fn remove_check_sandboxes(&self) -> Result<()> {
        let filter =
            cri::PodSandboxFilter { label_selector: check_sandbox_labels(), ..Default::default() };

        for sandbox in self.list_sandboxes(filter).await? {
            self.stop_sandbox(&sandbox.id).await?;
            self.remove_sandbox(&sandbox.id).await?;
        }
        Ok(())
    }

    async fn list_sandboxes(&self, filter: cri::PodSandboxFilter) -> Result<Vec<cri::PodSandbox>> {
        let request = with_default_timeout(cri::ListPodSandboxRequest { filter: Some(filter) });
        Ok(self.runtime.clone().list_pod_sandbox(request).await?.into_inner().items)
    }

    /// Kills and removes every pod whose logs are below `logs`. Used when the node is reset.
    ///
    /// # Errors
    /// If the runtime fails.
    pub async fn remove_all_pods(&self, logs_dir: &Path) -> Result<()> {
        self.remove_check_sandboxes().await?;
        let pods = self.pods().await?;
        let belongs_to_agent = |pod: &&RuntimePod| {
            pod.containers.iter().all(|c| Path::new(&c.log_path).starts_with(logs_dir))
        };

        for pod in pods.values().filter(belongs_to_agent) {
            for container in &pod.containers {
                self.kill_and_remove_container(&container.id).await?;
            }

            for sandbox in &pod.sandboxes {
                self.stop_sandbox(&sandbox.id).await?;
                self.remove_sandbox(&sandbox.id).await?;
            }
        }

        Ok(())
    }

    /// Waits for a start that a stopped agent left in progress, because containerd rejects the
    /// removal of a container until then.
    async fn kill_and_remove_container(&self, id: &str) -> Result<()> {
        const POLL_INTERVAL: Duration = Duration::from_millis(100);

        let deadline = tokio::time::Instant::now() + CALL_TIMEOUT;
        loop {
            self.stop_container(id, Duration::ZERO).await?;
            match self.remove_container(id).await {
                Err(error)
                    if error.to_string().contains("in starting state")
                        && tokio::time::Instant::now() < deadline => {}
                result => return result,
            }
            tokio::time::sleep(POLL_INTERVAL).await;
        }
    }
}
