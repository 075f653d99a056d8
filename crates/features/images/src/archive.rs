//! The copies of the registry's blobs in the backup target.
//!
//! Each is an age file. The key derives from the password of the volume backups, which every backup
//! of the cluster has. An empty file in `unused-images` says since when no image has needed a blob.
#![allow(deprecated)] // age prefers post-quantum keys, but this one is never shared.

use std::collections::{BTreeMap, BTreeSet};
use std::hash::{BuildHasher as _, RandomState};
use std::io::{self, Read, Write};
use std::sync::Arc;

use age::x25519::Identity;
use anyhow::ensure;
use bytes::Bytes;
use collect_btree::CollectBTree as _;
use daemon::ExpiryClock;
use futures::stream::BoxStream;
use futures::{StreamExt as _, TryStreamExt as _};
use jiff::SignedDuration;
use object_store::buffered::BufWriter;
use object_store::path::Path as ObjectPath;
use object_store::{ObjectMeta, ObjectStoreExt as _};
use oci::blob_store::{BlobStream, CHUNK_BYTES};
use parking_lot::Mutex;
use store_backup::target::Target;
use tokio::io::AsyncWriteExt as _;
use tonic::Status;

use crate::inventory::BlobId;
use volumes::catalog::IMAGES_DIR;
use volumes::node_error;
use volumes::passwords::Password;
use volumes::repository::check_free_space;

const UNUSED_DIR: &str = "unused-images";

/// How long an unused blob stays, because older backups of the cluster may need it.
const RETENTION: SignedDuration = SignedDuration::from_hours(30 * 24);

/// The most bytes of unused blobs that stay for one namespace. Beyond that, the oldest expire early.
const MAX_UNUSED_BYTES: u64 = 20 << 30;

/// The files in a backup target.
pub(crate) struct Contents {
    pub(crate) blobs: BTreeSet<BlobId>,
    files: BTreeMap<BlobId, ObjectMeta>,
    /// A marker was written when its blob was found to be unused.
    unused_markers: BTreeMap<BlobId, ObjectMeta>,
}

impl Contents {
    /// Returns the path and size of the file of each of `blobs` that the target has.
    pub(crate) fn files_of(&self, blobs: &BTreeSet<BlobId>) -> BTreeMap<String, u64> {
        let files = blobs.iter().filter_map(|blob| self.files.get(blob));
        files.map(|file| (file.location.to_string(), file.size)).collect_map()
    }

    /// Returns the blobs whose files have these `paths`.
    pub(crate) fn blobs_at(&self, paths: &BTreeSet<&str>) -> BTreeSet<BlobId> {
        let files = self.files.iter().filter(|(_, file)| paths.contains(file.location.as_ref()));
        files.map(|(blob, _)| blob.clone()).collect_set()
    }

    /// Returns some of `blobs` at random, of about `budget_bytes` together. Each file that is smaller
    /// than `plain_bytes` says is among them.
    pub(crate) fn sample(
        &self,
        blobs: &BTreeSet<BlobId>,
        budget_bytes: u64,
        plain_bytes: impl Fn(&BlobId) -> u64,
    ) -> BTreeSet<BlobId> {
        let order = RandomState::new();
        let mut files = Vec::from_iter(self.files.iter().filter(|(blob, _)| blobs.contains(blob)));
        files.sort_by_key(|(_, file)| order.hash_one(&file.location));

        let mut sample = BTreeSet::new();
        let mut bytes = 0;
        for (blob, file) in files {
            if bytes < budget_bytes || file.size < plain_bytes(blob) {
                bytes += file.size;
                sample.insert(blob.clone());
            }
        }
        sample
    }
}

fn path(dir: &str, blob: &BlobId) -> ObjectPath {
    // Some file systems, such as SMB's, allow no colon.
    format!("{dir}/{}/{}", blob.store, blob.digest.as_str().replace(':', "-")).into()
}

/// Returns the blobs below `dir`.
async fn list_dir(target: &Target, dir: &str) -> anyhow::Result<BTreeMap<BlobId, ObjectMeta>> {
    let files = target.store.list(Some(&dir.into())).try_collect::<Vec<_>>().await;
    let parse = |file: &ObjectMeta| {
        let mut parts = file.location.as_ref().rsplit('/');
        let digest = parts.next()?.replace('-', ":").parse().ok()?;
        Some((BlobId { store: parts.next()?.to_owned(), digest }, file.clone()))
    };
    Ok(files.map_err(|error| target.explain(&error.into()))?.iter().filter_map(parse).collect_map())
}

pub(crate) async fn list(target: &Target) -> anyhow::Result<Contents> {
    let files = list_dir(target, IMAGES_DIR).await?;
    let unused_markers = list_dir(target, UNUSED_DIR).await?;
    Ok(Contents { blobs: files.keys().cloned().collect_set(), files, unused_markers })
}

/// Collects what age writes, until it is taken out.
#[derive(Clone, Default)]
struct SharedBuffer(Arc<Mutex<Vec<u8>>>);

impl SharedBuffer {
    fn take(&self) -> Bytes {
        std::mem::take(&mut *self.0.lock()).into()
    }
}

impl Write for SharedBuffer {
    fn write(&mut self, data: &[u8]) -> io::Result<usize> {
        Write::write(&mut *self.0.lock(), data)
    }

    fn flush(&mut self) -> io::Result<()> {
        Ok(())
    }
}

/// Reads a download from a thread that may block.
struct BlockingReader {
    runtime: tokio::runtime::Handle,
    chunks: BoxStream<'static, object_store::Result<Bytes>>,
    current: Bytes,
}

impl Read for BlockingReader {
    fn read(&mut self, buffer: &mut [u8]) -> io::Result<usize> {
        while self.current.is_empty() {
            let Some(chunk) = self.runtime.block_on(self.chunks.try_next())? else { return Ok(0) };
            self.current = chunk;
        }

        let part = self.current.split_to(buffer.len().min(self.current.len()));
        buffer[..part.len()].copy_from_slice(&part);
        Ok(part.len())
    }
}

/// A backup target, with the key of its blobs.
pub(crate) struct Archive {
    target: Target,
    identity: Identity,
}

impl Archive {
    pub(crate) fn new(target: Target, password: &Password) -> anyhow::Result<Self> {
        Ok(Self { target, identity: password.age_identity("images")? })
    }

    /// Encrypts and stores a blob. The file appears only when it is complete.
    pub(crate) async fn write(&self, blob: &BlobId, data: BlobStream) -> anyhow::Result<()> {
        self.target.create_dirs(&[IMAGES_DIR])?;
        let mut file = BufWriter::new(self.target.store.clone(), path(IMAGES_DIR, blob))
            .with_max_concurrency(2);

        match self.encrypt(blob, data, &mut file).await {
            Ok(()) => file.shutdown().await.map_err(|error| self.target.explain(&error.into())),
            Err(error) => {
                let _has_failed_already = file.abort().await;
                Err(error)
            }
        }
    }

    async fn encrypt(
        &self,
        blob: &BlobId,
        mut data: BlobStream,
        file: &mut BufWriter,
    ) -> anyhow::Result<()> {
        let buffer = SharedBuffer::default();
        let recipient = self.identity.to_public();
        let mut encrypted = age::Encryptor::with_recipients([&recipient as _].into_iter())?
            .wrap_output(buffer.clone())?;
        let mut digester = blob.digest.digester();

        while let Some(chunk) = data.try_next().await.map_err(node_error)? {
            check_free_space(&self.target, chunk.len())?;
            digester.update(&chunk);
            encrypted.write_all(&chunk)?;
            file.put(buffer.take()).await.map_err(|error| self.target.explain(&error.into()))?;
        }

        ensure!(digester.finish() == blob.digest, "the node has sent other content");
        encrypted.finish()?;
        Ok(file.put(buffer.take()).await?)
    }

    /// Downloads and decrypts a blob.
    pub(crate) async fn read(&self, blob: &BlobId) -> anyhow::Result<BlobStream> {
        let file = self.target.store.get(&path(IMAGES_DIR, blob)).await;
        let chunks = file.map_err(|error| self.target.explain(&error.into()))?.into_stream();
        let file = BlockingReader {
            runtime: tokio::runtime::Handle::current(),
            chunks,
            current: Bytes::new(),
        };

        let identity = self.identity.clone();
        let (sender, mut receiver) = tokio::sync::mpsc::channel(1);
        tokio::task::spawn_blocking(move || {
            let decrypt = || {
                let mut plain = age::Decryptor::new(file)?.decrypt([&identity as _].into_iter())?;
                loop {
                    let mut chunk = Vec::new();
                    plain.by_ref().take(CHUNK_BYTES as u64).read_to_end(&mut chunk)?;
                    if chunk.is_empty() || sender.blocking_send(Ok(chunk.into())).is_err() {
                        return anyhow::Ok(());
                    }
                }
            };

            if let Err(error) = decrypt() {
                let _unless_dropped =
                    sender.blocking_send(Err(Status::data_loss(format!("{error:#}"))));
            }
        });
        Ok(futures::stream::poll_fn(move |context| receiver.poll_recv(context)).boxed())
    }

    pub(crate) async fn verify(&self, blob: &BlobId) -> anyhow::Result<()> {
        let mut chunks = self.read(blob).await?;
        let mut digester = blob.digest.digester();
        while let Some(chunk) = chunks.try_next().await.map_err(node_error)? {
            digester.update(&chunk);
        }

        ensure!(digester.finish() == blob.digest, "it has other content");
        Ok(())
    }

    /// Notes which blobs are unused, and deletes those that have been for [`RETENTION`].
    pub(crate) async fn expire(
        &self,
        contents: &Contents,
        needed: &BTreeSet<BlobId>,
        clock: &ExpiryClock,
    ) -> anyhow::Result<()> {
        let store = &self.target.store;
        for blob in contents
            .blobs
            .difference(needed)
            .filter(|blob| !contents.unused_markers.contains_key(blob))
        {
            self.target.create_dirs(&[UNUSED_DIR])?;
            store.put(&path(UNUSED_DIR, blob), Bytes::new().into()).await?;
        }

        let mut markers = Vec::from_iter(&contents.unused_markers);
        markers.sort_by_key(|(_, marker)| std::cmp::Reverse(marker.last_modified));
        let mut unused_bytes = BTreeMap::<&str, u64>::new();
        let cutoff = clock.cutoff(RETENTION.unsigned_abs());

        for (blob, marker) in markers {
            let file = contents.files.get(blob).filter(|_| !needed.contains(blob));
            let bytes = unused_bytes.entry(&blob.store).or_default();
            *bytes += file.map_or(0, |file| file.size);

            let is_unused = file.is_some();
            let is_old =
                cutoff.is_some_and(|time| marker.last_modified.timestamp() < time.as_second());
            let is_expired = is_unused && (is_old || *bytes > MAX_UNUSED_BYTES);
            if is_expired {
                store.delete(&path(IMAGES_DIR, blob)).await?;
            }
            if is_expired || !is_unused {
                store.delete(&path(UNUSED_DIR, blob)).await?;
            }
        }
        Ok(())
    }
}

#[cfg(test)]
mod tests {
    use oci::Digest;

    use super::*;

    #[tokio::test]
    async fn blob_opens_only_with_its_password_and_expires_when_long_unused() {
        let dir = tempfile::tempdir().unwrap();
        let target = Target::in_directory(dir.path()).unwrap();
        let archive = Archive::new(target.clone(), &"password".into()).unwrap();
        let blob = BlobId { store: "shop_1".into(), digest: Digest::of(b"layer") };
        let data = |text: &'static str| futures::stream::iter([Ok(text.into())]).boxed();

        archive.write(&blob, data("other")).await.unwrap_err();
        archive.write(&blob, data("layer")).await.unwrap();
        archive.verify(&blob).await.unwrap();
        Archive::new(target.clone(), &"wrong".into()).unwrap().verify(&blob).await.unwrap_err();

        // Columns: whether an image needs the blob, the days from now, whether it remains.
        for (is_needed, days, remains) in [
            (false, 0, true),
            (true, 40, true),
            (false, 40, true),
            (false, 29, true),
            (false, 31, false),
        ] {
            let needed = BTreeSet::from_iter(is_needed.then(|| blob.clone()));
            let clock = daemon::Clock::manual(daemon::Clock::system().now());
            let expiry = ExpiryClock::new(clock.clone());
            clock.advance(std::time::Duration::from_hours(24 * days));
            archive.expire(&list(&target).await.unwrap(), &needed, &expiry).await.unwrap();
            assert_eq!(list(&target).await.unwrap().blobs.contains(&blob), remains, "{days}");
        }
    }
}
