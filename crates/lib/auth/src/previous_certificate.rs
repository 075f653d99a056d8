//! Proof that the author of a CertificateSigningRequest holds an earlier certificate and its key.
//!
//! TLS rejects an expired certificate, so a node that was switched off for too long authenticates
//! with a join token and puts the proof into annotations of its CSR. The old key signs the new
//! request, so a copied proof cannot be used for any other key.

use std::collections::BTreeMap;
use std::net::IpAddr;

use base64::Engine as _;
use base64::prelude::BASE64_STANDARD;
use rustls::crypto::aws_lc_rs::default_provider;
use rustls::crypto::aws_lc_rs::sign::any_supported_type;
use rustls::pki_types::PrivateKeyDer;
use rustls::pki_types::pem::PemObject as _;
use x509_parser::extensions::GeneralName;
use x509_parser::prelude::{FromDer as _, X509Certificate};

use crate::User;
use crate::ca_bundle::{is_issued_by_any, is_signed_by};
use crate::pki::{CertKeyPair, der};

/// Annotation with the earlier certificate, as PEM.
pub const CERTIFICATE_ANNOTATION: &str = "ironclad.io/previous-certificate";

/// Annotation with the earlier key's signature of the request, as base64.
pub const SIGNATURE_ANNOTATION: &str = "ironclad.io/previous-key-signature";

/// Precedes the signed request, so that a signature from another protocol is never a valid proof.
const SIGNATURE_CONTEXT: &[u8] = b"ironclad.io/previous-certificate/v1\0";

/// Why a proof could not be created or was rejected.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
pub enum ProofError {
    /// The CSR lacks the annotations.
    #[error("the request does not include a previous certificate")]
    Missing,
    /// A certificate is not valid PEM or X.509.
    #[error("the previous certificate cannot be parsed")]
    MalformedCertificate,
    /// The private key cannot sign.
    #[error("the previous private key cannot be used")]
    UnusableKey,
    /// Another CA issued the certificate.
    #[error("the previous certificate was not issued by this cluster's CA")]
    UnknownIssuer,
    /// The signature belongs to another key or another request.
    #[error("the request was not signed with the previous certificate's key")]
    BadSignature,
}

/// The contents of a certificate whose key signed a request. It may have expired.
#[derive(Debug, Clone)]
pub struct PreviousCertificate {
    /// The subject.
    pub user: User,
    /// The DNS names and IP addresses among the subject alternative names.
    pub hosts: Vec<String>,
}

/// Returns the annotations which prove that the author of `request_pem` holds `previous`.
///
/// # Errors
/// [`ProofError::UnusableKey`] if the key cannot be parsed or cannot sign.
pub fn prove(
    previous: &CertKeyPair,
    request_pem: &[u8],
) -> Result<BTreeMap<String, String>, ProofError> {
    let signature = sign(&previous.key, &[SIGNATURE_CONTEXT, request_pem].concat())?;

    // Encoded again, because the file may hold more than the certificate and CSRs are not secret.
    let certificate = der(&previous.cert).map_err(|_| ProofError::MalformedCertificate)?;
    let certificate = format!(
        "-----BEGIN CERTIFICATE-----\n{}\n-----END CERTIFICATE-----\n",
        BASE64_STANDARD.encode(certificate)
    );

    Ok(BTreeMap::from([
        (CERTIFICATE_ANNOTATION.to_owned(), certificate),
        (SIGNATURE_ANNOTATION.to_owned(), BASE64_STANDARD.encode(signature)),
    ]))
}

/// Checks the proof in a CSR's `annotations` against the CA bundle `ca_pem`.
///
/// # Errors
/// If there is no proof, the CA did not issue the certificate, or its key did not sign the request.
pub fn verify(
    annotations: &BTreeMap<String, String>,
    request_pem: &[u8],
    ca_pem: &str,
) -> Result<PreviousCertificate, ProofError> {
    let certificate_pem = annotations.get(CERTIFICATE_ANNOTATION).ok_or(ProofError::Missing)?;
    let signature = annotations.get(SIGNATURE_ANNOTATION).ok_or(ProofError::Missing)?;
    let signature = BASE64_STANDARD.decode(signature).map_err(|_| ProofError::BadSignature)?;

    let certificate_der = der(certificate_pem).map_err(|_| ProofError::MalformedCertificate)?;
    let certificate = parse(&certificate_der)?;

    if !is_issued_by_any(certificate_pem, ca_pem) {
        return Err(ProofError::UnknownIssuer);
    }
    if !is_signed_by(&certificate, &[SIGNATURE_CONTEXT, request_pem].concat(), &signature) {
        return Err(ProofError::BadSignature);
    }

    let user = User::from_certificate(&certificate_der).ok_or(ProofError::MalformedCertificate)?;
    Ok(PreviousCertificate { user, hosts: subject_alt_names(&certificate_der) })
}

/// Returns the DNS names and IP addresses that a certificate is valid for.
#[must_use]
pub fn subject_alt_names(certificate_der: &[u8]) -> Vec<String> {
    let Ok(certificate) = parse(certificate_der) else { return Vec::new() };
    let Ok(Some(extension)) = certificate.subject_alternative_name() else { return Vec::new() };

    let host = |name: &GeneralName<'_>| match name {
        GeneralName::DNSName(name) => Some((*name).to_owned()),
        GeneralName::IPAddress(bytes) => <[u8; 4]>::try_from(*bytes)
            .map(IpAddr::from)
            .or_else(|_| <[u8; 16]>::try_from(*bytes).map(IpAddr::from))
            .ok()
            .map(|address| address.to_string()),
        _ => None,
    };
    extension.value.general_names.iter().filter_map(host).collect()
}

/// Returns whether the key of `pair` belongs to its certificate. The two are separate files, so a
/// crash during renewal can leave a new key beside the old certificate.
#[must_use]
pub fn key_matches(pair: &CertKeyPair) -> bool {
    let Ok(certificate_der) = der(&pair.cert) else { return false };
    let Ok(certificate) = parse(&certificate_der) else { return false };

    sign(&pair.key, SIGNATURE_CONTEXT)
        .is_ok_and(|signature| is_signed_by(&certificate, SIGNATURE_CONTEXT, &signature))
}

fn sign(key_pem: &str, message: &[u8]) -> Result<Vec<u8>, ProofError> {
    let key = PrivateKeyDer::from_pem_slice(key_pem.as_bytes())
        .ok()
        .and_then(|key| any_supported_type(&key).ok())
        .ok_or(ProofError::UnusableKey)?;
    let schemes = default_provider().signature_verification_algorithms.supported_schemes();

    key.choose_scheme(&schemes)
        .and_then(|signer| signer.sign(message).ok())
        .ok_or(ProofError::UnusableKey)
}

fn parse(der: &[u8]) -> Result<X509Certificate<'_>, ProofError> {
    let parsed = X509Certificate::from_der(der).map_err(|_| ProofError::MalformedCertificate);
    parsed.map(|(_, certificate)| certificate)
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::pki::{CertificateAuthority, LEAF_VALIDITY, Subject};

    const LONG_AGO: i64 = 1_000_000_000;

    fn issue(ca: &CertificateAuthority) -> CertKeyPair {
        let subject = Subject::client("system:node:n1", Some("system:nodes"));
        ca.issue(&subject.serving(["n1", "10.0.0.1", "fd00::1"]), LONG_AGO, LEAF_VALIDITY).unwrap()
    }

    #[test]
    fn expired_certificate_proves_possession_of_its_key() {
        let ca = CertificateAuthority::generate("ca", LONG_AGO).unwrap();
        let proof = prove(&issue(&ca), b"request").unwrap();

        let previous = verify(&proof, b"request", &ca.pair().cert).unwrap();

        assert_eq!(previous.user.node(), Some("n1"));
        assert_eq!(previous.hosts, ["n1", "10.0.0.1", "fd00::1"]);
    }

    #[test]
    fn replayed_and_forged_proofs_are_rejected() {
        let ca = CertificateAuthority::generate("ca", LONG_AGO).unwrap();
        let rejection = |pair: &CertKeyPair, request: &[u8]| {
            verify(&prove(pair, b"request").unwrap(), request, &ca.pair().cert).unwrap_err()
        };
        let other_key = CertKeyPair { key: issue(&ca).key, ..issue(&ca) };
        let other_ca = issue(&CertificateAuthority::generate("ca", LONG_AGO).unwrap());

        assert!(key_matches(&other_ca) && !key_matches(&other_key));
        assert_eq!(rejection(&issue(&ca), b"another request"), ProofError::BadSignature);
        assert_eq!(rejection(&other_key, b"request"), ProofError::BadSignature);
        assert_eq!(rejection(&other_ca, b"request"), ProofError::UnknownIssuer);
    }
}
