//! Decides which cluster may change a backup target. The file `writer.json` there names it.
//!
//! A restore onto a new host creates a copy of a cluster, with the same ID and the same target. The
//! original may still run, so the copy only reads until it is told to take over.

use std::os::unix::fs::MetadataExt as _;
use std::path::Path;
use std::time::Duration;

use anyhow::{Context as _, bail};
use host::data_dir::{BACKUP_DIRECTORY, DataDir};
use jiff::Timestamp;
use pki::control_plane_keys::RESTORE_FILE;
use serde::{Deserialize, Serialize};

use crate::history::History;
use crate::target::Target;

const WRITER_FILE: &str = "writer.json";

/// Some S3 servers, such as rclone's, show a partial file while another host rewrites it.
const READ_ATTEMPTS: usize = 4;
const READ_RETRY_DELAY: Duration = Duration::from_millis(500);

/// The restore that has created this copy of a cluster. All its control-plane hosts have it.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase")]
pub struct Restore {
    /// Tells this copy from all others.
    pub id: String,
    /// Set by `--take-over`. This copy replaces a writer of its cluster from before that time.
    pub takes_over_at: Option<Timestamp>,
}

/// One running cluster.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Identity {
    /// The ID that a cluster shares with its copies.
    pub cluster_id: String,
    /// `None` for the original.
    pub restore: Option<Restore>,
}

/// The contents of `writer.json`.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase")]
pub struct Writer {
    cluster_id: String,
    restore_id: Option<String>,
    since: Timestamp,
}

/// What a target says about who uses it.
#[derive(Debug, Clone)]
pub enum Ownership {
    /// It names its writer.
    Recorded(Writer),
    /// It is new, or from 0.2.0. It has backups of the clusters whose IDs start like these.
    Unrecorded(Vec<String>),
}

/// What a cluster may do with a target.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Permission {
    /// Add and delete backups.
    Write,
    /// Record itself as the writer.
    Claim,
    /// Only restore.
    Read,
}

impl Identity {
    /// Reads the identity of this host's cluster.
    ///
    /// # Errors
    /// If the record of a restore is unreadable. The copy must not pass for the original.
    pub fn read(data_dir: &DataDir) -> anyhow::Result<Self> {
        let file = data_dir.pki().join(RESTORE_FILE);
        let restore = match std::fs::read(&file) {
            Err(error) if error.kind() == std::io::ErrorKind::NotFound => Ok(None),
            json => json.and_then(|json| Ok(Some(serde_json::from_slice(&json)?))),
        };
        let restore = restore.with_context(|| format!("cannot read {}", file.display()))?;

        let cluster_id = std::fs::read_to_string(data_dir.cluster_id_file()).unwrap_or_default();
        Ok(Self { cluster_id: cluster_id.trim().to_owned(), restore })
    }

    /// Returns the record that makes this cluster the writer.
    #[must_use]
    pub fn as_writer(&self, since: Timestamp) -> Writer {
        let restore_id = self.restore.as_ref().map(|restore| restore.id.clone());
        Writer { cluster_id: self.cluster_id.clone(), restore_id, since }
    }

    /// Decides what this cluster may do with a target.
    #[must_use]
    pub fn permission(&self, ownership: &Ownership) -> Permission {
        let takes_over_at = self.restore.as_ref().and_then(|restore| restore.takes_over_at);
        let may_claim = match ownership {
            Ownership::Recorded(writer) if *writer == self.as_writer(writer.since) => {
                return Permission::Write;
            }
            Ownership::Recorded(writer) => {
                writer.cluster_id == self.cluster_id && takes_over_at > Some(writer.since)
            }
            Ownership::Unrecorded(clusters) => {
                let has_used_it = clusters.iter().any(|start| self.cluster_id.starts_with(start));
                let is_only_a_copy = self.restore.is_some() && takes_over_at.is_none();
                clusters.is_empty() || (has_used_it && !is_only_a_copy)
            }
        };

        if may_claim { Permission::Claim } else { Permission::Read }
    }
}

/// Looks up what this host's cluster may do with `target`.
///
/// # Errors
/// If the target cannot be read.
pub async fn permission(target: &Target, data_dir: &DataDir) -> anyhow::Result<Permission> {
    if let Some(dir) = target.dir.clone() {
        // This blocks for good on a network file system that hangs.
        let data_dir = data_dir.clone();
        if tokio::task::spawn_blocking(move || is_private(&dir, &data_dir)).await? {
            return Ok(Permission::Write);
        }
    }

    let ownership = match read_writer(target).await? {
        Some(writer) => Ownership::Recorded(writer),
        None => {
            let archives = target.list_archives().await?;
            let had_backups = History::read(data_dir).verified_in(&target.location).is_some();
            if target.dir.is_some() && had_backups && archives.is_empty() {
                bail!(
                    "{} has lost all its backups. Mount its disk. To start over there, run \
                     'ironclad backup create --take-over'",
                    target.location
                );
            }

            Ownership::Unrecorded(archives.into_iter().map(|file| file.name.cluster).collect())
        }
    };
    Ok(Identity::read(data_dir)?.permission(&ownership))
}

/// Makes sure that this host's cluster is the writer. Call it before each change to a target.
///
/// # Errors
/// If another cluster is, or the target fails.
pub async fn require(target: &Target, data_dir: &DataDir) -> anyhow::Result<()> {
    match permission(target, data_dir).await? {
        Permission::Write => Ok(()),
        Permission::Claim => take_over(target, data_dir).await,
        Permission::Read => bail!(read_only_message(target)),
    }
}

/// Records this host's cluster as the writer. The former one stops before its next change.
///
/// # Errors
/// If the target fails.
pub async fn take_over(target: &Target, data_dir: &DataDir) -> anyhow::Result<()> {
    let writer = Identity::read(data_dir)?.as_writer(daemon::Clock::system().now());
    target.write(WRITER_FILE, serde_json::to_vec_pretty(&writer)?.into()).await
}

/// Writes the record again, so that a bucket's rule for old files does not delete it.
pub(crate) async fn renew(target: &Target) -> anyhow::Result<()> {
    match read_writer(target).await? {
        Some(writer) => target.write(WRITER_FILE, serde_json::to_vec_pretty(&writer)?.into()).await,
        None => Ok(()),
    }
}

/// Reads the record, if there is one. Fails if it stays damaged.
async fn read_writer(target: &Target) -> anyhow::Result<Option<Writer>> {
    for _ in 0..READ_ATTEMPTS {
        let Some(json) = target.read(WRITER_FILE).await? else { return Ok(None) };
        if let Ok(writer) = serde_json::from_slice(&json) {
            return Ok(Some(writer));
        }
        tokio::time::sleep(READ_RETRY_DELAY).await;
    }

    bail!(
        "this cluster is NOT BACKED UP, because {}/{WRITER_FILE} is damaged. If no other cluster \
         uses that target, run 'ironclad backup create --take-over'",
        target.location
    )
}

/// Tells the user that this cluster does not back up to `target`, and what to do.
#[must_use]
pub fn read_only_message(target: &Target) -> String {
    format!(
        "this cluster is NOT BACKED UP, because {} belongs to another cluster or to another copy \
         of this one. If that is gone for good, run 'ironclad backup create --take-over'. \
         Otherwise configure another target",
        target.location
    )
}

/// Returns whether `dir` is the default directory on this host's own disk. A cluster that was purged
/// may have left backups there, but no other one that runs.
pub(crate) fn is_private(dir: &Path, data_dir: &DataDir) -> bool {
    let device = |path: &Path| path.metadata().ok().map(|metadata| metadata.dev());
    dir == data_dir.dir().join(BACKUP_DIRECTORY)
        && (!dir.exists() || device(dir) == device(data_dir.dir()))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test]
    async fn partial_record_is_neither_believed_nor_written_back() {
        let store = std::sync::Arc::new(object_store::memory::InMemory::new());
        let target = Target { store, location: "s3://bucket".into(), dir: None };
        let dir = tempfile::tempdir().unwrap();
        let data_dir = DataDir::new(Some(dir.path()));
        std::fs::create_dir_all(data_dir.pki()).unwrap();
        std::fs::write(data_dir.cluster_id_file(), "aaaa").unwrap();

        target.write(WRITER_FILE, "".into()).await.unwrap();
        assert!(renew(&target).await.unwrap_err().to_string().contains("is damaged"));

        // Another host finishes its write after the first read.
        let (read, written) =
            tokio::join!(permission(&target, &data_dir), take_over(&target, &data_dir));
        written.unwrap();
        assert_eq!(read.unwrap(), Permission::Write);
    }

    #[test]
    fn copy_or_foreign_cluster_only_reads_until_it_takes_over() {
        use Permission::*;
        let at = |seconds| Timestamp::from_second(seconds).unwrap();
        let original = Identity { cluster_id: "aaaa".into(), restore: None };
        let restored = |id: &str, takes_over_at| Identity {
            restore: Some(Restore { id: id.into(), takes_over_at }),
            ..original.clone()
        };
        let copy = restored("copy", None);
        let successor = restored("successor", Some(at(5)));
        let foreign = Identity { cluster_id: "bbbb".into(), ..successor.clone() };

        for (ownership, expected) in [
            (Ownership::Unrecorded(Vec::new()), [Claim, Claim, Claim, Claim]),
            (Ownership::Unrecorded(vec!["aa".into()]), [Claim, Read, Claim, Read]),
            (Ownership::Recorded(original.as_writer(at(1))), [Write, Read, Claim, Read]),
            (Ownership::Recorded(successor.as_writer(at(6))), [Read, Read, Write, Read]),
            (Ownership::Recorded(original.as_writer(at(7))), [Write, Read, Read, Read]),
            (Ownership::Recorded(Writer::default()), [Read, Read, Read, Read]),
        ] {
            let clusters = [&original, &copy, &successor, &foreign];
            assert_eq!(
                clusters.map(|cluster| cluster.permission(&ownership)),
                expected,
                "{ownership:?}"
            );
        }
    }
}
