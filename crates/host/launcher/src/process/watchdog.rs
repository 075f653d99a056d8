//! Restarts a detached cluster process after a crash, as systemd's `Restart=` does for a service.
//!
//! `--detach` starts the watchdog, and the watchdog starts the cluster process with the same command
//! line. `ironclad.pid` names the cluster process and `watchdog.pid` the watchdog. The watchdog exits
//! together with a cluster process that stops on purpose. It never starts a newer binary.

use std::os::unix::process::ExitStatusExt as _;
use std::path::Path;
use std::process::{Command, ExitCode, ExitStatus};
use std::time::Duration;

use anyhow::{Context as _, bail};
use daemon::PermanentError;
use host::data_dir::{DataDir, PidFile};
use host::settings::Settings;
use nix::sys::signal::{Signal, kill};
use nix::unistd::{Pid, getppid, setsid};
use node_agent::host::priority;
use tokio::signal::unix::{self, SignalKind};
use tokio::time::Instant;

use super::supervisor::{self, LAUNCHER_VARIABLE, WATCHDOG_VARIABLE};

/// After a run of this length, the next crash starts with the shortest delay again.
const STABLE_PERIOD: Duration = Duration::from_secs(120);

/// A shell reports a process that a signal killed with this status plus the signal's number.
const SIGNAL_EXIT_BASE: i32 = 128;

/// Runs the watchdog if `--detach` started this process as one, and returns its exit code.
pub(crate) fn run_if_requested() -> Option<ExitCode> {
    let data_dir = DataDir::new(Some(Path::new(&std::env::var_os(WATCHDOG_VARIABLE)?)));

    // A separate session keeps the terminal's signals from the daemons, and has its own CPU weight.
    // The cluster process reports whether the host permits such changes.
    if setsid().is_ok() {
        let _best_effort = priority::raise_session_cpu_weight();
    }
    let _best_effort = priority::lower_oom_score();

    Some(match daemon::block_on(watch(&data_dir)) {
        Ok(status) => exit_code(status),
        Err(error) => {
            eprintln!("error: {error:#}");
            ExitCode::FAILURE
        }
    })
}

/// Runs the cluster process until it stops on purpose, and returns its last exit status.
async fn watch(data_dir: &DataDir) -> anyhow::Result<ExitStatus> {
    let mut signals = Signals::install()?;
    if let Some(pid) = data_dir.running_pid() {
        bail!("the cluster in {} is already running (process {pid})", data_dir.dir().display());
    }

    // Without the file, `down` could not cancel a restart, so there is none.
    let pid_file = PidFile::create(data_dir.watchdog_pid_file()).or_else(|_| {
        data_dir.make_room_to_start();
        PidFile::create(data_dir.watchdog_pid_file())
    });
    if let Err(error) = &pid_file {
        host::warning!("the cluster will not be restarted after a crash: {error:#}");
    }

    let mut command = host::process::self_command();
    command.args(std::env::args_os().skip(1));
    let mut delay_s = 0;

    let status = loop {
        let started_at = Instant::now();
        let status = run_to_exit(command, &mut signals).await?;

        // A process that shuts down in good order, even with an error, removes its PID file.
        let has_crashed = is_abnormal(status) && data_dir.pid_file().exists();
        if !has_crashed || signals.is_stopping || is_launcher_waiting() || pid_file.is_err() {
            break status;
        }

        let is_stable = started_at.elapsed() > STABLE_PERIOD;
        delay_s = supervisor::next_restart_delay_s(if is_stable { 0 } else { delay_s });
        log_crash(data_dir, status, delay_s);

        tokio::select! {
            _ = signals.terminate.recv() => break status,
            () = tokio::time::sleep(Duration::from_secs(delay_s)) => {}
        }

        // The directory may have been deleted, or another process may be using it.
        if !data_dir.pid_file().exists() || data_dir.process_pid().is_some() {
            break status;
        }
        command = supervisor::restart_command(delay_s);
    };

    if status.signal().is_some() && is_launcher_waiting() {
        eprintln!("error: the cluster process was killed by {status}");
    }
    if let Ok(pid_file) = pid_file {
        pid_file.remove();
    }
    Ok(status)
}

/// The signals that the watchdog handles.
struct Signals {
    terminate: unix::Signal,
    child_exited: unix::Signal,
    /// Whether SIGTERM has been received.
    is_stopping: bool,
}

impl Signals {
    fn install() -> std::io::Result<Self> {
        Ok(Self {
            terminate: unix::signal(SignalKind::terminate())?,
            child_exited: unix::signal(SignalKind::child())?,
            is_stopping: false,
        })
    }
}

/// Runs the cluster process, passes SIGTERM on to it, and returns its exit status.
async fn run_to_exit(mut command: Command, signals: &mut Signals) -> anyhow::Result<ExitStatus> {
    command.env_remove(WATCHDOG_VARIABLE).env_remove(LAUNCHER_VARIABLE);

    // The memory shortage that caused a crash may also prevent the next start.
    let mut child = loop {
        match command.spawn() {
            Ok(child) => break child,
            Err(error) if is_launcher_waiting() => {
                return Err(error).context("cannot start the daemons");
            }
            Err(error) => {
                tracing::error!(%error, "failed to start the cluster process, will retry")
            }
        }

        let delay = Duration::from_secs(supervisor::next_restart_delay_s(0));
        if tokio::time::timeout(delay, signals.terminate.recv()).await.is_ok() {
            bail!("stopped before the cluster process could be started");
        }
    };

    loop {
        if let Some(status) = child.try_wait()? {
            return Ok(status);
        }

        tokio::select! {
            _ = signals.child_exited.recv() => {}
            _ = signals.terminate.recv() => {
                signals.is_stopping = true;
                kill(Pid::from_raw(child.id().cast_signed()), Signal::SIGTERM)?;
            }
        }
    }
}

/// Returns whether the process neither succeeded, nor was asked to stop, nor needs an operator.
fn is_abnormal(status: ExitStatus) -> bool {
    // These signals kill a process that has not installed its handlers yet.
    let signal = status.signal().and_then(|number| Signal::try_from(number).ok());
    let was_stopped = matches!(signal, Some(Signal::SIGTERM | Signal::SIGINT));

    !(status.success() || was_stopped || PermanentError::is_exit_status(status))
}

/// Returns whether the `--detach` command still waits for the first start. It reports a failure to
/// the operator, and must not leave a crash loop behind.
fn is_launcher_waiting() -> bool {
    std::env::var(LAUNCHER_VARIABLE).is_ok_and(|pid| pid == getppid().to_string())
}

fn log_crash(data_dir: &DataDir, status: ExitStatus, delay_s: u64) {
    let settings = Settings::load(data_dir);
    let _best_effort = daemon::telemetry::init(&settings.map(|s| s.log).unwrap_or_default());

    tracing::error!(%status, wait_s = delay_s, "cluster process crashed, restarting");
}

fn exit_code(status: ExitStatus) -> ExitCode {
    let code = status.code().or(status.signal().map(|number| SIGNAL_EXIT_BASE + number));
    code.and_then(|code| u8::try_from(code).ok()).map_or(ExitCode::FAILURE, ExitCode::from)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_unintended_exits_are_abnormal() {
        let exited = |code: i32| ExitStatus::from_raw(code << 8);
        let killed = |signal: Signal| ExitStatus::from_raw(signal as i32);

        for status in [killed(Signal::SIGKILL), killed(Signal::SIGABRT), exited(101), exited(1)] {
            assert!(is_abnormal(status), "{status}");
        }
        for status in [exited(0), exited(78), killed(Signal::SIGTERM)] {
            assert!(!is_abnormal(status), "{status}");
        }
    }
}
