//! Lists a directory tree and turns its files into chunks.

use std::ffi::OsStr;
use std::fs::File;
use std::io::{self, ErrorKind, Read as _};
use std::os::fd::BorrowedFd;
use std::os::unix::ffi::{OsStrExt as _, OsStringExt as _};
use std::os::unix::fs::MetadataExt as _;
use std::path::{Path, PathBuf};

use bytes::Bytes;
use rustix::fs::{CWD, Dir, OFlags};
use wire::apiserver::file_chunk::Chunk;
use wire::apiserver::file_entry::Kind;
use wire::apiserver::{FileChunk, FileEntry};

use crate::file_system::{is_kernel_interface, open_directory, open_regular, status};
use crate::{MAX_DEPTH, path_of, with_path};

const CHUNK_BYTES: u64 = 128 << 10;

/// Whether a walk enters other file systems. It never enters the likes of /proc and /sys.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Mounts {
    /// Their files are listed.
    Enter,
    /// They appear as empty directories.
    Skip,
}

/// A file, directory or link that [`walk`] has reached.
#[derive(Debug)]
pub struct FoundFile<'a> {
    /// Its path is relative to the root of the walk.
    pub entry: FileEntry,
    parent: BorrowedFd<'a>,
    name: &'a Path,
}

impl FoundFile<'_> {
    /// Emits the entry and its data.
    ///
    /// # Errors
    ///
    /// The same as [`send`].
    pub fn send(self, emit: &mut dyn FnMut(FileChunk) -> io::Result<()>) -> io::Result<()> {
        let Self { entry, parent, name } = self;
        if entry.kind() != Kind::File {
            return emit(FileChunk { chunk: Some(Chunk::Entry(entry)) });
        }

        let path = path_of(&entry).to_owned();
        let mut file =
            open_regular(parent, name, OFlags::RDONLY).map_err(|error| with_path(&path, error))?;
        let mut remaining_bytes = entry.stamp.unwrap_or_default().size_bytes;
        emit(FileChunk { chunk: Some(Chunk::Entry(entry)) })?;

        while remaining_bytes > 0 {
            let mut data = vec![0; remaining_bytes.min(CHUNK_BYTES) as usize];
            let length = file.read(&mut data).map_err(|error| with_path(&path, error))?;
            if length == 0 {
                return Err(with_path(&path, io::Error::other("it shrank while it was read")));
            }

            data.truncate(length);
            remaining_bytes -= length as u64;
            emit(FileChunk { chunk: Some(Chunk::Data(data.into())) })?;
        }
        Ok(())
    }
}

/// Returns the entries that [`walk`] finds, sorted by path.
///
/// # Errors
///
/// The same as [`walk`].
pub fn list(root: &Path) -> io::Result<Vec<FileEntry>> {
    let mut entries = Vec::new();
    walk(root, Mounts::Enter, &mut |found| {
        entries.push(found.entry);
        Ok(())
    })?;

    entries.sort_by(|left, right| path_of(left).cmp(path_of(right)));
    Ok(entries)
}

/// Emits an entry of `root`, moved below `prefix`, and then as much data as its stamp says.
///
/// # Errors
///
/// `NotFound`, before anything is emitted, if the file has vanished. Also fails if the file is no
/// longer a regular one or has shrunk, and if `emit` fails.
pub fn send(
    root: &Path,
    entry: FileEntry,
    prefix: &Path,
    emit: &mut dyn FnMut(FileChunk) -> io::Result<()>,
) -> io::Result<()> {
    let source = join(root, path_of(&entry));
    let path = join(prefix, path_of(&entry)).into_os_string().into_vec().into();

    FoundFile { entry: FileEntry { path, ..entry }, parent: CWD, name: &source }.send(emit)
}

/// Like `Path::join`, but an empty path adds no slash.
fn join(base: &Path, path: &Path) -> PathBuf {
    if path.as_os_str().is_empty() { base.to_owned() } else { base.join(path) }
}

/// Visits `root`, with an empty path, and then all that is below it, parents first. It follows no
/// links, and skips sockets, devices, FIFOs and files that vanish.
///
/// # Errors
///
/// `NotFound` if `root` does not exist. Also fails if a directory is unreadable or nested too
/// deeply, and if `visit` fails.
pub fn walk(
    root: &Path,
    mounts: Mounts,
    visit: &mut dyn FnMut(FoundFile<'_>) -> io::Result<()>,
) -> io::Result<()> {
    let root_device = root.symlink_metadata()?.dev();
    Walker { mounts, root_device, visit }.visit_tree(CWD, root, Path::new(""))
}

struct Walker<'a> {
    mounts: Mounts,
    root_device: u64,
    visit: &'a mut dyn FnMut(FoundFile<'_>) -> io::Result<()>,
}

impl Walker<'_> {
    fn visit_tree(&mut self, parent: BorrowedFd<'_>, name: &Path, path: &Path) -> io::Result<()> {
        let entry = describe(parent, name, path).map_err(|error| with_path(path, error))?;
        let Some(entry) = entry else { return Ok(()) };

        let kind = entry.kind();
        (self.visit)(FoundFile { entry, parent, name })?;
        if kind != Kind::Directory {
            return Ok(());
        }

        let directory = open_directory(parent, name).map_err(|error| with_path(path, error))?;
        let is_mount = directory.metadata()?.dev() != self.root_device;
        if is_kernel_interface(&directory)? || (is_mount && self.mounts == Mounts::Skip) {
            return Ok(());
        }
        self.visit_children(directory, path)
    }

    fn visit_children(&mut self, directory: File, path: &Path) -> io::Result<()> {
        if path.iter().count() >= MAX_DEPTH {
            return Err(with_path(path, io::Error::other("it is nested too deeply")));
        }

        let mut children = Dir::new(directory)?;
        while let Some(child) = children.read().transpose()? {
            let name = OsStr::from_bytes(child.file_name().to_bytes());
            if name == "." || name == ".." {
                continue;
            }

            match self.visit_tree(children.fd()?, Path::new(name), &path.join(name)) {
                Err(error) if error.kind() == ErrorKind::NotFound => {}
                result => result?,
            }
        }
        Ok(())
    }
}

fn describe(parent: BorrowedFd<'_>, name: &Path, path: &Path) -> io::Result<Option<FileEntry>> {
    let status = status(parent, name)?.ok_or(ErrorKind::NotFound)?;
    let Some(kind) = status.kind else { return Ok(None) };

    let link_target = match kind {
        Kind::Symlink => rustix::fs::readlinkat(parent, name, Vec::new())?.into_bytes().into(),
        Kind::File | Kind::Directory => Bytes::new(),
    };
    Ok(Some(FileEntry {
        path: Bytes::copy_from_slice(path.as_os_str().as_bytes()),
        kind: kind.into(),
        mode: status.mode,
        uid: status.uid,
        gid: status.gid,
        stamp: Some(status.stamp),
        link_target,
        ..FileEntry::default()
    }))
}
