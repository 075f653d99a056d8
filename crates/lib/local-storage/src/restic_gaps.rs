//! Preserves what the restic 0.14 of Debian 12 loses: holes, and the targets of symlinks that are not UTF-8.

use std::ffi::{OsStr, OsString};
use std::fs::{self, File, FileTimes};
use std::io::{self, Read as _};
use std::os::unix::ffi::{OsStrExt as _, OsStringExt as _};
use std::os::unix::fs::FileExt as _;
use std::path::{Path, PathBuf};

use daemon::file_tree;
use rustix::fs::{AtFlags, FallocateFlags, FileType, Gid, Mode, OFlags, ResolveFlags, Uid};
use rustix::io::Errno;
use walkdir::WalkDir;

use crate::error::Result;
use crate::host::if_exists;

/// A run of zeros becomes a hole in pieces of this size.
const HOLE_BYTES: usize = 256 << 10;

/// The symlinks of a volume whose targets are not UTF-8, as their relative paths and their targets.
///
/// A backup that has any gets a file beside the volume, in which each path and each target ends with a NUL.
#[derive(Debug, Default, PartialEq, Eq)]
pub(crate) struct RawLinks(Vec<(PathBuf, OsString)>);

impl RawLinks {
    pub(crate) const FILE_NAME: &str = "raw-links";

    /// Searches `root`, or only its `entries`. restic reports what cannot be read.
    pub(crate) fn find(root: &Path, entries: Option<&[PathBuf]>) -> Self {
        let whole = [PathBuf::new()];
        let trees = entries.unwrap_or(&whole).iter().map(|entry| root.join(entry));
        let files = trees.flat_map(|tree| WalkDir::new(tree).follow_root_links(entries.is_none()));

        let links =
            files.flatten().filter(|file| file.file_type().is_symlink()).filter_map(|link| {
                let target = link.path().read_link().ok()?.into_os_string();
                let path = link.path().strip_prefix(root).ok()?;
                target.to_str().is_none().then(|| (path.to_owned(), target))
            });
        Self(links.collect())
    }

    pub(crate) fn is_empty(&self) -> bool {
        self.0.is_empty()
    }

    /// Writes the file to `dir`, unless there are no such links.
    pub(crate) fn save(&self, dir: &Path) -> io::Result<()> {
        if self.is_empty() {
            return Ok(());
        }

        let fields = self.0.iter().flat_map(|(path, target)| [path.as_os_str(), target]);
        let bytes =
            Vec::from_iter(fields.flat_map(|field| field.as_bytes().iter().copied().chain([0])));
        fs::write(dir.join(Self::FILE_NAME), bytes)
    }

    pub(crate) fn load(dir: &File) -> io::Result<Self> {
        let flags = OFlags::RDONLY | OFlags::NOFOLLOW | OFlags::NONBLOCK | OFlags::CLOEXEC;
        let opened = rustix::fs::openat(dir, Self::FILE_NAME, flags, Mode::empty());
        let mut bytes = Vec::new();
        if let Some(file) = if_exists(opened.map_err(io::Error::from))? {
            File::from(file).read_to_end(&mut bytes)?;
        }

        let fields = Vec::from_iter(bytes.split(|byte| *byte == 0).map(OsStr::from_bytes));
        let (pairs, _) = fields.as_chunks();
        Ok(Self(pairs.iter().map(|[path, target]| (path.into(), target.into())).collect()))
    }

    /// Replaces the links below `root` that restic has restored with another target.
    pub(crate) fn restore(&self, root: &Path) -> Result<()> {
        let root = File::open(root)?;
        for (path, target) in &self.0 {
            let (Some(parent), Some(name)) = (path.parent(), path.file_name()) else { continue };
            match replace_link(&root, &Path::new(".").join(parent), name, target) {
                // A live backup may have found a link that was gone when restic came.
                Ok(()) | Err(Errno::NOENT | Errno::NOTDIR | Errno::INVAL | Errno::LOOP) => {}
                Err(errno) => return Err(errno.into()),
            }
        }
        Ok(())
    }
}

fn replace_link(root: &File, parent: &Path, name: &OsStr, target: &OsStr) -> Result<(), Errno> {
    let flags = OFlags::RDONLY | OFlags::DIRECTORY | OFlags::CLOEXEC;
    let resolve = ResolveFlags::BENEATH | ResolveFlags::NO_SYMLINKS;
    let dir = rustix::fs::openat2(root, parent, flags, Mode::empty(), resolve)?;
    let restored = rustix::fs::readlinkat(&dir, name, Vec::new())?;
    if OsString::from_vec(restored.into_bytes()) == target {
        return Ok(());
    }

    let own = AtFlags::SYMLINK_NOFOLLOW;
    let dir_stat = rustix::fs::statat(&dir, ".", own)?;
    let link_stat = rustix::fs::statat(&dir, name, own)?;

    rustix::fs::unlinkat(&dir, name, AtFlags::empty())?;
    rustix::fs::symlinkat(target, &dir, name)?;
    let owner = Uid::from_raw(link_stat.st_uid);
    rustix::fs::chownat(&dir, name, Some(owner), Some(Gid::from_raw(link_stat.st_gid)), own)?;
    rustix::fs::utimensat(&dir, name, &times_of(&link_stat), own)?;
    rustix::fs::futimens(&dir, &times_of(&dir_stat))
}

fn times_of(stat: &rustix::fs::Stat) -> rustix::fs::Timestamps {
    let time = |tv_sec, nanos: u64| rustix::fs::Timespec { tv_sec, tv_nsec: nanos.cast_signed() };
    rustix::fs::Timestamps {
        last_access: time(stat.st_atime, stat.st_atime_nsec),
        last_modification: time(stat.st_mtime, stat.st_mtime_nsec),
    }
}

/// Frees the runs of zeros in the files below `root`, as `restic restore --sparse` does.
pub(crate) fn punch_holes(root: &Path) -> io::Result<()> {
    let zeros = vec![0; HOLE_BYTES];
    let mut buffer = vec![0; HOLE_BYTES];

    file_tree::walk(root, |entry| {
        let length = entry.stat.st_size.cast_unsigned();
        if entry.file_type() != FileType::RegularFile || length < HOLE_BYTES as u64 {
            return Ok(());
        }

        let flags = OFlags::RDWR | OFlags::NOFOLLOW | OFlags::CLOEXEC;
        let file = File::from(rustix::fs::openat(entry.parent, entry.name, flags, Mode::empty())?);
        // A change would remove the file's capabilities.
        if rustix::fs::fgetxattr(&file, c"security.capability", &mut buffer[..]).is_ok() {
            return Ok(());
        }

        let modified = file.metadata()?.modified()?;
        for offset in (0..=length - HOLE_BYTES as u64).step_by(HOLE_BYTES) {
            file.read_exact_at(&mut buffer, offset)?;
            if buffer == zeros {
                let flags = FallocateFlags::PUNCH_HOLE | FallocateFlags::KEEP_SIZE;
                match rustix::fs::fallocate(&file, flags, offset, HOLE_BYTES as u64) {
                    Err(Errno::OPNOTSUPP) => break,
                    result => result?,
                }
            }
        }
        file.set_times(FileTimes::new().set_modified(modified))
    })
}

#[cfg(test)]
mod tests {
    use std::os::unix::fs::{MetadataExt as _, symlink};
    use std::time::SystemTime;

    use super::*;

    #[test]
    fn link_gets_back_a_target_that_is_not_utf8() {
        let [saved, restored, top] = [(); 3].map(|()| tempfile::tempdir().unwrap());
        let latin1 = OsStr::from_bytes(b"caf\xe9");
        for (dir, target) in [(&saved, latin1), (&restored, "caf\u{fffd}".as_ref())] {
            fs::create_dir(dir.path().join("menus")).unwrap();
            symlink(target, dir.path().join("menus/today")).unwrap();
            symlink("menus", dir.path().join("plain")).unwrap();
        }

        let found = RawLinks::find(saved.path(), None);
        assert_eq!(found.0.len(), 1);
        found.save(top.path()).unwrap();
        RawLinks::load(&File::open(&top).unwrap()).unwrap().restore(restored.path()).unwrap();
        assert_eq!(restored.path().join("menus/today").read_link().unwrap(), latin1);
    }

    #[test]
    fn zeros_become_holes_without_any_other_change() {
        let dir = tempfile::tempdir().unwrap();
        let path = dir.path().join("table");
        let contents = [vec![1; 10], vec![0; 8 << 20], vec![2; 10]].concat();
        fs::write(&path, &contents).unwrap();
        File::open(&path).unwrap().set_modified(SystemTime::UNIX_EPOCH).unwrap();

        punch_holes(dir.path()).unwrap();
        let metadata = path.metadata().unwrap();
        assert!(metadata.blocks() * 512 < 1 << 20, "{metadata:?}");
        assert_eq!(metadata.mtime(), 0);
        assert!(fs::read(&path).unwrap() == contents);
    }
}
