//! The in-tree scheduler plugins, one module each, under upstream's names. Their formulas and
//! failure reasons are exactly upstream's.
//!
//! A plugin implements `FilterPlugin`, `ScorePlugin` or both. To add one, give it a name in
//! `framework::plugin_names`, an entry in `registry`, and a descriptor in `config::kube_scheduler`.
//! PrioritySort is the order of the `queue`, SchedulingGates is part of the `cache`, and
//! DefaultBinder is in `schedule_one`.
//!
//! Upstream: `pkg/scheduler/framework/plugins`.

pub mod default_preemption;
pub mod dynamic_resources;
pub mod image_locality;
pub mod inter_pod_affinity;
pub mod node_affinity;
pub mod node_declared_features;
pub mod node_name;
pub mod node_ports;
pub mod node_resources_balanced_allocation;
pub mod node_resources_fit;
pub mod node_unschedulable;
pub mod node_volume_limits;
pub mod pod_topology_spread;
pub mod taint_toleration;
pub mod volume_binding;
pub mod volume_restrictions;
pub mod volume_zone;

mod helper;
pub mod registry;
mod resource_allocation;
