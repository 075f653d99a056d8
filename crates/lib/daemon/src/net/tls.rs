//! TLS settings, and the rustls configurations built from them.

use std::any::Any;
use std::net::SocketAddr;
use std::path::{Path, PathBuf};
use std::sync::{Arc, OnceLock};

use anyhow::{Context as _, bail};
use rustls::pki_types::pem::PemObject;
use rustls::pki_types::{CertificateDer, PrivateKeyDer, ServerName};
use rustls::server::WebPkiClientVerifier;
use rustls::{RootCertStore, ServerConfig};
use serde::{Deserialize, Serialize};

use crate::net::connection_limit::TrackedConnection;
use crate::value::optional;

pub use super::tls_policy::provider;

/// Paths of the PEM files for one side of a TLS connection. An empty path is unused.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default, deny_unknown_fields)]
pub struct TlsFiles {
    /// CA bundle used to verify the peer's certificate.
    #[serde(with = "optional")]
    pub ca: Option<PathBuf>,
    /// Certificate chain to present.
    #[serde(with = "optional")]
    pub cert: Option<PathBuf>,
    /// Private key for `cert`.
    #[serde(with = "optional")]
    pub key: Option<PathBuf>,
}

/// The certificate that a client presents, with its private key, as PEM text.
#[derive(Debug, Clone, PartialEq, Eq, Hash)]
pub struct ClientIdentity {
    /// The certificate chain.
    pub cert: String,
    /// The private key for `cert`.
    pub key: String,
}

/// A client's TLS credentials, as PEM text.
#[derive(Debug, Clone, Default, PartialEq, Eq, Hash)]
pub struct ClientTls {
    /// The CA bundle used to verify the server.
    pub ca: String,
    /// The client certificate chain and private key.
    pub identity: Option<ClientIdentity>,
    /// The name to verify in the server's certificate, if it differs from the URL's host.
    pub server_name: Option<String>,
}

impl ClientTls {
    /// Returns the name to verify for `host`, which may be a bracketed IPv6 address.
    pub(crate) fn expected_server_name(&self, host: &str) -> anyhow::Result<ServerName<'static>> {
        let name = self.server_name.as_deref().unwrap_or(host);
        Ok(ServerName::try_from(name.trim_matches(['[', ']']).to_owned())?)
    }
}

/// A server's TLS credentials and client authentication policy, as PEM text.
#[derive(Debug, Clone)]
pub struct ServerTls {
    /// The serving certificate chain.
    pub cert: String,
    /// The private key for `cert`.
    pub key: String,
    /// The CA bundle used to verify client certificates.
    pub client_ca: Option<String>,
    /// Whether the handshake fails for clients without a certificate.
    pub client_required: bool,
}

/// The TLS identity of a connection's client, available as a request extension. Clones share it.
#[derive(Debug, Clone)]
pub struct Peer(Arc<PeerState>);

#[derive(Debug)]
struct PeerState {
    /// The certificates that the client presented, leaf first.
    chain: Vec<CertificateDer<'static>>,
    /// The certificate's `notAfter`, parsed on first use.
    not_after: OnceLock<Option<i64>>,
    /// Per-connection data that the service derives from the certificate. Only the service knows
    /// its type.
    extension: OnceLock<Box<dyn Any + Send + Sync>>,
    address: OnceLock<SocketAddr>,
    connection: OnceLock<Arc<TrackedConnection>>,
}

impl Peer {
    pub(crate) fn new(chain: Vec<CertificateDer<'static>>) -> Self {
        Self(Arc::new(PeerState {
            chain,
            not_after: OnceLock::new(),
            extension: OnceLock::new(),
            address: OnceLock::new(),
            connection: OnceLock::new(),
        }))
    }

    /// Records what the listener knew about the connection before the handshake.
    pub(crate) fn set_origin(&self, address: SocketAddr, connection: Arc<TrackedConnection>) {
        self.0.address.get_or_init(|| address);
        self.0.connection.get_or_init(|| connection);
    }

    /// Returns the client's address.
    #[must_use]
    pub fn address(&self) -> Option<SocketAddr> {
        self.0.address.get().copied()
    }

    /// Exempts the connection from the limits on unauthenticated connections.
    pub fn mark_authenticated(&self) {
        if let Some(connection) = self.0.connection.get() {
            connection.mark_authenticated();
        }
    }

    /// Returns the client's verified leaf certificate, if it presented one.
    #[must_use]
    pub fn certificate(&self) -> Option<&CertificateDer<'static>> {
        self.0.chain.first()
    }

    /// Returns the certificates that the client presented after its leaf certificate.
    #[must_use]
    pub fn intermediates(&self) -> &[CertificateDer<'static>] {
        self.0.chain.get(1..).unwrap_or_default()
    }

    /// Returns whether the client's certificate has expired at `now`. The handshake checks this
    /// only once, and a connection may stay open for longer than a certificate is valid.
    #[must_use]
    pub fn is_certificate_expired(&self, now: jiff::Timestamp) -> bool {
        self.certificate_not_after().is_some_and(|not_after| not_after < now.as_second())
    }

    /// Returns when the client's certificate, or one of its intermediates, expires, in Unix seconds.
    #[must_use]
    pub fn certificate_not_after(&self) -> Option<i64> {
        *self
            .0
            .not_after
            .get_or_init(|| self.0.chain.iter().filter_map(crate::certificate::not_after).min())
    }

    /// Returns the per-connection value, calling `init` on first use. Returns `None` if it was
    /// initialized with another type.
    pub fn get_or_init<T: Clone + Send + Sync + 'static>(
        &self,
        init: impl FnOnce() -> T,
    ) -> Option<T> {
        self.0.extension.get_or_init(|| Box::new(init())).downcast_ref().cloned()
    }
}

fn read_pem(path: &Path) -> anyhow::Result<String> {
    std::fs::read_to_string(path).with_context(|| format!("cannot read {}", path.display()))
}

/// Parses a CA bundle.
fn parse_roots(pem: &str) -> anyhow::Result<RootCertStore> {
    let mut roots = RootCertStore::empty();
    for cert in CertificateDer::pem_slice_iter(pem.as_bytes()) {
        roots.add(cert?)?;
    }

    anyhow::ensure!(!roots.is_empty(), "no CERTIFICATE block");
    Ok(roots)
}

impl TlsFiles {
    /// Returns the paths of `ca.crt`, `NAME.crt` and `NAME.key` in `dir`.
    #[must_use]
    pub fn in_dir(dir: &Path, name: &str) -> Self {
        Self {
            ca: Some(dir.join("ca.crt")),
            cert: Some(dir.join(format!("{name}.crt"))),
            key: Some(dir.join(format!("{name}.key"))),
        }
    }

    /// Returns the paths of `ca` and `cert`, if they are set.
    pub fn certificates(&self) -> impl Iterator<Item = &PathBuf> {
        self.ca.iter().chain(&self.cert)
    }

    /// Reads `cert` and `key`. Returns `None` if no certificate is configured.
    ///
    /// # Errors
    /// If a file cannot be read, or the certificate has no key.
    pub fn identity(&self) -> anyhow::Result<Option<ClientIdentity>> {
        let Some(cert) = &self.cert else { return Ok(None) };
        let Some(key) = &self.key else {
            bail!("the certificate {} has no key. Set `key` beside `cert`", cert.display());
        };

        Ok(Some(ClientIdentity { cert: read_pem(cert)?, key: read_pem(key)? }))
    }

    /// Reads the client settings. Returns `None` if no CA is configured.
    ///
    /// # Errors
    /// If a file cannot be read.
    pub fn client(&self) -> anyhow::Result<Option<ClientTls>> {
        let Some(ca) = &self.ca else { return Ok(None) };
        Ok(Some(ClientTls { ca: read_pem(ca)?, identity: self.identity()?, server_name: None }))
    }

    /// Reads the server settings. Returns `None` if no certificate is configured.
    ///
    /// # Errors
    /// If a file cannot be read.
    pub fn server(&self) -> anyhow::Result<Option<ServerTls>> {
        let Some(ClientIdentity { cert, key }) = self.identity()? else { return Ok(None) };
        let client_ca = self.ca.as_deref().map(read_pem).transpose()?;

        Ok(Some(ServerTls { cert, key, client_required: client_ca.is_some(), client_ca }))
    }

    /// Checks the files that are set. `setting` is the key of this section, such as `store.tls`.
    ///
    /// # Errors
    /// If a file is unreadable or invalid, or the key does not belong to the certificate.
    pub fn check(&self, setting: &str) -> anyhow::Result<()> {
        if let Some(ca) = &self.ca {
            let pem = read_pem(ca).with_context(|| format!("{setting}.ca"))?;
            parse_roots(&pem).with_context(|| format!("{setting}.ca: {}", ca.display()))?;
        }

        let read = |name: &str, path: Option<&Path>| {
            path.map(read_pem).transpose().with_context(|| format!("{setting}.{name}"))
        };
        let cert = read("cert", self.cert.as_deref())?;
        let key = read("key", self.key.as_deref())?;

        if let (Some(cert), Some(key)) = (cert, key) {
            let pair = ServerTls { cert, key, client_ca: None, client_required: false };
            pair.config().with_context(|| {
                format!("{setting}.cert and {setting}.key are not a certificate and its key")
            })?;
        }
        Ok(())
    }
}

/// Makes [`provider`] the default of the libraries that take none. Safe to call repeatedly.
pub fn install_provider() {
    // Another daemon in this process may have installed it already.
    let _already_installed = Arc::unwrap_or_clone(provider()).install_default();
}

/// Seeds the crypto provider's random number generator, which takes about 50 ms. Calling this
/// during startup keeps that delay out of the first handshake.
pub fn seed_rng() {
    install_provider();
    if let Err(error) = provider().secure_random.fill(&mut [0; 1]) {
        tracing::warn!(?error, "failed to seed the random number generator");
    }
}

impl ServerTls {
    /// Builds the rustls configuration, with ALPN for HTTP/2 and HTTP/1.1.
    ///
    /// # Errors
    /// If a certificate or the key is missing or invalid.
    pub fn config(&self) -> anyhow::Result<Arc<ServerConfig>> {
        install_provider();
        let chain: Vec<CertificateDer<'static>> =
            CertificateDer::pem_slice_iter(self.cert.as_bytes())
                .collect::<Result<_, _>>()
                .context("server certificate")?;

        if chain.is_empty() {
            bail!("server certificate: no CERTIFICATE block");
        }

        let key = PrivateKeyDer::from_pem_slice(self.key.as_bytes()).context("server key")?;
        let builder = super::tls_policy::server_builder()?;
        let builder = match &self.client_ca {
            None => builder.with_no_client_auth(),
            Some(ca) => {
                let roots = parse_roots(ca).context("invalid client CA")?;
                let verifier =
                    WebPkiClientVerifier::builder_with_provider(Arc::new(roots), provider());
                let verifier =
                    if self.client_required { verifier } else { verifier.allow_unauthenticated() };
                builder.with_client_cert_verifier(verifier.build().context("invalid client CA")?)
            }
        };

        let mut config = builder.with_single_cert(chain, key).context("server certificate")?;
        config.ignore_client_order = true;
        config.alpn_protocols = vec![b"h2".to_vec(), b"http/1.1".to_vec()];
        Ok(Arc::new(config))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn tls_check_rejects_missing_files_and_a_foreign_key() {
        let dir = tempfile::tempdir().unwrap();
        let write = |name: &str, pem: String| std::fs::write(dir.path().join(name), pem).unwrap();
        let generate = || rcgen::generate_simple_self_signed(["a".to_owned()]).unwrap();
        let files = TlsFiles::in_dir(dir.path(), "a");
        let error = || files.check("tls").unwrap_err().to_string();

        TlsFiles::default().check("tls").unwrap();
        assert_eq!(error(), "tls.ca");

        let pair = generate();
        write("ca.crt", pair.cert.pem());
        write("a.crt", pair.cert.pem());
        write("a.key", generate().signing_key.serialize_pem());
        assert!(error().contains("not a certificate and its key"));

        write("a.key", pair.signing_key.serialize_pem());
        files.check("tls").unwrap();
    }
}
