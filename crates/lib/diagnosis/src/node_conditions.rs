//! The conditions that degrade a Ready node while they are true.

/// A condition of a Node that is a problem while it is true.
#[derive(Debug)]
pub struct NodeFault {
    /// The condition's type.
    pub condition: &'static str,
    /// What follows the node's name in the cause.
    pub(crate) predicate: &'static str,
    pub(crate) advice: &'static str,
}

/// The one fault that does not affect the node's pods. Its message names the API servers.
pub const TUNNEL_UNAVAILABLE: &str = "TunnelUnavailable";

/// All faults of a Ready node.
pub const NODE_FAULTS: [NodeFault; 5] = [
    NodeFault {
        condition: "MemoryPressure",
        predicate: "is low on memory",
        advice: "Set memory limits, or move pods elsewhere",
    },
    NodeFault {
        condition: "DiskPressure",
        predicate: "is low on disk space or inodes",
        advice: "Delete files on the host. 'ironclad why' without an object names the largest volume",
    },
    NodeFault {
        condition: "PIDPressure",
        predicate: "is low on process IDs",
        advice: "Find the pod that leaks processes",
    },
    NodeFault {
        condition: "NetworkUnavailable",
        predicate: "has no pod network",
        advice: "Run 'ironclad doctor' on the host",
    },
    NodeFault {
        condition: TUNNEL_UNAVAILABLE,
        predicate: "has no tunnel to an API server. Behind NAT or a firewall, logs, exec, metrics and \
                    webhooks then fail on that server",
        advice: "Let the node connect to the API port of every control-plane host, or to a load \
                 balancer in front of all",
    },
];
