//! On-disk state: the write-ahead log (WAL), snapshots, backups and the sled backend.
//!
//! Only the WAL makes a write durable. The backend holds applied state, which the WAL and the
//! latest snapshot can rebuild.

pub mod backend;
pub mod backup;
pub mod block;
pub mod data_dir;
pub(crate) mod fence;
pub mod snapshot;
pub mod wal;
