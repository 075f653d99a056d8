//! The Kubernetes API model: built-in resources, defaulting, validation and update strategies.
//!
//! - `catalog` lists the served resources with their schema, table columns and validators.
//! - `defaults` applies defaults to decoded objects, and `conversion` converts between versions.
//! - `validation` checks objects, and `strategy` decides which fields a write may change.
//! - `openapi` generates the OpenAPI documents, and `crd` handles CustomResourceDefinition schemas.
//! - `pod_security` and `quota` evaluate the Pod Security Standards and ResourceQuota usage.
//! - `pod_resources` computes a pod's effective requests and limits.
//!
//! The object tree, codecs, patches and selectors are in the `apimachinery` crate, and the
//! expression language is in `cel`.
//!
//! This crate has no clock, randomness or I/O: callers pass in timestamps and random bytes.

pub mod apiextensions;
pub mod catalog;
mod conversion;
pub mod defaults;
pub mod field_selector;
pub mod managedfields;
pub mod openapi;
pub mod pod_resources;
pub mod pod_security;
pub mod printers;
pub mod quota;
pub mod strategy;
pub mod validation;
pub mod warnings;

pub use catalog::{Catalog, Resource};

#[cfg(test)]
mod tests;
