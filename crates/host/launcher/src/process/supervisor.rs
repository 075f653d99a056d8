//! Process supervision for `ironclad up` and `ironclad join`: foreground or detached execution, and
//! restarts of failed daemons.

use std::io::IsTerminal as _;
use std::os::unix::process::CommandExt as _;
use std::process::{Command, Stdio};
use std::time::Duration;

use anyhow::{Context as _, bail};
use daemon::{Context, PermanentError};
use host::data_dir::{DataDir, PidFile};
use host::process::{CHECKED_VARIABLE, RESTART_DELAY_VARIABLE, self_command};
use host::settings::Settings;
use host_agent::Reload;
use nix::errno::Errno;
use nix::sys::signal::{Signal, kill};
use nix::unistd::Pid;
use node_agent::host::priority;
use prometheus_client::metrics::counter::Counter;
use tokio::signal::unix::{self, SignalKind};
use tokio_util::sync::CancellationToken;

use super::children::{self, RestartGuard};
use crate::config::HostConfig;
use crate::settings_attempt;

/// The signal with which `ironclad restart` makes the process re-execute itself.
pub(crate) const RELOAD_SIGNAL: Signal = Signal::SIGUSR1;

/// Set for the watchdog of a detached process: the data directory, and the PID of the command that
/// waits for the start.
pub(crate) const WATCHDOG_VARIABLE: &str = "IRONCLAD_WATCHDOG_DIR";
pub(crate) const LAUNCHER_VARIABLE: &str = "IRONCLAD_LAUNCHER_PID";

/// How long daemons may take to shut down.
const SHUTDOWN_TIMEOUT: Duration = Duration::from_secs(15);

/// How long their threads may then take to exit.
const THREADS_TIMEOUT: Duration = Duration::from_secs(5);
/// Bounds of the wait before the process restarts after a failure.
const MIN_RESTART_DELAY_SECONDS: u64 = 5;
const MAX_RESTART_DELAY_SECONDS: u64 = 60;

/// Set after a restart by `exec`: how often the node's address has changed.
const ADDRESS_CHANGES_VARIABLE: &str = "IRONCLAD_ADDRESS_CHANGES";

/// How long the process may take to exit after SIGTERM.
const STOP_TIMEOUT: Duration = Duration::from_secs(30);
const POLL_INTERVAL: Duration = Duration::from_millis(50);

/// Runs `work` as the data directory's process until it finishes or is signalled. If it returns a
/// [`Reload`], the process re-executes itself at once.
///
/// Without systemd, a failure after startup re-executes the process too, because its cause (such as a
/// full disk) may be temporary.
pub(crate) fn run<W>(
    config: &HostConfig,
    work: impl FnOnce(HostConfig, Requests, Context) -> W,
) -> anyhow::Result<()>
where
    W: Future<Output = anyhow::Result<()>>,
{
    let settings = &config.settings;
    let data_dir = &settings.data_dir;

    // On a terminal, log to a file so that log lines do not corrupt the progress display.
    let mut effective = config.clone();
    if std::io::stdout().is_terminal() && std::io::stderr().is_terminal() {
        effective.settings.log.file.get_or_insert_with(|| data_dir.log_file());
    }
    daemon::telemetry::init(&effective.settings.log)?;
    daemon::telemetry::log_release("host");
    daemon::net::tls::install_provider();
    settings.tls_policy.install();
    settings.connections.install();

    // Threads inherit the CPU weight, so raise it before the runtime starts any.
    protect_from_workloads();
    let runtime = daemon::runtime()?;

    // The PID file invites the signal, which would kill a process that does not handle it.
    let reload_signal =
        runtime.block_on(async { unix::signal(SignalKind::from_raw(RELOAD_SIGNAL as i32)) })?;
    data_dir.make_room_to_start();
    let pid_file = PidFile::create(data_dir.pid_file())?;

    let outcome = runtime.block_on(async {
        let ctx = Context::new(CancellationToken::new());
        ctx.health.starting();
        children::reap_inherited(&ctx);
        if let Some(address) = &settings.health.listen {
            daemon::net::health_endpoints::start(address, &ctx).await?;
        }
        daemon::log_rotation::start(data_dir.log_file(), &ctx);

        let requests = Requests::listen(reload_signal, settings.health.shutdown_delay(), &ctx);
        start_systemd_notifier(&requests, &ctx);
        let address_changes = count_address_changes(&ctx);
        let outcome =
            run_with_shutdown_timeout(work(effective, requests.clone(), ctx.clone()), &ctx).await;

        let outcome = match requests.stop.is_cancelled() {
            true => outcome.or_else(|error| if error.is::<Reload>() { Ok(()) } else { Err(error) }),
            false => {
                let outcome = outcome.map_err(|error| go_back_if_attempt(error, data_dir));
                restart_if_needed(outcome, &requests, address_changes, &ctx).await
            }
        };

        // After a failure, applications keep their DNS and Ingress.
        if requests.include_children(data_dir) {
            children::stop_all(data_dir).await?;
        }
        outcome
    });

    runtime.shutdown_timeout(THREADS_TIMEOUT);
    pid_file.remove();
    outcome
}

/// What signals have asked of the process. Either request also starts the shutdown of its daemons.
#[derive(Clone, Default)]
pub(crate) struct Requests {
    stop: CancellationToken,
    reload: CancellationToken,
}

impl Requests {
    /// Returns whether DNS and the Ingress controller stop together with this process.
    pub(super) fn include_children(&self, data_dir: &DataDir) -> bool {
        self.stop.is_cancelled() && !RestartGuard::exists(data_dir)
    }

    /// Listens until the runtime ends. After a signal, the process still serves for `delay`.
    fn listen(mut reload_signal: unix::Signal, delay: Duration, ctx: &Context) -> Self {
        let requests = Self::default();
        let received = requests.clone();
        let ctx = ctx.clone();

        let listen = async move {
            let stop = async {
                daemon::wait_for_shutdown_signal().await;
                received.stop.cancel();
            };
            let shut_down = async {
                tokio::select! {
                    () = received.stop.cancelled() => {}
                    _ = reload_signal.recv() => received.reload.cancel(),
                }
                ctx.shutdown.run_until_cancelled(ctx.health.drain(delay)).await;
                ctx.shutdown.cancel();
            };

            // A stop can arrive at any time during a reload.
            tokio::join!(stop, shut_down);
        };

        #[allow(clippy::disallowed_methods)]
        // It must outlive the tasks that a shutdown waits for.
        tokio::spawn(listen);
        requests
    }
}

/// Reports to systemd until the process is told to stop. A shutdown that ends in `exec` must not be
/// reported, because systemd kills a service that still runs 90 seconds after `STOPPING=1`.
fn start_systemd_notifier(requests: &Requests, ctx: &Context) {
    // The watchdog's timer runs on across an `exec`, so half of its timeout may have passed.
    if let Err(error) = sd_notify::notify(&[sd_notify::NotifyState::Watchdog]) {
        tracing::warn!(%error, "failed to notify systemd");
    }

    let until_stop = Context { shutdown: requests.stop.clone(), ..ctx.clone() };
    let shutdown = ctx.shutdown.clone();
    let notify = async move {
        // The watchdog ends a shutdown that blocks the main thread.
        let is_overdue = async {
            shutdown.cancelled().await;
            tokio::time::sleep(SHUTDOWN_TIMEOUT).await;
        };
        tokio::select! {
            () = daemon::systemd::run_notifier(until_stop) => {}
            () = is_overdue => {}
        }
    };

    #[allow(clippy::disallowed_methods)]
    // It must outlive the tasks that a shutdown waits for.
    tokio::spawn(notify);
}

/// Exports the number of address changes that earlier processes have handed down, and returns it.
fn count_address_changes(ctx: &Context) -> u64 {
    let changes = Counter::<u64>::default();
    changes.inc_by(number_from_environment(ADDRESS_CHANGES_VARIABLE).unwrap_or(0));

    let help = "Times the node moved to another IP address";
    ctx.metrics.register("ironclad_node_address_changes", help, changes.clone());
    changes.get()
}

/// Turns a failure with new cluster-wide settings into a reload with the previous ones.
fn go_back_if_attempt(error: anyhow::Error, data_dir: &DataDir) -> anyhow::Error {
    if !error.is::<Reload>() && settings_attempt::reject(data_dir, &format!("{error:#}")) {
        return Reload::SettingsChanged.into();
    }
    error
}

/// Re-executes the process for a reload, or after a failure that may be temporary. Otherwise returns
/// `outcome`.
async fn restart_if_needed(
    outcome: anyhow::Result<()>,
    requests: &Requests,
    address_changes: u64,
    ctx: &Context,
) -> anyhow::Result<()> {
    let reason = outcome.as_ref().err().and_then(|error| error.downcast_ref::<Reload>().copied());
    if let Some(reason) = reason.or(requests.reload.is_cancelled().then_some(Reload::Requested)) {
        tracing::info!(%reason, "reloading");
        let changes = address_changes + u64::from(reason == Reload::AddressChanged);
        let error = restart_command(0).env(ADDRESS_CHANGES_VARIABLE, changes.to_string()).exec();
        return Err(error).context("cannot restart the process");
    }

    // systemd restarts the process itself, and does not show the unit as active meanwhile.
    if std::env::var_os("NOTIFY_SOCKET").is_some() {
        return outcome;
    }

    // Restart only after a failure past startup, or if an earlier restart is still being retried.
    let previous_delay_s = number_from_environment(RESTART_DELAY_VARIABLE);
    let previous_delay_s = if ctx.health.has_started() { Some(0) } else { previous_delay_s };

    match (outcome, previous_delay_s) {
        (Err(error), Some(previous_delay_s)) if !PermanentError::is_cause_of(&error) => {
            restart_process(error, previous_delay_s, requests).await
        }
        (outcome, _) => outcome,
    }
}

/// Gives this process precedence over the pods and the container runtime, as far as the host permits.
fn protect_from_workloads() {
    if let Err(error) = priority::raise_cpu_weight() {
        tracing::info!(%error, "failed to raise the CPU weight of the process");
    }
    if let Err(error) = priority::lower_oom_score() {
        tracing::info!(%error, "failed to lower the OOM score of the process");
    }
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
            let message = format!("some daemons did not shut down within {}s", SHUTDOWN_TIMEOUT.as_secs());
            Err(ctx.tasks.take_failure().unwrap_or_else(|| anyhow::anyhow!(message)))
        }
    }
}

/// Re-executes the process after a backoff longer than the last one, unless it is told to stop.
async fn restart_process(
    error: anyhow::Error,
    previous_delay_s: u64,
    requests: &Requests,
) -> anyhow::Result<()> {
    let delay_s = next_restart_delay_s(previous_delay_s);
    tracing::error!(
        error = format!("{error:#}"),
        wait_s = delay_s,
        "cluster process failed, restarting"
    );

    tokio::select! {
        () = requests.stop.cancelled() => return Err(error),
        () = requests.reload.cancelled() => {}
        () = tokio::time::sleep(daemon::jitter(Duration::from_secs(delay_s))) => {}
    }

    Err(restart_command(delay_s).exec()).context("cannot restart the process")
}

/// Returns the seconds to wait before a restart, given the previous wait or 0.
pub(crate) fn next_restart_delay_s(previous_delay_s: u64) -> u64 {
    (previous_delay_s * 2).clamp(MIN_RESTART_DELAY_SECONDS, MAX_RESTART_DELAY_SECONDS)
}

/// Returns the command that repeats this one, after it has waited for `delay_s` seconds.
pub(crate) fn restart_command(delay_s: u64) -> Command {
    let mut command = self_command();

    // The operator accepted one loss, not every future one.
    let args = std::env::args_os().skip(1).filter(|arg| arg != "--accept-data-loss");
    command.args(args).env(RESTART_DELAY_VARIABLE, delay_s.to_string());
    command
}

fn number_from_environment(name: &str) -> Option<u64> {
    std::env::var(name).ok()?.parse().ok()
}

/// Stops a watchdog that is waiting to restart a crashed process, so that this command can start the
/// cluster at once, and with its own flags.
pub(crate) fn cancel_pending_restart(data_dir: &DataDir) -> anyhow::Result<()> {
    data_dir.restarting_pid().map_or(Ok(()), |watchdog| stop(data_dir, watchdog))
}

/// Sends SIGTERM to the cluster's process and its watchdog, and waits until both have exited.
pub(crate) fn stop(data_dir: &DataDir, pid: Pid) -> anyhow::Result<()> {
    // Tell the watchdog first, so that it does not restart a process that dies while it shuts down.
    let watchdog = data_dir.watchdog_pid();
    for pid in watchdog.into_iter().chain([pid]) {
        match kill(pid, Signal::SIGTERM) {
            // A member that has just left the control plane exits by itself.
            Ok(()) | Err(Errno::ESRCH) => {}
            Err(error) => {
                let error = std::io::Error::from(error);
                return Err(error).context(format!("cannot stop process {pid}"));
            }
        }
    }

    let settings = Settings::load(data_dir);
    let timeout = STOP_TIMEOUT + settings.map(|s| s.health.shutdown_delay()).unwrap_or_default();
    for _ in 0..timeout.as_millis() / POLL_INTERVAL.as_millis() {
        std::thread::sleep(POLL_INTERVAL);

        // The watchdog removes its PID file shortly before it exits.
        let is_running = |pid: Pid| std::fs::read_link(format!("/proc/{pid}/exe")).is_ok();
        if data_dir.running_pid().is_none() && !watchdog.is_some_and(is_running) {
            return Ok(());
        }
    }

    bail!(
        "process {pid} did not exit within {}s. See {}, or stop it with 'kill -9 {pid}'",
        timeout.as_secs(),
        data_dir.log_file().display()
    )
}

/// Starts this command again in the background without `--detach`, under a watchdog, and waits for
/// `ready`.
pub(crate) fn detach(
    data_dir: &DataDir,
    ready: impl Future<Output = anyhow::Result<()>>,
) -> anyhow::Result<()> {
    let log = daemon::private_files::append(&data_dir.log_file())
        .with_context(|| format!("cannot open {}", data_dir.log_file().display()))?;
    let arguments = std::env::args_os().skip(1).filter(|arg| arg != "--detach");
    let mut command = self_command();
    command.args(arguments).stdin(Stdio::null()).stdout(log.try_clone()?).stderr(log);

    command.env(CHECKED_VARIABLE, "1");
    command.env(WATCHDOG_VARIABLE, data_dir.dir());
    command.env(LAUNCHER_VARIABLE, std::process::id().to_string());
    let mut child = command.spawn().context("cannot start the daemons")?;
    let runtime = tokio::runtime::Builder::new_current_thread().enable_all().build()?;

    runtime.block_on(async {
        let outcome = async {
            loop {
                if let Some(status) = child.try_wait()? {
                    return anyhow::Ok(status);
                }
                tokio::time::sleep(POLL_INTERVAL).await;
            }
        };

        tokio::select! {
            ready = ready => ready,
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
