//! Resource calculations for pods: QoS class, container limits, OOM scores and the pod cgroup.
//!
//! Upstream: `pkg/kubelet/qos` and `pkg/kubelet/kuberuntime`.

use std::collections::BTreeMap;

use apimachinery::quantity::Quantity;
use collect_btree::CollectBTree as _;
use component_helpers::pod_resources::{ContainerKind, PodTotal};
use k8s_openapi::api::core::v1::{Container, Pod, PodSpec, ResourceRequirements};
use k8s_openapi::apimachinery::pkg::api::resource::Quantity as Text;

use super::node_info::NodeInfo;
use super::{ContainerType, containers};

const CPU_PERIOD_US: i64 = 100_000;
const MIN_CPU_QUOTA_US: i64 = 1000;
const PAGE_BYTES: i64 = 4096;
const MIN_CPU_SHARES: i64 = 2;
const MAX_CPU_SHARES: i64 = 262_144;

/// The cgroup settings of a container or pod. Zero means unlimited.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct LinuxResources {
    /// The CFS period in microseconds.
    pub cpu_period_us: i64,
    /// The CFS quota per period in microseconds.
    pub cpu_quota_us: i64,
    /// The CPU shares, 1024 per core.
    pub cpu_shares: i64,
    /// The memory limit in bytes.
    pub memory_bytes: i64,
    /// The memory request in bytes.
    pub memory_request_bytes: i64,
    /// The OOM score adjustment, from -1000 to 1000.
    pub oom_score_adj: i64,
    /// The allowed CPUs, such as `0-3,7`. Empty allows all.
    pub cpus: String,
    /// The allowed NUMA nodes, in the same format.
    pub memory_nodes: String,
    /// The huge page limits in bytes, by cgroup page size name such as `2MB`.
    pub huge_pages: Vec<(String, u64)>,
    /// Additional cgroup v2 settings in bytes, by file name.
    pub unified: Vec<(&'static str, i64)>,
}

impl LinuxResources {
    /// Serializes the resizable values: the CPU settings, a space, and the memory settings.
    #[must_use]
    pub fn resize_key(&self) -> String {
        let Self { cpu_quota_us, cpu_shares, memory_bytes, memory_request_bytes, .. } = self;
        format!("{cpu_quota_us}/{cpu_shares} {memory_bytes}/{memory_request_bytes}")
    }
}

/// The quality of service class of a pod.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum QosClass {
    /// Every container has equal requests and limits for CPU and memory.
    Guaranteed,
    /// At least one CPU or memory request or limit is set.
    Burstable,
    /// No CPU or memory request or limit is set.
    BestEffort,
}

impl QosClass {
    /// Returns the API name of the class.
    #[must_use]
    pub fn as_str(self) -> &'static str {
        match self {
            Self::Guaranteed => "Guaranteed",
            Self::Burstable => "Burstable",
            Self::BestEffort => "BestEffort",
        }
    }
}

/// Quantities by resource name.
pub type ResourceList = BTreeMap<String, Text>;

/// Returns the quantity of a resource, or `None` if it is absent, invalid or zero.
#[must_use]
pub fn quantity(list: Option<&ResourceList>, name: &str) -> Option<Quantity> {
    Quantity::parse(&list?.get(name)?.0).ok().filter(|q| !q.is_zero())
}

fn declared_requests(container: &Container) -> Option<&ResourceList> {
    container.resources.as_ref()?.requests.as_ref()
}

fn declared_limits(container: &Container) -> Option<&ResourceList> {
    container.resources.as_ref()?.limits.as_ref()
}

/// The requests and limits that a container or a pod declares.
#[derive(Clone, Copy, Default)]
struct DeclaredResources<'a> {
    requests: Option<&'a ResourceList>,
    limits: Option<&'a ResourceList>,
}

fn declared_resources(container: &Container) -> DeclaredResources<'_> {
    DeclaredResources { requests: declared_requests(container), limits: declared_limits(container) }
}

/// Returns the pod-level requests and limits, if any are set.
fn pod_level_resources(spec: &PodSpec) -> Option<DeclaredResources<'_>> {
    let resources = spec.resources.as_ref()?;
    let requests = resources.requests.as_ref();
    let limits = resources.limits.as_ref();

    let is_set = |list: Option<&ResourceList>| list.is_some_and(|list| !list.is_empty());
    (is_set(requests) || is_set(limits)).then_some(DeclaredResources { requests, limits })
}

/// Returns the QoS class of a pod.
#[must_use]
pub fn qos_class(spec: &PodSpec) -> QosClass {
    let mut any_set = false;
    let mut all_equal = true;
    let per_container =
        spec.init_containers.iter().flatten().chain(&spec.containers).map(declared_resources);

    for DeclaredResources { requests, limits } in pod_level_resources(spec)
        .map_or_else(|| per_container.collect(), |pod_level| vec![pod_level])
    {
        for name in ["cpu", "memory"] {
            let limit = quantity(limits, name);
            let has_request = requests.is_some_and(|list| list.contains_key(name));
            let request = if has_request { quantity(requests, name) } else { limit };
            any_set |= limit.is_some() || request.is_some();

            let equal = match (request, limit) {
                (Some(r), Some(l)) => r.milli_value() == l.milli_value(),
                _ => false,
            };
            all_equal &= equal;
        }
    }

    match (any_set, all_equal) {
        (false, _) => QosClass::BestEffort,
        (true, true) => QosClass::Guaranteed,
        (true, false) => QosClass::Burstable,
    }
}

/// Converts millicores to CPU shares.
#[must_use]
pub fn cpu_shares(milli: i64) -> i64 {
    (milli.saturating_mul(1024) / 1000).clamp(MIN_CPU_SHARES, MAX_CPU_SHARES)
}

fn cpu_quota(milli: i64) -> i64 {
    (milli.saturating_mul(CPU_PERIOD_US) / 1000).max(MIN_CPU_QUOTA_US)
}

/// Returns the OOM score adjustment. A Burstable container is killed later the larger its share of
/// the node's memory is.
fn oom_score_adj(spec: &PodSpec, memory_request: i64, node_memory: i64) -> i64 {
    if spec.priority_class_name.as_deref() == Some("system-node-critical") {
        return -997;
    }

    match qos_class(spec) {
        QosClass::Guaranteed => -997,
        QosClass::BestEffort => 1000,
        QosClass::Burstable => {
            let share = memory_request.saturating_mul(1000) / node_memory.max(1);
            (1000 - share).clamp(3, 999)
        }
    }
}

/// Returns a container's CPU, memory and OOM settings. `node_memory` is the node's capacity in
/// bytes.
#[must_use]
pub fn container_limits(spec: &PodSpec, container: &Container, node_memory: i64) -> LinuxResources {
    let DeclaredResources { requests, limits } = declared_resources(container);

    // A container without its own limit inherits the pod-level limit.
    let pod_level = pod_level_resources(spec).and_then(|pod| pod.limits);
    let limit = |name: &str| quantity(limits, name).or_else(|| quantity(pod_level, name));
    let cpu_limit = limit("cpu").map(Quantity::milli_value);
    let cpu = quantity(requests, "cpu").map(Quantity::milli_value).or(cpu_limit);
    let memory = quantity(requests, "memory").or_else(|| quantity(limits, "memory"));
    let memory = memory.map_or(0, Quantity::value);

    // A sidecar must not be OOM-killed before the regular containers.
    let memory_request =
        |c: &Container| quantity(declared_requests(c), "memory").map_or(0, Quantity::value);
    let is_sidecar = super::init_container_type(container) == ContainerType::Sidecar;
    let min_app_request =
        spec.containers.iter().map(memory_request).min().filter(|_| is_sidecar).unwrap_or(0);

    // Pod-level requests beyond those of the containers are split evenly among them.
    let pod_request = quantity(pod_level_resources(spec).and_then(|pod| pod.requests), "memory");
    let unclaimed_bytes = pod_request
        .map_or(0, |total| (total.value() - effective_amount(spec, memory_request)).max(0));
    let share = unclaimed_bytes / i64::try_from(containers(spec).count().max(1)).unwrap_or(1);

    LinuxResources {
        cpu_period_us: if cpu_limit.is_some() { CPU_PERIOD_US } else { 0 },
        cpu_quota_us: cpu_limit.map_or(0, cpu_quota),
        cpu_shares: cpu_shares(cpu.unwrap_or(0)),
        memory_bytes: limit("memory").map_or(0, Quantity::value),
        memory_request_bytes: memory,
        oom_score_adj: oom_score_adj(
            spec,
            memory.max(min_app_request).saturating_add(share),
            node_memory,
        ),
        ..LinuxResources::default()
    }
}

/// Returns `container_limits` together with the swap and memory QoS settings. Huge pages are not
/// included.
#[must_use]
pub fn linux_resources(spec: &PodSpec, container: &Container, node: &NodeInfo) -> LinuxResources {
    let mut result = container_limits(spec, container, node.memory_bytes);
    if node.swap_bytes > 0 {
        let swap = swap_limit(spec, container, node.memory_bytes, node.swap_bytes);
        result.unified.push(("memory.swap.max", swap));
    }

    let request = result.memory_request_bytes;
    let limit = result.memory_bytes;
    if node.memory_qos.protect_requests && request > 0 {
        result.unified.push((protection_file(qos_class(spec)), request));
    }

    // Throttle between the request and the limit, rounded down to a page.
    let ceiling = if limit > 0 { limit } else { node.allocatable[1] };
    let high = request + ((ceiling - request) as f64 * node.memory_qos.throttling_factor) as i64;
    if high / PAGE_BYTES * PAGE_BYTES > request {
        result.unified.push(("memory.high", high / PAGE_BYTES * PAGE_BYTES));
    }

    result
}

/// Returns the cgroup file that protects the memory request for a QoS class.
fn protection_file(qos: QosClass) -> &'static str {
    if qos == QosClass::Guaranteed { "memory.min" } else { "memory.low" }
}

/// Returns a container's swap limit under `LimitedSwap` (KEP-2400). It is proportional to the
/// memory request, and zero unless the pod is Burstable and not critical.
#[must_use]
pub fn swap_limit(spec: &PodSpec, container: &Container, node_memory: i64, node_swap: i64) -> i64 {
    let DeclaredResources { requests, limits } = declared_resources(container);
    let request = quantity(requests, "memory");
    let limit = quantity(limits, "memory");
    let critical = spec.priority.is_some_and(|priority| priority >= SYSTEM_CRITICAL_PRIORITY);
    let Some(request) = request
        .filter(|r| qos_class(spec) == QosClass::Burstable && !critical && limit != Some(*r))
    else {
        return 0;
    };

    let share =
        i128::from(request.value()) * i128::from(node_swap) / i128::from(node_memory.max(1));
    i64::try_from(share).unwrap_or(0).min(node_swap)
}

/// Formats bytes with the largest binary unit that divides them, such as `2Mi`.
#[must_use]
pub fn format_binary_quantity(bytes: i64) -> String {
    let mut number = bytes;
    let mut unit = "";
    for larger_unit in ["Ki", "Mi", "Gi"] {
        if number == 0 || number % 1024 != 0 {
            break;
        }
        (number, unit) = (number / 1024, larger_unit);
    }

    format!("{number}{unit}")
}

/// Returns a container's limit for each huge page size. It is zero unless the container or pod sets
/// one.
#[must_use]
pub fn huge_page_limits(
    spec: &PodSpec,
    container: &Container,
    sizes: &[i64],
) -> Vec<(String, u64)> {
    let container_level = declared_limits(container);
    let pod_level = pod_level_resources(spec).and_then(|pod| pod.limits);
    let limit_for = |size: &i64| {
        let size = format_binary_quantity(*size);
        let name = format!("hugepages-{size}");
        let limit = quantity(container_level, &name)
            .or(quantity(pod_level, &name))
            .map_or(0, Quantity::value);

        (size.replace('i', "B"), u64::try_from(limit).unwrap_or(0))
    };
    sizes.iter().map(limit_for).collect()
}

/// Returns the peak of a per-container amount over the pod's lifetime. Init containers run one at a
/// time, alongside the sidecars that precede them.
pub fn effective_amount(spec: &PodSpec, amount: impl Fn(&Container) -> i64) -> i64 {
    accumulate_containers(spec, amount).total()
}

/// Adds up a per-container amount, without pod-level resources or overhead.
pub(super) fn accumulate_containers(
    spec: &PodSpec,
    amount: impl Fn(&Container) -> i64,
) -> PodTotal<i64> {
    let mut total = PodTotal::default();
    for (container_type, container) in containers(spec) {
        let kind = match container_type {
            ContainerType::App | ContainerType::Ephemeral => ContainerKind::App,
            ContainerType::Init => ContainerKind::Init,
            ContainerType::Sidecar => ContainerKind::Sidecar,
        };
        total.add_container(kind, amount(container));
    }

    total
}

/// Returns the resources for the pod status: the pod-level resources or the sum over the
/// containers, plus overhead.
#[must_use]
pub fn status_resources(spec: &PodSpec, is_running: bool) -> ResourceRequirements {
    if let Some(resources) = &spec.resources {
        return with_overhead(spec, resources.clone(), 1);
    }

    let requests = sum_resources(spec, declared_requests);
    let mut limits = sum_resources(spec, declared_limits);

    // A running pod reports its cgroup, which is unlimited if any container is.
    limits.retain(|name, _| {
        let mut limited =
            containers(spec).map(|(_, c)| quantity(declared_limits(c), name).is_some());
        if is_running {
            limited.all(|has_limit| has_limit)
        } else {
            limited.any(|has_limit| has_limit)
        }
    });

    let [requests, limits] = [requests, limits].map(|list| (!list.is_empty()).then_some(list));
    ResourceRequirements { requests, limits, claims: None }
}

/// Adds the pod overhead to `resources`, or subtracts it if `sign` is -1.
#[must_use]
pub fn with_overhead(
    spec: &PodSpec,
    mut resources: ResourceRequirements,
    sign: i64,
) -> ResourceRequirements {
    for (name, text) in resources.requests.iter_mut().chain(&mut resources.limits).flatten() {
        if let (Ok(amount), Some(overhead)) =
            (Quantity::parse(&text.0), quantity(spec.overhead.as_ref(), name))
        {
            let milli = amount.milli_value().saturating_add(overhead.milli_value() * sign);
            *text = format_like(text, milli.max(0));
        }
    }

    resources
}

/// Formats an amount given in thousandths, using binary units if `other` does.
fn format_like(other: &Text, milli: i64) -> Text {
    let amount = Quantity::from_milli(milli);
    Text(if other.0.ends_with('i') {
        format_binary_quantity(amount.value())
    } else {
        amount.to_string()
    })
}

/// Sums the requests or limits that `list_of` selects over all containers, plus the pod overhead.
fn sum_resources(spec: &PodSpec, list_of: fn(&Container) -> Option<&ResourceList>) -> ResourceList {
    let entries = containers(spec).filter_map(|(_, c)| list_of(c)).chain(&spec.overhead).flatten();
    let sums = entries.map(|(name, text)| {
        let milli =
            |list: Option<&ResourceList>| quantity(list, name).map_or(0, Quantity::milli_value);
        let sum = effective_amount(spec, |c| milli(list_of(c)))
            .saturating_add(milli(spec.overhead.as_ref()));
        (name.clone(), format_like(text, sum))
    });
    sums.collect_map()
}

/// Returns the limits of the pod cgroup: the pod-level limits, or the sum over the containers if
/// all of them have one.
#[must_use]
pub fn pod_limits(spec: &PodSpec) -> LinuxResources {
    let pod_level = pod_level_resources(spec).unwrap_or_default();
    let value = |name: &str, quantity: Quantity| {
        if name == "cpu" { quantity.milli_value() } else { quantity.value() }
    };
    let overhead =
        |name: &str| quantity(spec.overhead.as_ref(), name).map_or(0, |q| value(name, q));

    let limit = |name: &str| {
        let limit_for = |c: &Container| quantity(declared_limits(c), name).map(|q| value(name, q));
        let all_limited = containers(spec).all(|(_, c)| limit_for(c).is_some());
        let sum = || all_limited.then(|| effective_amount(spec, |c| limit_for(c).unwrap_or(0)));
        let pod_limit = quantity(pod_level.limits, name).map(|q| value(name, q));

        pod_limit.or_else(sum).map_or(0, |limit| limit.saturating_add(overhead(name)))
    };

    let request = |c: &Container| {
        let DeclaredResources { requests, limits } = declared_resources(c);
        quantity(requests, "cpu").or(quantity(limits, "cpu")).map_or(0, Quantity::milli_value)
    };

    let cpu = quantity(pod_level.requests, "cpu")
        .or(quantity(pod_level.limits, "cpu"))
        .map(Quantity::milli_value);
    let cpu =
        cpu.unwrap_or_else(|| effective_amount(spec, request)).saturating_add(overhead("cpu"));
    let quota = limit("cpu");

    LinuxResources {
        cpu_period_us: if quota > 0 { CPU_PERIOD_US } else { 0 },
        cpu_quota_us: if quota > 0 { cpu_quota(quota) } else { 0 },
        cpu_shares: cpu_shares(cpu),
        memory_bytes: limit("memory"),
        ..LinuxResources::default()
    }
}

/// Returns the path of a pod's cgroup below `root`.
#[must_use]
pub fn pod_cgroup_path(root: &str, spec: &PodSpec, uid: &str) -> String {
    let [guaranteed, burstable, best_effort] = crate::host::cgroup::pod_cgroup_paths(root, uid);
    match qos_class(spec) {
        QosClass::Guaranteed => guaranteed,
        QosClass::Burstable => burstable,
        QosClass::BestEffort => best_effort,
    }
}

/// The lowest priority of system-critical pods. Upstream: `SystemCriticalPriority`.
pub(super) const SYSTEM_CRITICAL_PRIORITY: i32 = 2_000_000_000;

pub(super) fn amount_of(list: Option<&ResourceList>, name: &str) -> i64 {
    let quantity = quantity(list, name).unwrap_or(Quantity::ZERO);
    if name == "cpu" { quantity.milli_value() } else { quantity.value() }
}

/// Returns the pod's effective request for one resource, including overhead. CPU is in millicores.
#[must_use]
pub fn pod_request(pod: &Pod, resource: &str) -> i64 {
    if resource == "pods" {
        return 1;
    }

    let Some(spec) = &pod.spec else { return 0 };
    let amounts =
        |r: Option<&ResourceRequirements>| amount_of(r.and_then(|r| r.requests.as_ref()), resource);

    let mut total = accumulate_containers(spec, |container| amounts(container.resources.as_ref()));
    let pod_level = amounts(spec.resources.as_ref());
    if pod_level != 0 {
        total.set_pod_level(pod_level);
    }
    total.set_overhead(amount_of(spec.overhead.as_ref(), resource));

    total.total()
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::pod::node_info::MemoryQos;

    fn spec(requests: &[(&str, &str)], limits: &[(&str, &str)]) -> PodSpec {
        let list = |pairs: &[(&str, &str)]| {
            Some(pairs.iter().map(|(k, v)| ((*k).to_owned(), Text((*v).to_owned()))).collect())
        };

        let resources = ResourceRequirements {
            requests: list(requests),
            limits: list(limits),
            ..Default::default()
        };

        let container = Container { resources: Some(resources), ..Default::default() };
        PodSpec { containers: vec![container], ..Default::default() }
    }

    #[test]
    fn qos_class_follows_requests_and_limits() {
        let both = [("cpu", "1"), ("memory", "1Gi")];
        assert_eq!(qos_class(&spec(&[], &[])), QosClass::BestEffort);
        assert_eq!(qos_class(&spec(&both, &both)), QosClass::Guaranteed);
        assert_eq!(qos_class(&spec(&[], &both)), QosClass::Guaranteed);
        assert_eq!(qos_class(&spec(&both, &[])), QosClass::Burstable);
        assert_eq!(qos_class(&spec(&[("cpu", "0")], &both)), QosClass::Burstable);
        assert_eq!(qos_class(&spec(&[("cpu", "100m")], &[])), QosClass::Burstable);
    }

    #[test]
    fn swap_limit_is_proportional_to_memory_request() {
        let swap = |requests: &[(&str, &str)], limits: &[(&str, &str)], priority: i32| {
            let spec = PodSpec { priority: Some(priority), ..spec(requests, limits) };
            swap_limit(&spec, &spec.containers[0], 8 << 30, 4 << 30)
        };

        let one = [("memory", "1Gi")];
        assert_eq!(swap(&one, &[], 0), 512 << 20);
        assert_eq!(swap(&one, &[("memory", "2Gi")], 0), 512 << 20);
        assert_eq!(swap(&one, &one, 0), 0);
        assert_eq!(swap(&one, &[], SYSTEM_CRITICAL_PRIORITY), 0);
        assert_eq!(swap(&[], &[], 0), 0);
        assert_eq!(swap(&[("memory", "100Gi")], &[], 0), 4 << 30);
    }

    #[test]
    fn memory_qos_sets_protection_and_throttling() {
        let unified_for = |requests: &[(&str, &str)], limits: &[(&str, &str)]| {
            let memory_qos = MemoryQos { throttling_factor: 0.9, protect_requests: true };
            let node = NodeInfo { memory_qos, allocatable: [0, 8 << 30, 0], ..Default::default() };
            let spec = spec(requests, limits);
            linux_resources(&spec, &spec.containers[0], &node).unified
        };

        let quarter = [("memory", "256Mi")];
        let pod_level = [("memory", "1Gi")];

        // This example is from KEP-2570.
        let want = [("memory.low", 256 << 20), ("memory.high", 993_210_368)];
        assert_eq!(unified_for(&quarter, &pod_level), want);

        let both = [("cpu", "1"), ("memory", "1Gi")];
        assert_eq!(unified_for(&both, &both), [("memory.min", 1 << 30)]);
        assert_eq!(unified_for(&[], &[]), [("memory.high", 7_730_941_132 / 4096 * 4096)]);

        let spec = spec(&quarter, &pod_level);
        assert!(
            linux_resources(&spec, &spec.containers[0], &NodeInfo::default()).unified.is_empty()
        );
    }

    #[test]
    fn huge_page_limit_is_zero_unless_requested() {
        let spec = spec(&[], &[("hugepages-2Mi", "100Mi"), ("memory", "1Gi")]);
        let found = huge_page_limits(&spec, &spec.containers[0], &[2 << 20, 1 << 30]);
        assert_eq!(found, [("2MB".to_owned(), 100 << 20), ("1GB".to_owned(), 0)]);

        assert_eq!(
            [0, 1000, 64 << 10, 3 << 30].map(format_binary_quantity),
            ["0", "1000", "64Ki", "3Gi"]
        );
    }

    #[test]
    fn pod_level_resources_take_precedence() {
        let both = [("cpu", "1"), ("memory", "1Gi")];
        let mut pod = spec(&[], &[("memory", "1Mi")]);
        pod.resources = spec(&both, &both).containers[0].resources.clone();
        assert_eq!(qos_class(&pod), QosClass::Guaranteed);

        let pod_level = pod_limits(&pod);
        assert_eq!(
            (pod_level.cpu_quota_us, pod_level.cpu_shares, pod_level.memory_bytes),
            (100_000, 1024, 1 << 30)
        );

        let container = container_limits(&pod, &pod.containers[0], 8 << 30);
        assert_eq!(
            (container.cpu_quota_us, container.cpu_shares, container.memory_bytes),
            (100_000, 1024, 1 << 20)
        );
    }

    #[test]
    fn container_limits_map_to_cgroup_settings() {
        let spec =
            spec(&[("cpu", "250m"), ("memory", "1Gi")], &[("cpu", "500m"), ("memory", "2Gi")]);
        let limits = container_limits(&spec, &spec.containers[0], 8 << 30);
        assert_eq!((limits.cpu_quota_us, limits.cpu_period_us), (50_000, 100_000));
        assert_eq!((limits.cpu_shares, limits.memory_bytes), (256, 2 << 30));
        assert_eq!(limits.oom_score_adj, 875);
        assert_eq!(pod_cgroup_path("kubepods", &spec, "u"), "/kubepods/burstable/podu");
    }

    #[test]
    fn sidecars_and_node_critical_pods_get_lower_oom_score() {
        let mut spec = spec(&[("memory", "1Gi")], &[]);
        let side = Container { restart_policy: Some("Always".into()), ..Default::default() };
        assert_eq!(container_limits(&spec, &side, 8 << 30).oom_score_adj, 875);
        spec.priority_class_name = Some("system-node-critical".into());
        assert_eq!(container_limits(&spec, &side, 8 << 30).oom_score_adj, -997);
    }

    #[test]
    fn status_resources_sum_containers() {
        let mut pod =
            spec(&[("cpu", "600m"), ("memory", "1Gi")], &[("cpu", "1"), ("memory", "1Gi")]);
        pod.containers
            .extend(spec(&[("cpu", "400m"), ("memory", "1Mi")], &[("cpu", "1")]).containers);

        let want = spec(&[("cpu", "1"), ("memory", "1025Mi")], &[("cpu", "2")]);
        assert_eq!(Some(status_resources(&pod, true)), want.containers[0].resources);
        assert_eq!(status_resources(&pod, false).limits.unwrap()["memory"].0, "1Gi");
        pod.resources = Some(status_resources(&pod, true));
        pod.overhead = Some([("memory".to_owned(), Text("2Mi".into()))].into());
        assert_eq!(status_resources(&pod, true).requests.unwrap()["memory"].0, "1027Mi");
        assert_eq!(Some(with_overhead(&pod, status_resources(&pod, true), -1)), pod.resources);
    }

    #[test]
    fn containers_inherit_pod_level_resources() {
        let mut pod = spec(&[], &[]);
        pod.resources =
            spec(&[("memory", "1Gi")], &[("hugepages-2Mi", "4Mi")]).containers.remove(0).resources;
        assert_eq!(container_limits(&pod, &pod.containers[0], 8 << 30).oom_score_adj, 875);
        assert_eq!(huge_page_limits(&pod, &pod.containers[0], &[2 << 20])[0].1, 4 << 20);
    }
}
