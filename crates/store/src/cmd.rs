//! Maintenance subcommands of `ironclad-store`.

pub mod import;
pub mod member_replace;
pub mod snapshot;
