//! The file system abstraction used by the WAL and snapshots. Tests substitute a fault-injecting
//! implementation.
//!
//! The interface is deliberately small, so that every operation has defined crash semantics. Data
//! survives a power failure only if its file was synced, and a file name only if its directory was
//! synced.

use std::fmt::Debug;
use std::fs::{File, OpenOptions};
use std::io::{self, Read, Write};
use std::ops::Range;
use std::os::unix::fs::{FileExt as _, OpenOptionsExt as _};
use std::path::{Path, PathBuf};

use crate::private_files;

/// A file system with explicit durability.
pub trait Disk: Clone + Debug + Send + Sync + 'static {
    /// An open file.
    type File: DiskFile;

    /// Creates or truncates a file and opens it for reading and writing.
    ///
    /// # Errors
    /// Returns the I/O error.
    fn create(&self, path: &Path) -> io::Result<Self::File>;

    /// Opens a file for reading.
    ///
    /// # Errors
    /// If the file does not exist or cannot be opened.
    fn open(&self, path: &Path) -> io::Result<Self::File>;

    /// Opens an existing file for reading and writing.
    ///
    /// # Errors
    /// If the file does not exist or cannot be opened.
    fn open_read_write(&self, path: &Path) -> io::Result<Self::File>;

    /// Renames a file atomically.
    ///
    /// # Errors
    /// Returns the I/O error.
    fn rename(&self, from: &Path, to: &Path) -> io::Result<()>;

    /// Removes a file.
    ///
    /// # Errors
    /// Returns the I/O error.
    fn remove(&self, path: &Path) -> io::Result<()>;

    /// Returns the entries of `dir` sorted by name, or an empty list if it does not exist.
    ///
    /// # Errors
    /// Returns any other I/O error.
    fn list(&self, dir: &Path) -> io::Result<Vec<PathBuf>>;

    /// Durably creates a directory and its missing parents.
    ///
    /// # Errors
    /// Returns the I/O error.
    fn create_dir(&self, dir: &Path) -> io::Result<()>;

    /// Syncs a directory, making its entries durable.
    ///
    /// # Errors
    /// Returns the I/O error.
    fn sync_dir(&self, dir: &Path) -> io::Result<()>;

    /// Returns the available space, in bytes, on the file system that contains `dir`.
    ///
    /// # Errors
    /// Returns the I/O error.
    fn free_bytes(&self, dir: &Path) -> io::Result<u64>;

    /// Reads a whole file.
    ///
    /// # Errors
    /// If the file does not exist or cannot be read.
    fn read(&self, path: &Path) -> io::Result<Vec<u8>> {
        let mut bytes = Vec::new();
        self.open(path)?.read_to_end(&mut bytes)?;
        Ok(bytes)
    }

    /// Atomically and durably replaces a small file. After a crash, it has either the old or the
    /// new contents.
    ///
    /// # Errors
    /// Returns the I/O error. The old file is intact unless the rename has happened.
    fn replace(&self, path: &Path, bytes: &[u8]) -> io::Result<()> {
        let temp_path = path.with_extension("unfinished");
        let mut file = self.create(&temp_path)?;
        file.write_all(bytes)?;
        file.sync()?;
        self.rename(&temp_path, path)?;

        path.parent().map_or(Ok(()), |dir| self.sync_dir(dir))
    }
}

/// An open file.
pub trait DiskFile: Read + Write + Debug + Send {
    /// Writes all of `bytes` at `offset`.
    ///
    /// # Errors
    /// Returns the I/O error. Some bytes may have been written.
    fn write_at(&self, bytes: &[u8], at: u64) -> io::Result<()>;

    /// Makes the file's contents durable. Its name is durable only after `Disk::sync_dir`.
    ///
    /// # Errors
    /// Returns the I/O error. The state of all writes since the last sync is then unknown.
    fn sync(&self) -> io::Result<()>;

    /// Asks the kernel to drop the file's clean pages from the page cache.
    fn drop_cached_pages(&self) {}

    /// Allocates disk space for `range` without changing the file's length, so that a write there succeeds on a
    /// full disk. A file system that cannot do that succeeds too.
    ///
    /// # Errors
    /// If the disk has too little space.
    fn reserve(&self, _range: Range<u64>) -> io::Result<()> {
        Ok(())
    }

    /// Frees what [`Self::reserve`] has allocated beyond the file's end.
    fn release_reserve(&self) {}
}

/// With fewer inodes, a file system counts as full.
const MIN_FREE_INODES: u64 = 32;

/// The host's file system. Files are created with mode 0600 and directories with mode 0700.
#[derive(Debug, Clone, Copy, Default)]
pub struct SystemDisk;

impl Disk for SystemDisk {
    type File = File;

    fn create(&self, path: &Path) -> io::Result<File> {
        let mut options = OpenOptions::new();
        options.read(true).write(true).create(true).truncate(true);
        options.mode(private_files::FILE_MODE).open(path)
    }

    fn open(&self, path: &Path) -> io::Result<File> {
        File::open(path)
    }

    fn open_read_write(&self, path: &Path) -> io::Result<File> {
        OpenOptions::new().read(true).write(true).open(path)
    }

    fn rename(&self, from: &Path, to: &Path) -> io::Result<()> {
        std::fs::rename(from, to)
    }

    fn remove(&self, path: &Path) -> io::Result<()> {
        std::fs::remove_file(path)
    }

    fn list(&self, dir: &Path) -> io::Result<Vec<PathBuf>> {
        let items = match std::fs::read_dir(dir) {
            Err(error) if error.kind() == io::ErrorKind::NotFound => return Ok(Vec::new()),
            items => items?,
        };

        let paths: io::Result<Vec<PathBuf>> = items.map(|item| Ok(item?.path())).collect();
        let mut paths = paths?;
        paths.sort();
        Ok(paths)
    }

    fn create_dir(&self, dir: &Path) -> io::Result<()> {
        if dir.is_dir() {
            return Ok(());
        }

        // Each new directory is an entry in its parent, which must be synced to be durable.
        let dir = std::path::absolute(dir)?;
        let missing: Vec<&Path> = dir.ancestors().take_while(|dir| !dir.is_dir()).collect();
        private_files::create_dir(&dir)?;
        missing.iter().filter_map(|dir| dir.parent()).try_for_each(|parent| self.sync_dir(parent))
    }

    fn sync_dir(&self, dir: &Path) -> io::Result<()> {
        File::open(dir)?.sync_all()
    }

    fn free_bytes(&self, dir: &Path) -> io::Result<u64> {
        let stats = rustix::fs::statvfs(dir)?;
        let lacks_inodes = stats.f_files > 0 && stats.f_favail < MIN_FREE_INODES;
        Ok(if lacks_inodes { 0 } else { stats.f_bavail * stats.f_frsize })
    }
}

impl DiskFile for File {
    fn write_at(&self, bytes: &[u8], offset: u64) -> io::Result<()> {
        self.write_all_at(bytes, offset)
    }

    fn sync(&self) -> io::Result<()> {
        self.sync_data()
    }

    fn drop_cached_pages(&self) {
        #[cfg(target_os = "linux")]
        let _only_advice = rustix::fs::fadvise(self, 0, None, rustix::fs::Advice::DontNeed);
    }

    #[cfg(target_os = "linux")]
    fn reserve(&self, range: Range<u64>) -> io::Result<()> {
        let flags = rustix::fs::FallocateFlags::KEEP_SIZE;
        match rustix::fs::fallocate(self, flags, range.start, range.end - range.start) {
            Err(error @ (rustix::io::Errno::NOSPC | rustix::io::Errno::DQUOT)) => Err(error.into()),
            _ => Ok(()),
        }
    }

    fn release_reserve(&self) {
        let _freed_with_the_file =
            self.metadata().and_then(|metadata| self.set_len(metadata.len()));
    }
}
