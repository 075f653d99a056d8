//! This host's part in an upgrade, as files through which the agent and the installer talk.
//!
//! - `upgrade/job.json`: the agent creates it, and from then on only the installer writes it.
//! - `upgrade/installer`: a copy of the binary that ran when the job began.
//! - `upgrade/staging/`: exists until the job is over, with the new package and `saved/`.
//! - `upgrade/previous/`: the `saved/` of the last upgrade, for a rollback.

use std::fs;
use std::io::ErrorKind;
use std::path::{Path, PathBuf};

use anyhow::Context as _;
use daemon::{Disk as _, SystemDisk};
use host::data_dir::DataDir;
use kinds::condition::printable;
use kinds::host::{HostUpgradePhase, PreviousRelease, UpgradeProgress};
use serde::de::DeserializeOwned;
use serde::{Deserialize, Serialize};

use crate::installation::Installation;
use crate::release::Version;

/// The file in `saved/` and `previous/` that has a [`SavedRelease`].
pub(crate) const SAVED_RELEASE_FILE: &str = "release.json";

/// One change of this host's release. The old and the new release both read it.
#[derive(Debug, Clone, Serialize, Deserialize)]
pub(crate) struct Job {
    pub(crate) progress: Progress,
    pub(crate) installation: Installation,
    /// What to install.
    pub(crate) package: PathBuf,
    pub(crate) from: ReleaseInfo,
    pub(crate) to: Version,
    /// How long the daemons may take to become ready, in seconds.
    pub(crate) timeout_s: u32,
    /// Whether the installer waits for the new host agent to create the confirmation file.
    pub(crate) awaits_confirmation: bool,
}

/// How far a job is.
#[derive(Debug, Clone, Serialize, Deserialize)]
pub(crate) struct Progress {
    /// The UID of the upgrade.
    pub(crate) plan: String,
    pub(crate) phase: HostUpgradePhase,
    /// What the host is doing, or why it has failed.
    pub(crate) message: String,
}

impl Progress {
    pub(crate) fn new(uid: &str, phase: HostUpgradePhase, message: &str) -> Self {
        Self { plan: uid.to_owned(), phase, message: printable(message) }
    }
}

impl From<Progress> for UpgradeProgress {
    fn from(Progress { plan, phase, message }: Progress) -> Self {
        Self { uid: plan, phase, message }
    }
}

/// A release that a host has run.
#[derive(Debug, Clone, Serialize, Deserialize)]
pub(crate) struct ReleaseInfo {
    pub(crate) version: Version,
    /// Its [`store::data_format`].
    pub(crate) store_format: String,
}

/// Describes a saved release.
#[derive(Debug, Serialize, Deserialize)]
pub(crate) struct SavedRelease {
    pub(crate) release: ReleaseInfo,
    pub(crate) replaced_by: Version,
    /// See [`PreviousRelease::has_upgrade_api`].
    #[serde(default)]
    pub(crate) has_upgrade_api: bool,
}

/// Returns whether this host's installer has a job, and may restart the daemons at any time.
#[must_use]
pub fn is_installing(data_dir: &DataDir) -> bool {
    JobDir::of(data_dir).is_unfinished()
}

/// Returns what this host's installer is doing, if it has a job. This needs no API server.
#[must_use]
pub fn installer_progress(data_dir: &DataDir) -> Option<String> {
    if !is_installing(data_dir) {
        return None;
    }
    Some(JobDir::of(data_dir).read().ok()??.progress.message)
}

/// The files of the job and of the previous release.
#[derive(Debug, Clone)]
pub(crate) struct JobDir(PathBuf);

impl JobDir {
    pub(crate) fn of(data_dir: &DataDir) -> Self {
        Self(data_dir.upgrade_dir())
    }

    /// Returns the directory, which the installer locks while it runs.
    pub(crate) fn path(&self) -> &Path {
        &self.0
    }

    pub(crate) fn installer(&self) -> PathBuf {
        self.0.join("installer")
    }

    pub(crate) fn staging(&self) -> PathBuf {
        self.0.join("staging")
    }

    pub(crate) fn saved(&self) -> PathBuf {
        self.staging().join("saved")
    }

    pub(crate) fn confirmation(&self) -> PathBuf {
        self.staging().join("confirmed")
    }

    pub(crate) fn previous(&self) -> PathBuf {
        self.0.join("previous")
    }

    fn job_file(&self) -> PathBuf {
        self.0.join("job.json")
    }

    /// Returns the running or last job.
    pub(crate) fn read(&self) -> anyhow::Result<Option<Job>> {
        read_json(&self.job_file())
    }

    pub(crate) fn write(&self, job: &Job) -> anyhow::Result<()> {
        let written = SystemDisk.replace(&self.job_file(), &serde_json::to_vec(job)?);
        written.with_context(|| format!("cannot write {}", self.job_file().display()))
    }

    /// Returns whether the installer has yet to finish the job that [`Self::read`] returns.
    pub(crate) fn is_unfinished(&self) -> bool {
        self.job_file().exists() && self.staging().exists()
    }

    /// Forgets the last job, and creates an empty staging directory.
    pub(crate) fn reset(&self) -> anyhow::Result<()> {
        daemon::private_files::create_dir(&self.0)?;
        remove(&self.job_file())?;
        SystemDisk.sync_dir(&self.0)?;

        remove(&self.staging())?;
        Ok(SystemDisk.create_dir(&self.staging())?)
    }

    /// Returns the release that an upgrade to `current` has replaced.
    pub(crate) fn previous_release(&self, current: &Version) -> Option<PreviousRelease> {
        let saved: SavedRelease = read_json(&self.previous().join(SAVED_RELEASE_FILE)).ok()??;
        (saved.replaced_by == *current).then(|| PreviousRelease {
            version: saved.release.version.into(),
            store_format: saved.release.store_format,
            has_upgrade_api: saved.has_upgrade_api,
        })
    }
}

fn read_json<T: DeserializeOwned>(path: &Path) -> anyhow::Result<Option<T>> {
    let read = || match fs::read(path) {
        Err(error) if error.kind() == ErrorKind::NotFound => anyhow::Ok(None),
        bytes => Ok(Some(serde_json::from_slice(&bytes?)?)),
    };
    read().with_context(|| format!("cannot read {}", path.display()))
}

/// Removes a file or a directory tree, if it exists.
pub(crate) fn remove(path: &Path) -> anyhow::Result<()> {
    let removed = if path.is_dir() { fs::remove_dir_all(path) } else { fs::remove_file(path) };
    match removed {
        Err(error) if error.kind() == ErrorKind::NotFound => Ok(()),
        other => other.with_context(|| format!("cannot remove {}", path.display())),
    }
}
