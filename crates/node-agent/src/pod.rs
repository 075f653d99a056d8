//! The observed and local state of a pod, and the pure decision logic in the submodules. None of it
//! does I/O.
//!
//! - `admission`, `eviction` and `preemption` decide which pods may run on the node.
//! - `sync` computes the actions that bring a pod to its desired state.
//! - `status` computes the pod status.
//! - `runtime_config`, `env` and `resources` translate a pod into runtime configuration.

pub mod admission;
pub mod backoff;
pub mod env;
pub mod env_file;
pub mod eviction;
pub mod expansion;
pub mod limits;
pub mod node_info;
pub(crate) mod options;
pub mod preemption;
pub mod probe_results;
pub(crate) mod removed_containers;
pub mod resources;
pub mod restart;
pub(crate) mod restart_limit;
pub mod runtime_config;
pub mod status;
pub mod sync;

use std::collections::{BTreeMap, HashMap, HashSet};

use jiff::Timestamp;
use k8s_openapi::api::core::v1::{
    Container as ContainerSpec, LinuxContainerUser, Pod, PodSpec, ResourceStatus, Volume,
};
use restart::KillReason;

/// The sandboxes and containers of one pod, as the runtime reports them. Upstream:
/// `kubecontainer.PodStatus`.
#[derive(Clone, Debug, Default, PartialEq)]
pub struct RuntimePod {
    /// The pod name, from the runtime's labels.
    pub name: String,
    /// The pod namespace.
    pub namespace: String,
    /// The pod UID.
    pub uid: String,
    /// The sandboxes, newest first.
    pub sandboxes: Vec<Sandbox>,
    /// The container instances, newest first.
    pub containers: Vec<RuntimeContainer>,
}

/// A pod sandbox: the Linux namespaces held open by the pause process.
#[derive(Clone, Debug, PartialEq)]
pub struct Sandbox {
    /// The sandbox ID in the runtime.
    pub id: String,
    /// The number of earlier sandboxes of this pod.
    pub attempt: u32,
    /// Whether the sandbox is running.
    pub ready: bool,
    /// The creation time.
    pub created_at: Timestamp,
    /// The pod IPs. Empty for a host-network pod.
    pub ips: Vec<String>,
}

impl RuntimePod {
    /// Sorts the pod IPs so that the family of the node's primary IP comes first, overriding the
    /// runtime's order.
    #[must_use]
    pub fn order_ips(mut self, node_ips: &[String]) -> Self {
        let primary_is_ipv6 = node_ips.first().is_some_and(|ip| ip.contains(':'));
        for sandbox in &mut self.sandboxes {
            sandbox.ips.sort_by_key(|ip| ip.contains(':') != primary_is_ipv6);
        }
        self
    }
}

/// The CRI state of a container.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub enum RuntimeState {
    /// Created but not started.
    Created,
    /// The process is running.
    Running,
    /// The process has exited.
    Exited,
    /// The runtime cannot determine the state.
    #[default]
    Unknown,
}

/// One instance of a container in the runtime. Each restart creates a new instance.
#[derive(Clone, Debug, Default, PartialEq)]
pub struct RuntimeContainer {
    /// The container ID in the runtime.
    pub id: String,
    /// The container's name in the pod spec.
    pub name: String,
    /// The ID of its sandbox.
    pub sandbox_id: String,
    /// The number of earlier instances, that is, the restart count.
    pub attempt: u32,
    /// The CRI state.
    pub state: RuntimeState,
    /// The creation time.
    pub created_at: Timestamp,
    /// When the process started.
    pub started_at: Option<Timestamp>,
    /// When the process exited.
    pub finished_at: Option<Timestamp>,
    /// The exit code, if the process has exited.
    pub exit_code: i32,
    /// The runtime's reason for the state.
    pub reason: String,
    /// The runtime's message, or the termination message.
    pub message: String,
    /// The image reference from the pod spec.
    pub image: String,
    /// The image ID or digest.
    pub image_id: String,
    /// Why the agent stopped the container, if it did.
    pub stop_reason: Option<KillReason>,
    /// The hash of the container spec that it was created from.
    pub spec_hash: String,
    /// The serialized resource limits that it was created with. Empty if unknown.
    pub limits: String,
    /// The termination grace period in seconds, for use after the pod has been deleted from the API
    /// server.
    pub grace_period_seconds: Option<i64>,
    /// The stop signal, such as `SIGUSR1`. Empty for the image's default.
    pub stop_signal: String,
    /// The path of the log file.
    pub log_path: String,
    /// The file on the node that holds its termination message.
    pub termination_file: String,
    /// `File` or `FallbackToLogsOnError`.
    pub termination_policy: String,
    /// The user that the process started as, if the runtime reports it.
    pub user: Option<LinuxContainerUser>,
    /// Whether the runtime no longer has it, and only the pod's status records it.
    pub is_removed: bool,
}

/// The exit of a container's process.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct ContainerExit {
    /// The exit code.
    pub exit_code: i32,
    /// The time of the exit, if known.
    pub finished_at: Option<Timestamp>,
}

impl RuntimeContainer {
    /// Records an exit ahead of the runtime, which reports it only after cleaning up.
    pub fn mark_exited(&mut self, exit: ContainerExit) {
        (self.state, self.exit_code, self.finished_at) =
            (RuntimeState::Exited, exit.exit_code, exit.finished_at);
        self.reason = if exit.exit_code == 0 { "Completed" } else { "Error" }.to_owned();
    }
}

/// Why a container is not running, as reported in `state.waiting`.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct WaitingReason {
    /// The reason, such as `ErrImagePull`.
    pub reason: String,
    /// The human-readable message.
    pub message: String,
}

/// The reason and message in the status of a pod that the node has failed.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct PodFailure {
    /// The reason, such as `Evicted`.
    pub reason: String,
    /// The human-readable message.
    pub message: String,
}

/// The in-memory state that a pod worker keeps between syncs.
#[derive(Clone, Debug, Default)]
pub struct PodState {
    /// The crash loop backoff, by container name.
    pub backoff: HashMap<String, backoff::CrashLoopBackoff>,
    /// The probe results, by container ID.
    pub probes: HashMap<String, probe_results::ProbeResults>,
    /// The error from the last start attempt, by container name.
    pub waiting: BTreeMap<String, WaitingReason>,
    /// The earliest time to retry a failed start, by container name.
    pub retry_at: BTreeMap<String, Timestamp>,
    /// The deadlines of containers that are being stopped, by container ID.
    pub stopping: HashMap<String, Timestamp>,
    /// Why containers were stopped, by container ID.
    pub stop_reasons: HashMap<String, KillReason>,
    /// The IDs of the containers that joined the network of a pod that has since been replaced.
    pub in_replaced_network: HashSet<String>,
    /// The limits applied by an in-place resize, by container ID.
    pub resized: HashMap<String, String>,
    /// Why the requested resize is deferred or infeasible.
    pub resize_rejection: Option<admission::AdmitError>,
    /// The error from applying a resize.
    pub resize_error: Option<String>,
    /// The health of allocated devices, by container name.
    pub device_health: BTreeMap<String, Vec<ResourceStatus>>,
    /// The error from creating the sandbox.
    pub sandbox_error: Option<String>,
    /// The limit that keeps the pod from getting a sandbox.
    pub exceeded_limit: Option<limits::LimitError>,
    /// Why the pod fails, if the node evicted or rejected it.
    pub evicted: Option<PodFailure>,
    /// Whether the pod was rejected at admission.
    pub rejected: bool,
    /// Whether the eviction is a disruption, rather than caused by the pod itself.
    pub disrupted: bool,
    /// Overrides the pod's termination grace period, in seconds.
    pub grace_period_seconds: Option<i64>,
    /// Set while a node shutdown keeps the pod stopped without failing it: the grace period of its
    /// containers, in seconds.
    pub suspend_grace_seconds: Option<i64>,
    /// When the agent first saw the pod.
    pub start_time: Option<Timestamp>,
    /// When the deletion grace period ends.
    pub deadline: Option<Timestamp>,
}

impl PodState {
    /// Starts the deletion grace period from `now`. The API server's timestamp is not used, because
    /// its clock may differ and the agent may have been down.
    pub fn observe_deletion(&mut self, pod: &Pod, now: Timestamp) {
        let grace = pod.metadata.deletion_grace_period_seconds.map(jiff::SignedDuration::from_secs);
        let deadline = grace.and_then(|grace| now.checked_add(grace).ok());
        self.deadline = self.deadline.into_iter().chain(deadline).min();
    }
}

/// Returns whether any container mounts the volume, uses it as a block device, or reads environment
/// variables from it.
#[must_use]
pub fn uses_volume(pod: &Pod, name: &str) -> bool {
    let Some(spec) = &pod.spec else { return false };
    let ephemeral = ephemeral_containers(spec);
    containers(spec).map(|(_, c)| c).chain(&ephemeral).any(|c| {
        let mut file_refs =
            c.env.iter().flatten().filter_map(|v| v.value_from.as_ref()?.file_key_ref.as_ref());
        c.volume_mounts.iter().flatten().any(|mount| mount.name == name)
            || c.volume_devices.iter().flatten().any(|device| device.name == name)
            || file_refs.any(|file| file.volume_name == name)
    })
}

/// The type of a container within its pod.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum ContainerType {
    /// An init container, which runs to completion before the next one starts.
    Init,
    /// A sidecar: an init container with `restartPolicy: Always`.
    Sidecar,
    /// A regular container.
    App,
    /// An ephemeral container, added for debugging. It is never restarted.
    Ephemeral,
}

/// Returns the ephemeral containers, converted to regular container specs.
#[must_use]
pub fn ephemeral_containers(spec: &PodSpec) -> Vec<ContainerSpec> {
    // The two types have the same fields, except for `targetContainerName`.
    let convert = |c| serde_json::to_value(c).and_then(client::json::from_value).ok();
    spec.ephemeral_containers.iter().flatten().filter_map(convert).collect()
}

/// Returns the init and regular containers in start order.
pub fn containers(spec: &PodSpec) -> impl Iterator<Item = (ContainerType, &ContainerSpec)> {
    let init = spec.init_containers.iter().flatten().map(|c| (init_container_type(c), c));
    init.chain(spec.containers.iter().map(|c| (ContainerType::App, c)))
}

fn init_container_type(container: &ContainerSpec) -> ContainerType {
    if container.restart_policy.as_deref() == Some("Always") {
        ContainerType::Sidecar
    } else {
        ContainerType::Init
    }
}

impl RuntimePod {
    /// Returns the latest instance of a container.
    #[must_use]
    pub fn latest(&self, name: &str) -> Option<&RuntimeContainer> {
        self.containers.iter().find(|c| c.name == name)
    }

    /// Returns the instance before the latest.
    #[must_use]
    pub fn previous(&self, name: &str) -> Option<&RuntimeContainer> {
        self.containers.iter().filter(|c| c.name == name).nth(1)
    }

    /// Returns the instances that the runtime still has.
    pub(crate) fn present_containers(&self) -> impl Iterator<Item = &RuntimeContainer> {
        self.containers.iter().filter(|instance| !instance.is_removed)
    }

    /// Returns whether any container is running or in an unknown state.
    #[must_use]
    pub fn has_running_containers(&self) -> bool {
        self.containers
            .iter()
            .any(|c| matches!(c.state, RuntimeState::Running | RuntimeState::Unknown))
    }
}

/// Returns the pod's restart policy, defaulting to `Always`.
#[must_use]
pub fn restart_policy(spec: &PodSpec) -> &str {
    spec.restart_policy.as_deref().unwrap_or("Always")
}

/// Returns the pod's UID.
#[must_use]
pub fn uid(pod: &Pod) -> &str {
    pod.metadata.uid.as_deref().unwrap_or_default()
}

/// Returns the pod's namespace.
#[must_use]
pub fn namespace(pod: &Pod) -> &str {
    pod.metadata.namespace.as_deref().unwrap_or("default")
}

/// Returns the pod's name.
#[must_use]
pub fn name(pod: &Pod) -> &str {
    pod.metadata.name.as_deref().unwrap_or_default()
}

/// Returns whether the pod uses the host network.
#[must_use]
pub fn host_network(pod: &Pod) -> bool {
    pod.spec.as_ref().and_then(|spec| spec.host_network).unwrap_or(false)
}

/// Returns whether a volume's files are projected from API objects. Such volumes are mounted
/// read-only.
pub(crate) fn is_projected(volume: &Volume) -> bool {
    volume.config_map.is_some()
        || volume.secret.is_some()
        || volume.projected.is_some()
        || volume.downward_api.is_some()
}

/// Returns the type and spec of the container called `name`.
pub(crate) fn find_container(pod: &Pod, name: &str) -> Option<(ContainerType, ContainerSpec)> {
    let spec = pod.spec.as_ref()?;
    let regular = containers(spec)
        .find(|(_, c)| c.name == name)
        .map(|(container_type, c)| (container_type, c.clone()));
    let ephemeral = || ephemeral_containers(spec).into_iter().find(|c| c.name == name);

    regular.or_else(|| Some((ContainerType::Ephemeral, ephemeral()?)))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn primary_pod_ip_matches_node_ip_family() {
        let ipv4 = "10.0.0.5".to_owned();
        let ipv6 = "fd00::5".to_owned();
        let sandbox = Sandbox {
            id: String::new(),
            attempt: 0,
            ready: true,
            created_at: Timestamp::UNIX_EPOCH,
            ips: vec![ipv4.clone(), ipv6.clone()],
        };

        let pod = RuntimePod { sandboxes: vec![sandbox], ..RuntimePod::default() };
        let pod = pod.order_ips(&["2001:db8::1".to_owned(), "192.0.2.1".to_owned()]);
        assert_eq!(pod.sandboxes[0].ips, [ipv6.clone(), ipv4.clone()]);
        assert_eq!(pod.order_ips(&["192.0.2.1".to_owned()]).sandboxes[0].ips, [ipv4, ipv6]);
    }
}
