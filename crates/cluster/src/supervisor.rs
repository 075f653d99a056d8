//! Process supervision for `ironclad up` and `ironclad join`: foreground or detached execution, and
//! restarts of failed daemons.

use std::ffi::OsString;
use std::io::IsTerminal as _;
use std::os::unix::process::CommandExt as _;
use std::process::{Command, Stdio};
use std::sync::Arc;
use std::time::Duration;

use anyhow::{Context as _, bail};
use daemon::telemetry::{Format, LogConfig};
use daemon::{Backoff, Context, PermanentError};
use tokio_util::sync::CancellationToken;

use crate::data_dir::DataDir;
use crate::progress::Progress;

/// How long `--detach` waits for readiness.
const READY_TIMEOUT: Duration = Duration::from_secs(120);

/// How long daemons may take to shut down.
const SHUTDOWN_TIMEOUT: Duration = Duration::from_secs(15);

/// How long their threads may then take to exit.
const THREADS_TIMEOUT: Duration = Duration::from_secs(5);
const DAEMON_INITIAL_BACKOFF: Duration = Duration::from_millis(200);
const DAEMON_MAX_BACKOFF: Duration = Duration::from_secs(30);

/// Set after a restart by `exec`: the number of seconds that the previous process waited.
const RESTART_DELAY_VARIABLE: &str = "IRONCLAD_WAITED_S";
const MIN_RESTART_DELAY_SECONDS: u64 = 5;
const MAX_RESTART_DELAY_SECONDS: u64 = 60;

/// Runs `work` as the data directory's process until it finishes or is signalled. `filter` is the
/// log filter.
///
/// A failure after startup re-executes the process, as systemd would, because its cause (such as a
/// full disk) may be temporary.
pub(crate) fn run<W>(
    data_dir: &DataDir,
    filter: &str,
    work: impl FnOnce(Context) -> W,
) -> anyhow::Result<()>
where
    W: Future<Output = anyhow::Result<()>>,
{
    // On a terminal, log to a file so that log lines do not corrupt the progress display.
    let is_interactive = std::io::stdout().is_terminal() && std::io::stderr().is_terminal();
    let file =
        if is_interactive { data_dir.log_file().display().to_string() } else { String::new() };
    daemon::telemetry::init(&LogConfig { filter: filter.to_owned(), format: Format::Text, file })?;
    daemon::net::tls::install_provider();

    // A re-executed process keeps its PID, and the disk may be full.
    if std::env::var_os(RESTART_DELAY_VARIABLE).is_none() {
        std::fs::write(data_dir.pid_file(), format!("{}\n", std::process::id()))
            .with_context(|| format!("cannot write {}", data_dir.pid_file().display()))?;
    }

    // The lock shows that the PID file is current.
    let pid_lock =
        std::fs::File::open(data_dir.pid_file()).and_then(|file| file.lock().map(|()| file));
    let _pid_lock =
        pid_lock.with_context(|| format!("cannot lock {}", data_dir.pid_file().display()))?;
    let runtime = daemon::runtime()?;

    let outcome = runtime.block_on(async {
        let ctx = Context::new(CancellationToken::new());
        ctx.health.starting();
        ctx.tasks.spawn(daemon::systemd::run_notifier(ctx.clone()));

        let stop = ctx.shutdown.clone();
        let signalled = CancellationToken::new();
        let on_signal = signalled.clone();

        ctx.tasks.spawn(async move {
            tokio::select! {
                () = daemon::wait_for_shutdown_signal() => {
                    on_signal.cancel();
                    stop.cancel();
                }
                () = stop.cancelled() => {}
            }
        });

        let outcome = run_with_shutdown_timeout(work(ctx.clone()), &ctx).await;
        // Restart only after a failure past startup, or if an earlier restart is still being
        // retried.
        let previous_delay_s =
            std::env::var(RESTART_DELAY_VARIABLE).ok().and_then(|text| text.parse::<u64>().ok());
        let previous_delay_s = if ctx.health.has_started() { Some(0) } else { previous_delay_s };

        match (outcome, previous_delay_s) {
            (Err(error), _) if PermanentError::is_cause_of(&error) => Err(error),
            (Err(error), Some(previous_delay_s)) if !signalled.is_cancelled() => {
                restart_process(error, previous_delay_s).await
            }
            (outcome, _) => outcome,
        }
    });

    runtime.shutdown_timeout(THREADS_TIMEOUT);

    // `down --purge` may already have removed the file.
    let _ = std::fs::remove_file(data_dir.pid_file());
    outcome
}

/// Runs `work`. Once shutdown begins, it and its tasks get `SHUTDOWN_TIMEOUT` to finish.
async fn run_with_shutdown_timeout(
    work: impl Future<Output = anyhow::Result<()>>,
    ctx: &Context,
) -> anyhow::Result<()> {
    let completion = async {
        let outcome = work.await;
        // If `work` was interrupted during startup, it has not joined its tasks.
        if ctx.shutdown.is_cancelled() { ctx.tasks.join().await.and(outcome) } else { outcome }
    };

    let timeout = async {
        ctx.shutdown.cancelled().await;
        tokio::time::sleep(SHUTDOWN_TIMEOUT).await;
    };

    tokio::select! {
        outcome = completion => outcome,
        () = timeout => {
            let message = format!("some daemons did not shut down within {SHUTDOWN_TIMEOUT:?}");
            Err(ctx.tasks.take_failure().unwrap_or_else(|| anyhow::anyhow!(message)))
        }
    }
}

/// Re-executes the process after a backoff longer than the last one, unless a signal arrives first.
async fn restart_process(error: anyhow::Error, previous_delay_s: u64) -> anyhow::Result<()> {
    let delay_s =
        (previous_delay_s * 2).clamp(MIN_RESTART_DELAY_SECONDS, MAX_RESTART_DELAY_SECONDS);
    tracing::error!(
        error = format!("{error:#}"),
        wait_s = delay_s,
        "cluster process failed, restarting"
    );

    tokio::select! {
        () = daemon::wait_for_shutdown_signal() => return Err(error),
        () = tokio::time::sleep(daemon::jitter(Duration::from_secs(delay_s))) => {}
    }

    let mut command = self_command();

    // The operator accepted one loss, not every future one.
    let args = std::env::args_os().skip(1).filter(|arg| arg != "--accept-data-loss");
    command.args(args).env(RESTART_DELAY_VARIABLE, delay_s.to_string());
    Err(command.exec()).context("restart the process")
}

/// Returns a command that runs this very binary, without arguments.
///
/// The binary's file may have been replaced or deleted since the process started. `/proc/self/exe`
/// still leads to the running version, so a restart is never an unplanned upgrade.
pub(crate) fn self_command() -> Command {
    let mut command = Command::new("/proc/self/exe");
    command.arg0(std::env::args_os().next().unwrap_or_else(|| "ironclad".into()));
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
pub(crate) fn without_options(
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

/// Starts this command again in the background without `--detach`, and waits for `ready`.
pub(crate) fn detach(
    data_dir: &DataDir,
    ready: impl Future<Output = anyhow::Result<()>>,
) -> anyhow::Result<()> {
    let log = daemon::private_files::append(&data_dir.log_file())
        .with_context(|| format!("cannot open {}", data_dir.log_file().display()))?;
    let arguments = std::env::args_os().skip(1).filter(|arg| arg != "--detach");
    let mut command = self_command();
    command.args(arguments).stdin(Stdio::null()).stdout(log.try_clone()?).stderr(log);

    // A separate process group keeps terminal signals from reaching the daemons.
    command.process_group(0);
    let mut child = command.spawn().context("cannot start the daemons")?;
    let runtime = tokio::runtime::Builder::new_current_thread().enable_all().build()?;

    runtime.block_on(async {
        let outcome = async {
            loop {
                if let Some(status) = child.try_wait()? {
                    return anyhow::Ok(status);
                }
                tokio::time::sleep(Duration::from_millis(50)).await;
            }
        };

        tokio::select! {
            ready = tokio::time::timeout(READY_TIMEOUT, ready) => match ready {
                Ok(ready) => ready,
                Err(_) => {
                    // The progress output uses this text for a daemon that crashed.
                    let detail = last_log_line(data_dir, " exited: ");
                    bail!("not ready after {READY_TIMEOUT:?}{detail}; see {}", data_dir.log_file().display())
                }
            },
            outcome = outcome => {
                let status = outcome?;
                if PermanentError::is_exit_status(status) && let Some(reason) = exit_reason(data_dir) {
                    bail!(PermanentError(reason));
                }

                let detail = last_log_line(data_dir, "error: ");
                bail!("Ironclad exited during startup with {status}{detail}; see {}", data_dir.log_file().display())
            }
        }
    })
}

/// Returns the error message that the detached process printed as it exited.
fn exit_reason(data_dir: &DataDir) -> Option<String> {
    let log = std::fs::read_to_string(data_dir.log_file()).ok()?;
    log.lines().rev().find_map(|line| line.strip_prefix("error: ")).map(str::to_owned)
}

/// Returns the last log line that contains `needle`, in parentheses, or an empty string.
fn last_log_line(data_dir: &DataDir, needle: &str) -> String {
    let log = std::fs::read_to_string(data_dir.log_file()).unwrap_or_default();
    let line = log.lines().rfind(|line| line.contains(needle));
    line.map(|line| format!(" ({line})")).unwrap_or_default()
}

/// Runs a daemon in this process, and restarts it with backoff whenever it exits before shutdown.
pub(crate) fn supervise<F, R>(name: &'static str, progress: &Progress, ctx: &Context, run: F)
where
    F: Fn(Context) -> R + Send + Sync + 'static,
    R: Future<Output = anyhow::Result<()>> + Send + 'static,
{
    let parent_ctx = ctx.clone();
    let progress = progress.clone();
    let run = Arc::new(run);

    ctx.tasks.spawn_critical(name, async move {
        let mut backoff = Backoff::new(DAEMON_INITIAL_BACKOFF, DAEMON_MAX_BACKOFF);
        loop {
            let daemon_ctx = parent_ctx.child();
            progress.running(name);

            // Use a separate task, so that a panic stops only this daemon.
            let running = daemon_ctx.tasks.spawn(run(daemon_ctx.clone()));
            let outcome = tokio::select! {
                outcome = running => outcome.map_err(anyhow::Error::from).and_then(|result| result),
                () = daemon_ctx.shutdown.cancelled() => Ok(()),
            };
            daemon_ctx.shutdown.cancel();

            let joined = daemon_ctx.tasks.join().await;
            if parent_ctx.shutdown.is_cancelled() {
                return Ok(());
            }

            let error = outcome.and(joined).err().map(|e| format!("{e:#}")).unwrap_or_default();
            progress.exited(name, &error);
            tracing::error!(daemon = name, error, "daemon exited, restarting");

            tokio::select! {
                () = parent_ctx.shutdown.cancelled() => return Ok(()),
                () = tokio::time::sleep(backoff.delay()) => {}
            }
        }
    });
}
