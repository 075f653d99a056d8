//! Remembers what the last scan of each namespace has read, so that it is repeated only after a change.

use std::collections::{HashMap, HashSet};
use std::time::Duration;

use parking_lot::Mutex;
use tokio::sync::oneshot::error::TryRecvError;

use crate::storage::cacher::ResourceCache;
use crate::storage::cacher::watcher_index::{Wakeup, WatchScope};

/// A scan is repeated after this long in any case, because it does not follow the rules of RBAC.
const MAX_RESULT_AGE: Duration = Duration::from_secs(1800);

/// What a scan has read.
#[derive(Debug, Default)]
pub(super) struct ScanInputs {
    /// Each fires when an object or a list that was read changes.
    changes: Vec<Wakeup>,
    /// Whether it has read something that no watch covers, such as a log.
    is_volatile: bool,
}

impl ScanInputs {
    /// Follows a key, the keys of `namespace/`, or all keys. Call this before reading them.
    pub(super) fn follow(&mut self, objects: &ResourceCache, scope: &str) {
        self.changes.extend(objects.register_idle(i64::MAX, &WatchScope::Keys(scope.into())));
    }

    pub(super) fn mark_volatile(&mut self) {
        self.is_volatile = true;
    }

    fn is_unchanged(&mut self) -> bool {
        !self.is_volatile
            && self.changes.iter_mut().all(|change| change.try_recv() == Err(TryRecvError::Empty))
    }
}

#[derive(Debug)]
struct ScanResult {
    id: u64,
    inputs: ScanInputs,
    /// In monotonic time.
    expires_at: Duration,
}

/// The results that may still hold, by namespace.
#[derive(Debug, Default)]
pub(super) struct ScanResults(Mutex<HashMap<String, ScanResult>>);

impl ScanResults {
    /// Records a scan that began at the monotonic time `started`, and returns the ID of its result.
    pub(super) fn insert(
        &self,
        namespace: String,
        inputs: ScanInputs,
        started: Duration,
        valid_for: Duration,
    ) -> u64 {
        let id = rand::random();
        let expires_at = started + valid_for.min(MAX_RESULT_AGE);
        self.0.lock().insert(namespace, ScanResult { id, inputs, expires_at });
        id
    }

    /// Returns the IDs of the results that still hold. The routes of the `visited` namespaces have requests.
    pub(super) fn unchanged_ids(&self, visited: &HashSet<String>, now: Duration) -> Vec<u64> {
        let mut results = self.0.lock();
        results.retain(|namespace, result| {
            now < result.expires_at && !visited.contains(namespace) && result.inputs.is_unchanged()
        });
        results.values().map(|result| result.id).collect()
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::storage::cacher::{StoreEvent, WatchCache};

    #[test]
    fn result_holds_until_its_inputs_change_or_it_expires() {
        let minute = Duration::from_secs(60);
        for (written, visited, now, holds) in [
            ("pods/blog/web", "blog", Duration::ZERO, true),
            ("minions/other", "blog", Duration::ZERO, true),
            ("pods/shop/web", "blog", Duration::ZERO, false),
            ("minions/read", "blog", Duration::ZERO, false),
            ("pods/blog/web", "shop", Duration::ZERO, false),
            ("pods/blog/web", "blog", minute, false),
        ] {
            let cache = WatchCache::new([]);
            let mut inputs = ScanInputs::default();
            inputs.follow(&cache.resource("pods"), "shop/");
            inputs.follow(&cache.resource("minions"), "read");
            let results = ScanResults::default();
            let id = results.insert("shop".to_owned(), inputs, Duration::ZERO, minute);

            let key = format!("/registry/{written}").into();
            cache.apply(&[StoreEvent { revision: 1, key, value: Some("{}".into()) }], 1);
            let unchanged = results.unchanged_ids(&[visited.to_owned()].into(), now);
            assert_eq!(
                unchanged,
                Vec::from_iter(holds.then_some(id)),
                "{written} {visited} {now:?}"
            );
        }
    }
}
