//! The Kubernetes API model: built-in resources, defaulting, validation and update strategies.
//!
//! - `resource` describes a resource, and `catalog` lists the built-in ones with their schema,
//!   table columns and validators.
//! - `defaults` applies defaults to decoded objects, and `conversion` converts between versions.
//! - `validation` checks objects, and `strategy` decides which fields a write may change.
//! - `disabled_fields` drops the fields of features that are off.
//! - `openapi` generates the OpenAPI documents, and `apiextensions` turns CRDs into resources.
//! - `managedfields` implements server-side apply, and `printers` the tables of `kubectl get`.
//!
//! The object tree, codecs, patches and selectors are in the `apimachinery` crate, and the
//! expression language is in `cel`. Only the API server depends on this crate: rules that other
//! components need too are in `component_helpers`.
//!
//! This crate has no clock, randomness or I/O: callers pass in timestamps and random bytes.

pub mod apiextensions;
mod apparmor;
pub mod catalog;
mod conversion;
pub mod defaults;
mod descriptions;
pub mod disabled_fields;
pub mod expressions;
pub mod feature_gates;
pub mod field_selector;
mod go_format;
pub mod managedfields;
pub mod openapi;
pub mod printers;
pub mod resource;
mod service_type;
pub mod strategy;
pub mod validation;
pub mod warnings;
mod x509;

pub use catalog::Catalog;
pub use resource::Resource;

#[cfg(test)]
mod tests;
