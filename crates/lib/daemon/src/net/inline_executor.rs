//! Runs an HTTP/2 connection and its streams in a single task, as long as that task keeps up.
//!
//! By default hyper spawns a task per stream. Each wakes another thread and moves the connection's
//! state to another core, which costs more than serving a small request. A busy connection still
//! uses all cores, because its new streams are spawned as tasks.
// This module replaces hyper's executor, so it spawns tasks directly.
#![allow(clippy::disallowed_methods)]

use std::panic::AssertUnwindSafe;
use std::pin::Pin;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::task::{Context, Poll, Wake, Waker};
use std::time::{Duration, Instant};

use futures::channel::mpsc;
use futures::future::{BoxFuture, CatchUnwind};
use futures::stream::FuturesUnordered;
use futures::task::AtomicWaker;
use futures::{FutureExt as _, StreamExt as _};
use hyper::rt::Executor as _;
use tokio::runtime::{Handle, RuntimeFlavor};

use crate::Tasks;

/// How long the driver runs before yielding to other tasks.
const TIME_SLICE: Duration = Duration::from_millis(1);

/// If one pass over the streams exceeds `TIME_SLICE`, new streams are spawned as tasks for this
/// multiple of the pass's duration.
const BUSY_PERIOD_FACTOR: u32 = 2;

/// Maximum number of inline streams. Further streams are spawned as tasks.
const MAX_INLINE_STREAMS: usize = 64;

type Job = BoxFuture<'static, ()>;

/// Spawns the connection future that `serve` builds from an executor for its streams.
///
/// A single-threaded runtime has no cross-thread wakeups to avoid, so streams are ordinary tasks
/// there, and HTTP/1 connections skip the driver's overhead.
pub(crate) fn spawn<F>(tasks: &Tasks, serve: impl FnOnce(InlineExecutor) -> F)
where
    F: Future<Output = ()> + Send + 'static,
{
    if Handle::current().runtime_flavor() == RuntimeFlavor::CurrentThread {
        tasks.spawn(serve(InlineExecutor(None)));
    } else {
        let (executor, driver) = inline_executor();
        executor.clone().execute(serve(executor));
        tasks.spawn(driver);
    }
}

/// Creates an executor for one connection, and the driver that polls its futures.
pub(crate) fn inline_executor() -> (InlineExecutor, StreamDriver) {
    // The connection's stream limit bounds this channel.
    let (executor, incoming) = mpsc::unbounded();
    let (jobs, waker) = Default::default();
    (
        InlineExecutor(Some(executor)),
        StreamDriver { incoming, jobs, waker, busy_until: Instant::now() },
    )
}

/// Passes futures to a `StreamDriver`, or spawns them if there is none.
#[derive(Clone)]
pub struct InlineExecutor(Option<mpsc::UnboundedSender<Job>>);

impl<F: Future<Output = ()> + Send + 'static> hyper::rt::Executor<F> for InlineExecutor {
    fn execute(&self, job: F) {
        match &self.0 {
            // Fails only while the runtime shuts down.
            Some(driver) => drop(driver.unbounded_send(Box::pin(job))),
            None => drop(tokio::spawn(job)),
        }
    }
}

/// Polls the futures of an `InlineExecutor`. It completes once all executors are dropped and all
/// inline futures have finished. A panic affects only the future that caused it.
pub(crate) struct StreamDriver {
    incoming: mpsc::UnboundedReceiver<Job>,
    jobs: FuturesUnordered<CatchUnwind<AssertUnwindSafe<Job>>>,
    waker: Arc<LocalWaker>,
    busy_until: Instant,
}

/// A waker that sets a flag during a poll, and wakes the Tokio task only between polls.
#[derive(Default)]
struct LocalWaker {
    woken: AtomicBool,
    task: AtomicWaker,
}

impl Wake for LocalWaker {
    fn wake(self: Arc<Self>) {
        self.wake_by_ref();
    }

    fn wake_by_ref(self: &Arc<Self>) {
        self.woken.store(true, Ordering::SeqCst);
        self.task.wake();
    }
}

impl StreamDriver {
    /// Accepts new futures and polls those that were woken.
    fn poll_streams(&mut self, cx: &mut Context<'_>, is_busy: bool) -> Poll<()> {
        let is_closed = loop {
            match self.incoming.poll_next_unpin(cx) {
                Poll::Ready(Some(job)) if is_busy || self.jobs.len() >= MAX_INLINE_STREAMS => {
                    tokio::spawn(job);
                }
                Poll::Ready(Some(job)) => self.jobs.push(AssertUnwindSafe(job).catch_unwind()),
                poll => break poll.is_ready(),
            }
        };
        while let Poll::Ready(Some(_)) = self.jobs.poll_next_unpin(cx) {}
        if is_closed && self.jobs.is_empty() { Poll::Ready(()) } else { Poll::Pending }
    }
}

impl Future for StreamDriver {
    type Output = ();

    fn poll(mut self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<()> {
        let poll_start = Instant::now();
        let waker = Waker::from(self.waker.clone());
        let is_busy = poll_start < self.busy_until;
        let mut pass_start = poll_start;

        loop {
            self.waker.task.take();
            self.waker.woken.store(false, Ordering::SeqCst);

            if self.poll_streams(&mut Context::from_waker(&waker), is_busy).is_ready() {
                return Poll::Ready(());
            }

            let now = Instant::now();
            let pass_duration = now - std::mem::replace(&mut pass_start, now);
            if pass_duration > TIME_SLICE {
                self.busy_until = now + pass_duration * BUSY_PERIOD_FACTOR;
            }

            if now - poll_start > TIME_SLICE {
                cx.waker().wake_by_ref();
                return Poll::Pending;
            }

            self.waker.task.register(cx.waker());
            if !self.waker.woken.load(Ordering::SeqCst) {
                return Poll::Pending;
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use tokio::sync::oneshot;
    use tokio::task::Id;

    use super::*;

    /// Submits a future that reports the ID of the task it runs in.
    fn report_task_id(executor: &InlineExecutor) -> oneshot::Receiver<Id> {
        let (sender, receiver) = oneshot::channel();
        executor.execute(async { sender.send(tokio::task::id()).unwrap() });
        receiver
    }

    #[tokio::test]
    async fn streams_run_inline_up_to_limit() {
        let (executor, driver) = inline_executor();
        executor.execute(async { panic!("alone") });

        let jobs: Vec<_> = (0..MAX_INLINE_STREAMS).map(|_| report_task_id(&executor)).collect();
        let shared = tokio::spawn(driver);
        let tasks = futures::future::try_join_all(jobs).await.unwrap();

        assert_eq!(
            tasks.iter().filter(|task| **task == shared.id()).count(),
            MAX_INLINE_STREAMS - 1
        );

        drop(executor);
        shared.await.unwrap();
    }

    #[tokio::test]
    async fn slow_pass_spawns_new_streams_as_tasks() {
        let (executor, driver) = inline_executor();
        let shared = tokio::spawn(driver);
        let (sender, receiver) = oneshot::channel();

        executor.clone().execute(async move {
            std::thread::sleep(TIME_SLICE * 300);
            sender.send(report_task_id(&executor)).unwrap();
        });

        assert_ne!(receiver.await.unwrap().await.unwrap(), shared.id());
    }
}
