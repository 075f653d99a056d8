//! Types of the API server's network settings.

use std::net::{AddrParseError, IpAddr, SocketAddr};
use std::ops::RangeInclusive;
use std::str::FromStr;

use serde::{Deserialize, Serialize};

/// An IP address with an optional port, such as `192.0.2.1` or `192.0.2.1:6443`.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize)]
#[serde(into = "String")]
pub struct AdvertiseAddress {
    pub(super) ip: IpAddr,
    /// `None` stands for the port that the server listens on.
    pub(super) port: Option<u16>,
}

impl AdvertiseAddress {
    /// Returns the IP address.
    #[must_use]
    pub fn ip(self) -> IpAddr {
        self.ip
    }
}

impl From<IpAddr> for AdvertiseAddress {
    fn from(ip: IpAddr) -> Self {
        Self { ip, port: None }
    }
}

impl From<SocketAddr> for AdvertiseAddress {
    fn from(address: SocketAddr) -> Self {
        Self { ip: address.ip(), port: Some(address.port()) }
    }
}

impl FromStr for AdvertiseAddress {
    type Err = AddrParseError;

    fn from_str(text: &str) -> Result<Self, AddrParseError> {
        match text.parse::<SocketAddr>() {
            Ok(address) => Ok(address.into()),
            Err(_) => text.parse::<IpAddr>().map(Self::from),
        }
    }
}

impl From<AdvertiseAddress> for String {
    fn from(address: AdvertiseAddress) -> Self {
        match address.port {
            Some(port) => SocketAddr::new(address.ip, port).to_string(),
            None => address.ip.to_string(),
        }
    }
}

/// A range of one or more ports, such as `30000-32767`.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
#[serde(try_from = "String", into = "String")]
pub struct PortRange {
    first: u16,
    last: u16,
}

/// A text that is not a [`PortRange`].
#[derive(Debug, thiserror::Error)]
#[error("{0:?} is not a port range such as 30000-32767")]
pub struct InvalidPortRange(String);

impl PortRange {
    /// Kubernetes' default for NodePort Services.
    pub(crate) const NODE_PORTS: Self = Self { first: 30000, last: 32767 };

    /// Returns the ports.
    #[must_use]
    pub fn ports(self) -> RangeInclusive<u16> {
        self.first..=self.last
    }
}

impl TryFrom<String> for PortRange {
    type Error = InvalidPortRange;

    fn try_from(text: String) -> Result<Self, InvalidPortRange> {
        let range = text.split_once('-').and_then(|(first, last)| {
            Some(Self { first: first.parse().ok()?, last: last.parse().ok()? })
        });
        range.filter(|range| range.first <= range.last).ok_or(InvalidPortRange(text))
    }
}

impl From<PortRange> for String {
    fn from(range: PortRange) -> Self {
        format!("{}-{}", range.first, range.last)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn reversed_node_port_range_is_rejected() {
        let ports = |text: &str| PortRange::try_from(text.to_owned()).ok().map(PortRange::ports);

        assert_eq!(ports("30000-30000"), Some(30000..=30000));
        assert_eq!(ports("32767-30000"), None);
        assert_eq!(ports("x"), None);
    }

    #[test]
    fn advertise_address_keeps_its_optional_port() {
        for text in ["192.0.2.1", "192.0.2.1:443", "fd00::1", "[fd00::1]:443"] {
            assert_eq!(String::from(text.parse::<AdvertiseAddress>().unwrap()), text);
        }
    }
}
