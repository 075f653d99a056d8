//! Creates the files of a stream below a directory.

use std::collections::btree_map::{BTreeMap, Entry};
use std::fs::{File, Permissions};
use std::io::{self, ErrorKind, Seek as _, Write as _};
use std::os::unix::fs::{MetadataExt as _, PermissionsExt as _, fchown};
use std::path::{Component, Path, PathBuf};

use bytes::Bytes;
use rustix::fs::{AtFlags, CWD, Gid, Mode, OFlags, Uid};
use rustix::io::Errno;
use wire::apiserver::file_chunk::Chunk;
use wire::apiserver::file_entry::Kind;
use wire::apiserver::{FileChunk, FileEntry};

use crate::file_system::{
    FileStatus, is_kernel_interface, open_directory, open_regular, status, sync_file_system,
    timestamps,
};
use crate::{MAX_DEPTH, path_of, with_path};

const MAX_PATH_BYTES: usize = 4096;

/// The skipped paths must fit into a gRPC message of 4 MiB, in which each takes a few more bytes.
const MAX_SKIPPED_BYTES: usize = 3 << 20;
const BYTES_PER_SKIPPED_PATH: usize = 8;

/// Who owns the received files.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Owners {
    /// The user and group of their entries.
    Preserve,
    /// The user of this process. The setuid and setgid bits are dropped.
    Ignore,
}

/// Fails if so many bytes must not be written into a directory.
pub type SpaceCheck = Box<dyn Fn(&File, u64) -> io::Result<()> + Send + Sync>;

/// Writes a stream of entries. If it is dropped early, the complete files stay and the incomplete
/// one is deleted.
pub struct Receiver {
    root: PathBuf,
    owners: Owners,
    check_space: SpaceCheck,
    /// The data that the last entry still lacks. Without an `incoming` file, it is discarded.
    remaining_bytes: u64,
    incoming: Option<IncomingFile>,
    /// The directories around the last entry. They get their mode and time after their contents.
    unfinished_directories: Vec<UnfinishedDirectory>,
    /// A directory of each file system that was written, by device number.
    file_systems: BTreeMap<u64, File>,
    skipped: Vec<Bytes>,
    skipped_bytes: usize,
}

struct IncomingFile {
    entry: FileEntry,
    file: File,
    temporary: TemporaryName,
}

struct UnfinishedDirectory {
    entry: FileEntry,
    directory: File,
}

/// A random name in a directory. Dropping it deletes the file that has the name.
struct TemporaryName {
    parent: File,
    name: String,
}

impl TemporaryName {
    fn new(parent: File) -> Self {
        Self { parent, name: format!(".ironclad-{:016x}", rand::random::<u64>()) }
    }

    fn rename_to(&self, name: &Path) -> rustix::io::Result<()> {
        rustix::fs::renameat(&self.parent, &self.name, &self.parent, name)
    }
}

impl Drop for TemporaryName {
    fn drop(&mut self) {
        // This fails after a rename.
        rustix::fs::unlinkat(&self.parent, &self.name, AtFlags::empty()).ok();
    }
}

impl Receiver {
    /// Creates a receiver for an existing directory. Links are followed in `root`, but not below it.
    #[must_use]
    pub fn new(root: &Path, owners: Owners) -> Self {
        Self {
            root: root.join("."),
            owners,
            check_space: Box::new(|_, _| Ok(())),
            remaining_bytes: 0,
            incoming: None,
            unfinished_directories: Vec::new(),
            file_systems: BTreeMap::new(),
            skipped: Vec::new(),
            skipped_bytes: 0,
        }
    }

    /// Sets a check that runs before each write.
    #[must_use]
    pub fn with_space_check(self, check_space: SpaceCheck) -> Self {
        Self { check_space, ..self }
    }

    /// Processes the next chunk.
    ///
    /// # Errors
    ///
    /// Fails if the stream is malformed, if a path leaves the root or leads through a link, if a
    /// directory and a file would replace one another, and if writing fails.
    pub fn receive(&mut self, chunk: FileChunk) -> io::Result<()> {
        match chunk.chunk {
            Some(Chunk::Entry(entry)) => {
                self.check_file_is_complete()?;
                validate(&entry)?;
                self.begin(&entry).map_err(|error| with_path(path_of(&entry), error))?;
            }
            Some(Chunk::Data(data)) => self.append(&data)?,
            None => return Err(malformed("a chunk is empty")),
        }

        if self.remaining_bytes == 0
            && let Some(incoming) = self.incoming.take()
        {
            self.commit(&incoming).map_err(|error| with_path(path_of(&incoming.entry), error))?;
        }
        Ok(())
    }

    /// Makes all files durable, and returns the conditional files and links that were not written.
    ///
    /// # Errors
    ///
    /// Fails if the last file is incomplete, and if writing fails.
    pub fn finish(mut self) -> io::Result<Vec<Bytes>> {
        self.check_file_is_complete()?;
        self.finish_directories_outside(Path::new(""))?;

        self.file_systems.values().try_for_each(sync_file_system)?;
        Ok(self.skipped)
    }

    fn check_file_is_complete(&self) -> io::Result<()> {
        if self.remaining_bytes > 0 {
            return Err(malformed("a file has less data than its entry says"));
        }
        Ok(())
    }

    fn begin(&mut self, entry: &FileEntry) -> io::Result<()> {
        self.finish_directories_outside(path_of(entry))?;
        if entry.kind() == Kind::File {
            self.remaining_bytes = entry.stamp.unwrap_or_default().size_bytes;
        }

        let parent = match self.open_parent(path_of(entry)) {
            Err(error) if entry.is_conditional && error.kind() == ErrorKind::NotADirectory => {
                return self.skip(entry);
            }
            parent => parent?,
        };
        let existing = status(&parent, file_name(entry))?;
        if !should_write(entry, existing.as_ref())? {
            return self.skip(entry);
        }

        (self.check_space)(&parent, self.remaining_bytes)?;
        if let Entry::Vacant(file_system) = self.file_systems.entry(parent.metadata()?.dev()) {
            file_system.insert(parent.try_clone()?);
        }

        match entry.kind() {
            Kind::Directory => self.begin_directory(&parent, entry, existing.as_ref()),
            Kind::Symlink => self.create_link(parent, entry),
            Kind::File => self.begin_file(parent, entry),
        }
    }

    /// Opens the directory that contains `path`, and creates it if necessary.
    fn open_parent(&self, path: &Path) -> io::Result<File> {
        let mut directory = open_for_writing(CWD, &self.root)?;

        for name in path.parent().into_iter().flatten().map(Path::new) {
            directory = match open_for_writing(&directory, name) {
                Err(error) if error.kind() == ErrorKind::NotFound => {
                    (self.check_space)(&directory, 0)?;
                    let created = ensure_directory(&directory, name)?;
                    created.set_permissions(Permissions::from_mode(0o755))?;
                    created
                }
                opened => opened?,
            };
        }
        Ok(directory)
    }

    fn skip(&mut self, entry: &FileEntry) -> io::Result<()> {
        if entry.kind() == Kind::Directory {
            return Ok(());
        }

        self.skipped_bytes += entry.path.len() + BYTES_PER_SKIPPED_PATH;
        if self.skipped_bytes > MAX_SKIPPED_BYTES {
            return Err(io::Error::other("too many files have changed at the destination"));
        }

        // A clone would keep the buffer of the whole message alive.
        self.skipped.push(Bytes::copy_from_slice(&entry.path));
        Ok(())
    }

    fn begin_directory(
        &mut self,
        parent: &File,
        entry: &FileEntry,
        existing: Option<&FileStatus>,
    ) -> io::Result<()> {
        if existing.is_some_and(|existing| existing.kind != Some(Kind::Directory)) {
            rustix::fs::unlinkat(parent, file_name(entry), AtFlags::empty())?;
        }
        let directory = ensure_directory(parent, file_name(entry))?;

        // The directory must be writable for now, and usable even if the stream breaks.
        self.set_attributes(&directory, &FileEntry { mode: entry.mode | 0o700, ..entry.clone() })?;

        let path = Bytes::copy_from_slice(&entry.path);
        let entry = FileEntry { path, link_target: Bytes::new(), ..*entry };
        self.unfinished_directories.push(UnfinishedDirectory { entry, directory });
        Ok(())
    }

    fn finish_directories_outside(&mut self, path: &Path) -> io::Result<()> {
        let is_outside = |unfinished: &mut UnfinishedDirectory| {
            path.parent().is_none_or(|parent| !parent.starts_with(path_of(&unfinished.entry)))
        };

        while let Some(unfinished) = self.unfinished_directories.pop_if(is_outside) {
            self.set_attributes(&unfinished.directory, &unfinished.entry)?;
        }
        Ok(())
    }

    fn create_link(&self, parent: File, entry: &FileEntry) -> io::Result<()> {
        let temporary = TemporaryName::new(parent);
        let TemporaryName { parent, name } = &temporary;
        rustix::fs::symlinkat(&entry.link_target[..], parent, name)?;

        if self.owners == Owners::Preserve {
            let owner = Some(Uid::from_raw(entry.uid));
            let group = Some(Gid::from_raw(entry.gid));
            rustix::fs::chownat(parent, name, owner, group, AtFlags::SYMLINK_NOFOLLOW)?;
        }
        if let Some(times) = timestamps(entry) {
            rustix::fs::utimensat(parent, name, &times, AtFlags::SYMLINK_NOFOLLOW)?;
        }

        Ok(temporary.rename_to(file_name(entry))?)
    }

    fn begin_file(&mut self, parent: File, entry: &FileEntry) -> io::Result<()> {
        let temporary = TemporaryName::new(parent);
        let flags = OFlags::RDWR | OFlags::CREATE | OFlags::EXCL | OFlags::CLOEXEC;
        let mode = Mode::RUSR | Mode::WUSR;
        let file = rustix::fs::openat(&temporary.parent, &temporary.name, flags, mode)?.into();

        self.incoming = Some(IncomingFile { entry: entry.clone(), file, temporary });
        Ok(())
    }

    fn append(&mut self, data: &[u8]) -> io::Result<()> {
        let length = data.len() as u64;
        if length > self.remaining_bytes {
            return Err(malformed("a file has more data than its entry says"));
        }

        if let Some(IncomingFile { entry, file, temporary }) = &mut self.incoming {
            (self.check_space)(&temporary.parent, length)
                .and_then(|()| file.write_all(data))
                .map_err(|error| with_path(path_of(entry), error))?;
        }
        self.remaining_bytes -= length;
        Ok(())
    }

    /// Gives a complete file its name.
    fn commit(&mut self, incoming: &IncomingFile) -> io::Result<()> {
        let IncomingFile { entry, file, temporary } = incoming;
        let name = file_name(entry);
        self.set_attributes(file, entry)?;

        // A crash must not leave an empty file in place of the old one.
        if status(&temporary.parent, name)?.is_some() {
            file.sync_all()?;
        }

        // The old file may have changed while the data arrived.
        if !should_write(entry, status(&temporary.parent, name)?.as_ref())? {
            return self.skip(entry);
        }

        match temporary.rename_to(name) {
            Err(Errno::BUSY) if entry.is_conditional => self.skip(entry),
            Err(Errno::BUSY) => self.overwrite_mounted_file(incoming),
            result => Ok(result?),
        }
    }

    fn overwrite_mounted_file(&self, incoming: &IncomingFile) -> io::Result<()> {
        let IncomingFile { entry, file, temporary } = incoming;
        let mut target = open_regular(&temporary.parent, file_name(entry), OFlags::WRONLY)?;
        let size_bytes = entry.stamp.unwrap_or_default().size_bytes;
        (self.check_space)(&target, size_bytes)?;

        let mut source = file;
        source.rewind()?;
        io::copy(&mut io::Read::take(source, size_bytes), &mut target)?;
        target.set_len(size_bytes)?;

        self.set_attributes(&target, entry)?;
        target.sync_all()
    }

    fn set_attributes(&self, file: &File, entry: &FileEntry) -> io::Result<()> {
        // Changing the owner clears the setuid bit, so it comes first.
        let mode = match self.owners {
            Owners::Preserve => {
                fchown(file, Some(entry.uid), Some(entry.gid))?;
                entry.mode & 0o7777
            }
            Owners::Ignore => entry.mode & 0o1777,
        };
        file.set_permissions(Permissions::from_mode(mode))?;

        if let Some(times) = timestamps(entry) {
            rustix::fs::futimens(file, &times)?;
        }
        Ok(())
    }
}

fn malformed(reason: &str) -> io::Error {
    io::Error::new(ErrorKind::InvalidData, reason)
}

fn validate(entry: &FileEntry) -> io::Result<()> {
    let path = path_of(entry);
    if entry.path.len() > MAX_PATH_BYTES || path.iter().count() > MAX_DEPTH {
        return Err(malformed("a path is too long"));
    }
    if !path.components().all(|part| matches!(part, Component::Normal(_) | Component::CurDir)) {
        return Err(with_path(path, malformed("the path leaves the destination")));
    }
    if Kind::try_from(entry.kind).is_err() || entry.uid == u32::MAX || entry.gid == u32::MAX {
        return Err(with_path(path, malformed("the type or owner is invalid")));
    }
    Ok(())
}

/// Returns an entry's name in its parent. The root counts as `.` in itself.
fn file_name(entry: &FileEntry) -> &Path {
    path_of(entry).file_name().map_or(Path::new("."), Path::new)
}

/// Decides whether an entry is written or skipped, given what has its name now.
fn should_write(entry: &FileEntry, existing: Option<&FileStatus>) -> io::Result<bool> {
    let Some(existing) = existing else { return Ok(true) };
    let is_directory = existing.kind == Some(Kind::Directory);

    if entry.is_conditional {
        return Ok(!is_directory && entry.replaces == Some(existing.stamp));
    }
    match entry.kind() {
        Kind::Directory if !is_directory => Err(ErrorKind::NotADirectory.into()),
        Kind::File | Kind::Symlink if is_directory => Err(ErrorKind::IsADirectory.into()),
        _ => Ok(true),
    }
}

fn open_for_writing(parent: impl std::os::fd::AsFd, name: &Path) -> io::Result<File> {
    let directory = open_directory(parent, name)?;
    if is_kernel_interface(&directory)? {
        return Err(ErrorKind::ReadOnlyFilesystem.into());
    }
    Ok(directory)
}

fn ensure_directory(parent: &File, name: &Path) -> io::Result<File> {
    match rustix::fs::mkdirat(parent, name, Mode::RWXU) {
        Ok(()) | Err(Errno::EXIST) => open_for_writing(parent, name),
        Err(error) => Err(error.into()),
    }
}
