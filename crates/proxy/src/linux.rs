//! Netlink interfaces of the Linux kernel: conntrack, routes and addresses.

pub mod conntrack;
pub(crate) mod netlink;
pub mod routes;
