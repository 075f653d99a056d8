//! Keeps the logs of deleted pods, within an age and a size limit.
//!
//! Each pod has the directory `SECONDS_BYTES_NAMESPACE_UID`, so a listing is the whole index. It
//! gets that name only when it is complete, and loses it before it is deleted.

use std::collections::HashMap;
use std::path::{Path, PathBuf};
use std::time::Duration;
use std::{fs, io};

use daemon::{Clock, ExpiryClock};
use parking_lot::Mutex;

use super::symlinks::dir_entries;

/// The least that a pod is charged, for its directories. It also bounds the number of pods.
const MIN_POD_BYTES: u64 = 64 << 10;

/// A pod that exceeds the size limit divided by this loses its rotated files.
const LARGE_POD_DIVISOR: u64 = 4;

/// The name of a directory that is being filled or deleted.
const PARTIAL_DIR: &str = "partial";

/// The limits of [`DeletedPodLogs`]. If one is zero, nothing is kept.
#[derive(Clone, Copy, Debug)]
pub(crate) struct RetentionPolicy {
    pub(crate) max_age: Duration,
    pub(crate) max_bytes: u64,
}

/// The logs of one deleted pod.
#[derive(Debug, PartialEq, Eq, PartialOrd, Ord)]
struct KeptPod {
    /// When they were moved here, in Unix seconds.
    deleted_seconds: i64,
    bytes: u64,
    namespace: String,
    uid: String,
}

impl KeptPod {
    fn parse(dir: &Path) -> Option<Self> {
        let mut parts = dir.file_name()?.to_str()?.splitn(4, '_');
        Some(Self {
            deleted_seconds: parts.next()?.parse().ok()?,
            bytes: parts.next()?.parse().ok()?,
            namespace: parts.next()?.to_owned(),
            uid: parts.next()?.to_owned(),
        })
    }

    fn dir_name(&self) -> String {
        format!("{}_{}_{}_{}", self.deleted_seconds, self.bytes, self.namespace, self.uid)
    }
}

/// The logs of this node's deleted pods. All methods block.
#[derive(Debug)]
pub(crate) struct DeletedPodLogs {
    dir: PathBuf,
    policy: RetentionPolicy,
    clock: Clock,
    expiry: ExpiryClock,
    /// Held while `dir` changes.
    changing: Mutex<()>,
}

impl DeletedPodLogs {
    pub(crate) fn new(dir: PathBuf, policy: RetentionPolicy, clock: Clock) -> Self {
        Self {
            dir,
            policy,
            expiry: ExpiryClock::new(clock.clone()),
            clock,
            changing: Mutex::default(),
        }
    }

    /// Returns the pods, oldest first.
    fn list(&self) -> Vec<KeptPod> {
        let mut pods: Vec<_> =
            dir_entries(self.dir.clone()).filter_map(|dir| KeptPod::parse(&dir)).collect();
        pods.sort();
        pods
    }

    /// Returns the directory with the logs of a pod, which has one directory for each container.
    pub(crate) fn find(&self, uid: &str) -> Option<PathBuf> {
        self.list().iter().rfind(|pod| pod.uid == uid).map(|pod| self.dir.join(pod.dir_name()))
    }

    /// Moves or copies the logs of a pod from its log directory, `NAMESPACE_NAME_UID`.
    pub(crate) fn keep(&self, pod_log_dir: &Path, uid: &str) -> io::Result<()> {
        let files = log_files(pod_log_dir, self.policy.max_bytes / LARGE_POD_DIVISOR);
        let name = pod_log_dir.file_name().unwrap_or_default().to_string_lossy();
        let pod = KeptPod {
            deleted_seconds: self.clock.now().as_second(),
            bytes: total_bytes(&files).max(MIN_POD_BYTES),
            namespace: name.split('_').next().unwrap_or_default().to_owned(),
            uid: uid.to_owned(),
        };

        // An interrupted cleanup may have deleted some of the originals since it kept them.
        let _guard = self.changing.lock();
        let is_too_large = pod.bytes > self.policy.max_bytes;
        if files.is_empty() || is_too_large || self.is_expired(&pod) || self.find(uid).is_some() {
            return Ok(());
        }

        let partial = self.clear_partial_dir()?;
        daemon::private_files::create_dir(&self.dir)?;
        for file in &files {
            let copy = partial.join(file.strip_prefix(pod_log_dir).map_err(io::Error::other)?);
            fs::create_dir_all(copy.parent().unwrap_or(&partial))?;

            // The logs may be on another file system.
            fs::hard_link(file, &copy).or_else(|_| fs::copy(file, &copy).map(drop))?;
        }

        fs::rename(partial, self.dir.join(pod.dir_name()))?;
        self.delete_while(|| false)
    }

    /// Deletes what exceeds the limits.
    pub(crate) fn prune(&self) -> io::Result<()> {
        let _guard = self.changing.lock();
        self.delete_while(|| false)
    }

    /// Deletes logs while `is_needed`, if they are on the file system of `path`.
    pub(crate) fn free_space(&self, path: &Path, is_needed: impl Fn() -> bool) -> io::Result<()> {
        let device = |path: &Path| {
            path.metadata().ok().map(|metadata| std::os::unix::fs::MetadataExt::dev(&metadata))
        };
        let _guard = self.changing.lock();
        self.delete_while(|| device(path) == device(&self.dir) && is_needed())
    }

    /// Deletes the expired pods. Then, while the rest is too large or `is_needed`, it deletes the
    /// oldest pod of the namespace that uses the most.
    fn delete_while(&self, is_needed: impl Fn() -> bool) -> io::Result<()> {
        self.clear_partial_dir()?;
        let mut pods = self.list();
        pods.extract_if(.., |pod| self.is_expired(pod)).try_for_each(|pod| self.delete(&pod))?;

        let mut usage = HashMap::<String, u64>::new();
        pods.iter().for_each(|pod| *usage.entry(pod.namespace.clone()).or_default() += pod.bytes);

        while usage.values().sum::<u64>() > self.policy.max_bytes || is_needed() {
            let most = usage.values().max();
            let Some(index) = pods.iter().position(|pod| usage.get(&pod.namespace) == most) else {
                break;
            };

            let pod = pods.remove(index);
            self.delete(&pod)?;
            usage.entry(pod.namespace).and_modify(|bytes| *bytes -= pod.bytes);
        }
        Ok(())
    }

    fn is_expired(&self, pod: &KeptPod) -> bool {
        let cutoff = self.expiry.cutoff(self.policy.max_age);
        cutoff.is_some_and(|cutoff| pod.deleted_seconds <= cutoff.as_second())
    }

    fn delete(&self, pod: &KeptPod) -> io::Result<()> {
        fs::rename(self.dir.join(pod.dir_name()), self.dir.join(PARTIAL_DIR))?;
        self.clear_partial_dir().map(drop)
    }

    fn clear_partial_dir(&self) -> io::Result<PathBuf> {
        let partial = self.dir.join(PARTIAL_DIR);
        if partial.exists() {
            fs::remove_dir_all(&partial)?;
        }
        Ok(partial)
    }
}

/// Returns a pod's log files, without the rotated ones if they all exceed `max_bytes`.
fn log_files(pod_log_dir: &Path, max_bytes: u64) -> Vec<PathBuf> {
    let mut files: Vec<PathBuf> = dir_entries(pod_log_dir.into()).flat_map(dir_entries).collect();
    files.retain(|file| file.symlink_metadata().is_ok_and(|metadata| metadata.is_file()));
    if total_bytes(&files) > max_bytes {
        files.retain(|file| attempt(file).is_some());
    }
    files
}

/// Counts a block for each file, because a pod can have many containers that print nothing.
fn total_bytes(files: &[PathBuf]) -> u64 {
    const BLOCK_BYTES: u64 = 4096;
    files
        .iter()
        .filter_map(|file| file.metadata().ok())
        .map(|metadata| metadata.len() + BLOCK_BYTES)
        .sum()
}

/// Parses the name of `ATTEMPT.log`.
fn attempt(log: &Path) -> Option<u32> {
    log.file_name()?.to_str()?.strip_suffix(".log")?.parse().ok()
}

/// Returns the logs of a container's instances, newest first.
pub(crate) fn instance_logs(pod_dir: &Path, container: &str) -> Vec<PathBuf> {
    let mut logs: Vec<PathBuf> = dir_entries(pod_dir.join(container)).collect();
    logs.retain(|log| attempt(log).is_some());
    logs.sort_by_key(|log| std::cmp::Reverse(attempt(log)));
    logs
}

#[cfg(test)]
mod tests {
    use super::*;

    const HOUR: Duration = Duration::from_secs(3600);

    fn open(dir: &Path, max_age: Duration) -> DeletedPodLogs {
        let policy = RetentionPolicy { max_age, max_bytes: 4 * MIN_POD_BYTES };
        DeletedPodLogs::new(dir.join("deleted"), policy, Clock::system())
    }

    fn delete_pod(dir: &Path, namespace: &str, uid: &str, files: &[(&str, u64)]) {
        let pod_dir = dir.join(format!("pods/{namespace}_pod_{uid}"));
        fs::create_dir_all(pod_dir.join("c")).unwrap();
        for (name, bytes) in files {
            fs::File::create(pod_dir.join("c").join(name)).unwrap().set_len(*bytes).unwrap();
        }

        open(dir, HOUR).keep(&pod_dir, uid).unwrap();
        fs::remove_dir_all(pod_dir).unwrap();
    }

    fn uids(dir: &Path) -> Vec<String> {
        let mut uids: Vec<_> = open(dir, HOUR).list().into_iter().map(|pod| pod.uid).collect();
        uids.sort();
        uids
    }

    #[test]
    fn busy_namespace_displaces_only_its_own_logs() {
        let dir = tempfile::tempdir().unwrap();
        delete_pod(dir.path(), "shop", "0", &[("0.log", 10)]);
        for uid in ["1", "2", "3", "4", "5"] {
            delete_pod(dir.path(), "ci", uid, &[("0.log", 10)]);
        }
        delete_pod(dir.path(), "other", "huge", &[("0.log", 5 * MIN_POD_BYTES)]);
        assert_eq!(uids(dir.path()), ["0", "3", "4", "5"]);

        open(dir.path(), HOUR).free_space(dir.path(), || uids(dir.path()).len() > 2).unwrap();
        assert_eq!(uids(dir.path()), ["0", "5"]);

        open(dir.path(), Duration::ZERO).prune().unwrap();
        assert_eq!(fs::read_dir(dir.path().join("deleted")).unwrap().count(), 0);
    }

    #[test]
    fn large_pod_keeps_the_end_of_each_instance() {
        let dir = tempfile::tempdir().unwrap();
        let rotated = ("10.log.20260101-000000", 9 * MIN_POD_BYTES);
        delete_pod(dir.path(), "shop", "u", &[("9.log", 10), ("10.log", 10), rotated]);

        let kept = open(dir.path(), HOUR).find("u").unwrap();
        assert_eq!(instance_logs(&kept, "c"), [kept.join("c/10.log"), kept.join("c/9.log")]);
        assert!(!kept.join("c").join(rotated.0).exists());
    }
}
