//! Carries out each `ComposeRelease` and `ComposeCommand`, with the rights of its author. See ADR 51.
//!
//! The runner is a `client::operation` in the host agent of one control-plane host. All of its state is
//! in the status, so it continues after a crash at any step, and needs no client.
//!
//! These modules are pure, and `simulation` tests them together:
//!
//! - `request` chooses what a project does next, and [`history`] says what it runs.
//! - `begin` turns the result of the checks into a first status.
//! - `steps` moves a request through its phases, with `startup` and `shutdown` for the services,
//!   [`data`] for the restores, and `outcome` for success and failure.
//!
//! `runner` observes the cluster and performs the steps. It shares [`project`], [`preflight`],
//! [`ports`], [`images`] and [`helper_pod`] with `ironclad compose`.

mod action;
mod begin;
pub mod data;
mod drift;
mod error;
pub mod helper_pod;
pub mod history;
mod hostnames;
pub mod images;
mod legacy_variables;
mod observed;
mod outcome;
pub mod pods;
pub mod ports;
pub mod preflight;
pub mod project;
mod request;
pub mod retired_secrets;
mod runner;
mod shutdown;
#[cfg(test)]
mod simulation;
mod startup;
mod steps;

pub use error::Error;
pub use runner::run;
pub use shutdown::stop_waves;
