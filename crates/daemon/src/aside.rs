//! Threads for what follows from writes, in a process that also answers requests.
//!
//! One write is read by the caches of several daemons, which takes longer than the write did. On the threads of the API server they
//! would take every core that it has, and a runtime looks at its sockets only between tasks: the next request would wait for them.
//! See ADR 19.

use std::num::NonZero;
use std::sync::OnceLock;

use tokio::runtime::{Builder, EnterGuard, Runtime};

static THREADS: OnceLock<Runtime> = OnceLock::new();

/// Starts the threads, one for every two cores. They last as long as the process.
///
/// # Errors
/// When the machine has no room for them.
pub fn start() -> std::io::Result<()> {
    let cores = std::thread::available_parallelism().map_or(1, NonZero::get);
    let mut threads = Builder::new_multi_thread();
    threads.worker_threads(cores.div_ceil(2)).thread_name("aside").enable_all();
    if let Err(second) = THREADS.set(threads.build()?) {
        second.shutdown_background();
    }
    Ok(())
}

/// What is spawned while this is held runs on these threads, if they were started.
#[must_use]
pub fn enter() -> Option<EnterGuard<'static>> {
    THREADS.get().map(Runtime::enter)
}

#[cfg(test)]
mod tests {
    use tokio_util::sync::CancellationToken;

    use crate::Tasks;

    #[tokio::test]
    async fn a_task_that_is_busy_aside_holds_up_no_other() {
        super::start().unwrap();
        let (tasks, (tell, told)) =
            (Tasks::new(CancellationToken::new()), std::sync::mpsc::channel());
        let aside = super::enter();
        let busy = tasks.job(async move { told.recv_timeout(std::time::Duration::from_secs(20)) });
        drop(aside);
        // This runtime has one thread.
        tasks.job(async move { tell.send(()) });
        assert_eq!(busy.await.unwrap(), Ok(()));
    }
}
