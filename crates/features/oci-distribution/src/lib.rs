//! The HTTP API of the cluster's image registry, and its blobs on the storage nodes. See ADR 37.
//!
//! The API server parses a [`DistributionPath`], authorizes its verb, and calls [`serve`]. It provides
//! the tags and manifests as a [`RegistryBackend`], and the connections to nodes as [`NodeChannels`].

mod backend;
mod error;
mod handler;
mod namespace_blobs;
mod path;

pub use backend::RegistryBackend;
pub use error::{ErrorCode, RegistryError};
pub use handler::{error_response, serve, use_password_as_token};
pub use namespace_blobs::{FoundBlob, NamespaceBlobs, NodeChannels};
pub use path::{DistributionPath, Endpoint};
