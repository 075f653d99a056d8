//! The commands that need only a kubeconfig. They create, watch and print API objects.
//!
//! This crate links no daemon, and compiles for systems other than Linux. The `ironclad` binary adds
//! the commands that run a host, and [`standalone`] is a binary with only these.

pub mod cmd;
pub mod context;
mod duration;
mod errors;
mod findings;
pub mod forwarding;
pub mod help;
mod host_support;
pub mod leading_flags;
pub mod printers;
mod secret_output;
pub mod standalone;
mod subcommand;

pub use duration::parse_duration;
use errors::needs_full_binary;
pub use errors::{describe_error, print_error};
pub use host_support::HostSupport;
pub use subcommand::Command;
