//! The volume controller: snapshots, clones, moves, backs up and restores local volumes.
//!
//! It runs in the host agent of one control-plane host, because that holds the credentials of the
//! backup target. Its state is in API objects, so any step can be repeated after a crash. It reaches
//! the nodes through the API server, and all data passes through it.
//!
//! - `controller` elects the leader, which runs each of the following as a `client::operation`.
//! - [`moves`] carries out VolumeMoves.
//! - `snapshots`, `populate`, [`backups`] and `capacity` do what their names say.
//! - `trash` brings back the volumes of undeleted claims.
//! - [`repository`] keeps one restic repository per volume.
//! - [`restore`], [`reassign`] and [`summary`] serve the commands that run on a host.
//!
//! See ADR 36.

pub mod backups;
mod capacity;
mod claims;
mod cluster;
mod config;
mod controller;
pub mod moves;
mod populate;
pub mod reassign;
pub mod repository;
pub mod restore;
mod setup;
mod snapshots;
pub mod summary;
mod trash;

pub use cluster::{Cluster, node_error};
pub use config::{BackupTargetUser, Config};
pub use controller::run;
