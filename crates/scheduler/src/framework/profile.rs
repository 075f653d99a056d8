//! Scheduling profiles: the enabled filter plugins, score weights and plugin arguments.
//!
//! A pod selects its profile with `spec.schedulerName`. The default profile matches upstream's.

use std::sync::Arc;

use k8s_openapi::api::core::v1::{NodeSelector, PreferredSchedulingTerm, TopologySpreadConstraint};

use crate::framework::plugin_names::{Plugin, SCORE_PLUGINS};

/// The scheduler name of pods that do not set one.
pub const DEFAULT_SCHEDULER: &str = "default-scheduler";

/// The plugin configuration for one scheduler name. Upstream: `KubeSchedulerProfile`.
#[derive(Debug, Clone)]
pub struct Profile {
    /// The scheduler name.
    pub name: String,
    /// The percentage of nodes that must be found feasible before the search stops. 0 adapts it to
    /// the cluster size.
    pub percentage_of_nodes_to_score: usize,
    /// The filter plugins, in execution order.
    pub filters: Vec<Plugin>,
    /// The weight of each entry in `SCORE_PLUGINS`. 0 disables the plugin.
    pub weights: [i64; SCORE_PLUGINS.len()],
    /// The arguments of DefaultPreemption, or `None` if the plugin is disabled.
    pub preemption: Option<DefaultPreemptionArgs>,
    /// The arguments of NodeResourcesFit.
    pub fit: NodeResourcesFitArgs,
    /// The resources that NodeResourcesBalancedAllocation compares.
    pub balanced_resources: Vec<String>,
    /// How VolumeBinding scores the share of a node's storage that a pod's new volumes take.
    pub volume_shape: Vec<ShapePoint>,
    /// The arguments of InterPodAffinity.
    pub inter_pod_affinity: InterPodAffinityArgs,
    /// PodTopologySpread's constraints for pods that specify none. `None` selects the system
    /// defaults.
    pub default_spread_constraints: Option<Vec<TopologySpreadConstraint>>,
    /// The required part of NodeAffinity's `addedAffinity`, which applies to every pod.
    pub added_required_affinity: Option<NodeSelector>,
    /// The preferred part of NodeAffinity's `addedAffinity`.
    pub added_preferred_affinity: Vec<PreferredSchedulingTerm>,
}

/// The arguments of DefaultPreemption. The search stops at the larger of the two candidate counts.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct DefaultPreemptionArgs {
    /// The number of candidates as a percentage of all nodes (`minCandidateNodesPercentage`).
    pub min_candidates_percentage: usize,
    /// The number of candidates as an absolute count (`minCandidateNodesAbsolute`).
    pub min_candidates_absolute: usize,
}

/// Arguments of NodeResourcesFit.
#[derive(Debug, Clone)]
pub struct NodeResourcesFitArgs {
    /// Extended resources that the filter ignores.
    pub ignored: Vec<String>,
    /// Resource groups (the part of the name before the slash) that the filter ignores.
    pub ignored_groups: Vec<String>,
    /// The scoring strategy.
    pub strategy: ScoringStrategy,
    /// The resources to score, with their weights.
    pub resources: Vec<ResourceWeight>,
}

/// A resource that counts towards a score. Upstream: `ResourceSpec`.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct ResourceWeight {
    /// The resource name.
    pub name: String,
    /// The weight relative to the other resources.
    pub weight: i64,
}

impl ResourceWeight {
    /// Creates an entry for the named resource.
    #[must_use]
    pub fn new(name: &str, weight: i64) -> Self {
        Self { name: name.to_owned(), weight }
    }
}

/// A point of the `RequestedToCapacityRatio` function. Upstream: `UtilizationShapePoint`.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct ShapePoint {
    /// The utilization in percent.
    pub utilization: i64,
    /// The score at that utilization, from 0 to 100.
    pub score: i64,
}

/// How NodeResourcesFit maps resource utilization to a score.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum ScoringStrategy {
    /// Prefers nodes with more free resources.
    LeastAllocated,
    /// Prefers nodes with fewer free resources (bin packing).
    MostAllocated,
    /// Interpolates linearly between points, which are sorted by utilization.
    RequestedToCapacityRatio(Vec<ShapePoint>),
}

/// Arguments of InterPodAffinity.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct InterPodAffinityArgs {
    /// The score weight of an existing pod's required affinity term that matches the incoming pod.
    pub hard_pod_affinity_weight: i64,
    /// Whether to skip scoring unless the incoming pod has preferred terms of its own.
    pub ignore_existing_preferred_terms: bool,
}

impl Default for Profile {
    fn default() -> Self {
        let cpu_and_memory = ["cpu".to_owned(), "memory".to_owned()];
        Self {
            name: DEFAULT_SCHEDULER.to_owned(),
            percentage_of_nodes_to_score: 0,
            filters: Plugin::FILTERS.to_vec(),
            weights: SCORE_PLUGINS.map(|scorer| scorer.weight),
            preemption: Some(DefaultPreemptionArgs {
                min_candidates_percentage: 10,
                min_candidates_absolute: 100,
            }),
            fit: NodeResourcesFitArgs {
                ignored: Vec::new(),
                ignored_groups: Vec::new(),
                strategy: ScoringStrategy::LeastAllocated,
                resources: cpu_and_memory.iter().map(|name| ResourceWeight::new(name, 1)).collect(),
            },
            balanced_resources: cpu_and_memory.to_vec(),
            volume_shape: vec![
                ShapePoint { utilization: 0, score: 100 },
                ShapePoint { utilization: 100, score: 0 },
            ],
            inter_pod_affinity: InterPodAffinityArgs {
                hard_pod_affinity_weight: 1,
                ignore_existing_preferred_terms: false,
            },
            default_spread_constraints: None,
            added_required_affinity: None,
            added_preferred_affinity: Vec::new(),
        }
    }
}

impl NodeResourcesFitArgs {
    /// Returns whether the filter ignores this resource.
    #[must_use]
    pub fn ignores(&self, resource: &str) -> bool {
        is_extended_resource(resource)
            && (self.ignored.iter().any(|ignored| ignored == resource)
                || resource
                    .split_once('/')
                    .is_some_and(|(group, _)| self.ignored_groups.iter().any(|g| g == group)))
    }
}

/// Returns whether `resource` is an extended resource name, that is, one outside the
/// `kubernetes.io` domain.
#[must_use]
pub fn is_extended_resource(resource: &str) -> bool {
    resource.contains('/')
        && !resource.contains("kubernetes.io/")
        && !resource.starts_with("requests.")
}

/// The configured profiles. Never empty.
#[derive(Debug, Clone)]
pub struct Profiles(Arc<[Arc<Profile>]>);

impl Default for Profiles {
    fn default() -> Self {
        Self::new(vec![Profile::default()])
    }
}

impl Profiles {
    /// Wraps `list`, or uses the default profile if it is empty.
    #[must_use]
    pub fn new(mut list: Vec<Profile>) -> Self {
        if list.is_empty() {
            list.push(Profile::default());
        }
        Self(list.into_iter().map(Arc::new).collect())
    }

    /// Returns only the default profile, under the given scheduler name.
    #[must_use]
    pub fn named(name: &str) -> Self {
        Self::new(vec![Profile { name: name.to_owned(), ..Profile::default() }])
    }

    /// Returns the profile for a `spec.schedulerName`, or `None` if another scheduler is
    /// responsible.
    #[must_use]
    pub fn get(&self, scheduler: Option<&str>) -> Option<&Arc<Profile>> {
        let name = scheduler.unwrap_or(DEFAULT_SCHEDULER);
        self.0.iter().find(|profile| profile.name == name)
    }

    /// Returns the first profile, which is used to parse pods of other schedulers.
    #[must_use]
    pub fn first(&self) -> &Arc<Profile> {
        &self.0[0]
    }

    /// Iterates over all profiles.
    pub fn iter(&self) -> impl Iterator<Item = &Arc<Profile>> {
        self.0.iter()
    }
}
