//! Container images: pulling, import, unpacking and garbage collection,
//! and the blobs that the node keeps for the cluster's registry.
//!
//! Upstream: `pkg/kubelet/images`.

pub mod builtin;
pub(crate) mod content;
pub(crate) mod credential_providers;
pub(crate) mod gc;
pub mod import;
pub(crate) mod inspect;
pub(crate) mod puller;
pub(crate) mod transfer;
pub(crate) mod unpack;
