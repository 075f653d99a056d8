//! Bootstrap tokens: `kube-system/bootstrap-token-ID` Secrets that establish mutual trust before a
//! joining node has a certificate.
//!
//! See <https://kubernetes.io/docs/reference/access-authn-authz/bootstrap-tokens/>.

use anyhow::{Context as _, anyhow};
use aws_lc_rs::aead::{AES_256_GCM, Aad, NONCE_LEN, Nonce, RandomizedNonceKey};
use aws_lc_rs::digest::{SHA256, digest};
use base64::Engine as _;
use base64::prelude::BASE64_URL_SAFE_NO_PAD;
use jsonwebtoken::{Algorithm, EncodingKey};

/// The Secret type of bootstrap tokens.
pub const SECRET_TYPE: &str = "bootstrap.kubernetes.io/token";

/// Prefix of the Secret's name. The token ID follows it.
pub const SECRET_PREFIX: &str = "bootstrap-token-";

/// Ironclad's alternative to the `token-secret` key, holding only its `hash_secret`. A token can
/// obtain node credentials, which permission to read Secrets should not grant.
pub const SECRET_HASH: &str = "token-secret-sha256";

/// Returns the SHA-256 of a token secret, as unpadded base64url.
#[must_use]
pub fn hash_secret(secret: &str) -> String {
    BASE64_URL_SAFE_NO_PAD.encode(digest(&SHA256, secret.as_bytes()))
}

/// Signs `content` with a token as a detached HS256 JWS (RFC 7515), the form that kubeadm verifies.
///
/// # Errors
///
/// Fails if the crypto library fails.
pub fn sign_detached(content: &[u8], id: &str, secret: &str) -> anyhow::Result<String> {
    let header = serde_json::json!({"alg": "HS256", "kid": id}).to_string();
    let header = BASE64_URL_SAFE_NO_PAD.encode(header);
    let signing_input = format!("{header}.{}", BASE64_URL_SAFE_NO_PAD.encode(content));
    let key = EncodingKey::from_secret(secret.as_bytes())?;
    let signature = jsonwebtoken::crypto::sign(signing_input.as_bytes(), &key, Algorithm::HS256)?;

    Ok(format!("{header}..{signature}"))
}

/// Compares two secrets in constant time.
#[must_use]
pub fn constant_time_eq(a: &str, b: &str) -> bool {
    aws_lc_rs::constant_time::verify_slices_are_equal(a.as_bytes(), b.as_bytes()).is_ok()
}

/// Encrypts `text` with AES-256-GCM for storage in a Secret. `key` must be random, because it is
/// hashed but not stretched.
///
/// # Errors
///
/// Fails if the crypto library fails.
pub fn seal(text: &str, key: &str) -> anyhow::Result<Vec<u8>> {
    let mut sealed = text.as_bytes().to_vec();
    let nonce = cipher(key)?.seal_in_place_append_tag(Aad::empty(), &mut sealed);
    let nonce = nonce.map_err(|_| anyhow!("cannot encrypt"))?;
    let nonce: &[u8; NONCE_LEN] = nonce.as_ref();
    Ok([nonce.as_slice(), sealed.as_slice()].concat())
}

/// Decrypts the output of `seal`.
///
/// # Errors
///
/// Fails if the key is wrong or the data was modified.
pub fn unseal(sealed: &[u8], key: &str) -> anyhow::Result<String> {
    let (nonce, ciphertext) =
        sealed.split_first_chunk::<NONCE_LEN>().context("the encrypted data is truncated")?;
    let nonce = Nonce::assume_unique_for_key(*nonce);
    let mut ciphertext = ciphertext.to_vec();
    let text = cipher(key)?.open_in_place(nonce, Aad::empty(), &mut ciphertext);

    Ok(String::from_utf8(
        text.map_err(|_| anyhow!("decryption failed: the key is wrong or the data is corrupt"))?
            .to_vec(),
    )?)
}

fn cipher(key: &str) -> anyhow::Result<RandomizedNonceKey> {
    let key = digest(&SHA256, key.as_bytes());
    RandomizedNonceKey::new(&AES_256_GCM, key.as_ref())
        .map_err(|_| anyhow!("cannot derive the encryption key"))
}

#[cfg(test)]
mod tests {
    use super::*;

    /// The expected signature comes from `printf HEAD.PAYLOAD | openssl dgst -sha256 -hmac SECRET
    /// -binary`.
    #[test]
    fn detached_jws_matches_openssl() {
        let jws = sign_detached(b"apiVersion: v1\n", "abcdef", "0123456789abcdef").unwrap();
        assert_eq!(
            jws,
            "eyJhbGciOiJIUzI1NiIsImtpZCI6ImFiY2RlZiJ9..K1chermAQEq0rdqy-ehj0VDfmA_ytv8Wzh9g26FldrE"
        );
    }

    #[test]
    fn unseal_requires_right_key_and_intact_data() {
        let mut sealed = seal("PRIVATE", "key").unwrap();
        assert_ne!(sealed, seal("PRIVATE", "key").unwrap());
        assert!(!String::from_utf8_lossy(&sealed).contains("PRIVATE"));
        assert_eq!(unseal(&sealed, "key").unwrap(), "PRIVATE");
        assert!(unseal(&sealed, "other").is_err());
        assert!(unseal(&sealed[..3], "key").is_err());
        sealed[NONCE_LEN] ^= 1;
        assert!(unseal(&sealed, "key").is_err());
    }
}
