//! Measures the disk usage of directory trees, like `du -x`.

use std::collections::BTreeMap;
use std::fs;
use std::os::unix::fs::MetadataExt as _;
use std::path::Path;

use collect_btree::CollectBTree as _;
use daemon::file_tree;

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

/// Returns the disk usage of a tree, which is none if it is not on `device` or cannot be read.
pub(crate) fn disk_usage(path: &Path, device: u64) -> DiskUsage {
    let is_on_device = path.symlink_metadata().is_ok_and(|metadata| metadata.dev() == device);
    let usage = if is_on_device { file_tree::usage(path).ok() } else { None }.unwrap_or_default();
    DiskUsage { bytes: usage.bytes.cast_signed(), inodes: usage.inodes.cast_signed() }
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
