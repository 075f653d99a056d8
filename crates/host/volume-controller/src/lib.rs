//! The volume controller: snapshots, clones, moves, backs up and restores local volumes.
//!
//! It runs in the host agent of one control-plane host, because that holds the credentials of the
//! backup target. Its state is in annotations of PersistentVolumes, so any step can be repeated
//! after a crash. It reaches the nodes through the API server, and all data passes through it.
//!
//! - `jobs` derives the outstanding work from the API objects, and runs it.
//! - `snapshots`, `populate`, [`moves`], [`backups`] and `capacity` do that work.
//! - `trash` brings back the volumes of undeleted claims.
//! - [`repository`] keeps one restic repository per volume.
//! - [`images`] looks after the other data on the nodes: the blobs of the cluster's registry.
//! - [`restore`] and [`summary`] serve the CLI.
//!
//! See ADR 36.

pub mod backups;
mod capacity;
mod claims;
mod cluster;
mod config;
pub mod images;
mod jobs;
pub mod moves;
mod populate;
pub mod reassign;
pub mod repository;
pub mod restore;
mod snapshots;
pub mod summary;
mod trash;

pub use cluster::Cluster;
pub use config::Config;
pub use jobs::run;
