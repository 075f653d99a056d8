//! The four patches and the record of field owners.

pub mod json;
pub mod merge;
pub mod strategic;
