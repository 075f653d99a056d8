//! The storage layer: the etcd v3 client and the watch cache in front of it.
//!
//! This module defines the key layout and the stored encoding.

mod batch;
pub(crate) mod cacher;
pub(crate) mod compact;
pub(crate) mod etcd;
pub(crate) mod keys;
pub(crate) mod pager;
