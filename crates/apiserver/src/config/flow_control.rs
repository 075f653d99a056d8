//! Settings for overload protection.

use std::num::NonZeroU32;

use serde::{Deserialize, Serialize};

const DEFAULT_SEATS: NonZeroU32 = NonZeroU32::new(600).unwrap();

/// Settings for API Priority and Fairness, and for connections.
#[derive(Debug, Clone, Serialize, Deserialize)]
#[serde(default, deny_unknown_fields)]
pub struct FlowControlConfig {
    /// Limit and queue requests by priority level. The memory of request bodies is limited either
    /// way. kube-apiserver: `--enable-priority-and-fairness`.
    pub enabled: bool,
    /// The seats that the priority levels share. kube-apiserver: the sum of
    /// `--max-requests-inflight` and `--max-mutating-requests-inflight`.
    pub seats: NonZeroU32,
    /// Maximum number of connections that have not authenticated, or 0 for no limit. A further one
    /// closes the oldest of the source that has the most.
    pub max_unauthenticated_connections: usize,
    /// Maximum memory in MiB of one user's watches, or 0 for no limit. A watch counts as 16 KiB plus
    /// its unread events. The cluster's own components and exempt users have no limit.
    pub watch_mib_per_user: usize,
}

impl Default for FlowControlConfig {
    fn default() -> Self {
        Self {
            enabled: true,
            seats: DEFAULT_SEATS,
            max_unauthenticated_connections: 1000,
            watch_mib_per_user: 256,
        }
    }
}
