//! The four patches and the record of field owners.

pub mod apply;
pub mod fields;
mod first;
pub mod json;
mod last_applied;
pub mod merge;
pub mod strategic;
mod typed;
mod versions;
