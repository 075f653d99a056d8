//! Patch formats: JSON Patch (RFC 6902), JSON Merge Patch (RFC 7386) and strategic merge patch.
//!
//! Server-side apply is in the `managedfields` module of the `api` crate.

pub mod json;
pub mod merge;
pub mod strategic;
