//! The public facts of the certificate in a TLS Secret.

use jiff::{SignedDuration, Timestamp};
use x509_parser::extensions::GeneralName;

use crate::health::{Health, Status};

/// Automatic renewal happens well before this, so such a certificate needs attention.
const EXPIRY_WARNING: SignedDuration = SignedDuration::from_hours(14 * 24);

#[derive(Clone, Debug)]
pub(crate) struct Certificate {
    pub(crate) subject: String,
    pub(crate) issuer: String,
    pub(crate) dns_names: Vec<String>,
    pub(crate) valid_from: Timestamp,
    pub(crate) expires: Timestamp,
}

impl Certificate {
    /// Parses the first certificate of a PEM file.
    pub(crate) fn from_pem(pem: &[u8]) -> Option<Self> {
        let (_, pem) = x509_parser::pem::parse_x509_pem(pem).ok()?;
        let certificate = pem.parse_x509().ok()?;

        let alternatives = certificate.subject_alternative_name().ok().flatten();
        let names = alternatives.iter().flat_map(|extension| &extension.value.general_names);
        let dns_names = names.filter_map(|name| match name {
            GeneralName::DNSName(name) => Some((*name).to_owned()),
            _ => None,
        });

        Some(Self {
            subject: certificate.subject().to_string(),
            issuer: certificate.issuer().to_string(),
            dns_names: dns_names.collect(),
            valid_from: Timestamp::from_second(certificate.validity().not_before.timestamp())
                .ok()?,
            expires: Timestamp::from_second(certificate.validity().not_after.timestamp()).ok()?,
        })
    }
}

/// Judges a certificate by its remaining lifetime.
pub(crate) fn expiry_status(expires: Timestamp, now: Timestamp) -> Status {
    let remaining = expires.duration_since(now);
    if !remaining.is_positive() {
        return Health::Failing.with("Expired");
    }

    let health = if remaining < EXPIRY_WARNING { Health::Degraded } else { Health::Healthy };
    health.with(format!("{} left", apimachinery::time::human_duration(remaining.as_secs())))
}
