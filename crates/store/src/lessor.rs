//! Lease expiry tracking on the leader. The caller supplies the time.
//!
//! Upstream: etcd's `lease.Lessor`.

use std::collections::BTreeMap;
use std::time::Duration;

use crate::mvcc::Leases;

/// A committed grant or revocation of a lease.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum LeaseChange {
    /// The lease was granted.
    Granted {
        /// The lease ID.
        id: i64,
        /// The time to live, in seconds.
        ttl_s: i64,
    },
    /// The lease was revoked or has expired.
    Revoked {
        /// The lease ID.
        id: i64,
    },
}

/// The deadlines of all leases, on the leader's monotonic clock.
#[derive(Debug, Default)]
pub struct Lessor {
    by_id: BTreeMap<i64, Deadline>,
}

#[derive(Debug, Clone, Copy)]
struct Deadline {
    expires_at: Duration,
    ttl_s: i64,
    /// Revocation has been proposed, so the lease can no longer be renewed.
    revoking: bool,
}

impl Lessor {
    /// Starts tracking all `leases` with their full TTL.
    #[must_use]
    pub fn new(leases: &Leases, now: Duration) -> Self {
        let mut lessor = Self::default();
        leases.iter().for_each(|(id, lease)| lessor.grant(id, lease.ttl_s, now));
        lessor
    }

    /// Applies a batch of lease grants and revocations. Refreshes all leases if the leader changed.
    pub fn apply_changes(&mut self, changes: &[LeaseChange], leader_changed: bool, now: Duration) {
        for change in changes {
            match *change {
                LeaseChange::Granted { id, ttl_s } => self.grant(id, ttl_s, now),
                LeaseChange::Revoked { id } => self.revoke(id),
            }
        }

        if leader_changed {
            self.refresh_all(now);
        }
    }

    /// Starts tracking a lease.
    pub fn grant(&mut self, id: i64, ttl_s: i64, now: Duration) {
        self.by_id
            .insert(id, Deadline { expires_at: now + seconds(ttl_s), ttl_s, revoking: false });
    }

    /// Resets every lease to its full TTL, because the previous leader may have renewed it.
    pub fn refresh_all(&mut self, now: Duration) {
        for deadline in self.by_id.values_mut() {
            *deadline = Deadline {
                expires_at: now + seconds(deadline.ttl_s),
                revoking: false,
                ..*deadline
            };
        }
    }

    /// Stops tracking a lease.
    pub fn revoke(&mut self, id: i64) {
        self.by_id.remove(&id);
    }

    /// Renews a lease and returns its TTL in seconds, or `None` if it is unknown, expired or being
    /// revoked.
    pub fn renew(&mut self, id: i64, now: Duration) -> Option<i64> {
        let deadline = self.by_id.get_mut(&id).filter(|d| !d.revoking && d.expires_at > now)?;
        deadline.expires_at = now + seconds(deadline.ttl_s);
        Some(deadline.ttl_s)
    }

    /// Returns the remaining TTL in whole seconds, or `None` for an unknown lease.
    #[must_use]
    pub fn remaining_s(&self, id: i64, now: Duration) -> Option<i64> {
        let remaining = self.by_id.get(&id)?.expires_at.saturating_sub(now);
        i64::try_from(remaining.as_secs()).ok()
    }

    /// Returns the leases to revoke now. Each is returned only once, unless `retry` is called.
    pub fn expired(&mut self, now: Duration) -> Vec<i64> {
        let due = self.by_id.iter_mut().filter(|(_, d)| !d.revoking && d.expires_at <= now);
        due.map(|(id, deadline)| {
            deadline.revoking = true;
            *id
        })
        .collect()
    }

    /// Makes a lease eligible for expiry again after its revocation failed.
    pub fn retry(&mut self, id: i64) {
        if let Some(deadline) = self.by_id.get_mut(&id) {
            deadline.revoking = false;
        }
    }
}

fn seconds(ttl_s: i64) -> Duration {
    Duration::from_secs(u64::try_from(ttl_s).unwrap_or(0))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn renewal_extends_lease_and_expiry_is_reported_once() {
        let at = Duration::from_secs;
        let mut lessor = Lessor::default();
        lessor.grant(1, 5, at(0));
        lessor.grant(2, 5, at(0));
        assert_eq!(lessor.renew(1, at(4)), Some(5));
        assert_eq!(lessor.remaining_s(1, at(6)), Some(3));
        assert_eq!(lessor.expired(at(5)), [2]);
        assert_eq!(lessor.expired(at(6)), Vec::<i64>::new());
        assert_eq!(lessor.renew(2, at(6)), None);
        lessor.retry(2);
        assert_eq!(lessor.expired(at(6)), [2]);
    }
}
