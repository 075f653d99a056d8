//! Converts a Compose project or a Swarm stack to Kubernetes manifests. It reads files, and nothing else.
//!
//! - `load` parses the files, interpolates variables, and applies `include`, `extends` and overrides.
//! - `item` reads the result. It reports each field that nobody has read, so none is dropped silently.
//! - `manifest` and `application` are the typed result, which a release stores.
//! - `convert` builds the manifests, from the project and from what `up` has `observed`.
//!
//! Each value keeps its file and line, for the [`Problem`]s. No crate for Compose's model does that.
//! The input follows the [Compose specification](https://compose-spec.io). See ADRs 38 and 51.

mod application;
mod audience;
mod convert;
mod item;
pub mod labels;
mod load;
mod manifest;
mod observed;
mod problem;
#[cfg(test)]
mod tests;

pub use application::{
    Application, Bind, Build, Condition, DEFAULT_VOLUME_SIZE, Dependency, Host, ImageSource,
    OUTSIDE_DIR, PullPolicy, Service, VolumeOrigin,
};
pub use audience::close_private_ports;
pub use convert::{NETWORK_MEMBER_DOMAIN, Options, convert, enabled_services};
pub use load::{Inputs, LoadOptions, NamedVolume, Project};
pub use manifest::{JobOutcome, Manifest, ManifestKind, writable_mounts};
pub use observed::{BindLocation, Image, ImageConfig, Observed, Placement};
pub use problem::{Problem, Rejected, Severity};
