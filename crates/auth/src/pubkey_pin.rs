//! Public key pinning of the cluster CA, by which a joining node first trusts the API server.
//!
//! The fingerprint is the SHA-256 of the CA's `SubjectPublicKeyInfo`, as in kubeadm's
//! `--discovery-token-ca-cert-hash`. Ironclad servers include the CA in their certificate chain, so
//! one handshake suffices and no request goes to an unverified server.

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
const IO_TIMEOUT: Duration = Duration::from_secs(10);
const PEM_COLUMNS: usize = 64;

/// Returns the fingerprint of a CA certificate: `sha256:` and 64 hex digits.
///
/// # Errors
///
/// Fails if `pem` contains no certificate.
pub fn fingerprint(pem: &str) -> Result<String, PkiError> {
    spki_fingerprint(&der(pem)?).ok_or_else(|| PkiError::Pem("no certificate".to_owned()))
}

fn spki_fingerprint(certificate: &[u8]) -> Option<String> {
    let (_, certificate) = X509Certificate::from_der(certificate).ok()?;
    let digest = aws_lc_rs::digest::digest(
        &aws_lc_rs::digest::SHA256,
        certificate.tbs_certificate.subject_pki.raw,
    );
    Some(digest.as_ref().iter().fold("sha256:".to_owned(), |text, b| format!("{text}{b:02x}")))
}

/// Connects to `host:port` and returns the CA certificate with this fingerprint, as PEM.
///
/// # Errors
///
/// Fails if the server is unreachable or its certificate was not issued by that CA.
pub fn fetch_pinned_ca(host: &str, port: u16, fingerprint: &str) -> anyhow::Result<String> {
    let provider = Arc::new(rustls::crypto::aws_lc_rs::default_provider());
    let pinned = Arc::new(PinnedCaVerifier {
        fingerprint: fingerprint.to_lowercase(),
        provider: provider.clone(),
        pinned_ca: OnceLock::new(),
    });

    let config = ClientConfig::builder_with_provider(provider)
        .with_safe_default_protocol_versions()?
        .dangerous() // Required for any custom verifier. This one is stricter than the default.
        .with_custom_certificate_verifier(pinned.clone())
        .with_no_client_auth();

    let endpoint = format!("{host}:{port}");
    let address =
        endpoint.to_socket_addrs().with_context(|| format!("cannot look up {host}"))?.next();
    let address = address.with_context(|| format!("{host} has no address"))?;
    let mut socket = TcpStream::connect_timeout(&address, CONNECT_TIMEOUT)
        .with_context(|| format!("cannot connect to {endpoint}"))?;

    socket.set_read_timeout(Some(IO_TIMEOUT))?;
    socket.set_write_timeout(Some(IO_TIMEOUT))?;

    let name = ServerName::try_from(host.to_owned()).with_context(|| format!("server {host:?}"))?;
    let mut connection = ClientConnection::new(Arc::new(config), name)?;
    let mut stream = rustls::Stream::new(&mut connection, &mut socket);

    // Writing drives the handshake. The empty request and any response are ignored.
    stream.write_all(b"\r\n").with_context(|| format!("TLS with {endpoint}"))?;
    let _response = stream.read(&mut [0; 1]);
    match pinned.pinned_ca.get() {
        Some(ca) => Ok(pem(ca)),
        None => bail!("{endpoint} presented no certificate"),
    }
}

fn pem(der: &[u8]) -> String {
    let text = BASE64_STANDARD.encode(der);
    let lines = text.as_bytes().chunks(PEM_COLUMNS).map(String::from_utf8_lossy);
    let lines: String = lines.map(|line| format!("{line}\n")).collect();
    format!("-----BEGIN CERTIFICATE-----\n{lines}-----END CERTIFICATE-----\n")
}

/// Accepts only certificates issued by the pinned CA, which the server must include in its chain.
#[derive(Debug)]
struct PinnedCaVerifier {
    fingerprint: String,
    provider: Arc<CryptoProvider>,
    pinned_ca: OnceLock<CertificateDer<'static>>,
}

impl ServerCertVerifier for PinnedCaVerifier {
    fn verify_server_cert(
        &self,
        end_entity: &CertificateDer<'_>,
        intermediates: &[CertificateDer<'_>],
        server_name: &ServerName<'_>,
        ocsp_response: &[u8],
        now: UnixTime,
    ) -> Result<ServerCertVerified, Error> {
        let pinned =
            |c: &&CertificateDer<'_>| spki_fingerprint(c).is_some_and(|f| f == self.fingerprint);
        let Some(ca) = intermediates.iter().find(pinned) else {
            return Err(Error::General(format!(
                "the server presented no CA certificate with the fingerprint {}",
                self.fingerprint
            )));
        };

        let mut roots = RootCertStore::empty();
        roots.add(ca.clone().into_owned())?;

        let webpki =
            WebPkiServerVerifier::builder_with_provider(Arc::new(roots), self.provider.clone());
        let webpki = webpki.build().map_err(|error| Error::General(error.to_string()))?;
        let verified =
            webpki.verify_server_cert(end_entity, &[], server_name, ocsp_response, now)?;

        self.pinned_ca.get_or_init(|| ca.clone().into_owned());
        Ok(verified)
    }

    fn verify_tls12_signature(
        &self,
        message: &[u8],
        cert: &CertificateDer<'_>,
        signed: &DigitallySignedStruct,
    ) -> Result<HandshakeSignatureValid, Error> {
        let algorithms = &self.provider.signature_verification_algorithms;
        rustls::crypto::verify_tls12_signature(message, cert, signed, algorithms)
    }

    fn verify_tls13_signature(
        &self,
        message: &[u8],
        cert: &CertificateDer<'_>,
        signed: &DigitallySignedStruct,
    ) -> Result<HandshakeSignatureValid, Error> {
        let algorithms = &self.provider.signature_verification_algorithms;
        rustls::crypto::verify_tls13_signature(message, cert, signed, algorithms)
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
    use crate::pki::{CertificateAuthority, LEAF_VALIDITY, Subject};

    /// Serves one handshake with a certificate for `hosts`, and returns the port.
    fn serve(ca: &CertificateAuthority, hosts: &[&str], now: i64) -> u16 {
        let subject = Subject::client("server", None).serving(hosts.iter().copied());
        let pair = ca.issue(&subject, now, LEAF_VALIDITY).unwrap();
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
            let _result = connection.complete_io(&mut socket);
        });

        port
    }

    #[test]
    fn only_servers_of_pinned_ca_are_trusted() {
        #[allow(clippy::disallowed_methods)] // TLS validates certificates against the real time.
        let now = std::time::SystemTime::now().duration_since(std::time::UNIX_EPOCH).unwrap();
        let now = i64::try_from(now.as_secs()).unwrap();
        let ours = CertificateAuthority::generate("ours", now).unwrap();
        let other = CertificateAuthority::generate("other", now).unwrap();
        let pin = fingerprint(&ours.pair().cert).unwrap();
        let pinned_ca =
            fetch_pinned_ca("127.0.0.1", serve(&ours, &["127.0.0.1"], now), &pin).unwrap();

        assert_eq!(fingerprint(&pinned_ca).unwrap(), pin);
        for port in [serve(&other, &["127.0.0.1"], now), serve(&ours, &["10.0.0.1"], now)] {
            assert!(fetch_pinned_ca("127.0.0.1", port, &pin).is_err());
        }
    }
}
