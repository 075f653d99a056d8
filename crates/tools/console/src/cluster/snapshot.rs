//! Publishes the objects of a query to the pages, from an informer or, without the right to watch, by polling.

use std::sync::Arc;
use std::time::Duration;

use client::informer::DynamicInformer;
use client::{Client, Error};
use daemon::Clock;
use tokio::time::sleep;

use super::feed::Publisher;
use super::query::Query;
use crate::health::Health;
use crate::object::{Object, Variant, assess};

/// Events that arrive within this interval are published together.
const PUBLISH_INTERVAL: Duration = Duration::from_millis(100);

/// The number of objects that a page renders in a few milliseconds.
const SHORT_LIST: usize = 200;

/// How often progressing objects are judged again, since they degrade with time alone.
const REASSESS_INTERVAL: Duration = Duration::from_secs(10);

/// How often objects are read if they cannot be watched, and how often during an outage.
const POLL_INTERVAL: Duration = Duration::from_secs(15);
const RETRY_INTERVAL: Duration = Duration::from_secs(2);

/// The objects of a query at one moment.
#[derive(Clone, Debug, Default)]
pub(crate) struct Snapshot {
    /// Ordered by namespace and name. During an outage, these are the last known objects.
    pub(crate) objects: Vec<Arc<Object>>,
    /// Whether `objects` is a complete list. Until then, it grows as the first list arrives.
    pub(crate) is_synced: bool,
    pub(crate) error: Option<Error>,
}

impl Snapshot {
    pub(crate) fn iter(&self) -> impl Iterator<Item = &Object> + Clone {
        self.objects.iter().map(Arc::as_ref)
    }

    /// Returns the objects that are a `T`, each with its fields.
    pub(crate) fn typed<T: Variant>(&self) -> impl Iterator<Item = (&Object, &T)> + Clone {
        self.iter().filter_map(|object| Some((object, object.get()?)))
    }

    pub(crate) fn get(&self, namespace: &str, name: &str) -> Option<&Object> {
        let found = self.objects.binary_search_by(|object| {
            (object.namespace.as_str(), object.name.as_str()).cmp(&(namespace, name))
        });
        Some(&self.objects[found.ok()?])
    }

    pub(crate) fn filter(&self, is_kept: impl Fn(&Object) -> bool) -> Self {
        let objects = self.objects.iter().filter(|object| is_kept(object)).cloned().collect();
        Self { objects, is_synced: self.is_synced, error: self.error.clone() }
    }
}

/// Returns whether an error is the API server's decision about this request, and not an outage.
pub(crate) fn is_rejection(error: &Error) -> bool {
    matches!(error.code(), 400 | 403..=405)
}

/// Publishes snapshots until the task is aborted.
pub(super) async fn run(
    client: Client,
    clock: Clock,
    query: Query,
    publisher: Publisher<Snapshot>,
) {
    let source = SnapshotSource { client, clock, query, publisher };

    loop {
        // A user who may not watch the objects may still be allowed to read them.
        let rejection = if source.query.is_watchable { source.watch().await } else { None };
        let result = match rejection {
            Some(error) if !error.is_forbidden() => Err(error),
            _ => source.read_once().await,
        };

        let is_outage = result.as_ref().is_err_and(|error| !is_rejection(error));
        result.unwrap_or_else(|error| source.publish_error(error));
        sleep(if is_outage { RETRY_INTERVAL } else { POLL_INTERVAL }).await;
    }
}

struct SnapshotSource {
    client: Client,
    clock: Clock,
    query: Query,
    publisher: Publisher<Snapshot>,
}

impl SnapshotSource {
    /// Runs an informer until the API server rejects it, and returns that rejection.
    async fn watch(&self) -> Option<Error> {
        let clock = self.clock.clone();
        let decode = move |json: &[u8], cells: &[String]| Object::decode(json, cells, clock.now());
        let informer = DynamicInformer::new(self.query.kind.clone(), self.query.scope(), decode);

        tokio::select! {
            biased;
            rejection = self.follow(&informer) => Some(rejection),
            () = informer.run(&self.client) => None,
        }
    }

    async fn follow(&self, informer: &DynamicInformer<Object>) -> Error {
        let mut changes = informer.changes();
        let mut failure = informer.failure();

        loop {
            let is_progressing =
                self.publisher.borrow().iter().any(|object| object.health() == Health::Progressing);
            tokio::select! {
                _ = changes.changed() => {}
                _ = failure.changed() => {}
                () = sleep(REASSESS_INTERVAL), if is_progressing => {}
            }

            changes.mark_unchanged();
            let error = failure.borrow_and_update().clone();
            match error {
                Some(error) if is_rejection(&error) => return error,
                Some(error) => self.publish_error(error),
                None => {
                    let (objects, is_synced) = informer.list();
                    self.publish(objects, is_synced);
                }
            }

            // A short first list is then complete without a noticeable delay.
            let count = self.publisher.borrow().objects.len();
            let is_starting = !self.publisher.borrow().is_synced && count < SHORT_LIST;
            sleep(if is_starting { PUBLISH_INTERVAL / 20 } else { PUBLISH_INTERVAL }).await;
        }
    }

    async fn read_once(&self) -> Result<(), Error> {
        let scope = self.query.scope();
        let listed = match &self.query.name {
            Some(name) => vec![self.client.get_projected(&self.query.kind, name, &scope).await?],
            None => self.client.list_raw(&self.query.kind, &scope).await?.0,
        };

        let objects = listed.iter().map(|object| Object::read(object, self.clock.now()));
        let mut objects: Vec<_> =
            objects.map(|object| object.map(Arc::new)).collect::<Result<_, _>>()?;
        objects.sort_by_cached_key(|object| object.key());
        self.publish(objects, true);
        Ok(())
    }

    fn publish(&self, mut objects: Vec<Arc<Object>>, is_synced: bool) {
        // A page can show its first rows early, but a part never replaces a whole.
        if !is_synced && self.publisher.borrow().is_synced {
            return;
        }

        let now = self.clock.now();
        for object in objects.iter_mut().filter(|object| object.health() == Health::Progressing) {
            let status = assess(object, now);
            if status != object.status {
                Arc::make_mut(object).status = status;
            }
        }
        self.publisher.send_replace(Arc::new(Snapshot { objects, is_synced, error: None }));
    }

    fn publish_error(&self, error: Error) {
        let last = self.publisher.borrow().clone();
        if last.error.as_ref().is_some_and(|last| last.code() == error.code()) {
            return;
        }

        let is_synced = last.is_synced && !is_rejection(&error);
        let objects = if is_synced { last.objects.clone() } else { Vec::new() };
        self.publisher.send_replace(Arc::new(Snapshot { objects, is_synced, error: Some(error) }));
    }
}
