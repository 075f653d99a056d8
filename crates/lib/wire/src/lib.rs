//! Code generated from `proto/`: messages, clients and servers.

mod erased;
mod generated;

pub use generated::*;
