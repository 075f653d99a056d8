//! The errors of the proxy. Each message includes its cause.

use std::io;

use ipnet::IpNet;

/// Why the proxy could not read or program the host's network.
#[derive(Debug, thiserror::Error)]
#[allow(missing_docs)] // The messages describe the variants.
pub enum Error {
    #[error("{action}: {cause}")]
    Failed { action: String, cause: Box<Error> },

    // Settings.
    #[error("{0:?} is not a CIDR like 10.96.0.0/16 or fd00:96::/112")]
    InvalidCidr(String),
    #[error("expected a CIDR like 10.96.0.0/16 or fd00:96::/112")]
    NoCidr,
    #[error("{0}: the prefix must be /1 to /{max}", max = .0.max_prefix_len())]
    EmptyPrefix(IpNet),
    #[error("{0}: at most one CIDR per IP family is allowed")]
    SecondCidr(IpNet),

    // The kernel.
    #[error("cannot bind netlink: all port IDs are in use")]
    NoNetlinkPort,
    #[error("route netlink was closed")]
    NetlinkClosed,
    #[error("the kernel returned no family ID")]
    NoFamilyId,
    #[error("the kernel rejected message {sequence}: {cause}{}", module_hint(.cause))]
    Rejected { sequence: u32, cause: io::Error },
    #[error("this kernel has no IPVS: load the module ip_vs, or set `mode` to \"nftables\"")]
    NoIpvs,
    #[error("{0}")]
    InvalidRoute(String),
    #[error("cannot encode a rule: {0}")]
    InvalidRule(&'static str),
    #[error("the interface {0} does not exist")]
    NoInterface(String),
    #[error("no interface has {0}")]
    AddressNotLocal(std::net::IpAddr),
    #[error("the pod has no route")]
    NoRouteToPod,

    // The test of the pod network.
    #[error("it needs root")]
    NotRoot,
    #[error("this node has no pods")]
    NoPods,

    // WireGuard.
    #[error("the kernel has no WireGuard, and wireguard-go is not running")]
    NoWireguard,
    #[error("wireguard-go rejected the request with error {0}")]
    WireguardGoRejected(String),
    #[error("wireguard-go closed the connection")]
    WireguardGoClosed,
    #[error("cannot parse the response of wireguard-go")]
    WireguardGoResponse,
    #[error("cannot get random bytes")]
    NoRandomBytes,
    #[error("cannot derive the public key")]
    InvalidKey,

    #[error("{0:#}")]
    Userspace(anyhow::Error),
    #[error(transparent)]
    Api(#[from] client::Error),
    #[error(transparent)]
    Io(#[from] io::Error),
    #[error(transparent)]
    Errno(#[from] nix::errno::Errno),
    #[error(transparent)]
    Socket(#[from] rustix::io::Errno),
    #[error(transparent)]
    RouteNetlink(#[from] rtnetlink::Error),
    #[error(transparent)]
    Decode(#[from] netlink_packet_core::DecodeError),
    #[error(transparent)]
    Json(#[from] serde_json::Error),
    #[error(transparent)]
    Name(#[from] std::ffi::NulError),
    #[error(transparent)]
    Number(#[from] std::num::TryFromIntError),
    #[error(transparent)]
    Prefix(#[from] ipnet::PrefixLenError),
    #[error(transparent)]
    Task(#[from] tokio::task::JoinError),
}

impl Error {
    /// Converts the error of a route builder, whose type `rtnetlink` does not export.
    pub(crate) fn invalid_route(cause: impl std::error::Error) -> Self {
        Self::InvalidRoute(cause.to_string())
    }
}

fn module_hint(cause: &io::Error) -> &'static str {
    if cause.kind() == io::ErrorKind::NotFound { ". A kernel module may be missing" } else { "" }
}

/// The result of this crate's operations.
pub(crate) type Result<T, E = Error> = std::result::Result<T, E>;

/// Says what was being done when an error occurred.
pub(crate) trait ResultExt<T>: Sized {
    fn with_context(self, action: impl FnOnce() -> String) -> Result<T>;

    fn context(self, action: &str) -> Result<T> {
        self.with_context(|| action.to_owned())
    }
}

impl<T, E: Into<Error>> ResultExt<T> for Result<T, E> {
    fn with_context(self, action: impl FnOnce() -> String) -> Result<T> {
        self.map_err(|cause| Error::Failed { action: action(), cause: Box::new(cause.into()) })
    }
}
