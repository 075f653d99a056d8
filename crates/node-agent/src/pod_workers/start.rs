//! Starts sandboxes and containers: images, volumes, environment, then the runtime, then hooks.

use std::collections::{BTreeMap, BTreeSet};
use std::path::PathBuf;
use std::sync::Arc;
use std::time::Duration;

use jiff::SignedDuration;
use k8s_openapi::api::core::v1::{ConfigMap, Container as ContainerSpec, Pod, Secret, Service};
use k8s_openapi::api::node::v1::RuntimeClass;
use parking_lot::Mutex;

use crate::images::credentials::logins;
use crate::pod::env::{Sources, environment};
use crate::pod::expansion::ArgumentExpander;
use crate::pod::limits::{
    self, LimitError, PULL_SECRETS_BYTES_MAX, REFERENCED_BYTES_MAX, REFERENCED_OBJECTS_MAX,
    SetupError,
};
use crate::pod::runtime_config::{self, Mount, SandboxWish};
use crate::pod::{Role, Waiting, host_network, namespace, uid};
use crate::pod_workers::{Inbox, Shared, about};
use crate::runtime::{Image, cdi};
use crate::volumes::env_files;
use crate::volumes::object_cache::{Interner, Referenced};

const CONFIG_RETRY: SignedDuration = SignedDuration::from_secs(5);
/// Retry interval for a container that exceeds a limit. Each attempt costs work up to that limit.
const TOO_LARGE_RETRY: SignedDuration = SignedDuration::from_secs(60);
/// How long to wait for news of an object that has been read before.
const REREAD_TIMEOUT: Duration = Duration::from_secs(1);
/// What the kernel takes for a host name.
const FQDN_BYTES_MAX: usize = 64;
const PULL_RETRY_FIRST_S: i64 = 10;
const PULL_RETRY_MOST_S: i64 = 300;

/// Why a container did not start, and when to try again.
pub(crate) struct Failure {
    pub(crate) waiting: Waiting,
    pub(crate) wait: SignedDuration,
}

impl Failure {
    /// What an event says of it, if none has said all.
    pub(crate) fn event(&self) -> Option<String> {
        let Waiting { reason, message } = &self.waiting;
        match reason.as_str() {
            "PostStartHookError" => None,
            "ErrImagePull" | "ErrImageNeverPull" | "InvalidImageName" => {
                Some(format!("Error: {reason}"))
            }
            _ => Some(format!("Error: {message}")),
        }
    }

    fn new(reason: &str, message: impl Into<String>) -> Self {
        let waiting = Waiting { reason: reason.to_owned(), message: message.into() };
        Self { waiting, wait: CONFIG_RETRY }
    }
}

impl From<Waiting> for Failure {
    fn from(waiting: Waiting) -> Self {
        Self { waiting, wait: CONFIG_RETRY }
    }
}

impl From<SetupError> for Failure {
    fn from(error: SetupError) -> Self {
        let wait = match error {
            SetupError::TooLarge(_) => TOO_LARGE_RETRY,
            SetupError::Failed(_) => CONFIG_RETRY,
        };
        Self { wait, ..Self::new("CreateContainerConfigError", error.to_string()) }
    }
}

/// Where a container is to run.
pub(crate) struct Place<'a> {
    pub(crate) sandbox: &'a str,
    /// The container whose processes it sees.
    pub(crate) target_id: Option<String>,
    /// The pod's addresses.
    pub(crate) ips: Vec<String>,
}

/// Starts what belongs to one pod.
pub(crate) struct Starter {
    /// Ids of the images that the pod was given.
    had: BTreeSet<String>,
    shared: Arc<Shared>,
    inbox: Arc<Inbox>,
    /// Failed pulls in a row, by image.
    pulls: BTreeMap<String, u32>,
    config_maps: Known<ConfigMap>,
    secrets: Known<Secret>,
}

/// Closes what is mounted below read-only volumes, too, which containerd's interface for pods knows only since version 2.
fn close(spec: &mut serde_json::Value, mounts: &[runtime_config::Mount]) {
    for mount in spec["mounts"].as_array_mut().into_iter().flatten() {
        let recursive =
            |of: &&runtime_config::Mount| of.recursive && mount["destination"] == of.container_path;
        if mounts.iter().any(|of| recursive(&of))
            && let Some(options) = mount["options"].as_array_mut()
        {
            options.push("rro".into());
        }
    }
}

/// Why a pod cannot have users of its own.
fn no_user_namespaces(handler: &str) -> String {
    let who = match handler {
        "" => "runtime".to_owned(),
        handler => format!("RuntimeClass handler {handler:?}"),
    };
    format!("can't set `spec.hostUsers: false`, {who} does not support user namespaces")
}

/// What a pod refers to as it was read last, by name.
type Known<T> = Mutex<BTreeMap<String, Arc<T>>>;

impl Starter {
    pub(crate) fn new(shared: Arc<Shared>, inbox: Arc<Inbox>) -> Self {
        let (config_maps, secrets) = (Known::default(), Known::default());
        Self { shared, inbox, pulls: BTreeMap::new(), had: BTreeSet::new(), config_maps, secrets }
    }

    /// Makes a pod's sandbox; reason and text of an event where that fails.
    pub(crate) async fn sandbox(
        &self,
        pod: &Arc<Pod>,
        attempt: u32,
    ) -> Result<String, (&'static str, SetupError)> {
        if let Some(spec) = &pod.spec {
            limits::check_spec(spec).map_err(|error| ("FailedCreatePodSandBox", error.into()))?;
        }

        let no_sandbox = |error: String| {
            ("FailedCreatePodSandBox", format!("Failed to create pod sandbox: {error}").into())
        };
        let mut wish = runtime_config::sandbox(pod, &self.shared.node, attempt);
        let (name, length) = (&wish.hostname, wish.hostname.len());
        if length > FQDN_BYTES_MAX && !wish.host_network {
            return Err(no_sandbox(format!(
                "failed to construct FQDN from pod hostname and cluster domain, FQDN {name} is too long \
                 ({FQDN_BYTES_MAX} characters is the max, {length} characters requested)"
            )));
        }
        let handler = self.handler(pod).await;
        wish.handler = handler
            .map_err(|error| no_sandbox(format!("failed to get sandbox runtime: {error}")))?;
        if crate::host::userns::wants(pod) {
            let health = self.shared.runtime.health().await;
            let handlers = health.map_err(|error| no_sandbox(error.to_string()))?.handlers;
            if handlers.get(&wish.handler) != Some(&true) {
                return Err(no_sandbox(no_user_namespaces(&wish.handler)));
            }
        }
        wish.users = self.users(pod).map_err(no_sandbox)?;
        std::fs::create_dir_all(&wish.log_dir).map_err(|error| {
            ("FailedCreatePodSandBox", format!("{}: {error}", wish.log_dir).into())
        })?;
        self.volumes(pod, Vec::new()).await.map_err(|error| ("FailedMount", error))?;
        self.shared.claims.prepare(pod).await.map_err(|error| {
            let text =
                format!("Failed to prepare dynamic resources: prepare dynamic resources: {error}");
            ("FailedPrepareDynamicResources", text.into())
        })?;
        self.shared.runtime.run_sandbox(&wish).await.map_err(|error| no_sandbox(error.to_string()))
    }

    /// The first of the node's user ids that the pod has to itself, if it has some.
    fn users(&self, pod: &Pod) -> Result<Option<u32>, String> {
        let dir = self.shared.volumes.dir(uid(pod));
        let first = crate::host::userns::wants(pod).then(|| crate::host::userns::first(&dir));
        first.transpose().map_err(|error| format!("create user namespace: {error}"))
    }

    /// What the runtime calls the pod's runtime class; empty for its own choice.
    async fn handler(&self, pod: &Pod) -> Result<String, String> {
        let class = pod.spec.as_ref().and_then(|spec| spec.runtime_class_name.as_deref());
        let Some(class) = class.filter(|class| !class.is_empty()) else { return Ok(String::new()) };
        let class = self.shared.client.get::<RuntimeClass>("", class).await;
        class.map(|class| class.handler).map_err(|error| error.to_string())
    }

    /// Makes a pod's volumes, or brings them up to date.
    pub(crate) async fn volumes(
        &self,
        pod: &Arc<Pod>,
        ips: Vec<String>,
    ) -> Result<BTreeMap<String, PathBuf>, SetupError> {
        let sources = self.sources(pod, ips).await?;
        self.shared.volumes.prepare(pod, &self.shared.node, &sources).await
    }

    /// Reads what a pod refers to.
    async fn sources(&self, pod: &Pod, pod_ips: Vec<String>) -> Result<Sources, SetupError> {
        let (config_maps, secrets) = crate::volumes::needs(pod);
        let namespace = namespace(pod);
        let shared = &self.shared;
        let mut sources = Sources { pod_ips, ..Sources::default() };

        let count = config_maps.len() + secrets.len();
        limits::check_count(count, REFERENCED_OBJECTS_MAX, "ConfigMaps and Secrets")?;
        for name in config_maps {
            if let Some(map) =
                self.read(&self.config_maps, &shared.config_maps, namespace, &name).await?
            {
                self.count_referenced(&mut sources, &*map)?;
                sources.config_maps.insert(name, map);
            }
        }
        for name in secrets {
            if let Some(secret) =
                self.read(&self.secrets, &shared.secrets, namespace, &name).await?
            {
                self.count_referenced(&mut sources, &*secret)?;
                sources.secrets.insert(name, secret);
            }
        }

        sources.services = shared
            .cache
            .list::<Service>()
            .into_iter()
            .filter(|s| {
                let of = s.metadata.namespace.as_deref();
                of == Some(namespace)
                    || (of == Some("default") && s.metadata.name.as_deref() == Some("kubernetes"))
            })
            .collect();
        Ok(sources)
    }

    /// Adds the size of `object` to `sources`. Releases the cached objects if the sum is too large.
    fn count_referenced(
        &self,
        sources: &mut Sources,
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

    /// An object as it is now, or as it was where the API server does not answer: what ended is started again without it.
    async fn read<T: Referenced>(
        &self,
        known: &Known<T>,
        interner: &Interner<T>,
        namespace: &str,
        name: &str,
    ) -> Result<Option<Arc<T>>, String> {
        let old = known.lock().get(name).cloned();
        let reading = self.shared.client.get::<T>(namespace, name);
        let limit = if old.is_some() { REREAD_TIMEOUT } else { Duration::MAX };
        match tokio::time::timeout(limit, reading).await {
            Ok(Ok(new)) => {
                let new = interner.intern(new);
                known.lock().insert(name.to_owned(), new.clone());
                Ok(Some(new))
            }
            Ok(Err(error)) if error.is_not_found() => {
                known.lock().remove(name);
                Ok(None)
            }
            Ok(Err(error)) if error.is_forbidden() || old.is_none() => Err(error.to_string()),
            Ok(Err(_)) | Err(_) => {
                self.inbox.stale.store(true, std::sync::atomic::Ordering::SeqCst);
                Ok(old)
            }
        }
    }

    /// Starts a container in a sandbox.
    pub(crate) async fn container(
        &mut self,
        pod: &Arc<Pod>,
        role: Role,
        container: &ContainerSpec,
        attempt: u32,
        place: Place<'_>,
    ) -> Result<(), Failure> {
        let Place { sandbox, target_id, ips } = place;
        let name = container.image.clone().unwrap_or_default();
        let image =
            self.image(pod, container, &name, container.image_pull_policy.as_deref()).await?;
        let config_error = |text: String| Failure::new("CreateContainerConfigError", text);
        let mut sources = self.sources(pod, ips.clone()).await?;
        let shared = self.shared.clone();
        let mut volumes = shared.volumes.prepare(pod, &shared.node, &sources).await?;
        sources.files = env_files(container, &volumes)?;
        self.images(pod, container, &mut volumes).await?;
        let env = environment(pod, container, &shared.node, &sources)?;
        let mut wish =
            runtime_config::container(pod, container, &shared.node, attempt, &image.user)?;
        shared.pins.place(uid(pod), &container.name, &mut wish.limits);
        // For want of memory a container ends as a whole, rather than go on without one of its processes.
        wish.limits.unified.extend(crate::host::cgroup::is_v2().then_some(("memory.oom.group", 1)));
        wish.image_id = image.id;
        wish.target_id = target_id;
        let mut expander =
            ArgumentExpander::for_process(&env, limits::exec_bytes_max(pod, container));
        let mut expand = |words: Option<&[String]>| {
            expander.expand(words.unwrap_or_default()).map_err(SetupError::from)
        };
        wish.command = expand(container.command.as_deref())?;
        wish.args = expand(container.args.as_deref())?;
        wish.mounts = shared.volumes.mounts(pod, container, &volumes, &env, &shared.node)?;
        wish.devices = crate::volumes::devices(pod, container, &volumes)?;
        let mut of = runtime_config::sandbox(pod, &shared.node, 0);
        of.users = self.users(pod).map_err(config_error)?;
        self.own_files(pod, container, &ips, &mut wish).map_err(|error| {
            Failure::new("CreateContainerError", format!("files of the container: {error}"))
        })?;
        wish.env = env;
        let of_pod = (uid(pod), container.name.as_str(), attempt == 0);
        shared.devices.give(&shared.pins, of_pod, &mut wish).await.map_err(config_error)?;
        wish.cdi.extend(shared.claims.devices(pod, container).map_err(config_error)?);
        let id = self.create(sandbox, &wish, &of).await?;
        if let Err(error) =
            crate::logs::symlinks::make(&shared.node.log_dir, pod, &container.name, attempt, &id)
        {
            tracing::warn!(%error, container = id, "collectors will not find its log");
        }
        let where_ = about(pod, Some(&container.name));
        shared.events.record(where_.clone(), "Normal", "Created", "Container created");
        shared
            .runtime
            .start_container(&id)
            .await
            .map_err(|error| Failure::new("RunContainerError", error.plain()))?;
        shared.events.record(where_, "Normal", "Started", "Container started");
        if role != Role::Init {
            self.post_start(pod, container, &id, &ips).await?;
        }
        Ok(())
    }

    /// Makes a container, with what the drivers of its devices want.
    async fn create(
        &self,
        sandbox: &str,
        wish: &runtime_config::ContainerWish,
        of: &SandboxWish,
    ) -> Result<String, Failure> {
        let failed = |text: String| Failure::new("CreateContainerError", text);
        let edits = cdi::edits(&wish.cdi).map_err(failed)?;
        let runtime = &self.shared.runtime;
        let id = runtime.create_container(sandbox, wish, of).await;
        let id = id.map_err(|error| failed(error.plain().to_owned()))?;
        let recursive = wish.mounts.iter().any(|mount| mount.recursive);
        if recursive || !edits.is_empty() {
            let change = |spec: &mut serde_json::Value| {
                close(spec, &wish.mounts);
                let mut edits = edits.iter();
                let edited = edits.try_for_each(|edits| cdi::apply(spec, edits, cdi::device));
                edited.map_err(|error| format!("CDI device injection failed: {error}"))
            };
            let edited =
                crate::runtime::containerd::exec::edit(runtime.channel(), &id, change).await;
            edited.map_err(|error| failed(format!("{error:#}")))?;
        }
        Ok(id)
    }

    /// Pulls and mounts the images that a container mounts as volumes.
    async fn images(
        &mut self,
        pod: &Pod,
        container: &ContainerSpec,
        made: &mut BTreeMap<String, PathBuf>,
    ) -> Result<(), Failure> {
        let mounted = |name: &str| container.volume_mounts.iter().flatten().any(|m| m.name == name);
        for volume in pod.spec.iter().flat_map(|spec| spec.volumes.iter().flatten()) {
            let Some(source) = volume.image.as_ref().filter(|_| mounted(&volume.name)) else {
                continue;
            };
            let reference = source.reference.clone().unwrap_or_default();
            self.image(pod, container, &reference, source.pull_policy.as_deref()).await?;
            let path = self.shared.volumes.image(pod, &volume.name, &reference).await;
            let path = path.map_err(|error| Failure::new("CreateContainerConfigError", error))?;
            made.insert(volume.name.clone(), path);
        }
        Ok(())
    }

    /// Runs a container's hook; the container is ended again where that fails.
    async fn post_start(
        &self,
        pod: &Pod,
        container: &ContainerSpec,
        id: &str,
        ips: &[String],
    ) -> Result<(), Failure> {
        let hook = container.lifecycle.as_ref().and_then(|l| l.post_start.as_ref());
        let Some(hook) = hook else { return Ok(()) };
        let ip = ips.first().or(self.shared.node.ips.first()).map_or("127.0.0.1", String::as_str);
        let ran =
            crate::prober::handlers::hook(&self.shared.runtime, id, hook, container, ip).await;
        let Err(error) = ran else { return Ok(()) };
        // What a hook prints may be secret: it is not for events.
        tracing::info!(container = id, error, "postStart hook failed");
        let (place, events) = (about(pod, Some(&container.name)), &self.shared.events);
        events.record(place.clone(), "Warning", "FailedPostStartHook", "PostStartHook failed");
        events.record(place, "Normal", "Killing", "FailedPostStartHook");
        let grace = pod.spec.as_ref().map_or(0, runtime_config::grace_s);
        let grace = Duration::from_secs(u64::try_from(grace).unwrap_or(0));
        if let Err(error) = self.shared.runtime.stop_container(id, grace).await {
            tracing::warn!(container = id, %error, "container with a failed hook not stopped");
        }
        let what = match (&hook.exec, &hook.http_get) {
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
        let (namespace, of) = (namespace(pod), crate::pod::name(pod));
        let of = format!("{of}_{namespace}({})", uid(pod));
        let text = format!(
            "{what} for Container {:?} in Pod {of:?} failed - error: {error}",
            container.name
        );
        Err(Failure::new("PostStartHookError", text))
    }

    /// The termination message file and /etc/hosts of a container.
    fn own_files(
        &self,
        pod: &Pod,
        container: &ContainerSpec,
        ips: &[String],
        wish: &mut runtime_config::ContainerWish,
    ) -> std::io::Result<()> {
        let dir = self.shared.volumes.dir(uid(pod));
        let messages = dir.join("containers").join(&container.name);
        std::fs::create_dir_all(&messages)?;
        let message = messages.join(wish.attempt.to_string());
        std::fs::write(&message, "")?;
        let open = std::os::unix::fs::PermissionsExt::from_mode(0o666);
        std::fs::set_permissions(&message, open)?;
        wish.mounts.push(Mount {
            relabel: true,
            host_path: message.display().to_string(),
            container_path: wish.message_path.clone(),
            ..Mount::default()
        });
        if !wish.mounts.iter().any(|mount| mount.container_path == "/etc/hosts") {
            let hosts = dir.join("etc-hosts");
            std::fs::write(&hosts, self.hosts(pod, ips))?;
            // Whatever our umask is, every user of the container resolves names by it.
            std::fs::set_permissions(&hosts, std::os::unix::fs::PermissionsExt::from_mode(0o644))?;
            wish.mounts.push(Mount {
                relabel: true,
                host_path: hosts.display().to_string(),
                container_path: "/etc/hosts".to_owned(),
                ..Mount::default()
            });
        }
        Ok(())
    }

    fn hosts(&self, pod: &Pod, ips: &[String]) -> String {
        let mut text = if host_network(pod) {
            let own = std::fs::read_to_string("/etc/hosts").unwrap_or_default();
            format!("# Kubernetes-managed hosts file (host network).\n{own}")
        } else {
            let mut text = "# Kubernetes-managed hosts file.\n127.0.0.1\tlocalhost\n\
                ::1\tlocalhost ip6-localhost ip6-loopback\nfe00::0\tip6-localnet\n\
                fe00::0\tip6-mcastprefix\nfe00::1\tip6-allnodes\nfe00::2\tip6-allrouters\n"
                .to_owned();
            let full = runtime_config::fqdn(pod, &self.shared.node);
            let names =
                Vec::from_iter(full.into_iter().chain([runtime_config::hostname(pod)])).join("\t");
            for ip in ips {
                text.push_str(&format!("{ip}\t{names}\n"));
            }
            text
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
            text.push_str("\n# Entries added by HostAliases.\n");
            text.push_str(&lines.join("\n"));
            text.push('\n');
        }
        text
    }

    /// The pull secrets of a pod that exist; without them a pull may still succeed.
    async fn pull_secrets(&self, pod: &Pod) -> Vec<Secret> {
        let named = pod.spec.iter().flat_map(|spec| spec.image_pull_secrets.iter().flatten());
        let mut secrets = Vec::new();
        let mut names = BTreeSet::new();
        let mut bytes = 0;
        let distinct = named.filter(|&reference| names.insert(reference.name.as_str()));
        for reference in distinct.take(REFERENCED_OBJECTS_MAX).collect::<Vec<_>>() {
            if bytes > PULL_SECRETS_BYTES_MAX {
                break;
            }
            match self.shared.client.get::<Secret>(namespace(pod), &reference.name).await {
                Ok(secret) => {
                    bytes += secret.data_bytes();
                    secrets.push(Secret { data: secret.data, ..Secret::default() });
                }
                Err(error) => {
                    let text = format!(
                        "Unable to retrieve some image pull secrets ({}); attempting to pull the \
                         image may not succeed.",
                        reference.name
                    );
                    tracing::debug!(%error, secret = reference.name, "no pull secret");
                    let place = about(pod, None);
                    let reason = "FailedToRetrieveImagePullSecret";
                    self.shared.events.record(place, "Warning", reason, text);
                }
            }
        }
        secrets
    }

    /// Has an image on the node that a container needs.
    async fn image(
        &mut self,
        pod: &Pod,
        container: &ContainerSpec,
        name: &str,
        policy: Option<&str>,
    ) -> Result<Image, Failure> {
        let policy = policy.unwrap_or("IfNotPresent");
        let place = about(pod, Some(&container.name));
        let (runtime, events) = (&self.shared.runtime, &self.shared.events);
        let inspect = |error: crate::runtime::Error| {
            Failure::new("ImageInspectError", format!("Failed to inspect image {name:?}: {error}"))
        };
        if !crate::images::import::is_name(name) {
            let text = format!(
                "Failed to apply default image tag {name:?}: couldn't parse image name {name:?}: \
                 invalid reference format{}",
                crate::images::import::capitals(name)
            );
            events.record(place, "Warning", "InspectFailed", text.clone());
            return Err(Failure::new("InvalidImageName", text));
        }
        let present = runtime.image(name).await.map_err(inspect)?;
        let pulls = &self.shared.pulls;
        let is_open = present.as_ref().is_some_and(|image| pulls.allows(image, &[]));
        let logins = match is_open && policy != "Always" {
            true => Vec::new(),
            false => logins(name, &self.pull_secrets(pod).await),
        };
        // A pod that has had it keeps it, whatever becomes of its secrets.
        let allowed =
            |image: &Image| is_open || self.had.contains(&image.id) || pulls.allows(image, &logins);
        match (present.filter(allowed), policy) {
            (Some(image), "IfNotPresent" | "Never") => {
                let text = format!(
                    "Container image {name:?} already present on machine and can be accessed by the pod"
                );
                events.record(place, "Normal", "Pulled", text);
                self.had.insert(image.id.clone());
                return Ok(image);
            }
            (None, "Never") => {
                let text =
                    format!("Container image {name:?} is not present with pull policy of Never");
                events.record(place, "Warning", "ErrImageNeverPull", text.clone());
                return Err(Failure::new("ErrImageNeverPull", text));
            }
            _ => {}
        }
        events.record(place.clone(), "Normal", "Pulling", format!("Pulling image {name:?}"));
        let begun = self.shared.ctx.clock.monotonic();
        if let Err(error) = pulls.pull(runtime, name, &logins).await {
            let error = error.to_string();
            let text = format!("Failed to pull image {name:?}: {error}");
            events.record(place, "Warning", "Failed", text);
            let failures = self.pulls.entry(name.to_owned()).or_default();
            let wait = PULL_RETRY_FIRST_S.saturating_mul(1 << (*failures).min(8));
            *failures += 1;
            let mut failure = Failure::new("ErrImagePull", error);
            failure.wait = SignedDuration::from_secs(wait.min(PULL_RETRY_MOST_S));
            return Err(failure);
        }
        self.pulls.remove(name);
        let took = self.shared.ctx.clock.monotonic().saturating_sub(begun);
        let image = runtime.image(name).await.map_err(inspect)?;
        let missing = || Failure::new("ErrImagePull", format!("image {name:?} is gone again"));
        let image = image.ok_or_else(missing)?;
        self.had.insert(image.id.clone());
        let took = format!("{:.3}s", took.as_secs_f64());
        let text = format!(
            "Successfully pulled image {name:?} in {took} ({took} including waiting). \
             Image size: {} bytes.",
            image.bytes
        );
        events.record(place, "Normal", "Pulled", text);
        Ok(image)
    }
}
