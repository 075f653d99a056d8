//! The Tokio runtimes of daemons and commands, and the signals that stop them.

use nix::sys::resource::{Resource, getrlimit, setrlimit};
use tokio::signal::unix::{SignalKind, signal};

/// Upper bound for the open file limit. Containers inherit the limit, and some programs iterate
/// over every possible descriptor.
const MAX_OPEN_FILES: u64 = 1 << 20;
const INITIAL_FD_TABLE_SIZE: i32 = 4096;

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
