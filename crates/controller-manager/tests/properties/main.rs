//! Property tests of the controllers under arbitrary interleavings of user changes, pod events,
//! time, and crashes in the middle of a plan.
//!
//! Every controller must write only valid objects, become idle, and miss no wakeup. Each
//! `ControllerProperty` adds its own invariants. Half of the runs also check the convergence of
//! every reconcile.
#![allow(clippy::unwrap_used)] // This crate contains only tests.

mod convergence;
mod infrastructure;
mod property;
mod simulated_cluster;
mod workloads;
