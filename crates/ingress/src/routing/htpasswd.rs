//! Password files in the format of Apache's `htpasswd`, with bcrypt, MD5-crypt or SHA-1 hashes.

use std::collections::{HashMap, HashSet};

use base64::Engine as _;
use base64::prelude::BASE64_STANDARD;
use md5::{Digest as _, Md5};
use parking_lot::Mutex;
use subtle::ConstantTimeEq as _;

/// Anyone can make the controller compute a hash, and this cost takes a quarter of a second.
const BCRYPT_COST_MAX: u32 = 12;

/// MD5-crypt hashes the password 1,000 times.
const PASSWORD_BYTES_MAX: usize = 256;

/// Maximum number of remembered credentials. bcrypt ignores all but 72 bytes of a password, so one
/// user has any number of them.
const VERIFIED_MAX: usize = 1024;

pub(crate) struct Htpasswd {
    users: HashMap<String, PasswordHash>,
    /// The SHA-256 digests of the credentials that were correct.
    verified: Mutex<HashSet<[u8; 32]>>,
}

enum PasswordHash {
    Bcrypt(String),
    /// `magic` is `$apr1$` or `$1$`.
    Md5Crypt {
        magic: &'static str,
        salt: String,
        hash: String,
    },
    Sha1(Vec<u8>),
}

#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
#[error(
    "line {0} is not of the form USER:HASH, with a hash from 'htpasswd -m' or from 'htpasswd -B' \
     with a cost of at most {BCRYPT_COST_MAX}"
)]
pub(crate) struct HtpasswdError(usize);

impl Htpasswd {
    pub(crate) fn parse(text: &str) -> Result<Self, HtpasswdError> {
        let mut users = HashMap::new();
        for (index, line) in text.lines().map(str::trim).enumerate() {
            if line.is_empty() || line.starts_with('#') {
                continue;
            }

            let mut fields = line.split(':');
            let user = fields.next().unwrap_or_default();
            let hash =
                fields.next().and_then(PasswordHash::parse).ok_or(HtpasswdError(index + 1))?;
            users.entry(user.to_owned()).or_insert(hash);
        }

        Ok(Self { users, verified: Mutex::default() })
    }

    /// Returns whether [`Self::verify`] has accepted `credentials` before.
    pub(crate) fn is_verified(&self, credentials: &[u8]) -> bool {
        self.verified.lock().contains(&digest(credentials))
    }

    /// Checks credentials of the form `user:password`. This blocks for up to a quarter of a second.
    pub(crate) fn verify(&self, credentials: &[u8]) -> bool {
        let mut fields = credentials.splitn(2, |byte| *byte == b':');
        let hash = fields.next().and_then(|user| self.users.get(str::from_utf8(user).ok()?));
        let password = fields.next().filter(|password| password.len() <= PASSWORD_BYTES_MAX);
        if !hash.zip(password).is_some_and(|(hash, password)| hash.matches(password)) {
            return false;
        }

        let mut verified = self.verified.lock();
        if verified.len() >= VERIFIED_MAX {
            verified.clear();
        }
        verified.insert(digest(credentials));
        true
    }
}

fn digest(credentials: &[u8]) -> [u8; 32] {
    <sha2::Sha256 as sha2::Digest>::digest(credentials).into()
}

impl PasswordHash {
    fn parse(text: &str) -> Option<Self> {
        if let Some(digest) = text.strip_prefix("{SHA}") {
            return BASE64_STANDARD.decode(digest).ok().map(Self::Sha1);
        }

        for magic in ["$apr1$", "$1$"] {
            if let Some((salt, hash)) =
                text.strip_prefix(magic).and_then(|rest| rest.split_once('$'))
            {
                let salt = salt.to_owned();
                let hash = hash.to_owned();
                return (salt.len() <= 8).then_some(Self::Md5Crypt { magic, salt, hash });
            }
        }

        let cost = text.parse::<bcrypt::HashParts>().ok()?.get_cost();
        (cost <= BCRYPT_COST_MAX).then(|| Self::Bcrypt(text.to_owned()))
    }

    fn matches(&self, password: &[u8]) -> bool {
        match self {
            Self::Bcrypt(hash) => bcrypt::verify(password, hash).unwrap_or(false),
            Self::Sha1(digest) => sha1::Sha1::digest(password)[..].ct_eq(digest).into(),
            Self::Md5Crypt { magic, salt, hash } => {
                md5_crypt(password, magic, salt).ct_eq(hash.as_bytes()).into()
            }
        }
    }
}

/// Computes the last field of an MD5-crypt hash. No maintained crate has Apache's variant.
fn md5_crypt(password: &[u8], magic: &str, salt: &str) -> Vec<u8> {
    const ROUNDS: usize = 1000;
    const ALPHABET: &[u8] = b"./0123456789ABCDEFGHIJKLMNOPQRSTUVWXYZabcdefghijklmnopqrstuvwxyz";
    const OUTPUT_ORDER: [&[usize]; 6] =
        [&[0, 6, 12], &[1, 7, 13], &[2, 8, 14], &[3, 9, 15], &[4, 10, 5], &[11]];

    let salt = salt.as_bytes();
    let mut input = [password, magic.as_bytes(), salt].concat();
    let alternate = Md5::digest([password, salt, password].concat());
    input.extend(alternate.iter().cycle().take(password.len()));
    for bit in 0..usize::BITS - password.len().leading_zeros() {
        input.push(if (password.len() >> bit) & 1 == 1 { 0 } else { password[0] });
    }

    let mut digest = Md5::digest(input);
    for round in 0..ROUNDS {
        let (first, last) =
            if round % 2 == 1 { (password, &digest[..]) } else { (&digest[..], password) };
        let salt = if round % 3 == 0 { &[][..] } else { salt };
        let password = if round % 7 == 0 { &[][..] } else { password };
        digest = Md5::digest([first, salt, password, last].concat());
    }

    let mut encoded = Vec::new();
    for group in OUTPUT_ORDER {
        let bits = group.iter().fold(0, |bits, index| (bits << 8) | usize::from(digest[*index]));
        encoded.extend((0..=group.len()).map(|nth| ALPHABET[(bits >> (6 * nth)) & 0x3f]));
    }
    encoded
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn hashes_of_other_tools_are_verified() {
        // From `openssl passwd`, `openssl sha1` and libxcrypt.
        let file = "# Users\napr1:$apr1$eaLL3v4e$3lwQC8z951hOPYOKdUC7f/\n\
            md5:$1$CIi8KDch$4ncXd0mF.LKWRtkPB4LuY.\n\
            sha1:{SHA}s7XwV/SjJYZptps+O9NBf9paPA4=\n\
            bcrypt:$2b$04$4TifVB1H2KrG4P2YJWDquuNwrxzNVfpa1ukh5AUc01ln9wh4.4lmm";
        let users = Htpasswd::parse(file).unwrap();

        for user in ["apr1", "md5", "sha1", "bcrypt"] {
            let credentials = format!("{user}:a long secret: 21 ch.");
            assert!(!users.is_verified(credentials.as_bytes()), "{user}");
            assert!(users.verify(credentials.as_bytes()), "{user}");
            assert!(users.is_verified(credentials.as_bytes()), "{user}");
            assert!(!users.verify(format!("{user}:").as_bytes()), "{user}");
        }
        assert!(!users.verify(b"other:a long secret: 21 ch."));
    }

    #[test]
    fn unknown_and_expensive_hashes_are_rejected() {
        for line in ["ann", "ann:plain", &format!("ann:$2y$13${}", ".".repeat(53))] {
            assert_eq!(Htpasswd::parse(line).err(), Some(HtpasswdError(1)), "{line}");
        }
    }
}
