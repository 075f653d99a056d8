//! Moves packages through the blob store that each API server keeps for upgrades. Hosts only pull.

use std::path::Path;
use std::time::Duration;

use anyhow::{Context as _, anyhow, ensure};
use daemon::net::tls::TlsFiles;
use daemon::{Channel, Disk as _, ServerUrls, SystemDisk};
use futures::{StreamExt as _, TryStreamExt as _};
use host::data_dir::DataDir;
use kinds::cluster_upgrade::PACKAGE_STORE;
use oci::Digest;
use oci::blob_store::{BlobStore, BlobStream};
use tokio::io::AsyncWriteExt as _;
use tokio::time::timeout;
use tonic::Status;

/// A download ends at this size, because the signature does not cover sizes.
const MAX_PACKAGE_BYTES: usize = 2 << 30;

/// How long an API server may send nothing before the next one is tried.
const STALL_TIMEOUT: Duration = Duration::from_secs(30);

/// How long a package stays after its upload. A repeated attempt then needs no other.
const RETENTION_SECONDS: u64 = 3600;

/// Returns the store of the API server behind `channel`.
fn store_of(channel: Channel) -> BlobStore {
    BlobStore::new(channel, "", PACKAGE_STORE)
}

fn plain(status: Status) -> anyhow::Error {
    anyhow!("{}", status.message())
}

/// The API servers from which a host can get packages.
#[derive(Debug, Clone)]
pub struct Sources {
    /// Their URLs.
    pub servers: ServerUrls,
    /// The host's credentials.
    pub tls: TlsFiles,
}

impl Sources {
    /// Gives this host's API server a package, unless it has it.
    pub(crate) async fn replicate(&self, digest: &Digest, own: Channel) -> anyhow::Result<()> {
        let store = store_of(own);
        if store.stat(digest).await.is_ok() {
            return Ok(());
        }
        store.put_copy(digest, self.open(digest).await?).await.map_err(plain)
    }

    /// Writes a package to `path`, and fails unless it has the `digest`.
    pub(crate) async fn download(&self, digest: &Digest, path: &Path) -> anyhow::Result<()> {
        let mut chunks = self.open(digest).await?;
        let mut file = tokio::fs::File::create(path).await?;
        let mut digester = digest.digester();
        let mut bytes = 0;

        while let Some(chunk) = chunks.try_next().await.map_err(plain)? {
            bytes += chunk.len();
            ensure!(bytes <= MAX_PACKAGE_BYTES, "the package is too large");
            digester.update(&chunk);
            file.write_all(&chunk).await?;
        }

        ensure!(digester.finish() == *digest, "the package does not have the signed checksum");
        file.flush().await?;
        Ok(file.sync_all().await?)
    }

    /// Starts to read from the first API server that has the package.
    async fn open(&self, digest: &Digest) -> anyhow::Result<BlobStream> {
        let tls = self.tls.client()?;
        let mut problems = Vec::new();

        for url in self.servers.urls() {
            let store = store_of(daemon::net::channel::connect(&url, tls.as_ref())?);
            match timeout(STALL_TIMEOUT, store.read(digest, 0, 0)).await {
                Ok(Ok(chunks)) => return Ok(unless_stalled(chunks)),
                Ok(Err(status)) => problems.push(format!("{url}: {}", status.message())),
                Err(_) => problems.push(format!("{url} does not respond")),
            }
        }
        Err(anyhow!(problems.join(", "))).context("no API server has the package")
    }
}

fn unless_stalled(chunks: BlobStream) -> BlobStream {
    let checked = futures::stream::try_unfold(chunks, async |mut chunks| {
        let next = timeout(STALL_TIMEOUT, chunks.try_next()).await;
        let chunk = next.map_err(|_| Status::deadline_exceeded("the download has stalled"))??;
        Ok(chunk.map(|chunk| (chunk, chunks)))
    });
    checked.boxed()
}

/// Has this host's API server delete the packages and uploads that have not been used lately.
pub(crate) async fn delete_unused(data_dir: &DataDir, own: Channel) -> anyhow::Result<()> {
    let store = store_of(own);
    for file in SystemDisk.list(&data_dir.releases_dir().join(PACKAGE_STORE))? {
        let name = file.file_name().unwrap_or_default().to_string_lossy();
        store.delete(&name, RETENTION_SECONDS).await.map_err(plain)?;
    }
    Ok(())
}
