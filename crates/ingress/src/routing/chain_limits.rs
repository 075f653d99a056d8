//! What restricts a certificate chain besides its CAs: revocation lists, and a maximum depth.
//!
//! webpki reads neither version 1 lists, which `openssl ca -gencrl` writes by default, nor applies any
//! to [`super::legacy_certificates`] or to the intermediates in a CA bundle.

use std::collections::{HashMap, HashSet};

use anyhow::{Context as _, anyhow};
use rustls::CertificateError;
use rustls::pki_types::pem::PemObject as _;
use rustls::pki_types::{CertificateDer, CertificateRevocationListDer, UnixTime};
use x509_parser::certificate::X509Certificate;

use super::legacy_certificates::parse;

/// A peer sends no more in practice, and each costs a search among the others.
const INTERMEDIATES_MAX: usize = 16;

#[derive(Debug)]
pub(crate) struct ChainLimits {
    bundle: Vec<CertificateDer<'static>>,
    /// By the encoded name of the CA. They come from the same object as the CAs, so they need no
    /// signature.
    revocations: HashMap<Vec<u8>, Revocations>,
    /// The most CAs between a peer's certificate and its root. nginx: `ssl_verify_depth`.
    depth_max: Option<u32>,
}

/// The revocation lists of one CA.
#[derive(Debug, Default)]
struct Revocations {
    serials: HashSet<Vec<u8>>,
    /// When the last of the lists expires, in Unix seconds.
    expires_at: i64,
}

/// Converts the lists in a `ca.crl`, which may be PEM or DER, to PEM.
pub(crate) fn revocation_lists_as_pem(bytes: &[u8]) -> anyhow::Result<String> {
    let lists: Result<Vec<_>, _> = CertificateRevocationListDer::pem_slice_iter(bytes).collect();
    let mut lists = Vec::from_iter(lists?.iter().map(|list| list.to_vec()));
    if lists.is_empty() {
        lists.push(bytes.to_vec());
    }

    Ok(lists.into_iter().map(|list| pem::encode(&pem::Pem::new("X509 CRL", list))).collect())
}

impl ChainLimits {
    /// Reads the certificates and the revocation lists of a PEM bundle.
    pub(crate) fn new(bundle: &str, depth_max: Option<u32>) -> anyhow::Result<Self> {
        let mut revocations = HashMap::<_, Revocations>::new();
        for der in CertificateRevocationListDer::pem_slice_iter(bundle.as_bytes()) {
            let der = der.context("a revocation list is invalid")?;
            let Ok(([], list)) = x509_parser::parse_x509_crl(&der) else {
                return Err(anyhow!("a revocation list is invalid"));
            };

            let of_ca = revocations.entry(list.issuer().as_raw().to_vec()).or_default();
            let revoked = list.iter_revoked_certificates();
            of_ca.serials.extend(revoked.map(|entry| entry.serial().to_bytes_be()));
            let expires_at = list.next_update().map_or(i64::MAX, |time| time.timestamp());
            of_ca.expires_at = of_ca.expires_at.max(expires_at);
        }

        let bundle = CertificateDer::pem_slice_iter(bundle.as_bytes()).flatten().collect();
        Ok(Self { bundle, revocations, depth_max })
    }

    pub(super) fn is_unlimited(&self) -> bool {
        self.revocations.is_empty() && self.depth_max.is_none()
    }

    /// Checks a chain that is otherwise valid. As in nginx, once there is any revocation list, each CA
    /// of the chain needs one that has not expired.
    pub(super) fn check(
        &self,
        leaf: &CertificateDer<'_>,
        intermediates: &[CertificateDer<'_>],
        now: UnixTime,
    ) -> Result<(), CertificateError> {
        if self.is_unlimited() {
            return Ok(());
        }
        if intermediates.len() > INTERMEDIATES_MAX {
            return Err(CertificateError::UnknownIssuer);
        }

        // Follow the issuers' names. That finds every certificate of the verified path, and what else
        // it finds can only make the check stricter.
        let mut chain = vec![parse(leaf)?];
        let mut candidates = Vec::new();
        for der in
            intermediates.iter().filter(|der| !self.bundle.iter().any(|ca| ca[..] == der[..]))
        {
            candidates.push(parse(der)?);
        }
        let bundled = self.bundle.iter().flat_map(|der| parse(der));
        candidates.extend(bundled.filter(|ca| ca.subject().as_raw() != ca.issuer().as_raw()));

        let mut position = 0;
        while let Some(certificate) = chain.get(position) {
            self.check_revocation(certificate, now)?;
            let issuer = certificate.issuer().as_raw().to_vec();
            chain.extend(candidates.extract_if(.., |ca| ca.subject().as_raw() == issuer));
            position += 1;
        }

        if self.depth_max.is_some_and(|depth| chain.len() - 1 > depth as usize) {
            return Err(CertificateError::UnknownIssuer);
        }
        Ok(())
    }

    fn check_revocation(
        &self,
        certificate: &X509Certificate<'_>,
        now: UnixTime,
    ) -> Result<(), CertificateError> {
        match self.revocations.get(certificate.issuer().as_raw()) {
            None if self.revocations.is_empty() => Ok(()),
            None => Err(CertificateError::UnknownRevocationStatus),
            Some(of_ca) if of_ca.serials.contains(&certificate.serial.to_bytes_be()) => {
                Err(CertificateError::Revoked)
            }
            Some(of_ca) if of_ca.expires_at < now.as_secs().cast_signed() => {
                Err(CertificateError::ExpiredRevocationList)
            }
            Some(_) => Ok(()),
        }
    }
}
