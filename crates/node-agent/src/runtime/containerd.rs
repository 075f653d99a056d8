//! Features that need containerd's own API in addition to CRI.

pub(crate) mod events;
pub mod exec;
pub mod process;
