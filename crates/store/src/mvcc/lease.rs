//! The replicated lease table: granted leases and their attached keys. Expiry is tracked by the
//! leader's `Lessor`.

use std::collections::{BTreeMap, BTreeSet};

use bytes::Bytes;

use super::error::Error;

/// Maximum lease TTL in seconds.
pub const TTL_S_MAX: i64 = 9_000_000_000;

/// Minimum lease TTL in seconds, long enough to outlast a leader election.
pub const TTL_S_MIN: i64 = 2;

/// A granted lease and its keys.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Lease {
    /// The granted TTL in seconds.
    pub ttl_s: i64,
    /// Keys that are deleted with it.
    pub keys: BTreeSet<Bytes>,
}

/// All leases.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct Leases {
    by_id: BTreeMap<i64, Lease>,
}

impl Leases {
    /// Grants a lease and returns its TTL in seconds, raised to the minimum if necessary.
    ///
    /// # Errors
    /// Fails if the ID is zero or in use, or the TTL is too large.
    pub fn grant(&mut self, id: i64, ttl_s: i64) -> Result<i64, Error> {
        if id == 0 {
            return Err(Error::LeaseNotFound);
        }
        if ttl_s > TTL_S_MAX {
            return Err(Error::LeaseTtlTooLarge);
        }
        if self.by_id.contains_key(&id) {
            return Err(Error::LeaseExists);
        }

        let ttl_s = ttl_s.max(TTL_S_MIN);
        self.by_id.insert(id, Lease { ttl_s, keys: BTreeSet::new() });
        Ok(ttl_s)
    }

    /// Removes and returns a lease.
    ///
    /// # Errors
    /// Fails if the lease does not exist.
    pub fn revoke(&mut self, id: i64) -> Result<Lease, Error> {
        self.by_id.remove(&id).ok_or(Error::LeaseNotFound)
    }

    /// The lease with this id.
    #[must_use]
    pub fn find(&self, id: i64) -> Option<&Lease> {
        self.by_id.get(&id)
    }

    /// Moves a key from lease `old` to lease `new`. An ID of 0 means no lease.
    pub fn attach(&mut self, key: &Bytes, old: i64, new: i64) {
        if old == new {
            return;
        }
        if let Some(lease) = self.by_id.get_mut(&old) {
            lease.keys.remove(key);
        }
        if let Some(lease) = self.by_id.get_mut(&new) {
            lease.keys.insert(Bytes::copy_from_slice(key));
        }
    }

    /// All leases, by id.
    pub fn iter(&self) -> impl Iterator<Item = (i64, &Lease)> {
        self.by_id.iter().map(|(id, lease)| (*id, lease))
    }
}
