//! Access to the Linux host: cgroups, CNI, user namespaces and hardware information.

pub mod cgroup;
pub mod cni;
pub(crate) mod disk_usage;
pub mod machine_info;
pub mod mounts;
pub mod priority;
pub mod resolver;
pub(crate) mod sockets;
pub(crate) mod userns;
