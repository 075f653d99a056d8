//! An async mutex per name, which serializes the operations on one volume, image or ResourceClaim.

use std::collections::HashMap;
use std::sync::Arc;

use parking_lot::Mutex;
use tokio::sync::OwnedMutexGuard;

/// A set of async mutexes, one per name. Upstream: `k8s.io/utils/keymutex`.
#[derive(Debug, Default)]
pub struct KeyedMutex(Mutex<HashMap<String, Arc<tokio::sync::Mutex<()>>>>);

impl KeyedMutex {
    /// Locks the mutex for `name`.
    pub async fn lock(&self, name: &str) -> OwnedMutexGuard<()> {
        let mutex = {
            let mut locks = self.0.lock();
            locks.retain(|_, mutex| Arc::strong_count(mutex) > 1);
            locks.entry(name.to_owned()).or_default().clone()
        };
        mutex.lock_owned().await
    }

    /// Returns whether a task holds the mutex for `name`, or waits for it.
    #[must_use]
    pub fn is_locked(&self, name: &str) -> bool {
        self.0.lock().get(name).is_some_and(|mutex| Arc::strong_count(mutex) > 1)
    }
}
