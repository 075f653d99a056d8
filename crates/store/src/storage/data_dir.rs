//! Checks and permissions of the store's data directory, applied before the store opens it.

use std::io;
use std::path::Path;

use anyhow::{Context as _, bail};
use daemon::{Disk, PermanentError, SystemDisk, private_files};

use super::fence;
use crate::config::Config;

/// The entries that the store creates in a data directory. It leaves all others unchanged.
pub(crate) const ENTRIES: [&str; 7] =
    ["log", "log.end", "member", fence::MARKER, "snapshots", "state", "state.mark"];

/// Returns whether `dir` holds a member's identity, WAL or snapshots.
#[must_use]
pub fn has_data(dir: &Path) -> bool {
    has_data_on(&SystemDisk, dir)
}

fn has_data_on(disk: &impl Disk, dir: &Path) -> bool {
    let has_files = |name: &str| disk.list(&dir.join(name)).is_ok_and(|files| !files.is_empty());
    exists(disk, &dir.join("member")) || has_files("log") || has_files("snapshots")
}

/// Returns whether there is a file at `path`, even one that this user may not read.
pub(crate) fn exists(disk: &impl Disk, path: &Path) -> bool {
    match disk.open(path) {
        Ok(_) => true,
        Err(error) if error.kind() == io::ErrorKind::NotFound => false,
        Err(_) => {
            let siblings = path.parent().and_then(|dir| disk.list(dir).ok()).unwrap_or_default();
            siblings.iter().any(|sibling| sibling == path)
        }
    }
}

/// Checks that a host that has been a member still has its data.
///
/// # Errors
/// Returns a [`PermanentError`] if the directory is empty although `cluster_id_file` shows that this
/// host was a member before. A member that has forgotten its log and votes must not bootstrap a
/// second cluster, nor rejoin under its old ID.
pub fn reject_lost_directory(disk: &impl Disk, config: &Config) -> anyhow::Result<()> {
    let dir = config.data_dir.as_path();

    if let Some(cluster_id_file) = &config.cluster_id_file
        && !has_data_on(disk, dir)
        && exists(disk, cluster_id_file)
    {
        bail!(PermanentError(format!(
            "{} is missing or empty, but {} shows that this host already belongs to a cluster. \
             Restore the store from a backup, or run 'ironclad uninstall --purge' and join the \
             cluster again.",
            dir.display(),
            cluster_id_file.display()
        )));
    }

    Ok(())
}

/// Creates the data directory if needed, and makes it and its contents private to their owner.
///
/// # Errors
/// Fails like [`reject_lost_directory`], if the member is fenced, or on disk errors.
pub(crate) fn prepare(config: &Config) -> anyhow::Result<()> {
    let dir = config.data_dir.as_path();
    reject_lost_directory(&SystemDisk, config)?;
    fence::check_not_replaced(dir)?;

    // The store holds every Secret.
    let restrict = || {
        SystemDisk.create_dir(dir)?;
        private_files::restrict(dir)?;
        ENTRIES.iter().try_for_each(|name| private_files::restrict_tree(&dir.join(name)))
    };
    restrict().with_context(|| format!("cannot create {} with mode 0700", dir.display()))
}
