//! Conversion between API versions of a built-in kind.

pub(crate) mod autoscaling;
pub(crate) mod events;
