//! A listen address that may have a host name.

use std::fmt;
use std::net::SocketAddr;
use std::str::FromStr;

use serde::{Deserialize, Serialize};

/// An IP address or host name with a port, such as `0.0.0.0:2379` or `localhost:2379`. A name is
/// resolved when the listener is bound.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[serde(try_from = "String", into = "String")]
pub struct HostPort {
    /// As written, so an IPv6 address has its brackets.
    host: String,
    port: u16,
}

/// A text that is not a [`HostPort`].
#[derive(Debug, thiserror::Error)]
#[error("expected an address and port, such as 127.0.0.1:9000")]
pub struct InvalidHostPort;

impl HostPort {
    /// Returns the port.
    #[must_use]
    pub fn port(&self) -> u16 {
        self.port
    }

    /// Returns the socket address, or `None` if the host is a name.
    #[must_use]
    pub fn socket_addr(&self) -> Option<SocketAddr> {
        self.to_string().parse().ok()
    }
}

impl From<SocketAddr> for HostPort {
    fn from(address: SocketAddr) -> Self {
        let text = address.to_string();
        let host = text.rsplit_once(':').map_or("", |(host, _port)| host);
        Self { host: host.to_owned(), port: address.port() }
    }
}

impl FromStr for HostPort {
    type Err = InvalidHostPort;

    fn from_str(text: &str) -> Result<Self, InvalidHostPort> {
        let (host, port) = text.rsplit_once(':').ok_or(InvalidHostPort)?;
        if host.is_empty() || host.contains(['/', ' ']) {
            return Err(InvalidHostPort);
        }

        Ok(Self { host: host.to_owned(), port: port.parse().map_err(|_| InvalidHostPort)? })
    }
}

impl fmt::Display for HostPort {
    fn fmt(&self, formatter: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(formatter, "{}:{}", self.host, self.port)
    }
}

impl TryFrom<String> for HostPort {
    type Error = InvalidHostPort;

    fn try_from(text: String) -> Result<Self, InvalidHostPort> {
        text.parse()
    }
}

impl From<HostPort> for String {
    fn from(address: HostPort) -> Self {
        address.to_string()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn host_port_keeps_names_and_addresses_as_written() {
        for (text, is_ip) in [("localhost:2379", false), ("[::1]:1", true), ("0.0.0.0:0", true)] {
            let parsed: HostPort = text.parse().unwrap();
            assert_eq!(parsed.to_string(), text);
            assert_eq!(parsed.socket_addr().map(HostPort::from), is_ip.then_some(parsed));
        }

        for text in ["2379", ":2379", "host:port", "https://host:2379"] {
            assert!(text.parse::<HostPort>().is_err(), "{text}");
        }
    }
}
