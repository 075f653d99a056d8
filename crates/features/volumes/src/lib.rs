//! The volume controller: snapshots, clones, moves, backs up and restores local volumes.
//!
//! It runs in the host agent of one control-plane host, because that holds the credentials of the
//! backup target. Its state is in API objects, so any step can be repeated after a crash. It reaches
//! the nodes through the API server, and all data passes through it.
//!
//! - `controller` elects the leader, which runs each of the following as a `client::operation`.
//! - `moves` carries out VolumeMoves.
//! - `backups` takes, checks and expires recovery points, and `restores` brings them back.
//! - `snapshots`, `populate` and `capacity` do what their names say.
//! - `trash` brings back the volumes of undeleted claims.
//!
//! The commands that run on a host also use the [`catalog`] of a target, the restic [`repository`]
//! of a volume, the [`objects`] of a namespace and the [`passwords`]. See ADR 36 and ADR 50.

mod backups;
mod capacity;
pub mod catalog;
mod claims;
mod cluster;
mod config;
mod controller;
mod error;
mod hold;
#[cfg(test)]
mod model_checker;
mod moves;
pub mod objects;
pub mod passwords;
mod populate;
mod reconnects;
pub mod repository;
mod restores;
#[cfg(test)]
mod simulation;
mod snapshots;
mod targets;
mod trash;

pub use cluster::{VolumeClient, node_error};
pub use config::{BackupTargetUser, Config};
pub use controller::run;
pub use error::Error;
pub use targets::readable_targets;
