//! The scheduling framework: the traits that plugins implement and the data that they work on.
//!
//! - `interface` defines `FilterPlugin` and `ScorePlugin`, and `cycle_state` runs the filters.
//! - `pod_info` and `pod_claims` parse a pod once per scheduling cycle.
//! - `snapshot` and `storage` hold the cluster state.
//! - `profile` selects and configures plugins, which `plugin_names` identifies.
//!
//! Nothing here depends on a plugin's implementation. Upstream: `pkg/scheduler/framework`.

pub mod cycle_state;
pub mod interface;
pub mod plugin_names;
pub mod pod_claims;
pub mod pod_info;
pub mod profile;
pub mod resources;
pub mod service_selectors;
pub mod slim_pod;
pub mod snapshot;
pub mod storage;
