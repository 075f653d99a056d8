//! Where objects are kept: the store behind its etcd API, and the watch cache in front of it.
//!
//! Only this module knows how keys are laid out and what stored bytes look like.

mod batch;
pub(crate) mod cacher;
pub(crate) mod compact;
pub(crate) mod etcd;
pub(crate) mod keys;
pub(crate) mod pager;
