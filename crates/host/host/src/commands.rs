//! Runs the host's tools to read its state, with a time limit.

use std::io::{Read as _, Seek as _};
use std::os::unix::fs::PermissionsExt as _;
use std::path::{Path, PathBuf};
use std::process::{Command, Stdio};
use std::time::Duration;

use anyhow::{Context as _, bail, ensure};

const SYSTEMCTL_TIMEOUT: Duration = Duration::from_secs(10);
const POLL_INTERVAL: Duration = Duration::from_millis(2);

/// Returns the executable that `name` runs: a path, or a file in one of the `PATH` directories.
pub(crate) fn find_executable(name: &str) -> Option<PathBuf> {
    if name.contains('/') {
        return Some(PathBuf::from(name)).filter(|path| is_executable(path));
    }

    let dirs = std::env::var_os("PATH").unwrap_or_default();
    std::env::split_paths(&dirs).map(|dir| dir.join(name)).find(|path| is_executable(path))
}

/// Returns whether `path` is a file with an execute permission.
pub fn is_executable(path: &Path) -> bool {
    path.metadata().is_ok_and(|file| file.is_file() && file.permissions().mode() & 0o111 != 0)
}

/// Returns a property of a systemd service, such as its `ActiveState`.
///
/// # Errors
/// If `systemctl` fails or times out.
pub fn service_property(name: &str, property: &str) -> anyhow::Result<String> {
    let command = ["systemctl", "show", "--property", property, "--value", name];
    Ok(output(&command, SYSTEMCTL_TIMEOUT)?.trim().to_owned())
}

/// Returns whether a systemd service is running, starting or about to restart.
pub(crate) fn is_service_active(name: &str) -> bool {
    let state = service_property(name, "ActiveState");
    state.is_ok_and(|state| !["inactive", "failed"].contains(&state.as_str()))
}

/// A command was killed because it exceeded its time limit.
#[derive(Debug, thiserror::Error)]
#[error("it did not finish in time")]
pub(crate) struct TimedOut;

/// Unlike a pipe, an in-memory file never blocks the command, and works on a full disk.
#[cfg(target_os = "linux")]
fn output_file() -> std::io::Result<std::fs::File> {
    use nix::sys::memfd::{MFdFlags, memfd_create};

    Ok(memfd_create("output", MFdFlags::MFD_CLOEXEC)?.into())
}

#[cfg(not(target_os = "linux"))]
use tempfile::tempfile as output_file;

/// Runs a command, and returns its standard output and standard error.
///
/// # Errors
/// Fails if the command cannot be run or exits with an error, and with [`TimedOut`].
pub fn output(command_line: &[&str], timeout: Duration) -> anyhow::Result<String> {
    let (binary, arguments) = command_line.split_first().context("empty command")?;

    let mut file = output_file()?;
    let mut command = Command::new(binary);
    command.args(arguments).env("LC_ALL", "C").env_remove("NOTIFY_SOCKET").stdin(Stdio::null());
    let mut child = command.stdout(file.try_clone()?).stderr(file.try_clone()?).spawn()?;

    let clock = daemon::Clock::system();
    let deadline = clock.monotonic() + timeout;
    let status = loop {
        if let Some(status) = child.try_wait()? {
            break status;
        }
        if clock.monotonic() > deadline {
            child.kill().and_then(|()| child.wait())?;
            bail!(TimedOut);
        }
        std::thread::sleep(POLL_INTERVAL);
    };

    let mut bytes = Vec::new();
    file.rewind().and_then(|()| file.read_to_end(&mut bytes))?;
    let text = String::from_utf8_lossy(&bytes).into_owned();
    ensure!(status.success(), "{} ({status})", text.lines().next().unwrap_or("no output"));
    Ok(text)
}
