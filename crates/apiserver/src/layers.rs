//! What every request passes before the registry: who asks, and whether they may.

pub(crate) mod authenticate;
pub(crate) mod authorize;
pub(crate) mod legacy;
mod machine;
pub(crate) mod node;
pub(crate) mod node_component;
pub(crate) mod rbac;
