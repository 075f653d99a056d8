//! The `main` function shared by all daemons, from argument parsing to the exit code.

use std::process::ExitCode;
use std::time::Duration;

use nix::sys::resource::{Resource, getrlimit, setrlimit};
use tokio::signal::unix::{SignalKind, signal};
use tokio_util::sync::CancellationToken;

use crate::config::{Action, Args, Config, FullConfig, load, parse_args};
use crate::context::Context;
use crate::telemetry;

const JOIN_TIMEOUT: Duration = Duration::from_secs(10);

/// Upper bound for the open file limit. Containers inherit the limit, and some programs iterate
/// over every possible descriptor.
const MAX_OPEN_FILES: u64 = 1 << 20;
const INITIAL_FD_TABLE_SIZE: i32 = 4096;

/// Runs the daemon `name` until it receives a signal or fails. Call this from `main`.
pub fn start<C, F, R>(name: &'static str, run: F) -> ExitCode
where
    C: Config,
    F: FnOnce(C, Context) -> R,
    R: Future<Output = anyhow::Result<()>>,
{
    crate::private_files::tighten_umask();

    let parsed = parse_args(std::env::args().skip(1));
    match parsed.map_err(anyhow::Error::from).and_then(|args| run_action(name, &args, run)) {
        Ok(()) => ExitCode::SUCCESS,
        Err(error) => {
            eprintln!("ironclad-{name}: {error:#}");
            crate::exit_code(&error)
        }
    }
}

fn run_action<C, F, R>(name: &'static str, args: &Args, run: F) -> anyhow::Result<()>
where
    C: Config,
    F: FnOnce(C, Context) -> R,
    R: Future<Output = anyhow::Result<()>>,
{
    match args.action {
        Action::Version => println!("ironclad-{name} {}", env!("CARGO_PKG_VERSION")),
        Action::Help => print_help(name),
        Action::Check => drop(load::<C>(name, args)?),
        Action::Print => print!("{}", toml::to_string_pretty(&load::<C>(name, args)?)?),
        Action::Run => {
            let config = load::<C>(name, args)?;
            telemetry::init(&config.log)?;
            config.tls_policy.install();
            config.connections.install();
            return runtime()?.block_on(supervise(config, run));
        }
    }

    Ok(())
}

/// Raises the open file limit and builds the Tokio runtime.
///
/// # Errors
/// If the limit cannot be set or the runtime cannot be created.
pub fn runtime() -> std::io::Result<tokio::runtime::Runtime> {
    // Shells and systemd set a soft limit of 1,024 open files.
    let (soft_limit, hard_limit) = getrlimit(Resource::RLIMIT_NOFILE)?;
    setrlimit(Resource::RLIMIT_NOFILE, soft_limit.max(hard_limit.min(MAX_OPEN_FILES)), hard_limit)?;

    // Grow the descriptor table before starting threads. In a multithreaded process, each doubling
    // blocks for tens of milliseconds in `synchronize_rcu`.
    if let Err(error) =
        rustix::io::fcntl_dupfd_cloexec(std::io::stderr(), INITIAL_FD_TABLE_SIZE - 1)
    {
        tracing::debug!(%error, "failed to grow the file descriptor table");
    }

    tokio::runtime::Builder::new_multi_thread().enable_all().build()
}

/// Runs the daemon with health endpoints and signal handling, then waits for its tasks.
async fn supervise<C, F, R>(config: FullConfig<C>, run: F) -> anyhow::Result<()>
where
    C: Config,
    F: FnOnce(C, Context) -> R,
    R: Future<Output = anyhow::Result<()>>,
{
    let ctx = Context::new(CancellationToken::new());
    ctx.health.starting();
    ctx.tasks.spawn(crate::systemd::run_notifier(ctx.clone()));
    if !config.health.listen.is_empty() {
        crate::net::health_endpoints::start(&config.health.listen, &ctx).await?;
    }
    let stop = ctx.shutdown.clone();
    let health = ctx.health.clone();
    let shutdown_delay = config.health.shutdown_delay();
    ctx.tasks.spawn(async move {
        tokio::select! {
            () = wait_for_shutdown_signal() => {
                stop.run_until_cancelled(health.drain(shutdown_delay)).await;
                stop.cancel();
            }
            () = stop.cancelled() => {}
        }
    });
    let run_result = run(config.daemon, ctx.clone()).await;
    if run_result.is_ok() {
        ctx.shutdown.cancelled().await;
    }
    ctx.shutdown.cancel();
    let joined = tokio::time::timeout(JOIN_TIMEOUT, ctx.tasks.join()).await;

    // A task's permanent failure is the cause of whatever `run` reported as it was interrupted.
    match joined.unwrap_or(Ok(())) {
        Err(error) if crate::PermanentError::is_cause_of(&error) => Err(error),
        joined => run_result.and(joined),
    }
}

/// Waits for SIGTERM or SIGINT.
pub async fn wait_for_shutdown_signal() {
    let Ok(mut terminate) = signal(SignalKind::terminate()) else {
        return std::future::pending().await;
    };

    tokio::select! {
        _ = terminate.recv() => {}
        _ = tokio::signal::ctrl_c() => {}
    }
}

fn print_help(name: &str) {
    let env = name.to_uppercase().replace('-', "_");
    println!(
        "ironclad-{name}, an Ironclad daemon\n\nUsage: ironclad-{name} [--config FILE] \
             [--set KEY=VALUE]...\n\n  --config FILE      Read settings from a TOML file\n  \
             --shared-config FILE\n                     Also read the [{name}] section of this \
             file, if it exists (repeatable)\n  \
             --set KEY=VALUE    Override one setting, such as log.filter=debug (repeatable)\n  \
             --print-config     Print the effective settings as TOML and exit\n  \
             --check            Validate the settings and exit\n  --version, --help\n\nIn \
             increasing precedence, settings come from the defaults, the file, the \
             environment\n(IRONCLAD_{env}__KEY, with __ between levels) and --set. Unknown keys \
             are errors."
    );
}

/// Runs a command's future on a new single-threaded runtime.
///
/// # Errors
///
/// Returns the future's error, or an error if the runtime cannot be created.
pub fn block_on<T>(work: impl Future<Output = anyhow::Result<T>>) -> anyhow::Result<T> {
    let runtime = tokio::runtime::Builder::new_current_thread().enable_all().build()?;
    let work: std::pin::Pin<Box<dyn Future<Output = anyhow::Result<T>> + '_>> = Box::pin(work);
    let result = runtime.block_on(work);

    // Do not wait for blocking tasks, because a read of standard input may never return.
    runtime.shutdown_background();
    result
}
