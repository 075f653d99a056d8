//! The building blocks of the Kubernetes API that do not depend on any resource kind.
//!
//! - [`value`] is the tree that represents any object, [`meta`] reads its metadata, and [`schema`]
//!   describes its fields.
//! - [`codec`] reads and writes JSON, YAML and protobuf, and [`canonical`] gives objects the form
//!   that a Go server would write.
//! - [`manifest`] splits a file into its objects.
//! - [`history`] says which parts of an object its history tracks.
//! - [`patch`] implements JSON patch, merge patch and strategic merge patch.
//! - [`selector`], [`quantity`], [`intstr`], [`time`], [`names`], [`strfmt`], [`url`] and
//!   [`jsonpath`] parse the small formats that appear in objects.
//! - [`error`] has the API's `Status` errors and field errors, and [`Subresource`] names its
//!   subresources.
//!
//! This crate has no clock, no randomness and no I/O. Upstream: `k8s.io/apimachinery`.

pub mod canonical;
pub mod codec;
pub mod compressed_json;
pub mod error;
pub mod history;
pub mod intstr;
pub mod jsonpath;
pub mod manifest;
pub mod meta;
pub mod names;
pub mod node_features;
pub mod patch;
pub mod quantity;
pub mod raw_json;
pub mod schema;
pub mod selector;
pub mod strfmt;
mod subresource;
pub mod text;
pub mod time;
pub mod url;
pub mod value;

pub use error::{ApiError, FieldErrors};
pub use subresource::Subresource;
pub use value::{Map, Value};
