//! The properties of the node on which pods are admitted and configured.

use std::path::PathBuf;

use crate::host::resolver::HostResolver;

/// The node properties that are needed to admit and configure pods.
#[derive(Clone, Debug, Default)]
pub struct NodeInfo {
    /// The node's name.
    pub name: String,
    /// The node's IP addresses, primary first.
    pub ips: Vec<String>,
    /// The memory capacity in bytes.
    pub memory_bytes: i64,
    /// The supported huge page sizes in bytes.
    pub huge_page_sizes: Vec<i64>,
    /// The swap available to pods, in bytes.
    pub swap_bytes: i64,
    /// Whether AppArmor is enabled.
    pub apparmor: bool,
    /// Whether the kernel supports recursive read-only mounts.
    pub recursive_read_only: bool,

    /// The allocatable resources.
    pub allocatable: ResourceAmounts,
    /// The memory QoS settings.
    pub memory_qos: MemoryQos,
    /// The PID limit per pod, if any.
    pub pod_pids_limit: Option<i64>,
    /// The maximum number of pods. 0 means unlimited.
    pub max_pods: i64,
    /// The longest crash loop backoff, if it is configured.
    pub max_restart_delay: Option<jiff::SignedDuration>,
    /// The unsafe sysctls that pods may set. A trailing `*` matches any suffix.
    pub unsafe_sysctls: Vec<String>,

    /// The cluster DNS address, or empty.
    pub cluster_dns: String,
    /// The cluster domain, such as `cluster.local`.
    pub cluster_domain: String,
    /// The node's resolver settings, used by the `Default` DNS policy.
    pub resolver: HostResolver,

    /// The runtime name, used as the scheme of container IDs.
    pub runtime: String,
    /// The parent cgroup of all pods.
    pub cgroup_root: String,
    /// The runtime's image directory, which may be on a separate file system.
    pub image_dir: PathBuf,
    /// The directory of pod logs.
    pub log_dir: String,
    /// The directory that `Localhost` seccomp profiles are relative to.
    pub seccomp_dir: PathBuf,
    /// Whether containers without a seccomp profile get `RuntimeDefault`.
    pub seccomp_default: bool,
}

/// CPU in millicores, memory in bytes and ephemeral storage in bytes.
pub type ResourceAmounts = [i64; 3];

/// Memory QoS settings (KEP-2570). They require cgroup v2.
#[derive(Clone, Copy, Debug, Default, PartialEq)]
pub struct MemoryQos {
    /// The position of `memory.high` between request and limit. 0 disables throttling.
    pub throttling_factor: f64,
    /// Whether memory requests are protected from reclaim.
    pub protect_requests: bool,
}
