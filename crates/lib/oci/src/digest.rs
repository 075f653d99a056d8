//! Content digests, which name blobs and manifests.

use std::fmt;
use std::str::FromStr;

use aws_lc_rs::digest::{Algorithm, Context, SHA256, SHA512};
use schemars::JsonSchema;
use serde::{Deserialize, Serialize};

/// A digest such as `sha256:` and 64 lowercase hex digits. It is safe to use as a file name.
#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize, JsonSchema)]
#[serde(try_from = "String")]
#[schemars(extend("pattern" = "^(sha256:[0-9a-f]{64}|sha512:[0-9a-f]{128})$"))]
pub struct Digest(String);

/// The text is not a SHA-256 or SHA-512 digest.
#[derive(Debug, thiserror::Error)]
#[error("{0:.160} is not a SHA-256 or SHA-512 digest")]
pub struct InvalidDigest(String);

impl Digest {
    /// Returns the SHA-256 digest of `data`.
    #[must_use]
    pub fn of(data: &[u8]) -> Self {
        let mut digester = Digester::default();
        digester.update(data);
        digester.finish()
    }

    /// Returns a digester with the algorithm of this digest.
    #[must_use]
    pub fn digester(&self) -> Digester {
        if self.0.starts_with("sha512:") {
            Digester::new("sha512", &SHA512)
        } else {
            Digester::default()
        }
    }

    /// Returns whether this is the digest of `data`.
    #[must_use]
    pub fn matches(&self, data: &[u8]) -> bool {
        let mut digester = self.digester();
        digester.update(data);
        digester.finish() == *self
    }

    /// Returns the digest with its algorithm.
    #[must_use]
    pub fn as_str(&self) -> &str {
        &self.0
    }

    /// Returns the hex digits.
    #[must_use]
    pub fn hex(&self) -> &str {
        self.0.split_once(':').map_or("", |(_, hex)| hex)
    }
}

impl TryFrom<String> for Digest {
    type Error = InvalidDigest;

    fn try_from(text: String) -> Result<Self, InvalidDigest> {
        let (algorithm, hex) = text.split_once(':').unwrap_or_default();
        let is_valid = matches!((algorithm, hex.len()), ("sha256", 64) | ("sha512", 128))
            && hex.bytes().all(|byte| matches!(byte, b'0'..=b'9' | b'a'..=b'f'));

        if is_valid { Ok(Self(text)) } else { Err(InvalidDigest(text)) }
    }
}

impl FromStr for Digest {
    type Err = InvalidDigest;

    fn from_str(text: &str) -> Result<Self, InvalidDigest> {
        text.to_owned().try_into()
    }
}

impl fmt::Display for Digest {
    fn fmt(&self, formatter: &mut fmt::Formatter<'_>) -> fmt::Result {
        formatter.write_str(&self.0)
    }
}

/// Computes a digest incrementally. The default algorithm is SHA-256.
pub struct Digester {
    algorithm: &'static str,
    context: Context,
}

impl Default for Digester {
    fn default() -> Self {
        Self::new("sha256", &SHA256)
    }
}

impl Digester {
    fn new(name: &'static str, algorithm: &'static Algorithm) -> Self {
        Self { algorithm: name, context: Context::new(algorithm) }
    }

    /// Adds the next part of the content.
    pub fn update(&mut self, data: &[u8]) {
        self.context.update(data);
    }

    /// Returns the digest of all parts.
    #[must_use]
    pub fn finish(self) -> Digest {
        Digest(format!("{}:{}", self.algorithm, hex::encode(self.context.finish())))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn digest_cannot_be_a_path() {
        let empty = "sha256:e3b0c44298fc1c149afbf4c8996fb92427ae41e4649b934ca495991b7852b855";
        assert_eq!(Digest::of(b""), empty.parse().unwrap());

        let traversal = format!("sha256:{:/<64}", "..");
        for text in ["", "sha256:", "md5:00", &traversal, &empty.to_uppercase()] {
            assert!(text.parse::<Digest>().is_err(), "{text}");
        }
    }
}
