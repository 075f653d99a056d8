//! HTTP requests to programs that are no part of the control plane: a scheduler's extender, webhooks, other API servers.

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
use tokio::io::{AsyncRead, AsyncWrite};
use tokio::net::TcpStream;
use tokio_rustls::TlsConnector;
use tower::util::BoxCloneSyncService;

use crate::net::tls::{ClientTls, install_provider};

/// The largest answer that is read.
const ANSWER_BYTES_MAX: usize = 64 << 20;

/// How long a connection is kept for the next request: less than servers are known to keep one that is idle.
const IDLE_MAX: Duration = Duration::from_secs(4);

/// How many callees are remembered.
const KEPT_MAX: usize = 256;

/// Those who were asked before, with their connections.
static KEPT: LazyLock<Mutex<HashMap<Way, Kept>>> = LazyLock::new(Mutex::default);

type Kept = Client<BoxCloneSyncService<Uri, TokioIo<Box<dyn Duplex>>, anyhow::Error>, Full<Bytes>>;

/// A connection, encrypted or not.
pub trait Duplex: AsyncRead + AsyncWrite + Unpin + Send {}

impl<S: AsyncRead + AsyncWrite + Unpin + Send> Duplex for S {}

impl Connection for Box<dyn Duplex> {
    fn connected(&self) -> Connected {
        Connected::new()
    }
}

/// Where a request goes.
#[derive(Debug, Clone, Copy)]
pub struct Callee<'a> {
    /// Its URL, by which it is known.
    pub url: &'a str,
    /// `host:port` to connect to, where that is not what the URL says.
    pub address: Option<&'a str>,
    /// Whom to trust and what to show; `https` needs it.
    pub tls: Option<&'a ClientTls>,
    /// Whether any certificate will do, as an `APIService` may say.
    pub unproved: bool,
}

impl Callee<'_> {
    /// Connects, and proves who is there.
    ///
    /// # Errors
    /// When nobody is there, or somebody else.
    pub async fn connect(&self) -> anyhow::Result<Box<dyn Duplex>> {
        self.way()?.connect().await
    }

    fn way(&self) -> anyhow::Result<Way> {
        let uri: Uri = self.url.parse().with_context(|| format!("URL {:?}", self.url))?;
        let host = uri.host().context("a host is missing")?.trim_matches(['[', ']']).to_owned();
        let secure = uri.scheme_str() == Some("https");
        let port = uri.port_u16().unwrap_or(if secure { 443 } else { 80 });
        let tls =
            if secure { Some(self.tls.context("https needs an authority")?.clone()) } else { None };
        Ok(Way {
            host,
            port,
            address: self.address.map(str::to_owned),
            tls,
            unproved: self.unproved,
        })
    }

    /// Posts JSON and returns the status and the answer's body.
    ///
    /// # Errors
    /// When there is no whole answer within `timeout`.
    pub async fn post(
        &self,
        body: Vec<u8>,
        timeout: Duration,
    ) -> anyhow::Result<(StatusCode, Bytes)> {
        self.ask(Method::POST, &[], body, timeout).await
    }

    /// The same with any method, and more headers.
    ///
    /// # Errors
    /// When there is no whole answer within `timeout`.
    pub async fn ask(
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
        let call = async { exchange(&self.way()?.kept(), self.url, method, headers, body).await };
        match tokio::time::timeout(timeout, call).await {
            Ok(answer) => answer.with_context(|| format!("{verb} {:?}", self.url)),
            Err(_) => bail!("{verb} {:?}: context deadline exceeded", self.url),
        }
    }
}

/// All that tells one connection from another.
#[derive(Debug, Clone, PartialEq, Eq, Hash)]
struct Way {
    host: String,
    port: u16,
    address: Option<String>,
    tls: Option<ClientTls>,
    unproved: bool,
}

impl Way {
    async fn connect(&self) -> anyhow::Result<Box<dyn Duplex>> {
        let stream = match &self.address {
            Some(address) => TcpStream::connect(address).await?,
            None => TcpStream::connect((self.host.as_str(), self.port)).await?,
        };
        stream.set_nodelay(true)?;
        let Some(tls) = &self.tls else { return Ok(Box::new(stream)) };
        let connector = TlsConnector::from(Arc::new(config(tls, self.unproved)?));
        Ok(Box::new(connector.connect(tls.name(&self.host)?, stream).await?))
    }

    /// The client that keeps this way's connections.
    fn kept(self) -> Kept {
        let mut all = KEPT.lock();
        if let Some(client) = all.get(&self) {
            return client.clone();
        }
        // Certificates and addresses change: what is still in use comes back with its next request.
        if all.len() >= KEPT_MAX {
            all.clear();
        }
        let way = self.clone();
        let connect = tower::service_fn(move |_: Uri| {
            let way = way.clone();
            async move { way.connect().await.map(TokioIo::new) }
        });
        let client = Client::builder(TokioExecutor::new())
            .pool_timer(TokioTimer::new())
            .pool_idle_timeout(IDLE_MAX)
            .build(BoxCloneSyncService::new(connect));
        all.entry(self).or_insert(client).clone()
    }
}

/// The authorities that this machine trusts.
fn trusted() -> Arc<RootCertStore> {
    static TRUSTED: OnceLock<Arc<RootCertStore>> = OnceLock::new();
    let read = || {
        let mut roots = RootCertStore::empty();
        let found = rustls_native_certs::load_native_certs();
        for error in &found.errors {
            tracing::info!(%error, "an authority of this machine cannot be read");
        }
        let (_, ignored) = roots.add_parsable_certificates(found.certs);
        tracing::debug!(known = roots.len(), ignored, "authorities of this machine");
        Arc::new(roots)
    };
    TRUSTED.get_or_init(read).clone()
}

/// How to encrypt. No authority stands for those that the machine trusts; `unproved` takes any certificate.
///
/// # Errors
/// When a certificate or key cannot be read.
pub fn config(tls: &ClientTls, unproved: bool) -> anyhow::Result<ClientConfig> {
    install_provider();
    let authorities = CertificateDer::pem_slice_iter(tls.ca.as_bytes());
    let authorities = authorities.collect::<Result<Vec<_>, _>>().context("authority")?;
    let usual = match (unproved, authorities.is_empty()) {
        (true, _) => None,
        (false, true) => Some(WebPkiServerVerifier::builder(trusted()).build()?),
        (false, false) => {
            let mut roots = RootCertStore::empty();
            for cert in &authorities {
                roots.add(cert.clone()).context("authority")?;
            }
            Some(WebPkiServerVerifier::builder(Arc::new(roots)).build()?)
        }
    };
    let verifier = Arc::new(Verifier { usual, authorities });
    let builder = ClientConfig::builder().dangerous().with_custom_certificate_verifier(verifier);
    let Some((cert, key)) = &tls.identity else { return Ok(builder.with_no_client_auth()) };
    let chain = CertificateDer::pem_slice_iter(cert.as_bytes()).collect::<Result<Vec<_>, _>>();
    let key = PrivateKeyDer::from_pem_slice(key.as_bytes()).context("key")?;
    builder.with_client_auth_cert(chain.context("certificate")?, key).context("certificate")
}

/// Whom to believe, as Kubernetes' clients do.
#[derive(Debug)]
struct Verifier {
    /// None takes every certificate: for probes, and servers whose registration says `insecureSkipTLSVerify`.
    usual: Option<Arc<WebPkiServerVerifier>>,
    /// Certificates that are trusted as they are, also where a server shows one of them as its own: many webhooks have
    /// one that signed itself, which the usual verifier takes for an authority only.
    authorities: Vec<CertificateDer<'static>>,
}

type Signed = Result<HandshakeSignatureValid, rustls::Error>;

impl Verifier {
    /// The signature of a key that nobody vouches for proves nothing. Checking it would refuse certificates of version 1, as
    /// `openssl x509 -req` makes them.
    fn signed(&self, check: impl FnOnce(&WebPkiSupportedAlgorithms) -> Signed) -> Signed {
        match self.usual {
            Some(_) => check(&default_provider().signature_verification_algorithms),
            None => Ok(HandshakeSignatureValid::assertion()),
        }
    }
}

impl ServerCertVerifier for Verifier {
    fn verify_server_cert(
        &self,
        shown: &CertificateDer<'_>,
        intermediates: &[CertificateDer<'_>],
        name: &ServerName<'_>,
        ocsp: &[u8],
        now: UnixTime,
    ) -> Result<ServerCertVerified, rustls::Error> {
        let Some(usual) = &self.usual else { return Ok(ServerCertVerified::assertion()) };
        match usual.verify_server_cert(shown, intermediates, name, ocsp, now) {
            // Dates are checked before what a certificate may be used for, and have an error of their own.
            Err(rustls::Error::InvalidCertificate(CertificateError::Other(_)))
                if self.authorities.contains(shown) =>
            {
                verify_server_name(&ParsedCertificate::try_from(shown)?, name)?;
                Ok(ServerCertVerified::assertion())
            }
            verdict => verdict,
        }
    }

    fn verify_tls12_signature(
        &self,
        message: &[u8],
        cert: &CertificateDer<'_>,
        signed: &DigitallySignedStruct,
    ) -> Signed {
        self.signed(|known| rustls::crypto::verify_tls12_signature(message, cert, signed, known))
    }

    fn verify_tls13_signature(
        &self,
        message: &[u8],
        cert: &CertificateDer<'_>,
        signed: &DigitallySignedStruct,
    ) -> Signed {
        self.signed(|known| rustls::crypto::verify_tls13_signature(message, cert, signed, known))
    }

    fn supported_verify_schemes(&self) -> Vec<SignatureScheme> {
        default_provider().signature_verification_algorithms.supported_schemes()
    }
}

async fn exchange(
    client: &Kept,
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
    let (head, body) = client.request(request).await.map_err(plain)?.into_parts();
    let body = Limited::new(body, ANSWER_BYTES_MAX).collect().await;
    let body = body.map_err(|error| anyhow::anyhow!("{error}"))?;
    Ok((head.status, body.to_bytes()))
}

/// What went wrong, without the client's own word for it: "connection refused" says it all.
fn plain(error: legacy::Error) -> anyhow::Error {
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
    async fn requests_share_a_connection_until_its_server_ends_it() {
        let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
        let address = listener.local_addr().unwrap().to_string();
        // Answers two requests on each connection, with the connection's number.
        let server = async {
            for number in 0..2 {
                let (mut stream, _) = listener.accept().await.unwrap();
                for _ in 0..2 {
                    let mut request = Vec::new();
                    while !request.ends_with(b"{}") {
                        assert!(stream.read_buf(&mut request).await.unwrap() > 0);
                    }
                    let answer = format!("HTTP/1.1 200 OK\r\nContent-Length: 1\r\n\r\n{number}");
                    stream.write_all(answer.as_bytes()).await.unwrap();
                }
            }
            drop(listener);
        };
        let url = "http://hook.example/check";
        let callee = Callee { url, address: Some(&address), tls: None, unproved: false };
        let client = async {
            for expected in ["0", "0", "1", "1"] {
                let answer = callee.post(b"{}".to_vec(), Duration::from_secs(5)).await.unwrap();
                assert_eq!(answer, (StatusCode::OK, Bytes::from(expected)));
            }
        };
        tokio::join!(server, client);
        let refused = callee.post(b"{}".to_vec(), Duration::from_secs(5)).await.unwrap_err();
        assert_eq!(
            format!("{refused:#}"),
            format!("Post {url:?}: Connection refused (os error 111)")
        );
    }

    #[test]
    fn a_certificate_that_signed_itself_is_believed_where_it_is_named() {
        install_provider();
        let mut params = CertificateParams::new(vec!["hook.ns.svc".to_owned()]).unwrap();
        params.is_ca = IsCa::Ca(BasicConstraints::Unconstrained);
        params.not_after = rcgen::date_time_ymd(2030, 1, 1);
        let own = params.self_signed(&KeyPair::generate().unwrap()).unwrap().der().clone();
        let verifier = |authorities: Vec<CertificateDer<'static>>| {
            let mut roots = RootCertStore::empty();
            roots.add(own.clone()).unwrap();
            let usual = Some(WebPkiServerVerifier::builder(Arc::new(roots)).build().unwrap());
            Verifier { usual, authorities }
        };
        let check = |verifier: &Verifier, name: &'static str, year: u64| {
            let name = ServerName::try_from(name).unwrap();
            let now = UnixTime::since_unix_epoch(Duration::from_secs((year - 1970) * 31_557_600));
            verifier.verify_server_cert(&own, &[], &name, &[], now).map(drop)
        };
        let named = verifier(vec![own.clone()]);
        assert_eq!(check(&named, "hook.ns.svc", 2026), Ok(()));
        assert!(check(&named, "other.ns.svc", 2026).is_err());
        assert!(check(&named, "hook.ns.svc", 2031).is_err());
        assert!(check(&verifier(Vec::new()), "hook.ns.svc", 2026).is_err());
    }
}
