//! The data that scheduler plugins work on: pods, the cluster snapshot and profiles.
//!
//! Upstream: `pkg/scheduler/framework`.

pub mod pod_info;
pub mod profile;
pub mod slim_pod;
pub mod snapshot;
