//! Reads the expiry of an X.509 certificate, for the metrics.

use rustls::pki_types::CertificateDer;

/// Returns `notAfter` of a certificate in Unix seconds, or `None` if it cannot be parsed.
pub(crate) fn not_after(certificate: &CertificateDer<'_>) -> Option<i64> {
    let (_, certificate) = x509_parser::parse_x509_certificate(certificate).ok()?;
    Some(certificate.validity().not_after.timestamp())
}
