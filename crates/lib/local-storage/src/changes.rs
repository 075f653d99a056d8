//! Learns which files of a volume change while it is copied, so that a later pass visits only those.
//!
//! inotify reports all changes except writes through a memory mapping or with `io_submit`. It does
//! report the end of such a file's use, so [`open_inodes`] covers the rest.
//!
//! It reports only the name that was used, which may be a hard link that is gone by the next pass, even with
//! its directory. So fanotify reports the inodes that change anywhere in the file system. Where it cannot, a
//! pass visits all files if any name was created.

use std::collections::{BTreeMap, BTreeSet, HashMap};
use std::ffi::OsString;
use std::fs;
use std::os::unix::fs::MetadataExt as _;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::Duration;

use nix::errno::Errno;
use nix::sys::fanotify::{self, EventFFlags, Fanotify, MarkFlags, MaskFlags};
use nix::sys::inotify::{AddWatchFlags, InitFlags, Inotify, WatchDescriptor};
use nix::sys::statfs;
use parking_lot::Mutex;

const NAME_EVENTS: AddWatchFlags = AddWatchFlags::IN_MODIFY
    .union(AddWatchFlags::IN_ATTRIB)
    .union(AddWatchFlags::IN_CLOSE_WRITE)
    .union(AddWatchFlags::IN_CREATE)
    .union(AddWatchFlags::IN_DELETE)
    .union(AddWatchFlags::IN_MOVE);

const INODE_EVENTS: MaskFlags =
    MaskFlags::FAN_MODIFY.union(MaskFlags::FAN_ATTRIB).union(MaskFlags::FAN_CLOSE_WRITE);

/// `FAN_REPORT_FID`, which `nix` lacks. Only such a group learns of changes that need no open file.
const REPORT_FILE_HANDLES: fanotify::InitFlags =
    fanotify::InitFlags::from_bits_retain(nix::libc::FAN_REPORT_FID);

/// The file systems whose handles [`changed_inode`] knows.
pub(crate) const KNOWN_HANDLES: [statfs::FsType; 2] = [statfs::EXT4_SUPER_MAGIC, XFS_SUPER_MAGIC];
/// `nix` lacks it for musl.
const XFS_SUPER_MAGIC: statfs::FsType = statfs::FsType(0x5846_5342);

/// The size of one read from fanotify, and a bound on that of one event.
const BUFFER_BYTES: usize = 64 << 10;
const MAX_EVENT_BYTES: usize = 256;

/// The kernel keeps 16,384 events by default.
const READ_INTERVAL: Duration = Duration::from_millis(10);

/// With more changed names than this, the next pass visits all files.
const MAX_CHANGED_NAMES: usize = 200_000;

const MAX_WATCHES_FILE: &str = "/proc/sys/fs/inotify/max_user_watches";

/// The names that have changed in each directory. A directory without any has changed itself.
pub(crate) type Changes = BTreeMap<PathBuf, BTreeSet<OsString>>;

/// Watches the directories of one volume.
pub(crate) struct ChangeTracker {
    events: Arc<Mutex<Events>>,
    /// By their paths relative to the volume, when they were last visited.
    directories: HashMap<WatchDescriptor, PathBuf>,
    max_watches: usize,
}

struct Events {
    inotify: Inotify,
    changed: BTreeSet<(WatchDescriptor, Option<OsString>)>,
    /// `None` unless it covers all directories.
    fanotify: Option<Fanotify>,
    /// A directory of each file, by its inode.
    parents: HashMap<u64, WatchDescriptor>,
    /// Only those in `parents`.
    changed_inodes: BTreeSet<u64>,
    is_complete: bool,
}

impl Events {
    fn read(&mut self) {
        self.read_names();
        self.read_inodes();
    }

    fn read_inodes(&mut self) {
        let Some(fanotify) = &self.fanotify else { return };
        let mut buffer = vec![0; BUFFER_BYTES];

        let mut count = 0;
        while count < MAX_CHANGED_NAMES && self.changed_inodes.len() < MAX_CHANGED_NAMES {
            let length = match nix::unistd::read(fanotify, &mut buffer) {
                Ok(length) => length,
                Err(Errno::EAGAIN) => return,
                Err(_) => break,
            };

            let mut rest = &buffer[..length];
            while let Some(event) = split_event(&mut rest) {
                count += 1;
                match changed_inode(event) {
                    Some(inode) if self.parents.contains_key(&inode) => {
                        self.changed_inodes.insert(inode);
                    }
                    Some(_) => {}
                    None => self.is_complete = false,
                }
            }

            // The queue was empty then. On a busy host, it is not for long.
            if length + MAX_EVENT_BYTES < BUFFER_BYTES {
                return;
            }
        }
        self.is_complete = false;
    }

    fn read_names(&mut self) {
        // A pod must not keep the reader busy for good.
        let mut count = 0;
        while count < MAX_CHANGED_NAMES {
            let events = match self.inotify.read_events() {
                Ok(events) => events,
                Err(Errno::EAGAIN) => return,
                Err(_) => break,
            };

            count += events.len();
            for event in events {
                let may_hide_change =
                    self.fanotify.is_none() && event.mask.contains(AddWatchFlags::IN_CREATE);
                self.is_complete &= !event.mask.contains(AddWatchFlags::IN_Q_OVERFLOW)
                    && !may_hide_change
                    && self.changed.len() < MAX_CHANGED_NAMES;
                if self.is_complete {
                    self.changed.insert((event.wd, event.name));
                }
            }
        }
        self.is_complete = false;
    }
}

/// Takes the first event from what fanotify has returned. Each starts with its length.
fn split_event<'a>(events: &mut &'a [u8]) -> Option<&'a [u8]> {
    let length = u32::from_ne_bytes(*events.first_chunk()?);
    events.split_off(..usize::try_from(length).ok()?.max(1))
}

/// Returns the inode in the file handle of an event. One without a handle reports an overflow.
///
/// See `fanotify(7)`, and `enum fid_type` in Linux' `exportfs.h`.
fn changed_inode(event: &[u8]) -> Option<u64> {
    /// The event's metadata, the header of its record, the file system's ID and the handle's length come first.
    const HANDLE_TYPE_OFFSET: usize = 24 + 4 + 8 + 4;
    const FILEID_INO32_GEN: i32 = 1;
    const FILEID_INO64_GEN: i32 = 0x81;

    let (handle_type, handle) = event.get(HANDLE_TYPE_OFFSET..)?.split_first_chunk()?;
    match i32::from_ne_bytes(*handle_type) {
        FILEID_INO32_GEN => Some(u32::from_ne_bytes(*handle.first_chunk()?).into()),
        FILEID_INO64_GEN => Some(u64::from_ne_bytes(*handle.first_chunk()?)),
        _ => None,
    }
}

impl ChangeTracker {
    /// Returns `None` if the host has no instance or thread to spare.
    pub(crate) fn start() -> Option<Self> {
        let limit: usize = fs::read_to_string(MAX_WATCHES_FILE).ok()?.trim().parse().ok()?;
        let inotify = Inotify::init(InitFlags::IN_NONBLOCK | InitFlags::IN_CLOEXEC).ok()?;
        let flags = fanotify::InitFlags::FAN_NONBLOCK | fanotify::InitFlags::FAN_CLOEXEC;
        let fanotify = Fanotify::init(flags | REPORT_FILE_HANDLES, EventFFlags::O_RDONLY);
        let events = Events {
            inotify,
            changed: BTreeSet::new(),
            fanotify: fanotify.ok(),
            parents: HashMap::new(),
            changed_inodes: BTreeSet::new(),
            is_complete: false,
        };
        let events = Arc::new(Mutex::new(events));

        let shared = Arc::downgrade(&events);
        let keep_reading = move || {
            while shared.upgrade().map(|events| events.lock().read()).is_some() {
                std::thread::sleep(READ_INTERVAL);
            }
        };
        std::thread::Builder::new().spawn(keep_reading).ok()?;

        // All processes of root share the limit.
        let max_watches = limit / 2;
        Some(Self { events, directories: HashMap::new(), max_watches })
    }

    /// Watches the directory at `path` before it is listed. Returns `None` if it cannot.
    pub(crate) fn watch(&mut self, path: &Path, relative: &Path) -> Option<WatchDescriptor> {
        let mut events = self.events.lock();
        let watch = events.inotify.add_watch(path, NAME_EVENTS).ok()?;

        // Any directory may be the top of another file system.
        let flags = MarkFlags::FAN_MARK_ADD | MarkFlags::FAN_MARK_FILESYSTEM;
        if let Some(fanotify) = &events.fanotify {
            let is_marked = KNOWN_HANDLES.contains(&statfs::statfs(path).ok()?.filesystem_type())
                && fanotify.mark(flags, INODE_EVENTS, nix::fcntl::AT_FDCWD, Some(path)).is_ok();
            if !is_marked {
                events.is_complete &= self.directories.is_empty();
                events.fanotify = None;
            }
        }

        self.directories.insert(watch, relative.to_owned());
        (self.directories.len() <= self.max_watches).then_some(watch)
    }

    /// Watches a file before it is copied.
    pub(crate) fn add_file(&mut self, inode: u64, parent: WatchDescriptor) {
        self.events.lock().parents.insert(inode, parent);
    }

    /// Returns the directories that had one of `inodes` when it was last visited.
    pub(crate) fn parents_of(&self, inodes: &BTreeSet<u64>) -> BTreeSet<PathBuf> {
        let events = self.events.lock();
        let watches = inodes.iter().filter_map(|inode| events.parents.get(inode));
        BTreeSet::from_iter(watches.filter_map(|watch| self.directories.get(watch)).cloned())
    }

    /// Returns what has changed since the last call, or `None` if that is not known. Adds the changed files to
    /// `inodes`.
    pub(crate) fn take(&mut self, inodes: &mut BTreeSet<u64>) -> Option<Changes> {
        let mut events = self.events.lock();
        events.read();
        inodes.append(&mut events.changed_inodes);
        let changed = std::mem::take(&mut events.changed);
        if !std::mem::replace(&mut events.is_complete, true) {
            return None;
        }

        let mut changes = Changes::new();
        for (watch, name) in changed {
            changes.entry(self.directories.get(&watch)?.clone()).or_default().extend(name);
        }
        Some(changes)
    }
}

#[cfg(test)]
impl ChangeTracker {
    /// Behaves as on a file system whose handles are unknown.
    pub(crate) fn stop_fanotify(&self) {
        self.events.lock().fanotify = None;
    }
}

/// Returns the inodes of the files that the processes of `cgroups` have open, or have mapped as
/// shared. They may be of any file system.
pub(crate) fn open_inodes(cgroups: &[String]) -> BTreeSet<u64> {
    let entries = |dir: &Path| fs::read_dir(dir).into_iter().flatten().flatten();
    let mut pending = crate::pause::cgroup_dirs(cgroups);
    let mut inodes = BTreeSet::new();

    // A process or a cgroup that cannot be read has just ended.
    while let Some(dir) = pending.pop() {
        pending.extend(entries(&dir).map(|entry| entry.path()).filter(|path| path.is_dir()));

        for pid in fs::read_to_string(dir.join("cgroup.procs")).unwrap_or_default().lines() {
            let process = Path::new("/proc").join(pid);
            let files = entries(&process.join("fd")).filter_map(|fd| fd.path().metadata().ok());
            inodes.extend(files.filter(fs::Metadata::is_file).map(|file| file.ino()));

            let maps = fs::read(process.join("maps")).unwrap_or_default();
            inodes.extend(String::from_utf8_lossy(&maps).lines().filter_map(shared_inode));
        }
    }
    inodes
}

/// Parses a line of `/proc/PID/maps`: address, permissions, offset, device, inode and path.
fn shared_inode(line: &str) -> Option<u64> {
    let mut fields = line.split_whitespace();
    if fields.nth(1)?.ends_with('s') { fields.nth(2)?.parse().ok() } else { None }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_shared_mappings_can_change_a_file() {
        for (permissions, inode) in [("rw-s", Some(42)), ("r--s", Some(42)), ("rw-p", None)] {
            let line = format!("7f00-7f10 {permissions} 00000000 fe:00 42     /data/a b");
            assert_eq!(shared_inode(&line), inode);
        }
    }
}
