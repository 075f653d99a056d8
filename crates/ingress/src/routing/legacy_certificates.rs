//! Client certificates that OpenSSL and Go accept, but webpki does not.
//!
//! Before version 3.2, `openssl x509 -req` creates X.509 v1 certificates, and most guides to client
//! certificates use it. `openssl req -x509` marks a self-signed certificate as a CA.

use std::sync::LazyLock;

use rustls::client::danger::HandshakeSignatureValid;
use rustls::crypto::{WebPkiSupportedAlgorithms, aws_lc_rs, verify_tls13_signature_with_raw_key};
use rustls::pki_types::{CertificateDer, UnixTime};
use rustls::{CertificateError, DigitallySignedStruct};
use x509_parser::certificate::X509Certificate;
use x509_parser::oid_registry::{OID_PKCS1_SHA1WITHRSA, OID_SHA1_WITH_RSA};
use x509_parser::x509::X509Version;

static ALGORITHMS: LazyLock<WebPkiSupportedAlgorithms> =
    LazyLock::new(|| aws_lc_rs::default_provider().signature_verification_algorithms);

/// Returns whether a client's certificate is one of `roots`, or is of version 1 and signed by one.
pub(super) fn is_trusted_client(
    leaf: &CertificateDer<'_>,
    roots: &[CertificateDer<'_>],
    now: UnixTime,
) -> bool {
    let Ok(fields) = parse(leaf) else { return false };
    if !is_usable_for_clients(&fields, now) {
        return false;
    }
    if roots.contains(leaf) {
        return true;
    }

    let has_sha1 =
        [OID_PKCS1_SHA1WITHRSA, OID_SHA1_WITH_RSA].contains(&fields.signature_algorithm.algorithm);
    if fields.version() != X509Version::V1 || !fields.extensions().is_empty() || has_sha1 {
        return false;
    }

    roots.iter().flat_map(|root| parse(root)).any(|root| {
        root.subject().as_raw() == fields.issuer().as_raw()
            && (root.is_ca() || root.version() == X509Version::V1)
            && is_usable_for_clients(&root, now)
            && matches!(root.name_constraints(), Ok(None))
            && fields.verify_signature(Some(root.public_key())).is_ok()
    })
}

fn is_usable_for_clients(certificate: &X509Certificate<'_>, now: UnixTime) -> bool {
    let validity = certificate.validity();
    let period = validity.not_before.timestamp()..=validity.not_after.timestamp();
    let usage = certificate.extended_key_usage();

    period.contains(&now.as_secs().cast_signed())
        && usage.is_ok_and(|usage| usage.is_none_or(|usage| usage.value.client_auth))
}

/// Checks the signature of a TLS 1.2 handshake, with a certificate of any version.
pub(super) fn verify_tls12_signature(
    message: &[u8],
    certificate: &CertificateDer<'_>,
    signed: &DigitallySignedStruct,
) -> Result<HandshakeSignatureValid, rustls::Error> {
    let fields = parse(certificate)?;
    if fields.version() != X509Version::V1 {
        return rustls::crypto::verify_tls12_signature(message, certificate, signed, &ALGORITHMS);
    }

    let key = &fields.public_key().subject_public_key.data;
    let of_scheme = ALGORITHMS.mapping.iter().filter(|(scheme, _)| *scheme == signed.scheme);
    let is_valid = of_scheme
        .flat_map(|(_, algorithms)| *algorithms)
        .any(|algorithm| algorithm.verify_signature(key, message, signed.signature()).is_ok());
    is_valid.then(HandshakeSignatureValid::assertion).ok_or(CertificateError::BadSignature.into())
}

/// Checks the signature of a TLS 1.3 handshake, with a certificate of any version.
pub(super) fn verify_tls13_signature(
    message: &[u8],
    certificate: &CertificateDer<'_>,
    signed: &DigitallySignedStruct,
) -> Result<HandshakeSignatureValid, rustls::Error> {
    let key = parse(certificate)?.tbs_certificate.subject_pki.raw.into();
    verify_tls13_signature_with_raw_key(message, &key, signed, &ALGORITHMS)
}

pub(super) fn parse(der: &[u8]) -> Result<X509Certificate<'_>, CertificateError> {
    match x509_parser::parse_x509_certificate(der) {
        Ok(([], fields)) => Ok(fields),
        _ => Err(CertificateError::BadEncoding),
    }
}

#[cfg(test)]
mod tests {
    use std::time::Duration;

    use rustls::pki_types::pem::PemObject as _;

    use super::*;

    /// Generated with OpenSSL 3.0, and valid from 2027 to 2125. Both CAs have the same name.
    const CA: &[u8] = include_bytes!("../../tests/client-certificates/ca.crt");
    const OTHER_CA: &[u8] = include_bytes!("../../tests/client-certificates/other.crt");
    const V1: &[u8] = include_bytes!("../../tests/client-certificates/v1.crt");

    #[test]
    fn legacy_client_needs_a_trusted_signature_and_a_valid_date() {
        for (case, leaf, root, year, is_trusted) in [
            ("signed", V1, CA, 2030, true),
            ("forged", V1, OTHER_CA, 2030, false),
            ("early", V1, CA, 2020, false),
            ("expired", V1, CA, 2200, false),
            ("pinned", CA, CA, 2030, true),
            ("not pinned", OTHER_CA, CA, 2030, false),
        ] {
            let [leaf, root] = [leaf, root].map(|pem| CertificateDer::from_pem_slice(pem).unwrap());
            let now = UnixTime::since_unix_epoch(Duration::from_hours((year - 1970) * 365 * 24));
            assert_eq!(is_trusted_client(&leaf, &[root], now), is_trusted, "{case}");
        }
    }
}
