//! What a Kubernetes object is: kinds, schemas, codecs, patches, selectors; pure code.
//!
//! - `object` is the tree all else walks, `meta` its metadata, `schema` what its fields are.
//! - `catalog` is the table of resources; a row names schema, columns, rules.
//! - `codec` reads and writes JSON, YAML and protobuf; `defaults` completes what was read.
//! - `rules` validate, `strategy` says what a write may touch.
//! - `patch` has the four patches and the record of who owns which field.
//! - `cel` evaluates expressions of clients.
//! - `selector`, `quantity`, `intstr`, `time` and `name` parse the small formats.
//! - `columns` makes table rows, `openapi` and `crd` schemas for clients and from clients.
//! - `error` is what any of it fails with.
//!
//! There is no clock, no randomness and no I/O here: times and random bytes are arguments.

pub mod apiextensions;
pub mod catalog;
mod conversion;
pub mod defaults;
pub mod field_selector;
pub mod managedfields;
pub mod openapi;
pub mod pod_security;
pub mod printers;
pub mod quota;
pub mod strategy;
pub mod validation;
pub mod warnings;

pub use catalog::{Catalog, Resource};

#[cfg(test)]
mod tests;
