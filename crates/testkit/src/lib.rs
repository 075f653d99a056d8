//! Shared test support, used only as a dev-dependency.
//!
//! - `fake_api`: an in-memory API server.
//! - `linearizability`: checks recorded client histories.
//! - `registrar`: kubelet plugin registration for fake plugins.
//! - `sim`: deterministic time, randomness, disks and network.

pub mod fake_api;
pub mod linearizability;
pub mod registrar;
pub mod sim;
