//! The process that runs daemons of a data directory: in the foreground or behind, each started again when it ends.

use std::ffi::OsString;
use std::io::IsTerminal as _;
use std::os::unix::process::CommandExt as _;
use std::process::{Command, Stdio};
use std::sync::Arc;
use std::time::Duration;

use anyhow::{Context as _, bail};
use daemon::telemetry::{Format, Log};
use daemon::{Backoff, Context, PermanentError};
use tokio_util::sync::CancellationToken;

use crate::board::Board;
use crate::layout::Layout;

/// How long --detach waits for what it has started.
const READY_TIMEOUT: Duration = Duration::from_secs(120);
/// How long daemons may take to end.
const END_TIMEOUT: Duration = Duration::from_secs(15);
/// And then their threads.
const THREADS_TIMEOUT: Duration = Duration::from_secs(5);
const RESTART_FIRST: Duration = Duration::from_millis(200);
const RESTART_MOST: Duration = Duration::from_secs(30);

/// How many seconds went by before this process took the place of one that had failed, if it did.
const WAITED: &str = "IRONCLAD_WAITED_S";
const WAIT_FIRST_S: u64 = 5;
const WAIT_MOST_S: u64 = 60;

/// Runs `work` as the process of a data directory until it ends or is told to. Logs what `filter` lets through. What fails
/// after it has started is begun anew, as a service would be: a disk that was full may have room again.
pub(crate) fn run<W>(
    layout: &Layout,
    filter: &str,
    work: impl FnOnce(Context) -> W,
) -> anyhow::Result<()>
where
    W: Future<Output = anyhow::Result<()>>,
{
    // What is drawn on a terminal and what is logged would be drawn over each other.
    let drawn = std::io::stdout().is_terminal() && std::io::stderr().is_terminal();
    let file = if drawn { layout.log().display().to_string() } else { String::new() };
    daemon::telemetry::start(&Log { filter: filter.to_owned(), format: Format::Text, file })?;
    daemon::net::tls::install_provider();
    // Who takes the place of another has its number, and perhaps a full disk.
    if std::env::var_os(WAITED).is_none() {
        std::fs::write(layout.pid(), format!("{}\n", std::process::id()))
            .with_context(|| format!("write {}", layout.pid().display()))?;
    }
    // It says that the number is still ours.
    let held = std::fs::File::open(layout.pid()).and_then(|file| file.lock().map(|()| file));
    let _held = held.with_context(|| format!("lock {}", layout.pid().display()))?;
    let runtime = daemon::runtime()?;
    let ended = runtime.block_on(async {
        let ctx = Context::new(CancellationToken::new());
        ctx.health.starting();
        ctx.tasks.job(daemon::systemd::tell(ctx.clone()));
        let stop = ctx.shutdown.clone();
        let told = CancellationToken::new();
        let telling = told.clone();
        ctx.tasks.job(async move {
            tokio::select! {
                () = daemon::signalled() => {
                    telling.cancel();
                    stop.cancel();
                }
                () = stop.cancelled() => {}
            }
        });
        let ended = to_its_end(work(ctx.clone()), &ctx).await;
        let waited = std::env::var(WAITED).ok().and_then(|text| text.parse::<u64>().ok());
        let waited = if ctx.health.has_started() { Some(0) } else { waited };
        match (ended, waited) {
            (Err(error), _) if PermanentError::is_cause_of(&error) => Err(error),
            (Err(error), Some(waited)) if !told.is_cancelled() => again(error, waited).await,
            (ended, _) => ended,
        }
    });
    runtime.shutdown_timeout(THREADS_TIMEOUT);
    // Gone already if `down --purge` was quicker.
    let _ = std::fs::remove_file(layout.pid());
    ended
}

/// Runs `work`. Once shutdown has begun, it and its tasks are given [`END_TIMEOUT`].
async fn to_its_end(
    work: impl Future<Output = anyhow::Result<()>>,
    ctx: &Context,
) -> anyhow::Result<()> {
    let whole = async {
        let ended = work.await;
        // Who is stopped while it starts has not waited for what it began.
        if ctx.shutdown.is_cancelled() { ctx.tasks.join().await.and(ended) } else { ended }
    };
    let overdue = async {
        ctx.shutdown.cancelled().await;
        tokio::time::sleep(END_TIMEOUT).await;
    };
    tokio::select! {
        ended = whole => ended,
        () = overdue => {
            let late = format!("some daemons did not end within {END_TIMEOUT:?}");
            Err(ctx.tasks.failure().unwrap_or_else(|| anyhow::anyhow!(late)))
        }
    }
}

/// Becomes a new process after a while, longer than the one `waited` before; unless we are told to end.
async fn again(error: anyhow::Error, waited: u64) -> anyhow::Result<()> {
    let wait = (waited * 2).clamp(WAIT_FIRST_S, WAIT_MOST_S);
    tracing::error!(error = format!("{error:#}"), wait_s = wait, "failed, and starts again");
    tokio::select! {
        () = daemon::signalled() => return Err(error),
        () = tokio::time::sleep(daemon::jitter(Duration::from_secs(wait))) => {}
    }
    let mut own = self_command();
    // The operator accepted one loss, not every future one.
    let args = std::env::args_os().skip(1).filter(|arg| arg != "--accept-data-loss");
    own.args(args).env(WAITED, wait.to_string());
    Err(own.exec()).context("start again")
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
pub(crate) fn restore_name() {
    if nix::sys::prctl::get_name().is_ok_and(|name| name.as_c_str() == c"exe") {
        let _cosmetic = nix::sys::prctl::set_name(c"ironclad");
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

/// Starts ourselves again in a session of our own, without --detach, and returns when `ready` does.
pub(crate) fn detach(
    layout: &Layout,
    ready: impl Future<Output = anyhow::Result<()>>,
) -> anyhow::Result<()> {
    let log = daemon::private_files::append(&layout.log())
        .with_context(|| format!("open {}", layout.log().display()))?;
    let own = std::env::args_os().skip(1).filter(|arg| arg != "--detach");
    let mut command = self_command();
    command.args(own).stdin(Stdio::null()).stdout(log.try_clone()?).stderr(log);
    // A group of its own: what stops our terminal does not stop the daemons.
    command.process_group(0);
    let mut child = command.spawn().context("start the daemons")?;
    let runtime = tokio::runtime::Builder::new_current_thread().enable_all().build()?;
    runtime.block_on(async {
        let ended = async {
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
                    // The board's words for a daemon that does not stay up.
                    let why = last(layout, " ended: ");
                    bail!("not ready after {READY_TIMEOUT:?}{why}; see {}", layout.log().display())
                }
            },
            ended = ended => {
                let status = ended?;
                if PermanentError::is_exit_status(status) && let Some(reason) = exit_reason(layout) {
                    bail!(PermanentError(reason));
                }

                let why = last(layout, "error: ");
                bail!("it ended at once with {status}{why}; see {}", layout.log().display())
            }
        }
    })
}

/// Returns the error message that the detached process printed as it exited.
fn exit_reason(layout: &Layout) -> Option<String> {
    let log = std::fs::read_to_string(layout.log()).ok()?;
    log.lines().rev().find_map(|line| line.strip_prefix("error: ")).map(str::to_owned)
}

/// The last line of the log with these words in it, in brackets.
fn last(layout: &Layout, words: &str) -> String {
    let log = std::fs::read_to_string(layout.log()).unwrap_or_default();
    let line = log.lines().rfind(|line| line.contains(words));
    line.map(|line| format!(" ({line})")).unwrap_or_default()
}

/// Runs a daemon in this process, and again whenever it ends before we do: with backoff if it failed.
pub(crate) fn supervise<F, R>(name: &'static str, board: &Board, ctx: &Context, run: F)
where
    F: Fn(Context) -> R + Send + Sync + 'static,
    R: Future<Output = anyhow::Result<()>> + Send + 'static,
{
    let (outer, board, run) = (ctx.clone(), board.clone(), Arc::new(run));
    ctx.tasks.part(name, async move {
        let mut backoff = Backoff::new(RESTART_FIRST, RESTART_MOST);
        loop {
            let inner = outer.child();
            board.running(name);
            // In a task of its own, so that a panic ends the daemon and not the others.
            let running = inner.tasks.job(run(inner.clone()));
            let ended = tokio::select! {
                ended = running => ended.map_err(anyhow::Error::from).and_then(|result| result),
                () = inner.shutdown.cancelled() => Ok(()),
            };
            inner.shutdown.cancel();
            let joined = inner.tasks.join().await;
            if outer.shutdown.is_cancelled() {
                return Ok(());
            }
            let error = ended.and(joined).err().map(|e| format!("{e:#}")).unwrap_or_default();
            board.ended(name, &error);
            tracing::error!(daemon = name, error, "daemon ended, starting it again");
            tokio::select! {
                () = outer.shutdown.cancelled() => return Ok(()),
                () = tokio::time::sleep(backoff.delay()) => {}
            }
        }
    });
}
