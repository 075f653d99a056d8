//! Password hashing with salted PBKDF2-HMAC-SHA512.

use std::num::NonZeroU32;

use aws_lc_rs::pbkdf2::{PBKDF2_HMAC_SHA512, derive, verify};

/// PBKDF2 iterations for new hashes. Each hash records its own count, so this can be raised.
const ROUNDS: u32 = 210_000;

/// Salt length in bytes.
pub const SALT_BYTES: usize = 16;
const HASH_BYTES: usize = 32;

/// Hashes a password for storage. Deliberately takes about 100 ms.
#[must_use]
pub fn hash(password: &str, salt: [u8; SALT_BYTES]) -> String {
    let rounds = NonZeroU32::new(ROUNDS).unwrap_or(NonZeroU32::MIN);
    let mut out = [0; HASH_BYTES];
    derive(PBKDF2_HMAC_SHA512, rounds, &salt, password.as_bytes(), &mut out);
    format!("pbkdf2-sha512:{ROUNDS}:{}:{}", hex(&salt), hex(&out))
}

/// Returns whether `password` matches a stored hash.
#[must_use]
pub fn matches(password: &str, stored: &str) -> bool {
    let mut parts = stored.split(':');
    let algorithm = parts.next();
    let rounds = parts.next().and_then(|n| n.parse().ok());
    let salt = parts.next().and_then(unhex);
    let hash = parts.next().and_then(unhex);
    let (Some("pbkdf2-sha512"), Some(rounds), Some(salt), Some(hash)) =
        (algorithm, rounds, salt, hash)
    else {
        return false;
    };

    verify(PBKDF2_HMAC_SHA512, rounds, &salt, password.as_bytes(), &hash).is_ok()
}

fn hex(bytes: &[u8]) -> String {
    bytes.iter().map(|byte| format!("{byte:02x}")).collect()
}

fn unhex(text: &str) -> Option<Vec<u8>> {
    let digits = text.as_bytes().chunks(2).map(|pair| std::str::from_utf8(pair).ok());
    digits.map(|pair| u8::from_str_radix(pair?, 16).ok()).collect()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn hash_matches_only_its_password() {
        let stored = hash("secret", [7; SALT_BYTES]);
        assert!(stored.starts_with("pbkdf2-sha512:210000:07070707"));
        assert!(matches("secret", &stored));
        assert!(!matches("Secret", &stored));
        assert!(!matches("", ""));
        assert!(!matches("secret", &stored.replace("210000", "0")));
    }
}
