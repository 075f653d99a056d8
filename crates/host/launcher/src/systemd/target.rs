//! The host or disk image that is installed to: its files, and its systemd.

use std::fs::File;
use std::io::Write as _;
use std::os::unix::fs::{OpenOptionsExt as _, PermissionsExt as _};
use std::path::{Path, PathBuf};
use std::process::Command;

use anyhow::{Context as _, ensure};
use host::data_dir::{DataDir, ROOT_DATA_DIR};
use host::layout::UNIT_DIR;

use super::units::TARGET_UNIT;

/// The directory of `ironclad.toml` and of a new installation's PKI.
pub(super) const CONFIG_DIR: &str = "/etc/ironclad";

/// The directory in which the services may write a `log.file`.
pub(super) const LOG_DIR: &str = "/var/log/ironclad";

/// Mode of units and the other files that `install` writes.
const FILE_MODE: u32 = 0o644;

/// The host or disk image to install to. The default is this host.
#[derive(Debug, Clone, Default)]
pub struct Target {
    /// Operate on the offline disk image mounted at this directory instead of this host.
    pub root: Option<PathBuf>,
    /// Report what would be done without changing anything.
    pub dry_run: bool,
}

impl Target {
    /// Returns the data directory of the target.
    #[must_use]
    pub fn data_dir(&self) -> DataDir {
        DataDir::new(Some(&self.resolve(ROOT_DATA_DIR)))
    }

    /// Returns whether services are actually started, which excludes images and dry runs.
    pub(super) fn is_live(&self) -> bool {
        self.root.is_none() && !self.dry_run
    }

    /// Returns where an absolute path of the target is on this host: below `root` for an image.
    pub(super) fn resolve(&self, path: &str) -> PathBuf {
        let root = self.root.as_deref().unwrap_or(Path::new("/"));
        root.join(path.trim_start_matches('/'))
    }

    /// Returns the path of a unit or drop-in, such as `ironclad.target`.
    pub(super) fn unit_file(&self, name: &str) -> PathBuf {
        self.resolve(UNIT_DIR).join(name)
    }

    /// Checks for root and systemd.
    pub(super) fn check_prerequisites(&self) -> anyhow::Result<()> {
        ensure!(
            !self.is_live() || nix::unistd::geteuid().is_root(),
            "managing services requires root. Run this command with sudo"
        );
        ensure!(
            !self.is_live() || Path::new("/run/systemd/system").exists(),
            "this host does not run systemd. Use 'ironclad up --detach' instead"
        );
        Ok(())
    }

    /// Waits until nothing else changes this host's services. The lock lasts until the file is
    /// dropped. A host without an installation needs none.
    pub(super) fn lock(&self) -> anyhow::Result<Option<File>> {
        let Ok(dir) = File::open(self.resolve(CONFIG_DIR)) else { return Ok(None) };

        if dir.try_lock().is_err() {
            host::progress!("Waiting for another restart of the services to finish.");
            dir.lock().with_context(|| format!("cannot lock {CONFIG_DIR}"))?;
        }
        Ok(Some(dir))
    }

    /// Like [`Self::lock`], but returns `None` instead of waiting.
    pub(super) fn try_lock(&self) -> Option<File> {
        let dir = File::open(self.resolve(CONFIG_DIR)).ok()?;
        dir.try_lock().ok().map(|()| dir)
    }

    /// Replaces a file atomically and durably, unless it has these `contents`. Returns whether it
    /// changed.
    pub(super) fn write(&self, file: &Path, contents: &str) -> anyhow::Result<bool> {
        if std::fs::read_to_string(file).is_ok_and(|old| old == contents) {
            return Ok(false);
        }
        if self.dry_run {
            host::progress!("would write {}", file.display());
            return Ok(true);
        }

        let write = || {
            let dir = file.parent().unwrap_or(Path::new("/"));
            std::fs::create_dir_all(dir)?;
            let temporary = file.with_extension("new");
            let mut options = File::options();
            let mut new =
                options.write(true).create(true).truncate(true).mode(FILE_MODE).open(&temporary)?;

            new.write_all(contents.as_bytes())?;
            new.set_permissions(std::fs::Permissions::from_mode(FILE_MODE))?;
            new.sync_all()?;
            std::fs::rename(temporary, file)?;
            File::open(dir)?.sync_all()
        };
        write().with_context(|| format!("cannot write {}", file.display()))?;
        Ok(true)
    }

    /// Removes a file or symlink, and its directory if that is an empty one of drop-ins. Returns
    /// whether it existed.
    pub(super) fn remove(&self, file: &Path) -> anyhow::Result<bool> {
        if file.symlink_metadata().is_err() {
            return Ok(false);
        }
        if self.dry_run {
            host::progress!("would remove {}", file.display());
            return Ok(true);
        }

        std::fs::remove_file(file).with_context(|| format!("cannot remove {}", file.display()))?;
        if let Some(dir) = file.parent().filter(|dir| dir.extension().is_some_and(|e| e == "d")) {
            let _has_other_files = std::fs::remove_dir(dir);
        }
        Ok(true)
    }

    /// Runs `systemctl`. In an image, only `enable` and `disable` have a meaning.
    pub(super) fn systemctl(&self, arguments: &[&str]) -> anyhow::Result<()> {
        let changes_links = matches!(arguments.first(), Some(&"enable" | &"disable"));
        if self.root.is_some() && !changes_links {
            return Ok(());
        }
        if self.dry_run {
            host::progress!("would run systemctl {}", arguments.join(" "));
            return Ok(());
        }

        let mut command = Command::new("systemctl");
        if let Some(root) = &self.root {
            command.arg("--root").arg(root);
        }
        run_command(command.args(arguments))?;

        // systemctl does not sync the links that decide what starts at the next boot.
        if changes_links && let Ok(units) = File::open(self.resolve(UNIT_DIR)) {
            nix::unistd::syncfs(units).with_context(|| format!("cannot sync {UNIT_DIR}"))?;
        }
        Ok(())
    }

    /// Runs `systemctl VERB` on `units` in one transaction, unless there are none.
    pub(super) fn systemctl_each(&self, verb: &str, units: &[String]) -> anyhow::Result<()> {
        let arguments = Vec::from_iter([verb].into_iter().chain(units.iter().map(String::as_str)));
        if units.is_empty() { Ok(()) } else { self.systemctl(&arguments) }
    }

    /// Stops `services` and the target.
    pub(super) fn stop(&self, services: &[String]) -> anyhow::Result<()> {
        let target = self.unit_file(TARGET_UNIT).exists().then(|| TARGET_UNIT.to_owned());
        self.systemctl_each("stop", &[services, target.as_slice()].concat())
    }

    /// Restarts a service, or starts it, and waits until it is ready. A daemon that can hand its
    /// sockets over is replaced without a gap.
    pub(super) fn restart(&self, service: &str) -> anyhow::Result<()> {
        let pid = property(service, "MainPID").filter(|_| self.is_live()).unwrap_or_default();
        let process = pid.parse().ok().and_then(|pid| procfs::process::Process::new(pid).ok());
        let command_line = process.and_then(|process| process.cmdline().ok()).unwrap_or_default();
        let hands_over = command_line.iter().any(|word| word == "--handover")
            && property(service, "ActiveState").is_some_and(|state| state == "active");

        self.start_with(if hands_over { "reload-or-restart" } else { "restart" }, service)
    }

    /// Runs `systemctl VERB SERVICE`, which waits until the service is ready.
    pub(super) fn start_with(&self, verb: &str, service: &str) -> anyhow::Result<()> {
        self.systemctl(&[verb, service]).map_err(|_| {
            let reason = last_error(service).map(|line| format!(": {line}")).unwrap_or_default();
            anyhow::anyhow!("{service} did not become ready{reason}. See 'journalctl -u {service}'")
        })
    }
}

/// Returns a property of a service on this host, such as `SubState`.
pub(super) fn property(service: &str, name: &str) -> Option<String> {
    host::commands::service_property(service, name).ok()
}

/// Returns the last error that a service's own processes have just logged.
fn last_error(service: &str) -> Option<String> {
    let unit = format!("_SYSTEMD_UNIT={service}.service");
    let options = ["--quiet", "--priority=err", "--since=-1min", "--lines=1", "--output=cat"];
    let output = Command::new("journalctl").args(options).arg(unit).output().ok()?;

    let line = String::from_utf8_lossy(&output.stdout).trim().trim_end_matches('.').to_owned();
    Some(line).filter(|line| !line.is_empty())
}

/// Runs a command, and fails with its standard error.
pub(super) fn run_command(command: &mut Command) -> anyhow::Result<()> {
    let name = command.get_program().to_string_lossy().into_owned();
    let output = command.env_remove("NOTIFY_SOCKET").output();
    let output = output.with_context(|| format!("cannot run {name}"))?;
    ensure!(output.status.success(), "{}", String::from_utf8_lossy(&output.stderr).trim());
    Ok(())
}
