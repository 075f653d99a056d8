//! Client-side operations that the command line and the console share. They print nothing, and act
//! with the permissions of the client that they are given.
//!
//! Upstream: `k8s.io/kubectl/pkg/{drain,polymorphichelpers,scale}`.

pub mod drain;
pub mod drain_plan;
pub mod history;
pub mod rbac;
pub mod rollout;
pub mod scale;
pub mod summary;
pub mod volumes;
