//! The labels in the domain `ironclad.io` that several daemons read.

/// Marks a simulated node, which has no host and no network. The value is the fleet's name prefix.
pub const FLEET: &str = "ironclad.io/fleet";

/// On a local PersistentVolume: the node with the authoritative copy of the data.
pub const VOLUME_NODE: &str = "ironclad.io/node";

/// Marks the scratch namespace of a rehearsal, which is not backed up. The value is its original.
pub const REHEARSAL: &str = "ironclad.io/rehearsal-of";

/// Marks the NetworkPolicy that isolates the copy of a namespace. Its pods get nothing from other
/// policies, and it also applies between them and their node.
pub const ISOLATES_COPY: &str = "ironclad.io/isolates-copy";

/// No pod has this label. In the `podSelector` of a NetworkPolicy's `from`, it stands for
/// [`TRAFFIC_FROM_NODES`] or [`TRAFFIC_FROM_HOST_PORTS`].
pub const TRAFFIC_FROM: &str = "ironclad.io/traffic-from";

/// The connections that the cluster's nodes open or masquerade.
pub const TRAFFIC_FROM_NODES: &str = "nodes";

/// The connections of any client to an address of the pod's own node.
pub const TRAFFIC_FROM_HOST_PORTS: &str = "host-ports";
