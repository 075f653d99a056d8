//! Eviction decisions: which pods exceed their ephemeral storage limits, and which pod to evict
//! under node pressure.
//!
//! Upstream: `pkg/kubelet/eviction`.

use std::collections::BTreeMap;

use apimachinery::quantity::Quantity;
use k8s_openapi::api::core::v1::{Container, Pod};

use super::resources::{SYSTEM_CRITICAL_PRIORITY, quantity};
use super::{containers, uid};

/// The status reason of a pod that the eviction manager evicted.
pub(crate) const EVICTED_REASON: &str = "Evicted";

/// The resource usage of a pod.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct PodUsage {
    /// The memory working set in bytes, by container.
    pub memory: BTreeMap<String, i64>,
    /// The size of the writable layer, logs and termination messages in bytes, by container. The
    /// pod's hosts file has the key `/etc/hosts`.
    pub disk: BTreeMap<String, i64>,
    /// The disk usage in bytes, by emptyDir volume.
    pub volumes: BTreeMap<String, i64>,
    /// The number of inodes.
    pub inodes: i64,
    /// The number of processes.
    pub pids: i64,
}

/// An eviction signal: a node resource that can come under pressure.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub enum EvictionSignal {
    /// The `memory.available` signal.
    Memory,
    /// The `nodefs.available` signal.
    Disk,
    /// The `nodefs.inodesFree` signal.
    Inodes,
    /// The `imagefs.available` signal, for the file system of images and writable layers.
    ImageDisk,
    /// The `imagefs.inodesFree` signal.
    ImageInodes,
    /// The `pid.available` signal.
    Pids,
}

impl EvictionSignal {
    /// Returns the name of the resource that the signal measures.
    #[must_use]
    pub fn resource(self) -> &'static str {
        match self {
            Self::Memory => "memory",
            Self::Disk | Self::ImageDisk => "ephemeral-storage",
            Self::Inodes | Self::ImageInodes => "inodes",
            Self::Pids => "pids",
        }
    }

    /// Returns the node condition that the signal sets.
    #[must_use]
    pub fn condition(self) -> &'static str {
        match self {
            Self::Memory => "MemoryPressure",
            Self::Disk | Self::Inodes | Self::ImageDisk | Self::ImageInodes => "DiskPressure",
            Self::Pids => "PIDPressure",
        }
    }

    /// Returns the usage per container, for resources that containers can request.
    fn usage_by_container(self, usage: &PodUsage) -> Option<&BTreeMap<String, i64>> {
        match self {
            Self::Memory => Some(&usage.memory),
            Self::Disk | Self::ImageDisk => Some(&usage.disk),
            Self::Inodes | Self::ImageInodes | Self::Pids => None,
        }
    }

    fn pod_usage(self, usage: &PodUsage) -> i64 {
        match self {
            Self::Memory => usage.memory.values().sum(),
            Self::Disk => usage.disk.values().chain(usage.volumes.values()).sum(),
            Self::ImageDisk => usage.disk.values().sum(),
            Self::Inodes | Self::ImageInodes => usage.inodes,
            Self::Pids => usage.pids,
        }
    }

    /// Formats an amount for an eviction message.
    fn format_amount(self, amount: i64) -> String {
        match self {
            Self::Memory | Self::Disk | Self::ImageDisk => format!("{}Ki", amount / 1024),
            Self::Inodes | Self::ImageInodes | Self::Pids => amount.to_string(),
        }
    }
}

/// Returns whether a pod has an ephemeral storage limit or an emptyDir size limit.
#[must_use]
pub fn has_storage_limit(pod: &Pod) -> bool {
    let Some(spec) = &pod.spec else { return false };
    let empty_dirs = spec.volumes.iter().flatten().filter_map(|v| v.empty_dir.as_ref());
    empty_dirs.into_iter().any(|dir| dir.size_limit.is_some())
        || containers(spec).any(|(_, c)| storage_limit(c).is_some())
}

fn storage_limit(container: &Container) -> Option<Quantity> {
    quantity(container.resources.as_ref()?.limits.as_ref(), "ephemeral-storage")
}

/// Returns the eviction message if a pod exceeds one of its local storage limits.
#[must_use]
pub fn check_storage_limits(pod: &Pod, usage: &PodUsage) -> Option<String> {
    let spec = pod.spec.as_ref()?;
    // Check each emptyDir, then the pod's total, then each container.
    for volume in spec.volumes.iter().flatten() {
        let limit = volume.empty_dir.as_ref().and_then(|dir| dir.size_limit.as_ref());
        let Some(limit) = limit.and_then(|text| Quantity::parse(&text.0).ok()) else { continue };
        let consumed = usage.volumes.get(&volume.name).copied().unwrap_or(0);

        if limit.value() > 0 && consumed > limit.value() {
            let name = &volume.name;
            return Some(format!(
                "Usage of EmptyDir volume {name:?} exceeds the limit \"{limit}\". "
            ));
        }
    }

    let limits: Vec<Option<Quantity>> = spec.containers.iter().map(storage_limit).collect();
    let total = super::resources::effective_amount(spec, |container| {
        storage_limit(container).map_or(0, Quantity::value)
    });

    if total > 0
        && limits.iter().all(Option::is_some)
        && EvictionSignal::Disk.pod_usage(usage) > total
    {
        let total = Quantity::from_int(total);
        return Some(format!(
            "Pod ephemeral local storage usage exceeds the total limit of containers {total}. "
        ));
    }

    spec.containers.iter().zip(limits).find_map(|(container, limit)| {
        let name = &container.name;
        let limit = limit?;
        let is_exceeded = usage.disk.get(name).copied().unwrap_or(0) > limit.value();
        is_exceeded.then(|| {
            format!("Container {name} exceeded its local ephemeral storage limit \"{limit}\". ")
        })
    })
}

/// Selects the pod to evict for a signal and returns it with the eviction message.
///
/// Pods are ranked by whether usage exceeds requests, then by lowest priority, then by usage above
/// requests. Critical pods are never selected.
#[must_use]
pub fn select_victim(
    pods: &[(Pod, PodUsage)],
    signal: EvictionSignal,
    available: i64,
    threshold: i64,
) -> Option<(&Pod, String)> {
    let priority = |pod: &Pod| pod.spec.as_ref().and_then(|spec| spec.priority).unwrap_or(0);
    let overage = |pod: &Pod, usage: &PodUsage| signal.pod_usage(usage) - pod_request(pod, signal);
    let is_evictable =
        |(pod, usage): &&(Pod, PodUsage)| !is_critical(pod) && signal.pod_usage(usage) > 0;

    let (pod, usage) = pods.iter().filter(is_evictable).max_by_key(|(pod, usage)| {
        let overage = overage(pod, usage);
        (overage > 0, std::cmp::Reverse(priority(pod)), overage, uid(pod))
    })?;

    let resource = signal.resource();
    let threshold = Quantity::from_int(threshold);
    let mut message = format!(
        "The node was low on resource: {resource}. Threshold quantity: {threshold}, available: \
         {}. ",
        signal.format_amount(available)
    );

    for container in pod.spec.iter().flat_map(|spec| &spec.containers) {
        let consumed = signal
            .usage_by_container(usage)
            .and_then(|by_container| by_container.get(&container.name))
            .copied()
            .unwrap_or(0);

        let requested = container_request(container, signal);
        if consumed > requested.value() {
            message.push_str(&format!(
                "Container {} was using {}, request is {requested}, has larger consumption of \
                 {resource}. ",
                container.name,
                signal.format_amount(consumed)
            ));
        }
    }

    Some((pod, message))
}

/// Returns whether a pod is critical: it has a system-critical priority or is a static pod.
#[must_use]
pub fn is_critical(pod: &Pod) -> bool {
    pod.spec
        .as_ref()
        .and_then(|spec| spec.priority)
        .is_some_and(|priority| priority >= SYSTEM_CRITICAL_PRIORITY)
        || is_static(pod)
}

/// Returns whether a pod is a static pod or its mirror pod.
#[must_use]
pub fn is_static(pod: &Pod) -> bool {
    let annotation =
        |key: &str| pod.metadata.annotations.as_ref().and_then(|annotations| annotations.get(key));

    // Any user can set annotations. A pod with the mirror annotation is never run, and only a static
    // pod has a hash as its UID: the API server assigns UUIDs.
    let has_hash_uid = !uid(pod).contains('-');
    annotation("kubernetes.io/config.mirror").is_some()
        || (has_hash_uid
            && annotation("kubernetes.io/config.source").is_some_and(|source| source != "api"))
}

fn container_request(container: &Container, signal: EvictionSignal) -> Quantity {
    let requests = container.resources.as_ref().and_then(|r| r.requests.as_ref());
    quantity(requests, signal.resource()).unwrap_or(Quantity::ZERO)
}

fn pod_request(pod: &Pod, signal: EvictionSignal) -> i64 {
    super::resources::pod_request(pod, signal.resource())
}

/// A decision to evict a pod.
pub(crate) struct Eviction {
    pub(crate) uid: String,
    pub(crate) reason: &'static str,
    /// The message for the pod's status and event.
    pub(crate) message: String,
    /// The grace period in seconds. `None` uses the pod's own.
    pub(crate) grace_seconds: Option<i64>,
    /// Whether this is a disruption, rather than caused by the pod itself.
    pub(crate) disrupted: bool,
}

#[cfg(test)]
mod tests {
    use serde_json::{Value, json};

    use super::*;

    fn pod(name: &str, spec: Value) -> Pod {
        let metadata = json!({"name": name, "uid": name});
        client::json::from_value(json!({"metadata": metadata, "spec": spec})).unwrap()
    }

    fn usage_of(memory: i64, disk: i64, volume: i64) -> PodUsage {
        let one = |name: &str, bytes| [(name.to_owned(), bytes)].into();
        let memory = one("c", memory);
        let disk = one("c", disk);
        let volumes = one("v", volume);
        PodUsage { memory, disk, volumes, ..PodUsage::default() }
    }

    #[test]
    fn source_annotation_does_not_make_an_api_pod_critical() {
        let with_uid = |uid: &str| -> Pod {
            let annotations = json!({"kubernetes.io/config.source": "file"});
            let pod = json!({"metadata": {"uid": uid, "annotations": annotations}});
            client::json::from_value(pod).unwrap()
        };

        assert!(!is_critical(&with_uid("0b5c3f0e-6f0e-4d0a-9d55-3c1f6a7e8b90")));
        assert!(is_critical(&with_uid("0b5c3f0e6f0e4d0a9d553c1f6a7e8b90")));
    }

    #[test]
    fn exceeding_storage_limit_causes_eviction() {
        let volumes = json!([{"name": "v", "emptyDir": {"sizeLimit": "1Mi"}}]);
        let resources = json!({"limits": {"ephemeral-storage": "2Mi"}});
        let containers = json!([{"name": "c", "resources": resources}]);
        let pod = pod("p", json!({"containers": containers, "volumes": volumes}));
        assert!(has_storage_limit(&pod));
        assert_eq!(check_storage_limits(&pod, &usage_of(0, 1 << 20, 1 << 20)), None);

        let message = check_storage_limits(&pod, &usage_of(0, 0, 2 << 20)).unwrap();
        assert_eq!(message, "Usage of EmptyDir volume \"v\" exceeds the limit \"1Mi\". ");

        let message = check_storage_limits(&pod, &usage_of(0, 3 << 20, 0)).unwrap();
        assert!(message.ends_with("exceeds the total limit of containers 2097152. "), "{message}");
    }

    #[test]
    fn victim_is_ranked_by_overage_then_priority() {
        let pod_requesting = |name: &str, memory: &str, priority: i32| {
            let resources = json!({"requests": {"memory": memory}});
            let containers = json!([{"name": "c", "resources": resources}]);
            pod(name, json!({"containers": containers, "priority": priority}))
        };

        let mib = |n: i64| usage_of(n << 20, 0, 0);
        let pods = [
            (pod_requesting("modest", "100Mi", 0), mib(90)),
            (pod_requesting("important", "1Mi", 9), mib(900)),
            (pod_requesting("greedy", "10Mi", 0), mib(30)),
            (pod_requesting("system", "1Mi", SYSTEM_CRITICAL_PRIORITY), mib(5000)),
        ];

        let (pod, message) =
            select_victim(&pods, EvictionSignal::Memory, 50 << 20, 100 << 20).unwrap();
        assert_eq!(uid(pod), "greedy");

        let want = "The node was low on resource: memory. Threshold quantity: 104857600, available: \
            51200Ki. Container c was using 30720Ki, request is 10Mi, has larger consumption of memory. ";
        assert_eq!(message, want);

        let pid_usage = |pids| PodUsage { pids, ..PodUsage::default() };
        let pods = [
            (pod_requesting("a", "1Mi", 0), pid_usage(9)),
            (pod_requesting("b", "1Mi", 0), pid_usage(900)),
        ];

        let (pod, message) = select_victim(&pods, EvictionSignal::Pids, 50, 100).unwrap();
        assert_eq!(uid(pod), "b");

        let want = "The node was low on resource: pids. Threshold quantity: 100, available: 50. ";
        assert_eq!(message, want);
    }
}
