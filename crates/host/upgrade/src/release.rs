//! A release as `deploy/release.sh` writes it: its version, packages and signature (ADR 34).

use std::collections::BTreeSet;
use std::fmt;
use std::str::FromStr;

use aws_lc_rs::signature::{ECDSA_P256_SHA256_ASN1, UnparsedPublicKey};
use base64::Engine as _;
use base64::prelude::BASE64_STANDARD;
use oci::Digest;
use serde::{Deserialize, Serialize};

/// The Base64 form of every P-256 `SubjectPublicKeyInfo` begins with this.
const P256_KEY_PREFIX: &str = "MFkwEwYHKoZIzj0CAQYIKoZIzj0DAQcDQgAE";

/// The length of that structure before the uncompressed point.
const P256_HEADER_BYTES: usize = 26;

/// Why a release is not accepted.
#[derive(Debug, PartialEq, Eq, thiserror::Error)]
pub(crate) enum ReleaseError {
    #[error(
        "it trusts no release key. Put the release's release.pub into its release-keys directory"
    )]
    NoKey,
    #[error("the release is not signed with a key that it trusts")]
    Untrusted,
    #[error("SHA256SUMS does not list the packages of exactly one version")]
    NoVersion,
    #[error("the release has no {0}")]
    NoPackage(String),
    #[error("it runs {current}, which is newer than {release}. To go back, pass --allow-downgrade")]
    Downgrade { current: Version, release: Version },
}

/// The version of a release, such as `0.2.0`.
#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
#[serde(try_from = "String", into = "String")]
pub(crate) struct Version(semver::Version);

impl FromStr for Version {
    type Err = semver::Error;

    fn from_str(text: &str) -> Result<Self, Self::Err> {
        text.parse().map(Self)
    }
}

impl TryFrom<String> for Version {
    type Error = semver::Error;

    fn try_from(text: String) -> Result<Self, Self::Error> {
        text.parse()
    }
}

impl From<Version> for String {
    fn from(version: Version) -> Self {
        version.to_string()
    }
}

impl fmt::Display for Version {
    fn fmt(&self, formatter: &mut fmt::Formatter<'_>) -> fmt::Result {
        self.0.fmt(formatter)
    }
}

/// The file format of a package.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) enum Format {
    Deb,
    Tarball,
}

/// Which of a release's packages a host needs.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct PackageType {
    pub(crate) format: Format,
    /// Debian's name, such as `arm64`.
    pub(crate) architecture: String,
}

impl PackageType {
    pub(crate) fn file_name(&self, version: &Version) -> String {
        match self.format {
            Format::Deb => format!("ironclad_{version}_{}.deb", self.architecture),
            Format::Tarball => format!("ironclad-{version}-linux-{}.tar.gz", self.architecture),
        }
    }
}

/// A package whose name and digest are signed.
#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) struct Package {
    pub(crate) name: String,
    pub(crate) digest: Digest,
}

/// An ECDSA P-256 public key, as the Base64 body of its PEM file.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct ReleaseKey(String);

impl ReleaseKey {
    /// Returns `None` unless `pem` has exactly one such key.
    pub(crate) fn from_pem(pem: &str) -> Option<Self> {
        let body = pem.lines().map(str::trim).filter(|line| !line.starts_with("-----"));
        Some(Self(body.collect())).filter(|key| key.point().is_some())
    }

    fn point(&self) -> Option<Vec<u8>> {
        let der = BASE64_STANDARD.decode(&self.0).ok()?;
        self.0.starts_with(P256_KEY_PREFIX).then(|| der[P256_HEADER_BYTES..].to_vec())
    }
}

/// The files `SHA256SUMS` and `SHA256SUMS.sig`.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct Release {
    checksums: String,
    /// In Base64.
    signature: String,
}

impl Release {
    pub(crate) fn new(checksums: String, signature: &[u8]) -> Self {
        Self { checksums, signature: BASE64_STANDARD.encode(signature) }
    }

    fn files(&self) -> impl Iterator<Item = Package> {
        self.checksums.lines().filter_map(|line| {
            let (hex, name) = line.split_once("  ")?;
            Some(Package { name: name.to_owned(), digest: format!("sha256:{hex}").parse().ok()? })
        })
    }

    /// Returns the version in the names of the packages, without checking the signature.
    pub(crate) fn version(&self) -> Result<Version, ReleaseError> {
        let version_of = |file: Package| {
            let rest = file.name.strip_prefix("ironclad")?.strip_prefix(['_', '-'])?;
            rest.split(['_', '-']).next()?.parse().ok()
        };

        let mut versions: BTreeSet<Version> = self.files().filter_map(version_of).collect();
        versions.pop_first().filter(|_| versions.is_empty()).ok_or(ReleaseError::NoVersion)
    }

    /// Returns a package if one of `keys` has signed it. The name proves its version.
    pub(crate) fn verified_package(
        &self,
        keys: &[ReleaseKey],
        version: &Version,
        package_type: &PackageType,
    ) -> Result<Package, ReleaseError> {
        let signature = BASE64_STANDARD.decode(&self.signature).unwrap_or_default();
        let has_signed = |point: Vec<u8>| {
            let key = UnparsedPublicKey::new(&ECDSA_P256_SHA256_ASN1, point);
            key.verify(self.checksums.as_bytes(), &signature).is_ok()
        };

        if keys.is_empty() {
            return Err(ReleaseError::NoKey);
        }
        if !keys.iter().filter_map(ReleaseKey::point).any(has_signed) {
            return Err(ReleaseError::Untrusted);
        }

        let name = package_type.file_name(version);
        self.files().find(|file| file.name == name).ok_or(ReleaseError::NoPackage(name))
    }
}

#[cfg(test)]
pub(crate) mod testing {
    use aws_lc_rs::encoding::AsDer as _;
    use aws_lc_rs::signature::{ECDSA_P256_SHA256_ASN1_SIGNING, EcdsaKeyPair, KeyPair as _};

    use super::*;

    /// Returns a release with the files `names`, and the new key that has signed it.
    pub(crate) fn signed(names: &[&str]) -> (Release, ReleaseKey) {
        let line = |name: &&str| format!("{}  {name}\n", Digest::of(name.as_bytes()).hex());
        let checksums: String = names.iter().map(line).collect();

        let pair = EcdsaKeyPair::generate(&ECDSA_P256_SHA256_ASN1_SIGNING).unwrap();
        let signature = pair.sign(&aws_lc_rs::rand::SystemRandom::new(), checksums.as_bytes());
        let der = BASE64_STANDARD.encode(pair.public_key().as_der().unwrap().as_ref());
        let pem = format!("-----BEGIN PUBLIC KEY-----\n{der}\n-----END PUBLIC KEY-----\n");

        (Release::new(checksums, signature.unwrap().as_ref()), ReleaseKey::from_pem(&pem).unwrap())
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn release_has_the_one_version_of_its_packages() {
        let version = |names| testing::signed(names).0.version().map(String::from);

        let names = ["ironclad-0.10.0-linux-arm64.tar.gz", "ironclad-node-0.10.0-arm64.tar.gz"];
        assert_eq!(version(&names).unwrap(), "0.10.0");
        assert_eq!(version(&["install.sh"]), Err(ReleaseError::NoVersion));
        let names = ["ironclad_0.2.0_amd64.deb", "ironclad_0.3.0_arm64.deb"];
        assert_eq!(version(&names), Err(ReleaseError::NoVersion));
    }

    #[test]
    fn changed_checksums_are_not_trusted() {
        let (mut release, key) = testing::signed(&["ironclad_0.2.0_amd64.deb"]);
        release.checksums = release.checksums.replace("0.2.0", "0.3.0");

        let deb = PackageType { format: Format::Deb, architecture: "amd64".into() };
        let package = release.verified_package(&[key], &"0.3.0".parse().unwrap(), &deb);
        assert_eq!(package, Err(ReleaseError::Untrusted));
    }

    #[test]
    fn other_kinds_of_keys_are_rejected() {
        let ed25519 = "MCowBQYDK2VwAyEAGb9ECWmEzf6FQbrBZ9w7lshQhqowtrbLDFw4rXAxZuE=";
        for pem in ["", "not a key", ed25519] {
            assert_eq!(ReleaseKey::from_pem(pem), None);
        }
    }
}
