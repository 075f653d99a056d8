//! Carries out each `AccessGrant`: a ServiceAccount, one binding and, for a deployer, a confined
//! namespace. See ADR 55.
//!
//! The cluster stores no token. A token names the UID of the ServiceAccount, so deleting that revokes it,
//! and the garbage collector does so when the grant is deleted.
//!
//! - [`survey`] finds what already exists and would let a deployer out of its namespace.
//! - [`objects`] reads and builds the objects behind a grant.
//! - `steps` decides what to do next, and `runner` does it. `simulation` tests the steps with admission.

pub mod objects;
mod runner;
#[cfg(test)]
mod simulation;
mod steps;
pub mod survey;

pub use runner::run;
