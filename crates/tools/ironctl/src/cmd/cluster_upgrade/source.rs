//! The directory or URL from which the command reads a release.

use std::io::Read as _;
use std::path::{Path, PathBuf};

use anyhow::{Context as _, ensure};
use base64::Engine as _;
use base64::prelude::BASE64_STANDARD;
use kinds::cluster_upgrade::{MAX_CHECKSUMS_BYTES, Package, SignedRelease};
use oci::blob_store::CHUNK_BYTES;
use tempfile::TempDir;

use super::download::{client_builder, download};

/// The files of one release.
pub(super) enum Source {
    Directory(PathBuf),
    Url { url: String, downloads: TempDir },
}

impl Source {
    pub(super) fn new(location: &str) -> anyhow::Result<Self> {
        if !location.starts_with("https://") && !location.starts_with("http://") {
            return Ok(Self::Directory(location.into()));
        }

        // `/tmp` is often in memory.
        let downloads = tempfile::tempdir_in("/var/tmp").or_else(|_| tempfile::tempdir())?;
        Ok(Self::Url { url: location.trim_end_matches('/').to_owned(), downloads })
    }

    /// Returns the path of a file, after downloading it if necessary.
    async fn fetch(&self, name: &str) -> anyhow::Result<PathBuf> {
        let (url, path) = match self {
            Self::Directory(dir) => return Ok(dir.join(name)),
            Self::Url { url, downloads } => (format!("{url}/{name}"), downloads.path().join(name)),
        };

        let client = client_builder()?.build()?;
        download(&client, &url, &path).await.with_context(|| format!("cannot download {url}"))?;
        Ok(path)
    }

    pub(super) async fn release(&self) -> anyhow::Result<SignedRelease> {
        let read = async |name| {
            let path = self.fetch(name).await?;
            let bytes = read_small(&path);
            bytes.with_context(|| {
                format!("cannot read {}, which a signed release has", path.display())
            })
        };

        let checksums =
            String::from_utf8(read("SHA256SUMS").await?).context("SHA256SUMS is not text")?;
        let signature = BASE64_STANDARD.encode(read("SHA256SUMS.sig").await?);
        Ok(SignedRelease { checksums, signature })
    }

    /// Returns the path of a package that has the signed checksum.
    pub(super) async fn package(&self, package: &Package) -> anyhow::Result<PathBuf> {
        let path = self.fetch(&package.name).await?;
        let context = || format!("cannot read {}", path.display());
        let mut file = std::fs::File::open(&path).with_context(context)?;

        let mut digester = package.digest.digester();
        let mut buffer = vec![0; CHUNK_BYTES];
        while let count @ 1.. = file.read(&mut buffer).with_context(context)? {
            digester.update(&buffer[..count]);
        }

        ensure!(
            digester.finish() == package.digest,
            "{} does not have the signed checksum. Download it again",
            package.name
        );
        Ok(path)
    }
}

fn read_small(path: &Path) -> anyhow::Result<Vec<u8>> {
    ensure!(path.metadata()?.len() <= MAX_CHECKSUMS_BYTES as u64, "it is too large");
    Ok(std::fs::read(path)?)
}
