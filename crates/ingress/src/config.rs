//! Settings of the Ingress controller.

use std::net::{IpAddr, Ipv4Addr, SocketAddr};

use daemon::net::tls::TlsFiles;
use daemon::{ListenAddress, ServerUrls};
use serde::{Deserialize, Serialize};

const DRAIN_PERIOD_S_MAX: u32 = 3600;

/// Settings of `ironclad-ingress`.
#[derive(Debug, Clone, Serialize, Deserialize)]
#[serde(default, deny_unknown_fields)]
pub struct Config {
    /// URLs of the API servers, separated by commas. `file:/PATH` adds those in a file, one per line.
    pub server: ServerUrls,
    /// Client certificate and the API server's CA.
    pub tls: TlsFiles,
    /// Address on which to serve metrics and health checks, without TLS or authentication. Empty
    /// disables it. The port opens with the first Ingress.
    pub metrics_listen: ListenAddress,
    /// Address and port for HTTP. The controller binds it only once an Ingress exists.
    pub http: SocketAddr,
    /// Address and port of HTTPS.
    pub https: SocketAddr,
    /// IP addresses to report in Ingress status. Defaults to the API servers' addresses.
    pub addresses: Vec<IpAddr>,
    /// Whether each request is logged.
    pub access_log: bool,
    /// Allow ExternalName Services as backends. They can expose anything that this host can reach
    /// (CVE-2021-25740).
    pub external_names: bool,
    /// Seconds, from 1 to 3600, for which WebSockets, streams and slow requests continue in the old
    /// process after a restart. ingress-nginx: `worker-shutdown-timeout`.
    pub drain_period_s: u32,
}

impl Default for Config {
    fn default() -> Self {
        Self {
            server: ServerUrls::local_api_server(),
            tls: TlsFiles::default(),
            metrics_listen: ListenAddress::loopback(10254),
            http: (Ipv4Addr::UNSPECIFIED, 80).into(),
            https: (Ipv4Addr::UNSPECIFIED, 443).into(),
            addresses: Vec::new(),
            access_log: false,
            external_names: false,
            drain_period_s: 30,
        }
    }
}

impl daemon::Config for Config {
    const SUPPORTS_HANDOVER: bool = true;

    fn validate(&mut self) -> anyhow::Result<()> {
        daemon::ensure_in_range("drain_period_s", self.drain_period_s, 1..=DRAIN_PERIOD_S_MAX)
    }

    fn check_files(&self) -> anyhow::Result<()> {
        self.tls.check("tls")
    }
}
