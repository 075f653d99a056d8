//! Checks the PEM data in CertificateSigningRequests and TLS Secrets.
//!
//! All inputs are base64, as in the API. The messages are those of Go's `crypto/x509` and
//! `crypto/tls`, without the details of ASN.1 errors.

use aws_lc_rs::signature::{ECDSA_P521_SHA512_ASN1, UnparsedPublicKey};
use base64::Engine as _;
use pem::Pem;
use x509_parser::prelude::{FromDer, X509Certificate, X509CertificationRequest, X509Error};
use x509_parser::public_key::PublicKey;
use x509_parser::x509::SubjectPublicKeyInfo;

/// The RSA key sizes whose signatures the crypto library can verify.
const VERIFIABLE_RSA_BITS: std::ops::RangeInclusive<usize> = 2048..=8192;

/// A fault in a certificate request, certificate chain or key pair.
#[derive(Debug, PartialEq, Eq, thiserror::Error)]
pub(crate) enum PemError {
    #[error("PEM block type must be CERTIFICATE REQUEST")]
    NotARequest,
    #[error("asn1: structure error: malformed certificate request")]
    MalformedRequest,
    #[error("crypto/rsa: verification error")]
    InvalidRsaSignature,
    #[error("x509: {0} verification failure")]
    InvalidSignature(&'static str),
    #[error("only CERTIFICATE PEM blocks are allowed, found {0:?}")]
    UnexpectedBlock(String),
    #[error("no PEM block headers are permitted")]
    UnexpectedHeaders,
    #[error("must contain at least one CERTIFICATE PEM block")]
    EmptyChain,
    #[error("found CERTIFICATE PEM block containing 0 certificates")]
    EmptyBlock,
    #[error("x509: malformed certificate")]
    MalformedCertificate,
    #[error("tls: failed to find any PEM data in {0} input")]
    NoPemData(&'static str),
    #[error(
        "tls: failed to find certificate PEM data in certificate input, but did find a private \
         key; PEM inputs may have been switched"
    )]
    KeyInsteadOfCertificate,
    #[error("tls: found a certificate rather than a key in the PEM for the private key")]
    CertificateInsteadOfKey,
    #[error(
        "tls: failed to find \"CERTIFICATE\" PEM block in certificate input after skipping PEM \
         blocks of the following types: [{0}]"
    )]
    NoCertificateAmong(String),
    #[error(
        "tls: failed to find PEM block with type ending in \"PRIVATE KEY\" in key input after \
         skipping PEM blocks of the following types: [{0}]"
    )]
    NoKeyAmong(String),
    #[error("tls: failed to parse private key")]
    MalformedKey,
    #[error("tls: private key type does not match public key type")]
    KeyTypeMismatch,
    #[error("tls: private key does not match public key")]
    KeyMismatch,
}

fn decode_blocks(encoded: &str) -> Vec<Pem> {
    let bytes = base64::engine::general_purpose::STANDARD.decode(encoded).unwrap_or_default();
    pem::parse_many(bytes).unwrap_or_default()
}

/// Checks that the first PEM block is a PKCS#10 request with a valid signature.
///
/// A signature whose algorithm the crypto library lacks is left for the signer to verify.
pub(crate) fn check_certificate_request(encoded: &str) -> Result<(), PemError> {
    let blocks = decode_blocks(encoded);
    let block = blocks.first().filter(|block| block.tag() == "CERTIFICATE REQUEST");
    let der = block.ok_or(PemError::NotARequest)?.contents();
    let Ok(([], request)) = X509CertificationRequest::from_der(der) else {
        return Err(PemError::MalformedRequest);
    };

    if let Ok(()) | Err(X509Error::SignatureUnsupportedAlgorithm) = request.verify_signature() {
        return Ok(());
    }

    match request.certification_request_info.subject_pki.parsed() {
        Ok(PublicKey::RSA(key)) if !VERIFIABLE_RSA_BITS.contains(&key.key_size()) => Ok(()),
        Ok(PublicKey::RSA(_)) => Err(PemError::InvalidRsaSignature),
        Ok(PublicKey::EC(_)) => Err(PemError::InvalidSignature("ECDSA")),
        _ => Err(PemError::InvalidSignature("Ed25519")),
    }
}

/// Verifies the signature of a request with a P-521 key, which `x509-parser` cannot.
pub(crate) fn has_valid_p521_signature(request: &X509CertificationRequest<'_>) -> bool {
    let info = &request.certification_request_info;
    let key =
        UnparsedPublicKey::new(&ECDSA_P521_SHA512_ASN1, &info.subject_pki.subject_public_key.data);
    key.verify(info.raw, &request.signature_value.data).is_ok()
}

/// Checks that the PEM blocks are one or more well-formed certificates.
pub(crate) fn check_certificate_chain(encoded: &str) -> Result<(), PemError> {
    let blocks = decode_blocks(encoded);
    for block in &blocks {
        if !is_certificate(block) {
            return Err(PemError::UnexpectedBlock(block.tag().to_owned()));
        }
        if block.headers().iter().next().is_some() {
            return Err(PemError::UnexpectedHeaders);
        }
        if block.contents().is_empty() {
            return Err(PemError::EmptyBlock);
        }

        parse_certificate(block)?;
    }

    if blocks.is_empty() { Err(PemError::EmptyChain) } else { Ok(()) }
}

/// Checks that a private key belongs to the first certificate of a chain, as `tls.X509KeyPair` does.
pub(crate) fn check_key_pair(chain: &str, key: &str) -> Result<(), PemError> {
    let tags = |blocks: &[Pem]| blocks.iter().map(Pem::tag).collect::<Vec<_>>().join(" ");

    let chain = decode_blocks(chain);
    let Some(leaf) = chain.iter().find(|block| is_certificate(block)) else {
        return Err(match chain.as_slice() {
            [] => PemError::NoPemData("certificate"),
            [only] if is_private_key(only) => PemError::KeyInsteadOfCertificate,
            blocks => PemError::NoCertificateAmong(tags(blocks)),
        });
    };

    let keys = decode_blocks(key);
    let Some(key) = keys.iter().find(|block| is_private_key(block)) else {
        return Err(match keys.as_slice() {
            [] => PemError::NoPemData("key"),
            [only] if is_certificate(only) => PemError::CertificateInsteadOfKey,
            blocks => PemError::NoKeyAmong(tags(blocks)),
        });
    };

    check_key_matches(parse_certificate(leaf)?.public_key(), key.contents())
}

fn check_key_matches(certified: &SubjectPublicKeyInfo<'_>, key_der: &[u8]) -> Result<(), PemError> {
    let Ok(key) = rcgen::KeyPair::try_from(key_der) else {
        return match certified.parsed() {
            Ok(PublicKey::RSA(key)) if !VERIFIABLE_RSA_BITS.contains(&key.key_size()) => Ok(()),
            _ => Err(PemError::MalformedKey),
        };
    };

    let public_der = rcgen::PublicKeyData::subject_public_key_info(&key);
    let (_, public) =
        SubjectPublicKeyInfo::from_der(&public_der).map_err(|_| PemError::MalformedKey)?;
    if public.algorithm.algorithm != certified.algorithm.algorithm {
        Err(PemError::KeyTypeMismatch)
    } else if public.subject_public_key.data != certified.subject_public_key.data {
        Err(PemError::KeyMismatch)
    } else {
        Ok(())
    }
}

pub(crate) fn parse_certificate(block: &Pem) -> Result<X509Certificate<'_>, PemError> {
    let parsed = X509Certificate::from_der(block.contents());
    parsed.map(|(_, certificate)| certificate).map_err(|_| PemError::MalformedCertificate)
}

fn is_certificate(block: &Pem) -> bool {
    block.tag() == "CERTIFICATE"
}

fn is_private_key(block: &Pem) -> bool {
    block.tag().ends_with("PRIVATE KEY")
}

#[cfg(test)]
mod tests {
    use super::*;

    fn encode(tag: &str, der: &[u8]) -> String {
        base64::engine::general_purpose::STANDARD.encode(pem::encode(&Pem::new(tag, der)))
    }

    #[test]
    fn certificate_request_needs_a_valid_signature() {
        let key = rcgen::KeyPair::generate_for(&rcgen::PKCS_ECDSA_P256_SHA256).unwrap();
        let request = rcgen::CertificateParams::default().serialize_request(&key).unwrap();
        let mut der = request.der().to_vec();
        let check = |der: &[u8]| check_certificate_request(&encode("CERTIFICATE REQUEST", der));
        assert_eq!(check(&der), Ok(()));
        assert_eq!(check(&der[..40]), Err(PemError::MalformedRequest));

        *der.last_mut().unwrap() ^= 1;
        assert_eq!(check(&der), Err(PemError::InvalidSignature("ECDSA")));
    }

    #[test]
    fn certificate_is_parsed_and_compared_with_its_key() {
        let key = rcgen::KeyPair::generate_for(&rcgen::PKCS_ECDSA_P256_SHA256).unwrap();
        let certificate = rcgen::CertificateParams::default().self_signed(&key).unwrap();
        let chain = encode("CERTIFICATE", certificate.der());
        let key = encode("PRIVATE KEY", &key.serialize_der());
        let other_key = encode(
            "PRIVATE KEY",
            &rcgen::KeyPair::generate_for(&rcgen::PKCS_ECDSA_P256_SHA256).unwrap().serialize_der(),
        );

        assert_eq!(check_key_pair(&chain, &key), Ok(()));
        assert_eq!(check_key_pair(&chain, &other_key), Err(PemError::KeyMismatch));
        assert_eq!(check_key_pair(&key, &chain), Err(PemError::KeyInsteadOfCertificate));
        assert_eq!(check_key_pair(&chain, ""), Err(PemError::NoPemData("key")));

        assert_eq!(check_certificate_chain(&chain), Ok(()));
        let malformed = encode("CERTIFICATE", b"text");
        assert_eq!(check_certificate_chain(&malformed), Err(PemError::MalformedCertificate));
    }
}
