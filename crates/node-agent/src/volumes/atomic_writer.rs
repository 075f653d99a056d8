//! Updates a directory of files atomically: readers see either the old or the new set.
//!
//! The files live in `..<timestamp>`, which the symlink `..data` points to, and each top-level name
//! is a symlink through `..data`. An update writes a new directory and renames one symlink.
//!
//! Upstream: `AtomicWriter` in `pkg/volume/util`.

use std::borrow::Cow;
use std::collections::{BTreeMap, BTreeSet};
use std::os::unix::fs::{PermissionsExt, chown, symlink};
use std::path::{Component, Path};
use std::{fs, io};

use collect_btree::CollectBTree as _;

/// The symlink to the current set of files.
pub const DATA_LINK: &str = "..data";
const NEW_DATA_LINK: &str = "..data_tmp";

/// A file to write. Upstream: `FileProjection`.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct FileProjection<'a> {
    /// The contents, borrowed from the ConfigMap or Secret where possible.
    pub data: Cow<'a, [u8]>,
    /// The file mode.
    pub mode: u32,
    /// The owner's UID. `None` means root.
    pub owner: Option<u32>,
}

/// Files by path, relative to the volume directory.
pub type Payload<'a> = BTreeMap<String, FileProjection<'a>>;

/// Returns whether a complete set of files has been written to `dir`.
#[must_use]
pub fn has_data(dir: &Path) -> bool {
    dir.join(DATA_LINK).exists()
}

/// Makes `dir` contain exactly `files`, readable by `group`, and returns whether anything changed.
/// `timestamp` names the new data directory.
///
/// # Errors
///
/// If a path escapes the directory, or on an I/O error.
pub fn write(dir: &Path, files: &Payload, group: Option<u32>, timestamp: &str) -> io::Result<bool> {
    let normalize = |path: &str| path.trim_start_matches("./").to_owned();
    let files: &Payload =
        &files.iter().map(|(path, file)| (normalize(path), file.clone())).collect_map();

    for path in files.keys() {
        let stays_inside =
            Path::new(path).components().all(|part| matches!(part, Component::Normal(_)));
        if !stays_inside || path.is_empty() || path.starts_with("..") {
            let text = format!("invalid path {path:?}");
            return Err(io::Error::new(io::ErrorKind::InvalidInput, text));
        }
    }

    fs::create_dir_all(dir)?;
    let old_data_dir = fs::read_link(dir.join(DATA_LINK)).ok();
    if old_data_dir.is_some() && is_up_to_date(&dir.join(DATA_LINK), files, group)? {
        return Ok(false);
    }

    // Write the new files to a directory of their own.
    let name = format!("..{timestamp}");
    let new_dir = dir.join(&name);
    if new_dir.exists() {
        fs::remove_dir_all(&new_dir)?;
    }

    fs::create_dir(&new_dir)?;
    for (path, file) in files {
        write_file(&new_dir, path, file, group)?;
    }

    set_owner_and_mode(&new_dir, None, group, 0o755)?;

    // Containers mount the volume read-only. A tmpfs keeps its sticky bit.
    set_owner_and_mode(dir, None, group, fs::metadata(dir)?.permissions().mode() | 0o777)?;
    // Switch readers over with one atomic rename of the symlink.
    let link = dir.join(NEW_DATA_LINK);
    if link.symlink_metadata().is_ok() {
        fs::remove_file(&link)?;
    }

    symlink(&name, &link)?;
    fs::rename(&link, dir.join(DATA_LINK))?;
    update_visible_links(dir, files)?;

    if let Some(old_data_dir) =
        old_data_dir.filter(|old_data_dir| *old_data_dir != Path::new(&name))
    {
        fs::remove_dir_all(dir.join(old_data_dir))?;
    }

    Ok(true)
}

fn write_file(
    root: &Path,
    path: &str,
    file: &FileProjection,
    group: Option<u32>,
) -> io::Result<()> {
    let file_path = root.join(path);
    let mut parent = root.to_owned();
    for part in Path::new(path).parent().into_iter().flat_map(Path::components) {
        parent.push(part);
        if !parent.exists() {
            fs::create_dir(&parent)?;
            set_owner_and_mode(&parent, None, group, 0o755)?;
        }
    }

    fs::write(&file_path, &file.data)?;
    set_owner_and_mode(&file_path, file.owner, group, file_mode(file, group))
}

/// Returns the mode of a file on disk. The `fsGroup` must be able to read it whatever its mode.
fn file_mode(file: &FileProjection, group: Option<u32>) -> u32 {
    if group.is_some() { file.mode | 0o440 } else { file.mode }
}

fn set_owner_and_mode(
    path: &Path,
    owner: Option<u32>,
    group: Option<u32>,
    mode: u32,
) -> io::Result<()> {
    if owner.is_some() || group.is_some() {
        chown(path, owner, group)?;
    }
    fs::set_permissions(path, fs::Permissions::from_mode(mode))
}

/// Returns whether the current files have the same paths, contents and modes as `files`.
fn is_up_to_date(data_dir: &Path, files: &Payload, group: Option<u32>) -> io::Result<bool> {
    let mut present = BTreeSet::new();
    let data_dir = fs::canonicalize(data_dir)?;
    list_files(&data_dir, &data_dir, &mut present)?;

    if !present.iter().eq(files.keys()) {
        return Ok(false);
    }

    for (path, file) in files {
        let path = data_dir.join(path);
        let mode = fs::metadata(&path)?.permissions().mode() & 0o777;
        if mode != file_mode(file, group) || fs::read(path)? != *file.data {
            return Ok(false);
        }
    }

    Ok(true)
}

/// Returns the size in bytes of each file that `dir` holds, by its relative path.
pub(super) fn file_sizes(dir: &Path) -> io::Result<BTreeMap<String, usize>> {
    let data_dir = fs::canonicalize(dir.join(DATA_LINK))?;
    let mut paths = BTreeSet::new();
    list_files(&data_dir, &data_dir, &mut paths)?;

    let with_size = |path: String| {
        let size = fs::metadata(data_dir.join(&path))?.len();
        Ok((path, usize::try_from(size).unwrap_or(usize::MAX)))
    };
    paths.into_iter().map(with_size).collect()
}

fn list_files(root: &Path, dir: &Path, paths: &mut BTreeSet<String>) -> io::Result<()> {
    for entry in fs::read_dir(dir)? {
        let path = entry?.path();
        if path.is_dir() {
            list_files(root, &path, paths)?;
        } else if let Ok(relative) = path.strip_prefix(root) {
            paths.insert(relative.to_string_lossy().into_owned());
        }
    }

    Ok(())
}

/// Creates the mount points of volumes nested in this one. The runtime cannot, because the volume
/// is read-only by then.
pub(super) fn create_nested_mount_points(
    dir: &Path,
    volume: &str,
    pod: &k8s_openapi::api::core::v1::Pod,
) -> io::Result<()> {
    for (_, container) in pod.spec.iter().flat_map(crate::pod::containers) {
        let mounts = || container.volume_mounts.iter().flatten();
        for outer in mounts().filter(|m| m.name == volume && m.sub_path.is_none()) {
            let nested_paths =
                mounts().flat_map(|m| Path::new(&m.mount_path).strip_prefix(&outer.mount_path));
            let is_safe =
                |path: &&Path| path.iter().all(|part| !part.as_encoded_bytes().starts_with(b".."));
            let mount_points = nested_paths.filter(is_safe).map(|path| dir.join(path));
            mount_points
                .filter(|mount_point| !mount_point.exists())
                .try_for_each(fs::create_dir_all)?;
        }
    }

    Ok(())
}

/// Creates and removes the top-level symlinks through `..data` to match `files`.
fn update_visible_links(dir: &Path, files: &Payload) -> io::Result<()> {
    let visible: BTreeSet<&str> =
        files.keys().map(|path| path.split('/').next().unwrap_or(path)).collect_set();
    for entry in fs::read_dir(dir)? {
        let entry = entry?;
        let name = entry.file_name().to_string_lossy().into_owned();
        if !name.starts_with("..")
            && !visible.contains(name.as_str())
            && entry.file_type()?.is_symlink()
        {
            fs::remove_file(entry.path())?;
        }
    }

    for name in visible {
        let link = dir.join(name);
        if link.symlink_metadata().is_err() {
            symlink(Path::new(DATA_LINK).join(name), link)?;
        }
    }

    Ok(())
}

#[cfg(test)]
mod tests {
    use super::*;

    fn files(list: &[(&str, &str)]) -> Payload<'static> {
        let file =
            |data: &str| FileProjection { data: Vec::from(data).into(), mode: 0o644, owner: None };
        list.iter().map(|(path, data)| ((*path).to_owned(), file(data))).collect()
    }

    fn names(dir: &Path) -> Vec<String> {
        let mut names: Vec<String> = fs::read_dir(dir)
            .unwrap()
            .map(|entry| entry.unwrap().file_name().into_string().unwrap())
            .collect();
        names.sort();

        names
    }

    #[test]
    fn update_replaces_files_and_removes_old_directory() {
        let dir = tempfile::tempdir().unwrap();
        let dir = dir.path();
        assert!(write(dir, &files(&[("a", "1"), ("d/e/f", "2")]), None, "1").unwrap());
        assert_eq!(names(dir), ["..1", "..data", "a", "d"]);
        assert_eq!(fs::read_to_string(dir.join("d/e/f")).unwrap(), "2");
        assert!(!write(dir, &files(&[("a", "1"), ("d/e/f", "2")]), None, "2").unwrap());
        assert!(write(dir, &files(&[("a", "3"), ("b", "4")]), None, "3").unwrap());
        assert_eq!(names(dir), ["..3", "..data", "a", "b"]);
        assert_eq!(fs::read_to_string(dir.join("a")).unwrap(), "3");
        assert!(write(dir, &Payload::new(), None, "4").unwrap());
        assert_eq!(names(dir), ["..4", "..data"]);
    }

    #[test]
    fn escaping_paths_are_rejected() {
        let dir = tempfile::tempdir().unwrap();
        for path in ["../x", "/x", "a/../../x", "", "..data"] {
            assert!(write(dir.path(), &files(&[(path, "")]), None, "1").is_err(), "{path}");
        }
    }

    #[test]
    fn change_of_only_the_mode_is_applied() {
        let dir = tempfile::tempdir().unwrap();
        let mut files = files(&[("a", "1")]);
        write(dir.path(), &files, None, "1").unwrap();

        files.get_mut("a").unwrap().mode = 0o400;
        assert!(write(dir.path(), &files, None, "2").unwrap());
        assert_eq!(fs::metadata(dir.path().join("a")).unwrap().permissions().mode() & 0o777, 0o400);
    }
}
