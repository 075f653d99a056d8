//! API client tests against a control plane without a node.
#![allow(clippy::unwrap_used)] // Test code.

mod admission_config;
mod auth_backend;
mod authentication;
mod authorization;
mod control_plane;
mod encryption;
mod extensions;
mod filters;
mod frontends;
mod kube_rs;
mod protocol;
mod scheduler;
mod security;
