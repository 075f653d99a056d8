//! Task supervision. Every task is tracked, and a critical task that exits early shuts down its
//! daemon.
//!
//! Futures are boxed before spawning. Tokio's task code is instantiated per future type and would
//! otherwise make up a twentieth of the binary.
#![allow(clippy::disallowed_methods)] // This is the module through which tasks are spawned.

use std::sync::Arc;

use futures::FutureExt;
use futures::future::BoxFuture;
use parking_lot::Mutex;
use tokio_util::sync::CancellationToken;
use tokio_util::task::TaskTracker;

/// Spawns and tracks the tasks of one daemon. Clones share the same set.
#[derive(Clone, Debug)]
pub struct Tasks {
    tracker: TaskTracker,
    shutdown: CancellationToken,
    /// Once this is cancelled, critical tasks may exit without causing a failure.
    scope: CancellationToken,
    failure: Arc<Mutex<Option<anyhow::Error>>>,
}

impl Tasks {
    /// Creates an empty set. The first critical task that fails cancels `shutdown`.
    #[must_use]
    pub fn new(shutdown: CancellationToken) -> Self {
        Self {
            tracker: TaskTracker::new(),
            scope: shutdown.clone(),
            shutdown,
            failure: Arc::default(),
        }
    }

    pub(crate) fn scoped(&self, scope: CancellationToken) -> Self {
        Self { scope, ..self.clone() }
    }

    /// Spawns a task that must run until shutdown. If it returns, fails or panics earlier, the
    /// daemon shuts down.
    pub fn spawn_critical<F>(&self, name: &'static str, task: F)
    where
        F: Future<Output = anyhow::Result<()>> + Send + 'static,
    {
        self.spawn_supervised(name, Box::pin(task));
    }

    /// Spawns a critical task that loops forever. It is cancelled on shutdown.
    pub fn spawn_loop<F>(&self, name: &'static str, task: F)
    where
        F: Future<Output = ()> + Send + 'static,
    {
        let scope = self.scope.clone();
        self.spawn_critical(name, async move {
            scope.run_until_cancelled(task).await;
            Ok(())
        });
    }

    fn spawn_supervised(&self, name: &'static str, task: BoxFuture<'static, anyhow::Result<()>>) {
        let Self { shutdown, scope, failure, .. } = self.clone();
        self.tracker.spawn(async move {
            let result = std::panic::AssertUnwindSafe(task).catch_unwind().await;
            if scope.is_cancelled() && !matches!(result, Err(_) | Ok(Err(_))) {
                return;
            }

            let error = match result {
                Ok(Ok(())) => anyhow::anyhow!("{name} exited unexpectedly"),
                Ok(Err(error)) => error.context(name),
                Err(_) => anyhow::anyhow!("{name} panicked"),
            };
            failure.lock().get_or_insert(error);
            shutdown.cancel();
        });
    }

    /// Spawns a task that may finish at any time, such as a connection or request handler.
    pub fn spawn<F>(&self, task: F) -> tokio::task::JoinHandle<F::Output>
    where
        F: Future + Send + 'static,
        F::Output: Send + 'static,
    {
        let task: BoxFuture<'static, F::Output> = Box::pin(task);
        self.tracker.spawn(task)
    }

    /// Runs blocking work, such as disk I/O or a subprocess, on the blocking thread pool.
    pub fn spawn_blocking<T, F>(&self, work: F) -> tokio::task::JoinHandle<T>
    where
        F: FnOnce() -> T + Send + 'static,
        T: Send + 'static,
    {
        let work: Box<dyn FnOnce() -> T + Send> = Box::new(work);
        self.tracker.spawn_blocking(work)
    }

    /// Waits for all tasks to finish after shutdown.
    ///
    /// # Errors
    /// The error of the first critical task that failed.
    pub async fn join(&self) -> anyhow::Result<()> {
        self.tracker.close();
        self.tracker.wait().await;
        self.take_failure().map_or(Ok(()), Err)
    }

    /// Takes the error of the first critical task that failed, if any.
    #[must_use]
    pub fn take_failure(&self) -> Option<anyhow::Error> {
        self.failure.lock().take()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test]
    async fn early_exit_of_critical_task_shuts_down_daemon() {
        let token = CancellationToken::new();
        let tasks = Tasks::new(token.clone());
        tasks.spawn_critical("loop", async { Ok(()) });
        token.cancelled().await;

        let error = tasks.join().await.unwrap_err();
        assert_eq!(error.to_string(), "loop exited unexpectedly");
    }

    #[tokio::test]
    async fn panic_in_critical_task_is_reported_as_error() {
        let token = CancellationToken::new();
        let tasks = Tasks::new(token.clone());
        tasks.spawn_critical("loop", async { panic!("planted") });
        token.cancelled().await;
        assert!(tasks.join().await.is_err());
    }

    #[tokio::test]
    async fn scoped_tasks_stop_without_daemon_shutdown() {
        let shutdown = CancellationToken::new();
        let tasks = Tasks::new(shutdown.clone());
        let leading = shutdown.child_token();
        tasks.scoped(leading.clone()).spawn_loop("watch", std::future::pending());
        leading.cancel();
        tasks.join().await.unwrap();
        assert!(!shutdown.is_cancelled());
    }
}
