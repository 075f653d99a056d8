//! The control plane without a node, by clients of its API.
#![allow(clippy::unwrap_used)] // tests as a whole

mod control_plane;
mod extensions;
mod kube_rs;
mod protocol;
mod scheduler;
mod security;
