//! Uploads the bind mounts of a project that is deployed from another computer.
//!
//! A file in the claim lists what was uploaded. With that, a file is sent only if it has changed here,
//! and replaces only what the app has left alone. Nothing is deleted, because the next computer may
//! lack a folder that Git ignores.

use std::collections::{BTreeMap, BTreeSet};
use std::io::{self, Read as _};
use std::path::{Path, PathBuf};

use anyhow::{Context as _, ensure};
use collect_btree::CollectBTree as _;
use compose::{Application, Project, Service};
use file_transfer::path_of;
use releases::helper_pod::{FILES_CONTAINER, HelperPod, claim_path};
use serde::{Deserialize, Serialize};
use wire::apiserver::file_chunk::Chunk;
use wire::apiserver::file_entry::Kind;
use wire::apiserver::{FileChunk, FileEntry, FileStamp};

use super::deployed::Deployed;
use super::files::RemotePath;
use super::folder::claim_binds;
use super::plan::Plan;
use crate::printers::escape_terminal;

const LEDGER_FILE: &str = ".ironclad-uploads.json";
const BUFFER_BYTES: usize = 256 << 10;
/// How many files a message names.
const NAMED_FILES: usize = 3;

/// What was last uploaded to each path of the claim.
type Ledger = BTreeMap<String, Uploaded>;

#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase")]
struct Uploaded {
    size_bytes: u64,
    modified_nanos: i64,
    mode: u32,
    /// The hash of a file, the target of a link, or nothing for a directory.
    content: String,
}

impl Uploaded {
    fn has_stamp_of(&self, entry: &FileEntry) -> bool {
        entry.stamp
            == Some(FileStamp { size_bytes: self.size_bytes, modified_nanos: self.modified_nanos })
    }

    /// Describes a local file. It is read only if it does not look like the `earlier` upload.
    fn describe(root: &Path, entry: &FileEntry, earlier: Option<&Self>) -> io::Result<Self> {
        let content = match (entry.kind(), earlier) {
            (Kind::File, Some(earlier)) if earlier.has_stamp_of(entry) => earlier.content.clone(),
            (Kind::File, _) => hash_file(&join(root, entry))?,
            _ => String::from_utf8_lossy(&entry.link_target).into_owned(),
        };
        let FileStamp { size_bytes, modified_nanos } = entry.stamp.unwrap_or_default();
        Ok(Self { size_bytes, modified_nanos, mode: entry.mode, content })
    }
}

/// Unlike `Path::join`, this adds no slash for the root's own entry.
fn join(root: &Path, entry: &FileEntry) -> PathBuf {
    root.iter().chain(path_of(entry)).collect()
}

/// Applies the test by which Git declines to merge a file.
fn is_binary(path: &Path) -> bool {
    const EXAMINED_BYTES: u64 = 8000;
    let mut start = Vec::new();
    let read = std::fs::File::open(path)
        .and_then(|file| file.take(EXAMINED_BYTES).read_to_end(&mut start));
    read.is_err() || start.contains(&0)
}

fn hash_file(path: &Path) -> io::Result<String> {
    let mut file = std::fs::File::open(path)?;
    let mut digester = oci::Digest::of(b"").digester();
    let mut buffer = vec![0; BUFFER_BYTES];
    loop {
        match file.read(&mut buffer)? {
            0 => return Ok(digester.finish().hex().to_owned()),
            count => digester.update(&buffer[..count]),
        }
    }
}

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum Action {
    Skip,
    Add,
    Replace,
    /// An interrupted upload has sent it.
    Record,
    /// Both the user and the app have written it.
    Conflict,
    /// Likewise, and they share no file of its folder, so none of that is sent.
    Withhold,
}

fn decide(local: &Uploaded, earlier: Option<&Uploaded>, remote: Option<&FileEntry>) -> Action {
    // Of the mode, Git keeps only this.
    const EXECUTABLE_BIT: u32 = 0o100;
    if earlier.is_some_and(|earlier| {
        earlier.content == local.content && (earlier.mode ^ local.mode) & EXECUTABLE_BIT == 0
    }) {
        return Action::Skip;
    }

    let Some(remote) = remote else { return Action::Add };
    match (local.content.is_empty(), remote.kind() == Kind::Directory) {
        (true, true) => Action::Record,
        (false, false) if earlier.is_some_and(|earlier| earlier.has_stamp_of(remote)) => {
            Action::Replace
        }
        (false, false) if local.has_stamp_of(remote) => Action::Record,
        _ => Action::Conflict,
    }
}

/// A file that is not skipped.
struct Change {
    action: Action,
    /// The bind mount's path on this computer, and in the claim.
    source: PathBuf,
    prefix: PathBuf,
    entry: FileEntry,
    uploaded: Uploaded,
}

impl Change {
    fn key(&self) -> String {
        join(&self.prefix, &self.entry).display().to_string()
    }

    fn is_sent(&self) -> bool {
        matches!(self.action, Action::Add | Action::Replace)
    }
}

/// Compares one bind mount with what the claim has at `prefix`.
fn compare(
    source: &Path,
    prefix: &Path,
    remote: &[FileEntry],
    ledger: &Ledger,
) -> io::Result<Vec<Change>> {
    let local = match file_transfer::list(source) {
        // As Docker creates it.
        Err(error) if error.kind() == io::ErrorKind::NotFound && remote.is_empty() => {
            vec![FileEntry { kind: Kind::Directory.into(), mode: 0o755, ..FileEntry::default() }]
        }
        Err(error) if error.kind() == io::ErrorKind::NotFound => return Ok(Vec::new()),
        listed => listed?,
    };
    let key_of = |entry: &FileEntry| join(prefix, entry).display().to_string();
    let mut remaining = remote.iter().map(|entry| (entry.path.clone(), entry)).collect_map();

    let mut changes = Vec::new();
    let mut shares_files = false;
    for mut entry in local.into_iter().filter(|entry| key_of(entry) != LEDGER_FILE) {
        let earlier = ledger.get(&key_of(&entry));
        let existing = remaining.remove(&entry.path);
        let uploaded = Uploaded::describe(source, &entry, earlier)?;
        let action = decide(&uploaded, earlier, existing);
        shares_files |= uploaded.size_bytes > 0
            && entry.kind() == Kind::File
            && (earlier.is_some() || action == Action::Record);

        entry.is_conditional = true;
        if let Some(existing) = existing {
            entry = FileEntry {
                uid: existing.uid,
                gid: existing.gid,
                replaces: existing.stamp,
                ..entry
            };
        }
        if action != Action::Skip {
            changes.push(Change {
                action,
                source: source.to_owned(),
                prefix: prefix.to_owned(),
                entry,
                uploaded,
            });
        }
    }

    // Such as the database of a developer, whose other files must not join those of production.
    if !shares_files && changes.iter().any(|change| change.action == Action::Conflict) {
        changes.retain(|change| change.action == Action::Conflict);
        changes.iter_mut().for_each(|change| change.action = Action::Withhold);
        return Ok(changes);
    }

    let is_untouched = |entry: &&FileEntry| {
        entry.kind() != Kind::Directory
            && ledger.get(&key_of(entry)).is_some_and(|earlier| earlier.has_stamp_of(entry))
    };
    let removed = remaining.into_values().filter(is_untouched).map(key_of).collect_set();
    if !removed.is_empty() {
        eprintln!(
            "warning: an upload deletes nothing, so the cluster still has {}. Use 'ironclad compose exec'",
            name_some(&removed)
        );
    }
    Ok(changes)
}

/// The files of a database belong together, even across bind mounts, so two versions of it cannot be
/// merged file by file.
fn check_mergeable(changes: &[Change]) -> anyhow::Result<()> {
    let mut conflicts = changes
        .iter()
        .filter(|change| change.action == Action::Conflict && change.entry.kind() == Kind::File)
        .map(|change| join(&change.source, &change.entry));
    if changes.iter().any(Change::is_sent)
        && let Some(path) = conflicts.find(|path| is_binary(path))
    {
        anyhow::bail!(
            "both you and the app have changed {}, and your other files may belong to your version. \
             Move your own data away. The cluster keeps its copy",
            path.display()
        );
    }
    Ok(())
}

fn name_some(paths: &BTreeSet<String>) -> String {
    let named =
        Vec::from_iter(paths.iter().take(NAMED_FILES).map(|path| escape_terminal(path))).join(", ");
    match paths.len().saturating_sub(NAMED_FILES) {
        0 => named,
        count => format!("{named} and {count} more"),
    }
}

/// Returns the bind mounts in the project's claim that are inside no other, each with its source.
fn outermost_binds<'a>(users: &[&'a Service]) -> BTreeMap<&'a PathBuf, &'a PathBuf> {
    let trees = users.iter().flat_map(|service| claim_binds(service)).collect_map();
    let is_inside_another = |prefix: &PathBuf| {
        !prefix.starts_with(compose::OUTSIDE_DIR)
            && trees.keys().any(|other| *other != prefix && prefix.starts_with(other))
    };
    trees
        .iter()
        .map(|(prefix, source)| (*prefix, *source))
        .filter(|(prefix, _)| !is_inside_another(prefix))
        .collect_map()
}

/// Returns the files of this computer's `source` of which `remote` has another version, or none.
async fn differing_files(source: &Path, remote: &RemotePath<'_>) -> anyhow::Result<Vec<PathBuf>> {
    // The data of the app is on the node alone.
    let local = match file_transfer::list(source) {
        Err(error) if error.kind() == io::ErrorKind::NotFound => return Ok(Vec::new()),
        listed => listed?,
    };
    let listed = remote.list().await?;
    let stamps =
        listed.iter().map(|entry| (&entry.path, entry.stamp.unwrap_or_default())).collect_map();

    let mut differing = Vec::new();
    for entry in local
        .iter()
        .filter(|entry| entry.kind() == Kind::File && !path_of(entry).starts_with(".git"))
    {
        let own = entry.stamp.unwrap_or_default();
        let path = join(source, entry);
        let is_same = match stamps.get(&entry.path) {
            Some(other) if *other == own => true,
            Some(other) if other.size_bytes == own.size_bytes => {
                let file = RemotePath {
                    path: join(remote.path.as_ref(), entry).display().to_string(),
                    ..remote.clone()
                };
                file.read_file().await? == Some(std::fs::read(&path)?)
            }
            _ => false,
        };
        differing.extend((!is_same).then_some(path));
    }
    Ok(differing)
}

/// The differences between the project's folder and its claim.
pub(super) struct Upload<'a> {
    helper: HelperPod<'a>,
    root: RemotePath<'a>,
    ledger: Ledger,
    changes: Vec<Change>,
}

impl<'a> Upload<'a> {
    fn users(application: &Application) -> Vec<&Service> {
        application
            .services
            .iter()
            .filter(|service| claim_binds(service).next().is_some())
            .collect()
    }

    /// Fails unless the folder that the project uses elsewhere has the same files as this one.
    pub(super) async fn check_same(deployed: &'a Deployed, plan: &Plan) -> anyhow::Result<()> {
        let claim = Project::files_claim(&deployed.project);
        let mut binds = outermost_binds(&Self::users(&plan.application));
        binds.retain(|_, source| source.exists());
        if binds.is_empty() || !plan.has_claim(&claim) {
            return Ok(());
        }

        let paths = Vec::from_iter(binds.keys().copied());
        let mut helper = HelperPod::with_paths(&deployed.api, &claim, &paths).await?;
        deployed
            .wait_until_running(&mut helper)
            .await
            .context("cannot compare the bind mounts with this folder")?;
        let root = RemotePath {
            deployed,
            container: helper.container(FILES_CONTAINER),
            path: claim_path(&claim),
        };

        let mut differing = BTreeSet::new();
        for (prefix, source) in binds {
            let files = differing_files(source, &root.join(&prefix.display().to_string())).await?;
            let relative = files.iter().map(|path| path.strip_prefix(&plan.dir).unwrap_or(path));
            differing.extend(relative.map(|path| path.display().to_string()));
        }
        helper.delete().await?;

        ensure!(
            differing.is_empty(),
            "the bind mounts do not use this folder, and have another version of {}, so nothing was changed. \
             Change the files where they are, or pass --keep-files to deploy without them",
            name_some(&differing)
        );
        Ok(())
    }

    /// Returns `None` if no service mounts the claim. All their claims must exist. Unless the cluster
    /// `keeps_files`, it fails for a file that both the user and the app have changed.
    pub(super) async fn plan(
        deployed: &'a Deployed,
        application: &Application,
        keeps_files: bool,
    ) -> anyhow::Result<Option<Self>> {
        let users = Self::users(application);
        if users.is_empty() {
            return Ok(None);
        }

        let claim = Project::files_claim(&deployed.project);
        let helper = deployed.mount(&[claim.clone()].into(), &users).await?;
        let root = RemotePath {
            deployed,
            container: helper.container(FILES_CONTAINER),
            path: claim_path(&claim),
        };

        // Without it, every existing file counts as the app's.
        let json = root.join(LEDGER_FILE).read_file().await?.unwrap_or_default();
        let ledger: Ledger = serde_json::from_slice(&json).unwrap_or_default();

        let mut changes = Vec::new();
        for (prefix, source) in outermost_binds(&users) {
            let remote = root.join(&prefix.display().to_string()).list().await?;
            let compared = compare(source, prefix, &remote, &ledger);
            changes
                .extend(compared.with_context(|| format!("cannot upload {}", source.display()))?);
        }
        check_mergeable(&changes)?;

        let kept = changes
            .extract_if(.., |change| matches!(change.action, Action::Conflict | Action::Withhold));
        let kept = kept.map(|change| change.key()).collect_set();
        ensure!(
            kept.is_empty() || keeps_files,
            "the app has its own version of {}, so nothing was changed. Move yours away, or pass \
             --keep-files to deploy without it. To replace the app's, use 'ironclad compose cp'",
            name_some(&kept)
        );
        Ok(Some(Self { helper, root, ledger, changes }))
    }

    pub(super) fn sends_files(&self) -> bool {
        self.changes.iter().any(Change::is_sent)
    }

    pub(super) fn replaces_files(&self) -> bool {
        self.changes.iter().any(|change| change.action == Action::Replace)
    }

    /// Returns whether a file that the service mounts gets a new version. For a migration, a new file counts too.
    pub(super) fn affects(&self, service: &Service, is_one_shot: bool) -> bool {
        let counts = |change: &&Change| {
            change.action == Action::Replace || (is_one_shot && change.is_sent())
        };
        self.changes.iter().filter(counts).any(|change| {
            claim_binds(service).any(|(path, _)| Path::new(&change.key()).starts_with(path))
        })
    }

    /// Prints the files that would be sent.
    pub(super) async fn preview(self) -> anyhow::Result<()> {
        for change in self.changes.iter().filter(|change| change.is_sent()) {
            daemon::outln!("{} would be uploaded", escape_terminal(&change.key()));
        }
        Ok(self.helper.delete().await?)
    }

    pub(super) async fn send(mut self) -> anyhow::Result<()> {
        let sent = self.changes.iter().filter(|change| change.is_sent());
        let sent =
            Vec::from_iter(sent.map(|change| {
                (change.source.clone(), change.prefix.clone(), change.entry.clone())
            }));
        let mut kept = BTreeSet::new();

        if !sent.is_empty() {
            let bytes =
                sent.iter().map(|(.., entry)| entry.stamp.unwrap_or_default().size_bytes).sum();
            self.root.deployed.say(format_args!(
                "Uploading {} files and folders, {}",
                sent.len(),
                indicatif::DecimalBytes(bytes)
            ));
            let bar = crate::cmd::image::transfer_bar("Uploading");
            bar.set_length(bytes);

            let skipped = self.root.write(move |emit| {
                let mut emit = |chunk: FileChunk| {
                    if let Some(Chunk::Data(data)) = &chunk.chunk {
                        bar.inc(data.len() as u64);
                    }
                    emit(chunk)
                };
                for (source, prefix, entry) in sent {
                    let path = join(&source, &entry);
                    file_transfer::send(&source, entry, &prefix, &mut emit)
                        .with_context(|| format!("cannot upload {}", path.display()))?;
                }
                bar.finish_and_clear();
                Ok(())
            });
            kept.extend(
                skipped.await?.iter().map(|path| String::from_utf8_lossy(path).into_owned()),
            );
        }

        self.changes.retain(|change| !kept.contains(&change.key()));
        if !self.changes.is_empty() {
            self.ledger
                .extend(self.changes.iter().map(|change| (change.key(), change.uploaded.clone())));
            self.save_ledger().await?;
        }
        self.helper.delete().await?;

        ensure!(
            kept.is_empty(),
            "the app has changed {} during the upload. Run the command again",
            name_some(&kept)
        );
        Ok(())
    }

    async fn save_ledger(&self) -> anyhow::Result<()> {
        let json = serde_json::to_vec(&self.ledger)?;
        let stamp = Some(FileStamp { size_bytes: json.len() as u64, modified_nanos: 0 });
        let entry =
            FileEntry { path: LEDGER_FILE.into(), mode: 0o600, stamp, ..FileEntry::default() };

        let written = self.root.write(move |emit| {
            let data = json.chunks(BUFFER_BYTES).map(|data| Chunk::Data(data.to_vec().into()));
            Ok([Chunk::Entry(entry)]
                .into_iter()
                .chain(data)
                .try_for_each(|chunk| emit(FileChunk { chunk: Some(chunk) }))?)
        });
        written.await.map(drop)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn version(content: &str, modified_nanos: i64) -> Uploaded {
        Uploaded { size_bytes: 1, modified_nanos, mode: 0o644, content: content.into() }
    }

    fn remote_file(path: &'static str, modified_nanos: i64) -> FileEntry {
        FileEntry {
            path: path.into(),
            stamp: Some(FileStamp { size_bytes: 1, modified_nanos }),
            ..FileEntry::default()
        }
    }

    #[test]
    fn upload_never_overwrites_what_the_app_has_written() {
        let first = version("first", 1);

        for (situation, local, earlier, remote_time, expected) in [
            ("new", version("first", 1), None, None, Action::Add),
            ("edited here", version("second", 2), Some(&first), Some(1), Action::Replace),
            ("edited by the app", version("first", 1), Some(&first), Some(9), Action::Skip),
            ("consumed by the app", version("first", 1), Some(&first), None, Action::Skip),
            ("cloned again", version("first", 5), Some(&first), Some(9), Action::Skip),
            ("edited by both", version("second", 2), Some(&first), Some(9), Action::Conflict),
            ("created by both", version("first", 1), None, Some(9), Action::Conflict),
            ("sent before a crash", version("second", 2), Some(&first), Some(2), Action::Record),
        ] {
            let remote = remote_time.map(|time| remote_file("", time));
            assert_eq!(decide(&local, earlier, remote.as_ref()), expected, "{situation}");
        }
    }

    #[test]
    fn another_database_does_not_mix_with_the_one_that_the_app_has_created() {
        let dir = tempfile::tempdir().unwrap();
        std::fs::write(dir.path().join("control"), "mine\0").unwrap();
        std::fs::write(dir.path().join("wal-7"), "mine").unwrap();

        let changes =
            compare(dir.path(), "db".as_ref(), &[remote_file("control", 9)], &Ledger::new());
        assert!(changes.unwrap().iter().all(|change| change.action == Action::Withhold));

        let ledger = [("db/control".to_owned(), version("first", 1))].into();
        let changes = compare(dir.path(), "db".as_ref(), &[remote_file("control", 9)], &ledger);
        check_mergeable(&changes.unwrap()).expect_err("both began as one copy");
    }
}
