//! The scheduler's view of the cluster: nodes, the pods assigned to them, and the objects that
//! plugins read.
//!
//! Unlike upstream's snapshot, it is updated in place by each event and never rebuilt. Pods with
//! the same signature form one `PodClass`, so affinity terms are evaluated once per class. Nodes
//! and topology domains have dense indices, so per-domain counts are plain vectors.

use std::collections::{BTreeMap, BTreeSet, HashMap, HashSet};
use std::sync::Arc;

use apimachinery::node_features::RESTART_ALL_CONTAINERS;
use apimachinery::selector::LabelSelector;
use client::Key;
use client::scheduling_helpers::HostPort;
use collect_btree::CollectBTree as _;
use k8s_openapi::api::core::v1::{Node, Taint};
use k8s_openapi::apimachinery::pkg::apis::meta::v1::ObjectMeta;

use crate::dra::DraCache;
use crate::framework::pod_info::{
    Namespaces, NonZeroRequests, PodInfo, PodRequests, PodSignature, SpreadSelector,
};
use crate::framework::profile::Profiles;
use crate::framework::resources::Resources;
use crate::framework::service_selectors::ServiceSelectors;
use crate::framework::slim_pod::Pod;
use crate::framework::storage::StorageCache;

/// A node with the aggregated requests of its pods. Upstream: `framework.NodeInfo`.
#[derive(Debug, Clone)]
pub struct NodeInfo {
    /// The node's index in the snapshot.
    pub index: usize,
    /// The Node object, trimmed to its name, labels and spec.
    pub node: Arc<Node>,
    /// Whether the node is cordoned or tainted. Cached so that filters can skip the common case
    /// cheaply.
    pub cordoned_or_tainted: bool,
    /// Whether the node declares the feature that `RestartAllContainers` rules need.
    pub supports_restart_all: bool,
    /// The resources available to pods.
    pub allocatable: Resources,
    /// The maximum number of pods.
    pub max_pods: usize,
    /// The sum of the pods' requests.
    pub requested: Resources,
    /// The sum of the pods' CPU and memory requests with non-zero defaults, for scoring.
    pub non_zero_requested: NonZeroRequests,
    /// The host ports in use, each with the number of pods that use it.
    pub ports: BTreeMap<HostPort, usize>,
    /// The bound and assumed pods.
    pub pods: Vec<Arc<AssignedPod>>,
}

impl NodeInfo {
    /// The node's name.
    #[must_use]
    pub fn name(&self) -> &str {
        self.node.metadata.name.as_deref().unwrap_or_default()
    }

    /// Returns the value of a node label.
    #[must_use]
    pub fn label(&self, key: &str) -> Option<&str> {
        self.node.metadata.labels.as_ref()?.get(key).map(String::as_str)
    }

    /// Returns the node's taints.
    #[must_use]
    pub fn taints(&self) -> &[Taint] {
        if !self.cordoned_or_tainted {
            return &[];
        }
        self.node.spec.as_ref().and_then(|s| s.taints.as_deref()).unwrap_or_default()
    }

    /// Refreshes the fields derived from the Node object.
    fn set_node(&mut self, node: &Node) {
        let allocatable = node.status.as_ref().and_then(|s| s.allocatable.as_ref());
        self.allocatable = Resources::from_resource_list(allocatable);
        self.max_pods = usize::try_from(self.allocatable.get("pods")).unwrap_or(0);

        // Drop unneeded entries, because even a one-entry `BTreeMap` allocates about 400 bytes.
        let scalar = std::mem::take(&mut self.allocatable.scalar).into_iter();
        self.allocatable.scalar =
            scalar.filter(|(name, quantity)| *quantity != 0 && name != "pods").collect_map();

        let mut declared = node.status.iter().flat_map(|s| s.declared_features.iter().flatten());
        self.supports_restart_all = declared.any(|feature| feature == RESTART_ALL_CONTAINERS);

        let spec = node.spec.as_ref();
        self.cordoned_or_tainted =
            spec.is_some_and(|s| s.taints.is_some() || s.unschedulable == Some(true));

        let name = node.metadata.name.clone();
        let labels = node.metadata.labels.clone();
        let metadata = ObjectMeta { name, labels, ..ObjectMeta::default() };
        self.node = Arc::new(Node { metadata, spec: node.spec.clone(), status: None });
    }

    /// Adds a pod and its requests to the node.
    pub fn add(&mut self, pod: Arc<AssignedPod>) {
        self.requested.add(&pod.requests.resources);
        self.non_zero_requested.cpu += pod.requests.non_zero.cpu;
        self.non_zero_requested.memory += pod.requests.non_zero.memory;

        for port in &pod.requests.ports {
            *self.ports.entry(port.clone()).or_default() += 1;
        }
        self.pods.push(pod);
    }

    /// Removes a pod and its requests from the node.
    pub fn remove(&mut self, key: &Key) {
        let Some(position) = self.pods.iter().position(|p| p.key == *key) else { return };
        let pod = self.pods.swap_remove(position);

        self.requested.subtract(&pod.requests.resources);
        self.non_zero_requested.cpu -= pod.requests.non_zero.cpu;
        self.non_zero_requested.memory -= pod.requests.non_zero.memory;

        for port in &pod.requests.ports {
            if let Some(users) = self.ports.get_mut(port) {
                *users -= 1;
                if *users == 0 {
                    self.ports.remove(port);
                }
            }
        }
    }
}

/// A pod that is bound to, or assumed on, a node.
#[derive(Debug, Clone)]
pub struct AssignedPod {
    /// The pod's namespace and name.
    pub key: Key,
    /// The pod's UID.
    pub uid: String,
    /// The node's name.
    pub node: String,
    /// What the pod occupies on the node.
    pub requests: PodRequests,
    /// The index of the pod's `PodClass`.
    pub class: usize,
    /// The pod's priority.
    pub priority: i32,
    /// The start time, or the creation time if the pod has not started, in Unix seconds.
    pub start_time_seconds: i64,
}

/// A pending pod for which preemption has freed resources on a node.
#[derive(Debug, Clone)]
pub struct NominatedPod {
    /// The pod's priority.
    pub priority: i32,
    /// What the pod will occupy on the node.
    pub requests: PodRequests,
    /// The attributes that affinity terms and spread constraints match against.
    pub signature: Arc<PodSignature>,
}

/// Whether a pod joins or leaves a node.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum PodChange {
    /// The pod is added to the node.
    Added,
    /// The pod is removed from the node.
    Removed,
}

impl PodChange {
    /// Returns the change in the number of pods.
    #[must_use]
    pub fn delta(self) -> i64 {
        match self {
            Self::Added => 1,
            Self::Removed => -1,
        }
    }
}

/// The assigned pods that share one signature.
#[derive(Debug)]
pub struct PodClass {
    /// The shared signature.
    pub signature: Arc<PodSignature>,
    /// The number of pods by node index.
    pub pods_per_node: HashMap<usize, u32>,
    /// The total number of pods, including those on nodes that are not known yet.
    total: usize,
}

/// Once this many topology keys are tracked, a new key gets its own entry only if some node has
/// that label.
const MAX_TOPOLOGY_KEYS: usize = 256;

/// The domains (label values) of one topology key.
#[derive(Debug, Default)]
pub struct Topology {
    /// The topology key.
    pub key: String,
    /// The domain index of each node, or `None` if the node lacks the label.
    pub domain_by_node: Vec<Option<u32>>,
    domain_indices: HashMap<String, u32>,
}

impl Topology {
    /// Returns the number of domain indices assigned so far, including those no longer in use.
    #[must_use]
    pub fn domain_count(&self) -> usize {
        self.domain_indices.len()
    }

    /// Records a node's label value, assigning an index to a new value.
    fn set_domain(&mut self, id: usize, value: Option<&str>) {
        if self.domain_by_node.len() <= id {
            self.domain_by_node.resize(id + 1, None);
        }

        self.domain_by_node[id] = value.map(|value| match self.domain_indices.get(value) {
            Some(index) => *index,
            None => {
                let index = u32::try_from(self.domain_indices.len()).unwrap_or(u32::MAX);
                self.domain_indices.insert(value.to_owned(), index);
                index
            }
        });
    }
}

/// A container image that is present on some nodes. Used by the ImageLocality plugin.
#[derive(Debug, Default)]
pub struct ImageState {
    /// The image size in bytes.
    pub bytes: i64,
    /// The indices of the nodes that have the image.
    pub nodes: HashSet<usize>,
}

/// The parts of a PodDisruptionBudget (PDB) that preemption reads.
#[derive(Debug, Clone)]
pub struct PdbInfo {
    /// The PDB's namespace.
    pub namespace: String,
    /// Selects the pods that the PDB covers.
    pub selector: LabelSelector,
    /// `status.disruptionsAllowed`.
    pub disruptions_allowed: i32,
    /// The names of the pods whose eviction the PDB has already counted (`status.disruptedPods`).
    pub disrupted_pods: BTreeSet<String>,
}

/// The cluster state that scheduling decisions are based on, including assumed pods.
#[derive(Debug, Default)]
pub struct Snapshot {
    nodes: Vec<Option<NodeInfo>>,
    node_indices: BTreeMap<String, usize>,
    free_indices: Vec<usize>,
    /// The number of pods assigned to each node that is not in the snapshot.
    pods_on_missing_nodes: HashMap<String, usize>,
    assigned_pods: HashMap<Key, Arc<AssignedPod>>,
    /// For each PersistentVolumeClaim, the node of every pod that uses it.
    claim_users: HashMap<Key, Vec<String>>,
    classes: Vec<Option<PodClass>>,
    class_by_signature: HashMap<Arc<PodSignature>, usize>,
    topologies: Vec<Topology>,
    images: HashMap<String, ImageState>,
    /// Nominated pods, by node name.
    pub nominated: BTreeMap<String, BTreeMap<Key, NominatedPod>>,
    /// Namespace labels, for affinity terms.
    pub namespaces: Namespaces,
    /// Service selectors, for default spread constraints.
    pub services: ServiceSelectors,
    /// PodDisruptionBudgets, for preemption.
    pub pdbs: BTreeMap<Key, PdbInfo>,
    /// Claims, volumes and the other storage objects.
    pub storage: StorageCache,
    /// ResourceClaims, DeviceClasses and ResourceSlices.
    pub devices: DraCache,
    /// The scheduling profiles.
    pub profiles: Profiles,
}

impl Snapshot {
    /// Creates an empty snapshot with the given profiles.
    #[must_use]
    pub fn new(profiles: Profiles) -> Self {
        Self { profiles, ..Self::default() }
    }

    /// Parses a pending or assigned pod, registering the topology keys that it uses.
    pub fn pod_info(&mut self, pod: &Pod) -> PodInfo {
        let scheduler_name = pod.spec.as_ref().and_then(|s| s.scheduler_name.as_deref());
        let profile =
            self.profiles.get(scheduler_name).unwrap_or_else(|| self.profiles.first()).clone();
        let default_selector = SpreadSelector::default_for(pod, &self.services);

        PodInfo::from_pod(pod, &profile, default_selector.as_ref(), &mut |key| {
            self.topology_index(key)
        })
    }

    /// Returns the index of a topology key, registering the key if it is new.
    fn topology_index(&mut self, key: &str) -> usize {
        if let Some(index) = self.topologies.iter().position(|t| t.key == key) {
            return index;
        }

        // Topologies are never freed, and one pod can name thousands of keys. All keys that no node
        // has behave alike, so the surplus ones share the topology of the empty key.
        let is_surplus = self.topologies.len() >= MAX_TOPOLOGY_KEYS
            && !key.is_empty()
            && self.nodes().all(|node| node.label(key).is_none());
        if is_surplus {
            return self.topology_index("");
        }

        let mut topology = Topology { key: key.to_owned(), ..Topology::default() };
        for node in self.nodes() {
            topology.set_domain(node.index, node.label(key));
        }
        self.topologies.push(topology);
        self.topologies.len() - 1
    }

    /// Adds or updates a node.
    pub fn upsert_node(&mut self, node: Arc<Node>) {
        let name = node.metadata.name.clone().unwrap_or_default();
        let existing = self.node_indices.get(&name).copied();
        let id = existing.unwrap_or_else(|| {
            let id = self.free_indices.pop().unwrap_or(self.nodes.len());
            if id == self.nodes.len() {
                self.nodes.push(None);
            }

            self.node_indices.insert(name.clone(), id);
            id
        });
        self.compact_domains();

        for topology in &mut self.topologies {
            let labels = node.metadata.labels.as_ref();
            topology.set_domain(id, labels.and_then(|l| l.get(&topology.key)).map(String::as_str));
        }

        self.update_images(id, Some(&node));
        let node_info = self.nodes[id].get_or_insert_with(|| NodeInfo {
            index: id,
            node: node.clone(),
            cordoned_or_tainted: false,
            supports_restart_all: false,
            allocatable: Resources::default(),
            max_pods: 0,
            requested: Resources::default(),
            non_zero_requested: NonZeroRequests::default(),
            ports: BTreeMap::new(),
            pods: Vec::new(),
        });
        node_info.set_node(&node);

        if self.pods_on_missing_nodes.remove(&name).is_some() {
            // Pod events may arrive before the event for their node.
            let pods: Vec<_> =
                self.assigned_pods.values().filter(|p| p.node == name).cloned().collect();
            for assigned in pods {
                self.update_counts(&assigned, PodChange::Added);
            }
        }
    }

    /// Removes a node. Its pods are kept in case the node reappears.
    pub fn remove_node(&mut self, name: &str) {
        let Some(id) = self.node_indices.remove(name) else { return };
        self.update_images(id, None);

        for topology in &mut self.topologies {
            topology.set_domain(id, None);
        }
        for class in self.classes.iter_mut().flatten() {
            class.pods_per_node.remove(&id);
        }
        if let Some(node_info) =
            self.nodes[id].take().filter(|node_info| !node_info.pods.is_empty())
        {
            self.pods_on_missing_nodes.insert(name.to_owned(), node_info.pods.len());
        }

        self.free_indices.push(id);
    }

    /// Reassigns the domain indices of any topology in which most are stale.
    fn compact_domains(&mut self) {
        let limit = 2 * self.nodes.len() + 64;
        let mut topologies = std::mem::take(&mut self.topologies);
        for topology in topologies.iter_mut().filter(|t| t.domain_count() > limit) {
            topology.domain_indices.clear();
            for node in self.nodes() {
                topology.set_domain(node.index, node.label(&topology.key.clone()));
            }
        }

        self.topologies = topologies;
    }

    /// Updates the image index for a node, or removes the node from it if `node` is `None`.
    fn update_images(&mut self, id: usize, node: Option<&Node>) {
        let status = node.and_then(|n| n.status.as_ref());
        let mut sizes: HashMap<&str, i64> = HashMap::new();
        for image in status.and_then(|s| s.images.as_ref()).into_iter().flatten() {
            for name in image.names.iter().flatten() {
                sizes.insert(name, image.size_bytes.unwrap_or(0));
            }
        }

        self.images.retain(|name, image| {
            if !sizes.contains_key(name.as_str()) {
                image.nodes.remove(&id);
            }
            !image.nodes.is_empty()
        });

        for (name, bytes) in sizes {
            let image = self.images.entry(name.to_owned()).or_default();
            image.bytes = bytes;
            image.nodes.insert(id);
        }
    }

    /// Adds a bound or assumed pod to a node, replacing any earlier assignment.
    pub fn add_pod(&mut self, pod_info: &PodInfo, node: &str) {
        self.remove_pod(&pod_info.key);
        let class = self.intern_class(&pod_info.signature);
        let assigned = Arc::new(pod_info.to_assigned(node, class));
        self.update_counts(&assigned, PodChange::Added);

        if let Some(class) = &mut self.classes[class] {
            class.total += 1;
        }

        for claim in &pod_info.requests.claims {
            let claim = Key::new(pod_info.key.namespace.clone(), claim.clone());
            self.claim_users.entry(claim).or_default().push(node.to_owned());
        }

        self.assigned_pods.insert(pod_info.key.clone(), assigned);
    }

    /// Returns the node of every pod that uses the PersistentVolumeClaim.
    #[must_use]
    pub fn nodes_using_claim(&self, claim: &Key) -> &[String] {
        self.claim_users.get(claim).map(Vec::as_slice).unwrap_or_default()
    }

    /// Calls `inspect` with the pod temporarily removed. Its second argument is the node that the
    /// pod was assigned to.
    pub fn with_pod_removed<T>(
        &mut self,
        pod_info: &PodInfo,
        inspect: impl FnOnce(&Self, Option<&str>) -> T,
    ) -> T {
        let assigned = self.remove_pod(&pod_info.key);
        let node = assigned.as_ref().map(|assigned| assigned.node.as_str());
        let result = inspect(self, node);
        node.inspect(|node| self.add_pod(pod_info, node));
        result
    }

    /// Removes a pod and returns its assignment, if it had one.
    pub fn remove_pod(&mut self, key: &Key) -> Option<Arc<AssignedPod>> {
        let assigned = self.assigned_pods.remove(key)?;
        self.update_counts(&assigned, PodChange::Removed);

        for claim in &assigned.requests.claims {
            let claim = Key::new(key.namespace.clone(), claim.clone());
            let Some(users) = self.claim_users.get_mut(&claim) else { continue };
            if let Some(position) = users.iter().position(|node| *node == assigned.node) {
                users.swap_remove(position);
            }
            if users.is_empty() {
                self.claim_users.remove(&claim);
            }
        }

        if let Some(class) = &mut self.classes[assigned.class] {
            class.total -= 1;
            if class.total == 0 {
                self.class_by_signature.remove(&class.signature);
                self.classes[assigned.class] = None;
            }
        }

        Some(assigned)
    }

    /// Returns the index of the class with this signature, creating the class if needed.
    fn intern_class(&mut self, signature: &Arc<PodSignature>) -> usize {
        if let Some(id) = self.class_by_signature.get(signature) {
            return *id;
        }

        let class =
            PodClass { signature: signature.clone(), pods_per_node: HashMap::new(), total: 0 };
        let id = match self.classes.iter().position(Option::is_none) {
            Some(id) => {
                self.classes[id] = Some(class);
                id
            }
            None => {
                self.classes.push(Some(class));
                self.classes.len() - 1
            }
        };
        self.class_by_signature.insert(signature.clone(), id);

        id
    }

    /// Adds the pod to, or removes it from, the totals of its node and class.
    fn update_counts(&mut self, assigned: &Arc<AssignedPod>, change: PodChange) {
        let Some(id) = self.node_indices.get(&assigned.node).copied() else {
            let pods = self.pods_on_missing_nodes.entry(assigned.node.clone()).or_default();
            *pods = match change {
                PodChange::Added => *pods + 1,
                PodChange::Removed => pods.saturating_sub(1),
            };

            if *pods == 0 {
                self.pods_on_missing_nodes.remove(&assigned.node);
            }

            return;
        };

        let (Some(node_info), Some(class)) =
            (&mut self.nodes[id], &mut self.classes[assigned.class])
        else {
            return;
        };

        if change == PodChange::Added {
            node_info.add(assigned.clone());
            *class.pods_per_node.entry(id).or_default() += 1;
        } else {
            node_info.remove(&assigned.key);
            if let Some(count) = class.pods_per_node.get_mut(&id) {
                *count -= 1;
                if *count == 0 {
                    class.pods_per_node.remove(&id);
                }
            }
        }
    }

    /// Clears the pod's nomination.
    pub fn clear_nomination(&mut self, key: &Key) {
        self.nominated.retain(|_, pods| {
            pods.remove(key);
            !pods.is_empty()
        });
    }

    /// Nominates the pod to `node`. An empty name clears the nomination.
    pub fn nominate(&mut self, pod_info: &PodInfo, node: &str) {
        self.clear_nomination(&pod_info.key);
        if !node.is_empty() {
            let nominated = NominatedPod {
                priority: pod_info.priority,
                requests: pod_info.requests.clone(),
                signature: pod_info.signature.clone(),
            };
            self.nominated
                .entry(node.to_owned())
                .or_default()
                .insert(pod_info.key.clone(), nominated);
        }
    }

    /// Returns the pods nominated to `node` that `pod` must leave room for: the other pods with
    /// equal or higher priority.
    pub fn nominated_pods<'a>(
        &'a self,
        node: &NodeInfo,
        pod: &'a PodInfo,
    ) -> impl Iterator<Item = &'a NominatedPod> + use<'a> {
        // Filters call this for every node, so skip the name lookup in the common case.
        let on_node =
            if self.nominated.is_empty() { None } else { self.nominated.get(node.name()) };
        on_node
            .into_iter()
            .flatten()
            .filter(|(key, nominated)| nominated.priority >= pod.priority && **key != pod.key)
            .map(|(_, nominated)| nominated)
    }

    /// Iterates over the nodes that have nominated pods.
    pub fn nodes_with_nominations(&self) -> impl Iterator<Item = &NodeInfo> {
        self.nominated.keys().filter_map(|name| self.node_by_name(name))
    }

    /// Returns the node with this name.
    #[must_use]
    pub fn node_by_name(&self, name: &str) -> Option<&NodeInfo> {
        self.node(self.node_index(name)?)
    }

    /// Iterates over the nodes in index order.
    pub fn nodes(&self) -> impl Iterator<Item = &NodeInfo> {
        self.nodes.iter().flatten()
    }

    /// Returns the number of nodes.
    #[must_use]
    pub fn node_count(&self) -> usize {
        self.node_indices.len()
    }

    /// Returns the exclusive upper bound of the node indices.
    #[must_use]
    pub fn node_index_bound(&self) -> usize {
        self.nodes.len()
    }

    /// Returns the node with this index.
    #[must_use]
    pub fn node(&self, id: usize) -> Option<&NodeInfo> {
        self.nodes.get(id)?.as_ref()
    }

    /// Returns the index of the node with this name.
    #[must_use]
    pub fn node_index(&self, name: &str) -> Option<usize> {
        self.node_indices.get(name).copied()
    }

    /// Iterates over the classes of assigned pods.
    pub fn classes(&self) -> impl Iterator<Item = &PodClass> {
        self.classes.iter().flatten()
    }

    /// Returns the signature of an assigned pod.
    #[must_use]
    pub fn signature(&self, assigned: &AssignedPod) -> Option<&Arc<PodSignature>> {
        self.classes.get(assigned.class)?.as_ref().map(|class| &class.signature)
    }

    /// Returns the topology with an index assigned by `Snapshot::pod_info`.
    #[must_use]
    pub fn topology(&self, index: usize) -> &Topology {
        &self.topologies[index]
    }

    /// Returns an image's state, or `None` if no node has it.
    #[must_use]
    pub fn image(&self, name: &str) -> Option<&ImageState> {
        self.images.get(name)
    }

    /// Returns the assignment of a bound or assumed pod.
    #[must_use]
    pub fn assigned_pod(&self, key: &Key) -> Option<&Arc<AssignedPod>> {
        self.assigned_pods.get(key)
    }
}

impl PodInfo {
    fn to_assigned(&self, node: &str, class: usize) -> AssignedPod {
        AssignedPod {
            key: self.key.clone(),
            uid: self.uid.clone(),
            node: node.to_owned(),
            requests: self.requests.clone(),
            class,
            priority: self.priority,
            start_time_seconds: self.start_time_seconds,
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use serde_json::json;

    fn node(labels: serde_json::Value) -> Arc<Node> {
        let images = json!([{"names": ["a:1"], "sizeBytes": 7}]);
        let node =
            json!({"metadata": {"name": "n", "labels": labels}, "status": {"images": images}});
        Arc::new(client::json::from_value(node).unwrap())
    }

    #[test]
    fn removing_pod_and_node_releases_all_state() {
        let mut snapshot = Snapshot::default();
        let pod: Pod = client::json::from_value(json!({
            "metadata": {"name": "p", "namespace": "ns"},
            "spec": {"containers": [{"name": "a", "ports": [{"hostPort": 80, "containerPort": 80}],
                "resources": {"requests": {"cpu": "1"}}}]}
        }))
        .unwrap();

        let pod_info = snapshot.pod_info(&pod);
        snapshot.add_pod(&pod_info, "n");
        snapshot.upsert_node(node(json!({})));

        let used = |s: &Snapshot| s.nodes().map(|n| n.requested.cpu).sum::<i64>();
        assert_eq!((used(&snapshot), snapshot.classes().count()), (1000, 1));
        snapshot.remove_pod(&Key::new("ns", "p"));

        let node_info = snapshot.node(0).unwrap();
        assert!(node_info.ports.is_empty() && node_info.pods.is_empty());
        assert_eq!((used(&snapshot), snapshot.classes().count()), (0, 0));
        snapshot.remove_node("n");
        assert!(snapshot.image("a:1").is_none());
    }

    #[test]
    fn topology_tracks_node_label_changes() {
        let mut snapshot = Snapshot::default();
        snapshot.upsert_node(node(json!({"z": "1"})));

        let z = snapshot.topology_index("z");
        assert_eq!(snapshot.topology(z).domain_by_node, [Some(0)]);
        snapshot.upsert_node(node(json!({"z": "2"})));
        assert_eq!(snapshot.topology(z).domain_by_node, [Some(1)]);
        snapshot.remove_node("n");
        assert_eq!(snapshot.topology(z).domain_by_node, [None]);
    }

    #[test]
    fn unused_topology_keys_are_bounded() {
        let mut snapshot = Snapshot::default();

        for n in 0..1000 {
            let index = snapshot.topology_index(&format!("key-{n}"));
            assert_eq!(snapshot.topology(index).domain_count(), 0);
        }

        assert_eq!(snapshot.topologies.len(), MAX_TOPOLOGY_KEYS + 1);
    }
}
