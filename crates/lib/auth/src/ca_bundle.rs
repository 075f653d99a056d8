//! PEM bundles of CA certificates, such as `ca.crt`.
//!
//! A bundle has one certificate, except while the CA is rotated. It then has the old and the new
//! one, and the first is the one that signs.

use base64::Engine as _;
use base64::prelude::BASE64_STANDARD;
use rustls::crypto::aws_lc_rs::default_provider;
use rustls::pki_types::CertificateDer;
use rustls::pki_types::pem::PemObject as _;
use x509_parser::prelude::{FromDer as _, X509Certificate};

const PEM_COLUMNS: usize = 64;

/// Returns each certificate in `bundle` as PEM, up to the first malformed one.
#[must_use]
pub fn certificates(bundle: &str) -> Vec<String> {
    let parsed = CertificateDer::pem_slice_iter(bundle.as_bytes()).map_while(Result::ok);
    parsed.map(|der| to_pem(&der)).collect()
}

/// Encodes a DER certificate as PEM.
pub(crate) fn to_pem(der: &[u8]) -> String {
    let text = BASE64_STANDARD.encode(der);
    let lines = text.as_bytes().chunks(PEM_COLUMNS).map(String::from_utf8_lossy);
    let lines: String = lines.map(|line| format!("{line}\n")).collect();
    format!("-----BEGIN CERTIFICATE-----\n{lines}-----END CERTIFICATE-----\n")
}

/// Returns whether the first CA in `bundle` signed the first certificate in `certificate`. Validity
/// periods are not checked.
#[must_use]
pub fn is_issued_by(certificate: &str, bundle: &str) -> bool {
    let verify = || {
        let certificate = CertificateDer::from_pem_slice(certificate.as_bytes()).ok()?;
        let ca = CertificateDer::from_pem_slice(bundle.as_bytes()).ok()?;
        let (_, certificate) = X509Certificate::from_der(&certificate).ok()?;
        let (_, ca) = X509Certificate::from_der(&ca).ok()?;

        let signed_part = certificate.tbs_certificate.as_ref();
        Some(is_signed_by(&ca, signed_part, &certificate.signature_value.data))
    };

    verify().unwrap_or(false)
}

/// Returns whether any CA in `bundle` signed the first certificate in `certificate`.
#[must_use]
pub fn is_issued_by_any(certificate: &str, bundle: &str) -> bool {
    certificates(bundle).iter().any(|ca| is_issued_by(certificate, ca))
}

/// Returns whether two bundles have a CA key in common, which means that they belong to one cluster.
#[must_use]
pub fn share_a_ca(bundle: &str, other: &str) -> bool {
    let others = fingerprints(other);
    fingerprints(bundle).iter().any(|fingerprint| others.contains(fingerprint))
}

/// Returns the public key fingerprint of each CA in `bundle`: `sha256:` and 64 hex digits.
#[must_use]
pub fn fingerprints(bundle: &str) -> Vec<String> {
    let parsed = CertificateDer::pem_slice_iter(bundle.as_bytes()).map_while(Result::ok);
    parsed.filter_map(|der| spki_fingerprint(&der)).collect()
}

/// Returns the SHA-256 of a DER certificate's `SubjectPublicKeyInfo`.
pub(crate) fn spki_fingerprint(certificate: &[u8]) -> Option<String> {
    let (_, certificate) = X509Certificate::from_der(certificate).ok()?;
    let digest = aws_lc_rs::digest::digest(
        &aws_lc_rs::digest::SHA256,
        certificate.tbs_certificate.subject_pki.raw,
    );
    Some(format!("sha256:{}", hex::encode(digest)))
}

/// Returns whether the key of `signer` signed `message`, with any algorithm that TLS accepts.
pub(crate) fn is_signed_by(signer: &X509Certificate<'_>, message: &[u8], signature: &[u8]) -> bool {
    let public_key = &signer.public_key().subject_public_key.data;
    let algorithms = default_provider().signature_verification_algorithms.all;

    algorithms
        .iter()
        .any(|algorithm| algorithm.verify_signature(public_key, message, signature).is_ok())
}
