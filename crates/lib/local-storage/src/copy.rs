//! Copies a directory tree in several passes, each of which copies only what has changed.
//!
//! A snapshot runs the early passes while the pod writes, and the last one while it is paused.
//! rsync would not do: it uses no reflinks, and misses changes that keep a file's size and
//! modification time. The copy keeps owners, modes, times, extended attributes, hard links and holes.
//!
//! The source is reached only through descriptors, so that a pod cannot redirect the copy by
//! swapping a directory for a symlink. Nothing else writes to the destination.

use std::collections::{BTreeSet, HashMap, HashSet};
use std::ffi::OsString;
use std::fs::{self, File, Metadata};
use std::io;
use std::os::unix::fs::{DirEntryExt as _, FileExt as _, MetadataExt as _};
use std::path::{Path, PathBuf};
use std::time::Duration;

use daemon::pacing::WritePacer;
use nix::sys::inotify::WatchDescriptor;
use rustix::fs::{FallocateFlags, Mode, OFlags, SeekFrom};
use rustix::io::Errno;

use crate::attributes::{Attributes, XATTR_BYTES, fd_path};
use crate::changes::{ChangeTracker, Changes};
use crate::error::{Error, Result};
use crate::host::{self, if_exists};

const MAX_DEPTH: usize = 200;
/// These bound the memory of a copy to about 1 GiB.
const MAX_ENTRIES: usize = 5_000_000;
const MAX_NAME_BYTES: usize = 256 << 20;
/// A hole costs a tenant nothing, but a backup must read it.
const MAX_HOLE_BYTES: u64 = 1 << 40;
const CHUNK_BYTES: usize = 1 << 20;
/// What a disk is assumed to do for even the smallest file, as the bytes that it could write instead.
const FILE_COST_BYTES: usize = 8 << 10;

/// Identifies one version of a file: any change updates its `ctime`.
#[derive(Clone, Copy, PartialEq, Eq)]
struct Version {
    inode: u64,
    ctime: (i64, i64),
}

/// A copy in progress.
pub(crate) struct TreeCopy<'a> {
    source: &'a Path,
    destination: &'a Path,
    /// The paths in the destination to which the copy is limited.
    selection: Option<Vec<PathBuf>>,
    /// What each file of the destination, by its inode, is known to be a complete copy of.
    copied: HashMap<u64, Version>,
    /// Without one, each pass visits all files.
    tracker: Option<ChangeTracker>,
    /// Returns the inodes of the files that are in use, and so may change without a report.
    open_inodes: Box<dyn Fn() -> BTreeSet<u64> + 'a>,
    /// What that has returned for the last pass.
    were_open: BTreeSet<u64>,
    pacer: WritePacer,
}

impl<'a> TreeCopy<'a> {
    /// Both directories must exist.
    pub(crate) fn new(source: &'a Path, destination: &'a Path) -> Self {
        Self {
            source,
            destination,
            selection: None,
            copied: HashMap::new(),
            tracker: ChangeTracker::start(),
            open_inodes: Box::new(BTreeSet::new),
            were_open: BTreeSet::new(),
            pacer: WritePacer::default(),
        }
    }

    /// Limits the copy to some relative paths, with their contents and their parents.
    pub(crate) fn only(self, paths: Option<&[PathBuf]>) -> Self {
        let in_destination = |path| self.destination.join(path);
        Self { selection: paths.map(|paths| paths.iter().map(in_destination).collect()), ..self }
    }

    /// Has each pass also visit the files with the inodes that `find` returns, then or for the pass before.
    pub(crate) fn with_open_inodes(self, find: impl Fn() -> BTreeSet<u64> + 'a) -> Self {
        Self { open_inodes: Box::new(find), ..self }
    }

    /// Makes the destination equal to the source, as far as that does not change meanwhile. Returns how
    /// long it has waited for the disk to keep up.
    ///
    /// Later passes skip a file only if its last change was before `settled_before`, in Unix
    /// seconds. `checkpoint` is called often, and its error ends the pass.
    pub(crate) fn live_pass(
        &mut self,
        settled_before: i64,
        checkpoint: &dyn Fn() -> Result<()>,
    ) -> Result<Duration> {
        let earlier_waits = self.pacer.flush_time();
        self.pass(Pace::Disk, settled_before, checkpoint)?;
        Ok(self.pacer.flush_time() - earlier_waits)
    }

    /// Like [`Self::live_pass`], but does not wait for the disk, because the pods are paused.
    pub(crate) fn last_pass(&mut self, checkpoint: &dyn Fn() -> Result<()>) -> Result<()> {
        self.pass(Pace::Memory, i64::MIN, checkpoint)
    }

    fn pass(
        &mut self,
        pace: Pace,
        settled_before: i64,
        checkpoint: &dyn Fn() -> Result<()>,
    ) -> Result<()> {
        let mut included = std::mem::take(&mut self.were_open);
        let changes = self.tracker.as_mut().and_then(|tracker| tracker.take(&mut included));
        self.were_open = (self.open_inodes)();
        included.extend(&self.were_open);
        let root = File::open(self.source)?;

        let mut pass = Pass {
            root: self.destination,
            tracker: &mut self.tracker,
            pacer: (pace == Pace::Disk).then_some(&mut self.pacer),
            coverage: Coverage::Changes,
            copied: &mut self.copied,
            selection: self.selection.as_deref(),
            settled_before,
            checkpoint,
            first_links: HashMap::new(),
            entries: 0,
            name_bytes: 0,
            hole_bytes: 0,
            buffer: vec![0; CHUNK_BYTES],
            old_data: vec![0; CHUNK_BYTES],
        };
        if let Some(changes) = changes {
            pass.copy_changes(&root, changes, &included)?;
            if pass.coverage == Coverage::Changes {
                return Ok(());
            }
        }

        pass.coverage = Coverage::All;
        pass.copy_directory(&root, self.destination, 0)
    }
}

/// What limits the speed of a pass.
#[derive(Clone, Copy, PartialEq, Eq)]
enum Pace {
    Disk,
    Memory,
}

/// Which files a pass visits.
#[derive(Clone, Copy, PartialEq, Eq)]
enum Coverage {
    Changes,
    /// A changed file has other names, which only a visit of all files finds.
    Insufficient,
    All,
}

struct Pass<'a> {
    /// The top of the destination.
    root: &'a Path,
    tracker: &'a mut Option<ChangeTracker>,
    pacer: Option<&'a mut WritePacer>,
    coverage: Coverage,
    copied: &'a mut HashMap<u64, Version>,
    selection: Option<&'a [PathBuf]>,
    settled_before: i64,
    checkpoint: &'a dyn Fn() -> Result<()>,
    /// The copy of each file with several names, by its device and inode.
    first_links: HashMap<(u64, u64), PathBuf>,
    entries: usize,
    name_bytes: usize,
    hole_bytes: u64,
    buffer: Vec<u8>,
    old_data: Vec<u8>,
}

impl Pass<'_> {
    fn copy_changes(
        &mut self,
        root: &File,
        mut changes: Changes,
        included: &BTreeSet<u64>,
    ) -> Result<()> {
        let parents = self.tracker.iter().flat_map(|tracker| tracker.parents_of(included));
        let parents = BTreeSet::from_iter(parents);
        for parent in &parents {
            changes.entry(parent.clone()).or_default();
        }

        // A parent comes before its children. It also reports a child that has moved since.
        for (relative, mut names) in changes {
            let Some(source) = self.open_directory(root, &relative)? else { continue };
            if parents.contains(&relative) {
                let entries = fs::read_dir(fd_path(&source))?.flatten();
                let open = entries.filter(|entry| included.contains(&entry.ino()));
                names.extend(open.map(|entry| entry.file_name()));
            }

            let destination = self.root.join(&relative);
            let watch = self.watch(&source, &destination);
            for name in names {
                if self.is_selected(&destination.join(&name)) {
                    self.count_name(name.len())?;
                    self.copy_child(
                        &source,
                        watch,
                        &destination.join(name),
                        relative.iter().count(),
                    )?;
                }
            }
            self.copy_metadata(&source, &File::open(destination)?)?;
        }
        Ok(())
    }

    /// Opens a directory of the source. Returns `None` unless it is one on both sides, all the way.
    fn open_directory(&self, root: &File, relative: &Path) -> Result<Option<File>> {
        let flags = OFlags::RDONLY | OFlags::DIRECTORY | OFlags::NOFOLLOW | OFlags::CLOEXEC;
        let mut source = root.try_clone()?;
        let mut destination = self.root.to_owned();

        for name in relative {
            destination.push(name);
            if !if_exists(destination.symlink_metadata())?.is_some_and(|copy| copy.is_dir()) {
                return Ok(None);
            }
            source = match rustix::fs::openat(&source, name, flags, Mode::empty()) {
                Err(Errno::NOENT | Errno::NOTDIR | Errno::LOOP) => return Ok(None),
                opened => opened?.into(),
            };
        }
        Ok(Some(source))
    }

    /// One directory that cannot be watched ends the tracking.
    fn watch(&mut self, source: &File, destination: &Path) -> Option<WatchDescriptor> {
        let relative = destination.strip_prefix(self.root).ok();
        let watch = self.tracker.as_mut()?.watch(&fd_path(source), relative?);
        self.tracker.take_if(|_| watch.is_none());
        watch
    }

    fn is_selected(&self, path: &Path) -> bool {
        self.selection.is_none_or(|selection| {
            selection
                .iter()
                .any(|selected| selected.starts_with(path) || path.starts_with(selected))
        })
    }

    fn copy_directory(&mut self, source: &File, destination: &Path, depth: usize) -> Result<()> {
        if depth > MAX_DEPTH {
            return Err(Error::TooComplex("directories that are nested more than 200 deep"));
        }
        let watch = self.watch(source, destination);

        let mut names = HashSet::<OsString>::new();
        for entry in fs::read_dir(fd_path(source))? {
            let name = entry?.file_name();
            self.count_name(name.len())?;
            names.insert(name);
        }
        if self.selection.is_some() {
            names.retain(|name| self.is_selected(&destination.join(name)));
        }

        for entry in fs::read_dir(destination)? {
            let entry = entry?;
            if !names.contains(&entry.file_name()) {
                remove(&entry.path())?;
            }
        }

        for name in names {
            self.copy_child(source, watch, &destination.join(name), depth)?;
        }
        self.copy_metadata(source, &File::open(destination)?)
    }

    /// Copies the entry of the directory `source` that has the name of `destination`.
    fn copy_child(
        &mut self,
        source: &File,
        watch: Option<WatchDescriptor>,
        destination: &Path,
        depth: usize,
    ) -> Result<()> {
        (self.checkpoint)()?;
        let name = destination.file_name().unwrap_or_default();
        let flags = OFlags::PATH | OFlags::NOFOLLOW | OFlags::CLOEXEC;
        let result = match rustix::fs::openat(source, name, flags, Mode::empty()) {
            Ok(entry) => self.copy_entry(&entry.into(), watch, destination, depth),
            Err(errno) => Err(errno.into()),
        };

        match result {
            Err(Error::Io(error)) if error.kind() == io::ErrorKind::NotFound => {
                self.note_links(if_exists(destination.symlink_metadata())?.as_ref());
                Ok(remove(destination)?)
            }
            Err(Error::Io(error)) if error.kind() == io::ErrorKind::InvalidFilename => {
                let path = destination.strip_prefix(self.root).unwrap_or(destination);
                Err(Error::unsaved(path, error.into()))
            }
            result => result,
        }
    }

    /// Call it for a file that has changed. A change is reported under only one of its names.
    fn note_links(&mut self, file: Option<&Metadata>) {
        let has_other_names = file.is_some_and(|file| !file.is_dir() && file.nlink() > 1);
        if has_other_names && self.coverage == Coverage::Changes {
            self.coverage = Coverage::Insufficient;
        }
    }

    fn count_name(&mut self, bytes: usize) -> Result<()> {
        self.entries += 1;
        self.name_bytes += bytes;
        if self.entries > MAX_ENTRIES || self.name_bytes > MAX_NAME_BYTES {
            return Err(Error::TooComplex("more than five million files, or 256 MiB of names"));
        }
        Ok(())
    }

    /// `entry` is an `O_PATH` descriptor, whose type can no longer change.
    fn copy_entry(
        &mut self,
        entry: &File,
        parent: Option<WatchDescriptor>,
        destination: &Path,
        depth: usize,
    ) -> Result<()> {
        let metadata = entry.metadata()?;
        let old = if_exists(destination.symlink_metadata())?;

        if metadata.is_dir() {
            if !old.is_some_and(|old| old.is_dir()) {
                remove(destination)?;
                fs::create_dir(destination)?;
            }
            return self.copy_directory(&File::open(fd_path(entry))?, destination, depth + 1);
        }

        if let (Some(tracker), Some(parent)) = (self.tracker.as_mut(), parent) {
            tracker.add_file(metadata.ino(), parent);
        }

        if metadata.nlink() > 1 && self.coverage == Coverage::All {
            let key = (metadata.dev(), metadata.ino());
            if let Some(first) = self.first_links.get(&key) {
                remove(destination)?;
                return Ok(fs::hard_link(first, destination)?);
            }
            self.count_name(destination.as_os_str().len())?;
            self.first_links.insert(key, destination.to_owned());
        }

        self.hole_bytes += metadata.len().saturating_sub(metadata.blocks() * 512);
        if self.hole_bytes > MAX_HOLE_BYTES {
            return Err(Error::TooComplex("sparse files with more than 1 TiB of holes"));
        }

        let ctime = (metadata.ctime(), metadata.ctime_nsec());
        let version = Version { inode: metadata.ino(), ctime };
        if old.as_ref().is_some_and(|old| self.copied.get(&old.ino()) == Some(&version)) {
            return Ok(());
        }

        self.note_links(Some(&metadata));
        self.note_links(old.as_ref());
        if self.coverage == Coverage::Insufficient {
            return Ok(());
        }

        // Writing to a file with several names would change the others too.
        if !(metadata.is_file() && old.is_some_and(|old| old.is_file() && old.nlink() == 1)) {
            remove(destination)?;
        }
        if metadata.is_file() {
            self.copy_file(&File::open(fd_path(entry))?, destination)?;
        } else {
            let buffer = &mut self.buffer[..XATTR_BYTES];
            Attributes::read(entry, buffer)?.create(destination, buffer)?;
        }

        let inode = destination.symlink_metadata()?.ino();
        if metadata.ctime() < self.settled_before {
            self.copied.insert(inode, version);
        } else {
            self.copied.remove(&inode);
        }
        Ok(())
    }

    fn copy_file(&mut self, source: &File, destination: &Path) -> Result<()> {
        let mut options = File::options();
        let copy = options.read(true).write(true).create(true).truncate(false).open(destination)?;
        let length = source.metadata()?.len();

        // A reflink cannot end in the middle of a longer file.
        if copy.metadata()?.len() > length {
            copy.set_len(length)?;
        }
        if rustix::fs::ioctl_ficlone(&copy, source).is_err() {
            self.copy_data(source, &copy, length)?;
        }
        self.copy_metadata(source, &copy)?;
        self.pace(&copy, FILE_COST_BYTES)
    }

    /// Counts a write to `copy`, and waits for the disk when enough have gathered.
    fn pace(&mut self, copy: &File, bytes: usize) -> Result<()> {
        if let Some(pacer) = &mut self.pacer
            && pacer.count(bytes)
        {
            pacer.flush(|| Ok(rustix::fs::syncfs(copy)?))?;
        }
        Ok(())
    }

    /// Writes only the chunks that differ, because reading is much faster than writing.
    fn copy_data(&mut self, source: &File, copy: &File, length: u64) -> Result<()> {
        let old_length = copy.metadata()?.len();
        let seek = |position| match rustix::fs::seek(source, position) {
            Err(Errno::NXIO) => Ok(length),
            result => result.map(|offset| offset.min(length)),
        };

        let mut offset = 0;
        while offset < length {
            let data_start = seek(SeekFrom::Data(offset))?;
            if offset < data_start.min(old_length) {
                let flags = FallocateFlags::PUNCH_HOLE | FallocateFlags::KEEP_SIZE;
                rustix::fs::fallocate(copy, flags, offset, data_start - offset)?;
            }

            offset = data_start;
            let data_end = seek(SeekFrom::Hole(offset))?.max(offset + 1).min(length);
            while offset < data_end {
                (self.checkpoint)()?;
                let wanted = CHUNK_BYTES.min((data_end - offset).try_into().unwrap_or(usize::MAX));
                let count = source.read_at(&mut self.buffer[..wanted], offset)?;
                if count == 0 {
                    // The pod has truncated the file. The next pass copies it again.
                    return Ok(());
                }

                let data = &self.buffer[..count];
                let old_count = copy.read_at(&mut self.old_data[..count], offset)?;
                if *data != self.old_data[..old_count] {
                    copy.write_all_at(data, offset)?;
                    self.pace(copy, count)?;
                }
                offset += count as u64;
            }
        }

        Ok(copy.set_len(length)?)
    }

    fn copy_metadata(&mut self, source: &File, copy: &File) -> Result<()> {
        let buffer = &mut self.buffer[..XATTR_BYTES];
        Attributes::read(source, buffer)?.apply(copy, buffer)
    }
}

/// Deletes whatever is at `path` in the destination, whose depth is bounded.
fn remove(path: &Path) -> io::Result<()> {
    match if_exists(path.symlink_metadata())? {
        Some(metadata) if metadata.is_dir() => fs::remove_dir_all(path),
        Some(_) => fs::remove_file(path),
        None => Ok(()),
    }
}

/// Deletes the contents of a directory that no pod uses.
pub(crate) fn clear(dir: &Path) -> Result<()> {
    fs::read_dir(dir)?.try_for_each(|entry| host::remove_tree(&entry?.path()))
}

#[cfg(test)]
mod tests {
    use std::os::unix::fs::{PermissionsExt as _, symlink};
    use std::sync::atomic::{AtomicBool, Ordering};

    use rustix::fs::{AtFlags, Timespec, Timestamps, XattrFlags};

    use super::*;

    /// Treats every file as settled, so that only its `ctime` can reveal a change.
    fn run_pass(copy: &mut TreeCopy<'_>) {
        copy.live_pass(i64::MAX, &|| Ok(())).unwrap();
    }

    /// Runs a pass, and returns how many files and chunks it has looked at.
    fn count_visits(copy: &mut TreeCopy<'_>) -> usize {
        let visits = std::cell::Cell::new(0);
        let count = || {
            visits.set(visits.get() + 1);
            Ok(())
        };
        copy.live_pass(i64::MAX, &count).unwrap();
        visits.get()
    }

    fn directories() -> [tempfile::TempDir; 2] {
        [(); 2].map(|()| tempfile::tempdir().unwrap())
    }

    #[test]
    fn copy_keeps_modes_attributes_hard_links_and_holes() {
        let [source, destination] = directories();
        let [from, to] = [source.path(), destination.path()];
        let sparse = File::create(from.join("sparse")).unwrap();
        sparse.write_all_at(b"data", 64 << 20).unwrap();
        sparse.set_permissions(fs::Permissions::from_mode(0o4750)).unwrap();
        let has_xattrs =
            rustix::fs::fsetxattr(&sparse, "user.a", b"b", XattrFlags::empty()).is_ok();
        fs::create_dir(from.join("dir")).unwrap();
        fs::hard_link(from.join("sparse"), from.join("dir/link")).unwrap();
        symlink("/etc/passwd", from.join("symlink")).unwrap();
        nix::unistd::mkfifo(&from.join("pipe"), nix::sys::stat::Mode::S_IRWXU).unwrap();

        run_pass(&mut TreeCopy::new(from, to));

        let copy = to.join("sparse").metadata().unwrap();
        assert_eq!((copy.len(), copy.mode() & 0o7777), ((64 << 20) + 4, 0o4750));
        assert!(copy.blocks() < 1000, "{} blocks", copy.blocks());
        assert_eq!(copy.ino(), to.join("dir/link").metadata().unwrap().ino());
        assert_eq!(copy.modified().unwrap(), sparse.metadata().unwrap().modified().unwrap());
        assert_eq!(
            rustix::fs::getxattr(to.join("sparse"), "user.a", &mut [0; 8]).is_ok(),
            has_xattrs
        );
        assert_eq!(fs::read_link(to.join("symlink")).unwrap(), Path::new("/etc/passwd"));
        assert!(!to.join("pipe").metadata().unwrap().is_file());
    }

    #[test]
    fn symlinks_and_fifos_keep_their_times_and_attributes() {
        let [source, destination, outside] = [(); 3].map(|()| tempfile::tempdir().unwrap());
        symlink(outside.path(), source.path().join("symlink")).unwrap();
        nix::unistd::mkfifo(&source.path().join("pipe"), nix::sys::stat::Mode::S_IRWXU).unwrap();
        let time = Timespec { tv_sec: 1_000_000_000, tv_nsec: 0 };
        let times = Timestamps { last_access: time, last_modification: time };

        // Only root can give these files an attribute.
        let mut has_xattrs = false;
        for path in ["symlink", "pipe"].map(|name| source.path().join(name)) {
            has_xattrs =
                rustix::fs::lsetxattr(&path, "trusted.a", b"b", XattrFlags::empty()).is_ok();
            rustix::fs::utimensat(rustix::fs::CWD, &path, &times, AtFlags::SYMLINK_NOFOLLOW)
                .unwrap();
        }

        run_pass(&mut TreeCopy::new(source.path(), destination.path()));

        let has_attribute =
            |path: &Path| rustix::fs::lgetxattr(path, "trusted.a", &mut [0; 8]).is_ok();
        for path in ["symlink", "pipe"].map(|name| destination.path().join(name)) {
            assert_eq!(path.symlink_metadata().unwrap().mtime(), time.tv_sec);
            assert_eq!(has_attribute(&path), has_xattrs);
        }
        assert!(!has_attribute(outside.path()));
    }

    #[test]
    fn later_pass_finds_every_kind_of_change() {
        let [source, destination] = directories();
        let [from, to] = [source.path(), destination.path()];
        for name in ["same-time", "shrinks", "deleted", "linked", "becomes-dir", "gets-hole"] {
            fs::write(from.join(name), "original").unwrap();
        }
        fs::hard_link(from.join("linked"), from.join("unlinked")).unwrap();
        let mut copy = TreeCopy::new(from, to);
        run_pass(&mut copy);

        // The clock of timestamps may tick as rarely as every 10 ms.
        let file = File::options().write(true).open(from.join("same-time")).unwrap();
        let before = file.metadata().unwrap();
        while file.metadata().unwrap().modified().unwrap()
            < before.modified().unwrap() + std::time::Duration::from_millis(50)
        {
            file.write_all_at(b"modified", 0).unwrap();
        }
        file.set_modified(before.modified().unwrap()).unwrap();
        fs::write(from.join("shrinks"), "new").unwrap();
        File::create(from.join("gets-hole")).unwrap().set_len(8).unwrap();
        for name in ["deleted", "unlinked", "becomes-dir"] {
            fs::remove_file(from.join(name)).unwrap();
        }
        fs::write(from.join("unlinked"), "separate").unwrap();
        fs::create_dir(from.join("becomes-dir")).unwrap();
        run_pass(&mut copy);

        for name in ["same-time", "shrinks", "linked", "unlinked", "gets-hole"] {
            assert_eq!(
                fs::read(to.join(name)).unwrap(),
                fs::read(from.join(name)).unwrap(),
                "{name}"
            );
        }
        assert!(!to.join("deleted").exists() && to.join("becomes-dir").is_dir());
    }

    #[test]
    fn later_pass_visits_only_what_has_changed() {
        let [source, destination] = directories();
        let [from, to] = [source.path(), destination.path()];
        for dir in ["idle", "busy/deep", "moves/deep"] {
            fs::create_dir_all(from.join(dir)).unwrap();
            (0..100).for_each(|file| fs::write(from.join(format!("{dir}/{file}")), "old").unwrap());
        }
        let mut copy = TreeCopy::new(from, to);
        run_pass(&mut copy);

        fs::write(from.join("busy/deep/1"), "changed").unwrap();
        fs::remove_file(from.join("busy/deep/2")).unwrap();
        let visits = count_visits(&mut copy);
        assert!(visits < 10, "{visits} visits");

        // A directory stays watched under its new name, and a symlink in its old place leads nowhere.
        fs::rename(from.join("moves"), from.join("busy/moved")).unwrap();
        symlink(from.join("idle"), from.join("moves")).unwrap();
        for text in ["first", "the second"] {
            fs::write(from.join("busy/moved/deep/3"), text).unwrap();
            run_pass(&mut copy);
            let mut diff = std::process::Command::new("diff");
            assert!(
                diff.args(["-r", "--no-dereference"]).args([from, to]).status().unwrap().success()
            );
        }
    }

    #[test]
    fn change_through_a_hard_link_that_is_gone_is_copied() {
        const IDLE_FILES: usize = 100;
        let changes: [fn(&Path); 3] = [
            |link| fs::write(link, "the new rows").unwrap(),
            |link| fs::set_permissions(link, fs::Permissions::from_mode(0o400)).unwrap(),
            |link| nix::unistd::truncate(link, 1).unwrap(),
        ];
        let cases = changes.into_iter().flat_map(|change| {
            [("link", true), ("new/link", true), ("link", false), ("new/link", false)]
                .map(|(link, has_fanotify)| (change, link, has_fanotify))
        });

        for (change, link, has_fanotify) in cases {
            let [source, destination] = directories();
            let [from, to] = [source.path(), destination.path()];
            fs::write(from.join("table"), "old").unwrap();
            (0..IDLE_FILES).for_each(|file| fs::write(from.join(file.to_string()), "").unwrap());

            let mut copy = TreeCopy::new(from, to);
            if !has_fanotify {
                copy.tracker.as_ref().unwrap().stop_fanotify();
            }
            copy.live_pass(i64::MIN, &|| Ok(())).unwrap();

            fs::create_dir(from.join("new")).unwrap();
            fs::hard_link(from.join("table"), from.join(link)).unwrap();
            change(&from.join(link));
            fs::remove_file(from.join(link)).unwrap();
            fs::remove_dir(from.join("new")).unwrap();

            let visits = count_visits(&mut copy);
            let [original, copied] = [from, to].map(|dir| dir.join("table"));
            let state = |file: &Path| (fs::read(file).unwrap(), file.metadata().unwrap().mode());
            assert_eq!(state(&copied), state(&original), "{link} {has_fanotify}");

            let file_system = nix::sys::statfs::statfs(from).unwrap().filesystem_type();
            let knows_inodes = has_fanotify
                && nix::unistd::geteuid().is_root()
                && crate::changes::KNOWN_HANDLES.contains(&file_system);
            assert_eq!(visits < IDLE_FILES, knows_inodes, "{visits} visits");
        }
    }

    #[test]
    fn file_that_was_open_is_visited_although_nothing_reports_its_change() {
        let [source, destination] = directories();
        let [outside, _] = directories();
        let [from, to] = [source.path(), destination.path()];
        fs::write(from.join("table"), "old").unwrap();

        let open = std::cell::Cell::new([from.join("table").metadata().unwrap().ino()].into());
        let mut copy = TreeCopy::new(from, to).with_open_inodes(|| open.take());
        copy.tracker.as_ref().unwrap().stop_fanotify();
        copy.live_pass(i64::MIN, &|| Ok(())).unwrap();

        // Like a write through a memory mapping, this one causes no event in the volume.
        fs::hard_link(from.join("table"), outside.path().join("link")).unwrap();
        fs::write(outside.path().join("link"), "new").unwrap();
        fs::remove_file(outside.path().join("link")).unwrap();

        run_pass(&mut copy);
        assert_eq!(fs::read(to.join("table")).unwrap(), b"new");
    }

    #[test]
    fn directory_swapped_for_a_symlink_does_not_lead_outside() {
        let [source, destination] = directories();
        let [outside, _] = directories();
        let [from, to] = [source.path(), destination.path()];
        fs::write(outside.path().join("secret"), "host").unwrap();
        fs::create_dir(from.join("a")).unwrap();
        fs::write(from.join("a/own"), "pod").unwrap();
        symlink(outside.path(), from.join("b")).unwrap();

        let is_done = AtomicBool::new(false);
        let leaked = std::thread::scope(|scope| {
            scope.spawn(|| {
                let dir = File::open(from).unwrap();
                while !is_done.load(Ordering::Relaxed) {
                    let swap = rustix::fs::RenameFlags::EXCHANGE;
                    rustix::fs::renameat_with(&dir, "a", &dir, "b", swap).unwrap();
                }
            });

            let mut copy = TreeCopy::new(from, to);
            let leaked = (0..300).any(|_| {
                let has_secret = |dir: PathBuf| !dir.is_symlink() && dir.join("secret").exists();
                copy.live_pass(0, &|| Ok(())).is_err()
                    || has_secret(to.join("a"))
                    || has_secret(to.join("b"))
            });
            is_done.store(true, Ordering::Relaxed);
            leaked
        });

        assert!(!leaked);
        assert_eq!(fs::read_dir(outside.path()).unwrap().count(), 1);
    }

    #[test]
    fn huge_sparse_files_and_deep_directories_are_rejected() {
        let [source, destination] = directories();
        let deep = source.path().join("d/".repeat(MAX_DEPTH + 1));
        fs::create_dir_all(deep).unwrap();
        let result = TreeCopy::new(source.path(), destination.path()).live_pass(0, &|| Ok(()));
        assert!(matches!(result, Err(Error::TooComplex(_))), "{result:?}");

        let [source, destination] = directories();
        File::create(source.path().join("bomb")).unwrap().set_len(MAX_HOLE_BYTES + 1).unwrap();
        let result = TreeCopy::new(source.path(), destination.path()).live_pass(0, &|| Ok(()));
        assert!(matches!(result, Err(Error::TooComplex(_))), "{result:?}");
    }
}
