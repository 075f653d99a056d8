//! Uploads the bind mounts of a project that is deployed from another computer.
//!
//! A file in the claim lists what was uploaded. With that, a file is sent only if it has changed here,
//! and replaces only what the app has left alone. Nothing is deleted, because the next computer may
//! lack a folder that Git ignores.

use std::collections::{BTreeMap, BTreeSet};
use std::io::{self, Read as _};
use std::path::{Path, PathBuf};

use anyhow::Context as _;
use collect_btree::CollectBTree as _;
use compose::{Application, BindLocation, Project, Service};
use file_transfer::path_of;
use serde::{Deserialize, Serialize};
use wire::apiserver::file_chunk::Chunk;
use wire::apiserver::file_entry::Kind;
use wire::apiserver::{FileChunk, FileEntry, FileStamp};

use super::deployed::Deployed;
use super::files::RemotePath;
use super::helper_pod::{FILES_CONTAINER, HelperPod, claim_path};
use crate::printers::escape_terminal;

const LEDGER_FILE: &str = ".ironclad-uploads.json";
const BUFFER_BYTES: usize = 256 << 10;
/// How many files a warning names.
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

/// Returns the paths in the project's claim that a service mounts, each with its source.
pub(super) fn claim_binds(service: &Service) -> impl Iterator<Item = (&PathBuf, &PathBuf)> {
    service.binds.iter().filter_map(|bind| match &bind.location {
        BindLocation::Claim(path) => Some((path, &bind.source)),
        BindLocation::Node(_) => None,
    })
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
        eprintln!(
            "warning: {} is not uploaded, because the app has created other files of the same names",
            source.display()
        );
        return Ok(Vec::new());
    }

    let is_untouched = |entry: &&FileEntry| {
        entry.kind() != Kind::Directory
            && ledger.get(&key_of(entry)).is_some_and(|earlier| earlier.has_stamp_of(entry))
    };
    let removed = remaining.into_values().filter(is_untouched).map(key_of).collect_set();
    warn_about(
        &removed,
        "an upload deletes nothing, so the cluster still has",
        "Use 'ironclad compose exec'",
    );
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

fn warn_about(paths: &BTreeSet<String>, text: &str, advice: &str) {
    if paths.is_empty() {
        return;
    }
    let named =
        Vec::from_iter(paths.iter().take(NAMED_FILES).map(|path| escape_terminal(path))).join(", ");
    let more = match paths.len().saturating_sub(NAMED_FILES) {
        0 => String::new(),
        count => format!(" and {count} more"),
    };
    eprintln!("warning: {text} {named}{more}. {advice}");
}

/// The differences between the project's folder and its claim.
pub(super) struct Upload<'a> {
    helper: HelperPod<'a>,
    root: RemotePath<'a>,
    ledger: Ledger,
    changes: Vec<Change>,
}

impl<'a> Upload<'a> {
    /// Returns `None` if no service mounts the claim. All their claims must exist.
    pub(super) async fn plan(
        deployed: &'a Deployed,
        application: &Application,
    ) -> anyhow::Result<Option<Self>> {
        let users = Vec::from_iter(
            application.services.iter().filter(|service| claim_binds(service).next().is_some()),
        );
        if users.is_empty() {
            return Ok(None);
        }

        let claim = Project::files_claim(&deployed.project);
        let helper = HelperPod::with_claims(deployed, &[claim.clone()].into(), &users).await?;
        let root = RemotePath {
            deployed,
            container: helper.container(FILES_CONTAINER),
            path: claim_path(&claim),
        };

        // Without it, every existing file counts as the app's.
        let json = root.join(LEDGER_FILE).read_file().await?.unwrap_or_default();
        let ledger: Ledger = serde_json::from_slice(&json).unwrap_or_default();

        let trees = users.iter().flat_map(|service| claim_binds(service)).collect_map();
        let mut changes = Vec::new();
        for (prefix, source) in &trees {
            let is_inside_another = trees.keys().any(|other| {
                other != prefix
                    && prefix.starts_with(other)
                    && !prefix.starts_with(compose::OUTSIDE_DIR)
            });
            if !is_inside_another {
                let remote = root.join(&prefix.display().to_string()).list().await?;
                changes.extend(
                    compare(source, prefix, &remote, &ledger)
                        .with_context(|| format!("cannot upload {}", source.display()))?,
                );
            }
        }
        check_mergeable(&changes)?;
        Ok(Some(Self { helper, root, ledger, changes }))
    }

    /// Returns whether a file that the service mounts gets a new version.
    pub(super) fn replaces_files_of(&self, service: &Service) -> bool {
        let mut replaced = self.changes.iter().filter(|change| change.action == Action::Replace);
        replaced.any(|change| {
            claim_binds(service).any(|(path, _)| Path::new(&change.key()).starts_with(path))
        })
    }

    /// Prints the files that would be sent.
    pub(super) async fn preview(self) -> anyhow::Result<()> {
        for change in self.changes.iter().filter(|change| change.is_sent()) {
            daemon::outln!("{} would be uploaded", escape_terminal(&change.key()));
        }
        self.helper.delete().await
    }

    pub(super) async fn send(mut self) -> anyhow::Result<()> {
        let sent = self.changes.iter().filter(|change| change.is_sent());
        let sent =
            Vec::from_iter(sent.map(|change| {
                (change.source.clone(), change.prefix.clone(), change.entry.clone())
            }));
        let conflicts = self.changes.iter().filter(|change| change.action == Action::Conflict);
        let mut kept = conflicts.map(Change::key).collect_set();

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
        warn_about(
            &kept,
            "the app has its own version, which is kept, of",
            "To replace it, use 'ironclad compose cp'",
        );

        self.changes.retain(|change| !kept.contains(&change.key()));
        if !self.changes.is_empty() {
            self.ledger
                .extend(self.changes.iter().map(|change| (change.key(), change.uploaded.clone())));
            self.save_ledger().await?;
        }
        self.helper.delete().await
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
        assert!(changes.unwrap().is_empty());

        let ledger = [("db/control".to_owned(), version("first", 1))].into();
        let changes = compare(dir.path(), "db".as_ref(), &[remote_file("control", 9)], &ledger);
        check_mergeable(&changes.unwrap()).expect_err("both began as one copy");
    }
}
