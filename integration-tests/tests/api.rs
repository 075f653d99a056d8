//! API client tests against a control plane without a node.
#![allow(clippy::unwrap_used)] // Test code.

mod admission_config;
mod audit;
mod auth_backend;
mod authentication;
mod authorization;
mod control_plane;
mod costs;
mod cve_review;
mod encryption;
mod extensions;
mod failover;
mod filters;
mod flow_control;
mod frontends;
mod manifests;
mod protocol;
mod proxy;
mod scheduler;
mod security;
mod simulator;
mod startup;
