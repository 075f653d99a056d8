//! The supplement of a backup: the attributes of the files that restic would not give back as they were.
//!
//! It lies beside the volume in the backup, and only if the volume has such files. It is gzip, with one
//! [`Entry`] in JSON on each line.

use std::collections::HashMap;
use std::ffi::{CStr, CString, OsStr};
use std::fs::{self, File, FileTimes};
use std::io::{self, BufRead as _, BufReader, Read as _, Write as _};
use std::os::unix::ffi::OsStrExt as _;
use std::os::unix::fs::MetadataExt as _;
use std::path::{Path, PathBuf};

use flate2::Compression;
use flate2::read::GzDecoder;
use flate2::write::GzEncoder;
use rustix::fs::{FileType, Mode, OFlags, ResolveFlags};
use rustix::io::Errno;
use serde::{Deserialize, Serialize};
use walkdir::WalkDir;

use crate::attributes::{Attributes, XATTR_BYTES, fd_path};
use crate::error::{Error, Result};
use crate::host::if_exists;

pub(crate) const FILE_NAME: &str = "supplement.jsonl.gz";

/// The largest size of the file, which is in memory. It is enough for a million entries.
pub(crate) const MAX_BYTES: usize = 32 << 20;
const MAX_ENTRY_BYTES: usize = 16 << 20;

/// restic sets a time as 64 bits of nanoseconds, which last from 1678 to 2262.
const MAX_RESTIC_SECONDS: u64 = i64::MAX.cast_unsigned() / 1_000_000_000 - 1;

/// restic restores to absolute paths, so a path in the volume must leave room within the kernel's 4,095 bytes.
const MAX_PATH_BYTES: usize = 3900;

/// The kernel's limits on a symlink's target, and on the name of an extended attribute.
const MAX_TARGET_BYTES: usize = 4095;
const MAX_XATTR_NAME_BYTES: usize = 255;

#[derive(Debug, Serialize, Deserialize)]
struct Entry {
    /// Relative to the volume.
    path: CString,
    /// The inode of a special file with several names.
    shared_inode: Option<u64>,
    attributes: Attributes,
}

impl Entry {
    /// Reads the file at `path` below `root`. Returns `None` if there is none.
    fn read(root: &File, path: &Path, buffer: &mut [u8]) -> Result<Option<Self>> {
        let Some(file) = open_beneath(root, path)? else { return Ok(None) };
        if path.as_os_str().len() > MAX_PATH_BYTES {
            return Err(Error::Invalid("its path has more than 3,900 bytes"));
        }

        let attributes = Attributes::read(&file, buffer)?;
        let metadata = file.metadata()?;

        Ok(Some(Self {
            path: CString::new(path.as_os_str().as_bytes()).map_err(io::Error::from)?,
            shared_inode: (attributes.is_special() && metadata.nlink() > 1).then(|| metadata.ino()),
            attributes,
        }))
    }

    /// Returns whether some supported version of restic loses a part of it.
    fn is_beyond_restic(&self) -> bool {
        let Attributes { modified, target, xattrs, .. } = &self.attributes;
        let file_type = self.attributes.file_type();

        file_type == FileType::Socket
            || self.shared_inode.is_some()
            || modified.seconds.unsigned_abs() > MAX_RESTIC_SECONDS
            || target.to_str().is_err()
            || xattrs
                .iter()
                .any(|xattr| file_type == FileType::Symlink || xattr.name.to_str().is_err())
    }

    /// restic restores three bytes for each one that is not UTF-8, and fails if the result is too long.
    fn check_restorable(&self) -> Result<()> {
        let fits = |text: &CStr, limit: usize| {
            let invalid = text.to_bytes().utf8_chunks().map(|chunk| chunk.invalid().len());
            text.count_bytes() + 2 * invalid.sum::<usize>() <= limit
        };

        let Attributes { target, xattrs, .. } = &self.attributes;
        if fits(target, MAX_TARGET_BYTES)
            && xattrs.iter().all(|xattr| fits(&xattr.name, MAX_XATTR_NAME_BYTES))
        {
            return Ok(());
        }
        Err(Error::Invalid("its link target or an attribute's name is too long, and not UTF-8"))
    }

    /// Corrects what restic has restored. `first_names` has the path of each shared inode so far.
    fn restore(
        &self,
        root: &File,
        first_names: &mut HashMap<u64, PathBuf>,
        buffer: &mut [u8],
    ) -> Result<()> {
        let path = Path::new(OsStr::from_bytes(self.path.as_bytes()));
        let file_type = self.attributes.file_type();

        // During a live backup, a pod may have deleted or replaced the file before restic came.
        let restored = open_beneath(root, path)?;
        let mode = restored.as_ref().map(File::metadata).transpose()?.map(|found| found.mode());
        if mode.map_or(FileType::Socket, FileType::from_raw_mode) != file_type {
            return Ok(());
        }
        if let Some(file) = restored
            && !self.attributes.is_special()
        {
            return self.attributes.apply(&file, buffer);
        }

        let (Some(parent), Some(name)) = (path.parent(), path.file_name()) else { return Ok(()) };
        let Some(parent) = open_beneath(root, parent)? else { return Ok(()) };
        if !parent.metadata()?.is_dir() {
            return Ok(());
        }
        let parent = File::open(fd_path(&parent))?;
        let modified = parent.metadata()?.modified()?;

        let destination = fd_path(&parent).join(name);
        if_exists(fs::remove_file(&destination))?;
        if let Some(first) = self.shared_inode.and_then(|inode| first_names.get(&inode)) {
            fs::hard_link(fd_path(root).join(first), destination)?;
        } else {
            self.attributes.create(&destination, buffer)?;
            first_names.extend(self.shared_inode.map(|inode| (inode, path.to_owned())));
        }
        Ok(parent.set_times(FileTimes::new().set_modified(modified))?)
    }
}

/// Opens a file itself, on a way without symlinks and mounts. Returns `None` if there is no such way.
fn open_beneath(root: &File, path: &Path) -> Result<Option<File>> {
    let path = if path.as_os_str().is_empty() { Path::new(".") } else { path };
    let flags = OFlags::PATH | OFlags::NOFOLLOW | OFlags::CLOEXEC;
    let resolve = ResolveFlags::BENEATH | ResolveFlags::NO_SYMLINKS | ResolveFlags::NO_XDEV;

    match rustix::fs::openat2(root, path, flags, Mode::empty(), resolve) {
        Ok(file) => Ok(Some(file.into())),
        Err(Errno::NOENT | Errno::NOTDIR | Errno::LOOP | Errno::XDEV) => Ok(None),
        Err(errno) => Err(errno.into()),
    }
}

/// Returns the supplement for the volume at `root`, or for only its `selection`, if it needs one.
///
/// # Errors
/// If a file cannot be examined, or could not be restored.
pub(crate) fn create(root: &Path, selection: Option<&[PathBuf]>) -> Result<Option<Vec<u8>>> {
    let root = File::open(root)?;
    let top = fd_path(&root);
    let mut buffer = vec![0; XATTR_BYTES];
    let mut encoder = None;

    for selected in selection.unwrap_or(&[PathBuf::new()]) {
        // The walk only suggests names, because a pod can redirect it. Each is opened from the root.
        let mut walk = WalkDir::new(top.join(selected)).follow_root_links(false).into_iter();
        while let Some(found) = walk.next() {
            let found = match found {
                Ok(found) => found,
                Err(error) if has_vanished(&error) => continue,
                Err(error) => {
                    let path = error.path().and_then(|path| path.strip_prefix(&top).ok());
                    let path = path.unwrap_or(selected).to_owned();
                    let cause = error.into_io_error().unwrap_or_else(|| Errno::LOOP.into());
                    return Err(Error::unsaved(&path, cause.into()));
                }
            };

            let path = found.path().strip_prefix(&top).unwrap_or(selected);
            let unsaved = |cause| Error::unsaved(path, cause);
            match Entry::read(&root, path, &mut buffer).map_err(unsaved)? {
                Some(entry) if entry.is_beyond_restic() => {
                    let new = || GzEncoder::new(Vec::new(), Compression::default());
                    append(encoder.get_or_insert_with(new), &entry).map_err(unsaved)?;
                }
                None if found.file_type().is_dir() => walk.skip_current_dir(),
                _ => {}
            }
        }
    }
    Ok(encoder.map(GzEncoder::finish).transpose()?)
}

fn has_vanished(error: &walkdir::Error) -> bool {
    let kind = error.io_error().map(io::Error::kind);
    matches!(kind, Some(io::ErrorKind::NotFound | io::ErrorKind::NotADirectory))
}

fn append(encoder: &mut GzEncoder<Vec<u8>>, entry: &Entry) -> Result<()> {
    entry.check_restorable()?;
    let mut line = serde_json::to_vec(entry).map_err(io::Error::from)?;
    line.push(b'\n');

    if line.len() > MAX_ENTRY_BYTES || encoder.get_ref().len() + line.len() > MAX_BYTES {
        return Err(Error::TooComplex(
            "too many sockets, hard-linked symlinks, or attributes that restic cannot store",
        ));
    }
    Ok(encoder.write_all(&line)?)
}

/// Applies the supplement in `dir`, if it has one, to the volume that restic has restored at `root`.
pub(crate) fn apply(dir: &File, root: &Path) -> Result<()> {
    let flags = OFlags::RDONLY | OFlags::NOFOLLOW | OFlags::NONBLOCK | OFlags::CLOEXEC;
    let opened = rustix::fs::openat(dir, FILE_NAME, flags, Mode::empty());
    let Some(file) = if_exists(opened.map_err(io::Error::from))? else { return Ok(()) };

    let root = File::open(root)?;
    let mut lines = BufReader::new(GzDecoder::new(File::from(file)));
    let mut first_names = HashMap::new();
    let mut buffer = vec![0; XATTR_BYTES];
    let mut line = Vec::new();

    while (&mut lines).take(MAX_ENTRY_BYTES as u64).read_until(b'\n', &mut line)? > 0 {
        let entry: Entry = serde_json::from_slice(&line).map_err(io::Error::from)?;
        entry.restore(&root, &mut first_names, &mut buffer)?;
        line.clear();
    }
    Ok(())
}

#[cfg(test)]
mod tests {
    use std::os::unix::net::UnixListener;
    use std::process::Command;

    use rustix::fs::{XattrFlags, llistxattr, lsetxattr};

    use super::*;

    fn add_difficult_files(root: &Path) {
        let script = r"mkdir -p menus/old && cd menus && touch plain future
            ln -s $'caf\xe9' latin1 && ln -s plain labelled
            ln -s plain linked && ln -P linked old/linked && mkfifo pipe && ln pipe old/pipe
            touch -d 2300-01-01 future old ..";
        run(root, script);

        let menus = root.join("menus");
        UnixListener::bind(menus.join("socket")).unwrap();
        // Only root may give a symlink an attribute, and some file systems have none.
        for (file, name) in [("labelled", c"trusted.color"), ("plain", c"user.caf\xe9")] {
            let _if_allowed = lsetxattr(menus.join(file), name, b"blue", XattrFlags::empty());
        }
    }

    fn run(dir: &Path, script: &str) {
        let mut bash = Command::new("bash");
        let output = bash.args(["-ec", script]).current_dir(dir).output().unwrap();
        assert!(output.status.success(), "{output:?}");
    }

    /// Describes each file, without its access time and inode.
    fn describe(root: &Path) -> Vec<String> {
        let describe = |found: walkdir::DirEntry| {
            let path = found.path();
            let mut names = vec![0u8; 100];
            let size = llistxattr(path, &mut names[..]).unwrap_or(0);
            names.truncate(size);

            let stat = found.metadata().unwrap();
            let facts = (stat.mode(), stat.nlink(), stat.modified(), path.read_link().ok(), names);
            format!("{:?} {facts:?}", path.strip_prefix(root))
        };
        WalkDir::new(root).sort_by_file_name().into_iter().flatten().map(describe).collect()
    }

    #[test]
    fn restic_and_the_supplement_give_back_every_attribute() {
        let dir = tempfile::tempdir().unwrap();
        let [saved, restored] = ["data", "out/data"].map(|name| dir.path().join(name));
        fs::create_dir(&saved).unwrap();
        add_difficult_files(&saved);

        fs::write(dir.path().join(FILE_NAME), create(&saved, None).unwrap().unwrap()).unwrap();
        run(
            dir.path(),
            "export RESTIC_PASSWORD=test RESTIC_REPOSITORY=repository
             restic init && restic --no-cache backup data supplement.*
             restic --no-cache restore latest --target out",
        );
        assert_ne!(describe(&restored), describe(&saved));

        apply(&File::open(dir.path().join("out")).unwrap(), &restored).unwrap();
        assert_eq!(describe(&restored), describe(&saved));
    }

    #[test]
    fn ordinary_files_and_what_lies_behind_a_symlink_need_none() {
        let dir = tempfile::tempdir().unwrap();
        add_difficult_files(dir.path());
        run(dir.path(), "mkdir volume && cd volume && touch a && ln a b && ln -s ../menus outside");

        assert_eq!(create(&dir.path().join("volume"), None).unwrap(), None);
        let selection = ["volume".into(), "volume/outside/socket".into()];
        assert_eq!(create(dir.path(), Some(&selection)).unwrap(), None);
    }

    #[test]
    fn file_that_could_not_be_restored_fails_the_backup_by_name() {
        let long_target = r#"ln -s "$(printf '\xe9%.0s' {1..2000})" today"#;
        let long_path = r#"mkdir -p "today$(printf '/%0250d' {1..16})""#;

        for script in [long_target, long_path] {
            let dir = tempfile::tempdir().unwrap();
            run(dir.path(), script);

            let error = create(dir.path(), None).unwrap_err().to_string();
            assert!(error.starts_with("cannot save \"today"), "{error}");
        }
    }
}
