//! This machine as a Node: registration, addresses, capacity, conditions, and the Lease that says it
//! is alive.
//!
//! What is reported is pure over [`Machine`] and the runtime's health; `run` is the loop. Pods are
//! not its business.

use std::collections::BTreeMap;
use std::path::PathBuf;
use std::sync::Arc;
use std::time::Duration;

use apimachinery::quantity::Quantity;
use auth::node_component::BOUND_CREDENTIALS_ANNOTATION;
use client::client::Patch;
use client::{Cache, Client, Error};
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
use tokio::sync::{Notify, watch};

use crate::cm::allocatable::Reserve;
use crate::cm::device_manager::Devices;
use crate::host::machine_info::Machine;
use crate::host::{cgroup, cni};
use crate::pod::eviction::Short;
use crate::pod::resources::{MemoryQos, binary};
use crate::pod::runtime_config::NodeFacts;
use crate::runtime::{Health, Image, Runtime};
use crate::volumes::Volumes;

/// Says that volumes are attached for the node, not by it.
const ATTACHED_BY_CONTROLLER: &str = "volumes.kubernetes.io/controller-managed-attach-detach";
const LEASE_NAMESPACE: &str = "kube-node-lease";
const LEASE_SECONDS: i32 = 40;
const LEASE_PERIOD: Duration = Duration::from_secs(10);
/// How often the machine is looked at.
const STATUS_PERIOD: Duration = Duration::from_secs(10);
/// How often it is looked at while it is not ready, so that it is ready as soon as it can be.
const EAGER_PERIOD: Duration = Duration::from_millis(100);
/// How old the heartbeats of a status that has not changed may grow.
const REPORT_EVERY: SignedDuration = SignedDuration::from_secs(300);
/// How many images the status names, the largest first.
const IMAGES_MAX: usize = 50;
/// How many names of an image.
const IMAGE_NAMES_MAX: usize = 5;
const KUBELET_VERSION: &str = "v1.36.0";
const RETRY_FIRST: Duration = Duration::from_millis(50);
const RETRY_MOST: Duration = Duration::from_secs(5);

/// What this node is to the cluster.
#[derive(Clone, Debug, Default)]
pub struct Settings {
    /// Its name.
    pub name: String,
    /// Its addresses; the first counts.
    pub ips: Vec<String>,
    /// Labels beside the usual ones.
    pub labels: BTreeMap<String, String>,
    /// Taints it is registered with.
    pub taints: Vec<Taint>,
    /// Port of the node service.
    pub port: u16,
    /// How many pods it takes.
    pub pods_max: i64,
    /// Whether pods may have some of its swap.
    pub may_swap: bool,
    /// What of the machine is not for pods.
    pub reserve: Reserve,
    /// How the kernel treats the memory that they ask for.
    pub memory_qos: MemoryQos,
    /// How many processes each may have, if there is a limit.
    pub pod_pids_max: Option<i64>,
    /// Kernel settings that pods may change though they touch others.
    pub unsafe_sysctls: Vec<String>,
    /// Address of the cluster's DNS, or empty.
    pub cluster_dns: String,
    /// `cluster.local`
    pub cluster_domain: String,
    /// Cgroup of all pods.
    pub cgroup_root: String,
    /// Where logs of pods go.
    pub log_dir: String,
    /// The directory whose file system pods share.
    pub data_dir: PathBuf,
}

/// What pods are told and given of the node.
#[must_use]
pub fn facts(settings: &Settings, machine: &Machine) -> NodeFacts {
    NodeFacts {
        name: settings.name.clone(),
        ips: settings.ips.clone(),
        memory_bytes: machine.memory_bytes,
        swap_bytes: if settings.may_swap && cgroup::is_v2() { machine.swap_bytes } else { 0 },
        page_sizes: machine.huge_pages.keys().copied().collect(),
        apparmor: machine.apparmor,
        recursive_read_only: machine.mounts_recursively(),
        allocatable: settings.reserve.allocatable(machine),
        memory_qos: if cgroup::is_v2() { settings.memory_qos } else { MemoryQos::default() },
        pod_pids_max: settings.pod_pids_max,
        pods_max: settings.pods_max,
        unsafe_sysctls: settings.unsafe_sysctls.clone(),
        cluster_dns: settings.cluster_dns.clone(),
        cluster_domain: settings.cluster_domain.clone(),
        resolver: machine.resolver.clone(),
        cgroup_root: settings.cgroup_root.clone(),
        runtime: String::new(),
        image_dir: settings.data_dir.clone(),
        log_dir: settings.log_dir.clone(),
    }
}

/// The labels every node has.
fn labels(settings: &Settings) -> BTreeMap<String, String> {
    let arch = Machine::architecture();
    let usual = [
        ("kubernetes.io/hostname", settings.name.as_str()),
        ("kubernetes.io/arch", arch),
        ("kubernetes.io/os", "linux"),
        ("beta.kubernetes.io/arch", arch),
        ("beta.kubernetes.io/os", "linux"),
    ];
    let usual = usual.map(|(name, value)| (name.to_owned(), value.to_owned()));
    usual.into_iter().chain(settings.labels.clone()).collect()
}

/// What the runtime is like, and what it has.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Seen {
    /// Its health; the trouble is the reason for which it does not answer, if it does not.
    pub health: Health,
    /// Its images.
    pub images: Vec<Image>,
    /// How many devices plugins offer of each resource, and how many of them are well.
    pub devices: BTreeMap<String, (usize, usize)>,
    /// The volumes of storage drivers that pods have or are about to have.
    pub volumes: Vec<String>,
    /// What the machine runs short of.
    pub short: Vec<Short>,
    /// Whether the machine shuts down.
    pub leaving: bool,
}

/// The Node as it is registered.
#[must_use]
pub fn node(settings: &Settings, machine: &Machine, seen: &Seen, now: Timestamp) -> Node {
    let taints = (!settings.taints.is_empty()).then(|| settings.taints.clone());
    Node {
        metadata: ObjectMeta {
            name: Some(settings.name.clone()),
            labels: Some(labels(settings)),
            annotations: Some(
                [ATTACHED_BY_CONTROLLER, BOUND_CREDENTIALS_ANNOTATION]
                    .map(|key| (key.to_owned(), "true".to_owned()))
                    .into(),
            ),
            ..Default::default()
        },
        spec: Some(NodeSpec { taints, ..Default::default() }),
        status: Some(status(None, settings, machine, seen, now)),
    }
}

/// The status of the Node; conditions keep the time of their last transition from `old`.
#[must_use]
pub fn status(
    old: Option<&NodeStatus>,
    settings: &Settings,
    machine: &Machine,
    seen: &Seen,
    now: Timestamp,
) -> NodeStatus {
    let mut addresses: Vec<NodeAddress> = Vec::new();
    for ip in &settings.ips {
        addresses.push(NodeAddress { type_: "InternalIP".to_owned(), address: ip.clone() });
    }
    let name = settings.name.clone();
    addresses.push(NodeAddress { type_: "Hostname".to_owned(), address: name });
    let (mut capacity, mut allocatable) = resources(settings, machine);
    // Resources that others have written there stay, and pods may have all of them.
    for (resource, amount) in old.and_then(|o| o.capacity.as_ref()).into_iter().flatten() {
        if !capacity.contains_key(resource) {
            capacity.insert(resource.clone(), amount.clone());
            allocatable.insert(resource.clone(), amount.clone());
        }
    }
    for (resource, (all, well)) in &seen.devices {
        capacity.insert(resource.clone(), Text(all.to_string()));
        allocatable.insert(resource.clone(), Text(well.to_string()));
    }
    let old_conditions = old.and_then(|o| o.conditions.clone()).unwrap_or_default();
    let endpoint = Some(DaemonEndpoint { port: settings.port.into() });
    NodeStatus {
        addresses: Some(addresses),
        capacity: Some(capacity),
        allocatable: Some(allocatable),
        conditions: Some(conditions(&old_conditions, seen, now)),
        daemon_endpoints: Some(NodeDaemonEndpoints { kubelet_endpoint: endpoint }),
        declared_features: Some(apimachinery::node_features::ALL.map(str::to_owned).into()),
        images: Some(images(&seen.images)),
        features: seen
            .health
            .strict_groups
            .then_some(NodeFeatures { supplemental_groups_policy: Some(true) }),
        runtime_handlers: Some(handlers(machine, &seen.health)),
        volumes_in_use: Some(seen.volumes.clone()).filter(|volumes| !volumes.is_empty()),
        node_info: Some(NodeSystemInfo {
            architecture: Machine::architecture().to_owned(),
            boot_id: machine.boot_id.clone(),
            container_runtime_version: seen.health.version.clone(),
            kernel_version: machine.kernel.clone(),
            kube_proxy_version: String::new(),
            kubelet_version: KUBELET_VERSION.to_owned(),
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

/// The runtime's handlers; one that does not say has the unnamed one.
fn handlers(machine: &Machine, health: &Health) -> Vec<NodeRuntimeHandler> {
    let unnamed = BTreeMap::from([(String::new(), false)]);
    let known = if health.handlers.is_empty() { &unnamed } else { &health.handlers };
    let handler = |(name, has_users): (&String, &bool)| NodeRuntimeHandler {
        name: Some(name.clone()),
        features: Some(NodeRuntimeHandlerFeatures {
            recursive_read_only_mounts: Some(machine.mounts_recursively()),
            user_namespaces: Some(*has_users),
        }),
    };
    known.iter().map(handler).collect()
}

type Resources = BTreeMap<String, Text>;

fn resources(settings: &Settings, machine: &Machine) -> (Resources, Resources) {
    let kib = |bytes: i64| format!("{}Ki", bytes / 1024);
    let huge = machine
        .huge_pages
        .iter()
        .map(|(size, bytes)| (format!("hugepages-{}", binary(*size)), Text(binary(*bytes))));
    let list = |cpu_milli: i64, memory: i64, disk: String| -> Resources {
        [
            ("cpu", Quantity::of_milli(cpu_milli).to_string()),
            ("memory", kib(memory)),
            ("ephemeral-storage", disk),
            ("pods", settings.pods_max.to_string()),
        ]
        .into_iter()
        .map(|(name, value)| (name.to_owned(), Text(value)))
        .chain(huge.clone())
        .collect()
    };
    let [cpu, memory, disk] = settings.reserve.allocatable(machine);
    (
        list(machine.cpus * 1000, machine.memory_bytes, kib(machine.disk_bytes)),
        list(cpu, memory, disk.to_string()),
    )
}

fn images(images: &[Image]) -> Vec<ContainerImage> {
    let mut images: Vec<&Image> = images.iter().filter(|i| !i.names.is_empty()).collect();
    images.sort_by(|a, b| b.bytes.cmp(&a.bytes).then_with(|| a.names.cmp(&b.names)));
    images.truncate(IMAGES_MAX);
    let shown = images.into_iter().map(|image| ContainerImage {
        names: Some(image.names.iter().take(IMAGE_NAMES_MAX).cloned().collect()),
        size_bytes: i64::try_from(image.bytes).ok(),
    });
    shown.collect()
}

fn conditions(old: &[NodeCondition], seen: &Seen, now: Timestamp) -> Vec<NodeCondition> {
    let low = |kinds: &[Short]| seen.short.iter().any(|short| kinds.contains(short));
    let trouble = &seen.health.trouble;
    let pick = |bad: bool, yes: [&str; 2], no: [&str; 2]| -> (bool, String, String) {
        let [reason, message] = if bad { yes } else { no };
        (bad, reason.to_owned(), message.to_owned())
    };
    let rows = [
        (
            "MemoryPressure",
            pick(
                low(&[Short::Memory]),
                ["KubeletHasInsufficientMemory", "kubelet has insufficient memory available"],
                ["KubeletHasSufficientMemory", "kubelet has sufficient memory available"],
            ),
        ),
        (
            "DiskPressure",
            pick(
                low(&[Short::Disk, Short::Inodes, Short::ImageDisk, Short::ImageInodes]),
                ["KubeletHasDiskPressure", "kubelet has disk pressure"],
                ["KubeletHasNoDiskPressure", "kubelet has no disk pressure"],
            ),
        ),
        (
            "PIDPressure",
            pick(
                low(&[Short::Pids]),
                ["KubeletHasInsufficientPID", "kubelet has insufficient PID available"],
                ["KubeletHasSufficientPID", "kubelet has sufficient PID available"],
            ),
        ),
        (
            "Ready",
            if seen.leaving {
                (false, "KubeletNotReady".to_owned(), "node is shutting down".to_owned())
            } else if trouble.is_empty() {
                (true, "KubeletReady".to_owned(), "kubelet is posting ready status".to_owned())
            } else {
                let message = format!("container runtime network not ready: {trouble}");
                (false, "KubeletNotReady".to_owned(), message)
            },
        ),
    ];
    let own: Vec<NodeCondition> = rows
        .into_iter()
        .map(|(kind, (holds, reason, message))| {
            let status = if holds { "True" } else { "False" }.to_owned();
            let same = old.iter().find(|c| c.type_ == kind && c.status == status);
            NodeCondition {
                type_: kind.to_owned(),
                status,
                reason: Some(reason),
                message: Some(message),
                last_heartbeat_time: Some(Time(now)),
                last_transition_time: same
                    .and_then(|c| c.last_transition_time.clone())
                    .or(Some(Time(now))),
            }
        })
        .collect();
    let others = old.iter().filter(|c| own.iter().all(|o| o.type_ != c.type_)).cloned();
    others.collect::<Vec<_>>().into_iter().chain(own).collect()
}

/// The merge patch that brings the stored status to `wanted`; none when only heartbeats differ and
/// those are fresh enough.
#[must_use]
pub fn change(stored: &NodeStatus, wanted: &NodeStatus, now: Timestamp) -> Option<Value> {
    let without_beats = |status: &NodeStatus| {
        let mut status = status.clone();
        for condition in status.conditions.iter_mut().flatten() {
            condition.last_heartbeat_time = None;
        }
        status
    };
    let beat = stored.conditions.iter().flatten().filter_map(|c| c.last_heartbeat_time.as_ref());
    let oldest = beat.map(|time| time.0).min();
    let fresh = oldest.is_some_and(|oldest| now.duration_since(oldest) < REPORT_EVERY);
    if fresh && without_beats(stored) == without_beats(wanted) {
        return None;
    }
    let as_map = |status: &NodeStatus| match serde_json::to_value(status) {
        Ok(Value::Object(map)) => map,
        _ => Map::new(), // a status is plain data and always an object
    };
    let (old, new) = (as_map(stored), as_map(wanted));
    // A merge leaves what it does not name.
    let gone = old.keys().filter(|field| !new.contains_key(*field));
    let gone: Vec<(String, Value)> = gone.map(|field| (field.clone(), Value::Null)).collect();
    let mut changed: Map<String, Value> =
        new.into_iter().filter(|(field, value)| old.get(field) != Some(value)).collect();
    changed.extend(gone);
    if let (Some(Value::Object(new)), Some(Value::Object(old))) =
        (changed.get_mut("allocatable"), old.get("allocatable"))
    {
        for gone in old.keys() {
            new.entry(gone).or_insert(Value::Null);
        }
    }
    (!changed.is_empty()).then(|| json!({ "status": changed }))
}

/// Registers the node and keeps its status, its Lease and the network of its pods. `cache` has the
/// Node of our name.
///
/// # Errors
/// Never before shutdown; the form is that of a part.
pub async fn run(
    settings: Settings,
    runtime: Runtime,
    client: Client,
    cache: Cache,
    (devices, volumes, leaving, short): (
        Arc<Devices>,
        Volumes,
        watch::Receiver<bool>,
        watch::Receiver<Vec<Short>>,
    ),
    (cni_dir, cni_state_dir): (Option<PathBuf>, PathBuf),
    ctx: Context,
) -> anyhow::Result<()> {
    let keeper = Keeper {
        settings,
        runtime,
        client,
        cache,
        devices,
        volumes,
        leaving,
        short,
        cni_dir,
        cni_state_dir,
        ctx,
    };
    let shutdown = keeper.ctx.shutdown.clone();
    tokio::select! {
        () = shutdown.cancelled() => {}
        () = async { tokio::join!(keeper.keep_status(), keeper.keep_lease()); } => {}
    }
    Ok(())
}

struct Keeper {
    settings: Settings,
    runtime: Runtime,
    client: Client,
    cache: Cache,
    devices: Arc<Devices>,
    volumes: Volumes,
    /// Whether the machine shuts down.
    leaving: watch::Receiver<bool>,
    /// What it runs short of.
    short: watch::Receiver<Vec<Short>>,
    /// None where the network is not ours to configure.
    cni_dir: Option<PathBuf>,
    cni_state_dir: PathBuf,
    ctx: Context,
}

impl Keeper {
    async fn keep_status(&self) {
        let mut backoff = Backoff::new(RETRY_FIRST, RETRY_MOST);
        let (mut leaving, mut short) = (self.leaving.clone(), self.short.clone());
        // Only changes of our Node: the cache may hold the pods as well.
        let changed = Arc::new(Notify::new());
        let notify = changed.clone();
        self.cache.on_change::<Node>(move |_| notify.notify_one());
        self.cache.synced().await;
        let mut registered = false;
        loop {
            let stored = self.cache.get::<Node>("", &self.settings.name);
            if registered && stored.is_none() {
                tracing::warn!(
                    "this node was removed from the cluster: restart its agent to register it again"
                );
                changed.notified().await;
                continue;
            }
            registered = stored.is_some();
            let ranges = stored.as_ref().and_then(|node| pod_ranges(node));
            if let Some(ranges) = &ranges {
                self.write_network(ranges);
            }
            let seen = self.look(ranges.is_some()).await;
            let wait = match self.report(stored.as_deref(), &seen).await {
                Ok(()) => {
                    backoff.reset();
                    if seen.health.trouble.is_empty() {
                        jitter(STATUS_PERIOD)
                    } else {
                        EAGER_PERIOD
                    }
                }
                Err(error) => {
                    tracing::info!(%error, "cannot report the node's status");
                    backoff.delay()
                }
            };
            let due = tokio::time::sleep(wait);
            tokio::pin!(due);
            tokio::select! {
                () = &mut due => {}
                // A change of our Node (its range, a foreign write) is looked at once, soon.
                () = changed.notified() => tokio::time::sleep(EAGER_PERIOD).await,
                () = self.devices.changed.notified() => {}
                () = self.volumes.changed() => {}
                Ok(()) = leaving.changed() => {}
                Ok(()) = short.changed() => {}
            }
        }
    }

    fn write_network(&self, ranges: &[String]) {
        let Some(dir) = &self.cni_dir else { return };
        let mtu = self.settings.ips.first().and_then(|ip| cni::mtu(ip.parse().ok()?));
        let text = cni::config(ranges, mtu, &self.cni_state_dir);
        if let Err(error) = cni::write(dir, &text) {
            tracing::warn!(%error, dir = %dir.display(), "cannot write the network config");
        }
    }

    async fn look(&self, has_range: bool) -> Seen {
        let health = match self.runtime.health().await {
            Ok(mut health) => {
                if !has_range && self.cni_dir.is_some() && health.trouble.is_empty() {
                    "no range of pod addresses has been given to this node yet"
                        .clone_into(&mut health.trouble);
                }
                health
            }
            Err(error) => Health { trouble: error.message, ..Health::default() },
        };
        let images = match self.runtime.images().await {
            Ok(images) => images,
            Err(error) => {
                tracing::debug!(%error, "cannot list images");
                Vec::new()
            }
        };
        Seen {
            health,
            images,
            devices: self.devices.amounts(),
            volumes: self.volumes.in_use(),
            short: self.short.borrow().clone(),
            leaving: *self.leaving.borrow(),
        }
    }

    async fn report(&self, stored: Option<&Node>, seen: &Seen) -> Result<(), Error> {
        let dir = self.settings.data_dir.clone();
        let read = self.ctx.tasks.blocking(move || Machine::read(&dir)).await;
        let machine = read.map_err(|error| Error::Transport(error.to_string()))?;
        let now = self.ctx.clock.now();
        let Some(stored) = stored else {
            let node = node(&self.settings, &machine, seen, now);
            return match self.client.create::<Node>(&node).await {
                Ok(_) => {
                    tracing::info!(node = self.settings.name, "registered");
                    Ok(())
                }
                // The cache will show it in a moment.
                Err(error) if error.is_already_exists() => Ok(()),
                Err(error) => Err(error),
            };
        };
        self.keep_labels(stored).await?;
        self.annotate_bound_credentials(stored).await?;
        let old = stored.status.clone().unwrap_or_default();
        let mut wanted = status(Some(&old), &self.settings, &machine, seen, now);
        if wanted.node_info.as_ref().is_some_and(|i| i.container_runtime_version.is_empty()) {
            wanted.node_info.clone_from(&old.node_info); // the runtime does not answer just now
        }
        let Some(patch) = change(&old, &wanted, now) else { return Ok(()) };
        let (name, patch) = (&self.settings.name, Patch::Merge(patch));
        self.client.patch::<Node>("", name, "status", patch).await.map(drop)
    }

    async fn keep_labels(&self, stored: &Node) -> Result<(), Error> {
        let held = stored.metadata.labels.clone().unwrap_or_default();
        let missing: BTreeMap<String, String> = labels(&self.settings)
            .into_iter()
            .filter(|(name, value)| held.get(name) != Some(value))
            .collect();
        if missing.is_empty() {
            return Ok(());
        }
        let patch = Patch::Merge(json!({"metadata": {"labels": missing}}));
        self.client.patch::<Node>("", &self.settings.name, "", patch).await.map(drop)
    }

    /// Tells the API server that this node was upgraded and needs no legacy certificates.
    async fn annotate_bound_credentials(&self, stored: &Node) -> Result<(), Error> {
        let annotations = stored.metadata.annotations.as_ref();
        if annotations.is_some_and(|all| all.contains_key(BOUND_CREDENTIALS_ANNOTATION)) {
            return Ok(());
        }

        let patch = json!({"metadata": {"annotations": {BOUND_CREDENTIALS_ANNOTATION: "true"}}});
        self.client.patch::<Node>("", &self.settings.name, "", Patch::Merge(patch)).await.map(drop)
    }

    async fn keep_lease(&self) {
        let mut backoff = Backoff::new(RETRY_FIRST, RETRY_MOST);
        loop {
            let wait = match self.renew().await {
                Ok(()) => {
                    backoff.reset();
                    jitter(LEASE_PERIOD)
                }
                Err(error) => {
                    tracing::info!(%error, "cannot renew the node's lease");
                    backoff.delay()
                }
            };
            tokio::time::sleep(wait).await;
        }
    }

    async fn renew(&self) -> Result<(), Error> {
        let (name, now) = (&self.settings.name, self.ctx.clock.now());
        let patch = json!({"spec": {
            "holderIdentity": name,
            "leaseDurationSeconds": LEASE_SECONDS,
            "renewTime": MicroTime(now),
        }});
        let patched =
            self.client.patch::<Lease>(LEASE_NAMESPACE, name, "", Patch::Merge(patch)).await;
        let node = match (patched, self.cache.get::<Node>("", name)) {
            (Err(error), Some(node)) if error.is_not_found() => node,
            (other, _) => return other.map(drop),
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
                lease_duration_seconds: Some(LEASE_SECONDS),
                renew_time: Some(MicroTime(now)),
                ..Default::default()
            }),
        };
        self.client.create::<Lease>(&lease).await.map(drop)
    }
}

/// The ranges pods get their addresses from, once the cluster has given some.
fn pod_ranges(node: &Node) -> Option<Vec<String>> {
    let spec = node.spec.as_ref()?;
    let ranges = spec.pod_cidrs.clone().filter(|list| !list.is_empty());
    ranges.or_else(|| spec.pod_cidr.clone().filter(|r| !r.is_empty()).map(|range| vec![range]))
}

#[cfg(test)]
mod tests {
    use super::*;

    fn at(second: i64) -> Timestamp {
        Timestamp::from_second(1_700_000_000 + second).unwrap()
    }

    fn settings() -> Settings {
        let (name, ips) = ("n1".to_owned(), vec!["192.0.2.1".to_owned()]);
        Settings { name, ips, pods_max: 110, port: 10250, ..Settings::default() }
    }

    fn machine() -> Machine {
        Machine {
            cpus: 4,
            memory_bytes: 8 << 30,
            available_bytes: 4 << 30,
            disk_bytes: 100 << 30,
            disk_free_bytes: 50 << 30,
            ..Machine::default()
        }
    }

    fn seen(trouble: &str) -> Seen {
        let version = "containerd://1.6.20".to_owned();
        let health = Health { version, trouble: trouble.into(), ..Health::default() };
        Seen { health, ..Seen::default() }
    }

    fn ready(status: &NodeStatus) -> (String, String) {
        let held = status.conditions.iter().flatten().find(|c| c.type_ == "Ready").unwrap();
        (held.status.clone(), held.reason.clone().unwrap_or_default())
    }

    #[test]
    fn a_node_is_ready_when_its_runtime_is() {
        let node = node(&settings(), &machine(), &seen(""), at(0));
        let status = node.status.unwrap();
        assert_eq!(ready(&status), ("True".to_owned(), "KubeletReady".to_owned()));
        assert_eq!(status.capacity.as_ref().unwrap()["memory"].0, "8388608Ki");
        assert_eq!(status.allocatable.as_ref().unwrap()["memory"].0, "8286208Ki");
        assert_eq!(node.metadata.labels.unwrap()["kubernetes.io/hostname"], "n1");
        let pages = Machine { huge_pages: [(2 << 20, 1 << 30)].into(), ..machine() };
        let with = super::status(None, &settings(), &pages, &seen(""), at(0)).allocatable.unwrap();
        assert_eq!((&*with["hugepages-2Mi"].0, &*with["memory"].0), ("1Gi", "7237632Ki"));
        let later = super::status(Some(&status), &settings(), &machine(), &seen("no CNI"), at(9));
        assert_eq!(ready(&later), ("False".to_owned(), "KubeletNotReady".to_owned()));
        let leaving = Seen { leaving: true, ..seen("") };
        let last = super::status(Some(&status), &settings(), &machine(), &leaving, at(9));
        assert_eq!(ready(&last).0, "False");
    }

    #[test]
    fn pressure_shows_in_conditions() {
        let cases = [
            (vec![Short::Memory], "MemoryPressure"),
            (vec![Short::Disk], "DiskPressure"),
            (vec![Short::Inodes], "DiskPressure"),
            (vec![Short::Pids], "PIDPressure"),
            (vec![], ""),
        ];
        for (short, want) in cases {
            let seen = Seen { short, ..seen("") };
            let status = status(None, &settings(), &machine(), &seen, at(0));
            let conditions = status.conditions.unwrap();
            let held = conditions.iter().find(|c| c.type_ != "Ready" && c.status == "True");
            assert_eq!(held.map_or("", |c| c.type_.as_str()), want);
        }
    }

    #[test]
    fn only_changes_and_old_heartbeats_are_reported() {
        let old = status(None, &settings(), &machine(), &seen(""), at(0));
        let same = status(Some(&old), &settings(), &machine(), &seen(""), at(60));
        assert_eq!(change(&old, &same, at(60)), None);
        let beat = status(Some(&old), &settings(), &machine(), &seen(""), at(301));
        let patch = change(&old, &beat, at(301)).unwrap();
        assert_eq!(patch["status"].as_object().unwrap().len(), 1, "conditions alone: {patch}");
        let first = &beat.conditions.as_ref().unwrap()[0];
        assert_eq!(first.last_transition_time, Some(Time(at(0))));
    }

    #[test]
    fn conditions_of_others_stay() {
        let mut old = status(None, &settings(), &machine(), &seen(""), at(0));
        let theirs = NodeCondition {
            type_: "NetworkUnavailable".into(),
            status: "False".into(),
            ..Default::default()
        };
        old.conditions.as_mut().unwrap().push(theirs);
        let new = status(Some(&old), &settings(), &machine(), &seen(""), at(5));
        assert_eq!(new.conditions.unwrap().len(), 5);
    }

    #[test]
    fn resources_of_others_are_all_for_pods_until_they_go() {
        let mut old = status(None, &settings(), &machine(), &seen(""), at(0));
        let toy = || "example.com/toy".to_owned();
        old.capacity.as_mut().unwrap().insert(toy(), Text("5".to_owned()));
        let mut new = status(Some(&old), &settings(), &machine(), &seen(""), at(5));
        assert_eq!(new.allocatable.as_ref().unwrap()[&toy()].0, "5");
        new.capacity.as_mut().unwrap().remove(&toy());
        let last = status(Some(&new), &settings(), &machine(), &seen(""), at(9));
        let patch = change(&new, &last, at(9)).unwrap();
        assert_eq!(patch["status"]["allocatable"].get("example.com/toy"), Some(&Value::Null));
        let offered = Seen { devices: [(toy(), (3, 2))].into(), ..seen("") };
        let offered = status(Some(&last), &settings(), &machine(), &offered, at(9));
        assert_eq!(offered.capacity.unwrap()[&toy()].0, "3");
        assert_eq!(offered.allocatable.unwrap()[&toy()].0, "2");
    }

    #[test]
    fn the_largest_images_are_named() {
        let image = |name: &str, bytes: u64| Image {
            id: String::new(),
            names: vec![name.to_owned()],
            bytes,
            user: Err(String::new()),
        };
        let shown = images(&[image("small", 1), image("large", 9)]);
        assert_eq!(shown[0].names.as_ref().unwrap(), &["large"]);
    }
}
