//! A control-plane host's place in the store.
//!
//! - [`members`] adds, promotes and inspects members of the store's Raft cluster.
//! - [`leave`] removes a member, such as this host's own before its data is deleted.
//! - [`turns`] lets one control-plane host restart at a time.
//! - [`identity`] stops a host that has lost state from becoming a new cluster.

pub mod identity;
pub mod leave;
pub mod members;
pub mod turns;
