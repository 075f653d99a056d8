//! Checks and permissions of the store's data directory, applied before the store opens it.

use std::path::Path;

use anyhow::{Context as _, bail};
use daemon::{PermanentError, private_files};

use crate::config::Config;

/// The entries that the store creates in a data directory. It leaves all others unchanged.
pub(crate) const ENTRIES: [&str; 6] =
    ["log", "log.end", "member", "snapshots", "state", "state.mark"];

/// Returns whether `dir` holds a member's identity, WAL or snapshots.
#[must_use]
pub fn has_data(dir: &Path) -> bool {
    let has_files =
        |name: &str| dir.join(name).read_dir().is_ok_and(|mut files| files.next().is_some());

    dir.join("member").exists() || has_files("log") || has_files("snapshots")
}

/// Creates the data directory if needed, and makes it and its contents private to their owner.
///
/// # Errors
/// Returns a [`PermanentError`] if the directory is empty although `cluster_id_file` shows that this
/// host was a member before. A member that has forgotten its log and votes must not bootstrap a
/// second cluster, nor rejoin under its old ID.
pub(crate) fn prepare(config: &Config) -> anyhow::Result<()> {
    let dir = Path::new(&config.data_dir);

    if !has_data(dir) && Path::new(&config.cluster_id_file).exists() {
        bail!(PermanentError(format!(
            "{} is missing or empty, but {} shows that this host already belongs to a cluster. \
             Restore the store from a backup, or run 'ironclad uninstall --purge' and join the \
             cluster again.",
            dir.display(),
            config.cluster_id_file
        )));
    }

    // The store holds every Secret.
    let restrict = || {
        daemon::Disk::create_dir(&daemon::SystemDisk, dir)?;
        private_files::restrict(dir)?;
        ENTRIES.iter().try_for_each(|name| private_files::restrict_tree(&dir.join(name)))
    };
    restrict().with_context(|| format!("cannot create {} with mode 0700", dir.display()))
}
