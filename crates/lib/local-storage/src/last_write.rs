//! Finds out when a volume was last written to, even if the clock was behind then.
//!
//! A pod cannot set `ctime`, so the newest one is the answer under a steady clock. Each backup also leaves a
//! [`WriteMark`], against which any later write shows, whatever time it has.

use std::io;
use std::path::{Path, PathBuf};

use daemon::file_tree;
use serde::{Deserialize, Serialize};
use well_known::annotations::LinkedFolder;

/// What a walk has seen of a volume's files.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase")]
pub(crate) struct WriteMark {
    /// The sum of all `ctime`s, in nanoseconds.
    checksum: i64,
    /// The last write before the walk, in Unix milliseconds.
    pub(crate) last_write_millis: i64,
    /// No write after the walk counts as this old, in Unix milliseconds.
    floor_millis: i64,
}

impl WriteMark {
    /// Walks the volume in `directory`, and its linked folder. Returns `None` if that fails.
    pub(crate) fn read(
        directory: &Path,
        folder: Option<&LinkedFolder>,
        earlier: Option<Self>,
    ) -> Option<Self> {
        let mut roots = vec![directory.canonicalize().ok()?];
        if let Some(folder) = folder {
            let entries = folder.entries.iter().map(|entry| folder.path.join(entry));
            roots.extend(entries.filter(|path| path.exists()));
        }

        let seen = Self::walk(&roots).ok()?;
        Some(earlier.map_or(seen, |earlier| seen.after(earlier)))
    }

    fn walk(roots: &[PathBuf]) -> io::Result<Self> {
        let mut mark = Self { checksum: 0, last_write_millis: 0, floor_millis: 0 };

        for root in roots {
            file_tree::walk(root, |entry| {
                let nanos = entry.stat.st_ctime.wrapping_mul(1_000_000_000);
                let nanos = nanos.wrapping_add_unsigned(entry.stat.st_ctime_nsec);
                mark.checksum = mark.checksum.wrapping_add(nanos);
                mark.last_write_millis = mark.last_write_millis.max(nanos / 1_000_000);
                Ok(())
            })?;
        }
        Ok(mark)
    }

    /// Corrects the time with what an `earlier` walk has seen.
    fn after(self, earlier: Self) -> Self {
        if self.checksum == earlier.checksum {
            return earlier;
        }
        Self { last_write_millis: earlier.later_write_at(self.last_write_millis), ..self }
    }

    /// Returns the time of a write after this walk, for which the clock said `millis`.
    pub(crate) fn later_write_at(self, millis: i64) -> i64 {
        millis.max(self.floor_millis + 1)
    }

    /// Returns the mark of a backup that was captured at `millis`, after this walk.
    pub(crate) fn captured_at(self, millis: i64) -> Self {
        Self { floor_millis: millis.max(self.last_write_millis), ..self }
    }
}

#[cfg(test)]
mod tests {
    use std::fs;

    use super::*;

    #[test]
    fn write_under_a_clock_that_is_behind_is_newer_than_the_backup() {
        let volume = tempfile::tempdir().unwrap();
        let read = |earlier| WriteMark::read(volume.path(), None, earlier).unwrap();

        let before = read(None);
        let backup_millis = before.last_write_millis + 3_600_000;
        let mark = Some(before.captured_at(backup_millis));
        assert_eq!(read(mark).last_write_millis, before.last_write_millis);

        fs::write(volume.path().join("table"), "rows").unwrap();
        assert!(read(mark).last_write_millis > backup_millis);
    }
}
