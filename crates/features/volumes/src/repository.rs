//! The restic repository of one volume: creates, checks and prunes it.

mod read_cache;
pub(crate) mod rest_server;

use std::collections::BTreeSet;
use std::sync::Arc;

use bytes::Bytes;
use jiff::Timestamp;
use local_storage::tools::Tool;
use store_backup::target::Target;

use crate::catalog::{
    self, CHECKS_DIR, CheckRecord, REPOSITORIES_DIR, RepositoryState, TOMBSTONES_DIR,
};
use crate::cluster::CHUNK_BYTES;
use crate::error::{Error, Result};
use crate::passwords::Password;
use read_cache::{ReadCache, is_intact};
use rest_server::Access;

/// Checks that writing `bytes` to a directory leaves the host enough space, and its trash alone.
///
/// # Errors
/// If it does not.
pub fn check_free_space(target: &Target, bytes: usize) -> Result<(), local_storage::Error> {
    target.dir.iter().try_for_each(|dir| local_storage::check_spare_space(dir, bytes as u64))
}

/// The restic repository of one volume. It remembers what it has read, so open it again for each operation.
#[derive(Clone)]
pub struct Repository {
    target: Target,
    name: String,
    password: Password,
    cache: Arc<ReadCache>,
}

impl Repository {
    /// Returns the repository `NAMESPACE/CLAIM/VOLUME`, which need not exist yet.
    #[must_use]
    pub fn new(target: &Target, name: &str, password: &Password) -> Self {
        Self {
            target: target.clone(),
            name: name.to_owned(),
            password: password.clone(),
            cache: Arc::default(),
        }
    }

    fn path(&self, file: &str) -> String {
        format!("{REPOSITORIES_DIR}/{}/{file}", self.name)
    }

    fn record_path(&self) -> String {
        format!("{CHECKS_DIR}/{}.json", self.name)
    }

    /// Returns the repository's second password, which a node gets. It opens no other repository.
    pub(crate) fn node_password(&self) -> String {
        hex::encode(self.password.derive(&self.name))
    }

    async fn state(&self) -> Result<RepositoryState> {
        catalog::read_repository(&self.target, &self.name).await
    }

    /// Runs restic on this host.
    async fn run(&self, access: Access, tool: Tool<'_>) -> Result<()> {
        let (tool_end, server_end) = tokio::io::duplex(CHUNK_BYTES);
        let client = async { Ok(tool.run(&std::env::temp_dir(), tool_end).await?) };
        Box::pin(rest_server::serve(self, access, server_end, Box::pin(client))).await.map(drop)
    }

    async fn restic(&self, arguments: &[&str]) -> Result<()> {
        self.run(Access::Full, Tool::restic(self.password.text(), arguments)).await
    }

    /// Runs restic with the password and the access that a restore has.
    async fn read_only_restic(&self, arguments: &[&str]) -> Result<()> {
        self.run(
            Access::Read,
            Tool::restic(&self.node_password(), &[arguments, &["--no-lock"]].concat()),
        )
        .await
    }

    /// Returns whether the password opens the repository.
    pub(crate) async fn opens(&self) -> bool {
        self.read_only_restic(&["cat", "config"]).await.is_ok()
    }

    /// Creates the repository if it does not exist, or finishes an interrupted creation.
    pub(crate) async fn prepare(&self) -> Result<()> {
        let files = self.state().await?.files;
        let mut keys = Vec::from_iter(files.keys().filter(|path| path.starts_with("keys/")));

        if !files.contains_key("config") {
            // restic writes the key first.
            if keys.len() != files.len() {
                return Err(Error::LostFile("config".to_owned()));
            }
            for key in keys.drain(..) {
                self.target.delete(&self.path(key)).await?;
            }
            self.restic(&["init"]).await?;
        }
        if keys.len() < 2 {
            self.run(
                Access::Full,
                Tool::restic_add_key(self.password.text(), &self.node_password()),
            )
            .await?;
        }
        self.remove_stale_locks().await
    }

    async fn remove_stale_locks(&self) -> Result<()> {
        if self.target.list_files(&self.path("locks")).await?.is_empty() {
            return Ok(());
        }

        // restic honours the lock of another host for half an hour. After `expect_deletions` and before
        // the next check, it is that of a former leader's prune.
        let was_interrupted = self.state().await?.record.files.is_empty();
        self.restic(if was_interrupted { &["unlock", "--remove-all"] } else { &["unlock"] }).await
    }

    pub(crate) async fn write_record(&self, record: &CheckRecord) -> Result<()> {
        Ok(self.target.write(&self.record_path(), serde_json::to_vec(record)?.into()).await?)
    }

    /// Checks the structure, reads about `budget_bytes` of the files back, and records the result.
    ///
    /// # Errors
    /// If that cannot be done. Damage is part of the result.
    pub(crate) async fn check(&self, budget_bytes: u64, now: Timestamp) -> Result<RepositoryState> {
        let mut state = self.state().await?;
        if state.record.files.is_empty()
            && let Err(error) = self.remove_stale_locks().await
        {
            tracing::info!(%error, "failed to unlock a repository");
        }

        let sample = Sample::of(&state, budget_bytes);
        let corrupt = self.find_corrupt_file(sample.files).await?;

        state.record.damage = match &corrupt {
            Some(path) => Some(format!("its file {path} is corrupt")),
            None => self.find_structural_damage().await?,
        };
        state.record.next_file = corrupt.unwrap_or(sample.next_file);
        state.record.files.clone_from(&state.files);
        state.record.checked_at = Some(now);

        self.write_record(&state.record).await?;
        Ok(state)
    }

    async fn find_corrupt_file(&self, paths: BTreeSet<String>) -> Result<Option<String>> {
        for path in paths.into_iter().filter(|path| self.cache.get(path).is_none()) {
            let data = self.target.read(&self.path(&path)).await?.unwrap_or_default();
            if !is_intact(&path, &data) {
                return Ok(Some(path));
            }
            self.cache.insert(&path, &data);
        }
        Ok(None)
    }

    async fn find_structural_damage(&self) -> Result<Option<String>> {
        // restic has one exit code for all failures, and only damage is sure to last.
        if self.read_only_restic(&["check"]).await.is_ok() {
            return Ok(None);
        }
        let Err(error) = self.read_only_restic(&["check"]).await else { return Ok(None) };

        let is_damage = matches!(
            error,
            Error::Storage(local_storage::Error::ToolFailed { .. }) | Error::LostFile(_)
        );
        if is_damage { Ok(Some(error.to_string())) } else { Err(error) }
    }

    /// Notes that a snapshot has expired. That outlasts a crash after its manifest is deleted.
    pub(crate) async fn add_tombstone(&self, snapshot: &str) -> Result<()> {
        let path = self.path(&format!("{TOMBSTONES_DIR}/{snapshot}"));
        Ok(self.target.write(&path, Bytes::new()).await?)
    }

    /// Deletes snapshots, the data that only they need, and their tombstones. Check it afterwards.
    pub(crate) async fn forget(&self, snapshots: &[String]) -> Result<()> {
        let mut arguments = vec!["forget", "--prune", "--"];
        arguments.extend(snapshots.iter().map(String::as_str));

        self.remove_stale_locks().await?;
        self.expect_deletions().await?;
        self.restic(&arguments).await?;

        for snapshot in snapshots {
            self.target.delete(&self.path(&format!("{TOMBSTONES_DIR}/{snapshot}"))).await?;
        }
        Ok(())
    }

    /// Deletes the data of failed backups. It would let the next one resume.
    pub(crate) async fn prune(&self) -> Result<()> {
        self.restic(&["unlock", "--remove-all"]).await?;
        self.expect_deletions().await?;
        self.restic(&["prune"]).await
    }

    /// Marks the repository as unchecked, so that the files that restic deletes do not count as lost.
    async fn expect_deletions(&self) -> Result<()> {
        let mut record = self.state().await?.record;
        record.files.clear();
        self.write_record(&record).await
    }

    /// Deletes all of restic's files. The tombstones are last, so that a crash repeats this.
    pub(crate) async fn delete(&self) -> Result<()> {
        let state = self.state().await?;
        for path in state.files.keys() {
            self.target.delete(&self.path(path)).await?;
        }

        self.target.delete(&self.record_path()).await?;
        for snapshot in &state.tombstones {
            self.target.delete(&self.path(&format!("{TOMBSTONES_DIR}/{snapshot}"))).await?;
        }
        Ok(())
    }

    /// Reads and decrypts all data. It writes nothing, so any cluster may do it.
    ///
    /// # Errors
    /// If anything is missing or damaged.
    pub async fn read_all_data(&self) -> Result<()> {
        self.read_only_restic(&["check", "--read-data"]).await
    }
}

/// The files that one check reads.
struct Sample {
    files: BTreeSet<String>,
    /// Where the next check goes on.
    next_file: String,
}

impl Sample {
    /// Spends up to half of the budget on new and changed files, and the rest on all files in turn.
    fn of(state: &RepositoryState, budget_bytes: u64) -> Self {
        let mut all = Vec::from_iter(state.files.iter().filter(|(path, _)| *path != "config"));
        let start = all.partition_point(|(path, _)| **path < state.record.next_file);
        all.rotate_left(start);

        let mut files = BTreeSet::new();
        let mut bytes = 0;
        for (path, info) in &all {
            if state.record.files.get(*path) != Some(info) && bytes + info.bytes <= budget_bytes / 2
            {
                files.insert((*path).clone());
                bytes += info.bytes;
            }
        }

        for (path, info) in all {
            if bytes >= budget_bytes {
                return Self { files, next_file: path.clone() };
            }
            if files.insert(path.clone()) {
                bytes += info.bytes;
            }
        }
        Self { files, next_file: String::new() }
    }
}

#[cfg(test)]
mod tests {
    use std::process::Stdio;

    use testkit::wait::eventually;

    use super::*;
    use crate::catalog::FileInfo;

    #[test]
    fn checks_read_new_files_at_once_and_all_others_in_turn() {
        let file = FileInfo { bytes: 10, ..FileInfo::default() };
        let mut state = RepositoryState::default();
        state.record.files = ["a", "b", "c", "d"].map(|name| (name.to_owned(), file)).into();
        state.files = state.record.files.clone();
        state.files.insert("n".to_owned(), file);

        for expected in ["an", "bc", "dn", "ab"] {
            let sample = Sample::of(&state, 20);
            assert_eq!(String::from_iter(sample.files), expected);
            state.record.next_file = sample.next_file;
            state.record.files = state.files.clone();
        }
    }

    #[tokio::test]
    async fn each_operation_reads_a_file_once() {
        let dir = tempfile::tempdir().unwrap();
        let target = Target::in_directory(dir.path()).unwrap();
        let open = || Repository::new(&target, "shop/db/volume", &Password::from("secret"));
        open().prepare().await.unwrap();

        let repository = open();
        let keys = repository.state().await.unwrap().files.into_keys();
        let keys = BTreeSet::from_iter(keys.filter(|path| path.starts_with("keys/")));
        assert_eq!(repository.find_corrupt_file(keys.clone()).await.unwrap(), None);

        // restic would fail if it read the keys from the target again.
        for key in &keys {
            target.write(&repository.path(key), "corrupt".into()).await.unwrap();
        }
        assert!(repository.opens().await);
        assert_eq!(open().find_corrupt_file(keys.clone()).await.unwrap().as_ref(), keys.first());
    }

    #[tokio::test]
    async fn check_removes_a_fresh_lock_only_after_an_interrupted_prune() {
        let dir = tempfile::tempdir().unwrap();
        let target = Target::in_directory(dir.path()).unwrap();
        let repository = Repository::new(&target, "shop/db/volume", &Password::from("secret"));
        repository.prepare().await.unwrap();
        repository.check(0, Timestamp::UNIX_EPOCH).await.unwrap();

        // restic honours the lock of a running process like that of a host that has lost power.
        let locks = dir.path().join(repository.path("locks"));
        std::fs::create_dir_all(&locks).unwrap();
        let mut restic = tokio::process::Command::new("restic");
        restic.args(["backup", "--stdin", "--no-cache", "--quiet", "--repo"]);
        restic.arg(locks.parent().unwrap()).env("RESTIC_PASSWORD", "secret");
        let _holder = restic.stdin(Stdio::piped()).kill_on_drop(true).spawn().unwrap();

        let is_locked = || locks.read_dir().is_ok_and(|files| files.count() > 0);
        let locked = async || {
            anyhow::ensure!(is_locked());
            Ok(())
        };
        eventually("restic takes a lock", locked).await.unwrap();

        repository.prepare().await.unwrap();
        assert!(is_locked());

        repository.expect_deletions().await.unwrap();
        repository.check(0, Timestamp::UNIX_EPOCH).await.unwrap();
        assert!(!is_locked());
    }
}
