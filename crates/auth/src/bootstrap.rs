//! Bootstrap tokens: a Secret `bootstrap-token-ID` of `kube-system`, by which a machine and a cluster trust each other before
//! the machine has a certificate.
//!
//! Specified by <https://kubernetes.io/docs/reference/access-authn-authz/bootstrap-tokens/>.

use anyhow::{Context as _, anyhow};
use aws_lc_rs::aead::{AES_256_GCM, Aad, NONCE_LEN, Nonce, RandomizedNonceKey};
use aws_lc_rs::digest::{SHA256, digest};
use base64::Engine as _;
use base64::prelude::BASE64_URL_SAFE_NO_PAD;
use jsonwebtoken::{Algorithm, EncodingKey};

/// The type of such Secrets.
pub const SECRET_TYPE: &str = "bootstrap.kubernetes.io/token";
/// What their names begin with; the token's id follows.
pub const SECRET_PREFIX: &str = "bootstrap-token-";
/// Our own key of such a Secret, in place of `token-secret`: its [`hash`]. Who has a token can be any node, and so act as any pod;
/// who only reads Secrets should not.
pub const SECRET_HASH: &str = "token-secret-sha256";

/// What a token's secret can be known by, but not found from.
#[must_use]
pub fn hash(secret: &str) -> String {
    BASE64_URL_SAFE_NO_PAD.encode(digest(&SHA256, secret.as_bytes()))
}

/// Signs `content` with a token: a JWS (RFC 7515) by HMAC-SHA256 whose payload is left out, as kubeadm checks it.
///
/// # Errors
/// When the crypto library fails.
pub fn sign_detached(content: &[u8], id: &str, secret: &str) -> anyhow::Result<String> {
    let head = serde_json::json!({"alg": "HS256", "kid": id}).to_string();
    let head = BASE64_URL_SAFE_NO_PAD.encode(head);
    let signed = format!("{head}.{}", BASE64_URL_SAFE_NO_PAD.encode(content));
    let key = EncodingKey::from_secret(secret.as_bytes());
    let signature = jsonwebtoken::crypto::sign(signed.as_bytes(), &key, Algorithm::HS256)?;
    Ok(format!("{head}..{signature}"))
}

/// Whether two secrets are one, in a time that tells nothing of where they differ.
#[must_use]
pub fn same(a: &str, b: &str) -> bool {
    aws_lc_rs::constant_time::verify_slices_are_equal(a.as_bytes(), b.as_bytes()).is_ok()
}

/// Encrypts `text`, so that it can be in a Secret whose readers are not to have it. `key` has to be random: it is not stretched.
///
/// # Errors
/// When the crypto library fails.
pub fn seal(text: &str, key: &str) -> anyhow::Result<Vec<u8>> {
    let mut sealed = text.as_bytes().to_vec();
    let nonce = cipher(key)?.seal_in_place_append_tag(Aad::empty(), &mut sealed);
    let nonce = nonce.map_err(|_| anyhow!("cannot encrypt"))?;
    let nonce: &[u8; NONCE_LEN] = nonce.as_ref();
    Ok([nonce.as_slice(), sealed.as_slice()].concat())
}

/// The opposite of [`seal`].
///
/// # Errors
/// When the key is another, or `sealed` was changed.
pub fn unseal(sealed: &[u8], key: &str) -> anyhow::Result<String> {
    let (nonce, rest) = sealed.split_first_chunk::<NONCE_LEN>().context("nothing is sealed")?;
    let (nonce, mut rest) = (Nonce::assume_unique_for_key(*nonce), rest.to_vec());
    let text = cipher(key)?.open_in_place(nonce, Aad::empty(), &mut rest);
    Ok(String::from_utf8(text.map_err(|_| anyhow!("the key does not fit"))?.to_vec())?)
}

fn cipher(key: &str) -> anyhow::Result<RandomizedNonceKey> {
    let key = digest(&SHA256, key.as_bytes());
    RandomizedNonceKey::new(&AES_256_GCM, key.as_ref()).map_err(|_| anyhow!("cannot make a key"))
}

#[cfg(test)]
mod tests {
    use super::*;

    /// The signature was made by OpenSSL: `printf HEAD.PAYLOAD | openssl dgst -sha256 -hmac SECRET -binary`.
    #[test]
    fn a_signature_is_what_others_make() {
        let jws = sign_detached(b"apiVersion: v1\n", "abcdef", "0123456789abcdef").unwrap();
        assert_eq!(
            jws,
            "eyJhbGciOiJIUzI1NiIsImtpZCI6ImFiY2RlZiJ9..K1chermAQEq0rdqy-ehj0VDfmA_ytv8Wzh9g26FldrE"
        );
    }

    #[test]
    fn only_its_key_opens_what_is_sealed() {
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
