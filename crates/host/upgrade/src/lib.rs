//! `ironclad cluster upgrade`: moves all hosts to a signed release, and back, like k0s' Autopilot.
//!
//! The [`command`] checks the hosts' reports, uploads the `release`, and writes a `plan`. From then
//! on, the [`agent`] of each host does the work. On control-plane hosts it also runs a
//! `coordinator`, which gives the hosts their turns. At its turn, a host downloads its package
//! (`distribution`), and leaves a `job` to the [`installer`], a process of the old release that
//! outlives the daemons.
//!
//! See `docs/adr/0041-cluster-upgrade.md`.

pub mod agent;
pub mod command;
mod coordinator;
mod distribution;
pub mod installation;
pub mod installer;
mod job;
mod plan;
mod records;
mod release;
mod report;
pub mod status;
mod subprocess;

pub use records::{ControlPlaneHost, control_plane_hosts};
