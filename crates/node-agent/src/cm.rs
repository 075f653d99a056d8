//! The container manager: node allocatable, pod cgroups, and the CPU, device, DRA and topology
//! managers.
//!
//! Upstream: `pkg/kubelet/cm`.

pub(crate) mod allocatable;
pub mod checkpoint;
pub mod cpu_manager;
pub mod device_manager;
pub mod dra;
pub(crate) mod pod_cgroups;
pub(crate) mod pod_resources;
pub(crate) mod state;
pub mod topology_manager;
