//! Trust in a server of which only its authority's fingerprint is known: how a machine meets a cluster for the first time.
//!
//! The fingerprint is kubeadm's `--discovery-token-ca-cert-hash`: SHA-256 of the authority's public key (its
//! `SubjectPublicKeyInfo`). Our servers show their authority's certificate behind their own, so that one handshake is
//! enough: nothing is ever asked of a server that has not been checked.

use std::io::{Read as _, Write as _};
use std::net::{TcpStream, ToSocketAddrs as _};
use std::sync::{Arc, OnceLock};
use std::time::Duration;

use anyhow::{Context as _, bail};
use base64::Engine as _;
use base64::prelude::BASE64_STANDARD;
use rustls::client::WebPkiServerVerifier;
use rustls::client::danger::{HandshakeSignatureValid, ServerCertVerified, ServerCertVerifier};
use rustls::crypto::CryptoProvider;
use rustls::pki_types::{CertificateDer, ServerName, UnixTime};
use rustls::{
    ClientConfig, ClientConnection, DigitallySignedStruct, Error, RootCertStore, SignatureScheme,
};
use x509_parser::prelude::{FromDer as _, X509Certificate};

use crate::pki::{PkiError, der};

const CONNECT_TIMEOUT: Duration = Duration::from_secs(5);
const ANSWER_TIMEOUT: Duration = Duration::from_secs(10);
const PEM_COLUMNS: usize = 64;

/// The fingerprint of an authority, `sha256:` and 64 digits.
///
/// # Errors
/// When the text holds no certificate.
pub fn fingerprint(pem: &str) -> Result<String, PkiError> {
    of(&der(pem)?).ok_or_else(|| PkiError::Pem("no certificate".to_owned()))
}

fn of(certificate: &[u8]) -> Option<String> {
    let (_, certificate) = X509Certificate::from_der(certificate).ok()?;
    let digest = aws_lc_rs::digest::digest(
        &aws_lc_rs::digest::SHA256,
        certificate.tbs_certificate.subject_pki.raw,
    );
    Some(digest.as_ref().iter().fold("sha256:".to_owned(), |text, b| format!("{text}{b:02x}")))
}

/// The authority (PEM) with this fingerprint that vouches for the server at `host:port`.
///
/// # Errors
/// When nobody answers there, or somebody that this authority does not vouch for.
pub fn authority(host: &str, port: u16, fingerprint: &str) -> anyhow::Result<String> {
    let provider = Arc::new(rustls::crypto::aws_lc_rs::default_provider());
    let pinned = Arc::new(Pinned {
        fingerprint: fingerprint.to_lowercase(),
        provider: provider.clone(),
        found: OnceLock::new(),
    });
    let config = ClientConfig::builder_with_provider(provider)
        .with_safe_default_protocol_versions()?
        .dangerous() // as a verifier of our own could be; this one trusts less than the usual one
        .with_custom_certificate_verifier(pinned.clone())
        .with_no_client_auth();
    let place = format!("{host}:{port}");
    let address = place.to_socket_addrs().with_context(|| format!("look up {host}"))?.next();
    let address = address.with_context(|| format!("{host} has no address"))?;
    let mut socket = TcpStream::connect_timeout(&address, CONNECT_TIMEOUT)
        .with_context(|| format!("connect to {place}"))?;
    socket.set_read_timeout(Some(ANSWER_TIMEOUT))?;
    socket.set_write_timeout(Some(ANSWER_TIMEOUT))?;
    let name = ServerName::try_from(host.to_owned()).with_context(|| format!("server {host:?}"))?;
    let mut connection = ClientConnection::new(Arc::new(config), name)?;
    let mut stream = rustls::Stream::new(&mut connection, &mut socket);
    // The handshake is made on the way; nobody listens to an empty request, nor do we to its answer.
    stream.write_all(b"\r\n").with_context(|| format!("TLS with {place}"))?;
    let _whatever_it_says = stream.read(&mut [0; 1]);
    match pinned.found.get() {
        Some(authority) => Ok(pem(authority)),
        None => bail!("{place} has shown no certificate"),
    }
}

fn pem(der: &[u8]) -> String {
    let text = BASE64_STANDARD.encode(der);
    let lines = text.as_bytes().chunks(PEM_COLUMNS).map(String::from_utf8_lossy);
    let lines: String = lines.map(|line| format!("{line}\n")).collect();
    format!("-----BEGIN CERTIFICATE-----\n{lines}-----END CERTIFICATE-----\n")
}

/// Takes certificates from one authority, which the server itself must show.
#[derive(Debug)]
struct Pinned {
    fingerprint: String,
    provider: Arc<CryptoProvider>,
    found: OnceLock<CertificateDer<'static>>,
}

impl ServerCertVerifier for Pinned {
    fn verify_server_cert(
        &self,
        end_entity: &CertificateDer<'_>,
        intermediates: &[CertificateDer<'_>],
        server_name: &ServerName<'_>,
        ocsp_response: &[u8],
        now: UnixTime,
    ) -> Result<ServerCertVerified, Error> {
        let pinned = |c: &&CertificateDer<'_>| of(c).is_some_and(|f| f == self.fingerprint);
        let Some(authority) = intermediates.iter().find(pinned) else {
            return Err(Error::General(format!(
                "the server shows no authority with the fingerprint {}",
                self.fingerprint
            )));
        };
        let mut roots = RootCertStore::empty();
        roots.add(authority.clone().into_owned())?;
        let usual =
            WebPkiServerVerifier::builder_with_provider(Arc::new(roots), self.provider.clone());
        let usual = usual.build().map_err(|error| Error::General(error.to_string()))?;
        let verified =
            usual.verify_server_cert(end_entity, &[], server_name, ocsp_response, now)?;
        self.found.get_or_init(|| authority.clone().into_owned());
        Ok(verified)
    }

    fn verify_tls12_signature(
        &self,
        message: &[u8],
        cert: &CertificateDer<'_>,
        signed: &DigitallySignedStruct,
    ) -> Result<HandshakeSignatureValid, Error> {
        let known = &self.provider.signature_verification_algorithms;
        rustls::crypto::verify_tls12_signature(message, cert, signed, known)
    }

    fn verify_tls13_signature(
        &self,
        message: &[u8],
        cert: &CertificateDer<'_>,
        signed: &DigitallySignedStruct,
    ) -> Result<HandshakeSignatureValid, Error> {
        let known = &self.provider.signature_verification_algorithms;
        rustls::crypto::verify_tls13_signature(message, cert, signed, known)
    }

    fn supported_verify_schemes(&self) -> Vec<SignatureScheme> {
        self.provider.signature_verification_algorithms.supported_schemes()
    }
}

#[cfg(test)]
mod tests {
    use std::net::TcpListener;

    use rustls::pki_types::PrivateKeyDer;
    use rustls::pki_types::pem::PemObject as _;
    use rustls::{ServerConfig, ServerConnection};

    use super::*;
    use crate::pki::{Authority, LEAF_LIFE, Subject};

    /// Serves one handshake with a certificate for `hosts`, and returns the port.
    fn serve(authority: &Authority, hosts: &[&str], now: i64) -> u16 {
        let subject = Subject::client("server", None).serving(hosts.iter().copied());
        let pair = authority.issue(&subject, now, LEAF_LIFE).unwrap();
        let chain = CertificateDer::pem_slice_iter(pair.cert.as_bytes());
        let chain = chain.collect::<Result<Vec<_>, _>>().unwrap();
        let key = PrivateKeyDer::from_pem_slice(pair.key.as_bytes()).unwrap();
        let provider = Arc::new(rustls::crypto::aws_lc_rs::default_provider());
        let config = ServerConfig::builder_with_provider(provider)
            .with_safe_default_protocol_versions()
            .unwrap()
            .with_no_client_auth()
            .with_single_cert(chain, key)
            .unwrap();
        let listener = TcpListener::bind("127.0.0.1:0").unwrap();
        let port = listener.local_addr().unwrap().port();
        std::thread::spawn(move || {
            let (mut socket, _) = listener.accept().unwrap();
            let mut connection = ServerConnection::new(Arc::new(config)).unwrap();
            let _refused = connection.complete_io(&mut socket);
        });
        port
    }

    #[test]
    fn only_the_server_of_the_authority_that_was_told_is_trusted() {
        #[allow(clippy::disallowed_methods)] // certificates are checked by the real date
        let now = std::time::SystemTime::now().duration_since(std::time::UNIX_EPOCH).unwrap();
        let now = i64::try_from(now.as_secs()).unwrap();
        let ours = Authority::generate("ours", now).unwrap();
        let other = Authority::generate("other", now).unwrap();
        let told = fingerprint(&ours.pair().cert).unwrap();
        let found = authority("127.0.0.1", serve(&ours, &["127.0.0.1"], now), &told).unwrap();
        assert_eq!(fingerprint(&found).unwrap(), told);
        for port in [serve(&other, &["127.0.0.1"], now), serve(&ours, &["10.0.0.1"], now)] {
            assert!(authority("127.0.0.1", port, &told).is_err());
        }
    }
}
