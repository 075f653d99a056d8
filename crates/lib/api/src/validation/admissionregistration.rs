//! Validation of admission policies and webhook configurations.

pub mod policy;
pub mod webhook;
