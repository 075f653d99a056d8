//! What nodes tell each other to encrypt pod traffic with WireGuard. See ADR 43.
//!
//! The proxy configures WireGuard, but may write no Node. It saves a [`Report`] in a file, and the
//! node agent copies the [`NodeState`] from there into an annotation of its own Node.

use std::net::SocketAddr;

use serde::{Deserialize, Serialize};

/// The label that makes a node a relay (`true`), or keeps a control-plane node from being one
/// (`false`). NodeRestriction forbids a node to set it.
pub const RELAY_LABEL: &str = "node-restriction.kubernetes.io/wireguard-relay";

/// The name of the interface. A host with another data directory than the default adds a suffix.
pub const INTERFACE_PREFIX: &str = "ironclad.wg";

/// The directory in which wireguard-go creates the socket `INTERFACE.sock`.
pub const SOCKET_DIR: &str = "/var/run/wireguard";

/// The name of the file that holds the [`Report`] as JSON.
pub const REPORT_FILE: &str = "report.json";

/// Bytes that WireGuard adds to a packet over IPv6, which any peer may use. IPv4 needs 20 fewer.
pub const OVERHEAD_BYTES: u32 = 80;

/// Size limit of the annotation and of the report. Longer ones are ignored.
pub const STATE_BYTES_MAX: usize = 8192;

/// How pod traffic between nodes is protected.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "lowercase")]
pub enum PodEncryption {
    /// It is sent as plaintext.
    #[default]
    None,
    /// WireGuard encrypts and authenticates it.
    Wireguard,
}

/// How far a node is in the switch-over between plaintext and WireGuard.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, Serialize, Deserialize)]
pub enum Phase {
    /// It uses WireGuard where that works, and plaintext with the other nodes.
    #[default]
    Pending,
    /// It reaches every other node through WireGuard, but still accepts plaintext.
    Ready,
    /// It neither sends nor accepts plaintext.
    Enforced,
    /// Encryption is turned off here. It keeps WireGuard until that is so on all nodes.
    Leaving,
}

/// What a node publishes about its WireGuard interface.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default, rename_all = "camelCase")]
pub struct NodeState {
    /// The progress of the switch-over.
    pub phase: Phase,
    /// The public key, in base64.
    pub key: String,
    /// The public key that it is about to change to.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub next_key: Option<String>,
    /// The UDP port on the node's own addresses.
    pub port: u16,
    /// A public address that a NAT forwards to that port.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub endpoint: Option<SocketAddr>,
    /// The MTU of the interface.
    pub mtu: u32,
    /// The names of the relays that it reaches directly.
    #[serde(skip_serializing_if = "Vec::is_empty")]
    pub relays: Vec<String>,
    /// The names of a few nodes that have a key, but that it reaches on no path.
    #[serde(skip_serializing_if = "Vec::is_empty")]
    pub unreachable: Vec<String>,
    /// The names of a few nodes that have no usable key.
    #[serde(skip_serializing_if = "Vec::is_empty")]
    pub without_key: Vec<String>,
    /// Why the interface does not work.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub error: Option<String>,
}

/// Something that keeps pod traffic from working or from being encrypted.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Problem {
    /// What is wrong, as a clause.
    pub cause: String,
    /// What to do, as a sentence without its period.
    pub advice: String,
}

impl NodeState {
    /// Parses the annotation. Returns `None` if it is malformed or too long.
    #[must_use]
    pub fn parse(annotation: &str) -> Option<Self> {
        (annotation.len() <= STATE_BYTES_MAX).then(|| serde_json::from_str(annotation).ok())?
    }

    /// Returns the problems that the node reports, causes before their effects.
    #[must_use]
    pub fn problems(&self) -> Vec<Problem> {
        let effect = match self.phase {
            Phase::Enforced => "dropped",
            _ => "not encrypted",
        };
        let mut problems = Vec::new();

        if let Some(error) = &self.error {
            return vec![Problem {
                cause: format!("WireGuard does not work, so pod traffic is {effect}: {error}"),
                advice: "Run 'sudo ironclad doctor' on the host".to_owned(),
            }];
        }

        if !self.unreachable.is_empty() {
            let nodes = self.unreachable.join(", ");
            problems.push(Problem {
                cause: format!("no WireGuard handshake with {nodes}, so pod traffic is {effect}"),
                advice: format!(
                    "Check that those nodes are up, and allow UDP {} to them or to a relay",
                    self.port
                ),
            });
        }

        if !self.without_key.is_empty() && self.phase != Phase::Leaving {
            let nodes = self.without_key.join(", ");
            problems.push(Problem {
                cause: format!("no WireGuard key from {nodes}, so pod traffic is {effect}"),
                advice:
                    "Set cluster.pod_encryption on those nodes and restart them, or delete the \
                         nodes that are gone"
                        .to_owned(),
            });
        }

        problems
    }
}

/// What the proxy tells the node agent and `ironclad status` on its host.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default, rename_all = "camelCase")]
pub struct Report {
    /// What the node agent must publish.
    pub state: NodeState,
    /// The interface that the node agent must create with wireguard-go, if the kernel cannot.
    pub userspace_interface: Option<String>,
    /// The number of nodes that are reached through a relay.
    pub relayed_nodes: usize,
}
