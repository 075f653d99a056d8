//! The runner of long operations, such as a volume move, a Helm release or an upgrade.
//!
//! A [`Controller`](crate::Controller) only writes API objects. An [`Operation`] also has steps that
//! take minutes. It repeats three things: observe, choose a step with a pure function, and perform
//! it. No state is kept between steps, so any host can continue after a crash. See ADR 46.

use std::collections::BTreeMap;
use std::fmt::{Debug, Display};
use std::sync::Arc;
use std::time::Duration;

use daemon::{Backoff, Context, KeyedLimiter};
use futures::StreamExt as _;
use futures::stream::FuturesUnordered;
use tokio::sync::watch;
use tracing::Instrument as _;

use crate::informer::Cache;

/// The pause after a step or a change. It collects further changes, and slows down a step that
/// succeeds without effect.
const SETTLE_DELAY: Duration = Duration::from_millis(100);

/// What an operation does next.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum Next<Step> {
    /// Perform this step, and observe again.
    Step(Step),
    /// Observe again after this time, or when the revision changes.
    Wait(Duration),
    /// Do nothing until the revision changes.
    Done,
}

/// What happens to a running step when its operation gets a new revision, or is no longer listed.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum OnChange {
    /// Its future is dropped.
    Cancel,
    /// It runs to its end. Only shutdown and the loss of leadership cancel it.
    Finish,
}

/// A kind of long operation. One value serves all operations of the kind.
pub trait Operation: Send + Sync + 'static {
    /// Names the kind in spans and logs.
    const NAME: &'static str;
    /// What a change does to a running step.
    const ON_CHANGE: OnChange = OnChange::Cancel;
    /// How often [`Self::outstanding`] is called without any change in the caches.
    const RESYNC_INTERVAL: Duration = Duration::from_secs(10);
    /// The time limit of one step, so that a hung peer cannot keep a permit.
    const STEP_TIMEOUT: Duration = Duration::from_secs(24 * 3600);

    /// Identifies one operation. Two steps with the same ID never run at once in one process.
    type Id: Clone + Ord + Debug + Send + Sync + 'static;
    /// What the user has asked for. A new value ends a wait or a back-off, so leave out whatever
    /// the operation writes itself.
    type Revision: Clone + PartialEq + Send + Sync + 'static;
    /// Everything that [`Self::next_step`] depends on, including the time.
    type Observed: Send + Sync;
    /// One action. It must be safe to interrupt and to repeat.
    type Step: Debug + Send + Sync;
    /// Why observing or performing has failed. It is printed with `{:#}`.
    type Error: Display + Send;

    /// Returns the operations that need attention, from the informer caches.
    fn outstanding(&self) -> BTreeMap<Self::Id, Self::Revision>;

    /// Reads the current state of an operation.
    fn observe(
        &self,
        id: &Self::Id,
    ) -> impl Future<Output = Result<Self::Observed, Self::Error>> + Send;

    /// Decides what to do.
    fn next_step(observed: &Self::Observed) -> Next<Self::Step>;

    /// Returns the limiter whose permit a step needs, and the tenant to charge.
    fn limiter(
        &self,
        _observed: &Self::Observed,
        _step: &Self::Step,
    ) -> Option<(&KeyedLimiter, String)> {
        None
    }

    /// Performs a step.
    fn perform(
        &self,
        observed: &Self::Observed,
        step: Self::Step,
    ) -> impl Future<Output = Result<(), Self::Error>> + Send;

    /// Shows a failure to the user, such as in a status. The runner logs it, and tries again.
    fn report_failure(&self, _id: &Self::Id, _message: &str) -> impl Future<Output = ()> + Send {
        async {}
    }

    /// Returns the delays between the attempts of an operation that keeps failing.
    fn backoff(&self, _id: &Self::Id) -> Backoff {
        Backoff::new(Duration::from_secs(1), Duration::from_secs(30))
    }
}

/// Why an operation has not advanced.
#[derive(Debug, thiserror::Error)]
pub enum StepError<E: Display> {
    /// See [`Operation::Error`].
    #[error("{0:#}")]
    Failed(E),
    /// See [`Operation::limiter`].
    #[error("{0}")]
    Limited(daemon::keyed_limiter::LimitError),
    /// See [`Operation::STEP_TIMEOUT`].
    #[error("the step did not finish in time")]
    TimedOut,
}

/// Observes an operation, and performs at most one step. Returns `Next::Step` if it has.
///
/// # Errors
/// If observing or performing fails.
pub async fn advance<O: Operation>(
    operation: &O,
    id: &O::Id,
) -> Result<Next<()>, StepError<O::Error>> {
    let mut held: Option<(&KeyedLimiter, daemon::keyed_limiter::Permit)> = None;

    loop {
        let observed = within_step_timeout::<O, _>(operation.observe(id)).await?;
        let step = match O::next_step(&observed) {
            Next::Step(step) => step,
            Next::Wait(delay) => return Ok(Next::Wait(delay)),
            Next::Done => return Ok(Next::Done),
        };

        // The wait for a permit may take hours, so the step is chosen again afterwards.
        if let Some((limiter, tenant)) = operation.limiter(&observed, &step)
            && !held.as_ref().is_some_and(|(source, _)| std::ptr::eq(*source, limiter))
        {
            drop(held.take());
            held = Some((limiter, limiter.acquire(&tenant).await.map_err(StepError::Limited)?));
            continue;
        }

        tracing::debug!(?step, "performing a step");
        within_step_timeout::<O, _>(operation.perform(&observed, step)).await?;
        return Ok(Next::Step(()));
    }
}

async fn within_step_timeout<O: Operation, T>(
    work: impl Future<Output = Result<T, O::Error>>,
) -> Result<T, StepError<O::Error>> {
    match tokio::time::timeout(O::STEP_TIMEOUT, work).await {
        Ok(result) => result.map_err(StepError::Failed),
        Err(_) => Err(StepError::TimedOut),
    }
}

/// Runs all outstanding operations of a kind, each in a task of its own, until `ctx` shuts down or
/// this future is dropped. `caches` are those that [`Operation::outstanding`] reads.
pub async fn run<O: Operation>(operation: Arc<O>, caches: &[&Cache], ctx: &Context) {
    let stop = ctx.shutdown.child_token();
    let _stop_on_drop = stop.clone().drop_guard();
    let mut changes = Vec::from_iter(caches.iter().map(|cache| cache.changes()));

    // `None` asks a task to exit. Its entry stays until it has.
    let mut revisions: BTreeMap<O::Id, watch::Sender<Option<O::Revision>>> = BTreeMap::new();
    let mut tasks = FuturesUnordered::new();

    let supervise = async {
        for cache in caches {
            cache.wait_for_sync().await;
        }

        loop {
            let mut outstanding = operation.outstanding();
            revisions.retain(|_, sender| !sender.is_closed());
            for (id, sender) in &revisions {
                let revision = outstanding.remove(id);
                if *sender.borrow() != revision {
                    sender.send_replace(revision);
                }
            }

            for (id, revision) in outstanding {
                let (sender, receiver) = watch::channel(Some(revision));
                let span = tracing::info_span!("operation", kind = O::NAME, ?id);
                let task = drive(operation.clone(), id.clone(), receiver).instrument(span);
                tasks.push(ctx.tasks.spawn(stop.clone().run_until_cancelled_owned(task)));
                revisions.insert(id, sender);
            }

            tokio::select! {
                () = any_change(&mut changes) => {}
                Some(_) = tasks.next() => {}
                () = tokio::time::sleep(O::RESYNC_INTERVAL) => {}
            }
            tokio::time::sleep(SETTLE_DELAY).await;
        }
    };
    stop.run_until_cancelled(supervise).await;
}

async fn any_change(receivers: &mut [watch::Receiver<u64>]) {
    let mut changes =
        FuturesUnordered::from_iter(receivers.iter_mut().map(watch::Receiver::changed));
    while let Some(result) = changes.next().await {
        if result.is_ok() {
            return;
        }
    }
    std::future::pending().await
}

/// Advances one operation until its revision is `None`.
async fn drive<O: Operation>(
    operation: Arc<O>,
    id: O::Id,
    mut revision: watch::Receiver<Option<O::Revision>>,
) {
    let mut backoff = operation.backoff(&id);

    while revision.borrow_and_update().is_some() {
        let result = tokio::select! {
            result = advance(&*operation, &id) => result.map_err(|error| error.to_string()),
            Ok(()) = revision.changed(), if O::ON_CHANGE == OnChange::Cancel => {
                backoff.reset();
                continue;
            }
        };

        let delay = match result {
            Ok(Next::Step(())) => {
                backoff.reset();
                SETTLE_DELAY
            }
            Ok(Next::Wait(delay)) => delay,
            Ok(Next::Done) => Duration::MAX,
            Err(message) => {
                tracing::info!(error = message, "an operation failed, will retry");
                operation.report_failure(&id, &message).await;
                backoff.delay()
            }
        };

        match tokio::time::timeout(delay, revision.changed()).await {
            Ok(Ok(())) => backoff.reset(),
            Ok(Err(_runner_has_stopped)) => return,
            Err(_elapsed) => {}
        }
    }
}

#[cfg(test)]
mod tests {
    use daemon::keyed_limiter::Limits;
    use parking_lot::Mutex;
    use testkit::wait::eventually;
    use tokio::sync::Semaphore;
    use tokio_util::sync::CancellationToken;

    use super::*;

    /// One operation, which copies a wanted number to `done`. Each step needs a permit of `gate`.
    struct Copier<const CANCELS: bool> {
        wanted: Mutex<Option<u32>>,
        done: Mutex<Vec<u32>>,
        started: Mutex<Vec<u32>>,
        failures: Mutex<Vec<String>>,
        gate: Semaphore,
        limiter: KeyedLimiter,
    }

    const FAILING: u32 = 13;

    impl<const CANCELS: bool> Operation for Copier<CANCELS> {
        const NAME: &'static str = "copier";
        const ON_CHANGE: OnChange = if CANCELS { OnChange::Cancel } else { OnChange::Finish };
        const RESYNC_INTERVAL: Duration = Duration::ZERO;

        type Id = ();
        type Revision = u32;
        type Observed = Option<u32>;
        type Step = u32;
        type Error = &'static str;

        fn outstanding(&self) -> BTreeMap<(), u32> {
            self.wanted.lock().iter().map(|number| ((), *number)).collect()
        }

        async fn observe(&self, (): &()) -> Result<Option<u32>, &'static str> {
            Ok(self.wanted.lock().filter(|number| !self.done.lock().contains(number)))
        }

        fn next_step(missing: &Option<u32>) -> Next<u32> {
            missing.map_or(Next::Done, Next::Step)
        }

        fn limiter(&self, _: &Option<u32>, _: &u32) -> Option<(&KeyedLimiter, String)> {
            Some((&self.limiter, "tenant".to_owned()))
        }

        async fn perform(&self, _: &Option<u32>, number: u32) -> Result<(), &'static str> {
            if number == FAILING {
                return Err("unlucky");
            }

            self.started.lock().push(number);
            self.gate.acquire().await.unwrap().forget();
            self.done.lock().push(number);
            Ok(())
        }

        async fn report_failure(&self, (): &(), message: &str) {
            self.failures.lock().push(message.to_owned());
        }

        fn backoff(&self, (): &()) -> Backoff {
            Backoff::new(Duration::from_secs(3600), Duration::from_secs(3600))
        }
    }

    impl<const CANCELS: bool> Copier<CANCELS> {
        fn new(wanted: u32) -> Arc<Self> {
            Arc::new(Self {
                wanted: Mutex::new(Some(wanted)),
                done: Mutex::default(),
                started: Mutex::default(),
                failures: Mutex::default(),
                gate: Semaphore::new(0),
                limiter: KeyedLimiter::new(Limits::queued(1, 1)),
            })
        }

        async fn run_during(self: &Arc<Self>, test: impl Future<Output = ()>) {
            let ctx = Context::new(CancellationToken::new());
            tokio::select! {
                () = run(self.clone(), &[], &ctx) => unreachable!(),
                () = test => {}
            }
        }
    }

    async fn becomes<T: PartialEq + Debug>(list: &Mutex<Vec<T>>, expected: &[T]) {
        eventually("the list is as expected", async || {
            let list = list.lock();
            anyhow::ensure!(*list == expected, "it is {list:?}");
            Ok(())
        })
        .await
        .unwrap();
    }

    #[tokio::test]
    async fn new_revision_cancels_the_running_step() {
        let copier = Copier::<true>::new(1);
        let test = async {
            becomes(&copier.started, &[1]).await;
            *copier.wanted.lock() = Some(2);
            becomes(&copier.started, &[1, 2]).await;

            copier.gate.add_permits(2);
            becomes(&copier.done, &[2]).await;
        };
        copier.run_during(test).await;
    }

    #[tokio::test]
    async fn uninterruptible_step_finishes_before_the_next_starts() {
        let copier = Copier::<false>::new(1);
        let test = async {
            becomes(&copier.started, &[1]).await;
            *copier.wanted.lock() = Some(2);
            tokio::time::sleep(3 * SETTLE_DELAY).await;
            assert_eq!(*copier.started.lock(), [1]);

            copier.gate.add_permits(2);
            becomes(&copier.done, &[1, 2]).await;
        };
        copier.run_during(test).await;
    }

    #[tokio::test]
    async fn failure_is_reported_and_a_new_revision_ends_its_backoff() {
        let copier = Copier::<true>::new(FAILING);
        let test = async {
            becomes(&copier.failures, &["unlucky".to_owned()]).await;
            *copier.wanted.lock() = Some(1);
            becomes(&copier.started, &[1]).await;
        };
        copier.run_during(test).await;
    }

    #[tokio::test]
    async fn step_is_chosen_again_after_the_wait_for_a_permit() {
        let copier = Copier::<true>::new(1);
        let held = copier.limiter.acquire("tenant").await;

        let mut advancing = std::pin::pin!(advance(&*copier, &()));
        assert!(futures::poll!(&mut advancing).is_pending());
        *copier.wanted.lock() = None;
        drop(held);

        assert_eq!(advancing.await.unwrap(), Next::Done);
    }
}
