//! The public half of a key that signs service account tokens.

use aws_lc_rs::digest::{SHA256, digest};
use aws_lc_rs::encoding::{AsDer, PublicKeyX509Der};
use aws_lc_rs::rsa;
use aws_lc_rs::signature::{ECDSA_P256_SHA256_FIXED_SIGNING, EcdsaKeyPair, KeyPair as _};
use base64::Engine as _;
use base64::engine::general_purpose::{STANDARD, URL_SAFE_NO_PAD};
use jsonwebtoken::{Algorithm, DecodingKey};
use serde_json::{Value, json};

#[derive(Debug, thiserror::Error)]
#[error("it is neither an RSA key nor a P-256 key in PKCS#8")]
pub(crate) struct UnsupportedKey;

pub(crate) struct VerificationKey {
    /// The `kid` of its tokens: the SHA-256 of its `SubjectPublicKeyInfo`, as upstream.
    pub(crate) id: String,
    pub(crate) algorithm: Algorithm,
    pub(crate) decoding: DecodingKey,
    /// The key as a JSON Web Key (RFC 7517).
    pub(crate) jwk: Value,
}

impl VerificationKey {
    /// Derives the public key from one private key in PEM.
    pub(crate) fn from_private_key(key_pem: &str) -> Result<Self, UnsupportedKey> {
        let body: String = key_pem.lines().filter(|line| !line.starts_with("-----")).collect();
        let der = STANDARD.decode(body.trim()).or(Err(UnsupportedKey))?;
        Self::from_rsa(&der).or_else(|| Self::from_p256(&der)).ok_or(UnsupportedKey)
    }

    fn from_rsa(der: &[u8]) -> Option<Self> {
        let key = rsa::KeyPair::from_pkcs8(der).or_else(|_| rsa::KeyPair::from_der(der)).ok()?;
        let public = key.public_key();
        let modulus = public.modulus().big_endian_without_leading_zero();
        let exponent = public.exponent().big_endian_without_leading_zero();

        let jwk = json!({"kty": "RSA", "n": URL_SAFE_NO_PAD.encode(modulus), "e": URL_SAFE_NO_PAD.encode(exponent)});
        let decoding = DecodingKey::from_rsa_raw_components(modulus, exponent);
        Some(Self::new(&public.as_der().ok()?, Algorithm::RS256, decoding, jwk))
    }

    fn from_p256(der: &[u8]) -> Option<Self> {
        let key = EcdsaKeyPair::from_pkcs8(&ECDSA_P256_SHA256_FIXED_SIGNING, der).ok()?;
        let public = key.public_key();

        // An uncompressed point is a tag and two coordinates (SEC 1, section 2.3.3).
        let coordinates = public.as_ref().get(1..)?;
        let (x, y) = coordinates.split_at(coordinates.len() / 2);
        let jwk = json!({"kty": "EC", "crv": "P-256", "x": URL_SAFE_NO_PAD.encode(x), "y": URL_SAFE_NO_PAD.encode(y)});
        Some(Self::new(
            &public.as_der().ok()?,
            Algorithm::ES256,
            DecodingKey::from_ec_der(public.as_ref()),
            jwk,
        ))
    }

    fn new(
        info: &PublicKeyX509Der<'_>,
        algorithm: Algorithm,
        decoding: DecodingKey,
        mut jwk: Value,
    ) -> Self {
        let id = URL_SAFE_NO_PAD.encode(digest(&SHA256, info.as_ref()));
        jwk["use"] = json!("sig");
        jwk["kid"] = json!(id);
        jwk["alg"] = json!(algorithm);
        Self { id, algorithm, decoding, jwk }
    }
}
