//! Converts a Compose project or a Swarm stack to Kubernetes manifests. It reads files, and nothing else.
//!
//! - `load` parses the files, interpolates variables, and applies `include`, `extends` and overrides.
//! - `item` reads the result. It reports each field that nobody has read, so none is dropped silently.
//! - `convert` builds the manifests.
//!
//! Each value keeps its file and line, for the [`Problem`]s. No crate for Compose's model does that.
//! The input follows the [Compose specification](https://compose-spec.io). See ADR 38.

mod application;
mod convert;
mod item;
mod load;
mod problem;
#[cfg(test)]
mod tests;

pub use application::{Application, Build, Condition, Dependency, Host, Service, labels};
pub use convert::{Options, convert, enabled_services};
pub use load::{LoadOptions, Project};
pub use problem::{Problem, Rejected, Severity};
