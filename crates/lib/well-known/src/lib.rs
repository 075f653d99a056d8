//! The labels and annotations that Ironclad's components agree on. Upstream has its own in files
//! named `well_known_labels.go`.
//!
//! - [`annotations`] is the table of all annotations in the domain `ironclad.io`.
//! - [`labels`] has the labels that several daemons read.
//! - [`dns_hosts`] is the ConfigMap with additional names for the cluster DNS.
//! - [`ingress_nodes`] names the nodes that run the built-in Ingress controller.
//! - [`node_addresses`] says at which of its addresses a node is reached.
//! - [`wireguard`] defines what nodes publish to encrypt pod traffic.
//! - [`workloads`] is the table of the kinds that run containers.
//!
//! Almost every crate depends on this one. Rules about objects belong in `component_helpers`.

pub mod annotations;
pub mod dns_hosts;
pub mod ingress_nodes;
pub mod labels;
pub mod node_addresses;
pub mod wireguard;
pub mod workloads;

/// How the name of a Secret ends to which an upgrade moves the variables of a Compose service of 0.2.0. The API
/// server lets the variables of a running pod move there.
pub const LEGACY_VARIABLES_SUFFIX: &str = ".legacy-variables";
