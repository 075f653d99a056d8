//! An HTTP client for external services: admission webhooks, scheduler extenders and aggregated API
//! servers.

use std::collections::HashMap;
use std::sync::{Arc, LazyLock, OnceLock};
use std::time::Duration;

use anyhow::{Context as _, bail};
use bytes::Bytes;
use http::{Method, Request, StatusCode, Uri, header};
use http_body_util::{BodyExt as _, Full, Limited};
use hyper_util::client::legacy::connect::{Connected, Connection};
use hyper_util::client::legacy::{self, Client};
use hyper_util::rt::{TokioExecutor, TokioIo, TokioTimer};
use parking_lot::Mutex;
use rustls::client::danger::{HandshakeSignatureValid, ServerCertVerified, ServerCertVerifier};
use rustls::client::{WebPkiServerVerifier, verify_server_name};
use rustls::crypto::WebPkiSupportedAlgorithms;
use rustls::crypto::aws_lc_rs::default_provider;
use rustls::server::ParsedCertificate;
use rustls::{
    CertificateError, ClientConfig, DigitallySignedStruct, RootCertStore, SignatureScheme,
};
use rustls_pki_types::pem::PemObject as _;
use rustls_pki_types::{CertificateDer, PrivateKeyDer, ServerName, UnixTime};
use tokio_rustls::TlsConnector;
use tower::util::BoxCloneSyncService;

pub use crate::net::dialer::Duplex;
use crate::net::dialer::{Dialer, connect_tcp};
use crate::net::tls::{ClientIdentity, ClientTls, install_provider, provider};

/// Maximum size of a response body.
const MAX_RESPONSE_BYTES: usize = 64 << 20;

/// How long an idle connection stays pooled. This is below the idle timeouts of common servers.
const POOL_IDLE_TIMEOUT: Duration = Duration::from_secs(4);

/// Maximum number of cached clients.
const MAX_CACHED_CLIENTS: usize = 256;

/// One client, with its connection pool, per destination.
static CLIENT_CACHE: LazyLock<Mutex<HashMap<ConnectionKey, PooledClient>>> =
    LazyLock::new(Mutex::default);

type PooledClient =
    Client<BoxCloneSyncService<Uri, TokioIo<Box<dyn Duplex>>, anyhow::Error>, Full<Bytes>>;

impl Connection for Box<dyn Duplex> {
    fn connected(&self) -> Connected {
        Connected::new()
    }
}

/// The destination of an HTTP request.
#[derive(Debug, Clone, Copy)]
pub struct HttpEndpoint<'a> {
    /// The request URL.
    pub url: &'a str,
    /// Opens the connection. `None` connects to the URL's host.
    pub dialer: Option<&'a Dialer>,
    /// The CA bundle and client certificate. Required for `https`.
    pub tls: Option<&'a ClientTls>,
    /// Accept any server certificate, like `insecureSkipTLSVerify` on an APIService.
    pub insecure_skip_verify: bool,
}

impl HttpEndpoint<'_> {
    /// Opens a connection and performs the TLS handshake.
    ///
    /// # Errors
    /// If the URL is invalid, the connection fails or the server certificate is rejected.
    pub async fn connect(&self) -> anyhow::Result<Box<dyn Duplex>> {
        self.connection_key()?.connect().await
    }

    fn connection_key(&self) -> anyhow::Result<ConnectionKey> {
        let uri: Uri = self.url.parse().with_context(|| format!("URL {:?}", self.url))?;
        let host = uri.host().context("the URL has no host")?.trim_matches(['[', ']']).to_owned();
        let is_https = uri.scheme_str() == Some("https");
        let port = uri.port_u16().unwrap_or(if is_https { 443 } else { 80 });

        let tls = if is_https {
            Some(self.tls.context("an https URL requires a CA certificate")?.clone())
        } else {
            None
        };

        Ok(ConnectionKey {
            host,
            port,
            dialer: self.dialer.cloned(),
            tls,
            insecure_skip_verify: self.insecure_skip_verify,
        })
    }

    /// Posts JSON and returns the response status and body.
    ///
    /// # Errors
    /// If the request fails or the response is not complete within `timeout`.
    pub async fn post(
        &self,
        body: Vec<u8>,
        timeout: Duration,
    ) -> anyhow::Result<(StatusCode, Bytes)> {
        self.request(Method::POST, &[], body, timeout).await
    }

    /// Like `post`, with any method and additional headers.
    ///
    /// # Errors
    /// If the request fails or the response is not complete within `timeout`.
    pub async fn request(
        &self,
        method: Method,
        headers: &[(&str, &str)],
        body: Vec<u8>,
        timeout: Duration,
    ) -> anyhow::Result<(StatusCode, Bytes)> {
        let verb = match method {
            Method::POST => "Post",
            _ => "Get",
        };

        let call = async {
            send_request(&self.connection_key()?.pooled_client(), self.url, method, headers, body)
                .await
        };

        match tokio::time::timeout(timeout, call).await {
            Ok(response) => response.with_context(|| format!("{verb} {:?}", self.url)),
            Err(_) => bail!("{verb} {:?}: context deadline exceeded", self.url),
        }
    }
}

/// The settings that determine whether two requests can share a connection.
#[derive(Debug, Clone, PartialEq, Eq, Hash)]
struct ConnectionKey {
    host: String,
    port: u16,
    dialer: Option<Dialer>,
    tls: Option<ClientTls>,
    insecure_skip_verify: bool,
}

impl ConnectionKey {
    async fn connect(&self) -> anyhow::Result<Box<dyn Duplex>> {
        let stream = match &self.dialer {
            Some(dialer) => dialer.dial().await?,
            None => connect_tcp((self.host.as_str(), self.port)).await?,
        };

        let Some(tls) = &self.tls else { return Ok(stream) };
        let verification = if self.insecure_skip_verify {
            ServerVerification::InsecureSkip
        } else {
            ServerVerification::Verify
        };
        let connector = TlsConnector::from(Arc::new(client_tls_config(tls, verification)?));
        Ok(Box::new(connector.connect(tls.expected_server_name(&self.host)?, stream).await?))
    }

    /// Returns the cached client for this destination, creating it if needed.
    fn pooled_client(self) -> PooledClient {
        let mut clients = CLIENT_CACHE.lock();
        if let Some(client) = clients.get(&self) {
            return client.clone();
        }

        // Certificates and addresses change over time. Clients still in use are recreated on
        // demand.
        if clients.len() >= MAX_CACHED_CLIENTS {
            clients.clear();
        }

        let connection_key = self.clone();
        let connect = tower::service_fn(move |_: Uri| {
            let connection_key = connection_key.clone();
            async move { connection_key.connect().await.map(TokioIo::new) }
        });

        let client = Client::builder(TokioExecutor::new())
            .pool_timer(TokioTimer::new())
            .pool_idle_timeout(POOL_IDLE_TIMEOUT)
            .build(BoxCloneSyncService::new(connect));
        clients.entry(self).or_insert(client).clone()
    }
}

/// Returns the host's trusted root CAs.
#[must_use]
pub fn system_roots() -> Arc<RootCertStore> {
    static SYSTEM_ROOTS: OnceLock<Arc<RootCertStore>> = OnceLock::new();
    let load_roots = || {
        let mut roots = RootCertStore::empty();
        let loaded = rustls_native_certs::load_native_certs();
        for error in &loaded.errors {
            tracing::info!(%error, "failed to load a system CA certificate");
        }

        let (_, ignored) = roots.add_parsable_certificates(loaded.certs);
        tracing::debug!(known = roots.len(), ignored, "loaded system CA certificates");
        Arc::new(roots)
    };
    SYSTEM_ROOTS.get_or_init(load_roots).clone()
}

/// How a client treats the server's certificate.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum ServerVerification {
    /// Verify it against the CA bundle.
    Verify,
    /// Accept any certificate, like `insecureSkipTLSVerify`.
    InsecureSkip,
}

/// Builds a rustls client configuration. An empty CA bundle means the system roots.
///
/// # Errors
/// If a certificate or key cannot be parsed.
pub fn client_tls_config(
    tls: &ClientTls,
    verification: ServerVerification,
) -> anyhow::Result<ClientConfig> {
    install_provider();
    let ca_certs = CertificateDer::pem_slice_iter(tls.ca.as_bytes());
    let ca_certs = ca_certs.collect::<Result<Vec<_>, _>>().context("invalid CA certificate")?;

    let webpki = match verification {
        ServerVerification::InsecureSkip => None,
        ServerVerification::Verify if ca_certs.is_empty() => {
            Some(WebPkiServerVerifier::builder_with_provider(system_roots(), provider()).build()?)
        }
        ServerVerification::Verify => {
            let mut roots = RootCertStore::empty();
            for cert in &ca_certs {
                roots.add(cert.clone()).context("invalid CA certificate")?;
            }
            Some(WebPkiServerVerifier::builder_with_provider(Arc::new(roots), provider()).build()?)
        }
    };

    let verifier = Arc::new(Verifier { webpki, ca_certs });
    let builder =
        ClientConfig::builder_with_provider(provider()).with_safe_default_protocol_versions()?;
    let builder = builder.dangerous().with_custom_certificate_verifier(verifier);
    let Some(ClientIdentity { cert, key }) = &tls.identity else {
        return Ok(builder.with_no_client_auth());
    };
    let chain = CertificateDer::pem_slice_iter(cert.as_bytes()).collect::<Result<Vec<_>, _>>();
    let key = PrivateKeyDer::from_pem_slice(key.as_bytes()).context("key")?;

    builder.with_client_auth_cert(chain.context("certificate")?, key).context("certificate")
}

/// Verifies server certificates the way Kubernetes clients do.
#[derive(Debug)]
struct Verifier {
    /// The standard verifier. `None` accepts every certificate, for probes and
    /// `insecureSkipTLSVerify`.
    webpki: Option<Arc<WebPkiServerVerifier>>,
    /// The configured CA certificates, which are also accepted as server certificates, as in Go.
    /// Many webhooks use a self-signed certificate, and envtest's bundle is the server's own.
    ca_certs: Vec<CertificateDer<'static>>,
}

type SignatureResult = Result<HandshakeSignatureValid, rustls::Error>;

impl Verifier {
    /// Runs a handshake signature check, unless verification is disabled. A signature by an
    /// unverified key proves nothing, and checking it would reject the X.509 v1 certificates that
    /// `openssl x509 -req` creates.
    fn verify_signature(
        &self,
        check: impl FnOnce(&WebPkiSupportedAlgorithms) -> SignatureResult,
    ) -> SignatureResult {
        match self.webpki {
            Some(_) => check(&default_provider().signature_verification_algorithms),
            None => Ok(HandshakeSignatureValid::assertion()),
        }
    }
}

impl ServerCertVerifier for Verifier {
    fn verify_server_cert(
        &self,
        end_entity: &CertificateDer<'_>,
        intermediates: &[CertificateDer<'_>],
        name: &ServerName<'_>,
        ocsp: &[u8],
        now: UnixTime,
    ) -> Result<ServerCertVerified, rustls::Error> {
        let Some(webpki) = &self.webpki else { return Ok(ServerCertVerified::assertion()) };
        match webpki.verify_server_cert(end_entity, intermediates, name, ocsp, now) {
            // webpki checks the validity period before the CA flag and the issuer, and reports it
            // separately, so expired certificates do not get here.
            Err(rustls::Error::InvalidCertificate(
                CertificateError::Other(_) | CertificateError::UnknownIssuer,
            )) if self.ca_certs.contains(end_entity) => {
                verify_server_name(&ParsedCertificate::try_from(end_entity)?, name)?;
                Ok(ServerCertVerified::assertion())
            }
            result => result,
        }
    }

    fn verify_tls12_signature(
        &self,
        message: &[u8],
        cert: &CertificateDer<'_>,
        signature: &DigitallySignedStruct,
    ) -> SignatureResult {
        self.verify_signature(|algorithms| {
            rustls::crypto::verify_tls12_signature(message, cert, signature, algorithms)
        })
    }

    fn verify_tls13_signature(
        &self,
        message: &[u8],
        cert: &CertificateDer<'_>,
        signature: &DigitallySignedStruct,
    ) -> SignatureResult {
        self.verify_signature(|algorithms| {
            rustls::crypto::verify_tls13_signature(message, cert, signature, algorithms)
        })
    }

    fn supported_verify_schemes(&self) -> Vec<SignatureScheme> {
        default_provider().signature_verification_algorithms.supported_schemes()
    }
}

async fn send_request(
    client: &PooledClient,
    url: &str,
    method: Method,
    headers: &[(&str, &str)],
    body: Vec<u8>,
) -> anyhow::Result<(StatusCode, Bytes)> {
    let request = headers
        .iter()
        .fold(Request::builder(), |request, (name, value)| request.header(*name, *value))
        .method(method)
        .uri(url)
        .header(header::CONTENT_TYPE, "application/json")
        .header(header::ACCEPT, "application/json")
        .body(Full::new(Bytes::from(body)))?;

    let (head, body) = client.request(request).await.map_err(strip_outer_error)?.into_parts();
    let body = Limited::new(body, MAX_RESPONSE_BYTES).collect().await;
    let body = body.map_err(|error| anyhow::anyhow!("{error}"))?;
    Ok((head.status, body.to_bytes()))
}

/// Removes hyper's generic outer message, leaving the cause, such as "connection refused".
fn strip_outer_error(error: legacy::Error) -> anyhow::Error {
    let mut error = anyhow::Error::new(error);
    let causes: Vec<String> = error.chain().skip(1).map(ToString::to_string).collect();
    if !causes.is_empty() {
        error = anyhow::anyhow!(causes.join(": "));
    }

    error
}

#[cfg(test)]
mod tests {
    use rcgen::{BasicConstraints, CertificateParams, IsCa, KeyPair};
    use tokio::io::{AsyncReadExt as _, AsyncWriteExt as _};
    use tokio::net::TcpListener;

    use super::*;

    #[tokio::test]
    async fn connection_is_reused_until_server_closes_it() {
        let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
        let address = listener.local_addr().unwrap();

        // Serve two requests per connection, responding with the connection's number.
        let server = async {
            for number in 0..2 {
                let (mut stream, _) = listener.accept().await.unwrap();
                for _ in 0..2 {
                    let mut request = Vec::new();
                    while !request.ends_with(b"{}") {
                        assert!(stream.read_buf(&mut request).await.unwrap() > 0);
                    }

                    let response = format!("HTTP/1.1 200 OK\r\nContent-Length: 1\r\n\r\n{number}");
                    stream.write_all(response.as_bytes()).await.unwrap();
                }
            }

            drop(listener);
        };

        let url = "http://hook.example/check";
        let dialer = Dialer::tcp(address.to_string());
        let endpoint =
            HttpEndpoint { url, dialer: Some(&dialer), tls: None, insecure_skip_verify: false };

        let client = async {
            for expected in ["0", "0", "1", "1"] {
                let response = endpoint.post(b"{}".to_vec(), Duration::from_secs(5)).await.unwrap();
                assert_eq!(response, (StatusCode::OK, Bytes::from(expected)));
            }
        };
        tokio::join!(server, client);

        let refused = endpoint.post(b"{}".to_vec(), Duration::from_secs(5)).await.unwrap_err();
        assert_eq!(
            format!("{refused:#}"),
            format!("Post {url:?}: Connection refused (os error 111)")
        );
    }

    #[test]
    fn server_cert_is_accepted_if_it_is_in_the_ca_bundle() {
        install_provider();
        let key = KeyPair::generate_for(&rcgen::PKCS_ECDSA_P256_SHA256).unwrap();
        let mut leaf = CertificateParams::new(vec!["hook.ns.svc".to_owned()]).unwrap();
        leaf.not_after = rcgen::date_time_ymd(2030, 1, 1);

        let mut authority = leaf.clone();
        authority.is_ca = IsCa::Ca(BasicConstraints::Unconstrained);
        authority.distinguished_name.push(rcgen::DnType::CommonName, "authority");
        let self_signed = authority.self_signed(&key).unwrap();
        let issued = leaf.signed_by(&key, &rcgen::Issuer::new(authority, &key)).unwrap();

        for cert in [self_signed.der(), issued.der()] {
            let is_accepted = |ca_certs: &[CertificateDer<'static>], name: &str, year: u64| {
                let mut roots = RootCertStore::empty();
                roots.add(cert.clone()).unwrap();
                let webpki = WebPkiServerVerifier::builder_with_provider(roots.into(), provider());
                let verifier =
                    Verifier { webpki: Some(webpki.build().unwrap()), ca_certs: ca_certs.to_vec() };

                let name = ServerName::try_from(name).unwrap();
                let now =
                    UnixTime::since_unix_epoch(Duration::from_secs((year - 1970) * 31_557_600));
                verifier.verify_server_cert(cert, &[], &name, &[], now).is_ok()
            };

            let bundle = [cert.clone()];
            assert!(is_accepted(&bundle, "hook.ns.svc", 2026));
            assert!(!is_accepted(&bundle, "other.ns.svc", 2026));
            assert!(!is_accepted(&bundle, "hook.ns.svc", 2031));
            assert!(!is_accepted(&[], "hook.ns.svc", 2026));
        }
    }
}
