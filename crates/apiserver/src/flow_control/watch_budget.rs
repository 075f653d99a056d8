//! Limits the memory of each user's watches: their own state, and the events that the client has not
//! read yet.

use std::collections::HashMap;
use std::sync::atomic::{AtomicUsize, Ordering};
use std::sync::{Arc, Weak};

use apimachinery::error::ApiError;
use auth::User;
use bytes::Bytes;
use parking_lot::Mutex;

use super::flow_schema;

/// What a watch is charged for itself and its HTTP stream.
const WATCH_BYTES: usize = 16 << 10;

/// How long a rejected client should wait, in seconds.
const RETRY_AFTER_S: u32 = 10;

/// The watch memory of all users.
#[derive(Debug)]
pub(super) struct WatchBudget {
    /// The limit for each owner of a flow, or 0 for none.
    limit_bytes: usize,
    by_owner: Mutex<HashMap<String, Weak<OwnerUsage>>>,
}

#[derive(Debug)]
struct OwnerUsage {
    limit_bytes: usize,
    used_bytes: AtomicUsize,
}

impl WatchBudget {
    pub(super) fn new(limit_bytes: usize) -> Self {
        Self { limit_bytes, by_owner: Mutex::default() }
    }

    /// Charges a new watch. Returns `None` for the cluster's own components, which may share a name
    /// across all nodes.
    ///
    /// # Errors
    ///
    /// Returns 429 if the user has reached the limit.
    pub(super) fn admit(&self, user: &User) -> Result<Option<WatchMemory>, ApiError> {
        let is_component = user.name.starts_with("system:")
            && !user.name.starts_with("system:serviceaccount:")
            && !user.in_group(auth::identity::UNAUTHENTICATED);
        if is_component || self.limit_bytes == 0 {
            return Ok(None);
        }

        let owner = flow_schema::owner(&user.name);
        let mut by_owner = self.by_owner.lock();
        let usage = by_owner.get(owner).and_then(Weak::upgrade).unwrap_or_else(|| {
            let limit_bytes = self.limit_bytes;
            let usage = Arc::new(OwnerUsage { limit_bytes, used_bytes: AtomicUsize::new(0) });
            by_owner.retain(|_, other| other.strong_count() > 0);
            by_owner.insert(owner.to_owned(), Arc::downgrade(&usage));
            usage
        });

        // New watches leave a quarter of the limit for the events of the open ones.
        WatchMemory::charge(usage, WATCH_BYTES, self.limit_bytes / 4 * 3).map(Some)
    }
}

/// A part of one user's watch memory, which is returned on drop.
#[derive(Debug)]
pub(crate) struct WatchMemory {
    usage: Arc<OwnerUsage>,
    bytes: usize,
}

impl WatchMemory {
    fn charge(usage: Arc<OwnerUsage>, bytes: usize, limit_bytes: usize) -> Result<Self, ApiError> {
        let used_bytes = usage.used_bytes.fetch_add(bytes, Ordering::Relaxed) + bytes;
        let memory = Self { usage, bytes };
        if used_bytes <= limit_bytes {
            return Ok(memory);
        }

        Err(ApiError::TooManyRequests {
            message: "this user's watches need too much memory. Close some, or raise \
                      apiserver.flow_control.watch_mib_per_user"
                .to_owned(),
            retry_after_s: RETRY_AFTER_S,
        })
    }

    /// Returns `events`, charged to the same user until the connection has sent and dropped them.
    ///
    /// # Errors
    ///
    /// Returns 429 if the user has reached the limit.
    pub(crate) fn track(&self, events: Bytes) -> Result<Bytes, ApiError> {
        let _memory = Self::charge(self.usage.clone(), events.len(), self.usage.limit_bytes)?;
        Ok(Bytes::from_owner(UnsentEvents { events, _memory }))
    }
}

impl Drop for WatchMemory {
    fn drop(&mut self) {
        self.usage.used_bytes.fetch_sub(self.bytes, Ordering::Relaxed);
    }
}

struct UnsentEvents {
    events: Bytes,
    _memory: WatchMemory,
}

impl AsRef<[u8]> for UnsentEvents {
    fn as_ref(&self) -> &[u8] {
        &self.events
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn unread_events_count_against_the_namespace_of_a_service_account() {
        let budget = WatchBudget::new(3 * WATCH_BYTES);
        let admit = |namespace, name| budget.admit(&User::service_account(namespace, name));

        let watch = admit("noisy", "a").unwrap().unwrap();
        let unread = watch.track(vec![0; 2 * WATCH_BYTES].into()).unwrap();
        assert!(watch.track("x".into()).is_err());
        assert!(admit("noisy", "b").is_err());
        assert!(admit("quiet", "a").is_ok());

        drop(unread);
        assert!(admit("noisy", "b").is_ok());
    }
}
