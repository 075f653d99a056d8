//! Runs this binary again, and tells such a process that it continues an earlier one.

use std::ffi::OsString;
use std::os::unix::process::CommandExt as _;
use std::process::Command;

/// Set for a process whose predecessor has run the preflight checks.
pub const CHECKED_VARIABLE: &str = "IRONCLAD_HOST_CHECKED";

/// Set after a restart: the number of seconds that the previous process or the watchdog waited.
pub const RESTART_DELAY_VARIABLE: &str = "IRONCLAD_WAITED_S";

/// The running executable, even if its file has been replaced or deleted.
pub const THIS_EXECUTABLE: &str = "/proc/self/exe";

/// Returns whether this process replaces one that had the same command line.
#[must_use]
pub fn is_restart() -> bool {
    std::env::var_os(RESTART_DELAY_VARIABLE).is_some()
}

/// Returns whether this process continues a command that has already checked the host.
#[must_use]
pub fn is_continuation() -> bool {
    is_restart() || std::env::var_os(CHECKED_VARIABLE).is_some()
}

/// Returns a command that runs this very binary, without arguments. A restart is therefore never an
/// unplanned upgrade.
#[must_use]
pub fn self_command() -> Command {
    let mut command = Command::new(THIS_EXECUTABLE);
    command.arg0(std::env::args_os().next().unwrap_or_else(|| "ironclad".into()));

    // The data directory has been chosen, and must not follow a later change of this file.
    command.env_remove("KUBECONFIG");
    command
}

/// Returns a command that runs this very binary under `name`, such as `ironclad-dns`, and that does
/// not speak to systemd in the name of this process.
#[must_use]
pub fn self_command_as(name: &str) -> Command {
    let mut command = self_command();
    command.arg0(name);
    for variable in ["NOTIFY_SOCKET", "WATCHDOG_USEC", "WATCHDOG_PID"] {
        command.env_remove(variable);
    }
    command
}

/// Restores the name that `ps` shows, which is "exe" in a process started by [`self_command`].
///
/// Call this before starting any thread, because threads inherit the name.
pub fn restore_name() {
    if nix::sys::prctl::get_name().is_ok_and(|name| name.as_c_str() == c"exe") {
        let _ignored = nix::sys::prctl::set_name(c"ironclad");
    }
}

/// Returns `arguments` without the given options, in either form: `--name value` or `--name=value`.
pub fn without_options(
    mut arguments: impl Iterator<Item = OsString>,
    options: &[&str],
) -> Vec<OsString> {
    let mut kept = Vec::new();

    while let Some(argument) = arguments.next() {
        let text = argument.to_string_lossy();
        match text.split_once('=') {
            Some((name, _value)) if options.contains(&name) => {}
            None if options.contains(&&*text) => drop(arguments.next()),
            _ => kept.push(argument),
        }
    }

    kept
}
