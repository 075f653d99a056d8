//! The CPU manager's static policy.
//!
//! A container of a Guaranteed pod that requests a whole number of CPUs gets exclusive CPUs. All
//! other containers share the rest.
//!
//! Upstream: `pkg/kubelet/cm/cpumanager`.

use std::collections::{BTreeMap, BTreeSet};

use apimachinery::quantity::Quantity;
use k8s_openapi::api::core::v1::{Container, PodSpec};

use crate::pod::resources::{QosClass, qos_class, quantity};

/// A set of logical CPU IDs.
pub type CpuSet = BTreeSet<u32>;

/// A logical CPU and its position in the topology.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct Cpu {
    /// The logical CPU ID.
    pub id: u32,
    /// The NUMA node.
    pub node: u32,
    /// The physical package.
    pub socket: u32,
    /// The core ID within the package, shared with its SMT siblings.
    pub core: u32,
}

/// The text is not a Linux CPU list.
#[derive(Debug, PartialEq, Eq, thiserror::Error)]
#[error("{0:?} is not a valid CPU list, such as 0-3,7")]
pub struct InvalidCpuList(String);

/// Parses a Linux CPU list such as `0-3,7`.
///
/// # Errors
/// If the list is malformed.
pub fn parse_cpuset(text: &str) -> Result<CpuSet, InvalidCpuList> {
    let mut set = CpuSet::new();
    for part in text.trim().split(',').filter(|part| !part.is_empty()) {
        let (first, last) = part.split_once('-').unwrap_or((part, part));
        let number = |text: &str| text.trim().parse::<u16>().map(u32::from);
        match (number(first), number(last)) {
            (Ok(first), Ok(last)) if first <= last => set.extend(first..=last),
            _ => return Err(InvalidCpuList(text.to_owned())),
        }
    }

    Ok(set)
}

/// Formats a set as a Linux CPU list.
#[must_use]
pub fn format_cpuset(set: &CpuSet) -> String {
    let mut ranges: Vec<(u32, u32)> = Vec::new();
    for cpu in set {
        match ranges.last_mut() {
            Some((_, last)) if *last + 1 == *cpu => *last = *cpu,
            _ => ranges.push((*cpu, *cpu)),
        }
    }

    let range = |(first, last): &(u32, u32)| {
        if first == last { first.to_string() } else { format!("{first}-{last}") }
    };
    ranges.iter().map(range).collect::<Vec<_>>().join(",")
}

/// Returns the number of exclusive CPUs that a container gets, or 0 if it uses the shared pool.
pub(crate) fn exclusive_cpu_count(spec: &PodSpec, container: &Container) -> i64 {
    let resources = container.resources.as_ref();
    let cpu = quantity(resources.and_then(|r| r.requests.as_ref()), "cpu")
        .or_else(|| quantity(resources.and_then(|r| r.limits.as_ref()), "cpu"))
        .unwrap_or(Quantity::ZERO);
    let is_exclusive = cpu.milli_value() % 1000 == 0 && qos_class(spec) == QosClass::Guaranteed;
    if is_exclusive { cpu.value() } else { 0 }
}

/// Selects `count` free CPUs, or returns `None` if there are too few.
///
/// It takes whole sockets first, then whole cores, then threads of partly used cores. This keeps
/// both the selected and the remaining CPUs close together. Upstream: `takeByTopologyNUMAPacked`.
#[must_use]
pub fn take_by_topology(free: &CpuSet, cpus: &[Cpu], count: usize) -> Option<CpuSet> {
    if free.len() < count {
        return None;
    }

    let mut taken = CpuSet::new();
    // Take whole sockets, then whole cores, starting on the socket with the fewest free CPUs.
    for by_core in [false, true] {
        let group = |cpu: &Cpu| (cpu.socket, if by_core { cpu.core } else { 0 });
        let mut members: BTreeMap<(u32, u32), Vec<u32>> = BTreeMap::new();
        cpus.iter().for_each(|cpu| members.entry(group(cpu)).or_default().push(cpu.id));
        members.retain(|_, ids| ids.iter().all(|id| free.contains(id) && !taken.contains(id)));

        let packing_order = |socket_id: u32| {
            cpus.iter().filter(|cpu| cpu.socket == socket_id && free.contains(&cpu.id)).count()
        };
        let mut members: Vec<_> = members.into_iter().collect();
        members.sort_by_key(|((socket, core), _)| (packing_order(*socket), *socket, *core));

        for (_, ids) in members {
            if taken.len() + ids.len() <= count {
                taken.extend(ids);
            }
        }
    }

    // Fill up with single threads, preferring sockets and cores that are already partly used.
    let free: Vec<&Cpu> =
        cpus.iter().filter(|cpu| free.contains(&cpu.id) && !taken.contains(&cpu.id)).collect();
    let packing_order = |cpu: &Cpu| {
        let socket = free.iter().filter(|other| other.socket == cpu.socket);
        let core = socket.clone().filter(|other| other.core == cpu.core).count();
        (socket.count(), cpu.socket, core, cpu.core, cpu.id)
    };

    let mut threads = free.clone();
    threads.sort_by_key(|cpu| packing_order(cpu));
    taken.extend(threads.iter().map(|cpu| cpu.id).take(count - taken.len()));
    (taken.len() == count).then_some(taken)
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Two sockets with two cores of two threads each. As on most hosts, the IDs of siblings differ
    /// by 4.
    fn machine() -> Vec<Cpu> {
        let cpu = |id: u32| Cpu { id, node: id % 4 / 2, socket: id % 4 / 2, core: id % 2 };
        (0..8).map(cpu).collect()
    }

    #[test]
    fn cpuset_is_parsed_and_formatted() {
        for (list, expected) in [("0-3,7", "0-3,7"), ("1,0,2", "0-2"), ("", ""), (" 5\n", "5")] {
            assert_eq!(format_cpuset(&parse_cpuset(list).unwrap()), expected);
        }
        for invalid in ["a", "3-1", "0-99999999", "1-"] {
            assert!(parse_cpuset(invalid).is_err(), "{invalid}");
        }
    }

    #[test]
    fn selected_cpus_are_packed_by_topology() {
        // Each case has the free CPUs, the requested count and the expected selection.
        let cases = [
            ("0-7", 4, "0-1,4-5"),
            ("0-7", 2, "0,4"),
            ("0-7", 1, "0"),
            ("1-7", 1, "4"),
            ("1-7", 2, "1,5"),
            ("1-7", 4, "2-3,6-7"),
            ("1-7", 5, "2-4,6-7"),
            ("1-7", 8, "-"),
            ("2,5", 2, "2,5"),
        ];

        for (free, count, want) in cases {
            let taken = take_by_topology(&parse_cpuset(free).unwrap(), &machine(), count);
            assert_eq!(
                taken.map_or("-".to_owned(), |set| format_cpuset(&set)),
                want,
                "{count} of {free}"
            );
        }
    }
}
