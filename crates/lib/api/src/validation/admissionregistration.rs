//! Validation of admission policies and webhook configurations.

mod expression;
pub mod policy;
pub mod webhook;
