//! Values that a background task keeps up to date for as long as they have subscribers.

use std::collections::HashMap;
use std::hash::Hash;
use std::sync::Arc;
use std::time::Duration;

use daemon::Tasks;
use futures::FutureExt as _;
use futures::future::{BoxFuture, select_all};
use parking_lot::Mutex;
use tokio::sync::watch;

pub(crate) type Feed<T> = watch::Receiver<Arc<T>>;
pub(super) type Publisher<T> = watch::Sender<Arc<T>>;

/// The latest result of a repeated request. `None` until the first one returns.
pub(crate) type Polled<T> = Option<Result<T, client::Error>>;

/// The pause after a slow request grows to this many times its duration, or the interval.
const IDLE_FACTOR: u32 = 5;

/// Returns the value of a successful request.
pub(crate) fn loaded<T>(polled: &Polled<T>) -> Option<&T> {
    polled.as_ref()?.as_ref().ok()
}

struct RunningFeed<T> {
    publisher: Publisher<T>,
    /// Whether it got a subscriber since the last check for idleness.
    was_used: bool,
}

/// At most one running feed for each key.
pub(super) struct Feeds<K, T> {
    running: Arc<Mutex<HashMap<K, RunningFeed<T>>>>,
    tasks: Tasks,
    /// A feed outlives its last subscriber by one to two of these intervals.
    linger: Duration,
}

impl<K, T> Feeds<K, T>
where
    K: Clone + Eq + Hash + Send + Sync + 'static,
    T: Default + Send + Sync + 'static,
{
    pub(super) fn new(tasks: &Tasks, linger: Duration) -> Self {
        Self { running: Arc::default(), tasks: tasks.clone(), linger }
    }

    /// Subscribes to the feed of `key`. If there is none, `start` creates its task.
    pub(super) fn subscribe<F>(&self, key: K, start: impl FnOnce(K, Publisher<T>) -> F) -> Feed<T>
    where
        F: Future<Output = ()> + Send + 'static,
    {
        let mut running = self.running.lock();
        if let Some(feed) = running.get_mut(&key) {
            feed.was_used = true;
            return feed.publisher.subscribe();
        }

        let (publisher, feed) = watch::channel(Arc::default());
        running.insert(key.clone(), RunningFeed { publisher: publisher.clone(), was_used: false });
        let producer = self.tasks.spawn(start(key.clone(), publisher.clone()));

        let running = self.running.clone();
        let linger = self.linger;
        self.tasks.spawn(async move {
            loop {
                publisher.closed().await;
                tokio::time::sleep(linger).await;

                // The lock excludes a concurrent `subscribe`.
                let mut running = running.lock();
                if running.get_mut(&key).is_none_or(|feed| !std::mem::take(&mut feed.was_used)) {
                    running.remove(&key);
                    producer.abort();
                    return;
                }
            }
        });

        feed
    }
}

impl<K, T> Feeds<K, Polled<T>>
where
    K: Clone + Eq + Hash + Send + Sync + 'static,
    T: Send + Sync + 'static,
{
    /// Subscribes to the results of `request`. During an outage, the last value remains.
    pub(super) fn poll<C, F>(
        &self,
        context: &Arc<C>,
        key: K,
        interval: Duration,
        request: fn(Arc<C>, K) -> F,
    ) -> Feed<Polled<T>>
    where
        C: Send + Sync + 'static,
        F: Future<Output = Result<T, client::Error>> + Send + 'static,
    {
        let context = context.clone();
        self.subscribe(key, |key, publisher| async move {
            loop {
                let started_at = tokio::time::Instant::now();
                let result = request(context.clone(), key.clone()).await;

                let is_outage = result.as_ref().is_err_and(client::Error::is_unavailable);
                if !is_outage || loaded(&publisher.borrow()).is_none() {
                    publisher.send_replace(Arc::new(Some(result)));
                }

                let pause = (started_at.elapsed() * IDLE_FACTOR).min(interval * IDLE_FACTOR);
                tokio::time::sleep(pause.max(interval)).await;
            }
        })
    }
}

/// A feed of any type.
trait Subscription: Send {
    fn next_change(&mut self) -> BoxFuture<'_, ()>;
}

impl<T: Send + Sync> Subscription for Feed<T> {
    fn next_change(&mut self) -> BoxFuture<'_, ()> {
        self.changed().map(drop).boxed()
    }
}

/// The feeds that a computation has read. Holding them keeps them running.
#[derive(Default)]
pub(crate) struct Subscriptions(Vec<Box<dyn Subscription>>);

impl Subscriptions {
    /// Returns the current value of a feed, and stays subscribed to it.
    pub(crate) fn read<T: Send + Sync + 'static>(&mut self, mut feed: Feed<T>) -> Arc<T> {
        let value = feed.borrow_and_update().clone();
        self.0.push(Box::new(feed));
        value
    }

    /// Waits until a feed has changed since it was read, or until `limit` has passed.
    pub(crate) async fn changed_within(&mut self, limit: Duration) {
        let mut wakeups: Vec<_> = self.0.iter_mut().map(|feed| feed.next_change()).collect();
        wakeups.push(tokio::time::sleep(limit).boxed());
        select_all(wakeups).await;
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test]
    async fn feed_is_shared_and_stops_after_its_last_subscriber() {
        let feeds = Feeds::<u8, ()>::new(&Tasks::new(Default::default()), Duration::ZERO);
        let (mut is_running, guard) = tokio::sync::oneshot::channel::<()>();

        let first = feeds.subscribe(1, |_, _| guard.map(drop));
        let second = feeds.subscribe(1, |_, _| async {});
        assert!(first.same_channel(&second));

        drop(first);
        tokio::time::sleep(Duration::from_millis(20)).await;
        assert!(!is_running.is_closed());

        drop(second);
        tokio::time::timeout(Duration::from_secs(30), is_running.closed()).await.unwrap();
        assert!(feeds.running.lock().is_empty());
    }
}
