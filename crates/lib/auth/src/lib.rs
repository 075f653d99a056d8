//! Authentication primitives: the cluster CA, certificates, CSRs, service account tokens and
//! bootstrap tokens.
//!
//! This crate establishes who a user is. Authorization belongs to the API server.

pub mod bootstrap;
pub mod ca_bundle;
pub mod cert_dir;
pub mod csr;
pub mod identity;
pub mod node_component;
pub mod pki;
pub mod pki_command;
pub mod previous_certificate;
pub mod pubkey_pin;
pub mod serving_names;
pub mod token;
mod verification_key;

pub use identity::User;
