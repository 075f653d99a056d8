//! Pod admission on the node, and admission of in-place resizes.
//!
//! This repeats the scheduler's checks, because pods that set `spec.nodeName` bypass the scheduler.
//!
//! Upstream: `pkg/kubelet/lifecycle`.

use std::cmp::Reverse;
use std::sync::Arc;

use apimachinery::quantity::Quantity;
use client::scheduling_helpers::{
    HostPort, host_ports_conflict, matches_node_selector_and_affinity, tolerates,
};
use k8s_openapi::api::core::v1::{
    AppArmorProfile, Container, ContainerStatus, Node, Pod, PodCondition, PodSpec,
    ResourceRequirements, Taint,
};

use super::eviction::{EvictionSignal, is_critical, is_static};
use super::node_info::{NodeInfo, ResourceAmounts};
use super::resources::{QosClass, amount_of, pod_request, qos_class, quantity};
use super::runtime_config::has_strict_groups_policy;
use super::{ContainerType, containers, host_network, uid};

/// The standard resources, in the order of `ResourceAmounts`.
const STANDARD_RESOURCES: [&str; 3] = ["cpu", "memory", "ephemeral-storage"];

/// The safe sysctls, each with the Linux namespace that isolates it.
const SAFE_SYSCTLS: &[(&str, &str)] = &[
    ("kernel.shm_rmid_forced", "IPC"),
    ("net.ipv4.ip_local_port_range", "Net"),
    ("net.ipv4.tcp_syncookies", "Net"),
    ("net.ipv4.ping_group_range", "Net"),
    ("net.ipv4.ip_unprivileged_port_start", "Net"),
    ("net.ipv4.ip_local_reserved_ports", "Net"),
    ("net.ipv4.tcp_keepalive_time", "Net"),
    ("net.ipv4.tcp_fin_timeout", "Net"),
    ("net.ipv4.tcp_keepalive_intvl", "Net"),
    ("net.ipv4.tcp_keepalive_probes", "Net"),
    ("net.ipv4.tcp_rmem", "Net"),
    ("net.ipv4.tcp_wmem", "Net"),
];

/// The Linux namespace of other sysctls, by name prefix.
const SYSCTL_NAMESPACES: &[(&str, &str)] = &[
    ("kernel.shm", "IPC"),
    ("kernel.msg", "IPC"),
    ("kernel.sem", "IPC"),
    ("fs.mqueue.", "IPC"),
    ("net.", "Net"),
];

/// Why a pod or resize is rejected. Upstream: `PodAdmitResult`.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
#[error("{reason}: {message}")]
pub struct AdmitError {
    /// The reason for the pod's status and event, such as `OutOfcpu`.
    pub reason: String,
    /// The human-readable message.
    pub message: String,
}

impl AdmitError {
    /// Creates a rejection.
    pub fn new(reason: impl Into<String>, message: impl Into<String>) -> Self {
        Self { reason: reason.into(), message: message.into() }
    }

    /// Creates a rejection with the reason `UnexpectedAdmissionError`.
    pub fn unexpected(message: impl Into<String>) -> Self {
        Self::new("UnexpectedAdmissionError", message)
    }
}

/// Checks whether a new pod may start while the node is under resource pressure.
///
/// # Errors
/// The reason and message for the pod's status.
pub fn admit_under_pressure(pod: &Pod, pressure: &[EvictionSignal]) -> Result<(), AdmitError> {
    let mut conditions: Vec<&str> = pressure.iter().map(|pressure| pressure.condition()).collect();
    conditions.dedup();

    let spec = pod.spec.clone().unwrap_or_default();
    let taint = Taint {
        key: "node.kubernetes.io/memory-pressure".to_owned(),
        effect: "NoSchedule".to_owned(),
        ..Taint::default()
    };

    // Under memory pressure alone, reject only BestEffort pods, which would be evicted first.
    let only_memory = conditions == [EvictionSignal::Memory.condition()]
        && (qos_class(&spec) != QosClass::BestEffort
            || tolerates(spec.tolerations.as_deref().unwrap_or_default(), &taint));

    if conditions.is_empty() || only_memory || is_critical(pod) {
        return Ok(());
    }

    let message = format!("The node had condition: [{}]. ", conditions.join(" "));
    Err(AdmitError::new("Evicted", message))
}

/// Checks whether a new pod can run on the node alongside `others`.
///
/// # Errors
/// The reason and message for the pod's status.
pub fn admit(
    pod: &Pod,
    others: &[Arc<Pod>],
    node_object: Option<&Node>,
    node: &NodeInfo,
) -> Result<(), AdmitError> {
    check_predicates(pod, node_object, node)?;
    if let Some(shortage) = insufficient_resources(pod, others, node_object, node).first() {
        return Err(AdmitError::new(format!("OutOf{}", shortage.resource), shortage.to_message()));
    }

    let active_pods = others.iter().filter(|other| uid(other) != uid(pod) && is_active(other));
    let used: Vec<HostPort> = active_pods.flat_map(|other| host_ports(other)).collect();
    if host_ports_conflict(&host_ports(pod), &used) {
        let message = "node(s) didn't have free ports for the requested pod ports";
        return Err(predicate_error("NodePorts", message));
    }

    Ok(())
}

/// Runs the admission checks that do not depend on other pods: OS, security features, node affinity
/// and taints.
///
/// # Errors
/// The reason and message for the pod's status.
pub fn check_predicates(
    pod: &Pod,
    node_object: Option<&Node>,
    node: &NodeInfo,
) -> Result<(), AdmitError> {
    let Some(spec) = &pod.spec else { return Ok(()) };
    let reject = |reason: &str, message: &str| Err(AdmitError::new(reason, message));
    if spec.os.as_ref().is_some_and(|os| os.name != "linux") {
        let text = "Failed to admit pod as the OS field doesn't match node OS";
        return reject("PodOSNotSupported", text);
    }

    let context = spec.security_context.as_ref();
    let features =
        node_object.and_then(|node_object| node_object.status.as_ref()?.features.as_ref());
    let strict = features.and_then(|features| features.supplemental_groups_policy);

    if has_strict_groups_policy(context) && strict != Some(true) {
        let text = "SupplementalGroupsPolicy=Strict is not supported in this node";
        return reject("SupplementalGroupsPolicyNotSupported", text);
    }

    if let Some(problem) = forbidden_sysctl(pod, spec, node) {
        return reject("SysctlForbidden", &format!("forbidden sysctl: {problem}"));
    }
    if !node.apparmor && requires_apparmor(spec) {
        return reject("AppArmor", "Cannot enforce AppArmor: AppArmor is not enabled on the host");
    }

    let Some(node_object) = node_object else { return Ok(()) };
    if !matches_node_selector_and_affinity(spec, node_object) {
        let text = "node(s) didn't match Pod's node affinity/selector";
        return Err(predicate_error("NodeAffinity", text));
    }

    let taints =
        node_object.spec.as_ref().and_then(|spec| spec.taints.as_deref()).unwrap_or_default();
    let tolerations = spec.tolerations.as_deref().unwrap_or_default();
    let is_untolerated =
        |taint: &&Taint| taint.effect == "NoExecute" && !tolerates(tolerations, taint);

    if !is_static(pod) && taints.iter().any(|taint| is_untolerated(&taint)) {
        let text = "node(s) had taints that the pod didn't tolerate";
        return Err(predicate_error("TaintToleration", text));
    }

    Ok(())
}

/// Returns whether the pod or any container requests an AppArmor profile other than `Unconfined`.
fn requires_apparmor(spec: &PodSpec) -> bool {
    let pod_level = spec.security_context.as_ref().and_then(|c| c.app_armor_profile.as_ref());
    let configured = |c: &Container| c.security_context.as_ref()?.app_armor_profile.clone();
    let confines = |profile: &AppArmorProfile| profile.type_ != "Unconfined";
    pod_level.is_some_and(confines)
        || containers(spec)
            .any(|(_, c)| configured(c).is_some_and(|configured| confines(&configured)))
}

fn predicate_error(name: &str, message: &str) -> AdmitError {
    AdmitError::new(name, format!("Predicate {name} failed: {message}"))
}

/// Returns the host ports that a pod uses.
fn host_ports(pod: &Pod) -> Vec<HostPort> {
    let running = pod
        .spec
        .iter()
        .flat_map(containers)
        .filter(|(container_type, _)| *container_type != ContainerType::Init);
    let ports = running.flat_map(|(_, c)| c.ports.iter().flatten()).filter_map(|port| {
        let number = port.host_port.filter(|number| *number > 0)?;
        let address = port.host_ip.clone().filter(|ip| ip != "0.0.0.0");
        let protocol = port.protocol.clone().unwrap_or_else(|| "TCP".to_owned());
        Some((address.unwrap_or_default(), protocol, number))
    });
    ports.collect()
}

/// Returns `others` as they will be after the resizes that come before that of `pod` and fit.
///
/// Each pod's worker asks on its own, so this keeps two resizes from taking the same free resources.
fn with_earlier_resizes(pod: &Pod, others: &[Arc<Pod>], node: &NodeInfo) -> Vec<Arc<Pod>> {
    let mut earlier: Vec<&Arc<Pod>> = others
        .iter()
        .filter(|other| wants_to_grow(other) && resize_order(other) < resize_order(pod))
        .collect();
    earlier.sort_by(|a, b| resize_order(a).cmp(&resize_order(b)));

    let mut pods = others.to_vec();
    pods.push(Arc::new(pod.clone()));
    for candidate in earlier {
        if insufficient_resources(candidate, &pods, None, node).is_empty() {
            // Without a status, a pod counts with the requests of its spec.
            pods.retain(|other| uid(other) != uid(candidate));
            pods.push(Arc::new(Pod { status: None, ..Pod::clone(candidate) }));
        }
    }

    pods
}

/// Returns whether the pod has a feasible resize that raises one of its requests.
fn wants_to_grow(pod: &Pod) -> bool {
    let Some(allocated) = with_allocated_resources(pod) else { return false };
    let rejection =
        find_condition(pod, "PodResizePending").and_then(|condition| condition.reason.as_deref());

    rejection != Some("Infeasible")
        && pod.metadata.deletion_timestamp.is_none()
        && STANDARD_RESOURCES
            .iter()
            .any(|resource| pod_request(pod, resource) > pod_request(&allocated, resource))
}

/// Returns the key by which resizes are admitted: those in progress, then by priority, Guaranteed
/// pods first, and then those that have waited longest (KEP-1287).
fn resize_order(pod: &Pod) -> impl Ord + '_ {
    let pending = find_condition(pod, "PodResizePending");
    let is_admitted = pending.is_none() && find_condition(pod, "PodResizeInProgress").is_some();
    let priority = pod.spec.as_ref().and_then(|spec| spec.priority).unwrap_or(0);
    let is_guaranteed = pod.spec.as_ref().map(qos_class) == Some(QosClass::Guaranteed);
    let since =
        pending.and_then(|condition| condition.last_transition_time.as_ref()).map(|time| time.0);

    (!is_admitted, Reverse(priority), !is_guaranteed, since.is_none(), since, uid(pod))
}

fn find_condition<'a>(pod: &'a Pod, type_: &str) -> Option<&'a PodCondition> {
    pod.status.as_ref()?.conditions.as_ref()?.iter().find(|condition| condition.type_ == type_)
}

/// Checks whether a running pod can be resized to its current requests.
///
/// # Errors
/// `Infeasible` if the requests exceed the node's capacity, or `Deferred` if other pods are using
/// the resources.
pub fn admit_resize(pod: &Pod, others: &[Arc<Pod>], node: &NodeInfo) -> Result<(), AdmitError> {
    let others = with_earlier_resizes(pod, others, node);
    let Some(shortage) = insufficient_resources(pod, &others, None, node).into_iter().next() else {
        return Ok(());
    };
    if shortage.requested <= shortage.capacity {
        return Err(AdmitError::new("Deferred", shortage.to_message()));
    }

    let InsufficientResource { resource, requested, capacity, .. } = shortage;
    let message = format!(
        "Node didn't have enough capacity: {resource}, requested: {requested}, capacity: {capacity}"
    );

    Err(AdmitError::new("Infeasible", message))
}

/// A resource of which the node has too little left for a pod. Upstream:
/// `InsufficientResourceError`.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct InsufficientResource {
    /// The resource name.
    pub resource: String,
    requested: i64,
    used: i64,
    capacity: i64,
}

impl InsufficientResource {
    /// Returns the amount by which the request exceeds what is free.
    #[must_use]
    pub fn missing(&self) -> i64 {
        self.requested.saturating_add(self.used) - self.capacity
    }

    fn to_message(&self) -> String {
        let Self { resource, requested, used, capacity } = self;
        format!(
            "Node didn't have enough resource: {resource}, requested: {requested}, used: {used}, \
             capacity: {capacity}"
        )
    }
}

/// Returns the resources for which the pod's requests do not fit alongside `others`.
#[must_use]
pub fn insufficient_resources(
    pod: &Pod,
    others: &[Arc<Pod>],
    node_object: Option<&Node>,
    node: &NodeInfo,
) -> Vec<InsufficientResource> {
    let others = others.iter().filter(|other| uid(other) != uid(pod) && is_active(other));
    let others: Vec<Arc<Pod>> = others
        .map(|other| with_allocated_resources(other).map_or_else(|| other.clone(), Arc::new))
        .collect();
    let pod_slots = (node.max_pods > 0).then_some(("pods", node.max_pods));
    let mut capacities: Vec<(&str, i64)> = pod_slots.into_iter().collect();

    capacities.extend(STANDARD_RESOURCES.into_iter().zip(node.allocatable));
    let allocatable =
        node_object.and_then(|node_object| node_object.status.as_ref()?.allocatable.as_ref());
    for name in allocatable.into_iter().flat_map(|list| list.keys()) {
        let amount = quantity(allocatable, name).map_or(0, Quantity::value);

        // An extended resource that the node lacks may be cluster-level or backed by a
        // ResourceClaim.
        if name.starts_with("hugepages-") || (name.contains('/') && amount > 0) {
            capacities.push((name.as_str(), amount));
        }
    }

    let usage = capacities.into_iter().filter_map(|(resource, capacity)| {
        let requested = Some(pod_request(pod, resource)).filter(|amount| *amount > 0)?;
        let used =
            others.iter().map(|other| pod_request(other, resource)).fold(0, i64::saturating_add);
        Some(InsufficientResource { resource: resource.to_owned(), requested, used, capacity })
    });
    usage.filter(|shortage| shortage.missing() > 0).collect()
}

/// Returns whether the pod still holds its resources, that is, has not succeeded or failed.
#[must_use]
pub fn is_active(pod: &Pod) -> bool {
    let phase = pod.status.as_ref().and_then(|status| status.phase.as_deref());
    !matches!(phase, Some("Succeeded" | "Failed"))
}

/// Returns the pod's requests for the standard resources.
#[must_use]
pub fn standard_requests(pod: &Pod) -> ResourceAmounts {
    STANDARD_RESOURCES.map(|resource| pod_request(pod, resource))
}

/// Returns why one of the pod's sysctls is forbidden, or `None` if all are allowed.
fn forbidden_sysctl(pod: &Pod, spec: &PodSpec, node: &NodeInfo) -> Option<String> {
    let sysctls = spec.security_context.as_ref()?.sysctls.as_ref()?;
    sysctls.iter().find_map(|sysctl| {
        // Sysctl names may use dots or slashes as separators.
        let name = sysctl.name.replace('/', ".");
        let safe = SAFE_SYSCTLS
            .iter()
            .find(|(safe, _)| *safe == name)
            .map(|(_, linux_namespace)| *linux_namespace);

        let allowed = node.unsafe_sysctls.iter().any(|allowed| match allowed.strip_suffix('*') {
            Some(prefix) => name.starts_with(prefix),
            None => *allowed == name,
        });

        let namespace_by_prefix =
            || SYSCTL_NAMESPACES.iter().find(|(s, _)| name.starts_with(s)).map(|(_, s)| *s);
        let Some(linux_namespace) = safe.or_else(|| namespace_by_prefix().filter(|_| allowed))
        else {
            return Some(format!("{name:?} not allowlisted"));
        };

        let uses_host_namespace = match linux_namespace {
            "IPC" => spec.host_ipc == Some(true),
            _ => host_network(pod),
        };

        uses_host_namespace
            .then(|| format!("{name:?} not allowed with host {linux_namespace} enabled"))
    })
}

/// Returns the pod with its allocated resources in place of the requested ones, or `None` if they
/// are the same.
///
/// The allocation is read from the pod status, which survives agent restarts.
#[must_use]
pub fn with_allocated_resources(pod: &Pod) -> Option<Pod> {
    let status = pod.status.as_ref().filter(|_| is_active(pod))?;
    let status_lists = [&status.container_statuses, &status.init_container_statuses];
    let allocated = |container: &Container| -> Option<ResourceRequirements> {
        let has_name = |s: &&ContainerStatus| s.name == container.name;
        let status = status_lists.into_iter().flatten().flatten().find(has_name)?;
        let allocated = status.resources.clone()?;
        (!same_cpu_and_memory(Some(&allocated), container.resources.as_ref())).then_some(allocated)
    };

    let spec = pod.spec.as_ref()?;

    // Without pod-level resources, the status holds only the sum over the containers.
    let pod_level = spec.resources.as_ref().and_then(|configured| {
        let allocated = super::resources::with_overhead(spec, status.resources.clone()?, -1);
        (!same_cpu_and_memory(Some(&allocated), Some(configured))).then_some(allocated)
    });

    if pod_level.is_none() && !containers(spec).any(|(_, c)| allocated(c).is_some()) {
        return None;
    }

    let mut pod = pod.clone();
    let spec = pod.spec.as_mut()?;
    for container in spec.init_containers.iter_mut().flatten().chain(&mut spec.containers) {
        if let Some(allocated) = allocated(container) {
            container.resources = Some(allocated);
        }
    }

    spec.resources = pod_level.or(spec.resources.take());
    Some(pod)
}

/// Returns whether two requirements agree on CPU and memory, the only resizable resources.
fn same_cpu_and_memory(a: Option<&ResourceRequirements>, b: Option<&ResourceRequirements>) -> bool {
    let amounts = |r: Option<&ResourceRequirements>| {
        let requests = r.and_then(|r| r.requests.as_ref());
        let limits = r.and_then(|r| r.limits.as_ref());
        [requests, limits].map(|list| [amount_of(list, "cpu"), amount_of(list, "memory")])
    };
    amounts(a) == amounts(b)
}

#[cfg(test)]
mod tests {
    use serde_json::{Value, json};

    use super::*;

    fn pod(name: &str, spec: Value) -> Pod {
        let metadata = json!({"name": name, "uid": name});
        client::json::from_value(json!({"metadata": metadata, "spec": spec})).unwrap()
    }

    fn pod_requesting(name: &str, cpu: &str) -> Pod {
        let resources = json!({"requests": {"cpu": cpu}});
        pod(name, json!({"containers": [{"name": "c", "resources": resources}]}))
    }

    fn node() -> NodeInfo {
        let unsafe_sysctls = vec!["kernel.msg*".to_owned()];
        NodeInfo { allocatable: [2000, 1 << 30, 1 << 30], unsafe_sysctls, ..Default::default() }
    }

    #[test]
    fn deferred_resizes_are_admitted_by_priority_and_then_by_age() {
        let resizing = |name: &str, cpu: &str, priority: i32, second: u8| {
            let mut pod = pod_requesting(name, cpu);
            pod.spec.as_mut().unwrap().priority = Some(priority);
            let since = format!("2026-01-01T00:00:0{second}Z");
            let status = json!({
                "containerStatuses": [{"name": "c", "resources": {"requests": {"cpu": "100m"}}}],
                "conditions": [{"type": "PodResizePending", "lastTransitionTime": since}],
            });
            Arc::new(Pod { status: client::json::from_value(status).unwrap(), ..pod })
        };

        for (pods, expected) in [
            ([resizing("a", "1500m", 0, 1), resizing("b", "1500m", 9, 2)], [false, true]),
            ([resizing("a", "1500m", 0, 2), resizing("b", "1500m", 0, 1)], [false, true]),
            // A resize that does not fit holds up no other.
            ([resizing("a", "1500m", 0, 1), resizing("b", "1950m", 9, 1)], [true, false]),
            ([resizing("a", "50m", 0, 1), resizing("b", "1900m", 9, 1)], [true, true]),
        ] {
            let admitted = [0, 1].map(|index| {
                admit_resize(&pods[index], std::slice::from_ref(&pods[1 - index]), &node()).is_ok()
            });
            assert_eq!(admitted, expected);
        }
    }

    #[test]
    fn node_pressure_admission_depends_on_qos_and_priority() {
        let best_effort = pod("idle", json!({"containers": [{"name": "c"}]}));
        let critical = pod("i", json!({"containers": [], "priority": 2_000_000_000}));
        let message = |pod: &Pod, pressure: &[EvictionSignal]| {
            admit_under_pressure(pod, pressure).err().map(|error| error.message)
        };

        assert_eq!(message(&best_effort, &[]), None);
        assert!(message(&best_effort, &[EvictionSignal::Memory]).is_some());
        assert_eq!(message(&pod_requesting("a", "1"), &[EvictionSignal::Memory]), None);

        let both = "The node had condition: [MemoryPressure DiskPressure]. ";
        let pressure = [EvictionSignal::Memory, EvictionSignal::Disk, EvictionSignal::Inodes];
        assert_eq!(message(&pod_requesting("a", "1"), &pressure).as_deref(), Some(both));
        assert_eq!(message(&critical, &pressure), None);
    }

    #[test]
    fn insufficient_resources_are_rejected_with_amounts() {
        let others = [Arc::new(pod_requesting("a", "1500m"))];
        assert_eq!(admit(&pod_requesting("b", "500m"), &others, None, &node()), Ok(()));

        let AdmitError { reason, message } =
            admit(&pod_requesting("b", "1"), &others, None, &node()).unwrap_err();
        assert_eq!(reason, "OutOfcpu");

        let want =
            "Node didn't have enough resource: cpu, requested: 1000, used: 1500, capacity: 2000";
        assert_eq!(message, want);

        let resize = |cpu: &str| {
            admit_resize(&pod_requesting("b", cpu), &others, &node()).unwrap_err().reason
        };
        assert_eq!((resize("1").as_str(), resize("3").as_str()), ("Deferred", "Infeasible"));
    }

    #[test]
    fn admission_checks_host_ports_taints_and_affinity() {
        let with_port = |name: &str, ip: &str, protocol: &str| {
            let port =
                json!({"containerPort": 1, "hostPort": 80, "hostIP": ip, "protocol": protocol});
            pod(name, json!({"containers": [{"name": "c", "ports": [port]}]}))
        };

        let others = [Arc::new(with_port("a", "10.0.0.1", "TCP"))];
        let reason =
            |pod: &Pod, node_object: Option<&Node>| admit(pod, &others, node_object, &node()).err();
        let message = "Predicate NodePorts failed: node(s) didn't have free ports for the requested pod ports";

        assert_eq!(
            reason(&with_port("b", "", "TCP"), None),
            Some(AdmitError::new("NodePorts", message))
        );

        assert_eq!(reason(&with_port("b", "127.0.0.1", "TCP"), None), None);
        assert_eq!(reason(&with_port("b", "10.0.0.1", "UDP"), None), None);

        let node_object = |taints: Value| -> Node {
            client::json::from_value(json!({"metadata": {"name": "n"}, "spec": {"taints": taints}}))
                .unwrap()
        };

        let tainted = node_object(json!([{"key": "k", "effect": "NoExecute"}]));
        let name = |found: Option<AdmitError>| found.map(|error| error.reason);
        assert_eq!(
            name(reason(&pod_requesting("b", "1"), Some(&tainted))).as_deref(),
            Some("TaintToleration")
        );

        assert_eq!(
            reason(
                &pod_requesting("b", "1"),
                Some(&node_object(json!([{"key": "k", "effect": "NoSchedule"}])))
            ),
            None
        );

        let with_selector = pod("b", json!({"containers": [], "nodeSelector": {"disk": "ssd"}}));
        assert_eq!(
            name(reason(&with_selector, Some(&node_object(Value::Null)))).as_deref(),
            Some("NodeAffinity")
        );
    }

    #[test]
    fn init_containers_count_with_the_sidecars_before_them() {
        let c = |name: &str, cpu: &str, policy: Value| json!({"name": name, "restartPolicy": policy, "resources": {"requests": {"cpu": cpu}}});
        let init = json!([
            c("i", "5", Value::Null),
            c("s", "1", json!("Always")),
            c("j", "3", Value::Null)
        ]);

        let mut spec = json!({"initContainers": init, "containers": [c("c", "2", Value::Null)]});
        assert_eq!(standard_requests(&pod("p", spec.clone()))[0], 5000);
        spec["resources"] = json!({"requests": {"cpu": "1"}});
        spec["overhead"] = json!({"cpu": "100m"});

        assert_eq!(
            standard_requests(&pod("p", spec))[0],
            1100,
            "pod-level requests should take precedence"
        );
    }

    #[test]
    fn sysctls_are_safe_or_allowed() {
        let rejection = |name: &str, host: bool| {
            let sysctls = json!({"sysctls": [{"name": name, "value": "1"}]});
            let spec = json!({"containers": [], "hostNetwork": host, "securityContext": sysctls});
            admit(&pod("p", spec), &[], None, &node()).err().map(|error| error.message)
        };
        assert_eq!(rejection("kernel.shm_rmid_forced", false), None);
        assert_eq!(rejection("kernel/msgmax", false), None);

        let message = "forbidden sysctl: \"fs.mount-max\" not allowlisted";
        assert_eq!(rejection("fs.mount-max", false).as_deref(), Some(message));

        let message = "forbidden sysctl: \"net.ipv4.tcp_rmem\" not allowed with host Net enabled";
        assert_eq!(rejection("net.ipv4.tcp_rmem", true).as_deref(), Some(message));
    }

    #[test]
    fn allocated_resources_are_read_from_status() {
        let mut pod = pod_requesting("p", "1000m");
        let status = |cpu: &str| {
            let resources = json!({"requests": {"cpu": cpu}});
            let state = json!({"running": {}});
            json!({"containerStatuses": [{"name": "c", "image": "", "imageID": "", "ready": true,
                "restartCount": 0, "state": state, "resources": resources}]})
        };
        pod.status = client::json::from_value(status("1")).unwrap();

        assert_eq!(
            with_allocated_resources(&pod),
            None,
            "equal quantities in different notation are not a resize"
        );

        pod.status = client::json::from_value(status("2")).unwrap();
        assert_eq!(standard_requests(&with_allocated_resources(&pod).unwrap())[0], 2000);
    }
}
