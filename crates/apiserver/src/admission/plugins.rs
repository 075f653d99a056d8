//! The built-in admission plugins.
//!
//! Upstream: `plugin/pkg/admission`.

pub(crate) mod certificates;
pub(crate) mod classes;
pub(crate) mod cluster_dns;
pub(crate) mod dra;
pub(crate) mod limit_ranger;
pub(crate) mod namespace_lifecycle;
pub(crate) mod node_restriction;
pub(crate) mod pod_security;
pub(crate) mod pods;
pub(crate) mod rbac_escalation;
pub(crate) mod resource_quota;
pub(crate) mod service_account;
