//! Processors that containers have to themselves: the kubelet's static CPU policy.
//!
//! A container of a Guaranteed pod that asks for whole processors gets so many of its own; all others share the rest.

use std::collections::{BTreeMap, BTreeSet};

use apimachinery::quantity::Quantity;
use k8s_openapi::api::core::v1::{Container, PodSpec};

use crate::pod::resources::{Qos, qos, quantity};

/// Processors by their numbers.
pub type Set = BTreeSet<u32>;

/// A processor, as the kernel numbers it.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct Cpu {
    /// Its own number.
    pub id: u32,
    /// The NUMA node it is in, whose memory is near.
    pub node: u32,
    /// The package it is in.
    pub socket: u32,
    /// The core that it shares with its siblings, within the package.
    pub core: u32,
}

/// Reads a list as the kernel writes it: `0-3,7`.
///
/// # Errors
/// When it is none.
pub fn parse(text: &str) -> Result<Set, String> {
    let mut set = Set::new();
    for part in text.trim().split(',').filter(|part| !part.is_empty()) {
        let (first, last) = part.split_once('-').unwrap_or((part, part));
        let number = |text: &str| text.trim().parse::<u16>().map(u32::from);
        match (number(first), number(last)) {
            (Ok(first), Ok(last)) if first <= last => set.extend(first..=last),
            _ => return Err(format!("{text:?} is no list of processors, as 0-3,7")),
        }
    }
    Ok(set)
}

/// Writes such a list.
#[must_use]
pub fn text(set: &Set) -> String {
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

/// How many processors a container has to itself.
pub(crate) fn wanted(spec: &PodSpec, container: &Container) -> i64 {
    let resources = container.resources.as_ref();
    let cpu = quantity(resources.and_then(|r| r.requests.as_ref()), "cpu")
        .or_else(|| quantity(resources.and_then(|r| r.limits.as_ref()), "cpu"))
        .unwrap_or(Quantity::ZERO);
    let whole = cpu.milli_value() % 1000 == 0 && qos(spec) == Qos::Guaranteed;
    if whole { cpu.value() } else { 0 }
}

/// Takes so many of the free processors: whole packages, then whole cores, then what is left of cores in use, so that
/// what one container has is close together and what stays free is too.
#[must_use]
pub fn take(free: &Set, cpus: &[Cpu], count: usize) -> Option<Set> {
    if free.len() < count {
        return None;
    }
    let mut taken = Set::new();
    for by_core in [false, true] {
        let group = |cpu: &Cpu| (cpu.socket, if by_core { cpu.core } else { 0 });
        let mut members: BTreeMap<(u32, u32), Vec<u32>> = BTreeMap::new();
        cpus.iter().for_each(|cpu| members.entry(group(cpu)).or_default().push(cpu.id));
        members.retain(|_, ids| ids.iter().all(|id| free.contains(id) && !taken.contains(id)));
        let left =
            |of: u32| cpus.iter().filter(|cpu| cpu.socket == of && free.contains(&cpu.id)).count();
        let mut members: Vec<_> = members.into_iter().collect();
        members.sort_by_key(|((socket, core), _)| (left(*socket), *socket, *core));
        for (_, ids) in members {
            if taken.len() + ids.len() <= count {
                taken.extend(ids);
            }
        }
    }
    let free: Vec<&Cpu> =
        cpus.iter().filter(|cpu| free.contains(&cpu.id) && !taken.contains(&cpu.id)).collect();
    let left = |cpu: &Cpu| {
        let socket = free.iter().filter(|other| other.socket == cpu.socket);
        let core = socket.clone().filter(|other| other.core == cpu.core).count();
        (socket.count(), cpu.socket, core, cpu.core, cpu.id)
    };
    let mut singles = free.clone();
    singles.sort_by_key(|cpu| left(cpu));
    taken.extend(singles.iter().map(|cpu| cpu.id).take(count - taken.len()));
    (taken.len() == count).then_some(taken)
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Two packages of two cores of two threads, numbered as most machines do: siblings are 4 apart.
    fn machine() -> Vec<Cpu> {
        let cpu = |id: u32| Cpu { id, node: id % 4 / 2, socket: id % 4 / 2, core: id % 2 };
        (0..8).map(cpu).collect()
    }

    #[test]
    fn lists_are_read_and_written() {
        for (list, back) in [("0-3,7", "0-3,7"), ("1,0,2", "0-2"), ("", ""), (" 5\n", "5")] {
            assert_eq!(text(&parse(list).unwrap()), back);
        }
        for odd in ["a", "3-1", "0-99999999", "1-"] {
            assert!(parse(odd).is_err(), "{odd}");
        }
    }

    #[test]
    fn what_is_taken_is_close_together() {
        // Free, wanted, and what is taken.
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
            let taken = take(&parse(free).unwrap(), &machine(), count);
            assert_eq!(taken.map_or("-".to_owned(), |set| text(&set)), want, "{count} of {free}");
        }
    }
}
