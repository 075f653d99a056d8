//! Creates, parses and signs PKCS#10 certificate signing requests (CSRs).

use std::time::Duration;

use rcgen::{
    CertificateParams, CertificateSigningRequestParams, CustomExtension, DistinguishedName, DnType,
    ExtendedKeyUsagePurpose, IsCa, KeyPair, KeyUsagePurpose, SanType,
};
use rustls_pki_types::CertificateSigningRequestDer;
use rustls_pki_types::pem::PemObject as _;
use x509_parser::certification_request::X509CertificationRequest;
use x509_parser::prelude::FromDer as _;

use crate::pki::{CertificateAuthority, PkiError, Subject, set_validity};

/// A CSR with a verified signature.
#[derive(Debug)]
pub struct CertificateRequest {
    /// Common name.
    pub name: String,
    /// Organizations.
    pub groups: Vec<String>,
    /// Subject alternative names that are DNS names or IP addresses.
    pub hosts: Vec<String>,
    /// The number of other subject alternative names, such as email addresses and URIs.
    pub other_san_count: usize,
    params: CertificateSigningRequestParams,
}

/// Maps the usages of the certificates API to X.509 key usages.
const KEY_USAGES: [(&str, KeyUsagePurpose); 9] = [
    ("digital signature", KeyUsagePurpose::DigitalSignature),
    ("signing", KeyUsagePurpose::DigitalSignature),
    ("content commitment", KeyUsagePurpose::ContentCommitment),
    ("key encipherment", KeyUsagePurpose::KeyEncipherment),
    ("data encipherment", KeyUsagePurpose::DataEncipherment),
    ("key agreement", KeyUsagePurpose::KeyAgreement),
    ("cert sign", KeyUsagePurpose::KeyCertSign),
    ("crl sign", KeyUsagePurpose::CrlSign),
    ("decipher only", KeyUsagePurpose::DecipherOnly),
];
const EXTENDED_USAGES: [(&str, ExtendedKeyUsagePurpose); 6] = [
    ("any", ExtendedKeyUsagePurpose::Any),
    ("server auth", ExtendedKeyUsagePurpose::ServerAuth),
    ("client auth", ExtendedKeyUsagePurpose::ClientAuth),
    ("code signing", ExtendedKeyUsagePurpose::CodeSigning),
    ("email protection", ExtendedKeyUsagePurpose::EmailProtection),
    ("timestamping", ExtendedKeyUsagePurpose::TimeStamping),
];

impl CertificateRequest {
    /// Parses a PEM CSR and verifies its signature.
    ///
    /// # Errors
    ///
    /// Fails if the CSR is malformed, its signature is invalid, or it requests an unsupported
    /// extension.
    pub fn parse(pem: &[u8]) -> Result<Self, PkiError> {
        let pem_error = |error: &dyn std::fmt::Display| PkiError::Pem(error.to_string());
        let der = CertificateSigningRequestDer::from_pem_slice(pem).map_err(|e| pem_error(&e))?;
        let params = CertificateSigningRequestParams::from_der(&der)?;
        let (_, request) = X509CertificationRequest::from_der(&der).map_err(|e| pem_error(&e))?;
        let subject = &request.certification_request_info.subject;
        let text = |attribute: &x509_parser::x509::AttributeTypeAndValue<'_>| {
            attribute.as_str().map(str::to_owned).map_err(|e| pem_error(&e))
        };
        let name = subject.iter_common_name().next().map(text).transpose()?.unwrap_or_default();
        let groups = subject.iter_organization().map(text).collect::<Result<_, _>>()?;
        let names = &params.params.subject_alt_names;

        let host = |san: &SanType| match san {
            SanType::DnsName(name) => Some(name.as_str().to_owned()),
            SanType::IpAddress(address) => Some(address.to_string()),
            _ => None,
        };

        let hosts: Vec<String> = names.iter().filter_map(host).collect();
        Ok(Self { name, groups, other_san_count: names.len() - hosts.len(), hosts, params })
    }
}

/// A new private key and the certificate signing request for it.
pub struct GeneratedCsr {
    /// The private key, as PEM.
    pub key: String,
    /// The request, as PEM.
    pub request: String,
}

// Written by hand, so that the key never reaches a log.
impl std::fmt::Debug for GeneratedCsr {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_struct("GeneratedCsr").field("request", &self.request).finish_non_exhaustive()
    }
}

/// Generates a key and a CSR for `subject`.
///
/// # Errors
///
/// Fails if a host is not a valid subject alternative name.
pub fn generate_csr(subject: &Subject) -> Result<GeneratedCsr, PkiError> {
    let key = KeyPair::generate_for(&rcgen::PKCS_ECDSA_P256_SHA256)?;
    let mut params = CertificateParams::new(subject.hosts.clone())?;
    params.distinguished_name = DistinguishedName::new();

    if let Some(group) = &subject.group {
        params.distinguished_name.push(DnType::OrganizationName, group.as_str());
    }

    params.distinguished_name.push(DnType::CommonName, subject.name.as_str());
    Ok(GeneratedCsr { key: key.serialize_pem(), request: params.serialize_request(&key)?.pem()? })
}

impl CertificateAuthority {
    /// Signs a CSR with the given API usages and returns the certificate as PEM. Only the name,
    /// groups and subject alternative names are taken from the request.
    ///
    /// # Errors
    ///
    /// Fails if a usage is unsupported or there are more than two groups.
    pub fn sign(
        &self,
        request: &CertificateRequest,
        usages: &[String],
        now: i64,
        duration: Duration,
    ) -> Result<String, PkiError> {
        let mut signed = request.params.clone();
        let params = &mut signed.params;
        params.distinguished_name = distinguished_name(request)?;
        params.is_ca = IsCa::ExplicitNoCa;
        params.key_usages = Vec::new();
        params.extended_key_usages = Vec::new();
        params.custom_extensions = Vec::<CustomExtension>::new();
        params.use_authority_key_identifier_extension = true;

        for usage in usages {
            let key = KEY_USAGES.iter().find(|(usage_name, _)| usage_name == usage);
            let extended = EXTENDED_USAGES.iter().find(|(usage_name, _)| usage_name == usage);
            match (key, extended) {
                (Some((_, purpose)), _) => {
                    if !params.key_usages.contains(purpose) {
                        params.key_usages.push(*purpose);
                    }
                }
                (_, Some((_, purpose))) => params.extended_key_usages.push(purpose.clone()),
                _ => return Err(PkiError::Pem(format!("unsupported key usage {usage:?}"))),
            }
        }

        set_validity(params, now, duration)?;
        Ok(signed.signed_by(self.issuer())?.pem())
    }
}

fn distinguished_name(request: &CertificateRequest) -> Result<DistinguishedName, PkiError> {
    let mut name = DistinguishedName::new();
    let mut kinds = [DnType::OrganizationName, crate::pki::second_organization()].into_iter();

    for group in &request.groups {
        let kind = kinds.next().ok_or_else(|| {
            PkiError::Name(format!("{}: more than two organizations", request.groups.join(", ")))
        })?;
        name.push(kind, group.as_str());
    }

    if !request.name.is_empty() {
        name.push(DnType::CommonName, request.name.as_str());
    }

    Ok(name)
}

#[cfg(test)]
mod tests {
    use rcgen::{CertificateParams, KeyPair};

    use super::*;
    use crate::identity::User;
    use crate::pki::der;

    const NOW: i64 = 1_790_000_000;

    fn pem(groups: &[&str], hosts: &[&str]) -> String {
        let hosts: Vec<String> = hosts.iter().map(ToString::to_string).collect();
        let mut params = CertificateParams::new(hosts).unwrap();
        let wanted = CertificateRequest {
            name: "jane".into(),
            groups: groups.iter().map(ToString::to_string).collect(),
            hosts: Vec::new(),
            other_san_count: 0,
            params: CertificateSigningRequestParams::from_pem(
                &CertificateParams::default()
                    .serialize_request(
                        &KeyPair::generate_for(&rcgen::PKCS_ECDSA_P256_SHA256).unwrap(),
                    )
                    .unwrap()
                    .pem()
                    .unwrap(),
            )
            .unwrap(),
        };

        params.distinguished_name = distinguished_name(&wanted).unwrap();
        params
            .serialize_request(&KeyPair::generate_for(&rcgen::PKCS_ECDSA_P256_SHA256).unwrap())
            .unwrap()
            .pem()
            .unwrap()
    }

    #[test]
    fn signed_csr_keeps_user_and_groups() {
        let request =
            CertificateRequest::parse(pem(&["dev", "ops"], &["a.example", "10.0.0.1"]).as_bytes())
                .unwrap();
        assert_eq!((request.name.as_str(), request.other_san_count), ("jane", 0));
        assert_eq!(request.hosts, ["a.example", "10.0.0.1"]);
        assert_eq!(request.groups, ["dev", "ops"]);

        let ca = CertificateAuthority::generate("ca", NOW).unwrap();
        let usages = ["client auth".to_owned(), "digital signature".to_owned()];
        let cert = ca.sign(&request, &usages, NOW, Duration::from_secs(3600)).unwrap();
        let user = User::from_certificate(&der(&cert).unwrap()).unwrap();
        assert_eq!(user.name, "jane");
        assert!(user.in_group("dev") && user.in_group("ops"), "{user:?}");
    }

    #[test]
    fn malformed_or_tampered_csr_is_rejected() {
        assert!(CertificateRequest::parse(b"-----BEGIN NOTHING-----").is_err());
        let good = pem(&[], &[]);
        let der = CertificateSigningRequestDer::from_pem_slice(good.as_bytes()).unwrap();
        let mut bytes = der.to_vec();
        *bytes.last_mut().unwrap() ^= 1;
        use base64::Engine as _;

        let coded = base64::engine::general_purpose::STANDARD.encode(bytes);
        let pem_error = format!(
            "-----BEGIN CERTIFICATE REQUEST-----\n{coded}\n-----END CERTIFICATE REQUEST-----\n"
        );
        assert!(CertificateRequest::parse(pem_error.as_bytes()).is_err());
    }

    #[test]
    fn unknown_usages_are_rejected() {
        let request = CertificateRequest::parse(pem(&[], &[]).as_bytes()).unwrap();
        let ca = CertificateAuthority::generate("ca", NOW).unwrap();
        let refused = ca.sign(&request, &["ipsec user".into()], NOW, Duration::from_secs(60));
        assert!(refused.is_err());
    }
}
