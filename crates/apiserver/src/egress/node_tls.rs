//! TLS to a node agent, which must prove that it is the node that was asked for.
//!
//! Nodes behind NAT can share an IP address, so the address does not identify a node. The subject
//! of its serving certificate does.

use std::sync::Arc;

use anyhow::{Context as _, ensure};
use auth::User;
use daemon::net::dialer::Duplex;
use daemon::net::http_client::{ServerVerification, client_tls_config};
use daemon::net::tls::ClientTls;
use rustls::client::danger::{HandshakeSignatureValid, ServerCertVerified, ServerCertVerifier};
use rustls::client::{Resumption, verify_server_cert_signed_by_trust_anchor, verify_server_name};
use rustls::crypto::{WebPkiSupportedAlgorithms, verify_tls12_signature, verify_tls13_signature};
use rustls::server::ParsedCertificate;
use rustls::{ClientConfig, DigitallySignedStruct, RootCertStore, SignatureScheme};
use rustls_pki_types::pem::PemObject as _;
use rustls_pki_types::{CertificateDer, ServerName, UnixTime};
use tokio_rustls::TlsConnector;

/// The API server's TLS settings for node agents.
#[derive(Debug)]
pub(crate) struct NodeTls {
    config: ClientConfig,
    roots: Arc<RootCertStore>,
}

impl NodeTls {
    /// # Errors
    ///
    /// Fails if a certificate or the key is invalid.
    pub(crate) fn new(tls: &ClientTls) -> anyhow::Result<Self> {
        let mut config = client_tls_config(tls, ServerVerification::Verify)?;
        config.alpn_protocols = vec![b"h2".to_vec()];
        // Sessions are cached by address, and a resumed one is not verified again.
        config.resumption = Resumption::disabled();

        let mut roots = RootCertStore::empty();
        for certificate in CertificateDer::pem_slice_iter(tls.ca.as_bytes()) {
            roots.add(certificate?)?;
        }
        ensure!(!roots.is_empty(), "CA certificate: no CERTIFICATE block");

        Ok(Self { config, roots: Arc::new(roots) })
    }

    fn verifier(&self, node: &str) -> NodeVerifier {
        NodeVerifier {
            node: node.to_owned(),
            roots: self.roots.clone(),
            algorithms: self.config.crypto_provider().signature_verification_algorithms,
        }
    }

    /// Performs the handshake with the agent of `node`, whose IP address is `host`.
    pub(crate) async fn connect(
        &self,
        node: &str,
        host: &str,
        stream: Box<dyn Duplex>,
    ) -> anyhow::Result<Box<dyn Duplex>> {
        let mut config = self.config.clone();
        config.dangerous().set_certificate_verifier(Arc::new(self.verifier(node)));

        let name = ServerName::try_from(host.to_owned())?;
        let stream = TlsConnector::from(Arc::new(config)).connect(name, stream).await;
        Ok(Box::new(stream.with_context(|| format!("TLS handshake with node {node:?}"))?))
    }
}

/// Accepts a serving certificate that was issued to `node`. One that names no node, as in a cluster
/// that was set up by hand, must have the node's address.
#[derive(Debug)]
struct NodeVerifier {
    node: String,
    roots: Arc<RootCertStore>,
    algorithms: WebPkiSupportedAlgorithms,
}

impl ServerCertVerifier for NodeVerifier {
    fn verify_server_cert(
        &self,
        end_entity: &CertificateDer<'_>,
        intermediates: &[CertificateDer<'_>],
        name: &ServerName<'_>,
        _ocsp: &[u8],
        now: UnixTime,
    ) -> Result<ServerCertVerified, rustls::Error> {
        // This checks the chain, the validity and the key usage, but no name.
        let certificate = ParsedCertificate::try_from(end_entity)?;
        verify_server_cert_signed_by_trust_anchor(
            &certificate,
            &self.roots,
            intermediates,
            now,
            self.algorithms.all,
        )?;

        match User::from_certificate(end_entity).as_ref().and_then(User::node) {
            None => verify_server_name(&certificate, name)?,
            Some(node) if node == self.node => {}
            Some(node) => {
                return Err(rustls::Error::General(format!(
                    "the certificate belongs to node {node:?}, which has the same address"
                )));
            }
        }
        Ok(ServerCertVerified::assertion())
    }

    fn verify_tls12_signature(
        &self,
        message: &[u8],
        cert: &CertificateDer<'_>,
        signature: &DigitallySignedStruct,
    ) -> Result<HandshakeSignatureValid, rustls::Error> {
        verify_tls12_signature(message, cert, signature, &self.algorithms)
    }

    fn verify_tls13_signature(
        &self,
        message: &[u8],
        cert: &CertificateDer<'_>,
        signature: &DigitallySignedStruct,
    ) -> Result<HandshakeSignatureValid, rustls::Error> {
        verify_tls13_signature(message, cert, signature, &self.algorithms)
    }

    fn supported_verify_schemes(&self) -> Vec<SignatureScheme> {
        self.algorithms.supported_schemes()
    }
}

#[cfg(test)]
mod tests {
    use std::time::Duration;

    use auth::pki::{CertificateAuthority, LEAF_VALIDITY, Subject};

    use super::*;

    #[test]
    fn node_is_identified_by_the_subject_of_a_trusted_serving_certificate() {
        let now: u32 = 1_800_000_000;
        let ca = CertificateAuthority::generate("ca", now.into()).unwrap();
        let other_ca = CertificateAuthority::generate("ca", now.into()).unwrap();
        let tls = ClientTls { ca: ca.certificate().to_owned(), ..ClientTls::default() };
        let verifier = NodeTls::new(&tls).unwrap().verifier("n1");

        let node = |name| Subject::client(&format!("system:node:{name}"), Some("system:nodes"));
        let plain = || Subject::client("agent", None);
        for (issuer, subject, is_valid) in [
            (&ca, node("n1").serving(["10.0.0.1"]), true),
            (&ca, node("n1").serving(["n1"]), true),
            (&ca, plain().serving(["10.0.0.1"]), true),
            (&ca, plain().serving(["n1"]), false),
            (&ca, node("n2").serving(["10.0.0.1"]), false),
            (&ca, node("n1"), false),
            (&other_ca, node("n1").serving(["n1"]), false),
            (&other_ca, node("n2").serving(["n2"]), false),
        ] {
            let pair = issuer.issue(&subject, now.into(), LEAF_VALIDITY).unwrap();
            let certificate = auth::pki::der(&pair.cert).unwrap();
            let name = ServerName::try_from("10.0.0.1").unwrap();
            let time = UnixTime::since_unix_epoch(Duration::from_secs(now.into()));

            let result = verifier.verify_server_cert(&certificate, &[], &name, &[], time);
            assert_eq!(result.is_ok(), is_valid, "{subject:?}: {result:?}");

            // Nothing in a certificate is believed before its chain is verified, even for a message.
            if std::ptr::eq(issuer, &other_ca) {
                assert!(matches!(result, Err(rustls::Error::InvalidCertificate(_))), "{result:?}");
            }

            let expired = UnixTime::since_unix_epoch(Duration::from_secs(u32::MAX.into()));
            assert!(verifier.verify_server_cert(&certificate, &[], &name, &[], expired).is_err());
        }
    }
}
