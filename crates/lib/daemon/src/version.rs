//! The versions that the daemons report.

/// The Ironclad release, such as `0.2.0`.
pub const RELEASE: &str = env!("CARGO_PKG_VERSION");

/// The minor version of Kubernetes that Ironclad implements.
pub const KUBERNETES_MINOR: &str = "37";

/// The Kubernetes version, with the release as build metadata. It is the `gitVersion` of `/version`
/// and the `kubeletVersion` of a Node.
pub const GIT_VERSION: &str = concat!("v1.37.0+ironclad-", env!("CARGO_PKG_VERSION"));
