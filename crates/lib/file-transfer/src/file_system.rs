//! The system calls that differ between Linux and macOS.

// The integer types of `stat` and `statfs` depend on the platform.
#![allow(clippy::unnecessary_cast)]

use std::fs::File;
use std::io;
use std::os::fd::AsFd;
use std::path::Path;

use rustix::fs::{AtFlags, FileType, Mode, OFlags, Timespec, Timestamps};
use wire::apiserver::file_entry::Kind;
use wire::apiserver::{FileEntry, FileStamp};

const NANOS_PER_SECOND: i64 = 1_000_000_000;

/// What `lstat` reports.
pub(crate) struct FileStatus {
    /// `None` for a socket, device or FIFO.
    pub(crate) kind: Option<Kind>,
    pub(crate) mode: u32,
    pub(crate) uid: u32,
    pub(crate) gid: u32,
    pub(crate) stamp: FileStamp,
}

/// Describes a file without following a link. Returns `None` if it does not exist.
pub(crate) fn status(parent: impl AsFd, name: &Path) -> io::Result<Option<FileStatus>> {
    let stat = match rustix::fs::statat(parent, name, AtFlags::SYMLINK_NOFOLLOW) {
        Err(rustix::io::Errno::NOENT) => return Ok(None),
        stat => stat?,
    };

    let kind = match FileType::from_raw_mode(stat.st_mode) {
        FileType::RegularFile => Some(Kind::File),
        FileType::Directory => Some(Kind::Directory),
        FileType::Symlink => Some(Kind::Symlink),
        _ => None,
    };
    let stamp = FileStamp {
        size_bytes: if kind == Some(Kind::Directory) { 0 } else { stat.st_size as u64 },
        modified_nanos: (stat.st_mtime as i64)
            .saturating_mul(NANOS_PER_SECOND)
            .saturating_add(stat.st_mtime_nsec as i64),
    };

    let mode = stat.st_mode as u32 & 0o7777;
    Ok(Some(FileStatus { kind, mode, uid: stat.st_uid, gid: stat.st_gid, stamp }))
}

/// Returns the times that an entry's file gets, if the entry has any.
pub(crate) fn timestamps(entry: &FileEntry) -> Option<Timestamps> {
    let nanos = entry.stamp?.modified_nanos;
    let time = Timespec {
        tv_sec: nanos.div_euclid(NANOS_PER_SECOND),
        tv_nsec: nanos.rem_euclid(NANOS_PER_SECOND) as _,
    };
    Some(Timestamps { last_access: time, last_modification: time })
}

/// Opens a directory. Fails with `NotADirectory` for anything else, including a link.
pub(crate) fn open_directory(parent: impl AsFd, name: &Path) -> io::Result<File> {
    let flags = OFlags::RDONLY | OFlags::DIRECTORY | OFlags::NOFOLLOW | OFlags::CLOEXEC;
    match rustix::fs::openat(parent, name, flags, Mode::empty()) {
        Err(rustix::io::Errno::LOOP) => Err(io::ErrorKind::NotADirectory.into()),
        directory => Ok(directory?.into()),
    }
}

fn check_regular(file: &File) -> io::Result<()> {
    if !file.metadata()?.is_file() || is_kernel_interface(file)? {
        return Err(io::Error::new(io::ErrorKind::InvalidInput, "not a regular file"));
    }
    Ok(())
}

/// Returns a path that leads to an open file, wherever that is now.
#[cfg(target_os = "linux")]
pub fn descriptor_path(file: &File) -> std::path::PathBuf {
    format!("/proc/self/fd/{}", std::os::fd::AsRawFd::as_raw_fd(file)).into()
}

/// Opens the file behind an `O_PATH` descriptor. The type is checked first, because merely opening
/// a device can have effects.
///
/// # Errors
///
/// `InvalidInput` if it is not a regular file, or belongs to a file system like /proc.
#[cfg(target_os = "linux")]
pub fn reopen_regular(handle: &File, access: OFlags) -> io::Result<File> {
    check_regular(handle)?;

    let flags = access | OFlags::NONBLOCK | OFlags::CLOEXEC;
    Ok(rustix::fs::open(descriptor_path(handle), flags, Mode::empty())?.into())
}

#[cfg(target_os = "linux")]
pub(crate) fn open_regular(parent: impl AsFd, name: &Path, access: OFlags) -> io::Result<File> {
    let flags = OFlags::PATH | OFlags::NOFOLLOW | OFlags::CLOEXEC;
    reopen_regular(&rustix::fs::openat(parent, name, flags, Mode::empty())?.into(), access)
}

#[cfg(not(target_os = "linux"))]
pub(crate) fn open_regular(parent: impl AsFd, name: &Path, access: OFlags) -> io::Result<File> {
    let flags = access | OFlags::NOFOLLOW | OFlags::NONBLOCK | OFlags::CLOEXEC;
    let file = rustix::fs::openat(parent, name, flags, Mode::empty())?.into();

    check_regular(&file)?;
    Ok(file)
}

/// Returns whether a file is on a file system whose files control the kernel and hold no data.
#[cfg(target_os = "linux")]
pub(crate) fn is_kernel_interface(file: &File) -> io::Result<bool> {
    /// From `linux/magic.h`.
    const MAGIC_NUMBERS: [u32; 10] = [
        0x9fa0,      // proc
        0x6265_6572, // sysfs
        0x0027_e0eb, // cgroup
        0x6367_7270, // cgroup2
        0x1cd1,      // devpts
        0x1980_0202, // mqueue
        0x6462_6720, // debugfs
        0x7472_6163, // tracefs
        0x7363_6673, // securityfs
        0xcafe_4a11, // bpf
    ];

    Ok(MAGIC_NUMBERS.contains(&(rustix::fs::fstatfs(file)?.f_type as u32)))
}

#[cfg(not(target_os = "linux"))]
pub(crate) fn is_kernel_interface(_file: &File) -> io::Result<bool> {
    Ok(false)
}

/// Writes the file system of a directory to disk.
///
/// # Errors
/// If an earlier write has failed.
#[cfg(target_os = "linux")]
pub fn sync_file_system(directory: &File) -> io::Result<()> {
    Ok(rustix::fs::syncfs(directory)?)
}

/// Writes all file systems to disk.
#[cfg(not(target_os = "linux"))]
pub fn sync_file_system(_directory: &File) -> io::Result<()> {
    rustix::fs::sync();
    Ok(())
}
