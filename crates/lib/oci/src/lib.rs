//! Container images, as the API server, the node agent and the CLI share them.
//!
//! - [`reference`] parses image names.
//! - [`Digest`] and [`manifest`] follow the [OCI image specification].
//! - [`registry`] describes the repositories and the `Image` objects of the cluster's registry.
//! - [`blob_store`] is the client for the blobs that a node keeps for that registry, and
//!   [`blob_server`] is its server.
//!
//! See ADR 37.
//!
//! [OCI image specification]: https://github.com/opencontainers/image-spec

pub mod archive;
pub mod blob_server;
pub mod blob_store;
pub mod credentials;
mod digest;
pub mod manifest;
pub mod reference;
pub mod registry;

pub use digest::{Digest, Digester, InvalidDigest};
pub use manifest::{Descriptor, Manifest};
