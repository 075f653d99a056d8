//! The built-in storage driver, which keeps volumes on a node's own disks. It runs in the node agent.
//!
//! A volume is a directory. It holds either the pod's files, or one image file of a fixed size.
//!
//! - [`VolumeStore`] creates, checks, fills and deletes volumes, and takes their snapshots.
//! - [`Trash`] keeps deleted volumes for a while.
//! - [`csi`] serves the store through the Container Storage Interface.
//! - [`tools`] runs rsync and restic on a volume, for moves and backups.
//!
//! The contents of a volume are hostile input. Nothing here follows a symlink in it.

mod attributes;
mod changes;
mod copies;
mod copy;
pub mod csi;
mod directory;
mod error;
mod folder;
mod holes;
mod host;
mod image;
mod last_write;
mod linked_volumes;
mod pause;
mod record;
mod rendezvous;
mod snapshot;
mod store;
mod supplement;
pub mod tools;
mod trash;

pub use error::Error;
pub use host::{check_free_space, check_spare_space};
pub use image::detach_all as detach_block_devices;
pub use linked_volumes::FolderMount;
pub use pause::Pause;
pub use rendezvous::{Meetings, Rendezvous};
pub use snapshot::{SnapshotInfo, TemporarySnapshot};
pub use store::{Contents, Creation, PodCgroups, Source, StoreConfig, VolumeStore};
pub use trash::Trash;
