//! The rules that keep the deployers of a namespace inside it.

pub mod rbac;
