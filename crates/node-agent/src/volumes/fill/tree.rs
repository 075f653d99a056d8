//! Copies an image's files into a directory that a hostile pod may be changing.
//!
//! The destination is reached only through descriptors, and no symlink in it is followed. The copy in
//! `local_storage` makes the opposite assumption: it trusts the destination.

use std::collections::HashMap;
use std::ffi::OsStr;
use std::fs::{self, DirEntry, File, FileTimes};
use std::io;
use std::os::unix::fs::{FileTypeExt as _, MetadataExt as _, fchown, lchown, symlink};
use std::path::{Path, PathBuf};

use rustix::fs::{AtFlags, CWD, FileType, Mode, OFlags, ResolveFlags, XattrFlags};
use rustix::io::Errno;
use tokio_util::sync::CancellationToken;

use super::FillError;
use crate::volumes::subpath::proc_fd_path;

const MAX_DEPTH: usize = 128;
/// Bounds the memory for the paths of files that have several names.
const MAX_LINK_BYTES: usize = 64 << 20;
const LINK_OVERHEAD_BYTES: usize = 64;
/// The kernel's limit on an extended attribute, and on the list of their names.
const XATTR_BYTES: usize = 64 << 10;

/// The extended attributes that are copied. The others belong to the host, such as SELinux labels.
const XATTR_PREFIXES: [&[u8]; 3] = [b"user.", b"security.capability", b"system.posix_acl_"];

fn open_beneath(dir: &File, path: &OsStr, flags: OFlags) -> Result<File, Errno> {
    let flags = flags | OFlags::NOFOLLOW | OFlags::CLOEXEC;
    let resolve = ResolveFlags::BENEATH | ResolveFlags::NO_SYMLINKS | ResolveFlags::NO_XDEV;
    rustix::fs::openat2(dir, path, flags, Mode::empty(), resolve).map(File::from)
}

pub(super) fn open_dir(parent: &File, name: &OsStr) -> Result<File, Errno> {
    open_beneath(parent, name, OFlags::DIRECTORY)
}

pub(super) fn create_dir(parent: &File, name: &OsStr) -> Result<File, Errno> {
    rustix::fs::mkdirat(parent, name, Mode::RWXU)?;
    open_dir(parent, name)
}

/// Deletes an entry, if it exists. A deep tree would overflow the stack of `fs::remove_dir_all`.
pub(super) fn remove(parent: &File, name: &OsStr, depth: usize) -> Result<(), FillError> {
    match rustix::fs::unlinkat(parent, name, AtFlags::empty()) {
        Ok(()) | Err(Errno::NOENT) => return Ok(()),
        Err(Errno::ISDIR) if depth > MAX_DEPTH => return Err(FillError::TooComplex),
        Err(Errno::ISDIR) => {}
        Err(errno) => return Err(errno.into()),
    }

    let dir = open_dir(parent, name)?;
    for entry in fs::read_dir(proc_fd_path(&dir))? {
        remove(&dir, &entry?.file_name(), depth + 1)?;
    }
    Ok(rustix::fs::unlinkat(parent, name, AtFlags::REMOVEDIR)?)
}

/// Copies everything in `source`, which must not change, except for devices and sockets.
pub(super) fn copy_contents(
    source: &File,
    destination: &File,
    cancelled: &CancellationToken,
) -> Result<(), FillError> {
    let mut copy =
        ImageCopy { root: destination, cancelled, first_links: HashMap::new(), link_bytes: 0 };
    copy.copy_directory(source, destination, Path::new(""))
}

struct ImageCopy<'a> {
    root: &'a File,
    cancelled: &'a CancellationToken,
    /// The path in `root` of each file with several names, by its device and inode in the image.
    first_links: HashMap<(u64, u64), PathBuf>,
    link_bytes: usize,
}

impl ImageCopy<'_> {
    /// `path` is that of `copy` in `root`.
    fn copy_directory(&mut self, source: &File, copy: &File, path: &Path) -> Result<(), FillError> {
        if path.components().count() >= MAX_DEPTH {
            return Err(FillError::TooComplex);
        }

        for entry in fs::read_dir(proc_fd_path(source))? {
            let entry = entry?;
            self.copy_entry(&entry, copy, path.join(entry.file_name()))?;

            if self.cancelled.is_cancelled() {
                return Err(FillError::Cancelled);
            }
        }
        Ok(())
    }

    fn copy_entry(
        &mut self,
        entry: &DirEntry,
        parent: &File,
        path: PathBuf,
    ) -> Result<(), FillError> {
        let name = entry.file_name();
        let metadata = match entry.metadata() {
            // overlayfs can list the whiteout of a deleted file.
            Err(error) if error.kind() == io::ErrorKind::NotFound => return Ok(()),
            metadata => metadata?,
        };

        if metadata.is_file() && metadata.nlink() > 1 {
            let inode = (metadata.dev(), metadata.ino());
            if let Some(first) = self.first_links.get(&inode) {
                let first = open_beneath(self.root, first.as_os_str(), OFlags::PATH)?;
                rustix::fs::linkat(
                    CWD,
                    proc_fd_path(&first),
                    parent,
                    &name,
                    AtFlags::SYMLINK_FOLLOW,
                )?;
                return Ok(());
            }

            self.link_bytes += path.as_os_str().len() + LINK_OVERHEAD_BYTES;
            if self.link_bytes > MAX_LINK_BYTES {
                return Err(FillError::TooComplex);
            }
            self.first_links.insert(inode, path.clone());
        }

        let destination = proc_fd_path(parent).join(&name);
        match FileType::from_raw_mode(metadata.mode()) {
            FileType::Directory => {
                let source = File::open(entry.path())?;
                let copy = create_dir(parent, &name)?;
                self.copy_directory(&source, &copy, &path)?;
                copy_metadata(&source, &copy)?;
            }
            FileType::RegularFile => {
                let mut source = File::open(entry.path())?;
                let mut copy = File::create_new(destination)?;
                io::copy(&mut source, &mut copy)?;
                copy_metadata(&source, &copy)?;
            }
            FileType::Symlink => {
                symlink(fs::read_link(entry.path())?, &destination)?;
                lchown(destination, Some(metadata.uid()), Some(metadata.gid()))?;
            }
            FileType::Fifo => {
                rustix::fs::mknodat(parent, &name, FileType::Fifo, Mode::empty(), 0)?;
                lchown(destination, Some(metadata.uid()), Some(metadata.gid()))?;

                let copy = open_beneath(parent, &name, OFlags::PATH)?;
                if copy.metadata()?.file_type().is_fifo() {
                    fs::set_permissions(proc_fd_path(&copy), metadata.permissions())?;
                }
            }
            _ => {}
        }
        Ok(())
    }
}

/// The order matters: changing the owner clears the setuid bit and file capabilities.
pub(super) fn copy_metadata(source: &File, copy: &File) -> Result<(), FillError> {
    let metadata = source.metadata()?;
    fchown(copy, Some(metadata.uid()), Some(metadata.gid()))?;

    match copy_xattrs(source, copy) {
        Ok(()) | Err(Errno::OPNOTSUPP) => {}
        Err(errno) => return Err(errno.into()),
    }

    copy.set_permissions(metadata.permissions())?;
    Ok(copy.set_times(FileTimes::new().set_modified(metadata.modified()?))?)
}

fn copy_xattrs(source: &File, copy: &File) -> Result<(), Errno> {
    let mut names = vec![0_u8; XATTR_BYTES];
    let length = rustix::fs::flistxattr(source, &mut names[..])?;

    for name in names[..length].split(|byte| *byte == 0) {
        if XATTR_PREFIXES.iter().any(|prefix| name.starts_with(prefix)) {
            let mut value = vec![0_u8; XATTR_BYTES];
            let length = rustix::fs::fgetxattr(source, name, &mut value[..])?;
            rustix::fs::fsetxattr(copy, name, &value[..length], XattrFlags::empty())?;
        }
    }
    Ok(())
}
