//! Container images: pulling, registry credentials, import and garbage collection.
//!
//! Upstream: `pkg/kubelet/images`.

pub mod builtin;
pub mod credentials;
pub(crate) mod gc;
pub mod import;
pub(crate) mod puller;
