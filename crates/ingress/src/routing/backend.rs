//! A backend: the port of a Service to which a route or a filter sends requests.

use std::net::{IpAddr, SocketAddr};
use std::sync::Arc;

use super::tls::BackendTls;

/// A port of a Service, and how to talk to it.
#[derive(Clone, Default)]
pub(crate) struct Backend {
    /// The Service's name, unless it cannot be used.
    pub(crate) service: Option<Arc<str>>,
    pub(crate) endpoints: Arc<[Endpoint]>,
    /// The host and port of an ExternalName Service, used instead of `endpoints`.
    pub(crate) external: Option<(String, u16)>,
    /// Whether it speaks HTTP/2, as gRPC servers do.
    pub(crate) is_http2: bool,
    pub(crate) tls: Option<Arc<BackendTls>>,
}

impl Backend {
    /// Returns whether it has nothing to connect to.
    pub(crate) fn is_empty(&self) -> bool {
        self.endpoints.is_empty() && self.external.is_none()
    }
}

#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) struct Endpoint {
    pub(crate) address: SocketAddr,
    /// The local address by which another node's NetworkPolicies recognize the controller.
    pub(crate) source: Option<IpAddr>,
    /// Names it in an affinity cookie, without revealing its address. It is the same on all hosts.
    pub(crate) id: u64,
}

impl From<SocketAddr> for Endpoint {
    fn from(address: SocketAddr) -> Self {
        Self { address, source: None, id: 0 }
    }
}
