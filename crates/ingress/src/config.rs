//! Settings of the Ingress controller.

use std::net::{IpAddr, SocketAddr};

use anyhow::Context as _;
use daemon::net::tls::TlsFiles;
use serde::{Deserialize, Serialize};

/// Settings of `ironclad-ingress`.
#[derive(Debug, Clone, Serialize, Deserialize)]
#[serde(default, deny_unknown_fields)]
pub struct Config {
    /// URL of the API server.
    pub server: String,
    /// Our certificate and the server's authority.
    pub tls: TlsFiles,
    /// Address and port of plain HTTP. Nothing is listened on before the first Ingress.
    pub http: String,
    /// Address and port of HTTPS.
    pub https: String,
    /// Addresses that Ingresses show as theirs; empty for those of the API servers.
    pub addresses: Vec<String>,
    /// Whether each request is logged.
    pub access_log: bool,
    /// Whether a backend may be a Service of type ExternalName, which can publish whatever this machine reaches (CVE-2021-25740).
    pub external_names: bool,
}

impl Default for Config {
    fn default() -> Self {
        Self {
            server: "https://127.0.0.1:6443".into(),
            tls: TlsFiles::default(),
            http: "0.0.0.0:80".into(),
            https: "0.0.0.0:443".into(),
            addresses: Vec::new(),
            access_log: false,
            external_names: false,
        }
    }
}

impl daemon::Config for Config {
    fn check(&mut self) -> anyhow::Result<()> {
        for (key, text) in [("http", &self.http), ("https", &self.https)] {
            text.parse::<SocketAddr>().with_context(|| {
                format!("{key}: {text:?} is no address and port like 0.0.0.0:80")
            })?;
        }
        for address in &self.addresses {
            address.parse::<IpAddr>().with_context(|| format!("addresses: {address:?}"))?;
        }
        Ok(())
    }
}
