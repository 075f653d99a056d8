//! Container log rotation: renames logs that exceed the size limit and deletes the oldest rotated
//! files.
//!
//! Upstream: `pkg/kubelet/logs`.

use std::io;
use std::path::{Path, PathBuf};
use std::time::Duration;

use daemon::Context;
use jiff::Timestamp;

use crate::pod::RuntimeState;
use crate::runtime::Runtime;

/// How often the logs are measured, and how often after one was too large. A container can log 100 MB a second.
const PERIOD: Duration = Duration::from_secs(2);
const BUSY_PERIOD: Duration = Duration::from_millis(200);

/// For how many measurements the shorter period lasts.
const BUSY_ROUNDS: u32 = 100;

/// When container logs are rotated. Upstream: `LogRotatePolicy`.
#[derive(Clone, Copy, Debug)]
pub(crate) struct LogRotatePolicy {
    /// The size above which a log file is rotated.
    pub(crate) max_bytes: u64,
    /// The number of log files to keep per container.
    pub(crate) max_files: usize,
}

/// Rotates the logs below `root` until shutdown.
pub(crate) async fn run(
    root: PathBuf,
    LogRotatePolicy { max_bytes, max_files }: LogRotatePolicy,
    runtime: Runtime,
    ctx: Context,
) -> anyhow::Result<()> {
    let mut first = true;
    let mut busy_rounds = 0_u32;
    loop {
        let period = if busy_rounds > 0 { BUSY_PERIOD } else { PERIOD };
        busy_rounds = busy_rounds.saturating_sub(1);
        tokio::select! {
            () = ctx.shutdown.cancelled() => return Ok(()),
            () = tokio::time::sleep(period) => {}
        }

        let dir = root.clone();
        let tasks = ctx.tasks.clone();
        let oversized =
            tasks.spawn_blocking(move || oversized_logs(&dir, max_bytes)).await.unwrap_or_default();

        // A previous agent may have been killed between renaming a log and reopening it.
        let is_first = std::mem::take(&mut first);
        if oversized.is_empty() && !is_first {
            continue;
        }

        let pods = match runtime.pods().await {
            Ok(pods) => pods,
            Err(error) => {
                tracing::warn!(%error, "failed to list containers for log rotation");
                continue;
            }
        };

        for container in pods.values().flat_map(|pod| &pod.containers) {
            let path = Path::new(&container.log_path);
            if container.state == RuntimeState::Running
                && is_first
                && path.parent().is_some()
                && !path.exists()
            {
                let reopened = runtime.reopen_log(&container.id).await;
                tracing::info!(
                    log = container.log_path,
                    ?reopened,
                    "reopened missing container log"
                );
            }

            if container.state != RuntimeState::Running || !oversized.iter().any(|log| log == path)
            {
                continue;
            }

            busy_rounds = BUSY_ROUNDS;
            let rotated = async {
                let rotated_path = rotate(path, max_files, ctx.clock.now())?;
                if let Err(error) = runtime.reopen_log(&container.id).await {
                    // The container has probably just exited.
                    tracing::info!(%error, log = container.log_path, "failed to reopen container log");
                    std::fs::rename(rotated_path, path)?;
                }

                trim(path, max_bytes * (max_files as u64 - 1).max(1))
            };

            if let Err(error) = rotated.await {
                tracing::warn!(%error, log = container.log_path, "failed to rotate container log");
            }
        }
    }
}

/// Returns the logs (`<pod>/<container>/<attempt>.log`) that exceed `max_bytes`.
fn oversized_logs(root: &Path, max_bytes: u64) -> Vec<PathBuf> {
    let entries = |dir: &Path| std::fs::read_dir(dir).into_iter().flatten().flatten();
    let mut paths = Vec::new();
    for container in entries(root).flat_map(|pod| entries(&pod.path())) {
        for log in entries(&container.path()) {
            let path = log.path();
            let size = log.metadata().map_or(0, |metadata| metadata.len());
            if path.extension().is_some_and(|e| e == "log") && size > max_bytes {
                paths.push(path);
            }
        }
    }

    paths
}

/// Returns the rotated files of `log`, oldest first.
pub(super) fn rotated_files(log: &Path) -> io::Result<Vec<PathBuf>> {
    let is_rotated = |path: &PathBuf| {
        let stamp = path.extension().unwrap_or_default().as_encoded_bytes();
        path.file_stem() == log.file_name()
            && !stamp.is_empty()
            && stamp.iter().all(|byte| byte.is_ascii_digit() || *byte == b'-')
    };

    let entries = std::fs::read_dir(log.parent().ok_or(io::ErrorKind::NotFound)?)?;
    let mut files: Vec<_> =
        entries.flatten().map(|entry| entry.path()).filter(is_rotated).collect();
    files.sort();
    Ok(files)
}

/// Renames a log with a timestamp suffix and deletes the oldest rotated files. Returns the new
/// path.
fn rotate(log: &Path, max_files: usize, now: Timestamp) -> io::Result<PathBuf> {
    let old = rotated_files(log)?;

    // Leave room for the current log and the one being rotated.
    let kept = max_files.saturating_sub(2);
    for path in &old[..old.len().saturating_sub(kept)] {
        std::fs::remove_file(path)?;
    }

    let stamp = now.strftime("%Y%m%d-%H%M%S-%3f");
    let rotated_path = PathBuf::from(format!("{}.{stamp}", log.display()));
    std::fs::rename(log, &rotated_path).map(|()| rotated_path)
}

/// Deletes the oldest rotated files of `log` that exceed `max_bytes` together. A file can be far above its limit
/// when it is rotated, and then goes at the next rotation.
fn trim(log: &Path, max_bytes: u64) -> io::Result<()> {
    let mut total_bytes = 0;
    for (age, path) in rotated_files(log)?.into_iter().rev().enumerate() {
        total_bytes += path.metadata()?.len();
        if age > 0 && total_bytes > max_bytes {
            std::fs::remove_file(path)?;
        }
    }
    Ok(())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn rotation_deletes_oldest_files() {
        let dir = tempfile::tempdir().unwrap();
        for i in 0..6 {
            let log = dir.path().join("0.log");
            std::fs::write(&log, format!("{i}")).unwrap();
            rotate(&log, 5, Timestamp::from_second(1_000_000 + i).unwrap()).unwrap();
        }

        std::fs::write(dir.path().join("0.log"), "now").unwrap();
        let mut names: Vec<String> = std::fs::read_dir(dir.path())
            .unwrap()
            .map(|entry| entry.unwrap().file_name().to_string_lossy().into_owned())
            .collect();
        names.sort();
        assert_eq!(names.len(), 5, "{names:?}");
        assert!(names.contains(&"0.log.19700112-134645-000".to_owned()), "{names:?}");
    }

    #[test]
    fn oversized_files_do_not_add_up() {
        let dir = tempfile::tempdir().unwrap();
        let log = dir.path().join("0.log");
        for (millisecond, bytes, kept) in [(0, 10, 1), (1, 10, 2), (2, 500, 1), (3, 10, 1)] {
            std::fs::write(&log, vec![0; bytes]).unwrap();
            rotate(&log, 5, Timestamp::from_millisecond(millisecond).unwrap()).unwrap();
            trim(&log, 40).unwrap();
            assert_eq!(rotated_files(&log).unwrap().len(), kept, "{millisecond}");
        }
    }
}
