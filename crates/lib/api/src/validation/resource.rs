//! Validation of the Dynamic Resource Allocation (DRA) kinds.

pub mod claim;
pub mod slice;
pub mod taint_rule;
