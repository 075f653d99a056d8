//! Brings up a host. This is the only library that links every daemon.
//!
//! [`config`] loads the settings, `startup` observes the host and issues its certificates, and
//! [`plan`] turns both into the configuration of each daemon. One of two runners then runs the plan:
//!
//! - [`process`] runs it in one process, for [`up`] and [`join`].
//! - [`systemd`] runs it as one unit per daemon, or runs that one process as a unit.
//!
//! [`restart`], [`down`], [`status`] and [`purge`] work with either.
//!
//! This crate does for Ironclad what kubeadm does for Kubernetes. The `ironclad` binary only parses
//! flags, calls it and prints.

pub mod config;
pub mod down;
mod host_checks;
mod installer;
pub mod join;
pub mod multicall;
pub mod node_state;
pub mod plan;
mod plan_files;
pub mod preflight;
pub mod process;
pub mod progress;
pub mod purge;
pub mod readiness;
mod redaction;
pub mod restart;
mod settings_attempt;
mod settings_snapshot;
mod startup;
pub mod status;
pub mod support_bundle;
pub mod systemd;
pub mod up;
