//! Starts the installer where a restart of the daemons does not stop it.

use std::fs;
use std::path::Path;
use std::process::{Command, Stdio};
use std::time::Duration;

use daemon::{Disk as _, SystemDisk};
use host::data_dir::DataDir;
use host::layout::{Layout, UNIT_DIR};
use host::process::THIS_EXECUTABLE;

use crate::job::{self, JobDir};
use crate::subprocess;

/// The installer's unit, which exists only during a job. A name that began with `ironclad-` would
/// give it the daemons' sandbox.
const UNIT: &str = "upgrade-ironclad.service";
const UNIT_FILE: &str = include_str!("../../../../../deploy/systemd/upgrade-ironclad.service");

/// The name under which the multi-call binary is the installer.
pub(super) const PROCESS_NAME: &str = "ironclad-installer";

const SYSTEMCTL_TIMEOUT: Duration = Duration::from_secs(60);

/// Makes the running binary the installer of the next job.
pub(crate) fn copy_binary(dir: &JobDir) -> anyhow::Result<()> {
    // The last installer may be linked into the previous release.
    job::remove(&dir.installer())?;
    fs::copy(THIS_EXECUTABLE, dir.installer())?;
    Ok(fs::File::open(dir.installer())?.sync_all()?)
}

pub(crate) fn is_running(dir: &JobDir) -> bool {
    fs::File::open(dir.path()).is_ok_and(|lock| lock.try_lock_shared().is_err())
}

/// Starts the installer. systemd also starts it after a crash or a power failure.
pub(crate) async fn start(data_dir: &DataDir, ctx: &daemon::Context) -> anyhow::Result<()> {
    if Layout::of(data_dir).uses_systemd() {
        return ctx.tasks.spawn_blocking(start_unit).await?;
    }

    let log = daemon::private_files::append(&data_dir.log_file())?;
    let mut command = tokio::process::Command::new(JobDir::of(data_dir).installer());
    command.arg0(PROCESS_NAME).arg(data_dir.dir());
    command.stdin(Stdio::null()).stdout(log.try_clone()?).stderr(log);

    // The next process keeps the settings in the environment, but does not continue this one.
    for (name, _) in std::env::vars_os() {
        let text = name.to_string_lossy();
        if text.starts_with("IRONCLAD_") && !text.contains("__") {
            command.env_remove(name);
        }
    }
    Ok(command.spawn().map(drop)?)
}

fn start_unit() -> anyhow::Result<()> {
    let unit = Path::new(UNIT_DIR).join(UNIT);
    SystemDisk.replace(&unit, UNIT_FILE.as_bytes())?;
    fs::set_permissions(&unit, std::os::unix::fs::PermissionsExt::from_mode(0o644))?;

    systemctl(&["enable", "--quiet", UNIT])?;
    nix::unistd::syncfs(fs::File::open(UNIT_DIR)?)?;
    systemctl(&["start", "--no-block", UNIT])
}

/// Removes the unit and the installer's binary after a job.
pub(super) fn retire(data_dir: &DataDir) -> anyhow::Result<()> {
    let unit = Path::new(UNIT_DIR).join(UNIT);
    if Layout::of(data_dir).uses_systemd() && unit.exists() {
        systemctl(&["disable", "--quiet", "--no-reload", UNIT])?;
        job::remove(&unit)?;
        systemctl(&["daemon-reload"])?;
    }
    job::remove(&JobDir::of(data_dir).installer())
}

fn systemctl(arguments: &[&str]) -> anyhow::Result<()> {
    let mut command = Command::new("systemctl");
    subprocess::run(command.args(arguments).env_remove("NOTIFY_SOCKET"), SYSTEMCTL_TIMEOUT)
        .map(drop)
}
