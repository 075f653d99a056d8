//! Thread-per-core workers. A request stays on one thread, because moving it between cores costs
//! about a quarter of the proxy's time.

use std::io;
use std::time::Duration;

use anyhow::Context as _;
use daemon::Context;
use tokio::net::TcpStream;
use tokio::runtime::{Builder, Handle};

/// Period of a timer that always fires before any request timeout. Registering a new earliest
/// deadline costs a system call, and this avoids it.
const TIMER_TICK: Duration = Duration::from_secs(5);

/// How many more connections than the least loaded worker a worker may have and still keep a new
/// one.
const IMBALANCE_MAX: usize = 1;

/// Starts one worker per CPU. They exit when the drain period after shutdown ends, which closes
/// the remaining connections.
///
/// # Errors
/// Fails if a thread or runtime cannot be created.
pub(super) fn start(ctx: &Context) -> anyhow::Result<Vec<Handle>> {
    let count = std::thread::available_parallelism().map_or(1, usize::from);
    let start_worker = |_| {
        let runtime = Builder::new_current_thread().enable_all().build().context("runtime")?;
        let worker = runtime.handle().clone();
        let shutdown = ctx.shutdown.clone();
        let sockets = ctx.sockets.clone();

        let work = async move {
            while tokio::time::timeout(TIMER_TICK, shutdown.cancelled()).await.is_err() {}
            tokio::time::sleep(sockets.drain_limits().timeout).await;
        };

        let thread = std::thread::Builder::new().name("ingress".to_owned());
        thread.spawn(move || runtime.block_on(work)).context("thread")?;
        Ok(worker)
    };

    (0..count).map(start_worker).collect()
}

/// Picks the worker for a connection that `current` accepted, given each worker's connection count.
/// Otherwise a burst would stay on the worker that woke first.
pub(super) fn choose_worker(current: usize, connections: impl Iterator<Item = usize>) -> usize {
    let weighted = connections.enumerate().map(|(worker, count)| match worker == current {
        true => (count, false, worker),
        false => (count + IMBALANCE_MAX, true, worker),
    });
    weighted.min().map_or(current, |(.., worker)| worker)
}

/// Moves a connection to the runtime that is currently entered.
pub(super) fn move_to_current_runtime(stream: TcpStream) -> io::Result<TcpStream> {
    TcpStream::from_std(stream.into_std()?)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn connection_moves_only_when_workers_are_imbalanced() {
        for (current, connections, chosen) in
            [(1, [0, 0, 0], 1), (1, [4, 5, 4], 1), (1, [4, 5, 3], 2), (2, [0, 9, 2], 0)]
        {
            assert_eq!(choose_worker(current, connections.into_iter()), chosen, "{connections:?}");
        }
    }
}
