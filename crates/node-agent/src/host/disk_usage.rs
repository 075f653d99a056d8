//! Measures the disk usage of directory trees, like `du -x`.

use std::collections::BTreeMap;
use std::fs;
use std::os::unix::fs::MetadataExt as _;
use std::path::Path;

use collect_btree::CollectBTree as _;

/// The unit of `st_blocks`.
const BLOCK_BYTES: u64 = 512;

/// The disk usage of a directory tree.
#[derive(Clone, Copy, Debug, Default)]
pub(crate) struct DiskUsage {
    pub(crate) bytes: i64,
    pub(crate) inodes: i64,
}

/// Returns the disk usage of each entry in `dir`, by name.
pub(crate) fn disk_usage_by_entry(dir: &Path) -> BTreeMap<String, DiskUsage> {
    let entries = fs::read_dir(dir).into_iter().flatten().flatten();
    let device = fs::metadata(dir).map_or(0, |metadata| metadata.dev());
    let name = |entry: &fs::DirEntry| entry.file_name().to_string_lossy().into_owned();
    entries.map(|entry| (name(&entry), disk_usage(&entry.path(), device))).collect_map()
}

/// Returns the disk usage of a tree on one device. Files deleted during the walk and other mounts,
/// such as tmpfs, are skipped.
pub(crate) fn disk_usage(path: &Path, device: u64) -> DiskUsage {
    let Some(metadata) =
        fs::symlink_metadata(path).ok().filter(|metadata| metadata.dev() == device)
    else {
        return DiskUsage::default();
    };

    let bytes = i64::try_from(metadata.blocks() * BLOCK_BYTES).unwrap_or(i64::MAX);
    let mut total = DiskUsage { bytes, inodes: 1 };
    if metadata.is_dir() {
        for entry in fs::read_dir(path).into_iter().flatten().flatten() {
            let child = disk_usage(&entry.path(), device);
            total.bytes = total.bytes.saturating_add(child.bytes);
            total.inodes += child.inodes;
        }
    }

    total
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn directories_are_measured() {
        let dir = tempfile::tempdir().unwrap();
        fs::create_dir_all(dir.path().join("a/b")).unwrap();
        fs::write(dir.path().join("a/b/file"), vec![1; 100_000]).unwrap();
        fs::create_dir(dir.path().join("c")).unwrap();

        let sizes = disk_usage_by_entry(dir.path());
        assert!(sizes["a"].bytes >= 100_000 && sizes["c"].bytes < 100_000, "{sizes:?}");
        assert_eq!((sizes["a"].inodes, sizes["c"].inodes), (3, 1));
    }
}
