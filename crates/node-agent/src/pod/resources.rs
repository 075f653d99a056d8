//! A pod's share of the machine: its QoS class, its containers' limits and its cgroup.

use std::collections::BTreeMap;

use apimachinery::quantity::Quantity;
use k8s_openapi::api::core::v1::{Container, PodSpec, ResourceRequirements};
use k8s_openapi::apimachinery::pkg::api::resource::Quantity as Text;

use super::runtime_config::NodeFacts;
use super::{Role, containers};

const CPU_PERIOD_US: i64 = 100_000;
const CPU_QUOTA_LEAST_US: i64 = 1000;
const PAGE_BYTES: i64 = 4096;
const CPU_SHARES_LEAST: i64 = 2;
const CPU_SHARES_MOST: i64 = 262_144;

/// Limits of one container or pod, as cgroups want them; 0 is none.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Limits {
    /// Accounting period in microseconds.
    pub cpu_period_us: i64,
    /// Processor time per period in microseconds.
    pub cpu_quota_us: i64,
    /// Relative weight.
    pub cpu_shares: i64,
    /// Bytes of memory.
    pub memory_bytes: i64,
    /// Bytes of memory that it was promised.
    pub memory_request_bytes: i64,
    /// How readily the kernel kills it, -1000 to 1000.
    pub oom_score_adj: i64,
    /// The processors that it may run on, as `0-3,7`; empty for all.
    pub cpus: String,
    /// The NUMA nodes that its memory is on, in the same way.
    pub memory_nodes: String,
    /// Bytes in huge pages, by their size as cgroups name it: `2MB`.
    pub huge_pages: Vec<(String, u64)>,
    /// Bytes for files of unified cgroups, by their names.
    pub unified: Vec<(&'static str, i64)>,
}

/// How the kernel treats memory that pods ask for, where cgroups are unified (KEP-2570).
#[derive(Clone, Copy, Debug, Default, PartialEq)]
pub struct MemoryQos {
    /// How far between its request and its limit a container grows before it is slowed down; 0 for no such thing.
    pub throttling: f64,
    /// Whether what is asked for is spared when memory is short.
    pub reserved: bool,
}

impl Limits {
    /// What of them can change while a container runs: processor, a blank, memory.
    #[must_use]
    pub fn text(&self) -> String {
        let Self { cpu_quota_us, cpu_shares, memory_bytes, memory_request_bytes, .. } = self;
        format!("{cpu_quota_us}/{cpu_shares} {memory_bytes}/{memory_request_bytes}")
    }
}

/// How well a pod is treated when the node runs short.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Qos {
    /// Every container has equal requests and limits of cpu and memory.
    Guaranteed,
    /// Something is requested or limited.
    Burstable,
    /// Nothing is.
    BestEffort,
}

impl Qos {
    /// The class as the API words it.
    #[must_use]
    pub fn text(self) -> &'static str {
        match self {
            Self::Guaranteed => "Guaranteed",
            Self::Burstable => "Burstable",
            Self::BestEffort => "BestEffort",
        }
    }
}

/// Amounts by resource.
pub type List = BTreeMap<String, Text>;

/// An amount of a list that is more than nothing.
#[must_use]
pub fn quantity(list: Option<&List>, name: &str) -> Option<Quantity> {
    Quantity::parse(&list?.get(name)?.0).ok().filter(|q| !q.is_zero())
}

fn parts(container: &Container) -> (Option<&List>, Option<&List>) {
    let resources: Option<&ResourceRequirements> = container.resources.as_ref();
    let requests = resources.and_then(|r| r.requests.as_ref());
    (requests, resources.and_then(|r| r.limits.as_ref()))
}

/// What a pod as a whole is given, where it says so itself.
fn of_pod(spec: &PodSpec) -> Option<(Option<&List>, Option<&List>)> {
    let own = spec.resources.as_ref()?;
    let says = |list: Option<&List>| list.is_some_and(|list| !list.is_empty());
    let lists = (own.requests.as_ref(), own.limits.as_ref());
    (says(lists.0) || says(lists.1)).then_some(lists)
}

/// The QoS class of a pod.
#[must_use]
pub fn qos(spec: &PodSpec) -> Qos {
    let (mut any, mut all) = (false, true);
    let each = spec.init_containers.iter().flatten().chain(&spec.containers).map(parts);
    for (requests, limits) in of_pod(spec).map_or_else(|| each.collect(), |own| vec![own]) {
        for name in ["cpu", "memory"] {
            let limit = quantity(limits, name);
            let is_said = requests.is_some_and(|list| list.contains_key(name));
            let request = if is_said { quantity(requests, name) } else { limit };
            any |= limit.is_some() || request.is_some();
            let equal = match (request, limit) {
                (Some(r), Some(l)) => r.milli_value() == l.milli_value(),
                _ => false,
            };
            all &= equal;
        }
    }
    match (any, all) {
        (false, _) => Qos::BestEffort,
        (true, true) => Qos::Guaranteed,
        (true, false) => Qos::Burstable,
    }
}

/// The relative weight for so many thousandths of a processor.
#[must_use]
pub fn cpu_shares(milli: i64) -> i64 {
    (milli.saturating_mul(1024) / 1000).clamp(CPU_SHARES_LEAST, CPU_SHARES_MOST)
}

fn cpu_quota(milli: i64) -> i64 {
    (milli.saturating_mul(CPU_PERIOD_US) / 1000).max(CPU_QUOTA_LEAST_US)
}

fn oom_score_adj(spec: &PodSpec, memory_request: i64, node_memory: i64) -> i64 {
    if spec.priority_class_name.as_deref() == Some("system-node-critical") {
        return -997;
    }
    match qos(spec) {
        Qos::Guaranteed => -997,
        Qos::BestEffort => 1000,
        Qos::Burstable => {
            let share = memory_request.saturating_mul(1000) / node_memory.max(1);
            (1000 - share).clamp(3, 999)
        }
    }
}

/// The limits of one container on a node with so many bytes of memory.
#[must_use]
pub fn limits(spec: &PodSpec, container: &Container, node_memory: i64) -> Limits {
    let (requests, limits) = parts(container);
    // A container without a limit of its own may use what the pod may.
    let whole = of_pod(spec).and_then(|(_, limits)| limits);
    let limit = |name: &str| quantity(limits, name).or_else(|| quantity(whole, name));
    let cpu_limit = limit("cpu").map(Quantity::milli_value);
    let cpu = quantity(requests, "cpu").map(Quantity::milli_value).or(cpu_limit);
    let memory = quantity(requests, "memory").or_else(|| quantity(limits, "memory"));
    let memory = memory.map_or(0, Quantity::value);
    // A sidecar is not the first of its pod to be killed.
    let asked = |c: &Container| quantity(parts(c).0, "memory").map_or(0, Quantity::value);
    let is_sidecar = super::init_role(container) == Role::Sidecar;
    let least = spec.containers.iter().map(asked).min().filter(|_| is_sidecar).unwrap_or(0);
    // What the pod asks for beyond its containers counts for each alike.
    let of_all = quantity(of_pod(spec).and_then(|(requests, _)| requests), "memory");
    let spare = of_all.map_or(0, |all| (all.value() - busiest(spec, asked)).max(0));
    let share = spare / i64::try_from(containers(spec).count().max(1)).unwrap_or(1);
    Limits {
        cpu_period_us: if cpu_limit.is_some() { CPU_PERIOD_US } else { 0 },
        cpu_quota_us: cpu_limit.map_or(0, cpu_quota),
        cpu_shares: cpu_shares(cpu.unwrap_or(0)),
        memory_bytes: limit("memory").map_or(0, Quantity::value),
        memory_request_bytes: memory,
        oom_score_adj: oom_score_adj(spec, memory.max(least).saturating_add(share), node_memory),
        ..Limits::default()
    }
}

/// All that a container is given of a node, but for huge pages.
#[must_use]
pub fn granted(spec: &PodSpec, container: &Container, node: &NodeFacts) -> Limits {
    let mut own = limits(spec, container, node.memory_bytes);
    if node.swap_bytes > 0 {
        let swap = swap(spec, container, node.memory_bytes, node.swap_bytes);
        own.unified.push(("memory.swap.max", swap));
    }
    let (request, limit) = (own.memory_request_bytes, own.memory_bytes);
    if node.memory_qos.reserved && request > 0 {
        own.unified.push((spared(qos(spec)), request));
    }
    let most = if limit > 0 { limit } else { node.allocatable[1] };
    let high = request + ((most - request) as f64 * node.memory_qos.throttling) as i64;
    if high / PAGE_BYTES * PAGE_BYTES > request {
        own.unified.push(("memory.high", high / PAGE_BYTES * PAGE_BYTES));
    }
    own
}

/// The file that tells the kernel to spare memory of such pods.
fn spared(qos: Qos) -> &'static str {
    if qos == Qos::Guaranteed { "memory.min" } else { "memory.low" }
}

/// How much a container may swap on a node with so much memory and swap: by what it asks for of the memory, in pods that are
/// neither Guaranteed nor critical (KEP-2400).
#[must_use]
pub fn swap(spec: &PodSpec, container: &Container, node_memory: i64, node_swap: i64) -> i64 {
    let (requests, limits) = parts(container);
    let (request, limit) = (quantity(requests, "memory"), quantity(limits, "memory"));
    let critical = spec.priority.is_some_and(|priority| priority >= super::eviction::CRITICAL);
    let Some(request) =
        request.filter(|r| qos(spec) == Qos::Burstable && !critical && limit != Some(*r))
    else {
        return 0;
    };
    let share =
        i128::from(request.value()) * i128::from(node_swap) / i128::from(node_memory.max(1));
    i64::try_from(share).unwrap_or(0).min(node_swap)
}

/// A number of bytes in the largest unit that has a whole number of it: `2Mi`.
#[must_use]
pub fn binary(bytes: i64) -> String {
    let (mut number, mut unit) = (bytes, "");
    for next in ["Ki", "Mi", "Gi"] {
        if number == 0 || number % 1024 != 0 {
            break;
        }
        (number, unit) = (number / 1024, next);
    }
    format!("{number}{unit}")
}

/// How much a container may have in huge pages of each of these sizes: nothing that neither it nor its pod asks for.
#[must_use]
pub fn huge_pages(spec: &PodSpec, container: &Container, sizes: &[i64]) -> Vec<(String, u64)> {
    let (own, whole) = (parts(container).1, of_pod(spec).and_then(|(_, limits)| limits));
    let of = |size: &i64| {
        let size = binary(*size);
        let name = format!("hugepages-{size}");
        let limit = quantity(own, &name).or(quantity(whole, &name)).map_or(0, Quantity::value);
        (size.replace('i', "B"), u64::try_from(limit).unwrap_or(0))
    };
    sizes.iter().map(of).collect()
}

/// What a pod needs at its busiest moment of what `own` says of a container: init containers run one by one, beside the
/// sidecars before them.
pub fn busiest(spec: &PodSpec, own: impl Fn(&Container) -> i64) -> i64 {
    let (mut beside, mut apps, mut most) = (0_i64, 0_i64, 0);
    for (role, container) in containers(spec) {
        let own = own(container);
        match role {
            Role::App | Role::Ephemeral => apps = apps.saturating_add(own),
            Role::Init => most = beside.saturating_add(own).max(most),
            Role::Sidecar => {
                beside = beside.saturating_add(own);
                most = beside.max(most);
            }
        }
    }
    most.max(apps.saturating_add(beside))
}

/// What a pod's status says that it has: its overhead, and what it asks for as a whole or else what its containers come to.
#[must_use]
pub fn total(spec: &PodSpec, is_running: bool) -> ResourceRequirements {
    if let Some(own) = &spec.resources {
        return with_overhead(spec, own.clone(), 1);
    }
    let (requests, mut limits) = (sum(spec, |c| parts(c).0), sum(spec, |c| parts(c).1));
    // A running pod shows its cgroup, which has no limit where one container may take any amount.
    limits.retain(|name, _| {
        let mut limited = containers(spec).map(|(_, c)| quantity(parts(c).1, name).is_some());
        if is_running { limited.all(|is| is) } else { limited.any(|is| is) }
    });
    let [requests, limits] = [requests, limits].map(|list| (!list.is_empty()).then_some(list));
    ResourceRequirements { requests, limits, claims: None }
}

/// Adds a pod's overhead to its own resources, or with a `sign` of -1 takes it away again.
#[must_use]
pub fn with_overhead(
    spec: &PodSpec,
    mut own: ResourceRequirements,
    sign: i64,
) -> ResourceRequirements {
    for (name, written) in own.requests.iter_mut().chain(&mut own.limits).flatten() {
        if let (Ok(amount), Some(more)) =
            (Quantity::parse(&written.0), quantity(spec.overhead.as_ref(), name))
        {
            let milli = amount.milli_value().saturating_add(more.milli_value() * sign);
            *written = written_like(written, milli.max(0));
        }
    }
    own
}

/// So many thousandths, in binary units if `other` is.
fn written_like(other: &Text, milli: i64) -> Text {
    let amount = Quantity::of_milli(milli);
    Text(if other.0.ends_with('i') { binary(amount.value()) } else { amount.to_string() })
}

fn sum(spec: &PodSpec, own: fn(&Container) -> Option<&List>) -> List {
    let named = containers(spec).filter_map(|(_, c)| own(c)).chain(&spec.overhead).flatten();
    let sums = named.map(|(name, written)| {
        let milli = |list: Option<&List>| quantity(list, name).map_or(0, Quantity::milli_value);
        let sum = busiest(spec, |c| milli(own(c))).saturating_add(milli(spec.overhead.as_ref()));
        (name.clone(), written_like(written, sum))
    });
    sums.collect()
}

/// The limits of a pod as a whole: its own, or those of its containers together, where all of them have one.
#[must_use]
pub fn pod_limits(spec: &PodSpec) -> Limits {
    let whole = of_pod(spec).unwrap_or_default();
    let value = |name: &str, quantity: Quantity| {
        if name == "cpu" { quantity.milli_value() } else { quantity.value() }
    };
    let overhead =
        |name: &str| quantity(spec.overhead.as_ref(), name).map_or(0, |q| value(name, q));
    let limit = |name: &str| {
        let of = |c: &Container| quantity(parts(c).1, name).map(|q| value(name, q));
        let all = containers(spec).all(|(_, c)| of(c).is_some());
        let sum = || all.then(|| busiest(spec, |c| of(c).unwrap_or(0)));
        let own = quantity(whole.1, name).map(|q| value(name, q));
        own.or_else(sum).map_or(0, |limit| limit.saturating_add(overhead(name)))
    };
    let request = |c: &Container| {
        let (requests, limits) = parts(c);
        quantity(requests, "cpu").or(quantity(limits, "cpu")).map_or(0, Quantity::milli_value)
    };
    let cpu = quantity(whole.0, "cpu").or(quantity(whole.1, "cpu")).map(Quantity::milli_value);
    let cpu = cpu.unwrap_or_else(|| busiest(spec, request)).saturating_add(overhead("cpu"));
    let quota = limit("cpu");
    Limits {
        cpu_period_us: if quota > 0 { CPU_PERIOD_US } else { 0 },
        cpu_quota_us: if quota > 0 { cpu_quota(quota) } else { 0 },
        cpu_shares: cpu_shares(cpu),
        memory_bytes: limit("memory"),
        ..Limits::default()
    }
}

/// The cgroup of a pod below `root`.
#[must_use]
pub fn cgroup(root: &str, spec: &PodSpec, uid: &str) -> String {
    let [guaranteed, burstable, best_effort] = crate::host::cgroup::of_pod(root, uid);
    match qos(spec) {
        Qos::Guaranteed => guaranteed,
        Qos::Burstable => burstable,
        Qos::BestEffort => best_effort,
    }
}

#[cfg(test)]
mod tests {
    use super::*;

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
    fn classes() {
        let both = [("cpu", "1"), ("memory", "1Gi")];
        assert_eq!(qos(&spec(&[], &[])), Qos::BestEffort);
        assert_eq!(qos(&spec(&both, &both)), Qos::Guaranteed);
        assert_eq!(qos(&spec(&[], &both)), Qos::Guaranteed);
        assert_eq!(qos(&spec(&both, &[])), Qos::Burstable);
        assert_eq!(qos(&spec(&[("cpu", "0")], &both)), Qos::Burstable);
        assert_eq!(qos(&spec(&[("cpu", "100m")], &[])), Qos::Burstable);
    }

    #[test]
    fn burstable_containers_swap_by_their_share_of_the_memory() {
        let swap = |requests: &[(&str, &str)], limits: &[(&str, &str)], priority: i32| {
            let spec = PodSpec { priority: Some(priority), ..spec(requests, limits) };
            swap(&spec, &spec.containers[0], 8 << 30, 4 << 30)
        };
        let one = [("memory", "1Gi")];
        assert_eq!(swap(&one, &[], 0), 512 << 20);
        assert_eq!(swap(&one, &[("memory", "2Gi")], 0), 512 << 20);
        assert_eq!(swap(&one, &one, 0), 0);
        assert_eq!(swap(&one, &[], crate::pod::eviction::CRITICAL), 0);
        assert_eq!(swap(&[], &[], 0), 0);
        assert_eq!(swap(&[("memory", "100Gi")], &[], 0), 4 << 30);
    }

    #[test]
    fn the_kernel_spares_what_is_asked_for() {
        let given = |requests: &[(&str, &str)], limits: &[(&str, &str)]| {
            let memory_qos = MemoryQos { throttling: 0.9, reserved: true };
            let node = NodeFacts { memory_qos, allocatable: [0, 8 << 30, 0], ..Default::default() };
            let spec = spec(requests, limits);
            granted(&spec, &spec.containers[0], &node).unified
        };
        let (quarter, whole) = ([("memory", "256Mi")], [("memory", "1Gi")]);
        // KEP-2570 has this example.
        let want = [("memory.low", 256 << 20), ("memory.high", 993_210_368)];
        assert_eq!(given(&quarter, &whole), want);
        let both = [("cpu", "1"), ("memory", "1Gi")];
        assert_eq!(given(&both, &both), [("memory.min", 1 << 30)]);
        assert_eq!(given(&[], &[]), [("memory.high", 7_730_941_132 / 4096 * 4096)]);
        let spec = spec(&quarter, &whole);
        assert!(granted(&spec, &spec.containers[0], &NodeFacts::default()).unified.is_empty());
    }

    #[test]
    fn huge_pages_are_had_only_where_they_are_asked_for() {
        let spec = spec(&[], &[("hugepages-2Mi", "100Mi"), ("memory", "1Gi")]);
        let found = huge_pages(&spec, &spec.containers[0], &[2 << 20, 1 << 30]);
        assert_eq!(found, [("2MB".to_owned(), 100 << 20), ("1GB".to_owned(), 0)]);
        assert_eq!([0, 1000, 64 << 10, 3 << 30].map(binary), ["0", "1000", "64Ki", "3Gi"]);
    }

    #[test]
    fn a_pods_own_resources_go_before_those_of_its_containers() {
        let both = [("cpu", "1"), ("memory", "1Gi")];
        let mut pod = spec(&[], &[("memory", "1Mi")]);
        pod.resources = spec(&both, &both).containers[0].resources.clone();
        assert_eq!(qos(&pod), Qos::Guaranteed);
        let whole = pod_limits(&pod);
        assert_eq!(
            (whole.cpu_quota_us, whole.cpu_shares, whole.memory_bytes),
            (100_000, 1024, 1 << 30)
        );
        let own = limits(&pod, &pod.containers[0], 8 << 30);
        assert_eq!((own.cpu_quota_us, own.cpu_shares, own.memory_bytes), (100_000, 1024, 1 << 20));
    }

    #[test]
    fn limits_of_a_container() {
        let spec =
            spec(&[("cpu", "250m"), ("memory", "1Gi")], &[("cpu", "500m"), ("memory", "2Gi")]);
        let limits = limits(&spec, &spec.containers[0], 8 << 30);
        assert_eq!((limits.cpu_quota_us, limits.cpu_period_us), (50_000, 100_000));
        assert_eq!((limits.cpu_shares, limits.memory_bytes), (256, 2 << 30));
        assert_eq!(limits.oom_score_adj, 875);
        assert_eq!(cgroup("kubepods", &spec, "u"), "/kubepods/burstable/podu");
    }

    #[test]
    fn sidecars_and_what_the_node_needs_are_not_killed_first() {
        let mut spec = spec(&[("memory", "1Gi")], &[]);
        let side = Container { restart_policy: Some("Always".into()), ..Default::default() };
        assert_eq!(limits(&spec, &side, 8 << 30).oom_score_adj, 875);
        spec.priority_class_name = Some("system-node-critical".into());
        assert_eq!(limits(&spec, &side, 8 << 30).oom_score_adj, -997);
    }

    #[test]
    fn a_pod_has_what_its_containers_have_together() {
        let mut pod =
            spec(&[("cpu", "600m"), ("memory", "1Gi")], &[("cpu", "1"), ("memory", "1Gi")]);
        pod.containers
            .extend(spec(&[("cpu", "400m"), ("memory", "1Mi")], &[("cpu", "1")]).containers);
        let want = spec(&[("cpu", "1"), ("memory", "1025Mi")], &[("cpu", "2")]);
        assert_eq!(Some(total(&pod, true)), want.containers[0].resources);
        assert_eq!(total(&pod, false).limits.unwrap()["memory"].0, "1Gi");
        pod.resources = Some(total(&pod, true));
        pod.overhead = Some([("memory".to_owned(), Text("2Mi".into()))].into());
        assert_eq!(total(&pod, true).requests.unwrap()["memory"].0, "1027Mi");
        assert_eq!(Some(with_overhead(&pod, total(&pod, true), -1)), pod.resources);
    }

    #[test]
    fn containers_share_what_only_their_pod_asks_for() {
        let mut pod = spec(&[], &[]);
        pod.resources =
            spec(&[("memory", "1Gi")], &[("hugepages-2Mi", "4Mi")]).containers.remove(0).resources;
        assert_eq!(limits(&pod, &pod.containers[0], 8 << 30).oom_score_adj, 875);
        assert_eq!(huge_pages(&pod, &pod.containers[0], &[2 << 20])[0].1, 4 << 20);
    }
}
