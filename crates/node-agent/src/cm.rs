//! The container manager: node allocatable, and the CPU, device, DRA and topology managers.
//!
//! Upstream: `pkg/kubelet/cm`.

pub(crate) mod allocatable;
pub mod cpu_manager;
pub mod device_manager;
pub mod dra;
pub(crate) mod state;
pub mod topology_manager;
