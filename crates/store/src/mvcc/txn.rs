//! Write transactions: put, delete and `Txn` evaluation.

use std::cmp::Ordering;

use bytes::Bytes;
use wire::etcdserverpb::compare::{CompareResult, CompareTarget, TargetUnion};
use wire::etcdserverpb::request_op::Request;
use wire::etcdserverpb::response_op::Response;
use wire::etcdserverpb::{
    Compare, DeleteRangeRequest, DeleteRangeResponse, PutRequest, PutResponse, RangeRequest,
    RangeResponse, RequestOp, ResponseHeader, ResponseOp, TxnRequest, TxnResponse,
};
use wire::mvccpb::event::EventType;
use wire::mvccpb::{Event, KeyValue};

use super::error::Error;
use super::index::{KeyVersion, Revision};
use super::key_range::KeyRange;
use super::range::{self, RevisionWindow};
use super::{Backend, MvccStore};

/// An open write transaction. All its events share one main revision.
pub(super) struct WriteTxn<'a> {
    mvcc: &'a mut MvccStore,
    backend: &'a dyn Backend,
    main: i64,
    events: Vec<Event>,
}

/// The branches that a transaction takes, decided before any write.
pub(super) struct TxnPath {
    succeeded: bool,
    nested: Vec<TxnPath>,
}

impl<'a> WriteTxn<'a> {
    pub(super) fn new(mvcc: &'a mut MvccStore, backend: &'a dyn Backend) -> Self {
        let main = mvcc.revision + 1;
        Self { mvcc, backend, main, events: Vec::new() }
    }

    /// Returns the events, and advances the store's revision if there are any.
    pub(super) fn finish(self) -> Vec<Event> {
        if !self.events.is_empty() {
            self.mvcc.revision = self.main;
        }
        self.events
    }

    fn revision(&self) -> i64 {
        if self.events.is_empty() { self.mvcc.revision } else { self.main }
    }

    fn header(&self) -> Option<ResponseHeader> {
        Some(ResponseHeader { revision: self.revision(), ..Default::default() })
    }

    fn next_revision(&self) -> Revision {
        // The request size limit keeps the event count far below `u32::MAX`.
        let sub = u32::try_from(self.events.len()).unwrap_or(u32::MAX);
        Revision { main: self.main, sub }
    }

    pub(super) fn range(&self, request: &RangeRequest) -> Result<RangeResponse, Error> {
        let window = RevisionWindow { current: self.revision(), compacted: self.mvcc.compacted };
        let mut response = range::find(&self.mvcc.index, window, request)?.finish(self.backend)?;
        response.header = self.header();
        Ok(response)
    }

    pub(super) fn put(&mut self, request: &PutRequest) -> Result<PutResponse, Error> {
        check_lease(self.mvcc, request)?;
        check_key_exists(self.mvcc, request)?;

        let at = self.next_revision();
        let key = self.mvcc.index.intern_key(&request.key);
        let old = self.mvcc.index.history(&request.key).and_then(|h| h.live_at(i64::MAX));
        let needs_value = request.prev_kv || request.ignore_value;
        let (prev, has_value) =
            old.map(|old| self.key_value(&key, old, needs_value)).transpose()?.unzip();

        let lease = match &prev {
            Some(prev) if request.ignore_lease => prev.lease,
            _ => request.lease,
        };

        let value = match &prev {
            Some(prev) if request.ignore_value => prev.value.clone(),
            _ => request.value.clone(),
        };

        let version = KeyVersion {
            revision: at,
            create_revision: prev.as_ref().map_or(at.main, |p| p.create_revision),
            version: prev.as_ref().map_or(1, |p: &KeyValue| p.version + 1),
            lease,
            size: u32::try_from(value.len()).unwrap_or(u32::MAX),
            value: None,
        };

        // Copy small values, because a slice would keep the entire Raft message in memory.
        let stored =
            if version.is_large() { value.clone() } else { Bytes::copy_from_slice(&value) };
        let version = KeyVersion { value: Some(stored), ..version };
        let kv = KeyValue { value, ..version.without_value(&key) };
        self.mvcc.push(&key, version);
        self.mvcc.leases.attach(&key, prev.as_ref().map_or(0, |p| p.lease), lease);

        let response_prev_kv = prev.clone().filter(|_| request.prev_kv);
        let prev_kv = prev.filter(|_| has_value == Some(true));
        self.events.push(Event { r#type: EventType::Put.into(), kv: Some(kv), prev_kv });
        Ok(PutResponse { header: self.header(), prev_kv: response_prev_kv })
    }

    pub(super) fn delete(
        &mut self,
        request: &DeleteRangeRequest,
    ) -> Result<DeleteRangeResponse, Error> {
        let key_range = KeyRange::new(request.key.clone(), request.range_end.clone());
        let live = self.mvcc.index.live(&key_range, i64::MAX);
        let targets: Vec<(KeyValue, bool)> = live
            .map(|(key, v)| self.key_value(key, v, request.prev_kv))
            .collect::<Result<_, _>>()?;

        for (kv, has_value) in &targets {
            self.delete_key(kv.clone(), *has_value);
        }

        let deleted = i64::try_from(targets.len()).unwrap_or(i64::MAX);
        let prev_kvs = targets.into_iter().filter(|_| request.prev_kv).map(|(kv, _)| kv).collect();
        Ok(DeleteRangeResponse { header: self.header(), deleted, prev_kvs })
    }

    /// Returns a key-value and whether its value is present. An evicted value is loaded only if
    /// `needs_value` is set.
    fn key_value(
        &self,
        key: &Bytes,
        version: &KeyVersion,
        needs_value: bool,
    ) -> Result<(KeyValue, bool), Error> {
        let has_value = needs_value || version.value.is_some();
        let value =
            if has_value { range::load_value(version, self.backend)? } else { Bytes::new() };
        Ok((KeyValue { value, ..version.without_value(key) }, has_value))
    }

    /// Deletes a live key. `has_value` says whether `prev` includes its value.
    fn delete_key(&mut self, prev: KeyValue, has_value: bool) {
        let at = self.next_revision();
        let tombstone = KeyVersion::tombstone(at);
        let kv = KeyValue { key: prev.key.clone(), mod_revision: at.main, ..Default::default() };
        self.mvcc.push(&prev.key, tombstone);
        self.mvcc.leases.attach(&prev.key, prev.lease, 0);

        self.events.push(Event {
            r#type: EventType::Delete.into(),
            kv: Some(kv),
            prev_kv: has_value.then_some(prev),
        });
    }

    /// Deletes the keys of a revoked lease.
    pub(super) fn delete_keys<'k>(&mut self, keys: impl Iterator<Item = &'k Bytes>) {
        for key in keys {
            let live = self.mvcc.index.history(key).and_then(|h| h.live_at(i64::MAX));
            let Some(Ok((prev, has_value))) = live.map(|v| self.key_value(key, v, false)) else {
                continue;
            };
            self.delete_key(prev, has_value);
        }
    }

    pub(super) fn txn(&mut self, request: &TxnRequest) -> Result<TxnResponse, Error> {
        let path = choose_path(self.mvcc, self.backend, request)?;
        validate_path(self.mvcc, request, &path)?;
        self.run(request, &path)
    }

    fn run(&mut self, request: &TxnRequest, path: &TxnPath) -> Result<TxnResponse, Error> {
        let mut nested = path.nested.iter();
        let mut responses = Vec::new();
        for op in branch(request, path) {
            let response = match &op.request {
                Some(Request::RequestRange(r)) => Some(Response::ResponseRange(self.range(r)?)),
                Some(Request::RequestPut(r)) => Some(Response::ResponsePut(self.put(r)?)),
                Some(Request::RequestDeleteRange(r)) => {
                    Some(Response::ResponseDeleteRange(self.delete(r)?))
                }
                Some(Request::RequestTxn(r)) => match nested.next() {
                    Some(path) => Some(Response::ResponseTxn(nested_response(self.run(r, path)?))),
                    None => None,
                },
                None => None,
            };

            responses.push(ResponseOp { response });
        }

        Ok(TxnResponse { header: self.header(), succeeded: path.succeeded, responses })
    }
}

/// Serves a read-only transaction.
pub(super) fn read(
    mvcc: &MvccStore,
    backend: &dyn Backend,
    request: &TxnRequest,
) -> Result<TxnResponse, Error> {
    let path = choose_path(mvcc, backend, request)?;
    validate_path(mvcc, request, &path)?;
    execute_read(mvcc, backend, request, &path)
}

fn execute_read(
    mvcc: &MvccStore,
    backend: &dyn Backend,
    request: &TxnRequest,
    path: &TxnPath,
) -> Result<TxnResponse, Error> {
    let mut nested = path.nested.iter();
    let mut responses = Vec::new();
    for op in branch(request, path) {
        let response = match &op.request {
            Some(Request::RequestRange(r)) => {
                Some(Response::ResponseRange(mvcc.range(backend, r)?))
            }
            Some(Request::RequestTxn(r)) => match nested.next() {
                Some(path) => Some(Response::ResponseTxn(nested_response(execute_read(
                    mvcc, backend, r, path,
                )?))),
                None => None,
            },
            _ => None,
        };

        responses.push(ResponseOp { response });
    }

    Ok(TxnResponse { header: Some(mvcc.header()), succeeded: path.succeeded, responses })
}

/// etcd leaves the header of a nested transaction empty.
fn nested_response(response: TxnResponse) -> TxnResponse {
    TxnResponse { header: Some(ResponseHeader::default()), ..response }
}

fn branch<'r>(request: &'r TxnRequest, path: &TxnPath) -> &'r [RequestOp] {
    if path.succeeded { &request.success } else { &request.failure }
}

/// Evaluates the comparisons of a transaction and of the nested transactions on the chosen branch.
fn choose_path(
    mvcc: &MvccStore,
    backend: &dyn Backend,
    request: &TxnRequest,
) -> Result<TxnPath, Error> {
    let mut path = TxnPath { succeeded: true, nested: Vec::new() };
    for compare in &request.compare {
        path.succeeded = path.succeeded && evaluate_compare(mvcc, backend, compare)?;
    }

    let nested = branch(request, &path).iter().filter_map(|op| match &op.request {
        Some(Request::RequestTxn(nested)) => Some(choose_path(mvcc, backend, nested)),
        _ => None,
    });
    path.nested = nested.collect::<Result<_, _>>()?;

    Ok(path)
}

/// Rejects anything that could fail midway, before the first write. As in etcd, puts at all levels
/// are checked before ranges.
fn validate_path(mvcc: &MvccStore, request: &TxnRequest, path: &TxnPath) -> Result<(), Error> {
    for_each_op(request, path, &|op| match op {
        // etcd checks these in the opposite order from a standalone put.
        Request::RequestPut(put) => {
            check_key_exists(mvcc, put).and_then(|()| check_lease(mvcc, put))
        }
        _ => Ok(()),
    })?;

    for_each_op(request, path, &|op| match op {
        Request::RequestRange(range) if range.revision > mvcc.revision => {
            Err(Error::FutureRevision)
        }
        Request::RequestRange(range) if (1..mvcc.compacted).contains(&range.revision) => {
            Err(Error::Compacted)
        }
        _ => Ok(()),
    })
}

/// Visits the operations that will run, descending into nested transactions.
fn for_each_op(
    request: &TxnRequest,
    path: &TxnPath,
    visit: &dyn Fn(&Request) -> Result<(), Error>,
) -> Result<(), Error> {
    let mut nested = path.nested.iter();
    for op in branch(request, path).iter().filter_map(|op| op.request.as_ref()) {
        match op {
            Request::RequestTxn(txn) => {
                nested.next().map_or(Ok(()), |p| for_each_op(txn, p, visit))?
            }
            other => visit(other)?,
        }
    }

    Ok(())
}

fn check_key_exists(mvcc: &MvccStore, request: &PutRequest) -> Result<(), Error> {
    if request.ignore_value || request.ignore_lease {
        let live = mvcc.index.history(&request.key).and_then(|h| h.live_at(i64::MAX));
        live.ok_or(Error::KeyNotFound)?;
    }
    Ok(())
}

fn check_lease(mvcc: &MvccStore, request: &PutRequest) -> Result<(), Error> {
    if request.lease != 0 && mvcc.leases.find(request.lease).is_none() {
        return Err(Error::LeaseNotFound);
    }
    Ok(())
}

fn evaluate_compare(
    mvcc: &MvccStore,
    backend: &dyn Backend,
    compare: &Compare,
) -> Result<bool, Error> {
    let key_range = KeyRange::new(compare.key.clone(), compare.range_end.clone());
    let mut live = mvcc.index.live(&key_range, i64::MAX).peekable();
    if live.peek().is_none() {
        // A missing key has revisions and version 0, but no value, not even an empty one.
        let missing = KeyVersion::tombstone(Revision { main: 0, sub: 0 });
        return Ok(compare.target() != CompareTarget::Value
            && version_matches(compare, &missing, backend)?);
    }

    for (_, version) in live {
        if !version_matches(compare, version, backend)? {
            return Ok(false);
        }
    }

    Ok(true)
}

fn version_matches(
    compare: &Compare,
    version: &KeyVersion,
    backend: &dyn Backend,
) -> Result<bool, Error> {
    let ordering = match (compare.target(), &compare.target_union) {
        (CompareTarget::Value, expected) => {
            let expected = match expected {
                Some(TargetUnion::Value(value)) => value.as_ref(),
                _ => &[],
            };
            range::load_value(version, backend)?.as_ref().cmp(expected)
        }
        (CompareTarget::Version, Some(TargetUnion::Version(v))) => version.version.cmp(v),
        (CompareTarget::Create, Some(TargetUnion::CreateRevision(v))) => {
            version.create_revision.cmp(v)
        }
        (CompareTarget::Mod, Some(TargetUnion::ModRevision(v))) => version.revision.main.cmp(v),
        (CompareTarget::Lease, Some(TargetUnion::Lease(v))) => version.lease.cmp(v),
        (CompareTarget::Version, _) => version.version.cmp(&0),
        (CompareTarget::Create, _) => version.create_revision.cmp(&0),
        (CompareTarget::Mod, _) => version.revision.main.cmp(&0),
        (CompareTarget::Lease, _) => version.lease.cmp(&0),
    };

    Ok(match compare.result() {
        CompareResult::Equal => ordering == Ordering::Equal,
        CompareResult::Greater => ordering == Ordering::Greater,
        CompareResult::Less => ordering == Ordering::Less,
        CompareResult::NotEqual => ordering != Ordering::Equal,
    })
}
