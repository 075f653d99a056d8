//! Reads and sets everything about a file except its contents, for snapshots and backups.
//!
//! Calls go through `/proc/self/fd`, which also works for an `O_PATH` descriptor, and ends at a symlink itself.

use std::collections::BTreeMap;
use std::ffi::{CStr, CString};
use std::fs::File;
use std::os::fd::AsRawFd as _;
use std::os::unix::fs::MetadataExt as _;
use std::path::{Path, PathBuf};

use rustix::fs::{
    AtFlags, CWD, FileType, Gid, Mode, OFlags, Timespec, Timestamps, Uid, XattrFlags,
};
use rustix::io::Errno;
use serde::{Deserialize, Serialize};

use crate::error::Result;

/// The kernel's limit on an extended attribute, and on the list of their names.
pub(crate) const XATTR_BYTES: usize = 64 << 10;

/// The label depends on where a file is, and the runtime sets it again.
const SELINUX_LABEL: &CStr = c"security.selinux";

/// The attributes of a file of any type. Backups store them, so the field names are a format.
#[derive(Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct Attributes {
    /// `st_mode`, with the file's type.
    mode: u32,
    uid: u32,
    gid: u32,
    /// `st_rdev` of a device node.
    device: u64,
    accessed: FileTime,
    pub(crate) modified: FileTime,
    /// Empty unless the file is a symlink.
    pub(crate) target: CString,
    pub(crate) xattrs: Vec<Xattr>,
}

/// A time since the Unix epoch.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct FileTime {
    pub(crate) seconds: i64,
    nanos: i64,
}

/// An extended attribute.
#[derive(Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct Xattr {
    pub(crate) name: CString,
    value: Vec<u8>,
}

impl From<FileTime> for Timespec {
    fn from(time: FileTime) -> Self {
        Self { tv_sec: time.seconds, tv_nsec: time.nanos }
    }
}

impl Attributes {
    /// `buffer` must have [`XATTR_BYTES`].
    pub(crate) fn read(file: &File, buffer: &mut [u8]) -> Result<Self> {
        let metadata = file.metadata()?;
        let target = metadata.is_symlink().then(|| rustix::fs::readlinkat(file, "", Vec::new()));

        let path = fd_path(file);
        let mut values = BTreeMap::new();
        for name in xattr_names(&path, buffer)? {
            match rustix::fs::getxattr(&path, &name, &mut *buffer) {
                Ok(size) => drop(values.insert(name, buffer[..size].to_vec())),
                Err(Errno::NODATA) => {}
                Err(errno) => return Err(errno.into()),
            }
        }

        Ok(Self {
            mode: metadata.mode(),
            uid: metadata.uid(),
            gid: metadata.gid(),
            device: metadata.rdev(),
            accessed: FileTime { seconds: metadata.atime(), nanos: metadata.atime_nsec() },
            modified: FileTime { seconds: metadata.mtime(), nanos: metadata.mtime_nsec() },
            target: target.transpose()?.unwrap_or_default(),
            xattrs: values.into_iter().map(|(name, value)| Xattr { name, value }).collect(),
        })
    }

    pub(crate) fn file_type(&self) -> FileType {
        FileType::from_raw_mode(self.mode)
    }

    /// Returns whether these are all there is to the file: a symlink, socket, FIFO or device node.
    pub(crate) fn is_special(&self) -> bool {
        !matches!(self.file_type(), FileType::RegularFile | FileType::Directory)
    }

    /// Creates a special file at `path`, where nothing may exist.
    pub(crate) fn create(&self, path: &Path, buffer: &mut [u8]) -> Result<()> {
        match self.file_type() {
            FileType::Symlink => rustix::fs::symlink(&self.target, path)?,
            file_type => rustix::fs::mknodat(CWD, path, file_type, Mode::empty(), self.device)?,
        }

        let flags = OFlags::PATH | OFlags::NOFOLLOW | OFlags::CLOEXEC;
        self.apply(&rustix::fs::open(path, flags, Mode::empty())?.into(), buffer)
    }

    /// Gives them to a file of the same type.
    pub(crate) fn apply(&self, file: &File, buffer: &mut [u8]) -> Result<()> {
        // This is first, because it clears the setuid bit and file capabilities.
        let owner = Uid::from_raw_unchecked(self.uid);
        let group = Gid::from_raw_unchecked(self.gid);
        rustix::fs::chownat(file, "", Some(owner), Some(group), AtFlags::EMPTY_PATH)?;

        let path = fd_path(file);
        for name in xattr_names(&path, buffer)? {
            if !self.xattrs.iter().any(|wanted| wanted.name == name) {
                rustix::fs::removexattr(&path, name)?;
            }
        }
        for Xattr { name, value } in &self.xattrs {
            rustix::fs::setxattr(&path, name, value, XattrFlags::empty())?;
        }

        if self.file_type() != FileType::Symlink {
            rustix::fs::chmod(&path, Mode::from_raw_mode(self.mode))?;
        }
        let times = Timestamps {
            last_access: self.accessed.into(),
            last_modification: self.modified.into(),
        };
        Ok(rustix::fs::utimensat(CWD, path, &times, AtFlags::empty())?)
    }
}

fn xattr_names(file: &Path, buffer: &mut [u8]) -> Result<Vec<CString>> {
    let size = match rustix::fs::listxattr(file, &mut *buffer) {
        Err(Errno::OPNOTSUPP) => 0,
        result => result?,
    };

    let names = buffer[..size].split_inclusive(|byte| *byte == 0);
    let names = names.filter_map(|name| CStr::from_bytes_with_nul(name).ok());
    Ok(names.filter(|name| *name != SELINUX_LABEL).map(CStr::to_owned).collect())
}

/// Returns a path that leads to an open file, wherever it has moved.
pub(crate) fn fd_path(file: &File) -> PathBuf {
    format!("/proc/self/fd/{}", file.as_raw_fd()).into()
}
