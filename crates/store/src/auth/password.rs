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
    format!("pbkdf2-sha512:{ROUNDS}:{}:{}", hex::encode(salt), hex::encode(out))
}

/// Returns whether `password` matches a stored hash.
#[must_use]
pub fn matches(password: &str, stored: &str) -> bool {
    let mut parts = stored.split(':');
    let algorithm = parts.next();
    let rounds = parts.next().and_then(|n| n.parse().ok());
    let salt = parts.next().and_then(|digits| hex::decode(digits).ok());
    let hash = parts.next().and_then(|digits| hex::decode(digits).ok());
    let (Some("pbkdf2-sha512"), Some(rounds), Some(salt), Some(hash)) =
        (algorithm, rounds, salt, hash)
    else {
        return false;
    };

    verify(PBKDF2_HMAC_SHA512, rounds, &salt, password.as_bytes(), &hash).is_ok()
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
