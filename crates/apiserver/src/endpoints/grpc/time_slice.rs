//! Keeps a large batch or stream from occupying a runtime thread.
//!
//! The items of a batch run concurrently within one task. Tokio cannot preempt it, so hundreds of
//! creates would delay every other request on that thread, including the renewal of leader leases.

use std::future::poll_fn;
use std::pin::pin;
use std::task::{Poll, ready};
use std::time::Duration;

use daemon::Clock;
use futures::future::BoxFuture;
use futures::{FutureExt as _, Stream, StreamExt as _};
use parking_lot::Mutex;

/// How long a batch may run before other tasks get their turn.
const TIME_SLICE: Duration = Duration::from_millis(5);

/// The slice of a stream. It is longer, because a watch must keep up with many concurrent batches.
const STREAM_TIME_SLICE: Duration = Duration::from_millis(50);

/// The time that the items of one batch share.
pub(super) struct TimeSlice<'a> {
    clock: &'a Clock,
    /// When the current poll of the batch must end, on the monotonic clock.
    deadline: Mutex<Duration>,
}

impl<'a> TimeSlice<'a> {
    pub(super) fn new(clock: &'a Clock) -> Self {
        Self { clock, deadline: Mutex::default() }
    }

    /// Runs the whole batch, with a new slice each time that its task is polled.
    pub(super) async fn run_batch<T>(&self, batch: impl Future<Output = T>) -> T {
        let mut batch = pin!(batch);

        poll_fn(|context| {
            *self.deadline.lock() = self.clock.monotonic() + TIME_SLICE;
            batch.as_mut().poll(context)
        })
        .await
    }

    /// Runs one item within [`Self::run_batch`]. It yields while the slice is used up.
    pub(super) fn run_item<F: Future>(&self, item: F) -> impl Future<Output = F::Output> {
        let mut item = Box::pin(item);

        poll_fn(move |context| {
            if self.clock.monotonic() > *self.deadline.lock() {
                context.waker().wake_by_ref();
                return Poll::Pending;
            }
            item.as_mut().poll(context)
        })
    }
}

/// Makes a response stream yield once it has been ready for a whole slice. A list, or the initial
/// events of a watch, would otherwise run for as long as the client keeps up.
pub(super) fn run_stream<S: Stream>(clock: Clock, stream: S) -> impl Stream<Item = S::Item> {
    let mut stream = Box::pin(stream);
    let mut busy_since: Option<Duration> = None;
    let mut pause: Option<BoxFuture<'static, ()>> = None;

    futures::stream::poll_fn(move |context| {
        if let Some(yielding) = &mut pause {
            ready!(yielding.poll_unpin(context));
            pause = None;
        }

        let started_at = busy_since.take().unwrap_or_else(|| clock.monotonic());
        let item = ready!(stream.poll_next_unpin(context));
        if clock.monotonic() > started_at + STREAM_TIME_SLICE {
            pause = Some(yield_through_encoder().boxed());
        } else {
            busy_since = Some(started_at);
        }

        Poll::Ready(item)
    })
}

/// Yields twice, because tonic responds to the first `Pending` by flushing its buffer.
async fn yield_through_encoder() {
    tokio::task::yield_now().await;
    tokio::task::yield_now().await;
}

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test]
    async fn ready_stream_yields_when_its_slice_is_used_up() {
        let clock = Clock::manual(jiff::Timestamp::UNIX_EPOCH);
        let items = futures::stream::iter(0..5).inspect(|_| clock.advance(STREAM_TIME_SLICE));

        let bursts: Vec<_> = run_stream(clock.clone(), items).ready_chunks(5).collect().await;
        assert_eq!(bursts, [vec![0, 1], vec![2, 3], vec![4]]);
    }

    #[tokio::test]
    async fn batch_yields_when_its_slice_is_used_up() {
        let clock = Clock::manual(jiff::Timestamp::UNIX_EPOCH);
        let slice = TimeSlice::new(&clock);
        let items = futures::stream::iter(0..10).map(|number| {
            let clock = &clock;
            slice.run_item(async move {
                clock.advance(TIME_SLICE * 2);
                number
            })
        });

        let mut batch = pin!(slice.run_batch(items.buffered(10).collect::<Vec<i32>>()));
        assert!(futures::poll!(&mut batch).is_pending());
        assert_eq!(clock.monotonic(), TIME_SLICE * 2, "only one item should have run");
        assert_eq!(batch.await, Vec::from_iter(0..10));
    }
}
