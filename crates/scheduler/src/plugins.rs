//! Where a pod can run: each filter refuses a node with the words upstream uses, or lets it pass. Pure.

pub mod dynamic_resources;
pub mod inter_pod_affinity;
pub mod node_volume_limits;
pub mod pod_topology_spread;
pub mod scores;
pub mod volume_binding;

use std::borrow::Cow;
use std::sync::Arc;

use client::scheduling_helpers::{ports_clash, selector_matches, tolerates};
use k8s_openapi::api::core::v1::Taint;

use crate::framework::pod_info::Ask;
use crate::framework::snapshot::{NodeState, Placed, Snapshot};
use dynamic_resources::Wanted;
use inter_pod_affinity::Near;
use pod_topology_spread::Spread;
use volume_binding::Demand;

/// Who refuses, by upstream's names; a bit each.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub enum Plugin {
    /// A cordoned node.
    NodeUnschedulable,
    /// Not the node that the pod names.
    NodeName,
    /// A taint.
    TaintToleration,
    /// The pod's node selector or affinity.
    NodeAffinity,
    /// A host port in use.
    NodePorts,
    /// Too little of something.
    NodeResourcesFit,
    /// Skew.
    PodTopologySpread,
    /// Other pods.
    InterPodAffinity,
    /// The rest of its group.
    Group,
    /// Its volumes.
    VolumeBinding,
    /// A claim that is one pod's alone.
    VolumeRestrictions,
    /// The zone of a volume.
    VolumeZone,
    /// More volumes than can be attached.
    NodeVolumeLimits,
    /// Its devices.
    DynamicResources,
    /// A feature that the node does not declare.
    NodeDeclaredFeatures,
    /// A program of somebody else.
    Extender,
}

impl Plugin {
    /// All that refuse nodes, in upstream's order.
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

    /// Its name.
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

    /// Whether there can be a node that it refuses this pod. Most pods ask for little, and most filters need see no node.
    fn concerns(self, ask: &Ask, near: &Near) -> bool {
        match self {
            Self::NodeName => !ask.node_name.is_empty(),
            Self::NodeAffinity => {
                let required = ask.node_required.is_some() || ask.profile.node_required.is_some();
                required || !ask.node_selector.is_empty()
            }
            Self::NodePorts => !ask.takes.ports.is_empty(),
            Self::VolumeRestrictions if !ask.takes.disks.is_empty() => true,
            Self::VolumeRestrictions
            | Self::VolumeBinding
            | Self::VolumeZone
            | Self::NodeVolumeLimits => !ask.takes.claims.is_empty(),
            Self::PodTopologySpread => ask.spread.iter().any(|constraint| constraint.hard),
            Self::InterPodAffinity => !near.is_empty(),
            Self::DynamicResources => !ask.devices.is_empty() || ask.extended.is_open(),
            Self::NodeDeclaredFeatures => ask.restarts_all,
            _ => true,
        }
    }

    /// Why it refuses the node with this number, if it does.
    #[inline(always)] // asked hundreds of times a pod, mostly for one comparison
    fn refusal(self, cycle: &Cycle<'_>, id: usize, node: &NodeState) -> Option<Refusal> {
        match self {
            Self::NodeUnschedulable => unschedulable(cycle, node),
            Self::NodeName => name(cycle, node),
            Self::TaintToleration => taints(cycle, node),
            Self::NodeAffinity => affinity(cycle, node),
            Self::NodePorts => ports(cycle, node),
            Self::NodeResourcesFit => resources(cycle, node),
            Self::VolumeRestrictions => restrictions(cycle, node),
            Self::VolumeBinding => volumes(cycle, node),
            Self::VolumeZone => zone(cycle, node),
            Self::NodeVolumeLimits => limits(cycle, node),
            Self::PodTopologySpread => spread(cycle, id),
            Self::InterPodAffinity => near(cycle, id),
            Self::DynamicResources => devices(cycle, node),
            Self::NodeDeclaredFeatures => features(node),
            // Asked for the whole group at once, and for all nodes.
            Self::Group | Self::Extender => None,
        }
    }
}

/// A set of plugins.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, PartialOrd, Ord)]
pub struct Plugins(u16);

impl Plugins {
    /// All of them.
    pub const ALL: Self = Self(u16::MAX);

    /// Those of a list.
    #[must_use]
    pub const fn of(list: &[Plugin]) -> Self {
        let (mut bits, mut i) = (0, 0);
        while i < list.len() {
            bits |= 1 << list[i] as u16;
            i += 1;
        }
        Self(bits)
    }

    /// One more.
    pub fn insert(&mut self, plugin: Plugin) {
        self.0 |= 1 << plugin as u16;
    }

    /// These and those.
    #[must_use]
    pub fn and(self, other: Self) -> Self {
        Self(self.0 | other.0)
    }

    /// Whether they have one in common.
    #[must_use]
    pub fn meets(self, other: Self) -> bool {
        self.0 & other.0 != 0
    }
}

/// Why a node is refused.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Refusal {
    /// By whom.
    pub plugin: Plugin,
    /// In upstream's words.
    pub reasons: Vec<Cow<'static, str>>,
    /// Whether it would help if other pods went.
    pub resolvable: bool,
}

/// What is worked out once for a pod, before nodes are looked at.
#[derive(Debug)]
pub struct Cycle<'a> {
    /// The pod.
    pub ask: &'a Ask,
    /// The cluster.
    pub snapshot: &'a Snapshot,
    /// Who has to be near, and who must not.
    pub near: Near,
    /// How many are where.
    pub spread: Spread,
    /// What its claims demand.
    pub volumes: Demand<'a>,
    /// What its claims of devices demand.
    pub devices: Wanted<'a>,
    /// Those of its profile that it concerns.
    filters: Vec<Plugin>,
}

impl<'a> Cycle<'a> {
    /// Begins.
    #[must_use]
    pub fn new(ask: &'a Ask, snapshot: &'a Snapshot) -> Self {
        let mut spread = Spread::count(ask, snapshot, true);
        let volumes = snapshot.storage.demand(ask);
        let devices = snapshot.devices.wanted(ask);
        let mut near = Near::count(ask, snapshot);
        // Or the successor of a victim would take its place, and be preempted in turn.
        for (node, waiting) in &snapshot.nominated {
            let Some(id) = snapshot.number(node) else { continue };
            for (_, shape) in waiting.values().filter(|(pod, _)| goes_before(pod, ask)) {
                near.shun(snapshot, &ask.shape, shape, id, 1);
                spread.expect(snapshot, &ask.shape, shape, id);
            }
        }
        let filters =
            ask.profile.filters.iter().copied().filter(|f| f.concerns(ask, &near)).collect();
        Self { ask, snapshot, near, spread, volumes, devices, filters }
    }

    /// Why the node with this number is refused; `None`: the pod can run there.
    #[must_use]
    pub fn refusal(&self, id: usize, node: &NodeState) -> Option<Refusal> {
        self.refusals(id, node).next()
    }

    /// All that speaks against the node with this number.
    pub fn refusals<'b>(
        &'b self,
        id: usize,
        node: &'b NodeState,
    ) -> impl Iterator<Item = Refusal> + 'b {
        self.filters.iter().filter_map(move |plugin| plugin.refusal(self, id, node))
    }
}

fn refuse(plugin: Plugin, why: impl Into<Cow<'static, str>>, resolvable: bool) -> Option<Refusal> {
    Some(Refusal { plugin, reasons: vec![why.into()], resolvable })
}

/// The first taint that keeps the pod away.
#[must_use]
pub fn untolerated<'a>(ask: &Ask, node: &'a NodeState) -> Option<&'a Taint> {
    let hard = |t: &&Taint| t.effect == "NoSchedule" || t.effect == "NoExecute";
    node.taints().iter().filter(hard).find(|t| !tolerates(&ask.tolerations, t))
}

fn restrictions(cycle: &Cycle<'_>, node: &NodeState) -> Option<Refusal> {
    const WHY: &str = "node has pod using PersistentVolumeClaim with the same name and ReadWriteOncePod access mode";
    for (disk, reads) in &cycle.ask.takes.disks {
        let mut used = node.pods.iter().flat_map(|pod| &pod.takes.disks);
        if used.any(|(other, reads_too)| other == disk && !(*reads && *reads_too)) {
            return refuse(Plugin::VolumeRestrictions, "node(s) had no available disk", true);
        }
    }
    for claim in &cycle.volumes.alone {
        // Who uses it on another node would not go from there for a pod that comes here.
        if cycle.snapshot.users(claim).iter().any(|user| *user != node.name()) {
            return refuse(Plugin::VolumeRestrictions, WHY, false);
        }
        let uses = |pod: &Arc<Placed>| {
            pod.key.namespace == claim.namespace && pod.takes.claims.contains(&claim.name)
        };
        if node.pods.iter().any(uses) {
            return refuse(Plugin::VolumeRestrictions, WHY, true);
        }
    }
    None
}

fn volumes(cycle: &Cycle<'_>, node: &NodeState) -> Option<Refusal> {
    if let Some(why) = &cycle.volumes.blocked {
        return refuse(Plugin::VolumeBinding, why.clone(), false);
    }
    let why = cycle.snapshot.storage.refusal(&cycle.volumes, &node.node)?;
    refuse(Plugin::VolumeBinding, why, false)
}

fn devices(cycle: &Cycle<'_>, node: &NodeState) -> Option<Refusal> {
    if let Some(why) = &cycle.devices.blocked {
        return refuse(Plugin::DynamicResources, why.clone(), false);
    }
    let why = cycle.snapshot.devices.refusal(cycle.ask, &cycle.devices, node)?;
    refuse(Plugin::DynamicResources, why, true)
}

fn features(node: &NodeState) -> Option<Refusal> {
    if node.restarts_all {
        return None;
    }
    refuse(Plugin::NodeDeclaredFeatures, "node(s) didn't match Pod's required features", false)
}

fn limits(cycle: &Cycle<'_>, node: &NodeState) -> Option<Refusal> {
    let snapshot = cycle.snapshot;
    if snapshot.attachments.fit(&cycle.volumes.attached, node, &snapshot.storage) {
        return None;
    }
    refuse(Plugin::NodeVolumeLimits, "node(s) exceed max volume count", true)
}

fn zone(cycle: &Cycle<'_>, node: &NodeState) -> Option<Refusal> {
    if cycle.volumes.zoned(&node.node) {
        return None;
    }
    refuse(Plugin::VolumeZone, "node(s) had no available volume zone", false)
}

fn unschedulable(cycle: &Cycle<'_>, node: &NodeState) -> Option<Refusal> {
    if !node.guarded || node.node.spec.as_ref().and_then(|s| s.unschedulable) != Some(true) {
        return None;
    }
    let taint = Taint {
        key: "node.kubernetes.io/unschedulable".into(),
        effect: "NoSchedule".into(),
        ..Taint::default()
    };
    if tolerates(&cycle.ask.tolerations, &taint) {
        return None;
    }
    refuse(Plugin::NodeUnschedulable, "node(s) were unschedulable", false)
}

fn name(cycle: &Cycle<'_>, node: &NodeState) -> Option<Refusal> {
    let wanted = &cycle.ask.node_name;
    if wanted.is_empty() || wanted == node.name() {
        return None;
    }
    refuse(Plugin::NodeName, "node(s) didn't match the requested node name", false)
}

fn taints(cycle: &Cycle<'_>, node: &NodeState) -> Option<Refusal> {
    untolerated(cycle.ask, node)?;
    refuse(Plugin::TaintToleration, "node(s) had untolerated taint(s)", false)
}

/// Whether the node is one that the pod's selector and required affinity ask for.
#[must_use]
pub fn selected(ask: &Ask, node: &NodeState) -> bool {
    ask.node_selector.iter().all(|(key, value)| node.label(key) == Some(value))
        && ask.node_required.as_ref().is_none_or(|s| selector_matches(s, &node.node))
}

/// The names of the nodes that the pod's affinity names, if it names them: no other can be one.
#[must_use]
pub fn named(ask: &Ask) -> Option<Vec<&str>> {
    let mut names = Vec::new();
    for term in &ask.node_required.as_ref()?.node_selector_terms {
        let fields = term.match_fields.iter().flatten();
        let by_name =
            fields.into_iter().find(|r| r.key == "metadata.name" && r.operator == "In")?;
        names.extend(by_name.values.iter().flatten().map(String::as_str));
    }
    Some(names)
}

fn affinity(cycle: &Cycle<'_>, node: &NodeState) -> Option<Refusal> {
    let enforced = cycle.ask.profile.node_required.as_ref();
    if enforced.is_some_and(|selector| !selector_matches(selector, &node.node)) {
        let why = "node(s) didn't match scheduler-enforced node affinity";
        return refuse(Plugin::NodeAffinity, why, false);
    }
    if selected(cycle.ask, node) {
        return None;
    }
    refuse(Plugin::NodeAffinity, "node(s) didn't match Pod's node affinity/selector", false)
}

fn ports(cycle: &Cycle<'_>, node: &NodeState) -> Option<Refusal> {
    let wanted = &cycle.ask.takes.ports;
    if wanted.is_empty() {
        return None;
    }
    let promised = promised(cycle, node).flat_map(|takes| &takes.ports);
    if !ports_clash(wanted, node.ports.keys().chain(promised)) {
        return None;
    }
    let why = "node(s) didn't have free ports for the requested pod ports";
    refuse(Plugin::NodePorts, why, true)
}

/// What is kept on the node for pods at least as important, that wait for others to go.
fn promised<'a>(
    cycle: &'a Cycle<'_>,
    node: &NodeState,
) -> impl Iterator<Item = &'a crate::framework::pod_info::Takes> {
    let nominated = Some(&cycle.snapshot.nominated).filter(|all| !all.is_empty());
    let waiting = nominated.and_then(|all| all.get(node.name())).into_iter().flatten();
    waiting.map(|(_, (pod, _))| pod).filter(|pod| goes_before(pod, cycle.ask)).map(|pod| &pod.takes)
}

/// Whether the place that is kept for a nominated pod is closed to the one that asks.
fn goes_before(nominated: &Placed, ask: &Ask) -> bool {
    nominated.priority >= ask.priority && nominated.key != ask.key
}

fn resources(cycle: &Cycle<'_>, node: &NodeState) -> Option<Refusal> {
    let mut requested = Cow::Borrowed(&node.requested);
    let mut pods = node.pods.len();
    for takes in promised(cycle, node) {
        requested.to_mut().add(&takes.amounts, 1);
        pods += 1;
    }
    let mut reasons: Vec<Cow<'static, str>> = Vec::new();
    if pods >= node.pods_max {
        reasons.push("Too many pods".into());
    }
    let wanted = &cycle.ask.takes.amounts;
    if wanted.cpu > 0 && wanted.cpu > node.allocatable.cpu - requested.cpu {
        reasons.push("Insufficient cpu".into());
    }
    if wanted.memory > 0 && wanted.memory > node.allocatable.memory - requested.memory {
        reasons.push("Insufficient memory".into());
    }
    let ignores = |name: &str| {
        cycle.ask.profile.fit.ignores(name) || cycle.snapshot.devices.provide(cycle.ask, name, node)
    };
    for (name, wanted) in wanted.more.iter().filter(|(_, wanted)| **wanted > 0) {
        if !ignores(name) && *wanted > node.allocatable.of(name) - requested.of(name) {
            reasons.push(format!("Insufficient {name}").into());
        }
    }
    if reasons.is_empty() {
        return None;
    }
    // What the node would not have if it were empty, it will not have by others going.
    let enough =
        wanted.iter().all(|(name, wanted)| ignores(name) || wanted <= node.allocatable.of(name));
    Some(Refusal { plugin: Plugin::NodeResourcesFit, reasons, resolvable: enough })
}

fn spread(cycle: &Cycle<'_>, id: usize) -> Option<Refusal> {
    let (why, resolvable) = cycle.spread.refusal(cycle.snapshot, id)?;
    refuse(Plugin::PodTopologySpread, why, resolvable)
}

fn near(cycle: &Cycle<'_>, id: usize) -> Option<Refusal> {
    let (why, resolvable) = cycle.near.refusal(cycle.snapshot, &cycle.ask.shape, id)?;
    refuse(Plugin::InterPodAffinity, why, resolvable)
}
