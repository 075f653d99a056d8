//! What containers have to themselves: processors and memory where the node is told to give them (`cpu_manager_policy`,
//! `memory_manager_policy`), and devices of plugins. It is written down, and all other containers are kept off it.
//!
//! Who gets what is decided in `pod::topology`.

use std::collections::{BTreeMap, BTreeSet, HashMap};
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::Duration;

use anyhow::{Context as _, bail, ensure};
use k8s_openapi::api::core::v1::Pod;
use parking_lot::Mutex;
use tokio::sync::Notify;

use crate::cm::cpu_manager::{self, Cpu, Set};
use crate::cm::topology_manager::{
    Amounts, Devices, Given, Machine, NODES_MAX, Own, Policy, numbers,
};
use crate::host::machine_info::{huge_pages, kib};
use crate::pod::admission::Refusal;
use crate::pod::resources::{Limits, binary};
use crate::pod::{State, uid};
use crate::runtime::Runtime;

const FILE: &str = "pins.json";
const CPUS: &str = "/sys/devices/system/cpu";
const NODES: &str = "/sys/devices/system/node";
/// What the topmost cgroup may use, in both versions of the kernel's interface.
const OURS: [&str; 2] =
    ["/sys/fs/cgroup/cpuset/cpuset.cpus", "/sys/fs/cgroup/cpuset.cpus.effective"];
/// As often as upstream looks whether every container is where it should be.
const LOOK: Duration = Duration::from_secs(10);

/// What the containers of this node have to themselves.
pub(crate) struct Pins {
    machine: Machine,
    file: PathBuf,
    given: Mutex<Given>,
    changed: Notify,
}

impl Pins {
    /// What `machine` says how to give, with what this one has, and who has it by what was written in `dir`. So many bytes
    /// of its memory are `kept` from pods.
    ///
    /// # Errors
    /// When that cannot be read, or is of another machine.
    pub(crate) fn open(dir: &Path, mut machine: Machine, kept: i64) -> anyhow::Result<Self> {
        if machine.gives_cpus || machine.gives_memory || machine.policy != Policy::Any {
            machine.cpus = processors().context("read the machine's processors")?;
            machine.memory = memory(Path::new(NODES), kept).context("read the machine's memory")?;
            let count = machine.nodes().count_ones();
            ensure!(
                count <= NODES_MAX,
                "{count} NUMA nodes are more than the {NODES_MAX} that can be dealt out: set topology_manager_policy, \
                 memory_manager_policy and cpu_manager_policy to \"none\""
            );
        }
        let file = dir.join(FILE);
        let given: Given = match std::fs::read(&file) {
            Err(error) if error.kind() == std::io::ErrorKind::NotFound => Given::new(),
            read => serde_json::from_slice(&read?).with_context(|| file.display().to_string())?,
        };
        let there: Set = machine.cpus.iter().map(|cpu| cpu.id).collect();
        let all = || given.values().flat_map(BTreeMap::values);
        let own: Set = all().flat_map(|own| &own.cpus).copied().collect();
        let nodes = all().fold(0, |nodes, own| nodes | own.nodes);
        if !own.is_subset(&there)
            || !own.is_disjoint(&machine.reserved)
            || nodes & !machine.nodes() != 0
        {
            let (own, there) = (cpu_manager::text(&own), cpu_manager::text(&there));
            bail!(
                "processors {own} and memory of the nodes {} were given to containers, of {there} and {}; the processors {} are \
                 reserved: drain the node and remove {}",
                cpu_manager::text(&numbers(nodes)),
                cpu_manager::text(&numbers(machine.nodes())),
                cpu_manager::text(&machine.reserved),
                file.display()
            );
        }
        Ok(Self { machine, file, given: Mutex::new(given), changed: Notify::new() })
    }

    /// Whether a pod's share cannot change while it runs, as it has some of the machine to itself; by whose word.
    pub(crate) fn fixed(&self) -> Option<&'static str> {
        let memory = self.machine.gives_memory.then_some("Memory Manager");
        if self.machine.gives_cpus { Some("CPU Manager") } else { memory }
    }

    /// Gives a new pod what it is to have to itself, `devices` among it.
    ///
    /// # Errors
    /// When there is too little.
    pub(crate) fn take(&self, pod: &Pod, devices: &Devices) -> Result<(), Refusal> {
        let written = self.write(|given| {
            if given.contains_key(uid(pod)) {
                return Ok(());
            }
            let own = self.machine.give(pod, devices, given)?;
            if !own.is_empty() {
                given.insert(uid(pod).to_owned(), own);
            }
            Ok(())
        });
        written.map_err(|error| ("UnexpectedAdmissionError".to_owned(), error))?
    }

    /// Takes back what a pod had.
    pub(crate) fn leave(&self, pod: &str) {
        if let Err(error) = self.write(|given| drop(given.remove(pod))) {
            tracing::warn!(pod, error, "what a pod had to itself is not free yet");
        }
    }

    /// The pods that have something.
    pub(crate) fn pods(&self) -> BTreeSet<String> {
        self.given.lock().keys().cloned().collect()
    }

    /// What the containers of a pod have.
    pub(crate) fn of(&self, pod: &str) -> BTreeMap<String, Own> {
        self.given.lock().get(pod).cloned().unwrap_or_default()
    }

    /// Other devices of a resource for a container that has as many, where nobody has got one of them meanwhile.
    pub(crate) fn swap(&self, (pod, name): (&str, &str), resource: &str, ids: &BTreeSet<String>) {
        let swapped = self.write(|given| {
            let taken: BTreeSet<String> = held(given, resource).cloned().collect();
            let own = given.get_mut(pod).and_then(|all| all.get_mut(name));
            let own = own.and_then(|own| own.devices.get_mut(resource));
            let is_free = |own: &[String], id| own.contains(id) || !taken.contains(id);
            if let Some(own) = own.filter(|own| ids.iter().all(|id| is_free(own, id))) {
                *own = ids.iter().cloned().collect();
            }
        });
        if let Err(error) = swapped {
            tracing::warn!(pod, error, "the devices that its plugin likes better are not noted");
        }
    }

    /// The devices of a resource that containers have.
    pub(crate) fn devices(&self, resource: &str) -> BTreeSet<String> {
        held(&self.given.lock(), resource).cloned().collect()
    }

    /// Has a container run where it may.
    pub(crate) fn place(&self, pod: &str, container: &str, limits: &mut Limits) {
        limits.cpus = self.processors(pod, container);
        let nodes = self.given.lock().get(pod).and_then(|pod| Some(pod.get(container)?.nodes));
        limits.memory_nodes = cpu_manager::text(&numbers(nodes.unwrap_or(0)));
    }

    /// The processors that a container may run on; empty for all.
    fn processors(&self, pod: &str, container: &str) -> String {
        if !self.machine.gives_cpus {
            return String::new();
        }
        let given = self.given.lock();
        let own = given.get(pod).and_then(|pod| pod.get(container)).map(|own| &own.cpus);
        let own = own.filter(|own| !own.is_empty());
        own.map_or_else(|| cpu_manager::text(&self.machine.shared(&given)), cpu_manager::text)
    }

    /// Changes who has what, and writes it down before anything is built on it.
    fn write<T>(&self, change: impl FnOnce(&mut Given) -> T) -> Result<T, String> {
        let mut given = self.given.lock();
        let mut new = given.clone();
        let result = change(&mut new);
        if *given != new {
            let text = serde_json::to_string(&new).map_err(|error| error.to_string())?;
            auth::cert_dir::write_file(&self.file, &text).map_err(|error| error.to_string())?;
            *given = new;
            self.changed.notify_one();
        }
        Ok(result)
    }

    /// Keeps every container where it may run. Never ends by itself.
    pub(crate) async fn run(self: Arc<Self>, runtime: Runtime) {
        let mut told: HashMap<String, String> = HashMap::new();
        loop {
            if !self.machine.gives_cpus {
                return std::future::pending().await;
            }
            match runtime.pods().await {
                Ok(pods) => {
                    let mut there = HashMap::new();
                    for (uid, pod) in &pods {
                        for run in pod.containers.iter().filter(|run| run.state == State::Running) {
                            let place = self.processors(uid, &run.name);
                            if told.get(&run.id) != Some(&place)
                                && let Err(error) = runtime.pin(&run.id, &place).await
                            {
                                tracing::info!(container = run.id, %error, "not pinned yet");
                                continue;
                            }
                            there.insert(run.id.clone(), place);
                        }
                    }
                    told = there;
                }
                Err(error) => tracing::info!(%error, "the runtime does not say what runs"),
            }
            tokio::select! {
                () = self.changed.notified() => {}
                () = tokio::time::sleep(LOOK) => {}
            }
        }
    }
}

fn held<'a>(given: &'a Given, resource: &str) -> impl Iterator<Item = &'a String> {
    let all = given.values().flat_map(BTreeMap::values);
    all.filter_map(move |own| own.devices.get(resource)).flatten()
}

fn read(path: &Path) -> anyhow::Result<String> {
    std::fs::read_to_string(path).with_context(|| path.display().to_string())
}

/// The numbers of the NUMA nodes in a directory, which have entries as `node0`.
fn nodes(dir: &Path) -> impl Iterator<Item = u32> {
    let entries = std::fs::read_dir(dir).into_iter().flatten().flatten();
    let names = entries.filter_map(|entry| entry.file_name().into_string().ok());
    names.filter_map(|name| name.strip_prefix("node")?.parse().ok())
}

/// What each NUMA node has for pods: its part of the bytes that are kept from them is left out, and huge pages count apart.
fn memory(dir: &Path, kept: i64) -> anyhow::Result<BTreeMap<u32, Amounts>> {
    let numbers: Vec<u32> = nodes(dir).collect();
    let kept = kept / i64::try_from(numbers.len().max(1)).unwrap_or(1);
    let of = |node: u32| {
        let dir = dir.join(format!("node{node}"));
        // `Node 0 MemTotal:  24683768 kB`
        let all = kib(&read(&dir.join("meminfo"))?, &format!("Node {node} MemTotal:"));
        let pages = huge_pages(&dir.join("hugepages"));
        let rest = (all - pages.values().sum::<i64>() - kept).max(0);
        let pages = pages.iter().map(|(size, all)| (format!("hugepages-{}", binary(*size)), *all));
        Ok((node, pages.chain([("memory".to_owned(), rest)]).collect()))
    };
    numbers.into_iter().map(of).collect()
}

/// The processors that are switched on, and ours: a machine may be a container of another, which has but some.
fn processors() -> anyhow::Result<Vec<Cpu>> {
    let root = Path::new(CPUS);
    let mut online =
        cpu_manager::parse(&read(&root.join("online"))?).map_err(anyhow::Error::msg)?;
    let ours = OURS.iter().find_map(|path| std::fs::read_to_string(path).ok());
    if let Some(ours) = ours.filter(|text| !text.trim().is_empty()) {
        let ours = cpu_manager::parse(&ours).map_err(anyhow::Error::msg)?;
        online.retain(|cpu| ours.contains(cpu));
    }
    let cpu = |id: u32| {
        let dir = root.join(format!("cpu{id}"));
        let number = |name: &str| -> anyhow::Result<u32> {
            // Virtual machines say -1 where they know of no package.
            Ok(read(&dir.join("topology").join(name))?.trim().parse().unwrap_or(0))
        };
        let (socket, core) = (number("physical_package_id")?, number("core_id")?);
        // Its NUMA node is a link beside its other facts; none where the kernel knows of none.
        Ok(Cpu { id, node: nodes(&dir).next().unwrap_or(0), socket, core })
    };
    online.into_iter().map(cpu).collect()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn each_node_keeps_a_part_for_the_machine() {
        let dir = tempfile::tempdir().unwrap();
        for node in 0..2 {
            let pages = dir.path().join(format!("node{node}/hugepages/hugepages-2048kB"));
            std::fs::create_dir_all(&pages).unwrap();
            std::fs::write(pages.join("nr_hugepages"), "5\n").unwrap();
            let text = format!("Node {node} MemTotal:  1048576 kB\nNode {node} MemFree:  5 kB\n");
            std::fs::write(dir.path().join(format!("node{node}/meminfo")), text).unwrap();
        }
        let memory = memory(dir.path(), 100 << 20).unwrap();
        let own = [("hugepages-2Mi".to_owned(), 10 << 20), ("memory".to_owned(), 964 << 20)];
        assert_eq!(memory, [(0, own.clone().into()), (1, own.into())].into());
    }
}
