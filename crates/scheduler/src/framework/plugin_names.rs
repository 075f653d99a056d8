//! Identifies the in-tree plugins, and lists those of the default profile.
//!
//! Upstream: `pkg/scheduler/framework/plugins/names` and `getDefaultPlugins`.

/// Identifies a plugin. The discriminant is the plugin's bit in a `PluginSet`.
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
    /// Prefers nodes whose resources would be evenly utilized.
    NodeResourcesBalancedAllocation,
    /// Prefers nodes that already have the pod's images.
    ImageLocality,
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
            Self::NodeResourcesBalancedAllocation => "NodeResourcesBalancedAllocation",
            Self::ImageLocality => "ImageLocality",
        }
    }
}

/// A score plugin with its weight in the default profile.
#[derive(Debug, Clone, Copy)]
pub struct WeightedPlugin {
    /// The plugin.
    pub plugin: Plugin,
    /// The multiplier for the plugin's scores.
    pub weight: i64,
}

/// All in-tree score plugins.
pub const SCORE_PLUGINS: [WeightedPlugin; 9] = [
    WeightedPlugin { plugin: Plugin::TaintToleration, weight: 3 },
    WeightedPlugin { plugin: Plugin::NodeAffinity, weight: 2 },
    WeightedPlugin { plugin: Plugin::PodTopologySpread, weight: 2 },
    WeightedPlugin { plugin: Plugin::InterPodAffinity, weight: 2 },
    WeightedPlugin { plugin: Plugin::NodeResourcesFit, weight: 1 },
    WeightedPlugin { plugin: Plugin::NodeResourcesBalancedAllocation, weight: 1 },
    WeightedPlugin { plugin: Plugin::ImageLocality, weight: 1 },
    WeightedPlugin { plugin: Plugin::DynamicResources, weight: 2 },
    WeightedPlugin { plugin: Plugin::VolumeBinding, weight: 1 },
];

/// A bit set of plugins.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, PartialOrd, Ord)]
pub struct PluginSet(u32);

impl PluginSet {
    /// The set of all plugins.
    pub const ALL: Self = Self(u32::MAX);

    /// Creates a set from a list of plugins.
    #[must_use]
    pub const fn from_slice(list: &[Plugin]) -> Self {
        let mut bits = 0;
        let mut i = 0;
        while i < list.len() {
            bits |= 1 << list[i] as u32;
            i += 1;
        }

        Self(bits)
    }

    /// Adds a plugin to the set.
    pub fn insert(&mut self, plugin: Plugin) {
        self.0 |= 1 << plugin as u32;
    }

    /// Returns whether the set contains the plugin.
    #[must_use]
    pub fn contains(self, plugin: Plugin) -> bool {
        self.intersects(Self::from_slice(&[plugin]))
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
