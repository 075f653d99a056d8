//! The log backend: appends events to a file, and rotates it by size.
//!
//! Rotated files are named as kube-apiserver names them, such as
//! `audit-2026-01-31T12-00-00.000.log`. No other file is ever deleted.

use std::fs::{self, File};
use std::io::{self, Write as _};
use std::os::unix::fs::{FileExt as _, MetadataExt as _};
use std::path::{Path, PathBuf};

use daemon::private_files;
use jiff::civil::DateTime;
use jiff::tz::TimeZone;
use jiff::{SignedDuration, Timestamp};

use crate::config::AuditLogConfig;

/// The time in the name of a rotated file, in UTC.
const NAME_TIME_FORMAT: &str = "%Y-%m-%dT%H-%M-%S%.3f";

/// How often to check whether another tool, such as logrotate, has moved or truncated the file.
const RECHECK_INTERVAL: SignedDuration = SignedDuration::from_secs(1);

/// An audit log file and its rotated predecessors.
#[derive(Debug)]
pub(super) struct LogFile {
    path: PathBuf,
    config: AuditLogConfig,
    /// `None` after an error. The next event opens the file again.
    open: Option<OpenFile>,
}

#[derive(Debug)]
struct OpenFile {
    file: File,
    inode: u64,
    size_bytes: u64,
    checked_at: Timestamp,
}

impl LogFile {
    /// Opens the file, creating it and its directory if necessary.
    pub(super) fn open(path: &Path, config: &AuditLogConfig, now: Timestamp) -> io::Result<Self> {
        let open = Some(OpenFile::open(path, now)?);
        let log = Self { path: path.to_owned(), config: config.clone(), open };

        log.prune(now);
        Ok(log)
    }

    /// Appends one line, which must end with a line break. It survives a crash of the process, but
    /// not a power loss.
    pub(super) fn append(&mut self, line: &[u8], now: Timestamp) -> io::Result<()> {
        let current = self.open.take().and_then(|open| open.recheck(&self.path, now));
        let mut open = current.map_or_else(|| OpenFile::open(&self.path, now), Ok)?;

        let max_bytes = self.config.max_size_mb.saturating_mul(1 << 20);
        if max_bytes > 0 && open.size_bytes > 0 && open.size_bytes + line.len() as u64 > max_bytes {
            self.rotate(now)?;
            open = OpenFile::open(&self.path, now)?;
        }

        open.file.write_all(line)?;
        open.size_bytes += line.len() as u64;
        self.open = Some(open);
        Ok(())
    }

    fn rotate(&self, now: Timestamp) -> io::Result<()> {
        // Stay after the newest file even if the clock went back, so that this one is not
        // overwritten or pruned first.
        let newest = self.rotated_files()?.first().map(|(time, _)| *time);
        let time = newest.map_or(now, |newest| now.max(newest + SignedDuration::from_millis(1)));

        fs::rename(&self.path, self.rotated_path(time))?;
        self.prune(now);
        Ok(())
    }

    /// Deletes the rotated files that exceed the limits on their number and age.
    fn prune(&self, now: Timestamp) {
        let AuditLogConfig { max_backups, max_age_days, .. } = self.config;
        let is_due = |index: usize, time: Timestamp| {
            let age_days = now.duration_since(time).as_hours() / 24;
            (max_backups > 0 && index >= max_backups)
                || (max_age_days > 0 && age_days >= i64::from(max_age_days))
        };

        for (index, (time, path)) in self.rotated_files().iter().flatten().enumerate() {
            if is_due(index, *time)
                && let Err(error) = fs::remove_file(path)
            {
                tracing::warn!(%error, file = %path.display(), "failed to delete an old audit log");
            }
        }
    }

    /// Returns the rotated files, newest first.
    fn rotated_files(&self) -> io::Result<Vec<(Timestamp, PathBuf)>> {
        let (prefix, suffix) = self.name_parts();
        let parse = |name: &str| {
            let time = name.strip_prefix(&prefix)?.strip_suffix(&suffix)?;
            TimeZone::UTC.to_timestamp(DateTime::strptime(NAME_TIME_FORMAT, time).ok()?).ok()
        };

        let entries = fs::read_dir(self.path.with_file_name("."))?.flatten();
        let mut files: Vec<_> = entries
            .filter_map(|entry| Some((parse(entry.file_name().to_str()?)?, entry.path())))
            .collect();

        files.sort_by(|a, b| b.cmp(a));
        Ok(files)
    }

    fn rotated_path(&self, time: Timestamp) -> PathBuf {
        let (prefix, suffix) = self.name_parts();
        self.path.with_file_name(format!("{prefix}{}{suffix}", time.strftime(NAME_TIME_FORMAT)))
    }

    /// Returns the text before and after the time in the name of a rotated file.
    fn name_parts(&self) -> (String, String) {
        let stem = self.path.file_stem().unwrap_or_default().to_string_lossy();
        let extension =
            self.path.extension().map(|extension| format!(".{}", extension.to_string_lossy()));
        (format!("{stem}-"), extension.unwrap_or_default())
    }
}

impl OpenFile {
    fn open(path: &Path, now: Timestamp) -> io::Result<Self> {
        if let Some(dir) = path.parent().filter(|dir| !dir.as_os_str().is_empty() && !dir.exists())
        {
            private_files::create_dir(dir)?;
        }

        let mut file = private_files::append(path)?;
        let metadata = file.metadata()?;

        // A full disk or a power loss can leave half a line, which must not corrupt the next one.
        let mut last_byte = *b"\n";
        if metadata.len() > 0 {
            File::open(path)?.read_exact_at(&mut last_byte, metadata.len() - 1)?;
        }
        if last_byte != *b"\n" {
            file.write_all(b"\n")?;
        }

        Ok(Self { file, inode: metadata.ino(), size_bytes: metadata.len(), checked_at: now })
    }

    /// Returns `None` if `path` no longer names this file.
    fn recheck(self, path: &Path, now: Timestamp) -> Option<Self> {
        if now.duration_since(self.checked_at).abs() < RECHECK_INTERVAL {
            return Some(self);
        }

        let metadata = fs::metadata(path).ok().filter(|metadata| metadata.ino() == self.inode)?;
        Some(Self { size_bytes: metadata.len(), checked_at: now, ..self })
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn config() -> AuditLogConfig {
        AuditLogConfig { max_size_mb: 1, max_backups: 2, ..AuditLogConfig::default() }
    }

    fn names(dir: &Path) -> Vec<String> {
        let entries = fs::read_dir(dir).unwrap().flatten();
        let mut names: Vec<_> =
            entries.map(|entry| entry.file_name().into_string().unwrap()).collect();
        names.sort();
        names
    }

    #[test]
    fn rotation_keeps_the_newest_files_and_those_of_others() {
        let dir = tempfile::tempdir().unwrap();
        for name in ["audit-notes.log", "audit.log.1", "audit-2020-01-01T00-00-00.000.log"] {
            fs::write(dir.path().join(name), "").unwrap();
        }

        let now = "2026-01-31T12:00:00Z".parse().unwrap();
        let mut log = LogFile::open(&dir.path().join("audit.log"), &config(), now).unwrap();
        assert_eq!(names(dir.path()), ["audit-notes.log", "audit.log", "audit.log.1"]);

        for byte in *b"abcd" {
            log.append(&[vec![byte; 600 << 10], vec![b'\n']].concat(), now).unwrap();
        }

        let names = names(dir.path());
        assert_eq!(
            names[..2],
            ["audit-2026-01-31T12-00-00.001.log", "audit-2026-01-31T12-00-00.002.log"]
        );
        let first_byte = |name: &String| fs::read(dir.path().join(name)).unwrap().first().copied();
        assert_eq!(names.iter().filter_map(first_byte).collect::<Vec<_>>(), b"bcd");
    }

    #[test]
    fn torn_line_is_ended_and_moved_file_is_recreated() {
        let dir = tempfile::tempdir().unwrap();
        let path = dir.path().join("audit.log");
        fs::write(&path, "{\"torn").unwrap();

        let mut log = LogFile::open(&path, &config(), Timestamp::UNIX_EPOCH).unwrap();
        log.append(b"{}\n", Timestamp::UNIX_EPOCH).unwrap();
        assert_eq!(fs::read_to_string(&path).unwrap(), "{\"torn\n{}\n");

        fs::rename(&path, dir.path().join("moved")).unwrap();
        log.append(b"[]\n", Timestamp::UNIX_EPOCH + RECHECK_INTERVAL).unwrap();
        assert_eq!(fs::read_to_string(&path).unwrap(), "[]\n");
    }
}
