//! A node's report on which other nodes it can reach.
//!
//! The proxy pings the other nodes, the node agent copies the result into its heartbeat Lease, and
//! the node lifecycle controller reads it there. See ADR 44.

use std::collections::BTreeSet;

use k8s_openapi::api::coordination::v1::Lease;
use serde::{Deserialize, Serialize};

/// The annotation of a node's Lease that holds the report as JSON.
pub const ANNOTATION: &str = well_known::annotations::PEERS;

/// The abstract Unix socket on which the proxy sends the report to each connection.
pub const SOCKET: &str = "\0ironclad-proxy-peers";

/// Maximum size of a report as JSON. A node with a larger one reports nothing.
pub const MAX_BYTES: usize = 8192;

/// The names of the nodes that a node does not reach. It reaches all others.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub struct PeerReport {
    /// The nodes that replied to pings, and have now been silent for several seconds.
    pub lost: BTreeSet<String>,
    /// The nodes that have never replied, for example because of a firewall or NAT.
    pub unknown: BTreeSet<String>,
}

impl PeerReport {
    /// Returns the report in a node's Lease, unless it is missing or invalid.
    #[must_use]
    pub fn from_lease(lease: &Lease) -> Option<Self> {
        let json = lease.metadata.annotations.as_ref()?.get(ANNOTATION)?;
        (json.len() <= MAX_BYTES).then(|| serde_json::from_str(json).ok())?
    }
}
