//! `ironclad-installer`: replaces this host's release, and puts it back if the new one fails.
//!
//! The installer is a copy of the old binary and runs apart from the daemons (see `launch`), so
//! going back needs nothing from the new release. A run that finds an interrupted one goes back.

pub(crate) mod launch;

use std::fs;
use std::os::unix::process::CommandExt as _;
use std::path::{Path, PathBuf};
use std::process::Command;
use std::time::Duration;

use anyhow::{Context as _, anyhow, ensure};
use host::data_dir::DataDir;
use host::layout::Layout;
use kinds::host::HostUpgradePhase as Phase;
use nix::sys::signal::{Signal, kill};
use nix::sys::stat::{Mode, umask};
use tokio::time::Instant;

use crate::installation::is_same_build;
use crate::job::{self, Job, JobDir, Progress, SAVED_RELEASE_FILE, SavedRelease};
use crate::subprocess;

/// The argument, after the data directory, with which the installer asks the new binary to wait
/// until every component of the host works. Each release must keep it.
pub const WAIT_ARGUMENT: &str = "--wait-until-ready";

/// Why a host with a mistake in its settings is left alone. It could not go back either.
pub(crate) const INVALID_SETTINGS: &str =
    "its settings are invalid. See 'ironclad config show' there";

/// How long the old binary may take to check the settings.
const CHECK_TIMEOUT: Duration = Duration::from_secs(60);

/// How long the new daemons run before they are checked again. This catches a crash loop.
const SETTLE_TIME: Duration = Duration::from_secs(10);

const POLL_INTERVAL: Duration = Duration::from_millis(100);

/// The old release gets this long to become ready, even if the new one had less.
const MIN_REVERT_TIMEOUT: Duration = Duration::from_secs(300);

/// The old binary in a saved release. The package may have had another, which was never started.
const SAVED_BINARY: &str = "ironclad";

/// Finishes this host's job, if it has one. A failed installation is an outcome, not an error.
///
/// # Errors
/// If the job cannot be read, or its outcome cannot be written.
pub fn run(data_dir: &DataDir) -> anyhow::Result<()> {
    // Without systemd, this keeps the daemons' signals away. Installed files are for all users.
    let _already_a_leader = nix::unistd::setsid();
    umask(Mode::from_bits_truncate(0o022));

    let dir = JobDir::of(data_dir);
    let lock = fs::File::open(dir.path())?;
    lock.lock()?;

    if let Some(job) = dir.read()?.filter(|_| dir.is_unfinished()) {
        let mut installer = Installer { data_dir, dir: &dir, job };
        installer.install_or_revert()?;
        installer.clean_up()?;
    }
    launch::retire(data_dir)
}

/// Fails while the installer runs, because that would start the daemons again.
///
/// # Errors
/// If this host is being upgraded.
pub fn ensure_idle(data_dir: &DataDir) -> anyhow::Result<()> {
    ensure!(
        !launch::is_running(&JobDir::of(data_dir)),
        "this host is being upgraded. Wait until 'ironclad status' no longer says so."
    );
    Ok(())
}

struct Installer<'a> {
    data_dir: &'a DataDir,
    dir: &'a JobDir,
    job: Job,
}

impl Installer<'_> {
    fn report(&mut self, phase: Phase, message: &str) -> anyhow::Result<()> {
        tracing::info!(?phase, detail = message, "upgrading the host");
        self.job.progress = Progress::new(&self.job.progress.plan, phase, message);
        self.dir.write(&self.job)
    }

    fn install_or_revert(&mut self) -> anyhow::Result<()> {
        let cause = match self.job.progress.phase {
            Phase::Done | Phase::Failed => return Ok(()),
            Phase::Reverting => anyhow!("an earlier attempt to go back was interrupted"),
            _ if self.dir.saved().exists() => anyhow!("the installation was interrupted"),
            _ => {
                if let Err(error) = self.save() {
                    // The partial copy may have filled the disk, which the report needs too.
                    let _best_effort = job::remove(&self.dir.saved().with_extension("new"));
                    let message = format!("cannot save its files, and changed nothing: {error:#}");
                    return self.report(Phase::Failed, &message);
                }
                if let Err(error) = self.check_settings() {
                    tracing::warn!(error = format!("{error:#}"), "failed to check the settings");
                    return self.report(Phase::Failed, INVALID_SETTINGS);
                }
                match self.install() {
                    Ok(()) => return self.report(Phase::Done, &format!("runs {}", self.job.to)),
                    Err(error) => error,
                }
            }
        };

        // A full disk must not keep the host from going back.
        let old = self.job.from.version.clone();
        self.job.awaits_confirmation = false;
        let _best_effort =
            self.report(Phase::Reverting, &format!("going back to {old}: {cause:#}"));

        let message = match self.revert() {
            Ok(()) => format!("rolled back to {old}: {cause:#}"),
            Err(error) => format!("cannot go back to {old} ({error:#}) after this: {cause:#}"),
        };
        self.report(Phase::Failed, &message)
    }

    /// Keeps the installed files and the running binary. `saved` appears only when it is complete.
    fn save(&self) -> anyhow::Result<()> {
        let partial = self.dir.saved().with_extension("new");
        job::remove(&partial)?;
        fs::create_dir(&partial)?;

        self.job.installation.save(&partial)?;
        fs::hard_link(self.dir.installer(), partial.join(SAVED_BINARY))?;
        let saved = SavedRelease {
            release: self.job.from.clone(),
            replaced_by: self.job.to.clone(),
            has_upgrade_api: true,
        };
        fs::write(partial.join(SAVED_RELEASE_FILE), serde_json::to_vec(&saved)?)?;

        let staging = fs::File::open(self.dir.staging())?;
        nix::unistd::syncfs(&staging)?;
        fs::rename(partial, self.dir.saved())?;
        Ok(staging.sync_all()?)
    }

    /// Has the old binary check the settings of every daemon, which the host agent cannot.
    fn check_settings(&self) -> anyhow::Result<()> {
        let mut command = Command::new(self.dir.installer());
        command.arg0("ironclad").args(["config", "show", "--data-dir"]).arg(self.data_dir.dir());
        subprocess::run(&mut command, CHECK_TIMEOUT).map(drop)
    }

    fn install(&mut self) -> anyhow::Result<()> {
        self.job.installation.install(&self.job.package)?;
        let binary = match self.is_rollback() {
            true => self.binary_of(&self.dir.previous()),
            false => self.job.installation.binary(),
        };

        self.report(Phase::Installing, &format!("restarting with {}", self.job.to))?;
        let timeout = Duration::from_secs(self.job.timeout_s.into());
        self.activate(&binary, timeout)?;

        self.report(Phase::Installing, "checking that it stays ready")?;
        std::thread::sleep(SETTLE_TIME);
        let mut wait = Command::new(&binary);
        wait.arg0(launch::PROCESS_NAME).arg(self.data_dir.dir()).arg(WAIT_ARGUMENT);
        subprocess::run(&mut wait, timeout).context("it did not stay ready")?;

        self.wait_for_confirmation(timeout)
    }

    /// A release whose host agent does not work could never be replaced or rolled back.
    fn wait_for_confirmation(&mut self, timeout: Duration) -> anyhow::Result<()> {
        self.job.awaits_confirmation = true;
        self.dir.write(&self.job)?;

        let start = Instant::now();
        while !self.dir.confirmation().exists() {
            let version = &self.job.to;
            ensure!(start.elapsed() < timeout, "no host agent of {version} reached the cluster");
            std::thread::sleep(POLL_INTERVAL);
        }
        Ok(())
    }

    fn revert(&self) -> anyhow::Result<()> {
        let saved = self.dir.saved();
        let installation = &self.job.installation;

        // The old daemons matter more than the files, so they start in any case.
        let restored = installation.install(&saved.join(installation.saved_name()));
        let binary = self.binary_of(&saved);
        let timeout = Duration::from_secs(self.job.timeout_s.into()).max(MIN_REVERT_TIMEOUT);

        // A process that hangs ignores the request to stop.
        let mut activated = self.activate(&binary, timeout);
        if activated.is_err() && !Layout::of(self.data_dir).uses_systemd() {
            for pid in self.data_dir.watchdog_pid().into_iter().chain(self.data_dir.process_pid()) {
                let _already_gone = kill(pid, Signal::SIGKILL);
            }
            std::thread::sleep(POLL_INTERVAL);
            activated = self.activate(&binary, timeout);
        }
        activated.and(restored)
    }

    /// Returns the binary of a saved release, at its installed path if that has it.
    fn binary_of(&self, saved: &Path) -> PathBuf {
        let installed = self.job.installation.binary();
        let copy = saved.join(SAVED_BINARY);
        if is_same_build(&installed, &copy) { installed } else { copy }
    }

    /// Has `binary` take over the host as an operator would, and waits until it is ready.
    fn activate(&self, binary: &Path, timeout: Duration) -> anyhow::Result<()> {
        let mut command = Command::new(binary);

        if Layout::of(self.data_dir).uses_systemd() {
            command.arg("upgrade");
        } else {
            match (self.data_dir.running_pid(), self.data_dir.join_config_file().exists()) {
                (Some(_), _) => command.arg("restart"),
                (None, true) => command.args(["join", "--detach"]),
                (None, false) => command.args(["up", "--detach"]),
            };
            command.arg("--data-dir").arg(self.data_dir.dir());
        }
        subprocess::run(&mut command, timeout).map(drop)
    }

    fn is_rollback(&self) -> bool {
        self.job.package.starts_with(self.dir.previous())
    }

    /// Keeps the replaced release after an upgrade, and ends the job. It is safe to repeat.
    fn clean_up(&self) -> anyhow::Result<()> {
        if self.job.progress.phase == Phase::Done && self.dir.saved().exists() {
            job::remove(&self.dir.previous())?;
            if !self.is_rollback() {
                fs::rename(self.dir.saved(), self.dir.previous())?;
            }
        }
        job::remove(&self.dir.staging())
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::installation::Installation;
    use crate::job::ReleaseInfo;

    #[test]
    fn failed_save_frees_its_disk_space_and_changes_nothing() {
        let root = tempfile::tempdir().unwrap();
        let data_dir = DataDir::new(Some(root.path()));
        let dir = JobDir::of(&data_dir);
        dir.reset().unwrap();

        let installation = Installation::Tarball(root.path().join("prefix"));
        let binary = installation.binary();
        fs::create_dir_all(binary.parent().unwrap()).unwrap();
        fs::write(&binary, "old").unwrap();

        let job = Job {
            progress: Progress::new("plan", Phase::Installing, ""),
            installation,
            package: dir.staging().join("package"),
            from: ReleaseInfo { version: "0.1.0".parse().unwrap(), store_format: String::new() },
            to: "0.2.0".parse().unwrap(),
            timeout_s: 1,
            awaits_confirmation: false,
        };

        // The installer's binary is missing, so saving fails after it has copied the files.
        Installer { data_dir: &data_dir, dir: &dir, job }.install_or_revert().unwrap();

        let progress = dir.read().unwrap().unwrap().progress;
        assert_eq!(progress.phase, Phase::Failed);
        assert!(progress.message.contains("changed nothing"), "{}", progress.message);
        assert_eq!(fs::read_dir(dir.staging()).unwrap().count(), 0);
        assert_eq!(fs::read_to_string(binary).unwrap(), "old");
    }
}
