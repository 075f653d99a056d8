//! An informer for a kind that is found at run time. Upstream: `dynamicinformer` in client-go.

use std::any::Any;
use std::marker::PhantomData;
use std::sync::Arc;

use tokio::sync::watch;

use super::store::{CachedObject, Store};
use super::{Informer, Notifiers, Retry};
use crate::client::{Client, Error, Kind, Scope};

/// Caches the objects of one resource as `T`, for as long as [`Self::run`] is polled.
///
/// Unlike a [`super::Cache`], it tells its reader why a watch fails.
pub struct DynamicInformer<T> {
    informer: Informer,
    notifiers: Notifiers,
    object_type: PhantomData<T>,
}

impl<T: CachedObject> DynamicInformer<T> {
    /// `decode` gets an object's JSON, and its table cells if `scope` asks for them.
    pub fn new(
        kind: Kind,
        scope: Scope,
        decode: impl Fn(&[u8], &[String]) -> serde_json::Result<T> + Send + Sync + 'static,
    ) -> Self {
        let decode = move |json: &[u8], _revision: i64, cells: &[String]| {
            Ok(Arc::new(decode(json, cells)?) as Arc<dyn CachedObject>)
        };

        let store = Store::new(Vec::new(), Box::new(decode));
        let informer = Informer::new("dynamic", kind, scope, store);
        Self { informer, notifiers: Notifiers::default(), object_type: PhantomData }
    }

    /// Lists and watches. It never returns.
    pub async fn run(&self, client: &Client) {
        self.informer.run_reflector(client, &self.notifiers, Retry::Backoff).await;
    }

    /// Returns the objects in key order, and whether the first list is complete.
    #[must_use]
    pub fn list(&self) -> (Vec<Arc<T>>, bool) {
        let store = self.informer.store.read();
        let objects = store.all().into_iter().map(|object| object as Arc<dyn Any + Send + Sync>);
        (objects.filter_map(|object| object.downcast().ok()).collect(), store.has_synced())
    }

    /// Returns a receiver that is notified when an object changes, and when a list is complete.
    #[must_use]
    pub fn changes(&self) -> watch::Receiver<u64> {
        self.notifiers.changes.subscribe()
    }

    /// Returns why the last watch failed, until another one starts.
    #[must_use]
    pub fn failure(&self) -> watch::Receiver<Option<Error>> {
        self.informer.failure.subscribe()
    }
}
