//! How API objects are laid out in the store. The API server uses this crate, and so do the commands
//! that read a store or a backup without one.
//!
//! - [`keys`] builds storage keys.
//! - [`codec`] decodes stored values, including those of a kube-apiserver.
//! - [`encryption`] encrypts them at rest, as the settings in [`config`] say.
//!
//! Upstream: `k8s.io/apiserver/pkg/storage/value` and the storage serializers.

pub mod codec;
pub mod config;
pub mod encryption;
pub mod keys;
