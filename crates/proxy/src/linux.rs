//! Netlink interfaces of the Linux kernel: conntrack, routes and addresses.

pub mod conntrack;
pub mod netlink;
pub(crate) mod network_state;
pub(crate) mod ping;
pub mod routes;
