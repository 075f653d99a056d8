//! Gives restored files their holes back, which the restic 0.14 of Debian 12 does not do.

use std::fs::{File, FileTimes};
use std::io;
use std::os::unix::fs::FileExt as _;
use std::path::Path;

use daemon::file_tree;
use rustix::fs::{FallocateFlags, FileType, Mode, OFlags};
use rustix::io::Errno;

/// A run of zeros becomes a hole in pieces of this size.
const HOLE_BYTES: usize = 256 << 10;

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
    use std::fs;
    use std::os::unix::fs::MetadataExt as _;
    use std::time::SystemTime;

    use super::*;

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
