//! Volumes whose data is in a user's own folder, such as the bind mounts of a Compose project (ADR 51).
//!
//! Pods and snapshots use the folder. The volume still has a directory of its own, which is all that
//! is ever trashed or deleted. A restore fills that directory, and its files then move to the folder.

use std::collections::BTreeSet;
use std::path::{Path, PathBuf};
use std::{fs, io};

use well_known::annotations::LinkedFolder;
use wire::apiserver::RenamedFile;

use crate::copy::TreeCopy;
use crate::error::{Error, Result};
use crate::host::{self, if_exists};
use crate::record::{Record, State};

/// In the volume's directory. It outlives the record, so that the directory never passes for the data.
pub(crate) const MARKER_FILE: &str = ".ironclad-folder";
/// In the volume's directory: files that the folder has got, while they are deleted.
const DELIVERED_NAME: &str = ".ironclad-delivered";
/// In the volume's directory: a restore has set aside the names that only the folder had.
pub(crate) const SWEPT_FILE: &str = ".ironclad-swept";
/// What a restore of a whole folder leaves as it is, because it is the user's and not the app's.
const USER_FILES: [&str; 2] = [".env", ".git"];
/// Follows the name of a file that is being copied into the folder.
const PARTIAL_SUFFIX: &str = ".ironclad-partial";
/// Follows the name of a file that a restore has replaced, and precedes the time.
pub(crate) const REPLACED_INFIX: &str = ".replaced-";

pub(crate) fn exists(path: &Path) -> io::Result<bool> {
    Ok(if_exists(path.symlink_metadata())?.is_some())
}

pub(crate) fn check_not_linked(record: &Record) -> Result<()> {
    if record.path.join(MARKER_FILE).exists() {
        return Err(Error::FolderUnknown(record.path.join(MARKER_FILE)));
    }
    Ok(())
}

/// Returns the path of an entry. One that has become a link would be in no snapshot.
pub(crate) fn checked_entry(folder: &LinkedFolder, entry: &Path) -> Result<PathBuf> {
    let path = folder.path.join(entry);
    match if_exists(path.canonicalize())? {
        Some(real) if real == folder.path.canonicalize()?.join(entry) => Ok(real),
        _ => Err(Error::FolderMissing(path)),
    }
}

/// Returns the folder that has a volume's files now, or `None` if its own directory has them.
pub(crate) fn current(record: &Record) -> Result<Option<&LinkedFolder>> {
    if record.state == State::Filling {
        return Ok(None);
    }
    let Some(folder) = &record.folder else { return check_not_linked(record).map(|()| None) };

    if !undelivered(record, &restorable(record, folder))?.is_empty() {
        return Err(Error::Incomplete);
    }
    for entry in &folder.entries {
        checked_entry(folder, entry)?;
    }
    Ok(Some(folder))
}

/// Keeps the directory of a linked volume out of the trash. Its data is set aside in the folder.
pub(crate) fn remove_marker(record: &Record) -> io::Result<()> {
    if record.folder.is_some() {
        if_exists(fs::remove_file(record.path.join(MARKER_FILE)))?;
    }
    Ok(())
}

fn is_whole(folder: &LinkedFolder) -> bool {
    folder.entries.iter().any(|entry| entry.as_os_str().is_empty())
}

fn is_one_of(name: &Path, names: &[&str]) -> bool {
    names.iter().any(|other| name == Path::new(other))
}

fn names_in(dir: &Path) -> io::Result<BTreeSet<PathBuf>> {
    let entries = if_exists(fs::read_dir(dir))?.into_iter().flatten();
    entries.map(|entry| Ok(entry?.file_name().into())).collect()
}

/// Returns the parts that two sets of paths have in common. No path of a set may be inside another.
fn intersection(first: &[PathBuf], second: &[PathBuf]) -> Vec<PathBuf> {
    let is_in = |path: &PathBuf, trees: &[PathBuf]| trees.iter().any(|tree| path.starts_with(tree));
    let mut common = BTreeSet::from_iter(first.iter().filter(|path| is_in(path, second)));
    common.extend(second.iter().filter(|path| is_in(path, first)));
    common.into_iter().cloned().collect()
}

/// Returns the parts of a folder that a restore replaces. A tenant can restore any of its volumes into
/// this one, so what pods only read is never among them. Nor is what only another release writes to.
fn replaceable(record: &Record, folder: &LinkedFolder) -> Vec<PathBuf> {
    let writable = intersection(&folder.entries, &folder.writable);
    match record.replacement.as_ref().and_then(|replacement| replacement.writable.as_ref()) {
        Some(of_restored_code) => intersection(&writable, of_restored_code),
        None => writable,
    }
}

/// Returns what the last restore has set aside.
pub(crate) fn renamed_files(record: &Record) -> Vec<RenamedFile> {
    let Some((folder, replacement)) = record.folder.as_ref().zip(record.replacement.as_ref())
    else {
        return Vec::new();
    };

    let mut names = BTreeSet::from_iter(replaceable(record, folder));
    if names.remove(Path::new("")) {
        let all = names_in(&folder.path).unwrap_or_default();
        let renamed =
            all.iter().filter_map(|name| name.to_str()?.strip_suffix(&replacement.suffix));
        names.extend(renamed.map(PathBuf::from));
    }

    let mut files = Vec::new();
    for from in names.iter().map(|name| folder.path.join(name)) {
        let to = with_suffix(&from, &replacement.suffix);
        if to.symlink_metadata().is_ok() {
            files.push(RenamedFile {
                from: from.display().to_string(),
                to: to.display().to_string(),
            });
        }
    }
    files
}

/// Returns the parts of a folder that a restore may write: those that it replaces, and those that are missing.
fn restorable(record: &Record, folder: &LinkedFolder) -> LinkedFolder {
    let replaceable = replaceable(record, folder);
    let mut entries = Vec::new();
    for entry in &folder.entries {
        if !record.replaces_folder || !folder.path.join(entry).exists() {
            entries.push(entry.clone());
        } else {
            entries.extend(replaceable.iter().filter(|path| path.starts_with(entry)).cloned());
        }
    }
    LinkedFolder { entries, ..folder.clone() }
}

/// Returns the relative paths that a restore has put into the volume's own directory.
fn undelivered(record: &Record, folder: &LinkedFolder) -> Result<BTreeSet<PathBuf>> {
    // The marker is written last. What it is found beside belongs to no entry of that time.
    if exists(&record.path.join(MARKER_FILE))? && !record.replaces_folder {
        return Ok(BTreeSet::new());
    }
    if is_whole(folder) {
        let mut names = names_in(&record.path)?;
        names.retain(|name| !is_one_of(name, &[MARKER_FILE, DELIVERED_NAME, SWEPT_FILE]));
        return Ok(names);
    }

    let directory = record.path.canonicalize()?;
    let mut found = BTreeSet::new();
    for entry in &folder.entries {
        let path = directory.join(entry);
        if !exists(&path)? {
            continue;
        }

        // A tenant can restore any of its volumes into this one.
        if if_exists(path.canonicalize())? != Some(path) {
            return Err(Error::Invalid("the restored data has a link in place of a bind mount"));
        }
        found.insert(entry.clone());
    }
    Ok(found)
}

fn with_suffix(path: &Path, suffix: &str) -> PathBuf {
    let mut name = path.as_os_str().to_owned();
    name.push(suffix);
    name.into()
}

/// What the folder has at the path of a restored file or directory.
#[derive(Clone, Copy, PartialEq, Eq)]
enum Occupant {
    Nothing,
    SameFiles,
    OtherFiles,
}

fn occupant(restored: &Path, target: &Path) -> Result<Occupant> {
    if !exists(target)? || fs::remove_dir(target).is_ok() {
        return Ok(Occupant::Nothing);
    }

    // `diff` would wait for a pipe that it is given, and look for a file in a directory.
    let file_type = restored.symlink_metadata()?.file_type();
    let is_comparable = file_type == target.symlink_metadata()?.file_type()
        && (file_type.is_dir() || file_type.is_file() || file_type.is_symlink());
    let options = ["--recursive", "--brief", "--no-dereference", "--"];
    let is_same = is_comparable && host::run("diff", &options, &[restored, target]).is_ok();
    Ok(if is_same { Occupant::SameFiles } else { Occupant::OtherFiles })
}

/// Sets aside what a whole folder has gained since its backup, such as the newer log of a database.
fn sweep(
    record: &Record,
    folder: &LinkedFolder,
    restored: &BTreeSet<PathBuf>,
    suffix: &str,
) -> Result<()> {
    // After the first delivery, `restored` is incomplete.
    let done = record.path.join(SWEPT_FILE);
    if restored.is_empty() || exists(&done)? {
        return Ok(());
    }

    for name in names_in(&folder.path)?.difference(restored) {
        if !is_one_of(name, &USER_FILES) && !name.to_string_lossy().contains(REPLACED_INFIX) {
            let path = folder.path.join(name);
            fs::rename(&path, with_suffix(&path, suffix))?;
        }
    }
    host::sync_file_system(&folder.path)?;
    fs::File::create_new(&done)?;
    Ok(host::sync_parent(&done)?)
}

/// Moves restored files to the folder. What they replace stays there, with `suffix` after its name.
pub(crate) fn deliver(record: &Record, folder: &LinkedFolder, suffix: &str) -> Result<()> {
    let folder = &restorable(record, folder);
    let names = undelivered(record, folder)?;
    if is_whole(folder) && record.replaces_folder {
        sweep(record, folder, &names, suffix)?;
    }

    let mut deliveries = Vec::new();
    for name in names {
        let restored = record.path.join(&name);
        let target = folder.path.join(&name);
        let is_kept = is_whole(folder) && is_one_of(&name, &USER_FILES) && exists(&target)?;
        let occupant = if is_kept { Occupant::SameFiles } else { occupant(&restored, &target)? };

        // The restore has not seen this folder, which may be newer than the backup.
        if occupant == Occupant::OtherFiles && !record.replaces_folder {
            return Err(Error::FolderConflict { restored, existing: target });
        }
        deliveries.push((restored, target, occupant));
    }

    for (restored, target, occupant) in deliveries {
        if occupant == Occupant::OtherFiles {
            fs::rename(&target, with_suffix(&target, suffix))?;
        }
        if occupant != Occupant::SameFiles {
            move_or_copy(&restored, &target)?;
        }

        // Half of a tree must never be delivered again.
        let delivered = record.path.join(DELIVERED_NAME);
        host::remove_tree(&delivered)?;
        if_exists(fs::rename(&restored, &delivered))?;
        host::sync_parent(&restored)?;
        host::remove_tree(&delivered)?;
        for parent in restored.ancestors().skip(1).take_while(|parent| *parent != record.path) {
            let _has_other_entries = fs::remove_dir(parent);
        }
    }
    Ok(())
}

fn move_or_copy(restored: &Path, target: &Path) -> Result<()> {
    let parent = target.parent().unwrap_or(target);
    fs::create_dir_all(parent)?;

    match fs::rename(restored, target) {
        Err(error) if error.kind() == io::ErrorKind::CrossesDevices => {
            let partial = with_suffix(target, PARTIAL_SUFFIX);
            host::remove_tree(&partial)?;
            host::check_free_space(parent, host::used_bytes(restored).unwrap_or_default())?;
            fs::create_dir(&partial)?;

            let name = [PathBuf::from(restored.file_name().unwrap_or_default())];
            let source = restored.parent().unwrap_or(restored);
            TreeCopy::new(source, &partial).only(Some(&name)).live_pass(i64::MIN, &|| Ok(()))?;
            host::sync_file_system(parent)?;
            fs::rename(partial.join(&name[0]), target)?;
            fs::remove_dir(&partial)?;
        }
        result => result?,
    }
    Ok(host::sync_parent(target)?)
}
