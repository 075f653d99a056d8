//! How pods are placed: which filters are asked, what scores weigh, and what plugins were told. Pure.
//!
//! Pods choose a profile by `spec.schedulerName`. A profile without a word of configuration is upstream's.

use std::sync::Arc;

use k8s_openapi::api::core::v1::{NodeSelector, PreferredSchedulingTerm, TopologySpreadConstraint};

use crate::plugins::Plugin;
use crate::plugins::scores::SCORERS;

/// What a pod is placed by that names no scheduler.
pub const DEFAULT_SCHEDULER: &str = "default-scheduler";

/// How the pods of one scheduler's name are placed.
#[derive(Debug, Clone)]
pub struct Profile {
    /// The scheduler's name.
    pub name: String,
    /// Of a hundred nodes so many that can run a pod are enough to choose from; 0: by the number of nodes.
    pub enough_percent: usize,
    /// The filters, in the order in which they are asked.
    pub filters: Vec<Plugin>,
    /// The weight of each of [`SCORERS`]; 0: it is not asked.
    pub weights: [i64; SCORERS.len()],
    /// Whether less important pods may have to go, and on how many nodes that is worked out.
    pub preemption: Option<Shortlist>,
    /// What NodeResourcesFit was told.
    pub fit: Fit,
    /// The resources that NodeResourcesBalancedAllocation compares.
    pub balanced: Vec<String>,
    /// What InterPodAffinity was told.
    pub near: NearArgs,
    /// How pods are spread that say nothing; `None`: as upstream spreads them.
    pub spread: Option<Vec<TopologySpreadConstraint>>,
    /// What every node must fulfil (`addedAffinity`), …
    pub node_required: Option<NodeSelector>,
    /// … and should.
    pub node_preferred: Vec<PreferredSchedulingTerm>,
}

/// On how many nodes preemption is worked out before the best is chosen: a share of them, and no fewer than so many.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Shortlist {
    /// In hundredths.
    pub percent: usize,
    /// Nodes.
    pub least: usize,
}

/// Arguments of NodeResourcesFit.
#[derive(Debug, Clone)]
pub struct Fit {
    /// Extended resources that no node is refused for, …
    pub ignored: Vec<String>,
    /// … and such by what stands before their slash.
    pub ignored_groups: Vec<String>,
    /// How nodes are compared.
    pub strategy: Strategy,
    /// By which resources, and how much each counts.
    pub resources: Vec<(String, i64)>,
}

/// How a node's score follows from what is taken of it.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum Strategy {
    /// The more is free the better.
    LeastAllocated,
    /// The more is taken the better.
    MostAllocated,
    /// A line through these points: hundredths taken, and the score (0 to 100).
    RequestedToCapacityRatio(Vec<(i64, i64)>),
}

/// Arguments of InterPodAffinity.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct NearArgs {
    /// How much it counts that a pod that is there needs one like this near it.
    pub hard_weight: i64,
    /// Whether what others prefer counts only for pods that prefer something themselves.
    pub ignore_others: bool,
}

impl Default for Profile {
    fn default() -> Self {
        let both = ["cpu".to_owned(), "memory".to_owned()];
        Self {
            name: DEFAULT_SCHEDULER.to_owned(),
            enough_percent: 0,
            filters: Plugin::FILTERS.to_vec(),
            weights: SCORERS.map(|scorer| scorer.weight),
            preemption: Some(Shortlist { percent: 10, least: 100 }),
            fit: Fit {
                ignored: Vec::new(),
                ignored_groups: Vec::new(),
                strategy: Strategy::LeastAllocated,
                resources: both.clone().map(|name| (name, 1)).to_vec(),
            },
            balanced: both.to_vec(),
            near: NearArgs { hard_weight: 1, ignore_others: false },
            spread: None,
            node_required: None,
            node_preferred: Vec::new(),
        }
    }
}

impl Fit {
    /// Whether nodes are not refused for this resource.
    #[must_use]
    pub fn ignores(&self, resource: &str) -> bool {
        extended(resource)
            && (self.ignored.iter().any(|ignored| ignored == resource)
                || resource
                    .split_once('/')
                    .is_some_and(|(group, _)| self.ignored_groups.iter().any(|g| g == group)))
    }
}

/// Whether somebody else than Kubernetes made up this resource.
#[must_use]
pub fn extended(resource: &str) -> bool {
    resource.contains('/')
        && !resource.contains("kubernetes.io/")
        && !resource.starts_with("requests.")
}

/// All profiles; never none.
#[derive(Debug, Clone)]
pub struct Profiles(Arc<[Arc<Profile>]>);

impl Default for Profiles {
    fn default() -> Self {
        Self::new(vec![Profile::default()])
    }
}

impl Profiles {
    /// These profiles, or upstream's if there are none.
    #[must_use]
    pub fn new(mut list: Vec<Profile>) -> Self {
        if list.is_empty() {
            list.push(Profile::default());
        }
        Self(list.into_iter().map(Arc::new).collect())
    }

    /// Upstream's profile under another name.
    #[must_use]
    pub fn named(name: &str) -> Self {
        Self::new(vec![Profile { name: name.to_owned(), ..Profile::default() }])
    }

    /// The profile for pods that name this scheduler; `None`: they are not ours.
    #[must_use]
    pub fn of(&self, scheduler: Option<&str>) -> Option<&Arc<Profile>> {
        let name = scheduler.unwrap_or(DEFAULT_SCHEDULER);
        self.0.iter().find(|profile| profile.name == name)
    }

    /// The first, by which pods are looked at that are not ours.
    #[must_use]
    pub fn first(&self) -> &Arc<Profile> {
        &self.0[0]
    }

    /// All of them.
    pub fn iter(&self) -> impl Iterator<Item = &Arc<Profile>> {
        self.0.iter()
    }
}
