//! The container runtime: CRI over its unix socket, translated to the agent's own types.
//!
//! Only this module names CRI types; `messages` has the translation. What containerd does better than CRI is in `process`, and
//! what stands in for that with other runtimes in `plain`.

pub(crate) mod cdi;
pub mod containerd;
mod convert;
mod generic;

use std::collections::{BTreeMap, HashMap};
use std::path::{Path, PathBuf};
use std::time::Duration;

use futures::future::try_join_all;
use hyper_util::rt::TokioIo;
use jiff::Timestamp;
use tonic::transport::{Channel, Endpoint};
use tonic::{Code, Request, Status};
use wire::cri;
use wire::cri::image_service_client::ImageServiceClient;
use wire::cri::runtime_service_client::RuntimeServiceClient;

use crate::pod::resources::Limits;
use crate::pod::runtime_config::{ContainerWish, SandboxWish};
use crate::pod::{Container, RuntimePod, Sandbox};
pub use containerd::events::Event;
use convert::{
    POD_NAME, POD_NAMESPACE, POD_UID, container, container_config, image, limits, sandbox_config,
    time, usage,
};

const CALL_TIMEOUT: Duration = Duration::from_secs(120);
const PROBE_TIMEOUT: Duration = Duration::from_secs(2);
const PULL_TIMEOUT: Duration = Duration::from_secs(600);
const REPLY_BYTES_MAX: usize = 32 << 20;
const STOP_SLACK: Duration = Duration::from_secs(60);

/// Why the runtime did not do as asked.
#[derive(Debug, Clone, thiserror::Error)]
#[error("{message}")]
pub struct Error {
    /// Whether the thing asked about is not there.
    pub not_found: bool,
    /// The runtime's words.
    pub message: String,
}

impl Error {
    /// The runtime's words alone, as pods and their events show them.
    #[must_use]
    pub fn plain(&self) -> &str {
        let status = self.message.strip_prefix("rpc error: code = ");
        status.and_then(|rest| rest.split_once(" desc = ")).map_or(&self.message, |(_, text)| text)
    }
}

impl From<Status> for Error {
    fn from(status: Status) -> Self {
        // containerd answers some lookups of what is gone with Unknown.
        let not_found = status.code() == Code::NotFound || status.message().contains("not found");
        let message = format!("rpc error: code = {:?} desc = {}", status.code(), status.message());
        Self { not_found, message }
    }
}

/// The result of a call.
pub type Result<T> = std::result::Result<T, Error>;

/// An image the node has.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Image {
    /// The digest of its configuration.
    pub id: String,
    /// Its tags, then its digests.
    pub names: Vec<String>,
    /// Its size.
    pub bytes: u64,
    /// The user it runs as where the pod says nothing: a number, or a name.
    pub user: std::result::Result<i64, String>,
}

/// What a container uses at a moment.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct Usage {
    /// Id of the container.
    pub id: String,
    /// Labels of the container: pod and container names.
    pub pod: String,
    /// Namespace of its pod.
    pub namespace: String,
    /// Uid of its pod.
    pub uid: String,
    /// Its name.
    pub container: String,
    /// When this was read, in nanoseconds since the epoch.
    pub at_ns: i64,
    /// Processor time so far.
    pub cpu_ns: u64,
    /// Memory that cannot be taken back.
    pub working_set_bytes: u64,
    /// All of its memory, caches included.
    pub memory_bytes: u64,
    /// What of it belongs to no file.
    pub rss_bytes: u64,
    /// What it has written to disk outside of volumes.
    pub disk_bytes: u64,
    /// In how many files and directories.
    pub inodes: u64,
}

/// What the runtime is, and whether it can run pods.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct Health {
    /// `containerd://1.6.20`
    pub version: String,
    /// Why it cannot run pods; empty when it can.
    pub trouble: String,
    /// Its handlers, and whether pods have users of their own with each; empty for a runtime that does not say.
    pub handlers: BTreeMap<String, bool>,
    /// Whether containers may do without the groups that their image has for a user.
    pub strict_groups: bool,
}

/// A channel to the socket at `path`, connected when first used.
#[must_use]
pub fn channel(path: &Path) -> Channel {
    let path: PathBuf = path.to_owned();
    let endpoint = Endpoint::from_static("http://containerd.invalid");
    endpoint.connect_with_connector_lazy(tower::service_fn(move |_| {
        let path = path.clone();
        async move { tokio::net::UnixStream::connect(path).await.map(TokioIo::new) }
    }))
}

/// Whether a CRI runtime answers on `channel`.
pub async fn answers(channel: &Channel) -> bool {
    let mut client = RuntimeServiceClient::new(channel.clone());
    let call = client.version(cri::VersionRequest::default());
    matches!(tokio::time::timeout(PROBE_TIMEOUT, call).await, Ok(Ok(_)))
}

/// The runtime. Clones share a connection.
#[derive(Clone, Debug)]
pub struct Runtime {
    channel: Channel,
    runtime: RuntimeServiceClient<Channel>,
    images: ImageServiceClient<Channel>,
    is_containerd: bool,
}

/// A call that does not wait for ever.
pub(crate) fn timed<T>(message: T, timeout: Duration) -> Request<T> {
    let mut request = Request::new(message);
    request.set_timeout(timeout);
    request
}

fn soon<T>(message: T) -> Request<T> {
    timed(message, CALL_TIMEOUT)
}

/// A missing thing is as good as one that was just removed.
fn gone_is_fine<T>(result: std::result::Result<T, Status>) -> Result<()> {
    match result.map_err(Error::from) {
        Err(error) if !error.not_found => Err(error),
        _ => Ok(()),
    }
}

impl Runtime {
    /// The containerd behind `channel`.
    #[must_use]
    pub fn new(channel: Channel) -> Self {
        let runtime = RuntimeServiceClient::new(channel.clone());
        let images = ImageServiceClient::new(channel.clone());
        Self {
            runtime: runtime.max_decoding_message_size(REPLY_BYTES_MAX),
            images: images.max_decoding_message_size(REPLY_BYTES_MAX),
            channel,
            is_containerd: true,
        }
    }

    /// The connection itself, for containerd's own services.
    #[must_use]
    pub fn channel(&self) -> &Channel {
        &self.channel
    }

    /// What the runtime is and whether it is well.
    ///
    /// # Errors
    /// When it does not answer.
    pub async fn health(&self) -> Result<Health> {
        let mut client = self.runtime.clone();
        let version = client.version(soon(cri::VersionRequest::default())).await?.into_inner();
        let status = client.status(soon(cri::StatusRequest::default())).await?.into_inner();
        let conditions = status.status.unwrap_or_default().conditions;
        let handlers = status.runtime_handlers.into_iter();
        let handlers =
            handlers.map(|of| (of.name, of.features.is_some_and(|has| has.user_namespaces)));
        // Others are warnings, such as of settings that are deprecated.
        let bad = conditions
            .iter()
            .filter(|c| !c.status && ["RuntimeReady", "NetworkReady"].contains(&&*c.r#type));
        let trouble: Vec<String> =
            bad.map(|c| format!("{}: {} {}", c.r#type, c.reason, c.message)).collect();
        let version = format!("{}://{}", version.runtime_name, version.runtime_version);
        Ok(Health {
            version,
            trouble: trouble.join("; "),
            handlers: handlers.collect(),
            strict_groups: status.features.is_some_and(|has| has.supplemental_groups_policy),
        })
    }

    /// Everything the runtime has, by pod uid.
    ///
    /// # Errors
    /// When it does not answer.
    pub async fn pods(&self) -> Result<BTreeMap<String, RuntimePod>> {
        self.observe(HashMap::new()).await
    }

    /// What the runtime has of one pod.
    ///
    /// # Errors
    /// When it does not answer.
    pub async fn pod(&self, uid: &str) -> Result<RuntimePod> {
        let labels = HashMap::from([(POD_UID.to_owned(), uid.to_owned())]);
        Ok(self.observe(labels).await?.remove(uid).unwrap_or_default())
    }

    async fn observe(
        &self,
        labels: HashMap<String, String>,
    ) -> Result<BTreeMap<String, RuntimePod>> {
        let (mut one, mut two) = (self.runtime.clone(), self.runtime.clone());
        let filter = cri::PodSandboxFilter { label_selector: labels.clone(), ..Default::default() };
        let sandboxes =
            one.list_pod_sandbox(soon(cri::ListPodSandboxRequest { filter: Some(filter) }));
        let filter = cri::ContainerFilter { label_selector: labels, ..Default::default() };
        let containers =
            two.list_containers(soon(cri::ListContainersRequest { filter: Some(filter) }));
        let (sandboxes, containers) = tokio::join!(sandboxes, containers);
        let (sandboxes, containers) =
            (sandboxes?.into_inner().items, containers?.into_inner().containers);
        let sandboxes = try_join_all(sandboxes.iter().map(|s| self.sandbox_status(&s.id)));
        let containers = try_join_all(
            containers.iter().map(|c| self.container_status(&c.id, &c.pod_sandbox_id)),
        );
        let (sandboxes, containers) = tokio::join!(sandboxes, containers);
        let mut pods: BTreeMap<String, RuntimePod> = BTreeMap::new();
        let mut of = |labels: &HashMap<String, String>| -> String {
            let uid = labels.get(POD_UID).cloned().unwrap_or_default();
            let pod = pods.entry(uid.clone()).or_default();
            pod.uid.clone_from(&uid);
            pod.name = labels.get(POD_NAME).cloned().unwrap_or_default();
            pod.namespace = labels.get(POD_NAMESPACE).cloned().unwrap_or_default();
            uid
        };
        let sandboxes: Vec<_> =
            sandboxes?.into_iter().flatten().map(|(labels, s)| (of(&labels), s)).collect();
        let containers: Vec<_> =
            containers?.into_iter().flatten().map(|(labels, c)| (of(&labels), c)).collect();
        for (uid, sandbox) in sandboxes {
            pods.entry(uid).or_default().sandboxes.push(sandbox);
        }
        for (uid, container) in containers {
            pods.entry(uid).or_default().containers.push(container);
        }
        pods.remove(""); // not ours
        for pod in pods.values_mut() {
            pod.sandboxes.sort_by_key(|s| std::cmp::Reverse((s.attempt, s.created_at)));
            pod.containers.sort_by_key(|c| std::cmp::Reverse((c.attempt, c.created_at)));
        }
        Ok(pods)
    }

    async fn sandbox_status(&self, id: &str) -> Result<Option<(HashMap<String, String>, Sandbox)>> {
        let request =
            cri::PodSandboxStatusRequest { pod_sandbox_id: id.to_owned(), verbose: false };
        let status = match self.runtime.clone().pod_sandbox_status(soon(request)).await {
            Ok(reply) => reply.into_inner().status,
            Err(status) => match Error::from(status) {
                error if error.not_found => None,
                error => return Err(error),
            },
        };
        let Some(status) = status else { return Ok(None) };
        let network = status.network.clone().unwrap_or_default();
        let more = network.additional_ips.into_iter().map(|ip| ip.ip);
        let ips = std::iter::once(network.ip).chain(more).filter(|ip| !ip.is_empty()).collect();
        let sandbox = Sandbox {
            id: status.id.clone(),
            attempt: status.metadata.as_ref().map_or(0, |m| m.attempt),
            ready: status.state() == cri::PodSandboxState::SandboxReady,
            created_at: time(status.created_at).unwrap_or(Timestamp::UNIX_EPOCH),
            ips,
        };
        Ok(Some((status.labels, sandbox)))
    }

    async fn container_status(
        &self,
        id: &str,
        sandbox: &str,
    ) -> Result<Option<(HashMap<String, String>, Container)>> {
        let request = cri::ContainerStatusRequest { container_id: id.to_owned(), verbose: false };
        let status = match self.runtime.clone().container_status(soon(request)).await {
            Ok(reply) => reply.into_inner().status,
            Err(status) => match Error::from(status) {
                error if error.not_found => None,
                error => return Err(error),
            },
        };
        let Some(status) = status else { return Ok(None) };
        let labels = status.labels.clone();
        let sandbox_id = sandbox.to_owned();
        Ok(Some((labels, Container { sandbox_id, ..container(status) })))
    }

    /// Makes the sandbox of a pod and returns its id.
    ///
    /// # Errors
    /// When it cannot be made, mostly because of its network.
    pub async fn run_sandbox(&self, wish: &SandboxWish) -> Result<String> {
        let request = cri::RunPodSandboxRequest {
            config: Some(sandbox_config(wish)),
            runtime_handler: wish.handler.clone(),
        };
        Ok(self.runtime.clone().run_pod_sandbox(soon(request)).await?.into_inner().pod_sandbox_id)
    }

    /// Ends all processes of a sandbox and gives its addresses back.
    ///
    /// # Errors
    /// When the runtime fails; not when the sandbox is gone.
    pub async fn stop_sandbox(&self, id: &str) -> Result<()> {
        let request = cri::StopPodSandboxRequest { pod_sandbox_id: id.to_owned() };
        gone_is_fine(self.runtime.clone().stop_pod_sandbox(soon(request)).await)
    }

    /// Removes a stopped sandbox and its containers.
    ///
    /// # Errors
    /// When the runtime fails; not when the sandbox is gone.
    pub async fn remove_sandbox(&self, id: &str) -> Result<()> {
        let request = cri::RemovePodSandboxRequest { pod_sandbox_id: id.to_owned() };
        let removed = self.runtime.clone().remove_pod_sandbox(soon(request.clone())).await;
        if !self.has_stray_task(&removed) {
            return gone_is_fine(removed);
        }
        let filter =
            Some(cri::ContainerFilter { pod_sandbox_id: id.to_owned(), ..Default::default() });
        let listed = self
            .runtime
            .clone()
            .list_containers(soon(cri::ListContainersRequest { filter }))
            .await?;
        for container in listed.into_inner().containers {
            self.remove_container(&container.id).await?;
        }
        gone_is_fine(self.runtime.clone().remove_pod_sandbox(soon(request)).await)
    }

    /// Whether a removal was refused for a task that CRI does not know of.
    fn has_stray_task<T>(&self, removed: &std::result::Result<T, Status>) -> bool {
        self.is_containerd
            && removed
                .as_ref()
                .is_err_and(|status| status.code() == tonic::Code::FailedPrecondition)
    }

    /// Makes a container in sandbox `sandbox` and returns its id.
    ///
    /// # Errors
    /// When the runtime refuses.
    pub async fn create_container(
        &self,
        sandbox: &str,
        wish: &ContainerWish,
        of: &SandboxWish,
    ) -> Result<String> {
        let request = cri::CreateContainerRequest {
            pod_sandbox_id: sandbox.to_owned(),
            config: Some(container_config(wish, of)),
            sandbox_config: Some(sandbox_config(of)),
        };
        Ok(self.runtime.clone().create_container(soon(request)).await?.into_inner().container_id)
    }

    /// Starts a container.
    ///
    /// # Errors
    /// When its process cannot be started.
    pub async fn start_container(&self, id: &str) -> Result<()> {
        let request = cri::StartContainerRequest { container_id: id.to_owned() };
        self.runtime.clone().start_container(soon(request)).await?;
        Ok(())
    }

    /// Asks a container's process to end, and kills it after `grace`.
    ///
    /// # Errors
    /// When the runtime fails; not when the container is gone.
    pub async fn stop_container(&self, id: &str, grace: Duration) -> Result<()> {
        let timeout = i64::try_from(grace.as_millis().div_ceil(1000)).unwrap_or(i64::MAX);
        let request = cri::StopContainerRequest { container_id: id.to_owned(), timeout };
        let request = timed(request, grace + STOP_SLACK);
        gone_is_fine(self.runtime.clone().stop_container(request).await)
    }

    /// Removes a container that has ended.
    ///
    /// # Errors
    /// When the runtime fails; not when the container is gone.
    pub async fn remove_container(&self, id: &str) -> Result<()> {
        let request = cri::RemoveContainerRequest { container_id: id.to_owned() };
        let removed = self.runtime.clone().remove_container(soon(request.clone())).await;
        if !self.has_stray_task(&removed) {
            return gone_is_fine(removed);
        }
        let discarded = containerd::exec::discard(&self.channel, id).await;
        discarded.map_err(|error| Status::unknown(format!("end a stray task: {error:#}")))?;
        gone_is_fine(self.runtime.clone().remove_container(soon(request)).await)
    }

    /// Gives a running container other limits.
    ///
    /// # Errors
    /// When the kernel refuses them, or the container does not run.
    pub async fn resize(&self, id: &str, wanted: &Limits) -> Result<()> {
        // How readily the kernel kills it cannot be changed by this call.
        let linux = cri::LinuxContainerResources { oom_score_adj: 0, ..limits(wanted) };
        let (container_id, linux) = (id.to_owned(), Some(linux));
        let request = cri::UpdateContainerResourcesRequest { container_id, linux };
        self.runtime.clone().update_container_resources(soon(request)).await?;
        Ok(())
    }

    /// Keeps a running container on some processors, as `0-3,7`.
    ///
    /// # Errors
    /// When the kernel refuses them, or the container does not run.
    pub async fn pin(&self, id: &str, cpus: &str) -> Result<()> {
        let linux =
            cri::LinuxContainerResources { cpuset_cpus: cpus.to_owned(), ..Default::default() };
        let (container_id, linux) = (id.to_owned(), Some(linux));
        let request = cri::UpdateContainerResourcesRequest { container_id, linux };
        self.runtime.clone().update_container_resources(soon(request)).await?;
        Ok(())
    }

    /// Makes a container's log go to a new file of the same name.
    ///
    /// # Errors
    /// When the runtime fails.
    pub async fn reopen_log(&self, id: &str) -> Result<()> {
        let request = cri::ReopenContainerLogRequest { container_id: id.to_owned() };
        self.runtime.clone().reopen_container_log(soon(request)).await?;
        Ok(())
    }

    /// Runs a command in a container to its end: exit code and output.
    ///
    /// # Errors
    /// When it cannot be run, or takes longer than `timeout`.
    pub async fn exec_sync(
        &self,
        id: &str,
        command: &[String],
        timeout: Duration,
    ) -> Result<(i32, Vec<u8>)> {
        let request = cri::ExecSyncRequest {
            container_id: id.to_owned(),
            cmd: command.to_vec(),
            timeout: i64::try_from(timeout.as_secs().max(1)).unwrap_or(i64::MAX),
        };
        let request = timed(request, timeout + PROBE_TIMEOUT);
        let reply = self.runtime.clone().exec_sync(request).await?.into_inner();
        Ok((reply.exit_code, [reply.stdout, reply.stderr].concat()))
    }

    /// Where the runtime serves a container's own streams: its input, with `output` its output as well.
    ///
    /// # Errors
    /// When it does not run.
    pub async fn attach(&self, id: &str, tty: bool, output: bool) -> Result<String> {
        let request = cri::AttachRequest {
            container_id: id.to_owned(),
            stdin: true,
            tty,
            stdout: output,
            stderr: output && !tty,
        };
        Ok(self.runtime.clone().attach(soon(request)).await?.into_inner().url)
    }

    async fn config(&self) -> Result<serde_json::Value> {
        let request = soon(cri::StatusRequest { verbose: true });
        let reply = self.runtime.clone().status(request).await?.into_inner();
        Ok(serde_json::from_str(reply.info.get("config").map_or("", String::as_str))
            .unwrap_or_default())
    }

    /// Whether the runtime has systemd make the cgroups.
    ///
    /// # Errors
    /// When it does not answer.
    pub async fn wants_slices(&self) -> Result<bool> {
        // containerd knows this call only since version 2.
        if !self.is_containerd
            && let Ok(reply) = self.runtime.clone().runtime_config(soon(Default::default())).await
        {
            let linux = reply.into_inner().linux;
            return Ok(
                linux.is_some_and(|linux| linux.cgroup_driver() == cri::CgroupDriver::Systemd)
            );
        }
        let config = &self.config().await?["containerd"];
        let usual = config["defaultRuntimeName"].as_str().unwrap_or_default();
        Ok(config["runtimes"][usual]["options"]["SystemdCgroup"] == true)
    }

    /// The directory of CNI configurations and the sandboxes' image, as the runtime is configured.
    ///
    /// # Errors
    /// When it does not answer.
    pub async fn configured(&self) -> Result<(String, String)> {
        let config = self.config().await?;
        let text = |value: &serde_json::Value| value.as_str().unwrap_or_default().to_owned();
        Ok((text(&config["cni"]["confDir"]), text(&config["sandboxImage"])))
    }

    /// The image called `name`, where the node has it.
    ///
    /// # Errors
    /// When the runtime fails.
    pub async fn image(&self, name: &str) -> Result<Option<Image>> {
        let spec = cri::ImageSpec { image: name.to_owned(), ..Default::default() };
        let request = cri::ImageStatusRequest { image: Some(spec), verbose: false };
        let reply = self.images.clone().image_status(soon(request)).await?.into_inner();
        Ok(reply.image.map(image))
    }

    /// All images of the node.
    ///
    /// # Errors
    /// When the runtime fails.
    pub async fn images(&self) -> Result<Vec<Image>> {
        let request = cri::ListImagesRequest::default();
        let reply = self.images.clone().list_images(soon(request)).await?.into_inner();
        Ok(reply.images.into_iter().map(image).collect())
    }

    /// Where the runtime keeps images and what containers write, if it says so.
    pub async fn image_dir(&self) -> Option<PathBuf> {
        let reply =
            self.images.clone().image_fs_info(soon(cri::ImageFsInfoRequest {})).await.ok()?;
        Some(reply.into_inner().image_filesystems.into_iter().next()?.fs_id?.mountpoint.into())
    }

    /// Fetches an image from its registry, as `user` with `password` where given.
    ///
    /// # Errors
    /// When it cannot be had.
    pub async fn pull(&self, name: &str, login: Option<(String, String)>) -> Result<String> {
        let auth = login.map(|(username, password)| cri::AuthConfig {
            username,
            password,
            ..Default::default()
        });
        let spec = cri::ImageSpec { image: name.to_owned(), ..Default::default() };
        let request = cri::PullImageRequest { image: Some(spec), auth, sandbox_config: None };
        let request = timed(request, PULL_TIMEOUT);
        Ok(self.images.clone().pull_image(request).await?.into_inner().image_ref)
    }

    /// Removes an image.
    ///
    /// # Errors
    /// When the runtime fails; not when the image is gone.
    pub async fn remove_image(&self, name: &str) -> Result<()> {
        let spec = cri::ImageSpec { image: name.to_owned(), ..Default::default() };
        let request = cri::RemoveImageRequest { image: Some(spec) };
        gone_is_fine(self.images.clone().remove_image(soon(request)).await)
    }

    /// What every running container uses.
    ///
    /// # Errors
    /// When the runtime fails.
    pub async fn usage(&self) -> Result<Vec<Usage>> {
        let request = cri::ListContainerStatsRequest::default();
        let reply = self.runtime.clone().list_container_stats(soon(request)).await?.into_inner();
        Ok(reply.stats.into_iter().map(usage).collect())
    }

    /// Kills and removes every pod whose logs are below `logs`, for a node that is being taken apart.
    ///
    /// # Errors
    /// When the runtime fails.
    pub async fn remove_everything(&self, logs: &Path) -> Result<()> {
        let pods = self.pods().await?;
        let ours = |pod: &&RuntimePod| {
            pod.containers.iter().all(|c| Path::new(&c.log_path).starts_with(logs))
        };
        for pod in pods.values().filter(ours) {
            for container in &pod.containers {
                self.stop_container(&container.id, Duration::ZERO).await?;
                self.remove_container(&container.id).await?;
            }
            for sandbox in &pod.sandboxes {
                self.stop_sandbox(&sandbox.id).await?;
                self.remove_sandbox(&sandbox.id).await?;
            }
        }
        Ok(())
    }
}
