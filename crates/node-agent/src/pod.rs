//! What the agent knows of a pod besides its spec, as plain values; the decisions are below.
//!
//! `admit` says whether the node takes a pod, `evict` which must go, `preempt` which make room for another, `sync` what to do next, `status` what to report; `spec` turns a pod into what the runtime
//! is asked for, `env` its variables, `resources` its share of the machine, `topology` what of it is its own alone, `claims` its devices.
//! None of them does I/O.

pub mod admission;
pub mod backoff;
pub mod env;
pub mod env_file;
pub mod eviction;
pub mod expansion;
pub mod limits;
pub mod preemption;
pub mod probe_results;
pub mod resources;
pub mod restart;
pub mod runtime_config;
pub mod status;
pub mod sync;

use std::collections::{BTreeMap, HashMap};

use jiff::Timestamp;
use k8s_openapi::api::core::v1::{
    Container as ContainerSpec, LinuxContainerUser, Pod, PodSpec, ResourceStatus,
};

/// What the runtime has of one pod.
#[derive(Clone, Debug, Default, PartialEq)]
pub struct RuntimePod {
    /// Its name, from the runtime's labels.
    pub name: String,
    /// Its namespace.
    pub namespace: String,
    /// Its uid.
    pub uid: String,
    /// Its sandboxes, newest first.
    pub sandboxes: Vec<Sandbox>,
    /// Its containers, newest first.
    pub containers: Vec<Container>,
}

/// The namespaces of a pod, held open by the pause process.
#[derive(Clone, Debug, PartialEq)]
pub struct Sandbox {
    /// The runtime's id.
    pub id: String,
    /// How many there were before.
    pub attempt: u32,
    /// Whether it runs.
    pub ready: bool,
    /// When it was made.
    pub created_at: Timestamp,
    /// Addresses; empty on the host's network.
    pub ips: Vec<String>,
}

impl RuntimePod {
    /// The same with addresses first that are of the family of the node's first one; the runtime has a preference of its own.
    #[must_use]
    pub fn order_ips(mut self, node_ips: &[String]) -> Self {
        let six = node_ips.first().is_some_and(|ip| ip.contains(':'));
        for sandbox in &mut self.sandboxes {
            sandbox.ips.sort_by_key(|ip| ip.contains(':') != six);
        }
        self
    }
}

/// The state of a container.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum State {
    /// Made but not started.
    Created,
    /// Its process runs.
    Running,
    /// Its process has ended.
    Exited,
    /// The runtime does not know.
    Unknown,
}

/// One run of one container.
#[derive(Clone, Debug, PartialEq)]
pub struct Container {
    /// The runtime's id.
    pub id: String,
    /// The name in the pod.
    pub name: String,
    /// The sandbox it runs in.
    pub sandbox_id: String,
    /// How many runs there were before.
    pub attempt: u32,
    /// What it is doing.
    pub state: State,
    /// When it was made.
    pub created_at: Timestamp,
    /// When its process started.
    pub started_at: Option<Timestamp>,
    /// When its process ended.
    pub finished_at: Option<Timestamp>,
    /// How its process ended.
    pub exit_code: i32,
    /// The runtime's reason for the state.
    pub reason: String,
    /// The runtime's words about it, or the termination message.
    pub message: String,
    /// The image as asked for.
    pub image: String,
    /// The image's id or digest.
    pub image_id: String,
    /// Why this agent has stopped it, if it has.
    pub stopped_for: Option<sync::Why>,
    /// Fingerprint of the spec it was made from.
    pub fingerprint: String,
    /// Its share of the machine, as `Limits::text` has it; empty where that is not known.
    pub limits: String,
    /// Grace in seconds it was promised, for pods that the API server no longer knows.
    pub grace_s: Option<i64>,
    /// The signal that asks it to end, as `SIGUSR1`; empty for that of its image.
    pub stop_signal: String,
    /// Its log file.
    pub log_path: String,
    /// The file on the node that holds its termination message.
    pub termination_file: String,
    /// `File` or `FallbackToLogsOnError`.
    pub termination_policy: String,
    /// Whom its process began as, where the runtime says so.
    pub user: Option<LinuxContainerUser>,
}

/// How the process of a container has ended.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct End {
    /// Its exit code.
    pub exit_code: i32,
    /// When.
    pub at: Option<Timestamp>,
}

impl Container {
    /// Becomes what the runtime will say of it once that has cleaned up after it.
    pub fn end(&mut self, end: End) {
        (self.state, self.exit_code, self.finished_at) = (State::Exited, end.exit_code, end.at);
        self.reason = if end.exit_code == 0 { "Completed" } else { "Error" }.to_owned();
    }
}

/// Something that keeps a container from running, as its status says it.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Waiting {
    /// Such as `ErrImagePull`.
    pub reason: String,
    /// A sentence.
    pub message: String,
}

/// What the agent itself remembers of a pod between two looks at it.
#[derive(Clone, Debug, Default)]
pub struct Local {
    /// Back-off of each container, by name.
    pub backoff: HashMap<String, backoff::Backoff>,
    /// Probe verdicts, by container id.
    pub probes: HashMap<String, probe_results::Verdicts>,
    /// What failed when a container was last started, by name.
    pub waiting: BTreeMap<String, Waiting>,
    /// Containers whose start failed are not tried again before, by name.
    pub not_before: BTreeMap<String, Timestamp>,
    /// Containers that are being stopped, by id, and when they will have ended at the latest.
    pub stopping: HashMap<String, Timestamp>,
    /// Why containers were stopped, by id.
    pub stopped_for: HashMap<String, sync::Why>,
    /// The share of the machine that containers were given since they began, by id.
    pub resized: HashMap<String, String>,
    /// Why the pod does not get the resources it asks for now.
    pub resize_refused: Option<admission::Refusal>,
    /// What went wrong when its resources were changed.
    pub resize_error: Option<String>,
    /// Whether its devices are well, by container name.
    pub health: BTreeMap<String, Vec<ResourceStatus>>,
    /// Why the sandbox cannot be made.
    pub sandbox_error: Option<String>,
    /// The limit that keeps the pod from getting a sandbox.
    pub exceeded_limit: Option<limits::LimitError>,
    /// The pod must go for a reason of the node's: phase Failed with this reason and message.
    pub evicted: Option<(String, String)>,
    /// The node did not take it.
    pub refused: bool,
    /// It was evicted to save the node or others, not for a fault of its own.
    pub disrupted: bool,
    /// How many seconds it gets to end, where it is not given what it asks for.
    pub grace_s: Option<i64>,
    /// When the agent first saw the pod.
    pub start_time: Option<Timestamp>,
    /// When the grace of its deletion is over.
    pub deadline: Option<Timestamp>,
}

impl Local {
    /// Grace counts from when we hear of it, by our clock: the server's may be another, and we may have been away.
    pub fn hear_of_deletion(&mut self, pod: &Pod, now: Timestamp) {
        let grace = pod.metadata.deletion_grace_period_seconds.map(jiff::SignedDuration::from_secs);
        let end = grace.and_then(|grace| now.checked_add(grace).ok());
        self.deadline = self.deadline.into_iter().chain(end).min();
    }
}

/// Whether any container of a pod mounts a volume, has it as a device, or reads variables from it.
#[must_use]
pub fn uses_volume(pod: &Pod, name: &str) -> bool {
    let Some(spec) = &pod.spec else { return false };
    let added = ephemeral_containers(spec);
    containers(spec).map(|(_, c)| c).chain(&added).any(|c| {
        let mut files =
            c.env.iter().flatten().filter_map(|v| v.value_from.as_ref()?.file_key_ref.as_ref());
        c.volume_mounts.iter().flatten().any(|mount| mount.name == name)
            || c.volume_devices.iter().flatten().any(|device| device.name == name)
            || files.any(|file| file.volume_name == name)
    })
}

/// Which of a pod's lists a container is in.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Role {
    /// Runs to its end before the next.
    Init,
    /// An init container that is kept running.
    Sidecar,
    /// An app container.
    App,
    /// Added to a running pod to look at it; runs once.
    Ephemeral,
}

/// The containers that were added to a running pod, in the form of all others.
#[must_use]
pub fn ephemeral_containers(spec: &PodSpec) -> Vec<ContainerSpec> {
    // All fields but the target's name are those of a container.
    let plain = |c| serde_json::to_value(c).and_then(serde_json::from_value).ok();
    spec.ephemeral_containers.iter().flatten().filter_map(plain).collect()
}

/// A pod's own containers in the order they start: init, then app.
pub fn containers(spec: &PodSpec) -> impl Iterator<Item = (Role, &ContainerSpec)> {
    let init = spec.init_containers.iter().flatten().map(|c| (init_role(c), c));
    init.chain(spec.containers.iter().map(|c| (Role::App, c)))
}

fn init_role(container: &ContainerSpec) -> Role {
    if container.restart_policy.as_deref() == Some("Always") { Role::Sidecar } else { Role::Init }
}

impl RuntimePod {
    /// The latest run of a container.
    #[must_use]
    pub fn latest(&self, name: &str) -> Option<&Container> {
        self.containers.iter().find(|c| c.name == name)
    }

    /// The run before the latest.
    #[must_use]
    pub fn previous(&self, name: &str) -> Option<&Container> {
        self.containers.iter().filter(|c| c.name == name).nth(1)
    }

    /// Whether any container may still have a process.
    #[must_use]
    pub fn running(&self) -> bool {
        self.containers.iter().any(|c| matches!(c.state, State::Running | State::Unknown))
    }
}

/// The restart policy of a pod, `Always` where none is given.
#[must_use]
pub fn restart_policy(spec: &PodSpec) -> &str {
    spec.restart_policy.as_deref().unwrap_or("Always")
}

/// The uid of a pod.
#[must_use]
pub fn uid(pod: &Pod) -> &str {
    pod.metadata.uid.as_deref().unwrap_or_default()
}

/// The namespace of a pod.
#[must_use]
pub fn namespace(pod: &Pod) -> &str {
    pod.metadata.namespace.as_deref().unwrap_or("default")
}

/// The name of a pod.
#[must_use]
pub fn name(pod: &Pod) -> &str {
    pod.metadata.name.as_deref().unwrap_or_default()
}

/// Whether a pod uses the node's network.
#[must_use]
pub fn host_network(pod: &Pod) -> bool {
    pod.spec.as_ref().and_then(|spec| spec.host_network).unwrap_or(false)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_pods_first_address_is_of_its_nodes_first_family() {
        let (four, six) = ("10.0.0.5".to_owned(), "fd00::5".to_owned());
        let sandbox = Sandbox {
            id: String::new(),
            attempt: 0,
            ready: true,
            created_at: Timestamp::UNIX_EPOCH,
            ips: vec![four.clone(), six.clone()],
        };
        let pod = RuntimePod { sandboxes: vec![sandbox], ..RuntimePod::default() };
        let pod = pod.order_ips(&["2001:db8::1".to_owned(), "192.0.2.1".to_owned()]);
        assert_eq!(pod.sandboxes[0].ips, [six.clone(), four.clone()]);
        assert_eq!(pod.order_ips(&["192.0.2.1".to_owned()]).sandboxes[0].ips, [four, six]);
    }
}
