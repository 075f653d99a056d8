//! Serializes writers that lost a race for a quota or an object. If they all retried at once, only
//! one would win each round.
//!
//! A holder may wait for an admission webhook. Each key therefore has a lock of its own, so that
//! one tenant's silent webhook cannot delay another tenant's write.

use std::collections::HashMap;
use std::sync::Arc;

use parking_lot::Mutex;
use tokio::sync::OwnedMutexGuard;

/// The locks that are held or awaited.
#[derive(Debug, Default)]
pub(crate) struct KeyedLock(Mutex<HashMap<String, Entry>>);

#[derive(Debug, Default)]
struct Entry {
    lock: Arc<tokio::sync::Mutex<()>>,
    /// The holder and the waiters.
    users: usize,
}

/// Holds one key's lock until it is dropped.
#[derive(Debug)]
pub(crate) struct KeyGuard<'a> {
    locks: &'a KeyedLock,
    key: String,
    held: Option<OwnedMutexGuard<()>>,
}

impl KeyedLock {
    /// Locks `key`. Waiters are served in FIFO order.
    pub(super) async fn lock(&self, key: &str) -> KeyGuard<'_> {
        let lock = {
            let mut entries = self.0.lock();
            let entry = entries.entry(key.to_owned()).or_default();
            entry.users += 1;
            entry.lock.clone()
        };

        // The guard exists before the wait, so that a cancelled waiter is counted out too.
        let mut guard = KeyGuard { locks: self, key: key.to_owned(), held: None };
        guard.held.replace(lock.lock_owned().await);
        guard
    }
}

impl Drop for KeyGuard<'_> {
    fn drop(&mut self) {
        let mut entries = self.locks.0.lock();
        match entries.get_mut(&self.key) {
            Some(entry) if entry.users > 1 => entry.users -= 1,
            _ => drop(entries.remove(&self.key)),
        }
    }
}

#[cfg(test)]
mod tests {
    use futures::FutureExt as _;

    use super::*;

    #[tokio::test]
    async fn only_the_same_key_waits_and_no_lock_is_left() {
        let locks = KeyedLock::default();
        let held = locks.lock("a").await;

        assert!(locks.lock("a").now_or_never().is_none());
        assert!((0..100).all(|key| locks.lock(&key.to_string()).now_or_never().is_some()));

        drop(held);
        assert!(locks.0.lock().is_empty());
    }
}
