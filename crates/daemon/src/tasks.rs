//! Named tasks, none of them orphans: a part that ends before its daemon ends the daemon.
//!
//! All are boxed first: the runtime's code for a task is made once per type, and is a twentieth of ours when each is its own.
#![allow(clippy::disallowed_methods)] // the one place that spawns

use std::sync::Arc;

use futures::FutureExt;
use futures::future::BoxFuture;
use parking_lot::Mutex;
use tokio_util::sync::CancellationToken;
use tokio_util::task::TaskTracker;

/// The tasks of one daemon. Clones share them.
#[derive(Clone, Debug)]
pub struct Tasks {
    tracker: TaskTracker,
    shutdown: CancellationToken,
    /// From when on parts may end.
    over: CancellationToken,
    failure: Arc<Mutex<Option<anyhow::Error>>>,
}

impl Tasks {
    /// No tasks yet; `shutdown` is cancelled by the first part that fails.
    #[must_use]
    pub fn new(shutdown: CancellationToken) -> Self {
        Self {
            tracker: TaskTracker::new(),
            over: shutdown.clone(),
            shutdown,
            failure: Arc::default(),
        }
    }

    pub(crate) fn until(&self, over: CancellationToken) -> Self {
        Self { over, ..self.clone() }
    }

    /// Spawns a part of the daemon, which runs until shutdown. If it ends earlier, with an error,
    /// a panic or without one, the daemon ends.
    pub fn part<F>(&self, name: &'static str, part: F)
    where
        F: Future<Output = anyhow::Result<()>> + Send + 'static,
    {
        self.watched(name, Box::pin(part));
    }

    /// Spawns a part that never ends by itself: at shutdown it is dropped wherever it waits.
    pub fn endless<F>(&self, name: &'static str, part: F)
    where
        F: Future<Output = ()> + Send + 'static,
    {
        let over = self.over.clone();
        self.part(name, async move {
            over.run_until_cancelled(part).await;
            Ok(())
        });
    }

    fn watched(&self, name: &'static str, part: BoxFuture<'static, anyhow::Result<()>>) {
        let Self { shutdown, over, failure, .. } = self.clone();
        self.tracker.spawn(async move {
            let end = std::panic::AssertUnwindSafe(part).catch_unwind().await;
            if over.is_cancelled() && !matches!(end, Err(_) | Ok(Err(_))) {
                return;
            }
            let error = match end {
                Ok(Ok(())) => anyhow::anyhow!("{name} ended by itself"),
                Ok(Err(error)) => error.context(name),
                Err(_) => anyhow::anyhow!("{name} panicked"),
            };
            failure.lock().get_or_insert(error);
            shutdown.cancel();
        });
    }

    /// Spawns a job that may end at any time, such as one connection or one call.
    pub fn job<F>(&self, job: F) -> tokio::task::JoinHandle<F::Output>
    where
        F: Future + Send + 'static,
        F::Output: Send + 'static,
    {
        let job: BoxFuture<'static, F::Output> = Box::pin(job);
        self.tracker.spawn(job)
    }

    /// Runs blocking work (disk, subprocess) off the async threads.
    pub fn blocking<T, F>(&self, work: F) -> tokio::task::JoinHandle<T>
    where
        F: FnOnce() -> T + Send + 'static,
        T: Send + 'static,
    {
        let work: Box<dyn FnOnce() -> T + Send> = Box::new(work);
        self.tracker.spawn_blocking(work)
    }

    /// Waits for all tasks to end after shutdown, and returns the first failure of a part.
    ///
    /// # Errors
    /// What the part that failed first returned.
    pub async fn join(&self) -> anyhow::Result<()> {
        self.tracker.close();
        self.tracker.wait().await;
        self.failure().map_or(Ok(()), Err)
    }

    /// Takes the first failure of a part, if there was one.
    #[must_use]
    pub fn failure(&self) -> Option<anyhow::Error> {
        self.failure.lock().take()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test]
    async fn a_part_that_ends_early_ends_the_daemon() {
        let token = CancellationToken::new();
        let tasks = Tasks::new(token.clone());
        tasks.part("loop", async { Ok(()) });
        token.cancelled().await;
        let error = tasks.join().await.unwrap_err();
        assert_eq!(error.to_string(), "loop ended by itself");
    }

    #[tokio::test]
    async fn a_panic_is_a_failure_and_not_the_end_of_the_process() {
        let token = CancellationToken::new();
        let tasks = Tasks::new(token.clone());
        tasks.part("loop", async { panic!("planted") });
        token.cancelled().await;
        assert!(tasks.join().await.is_err());
    }

    #[tokio::test]
    async fn a_leaders_parts_end_without_the_daemon() {
        let shutdown = CancellationToken::new();
        let (tasks, leading) = (Tasks::new(shutdown.clone()), shutdown.child_token());
        tasks.until(leading.clone()).endless("watch", std::future::pending());
        leading.cancel();
        tasks.join().await.unwrap();
        assert!(!shutdown.is_cancelled());
    }
}
