//! What containers have to themselves, and how near to each other it is: the kubelet's managers of processors, memory, devices and
//! topology (KEP-693, KEP-1769).
//!
//! Each thing that a container wants names the sets of NUMA nodes that have it; the smallest set that suits all of them is taken.

use std::collections::{BTreeMap, BTreeSet};

use k8s_openapi::api::core::v1::{Container, Pod, PodSpec};
use serde::{Deserialize, Serialize};

use super::cpu_manager::{self, Cpu, Set};
use crate::pod::admission::Refusal;
use crate::pod::resources::{Qos, busiest, qos, quantity};
use crate::pod::{Role, containers};

/// Machines with more have too many sets of nodes to look at; upstream refuses them as well.
pub const NODES_MAX: u32 = 8;

/// NUMA nodes, a bit each.
pub type Nodes = u64;
/// Amounts by resource, as `memory` or `hugepages-2Mi`.
pub type Amounts = BTreeMap<String, i64>;
/// Devices by resource and id.
pub type Devices = BTreeMap<String, BTreeMap<String, Device>>;
/// Who has what, by pod uid and container name.
pub type Given = BTreeMap<String, BTreeMap<String, Own>>;
/// Nodes that have what is wanted, and whether no fewer could have it.
type Hint = (Nodes, bool);

/// What a container has to itself.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub struct Own {
    /// Processors.
    pub cpus: Set,
    /// Bytes of memory, on `nodes` alone.
    pub memory: Amounts,
    /// Where its memory is; 0 for anywhere.
    pub nodes: Nodes,
    /// Ids of devices, by resource.
    pub devices: BTreeMap<String, Vec<String>>,
}

/// A device of a plugin.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct Device {
    /// Whether it can be used.
    pub well: bool,
    /// The nodes it is near to; 0 for none in particular.
    pub nodes: Nodes,
}

/// How near to each other the parts of a container's share have to be.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub enum Policy {
    /// As it comes.
    #[default]
    Any,
    /// On as few NUMA nodes as there is room on.
    BestEffort,
    /// On as few as would do on an empty machine, or the pod is refused.
    Restricted,
    /// On one, or the pod is refused.
    Single,
}

impl Policy {
    /// By upstream's name.
    #[must_use]
    pub fn named(name: &str) -> Option<Self> {
        let all = [
            ("none", Self::Any),
            ("best-effort", Self::BestEffort),
            ("restricted", Self::Restricted),
            ("single-numa-node", Self::Single),
        ];
        all.into_iter().find(|(known, _)| *known == name).map(|(_, policy)| policy)
    }
}

/// What a machine has to give, and how it is given.
#[derive(Clone, Debug, Default)]
pub struct Machine {
    /// The processors; none where containers get none to themselves and nearness does not count.
    pub cpus: Vec<Cpu>,
    /// Those that nobody gets to himself.
    pub reserved: Set,
    /// What each NUMA node has for pods.
    pub memory: BTreeMap<u32, Amounts>,
    /// Whether containers get processors to themselves.
    pub gives_cpus: bool,
    /// Whether they get memory of certain nodes.
    pub gives_memory: bool,
    /// How near it has to be.
    pub policy: Policy,
    /// Whether all containers of a pod have to be near each other.
    pub whole_pods: bool,
}

/// What a container, or a pod at its busiest, is to have to itself.
struct Wish {
    cpus: usize,
    memory: Amounts,
    devices: Amounts,
}

/// Nodes by their numbers, as the kernel writes them.
#[must_use]
pub fn numbers(nodes: Nodes) -> Set {
    (0..Nodes::BITS).filter(|node| nodes >> node & 1 == 1).collect()
}

/// The sets of `all` nodes that `can` serve, and for each whether it is as small as any that `could`, were all free.
fn hints(all: Nodes, could: impl Fn(Nodes) -> bool, can: impl Fn(Nodes) -> bool) -> Vec<Hint> {
    let next = |set: &Nodes| Some((set - 1) & all).filter(|set| *set != 0);
    let sets = || std::iter::successors(Some(all).filter(|all| *all != 0), next);
    let least = sets().filter(|set| could(*set)).map(Nodes::count_ones).min();
    let found = sets().filter(|set| can(*set));
    found.map(|set| (set, Some(set.count_ones()) == least)).collect()
}

/// The nodes that suit everything that a container wants; `None` where the policy refuses.
fn merge(policy: Policy, all: Nodes, wanted: &[Vec<Hint>]) -> Option<Nodes> {
    if policy == Policy::Any || wanted.is_empty() {
        return Some(all);
    }
    let mut found = BTreeSet::from([(all, true)]);
    for hints in wanted {
        // What no nodes have is looked for anywhere, and said to be missing then.
        let hints = if hints.is_empty() { &[(all, false)][..] } else { hints };
        let both = |(set, best): &Hint| {
            let with = move |(other, too): &Hint| (set & other, *best && *too);
            hints.iter().map(with).collect::<Vec<_>>()
        };
        found = found.iter().flat_map(both).filter(|(set, _)| *set != 0).collect();
    }
    // A set on which one of the things has no room is worth less than a wider one.
    let sizes = wanted.iter().filter_map(|hints| hints.iter().map(|h| h.0.count_ones()).min());
    let widest = sizes.max().unwrap_or(0);
    let worth = |(set, best): &Hint| {
        let size = set.count_ones();
        (!best, !best && size < widest, size, *set)
    };
    let (set, best) = found.into_iter().min_by_key(worth).unwrap_or((all, false));
    match policy {
        Policy::Any | Policy::BestEffort => Some(set),
        Policy::Restricted => best.then_some(set),
        Policy::Single => (best && set.count_ones() == 1).then_some(set),
    }
}

fn unexpected(what: impl std::fmt::Display) -> Refusal {
    let text = format!("Allocate failed due to {what}, which is unexpected");
    ("UnexpectedAdmissionError".to_owned(), text)
}

impl Machine {
    /// All its NUMA nodes.
    #[must_use]
    pub fn nodes(&self) -> Nodes {
        self.cpus.iter().map(|cpu| cpu.node).chain(self.memory.keys().copied()).fold(0, with)
    }

    /// The processors that nobody has to himself.
    #[must_use]
    pub fn shared(&self, given: &Given) -> Set {
        let own: BTreeSet<u32> =
            given.values().flat_map(BTreeMap::values).flat_map(|own| &own.cpus).copied().collect();
        self.cpus.iter().map(|cpu| cpu.id).filter(|id| !own.contains(id)).collect()
    }

    /// What `of` makes of the amounts that single containers want.
    fn wish(
        &self,
        spec: &PodSpec,
        devices: &Devices,
        of: impl Fn(&dyn Fn(&Container) -> i64) -> i64,
    ) -> Wish {
        let limit = |container: &Container, name: &str| {
            let limits = container.resources.as_ref().and_then(|r| r.limits.as_ref());
            quantity(limits, name).map_or(0, |amount| amount.value())
        };
        let amount = |name: &String| (name.clone(), of(&|container| limit(container, name)));
        let some = |(_, amount): &(String, i64)| *amount > 0;
        let cpus = of(&|container| cpu_manager::wanted(spec, container));
        let memory = self.memory.values().flat_map(BTreeMap::keys).collect::<BTreeSet<_>>();
        let pinned = self.gives_memory && qos(spec) == Qos::Guaranteed;
        Wish {
            cpus: if self.gives_cpus { usize::try_from(cpus).unwrap_or(0) } else { 0 },
            memory: memory.into_iter().filter(|_| pinned).map(amount).filter(some).collect(),
            devices: devices.keys().map(amount).filter(some).collect(),
        }
    }

    /// The nodes that have what is wanted beside what others `hold`.
    fn near(&self, wish: &Wish, devices: &Devices, hold: &[&Own]) -> Result<Nodes, Refusal> {
        let all = self.nodes();
        let mut wanted = Vec::new();
        if wish.cpus > 0 {
            let free = self.free(hold);
            let on = |set: Nodes| self.cpus.iter().filter(move |cpu| set >> cpu.node & 1 == 1);
            let can = |set| on(set).filter(|cpu| free.contains(&cpu.id)).count() >= wish.cpus;
            wanted.push(hints(all, |set| on(set).count() >= wish.cpus, can));
        }
        if !wish.memory.is_empty() {
            wanted.push(self.blocks(&wish.memory, hold));
        }
        for (resource, count) in &wish.devices {
            let devices = &devices[resource];
            if devices.values().all(|device| device.nodes == 0) {
                continue;
            }
            let free = free(resource, devices, hold);
            let enough = |near: usize| i64::try_from(near).is_ok_and(|near| near >= *count);
            let could = |set| enough(devices.values().filter(|d| d.nodes & set != 0).count());
            let can = |set| enough(free.iter().filter(|id| devices[**id].nodes & set != 0).count());
            wanted.push(hints(all, could, can));
        }
        merge(self.policy, all, &wanted).ok_or_else(|| {
            let text = "Resources cannot be allocated with Topology locality";
            ("TopologyAffinityError".to_owned(), text.to_owned())
        })
    }

    /// The sets of nodes with so much memory. A set is shared only by containers whose memory is on just these nodes, so that what
    /// one of them was promised is never used by another.
    fn blocks(&self, wanted: &Amounts, hold: &[&Own]) -> Vec<Hint> {
        let has = |set: Nodes, name: &String| -> i64 {
            let on = self.memory.iter().filter(|(node, _)| set >> *node & 1 == 1);
            on.filter_map(|(_, amounts)| amounts.get(name)).sum()
        };
        let could = |set| wanted.iter().all(|(name, amount)| has(set, name) >= *amount);
        let can = |set: Nodes| {
            let there = || hold.iter().filter(|own| own.nodes & set != 0);
            let used = |name| there().filter_map(|own| own.memory.get(name)).sum::<i64>();
            let mut all = wanted.iter();
            there().all(|own| own.nodes == set)
                && all.all(|(name, amount)| has(set, name) - used(name) >= *amount)
        };
        hints(self.nodes(), could, can)
    }

    /// Processors that a container can still have.
    fn free(&self, hold: &[&Own]) -> Set {
        let held: BTreeSet<&u32> = hold.iter().flat_map(|own| &own.cpus).collect();
        let all = self.cpus.iter().map(|cpu| cpu.id);
        all.filter(|id| !held.contains(id) && !self.reserved.contains(id)).collect()
    }

    /// Takes what is wanted: on the nodes of `near`, as far as they have it.
    fn take(
        &self,
        wish: &Wish,
        near: Nodes,
        devices: &Devices,
        hold: &[&Own],
    ) -> Result<Own, Refusal> {
        let mut own = Own::default();
        if wish.cpus > 0 {
            let free = self.free(hold);
            let close = self.cpus.iter().filter(|cpu| near >> cpu.node & 1 == 1);
            let close: Set = close.map(|cpu| cpu.id).filter(|id| free.contains(id)).collect();
            let first = wish.cpus.min(close.len());
            let taken = cpu_manager::take(&close, &self.cpus, first).unwrap_or_default();
            let rest = cpu_manager::take(&(&free - &taken), &self.cpus, wish.cpus - first);
            let rest = rest.ok_or_else(|| {
                unexpected(format_args!(
                    "not enough cpus available to satisfy request: requested={}, available={}",
                    wish.cpus,
                    free.len()
                ))
            })?;
            own.cpus = &taken | &rest;
        }
        if !wish.memory.is_empty() {
            let sets = self.blocks(&wish.memory, hold).into_iter().map(|(set, _)| set);
            let chosen = self.policy != Policy::Any;
            let set = sets.min_by_key(|set| {
                (chosen && *set != near, chosen && set & near != near, set.count_ones(), *set)
            });
            own.nodes = set.ok_or_else(|| {
                unexpected(
                    "[memorymanager] failed to get the default NUMA affinity, no NUMA nodes with enough memory is available",
                )
            })?;
            own.memory.clone_from(&wish.memory);
        }
        for (resource, count) in &wish.devices {
            let devices = &devices[resource];
            let mut free = free(resource, devices, hold);
            free.sort_by_key(|id| match devices[*id].nodes {
                _ if self.policy == Policy::Any => 0,
                0 => 1,
                nodes if nodes & near != 0 => 0,
                _ => 2,
            });
            let count = usize::try_from(*count).unwrap_or(usize::MAX);
            if free.len() < count {
                return Err(unexpected(format_args!(
                    "requested number of devices unavailable for {resource}. Requested: {count}, Available: {}",
                    free.len()
                )));
            }
            own.devices.insert(resource.clone(), free.into_iter().take(count).cloned().collect());
        }
        Ok(own)
    }

    /// Gives the containers of a pod what they are to have to themselves.
    ///
    /// # Errors
    /// When there is too little, or none near enough to each other.
    pub fn give(
        &self,
        pod: &Pod,
        devices: &Devices,
        given: &Given,
    ) -> Result<BTreeMap<String, Own>, Refusal> {
        let Some(spec) = &pod.spec else { return Ok(BTreeMap::new()) };
        let others: Vec<&Own> = given.values().flat_map(BTreeMap::values).collect();
        let whole = if self.whole_pods {
            let wish = self.wish(spec, devices, |amount| busiest(spec, amount));
            Some(self.near(&wish, devices, &others)?)
        } else {
            None
        };
        let mut found: Vec<(Role, &str, Own)> = Vec::new();
        for (role, container) in containers(spec) {
            let wish = self.wish(spec, devices, |amount| amount(container));
            // What init containers had is for those that come after them.
            let stay = found.iter().filter(|(role, ..)| *role != Role::Init).map(|(.., own)| own);
            let hold: Vec<&Own> = others.iter().copied().chain(stay).collect();
            let near = whole.map_or_else(|| self.near(&wish, devices, &hold), Ok)?;
            let own = self.take(&wish, near, devices, &hold)?;
            let before = found.iter_mut().filter(|(role, ..)| *role == Role::Init);
            for (.., init) in before.filter(|(.., init)| init.nodes == own.nodes) {
                for (name, amount) in &mut init.memory {
                    *amount = (*amount - own.memory.get(name).unwrap_or(&0)).max(0);
                }
            }
            if own != Own::default() {
                found.push((role, &container.name, own));
            }
        }
        Ok(found.into_iter().map(|(_, name, own)| (name.to_owned(), own)).collect())
    }
}

fn with(nodes: Nodes, node: u32) -> Nodes {
    nodes | 1_u64.checked_shl(node).unwrap_or(0)
}

/// Devices of a resource that are well and that nobody holds.
fn free<'a>(resource: &str, all: &'a BTreeMap<String, Device>, hold: &[&Own]) -> Vec<&'a String> {
    let held: BTreeSet<&String> =
        hold.iter().filter_map(|own| own.devices.get(resource)).flatten().collect();
    all.iter().filter(|(id, device)| device.well && !held.contains(id)).map(|(id, _)| id).collect()
}

#[cfg(test)]
mod tests {
    use serde_json::{Value, json};

    use super::*;
    use crate::cm::cpu_manager::{parse, text};

    /// Two packages of two cores of two threads, numbered as most machines do: siblings are 4 apart. Each has 8 GiB.
    fn machine(policy: &str) -> Machine {
        let cpu = |id: u32| Cpu { id, node: id % 4 / 2, socket: id % 4 / 2, core: id % 2 };
        let memory = Amounts::from([("memory".to_owned(), 8 << 30)]);
        Machine {
            cpus: (0..8).map(cpu).collect(),
            memory: [(0, memory.clone()), (1, memory)].into(),
            gives_cpus: true,
            gives_memory: true,
            policy: Policy::named(policy).unwrap(),
            ..Machine::default()
        }
    }

    /// A pod of containers that have these limits: processors, GiB of memory, toys.
    fn pod(init: &[(&str, i64, i64)], apps: &[(&str, i64, i64)]) -> Pod {
        let containers = |role: &str, list: &[(&str, i64, i64)]| -> Vec<Value> {
            let each = list.iter().enumerate().map(|(i, (cpu, gib, toys))| {
                let limits = json!({"cpu": cpu, "memory": format!("{gib}Gi"), "example.com/toy": toys.to_string()});
                json!({"name": format!("{role}{i}"), "resources": {"limits": limits}})
            });
            each.collect()
        };
        let spec =
            json!({"initContainers": containers("i", init), "containers": containers("a", apps)});
        serde_json::from_value(json!({"metadata": {"uid": "u"}, "spec": spec})).unwrap()
    }

    /// What is given, as `name=processors@nodes of memory:devices`.
    fn give(machine: &Machine, pod: &Pod, devices: &Devices, given: &Given) -> String {
        let of = |(name, own): (String, Own)| {
            let toys = own.devices.values().flatten().cloned().collect::<Vec<_>>().join("+");
            format!("{name}={}@{}:{toys}", text(&own.cpus), text(&numbers(own.nodes)))
        };
        match machine.give(pod, devices, given) {
            Ok(found) => found.into_iter().map(of).collect::<Vec<_>>().join(" "),
            Err((reason, text)) => format!("{reason}: {text}"),
        }
    }

    fn held(own: Own) -> Given {
        Given::from([("v".into(), [("c".into(), own)].into())])
    }

    #[test]
    fn whole_processors_of_guaranteed_pods_are_their_own() {
        let mut machine = machine("none");
        (machine.reserved, machine.gives_memory) = (parse("0").unwrap(), false);
        let give = |pod: &Pod, given: &Given| give(&machine, pod, &Devices::new(), given);
        let none = Given::new();
        assert_eq!(give(&pod(&[], &[("2", 1, 0), ("500m", 1, 0)]), &none), "a0=1,5@:");
        let both = pod(&[("4", 1, 0)], &[("6", 1, 0)]);
        assert_eq!(give(&both, &none), "a0=1-3,5-7@: i0=2-3,6-7@:");
        let error = give(&pod(&[], &[("8", 1, 0)]), &none);
        assert!(error.contains("requested=8, available=7"), "{error}");
        let given = held(Own { cpus: parse("1,5").unwrap(), ..Own::default() });
        assert_eq!(text(&machine.shared(&given)), "0,2-4,6-7");
        assert_eq!(give(&pod(&[], &[("2", 1, 0)]), &given), "a0=2,6@:");
        let mut burstable = pod(&[], &[("2", 1, 0)]);
        let container = &mut burstable.spec.as_mut().unwrap().containers[0];
        let resources = container.resources.as_mut().unwrap();
        resources.requests = resources.limits.take();
        assert_eq!(give(&burstable, &none), "");
    }

    #[test]
    fn processors_are_near_each_other_where_that_is_wanted() {
        // In use, wanted, and what each policy gives: the nodes are 0-1,4-5 and 2-3,6-7.
        let cases = [
            ("", "2", ["0,4", "0,4", "0,4", "0,4"]),
            ("0-1", "3", ["2,4,6", "2-3,6", "2-3,6", "2-3,6"]),
            ("0-1,6", "4", ["2-4,7", "2-4,7", "-", "-"]),
            ("", "6", ["0-2,4-6", "0-2,4-6", "0-2,4-6", "-"]),
        ];
        for (used, count, wants) in cases {
            let given = held(Own { cpus: parse(used).unwrap(), ..Own::default() });
            let names = ["none", "best-effort", "restricted", "single-numa-node"];
            let found = names.map(|name| {
                let machine = Machine { gives_memory: false, ..machine(name) };
                let found = machine.give(&pod(&[], &[(count, 1, 0)]), &Devices::new(), &given);
                found.map_or("-".to_owned(), |found| text(&found["a0"].cpus))
            });
            assert_eq!(found, wants, "{count} beside {used}");
        }
        assert_eq!(Policy::named("near"), None);
    }

    #[test]
    fn memory_is_of_nodes_that_are_shared_by_their_like_alone() {
        let given = |nodes: Nodes, gib: i64| {
            let memory = Amounts::from([("memory".to_owned(), gib << 30)]);
            held(Own { memory, nodes, ..Own::default() })
        };
        let lacks = "UnexpectedAdmissionError: Allocate failed due to [memorymanager] failed to get the default NUMA affinity, \
                     no NUMA nodes with enough memory is available, which is unexpected";
        // Who is there, GiB wanted by containers for the time before and after they all run, and what they get.
        let cases = [
            (given(0, 0), vec![], vec![2, 7], "a0=@0: a1=@1:"),
            (given(0, 0), vec![], vec![12], "a0=@0-1:"),
            (given(0, 0), vec![], vec![12, 2], "a0=@0-1: a1=@0-1:"),
            (given(0, 0), vec![], vec![2, 12], lacks),
            (given(0b1, 6), vec![], vec![4], "a0=@1:"),
            (given(0b11, 10), vec![], vec![4], "a0=@0-1:"),
            (given(0b11, 10), vec![], vec![7], lacks),
            (given(0b10, 1), vec![7], vec![8], "a0=@0: i0=@0:"),
        ];
        for (given, init, apps, want) in cases {
            let each = |list: &[i64]| list.iter().map(|gib| ("500m", *gib, 0)).collect::<Vec<_>>();
            let pod = pod(&each(&init), &each(&apps));
            let found = give(&machine("none"), &pod, &Devices::new(), &given);
            assert_eq!(found, want, "{init:?} {apps:?} beside {given:?}");
        }
        let two = machine("none").give(
            &pod(&[("1", 7, 0)], &[("1", 3, 0)]),
            &Devices::new(),
            &Given::new(),
        );
        let left = two.unwrap()["i0"].memory["memory"];
        assert_eq!(left, 4 << 30, "what the app has is not counted twice");
    }

    #[test]
    fn devices_are_near_the_processors_and_go_on_from_init_containers() {
        let device = |id: &str, well, nodes| (id.to_owned(), Device { well, nodes });
        let toys = [
            device("a", true, 0b10),
            device("b", true, 0b01),
            device("c", false, 0b01),
            device("d", true, 0),
        ];
        let toys = Devices::from([("example.com/toy".to_owned(), toys.into())]);
        let give = |policy: &str, init: &[(&str, i64, i64)], apps: &[(&str, i64, i64)]| {
            let machine = Machine { gives_memory: false, ..machine(policy) };
            let given = held(Own { cpus: parse("0-1").unwrap(), ..Own::default() });
            give(&machine, &pod(init, apps), &toys, &given)
        };
        let far = "TopologyAffinityError: Resources cannot be allocated with Topology locality";
        assert_eq!(give("none", &[], &[("2", 1, 1)]), "a0=2,6@:a");
        assert_eq!(give("single-numa-node", &[], &[("2", 1, 1)]), "a0=4-5@:b");
        assert_eq!(give("single-numa-node", &[], &[("3", 1, 1)]), "a0=2-3,6@:a");
        assert_eq!(
            give("single-numa-node", &[], &[("2", 1, 1), ("3", 1, 1)]),
            "a0=4-5@:b a1=2-3,6@:a"
        );
        assert_eq!(give("single-numa-node", &[], &[("3", 1, 2)]), far);
        assert_eq!(give("best-effort", &[], &[("3", 1, 2)]), "a0=2,4,6@:a+b");
        assert_eq!(give("none", &[("1", 1, 3)], &[("1", 1, 3)]), "a0=4@:a+b+d i0=4@:a+b+d");
        let error = give("none", &[], &[("1", 1, 2), ("1", 1, 2)]);
        assert!(
            error.contains("for example.com/toy. Requested: 2, Available: 1, which"),
            "{error}"
        );
        // Both of a pod on one node.
        let mut whole = Machine { gives_memory: false, ..machine("single-numa-node") };
        let two = pod(&[], &[("3", 1, 0), ("3", 1, 0)]);
        assert_eq!(super::tests::give(&whole, &two, &toys, &Given::new()), "a0=0-1,4@: a1=2-3,6@:");
        whole.whole_pods = true;
        assert_eq!(super::tests::give(&whole, &two, &toys, &Given::new()), far);
    }
}
