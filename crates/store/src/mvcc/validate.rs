//! Stateless request validation, performed before a request is proposed.

use std::collections::BTreeSet;

use bytes::Bytes;
use wire::etcdserverpb::range_request::{SortOrder, SortTarget};
use wire::etcdserverpb::request_op::Request;
use wire::etcdserverpb::{DeleteRangeRequest, PutRequest, RangeRequest, RequestOp, TxnRequest};

use super::error::Error;
use super::key_range::KeyRange;

/// Maximum operations or comparisons in a transaction, including nested ones. etcd:
/// `--max-txn-ops`.
pub const TXN_OPS_MAX: usize = 128;

/// Maximum request size in bytes. etcd: `--max-request-bytes`.
pub const REQUEST_BYTES_MAX: usize = 1536 * 1024;

/// Validates a range request.
///
/// # Errors
/// Fails if the key is empty or a sort option is unknown.
pub fn validate_range(request: &RangeRequest) -> Result<(), Error> {
    if request.key.is_empty() {
        return Err(Error::EmptyKey);
    }

    let valid = SortOrder::try_from(request.sort_order).is_ok()
        && SortTarget::try_from(request.sort_target).is_ok();
    if valid { Ok(()) } else { Err(Error::InvalidSort) }
}

/// Validates a put request.
///
/// # Errors
/// Fails if the key is empty, or a value or lease is set together with its `ignore_` flag.
pub fn validate_put(request: &PutRequest) -> Result<(), Error> {
    if request.key.is_empty() {
        return Err(Error::EmptyKey);
    }
    if request.ignore_value && !request.value.is_empty() {
        return Err(Error::ValueProvided);
    }
    if request.ignore_lease && request.lease != 0 {
        return Err(Error::LeaseProvided);
    }

    Ok(())
}

/// Validates a delete request.
///
/// # Errors
/// Fails if the key is empty.
pub fn validate_delete(request: &DeleteRangeRequest) -> Result<(), Error> {
    if request.key.is_empty() { Err(Error::EmptyKey) } else { Ok(()) }
}

/// Validates a transaction, including nested ones.
///
/// # Errors
/// Fails if it is too large, has a malformed operation, or could write a key twice.
pub fn validate_txn(request: &TxnRequest) -> Result<(), Error> {
    validate_ops(request, TXN_OPS_MAX)?;
    collect_writes(&request.success)?;
    collect_writes(&request.failure)?;
    Ok(())
}

/// Returns whether neither branch of a transaction writes.
#[must_use]
pub fn is_read_only(request: &TxnRequest) -> bool {
    request.success.iter().chain(&request.failure).all(|op| match &op.request {
        Some(Request::RequestRange(_)) | None => true,
        Some(Request::RequestTxn(txn)) => is_read_only(txn),
        Some(_) => false,
    })
}

fn validate_ops(request: &TxnRequest, ops_max: usize) -> Result<(), Error> {
    let ops = request.compare.len().max(request.success.len()).max(request.failure.len());
    let Some(remaining) = ops_max.checked_sub(ops) else {
        return Err(Error::TooManyOps);
    };
    if request.compare.iter().any(|compare| compare.key.is_empty()) {
        return Err(Error::EmptyKey);
    }

    for op in request.success.iter().chain(&request.failure) {
        match &op.request {
            Some(Request::RequestRange(request)) => validate_range(request)?,
            Some(Request::RequestPut(request)) => validate_put(request)?,
            Some(Request::RequestDeleteRange(request)) => validate_delete(request)?,
            Some(Request::RequestTxn(request)) => validate_ops(request, remaining)?,
            None => return Err(Error::EmptyKey),
        }
    }

    Ok(())
}

/// The keys that a list of operations may write.
#[derive(Default)]
struct WriteSet {
    puts: BTreeSet<Bytes>,
    deletes: Vec<KeyRange>,
}

impl WriteSet {
    fn is_deleted(&self, key: &Bytes) -> bool {
        self.deletes.iter().any(|key_range| key_range.contains(key))
    }

    fn put(&mut self, key: &Bytes) -> Result<(), Error> {
        if self.is_deleted(key) || !self.puts.insert(key.clone()) {
            return Err(Error::DuplicateKey);
        }
        Ok(())
    }
}

/// Rejects a key that is put twice, or both put and deleted. The two branches of a nested
/// transaction may put the same key, because only one runs.
fn collect_writes(ops: &[RequestOp]) -> Result<WriteSet, Error> {
    let mut write_set = WriteSet::default();
    for op in ops {
        if let Some(Request::RequestDeleteRange(delete)) = &op.request {
            write_set.deletes.push(KeyRange::new(delete.key.clone(), delete.range_end.clone()));
        }
    }

    for op in ops {
        let Some(Request::RequestTxn(nested)) = &op.request else { continue };
        let success = collect_writes(&nested.success)?;
        let failure = collect_writes(&nested.failure)?;

        for key in &success.puts {
            write_set.put(key)?;
        }
        for key in failure.puts.difference(&success.puts) {
            write_set.put(key)?;
        }

        write_set.deletes.extend(success.deletes);
        write_set.deletes.extend(failure.deletes);
    }

    for op in ops {
        if let Some(Request::RequestPut(put)) = &op.request {
            write_set.put(&put.key)?;
        }
    }

    Ok(write_set)
}
