//! Starts sandboxes and containers: pulls images, prepares volumes and the environment, calls the
//! runtime and runs `postStart` hooks.
//!
//! Upstream: `startContainer` in `pkg/kubelet/kuberuntime`.

use std::collections::{BTreeMap, BTreeSet};
use std::path::PathBuf;
use std::sync::Arc;
use std::time::Duration;

use client::{Cache, Client, EventType, Recorder};
use daemon::Clock;
use jiff::SignedDuration;
use k8s_openapi::api::core::v1::{
    ConfigMap, Container as ContainerSpec, ObjectReference, Pod, Secret, Service,
};
use k8s_openapi::api::node::v1::RuntimeClass;
use kinds::restore::HELD_REASON;
use oci::credentials::credentials_for_image;
use oci::registry::PushedImage;
use parking_lot::Mutex;
use wire::apiserver::PodImage;

use super::namespace_holds::NamespaceHolds;
use super::start_limiter::StartLimiter;
use crate::cm::device_manager::{ContainerRef, DeviceManager};
use crate::cm::dra::DraManager;
use crate::cm::state::AssignmentState;
use crate::events::object_ref;
use crate::images::credential_providers::CredentialProvider;
use crate::images::puller::{ImagePuller, Pull, RegistryOutage};
use crate::pod::env::{EnvSources, build_environment};
use crate::pod::expansion::ArgumentExpander;
use crate::pod::limits::{
    self, LimitError, PULL_SECRETS_BYTES_MAX, REFERENCED_BYTES_MAX, REFERENCED_OBJECTS_MAX,
    SetupError,
};
use crate::pod::node_info::NodeInfo;
use crate::pod::options::{ContainerOptions, Ulimit};
use crate::pod::runtime_config::{self, Mount, SandboxSpec};
use crate::pod::{ContainerType, WaitingReason, host_network, namespace, uid};
use crate::prober::handlers::{HandlerTarget, run_hook};
use crate::runtime::shared_network::NetworkOwner;
use crate::runtime::{Image, Runtime, cdi, ulimits};
use crate::secret_arguments::SecretArguments;
use crate::volumes::fill::FillError;
use crate::volumes::object_cache::{Interner, Referenced};
use crate::volumes::watch_manager::StaleFlag;
use crate::volumes::{ObjectReferences, VolumeManager, host_devices, read_env_files};

const FAILED_CREATE_SANDBOX: &str = "FailedCreatePodSandBox";

const CONFIG_RETRY: SignedDuration = SignedDuration::from_secs(5);

/// Retry interval for a container that waits for another pod.
const OTHER_POD_RETRY: SignedDuration = SignedDuration::from_secs(1);

/// Retry interval for a container that exceeds a limit. Each attempt costs work up to that limit.
const TOO_LARGE_RETRY: SignedDuration = SignedDuration::from_secs(60);

/// How long to wait when refreshing an object that is already cached.
const REREAD_TIMEOUT: Duration = Duration::from_secs(1);

/// The kernel's limit on the length of a hostname.
const MAX_FQDN_BYTES: usize = 64;
const INITIAL_PULL_BACKOFF_SECONDS: i64 = 10;
const MAX_PULL_BACKOFF_SECONDS: i64 = 300;

/// Why a container failed to start, and how long to wait before retrying.
pub(crate) struct StartFailure {
    pub(crate) waiting: WaitingReason,
    pub(crate) retry_after: SignedDuration,
}

impl StartFailure {
    /// Returns the message for a `Failed` event, or `None` if no further event is due.
    pub(crate) fn event_message(&self) -> Option<String> {
        let WaitingReason { reason, message } = &self.waiting;
        match reason.as_str() {
            "PostStartHookError" | "ContainerCreating" | HELD_REASON => None,
            "ErrImagePull" | "ErrImageNeverPull" | "InvalidImageName" => {
                Some(format!("Error: {reason}"))
            }
            _ => Some(format!("Error: {message}")),
        }
    }

    fn inspect_error(image: &str, error: &crate::runtime::Error) -> Self {
        Self::new("ImageInspectError", format!("Failed to inspect image {image:?}: {error}"))
    }

    fn waiting_for_other_pod(message: String) -> Self {
        Self { retry_after: OTHER_POD_RETRY, ..Self::new("ContainerCreating", message) }
    }

    fn held() -> Self {
        let message = "the namespace waits for the objects of its newest recovery point";
        Self { retry_after: OTHER_POD_RETRY, ..Self::new(HELD_REASON, message) }
    }

    fn config_error(error: impl std::fmt::Display) -> Self {
        Self::new("CreateContainerConfigError", error.to_string())
    }

    fn new(reason: &str, message: impl Into<String>) -> Self {
        let waiting = WaitingReason { reason: reason.to_owned(), message: message.into() };
        Self { waiting, retry_after: CONFIG_RETRY }
    }
}

impl From<WaitingReason> for StartFailure {
    fn from(waiting: WaitingReason) -> Self {
        Self { waiting, retry_after: CONFIG_RETRY }
    }
}

impl From<SetupError> for StartFailure {
    fn from(error: SetupError) -> Self {
        let retry_after = match error {
            SetupError::TooLarge(_) => TOO_LARGE_RETRY,
            SetupError::Failed(_) => CONFIG_RETRY,
        };
        Self { retry_after, ..Self::new("CreateContainerConfigError", error.to_string()) }
    }
}

/// Why a pod's sandbox cannot be configured or run.
#[derive(Debug, thiserror::Error)]
enum SandboxError {
    #[error(
        "failed to construct FQDN from pod hostname and cluster domain, FQDN {0} is too long \
         ({MAX_FQDN_BYTES} characters is the max, {length} characters requested)",
        length = .0.len()
    )]
    FqdnTooLong(String),
    #[error("failed to get sandbox runtime: {0}")]
    RuntimeClass(client::Error),
    #[error("can't set `spec.hostUsers: false`, runtime does not support user namespaces")]
    RuntimeLacksUserNamespaces,
    #[error(
        "can't set `spec.hostUsers: false`, RuntimeClass handler {0:?} does not support user \
         namespaces"
    )]
    HandlerLacksUserNamespaces(String),
    #[error("create user namespace: {0}")]
    UserNamespace(std::io::Error),
    #[error(transparent)]
    Runtime(#[from] crate::runtime::Error),
}

/// Why a pod has no sandbox.
pub(crate) struct SandboxFailure {
    /// The reason for the event.
    pub(crate) reason: &'static str,
    pub(crate) error: SetupError,
}

impl SandboxFailure {
    fn new(reason: &'static str, error: impl Into<SetupError>) -> Self {
        Self { reason, error: error.into() }
    }
}

impl From<SandboxError> for SandboxFailure {
    fn from(error: SandboxError) -> Self {
        Self::new(FAILED_CREATE_SANDBOX, format!("Failed to create pod sandbox: {error}"))
    }
}

/// The sandbox and namespaces in which a container starts.
pub(crate) struct ContainerPlacement<'a> {
    pub(crate) sandbox: &'a str,
    /// The container whose PID namespace to join.
    pub(crate) target_id: Option<String>,
    /// The pod IPs.
    pub(crate) ips: Vec<String>,
}

/// The components that starting a container needs. The starters of all pods share them.
pub(crate) struct StarterDependencies {
    pub(crate) node: Arc<NodeInfo>,
    pub(crate) client: Client,
    /// Provides the Services for environment variables.
    pub(crate) cache: Cache,
    pub(crate) holds: NamespaceHolds,
    pub(crate) runtime: Runtime,
    pub(crate) puller: Arc<ImagePuller>,
    pub(crate) credential_providers: Arc<[CredentialProvider]>,
    pub(crate) sandbox_starts: StartLimiter,
    /// Separate from `sandbox_starts`, so that a pod that has its sandbox does not wait for those of
    /// all later pods.
    pub(crate) container_starts: StartLimiter,
    pub(crate) volumes: VolumeManager,
    pub(crate) devices: Arc<DeviceManager>,
    pub(crate) dra: Arc<DraManager>,
    pub(crate) assignments: Arc<AssignmentState>,
    /// The ConfigMaps that pods reference, shared among them.
    pub(crate) config_maps: Interner<ConfigMap>,
    /// The Secrets that pods reference, shared among them.
    pub(crate) secrets: Interner<Secret>,
    pub(crate) events: Recorder,
    pub(crate) clock: Clock,
}

/// Starts the sandbox and containers of one pod.
pub(crate) struct ContainerStarter {
    /// The IDs of the images that the pod has already been allowed to use.
    authorized_images: BTreeSet<String>,
    deps: Arc<StarterDependencies>,
    volumes_stale: StaleFlag,
    /// Consecutive pull failures, by image.
    pull_failures: BTreeMap<String, u32>,
    config_maps: ReferenceCache<ConfigMap>,
    secrets: ReferenceCache<Secret>,
    /// Held while the runtime creates and starts a container.
    runtime_call: Arc<tokio::sync::Mutex<()>>,
}

/// Adds the `rro` option to recursive read-only mounts in an OCI spec. containerd's CRI supports
/// them only from version 2.
fn apply_recursive_read_only(spec: &mut serde_json::Value, mounts: &[runtime_config::Mount]) {
    for mount in spec["mounts"].as_array_mut().into_iter().flatten() {
        let is_recursive_mount = |mount_spec: &&runtime_config::Mount| {
            mount_spec.recursive && mount["destination"] == mount_spec.container_path
        };

        if mounts.iter().any(|mount_spec| is_recursive_mount(&mount_spec))
            && let Some(options) = mount["options"].as_array_mut()
        {
            options.push("rro".into());
        }
    }
}

/// The last version read of each referenced object, by name.
type ReferenceCache<T> = Mutex<BTreeMap<String, Arc<T>>>;

impl ContainerStarter {
    pub(crate) fn new(deps: Arc<StarterDependencies>, volumes_stale: StaleFlag) -> Self {
        let config_maps = ReferenceCache::default();
        let secrets = ReferenceCache::default();
        Self {
            deps,
            volumes_stale,
            pull_failures: BTreeMap::new(),
            authorized_images: BTreeSet::new(),
            config_maps,
            secrets,
            runtime_call: Arc::default(),
        }
    }

    /// Returns a future that waits until [`Self::start_container`] can be dropped safely. The
    /// runtime reports a container whose start was cancelled as failed with `StartError`.
    pub(crate) fn cancellation_point(&self) -> impl Future<Output: Send> + Send + use<> {
        self.runtime_call.clone().lock_owned()
    }

    /// Sets up the pod's volumes and ResourceClaims, creates its sandbox and returns the sandbox ID.
    pub(crate) async fn create_sandbox(
        &self,
        pod: &Arc<Pod>,
        attempt: u32,
    ) -> Result<String, SandboxFailure> {
        if let Some(spec) = &pod.spec {
            limits::check_spec(spec)
                .map_err(|error| SandboxFailure::new(FAILED_CREATE_SANDBOX, error))?;
        }

        let config = self.sandbox_spec(pod, attempt).await?;
        std::fs::create_dir_all(&config.log_dir).map_err(|error| {
            SandboxFailure::new(FAILED_CREATE_SANDBOX, format!("{}: {error}", config.log_dir))
        })?;

        self.prepare_volumes(pod, Vec::new())
            .await
            .map_err(|error| SandboxFailure::new("FailedMount", error))?;
        self.deps.dra.prepare_resources(pod).await.map_err(|error| {
            let message =
                format!("Failed to prepare dynamic resources: prepare dynamic resources: {error}");
            SandboxFailure::new("FailedPrepareDynamicResources", message)
        })?;

        let started = self.deps.sandbox_starts.run(self.deps.runtime.run_sandbox(&config)).await;
        Ok(started.map_err(SandboxError::Runtime)?)
    }

    /// Returns the sandbox configuration, with the runtime handler and user namespace resolved.
    async fn sandbox_spec(&self, pod: &Pod, attempt: u32) -> Result<SandboxSpec, SandboxError> {
        let mut config = runtime_config::sandbox_config(pod, &self.deps.node, attempt);
        if config.hostname.len() > MAX_FQDN_BYTES && !config.host_network {
            return Err(SandboxError::FqdnTooLong(config.hostname));
        }

        config.runtime_handler =
            self.runtime_handler(pod).await.map_err(SandboxError::RuntimeClass)?;
        if crate::host::userns::uses_user_namespace(pod) {
            let handlers = self.deps.runtime.health().await?.handlers;
            if handlers.get(&config.runtime_handler) != Some(&true) {
                return Err(match config.runtime_handler.as_str() {
                    "" => SandboxError::RuntimeLacksUserNamespaces,
                    handler => SandboxError::HandlerLacksUserNamespaces(handler.to_owned()),
                });
            }
        }

        config.userns_base = self.userns_base(pod)?;
        Ok(config)
    }

    /// Returns the first host ID of the pod's user namespace, if it has one.
    fn userns_base(&self, pod: &Pod) -> Result<Option<u32>, SandboxError> {
        let dir = self.deps.volumes.pod_dir(uid(pod));
        let first_host_id = crate::host::userns::uses_user_namespace(pod)
            .then(|| crate::host::userns::allocate_id_range(&dir));
        first_host_id.transpose().map_err(SandboxError::UserNamespace)
    }

    /// Returns the runtime handler of the pod's RuntimeClass, or an empty string for the default.
    async fn runtime_handler(&self, pod: &Pod) -> Result<String, client::Error> {
        let class = pod.spec.as_ref().and_then(|spec| spec.runtime_class_name.as_deref());
        let Some(class) = class.filter(|class| !class.is_empty()) else { return Ok(String::new()) };
        let class = self.deps.client.get::<RuntimeClass>("", class).await;
        class.map(|class| class.handler)
    }

    /// Sets up or refreshes the pod's volumes.
    pub(crate) async fn prepare_volumes(
        &self,
        pod: &Arc<Pod>,
        ips: Vec<String>,
    ) -> Result<BTreeMap<String, PathBuf>, SetupError> {
        let sources = self.fetch_sources(pod, ips).await?;
        self.deps.volumes.prepare(pod, &self.deps.node, &sources).await
    }

    /// Fetches the ConfigMaps, Secrets and Services that the pod references.
    async fn fetch_sources(
        &self,
        pod: &Pod,
        pod_ips: Vec<String>,
    ) -> Result<EnvSources, SetupError> {
        let ObjectReferences { config_maps, secrets } = crate::volumes::referenced_objects(pod);
        let namespace = namespace(pod);
        let deps = &self.deps;
        let mut sources = EnvSources { pod_ips, ..EnvSources::default() };

        let count = config_maps.len() + secrets.len();
        limits::check_count(count, REFERENCED_OBJECTS_MAX, "ConfigMaps and Secrets")?;
        for name in config_maps {
            if let Some(config_map) = self
                .fetch_referenced(&self.config_maps, &deps.config_maps, namespace, &name)
                .await?
            {
                self.count_referenced(&mut sources, &*config_map)?;
                sources.config_maps.insert(name, config_map);
            }
        }
        for name in secrets {
            if let Some(secret) =
                self.fetch_referenced(&self.secrets, &deps.secrets, namespace, &name).await?
            {
                self.count_referenced(&mut sources, &*secret)?;
                sources.secrets.insert(name, secret);
            }
        }

        sources.services = deps
            .cache
            .list::<Service>()
            .into_iter()
            .filter(|s| {
                let service_namespace = s.metadata.namespace.as_deref();
                service_namespace == Some(namespace)
                    || (service_namespace == Some("default")
                        && s.metadata.name.as_deref() == Some("kubernetes"))
            })
            .collect();
        Ok(sources)
    }

    /// Adds the size of `object` to `sources`. Releases the cached objects if the sum is too large.
    fn count_referenced(
        &self,
        sources: &mut EnvSources,
        object: &impl Referenced,
    ) -> Result<(), LimitError> {
        sources.referenced_bytes += object.data_bytes();
        if sources.referenced_bytes <= REFERENCED_BYTES_MAX {
            return Ok(());
        }

        self.config_maps.lock().clear();
        self.secrets.lock().clear();
        let what = "the ConfigMaps and Secrets that the pod references";
        Err(LimitError::size(what, REFERENCED_BYTES_MAX))
    }

    /// Fetches an object, falling back to the cached copy if the API server is unreachable, so that
    /// containers can still restart. Returns `None` if it does not exist.
    async fn fetch_referenced<T: Referenced>(
        &self,
        cached: &ReferenceCache<T>,
        interner: &Interner<T>,
        namespace: &str,
        name: &str,
    ) -> Result<Option<Arc<T>>, SetupError> {
        let cached_copy = cached.lock().get(name).cloned();
        let request = self.deps.client.get::<T>(namespace, name);
        let timeout = if cached_copy.is_some() { REREAD_TIMEOUT } else { Duration::MAX };

        match tokio::time::timeout(timeout, request).await {
            Ok(Ok(object)) => {
                let object = interner.intern(object);
                cached.lock().insert(name.to_owned(), object.clone());
                Ok(Some(object))
            }
            Ok(Err(error)) if error.is_not_found() => {
                cached.lock().remove(name);
                Ok(None)
            }
            Ok(Err(error)) if error.is_forbidden() || cached_copy.is_none() => {
                Err(SetupError::Failed(error.to_string()))
            }
            Ok(Err(_)) | Err(_) => {
                self.volumes_stale.set();
                Ok(cached_copy)
            }
        }
    }

    /// Creates and starts a container in a sandbox.
    pub(crate) async fn start_container(
        &mut self,
        pod: &Arc<Pod>,
        container_type: ContainerType,
        container: &ContainerSpec,
        attempt: u32,
        placement: ContainerPlacement<'_>,
    ) -> Result<(), StartFailure> {
        // A static pod must start without an API server.
        if !crate::static_pods::is_static(pod)
            && self.deps.holds.is_held(namespace(pod)).await.map_err(StartFailure::config_error)?
        {
            return Err(StartFailure::held());
        }

        let ContainerPlacement { sandbox, target_id, ips } = placement;
        let options =
            ContainerOptions::parse(pod, container).map_err(StartFailure::config_error)?;
        let network_owner = self.find_network_owner(pod, &options).await?;

        let image_name = container.image.clone().unwrap_or_default();
        let image = self
            .ensure_image(pod, container, &image_name, container.image_pull_policy.as_deref())
            .await?;

        // Set up the volumes before the environment, which may read files from them.
        let mut sources = self.fetch_sources(pod, ips.clone()).await?;
        let deps = self.deps.clone();
        let mut volumes = deps.volumes.prepare(pod, &deps.node, &sources).await?;

        sources.files = read_env_files(container, &volumes)?;
        self.mount_image_volumes(pod, container, &mut volumes).await?;

        let env = build_environment(pod, container, &deps.node, &sources)?;
        let mut config =
            runtime_config::container_config(pod, container, &deps.node, attempt, &image.user)?;
        deps.assignments.apply_cpuset(uid(pod), &container.name, &mut config.limits);

        // On OOM, kill all of the container's processes rather than leave it running without one.
        config
            .limits
            .unified
            .extend(crate::host::cgroup::is_v2().then_some(("memory.oom.group", 1)));

        config.image_id = image.id;
        config.target_id = target_id;

        let mut expander =
            ArgumentExpander::for_process(&env, limits::exec_bytes_max(pod, container));
        let mut expand = |words: Option<&[String]>| {
            expander.expand(words.unwrap_or_default()).map_err(SetupError::from)
        };

        config.command = expand(container.command.as_deref())?;
        config.args = expand(container.args.as_deref())?;
        // Add mounts and devices.
        config.mounts =
            deps.volumes.container_mounts(pod, container, &volumes, &env, &deps.node)?;
        config.devices = crate::volumes::container_devices(pod, container, &volumes)?;
        host_devices::convert_mounts(&mut config, &options.devices)
            .map_err(StartFailure::config_error)?;
        Box::pin(self.fill_volumes(pod, &options, &config)).await?;
        if crate::host::machine_info::has_selinux() {
            crate::volumes::selinux::relabel(&mut config.mounts, &options.file_labels)
                .await
                .map_err(StartFailure::config_error)?;
        }

        let mut sandbox_spec = runtime_config::sandbox_config(pod, &deps.node, 0);
        sandbox_spec.userns_base = self.userns_base(pod).map_err(StartFailure::config_error)?;
        self.add_managed_files(pod, container, &ips, &options, &mut config).map_err(|error| {
            StartFailure::new(
                "CreateContainerError",
                format!("set up the container's termination log and hosts file: {error}"),
            )
        })?;

        config.env = env;
        let secrets = &SecretArguments::take(pod, &mut config.env).map_err(SetupError::from)?;
        secrets
            .save(&deps.volumes.pod_dir(uid(pod)), &container.name)
            .map_err(StartFailure::config_error)?;

        let container_ref = ContainerRef { pod_uid: uid(pod), name: &container.name };
        deps.devices
            .allocate_for_container(&deps.assignments, container_ref, &mut config)
            .await
            .map_err(StartFailure::config_error)?;

        config
            .cdi_devices
            .extend(deps.dra.cdi_devices(pod, container).map_err(StartFailure::config_error)?);
        let start = async {
            let _uninterruptible = self.runtime_call.lock().await;
            let id = self
                .create_container(sandbox, &config, &sandbox_spec, &options.ulimits, network_owner)
                .await?;
            self.start_created_container(pod, &container.name, attempt, &id, secrets)
                .await
                .map(|()| id)
        };
        let id = deps.container_starts.run(Box::pin(start)).await?;

        if container_type != ContainerType::Init {
            let ip = ips.first().or(deps.node.ips.first()).map_or("127.0.0.1", String::as_str);
            self.run_post_start_hook(pod, HandlerTarget { id: &id, container, ip, secrets })
                .await?;
        }

        Ok(())
    }

    /// Returns the sandbox whose network the container joins, if that is not its own.
    async fn find_network_owner(
        &self,
        pod: &Pod,
        options: &ContainerOptions,
    ) -> Result<Option<NetworkOwner>, StartFailure> {
        let owner = self.deps.runtime.network_owner(pod, &options.network_of).await;
        let owner = owner.map_err(StartFailure::config_error)?;
        if owner.is_some() || options.network_of.is_empty() {
            return Ok(owner);
        }

        let labels = options.network_of.iter().map(|(key, value)| format!("{key}={value}"));
        Err(StartFailure::waiting_for_other_pod(format!(
            "waiting to join the network of a pod with the labels {:.500}. It must run on this \
             node, in this namespace, and have a network of its own",
            Vec::from_iter(labels).join(",")
        )))
    }

    /// Copies the image's files into the empty volumes that `options` lists.
    async fn fill_volumes(
        &self,
        pod: &Pod,
        options: &ContainerOptions,
        config: &runtime_config::ContainerRunSpec,
    ) -> Result<(), StartFailure> {
        for mount in &config.mounts {
            let path = &mount.container_path;
            if !options.fill_from_image.contains(&PathBuf::from(path)) {
                continue;
            }

            let filled = self.deps.volumes.fill_from_image(pod, &config.image_id, mount).await;
            filled.map_err(|error| {
                let message = format!("cannot fill the volume at {path} from the image: {error}");
                match error {
                    FillError::Busy => StartFailure::waiting_for_other_pod(message),
                    _ => StartFailure::config_error(message),
                }
            })?;
        }

        Ok(())
    }

    /// Links the log of the new container `id`, and starts it.
    async fn start_created_container(
        &self,
        pod: &Pod,
        name: &str,
        attempt: u32,
        id: &str,
        secrets: &SecretArguments,
    ) -> Result<(), StartFailure> {
        let deps = &self.deps;
        if let Err(error) =
            crate::logs::symlinks::create(&deps.node.log_dir, pod, name, attempt, id)
        {
            tracing::warn!(%error, container = id, "failed to create container log symlink");
        }

        let event_ref = object_ref(pod, Some(name));
        deps.events.record(event_ref.clone(), EventType::Normal, "Created", "Container created");
        deps.runtime.start_container(id).await.map_err(|error| {
            StartFailure::new("RunContainerError", secrets.redact(error.description()))
        })?;

        deps.events.record(event_ref, EventType::Normal, "Started", "Container started");
        Ok(())
    }

    /// Creates a container, and edits its OCI spec for what CRI cannot express.
    async fn create_container(
        &self,
        sandbox: &str,
        config: &runtime_config::ContainerRunSpec,
        sandbox_spec: &SandboxSpec,
        limits: &[Ulimit],
        network_owner: Option<NetworkOwner>,
    ) -> Result<String, StartFailure> {
        let failed = |message: String| StartFailure::new("CreateContainerError", message);
        let edits =
            cdi::resolve_edits(&config.cdi_devices).map_err(|error| failed(error.to_string()))?;
        let runtime = &self.deps.runtime;
        let id = runtime.create_container(sandbox, config, sandbox_spec).await;
        let id = id.map_err(|error| failed(error.description().to_owned()))?;
        let has_recursive_mount = config.mounts.iter().any(|mount| mount.recursive);

        if has_recursive_mount || !edits.is_empty() || !limits.is_empty() || network_owner.is_some()
        {
            let change = |spec: &mut serde_json::Value| {
                apply_recursive_read_only(spec, &config.mounts);
                for limit in limits {
                    ulimits::apply(spec, *limit);
                }
                if let Some(owner) = &network_owner {
                    owner.apply(spec)?;
                }

                let mut edits = edits.iter();
                let edited =
                    edits.try_for_each(|edits| cdi::apply(spec, edits, cdi::stat_host_device));
                edited.map_err(|error| anyhow::anyhow!("CDI device injection failed: {error}"))
            };

            let edited = crate::runtime::containerd::containers::edit_oci_spec(
                runtime.channel(),
                &id,
                change,
            )
            .await;
            edited.map_err(|error| failed(format!("{error:#}")))?;
        }

        Ok(id)
    }

    /// Pulls and mounts the image volumes that a container uses.
    async fn mount_image_volumes(
        &mut self,
        pod: &Pod,
        container: &ContainerSpec,
        volume_paths: &mut BTreeMap<String, PathBuf>,
    ) -> Result<(), StartFailure> {
        let mounted = |name: &str| container.volume_mounts.iter().flatten().any(|m| m.name == name);
        for volume in pod.spec.iter().flat_map(|spec| spec.volumes.iter().flatten()) {
            let Some(source) = volume.image.as_ref().filter(|_| mounted(&volume.name)) else {
                continue;
            };

            let reference = source.reference.clone().unwrap_or_default();
            let policy = source.pull_policy.as_deref();
            let image = self.ensure_image(pod, container, &reference, policy).await?;

            let path = self.deps.volumes.mount_image(pod, &volume.name, &image.id).await;
            let path = path.map_err(StartFailure::config_error)?;
            volume_paths.insert(volume.name.clone(), path);
        }

        Ok(())
    }

    /// Runs the `postStart` hook, and kills the container if it fails.
    async fn run_post_start_hook(
        &self,
        pod: &Pod,
        target: HandlerTarget<'_>,
    ) -> Result<(), StartFailure> {
        let HandlerTarget { id, container, .. } = target;
        let hook = container.lifecycle.as_ref().and_then(|l| l.post_start.as_ref());
        let Some(hook) = hook else { return Ok(()) };
        let result = run_hook(&self.deps.runtime, hook, target).await;
        let Err(error) = result else { return Ok(()) };

        // Keep the hook's output out of events, because it may contain secrets.
        tracing::info!(container = id, %error, "postStart hook failed");
        let event_ref = object_ref(pod, Some(&container.name));
        let events = &self.deps.events;
        events.record(
            event_ref.clone(),
            EventType::Warning,
            "FailedPostStartHook",
            "PostStartHook failed",
        );
        events.record(event_ref, EventType::Normal, "Killing", "FailedPostStartHook");

        let grace = pod.spec.as_ref().map_or(0, runtime_config::termination_grace_seconds);
        let grace = Duration::from_secs(u64::try_from(grace).unwrap_or(0));
        if let Err(error) = self.deps.runtime.stop_container(id, grace).await {
            tracing::warn!(container = id, %error, "failed to stop container after postStart hook failure");
        }

        let hook_description = match (&hook.exec, &hook.http_get) {
            (Some(exec), _) => {
                format!(
                    "Exec lifecycle hook ([{}])",
                    exec.command.clone().unwrap_or_default().join(" ")
                )
            }
            (_, Some(get)) => {
                format!("HTTP lifecycle hook ({})", get.path.as_deref().unwrap_or_default())
            }
            _ => "Lifecycle hook".to_owned(),
        };

        let namespace = namespace(pod);
        let pod_ref = crate::pod::name(pod);
        let pod_ref = format!("{pod_ref}_{namespace}({})", uid(pod));

        let message = format!(
            "{hook_description} for Container {:?} in Pod {pod_ref:?} failed - error: {error}",
            container.name
        );
        Err(StartFailure::new("PostStartHookError", message))
    }

    /// Creates and mounts the container's termination message file and `/etc/hosts`.
    fn add_managed_files(
        &self,
        pod: &Pod,
        container: &ContainerSpec,
        ips: &[String],
        options: &ContainerOptions,
        config: &mut runtime_config::ContainerRunSpec,
    ) -> std::io::Result<()> {
        let dir = self.deps.volumes.pod_dir(uid(pod));
        let container_dir = dir.join("containers").join(&container.name);
        std::fs::create_dir_all(&container_dir)?;

        let message_file = container_dir.join(config.attempt.to_string());
        std::fs::write(&message_file, "")?;

        let permissions = std::os::unix::fs::PermissionsExt::from_mode(0o666);
        std::fs::set_permissions(&message_file, permissions)?;
        config.mounts.push(Mount {
            relabel: true,
            host_path: message_file.display().to_string(),
            container_path: config.message_path.clone(),
            ..Mount::default()
        });

        if !config.mounts.iter().any(|mount| mount.container_path == "/etc/hosts") {
            let hosts = dir.join("etc-hosts");
            let entries = options.hosts_entries(ips, &self.deps.node.ips);
            std::fs::write(&hosts, self.render_hosts_file(pod, ips) + &entries)?;

            // The file must be readable by every container user, whatever our umask.
            std::fs::set_permissions(&hosts, std::os::unix::fs::PermissionsExt::from_mode(0o644))?;
            config.mounts.push(Mount {
                relabel: true,
                host_path: hosts.display().to_string(),
                container_path: "/etc/hosts".to_owned(),
                ..Mount::default()
            });
        }

        Ok(())
    }

    /// Renders the pod's `/etc/hosts`, including its `hostAliases`.
    fn render_hosts_file(&self, pod: &Pod, ips: &[String]) -> String {
        let mut contents = if host_network(pod) {
            let host_file = std::fs::read_to_string("/etc/hosts").unwrap_or_default();
            format!("# Kubernetes-managed hosts file (host network).\n{host_file}")
        } else {
            let mut contents = "# Kubernetes-managed hosts file.\n127.0.0.1\tlocalhost\n\
                ::1\tlocalhost ip6-localhost ip6-loopback\nfe00::0\tip6-localnet\n\
                fe00::0\tip6-mcastprefix\nfe00::1\tip6-allnodes\nfe00::2\tip6-allrouters\n"
                .to_owned();

            let fqdn = runtime_config::fqdn(pod, &self.deps.node);
            let names =
                Vec::from_iter(fqdn.into_iter().chain([runtime_config::hostname(pod)])).join("\t");

            for ip in ips {
                contents.push_str(&format!("{ip}\t{names}\n"));
            }

            contents
        };

        let aliases = pod.spec.iter().flat_map(|spec| spec.host_aliases.iter().flatten());
        let lines: Vec<String> = aliases
            .map(|alias| {
                format!(
                    "{}\t{}",
                    alias.ip,
                    alias.hostnames.iter().flatten().cloned().collect::<Vec<_>>().join("\t")
                )
            })
            .collect();

        if !lines.is_empty() {
            contents.push_str("\n# Entries added by HostAliases.\n");
            contents.push_str(&lines.join("\n"));
            contents.push('\n');
        }

        contents
    }

    /// Returns the pod's image pull secrets. Missing ones are skipped, because the pull may succeed
    /// without them.
    async fn pull_secrets(&self, pod: &Pod) -> Vec<Secret> {
        let references = pod.spec.iter().flat_map(|spec| spec.image_pull_secrets.iter().flatten());
        let mut secrets = Vec::new();
        let mut names = BTreeSet::new();
        let mut bytes = 0;
        let distinct = references.filter(|&reference| names.insert(reference.name.as_str()));

        for reference in distinct.take(REFERENCED_OBJECTS_MAX).collect::<Vec<_>>() {
            if bytes > PULL_SECRETS_BYTES_MAX {
                break;
            }

            match self.deps.client.get::<Secret>(namespace(pod), &reference.name).await {
                Ok(secret) => {
                    bytes += secret.data_bytes();
                    secrets.push(Secret { data: secret.data, ..Secret::default() });
                }
                Err(error) => {
                    let message = format!(
                        "Unable to retrieve some image pull secrets ({}); attempting to pull the \
                         image may not succeed.",
                        reference.name
                    );
                    tracing::debug!(%error, secret = reference.name, "failed to get image pull secret");

                    let event_ref = object_ref(pod, None);
                    let reason = "FailedToRetrieveImagePullSecret";
                    self.deps.events.record(event_ref, EventType::Warning, reason, message);
                }
            }
        }

        secrets
    }

    /// Returns the credentials for an image: those of the pod's pull secrets, and then those of the node's providers.
    async fn image_credentials(
        &self,
        pod: &Pod,
        image: &str,
    ) -> Vec<oci::credentials::RegistryCredentials> {
        let mut credentials = credentials_for_image(image, &self.pull_secrets(pod).await);
        for provider in &*self.deps.credential_providers {
            match provider.credentials(pod, image).await {
                Ok(provided) => credentials.extend(provided),
                Err(error) => {
                    let message = format!(
                        "Image credential provider {:?} has no login for {image:?}: {error}",
                        provider.name()
                    );
                    self.deps.events.record(
                        object_ref(pod, None),
                        EventType::Warning,
                        "FailedToRetrieveImageCredentials",
                        message,
                    );
                }
            }
        }
        credentials
    }

    /// Makes an image available according to the pull policy. Upstream: `EnsureImageExists`.
    async fn ensure_image(
        &mut self,
        pod: &Pod,
        container: &ContainerSpec,
        name: &str,
        policy: Option<&str>,
    ) -> Result<Image, StartFailure> {
        let policy = policy.unwrap_or("IfNotPresent");
        let event_ref = object_ref(pod, Some(&container.name));
        let runtime = &self.deps.runtime;
        let events = &self.deps.events;

        if !oci::reference::is_valid_reference(name) {
            let message = format!(
                "Failed to apply default image tag {name:?}: couldn't parse image name {name:?}: \
                 invalid reference format{}",
                oci::reference::uppercase_error_suffix(name)
            );
            events.record(event_ref, EventType::Warning, "InspectFailed", message.clone());
            return Err(StartFailure::new("InvalidImageName", message));
        }

        let local_image =
            runtime.image(name).await.map_err(|error| StartFailure::inspect_error(name, &error))?;
        let puller = &self.deps.puller;
        let pod_dir = self.deps.volumes.pod_dir(uid(pod));

        // No registry has a loaded image, and one of the same name would be somebody else's.
        let is_loaded = local_image.as_ref().is_some_and(|image| puller.is_loaded(image, name));
        let policy = if is_loaded && policy == "Always" { "IfNotPresent" } else { policy };

        // The control plane resolves and authorizes a pushed image for each pod.
        let is_pushed = PushedImage::has_host(name);
        let is_unrestricted = !is_pushed
            && (is_loaded
                || local_image.as_ref().is_some_and(|image| puller.may_use_image(image, &[])));

        let credentials = match is_unrestricted && policy != "Always" {
            true => Vec::new(),
            false => Box::pin(self.image_credentials(pod, name)).await,
        };

        // A pod keeps access to an image that it has used, even if its pull secrets change.
        let allowed = |image: &Image| {
            if is_pushed {
                return ImagePuller::was_resolved_for(&pod_dir, image);
            }
            is_unrestricted
                || self.authorized_images.contains(&image.id)
                || puller.may_use_image(image, &credentials)
        };

        // A pull replaces the blobs that a power cut has cost an image.
        let mut usable_image = local_image.filter(allowed);
        if let Some(image) = &usable_image
            && let Err(error) = Box::pin(puller.ensure_unpacked(image)).await
        {
            let message = format!("Failed to unpack image {name:?}: {error:#}");
            events.record(event_ref.clone(), EventType::Warning, "Failed", message.clone());
            if is_loaded || policy == "Never" {
                return Err(StartFailure::new("CreateContainerError", message));
            }
            usable_image = None;
        }

        match (usable_image, policy) {
            (Some(image), "IfNotPresent" | "Never") => {
                let message = format!(
                    "Container image {name:?} already present on machine and can be accessed by \
                     the pod"
                );
                events.record(event_ref, EventType::Normal, "Pulled", message);
                self.authorized_images.insert(image.id.clone());
                return Ok(image);
            }
            (None, "Never") => {
                let message =
                    format!("Container image {name:?} is not present with pull policy of Never");
                events.record(event_ref, EventType::Warning, "ErrImageNeverPull", message.clone());
                return Err(StartFailure::new("ErrImageNeverPull", message));
            }
            _ => {}
        }

        let pull = Pull {
            pod_image: PodImage {
                namespace: namespace(pod).to_owned(),
                pod: crate::pod::name(pod).to_owned(),
                image: name.to_owned(),
            },
            pod_dir,
            credentials,
            on_outage: if policy == "Always" {
                RegistryOutage::Fail
            } else {
                RegistryOutage::UsePeer
            },
        };
        self.pull_image(&pull, event_ref).await
    }

    /// Pulls an image and records the events for it. Each consecutive failure doubles the retry delay.
    async fn pull_image(
        &mut self,
        pull: &Pull,
        event_ref: ObjectReference,
    ) -> Result<Image, StartFailure> {
        let StarterDependencies { runtime, puller, events, .. } = &*self.deps;
        let name = pull.pod_image.image.as_str();

        events.record(
            event_ref.clone(),
            EventType::Normal,
            "Pulling",
            format!("Pulling image {name:?}"),
        );
        let started = self.deps.clock.monotonic();
        let stored_name = Box::pin(puller.pull(pull)).await.map_err(|error| {
            let error = format!("{error:#}");
            let message = format!("Failed to pull image {name:?}: {error}");
            events.record(event_ref.clone(), EventType::Warning, "Failed", message);

            let failures = self.pull_failures.entry(name.to_owned()).or_default();
            let retry_after = INITIAL_PULL_BACKOFF_SECONDS.saturating_mul(1 << (*failures).min(8));
            *failures += 1;

            let mut failure = StartFailure::new("ErrImagePull", error);
            failure.retry_after =
                SignedDuration::from_secs(retry_after.min(MAX_PULL_BACKOFF_SECONDS));
            failure
        })?;

        self.pull_failures.remove(name);
        let elapsed = self.deps.clock.monotonic().saturating_sub(started);
        let image = runtime.image(&stored_name).await;
        let image = image.map_err(|error| StartFailure::inspect_error(name, &error))?;

        let missing = || {
            StartFailure::new(
                "ErrImagePull",
                format!("image {name:?} was removed right after it was pulled"),
            )
        };

        let image = image.ok_or_else(missing)?;
        self.authorized_images.insert(image.id.clone());

        let elapsed = format!("{:.3}s", elapsed.as_secs_f64());
        let message = format!(
            "Successfully pulled image {name:?} in {elapsed} ({elapsed} including waiting). \
             Image size: {} bytes.",
            image.bytes
        );
        events.record(event_ref, EventType::Normal, "Pulled", message);

        Ok(image)
    }
}
