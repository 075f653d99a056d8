//! Runs an HTTP/2 connection and its streams in one task, as long as that keeps up.
//!
//! hyper makes a task of every stream. Each then wakes another thread and takes the connection's state to another core, which
//! costs more than a small request does. A connection that has much to do still gets all cores: its new streams become tasks.
#![allow(clippy::disallowed_methods)] // stands in for hyper's executor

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

/// After so long other tasks have their turn.
const TURN: Duration = Duration::from_millis(1);
/// When one round through the streams takes longer than that, new ones become tasks for so many times as long.
const BUSY_ROUNDS: u32 = 2;
/// Streams beyond these become tasks too.
const SHARING_MAX: usize = 64;

type Job = BoxFuture<'static, ()>;

/// Runs the connection that `serve` makes with an executor for its streams. On a runtime of one thread nobody is woken: there
/// they are tasks, and a connection of HTTP/1 is spared the turns.
pub(crate) fn spawn<F>(tasks: &Tasks, serve: impl FnOnce(Together) -> F)
where
    F: Future<Output = ()> + Send + 'static,
{
    if Handle::current().runtime_flavor() == RuntimeFlavor::CurrentThread {
        tasks.job(serve(Together(None)));
    } else {
        let (executor, turns) = together();
        executor.clone().execute(serve(executor));
        tasks.job(turns);
    }
}

/// An executor for one connection, and what runs the futures that it is given.
pub(crate) fn together() -> (Together, Turns) {
    // No more wait in it than a connection may have streams.
    let (executor, given) = mpsc::unbounded();
    let (jobs, bell) = Default::default();
    (Together(Some(executor)), Turns { given, jobs, bell, busy_until: Instant::now() })
}

/// Hands futures to [`Turns`], if there are any.
#[derive(Clone)]
pub(crate) struct Together(Option<mpsc::UnboundedSender<Job>>);

impl<F: Future<Output = ()> + Send + 'static> hyper::rt::Executor<F> for Together {
    fn execute(&self, job: F) {
        match &self.0 {
            // Fails only while the runtime shuts down.
            Some(turns) => drop(turns.unbounded_send(Box::pin(job))),
            None => drop(tokio::spawn(job)),
        }
    }
}

/// Ends when no [`Together`] is left and the futures that it has kept have ended. One that panics ends alone.
pub(crate) struct Turns {
    given: mpsc::UnboundedReceiver<Job>,
    jobs: FuturesUnordered<CatchUnwind<AssertUnwindSafe<Job>>>,
    bell: Arc<Bell>,
    busy_until: Instant,
}

/// A waker that goes to the runtime only between turns.
#[derive(Default)]
struct Bell {
    rung: AtomicBool,
    task: AtomicWaker,
}

impl Wake for Bell {
    fn wake(self: Arc<Self>) {
        self.wake_by_ref();
    }

    fn wake_by_ref(self: &Arc<Self>) {
        self.rung.store(true, Ordering::SeqCst);
        self.task.wake();
    }
}

impl Turns {
    /// Takes new jobs, and polls those that were woken.
    fn round(&mut self, cx: &mut Context<'_>, is_busy: bool) -> Poll<()> {
        let is_closed = loop {
            match self.given.poll_next_unpin(cx) {
                Poll::Ready(Some(job)) if is_busy || self.jobs.len() >= SHARING_MAX => {
                    tokio::spawn(job);
                }
                Poll::Ready(Some(job)) => self.jobs.push(AssertUnwindSafe(job).catch_unwind()),
                end => break end.is_ready(),
            }
        };
        while let Poll::Ready(Some(_)) = self.jobs.poll_next_unpin(cx) {}
        if is_closed && self.jobs.is_empty() { Poll::Ready(()) } else { Poll::Pending }
    }
}

impl Future for Turns {
    type Output = ();

    fn poll(mut self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<()> {
        let (began, bell) = (Instant::now(), Waker::from(self.bell.clone()));
        let is_busy = began < self.busy_until;
        let mut round_began = began;
        loop {
            self.bell.task.take();
            self.bell.rung.store(false, Ordering::SeqCst);
            if self.round(&mut Context::from_waker(&bell), is_busy).is_ready() {
                return Poll::Ready(());
            }
            let now = Instant::now();
            let took = now - std::mem::replace(&mut round_began, now);
            if took > TURN {
                self.busy_until = now + took * BUSY_ROUNDS;
            }
            if now - began > TURN {
                cx.waker().wake_by_ref();
                return Poll::Pending;
            }
            self.bell.task.register(cx.waker());
            if !self.bell.rung.load(Ordering::SeqCst) {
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

    /// Gives it a job that tells in which task it runs.
    fn task_of(executor: &Together) -> oneshot::Receiver<Id> {
        let (tell, told) = oneshot::channel();
        executor.execute(async { tell.send(tokio::task::id()).unwrap() });
        told
    }

    #[tokio::test]
    async fn jobs_share_a_task_until_there_are_too_many() {
        let (executor, turns) = together();
        executor.execute(async { panic!("alone") });
        let jobs: Vec<_> = (0..SHARING_MAX).map(|_| task_of(&executor)).collect();
        let shared = tokio::spawn(turns);
        let tasks = futures::future::try_join_all(jobs).await.unwrap();
        assert_eq!(tasks.iter().filter(|task| **task == shared.id()).count(), SHARING_MAX - 1);
        drop(executor);
        shared.await.unwrap();
    }

    #[tokio::test]
    async fn after_a_long_round_jobs_become_tasks() {
        let (executor, turns) = together();
        let (shared, (tell, told)) = (tokio::spawn(turns), oneshot::channel());
        executor.clone().execute(async move {
            std::thread::sleep(TURN * 300);
            tell.send(task_of(&executor)).unwrap();
        });
        assert_ne!(told.await.unwrap().await.unwrap(), shared.id());
    }
}
