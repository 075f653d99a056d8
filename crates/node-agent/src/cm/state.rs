//! Checkpointed assignments of exclusive resources: CPUs (CPU manager), NUMA memory (memory
//! manager) and plugin devices (device manager). All other containers are kept off the assigned
//! CPUs.
//!
//! The assignments are computed in `cm::topology_manager`.
//!
//! Upstream: the `state` packages in `pkg/kubelet/cm`.

use std::collections::{BTreeMap, BTreeSet, HashMap};
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::Duration;

use anyhow::{Context as _, bail, ensure};
use collect_btree::CollectBTree as _;
use k8s_openapi::api::core::v1::Pod;
use parking_lot::Mutex;
use tokio::sync::Notify;

use crate::cm::checkpoint::{self, CheckpointError};
use crate::cm::cpu_manager::{self, Cpu, CpuSet};
use crate::cm::topology_manager::{
    AmountsByResource, Assignment, Assignments, DevicesByResource, MAX_NUMA_NODES,
    ResourceTopology, TopologyPolicy, mask_to_set,
};
use crate::host::machine_info::{meminfo_bytes, read_huge_pages};
use crate::pod::admission::AdmitError;
use crate::pod::resources::{LinuxResources, format_binary_quantity};
use crate::pod::{RuntimeState, uid};
use crate::runtime::Runtime;

const CHECKPOINT_FILE: &str = "pins.json";
const SYSFS_CPU_DIR: &str = "/sys/devices/system/cpu";
const SYSFS_NODE_DIR: &str = "/sys/devices/system/node";

/// The cpuset of the root cgroup, for cgroup v1 and v2.
const ROOT_CPUSET_FILES: [&str; 2] =
    ["/sys/fs/cgroup/cpuset/cpuset.cpus", "/sys/fs/cgroup/cpuset.cpus.effective"];

/// How often container cpusets are reconciled. Kubelet: `cpuManagerReconcilePeriod`.
const RECONCILE_PERIOD: Duration = Duration::from_secs(10);

/// The exclusive resource assignments of this node's containers.
pub(crate) struct AssignmentState {
    machine: ResourceTopology,
    checkpoint_path: PathBuf,
    assignments: Mutex<Assignments>,
    changed: Notify,
}

impl AssignmentState {
    /// Discovers the hardware topology and loads the checkpoint from `dir`. `reserved_memory` is
    /// the number of bytes that are not available to pods.
    ///
    /// # Errors
    /// If the topology or checkpoint cannot be read, or the checkpoint does not match this host.
    pub(crate) fn open(
        dir: &Path,
        mut machine: ResourceTopology,
        reserved_memory: i64,
    ) -> anyhow::Result<Self> {
        if machine.static_cpu_policy
            || machine.static_memory_policy
            || machine.policy != TopologyPolicy::NoAlignment
        {
            machine.cpus = discover_cpus().context("cannot read the CPU topology")?;
            machine.memory = discover_memory(Path::new(SYSFS_NODE_DIR), reserved_memory)
                .context("cannot read the NUMA memory topology")?;

            let count = machine.all_numa_nodes().count_ones();
            ensure!(
                count <= MAX_NUMA_NODES,
                "this host has {count} NUMA nodes, but at most {MAX_NUMA_NODES} are \
                     supported: set topology_manager_policy, memory_manager_policy and \
                     cpu_manager_policy to \"none\""
            );
        }

        let checkpoint_path = dir.join(CHECKPOINT_FILE);
        let assignments: Assignments = match std::fs::read(&checkpoint_path) {
            Err(error) if error.kind() == std::io::ErrorKind::NotFound => Assignments::new(),
            read => serde_json::from_slice(&read?)
                .with_context(|| checkpoint_path.display().to_string())?,
        };

        // Reject a checkpoint that was written for other hardware or other reserved CPUs.
        let host_cpus: CpuSet = machine.cpus.iter().map(|cpu| cpu.id).collect_set();
        let assigned_containers = || assignments.values().flat_map(BTreeMap::values);
        let assigned: CpuSet =
            assigned_containers().flat_map(|assigned| &assigned.cpus).copied().collect_set();
        let nodes = assigned_containers().fold(0, |nodes, assigned| nodes | assigned.nodes);

        if !assigned.is_subset(&host_cpus)
            || !assigned.is_disjoint(&machine.reserved)
            || nodes & !machine.all_numa_nodes() != 0
        {
            let assigned = cpu_manager::format_cpuset(&assigned);
            let host_cpus = cpu_manager::format_cpuset(&host_cpus);
            bail!(
                "the checkpoint assigns CPUs {assigned} and NUMA nodes {}, but this host \
                     has CPUs {host_cpus} and NUMA nodes {}, with CPUs {} reserved: drain the \
                     node and delete {}",
                cpu_manager::format_cpuset(&mask_to_set(nodes)),
                cpu_manager::format_cpuset(&mask_to_set(machine.all_numa_nodes())),
                cpu_manager::format_cpuset(&machine.reserved),
                checkpoint_path.display()
            );
        }

        Ok(Self {
            machine,
            checkpoint_path,
            assignments: Mutex::new(assignments),
            changed: Notify::new(),
        })
    }

    pub(crate) fn topology(&self) -> &ResourceTopology {
        &self.machine
    }

    /// Returns the name of the manager whose static policy forbids in-place resize, if any.
    pub(crate) fn static_policy_name(&self) -> Option<&'static str> {
        let memory = self.machine.static_memory_policy.then_some("Memory Manager");
        if self.machine.static_cpu_policy { Some("CPU Manager") } else { memory }
    }

    /// Assigns exclusive CPUs, memory and devices to a new pod.
    ///
    /// # Errors
    /// If there are not enough, or the checkpoint cannot be written.
    pub(crate) fn allocate(
        &self,
        pod: &Pod,
        devices: &DevicesByResource,
    ) -> Result<(), AdmitError> {
        let written = self.update_checkpoint(|assignments| {
            if assignments.contains_key(uid(pod)) {
                return Ok(());
            }

            let assigned = self.machine.allocate_pod(pod, devices, assignments)?;
            if !assigned.is_empty() {
                assignments.insert(uid(pod).to_owned(), assigned);
            }

            Ok(())
        });
        written.map_err(|error| AdmitError::unexpected(error.to_string()))?
    }

    /// Releases the resources assigned to a pod.
    pub(crate) fn release(&self, pod_uid: &str) {
        if let Err(error) = self.update_checkpoint(|assignments| drop(assignments.remove(pod_uid)))
        {
            tracing::warn!(pod_uid, %error, "failed to release exclusive resources");
        }
    }

    /// Returns the UIDs of the pods that have assignments.
    pub(crate) fn pod_uids(&self) -> BTreeSet<String> {
        self.assignments.lock().keys().cloned().collect_set()
    }

    /// Returns the assignments of a pod, by container name.
    pub(crate) fn for_pod(&self, pod_uid: &str) -> BTreeMap<String, Assignment> {
        self.assignments.lock().get(pod_uid).cloned().unwrap_or_default()
    }

    /// Replaces a container's devices of one resource with `ids`, unless another container has
    /// taken any of them.
    pub(crate) fn replace_devices(
        &self,
        pod_uid: &str,
        container: &str,
        resource: &str,
        ids: &BTreeSet<String>,
    ) {
        let result = self.update_checkpoint(|assignments| {
            let taken: BTreeSet<String> =
                devices_in_use(assignments, resource).cloned().collect_set();
            let assigned =
                assignments.get_mut(pod_uid).and_then(|containers| containers.get_mut(container));
            let assigned = assigned.and_then(|assigned| assigned.devices.get_mut(resource));
            let is_free = |assigned: &[String], id| assigned.contains(id) || !taken.contains(id);

            if let Some(assigned) =
                assigned.filter(|assigned| ids.iter().all(|id| is_free(assigned, id)))
            {
                *assigned = ids.iter().cloned().collect();
            }
        });

        if let Err(error) = result {
            tracing::warn!(pod_uid, %error, "failed to record preferred device allocation");
        }
    }

    /// Returns the assigned devices of a resource.
    pub(crate) fn assigned_devices(&self, resource: &str) -> BTreeSet<String> {
        devices_in_use(&self.assignments.lock(), resource).cloned().collect_set()
    }

    /// Sets the container's cpuset and memory nodes in `limits`.
    pub(crate) fn apply_cpuset(&self, pod_uid: &str, container: &str, limits: &mut LinuxResources) {
        limits.cpus = self.container_cpuset(pod_uid, container);
        let nodes = self
            .assignments
            .lock()
            .get(pod_uid)
            .and_then(|pod_uid| Some(pod_uid.get(container)?.nodes));
        limits.memory_nodes = cpu_manager::format_cpuset(&mask_to_set(nodes.unwrap_or(0)));
    }

    /// Returns the container's exclusive CPUs or the shared pool, or an empty string for no
    /// restriction.
    fn container_cpuset(&self, pod_uid: &str, container: &str) -> String {
        if !self.machine.static_cpu_policy {
            return String::new();
        }

        let assignments = self.assignments.lock();
        let assigned = assignments
            .get(pod_uid)
            .and_then(|pod_uid| pod_uid.get(container))
            .map(|assigned| &assigned.cpus);
        let assigned = assigned.filter(|assigned| !assigned.is_empty());

        assigned.map_or_else(
            || cpu_manager::format_cpuset(&self.machine.shared_pool(&assignments)),
            cpu_manager::format_cpuset,
        )
    }

    /// Applies `change` to the assignments, writing the checkpoint first.
    fn update_checkpoint<T>(
        &self,
        change: impl FnOnce(&mut Assignments) -> T,
    ) -> Result<T, CheckpointError> {
        let mut assignments = self.assignments.lock();
        let mut updated = assignments.clone();
        let result = change(&mut updated);

        if *assignments != updated {
            checkpoint::write(&self.checkpoint_path, &updated)?;
            *assignments = updated;
            self.changed.notify_one();
        }

        Ok(result)
    }

    /// Keeps the cpusets of running containers in line with the assignments. Never returns.
    pub(crate) async fn run_reconcile_loop(self: Arc<Self>, runtime: Runtime) {
        let mut applied: HashMap<String, String> = HashMap::new();
        loop {
            if !self.machine.static_cpu_policy {
                return std::future::pending().await;
            }

            match runtime.pods().await {
                Ok(pods) => {
                    let mut current = HashMap::new();
                    for (uid, pod) in &pods {
                        for container in pod
                            .containers
                            .iter()
                            .filter(|container| container.state == RuntimeState::Running)
                        {
                            let cpuset = self.container_cpuset(uid, &container.name);
                            if applied.get(&container.id) != Some(&cpuset)
                                && let Err(error) =
                                    runtime.update_cpuset(&container.id, &cpuset).await
                            {
                                tracing::info!(container = container.id, %error, "failed to update container cpuset");
                                continue;
                            }

                            current.insert(container.id.clone(), cpuset);
                        }
                    }

                    applied = current;
                }
                Err(error) => tracing::info!(%error, "failed to list pods in the runtime"),
            }

            tokio::select! {
                () = self.changed.notified() => {}
                () = tokio::time::sleep(RECONCILE_PERIOD) => {}
            }
        }
    }
}

fn devices_in_use<'a>(
    assignments: &'a Assignments,
    resource: &str,
) -> impl Iterator<Item = &'a String> {
    let assigned_containers = assignments.values().flat_map(BTreeMap::values);
    assigned_containers.filter_map(move |assigned| assigned.devices.get(resource)).flatten()
}

fn read(path: &Path) -> anyhow::Result<String> {
    std::fs::read_to_string(path).with_context(|| path.display().to_string())
}

/// Returns the NUMA node numbers in a directory with entries such as `node0`.
fn numa_nodes(dir: &Path) -> impl Iterator<Item = u32> {
    let entries = std::fs::read_dir(dir).into_iter().flatten().flatten();
    let names = entries.filter_map(|entry| entry.file_name().into_string().ok());
    names.filter_map(|name| name.strip_prefix("node")?.parse().ok())
}

/// Returns each NUMA node's allocatable memory and huge pages. The reserved memory is split evenly
/// between the nodes.
fn discover_memory(
    dir: &Path,
    reserved_memory: i64,
) -> anyhow::Result<BTreeMap<u32, AmountsByResource>> {
    let node_ids: Vec<u32> = numa_nodes(dir).collect();
    let reserved_memory = reserved_memory / i64::try_from(node_ids.len().max(1)).unwrap_or(1);
    let node_memory = |node: u32| {
        let dir = dir.join(format!("node{node}"));

        // `Node 0 MemTotal:  24683768 kB`
        let total = meminfo_bytes(&read(&dir.join("meminfo"))?, &format!("Node {node} MemTotal:"));
        let pages = read_huge_pages(&dir.join("hugepages"));
        let regular = (total - pages.values().sum::<i64>() - reserved_memory).max(0);
        let pages = pages
            .iter()
            .map(|(size, total)| (format!("hugepages-{}", format_binary_quantity(*size)), *total));

        Ok((node, pages.chain([("memory".to_owned(), regular)]).collect_map()))
    };
    node_ids.into_iter().map(node_memory).collect()
}

/// Returns the online CPUs that are in the root cpuset, which may be restricted if the node is
/// itself a container.
fn discover_cpus() -> anyhow::Result<Vec<Cpu>> {
    let root = Path::new(SYSFS_CPU_DIR);
    let mut online = cpu_manager::parse_cpuset(&read(&root.join("online"))?)?;
    let root_cpuset = ROOT_CPUSET_FILES.iter().find_map(|path| std::fs::read_to_string(path).ok());

    if let Some(root_cpuset) = root_cpuset.filter(|text| !text.trim().is_empty()) {
        let root_cpuset = cpu_manager::parse_cpuset(&root_cpuset)?;
        online.retain(|cpu| root_cpuset.contains(cpu));
    }

    let cpu = |id: u32| {
        let dir = root.join(format!("cpu{id}"));
        let number = |name: &str| -> anyhow::Result<u32> {
            // Virtual machines report -1 if the package is unknown.
            Ok(read(&dir.join("topology").join(name))?.trim().parse().unwrap_or(0))
        };

        let socket = number("physical_package_id")?;
        let core = number("core_id")?;

        // The NUMA node is a `nodeN` symlink, which is absent if the kernel has no NUMA
        // information.
        Ok(Cpu { id, node: numa_nodes(&dir).next().unwrap_or(0), socket, core })
    };

    online.into_iter().map(cpu).collect()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn reserved_memory_is_split_across_numa_nodes() {
        let dir = tempfile::tempdir().unwrap();
        for node in 0..2 {
            let pages = dir.path().join(format!("node{node}/hugepages/hugepages-2048kB"));
            std::fs::create_dir_all(&pages).unwrap();
            std::fs::write(pages.join("nr_hugepages"), "5\n").unwrap();
            let text = format!("Node {node} MemTotal:  1048576 kB\nNode {node} MemFree:  5 kB\n");
            std::fs::write(dir.path().join(format!("node{node}/meminfo")), text).unwrap();
        }

        let memory = discover_memory(dir.path(), 100 << 20).unwrap();
        let expected = [("hugepages-2Mi".to_owned(), 10 << 20), ("memory".to_owned(), 964 << 20)];
        assert_eq!(memory, [(0, expected.clone().into()), (1, expected.into())].into());
    }
}
