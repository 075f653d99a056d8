//! Ports of a host, as settings and events name them.

use std::fmt;
use std::str::FromStr;

use crate::model::Protocol;

/// A port number with its protocol.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) struct Port {
    pub(crate) number: u16,
    pub(crate) protocol: Protocol,
}

impl Port {
    pub(crate) fn tcp(number: u16) -> Self {
        Self { number, protocol: Protocol::Tcp }
    }
}

/// A text that does not name a port.
#[derive(Debug, thiserror::Error)]
#[error("{0:?} is not a port like \"22/tcp\" or \"8472/udp\"")]
pub(crate) struct InvalidPort(String);

impl FromStr for Port {
    type Err = InvalidPort;

    /// Parses `22/tcp`. The protocol defaults to TCP.
    fn from_str(text: &str) -> Result<Self, InvalidPort> {
        let invalid = || InvalidPort(text.to_owned());
        let (number, protocol) = text.split_once('/').unwrap_or((text, "tcp"));

        Ok(Self {
            number: number.parse().ok().filter(|number| *number > 0).ok_or_else(invalid)?,
            protocol: Protocol::parse(Some(&protocol.to_uppercase())).ok_or_else(invalid)?,
        })
    }
}

impl fmt::Display for Port {
    fn fmt(&self, formatter: &mut fmt::Formatter<'_>) -> fmt::Result {
        let protocol = match self.protocol {
            Protocol::Tcp => "TCP",
            Protocol::Udp => "UDP",
            Protocol::Sctp => "SCTP",
            Protocol::Icmp => "ICMP",
            Protocol::IcmpV6 => "ICMPv6",
        };
        write!(formatter, "{}/{protocol}", self.number)
    }
}
