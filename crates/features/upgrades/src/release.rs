//! A release as `deploy/release.sh` writes it: its version, packages and signature (ADR 34).

use std::collections::BTreeSet;
use std::fmt;
use std::str::FromStr;

use aws_lc_rs::signature::{ECDSA_P256_SHA256_ASN1, UnparsedPublicKey};
use base64::Engine as _;
use base64::prelude::BASE64_STANDARD;
use collect_btree::CollectBTree as _;
use kinds::cluster_upgrade::{Package, SignedRelease};
use kinds::host::{HostRelease, PackageFormat};
use serde::{Deserialize, Serialize};

/// The Base64 form of every P-256 `SubjectPublicKeyInfo` begins with this.
const P256_KEY_PREFIX: &str = "MFkwEwYHKoZIzj0CAQYIKoZIzj0DAQcDQgAE";

/// The length of that Base64 form.
const P256_KEY_CHARS: usize = 124;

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
    #[error("{0:?} is not a version")]
    InvalidVersion(String),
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

pub(crate) fn parse_version(text: &str) -> Result<Version, ReleaseError> {
    text.parse().map_err(|_| ReleaseError::InvalidVersion(text.to_owned()))
}

/// Returns the name of the package that `host` needs.
fn file_name(host: &HostRelease, version: &Version) -> String {
    match host.package_format {
        PackageFormat::Deb => format!("ironclad_{version}_{}.deb", host.architecture),
        PackageFormat::Tarball => format!("ironclad-{version}-linux-{}.tar.gz", host.architecture),
    }
}

/// Returns the Base64 body of a PEM file, if that is exactly one ECDSA P-256 public key.
pub(crate) fn key_from_pem(pem: &str) -> Option<String> {
    let body = pem.lines().map(str::trim).filter(|line| !line.starts_with("-----"));
    Some(String::from_iter(body)).filter(|key| key_point(key).is_some())
}

fn key_point(key: &str) -> Option<Vec<u8>> {
    if key.len() != P256_KEY_CHARS || !key.starts_with(P256_KEY_PREFIX) {
        return None;
    }
    Some(BASE64_STANDARD.decode(key).ok()?[P256_HEADER_BYTES..].to_vec())
}

fn files(release: &SignedRelease) -> impl Iterator<Item = Package> {
    release.checksums.lines().filter_map(|line| {
        let (hex, name) = line.split_once("  ")?;
        Some(Package { name: name.to_owned(), digest: format!("sha256:{hex}").parse().ok()? })
    })
}

/// Returns the version in the names of the packages, without checking the signature.
pub(crate) fn version(release: &SignedRelease) -> Result<Version, ReleaseError> {
    let version_of = |file: Package| {
        let rest = file.name.strip_prefix("ironclad")?.strip_prefix(['_', '-'])?;
        rest.split(['_', '-']).next()?.parse().ok()
    };

    let mut versions: BTreeSet<Version> = files(release).filter_map(version_of).collect_set();
    match versions.pop_first() {
        Some(version) if versions.is_empty() => Ok(version),
        _ => Err(ReleaseError::NoVersion),
    }
}

/// Returns the package for `host` if one of its keys has signed it. The name proves its version.
pub(crate) fn verified_package(
    release: &SignedRelease,
    version: &Version,
    host: &HostRelease,
) -> Result<Package, ReleaseError> {
    let signature = BASE64_STANDARD.decode(&release.signature).unwrap_or_default();
    let has_signed = |point: Vec<u8>| {
        let key = UnparsedPublicKey::new(&ECDSA_P256_SHA256_ASN1, point);
        key.verify(release.checksums.as_bytes(), &signature).is_ok()
    };

    if host.trusted_keys.is_empty() {
        return Err(ReleaseError::NoKey);
    }
    if !host.trusted_keys.iter().filter_map(|key| key_point(key)).any(has_signed) {
        return Err(ReleaseError::Untrusted);
    }

    let name = file_name(host, version);
    files(release).find(|file| file.name == name).ok_or(ReleaseError::NoPackage(name))
}

#[cfg(test)]
pub(crate) mod testing {
    use aws_lc_rs::encoding::AsDer as _;
    use aws_lc_rs::signature::{ECDSA_P256_SHA256_ASN1_SIGNING, EcdsaKeyPair, KeyPair as _};
    use oci::Digest;

    use super::*;

    /// Returns a release with the files `names`, and the new key that has signed it.
    pub(crate) fn signed(names: &[&str]) -> (SignedRelease, String) {
        let line = |name: &&str| format!("{}  {name}\n", Digest::of(name.as_bytes()).hex());
        let checksums: String = names.iter().map(line).collect();

        let pair = EcdsaKeyPair::generate(&ECDSA_P256_SHA256_ASN1_SIGNING).unwrap();
        let signature = pair.sign(&aws_lc_rs::rand::SystemRandom::new(), checksums.as_bytes());
        let der = BASE64_STANDARD.encode(pair.public_key().as_der().unwrap().as_ref());
        let pem = format!("-----BEGIN PUBLIC KEY-----\n{der}\n-----END PUBLIC KEY-----\n");

        let signature = BASE64_STANDARD.encode(signature.unwrap().as_ref());
        (SignedRelease { checksums, signature }, key_from_pem(&pem).unwrap())
    }

    /// Describes a host that runs `version` from a Debian package, and trusts `key`.
    pub(crate) fn running(version: &str, key: &str) -> HostRelease {
        HostRelease {
            version: version.to_owned(),
            store_format: "4.4".to_owned(),
            package_format: PackageFormat::Deb,
            architecture: "amd64".to_owned(),
            trusted_keys: vec![key.to_owned()],
            previous: None,
            obstacle: None,
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn release_has_the_one_version_of_its_packages() {
        let version = |names| version(&testing::signed(names).0).map(String::from);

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

        let host = testing::running("0.1.0", &key);
        let package = verified_package(&release, &"0.3.0".parse().unwrap(), &host);
        assert_eq!(package, Err(ReleaseError::Untrusted));
    }

    #[test]
    fn other_kinds_of_keys_are_rejected() {
        let ed25519 = "MCowBQYDK2VwAyEAGb9ECWmEzf6FQbrBZ9w7lshQhqowtrbLDFw4rXAxZuE=";
        for pem in ["", "not a key", ed25519] {
            assert_eq!(key_from_pem(pem), None);
        }
    }
}
