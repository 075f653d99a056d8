//! Whether this node takes a pod, and whether one that runs may have more than it was given.
//!
//! The scheduler has asked the same before; pods that name their node themselves come past it.

use std::sync::Arc;

use apimachinery::quantity::Quantity;
use client::scheduling_helpers::{HostPort, ports_clash, selected, tolerates};
use k8s_openapi::api::core::v1::{
    AppArmorProfile, Container, ContainerStatus, Node, Pod, PodSpec, ResourceRequirements, Taint,
};

use super::eviction::{Short, is_critical, is_static};
use super::resources::{List, Qos, busiest, qos, quantity};
use super::runtime_config::{NodeFacts, wants_strict_groups};
use super::{Role, containers, host_network, uid};

/// What pods share of a node, in the order of [`Amounts`].
const SHARED: [&str; 3] = ["cpu", "memory", "ephemeral-storage"];

/// Thousandths of processors, bytes of memory, bytes of disk.
pub type Amounts = [i64; 3];

/// Kernel settings that touch nobody else, and the namespace each lives in.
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
/// Where other settings live, by how they begin.
const NAMESPACES: &[(&str, &str)] = &[
    ("kernel.shm", "IPC"),
    ("kernel.msg", "IPC"),
    ("kernel.sem", "IPC"),
    ("fs.mqueue.", "IPC"),
    ("net.", "Net"),
];

/// Why a pod is not taken, or not given what it asks for: reason and message.
pub type Refusal = (String, String);

/// Whether a new pod is for a node that runs short of things.
///
/// # Errors
/// Why not, as the pod's status says it.
pub fn endures(pod: &Pod, short: &[Short]) -> Result<(), Refusal> {
    let mut lacking: Vec<&str> = short.iter().map(|short| short.condition()).collect();
    lacking.dedup();
    let spec = pod.spec.clone().unwrap_or_default();
    let taint = Taint {
        key: "node.kubernetes.io/memory-pressure".to_owned(),
        effect: "NoSchedule".to_owned(),
        ..Taint::default()
    };
    // Who asks for memory was counted on; the others are the first to go.
    let only_memory = lacking == [Short::Memory.condition()]
        && (qos(&spec) != Qos::BestEffort
            || tolerates(spec.tolerations.as_deref().unwrap_or_default(), &taint));
    if lacking.is_empty() || only_memory || is_critical(pod) {
        return Ok(());
    }
    let text = format!("The node had condition: [{}]. ", lacking.join(" "));
    Err(("Evicted".to_owned(), text))
}

/// Whether the node takes a pod that it has not seen before, beside `others`.
///
/// # Errors
/// Why not, as the pod's status says it.
pub fn admit(
    pod: &Pod,
    others: &[Arc<Pod>],
    at: Option<&Node>,
    node: &NodeFacts,
) -> Result<(), Refusal> {
    suits(pod, at, node)?;
    if let Some(short) = shortages(pod, others, at, node).first() {
        return Err((format!("OutOf{}", short.resource), short.text()));
    }
    let beside = others.iter().filter(|other| uid(other) != uid(pod) && holds(other));
    let used: Vec<HostPort> = beside.flat_map(|other| host_ports(other)).collect();
    if ports_clash(&host_ports(pod), &used) {
        let text = "node(s) didn't have free ports for the requested pod ports";
        return Err(predicate("NodePorts", text));
    }
    Ok(())
}

/// Whether the node is one for the pod, had it room for it.
///
/// # Errors
/// Why not, as the pod's status says it.
pub fn suits(pod: &Pod, at: Option<&Node>, node: &NodeFacts) -> Result<(), Refusal> {
    let Some(spec) = &pod.spec else { return Ok(()) };
    let refuse = |reason: &str, message: &str| Err((reason.to_owned(), message.to_owned()));
    if spec.os.as_ref().is_some_and(|os| os.name != "linux") {
        let text = "Failed to admit pod as the OS field doesn't match node OS";
        return refuse("PodOSNotSupported", text);
    }
    let context = spec.security_context.as_ref();
    let features = at.and_then(|at| at.status.as_ref()?.features.as_ref());
    let strict = features.and_then(|features| features.supplemental_groups_policy);
    if wants_strict_groups(context) && strict != Some(true) {
        let text = "SupplementalGroupsPolicy=Strict is not supported in this node";
        return refuse("SupplementalGroupsPolicyNotSupported", text);
    }
    if let Some(problem) = forbidden_sysctl(pod, spec, node) {
        return refuse("SysctlForbidden", &format!("forbidden sysctl: {problem}"));
    }
    if !node.apparmor && wants_apparmor(spec) {
        return refuse("AppArmor", "Cannot enforce AppArmor: AppArmor is not enabled on the host");
    }
    let Some(at) = at else { return Ok(()) };
    if !selected(spec, at) {
        let text = "node(s) didn't match Pod's node affinity/selector";
        return Err(predicate("NodeAffinity", text));
    }
    let taints = at.spec.as_ref().and_then(|spec| spec.taints.as_deref()).unwrap_or_default();
    let tolerations = spec.tolerations.as_deref().unwrap_or_default();
    let evicts = |taint: &&Taint| taint.effect == "NoExecute" && !tolerates(tolerations, taint);
    if !is_static(pod) && taints.iter().any(|taint| evicts(&taint)) {
        let text = "node(s) had taints that the pod didn't tolerate";
        return Err(predicate("TaintToleration", text));
    }
    Ok(())
}

/// Whether something of a pod is to be confined by AppArmor.
fn wants_apparmor(spec: &PodSpec) -> bool {
    let of_pod = spec.security_context.as_ref().and_then(|c| c.app_armor_profile.as_ref());
    let own = |c: &Container| c.security_context.as_ref()?.app_armor_profile.clone();
    let confines = |profile: &AppArmorProfile| profile.type_ != "Unconfined";
    of_pod.is_some_and(confines)
        || containers(spec).any(|(_, c)| own(c).is_some_and(|own| confines(&own)))
}

fn predicate(name: &str, text: &str) -> Refusal {
    (name.to_owned(), format!("Predicate {name} failed: {text}"))
}

/// The ports of the node that a pod takes.
fn host_ports(pod: &Pod) -> Vec<HostPort> {
    let running = pod.spec.iter().flat_map(containers).filter(|(role, _)| *role != Role::Init);
    let ports = running.flat_map(|(_, c)| c.ports.iter().flatten()).filter_map(|port| {
        let number = port.host_port.filter(|number| *number > 0)?;
        let address = port.host_ip.clone().filter(|ip| ip != "0.0.0.0");
        let protocol = port.protocol.clone().unwrap_or_else(|| "TCP".to_owned());
        Some((address.unwrap_or_default(), protocol, number))
    });
    ports.collect()
}

/// Whether a running pod may have what it asks for now.
///
/// # Errors
/// `Infeasible` when it never can on this node, `Deferred` when others have it at present.
pub fn admit_resize(pod: &Pod, others: &[Arc<Pod>], node: &NodeFacts) -> Result<(), Refusal> {
    let Some(short) = shortages(pod, others, None, node).into_iter().next() else { return Ok(()) };
    if short.requested <= short.capacity {
        return Err(("Deferred".to_owned(), short.text()));
    }
    let Shortage { resource, requested, capacity, .. } = short;
    let text = format!(
        "Node didn't have enough capacity: {resource}, requested: {requested}, capacity: {capacity}"
    );
    Err(("Infeasible".to_owned(), text))
}

/// Something of which the others have left too little.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Shortage {
    /// What, as the API calls it.
    pub resource: String,
    requested: i64,
    used: i64,
    capacity: i64,
}

impl Shortage {
    /// How much is missing.
    #[must_use]
    pub fn missing(&self) -> i64 {
        self.requested.saturating_add(self.used) - self.capacity
    }

    fn text(&self) -> String {
        let Self { resource, requested, used, capacity } = self;
        format!(
            "Node didn't have enough resource: {resource}, requested: {requested}, used: {used}, \
             capacity: {capacity}"
        )
    }
}

/// What a pod asks for and the others have left too little of.
#[must_use]
pub fn shortages(
    pod: &Pod,
    others: &[Arc<Pod>],
    at: Option<&Node>,
    node: &NodeFacts,
) -> Vec<Shortage> {
    let others = others.iter().filter(|other| uid(other) != uid(pod) && holds(other));
    let others: Vec<Arc<Pod>> =
        others.map(|other| as_given(other).map_or_else(|| other.clone(), Arc::new)).collect();
    let places = (node.pods_max > 0).then_some(("pods", node.pods_max));
    let mut offered: Vec<(&str, i64)> = places.into_iter().collect();
    offered.extend(SHARED.into_iter().zip(node.allocatable));
    let listed = at.and_then(|at| at.status.as_ref()?.allocatable.as_ref());
    for name in listed.into_iter().flat_map(|list| list.keys()) {
        let amount = quantity(listed, name).map_or(0, Quantity::value);
        // An extended resource of which the node has none may be the cluster's, or come from a ResourceClaim.
        if name.starts_with("hugepages-") || (name.contains('/') && amount > 0) {
            offered.push((name.as_str(), amount));
        }
    }
    let all = offered.into_iter().filter_map(|(resource, capacity)| {
        let requested = Some(request(pod, resource)).filter(|amount| *amount > 0)?;
        let used = others.iter().map(|other| request(other, resource)).fold(0, i64::saturating_add);
        Some(Shortage { resource: resource.to_owned(), requested, used, capacity })
    });
    all.filter(|short| short.missing() > 0).collect()
}

/// Whether a pod still has its share of the node.
#[must_use]
pub fn holds(pod: &Pod) -> bool {
    let phase = pod.status.as_ref().and_then(|status| status.phase.as_deref());
    !matches!(phase, Some("Succeeded" | "Failed"))
}

fn read(list: Option<&List>, name: &str) -> i64 {
    let quantity = quantity(list, name).unwrap_or(Quantity::ZERO);
    if name == "cpu" { quantity.milli_value() } else { quantity.value() }
}

/// What a pod asks for.
#[must_use]
pub fn requests(pod: &Pod) -> Amounts {
    SHARED.map(|resource| request(pod, resource))
}

/// What it asks for of any one resource.
#[must_use]
pub fn request(pod: &Pod, resource: &str) -> i64 {
    if resource == "pods" {
        return 1;
    }
    let Some(spec) = &pod.spec else { return 0 };
    let of = |r: Option<&ResourceRequirements>| read(r.and_then(|r| r.requests.as_ref()), resource);
    let total = match of(spec.resources.as_ref()) {
        0 => busiest(spec, |container| of(container.resources.as_ref())),
        own => own,
    };
    total.saturating_add(read(spec.overhead.as_ref(), resource))
}

fn forbidden_sysctl(pod: &Pod, spec: &PodSpec, node: &NodeFacts) -> Option<String> {
    let wanted = spec.security_context.as_ref()?.sysctls.as_ref()?;
    wanted.iter().find_map(|sysctl| {
        // Both forms are taken: `net.ipv4.x` and `net/ipv4/x`.
        let name = sysctl.name.replace('/', ".");
        let safe = SAFE_SYSCTLS.iter().find(|(safe, _)| *safe == name).map(|(_, space)| *space);
        let allowed = node.unsafe_sysctls.iter().any(|allowed| match allowed.strip_suffix('*') {
            Some(start) => name.starts_with(start),
            None => *allowed == name,
        });
        let lives = || NAMESPACES.iter().find(|(s, _)| name.starts_with(s)).map(|(_, s)| *s);
        let Some(space) = safe.or_else(|| lives().filter(|_| allowed)) else {
            return Some(format!("{name:?} not allowlisted"));
        };
        let of_host = match space {
            "IPC" => spec.host_ipc == Some(true),
            _ => host_network(pod),
        };
        of_host.then(|| format!("{name:?} not allowed with host {space} enabled"))
    })
}

/// The pod with the resources it was last given, where it asks for others now.
///
/// The status is the agent's memory of that: it survives its restarts.
#[must_use]
pub fn as_given(pod: &Pod) -> Option<Pod> {
    let status = pod.status.as_ref().filter(|_| holds(pod))?;
    let lists = [&status.container_statuses, &status.init_container_statuses];
    let given = |container: &Container| -> Option<ResourceRequirements> {
        let named = |s: &&ContainerStatus| s.name == container.name;
        let status = lists.into_iter().flatten().flatten().find(named)?;
        let given = status.resources.clone()?;
        (!same(Some(&given), container.resources.as_ref())).then_some(given)
    };
    let spec = pod.spec.as_ref()?;
    // Of a pod without resources of its own, the status has only sums.
    let of_pod = spec.resources.as_ref().and_then(|own| {
        let given = super::resources::with_overhead(spec, status.resources.clone()?, -1);
        (!same(Some(&given), Some(own))).then_some(given)
    });
    if of_pod.is_none() && !containers(spec).any(|(_, c)| given(c).is_some()) {
        return None;
    }
    let mut pod = pod.clone();
    let spec = pod.spec.as_mut()?;
    for container in spec.init_containers.iter_mut().flatten().chain(&mut spec.containers) {
        if let Some(given) = given(container) {
            container.resources = Some(given);
        }
    }
    spec.resources = of_pod.or(spec.resources.take());
    Some(pod)
}

/// Whether two say the same of processors and memory, which is all that can change.
fn same(a: Option<&ResourceRequirements>, b: Option<&ResourceRequirements>) -> bool {
    let of = |r: Option<&ResourceRequirements>| {
        let (requests, limits) =
            (r.and_then(|r| r.requests.as_ref()), r.and_then(|r| r.limits.as_ref()));
        [requests, limits].map(|list| [read(list, "cpu"), read(list, "memory")])
    };
    of(a) == of(b)
}

#[cfg(test)]
mod tests {
    use serde_json::{Value, json};

    use super::*;

    fn pod(name: &str, spec: Value) -> Pod {
        let metadata = json!({"name": name, "uid": name});
        serde_json::from_value(json!({"metadata": metadata, "spec": spec})).unwrap()
    }

    fn asking(name: &str, cpu: &str) -> Pod {
        let resources = json!({"requests": {"cpu": cpu}});
        pod(name, json!({"containers": [{"name": "c", "resources": resources}]}))
    }

    fn node() -> NodeFacts {
        let unsafe_sysctls = vec!["kernel.msg*".to_owned()];
        NodeFacts { allocatable: [2000, 1 << 30, 1 << 30], unsafe_sysctls, ..Default::default() }
    }

    #[test]
    fn a_node_that_runs_short_takes_who_was_counted_on() {
        let idle = pod("idle", json!({"containers": [{"name": "c"}]}));
        let important = pod("i", json!({"containers": [], "priority": 2_000_000_000}));
        let text = |pod: &Pod, short: &[Short]| endures(pod, short).err().map(|(_, text)| text);
        assert_eq!(text(&idle, &[]), None);
        assert!(text(&idle, &[Short::Memory]).is_some());
        assert_eq!(text(&asking("a", "1"), &[Short::Memory]), None);
        let both = "The node had condition: [MemoryPressure DiskPressure]. ";
        let short = [Short::Memory, Short::Disk, Short::Inodes];
        assert_eq!(text(&asking("a", "1"), &short).as_deref(), Some(both));
        assert_eq!(text(&important, &short), None);
    }

    #[test]
    fn what_does_not_fit_is_refused_with_numbers() {
        let others = [Arc::new(asking("a", "1500m"))];
        assert_eq!(admit(&asking("b", "500m"), &others, None, &node()), Ok(()));
        let (reason, message) = admit(&asking("b", "1"), &others, None, &node()).unwrap_err();
        assert_eq!(reason, "OutOfcpu");
        let want =
            "Node didn't have enough resource: cpu, requested: 1000, used: 1500, capacity: 2000";
        assert_eq!(message, want);
        let resize = |cpu: &str| admit_resize(&asking("b", cpu), &others, &node()).unwrap_err().0;
        assert_eq!((resize("1").as_str(), resize("3").as_str()), ("Deferred", "Infeasible"));
    }

    #[test]
    fn pods_that_came_past_the_scheduler_are_looked_at_as_it_would_have() {
        let with_port = |name: &str, ip: &str, protocol: &str| {
            let port =
                json!({"containerPort": 1, "hostPort": 80, "hostIP": ip, "protocol": protocol});
            pod(name, json!({"containers": [{"name": "c", "ports": [port]}]}))
        };
        let others = [Arc::new(with_port("a", "10.0.0.1", "TCP"))];
        let reason = |pod: &Pod, at: Option<&Node>| admit(pod, &others, at, &node()).err();
        let text = "Predicate NodePorts failed: node(s) didn't have free ports for the requested pod ports";
        assert_eq!(
            reason(&with_port("b", "", "TCP"), None),
            Some(("NodePorts".into(), text.into()))
        );
        assert_eq!(reason(&with_port("b", "127.0.0.1", "TCP"), None), None);
        assert_eq!(reason(&with_port("b", "10.0.0.1", "UDP"), None), None);
        let at = |taints: Value| -> Node {
            serde_json::from_value(json!({"metadata": {"name": "n"}, "spec": {"taints": taints}}))
                .unwrap()
        };
        let tainted = at(json!([{"key": "k", "effect": "NoExecute"}]));
        let name = |found: Option<Refusal>| found.map(|(reason, _)| reason);
        assert_eq!(
            name(reason(&asking("b", "1"), Some(&tainted))).as_deref(),
            Some("TaintToleration")
        );
        assert_eq!(
            reason(&asking("b", "1"), Some(&at(json!([{"key": "k", "effect": "NoSchedule"}])))),
            None
        );
        let picky = pod("b", json!({"containers": [], "nodeSelector": {"disk": "ssd"}}));
        assert_eq!(name(reason(&picky, Some(&at(Value::Null)))).as_deref(), Some("NodeAffinity"));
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
        assert_eq!(requests(&pod("p", spec.clone()))[0], 5000);
        spec["resources"] = json!({"requests": {"cpu": "1"}});
        spec["overhead"] = json!({"cpu": "100m"});
        assert_eq!(requests(&pod("p", spec))[0], 1100, "the pod's own word counts");
    }

    #[test]
    fn sysctls_are_safe_or_allowed() {
        let refused = |name: &str, host: bool| {
            let sysctls = json!({"sysctls": [{"name": name, "value": "1"}]});
            let spec = json!({"containers": [], "hostNetwork": host, "securityContext": sysctls});
            admit(&pod("p", spec), &[], None, &node()).err().map(|(_, message)| message)
        };
        assert_eq!(refused("kernel.shm_rmid_forced", false), None);
        assert_eq!(refused("kernel/msgmax", false), None);
        let text = "forbidden sysctl: \"fs.mount-max\" not allowlisted";
        assert_eq!(refused("fs.mount-max", false).as_deref(), Some(text));
        let text = "forbidden sysctl: \"net.ipv4.tcp_rmem\" not allowed with host Net enabled";
        assert_eq!(refused("net.ipv4.tcp_rmem", true).as_deref(), Some(text));
    }

    #[test]
    fn a_pod_keeps_what_it_was_given() {
        let mut pod = asking("p", "1000m");
        let status = |cpu: &str| {
            let resources = json!({"requests": {"cpu": cpu}});
            let state = json!({"running": {}});
            json!({"containerStatuses": [{"name": "c", "image": "", "imageID": "", "ready": true,
                "restartCount": 0, "state": state, "resources": resources}]})
        };
        pod.status = serde_json::from_value(status("1")).unwrap();
        assert_eq!(as_given(&pod), None, "the same, written otherwise");
        pod.status = serde_json::from_value(status("2")).unwrap();
        assert_eq!(requests(&as_given(&pod).unwrap())[0], 2000);
    }
}
