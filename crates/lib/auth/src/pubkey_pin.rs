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
use rustls::client::WebPkiServerVerifier;
use rustls::client::danger::{HandshakeSignatureValid, ServerCertVerified, ServerCertVerifier};
use rustls::crypto::CryptoProvider;
use rustls::pki_types::pem::PemObject as _;
use rustls::pki_types::{CertificateDer, ServerName, UnixTime};
use rustls::{
    ClientConfig, ClientConnection, DigitallySignedStruct, Error, RootCertStore, SignatureScheme,
};

use crate::ca_bundle::{spki_fingerprint, to_pem};
use crate::pki::{PkiError, der};

const CONNECT_TIMEOUT: Duration = Duration::from_secs(5);
const IO_TIMEOUT: Duration = Duration::from_secs(10);

/// Returns the fingerprint of a CA certificate: `sha256:` and 64 hex digits.
///
/// # Errors
///
/// Fails if `pem` contains no certificate.
pub fn fingerprint(pem: &str) -> Result<String, PkiError> {
    spki_fingerprint(&der(pem)?).ok_or_else(|| PkiError::Pem("no certificate".to_owned()))
}

/// Connects to `host:port` and returns the CA certificate that has one of the comma-separated
/// `fingerprints`, as PEM.
///
/// # Errors
///
/// Fails if the server is unreachable or its certificate does not lead to such a CA.
pub fn fetch_pinned_ca(host: &str, port: u16, fingerprints: &str) -> anyhow::Result<String> {
    Ok(handshake(host, port, TrustAnchor::Pinned(fingerprints.to_lowercase()))?.ca)
}

/// Connects to `host:port`, verifies the server with the bundle `ca`, and returns the certificates
/// that it presents as PEM, starting with its own.
///
/// # Errors
///
/// Fails if the server is unreachable or its certificate does not lead to a CA in the bundle.
pub fn fetch_chain(host: &str, port: u16, ca: &str) -> anyhow::Result<String> {
    Ok(handshake(host, port, TrustAnchor::Bundle(ca.to_owned()))?.chain)
}

/// What a server's certificate must lead to.
#[derive(Debug)]
enum TrustAnchor {
    /// A CA in the server's own chain with one of these comma-separated fingerprints.
    Pinned(String),
    /// A CA in this PEM bundle.
    Bundle(String),
}

/// The certificates of a verified server, as PEM.
#[derive(Debug, Clone)]
struct VerifiedServer {
    /// The CA that it was verified with.
    ca: String,
    chain: String,
}

fn handshake(host: &str, port: u16, anchor: TrustAnchor) -> anyhow::Result<VerifiedServer> {
    let provider = Arc::new(rustls::crypto::aws_lc_rs::default_provider());
    let pinned = Arc::new(PinnedCaVerifier {
        anchor,
        provider: provider.clone(),
        verified: OnceLock::new(),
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

    // Only a finished handshake proves that the server has the certificate's key.
    match pinned.verified.get() {
        Some(server) if !connection.is_handshaking() => Ok(server.clone()),
        _ => bail!("{endpoint} presented no certificate"),
    }
}

/// Accepts only certificates that lead to the trust anchor, and records the server's chain.
#[derive(Debug)]
struct PinnedCaVerifier {
    anchor: TrustAnchor,
    provider: Arc<CryptoProvider>,
    verified: OnceLock<VerifiedServer>,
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
        let ca = match &self.anchor {
            TrustAnchor::Bundle(bundle) => bundle.clone(),
            TrustAnchor::Pinned(fingerprints) => {
                let is_pinned = |ca: &&CertificateDer<'_>| {
                    spki_fingerprint(ca)
                        .is_some_and(|f| fingerprints.split(',').any(|pin| pin == f))
                };

                // A cross-signed certificate has the same key as the self-signed one after it.
                let ca = intermediates.iter().rfind(is_pinned).ok_or_else(|| {
                    Error::General(format!(
                        "the server presented no CA certificate with the fingerprint {fingerprints}"
                    ))
                })?;
                to_pem(ca)
            }
        };

        let mut roots = RootCertStore::empty();
        roots.add_parsable_certificates(CertificateDer::pem_slice_iter(ca.as_bytes()).flatten());

        let webpki =
            WebPkiServerVerifier::builder_with_provider(Arc::new(roots), self.provider.clone());
        let webpki = webpki.build().map_err(|error| Error::General(error.to_string()))?;
        let verified = webpki.verify_server_cert(
            end_entity,
            intermediates,
            server_name,
            ocsp_response,
            now,
        )?;

        let chain = std::iter::once(end_entity).chain(intermediates).map(|c| to_pem(c)).collect();
        self.verified.get_or_init(|| VerifiedServer { ca, chain });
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

    fn now() -> i64 {
        #[allow(clippy::disallowed_methods)] // TLS validates certificates against the real time.
        let now = std::time::SystemTime::now().duration_since(std::time::UNIX_EPOCH).unwrap();
        i64::try_from(now.as_secs()).unwrap()
    }

    #[test]
    fn only_servers_of_pinned_ca_are_trusted() {
        let now = now();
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

    #[test]
    fn client_of_the_old_ca_accepts_a_server_of_the_cross_signed_one() {
        let now = now();
        let old = CertificateAuthority::generate("ours", now).unwrap();
        let new = old.generate_successor("ours", now).unwrap();
        let server = |chain: &[&str]| {
            let pair = crate::pki::CertKeyPair { cert: chain.concat(), key: new.pair.key.clone() };
            serve(&CertificateAuthority::load(&pair).unwrap(), &["127.0.0.1"], now)
        };
        let old = old.certificate();
        let old_pin = fingerprint(old).unwrap();

        let during = [&new.cross_signed, &new.pair.cert, old];
        assert_eq!(fetch_pinned_ca("127.0.0.1", server(&during), &old_pin).unwrap(), old);

        // A pin of the retired CA admits no further hosts.
        let after = &during[..2];
        let both_pins = format!("{old_pin},{}", fingerprint(&new.pair.cert).unwrap());
        assert!(fetch_pinned_ca("127.0.0.1", server(after), &old_pin).is_err());
        assert_eq!(fetch_pinned_ca("127.0.0.1", server(after), &both_pins).unwrap(), new.pair.cert);

        assert!(fetch_chain("127.0.0.1", server(after), old).unwrap().ends_with(&new.pair.cert));
        assert!(fetch_chain("127.0.0.1", server(&[&new.pair.cert]), old).is_err());
    }
}
