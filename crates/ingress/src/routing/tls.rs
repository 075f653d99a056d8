//! Certificates, the validation of clients' certificates, and TLS to backends.

use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};

use anyhow::{Context as _, ensure};
use daemon::net::http_client::{ServerVerification, client_tls_config, system_roots};
use daemon::net::tls::{ClientIdentity, ClientTls, provider};
use rustls::client::danger::{HandshakeSignatureValid, ServerCertVerified, ServerCertVerifier};
use rustls::client::{WebPkiServerVerifier, verify_server_name};
use rustls::pki_types::pem::PemObject as _;
use rustls::pki_types::{CertificateDer, PrivateKeyDer, ServerName, UnixTime};
use rustls::server::danger::{ClientCertVerified, ClientCertVerifier};
use rustls::server::{ParsedCertificate, WebPkiClientVerifier};
use rustls::sign::CertifiedKey;
use rustls::{
    CertificateError, ClientConfig, DigitallySignedStruct, DistinguishedName, RootCertStore,
    SignatureScheme,
};
use x509_parser::extensions::GeneralName;

use super::chain_limits::ChainLimits;
use super::legacy_certificates;

/// A certificate expires soon in the last fifth of its lifetime, but no earlier than this.
const EXPIRY_WARNING_SECONDS: i64 = 14 * 24 * 3600;

/// A certificate chain with its private key.
#[derive(Debug)]
pub(crate) struct Certificate {
    pub(crate) key: Arc<CertifiedKey>,
    /// The DNS names, in lower case.
    pub(crate) names: Vec<String>,
    /// The start of the validity, in Unix seconds.
    pub(crate) not_before: i64,
    /// The end of the validity, in Unix seconds.
    pub(crate) not_after: i64,
}

impl Certificate {
    /// Parses the PEM data of a TLS Secret.
    pub(crate) fn parse(chain: &[u8], key: &[u8]) -> anyhow::Result<Self> {
        let chain: Result<Vec<_>, _> = CertificateDer::pem_slice_iter(chain).collect();
        let key = PrivateKeyDer::from_pem_slice(key).context("tls.key")?;
        let key = rustls::crypto::aws_lc_rs::sign::any_supported_type(&key).context("tls.key")?;
        let key = Arc::new(CertifiedKey::new(chain.context("tls.crt")?, key));

        match key.keys_match() {
            // rustls cannot parse X.509 v1 certificates, but clients accept them.
            Ok(()) | Err(rustls::Error::InvalidCertificate(_)) => {}
            Err(error) => return Err(error).context("tls.crt and tls.key"),
        }

        let der = key.end_entity_cert().context("tls.crt")?;
        let (_, leaf) = x509_parser::parse_x509_certificate(der).context("tls.crt")?;
        let names = alternative_names(&leaf).filter_map(|name| match name {
            GeneralName::DNSName(name) => Some(name.to_lowercase()),
            _ => None,
        });

        Ok(Self {
            names: names.collect(),
            not_before: leaf.validity().not_before.timestamp(),
            not_after: leaf.validity().not_after.timestamp(),
            key: key.clone(),
        })
    }

    /// Returns whether the certificate is valid for a host name, or has this very wildcard.
    pub(crate) fn has_name(&self, host: &str) -> bool {
        let wildcard = super::hostname::parent_wildcard(host);
        self.names.iter().any(|name| name == host || Some(name) == wildcard.as_ref())
    }

    pub(crate) fn lifetime_seconds(&self) -> i64 {
        self.not_after - self.not_before
    }

    /// Returns from when on the certificate should have been renewed, in Unix seconds.
    pub(crate) fn overdue_at(&self) -> i64 {
        self.not_after - (self.lifetime_seconds() / 5).min(EXPIRY_WARNING_SECONDS)
    }
}

fn alternative_names<'a>(
    certificate: &'a x509_parser::certificate::X509Certificate<'a>,
) -> impl Iterator<Item = &'a GeneralName<'a>> {
    let extension = certificate.subject_alternative_name().ok().flatten();
    extension.into_iter().flat_map(|extension| &extension.value.general_names)
}

/// Parses a PEM bundle with at least one CA certificate.
pub(crate) fn parse_roots(bundle: &str) -> anyhow::Result<Arc<RootCertStore>> {
    let mut roots = RootCertStore::empty();
    for certificate in CertificateDer::pem_slice_iter(bundle.as_bytes()) {
        roots.add(certificate?)?;
    }

    ensure!(!roots.is_empty(), "it has no PEM certificate");
    Ok(Arc::new(roots))
}

/// How clients' certificates are validated.
#[derive(Debug, Clone, PartialEq, Eq, Hash)]
pub(crate) struct ClientAuthSettings {
    /// The PEM bundle of the accepted CAs, and of their revocation lists.
    pub(crate) ca: String,
    /// The most intermediate CAs in a chain.
    pub(crate) depth_max: Option<u32>,
    pub(crate) mode: ClientAuthMode,
    /// Whether backends get the certificate itself, besides its subject.
    pub(crate) forwards_certificate: bool,
}

/// Which clients get in. Backends are told only of valid certificates.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Hash)]
pub(crate) enum ClientAuthMode {
    /// Those with a valid certificate.
    Required,
    /// Those too that have none.
    Optional,
    /// All.
    InsecureFallback,
}

/// The verifier of handshakes.
#[derive(Debug)]
pub(crate) struct ClientAuth {
    pub(crate) settings: ClientAuthSettings,
    chain: Arc<dyn ClientCertVerifier>,
    roots: Vec<CertificateDer<'static>>,
    limits: ChainLimits,
}

impl ClientAuth {
    pub(crate) fn new(settings: ClientAuthSettings) -> anyhow::Result<Self> {
        Ok(Self {
            chain: WebPkiClientVerifier::builder_with_provider(
                parse_roots(&settings.ca)?,
                provider(),
            )
            .build()?,
            roots: CertificateDer::pem_slice_iter(settings.ca.as_bytes()).flatten().collect(),
            limits: ChainLimits::new(&settings.ca, settings.depth_max)?,
            settings,
        })
    }

    pub(crate) fn is_valid(
        &self,
        leaf: &CertificateDer<'_>,
        intermediates: &[CertificateDer<'_>],
    ) -> bool {
        self.verify(leaf, intermediates, UnixTime::now()).is_ok()
    }

    fn verify(
        &self,
        leaf: &CertificateDer<'_>,
        intermediates: &[CertificateDer<'_>],
        now: UnixTime,
    ) -> Result<ClientCertVerified, rustls::Error> {
        if let Err(error) = self.chain.verify_client_cert(leaf, intermediates, now)
            && !legacy_certificates::is_trusted_client(leaf, &self.roots, now)
        {
            return Err(error);
        }

        self.limits.check(leaf, intermediates, now)?;
        Ok(ClientCertVerified::assertion())
    }
}

impl ClientCertVerifier for ClientAuth {
    fn client_auth_mandatory(&self) -> bool {
        self.settings.mode == ClientAuthMode::Required
    }

    fn root_hint_subjects(&self) -> &[DistinguishedName] {
        self.chain.root_hint_subjects()
    }

    fn verify_client_cert(
        &self,
        leaf: &CertificateDer<'_>,
        intermediates: &[CertificateDer<'_>],
        now: UnixTime,
    ) -> Result<ClientCertVerified, rustls::Error> {
        match self.settings.mode {
            ClientAuthMode::InsecureFallback => Ok(ClientCertVerified::assertion()),
            _ => self.verify(leaf, intermediates, now),
        }
    }

    fn verify_tls12_signature(
        &self,
        message: &[u8],
        certificate: &CertificateDer<'_>,
        signature: &DigitallySignedStruct,
    ) -> Result<HandshakeSignatureValid, rustls::Error> {
        legacy_certificates::verify_tls12_signature(message, certificate, signature)
    }

    fn verify_tls13_signature(
        &self,
        message: &[u8],
        certificate: &CertificateDer<'_>,
        signature: &DigitallySignedStruct,
    ) -> Result<HandshakeSignatureValid, rustls::Error> {
        legacy_certificates::verify_tls13_signature(message, certificate, signature)
    }

    fn supported_verify_schemes(&self) -> Vec<SignatureScheme> {
        self.chain.supported_verify_schemes()
    }
}

/// How to secure the connections to a backend.
#[derive(Debug, Clone, Default, PartialEq, Eq, Hash)]
pub(crate) struct BackendTlsSettings {
    /// The PEM bundle of the accepted CAs. Empty means the host's, and `None` accepts any server.
    pub(crate) ca: Option<String>,
    /// The most intermediate CAs in a chain.
    pub(crate) depth_max: Option<u32>,
    /// The name to send, and to verify unless there are `alternative_names`.
    pub(crate) server_name: Option<String>,
    /// DNS names and URIs, of which the server's certificate must have one.
    pub(crate) alternative_names: Vec<String>,
    pub(crate) identity: Option<ClientIdentity>,
    pub(crate) is_http2: bool,
}

pub(crate) struct BackendTls {
    /// Connections are shared only by backends with the same ID, which is never 0.
    pub(crate) id: u64,
    pub(crate) config: Arc<ClientConfig>,
    pub(crate) server_name: Option<ServerName<'static>>,
}

impl BackendTls {
    pub(crate) fn new(settings: &BackendTlsSettings) -> anyhow::Result<Self> {
        static NEXT_ID: AtomicU64 = AtomicU64::new(1);

        let roots = match settings.ca.as_deref() {
            None => None,
            Some("") => Some(system_roots()),
            Some(bundle) => Some(parse_roots(bundle)?),
        };
        let verification = match roots {
            Some(_) => ServerVerification::Verify,
            None => ServerVerification::InsecureSkip,
        };

        let ca = settings.ca.clone().unwrap_or_default();
        let tls = ClientTls { ca, identity: settings.identity.clone(), server_name: None };
        let mut config = client_tls_config(&tls, verification)?;
        config.alpn_protocols = vec![if settings.is_http2 { "h2" } else { "http/1.1" }.into()];

        let limits = ChainLimits::new(&tls.ca, settings.depth_max)?;
        if let Some(roots) = roots
            && !(settings.alternative_names.is_empty() && limits.is_unlimited())
        {
            let chain = WebPkiServerVerifier::builder_with_provider(roots, provider()).build()?;
            let verifier =
                BackendVerifier { chain, limits, names: settings.alternative_names.clone() };
            config.dangerous().set_certificate_verifier(Arc::new(verifier));
        }

        let server_name = settings.server_name.clone().map(ServerName::try_from).transpose()?;
        let id = NEXT_ID.fetch_add(1, Ordering::Relaxed);
        Ok(Self { id, config: Arc::new(config), server_name })
    }
}

/// Adds the [`ChainLimits`], and the `subjectAltNames` of a BackendTLSPolicy.
#[derive(Debug)]
struct BackendVerifier {
    chain: Arc<WebPkiServerVerifier>,
    limits: ChainLimits,
    /// If there are any, they replace the server name.
    names: Vec<String>,
}

impl ServerCertVerifier for BackendVerifier {
    fn verify_server_cert(
        &self,
        leaf: &CertificateDer<'_>,
        intermediates: &[CertificateDer<'_>],
        server_name: &ServerName<'_>,
        ocsp: &[u8],
        now: UnixTime,
    ) -> Result<ServerCertVerified, rustls::Error> {
        self.limits.check(leaf, intermediates, now)?;
        let verified = self.chain.verify_server_cert(leaf, intermediates, server_name, ocsp, now);
        if self.names.is_empty() {
            return verified;
        }

        // rustls checks the name only after it has accepted the chain.
        match verified {
            Ok(_)
            | Err(rustls::Error::InvalidCertificate(
                CertificateError::NotValidForName | CertificateError::NotValidForNameContext { .. },
            )) => {}
            Err(error) => return Err(error),
        }

        let parsed = ParsedCertificate::try_from(leaf)?;
        let (_, fields) =
            x509_parser::parse_x509_certificate(leaf).map_err(|_| CertificateError::BadEncoding)?;
        let has_name = |name: &String| {
            match ServerName::try_from(name.as_str()) {
            Ok(host) => verify_server_name(&parsed, &host).is_ok(),
            Err(_) => alternative_names(&fields).any(|own| {
                matches!(own, GeneralName::URI(own) | GeneralName::DNSName(own) if *own == name.as_str())
            }),
        }
        };

        let verified = self.names.iter().any(has_name).then(ServerCertVerified::assertion);
        verified.ok_or(CertificateError::NotValidForName.into())
    }

    fn verify_tls12_signature(
        &self,
        message: &[u8],
        certificate: &CertificateDer<'_>,
        signature: &DigitallySignedStruct,
    ) -> Result<HandshakeSignatureValid, rustls::Error> {
        self.chain.verify_tls12_signature(message, certificate, signature)
    }

    fn verify_tls13_signature(
        &self,
        message: &[u8],
        certificate: &CertificateDer<'_>,
        signature: &DigitallySignedStruct,
    ) -> Result<HandshakeSignatureValid, rustls::Error> {
        self.chain.verify_tls13_signature(message, certificate, signature)
    }

    fn supported_verify_schemes(&self) -> Vec<SignatureScheme> {
        self.chain.supported_verify_schemes()
    }
}
