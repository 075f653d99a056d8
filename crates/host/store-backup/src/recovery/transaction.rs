//! Replaces several files and directories so that a crash leaves all old ones or all new ones.
//!
//! New entries are first staged in a hidden directory beside their targets. Writing the journal,
//! `recovery.json`, is the commit point. Each old entry is then renamed aside and the new one takes
//! its place. Those steps can be repeated, so any later command can finish them. Nothing is deleted.

use std::fs::{self, File};
use std::io::{self, ErrorKind, Write as _};
use std::os::unix::fs::OpenOptionsExt as _;
use std::path::{Path, PathBuf};

use anyhow::Context as _;
use daemon::private_files;
use host::data_dir::{DataDir, OLD_DATA_PREFIX, RECOVERY_STAGING_DIR};
use serde::{Deserialize, Serialize};

/// The contents of `recovery.json`.
#[derive(Debug, Serialize, Deserialize)]
#[serde(rename_all = "camelCase")]
struct Journal {
    /// The name of the directory that receives the old entries.
    old_data_name: String,
    /// The store's directory. Its member must not start while the entries are being moved.
    store_dir: PathBuf,
    changes: Vec<Change>,
}

#[derive(Debug, Serialize, Deserialize)]
#[serde(rename_all = "camelCase")]
enum Change {
    /// Set this entry aside, and move the staged entry of the same name in.
    Replace(PathBuf),
    /// Set this entry aside.
    Remove(PathBuf),
}

/// Changes to a data directory that take effect together. The caller holds the maintenance lock.
pub(super) struct Transaction {
    data_dir: DataDir,
    journal: Journal,
    /// The staging directories that this transaction has emptied.
    staging_dirs: Vec<PathBuf>,
}

impl Transaction {
    /// Begins a transaction. `operation` is a word for the name of the old data's directory.
    pub(super) fn new(data_dir: &DataDir, store_dir: &Path, operation: &str) -> Self {
        let time = daemon::Clock::system().now().strftime("%Y%m%dT%H%M%S%.3fZ");
        let journal = Journal {
            old_data_name: format!("{OLD_DATA_PREFIX}{operation}-{time}"),
            store_dir: store_dir.to_owned(),
            changes: Vec::new(),
        };

        Self { data_dir: data_dir.clone(), journal, staging_dirs: Vec::new() }
    }

    /// Returns the directory in which new entries of `dir` are staged. It starts out empty.
    pub(super) fn staging_dir(&mut self, dir: &Path) -> anyhow::Result<PathBuf> {
        let staging_dir = dir.join(RECOVERY_STAGING_DIR);

        if !self.staging_dirs.contains(&staging_dir) {
            let create = || {
                if !dir.exists() {
                    private_files::create_dir(dir)?;
                }
                ignore_missing(fs::remove_dir_all(&staging_dir))?;
                private_files::create_dir(&staging_dir)
            };

            create().with_context(|| format!("cannot create {}", staging_dir.display()))?;
            self.staging_dirs.push(staging_dir.clone());
        }
        Ok(staging_dir)
    }

    /// Replaces `target` by the staged entry of the same name, or removes it if none is staged.
    pub(super) fn replace_with_staged(&mut self, target: &Path) {
        if exists(&staged_path(target)) {
            self.journal.changes.push(Change::Replace(target.to_owned()));
        } else {
            self.remove(target);
        }
    }

    /// Replaces or creates the private file `target`, unless it already has these `contents`.
    pub(super) fn write(&mut self, target: &Path, contents: &[u8]) -> anyhow::Result<()> {
        if fs::read(target).is_ok_and(|existing| existing == contents) {
            return Ok(());
        }

        self.staging_dir(parent(target))?;
        let write = || {
            let mut options = File::options();
            options.write(true).create_new(true).mode(private_files::FILE_MODE);

            let mut file = options.open(staged_path(target))?;
            file.write_all(contents)?;
            file.sync_all()
        };

        write().with_context(|| format!("cannot stage {}", target.display()))?;
        self.replace_with_staged(target);
        Ok(())
    }

    /// Sets `target` aside, if it exists.
    pub(super) fn remove(&mut self, target: &Path) {
        self.journal.changes.push(Change::Remove(target.to_owned()));
    }

    /// Applies the changes, and returns the directories that hold the old entries.
    pub(super) fn commit(self) -> anyhow::Result<Vec<PathBuf>> {
        self.write_journal()?;
        apply(&self.data_dir, &self.journal)
    }

    fn write_journal(&self) -> anyhow::Result<()> {
        for dir in self.staging_dirs.iter().flat_map(|dir| dir.ancestors()) {
            sync_dir(dir).with_context(|| format!("cannot sync {}", dir.display()))?;
        }

        let json = serde_json::to_string_pretty(&self.journal)?;
        Ok(auth::cert_dir::write_file(&self.data_dir.recovery_file(), &json)?)
    }
}

/// Applies the journal of an interrupted transaction. Returns whether there was one.
pub(super) fn finish(data_dir: &DataDir) -> anyhow::Result<bool> {
    let path = data_dir.recovery_file();
    let json = match fs::read(&path) {
        Err(error) if error.kind() == ErrorKind::NotFound => return Ok(false),
        result => result.with_context(|| format!("cannot read {}", path.display()))?,
    };

    let journal = serde_json::from_slice(&json);
    apply(data_dir, &journal.with_context(|| format!("{} is damaged", path.display()))?)?;
    Ok(true)
}

/// Returns whether a transaction that never committed has staged entries for `dir`.
pub(super) fn has_staged_files(dir: &Path) -> bool {
    dir.join(RECOVERY_STAGING_DIR).exists()
}

fn apply(data_dir: &DataDir, journal: &Journal) -> anyhow::Result<Vec<PathBuf>> {
    // Separate services do not read the journal, but the store knows this marker.
    let marker = journal.store_dir.join(store::offline::INCOMPLETE_MARKER);
    File::create(&marker).with_context(|| format!("cannot create {}", marker.display()))?;
    sync_dir(&journal.store_dir)?;

    let mut old_data = Vec::new();
    for change in &journal.changes {
        let (Change::Replace(target) | Change::Remove(target)) = change;
        let moved = apply_change(data_dir, &journal.old_data_name, change);
        old_data.extend(moved.with_context(|| format!("cannot replace {}", target.display()))?);
    }

    for Change::Replace(target) | Change::Remove(target) in &journal.changes {
        let _not_empty_or_missing = fs::remove_dir(parent(target).join(RECOVERY_STAGING_DIR));
    }

    fs::remove_file(&marker)?;
    sync_dir(&journal.store_dir)?;
    fs::remove_file(data_dir.recovery_file())?;
    sync_dir(data_dir.dir())?;

    old_data.sort();
    old_data.dedup();
    Ok(old_data)
}

/// Applies one change, unless it has been applied. Returns where an old entry was set aside.
fn apply_change(
    data_dir: &DataDir,
    old_data_name: &str,
    change: &Change,
) -> io::Result<Option<PathBuf>> {
    match change {
        Change::Remove(target) => set_aside(data_dir, old_data_name, target),
        Change::Replace(target) if !exists(&staged_path(target)) => Ok(None),
        Change::Replace(target) => {
            let old_data = set_aside(data_dir, old_data_name, target)?;
            rename(&staged_path(target), target)?;
            Ok(old_data)
        }
    }
}

/// Moves `target`, if it exists, into the directory of old data, and returns that directory.
fn set_aside(data_dir: &DataDir, name: &str, target: &Path) -> io::Result<Option<PathBuf>> {
    if !exists(target) {
        return Ok(None);
    }

    let old_data = data_dir.dir().join(name);
    let relative = target.strip_prefix(data_dir.dir()).or(target.strip_prefix("/"));
    let destination = old_data.join(relative.unwrap_or(target));
    private_files::create_dir(&old_data)?;
    private_files::create_dir(parent(&destination))?;

    match rename(target, &destination) {
        // The store or the PKI is on another file system, so its old entries stay there.
        Err(error) if error.kind() == ErrorKind::CrossesDevices => {
            let old_data = parent(target).join(format!(".{name}"));
            private_files::create_dir(&old_data)?;
            rename(target, &old_data.join(target.file_name().unwrap_or_default()))?;
            Ok(Some(old_data))
        }
        result => result.map(|()| Some(old_data)),
    }
}

/// Renames an entry durably.
fn rename(from: &Path, to: &Path) -> io::Result<()> {
    fs::rename(from, to)?;
    to.ancestors().skip(1).try_for_each(sync_dir)?;
    sync_dir(parent(from))
}

fn staged_path(target: &Path) -> PathBuf {
    parent(target).join(RECOVERY_STAGING_DIR).join(target.file_name().unwrap_or_default())
}

fn parent(path: &Path) -> &Path {
    path.parent().unwrap_or(path)
}

fn exists(path: &Path) -> bool {
    path.symlink_metadata().is_ok()
}

/// Syncs a directory. An ancestor that this user cannot read or that is read-only has not changed.
fn sync_dir(dir: &Path) -> io::Result<()> {
    use ErrorKind::{InvalidInput, PermissionDenied, ReadOnlyFilesystem};

    match File::open(dir).and_then(|dir| dir.sync_all()) {
        Err(error)
            if matches!(error.kind(), PermissionDenied | InvalidInput | ReadOnlyFilesystem) =>
        {
            Ok(())
        }
        result => result,
    }
}

fn ignore_missing(result: io::Result<()>) -> io::Result<()> {
    match result {
        Err(error) if error.kind() == ErrorKind::NotFound => Ok(()),
        result => result,
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn transaction_interrupted_after_any_rename_is_finished_without_losing_old_data() {
        // Three changes take five renames: two replacements and one removal.
        for renames_before_crash in 0..=5 {
            let dir = tempfile::tempdir().unwrap();
            let data_dir = DataDir::new(Some(dir.path()));
            let path = |name: &str| dir.path().join(name);
            fs::create_dir(path("store")).unwrap();
            for name in ["store/member", "store/log", "servers"] {
                fs::write(path(name), "old").unwrap();
            }

            let mut transaction = Transaction::new(&data_dir, &path("store"), "test");
            transaction.write(&path("store/member"), b"new").unwrap();
            transaction.remove(&path("store/log"));
            transaction.write(&path("servers"), b"new").unwrap();
            transaction.write_journal().unwrap();

            let name = transaction.journal.old_data_name.clone();
            let move_out = |entry| drop(set_aside(&data_dir, &name, &path(entry)).unwrap());
            let move_in = |entry| rename(&staged_path(&path(entry)), &path(entry)).unwrap();
            let renames: [&dyn Fn(); 5] = [
                &|| move_out("store/member"),
                &|| move_in("store/member"),
                &|| move_out("store/log"),
                &|| move_out("servers"),
                &|| move_in("servers"),
            ];
            renames.iter().take(renames_before_crash).for_each(|rename| rename());

            assert!(finish(&data_dir).unwrap());
            assert!(!finish(&data_dir).unwrap());

            let read = |name: &str| fs::read_to_string(path(name)).unwrap();
            assert_eq!([read("store/member"), read("servers")], ["new", "new"]);
            assert_eq!(fs::read_dir(path("store")).unwrap().count(), 1);
            for entry in ["store/member", "store/log", "servers"] {
                assert_eq!(read(&format!("{name}/{entry}")), "old", "{renames_before_crash}");
            }
        }
    }
}
