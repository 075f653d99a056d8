//! The ciphers of the `aescbc`, `aesgcm` and `secretbox` providers, in kube-apiserver's formats.
//!
//! Each output starts with its random nonce or IV. Upstream: `k8s.io/apiserver/pkg/storage/value/encrypt`.

use aws_lc_rs::aead::{self, Aad, LessSafeKey, Nonce, UnboundKey};
use aws_lc_rs::cipher::{
    self, DecryptionContext, EncryptionContext, PaddedBlockDecryptingKey, PaddedBlockEncryptingKey,
    UnboundCipherKey,
};
use aws_lc_rs::iv::FixedLength;
use crypto_secretbox::XSalsa20Poly1305;
use crypto_secretbox::aead::{Aead as _, KeyInit as _};

const CBC_IV_BYTES: usize = 16;
const SECRETBOX_NONCE_BYTES: usize = 24;

/// A symmetric cipher with its key.
pub(super) enum Cipher {
    /// AES-CBC with PKCS#7 padding. It does not authenticate.
    AesCbc(Vec<u8>),
    /// AES-GCM. It authenticates the storage key too, so a value cannot be moved to another object.
    AesGcm(Box<LessSafeKey>),
    /// XSalsa20 and Poly1305.
    Secretbox(XSalsa20Poly1305),
}

impl Cipher {
    /// Returns `None` if the key has the wrong size, as do the other constructors.
    pub(super) fn aes_cbc(key: &[u8]) -> Option<Self> {
        cbc_key(key).map(|_| Self::AesCbc(key.to_vec()))
    }

    pub(super) fn aes_gcm(key: &[u8]) -> Option<Self> {
        let algorithms = [&aead::AES_128_GCM, &aead::AES_192_GCM, &aead::AES_256_GCM];
        let algorithm =
            algorithms.into_iter().find(|algorithm| algorithm.key_len() == key.len())?;
        let key = UnboundKey::new(algorithm, key).ok()?;
        Some(Self::AesGcm(Box::new(LessSafeKey::new(key))))
    }

    pub(super) fn secretbox(key: &[u8]) -> Option<Self> {
        XSalsa20Poly1305::new_from_slice(key).ok().map(Self::Secretbox)
    }

    /// Encrypts the value of `storage_key`. Returns `None` if the crypto library fails.
    pub(super) fn encrypt(&self, storage_key: &[u8], plaintext: &[u8]) -> Option<Vec<u8>> {
        match self {
            Self::AesCbc(key) => {
                let iv = random_bytes::<CBC_IV_BYTES>()?;
                let context = EncryptionContext::Iv128(FixedLength::from(iv));
                let key = PaddedBlockEncryptingKey::cbc_pkcs7(cbc_key(key)?).ok()?;

                let mut data = plaintext.to_vec();
                key.less_safe_encrypt(&mut data, context).ok()?;
                Some([&iv[..], &data].concat())
            }
            Self::AesGcm(key) => {
                let nonce = random_bytes::<{ aead::NONCE_LEN }>()?;
                let mut data = [&nonce[..], plaintext].concat();

                let tag = key.seal_in_place_separate_tag(
                    Nonce::assume_unique_for_key(nonce),
                    Aad::from(storage_key),
                    &mut data[aead::NONCE_LEN..],
                );
                data.extend_from_slice(tag.ok()?.as_ref());
                Some(data)
            }
            Self::Secretbox(key) => {
                let nonce = random_bytes::<SECRETBOX_NONCE_BYTES>()?;
                Some([&nonce[..], &key.encrypt(&nonce.into(), plaintext).ok()?].concat())
            }
        }
    }

    /// Decrypts the value of `storage_key`. Returns `None` if the key is wrong or the data damaged.
    pub(super) fn decrypt(&self, storage_key: &[u8], data: &[u8]) -> Option<Vec<u8>> {
        match self {
            Self::AesCbc(key) => {
                let (iv, ciphertext) = data.split_first_chunk::<CBC_IV_BYTES>()?;
                if ciphertext.is_empty() || ciphertext.len() % CBC_IV_BYTES != 0 {
                    return None;
                }

                let context = DecryptionContext::Iv128(FixedLength::from(iv));
                let key = PaddedBlockDecryptingKey::cbc_pkcs7(cbc_key(key)?).ok()?;
                let mut data = ciphertext.to_vec();
                let length = key.decrypt(&mut data, context).ok()?.len();
                data.truncate(length);

                // One in 256 wrong keys yields valid padding. Such garbage must not be re-encrypted.
                (data.starts_with(b"{\"") || data.starts_with(b"k8s\0")).then_some(data)
            }
            Self::AesGcm(key) => {
                let (nonce, ciphertext) = data.split_first_chunk::<{ aead::NONCE_LEN }>()?;
                let nonce = Nonce::assume_unique_for_key(*nonce);

                let mut data = ciphertext.to_vec();
                let length =
                    key.open_in_place(nonce, Aad::from(storage_key), &mut data).ok()?.len();
                data.truncate(length);
                Some(data)
            }
            Self::Secretbox(key) => {
                let (nonce, ciphertext) = data.split_first_chunk::<SECRETBOX_NONCE_BYTES>()?;
                key.decrypt(nonce.into(), ciphertext).ok()
            }
        }
    }
}

fn cbc_key(key: &[u8]) -> Option<UnboundCipherKey> {
    let algorithm = match key.len() {
        cipher::AES_128_KEY_LEN => &cipher::AES_128,
        cipher::AES_192_KEY_LEN => &cipher::AES_192,
        cipher::AES_256_KEY_LEN => &cipher::AES_256,
        _ => return None,
    };
    UnboundCipherKey::new(algorithm, key).ok()
}

/// Returns bytes from the cryptographic random number generator, or `None` if it fails.
pub(super) fn random_bytes<const N: usize>() -> Option<[u8; N]> {
    let mut bytes = [0; N];
    aws_lc_rs::rand::fill(&mut bytes).ok()?;
    Some(bytes)
}
