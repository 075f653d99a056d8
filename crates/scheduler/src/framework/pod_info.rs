//! `PodInfo`: a pod's scheduling requirements, parsed once and then evaluated against many nodes.
//!
//! Upstream: `PodInfo` and `Resource` in `pkg/scheduler/framework`.

use std::collections::{BTreeMap, BTreeSet, HashMap};
use std::sync::{Arc, LazyLock};

use apimachinery::selector::{LabelSelector, Op, Requirement};
use client::Key;
use client::scheduling_helpers::HostPort;
use collect_btree::CollectBTree as _;
use component_helpers::pod_resources::{ContainerKind, PodTotal};
use k8s_openapi::api::core::v1::{
    NodeSelector, PodAffinityTerm, PreferredSchedulingTerm, Toleration, TopologySpreadConstraint,
};
use k8s_openapi::apimachinery::pkg::apis::meta::v1 as meta;

use crate::framework::pod_claims::{ExtendedResources, PodClaim, pod_claims};
use crate::framework::profile::Profile;
use crate::framework::resources::Resources;
use crate::framework::service_selectors::{ServiceSelectors, contains_all_labels};
use crate::framework::slim_pod::{Container, InlineDisk, Pod, PodSpec, Volume};

/// The topology key whose domains are single nodes.
pub const LABEL_HOSTNAME: &str = "kubernetes.io/hostname";

/// The topology key whose domains are zones.
pub const LABEL_ZONE: &str = "topology.kubernetes.io/zone";

/// The label that names a pod's group for gang scheduling. A group is scheduled all or nothing.
pub const POD_GROUP_LABEL: &str = "pod-group.scheduling.sigs.k8s.io/name";

/// The label that gives how many pods of a group must be schedulable before any of them is bound.
pub const POD_GROUP_MIN_AVAILABLE_LABEL: &str = "pod-group.scheduling.sigs.k8s.io/min-available";

/// The CPU request, in millicores, assumed for a container that has none. Used for scoring only,
/// not for filtering. Upstream: `DefaultMilliCPURequest`.
const DEFAULT_MILLI_CPU_REQUEST: i64 = 100;

/// The memory request (200 MiB) assumed for a container that has none. Used for scoring only.
/// Upstream: `DefaultMemoryRequest`.
const DEFAULT_MEMORY_REQUEST_BYTES: i64 = 200 * 1024 * 1024;

/// Computes a pod's effective requests, using `requests_of` for each container.
fn effective_requests(pod: &Pod, requests_of: impl Fn(&Container) -> Resources) -> Resources {
    let Some(spec) = &pod.spec else { return Resources::default() };
    let init_containers = spec.init_containers.iter().flatten().map(|container| {
        (ContainerKind::of_init_container(container.restart_policy.as_deref()), container)
    });
    let app_containers = spec.containers.iter().map(|container| (ContainerKind::App, container));

    let mut totals = BTreeMap::<String, PodTotal<i64>>::new();
    for (kind, container) in init_containers.chain(app_containers) {
        for (name, amount) in requests_of(container).iter() {
            totals.entry(name.to_owned()).or_default().add_container(kind, amount);
        }
    }

    let pod_level = spec.resources.as_ref().and_then(|r| r.requests.as_ref());
    for (name, amount) in Resources::from_resource_list(pod_level).iter() {
        totals.entry(name.to_owned()).or_default().set_pod_level(amount);
    }
    for (name, amount) in Resources::from_resource_list(spec.overhead.as_ref()).iter() {
        totals.entry(name.to_owned()).or_default().set_overhead(amount);
    }

    let mut requests = Resources::default();
    for (name, total) in &totals {
        requests.set(name, total.total());
    }
    requests
}

/// Returns the larger of a container's desired and allocated requests, which differ during an
/// in-place resize.
fn container_requests(container: &Container) -> Resources {
    let mut resources = Resources::from_resource_list(
        container.resources.as_ref().and_then(|r| r.requests.as_ref()),
    );
    resources.set_max(&Resources::from_resource_list(container.allocated_requests.as_ref()));
    resources
}

/// Returns the pod's effective resource requests.
#[must_use]
pub fn pod_requests(pod: &Pod) -> Resources {
    effective_requests(pod, container_requests)
}

/// Returns the host ports of the pod's containers and sidecars. An empty address means all
/// addresses.
fn host_ports(pod: &Pod) -> Vec<HostPort> {
    let spec = pod.spec.iter();
    let sidecars = spec.clone().flat_map(|s| s.init_containers.iter().flatten());
    let sidecars = sidecars.filter(|c| c.restart_policy.as_deref() == Some("Always"));
    let containers = spec.flat_map(|s| &s.containers).chain(sidecars);

    let ports = containers.flat_map(|c| c.ports.iter().flatten()).filter_map(|port| {
        let number = port.host_port.filter(|n| *n > 0)?;
        let address = port.host_ip.clone().filter(|ip| !ip.is_empty() && ip != "0.0.0.0");
        let protocol = port.protocol.clone().unwrap_or_else(|| "TCP".into());
        Some((address.unwrap_or_default(), protocol, number))
    });
    ports.collect()
}

/// CPU and memory requests for scoring, with defaults for containers that request nothing.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub struct NonZeroRequests {
    /// CPU in millicores.
    pub cpu: i64,
    /// Memory in bytes.
    pub memory: i64,
}

impl NonZeroRequests {
    fn from_pod(pod: &Pod) -> Self {
        let or_default = |amount: i64, default: i64| if amount == 0 { default } else { amount };
        let total = effective_requests(pod, |container| {
            let requests = container_requests(container);
            Resources {
                cpu: or_default(requests.cpu, DEFAULT_MILLI_CPU_REQUEST),
                memory: or_default(requests.memory, DEFAULT_MEMORY_REQUEST_BYTES),
                scalar: BTreeMap::new(),
            }
        });

        Self { cpu: total.cpu, memory: total.memory }
    }
}

/// Everything that a pod occupies on its node.
#[derive(Debug, Clone, Default)]
pub struct PodRequests {
    /// The effective resource requests.
    pub resources: Resources,
    /// The CPU and memory requests that scoring uses.
    pub non_zero: NonZeroRequests,
    /// The host ports.
    pub ports: Vec<HostPort>,
    /// The names of the pod's PersistentVolumeClaims.
    pub claims: Box<[String]>,
    /// The pod's inline disks.
    pub disks: Box<[InlineDisk]>,
}

impl PodRequests {
    fn from_pod(pod: &Pod) -> Self {
        let volumes = || pod.spec.iter().flat_map(|spec| spec.volumes.iter().flatten());
        let claims = volumes().filter_map(|volume| {
            ephemeral_claim_name(pod, volume)
                .or_else(|| Some(volume.persistent_volume_claim.as_ref()?.claim_name.clone()))
        });

        Self {
            resources: pod_requests(pod),
            non_zero: NonZeroRequests::from_pod(pod),
            ports: host_ports(pod),
            claims: claims.collect(),
            disks: volumes().flat_map(Volume::disks).collect(),
        }
    }
}

/// Returns the name of the PVC behind a generic ephemeral volume, or `None` for other volumes.
fn ephemeral_claim_name(pod: &Pod, volume: &Volume) -> Option<String> {
    volume.ephemeral.as_ref()?;
    Some(format!("{}-{}", pod.metadata.name.as_ref()?, volume.name))
}

/// A parsed pod affinity or anti-affinity term. Upstream: `framework.AffinityTerm`.
#[derive(Debug, Clone, PartialEq, Eq, Hash)]
pub struct AffinityTerm {
    /// The index of the topology key in the snapshot.
    pub topology: usize,
    /// Selects the pods that the term applies to.
    pub selector: LabelSelector,
    /// The namespaces that the term lists by name.
    pub namespaces: BTreeSet<String>,
    /// Selects additional namespaces by label.
    pub namespace_selector: Option<LabelSelector>,
    /// The weight of a preferred term. Negative for anti-affinity.
    pub weight: i32,
}

/// Namespace labels, keyed by namespace name.
pub type Namespaces = HashMap<String, BTreeMap<String, String>>;

/// Returns whether `labels` match `selector`.
#[must_use]
pub fn matches_labels(selector: &LabelSelector, labels: &BTreeMap<String, String>) -> bool {
    selector.matches_with(|key| labels.get(key).map(String::as_str))
}

impl AffinityTerm {
    /// Returns whether the term matches pods with this signature.
    #[must_use]
    pub fn matches(&self, signature: &PodSignature, namespaces: &Namespaces) -> bool {
        let in_namespace = self.namespaces.contains(&signature.namespace)
            || self.namespace_selector.as_ref().is_some_and(|selector| {
                selector.is_empty()
                    || namespaces
                        .get(&signature.namespace)
                        .is_some_and(|l| matches_labels(selector, l))
            });
        in_namespace && matches_labels(&self.selector, &signature.labels)
    }
}

/// The attributes of a pod that affect the scheduling of other pods. Pods from one template share a
/// signature.
#[derive(Debug, Clone, Default, PartialEq, Eq, Hash)]
pub struct PodSignature {
    /// The pod's namespace.
    pub namespace: String,
    /// The pod's labels.
    pub labels: BTreeMap<String, String>,
    /// The UID of the pod's controller, or empty if it has none.
    pub controller_uid: String,
    /// Whether the pod is terminating. PodTopologySpread does not count terminating pods.
    pub terminating: bool,
    /// Required pod affinity terms.
    pub affinity: Vec<AffinityTerm>,
    /// Required pod anti-affinity terms.
    pub anti_affinity: Vec<AffinityTerm>,
    /// Preferred pod affinity and anti-affinity terms.
    pub preferred: Vec<AffinityTerm>,
}

impl PodSignature {
    /// Returns whether the pod has any pod affinity or anti-affinity term.
    #[must_use]
    pub fn has_terms(&self) -> bool {
        !(self.affinity.is_empty() && self.anti_affinity.is_empty() && self.preferred.is_empty())
    }
}

/// A parsed topology spread constraint for the PodTopologySpread plugin.
#[derive(Debug, Clone)]
pub struct SpreadConstraint {
    /// The index of the topology key in the snapshot.
    pub topology: usize,
    /// The maximum difference in matching pods between a domain and the least populated one
    /// (`maxSkew`).
    pub max_skew: i64,
    /// Whether the constraint filters or only scores.
    pub when_unsatisfiable: WhenUnsatisfiable,
    /// With fewer eligible domains than this, the global minimum is taken as zero (`minDomains`).
    pub min_domains: usize,
    /// Selects the pods to count.
    pub selector: SpreadSelector,
    /// Whether only nodes that match the pod's node selector and node affinity are counted
    /// (`nodeAffinityPolicy: Honor`).
    pub honor_affinity: bool,
    /// Whether only nodes whose taints the pod tolerates are counted (`nodeTaintsPolicy: Honor`).
    pub honor_taints: bool,
}

/// What happens if a node would violate a topology spread constraint.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum WhenUnsatisfiable {
    /// The filter rejects the node.
    DoNotSchedule,
    /// The node gets a lower score.
    ScheduleAnyway,
}

/// Selects the pods that a topology spread constraint counts.
#[derive(Debug, Clone)]
pub enum SpreadSelector {
    /// Pods that match the constraint's label selector.
    Labels(LabelSelector),
    /// The selector of default constraints: pods behind the same Services and, for a ReplicaSet,
    /// StatefulSet or ReplicationController, with the same controller.
    Default {
        /// The merged selectors of the Services that select the pod.
        labels: BTreeMap<String, String>,
        /// Whether a pod must also have the same controller.
        same_controller: bool,
    },
}

impl SpreadSelector {
    /// Returns the selector for the pod's default constraints, or `None` if it has neither a
    /// Service nor a replicating controller. Upstream: `helper.DefaultSelector`.
    pub(crate) fn default_for(pod: &Pod, services: &ServiceSelectors) -> Option<Self> {
        let meta = &pod.metadata;
        let same_controller = meta.owner_references.iter().flatten().any(|owner| {
            let kind = (owner.api_version.as_str(), owner.kind.as_str());
            owner.controller == Some(true)
                && matches!(
                    kind,
                    ("apps/v1", "ReplicaSet" | "StatefulSet") | ("v1", "ReplicationController")
                )
        });

        let namespace = meta.namespace.as_deref().unwrap_or_default();
        let labels = meta.labels.as_ref().map(|labels| services.merge_matching(namespace, labels));
        let labels = labels.unwrap_or_default();

        (same_controller || !labels.is_empty()).then_some(Self::Default { labels, same_controller })
    }
}

impl SpreadConstraint {
    /// Returns whether this constraint of a pod with signature `incoming` counts a pod with
    /// signature `other`.
    #[must_use]
    pub fn counts_pod(&self, incoming: &PodSignature, other: &PodSignature) -> bool {
        incoming.namespace == other.namespace
            && !other.terminating
            && match &self.selector {
                SpreadSelector::Labels(selector) => matches_labels(selector, &other.labels),
                SpreadSelector::Default { labels, same_controller } => {
                    (!*same_controller || incoming.controller_uid == other.controller_uid)
                        && contains_all_labels(&other.labels, labels)
                }
            }
    }
}

/// A pod's parsed scheduling requirements. Upstream: `framework.PodInfo`.
#[derive(Debug, Clone, Default)]
pub struct PodInfo {
    /// The pod's namespace and name.
    pub key: Key,
    /// The pod's UID.
    pub uid: String,
    /// The scheduling profile that the pod's `schedulerName` selects.
    pub profile: Arc<Profile>,
    /// The pod's priority.
    pub priority: i32,
    /// Whether the pod's `preemptionPolicy` allows it to preempt other pods.
    pub may_preempt: bool,
    /// The start time, or the creation time if the pod has not started, in Unix seconds.
    pub start_time_seconds: i64,
    /// What the pod occupies on a node.
    pub requests: PodRequests,
    /// The PVC names of the pod's generic ephemeral volumes. The pod must own these claims.
    pub ephemeral_claims: Vec<String>,
    /// The attributes that other pods' affinity terms and spread constraints match against.
    pub signature: Arc<PodSignature>,
    /// The pod's tolerations.
    pub tolerations: Vec<Toleration>,
    /// `spec.nodeName`, or empty if unset.
    pub node_name: String,
    /// `spec.nodeSelector`.
    pub node_selector: BTreeMap<String, String>,
    /// Required node affinity.
    pub required_node_affinity: Option<NodeSelector>,
    /// Preferred node affinity.
    pub preferred_node_affinity: Vec<PreferredSchedulingTerm>,
    /// Whether a container has a `RestartAllContainers` restart rule, which the node must declare
    /// support for.
    pub restarts_all_containers: bool,
    /// The pod's topology spread constraints, or the profile's defaults.
    pub spread_constraints: Vec<SpreadConstraint>,
    /// The normalized image names of all containers.
    pub images: Vec<String>,
    /// How many members of the pod's group must be schedulable, or `None` if it has no group.
    pub group_min_available: Option<usize>,
    /// `status.nominatedNodeName`, or empty if unset.
    pub nominated_node: String,
    /// Whether the pod was already assumed on a node, where it waited for volumes or devices.
    pub was_assumed: bool,
    /// The pod's ResourceClaims.
    pub resource_claims: Vec<PodClaim>,
    /// Extended resource requests, which DRA devices may satisfy.
    pub extended_resources: ExtendedResources,
}

/// Returns the UID of the pod's controller, or an empty string.
fn controller_uid(pod: &Pod) -> String {
    let mut owners = pod.metadata.owner_references.iter().flatten();
    owners.find(|o| o.controller == Some(true)).map(|o| o.uid.clone()).unwrap_or_default()
}

/// Converts an API label selector to the internal type. `None` selects nothing.
#[must_use]
pub fn convert_selector(selector: Option<&meta::LabelSelector>) -> LabelSelector {
    let Some(selector) = selector else {
        return LabelSelector { requirements: Vec::new(), matches_nothing: true };
    };

    let match_labels = selector.match_labels.iter().flatten();
    let mut requirements: Vec<Requirement> = match_labels
        .map(|(k, v)| Requirement { key: k.clone(), op: Op::In(vec![v.clone()]) })
        .collect();

    for expression in selector.match_expressions.iter().flatten() {
        let values = expression.values.clone().unwrap_or_default();
        let op = match expression.operator.as_str() {
            "In" => Op::In(values),
            "NotIn" => Op::NotIn(values),
            "Exists" => Op::Exists,
            _ => Op::DoesNotExist,
        };
        requirements.push(Requirement { key: expression.key.clone(), op });
    }

    LabelSelector { requirements, matches_nothing: false }
}

impl PodInfo {
    /// Returns the keys of the pod's PersistentVolumeClaims.
    pub fn claim_keys(&self) -> impl Iterator<Item = Key> {
        self.requests.claims.iter().map(|name| Key::new(self.key.namespace.as_str(), name.as_str()))
    }

    /// Parses a pod. `default_selector` selects the pods that default spread constraints count, and
    /// `topology` maps a topology key to its index.
    pub fn from_pod(
        pod: &Pod,
        profile: &Arc<Profile>,
        default_selector: Option<&SpreadSelector>,
        topology: &mut impl FnMut(&str) -> usize,
    ) -> Self {
        let empty_spec = PodSpec::default();
        let spec = pod.spec.as_ref().unwrap_or(&empty_spec);
        let signature = pod_signature(pod, topology);

        let spread_constraints = parse_spread_constraints(
            &spec.topology_spread_constraints,
            default_selector,
            profile,
            topology,
        );

        let node_affinity = spec.affinity.as_ref().and_then(|a| a.node_affinity.as_ref());
        let status = pod.status.as_ref();
        let start_time = status.and_then(|s| s.start_time.as_ref());
        let start_time = start_time.or(pod.metadata.creation_timestamp.as_ref());

        let labels = pod.metadata.labels.as_ref();
        let group_min_available = labels
            .filter(|labels| labels.contains_key(POD_GROUP_LABEL))
            .and_then(|labels| labels.get(POD_GROUP_MIN_AVAILABLE_LABEL)?.parse().ok());

        let containers = spec.init_containers.iter().flatten().chain(&spec.containers);
        let mut rules = containers.clone().flat_map(|c| c.restart_policy_rules.iter().flatten());
        let volumes = spec.volumes.iter().flatten();

        Self {
            key: Key::from_meta(&pod.metadata),
            uid: pod.metadata.uid.clone().unwrap_or_default(),
            profile: profile.clone(),
            priority: spec.priority.unwrap_or(0),
            may_preempt: spec.preemption_policy.as_deref() != Some("Never"),
            start_time_seconds: start_time.map_or(0, |t| t.0.as_second()),
            requests: PodRequests::from_pod(pod),
            ephemeral_claims: volumes.filter_map(|v| ephemeral_claim_name(pod, v)).collect(),
            images: containers
                .filter_map(|c| c.image.as_deref().map(normalize_image_name))
                .collect(),
            signature: Arc::new(signature),
            spread_constraints,
            restarts_all_containers: rules.any(|rule| rule.action == "RestartAllContainers"),
            required_node_affinity: node_affinity
                .and_then(|a| a.required_during_scheduling_ignored_during_execution.clone()),
            preferred_node_affinity: node_affinity
                .and_then(|a| a.preferred_during_scheduling_ignored_during_execution.clone())
                .unwrap_or_default(),
            tolerations: spec.tolerations.clone().unwrap_or_default(),
            node_name: spec.node_name.clone().unwrap_or_default(),
            node_selector: spec.node_selector.clone().unwrap_or_default(),
            group_min_available,
            was_assumed: false,
            nominated_node: status.and_then(|s| s.nominated_node_name.clone()).unwrap_or_default(),
            resource_claims: pod_claims(pod),
            extended_resources: ExtendedResources::from_pod(pod),
        }
    }
}

/// Adds the implicit `:latest` tag, so that the name matches those in `node.status.images`.
fn normalize_image_name(image: &str) -> String {
    let last_segment = image.rsplit('/').next().unwrap_or_default();
    if last_segment.contains(':') || last_segment.contains('@') {
        image.to_owned()
    } else {
        format!("{image}:latest")
    }
}

/// Builds the pod's signature, parsing its pod affinity and anti-affinity terms.
fn pod_signature(pod: &Pod, topology: &mut impl FnMut(&str) -> usize) -> PodSignature {
    let namespace = pod.metadata.namespace.clone().unwrap_or_default();
    let labels = pod.metadata.labels.clone().unwrap_or_default();
    let mut term = |term: &PodAffinityTerm, weight: i32| {
        let selector = convert_selector(term.label_selector.as_ref());
        let mut namespaces: BTreeSet<String> =
            term.namespaces.iter().flatten().cloned().collect_set();

        // A term that specifies no namespaces applies to the pod's own namespace.
        if namespaces.is_empty() && term.namespace_selector.is_none() {
            namespaces.insert(namespace.clone());
        }

        let namespace_selector =
            term.namespace_selector.as_ref().map(|s| self::convert_selector(Some(s)));
        let topology = topology(&term.topology_key);
        AffinityTerm { topology, selector, namespaces, namespace_selector, weight }
    };

    let affinity = pod.spec.as_ref().and_then(|s| s.affinity.as_ref());
    let pod_affinity = affinity.and_then(|a| a.pod_affinity.as_ref());
    let pod_anti_affinity = affinity.and_then(|a| a.pod_anti_affinity.as_ref());
    let required_affinity =
        pod_affinity.and_then(|a| a.required_during_scheduling_ignored_during_execution.as_ref());
    let required_anti_affinity = pod_anti_affinity
        .and_then(|a| a.required_during_scheduling_ignored_during_execution.as_ref());
    let preferred_affinity =
        pod_affinity.and_then(|a| a.preferred_during_scheduling_ignored_during_execution.as_ref());
    let preferred_anti_affinity = pod_anti_affinity
        .and_then(|a| a.preferred_during_scheduling_ignored_during_execution.as_ref());
    let required = required_affinity.into_iter().flatten().map(|t| term(t, 1)).collect();
    let anti_affinity = required_anti_affinity.into_iter().flatten().map(|t| term(t, 1)).collect();
    let attracting =
        preferred_affinity.into_iter().flatten().map(|w| (&w.pod_affinity_term, w.weight));
    let repelling =
        preferred_anti_affinity.into_iter().flatten().map(|w| (&w.pod_affinity_term, -w.weight));
    let preferred = attracting.chain(repelling).map(|(t, weight)| term(t, weight)).collect();

    PodSignature {
        controller_uid: controller_uid(pod),
        terminating: pod.metadata.deletion_timestamp.is_some(),
        affinity: required,
        anti_affinity,
        preferred,
        namespace,
        labels,
    }
}

/// Parses the pod's spread constraints. A pod with none gets the profile's defaults, provided it
/// has a default selector.
fn parse_spread_constraints(
    constraints: &Option<Vec<TopologySpreadConstraint>>,
    default_selector: Option<&SpreadSelector>,
    profile: &Profile,
    topology: &mut impl FnMut(&str) -> usize,
) -> Vec<SpreadConstraint> {
    let specified = constraints.as_deref().filter(|list| !list.is_empty());
    let parse = |c: &TopologySpreadConstraint| {
        let pod_selector = match (specified, default_selector) {
            (None, Some(default_selector)) => default_selector.clone(),
            _ => SpreadSelector::Labels(convert_selector(c.label_selector.as_ref())),
        };

        SpreadConstraint {
            topology: topology(&c.topology_key),
            max_skew: i64::from(c.max_skew),
            when_unsatisfiable: match c.when_unsatisfiable.as_str() {
                "ScheduleAnyway" => WhenUnsatisfiable::ScheduleAnyway,
                _ => WhenUnsatisfiable::DoNotSchedule,
            },
            min_domains: c.min_domains.and_then(|n| usize::try_from(n).ok()).unwrap_or(1),
            selector: pod_selector,
            honor_affinity: c.node_affinity_policy.as_deref() != Some("Ignore"),
            honor_taints: c.node_taints_policy.as_deref() == Some("Honor"),
        }
    };

    match (specified, &profile.default_spread_constraints) {
        (Some(specified), _) => specified.iter().map(parse).collect(),
        (None, _) if default_selector.is_none() => Vec::new(),
        (None, Some(list)) => list.iter().map(parse).collect(),
        (None, None) => SYSTEM_DEFAULT_CONSTRAINTS.iter().map(parse).collect(),
    }
}

/// Upstream's system default constraints, for pods that specify none.
static SYSTEM_DEFAULT_CONSTRAINTS: LazyLock<[TopologySpreadConstraint; 2]> = LazyLock::new(|| {
    [(LABEL_HOSTNAME, 3), (LABEL_ZONE, 5)].map(|(key, max_skew)| TopologySpreadConstraint {
        max_skew,
        topology_key: key.to_owned(),
        when_unsatisfiable: "ScheduleAnyway".to_owned(),
        ..TopologySpreadConstraint::default()
    })
});

#[cfg(test)]
mod tests {
    use super::*;
    use serde_json::json;

    fn pod_info(pod: serde_json::Value) -> PodInfo {
        let pod: Pod = client::json::from_value(pod).unwrap();
        PodInfo::from_pod(&pod, &Arc::default(), None, &mut |_| 0)
    }

    #[test]
    fn init_container_counts_only_if_its_request_is_larger() {
        let info = pod_info(json!({"spec": {
            "containers": [{"name": "a", "resources": {"requests": {"cpu": "100m", "memory": "1Mi"}}}],
            "initContainers": [
                {"name": "s", "restartPolicy": "Always", "resources": {"requests": {"cpu": "50m"}}},
                {"name": "i", "resources": {"requests": {"cpu": "200m"}}}
            ]
        }}));
        assert_eq!((info.requests.resources.cpu, info.requests.resources.memory), (250, 1 << 20));
        assert_eq!(info.requests.non_zero.cpu, 250);
    }

    #[test]
    fn pod_level_requests_override_container_requests() {
        let info = pod_info(json!({"spec": {
            "resources": {"requests": {"cpu": "2"}},
            "containers": [{"name": "a", "resources": {"requests": {"cpu": "100m", "memory": "1Mi"}}}],
        }}));
        assert_eq!((info.requests.resources.cpu, info.requests.resources.memory), (2000, 1 << 20));
    }

    #[test]
    fn untagged_image_is_normalized_to_latest() {
        assert_eq!(normalize_image_name("reg:5000/a"), "reg:5000/a:latest");
        assert_eq!(normalize_image_name("a@sha256:1"), "a@sha256:1");
        assert_eq!(normalize_image_name("a:1"), "a:1");
    }

    #[test]
    fn resize_uses_larger_request_unless_infeasible() {
        let one = |name, cpu| json!([{"name": name, "restartPolicy": "Always", "resources": {"requests": {"cpu": cpu}}}]);
        for (reason, cpu) in [("Deferred", 11_000), ("Infeasible", 3000)] {
            let info = pod_info(json!({
                "spec": {"nodeName": "n", "containers": one("c", "9"), "initContainers": one("s", "1")},
                "status": {"containerStatuses": one("c", "1"), "initContainerStatuses": one("s", "2"),
                    "conditions": [{"type": "PodResizePending", "status": "True", "reason": reason}]},
            }));
            assert_eq!(info.requests.resources.cpu, cpu, "{reason}");
        }
    }

    #[test]
    fn default_constraints_count_pods_of_the_same_service() {
        let web = BTreeMap::from([("app".to_owned(), "web".to_owned())]);
        let mut snapshot = crate::framework::snapshot::Snapshot::default();
        snapshot.services.update(&Key::new("ns", "s"), Some(web));

        let [own, other, other_namespace] =
            [("ns", "web"), ("ns", "db"), ("far", "web")].map(|(ns, app)| {
                let pod = json!({"metadata": {"namespace": ns, "labels": {"app": app}}});
                snapshot.pod_info(&client::json::from_value::<Pod>(pod).unwrap())
            });
        assert!(
            other.spread_constraints.is_empty() && other_namespace.spread_constraints.is_empty()
        );

        let counts =
            |of: &PodInfo| own.spread_constraints[0].counts_pod(&own.signature, &of.signature);
        assert_eq!([&own, &other, &other_namespace].map(counts), [true, false, false]);
    }

    #[test]
    fn default_selector_combines_services_and_controller() {
        let web = BTreeMap::from([("app".to_owned(), "web".to_owned())]);
        let mut snapshot = crate::framework::snapshot::Snapshot::default();
        snapshot.services.update(&Key::new("ns", "s"), Some(web));

        let pods = [("ReplicaSet", "web"), ("ReplicaSet", "db"), ("Other", "web"), ("Other", "db")];
        let pod_infos = pods.map(|(kind, app)| {
            let owner = json!({"apiVersion": "apps/v1", "kind": kind, "name": "o", "uid": kind, "controller": true});
            let pod = json!({"metadata": {"namespace": "ns", "labels": {"app": app}, "ownerReferences": [owner]}});
            snapshot.pod_info(&client::json::from_value::<Pod>(pod).unwrap())
        });

        let counted = |own: &PodInfo| {
            pod_infos
                .each_ref()
                .map(|of| own.spread_constraints[0].counts_pod(&own.signature, &of.signature))
        };
        assert_eq!(counted(&pod_infos[0]), [true, false, false, false]);
        assert_eq!(counted(&pod_infos[1]), [true, true, false, false]);
        assert_eq!(counted(&pod_infos[2]), [true, false, true, false]);
        assert!(pod_infos[3].spread_constraints.is_empty());
    }
}
