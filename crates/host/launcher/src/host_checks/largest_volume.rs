//! Names the local volume that takes most of a disk that is filling up.

use std::os::unix::fs::MetadataExt as _;
use std::path::{Path, PathBuf};
use std::time::{Duration, SystemTime};

use tokio::task::JoinHandle;

/// How long a result is used. A measurement visits every file.
const MAX_AGE: Duration = Duration::from_secs(300);

/// How long a check waits for a measurement. A later one gets the result of a slower one.
const PATIENCE: Duration = Duration::from_secs(2);

/// What one directory of a volume occupies.
#[derive(Debug, Clone, PartialEq, Eq)]
struct VolumeUsage {
    /// `VOLUME_NAMESPACE_CLAIM`.
    directory: String,
    bytes: u64,
    files: u64,
}

pub(super) struct LargestVolume {
    /// The setting `local_path`.
    root: PathBuf,
    measuring: Option<JoinHandle<Option<String>>>,
    /// On the monotonic clock.
    measured_at: Option<Duration>,
    /// The modification time of `root`, which changes when a volume is created or deleted.
    volumes_changed_at: Option<SystemTime>,
    description: Option<String>,
}

impl LargestVolume {
    pub(super) fn new(root: PathBuf) -> Self {
        Self {
            root,
            measuring: None,
            measured_at: None,
            volumes_changed_at: None,
            description: None,
        }
    }

    pub(super) fn is_on(&self, device: u64) -> bool {
        self.root.metadata().is_ok_and(|metadata| metadata.dev() == device)
    }

    /// Drops the result, which would say nothing about the next shortage.
    pub(super) fn forget(&mut self) {
        *self = Self::new(std::mem::take(&mut self.root));
    }

    /// Returns a clause about the largest volume, if there is one and it is known by now.
    pub(super) async fn describe(&mut self, now: Duration) -> Option<String> {
        let changed_at = self.root.metadata().and_then(|metadata| metadata.modified()).ok();
        if self.measuring.is_none() && changed_at != self.volumes_changed_at {
            self.forget();
            self.volumes_changed_at = changed_at;
        }

        if self.measuring.is_none() && self.measured_at.is_none_or(|time| now > time + MAX_AGE) {
            let root = self.root.clone();
            self.measuring = Some(tokio::task::spawn_blocking(move || describe(&measure(&root))));
        }

        if let Some(task) = &mut self.measuring
            && let Ok(result) = tokio::time::timeout(PATIENCE, task).await
        {
            self.description = result.ok().flatten();
            self.measuring = None;
            self.measured_at = Some(now);
        }
        self.description.clone()
    }
}

fn measure(root: &Path) -> Vec<VolumeUsage> {
    let mut volumes = Vec::new();
    for entry in root.read_dir().into_iter().flatten().flatten() {
        let directory = entry.file_name().to_string_lossy().into_owned();
        if let Ok(usage) = daemon::file_tree::usage(&entry.path()) {
            volumes.push(VolumeUsage { directory, bytes: usage.bytes, files: usage.inodes });
        }
    }
    volumes
}

fn describe(volumes: &[VolumeUsage]) -> Option<String> {
    let claims = volumes.iter().filter_map(|usage| {
        let (_volume, claim) = usage.directory.split_once('_')?;
        Some((claim.replacen('_', "/", 1), usage))
    });
    let (claim, largest) = claims.clone().max_by_key(|(_, usage)| usage.bytes)?;
    let (crowded_claim, crowded) = claims.max_by_key(|(_, usage)| usage.files)?;

    let mebibytes = largest.bytes >> 20;
    let size = format!("its largest volume is that of claim {claim}, with {mebibytes} MiB");
    Some(match crowded.files {
        files if files > largest.files => format!("{size}, and {crowded_claim} has {files} files"),
        _ => format!("{size} in {} files", largest.files),
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn claims_with_most_bytes_and_most_files_are_named() {
        let root = tempfile::tempdir().unwrap();
        for (directory, files, bytes) in
            [("pvc-1_shop_db", 1, 3 << 20), ("pvc-2_mail_spool", 9, 0), (".trash", 20, 1)]
        {
            let directory = root.path().join(directory);
            std::fs::create_dir(&directory).unwrap();
            for name in 0..files {
                let contents = Vec::from_iter((0..bytes).map(|_| rand::random::<u8>()));
                std::fs::write(directory.join(name.to_string()), contents).unwrap();
            }
        }

        assert_eq!(
            describe(&measure(root.path())).unwrap(),
            "its largest volume is that of claim shop/db, with 3 MiB, and mail/spool has 10 files"
        );
    }

    #[tokio::test]
    async fn deleted_volume_is_no_longer_named() {
        let root = tempfile::tempdir().unwrap();
        let volume = root.path().join("pvc-1_shop_db");
        std::fs::create_dir(&volume).unwrap();
        std::fs::File::open(&root).unwrap().set_modified(SystemTime::UNIX_EPOCH).unwrap();

        let mut largest = LargestVolume::new(root.path().to_owned());
        while largest.describe(Duration::ZERO).await.is_none() {}

        std::fs::remove_dir(volume).unwrap();
        assert_eq!(largest.describe(Duration::ZERO).await, None);
    }
}
