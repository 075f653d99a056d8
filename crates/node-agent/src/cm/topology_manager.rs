//! The topology manager (KEP-693), with the allocation logic of the CPU, memory (KEP-1769) and
//! device managers.
//!
//! Each requested resource yields hints: the sets of NUMA nodes that can satisfy it. The narrowest
//! set that suits all resources is chosen.
//!
//! Upstream: `pkg/kubelet/cm/topologymanager`.

use std::collections::{BTreeMap, BTreeSet};

use collect_btree::CollectBTree as _;
use k8s_openapi::api::core::v1::{Container, Pod, PodSpec};
use serde::{Deserialize, Serialize};

use super::cpu_manager::{self, Cpu, CpuSet};
use crate::pod::admission::AdmitError;
use crate::pod::resources::{QosClass, effective_amount, qos_class, quantity};
use crate::pod::{ContainerType, containers};

/// The maximum number of NUMA nodes. With more there are too many sets to enumerate; upstream has
/// the same default limit.
pub const MAX_NUMA_NODES: u32 = 8;

/// A bit mask of NUMA nodes.
pub type NumaMask = u64;

/// Amounts by resource name, such as `memory` or `hugepages-2Mi`.
pub type AmountsByResource = BTreeMap<String, i64>;

/// Devices by resource name and device ID.
pub type DevicesByResource = BTreeMap<String, BTreeMap<String, PluginDevice>>;

/// Assignments by pod UID and container name.
pub type Assignments = BTreeMap<String, BTreeMap<String, Assignment>>;

/// A set of NUMA nodes that can satisfy a request, and whether it is preferred because no narrower
/// set could.
type TopologyHint = (NumaMask, bool);

/// The resources assigned exclusively to one container.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub struct Assignment {
    /// The exclusive CPUs.
    pub cpus: CpuSet,
    /// The bytes of each memory type reserved on `nodes`.
    pub memory: AmountsByResource,
    /// The NUMA nodes of the memory, or 0 for no restriction.
    pub nodes: NumaMask,
    /// The device IDs, by resource name.
    pub devices: BTreeMap<String, Vec<String>>,
}

/// A device advertised by a device plugin.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct PluginDevice {
    /// Whether the device is healthy.
    pub healthy: bool,
    /// The device's NUMA affinity, or 0 if it has none.
    pub nodes: NumaMask,
}

/// The topology manager policy.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "kebab-case")]
pub enum TopologyPolicy {
    /// No alignment (`none`).
    #[default]
    #[serde(rename = "none")]
    NoAlignment,
    /// Use as few NUMA nodes as currently possible (`best-effort`).
    BestEffort,
    /// Reject the pod unless it gets as few NUMA nodes as it would on an empty host (`restricted`).
    Restricted,
    /// Reject the pod unless it fits on one NUMA node (`single-numa-node`).
    SingleNumaNode,
}

/// The host's CPU and memory topology, and the policies for assigning them.
#[derive(Clone, Debug, Default)]
pub struct ResourceTopology {
    /// The CPUs. Empty if all resource manager policies are `none`.
    pub cpus: Vec<Cpu>,
    /// The CPUs that are never assigned exclusively.
    pub reserved: CpuSet,
    /// The allocatable memory of each NUMA node.
    pub memory: BTreeMap<u32, AmountsByResource>,
    /// Whether the CPU manager policy is `static`.
    pub static_cpu_policy: bool,
    /// Whether the memory manager policy is `static`.
    pub static_memory_policy: bool,
    /// The topology manager policy.
    pub policy: TopologyPolicy,
    /// Whether all containers of a pod are aligned together (`pod` scope).
    pub pod_scope: bool,
}

/// The exclusive resources requested by a container, or by a pod at its peak.
struct ResourceRequest {
    cpus: usize,
    memory: AmountsByResource,
    devices: AmountsByResource,
}

/// Converts a mask to a set of NUMA node numbers.
#[must_use]
pub fn mask_to_set(nodes: NumaMask) -> CpuSet {
    (0..NumaMask::BITS).filter(|node| nodes >> node & 1 == 1).collect_set()
}

/// Returns a hint for each subset of `all_nodes` that `fits_now`. A hint is preferred if it is as
/// narrow as any set that `fits_when_empty`.
fn generate_hints(
    all_nodes: NumaMask,
    fits_when_empty: impl Fn(NumaMask) -> bool,
    fits_now: impl Fn(NumaMask) -> bool,
) -> Vec<TopologyHint> {
    // `(set - 1) & all_nodes` enumerates the non-empty subsets in descending order.
    let next_subset = |set: &NumaMask| Some((set - 1) & all_nodes).filter(|set| *set != 0);
    let sets =
        || std::iter::successors(Some(all_nodes).filter(|all_nodes| *all_nodes != 0), next_subset);
    let min_width = sets().filter(|set| fits_when_empty(*set)).map(NumaMask::count_ones).min();
    let candidates = sets().filter(|set| fits_now(*set));
    candidates.map(|set| (set, Some(set.count_ones()) == min_width)).collect()
}

/// Merges the hints of all resources into one NUMA affinity. Returns `None` if the policy rejects
/// the result.
fn merge_hints(
    policy: TopologyPolicy,
    all_nodes: NumaMask,
    provider_hints: &[Vec<TopologyHint>],
) -> Option<NumaMask> {
    if policy == TopologyPolicy::NoAlignment || provider_hints.is_empty() {
        return Some(all_nodes);
    }

    let mut merged = BTreeSet::from([(all_nodes, true)]);
    for hints in provider_hints {
        // A resource without hints accepts any nodes. Its allocation then fails with a specific
        // error.
        let hints = if hints.is_empty() { &[(all_nodes, false)][..] } else { hints };
        let combine = |(set, preferred): &TopologyHint| {
            let intersect = move |(other, other_preferred): &TopologyHint| {
                (set & other, *preferred && *other_preferred)
            };
            hints.iter().map(intersect).collect::<Vec<_>>()
        };
        merged = merged.iter().flat_map(combine).filter(|(set, _)| *set != 0).collect_set();
    }

    // A set that is too narrow for one of the resources ranks below a wider one.
    let sizes =
        provider_hints.iter().filter_map(|hints| hints.iter().map(|h| h.0.count_ones()).min());
    let widest = sizes.max().unwrap_or(0);

    let rank = |(set, preferred): &TopologyHint| {
        let size = set.count_ones();
        (!preferred, !preferred && size < widest, size, *set)
    };

    let (set, preferred) = merged.into_iter().min_by_key(rank).unwrap_or((all_nodes, false));
    match policy {
        TopologyPolicy::NoAlignment | TopologyPolicy::BestEffort => Some(set),
        TopologyPolicy::Restricted => preferred.then_some(set),
        TopologyPolicy::SingleNumaNode => (preferred && set.count_ones() == 1).then_some(set),
    }
}

fn unexpected_admission_error(cause: impl std::fmt::Display) -> AdmitError {
    let text = format!("Allocate failed due to {cause}, which is unexpected");
    AdmitError::unexpected(text)
}

impl ResourceTopology {
    /// Returns the mask of all NUMA nodes.
    #[must_use]
    pub fn all_numa_nodes(&self) -> NumaMask {
        self.cpus.iter().map(|cpu| cpu.node).chain(self.memory.keys().copied()).fold(0, add_node)
    }

    /// Returns the shared pool: the CPUs that are not assigned exclusively.
    #[must_use]
    pub fn shared_pool(&self, assignments: &Assignments) -> CpuSet {
        let exclusive: BTreeSet<u32> = assignments
            .values()
            .flat_map(BTreeMap::values)
            .flat_map(|exclusive| &exclusive.cpus)
            .copied()
            .collect_set();
        self.cpus.iter().map(|cpu| cpu.id).filter(|id| !exclusive.contains(id)).collect_set()
    }

    /// Builds a request. `aggregate` combines a per-container amount for one container or for the
    /// whole pod.
    fn build_request(
        &self,
        spec: &PodSpec,
        devices: &DevicesByResource,
        aggregate: impl Fn(&dyn Fn(&Container) -> i64) -> i64,
    ) -> ResourceRequest {
        let limit = |container: &Container, name: &str| {
            let limits = container.resources.as_ref().and_then(|r| r.limits.as_ref());
            quantity(limits, name).map_or(0, |amount| amount.value())
        };

        let amount = |name: &String| (name.clone(), aggregate(&|container| limit(container, name)));
        let is_requested = |(_, amount): &(String, i64)| *amount > 0;
        let cpus = aggregate(&|container| cpu_manager::exclusive_cpu_count(spec, container));
        let memory = self.memory.values().flat_map(BTreeMap::keys).collect_set();
        let pins_memory = self.static_memory_policy && qos_class(spec) == QosClass::Guaranteed;

        ResourceRequest {
            cpus: if self.static_cpu_policy { usize::try_from(cpus).unwrap_or(0) } else { 0 },
            memory: memory
                .into_iter()
                .filter(|_| pins_memory)
                .map(amount)
                .filter(is_requested)
                .collect_map(),
            devices: devices.keys().map(amount).filter(is_requested).collect_map(),
        }
    }

    /// Chooses the NUMA affinity for a request, given the existing assignments.
    fn numa_affinity(
        &self,
        request: &ResourceRequest,
        devices: &DevicesByResource,
        existing: &[&Assignment],
    ) -> Result<NumaMask, AdmitError> {
        let all_nodes = self.all_numa_nodes();
        let mut provider_hints = Vec::new();
        if request.cpus > 0 {
            let free = self.free_cpus(existing);
            let cpus_on =
                |set: NumaMask| self.cpus.iter().filter(move |cpu| set >> cpu.node & 1 == 1);
            let fits_now =
                |set| cpus_on(set).filter(|cpu| free.contains(&cpu.id)).count() >= request.cpus;

            provider_hints.push(generate_hints(
                all_nodes,
                |set| cpus_on(set).count() >= request.cpus,
                fits_now,
            ));
        }

        if !request.memory.is_empty() {
            provider_hints.push(self.memory_hints(&request.memory, existing));
        }

        for (resource, count) in &request.devices {
            let devices = &devices[resource];
            if devices.values().all(|device| device.nodes == 0) {
                continue;
            }

            let free = free_devices(resource, devices, existing);
            let enough = |available: usize| {
                i64::try_from(available).is_ok_and(|available| available >= *count)
            };
            let fits_when_empty =
                |set| enough(devices.values().filter(|d| d.nodes & set != 0).count());
            let fits_now =
                |set| enough(free.iter().filter(|id| devices[**id].nodes & set != 0).count());
            provider_hints.push(generate_hints(all_nodes, fits_when_empty, fits_now));
        }

        merge_hints(self.policy, all_nodes, &provider_hints).ok_or_else(|| {
            let text = "Resources cannot be allocated with Topology locality";
            AdmitError::new("TopologyAffinityError", text)
        })
    }

    /// Returns the memory hints for a request. NUMA nodes are shared only by containers with
    /// exactly the same node set, so that one container cannot use memory reserved for another.
    fn memory_hints(
        &self,
        requested: &AmountsByResource,
        existing: &[&Assignment],
    ) -> Vec<TopologyHint> {
        let capacity = |set: NumaMask, name: &String| -> i64 {
            let node_memory = self.memory.iter().filter(|(node, _)| set >> *node & 1 == 1);
            node_memory.filter_map(|(_, amounts)| amounts.get(name)).sum()
        };

        let fits_when_empty =
            |set| requested.iter().all(|(name, amount)| capacity(set, name) >= *amount);
        let fits_now = |set: NumaMask| {
            let overlapping = || existing.iter().filter(|assignment| assignment.nodes & set != 0);
            let used = |name| {
                overlapping().filter_map(|assignment| assignment.memory.get(name)).sum::<i64>()
            };
            let mut all = requested.iter();

            overlapping().all(|assignment| assignment.nodes == set)
                && all.all(|(name, amount)| capacity(set, name) - used(name) >= *amount)
        };
        generate_hints(self.all_numa_nodes(), fits_when_empty, fits_now)
    }

    /// Returns the CPUs that can still be assigned exclusively.
    fn free_cpus(&self, existing: &[&Assignment]) -> CpuSet {
        let in_use: BTreeSet<&u32> =
            existing.iter().flat_map(|assignment| &assignment.cpus).collect_set();
        let cpu_ids = self.cpus.iter().map(|cpu| cpu.id);
        cpu_ids.filter(|id| !in_use.contains(id) && !self.reserved.contains(id)).collect_set()
    }

    /// Allocates a request, preferring the NUMA nodes in `affinity`.
    fn allocate_container(
        &self,
        request: &ResourceRequest,
        affinity: NumaMask,
        devices: &DevicesByResource,
        existing: &[&Assignment],
    ) -> Result<Assignment, AdmitError> {
        let mut assignment = Assignment::default();
        if request.cpus > 0 {
            let free = self.free_cpus(existing);
            let aligned = self.cpus.iter().filter(|cpu| affinity >> cpu.node & 1 == 1);
            let aligned: CpuSet =
                aligned.map(|cpu| cpu.id).filter(|id| free.contains(id)).collect_set();
            let aligned_count = request.cpus.min(aligned.len());
            let taken = cpu_manager::take_by_topology(&aligned, &self.cpus, aligned_count)
                .unwrap_or_default();

            let unaligned = cpu_manager::take_by_topology(
                &(&free - &taken),
                &self.cpus,
                request.cpus - aligned_count,
            );

            let unaligned = unaligned.ok_or_else(|| {
                unexpected_admission_error(format_args!(
                    "not enough cpus available to satisfy request: requested={}, available={}",
                    request.cpus,
                    free.len()
                ))
            })?;
            assignment.cpus = &taken | &unaligned;
        }

        if !request.memory.is_empty() {
            let sets = self.memory_hints(&request.memory, existing).into_iter().map(|(set, _)| set);
            let is_aligned = self.policy != TopologyPolicy::NoAlignment;
            let set = sets.min_by_key(|set| {
                (
                    is_aligned && *set != affinity,
                    is_aligned && set & affinity != affinity,
                    set.count_ones(),
                    *set,
                )
            });

            assignment.nodes = set.ok_or_else(|| {
                unexpected_admission_error(
                    "[memorymanager] failed to get the default NUMA affinity, no NUMA nodes with \
                     enough memory is available",
                )
            })?;

            assignment.memory.clone_from(&request.memory);
        }

        for (resource, count) in &request.devices {
            let devices = &devices[resource];
            let mut free = free_devices(resource, devices, existing);
            // Prefer aligned devices, then devices without NUMA affinity, then the rest.
            free.sort_by_key(|id| match devices[*id].nodes {
                _ if self.policy == TopologyPolicy::NoAlignment => 0,
                0 => 1,
                nodes if nodes & affinity != 0 => 0,
                _ => 2,
            });

            let count = usize::try_from(*count).unwrap_or(usize::MAX);
            if free.len() < count {
                return Err(unexpected_admission_error(format_args!(
                    "requested number of devices unavailable for {resource}. Requested: {count}, \
                     Available: {}",
                    free.len()
                )));
            }

            assignment
                .devices
                .insert(resource.clone(), free.into_iter().take(count).cloned().collect());
        }

        Ok(assignment)
    }

    /// Allocates exclusive resources to the containers of a pod.
    ///
    /// # Errors
    /// If resources are insufficient or cannot be aligned as the policy requires.
    pub fn allocate_pod(
        &self,
        pod: &Pod,
        devices: &DevicesByResource,
        assignments: &Assignments,
    ) -> Result<BTreeMap<String, Assignment>, AdmitError> {
        let Some(spec) = &pod.spec else { return Ok(BTreeMap::new()) };
        let others: Vec<&Assignment> = assignments.values().flat_map(BTreeMap::values).collect();
        let pod_affinity = if self.pod_scope {
            let request =
                self.build_request(spec, devices, |amount| effective_amount(spec, amount));
            Some(self.numa_affinity(&request, devices, &others)?)
        } else {
            None
        };

        let mut allocated: Vec<(ContainerType, &str, Assignment)> = Vec::new();
        for (container_type, container) in containers(spec) {
            let request = self.build_request(spec, devices, |amount| amount(container));

            // Later containers may reuse the resources of init containers.
            let long_running = allocated
                .iter()
                .filter(|(container_type, ..)| *container_type != ContainerType::Init)
                .map(|(.., assignment)| assignment);

            let existing: Vec<&Assignment> = others.iter().copied().chain(long_running).collect();
            let affinity = pod_affinity
                .map_or_else(|| self.numa_affinity(&request, devices, &existing), Ok)?;
            let assignment = self.allocate_container(&request, affinity, devices, &existing)?;
            // Memory that this container reuses is no longer counted for the init containers.
            let init_containers = allocated
                .iter_mut()
                .filter(|(container_type, ..)| *container_type == ContainerType::Init);

            for (.., init) in init_containers.filter(|(.., init)| init.nodes == assignment.nodes) {
                for (name, amount) in &mut init.memory {
                    *amount = (*amount - assignment.memory.get(name).unwrap_or(&0)).max(0);
                }
            }

            if assignment != Assignment::default() {
                allocated.push((container_type, &container.name, assignment));
            }
        }

        Ok(allocated
            .into_iter()
            .map(|(_, name, assignment)| (name.to_owned(), assignment))
            .collect_map())
    }
}

fn add_node(nodes: NumaMask, node: u32) -> NumaMask {
    nodes | 1_u64.checked_shl(node).unwrap_or(0)
}

/// Returns the healthy, unassigned devices of a resource.
fn free_devices<'a>(
    resource: &str,
    devices: &'a BTreeMap<String, PluginDevice>,
    existing: &[&Assignment],
) -> Vec<&'a String> {
    let in_use: BTreeSet<&String> = existing
        .iter()
        .filter_map(|assignment| assignment.devices.get(resource))
        .flatten()
        .collect_set();

    devices
        .iter()
        .filter(|(id, device)| device.healthy && !in_use.contains(id))
        .map(|(id, _)| id)
        .collect()
}

#[cfg(test)]
mod tests {
    use serde_json::{Value, json};

    use super::*;
    use crate::cm::cpu_manager::{format_cpuset, parse_cpuset};

    /// Two sockets, each with 8 GiB and two cores of two threads. As on most hosts, the IDs of
    /// siblings differ by 4.
    fn machine(policy: &str) -> ResourceTopology {
        let cpu = |id: u32| Cpu { id, node: id % 4 / 2, socket: id % 4 / 2, core: id % 2 };
        let memory = AmountsByResource::from([("memory".to_owned(), 8 << 30)]);
        ResourceTopology {
            cpus: (0..8).map(cpu).collect(),
            memory: [(0, memory.clone()), (1, memory)].into(),
            static_cpu_policy: true,
            static_memory_policy: true,
            policy: client::json::from_value(policy.into()).unwrap(),
            ..ResourceTopology::default()
        }
    }

    /// Builds a pod from container limits given as CPUs, GiB of memory and device count.
    fn pod(init: &[(&str, i64, i64)], apps: &[(&str, i64, i64)]) -> Pod {
        let containers = |container_type: &str, list: &[(&str, i64, i64)]| -> Vec<Value> {
            let each = list.iter().enumerate().map(|(i, (cpu, gib, test_devices))| {
                let limits = json!({"cpu": cpu, "memory": format!("{gib}Gi"), "example.com/toy": test_devices.to_string()});
                json!({"name": format!("{container_type}{i}"), "resources": {"limits": limits}})
            });
            each.collect()
        };

        let spec =
            json!({"initContainers": containers("i", init), "containers": containers("a", apps)});
        client::json::from_value(json!({"metadata": {"uid": "u"}, "spec": spec})).unwrap()
    }

    /// Allocates a pod and formats the result as `name=cpus@memory nodes:devices`.
    fn allocate_and_format(
        machine: &ResourceTopology,
        pod: &Pod,
        devices: &DevicesByResource,
        assignments: &Assignments,
    ) -> String {
        let describe = |(name, assignment): (String, Assignment)| {
            let test_devices =
                assignment.devices.values().flatten().cloned().collect::<Vec<_>>().join("+");
            format!(
                "{name}={}@{}:{test_devices}",
                format_cpuset(&assignment.cpus),
                format_cpuset(&mask_to_set(assignment.nodes))
            )
        };

        match machine.allocate_pod(pod, devices, assignments) {
            Ok(found) => found.into_iter().map(describe).collect::<Vec<_>>().join(" "),
            Err(error) => error.to_string(),
        }
    }

    fn assignments_with(assignment: Assignment) -> Assignments {
        Assignments::from([("v".into(), [("c".into(), assignment)].into())])
    }

    #[test]
    fn guaranteed_pods_with_integer_cpus_get_exclusive_cpus() {
        let mut machine = machine("none");
        (machine.reserved, machine.static_memory_policy) = (parse_cpuset("0").unwrap(), false);

        let give = |pod: &Pod, assignments: &Assignments| {
            allocate_and_format(&machine, pod, &DevicesByResource::new(), assignments)
        };
        let none = Assignments::new();
        assert_eq!(give(&pod(&[], &[("2", 1, 0), ("500m", 1, 0)]), &none), "a0=1,5@:");

        let combine = pod(&[("4", 1, 0)], &[("6", 1, 0)]);
        assert_eq!(give(&combine, &none), "a0=1-3,5-7@: i0=2-3,6-7@:");

        let error = give(&pod(&[], &[("8", 1, 0)]), &none);
        assert!(error.contains("requested=8, available=7"), "{error}");

        let assignments = assignments_with(Assignment {
            cpus: parse_cpuset("1,5").unwrap(),
            ..Assignment::default()
        });
        assert_eq!(format_cpuset(&machine.shared_pool(&assignments)), "0,2-4,6-7");
        assert_eq!(give(&pod(&[], &[("2", 1, 0)]), &assignments), "a0=2,6@:");

        let mut burstable = pod(&[], &[("2", 1, 0)]);
        let container = &mut burstable.spec.as_mut().unwrap().containers[0];
        let resources = container.resources.as_mut().unwrap();
        resources.requests = resources.limits.take();
        assert_eq!(give(&burstable, &none), "");
    }

    #[test]
    fn cpus_are_numa_aligned_per_policy() {
        // The CPUs in use, the requested count and the result under each policy. The NUMA nodes are
        // 0-1,4-5 and 2-3,6-7.
        let cases = [
            ("", "2", ["0,4", "0,4", "0,4", "0,4"]),
            ("0-1", "3", ["2,4,6", "2-3,6", "2-3,6", "2-3,6"]),
            ("0-1,6", "4", ["2-4,7", "2-4,7", "-", "-"]),
            ("", "6", ["0-2,4-6", "0-2,4-6", "0-2,4-6", "-"]),
        ];

        for (used, count, wants) in cases {
            let assignments = assignments_with(Assignment {
                cpus: parse_cpuset(used).unwrap(),
                ..Assignment::default()
            });

            let names = ["none", "best-effort", "restricted", "single-numa-node"];
            let found = names.map(|name| {
                let machine = ResourceTopology { static_memory_policy: false, ..machine(name) };
                let found = machine.allocate_pod(
                    &pod(&[], &[(count, 1, 0)]),
                    &DevicesByResource::new(),
                    &assignments,
                );
                found.map_or("-".to_owned(), |found| format_cpuset(&found["a0"].cpus))
            });
            assert_eq!(found, wants, "{count} beside {used}");
        }
    }

    #[test]
    fn memory_nodes_are_shared_only_by_identical_sets() {
        let assignments = |nodes: NumaMask, gib: i64| {
            let memory = AmountsByResource::from([("memory".to_owned(), gib << 30)]);
            assignments_with(Assignment { memory, nodes, ..Assignment::default() })
        };

        let no_memory_error = "UnexpectedAdmissionError: Allocate failed due to [memorymanager] failed to get the default NUMA affinity, \
                     no NUMA nodes with enough memory is available, which is unexpected";

        // The existing assignment, the GiB requested by init and regular containers, and the
        // expected result.
        let cases = [
            (assignments(0, 0), vec![], vec![2, 7], "a0=@0: a1=@1:"),
            (assignments(0, 0), vec![], vec![12], "a0=@0-1:"),
            (assignments(0, 0), vec![], vec![12, 2], "a0=@0-1: a1=@0-1:"),
            (assignments(0, 0), vec![], vec![2, 12], no_memory_error),
            (assignments(0b1, 6), vec![], vec![4], "a0=@1:"),
            (assignments(0b11, 10), vec![], vec![4], "a0=@0-1:"),
            (assignments(0b11, 10), vec![], vec![7], no_memory_error),
            (assignments(0b10, 1), vec![7], vec![8], "a0=@0: i0=@0:"),
        ];

        for (assignments, init, apps, want) in cases {
            let each = |list: &[i64]| list.iter().map(|gib| ("500m", *gib, 0)).collect::<Vec<_>>();
            let pod = pod(&each(&init), &each(&apps));
            let found = allocate_and_format(
                &machine("none"),
                &pod,
                &DevicesByResource::new(),
                &assignments,
            );
            assert_eq!(found, want, "{init:?} {apps:?} beside {assignments:?}");
        }

        let two = machine("none").allocate_pod(
            &pod(&[("1", 7, 0)], &[("1", 3, 0)]),
            &DevicesByResource::new(),
            &Assignments::new(),
        );

        let left = two.unwrap()["i0"].memory["memory"];
        assert_eq!(
            left,
            4 << 30,
            "memory reused by the regular container should not be counted twice"
        );
    }

    #[test]
    fn devices_align_with_cpus_and_are_reused_after_init() {
        let device = |id: &str, healthy, nodes| (id.to_owned(), PluginDevice { healthy, nodes });
        let test_devices = [
            device("a", true, 0b10),
            device("b", true, 0b01),
            device("c", false, 0b01),
            device("d", true, 0),
        ];

        let test_devices =
            DevicesByResource::from([("example.com/toy".to_owned(), test_devices.into())]);
        let give = |policy: &str, init: &[(&str, i64, i64)], apps: &[(&str, i64, i64)]| {
            let machine = ResourceTopology { static_memory_policy: false, ..machine(policy) };
            let assignments = assignments_with(Assignment {
                cpus: parse_cpuset("0-1").unwrap(),
                ..Assignment::default()
            });
            allocate_and_format(&machine, &pod(init, apps), &test_devices, &assignments)
        };

        let affinity_error =
            "TopologyAffinityError: Resources cannot be allocated with Topology locality";
        assert_eq!(give("none", &[], &[("2", 1, 1)]), "a0=2,6@:a");
        assert_eq!(give("single-numa-node", &[], &[("2", 1, 1)]), "a0=4-5@:b");
        assert_eq!(give("single-numa-node", &[], &[("3", 1, 1)]), "a0=2-3,6@:a");

        assert_eq!(
            give("single-numa-node", &[], &[("2", 1, 1), ("3", 1, 1)]),
            "a0=4-5@:b a1=2-3,6@:a"
        );

        assert_eq!(give("single-numa-node", &[], &[("3", 1, 2)]), affinity_error);
        assert_eq!(give("best-effort", &[], &[("3", 1, 2)]), "a0=2,4,6@:a+b");
        assert_eq!(give("none", &[("1", 1, 3)], &[("1", 1, 3)]), "a0=4@:a+b+d i0=4@:a+b+d");

        let error = give("none", &[], &[("1", 1, 2), ("1", 1, 2)]);
        assert!(
            error.contains("for example.com/toy. Requested: 2, Available: 1, which"),
            "{error}"
        );

        // Pod scope requires both containers to be on one NUMA node.
        let mut topology =
            ResourceTopology { static_memory_policy: false, ..machine("single-numa-node") };
        let two = pod(&[], &[("3", 1, 0), ("3", 1, 0)]);

        assert_eq!(
            super::tests::allocate_and_format(&topology, &two, &test_devices, &Assignments::new()),
            "a0=0-1,4@: a1=2-3,6@:"
        );

        topology.pod_scope = true;
        assert_eq!(
            super::tests::allocate_and_format(&topology, &two, &test_devices, &Assignments::new()),
            affinity_error
        );
    }
}
