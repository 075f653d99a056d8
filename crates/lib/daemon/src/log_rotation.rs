//! Size-based rotation of a log file that other processes keep open, such as containerd's.
//!
//! The file is copied and then truncated, like logrotate's `copytruncate`. Its writers must have
//! opened it for appending. Lines that they write between the two steps are lost.

use std::fs::{self, File, OpenOptions};
use std::io::{self, Read as _, Seek as _, SeekFrom};
use std::path::{Path, PathBuf};
use std::time::Duration;

use crate::context::Context;
use crate::private_files;

/// The size at which a log is rotated.
pub const MAX_LOG_BYTES: u64 = 20 << 20;

const CHECK_INTERVAL: Duration = Duration::from_secs(5);

/// Returns the path of the rotated copy of `log`. The suffix is not a number, so that the files of
/// an operator's logrotate are never overwritten.
#[must_use]
pub fn previous_path(log: &Path) -> PathBuf {
    let mut path = log.as_os_str().to_owned();
    path.push(".previous");
    path.into()
}

/// Spawns a task that rotates `log` whenever it exceeds [`MAX_LOG_BYTES`], until shutdown.
pub fn start(log: PathBuf, ctx: &Context) {
    let tasks = ctx.tasks.clone();

    ctx.tasks.spawn_loop("log file rotation", async move {
        loop {
            let path = log.clone();
            let rotation = tasks.spawn_blocking(move || rotate_if_larger(&path, MAX_LOG_BYTES));
            if let Ok(Err(error)) = rotation.await {
                tracing::warn!(%error, log = %log.display(), "failed to keep a copy of the rotated log");
            }

            tokio::time::sleep(CHECK_INTERVAL).await;
        }
    });
}

/// Empties a regular file that exceeds `max_bytes`, and keeps its end as the previous log.
fn rotate_if_larger(log: &Path, max_bytes: u64) -> io::Result<()> {
    let is_due = |metadata: fs::Metadata| metadata.is_file() && metadata.len() > max_bytes;
    if !fs::symlink_metadata(log).is_ok_and(is_due) {
        return Ok(());
    }

    let mut file = OpenOptions::new().read(true).write(true).open(log)?;
    let copied = copy_end(&mut file, &previous_path(log), max_bytes);

    // Truncate even without a copy: the disk is probably full, and the store may share it.
    file.set_len(0).and(copied)
}

/// Replaces `target` with the last `max_bytes` of `file`, and whatever is appended meanwhile.
fn copy_end(file: &mut File, target: &Path, max_bytes: u64) -> io::Result<()> {
    match fs::remove_file(target) {
        Err(error) if error.kind() != io::ErrorKind::NotFound => return Err(error),
        _ => {}
    }

    file.seek(SeekFrom::Start(file.metadata()?.len().saturating_sub(max_bytes)))?;
    io::copy(&mut file.take(2 * max_bytes), &mut private_files::append(target)?).map(drop)
}

#[cfg(test)]
mod tests {
    use std::io::Write as _;

    use super::*;

    #[test]
    fn writer_continues_at_the_start_of_a_rotated_log() {
        let dir = tempfile::tempdir().unwrap();
        let log = dir.path().join("a.log");
        let mut writer = private_files::append(&log).unwrap();

        let mut write_and_rotate = |text: &str| {
            writer.write_all(text.as_bytes()).unwrap();
            rotate_if_larger(&log, 4).unwrap();
            [log.clone(), previous_path(&log)].map(|p| fs::read_to_string(p).unwrap_or_default())
        };

        assert_eq!(write_and_rotate("abcd"), ["abcd", ""]);
        assert_eq!(write_and_rotate("ef"), ["", "cdef"]);
        assert_eq!(write_and_rotate("g"), ["g", "cdef"]);
        assert_eq!(write_and_rotate("hijk"), ["", "hijk"]);
    }

    #[test]
    fn log_is_truncated_even_if_it_cannot_be_copied() {
        let dir = tempfile::tempdir().unwrap();
        let log = dir.path().join("a.log");
        fs::write(&log, "too long").unwrap();
        fs::create_dir(previous_path(&log)).unwrap();

        assert!(rotate_if_larger(&log, 4).is_err());
        assert_eq!(fs::read_to_string(&log).unwrap(), "");
    }

    #[test]
    fn target_of_a_symlink_is_not_truncated() {
        let dir = tempfile::tempdir().unwrap();
        let log = dir.path().join("a.log");
        fs::write(dir.path().join("target"), "too long").unwrap();
        std::os::unix::fs::symlink("target", &log).unwrap();

        rotate_if_larger(&log, 4).unwrap();
        assert_eq!(fs::read_to_string(&log).unwrap(), "too long");
    }
}
