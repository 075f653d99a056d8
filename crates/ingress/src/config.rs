//! Settings of the Ingress controller.

use std::net::{IpAddr, SocketAddr};

use anyhow::Context as _;
use daemon::ListenAddress;
use daemon::net::tls::TlsFiles;
use serde::{Deserialize, Serialize};

/// Settings of `ironclad-ingress`.
#[derive(Debug, Clone, Serialize, Deserialize)]
#[serde(default, deny_unknown_fields)]
pub struct Config {
    /// URL of the API server.
    pub server: String,
    /// Client certificate and the API server's CA.
    pub tls: TlsFiles,
    /// Address on which to serve metrics and health checks, without TLS or authentication. Empty
    /// disables it. The port opens with the first Ingress.
    pub metrics_listen: ListenAddress,
    /// Address and port for HTTP. The controller binds it only once an Ingress exists.
    pub http: String,
    /// Address and port of HTTPS.
    pub https: String,
    /// IP addresses to report in Ingress status. Defaults to the API servers' addresses.
    pub addresses: Vec<String>,
    /// Whether each request is logged.
    pub access_log: bool,
    /// Allow ExternalName Services as backends. They can expose anything that this host can reach
    /// (CVE-2021-25740).
    pub external_names: bool,
}

impl Default for Config {
    fn default() -> Self {
        Self {
            server: "https://127.0.0.1:6443".into(),
            tls: TlsFiles::default(),
            metrics_listen: ListenAddress::loopback(10254),
            http: "0.0.0.0:80".into(),
            https: "0.0.0.0:443".into(),
            addresses: Vec::new(),
            access_log: false,
            external_names: false,
        }
    }
}

impl daemon::Config for Config {
    fn validate(&mut self) -> anyhow::Result<()> {
        for (key, text) in [("http", &self.http), ("https", &self.https)] {
            text.parse::<SocketAddr>().with_context(|| {
                format!("{key}: {text:?} must be an address and port like 0.0.0.0:80")
            })?;
        }

        for address in &self.addresses {
            address.parse::<IpAddr>().with_context(|| format!("addresses: {address:?}"))?;
        }
        Ok(())
    }
}
