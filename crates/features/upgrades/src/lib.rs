//! Carries out a `ClusterUpgrade`: moves all hosts to a signed release, and back, like k0s' Autopilot.
//!
//! The `coordinator` on each control-plane host checks the `release` and the hosts, writes the
//! `plan`, and advances it. The [`agent`] of each host reports its release. At its step, it downloads
//! its package (`distribution`), waits for its turn to restart, and leaves a `job` to the
//! [`installer`], a process of the old release that outlives the daemons.
//!
//! [`records_0_2`] migrates what release 0.2.0 has stored. See `docs/adr/0041-cluster-upgrade.md`.

pub mod agent;
mod coordinator;
mod distribution;
pub mod installation;
pub mod installer;
mod job;
mod plan;
pub mod records_0_2;
mod release;
#[cfg(test)]
mod simulation;
mod subprocess;

pub use job::{installer_progress, is_installing};
