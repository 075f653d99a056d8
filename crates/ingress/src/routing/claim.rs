//! The paths and ports that a namespace can hold, as they are recorded.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

use serde::{Deserialize, Serialize};

use super::{Origin, PathMatch, SocketId};

/// Something that one namespace holds. Its text is stored, and so must not change.
#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord, Hash, Serialize, Deserialize)]
#[serde(transparent)]
pub(crate) struct Claim(String);

impl Claim {
    /// Returns the parts of its text, for the migration of those that named a host's owner.
    pub(crate) fn words(&self) -> Vec<&str> {
        self.0.split(' ').collect()
    }

    /// The requests that `path` matches.
    pub(super) fn path(socket: SocketId, hostname: &str, path: &PathMatch) -> Self {
        // A pattern ignores case, so it competes with every spelling of a prefix.
        let start =
            |prefix: &str| format!("prefix {}", prefix.trim_end_matches('/').to_ascii_lowercase());
        let path = match path {
            PathMatch::Exact(path) => format!("exact {path}"),
            PathMatch::Prefix(prefix) | PathMatch::TextPrefix(prefix) => start(prefix),
            // A confined pattern competes with the plain prefix.
            PathMatch::LoosePrefix { prefix, length, .. }
            | PathMatch::Regex { prefix, length, .. }
                if *length == super::path::rank_length(prefix) =>
            {
                start(prefix)
            }
            PathMatch::LoosePrefix { prefix, .. } => format!("pattern {prefix}"),
            PathMatch::Regex { regex, .. } => format!("pattern {}", regex.as_str()),
            PathMatch::Fallback => "default".to_owned(),
        };
        Self(Self::start_of_paths(socket, hostname).0 + &path)
    }

    /// The text that the claims on all paths of a host start with.
    pub(super) fn start_of_paths(socket: SocketId, hostname: &str) -> Self {
        Self(format!("path {} {hostname} ", socket_name(socket)))
    }

    pub(super) fn starts_with(&self, start: &Self) -> bool {
        self.0.starts_with(&start.0)
    }

    /// The TLS connections with this server name.
    pub(super) fn server_name(socket: SocketId, hostname: &str) -> Self {
        Self(format!("name {} {hostname}", socket_name(socket)))
    }

    /// The certificate for unknown server names.
    pub(super) fn default_certificate() -> Self {
        Self("default-certificate".to_owned())
    }

    /// The connections of a TCP or UDP listener.
    pub(super) fn stream(socket: SocketId) -> Self {
        Self(format!("connections {}", socket_name(socket)))
    }

    /// A listener that a ListenerSet adds to `gateway`.
    pub(crate) fn listener(gateway: &Origin, protocol: &str, port: u16, hostname: &str) -> Self {
        Self(format!("listener {} {protocol}/{port} {hostname}", gateway.key))
    }

    /// The nodes' port behind a Gateway's Service.
    pub(crate) fn socket(socket: SocketId) -> Self {
        Self(format!("gateway-port {}", socket_name(socket)))
    }
}

fn socket_name(socket: SocketId) -> String {
    match socket {
        SocketId::Http | SocketId::Https => "web".to_owned(),
        SocketId::Tcp(port) => format!("tcp/{port}"),
        SocketId::Udp(port) => format!("udp/{port}"),
    }
}

/// What each namespace holds.
pub(crate) type Records = BTreeMap<Arc<str>, BTreeSet<Claim>>;
