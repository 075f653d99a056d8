//! The server side of TLS. The server name of a ClientHello selects the certificate, and whether the
//! client needs one.

use std::sync::Arc;

use anyhow::ensure;
use daemon::net::http_client::Duplex;
use daemon::net::tls_policy::server_builder;
use http::{HeaderName, HeaderValue};
use rustls::ServerConfig;
use rustls::pki_types::CertificateDer;
use rustls::server::{Accepted, Acceptor, NoServerSessionStorage, ResolvesServerCert};
use rustls::sign::SingleCertAndKey;
use tokio::io::AsyncReadExt as _;
use tokio_rustls::StartHandshake;

use super::headers::escape;
use crate::routing::filter::HeaderEdit;
use crate::routing::tls::{Certificate, ClientAuth, ClientAuthMode};
use crate::routing::{RoutingTable, SocketId, TlsHost, TlsMode};

const HELLO_BYTES_MAX: usize = 64 << 10;

/// Enough for a ClientHello with a post-quantum key share.
const READ_BYTES: usize = 2048;

/// Sessions that clients can resume.
const SESSIONS_MAX: usize = 8192;

pub(super) struct ClientHello {
    accepted: Accepted,
    /// All that the client has sent.
    pub(super) bytes: Vec<u8>,
}

/// What the routing table says about a server name.
#[derive(Default)]
pub(super) struct Selection {
    pub(super) host: Option<Arc<TlsHost>>,
    certificate: Option<Arc<Certificate>>,
}

/// The result of a handshake.
pub(super) struct TlsSession {
    pub(super) server_name: String,
    pub(super) host: Option<Arc<TlsHost>>,
    /// The client's certificates. It has proven that it has the key of the first.
    client_chain: Vec<CertificateDer<'static>>,
}

pub(super) struct ServerConfigs {
    /// For hosts without client certificates. Its clones share the sessions.
    base: ServerConfig,
}

pub(super) async fn read_client_hello(io: &mut Box<dyn Duplex>) -> anyhow::Result<ClientHello> {
    let mut acceptor = Acceptor::default();
    let mut bytes = Vec::new();
    loop {
        let start = bytes.len();
        bytes.reserve(READ_BYTES);
        ensure!(io.read_buf(&mut bytes).await? > 0 && start < HELLO_BYTES_MAX, "no ClientHello");

        let mut received = &bytes[start..];
        while acceptor.read_tls(&mut received)? > 0 && !received.is_empty() {}
        if let Some(accepted) = acceptor.accept().map_err(|(error, _)| error)? {
            return Ok(ClientHello { accepted, bytes });
        }
    }
}

/// Returns `None` if the connection must be closed.
pub(super) fn select(
    table: &RoutingTable,
    socket: SocketId,
    hello: &ClientHello,
) -> Option<Selection> {
    let Some(port) = table.ports.get(&socket) else { return Some(Selection::default()) };
    let hello = hello.accepted.client_hello();
    let name = hello.server_name().unwrap_or_default();
    if socket.is_shared() && !table.knows_server_name(name) {
        return None;
    }

    // A listener can have certificates for several names and key types.
    let candidates =
        port.tls_hosts(name).map(|host| &host.certificates).find(|all| !all.is_empty());
    let best = candidates.into_iter().flatten().min_by_key(|certificate| {
        let is_supported = certificate.key.key.choose_scheme(hello.signature_schemes()).is_some();
        (!is_supported, !certificate.has_name(name))
    });

    Some(Selection {
        host: port.tls_hosts(name).next().cloned(),
        certificate: best.or(port.default_certificate.as_ref()).cloned(),
    })
}

impl ServerConfigs {
    pub(super) fn new() -> anyhow::Result<Self> {
        daemon::net::tls::install_provider();

        // With this fallback, clients that skip verification can connect before a certificate is
        // issued, and others report a clear error.
        let generated = rcgen::generate_simple_self_signed(["ingress.local".to_owned()])?;
        let key = generated.signing_key.serialize_pem();
        let fallback = Certificate::parse(generated.cert.pem().as_bytes(), key.as_bytes())?;

        let mut base =
            server_builder()?.with_no_client_auth().with_cert_resolver(resolver(&fallback));
        base.session_storage = rustls::server::ServerSessionMemoryCache::new(SESSIONS_MAX);
        Ok(Self { base })
    }

    /// Completes a handshake, and returns the decrypted stream.
    pub(super) async fn accept(
        &self,
        io: Box<dyn Duplex>,
        hello: ClientHello,
        Selection { host, certificate }: Selection,
    ) -> anyhow::Result<(Box<dyn Duplex>, TlsSession)> {
        let server_name =
            hello.accepted.client_hello().server_name().unwrap_or_default().to_owned();
        let mut config = self.base.clone();
        if let Some(auth) = host.as_ref().and_then(|host| host.client_auth.as_ref()) {
            let builder = server_builder()?.with_client_cert_verifier(auth.clone());
            config = builder.with_cert_resolver(config.cert_resolver);

            // A resumed session would outlive a change of the CAs.
            config.session_storage = Arc::new(NoServerSessionStorage {});
            config.send_tls13_tickets = 0;
        }
        if let Some(certificate) = certificate {
            config.cert_resolver = resolver(&certificate);
        }
        if host.as_ref().is_none_or(|host| matches!(host.mode, TlsMode::Https)) {
            config.alpn_protocols = vec![b"h2".to_vec(), b"http/1.1".to_vec()];
        }

        let stream =
            StartHandshake::from_parts(hello.accepted, io).into_stream(Arc::new(config)).await?;
        let client_chain = stream.get_ref().1.peer_certificates().unwrap_or_default().to_vec();
        Ok((Box::new(stream), TlsSession { server_name, host, client_chain }))
    }
}

fn resolver(certificate: &Certificate) -> Arc<dyn ResolvesServerCert> {
    Arc::new(SingleCertAndKey::from(certificate.key.clone()))
}

impl TlsSession {
    /// Returns the client's certificate if `auth` accepts it. The handshake may have been for another
    /// host, or from before the CAs changed.
    pub(super) fn certificate_for(
        &self,
        auth: &Arc<ClientAuth>,
    ) -> Option<&CertificateDer<'static>> {
        let (leaf, intermediates) = self.client_chain.split_first()?;
        let checked_by = self.host.as_ref().and_then(|host| host.client_auth.as_ref());
        let is_known_valid = checked_by.is_some_and(|checked| Arc::ptr_eq(checked, auth))
            && auth.settings.mode != ClientAuthMode::InsecureFallback;
        (is_known_valid || auth.is_valid(leaf, intermediates)).then_some(leaf)
    }
}

/// Returns the headers by which ingress-nginx describes a client's certificate to backends.
pub(super) fn client_headers(
    certificate: Option<&CertificateDer<'_>>,
    auth: &ClientAuth,
) -> Vec<HeaderEdit> {
    let mut headers = vec![(
        "ssl-client-verify",
        if certificate.is_some() { "SUCCESS" } else { "NONE" }.to_owned(),
    )];
    if let Some(der) = certificate {
        if let Ok((_, fields)) = x509_parser::parse_x509_certificate(der) {
            headers.push(("ssl-client-subject-dn", distinguished_name(fields.subject())));
            headers.push(("ssl-client-issuer-dn", distinguished_name(fields.issuer())));
        }
        if auth.settings.forwards_certificate {
            let format = pem::EncodeConfig::new().set_line_ending(pem::LineEnding::LF);
            let text = pem::encode_config(&pem::Pem::new("CERTIFICATE", der.to_vec()), format);
            headers.push(("ssl-client-cert", escape(&text)));
        }
    }

    let edit = |(name, value)| {
        Some(HeaderEdit::Set(HeaderName::from_static(name), HeaderValue::try_from(value).ok()?))
    };
    headers.into_iter().filter_map(edit).collect()
}

/// Formats a name as RFC 4514 does: last part first, and with separators in values escaped.
fn distinguished_name(name: &x509_parser::x509::X509Name<'_>) -> String {
    let registry = x509_parser::objects::oid_registry();
    let parts = name.iter_attributes().map(|attribute| {
        let oid = attribute.attr_type();
        let mut part = match x509_parser::objects::oid2abbrev(oid, registry) {
            // Applications expect OpenSSL's name.
            Ok("Email") => "emailAddress".to_owned(),
            Ok(name) => name.to_owned(),
            Err(_) => oid.to_id_string(),
        };
        part.push('=');
        for &byte in attribute.as_slice() {
            match byte {
                b',' | b'+' | b'"' | b'\\' | b'<' | b'>' | b';' | b'=' => {
                    part.extend(['\\', char::from(byte)])
                }
                b' '..=b'~' => part.push(char::from(byte)),
                _ => part += &format!("\\{byte:02X}"),
            }
        }
        part
    });

    let mut parts = Vec::from_iter(parts);
    parts.reverse();
    parts.join(",")
}
