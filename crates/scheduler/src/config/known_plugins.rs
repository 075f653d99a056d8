//! The plugins that a configuration can name.

/// An in-tree plugin, its extension points (space-separated), and its weight in the default
/// profile.
pub(crate) struct PluginDescriptor {
    pub(super) name: &'static str,
    points: &'static str,
    pub(super) weight: i64,
}

impl PluginDescriptor {
    pub(super) fn implements(&self, point: &str) -> bool {
        point == "multiPoint" || self.points.split(' ').any(|name| name == point)
    }
}

pub(super) const fn descriptor(
    name: &'static str,
    points: &'static str,
    weight: i64,
) -> PluginDescriptor {
    PluginDescriptor { name, points, weight }
}

const FILTER_AND_SCORE_POINTS: &str = "preFilter filter preScore score";

/// The in-tree plugins, in the order of upstream's default profile.
pub(super) const PLUGINS: &[PluginDescriptor] = &[
    descriptor("SchedulingGates", "preEnqueue", 0),
    descriptor("PrioritySort", "queueSort", 0),
    descriptor("NodeUnschedulable", "preFilter filter", 0),
    descriptor("NodeName", "preFilter filter", 0),
    descriptor("TaintToleration", FILTER_AND_SCORE_POINTS, 3),
    descriptor("NodeAffinity", FILTER_AND_SCORE_POINTS, 2),
    descriptor("NodePorts", "preFilter filter", 0),
    descriptor("NodeResourcesFit", FILTER_AND_SCORE_POINTS, 1),
    descriptor("VolumeRestrictions", "preFilter filter", 0),
    descriptor("NodeVolumeLimits", "preFilter filter", 0),
    descriptor("VolumeBinding", "preFilter filter preScore score reserve preBind", 0),
    descriptor("VolumeZone", "preFilter filter", 0),
    descriptor("PodTopologySpread", FILTER_AND_SCORE_POINTS, 2),
    descriptor("InterPodAffinity", FILTER_AND_SCORE_POINTS, 2),
    descriptor(
        "DynamicResources",
        "preEnqueue preFilter filter postFilter score reserve preBind",
        2,
    ),
    descriptor("DefaultPreemption", "preEnqueue postFilter", 0),
    descriptor("NodeResourcesBalancedAllocation", "preScore score", 1),
    descriptor("ImageLocality", "score", 1),
    descriptor("DefaultBinder", "bind", 0),
    descriptor("NodeDeclaredFeatures", "preFilter filter", 0),
];

pub(crate) fn find_plugin(name: &str) -> Option<&'static PluginDescriptor> {
    PLUGINS.iter().find(|registered| registered.name == name)
}
