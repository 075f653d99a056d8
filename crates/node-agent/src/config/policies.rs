//! Types of the settings for CPU, memory and swap management.

use serde::{Deserialize, Serialize};

use crate::cm::cpu_manager::{CpuSet, InvalidCpuList, format_cpuset, parse_cpuset};

/// The policy of the CPU manager or the memory manager.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "lowercase")]
pub enum ManagerPolicy {
    /// All containers share the resource.
    None,
    /// Containers of Guaranteed pods get exclusive assignments.
    Static,
}

/// What the topology manager aligns to NUMA nodes.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "lowercase")]
pub enum TopologyScope {
    /// Each container separately.
    Container,
    /// All containers of a pod together.
    Pod,
}

/// Whether pods may use swap.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub enum SwapBehavior {
    /// They may not.
    NoSwap,
    /// They may, in proportion to their memory requests.
    LimitedSwap,
}

/// How memory requests are protected from reclaim.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub enum MemoryReservationPolicy {
    /// They are not protected.
    None,
    /// Hard protection for Guaranteed pods, and best-effort protection for Burstable pods.
    TieredReservation,
}

/// CPUs in Linux's list format, such as `0-1,4`.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(try_from = "String", into = "String")]
pub struct CpuList(pub CpuSet);

impl TryFrom<String> for CpuList {
    type Error = InvalidCpuList;

    fn try_from(text: String) -> Result<Self, InvalidCpuList> {
        parse_cpuset(&text).map(Self)
    }
}

impl From<CpuList> for String {
    fn from(list: CpuList) -> Self {
        format_cpuset(&list.0)
    }
}

/// Who initializes the node. Kubelet: `--cloud-provider`.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "lowercase")]
pub enum CloudProvider {
    /// The node agent.
    None,
    /// A cloud controller manager.
    External,
}
