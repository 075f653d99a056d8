//! The filter plugins, which decide whether a pod can run on a node. Their failure reasons are
//! worded exactly as upstream's.
//!
//! The small plugins (NodeUnschedulable, NodeName, TaintToleration, NodeAffinity, NodePorts,
//! NodeResourcesFit, VolumeRestrictions, NodeDeclaredFeatures) are implemented here. The others
//! have their own modules.
//!
//! Upstream: `pkg/scheduler/framework/plugins`.

pub mod dynamic_resources;
pub mod inter_pod_affinity;
pub mod node_volume_limits;
pub mod pod_topology_spread;
pub mod scores;
pub mod volume_binding;

use std::borrow::Cow;
use std::sync::Arc;

use client::scheduling_helpers::{host_ports_conflict, selector_matches, tolerates};
use k8s_openapi::api::core::v1::Taint;

use crate::framework::pod_info::PodInfo;
use crate::framework::snapshot::{AssignedPod, NodeInfo, Snapshot};
use dynamic_resources::ClaimState;
use inter_pod_affinity::PodAffinityState;
use pod_topology_spread::TopologySpreadState;
use volume_binding::PodVolumeClaims;

/// A plugin that can reject a node. The discriminant is the plugin's bit in a `PluginSet`.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub enum Plugin {
    /// Rejects cordoned nodes.
    NodeUnschedulable,
    /// Rejects nodes other than `spec.nodeName`.
    NodeName,
    /// Rejects nodes with an untolerated taint.
    TaintToleration,
    /// Rejects nodes that do not match the node selector or required node affinity.
    NodeAffinity,
    /// Rejects nodes where a requested host port is in use.
    NodePorts,
    /// Rejects nodes with insufficient resources.
    NodeResourcesFit,
    /// Rejects nodes where the pod would exceed a constraint's `maxSkew`.
    PodTopologySpread,
    /// Rejects nodes that violate required pod affinity or anti-affinity.
    InterPodAffinity,
    /// Gang scheduling: rejects a pod if too few members of its group are schedulable. Modelled on
    /// the out-of-tree Coscheduling plugin.
    Group,
    /// Rejects nodes where the pod's PersistentVolumeClaims cannot be bound or used.
    VolumeBinding,
    /// Rejects nodes because of a conflicting disk or a `ReadWriteOncePod` claim that is in use.
    VolumeRestrictions,
    /// Rejects nodes outside the zone of a bound volume.
    VolumeZone,
    /// Rejects nodes that would exceed a CSI driver's attach limit.
    NodeVolumeLimits,
    /// Rejects nodes that cannot satisfy the pod's ResourceClaims.
    DynamicResources,
    /// Rejects nodes that do not declare a feature that the pod needs.
    NodeDeclaredFeatures,
    /// A scheduler extender rejected the node.
    Extender,
}

impl Plugin {
    /// All in-tree filter plugins, in upstream's order.
    pub const FILTERS: [Self; 14] = [
        Self::NodeUnschedulable,
        Self::NodeName,
        Self::TaintToleration,
        Self::NodeAffinity,
        Self::NodePorts,
        Self::NodeResourcesFit,
        Self::VolumeRestrictions,
        Self::NodeVolumeLimits,
        Self::VolumeBinding,
        Self::VolumeZone,
        Self::PodTopologySpread,
        Self::InterPodAffinity,
        Self::DynamicResources,
        Self::NodeDeclaredFeatures,
    ];

    /// Returns the plugin's name as used in configuration.
    #[must_use]
    pub fn name(self) -> &'static str {
        match self {
            Self::NodeUnschedulable => "NodeUnschedulable",
            Self::NodeName => "NodeName",
            Self::TaintToleration => "TaintToleration",
            Self::NodeAffinity => "NodeAffinity",
            Self::NodePorts => "NodePorts",
            Self::NodeResourcesFit => "NodeResourcesFit",
            Self::PodTopologySpread => "PodTopologySpread",
            Self::InterPodAffinity => "InterPodAffinity",
            Self::Group => "Group",
            Self::VolumeBinding => "VolumeBinding",
            Self::VolumeRestrictions => "VolumeRestrictions",
            Self::VolumeZone => "VolumeZone",
            Self::NodeVolumeLimits => "NodeVolumeLimits",
            Self::DynamicResources => "DynamicResources",
            Self::NodeDeclaredFeatures => "NodeDeclaredFeatures",
            Self::Extender => "Extender",
        }
    }

    /// Returns whether the plugin could reject any node for this pod. Most plugins can be skipped
    /// for most pods. Upstream: PreFilter returning `Skip`.
    fn applies_to(self, pod_info: &PodInfo, affinity: &PodAffinityState) -> bool {
        match self {
            Self::NodeName => !pod_info.node_name.is_empty(),
            Self::NodeAffinity => {
                let required = pod_info.required_node_affinity.is_some()
                    || pod_info.profile.added_required_affinity.is_some();
                required || !pod_info.node_selector.is_empty()
            }
            Self::NodePorts => !pod_info.requests.ports.is_empty(),
            Self::VolumeRestrictions if !pod_info.requests.disks.is_empty() => true,
            Self::VolumeRestrictions
            | Self::VolumeBinding
            | Self::VolumeZone
            | Self::NodeVolumeLimits => !pod_info.requests.claims.is_empty(),
            Self::PodTopologySpread => {
                pod_info.spread_constraints.iter().any(|constraint| constraint.hard)
            }
            Self::InterPodAffinity => !affinity.is_empty(),
            Self::DynamicResources => {
                !pod_info.resource_claims.is_empty() || pod_info.extended_resources.may_need_claim()
            }
            Self::NodeDeclaredFeatures => pod_info.restarts_all_containers,
            _ => true,
        }
    }

    /// Runs the plugin's filter on the node with index `id`. Returns `None` if the node passes.
    #[inline(always)] // called hundreds of times per pod, usually for a single comparison
    fn filter(self, cycle: &CycleState<'_>, id: usize, node: &NodeInfo) -> Option<Rejection> {
        match self {
            Self::NodeUnschedulable => filter_node_unschedulable(cycle, node),
            Self::NodeName => filter_node_name(cycle, node),
            Self::TaintToleration => filter_taint_toleration(cycle, node),
            Self::NodeAffinity => filter_node_affinity(cycle, node),
            Self::NodePorts => filter_node_ports(cycle, node),
            Self::NodeResourcesFit => filter_node_resources_fit(cycle, node),
            Self::VolumeRestrictions => filter_volume_restrictions(cycle, node),
            Self::VolumeBinding => filter_volume_binding(cycle, node),
            Self::VolumeZone => filter_volume_zone(cycle, node),
            Self::NodeVolumeLimits => filter_node_volume_limits(cycle, node),
            Self::PodTopologySpread => filter_pod_topology_spread(cycle, id),
            Self::InterPodAffinity => filter_inter_pod_affinity(cycle, id),
            Self::DynamicResources => filter_dynamic_resources(cycle, node),
            Self::NodeDeclaredFeatures => filter_node_declared_features(node),
            // These run once for the whole group, or once for all nodes, rather than per node.
            Self::Group | Self::Extender => None,
        }
    }
}

/// A bit set of plugins.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, PartialOrd, Ord)]
pub struct PluginSet(u16);

impl PluginSet {
    /// The set of all plugins.
    pub const ALL: Self = Self(u16::MAX);

    /// Creates a set from a list of plugins.
    #[must_use]
    pub const fn from_slice(list: &[Plugin]) -> Self {
        let mut bits = 0;
        let mut i = 0;
        while i < list.len() {
            bits |= 1 << list[i] as u16;
            i += 1;
        }

        Self(bits)
    }

    /// Adds a plugin to the set.
    pub fn insert(&mut self, plugin: Plugin) {
        self.0 |= 1 << plugin as u16;
    }

    /// Returns the union of the two sets.
    #[must_use]
    pub fn union(self, other: Self) -> Self {
        Self(self.0 | other.0)
    }

    /// Returns whether the two sets share a plugin.
    #[must_use]
    pub fn intersects(self, other: Self) -> bool {
        self.0 & other.0 != 0
    }
}

/// A filter plugin's rejection of a node. Upstream: an unschedulable `framework.Status`.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Rejection {
    /// The plugin that rejected the node.
    pub plugin: Plugin,
    /// The reasons, worded as upstream's.
    pub reasons: Vec<Cow<'static, str>>,
    /// Whether preemption could make the node feasible. `false` corresponds to
    /// `UnschedulableAndUnresolvable`.
    pub resolvable: bool,
}

/// The PreFilter results for one pod, computed once before nodes are filtered. Upstream:
/// `framework.CycleState`.
#[derive(Debug)]
pub struct CycleState<'a> {
    /// The pod being scheduled.
    pub pod_info: &'a PodInfo,
    /// The cluster state.
    pub snapshot: &'a Snapshot,
    /// The InterPodAffinity plugin's match counts.
    pub affinity: PodAffinityState,
    /// The PodTopologySpread plugin's match counts.
    pub spread: TopologySpreadState,
    /// The VolumeBinding plugin's view of the pod's PersistentVolumeClaims.
    pub volumes: PodVolumeClaims<'a>,
    /// The DynamicResources plugin's view of the pod's ResourceClaims.
    pub devices: ClaimState<'a>,
    /// The profile's filters that apply to this pod.
    filters: Vec<Plugin>,
}

impl<'a> CycleState<'a> {
    /// Runs the PreFilter step of every plugin.
    #[must_use]
    pub fn new(pod_info: &'a PodInfo, snapshot: &'a Snapshot) -> Self {
        let mut spread = TopologySpreadState::compute(pod_info, snapshot, true);
        let volumes = snapshot.storage.pre_filter(pod_info);
        let devices = snapshot.devices.pre_filter(pod_info);
        let mut affinity = PodAffinityState::pre_filter(pod_info, snapshot);

        // Count nominated pods too. Otherwise a victim's replacement would take the freed space and
        // be preempted in turn.
        for (node, nominated_pods) in &snapshot.nominated {
            let Some(id) = snapshot.node_index(node) else { continue };
            for (_, signature) in
                nominated_pods.values().filter(|(pod, _)| has_precedence(pod, pod_info))
            {
                affinity.update_anti_affinity(snapshot, &pod_info.signature, signature, id, 1);
                spread.add_nominated_pod(snapshot, &pod_info.signature, signature, id);
            }
        }

        let filters = pod_info
            .profile
            .filters
            .iter()
            .copied()
            .filter(|f| f.applies_to(pod_info, &affinity))
            .collect();
        Self { pod_info, snapshot, affinity, spread, volumes, devices, filters }
    }

    /// Returns the first rejection of the node with index `id`, or `None` if the node is feasible.
    #[must_use]
    pub fn run_filters(&self, id: usize, node: &NodeInfo) -> Option<Rejection> {
        self.run_all_filters(id, node).next()
    }

    /// Returns the rejections of all filters for the node with index `id`.
    pub fn run_all_filters<'b>(
        &'b self,
        id: usize,
        node: &'b NodeInfo,
    ) -> impl Iterator<Item = Rejection> + 'b {
        self.filters.iter().filter_map(move |plugin| plugin.filter(self, id, node))
    }
}

fn reject(
    plugin: Plugin,
    reason: impl Into<Cow<'static, str>>,
    resolvable: bool,
) -> Option<Rejection> {
    Some(Rejection { plugin, reasons: vec![reason.into()], resolvable })
}

/// TaintToleration plugin: returns the first `NoSchedule` or `NoExecute` taint that the pod does
/// not tolerate.
#[must_use]
pub fn find_untolerated_taint<'a>(pod_info: &PodInfo, node: &'a NodeInfo) -> Option<&'a Taint> {
    let hard = |t: &&Taint| t.effect == "NoSchedule" || t.effect == "NoExecute";
    node.taints().iter().filter(hard).find(|t| !tolerates(&pod_info.tolerations, t))
}

/// The VolumeRestrictions filter: checks for conflicting inline disks and `ReadWriteOncePod` claims
/// that are in use.
fn filter_volume_restrictions(cycle: &CycleState<'_>, node: &NodeInfo) -> Option<Rejection> {
    const READ_WRITE_ONCE_POD_CONFLICT: &str = "node has pod using PersistentVolumeClaim with the same name and ReadWriteOncePod access mode";
    for (disk, read_only) in &cycle.pod_info.requests.disks {
        let mut used = node.pods.iter().flat_map(|pod| &pod.requests.disks);
        if used.any(|(other, other_read_only)| other == disk && !(*read_only && *other_read_only)) {
            return reject(Plugin::VolumeRestrictions, "node(s) had no available disk", true);
        }
    }

    for claim in &cycle.volumes.read_write_once_pod {
        // Preemption on this node cannot remove a user of the claim that runs on another node.
        if cycle.snapshot.nodes_using_claim(claim).iter().any(|user| *user != node.name()) {
            return reject(Plugin::VolumeRestrictions, READ_WRITE_ONCE_POD_CONFLICT, false);
        }

        let uses = |pod: &Arc<AssignedPod>| {
            pod.key.namespace == claim.namespace && pod.requests.claims.contains(&claim.name)
        };

        if node.pods.iter().any(uses) {
            return reject(Plugin::VolumeRestrictions, READ_WRITE_ONCE_POD_CONFLICT, true);
        }
    }

    None
}

/// The VolumeBinding filter.
fn filter_volume_binding(cycle: &CycleState<'_>, node: &NodeInfo) -> Option<Rejection> {
    if let Some(reason) = &cycle.volumes.unschedulable_reason {
        return reject(Plugin::VolumeBinding, reason.clone(), false);
    }
    let reason = cycle.snapshot.storage.filter(&cycle.volumes, &node.node)?;
    reject(Plugin::VolumeBinding, reason, false)
}

/// The DynamicResources filter.
fn filter_dynamic_resources(cycle: &CycleState<'_>, node: &NodeInfo) -> Option<Rejection> {
    if let Some(reason) = &cycle.devices.unschedulable_reason {
        return reject(Plugin::DynamicResources, reason.clone(), false);
    }
    let reason = cycle.snapshot.devices.filter(cycle.pod_info, &cycle.devices, node)?;
    reject(Plugin::DynamicResources, reason, true)
}

/// The NodeDeclaredFeatures filter. It runs only for pods with a `RestartAllContainers` rule.
fn filter_node_declared_features(node: &NodeInfo) -> Option<Rejection> {
    if node.supports_restart_all {
        return None;
    }
    reject(Plugin::NodeDeclaredFeatures, "node(s) didn't match Pod's required features", false)
}

/// The NodeVolumeLimits filter.
fn filter_node_volume_limits(cycle: &CycleState<'_>, node: &NodeInfo) -> Option<Rejection> {
    let snapshot = cycle.snapshot;
    if snapshot.attachments.fits(&cycle.volumes.csi_volumes, node, &snapshot.storage) {
        return None;
    }
    reject(Plugin::NodeVolumeLimits, "node(s) exceed max volume count", true)
}

/// The VolumeZone filter.
fn filter_volume_zone(cycle: &CycleState<'_>, node: &NodeInfo) -> Option<Rejection> {
    if cycle.volumes.matches_zones(&node.node) {
        return None;
    }
    reject(Plugin::VolumeZone, "node(s) had no available volume zone", false)
}

/// The NodeUnschedulable filter: rejects a cordoned node unless the pod tolerates the unschedulable
/// taint.
fn filter_node_unschedulable(cycle: &CycleState<'_>, node: &NodeInfo) -> Option<Rejection> {
    if !node.cordoned_or_tainted
        || node.node.spec.as_ref().and_then(|s| s.unschedulable) != Some(true)
    {
        return None;
    }

    let taint = Taint {
        key: "node.kubernetes.io/unschedulable".into(),
        effect: "NoSchedule".into(),
        ..Taint::default()
    };

    if tolerates(&cycle.pod_info.tolerations, &taint) {
        return None;
    }

    reject(Plugin::NodeUnschedulable, "node(s) were unschedulable", false)
}

/// The NodeName filter.
fn filter_node_name(cycle: &CycleState<'_>, node: &NodeInfo) -> Option<Rejection> {
    let wanted = &cycle.pod_info.node_name;
    if wanted.is_empty() || wanted == node.name() {
        return None;
    }
    reject(Plugin::NodeName, "node(s) didn't match the requested node name", false)
}

/// The TaintToleration filter.
fn filter_taint_toleration(cycle: &CycleState<'_>, node: &NodeInfo) -> Option<Rejection> {
    find_untolerated_taint(cycle.pod_info, node)?;
    reject(Plugin::TaintToleration, "node(s) had untolerated taint(s)", false)
}

/// NodeAffinity plugin: returns whether the node matches the pod's node selector and required node
/// affinity.
#[must_use]
pub fn matches_node_affinity(pod_info: &PodInfo, node: &NodeInfo) -> bool {
    pod_info.node_selector.iter().all(|(key, value)| node.label(key) == Some(value))
        && pod_info.required_node_affinity.as_ref().is_none_or(|s| selector_matches(s, &node.node))
}

/// The NodeAffinity PreFilter step: if every required term selects nodes by `metadata.name`,
/// returns those names. No other node can be feasible.
#[must_use]
pub fn required_node_names(pod_info: &PodInfo) -> Option<Vec<&str>> {
    let mut names = Vec::new();
    for term in &pod_info.required_node_affinity.as_ref()?.node_selector_terms {
        let fields = term.match_fields.iter().flatten();
        let by_name =
            fields.into_iter().find(|r| r.key == "metadata.name" && r.operator == "In")?;
        names.extend(by_name.values.iter().flatten().map(String::as_str));
    }

    Some(names)
}

/// The NodeAffinity filter, including the profile's `addedAffinity`.
fn filter_node_affinity(cycle: &CycleState<'_>, node: &NodeInfo) -> Option<Rejection> {
    let enforced = cycle.pod_info.profile.added_required_affinity.as_ref();
    if enforced.is_some_and(|selector| !selector_matches(selector, &node.node)) {
        let reason = "node(s) didn't match scheduler-enforced node affinity";
        return reject(Plugin::NodeAffinity, reason, false);
    }

    if matches_node_affinity(cycle.pod_info, node) {
        return None;
    }

    reject(Plugin::NodeAffinity, "node(s) didn't match Pod's node affinity/selector", false)
}

/// The NodePorts filter.
fn filter_node_ports(cycle: &CycleState<'_>, node: &NodeInfo) -> Option<Rejection> {
    let wanted = &cycle.pod_info.requests.ports;
    if wanted.is_empty() {
        return None;
    }

    let reserved = nominated_requests(cycle, node).flat_map(|requests| &requests.ports);
    if !host_ports_conflict(wanted, node.ports.keys().chain(reserved)) {
        return None;
    }

    let reason = "node(s) didn't have free ports for the requested pod ports";
    reject(Plugin::NodePorts, reason, true)
}

/// Returns the requests of the pods nominated to the node that have equal or higher priority.
fn nominated_requests<'a>(
    cycle: &'a CycleState<'_>,
    node: &NodeInfo,
) -> impl Iterator<Item = &'a crate::framework::pod_info::PodRequests> {
    let nominated = Some(&cycle.snapshot.nominated).filter(|all| !all.is_empty());
    let nominated_pods = nominated.and_then(|all| all.get(node.name())).into_iter().flatten();
    nominated_pods
        .map(|(_, (pod, _))| pod)
        .filter(|pod| has_precedence(pod, cycle.pod_info))
        .map(|pod| &pod.requests)
}

/// Returns whether a nominated pod's reservation applies against the pod being scheduled.
fn has_precedence(nominated: &AssignedPod, pod_info: &PodInfo) -> bool {
    nominated.priority >= pod_info.priority && nominated.key != pod_info.key
}

/// The NodeResourcesFit filter.
fn filter_node_resources_fit(cycle: &CycleState<'_>, node: &NodeInfo) -> Option<Rejection> {
    let mut requested = Cow::Borrowed(&node.requested);
    let mut pods = node.pods.len();
    for requests in nominated_requests(cycle, node) {
        requested.to_mut().add(&requests.resources, 1);
        pods += 1;
    }

    let mut reasons: Vec<Cow<'static, str>> = Vec::new();
    if pods >= node.max_pods {
        reasons.push("Too many pods".into());
    }

    let wanted = &cycle.pod_info.requests.resources;
    if wanted.cpu > 0 && wanted.cpu > node.allocatable.cpu - requested.cpu {
        reasons.push("Insufficient cpu".into());
    }
    if wanted.memory > 0 && wanted.memory > node.allocatable.memory - requested.memory {
        reasons.push("Insufficient memory".into());
    }

    let ignores = |name: &str| {
        cycle.pod_info.profile.fit.ignores(name)
            || cycle.snapshot.devices.provides_resource(cycle.pod_info, name, node)
    };

    for (name, wanted) in wanted.scalar.iter().filter(|(_, wanted)| **wanted > 0) {
        if !ignores(name) && *wanted > node.allocatable.get(name) - requested.get(name) {
            reasons.push(format!("Insufficient {name}").into());
        }
    }

    if reasons.is_empty() {
        return None;
    }

    // Preemption cannot help if the pod would not fit even on the empty node.
    let fits_empty_node =
        wanted.iter().all(|(name, wanted)| ignores(name) || wanted <= node.allocatable.get(name));
    Some(Rejection { plugin: Plugin::NodeResourcesFit, reasons, resolvable: fits_empty_node })
}

/// The PodTopologySpread filter.
fn filter_pod_topology_spread(cycle: &CycleState<'_>, id: usize) -> Option<Rejection> {
    let (reason, resolvable) = cycle.spread.filter(cycle.snapshot, id)?;
    reject(Plugin::PodTopologySpread, reason, resolvable)
}

/// The InterPodAffinity filter.
fn filter_inter_pod_affinity(cycle: &CycleState<'_>, id: usize) -> Option<Rejection> {
    let (reason, resolvable) =
        cycle.affinity.filter(cycle.snapshot, &cycle.pod_info.signature, id)?;
    reject(Plugin::InterPodAffinity, reason, resolvable)
}
