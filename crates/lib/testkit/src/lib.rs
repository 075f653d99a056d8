//! Shared test support, never linked into a shipped binary.
//!
//! - `fake_api`: an in-memory API server.
//! - `linearizability`: checks recorded client histories.
//! - `registrar`: kubelet plugin registration for fake plugins.
//! - `sim`: deterministic time, randomness, disks and network.
//! - `wait`: polls a check until it succeeds.

pub mod fake_api;
pub mod linearizability;
pub mod registrar;
pub mod sim;
pub mod wait;
