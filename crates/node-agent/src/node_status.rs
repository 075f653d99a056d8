//! Node registration, node status (addresses, capacity, conditions) and the heartbeat Lease.
//!
//! The status is a pure function of `MachineInfo` and the runtime's state; `run` is the update
//! loop.
//!
//! Upstream: `pkg/kubelet/kubelet_node_status.go` and `pkg/kubelet/nodestatus`.

use std::collections::BTreeMap;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

use apimachinery::quantity::Quantity;
use client::client::Patch;
use client::{Cache, Client, Error, peer_report};
use collect_btree::CollectBTree as _;
use daemon::{Backoff, Context, jitter};
use jiff::{SignedDuration, Timestamp};
use k8s_openapi::api::coordination::v1::{Lease, LeaseSpec};
use k8s_openapi::api::core::v1::{
    ContainerImage, DaemonEndpoint, Node, NodeAddress, NodeCondition, NodeDaemonEndpoints,
    NodeFeatures, NodeRuntimeHandler, NodeRuntimeHandlerFeatures, NodeSpec, NodeStatus,
    NodeSwapStatus, NodeSystemInfo, Taint,
};
use k8s_openapi::apimachinery::pkg::api::resource::Quantity as Text;
use k8s_openapi::apimachinery::pkg::apis::meta::v1::{MicroTime, ObjectMeta, OwnerReference, Time};
use serde_json::{Map, Value, json};
use tokio::io::AsyncReadExt as _;
use tokio::net::UnixStream;
use tokio::sync::{Notify, watch};
use tunnel::agent::TunnelHealth;
use well_known::wireguard::PodEncryption;

use crate::cm::allocatable::NodeAllocatableConfig;
use crate::cm::device_manager::{DeviceCount, DeviceManager};
use crate::host::machine_info::MachineInfo;
use crate::host::{cgroup, cni};
use crate::pod::eviction::EvictionSignal;
use crate::pod::node_info::{MemoryQos, NodeInfo};
use crate::pod::resources::format_binary_quantity;
use crate::runtime::{Image, Runtime, RuntimeStatus};
use crate::volumes::VolumeManager;

/// Declares that the attach/detach controller, not the node, attaches volumes.
const ATTACHED_BY_CONTROLLER: &str = "volumes.kubernetes.io/controller-managed-attach-detach";

/// Tells a cloud controller which of the host's addresses the node uses.
const PROVIDED_NODE_IP: &str = "alpha.kubernetes.io/provided-node-ip";

/// Keeps pods off a node until a cloud controller has initialized it.
const UNINITIALIZED_TAINT: &str = "node.cloudprovider.kubernetes.io/uninitialized";

const LEASE_NAMESPACE: &str = "kube-node-lease";

/// How many times the Lease is renewed within its duration, as in the kubelet.
const RENEWALS_PER_LEASE: u32 = 4;

/// How long a heartbeat waits for the proxy's report.
const PEER_REPORT_TIMEOUT: Duration = Duration::from_millis(500);

/// How often the status is recomputed. Kubelet: `nodeStatusUpdateFrequency`.
const STATUS_UPDATE_PERIOD: Duration = Duration::from_secs(10);

/// The shorter period used while the node is not ready, so that it becomes ready quickly.
const FAST_UPDATE_PERIOD: Duration = Duration::from_millis(100);

/// How often an unchanged status is written. Kubelet: `nodeStatusReportFrequency`.
const STATUS_REPORT_PERIOD: SignedDuration = SignedDuration::from_secs(300);

/// Maximum number of images in the status. The largest are listed.
const MAX_IMAGES: usize = 50;

/// Maximum number of names per image in the status.
const MAX_NAMES_PER_IMAGE: usize = 5;
const INITIAL_BACKOFF: Duration = Duration::from_millis(50);
const MAX_BACKOFF: Duration = Duration::from_secs(5);

/// The validated settings that describe this node.
#[derive(Clone, Debug, Default)]
pub struct NodeSettings {
    /// The node name.
    pub name: String,
    /// The node's IP addresses, primary first.
    pub ips: Vec<String>,
    /// Labels in addition to the well-known ones.
    pub labels: BTreeMap<String, String>,
    /// Taints to register the node with.
    pub taints: Vec<Taint>,
    /// Whether a cloud controller manager initializes the node and owns its addresses.
    pub has_cloud_controller: bool,
    /// The cloud's ID of the host, if it is configured.
    pub provider_id: Option<String>,
    /// The longest crash loop backoff, if it is configured.
    pub max_restart_delay: Option<SignedDuration>,
    /// The port that the agent serves on.
    pub port: u16,
    /// The duration of the heartbeat Lease.
    pub lease_duration: Duration,
    /// Whether the Lease carries the proxy's report on the other nodes.
    pub report_peers: bool,
    /// The maximum number of pods.
    pub max_pods: i64,
    /// Whether pods may use swap.
    pub swap_allowed: bool,
    /// Resource reservations and eviction thresholds.
    pub allocatable_config: NodeAllocatableConfig,
    /// Memory QoS settings.
    pub memory_qos: MemoryQos,
    /// The PID limit per pod, if any.
    pub pod_pids_limit: Option<i64>,
    /// The unsafe sysctls that pods may set.
    pub unsafe_sysctls: Vec<String>,
    /// Whether containers without a seccomp profile get `RuntimeDefault`.
    pub seccomp_default: bool,
    /// The cluster DNS address, or empty.
    pub cluster_dns: String,
    /// The cluster domain, such as `cluster.local`.
    pub cluster_domain: String,
    /// How pod traffic between nodes is protected.
    pub pod_encryption: PodEncryption,
    /// The parent cgroup of all pods.
    pub cgroup_root: String,
    /// The directory of pod logs.
    pub log_dir: String,
    /// The data directory, whose file system provides ephemeral storage.
    pub data_dir: PathBuf,
}

/// Returns the node properties that are needed to admit and configure pods.
#[must_use]
pub fn build_node_info(settings: &NodeSettings, machine: &MachineInfo) -> NodeInfo {
    NodeInfo {
        name: settings.name.clone(),
        ips: settings.ips.clone(),
        memory_bytes: machine.memory_bytes,
        swap_bytes: if settings.swap_allowed && cgroup::is_v2() { machine.swap_bytes } else { 0 },
        huge_page_sizes: machine.huge_pages.keys().copied().collect(),
        apparmor: machine.apparmor,
        recursive_read_only: machine.supports_recursive_read_only(),
        allocatable: settings.allocatable_config.allocatable(machine),
        memory_qos: if cgroup::is_v2() { settings.memory_qos } else { MemoryQos::default() },
        pod_pids_limit: settings.pod_pids_limit,
        max_pods: settings.max_pods,
        max_restart_delay: settings.max_restart_delay,
        unsafe_sysctls: settings.unsafe_sysctls.clone(),
        cluster_dns: settings.cluster_dns.clone(),
        cluster_domain: settings.cluster_domain.clone(),
        resolver: machine.resolver.clone().into(),
        cgroup_root: settings.cgroup_root.clone(),
        runtime: String::new(),
        image_dir: settings.data_dir.clone(),
        log_dir: settings.log_dir.clone(),
        seccomp_dir: seccomp_dir(&settings.data_dir),
        seccomp_default: settings.seccomp_default,
    }
}

/// Returns the directory of `Localhost` seccomp profiles.
///
/// Profile installers write to `/var/lib/kubelet/seccomp`. That path normally leads to the data
/// directory through a symlink, but the symlink can belong to another cluster on the same host, so
/// the path is used only if `/var/lib/kubelet` is a real directory.
fn seccomp_dir(data_dir: &Path) -> PathBuf {
    let kubelet_dir = Path::new("/var/lib/kubelet");
    let is_real_directory = kubelet_dir.symlink_metadata().is_ok_and(|metadata| metadata.is_dir());

    if is_real_directory { kubelet_dir } else { data_dir }.join("seccomp")
}

/// Returns the well-known node labels together with the configured ones.
fn node_labels(settings: &NodeSettings) -> BTreeMap<String, String> {
    let arch = MachineInfo::architecture();
    let well_known = [
        ("kubernetes.io/hostname", settings.name.as_str()),
        ("kubernetes.io/arch", arch),
        ("kubernetes.io/os", "linux"),
        ("beta.kubernetes.io/arch", arch),
        ("beta.kubernetes.io/os", "linux"),
    ];

    let well_known = well_known.map(|(name, value)| (name.to_owned(), value.to_owned()));
    well_known.into_iter().chain(settings.labels.clone()).collect_map()
}

fn node_annotations(settings: &NodeSettings) -> BTreeMap<String, String> {
    let mut annotations = BTreeMap::from([(ATTACHED_BY_CONTROLLER.to_owned(), "true".to_owned())]);
    if settings.has_cloud_controller {
        annotations.insert(PROVIDED_NODE_IP.to_owned(), settings.ips.join(","));
    }
    annotations
}

/// Returns the merge patch that restores the agent's labels and annotations, or `None` if the Node has them.
fn metadata_patch(stored: &ObjectMeta, settings: &NodeSettings) -> Option<Value> {
    let missing = |mut wanted: BTreeMap<String, String>,
                   current: Option<&BTreeMap<String, String>>| {
        wanted.retain(|name, value| current.and_then(|current| current.get(name)) != Some(value));
        wanted
    };
    let labels = missing(node_labels(settings), stored.labels.as_ref());
    let annotations = missing(node_annotations(settings), stored.annotations.as_ref());

    let is_complete = labels.is_empty() && annotations.is_empty();
    (!is_complete).then(|| json!({"metadata": {"labels": labels, "annotations": annotations}}))
}

/// Returns the node's addresses. Once it has some, they belong to the cloud controller, if there is one.
fn node_addresses(old: Option<&NodeStatus>, settings: &NodeSettings) -> Vec<NodeAddress> {
    let stored = old.and_then(|old| old.addresses.clone()).unwrap_or_default();
    if settings.has_cloud_controller && !stored.is_empty() {
        return stored;
    }

    let address = |type_: &str, address: &String| NodeAddress {
        type_: type_.to_owned(),
        address: address.clone(),
    };
    let ips = settings.ips.iter().map(|ip| address("InternalIP", ip));
    ips.chain([address("Hostname", &settings.name)]).collect()
}

/// The observed state that goes into the node status.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct ObservedNode {
    /// The runtime's health. If the runtime is unreachable, this holds the error.
    pub health: RuntimeStatus,
    /// The images on the node.
    pub images: Vec<Image>,
    /// The total and healthy device counts of each device plugin resource.
    pub devices: BTreeMap<String, DeviceCount>,
    /// The CSI volumes that are in use or about to be.
    pub volumes: Vec<String>,
    /// The resources that are under pressure.
    pub pressure: Vec<EvictionSignal>,
    /// Whether a graceful node shutdown is in progress.
    pub shutting_down: bool,
    /// The state of the tunnels to the API servers. `None` if the node opens none.
    pub tunnels: Option<TunnelHealth>,
}

/// Builds the Node object to register.
#[must_use]
pub fn initial_node(
    settings: &NodeSettings,
    machine: &MachineInfo,
    observed: &ObservedNode,
    now: Timestamp,
) -> Node {
    let mut taints = settings.taints.clone();
    if settings.has_cloud_controller {
        taints.push(Taint {
            key: UNINITIALIZED_TAINT.to_owned(),
            value: Some("true".to_owned()),
            effect: "NoSchedule".to_owned(),
            time_added: None,
        });
    }

    Node {
        metadata: ObjectMeta {
            name: Some(settings.name.clone()),
            labels: Some(node_labels(settings)),
            annotations: Some(node_annotations(settings)),
            ..Default::default()
        },
        spec: Some(NodeSpec {
            taints: Some(taints),
            provider_id: settings.provider_id.clone(),
            ..Default::default()
        }),
        status: Some(build_status(None, settings, machine, observed, now)),
    }
}

/// Builds the node status. Unchanged conditions keep their `lastTransitionTime` from `old`.
#[must_use]
pub fn build_status(
    old: Option<&NodeStatus>,
    settings: &NodeSettings,
    machine: &MachineInfo,
    observed: &ObservedNode,
    now: Timestamp,
) -> NodeStatus {
    let NodeResources { mut capacity, mut allocatable } =
        capacity_and_allocatable(settings, machine);

    // Keep extended resources that others added to the capacity. They are fully allocatable.
    for (resource, amount) in old.and_then(|o| o.capacity.as_ref()).into_iter().flatten() {
        if !capacity.contains_key(resource) {
            capacity.insert(resource.clone(), amount.clone());
            allocatable.insert(resource.clone(), amount.clone());
        }
    }

    for (resource, DeviceCount { total, healthy }) in &observed.devices {
        capacity.insert(resource.clone(), Text(total.to_string()));
        allocatable.insert(resource.clone(), Text(healthy.to_string()));
    }

    let old_conditions = old.and_then(|o| o.conditions.clone()).unwrap_or_default();
    let endpoint = Some(DaemonEndpoint { port: settings.port.into() });
    NodeStatus {
        addresses: Some(node_addresses(old, settings)),
        capacity: Some(capacity),
        allocatable: Some(allocatable),
        conditions: Some(build_conditions(&old_conditions, observed, now)),
        daemon_endpoints: Some(NodeDaemonEndpoints { kubelet_endpoint: endpoint }),
        declared_features: Some(
            apimachinery::node_features::DECLARED_FEATURES.map(str::to_owned).into(),
        ),
        images: Some(status_images(&observed.images)),
        features: observed
            .health
            .strict_groups
            .then_some(NodeFeatures { supplemental_groups_policy: Some(true) }),
        runtime_handlers: Some(runtime_handlers(machine, &observed.health)),
        volumes_in_use: Some(observed.volumes.clone()).filter(|volumes| !volumes.is_empty()),
        node_info: Some(NodeSystemInfo {
            architecture: MachineInfo::architecture().to_owned(),
            boot_id: machine.boot_id.clone(),
            running_in_user_namespace: Some(machine.is_in_user_namespace),
            container_runtime_version: observed.health.version.clone(),
            kernel_version: machine.kernel.clone(),
            kube_proxy_version: String::new(),
            kubelet_version: daemon::version::GIT_VERSION.to_owned(),
            machine_id: machine.machine_id.clone(),
            operating_system: "linux".to_owned(),
            os_image: machine.os.clone(),
            swap: (machine.swap_bytes > 0)
                .then_some(NodeSwapStatus { capacity: Some(machine.swap_bytes) }),
            system_uuid: machine.system_uuid.clone(),
        }),
        ..old.cloned().unwrap_or_default()
    }
}

/// Returns the runtime handlers. A runtime that reports none gets the default, unnamed handler.
fn runtime_handlers(machine: &MachineInfo, health: &RuntimeStatus) -> Vec<NodeRuntimeHandler> {
    let unnamed = BTreeMap::from([(String::new(), false)]);
    let handlers = if health.handlers.is_empty() { &unnamed } else { &health.handlers };
    let handler = |(name, user_namespaces): (&String, &bool)| NodeRuntimeHandler {
        name: Some(name.clone()),
        features: Some(NodeRuntimeHandlerFeatures {
            recursive_read_only_mounts: Some(machine.supports_recursive_read_only()),
            user_namespaces: Some(*user_namespaces),
        }),
    };
    handlers.iter().map(handler).collect()
}

type Resources = BTreeMap<String, Text>;

/// The `capacity` and `allocatable` fields of a node's status.
struct NodeResources {
    capacity: Resources,
    allocatable: Resources,
}

/// Returns the node's capacity and allocatable resources.
fn capacity_and_allocatable(settings: &NodeSettings, machine: &MachineInfo) -> NodeResources {
    let kib = |bytes: i64| format!("{}Ki", bytes / 1024);
    let huge_pages = machine.huge_pages.iter().map(|(size, bytes)| {
        (
            format!("hugepages-{}", format_binary_quantity(*size)),
            Text(format_binary_quantity(*bytes)),
        )
    });

    let resource_list = |cpu_milli: i64, memory: i64, disk: String| -> Resources {
        [
            ("cpu", Quantity::from_milli(cpu_milli).to_string()),
            ("memory", kib(memory)),
            ("ephemeral-storage", disk),
            ("pods", settings.max_pods.to_string()),
        ]
        .into_iter()
        .map(|(name, value)| (name.to_owned(), Text(value)))
        .chain(huge_pages.clone())
        .collect_map()
    };

    let [cpu, memory, disk] = settings.allocatable_config.allocatable(machine);
    NodeResources {
        capacity: resource_list(machine.cpus * 1000, machine.memory_bytes, kib(machine.disk_bytes)),
        allocatable: resource_list(cpu, memory, disk.to_string()),
    }
}

/// Returns the largest named images for `status.images`.
fn status_images(images: &[Image]) -> Vec<ContainerImage> {
    let mut images: Vec<&Image> = images.iter().filter(|i| !i.names.is_empty()).collect();
    images.sort_by(|a, b| b.bytes.cmp(&a.bytes).then_with(|| a.names.cmp(&b.names)));
    images.truncate(MAX_IMAGES);

    let listed = images.into_iter().map(|image| ContainerImage {
        names: Some(image.names.iter().take(MAX_NAMES_PER_IMAGE).cloned().collect()),
        size_bytes: i64::try_from(image.bytes).ok(),
    });
    listed.collect()
}

/// Builds the pressure and `Ready` conditions. Conditions that other components own are kept.
fn build_conditions(
    old: &[NodeCondition],
    observed: &ObservedNode,
    now: Timestamp,
) -> Vec<NodeCondition> {
    let under_pressure = |kinds: &[EvictionSignal]| {
        observed.pressure.iter().any(|pressure| kinds.contains(pressure))
    };
    let runtime_error = &observed.health.not_ready_reason;

    let condition_state =
        |is_set: bool, when_set: [&str; 2], when_unset: [&str; 2]| -> (bool, String, String) {
            let [reason, message] = if is_set { when_set } else { when_unset };
            (is_set, reason.to_owned(), message.to_owned())
        };

    let rows = [
        (
            "MemoryPressure",
            condition_state(
                under_pressure(&[EvictionSignal::Memory]),
                ["KubeletHasInsufficientMemory", "kubelet has insufficient memory available"],
                ["KubeletHasSufficientMemory", "kubelet has sufficient memory available"],
            ),
        ),
        (
            "DiskPressure",
            condition_state(
                under_pressure(&[
                    EvictionSignal::Disk,
                    EvictionSignal::Inodes,
                    EvictionSignal::ImageDisk,
                    EvictionSignal::ImageInodes,
                ]),
                ["KubeletHasDiskPressure", "kubelet has disk pressure"],
                ["KubeletHasNoDiskPressure", "kubelet has no disk pressure"],
            ),
        ),
        (
            "PIDPressure",
            condition_state(
                under_pressure(&[EvictionSignal::Pids]),
                ["KubeletHasInsufficientPID", "kubelet has insufficient PID available"],
                ["KubeletHasSufficientPID", "kubelet has sufficient PID available"],
            ),
        ),
        (
            "Ready",
            if observed.shutting_down {
                (false, "KubeletNotReady".to_owned(), "node is shutting down".to_owned())
            } else if runtime_error.is_empty() {
                (true, "KubeletReady".to_owned(), "kubelet is posting ready status".to_owned())
            } else {
                let message = format!("container runtime network not ready: {runtime_error}");
                (false, "KubeletNotReady".to_owned(), message)
            },
        ),
    ];

    let managed: Vec<NodeCondition> = rows
        .into_iter()
        .map(|(kind, (is_true, reason, message))| {
            let status = if is_true { "True" } else { "False" }.to_owned();
            let unchanged = old.iter().find(|c| c.type_ == kind && c.status == status);
            NodeCondition {
                type_: kind.to_owned(),
                status,
                reason: Some(reason),
                message: Some(message),
                last_heartbeat_time: Some(Time(now)),
                last_transition_time: unchanged
                    .and_then(|c| c.last_transition_time.clone())
                    .or(Some(Time(now))),
            }
        })
        .collect();

    let is_foreign = |condition: &&NodeCondition| {
        condition.type_ != tunnel::UNAVAILABLE_CONDITION
            && managed.iter().all(|own| own.type_ != condition.type_)
    };
    let mut conditions: Vec<NodeCondition> = old.iter().filter(is_foreign).cloned().collect();

    // Many scripts expect `Ready` to be last.
    conditions.extend(observed.tunnels.as_ref().map(|health| tunnel_condition(old, health, now)));
    conditions.extend(managed);
    conditions
}

/// Builds the `TunnelUnavailable` condition. It has no heartbeat, because after a downgrade a stale
/// one would make the agent write its status again and again.
fn tunnel_condition(old: &[NodeCondition], health: &TunnelHealth, now: Timestamp) -> NodeCondition {
    let (status, reason, message) = match health {
        TunnelHealth::Available => ("False", "TunnelsOpen", "node has a tunnel to each API server"),
        TunnelHealth::Unavailable(problem) => ("True", "TunnelMissing", problem.as_str()),
    };

    let kind = tunnel::UNAVAILABLE_CONDITION;
    let unchanged = old.iter().find(|c| c.type_ == kind && c.status == status);
    let since = unchanged.and_then(|condition| condition.last_transition_time.clone());
    NodeCondition {
        type_: kind.to_owned(),
        status: status.to_owned(),
        reason: Some(reason.to_owned()),
        message: Some(message.to_owned()),
        last_heartbeat_time: None,
        last_transition_time: since.or(Some(Time(now))),
    }
}

/// Returns the merge patch from `stored` to `desired`, or `None` if only the heartbeat times differ
/// and they are recent enough.
#[must_use]
pub fn status_patch(stored: &NodeStatus, desired: &NodeStatus, now: Timestamp) -> Option<Value> {
    let without_heartbeats = |status: &NodeStatus| {
        let mut status = status.clone();
        for condition in status.conditions.iter_mut().flatten() {
            condition.last_heartbeat_time = None;
        }
        status
    };

    let heartbeats =
        stored.conditions.iter().flatten().filter_map(|c| c.last_heartbeat_time.as_ref());
    let oldest = heartbeats.map(|time| time.0).min();
    let heartbeat_is_recent =
        oldest.is_some_and(|oldest| now.duration_since(oldest) < STATUS_REPORT_PERIOD);

    if heartbeat_is_recent && without_heartbeats(stored) == without_heartbeats(desired) {
        return None;
    }

    let as_map = |status: &NodeStatus| match serde_json::to_value(status) {
        Ok(Value::Object(map)) => map,
        _ => Map::new(), // A status always serializes to an object.
    };

    let old = as_map(stored);
    let new = as_map(desired);

    // A merge patch must set removed fields to null explicitly.
    let removed = old.keys().filter(|field| !new.contains_key(*field));
    let removed: Vec<(String, Value)> = removed.map(|field| (field.clone(), Value::Null)).collect();
    let mut changed: Map<String, Value> =
        new.into_iter().filter(|(field, value)| old.get(field) != Some(value)).collect();
    changed.extend(removed);

    if let (Some(Value::Object(new)), Some(Value::Object(old))) =
        (changed.get_mut("allocatable"), old.get("allocatable"))
    {
        for removed in old.keys() {
            new.entry(removed).or_insert(Value::Null);
        }
    }

    (!changed.is_empty()).then(|| json!({ "status": changed }))
}

/// Registers the node, updates its status and renews its Lease.
pub struct NodeStatusUpdater {
    /// The node's configuration.
    pub settings: NodeSettings,
    /// Provides the runtime's health and images.
    pub runtime: Runtime,
    /// Writes the Node and its Lease.
    pub client: Client,
    /// Must contain this node's Node object.
    pub cache: Cache,
    /// Provides the capacity of extended resources.
    pub devices: Arc<DeviceManager>,
    /// Provides `status.volumesInUse`.
    pub volumes: VolumeManager,
    /// Whether a graceful node shutdown is in progress.
    pub shutting_down: watch::Receiver<bool>,
    /// The resources that are under pressure.
    pub pressure: watch::Receiver<Vec<EvictionSignal>>,
    /// The state of the tunnels to the API servers. `None` if the node opens none.
    pub tunnels: Option<watch::Receiver<TunnelHealth>>,
    /// Where to write the CNI configuration. `None` if a third-party CNI provides the pod network.
    pub cni_dir: Option<PathBuf>,
    /// Where the CNI plugins record IP allocations.
    pub cni_state_dir: PathBuf,
    /// Provides the clock and the shutdown signal.
    pub ctx: Context,
}

impl NodeStatusUpdater {
    /// Runs the status and Lease loops until shutdown.
    ///
    /// # Errors
    /// Never. The `Result` is required by the task supervisor.
    pub async fn run(self) -> anyhow::Result<()> {
        let loops = async { tokio::join!(self.run_status_loop(), self.run_lease_loop()) };
        self.ctx.shutdown.run_until_cancelled(loops).await;
        Ok(())
    }

    /// Registers the node and then keeps its status up to date.
    async fn run_status_loop(&self) {
        let mut backoff = Backoff::new(INITIAL_BACKOFF, MAX_BACKOFF);
        let mut shutting_down = self.shutting_down.clone();
        let mut pressure = self.pressure.clone();

        // Wake only on Node changes, because the cache also holds pods.
        let changed = Arc::new(Notify::new());
        let notify = changed.clone();
        let vanished = Arc::new(AtomicBool::new(false));
        self.cache.on_change::<Node>({
            let vanished = vanished.clone();
            move |delta| {
                vanished.store(delta.missing_from_relist, Ordering::SeqCst);
                notify.notify_one();
            }
        });
        self.cache.wait_for_sync().await;

        let mut registered = false;
        loop {
            let stored = self.cache.get::<Node>("", &self.settings.name);

            // A Node that vanished without a deletion may be newer than a restored backup.
            if registered && stored.is_none() && !vanished.load(Ordering::SeqCst) {
                tracing::warn!("this node was removed from the cluster: join again to register it");
                changed.notified().await;
                continue;
            }

            registered = stored.is_some();
            let pod_cidrs = stored.as_ref().and_then(|node| assigned_pod_cidrs(node));
            if let Some(pod_cidrs) = &pod_cidrs {
                self.write_cni_config(pod_cidrs);
            }

            let observed = self.observe(pod_cidrs.is_some()).await;
            let wait = match self.sync_node_status(stored.as_deref(), &observed).await {
                Ok(()) => {
                    backoff.reset();
                    if observed.health.not_ready_reason.is_empty() {
                        jitter(STATUS_UPDATE_PERIOD)
                    } else {
                        FAST_UPDATE_PERIOD
                    }
                }
                Err(error) => {
                    tracing::info!(%error, "failed to update node status");
                    backoff.delay()
                }
            };

            let due = tokio::time::sleep(wait);
            tokio::pin!(due);
            tokio::select! {
                () = &mut due => {}
                // React promptly to changes such as a pod CIDR assignment, but batch bursts of
                // them.
                () = changed.notified() => tokio::time::sleep(FAST_UPDATE_PERIOD).await,
                () = self.devices.changed.notified() => {}
                () = self.volumes.wait_for_in_use_change() => {}
                Ok(()) = shutting_down.changed() => {}
                Ok(()) = pressure.changed() => {}
            }
        }
    }

    fn write_cni_config(&self, pod_cidrs: &[String]) {
        let Some(dir) = &self.cni_dir else { return };
        let node_ip = self.settings.ips.first().and_then(|ip| ip.parse().ok());
        let mtu = node_ip.and_then(|ip| cni::pod_mtu(ip, self.settings.pod_encryption));
        let text = cni::render_conflist(pod_cidrs, mtu, &self.cni_state_dir);

        if let Err(error) = cni::write(dir, &text) {
            tracing::warn!(%error, dir = %dir.display(), "failed to write CNI configuration");
        }
    }

    /// Collects the state of the runtime, devices and volumes. With the built-in pod network, the
    /// node is not ready until it has a pod CIDR.
    async fn observe(&self, has_pod_cidr: bool) -> ObservedNode {
        let health = match self.runtime.health().await {
            Ok(mut health) => {
                if !has_pod_cidr && self.cni_dir.is_some() && health.not_ready_reason.is_empty() {
                    "no pod CIDR has been assigned to this node yet"
                        .clone_into(&mut health.not_ready_reason);
                }
                health
            }
            Err(error) => {
                RuntimeStatus { not_ready_reason: error.message, ..RuntimeStatus::default() }
            }
        };

        let images = match self.runtime.images().await {
            Ok(images) => images,
            Err(error) => {
                tracing::debug!(%error, "failed to list images");
                Vec::new()
            }
        };

        ObservedNode {
            health,
            images,
            devices: self.devices.device_counts(),
            volumes: self.volumes.in_use(),
            pressure: self.pressure.borrow().clone(),
            shutting_down: *self.shutting_down.borrow(),
            tunnels: self.tunnels.as_ref().map(|health| health.borrow().clone()),
        }
    }

    /// Creates the Node if `stored` is `None`, and otherwise patches its labels, annotations and
    /// status.
    async fn sync_node_status(
        &self,
        stored: Option<&Node>,
        observed: &ObservedNode,
    ) -> Result<(), Error> {
        let dir = self.settings.data_dir.clone();
        let read = self.ctx.tasks.spawn_blocking(move || MachineInfo::read(&dir)).await;
        let machine = read.map_err(|error| Error::Transport(error.to_string()))?;
        let now = self.ctx.clock.now();
        let Some(stored) = stored else {
            let node = initial_node(&self.settings, &machine, observed, now);
            return match self.client.create::<Node>(&node).await {
                Ok(_) => {
                    tracing::info!(node = self.settings.name, "registered node");
                    Ok(())
                }
                // The informer will deliver it shortly.
                Err(error) if error.is_already_exists() => Ok(()),
                Err(error) => Err(error),
            };
        };

        if let Some(patch) = metadata_patch(&stored.metadata, &self.settings) {
            self.client.patch::<Node>("", &self.settings.name, Patch::Merge(patch)).await?;
        }

        let old = stored.status.clone().unwrap_or_default();
        let mut desired = build_status(Some(&old), &self.settings, &machine, observed, now);
        if desired.node_info.as_ref().is_some_and(|i| i.container_runtime_version.is_empty()) {
            // The runtime is unreachable, so keep the last known values.
            desired.node_info.clone_from(&old.node_info);
        }

        let Some(patch) = status_patch(&old, &desired, now) else { return Ok(()) };
        let name = &self.settings.name;
        let patch = Patch::Merge(patch);
        self.client.patch_status::<Node>("", name, patch).await.map(drop)
    }

    async fn run_lease_loop(&self) {
        let mut backoff = Backoff::new(INITIAL_BACKOFF, MAX_BACKOFF);
        loop {
            let wait = match self.renew_lease().await {
                Ok(()) => {
                    backoff.reset();
                    jitter(self.settings.lease_duration / RENEWALS_PER_LEASE)
                }
                Err(error) => {
                    tracing::info!(%error, "failed to renew node lease");
                    backoff.delay().min(self.settings.lease_duration / RENEWALS_PER_LEASE)
                }
            };
            tokio::time::sleep(wait).await;
        }
    }

    /// Renews the heartbeat Lease, creating it with the Node as its owner if it does not exist.
    async fn renew_lease(&self) -> Result<(), Error> {
        let name = &self.settings.name;
        let now = self.ctx.clock.now();
        let seconds = i32::try_from(self.settings.lease_duration.as_secs()).unwrap_or(i32::MAX);
        let report = if self.settings.report_peers { read_peer_report().await } else { None };

        // Null removes an earlier report, which must not pass for a current one.
        let patch = json!({
            "metadata": {"annotations": {peer_report::ANNOTATION: report}},
            "spec": {
                "holderIdentity": name,
                "leaseDurationSeconds": seconds,
                "renewTime": MicroTime(now),
            },
        });

        let patched = self.client.patch::<Lease>(LEASE_NAMESPACE, name, Patch::Merge(patch)).await;
        let node = match (patched, self.cache.get::<Node>("", name)) {
            (Err(error), Some(node)) if error.is_not_found() => node,
            (result, _) => return result.map(drop),
        };

        let owner = OwnerReference {
            api_version: "v1".to_owned(),
            kind: "Node".to_owned(),
            name: name.clone(),
            uid: node.metadata.uid.clone().unwrap_or_default(),
            ..Default::default()
        };

        let lease = Lease {
            metadata: ObjectMeta {
                name: Some(name.clone()),
                namespace: Some(LEASE_NAMESPACE.to_owned()),
                owner_references: Some(vec![owner]),
                ..Default::default()
            },
            spec: Some(LeaseSpec {
                holder_identity: Some(name.clone()),
                lease_duration_seconds: Some(seconds),
                renew_time: Some(MicroTime(now)),
                ..Default::default()
            }),
        };

        self.client.create::<Lease>(&lease).await.map(drop)
    }
}

/// Returns the proxy's report on the other nodes as JSON, or `None` if it gives none in time.
async fn read_peer_report() -> Option<String> {
    let read = async {
        let stream = UnixStream::connect(peer_report::SOCKET).await.ok()?;
        let mut json = String::new();
        stream.take(peer_report::MAX_BYTES as u64).read_to_string(&mut json).await.ok()?;
        serde_json::from_str::<peer_report::PeerReport>(&json).is_ok().then_some(json)
    };
    tokio::time::timeout(PEER_REPORT_TIMEOUT, read).await.ok()?
}

/// Returns the node's pod CIDRs, once they have been assigned.
fn assigned_pod_cidrs(node: &Node) -> Option<Vec<String>> {
    let spec = node.spec.as_ref()?;
    let pod_cidrs = spec.pod_cidrs.clone().filter(|list| !list.is_empty());
    pod_cidrs.or_else(|| spec.pod_cidr.clone().filter(|r| !r.is_empty()).map(|cidr| vec![cidr]))
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::pod::runtime_config::ImageUser;

    fn at(second: i64) -> Timestamp {
        Timestamp::from_second(1_700_000_000 + second).unwrap()
    }

    fn settings() -> NodeSettings {
        let name = "n1".to_owned();
        let ips = vec!["192.0.2.1".to_owned()];
        NodeSettings { name, ips, max_pods: 110, port: 10250, ..NodeSettings::default() }
    }

    fn machine() -> MachineInfo {
        MachineInfo {
            cpus: 4,
            memory_bytes: 8 << 30,
            available_bytes: 4 << 30,
            disk_bytes: 100 << 30,
            disk_free_bytes: 50 << 30,
            ..MachineInfo::default()
        }
    }

    fn observed(runtime_error: &str) -> ObservedNode {
        let version = "containerd://1.6.20".to_owned();
        let health = RuntimeStatus {
            version,
            not_ready_reason: runtime_error.into(),
            ..RuntimeStatus::default()
        };
        ObservedNode { health, ..ObservedNode::default() }
    }

    fn ready(status: &NodeStatus) -> (String, String) {
        let current = status.conditions.iter().flatten().find(|c| c.type_ == "Ready").unwrap();
        (current.status.clone(), current.reason.clone().unwrap_or_default())
    }

    #[test]
    fn cloud_controller_gets_a_tainted_node_and_keeps_its_addresses() {
        let cloud = NodeSettings {
            has_cloud_controller: true,
            provider_id: Some("cloud://7".into()),
            ..settings()
        };
        let node = json!(initial_node(&cloud, &machine(), &observed(""), at(0)));
        assert_eq!(node["spec"]["providerID"], "cloud://7");
        assert_eq!(node["spec"]["taints"][0]["key"], UNINITIALIZED_TAINT);
        assert_eq!(node["metadata"]["annotations"][PROVIDED_NODE_IP], "192.0.2.1");
        assert_eq!(node["status"]["nodeInfo"]["kubeProxyVersion"], "");

        let addresses =
            vec![NodeAddress { type_: "ExternalIP".into(), address: "192.0.2.1".into() }];
        let initialized =
            NodeStatus { addresses: Some(addresses.clone()), ..NodeStatus::default() };
        assert_eq!(node_addresses(Some(&initialized), &cloud), addresses);
        assert_eq!(node_addresses(Some(&initialized), &settings())[0].type_, "InternalIP");
    }

    #[test]
    fn node_readiness_follows_runtime_health() {
        let node = initial_node(&settings(), &machine(), &observed(""), at(0));
        let status = node.status.unwrap();
        assert_eq!(ready(&status), ("True".to_owned(), "KubeletReady".to_owned()));
        assert_eq!(status.capacity.as_ref().unwrap()["memory"].0, "8388608Ki");
        assert_eq!(status.allocatable.as_ref().unwrap()["memory"].0, "8286208Ki");
        assert_eq!(node.metadata.labels.unwrap()["kubernetes.io/hostname"], "n1");

        let pages = MachineInfo { huge_pages: [(2 << 20, 1 << 30)].into(), ..machine() };
        let with = super::build_status(None, &settings(), &pages, &observed(""), at(0))
            .allocatable
            .unwrap();
        assert_eq!((&*with["hugepages-2Mi"].0, &*with["memory"].0), ("1Gi", "7237632Ki"));

        let later =
            super::build_status(Some(&status), &settings(), &machine(), &observed("no CNI"), at(9));
        assert_eq!(ready(&later), ("False".to_owned(), "KubeletNotReady".to_owned()));

        let shutting_down = ObservedNode { shutting_down: true, ..observed("") };
        let last =
            super::build_status(Some(&status), &settings(), &machine(), &shutting_down, at(9));
        assert_eq!(ready(&last).0, "False");
    }

    #[test]
    fn pressure_shows_in_conditions() {
        let cases = [
            (vec![EvictionSignal::Memory], "MemoryPressure"),
            (vec![EvictionSignal::Disk], "DiskPressure"),
            (vec![EvictionSignal::Inodes], "DiskPressure"),
            (vec![EvictionSignal::Pids], "PIDPressure"),
            (vec![], ""),
        ];

        for (pressure, want) in cases {
            let seen = ObservedNode { pressure, ..observed("") };
            let status = build_status(None, &settings(), &machine(), &seen, at(0));
            let conditions = status.conditions.unwrap();
            let current = conditions.iter().find(|c| c.type_ != "Ready" && c.status == "True");
            assert_eq!(current.map_or("", |c| c.type_.as_str()), want);
        }
    }

    #[test]
    fn status_is_patched_only_on_change_or_stale_heartbeat() {
        let old = build_status(None, &settings(), &machine(), &observed(""), at(0));
        let same = build_status(Some(&old), &settings(), &machine(), &observed(""), at(60));
        assert_eq!(status_patch(&old, &same, at(60)), None);

        let heartbeats = build_status(Some(&old), &settings(), &machine(), &observed(""), at(301));
        let patch = status_patch(&old, &heartbeats, at(301)).unwrap();
        assert_eq!(
            patch["status"].as_object().unwrap().len(),
            1,
            "only conditions should change: {patch}"
        );

        let first = &heartbeats.conditions.as_ref().unwrap()[0];
        assert_eq!(first.last_transition_time, Some(Time(at(0))));
    }

    #[test]
    fn foreign_conditions_are_preserved() {
        let mut old = build_status(None, &settings(), &machine(), &observed(""), at(0));
        let foreign_condition = NodeCondition {
            type_: "NetworkUnavailable".into(),
            status: "False".into(),
            ..Default::default()
        };
        old.conditions.as_mut().unwrap().push(foreign_condition);

        let new = build_status(Some(&old), &settings(), &machine(), &observed(""), at(5));
        assert_eq!(new.conditions.unwrap().len(), 5);
    }

    #[test]
    fn extended_resources_are_allocatable_until_removed() {
        let mut old = build_status(None, &settings(), &machine(), &observed(""), at(0));
        let resource_name = || "example.com/toy".to_owned();
        old.capacity.as_mut().unwrap().insert(resource_name(), Text("5".to_owned()));

        let mut new = build_status(Some(&old), &settings(), &machine(), &observed(""), at(5));
        assert_eq!(new.allocatable.as_ref().unwrap()[&resource_name()].0, "5");
        new.capacity.as_mut().unwrap().remove(&resource_name());

        let last = build_status(Some(&new), &settings(), &machine(), &observed(""), at(9));
        let patch = status_patch(&new, &last, at(9)).unwrap();
        assert_eq!(patch["status"]["allocatable"].get("example.com/toy"), Some(&Value::Null));

        let offered = ObservedNode {
            devices: [(resource_name(), DeviceCount { total: 3, healthy: 2 })].into(),
            ..observed("")
        };
        let offered = build_status(Some(&last), &settings(), &machine(), &offered, at(9));
        assert_eq!(offered.capacity.unwrap()[&resource_name()].0, "3");
        assert_eq!(offered.allocatable.unwrap()[&resource_name()].0, "2");
    }

    #[test]
    fn images_are_listed_largest_first() {
        let image = |name: &str, bytes: u64| Image {
            id: String::new(),
            names: vec![name.to_owned()],
            bytes,
            user: ImageUser::Uid(0),
        };

        let listed = status_images(&[image("small", 1), image("large", 9)]);
        assert_eq!(listed[0].names.as_ref().unwrap(), &["large"]);
    }
}
