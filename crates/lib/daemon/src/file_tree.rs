//! Walks, measures and deletes directory trees that a pod has written.
//!
//! Such a tree can be deeper than a path is long, or than a recursive function can follow, and it can change during
//! the walk. So each step starts from a descriptor, follows no symlink, and stays on the file system of the root.

use std::collections::HashSet;
use std::ffi::{CStr, CString};
use std::io;
use std::os::fd::{AsFd as _, BorrowedFd, OwnedFd};
use std::os::unix::ffi::OsStrExt as _;
use std::path::Path;

use rustix::fs::{AtFlags, Dir, FileType, Mode, OFlags, Stat};
use rustix::io::Errno;

/// The directories above this depth stay open. A deeper one is reached again through `..`.
const MAX_OPEN_DEPTH: usize = 32;

/// The unit of `st_blocks`.
const BLOCK_BYTES: u64 = 512;

/// A file, directory or symlink of a tree.
#[derive(Debug)]
pub struct Entry<'a> {
    /// The directory that holds it.
    pub parent: BorrowedFd<'a>,
    /// Its name there.
    pub name: &'a CStr,
    /// Its status when it was listed.
    pub stat: &'a Stat,
}

impl Entry<'_> {
    /// Returns the entry's own type, and not that of a symlink's target.
    #[must_use]
    pub fn file_type(&self) -> FileType {
        FileType::from_raw_mode(self.stat.st_mode)
    }
}

/// A directory on the way from the root to the current one.
struct Level {
    name: CString,
    stat: Stat,
    /// The directory that holds this one, unless that is too deep to stay open.
    parent: Option<OwnedFd>,
    unvisited: Vec<CString>,
}

/// Calls `visit` for `root` and everything below it, with each directory after its contents. It leaves out what is
/// deleted meanwhile, and directories of other file systems.
///
/// # Errors
/// Returns the first error of `visit` or of the file system, such as `NotFound` for `root`.
pub fn walk(root: &Path, mut visit: impl FnMut(&Entry<'_>) -> io::Result<()>) -> io::Result<()> {
    walk_dyn(&std::path::absolute(root)?, &mut visit)
}

type Visitor<'a> = &'a mut dyn FnMut(&Entry<'_>) -> io::Result<()>;

fn walk_dyn(root: &Path, visit: Visitor<'_>) -> io::Result<()> {
    let (parent, name) = root.parent().zip(root.file_name()).ok_or(io::ErrorKind::InvalidInput)?;
    let name = CString::new(name.as_bytes())?;
    let mut current = OwnedFd::from(std::fs::File::open(parent)?);
    let root_stat = rustix::fs::statat(&current, &name, AtFlags::SYMLINK_NOFOLLOW)?;

    let entry = Entry { parent: current.as_fd(), name: &name, stat: &root_stat };
    if entry.file_type() != FileType::Directory {
        return visit(&entry);
    }

    let mut levels: Vec<Level> = Vec::new();
    let mut next = Some(name);
    loop {
        if let Some(name) = next {
            if let Some((dir, stat)) = open_dir(&current, &name)?
                && stat.st_dev == root_stat.st_dev
            {
                let unvisited = visit_files(&dir, visit)?;
                let parent = std::mem::replace(&mut current, dir);
                let parent = (levels.len() < MAX_OPEN_DEPTH).then_some(parent);
                levels.push(Level { name, stat, parent, unvisited });
            }
        } else if let Some(Level { name, stat, parent, .. }) = levels.pop() {
            current = match parent {
                Some(parent) => parent,
                None => reopen_parent(&current, levels.last())?,
            };
            visit(&Entry { parent: current.as_fd(), name: &name, stat: &stat })?;
        }

        let Some(level) = levels.last_mut() else { return Ok(()) };
        next = level.unvisited.pop();
    }
}

/// Returns `None` if `name` is no longer a directory.
fn open_dir(parent: &OwnedFd, name: &CStr) -> io::Result<Option<(OwnedFd, Stat)>> {
    let flags = OFlags::RDONLY | OFlags::DIRECTORY | OFlags::NOFOLLOW | OFlags::CLOEXEC;
    match rustix::fs::openat(parent, name, flags, Mode::empty()) {
        Ok(dir) => rustix::fs::fstat(&dir).map(|stat| Some((dir, stat))).map_err(Into::into),
        Err(Errno::NOENT | Errno::NOTDIR | Errno::LOOP) => Ok(None),
        Err(errno) => Err(errno.into()),
    }
}

/// Fails if `dir` has been moved, because its new parent may be outside the tree.
fn reopen_parent(dir: &OwnedFd, expected: Option<&Level>) -> io::Result<OwnedFd> {
    match (open_dir(dir, c"..")?, expected) {
        (Some((parent, stat)), Some(level))
            if (stat.st_dev, stat.st_ino) == (level.stat.st_dev, level.stat.st_ino) =>
        {
            Ok(parent)
        }
        _ => Err(io::Error::other("a directory was moved while it was being read")),
    }
}

/// Visits the entries of `dir` that are not directories, and returns the names of the others.
fn visit_files(dir: &OwnedFd, visit: Visitor<'_>) -> io::Result<Vec<CString>> {
    let mut subdirectories = Vec::new();
    for listed in Dir::read_from(dir)? {
        let listed = listed?;
        let name = listed.file_name();
        if name == c"." || name == c".." {
            continue;
        }

        let stat = match rustix::fs::statat(dir, name, AtFlags::SYMLINK_NOFOLLOW) {
            Err(Errno::NOENT) => continue,
            stat => stat?,
        };
        let entry = Entry { parent: dir.as_fd(), name, stat: &stat };
        if entry.file_type() == FileType::Directory {
            subdirectories.push(name.to_owned());
        } else {
            visit(&entry)?;
        }
    }
    Ok(subdirectories)
}

/// What a tree occupies on its disk.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub struct Usage {
    /// The size of its blocks, which leaves out holes.
    pub bytes: u64,
    /// The number of its files and directories.
    pub inodes: u64,
}

/// Measures a tree, like `du --one-file-system`. A file with several names counts once.
///
/// # Errors
/// See [`walk`].
pub fn usage(root: &Path) -> io::Result<Usage> {
    let mut usage = Usage::default();
    let mut linked_inodes = HashSet::new();

    walk(root, |entry| {
        let has_other_names = entry.stat.st_nlink > 1 && entry.file_type() != FileType::Directory;
        if !has_other_names || linked_inodes.insert(entry.stat.st_ino) {
            usage.bytes += u64::try_from(entry.stat.st_blocks).unwrap_or_default() * BLOCK_BYTES;
            usage.inodes += 1;
        }
        Ok(())
    })?;
    Ok(usage)
}

/// Deletes a tree if it exists, like `rm --recursive --force --one-file-system`.
///
/// # Errors
/// See [`walk`]. It also fails if another file system is mounted in the tree.
pub fn remove(root: &Path) -> io::Result<()> {
    let removed = walk(root, |entry| {
        let is_dir = entry.file_type() == FileType::Directory;
        let flags = if is_dir { AtFlags::REMOVEDIR } else { AtFlags::empty() };
        match rustix::fs::unlinkat(entry.parent, entry.name, flags) {
            Ok(()) | Err(Errno::NOENT) => Ok(()),
            Err(errno) => Err(errno.into()),
        }
    });

    match removed {
        Err(error) if error.kind() == io::ErrorKind::NotFound => Ok(()),
        result => result,
    }
}

#[cfg(test)]
mod tests {
    use std::fs;

    use super::*;

    #[test]
    fn tree_deeper_than_any_path_is_measured_and_deleted() {
        const DEPTH: u64 = 5000;
        let dir = tempfile::tempdir().unwrap();
        let mut current = OwnedFd::from(fs::File::open(&dir).unwrap());
        for _ in 0..DEPTH {
            rustix::fs::mkdirat(&current, c"level", Mode::RWXU).unwrap();
            current = open_dir(&current, c"level").unwrap().unwrap().0;
        }
        drop(current);

        let root = dir.path().join("level");
        assert_eq!(usage(&root).unwrap().inodes, DEPTH);
        remove(&root).unwrap();
        assert!(!root.exists());
        remove(&root).unwrap();
    }

    #[test]
    fn symlinks_are_not_followed_and_holes_and_further_names_are_free() {
        let dir = tempfile::tempdir().unwrap();
        let [tree, outside] = ["tree", "outside"].map(|name| dir.path().join(name));
        for dir in [&tree, &outside] {
            fs::create_dir(dir).unwrap();
            fs::write(dir.join("file"), vec![1; 1 << 20]).unwrap();
        }
        fs::hard_link(tree.join("file"), tree.join("alias")).unwrap();
        fs::File::create(tree.join("sparse")).unwrap().set_len(1 << 30).unwrap();
        std::os::unix::fs::symlink(&outside, tree.join("link")).unwrap();

        let Usage { bytes, inodes } = usage(&tree).unwrap();
        assert_eq!((bytes >> 20, inodes), (1, 4));

        remove(&tree).unwrap();
        assert!(outside.join("file").exists() && !tree.exists());
    }
}
