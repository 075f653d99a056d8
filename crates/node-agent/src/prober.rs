//! Liveness probes, readiness probes and startup probes.
//!
//! Upstream: `pkg/kubelet/prober`.

pub mod handlers;
pub(crate) mod manager;
