//! The host names, paths and ports that a namespace can hold, as they are recorded.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

use jiff::civil::Date;
use serde::{Deserialize, Serialize};

use super::{Origin, PathMatch, SocketId};

/// Something that one namespace holds. Its text is stored, and so must not change.
#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord, Hash, Serialize, Deserialize)]
#[serde(transparent)]
pub(crate) struct Claim(String);

impl Claim {
    /// A host name or wildcard. Only its owner gets a certificate for it.
    pub(crate) fn host(hostname: &str) -> Self {
        Self(format!("host {hostname}"))
    }

    /// The inverse of [`Self::host`].
    pub(super) fn as_host(&self) -> Option<&str> {
        self.0.strip_prefix("host ")
    }

    /// A host name or wildcard that its owner no longer uses.
    pub(super) fn reservation(hostname: &str, last_day: Date) -> Self {
        Self(format!("former-host {hostname} until {last_day}"))
    }

    /// The inverse of [`Self::reservation`].
    pub(super) fn as_reservation(&self) -> Option<(&str, Date)> {
        let (hostname, last_day) = self.0.strip_prefix("former-host ")?.split_once(" until ")?;
        Some((hostname, last_day.parse().ok()?))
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
