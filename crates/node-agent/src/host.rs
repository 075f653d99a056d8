//! Access to the Linux host: cgroups, CNI, user namespaces and hardware information.

pub mod cgroup;
pub mod cni;
pub mod machine_info;
pub(crate) mod userns;
