//! The cluster certificate authority (CA) and certificate issuance.

use std::net::IpAddr;
use std::time::Duration;

use rcgen::{
    BasicConstraints, CertificateParams, DnType, ExtendedKeyUsagePurpose, IsCa, Issuer, KeyPair,
    KeyUsagePurpose, SanType,
};
use rustls::pki_types::CertificateDer;
use rustls::pki_types::pem::PemObject;
use x509_parser::prelude::{GeneralName, X509Certificate};

use crate::ca_bundle;
use crate::node_component::credential_group;

/// Validity of a generated CA certificate.
pub const CA_VALIDITY: Duration = Duration::from_secs(10 * 365 * 86400);

/// Validity of a component certificate.
pub const LEAF_VALIDITY: Duration = Duration::from_secs(365 * 86400);

/// Certificates are backdated by this much to tolerate clock skew.
const BACKDATE: Duration = Duration::from_secs(300);

/// An error while generating or parsing a key or certificate.
#[derive(Debug, thiserror::Error)]
pub enum PkiError {
    /// An error from `rcgen`.
    #[error("certificate: {0}")]
    Certificate(#[from] rcgen::Error),
    /// A name that is not valid in a certificate.
    #[error("{0:?} is neither a DNS name nor an IP address")]
    Name(String),
    /// The expected PEM block is missing or malformed.
    #[error("no usable PEM block: {0}")]
    Pem(String),
    /// A private key that is not the one the certificate was issued for.
    #[error("the private key does not match the certificate")]
    KeyMismatch,
}

/// A certificate and its key as PEM text.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct CertKeyPair {
    /// The certificate. A serving certificate is followed by the CA's, for clients that pin the CA.
    pub cert: String,
    /// Private key (PKCS#8).
    pub key: String,
}

/// The identity in a certificate.
#[derive(Debug, Clone, Default)]
pub struct Subject {
    /// The common name, which is the user name.
    pub name: String,
    /// The organization, which is the group.
    pub group: Option<String>,
    /// See [`crate::node_component`]. Only [`CertificateAuthority::issue`] writes it.
    pub credential_id: Option<String>,
    /// The DNS names and IP addresses to serve. Empty for a client-only certificate.
    pub hosts: Vec<String>,
}

impl Subject {
    /// Returns the subject of a client certificate.
    #[must_use]
    pub fn client(name: &str, group: Option<&str>) -> Self {
        Self {
            name: name.into(),
            group: group.map(Into::into),
            credential_id: None,
            hosts: Vec::new(),
        }
    }

    /// Adds subject alternative names, which makes the certificate valid for serving.
    #[must_use]
    pub fn serving(mut self, hosts: impl IntoIterator<Item = impl Into<String>>) -> Self {
        self.hosts.extend(hosts.into_iter().map(Into::into));
        self
    }
}

/// A certificate authority with its key.
#[derive(Debug)]
pub struct CertificateAuthority {
    pair: CertKeyPair,
    /// The certificate in the bundle `pair.cert` that belongs to the key.
    certificate: String,
    issuer: Issuer<'static, KeyPair>,
}

impl CertificateAuthority {
    /// Generates a self-signed CA called `name`, valid from `now` (Unix seconds).
    ///
    /// # Errors
    ///
    /// Fails if the key cannot be generated.
    pub fn generate(name: &str, now: i64) -> Result<Self, PkiError> {
        let params = certificate_params(name, None, now, CA_VALIDITY)?;
        Self::self_sign(params, &KeyPair::generate_for(&rcgen::PKCS_ECDSA_P256_SHA256)?)
    }

    /// Generates the CA that replaces this one. It is called `name@now`, so that the two can be
    /// told apart.
    ///
    /// # Errors
    ///
    /// Fails if the key cannot be generated.
    pub fn generate_successor(&self, name: &str, now: i64) -> Result<Successor, PkiError> {
        let key = KeyPair::generate_for(&rcgen::PKCS_ECDSA_P256_SHA256)?;
        let params = certificate_params(&format!("{name}@{now}"), None, now, CA_VALIDITY)?;

        let mut cross_signed = as_ca(params.clone());
        cross_signed.use_authority_key_identifier_extension = true;

        Ok(Successor {
            cross_signed: cross_signed.signed_by(&key, &self.issuer)?.pem(),
            pair: Self::self_sign(params, &key)?.pair,
        })
    }

    /// Reissues the certificate of a generated CA called `name` so that it is valid at `now` (Unix
    /// seconds), as is needed after a start with a wrong clock.
    ///
    /// The key and subject stay the same, so everything that the CA has signed remains trusted. The
    /// new validity includes the old one, because it may be `now` that is wrong.
    ///
    /// Returns `None` if the certificate is valid at `now`, or is not one that [`Self::generate`]
    /// created.
    ///
    /// # Errors
    ///
    /// Fails if the certificate cannot be parsed or signed.
    pub fn extend_validity(&self, name: &str, now: i64) -> Result<Option<Self>, PkiError> {
        let old = validity_period(&self.certificate)?;
        let generated_name = with_certificate(&self.certificate, |certificate| {
            let common_name = certificate.subject().to_string().strip_prefix("CN=")?.to_owned();
            let is_generated = certificate.subject() == certificate.issuer()
                && common_name.split('@').next() == Some(name);
            is_generated.then_some(common_name)
        })?;
        let Some(name) = generated_name.filter(|_| !old.contains(now)) else {
            return Ok(None);
        };

        let mut params = certificate_params(&name, None, now, CA_VALIDITY)?;
        params.not_before = params.not_before.min(to_datetime(old.not_before)?);
        params.not_after = params.not_after.max(to_datetime(old.not_after)?);
        let extended = Self::self_sign(params, &KeyPair::from_pem(&self.pair.key)?)?;

        let bundle = ca_bundle::certificates(&self.pair.cert).concat();
        let cert = bundle.replace(&self.certificate, &extended.certificate);
        Self::load(&CertKeyPair { cert, key: self.pair.key.clone() }).map(Some)
    }

    fn self_sign(params: CertificateParams, key: &KeyPair) -> Result<Self, PkiError> {
        let cert = as_ca(params).self_signed(key)?;
        Self::load(&CertKeyPair { cert: cert.pem(), key: key.serialize_pem() })
    }

    /// Loads a CA from PEM. `pair.cert` may be a bundle, in which the key selects the certificate.
    ///
    /// # Errors
    ///
    /// Fails if a certificate or the key cannot be parsed, or if no certificate is for that key.
    pub fn load(pair: &CertKeyPair) -> Result<Self, PkiError> {
        let key = KeyPair::from_pem(&pair.key)?;
        der(&pair.cert)?;

        for certificate in ca_bundle::certificates(&pair.cert) {
            let has_key = with_certificate(&certificate, |parsed| {
                *parsed.public_key().subject_public_key.data == *key.public_key_raw()
            })?;

            if has_key {
                let issuer = Issuer::from_ca_cert_pem(&certificate, key)?;
                return Ok(Self { pair: pair.clone(), certificate, issuer });
            }
        }

        Err(PkiError::KeyMismatch)
    }

    /// Returns the certificate of the signing key as PEM, without the rest of the bundle.
    #[must_use]
    pub fn certificate(&self) -> &str {
        &self.certificate
    }

    /// Returns the CA's bundle and key.
    #[must_use]
    pub fn pair(&self) -> &CertKeyPair {
        &self.pair
    }

    pub(crate) fn issuer(&self) -> &Issuer<'static, KeyPair> {
        &self.issuer
    }

    /// Issues a client certificate for `subject`, which is also a serving certificate if it has
    /// hosts.
    ///
    /// # Errors
    ///
    /// Fails if a host is not a valid subject alternative name.
    pub fn issue(
        &self,
        subject: &Subject,
        now: i64,
        duration: Duration,
    ) -> Result<CertKeyPair, PkiError> {
        let key = KeyPair::generate_for(&rcgen::PKCS_ECDSA_P256_SHA256)?;
        let mut params =
            certificate_params(&subject.name, subject.group.as_deref(), now, duration)?;
        if let Some(id) = &subject.credential_id {
            params.distinguished_name.push(second_organization(), credential_group(id));
        }
        params.key_usages =
            vec![KeyUsagePurpose::DigitalSignature, KeyUsagePurpose::KeyEncipherment];
        params.extended_key_usages = vec![ExtendedKeyUsagePurpose::ClientAuth];

        if !subject.hosts.is_empty() {
            params.extended_key_usages.push(ExtendedKeyUsagePurpose::ServerAuth);
        }

        params.use_authority_key_identifier_extension = true;
        for host in &subject.hosts {
            params.subject_alt_names.push(match host.parse::<IpAddr>() {
                Ok(address) => SanType::IpAddress(address),
                Err(_) => SanType::DnsName(
                    host.as_str().try_into().map_err(|_| PkiError::Name(host.clone()))?,
                ),
            });
        }

        let mut cert = params.signed_by(&key, &self.issuer)?.pem();
        if !subject.hosts.is_empty() {
            cert.push_str(&self.pair.cert);
        }

        Ok(CertKeyPair { cert, key: key.serialize_pem() })
    }
}

/// A new CA that replaces an existing one.
#[derive(Debug)]
pub struct Successor {
    /// Its self-signed certificate and its key.
    pub pair: CertKeyPair,
    /// A certificate for the same name and key that the old CA signed, as PEM (`NewWithOld` in
    /// RFC 4210, section 4.4). With it, clients that know only the old CA accept the new one's servers.
    pub cross_signed: String,
}

fn as_ca(mut params: CertificateParams) -> CertificateParams {
    params.is_ca = IsCa::Ca(BasicConstraints::Unconstrained);
    params.key_usages = vec![
        KeyUsagePurpose::KeyCertSign,
        KeyUsagePurpose::CrlSign,
        KeyUsagePurpose::DigitalSignature,
    ];
    params
}

fn certificate_params(
    name: &str,
    group: Option<&str>,
    now: i64,
    duration: Duration,
) -> Result<CertificateParams, PkiError> {
    let mut params = CertificateParams::default();
    params.distinguished_name.push(DnType::CommonName, name);

    if let Some(group) = group {
        params.distinguished_name.push(DnType::OrganizationName, group);
    }

    set_validity(&mut params, now, duration)?;
    Ok(params)
}

/// `rcgen` cannot repeat an attribute, so a second organization is written by OID.
pub(crate) fn second_organization() -> DnType {
    DnType::CustomDnType(vec![2, 5, 4, 10])
}

/// Sets a certificate's validity period.
pub(crate) fn set_validity(
    params: &mut CertificateParams,
    now: i64,
    duration: Duration,
) -> Result<(), PkiError> {
    let seconds = |d: Duration| i64::try_from(d.as_secs()).unwrap_or(i64::MAX);

    // A host without a clock boots in 1970, and TLS libraries reject an earlier time.
    params.not_before = to_datetime(now.saturating_sub(seconds(BACKDATE)).max(0))?;
    params.not_after = to_datetime(now.saturating_add(seconds(duration)))?;
    Ok(())
}

fn to_datetime(unix_seconds: i64) -> Result<time::OffsetDateTime, PkiError> {
    time::OffsetDateTime::from_unix_timestamp(unix_seconds)
        .map_err(|_| PkiError::Pem("time out of range".into()))
}

/// The period in which a certificate is valid.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct ValidityPeriod {
    /// `notBefore`, in Unix seconds.
    pub not_before: i64,
    /// `notAfter`, in Unix seconds.
    pub not_after: i64,
}

impl ValidityPeriod {
    /// Returns whether the period includes `now`, in Unix seconds.
    #[must_use]
    pub fn contains(self, now: i64) -> bool {
        (self.not_before..self.not_after).contains(&now)
    }
}

/// Returns the validity period of the first certificate in `pem`.
///
/// # Errors
///
/// Fails if there is no certificate.
pub fn validity_period(pem: &str) -> Result<ValidityPeriod, PkiError> {
    with_certificate(pem, |certificate| ValidityPeriod {
        not_before: certificate.validity().not_before.timestamp(),
        not_after: certificate.validity().not_after.timestamp(),
    })
}

/// Returns whether the first certificate in `pem` has `host`, a DNS name or an IP address, among
/// its subject alternative names.
#[must_use]
pub fn has_host(pem: &str, host: &str) -> bool {
    let is_host = |name: &GeneralName<'_>| match (name, host.parse::<IpAddr>()) {
        (GeneralName::IPAddress(octets), Ok(IpAddr::V4(address))) => *octets == address.octets(),
        (GeneralName::IPAddress(octets), Ok(IpAddr::V6(address))) => *octets == address.octets(),
        (GeneralName::DNSName(name), Err(_)) => name.eq_ignore_ascii_case(host),
        _ => false,
    };

    with_certificate(pem, |certificate| {
        let names = certificate.subject_alternative_name().ok().flatten();
        names.is_some_and(|names| names.value.general_names.iter().any(is_host))
    })
    .unwrap_or(false)
}

/// Parses the first certificate in `pem` and passes it to `read`.
fn with_certificate<T>(
    pem: &str,
    read: impl FnOnce(&X509Certificate<'_>) -> T,
) -> Result<T, PkiError> {
    let der = der(pem)?;
    let parsed = x509_parser::parse_x509_certificate(&der);
    let (_, certificate) = parsed.map_err(|error| PkiError::Pem(error.to_string()))?;
    Ok(read(&certificate))
}

/// Returns the first certificate in `pem` as DER.
///
/// # Errors
///
/// Fails if there is no certificate.
pub fn der(pem: &str) -> Result<CertificateDer<'static>, PkiError> {
    CertificateDer::from_pem_slice(pem.as_bytes()).map_err(|error| PkiError::Pem(error.to_string()))
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::identity::{AUTHENTICATED, User};

    const NOW: i64 = 1_790_000_000;

    #[test]
    fn certificate_encodes_user_and_groups() {
        let ca = CertificateAuthority::generate("test-ca", NOW).unwrap();
        let subject = Subject::client("system:node:n1", Some("system:nodes"))
            .serving(["n1.example", "10.0.0.7"]);
        let pair = ca.issue(&subject, NOW, LEAF_VALIDITY).unwrap();
        let user = User::from_certificate(&der(&pair.cert).unwrap()).unwrap();

        assert_eq!(user.name, "system:node:n1");
        assert_eq!(user.node(), Some("n1"));
        assert!(user.in_group(AUTHENTICATED), "{user:?}");
    }

    #[test]
    fn certificate_from_a_boot_in_1970_starts_no_earlier() {
        let ca = CertificateAuthority::generate("test-ca", 30).unwrap();
        assert_eq!(validity_period(ca.certificate()).unwrap().not_before, 0);
    }

    #[test]
    fn ca_round_trips_through_pem() {
        let ca = CertificateAuthority::generate("test-ca", NOW).unwrap();
        let again = CertificateAuthority::load(ca.pair()).unwrap();
        assert!(again.issue(&Subject::client("x", None), NOW, LEAF_VALIDITY).is_ok());
    }

    #[test]
    fn invalid_host_name_is_rejected() {
        let ca = CertificateAuthority::generate("test-ca", NOW).unwrap();
        let subject = Subject::client("x", None).serving(["sch\u{f6}n"]);
        assert!(ca.issue(&subject, NOW, LEAF_VALIDITY).is_err());
    }
}
