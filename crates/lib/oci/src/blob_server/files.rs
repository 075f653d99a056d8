//! The files of the blob stores: `STORE/DIGEST` for each blob, and `STORE/ID` for each upload.
//!
//! A file gets a digest as its name only after it was verified and synced. Its modification time
//! says when it was last used. All calls block.

use std::collections::{HashMap, HashSet};
use std::fs::{self, File, OpenOptions};
use std::io::{self, ErrorKind, Read as _, Seek as _, Write};
use std::os::unix::fs::MetadataExt as _;
use std::path::{Path, PathBuf};
use std::sync::atomic::{AtomicU64, Ordering};
use std::sync::{Arc, Weak};
use std::time::{Duration, SystemTime};

use daemon::fs::{Disk as _, SystemDisk};
use daemon::pacing::WritePacer;
use parking_lot::Mutex;
use wire::apiserver::{BlobInfo, BlobKey, WriteBlobOptions};

use crate::blob_store::CHUNK_BYTES;
use crate::digest::{Digest, Digester};

/// What each file counts toward the quota beyond its size, which bounds their number.
const FILE_OVERHEAD_BYTES: u64 = 64 << 10;

/// An upload that gets no data for this long is deleted.
const UPLOAD_LIFETIME: Duration = Duration::from_secs(3600);

const UPLOAD_ID_DIGITS: usize = 32;

/// Why an operation failed.
#[derive(Debug, thiserror::Error)]
pub(crate) enum BlobError {
    #[error("invalid name of a store, a blob or an upload")]
    InvalidKey,
    #[error("the upload has {0} bytes")]
    WrongOffset(u64),
    #[error("the content has the digest {0}")]
    WrongDigest(Digest),
    #[error("the blob was damaged on the disk, and has been deleted")]
    Damaged,
    #[error(transparent)]
    Io(#[from] io::Error),
}

type Result<T> = std::result::Result<T, BlobError>;

/// Fails if the disk of a directory cannot spare that many more bytes.
pub type SpaceCheck = fn(&Path, u64) -> io::Result<()>;

/// The stores in one directory.
#[derive(Debug)]
pub(crate) struct BlobStores {
    dir: PathBuf,
    check_space: SpaceCheck,
    /// The bytes used by each store that has open uploads. The lock also orders changes of names
    /// and times, so that a blob is not deleted just as it is used again.
    usage: Mutex<HashMap<String, Weak<AtomicU64>>>,
    /// The blobs whose last read failed, for example at a bad sector. They count as missing, so that
    /// they are replaced. Their files are kept, because the error may be transient.
    unreadable: Mutex<HashSet<PathBuf>>,
}

fn is_upload_id(name: &str) -> bool {
    name.len() == UPLOAD_ID_DIGITS && name.bytes().all(|byte| byte.is_ascii_hexdigit())
}

fn idle_time(file: &fs::Metadata, now: SystemTime) -> Duration {
    file.modified().ok().and_then(|time| now.duration_since(time).ok()).unwrap_or_default()
}

/// Returns the name and size of each file in a store, after deleting abandoned uploads.
fn scan(store: &Path, now: SystemTime) -> io::Result<Vec<(String, u64)>> {
    let mut files = Vec::new();
    for path in SystemDisk.list(store)? {
        let name = path.file_name().unwrap_or_default().to_string_lossy().into_owned();
        let metadata = path.metadata()?;

        if is_upload_id(&name) && idle_time(&metadata, now) > UPLOAD_LIFETIME {
            fs::remove_file(path)?;
        } else {
            files.push((name, metadata.len()));
        }
    }
    Ok(files)
}

impl BlobStores {
    pub(crate) fn new(dir: PathBuf, check_space: SpaceCheck) -> Self {
        Self { dir, check_space, usage: Mutex::default(), unreadable: Mutex::default() }
    }

    fn path(&self, key: &BlobKey) -> Result<PathBuf> {
        let is_store = key.store.contains('_')
            && key.store.bytes().all(|byte| byte.is_ascii_alphanumeric() || b"-_".contains(&byte));
        let is_file = is_upload_id(&key.name) || key.name.parse::<Digest>().is_ok();

        (is_store && is_file)
            .then(|| self.dir.join(&key.store).join(&key.name))
            .ok_or(BlobError::InvalidKey)
    }

    /// Returns whether the last read of a blob failed with an I/O error.
    pub(crate) fn is_unreadable(&self, store: &str, digest: &str) -> bool {
        self.unreadable.lock().contains(&self.dir.join(store).join(digest))
    }

    /// Marks a blob as used, and returns its size. An unreadable blob is not found.
    pub(crate) fn touch(&self, key: &BlobKey, now: SystemTime) -> Result<u64> {
        if self.is_unreadable(&key.store, &key.name) {
            return Err(io::Error::from(ErrorKind::NotFound).into());
        }

        let _guard = self.usage.lock();
        let file = File::open(self.path(key)?)?;
        file.set_modified(now)?;
        Ok(file.metadata()?.len())
    }

    /// Deletes a file unless it was used within `min_idle`, and returns whether it did.
    pub(crate) fn delete(
        &self,
        key: &BlobKey,
        min_idle: Duration,
        now: SystemTime,
    ) -> Result<bool> {
        let _guard = self.usage.lock();
        let path = self.path(key)?;
        if idle_time(&path.metadata()?, now) < min_idle {
            return Ok(false);
        }

        fs::remove_file(&path)?;
        self.unreadable.lock().remove(&path);
        let _unless_it_has_files = fs::remove_dir(self.dir.join(&key.store));
        Ok(true)
    }

    /// Lists the blobs of all stores, without the unreadable ones.
    pub(crate) fn list(&self, now: SystemTime) -> Result<Vec<BlobInfo>> {
        let mut blobs = self.list_files(now)?;
        blobs.retain(|blob| !self.is_unreadable(&blob.store, &blob.digest));
        Ok(blobs)
    }

    /// Lists the blobs of all stores, with the unreadable ones.
    pub(crate) fn list_files(&self, now: SystemTime) -> Result<Vec<BlobInfo>> {
        let mut blobs = Vec::new();
        for dir in SystemDisk.list(&self.dir)?.into_iter().filter(|path| path.is_dir()) {
            let _guard = self.usage.lock();
            let store = dir.file_name().unwrap_or_default().to_string_lossy();

            let files =
                scan(&dir, now)?.into_iter().filter(|(name, _)| name.parse::<Digest>().is_ok());
            blobs.extend(files.map(|(digest, bytes)| BlobInfo {
                store: store.to_string(),
                digest,
                bytes,
            }));
        }
        Ok(blobs)
    }

    /// Opens a part of a blob. A `length` of zero reads to the end.
    pub(crate) fn read(&self, key: &BlobKey, offset: u64, length: u64) -> Result<BlobReader> {
        let path = self.path(key)?;
        let digest: Digest = key.name.parse().map_err(|_| BlobError::InvalidKey)?;
        let mut file = File::open(&path)?;
        file.seek(io::SeekFrom::Start(offset))?;

        let digester = (offset == 0 && length == 0).then(|| digest.digester());
        let file = file.take(if length == 0 { u64::MAX } else { length });
        Ok(BlobReader { path, file, digest, digester })
    }

    /// Opens an upload for appending. The caller must not open one twice at a time.
    pub(crate) fn open_upload(
        &self,
        options: &WriteBlobOptions,
        now: SystemTime,
    ) -> Result<Upload> {
        let key = options.key.as_ref().filter(|key| is_upload_id(&key.name));
        let key = key.ok_or(BlobError::InvalidKey)?;
        let path = self.path(key)?;
        let dir = self.dir.join(&key.store);

        let mut usages = self.usage.lock();
        usages.retain(|_, usage| usage.strong_count() > 0);
        let usage = match usages.get(&key.store).and_then(Weak::upgrade) {
            Some(usage) => usage,
            None => {
                let sizes =
                    scan(&dir, now)?.into_iter().map(|(_, bytes)| bytes + FILE_OVERHEAD_BYTES);
                Arc::new(AtomicU64::new(sizes.sum()))
            }
        };
        usages.insert(key.store.clone(), Arc::downgrade(&usage));

        let quota = Quota {
            dir: dir.clone(),
            usage,
            limit_bytes: options.quota_bytes,
            check_space: self.check_space,
        };
        if options.create {
            SystemDisk.create_dir(&dir)?;
            quota.charge(FILE_OVERHEAD_BYTES)?;
        }
        let file = OpenOptions::new().append(true).create_new(options.create).open(&path)?;

        let bytes = file.metadata()?.len();
        if options.offset.is_some_and(|offset| offset != bytes) {
            return Err(BlobError::WrongOffset(bytes));
        }
        Ok(Upload { path, file, quota, pacer: Mutex::default() })
    }

    /// Verifies an upload and makes it a blob. One with other content is deleted.
    pub(crate) fn commit(&self, upload: &Upload, digest: &Digest, now: SystemTime) -> Result<()> {
        let mut digester = digest.digester();
        let mut file = File::open(&upload.path)?;
        let mut buffer = vec![0; CHUNK_BYTES];
        while let count @ 1.. = file.read(&mut buffer)? {
            digester.update(&buffer[..count]);
        }

        let actual = digester.finish();
        if actual != *digest {
            upload.discard();
            return Err(BlobError::WrongDigest(actual));
        }

        file.set_modified(now)?;
        file.sync_all()?;
        let path = upload.quota.dir.join(digest.as_str());
        let guard = self.usage.lock();
        fs::rename(&upload.path, &path)?;
        self.unreadable.lock().remove(&path);
        drop(guard);
        Ok(SystemDisk.sync_dir(&upload.quota.dir)?)
    }
}

/// Reads a blob in parts, and verifies it if it reads all of it.
pub(crate) struct BlobReader {
    path: PathBuf,
    file: io::Take<File>,
    digest: Digest,
    digester: Option<Digester>,
}

impl BlobReader {
    /// Returns the next part, or `None` at the end.
    pub(crate) fn next_chunk(&mut self, stores: &BlobStores) -> Result<Option<Vec<u8>>> {
        let mut chunk = Vec::with_capacity(CHUNK_BYTES);
        if let Err(error) = (&mut self.file).take(CHUNK_BYTES as u64).read_to_end(&mut chunk) {
            stores.unreadable.lock().insert(self.path.clone());
            return Err(error.into());
        }
        self.digester.iter_mut().for_each(|digester| digester.update(&chunk));

        // Verify before the last part, because a client may not read further. The volume controller
        // restores the blob from another copy.
        let is_last =
            self.file.get_mut().stream_position()? >= self.file.get_ref().metadata()?.len();
        if is_last && let Some(digester) = self.digester.take() {
            stores.unreadable.lock().remove(&self.path);
            if digester.finish() != self.digest {
                self.delete_unless_replaced(stores)?;
                return Err(BlobError::Damaged);
            }
        }
        Ok((!chunk.is_empty()).then_some(chunk))
    }

    /// A push may have put a good file in its place while it was read.
    fn delete_unless_replaced(&self, stores: &BlobStores) -> io::Result<()> {
        let _guard = stores.usage.lock();
        if self.path.metadata()?.ino() == self.file.get_ref().metadata()?.ino() {
            tracing::warn!(path = %self.path.display(), "deleting a damaged blob");
            fs::remove_file(&self.path)?;
        }
        Ok(())
    }
}

/// The space that concurrent uploads to one store share.
struct Quota {
    dir: PathBuf,
    usage: Arc<AtomicU64>,
    limit_bytes: u64,
    check_space: SpaceCheck,
}

impl Quota {
    fn charge(&self, bytes: u64) -> io::Result<()> {
        let checked = (self.check_space)(&self.dir, bytes);
        checked.map_err(|error| io::Error::new(ErrorKind::StorageFull, error))?;

        let add = |used: u64| used.checked_add(bytes).filter(|sum| *sum <= self.limit_bytes);
        self.usage.try_update(Ordering::Relaxed, Ordering::Relaxed, add).map(drop).map_err(|_| {
            let message = format!(
                "the namespace's images would exceed its quota of {} MiB. Delete images, or raise \
                 the namespace's annotation ironclad.io/image-quota",
                self.limit_bytes >> 20
            );
            io::Error::new(ErrorKind::QuotaExceeded, message)
        })
    }
}

/// An open upload.
pub(crate) struct Upload {
    path: PathBuf,
    file: File,
    quota: Quota,
    pacer: Mutex<WritePacer>,
}

impl Upload {
    pub(crate) fn size(&self) -> io::Result<u64> {
        Ok(self.file.metadata()?.len())
    }

    /// Deletes the upload, and returns its space to the quota.
    pub(crate) fn discard(&self) {
        if let Ok(bytes) = self.size()
            && fs::remove_file(&self.path).is_ok()
        {
            self.quota.usage.fetch_sub(bytes + FILE_OVERHEAD_BYTES, Ordering::Relaxed);
        }
    }
}

impl Write for &Upload {
    fn write(&mut self, data: &[u8]) -> io::Result<usize> {
        self.quota.charge(data.len() as u64)?;
        self.pacer.lock().writer(&self.file).write_all(data)?;
        Ok(data.len())
    }

    fn flush(&mut self) -> io::Result<()> {
        Ok(())
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const HOUR: Duration = Duration::from_secs(3600);
    const START: SystemTime = SystemTime::UNIX_EPOCH;

    fn key(name: &str) -> BlobKey {
        BlobKey { node: String::new(), store: "shop_1".into(), name: name.into() }
    }

    fn open(stores: &BlobStores, quota_bytes: u64) -> Result<Upload> {
        let key = Some(key(&crate::blob_store::new_upload_id()));
        stores.open_upload(
            &WriteBlobOptions { key, create: true, quota_bytes, ..Default::default() },
            START,
        )
    }

    fn store(stores: &BlobStores, data: &[u8]) -> BlobKey {
        let upload = open(stores, u64::MAX).unwrap();
        (&upload).write_all(data).unwrap();
        stores.commit(&upload, &Digest::of(data), START).unwrap();
        key(Digest::of(data).as_str())
    }

    #[test]
    fn concurrent_uploads_share_the_quota() {
        let dir = tempfile::tempdir().unwrap();
        let stores = BlobStores::new(dir.path().to_owned(), |_, _| Ok(()));
        let [first, second] =
            [(); 2].map(|()| open(&stores, 2 * FILE_OVERHEAD_BYTES + 10).unwrap());

        (&first).write_all(&[0; 6]).unwrap();
        assert_eq!((&second).write_all(&[0; 6]).unwrap_err().kind(), ErrorKind::QuotaExceeded);
        first.discard();
        (&second).write_all(&[0; 6]).unwrap();
    }

    #[test]
    fn blob_that_was_used_again_is_not_deleted() {
        let dir = tempfile::tempdir().unwrap();
        let stores = BlobStores::new(dir.path().to_owned(), |_, _| Ok(()));
        let key = store(&stores, b"layer");

        stores.touch(&key, START + HOUR).unwrap();
        assert!(!stores.delete(&key, HOUR, START + HOUR).unwrap());
        assert!(stores.delete(&key, HOUR, START + 2 * HOUR).unwrap());
    }

    #[test]
    fn damaged_blob_is_deleted_before_its_last_part_is_sent() {
        let dir = tempfile::tempdir().unwrap();
        let stores = BlobStores::new(dir.path().to_owned(), |_, _| Ok(()));
        let key = store(&stores, b"layer");
        fs::write(stores.path(&key).unwrap(), "other").unwrap();

        let chunk = stores.read(&key, 0, 0).unwrap().next_chunk(&stores);
        assert!(matches!(chunk, Err(BlobError::Damaged)));
        assert_eq!(stores.list(START).unwrap(), []);
    }

    #[test]
    fn unreadable_blob_is_missing_until_it_is_replaced() {
        let dir = tempfile::tempdir().unwrap();
        let stores = BlobStores::new(dir.path().to_owned(), |_, _| Ok(()));
        let key = store(&stores, b"layer");

        // A directory can be opened, but not read.
        let path = stores.path(&key).unwrap();
        fs::remove_file(&path).unwrap();
        std::os::unix::fs::symlink(dir.path(), &path).unwrap();

        stores.read(&key, 0, 0).unwrap().next_chunk(&stores).unwrap_err();
        assert_eq!(stores.list(START).unwrap(), []);
        stores.touch(&key, START).unwrap_err();

        store(&stores, b"layer");
        assert_eq!(stores.list(START).unwrap().len(), 1);
        assert_eq!(stores.touch(&key, START).unwrap(), 5);
    }

    #[test]
    fn reader_of_a_damaged_blob_keeps_its_replacement() {
        let dir = tempfile::tempdir().unwrap();
        let stores = BlobStores::new(dir.path().to_owned(), |_, _| Ok(()));
        let key = store(&stores, b"layer");
        fs::write(stores.path(&key).unwrap(), "other").unwrap();

        let mut reader = stores.read(&key, 0, 0).unwrap();
        store(&stores, b"layer");
        assert!(matches!(reader.next_chunk(&stores), Err(BlobError::Damaged)));
        assert_eq!(fs::read(stores.path(&key).unwrap()).unwrap(), b"layer");
    }
}
