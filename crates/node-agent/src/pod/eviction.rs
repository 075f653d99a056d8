//! Which pods must go, and what is said about it: those that use more disk than they may, and those that cost a node the
//! most that runs short of memory or disk.

use std::collections::BTreeMap;

use apimachinery::quantity::Quantity;
use k8s_openapi::api::core::v1::{Container, Pod};

use super::resources::quantity;
use super::{containers, uid};

/// What a pod uses; memory and disk in bytes.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Used {
    /// Memory that cannot be taken back, by container.
    pub memory: BTreeMap<String, i64>,
    /// Disk, by container: what it has written outside of volumes, and its logs.
    pub disk: BTreeMap<String, i64>,
    /// Disk, by volume that is an emptyDir.
    pub volumes: BTreeMap<String, i64>,
    /// Files and directories.
    pub inodes: i64,
    /// Processes.
    pub pids: i64,
}

/// What a node may run short of.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub enum Short {
    /// Memory.
    Memory,
    /// The disk that pods share.
    Disk,
    /// Files and directories that the disk can hold.
    Inodes,
    /// The disk of images and of what containers write outside of volumes.
    ImageDisk,
    /// Files and directories that this one can hold.
    ImageInodes,
    /// Numbers of processes.
    Pids,
}

impl Short {
    /// The resource as the API calls it.
    #[must_use]
    pub fn resource(self) -> &'static str {
        match self {
            Self::Memory => "memory",
            Self::Disk | Self::ImageDisk => "ephemeral-storage",
            Self::Inodes | Self::ImageInodes => "inodes",
            Self::Pids => "pids",
        }
    }

    /// The condition of a node that runs short of it.
    #[must_use]
    pub fn condition(self) -> &'static str {
        match self {
            Self::Memory => "MemoryPressure",
            Self::Disk | Self::Inodes | Self::ImageDisk | Self::ImageInodes => "DiskPressure",
            Self::Pids => "PIDPressure",
        }
    }

    /// What each container uses, where pods can ask for it.
    fn of(self, used: &Used) -> Option<&BTreeMap<String, i64>> {
        match self {
            Self::Memory => Some(&used.memory),
            Self::Disk | Self::ImageDisk => Some(&used.disk),
            Self::Inodes | Self::ImageInodes | Self::Pids => None,
        }
    }

    fn total(self, used: &Used) -> i64 {
        match self {
            Self::Memory => used.memory.values().sum(),
            Self::Disk => used.disk.values().chain(used.volumes.values()).sum(),
            Self::ImageDisk => used.disk.values().sum(),
            Self::Inodes | Self::ImageInodes => used.inodes,
            Self::Pids => used.pids,
        }
    }

    /// An amount as messages have it.
    fn text(self, amount: i64) -> String {
        match self {
            Self::Memory | Self::Disk | Self::ImageDisk => format!("{}Ki", amount / 1024),
            Self::Inodes | Self::ImageInodes | Self::Pids => amount.to_string(),
        }
    }
}

/// Whether a pod has a limit on what it keeps on disk.
#[must_use]
pub fn is_limited(pod: &Pod) -> bool {
    let Some(spec) = &pod.spec else { return false };
    let dirs = spec.volumes.iter().flatten().filter_map(|v| v.empty_dir.as_ref());
    dirs.into_iter().any(|dir| dir.size_limit.is_some())
        || containers(spec).any(|(_, c)| limit(c).is_some())
}

fn limit(container: &Container) -> Option<Quantity> {
    quantity(container.resources.as_ref()?.limits.as_ref(), "ephemeral-storage")
}

/// What a pod has too much of on disk, as its status says it.
#[must_use]
pub fn excess(pod: &Pod, used: &Used) -> Option<String> {
    let spec = pod.spec.as_ref()?;
    for volume in spec.volumes.iter().flatten() {
        let most = volume.empty_dir.as_ref().and_then(|dir| dir.size_limit.as_ref());
        let Some(most) = most.and_then(|text| Quantity::parse(&text.0).ok()) else { continue };
        let held = used.volumes.get(&volume.name).copied().unwrap_or(0);
        if most.value() > 0 && held > most.value() {
            let name = &volume.name;
            return Some(format!(
                "Usage of EmptyDir volume {name:?} exceeds the limit \"{most}\". "
            ));
        }
    }
    let limits: Vec<Option<Quantity>> = spec.containers.iter().map(limit).collect();
    let total =
        super::resources::busiest(spec, |container| limit(container).map_or(0, Quantity::value));
    if total > 0 && limits.iter().all(Option::is_some) && Short::Disk.total(used) > total {
        let total = Quantity::of(total);
        return Some(format!(
            "Pod ephemeral local storage usage exceeds the total limit of containers {total}. "
        ));
    }
    spec.containers.iter().zip(limits).find_map(|(container, most)| {
        let (name, most) = (&container.name, most?);
        let over = used.disk.get(name).copied().unwrap_or(0) > most.value();
        over.then(|| {
            format!("Container {name} exceeded its local ephemeral storage limit \"{most}\". ")
        })
    })
}

/// The pod to end so that the others have room, and what is said about it: first those that use more than they asked for,
/// then the least important, then the greediest.
#[must_use]
pub fn victim(
    pods: &[(Pod, Used)],
    short: Short,
    available: i64,
    threshold: i64,
) -> Option<(&Pod, String)> {
    let priority = |pod: &Pod| pod.spec.as_ref().and_then(|spec| spec.priority).unwrap_or(0);
    let over = |pod: &Pod, used: &Used| short.total(used) - asked(pod, short);
    let may_go = |(pod, used): &&(Pod, Used)| !is_critical(pod) && short.total(used) > 0;
    let (pod, used) = pods.iter().filter(may_go).max_by_key(|(pod, used)| {
        let over = over(pod, used);
        (over > 0, std::cmp::Reverse(priority(pod)), over, uid(pod))
    })?;
    let (resource, threshold) = (short.resource(), Quantity::of(threshold));
    let mut text = format!(
        "The node was low on resource: {resource}. Threshold quantity: {threshold}, available: {}. ",
        short.text(available)
    );
    for container in pod.spec.iter().flat_map(|spec| &spec.containers) {
        let held = short.of(used).and_then(|of| of.get(&container.name)).copied().unwrap_or(0);
        let asked = asked_by(container, short);
        if held > asked.value() {
            text.push_str(&format!(
                "Container {} was using {}, request is {asked}, has larger consumption of \
                 {resource}. ",
                container.name,
                short.text(held)
            ));
        }
    }
    Some((pod, text))
}

/// Pods of this priority or a higher one are needed by the cluster itself.
pub(super) const CRITICAL: i32 = 2_000_000_000;

/// Whether the cluster cannot do without a pod: by its priority, or since it comes from the node itself.
#[must_use]
pub fn is_critical(pod: &Pod) -> bool {
    pod.spec.as_ref().and_then(|spec| spec.priority).is_some_and(|own| own >= CRITICAL)
        || is_static(pod)
}

/// Whether a pod comes from the node itself.
#[must_use]
pub fn is_static(pod: &Pod) -> bool {
    let note = |key: &str| pod.metadata.annotations.as_ref().and_then(|notes| notes.get(key));
    note("kubernetes.io/config.mirror").is_some()
        || note("kubernetes.io/config.source").is_some_and(|source| source != "api")
}

fn asked_by(container: &Container, short: Short) -> Quantity {
    let requests = container.resources.as_ref().and_then(|r| r.requests.as_ref());
    quantity(requests, short.resource()).unwrap_or(Quantity::ZERO)
}

fn asked(pod: &Pod, short: Short) -> i64 {
    super::admission::request(pod, short.resource())
}

#[cfg(test)]
mod tests {
    use serde_json::{Value, json};

    use super::*;

    fn pod(name: &str, spec: Value) -> Pod {
        let metadata = json!({"name": name, "uid": name});
        serde_json::from_value(json!({"metadata": metadata, "spec": spec})).unwrap()
    }

    fn uses(memory: i64, disk: i64, volume: i64) -> Used {
        let one = |name: &str, bytes| [(name.to_owned(), bytes)].into();
        let (memory, disk, volumes) = (one("c", memory), one("c", disk), one("v", volume));
        Used { memory, disk, volumes, ..Used::default() }
    }

    #[test]
    fn who_keeps_too_much_must_go() {
        let volumes = json!([{"name": "v", "emptyDir": {"sizeLimit": "1Mi"}}]);
        let resources = json!({"limits": {"ephemeral-storage": "2Mi"}});
        let containers = json!([{"name": "c", "resources": resources}]);
        let pod = pod("p", json!({"containers": containers, "volumes": volumes}));
        assert!(is_limited(&pod));
        assert_eq!(excess(&pod, &uses(0, 1 << 20, 1 << 20)), None);
        let text = excess(&pod, &uses(0, 0, 2 << 20)).unwrap();
        assert_eq!(text, "Usage of EmptyDir volume \"v\" exceeds the limit \"1Mi\". ");
        let text = excess(&pod, &uses(0, 3 << 20, 0)).unwrap();
        assert!(text.ends_with("exceeds the total limit of containers 2097152. "), "{text}");
    }

    #[test]
    fn the_greediest_of_the_least_important_goes_first() {
        let asks = |name: &str, memory: &str, priority: i32| {
            let resources = json!({"requests": {"memory": memory}});
            let containers = json!([{"name": "c", "resources": resources}]);
            pod(name, json!({"containers": containers, "priority": priority}))
        };
        let mib = |n: i64| uses(n << 20, 0, 0);
        let pods = [
            (asks("modest", "100Mi", 0), mib(90)),
            (asks("important", "1Mi", 9), mib(900)),
            (asks("greedy", "10Mi", 0), mib(30)),
            (asks("system", "1Mi", CRITICAL), mib(5000)),
        ];
        let (pod, text) = victim(&pods, Short::Memory, 50 << 20, 100 << 20).unwrap();
        assert_eq!(uid(pod), "greedy");
        let want = "The node was low on resource: memory. Threshold quantity: 104857600, available: \
            51200Ki. Container c was using 30720Ki, request is 10Mi, has larger consumption of memory. ";
        assert_eq!(text, want);
        let forks = |pids| Used { pids, ..Used::default() };
        let pods = [(asks("a", "1Mi", 0), forks(9)), (asks("b", "1Mi", 0), forks(900))];
        let (pod, text) = victim(&pods, Short::Pids, 50, 100).unwrap();
        assert_eq!(uid(pod), "b");
        let want = "The node was low on resource: pids. Threshold quantity: 100, available: 50. ";
        assert_eq!(text, want);
    }
}
