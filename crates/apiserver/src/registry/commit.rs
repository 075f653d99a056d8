//! Commits each write as one conditional transaction.

use std::sync::Arc;
use std::time::Duration;

use api::resource::Resource;
use apimachinery::error::ApiError;
use apimachinery::value::Value;
use bytes::Bytes;
use history_journal::Record;
use parking_lot::Mutex;
use storage_format::keys;

use super::Registry;
use crate::history;
use crate::storage::cacher::entry::Entry;
use crate::storage::etcd::{Precondition, StoreError, TxnResult, Write, store_error};
use crate::storage::txn::{TxnExtras, encode_for_storage_version};

/// The result of a commit.
#[derive(Debug)]
pub(crate) enum CommitResult {
    /// The write succeeded. Holds the stored object.
    Done(Arc<Entry>),
    /// The object changed concurrently. Holds its current state, or `None` if it is absent.
    Conflict(Option<Arc<Entry>>),
    /// One of the additional preconditions failed because of a concurrent write.
    PreconditionFailed,
}

/// Events written within this period share one lease, and so expire together.
const LEASE_REUSE_DURATION: Duration = Duration::from_secs(60);

/// The current store lease for Events, and when it was granted.
#[derive(Debug, Default)]
pub(crate) struct EventLeaseCache(Mutex<Option<(i64, Duration)>>);

/// An object encoded for storage.
///
/// It replaces the parsed object while the store call is in flight. Memory freed before the await
/// is still in the CPU cache for the next request, and freeing on the allocating thread is faster.
#[derive(Debug)]
pub(crate) struct EncodedObject {
    key: Bytes,
    value: Bytes,
}

impl EncodedObject {
    pub(crate) fn new(resource: &Resource, object: Value) -> Self {
        let namespace = apimachinery::meta::namespace(&object);
        let name = apimachinery::meta::name(&object);
        let key = keys::object_key(resource, namespace, name);
        Self { key, value: encode_for_storage_version(resource, &object) }
    }

    /// Returns the object as served at `revision`. A dry-run create passes 0.
    pub(crate) fn entry(&self, revision: i64) -> Arc<Entry> {
        Entry::new(&self.value, revision)
    }

    /// Decodes the object again for a retry.
    pub(crate) fn decode(&self, resource: &Resource) -> Value {
        let mut object = super::list::parse_as(resource, &self.entry(0));
        object.remove_at(&["metadata", "resourceVersion"]);
        object
    }
}

impl Registry {
    /// Stores an object if its key is at `expected_revision` (0 means absent) and all other
    /// preconditions hold.
    pub(crate) async fn put(
        &self,
        resource: &Resource,
        object: &EncodedObject,
        expected_revision: i64,
        extras: TxnExtras,
        record: Option<Record>,
    ) -> Result<CommitResult, ApiError> {
        let key = object.key.clone();
        let value = object.value.clone();
        let expires = resource.strategy.expires && !self.event_ttl.is_zero();
        let lease = if expires { self.event_lease().await? } else { 0 };
        let write = Write::Put { key, value, lease };

        match self.transact(resource, write, expected_revision, extras, record).await? {
            Ok(revision) => Ok(CommitResult::Done(object.entry(revision))),
            Err(failure) => Ok(failure),
        }
    }

    /// Deletes an object if it is still at the revision of `entry`. `final_state` is returned to
    /// the client.
    pub(crate) async fn remove(
        &self,
        resource: &Resource,
        final_state: EncodedObject,
        entry: &Entry,
        extras: TxnExtras,
        record: Option<Record>,
    ) -> Result<CommitResult, ApiError> {
        let write = Write::Delete { key: final_state.key };
        match self.transact(resource, write, entry.revision, extras, record).await? {
            Ok(revision) => Ok(CommitResult::Done(Entry::new(&final_state.value, revision))),
            Err(failure) => Ok(failure),
        }
    }

    /// Commits `write` together with `extras` and its record in the history. The inner result is
    /// the new revision, or the reason why the transaction failed.
    async fn transact(
        &self,
        resource: &Resource,
        write: Write,
        expected_revision: i64,
        extras: TxnExtras,
        record: Option<Record>,
    ) -> Result<Result<i64, CommitResult>, ApiError> {
        let (Write::Put { key, .. } | Write::Delete { key }) = &write;
        let mut expect = vec![Precondition { key: key.clone(), revision: expected_revision }];
        expect.extend(extras.preconditions);

        let mut writes = vec![write];
        writes.extend(extras.writes);
        debug_assert!(writes.len() <= crate::storage::etcd::MAX_WRITES_PER_TXN);

        match self.txn_with_record(&expect, writes, record).await.map_err(store_error)? {
            TxnResult::Committed(revision) => {
                // Wait for the watch cache, so that the change applies to the client's next
                // request. The write has succeeded even if the wait times out.
                if crate::admission::is_policy_input(resource)
                    && !self.storage.cache.wait_for_revision(revision).await
                {
                    tracing::info!(revision, "the watch cache is behind the store");
                }

                Ok(Ok(revision))
            }
            TxnResult::Failed(current) => {
                if current.as_ref().map_or(0, |stored| stored.revision) == expected_revision {
                    return Ok(Err(CommitResult::PreconditionFailed));
                }

                let Some(current) = current else { return Ok(Err(CommitResult::Conflict(None))) };
                let current = Entry::from_stored(&self.storage.etcd, &current).await?;
                Ok(Err(CommitResult::Conflict(Some(current))))
            }
        }
    }

    async fn txn_with_record(
        &self,
        expect: &[Precondition],
        mut writes: Vec<Write>,
        record: Option<Record>,
    ) -> Result<TxnResult, StoreError> {
        let etcd = &self.storage.etcd;
        let Some(record) = record else { return etcd.txn(expect, writes).await };

        // A full store accepts only deletes, and they are how space is freed.
        let is_delete = |write: &Write| matches!(write, Write::Delete { .. });
        let deletes = writes.iter().all(is_delete).then(|| writes.clone());

        writes.push(history::marker(&record));
        let (result, record) = match (etcd.txn(expect, writes).await, deletes) {
            (Err(StoreError::Full), Some(deletes)) => (etcd.txn(expect, deletes).await?, None),
            (result, _) => (result?, Some(&record)),
        };

        if let TxnResult::Committed(_) = result {
            self.history.committed(record);
        }
        Ok(result)
    }

    /// Returns the lease for Events written now, granting a new one after `LEASE_REUSE_DURATION`.
    async fn event_lease(&self) -> Result<i64, ApiError> {
        let now = self.clock.monotonic();
        if let Some((lease, granted_at)) = *self.event_lease_cache.0.lock()
            && now.saturating_sub(granted_at) < LEASE_REUSE_DURATION
        {
            return Ok(lease);
        }

        let ttl = self.event_ttl.as_secs() + LEASE_REUSE_DURATION.as_secs();
        let granted = self.storage.etcd.grant_lease(i64::try_from(ttl).unwrap_or(i64::MAX)).await;
        let lease = granted.map_err(store_error)?;
        *self.event_lease_cache.0.lock() = Some((lease, now));

        Ok(lease)
    }
}
